//! `quorate-bench idle`: memory, CPU time and traffic of idle nodes.

use crate::args;
use crate::args::Runtime;
use crate::child::{Peer, Peers, ProcessSettings};
use crate::output::round;
use crate::protocol::Usage;
use crate::report::{Case, Idle, Memory, Reporter, Setup};
use crate::spread::Spread;
use anyhow::Context as _;
use core::time::Duration;
use std::io;
use std::time::Instant;

/// Pause between the last join and the measurement. By then, all gossip is sent and all handshakes are complete.
const SETTLE_TIME: Duration = Duration::from_secs(5);

pub(crate) fn run(args: &args::Idle) -> anyhow::Result<()> {
    let mut out = io::stdout();
    let setup = Setup::new("idle", args.runtime.name(), args.nodes.into(), args.seconds);
    let mut reporter = Reporter::new(setup, args.json, &mut out);
    reporter.progress(&format!("{} idle nodes", args.nodes));
    let case = measure(args.nodes, args.runtime, args.seconds)?;
    reporter.add(Case::Idle(case))?;
    reporter.finish()
}

/// Measures the nodes of a new cluster, each in a process with one thread.
pub(crate) fn measure(nodes: u8, runtime: Runtime, seconds: u32) -> anyhow::Result<Idle> {
    let settings = ProcessSettings {
        runtime,
        workers: 0,
        in_process: false,
    };
    let mut peers = Peers::start(0, nodes, settings)?;
    let mut without_node = Vec::new();
    for _ in 0..nodes {
        let mut child = peers.spawn()?;
        without_node.push(child.usage()?);
        let peer = Peer::start(child, &peers.start_order())?;
        peers.peers.push(peer);
    }
    peers.await_members()?;
    std::thread::sleep(SETTLE_TIME);
    let began = Instant::now();
    let before = usage(&mut peers)?;
    std::thread::sleep(Duration::from_secs(seconds.into()));
    let after = usage(&mut peers)?;
    let elapsed = began.elapsed().as_secs_f64();
    summarize(nodes.into(), elapsed, &without_node, &before, &after).context("nothing was measured")
}

pub(crate) fn usage(peers: &mut Peers) -> anyhow::Result<Vec<Usage>> {
    peers.peers.iter_mut().map(|peer| peer.child.usage()).collect()
}

/// Combines the values of all nodes. `None` without nodes.
pub(crate) fn summarize(
    nodes: u16,
    seconds: f64,
    without_node: &[Usage],
    before: &[Usage],
    after: &[Usage],
) -> Option<Idle> {
    let rates = |field: fn(&Usage) -> u64| {
        let differences = before
            .iter()
            .zip(after)
            .map(|(a, b)| field(b).saturating_sub(field(a)));
        mean_and_max(differences.map(|difference| difference as f64 / seconds))
    };
    let datagrams = rates(|usage| usage.datagrams_sent)?;
    let bytes = rates(|usage| usage.bytes_sent)?;
    // 10^9 ns of CPU time per second are 100 %.
    let cpu = after
        .iter()
        .all(|usage| usage.cpu_ns.is_some())
        .then(|| rates(|usage| usage.cpu_ns.unwrap_or(0)))
        .flatten()
        .map(|(mean, max)| (round(mean / 1e7, 3), round(max / 1e7, 3)));
    Some(Idle {
        nodes,
        seconds: round(seconds, 1),
        memory: memory(without_node, after),
        cpu_percent: cpu.map(|cpu| cpu.0),
        cpu_percent_max: cpu.map(|cpu| cpu.1),
        datagrams_per_second: round(datagrams.0, 1),
        datagrams_per_second_max: round(datagrams.1, 1),
        bytes_per_second: round(bytes.0, 0),
        bytes_per_second_max: round(bytes.1, 0),
    })
}

fn memory(without_node: &[Usage], after: &[Usage]) -> Option<Memory> {
    let kib = |field: fn(&Usage) -> Option<u64>, usages: &[Usage]| {
        let values: Option<Vec<f64>> = usages.iter().map(|usage| Some(field(usage)? as f64)).collect();
        let (mean, max) = mean_and_max(values?)?;
        Some((mean.round() as u64, max.round() as u64))
    };
    let rss = kib(|usage| usage.rss_kib, after)?;
    let pss = kib(|usage| usage.pss_kib, after);
    Some(Memory {
        rss_kib: rss.0,
        rss_kib_max: rss.1,
        pss_kib: pss.map(|pss| pss.0),
        pss_kib_max: pss.map(|pss| pss.1),
        rss_without_node_kib: kib(|usage| usage.rss_kib, without_node)?.0,
    })
}

/// Returns the mean and the maximum. `None` without values.
pub(crate) fn mean_and_max(values: impl IntoIterator<Item = f64>) -> Option<(f64, f64)> {
    let values: Vec<f64> = values.into_iter().collect();
    let max = Spread::of(values.iter().copied(), 9)?.max;
    Some((values.iter().sum::<f64>() / values.len() as f64, max))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_computed_from_counter_differences() {
        let usage = |cpu_ms: u64, datagrams, bytes, rss| Usage {
            cpu_ns: Some(cpu_ms * 1_000_000),
            rss_kib: Some(rss),
            datagrams_sent: datagrams,
            bytes_sent: bytes,
            ..Usage::default()
        };
        let before = [usage(10, 100, 1000, 0), usage(10, 200, 2000, 0)];
        let after = [usage(20, 110, 2000, 5000), usage(40, 240, 3000, 7000)];
        let without_node = [usage(0, 0, 0, 3000), usage(0, 0, 0, 3001)];
        let idle = summarize(2, 2.0, &without_node, &before, &after).expect("there are nodes");
        assert_eq!(
            (idle.datagrams_per_second, idle.datagrams_per_second_max),
            (12.5, 20.0)
        );
        assert_eq!((idle.bytes_per_second, idle.bytes_per_second_max), (500.0, 500.0));
        assert_eq!((idle.cpu_percent, idle.cpu_percent_max), (Some(1.0), Some(1.5)));
        let memory = idle.memory.expect("known");
        assert_eq!(
            (memory.rss_kib, memory.rss_kib_max, memory.pss_kib),
            (6000, 7000, None)
        );
        assert_eq!(memory.rss_without_node_kib, 3001);
        assert_eq!(summarize(0, 2.0, &[], &[], &[]), None);
    }
}
