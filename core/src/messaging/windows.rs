//! Decides when a message may enter the lane to its peer, so that a stalled topic delays no other topic.
//!
//! Each topic has a window, which limits what the receiver has to keep, and a queue in front of that window:
//!
//! | | takes | until |
//! |---|---|---|
//! | a message or cast | one of 256 slots, and its bytes | the receiver has queued it |
//! | a request without a key | its bytes | it ends |
//! | a request with a key | its bytes, in a second window of the topic | it has arrived, so it never waits for a handler |
//!
//! A window has at most `window_messages` messages in the lane, so a burst delays another topic by one round trip. The keys
//! in a queue take turns, as in start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM 1996).

use super::Limits;
use crate::base::Shedding;
use crate::event::{MessageId, NewMessage};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;
use core::mem;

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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cost {
    slots: usize,
    bytes: usize,
    /// 1 until the message has arrived.
    in_lane: usize,
}

impl Cost {
    pub(super) fn of(message: &NewMessage) -> Self {
        Self {
            slots: (!message.kind.is_request()).into(),
            bytes: message.size() + NewMessage::OVERHEAD,
            in_lane: 1,
        }
    }
}

/// The place of a message in a queue. Each key has one message in each round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WindowTurn {
    round: u64,
    id: MessageId,
}

/// The messages in front of a window. Those with the same key, or without a key, keep their order.
#[derive(Debug, Default)]
struct Queue {
    messages: BTreeMap<WindowTurn, (Bytes, Cost)>,
    /// For each key, the number of its messages, and the round of its last message.
    keys: BTreeMap<Bytes, (usize, u64)>,
    bytes: usize,
}

impl Queue {
    fn len(&self) -> usize {
        self.messages.len()
    }

    fn first(&self) -> Option<(WindowTurn, Cost)> {
        let (&place, &(_, cost)) = self.messages.first_key_value()?;
        Some((place, cost))
    }

    fn push(&mut self, id: MessageId, key: &Bytes, cost: Cost) -> WindowTurn {
        let current = self.first().map_or(0, |(place, _)| place.round);
        let (count, round) = self.keys.entry(key.clone()).or_insert((0, current));
        *count += 1;
        *round += 1;
        let place = WindowTurn { round: *round, id };
        self.messages.insert(place, (key.clone(), cost));
        self.bytes += cost.bytes;
        place
    }

    fn remove(&mut self, place: WindowTurn) -> bool {
        let Some((key, cost)) = self.messages.remove(&place) else {
            return false;
        };
        self.bytes -= cost.bytes;
        match self.keys.get_mut(&key) {
            Some((count @ 2.., _)) => *count -= 1,
            _ => drop(self.keys.remove(&key)),
        }
        true
    }
}

#[derive(Debug, Default)]
struct Window {
    queue: Queue,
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
        let has_slot = self.taken.slots + cost.slots <= SLOTS && self.taken.in_lane < limits.window_messages;
        let fits = has_share && has_bytes && has_slot;
        if fits {
            *all_open += 1;
            self.open += 1;
            self.taken.slots += cost.slots;
            self.taken.bytes += cost.bytes;
            self.taken.in_lane += cost.in_lane;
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
    /// Adds a message to its window. If it has to wait in the queue instead, returns its place and the length of that queue.
    pub(super) fn push(
        &mut self,
        limits: &Limits,
        window_id: &WindowId,
        id: MessageId,
        key: &Bytes,
        cost: Cost,
    ) -> Option<(WindowTurn, usize)> {
        let window = self.windows.entry(window_id.clone()).or_default();
        if window.queue.len() == 0 {
            if window.take(limits, &mut self.open, cost) {
                return None;
            }
            self.blocked.insert(window_id.clone());
        }
        Some((window.queue.push(id, key, cost), window.queue.len()))
    }

    /// Moves messages from the queues into their windows as far as these have room, and returns their ids.
    pub(super) fn admit(&mut self, limits: &Limits) -> Vec<MessageId> {
        let mut admitted = Vec::new();
        self.blocked.retain(|window_id| {
            let Some(window) = self.windows.get_mut(window_id) else {
                return false;
            };
            while let Some((place, cost)) = window.queue.first()
                && window.take(limits, &mut self.open, cost)
            {
                window.queue.remove(place);
                admitted.push(place.id);
            }
            window.queue.len() > 0
        });
        admitted
    }

    /// Frees the room that a message needs only until it has arrived, and reduces its cost.
    pub(super) fn on_arrival(&mut self, window_id @ (_, has_key): &WindowId, cost: &mut Cost) {
        if let Some(window) = self.windows.get_mut(window_id) {
            window.taken.in_lane -= mem::take(&mut cost.in_lane);
            if *has_key {
                window.taken.bytes -= mem::take(&mut cost.bytes);
            }
        }
    }

    /// Removes a message from its window, or from the queue if it still has this place there.
    pub(super) fn remove(&mut self, window_id: &WindowId, place: Option<WindowTurn>, cost: Cost) {
        let Some(window) = self.windows.get_mut(window_id) else {
            return;
        };
        if !place.is_some_and(|place| window.queue.remove(place)) {
            self.open -= 1;
            window.open -= 1;
            window.taken.slots -= cost.slots;
            window.taken.bytes -= cost.bytes;
            window.taken.in_lane -= cost.in_lane;
        }
        if window.open == 0 && window.queue.len() == 0 {
            debug_assert!(window.taken == Cost::default() && window.queue.keys.is_empty());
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
                window.queue.len() < MAX_KEPT && window.queue.bytes + message.size() <= limits.topic_bytes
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
