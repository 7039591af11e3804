//! The fragments of one lane that are in flight or lost, and their retransmission.

use crate::base::{Congestion, Duration, Instant, Rtt, earliest};
use crate::messaging::RECEIVE_WINDOW;
use crate::messaging::frame::Ack;
use crate::messaging::numbers::{Sequence, Ticket};
use crate::outbox::BadFrame;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// Initial number of later transmissions that must be acknowledged before a fragment counts as lost (RFC
/// 9002, section 6.1.1).
const REORDER_THRESHOLD: u64 = 3;
/// The most that the threshold grows to on a path that reorders.
const MAX_REORDER_THRESHOLD: u64 = RECEIVE_WINDOW as u64;
/// Maximum number of consecutive timeouts that count towards the backoff.
const MAX_BACKOFF: u32 = 16;
/// Number of fragments that the first timeout retransmits: one datagram of small ones.
const TAIL_PROBE: usize = 8;
/// Approximate size of a frame without its payload, in bytes.
const OVERHEAD: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FragmentState {
    InFlight,
    Lost,
    Acked,
    /// Part of an abandoned message; never retransmitted.
    Dropped,
}

/// A fragment that was sent and is not cumulatively acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    /// The fragment's message, and its position in that message.
    pub(super) ticket: Ticket,
    pub(super) offset: usize,
    pub(super) len: usize,
    pub(super) last: bool,
    state: FragmentState,
    /// Number of its latest transmission.
    ordinal: u64,
    sent_at: Instant,
    retransmitted: bool,
}

impl Sent {
    const fn bytes(&self) -> usize {
        self.len + OVERHEAD
    }
}

/// One transmission of a fragment.
#[derive(Clone, Copy, Debug)]
struct Transmission {
    /// Counts all transmissions in the lane, including retransmissions.
    ordinal: u64,
    sequence: Sequence,
}

/// What one acknowledgement reveals through the fragments that it newly acknowledges.
#[derive(Debug, Default)]
struct NewlyAcked {
    /// The fragment with the newest transmission, not counting those that were wrongly declared lost.
    newest: Option<Sent>,
    /// The latest time at which any of the fragments was transmitted.
    last_sent_at: Option<Instant>,
    /// Whether any of the fragments was wrongly declared lost.
    has_spurious_loss: bool,
}

impl NewlyAcked {
    fn record(&mut self, now: Instant, rtt: &Rtt, fragment: &Sent) {
        self.last_sent_at = self.last_sent_at.max(Some(fragment.sent_at));

        let is_too_early = fragment.retransmitted && now - fragment.sent_at < rtt.shortest();
        if fragment.state == FragmentState::Lost || is_too_early {
            // This acknowledges the previous transmission, which was not lost after all (RFC 8985, section
            // 6.2, step 2). If it counted for the latest one, all transmissions in between would look lost
            // too, causing more spurious retransmissions.
            self.has_spurious_loss = true;
            return;
        }

        if self.newest.is_none_or(|newest| newest.ordinal < fragment.ordinal) {
            self.newest = Some(*fragment);
        }
    }

    /// Returns the round-trip time that the acknowledgement measures, if any.
    fn rtt_sample(&self, now: Instant, rtt: &Rtt) -> Option<Duration> {
        if let Some(newest) = &self.newest
            && !newest.retransmitted
        {
            return Some(now - newest.sent_at);
        }

        // A retransmitted fragment gives only a lower bound on the round trip. Use it if it exceeds the
        // estimate: on a path that has become much slower, every fragment times out and there are no other
        // samples.
        let lower_bound = now - self.last_sent_at?;
        (lower_bound > rtt.smoothed()).then_some(lower_bound)
    }
}

#[derive(Debug)]
pub(super) struct Lane {
    /// The first sequence number that is not cumulatively acknowledged. `fragments` starts here.
    base: Sequence,
    fragments: VecDeque<Sent>,
    /// Transmissions, oldest first. An entry is stale, and is skipped, if its fragment has since been
    /// acknowledged, dropped or retransmitted.
    transmissions: VecDeque<Transmission>,
    /// Sequence numbers to retransmit. Those acknowledged or dropped since are skipped.
    lost: VecDeque<Sequence>,
    /// Each lane has its own congestion window, so that a flood of messages cannot hold back answers.
    congestion: Congestion,
    /// Whether the next retransmission ignores the congestion window, as a probe after a timeout.
    timed_out: bool,
    /// The number of dropped fragments in `fragments`.
    dropped: usize,
    next_ordinal: u64,
    /// The newest transmission that has been acknowledged.
    acked_ordinal: u64,
    /// When a fragment was last acknowledged.
    acked_at: Instant,
    /// Number of later transmissions that must be acknowledged before a fragment counts as lost. It doubles
    /// after a spurious retransmission (RFC 8985, section 6.2, step 4), and halves when it took a timeout to
    /// detect a loss.
    reorder_threshold: u64,
    backoff: u32,

