//! The leader's side of Raft: replication, quorum rounds, the commit index, the grace period and seat
//! changes.

use super::progress::{Flow, MAX_BURST};
use super::{GroupState, Progress, RaftRole, Replica};
use crate::base::{Instant, RaftId};
use crate::log::debug;
use crate::raft::codec::{MAX_DATA_BYTES, MAX_PIECE_BYTES};
use crate::raft::entry::{Command, Entry, Index, Position, Round};
use crate::raft::message::{Envelope, Message};
use crate::raft::rules::Rules;
use crate::raft::seats::{SeatChange, Seats};
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The state that a replica keeps only while it is the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Leadership {
    /// The first entry of the leader's term.
    term_start: Index,
    /// The newest quorum round.
    round: Round,
    /// The first quorum round of the current seats.
    seats_round: Round,
    /// The followers and learners that receive the log.
    peers: BTreeMap<RaftId, Progress>,
    /// Whether there are new entries, or a new commit index, that the peers should receive now.
    unsent: bool,
}

impl Leadership {
    pub(super) fn new(term_start: Index, seats: &Seats, me: RaftId, last: Index) -> Self {
        let peers = seats.iter().filter(|&seat| seat != me);
        Self {
            term_start,
            round: 0,
            seats_round: 1,
            peers: peers.map(|seat| (seat, Progress::new(last))).collect(),
            unsent: false,
        }
    }

    /// Returns the index of the first entry of the leader's term.
    pub const fn term_start(&self) -> Index {
        self.term_start
    }

    /// Returns the number of the newest quorum round.
    pub const fn round(&self) -> Round {
        self.round
    }

    /// Returns the progress of all followers and learners, ordered by id.
    pub fn peers(&self) -> impl Iterator<Item = (RaftId, &Progress)> {
        self.peers.iter().map(|(&peer, progress)| (peer, progress))
    }

    /// Returns the progress of a follower or learner.
    pub fn peer(&self, raft_id: RaftId) -> Option<&Progress> {
        self.peers.get(&raft_id)
    }

    /// Handles the compaction of all entries before `first`, in a log that ends at `last`.
    pub(super) fn on_compaction(&mut self, first: Index, last: Index) {
        for progress in self.peers.values_mut() {
            progress.on_compaction(first, last);
        }
    }
}

impl Replica {
    /// Begins a quorum round by sending every follower and learner a heartbeat, along with any entries it
    /// lacks.
    ///
    /// Returns the round's number, or 0 if this replica is not the leader.
    pub fn heartbeat(&mut self, out: &mut Vec<Envelope>) -> Round {
        self.commit_unsent();
        let Some(leadership) = self.leadership_mut() else {
            return 0;
        };

        // Replies echo the round, which proves that they were sent after it began (section 6.4).
        leadership.round += 1;
        let round = leadership.round;

        let peers: Vec<RaftId> = leadership.peers.keys().copied().collect();
        for peer in peers {
            self.send_appends(peer, out);
        }
        round
    }

    /// Sets flow control for the path to a follower or learner.
    pub fn set_flow(&mut self, peer: RaftId, flow: Flow) {
        if let Some(progress) = self.progress_mut(peer) {
            progress.set_flow(flow);
        }
    }

    /// Retransmits snapshot pieces to each peer that has received none since the last call. The time between
    /// two calls should be longer than a round trip.
    pub fn resend_snapshots(&mut self) {
        if let Some(leadership) = self.leadership_mut() {
            for progress in leadership.peers.values_mut() {
                progress.resend_snapshot();
            }
        }
    }

    /// **SAFETY (rounds)** Returns the newest quorum round that a quorum of the current seats has answered,
    /// or 0 if there is none. All of those replicas were still following this leader after the round began.
    pub fn completed_round(&self) -> Round {
        let Some(state) = &self.state else { return 0 };
        let RaftRole::Leader(leadership) = &state.role else {
            return 0;
        };

        // In descending order, the Q-th value is the newest round that Q seats have reached.
        let answered = |seat: RaftId| match leadership.peers.get(&seat) {
            Some(progress) => progress.round(),
            None if seat == self.raft_id => leadership.round,
            None => 0,
        };
        let mut rounds: Vec<Round> = state.seats.iter().map(answered).collect();
        rounds.sort_unstable_by(|a, b| b.cmp(a));
        let completed = rounds.get(self.quorum() - 1).copied().unwrap_or(0);

        // Rounds that began before the last seat change don't count.
        if completed < leadership.seats_round {
            return 0;
        }
        completed
    }

