//! Draws schedules from seeds.
//!
//! This is swarm testing (Groce et al., "Swarm testing", 2012). Each run omits each kind of fault with
//! probability 1/2, because one kind can hide the effects of another. Every purpose and every individual
//! fault has its own random stream, so omitting one does not change the others.

mod aimed;
mod combinations;
mod draws;
mod platform;
mod service;
#[cfg(test)]
mod tests;

use super::{Crypto, Invalid, Kinds, MAX_CHAOS, MAX_FAULTS, MAX_HOSTS, Schedule, Workload};
use crate::fault::{Fault, FaultKind, HostSet, MAX_DRIFT};
use crate::random::Random;
use quorate_core::{Duration, MAX_CLUSTER_SIZE};
pub(crate) use service::min_hosts;
use std::ops::RangeInclusive;

/// Number of single faults after the recovery.
const SINGLE_FAULTS: u8 = 6;
/// With this number of allowed kinds or fewer, each kind occurs more often, and in each run.
const FEW_KINDS: usize = 4;

/// Options for generating a random schedule with [`Schedule::draw`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Draw {
    /// Number of hosts, a range within 1 to 64. Default 2 to 7.
    pub hosts: RangeInclusive<usize>,
    /// Duration of the faults and the load, at most 24 h. Default 2 minutes. The schedule's `max_ttl` is
    /// added to this, because a new cluster waits that long before it grants locks.
    pub chaos: Duration,
    /// Kinds of faults that may occur. Default all. With 4 kinds or fewer, each occurs more often, and
    /// [exotic](FaultKind::is_exotic) faults can occur in each run.
    pub kinds: Kinds,
    /// Datagram loss in permille on all links throughout the chaos, in addition to all faults. At most 1,000.
    /// Default `None`.
    pub loss: Option<u16>,
    /// Whether each run has more voters than its `cluster_size` allows. This breaks the assumption that makes
    /// it safe to form a cluster: two clusters may grant locks at the same time, and nothing is guaranteed
    /// between them. Default `false`.
    pub beyond: bool,
}

