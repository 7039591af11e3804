//! Shrinks a schedule that finds a bug to a smaller one that still finds it.

#[cfg(test)]
mod tests;

use super::fields::{Field, simplify_time};
use super::{Crypto, Schedule, Workload};
use crate::fault::{Fault, Host, HostSet};
use quorate_core::Duration;

/// Result of [`shrink`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shrunk {
    /// The smallest failing schedule that was found.
    pub schedule: Schedule,
    /// Number of schedules that were tried.
    pub tried: usize,
}

/// Searches for a smaller schedule that still fails, and tries at most `budget` schedules. `schedule` itself
/// is assumed to fail. The result depends only on the arguments.
///
/// Faults are dropped first: all, halves, quarters, down to single ones, as in the delta debugging of Zeller
/// and Hildebrandt. Then the duration, the cluster size, the load and the remaining faults are reduced. With
/// enough budget, [`Schedule::simpler`] proposes no other failing schedule for the result.
///
/// # Panics
/// If the schedule is not valid ([`Schedule::validate`]).
pub fn shrink(schedule: Schedule, budget: usize, mut fails: impl FnMut(&Schedule) -> bool) -> Shrunk {
    schedule.expect_valid();
    let mut best = Shrunk { schedule, tried: 0 };

    // After a success, resume at the same step and try the earlier steps last. They have just been tried in
    // vain, and most likely still do not help.
    let mut position = 0;
    'smaller: loop {
        let steps: Vec<Step> = best.schedule.steps().collect();
        let start = position.min(steps.len());
        for index in (start..steps.len()).chain(0..start) {
            let Some(smaller) = best.schedule.after(steps[index]) else {
                continue;
            };
            if best.tried == budget {
                return best;
            }

            best.tried += 1;
            if fails(&smaller) {
                best.schedule = smaller;
                position = index;
                continue 'smaller;
            }
        }
        return best;
    }
}

/// One step that makes a schedule smaller.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Removes these faults.
    Drop { from: usize, count: usize },
    /// Removes all hosts from this number on.
    Hosts(usize),
    /// Removes this host. The numbers of all later hosts decrease by one.
    RemoveHost(usize),
    /// Ends the chaos with the last fault.
    TrimChaos,
    /// Halves the chaos. Faults that do not fit become shorter or are removed.
    HalveChaos,
    /// Reduces the load.
    ReduceLoad(fn(&mut Workload)),
    /// Simplifies the settings of the cluster.
    SimplifySettings(fn(&mut Schedule)),
    /// Shortens a fault, in one of the ways to simplify a field.
    Shorten { fault: usize, way: usize },
    /// Rounds the start of a fault.
    Round { fault: usize },
    /// Simplifies a field of a fault.
    Field { fault: usize, field: usize, way: usize },
}

impl Schedule {
    /// Returns schedules that are slightly smaller or simpler than this one, the most promising ones first.
    /// All are valid. Repeated simplification always terminates.
    ///
    /// # Panics
    /// If this schedule is not valid.
    pub fn simpler(&self) -> impl Iterator<Item = Self> + use<> {
        self.expect_valid();
        let schedule = self.clone();
        self.steps().filter_map(move |step| schedule.after(step))
    }

    fn steps(&self) -> impl Iterator<Item = Step> + use<> {
        let faults = self.faults.len();
        let hosts = self.hosts;

        // Drop all faults, then halves, quarters and so on.
        let halve = |&size: &usize| if size > 1 { Some(size.div_ceil(2)) } else { None };
        let chunks = std::iter::successors(Some(faults), halve)
            .filter(|&size| size > 0)
            .flat_map(move |count| {
                (0..faults.div_ceil(count)).map(move |chunk| {
                    let from = chunk * count;
                    let count = count.min(faults - from);
                    Step::Drop { from, count }
                })
            });

        let cluster = (1..hosts)
            .map(Step::Hosts)
            .chain((0..hosts).rev().map(Step::RemoveHost))
            .chain([Step::TrimChaos, Step::HalveChaos])
            .chain(LOAD_REDUCTIONS.iter().copied().map(Step::ReduceLoad))
            .chain(SIMPLER_SETTINGS.iter().copied().map(Step::SimplifySettings));

        let fault_steps = (0..faults).flat_map(|fault| {
            // No fault has more than four fields.
            let fields = (0..4)
                .flat_map(move |field| (0..Field::WAYS).map(move |way| Step::Field { fault, field, way }));
            (0..2)
                .map(move |way| Step::Shorten { fault, way })
                .chain([Step::Round { fault }])
                .chain(fields)
        });

        chunks.chain(cluster).chain(fault_steps)
    }

