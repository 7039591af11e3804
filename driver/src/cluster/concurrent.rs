//! Runs several futures in one task.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::mem;
use core::panic::AssertUnwindSafe;
use core::pin::{Pin, pin};
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;

/// Returns the output of `future`, or `None` if `stop` ends first. `stop` is polled first.
pub(super) async fn unless<T>(stop: impl Future, future: impl Future<Output = T>) -> Option<T> {
    match select(pin!(stop), pin!(future)).await {
        Either::Left(_) => None,
        Either::Right((output, _)) => Some(output),
    }
}

/// Calls code of the application. Returns the message of its panic as the error.
pub(super) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    std::panic::catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        text.unwrap_or("no message").into()
    })
}

/// A set of futures with code of the application. They are polled in the order in which they were added or woken.
pub(super) struct Tasks<F>(pub(super) FuturesUnordered<Pin<Box<F>>>);

impl<F> Drop for Tasks<F> {
    fn drop(&mut self) {
        // If the destructor of one future panics, `FuturesUnordered` leaks the other futures, whose locks would then be
        // renewed forever. A `Vec` drops them all.
        drop(Vec::from_iter(mem::take(&mut self.0)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::rc::Rc;

    #[test]
    fn all_futures_are_dropped_when_one_destructor_panics() {
        struct Work(Rc<()>, bool);

        impl Drop for Work {
            fn drop(&mut self) {
                assert!(!self.1, "a destructor panics");
            }
        }

        let lock = Rc::new(());
        let work = [false, true, false].map(|panics| Work(Rc::clone(&lock), panics));
        assert_eq!(Rc::strong_count(&work[0].0), 4);
        let tasks = Tasks(work.into_iter().map(Box::pin).collect());
        assert!(std::panic::catch_unwind(AssertUnwindSafe(|| drop(tasks))).is_err());
        assert_eq!(Rc::strong_count(&lock), 1);
    }
}
