//! The parent's side of `quorate-bench locks`.

mod clients;
mod held;
pub(crate) mod rates;
mod recovery;
mod results;

use crate::args::{LockCase, Locks};
use crate::child::ProcessSettings;
use crate::idle;
use crate::report::{Case, Reporter, Setup, Skipped};
use anyhow::Context as _;
use clap::ValueEnum as _;
pub(crate) use clients::{acquire, group, pairs};
pub(crate) use results::{Family, LockResult};
use std::io;

pub(crate) fn run(args: &Locks) -> anyhow::Result<()> {
    let mut out = io::stdout();
    let setup = Setup {
        in_process: args.in_process,
        ..Setup::new("locks", args.runtime.name(), args.nodes.into(), args.seconds)
    };
    let mut reporter = Reporter::new(setup, args.json, &mut out);
    rates::run(args, &mut reporter)?;
    for &case in LockCase::value_variants() {
        if !args.includes(case) || rates::spec(case).is_some() {
            continue;
        }
        let what = case.name();
        if args.in_process && case.needs_processes() {
            let reason = "needs one process for each node";
            let what = what.into();
            reporter.add(Case::Skipped(Skipped { what, reason }))?;
            continue;
        }
        reporter.progress(what);
        let result = match case {
            LockCase::Idle => Case::Idle(idle::measure(args.nodes, args.runtime, args.seconds)?),
            LockCase::Held10000 => Case::Locks(held::measure(args).context(what)?),
            _ => Case::Locks(recovery::measure(args, case).context(what)?),
        };
        reporter.add(result)?;
    }
    reporter.finish()
}

pub(crate) const fn settings(args: &Locks) -> ProcessSettings {
    ProcessSettings {
        runtime: args.runtime,
        workers: args.workers,
        in_process: args.in_process,
    }
}
