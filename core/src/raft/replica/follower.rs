//! The follower's and the candidate's side of Raft: storing a leader's entries and snapshots, and electing
//! the next leader.

use super::bootstrap::empty_log_reply;
use super::incoming::{FirstSnapshot, add_piece, take_complete};
use super::{GroupState, Leadership, Observations, RaftRole, Replica};
use crate::base::{GroupId, Instant, RaftId};
use crate::log::{debug, trace};
use crate::raft::decisions::Decisions;
use crate::raft::entry::{Bootstrap, Command, Entry, Index, Position, Round, Term};
use crate::raft::log::Snapshot;
use crate::raft::message::{Envelope, Message};
use crate::raft::rules::Rules;
use crate::raft::seats::SeatChange;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use bytes::Bytes;

impl Replica {
    /// Handles an `Append`, which is Raft's AppendEntries RPC (section 3.5).
    pub(super) fn on_append(&mut self, from: RaftId, message: &Message, out: &mut Vec<Envelope>) {
        let Message::Append {
            term,
            prev,
            ref entries,
            commit,
            round,
        } = *message
        else {
            return;
        };
        let Some(state) = &mut self.state else { return };

        if term < state.term {
            trace!(
                "raft",
                ?from,
                term,
                own_term = state.term,
                "rejecting entries from an old term"
            );
            let reply = state.stale_term_reply();
            self.send(from, reply, out);
            return;
        }
        state.become_follower(term, Some(from));

        // The consistency check: if the logs agree on the previous entry, they agree on all before it.
        if let Err(index) = state.check_prev(prev) {
            trace!(
                "raft",
                ?from,
                ?prev,
                retry_after = index,
                "rejecting entries that do not match the log"
            );
            let reply = Message::AppendReply {
                term,
                index,
                matched: false,
                round,
            };
            self.send(from, reply, out);
            return;
        }

        let mut index = prev.index;
        for entry in entries {
            index += 1;
            state.store(index, entry);
        }

        // Any entries beyond this message may come from another leader, so the commit index can't cover them
        // yet.
        state.commit = state.commit.max(commit.min(index));

        state.commit_if_stored_by_quorum(self.raft_id, &self.rules);
        state.assert_indexes();

        // The log may have overtaken a snapshot that is still being received.
        if let Some(incoming) = &state.incoming
            && incoming.is_covered_by(state.commit)
        {
            state.incoming = None;
        }

        self.send(from, matched_reply(term, index, round), out);
    }

    /// Handles an *echo*: a copy of the `AppendReply` that another follower has sent to its leader.
    pub(super) fn on_echo(&mut self, from: RaftId, message: &Message) {
        let Message::AppendReply {
            term,
            index,
            matched: true,
            ..
        } = *message
        else {
            return;
        };
        let Some(state) = &mut self.state else { return };
        let needs_echoes =
            matches!(state.role, RaftRole::Follower { .. }) && self.rules.quorum(state.seats.len()) > 2;
        if !needs_echoes || term < state.term {
            return;
        }

        // Only the seats count, so this bounds the map.
        state.echoes.retain(|&seat, _| state.seats.contains(seat));
        let known = state.echoes.entry(from).or_default();
        *known = (*known).max(Position { term, index });

        state.commit_if_stored_by_quorum(self.raft_id, &self.rules);
        state.assert_indexes();
    }

