//! The switch for deliberate bugs, which measure whether the simulator finds them.
//!
//! The product does not contain the bugs. The command `quorate-sim` puts them into a copy of the source, in which this
//! module is a part of the core. See "Deliberate bugs" in lab/README.md.
#![allow(
    dead_code,
    unreachable_pub,
    reason = "only the copy of the core reads the switch"
)]

use std::cell::Cell;
use std::marker::PhantomData;
use std::string::String;
use std::sync::LazyLock;

/// The bug with which each thread starts. With this variable, any test can run with a bug.
static FROM_ENV: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("QUORATE_MUTANT").ok());

std::thread_local! {
    static PLANTED: Cell<Option<&'static str>> = Cell::new(FROM_ENV.as_deref());
}

/// Returns whether the bug with this name is planted on this thread.
#[inline]
pub fn mutant(name: &str) -> bool {
    PLANTED.get() == Some(name)
}

/// Plants a bug on this thread, or none, until the guard is dropped. Then the previous state is restored.
pub fn plant(name: Option<&'static str>) -> Planted {
    Planted {
        before: PLANTED.replace(name),
        this_thread: PhantomData,
    }
}

/// Keeps a bug planted; see [`plant`].
#[derive(Debug)]
#[must_use = "the bug is planted only while this value exists"]
pub struct Planted {
    before: Option<&'static str>,
    /// Keeps the guard on its thread. On another thread, it would restore the wrong state.
    this_thread: PhantomData<*const ()>,
}

impl Drop for Planted {
    fn drop(&mut self) {
        PLANTED.set(self.before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bug_is_planted_until_its_guard_is_dropped() {
        let outer = plant(Some("outer"));
        {
            let _inner = plant(Some("inner"));
            assert!(mutant("inner") && !mutant("outer"));
        }
        assert!(mutant("outer") && !mutant("inner"));
        drop(outer);
        assert!(!mutant("outer"));
    }
}
