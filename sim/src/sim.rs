//! The simulator, which executes one event at a time and reports each to the observers.

mod arrivals;
mod builder;
mod control;
mod external;
mod faults;
mod hints;
#[doc(hidden)]
pub mod lab;
mod processes;
mod programs;
mod signals;
#[cfg(test)]
mod tests;
mod turns;
mod witness;

pub(crate) use builder::AdjustProcess;
pub use builder::Builder;
pub use external::block_on;
pub(crate) use signals::STOP_TIMEOUT;
pub use witness::{RELEASED_WITNESS, WITNESS};

use crate::app::{App, Recorder, Reports};
use crate::dns::Dns;
use crate::fault::Host;
use crate::job_runs::JobRuns;
use crate::log;
use crate::network::{InFlight, Network, RandomStreams};
use crate::observe::{Observer, SimEvent, Violation};
use crate::program::{Hub, Program, SharedValues, Tasks};
use crate::random::Random;
use crate::schedule::Crypto;
use crate::trace::TraceHash;
use crate::world::{NodeIndex, World};
use chacha20::ChaCha8Rng;
use faults::Agenda;
use hints::Destination;
use quorate_core::tap::{self, Content};
use quorate_core::{Config, Duration, Event, Instant};
use quorate_driver::journal::Entry;
use rand_core::SeedableRng as _;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;
use tracing::span::EnteredSpan;

/// Maximum number of datagrams that wait for a process, as in a socket's receive buffer.
const SOCKET_BUFFER: usize = 1024;

/// The purposes of random draws. Each has its own stream, so that draws for one do not affect the others.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    Loss = 1,
    Delay,
    Duplicate,
    Corrupt,
    Replay,
    Dns,
    Start,
    External,
    Witness,
}

/// The first stream number used by processes. Each start on a host gets two streams: one for the node and one
/// for the application.
const PROCESS_STREAMS: u64 = 1 << 32;

fn stream(seed: u64, number: u64) -> ChaCha8Rng {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    rng.set_stream(number);
    rng
}

/// Per-process state that only the simulator needs.
struct Slot<A> {
    app: A,
    /// The process's tasks, if it runs a program.
    tasks: Option<Tasks>,
    rng: ChaCha8Rng,
    /// The application's timer, on the host's clock.
    timer: Option<Instant>,
    /// Datagrams that arrived while the process was paused or busy.
    inbox: VecDeque<InFlight>,
    /// Number of datagrams from `inbox` that the process has handled since the node's timer last fired.
    batch: usize,
    /// When the process finishes handling its last input.
    busy_until: Instant,
    /// The time that each input takes to handle.
    cost: Duration,
    /// Whether the application reads messages. See [`Sim::set_reading`].
    reading: bool,
    /// Whether a fault stops the application from reading messages.
    unread: bool,
    /// Whether [`Sim::pause`] paused the process. Faults pause it independently of this.
    paused_by_test: bool,
    /// The process's call to the witness, and the answers that it has not taken yet.
    mailbox: witness::Mailbox,
    /// The time of the process's valid entry in `Sim::timers`.
    armed_at: Option<Instant>,
    /// See [`Sim::wakes`].
    wakes: u64,
}

impl<A> Slot<A> {
    const fn reads(&self) -> bool {
        self.reading && !self.unread
    }
}

/// Where an event comes from.
#[derive(Clone, Copy, Debug)]
enum Source {
    Agenda,
    /// The tasks outside all processes.
    External,
    Network,
    /// The timers of all processes.
    Timers,
}

/// The time of the next event from each source, or [`Instant::FAR_FUTURE`] if the source has none.
struct DueTimes([(Source, Instant); 4]);

impl DueTimes {
    fn earliest(&self) -> Instant {
        self.0
            .iter()
            .fold(Instant::FAR_FUTURE, |earliest, &(_, at)| earliest.min(at))
    }

    /// Draws one of the sources whose event is the earliest.
    fn draw_next(&self, order: &mut Random) -> Source {
        let earliest = self.earliest();
        let mut due = self.0.iter().filter(|&&(_, at)| at == earliest);
        let index = match due.clone().count() {
            1 => 0,
            count => order.below(count as u64) as usize,
        };

        let &(source, _) = due.nth(index).expect("the index is below the count");
        source
    }
}

