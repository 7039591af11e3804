//! Measures how the load of a node, and the cost of a join and of a failure, grow with the cluster.

use crate::command::output::{grouped, significant};
use crate::command::table::Table;
use quorate_core::{Config, Node, Role};
use quorate_sim::{Duration, Idle, NodeIndex, Sim, config};
use serde::Serialize;
use std::io::Write;

const VOTERS: usize = 5;
/// The DNS name of the voters.
const NAME: &str = "voters.test";
/// Maximum time until a change is known to all nodes.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Time after which the gossip about a change has ended.
const SETTLE_TIME: Duration = Duration::from_secs(20);
/// Time over which the load is measured.
const PERIOD: Duration = Duration::from_secs(30);

/// One measurement, in virtual time. The field names are part of the command's interface.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    members: usize,
    /// Sent and received by an idle node: the mean of all nodes, and the maximum.
    datagrams_per_second: f64,
    datagrams_per_second_max: f64,
    bytes_per_second: f64,
    bytes_per_second_max: f64,
    join_ms: f64,
    failure_ms: f64,
    /// Additional bytes that a node sends because of one join.
    gossip_bytes: f64,
    /// Bytes that the new node receives until it has the names of all members.
    welcome_bytes: f64,
}

/// Idle nodes that all list each other.
pub(super) struct Cluster {
    pub(super) sim: Sim<Idle>,
    pub(super) nodes: Vec<NodeIndex>,
}

fn member(number: usize) -> Config {
    let role = if number < VOTERS {
        Role::Voter
    } else {
        Role::Observer
    };
    config()
        .cluster_size(VOTERS as u8)
        .role(role)
        .name(format!("node-{number}"))
        .seed(NAME)
}

impl Cluster {
    /// Starts voters without `cluster_size`.
    pub(super) fn of_voters(count: usize, checkers: bool) -> anyhow::Result<Self> {
        let mut sim = Sim::builder().seed(1).checkers(checkers).build_with(|_| Idle);
        let config = config().seed(sim.next_addr().to_string());
        let nodes = (0..count).map(|_| sim.start(config.clone())).collect();
        Self { sim, nodes }.settled()
    }

    /// Starts five voters, and observers up to `count` members.
    pub(super) fn with_observers(seed: u64, count: usize) -> anyhow::Result<Self> {
        let mut sim = Sim::builder().seed(seed).checkers(false).build_with(|_| Idle);
        let (mut nodes, mut voters) = (Vec::new(), Vec::new());
        for number in 0..count {
            if number < VOTERS {
                voters.push(sim.next_addr());
                sim.set_dns(NAME, &voters);
            }
            nodes.push(sim.start(member(number)));
        }
        Self { sim, nodes }.settled()
    }

    fn settled(mut self) -> anyhow::Result<Self> {
        let others = self.nodes.len() - 1;
        self.await_all("the start", |node| node.members().count() == others)?;
        self.sim.run_for(SETTLE_TIME);
        Ok(self)
    }

    /// Runs until each node has noticed a change, and returns the time in milliseconds.
    fn await_all(&mut self, change: &str, mut noticed: impl FnMut(&Node) -> bool) -> anyhow::Result<f64> {
        let began = self.sim.now();
        for &node in &self.nodes {
            while !noticed(self.sim.node_of(node)) {
                anyhow::ensure!(
                    self.sim.now() - began < TIMEOUT,
                    "{change} is not known to all {} nodes after {TIMEOUT:?}",
                    self.nodes.len()
                );
                self.sim.run_for(Duration::from_millis(10));
            }
        }
        Ok((self.sim.now() - began).as_millis() as f64)
    }

    /// Returns the datagrams and the bytes that each node has sent and received.
    fn traffic(&self) -> Vec<[u64; 2]> {
        let stats = self.nodes.iter().map(|&node| self.sim.node_of(node).stats());
        stats
            .map(|stats| {
                [
                    stats.datagrams_sent + stats.datagrams_received,
                    stats.bytes_sent + stats.bytes_received,
                ]
            })
            .collect()
    }

