//! The parent's side of `quorate-bench locks`, without other systems.
//!
//! A [`deployment`] is one running system: its nodes or servers, and the processes of its [`clients`].

pub(crate) mod clients;
pub(crate) mod deployment;
pub(crate) mod rates;

use crate::against::System;
use crate::args::{LockCase, Locks, SLICES, slice_millis};
use crate::baseline::Baseline;
use crate::output::progress;
use crate::report::{Case, Failover, Pairs, Rate, Reporter, Setup};
use crate::spread::Spread;
use anyhow::Context as _;
use clap::ValueEnum as _;
use deployment::Deployment;
use rates::{Spec, Sum};
use std::io;

pub(crate) fn run(args: &Locks) -> anyhow::Result<()> {
    let mut out = io::stdout();
    let setup = Setup::new("locks", args.settings.runtime, args.nodes, args.seconds);
    let mut reporter = Reporter::new(setup, args.json, &mut out);
    let mut deployment = Deployment::quorate(args, System::DroppedGuard)?;
    for &case in LockCase::value_variants()
        .iter()
        .filter(|&&case| args.includes(case))
    {
        progress("measuring", case.name());
        let result = match rates::spec(case) {
            Some(spec) => measure_rate(args, &mut deployment, case, spec).map(Case::Pairs),
            None => measure_failover(args, &mut deployment, case).map(Case::Failover),
        };
        reporter.add(result.context(case.name())?)?;
    }
    reporter.finish()
}

fn measure_rate(
    args: &Locks,
    deployment: &mut Deployment<'_>,
    case: LockCase,
    spec: Spec,
) -> anyhow::Result<Pairs> {
    let millis = slice_millis(args.seconds);
    let mut baseline = Baseline::start(args.settings)?;

    let mut baselines = Vec::new();
    let mut sum = Sum::default();
    for _ in 0..SLICES {
        baselines.push(baseline.measure(spec.baseline(millis))?);
        sum.add(spec, &deployment.pairs(spec, millis)?, millis)?;
    }

    let mut rate = Rate::new(&sum.slices, &baselines).context("nothing was measured")?;
    rate.errors = core::mem::take(&mut deployment.retries).into();
    Ok(Pairs {
        case: case.name(),
        clients: spec.clients,
        rate,
        max_share: Spread::of(sum.max_shares, 2).map(|share| share.median),
    })
}

fn measure_failover(
    args: &Locks,
    deployment: &mut Deployment<'_>,
    case: LockCase,
) -> anyhow::Result<Failover> {
    let mut times = Vec::new();
    for repeat in 0..args.repeats {
        times.push(match case {
            LockCase::LeaderStopped => deployment.stop_leader(repeat)?,
            _ => deployment.kill_leader(repeat)?,
        });
    }
    Failover::new(case.name(), &times).context("nothing was measured")
}
