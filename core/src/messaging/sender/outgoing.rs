//! The messages of one lane, from their submission until they are acknowledged.

use crate::base::{FairQueue, Instant, RisingMap, RisingSet, Turn};
use crate::event::MessageId;
use crate::messaging::frame::{Begin, EncodedAnswer, Fragment, Head, MAX_FRAGMENT, NoRoom, STATUS_OK};
use crate::messaging::numbers::{Epoch, Flow, Sequence, Ticket};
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
    /// Each transmission of a message or request carries the time remaining until this deadline.
    pub(in crate::messaging) deadline: Instant,
    /// `None` for a message that takes no turns: a notice, which overtakes all flows, or an entry of a stream,
    /// which has had its turn already.
    pub(in crate::messaging) flow: Option<Flow>,
}

impl Outgoing {
    /// Creates a message that has no topic, deadline or flow.
    pub(in crate::messaging) const fn new(head: Head, payload: Bytes) -> Self {
        Self {
            head,
            parts: [Bytes::new(), Bytes::new(), payload],
            deadline: Instant::FAR_FUTURE,
            flow: None,
        }
    }

    /// Creates the answer to the call `id`. Only a reply takes turns in its call's flow. Confirmations and
    /// errors are small, and free room at their caller.
    pub(in crate::messaging) fn response(id: MessageId, flow: Option<Flow>, answer: EncodedAnswer) -> Self {
        let EncodedAnswer { status, payload } = answer;
        let is_reply = status == STATUS_OK && !payload.is_empty();
        Self {
            flow: flow.filter(|_| is_reply),
            ..Self::new(Head::Response { id, status }, payload)
        }
    }

    pub(in crate::messaging) fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Writes the fragment that carries this byte range of the message.
    pub(super) fn write(
        &self,
        now: Instant,
        epoch: Epoch,
        sequence: Sequence,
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

        // Measure the frame first, to avoid copying a payload that does not fit.
        let mut len = bytes.len();
        fields.put(&mut len);
        if writer.room().is_none_or(|room| len > room) {
            return Err(NoRoom);
        }

        let fits = writer.frame(fields.kind, |buf| {
            fields.put(buf);

            // The range can span the topic, the key and the payload.
            let mut start = 0;
            for part in &self.parts {
                let within = |offset: usize| offset.saturating_sub(start).min(part.len());
                buf.extend_from_slice(&part[within(bytes.start)..within(bytes.end)]);
                start += part.len();
            }
        });
        if fits { Ok(()) } else { Err(NoRoom) }
    }
}

#[derive(Debug)]
pub(super) struct StoredMessage {
    pub(super) message: Outgoing,
    /// The sequence number of its first fragment, once it has started.
    pub(super) first: Option<Sequence>,
    /// Its place in [`Waiting::flows`], if it has a flow.
    turn: Option<Turn<Ticket>>,
}

/// The messages of a lane that have not started.
#[derive(Debug, Default)]
struct Waiting {
    /// The messages without a flow, which go first.
    urgent: RisingSet<Ticket>,
    flows: FairQueue<Flow, Ticket>,
}

impl Waiting {
    fn len(&self) -> usize {
        self.urgent.len() + self.flows.len()
    }

    fn first(&self) -> Option<Ticket> {
        self.urgent.first().or_else(|| Some(self.flows.first()?.item))
    }

    fn push(&mut self, ticket: Ticket, message: &Outgoing) -> Option<Turn<Ticket>> {
        let Some(flow) = message.flow else {
            self.urgent.insert(ticket);
            return None;
        };
        Some(self.flows.push(flow, ticket, message.len()))
    }

    fn remove(&mut self, ticket: Ticket, turn: Option<Turn<Ticket>>) {
        if let Some(turn) = turn {
            self.flows.remove(turn);
        } else {
            self.urgent.remove(&ticket);
        }
    }
}

/// A message that has started, but is not sent yet.
#[derive(Clone, Copy, Debug)]
struct Sending {
    ticket: Ticket,
    /// The number of bytes sent so far.
    offset: usize,
}

