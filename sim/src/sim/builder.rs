//! Sets up a simulation.

use super::faults::Agenda;
use super::witness::{WITNESS, Witness};
use super::{Purpose, Sim, stream};
use crate::app::{App, Recorder, Reports};
use crate::clock::{Clock, WALL_ORIGIN};
use crate::dns::{CLUSTER, Dns};
use crate::fault::{FaultKind, Host, zone_name};
use crate::network::{Link, Network, RandomStreams, below};
use crate::observe::Observer;
use crate::program::{Env, Hub, Program, SharedValues};
use crate::random::Random;
use crate::schedule::Schedule;
use crate::trace::TraceHash;
use crate::world::{START, World, home_of};
use quorate_core::{Config, Duration, Instant, Locks, MAX_METADATA, MAX_NAME, Role, WallTime};
use quorate_driver::Cluster;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

/// Time within which all hosts of a schedule start.
const STARTS_WITHIN: Duration = Duration::from_millis(300);
/// Number of datagrams that are recorded for [`FaultKind::Replay`].
const RECORDED: usize = 2_000;

/// Maximum size of a message with small limits, in bytes.
const SMALL_MESSAGE: usize = 64 << 10;

type Adjust = Box<dyn Fn(Host, Config) -> Config>;
/// Changes the config of one process, given its host and [attempt](Env::attempt).
pub(crate) type AdjustProcess = Arc<dyn Fn(Host, u32, Config) -> Config + Send + Sync>;

/// Configures a [`Sim`]. The defaults are seed 0, no hosts, a quiet network, no faults, and a panic on any
/// violation.
#[must_use]
pub struct Builder {
    schedule: Schedule,
    link: Link,
    adjust: Adjust,
    adjust_process: AdjustProcess,
    wall_origin: WallTime,
    pub(super) observers: Vec<Box<dyn Observer>>,
    collect: bool,
    program: Option<Program>,
    has_tokio: bool,
    stop_timeout: Option<Duration>,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            schedule: Schedule::calm(0, 0),
            link: Link::default(),
            adjust: Box::new(|_, config| config),
            adjust_process: Arc::new(|_, _, config| config),
            wall_origin: WALL_ORIGIN,
            observers: Vec::new(),
            collect: false,
            program: None,
            has_tokio: false,
            stop_timeout: None,
        }
    }
}

impl Builder {
    /// Sets the seed of all random choices.
    pub fn seed(mut self, seed: u64) -> Self {
        self.schedule.seed = seed;
        self
    }

    /// Starts members on this many hosts, at most 64. They start within the first 300 ms and find each other.
    pub const fn hosts(mut self, hosts: usize) -> Self {
        self.schedule.hosts = hosts;
        self
    }

    /// Spreads the hosts round-robin over this many zones, at most 64. [`FaultKind::ZoneOutage`] kills a
    /// zone. For zones of different sizes, override each host's `zone` with a [`zone_name`](crate::zone_name)
    /// in [`config`](Self::config).
    pub const fn zones(mut self, zones: u8) -> Self {
        self.schedule.zones = zones;
        self
    }