/// The next turn of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    at: Instant,
    /// A random number, which orders the turns of one instant.
    rank: u64,
    process: NodeIndex,
}

/// Whether a datagram is being sent or received.
#[derive(Clone, Copy)]
enum Direction {
    Sent,
    Received,
}

/// A cluster of simulated hosts in virtual time. Each process has a node and an application `A`.
///
/// Applications report violations with [`Cx::fail`](crate::Cx::fail). A violation panics, unless
/// [`Builder::collect_violations`] is set.
pub struct Sim<A: App = Recorder> {
    seed: u64,
    world: World,
    network: Network,
    arrivals: arrivals::Arrivals,
    dns: Dns,
    witness: witness::Witness,
    crypto: Crypto,
    /// Whether each process starts at a new address, like a pod, and the cluster's name resolves to all
    /// members.
    has_pods: bool,
    slots: Vec<Slot<A>>,
    factory: Box<dyn FnMut(Host) -> A>,
    /// Returns the config with which a process starts on a host.
    template: Box<dyn Fn(Host) -> Config>,
    /// The config of the next process on each host.
    configs: Vec<Config>,
    /// The processes' timers, earliest first. An entry is stale, and ignored, if it differs from its
    /// process's `armed_at`.
    timers: BinaryHeap<Reverse<Timer>>,
    /// Chooses among events that are due at the same instant.
    order: Random,
    agenda: Agenda,
    hints: Option<hints::Hints>,
    observers: Vec<Box<dyn Observer>>,
    violations: Vec<Violation>,
    /// Whether violations are collected instead of causing a panic.
    collect: bool,
    covered: BTreeMap<&'static str, u64>,
    fault_counts: BTreeMap<&'static str, u64>,
    trace: TraceHash,
    handled: u64,
    reports: Reports,
    buf: Vec<u8>,
    journal: Vec<Entry>,
    hub: Arc<Hub>,
    /// The default program, for hosts that have no entry in `programs`. If `None`, they run an application.
    program: Option<Program>,
    programs: BTreeMap<Host, Program>,
    /// Tasks outside all processes.
    external_tasks: Option<Tasks>,
    /// Until when the external tasks are busy.
    external_busy_until: Instant,
    /// Whether each process that runs a program has a tokio runtime.
    has_tokio: bool,
    /// Time from the stop signal until a platform kills a process. `None` without a platform.
    stop_timeout: Option<Duration>,
    adjust_process: AdjustProcess,
    /// Only [`simulate`](crate::simulate) counts the runs of jobs.
    pub(crate) jobs: Option<JobRuns>,
    /// The values of [`Env::shared`](crate::Env::shared). This field must come last, because the `Drop` code
    /// of tasks may use them.
    _shared: Arc<SharedValues>,
}

impl Sim<Recorder> {
    /// Creates a simulation without hosts, with the defaults of [`Builder`]. The test starts the nodes that
    /// it needs. All random choices are drawn from `seed`.
    pub fn new(seed: u64) -> Self {
        Self::builder().seed(seed).build()
    }

    /// Returns a builder with the defaults of [`Builder`].
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns all events of a process so far, with their true times.
    pub fn events(&self, index: NodeIndex) -> &[(Instant, Event)] {
        &self.app(index).events
    }

    /// Returns all messages that a process's application has read so far, with their true times.
    pub fn messages(&self, index: NodeIndex) -> &[(Instant, quorate_core::Message)] {
        &self.app(index).messages
    }
}

impl<A: App> Sim<A> {
    /// Returns the true state of the run.
    pub const fn world(&self) -> &World {
        &self.world
    }

    /// Returns the true time. A run starts at 1 s.
    pub const fn now(&self) -> Instant {
        self.world.now
    }

    /// Returns a hash of everything that was sent, delivered and reported so far.
    pub const fn trace_hash(&self) -> u64 {
        self.trace.value()
    }

