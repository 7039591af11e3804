//! Draws schedules from seeds.
//!
//! This is swarm testing (Groce et al., "Swarm testing", 2012). Each run leaves out each kind of fault with probability
//! 1/2, because one kind can hide the effects of another. Each purpose has its own stream of random numbers, and so has
//! each single fault. So leaving one out does not change the others.

mod aimed;
mod combinations;
mod draws;
mod platform;
mod service;
#[cfg(test)]
mod tests;

use super::{Crypto, Invalid, Kinds, MAX_CHAOS, MAX_FAULTS, MAX_HOSTS, Schedule, Workload};
use crate::fault::{Fault, FaultKind, HostSet};
use crate::random::Random;
use quorate_core::{Duration, MAX_CLUSTER_SIZE};
pub(crate) use service::min_hosts;
use std::ops::RangeInclusive;

/// Number of single faults after the recovery.
const SINGLE_FAULTS: u8 = 6;

/// Options for drawn schedules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Draw {
    /// Number of hosts, a range within 1 to 64. Default 3 to 7.
    pub hosts: RangeInclusive<usize>,
    /// Duration of the faults and the load, at most 24 h. Default 2 minutes.
    pub chaos: Duration,
    /// Kinds of faults that may occur. Default all. With 4 kinds or fewer, each occurs more often.
    pub kinds: Kinds,
    /// Datagrams per thousand that are lost on all links during the whole chaos, in addition to all faults. At most
    /// 1,000. Default `None`.
    pub loss: Option<u16>,
    /// Whether there are more voters than seats. This breaks the assumption under which groups bootstrap: two groups
    /// may work at the same time, and nothing is guaranteed between them. Default `false`.
    pub beyond: bool,
}

impl Default for Draw {
    fn default() -> Self {
        Self {
            hosts: 3..=7,
            chaos: Duration::from_secs(120),
            kinds: Kinds::ALL,
            loss: None,
            beyond: false,
        }
    }
}

impl Draw {
    /// Checks every field.
    ///
    /// # Errors
    /// The first field that is out of its range.
    pub fn validate(&self) -> Result<(), Invalid> {
        let invalid = |field, value: String, allowed: String| {
            Err(Invalid {
                fault: None,
                field,
                value,
                allowed,
            })
        };
        let (low, high) = (*self.hosts.start(), *self.hosts.end());
        if low < 1 || low > high || high > MAX_HOSTS {
            let allowed = format!("a range within 1-{MAX_HOSTS}, the smaller number first");
            return invalid("hosts", format!("{low}-{high}"), allowed);
        }
        if self.chaos > MAX_CHAOS {
            let time = super::time::write;
            return invalid("chaos", time(self.chaos), format!("at most {}", time(MAX_CHAOS)));
        }
        match self.loss {
            Some(loss) if loss > 1000 => invalid("loss", loss.to_string(), "0 to 1000 permille".to_owned()),
            _ => Ok(()),
        }
    }
}

impl Schedule {
    /// Draws the schedule of a seed. The same seed and options give the same schedule. Options that [`Draw::validate`]
    /// refuses are changed to the nearest allowed values.
    ///
    /// In two minutes a run has about 30 faults. A third of them affect only one type of frame, and a quarter are
    /// [aimed](Fault::on). Of the others, a run leaves out each kind with probability 1/2. One run in 16 has hardly any
    /// of them, and one in 16 has several times as many. One in 8 also has crashes of several hosts at the same time.
    ///
    /// All faults end no later than the chaos. Unless [`Draw::beyond`] is set, there are never more living voters than
    /// fixed seats. Three runs in eight have a witness, and a platform that scales and replaces their members. A third
    /// of these runs begin with two voters, so that the group has a standby.
    pub fn draw(seed: u64, options: &Draw) -> Self {
        let high = (*options.hosts.end()).clamp(1, MAX_HOSTS);
        let low = (*options.hosts.start()).clamp(1, high);
        let hosts = Random::new(seed, "hosts", 0).between(low as u64, high as u64) as usize;
        let mut observers = draw_observers(seed, hosts);
        let cluster_size = draw_cluster_size(seed, hosts - observers, options.beyond);
        let witness = cluster_size == 0 && !Random::new(seed, "witness-setting", 0).one_in(4);
        if witness && hosts >= 2 && !options.beyond && Random::new(seed, "two voters", 0).one_in(3) {
            observers = hosts - 2;
        }
        let mut schedule = Self {
            seed,
            hosts,
            observers,
            cluster_size,
            voters: cluster_size > 0 && Random::new(seed, "voters", 0).one_in(3),
            witness,
            max_ttl: draw_max_ttl(seed, options.beyond),
            fast: Random::new(seed, "fast", 0).one_in(2),
            small: Random::new(seed, "small", 0).one_in(4),
            crypto: match Random::new(seed, "crypto", 0).one_in(16) {
                true => Crypto::Real,
                false => Crypto::Simulated,
            },
            by_name: witness || !Random::new(seed, "by_name", 0).one_in(4),
            hints: Random::new(seed, "hints", 0).one_in(2),
            program: Random::new(seed, "program", 0).one_in(4),
            single_faults: if options.kinds == Kinds::ALL {
                SINGLE_FAULTS
            } else {
                0
            },
            chaos: options.chaos.min(MAX_CHAOS),
            workload: draw_workload(seed, hosts),
            faults: Vec::new(),
        };
        schedule.faults = schedule.draw_faults(options);
        if let Some(permille) = options.loss {
            let (from, to) = (HostSet::ALL, HostSet::ALL);
            let permille = permille.min(1000);
            schedule.faults.push(Fault::new(
                Duration::ZERO,
                schedule.chaos,
                FaultKind::Loss { from, to, permille },
            ));
        }
        schedule.faults.sort_by_key(|fault| fault.at);
        schedule
    }

