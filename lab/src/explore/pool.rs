//! Interning: stores each value once, and refers to it by index.

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use std::hash::{BuildHasher as _, Hash};

/// Uses a fixed seed, so that a search depends only on its config.
const HASHER: FixedState = FixedState::with_seed(0);

fn hash<T: Hash>(value: &T) -> u64 {
    HASHER.hash_one(value)
}

/// The values seen so far, indexed in insertion order. The hash is only used for lookup, so equal indexes
/// always mean equal values.
#[derive(Debug)]
pub(super) struct Pool<T> {
    values: Vec<T>,
    /// Never iterated.
    indexes: HashTable<u32>,
}

impl<T> Default for Pool<T> {
    fn default() -> Self {
        Self {
            values: Vec::new(),
            indexes: HashTable::new(),
        }
    }
}

impl<T: Hash + Eq> Pool<T> {
    /// Returns a value's index, adding the value if it is new.
    pub(super) fn intern(&mut self, value: T) -> u32 {
        let Self { values, indexes } = self;
        let hashed = hash(&value);
        let entry = indexes.entry(
            hashed,
            |&index| values[index as usize] == value,
            |&index| hash(&values[index as usize]),
        );
        match entry {
            Entry::Occupied(index) => *index.get(),
            Entry::Vacant(vacant) => {
                let index = u32::try_from(values.len()).expect("fewer than 2^32 values fit in memory");
                vacant.insert(index);
                values.push(value);
                index
            }
        }
    }

    pub(super) fn get(&self, number: u32) -> &T {
        &self.values[number as usize]
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }
}

/// Memoizes a pure function.
#[derive(Debug)]
pub(super) struct Memo<K>(HashTable<(K, u32)>);

impl<K> Default for Memo<K> {
    fn default() -> Self {
        Self(HashTable::new())
    }
}

impl<K: Hash + Eq> Memo<K> {
    pub(super) fn get(&self, key: &K) -> Option<u32> {
        let entry = self.0.find(hash(key), |(stored, _)| stored == key);
        entry.map(|&(_, value)| value)
    }

    /// Stores the result for arguments that aren't cached yet.
    pub(super) fn insert(&mut self, key: K, value: u32) {
        self.0
            .insert_unique(hash(&key), (key, value), |(key, _)| hash(key));
    }
}
