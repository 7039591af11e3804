//! Tests of the calls from the application to the driver.

use super::command::{Command, Handle, Outcome};
use super::shared::{Shared, View};
use super::{Call, OpKey, Wake, slot};
use crate::io::SteadyClock;
use crate::sync::Mutex;
use alloc::sync::Arc;
use alloc::vec::Vec;
use quorate_core::Instant;

/// A clock that a test sets.
#[derive(Debug, Default)]
pub(super) struct TestClock(pub(super) Mutex<Instant>);

impl SteadyClock for TestClock {
    fn now(&self) -> Instant {
        *slot::lock(&self.0)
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
