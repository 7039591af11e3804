//! Decides when a message may be sent, so that no topic, key or receiver uses up the room of the others.
//!
//! Each topic has a window of unanswered messages for each receiver, and a queue in front of that window. A topic takes
//! only a share of the lane to a receiver, which all topics use. In the same way, a key takes only a share of a window.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use bytes::Bytes;
use quorate_core::{Config, NodeId};

/// A topic or a key takes at most one in this many of the places that the others leave. By default, the first topic
/// gets 256 places, and its first key 52.
const SHARE: usize = 5;
/// A message for all nodes joins a queue only if that queue has fewer messages.
const MAX_KEPT: usize = 10_000;

/// One message for one receiver.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item<'a> {
    /// Rises from message to message.
    pub(super) number: u64,
    pub(super) to: NodeId,
    pub(super) topic: &'a Bytes,
    /// Requests for the holder of a lock have a key, and no order. Empty for all other messages.
    pub(super) key: &'a Bytes,
    /// The size of the payload in bytes.
    pub(super) size: usize,
}

/// A number of messages, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Load {
    count: usize,
    bytes: usize,
}

impl Load {
    const fn add(&mut self, size: usize) {
        self.count += 1;
        self.bytes += size;
    }

    const fn remove(&mut self, size: usize) {
        self.count -= 1;
        self.bytes -= size;
    }
}

/// Returns whether a user of `own` places may take another one. `all` of the `limit` places are taken.
const fn is_below_share(own: usize, all: usize, limit: usize) -> bool {
    own.saturating_mul(SHARE) < limit.saturating_sub(all - own)
}

/// The requests of one key.
#[derive(Debug, Default)]
struct Key {
    /// The requests in the queue and in the window. Never zero.
    admitted: Load,
    /// The numbers and sizes of the requests beyond the share of the key.
    behind: BTreeMap<u64, usize>,
}

/// The messages of one topic for one receiver.
#[derive(Debug, Default)]
struct Window {
    sent: Load,
    /// The numbers and sizes of the messages that wait for room.
    queue: BTreeMap<u64, usize>,
    queued_bytes: usize,
    keys: BTreeMap<Bytes, Key>,
}

impl Window {
    fn enqueue(&mut self, number: u64, size: usize) {
        self.queue.insert(number, size);
        self.queued_bytes += size;
    }

    /// Moves the requests of a key into the queue as far as its share allows, and forgets a key without requests.
    fn admit(&mut self, name: &Bytes, limit: Load) {
        let Some(key) = self.keys.get_mut(name) else {
            return;
        };
        while let Some(next) = key.behind.first_entry() {
            let count = self.sent.count + self.queue.len();
            let bytes = self.sent.bytes + self.queued_bytes;
            let has_share = is_below_share(key.admitted.count, count, limit.count)
                && is_below_share(key.admitted.bytes, bytes, limit.bytes);
            if key.admitted.count > 0 && !has_share {
                return;
            }
            let (number, size) = next.remove_entry();
            key.admitted.add(size);
            self.queue.insert(number, size);
            self.queued_bytes += size;
        }
        if key.admitted.count == 0 {
            self.keys.remove(name);
        }
    }

    /// Removes a message. Returns whether it was sent.
    fn remove(&mut self, item: Item<'_>, limit: Load) -> bool {
        if let Some(key) = self.keys.get_mut(item.key) {
            if key.behind.remove(&item.number).is_some() {
                return false;
            }
            key.admitted.remove(item.size);
        }
        let was_sent = self.queue.remove(&item.number).is_none();
        if was_sent {
            self.sent.remove(item.size);
        } else {
            self.queued_bytes -= item.size;
        }
        self.admit(item.key, limit);
        was_sent
    }
}

/// The messages for one receiver.
#[derive(Debug, Default)]
struct Lane {
    /// The number of unanswered messages of all topics.
    sent: usize,
    topics: BTreeMap<Bytes, Window>,
}

/// The windows of all topics for all receivers. Only a window with messages is stored.
#[derive(Debug)]
pub(super) struct Windows {
    /// The number of unanswered requests that a lane allows.
    lane_limit: usize,
    window_limit: Load,
    lanes: BTreeMap<NodeId, Lane>,
}

impl Windows {
    pub(super) const fn new(config: &Config) -> Self {
        let lane_limit = config.tuning.send_queue_size + config.tuning.window_messages;
        Self {
            lane_limit,
            window_limit: Load {
                count: lane_limit / SHARE,
                bytes: config.tuning.window_bytes * 8,
            },
            lanes: BTreeMap::new(),
        }
    }

    /// Adds a message that waits until [`pop`](Self::pop) returns it.
    pub(super) fn push(&mut self, item: Item<'_>) {
        let lane = self.lanes.entry(item.to).or_default();
        let window = lane.topics.entry(item.topic.clone()).or_default();
        if item.key.is_empty() {
            window.enqueue(item.number, item.size);
        } else {
            let key = window.keys.entry(item.key.clone()).or_default();
            key.behind.insert(item.number, item.size);
            window.admit(item.key, self.window_limit);
        }
    }

