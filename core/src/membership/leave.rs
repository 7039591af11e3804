//! Sends and handles LEAVE, with which a node announces its departure.

use super::Membership;
use super::record::{Record, State};
use super::timers::Timer;
use crate::base::{Instant, NodeId, Role, Timers};
use crate::event::LeaveReason;
use crate::outbox::{BadFrame, Context};
use crate::wire::{Wire as _, kind};
use alloc::vec::Vec;

/// Maximum number of voters that receive a LEAVE.
const VOTERS: usize = 32;
/// Maximum number of other members that receive a LEAVE.
const OTHERS: usize = 3;
const TRIES: u32 = 3;
/// Number of acknowledgements that are enough: two members gossip the departure to the others.
const REQUIRED_ACKS: usize = 2;

/// The departure of this node, while it is in progress.
#[derive(Debug)]
pub(super) struct Leaving {
    /// Recipients that have not acknowledged.
    unacknowledged: Vec<NodeId>,
    /// Number of acknowledgements still needed.
    needed: usize,
    /// The leader, until it has acknowledged. Its acknowledgement is required in any case.
    leader: Option<NodeId>,
    tries: u32,
    until: Instant,
    done: bool,
}

impl Membership {
    /// Starts to leave: sends LEAVE to the leader, up to 32 voters and 3 other members. Calling it again has no effect.
    ///
    /// The leader must receive the LEAVE from this node itself. Gossip could be slower than a successor at this
    /// address. This node would then count as failed, and its locks would stay taken until their leases expire.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_>, leader: Option<NodeId>) {
        if self.leaving.is_some() {
            return;
        }
        let leader = leader.filter(|&leader| self.table.get(leader).is_some());
        let mut recipients: Vec<NodeId> = leader.into_iter().collect();
        let partners = self.detector.partners.iter().copied();
        recipients.extend(partners.filter(|&id| Some(id) != leader));
        let voter = |id: &NodeId| {
            self.table
                .get(*id)
                .is_some_and(|entry| entry.member.role == Role::Voter)
        };
        // Voters with an open session come first: they need no handshake.
        let voters = self
            .peer_ids
            .iter()
            .filter(|id| voter(id))
            .chain(self.table.voters());
        for &id in voters {
            if recipients.len() >= VOTERS {
                break;
            }
            if id != self.me && !recipients.contains(&id) {
                recipients.push(id);
            }
        }
        self.rng.shuffle(&mut self.peer_ids);
        let members = self
            .peer_ids
            .iter()
            .copied()
            .filter(|&id| self.table.get(id).is_some());
        let mut others: Vec<NodeId> = members.collect();
        others.extend(
            self.table
                .iter()
                .map(|entry| entry.member.id)
                .take(VOTERS + OTHERS),
        );
        let limit = recipients.len() + OTHERS;
        for id in others {
            if recipients.len() < limit && !recipients.contains(&id) {
                recipients.push(id);
            }
        }
        self.leaving = Some(Leaving {
            needed: recipients.len().min(REQUIRED_ACKS),
            leader,
            done: recipients.is_empty(),
            unacknowledged: recipients,
            tries: 0,
            until: cx.now + cx.config.tuning.leave_timeout,
        });
        if self.has_left() {
            self.stop();
        } else {
            self.leave_due(cx);
        }
    }

    /// Returns whether leaving is complete. After that, nothing is sent or handled.
    pub(crate) fn has_left(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.done)
    }

    fn stop(&mut self) {
        self.timers = Timers::default();
        self.actions.clear();
    }

    pub(super) fn leave_due(&mut self, cx: &mut Context<'_>) {
        let Some(leaving) = &mut self.leaving else {
            return;
        };
        if cx.now >= leaving.until && leaving.tries > 0 {
            leaving.done = true;
            self.stop();
            return;
        }
        if leaving.tries < TRIES {
            leaving.tries += 1;
            for &peer in &leaving.unacknowledged {
                cx.send(peer, kind::LEAVE, |buf| (self.me, self.incarnation).put(buf));
            }
        }
        let next = cx.now + cx.config.tuning.leave_timeout / TRIES;
        self.timers.set(Timer::Leave, next.min(leaving.until));
    }

    /// Handles the LEAVE of a member. It is valid only for its sender.
    pub(super) fn handle_leave(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (leaver, incarnation) = <(NodeId, u32)>::decode(body).ok_or(BadFrame)?;
        if leaver != from {
            return Err(BadFrame);
        }
        cx.send(from, kind::LEAVE_ACK, |_| {});
        if self.table.get(from).is_some() {
            self.remove_member(cx, from, LeaveReason::Left, incarnation);
            return Ok(());
        }
        // The sender may be a member elsewhere, and its JOIN may still be on the way. So store a tombstone here too.
        let old = self.table.tombstone(cx.now, from);
        if old.is_none_or(|old| old.state != State::Left)
            && let Some(peer) = self.peers.get(&from)
        {
            let record = Record {
                id: from,
                addr: peer.addr,
                incarnation,
                state: State::Left,
                ..old.unwrap_or(self.own_record())
            };
            self.add_tombstone(cx, Record { age: 0, ..record });
            self.spread(cx, from);
        }
        Ok(())
    }

    pub(super) fn handle_leave_ack(&mut self, from: NodeId) {
        let Some(leaving) = &mut self.leaving else {
            return;
        };
        let Some(place) = leaving.unacknowledged.iter().position(|&peer| peer == from) else {
            return;
        };
        leaving.unacknowledged.swap_remove(place);
        leaving.needed = leaving.needed.saturating_sub(1);
        leaving.leader.take_if(|leader| *leader == from);
        if leaving.needed == 0 && leaving.leader.is_none() {
            leaving.done = true;
            self.stop();
        }
    }
}
