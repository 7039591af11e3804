//! Draws what a platform does to a service without a fixed number of voters: it scales the replicas, rolls
//! out new ones, and replaces those that it cannot reach. Each action is a set of ordinary faults.

use crate::fault::{Fault, FaultKind, Host, HostSet};
use crate::random::Random;
use crate::schedule::Schedule;
use quorate_core::Duration;

/// Maximum number of replicas.
const MAX_REPLICAS: u64 = 50;
/// Mean time between two actions.
const INTERVAL: Duration = Duration::from_secs(40);

/// Returns the faults of each action.
pub(super) fn draw(schedule: &Schedule) -> Vec<Vec<Fault>> {
    if schedule.cluster_size > 0 {
        return Vec::new();
    }

    let count = schedule.chaos.as_secs().div_ceil(INTERVAL.as_secs()).min(1000);
    let mut actions = Vec::new();
    for number in 0..count {
        let faults = action(&mut Random::new(schedule.seed, "platform", number), schedule);
        if faults.iter().all(|fault| fault.end() <= schedule.chaos) {
            actions.push(faults);
        }
    }
    actions
}

fn action(random: &mut Random, schedule: &Schedule) -> Vec<Fault> {
    let hosts = schedule.hosts;
    let at = random.millis(0, schedule.chaos.as_millis() as u64);
    let length = random.scaled_millis(2_000, 30_000);
    let crowd = |length, count: usize| Fault::new(at, length, FaultKind::Crowd { count: count as u16 });
    let leave = |at, length, from| {
        (from..hosts).map(move |host| Fault::new(at, length, FaultKind::Leave { host: Host(host) }))
    };

    match random.below(4) {
        // Scales down, possibly to zero.
        0 => leave(at, length, random.below(hosts as u64) as usize).collect(),
        // Scales up, and then at once down to one. Large clusters take long to simulate, so they are rare and
        // brief.
        1 => {
            let max = if random.one_in(8) { MAX_REPLICAS } else { 12 };
            let more = random.between(1, max.saturating_sub(hosts as u64).max(1)) as usize;
            let brief = random.millis(1_000, 5_000);
            leave(at + brief, length, 1).chain([crowd(brief, more)]).collect()
        }
        // Rolls out with a surge of 25 % or 100 %. The surplus may linger for 30 s, like pods that terminate
        // slowly.
        2 => {
            let to = random.scaled_millis(1_000, 10_000);
            let lingers = if random.one_in(4) {
                Duration::from_secs(30)
            } else {
                Duration::ZERO
            };

            let mut faults = vec![Fault::new(at, Duration::ZERO, FaultKind::MaxTtl { to })];
            if random.one_in(2) {
                faults.push(crowd(length + lingers, hosts.div_ceil(4)));
                faults.push(Fault::new(at, length, FaultKind::RollingUpdate));
            } else {
                faults.push(crowd(length + lingers, hosts));
                faults.extend(leave(at + length / 8, length / 2, 0));
            }
            faults
        }
        // Replaces the replicas on partitioned machines, while they keep running.
        _ => {
            let count = random.between(1, hosts as u64) as usize;
            let left = HostSet::of(0..count);
            vec![
                Fault::new(at, length, FaultKind::Split { left }),
                crowd(length, count),
            ]
        }
    }
}
