//! An ordered map and an ordered set for keys that mostly rise, such as tokens, request numbers and
//! deadlines.
#![expect(missing_docs, reason = "the methods are those of the standard collections")]

use alloc::collections::{BTreeMap, VecDeque};
use core::fmt;
use core::hash::{Hash, Hasher};
use core::sync::atomic::{AtomicU8, Ordering};

/// Maximum number of entries outside the tree, which bounds how many bytes one change can move. Counting the
/// entry being inserted, the queue needs a capacity of 128.
const MAX_RECENT: usize = 127;

#[cfg(test)]
std::thread_local! {
    /// Number of entries that this thread has iterated over.
    static VISITS: core::cell::Cell<u64> = const { core::cell::Cell::new(0) };
}

#[cfg(test)]
impl RisingMap<(), ()> {
    /// Returns how many entries this thread has iterated over, in all maps. Tests use it to measure work.
    pub(crate) fn visits() -> u64 {
        VISITS.get()
    }
}

/// Counts a visit to an entry, in tests.
#[allow(clippy::missing_const_for_fn, reason = "it is not const in tests")]
fn visit<T>(entry: T) -> T {
    #[cfg(test)]
    VISITS.set(VISITS.get() + 1);
    entry
}

/// An ordered map optimized for inserting the highest keys and removing the lowest.
///
/// Each lock adds and removes an entry in about twenty maps. With that access pattern a B-tree constantly
/// moves and rebalances its entries, so this map keeps the highest keys in a sorted queue and only the rest
/// in a tree. Every operation is O(log n) in any order, and returns the same result as on a [`BTreeMap`].
#[derive(Clone)]
pub struct RisingMap<K, V> {
    /// Every key here is lower than every key in `recent`.
    older: BTreeMap<K, V>,
    /// Sorted by key.
    recent: VecDeque<(K, V)>,
    last_found: Hint,
}

/// The position in the queue at which a search has last ended. It is atomic only so that a lookup can take `&self`.
#[derive(Default)]
struct Hint(AtomicU8);

impl Clone for Hint {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<K, V> Default for RisingMap<K, V> {
    fn default() -> Self {
        Self {
            older: BTreeMap::new(),
            recent: VecDeque::new(),
            last_found: Hint::default(),
        }
    }
}

// `position` returns only positions within `recent`, so indexing does not fail.
impl<K: Copy + Ord, V> RisingMap<K, V> {
    /// Returns a key's index in `recent`, or the index at which to insert it.
    #[inline]
    fn position(&self, key: &K) -> Result<usize, usize> {
        // Most operations touch one of the ends, so check those before searching.
        match (self.recent.front(), self.recent.back()) {
            (Some((first, _)), _) if first == key => Ok(0),
            (_, Some((last, _))) if last == key => Ok(self.recent.len() - 1),
            (_, Some((last, _))) if last < key => Err(self.recent.len()),
            (None, _) => Err(0),
            _ => self.search(key),
        }
    }

    /// The calls in a batch use consecutive keys, so this first tries the latest position and the next one.
    fn search(&self, key: &K) -> Result<usize, usize> {
        let last_found = usize::from(self.last_found.0.load(Ordering::Relaxed));
        let has_key = |position| self.recent.get(position).is_some_and(|(other, _)| other == key);
        let position = if has_key(last_found) {
            last_found
        } else if has_key(last_found + 1) {
            last_found + 1
        } else {
            self.recent.binary_search_by_key(key, |&(key, _)| key)?
        };

        self.last_found.0.store(position as u8, Ordering::Relaxed);
        Ok(position)
    }

    #[inline]
    pub fn get(&self, key: &K) -> Option<&V> {
        match self.position(key) {
            Ok(position) => Some(&self.recent[position].1),
            Err(0) => self.older.get(key),
            Err(_) => None,
        }
    }

    #[inline]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self.position(key) {
            Ok(position) => Some(&mut self.recent[position].1),
            Err(0) => self.older.get_mut(key),
            Err(_) => None,
        }
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.position(&key) {
            Ok(position) => return Some(core::mem::replace(&mut self.recent[position].1, value)),
            Err(0) if self.older.last_key_value().is_some_and(|(&last, _)| key <= last) => {
                return self.older.insert(key, value);
            }
            Err(position) if position == self.recent.len() => self.recent.push_back((key, value)),
            Err(position) => self.recent.insert(position, (key, value)),
        }

