//! Checks that timers fire under any load: a process that has members must keep sending to them.

#[cfg(test)]
mod tests;

use super::Interval;
use super::truth::{PARTNERS, Shared, Truth};
use crate::observe::{Observer, SimEvent};
use crate::world::{NodeIndex, World};
use quorate_core::Duration;

/// Number of heartbeats in a row that may be missing.
const HEARTBEATS: u32 = 4;
/// Maximum pause between two datagrams of a handshake.
const PAUSE: Duration = Duration::from_secs(2);

/// Time in which two processes replace a session that one of them has lost. It is four times `heartbeat_timeout` if
/// that is longer.
const REPAIRED: Duration = Duration::from_secs(15);

/// Checks when each process sends.
#[derive(Debug)]
pub(super) struct Timers {
    truth: Shared,
    check_interval: Interval,
}

impl Observer for Timers {
    fn name(&self) -> &'static str {
        "timers"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Settled { .. } if self.check_interval.is_due(world.now()) => self.check_all(world),
            _ => Ok(()),
        }
    }
}

impl Timers {
    pub(super) const fn new(truth: Shared) -> Self {
        Self {
            truth,
            check_interval: Interval::new(Duration::from_millis(500)),
        }
    }

    /// Checks that `node` can open the datagrams of `from`.
    ///
    /// If it cannot, the two use different sessions. Both notice that and make a new one, which takes a complete
    /// handshake. Its datagrams are longer than most others, so a path that has lost anything proves nothing.
    fn check_opens(
        &self,
        world: &World,
        truth: &Truth,
        node: NodeIndex,
        from: NodeIndex,
    ) -> Result<(), String> {
        let since = world.now() - REPAIRED.max(truth.node(node).timeout * 4);
        let was_refused = truth
            .path(from, node)
            .refused_at
            .is_some_and(|was_refused| was_refused < since);
        let is_quiet = truth.path(from, node).lost_until < since
            && truth.path(node, from).lost_until < since
            && truth.undisturbed_since(node, since)
            && truth.undisturbed_since(from, since)
            && truth.lists_since(node, from, since)
            && truth.lists_since(from, node, since);
        check!(
            BrokenSessionIsReplaced.unless(!is_quiet),
            !was_refused,
            "{node} has opened no datagram from {from} for {:.3} s, though they arrive and both list each other",
            world.now().saturating_since(since).as_secs_f64()
        )
    }

    fn check_all(&self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        let now = world.now();
        for node in (0..truth.count()).map(NodeIndex) {
            let own = truth.node(node);
            let bound = (own.interval * HEARTBEATS).max(PAUSE);
            let since = now - bound;
            if own.member_count == 0
                || !world.process(node).is_live()
                || !truth.undisturbed_since(node, since)
            {
                continue;
            }
            // Each partner is checked only in a small cluster, because other members are probed in turn. A process with
            // low dial limits is excused. It opens its sessions one after the other, also those to the successors of
            // former processes.
            let config = &world.process(node).config;
            let has_low_limits =
                config.tuning.max_dials < truth.addresses() || config.tuning.dials_per_second < 50;
            let was_small = own.voter_count < PARTNERS && own.crowded_at < Some(since);
            let checks_partners = own.voter && was_small && !has_low_limits;
            let mut listed_long = false;
            for (&other, listed) in &own.members {
                if !listed.present || listed.since > since {
                    continue;
                }
                listed_long = true;
                // Datagrams to an address without a process cannot be assigned to a receiver.
                let peer = world.process(other);
                if !checks_partners || !listed.voter || !peer.is_live() {
                    continue;
                }
                self.check_opens(world, &truth, node, other)?;
                // Others may still send to the old address of a process that has moved. `moved` is set only when it
                // sends its first datagram from the new one.
                let knows_address = !truth.node(other).moved && peer.addr == truth.node(other).addr;
                let sent = truth.path(node, other).sent_at;
                check!(
                    PartnerGetsHeartbeats.unless(!knows_address),
                    sent >= since,
                    "{node} has sent nothing to its partner {other} for {:.3} s; a heartbeat is due every {:.3} s",
                    now.saturating_since(sent).as_secs_f64(),
                    own.interval.as_secs_f64()
                )?;
            }
            check!(
                MemberKeepsSending.unless(!listed_long),
                own.last_sent >= since,
                "{node} has members and has sent nothing for {:.3} s",
                now.saturating_since(own.last_sent).as_secs_f64()
            )?;
        }
        Ok(())
    }
}
