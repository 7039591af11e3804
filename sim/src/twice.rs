//! Checks that a run depends only on its seed: runs it twice and compares the two.

use crate::program::quietly;
use quorate_core::Duration;
use std::cell::RefCell;

/// One seed in this many is run twice.
const RUN_TWICE_ONE_IN: u64 = 16;
/// Minimum time between two recorded hashes of a run.
const MIN_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum number of recorded hashes.
const MAX_HASHES: usize = 1 << 20;

thread_local! {
    /// Times and trace hashes of the run on this thread. `None` if it is not compared.
    static HASHES: RefCell<Option<Vec<(Duration, u64)>>> = const { RefCell::new(None) };
}

/// Records the trace hash at this time, if the run is compared.
pub(crate) fn record_hash(at: Duration, hash: u64) {
    HASHES.with_borrow_mut(|recorded| {
        let Some(hashes) = recorded else { return };
        if let Some((last, newest)) = hashes.last_mut()
            && *last <= at
            && at < *last + MIN_INTERVAL
        {
            *newest = hash;
        } else if hashes.len() < MAX_HASHES {
            hashes.push((at, hash));
        }
    });
}

/// Calls `run`, and for one seed in sixteen calls it twice if it runs programs. Returns the first result, and a
/// description of the difference if the two runs differ.
pub(crate) fn run<T>(seed: u64, run: impl Fn() -> T) -> (T, Option<String>) {
    let compared = HASHES.with_borrow(Option::is_some);
    if compared || !seed.is_multiple_of(RUN_TWICE_ONE_IN) {
        return (run(), None);
    }
    let (result, first) = record_run(&run);
    if first.is_empty() {
        return (result, None);
    }
    let (_, second) = quietly(|| record_run(&run));
    let difference = describe_difference(&first, &second);
    (result, difference)
}

fn record_run<T>(run: impl Fn() -> T) -> (T, Vec<(Duration, u64)>) {
    /// Stops the recording, also after a panic.
    struct StopRecording;
    impl Drop for StopRecording {
        fn drop(&mut self) {
            HASHES.take();
        }
    }
    HASHES.set(Some(Vec::new()));
    let _stop = StopRecording;
    let result = run();
    (result, HASHES.take().unwrap_or_default())
}

fn describe_difference(first: &[(Duration, u64)], second: &[(Duration, u64)]) -> Option<String> {
    if first == second {
        return None;
    }
    let mut pairs = first.iter().zip(second);
    let common = pairs
        .position(|(a, b)| a != b)
        .unwrap_or(first.len().min(second.len()));
    let after = common.checked_sub(1).map_or(Duration::ZERO, |last| first[last].0);
    let at = [first, second]
        .iter()
        .filter_map(|run| run.get(common))
        .map(|&(at, _)| at)
        .min();
    let at = at.unwrap_or(after).max(after);
    Some(format!(
        "the same seed gave two different runs: they parted between {:.3} s and {:.3} s. Something outside of the simulation \
         decided what a program did: a real clock, real randomness, a thread, or the order of an unordered map",
        after.as_secs_f64(),
        at.as_secs_f64()
    ))
}
