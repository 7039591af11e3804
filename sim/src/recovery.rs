//! Decides whether a cluster has recovered from its faults, and how long that may take.

use crate::app::App;
use crate::sim::Sim;
use crate::world::{NodeIndex, Process, World};
use quorate_core::internal::BOOTSTRAP_DELAY;
use quorate_core::internal::{GroupId, WitnessRecord};
use quorate_core::{Config, ConsensusProblem, Duration, LockMode, NodeId, Role};
use std::collections::BTreeSet;

/// Interval between two checks in the calm phase.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of bootstraps or elections that fail before one succeeds.
const TRIALS: u32 = 8;

/// Maximum time that a replica has to keep up before it gets the second of two seats, or a seat in a swap.
pub const MAX_PROBATION: Duration = Duration::from_secs(60);

/// Returns the maximum time from the end of the last fault until every member lists all others.
///
/// Failed addresses are redialled every `heal_interval`, and names are re-resolved every `refresh_interval`.
/// Each attempt can reach a host that has not yet noticed the failure itself (`heartbeat_timeout`). Up to
/// four hosts in a row must find their missing members.
pub fn recovery_bound(config: &Config) -> Duration {
    let refresh = config.tuning.refresh_interval.unwrap_or(Duration::ZERO);
    refresh + 4 * config.tuning.heal_interval + 4 * config.tuning.heartbeat_timeout
}

/// Returns the maximum time from the end of the last fault until the cluster grants locks again.
///
/// It is the sum of these times:
///
/// - All members find each other ([`recovery_bound`]).
/// - Members give up on a quorum that is lost for good. That takes `max_ttl` without contact, plus two
///   heartbeat timeouts in which enough other voters are ready.
/// - The last contact with a coordinator counts for two election timeouts.
/// - Up to eight bootstraps or elections fail because two candidates compete. Each takes up to twice the
///   election timeout for each candidate.
/// - A bootstrap candidate waits for `BOOTSTRAP_DELAY` and `bootstrap_wait`, and the new cluster then waits
///   out its grace period. With a witness, the same time passes before a takeover.
/// - With a witness, a replica has to keep up for as long as a minute before it becomes the second voter.
/// - A node that is still leaving needs up to `max_ttl`, `leave_wait` and `leave_timeout`.
pub fn group_bound(config: &Config) -> Duration {
    let grace = config.max_ttl + config.max_ttl * u32::from(config.drift_permille) / 1000;
    let probation = config
        .locks
        .witness_url()
        .map_or(Duration::ZERO, |_| MAX_PROBATION);

    recovery_bound(config)
        + probation
        + config.tuning.leave_wait
        + config.tuning.leave_timeout
        + 2 * config.max_ttl
        + 2 * config.tuning.heartbeat_timeout
        + (2 + 4 * TRIALS) * config.tuning.election_timeout
        + BOOTSTRAP_DELAY
        + config.tuning.bootstrap_wait
        + grace
}

/// Returns the maximum time until a waiter is granted a lock in an open group, if no holder keeps the lock.
///
/// It is the sum of these times:
///
/// - The lease of a departed holder ends by the clock of a leader that knows nothing newer.
/// - Earlier waiters are granted the lock, or dropped, within `waiter_ttl`.
/// - A cancelled request can still be granted. Its lease ends after `waiter_ttl`.
/// - Each earlier waiter releases the lock within the time of a message.
pub fn lock_bound(config: &Config) -> Duration {
    let lease = config.max_ttl + config.max_ttl * u32::from(config.drift_permille) / 1000;
    lease + 2 * config.waiter_ttl + config.message_timeout
}

/// Runs until no process is being replaced, every member lists all others, and a group is open if there are
/// locks. It gives up silently after its bound, because a program can prevent recovery.
pub(crate) fn run_until_recovered<A: App>(sim: &mut Sim<A>, config: &Config, stop_timeout: Duration) {
    let end = sim.now() + stop_timeout + group_bound(config);
    while sim.violations().is_empty() && sim.now() < end {
        let has_group = config.locks.mode() == LockMode::Off || unmet_requirement(sim).is_none();
        if has_group && !sim.is_replacing() && list_errors(sim).is_empty() {
            return;
        }
        sim.run_for(CHECK_INTERVAL);
    }
}

/// Returns whether a running coordinator is ready to grant locks.
pub(crate) fn can_grant(world: &World) -> bool {
    world.processes().any(|(_, process)| {
        let Some(node) = process.node() else {
            return false;
        };

        process.ended.is_none()
            && process.paused.is_none()
            && node.replica().leadership().is_some()
            && node.replica().has_opened()
            && node.locks().has_mandate(world.clock(process.host))
    })
}

/// Returns all differences between the member lists and the running members.
pub fn list_errors<A: App>(sim: &Sim<A>) -> Vec<String> {
    let world = sim.world();
    let is_live = |process: &Process| process.is_live() && process.member;
    let members: Vec<_> = world
        .processes()
        .filter(|(_, process)| is_live(process))
        .collect();

    let mut errors = Vec::new();
    for &(index, process) in &members {
        let Some(node) = process.node() else {
            continue;
        };

        let mut missing: BTreeSet<_> = members.iter().map(|&(other, _)| other).collect();
        missing.remove(&index);
        for member in node.members() {
            let Some(other) = world.find(member.id) else {
                errors.push(format!("{index} lists {}, which never existed", member.id));
                continue;
            };
            let is_expected = missing.remove(&other);
            if !is_expected {
                errors.push(format!("{index} lists {other}, which is not a live member"));
                continue;
            }

            // A member whose address has changed stays listed until the others send to the old address.
            let addr = world.process(other).addr;
            if member.addr != addr {
                errors.push(format!("{index} lists {other} at {}, not at {addr}", member.addr));
            }
        }

        for other in missing {
            errors.push(format!("{index} does not list {other}"));
        }
    }
    errors
}

