//! Draws the schedules for [`simulate`](crate::simulate). They have the user's settings, only faults under
//! which quorate keeps its guarantees, and a platform that scales and replaces the replicas.

use super::draws::draw_zone;
use super::{add_unless_excluded, excludes};
use crate::fault::{Fault, FaultKind, Host, HostSet};
use crate::frame::FrameType;
use crate::random::Random;
use crate::schedule::{Kinds, MAX_CHAOS, MAX_FAULTS, Schedule};
use quorate_core::internal::BOOTSTRAP_DELAY;
use quorate_core::{Config, DEFAULT_LOCK_TTL, Duration, LockMode};
use std::ops::RangeInclusive;

/// Bound on a wall clock's error, in milliseconds. Two clocks then differ by less than the default
/// `BOOTSTRAP_DELAY`, so tokens rise even if all replicas restart.
const MAX_WALL_ERROR: i64 = 100;

/// Maximum duration of a fault in a burst.
const MAX_BURST: Duration = Duration::from_secs(15);

/// Returns how long a new cluster needs to form, wait out its grace period, and put the service to work.
fn warm_up(config: &Config) -> Duration {
    let forming = Duration::from_secs(5);
    if config.locks.mode() == LockMode::Off {
        return forming;
    }

    let drift = config.max_ttl * u32::from(config.drift_permille) / 1000;
    forming + BOOTSTRAP_DELAY + config.max_ttl + drift
}

/// Returns the smallest number of replicas with which a run may begin and end: all fixed seats are taken if
/// possible.
pub(crate) fn min_hosts(config: &Config, replicas: &RangeInclusive<usize>) -> usize {
    config
        .locks
        .fixed_voters()
        .clamp(*replicas.start(), *replicas.end())
        .max(1)
}

impl Schedule {
    /// Draws the schedule of a seed for a service with this config.
    ///
    /// Most bugs in a service only show while it holds a lock. So three runs in four let the cluster recover
    /// between faults, and seven in eight start with a warm-up, which is added to `chaos`.
    pub(crate) fn draw_for_service(
        seed: u64,
        config: &Config,
        replicas: &RangeInclusive<usize>,
        zones: u8,
        chaos: Duration,
    ) -> Self {
        let min = min_hosts(config, replicas);
        let max = *replicas.end();
        let hosts = Random::new(seed, "hosts", 0).between(min as u64, max as u64) as usize;

        let mut random = Random::new(seed, "pace", 0);
        let is_storm = random.one_in(4);
        let starts_cold = is_storm && random.one_in(2);
        let warm_up = if starts_cold {
            Duration::ZERO
        } else {
            warm_up(config)
        };

        let mut schedule = Self {
            zones,
            chaos: chaos.min(MAX_CHAOS.saturating_sub(warm_up)),
            ..Self::calm(seed, hosts)
        }
        .with_settings_of(config);
        schedule.faults = if is_storm {
            schedule.draw_storm(config, replicas)
        } else {
            schedule.draw_episodes(config, replicas)
        };
        schedule.faults.sort_by_key(|fault| fault.at);
        schedule.faults.truncate(MAX_FAULTS);

        schedule.chaos += warm_up;
        for fault in &mut schedule.faults {
            fault.at += warm_up;
        }
        schedule
    }

    /// Draws one kind of trouble after another, with time to recover in between.
    fn draw_episodes(&self, config: &Config, replicas: &RangeInclusive<usize>) -> Vec<Fault> {
        let mut random = Random::new(self.seed, "episodes", 0);
        let pool = self.draw_within_guarantees(config);

        let mut faults = Vec::new();
        let mut at = random.millis(0, 3_000);
        while at < self.chaos {
            let choices = if self.zones > 0 { 6 } else { 5 };
            let episode = match random.below(choices) {
                0 => self.draw_action(&mut random, at, replicas, Duration::from_secs(5)),
                1 | 2 => vec![self.draw_lost_lease(&mut random, at, config)],
                3 | 4 => draw_burst(&mut random, at, &pool),
                _ => vec![self.draw_lost_zone(&mut random, at)],
            };
            if let Some(end) = episode.iter().map(Fault::end).max() {
                at = end + random.millis(3_000, 8_000);
            }
            faults.extend(episode);
        }
        self.cut_to_chaos(faults)
    }

