//! Reports the panics of tokio's tasks. tokio catches them, and the simulator would not see them without a panic hook.

use super::env::Env;
use crate::report::panic_message;
use std::cell::Cell;
use std::panic;
use std::sync::Once;

thread_local! {
    /// Whether the panics of this thread are not printed.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Adds the hook before the present hook of the program, unless that was done before.
pub(super) fn install_hook() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if tokio::task::try_id().is_some()
                && let Some(env) = Env::try_current()
            {
                env.fail(format!(
                    "a tokio task panicked: {}",
                    panic_message(info.payload())
                ));
            }
            if !IS_QUIET.get() {
                previous(info);
            }
        }));
    });
}

/// Calls `act`, and prints neither its panics nor its log. Repeated runs would print the same lines many times.
pub(crate) fn quietly<T>(act: impl FnOnce() -> T) -> T {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_QUIET.set(self.0);
        }
    }
    let _restore = Restore(IS_QUIET.replace(true));
    let _muted = crate::log::mute();
    act()
}
