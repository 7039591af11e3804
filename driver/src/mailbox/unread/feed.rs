//! One feed at the subscribers' replica: its shared values, stored once, and a cursor for each subscription.

use crate::error::MessageError;
use crate::sync::replace_waker;
use bytes::Bytes;
use quorate_core::{FeedId, MessageId, NewMessage};
use slab::Slab;
use std::collections::VecDeque;
use std::task::Waker;

/// Returns how many bytes a value counts against the limits.
const fn cost(value: &Bytes) -> usize {
    value.len() + NewMessage::VALUE_OVERHEAD
}

/// The bytes that a mark counts, so that marks without values cannot pile up.
const MARK_COST: usize = NewMessage::VALUE_OVERHEAD;

/// A place in a feed, given as the number of shared values before it.
type Position = u64;

#[derive(Debug)]
struct SharedValue {
    value: Bytes,
    /// The cost of all earlier values in the feed, including those that have been dropped.
    offset: u64,
    /// The number of readers for which this is the next value.
    cursors: usize,
}

/// The shared values from the one that the slowest reader needs next.
#[derive(Debug, Default)]
struct Log {
    values: VecDeque<SharedValue>,
    /// The position of the first of `values`.
    start: Position,
    /// The offset of the next new value.
    end_offset: u64,
    /// The number of readers that have read all values.
    cursors_at_end: usize,
}

impl Log {
    fn end(&self) -> Position {
        self.start + self.values.len() as u64
    }

    fn get(&self, position: Position) -> Option<&SharedValue> {
        self.values.get((position - self.start) as usize)
    }

    fn cursors_at(&mut self, position: Position) -> &mut usize {
        match self.values.get_mut((position - self.start) as usize) {
            Some(shared) => &mut shared.cursors,
            None => &mut self.cursors_at_end,
        }
    }

    /// Returns the cost of the values from a position on.
    fn bytes_from(&self, position: Position) -> usize {
        self.get(position)
            .map_or(0, |shared| (self.end_offset - shared.offset) as usize)
    }

    fn push(&mut self, value: Bytes) {
        let offset = self.end_offset;
        self.end_offset += cost(&value) as u64;
        self.values.push_back(SharedValue {
            value,
            offset,
            cursors: self.cursors_at_end,
        });
        self.cursors_at_end = 0;
        self.trim();
    }

    fn add_cursor(&mut self, position: Position) {
        *self.cursors_at(position) += 1;
    }

    fn remove_cursor(&mut self, position: Position) {
        *self.cursors_at(position) -= 1;
        self.trim();
    }

    /// Drops the values that no reader needs any more.
    fn trim(&mut self) {
        while self.values.front().is_some_and(|shared| shared.cursors == 0) {
            self.values.pop_front();
            self.start += 1;
        }

        // Don't let a quiet feed hold on to the memory from an earlier burst.
        if self.values.is_empty() {
            self.values.shrink_to(4);
        }
    }
}

/// The end of a stream.
#[derive(Debug)]
struct End {
    error: MessageError,
    /// Shared values from here on arrived after the end, and are not for this reader.
    position: Position,
}

/// One subscription.
#[derive(Debug)]
struct Reader {
    id: MessageId,
    /// The position of the next shared value. `None` once there is nothing left to read but the end.
    cursor: Option<Position>,
    /// Where the unread private values belong. The last of these values may not have arrived yet.
    marks: VecDeque<Position>,
    private_values: VecDeque<Bytes>,
    /// The cost of `marks` and `private_values`.
    private_bytes: usize,
    /// Boxed, because a feed has many readers and few of them have ended.
    end: Option<Box<End>>,
    waker: Option<Waker>,
}

/// What the driver has to do once it has released the mutex.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) wakers: Vec<Waker>,
    /// The open subscriptions that have ended for lack of room.
    pub(super) too_slow: Vec<MessageId>,
}

/// The readers that have left a waker, in the order in which they did.
#[derive(Debug, Default)]
struct Parked {
    keys: VecDeque<usize>,
    /// Whether a key is in `keys`. A key stays there if its reader is dropped, so the reader cannot hold this.
    is_listed: Vec<bool>,
    /// How many of `keys` have to be woken, because a shared value has arrived since they were added.
    due: usize,
}

impl Parked {
    fn insert(&mut self, key: usize) {
        if self.is_listed.len() <= key {
            self.is_listed.resize(key + 1, false);
        }
        if !self.is_listed[key] {
            self.is_listed[key] = true;
            self.keys.push_back(key);
        }
    }

