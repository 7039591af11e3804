//! Client placement and result aggregation for the throughput cases.

use crate::args::LockCase;
use crate::latencies::Latencies;
use crate::protocol::{Load, PairsDone, Slice};
use anyhow::Context as _;

/// The baseline varies less, so its slices are shorter by this factor.
const BASELINE_DIVISOR: u64 = 4;
/// The size of a baseline datagram in bytes, which is similar to a lock request.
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
    pub(super) clients: usize,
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
        LockCase::LeaderKilled | LockCase::LeaderStopped => return None,
    };
    Some(Spec {
        clients,
        placement,
        distinct,
    })
}

impl Spec {
    /// Returns the number of clients for each node.
    pub(super) fn clients_by_node(&self, nodes: usize, leader: usize) -> Vec<usize> {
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
    pub(super) const fn baseline(&self, millis: u64) -> Load {
        Load {
            size: BASELINE_SIZE,
            in_flight: if self.distinct { self.clients } else { 1 },
            millis: millis / BASELINE_DIVISOR,
        }
    }
}

/// The results of all slices of a case.
#[derive(Debug, Default)]
pub(crate) struct Sum {
    pub(crate) slices: Vec<Slice>,
    /// The result of [`max_share`] for each slice. Empty if each client uses its own key.
    pub(crate) max_shares: Vec<f64>,
}

impl Sum {
    /// Adds the results of all nodes for one slice.
    pub(crate) fn add(&mut self, spec: Spec, nodes: &[PairsDone], millis: u64) -> anyhow::Result<()> {
        let mut times = Latencies::default();
        let mut finished = Vec::new();
        for node in nodes {
            times.merge(&node.times);
            finished.extend(&node.finished);
        }

        let micros = |quantile| {
            times
                .micros_at(quantile)
                .context("no locks during the measurement")
        };
        self.slices.push(Slice {
            per_second: finished.iter().sum::<u64>() as f64 * 1000.0 / millis as f64,
            median_us: micros(0.5)?,
            p99_us: micros(0.99)?,
            // Slices with errors are retried instead.
            errors: 0,
        });

        if !spec.distinct {
            self.max_shares.extend(max_share(&finished));
        }
        Ok(())
    }
}

/// Returns the busiest client's pairs relative to an even share, so 1 is perfectly fair. Returns `None` if
/// there were no pairs.
fn max_share(finished: &[u64]) -> Option<f64> {
    let sum: u64 = finished.iter().sum();
    let max = *finished.iter().max()?;
    (sum > 0).then(|| (max * finished.len() as u64) as f64 / sum as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::time::Duration;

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
            }
        };

        let spec = spec(LockCase::Contended8Spread).expect("about rates");
        let mut sum = Sum::default();
        let nodes = [node(100_000, &[10, 20]), node(300_000, &[30])];
        sum.add(spec, &nodes, 500).expect("there are times");
        sum.add(spec, &nodes, 500).expect("there are times");

        assert_eq!(sum.max_shares, [1.5, 1.5]);
        let slice = sum.slices[0];
        assert_eq!(slice.per_second, 120.0);
        assert!(
            (slice.median_us - 100.0).abs() < 1.0 && (slice.p99_us - 300.0).abs() < 2.0,
            "{slice:?}"
        );

        assert!(sum.add(spec, &[PairsDone::default()], 500).is_err());
    }

    #[test]
    fn max_share_is_relative_to_even_share() {
        assert_eq!(max_share(&[5, 5, 5, 5]), Some(1.0));
        assert_eq!(max_share(&[0, 0, 0, 5]), Some(4.0));
        assert_eq!(max_share(&[0, 0]), None);
        assert_eq!(max_share(&[]), None);
    }
}
