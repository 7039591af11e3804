//! Reconnects to failed members: dials their last addresses, one at a time, for three days.

use super::timers::Timer;
use super::{Action, Membership, join};
#[cfg(feature = "simulation")]
use crate::base::Usage;
use crate::base::{Duration, Instant, NodeId};
use crate::event::{Event, LeaveReason};
use crate::outbox::Context;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::SocketAddr;

/// Maximum number of addresses kept.
const MAX_LOST: usize = 256;
/// How long an address is kept.
const LOST_TTL: Duration = Duration::from_secs(72 * 3600);
/// Maximum number of addresses dialled at once after an isolation.
const BURST: usize = 32;
/// Maximum time between two dials of an address, in heal intervals. It is short because it bounds how long the halves
/// of a small cluster stay apart after a network partition has ended.
const MAX_BACKOFF: u32 = 4;

#[derive(Debug)]
struct Address {
    addr: SocketAddr,
    until: Instant,
    next_dial: Instant,
    backoff: u32,
}

/// Last addresses of failed members.
#[derive(Debug, Default)]
pub(super) struct Lost(BTreeMap<NodeId, Address>);

impl Lost {
    #[cfg(feature = "simulation")]
    pub(super) fn usage(&self, usage: &mut Usage) {
        usage.row("lost members", self.0.len(), MAX_LOST);
    }

    /// Removes a member that has joined again or has left.
    pub(super) fn remove(&mut self, id: NodeId) {
        self.0.remove(&id);
    }

    /// Removes all other processes that were lost at this address, because `peer` answered there. `peer` itself stays
    /// until it is a member again: a session alone does not make it one.
    pub(super) fn remove_addr(&mut self, addr: SocketAddr, peer: NodeId) {
        self.0.retain(|&id, lost| lost.addr != addr || id == peer);
    }
}

impl Membership {
    /// Stores the address of a failed member, to dial it later.
    pub(super) fn add_lost(&mut self, cx: &Context<'_>, id: NodeId, addr: SocketAddr) {
        if self.lost.0.len() >= MAX_LOST
            && let Some(oldest) = self
                .lost
                .0
                .iter()
                .min_by_key(|(_, lost)| lost.until)
                .map(|(&id, _)| id)
        {
            self.lost.0.remove(&oldest);
        }
        let address = Address {
            addr,
            until: cx.now + LOST_TTL,
            next_dial: cx.now,
            backoff: 1,
        };
        self.lost.0.insert(id, address);
        let wait = self.jittered(cx.config.tuning.heal_interval);
        self.timers.set_if_unset(Timer::Heal, cx.now + wait);
    }

    /// Returns a random duration between 3/4 and 5/4 of `duration`.
    pub(super) fn jittered(&mut self, duration: Duration) -> Duration {
        duration * 3 / 4 + duration * (self.rng.below(512) as u32) / 1024
    }

    /// Dials the lost member that has been due for the longest time.
    pub(super) fn heal(&mut self, cx: &mut Context<'_>) {
        self.lost.0.retain(|_, lost| lost.until > cx.now);
        if self.lost.0.is_empty() || self.leaving.is_some() {
            return;
        }
        let interval = self.jittered(cx.config.tuning.heal_interval);
        let due = self.lost.0.values_mut().filter(|lost| lost.next_dial <= cx.now);
        if let Some(lost) = due.min_by_key(|lost| lost.next_dial) {
            lost.next_dial = cx.now + interval * lost.backoff;
            lost.backoff = (lost.backoff * 2).min(MAX_BACKOFF);
            let addr = lost.addr;
            // Any process may answer: the failed one may have been replaced.
            self.push_action(Action::Dial { addr, expect: None });
        }
        let wait = self.jittered(cx.config.tuning.heal_interval);
        self.timers.set(Timer::Heal, cx.now + wait);
    }

    /// Starts over if this node was isolated or paused: no echo arrived for more than a quarter of `tombstone_timeout`.
    ///
    /// The records of this node could then bring departed members back, because others may have dropped the tombstones.
    /// So this node removes all its members and dials their addresses before it sends any record.
    pub(super) fn check_isolation(&mut self, cx: &mut Context<'_>) {
        if cx.now - self.last_echo <= cx.config.isolation() {
            return;
        }
        self.last_echo = cx.now;
        self.table.remove_failed_tombstones();
        self.arm_tombstones();
        let members: Vec<NodeId> = self.table.iter().map(|entry| entry.member.id).collect();
        for id in members {
            let Some(entry) = self.table.remove(id) else {
                continue;
            };
            let addr = entry.member.addr;
            self.stop_monitoring(id);
            self.add_lost(cx, id, addr);
            let reason = LeaveReason::Failed;
            cx.events.push_back(Event::MemberLeft {
                member: entry.member,
                reason,
            });
        }
        self.gossip_queue.clear();
        self.details.clear();
        self.detector.clear();
        self.choose_partners(cx);
        for i in 0..self.peer_ids.len() {
            self.start_join(cx, self.peer_ids[i], join::FLAG_SOLICIT);
        }
        let mut dials = Vec::with_capacity(BURST);
        for lost in self.lost.0.values_mut().take(BURST) {
            lost.next_dial = cx.now + cx.config.tuning.heal_interval;
            dials.push(lost.addr);
        }
        for addr in dials {
            self.push_action(Action::Dial { addr, expect: None });
        }
    }

    /// Handles a dial without an answer. It does not count against a member: only the failure detector's deadlines do.
    pub(crate) fn dial_failed(&mut self, _cx: &mut Context<'_>, addr: SocketAddr) {
        self.redirect_failed(super::canonical(addr));
    }
}
