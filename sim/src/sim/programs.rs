//! Processes that run programs: the turns of their drivers and tasks.

use super::processes::Membership;
use super::{SOCKET_BUFFER, Sim, stream};
use crate::app::App;
use crate::dns::Resolution;
use crate::fault::Host;
use crate::network::InFlight;
use crate::observe::{SimEvent, THREADS};
use crate::program::{
    self, DRIVER, Env, NewTask, Note, POKE, ProcessInfo, Program, Request, SimIo, Spawned, StartRequest,
    TOKIO, TURNS, Tasks, Turn, Wakeup,
};
use crate::report::panic_message;
use crate::schedule::Crypto;
use crate::trace::TraceHash;
use crate::twice;
use crate::world::{Engine, NodeIndex, host_of};
use quorate_core::{ConfigError, Duration, Instant};
use quorate_driver::journal::Keep;
use quorate_driver::runtime::{Driver, Setup};
use quorate_driver::{Cluster, PacketFilter, StartError};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Duration for which [`TURNS`] turns keep a process busy.
const TURNS_DURATION: Duration = Duration::from_millis(1);
/// The number of turns without all tasks becoming idle that counts as an endless loop.
const MAX_TURNS_WITHOUT_WAIT: u32 = 1_000_000;
/// Time from the end of a stopped process until its replacement starts.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Adds a turn to the trace. `number` is the task's number, or the number of polls for a tokio runtime.
fn trace_turn(trace: &mut TraceHash, now: Instant, owner: Option<NodeIndex>, number: u64) {
    trace.number(now.as_nanos());
    trace.number(owner.map_or(u64::MAX, |index| index.0 as u64));
    trace.number(number);
}

