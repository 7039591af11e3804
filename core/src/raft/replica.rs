//! A Raft replica: every rule that safety depends on, and no timers.
//!
//! A [`Replica`] is a plain value. Its methods take a message, or a decision by its owner (to start a
//! bootstrap, to campaign, to send a heartbeat), and produce the messages to send. The timing of these
//! decisions affects only liveness, never safety, and the only deadline in here is the end of the grace
//! period. An exhaustive search can therefore fire any of the owner's timers at any moment.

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
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use incoming::{FirstSnapshot, IncomingSnapshot};

pub use bootstrap::{BootstrapError, Candidacy};
pub use leader::Leadership;
pub use progress::{Flow, Progress};

/// Facts that the replica needs to handle a message, but that depend on its owner's timers.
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

/// A replica's state within its group: everything that Raft would persist, and everything derived from that.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct GroupState {
    group: GroupId,
    bootstrap: Bootstrap,
    term: Term,
    /// The candidate that got this replica's vote in the current term.
    vote: Option<RaftId>,
    log: Log,
    /// The seats as of the end of the log, committed or not.
    seats: Seats,
    /// The last entry that changed `seats`, or the end of a snapshot that covers it.
    seats_index: Index,
    /// Whether the log contains `Open`, applied or not.
    is_open: bool,
    /// The highest entry known to be committed.
    commit: Index,
    /// The highest entry handed to the application.
    applied: Index,
    /// The effect of Raft's own entries up to `applied`.
    decisions: Decisions,
    /// Start of the wait before `Open`: when this replica stored `Bootstrap`, or later.
    grace_start: Instant,
    /// A partly received snapshot from the leader.
    incoming: Option<IncomingSnapshot>,
    /// The latest *echo* from each other follower: up to which index its log matched that of a term's leader.
    echoes: BTreeMap<RaftId, Position>,
    role: RaftRole,
}

