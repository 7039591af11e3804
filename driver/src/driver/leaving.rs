//! The last step of a shutdown before the node leaves: it makes sure that no request of a member stays open.
//!
//! The goodbye of a node says nothing about an open request, because the reply may have been lost. So the node first
//! sends a *leave notice* to each member. The member then sends no further request for the holder of a lock to this
//! node, and confirms the notice when it has the answers to all earlier ones.

use super::Node;
use crate::envelope::LEAVE_NOTICE;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use bytes::Bytes;
use quorate_core::{Duration, Instant, NodeId, RequestId, Target};

/// Maximum time that a node waits for the confirmations, and for the acknowledgements of its last replies.
const LAST_REPLIES: Duration = Duration::from_secs(1);

/// The leave notices of this node.
#[derive(Debug)]
pub(super) struct LeaveNotices {
    until: Instant,
    notified: BTreeSet<NodeId>,
    unconfirmed: BTreeSet<RequestId>,
}

impl LeaveNotices {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            until: now + LAST_REPLIES,
            notified: BTreeSet::new(),
            unconfirmed: BTreeSet::new(),
        }
    }

    /// Returns when the node leaves even without all confirmations.
    pub(super) const fn until(&self) -> Instant {
        self.until
    }

    /// Sends the notice to each member that does not have it yet. Returns whether all members have confirmed it.
    pub(super) fn send(&mut self, node: &mut Node, now: Instant) -> bool {
        let members = node.members().map(|member| member.id);
        let new: Vec<_> = members.filter(|id| !self.notified.contains(id)).collect();
        let mut has_sent_all = true;
        for id in new {
            match node.request(
                now,
                Target::Node(id),
                Bytes::from_static(LEAVE_NOTICE),
                Some(self.until),
            ) {
                Ok(request) => {
                    self.notified.insert(id);
                    self.unconfirmed.insert(request);
                }
                // The lane is full. An answer makes room, and causes the next attempt.
                Err(_) => has_sent_all = false,
            }
        }
        has_sent_all && self.unconfirmed.is_empty()
    }

    /// Handles the end of any request: its receiver has answered, left or failed.
    pub(super) fn on_request_done(&mut self, request: RequestId) {
        self.unconfirmed.remove(&request);
    }
}
