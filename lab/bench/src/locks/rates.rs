//! Measures how fast locks are acquired and released.

use super::results::{Cost, LockResult, Rate, Values};
use super::settings;
use crate::args::{LockCase, Locks};
use crate::baseline::Baseline;
use crate::child::{ORDER_TIMEOUT, Peers};
use crate::idle;
use crate::latencies::Latencies;
use crate::output::round;
use crate::protocol::{Load, Order, Pairs, PairsDone, Report, Slice, Usage};
use crate::report::{Case, Reporter};
use anyhow::Context as _;
use clap::ValueEnum as _;
use core::time::Duration;

/// Number of slices of a case. They alternate with slices of the baseline, because the speed of a machine varies.
pub(crate) const SLICES: u32 = 5;
/// The baseline varies less, so its slices are shorter by this factor.
const BASELINE_DIVISOR: u64 = 4;
/// Size of a datagram of the baseline in bytes, similar to a lock request.
const BASELINE_SIZE: usize = 128;

/// The nodes that run the clients of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placement {
    Leader,
    Follower,
    Spread,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Spec {
    clients: usize,
    placement: Placement,
    /// Whether each client uses its own key.
    pub(crate) distinct: bool,
}

/// Returns the clients of a case, or `None` if the case does not measure a rate.
pub(crate) const fn spec(case: LockCase) -> Option<Spec> {
    let (clients, placement, distinct) = match case {
        LockCase::PairLeader => (1, Placement::Leader, true),
        LockCase::PairFollower => (1, Placement::Follower, true),
        LockCase::Distinct64 => (64, Placement::Spread, true),
        LockCase::Contended8Leader => (8, Placement::Leader, false),
        LockCase::Contended8Spread => (8, Placement::Spread, false),
        _ => return None,
    };
    Some(Spec {
        clients,
        placement,
        distinct,
    })
}

impl Spec {
    /// Returns the number of clients for each node.
    pub(crate) fn clients_by_node(&self, nodes: usize, leader: usize) -> Vec<usize> {
        let mut clients = vec![0; nodes];
        match self.placement {
            Placement::Leader => clients[leader] = self.clients,
            Placement::Follower => clients[(leader + 1) % nodes] = self.clients,
            Placement::Spread => (0..self.clients).for_each(|client| clients[client % nodes] += 1),
        }
        clients
    }

    /// Returns the load for the baseline, with one datagram in flight for each concurrent request. If all clients use
    /// one lock, there is only one hand-over at a time, and so only one datagram.
    const fn baseline(&self, millis: u64) -> Load {
        Load {
            size: BASELINE_SIZE,
            in_flight: if self.distinct { self.clients } else { 1 },
            millis: millis / BASELINE_DIVISOR,
        }
    }
}

pub(super) fn run(args: &Locks, reporter: &mut Reporter<'_>) -> anyhow::Result<()> {
    let cases = LockCase::value_variants().iter().copied();
    let mut cases = cases
        .filter(|&case| args.includes(case))
        .filter_map(|case| Some((case, spec(case)?)))
        .peekable();
    if cases.peek().is_none() {
        return Ok(());
    }
    let mut baseline = Baseline::start(settings(args))?;
    let mut peers = Peers::start_with_witness(args.nodes, args.nodes, args.witness.clone(), settings(args))?;
    for (case, spec) in cases {
        reporter.progress(case.name());
        let rate = measure(args, &mut peers, &mut baseline, spec).with_context(|| case.name())?;
        let values = Values::Rate(rate);
        reporter.add(Case::Locks(LockResult { case, values }))?;
    }
    Ok(())
}

fn measure(args: &Locks, peers: &mut Peers, baseline: &mut Baseline, spec: Spec) -> anyhow::Result<Rate> {
    let millis = u64::from(args.seconds) * 1000 / u64::from(SLICES);
    let timeout = ORDER_TIMEOUT + 2 * Duration::from_millis(millis);
    let mut sum = Sum::default();
    for _ in 0..SLICES {
        sum.baselines
            .push(baseline.measure(spec.baseline(millis), timeout)?);
        // On a busy machine, the leader can change between two slices.
        let leader = peers.await_group()?;
        let clients = spec.clients_by_node(peers.peers.len(), leader);
        let before = idle::usage(peers)?;
        let mut busy = Vec::new();
        for (index, (peer, &clients)) in peers.peers.iter_mut().zip(&clients).enumerate() {
            if clients == 0 {
                continue;
            }
            let key = match spec.distinct {
                true => format!("bench/{index}"),
                false => "bench".into(),
            };
            let pairs = Pairs {
                key,
                clients,
                distinct: spec.distinct,
                millis,
            };
            peer.child.send(&Order::Pairs(pairs))?;
            busy.push(index);
        }
        let mut done = Vec::new();
        for index in busy {
            let child = &mut peers.peers[index].child;
            match child.receive(timeout)? {
                Report::Pairs(pairs) => done.push(pairs),
                other => return child.unexpected(&other),
            }
        }
        sum.add(&done, millis)?;
        sum.used.push((before, idle::usage(peers)?));
    }
    let shares = (!spec.distinct).then_some(sum.finished.as_slice());
    let cost = sum.cost(args.in_process);
    Rate::new(spec.clients, &sum.slices, &sum.baselines, shares, cost).context("nothing was measured")
}

