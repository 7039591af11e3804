//! Limits for the work of a process: wake-ups and datagrams.

#[cfg(test)]
mod tests;

use super::truth::Shared;
use super::{Interval, slot};
use crate::observe::{Command, Observer, Provenance, SimEvent};
use crate::world::{NodeIndex, World};
use quorate_core::{Duration, Instant, MAX_DATAGRAM, Target};

/// Maximum wake-ups of a process at the same instant, without a datagram in between.
const MAX_WAKES_AT_ONCE: u32 = 200;
/// Additional wake-ups for each page of a list. A leader with the only seat answers its own user without a datagram.
const WAKES_PER_PAGE: u32 = 2;
/// Maximum datagrams per second of a node without messages, and the additional number for each member that it lists.
const MAX_SENT_PER_SECOND: u64 = 3_000;
const SENT_EACH: u64 = 100;
/// Additional datagrams per second for each chunk of messages, about one kilobyte.
const SENT_PER_CHUNK: u64 = 16;
/// Number of seconds for which messages count. They may be in transit for as long.
const MESSAGES_COUNT: u64 = 30;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Load {
    sent: u64,
    /// Chunks of messages that it had to send. The number decays over [`MESSAGES_COUNT`] seconds.
    chunks: u64,
    last_wake: Instant,
    wakes_at_once: u32,
}

/// Checks the work of each process once per second.
#[derive(Debug)]
pub(super) struct Bounds {
    truth: Shared,
    loads: Vec<Load>,
    second: Interval,
}

impl Observer for Bounds {
    fn name(&self) -> &'static str {
        "bounds"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Sent { datagram, .. } => {
                if let (Some(sender), Provenance::Original | Provenance::Altered) =
                    (datagram.sender, datagram.provenance)
                {
                    slot(&mut self.loads, sender.0).sent += 1;
                    let fits = datagram.len > 0 && datagram.len <= MAX_DATAGRAM;
                    return check!(
                        DatagramFits.unless(datagram.provenance != Provenance::Original),
                        fits,
                        "{sender} sent a datagram of {} bytes; at most {MAX_DATAGRAM} are allowed",
                        datagram.len
                    );
                }
                Ok(())
            }
            SimEvent::Arrived { node, .. } => {
                slot(&mut self.loads, node.0).wakes_at_once = 0;
                Ok(())
            }
            SimEvent::Woke { node, .. } => self.on_woke(world, node),
            SimEvent::Command { node, command } => {
                self.on_command(world, node, command);
                Ok(())
            }
            SimEvent::Settled { .. } if self.second.is_due(world.now()) => self.check_all(world),
            _ => Ok(()),
        }
    }
}

impl Bounds {
    pub(super) const fn new(truth: Shared) -> Self {
        Self {
            truth,
            loads: Vec::new(),
            second: Interval::new(SECOND),
        }
    }

    fn on_woke(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        let now = world.now();
        let load = slot(&mut self.loads, node.0);
        load.wakes_at_once = if load.last_wake == now {
            load.wakes_at_once + 1
        } else {
            1
        };
        load.last_wake = now;
        check!(
            NoBusyTimer,
            load.wakes_at_once <= MAX_WAKES_AT_ONCE,
            "{node} is woken by its timer again and again at the same time; the timer is due at {:?} on its own clock, which shows {:?}",
            world
                .process(node)
                .node()
                .and_then(quorate_core::Node::poll_timeout),
            world.clock(world.process(node).host)
        )
    }

    fn on_command(&mut self, world: &World, node: NodeIndex, command: &Command) {
        if matches!(command, Command::ListLocks { .. }) {
            let load = slot(&mut self.loads, node.0);
            load.wakes_at_once = load.wakes_at_once.saturating_sub(WAKES_PER_PAGE);
        }
        let (len, targets) = match command {
            Command::Send {
                to: Target::Node(_),
                message,
                ..
            } => (message.size(), 1),
            Command::Send { message, .. } => {
                let members = world.processes().filter(|(_, process)| process.ended.is_none());
                (message.size(), members.count() as u64)
            }
            Command::Value { value, .. } => (value.len(), 1),
            Command::Answer { answer, .. } => (answer.as_ref().map_or(0, |reply| reply.len()), 1),
            // A call, its reply, and an entry or a round are as much work as a small message to two members.
            Command::Lock { .. } | Command::ListLocks { .. } => (0, 2),
            _ => return,
        };
        slot(&mut self.loads, node.0).chunks += targets * (2 + len as u64 / 1_000);
    }

    fn check_all(&mut self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        let now = world.now();
        let chunks: u64 = self.loads.iter().map(|load| load.chunks).sum();
        for (index, process) in world.processes() {
            let Some(node) = process.node().filter(|_| process.ended.is_none()) else {
                continue;
            };
            let load = slot(&mut self.loads, index.0);
            let sent = std::mem::take(&mut load.sent);
            load.chunks = load.chunks * (MESSAGES_COUNT - 1) / MESSAGES_COUNT;
            let undisturbed = truth.undisturbed_since(world, index, now - SECOND * 2);
            // After a pause, a process does the work of several seconds at once.
            let allowed =
                MAX_SENT_PER_SECOND + SENT_EACH * node.members().count() as u64 + SENT_PER_CHUNK * chunks;
            check!(
                DatagramsAreBounded.unless(!undisturbed),
                sent <= allowed,
                "{index} sent {sent} datagrams in a second; at most {allowed} are expected"
            )?;
        }
        Ok(())
    }
}
