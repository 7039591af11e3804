//! A slot carries the outcome of one command from the driver to the waiting future. It costs one small
//! allocation.

use crate::error::Closed;
use crate::sync::{Mutex, MutexGuard, lock, replace_waker};
use quorate_core::{Instant, LockId, MessageId};
use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Identifies an operation that the node has to cancel, usually because its future or guard was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OpKey {
    Message(MessageId),
    Sleep(SleepKey),
    Lock(LockId),
    /// Only the renewals of a held lock.
    Renewals(LockId),
    /// Only the guard of a held lock, whose release waits for the application's leases.
    Guard(LockId),
}

/// Identifies a sleeping call. Keys are ordered by deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SleepKey {
    pub(crate) until: Instant,
    /// Tells calls with the same deadline apart.
    pub(crate) number: u64,
}

/// When the reader is woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wake {
    /// After each item.
    Each,
    /// Only after the last item.
    End,
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The writer has added its last item.
    Finished,
    /// The writer was dropped without finishing.
    Broken,
    /// The reader has stopped waiting.
    Dropped,
}

#[derive(Debug)]
struct State<T> {
    // Nearly every slot gets a single item, which then needs no allocation of its own.
    first: Option<T>,
    rest: VecDeque<T>,
    phase: Phase,
    wake: Wake,
    waker: Option<Waker>,
    key: Option<OpKey>,
}

/// The driver's end of a slot.
#[derive(Debug)]
pub(crate) struct Writer<T>(Arc<Mutex<State<T>>>);

/// The caller's end of a slot.
#[derive(Debug)]
pub(crate) struct Reader<T>(Arc<Mutex<State<T>>>);

/// Creates a slot, and returns its two ends.
pub(crate) fn slot<T>(wake: Wake) -> (Writer<T>, Reader<T>) {
    let state = Arc::new(Mutex::new(State {
        first: None,
        rest: VecDeque::new(),
        phase: Phase::Open,
        wake,
        waker: None,
        key: None,
    }));
    (Writer(Arc::clone(&state)), Reader(state))
}

impl<T> Writer<T> {
    pub(crate) fn push(&self, item: T) {
        let mut state = lock(&self.0);
        if state.first.is_none() && state.rest.is_empty() {
            state.first = Some(item);
        } else {
            state.rest.push_back(item);
        }

        if state.wake == Wake::Each {
            wake(state);
        }
    }

    /// Adds an item unless two are already unread. This suits readers that only need to know that something
    /// has happened.
    pub(crate) fn signal(&self, item: T) {
        if lock(&self.0).rest.is_empty() {
            self.push(item);
        }
    }

    /// Adds the last item, if any, and ends the slot.
    pub(crate) fn finish(self, last: Option<T>) {
        if let Some(item) = last {
            self.push(item);
        }
        self.end(Phase::Finished);
    }

    /// Sets the operation to cancel if the reader is dropped. Returns `false` if the reader was already
    /// dropped.
    pub(crate) fn set_operation(&self, key: OpKey) -> bool {
        let mut state = lock(&self.0);
        state.key = Some(key);
        state.phase != Phase::Dropped
    }

    /// Returns whether the reader was dropped.
    pub(crate) fn is_abandoned(&self) -> bool {
        lock(&self.0).phase == Phase::Dropped
    }

    fn end(&self, phase: Phase) {
        let mut state = lock(&self.0);
        if state.phase == Phase::Open {
            state.phase = phase;
            wake(state);
        }
    }
}

/// Wakes the reader. The mutex is released first, because the reader would otherwise block on it.
fn wake<T>(mut state: MutexGuard<'_, State<T>>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        super::wakeups::wake(waker);
    }
}

impl<T> Drop for Writer<T> {
    fn drop(&mut self) {
        self.end(Phase::Broken);
    }
}

impl<T> Reader<T> {
    /// Returns the items one by one, then `None`. Returns [`Closed`] once if the driver stopped before the
    /// end.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<T, Closed>>> {
        let mut state = lock(&self.0);

        // With `Wake::End`, items are held back until the writer is done.
        let is_collecting = state.phase == Phase::Open && state.wake == Wake::End;
        if !is_collecting {
            let item = state.first.take().or_else(|| state.rest.pop_front());
            if let Some(item) = item {
                return Poll::Ready(Some(Ok(item)));
            }
        }

        match state.phase {
            Phase::Open | Phase::Dropped => {
                let stale = replace_waker(&mut state.waker, cx.waker());
                drop(state);
                drop(stale);
                Poll::Pending
            }
            Phase::Finished => Poll::Ready(None),
            Phase::Broken => {
                // Report the error only once, and then end the stream.
                state.phase = Phase::Finished;
                Poll::Ready(Some(Err(Closed)))
            }
        }
    }

    /// Returns the node's operation, once the driver has started it.
    pub(crate) fn operation(&self) -> Option<OpKey> {
        lock(&self.0).key
    }

    /// Stops waiting. Returns the operation that the node has to cancel, if there is one.
    pub(crate) fn abandon(&mut self) -> Option<OpKey> {
        let mut state = lock(&self.0);
        if state.phase != Phase::Open {
            return None;
        }

        state.phase = Phase::Dropped;
        let waker = state.waker.take();
        let key = state.key;

        // An unread item can be a held lock. Dropping it wakes the driver, which must not happen while the
        // slot is locked.
        let first = state.first.take();
        let rest = mem::take(&mut state.rest);
        drop(state);
        drop(first);
        drop(rest);
        drop(waker);

        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll<T>(reader: &mut Reader<T>) -> Poll<Option<Result<T, Closed>>> {
        reader.poll_next(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn collecting_slot_yields_no_item_before_end() {
        let (writer, mut reader) = slot(Wake::End);
        writer.push(1);
        assert_eq!(poll(&mut reader), Poll::Pending);
        writer.push(2);
        writer.finish(Some(3));
        for i in 1..=3 {
            assert_eq!(poll(&mut reader), Poll::Ready(Some(Ok(i))));
        }
        assert_eq!(poll(&mut reader), Poll::Ready(None));
    }

    #[test]
    fn streaming_slot_yields_each_item_in_order() {
        let (writer, mut reader) = slot(Wake::Each);
        writer.push(1);
        writer.push(2);
        assert_eq!(poll(&mut reader), Poll::Ready(Some(Ok(1))));
        writer.push(3);
        assert_eq!(poll(&mut reader), Poll::Ready(Some(Ok(2))));
        assert_eq!(poll(&mut reader), Poll::Ready(Some(Ok(3))));
        assert_eq!(poll(&mut reader), Poll::Pending);
        writer.finish(None);
        assert_eq!(poll(&mut reader), Poll::Ready(None));
    }

    #[test]
    fn reader_gets_closed_once_when_writer_drops() {
        let (writer, mut reader) = slot::<u8>(Wake::End);
        drop(writer);
        assert_eq!(poll(&mut reader), Poll::Ready(Some(Err(Closed))));
        assert_eq!(poll(&mut reader), Poll::Ready(None));
    }

    #[test]
    fn abandon_returns_no_key_without_pending_operation() {
        let (writer, mut reader) = slot::<u8>(Wake::End);
        assert!(!writer.is_abandoned());
        assert_eq!(reader.abandon(), None);
        assert!(writer.is_abandoned());
        assert_eq!(reader.abandon(), None);

        let (writer, mut reader) = slot::<u8>(Wake::End);
        writer.finish(None);
        assert_eq!(reader.abandon(), None);
    }
}
