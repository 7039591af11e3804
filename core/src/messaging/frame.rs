//! The bodies of the messaging frames.

use super::numbers::{Epoch, Generation, Sequence};
use crate::outbox::BadFrame;
use crate::wire::Tagged as _;
use crate::wire::kind::{DATA, REQUEST, RESPONSE};
use crate::wire::{Output, Reader, Wire, put_flags, read_flags, wire};
use alloc::vec::Vec;

/// Maximum payload of a fragment in bytes. A full fragment leaves room for an acknowledgement in the same datagram.
pub(super) const MAX_FRAGMENT: usize = 1100;
/// Maximum number of ranges in one acknowledgement.
pub(super) const MAX_RANGES: usize = 128;

/// One of the two sequences of a channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LaneId {
    /// Messages and requests, delivered in order.
    Ordered,
    /// Replies, delivered as soon as they are complete.
    Unordered,
}

impl LaneId {
    pub(super) const ALL: [Self; 2] = [Self::Ordered, Self::Unordered];
}

wire! { enum LaneId { 0 = Ordered, 1 = Unordered } }

/// Result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyStatus {
    /// The frame carries the reply.
    Ok,
    /// There was a reply, but no room to keep it.
    Lost,
}

wire! { enum ReplyStatus { 0 = Ok, 1 = Lost } }

/// The kind of a message, with the fields that only its first fragment carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Head {
    Data,
    Request {
        /// How long the sender still waits for the reply, in milliseconds.
        remaining: u32,
    },
    Response {
        /// Epoch and sequence number of the request's first fragment.
        epoch: Epoch,
        sequence: Sequence,
        status: ReplyStatus,
    },
}

// The number of a head is the type of its frame.
wire! { enum Head {
    DATA = Data,
    REQUEST = Request { remaining },
    RESPONSE = Response {
        epoch,
        sequence,
        status,
    },
} }

impl Head {
    pub(super) const fn lane(self) -> LaneId {
        match self {
            Self::Data | Self::Request { .. } => LaneId::Ordered,
            Self::Response { .. } => LaneId::Unordered,
        }
    }
}

/// The start of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Begin {
    pub(super) head: Head,
    /// Size of the whole message in bytes.
    pub(super) total: u32,
}

/// A fragment of a message: the body of DATA, REQUEST and RESPONSE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fragment<'a> {
    pub(super) kind: u8,
    pub(super) epoch: Epoch,
    pub(super) sequence: Sequence,
    pub(super) begin: Option<Begin>,
    pub(super) end: bool,
    pub(super) payload: &'a [u8],
}

impl<'a> Fragment<'a> {
    pub(super) fn decode(kind: u8, body: &'a [u8]) -> Result<Self, BadFrame> {
        Self::read(kind, Reader::new(body)).ok_or(BadFrame)
    }

    fn read(kind: u8, mut reader: Reader<'a>) -> Option<Self> {
        let epoch = Epoch::read(&mut reader)?;
        let sequence = Sequence::read(&mut reader)?;
        let [begins, end] = read_flags(&mut reader)?;
        let mut begin = None;
        if begins {
            let head = Head::read_fields(kind, &mut reader)?;
            let announced = if end { None } else { Some(reader.u32()?) };
            let payload_len = u32::try_from(reader.rest().len()).ok()?;
            if announced.is_some_and(|total| total <= payload_len) {
                return None;
            }
            let total = announced.unwrap_or(payload_len);
            begin = Some(Begin { head, total });
        }
        let payload = reader.rest();
        // Only a message of a single fragment may have an empty payload.
        let invalid = payload.is_empty() && !(end && begin.is_some());
        (!invalid).then_some(Self {
            kind,
            epoch,
            sequence,
            begin,
            end,
            payload,
        })
    }