    /// Runs this schedule: its seed, hosts and faults. Only quorate's own tests generate its load.
    ///
    /// A schedule without hosts (`hosts` is 0) is allowed here. The test then starts the nodes that it needs,
    /// and faults can name no host other than 0.
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.schedule = schedule;
        self
    }

    /// Adjusts each member's config. `adjust` receives the host and the config derived from the schedule.
    pub fn config(mut self, adjust: impl Fn(Host, Config) -> Config + 'static) -> Self {
        self.adjust = Box::new(adjust);
        self
    }

    pub(crate) fn process_config(mut self, adjust: AdjustProcess) -> Self {
        self.adjust_process = adjust;
        self
    }

    /// Sets what the wall clocks show when the run begins.
    pub(crate) const fn wall_origin(mut self, origin: WallTime) -> Self {
        self.wall_origin = origin;
        self
    }

    /// Sets the baseline network conditions, which apply unless a fault overrides them.
    pub const fn link(mut self, link: Link) -> Self {
        self.link = link;
        self
    }

    /// Makes a violation stop the run instead of panicking. [`Sim::violations`] then returns it.
    pub const fn collect_violations(mut self) -> Self {
        self.collect = true;
        self
    }

    /// Runs a program on every host of the schedule, and on hosts that faults add. Each process that starts
    /// there calls `program` again. See [`Sim::node`].
    pub fn program<F>(mut self, program: impl Fn(Cluster, Env) -> F + 'static) -> Self
    where
        F: Future<Output = ()> + 'static,
    {
        self.program = Some(crate::program::program(program));
        self
    }

    /// Sets whether each process that runs a program has a tokio runtime, as in
    /// [`simulate`](crate::simulate). Defaults to `false`, because such a process wakes up every millisecond,
    /// unless the build has `--cfg quorate_skip_time`.
    pub const fn tokio(mut self, has_tokio: bool) -> Self {
        self.has_tokio = has_tokio;
        self
    }

    /// Lets a platform stop the processes: it kills a process that has no handler for the stop signal, or
    /// that still runs after `stop_timeout`.
    pub(crate) const fn platform(mut self, stop_timeout: Duration) -> Self {
        self.stop_timeout = Some(stop_timeout);
        self
    }

    /// Builds a simulation whose applications record all events and messages.
    ///
    /// # Panics
    /// The same as [`Builder::build_with`].
    pub fn build(self) -> Sim<Recorder> {
        self.build_with(|_| Recorder::default())
    }

    /// Builds a simulation with your own application. `app` is called for each process that starts.
    ///
    /// # Panics
    /// If the schedule fails [`Schedule::validate`], except that it may have no hosts.
    pub fn build_with<A: App>(self, app: impl FnMut(Host) -> A + 'static) -> Sim<A> {
        let Self {
            mut schedule,
            link,
            adjust,
            adjust_process,
            wall_origin,
            observers,
            collect,
            program,
            has_tokio,
            stop_timeout,
        } = self;

        // Without hosts, the test starts its own. All other fields still have to be valid.
        let hosts = schedule.hosts;
        schedule.hosts = hosts.max(1);
        schedule.expect_valid();
        schedule.hosts = hosts;

        let seed = schedule.seed;
        let crypto = schedule.crypto;
        let has_pods = schedule.witness && schedule.by_name;
        let network = new_network(&schedule, link);
        let agenda = new_agenda(&schedule);
        let hints = super::hints::Hints::of(&schedule);
        let template = move |host| adjust(host, member_config(&schedule, host));
        let shared = Arc::<SharedValues>::default();

        let mut sim = Sim {
            seed,
            world: World::new(Clock::new(wall_origin)),
            network,
            dns: Dns::new(stream(seed, Purpose::Dns as u64)),
            witness: Witness::new(stream(seed, Purpose::Witness as u64)),
            crypto,
            has_pods,
            slots: Vec::new(),
            factory: Box::new(app),
            template: Box::new(template),
            configs: Vec::new(),
            timers: BinaryHeap::new(),
            order: Random::new(seed, "order of events", 0),
            agenda,
            hints,
            observers,
            violations: Vec::new(),
            collect,
            covered: BTreeMap::new(),
            fault_counts: BTreeMap::new(),
            trace: TraceHash::new(),
            handled: 0,
            arrivals: Default::default(),
            reports: Reports::default(),
            buf: Vec::new(),
            journal: Vec::new(),
            hub: Arc::new(Hub::new(seed, &shared)),
            program,
            programs: BTreeMap::new(),
            external_tasks: None,
            external_busy_until: Instant::ZERO,
            has_tokio,
            stop_timeout,
            adjust_process,
            jobs: None,
            _shared: shared,
        };

        for host in (0..hosts).map(Host) {
            let config = (sim.template)(host);
            sim.add_host(config);
        }
        sim
    }
}

/// Creates the network for a schedule. It records datagrams if a fault will replay them.
fn new_network(schedule: &Schedule, link: Link) -> Network {
    let mut network = Network::new(RandomStreams::new(schedule.seed));
    network.link = link;
    network.path_order = Random::new(schedule.seed, "order of paths", 0).below(u64::MAX);
    network.members = schedule.hosts;

    let has_replay = schedule
        .faults
        .iter()
        .any(|fault| matches!(fault.kind, FaultKind::Replay { .. }));
    if has_replay {
        network.capture(RECORDED);
    }
    network
}