    /// Handles one piece of a snapshot, which is Raft's InstallSnapshot RPC (section 5.1).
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
            ref data,
            round,
        } = *message
        else {
            return;
        };
        let Some(state) = &mut self.state else { return };

        if term < state.term {
            let reply = state.stale_term_reply();
            self.send(from, reply, out);
            return;
        }
        state.become_follower(term, Some(from));

        // Committed entries are the same in every log, so a snapshot that ends among them is not needed.
        if last.index <= state.commit {
            self.send(from, matched_reply(term, last.index, round), out);
            return;
        }

        let received = add_piece(&mut state.incoming, last, offset, total, data);
        let Some(data) = take_complete(&mut state.incoming) else {
            let reply = Message::SnapshotReply {
                term,
                last,
                received,
                round,
            };
            self.send(from, reply, out);
            return;
        };

        // `restore` replaces the application's state, so it must be the last step that can fail.
        let Some((decisions, app_state)) = Snapshot::split(&data) else {
            return;
        };
        if decisions.bootstrap != state.bootstrap {
            return;
        }
        let is_restored = restore(&decisions.bootstrap, app_state);
        if !is_restored {
            return;
        }

        state.install(last, decisions, data);
        self.send(from, matched_reply(term, last.index, round), out);
    }

    /// Handles one piece of a snapshot while this replica has no group, and joins the group once the snapshot
    /// is complete. Until then, its replies count towards no quorum round.
    pub(super) fn on_first_snapshot(
        &mut self,
        now: Instant,
        envelope: &Envelope,
        restore: impl FnOnce(&Bootstrap, &[u8]) -> bool,
        out: &mut Vec<Envelope>,
    ) {
        let Envelope { group, from, .. } = *envelope;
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

        // Discard any pieces from another group.
        let mut incoming = match self.incoming.take() {
            Some(first) if first.group == group => Some(first.snapshot),
            _ => None,
        };

        let received = add_piece(&mut incoming, last, offset, total, data);
        let Some(data) = take_complete(&mut incoming) else {
            self.incoming = incoming.map(|snapshot| FirstSnapshot { group, snapshot });
            let reply = Message::SnapshotReply {
                term,
                last,
                received,
                round: 0,
            };
            self.send_to(group, from, reply, out);
            return;
        };

        let Some(decisions) = self.restore_first_snapshot(group, last, &data, restore) else {
            self.send_to(group, from, empty_log_reply(term), out);
            return;
        };

        // The snapshot contains the group's `Bootstrap`, so this replica now belongs to the group.
        self.withdraw();
        let mut state = GroupState::new(decisions.bootstrap.clone(), term, now);
        state.become_follower(term, Some(from));
        state.install(last, decisions, data);
        self.state = Some(state);

        self.send(from, matched_reply(term, last.index, round), out);
    }

    /// Validates a complete snapshot of `group` and restores the application from it. Returns Raft's part of
    /// the snapshot, or `None` if either part is invalid.
    fn restore_first_snapshot(
        &self,
        group: GroupId,
        last: Position,
        data: &[u8],
        restore: impl FnOnce(&Bootstrap, &[u8]) -> bool,
    ) -> Option<Decisions> {
        let (decisions, app_state) = Snapshot::split(data)?;
        let bootstrap = &decisions.bootstrap;
        if last.index == 0 || bootstrap.group != group || !bootstrap.is_valid(&self.rules) {
            return None;
        }

        let is_restored = restore(bootstrap, app_state);
        if is_restored { Some(decisions) } else { None }
    }
}

/// Returns the reply that tells the leader that this replica's log matches its own up to `index`.
const fn matched_reply(term: Term, index: Index, round: Round) -> Message {
    Message::AppendReply {
        term,
        index,
        matched: true,
        round,
    }
}

impl GroupState {
    /// Returns the reply to a leader of an earlier term. The higher term in it makes that leader step down
    /// (section 3.3).
    fn stale_term_reply(&self) -> Message {
        Message::AppendReply {
            term: self.term,
            index: self.log.last().index,
            matched: false,
            round: 0,
        }
    }

    /// **SAFETY (pair)** Commits the entries that this follower knows a quorum to have stored in their own term. That
    /// is the leader, this replica, and the seats that have echoed them.
    fn commit_if_stored_by_quorum(&mut self, me: RaftId, rules: &Rules) {
        let RaftRole::Follower { leader: Some(leader) } = self.role else {
            return;
        };

        // While a seat change is pending, only the leader commits. That keeps the proof short.
        let last = self.log.last().index;
        if self.commit == last || !self.seats.contains(me) || self.seats_index > self.commit {
            return;
        }

        // In descending order, the n-th echo names the highest entry that n of the other seats have stored.
        let stored = match rules.quorum(self.seats.len()).saturating_sub(2) {
            0 => last,
            needed => {
                let is_valid = |seat, echo: &Position| {
                    echo.term == self.term && self.seats.contains(seat) && ![leader, me].contains(&seat)
                };
                let echoes = self.echoes.iter().filter(|&(&seat, echo)| is_valid(seat, echo));
                let mut indexes: Vec<Index> = echoes.map(|(_, echo)| echo.index).collect();
                indexes.sort_unstable_by(|a, b| b.cmp(a));
                indexes.get(needed - 1).map_or(0, |&index| index.min(last))
            }
        };

        // An entry from an earlier term is only committed by one from the leader's, all of which the leader has.
        if stored > self.commit && self.log.term(stored) == Some(self.term) {
            self.commit = stored;
        }
    }