impl Default for Draw {
    fn default() -> Self {
        Self {
            hosts: 2..=7,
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
        let low = *self.hosts.start();
        let high = *self.hosts.end();
        if low < 1 || low > high || high > MAX_HOSTS {
            let allowed = format!("an ascending range within 1-{MAX_HOSTS}");
            return Err(Invalid::new("hosts", format!("{low}-{high}"), allowed));
        }

        if self.chaos > MAX_CHAOS {
            let allowed = format!("at most {}", super::time::write(MAX_CHAOS));
            return Err(Invalid::new("chaos", super::time::write(self.chaos), allowed));
        }

        if let Some(loss) = self.loss
            && loss > 1000
        {
            let allowed = "0 to 1000 permille".to_owned();
            return Err(Invalid::new("loss", loss.to_string(), allowed));
        }
        Ok(())
    }
}

impl Schedule {
    /// Generates a random schedule from a seed. The same seed and options give the same schedule. Options
    /// that [`Draw::validate`] rejects are clamped to the nearest allowed values.
    ///
    /// In two minutes a run has about 50 faults. A fifth of them affect only one type of frame, and a quarter
    /// are [aimed](Fault::on). Of the others, a run leaves out each kind with probability 1/2. One run in 16
    /// has hardly any of them, and one in 16 has several times as many. One in 8 also has crashes of several
    /// hosts at the same time.
    ///
    /// Seven runs in eight are *ordinary*. Two thirds of these have a witness, and a platform that scales and
    /// replaces their members. Of the runs with a witness, half have no seeds, and half begin with two
    /// voters. One run in eight is *exotic*: it can have [exotic faults](FaultKind::is_exotic), best-effort
    /// locks, or more voters than its `cluster_size` allows.
    ///
    /// Five runs in eight have two to four [zones](Self::zones), which can crash or be partitioned as a
    /// whole.
    ///
    /// About one run in 16 has only rolling updates, see [`deployments`](Self::deployments).
    ///
    /// All faults end no later than the chaos.
    pub fn draw(seed: u64, options: &Draw) -> Self {
        let one_in = |times, purpose| Random::new(seed, purpose, 0).one_in(times);
        let is_exotic = options.beyond || one_in(8, "exotic");
        let setting = Setting::draw(seed, is_exotic, options.beyond);
        let witness = setting == Setting::Witness;
        let has_two_voters = witness && one_in(2, "two voters");
        let (hosts, observers) = draw_hosts(seed, &options.hosts, has_two_voters);
        let cluster_size = setting.draw_cluster_size(seed, hosts - observers);
        let max_ttl = draw_max_ttl(seed);
        let has_single_faults = options.kinds == Kinds::ALL && !is_exotic;

        let mut schedule = Self {
            seed,
            hosts,
            observers,
            zones: Random::new(seed, "zones", 0).choose(&[0, 0, 0, 2, 3, 3, 3, 4]),
            cluster_size,
            voters: cluster_size > 0 && one_in(3, "voters"),
            // More voters than a fixed group can have need a witness.
            witness: cluster_size == 0 && setting != Setting::BestEffort,
            max_ttl,
            fast: one_in(2, "fast"),
            small: one_in(4, "small"),
            tuned: one_in(2, "tuned"),
            crypto: if one_in(16, "crypto") {
                Crypto::Real
            } else {
                Crypto::Simulated
            },
            seeds: !witness || one_in(2, "seeds"),
            by_name: witness || !one_in(4, "by_name"),
            hints: one_in(2, "hints"),
            program: one_in(2, "program"),
            deployments: false,
            single_faults: if has_single_faults { SINGLE_FAULTS } else { 0 },
            chaos: options.chaos.saturating_add(max_ttl).min(MAX_CHAOS),
            workload: draw_workload(seed, hosts),
            faults: Vec::new(),
        };

        // With fewer voters, each step of a rolling update would end the group.
        let min_voters = if witness { 2 } else { 3 };
        let can_deploy = hosts - observers >= min_voters;
        if can_deploy && has_single_faults && options.loss.is_none() && one_in(12, "deployments") {
            let deployments = schedule.clone().with_deployments();
            // The chaos can be too short for one rolling update.
            if !deployments.faults.is_empty() {
                return deployments;
            }
        }

        schedule.faults = schedule.draw_faults(options.kinds);
        if !is_exotic && options.kinds.len() > FEW_KINDS {
            schedule.faults = schedule.faults.into_iter().filter_map(as_ordinary).collect();
        }
        if let Some(permille) = options.loss {
            let loss = FaultKind::Loss {
                from: HostSet::ALL,
                to: HostSet::ALL,
                permille: permille.min(1000),
            };
            schedule
                .faults
                .push(Fault::new(Duration::ZERO, schedule.chaos, loss));
        }

        schedule.faults.sort_by_key(|fault| fault.at);
        schedule
    }

    /// Makes rolling updates the only faults. They begin when the first group grants locks.
    fn with_deployments(mut self) -> Self {
        let mut random = Random::new(self.seed, "deployments", 1);
        let mut at = self.max_ttl + Duration::from_secs(10);
        loop {
            let duration = random.millis(6_000, 20_000) * self.hosts as u32;
            if at + duration > self.chaos {
                break;
            }
            self.faults
                .push(Fault::new(at, duration, FaultKind::RollingUpdate));
            at += duration + random.scaled_millis(100, 40_000);
        }

        Self {
            program: true,
            deployments: true,
            small: false,
            ..self
        }
    }

    /// Draws the kinds of faults that this run has. At least one of them is `allowed`, if any is.
    fn draw_present_kinds(&self, allowed: Kinds) -> Kinds {
        let mut present = Kinds::NONE;
        for name in FaultKind::NAMES {
            if Random::new(self.seed, name, u64::MAX).one_in(2) {
                present = present | Kinds::one(name);
            }
        }

        if (present & allowed).is_empty() {
            allowed
        } else {
            present
        }
    }

