//! One replica: all rules that safety depends on, without timers.
//!
//! A [`Replica`] is a plain value. Its methods take a message or a decision of its owner (to start a bootstrap, to
//! campaign, to send a heartbeat) and return the messages to send. The time of a decision affects only liveness, not
//! safety. The only deadline in here is the end of the grace. So an exhaustive search can fire any timer
//! of the owner at any moment.

mod bootstrap;
mod follower;
mod incoming;
mod leader;
mod progress;
#[cfg(test)]
mod tests;

use super::decisions::Decisions;
use super::entry::{Bootstrap, Command, Committed, Entry, Index, Position, Term};
use super::log::{Log, MAX_KEPT_BYTES, Snapshot};
use super::message::{Envelope, Message};
use super::rules::Rules;
use super::seats::Seats;
use crate::base::{GroupId, Instant, NodeId, RaftId};
use crate::log::debug;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use incoming::IncomingSnapshot;

pub use bootstrap::{BootstrapError, Candidacy};
pub use leader::Leadership;
pub use progress::{Flow, Progress};

/// Facts that depend on the owner's timers. The replica needs them to handle a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Observations {
    /// Whether the replica may vote for a bootstrap candidate: its node has found no group, and no other live
    /// candidate.
    pub fresh: bool,
    /// Whether a message from the leader arrived within the minimum election timeout.
    pub leader_contact: bool,
}

/// The role of a replica in its group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RaftRole {
    /// Follows the leader.
    Follower {
        /// The leader of the current term, if it is known.
        leader: Option<RaftId>,
    },
    /// Checks whether it could win an election.
    PreCandidate {
        /// The replicas that would vote for it.
        granted: BTreeSet<RaftId>,
    },
    /// Campaigns in an election.
    Candidate {
        /// The replicas that voted for it.
        granted: BTreeSet<RaftId>,
    },
    /// Leads the group.
    Leader(Leadership),
}

/// The state of a replica in its group: all that Raft would store on disk, and all that is derived from it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct GroupState {
    group: GroupId,
    bootstrap: Bootstrap,
    term: Term,
    vote: Option<RaftId>,
    log: Log,
    /// The seats at the end of the log, and the last entry that changed them.
    seats: Seats,
    seats_index: Index,
    /// Whether the log contains `Open`, applied or not.
    is_open: bool,
    commit: Index,
    applied: Index,
    decisions: Decisions,
    /// Start of the wait before `Open`: when this replica stored `Bootstrap`, or later.
    grace_start: Instant,
    incoming: Option<IncomingSnapshot>,
    role: RaftRole,
}

/// One replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    rules: Rules,
    raft_id: RaftId,
    /// Whether this replica may vote and have a seat. Observers may not.
    eligible: bool,
    /// Lower bound for the token base of later groups. It stays when the replica abandons its group.
    floor: u64,
    candidacy: Candidacy,
    state: Option<GroupState>,
    /// The first snapshot of a group that this replica will join when the snapshot is complete. Pieces of two groups
    /// are never combined, because no group has decided the resulting state.
    incoming: Option<(GroupId, IncomingSnapshot)>,
}

impl Replica {
    /// Creates the first replica of a process.
    pub const fn new(rules: Rules, node: NodeId, eligible: bool) -> Self {
        Self {
            rules,
            raft_id: RaftId::first(node),
            eligible,
            floor: 0,
            candidacy: Candidacy::new(),
            state: None,
            incoming: None,
        }
    }