    /// Returns the followers that commit an entry as soon as it arrives, because each is a quorum with this leader. It
    /// must have been sent to them, and they must be answering.
    pub(crate) fn paired_followers(&self, index: Index) -> [Option<RaftId>; 2] {
        let Some(state) = &self.state else {
            return [None; 2];
        };
        let RaftRole::Leader(leadership) = &state.role else {
            return [None; 2];
        };
        if self.quorum() > 2 || state.seats_index >= index {
            return [None; 2];
        }

        let mut followers = leadership.peers().filter_map(|(peer, progress)| {
            let is_sent = !progress.is_probing() && progress.next() > index;
            let is_answering = progress.round() + 1 >= leadership.round;
            (is_sent && is_answering && state.seats.contains(peer)).then_some(peer)
        });
        [followers.next(), followers.next()]
    }

    /// Appends an application entry and returns its index. The entry is sent by the next
    /// [`flush`](Self::flush).
    ///
    /// Returns `None` if this replica is not the leader, or if `data` is longer than 989 bytes.
    pub fn propose(&mut self, data: impl Into<Arc<[u8]>>) -> Option<Index> {
        let data = data.into();
        if data.len() > MAX_DATA_BYTES {
            return None;
        }
        self.append(Command::Data(data))
    }

    /// Appends an entry and returns its index, or `None` if this replica is not the leader.
    pub(super) fn append(&mut self, command: Command) -> Option<Index> {
        let leadership = self.leadership_mut()?;
        leadership.unsent = true;
        if let Command::Seat(_) = command {
            leadership.seats_round = leadership.round + 1;
        }

        let state = self.state.as_mut()?;
        let term = state.term;
        Some(state.append(Entry { term, command }))
    }

    fn leadership_mut(&mut self) -> Option<&mut Leadership> {
        match &mut self.state.as_mut()?.role {
            RaftRole::Leader(leadership) => Some(leadership),
            _ => None,
        }
    }

    fn progress_mut(&mut self, peer: RaftId) -> Option<&mut Progress> {
        self.leadership_mut()?.peers.get_mut(&peer)
    }

    /// Returns whether [`flush`](Self::flush) has something to send.
    pub fn has_unsent(&self) -> bool {
        let Some(leadership) = self.leadership() else {
            return false;
        };

        let last = self.last().index;
        leadership.unsent
            || leadership
                .peers
                .values()
                .any(|progress| progress.has_unsent(last))
    }

    /// Sends new entries and the new commit index to the peers, in as few messages as possible. A peer with a
    /// full window gets them after its next reply, or in the next quorum round.
    ///
    /// Call this after all pending input is handled, and repeat it while [`has_unsent`](Self::has_unsent)
    /// returns `true`. Each call sends only a limited number of messages to a peer, so that they fit into its
    /// queue.
    pub fn flush(&mut self, out: &mut Vec<Envelope>) {
        if !self.has_unsent() {
            return;
        }

        // Read the flag first, because `commit_unsent` clears it.
        let has_update = self.leadership().is_some_and(|leadership| leadership.unsent);
        self.commit_unsent();

        let Some(leadership) = self.leadership() else {
            return;
        };
        let last = self.last().index;
        let ready: Vec<RaftId> = leadership
            .peers()
            .filter(|(_, progress)| {
                progress.has_unsent(last) || (has_update && progress.may_send_update(last))
            })
            .map(|(peer, _)| peer)
            .collect();

        for peer in ready {
            self.send_appends(peer, out);
        }
    }

