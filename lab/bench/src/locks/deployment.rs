//! One running system with its client processes, as the parent sees it.

use super::clients::{Step, Target};
use super::rates::Spec;
use crate::against::System;
use crate::against::sandbox::Sandbox;
use crate::against::servers::{Program, Servers};
use crate::args::Locks;
use crate::child::{Child, Peers};
use crate::output::note;
use crate::protocol::{Order, PairsDone, Report};
use anyhow::{Context as _, bail};
use core::ops::Range;
use core::time::Duration;
use rustix::process::Signal;
use std::time::Instant;

/// The most retries per case. On a busy machine, an election can interrupt the clients.
const MAX_RETRIES: u32 = 2;

pub(crate) struct Deployment<'a> {
    pub(crate) system: System,
    pub(crate) version: String,
    /// Number of failed measurements in the current case.
    pub(crate) retries: u32,
    nodes: usize,
    processes: Processes<'a>,
}

enum Processes<'a> {
    Quorate(Peers),
    Other(Vec<Child>, Box<Servers<'a>>),
}

impl<'a> Deployment<'a> {
    pub(crate) fn quorate(args: &Locks, system: System) -> anyhow::Result<Self> {
        Ok(Self {
            system,
            version: env!("CARGO_PKG_VERSION").into(),
            retries: 0,
            nodes: args.nodes.into(),
            processes: Processes::Quorate(Peers::start(args.nodes, args.settings)?),
        })
    }

    pub(crate) fn other(
        args: &Locks,
        system: System,
        program: &Program,
        sandbox: &'a Sandbox,
    ) -> anyhow::Result<Self> {
        let count = if matches!(system, System::Postgres | System::Redis | System::RedisApart) {
            1
        } else {
            args.nodes
        };
        let mut servers = Servers::start(program.clone(), count, sandbox)?;
        let (_, version) = servers.await_leader()?;

        let clients = (1..=args.nodes).map(|number| Child::spawn(format!("client-{number}"), args.settings));
        Ok(Self {
            system,
            version,
            retries: 0,
            nodes: args.nodes.into(),
            processes: Processes::Other(clients.collect::<Result<_, _>>()?, Box::new(servers)),
        })
    }

    /// Measures one slice.
    pub(crate) fn pairs(&mut self, spec: Spec, millis: u64) -> anyhow::Result<Vec<PairsDone>> {
        let pairs = |report| match report {
            Report::Pairs(pairs) => Ok(pairs),
            other => bail!("a client answered with {other:?}"),
        };
        self.run(spec, &Step::Pairs { millis })?
            .into_iter()
            .map(pairs)
            .collect()
    }

    /// Fails if two clients hold the lock at the same time. Returns the number of checked holds.
    pub(crate) fn check_exclusion(&mut self, spec: Spec) -> anyhow::Result<usize> {
        let mut all = Vec::new();
        for report in self.run(spec, &Step::Hold)? {
            match report {
                Report::Holds { holds } => all.extend(holds),
                other => bail!("a client answered with {other:?}"),
            }
        }
        let name = self.system.name();
        anyhow::ensure!(
            !overlap(&mut all),
            "two clients of {name} held the same lock at the same time"
        );
        Ok(all.len())
    }

    /// Kills and restarts the leader. Returns the time from the kill until another node is granted a lock.
    pub(crate) fn kill_leader(&mut self, repeat: u16) -> anyhow::Result<Duration> {
        let leader = self.await_recovery()?;
        let began = Instant::now();
        match &mut self.processes {
            Processes::Quorate(peers) => peers.peers[leader].child.kill()?,
            Processes::Other(_, servers) => servers.kill(leader),
        }
        self.await_grant(self.follower(leader, repeat))?;
        let elapsed = began.elapsed();
        match &mut self.processes {
            Processes::Quorate(peers) => peers.replace(leader)?,
            Processes::Other(_, servers) => servers.spawn(leader)?,
        }
        // A server that is still starting would take CPU time from the next system.
        self.await_leader()?;
        Ok(elapsed)
    }