    /// Returns the violations so far. Always empty unless [`Builder::collect_violations`] is set.
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Returns how many faults of each kind have begun, by [name](crate::FaultKind::name).
    pub const fn faults(&self) -> &BTreeMap<&'static str, u64> {
        &self.fault_counts
    }

    /// Runs the simulation for this duration of true time.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.world.now + duration;
        while self.step(end) {}
    }

    /// Runs until `done` returns true, for at most `limit` of true time. Returns whether it did. `done` is
    /// called before each event.
    pub fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.world.now + limit;
        loop {
            if done(self) {
                return true;
            }
            if !self.step(end) {
                return done(self);
            }
        }
    }

    /// Executes the next event, if it is due by the true time `end`. Otherwise, advances the time to `end`
    /// and returns false. Once a violation has been collected, does nothing and returns false.
    ///
    /// Tasks that are ready go first. The seed chooses the order of those tasks, and of all events at the same
    /// instant. Only new tasks, the faults of a schedule, and the datagrams on one path keep their order.
    pub fn step(&mut self, end: Instant) -> bool {
        if !self.violations.is_empty() {
            return false;
        }

        // Time does not pass while any task is ready.
        if let Some(turn) = self.hub.pop() {
            self.take_turn(turn);
            return true;
        }

        let due = self.due();
        let next = due.earliest();
        if next > end {
            self.world.advance(end);
            return false;
        }

        self.world.advance(next);
        match due.draw_next(&mut self.order) {
            Source::Agenda => self.run_next_action(),
            Source::External => self.run_external_tasks(),
            Source::Network => {
                if let Some(in_flight) = self.network.take() {
                    self.arrive(in_flight);
                }
            }
            Source::Timers => self.fire_next_timer(),
        }
        true
    }

    fn fire_next_timer(&mut self) {
        let Some(Reverse(timer)) = self.timers.pop() else {
            return;
        };

        // Re-arming a timer leaves its old entry in the heap.
        let slot = &mut self.slots[timer.process.0];
        if slot.armed_at == Some(timer.at) {
            slot.armed_at = None;
            self.run_due(timer.process);
        }
    }

    /// Returns when each source has its next event.
    fn due(&self) -> DueTimes {
        let datagram = self.network.next_at();
        let timer = self.timers.peek().map(|Reverse(timer)| timer.at);
        DueTimes([
            (Source::Agenda, self.agenda.next_at()),
            (Source::External, self.external_due()),
            (Source::Network, datagram.unwrap_or(Instant::FAR_FUTURE)),
            (Source::Timers, timer.unwrap_or(Instant::FAR_FUTURE)),
        ])
    }

    /// Ends the run: every observer checks the final state. Call this after the cluster has had time to
    /// recover.
    pub fn finish(&mut self) {
        for i in 0..self.observers.len() {
            let observer = &mut self.observers[i];
            if let Err(message) = observer.finish(&self.world) {
                let source = observer.name();
                self.report_violation(source, message);
            }
        }
    }

    /// Attributes all log lines to a process until the guard is dropped.
    fn enter_span(&self, index: NodeIndex) -> Option<EnteredSpan> {
        self.enter_host_span(Some(self.world.process(index).host))
    }

    fn enter_host_span(&self, host: Option<Host>) -> Option<EnteredSpan> {
        log::enter(self.seed, host, self.world.elapsed())
    }

    /// Reports an event to all observers.
    pub(crate) fn notify(&mut self, sim_event: &SimEvent<'_>) {
        for i in 0..self.observers.len() {
            let observer = &mut self.observers[i];
            if let Err(message) = observer.observe(&self.world, sim_event) {
                let source = observer.name();
                self.report_violation(source, message);
            }
        }
    }

    /// Records a violation if violations are collected, and panics otherwise.
    fn report_violation(&mut self, source: &'static str, mut message: String) {
        let at = self.world.elapsed();
        for observer in &self.observers {
            message = observer.annotate(&self.world, message);
        }

        let violation = Violation { message, source, at };
        assert!(self.collect, "seed {:#x}: {violation}", self.seed);
        self.violations.push(violation);
    }

    /// Delivers a datagram. If its receiver is paused or busy, the datagram waits.
    fn arrive(&mut self, in_flight: InFlight) {
        let receiver = self.world.process_at(in_flight.datagram.to);
        let Some(index) = receiver.filter(|&index| self.is_running(index)) else {
            self.draw_hint(&in_flight.datagram, Destination::Dead);
            self.undelivered(in_flight);
            return;
        };
        self.draw_hint(&in_flight.datagram, Destination::Alive);

        if self.world.process(index).is_driven() {
            self.push_to_socket(index, in_flight);
            return;
        }

        // The datagram must not overtake those that are already waiting.
        let must_wait = self.is_blocked(index) || !self.slots[index.0].inbox.is_empty();
        if !must_wait {
            self.deliver(index, in_flight);
            return;
        }

        let inbox = &mut self.slots[index.0].inbox;
        if inbox.len() >= SOCKET_BUFFER {
            self.undelivered(in_flight);
            return;
        }
        inbox.push_back(in_flight);
        self.rearm(index);
    }

    /// Returns whether a process is paused or busy.
    fn is_blocked(&self, index: NodeIndex) -> bool {
        self.world.process(index).paused.is_some() || self.world.now < self.slots[index.0].busy_until
    }

    fn undelivered(&mut self, in_flight: InFlight) {
        self.notify(&SimEvent::Undelivered {
            datagram: &in_flight.datagram,
        });
        self.network.recycle(in_flight.payload);
    }

    /// Passes a datagram to a node that has no driver.
    fn deliver(&mut self, index: NodeIndex, mut in_flight: InFlight) {
        let _span = self.enter_span(index);
        let process = &mut self.world.processes[index.0];
        let host = process.host;
        let Some(node) = process.node_mut() else {
            return;
        };

        let local = self.world.hosts[host.0].clock.read(self.world.now);
        let before = node.stats().datagrams_opened;
        node.handle_datagram(local, in_flight.datagram.from, &mut in_flight.payload);
        let opened = node.stats().datagrams_opened > before;

        self.report_arrival(index, in_flight, opened);
        self.flush(index);
    }

    /// Reports a delivered datagram. The process is now busy with it.
    fn report_arrival(&mut self, index: NodeIndex, in_flight: InFlight, opened: bool) {
        // The record grows with every datagram, and only observers read it.
        let is_observed = !self.observers.is_empty();
        let received_before = is_observed && self.arrivals.insert(in_flight.datagram.number, index);

        let slot = &mut self.slots[index.0];
        slot.busy_until = self.world.now + slot.cost;
        self.handled += 1;

        self.notify(&SimEvent::Arrived {
            node: index,
            datagram: &in_flight.datagram,
            received_before,
            opened,
        });
        if opened && let Some(sender) = in_flight.datagram.sender {
            self.report_frames(sender, index, &in_flight.payload, Direction::Received);
        }

        self.network.recycle(in_flight.payload);
    }

    /// Reports the consensus and lock frames that a process has written or read, except those that it only
    /// relays.
    fn report_frames(&mut self, from: NodeIndex, to: NodeIndex, datagram: &[u8], direction: Direction) {
        if self.observers.is_empty() {
            return;
        }

        let from_id = self.id(from);
        let to_id = self.id(to);
        for (kind, body) in tap::frames(datagram) {
            let Some(content) = &Content::read(from_id, to_id, kind, body) else {
                continue;
            };

            let (author, addressee) = content.ends();
            match direction {
                Direction::Sent if author == from_id => {
                    self.notify(&SimEvent::FrameSent { node: from, content });
                }
                Direction::Received if addressee == to_id => {
                    self.notify(&SimEvent::FrameReceived { node: to, content });
                }
                _ => {}
            }
        }
    }
}

impl RandomStreams {
    fn new(seed: u64) -> Self {
        let random = |purpose: Purpose| stream(seed, purpose as u64);
        Self {
            loss: random(Purpose::Loss),
            delay: random(Purpose::Delay),
            duplicate: random(Purpose::Duplicate),
            corrupt: random(Purpose::Corrupt),
            replay: random(Purpose::Replay),
        }
    }
}

impl<A: App> std::fmt::Debug for Sim<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sim")
            .field("seed", &self.seed)
            .field("world", &self.world)
            .finish_non_exhaustive()
    }
}
