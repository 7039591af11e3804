//! Checks that everything a node stores stays within its limits.

#[cfg(test)]
mod tests;

use super::slot;
use super::truth::{M1, Shared};
use crate::observe::{Observer, SimEvent};
use crate::world::{NodeIndex, World};
use quorate_core::{DropReason, Duration, Instant, UsageRow};

/// Number of inputs between two counts of a node. One count takes about as long as 100 inputs.
const INPUTS: u32 = 256;

/// Time for which a node keeps a half-open session, and the tolerance of this rule.
const HALF_OPEN: Duration = Duration::from_secs(10);
const SLACK: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
struct NodeState {
    /// Number of inputs since the last count.
    inputs: u32,
    /// When the last M1 arrived, on the clock of the host. An M1 creates a half-open session.
    last_m1: Instant,
}

/// Counts the items that each node stores, in the node's own containers.
#[derive(Debug)]
pub(super) struct Usage {
    truth: Shared,
    states: Vec<NodeState>,
}

impl Observer for Usage {
    fn name(&self) -> &'static str {
        "usage"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Settled { node } => {
                let inputs = &mut slot(&mut self.states, node.0).inputs;
                *inputs += 1;
                if *inputs < INPUTS {
                    return Ok(());
                }
                *inputs = 0;
                self.check(world, node)
            }
            SimEvent::Arrived { node, datagram, .. } if datagram.head[1] == M1 => {
                slot(&mut self.states, node.0).last_m1 = world.clock(world.process(node).host);
                Ok(())
            }
            SimEvent::Stopped { node } => self.check(world, node),
            _ => Ok(()),
        }
    }

    fn finish(&mut self, world: &World) -> Result<(), String> {
        let mut processes = world.processes().filter(|(_, process)| process.ended.is_none());
        processes.try_for_each(|(index, _)| self.check(world, index))
    }
}

impl Usage {
    pub(super) const fn new(truth: Shared) -> Self {
        Self {
            truth,
            states: Vec::new(),
        }
    }

    fn check(&self, world: &World, index: NodeIndex) -> Result<(), String> {
        let process = world.process(index);
        let Some(node) = process.node() else {
            return Ok(());
        };
        let dropped = node.stats().dropped(DropReason::ImplausibleNumber);
        check!(
            NumbersArePlausible,
            dropped == 0,
            "{index} dropped {dropped} messages of correct members because of implausible numbers"
        )?;
        let usage = node.usage();
        check_limits(index, usage.rows())?;
        let mut rows = usage.rows().iter();
        let half_open = rows.find(|row| row.name == "half-open sessions");
        let last_m1 = self
            .states
            .get(index.0)
            .map_or(Instant::ZERO, |state| state.last_m1);
        let since_m1 = world.clock(process.host).saturating_since(last_m1);
        let is_overdue =
            since_m1 > HALF_OPEN + SLACK && self.truth.borrow().undisturbed_since(index, world.now() - SLACK);
        let count = half_open.map_or(0, |row| row.used);
        check!(
            HalfOpenSessionExpires.unless(!is_overdue || !process.is_live()),
            count == 0,
            "{index} keeps {count} half-open sessions, {since_m1:.3?} after the last handshake began; they expire after {HALF_OPEN:?}"
        )
    }
}

fn check_limits(index: NodeIndex, rows: &[UsageRow]) -> Result<(), String> {
    rows.iter().try_for_each(|row| {
        check!(
            MemoryIsBounded,
            row.used <= row.limit,
            "{index} exceeds a limit, {}: {} of at most {}",
            row.name,
            row.used,
            row.limit
        )
    })
}