/// The next fragment to be transmitted for the first time.
pub(super) struct NextFragment<'a> {
    pub(super) ticket: Ticket,
    pub(super) message: &'a Outgoing,
    /// The part of the message that the fragment carries.
    pub(super) bytes: Range<usize>,
}

/// The messages of one lane. A message *starts* with its first fragment, and is *sent* with its last
/// fragment.
#[derive(Debug, Default)]
pub(super) struct Messages {
    stored: RisingMap<Ticket, StoredMessage>,
    waiting: Waiting,
    sending: Option<Sending>,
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

    /// Returns the number of started messages.
    pub(super) fn started(&self) -> usize {
        self.stored.len() - self.waiting.len()
    }

    /// Returns the size of the started messages, in bytes.
    pub(super) const fn started_bytes(&self) -> usize {
        self.started_bytes
    }

    pub(super) fn push(&mut self, ticket: Ticket, message: Outgoing) {
        self.bytes += message.len();
        let turn = self.waiting.push(ticket, &message);
        self.stored.insert(
            ticket,
            StoredMessage {
                message,
                first: None,
                turn,
            },
        );
    }

    pub(super) fn get(&self, ticket: Ticket) -> Option<&StoredMessage> {
        self.stored.get(&ticket)
    }

    /// Returns whether a message is stored and its last fragment has never been sent.
    pub(super) fn is_unsent(&self, ticket: Ticket) -> bool {
        let is_waiting = self.get(ticket).is_some_and(|stored| stored.first.is_none());
        is_waiting || self.sending.is_some_and(|sending| sending.ticket == ticket)
    }

    /// Returns the next new fragment. A message that has started is finished before another one starts.
    pub(super) fn next_fragment(&self) -> Option<NextFragment<'_>> {
        let Sending { ticket, offset } = match self.sending {
            Some(sending) => sending,
            None => Sending {
                ticket: self.waiting.first()?,
                offset: 0,
            },
        };

        let message = &self.get(ticket)?.message;
        let end = message.len().min(offset + MAX_FRAGMENT);
        Some(NextFragment {
            ticket,
            message,
            bytes: offset..end,
        })
    }

    /// Records the transmission of the fragment from `next_fragment`. Returns whether it was the last
    /// fragment.
    pub(super) fn on_fragment_sent(&mut self, ticket: Ticket, sequence: Sequence, end: usize) -> bool {
        let Some(StoredMessage { message, first, turn }) = self.stored.get_mut(&ticket) else {
            return false;
        };

        if first.is_none() {
            *first = Some(sequence);
            self.waiting.remove(ticket, *turn);
            self.started_bytes += message.len();
        }

        let is_last = end >= message.len();
        self.sending = if is_last {
            None
        } else {
            Some(Sending { ticket, offset: end })
        };
        is_last
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<StoredMessage> {
        let stored = self.stored.remove(&ticket)?;

        self.bytes -= stored.message.len();
        match stored.first {
            Some(_) => self.started_bytes -= stored.message.len(),
            None => self.waiting.remove(ticket, stored.turn),
        }
        self.sending.take_if(|sending| sending.ticket == ticket);

        debug_assert!(!self.stored.is_empty() || self.bytes + self.started_bytes == 0);
        Some(stored)
    }

    /// Resets the messages so that they start again in a new epoch.
    ///
    /// Messages and requests that were completely sent are removed, because the peer may have delivered them.
    /// Answers and notices do no harm if they arrive twice, and values are numbered.
    pub(super) fn restart(&mut self) {
        let tickets: Vec<Ticket> = self.stored.keys().copied().collect();
        for ticket in tickets {
            let is_unsent = self.is_unsent(ticket);
            if let Some(StoredMessage { message, .. }) = self.remove(ticket)
                && (is_unsent || message.head.call().is_none())
            {
                self.push(ticket, message);
            }
        }
    }
}
