//! A map for per-datagram lookups, with constant-time access and iteration in key order.

use crate::base::NodeId;
use alloc::vec::Vec;
use hashbrown::HashTable;

/// A randomly drawn key, whose own bits can serve as its hash.
///
/// Each process draws its own id. A peer with a cluster key could choose ids that make lookups slow, but such
/// a peer could do far more harm anyway.
pub(crate) trait Id: Copy + Ord {
    /// Returns 64 bits that depend on the whole id.
    fn bits(self) -> u64;
}

impl Id for NodeId {
    fn bits(self) -> u64 {
        let bytes = self.to_bytes();
        let (halves, _) = bytes.as_chunks();
        halves
            .iter()
            .fold(0, |bits, &half| bits ^ u64::from_be_bytes(half))
    }
}

impl Id for u32 {
    fn bits(self) -> u64 {
        u64::from(self)
    }
}

/// Mixes an id's bits. The table picks a bucket by the low bits, and compares the high bits before it
/// compares keys.
fn hash<K: Id>(key: K) -> u64 {
    let product = u128::from(key.bits() ^ 0x9e37_79b9_7f4a_7c15) * 0xd6e8_feb8_6659_fd93;
    (product >> 64) as u64 ^ product as u64
}

/// A hash map keyed by id that iterates in key order.
///
/// A tree lookup touches several cache lines, and with a hundred peers none of them is still cached when the
/// next datagram arrives. A lookup in this map touches only the hash table and the value.
#[derive(Debug)]
pub(crate) struct IdMap<K, V> {
    /// The entries, densely packed in no particular order.
    entries: Vec<Entry<K, V>>,
    /// Positions in `entries`, by the hash of the key. Never iterated.
    index: HashTable<u32>,
    /// Positions in `entries`, sorted by key.
    order: Vec<u32>,
}

/// `repr(C)` keeps the key directly before the value.
#[derive(Debug)]
#[repr(C)]
struct Entry<K, V> {
    key: K,
    value: V,
}

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            index: HashTable::new(),
            order: Vec::new(),
        }
    }
}

// `index` and `order` contain each position of `entries` exactly once, so indexing does not fail.
impl<K: Id, V> IdMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    fn find(&self, key: &K) -> Option<usize> {
        let same = |&place: &u32| self.entries[place as usize].key == *key;
        self.index.find(hash(*key), same).map(|&place| place as usize)
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.find(key).is_some()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.find(key).map(|place| &self.entries[place].value)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.find(key).map(|place| &mut self.entries[place].value)
    }

    /// Returns a key's index in `order`, or the index at which to insert it.
    fn rank(&self, key: &K) -> Result<usize, usize> {
        self.order
            .binary_search_by_key(key, |&place| self.entries[place as usize].key)
    }

    /// Adds a key that is not in the map yet, in linear time.
    fn add(&mut self, key: K, value: V) -> usize {
        let place = self.entries.len();
        let rank = self.rank(&key).unwrap_or_else(|rank| rank);

        // The config limits every map to far fewer than 2^32 entries.
        self.order.insert(rank, place as u32);
        self.entries.push(Entry { key, value });

        let rehash = |&place: &u32| hash(self.entries[place as usize].key);
        self.index.insert_unique(hash(key), place as u32, rehash);
        place
    }

    /// Inserts a value and returns the previous one. A new key takes linear time.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Some(old) = self.get_mut(&key) {
            return Some(core::mem::replace(old, value));
        }
        self.add(key, value);
        None
    }

    /// Returns the value for a key, inserting one if there is none. A new key takes linear time.
    pub(crate) fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> V) -> &mut V {
        let place = match self.find(&key) {
            Some(place) => place,
            None => self.add(key, make()),
        };
        &mut self.entries[place].value
    }

    /// Removes the values for which `keep` returns `false`, each in linear time.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&mut V) -> bool) {
        let mut removed = Vec::new();
        for entry in &mut self.entries {
            if !keep(&mut entry.value) {
                removed.push(entry.key);
            }
        }

        for key in removed {
            self.remove(&key);
        }
    }

    /// Removes a value, in linear time.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let rank = self.rank(key).ok()?;
        let place = self.order.remove(rank);
        if let Ok(found) = self.index.find_entry(hash(*key), |&other| other == place) {
            found.remove();
        }

        // `swap_remove` moves the last entry into the gap, so point both indexes at its new position.
        let last = (self.entries.len() - 1) as u32;
        if place != last {
            let moved = self.entries[last as usize].key;
            if let Ok(rank) = self.rank(&moved) {
                self.order[rank] = place;
            }
            if let Some(found) = self.index.find_mut(hash(moved), |&other| other == last) {
                *found = place;
            }
        }

        Some(self.entries.swap_remove(place as usize).value)
    }

    /// Iterates in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.order
            .iter()
            .map(|&place| &self.entries[place as usize])
            .map(|Entry { key, value }| (key, value))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

#[cfg(test)]
impl<K: Id, V> core::ops::Index<&K> for IdMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeMap;
    use quickcheck::quickcheck;

    quickcheck! {
        /// Uses only 64 keys, so that they repeat. Their bits are similar, so that they share positions in
        /// the table.
        fn id_map_matches_btree_map(steps: Vec<(u8, u8, u16)>) -> bool {
            let (mut map, mut tree) = (IdMap::default(), BTreeMap::new());
            steps.into_iter().all(|(step, key, value)| {
                let key = u32::from(key % 64) << 26;
                let same = match step % 4 {
                    0 => map.insert(key, value) == tree.insert(key, value),
                    1 => map.remove(&key) == tree.remove(&key),
                    2 => map.get_or_insert_with(key, || value) == tree.entry(key).or_insert(value),
                    _ => map.get_mut(&key) == tree.get_mut(&key),
                };
                same && map.len() == tree.len()
                    && map.get(&key) == tree.get(&key)
                    && map.contains_key(&key) == tree.contains_key(&key)
                    && map.iter().eq(tree.iter())
                    && map.keys().eq(tree.keys())
                    && map.values().eq(tree.values())
            })
        }

        fn ids_with_a_common_half_are_distinguished(halves: Vec<u64>) -> bool {
            let id = |high: u64, low: u64| NodeId::from_bytes((u128::from(high) << 64 | u128::from(low)).to_be_bytes());
            let ids: Vec<_> = halves.iter().flat_map(|&half| [id(half, 0), id(0, half), id(half, half)]).collect();
            let mut map = IdMap::default();
            for (i, &id) in ids.iter().enumerate() {
                map.insert(id, i);
            }
            ids.iter().all(|id| map.get(id).is_some_and(|&i| ids[i] == *id))
        }
    }
}