/// The results of all slices of a case.
#[derive(Debug, Default)]
pub(crate) struct Sum {
    pub(crate) slices: Vec<Slice>,
    baselines: Vec<Slice>,
    /// Number of pairs of each client in the measured time.
    finished: Vec<u64>,
    /// Number of all pairs, including the warm-ups.
    pairs: u64,
    /// Usage counters of all nodes before and after each slice.
    used: Vec<(Vec<Usage>, Vec<Usage>)>,
}

impl Sum {
    /// Returns the cost of a pair for all nodes together.
    fn cost(&self, in_process: bool) -> Cost {
        let sum = |field: fn(&Usage) -> Option<u64>| {
            let mut sum = 0;
            for (before, after) in &self.used {
                for (before, after) in before.iter().zip(after) {
                    sum += field(after)?.saturating_sub(field(before)?);
                }
            }
            (self.pairs > 0).then(|| sum as f64 / self.pairs as f64)
        };
        let cpu_ns = if in_process {
            None
        } else {
            sum(|usage| usage.cpu_ns)
        };
        Cost {
            datagrams_per_pair: sum(|usage| Some(usage.datagrams_sent)).map(|datagrams| round(datagrams, 2)),
            cpu_us_per_pair: cpu_ns.map(|nanos| round(nanos / 1000.0, 1)),
        }
    }

    /// Adds the results of all nodes for one slice.
    pub(crate) fn add(&mut self, nodes: &[PairsDone], millis: u64) -> anyhow::Result<()> {
        let mut times = Latencies::default();
        for node in nodes {
            times.merge(&node.times);
        }
        self.pairs += nodes.iter().map(|node| node.pairs).sum::<u64>();
        let finished = nodes.iter().flat_map(|node| node.finished.iter().copied());
        let errors = nodes.iter().map(|node| node.errors).sum();
        let micros = |quantile| {
            times
                .micros_at(quantile)
                .with_context(|| format!("no lock in the measured time, and {errors} errors"))
        };
        self.slices.push(Slice {
            per_second: finished.clone().sum::<u64>() as f64 * 1000.0 / millis as f64,
            median_us: micros(0.5)?,
            p99_us: micros(0.99)?,
            errors,
        });
        self.finished.resize(finished.clone().count(), 0);
        self.finished
            .iter_mut()
            .zip(finished)
            .for_each(|(sum, more)| *sum += more);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_placed_according_to_case() {
        let by_node = |case, leader| {
            let spec = spec(case).expect("about rates");
            spec.clients_by_node(3, leader)
        };
        assert_eq!(by_node(LockCase::PairLeader, 2), [0, 0, 1]);
        assert_eq!(by_node(LockCase::PairFollower, 2), [1, 0, 0]);
        assert_eq!(by_node(LockCase::Distinct64, 1), [22, 21, 21]);
        assert_eq!(by_node(LockCase::Contended8Leader, 1), [0, 8, 0]);
        assert_eq!(by_node(LockCase::Contended8Spread, 1), [3, 3, 2]);
        assert_eq!(spec(LockCase::LeaderKilled), None);
    }

    #[test]
    fn results_are_summed_over_nodes_and_slices() {
        let node = |nanos: u64, finished: &[u64]| {
            let mut times = Latencies::default();
            times.record(Duration::from_nanos(nanos));
            PairsDone {
                times,
                finished: finished.to_vec(),
                pairs: 50,
                errors: 1,
            }
        };
        let mut sum = Sum::default();
        let nodes = [node(100_000, &[10, 20]), node(300_000, &[30])];
        sum.add(&nodes, 500).expect("there are times");
        sum.add(&nodes, 500).expect("there are times");
        assert_eq!(sum.finished, [20, 40, 60]);
        let slice = sum.slices[0];
        assert_eq!((slice.per_second, slice.errors), (120.0, 2));
        assert!(
            (slice.median_us - 100.0).abs() < 1.0 && (slice.p99_us - 300.0).abs() < 2.0,
            "{slice:?}"
        );
        assert!(sum.add(&[PairsDone::default()], 500).is_err());
        let used = |datagrams_sent, cpu_us: u64| Usage {
            datagrams_sent,
            cpu_ns: Some(cpu_us * 1000),
            ..Usage::default()
        };
        // 200 pairs in all.
        sum.used.push((
            vec![used(0, 0), used(10, 10)],
            vec![used(100, 1000), used(310, 3010)],
        ));
        let cost = |datagrams_per_pair, cpu_us_per_pair| Cost {
            datagrams_per_pair,
            cpu_us_per_pair,
        };
        assert_eq!(sum.cost(false), cost(Some(2.0), Some(20.0)));
        assert_eq!(sum.cost(true), cost(Some(2.0), None));
        assert_eq!(Sum::default().cost(false), cost(None, None));
    }
}
