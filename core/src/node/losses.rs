//! Reports the losses of messages that their senders cannot report.
//!
//! A sender tells each member of the messages that it has missed. That fails if the sender is gone by then. So the
//! departure of a process counts as a loss, unless it has said that it owes this node nothing: either in a *final
//! report* to this node, or by being *quiet*, which gossip tells everyone.
//!
//! This file covers the changes of the member list. Membership itself covers this node's own absence, and the
//! departures of processes that it never listed.

use super::{Node, context};
use crate::base::{Instant, NodeId};
use crate::context::Context;
use crate::event::{ClusterEvent, Event};
use alloc::vec::Vec;

impl Node {
    /// Returns the loss that an event implies. Call this before messaging has reacted to the event.
    pub(super) fn implied_loss(&self, event: &Event) -> Option<ClusterEvent> {
        let Event::Cluster(event) = event else {
            return None;
        };

        match event {
            ClusterEvent::MemberLeft { member, .. } => {
                let id = member.id;
                let owes_nothing = self.messaging.has_final_report(id) || self.membership.was_quiet(id);
                (!owes_nothing).then(|| ClusterEvent::messages_lost(Some(id), None))
            }
            // A partition has healed. A sender on its other side may have died in the meantime, which is no news
            // here, because this node has already declared it failed.
            ClusterEvent::MemberJoined(member) => {
                let has_returned = self.messaging.is_absent(member.id);
                let was_stranded = self.alone && self.messaging.has_absent_members();
                (has_returned || was_stranded).then(|| ClusterEvent::messages_lost(None, None))
            }
            // The process could not send this node anything, and may be gone now.
            ClusterEvent::QuarantineEnded { id } => Some(ClusterEvent::messages_lost(Some(*id), None)),
            _ => None,
        }
    }

    /// Spares the members that have missed nothing from counting this node's departure as a loss. Call this right
    /// before the LEAVE, after which they would no longer listen.
    pub(super) fn vouch_for_messages(&mut self, now: Instant) {
        if self.messaging.is_quiet() {
            self.membership.declare_quiet();
            return;
        }

        // There is no time left for a handshake.
        let members = self.membership.members().map(|member| member.id);
        let connected: Vec<NodeId> = members.filter(|&id| self.sessions.is_open(id)).collect();
        self.messaging.send_final_reports(context!(self, now), &connected);
    }
}
