//! Decides when a message may enter the lane to its peer, so that a stalled topic delays no other topic.
//!
//! Each topic has a window, which limits what the receiver has to keep, and a queue in front of that window:
//!
//! | | takes | until |
//! |---|---|---|
//! | a message or cast | one of 256 slots, and its bytes | the receiver has queued it |
//! | a request without a key | its bytes | it ends |
//! | a request with a key | its bytes, in a second window of the topic | it has arrived, so it never waits for a handler |

use super::Limits;
use crate::base::{RisingMap, Shedding};
use crate::event::{MessageId, MessageKind, NewMessage};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;

/// Maximum number of messages and casts in one window.
const SLOTS: usize = 256;
/// Maximum number of unanswered messages and requests for one peer. It is a constant of the protocol.
pub(super) const MAX_OPEN: usize = 65_536;
/// Maximum number of messages in one queue. The async API has a waiting caller for each, except for broadcasts.
pub(super) const MAX_QUEUED: usize = 1 << 20;
/// A broadcast departs only if the queue of each receiver has fewer messages.
const MAX_KEPT: usize = 10_000;

/// The topic of a window, and whether the window is for requests with a key.
pub(super) type WindowId = (Bytes, bool);

/// The room that one message takes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    slots: usize,
    bytes: usize,
}

impl Cost {
    pub(super) fn of(message: &NewMessage) -> Self {
        Self {
            slots: (message.kind != MessageKind::Request).into(),
            bytes: message.size() + NewMessage::OVERHEAD,
        }
    }
}

#[derive(Debug, Default)]
struct Window {
    queue: RisingMap<MessageId, Cost>,
    queued_bytes: usize,
    /// The messages that have left the queue and have not ended, and the room that they take.
    open: usize,
    taken: Cost,
    shedding: Shedding,
}

impl Window {
    /// Takes room for a message if it fits. `all_open` counts the open messages of all windows.
    fn take(&mut self, limits: &Limits, all_open: &mut usize, cost: Cost) -> bool {
        // A window takes at most three quarters of the open messages that the other windows leave.
        let has_share = self.open < 3 * (MAX_OPEN - *all_open);
        let has_bytes = self.taken.bytes == 0 || self.taken.bytes + cost.bytes <= limits.topic_bytes;
        let fits = has_share && has_bytes && self.taken.slots + cost.slots <= SLOTS;
        if fits {
            *all_open += 1;
            self.open += 1;
            self.taken.slots += cost.slots;
            self.taken.bytes += cost.bytes;
        }
        fits
    }
}

/// The windows of all topics for one peer. Only a window with messages is stored.
#[derive(Debug, Default)]
pub(super) struct Windows {
    windows: BTreeMap<WindowId, Window>,
    /// The windows whose queues have messages.
    blocked: BTreeSet<WindowId>,
    open: usize,
}

impl Windows {
    /// Adds a message to its window. If it has to wait in the queue instead, returns the length of that queue.
    pub(super) fn push(
        &mut self,
        limits: &Limits,
        window_id: &WindowId,
        id: MessageId,
        cost: Cost,
    ) -> Option<usize> {
        let window = self.windows.entry(window_id.clone()).or_default();
        if window.queue.is_empty() {
            if window.take(limits, &mut self.open, cost) {
                return None;
            }
            self.blocked.insert(window_id.clone());
        }
        window.queue.insert(id, cost);
        window.queued_bytes += cost.bytes;
        Some(window.queue.len())
    }

    /// Moves messages from the queues into their windows as far as these have room, and returns their ids.
    pub(super) fn admit(&mut self, limits: &Limits) -> Vec<MessageId> {
        let mut admitted = Vec::new();
        self.blocked.retain(|window_id| {
            let Some(window) = self.windows.get_mut(window_id) else {
                return false;
            };
            while let Some(id) = window.queue.first_key()
                && let Some(&cost) = window.queue.get(&id)
                && window.take(limits, &mut self.open, cost)
            {
                window.queue.remove(&id);
                window.queued_bytes -= cost.bytes;
                admitted.push(id);
            }
            !window.queue.is_empty()
        });
        admitted
    }

    /// Frees the bytes of an open request before its end. It costs nothing from now on.
    pub(super) fn free(&mut self, window_id: &WindowId, cost: &mut Cost) {
        if let Some(window) = self.windows.get_mut(window_id) {
            window.taken.bytes -= core::mem::take(&mut cost.bytes);
        }
    }

    /// Removes a message from its queue or its window.
    pub(super) fn remove(&mut self, window_id: &WindowId, id: MessageId, cost: Cost) {
        let Some(window) = self.windows.get_mut(window_id) else {
            return;
        };
        if window.queue.remove(&id).is_some() {
            window.queued_bytes -= cost.bytes;
        } else {
            self.open -= 1;
            window.open -= 1;
            window.taken.slots -= cost.slots;
            window.taken.bytes -= cost.bytes;
        }
        if window.open == 0 && window.queue.is_empty() {
            debug_assert_eq!(window.queued_bytes + window.taken.bytes + window.taken.slots, 0);
            self.windows.remove(window_id);
        }
    }

    pub(super) fn shedding(&mut self, window_id: &WindowId) -> Option<&mut Shedding> {
        Some(&mut self.windows.get_mut(window_id)?.shedding)
    }

    /// Returns whether a broadcast can be kept for this peer, without a caller that waits with it.
    pub(super) fn can_keep(&self, limits: &Limits, message: &NewMessage) -> bool {
        self.windows
            .get(&(message.topic.clone(), false))
            .is_none_or(|window| {
                window.queue.len() < MAX_KEPT && window.queued_bytes + message.size() <= limits.topic_bytes
            })
    }

    /// Returns whether a request with a key has not ended.
    pub(super) fn has_keys(&self) -> bool {
        self.windows.keys().any(|&(_, has_key)| has_key)
    }

    /// Returns the number of messages and requests in all windows.
    pub(super) const fn open(&self) -> usize {
        self.open
    }
}
