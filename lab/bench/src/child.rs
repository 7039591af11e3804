//! The parent's side of the processes of a benchmark.

use crate::args::Runtime;
use crate::protocol::{Group, Order, Report, Slice, Usage};
use crate::runtime;
use crate::worker;
use anyhow::{Context as _, bail};
use core::net::SocketAddr;
use core::time::Duration;
use quorate::Config;
use std::io::{BufRead, BufReader, Write};
use std::process::{self, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Instant;

/// Time limit for orders that normally complete at once. It is long because the machine may be busy.
pub(crate) const ORDER_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between two checks of the group.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Settings that all processes of a benchmark share.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessSettings {
    pub(crate) runtime: Runtime,
    /// Number of worker threads. 0 runs everything on one thread.
    pub(crate) workers: u8,
    /// Whether to start threads instead of processes. Each has its own runtime.
    pub(crate) in_process: bool,
}

/// The connection to a process, or to a thread that replaces it.
#[derive(Debug)]
enum Link {
    Process(process::Child, process::ChildStdin),
    Thread(async_channel::Sender<String>),
}

/// A process of a benchmark. It is killed when this value is dropped. It also ends with its standard input, so it
/// does not outlive a parent that is killed.
#[derive(Debug)]
pub(crate) struct Child {
    name: String,
    link: Link,
    reports: Receiver<std::io::Result<String>>,
}

impl Child {
    /// Starts this executable again, as a process that takes orders.
    pub(crate) fn spawn(name: impl Into<String>, settings: ProcessSettings) -> anyhow::Result<Self> {
        let name = name.into();
        if settings.in_process {
            return Ok(Self::thread(name, settings));
        }
        let ProcessSettings { runtime, workers, .. } = settings;
        let program = std::env::current_exe().context("cannot find this executable to start it again")?;
        let mut process = Command::new(program)
            .args(["worker", "--runtime", runtime.name()])
            .args(["--workers", &workers.to_string()])
            // smol reads the number of its threads here. It needs at least one.
            .env("SMOL_THREADS", workers.max(1).to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start process {name}"))?;
        let (Some(orders), Some(output)) = (process.stdin.take(), process.stdout.take()) else {
            unreachable!("both pipes were configured");
        };
        let (sender, reports) = mpsc::channel();
        // A pipe has no read timeout, but a channel has one. This thread ends with the process.
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines() {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Ok(Self {
            name,
            link: Link::Process(process, orders),
            reports,
        })
    }

    /// Starts a thread that takes orders. When its channel is closed, it ends with its node.
    fn thread(name: String, settings: ProcessSettings) -> Self {
        let (orders, inbox) = async_channel::unbounded();
        let (sender, reports) = mpsc::channel();
        let failures = sender.clone();
        std::thread::spawn(move || {
            let result = runtime::Runtime::block_on(settings.runtime, settings.workers, move |runtime| {
                worker::serve(runtime, inbox, move |report| {
                    Ok(sender.send(Ok(serde_json::to_string(report)?))?)
                })
            });
            if let Err(error) = result {
                // The parent may have dropped the receiver.
                let _ = failures.send(Err(std::io::Error::other(format!("{error:#}"))));
            }
        });
        Self {
            name,
            link: Link::Thread(orders),
            reports,
        }
    }

    /// Sends an order without waiting for its report.
    pub(crate) fn send(&mut self, order: &Order) -> anyhow::Result<()> {
        let line = serde_json::to_string(order)?;
        let sent = match &mut self.link {
            Link::Process(_, orders) => writeln!(orders, "{line}"),
            Link::Thread(orders) => orders.try_send(line).map_err(std::io::Error::other),
        };
        match sent {
            Ok(()) => Ok(()),
            // The error becomes text. Otherwise `main` would treat this broken pipe as that of standard output.
            Err(error) => bail!("{}: cannot receive commands: {error}", self.describe()),
        }
    }

    /// Returns the name of the process, with its exit status if it has ended.
    fn describe(&mut self) -> String {
        let name = &self.name;
        match &mut self.link {
            Link::Process(process, _) => match process.try_wait() {
                Ok(Some(status)) => format!("process {name} (ended: {status})"),
                Ok(None) | Err(_) => format!("process {name}"),
            },
            Link::Thread(_) => format!("thread {name}"),
        }
    }

    /// Waits for the next report. If the order has failed, returns its error.
    pub(crate) fn receive(&mut self, timeout: Duration) -> anyhow::Result<Report> {
        let line = match self.reports.recv_timeout(timeout) {
            Ok(Ok(line)) => line,
            Ok(Err(error)) => bail!("{}: cannot read from it: {error}", self.describe()),
            Err(RecvTimeoutError::Timeout) => {
                bail!("{} did not report within {timeout:?}", self.describe())
            }
            Err(RecvTimeoutError::Disconnected) => bail!("{} closed its output", self.describe()),
        };
        match serde_json::from_str(&line) {
            Ok(Report::Failed { error }) => bail!("process {}: {error}", self.name),
            Ok(report) => Ok(report),
            Err(error) => bail!("process {} sent an invalid report {line:?}: {error}", self.name),
        }
    }

    /// Sends an order and waits for its report.
    pub(crate) fn call(&mut self, order: &Order, timeout: Duration) -> anyhow::Result<Report> {
        self.send(order)?;
        self.receive(timeout)
    }

    /// Sends an order and waits until it is done.
    pub(crate) fn order(&mut self, order: &Order, timeout: Duration) -> anyhow::Result<()> {
        match self.call(order, timeout)? {
            Report::Done => Ok(()),
            other => self.unexpected(&other),
        }
    }

    pub(crate) fn slice(&mut self, order: &Order, timeout: Duration) -> anyhow::Result<Slice> {
        match self.call(order, timeout)? {
            Report::Slice(slice) => Ok(slice),
            other => self.unexpected(&other),
        }
    }

    pub(crate) fn usage(&mut self) -> anyhow::Result<Usage> {
        match self.call(&Order::Usage, ORDER_TIMEOUT)? {
            Report::Usage(usage) => Ok(usage),
            other => self.unexpected(&other),
        }
    }

    /// Kills the process, as in a crash. Fails for a thread.
    pub(crate) fn kill(&mut self) -> anyhow::Result<()> {
        let Link::Process(process, _) = &mut self.link else {
            bail!("thread {} cannot be killed", self.name);
        };
        process.kill()?;
        process.wait()?;
        Ok(())
    }

    /// Stops the process with `SIGSTOP`, or continues it.
    #[cfg(unix)]
    pub(crate) fn pause(&self, paused: bool) -> anyhow::Result<()> {
        use rustix::process::{Pid, Signal, kill_process};
        let Link::Process(process, _) = &self.link else {
            bail!("thread {} cannot be stopped", self.name);
        };
        let signal = if paused { Signal::STOP } else { Signal::CONT };
        Ok(kill_process(Pid::from_child(process), signal)?)
    }

    #[cfg(not(unix))]
    pub(crate) fn pause(&self, _: bool) -> anyhow::Result<()> {
        bail!("process {} cannot be stopped on this system", self.name)
    }

    pub(crate) fn unexpected<T>(&self, report: &Report) -> anyhow::Result<T> {
        bail!("process {} answered with {report:?}", self.name)
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // An error means that there is no process to kill.
        let _ = self.kill();
    }
}

/// A process that runs a node.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) child: Child,
    pub(crate) id: String,
    pub(crate) addr: SocketAddr,
}

impl Peer {
    /// Starts a node in a process that has none yet.
    pub(crate) fn start(mut child: Child, start: &Order) -> anyhow::Result<Self> {
        match child.call(start, ORDER_TIMEOUT)? {
            Report::Started { id, addr } => Ok(Self { child, id, addr }),
            other => child.unexpected(&other),
        }
    }
}

/// The nodes of a cluster, each in its own process.
#[derive(Debug)]
pub(crate) struct Peers {
    pub(crate) peers: Vec<Peer>,
    key: Vec<u8>,
    cluster_size: u8,
    witness: Option<String>,
    settings: ProcessSettings,
    /// Number of processes started so far, for unique names.
    spawned: usize,
}

impl Peers {
    /// Starts `count` nodes, and waits until they all list each other.
    pub(crate) fn start(count: u8, cluster_size: u8, settings: ProcessSettings) -> anyhow::Result<Self> {
        Self::start_with_witness(count, cluster_size, None, settings)
    }

    /// Starts nodes that have this witness, if there is one, instead of a fixed size.
    pub(crate) fn start_with_witness(
        count: u8,
        cluster_size: u8,
        witness: Option<String>,
        settings: ProcessSettings,
    ) -> anyhow::Result<Self> {
        let mut key = vec![0; 32];
        getrandom::fill(&mut key)
            .map_err(|error| anyhow::anyhow!("no randomness from the system: {error}"))?;
        let mut cluster = Self {
            peers: Vec::new(),
            key,
            cluster_size,
            witness,
            settings,
            spawned: 0,
        };
        for _ in 0..count {
            let child = cluster.spawn()?;
            let peer = Peer::start(child, &cluster.start_order())?;
            cluster.peers.push(peer);
        }
        cluster.await_members()?;
        Ok(cluster)
    }

    /// Starts another process, without a node.
    pub(crate) fn spawn(&mut self) -> anyhow::Result<Child> {
        self.spawned += 1;
        Child::spawn(format!("node-{}", self.spawned), self.settings)
    }

    /// Returns the order to start another node. Its seeds are the voters, as from a DNS name. Nodes beyond
    /// `cluster_size` are observers.
    pub(crate) fn start_order(&self) -> Order {
        Order::Start {
            key: self.key.clone(),
            bind: None,
            seeds: self
                .peers
                .iter()
                .take(self.cluster_size.into())
                .map(|peer| peer.addr)
                .collect(),
            observer: self.peers.len() >= self.cluster_size.into(),
            cluster_size: self.cluster_size,
            witness: self.witness.clone(),
        }
    }

    /// Waits until all nodes list each other.
    pub(crate) fn await_members(&mut self) -> anyhow::Result<()> {
        self.await_members_for(ORDER_TIMEOUT / 2)
    }

    pub(crate) fn await_members_for(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let order = Order::AwaitMembers {
            count: self.peers.len().saturating_sub(1),
            timeout_ms: timeout.as_millis() as u64,
        };
        for peer in &mut self.peers {
            peer.child.send(&order)?;
        }
        self.await_done(timeout * 2)
    }

    /// Waits until each node has reported that its order is done.
    pub(crate) fn await_done(&mut self, timeout: Duration) -> anyhow::Result<()> {
        for peer in &mut self.peers {
            match peer.child.receive(timeout)? {
                Report::Done => {}
                other => return peer.child.unexpected(&other),
            }
        }
        Ok(())
    }

    /// Replaces a process by a new one with a new node at the same address, as a supervisor does after a crash.
    pub(crate) fn replace(&mut self, index: usize) -> anyhow::Result<()> {
        let old = self.peers.remove(index);
        let addr = old.addr;
        drop(old);
        let child = self.spawn()?;
        let mut order = self.start_order();
        if let Order::Start { bind, .. } = &mut order {
            *bind = Some(addr);
        }
        self.peers.insert(index, Peer::start(child, &order)?);
        Ok(())
    }

    /// Waits until exactly these nodes have the seats of a group that grants locks, and agree on its leader.
    /// Returns the index of the leader.
    pub(crate) fn await_group(&mut self) -> anyhow::Result<usize> {
        let deadline = Instant::now() + Config::default().max_ttl + ORDER_TIMEOUT;
        loop {
            let views = self.views()?;
            if let Some(leader) = self.agreed_leader(&views) {
                return Ok(leader);
            }
            anyhow::ensure!(Instant::now() < deadline, "the nodes did not agree: {views:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn views(&mut self) -> anyhow::Result<Vec<Group>> {
        let view = |peer: &mut Peer| match peer.child.call(&Order::Group, ORDER_TIMEOUT)? {
            Report::Group(group) => Ok(group),
            other => peer.child.unexpected(&other),
        };
        self.peers.iter_mut().map(view).collect()
    }

    fn agreed_leader(&self, views: &[Group]) -> Option<usize> {
        let (first, others) = views.split_first()?;
        let has_seat = |peer: &Peer| first.seats.contains(&peer.id);
        let complete = first.open && first.seats.len() == self.peers.len() && self.peers.iter().all(has_seat);
        if !complete || others.iter().any(|view| view != first) {
            return None;
        }
        self.peers
            .iter()
            .position(|peer| first.leader.as_ref() == Some(&peer.id))
    }
}
