//! `quorate bench` measures the library on this machine, and the same exchange over plain sockets for comparison.
//!
//! Each node runs in its own process, as in production. The process is this executable with a hidden subcommand
//! ([`worker`]). Its parent controls it over standard input and output ([`child`], [`protocol`]).

#[cfg(unix)]
pub(crate) mod against;
mod child;
mod floor;
mod histogram;
mod idle;
mod join;
pub(crate) mod links;
mod load;
mod locks;
pub(crate) mod members;
mod messages;
mod protocol;
mod report;
mod runtime;
mod usage;
mod virtual_time;
mod worker;

use crate::args;

pub(crate) fn messages(args: &args::Messages) -> anyhow::Result<()> {
    messages::run(args)
}

pub(crate) fn locks(args: &args::Locks) -> anyhow::Result<()> {
    #[cfg(unix)]
    if !args.against.is_empty() {
        return against::run(args);
    }
    locks::run(args)
}

pub(crate) fn idle(args: &args::Idle) -> anyhow::Result<()> {
    match args.virtual_nodes {
        Some(nodes) => virtual_time::run(nodes, args),
        None => idle::run(args),
    }
}

/// Runs a child process of a benchmark.
pub(crate) fn node(args: &args::BenchNode) -> anyhow::Result<()> {
    worker::run(args)
}
