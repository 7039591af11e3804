//! Replicas that do not lead: they store the entries and snapshots of a leader, and elect the next one.

use super::bootstrap::empty_log_reply;
use super::incoming::{add_piece, take_complete};
use super::{GroupState, Leadership, Observations, RaftRole, Replica};
use crate::base::{Instant, RaftId};
use crate::log::{debug, trace};
use crate::raft::decisions::Decisions;
use crate::raft::entry::{Bootstrap, Command, Entry, Index, Position, Term};
use crate::raft::log::Snapshot;
use crate::raft::message::{Envelope, Message};
use crate::raft::rules::Rules;
use crate::raft::seats::{SeatChange, Seats};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use bytes::Bytes;

impl Replica {
    pub(super) fn on_append(&mut self, from: RaftId, message: &Message, out: &mut Vec<Envelope>) {
        let Message::Append {
            term,
            prev,
            entries,
            commit,
            round,
        } = message
        else {
            return;
        };
        let Some(state) = &mut self.state else { return };
        let reply = |state: &GroupState, index, matched, round| Message::AppendReply {
            term: state.term,
            index,
            matched,
            round,
        };
        if *term < state.term {
            // The higher term in this reply makes the former leader step down.
            trace!(
                "raft",
                ?from,
                term,
                own_term = state.term,
                "refusing entries of an old term"
            );
            let message = reply(state, state.log.last().index, false, 0);
            return self.send(from, message, out);
        }
        state.become_follower(*term, Some(from));
        if let Err(index) = state.check_prev(*prev) {
            trace!(
                "raft",
                ?from,
                ?prev,
                retry_after = index,
                "refusing entries that do not follow the log"
            );
            let message = reply(state, index, false, *round);
            return self.send(from, message, out);
        }
        let mut index = prev.index;
        for entry in entries {
            index += 1;
            state.store(index, entry);
        }
        // Entries behind the last one of this message may come from another leader. So the commit index does not cover
        // them yet.
        state.commit = state.commit.max((*commit).min(index));
        // SAFETY (pair): the leader has each entry of its own term, and it is a quorum together with this replica. An
        // entry of an earlier term is committed only by such an entry.
        let last = state.log.last();
        if last.term == *term && state.paired_leader(self.raft_id, &self.rules).is_some() {
            state.commit = last.index;
        }
        state.assert_indexes();
        let commit = state.commit;
        state.incoming.take_if(|incoming| incoming.is_covered_by(commit));
        let message = reply(state, index, true, *round);
        self.send(from, message, out);
    }

    /// Returns the leader, if this replica follows it and the two are a quorum. This replica then commits each entry of
    /// the leader's term when it stores that entry.
    pub fn paired_leader(&self) -> Option<RaftId> {
        self.state.as_ref()?.paired_leader(self.raft_id, &self.rules)
    }

    pub(super) fn on_snapshot(
        &mut self,
        from: RaftId,
        message: &Message,
        restore: impl FnOnce(&Bootstrap, &[u8]) -> bool,
        out: &mut Vec<Envelope>,
    ) {
        let Message::Snapshot {
            term,
            last,
            offset,
            total,
            data,
            round,
        } = message
        else {
            return;
        };
        let Some(state) = &mut self.state else { return };
        if *term < state.term {
            let message = Message::AppendReply {
                term: state.term,
                index: state.log.last().index,
                matched: false,
                round: 0,
            };
            return self.send(from, message, out);
        }
        state.become_follower(*term, Some(from));
        if last.index > state.commit {
            let received = add_piece(&mut state.incoming, *last, *offset, *total, data);
            let Some(data) = take_complete(&mut state.incoming) else {
                let message = Message::SnapshotReply {
                    term: *term,
                    last: *last,
                    received,
                    round: *round,
                };
                return self.send(from, message, out);
            };
            let restored = Snapshot::split(&data).filter(|(decisions, rest)| {
                decisions.bootstrap == state.bootstrap && restore(&decisions.bootstrap, rest)
            });
            let Some((decisions, _)) = restored else { return };
            state.install(*last, decisions, data);
        }
        let message = Message::AppendReply {
            term: *term,
            index: last.index,
            matched: true,
            round: *round,
        };
        self.send(from, message, out);
    }

