//! A runtime's timer, set as rarely as possible.

use quorate_core::{Duration, Instant};
use std::task::{Context, Poll, ready};

/// The longest time that a runtime's timer is set for: one second.
///
/// A runtime's timer stops while the machine is suspended, but the [`Clock`](super::Clock) does not. This
/// limit ensures that an overdue deadline is noticed soon after the machine resumes.
pub const MAX_SLEEP: Duration = Duration::from_secs(1);

/// A runtime's timer, for use in a [`LazyTimer`].
pub trait Timer {
    /// Sets the timer to fire after this time, replacing its previous deadline.
    fn set_after(&mut self, after: Duration);

    /// Returns `Ready` if the timer has fired since it was set. Otherwise the task of `cx` is woken when it
    /// fires.
    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// Implements [`Io::poll_sleep`](crate::runtime::Io::poll_sleep) on top of a runtime's timer, which it resets
/// only when the timer would otherwise fire too late.
#[derive(Debug)]
pub struct LazyTimer<T> {
    timer: T,
    /// When the timer fires. This may be before the deadline, because setting a timer costs more than a
    /// spurious wake-up.
    armed: Instant,
}

impl<T: Timer> LazyTimer<T> {
    /// Wraps a runtime's timer, whose current state does not matter.
    pub const fn new(timer: T) -> Self {
        Self {
            timer,
            armed: Instant::FAR_FUTURE,
        }
    }

    /// Returns `Ready` once the clock has reached `until`.
    pub fn poll(&mut self, cx: &mut Context<'_>, until: Instant, clock: impl Fn() -> Instant) -> Poll<()> {
        loop {
            let now = clock();
            if now >= until {
                return Poll::Ready(());
            }

            let target = until.min(now + MAX_SLEEP);
            if target < self.armed {
                self.armed = target;
                self.timer.set_after(target.saturating_since(now));
            }

            // The timer may have been set for an earlier time, so check the clock again when it fires.
            ready!(self.timer.poll_expired(cx));
            self.armed = Instant::FAR_FUTURE;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::task::Waker;

    /// Fires when the test demands it, and records its settings.
    #[derive(Default)]
    struct ManualTimer {
        set: Vec<u64>,
        fired: bool,
    }

    impl Timer for ManualTimer {
        fn set_after(&mut self, after: Duration) {
            self.set.push(u64::try_from(after.as_millis()).expect("short"));
        }

        fn poll_expired(&mut self, _: &mut Context<'_>) -> Poll<()> {
            if std::mem::take(&mut self.fired) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        }
    }

    const fn at(millis: u64) -> Instant {
        Instant::from_nanos(millis * 1_000_000)
    }

    #[test]
    fn timer_is_set_only_when_it_would_be_late() {
        let now = Cell::new(at(0));
        let mut lazy = LazyTimer::new(ManualTimer::default());
        let mut cx = Context::from_waker(Waker::noop());
        let mut poll = |lazy: &mut LazyTimer<ManualTimer>, until| lazy.poll(&mut cx, at(until), || now.get());

        assert_eq!(poll(&mut lazy, 0), Poll::Ready(()));
        assert!(lazy.timer.set.is_empty());
        assert_eq!(poll(&mut lazy, 100), Poll::Pending);

        // A later deadline does not set the timer, an earlier one does.
        assert_eq!(poll(&mut lazy, 300), Poll::Pending);
        assert_eq!(poll(&mut lazy, 40), Poll::Pending);
        assert_eq!(lazy.timer.set, [100, 40]);

        // The timer fires for the old deadline, and is set for the current one.
        now.set(at(40));
        lazy.timer.fired = true;
        assert_eq!(poll(&mut lazy, 300), Poll::Pending);
        assert_eq!(lazy.timer.set, [100, 40, 260]);

        // The clock decides: a timer that fires too early is set again.
        now.set(at(299));
        lazy.timer.fired = true;
        assert_eq!(poll(&mut lazy, 300), Poll::Pending);
        now.set(at(300));
        assert_eq!(poll(&mut lazy, 300), Poll::Ready(()));
        assert_eq!(lazy.timer.set, [100, 40, 260, 1]);
    }

    #[test]
    fn alarm_checks_clock_soon_after_suspension() {
        let now = Cell::new(at(0));
        let mut lazy = LazyTimer::new(ManualTimer::default());
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(lazy.poll(&mut cx, at(60_000), || now.get()), Poll::Pending);
        // The timer stopped for an hour, and then fires after the rest of its second.
        now.set(at(3_600_500));
        lazy.timer.fired = true;
        assert_eq!(lazy.poll(&mut cx, at(60_000), || now.get()), Poll::Ready(()));
        assert_eq!(lazy.timer.set, [1000]);
    }
}
