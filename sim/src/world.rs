//! The true state of a run: hosts, their clocks, and the processes on them.

use crate::clock::Clock;
use crate::fault::Host;
use crate::log;
use crate::program::{HostClock, SimIo};
use quorate_core::{Config, Duration, Instant, NodeId, WallTime};
use quorate_driver::journal::Node;
use quorate_driver::runtime::Driver;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// The index of a process, in start order. A restarted process is a new one on the same host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeIndex(pub usize);

impl std::fmt::Display for NodeIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "process {}", self.0)
    }
}

/// True time at which every run begins. No event is earlier.
pub const START: Instant = Instant::ZERO;

/// A process: its node, and its state in the run.
#[derive(Debug)]
pub struct Process {
    /// The host on which it runs.
    pub host: Host,
    /// Its node id.
    pub id: NodeId,
    /// Its current address.
    pub addr: SocketAddr,
    /// True time of its start.
    pub started: Instant,
    /// The time on the host's steady clock when it started.
    pub started_local: Instant,
    /// When it was asked to leave.
    pub leaving: Option<Instant>,
    /// When it crashed or finished leaving.
    pub ended: Option<Instant>,
    /// When the current pause began, if it is paused.
    pub paused: Option<Instant>,
    /// Its settings, without its keys.
    pub config: Config,
    /// Whether it belongs to the cluster. `false` for a stranger, whose settings or key differ.
    pub member: bool,
    /// The last answer with any addresses that it got for each name.
    pub(crate) dns_answers: BTreeMap<String, Vec<SocketAddr>>,
    /// `None` after a crash.
    pub(crate) engine: Option<Engine>,
}

/// The code that drives the node of a process.
#[derive(Debug)]
pub(crate) enum Engine {
    /// The simulator itself, for an [`App`](crate::App).
    Plain(Box<Node>),
    /// The production driver, for a program.
    Driven(Box<Driver<SimIo>>),
}

impl Engine {
    #[inline]
    pub(crate) const fn node_mut(&mut self) -> &mut Node {
        match self {
            Self::Plain(node) => node,
            Self::Driven(driver) => driver.node_mut(),
        }
    }
}

impl Process {
    /// Returns the node, or `None` after a crash.
    #[inline]
    pub fn node(&self) -> Option<&quorate_core::Node> {
        match &self.engine {
            Some(Engine::Plain(node)) => Some(node),
            Some(Engine::Driven(driver)) => Some(driver.node()),
            None => None,
        }
    }

    #[inline]
    pub(crate) const fn node_mut(&mut self) -> Option<&mut Node> {
        match &mut self.engine {
            Some(engine) => Some(engine.node_mut()),
            None => None,
        }
    }

    /// Returns the driver, if the process runs a program.
    #[inline]
    pub(crate) const fn driver_mut(&mut self) -> Option<&mut Driver<SimIo>> {
        match &mut self.engine {
            Some(Engine::Driven(driver)) => Some(driver),
            _ => None,
        }
    }

    /// Returns how many items the driver stores for a program's handles: pending operations and locks. Always
    /// 0 for an [`App`](crate::App).
    pub fn pending(&self) -> usize {
        match &self.engine {
            Some(Engine::Driven(driver)) => driver.pending(),
            _ => 0,
        }
    }

    /// Returns whether the process runs a program.
    #[inline]
    pub(crate) const fn is_driven(&self) -> bool {
        matches!(self.engine, Some(Engine::Driven(_)))
    }

    /// Returns whether the process has neither ended nor started to leave. It may be paused.
    #[inline]
    pub const fn is_live(&self) -> bool {
        self.ended.is_none() && self.leaving.is_none()
    }
}

/// A host's clocks, and how many processes have started on it.
#[derive(Debug, Default)]
pub(crate) struct HostState {
    pub(crate) clock: Clock,
    /// Copy of `clock` that programs read.
    shared_clock: Arc<Mutex<Clock>>,
    pub(crate) starts: u32,
    /// Offset of the wall clock since the last blackout, in microseconds.
    pub(crate) wall_blackout: i64,
}

impl HostState {
    /// Changes the clock, and the copy for programs.
    pub(crate) fn set_clock(&mut self, change: impl FnOnce(&mut Clock)) {
        change(&mut self.clock);
        *self.shared_clock.lock().unwrap_or_else(PoisonError::into_inner) = self.clock;
    }
}

/// The true state of a run, for observers.
#[derive(Debug)]
pub struct World {
    pub(crate) now: Instant,
    /// Copy of `now` that programs read.
    shared_now: Arc<AtomicU64>,
    pub(crate) processes: Vec<Process>,
    pub(crate) hosts: Vec<HostState>,
    pub(crate) ids: BTreeMap<NodeId, NodeIndex>,
    /// The process at each host's home address.
    pub(crate) homes: Vec<Option<NodeIndex>>,
    /// Processes at all other addresses.
    pub(crate) elsewhere: BTreeMap<SocketAddr, NodeIndex>,
    pub(crate) healed: Option<Instant>,
    /// Whether a process has ever changed its address.
    pub(crate) has_moved_process: bool,
    /// The clock with which each host starts.
    pub(crate) true_clock: Clock,
}

