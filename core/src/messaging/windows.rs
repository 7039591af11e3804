//! Decides when a message may enter the lane to its peer, so that a stalled topic does not delay other
//! topics.
//!
//! Each topic has a window, which limits what the receiver has to keep, and a queue in front of that window:
//!
//! | | takes | until |
//! |---|---|---|
//! | a message or cast | one of 256 slots, and its bytes | the receiver has queued it |
//! | a request without a key | its bytes | it ends |
//! | a request with a key | its bytes, in a second window of the topic | it has arrived, so it never waits for a handler |
//!
//! A window has at most `window_messages` messages in the lane. The keys in its queue take turns.

use super::Limits;
use crate::base::{FairQueue, RisingMap, Shedding, Turn, fair_share};
use crate::event::{MessageId, NewMessage};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;
use core::mem;

/// Maximum number of messages and casts in one window.
const SLOTS: usize = 256;
/// Maximum number of unanswered messages and requests for one peer. This is a protocol constant.
pub(super) const MAX_OPEN: usize = 65_536;
/// Once all of a peer's windows together have this many slots, a window only gets its first. A cast never
/// expires, so a few hundred hung topics could otherwise use up [`MAX_OPEN`].
const MANY_SLOTS: usize = MAX_OPEN / 2;
/// Maximum number of messages in one queue. The async API has a waiting caller for each, except for
/// broadcasts.
pub(super) const MAX_QUEUED: usize = 1 << 20;
/// A broadcast departs only if every receiver's queue holds fewer messages than this.
const MAX_KEPT: usize = 10_000;

/// Identifies one of a topic's two windows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WindowId {
    pub(super) topic: Bytes,
    /// Whether this is the window for requests with a key.
    pub(super) has_key: bool,
}

/// The room that one message takes up in its window.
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

/// A message's position in a queue.
pub(super) type WindowTurn = Turn<MessageId>;

/// Where a message that has to wait was queued.
#[derive(Clone, Copy, Debug)]
pub(super) struct Queued {
    pub(super) turn: WindowTurn,
    /// The length of the queue, including this message.
    pub(super) queue_len: usize,
}

/// The messages waiting for room in a window. Those with the same key, or without a key, keep their order.
#[derive(Debug, Default)]
struct Queue {
    turns: FairQueue<Bytes, MessageId>,
    costs: RisingMap<MessageId, Cost>,
    bytes: usize,
}

impl Queue {
    fn len(&self) -> usize {
        self.turns.len()
    }

    fn first(&self) -> Option<(WindowTurn, Cost)> {
        let turn = self.turns.first()?;
        Some((turn, *self.costs.get(&turn.item)?))
    }

    fn push(&mut self, id: MessageId, key: &Bytes, cost: Cost) -> WindowTurn {
        self.costs.insert(id, cost);
        self.bytes += cost.bytes;
        self.turns.push(key.clone(), id, cost.bytes)
    }

    /// Removes a message. Returns whether it was still in the queue.
    fn remove(&mut self, turn: WindowTurn) -> bool {
        if let Some(cost) = self.costs.remove(&turn.item) {
            self.bytes -= cost.bytes;
        }
        self.turns.remove(turn)
    }
}

/// The sums over all of a peer's windows.
#[derive(Debug, Default)]
struct Totals {
    open: usize,
    slots: usize,
}

#[derive(Debug, Default)]
struct Window {
    queue: Queue,
    /// The number of messages that have left the queue and are not complete yet.
    open: usize,
    /// The room that these messages take up.
    taken: Cost,
    shedding: Shedding,
}

impl Window {
    /// Reserves room for a message, and returns whether it fit.
    fn take(&mut self, limits: &Limits, totals: &mut Totals, cost: Cost) -> bool {
        let max_slots = if totals.slots < MANY_SLOTS {
            SLOTS
        } else {
            self.taken.slots.max(1)
        };

        let has_share = self.open < fair_share(MAX_OPEN, totals.open - self.open);
        // An empty window accepts a message of any size.
        let has_bytes = self.taken.bytes == 0 || self.taken.bytes + cost.bytes <= limits.topic_bytes;
        let has_slot =
            self.taken.slots + cost.slots <= max_slots && self.taken.in_lane < limits.window_messages;
        let fits = has_share && has_bytes && has_slot;
        if !fits {
            return false;
        }

        totals.open += 1;
        totals.slots += cost.slots;
        self.open += 1;
        self.taken.slots += cost.slots;
        self.taken.bytes += cost.bytes;
        self.taken.in_lane += cost.in_lane;
        true
    }
}

/// One peer's windows for all topics. Only windows with messages are stored.
#[derive(Debug, Default)]
pub(super) struct Windows {
    windows: BTreeMap<WindowId, Window>,
    /// The windows whose queues are not empty.
    blocked: BTreeSet<WindowId>,
    totals: Totals,
}

impl Windows {
    /// Adds a message to its window. If it has to wait instead, returns where it was queued.
    pub(super) fn push(
        &mut self,
        limits: &Limits,
        window_id: &WindowId,
        id: MessageId,
        key: &Bytes,
        cost: Cost,
    ) -> Option<Queued> {
        let window = self.windows.entry(window_id.clone()).or_default();

        // A message must not overtake those that are already waiting, even if it would fit.
        if window.queue.len() == 0 {
            let fits = window.take(limits, &mut self.totals, cost);
            if fits {
                return None;
            }
            self.blocked.insert(window_id.clone());
        }

        let turn = window.queue.push(id, key, cost);
        Some(Queued {
            turn,
            queue_len: window.queue.len(),
        })
    }

