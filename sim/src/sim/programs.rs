//! Processes that run programs: the turns of their drivers and tasks.

use super::processes::StartParams;
use super::{SOCKET_BUFFER, Sim, opened, stream};
use crate::app::App;
use crate::fault::Host;
use crate::network::InFlight;
use crate::observe::SimEvent;
use crate::program::{
    self, DRIVER, Env, NodeStart, Program, Request, SimIo, Spawned, TOKIO, TURNS, Tasks, Turn, Wakeup,
};
use crate::report::panic_message;
use crate::schedule::Crypto;
use crate::trace::TraceHash;
use crate::twice;
use crate::world::{Engine, NodeIndex, host_of};
use quorate_core::{ConfigError, Duration};
use quorate_driver::journal::Keep;
use quorate_driver::runtime::{Driver, Setup};
use quorate_driver::{Cluster, PacketFilter, StartError};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Duration for which [`TURNS`] turns keep a process busy.
const TURNS_DURATION: Duration = Duration::from_millis(1);
/// Number of turns without a moment at which all tasks wait. It is treated as an endless loop.
const MAX_TURNS_WITHOUT_WAIT: u32 = 1_000_000;
/// Time from the end of a stopped process until its replacement starts.
const RESTART_DELAY: Duration = Duration::from_millis(100);

