//! The values that this node has received for its subscriptions, until the application reads them.

use super::Shared;
use super::slot::{OpKey, lock};
use crate::error::MessageError;
use crate::sync::Mutex;
use bytes::Bytes;
use quorate_core::{MessageId, NewMessage};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Poll, Waker};

/// All streams together have room for this many full streams.
const STREAMS: usize = 8;

#[derive(Debug, Default)]
struct Buffer {
    values: VecDeque<Bytes>,
    bytes: usize,
    /// The error that follows the values.
    end: Option<MessageError>,
    waker: Option<Waker>,
}

#[derive(Debug, Default)]
struct Buffers {
    by_id: BTreeMap<MessageId, Buffer>,
    bytes: usize,
}

const fn cost(value: &Bytes) -> usize {
    value.len() + NewMessage::VALUE_OVERHEAD
}

impl Buffers {
    /// Drops the values of the largest streams, until at most `limit` bytes remain. That includes streams that have ended,
    /// because a subscriber may never read again. Returns the streams that were open.
    fn drop_largest(&mut self, limit: usize, wakers: &mut Vec<Waker>) -> Vec<MessageId> {
        let mut largest = Vec::from_iter(&mut self.by_id);
        largest.sort_unstable_by_key(|(id, buffer)| (buffer.bytes, **id));
        let mut ended = Vec::new();
        while self.bytes > limit
            && let Some((&id, buffer)) = largest.pop()
        {
            self.bytes -= std::mem::take(&mut buffer.bytes);
            buffer.values = VecDeque::new();
            wakers.extend(buffer.waker.take());
            if buffer.end.replace(MessageError::TooSlow).is_none() {
                ended.push(id);
            }
        }
        ended
    }
}

/// The driver's end of the buffers of all subscriptions. If it is dropped, they end with [`MessageError::Closed`].
#[derive(Debug)]
pub(crate) struct Unread {
    shared: Arc<Shared>,
    buffers: Arc<Mutex<Buffers>>,
    /// The limit for the unread values of one stream.
    stream_bytes: usize,
    too_slow: u64,
}

impl Unread {
    pub(crate) fn new(shared: Arc<Shared>, stream_bytes: usize) -> Self {
        Self {
            shared,
            buffers: Arc::default(),
            stream_bytes,
            too_slow: 0,
        }
    }

    pub(crate) fn open(&self, id: MessageId) -> Values {
        lock(&self.buffers).by_id.insert(id, Buffer::default());
        Values {
            shared: Arc::clone(&self.shared),
            buffers: Arc::clone(&self.buffers),
            id,
        }
    }

    /// Adds a value to its stream. Returns the streams that have ended for lack of room, which the node has to cancel.
    pub(crate) fn push(&mut self, id: MessageId, value: Bytes) -> Vec<MessageId> {
        let mut buffers = lock(&self.buffers);
        let Buffers { by_id, bytes } = &mut *buffers;
        let Some(buffer) = by_id.get_mut(&id).filter(|buffer| buffer.end.is_none()) else {
            return Vec::new();
        };
        let (waker, mut other_wakers, mut ended) = (buffer.waker.take(), Vec::new(), Vec::new());
        if buffer.bytes >= self.stream_bytes {
            buffer.end = Some(MessageError::TooSlow);
            ended.push(id);
        } else {
            buffer.bytes += cost(&value);
            *bytes += cost(&value);
            buffer.values.push_back(value);
        }
        let limit = self.stream_bytes.saturating_mul(STREAMS);
        if *bytes > limit {
            // Room for many values is freed at once, so that the search is rare.
            ended.extend(buffers.drop_largest(limit - self.stream_bytes, &mut other_wakers));
        }
        drop(buffers);
        waker.into_iter().chain(other_wakers).for_each(Waker::wake);
        self.too_slow += ended.len() as u64;
        ended
    }

    /// Ends a stream after its values, unless it has ended.
    pub(crate) fn end(&self, id: MessageId, error: MessageError) {
        let waker = lock(&self.buffers).by_id.get_mut(&id).and_then(|buffer| {
            buffer.end.get_or_insert(error);
            buffer.waker.take()
        });
        waker.into_iter().for_each(Waker::wake);
    }

    /// Returns the number of streams that have ended for lack of room.
    pub(crate) const fn too_slow(&self) -> u64 {
        self.too_slow
    }

    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn len(&self) -> usize {
        lock(&self.buffers).by_id.len()
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        let ids = Vec::from_iter(lock(&self.buffers).by_id.keys().copied());
        for id in ids {
            self.end(id, MessageError::Closed);
        }
    }
}

/// The values of one subscription after its first value. Dropping it cancels the subscription.
#[derive(Debug)]
pub(crate) struct Values {
    shared: Arc<Shared>,
    buffers: Arc<Mutex<Buffers>>,
    id: MessageId,
}

impl Values {
    /// Returns the next value, or the end of the stream.
    pub(crate) fn poll_next(&self, waker: &Waker) -> Poll<Result<Bytes, MessageError>> {
        let mut buffers = lock(&self.buffers);
        let Buffers { by_id, bytes } = &mut *buffers;
        let Some(buffer) = by_id.get_mut(&self.id) else {
            return Poll::Ready(Err(MessageError::Closed));
        };
        if let Some(value) = buffer.values.pop_front() {
            buffer.bytes -= cost(&value);
            *bytes -= cost(&value);
            return Poll::Ready(Ok(value));
        }
        // A quiet stream keeps no buffer from an earlier burst.
        buffer.values.shrink_to(4);
        buffer.waker = Some(waker.clone());
        buffer
            .end
            .clone()
            .map_or(Poll::Pending, |error| Poll::Ready(Err(error)))
    }
}

impl Drop for Values {
    fn drop(&mut self) {
        let mut buffers = lock(&self.buffers);
        let Some(buffer) = buffers.by_id.remove(&self.id) else {
            return;
        };
        buffers.bytes -= buffer.bytes;
        drop(buffers);
        if buffer.end.is_none() {
            self.shared.cancel(OpKey::Message(self.id));
        }
    }
}