    /// Draws faults that overlap freely, and often cost the cluster its quorum.
    fn draw_storm(&self, config: &Config, replicas: &RangeInclusive<usize>) -> Vec<Fault> {
        let mut random = Random::new(self.seed, "mix", 0);
        let mut faults = if random.one_in(3) {
            Vec::new()
        } else {
            self.draw_platform(replicas)
        };

        let kept_one_in = random.choose(&[1, 3, 10]);
        let mut others = self.draw_within_guarantees(config);
        others.retain(|_| random.one_in(kept_one_in));
        others.extend(self.draw_lost_leases(config));
        others.retain(|fault| fault.on.is_some() || !faults.iter().any(|other| excludes(fault, other)));

        faults.extend(others);
        faults
    }

    fn draw_within_guarantees(&self, config: &Config) -> Vec<Fault> {
        self.draw_faults(Kinds::ALL)
            .into_iter()
            .filter_map(|fault| within_guarantees(fault, config))
            .collect()
    }

    /// Keeps the seed, hosts, zones, chaos and faults. All other fields then describe `config`.
    pub(crate) fn with_settings_of(self, config: &Config) -> Self {
        Self {
            seed: self.seed,
            hosts: self.hosts,
            zones: self.zones,
            chaos: self.chaos,
            faults: self.faults,
            cluster_size: config.locks.fixed_voters() as u8,
            voters: config.locks.mode() == LockMode::Voters,
            witness: config.locks.mode() == LockMode::Witness,
            max_ttl: config.max_ttl,
            ..Self::default()
        }
    }

    fn draw_lost_leases(&self, config: &Config) -> Vec<Fault> {
        let mut random = Random::new(self.seed, "lost leases", 0);
        let mut faults = Vec::new();
        let mut at = Duration::ZERO;
        loop {
            let mut fault = self.draw_lost_lease(&mut random, at, config);
            fault.at += random.millis(0, 2 * fault.duration.as_millis() as u64);
            at = fault.end();
            if at > self.chaos {
                return faults;
            }
            faults.push(fault);
        }
    }

    /// Draws a fault that pauses or isolates a lock's holder until its lease has expired. Most bugs in a
    /// service need such a fault, and the other faults rarely strike a holder for so long.
    fn draw_lost_lease(&self, random: &mut Random, at: Duration, config: &Config) -> Fault {
        let ttl = config.lock_ttl.unwrap_or(DEFAULT_LOCK_TTL).min(config.max_ttl);
        let duration = ttl + random.millis(1_000, 8_000);

        // Host 0 stands for the frame's sender. A holder sends `renew`, unless it is the leader, which sends
        // `append`.
        let any_host = random.below(self.hosts as u64) as usize;
        let (on, host) = random.choose(&[(Some("renew"), 0), (Some("append"), 0), (None, any_host)]);
        let left = HostSet::of([host]);
        let kind = random.choose(&[FaultKind::Pause { host: Host(host) }, FaultKind::Split { left }]);
        Fault {
            on: on.map(FrameType::of),
            ..Fault::new(at, duration, kind)
        }
    }

    /// Draws a fault that kills a whole zone, or cuts it off.
    fn draw_lost_zone(&self, random: &mut Random, at: Duration) -> Fault {
        let zone = draw_zone(random, self);
        let left = self.hosts_in(zone);
        let kind = random.choose(&[FaultKind::ZoneOutage { zone }, FaultKind::Split { left }]);
        Fault::new(at, random.millis(5_000, 20_000), kind)
    }