/// Creates an agenda with the first start on each host, and the schedule's faults.
fn new_agenda(schedule: &Schedule) -> Agenda {
    let mut agenda = Agenda::new(schedule.seed);

    let mut rng = stream(schedule.seed, Purpose::Start as u64);
    let within = STARTS_WITHIN.as_nanos() as u64;
    for host in (0..schedule.hosts).map(Host) {
        let after = Duration::from_nanos(below(&mut rng, within));
        agenda.start(START + after, host);
    }

    for &fault in &schedule.faults {
        agenda.fault(fault);
    }
    agenda
}

/// Derives the config of the member on a host from a schedule.
fn member_config(schedule: &Schedule, host: Host) -> Config {
    // Give each host its own name and metadata, so that mixing up members has a visible effect.
    let mut config = crate::config()
        .max_ttl(schedule.max_ttl)
        .name(name(schedule, host.0))
        .metadata(vec![host.0 as u8; host.0 * 37 % 200]);
    if let Some(zone) = schedule.zone_of(host) {
        config = config.zone(zone_name(zone));
    }

    let size = usize::from(schedule.cluster_size);
    let first_observer = schedule.hosts.saturating_sub(schedule.observers);
    if schedule.witness {
        config = config.locks(Locks::witness(WITNESS));
    } else if schedule.voters && size > 0 {
        config = config.locks(Locks::voters((0..size).map(|host| name(schedule, host))));
        if host.0 < first_observer {
            // Surplus voters reuse another voter's name.
            config = config.name(name(schedule, host.0 % size));
        }
    } else if size > 0 {
        config = config.locks(Locks::cluster_size(schedule.cluster_size));
    }

    if schedule.fast {
        config = config.fast_timings();
    }
    if schedule.small {
        // Names and metadata of maximum size test the small limits.
        config = with_small_limits(config).metadata(vec![host.0 as u8; MAX_METADATA]);
    }
    // A leader that is a quorum by itself could compact entries before the checkers have seen them.
    if schedule.small && schedule.cluster_size > 1 {
        config = config.tune(|tuning| tuning.log_entries(64_usize));
    }

    let has_seeds = schedule.seeds || !schedule.witness;
    if has_seeds && schedule.by_name {
        config = config.seed(CLUSTER);
    } else if has_seeds {
        for first in (0..schedule.hosts.min(2)).map(Host) {
            config = config.seed(home_of(first).to_string());
        }
    }

    if (first_observer..schedule.hosts).contains(&host.0) {
        config = config.role(Role::Observer);
    }
    config
}

/// Returns a host's node name. With small limits, it is padded to the maximum length.
fn name(schedule: &Schedule, host: usize) -> String {
    let digits = if schedule.small {
        MAX_NAME - "host-".len()
    } else {
        1
    };
    format!("host-{host:0>digits$}")
}

/// Sets limits that a few messages or a few peers reach. The number of tombstones is not reduced: without its
/// tombstone, a departed member could be listed again.
fn with_small_limits(config: Config) -> Config {
    config
        .max_message_size(SMALL_MESSAGE)
        .tune(|tuning| {
            tuning
                .window_bytes(SMALL_MESSAGE)
                .window_messages(4_usize)
                .message_queue_size(4_usize)
                .outbox_bytes(4_096_usize)
                .max_half_open(8_usize)
                .max_dials(2_usize)
                .max_candidates(8_usize)
                .challenges_per_second(50_u32)
        })
        .max_waiters(8_u32)
        .max_locks(64_u32)
        // A node that has been alone for a quarter of this timeout forgets its former members. The timeout is
        // longer than any drawn delay of a datagram (at most 50 s). Otherwise, a late datagram could bring a
        // departed member back.
        .tune(|tuning| tuning.tombstone_timeout(Duration::from_secs(60)))
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder")
            .field("schedule", &self.schedule)
            .finish_non_exhaustive()
    }
}
