//! Announces this node's departure with LEAVE frames.

use super::peers::Peers;
use super::scope::{Scope, Timer};
use crate::base::{Instant, NodeId};
use crate::wire::{Wire as _, kind};
use alloc::vec::Vec;

/// Maximum number of voters that receive a LEAVE.
const VOTERS: usize = 32;
/// Maximum number of other members that receive a LEAVE.
const OTHERS: usize = 3;
const TRIES: u32 = 3;
/// Number of acknowledgements to wait for. Two members are enough to gossip the departure to the others.
const REQUIRED_ACKS: usize = 2;

/// The byte that ends the LEAVE of a [quiet](super::record::Flags::quiet) process.
pub(super) const QUIET: u8 = 1;

/// The progress of this node's departure.
#[derive(Debug)]
pub(super) enum Leave {
    NotStarted,
    Announced(Announced),
    /// The node no longer sends or handles frames.
    Done,
}

/// A LEAVE that is waiting for acknowledgements.
#[derive(Debug)]
pub(super) struct Announced {
    /// Recipients that have not acknowledged.
    unacknowledged: Vec<NodeId>,
    /// Number of acknowledgements still needed.
    needed: usize,
    /// The leader, until it has acknowledged. Its acknowledgement is always required.
    leader: Option<NodeId>,
    tries: u32,
    until: Instant,
}

/// Appends the `candidates` that are not in `recipients` yet, until there are `limit` recipients.
fn add_recipients(recipients: &mut Vec<NodeId>, limit: usize, candidates: impl Iterator<Item = NodeId>) {
    for id in candidates {
        if recipients.len() >= limit {
            break;
        }
        if !recipients.contains(&id) {
            recipients.push(id);
        }
    }
}

impl Leave {
    pub(super) const fn has_started(&self) -> bool {
        !matches!(self, Self::NotStarted)
    }

    /// Sends LEAVE to the leader, up to 32 voters and 3 other members. Calling it again has no effect.
    ///
    /// The leader must receive the LEAVE directly, because gossip could be slower than a successor at this
    /// address. This node would then count as failed, and its locks would stay taken until their leases
    /// expire.
    pub(super) fn start(
        &mut self,
        cx: &mut Scope<'_>,
        peers: &mut Peers,
        partners: &[NodeId],
        leader: Option<NodeId>,
    ) {
        if self.has_started() {
            return;
        }

        let table = cx.table;
        let leader = leader.filter(|&leader| table.contains(leader));
        let mut recipients: Vec<NodeId> = leader.into_iter().collect();

        // Prefer members with an open session, because they need no handshake.
        let connected = peers.ids().iter().filter(|id| table.voters().contains(id));
        let voters = partners.iter().chain(connected).chain(table.voters());
        add_recipients(
            &mut recipients,
            VOTERS,
            voters.copied().filter(|&id| id != table.me()),
        );

        // Add a few more members, starting with a random choice of the connected ones.
        peers.shuffle(cx.rng);
        let connected = peers.ids().iter().copied().filter(|&id| table.contains(id));
        let limit = recipients.len() + OTHERS;
        add_recipients(&mut recipients, limit, connected.chain(table.ids()));

        if recipients.is_empty() {
            self.finish(cx);
            return;
        }

        *self = Self::Announced(Announced {
            needed: recipients.len().min(REQUIRED_ACKS),
            leader,
            unacknowledged: recipients,
            tries: 0,
            until: cx.now + cx.config.tuning.leave_timeout,
        });
        self.handle_timeout(cx);
    }

    /// Sends or retransmits LEAVE, or stops waiting for its acknowledgements.
    pub(super) fn handle_timeout(&mut self, cx: &mut Scope<'_>) {
        let Self::Announced(leave) = self else { return };
        if cx.now >= leave.until && leave.tries > 0 {
            self.finish(cx);
            return;
        }

        if leave.tries < TRIES {
            leave.tries += 1;
            let own = cx.table.own_record();
            for &peer in &leave.unacknowledged {
                cx.send(peer, kind::LEAVE, |buf| {
                    (own.id, own.incarnation).put(buf);
                    if own.flags.quiet {
                        buf.push(QUIET);
                    }
                });
            }
        }

        let next = cx.now + cx.config.tuning.leave_timeout / TRIES;
        cx.timers.set(Timer::Leave, next.min(leave.until));
    }

    pub(super) fn handle_ack(&mut self, cx: &mut Scope<'_>, from: NodeId) {
        let Self::Announced(leave) = self else { return };
        let Some(place) = leave.unacknowledged.iter().position(|&peer| peer == from) else {
            return;
        };

        leave.unacknowledged.swap_remove(place);
        leave.needed = leave.needed.saturating_sub(1);
        leave.leader.take_if(|leader| *leader == from);
        debug_assert!(leave.needed <= leave.unacknowledged.len());

        if leave.needed == 0 && leave.leader.is_none() {
            self.finish(cx);
        }
    }

    fn finish(&mut self, cx: &mut Scope<'_>) {
        *self = Self::Done;
        cx.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::tests::{Bench, id};

    #[test]
    fn leave_waits_for_leader_when_others_have_acknowledged() {
        let mut bench = Bench::with_members(50);
        let mut leave = Leave::NotStarted;
        bench.call(|cx| leave.start(cx, &mut Peers::default(), &[], Some(id(50))));
        assert_eq!(bench.take_frames(kind::LEAVE).len(), VOTERS + OTHERS);
        bench.call(|cx| (1..=3).for_each(|n| leave.handle_ack(cx, id(n))));
        assert!(matches!(leave, Leave::Announced(_)));
        bench.call(|cx| leave.handle_ack(cx, id(50)));
        assert!(matches!(leave, Leave::Done));
    }
}
