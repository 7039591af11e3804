//! An ordered map for entries that mostly come and go quickly, under keys that users choose.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::borrow::Borrow;
use core::fmt;
use core::hash::{Hash, Hasher};
use core::ops::Bound;
use foldhash::fast::FixedState;
use hashbrown::HashMap;

/// Maximum number of hashed entries. The hash has no secret, so this is what bounds the cost of colliding keys.
const MAX_RECENT: usize = 256;

/// Hashes the newest entries, and moves those that stay into a tree. Most locks are released before that, so the tree
/// is never rebalanced for them.
#[derive(Clone)]
pub(crate) struct ChurnMap<K, V> {
    /// Has no key in common with `older`. Its order must never show.
    recent: HashMap<K, V, FixedState>,
    older: BTreeMap<K, V>,
}

impl<K, V> Default for ChurnMap<K, V> {
    fn default() -> Self {
        Self {
            recent: HashMap::default(),
            older: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Hash, V> ChurnMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.recent.len() + self.older.len()
    }

    pub(crate) fn get<Q: Ord + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.recent.get(key).or_else(|| self.older.get(key))
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.recent.get_mut(key).or_else(|| self.older.get_mut(key))
    }

    pub(crate) fn get_or_insert_with(&mut self, key: K, create: impl FnOnce() -> V) -> &mut V {
        if self.recent.len() == MAX_RECENT {
            self.sort();
        }

        match self.older.get_mut(&key) {
            Some(value) => value,
            None => self.recent.entry(key).or_insert_with(create),
        }
    }

    /// Moves all entries into the tree, so that each [`range`](Self::range) need not sort them.
    pub(crate) fn sort(&mut self) {
        self.older.extend(self.recent.drain());
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.recent.remove(key).or_else(|| self.older.remove(key))
    }

    /// Returns the entries in the order of their keys.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.range::<K>(Bound::Unbounded)
    }

    /// Returns the entries from `start` on, in the order of their keys.
    pub(crate) fn range<Q: Ord + ?Sized>(
        &self,
        start: Bound<&Q>,
    ) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let range = (start, Bound::Unbounded);
        let is_inside = |(key, _): &(&K, &V)| core::ops::RangeBounds::contains(&range, (*key).borrow());
        let mut recent: Vec<_> = self.recent.iter().filter(is_inside).collect();
        recent.sort_unstable_by_key(|&(key, _)| core::cmp::Reverse(key));

        let mut older = self.older.range(range).peekable();
        core::iter::from_fn(move || {
            let is_first = |entry: &mut (&K, &V)| older.peek().is_none_or(|other| entry.0 < other.0);
            recent.pop_if(is_first).or_else(|| older.next())
        })
    }

    /// Returns the entries in any order, for a sum or a search whose result does not depend on it.
    pub(crate) fn unordered(&self) -> impl Iterator<Item = (&K, &V)> {
        self.recent.iter().chain(&self.older)
    }
}

// Maps with equal entries are equal, wherever those are. The exhaustive search relies on this.
impl<K: Ord + Hash, V: PartialEq> PartialEq for ChurnMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.unordered().all(|(key, value)| other.get(key) == Some(value))
    }
}

impl<K: Ord + Hash, V: Eq> Eq for ChurnMap<K, V> {}

impl<K: Ord + Hash, V: Hash> Hash for ChurnMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        for entry in self.iter() {
            entry.hash(state);
        }
    }
}

impl<K: Ord + Hash + fmt::Debug, V: fmt::Debug> fmt::Debug for ChurnMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    quickcheck::quickcheck! {
        fn behaves_like_a_tree(steps: Vec<(bool, u16, u8)>) -> bool {
            let mut map = ChurnMap::default();
            let mut tree = BTreeMap::new();
            steps.into_iter().all(|(adds, start, count)| {
                let start = start % 1000;
                for key in (start..).step_by(3).take(count.into()) {
                    if adds {
                        *map.get_or_insert_with(key, || 0) += 1;
                        *tree.entry(key).or_insert(0) += 1;
                    } else {
                        assert_eq!(map.remove(&key), tree.remove(&key));
                    }
                }
                assert!(map.recent.len() <= MAX_RECENT && map.len() == tree.len());
                map.get(&start) == tree.get(&start) && map.range(Bound::Included(&start)).eq(tree.range(start..))
            })
        }
    }
}
