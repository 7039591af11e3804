//! Encoding of consensus messages, and of Raft's decisions in snapshots (docs/design/wire.md).
//!
//! Decoding checks all bounds and accepts only one encoding of each value: replicas in order, at most
//! [`MAX_SEATS`] of them, and numbers below 2^62. It allocates no more than the frame holds: at most 15
//! replicas in a list, at most one entry for each [`ENTRY_HEADER_LEN`] bytes, and at most one frame of a
//! snapshot.

#[cfg(test)]
mod tests;

use super::decisions::Decisions;
use super::entry::{Bootstrap, Command, Entry, Founders, Position};
use super::message::{Envelope, Message};
use super::seats::{SeatChange, Seats};
use crate::base::{GroupId, NodeId, RaftId};
use crate::config::MAX_CLUSTER_SIZE;
use crate::wire::kind::*;
use crate::wire::{MAX_FRAME_BODY, Output, Reader, Tagged, Wire, number, wire};
use alloc::sync::Arc;
use alloc::vec::Vec;
use bytes::Bytes;

/// Maximum number of seats.
const MAX_SEATS: usize = MAX_CLUSTER_SIZE as usize;

const RAFT_ID_LEN: usize = 20;
const GROUP_LEN: usize = RAFT_ID_LEN + 8;
/// Length of the envelope that precedes the message: group, sender's generation and addressee's generation.
const HEADER_LEN: usize = GROUP_LEN + 4 + 4;
/// Length of the term and the type of an entry, in bytes.
const ENTRY_HEADER_LEN: usize = 8 + 1;
/// Length of an APPEND without entries, in bytes.
const APPEND_LEN: usize = HEADER_LEN + 8 + 16 + 8 + 8 + 1;
/// Length of a SNAPSHOT without data, in bytes.
const SNAPSHOT_LEN: usize = HEADER_LEN + 8 + 16 + 4 + 4 + 8 + 2;

/// Maximum length of all entries in a message, in bytes.
pub(super) const MAX_ENTRY_BYTES: usize = 1000;
/// Maximum length of an application entry, in bytes.
pub(crate) const MAX_DATA_BYTES: usize = MAX_ENTRY_BYTES - ENTRY_HEADER_LEN - 2;
/// Maximum length of a snapshot piece in a message, in bytes.
pub(super) const MAX_PIECE_BYTES: usize = 1024;

// A larger message would not fit into a frame, so it would never arrive.
const _: () = assert!(APPEND_LEN + MAX_ENTRY_BYTES <= MAX_FRAME_BODY);
const _: () = assert!(SNAPSHOT_LEN + MAX_PIECE_BYTES <= MAX_FRAME_BODY);
// Raft's largest entry is a `Bootstrap` with all seats. An entry above the limit would never be sent.
const _: () = assert!(ENTRY_HEADER_LEN + GROUP_LEN + 8 + 2 + MAX_SEATS * RAFT_ID_LEN <= MAX_ENTRY_BYTES);

/// An 8-bit count and the entries.
mod entries {
    use super::*;

