//! The simulator. It executes one event after the other, and reports each to the observers.

mod arrivals;
mod builder;
mod control;
mod external;
mod faults;
mod hints;
mod processes;
mod programs;
mod signals;
#[cfg(feature = "checkers")]
mod stage;
#[cfg(test)]
mod tests;
mod turns;
mod witness;

pub use builder::Builder;
pub use external::block_on;
pub(crate) use signals::STOP_TIMEOUT;
#[cfg(feature = "checkers")]
pub use stage::{Grant, SOON, Stage, StepResult, takeover_bound};
pub use witness::{RELEASED_WITNESS, WITNESS};

use crate::app::{App, Recorder, Reports};
use crate::dns::Dns;
use crate::fault::Host;
use crate::log;
use crate::network::{InFlight, Network, RandomStreams};
use crate::observe::{Observer, SimEvent, Violation};
use crate::program::{Hub, Program, SharedValues, Tasks};
use crate::schedule::Crypto;
use crate::trace::TraceHash;
use crate::world::{NodeIndex, World};
use chacha20::ChaCha8Rng;
use faults::Agenda;
use quorate_core::tap::{self, Content};
use quorate_core::{Config, Duration, Event, Instant, Stats};
use quorate_driver::journal::Entry;
use rand_core::SeedableRng as _;
use std::any::Any;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;
use tracing::span::EnteredSpan;

/// Maximum number of datagrams that wait for a process, as in the buffer of a socket.
const SOCKET_BUFFER: usize = 1024;

/// Purposes of random draws. Each has its own stream, so that a draw for one does not change another.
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

/// First stream of the processes. Each start on a host has two streams: one for the node and one for the application.
const PROCESS_STREAMS: u64 = 1 << 32;

fn stream(seed: u64, number: u64) -> ChaCha8Rng {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    rng.set_stream(number);
    rng
}

/// State of a process that only the simulator needs.
struct Slot<A> {
    app: A,
    /// Tasks of a process that runs a program.
    tasks: Option<Tasks>,
    rng: ChaCha8Rng,
    /// Timer of the application, on the host's clock.
    timer: Option<Instant>,
    /// Datagrams that arrived while the process was paused or busy.
    inbox: VecDeque<InFlight>,
    /// Number of parked datagrams that the process has handled since the last timer.
    batch: usize,
    /// End of the work on the last input. Each input takes `cost`.
    busy_until: Instant,
    cost: Duration,
    /// Whether the application takes messages, see [`Sim::set_reading`].
    reading: bool,
    /// Whether a fault stops the application from taking messages.
    unread: bool,
    /// Whether [`Sim::pause`] stopped the process. Faults pause it independently of this.
    paused_by_test: bool,
    /// Its call to the witness, and the answer that it has not taken yet.
    mailbox: witness::Mailbox,
    armed_at: Option<Instant>,
    wakes: u64,
}

impl<A> Slot<A> {
    const fn reads(&self) -> bool {
        self.reading && !self.unread
    }
}

/// A cluster of simulated hosts in virtual time. Each process has a node and an application `A`.
///
/// Checkers report violations, and so do applications with [`Cx::fail`](crate::Cx::fail). A violation panics,
/// unless [`Builder::collect_violations`] is set.
pub struct Sim<A: App = Recorder> {
    seed: u64,
    world: World,
    network: Network,
    arrivals: arrivals::Arrivals,
    dns: Dns,
    witness: witness::Witness,
    crypto: Crypto,
    /// Whether each process starts at a new address, and the name of the cluster has the addresses of all members.
    has_pods: bool,
    slots: Vec<Slot<A>>,
    factory: Box<dyn FnMut(Host) -> A>,
    /// Returns the config with which a process starts on a host.
    template: Box<dyn Fn(Host) -> Config>,
    configs: Vec<Config>,
    /// Timers of the processes, earliest first. An entry is ignored if it differs from `armed_at` of its process.
    timers: BinaryHeap<Reverse<(Instant, NodeIndex)>>,
    agenda: Agenda,
    hints: Option<hints::Hints>,
    observers: Vec<Box<dyn Observer>>,
    violations: Vec<Violation>,
    collect: bool,
    covered: BTreeMap<&'static str, u64>,
    fault_counts: BTreeMap<&'static str, u64>,
    trace: TraceHash,
    handled: u64,
    reports: Reports,
    buf: Vec<u8>,
    journal: Vec<Entry>,
    hub: Arc<Hub>,
    /// Program of all hosts that have none of their own. With `None`, these hosts run an application.
    program: Option<Program>,
    programs: BTreeMap<Host, Program>,
    /// Tasks outside of all processes.
    external_tasks: Option<Tasks>,
    /// End of the current work of these tasks.
    external_busy_until: Instant,
    /// Whether each process that runs a program has a tokio runtime.
    has_tokio: bool,
    /// Time from the stop signal until a platform kills a process. `None` without a platform.
    stop_timeout: Option<Duration>,
    /// The values of [`Env::shared`](crate::Env::shared). This field is the last, because the `Drop` code of tasks may use
    /// them.
    _shared: Arc<SharedValues>,
}