/// One process's participation in Raft.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    rules: Rules,
    raft_id: RaftId,
    /// Whether this replica may vote and have a seat. Observers may not.
    eligible: bool,
    /// Lower bound for the token base of later groups. It survives when the replica abandons its group.
    floor: u64,
    candidacy: Candidacy,
    /// `None` until the replica creates or joins a group.
    state: Option<GroupState>,
    /// A partly received snapshot of a group that this replica has not joined yet.
    incoming: Option<FirstSnapshot>,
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

    /// Handles a message. One that is addressed to another replica, or doesn't fit the current state, has no
    /// effect.
    ///
    /// If the message completes a snapshot, `restore` is called with the group's first entry and the
    /// application's state. It must either replace the application's state and return `true`, or return
    /// `false` if the state is malformed.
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

        // Bootstrap messages are about a group that doesn't exist yet, and carry no term.
        match envelope.message {
            Message::BootstrapRequest => {
                self.on_bootstrap_request(group, from, observed, out);
                return;
            }
            Message::BootstrapVote { floor } => {
                self.on_bootstrap_vote(group, from, floor);
                return;
            }
            _ => {}
        }

        if !self.eligible {
            return;
        }
        if self.group() != Some(group) {
            // SAFETY (votes need bootstrap): a replica that does not hold the group's `Bootstrap` takes no
            // part in the group's decisions. It may only join the group.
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
                self.on_echo(from, &envelope.message);
            }
            Message::TimeoutNow { term } => self.on_timeout_now(*term, out),
            Message::BootstrapRequest | Message::BootstrapVote { .. } | Message::Mandate { .. } => {}
        }
    }

    /// Becomes a follower if the message carries a higher term (section 3.3).
    fn adopt_term(&mut self, message: &Message) {
        let Some(state) = &mut self.state else { return };

        // A pre-vote and its approval name a term that has not begun, so they don't count (section 9.6).
        if matches!(
            message,
            Message::PreVote { .. } | Message::PreVoteReply { granted: true, .. }
        ) {
            return;
        }

        if let Some(term) = message.term()
            && term > state.term
        {
            state.become_follower(term, None);
        }
    }

    /// **SAFETY (abandon)** Leaves the group just as a restart would: drops the log and the votes, and
    /// continues as a new replica. Only the floor is kept.
    pub fn abandon(&mut self) {
        self.raft_id.generation += 1;
        self.candidacy = Candidacy::new();
        self.state = None;
        self.incoming = None;
    }

    /// Queues a message for the given group, which this replica need not belong to.
    fn send_to(&self, group: GroupId, to: RaftId, message: Message, out: &mut Vec<Envelope>) {
        out.push(Envelope {
            group,
            from: self.raft_id,
            to,
            message,
        });
    }

    /// Queues a message within this replica's own group.
    fn send(&self, to: RaftId, message: Message, out: &mut Vec<Envelope>) {
        if let Some(state) = &self.state {
            self.send_to(state.group, to, message, out);
        }
    }

    /// Returns the next committed entry. From then on, it counts as applied.
    pub fn poll_committed(&mut self) -> Option<Committed<'_>> {
        let state = self.state.as_mut()?;
        if state.applied >= state.commit {
            return None;
        }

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

    /// Replaces applied entries with a snapshot if the log is too long. `save` appends the application's
    /// state.
    ///
    /// `items` is the size of that state. The log may grow to as many entries, so that taking snapshots stays
    /// a small share of the total work.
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

    /// Returns whether the `Open` entry has been applied.
    pub fn has_opened(&self) -> bool {
        self.decisions().is_some_and(|decisions| decisions.is_open)
    }

    /// Returns whether the log contains `Open`, applied or not.
    pub fn is_open(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.is_open)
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

    /// Returns the leader-only state, if this replica is the leader.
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
        let seats = self.seats()?;
        if seats.len() != 2 || !self.is_seated() {
            return None;
        }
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
            echoes: BTreeMap::new(),
            role: RaftRole::Follower { leader: None },
            bootstrap,
        }
    }

    /// Asserts the order of the indexes: compacted entries are applied, applied entries are committed, and
    /// committed entries are stored.
    fn assert_indexes(&self) {
        debug_assert!(self.log.base().index <= self.applied);
        debug_assert!(self.applied <= self.commit);
        debug_assert!(self.commit <= self.log.last().index);
    }

    /// Becomes a follower in the current term, or in a later one, in which it has not voted yet.
    fn become_follower(&mut self, term: Term, leader: Option<RaftId>) {
        debug_assert!(term >= self.term, "terms only rise");

        // Every heartbeat ends up here, so only log actual changes.
        let has_same_role = matches!(self.role, RaftRole::Follower { leader: known } if known == leader);
        if term > self.term || !has_same_role {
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

    /// Returns whether this replica is the leader and has committed an entry from its own term. Only then is
    /// its commit index known to cover everything that earlier leaders committed (section 6.4).
    fn has_committed_own_term(&self) -> bool {
        matches!(&self.role, RaftRole::Leader(leadership) if self.commit >= leadership.term_start())
    }

    /// Appends an entry and returns its index.
    fn append(&mut self, entry: Entry) -> Index {
        let change = match entry.command {
            Command::Seat(change) => Some(change),
            _ => None,
        };
        self.is_open |= matches!(entry.command, Command::Open);
        let index = self.log.append(entry);

        // A seat change takes effect as soon as it is in the log, without waiting for the commit (section
        // 4.1).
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

    /// Rebuilds the seats by replaying the log's seat changes on top of the snapshot or the bootstrap entry.
    fn recompute_seats(&mut self) {
        let covered = match self.log.snapshot() {
            Some(snapshot) => {
                self.seats = snapshot.seats.clone();
                snapshot.last.index
            }
            None => {
                self.seats = self.bootstrap.seats.clone();
                1
            }
        };
        self.seats_index = covered;

        // The log may retain entries that the snapshot already covers.
        for (index, entry) in self.log.iter() {
            if index > covered
                && let Command::Seat(change) = entry.command
            {
                self.seats.apply(change);
                self.seats_index = index;
            }
        }
    }

    /// Replaces applied entries with a snapshot once the log has more than `limit` entries (section 5.1).
    fn compact(&mut self, limit: usize, save: impl FnOnce(&mut Vec<u8>)) {
        // Unapplied entries have to stay. Unless the snapshot covers most of the log, the next one would be
        // due right away.
        let applied_len = self.applied.saturating_sub(self.log.base().index);
        let applied_len = usize::try_from(applied_len).unwrap_or(usize::MAX);
        if self.log.len() <= limit || applied_len <= limit - limit / 8 {
            return;
        }

        // A peer that is catching up would need the next snapshot before it has received the current one.
        if self.must_keep_log() {
            return;
        }

        let Some(term) = self.log.term(self.applied) else {
            return;
        };
        let last = Position {
            term,
            index: self.applied,
        };
        if let Some(current) = self.log.snapshot()
            && current.last.index >= last.index
        {
            return;
        }

        // Retain up to half the limit, so that a follower that lags a little doesn't need the snapshot.
        let snapshot = Snapshot::new(&self.decisions, last, save);
        self.log.compact(snapshot, limit.min(applied_len) / 2);
        self.assert_indexes();

        if let RaftRole::Leader(leadership) = &mut self.role {
            leadership.on_compaction(self.log.first_index(), self.log.last().index);
        }
    }

    /// Returns whether compaction has to wait for a peer that is catching up.
    ///
    /// Beyond [`MAX_KEPT_BYTES`] the log is compacted anyway, and the peer starts over with a newer snapshot.
    /// A peer that slow could not keep up with the log either.
    fn must_keep_log(&self) -> bool {
        let RaftRole::Leader(leadership) = &self.role else {
            return false;
        };
        self.log.bytes() < MAX_KEPT_BYTES && leadership.peers().any(|(_, peer)| peer.is_catching_up())
    }

    /// Rebuilds `is_open` after entries were dropped or replaced.
    fn recompute_open(&mut self) {
        let mut unapplied =
            (self.applied + 1..=self.log.last().index).filter_map(|index| self.log.get(index));
        self.is_open =
            self.decisions.is_open || unapplied.any(|entry| matches!(entry.command, Command::Open));
    }
}