    fn draw_faults(&self, options: &Draw) -> Vec<Fault> {
        let allowed = options.kinds;
        let mut present = Kinds::NONE;
        for name in FaultKind::NAMES {
            if Random::new(self.seed, name, u64::MAX).one_in(2) {
                present = present | Kinds::one(name);
            }
        }
        if (present & allowed).is_empty() {
            present = allowed;
        }
        // In thousandths.
        let intensity = match Random::new(self.seed, "intensity", 0).below(16) {
            0 => 50,
            1 => 8000,
            _ => 1000,
        };
        // With few allowed kinds, a run would have too few faults.
        let boost = 8 / allowed.len().clamp(1, 8) as u64;
        let moments = self.draw_moments();
        let mut faults = combinations::draw(self);
        if options.beyond {
            for fault in combinations::draw_initial_split(self) {
                if faults.iter().all(|other| !excludes(&fault, other)) {
                    faults.push(fault);
                }
            }
        }
        for step in platform::draw(self) {
            if step
                .iter()
                .all(|fault| faults.iter().all(|other| !excludes(fault, other)))
            {
                faults.extend(step);
            }
        }
        // Rare faults that need the most room come first. The others are placed around them.
        for plan in draws::PLANS.iter().filter(|plan| present.contains(plan.name)) {
            for number in 0..self.draw_count(plan, intensity, boost) {
                let mut random = Random::new(self.seed, plan.name, number);
                let Some((duration, kind)) = plan.draw(&mut random, self) else {
                    continue;
                };
                let at = self.draw_start(&mut random, duration, &moments);
                let fault = Fault::new(at, duration, kind);
                if faults.iter().all(|other| !excludes(&fault, other)) {
                    faults.push(fault);
                }
            }
        }
        faults.extend(aimed::draw(self, &faults));
        // Kinds that are not allowed are removed only here. Otherwise, their place would be free for other faults, and
        // the schedule would change.
        faults.retain(|fault| allowed.contains(fault.kind.name()));
        faults
    }

    /// Draws moments at which several faults begin together, because these find more bugs than single faults.
    fn draw_moments(&self) -> Vec<Duration> {
        let mut random = Random::new(self.seed, "moments", 0);
        let end = self.chaos.as_millis() as u64;
        (0..2 + end / 60_000).map(|_| random.millis(0, end)).collect()
    }

    /// Draws the number of faults of one kind, in proportion to the duration of the chaos.
    fn draw_count(&self, plan: &draws::Plan, intensity: u64, boost: u64) -> u64 {
        let mut random = Random::new(self.seed, plan.name, u64::MAX - 1);
        let intensity = if plan.scales_with_intensity {
            intensity
        } else {
            intensity.min(1000)
        };
        // `plan.mean` holds for two minutes and is in thousandths, as is `intensity`. The maximum is twice the mean,
        // because the number is drawn from 0 on.
        let max = 2 * plan.mean * intensity * boost * (self.chaos.as_millis() as u64) / 120_000;
        let drawn = random.between(0, max);
        let count = drawn / 1_000_000 + u64::from(random.below(1_000_000) < drawn % 1_000_000);
        count.min((MAX_FAULTS / FaultKind::NAMES.len()) as u64 - 1)
    }