    pub(super) fn put(entries: &[Entry], out: &mut impl Output) {
        // `Log::slice` bounds the number of entries.
        out.bytes(&[entries.len() as u8]);
        for entry in entries {
            entry.put(out);
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Vec<Entry>> {
        let count = usize::from(reader.u8()?);
        let mut entries = Vec::with_capacity(count.min(MAX_ENTRY_BYTES / ENTRY_HEADER_LEN));
        for _ in 0..count {
            entries.push(Entry::read(reader)?);
        }
        Some(entries)
    }
}

/// A piece of a snapshot, with its length in 16 bits.
mod piece {
    use super::*;

    pub(super) fn put(data: &Bytes, out: &mut impl Output) {
        // `MAX_PIECE_BYTES` bounds the length.
        (data.len() as u16).put(out);
        out.bytes(data);
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Bytes> {
        reader.long_bytes().map(Bytes::copy_from_slice)
    }
}

wire! { struct GroupId { creator, attempt: number } }
wire! { struct Position { term: number, index: number } }
wire! { struct Bootstrap { group, token_base, seats, founders } }
wire! { struct Entry { term: number, command } }

// A message's tag doubles as its frame type.
wire! { enum Message {
BOOTSTRAP_REQUEST = BootstrapRequest,
BOOTSTRAP_VOTE = BootstrapVote { floor },
PRE_VOTE = PreVote { term: number, last },
PRE_VOTE_REPLY = PreVoteReply { term: number, granted },
REQUEST_VOTE = RequestVote { term: number, last },
VOTE = Vote { term: number, granted },
APPEND = Append { term: number, prev, commit: number, round: number, entries: entries },
APPEND_REPLY = AppendReply { term: number, index: number, round: number; matched },
SNAPSHOT = Snapshot { term: number, last, round: number, offset, total, data: piece },
SNAPSHOT_REPLY = SnapshotReply { term: number, last, round: number, received },
TIMEOUT_NOW = TimeoutNow { term: number },
MANDATE = Mandate { term: number, left, ceiling },
} }

impl Wire for Founders {
    fn put(&self, out: &mut impl Output) {
        (*self == Self::All).put(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let is_all = bool::read(reader)?;
        Some(if is_all { Self::All } else { Self::Quorum })
    }
}

impl Wire for Command {
    fn put(&self, out: &mut impl Output) {
        match self {
            Self::Bootstrap(bootstrap) => {
                out.bytes(&[1]);
                bootstrap.put(out);
            }
            Self::Noop => out.bytes(&[2]),
            Self::Seat(SeatChange::Fill(raft_id)) => (3_u8, *raft_id).put(out),
            Self::Seat(SeatChange::Empty(raft_id)) => (4_u8, *raft_id).put(out),
            Self::Open => out.bytes(&[5]),
            Self::Data(data) => {
                // `MAX_DATA_BYTES` bounds the length.
                (8_u8, data.len() as u16).put(out);
                out.bytes(data);
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(match reader.u8()? {
            1 => Self::Bootstrap(Wire::read(reader)?),
            2 => Self::Noop,
            3 => Self::Seat(SeatChange::Fill(Wire::read(reader)?)),
            4 => Self::Seat(SeatChange::Empty(Wire::read(reader)?)),
            5 => Self::Open,
            8 => {
                let data = reader.long_bytes()?;
                if data.len() > MAX_DATA_BYTES {
                    return None;
                }
                Self::Data(Arc::from(data))
            }
            // A replica that skipped an unknown entry would diverge from the replicas that apply it.
            _ => return None,
        })
    }
}

/// An 8-bit count, and 1 to `MAX_SEATS` replicas in strictly ascending order.
impl Wire for Seats {
    fn put(&self, out: &mut impl Output) {
        out.bytes(&[self.len() as u8]);
        for seat in self.iter() {
            seat.put(out);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let count = reader.u8()?;
        let seats: Vec<RaftId> = (0..count).map(|_| Wire::read(reader)).collect::<Option<_>>()?;

        // Collecting into `Seats` sorts and deduplicates, which would hide a non-canonical encoding.
        if !(1..=MAX_SEATS).contains(&seats.len()) || !seats.is_sorted_by(|a, b| a < b) {
            return None;
        }
        Some(seats.into_iter().collect())
    }
}

/// Version of the snapshot layout.
const LAYOUT: u8 = 1;

impl Wire for Decisions {
    fn put(&self, out: &mut impl Output) {
        out.bytes(&[LAYOUT]);
        self.bootstrap.put(out);
        self.seats.put(out);
        self.is_open.put(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        if reader.u8()? != LAYOUT {
            return None;
        }

        Some(Self {
            bootstrap: Wire::read(reader)?,
            seats: Wire::read(reader)?,
            is_open: Wire::read(reader)?,
        })
    }
}

/// Appends an envelope as a frame body. The node ids are left out, because the session identifies both nodes.
pub(crate) fn put_envelope(buf: &mut Vec<u8>, envelope: &Envelope<impl Tagged>) {
    envelope.group.put(buf);
    (envelope.from.generation, envelope.to.generation).put(buf);
    envelope.message.put_fields(buf);
}

/// Decodes a frame body sent between two nodes, or returns `None` if it is malformed. Trailing bytes are
/// ignored.
pub(crate) fn read_envelope<M: Tagged>(
    from: NodeId,
    to: NodeId,
    kind: u8,
    body: &[u8],
) -> Option<Envelope<M>> {
    let mut reader = Reader::new(body);
    Some(Envelope {
        group: Wire::read(&mut reader)?,
        from: RaftId {
            node: from,
            generation: reader.u32()?,
        },
        to: RaftId {
            node: to,
            generation: reader.u32()?,
        },
        message: M::read_fields(kind, &mut reader)?,
    })
}