    /// Stops and resumes the leader. Returns the time from the stop until another node is granted a lock.
    pub(crate) fn stop_leader(&mut self, repeat: u16) -> anyhow::Result<Duration> {
        let leader = self.await_recovery()?;
        let began = Instant::now();
        // Only quorate runs this case, so the node lives in the client's process.
        self.child(leader).signal(Signal::STOP)?;
        self.await_grant(self.follower(leader, repeat))?;
        let elapsed = began.elapsed();
        self.child(leader).signal(Signal::CONT)?;
        Ok(elapsed)
    }

    /// Waits until all nodes grant locks again after the last failure. Returns the index of the leader.
    fn await_recovery(&mut self) -> anyhow::Result<usize> {
        self.await_leader()?;
        (0..self.nodes).try_for_each(|node| self.await_grant(node))?;
        self.await_leader()
    }

    /// Returns the index of a follower, rotating with each repeat.
    fn follower(&self, leader: usize, repeat: u16) -> usize {
        (leader + 1 + usize::from(repeat) % (self.nodes - 1)) % self.nodes
    }

    fn await_grant(&mut self, node: usize) -> anyhow::Result<()> {
        self.order(node, Step::FirstGrant(self.target(node)))
    }

    fn run(&mut self, spec: Spec, step: &Step) -> anyhow::Result<Vec<Report>> {
        let name = self.system.name();
        loop {
            let leader = self.await_leader().context(name)?;
            match self.run_once(spec, leader, step) {
                Err(error) if self.retries < MAX_RETRIES => {
                    note(format_args!(
                        "quorate-bench: retrying a measurement of {name}: {error:#}"
                    ));
                    self.retries += 1;
                }
                result => return result.context(name),
            }
        }
    }

    fn run_once(&mut self, spec: Spec, leader: usize, step: &Step) -> anyhow::Result<Vec<Report>> {
        let clients = spec.clients_by_node(self.nodes, leader);
        let busy: Vec<_> = (0..self.nodes).filter(|&node| clients[node] > 0).collect();

        // A failed measurement may have left locks behind, so use fresh keys.
        let prefix = fastrand::u32(..);
        for &node in &busy {
            let key = |client| {
                if spec.distinct {
                    format!("{prefix:08x}-{node}-{client}")
                } else {
                    format!("{prefix:08x}")
                }
            };
            self.order(
                node,
                Step::Connect(self.target(node), (0..clients[node]).map(key).collect()),
            )?;
        }

        let order = Order::Locks { step: step.clone() };
        for &node in &busy {
            self.child(node).send(&order)?;
        }

        // Read every report even after an error, or the next order would get a stale one.
        let reports: Vec<_> = busy
            .iter()
            .map(|&node| self.child(node).receive(&order))
            .collect();
        reports.into_iter().collect()
    }

    fn order(&mut self, node: usize, step: Step) -> anyhow::Result<()> {
        self.child(node).order(&Order::Locks { step })
    }

    fn await_leader(&mut self) -> anyhow::Result<usize> {
        match &mut self.processes {
            Processes::Quorate(peers) => peers.await_group(),
            Processes::Other(_, servers) => Ok(servers.await_leader()?.0),
        }
    }

    fn target(&self, node: usize) -> Target {
        match &self.processes {
            Processes::Quorate(_) => Target::Quorate {
                confirms: self.system == System::Quorate,
            },
            Processes::Other(_, servers) => match servers.target(node) {
                Target::Redis(addrs) if self.system == System::RedisApart => Target::RedisApart(addrs),
                target => target,
            },
        }
    }

    fn child(&mut self, node: usize) -> &mut Child {
        match &mut self.processes {
            Processes::Quorate(peers) => &mut peers.peers[node].child,
            Processes::Other(clients, _) => &mut clients[node],
        }
    }
}

fn overlap(holds: &mut [Range<Duration>]) -> bool {
    holds.sort_by_key(|hold| hold.start);
    holds.windows(2).any(|pair| pair[1].start < pair[0].end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlaps_are_found_in_any_order() {
        let hold = |start, end| Duration::from_millis(start)..Duration::from_millis(end);
        assert!(!overlap(&mut [hold(4, 6), hold(0, 2), hold(2, 4)]));
        assert!(overlap(&mut [hold(4, 6), hold(0, 2), hold(3, 5)]));
        assert!(overlap(&mut [hold(4, 6), hold(10, 12), hold(0, 9)]));
    }
}
