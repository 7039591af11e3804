//! The primitives that shuttle does not provide.

use event_listener::EventListener;
use std::time::Duration;

/// Lets the scheduler switch to another thread.
pub(super) fn preemption_point() {
    // Shuttle does not model time, so this is all that its `sleep` does.
    shuttle::thread::sleep(Duration::ZERO);
}

/// An event with a preemption point before each operation.
#[derive(Debug, Default)]
pub(crate) struct Event(event_listener::Event);

impl Event {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn listen(&self) -> EventListener {
        preemption_point();
        self.0.listen()
    }

    pub(crate) fn notify(&self, count: usize) -> usize {
        preemption_point();
        self.0.notify(count)
    }
}