impl<A: App> Sim<A> {
    /// Starts a program on a new host, with the config that [`Builder::config`](crate::Builder::config) gives
    /// to members there. Each later process on that host, for example after a crash, runs the program again.
    ///
    /// The program is async code that uses a [`Cluster`], as on a real machine. Its node runs with the real
    /// driver. Sockets, clocks, timers and names are simulated. Code that uses tokio needs
    /// [`Builder::tokio`](crate::Builder::tokio).
    ///
    /// The process ends when its node has left or crashed. Returning from the program does not end it,
    /// because other tasks may still be running, but the node does leave once its last handle is dropped. If
    /// the node leaves first, the program continues until it returns, or until another process starts on its
    /// host.
    ///
    /// Every panic is a violation, as under [`simulate`](crate::simulate), even if a quorate loop catches it.
    ///
    /// ```
    /// use quorate_sim::{Duration, Sim, quorate::Locks};
    ///
    /// let mut sim = Sim::builder()
    ///     .seed(1)
    ///     .config(|_, config| config.locks(Locks::cluster_size(3)))
    ///     .build();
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
            // Make the cluster's name resolve to this host too, like the schedule's hosts.
            self.network.members += 1;
        }

        self.programs.insert(host, program::program(program));
        self.start_on(host)
    }

    /// Returns a host's program, or `None` if it runs an application.
    pub(super) fn program_of(&self, host: Host) -> Option<Program> {
        self.programs.get(&host).or(self.program.as_ref()).cloned()
    }

    /// Starts a process whose node runs with the real driver.
    pub(super) fn start_driven(
        &mut self,
        host: Host,
        membership: Membership,
        filter: Option<PacketFilter>,
    ) -> Result<(NodeIndex, Cluster), ConfigError> {
        let _span = self.enter_host_span(Some(host));
        let params = self.prepare_start(host);
        let attempt = params.attempt;
        let app_stream = params.app_stream;

        let clock = self.world.program_clock(Some(host));
        let io = SimIo::new(clock.clone(), params.addr, self.network.link, filter);
        let mut setup = Setup::new(params.config.clone(), params.seed);
        if params.config.locks.witness_url().is_some() {
            setup = setup.witness(params.mailbox.clone());
        }
        if self.crypto == Crypto::Simulated {
            setup = setup.simulated();
        }

        let (cluster, mut driver) = Driver::new(setup, io)?;
        driver.node_mut().keep(Keep::All);
        let index = self.add_process(params, membership, Engine::Driven(Box::new(driver)));

        let process = ProcessInfo {
            index,
            host,
            is_member: membership == Membership::Member,
            attempt,
        };
        let rng = stream(self.seed, app_stream);
        let env = Env::new(Some(process), clock, Arc::clone(&self.hub), rng);
        let turn = Turn {
            owner: Some(index),
            task: DRIVER,
        };
        let driver_wakeup = Wakeup::queued(turn, &self.hub);
        self.slots[index.0].tasks = Some(Tasks::new(env, Some(driver_wakeup)));

        self.refresh_host(host);
        Ok((index, cluster))
    }

    /// Spawns a process's main task, which runs the program.
    pub(super) fn begin_program(&mut self, index: NodeIndex, cluster: Cluster, program: &Program) {
        let Some(tasks) = &mut self.slots[index.0].tasks else {
            return;
        };
        let env = tasks.env.clone();
        let program = program.clone();
        let (turn, wakeup) = env.next_task();

        // Call the closure in the task's first turn rather than here, so that it runs in the task's context.
        let future = Box::pin(async move { program(cluster, env).await });
        tasks.set_main(turn.task);
        tasks.add(turn.task, Spawned { future, wakeup });

        if self.has_tokio {
            tasks.add_tokio();
        }
    }

    /// Polls a task, unless its process is paused or busy.
    pub(super) fn take_turn(&mut self, turn: Turn) {
        if turn.task == POKE
            && let Some(index) = turn.owner
        {
            self.rearm(index);
            return;
        }
        if self.postpone(turn) {
            return;
        }

        let _span = self.enter_host_span(turn.owner.map(|index| self.world.process(index).host));
        if turn.task == DRIVER
            && let Some(index) = turn.owner
        {
            self.run_driver(index);
            self.check_threads();
            twice::record_hash(self.world.elapsed(), self.trace.value());
        } else {
            self.run_task(turn);
        }
    }

    /// Polls a task other than a driver, and handles whatever it has spawned, reported or requested.
    fn run_task(&mut self, turn: Turn) {
        let tasks = match turn.owner {
            Some(index) => self.slots[index.0].tasks.as_mut(),
            None => self.external_tasks.as_mut(),
        };
        let Some(tasks) = tasks else { return };

        let is_tokio = turn.task == TOKIO;
        if !is_tokio {
            trace_turn(&mut self.trace, self.world.now, turn.owner, turn.task);
        }

        // Seed `fastrand` from the trace, so that code such as futures-lite's `race` is deterministic.
        fastrand::seed(self.trace.value());
        let outcome = tasks.poll(turn.task);
        let has_returned = tasks.is_main(turn.task) && tasks.has_ended();

        if outcome.tokio_polls > 0 {
            trace_turn(
                &mut self.trace,
                self.world.now,
                turn.owner,
                outcome.tokio_polls.into(),
            );
        } else if is_tokio
            && outcome.panic.is_none()
            && let Some(index) = turn.owner
        {
            // No timer was due.
            self.rearm(index);
            return;
        }

        self.add_tasks(outcome.spawned);
        if let Some(panic) = outcome.panic {
            self.report_panic(turn, panic_message(&*panic));
        }
        self.count_turns(turn, u32::from(!is_tokio) + outcome.tokio_polls);
        self.process_hub();

        if let Some(index) = turn.owner {
            // After the stop signal, the process exits as soon as its program returns.
            if has_returned && self.is_stopping(index) {
                self.crash(index);
            }
            self.retire(index);
            self.rearm(index);
        }
        twice::record_hash(self.world.elapsed(), self.trace.value());
    }

    fn report_panic(&mut self, turn: Turn, mut message: String) {
        if !self.has_tokio && message.contains("Tokio 1.x runtime") {
            message.push_str(". Use `simulate`, or `Builder::tokio`");
        }

        let name = self.task_name(turn);
        self.report_violation("program", format!("{name} panicked: {message}"));
    }

    pub(super) fn add_tasks(&mut self, spawned: Vec<NewTask>) {
        for NewTask { turn, task } in spawned {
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
            if busy && let Some(tasks) = &mut self.external_tasks {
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

    /// Accounts for `count` polls of tasks other than the driver, and detects endless loops.
    pub(super) fn count_turns(&mut self, turn: Turn, count: u32) {
        let (tasks, busy_until) = match turn.owner {
            Some(index) => {
                let slot = &mut self.slots[index.0];
                (slot.tasks.as_mut(), &mut slot.busy_until)
            }
            None => (self.external_tasks.as_mut(), &mut self.external_busy_until),
        };
        let Some(tasks) = tasks else { return };

        // Many turns in one instant keep the process busy, so that time passes even if a task never waits.
        let now = self.world.now;
        let turns = tasks.count_turns(now, count);
        if turns.now >= TURNS {
            *busy_until = (*busy_until).max(now + TURNS_DURATION);
        }

        if turns.turns_without_wait >= MAX_TURNS_WITHOUT_WAIT {
            let name = self.task_name(turn);
            let message = format!(
                "{name} is in a busy loop: it keeps waking itself or being woken, and the tasks there \
                 ran {MAX_TURNS_WITHOUT_WAIT} times without going idle"
            );
            self.report_violation("program", message);
        }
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
            let message = "a task started a thread through `spawn_blocking`, `tokio::fs` or a DNS lookup; \
                           threads are not simulated, so replace that call in the test";
            self.report_violation(THREADS, message.to_owned());
        }
        self.check_threads();

        for Note { node, text } in reports.notes {
            self.notify(&SimEvent::Note { node, text: &text });
        }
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
                    if let Some(index) = self.world.find(id)
                        && self.is_running(index)
                    {
                        self.crash(index);
                    }
                }
            }
        }
    }

    /// Reports a violation if another thread has woken a task.
    pub(crate) fn check_threads(&mut self) {
        if self.hub.was_woken_by_other_thread() {
            self.report_other_thread();
        }
    }

    pub(crate) fn report_other_thread(&mut self) {
        let message = "a task was woken from another thread, but threads and real timers are not simulated. Replace \
                       `smol::Timer` with `Cluster::sleep` or `Cluster::timeout`, `smol::spawn` with a \
                       `smol::LocalExecutor`, and `smol::unblock` or `std::thread` with a fake";
        self.report_violation(THREADS, message.to_owned());
    }

    /// Returns when the tasks of each process are due next. Between two turns, only another thread can change that.
    pub(crate) fn task_timers(&self) -> Vec<Option<Instant>> {
        let tasks = self.slots.iter().filter_map(|slot| slot.tasks.as_ref());
        tasks.map(Tasks::next_timer).collect()
    }

    /// Starts a node that a task has requested.
    fn start_for(&mut self, mut start: StartRequest) {
        let existing_host = match self.host_for(&start.config.bind) {
            Ok(host) => host,
            Err(error) => {
                start.complete(Err(error));
                return;
            }
        };
        if let Err(error) = start.config.validate() {
            start.complete(Err(error.into()));
            return;
        }

        let config = start.config.clone();
        let host = match existing_host {
            Some(host) => {
                self.configs[host.0] = config;
                host
            }
            None => self.add_host(config),
        };

        let started = self.start_driven(host, Membership::Member, start.filter.take());
        start.complete(started.map(|(_, cluster)| cluster).map_err(StartError::Config));
    }

    /// Returns the host that a bind address names, or `None` for a new host.
    fn host_for(&self, bind: &str) -> Result<Option<Host>, StartError> {
        let Ok(addr) = bind.parse::<SocketAddr>() else {
            // Config validation reports this.
            return Ok(None);
        };
        let ip = addr.ip();
        if ip.is_unspecified() || (ip.is_loopback() && addr.port() == 0) {
            return Ok(None);
        }

        let bind_error = |kind: io::ErrorKind| StartError::bind(addr, kind.into());
        match host_of(addr).filter(|host| host.0 < self.world.hosts.len()) {
            None => Err(bind_error(io::ErrorKind::AddrNotAvailable)),
            Some(host) if self.is_occupied(host) => Err(bind_error(io::ErrorKind::AddrInUse)),
            Some(host) => Ok(Some(host)),
        }
    }

    fn is_occupied(&self, host: Host) -> bool {
        self.world
            .processes
            .iter()
            .any(|process| process.host == host && process.ended.is_none())
    }

    /// Runs a process's driver until it has to wait. Observers see the node after every input, as they do
    /// with sans-IO applications.
    fn run_driver(&mut self, index: NodeIndex) {
        let Some(tasks) = &self.slots[index.0].tasks else {
            return;
        };
        let Some(wakeup) = tasks.driver() else { return };
        wakeup.begin_turn();
        let waker = Waker::from(Arc::clone(&wakeup));

        loop {
            if self.is_blocked(index) {
                // The driver is in the middle of a pass. Queue another turn, in which it continues.
                waker.wake_by_ref();
                break;
            }
            let Some(driver) = self.world.processes[index.0].driver_mut() else {
                return;
            };

            let before = driver.node().stats().datagrams_opened;
            let step = driver.poll_step(&mut Context::from_waker(&waker));
            let opened = driver.node().stats().datagrams_opened > before;
            self.report_step(index, opened);
            self.collect_witness_call(index);

            match step {
                None => {}
                Some(Poll::Pending) => break,
                Some(Poll::Ready(())) => {
                    // The node has left.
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
            let Resolution { addrs, delay } = self.resolve(index, &lookup.host);
            if delay.is_zero() {
                lookup.complete(&addrs);
            } else {
                self.agenda.lookup_done(self.world.now + delay, lookup, addrs);
            }
        }

        let mut offset = 0;
        for datagram in outbox.drain(..) {
            let bytes = &sent[offset..offset + datagram.len];
            offset += datagram.len;
            self.send(index, datagram.to, bytes, datagram.egress);
        }

        // Return the buffers, so that the next step reuses them.
        sent.clear();
        if let Some(driver) = self.world.processes[index.0].driver_mut() {
            let io = driver.io_mut();
            io.outbox = outbox;
            io.sent = sent;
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

    /// Adds a datagram to a driver's receive buffer, or drops it if the buffer is full.
    pub(super) fn push_to_socket(&mut self, index: NodeIndex, in_flight: InFlight) {
        let Some(driver) = self.world.processes[index.0].driver_mut() else {
            self.undelivered(in_flight);
            return;
        };
        let inbox = &mut driver.io_mut().inbox;
        if inbox.len() >= SOCKET_BUFFER {
            self.undelivered(in_flight);
            return;
        }

        inbox.push_back(in_flight);
        if let Some(tasks) = &self.slots[index.0].tasks {
            tasks.wake_driver();
        }
    }

    /// Runs the due timers and the postponed turns of a process.
    pub(super) fn run_due_tasks(&mut self, index: NodeIndex) {
        if self.is_blocked(index) {
            self.rearm(index);
            return;
        }
        let local = self.world.clock(self.world.process(index).host);
        let Some(tasks) = &mut self.slots[index.0].tasks else {
            return;
        };

        for turn in tasks.take_postponed() {
            self.hub.push(turn);
        }
        if let Some(driver) = self.world.processes[index.0].driver_mut()
            && driver.io_mut().fire(local)
        {
            tasks.wake_driver();
        }

        tasks.fire(local);
        self.rearm(index);
    }

    /// Like [`Sim::rearm`], for a process that runs a program.
    pub(super) fn rearm_tasks(&mut self, index: NodeIndex) {
        let Some(tasks) = &self.slots[index.0].tasks else {
            return;
        };
        let process = &mut self.world.processes[index.0];
        if process.paused.is_some() {
            return;
        }

        if tasks.has_postponed() {
            self.arm(index, self.world.now);
            return;
        }

        let host = process.host;
        let driver_timer = process.driver_mut().and_then(|driver| driver.io_mut().wakes_at());
        let deadline = [driver_timer, tasks.next_timer()].into_iter().flatten().min();
        if let Some(deadline) = deadline
            && let Some(at) = self.world.hosts[host.0].clock.due(deadline)
        {
            self.arm(index, at);
        }
    }

    /// Ends the tasks of a process whose node and program have both ended.
    fn retire(&mut self, index: NodeIndex) {
        if !self.is_running(index)
            && let Some(tasks) = &self.slots[index.0].tasks
            && tasks.has_ended()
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

        // A process that was told to stop gets a replacement, if its host is one of the schedule's.
        let host = self.world.process(index).host;
        if tasks.env.is_stop_requested() && host.0 < self.network.members {
            self.agenda.start(self.world.now + RESTART_DELAY, host);
        }

        if let Some((task, panic)) = tasks.end() {
            let name = self.name_of(Some(index));
            let message = panic_message(&*panic);
            let message = format!("task {task} of {name} panicked while being dropped: {message}");
            self.report_violation("program", message);
        }
        self.process_hub();
    }

    /// Ends the tasks on a host that have outlived their node.
    pub(super) fn end_orphaned_tasks(&mut self, host: Host) {
        for index in 0..self.slots.len() {
            let process = &self.world.processes[index];
            if process.host == host && process.ended.is_some() {
                self.end_tasks(NodeIndex(index));
            }
        }
    }
}