    /// Handles a message. It has no effect if it is for another replica, or if it does not fit the state of this one.
    ///
    /// If the message completes a snapshot, `restore` gets the first entry of its group and the state of the
    /// application. It replaces the application's state and returns `true`, or refuses a malformed one.
    pub fn receive(
        &mut self,
        now: Instant,
        envelope: &Envelope,
        observed: Observations,
        restore: impl FnOnce(&Bootstrap, &[u8]) -> bool,
        out: &mut Vec<Envelope>,
    ) {
        let Envelope { group, from, to, .. } = *envelope;
        if to != self.raft_id || from.node == self.raft_id.node {
            return;
        }
        match envelope.message {
            Message::BootstrapRequest => return self.on_bootstrap_request(group, from, observed, out),
            Message::BootstrapVote { floor } => return self.on_bootstrap_vote(group, from, floor),
            _ => {}
        }
        if !self.eligible {
            return;
        }
        if self.state.as_ref().is_none_or(|state| state.group != group) {
            // SAFETY (votes need bootstrap): a replica that does not hold the group's `Bootstrap` takes no part in the
            // group's decisions. It may only join the group.
            if self.may_join_group() {
                self.join_group(now, envelope, restore, out);
            }
            return;
        }
        self.adopt_term(&envelope.message);
        match &envelope.message {
            Message::PreVote { term, last } => self.on_pre_vote(from, *term, *last, observed, out),
            Message::PreVoteReply { term, granted } => self.on_pre_vote_reply(from, *term, *granted, out),
            Message::RequestVote { term, last } => self.on_request_vote(from, *term, *last, out),
            Message::Vote { term, granted } => self.on_vote(from, *term, *granted, out),
            Message::Append { .. } => self.on_append(from, &envelope.message, out),
            Message::Snapshot { .. } => self.on_snapshot(from, &envelope.message, restore, out),
            Message::AppendReply { .. } | Message::SnapshotReply { .. } => {
                self.on_reply(from, &envelope.message, out);
            }
            Message::TimeoutNow { term } => self.on_timeout_now(*term, out),
            Message::BootstrapRequest | Message::BootstrapVote { .. } | Message::Mandate { .. } => {}
        }
    }

    /// Adopts a higher term. A pre-vote and its approval name a term that has not begun, so they do not count.
    fn adopt_term(&mut self, message: &Message) {
        let Some(state) = &mut self.state else { return };
        let started_term = match message {
            Message::PreVote { .. } | Message::PreVoteReply { granted: true, .. } => None,
            _ => message.term(),
        };
        if let Some(term) = started_term
            && term > state.term
        {
            state.become_follower(term, None);
        }
    }

    /// **SAFETY (abandon)** Leaves the group in the same way as a restart: drops the log and the votes, and begins a
    /// new replica. Only the floor stays.
    pub fn abandon(&mut self) {
        self.raft_id.generation += 1;
        self.candidacy = Candidacy::new();
        self.state = None;
        self.incoming = None;
    }

    fn send_to(&self, group: GroupId, to: RaftId, message: Message, out: &mut Vec<Envelope>) {
        out.push(Envelope {
            group,
            from: self.raft_id,
            to,
            message,
        });
    }

    fn send(&self, to: RaftId, message: Message, out: &mut Vec<Envelope>) {
        if let Some(state) = &self.state {
            self.send_to(state.group, to, message, out);
        }
    }