impl Sim<Recorder> {
    /// Creates a simulation without hosts, as [`Builder`] does. A test starts the nodes that it needs. All random choices
    /// are drawn from `seed`.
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

    /// Returns all messages that the application of a process has taken so far, with their true times.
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

    /// Returns how many datagrams were delivered and how many timers fired so far, in total.
    pub const fn handled(&self) -> u64 {
        self.handled
    }

    /// Returns a hash of everything that was sent, delivered and reported so far.
    pub const fn trace_hash(&self) -> u64 {
        self.trace.value()
    }

    /// Returns the violations so far. Always empty unless violations are collected.
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Returns how often [`Cx::cover`](crate::Cx::cover) and [`Env::cover`](crate::Env::cover) were called so far, by
    /// name.
    pub const fn coverage(&self) -> &BTreeMap<&'static str, u64> {
        &self.covered
    }

    /// Returns the first observer of this type.
    pub fn observer<O: Observer>(&self) -> Option<&O> {
        self.observers
            .iter()
            .find_map(|observer| (&**observer as &dyn Any).downcast_ref())
    }

    /// Returns all observers.
    pub fn into_observers(mut self) -> Vec<Box<dyn Observer>> {
        // `Drop` code can log too. As in a crash, the nodes go before their tasks.
        for index in (0..self.slots.len()).map(NodeIndex) {
            let _span = self.enter_span(index);
            self.world.processes[index.0].engine = None;
            self.slots[index.0].tasks = None;
        }

        self.observers
    }

    /// Returns how many faults of each kind have begun, by [name](crate::FaultKind::name).
    pub const fn faults(&self) -> &BTreeMap<&'static str, u64> {
        &self.fault_counts
    }

    /// Reports a violation that was found from outside, for example by a test. `source` names its source.
    ///
    /// # Panics
    /// Unless violations are collected.
    pub fn violate(&mut self, source: &'static str, message: String) {
        self.report_violation(source, message);
    }

    /// Runs the simulation for this duration of true time.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.world.now + duration;
        while self.step(end) {}
    }

    /// Runs until `done` returns true, for at most `limit` of true time. Returns whether it did. `done` is called
    /// before each event.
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

    /// Executes the next event if it is due at `end` (true time) or before. Otherwise, moves the time to `end` and
    /// returns false. After a collected violation, does nothing and returns false.
    ///
    /// At the same instant, the order is: tasks that can continue, faults and other scheduled actions, timers outside
    /// of all processes, datagrams, timers of processes.
    pub fn step(&mut self, end: Instant) -> bool {
        if !self.violations.is_empty() {
            return false;
        }
        if let Some(turn) = self.hub.pop() {
            self.take_turn(turn);
            return true;
        }
        let [agenda, external, datagram, timer] = self.due();
        let next = datagram.min(timer).min(agenda).min(external);
        if next > end {
            self.world.advance(end);
            return false;
        }
        self.world.advance(next);
        if agenda == next {
            self.run_next_action();
        } else if external == next {
            self.run_external_tasks();
        } else if datagram == next {
            if let Some(in_flight) = self.network.take() {
                self.arrive(in_flight);
            }
        } else if let Some(Reverse((at, index))) = self.timers.pop()
            && self.slots[index.0].armed_at == Some(at)
        {
            self.slots[index.0].armed_at = None;
            self.run_due(index);
        }
        true
    }

    /// Returns when the next event is due on the agenda, outside of all processes, on the network, and for the timers
    /// of processes.
    fn due(&self) -> [Instant; 4] {
        [
            self.agenda.next_at(),
            self.external_due(),
            self.network.next_at().unwrap_or(Instant::FAR_FUTURE),
            self.timers
                .peek()
                .map_or(Instant::FAR_FUTURE, |Reverse((at, _))| *at),
        ]
    }

    /// Ends the run: every observer checks the final state. Call this after the cluster had time to recover.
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

    pub(crate) fn notify(&mut self, sim_event: &SimEvent<'_>) {
        for i in 0..self.observers.len() {
            let observer = &mut self.observers[i];
            if let Err(message) = observer.observe(&self.world, sim_event) {
                let source = observer.name();
                self.report_violation(source, message);
            }
        }
    }

    /// # Panics
    /// Unless violations are collected.
    fn report_violation(&mut self, source: &'static str, message: String) {
        let at = self.world.elapsed();
        #[cfg(feature = "checkers")]
        let message = crate::checkers::rules::with_hosts(&self.world, message);
        let violation = Violation { message, source, at };
        assert!(self.collect, "seed {:#x}: {violation}", self.seed);
        self.violations.push(violation);
    }

    /// Delivers a datagram. If its receiver is paused or busy, the datagram waits.
    fn arrive(&mut self, in_flight: InFlight) {
        let receiver = self.world.process_at(in_flight.datagram.to);
        let receiver = receiver.filter(|&index| self.world.process(index).ended.is_none());
        self.draw_hint(&in_flight.datagram, receiver.is_none());
        let Some(index) = receiver else {
            return self.undelivered(in_flight);
        };
        if self.world.process(index).is_driven() {
            return self.push_to_socket(index, in_flight);
        }
        let slot = &mut self.slots[index.0];
        let waits = self.world.processes[index.0].paused.is_some()
            || self.world.now < slot.busy_until
            || !slot.inbox.is_empty();
        if !waits {
            return self.deliver(index, in_flight);
        }
        if slot.inbox.len() >= SOCKET_BUFFER {
            return self.undelivered(in_flight);
        }
        slot.inbox.push_back(in_flight);
        self.rearm(index);
    }

    fn undelivered(&mut self, in_flight: InFlight) {
        self.notify(&SimEvent::Undelivered {
            datagram: &in_flight.datagram,
        });
        self.network.recycle(in_flight.payload);
    }

    fn deliver(&mut self, index: NodeIndex, mut in_flight: InFlight) {
        let _span = self.enter_span(index);
        let process = &mut self.world.processes[index.0];
        let host = process.host;
        let Some(node) = process.node_mut() else {
            return;
        };
        let local = self.world.hosts[host.0].clock.read(self.world.now);
        let before = opened(node.stats());
        node.handle_datagram(local, in_flight.datagram.from, &mut in_flight.payload);
        let opened = opened(node.stats()) > before;
        self.report_arrival(index, in_flight, opened);
        self.flush(index);
    }

    /// Reports a delivered datagram. The process is now busy with it.
    fn report_arrival(&mut self, index: NodeIndex, in_flight: InFlight, opened: bool) {
        let slot = &mut self.slots[index.0];
        let received_before = self.arrivals.insert(in_flight.datagram.number, index);
        slot.busy_until = self.world.now + slot.cost;
        self.handled += 1;
        self.notify(&SimEvent::Arrived {
            node: index,
            datagram: &in_flight.datagram,
            received_before,
            opened,
        });
        if let Some(sender) = in_flight.datagram.sender.filter(|_| opened) {
            self.report_frames(sender, index, &in_flight.payload, false);
        }
        self.network.recycle(in_flight.payload);
    }

    /// Reports the frames of consensus and locks that a process has written or read, but not those that it relays.
    fn report_frames(&mut self, from: NodeIndex, to: NodeIndex, datagram: &[u8], is_sent: bool) {
        if self.observers.is_empty() {
            return;
        }
        let (from_id, to_id) = (self.id(from), self.id(to));
        for (kind, body) in tap::frames(datagram) {
            match &Content::read(from_id, to_id, kind, body) {
                Some(content) if is_sent && content.ends().0 == from_id => {
                    self.notify(&SimEvent::FrameSent { node: from, content });
                }
                Some(content) if !is_sent && content.ends().1 == to_id => {
                    self.notify(&SimEvent::FrameReceived { node: to, content });
                }
                _ => {}
            }
        }
    }
}

fn opened(stats: &Stats) -> u64 {
    stats.datagrams_opened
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
