//! Draws the schedules of [`simulate`](crate::simulate): the settings of the user, only faults under which quorate keeps
//! its guarantees, and a platform that scales and replaces the replicas.

use super::excludes;
use crate::fault::{Fault, FaultKind, Host, HostSet};
use crate::frame::FrameType;
use crate::random::Random;
use crate::schedule::{Kinds, Schedule};
use quorate_core::{Config, DEFAULT_LOCK_TTL, Duration, LockMode};
use std::ops::RangeInclusive;

/// Limit of the error of a wall clock, in milliseconds. Two clocks then differ by less than the default `bootstrap_delay`,
/// so tokens rise even if all replicas restart.
const MAX_WALL_ERROR: i64 = 100;

/// Returns the smallest number of replicas with which a run may begin and end: all fixed seats are taken if possible.
pub(crate) fn min_hosts(config: &Config, replicas: &RangeInclusive<usize>) -> usize {
    config
        .locks
        .fixed_voters()
        .clamp(*replicas.start(), *replicas.end())
        .max(1)
}

impl Schedule {
    /// Draws the schedule of a seed for a service with this config.
    pub(crate) fn draw_for_service(
        seed: u64,
        config: &Config,
        replicas: &RangeInclusive<usize>,
        chaos: Duration,
    ) -> Self {
        let (min, max) = (min_hosts(config, replicas), *replicas.end());
        let hosts = Random::new(seed, "hosts", 0).between(min as u64, max as u64) as usize;
        let mut schedule = Self {
            chaos,
            ..Self::calm(seed, hosts)
        }
        .with_settings_of(config);
        // With all faults in each run, the service would rarely hold a lock, and its bugs would stay hidden.
        let mut random = Random::new(seed, "mix", 0);
        let mut faults = match random.one_in(3) {
            true => Vec::new(),
            false => schedule.draw_platform(replicas),
        };
        let kept_one_in = random.choose(&[1, 3, 10]);
        let mut others = schedule.draw_faults(Kinds::ALL);
        others.retain(|_| random.one_in(kept_one_in));
        let others: Vec<_> = others
            .into_iter()
            .filter_map(|fault| within_guarantees(fault, config))
            .chain(schedule.draw_lost_leases(config))
            .filter(|fault| fault.on.is_some() || !faults.iter().any(|other| excludes(fault, other)))
            .collect();
        faults.extend(others);
        faults.sort_by_key(|fault| fault.at);
        schedule.faults = faults;
        schedule
    }

    /// Keeps the seed, the hosts, the chaos and the faults. All other fields then describe `config`.
    pub(crate) fn with_settings_of(self, config: &Config) -> Self {
        Self {
            seed: self.seed,
            hosts: self.hosts,
            chaos: self.chaos,
            faults: self.faults,
            cluster_size: config.locks.fixed_voters() as u8,
            voters: config.locks.mode() == LockMode::Voters,
            witness: config.locks.mode() == LockMode::Witness,
            max_ttl: config.max_ttl,
            ..Self::default()
        }
    }

    /// Draws faults that pause or isolate the holder of a lock until its lease has ended. Most bugs of a service need such
    /// a fault, and the other faults rarely strike a holder for so long.
    fn draw_lost_leases(&self, config: &Config) -> Vec<Fault> {
        let mut random = Random::new(self.seed, "lost leases", 0);
        let ttl = config.lock_ttl.unwrap_or(DEFAULT_LOCK_TTL).min(config.max_ttl);
        let mut faults = Vec::new();
        let mut at = Duration::ZERO;
        loop {
            let duration = ttl + random.millis(1_000, 8_000);
            at += random.millis(0, 2 * duration.as_millis() as u64);
            if at + duration > self.chaos {
                return faults;
            }
            // Host 0 stands for the sender of the frame. A holder sends `renew`, unless it is the leader, which sends
            // `append`.
            let any_host = random.below(self.hosts as u64) as usize;
            let (on, host) = random.choose(&[(Some("renew"), 0), (Some("append"), 0), (None, any_host)]);
            let left = HostSet::of([host]);
            let kind = random.choose(&[FaultKind::Pause { host: Host(host) }, FaultKind::Split { left }]);
            faults.push(Fault {
                on: on.map(FrameType::of),
                ..Fault::new(at, duration, kind)
            });
            at += duration;
        }
    }

