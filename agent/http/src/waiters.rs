//! Limits the requests that wait for one key, so that a lock whose holder hangs leaves room for the other locks.

use crate::problem::Problem;
use http::StatusCode;
use http::header::RETRY_AFTER;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of requests that wait for one key. It is half of the open requests of a node.
const MAX_PER_KEY: usize = 512;

/// The number of waiting requests for each key that has any.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<BTreeMap<String, usize>>);

impl Waiters {
    fn counts(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a request until the result is dropped.
    pub(crate) fn enter<'a>(&'a self, key: &'a str) -> Result<Waiter<'a>, Problem> {
        let mut counts = self.counts();
        let count = counts.entry(key.to_owned()).or_default();
        if *count >= MAX_PER_KEY {
            let detail = format!(
                "{MAX_PER_KEY} requests wait for {key:?} at this node, which is the limit for one key: check whether its holder hangs"
            );
            return Err(
                Problem::new(StatusCode::TOO_MANY_REQUESTS, "limit", detail).with_header(RETRY_AFTER, 1)
            );
        }
        *count += 1;
        Ok(Waiter { waiters: self, key })
    }
}

/// A request that waits.
#[derive(Debug)]
pub(crate) struct Waiter<'a> {
    waiters: &'a Waiters,
    key: &'a str,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut counts = self.waiters.counts();
        match counts.get_mut(self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_key_leaves_room_for_other_keys() {
        let waiters = Waiters::default();
        let mut full: Vec<_> = (0..MAX_PER_KEY).map(|_| waiters.enter("a").unwrap()).collect();
        assert!(waiters.enter("a").is_err() && waiters.enter("b").is_ok());
        full.pop();
        assert!(waiters.enter("a").is_ok());
        drop(full);
        assert!(waiters.counts().is_empty());
    }
}
