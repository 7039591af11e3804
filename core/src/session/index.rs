//! Session indexes: the numbers by which datagrams identify their session.

use crate::base::Id;
use crate::crypto::Rng;
use crate::wire::wire;
use alloc::collections::BTreeMap;
use core::net::SocketAddr;

/// Identifies a session at one of its two ends. Each process chooses its own index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SessionIndex(pub(super) u32);

wire! { struct SessionIndex { 0 } }

impl Id for SessionIndex {
    fn bits(self) -> u64 {
        self.0.into()
    }
}

/// What a local index is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IndexUse {
    /// It was sent in a HELLO to this address. Its session does not exist yet.
    Dial(SocketAddr),
    /// It was sent in a REKEY_M1. Its session does not exist yet.
    Rekey,
    /// It belongs to a session in the table.
    Session,
}

/// The local indexes in use.
#[derive(Debug, Default)]
pub(super) struct Indexes(BTreeMap<SessionIndex, IndexUse>);

impl Indexes {
    /// Returns a random index that is not in use.
    pub(super) fn draw(&self, rng: &mut Rng) -> SessionIndex {
        loop {
            // This loop ends: only a small fraction of the 2^32 indexes is in use (`max_sessions` is at most
            // 65,536).
            let index = SessionIndex(rng.u32());
            if !self.0.contains_key(&index) {
                return index;
            }
        }
    }

    pub(super) fn take(&mut self, index: SessionIndex, purpose: IndexUse) {
        let old = self.0.insert(index, purpose);
        debug_assert_eq!(old, None);
    }

    pub(super) fn release(&mut self, index: SessionIndex, purpose: IndexUse) {
        let old = self.0.remove(&index);
        debug_assert_eq!(old, Some(purpose));
    }

    /// Returns the address to which this index was sent in a HELLO.
    pub(super) fn dialled(&self, index: SessionIndex) -> Option<SocketAddr> {
        match self.0.get(&index)? {
            IndexUse::Dial(addr) => Some(*addr),
            IndexUse::Rekey | IndexUse::Session => None,
        }
    }

    /// Returns the number of indexes whose session does not exist yet.
    pub(super) fn reserved(&self) -> usize {
        self.0
            .values()
            .filter(|&&purpose| purpose != IndexUse::Session)
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::Stream;

    #[test]
    fn index_is_not_drawn_again_while_in_use() {
        let draw = |indexes: &Indexes| indexes.draw(&mut Rng::new(&[1; 32], Stream::Session));
        let mut indexes = Indexes::default();
        let first = draw(&indexes);
        indexes.take(first, IndexUse::Rekey);
        assert_ne!(draw(&indexes), first);
        assert_eq!(indexes.dialled(first), None);
        indexes.release(first, IndexUse::Rekey);
        assert_eq!(draw(&indexes), first);
    }
}
