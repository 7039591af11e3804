//! Evidence that one member is alive: the probes sent to it and their echoes.

use crate::base::{Config, Duration, Instant, NodeId};

/// Number of probes per member whose echoes are accepted. The echo of an older probe proves too little.
const PROBES_KEPT: usize = 8;
/// Maximum number of members that receive a request for an indirect probe.
pub(super) const HELPERS: usize = 3;

/// Returns whether probe number `a` comes after `b` (serial number arithmetic, RFC 1982, section 3.2).
pub(super) const fn is_newer(a: u32, b: u32) -> bool {
    (a.wrapping_sub(b) as i32) > 0
}

/// Returns the duration of silence after which two heartbeats are missing.
pub(super) fn missing_after(config: &Config) -> Duration {
    config.tuning.heartbeat_interval * 2 + config.tuning.probe_timeout
}

/// A SWIM probe in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    /// Number of its HEARTBEAT.
    pub(super) number: u32,
    /// Whether indirect probes were requested.
    pub(super) indirect: bool,
    /// Whether the deadline was extended once because timers ran late.
    pub(super) extended: bool,
}

/// The newest request for indirect probes.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProbeRequest {
    pub(super) number: u32,
    /// Helpers that have not answered.
    pub(super) silent: [Option<NodeId>; HELPERS],
}

/// Probes to one member and their echoes.
///
/// With many members, this data is never in the CPU cache. So the fields that every heartbeat uses come first.
#[derive(Debug, Default)]
#[repr(C)]
pub(super) struct Contact {
    next: usize,
    /// Newest probe number that the member has echoed.
    echoed: Option<u32>,
    /// When that probe was sent and when its echo arrived.
    echo: Option<(Instant, Instant)>,
    /// Newest probe number received from the member; 0 for none.
    pub(super) received_number: u32,
    /// When the last handshake or heartbeat of the member arrived. Either proves that the member has a session.
    pub(super) received_at: Option<Instant>,
    /// Whether the member is a direct partner.
    pub(super) is_partner: bool,
    /// When the silence of a direct partner began, if no evidence of life is newer.
    pub(super) reset_at: Instant,
    /// When a helper last reported an answer of the member.
    pub(super) indirect_answer_at: Option<Instant>,
    /// Whether this node itself has suspected the direct partner since the last evidence of life.
    pub(super) suspected: bool,
    /// Whether the deadline of the direct partner was extended because timers ran late. Reset by the next answer.
    pub(super) extended: bool,
    pub(super) probe: Option<Probe>,
    /// Newest probe numbers and when they were sent, as a ring buffer. Number 0 marks an empty entry.
    sent: [(u32, Instant); PROBES_KEPT],
    pub(super) probe_request: Option<ProbeRequest>,
}

impl Contact {
    /// Returns whether the member may have lost its session, because it has sent nothing for two heartbeat intervals
    /// and a `probe_timeout`. A missing echo alone does not prove that: it may be lost or late.
    pub(super) fn may_have_lost_session(&self, now: Instant, config: &Config) -> bool {
        let received_at = self.received_at.map_or(self.reset_at, |at| at.max(self.reset_at));
        now - received_at > missing_after(config)
    }

    /// Records that a probe is being sent.
    pub(super) fn record_probe(&mut self, now: Instant, number: u32) {
        // `next` stays below the length of the array.
        self.sent[self.next] = (number, now);
        self.next = (self.next + 1) % PROBES_KEPT;
    }

    /// Handles an echo. Returns whether it is new evidence of life.
    ///
    /// The echo must name a probe that was sent to this member within `horizon`, and that is newer than all echoed
    /// before. This excludes replayed, invented and long-delayed echoes.
    pub(super) fn accept_echo(&mut self, now: Instant, number: u32, horizon: Duration) -> bool {
        if number == 0 || self.echoed.is_some_and(|last| !is_newer(number, last)) {
            return false;
        }
        let Some(&(_, sent_at)) = self.sent.iter().find(|&&(sent, _)| sent == number) else {
            return false;
        };
        if now - sent_at > horizon {
            // The echo may have waited because this node was paused. It proves neither life nor silence.
            self.extended = false;
            return false;
        }
        self.echoed = Some(number);
        self.echo = Some((sent_at, now));
        self.extended = false;
        self.probe_request = None;
        true
    }

    /// Records that a helper received an answer from the member.
    pub(super) fn record_indirect_answer(&mut self, now: Instant) {
        self.indirect_answer_at = Some(now);
        self.extended = false;
    }

    /// Returns when the newest echoed probe was sent. The member was alive at some time after that.
    pub(super) fn echoed_probe_sent_at(&self) -> Option<Instant> {
        self.echo.map(|(sent, _)| sent)
    }

    /// Returns when the newest echo arrived.
    pub(super) fn echo_received_at(&self) -> Option<Instant> {
        self.echo.map(|(_, received)| received)
    }

    /// Returns when the silence of a direct partner began.
    ///
    /// It begins when the last echo arrived, not when its probe was sent. The partner sends the echo with its next
    /// heartbeat, up to an interval later, and one lost datagram must not cause a suspicion.
    pub(super) fn silent_since(&self) -> Instant {
        let evidence = self.echo_received_at().max(self.indirect_answer_at);
        evidence.map_or(self.reset_at, |at| at.max(self.reset_at))
    }
}