    /// Returns the mean and the maximum of the traffic since `before`, for datagrams and for bytes.
    fn traffic_since(&self, before: &[[u64; 2]]) -> [[f64; 2]; 2] {
        let after = self.traffic();
        [0, 1].map(|unit| {
            let counts = before
                .iter()
                .zip(&after)
                .map(|(before, after)| (after[unit] - before[unit]) as f64);
            [
                counts.clone().sum::<f64>() / before.len() as f64,
                counts.fold(0.0, f64::max),
            ]
        })
    }

    /// Measures the idle load. Then one more observer joins and crashes.
    pub(super) fn measure(&mut self) -> anyhow::Result<Row> {
        let (members, before) = (self.nodes.len(), self.traffic());
        self.sim.run_for(PERIOD);
        let [datagrams, bytes] = self
            .traffic_since(&before)
            .map(|counts| counts.map(|count| count / PERIOD.as_secs_f64()));

        let (began, before) = (self.sim.now(), self.traffic());
        let newcomer = self.sim.start(member(members));
        let id = self.sim.id(newcomer);
        let join_ms = self.await_all("a join", |node| node.member(id).is_some())?;
        let is_welcomed = |sim: &Sim<Idle>| {
            sim.node_of(newcomer)
                .members()
                .filter(|member| !member.name.is_empty())
                .count()
                == members
        };
        anyhow::ensure!(
            self.sim.run_until(TIMEOUT, is_welcomed),
            "the new node lacks names of members after {TIMEOUT:?}"
        );
        let welcome_bytes = self.sim.node_of(newcomer).stats().bytes_received as f64;
        self.sim.run_for(SETTLE_TIME / 4);
        let [_, [with_join, _]] = self.traffic_since(&before);
        let additional = with_join - bytes[0] * (self.sim.now() - began).as_secs_f64();

        self.sim.crash(newcomer);
        let failure_ms = self.await_all("a failure", |node| node.member(id).is_none())?;
        self.sim.run_for(SETTLE_TIME / 4);
        Ok(Row {
            members,
            datagrams_per_second: significant(datagrams[0], 3),
            datagrams_per_second_max: significant(datagrams[1], 3),
            bytes_per_second: bytes[0].round(),
            bytes_per_second_max: bytes[1].round(),
            join_ms,
            failure_ms,
            // The traffic counts each byte at its sender and at its receiver.
            gossip_bytes: (additional / 2.0).round(),
            welcome_bytes,
        })
    }
}

pub(super) fn print(rows: &[Row], out: &mut dyn Write) -> anyhow::Result<()> {
    let mut table = Table::new(&[
        "members",
        "datagrams/s",
        "max",
        "bytes/s",
        "max",
        "join ms",
        "failure ms",
        "gossip B",
        "welcome B",
    ]);
    for row in rows {
        let numbers = [
            row.members as f64,
            row.datagrams_per_second,
            row.datagrams_per_second_max,
            row.bytes_per_second,
            row.bytes_per_second_max,
            row.join_ms,
            row.failure_ms,
            row.gossip_bytes,
            row.welcome_bytes,
        ];
        table.row(numbers.map(grouped).into());
    }
    table.print(out)?;
    Ok(writeln!(
        out,
        "{VOTERS} voters, the others observers. Load: sent and received by an idle node. Times: until all nodes know.\n\
         Gossip: sent by a node for one join. Welcome: received by the new node until it has all names."
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_growth(members: usize) {
        let [small, large] =
            [10, members].map(|count| Cluster::with_observers(2, count).unwrap().measure().unwrap());
        let loads = |row: &Row| {
            [
                row.datagrams_per_second,
                row.datagrams_per_second_max,
                row.bytes_per_second,
                row.bytes_per_second_max,
            ]
        };
        for (before, after) in loads(&small).into_iter().zip(loads(&large)) {
            assert!(0.0 < after && after < 2.0 * before, "{small:?} {large:?}");
        }
        assert!(
            large.join_ms < 3_000.0 && large.failure_ms < 10_000.0,
            "{large:?}"
        );
    }

    #[test]
    fn load_is_flat_up_to_hundred_members() {
        check_growth(100);
    }

    #[test]
    #[ignore = "takes long: .ci/run runs it"]
    fn load_is_flat_up_to_thousand_members() {
        check_growth(1_000);
    }
}