/// Returns the live voters if they must have a group, that is, if there are enough to bootstrap and not too
/// many.
pub fn voters(world: &World) -> Option<Vec<(NodeIndex, &Process)>> {
    let is_live =
        |process: &Process| process.is_live() && process.member && process.config.role == Role::Eligible;
    let voters: Vec<_> = world
        .processes()
        .filter(|(_, process)| is_live(process))
        .collect();
    let (_, first) = voters.first()?;
    let config = &first.config;

    // Without fixed seats, one voter is enough, and there is no maximum.
    let seats = config.locks.fixed_voters();
    if seats == 0 {
        return Some(voters);
    }

    let names: BTreeSet<_> = voters.iter().map(|(_, process)| &process.config.name).collect();
    let has_namesakes = config.locks.mode() == LockMode::Voters && names.len() < voters.len();
    if has_namesakes || !(seats / 2 + 1..=seats).contains(&voters.len()) {
        return None;
    }
    Some(voters)
}

/// Returns the first requirement of a working group that is not met, if there must be a group.
pub fn unmet_requirement<A: App>(sim: &Sim<A>) -> Option<String> {
    let world = sim.world();
    let Some(voters) = voters(world) else {
        return competing_leaders(world);
    };
    let (_, group) = match current_group(sim) {
        Ok(current) => current,
        Err(message) => return Some(message),
    };

    let leader = voters.iter().find_map(|&(index, process)| {
        let service = process.node()?.locks();
        service.raft().leadership().map(|_| (index, service))
    });
    let Some((leader, service)) = leader else {
        return Some(format!("the group {group} has no leader"));
    };
    let replica = service.raft();
    let config = &world.process(leader).config;
    if !service.has_mandate(world.clock(world.process(leader).host)) {
        return Some(format!("{leader} has no mandate"));
    }

    // A node that does not need the witness notices its recovery only after a while.
    let mut nodes = world
        .processes()
        .filter(|(_, process)| process.is_live() && process.config.locks.witness_url().is_some());
    if let Some((index, _)) = nodes.find(|(_, process)| reports_witness(world, process)) {
        return Some(format!("{index} reports that the witness fails"));
    }

    if !replica.has_opened() {
        return Some(format!("{leader} has not opened the group {group}"));
    }

    let seats = replica.seats()?;
    let seated = |process: &Process| {
        let node = process.node();
        node.is_some_and(|node| seats.contains(node.replica().id()))
    };
    let seated_count = voters.iter().filter(|(_, process)| seated(process)).count();
    let is_complete = if replica.rules().has_fixed_seats() {
        // The seat of a departed voter is kept for the next voter.
        seated_count == voters.len()
    } else {
        // The number of seats is odd, except that a group with a witness can have two.
        let limit = voters.len().min(config.max_voters.into());
        let keeps_two = limit == 2 && config.locks.mode() == LockMode::Witness;
        let target = limit - usize::from(limit.is_multiple_of(2) && !keeps_two);
        seated_count == target && seats.len() == target
    };
    if !is_complete {
        let filled = seats.len();
        let live = voters.len();
        return Some(format!(
            "the group {group} has {filled} seats, and {seated_count} of {live} live voters have one"
        ));
    }

    if seats.len() == 2 && config.locks.mode() == LockMode::Witness {
        let standby = sim
            .record()
            .and_then(WitnessRecord::parse)
            .and_then(|record| record.standby);
        if standby != replica.other_seat() {
            return Some(format!("the group {group} has two seats, and no standby"));
        }
    }
    None
}

fn reports_witness(world: &World, process: &Process) -> bool {
    let problem = process
        .node()
        .and_then(|node| node.status(world.clock(process.host)).consensus.problem);
    matches!(problem, Some(ConsensusProblem::WitnessFails { .. }))
}

/// Returns an error if two groups have leaders. This can happen for a while if there were too many voters,
/// but then one of the groups must yield.
fn competing_leaders(world: &World) -> Option<String> {
    let running = world
        .processes()
        .filter(|(_, process)| process.is_live() && process.member);
    let mut led = running.filter_map(|(index, process)| {
        let replica = process.node()?.replica();
        replica.leadership()?;
        Some((index, replica.group()?))
    });

    let (first, group) = led.next()?;
    let (second, other) = led.find(|&(_, other)| other != group)?;
    Some(format!(
        "{first} leads the group {group}, and {second} leads {other}"
    ))
}

/// Returns the leader and the group on which all voters agree.
///
/// # Errors
/// Fails if a voter knows no group or no leader, or disagrees with the other voters.
pub fn current_group<A: App>(sim: &Sim<A>) -> Result<(NodeId, GroupId), String> {
    let Some(voters) = voters(sim.world()) else {
        return Err("there are too few or too many voters".to_owned());
    };

    let mut agreed = None;
    for (index, process) in voters {
        let Some(replica) = process.node().map(quorate_core::Node::replica) else {
            continue;
        };

        // Without fixed seats, the voters without a seat may be only the group's clients.
        if !replica.rules().has_fixed_seats() && !replica.is_seated() {
            continue;
        }
        let Some(group) = replica.group() else {
            return Err(format!("{index} belongs to no group"));
        };
        let Some(leader) = replica.leader() else {
            return Err(format!("{index} has no leader in the group {group}"));
        };

        let own = (leader.node, group);
        let first = *agreed.get_or_insert(own);
        if first != own {
            return Err(format!(
                "{index} follows {leader} in the group {group}, but other members do not"
            ));
        }
    }

    agreed.ok_or_else(|| "no voter belongs to a group".to_owned())
}
