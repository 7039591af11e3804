//! Loss detection and congestion control for the entries and snapshot pieces in flight to one follower.
//!
//! Loss detection and probes follow RFC 9002, section 6.
//!
//! See `docs/design/group.md#loss-recovery`.

#[cfg(test)]
mod tests;

use crate::base::{Congestion, Duration, Instant, Rtt};
use crate::raft::{Envelope, Flow, Index, Message, Position};
use crate::wire::Wire as _;
use alloc::collections::VecDeque;

/// Maximum number of unacknowledged messages. A follower buffers the same number.
pub(super) const MAX_MESSAGES: usize = 512;
/// Minimum time without progress before the messages in flight are given up. Raft then repairs the log by
/// itself, which is slower but works whatever state the follower is in.
const GIVE_UP_AFTER: Duration = Duration::from_millis(200);
/// Number of retransmission timeouts without progress before the messages in flight are given up. With the
/// backoff, that leaves time for two probes.
const GIVE_UP_TIMEOUTS: u32 = 4;
/// Maximum number of messages to retransmit at once. More would not fit into the peer's queue.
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
    /// Returns the index or the offset, which is all that a KEPT frame carries.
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

/// The part of the log or of a snapshot that one message carries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) start: SendCursor,
    pub(super) end: SendCursor,
}

/// Returns the span that a message carries, or `None` if it has no content.
pub(super) fn carried_span(message: &Message) -> Option<Span> {
    match *message {
        Message::Append {
            prev, ref entries, ..
        } if !entries.is_empty() => Some(Span {
            start: SendCursor::Log(prev.index),
            end: SendCursor::Log(prev.index + entries.len() as u64),
        }),
        Message::Snapshot {
            last,
            offset,
            ref data,
            ..
        } if !data.is_empty() => Some(Span {
            start: SendCursor::Snapshot(last, u64::from(offset)),
            end: SendCursor::Snapshot(last, u64::from(offset) + data.len() as u64),
        }),
        _ => None,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    InFlight,
    Lost,
    /// The follower has the message, but is missing an earlier one.
    Kept,
}

/// How the leader learned that a message has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ack {
    /// The follower replied to this very message, so the reply measures the round trip.
    Direct,
    /// The follower replied to a later message, which covers this one.
    Cumulative,
}

/// Orders transmissions by time, and by content if they were sent at the same instant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SendOrder {
    sent_at: Instant,
    end: u64,
}

/// A message that has been sent, but not yet acknowledged.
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
    const fn order(&self) -> SendOrder {
        SendOrder {
            sent_at: self.sent_at,
            end: self.end.number(),
        }
    }
}

/// The unacknowledged messages to one follower or learner.
#[derive(Debug, Default)]
pub(super) struct Flight {
    /// Ordered by content, without gaps.
    sent: VecDeque<Sent>,
    congestion: Congestion,
    rtt: Rtt,
    /// The newest transmission that is known to have arrived.
    newest_arrived: SendOrder,
    /// When the last message was sent.
    sent_at: Instant,
    /// When the message at the front of `sent` got there.
    progress_at: Instant,
    /// Whether the follower has acknowledged any message of this flight. Until it has, it may be missing
    /// messages that were given up, and only Raft can resend those.
    has_ack: bool,
    /// Number of probes since an acknowledgement last reset the backoff.
    probes: u32,
    /// When the next message counts as lost, or a lost one may be retransmitted.
    repair_at: Option<Instant>,
}

impl Flight {
    pub(super) const fn rtt(&self) -> &Rtt {
        &self.rtt
    }

    /// Returns the flow control state to pass to Raft.
    pub(super) fn flow(&self) -> Flow {
        let free_slots = MAX_MESSAGES.saturating_sub(self.sent.len());
        Flow {
            credit: Some(self.congestion.room().min(free_slots)),
            repairs: self.has_ack && self.rtt.is_measured() && !self.sent.is_empty(),
        }
    }

