//! An outgoing message, and the frames of its fragments.

use super::broadcasts::Owner;
use super::frame::{Begin, Fragment, Head};
use super::lane::Sent;
use super::numbers::{Epoch, Sequence, Ticket};
use crate::base::Instant;
use crate::wire::Tagged as _;
use crate::wire::{FrameWriter, Wire};
use alloc::collections::BTreeMap;
use bytes::Bytes;

/// The datagram has no room for the next frame.
#[derive(Debug)]
pub(super) struct NoRoom;

pub(super) fn write_frame(writer: &mut FrameWriter<'_>, kind: u8, body: &impl Wire) -> Result<(), NoRoom> {
    writer
        .frame(kind, |buf| body.put(buf))
        .then_some(())
        .ok_or(NoRoom)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No fragment was sent.
    Waiting,
    /// Fragments were sent, beginning with number `first`. Together they carry `offset` bytes. `all_sent` is set once
    /// the last one was sent.
    Started {
        first: Sequence,
        offset: usize,
        all_sent: bool,
    },
    /// The request is completely acknowledged and waits for its reply.
    AwaitingReply { first: Sequence },
}

#[derive(Debug)]
pub(super) struct Outgoing {
    /// The command that waits for the outcome. `None` for replies, and for messages that were cancelled or answered
    /// early.
    pub(super) owner: Option<Owner>,
    pub(super) head: Head,
    pub(super) payload: Bytes,
    pub(super) deadline: Instant,
    pub(super) phase: Phase,
}

impl Outgoing {
    /// Returns the number of payload bytes in the fragments that were sent.
    pub(super) const fn sent_bytes(&self) -> usize {
        match self.phase {
            Phase::Started { offset, .. } => offset,
            Phase::Waiting | Phase::AwaitingReply { .. } => 0,
        }
    }

    /// Returns the sequence number of the first fragment, once it was sent.
    pub(super) const fn first(&self) -> Option<Sequence> {
        match self.phase {
            Phase::Started { first, .. } | Phase::AwaitingReply { first } => Some(first),
            Phase::Waiting => None,
        }
    }

    /// Writes the fragment with `len` bytes at `offset`.
    pub(super) fn write(
        &self,
        now: Instant,
        epoch: Epoch,
        sequence: Sequence,
        (offset, len): (usize, usize),
        last: bool,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        let head = match self.head {
            Head::Request { .. } => Head::Request {
                remaining: u32::try_from((self.deadline - now).as_millis()).unwrap_or(u32::MAX),
            },
            head => head,
        };
        let fragment = Fragment {
            kind: self.head.tag(),
            epoch,
            sequence,
            begin: (offset == 0).then_some(Begin {
                head,
                // Messages have at most 16 MiB.
                total: u32::try_from(self.payload.len()).unwrap_or(u32::MAX),
            }),
            end: last,
            payload: self.payload.get(offset..offset + len).unwrap_or_default(),
        };
        if writer.room().is_none_or(|room| room < fragment.wire_len()) {
            return Err(NoRoom);
        }
        if writer.frame(fragment.kind, |buf| fragment.put(buf)) {
            Ok(())
        } else {
            Err(NoRoom)
        }
    }
}

/// Writes a fragment again.
pub(super) fn write_fragment(
    outgoing: &BTreeMap<Ticket, Outgoing>,
    now: Instant,
    epoch: Epoch,
    sequence: Sequence,
    sent: &Sent,
    writer: &mut FrameWriter<'_>,
) -> Result<(), NoRoom> {
    match outgoing.get(&sent.ticket) {
        Some(message) => message.write(now, epoch, sequence, (sent.offset, sent.len), sent.last, writer),
        // The message was removed, and its fragments with it: there is nothing to send.
        None => Ok(()),
    }
}