    /// Moves as many messages as fit from the queues into their windows, and returns their ids.
    pub(super) fn admit(&mut self, limits: &Limits) -> Vec<MessageId> {
        let mut admitted = Vec::new();
        for window_id in &self.blocked {
            let Some(window) = self.windows.get_mut(window_id) else {
                continue;
            };
            while let Some((turn, cost)) = window.queue.first() {
                let fits = window.take(limits, &mut self.totals, cost);
                if !fits {
                    break;
                }
                window.queue.remove(turn);
                admitted.push(turn.item);
            }
        }

        self.blocked.retain(|window_id| {
            let window = self.windows.get(window_id);
            window.is_some_and(|window| window.queue.len() > 0)
        });
        admitted
    }

    /// Frees the room that a message needs only until it has arrived, and reduces its cost.
    pub(super) fn on_arrival(&mut self, window_id: &WindowId, cost: &mut Cost) {
        if let Some(window) = self.windows.get_mut(window_id) {
            window.taken.in_lane -= mem::take(&mut cost.in_lane);
            if window_id.has_key {
                window.taken.bytes -= mem::take(&mut cost.bytes);
            }
        }
    }

    /// Removes a message from its window, or from the queue if it is still waiting there for this `turn`.
    pub(super) fn remove(&mut self, window_id: &WindowId, turn: Option<WindowTurn>, cost: Cost) {
        let Some(window) = self.windows.get_mut(window_id) else {
            return;
        };

        let was_queued = match turn {
            Some(turn) => window.queue.remove(turn),
            None => false,
        };
        if !was_queued {
            self.totals.open -= 1;
            self.totals.slots -= cost.slots;
            window.open -= 1;
            window.taken.slots -= cost.slots;
            window.taken.bytes -= cost.bytes;
            window.taken.in_lane -= cost.in_lane;
        }

        if window.open == 0 && window.queue.len() == 0 {
            debug_assert!(window.taken == Cost::default() && window.queue.bytes == 0);
            self.windows.remove(window_id);
        }
    }

    pub(super) fn shedding(&mut self, window_id: &WindowId) -> Option<&mut Shedding> {
        Some(&mut self.windows.get_mut(window_id)?.shedding)
    }

    /// Returns whether this peer's queue has room for a broadcast, which has no caller waiting with it.
    pub(super) fn can_keep(&self, limits: &Limits, message: &NewMessage) -> bool {
        self.keyless_queue(&message.topic)
            .is_none_or(|queue| queue.len() < MAX_KEPT && queue.bytes + message.size() <= limits.topic_bytes)
    }

    /// Returns whether messages without a key are waiting for room in a topic's window.
    pub(super) fn has_backlog(&self, topic: &Bytes) -> bool {
        self.keyless_queue(topic).is_some_and(|queue| queue.len() > 0)
    }

    fn keyless_queue(&self, topic: &Bytes) -> Option<&Queue> {
        let window_id = WindowId {
            topic: topic.clone(),
            has_key: false,
        };
        Some(&self.windows.get(&window_id)?.queue)
    }

    /// Returns the number of messages and requests in a window and its queue.
    pub(super) fn count(&self, window_id: &WindowId) -> usize {
        let window = self.windows.get(window_id);
        window.map_or(0, |window| window.open + window.queue.len())
    }

    /// Returns whether any request with a key is still incomplete.
    pub(super) fn has_keys(&self) -> bool {
        self.windows.keys().any(|window_id| window_id.has_key)
    }

    /// Returns the number of messages and requests in all windows.
    pub(super) const fn open(&self) -> usize {
        self.totals.open
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use crate::event::MessageKind;
    use alloc::format;

    #[test]
    fn many_hung_topics_leave_room_for_others() {
        const HUNG_TOPICS: usize = 1000;

        let limits = Limits::new(&Config::default());
        let cost = Cost::of(&NewMessage::new(MessageKind::Cast, "topic", ""));
        let window_of = |topic: usize| WindowId {
            topic: format!("{topic}").into(),
            has_key: false,
        };

        // Casts until one has to wait, and then withdraws that one. Returns how many found room.
        let fill = |windows: &mut Windows, topic: usize| {
            let window = window_of(topic);
            for count in 0.. {
                if let Some(queued) = windows.push(&limits, &window, MessageId(count), &Bytes::new(), cost) {
                    windows.remove(&window, Some(queued.turn), cost);
                    break;
                }
            }
            windows.count(&window)
        };

        let mut windows = Windows::default();
        let taken: Vec<_> = (0..HUNG_TOPICS).map(|topic| fill(&mut windows, topic)).collect();
        assert_eq!(taken[0], SLOTS);
        assert_eq!(fill(&mut windows, HUNG_TOPICS), 1);

        // The bystander gets its whole window once the others have recovered.
        for (topic, &count) in taken.iter().enumerate() {
            for _ in 0..count {
                windows.remove(&window_of(topic), None, cost);
            }
        }
        assert_eq!(fill(&mut windows, HUNG_TOPICS), SLOTS);
    }
}