    /// Returns the next committed entry. It counts as applied from now on.
    pub fn poll_committed(&mut self) -> Option<Committed<'_>> {
        let state = self.state.as_mut().filter(|state| state.applied < state.commit)?;
        let entry = state.log.get(state.applied + 1)?;
        state.decisions.apply(entry);
        state.applied += 1;
        state.assert_indexes();
        Some(Committed {
            index: state.applied,
            data: match &entry.command {
                Command::Data(data) => Some(data),
                _ => None,
            },
            own_term: entry.term == state.term && matches!(state.role, RaftRole::Leader(_)),
        })
    }

    /// Replaces applied entries by a snapshot if the log is too long. `save` appends the state of the application.
    ///
    /// `items` is the size of that state. The log may have as many entries, so that snapshots stay a small part of all
    /// work.
    pub fn compact(&mut self, items: usize, save: impl FnOnce(&mut Vec<u8>)) {
        if let Some(state) = &mut self.state {
            state.compact(self.rules.log_limit.max(items), save);
        }
    }

    /// Returns the lower bound for the token base of each group that this replica creates or votes for.
    pub const fn floor(&self) -> u64 {
        self.floor
    }

    /// Raises the [floor](Self::floor). A lower value has no effect.
    pub fn raise_floor(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
    }

    /// Returns the settings that all members share.
    pub const fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Returns the quorum of the seats at the end of the log; without a group, the quorum of a bootstrap.
    pub fn quorum(&self) -> usize {
        self.rules.quorum(self.seats().map_or(0, Seats::len))
    }

    /// Returns the id of the current replica.
    pub const fn id(&self) -> RaftId {
        self.raft_id
    }

    /// Returns whether this replica may vote and have a seat.
    pub const fn is_eligible(&self) -> bool {
        self.eligible
    }

    /// Returns whether the entry `Open` is applied.
    pub fn has_opened(&self) -> bool {
        self.decisions().is_some_and(|decisions| decisions.is_open)
    }

    /// Returns whether the log contains `Open`, applied or not.
    pub fn is_open(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.is_open)
    }

    /// Returns whether too many entries wait for a quorum. The application should then propose only urgent ones.
    pub fn is_full(&self) -> bool {
        self.last().index - self.applied() >= self.rules.max_uncommitted()
    }

    /// Returns the state of this replica's bootstrap attempts.
    pub const fn candidacy(&self) -> &Candidacy {
        &self.candidacy
    }

    /// Returns the group of this replica.
    pub fn group(&self) -> Option<GroupId> {
        self.state.as_ref().map(|state| state.group)
    }

    /// Returns the first entry of the group.
    pub fn bootstrap(&self) -> Option<&Bootstrap> {
        self.state.as_ref().map(|state| &state.bootstrap)
    }

    /// Returns the current term, 0 without a group.
    pub fn term(&self) -> Term {
        self.state.as_ref().map_or(0, |state| state.term)
    }

    /// Returns the replica that got this replica's vote in the current term.
    pub fn vote(&self) -> Option<RaftId> {
        self.state.as_ref().and_then(|state| state.vote)
    }

    /// Returns the role in the group.
    pub fn role(&self) -> Option<&RaftRole> {
        self.state.as_ref().map(|state| &state.role)
    }

    /// Returns the leader of the current term, if it is known. It can be this replica.
    pub fn leader(&self) -> Option<RaftId> {
        match self.role()? {
            RaftRole::Leader(_) => Some(self.raft_id),
            RaftRole::Follower { leader } => *leader,
            RaftRole::PreCandidate { .. } | RaftRole::Candidate { .. } => None,
        }
    }

    /// Returns the state that a leader keeps, if this replica leads.
    pub fn leadership(&self) -> Option<&Leadership> {
        match self.role()? {
            RaftRole::Leader(leadership) => Some(leadership),
            _ => None,
        }
    }

    /// Returns the log.
    pub fn log(&self) -> Option<&Log> {
        self.state.as_ref().map(|state| &state.log)
    }

    /// Returns the position of the last log entry; zeros if the log is empty.
    pub fn last(&self) -> Position {
        self.state
            .as_ref()
            .map_or_else(Position::default, |state| state.log.last())
    }

    /// Returns the commit index, 0 if no entry is known to be committed.
    pub fn commit(&self) -> Index {
        self.state.as_ref().map_or(0, |state| state.commit)
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> Index {
        self.state.as_ref().map_or(0, |state| state.applied)
    }

    /// Returns the seats at the end of the log.
    pub fn seats(&self) -> Option<&Seats> {
        self.state.as_ref().map(|state| &state.seats)
    }

    /// Returns whether this replica has a seat.
    pub fn is_seated(&self) -> bool {
        self.seats().is_some_and(|seats| seats.contains(self.raft_id))
    }

    /// Returns the other seat, if this replica has one of exactly two seats.
    pub fn other_seat(&self) -> Option<RaftId> {
        let seats = self
            .seats()
            .filter(|seats| seats.len() == 2 && self.is_seated())?;
        seats.iter().find(|&seat| seat != self.raft_id)
    }

    /// Returns the decisions of the group up to the last applied entry.
    pub fn decisions(&self) -> Option<&Decisions> {
        self.state.as_ref().map(|state| &state.decisions)
    }
}

impl GroupState {
    /// Creates the state of a replica that has the group's `Bootstrap` but no log yet.
    fn new(bootstrap: Bootstrap, term: Term, now: Instant) -> Self {
        Self {
            group: bootstrap.group,
            term,
            vote: None,
            log: Log::default(),
            seats: bootstrap.seats.clone(),
            seats_index: 1,
            is_open: false,
            commit: 0,
            applied: 0,
            decisions: Decisions::new(&bootstrap),
            grace_start: now,
            incoming: None,
            role: RaftRole::Follower { leader: None },
            bootstrap,
        }
    }

    /// Asserts the order of the indexes: compacted entries are applied, applied entries are committed, and committed
    /// entries are stored.
    fn assert_indexes(&self) {
        debug_assert!(self.log.base().index <= self.applied);
        debug_assert!(self.applied <= self.commit);
        debug_assert!(self.commit <= self.log.last().index);
    }