    /// Draws actions of the platform, one after the other.
    fn draw_platform(&self, replicas: &RangeInclusive<usize>) -> Vec<Fault> {
        let mut random = Random::new(self.seed, "service", 0);
        let mut faults = Vec::new();
        let mut at = random.millis(0, 20_000);
        while at < self.chaos {
            faults.extend(self.draw_action(&mut random, at, replicas, Duration::ZERO));
            at = faults.iter().map(Fault::end).fold(at, Duration::max);
            // An action that follows at once meets replicas that are still stopping.
            if random.one_in(2) {
                at += random.millis(1_000, 40_000);
            }
        }
        self.cut_to_chaos(faults)
    }

    fn cut_to_chaos(&self, mut faults: Vec<Fault>) -> Vec<Fault> {
        faults.retain(|fault| fault.at < self.chaos);
        for fault in &mut faults {
            fault.duration = fault.duration.min(self.chaos - fault.at);
        }
        faults
    }

    /// Draws a scaling or a rollout. A rollout gives each new replica an extra `settling` time before it
    /// stops the next.
    fn draw_action(
        &self,
        random: &mut Random,
        at: Duration,
        replicas: &RangeInclusive<usize>,
        settling: Duration,
    ) -> Vec<Fault> {
        let hosts = self.hosts;
        let spare = (replicas.end() - hosts) as u64;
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
                let downtime = random.scaled_millis(500, 3_000);
                let step = 2 * downtime + settling;
                let mut faults = Vec::new();
                let has_surge = spare > 0 && random.one_in(2);
                if has_surge {
                    faults.push(add(step * hosts as u32, 1));
                }
                faults.extend((0..hosts).map(|host| stop(at + step * host as u32, downtime, host)));
                faults
            }
            _ => Vec::new(),
        }
    }
}

/// Draws up to four faults from the pool, which all begin within two seconds of `at`.
fn draw_burst(random: &mut Random, at: Duration, pool: &[Fault]) -> Vec<Fault> {
    let mut burst = Vec::new();
    for _ in 0..random.between(1, 4).min(pool.len() as u64) {
        let mut fault = random.choose(pool);
        fault.at = at + random.millis(0, 2_000);
        fault.duration = fault.duration.min(MAX_BURST);
        add_unless_excluded(&mut burst, fault);
    }
    burst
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
        // This would soon exceed `MAX_WALL_ERROR`.
        K::Slew { .. } => return None,
        // These break an assumption of the locks.
        K::Jump { .. } | K::Freeze { .. } | K::DeleteRecord => return None,
        // These change the config, or decide in place of the program.
        K::MaxTtl { .. } | K::Rotate | K::Stranger { .. } | K::Unread { .. } => return None,
        // The platform decides how many replicas run. An aimed stop remains: it is the eviction of one
        // replica.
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
    fn most_but_not_all_runs_warm_up() {
        let config = crate::config().locks(Locks::cluster_size(3));
        let cold_starts = (0..200)
            .map(|seed| Schedule::draw_for_service(seed, &config, &(3..=3), 0, Duration::from_secs(90)))
            .filter(|schedule| schedule.faults.iter().any(|fault| fault.at < config.max_ttl))
            .count();
        assert!((10..50).contains(&cold_starts), "{cold_starts}");
    }

    #[test]
    fn witness_of_a_service_fails_over_in_some_runs() {
        let config = crate::config().locks(Locks::witness(crate::WITNESS));
        let fails_over = |fault: &Fault| fault.kind == FaultKind::WitnessFailover;
        let runs = (0..200)
            .map(|seed| Schedule::draw_for_service(seed, &config, &(2..=5), 0, Duration::from_secs(90)))
            .filter(|schedule| schedule.faults.iter().any(fails_over))
            .count();
        assert!(runs >= 20, "{runs}");
    }

    #[test]
    fn schedules_use_whole_range_and_only_harmless_faults() {
        let config = crate::config()
            .locks(Locks::witness(crate::WITNESS))
            .drift_permille(2);
        let mut seen = BTreeSet::new();
        for seed in 0..300 {
            let schedule = Schedule::draw_for_service(seed, &config, &(2..=8), 3, Duration::from_secs(90));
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
