//! Repairs lost and reordered messages within a few round trips.
//!
//! A follower keeps the messages that arrive behind a gap, and reports each with KEPT. The leader retransmits only the
//! others. All messages here are unchanged copies: for Raft and locks, the network has delayed or duplicated them. So
//! the proof of safety does not depend on this module.

use super::flight::{Flight, MAX_MESSAGES, SendCursor, content};
use super::locks::send;
use crate::base::{Duration, Instant, NodeId, RaftId, Rtt, Timers, Usage, earliest};
use crate::locks::{LockMessage, Service, Table, Token};
use crate::outbox::Context;
use crate::raft::{Envelope, Index, Message, Replica};
use crate::wire::{Wire as _, kind};
use alloc::collections::BTreeMap;

/// Number of additional copies of a grant from a queue, and the maximum number of such grants.
const GRANT_COPIES: u32 = 2;
const MAX_GRANTS: usize = 256;

/// The messages that may be needed again. They belong to one leader and term.
#[derive(Debug, Default)]
pub(super) struct Repair {
    flights: BTreeMap<RaftId, Flight>,
    /// Entries that arrived behind a gap, by the index before them.
    early: BTreeMap<Index, Envelope>,
    /// Grants from a queue by token, with the number of copies sent. A waiter cannot know that its grant was lost.
    grants: BTreeMap<Token, (Envelope<LockMessage>, u32)>,
    grants_due: Timers<Token>,
}