    /// Returns whether a message of this size can be kept for a receiver, without a caller that waits with it.
    pub(super) fn can_keep(&self, to: NodeId, topic: &Bytes, size: usize) -> bool {
        let window = self.lanes.get(&to).and_then(|lane| lane.topics.get(topic));
        window.is_none_or(|window| {
            window.queue.len() < MAX_KEPT && window.queued_bytes + size <= self.window_limit.bytes
        })
    }

    /// Returns the receiver and the topic of each queue that has messages.
    pub(super) fn queues(&self) -> Vec<(NodeId, Bytes)> {
        let mut queues = Vec::new();
        for (&to, lane) in &self.lanes {
            let waiting = lane.topics.iter().filter(|(_, window)| !window.queue.is_empty());
            queues.extend(waiting.map(|(topic, _)| (to, topic.clone())));
        }
        queues
    }

    /// Moves the first message of a queue into its window, and returns its number. Returns `None` if the window has no
    /// room, or if `fits` refuses the size of the message.
    pub(super) fn pop(&mut self, to: NodeId, topic: &Bytes, fits: impl Fn(usize) -> bool) -> Option<u64> {
        let lane = self.lanes.get_mut(&to)?;
        let window = lane.topics.get_mut(topic)?;
        let next = window.queue.first_entry()?;
        let has_room = is_below_share(window.sent.count, lane.sent, self.lane_limit)
            && window.sent.bytes + next.get() <= self.window_limit.bytes;
        if !has_room || !fits(*next.get()) {
            return None;
        }
        let (number, size) = next.remove_entry();
        window.queued_bytes -= size;
        window.sent.add(size);
        lane.sent += 1;
        Some(number)
    }

    /// Removes a message that was pushed, whether it was sent or not.
    pub(super) fn remove(&mut self, item: Item<'_>) {
        let Some(lane) = self.lanes.get_mut(&item.to) else {
            return;
        };
        let Some(window) = lane.topics.get_mut(item.topic) else {
            return;
        };
        lane.sent -= usize::from(window.remove(item, self.window_limit));
        if window.sent.count == 0 && window.queue.is_empty() {
            debug_assert!(window.keys.is_empty() && window.queued_bytes == 0);
            lane.topics.remove(item.topic);
        }
        if lane.topics.is_empty() {
            debug_assert_eq!(lane.sent, 0);
            self.lanes.remove(&item.to);
        }
    }

    /// Returns whether a request with a key waits for this receiver, or is unanswered.
    pub(super) fn has_keys(&self, to: NodeId) -> bool {
        let lane = self.lanes.get(&to);
        lane.is_some_and(|lane| lane.topics.values().any(|window| !window.keys.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::iter::from_fn;

    const TO: NodeId = NodeId::from_bytes([1; 16]);
    static TOPIC: Bytes = Bytes::from_static(b"topic");
    static KEYS: [Bytes; 3] = [Bytes::new(), Bytes::from_static(b"a"), Bytes::from_static(b"b")];

    fn item(number: u64, key: usize, size: usize) -> Item<'static> {
        Item {
            number,
            to: TO,
            topic: &TOPIC,
            key: &KEYS[key],
            size,
        }
    }

    fn send(windows: &mut Windows) -> Vec<u64> {
        from_fn(|| windows.pop(TO, &TOPIC, |_| true)).collect()
    }

    #[test]
    fn key_takes_a_share_of_places_and_bytes() {
        for (size, share) in [(10, 52), (1 << 20, 2)] {
            let mut windows = Windows::new(&Config::default());
            (0..400).for_each(|number| windows.push(item(number, 1, size)));
            assert_eq!(send(&mut windows), Vec::from_iter(0..share));
            windows.push(item(400, 2, size));
            assert_eq!(send(&mut windows), [400]);

            windows.remove(item(400, 2, size));
            windows.remove(item(share, 1, size));
            windows.remove(item(0, 1, size));
            assert_eq!(send(&mut windows), [share + 1]);
        }
    }

    #[test]
    fn queue_keeps_a_bounded_number_of_messages_and_bytes() {
        for (size, expected) in [(10, 256 + 10_000), (1 << 20, 8 + 8)] {
            let mut windows = Windows::new(&Config::default());
            let mut count = 0;
            while windows.can_keep(TO, &TOPIC, size) {
                windows.push(item(count, 0, size));
                send(&mut windows);
                count += 1;
            }
            assert_eq!(count, expected);
        }
    }

    quickcheck::quickcheck! {
        fn each_message_is_sent_once_and_nothing_stays(messages: Vec<(u8, u16)>) -> bool {
            let config = Config::default().tune(|tuning| tuning.send_queue_size(20_usize).window_messages(20_usize));
            let mut windows = Windows::new(&config);
            let to_item = |(number, &(key, size)): (u64, &(u8, u16))| item(number, usize::from(key % 3), size.into());
            let mut items: BTreeMap<_, _> = (0..).zip((0..).zip(&messages).map(to_item)).collect();
            items.values().for_each(|&item| windows.push(item));
            while let sent = send(&mut windows) && !sent.is_empty() {
                sent.iter().for_each(|number| windows.remove(items.remove(number).unwrap()));
            }
            items.is_empty() && windows.lanes.is_empty()
        }
    }
}