    /// Handles a piece of a snapshot while this replica has no group. Its replies count for no quorum round until the
    /// snapshot is complete.
    pub(super) fn on_first_snapshot(
        &mut self,
        now: Instant,
        envelope: &Envelope,
        restore: impl FnOnce(&Bootstrap, &[u8]) -> bool,
        out: &mut Vec<Envelope>,
    ) {
        let Message::Snapshot {
            term,
            last,
            offset,
            total,
            ref data,
            round,
        } = envelope.message
        else {
            return;
        };
        let (group, from) = (envelope.group, envelope.from);
        let (_, mut incoming) = self.incoming.take().filter(|&(id, _)| id == group).unzip();
        let received = add_piece(&mut incoming, last, offset, total, data);
        let Some(data) = take_complete(&mut incoming) else {
            self.incoming = incoming.map(|incoming| (group, incoming));
            let message = Message::SnapshotReply {
                term,
                last,
                received,
                round: 0,
            };
            return self.send_to(group, from, message, out);
        };
        let restored = Snapshot::split(&data).filter(|(Decisions { bootstrap, .. }, rest)| {
            last.index > 0
                && bootstrap.group == group
                && bootstrap.is_valid(&self.rules)
                && restore(bootstrap, rest)
        });
        let Some((decisions, _)) = restored else {
            return self.send_to(group, from, empty_log_reply(term), out);
        };
        self.withdraw();
        let mut state = GroupState::new(decisions.bootstrap.clone(), term, now);
        state.become_follower(term, Some(from));
        state.install(last, decisions, data);
        self.state = Some(state);
        let message = Message::AppendReply {
            term,
            index: last.index,
            matched: true,
            round,
        };
        self.send(from, message, out);
    }
}

impl GroupState {
    /// **SAFETY (pair)** A leader always has a seat, so two seats are a quorum if `me` has the other one.
    fn paired_leader(&self, me: RaftId, rules: &Rules) -> Option<RaftId> {
        let RaftRole::Follower { leader } = self.role else {
            return None;
        };
        let is_quorum = self.seats.contains(me) && rules.quorum(self.seats.len()) <= 2;
        // While the seats change, only the leader commits. That keeps the proof short.
        if is_quorum && self.seats_index <= self.commit {
            leader
        } else {
            None
        }
    }

    /// Checks that the log contains the position before new entries. If not, returns the index after which the leader
    /// should try next.
    fn check_prev(&self, prev: Position) -> Result<(), Index> {
        let last = self.log.last().index;
        if prev.index > last {
            return Err(last);
        }
        // Compacted entries are committed, so they are the same in every log.
        let Some(term) = self.log.term(prev.index) else {
            return Ok(());
        };
        if term == prev.term {
            return Ok(());
        }
        // Skips all uncommitted entries of this term at once, because all of them may come from another leader.
        let same_term = |&index: &Index| self.log.term(index) == Some(term);
        let first = (self.commit + 1..=prev.index).rev().take_while(same_term).last();
        Err(first.map_or(self.commit, |first| first - 1).max(self.commit))
    }

    /// Stores one entry of the leader at its index. Entries that conflict with it are dropped.
    fn store(&mut self, index: Index, entry: &Entry) {
        if index < self.log.first_index() || self.log.term(index) == Some(entry.term) {
            return;
        }
        // An entry that conflicts with a committed one does not come from a leader of this group.
        if index <= self.commit {
            return;
        }
        if index <= self.log.last().index {
            debug!("raft", index, "dropping entries that conflict with the leader's");
            self.truncate_from(index);
        }
        self.append(entry.clone());
    }

    /// Replaces the log and the decisions by a snapshot.
    fn install(&mut self, last: Position, decisions: Decisions, data: Bytes) {
        debug!("raft", ?last, bytes = data.len(), "installing a snapshot");
        let log_matches = self.log.term(last.index) == Some(last.term);
        let snapshot = Snapshot {
            last,
            seats: decisions.seats.clone(),
            data,
        };
        if log_matches {
            // The entries behind the snapshot are still valid.
            self.log.compact(snapshot, 0);
        } else {
            self.log.install(snapshot);
        }
        self.commit = last.index;
        self.applied = last.index;
        self.decisions = decisions;
        self.recompute_seats();
        self.recompute_open();
        self.assert_indexes();
    }
}