    fn draw_start(&self, random: &mut Random, duration: Duration, moments: &[Duration]) -> Duration {
        let latest = self.chaos.saturating_sub(duration);
        let any_time = random.millis(0, latest.as_millis() as u64);
        let moment = random.choose(moments) + random.millis(0, 500);
        let together = random.one_in(3);
        // Some faults exist from the start, so that the cluster has to form under them.
        if random.one_in(16) {
            Duration::ZERO
        } else if together && moment <= latest {
            moment
        } else {
            any_time
        }
    }
}

fn draw_observers(seed: u64, hosts: usize) -> usize {
    let mut random = Random::new(seed, "observers", 0);
    if random.one_in(4) {
        random.between(1, 2).min(hosts as u64 - 1) as usize
    } else {
        0
    }
}

/// Draws as many seats as there are voters, or in half of the runs no fixed number. With `beyond`, draws fewer seats than voters.
fn draw_cluster_size(seed: u64, voters: usize, beyond: bool) -> u8 {
    let is_fixed = Random::new(seed, "cluster_size", 0).one_in(2);
    if beyond && voters > 1 {
        return Random::new(seed, "beyond", 0).between(1, voters as u64 - 1) as u8;
    }
    u8::try_from(voters)
        .ok()
        .filter(|&size| is_fixed && size <= MAX_CLUSTER_SIZE)
        .unwrap_or(0)
}

/// Draws mostly short leases. A new group waits as long before it opens, and that should not take most of the run.
/// With `beyond`, long ones are more frequent, so that groups meet during a grace.
fn draw_max_ttl(seed: u64, beyond: bool) -> Duration {
    let mut random = Random::new(seed, "max_ttl", 0);
    match random.one_in(if beyond { 3 } else { 12 }) {
        true => Duration::from_secs(30),
        false => random.scaled_millis(1_000, 10_000),
    }
}

/// Draws the load. Its sum over all hosts is limited, because many short runs find more than a few long ones. The
/// users reach the limits of a node with their bursts.
fn draw_workload(seed: u64, hosts: usize) -> Workload {
    let mut random = Random::new(seed, "workload", 0);
    if random.one_in(16) {
        return Workload::default();
    }
    let max_size = random.choose(&[64, 256, 1100, 1100, 5000, 5000, 20_000, 100_000, 1 << 20]);
    let max_messages = (20_000_000 / u64::from(max_size)).min(400);
    let mut each = |low, high| random.scale(low, high).div_ceil(hosts as u64) as u32;
    Workload {
        messages: each(10, max_messages),
        requests: each(10, max_messages),
        locks: each(40, 600),
        max_size,
    }
}

/// Returns whether two faults cannot exist at the same time.
fn excludes(a: &Fault, b: &Fault) -> bool {
    a.at <= b.end() && b.at <= a.end() && (conflict(&a.kind, &b.kind) || conflict(&b.kind, &a.kind))
}

fn conflict(a: &FaultKind, b: &FaultKind) -> bool {
    use FaultKind as K;
    // Only one fault at a time may end or pause a process, or change the rate of a clock.
    if let (Some(a), Some(b)) = (stopped_hosts(a), stopped_hosts(b)) {
        return a.hosts(MAX_HOSTS).any(|host| b.contains(host));
    }
    match (a, b) {
        // Each step of a rotation must reach all members before the next step. So no member may be paused.
        (K::Rotate, K::Rotate | K::Pause { .. } | K::Freeze { .. }) => true,
        // A blackout sets the wall clocks of the processes that start after it.
        (K::Blackout { .. }, K::Wall { .. }) => true,
        (K::Crowd { .. }, K::Crowd { .. }) | (K::Dns { .. }, K::Dns { .. }) => true,
        (K::Slow { host: a, .. }, K::Slow { host: b, .. })
        | (K::Unread { host: a }, K::Unread { host: b })
        | (K::Wall { host: a, .. }, K::Wall { host: b, .. })
        | (
            K::Drift { host: a, .. } | K::Freeze { host: a },
            K::Drift { host: b, .. } | K::Freeze { host: b },
        ) => a == b,
        _ => false,
    }
}

/// Returns the hosts whose processes a fault ends or pauses.
fn stopped_hosts(kind: &FaultKind) -> Option<HostSet> {
    match *kind {
        FaultKind::Crash { host } | FaultKind::Leave { host } | FaultKind::Pause { host } => {
            Some(HostSet::of([host.0]))
        }
        FaultKind::Blackout { .. } | FaultKind::RollingUpdate => Some(HostSet::ALL),
        _ => None,
    }
}