impl Repair {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let flights = self.flights.values().filter_map(Flight::poll_timeout);
        earliest(flights.min(), self.grants_due.next())
    }

    /// Returns the time until the next copy of a grant. The followers show how fast the network is.
    fn grant_delay(&self, copies: u32) -> Duration {
        let timeouts = self.flights.values().map(|flight| flight.rtt().timeout(copies));
        timeouts.min().unwrap_or_else(|| Rtt::default().timeout(copies))
    }

    /// Changes the flight to a follower or learner, and passes its new state to Raft.
    fn with_flight(&mut self, locks: &mut Service, peer: RaftId, change: impl FnOnce(&mut Flight)) {
        let Some(progress) = locks
            .raft()
            .leadership()
            .and_then(|leadership| leadership.peer(peer))
        else {
            return;
        };
        let flight = self.flights.entry(peer).or_default();
        if progress.is_probing() {
            flight.clear();
        } else {
            change(flight);
        }
        locks.set_flow(peer, flight.flow());
    }

    /// Sends a message of Raft, and keeps it until it is acknowledged.
    pub(super) fn send(&mut self, cx: &mut Context<'_>, locks: &mut Service, envelope: Envelope) {
        send(cx, &envelope);
        self.with_flight(locks, envelope.to, |flight| flight.on_sent(cx.now, envelope));
    }

    /// Passes an acknowledgement to the flight of its sender.
    pub(super) fn on_reply(&mut self, now: Instant, locks: &mut Service, reply: &Envelope) {
        let place = match reply.message {
            Message::AppendReply {
                index, matched: true, ..
            } => SendCursor::Log(index),
            Message::SnapshotReply { last, received, .. } => SendCursor::Snapshot(last, received.into()),
            _ => return,
        };
        self.with_flight(locks, reply.from, |flight| flight.on_ack(now, place));
    }

    pub(super) fn on_kept(&mut self, now: Instant, locks: &mut Service, from: NodeId, end: u64) {
        if let Some(&peer) = self.flights.keys().rfind(|peer| peer.node == from) {
            self.with_flight(locks, peer, |flight| flight.on_kept(now, end));
        }
    }

    /// Keeps and reports a message if Raft's `reply` shows a gap before it.
    pub(super) fn keep_if_early(
        &mut self,
        cx: &mut Context<'_>,
        raft: &Replica,
        envelope: &Envelope,
        reply: &Message,
    ) {
        let Some((start, end)) = content(&envelope.message) else {
            return;
        };
        let (start, end) = (start.number(), end.number());
        let is_current = raft.group() == Some(envelope.group) && envelope.message.term() == Some(raft.term());
        let has_room = self.early.len() < MAX_MESSAGES;
        match *reply {
            Message::AppendReply { matched: false, .. }
                if is_current && has_room && start > raft.last().index =>
            {
                self.early.insert(start, envelope.clone());
            }
            // Raft keeps the pieces of a snapshot itself.
            Message::SnapshotReply { received, .. } if start > received.into() => {}
            _ => return,
        }
        cx.send(envelope.from.node, kind::KEPT, |buf| end.put(buf));
    }

    /// Takes the next kept message whose gap is closed.
    pub(super) fn take_early(&mut self, raft: &Replica) -> Option<Envelope> {
        let first = self.early.first_entry()?;
        (*first.key() <= raft.last().index).then(|| first.remove())
    }

    /// Schedules copies of a reply if it grants a lock to a waiter.
    pub(super) fn repeat_if_granted(&mut self, now: Instant, table: &Table, envelope: Envelope<LockMessage>) {
        if let LockMessage::Reply(reply) = &envelope.message
            && let Some(token) = reply.granted_token()
            && table.holder(token).is_some_and(|(_, holder)| holder.queued)
            && self.grants.len() < MAX_GRANTS
        {
            self.grants.insert(token, (envelope, 0));
            self.grants_due.set(token, now + self.grant_delay(0));
        }
    }

    /// Stops the copies of grants, because their holder has used the tokens.
    pub(super) fn confirm_grants(&mut self, tokens: &[Token]) {
        for token in tokens {
            if self.grants.remove(token).is_some() {
                self.grants_due.clear(*token);
            }
        }
    }

    /// Retransmits the messages that are due.
    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>, locks: &mut Service) {
        debug_assert_eq!(self.grants.len(), self.grants_due.len());
        let leadership = locks.raft().leadership();
        self.flights
            .retain(|&peer, _| leadership.is_some_and(|leadership| leadership.peer(peer).is_some()));
        for (&peer, flight) in &mut self.flights {
            flight.handle_timeout(cx.now, |envelope| send(cx, envelope));
            locks.set_flow(peer, flight.flow());
        }
        while let Some(token) = self.grants_due.pop_due(cx.now)
            && let Some((envelope, copies)) = self.grants.remove(&token)
        {
            send(cx, &envelope);
            if copies + 1 < GRANT_COPIES {
                self.grants.insert(token, (envelope, copies + 1));
                self.grants_due.set(token, cx.now + self.grant_delay(copies + 1));
            }
        }
    }

    pub(super) fn usage(&self, usage: &mut Usage) {
        usage.row("early appends", self.early.len(), MAX_MESSAGES);
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, Tested, append, group_of, replica};
    use super::*;
    use crate::locks::LockReply;
    use crate::raft::Position;

    #[test]
    fn append_behind_gap_is_kept_until_gap_is_closed() {
        let (mut node, mut repair) = (Tested::leader(1), Repair::default());
        let mut early = append(node.raft().last().index + 2);
        early.group = node.raft().group().unwrap();
        let foreign = Envelope {
            group: group_of(9),
            ..early.clone()
        };
        let reply = Message::AppendReply {
            term: 1,
            index: 0,
            matched: false,
            round: 1,
        };
        node.at(NOW, |state, cx| {
            repair.keep_if_early(cx, state.locks.raft(), &foreign, &reply);
            assert!(repair.early.is_empty());
            repair.keep_if_early(cx, state.locks.raft(), &early, &reply);
            assert_eq!(repair.take_early(state.locks.raft()), None);
            // Any entry closes the gap.
            state.locks.end_handover();
            assert_eq!(repair.take_early(state.locks.raft()), Some(early));
        });
    }

    #[test]
    fn snapshot_piece_is_reported_only_when_behind_gap() {
        let (term, last, round) = (1, Position { term: 1, index: 9 }, 1);
        let message = Message::Snapshot {
            term,
            last,
            offset: 100,
            total: 1_000,
            data: alloc::vec![0; 100].into(),
            round,
        };
        let piece = Envelope { message, ..append(1) };
        for (received, reported_to) in [(0, Some(piece.from.node)), (200, None)] {
            let reply = Message::SnapshotReply {
                term,
                last,
                received,
                round,
            };
            Tested::new(2, 3).at(NOW, |state, cx| {
                Repair::default().keep_if_early(cx, state.locks.raft(), &piece, &reply);
                assert_eq!(cx.outbox.next_peer(), reported_to);
            });
        }
    }

    #[test]
    fn copies_of_a_grant_are_spread_over_time() {
        let (mut node, mut repair, token) = (Tested::leader(1), Repair::default(), Token(1));
        let envelope = Envelope {
            group: group_of(1),
            from: replica(1),
            to: replica(2),
            message: LockMessage::Reply(LockReply::Raised { token, ttl: 1000 }),
        };
        repair.grants.insert(token, (envelope, 0));
        repair.grants_due.set(token, NOW);
        node.at(NOW, |state, cx| repair.handle_timeout(cx, &mut state.locks));
        assert_eq!(repair.poll_timeout(), Some(NOW + repair.grant_delay(1)));
    }
}