        if self.recent.len() > MAX_RECENT
            && let Some((lowest, value)) = self.recent.pop_front()
        {
            self.older.insert(lowest, value);
        }
        None
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        match self.position(key) {
            Ok(0) => self.recent.pop_front().map(|(_, value)| value),
            Ok(position) if position + 1 == self.recent.len() => {
                self.recent.pop_back().map(|(_, value)| value)
            }
            Ok(position) => self.recent.remove(position).map(|(_, value)| value),
            Err(0) if !self.older.is_empty() => self.older.remove(key),
            Err(_) => None,
        }
    }

    #[inline]
    pub fn first_key(&self) -> Option<K> {
        match self.older.first_key_value() {
            Some((&key, _)) => Some(key),
            None => self.recent.front().map(|&(key, _)| key),
        }
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.older.is_empty() {
            self.recent.pop_front()
        } else {
            self.older.pop_first()
        }
    }

    pub fn len(&self) -> usize {
        self.older.len() + self.recent.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        let recent = self.recent.iter().map(|(key, value)| (key, value));
        self.older.iter().chain(recent).map(visit)
    }

    /// Returns the entries whose keys are `first` or higher.
    pub fn iter_from(&self, first: K) -> impl Iterator<Item = (&K, &V)> {
        let (Ok(start) | Err(start)) = self.position(&first);
        let recent = self.recent.range(start..).map(|(key, value)| (key, value));
        self.older.range(first..).chain(recent).map(visit)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let recent = self.recent.iter_mut().map(|(key, value)| (&*key, value));
        self.older.iter_mut().chain(recent).map(visit)
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }
}

impl<K: Copy + Ord, V> FromIterator<(K, V)> for RisingMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self {
            older: entries.into_iter().collect(),
            recent: VecDeque::new(),
            last_found: Hint::default(),
        }
    }
}

// Maps with equal entries are equal, however those are split between the tree and the queue. The exhaustive
// search relies on this.
impl<K: Copy + Ord, V: PartialEq> PartialEq for RisingMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Copy + Ord, V: Eq> Eq for RisingMap<K, V> {}

impl<K: Copy + Ord + Hash, V: Hash> Hash for RisingMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        for entry in self.iter() {
            entry.hash(state);
        }
    }
}

impl<K: Copy + Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for RisingMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// An ordered set backed by a [`RisingMap`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RisingSet<K: Copy + Ord>(RisingMap<K, ()>);

impl<K: Copy + Ord> Default for RisingSet<K> {
    fn default() -> Self {
        Self(RisingMap::default())
    }
}

impl<K: Copy + Ord> RisingSet<K> {
    pub fn insert(&mut self, key: K) {
        self.0.insert(key, ());
    }

    pub fn remove(&mut self, key: &K) {
        self.0.remove(key);
    }

    pub fn first(&self) -> Option<K> {
        self.0.first_key()
    }

    pub fn pop_first(&mut self) -> Option<K> {
        self.0.pop_first().map(|(key, ())| key)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;
    use core::hash::BuildHasher as _;
    use std::hash::RandomState;

    /// The map starts with more keys than `recent` can hold, so the steps change both parts and empty each of
    /// them.
    fn agrees_with_tree(steps: Vec<(u8, u16, u8)>) -> bool {
        let mut map = RisingMap::default();
        let mut tree = BTreeMap::new();

        let start = (0, 0, MAX_RECENT as u8 + 50);
        for (number, (step, first, count)) in [start].into_iter().chain(steps).enumerate() {
            let first = first % 300;
            for key in (first..).step_by(usize::from(step % 3) + 1).take(count.into()) {
                match step % 4 {
                    0 | 1 => assert_eq!(map.insert(key, number), tree.insert(key, number)),
                    2 => assert_eq!(map.remove(&key), tree.remove(&key)),
                    _ => assert_eq!(map.get_mut(&key), tree.get_mut(&key)),
                }
                assert_eq!(map.get(&(key + 1)), tree.get(&(key + 1)));
            }

            assert!(map.iter().eq(&tree) && map.iter_from(first).eq(tree.range(first..)));
            assert_eq!(
                (map.len(), map.first_key()),
                (tree.len(), tree.keys().next().copied())
            );
            assert!(map.recent.len() <= MAX_RECENT);
        }

        assert!(map.iter_mut().eq(&mut tree));
        let collected: RisingMap<_, _> = tree.into_iter().collect();
        let hasher = RandomState::new();
        map == collected && hasher.hash_one(&map) == hasher.hash_one(&collected)
    }

    #[test]
    fn map_agrees_with_tree_in_any_order() {
        quickcheck::quickcheck(agrees_with_tree as fn(_) -> _);
    }

    #[test]
    fn set_pops_lowest_key_first() {
        let mut set = RisingSet::default();
        (0..400).for_each(|key| set.insert(key * 7 % 400));
        assert!(core::iter::from_fn(|| set.pop_first()).eq(0..400) && set.is_empty());
    }
}