    /// No fragment below this number will be sent again.
    skip_to: Sequence,
    skip_sent_at: Option<Instant>,
}

impl Lane {
    pub(super) fn new() -> Self {
        Self {
            base: Sequence(0),
            fragments: VecDeque::new(),
            transmissions: VecDeque::new(),
            lost: VecDeque::new(),
            congestion: Congestion::default(),
            timed_out: false,
            dropped: 0,
            next_ordinal: 0,
            acked_ordinal: 0,
            acked_at: Instant::ZERO,
            reorder_threshold: REORDER_THRESHOLD,
            backoff: 0,
            skip_to: Sequence(0),
            skip_sent_at: None,
        }
    }

    /// Returns the sequence number of the next new fragment.
    pub(super) fn next_sequence(&self) -> Sequence {
        self.base + self.fragments.len()
    }

    fn get(&self, sequence: Sequence) -> Option<&Sent> {
        self.fragments.get(sequence.offset_from(self.base)?)
    }

    fn get_mut(&mut self, sequence: Sequence) -> Option<&mut Sent> {
        self.fragments.get_mut(sequence.offset_from(self.base)?)
    }

    /// Returns the ticket of the message that this fragment belongs to.
    pub(super) fn ticket(&self, sequence: Sequence) -> Option<Ticket> {
        self.get(sequence).map(|fragment| fragment.ticket)
    }

    pub(super) fn has_fragments(&self) -> bool {
        !self.fragments.is_empty()
    }

    /// Returns the number below which no fragment will be sent again.
    pub(super) const fn skip_to(&self) -> Sequence {
        self.skip_to
    }

    /// Returns whether one more fragment may be in flight.
    const fn may_transmit(&self) -> bool {
        self.congestion.room() > 0 || self.timed_out
    }

    /// Returns whether one more new fragment may be sent.
    pub(super) fn has_room(&self) -> bool {
        self.may_transmit() && self.fragments.len() < RECEIVE_WINDOW
    }

    /// Records the first transmission of the next fragment.
    pub(super) fn fragment_sent(
        &mut self,
        now: Instant,
        ticket: Ticket,
        offset: usize,
        len: usize,
        last: bool,
    ) {
        let ordinal = self.take_ordinal();
        let sequence = self.next_sequence();
        self.transmissions.push_back(Transmission { ordinal, sequence });
        self.congestion.on_sent(now, len + OVERHEAD);

        self.fragments.push_back(Sent {
            ticket,
            offset,
            len,
            last,
            state: FragmentState::InFlight,
            ordinal,
            sent_at: now,
            retransmitted: false,
        });
    }

    /// Records the retransmission of the fragment from `peek_lost`.
    pub(super) fn lost_retransmitted(&mut self, now: Instant, sequence: Sequence) {
        self.lost.pop_front();
        let ordinal = self.take_ordinal();
        let Some(fragment) = self.get_mut(sequence) else {
            return;
        };

        fragment.ordinal = ordinal;
        fragment.sent_at = now;
        fragment.retransmitted = true;
        fragment.state = FragmentState::InFlight;

        let bytes = fragment.bytes();
        self.congestion.on_sent(now, bytes);
        self.transmissions.push_back(Transmission { ordinal, sequence });
        self.trim();
    }

    fn take_ordinal(&mut self) -> u64 {
        self.timed_out = false;
        self.next_ordinal += 1;
        self.next_ordinal
    }

    /// Returns the next fragment to retransmit. It stays in the list until `lost_retransmitted`.
    pub(super) fn peek_lost(&mut self) -> Option<(Sequence, Sent)> {
        if !self.may_transmit() {
            return None;
        }

        while let Some(&sequence) = self.lost.front() {
            if let Some(fragment) = self.get(sequence)
                && fragment.state == FragmentState::Lost
            {
                return Some((sequence, *fragment));
            }
            // The fragment was acknowledged or dropped while it was waiting.
            self.lost.pop_front();
        }
        None
    }

