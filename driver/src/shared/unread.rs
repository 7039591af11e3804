//! Buffers the values that this node receives for its subscriptions, until the application reads them.

use super::Shared;
use super::slot::{OpKey, lock};
use crate::error::MessageError;
use crate::sync::Mutex;
use bytes::Bytes;
use quorate_core::{MessageId, NewMessage};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Poll, Waker};

/// The limit for all streams combined, as a multiple of the limit for one stream.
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

/// Returns how many bytes a value counts against the limits.
const fn cost(value: &Bytes) -> usize {
    value.len() + NewMessage::VALUE_OVERHEAD
}

impl Buffers {
    /// Drops the values of the largest streams until at most `limit` bytes remain, and returns those of them
    /// that were still open.
    ///
    /// Streams that have already ended are not spared, because their subscriber may never read again.
    fn drop_largest(&mut self, limit: usize, wakers: &mut Vec<Waker>) -> Vec<MessageId> {
        let mut by_size: Vec<_> = self.by_id.iter_mut().collect();
        by_size.sort_unstable_by_key(|(id, buffer)| (buffer.bytes, **id));

        let mut ended = Vec::new();
        for (&id, buffer) in by_size.into_iter().rev() {
            if self.bytes <= limit {
                break;
            }

            self.bytes -= buffer.bytes;
            buffer.bytes = 0;
            buffer.values = VecDeque::new();
            wakers.extend(buffer.waker.take());

            if buffer.end.is_none() {
                ended.push(id);
            }
            buffer.end = Some(MessageError::TooSlow);
        }
        ended
    }
}

/// The driver's end of all subscription buffers. Dropping it ends them with [`MessageError::Closed`].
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

    /// Creates the buffer for a subscription, and returns its reading end.
    pub(crate) fn open(&self, id: MessageId) -> Values {
        lock(&self.buffers).by_id.insert(id, Buffer::default());
        Values {
            shared: Arc::clone(&self.shared),
            buffers: Arc::clone(&self.buffers),
            id,
        }
    }

    /// Adds a value to its stream. Returns the streams that have ended for lack of room, which the node has
    /// to cancel.
    pub(crate) fn push(&mut self, id: MessageId, value: Bytes) -> Vec<MessageId> {
        let mut buffers = lock(&self.buffers);
        let Buffers { by_id, bytes } = &mut *buffers;
        let Some(buffer) = by_id.get_mut(&id).filter(|buffer| buffer.end.is_none()) else {
            return Vec::new();
        };
        let waker = buffer.waker.take();

        let mut ended = Vec::new();
        if buffer.bytes >= self.stream_bytes {
            buffer.end = Some(MessageError::TooSlow);
            ended.push(id);
        } else {
            buffer.bytes += cost(&value);
            *bytes += cost(&value);
            buffer.values.push_back(value);
        }

        let mut other_wakers = Vec::new();
        let limit = self.stream_bytes.saturating_mul(STREAMS);
        if *bytes > limit {
            // Free a whole stream's worth at once, so that the search for the largest streams is rare.
            ended.extend(buffers.drop_largest(limit - self.stream_bytes, &mut other_wakers));
        }

        // Release the mutex before waking the readers, which need it.
        drop(buffers);
        if let Some(waker) = waker {
            waker.wake();
        }
        for waker in other_wakers {
            waker.wake();
        }

        self.too_slow += ended.len() as u64;
        ended
    }

    /// Ends a stream with `error` after its buffered values, unless it has already ended.
    pub(crate) fn end(&self, id: MessageId, error: MessageError) {
        let mut buffers = lock(&self.buffers);
        let Some(buffer) = buffers.by_id.get_mut(&id) else {
            return;
        };
        buffer.end.get_or_insert(error);

        let waker = buffer.waker.take();
        drop(buffers);
        if let Some(waker) = waker {
            waker.wake();
        }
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
        let ids: Vec<_> = lock(&self.buffers).by_id.keys().copied().collect();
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

        // Do not let a quiet stream hold on to the memory from an earlier burst.
        buffer.values.shrink_to(4);
        buffer.waker = Some(waker.clone());

        match &buffer.end {
            Some(error) => Poll::Ready(Err(error.clone())),
            None => Poll::Pending,
        }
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
