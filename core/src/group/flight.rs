//! The entries and snapshot pieces in flight to one follower: which are lost, and how many more may be sent.
//!
//! Loss detection and probes follow RFC 9002, section 6.

#[cfg(test)]
mod tests;

use crate::base::{Congestion, Duration, Instant, Rtt};
use crate::raft::{Envelope, Flow, Index, Message, Position};
use crate::wire::Wire as _;
use alloc::collections::VecDeque;

/// Maximum number of unacknowledged messages. A follower keeps as many.
pub(super) const MAX_MESSAGES: usize = 512;
/// Minimum time without progress after which the messages are given up. Then Raft repairs the log by itself, which is
/// slower, but works whatever the follower has.
const GIVE_UP_AFTER: Duration = Duration::from_millis(200);
/// Maximum number of messages that are retransmitted at once. More would not fit into the queue of the peer.
const MAX_BURST: usize = 16;
/// Approximate size of a frame without its message, in bytes.
const OVERHEAD: usize = 40;

/// A place in the log or in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendCursor {
    /// The place after this entry.
    Log(Index),
    /// An offset in bytes, in the snapshot that ends at this position.
    Snapshot(Position, u64),
}

impl SendCursor {
    /// Returns the index or the offset, which is all that the frame KEPT carries.
    pub(super) const fn number(self) -> u64 {
        match self {
            Self::Log(number) | Self::Snapshot(_, number) => number,
        }
    }

    /// Returns whether a follower that has reached this place needs nothing before `other`.
    fn covers(self, other: Self) -> bool {
        match (self, other) {
            (Self::Log(index), Self::Log(other)) => other <= index,
            (Self::Log(index), Self::Snapshot(last, _)) => last.index <= index,
            (Self::Snapshot(last, offset), Self::Snapshot(other_last, other)) => {
                last == other_last && other <= offset
            }
            (Self::Snapshot(..), Self::Log(_)) => false,
        }
    }
}