/// Elections (Ongaro 2014, sections 3.4, 3.10 and 9.6).
impl Replica {
    /// Whether this replica may campaign: it does not lead, and has a seat according to its own log.
    fn may_campaign(&self) -> bool {
        let leads = matches!(self.role(), Some(RaftRole::Leader(_)));
        !leads && self.is_seated()
    }

    /// Checks whether a quorum would vote for this replica, and campaigns if so. Replicas in contact with a leader
    /// refuse. So a replica that was cut off, or has lost its seat, cannot depose the leader.
    pub fn pre_campaign(&mut self, out: &mut Vec<Envelope>) {
        if !self.may_campaign() {
            return;
        }
        let (raft_id, quorum) = (self.raft_id, self.quorum());
        let Some(state) = &mut self.state else { return };
        debug!("raft", term = state.term, quorum, "asking for pre-votes");
        state.role = RaftRole::PreCandidate {
            granted: BTreeSet::from([raft_id]),
        };
        if quorum <= 1 {
            return self.campaign(out);
        }
        let message = Message::PreVote {
            term: state.term + 1,
            last: state.log.last(),
        };
        self.send_to_seats(&message, out);
    }

    /// Starts an election in a new term.
    pub fn campaign(&mut self, out: &mut Vec<Envelope>) {
        if !self.may_campaign() {
            return;
        }
        let raft_id = self.raft_id;
        let Some(state) = &mut self.state else { return };
        state.term += 1;
        state.vote = Some(raft_id);
        state.role = RaftRole::Candidate {
            granted: BTreeSet::from([raft_id]),
        };
        debug!("raft", term = state.term, "starting an election");
        let message = Message::RequestVote {
            term: state.term,
            last: state.log.last(),
        };
        self.send_to_seats(&message, out);
        self.count_votes(out);
    }

    fn send_to_seats(&self, message: &Message, out: &mut Vec<Envelope>) {
        let seats = self.seats().into_iter().flat_map(Seats::iter);
        for seat in seats.filter(|&seat| seat != self.raft_id) {
            self.send(seat, message.clone(), out);
        }
    }

    pub(super) fn on_pre_vote(
        &self,
        from: RaftId,
        term: Term,
        last: Position,
        observed: Observations,
        out: &mut Vec<Envelope>,
    ) {
        let Some(state) = &self.state else { return };
        let leads = matches!(state.role, RaftRole::Leader(_));
        let granted = term > state.term && last >= state.log.last() && !observed.leader_contact && !leads;
        debug!(
            "raft",
            ?from,
            term,
            own_term = state.term,
            ?last,
            own_last = ?state.log.last(),
            hears_leader = observed.leader_contact,
            leads,
            granted,
            "pre-vote requested"
        );
        let message = Message::PreVoteReply {
            term: if granted { term } else { state.term },
            granted,
        };
        self.send(from, message, out);
    }

    pub(super) fn on_pre_vote_reply(
        &mut self,
        from: RaftId,
        term: Term,
        granted: bool,
        out: &mut Vec<Envelope>,
    ) {
        debug!("raft", ?from, term, granted, "pre-vote answered");
        let quorum = self.quorum();
        let Some(state) = &mut self.state else { return };
        let RaftRole::PreCandidate { granted: voters } = &mut state.role else {
            return;
        };
        if granted && term == state.term + 1 && state.seats.contains(from) {
            voters.insert(from);
            if voters.len() >= quorum {
                self.campaign(out);
            }
        }
    }

    /// **SAFETY (one vote a term)** Votes for at most one replica in each term, and only if that replica's log is at
    /// least as up to date as this one. So no leader lacks an entry that may be committed.
    pub(super) fn on_request_vote(
        &mut self,
        from: RaftId,
        term: Term,
        last: Position,
        out: &mut Vec<Envelope>,
    ) {
        let Some(state) = &mut self.state else { return };
        let can_vote = state.vote.is_none_or(|vote| vote == from);
        let granted = term == state.term && can_vote && last >= state.log.last();
        debug!(
            "raft",
            ?from,
            term,
            own_term = state.term,
            can_vote,
            ?last,
            own_last = ?state.log.last(),
            granted,
            "vote requested"
        );
        if granted {
            state.vote = Some(from);
        }
        let message = Message::Vote {
            term: state.term,
            granted,
        };
        self.send(from, message, out);
    }

