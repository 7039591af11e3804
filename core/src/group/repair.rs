//! Repairs lost and reordered messages within a few round trips.
//!
//! A follower keeps the messages that arrive behind a gap, and reports each with KEPT. The leader retransmits only the
//! others. All messages here are unchanged copies: for Raft and locks, the network has delayed or duplicated them. So
//! the proof of safety does not depend on this module.

use super::Group;
use super::flight::{Flight, MAX_MESSAGES, content};
use super::locks::send;
use crate::base::{Duration, Instant, NodeId, ReplicaId, Timers, earliest};
use crate::locks::{LockMessage, Token};
use crate::outbox::Context;
use crate::raft::{Envelope, Message};
use crate::wire::{Wire as _, kind};
use alloc::collections::BTreeMap;

/// Number of additional copies of a grant from a queue, and the maximum number of such grants.
const GRANT_COPIES: u32 = 2;
const MAX_GRANTS: usize = 256;

/// The messages that may be needed again. They belong to one leader and term.
#[derive(Debug, Default)]
pub(super) struct Repair {
    flights: BTreeMap<ReplicaId, Flight>,
    /// Entries that arrived behind a gap, by the index before them.
    early: BTreeMap<u64, Envelope>,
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
        timeouts
            .min()
            .unwrap_or_else(|| crate::base::Rtt::default().timeout(copies))
    }

    #[cfg(feature = "simulation")]
    pub(super) fn usage(&self, usage: &mut crate::base::Usage) {
        usage.row("early appends", self.early.len(), MAX_MESSAGES);
    }
}

impl Group {
    /// Changes the flight to a follower or learner, and passes its new state to Raft.
    fn with_flight(&mut self, peer: ReplicaId, change: impl FnOnce(&mut Flight)) {
        let Some(progress) = self
            .locks
            .raft()
            .leadership()
            .and_then(|leadership| leadership.peer(peer))
        else {
            return;
        };
        let flight = self.repair.flights.entry(peer).or_default();
        if progress.is_probing() {
            flight.clear();
        } else {
            change(flight);
        }
        self.locks.set_flow(peer, flight.flow());
    }

    /// Sends a message of Raft, and keeps it until it is acknowledged.
    pub(super) fn send_raft_message(&mut self, cx: &mut Context<'_>, envelope: Envelope) {
        send(cx, &envelope);
        self.with_flight(envelope.to, |flight| flight.on_sent(cx.now, envelope));
    }

    /// Passes an acknowledgement to the flight of its sender.
    pub(super) fn record_ack(&mut self, now: Instant, reply: &Envelope) {
        let place = match reply.message {
            Message::AppendReply {
                index, matched: true, ..
            } => (None, index),
            Message::SnapshotReply { last, received, .. } => (Some(last), received.into()),
            _ => return,
        };
        self.with_flight(reply.from, |flight| flight.on_ack(now, place));
    }

    pub(super) fn on_kept(&mut self, now: Instant, from: NodeId, end: u64) {
        if let Some(&peer) = self.repair.flights.keys().rfind(|peer| peer.node == from) {
            self.with_flight(peer, |flight| flight.on_kept(now, end));
        }
    }

    /// Keeps and reports a message if Raft's `reply` shows a gap before it.
    pub(super) fn keep_if_early(&mut self, cx: &mut Context<'_>, envelope: &Envelope, reply: &Message) {
        let Some(((_, start), (_, end))) = content(&envelope.message) else {
            return;
        };
        let raft = self.locks.raft();
        let is_current = raft.group() == Some(envelope.group) && envelope.message.term() == Some(raft.term());
        let has_room = self.repair.early.len() < MAX_MESSAGES;
        match *reply {
            Message::AppendReply { matched: false, .. }
                if is_current && has_room && start > raft.last().index =>
            {
                self.repair.early.insert(start, envelope.clone());
            }
            // Raft keeps the pieces of a snapshot itself.
            Message::SnapshotReply { received, .. } if start > received.into() => {}
            _ => return,
        }
        cx.send(envelope.from.node, kind::KEPT, |buf| end.put(buf));
    }

    /// Takes the next kept message whose gap is closed.
    pub(super) fn take_early(&mut self) -> Option<Envelope> {
        let first = self.repair.early.first_entry()?;
        (*first.key() <= self.locks.raft().last().index).then(|| first.remove())
    }

    /// Schedules copies of a reply if it grants a lock to a waiter.
    pub(super) fn repeat_if_granted(&mut self, now: Instant, envelope: Envelope<LockMessage>) {
        if let LockMessage::Reply(reply) = &envelope.message
            && let Some(token) = reply.granted_token()
            && self
                .locks
                .table()
                .holder(token)
                .is_some_and(|(_, holder)| holder.queued)
            && self.repair.grants.len() < MAX_GRANTS
        {
            self.repair.grants.insert(token, (envelope, 0));
            self.repair
                .grants_due
                .set(token, now + self.repair.grant_delay(0));
        }
    }

    /// Stops the copies of grants, because their holder has used the tokens.
    pub(super) fn confirm_grants(&mut self, tokens: &[Token]) {
        for token in tokens {
            if self.repair.grants.remove(token).is_some() {
                self.repair.grants_due.clear(*token);
            }
        }
    }

    /// Retransmits the messages that are due.
    pub(super) fn repair_due(&mut self, cx: &mut Context<'_>) {
        let (repair, leadership) = (&mut self.repair, self.locks.raft().leadership());
        repair
            .flights
            .retain(|&peer, _| leadership.is_some_and(|leadership| leadership.peer(peer).is_some()));
        for (&peer, flight) in &mut repair.flights {
            flight.handle_timeout(cx.now, |envelope| send(cx, envelope));
            self.locks.set_flow(peer, flight.flow());
        }
        while let Some(token) = repair.grants_due.pop_due(cx.now)
            && let Some((envelope, copies)) = repair.grants.remove(&token)
        {
            send(cx, &envelope);
            if copies + 1 < GRANT_COPIES {
                repair.grants.insert(token, (envelope, copies + 1));
                repair
                    .grants_due
                    .set(token, cx.now + repair.grant_delay(copies + 1));
            }
        }
    }
}