    fn pop_due(&mut self) -> Option<usize> {
        self.due = self.due.checked_sub(1)?;
        let key = self.keys.pop_front()?;
        self.is_listed[key] = false;
        Some(key)
    }
}

/// A reader that has been removed. It has to be dropped outside the mutex, because a waker can own its task.
#[derive(Debug)]
pub(super) struct Removed {
    pub(super) was_open: bool,
    _waker: Option<Waker>,
}

/// One of the two places in which a feed keeps unread values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Store {
    Shared,
    Private,
}

#[derive(Debug)]
pub(super) struct Feed {
    id: FeedId,
    log: Log,
    readers: Slab<Reader>,
    /// The sum of the readers' `private_bytes`.
    private_bytes: usize,
    parked: Parked,
}

impl Feed {
    pub(super) fn new(id: FeedId) -> Self {
        Self {
            id,
            log: Log::default(),
            // Many feeds never have a second reader.
            readers: Slab::with_capacity(1),
            private_bytes: 0,
            parked: Parked::default(),
        }
    }

    pub(super) const fn id(&self) -> FeedId {
        self.id
    }

    pub(super) fn has_readers(&self) -> bool {
        !self.readers.is_empty()
    }

    /// Returns the cost of everything that the feed stores.
    pub(super) fn bytes(&self) -> usize {
        self.log.bytes_from(self.log.start) + self.private_bytes
    }

    pub(super) fn bytes_in(&self, store: Store) -> usize {
        match store {
            Store::Shared => self.log.bytes_from(self.log.start),
            Store::Private => self.private_bytes,
        }
    }

    /// Returns the readers that keep anything in a store, with the one that keeps the most last.
    pub(super) fn readers_by_backlog(&self, store: Store) -> Vec<usize> {
        let backlog = |key: &usize| match store {
            Store::Shared => self.lag(&self.readers[*key]),
            Store::Private => self.readers[*key].private_bytes,
        };

        let keys = self.readers.iter().map(|(key, _)| key);
        let mut keys: Vec<_> = keys.filter(|key| backlog(key) > 0).collect();
        keys.sort_by_key(backlog);
        keys
    }

    fn lag(&self, reader: &Reader) -> usize {
        reader.cursor.map_or(0, |cursor| self.log.bytes_from(cursor))
    }

    /// Adds a reader that starts with the next shared value, and returns its key.
    pub(super) fn add_reader(&mut self, id: MessageId) -> usize {
        let cursor = self.log.end();
        self.log.add_cursor(cursor);

        self.readers.insert(Reader {
            id,
            cursor: Some(cursor),
            marks: VecDeque::new(),
            private_values: VecDeque::new(),
            private_bytes: 0,
            end: None,
            waker: None,
        })
    }

    pub(super) fn remove_reader(&mut self, key: usize) -> Removed {
        self.discard_unread(key);

        let reader = self.readers.remove(key);
        Removed {
            was_open: reader.end.is_none(),
            _waker: reader.waker,
        }
    }

    /// Appends a shared value. If the feed already holds `limit` bytes, first ends the readers that lag most.
    pub(super) fn push_shared(&mut self, value: Bytes, limit: usize, effects: &mut Effects) {
        if self.log.bytes_from(self.log.start) >= limit {
            // Free an eighth of the room at once, so that this search is rare.
            let max_lag = limit / 8 * 7;
            let lagging = self
                .readers
                .iter()
                .filter(|(_, reader)| self.lag(reader) > max_lag);
            for key in lagging.map(|(key, _)| key).collect::<Vec<_>>() {
                self.evict(key, effects);
            }
        }

        self.log.push(value);
        self.parked.due = self.parked.keys.len();
    }

    /// Makes a reader wait for a private value after the shared values so far.
    pub(super) fn push_mark(&mut self, key: usize, limit: usize, effects: &mut Effects) {
        if self.reserve(key, MARK_COST, limit, effects) {
            self.readers[key].marks.push_back(self.log.end());
        }
    }

    pub(super) fn push_private(&mut self, key: usize, value: Bytes, limit: usize, effects: &mut Effects) {
        if self.reserve(key, cost(&value), limit, effects) {
            let reader = &mut self.readers[key];
            reader.private_values.push_back(value);
            effects.wakers.extend(reader.waker.take());
        }
    }