    pub(super) fn on_vote(&mut self, from: RaftId, term: Term, granted: bool, out: &mut Vec<Envelope>) {
        debug!("raft", ?from, term, granted, "vote answered");
        let Some(state) = &mut self.state else { return };
        if let RaftRole::Candidate { granted: voters } = &mut state.role
            && granted
            && term == state.term
            && state.seats.contains(from)
        {
            voters.insert(from);
            self.count_votes(out);
        }
    }

    fn count_votes(&mut self, out: &mut Vec<Envelope>) {
        let Some(state) = &self.state else { return };
        if let RaftRole::Candidate { granted } = &state.role
            && granted.len() >= self.quorum()
        {
            self.become_leader(Command::Noop, out);
        }
    }

    /// **SAFETY (promotion)** Becomes the leader of a later term without an election, and the only seat. The caller
    /// has the confirmation of the witness for that term. Returns whether this replica leads now.
    ///
    /// If this replica has reached `term` meanwhile, it may have voted for another leader of that term.
    pub(crate) fn promote(&mut self, term: Term, out: &mut Vec<Envelope>) -> bool {
        let (raft_id, other) = (self.raft_id, self.other_seat());
        let is_only_seat = self.is_seated() && self.quorum() == 1;
        let Some(state) = self.state.as_mut().filter(|state| state.term < term) else {
            return false;
        };
        let first = match other {
            Some(other) => Command::Seat(SeatChange::Empty(other)),
            None if is_only_seat => Command::Noop,
            // A named standby has other seats only if the witness has undone a write.
            None => return false,
        };
        state.term = term;
        state.vote = Some(raft_id);
        self.become_leader(first, out);
        true
    }

    /// Begins to lead in the current term, and appends the first entry of that term.
    fn become_leader(&mut self, first: Command, out: &mut Vec<Envelope>) {
        let raft_id = self.raft_id;
        let Some(state) = &mut self.state else { return };
        let last = state.log.last().index;
        state.append(Entry {
            term: state.term,
            command: first,
        });
        state.role = RaftRole::Leader(Leadership::new(last + 1, &state.seats, raft_id, last));
        debug!("raft", term = state.term, seats = ?state.seats, "becoming the leader");
        self.heartbeat(out);
        self.advance_commit();
    }

    /// Campaigns at once, because the leader leaves and has chosen this replica as its successor.
    pub(super) fn on_timeout_now(&mut self, term: Term, out: &mut Vec<Envelope>) {
        if self.term() == term {
            self.campaign(out);
        }
    }

    /// Transfers the leadership to one of the replicas in `successors`, and returns its id.
    ///
    /// The successor needs a seat and the whole log, and every entry must be committed. Otherwise returns `None`,
    /// because the other replicas would not vote for it.
    pub fn transfer(&mut self, successors: &[RaftId], out: &mut Vec<Envelope>) -> Option<RaftId> {
        let (state, leadership) = (self.state.as_ref()?, self.leadership()?);
        let last = state.log.last().index;
        let seated = successors
            .iter()
            .copied()
            .filter(|&successor| state.seats.contains(successor));
        let is_up_to_date = |&successor: &RaftId| {
            leadership
                .peer(successor)
                .is_some_and(|peer| peer.matched() == last && state.commit == last)
        };
        let successor = seated.filter(is_up_to_date).min()?;
        debug!("raft", ?successor, "transferring leadership");
        let message = Message::TimeoutNow { term: state.term };
        self.send(successor, message, out);
        Some(successor)
    }

    /// Stops leading or campaigning, and becomes a follower without a leader.
    pub fn step_down(&mut self) {
        if let Some(state) = &mut self.state {
            debug!("raft", term = state.term, "stepping down");
            state.role = RaftRole::Follower { leader: None };
        }
    }
}
