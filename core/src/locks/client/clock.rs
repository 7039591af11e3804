//! When a call counts as lost. One estimate serves all kinds of calls, and all of them feed it.

use super::{MAX_RESEND_AFTER, RESEND_AFTER};
use crate::base::{Duration, Instant};
use crate::recovery::Rtt;

/// The latest copy of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Sent {
    pub(super) at: Instant,
    /// Whether an answer may be for an earlier copy.
    pub(super) is_repeat: bool,
    /// How often its timeout was doubled.
    pub(super) doublings: u8,
}

impl Sent {
    /// Returns the copy that a reply names by its stamp, unless that is in the future.
    pub(super) fn stamped(at: Instant, now: Instant) -> Option<Self> {
        (at <= now).then_some(Self {
            at,
            is_repeat: false,
            doublings: 0,
        })
    }
}

/// How the answer to a call has travelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// The leader has asked a quorum in between.
    ViaQuorum,
    /// It took about half that time, because it needed no quorum or came from a follower's log.
    Short,
    /// Its time says nothing about that of a quorum.
    Unknown,
}

/// Estimates how long one leader takes for an answer that needs a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct ResendClock {
    rtt: Rtt,
    /// The doublings that a new call starts with. They last until the next sample (RFC 6298, section 5), because
    /// otherwise a path that is slower than the timeout would never give one.
    doublings: u8,
    /// When the latest of the answered calls was sent.
    answered: Option<Instant>,
    /// When the last answer arrived.
    heard_at: Instant,
    /// When the leader last said that it was busy.
    busy_at: Instant,
}

impl ResendClock {
    /// Returns the time within which an answer is expected.
    pub(super) fn answer_time(&self) -> Duration {
        if self.rtt.is_measured() {
            self.rtt.timeout(0)
        } else {
            RESEND_AFTER
        }
    }

    pub(super) fn timeout(&self, doublings: u8) -> Duration {
        let first = self.answer_time();
        if doublings == 0 {
            return first;
        }
        (first * (1 << doublings.min(12)))
            .min(MAX_RESEND_AFTER)
            .max(first)
    }

    pub(super) const fn doublings(&self) -> u8 {
        self.doublings
    }

    /// Returns when to send a call again.
    ///
    /// The leader answers a burst in order. So until a later call has overtaken this one, each answer restarts its
    /// wait. So does word that the leader is busy.
    pub(super) fn resend_at(&self, sent: Sent) -> Instant {
        let is_overtaken = self.answered > Some(sent.at);
        let mut since = sent.at.max(self.busy_at);
        if !is_overtaken {
            since = since.max(self.heard_at);
        }

        let latest = sent.at + MAX_RESEND_AFTER.max(self.answer_time());
        latest.min(since + self.timeout(sent.doublings))
    }

    pub(super) fn on_answer(&mut self, now: Instant, sent: Sent, route: Route) {
        self.heard_at = now;

        // Karn's rule (RFC 6298, section 3): this may answer any of the copies.
        if sent.is_repeat {
            self.doublings = self.doublings.max(sent.doublings);
            return;
        }

        let took = match route {
            Route::ViaQuorum => now - sent.at,
            Route::Short => (now - sent.at) * 2,
            Route::Unknown => return,
        };

        // A burst gives one sample. Many equal ones would hide the path's variation.
        if self.answered < Some(sent.at) {
            self.answered = Some(sent.at);
            self.doublings = 0;
            self.rtt.sample(took);
        }
    }

    pub(super) const fn on_busy(&mut self, now: Instant) {
        self.busy_at = now;
    }

    /// Forgets the timeouts so far, because the leader has only now begun to answer.
    pub(super) const fn reset_backoff(&mut self) {
        self.doublings = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::client::tests::at;

    const fn first_copy(millis: u64) -> Sent {
        Sent {
            at: at(millis),
            is_repeat: false,
            doublings: 0,
        }
    }

    /// Returns a clock whose timeout is 30.5 ms.
    fn measured() -> ResendClock {
        let mut clock = ResendClock::default();
        clock.on_answer(at(10), first_copy(0), Route::ViaQuorum);
        clock
    }

    #[test]
    fn answers_to_the_same_burst_delay_a_resend_but_later_ones_do_not() {
        let mut clock = measured();
        clock.on_answer(at(110), first_copy(100), Route::ViaQuorum);
        clock.on_answer(at(125), first_copy(100), Route::ViaQuorum);
        assert_eq!(clock.resend_at(first_copy(100)), at(125) + clock.answer_time());

        clock.on_answer(at(126), first_copy(116), Route::ViaQuorum);
        assert_eq!(clock.resend_at(first_copy(100)), at(100) + clock.answer_time());
    }

    #[test]
    fn busy_leader_delays_a_resend_by_at_most_a_second() {
        let mut clock = measured();
        clock.on_busy(at(500));
        assert_eq!(clock.resend_at(first_copy(100)), at(500) + clock.answer_time());
        clock.on_busy(at(1099));
        assert_eq!(clock.resend_at(first_copy(100)), at(1100));
    }

    #[test]
    fn answer_to_a_repeat_gives_no_sample_but_keeps_its_backoff() {
        let mut clock = ResendClock::default();
        let second_copy = Sent {
            is_repeat: true,
            doublings: 1,
            ..first_copy(200)
        };
        clock.on_answer(at(300), second_copy, Route::ViaQuorum);
        assert_eq!(clock.timeout(clock.doublings()), 2 * RESEND_AFTER);

        clock.on_answer(at(600), first_copy(300), Route::ViaQuorum);
        assert_eq!(clock.doublings(), 0);
        assert!(clock.answer_time() > Duration::from_millis(300));
    }
}