    fn draw_faults(&self, allowed: Kinds) -> Vec<Fault> {
        let present = self.draw_present_kinds(allowed);
        // The intensity is in thousandths.
        let intensity = match Random::new(self.seed, "intensity", 0).below(16) {
            0 => 50,
            1 => 8000,
            _ => 1000,
        };
        // With few allowed kinds, a run would have too few faults.
        let boost = (2 * FEW_KINDS / allowed.len().clamp(1, 2 * FEW_KINDS)) as u64;
        let moments = self.draw_moments();

        let mut faults = combinations::draw(self);
        if self.has_surplus_voters() {
            for fault in combinations::draw_initial_split(self) {
                add_unless_excluded(&mut faults, fault);
            }
        }

        // An action of the platform is added whole or not at all.
        for step in platform::draw(self) {
            let fits = step
                .iter()
                .all(|fault| faults.iter().all(|other| !excludes(fault, other)));
            if fits {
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
                add_unless_excluded(&mut faults, Fault::new(at, duration, kind));
            }
        }
        faults.extend(aimed::draw(self, &faults));

        // A failover must not undo a write that has raised `max_ttl` (docs/design/safety.md), so a run has
        // only one of these two kinds.
        if faults
            .iter()
            .any(|fault| fault.kind == FaultKind::WitnessFailover)
        {
            let omitted =
                Random::new(self.seed, "lost hold", 0).choose(&["max-ttl", "max-ttl", "witness-failover"]);
            faults.retain(|fault| fault.kind.name() != omitted);
        }

        // Remove disallowed kinds only now. Otherwise other faults could take their place, and the rest of
        // the schedule would change.
        faults.retain(|fault| allowed.contains(fault.kind.name()));
        faults
    }

    fn has_surplus_voters(&self) -> bool {
        (1..self.hosts - self.observers).contains(&usize::from(self.cluster_size))
    }

    /// Draws moments at which several faults begin together, because combined faults find more bugs than
    /// single ones.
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

        // `plan.mean` is per two minutes and, like `intensity`, in thousandths. The maximum is twice the
        // mean, because the draw starts at 0.
        let max = 2 * plan.mean * intensity * boost * (self.chaos.as_millis() as u64) / 120_000;
        let drawn = random.between(0, max);

        // Round up with a probability equal to the fraction, which preserves the mean.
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

/// How a run configures its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setting {
    Witness,
    /// As many fixed seats as voters.
    FixedSeats,
    /// Fewer fixed seats than voters.
    SurplusVoters,
    BestEffort,
}

impl Setting {
    fn draw(seed: u64, is_exotic: bool, beyond: bool) -> Self {
        let choices: &[Self] = if beyond {
            &[Self::SurplusVoters]
        } else if is_exotic {
            &[
                Self::Witness,
                Self::FixedSeats,
                Self::SurplusVoters,
                Self::BestEffort,
            ]
        } else {
            &[Self::Witness, Self::Witness, Self::FixedSeats]
        };
        Random::new(seed, "setting", 0).choose(choices)
    }