    pub(super) fn put(&self, out: &mut impl Output) {
        (self.epoch, self.sequence).put(out);
        put_flags([self.begin.is_some(), self.end], out);
        if let Some(Begin { head, total }) = &self.begin {
            head.put_fields(out);
            // The payload of a single fragment shows the size.
            if !self.end {
                total.put(out);
            }
        }
        out.bytes(self.payload);
    }

    /// Returns the number of bytes that `put` writes.
    pub(super) fn wire_len(&self) -> usize {
        let mut len = 0_usize;
        self.put(&mut len);
        len
    }
}

/// An acknowledgement (RFC 9260, section 3.3.4). Every fragment below `cumulative` is in the application's queue, or
/// in the message being assembled for it. `ranges` has the fragments that were received behind gaps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ack {
    pub(super) lane: LaneId,
    pub(super) epoch: Epoch,
    pub(super) cumulative: Sequence,
    /// Sent only for the ordered lane.
    pub(super) room: Room,
    pub(super) ranges: Ranges,
}

/// Free room in the queue for the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Room {
    /// The sender has to wait until an acknowledgement without this flag arrives.
    pub(super) busy: bool,
    pub(super) messages: u16,
    pub(super) bytes: u32,
}

wire! { struct Room { busy, messages, bytes } }

impl Room {
    pub(super) const UNLIMITED: Self = Self {
        busy: false,
        messages: u16::MAX,
        bytes: u32::MAX,
    };
}

/// Fragments received behind gaps, as pairs of a gap and a length.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct Ranges(Vec<(u16, u16)>);

impl Ranges {
    /// Appends a range. Returns `false` if there is no room for it.
    pub(super) fn push(&mut self, gap: u16, len: u16) -> bool {
        let fits = self.0.len() < MAX_RANGES;
        self.0.extend(fits.then_some((gap, len)));
        fits
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u16, u16)> + '_ {
        self.0.iter().copied()
    }
}

impl Wire for Ack {
    fn put(&self, out: &mut impl Output) {
        self.lane.put(out);
        (self.epoch, self.cumulative).put(out);
        if self.lane == LaneId::Ordered {
            self.room.put(out);
        }
        self.ranges.iter().for_each(|range| range.put(out));
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let lane = LaneId::read(reader)?;
        let mut ack = Self {
            lane,
            epoch: Epoch::read(reader)?,
            cumulative: Sequence::read(reader)?,
            room: match lane {
                LaneId::Ordered => Room::read(reader)?,
                LaneId::Unordered => Room::UNLIMITED,
            },
            ranges: Ranges::default(),
        };
        while !reader.is_empty() {
            if !ack.ranges.push(reader.u16()?, reader.u16()?) {
                return None;
            }
        }
        Some(ack)
    }
}

/// OPEN: the sender requests an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Open {
    pub(super) generation: Generation,
}

wire! { struct Open { generation } }

/// OPENED: the receiver's epoch for a generation of the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Opened {
    pub(super) generation: Generation,
    pub(super) epoch: Epoch,
}

wire! { struct Opened { generation, epoch } }

/// STALE: the receiver does not know this epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stale {
    pub(super) epoch: Epoch,
}

wire! { struct Stale { epoch } }

/// REFUSED: the message whose first fragment has this number is larger than the receiver's `max_message_size`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Refused {
    pub(super) lane: LaneId,
    pub(super) epoch: Epoch,
    pub(super) sequence: Sequence,
}

wire! { struct Refused { lane, epoch, sequence } }

/// LOST: messages from the sender to the receiver were lost. Also the acknowledgement of such a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lost {
    pub(super) acknowledged: bool,
    /// Rises with every reported loss.
    pub(super) number: Generation,
}

wire! { struct Lost { acknowledged, number } }

/// SKIP: the sender gave up the missing fragments below `to` (RFC 3758, FORWARD TSN).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Skip {
    pub(super) lane: LaneId,
    pub(super) epoch: Epoch,
    pub(super) to: Sequence,
}

wire! { struct Skip { lane, epoch, to } }
