//! Starts, stops, pauses and moves processes.

use super::witness::Mailbox;
use super::{PROCESS_STREAMS, Sim, Slot, stream};
use crate::app::{App, Cx};
use crate::dns::{CLUSTER, Resolution};
use crate::fault::Host;
use crate::log;
use crate::observe::SimEvent;
use crate::schedule::Crypto;
use crate::world::{Engine, HostState, NodeIndex, Process, home_of, host_of, name_of};
use quorate_core::{Config, Duration, Instant, Locks, NodeId, Security, WallTime};
use quorate_driver::journal::{Keep, Node};
use rand_core::Rng as _;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

/// Whether a process is expected to join the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Membership {
    Member,
    /// Its settings or key differ from the cluster's.
    Stranger,
}

/// The parameters of a new process.
pub(super) struct StartParams {
    pub(super) host: Host,
    pub(super) addr: SocketAddr,
    pub(super) attempt: u32,
    pub(super) config: Config,
    pub(super) seed: [u8; 32],
    /// Number of the random stream for its application.
    pub(super) app_stream: u64,
    pub(super) local: Instant,
    pub(super) wall: WallTime,
    pub(super) mailbox: Mailbox,
}

impl<A: App> Sim<A> {
    /// Returns the address that the next new host will get.
    pub fn next_addr(&self) -> SocketAddr {
        home_of(Host(self.world.hosts.len()))
    }

    /// Starts a process on a new host.
    ///
    /// # Panics
    /// If the config is invalid.
    pub fn start(&mut self, config: Config) -> NodeIndex {
        let host = self.add_host(config);
        self.start_on(host)
    }

    /// Starts a new process on the host that has or had this address. The new process gets the host's home
    /// address. A process that still has that address moves to an unused one.
    ///
    /// # Panics
    /// If the config is invalid, or no host ever had the address.
    pub fn start_at(&mut self, addr: SocketAddr, config: Config) -> NodeIndex {
        let host = match host_of(addr) {
            Some(host) if host.0 < self.world.hosts.len() => host,
            _ => {
                let last = self.world.processes.iter().rfind(|process| process.addr == addr);
                last.expect("a host has or had the address").host
            }
        };

        self.configs[host.0] = config;
        self.start_on(host)
    }

    /// Adds a host without a process.
    pub(super) fn add_host(&mut self, config: Config) -> Host {
        let host = Host(self.world.hosts.len());
        let mut state = HostState::default();
        state.set_clock(|clock| *clock = self.world.true_clock);
        self.world.hosts.push(state);
        self.dns.set(&name_of(host), &[home_of(host)]);
        self.world.homes.push(None);
        self.configs.push(config);
        host
    }

    /// Starts a new process on a host, with that host's config.
    ///
    /// # Panics
    /// If the config is invalid.
    pub(super) fn start_on(&mut self, host: Host) -> NodeIndex {
        self.start_on_as(host, Membership::Member)
    }

    /// Like [`Sim::start_on`], but can also start a stranger.
    pub(super) fn start_on_as(&mut self, host: Host, membership: Membership) -> NodeIndex {
        if let Some(program) = self.program_of(host) {
            let (index, cluster) = self.start_driven(host, membership, None).unwrap_or_else(|error| {
                panic!("invalid config for a simulated node on host {}: {error}", host.0)
            });
            self.begin_program(index, cluster, &program);
            return index;
        }

        let _span = self.enter_host_span(Some(host));
        let params = self.prepare_start(host);
        let config = params.config.clone();
        let node = match self.crypto {
            Crypto::Simulated => {
                quorate_core::Node::simulated(config, params.seed, params.local, params.wall)
            }
            Crypto::Real => quorate_core::Node::new(config, params.seed, params.local, params.wall),
        };
        let mut node = Node::new(node.expect("invalid config for a simulated node"));
        node.keep(Keep::Commands);

        let index = self.add_process(params, membership, Engine::Plain(Box::new(node)));
        self.call_app(index, App::start);
        self.flush(index);
        index
    }

