//! `quorate-bench locks --against`, which runs the same workload on quorate and other systems in turn.

pub(crate) mod agent;
pub(crate) mod etcd;
pub(crate) mod postgres;
pub(crate) mod redis;
mod results;
pub(crate) mod sandbox;
pub(crate) mod servers;
pub(crate) mod zookeeper;

use crate::args::{LockCase, Locks, SLICES, slice_millis};
use crate::locks::deployment::Deployment;
use crate::locks::rates::{self, Spec, Sum};
use crate::output::progress;
use crate::report::Setup;
use anyhow::Context as _;
use clap::ValueEnum;
use results::{Figures, Results};
use sandbox::Sandbox;
use serde::Serialize;
use servers::Program;

/// How much longer ZooKeeper's warm-up is, to give the JIT compiler time.
const JAVA_WARM_UP: u32 = 12;
/// The maximum length of a warm-up slice.
const MAX_WARM_UP_MILLIS: u64 = 1_000;

/// A value of `--against`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Product {
    Agent,
    Etcd,
    Zookeeper,
    Redis,
    Postgres,
}

impl Product {
    const fn systems(self) -> &'static [System] {
        match self {
            Self::Agent => &[System::Agent],
            Self::Etcd => &[System::Etcd],
            Self::Postgres => &[System::Postgres],
            Self::Redis => &[System::Redlock, System::Redis, System::RedisApart],
            Self::Zookeeper => &[System::Zookeeper],
        }
    }
}

/// A measured system, and a column of the table. The replicated systems come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum System {
    Quorate,
    /// quorate with clients that drop their guards instead of waiting for each release to be confirmed.
    DroppedGuard,
    Agent,
    Etcd,
    Zookeeper,
    Redlock,
    Redis,
    /// One Redis whose clients have a connection each, as the agent's do.
    RedisApart,
    Postgres,
}

impl System {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Quorate => "quorate",
            Self::DroppedGuard => "quorate, dropped guard",
            Self::Agent => "quorate agent",
            Self::Etcd => "etcd",
            Self::Postgres => "one Postgres",
            Self::Redlock => "Redlock",
            Self::Redis => "one Redis",
            Self::RedisApart => "one Redis, own connections",
            Self::Zookeeper => "ZooKeeper",
        }
    }

    /// Returns whether the system has its own failover mechanism.
    const fn has_failover(self) -> bool {
        matches!(self, Self::Quorate | Self::Etcd | Self::Zookeeper)
    }
}

pub(crate) fn run(args: &Locks) -> anyhow::Result<()> {
    let cases = cases(args)?;
    let sandbox = Sandbox::create(args.nodes)?;
    let setup = Setup::new("against", args.settings.runtime, args.nodes, args.seconds);
    let mut results = Results::new(setup, sandbox.in_memory, args.json);

    let mut deployments = vec![
        Deployment::quorate(args, System::Quorate)?,
        Deployment::quorate(args, System::DroppedGuard)?,
    ];
    for &product in Product::value_variants() {
        if !args.against.contains(&product) {
            continue;
        }

        match Program::find(product) {
            Ok(program) => {
                for &system in product.systems() {
                    progress("starting", system.name());
                    let deployment = Deployment::other(args, system, &program, &sandbox);
                    deployments
                        .push(deployment.with_context(|| format!("failed to start {}", system.name()))?);
                }
            }
            Err(reason) => results.skip(product, reason)?,
        }
    }

    for deployment in &mut deployments {
        results
            .versions
            .insert(deployment.system, deployment.version.clone());
        warm_up(args, deployment).context("warm-up")?;
    }

    for case in cases {
        progress("measuring", case.name());
        let figures = match rates::spec(case) {
            Some(spec) => measure_rates(args, &mut deployments, spec),
            None => measure_failovers(args, &mut deployments),
        };
        for (deployment, figures) in deployments.iter_mut().zip(figures.context(case.name())?) {
            let retries = core::mem::take(&mut deployment.retries);
            if let Some(figures) = figures {
                results.add(case, deployment.system, figures, retries)?;
            }
        }
    }

    results.finish()
}

/// Returns the cases to run. `leader_killed` is last, because it undoes the warm-up.
fn cases(args: &Locks) -> anyhow::Result<Vec<LockCase>> {
    let known = results::CASES.map(|(case, _)| case);
    if let Some(case) = args.cases.iter().find(|case| !known.contains(case)) {
        let known = known.map(LockCase::name).join(", ");
        anyhow::bail!(
            "`--case {}` does not work with `--against`: choose from {known}",
            case.name()
        );
    }
    Ok(known.into_iter().filter(|&case| args.includes(case)).collect())
}

fn warm_up(args: &Locks, deployment: &mut Deployment<'_>) -> anyhow::Result<()> {
    progress("warming up", deployment.system.name());
    let factor = if deployment.system == System::Zookeeper {
        JAVA_WARM_UP
    } else {
        1
    };
    let cases = LockCase::value_variants().iter().copied();
    let specs = cases.filter_map(rates::spec);
    for spec in specs.cycle().take((SLICES * factor) as usize) {
        deployment.pairs(spec, slice_millis(args.seconds).min(MAX_WARM_UP_MILLIS))?;
    }
    deployment.retries = 0;
    Ok(())
}

fn measure_rates(
    args: &Locks,
    deployments: &mut [Deployment<'_>],
    spec: Spec,
) -> anyhow::Result<Vec<Option<Figures>>> {
    let mut totals = Vec::new();
    for deployment in &mut *deployments {
        // Mutual exclusion can only be checked when the clients contend for one key.
        let checked = if spec.distinct {
            None
        } else {
            Some(deployment.check_exclusion(spec)?)
        };
        totals.push((Sum::default(), checked));
    }

    let millis = slice_millis(args.seconds);

    // The systems take turns, so that a change in the machine's load affects them all.
    for _ in 0..SLICES {
        for (deployment, (sum, _)) in deployments.iter_mut().zip(&mut totals) {
            sum.add(spec, &deployment.pairs(spec, millis)?, millis)?;
        }
    }

    Ok(totals
        .into_iter()
        .map(|(sum, checked)| Figures::rate(sum, checked))
        .collect())
}

fn measure_failovers(
    args: &Locks,
    deployments: &mut [Deployment<'_>],
) -> anyhow::Result<Vec<Option<Figures>>> {
    let mut times = vec![Vec::new(); deployments.len()];
    for repeat in 0..args.repeats {
        for (deployment, times) in deployments.iter_mut().zip(&mut times) {
            if deployment.system.has_failover() {
                times.push(deployment.kill_leader(repeat).context(deployment.system.name())?);
            }
        }
    }
    Ok(times.iter().map(|times| Figures::failover(times)).collect())
}
