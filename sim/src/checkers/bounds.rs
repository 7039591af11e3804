//! Limits for the work of a process: wake-ups, datagrams and delays.

#[cfg(test)]
mod tests;

use super::truth::{LATE, Shared};
use super::{Interval, slot};
use crate::observe::{Command, Observer, Provenance, SimEvent};
use crate::world::{NodeIndex, World};
use quorate_core::{Duration, Instant, MAX_DATAGRAM, Stats};

/// Maximum wake-ups per second of a process without messages, under any conditions. A timer that is set to the past
/// again and again exceeds it.
const MAX_WAKES_PER_SECOND: u64 = 2_000;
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
/// Maximum time for which a due timer may fail to fire.
const STUCK: Duration = Duration::from_secs(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Load {
    wakes: u64,
    sent: u64,
    /// Number of datagrams that it sent since its start, without altered copies.
    total_sent: u64,
    /// Lowest number that its next datagram can have.
    next_number: u64,
    total_received: u64,
    /// Whether the node has left. Its program may still run, but its socket is no longer read.
    has_left: bool,
    /// Difference between the node's own counters and these two at the first check: sent, received.
    offsets: Option<(u64, u64)>,
    /// Chunks of messages that it had to send. The number decays over [`MESSAGES_COUNT`] seconds.
    chunks: u64,
    last_wake: Instant,
    wakes_at_once: u32,
    /// Since when its timer is known to be due, without firing or being set to a later time.
    due_since: Option<Instant>,
    stats: Option<Box<Stats>>,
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
                    let load = slot(&mut self.loads, sender.0);
                    load.sent += 1;
                    // An altered copy has the number of the original.
                    if datagram.number >= load.next_number {
                        load.next_number = datagram.number + 1;
                        load.total_sent += 1;
                    }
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
                let load = slot(&mut self.loads, node.0);
                load.total_received += u64::from(!load.has_left);
                load.wakes_at_once = 0;
                Ok(())
            }
            SimEvent::Event {
                node,
                event: quorate_core::Event::LeaveDone,
            } => {
                slot(&mut self.loads, node.0).has_left = true;
                Ok(())
            }
            SimEvent::Woke { node, late } => self.on_woke(world, node, late),
            SimEvent::Command { node, command } => {
                self.on_command(world, node, command);
                Ok(())
            }
            SimEvent::Settled { node } => {
                let load = slot(&mut self.loads, node.0);
                load.due_since = load.due_since.filter(|_| overdue(world, node).is_some());
                if self.second.is_due(world.now()) {
                    return self.check_all(world);
                }
                Ok(())
            }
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

    fn on_woke(&mut self, world: &World, node: NodeIndex, late: Duration) -> Result<(), String> {
        let now = world.now();
        let load = slot(&mut self.loads, node.0);
        load.wakes += 1;
        load.due_since = None;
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
        )?;
        if late <= LATE {
            return Ok(());
        }
        let truth = self.truth.borrow();
        let late = truth.lateness(now, node, late);
        check!(
            TimerIsOnTime.unless(!truth.undisturbed_since(node, now - late - LATE)),
            late <= LATE,
            "{node} is woken {late:.3?} late without a cause"
        )
    }

    fn on_command(&mut self, world: &World, node: NodeIndex, command: &Command) {
        if matches!(command, Command::ListLocks { .. }) {
            let load = slot(&mut self.loads, node.0);
            load.wakes_at_once = load.wakes_at_once.saturating_sub(WAKES_PER_PAGE);
        }
        let (payload, targets) = match command {
            Command::Send { to, payload, .. } | Command::Request { to, payload, .. } => {
                let all = *to == quorate_core::Target::All;
                let members = world
                    .processes()
                    .filter(|(_, process)| process.ended.is_none())
                    .count();
                (payload, if all { members as u64 } else { 1 })
            }
            Command::Reply { payload, .. } => (payload, 1),
            // A call, its reply, and an entry or a round are as much work as a small message to two members.
            Command::Lock { .. } | Command::ListLocks { .. } => (&Default::default(), 2),
            _ => return,
        };
        slot(&mut self.loads, node.0).chunks += targets * (2 + payload.len() as u64 / 1_000);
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
            let wakes = std::mem::take(&mut load.wakes);
            let sent = std::mem::take(&mut load.sent);
            load.chunks = load.chunks * (MESSAGES_COUNT - 1) / MESSAGES_COUNT;
            let undisturbed = truth.undisturbed_since(index, now - SECOND * 2);
            // A process with a fast clock is excused: more than one of its own seconds passes in one second.
            check!(
                WakeUpsAreBounded.unless(!undisturbed),
                wakes <= MAX_WAKES_PER_SECOND + chunks,
                "{index} was woken {wakes} times in a second"
            )?;
            let allowed = MAX_SENT_PER_SECOND
                + SENT_EACH * truth.node(index).member_count as u64
                + SENT_PER_CHUNK * chunks;
            check!(
                DatagramsAreBounded.unless(!undisturbed),
                sent <= allowed,
                "{index} sent {sent} datagrams in a second; at most {allowed} are expected"
            )?;
            // An input may set the timer to a time long past. So the due time does not show how long the timer has
            // waited.
            let late = overdue(world, index).filter(|_| undisturbed);
            load.due_since = late.map(|_| load.due_since.unwrap_or(now));
            let overdue_for = load
                .due_since
                .map_or(Duration::ZERO, |since| now.saturating_since(since));
            check!(
                TimerFires.unless(!undisturbed),
                overdue_for < STUCK,
                "the timer of {index} was due {:.3} s ago and does not fire",
                late.unwrap_or_default().as_secs_f64()
            )?;
            let stats = node.stats();
            let has_decreased = load
                .stats
                .as_ref()
                .is_some_and(|before| has_decreased(before, stats));
            check!(
                CountersRise,
                !has_decreased,
                "a counter of {index} fell: {stats:?}"
            )?;
            let counted = (stats.datagrams_sent, stats.datagrams_received);
            // The checker may not have seen the datagrams before its first check.
            let offsets = load.offsets.get_or_insert((
                counted.0.wrapping_sub(load.total_sent),
                counted.1.wrapping_sub(load.total_received),
            ));
            let actual = (
                load.total_sent.wrapping_add(offsets.0),
                load.total_received.wrapping_add(offsets.1),
            );
            check!(
                DatagramsAreCounted,
                counted == actual,
                "{index} counts {counted:?} datagrams sent and received; there were {actual:?}"
            )?;
            match &mut load.stats {
                Some(before) => (**before).clone_from(stats),
                None => load.stats = Some(Box::new(stats.clone())),
            }
        }
        Ok(())
    }
}

/// Returns how long the timer of a process has been due, on its own clock. `None` if it is not due.
fn overdue(world: &World, node: NodeIndex) -> Option<Duration> {
    let process = world.process(node);
    let due = process.node()?.poll_timeout()?;
    let local = world.clock(process.host);
    (due <= local).then(|| local.saturating_since(due))
}

/// Returns whether any counter has decreased.
fn has_decreased(before: &Stats, after: &Stats) -> bool {
    let counters = |stats: &Stats| {
        [
            stats.datagrams_received,
            stats.datagrams_opened,
            stats.datagrams_sent,
            stats.bytes_sent,
            stats.handshakes,
            stats.rekeys,
            stats.messages_sent,
            stats.messages_received,
            stats.retransmits,
            stats.suspicions,
            stats.refutations,
        ]
    };
    let reasons = quorate_core::DropReason::ALL.iter();
    counters(before)
        .iter()
        .zip(counters(after))
        .any(|(&before, after)| after < before)
        || reasons
            .copied()
            .any(|reason| after.dropped(reason) < before.dropped(reason))
}