    /// Records a message that Raft has sent.
    pub(super) fn on_sent(&mut self, now: Instant, envelope: Envelope) {
        let Some(Span { start, end }) = carried_span(&envelope.message) else {
            return;
        };

        // A message that does not follow on from the last one means that Raft has moved elsewhere.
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

    /// Drops all messages, because Raft is continuing from another place.
    pub(super) fn clear(&mut self) {
        for sent in self.sent.drain(..) {
            if sent.state == State::InFlight {
                self.congestion.discard(sent.bytes);
            }
        }

        self.probes = 0;
        self.repair_at = None;
    }

    /// Handles a reply saying that the follower has everything up to `place`.
    pub(super) fn on_ack(&mut self, now: Instant, place: SendCursor) {
        while let Some(sent) = self.sent.front()
            && place.covers(sent.end)
        {
            let ack = if sent.end == place {
                Ack::Direct
            } else {
                Ack::Cumulative
            };
            self.on_arrival(now, 0, ack);
            self.sent.pop_front();
            self.progress_at = now;
            self.has_ack = true;
        }

        self.arm_repair(now);
    }

    /// Handles a report that the follower has buffered the message ending at this index or offset.
    pub(super) fn on_kept(&mut self, now: Instant, end: u64) {
        if let Ok(index) = self.sent.binary_search_by_key(&end, |sent| sent.end.number()) {
            self.on_arrival(now, index, Ack::Direct);
            self.arm_repair(now);
        }
    }

    /// Records that the message at `index` in `sent` has arrived.
    fn on_arrival(&mut self, now: Instant, index: usize, ack: Ack) {
        let is_alone = self.sent.len() == 1;
        let Some(sent) = self.sent.get_mut(index) else {
            return;
        };

        match sent.state {
            State::Kept => return,
            State::Lost => {}
            State::InFlight => self.congestion.on_acked(now, sent.sent_at, sent.bytes),
        }
        sent.state = State::Kept;

        // Reset the backoff, except after the retransmission of a lone message. If messages travel one at a
        // time and each times out too early, only a longer timeout can yield a true sample (Karn's algorithm,
        // RFC 6298, section 5).
        if !(is_alone && sent.retransmitted) {
            self.probes = 0;
        }

        // A retransmitted message only gives a lower bound on the round trip. Use it if it exceeds the
        // estimate: on a path that has become much slower, every message times out and there are no other
        // samples.
        let rtt = now - sent.sent_at;
        if ack == Ack::Direct && (!sent.retransmitted || rtt > self.rtt.smoothed()) {
            self.rtt.sample(rtt);
            self.congestion.on_rtt(now, rtt);
        }

        // A reply that is faster than any seen so far answers the previous transmission (RFC 8985, section
        // 6.2, step 2).
        if !sent.retransmitted || rtt >= self.rtt.shortest() {
            self.newest_arrived = self.newest_arrived.max(sent.order());
        }
    }

    /// Sets the timer for the next loss or retransmission.
    fn arm_repair(&mut self, now: Instant) {
        let delay = self.rtt.loss_delay();
        let has_room = self.congestion.room() > 0;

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
        self.progress_at + (self.rtt.timeout(0) * GIVE_UP_TIMEOUTS).max(GIVE_UP_AFTER)
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should be called next.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        if self.sent.is_empty() {
            return None;
        }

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
            self.congestion.restart();
            return;
        }

        self.detect_losses(now);

        for _ in 0..MAX_BURST {
            let Some(index) = self.sent.iter().position(|sent| sent.state == State::Lost) else {
                break;
            };
            // The first message holds up all the others, so it ignores the congestion window.
            if index > 0 && self.congestion.room() == 0 {
                break;
            }
            send(self.retransmit(now, index));
        }

        // Probe with the newest message, because the reply to it shows which earlier ones are missing.
        if self.probe_at() <= now {
            let newest = self.sent.iter().rposition(|sent| sent.state != State::Kept);
            self.probes += 1;
            self.rtt.on_timeout();
            send(self.retransmit(now, newest.unwrap_or(self.sent.len() - 1)));
        }

        self.arm_repair(now);
    }

    /// Marks a message as lost if a later one has arrived, and it has had enough time to arrive out of order.
    fn detect_losses(&mut self, now: Instant) {
        for sent in &mut self.sent {
            let is_overtaken = sent.state == State::InFlight && sent.order() < self.newest_arrived;
            if is_overtaken && sent.sent_at + self.rtt.loss_delay() <= now {
                sent.state = State::Lost;
                self.congestion.on_lost(now, sent.sent_at, sent.bytes);
            }
        }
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