    /// Draws the number of fixed seats. It is 0 if the seats follow the replicas.
    fn draw_cluster_size(self, seed: u64, voters: usize) -> u8 {
        let most = u64::from(MAX_CLUSTER_SIZE);
        let voters = voters as u64;
        match self {
            Self::SurplusVoters if voters > 1 => {
                Random::new(seed, "beyond", 0).between(1, most.min(voters - 1)) as u8
            }
            Self::SurplusVoters | Self::FixedSeats if voters <= most => voters as u8,
            _ => 0,
        }
    }
}

/// Draws the number of hosts, and of observers among them.
fn draw_hosts(seed: u64, allowed: &RangeInclusive<usize>, has_two_voters: bool) -> (usize, usize) {
    let high = (*allowed.end()).clamp(1, MAX_HOSTS);
    let low = (*allowed.start()).clamp(1, high);
    let mut random = Random::new(seed, "hosts", 0);
    let hosts = random.between(low as u64, high as u64) as usize;
    let has_observers = random.one_in(4);

    if has_two_voters && high >= 2 {
        let hosts = if has_observers { hosts.max(2) } else { low.max(2) };
        return (hosts, hosts - 2);
    }

    let observers = if has_observers {
        random.between(1, 2) as usize
    } else {
        0
    };
    (hosts, observers.min(hosts - 1))
}

/// Draws `max_ttl`, which is the default in half of the runs. The others have short leases, so more leases
/// and groups end.
fn draw_max_ttl(seed: u64) -> Duration {
    let mut random = Random::new(seed, "max_ttl", 0);
    if random.one_in(2) {
        Schedule::default().max_ttl
    } else {
        random.scaled_millis(1_000, 10_000)
    }
}

/// Adapts a fault to an ordinary run: a drift is clamped to the limit, and other exotic faults are dropped.
fn as_ordinary(mut fault: Fault) -> Option<Fault> {
    if let FaultKind::Drift { ppm, .. } = &mut fault.kind {
        *ppm = (*ppm).clamp(-MAX_DRIFT, MAX_DRIFT);
    }
    if fault.kind.is_exotic() {
        return None;
    }
    Some(fault)
}

/// Draws the load. Its sum over all hosts is limited, because many short runs find more than a few long ones.
/// The users reach the limits of a node with their bursts.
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

/// Adds a fault unless it conflicts with one that is already there.
fn add_unless_excluded(faults: &mut Vec<Fault>, fault: Fault) {
    if faults.iter().all(|other| !excludes(&fault, other)) {
        faults.push(fault);
    }
}

/// Returns whether two faults overlap in time although they cannot coexist.
fn excludes(first: &Fault, second: &Fault) -> bool {
    let overlap = first.at <= second.end() && second.at <= first.end();
    overlap && (conflict(&first.kind, &second.kind) || conflict(&second.kind, &first.kind))
}

/// Returns whether two kinds of faults cannot coexist. Some pairs are recognised in only one order.
fn conflict(first: &FaultKind, second: &FaultKind) -> bool {
    use FaultKind as K;

    // Only one fault at a time may end or pause a process, or change the rate of a clock.
    if let Some(hosts) = stopped_hosts(first)
        && let Some(others) = stopped_hosts(second)
    {
        return hosts.hosts(MAX_HOSTS).any(|host| others.contains(host));
    }

    match (first, second) {
        // Each step of a rotation must reach all members before the next step. So no member may be paused.
        (K::Rotate, K::Rotate | K::Pause { .. } | K::Freeze { .. }) => true,
        // A blackout sets the wall clocks of the processes that start after it.
        (K::Blackout { .. }, K::Wall { .. }) => true,
        (K::Crowd { .. }, K::Crowd { .. }) | (K::Dns { .. }, K::Dns { .. }) => true,
        (K::Slow { host, .. }, K::Slow { host: other, .. })
        | (K::Unread { host }, K::Unread { host: other })
        | (
            K::Wall { host, .. } | K::Slew { host, .. },
            K::Wall { host: other, .. } | K::Slew { host: other, .. },
        )
        | (
            K::Drift { host, .. } | K::Freeze { host },
            K::Drift { host: other, .. } | K::Freeze { host: other },
        ) => host == other,
        _ => false,
    }
}

/// Returns the hosts whose processes a fault ends or pauses.
fn stopped_hosts(kind: &FaultKind) -> Option<HostSet> {
    match *kind {
        FaultKind::Crash { host } | FaultKind::Leave { host } | FaultKind::Pause { host } => {
            Some(HostSet::of([host.0]))
        }
        // A zone outage does not name its hosts, so assume that it strikes all of them.
        FaultKind::Blackout { .. } | FaultKind::ZoneOutage { .. } | FaultKind::RollingUpdate => {
            Some(HostSet::ALL)
        }
        _ => None,
    }
}