impl World {
    pub(crate) fn new(true_clock: Clock) -> Self {
        log::set_virtual_time(Duration::ZERO);
        Self {
            now: START,
            shared_now: Arc::new(AtomicU64::new(START.as_nanos())),
            processes: Vec::new(),
            hosts: Vec::new(),
            ids: BTreeMap::new(),
            homes: Vec::new(),
            elsewhere: BTreeMap::new(),
            healed: None,
            has_moved_process: false,
            true_clock,
        }
    }

    /// Moves the true time forward.
    #[inline]
    pub(crate) fn advance(&mut self, to: Instant) {
        self.now = self.now.max(to);
        self.shared_now.store(self.now.as_nanos(), Ordering::Relaxed);
        log::set_virtual_time(self.elapsed());
    }

    /// Returns a host's clock for use by programs. Without a host, returns a clock that shows the true time.
    pub(crate) fn program_clock(&self, host: Option<Host>) -> HostClock {
        let clock = match host {
            Some(host) => Arc::clone(&self.hosts[host.0].shared_clock),
            None => Arc::new(Mutex::new(self.true_clock)),
        };
        HostClock::new(Arc::clone(&self.shared_now), clock)
    }

    /// Returns the true time.
    pub const fn now(&self) -> Instant {
        self.now
    }

    /// Returns the true time since the start of the run.
    #[inline]
    pub const fn elapsed(&self) -> Duration {
        self.now.saturating_since(START)
    }

    /// Returns when the last fault ended, or `None` if another one has begun since.
    pub const fn healed(&self) -> Option<Instant> {
        self.healed
    }

    /// Returns all processes that ever started, in start order.
    #[inline]
    pub fn processes(&self) -> impl Iterator<Item = (NodeIndex, &Process)> {
        self.processes
            .iter()
            .enumerate()
            .map(|(i, process)| (NodeIndex(i), process))
    }

    /// Returns a process.
    ///
    /// # Panics
    /// If no process has this index.
    #[inline]
    pub fn process(&self, index: NodeIndex) -> &Process {
        &self.processes[index.0]
    }

    /// Returns the process with this id.
    #[inline]
    pub fn find(&self, id: NodeId) -> Option<NodeIndex> {
        self.ids.get(&id).copied()
    }

    /// Returns the time on a host's steady clock.
    ///
    /// # Panics
    /// If there is no such host.
    #[inline]
    pub fn clock(&self, host: Host) -> Instant {
        self.hosts[host.0].clock.read(self.now)
    }

    /// Returns the time on a host's wall clock.
    ///
    /// # Panics
    /// If there is no such host.
    #[inline]
    pub fn wall(&self, host: Host) -> WallTime {
        self.hosts[host.0].clock.wall(self.now)
    }

    /// Returns the number of hosts.
    pub const fn host_count(&self) -> usize {
        self.hosts.len()
    }

    /// Returns the process at a host's home address.
    #[inline]
    pub fn process_at_home(&self, host: Host) -> Option<NodeIndex> {
        self.homes.get(host.0).copied().flatten()
    }

    /// Returns the process at an address.
    #[inline]
    pub fn process_at(&self, addr: SocketAddr) -> Option<NodeIndex> {
        match host_of(addr) {
            Some(host) => self.process_at_home(host),
            None => self.elsewhere.get(&addr).copied(),
        }
    }

    pub(crate) fn set_process_at(&mut self, addr: SocketAddr, index: Option<NodeIndex>) {
        if let Some(host) = host_of(addr)
            && let Some(home) = self.homes.get_mut(host.0)
        {
            *home = index;
        } else if let Some(index) = index {
            self.elsewhere.insert(addr, index);
        } else {
            self.elsewhere.remove(&addr);
        }
    }
}

/// Address of the first host: 10.0.0.1.
const FIRST: u32 = 0x0a00_0001;
const PORT: u16 = 5000;
/// Maximum number of home addresses. Higher ones belong to no host.
const MAX_HOSTS: u32 = 1 << 20;

/// The source address of a `replay` fault's datagrams, unless it spoofs the original one.
pub const ATTACKER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(203, 0, 113, 9)), 7000);

/// Returns a host's home address.
pub fn home_of(host: Host) -> SocketAddr {
    let offset = u32::try_from(host.0).unwrap_or(MAX_HOSTS).min(MAX_HOSTS);
    SocketAddr::from((Ipv4Addr::from(FIRST + offset), PORT))
}

/// Returns the DNS name of a host.
pub(crate) fn name_of(host: Host) -> String {
    format!("host-{}.sim", host.0)
}

/// Returns the host with this home address.
#[inline]
pub(crate) fn host_of(addr: SocketAddr) -> Option<Host> {
    let IpAddr::V4(ip) = addr.ip() else {
        return None;
    };
    let offset = u32::from(ip).checked_sub(FIRST)?;
    if addr.port() != PORT || offset >= MAX_HOSTS {
        return None;
    }
    Some(Host(offset as usize))
}