    /// Clears the `unsent` flag, and commits new entries right away if the quorum is one. The caller must
    /// send the entries and the new commit index.
    fn commit_unsent(&mut self) {
        // Advancing the commit index can set the flag again.
        while let Some(leadership) = self.leadership_mut()
            && leadership.unsent
        {
            leadership.unsent = false;
            self.advance_commit();
        }
    }

    /// Leaves probe mode and assumes that the peer's log still matches.
    pub(super) fn stop_probing(&mut self, peer: RaftId) {
        if let Some(progress) = self.progress_mut(peer) {
            progress.stop_probing();
        }
    }

    /// Sends a peer its next messages: at least one, which may be a heartbeat.
    pub(super) fn send_appends(&mut self, to: RaftId, out: &mut Vec<Envelope>) {
        for _ in 0..MAX_BURST {
            self.send_append(to, out);

            let last = self.last().index;
            let progress = self.leadership().and_then(|leadership| leadership.peer(to));
            if progress.is_none_or(|progress| !progress.has_unsent(last)) {
                return;
            }
        }
    }

    /// Sends a peer its next message: entries, a piece of a snapshot, or a heartbeat.
    pub(super) fn send_append(&mut self, to: RaftId, out: &mut Vec<Envelope>) {
        let Some(state) = &mut self.state else { return };
        let RaftRole::Leader(leadership) = &mut state.role else {
            return;
        };
        let Some(progress) = leadership.peers.get_mut(&to) else {
            return;
        };

        let log = &state.log;
        let message = if progress.next() < log.first_index()
            && let Some(snapshot) = log.snapshot()
        {
            // The entries that the peer needs were compacted (section 5.1). An empty piece serves as a
            // heartbeat.
            let piece_len = self.rules.snapshot_piece.clamp(1, MAX_PIECE_BYTES) as u32;
            let piece = progress.next_piece(snapshot, piece_len);
            debug!("raft", ?to, last = ?snapshot.last, ?piece, "sending a snapshot chunk");

            Message::Snapshot {
                term: state.term,
                last: snapshot.last,
                offset: piece.start,
                total: snapshot.data.len() as u32,
                data: snapshot.data.slice(piece.start as usize..piece.end as usize),
                round: leadership.round,
            }
        } else {
            // The peer accepts the entries only if its log contains the one before them (section 3.5).
            let prev_index = progress.next() - 1;
            let prev = Position {
                term: log.term(prev_index).unwrap_or(0),
                index: prev_index,
            };

            Message::Append {
                term: state.term,
                prev,
                entries: progress.next_entries(log),
                commit: state.commit,
                round: leadership.round,
            }
        };

        self.send(to, message, out);
    }

    /// Handles an `AppendReply` or a `SnapshotReply`.
    pub(super) fn on_reply(&mut self, from: RaftId, message: &Message, out: &mut Vec<Envelope>) {
        let Some(state) = &mut self.state else { return };

        // A reply from an earlier term says nothing about this leader's log.
        if message.term() != Some(state.term) {
            return;
        }

        let own_term_committed = state.has_committed_own_term();
        let RaftRole::Leader(leadership) = &mut state.role else {
            return;
        };
        let Some(progress) = leadership.peers.get_mut(&from) else {
            return;
        };

        // A reply must not count for entries or rounds that don't exist yet.
        let last = state.log.last().index;
        let newest_round = leadership.round;
        let send_more = match *message {
            Message::AppendReply {
                index,
                matched: true,
                round,
                ..
            } if index <= last => {
                progress.on_round(round.min(newest_round));
                let was_probing = progress.is_probing();
                progress.on_match(index, state.log.first_index());

                // Catching up is measured against the commit index, which may be stale until this leader has
                // committed an entry from its own term.
                if own_term_committed {
                    // Only a learner needs this round, to take a seat.
                    let caught_up_round = if state.seats.contains(from) {
                        Round::MAX
                    } else {
                        newest_round + 1
                    };
                    progress.mark_caught_up(state.commit, caught_up_round);
                }

                // A successful probe opens the window. Otherwise, further entries wait for `flush`.
                was_probing && progress.has_unsent(last)
            }
            Message::AppendReply {
                index,
                matched: false,
                round,
                ..
            } => {
                progress.on_round(round.min(newest_round));
                progress.on_refusal(index, newest_round)
            }
            Message::SnapshotReply {
                last: snapshot_last,
                received,
                round,
                ..
            } => {
                progress.on_round(round.min(newest_round));
                progress.on_snapshot_ack(snapshot_last, received);
                false
            }
            _ => return,
        };

        if send_more {
            self.send_appends(from, out);
        }
        self.advance_commit();
    }

