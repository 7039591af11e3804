//! Tests of the calls from the application to the driver.

use super::Call;
use crate::command::{Command, Handle};
use crate::delivery::slot::{OpKey, Wake};
use crate::io::SteadyClock;
use crate::shared::{Shared, View};
use crate::sync::{Mutex, lock};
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

#[test]
fn finished_call_leaves_no_operation_to_cancel() {
    let clock = Arc::new(TestClock::default());
    let shared = Arc::new(Shared::new(View::default(), clock, |_| {}));
    let handle = Arc::new(Handle::new(shared, Arc::default()));

    let call = Call::begin(&handle, Wake::End, Command::RefreshSeeds);
    let Some(Command::RefreshSeeds(writer)) = handle.commands.pop() else {
        panic!("the command is not queued");
    };
    writer.finish(None);
    drop(call);
    assert_eq!(handle.shared.take_abandoned(usize::MAX), Vec::<OpKey>::new());
}
