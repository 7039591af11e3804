//! A snapshot that a follower receives in pieces.

use crate::base::GroupId;
use crate::raft::entry::{Index, Position};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use bytes::Bytes;

/// Maximum size of a snapshot that a replica accepts, in bytes.
const MAX_SNAPSHOT: u32 = 16 << 20;
/// Maximum number of snapshot pieces buffered out of order.
const MAX_OUT_OF_ORDER: usize = 512;

/// A partly received snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct IncomingSnapshot {
    last: Position,
    total: u32,
    /// The contiguous bytes received from the start.
    data: Vec<u8>,
    /// Pieces that arrived after a gap, by offset.
    out_of_order: BTreeMap<u32, Bytes>,
}

/// The snapshot through which a replica without a group will join one, once it is complete.
///
/// Pieces from two groups must never be combined, because neither group decided on the resulting state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FirstSnapshot {
    pub(super) group: GroupId,
    pub(super) snapshot: IncomingSnapshot,
}

impl IncomingSnapshot {
    const fn new(last: Position, total: u32) -> Self {
        Self {
            last,
            total,
            data: Vec::new(),
            out_of_order: BTreeMap::new(),
        }
    }

    /// Returns whether the snapshot is of no use to a replica with this commit index.
    pub(super) const fn is_covered_by(&self, commit: Index) -> bool {
        self.last.index <= commit
    }

    /// Adds a piece. Returns the number of contiguous bytes received.
    fn add(&mut self, offset: u32, data: &Bytes) -> u32 {
        let received = self.data.len() as u32;
        let fits = offset as usize + data.len() <= self.total as usize;

        // The next piece in order is accepted even if the buffer is full, so that the transfer can't get
        // stuck.
        let has_room = offset == received || self.out_of_order.len() < MAX_OUT_OF_ORDER;
        if offset >= received && fits && !data.is_empty() && has_room {
            self.out_of_order.insert(offset, data.clone());
        }

        // The piece may have closed a gap.
        while let Some(piece) = self.out_of_order.remove(&(self.data.len() as u32)) {
            self.data.extend_from_slice(&piece);
        }

        debug_assert!(self.data.len() <= self.total as usize);
        self.data.len() as u32
    }

    fn is_complete(&self) -> bool {
        self.data.len() == self.total as usize
    }
}

/// Adds a piece to the snapshot that ends at `last`. Returns the number of contiguous bytes received.
pub(super) fn add_piece(
    incoming: &mut Option<IncomingSnapshot>,
    last: Position,
    offset: u32,
    total: u32,
    data: &Bytes,
) -> u32 {
    if total > MAX_SNAPSHOT {
        return 0;
    }

    // A piece of a different snapshot discards what has been received so far.
    let snapshot = match incoming {
        Some(current) if current.last == last && current.total == total => current,
        _ => incoming.insert(IncomingSnapshot::new(last, total)),
    };
    snapshot.add(offset, data)
}

/// Takes the snapshot if all its pieces have arrived.
pub(super) fn take_complete(incoming: &mut Option<IncomingSnapshot>) -> Option<Bytes> {
    incoming
        .take_if(|incoming| incoming.is_complete())
        .map(|incoming| incoming.data.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piece_is_stored_only_when_snapshot_is_within_limit() {
        let piece = Bytes::from_static(b"piece");
        for (total, received) in [(MAX_SNAPSHOT, 5), (MAX_SNAPSHOT + 1, 0), (u32::MAX, 0)] {
            let mut incoming = None;
            assert_eq!(
                add_piece(&mut incoming, Position::default(), 0, total, &piece),
                received
            );
            assert_eq!(incoming.is_some(), received > 0, "of {total} bytes");
        }
    }
}
