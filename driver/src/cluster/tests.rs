//! Tests of the calls from the application to the driver.

use super::Call;
use crate::io::SteadyClock;
use crate::shared::command::{Command, Handle, Outcome};
use crate::shared::slot::{OpKey, Wake, lock, slot};
use crate::shared::{Shared, View};
use crate::sync::Mutex;
use quorate_core::Instant;
use std::sync::Arc;

/// A clock that a test sets.
#[derive(Debug, Default)]
pub(crate) struct TestClock(pub(crate) Mutex<Instant>);

impl SteadyClock for TestClock {
    fn now(&self) -> Instant {
        *lock(&self.0)
    }
}

fn handle() -> (Arc<Handle>, async_channel::Receiver<Command>) {
    let (sender, receiver) = async_channel::bounded(4);
    let shared = Arc::new(Shared::new(
        View::default(),
        Arc::new(TestClock::default()),
        |_| {},
    ));
    (Arc::new(Handle::new(shared, sender)), receiver)
}

#[test]
fn finished_call_leaves_no_operation_to_cancel() {
    let (handle, _commands) = handle();
    let (writer, reader) = slot::<Outcome>(Wake::End);
    let call = Call {
        reader,
        handle: Arc::clone(&handle),
    };
    writer.finish(None);
    drop(call);
    assert_eq!(handle.shared.take_abandoned(usize::MAX), Vec::<OpKey>::new());
}
