//! The service's own metrics.
//!
//! Any client can cause these events at will, so logging each one would let it flood the log. They are
//! counted instead. To see why a request or a watcher has failed, set the log level in `main` to `debug`.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

pub static REQUESTS_FAILED: Counter = Counter::new(
    "rooms_requests_failed_total",
    "Posts and visits that got no reply from their room.",
);
pub static WATCHERS_REFUSED: Counter = Counter::new(
    "rooms_watchers_refused_total",
    "Watchers that were told to retry, because the watcher limit was reached or the room was unavailable.",
);
pub static CONNECTION_LIMIT_REACHED: Counter = Counter::new(
    "rooms_connection_limit_reached_total",
    "Number of times a port stopped accepting clients because all of its connections were in use.",
);

/// Returns all counters in the Prometheus text format.
pub fn render() -> String {
    format!("{REQUESTS_FAILED}{WATCHERS_REFUSED}{CONNECTION_LIMIT_REACHED}")
}

pub struct Counter {
    name: &'static str,
    help: &'static str,
    value: AtomicU64,
}

impl Counter {
    const fn new(name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            help,
            value: AtomicU64::new(0),
        }
    }

    pub fn increment(&self) {
        self.value.fetch_add(1, Ordering::Relaxed);
    }
}

impl fmt::Display for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, help, value } = self;
        writeln!(f, "# HELP {name} {help}")?;
        writeln!(f, "# TYPE {name} counter")?;
        writeln!(f, "{name} {}", value.load(Ordering::Relaxed))
    }
}
