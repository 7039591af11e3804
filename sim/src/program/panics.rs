//! Reports panics in tokio tasks. tokio catches them, so the simulator needs a panic hook to see them.

use super::env::Env;
use crate::report::panic_message;
use std::cell::Cell;
use std::panic;
use std::sync::Once;

thread_local! {
    /// Whether panic messages are suppressed on this thread.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Installs the hook in front of the existing panic hook. Later calls do nothing.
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

/// Calls `act` with panic messages and logging suppressed, because repeated runs would print the same lines
/// many times.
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