    /// Checks that the log contains `prev`, the entry just before the new ones. If not, returns the index
    /// after which the leader should try next.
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

        // Skip all uncommitted entries of the conflicting term at once, because all of them may come from
        // another leader. That takes one round trip per term rather than one per entry (section 3.5).
        let mut retry_after = prev.index;
        while retry_after > self.commit && self.log.term(retry_after) == Some(term) {
            retry_after -= 1;
        }
        Err(retry_after.max(self.commit))
    }

    /// Stores one of the leader's entries at its index, dropping any entries that conflict with it.
    fn store(&mut self, index: Index, entry: &Entry) {
        // Leave the log alone if it already has the entry. Otherwise a delayed message would truncate newer
        // entries.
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

    /// Replaces the log and the decisions with a snapshot.
    fn install(&mut self, last: Position, decisions: Decisions, data: Bytes) {
        debug!("raft", ?last, bytes = data.len(), "installing a snapshot");

        let log_matches = self.log.term(last.index) == Some(last.term);
        let snapshot = Snapshot {
            last,
            seats: decisions.seats.clone(),
            data,
        };
        if log_matches {
            // The entries after the snapshot are still valid, so keep them.
            self.log.compact(snapshot, 0);
        } else {
            self.log.install(snapshot);
        }

        // A snapshot only covers committed entries, and the application has already been restored from it.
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
    /// Returns whether this replica may campaign: it is not the leader, and has a seat according to its own
    /// log.
    fn may_campaign(&self) -> bool {
        let leads = matches!(self.role(), Some(RaftRole::Leader(_)));
        !leads && self.is_seated()
    }

    /// Asks whether a quorum would vote for this replica, and campaigns if so (section 9.6).
    ///
    /// Replicas that are in contact with a leader refuse, so a replica that was partitioned or has lost its
    /// seat cannot depose the leader.
    pub fn pre_campaign(&mut self, out: &mut Vec<Envelope>) {
        if !self.may_campaign() {
            return;
        }
        let quorum = self.quorum();
        let Some(state) = &mut self.state else { return };

        debug!("raft", term = state.term, quorum, "asking for pre-votes");
        state.role = RaftRole::PreCandidate {
            granted: BTreeSet::from([self.raft_id]),
        };

        // This replica's own pre-vote may already be a quorum.
        if quorum <= 1 {
            self.campaign(out);
            return;
        }

        // Name the next term without entering it, so that a failed attempt disturbs nobody.
        let message = Message::PreVote {
            term: state.term + 1,
            last: state.log.last(),
        };
        self.send_to_seats(&message, out);
    }

    /// Starts an election in a new term (section 3.4).
    pub fn campaign(&mut self, out: &mut Vec<Envelope>) {
        if !self.may_campaign() {
            return;
        }
        let Some(state) = &mut self.state else { return };

        state.term += 1;
        state.vote = Some(self.raft_id);
        state.role = RaftRole::Candidate {
            granted: BTreeSet::from([self.raft_id]),
        };
        debug!("raft", term = state.term, "starting an election");

        let message = Message::RequestVote {
            term: state.term,
            last: state.log.last(),
        };
        self.send_to_seats(&message, out);

        // This replica's own vote may already be a quorum.
        self.count_votes(out);
    }

    fn send_to_seats(&self, message: &Message, out: &mut Vec<Envelope>) {
        let Some(seats) = self.seats() else { return };
        for seat in seats.iter() {
            if seat != self.raft_id {
                self.send(seat, message.clone(), out);
            }
        }
    }

    /// Tells a pre-candidate whether it would get this replica's vote, without changing any state.
    pub(super) fn on_pre_vote(
        &self,
        from: RaftId,
        term: Term,
        last: Position,
        observed: Observations,
        out: &mut Vec<Envelope>,
    ) {
        let Some(state) = &self.state else { return };

        // Besides checking the log as for a real vote, refuse while a leader is known to be alive (section
        // 9.6).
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

        // A refusal carries this replica's own term, so that a pre-candidate that is behind catches up.
        let message = Message::PreVoteReply {
            term: if granted { term } else { state.term },
            granted,
        };
        self.send(from, message, out);
    }

    /// Counts a pre-vote, and starts the real election once a quorum has granted one.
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

        // A granted pre-vote echoes the proposed term, which is one ahead of the current one.
        if granted && term == state.term + 1 && state.seats.contains(from) {
            voters.insert(from);
            if voters.len() >= quorum {
                self.campaign(out);
            }
        }
    }

    /// **SAFETY (one vote a term)** Votes for at most one replica in each term, and only if that replica's
    /// log is at least as up to date as this one. That way, no leader lacks an entry that may have been
    /// committed (section 3.6.1).
    pub(super) fn on_request_vote(
        &mut self,
        from: RaftId,
        term: Term,
        last: Position,
        out: &mut Vec<Envelope>,
    ) {
        let Some(state) = &mut self.state else { return };

        // `receive` has already adopted a higher term. A repeated request from the same candidate is granted
        // again, in case the first reply was lost.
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

        // Only votes from this term count, and only from replicas that have a seat in this replica's log.
        if let RaftRole::Candidate { granted: voters } = &mut state.role
            && granted
            && term == state.term
            && state.seats.contains(from)
        {
            voters.insert(from);
            self.count_votes(out);
        }
    }

    /// Becomes the leader if a quorum has voted for this replica.
    fn count_votes(&mut self, out: &mut Vec<Envelope>) {
        let Some(state) = &self.state else { return };
        if let RaftRole::Candidate { granted } = &state.role
            && granted.len() >= self.quorum()
        {
            self.become_leader(Command::Noop, out);
        }
    }

    /// **SAFETY (promotion)** Becomes the leader of a later term, and the only seat, without an election.
    ///
    /// The caller must have the witness's confirmation for that term. Returns whether this replica is now the
    /// leader.
    pub(crate) fn promote(&mut self, term: Term, out: &mut Vec<Envelope>) -> bool {
        let other_seat = self.other_seat();
        let is_only_seat = self.is_seated() && self.quorum() == 1;
        let raft_id = self.raft_id;
        let Some(state) = &mut self.state else {
            return false;
        };

        // If this replica has reached `term` in the meantime, it may have voted for another leader in it.
        let is_new_term = state.term < term;
        if !is_new_term {
            return false;
        }

        // The first entry of the term empties the other seat, which makes this replica a quorum on its own.
        let first = match other_seat {
            Some(other) => Command::Seat(SeatChange::Empty(other)),
            None if is_only_seat => Command::Noop,
            // A named standby can only see a different set of seats if the witness has undone a write.
            None => return false,
        };

        state.term = term;
        state.vote = Some(raft_id);
        self.become_leader(first, out);
        true
    }

    /// Becomes the leader of the current term, with `first` as the term's first entry.
    fn become_leader(&mut self, first: Command, out: &mut Vec<Envelope>) {
        let Some(state) = &mut self.state else { return };

        // Entries from earlier terms can only be committed through one from this term (section 3.6.2), so
        // append one right away.
        let last = state.log.last().index;
        state.append(Entry {
            term: state.term,
            command: first,
        });
        state.role = RaftRole::Leader(Leadership::new(last + 1, &state.seats, self.raft_id, last));
        debug!("raft", term = state.term, seats = ?state.seats, "becoming the leader");

        // If the quorum is one, the entry commits without any reply.
        self.heartbeat(out);
        self.advance_commit();
    }

    /// Campaigns immediately, skipping the pre-vote, because the leader is leaving and has chosen this
    /// replica as its successor.
    pub(super) fn on_timeout_now(&mut self, term: Term, out: &mut Vec<Envelope>) {
        if self.term() == term {
            self.campaign(out);
        }
    }

    /// Transfers leadership to one of `successors`, and returns its id (section 3.10).
    ///
    /// The successor needs a seat and the whole log, and every entry must be committed. Otherwise this
    /// returns `None`, because the other replicas would not vote for it.
    pub fn transfer(&mut self, successors: &[RaftId], out: &mut Vec<Envelope>) -> Option<RaftId> {
        let state = self.state.as_ref()?;
        let leadership = self.leadership()?;

        let last = state.log.last().index;
        let is_up_to_date = |successor| {
            leadership
                .peer(successor)
                .is_some_and(|peer| peer.matched() == last && state.commit == last)
        };
        let successor = successors
            .iter()
            .copied()
            .filter(|&successor| state.seats.contains(successor) && is_up_to_date(successor))
            .min()?;

        debug!("raft", ?successor, "transferring leadership");
        self.send(successor, Message::TimeoutNow { term: state.term }, out);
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
