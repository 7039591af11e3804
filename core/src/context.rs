//! What a node lends to each of its parts for the length of one call.

use crate::base::{Instant, NodeId};
use crate::config::Config;
use crate::event::{ClusterEvent, Event};
use crate::outbox::Outbox;
use crate::stats::{DropReason, Stats};
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The current time, the config and the output queues, which each of a node's parts receives with every
/// call.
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

    /// Queues one frame for a peer. If the peer's queue is full, the frame is dropped and counted.
    pub(crate) fn send(&mut self, to: NodeId, kind: u8, write: impl FnOnce(&mut Vec<u8>)) {
        let is_queued = self.outbox.push(to, self.config.tuning.outbox_bytes, kind, write);
        if !is_queued {
            self.stats.drop(DropReason::OutboxFull);
        }
    }
}

/// The error for a frame whose body is not valid for its type.
///
/// The part may already have processed the part before the error. `Node` counts the frame as dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(unreachable_pub, reason = "`Wire` returns it")]
pub struct BadFrame;
