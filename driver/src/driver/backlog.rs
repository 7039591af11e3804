//! The replies of topics for which the lane to their peer has no room yet.

use super::Node;
use alloc::collections::{BTreeMap, VecDeque};
use bytes::Bytes;
use quorate_core::{Config, Instant, NodeId, ReplyTo};

/// Replies wait here until their peer has acknowledged earlier replies, which also end at their deadlines. The node
/// limits its open requests, and so the number of these replies.
pub(super) struct Backlog {
    replies: BTreeMap<NodeId, VecDeque<(ReplyTo, Bytes)>>,
    bytes: usize,
    max_bytes: usize,
}

impl Backlog {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            replies: BTreeMap::new(),
            bytes: 0,
            max_bytes: config.tuning.window_bytes.saturating_mul(64),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    /// Keeps a reply if the node has no room for it. Returns whether it is kept.
    pub(super) fn keep(&mut self, node: &Node, to: ReplyTo, reply: &Bytes) -> bool {
        // Small replies do not overtake a large reply, which might otherwise never find room.
        let must_wait = self.replies.contains_key(&to.peer()) || node.are_replies_full(to, reply.len());
        let is_kept = must_wait && self.bytes + reply.len() <= self.max_bytes;
        if is_kept {
            self.bytes += reply.len();
            self.replies
                .entry(to.peer())
                .or_default()
                .push_back((to, reply.clone()));
        }
        is_kept
    }

    /// Passes the replies to the node for which it has room.
    pub(super) fn send(&mut self, node: &mut Node, now: Instant) {
        self.replies.retain(|_, replies| {
            while replies
                .front()
                .is_some_and(|(to, reply)| !node.are_replies_full(*to, reply.len()))
                && let Some((to, reply)) = replies.pop_front()
            {
                self.bytes -= reply.len();
                // The caller may no longer wait.
                if node.reply(now, to, reply).is_err() {
                    node.ignore(now, to);
                }
            }
            !replies.is_empty()
        });
        debug_assert!(self.bytes == 0 || !self.is_empty());
    }
}
