//! A slot carries the outcome of one command from the driver to the waiting future. It costs one small allocation.

use crate::error::Closed;
use crate::sync::{Mutex, MutexGuard, PoisonError};
use quorate_core::{Instant, LockId, MessageId};
use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Locks a mutex and ignores poisoning: no code panics while it holds the lock, and the data would still be valid.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An operation that the node has to cancel, mostly because its future or guard was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OpKey {
    Message(MessageId),
    /// A timer, by its end and a number.
    Sleep(Instant, u64),
    Lock(LockId),
    /// Only the renewals of a held lock.
    Renewals(LockId),
}

/// When the reader is woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wake {
    Each,
    /// When the last item was added.
    End,
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Open,
    Finished,
    Broken,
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

    /// Adds an item, but never more than two unread ones. For readers that only need to know that there was an item.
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

    /// Sets the operation to cancel if the reader is dropped. Returns `false` if the reader was already dropped.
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

/// Releases the lock before it wakes the reader, which would otherwise have to wait for that lock.
fn wake<T>(mut state: MutexGuard<'_, State<T>>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl<T> Drop for Writer<T> {
    fn drop(&mut self) {
        self.end(Phase::Broken);
    }
}

impl<T> Reader<T> {
    /// Returns the items one by one, then `None`. Returns [`Closed`] once if the driver stopped before the end.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<T, Closed>>> {
        let mut state = lock(&self.0);
        let wait = state.phase == Phase::Open && state.wake == Wake::End;
        if !wait {
            let item = match state.first.take() {
                Some(item) => Some(item),
                None => state.rest.pop_front(),
            };
            if let Some(item) = item {
                return Poll::Ready(Some(Ok(item)));
            }
        }
        match state.phase {
            Phase::Open | Phase::Dropped => {
                match &mut state.waker {
                    Some(waker) => waker.clone_from(cx.waker()),
                    none => *none = Some(cx.waker().clone()),
                }
                Poll::Pending
            }
            Phase::Finished => Poll::Ready(None),
            Phase::Broken => {
                // Reported only once. After that, the slot is at its end.
                state.phase = Phase::Finished;
                Poll::Ready(Some(Err(Closed)))
            }
        }
    }

    /// Returns the operation of the node, once the driver has started it.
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
        state.waker = None;
        let key = state.key;
        // An unread item can be a held lock. Dropping it wakes the driver, which must not happen while the slot is
        // locked.
        let unread = (state.first.take(), mem::take(&mut state.rest));
        drop(state);
        drop(unread);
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
