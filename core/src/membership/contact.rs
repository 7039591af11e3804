//! Evidence that one member is alive: the probes sent to it and their echoes.

use super::scope::Scope;
use crate::base::{Duration, Instant, NodeId};
use crate::config::Config;
use crate::wire::{Wire as _, kind, wire};
use alloc::vec::Vec;

/// Number of recent probes per member whose echoes are accepted. An echo of an older probe proves too little.
const PROBES_KEPT: usize = 8;
/// HEARTBEAT flag: asks the receiver to answer immediately.
pub(super) const FLAG_ECHO: u8 = 1;

/// The number of a probe, or of a request for indirect probes. It wraps around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ProbeNumber(u32);

wire! { struct ProbeNumber { 0 } }

impl ProbeNumber {
    /// The number of a HEARTBEAT that requests no echo.
    pub(super) const NONE: Self = Self(0);

    /// Returns whether this number comes after `other` (serial number arithmetic, RFC 1982, section 3.2).
    pub(super) const fn is_after(self, other: Self) -> bool {
        (self.0.wrapping_sub(other.0) as i32) > 0
    }
}

/// Numbers and sends all HEARTBEAT frames.
#[derive(Debug, Default)]
pub(super) struct Prober {
    /// The last number used. All members share one sequence, so that an old echo cannot match after a member
    /// has been removed and added again.
    last: ProbeNumber,
    /// Recipients of the frames that were just queued.
    recipients: Vec<NodeId>,
}

impl Prober {
    pub(super) fn next_number(&mut self) -> ProbeNumber {
        self.last = ProbeNumber(self.last.0.wrapping_add(1).max(1));
        self.last
    }

    /// Sends a probe, which also echoes the newest probe received from its recipient.
    pub(super) fn probe(
        &mut self,
        cx: &mut Scope<'_>,
        to: NodeId,
        contact: &mut Contact,
        flags: u8,
    ) -> ProbeNumber {
        let number = self.next_number();
        contact.record_probe(cx.now, number);

        cx.send(to, kind::HEARTBEAT, |buf| {
            (number, contact.received, flags).put(buf)
        });
        self.recipients.push(to);
        number
    }

    /// Echoes a probe. An echo has no number of its own, so echoes are never echoed.
    pub(super) fn echo(&mut self, cx: &mut Scope<'_>, to: NodeId, number: ProbeNumber) {
        if number != ProbeNumber::NONE {
            cx.send(to, kind::HEARTBEAT, |buf| {
                (ProbeNumber::NONE, number, 0_u8).put(buf)
            });
            self.recipients.push(to);
        }
    }

    pub(super) fn pop_recipient(&mut self) -> Option<NodeId> {
        self.recipients.pop()
    }

    pub(super) fn clear_recipients(&mut self) {
        self.recipients.clear();
    }
}

/// A probe that this node has sent.
#[derive(Clone, Copy, Debug, Default)]
struct SentProbe {
    number: ProbeNumber,
    sent_at: Instant,
}

/// An accepted echo.
#[derive(Clone, Copy, Debug)]
struct Echo {
    number: ProbeNumber,
    probe_sent_at: Instant,
    received_at: Instant,
}

/// Probes to one member and their echoes.
///
/// In a large cluster this data is never in the CPU cache, so the fields that every heartbeat touches come
/// first.
#[derive(Debug, Default)]
#[repr(C)]
pub(super) struct Contact {
    /// The next entry of `sent` to overwrite.
    next: usize,
    /// The member's newest echo.
    echo: Option<Echo>,
    /// Newest probe number received from the member.
    received: ProbeNumber,
    /// Whether the silence was reset because timers ran late. That is allowed once between two answers.
    extended: bool,
    /// When the member's last handshake or heartbeat arrived. Either proves that the member has a session.
    heard_at: Option<Instant>,
    /// Silence before this time does not count against a direct partner.
    reset_at: Instant,
    /// When a helper last reported an answer from the member.
    indirect_answer_at: Option<Instant>,
    /// Ring buffer of the most recent probes.
    sent: [SentProbe; PROBES_KEPT],
}

impl Contact {
    /// Starts measuring a new direct partner's silence from `now`.
    pub(super) const fn reset(&mut self, now: Instant) {
        self.reset_at = now;
        self.extended = false;
    }

    /// Restarts the silence at `now` because timers ran late. Returns `false` and changes nothing if the
    /// member has not answered since the last extension.
    pub(super) const fn extend(&mut self, now: Instant) -> bool {
        if self.extended {
            return false;
        }

        self.reset_at = now;
        self.extended = true;
        true
    }

    const fn record_probe(&mut self, now: Instant, number: ProbeNumber) {
        // `next` stays below the length of the array.
        self.sent[self.next] = SentProbe { number, sent_at: now };
        self.next = (self.next + 1) % PROBES_KEPT;
    }

    /// Records a heartbeat from the member, or a handshake if `number` is [`ProbeNumber::NONE`].
    pub(super) fn hear(&mut self, now: Instant, number: ProbeNumber) {
        self.heard_at = Some(now);
        if number != ProbeNumber::NONE
            && (self.received == ProbeNumber::NONE || number.is_after(self.received))
        {
            self.received = number;
        }
    }

