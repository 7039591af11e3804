//! The last step of a shutdown before the node leaves: it makes sure that no request of a member stays open, and that
//! its own casts have arrived.
//!
//! The goodbye of a node says nothing about an open request, because the reply may have been lost. So the node first
//! sends a *leave notice* to each member. The member then sends no further request for the holder of a lock to this
//! node, and confirms the notice when it has the answers to all earlier ones.

use super::Node;
use super::outgoing::Outgoing;
use crate::envelope::LEAVE_NOTICE;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use bytes::Bytes;
use quorate_core::{Duration, Instant, NodeId, RequestId, Target};

/// Maximum time that a node waits for the confirmations, and for the acknowledgements of its last replies.
const LAST_REPLIES: Duration = Duration::from_secs(1);

/// The wait of a node whose work has ended.
#[derive(Debug)]
pub(super) struct LastStep {
    began: Instant,
    /// The number of the last message before this step. A task that goes on with casts does not delay the node.
    last_message: u64,
    notified: BTreeSet<NodeId>,
    unconfirmed: BTreeSet<RequestId>,
}

impl LastStep {
    pub(super) const fn new(now: Instant, outgoing: &Outgoing) -> Self {
        Self {
            began: now,
            last_message: outgoing.last_number(),
            notified: BTreeSet::new(),
            unconfirmed: BTreeSet::new(),
        }
    }

    /// Returns until when the node waits before it asks again. It leaves if that is not after `now`. `has_backlog` is whether replies wait for room.
    pub(super) fn leave_at(
        &mut self,
        node: &mut Node,
        now: Instant,
        outgoing: &Outgoing,
        has_backlog: bool,
    ) -> Instant {
        let mut at = now;
        let replies_until = self.began + LAST_REPLIES;
        if now < replies_until {
            let is_confirmed = self.notify(node, now, replies_until);
            if !is_confirmed || has_backlog || node.has_replies_in_flight() {
                at = replies_until;
            }
        }
        if at == now && outgoing.has_casts(self.last_message) {
            at = self.began + node.config().message_timeout;
        }
        at
    }

    /// Sends the notice to each member that does not have it yet. Returns whether all members have confirmed it.
    fn notify(&mut self, node: &mut Node, now: Instant, until: Instant) -> bool {
        let members = node.members().map(|member| member.id);
        let new: Vec<_> = members.filter(|id| !self.notified.contains(id)).collect();
        let mut has_sent_all = true;
        for id in new {
            match node.request(
                now,
                Target::Node(id),
                Bytes::from_static(LEAVE_NOTICE),
                Some(until),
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