impl<A: App> Sim<A> {
    /// Starts a program on a new host, with the config that [`Builder::config`](crate::Builder::config) gives to
    /// members there. Each later process on that host, for example after a crash, runs the program again.
    ///
    /// The program is async code that uses a [`Cluster`], as on a real machine. Its node runs with the real driver.
    /// Sockets, clocks, timers and names are simulated. Code that uses tokio needs [`Builder::tokio`](crate::Builder::tokio).
    ///
    /// The process ends when its node has left or crashed. It does not end when the program returns, because other
    /// tasks may still work. But a node leaves when its last handle is dropped. If the node leaves first, the program
    /// continues until it returns, or until another process starts on its host.
    ///
    /// ```
    /// use quorate_sim::{Duration, Sim, quorate::Locks};
    ///
    /// let mut sim = Sim::builder().seed(1).config(|_, config| config.locks(Locks::cluster_size(3))).build();
    /// for _ in 0..3 {
    ///     sim.node(|cluster, env| async move {
    ///         let guard = cluster.lock("a").acquire().await.expect("the node runs");
    ///         env.sleep(Duration::from_secs(1)).await;
    ///         if guard.check().is_ok() {
    ///             env.cover("worked under the lock");
    ///         }
    ///     });
    /// }
    /// sim.run_for(Duration::from_secs(60));
    /// assert_eq!(sim.coverage()["worked under the lock"], 3);
    /// ```
    ///
    /// # Panics
    /// If the config from the builder is invalid.
    pub fn node<F>(&mut self, program: impl Fn(Cluster, Env) -> F + 'static) -> NodeIndex
    where
        F: Future<Output = ()> + 'static,
    {
        let next = Host(self.world.hosts.len());
        let config = (self.template)(next);
        let host = self.add_host(config);
        if self.network.members == host.0 {
            // The cluster's name resolves to this host too, as to those of the schedule.
            self.network.members += 1;
        }
        self.programs.insert(host, program::program(program));
        self.start_on(host)
    }

    /// Returns the program of a host, or `None` if it runs an application.
    pub(super) fn program_of(&self, host: Host) -> Option<Program> {
        self.programs.get(&host).or(self.program.as_ref()).cloned()
    }

    /// Starts a process whose node runs with the real driver.
    pub(super) fn start_driven(
        &mut self,
        host: Host,
        member: bool,
        filter: Option<PacketFilter>,
    ) -> Result<(NodeIndex, Cluster), ConfigError> {
        let _span = self.enter_host_span(Some(host));
        let params = self.prepare_start(host);
        let StartParams {
            attempt, app_stream, ..
        } = params;
        let clock = self.world.program_clock(Some(host));
        let io = SimIo::new(clock.clone(), params.addr, filter);
        let mut setup = Setup::new(params.config.clone(), params.seed);
        if params.config.locks.witness_url().is_some() {
            setup = setup.witness(params.mailbox.clone());
        }
        if self.crypto == Crypto::Simulated {
            setup = setup.simulated();
        }
        let (cluster, mut driver) = Driver::new(setup, io)?;
        driver.node_mut().keep(Keep::All);
        let index = self.add_process(params, member, Engine::Driven(Box::new(driver)));
        let env = Env::new(
            Some((index, host)),
            member,
            attempt,
            clock,
            Arc::clone(&self.hub),
            stream(self.seed, app_stream),
        );
        let turn = Turn {
            owner: Some(index),
            task: DRIVER,
        };
        self.slots[index.0].tasks = Some(Tasks::new(env, Some(Wakeup::queued(turn, &self.hub))));
        self.refresh_host(host);
        Ok((index, cluster))
    }

    pub(super) fn begin_program(&mut self, index: NodeIndex, cluster: Cluster, program: &Program) {
        let Some(tasks) = &mut self.slots[index.0].tasks else {
            return;
        };
        let (env, program) = (tasks.env.clone(), program.clone());
        let (turn, wakeup) = env.next_task();
        // The closure runs in the first turn of the task, and not here.
        let body = {
            let env = env.clone();
            async move { program(cluster, env).await }
        };
        tasks.set_main(turn.task);
        let future = Box::pin(body);
        tasks.add(turn.task, Spawned { future, wakeup });
        if self.has_tokio {
            tasks.add_tokio();
        }
    }

    /// Polls a task, unless its process is paused or busy.
    pub(super) fn take_turn(&mut self, turn: Turn) {
        if self.postpone(turn) {
            return;
        }

        let _span = self.enter_host_span(turn.owner.map(|index| self.world.process(index).host));
        if let Some(index) = turn.owner.filter(|_| turn.task == DRIVER) {
            self.run_driver(index);
            self.check_threads();
            return twice::record_hash(self.world.elapsed(), self.trace.value());
        }
        let tasks = match turn.owner {
            Some(index) => self.slots[index.0].tasks.as_mut(),
            None => self.external_tasks.as_mut(),
        };
        let Some(tasks) = tasks else { return };
        let owner = turn.owner.map_or(u64::MAX, |index| index.0 as u64);
        let now = self.world.now.as_nanos();
        let trace_turn = |trace: &mut TraceHash, number| {
            trace.number(now);
            trace.number(owner);
            trace.number(number);
        };
        if turn.task != TOKIO {
            trace_turn(&mut self.trace, turn.task);
        }
        // Code that uses `fastrand`, such as `race` of futures-lite, then draws the same numbers in the same run.
        fastrand::seed(self.trace.value());
        let done = tasks.poll(turn.task);
        let has_returned = tasks.is_main(turn.task) && tasks.has_ended();
        if done.tokio_polls > 0 {
            trace_turn(&mut self.trace, done.tokio_polls.into());
        } else if let (TOKIO, Some(index), None) = (turn.task, turn.owner, &done.panic) {
            // No timer was due in this millisecond.
            return self.rearm(index);
        }
        self.add_tasks(done.spawned);
        if let Some(panic) = done.panic {
            let (name, mut message) = (self.task_name(turn), panic_message(&*panic));
            if !self.has_tokio && message.contains("Tokio 1.x runtime") {
                message.push_str(". Use `simulate`, or `Builder::tokio`");
            }
            self.report_violation("program", format!("{name} panicked: {message}"));
        }
        self.count_turns(turn, u32::from(turn.task != TOKIO) + done.tokio_polls);
        self.process_hub();
        if let Some(index) = turn.owner {
            if has_returned && self.is_stopping(index) {
                self.crash(index);
            }
            self.retire(index);
            self.rearm(index);
        }
        twice::record_hash(self.world.elapsed(), self.trace.value());
    }

    pub(super) fn add_tasks(&mut self, spawned: Vec<(Turn, Spawned)>) {
        for (turn, task) in spawned {
            let tasks = match turn.owner {
                Some(index) => self.slots[index.0].tasks.as_mut(),
                None => self.external_tasks.as_mut(),
            };
            if let Some(tasks) = tasks {
                tasks.add(turn.task, task);
            }
        }
    }

    /// Postpones a turn if its process is paused or busy. Returns whether it did.
    pub(super) fn postpone(&mut self, turn: Turn) -> bool {
        let Some(index) = turn.owner else {
            let busy = self.world.now < self.external_busy_until;
            if let Some(tasks) = self.external_tasks.as_mut().filter(|_| busy) {
                tasks.postpone(turn);
            }
            return busy;
        };
        let blocked = self.is_blocked(index);
        if blocked {
            if let Some(tasks) = &mut self.slots[index.0].tasks {
                tasks.postpone(turn);
            }
            self.rearm(index);
        }
        blocked
    }

    /// Counts polls of tasks other than the driver, in a turn.
    pub(super) fn count_turns(&mut self, turn: Turn, count: u32) {
        let (tasks, busy_until) = match turn.owner {
            Some(index) => {
                let slot = &mut self.slots[index.0];
                (slot.tasks.as_mut(), &mut slot.busy_until)
            }
            None => (self.external_tasks.as_mut(), &mut self.external_busy_until),
        };
        let Some(tasks) = tasks else { return };
        let now = self.world.now;
        let turns = tasks.count_turns(now, count);
        if turns.now >= TURNS {
            *busy_until = (*busy_until).max(now + TURNS_DURATION);
        }
        if turns.turns_without_wait >= MAX_TURNS_WITHOUT_WAIT {
            let name = self.task_name(turn);
            let message = format!(
                "{name} wakes itself, or is woken, again and again: {MAX_TURNS_WITHOUT_WAIT} turns of the tasks there without \
                 a moment at which all of them wait"
            );
            self.report_violation("program", message);
        }
    }

    /// Returns whether the process is paused or busy.
    fn is_blocked(&self, index: NodeIndex) -> bool {
        self.world.process(index).paused.is_some() || self.world.now < self.slots[index.0].busy_until
    }

    fn task_name(&self, turn: Turn) -> String {
        let owner = self.name_of(turn.owner);
        match turn.task {
            TOKIO => format!("a tokio task of {owner}"),
            number => format!("task {number} of {owner}"),
        }
    }

    fn name_of(&self, owner: Option<NodeIndex>) -> String {
        match owner {
            Some(index) => format!("{index} on host {}", self.world.process(index).host.0),
            None => "nobody".to_owned(),
        }
    }

    /// Handles the reports and requests of tasks.
    pub(super) fn process_hub(&mut self) {
        let reports = self.hub.take_reports();
        if reports.started_thread {
            let message = "a task started a thread, with `spawn_blocking`, `tokio::fs` or the lookup of a name: threads are \
                           not simulated, so replace that call in the test";
            self.report_violation("determinism", message.to_owned());
        }
        self.check_threads();
        for (name, times) in reports.covered {
            self.trace.bytes(name.as_bytes());
            self.trace.number(times);
            *self.covered.entry(name).or_default() += times;
        }
        if let Some(message) = reports.failure {
            self.trace.bytes(message.as_bytes());
            self.report_violation("program", message);
        }
        while let Some(request) = self.hub.take_request() {
            match request {
                Request::Start(start) => self.start_for(*start),
                Request::PauseBeforeWrite(host) => self.pause_before_write(host),
                Request::Crash(id) => {
                    if let Some(index) = self.world.find(id).filter(|&index| self.is_running(index)) {
                        self.crash(index);
                    }
                }
            }
        }
    }

    fn check_threads(&mut self) {
        if self.hub.was_woken_by_other_thread() {
            let message = "a task was woken from another thread: what threads do, and when, is not simulated";
            self.report_violation("determinism", message.to_owned());
        }
    }

    /// Starts a node that a task has requested.
    fn start_for(&mut self, mut start: NodeStart) {
        let host = match self.host_for(&start.config.bind) {
            Ok(host) => host,
            Err((addr, kind)) => {
                let error = io::Error::from(kind);
                return start.complete(Err(StartError::Bind { addr, error }));
            }
        };
        if let Err(error) = start.config.validate() {
            return start.complete(Err(error.into()));
        }
        let config = start.config.clone();
        let host = match host {
            Some(host) => {
                self.configs[host.0] = config;
                host
            }
            None => self.add_host(config),
        };
        let started = self.start_driven(host, true, start.filter.take());
        start.complete(started.map(|(_, cluster)| cluster).map_err(StartError::Config));
    }

    /// Returns the host that a bind address names, or `None` for a new host.
    fn host_for(&self, bind: &str) -> Result<Option<Host>, (SocketAddr, io::ErrorKind)> {
        let Ok(addr) = bind.parse::<SocketAddr>() else {
            // The validation of the config reports this.
            return Ok(None);
        };
        let ip = addr.ip();
        if ip.is_unspecified() || (ip.is_loopback() && addr.port() == 0) {
            return Ok(None);
        }
        match host_of(addr).filter(|host| host.0 < self.world.hosts.len()) {
            None => Err((addr, io::ErrorKind::AddrNotAvailable)),
            Some(host) if self.is_occupied(host) => Err((addr, io::ErrorKind::AddrInUse)),
            host => Ok(host),
        }
    }

    fn is_occupied(&self, host: Host) -> bool {
        let mut processes = self.world.processes.iter();
        processes.any(|process| process.host == host && process.ended.is_none())
    }

    /// Runs the driver of a process until it waits. Observers see the node after each single input, as they do for
    /// applications without I/O.
    fn run_driver(&mut self, index: NodeIndex) {
        let Some(tasks) = &self.slots[index.0].tasks else {
            return;
        };
        let Some(wakeup) = tasks.driver() else { return };
        wakeup.begin_turn();
        let waker = Waker::from(Arc::clone(&wakeup));
        loop {
            if self.is_blocked(index) {
                // The driver is in the middle of a pass, and continues there later.
                Waker::wake_by_ref(&waker);
                break;
            }
            let Some(driver) = self.world.processes[index.0].driver_mut() else {
                return;
            };
            let before = opened(driver.node().stats());
            let step = driver.poll_step(&mut Context::from_waker(&waker));
            let opened = opened(driver.node().stats()) > before;
            self.report_step(index, opened);
            self.collect_witness_call(index);
            match step {
                None => {}
                Some(Poll::Pending) => break,
                Some(Poll::Ready(())) => {
                    self.end(index);
                    self.world.processes[index.0].engine = None;
                    self.retire(index);
                    break;
                }
            }
        }
        self.rearm(index);
    }

    /// Reports the results of a driver's step, and sends its datagrams.
    fn report_step(&mut self, index: NodeIndex, opened: bool) {
        let Some(driver) = self.world.processes[index.0].driver_mut() else {
            return;
        };
        let io = driver.io_mut();
        let received = io.received.take();
        let lookups = io.take_lookups();
        let mut outbox = std::mem::take(&mut io.outbox);
        let mut sent = std::mem::take(&mut io.sent);
        let mut has_output = received.is_some() || !outbox.is_empty();
        if let Some(in_flight) = received {
            self.report_arrival(index, in_flight, opened);
        }
        has_output |= self.report_journal(index);
        for lookup in lookups {
            let (addrs, after) = self.dns.resolve(&lookup.host);
            if after.is_zero() {
                lookup.complete(&addrs);
            } else {
                self.agenda.lookup_done(self.world.now + after, lookup, addrs);
            }
        }
        let mut offset = 0;
        for datagram in outbox.drain(..) {
            let bytes = &sent[offset..offset + datagram.len];
            offset += datagram.len;
            self.send(index, datagram.to, bytes, datagram.dropped);
        }
        sent.clear();
        if let Some(driver) = self.world.processes[index.0].driver_mut() {
            let io = driver.io_mut();
            (io.outbox, io.sent) = (outbox, sent);
        }
        if has_output {
            self.notify(&SimEvent::Settled { node: index });
        }
    }

    /// Wakes a driver, so that it handles new input.
    pub(super) fn wake_driver(&mut self, index: NodeIndex) {
        let unread = !self.slots[index.0].reads();
        if let Some(driver) = self.world.processes[index.0].driver_mut() {
            driver.set_unread(unread);
        }
        if let Some(tasks) = &self.slots[index.0].tasks {
            tasks.wake_driver();
        }
    }

    /// Adds a datagram to the buffer of a driver's socket.
    pub(super) fn push_to_socket(&mut self, index: NodeIndex, in_flight: InFlight) {
        let driver = self.world.processes[index.0].driver_mut();
        let socket = driver
            .map(Driver::io_mut)
            .filter(|io| io.inbox.len() < SOCKET_BUFFER);
        match socket {
            Some(io) => {
                io.inbox.push_back(in_flight);
                if let Some(tasks) = &self.slots[index.0].tasks {
                    tasks.wake_driver();
                }
            }
            None => self.undelivered(in_flight),
        }
    }

    /// Runs the due timers and the postponed turns of a process.
    pub(super) fn run_due_tasks(&mut self, index: NodeIndex) {
        if self.is_blocked(index) {
            return self.rearm(index);
        }
        let local = self.world.clock(self.world.process(index).host);
        let Some(tasks) = &mut self.slots[index.0].tasks else {
            return;
        };
        for turn in tasks.take_postponed() {
            self.hub.push(turn);
        }
        if let Some(driver) = self.world.processes[index.0].driver_mut() {
            let timer = &mut driver.io_mut().timer;
            if timer.is_some_and(|at| at <= local) {
                *timer = None;
                tasks.wake_driver();
            }
        }
        tasks.fire(local);
        self.rearm(index);
    }

    pub(super) fn rearm_tasks(&mut self, index: NodeIndex) {
        let process = &mut self.world.processes[index.0];
        let (host, paused) = (process.host, process.paused.is_some());
        let timer = process.driver_mut().and_then(|driver| driver.io_mut().timer);
        let Some(tasks) = &self.slots[index.0].tasks else {
            return;
        };
        if paused {
            return;
        }
        if tasks.has_postponed() {
            return self.arm(index, self.world.now);
        }
        let deadline = [timer, tasks.next_timer()].into_iter().flatten().min();
        if let Some(at) = deadline.and_then(|at| self.world.hosts[host.0].clock.due(at)) {
            self.arm(index, at);
        }
    }

    /// Ends the tasks of a process whose node and program have both ended.
    fn retire(&mut self, index: NodeIndex) {
        let has_ended = |tasks: &Tasks| tasks.has_ended();
        if self.world.process(index).ended.is_some()
            && self.slots[index.0].tasks.as_ref().is_some_and(has_ended)
        {
            self.end_tasks(index);
        }
    }

    /// Drops all tasks of a process.
    pub(super) fn end_tasks(&mut self, index: NodeIndex) {
        let _span = self.enter_span(index);
        let Some(mut tasks) = self.slots[index.0].tasks.take() else {
            return;
        };
        let host = self.world.process(index).host;
        if tasks.env.is_stop_requested() && host.0 < self.network.members {
            self.agenda.start(self.world.now + RESTART_DELAY, host);
        }
        if let Some((task, panic)) = tasks.end() {
            let (name, message) = (self.name_of(Some(index)), panic_message(&*panic));
            let message = format!("task {task} of {name} panicked while it was dropped: {message}");
            self.report_violation("program", message);
        }
        self.process_hub();
    }

    /// Ends the tasks on a host that have outlived their node.
    pub(super) fn clear(&mut self, host: Host) {
        for index in 0..self.slots.len() {
            let process = &self.world.processes[index];
            if process.host == host && process.ended.is_some() {
                self.end_tasks(NodeIndex(index));
            }
        }
    }
}