    /// Returns the schedule after a step, or `None` if it has not changed or is not valid.
    fn after(&self, step: Step) -> Option<Self> {
        let mut next = self.clone();
        match step {
            Step::Drop { from, count } => {
                next.faults.drain(from..from + count);
            }
            Step::Hosts(count) => {
                for host in (count..self.hosts).rev() {
                    next.remove_host(host);
                }
            }
            Step::RemoveHost(host) => next.remove_host(host),
            Step::TrimChaos => {
                let last = self.faults.iter().map(Fault::end).max().unwrap_or_default();
                next.end_chaos(last.max(Duration::from_secs(1)).min(self.chaos));
            }
            Step::HalveChaos => {
                simplify_time(&mut next.chaos, 0);
                next.end_chaos(next.chaos);
            }
            Step::ReduceLoad(reduce) => reduce(&mut next.workload),
            Step::SimplifySettings(simplify) => simplify(&mut next),
            Step::Shorten { fault, way } => {
                simplify_time(&mut next.faults[fault].duration, way);
            }
            Step::Round { fault } => {
                simplify_time(&mut next.faults[fault].at, 1);
            }
            Step::Field { fault, field, way } => {
                let mut number = 0;
                next.faults[fault].kind.each_field(&mut |_, mut value| {
                    if number == field {
                        value.simplify(way);
                    }
                    number += 1;
                });
            }
        }

        if next == *self || next.validate().is_err() {
            return None;
        }
        Some(next)
    }

    /// Removes a host, and the faults that affect only this host.
    fn remove_host(&mut self, host: usize) {
        let voters = self.hosts - self.observers;
        if host >= voters {
            self.observers -= 1;
        } else if usize::from(self.cluster_size) >= voters {
            // The number of seats without a voter stays the same.
            self.cluster_size -= 1;
        }
        self.hosts -= 1;

        // The later hosts move down by one, so renumber them in every fault.
        let hosts = self.hosts;
        let renumber = |index: usize| index - usize::from(index > host);
        self.faults.retain_mut(|fault| {
            let mut affects_others = true;
            fault.kind.each_field(&mut |_, field| match field {
                Field::Host(single) => {
                    affects_others &= single.0 != host;
                    *single = Host(renumber(single.0));
                }
                Field::Hosts(set) if *set != HostSet::ALL => {
                    let others = set.hosts(hosts + 1).filter(|other| other.0 != host);
                    let others = HostSet::of(others.map(|other| renumber(other.0)));
                    affects_others &= others != HostSet::NONE || *set == HostSet::NONE;
                    *set = others;
                }
                _ => {}
            });
            affects_others
        });
    }

    /// Ends the chaos at `end`. Faults that last longer are shortened, and faults that begin later are
    /// removed.
    fn end_chaos(&mut self, end: Duration) {
        self.chaos = end;
        self.faults.retain(|fault| fault.at < end);
        for fault in &mut self.faults {
            fault.duration = fault.duration.min(end.saturating_sub(fault.at));
        }
    }
}

const LOAD_REDUCTIONS: &[fn(&mut Workload)] = &[
    |users| *users = Workload::default(),
    |users| users.messages = 0,
    |users| users.requests = 0,
    |users| users.locks = 0,
    |users| users.messages /= 2,
    |users| users.requests /= 2,
    |users| users.locks /= 2,
    |users| users.max_size = users.max_size.min(64),
    |users| users.max_size /= 2,
];

const SIMPLER_SETTINGS: &[fn(&mut Schedule)] = &[
    |run| run.crypto = Crypto::Simulated,
    |run| run.seeds = true,
    |run| run.by_name = false,
    |run| run.hints = false,
    |run| run.zones = 0,
    |run| run.deployments = false,
    |run| run.program = false,
    |run| run.single_faults = 0,
    |run| {
        // Observers become voters, each with a seat.
        let observers = u8::try_from(std::mem::take(&mut run.observers)).unwrap_or(u8::MAX);
        if run.cluster_size > 0 {
            run.cluster_size = run.cluster_size.saturating_add(observers);
        }
    },
    |run| run.cluster_size = 0,
    |run| run.voters = false,
    |run| run.witness = false,
    |run| run.max_ttl = Schedule::default().max_ttl,
    |run| run.tuned = false,
    |run| run.small = false,
    |run| run.fast = false,
];

#[cfg(any(test, feature = "quickcheck"))]
impl quickcheck::Arbitrary for Schedule {
    /// Draws the schedule of a random seed, with up to 7 hosts and a chaos of up to 2 minutes.
    fn arbitrary(g: &mut quickcheck::Gen) -> Self {
        let options = super::Draw {
            hosts: 1..=7,
            chaos: Duration::from_millis(u64::arbitrary(g) % 120_001),
            ..super::Draw::default()
        };
        Self::draw(u64::arbitrary(g), &options)
    }

    fn shrink(&self) -> Box<dyn Iterator<Item = Self>> {
        Box::new(self.simpler())
    }
}
