//! Deadlines by their purpose.

use crate::base::{Instant, RisingMap, RisingSet};

/// At most one deadline for each key. Each change costs O(log n).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Timers<K: Copy + Ord> {
    order: RisingSet<(Instant, K)>,
    at: RisingMap<K, Instant>,
    /// The first instant of `order`. It is needed after every datagram.
    next: Option<Instant>,
}

impl<K: Copy + Ord> Default for Timers<K> {
    fn default() -> Self {
        Self {
            order: RisingSet::default(),
            at: RisingMap::default(),
            next: None,
        }
    }
}

impl<K: Copy + Ord> Timers<K> {
    /// Sets or moves the deadline of a key.
    pub(crate) fn set(&mut self, key: K, at: Instant) {
        if let Some(old) = self.at.insert(key, at) {
            if old == at {
                return;
            }
            self.order.remove(&(old, key));
        }
        self.order.insert((at, key));
        self.update_next();
    }

    pub(crate) fn set_if_unset(&mut self, key: K, at: Instant) {
        if self.get(key).is_none() {
            self.set(key, at);
        }
    }

    pub(crate) fn clear(&mut self, key: K) {
        if let Some(old) = self.at.remove(&key) {
            self.order.remove(&(old, key));
            self.update_next();
        }
    }

    pub(crate) fn get(&self, key: K) -> Option<Instant> {
        self.at.get(&key).copied()
    }

    /// Returns the earliest deadline.
    pub(crate) const fn next(&self) -> Option<Instant> {
        self.next
    }

    /// Removes the earliest deadline if it is due, and returns its key. At the same instant, the smallest key comes
    /// first.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<K> {
        self.next.filter(|&at| at <= now)?;
        let (_, key) = self.order.pop_first()?;
        self.at.remove(&key);
        self.update_next();
        Some(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.at.len()
    }

    fn update_next(&mut self) {
        self.next = self.order.first().map(|(at, _)| at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeMap;
    use alloc::vec::Vec;
    use quickcheck::quickcheck;

    quickcheck! {
        fn timers_match_map_model(steps: Vec<(u8, u8, u8)>) -> bool {
            let (mut timers, mut model) = (Timers::default(), BTreeMap::new());
            steps.into_iter().all(|(step, at, key)| {
                let (at, key) = (Instant::from_millis(u64::from(at % 8)), key % 4);
                match step % 4 {
                    0 => {
                        timers.set(key, at);
                        model.insert(key, at);
                    }
                    1 => {
                        timers.set_if_unset(key, at);
                        model.entry(key).or_insert(at);
                    }
                    2 => {
                        timers.clear(key);
                        model.remove(&key);
                    }
                    _ => {
                        let first = model.iter().map(|(&key, &at)| (at, key)).min();
                        let due = first.filter(|&(first, _)| first <= at).map(|(_, key)| key);
                        due.map(|key| model.remove(&key));
                        if timers.pop_due(at) != due {
                            return false;
                        }
                    }
                }
                timers.len() == model.len()
                    && timers.get(key) == model.get(&key).copied()
                    && timers.next() == model.values().min().copied()
            })
        }
    }
}