    /// Handles an echo. Returns whether it is new evidence of life.
    ///
    /// The echo must name a probe that was sent to this member within `horizon` and is newer than any probe
    /// echoed so far. This rules out replayed, invented and long-delayed echoes.
    pub(super) fn accept_echo(&mut self, now: Instant, number: ProbeNumber, horizon: Duration) -> bool {
        if number == ProbeNumber::NONE || self.echo.is_some_and(|last| !number.is_after(last.number)) {
            return false;
        }
        let Some(probe) = self.sent.iter().find(|probe| probe.number == number) else {
            return false;
        };
        let probe_sent_at = probe.sent_at;

        self.extended = false;
        if now - probe_sent_at > horizon {
            // The echo may have waited because this node was paused. It proves neither life nor silence.
            return false;
        }

        self.echo = Some(Echo {
            number,
            probe_sent_at,
            received_at: now,
        });
        true
    }

    /// Records that a helper received an answer from the member.
    pub(super) const fn record_indirect_answer(&mut self, now: Instant) {
        self.indirect_answer_at = Some(now);
        self.extended = false;
    }

    pub(super) const fn heard_at(&self) -> Option<Instant> {
        self.heard_at
    }

    /// Returns when the newest echoed probe was sent. The member was alive at some time after that.
    pub(super) fn echoed_probe_sent_at(&self) -> Option<Instant> {
        self.echo.map(|echo| echo.probe_sent_at)
    }

    /// Returns when the newest echo arrived.
    pub(super) fn echo_received_at(&self) -> Option<Instant> {
        self.echo.map(|echo| echo.received_at)
    }

    /// Returns when the newest answer arrived, directly or through a helper.
    pub(super) fn answered_at(&self) -> Option<Instant> {
        self.echo_received_at().max(self.indirect_answer_at)
    }

    /// Returns whether the newest answer came through a helper.
    pub(super) fn needs_helpers(&self) -> bool {
        self.indirect_answer_at > self.echo_received_at()
    }

    /// Returns when a direct partner's silence began.
    ///
    /// The silence counts from the arrival of the last echo, not from when its probe was sent. A partner
    /// piggybacks the echo on its next heartbeat, up to an interval later, and a single lost datagram must
    /// not cause a suspicion.
    pub(super) fn silent_since(&self) -> Instant {
        self.answered_at().unwrap_or_default().max(self.reset_at)
    }

    /// Returns whether the member has answered this node recently. That outweighs reports of its failure.
    pub(super) fn is_responsive(&self, now: Instant, config: &Config) -> bool {
        self.echo
            .is_some_and(|echo| now - echo.received_at < config.tuning.suspect_timeout)
    }

    /// Returns whether the echo of a heartbeat is missing.
    pub(super) fn misses_an_echo(&self, now: Instant, config: &Config) -> bool {
        self.is_overdue(self.echo_received_at(), 1, now, config)
    }

    /// Returns whether the echoes of two heartbeats are missing.
    pub(super) fn misses_echoes(&self, now: Instant, config: &Config) -> bool {
        self.is_overdue(self.echo_received_at(), 2, now, config)
    }

    /// Returns whether the member may have lost its session, because two of its heartbeats are missing. A
    /// missing echo alone is not enough, since it may just be lost or late.
    pub(super) fn may_have_lost_session(&self, now: Instant, config: &Config) -> bool {
        self.is_overdue(self.heard_at, 2, now, config)
    }

    fn is_overdue(&self, last: Option<Instant>, intervals: u32, now: Instant, config: &Config) -> bool {
        let since = last.unwrap_or_default().max(self.reset_at);
        now - since > config.tuning.heartbeat_interval * intervals + config.tuning.probe_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echo_counts_once_in_order_and_in_time() {
        let at = Instant::from_millis;
        let echo = |contact: &mut Contact, ms, number| {
            contact.accept_echo(at(ms), ProbeNumber(number), Duration::from_secs(3))
        };
        let mut contact = Contact::default();
        for (ms, number) in [(0, 5), (500, 6), (1000, 7)] {
            contact.record_probe(at(ms), ProbeNumber(number));
        }

        assert!(!echo(&mut contact, 1001, 0), "zero is not a valid probe number");
        assert!(!echo(&mut contact, 1001, 8), "never sent");
        assert!(echo(&mut contact, 1001, 6));
        assert!(!echo(&mut contact, 1002, 6), "a replay");
        assert!(!echo(&mut contact, 1002, 5), "older than the last");

        contact.extended = true;
        assert!(!echo(&mut contact, 4001, 7), "delayed beyond the horizon");
        assert!(
            !contact.extended,
            "after a second pause, the replies may be read too late"
        );
        assert_eq!(contact.echoed_probe_sent_at(), Some(at(500)));
        assert_eq!(contact.echo_received_at(), Some(at(1001)));

        for number in 8..16 {
            contact.record_probe(at(4100), ProbeNumber(number));
        }
        assert!(
            !contact.accept_echo(at(4200), ProbeNumber(7), Duration::from_secs(9)),
            "forgotten"
        );
    }
}
