//! Turns a panic in a run into a violation with its location, so that the other runs continue.

use std::cell::{Cell, RefCell};
use std::fs;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;

thread_local! {
    static IN_RUN: Cell<bool> = const { Cell::new(false) };
    /// Location of the last panic in the current run.
    static LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that records the location of panics inside a run, and prints all other panics.
pub(crate) fn install_hook() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if IN_RUN.get() {
            LOCATION.set(info.location().map(ToString::to_string));
        } else {
            print(info);
        }
    }));
}

/// Calls `run`, which catches its own panics. Also returns the location of the last panic.
pub(crate) fn locate<T>(run: impl FnOnce() -> T) -> (T, Option<String>) {
    IN_RUN.set(true);
    let result = run();
    IN_RUN.set(false);
    (result, LOCATION.take())
}

/// Calls `run`. If it panics, returns the message and the location.
pub(crate) fn catch<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    let (result, location) = locate(|| panic::catch_unwind(AssertUnwindSafe(run)));
    result.map_err(|payload| {
        let message = payload.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| payload.downcast_ref().copied());
        let location = location.map(|at| format!(" ({at})")).unwrap_or_default();
        format!("panic: {}{location}", message.unwrap_or("non-string payload"))
    })
}

/// Returns whether a violation's location is a `debug_assert` in the source. An assertion can have any
/// message, so only the source can tell it apart from other panics.
pub(crate) fn is_assertion(violation: &str) -> bool {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let has_assertion = |location: &str| {
        let mut parts = location.split(':');
        let file = parts.next()?;
        let index = parts.next()?.parse::<usize>().ok()?.checked_sub(1)?;
        let source = fs::read_to_string(root.join(file)).ok()?;
        Some(source.lines().nth(index)?.contains("debug_assert"))
    };
    let mut words = violation.split([' ', '(', ')']);
    words.any(|word| has_assertion(word) == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(debug_assertions)]
    fn assertion_is_distinguished_from_other_panics() {
        install_hook();
        let is_valid = std::hint::black_box(false);
        let assertion = catch(|| debug_assert!(is_valid, "a rule")).unwrap_err();
        assert!(
            assertion.starts_with("panic: a rule (lab/src/panics.rs:"),
            "{assertion}"
        );
        assert!(is_assertion(&assertion));
        let other = catch(|| panic!("a rule")).unwrap_err();
        assert!(!is_assertion(&other), "{other}");
        assert_eq!(catch(|| 1), Ok(1));
    }
}
