//! Selective retransmission for Raft's replication, which recovers from loss and reordering within a few
//! round trips. It reads Raft's messages and their replies, sends the copies that are due, and returns the
//! buffered messages whose gap has closed. It also repeats the grants to waiters.
//!
//! A follower buffers the messages that arrive behind a gap, and reports each with KEPT. The leader
//! retransmits only the others. Every message sent here is an unchanged copy, so to Raft and the locks it
//! looks as if the network had delayed or duplicated it. So the safety proof does not depend on this module.
//!
//! See `docs/design/group.md#loss-recovery`.

mod flight;

use crate::base::{Duration, Instant, NodeId, RaftId, Timers, Usage, earliest};
use crate::context::Context;
use crate::locks::{LockMessage, Service, Table, Token};
use crate::raft::{Envelope, Index, Message, Replica, codec};
use crate::recovery::Rtt;
use crate::wire::{Tagged, Wire as _, kind};
use alloc::collections::BTreeMap;
pub(super) use flight::carried_span;
use flight::{Flight, MAX_MESSAGES, SendCursor};

/// Number of extra copies to send of a grant to a waiter.
const GRANT_COPIES: u32 = 2;
/// Maximum number of grants that are being repeated at any time.
const MAX_GRANTS: usize = 256;

/// A grant to a waiter. It is sent several times, because the waiter cannot know that it was lost.
#[derive(Debug)]
struct RepeatedGrant {
    envelope: Envelope<LockMessage>,
    copies_sent: u32,
}

/// The messages that may be needed again. They all belong to one leader and term.
#[derive(Debug, Default)]
pub(super) struct Repair {
    flights: BTreeMap<RaftId, Flight>,
    /// Appends that arrived behind a gap, keyed by the index before their first entry.
    early: BTreeMap<Index, Envelope>,
    grants: BTreeMap<Token, RepeatedGrant>,
    grants_due: Timers<Token>,
}

impl Repair {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let flights = self.flights.values().filter_map(Flight::poll_timeout);
        earliest(flights.min(), self.grants_due.next())
    }

    /// Returns the delay before the next copy of a grant, estimated from the round trips to the followers.
    fn grant_delay(&self, copies: u32) -> Duration {
        self.flights
            .values()
            .map(|flight| flight.rtt().timeout(copies))
            .min()
            .unwrap_or_else(|| Rtt::default().timeout(copies))
    }

    /// Updates the flight to a follower or learner, and passes its new state to Raft.
    fn with_flight(&mut self, locks: &mut Service, peer: RaftId, change: impl FnOnce(&mut Flight)) {
        let Some(progress) = locks
            .raft()
            .leadership()
            .and_then(|leadership| leadership.peer(peer))
        else {
            return;
        };

        // While Raft is probing for the follower's position, there is no stream of messages to repair.
        let flight = self.flights.entry(peer).or_default();
        if progress.is_probing() {
            flight.clear();
        } else {
            change(flight);
        }
        locks.set_flow(peer, flight.flow());
    }

    /// Sends a Raft message, and keeps it until it is acknowledged.
    pub(super) fn send(&mut self, cx: &mut Context<'_>, locks: &mut Service, envelope: Envelope) {
        send(cx, &envelope);
        self.with_flight(locks, envelope.to, |flight| flight.on_sent(cx.now, envelope));
    }

    /// Passes an acknowledgement to its sender's flight.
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

    /// Buffers a message and reports it with KEPT, if Raft's `reply` shows that there is a gap before it.
    pub(super) fn keep_if_early(
        &mut self,
        cx: &mut Context<'_>,
        raft: &Replica,
        envelope: &Envelope,
        reply: &Message,
    ) {
        let Some(span) = carried_span(&envelope.message) else {
            return;
        };
        let start = span.start.number();
        let end = span.end.number();

        let is_current = raft.group() == Some(envelope.group) && envelope.message.term() == Some(raft.term());
        let has_room = self.early.len() < MAX_MESSAGES;
        match *reply {
            Message::AppendReply { matched: false, .. }
                if is_current && has_room && start > raft.last().index =>
            {
                self.early.insert(start, envelope.clone());
            }
            // Raft buffers snapshot pieces itself.
            Message::SnapshotReply { received, .. } if start > received.into() => {}
            _ => return,
        }

        cx.send(envelope.from.node, kind::KEPT, |buf| end.put(buf));
    }

    /// Takes the next buffered message whose gap has been closed.
    pub(super) fn take_early(&mut self, raft: &Replica) -> Option<Envelope> {
        let first = self.early.first_entry()?;
        if *first.key() > raft.last().index {
            return None;
        }
        Some(first.remove())
    }

    /// Schedules copies of a reply if it grants a lock to a waiter.
    pub(super) fn repeat_if_granted(&mut self, now: Instant, table: &Table, envelope: Envelope<LockMessage>) {
        if let LockMessage::Reply(reply) = &envelope.message
            && let Some(token) = reply.granted_token()
            && table.holder(token).is_some_and(|(_, holder)| holder.queued)
            && self.grants.len() < MAX_GRANTS
        {
            self.schedule_grant(
                now,
                token,
                RepeatedGrant {
                    envelope,
                    copies_sent: 0,
                },
            );
        }
    }

    fn schedule_grant(&mut self, now: Instant, token: Token, grant: RepeatedGrant) {
        let due_at = now + self.grant_delay(grant.copies_sent);
        self.grants.insert(token, grant);
        self.grants_due.set(token, due_at);
    }

    /// Stops repeating these grants, because their holder has used the tokens.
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

        while let Some(token) = self.grants_due.pop_due(cx.now) {
            let Some(mut grant) = self.grants.remove(&token) else {
                break;
            };

            send(cx, &grant.envelope);
            grant.copies_sent += 1;
            if grant.copies_sent < GRANT_COPIES {
                self.schedule_grant(cx.now, token, grant);
            }
        }
    }

    pub(super) fn usage(&self, usage: &mut Usage) {
        usage.row("early appends", self.early.len(), MAX_MESSAGES);
    }
}

/// Sends a message once, without keeping it.
pub(super) fn send(cx: &mut Context<'_>, envelope: &Envelope<impl Tagged>) {
    cx.send(envelope.to.node, envelope.message.tag(), |buf| {
        codec::put_envelope(buf, envelope)
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::testing::{NOW, Tested, append, group_of, replica};
    use crate::locks::LockReply;
    use crate::raft::Position;

    #[test]
    fn append_behind_gap_is_kept_until_gap_is_closed() {
        let mut node = Tested::leader(1);
        let mut repair = Repair::default();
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
            state.locks.end_handover(None);
            state.locks.append_batch();
            assert_eq!(repair.take_early(state.locks.raft()), Some(early));
        });
    }

    #[test]
    fn snapshot_piece_is_reported_only_when_behind_gap() {
        let term = 1;
        let round = 1;
        let last = Position { term, index: 9 };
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
        repair.grants.insert(
            token,
            RepeatedGrant {
                envelope,
                copies_sent: 0,
            },
        );
        repair.grants_due.set(token, NOW);
        node.at(NOW, |state, cx| repair.handle_timeout(cx, &mut state.locks));
        assert_eq!(repair.poll_timeout(), Some(NOW + repair.grant_delay(1)));
    }
}
