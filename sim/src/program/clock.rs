//! A host's clocks, as programs read them.

use crate::clock::Clock;
use quorate_core::{Instant, WallTime};
use quorate_driver::runtime::SteadyClock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Shared access to the true time, and to the state of a host's clock.
#[derive(Clone, Debug)]
pub(crate) struct HostClock {
    now: Arc<AtomicU64>,
    clock: Arc<Mutex<Clock>>,
}

impl HostClock {
    pub(crate) const fn new(now: Arc<AtomicU64>, clock: Arc<Mutex<Clock>>) -> Self {
        Self { now, clock }
    }

    pub(crate) fn true_time(&self) -> Instant {
        Instant::from_nanos(self.now.load(Ordering::Relaxed))
    }

    pub(crate) fn wall(&self) -> WallTime {
        let clock = *self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        clock.wall(self.true_time())
    }
}

impl SteadyClock for HostClock {
    fn now(&self) -> Instant {
        let clock = *self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        clock.read(self.true_time())
    }
}