    /// Draws the parameters of a new process on a host.
    pub(super) fn prepare_start(&mut self, host: Host) -> StartParams {
        // The previous process's tasks can outlive its node, so end them first.
        self.end_orphaned_tasks(host);

        let mut addr = home_of(host);
        if self.has_pods {
            addr.set_ip(self.unused_addr().ip());
        }

        // Each process has its own streams, so a restarted node gets a new identity.
        let host_state = &mut self.world.hosts[host.0];
        host_state.starts += 1;
        let number = PROCESS_STREAMS * (1 + host.0 as u64) + 2 * u64::from(host_state.starts);
        let mut seed = [0; 32];
        stream(self.seed, number).fill_bytes(&mut seed);

        let config = self.configs[host.0].clone();
        let config = (self.adjust_process)(host, host_state.starts, config);
        let local = host_state.clock.read(self.world.now);
        let wall = host_state.clock.wall(self.world.now);
        StartParams {
            host,
            addr,
            attempt: host_state.starts,
            config,
            seed,
            app_stream: number + 1,
            local,
            wall,
            mailbox: Mailbox::default(),
        }
    }

    /// Adds a process to the world.
    pub(super) fn add_process(
        &mut self,
        params: StartParams,
        membership: Membership,
        mut engine: Engine,
    ) -> NodeIndex {
        let host = params.host;
        let index = NodeIndex(self.world.processes.len());
        let addr = params.addr;

        // After a swap, another process can still have this address. Move it back to its home address if that
        // is free, and to an unused one otherwise.
        if let Some(other) = self.world.process_at(addr) {
            let home = home_of(self.world.process(other).host);
            match self.world.process_at(home) {
                None => self.rebind(other, home),
                Some(_) => self.assign_new_addr(other),
            }
        }

        // Observers can read this config, so strip the keys.
        let mut public_config = params.config;
        public_config.security = Security::Unset;
        public_config.role = engine.node_mut().config().role;

        let id = engine.node_mut().id();
        tracing::info!(target: log::TARGET, node = %id, %addr, "process started");
        self.world.ids.insert(id, index);
        self.world.processes.push(Process {
            host,
            id,
            addr,
            started: self.world.now,
            started_local: params.local,
            leaving: None,
            ended: None,
            paused: None,
            config: public_config,
            member: membership == Membership::Member,
            dns_answers: BTreeMap::new(),
            engine: Some(engine),
        });
        self.slots.push(Slot {
            app: (self.factory)(host),
            tasks: None,
            rng: stream(self.seed, params.app_stream),
            timer: None,
            inbox: VecDeque::new(),
            batch: 0,
            busy_until: Instant::ZERO,
            cost: Duration::ZERO,
            reading: true,
            unread: false,
            paused_by_test: false,
            mailbox: params.mailbox,
            armed_at: None,
            wakes: 0,
        });

        self.world.set_process_at(addr, Some(index));
        self.update_cluster_name();

        let config = self.world.processes[index.0].config.clone();
        if config.locks == Locks::witness(super::RELEASED_WITNESS) {
            self.witness.begin_released();
        }

        self.notify(&SimEvent::Started {
            node: index,
            config: &config,
        });
        self.refresh_host(host);
        index
    }

    /// Looks up a name for a process.
    pub(super) fn resolve(&mut self, index: NodeIndex, name: &str) -> Resolution {
        let resolution = self.dns.resolve(name);
        if !resolution.addrs.is_empty() {
            let answers = &mut self.world.processes[index.0].dns_answers;
            answers.insert(name.to_owned(), resolution.addrs.clone());
        }
        resolution
    }

    /// Points the cluster's DNS name at the current addresses of the members on its hosts.
    fn update_cluster_name(&mut self) {
        let count = if self.has_pods {
            self.world.hosts.len()
        } else {
            self.network.members
        };

        let addrs: Vec<_> = (0..count)
            .filter_map(|host| self.running(Host(host)))
            .filter(|&index| self.world.process(index).member)
            .map(|index| self.addr(index))
            .collect();
        self.dns.set(CLUSTER, &addrs);
    }

    /// Kills a process without notifying other members. On one of the schedule's hosts, a new process starts
    /// when the next fault begins or ends.
    pub fn crash(&mut self, index: NodeIndex) {
        let _span = self.enter_span(index);
        self.end(index);

        // Drop the node first, so that nothing the tasks do while being dropped reaches the network.
        self.world.processes[index.0].engine = None;
        self.end_tasks(index);
    }