    /// Counts bytes against a reader, or ends it if it already has `limit`. Returns whether it is still open.
    fn reserve(&mut self, key: usize, bytes: usize, limit: usize, effects: &mut Effects) -> bool {
        let reader = &mut self.readers[key];
        if reader.end.is_some() {
            return false;
        }
        if reader.private_bytes >= limit {
            self.evict(key, effects);
            return false;
        }

        reader.private_bytes += bytes;
        self.private_bytes += bytes;
        true
    }

    /// Ends a stream after the values that have arrived for it, unless it has already ended.
    pub(super) fn end(&mut self, key: usize, error: MessageError, effects: &mut Effects) {
        let reader = &mut self.readers[key];
        if reader.end.is_some() {
            return;
        }

        let position = self.log.end();
        reader.end = Some(Box::new(End { error, position }));
        effects.wakers.extend(reader.waker.take());
        self.release_if_finished(key);
    }

    /// Drops a reader's unread values, and ends its stream with `TooSlow`.
    ///
    /// A stream that has already ended is not spared, because its subscriber may never read again.
    pub(super) fn evict(&mut self, key: usize, effects: &mut Effects) {
        self.discard_unread(key);

        let reader = &mut self.readers[key];
        if reader.end.is_none() {
            effects.too_slow.push(reader.id);
        }
        reader.end = Some(Box::new(End {
            error: MessageError::TooSlow,
            position: self.log.end(),
        }));
        effects.wakers.extend(reader.waker.take());
    }

    /// Frees the cursor of an ended stream that has nothing left to read, so that it holds back no later values.
    fn release_if_finished(&mut self, key: usize) {
        let reader = &self.readers[key];
        let Some(end) = &reader.end else {
            return;
        };

        // A mark whose value has not arrived by now will never get one.
        let last = reader.marks.front().unwrap_or(&end.position);
        if reader.private_values.is_empty() && reader.cursor == Some(*last) {
            self.discard_unread(key);
        }
    }

    fn discard_unread(&mut self, key: usize) {
        let reader = &mut self.readers[key];
        if let Some(cursor) = reader.cursor.take() {
            self.log.remove_cursor(cursor);
        }

        self.private_bytes -= reader.private_bytes;
        reader.private_bytes = 0;
        reader.marks = VecDeque::new();
        reader.private_values = VecDeque::new();
    }

    /// Returns a reader's next value or the end of its stream, if that has arrived.
    pub(super) fn next(&mut self, key: usize) -> Option<Result<Bytes, MessageError>> {
        if let Some(value) = self.take_value(key) {
            self.release_if_finished(key);
            return Some(Ok(value));
        }

        let end = self.readers[key].end.as_ref()?;
        Some(Err(end.error.clone()))
    }

    /// Makes a reader wait for its next value. Returns its previous waker, to be dropped outside the mutex.
    #[must_use]
    pub(super) fn park(&mut self, key: usize, waker: &Waker) -> Option<Waker> {
        self.parked.insert(key);
        replace_waker(&mut self.readers[key].waker, waker)
    }

    fn take_value(&mut self, key: usize) -> Option<Bytes> {
        let reader = &mut self.readers[key];
        let cursor = reader.cursor?;

        // At a mark, the reader has to wait for its private value, even if later shared values have arrived.
        if reader.marks.front() == Some(&cursor) {
            let value = reader.private_values.pop_front()?;
            reader.marks.pop_front();
            if reader.marks.is_empty() {
                reader.marks.shrink_to(4);
                reader.private_values.shrink_to(4);
            }

            let bytes = MARK_COST + cost(&value);
            reader.private_bytes -= bytes;
            self.private_bytes -= bytes;
            return Some(value);
        }

        let value = self.log.get(cursor)?.value.clone();
        reader.cursor = Some(cursor + 1);
        self.log.add_cursor(cursor + 1);
        self.log.remove_cursor(cursor);
        Some(value)
    }

    /// Returns whether some readers may not have been woken for the last shared value.
    pub(super) const fn needs_waking(&self) -> bool {
        self.parked.due > 0
    }

    /// Takes the wakers of up to `limit` readers that are due. Returns the number of those readers.
    pub(super) fn take_wakers(&mut self, limit: usize, wakers: &mut Vec<Waker>) -> usize {
        for count in 0..limit {
            let Some(key) = self.parked.pop_due() else {
                return count;
            };
            if let Some(reader) = self.readers.get_mut(key) {
                wakers.extend(reader.waker.take());
            }
        }
        limit
    }
}
