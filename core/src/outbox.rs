//! Outgoing frames, queued per peer until a datagram has room for them.

use crate::base::{Config, DropReason, Instant, NodeId, Stats, Usage};
use crate::event::{ClusterEvent, Event};
use crate::wire::{FRAME_HEADER_LEN, FrameWriter, MAX_FRAME_BODY, put_frame};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

/// The time, the settings and the outputs, which every part of a node receives with each call.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: Instant,
    pub(crate) config: &'a Config,
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) events: &'a mut VecDeque<Event>,
    pub(crate) stats: &'a mut Stats,
}

impl Context<'_> {
    /// Reports an event to the application.
    pub(crate) fn emit(&mut self, event: ClusterEvent) {
        self.events.push_back(Event::Cluster(event));
    }

    /// Queues one frame for a peer. If the queue of the peer is full, the frame is dropped and counted.
    pub(crate) fn send(&mut self, to: NodeId, kind: u8, write: impl FnOnce(&mut Vec<u8>)) {
        if !self.outbox.push(to, self.config.tuning.outbox_bytes, kind, write) {
            self.stats.drop(DropReason::OutboxFull);
        }
    }
}

/// The body of a frame does not fit its type. The part may have processed what came before the fault; `Node` counts
/// the frame as dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BadFrame;

/// Maximum number of empty buffers that are kept for reuse, and their maximum size in bytes.
const MAX_SPARE: usize = 64;
const MAX_SPARE_BYTES: usize = 4096;

/// The encoded frames of one peer, one after the other. The first `sent_len` bytes were sent.
#[derive(Debug, Default)]
struct Queue {
    encoded: Vec<u8>,
    sent_len: usize,
    listed: bool,
}

/// The frames of all peers. A peer without frames has no queue: most queues are emptied directly after they are
/// filled, and the few buffers that are reused stay in the cache.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queues: BTreeMap<NodeId, Queue>,
    ready: VecDeque<NodeId>,
    spare: Vec<Vec<u8>>,
}

impl Outbox {
    fn push(&mut self, to: NodeId, limit: usize, kind: u8, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let queue = self.queues.entry(to).or_insert_with(|| Queue {
            encoded: self.spare.pop().unwrap_or_default(),
            ..Queue::default()
        });
        let start = queue.encoded.len();
        put_frame(&mut queue.encoded, kind, write);
        let too_long = queue.encoded.len() - start > FRAME_HEADER_LEN + MAX_FRAME_BODY;
        if too_long || queue.encoded.len() - queue.sent_len > limit {
            queue.encoded.truncate(start);
            if start == 0 {
                self.discard(to);
            }
            return false;
        }
        if !queue.listed {
            queue.listed = true;
            self.ready.push_back(to);
        }
        true
    }

    /// Returns the next peer that has frames. The caller takes them with `fill`, or drops them with `discard`.
    pub(crate) fn next_peer(&mut self) -> Option<NodeId> {
        let peer = self.ready.pop_front()?;
        if let Some(queue) = self.queues.get_mut(&peer) {
            queue.listed = false;
        }
        Some(peer)
    }

    /// Moves frames of a peer into a datagram. A peer that has frames left is listed again.
    pub(crate) fn fill(&mut self, peer: NodeId, writer: &mut FrameWriter<'_>) {
        let Some(queue) = self.queues.get_mut(&peer) else {
            return;
        };
        while let Some(head) = queue
            .encoded
            .get(queue.sent_len..queue.sent_len + FRAME_HEADER_LEN)
        {
            let len = FRAME_HEADER_LEN + usize::from(u16::from_be_bytes([head[1], head[2]]));
            if !writer.encoded(&queue.encoded[queue.sent_len..queue.sent_len + len]) {
                break;
            }
            queue.sent_len += len;
        }
        if queue.sent_len == queue.encoded.len() {
            self.discard(peer);
        } else if !queue.listed {
            queue.listed = true;
            self.ready.push_back(peer);
        }
    }

    /// Lists a peer again if it has frames that were held back.
    pub(crate) fn relist(&mut self, peer: NodeId) {
        if let Some(queue) = self.queues.get_mut(&peer)
            && !queue.listed
            && queue.sent_len < queue.encoded.len()
        {
            queue.listed = true;
            self.ready.push_back(peer);
        }
    }

    /// Returns the number of peers that have frames.
    #[cfg(test)]
    pub(crate) fn peers(&self) -> usize {
        self.queues.len()
    }

    pub(crate) fn usage(&self, config: &Config, usage: &mut Usage) {
        let bytes = self
            .queues
            .values()
            .map(|queue| queue.encoded.len() - queue.sent_len);
        usage.row(
            "worst outbox bytes",
            bytes.max().unwrap_or(0),
            config.tuning.outbox_bytes,
        );
        usage.row(
            "outboxes",
            self.queues.len(),
            config.tuning.max_members + config.tuning.max_sessions,
        );
    }

    /// Drops all frames of a peer, and returns their size in bytes.
    pub(crate) fn discard(&mut self, peer: NodeId) -> usize {
        let Some(queue) = self.queues.remove(&peer) else {
            return 0;
        };
        if queue.listed {
            self.ready.retain(|&listed| listed != peer);
        }
        let unsent = queue.encoded.len() - queue.sent_len;
        let mut buf = queue.encoded;
        if self.spare.len() < MAX_SPARE && buf.capacity() <= MAX_SPARE_BYTES {
            buf.clear();
            self.spare.push(buf);
        }
        unsent
    }
}