    /// Marks a process as ended. Its node and its application stay readable.
    pub(super) fn end(&mut self, index: NodeIndex) {
        let process = &mut self.world.processes[index.0];
        if process.ended.is_some() {
            return;
        }
        process.ended = Some(self.world.now);

        let addr = process.addr;
        if self.world.process_at(addr) == Some(index) {
            self.world.set_process_at(addr, None);
        }
        self.update_cluster_name();

        self.notify(&SimEvent::Stopped { node: index });
    }

    /// Pauses a process, as SIGSTOP does. Incoming datagrams are buffered until it resumes.
    pub fn pause(&mut self, index: NodeIndex) {
        self.slots[index.0].paused_by_test = true;
        self.refresh_host(self.world.process(index).host);
    }

    /// Resumes a paused process, unless a fault is pausing it too. It handles the waiting datagrams before
    /// its timers.
    pub fn resume(&mut self, index: NodeIndex) {
        self.slots[index.0].paused_by_test = false;
        self.refresh_host(self.world.process(index).host);
    }

    pub(super) fn set_paused(&mut self, index: NodeIndex, paused: bool) {
        let now = self.world.now;
        let process = &mut self.world.processes[index.0];
        if process.ended.is_some() || process.paused.is_some() == paused {
            return;
        }

        if paused {
            process.paused = Some(now);
            self.notify(&SimEvent::Paused { node: index });
        } else {
            process.paused = None;
            self.notify(&SimEvent::Resumed { node: index });
            self.run_due(index);
            self.flush(index);
        }
    }

    /// Sets whether a process's application reads messages.
    pub fn set_reading(&mut self, index: NodeIndex, reading: bool) {
        self.slots[index.0].reading = reading;
        self.flush(index);
    }

    /// Moves a process to another address, as a NAT does after a restart. The process sends from the new
    /// address, and datagrams to the old one are lost.
    pub fn rebind(&mut self, index: NodeIndex, addr: SocketAddr) {
        let old = std::mem::replace(&mut self.world.processes[index.0].addr, addr);
        self.world.has_moved_process = true;

        if self.world.process_at(old) == Some(index) {
            self.world.set_process_at(old, None);
        }
        self.world.set_process_at(addr, Some(index));
        self.update_cluster_name();
    }

    /// Returns the address of a process.
    pub fn addr(&self, index: NodeIndex) -> SocketAddr {
        self.world.process(index).addr
    }

    /// Returns the id of a process, even after it has ended.
    pub fn id(&self, index: NodeIndex) -> NodeId {
        self.world.process(index).id
    }

    /// Returns a process's node.
    ///
    /// # Panics
    /// If the process has crashed, or if it ran a program and has left.
    pub fn node_of(&self, index: NodeIndex) -> &quorate_core::Node {
        self.world
            .process(index)
            .node()
            .expect("the process is no longer running")
    }

    /// Returns a process's application. It keeps its last state after the process has ended.
    pub fn app(&self, index: NodeIndex) -> &A {
        &self.slots[index.0].app
    }

    /// Returns all running members with their applications.
    pub fn apps(&self) -> impl Iterator<Item = (NodeIndex, &A)> {
        self.world
            .processes()
            .filter(|(_, process)| process.ended.is_none() && process.member)
            .map(|(index, _)| (index, &self.slots[index.0].app))
    }

    /// Returns whether a process has neither crashed nor left.
    pub fn is_running(&self, index: NodeIndex) -> bool {
        self.world.process(index).ended.is_none()
    }

    /// Returns how many processes were started so far.
    pub const fn node_count(&self) -> usize {
        self.world.processes.len()
    }

    /// Calls `act` with a process's [`Cx`], for example to issue commands. Then processes all of its node's
    /// output.
    ///
    /// # Panics
    /// If the process has crashed, or if it ran a program and has left.
    pub fn with<T>(&mut self, index: NodeIndex, act: impl FnOnce(&mut Cx<'_>) -> T) -> T {
        self.with_app(index, |_, cx| act(cx))
    }

    /// Like [`Sim::with`], but also gives `act` access to the application.
    ///
    /// # Panics
    /// If the process has crashed, or if it ran a program and has left.
    pub fn with_app<T>(&mut self, index: NodeIndex, act: impl FnOnce(&mut A, &mut Cx<'_>) -> T) -> T {
        let result = self.call_app(index, act);
        self.flush(index);
        result.expect("the process is no longer running")
    }
}