/// Returns the places before and after the content of a message; `None` if it has none.
pub(super) fn content(message: &Message) -> Option<(SendCursor, SendCursor)> {
    match *message {
        Message::Append {
            prev, ref entries, ..
        } if !entries.is_empty() => Some((
            SendCursor::Log(prev.index),
            SendCursor::Log(prev.index + entries.len() as u64),
        )),
        Message::Snapshot {
            last,
            offset,
            ref data,
            ..
        } if !data.is_empty() => {
            let after = |len: usize| SendCursor::Snapshot(last, u64::from(offset) + len as u64);
            Some((after(0), after(data.len())))
        }
        _ => None,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    InFlight,
    Lost,
    /// The follower has the message, but not all earlier ones.
    Kept,
}

#[derive(Debug)]
struct Sent {
    envelope: Envelope,
    end: SendCursor,
    bytes: usize,
    state: State,
    sent_at: Instant,
    retransmitted: bool,
}

impl Sent {
    /// Returns a key in the order of transmission.
    const fn order(&self) -> (Instant, u64) {
        (self.sent_at, self.end.number())
    }
}

/// The unacknowledged messages to one follower or learner.
#[derive(Debug, Default)]
pub(super) struct Flight {
    /// In order of their content, without gaps.
    sent: VecDeque<Sent>,
    congestion: Congestion,
    rtt: Rtt,
    /// Order of the newest transmission that has arrived.
    newest_arrived: (Instant, u64),
    /// When the last message was sent, and when the first one of `sent` became the first.
    sent_at: Instant,
    progress_at: Instant,
    /// Whether the follower has acknowledged a message of this flight. Until then, it may lack messages that were
    /// given up, and only Raft can repeat those.
    has_ack: bool,
    /// Number of probes since the last acknowledgement that has ended the backoff.
    probes: u32,
    /// When the next message counts as lost, or a lost one may be sent.
    repair_at: Option<Instant>,
}

impl Flight {
    pub(super) const fn rtt(&self) -> &Rtt {
        &self.rtt
    }

    /// Returns the state of the path, for Raft.
    pub(super) fn flow(&self) -> Flow {
        Flow {
            credit: Some(
                self.congestion
                    .room()
                    .min(MAX_MESSAGES.saturating_sub(self.sent.len())),
            ),
            repairs: self.has_ack && self.rtt.is_measured() && !self.sent.is_empty(),
        }
    }

    /// Records a message that Raft has sent.
    pub(super) fn on_sent(&mut self, now: Instant, envelope: Envelope) {
        let Some((start, end)) = content(&envelope.message) else {
            return;
        };
        if self.sent.back().is_some_and(|last| last.end != start) {
            self.clear();
        }
        if self.sent.is_empty() {
            self.progress_at = now;
        }
        let bytes = envelope.message.wire_len() + OVERHEAD;
        self.congestion.on_sent(now, bytes);
        self.sent_at = now;
        self.sent.push_back(Sent {
            envelope,
            end,
            bytes,
            state: State::InFlight,
            sent_at: now,
            retransmitted: false,
        });
    }

    /// Drops all messages, because Raft continues at another place.
    pub(super) fn clear(&mut self) {
        for sent in self.sent.drain(..).filter(|sent| sent.state == State::InFlight) {
            self.congestion.discard(sent.bytes);
        }
        self.probes = 0;
        self.repair_at = None;
    }

    /// Handles a reply that the follower has everything up to `place`.
    pub(super) fn on_ack(&mut self, now: Instant, place: SendCursor) {
        while let Some(sent) = self.sent.front().filter(|sent| place.covers(sent.end)) {
            self.on_arrival(now, 0, sent.end == place);
            self.sent.pop_front();
            self.progress_at = now;
            self.has_ack = true;
        }
        self.arm_repair(now);
    }

    /// Handles a report that the follower keeps the message that ends at this index or offset.
    pub(super) fn on_kept(&mut self, now: Instant, end: u64) {
        if let Ok(index) = self.sent.binary_search_by_key(&end, |sent| sent.end.number()) {
            self.on_arrival(now, index, true);
            self.arm_repair(now);
        }
    }

    /// Records that a message has arrived. `is_answered` is whether the follower's reply is for this very message.
    fn on_arrival(&mut self, now: Instant, index: usize, is_answered: bool) {
        let is_alone = self.sent.len() == 1;
        let Some(sent) = self.sent.get_mut(index) else {
            return;
        };
        match core::mem::replace(&mut sent.state, State::Kept) {
            State::Kept => return,
            State::Lost => {}
            State::InFlight => self.congestion.on_acked(now, sent.sent_at, sent.bytes),
        }
        // If each message is alone and times out too early, only a longer timeout gives a true sample. So the next
        // message inherits the backoff (Karn's algorithm, RFC 6298, section 5).
        if !(is_alone && sent.retransmitted) {
            self.probes = 0;
        }
        let rtt = now - sent.sent_at;
        // A retransmitted message shows only a lower bound of the round trip. That counts if it is above the estimate:
        // on a path that has become much slower, each message times out and there are no other samples.
        if is_answered && (!sent.retransmitted || rtt > self.rtt.smoothed()) {
            self.rtt.sample(rtt);
            self.congestion.on_rtt(now, rtt);
        }
        // A faster reply is for the previous transmission (RFC 8985, section 6.2, step 2).
        if !sent.retransmitted || rtt >= self.rtt.shortest() {
            self.newest_arrived = self.newest_arrived.max(sent.order());
        }
    }

    fn arm_repair(&mut self, now: Instant) {
        let (delay, has_room) = (self.rtt.loss_delay(), self.congestion.room() > 0);
        let times = self.sent.iter().filter_map(|sent| match sent.state {
            State::InFlight if sent.order() < self.newest_arrived => Some(sent.sent_at + delay),
            State::Lost if has_room => Some(now),
            _ => None,
        });
        self.repair_at = times.min();
    }

    fn probe_at(&self) -> Instant {
        self.sent_at.max(self.progress_at) + self.rtt.timeout(self.probes)
    }

    fn give_up_at(&self) -> Instant {
        self.progress_at + (self.rtt.timeout(0) * 4).max(GIVE_UP_AFTER)
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should be called next.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.sent.front()?;
        let at = self.probe_at().min(self.give_up_at());
        Some(self.repair_at.map_or(at, |repair_at| repair_at.min(at)))
    }

    /// Retransmits the lost messages, or a probe if the follower is silent.
    pub(super) fn handle_timeout(&mut self, now: Instant, mut send: impl FnMut(&Envelope)) {
        if self.poll_timeout().is_none_or(|at| at > now) {
            return;
        }
        if self.give_up_at() <= now {
            *self = Self::default();
            return self.congestion.restart();
        }
        for sent in &mut self.sent {
            let is_overtaken = sent.state == State::InFlight && sent.order() < self.newest_arrived;
            if is_overtaken && sent.sent_at + self.rtt.loss_delay() <= now {
                sent.state = State::Lost;
                self.congestion.on_lost(now, sent.sent_at, sent.bytes);
            }
        }
        for _ in 0..MAX_BURST {
            match self.sent.iter().position(|sent| sent.state == State::Lost) {
                // The first message holds up all others, so it does not wait for room.
                Some(index) if index == 0 || self.congestion.room() > 0 => send(self.retransmit(now, index)),
                _ => break,
            }
        }
        if self.probe_at() <= now {
            // The reply to the newest message shows which earlier ones are missing.
            let newest = self.sent.iter().rposition(|sent| sent.state != State::Kept);
            self.probes += 1;
            self.rtt.on_timeout();
            send(self.retransmit(now, newest.unwrap_or(self.sent.len() - 1)));
        }
        self.arm_repair(now);
    }

    fn retransmit(&mut self, now: Instant, index: usize) -> &Envelope {
        let sent = &mut self.sent[index];
        if sent.state == State::Lost {
            sent.state = State::InFlight;
            self.congestion.on_sent(now, sent.bytes);
        }
        sent.sent_at = now;
        sent.retransmitted = true;
        self.sent_at = now;
        &sent.envelope
    }
}