    /// Becomes a follower in the current term, or in a later one, in which it has not voted yet.
    fn become_follower(&mut self, term: Term, leader: Option<RaftId>) {
        debug_assert!(term >= self.term, "terms only rise");
        if term > self.term || !matches!(self.role, RaftRole::Follower { leader: known } if known == leader) {
            debug!(
                "raft",
                term,
                previous_term = self.term,
                ?leader,
                "becoming a follower"
            );
        }

        if term > self.term {
            self.term = term;
            self.vote = None;
        }
        self.role = RaftRole::Follower { leader };
    }

    /// Whether this replica leads and has committed an entry of its own term. Only then does its commit index cover all
    /// entries that earlier leaders committed.
    fn has_committed_own_term(&self) -> bool {
        matches!(&self.role, RaftRole::Leader(leadership) if self.commit >= leadership.term_start())
    }

    /// Appends an entry. A seat change is in force at once.
    fn append(&mut self, entry: Entry) -> Index {
        let change = match entry.command {
            Command::Seat(change) => Some(change),
            _ => None,
        };
        self.is_open |= matches!(entry.command, Command::Open);
        let index = self.log.append(entry);
        if let Some(change) = change {
            debug!("raft", index, ?change, "changing a seat");
            self.seats.apply(change);
            self.seats_index = index;
        }
        index
    }

    /// Drops the entry at `index` and all later ones, and reverts their seat changes.
    fn truncate_from(&mut self, index: Index) {
        debug_assert!(index > self.commit, "committed entries stay");
        self.log.truncate_from(index);
        self.recompute_open();
        if self.seats_index >= index {
            self.recompute_seats();
        }
    }

    fn recompute_seats(&mut self) {
        let (mut seats, mut seats_index) = match self.log.snapshot() {
            Some(snapshot) => (snapshot.seats.clone(), snapshot.last.index),
            None => (self.bootstrap.seats.clone(), 1),
        };
        let covered = seats_index;
        for (index, entry) in self.log.iter().filter(|&(index, _)| index > covered) {
            if let Command::Seat(change) = entry.command {
                seats.apply(change);
                seats_index = index;
            }
        }
        self.seats = seats;
        self.seats_index = seats_index;
    }

    /// Replaces applied entries by a snapshot when the log is too long.
    ///
    /// `limit` is its maximum length. Unapplied entries have to stay. So a snapshot must cover enough entries,
    /// otherwise the next one would be due at once. Some of these entries are kept, up to half of the maximum length,
    /// for followers that lack them. While a peer catches up, the log is not compacted: the peer would need the next
    /// snapshot before it has received the current one.
    fn compact(&mut self, limit: usize, save: impl FnOnce(&mut Vec<u8>)) {
        let applied = self.applied.saturating_sub(self.log.base().index);
        let applied = usize::try_from(applied).unwrap_or(usize::MAX);
        if self.log.len() > limit
            && applied > limit - limit / 8
            && !self.must_keep_log()
            && let Some(term) = self.log.term(self.applied)
        {
            let last = Position {
                term,
                index: self.applied,
            };
            if self
                .log
                .snapshot()
                .is_none_or(|snapshot| snapshot.last.index < last.index)
            {
                let snapshot = Snapshot::new(&self.decisions, last, save);
                self.log.compact(snapshot, limit.min(applied) / 2);
                self.assert_indexes();
                if let RaftRole::Leader(leadership) = &mut self.role {
                    leadership.on_compaction(self.log.first_index(), self.log.last().index);
                }
            }
        }
    }

    /// Whether the log must not be compacted, because a peer catches up. Above [`MAX_KEPT_BYTES`] it is compacted all
    /// the same, and the peer starts again with a newer snapshot. Such a slow peer could not follow the log either.
    fn must_keep_log(&self) -> bool {
        let RaftRole::Leader(leadership) = &self.role else {
            return false;
        };
        self.log.bytes() < MAX_KEPT_BYTES && leadership.peers().any(|(_, peer)| peer.is_catching_up())
    }

    fn recompute_open(&mut self) {
        let mut unapplied =
            (self.applied + 1..=self.log.last().index).filter_map(|index| self.log.get(index));
        self.is_open =
            self.decisions.is_open || unapplied.any(|entry| matches!(entry.command, Command::Open));
    }
}
