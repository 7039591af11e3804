//! Detects the changes in the Raft replica that the participant reacts to. It reads a [`View`], and returns a
//! [`ReplicaState`] to compare with the previous one.
//!
//! See `docs/design/group.md#one-pass`.

use super::founding;
use super::view::View;
use crate::base::{GroupId, RaftId};
use crate::raft::Term;

/// The parts of a replica's state that the participant watches for changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicaState {
    pub(super) group: Option<GroupId>,
    pub(super) term: Term,
    pub(super) leader: Option<RaftId>,
    pub(super) leads: bool,
    /// Whether the `Bootstrap` entry is committed.
    pub(super) committed: bool,
    /// Whether an entry of the current term is committed, after which the leader answers lock calls.
    pub(super) serves: bool,
    pub(super) is_open: bool,
    /// Whether the replica may grant locks if it leads.
    pub(super) has_mandate: bool,
    /// Whether the group answers queries about jobs.
    has_runs: bool,
    pub(super) fresh: bool,
    seated: bool,
}

impl ReplicaState {
    pub(super) fn of(view: &View<'_>) -> Self {
        Self {
            group: view.raft.group(),
            term: view.raft.term(),
            leader: view.raft.leader(),
            leads: view.raft.leadership().is_some(),
            committed: view.raft.commit() > 0,
            serves: view.raft.log().and_then(|log| log.term(view.raft.commit())) == Some(view.raft.term()),
            is_open: view.raft.has_opened(),
            has_mandate: view.locks.has_mandate(view.now),
            has_runs: view.locks.table().is_handed_over(),
            fresh: founding::is_fresh(view),
            seated: view.raft.is_seated(),
        }
    }

    /// Returns whether both states belong to the same phase. A phase ends with its group, term or leadership.
    pub(super) fn has_phase_of(&self, other: &Self) -> bool {
        self.group == other.group && self.term == other.term && self.leads == other.leads
    }

    /// Returns whether a leader now accepts calls that it dropped or refused in the state `before`.
    pub(super) const fn accepts_more_than(&self, before: &Self) -> bool {
        (self.serves && !before.serves)
            || (self.is_open && !before.is_open)
            || (self.has_mandate && !before.has_mandate)
            || (self.has_runs && !before.has_runs)
    }

    /// Returns whether other nodes may be waiting for the change from the state `before` to this state.
    pub(super) fn is_news_after(&self, before: &Self) -> bool {
        // A leader only announces itself once it serves, and nodes without a log are waiting for that.
        let service_changed = self.serves != before.serves || self.has_mandate != before.has_mandate;

        self.group != before.group
            || self.leads != before.leads
            || (self.leads && service_changed)
            || self.committed != before.committed
            || self.is_open != before.is_open
            || self.fresh != before.fresh
    }
}