    /// Draws actions of the platform, one after the other.
    fn draw_platform(&self, replicas: &RangeInclusive<usize>) -> Vec<Fault> {
        let mut random = Random::new(self.seed, "service", 0);
        let mut faults = Vec::new();
        let mut at = random.millis(0, 20_000);
        while at < self.chaos {
            faults.extend(self.draw_action(&mut random, at, replicas));
            at = faults.iter().map(Fault::end).fold(at, Duration::max);
            // An action that follows at once meets replicas that are still stopping.
            if random.one_in(2) {
                at += random.millis(1_000, 40_000);
            }
        }
        faults.retain(|fault| fault.at < self.chaos);
        for fault in &mut faults {
            fault.duration = fault.duration.min(self.chaos - fault.at);
        }
        faults
    }

    fn draw_action(&self, random: &mut Random, at: Duration, replicas: &RangeInclusive<usize>) -> Vec<Fault> {
        let (hosts, spare) = (self.hosts, (replicas.end() - self.hosts) as u64);
        let length = random.scaled_millis(3_000, 30_000);
        let add = |length, count: u64| Fault::new(at, length, FaultKind::Crowd { count: count as u16 });
        let stop = |at, length, host| Fault::new(at, length, FaultKind::Leave { host: Host(host) });
        match random.below(3) {
            0 if spare > 0 => vec![add(length, random.between(1, spare))],
            1 if hosts > *replicas.start() => {
                let kept = random.between(*replicas.start() as u64, hosts as u64 - 1) as usize;
                (kept..hosts).map(|host| stop(at, length, host)).collect()
            }
            2 => {
                let step = random.scaled_millis(1_000, 6_000);
                let rollout = (0..hosts).map(|host| stop(at + step * host as u32, step / 2, host));
                let has_surge = spare > 0 && random.one_in(2);
                let surge = has_surge.then(|| add(step * hosts as u32, 1));
                surge.into_iter().chain(rollout).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Returns the fault, weakened if necessary, or `None` if correct code could fail because of it.
fn within_guarantees(fault: Fault, config: &Config) -> Option<Fault> {
    use FaultKind as K;
    let kind = match fault.kind {
        K::Drift { host, ppm } => {
            let max = i32::from(config.drift_permille) * 1_000;
            let ppm = ppm.clamp(-max, max);
            K::Drift { host, ppm }
        }
        K::Wall { host, by_ms } => K::Wall {
            host,
            by_ms: by_ms % MAX_WALL_ERROR,
        },
        K::Blackout { .. } => K::Blackout {
            wall_back: Duration::ZERO,
        },
        // These break an assumption of the locks.
        K::Jump { .. } | K::Freeze { .. } | K::DeleteRecord => return None,
        // These change the config, or decide in place of the program.
        K::MaxTtl { .. } | K::Rotate | K::Stranger { .. } | K::Unread { .. } => return None,
        // The platform decides how many replicas run. An aimed stop remains: it is the eviction of one replica.
        K::Crowd { .. } | K::RollingUpdate => return None,
        K::Leave { .. } if fault.on.is_none() => return None,
        kind => kind,
    };
    Some(Fault { kind, ..fault })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::Locks;
    use std::collections::BTreeSet;

    /// Returns the numbers of replicas that the platform runs in the course of a schedule.
    fn sizes(schedule: &Schedule) -> impl Iterator<Item = usize> {
        let planned = || schedule.faults.iter().filter(|fault| fault.on.is_none());
        planned().map(move |begun| {
            let active = planned().filter(|fault| (fault.at..fault.end()).contains(&begun.at));
            active.fold(schedule.hosts, |size, fault| match fault.kind {
                FaultKind::Crowd { count } => size + usize::from(count),
                FaultKind::Leave { .. } => size - 1,
                _ => size,
            })
        })
    }

    #[test]
    fn schedules_use_whole_range_and_only_harmless_faults() {
        let config = crate::config()
            .locks(Locks::witness(crate::WITNESS))
            .drift_permille(2);
        let mut seen = BTreeSet::new();
        for seed in 0..300 {
            let schedule = Schedule::draw_for_service(seed, &config, &(2..=8), Duration::from_secs(90));
            assert_eq!(schedule.validate(), Ok(()));
            seen.extend(sizes(&schedule));
            for fault in &schedule.faults {
                let is_harmless = match fault.kind {
                    FaultKind::Drift { ppm, .. } => ppm.abs() <= 2_000,
                    FaultKind::Wall { by_ms, .. } => by_ms.abs() < 100,
                    FaultKind::Blackout { wall_back } => wall_back.is_zero(),
                    kind => !["jump", "freeze", "max-ttl", "delete-record"].contains(&kind.name()),
                };
                assert!(is_harmless, "{fault}");
            }
        }
        // A rollout of two replicas stops one of them.
        assert_eq!(seen, (1..=8).collect());
    }
}
