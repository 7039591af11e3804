//! The switch for deliberate bugs, which measure whether the simulator finds them.
//!
//! The bugs themselves are not part of the product. `quorate-sim` puts them into a copy of its source, together with
//! this module. See "Deliberate bugs" in docs/simulator.md.

use std::cell::Cell;
use std::marker::PhantomData;

std::thread_local! {
    static PLANTED: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Returns whether the bug with this name is planted on this thread.
#[inline]
pub fn mutant(name: &str) -> bool {
    // Unit tests of the core know nothing of deliberate bugs, so `plant` names one in their environment.
    let is_named = || std::env::var_os("QUORATE_MUTANT").is_some_and(|named| named == name);
    PLANTED.get().is_some_and(|planted| planted == name) || (cfg!(test) && is_named())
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
    /// Keeps the guard on its thread. On another one, it would restore the wrong state.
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