    /// Commits the entries that a quorum has stored.
    pub(super) fn advance_commit(&mut self) {
        let Some(state) = &mut self.state else { return };
        let Some(commit) = state.committable(self.raft_id, &self.rules) else {
            return;
        };

        // The leader answers the application itself, so followers can learn that application entries are
        // committed from the next message, or at the latest from the next heartbeat. Raft's own entries can't
        // wait.
        let can_wait = |index| {
            state
                .log
                .get(index)
                .is_some_and(|entry| matches!(entry.command, Command::Data(_)))
        };
        let is_urgent = !(state.commit + 1..=commit).all(can_wait);

        state.commit = commit;
        state.assert_indexes();
        if let RaftRole::Leader(leadership) = &mut state.role {
            leadership.unsent |= is_urgent;
        }
    }

    /// Returns when this leader may open the group.
    ///
    /// Returns `None` if the group is already open, or if this replica is not a leader that has committed an
    /// entry from its own term.
    pub fn opens_at(&self) -> Option<Instant> {
        let state = self.state.as_ref()?;
        if !state.has_committed_own_term() || state.is_open {
            return None;
        }

        // Without fixed seats, the group's creator has either waited for the witness already, or makes no
        // promises across groups.
        if !self.rules.has_fixed_seats() {
            return Some(Instant::ZERO);
        }
        Some(state.grace_start + self.rules.grace)
    }

    /// **SAFETY (grace)** Opens the group if the grace period has passed, by which time all promises of
    /// earlier groups have expired. Returns whether `Open` was appended.
    pub fn open(&mut self, now: Instant) -> bool {
        match self.opens_at() {
            Some(at) if at <= now => self.append(Command::Open).is_some(),
            _ => false,
        }
    }

    /// Restarts the wait for `Open` at `now`, if it started earlier.
    pub fn wait_from(&mut self, now: Instant) {
        if let Some(state) = &mut self.state {
            state.grace_start = state.grace_start.max(now);
        }
    }
}

impl GroupState {
    /// Returns the new commit index, if it can advance.
    ///
    /// **SAFETY (own term)** An entry from an earlier term is only ever committed indirectly, by a later
    /// entry from the current term (Ongaro 2014, section 3.6.2).
    fn committable(&self, me: RaftId, rules: &Rules) -> Option<Index> {
        let RaftRole::Leader(leadership) = &self.role else {
            return None;
        };

        // In descending order, the Q-th value is the highest entry that Q seats have stored.
        let matched = |seat: RaftId| match leadership.peers.get(&seat) {
            Some(progress) => progress.matched(),
            None if seat == me => self.log.last().index,
            None => 0,
        };
        let mut indexes: Vec<Index> = self.seats.iter().map(matched).collect();
        indexes.sort_unstable_by(|a, b| b.cmp(a));
        let stored = *indexes.get(self.seats_to_commit(rules) - 1)?;

        let is_own_term = self.log.term(stored) == Some(self.term);
        if stored <= self.commit || !is_own_term {
            return None;
        }
        Some(stored)
    }

    /// **SAFETY (founders)** Returns the number of seats that must store an entry to commit it. That is Q,
    /// except that the first commit needs all founders, whichever leader makes it.
    fn seats_to_commit(&self, rules: &Rules) -> usize {
        let quorum = rules.quorum(self.seats.len());
        if self.commit == 0 {
            quorum.max(self.bootstrap.founders.count(rules))
        } else {
            quorum
        }
    }
}