    /// Handles an acknowledgement. Appends the tickets of messages that are now completely acknowledged to
    /// `completed`.
    ///
    /// Returns a measured round-trip time, if there is one.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        rtt: &Rtt,
        ack: &Ack,
        completed: &mut Vec<Ticket>,
    ) -> Result<Option<Duration>, BadFrame> {
        if ack.cumulative > self.next_sequence() {
            return Err(BadFrame);
        }
        if ack.cumulative < self.base {
            // A newer acknowledgement has already arrived.
            return Ok(None);
        }

        let mut acked = NewlyAcked::default();
        self.ack_cumulative(now, rtt, ack, &mut acked, completed);
        self.ack_ranges(now, rtt, ack, &mut acked);

        if acked.last_sent_at.is_some() {
            self.acked_at = now;
        }
        // On a path that has become much faster, every retransmission looks spurious and reveals no other
        // loss. Keep the backoff in that case, so that the next timeout retransmits everything.
        if acked.newest.is_some() {
            self.backoff = 0;
        }
        if acked.has_spurious_loss {
            self.reorder_threshold = (self.reorder_threshold * 2).min(MAX_REORDER_THRESHOLD);
        }

        let sample = acked.rtt_sample(now, rtt);
        if let Some(sample) = sample {
            self.congestion.on_rtt(now, sample);
        }

        if let Some(newest) = acked.newest {
            self.acked_ordinal = self.acked_ordinal.max(newest.ordinal);
            self.detect_loss(now, rtt);
        }

        self.trim();
        self.advance_skip();
        Ok(sample)
    }

    /// Removes the fragments below the cumulative acknowledgement, and collects the messages that they
    /// complete.
    fn ack_cumulative(
        &mut self,
        now: Instant,
        rtt: &Rtt,
        ack: &Ack,
        acked: &mut NewlyAcked,
        completed: &mut Vec<Ticket>,
    ) {
        while self.base < ack.cumulative {
            let Some(fragment) = self.fragments.pop_front() else {
                break;
            };
            self.base += 1;

            match fragment.state {
                FragmentState::InFlight => {
                    self.congestion.on_acked(now, fragment.sent_at, fragment.bytes());
                    acked.record(now, rtt, &fragment);
                }
                FragmentState::Lost => acked.record(now, rtt, &fragment),
                FragmentState::Acked => {}
                // The peer has skipped this fragment, so it completes nothing.
                FragmentState::Dropped => {
                    self.dropped -= 1;
                    continue;
                }
            }

            if fragment.last {
                completed.push(fragment.ticket);
            }
        }
        debug_assert_eq!(self.base, ack.cumulative);
    }

    /// Marks the selectively acknowledged fragments. They stay in the lane until they are cumulatively
    /// acknowledged.
    fn ack_ranges(&mut self, now: Instant, rtt: &Rtt, ack: &Ack, acked: &mut NewlyAcked) {
        let mut index = 0_usize;
        for range in ack.ranges.iter() {
            index += usize::from(range.gap);
            let len = usize::from(range.len);

            for fragment in self.fragments.iter_mut().skip(index).take(len) {
                match fragment.state {
                    FragmentState::InFlight => {
                        self.congestion.on_acked(now, fragment.sent_at, fragment.bytes())
                    }
                    FragmentState::Lost => {}
                    FragmentState::Acked | FragmentState::Dropped => continue,
                }
                acked.record(now, rtt, fragment);
                fragment.state = FragmentState::Acked;
            }
            index += len;
        }
    }

    /// Marks transmissions as lost if enough later ones were acknowledged, or if one was and they are
    /// overdue.
    fn detect_loss(&mut self, now: Instant, rtt: &Rtt) {
        self.trim();

        while let Some(&Transmission { ordinal, sequence }) = self.transmissions.front()
            && ordinal < self.acked_ordinal
        {
            let is_overdue = |fragment: &Sent| now - fragment.sent_at >= rtt.timeout(0);
            if ordinal + self.reorder_threshold > self.acked_ordinal
                && !self.get(sequence).is_some_and(is_overdue)
            {
                break;
            }

            if let Some(fragment) = self.mark_next_lost() {
                self.congestion.on_lost(now, fragment.sent_at, fragment.bytes());
            }
        }
    }

    /// Marks the oldest transmission in flight as lost, and returns its fragment.
    fn mark_next_lost(&mut self) -> Option<Sent> {
        let sequence = self.transmissions.pop_front()?.sequence;
        self.trim();

        self.lost.push_back(sequence);
        let fragment = self.get_mut(sequence)?;
        fragment.state = FragmentState::Lost;
        Some(*fragment)
    }

    /// Marks the oldest transmissions in flight as lost, without evidence of congestion.
    fn mark_oldest_lost(&mut self, count: usize) {
        for _ in 0..count {
            let Some(fragment) = self.mark_next_lost() else {
                break;
            };
            self.congestion.discard(fragment.bytes());
        }
    }

    /// Removes stale entries from the front of `transmissions`, because its front determines the next
    /// timeout.
    fn trim(&mut self) {
        while let Some(&Transmission { ordinal, sequence }) = self.transmissions.front() {
            if let Some(fragment) = self.get(sequence)
                && fragment.ordinal == ordinal
                && fragment.state == FragmentState::InFlight
            {
                break;
            }
            self.transmissions.pop_front();
        }
    }

    /// Drops a message's fragments, starting at sequence number `first`.
    pub(super) fn abandon(&mut self, ticket: Ticket, first: Sequence) {
        let skip = first.offset_from(self.base).unwrap_or(0);
        for fragment in self.fragments.iter_mut().skip(skip) {
            // A message's fragments are consecutive.
            if fragment.ticket != ticket {
                break;
            }

            match fragment.state {
                FragmentState::InFlight => self.congestion.discard(fragment.bytes()),
                FragmentState::Lost => {}
                // SKIP also passes over acknowledged fragments, and the peer discards those of an incomplete
                // message.
                FragmentState::Acked | FragmentState::Dropped => continue,
            }
            fragment.state = FragmentState::Dropped;
            self.dropped += 1;
        }

        self.trim();
        self.advance_skip();
    }

    /// Raises `skip_to` past all dropped fragments that no unacknowledged fragment precedes (RFC 3758,
    /// section 3.5, C1).
    fn advance_skip(&mut self) {
        debug_assert!(self.dropped <= self.fragments.len() && self.skip_to <= self.next_sequence());
        if self.dropped == 0 {
            return;
        }

        let mut skip_to = self.skip_to;
        for (index, fragment) in self.fragments.iter().enumerate() {
            match fragment.state {
                FragmentState::Dropped => skip_to = skip_to.max(self.base + index + 1),
                FragmentState::Acked => {}
                FragmentState::InFlight | FragmentState::Lost => break,
            }
        }

        // A higher number needs a new SKIP.
        if skip_to > self.skip_to {
            self.skip_to = skip_to;
            self.skip_sent_at = None;
        }
    }

    /// Returns whether a SKIP or a retransmission may be due.
    pub(super) fn has_repairs(&self) -> bool {
        self.skip_to_send().is_some() || (self.may_transmit() && !self.lost.is_empty())
    }

    /// Returns the number for a SKIP, if the peer has to receive one.
    pub(super) fn skip_to_send(&self) -> Option<Sequence> {
        (self.skip_to > self.base && self.skip_sent_at.is_none()).then_some(self.skip_to)
    }

    pub(super) const fn skip_was_sent(&mut self, now: Instant) {
        self.skip_sent_at = Some(now);
    }

    /// Returns when the oldest transmission in flight times out.
    fn oldest_due(&self, rtt: &Rtt) -> Option<Instant> {
        let &Transmission { ordinal, sequence } = self.transmissions.front()?;
        let sent_at = self.get(sequence)?.sent_at;

        // While acknowledgements arrive in order, the fragment may just be waiting in a queue (RFC 6298,
        // section 5.3).
        let since = if ordinal < self.acked_ordinal {
            sent_at
        } else {
            sent_at.max(self.acked_at)
        };
        Some(since + rtt.timeout(self.backoff))
    }

    pub(super) fn timer(&self, rtt: &Rtt) -> Option<Instant> {
        let timeout = rtt.timeout(self.backoff);
        let oldest = self.oldest_due(rtt);
        let skip = match self.skip_sent_at {
            Some(at) if self.skip_to > self.base => Some(at + timeout),
            _ => None,
        };
        earliest(oldest, skip)
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, rtt: &mut Rtt) {
        // Retransmit an unacknowledged SKIP.
        let timeout = rtt.timeout(self.backoff);
        if self.skip_to > self.base && self.skip_sent_at.is_some_and(|at| at + timeout <= now) {
            self.skip_sent_at = None;
            self.backoff = (self.backoff + 1).min(MAX_BACKOFF);
        }

        // First look for losses that later acknowledgements have revealed, but that fell short of the reorder
        // threshold.
        if self.oldest_due(rtt).is_some_and(|at| at <= now) {
            self.detect_loss(now, rtt);
            self.reorder_threshold = (self.reorder_threshold / 2).max(REORDER_THRESHOLD);
        }

        if self.oldest_due(rtt).is_some_and(|at| at <= now) {
            // At the end of a burst, no later fragment can reveal that the last ones were lost. Retransmit
            // just a few at first: their acknowledgement shows which others are missing, and they cost little
            // if the peer was only slow (RFC 8985, section 7).
            let count = if self.backoff == 0 { TAIL_PROBE } else { usize::MAX };
            self.mark_oldest_lost(count);
            self.timed_out = true;

            rtt.on_timeout();
            if self.backoff > 0 {
                self.congestion.restart();
            }
            self.backoff = (self.backoff + 1).min(MAX_BACKOFF);
        }
    }

    /// Retransmits everything outstanding immediately, because the peer is reachable again.
    pub(super) fn retransmit_all(&mut self) {
        self.backoff = 0;
        self.skip_sent_at = None;
        self.mark_oldest_lost(usize::MAX);
    }

    #[cfg(test)]
    pub(super) fn stored_items(&self) -> usize {
        self.fragments.len() + self.transmissions.len() + self.lost.len()
    }
}
