//! The run-time switch for mutants, the bugs that we inject to measure whether the simulator finds them.
//!
//! The shipped code contains no mutants. `quorate-sim` applies them to a copy of the source, in which this
//! module is part of the core. See "Mutants" in lab/README.md.
#![allow(
    dead_code,
    unreachable_pub,
    reason = "only the copy of the core reads the switch"
)]

use std::cell::Cell;
use std::marker::PhantomData;
use std::string::String;
use std::sync::LazyLock;

/// The mutant that every thread starts with. This variable lets any test run against a mutant.
static FROM_ENV: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("QUORATE_MUTANT").ok());

std::thread_local! {
    static PLANTED: Cell<Option<&'static str>> = Cell::new(FROM_ENV.as_deref());
}

/// Returns whether the named mutant is enabled on this thread.
#[inline]
pub fn mutant(name: &str) -> bool {
    PLANTED.get() == Some(name)
}

/// Enables a mutant, or none, on this thread. Dropping the guard restores the previous state.
pub fn plant(name: Option<&'static str>) -> Planted {
    Planted {
        before: PLANTED.replace(name),
        this_thread: PhantomData,
    }
}

/// Keeps a mutant enabled; see [`plant`].
#[derive(Debug)]
#[must_use = "the mutant is disabled when this guard is dropped"]
pub struct Planted {
    before: Option<&'static str>,
    /// Makes the guard `!Send`. Dropped on another thread, it would restore the wrong state.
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