/// Seat changes, one at a time (Ongaro 2014, chapter 4).
impl Replica {
    /// Starts sending the log to a replica without a seat, so that it can catch up before it takes one
    /// (section 4.2.1).
    ///
    /// Has no effect unless this replica is the leader and has committed an entry from its own term.
    pub fn add_learner(&mut self, raft_id: RaftId, out: &mut Vec<Envelope>) {
        let Some(state) = &mut self.state else { return };
        if !state.has_committed_own_term() || raft_id == self.raft_id {
            return;
        }

        if let RaftRole::Leader(leadership) = &mut state.role
            && !leadership.peers.contains_key(&raft_id)
        {
            leadership
                .peers
                .insert(raft_id, Progress::new(state.log.last().index));
            self.send_append(raft_id, out);
        }
    }

    /// Stops sending the log to a replica that has no seat.
    pub fn remove_learner(&mut self, raft_id: RaftId) {
        if let Some(state) = &mut self.state
            && let RaftRole::Leader(leadership) = &mut state.role
            && !state.seats.contains(raft_id)
        {
            leadership.peers.remove(&raft_id);
        }
    }

    /// Returns whether a replica without a seat may take the next empty one.
    ///
    /// **SAFETY (refill)** A quorum of the current seats must have answered a round that began after the
    /// learner had caught up. Otherwise a leader without a quorum could fill its seats with restarted
    /// processes, and revive a group that another one has replaced.
    pub fn can_take_seat(&self, raft_id: RaftId) -> bool {
        let caught_up_round = self
            .leadership()
            .and_then(|leadership| leadership.peer(raft_id)?.caught_up_round());
        let seated = self.seats().is_some_and(|seats| seats.contains(raft_id));
        !seated && caught_up_round.is_some_and(|since| self.completed_round() >= since)
    }

    /// Gives an empty seat to a learner. Returns whether the change was appended; after `false` the caller
    /// may try again later.
    pub(crate) fn fill_seat(&mut self, raft_id: RaftId) -> bool {
        let is_full = self.seats().is_none_or(|seats| seats.len() >= self.rules.seats());
        let is_name_taken = self.seat_with_name_of(raft_id).is_some();
        if is_full || is_name_taken || !self.can_take_seat(raft_id) {
            return false;
        }

        self.change_seat(SeatChange::Fill(raft_id))
    }

    /// Returns the seat that has the same name in the `voters` setting as `raft_id`.
    pub fn seat_with_name_of(&self, raft_id: RaftId) -> Option<RaftId> {
        self.seats()?
            .iter()
            .find(|&seat| self.rules.have_same_name(seat, raft_id))
    }

    /// Empties the seat of a replica that left, was replaced, or failed. Returns whether the change was
    /// appended; after `false` the caller may try again later. A quorum of seats always stays filled, and the
    /// leader keeps its own.
    pub(crate) fn empty_seat(&mut self, raft_id: RaftId, out: &mut Vec<Envelope>) -> bool {
        let can_spare = self
            .seats()
            .is_some_and(|seats| seats.contains(raft_id) && seats.len() > self.rules.bootstrap_quorum());
        if raft_id == self.raft_id || !can_spare {
            return false;
        }

        let is_appended = self.change_seat(SeatChange::Empty(raft_id));
        if !is_appended {
            return false;
        }

        // The replica is about to be dropped from the peers, so this is its only chance to hear of the
        // change. Send it the missing entries without probing, even if it has not replied in this term.
        self.stop_probing(raft_id);
        self.send_appends(raft_id, out);
        self.remove_learner(raft_id);
        true
    }

    fn change_seat(&mut self, change: SeatChange) -> bool {
        if !self.has_settled_seats() {
            return false;
        }
        self.append(Command::Seat(change)).is_some()
    }

    /// **SAFETY (one change)** Returns whether this replica may append a seat change: it is the leader and
    /// has committed an entry from its own term (Ongaro, "bug in single-server membership changes", raft-dev
    /// 2015), the previous change is committed, and a quorum of the current seats has answered a round.
    pub(crate) fn has_settled_seats(&self) -> bool {
        let Some(state) = &self.state else { return false };
        state.has_committed_own_term() && state.seats_index <= state.commit && self.completed_round() > 0
    }
}
