//! Measures the cost of many held locks.

use super::results::{Held, LockResult, Values};
use super::settings;
use crate::args::{LockCase, Locks};
use crate::child::{ORDER_TIMEOUT, Peers};
use crate::idle;
use crate::output::round;
use crate::protocol::{Order, Report, Usage};
use anyhow::Context as _;
use core::time::Duration;
use std::time::Instant;

const LOCKS: usize = 10_000;
/// Pause before each measurement, until the nodes have exchanged all news.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Minimum measured time. Locks are renewed at a third of their lease, every 5 s by default, so this
/// contains two renewals.
const MIN_SECONDS: u32 = 10;

pub(super) fn measure(args: &Locks) -> anyhow::Result<LockResult> {
    let mut peers = Peers::start(args.nodes, args.nodes, settings(args))?;
    let leader = peers.await_group()?;
    // A leader renews its own locks without datagrams, so the holder must be another node.
    let holder = (leader + 1) % peers.peers.len();
    std::thread::sleep(SETTLE_TIME);
    let idle = traffic(&mut peers, args.seconds)?;
    let order = Order::Acquire {
        key: "held".into(),
        count: LOCKS,
        ttl_ms: None,
    };
    let began = Instant::now();
    peers.peers[holder].child.order(&order, ORDER_TIMEOUT)?;
    let elapsed = began.elapsed();
    std::thread::sleep(SETTLE_TIME);
    let busy = traffic(&mut peers, args.seconds.max(MIN_SECONDS))?;
    let child = &mut peers.peers[holder].child;
    match child.call(&Order::Held, ORDER_TIMEOUT)? {
        Report::Held { count } => anyhow::ensure!(count == LOCKS, "only {count} locks are still held"),
        other => return child.unexpected(&other),
    }
    anyhow::ensure!(
        peers.await_group()? == leader,
        "another node is the leader now: the machine is too busy"
    );
    let held = summarize(elapsed, &idle, &busy, holder, leader)
        .context("memory and processor time are not known here")?;
    let (case, values) = (LockCase::Held10000, Values::Held(held));
    Ok(LockResult { case, values })
}

/// Usage counters of all nodes at the beginning and the end of a measurement.
struct Traffic {
    before: Vec<Usage>,
    after: Vec<Usage>,
    seconds: f64,
}

impl Traffic {
    fn rate(&self, node: usize, field: fn(&Usage) -> u64) -> f64 {
        field(&self.after[node]).saturating_sub(field(&self.before[node])) as f64 / self.seconds
    }
}

fn traffic(peers: &mut Peers, seconds: u32) -> anyhow::Result<Traffic> {
    let began = Instant::now();
    let before = idle::usage(peers)?;
    std::thread::sleep(Duration::from_secs(seconds.into()));
    let after = idle::usage(peers)?;
    Ok(Traffic {
        before,
        after,
        seconds: began.elapsed().as_secs_f64(),
    })
}

/// Compares the nodes with and without locks. `None` if the system does not provide their memory or CPU time.
fn summarize(
    elapsed: Duration,
    idle: &Traffic,
    busy: &Traffic,
    holder: usize,
    leader: usize,
) -> Option<Held> {
    // 10^9 ns of CPU time per second are 100 %.
    let cpu = |node: usize| {
        let rate = busy.rate(node, |usage| usage.cpu_ns.unwrap_or(0));
        busy.after[node].cpu_ns.map(|_| round(rate / 1e7, 2))
    };
    let datagrams = |node| {
        let rate = |traffic: &Traffic| traffic.rate(node, |usage| usage.datagrams_sent);
        round(rate(busy) - rate(idle), 1)
    };
    let mut bytes = Vec::new();
    for (without, with) in idle.after.iter().zip(&busy.after) {
        let growth = with.rss_kib?.saturating_sub(without.rss_kib?);
        bytes.push((growth * 1024) as f64 / LOCKS as f64);
    }
    let (mean, max) = idle::mean_and_max(bytes)?;
    Some(Held {
        locks: LOCKS,
        seconds: round(busy.seconds, 1),
        acquired_per_second: round(LOCKS as f64 / elapsed.as_secs_f64(), 0),
        renewal_datagrams_per_second: datagrams(holder),
        leader_datagrams_per_second: datagrams(leader),
        cpu_percent: cpu(holder)?,
        leader_cpu_percent: cpu(leader)?,
        bytes_per_lock: round(mean, 0),
        bytes_per_lock_max: round(max, 0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_of_locks_excludes_idle_cost() {
        let usage = |datagrams_sent, cpu_ms: u64, rss_kib| Usage {
            datagrams_sent,
            cpu_ns: Some(cpu_ms * 1_000_000),
            rss_kib: Some(rss_kib),
            ..Usage::default()
        };
        let idle = Traffic {
            before: vec![usage(0, 0, 1000), usage(0, 0, 1000)],
            after: vec![usage(10, 1, 1000), usage(20, 1, 1000)],
            seconds: 2.0,
        };
        let busy = Traffic {
            before: vec![usage(100, 10, 0), usage(100, 10, 0)],
            after: vec![usage(150, 20, 1000 + 4000), usage(300, 40, 1000 + 8000)],
            seconds: 2.0,
        };
        let elapsed = Duration::from_millis(500);
        let held = summarize(elapsed, &idle, &busy, 0, 1).expect("known");
        assert_eq!(
            (
                held.renewal_datagrams_per_second,
                held.leader_datagrams_per_second
            ),
            (20.0, 90.0)
        );
        assert_eq!((held.cpu_percent, held.leader_cpu_percent), (0.5, 1.5));
        assert_eq!((held.bytes_per_lock, held.bytes_per_lock_max), (614.0, 819.0));
        assert_eq!(held.acquired_per_second, 20_000.0);
    }
}
