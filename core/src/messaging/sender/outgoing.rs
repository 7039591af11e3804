//! The messages of one lane, from their submission until they are acknowledged.

use crate::base::{Instant, RisingMap, RisingSet};
use crate::messaging::frame::{Begin, Fragment, Head, MAX_FRAGMENT, NoRoom};
use crate::messaging::numbers::{Epoch, Sequence, Ticket};
use crate::wire::{FrameWriter, Tagged as _};
use alloc::vec::Vec;
use bytes::Bytes;
use core::ops::Range;

/// A message for a lane.
#[derive(Debug)]
pub(in crate::messaging) struct Outgoing {
    pub(in crate::messaging) head: Head,
    /// The topic, the key and the payload, which are sent as one sequence of bytes.
    pub(in crate::messaging) parts: [Bytes; 3],
    /// Each transmission of a message or request carries the time until this deadline.
    pub(in crate::messaging) deadline: Instant,
}

impl Outgoing {
    /// Creates a message without a topic and without a deadline.
    pub(in crate::messaging) const fn new(head: Head, payload: Bytes) -> Self {
        Self {
            head,
            parts: [Bytes::new(), Bytes::new(), payload],
            deadline: Instant::FAR_FUTURE,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Writes the fragment with these bytes of the message.
    pub(super) fn write(
        &self,
        now: Instant,
        (epoch, sequence): (Epoch, Sequence),
        bytes: Range<usize>,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        let head = self.head.with_timeout(self.deadline, now);
        // Messages have at most 16 MiB.
        let total = u32::try_from(self.len()).unwrap_or(u32::MAX);
        let fields = Fragment {
            kind: head.tag(),
            epoch,
            sequence,
            begin: (bytes.start == 0).then_some(Begin { head, total }),
            end: bytes.end == self.len(),
            payload: &[],
        };
        let mut len = bytes.len();
        fields.put(&mut len);
        let write = |buf: &mut Vec<u8>| {
            fields.put(buf);
            let mut start = 0;
            for part in &self.parts {
                let within = |offset: usize| offset.saturating_sub(start).min(part.len());
                buf.extend_from_slice(&part[within(bytes.start)..within(bytes.end)]);
                start += part.len();
            }
        };
        let fits = writer.room().is_some_and(|room| len <= room) && writer.frame(fields.kind, write);
        fits.then_some(()).ok_or(NoRoom)
    }
}

/// The messages of one lane. A message *starts* with its first fragment, and is *sent* with its last fragment.
#[derive(Debug, Default)]
pub(super) struct Messages {
    /// All messages, each with the number of its first fragment once it has started.
    stored: RisingMap<Ticket, (Outgoing, Option<Sequence>)>,
    /// The messages that have not started.
    waiting: RisingSet<Ticket>,
    /// The message that has started and is not sent, and the number of bytes that have left.
    sending: Option<(Ticket, usize)>,
    bytes: usize,
    started_bytes: usize,
}

impl Messages {
    pub(super) fn len(&self) -> usize {
        self.stored.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of started messages, and their bytes.
    pub(super) fn started(&self) -> (usize, usize) {
        (self.stored.len() - self.waiting.len(), self.started_bytes)
    }

    pub(super) fn push(&mut self, ticket: Ticket, message: Outgoing) {
        self.bytes += message.len();
        self.stored.insert(ticket, (message, None));
        self.waiting.insert(ticket);
    }

    pub(super) fn get(&self, ticket: Ticket) -> Option<&(Outgoing, Option<Sequence>)> {
        self.stored.get(&ticket)
    }

    /// Returns whether a message is stored, and its last fragment has never left.
    pub(super) fn is_unsent(&self, ticket: Ticket) -> bool {
        let is_waiting = self.get(ticket).is_some_and(|(_, first)| first.is_none());
        is_waiting || self.sending.is_some_and(|(sending, _)| sending == ticket)
    }

    /// Returns the message of the next new fragment, and the bytes of that fragment.
    pub(super) fn next_fragment(&self) -> Option<(Ticket, &Outgoing, Range<usize>)> {
        let (ticket, offset) = self.sending.or_else(|| Some((self.waiting.first()?, 0)))?;
        let (message, _) = self.get(ticket)?;
        Some((ticket, message, offset..message.len().min(offset + MAX_FRAGMENT)))
    }

    /// Records the transmission of the fragment from `next_fragment`. Returns whether it was the last fragment.
    pub(super) fn on_fragment_sent(&mut self, ticket: Ticket, sequence: Sequence, end: usize) -> bool {
        let Some((message, first)) = self.stored.get_mut(&ticket) else {
            return false;
        };
        if first.is_none() {
            *first = Some(sequence);
            self.waiting.remove(&ticket);
            self.started_bytes += message.len();
        }
        self.sending = (end < message.len()).then_some((ticket, end));
        self.sending.is_none()
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<(Outgoing, Option<Sequence>)> {
        let (message, first) = self.stored.remove(&ticket)?;
        self.bytes -= message.len();
        match first {
            Some(_) => self.started_bytes -= message.len(),
            None => self.waiting.remove(&ticket),
        }
        self.sending.take_if(|(sending, _)| *sending == ticket);
        debug_assert!(!self.stored.is_empty() || self.bytes + self.started_bytes == 0);
        Some((message, first))
    }

    /// Lets the messages start again, for a new epoch. Removes the messages and requests that were sent, because the peer
    /// may have delivered them. Answers and notices do no harm if they arrive twice, and values have numbers.
    pub(super) fn restart(&mut self) {
        for ticket in Vec::from_iter(self.stored.keys().copied()) {
            let is_unsent = self.is_unsent(ticket);
            if let Some((message, _)) = self.remove(ticket)
                && (is_unsent || message.head.call().is_none())
            {
                self.push(ticket, message);
            }
        }
    }
}
