//! The task that drives a node.

mod apart;
mod entropy;
mod joins;
mod locks;
mod messages;
mod metrics;
mod problem;
mod resolver;
mod setup;
#[cfg(feature = "simulation")]
mod simulation;
#[cfg(test)]
mod tests;
mod view;
mod witness;

use crate::cluster::Cluster;
use crate::error::DriverError;
use crate::io::{Io, SendBatch};
use crate::log;
use crate::mailbox::Mailboxes;
use crate::shared::command::{COMMAND_QUEUE, Command, Handle};
use crate::shared::slot::{OpKey, Writer as SlotWriter};
use crate::shared::{Shared, View};
use entropy::Entropy;
use locks::Locks;
use messages::Messages;
use problem::ProblemLog;
use quorate_core::{ConfigError, Duration, Event, Instant, MAX_DATAGRAM, NodeId, TransmitError};
use resolver::Resolver;
pub use setup::Setup;
use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use view::ViewUpdater;
use witness::WitnessCaller;

/// Maximum number of datagrams received in a pass.
const RECEIVE_BOUND: usize = 256;
/// The same after a gap. Datagrams that arrived during the gap must be processed before the timers run.
const CATCH_UP_BOUND: usize = 16_384;
/// Maximum number of commands in a pass.
const COMMAND_BOUND: usize = 128;
/// Maximum number of cancellations and replies that a pass handles ahead of its commands. It exceeds the
/// number that one pass can cause, so a backlog always drains.
const FLUSH_BOUND: usize = 2048;
/// Maximum number of batches sent in a pass.
const SEND_BOUND: usize = 4;
/// Delay that counts as a gap: the process was paused, or the machine is overloaded. The core uses the same limit.
const LATE: Duration = Duration::from_millis(100);
/// Maximum time that due timers wait for an empty socket. This is well below `LATE`: otherwise a busy node would
/// acknowledge too late, and never suspect a member.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(10);
/// Pause after a socket error, and maximum number of errors in a row.
const RECEIVE_RETRY: Duration = Duration::from_millis(20);
const RECEIVE_FAILURES: u32 = 500;
/// Number of calls in a row that may bring no datagram, for example because of ICMP errors. Then the driver pauses
/// too, because this could continue without end.
const MAX_EMPTY_RECEIVES: u32 = 64;
/// Time added to the config's limit for leaving. Then the driver stops, even if the node has not finished.
const LEAVE_GRACE: Duration = Duration::from_secs(1);
/// How long a shutdown may overrun its limit to pass queued replies and values to the node.
const FLUSH_GRACE: Duration = Duration::from_secs(1);

/// The node that a driver runs. In simulators it has a journal.
#[cfg(feature = "simulation")]
type Node = crate::journal::Node;
#[cfg(not(feature = "simulation"))]
type Node = quorate_core::Node;

/// Progress of a pass. Each step gives the node one input, or one batch of datagrams.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Begin,
    /// Number of datagrams received, its limit, and the number of calls in a row without a datagram.
    Receive {
        received: usize,
        bound: usize,
        empty_receives: u32,
    },
    /// Number of commands that may still be taken.
    Commands(usize),
    Timers,
    Deliver,
}

/// A node with its [`Io`], to be [run](Driver::run) in a task of its own.
///
/// The driver works in passes. In each pass, it
///
/// 1. receives a limited number of datagrams;
/// 2. takes a limited number of cancellations, replies and commands;
/// 3. runs the timers, if the socket is empty or they are more than 10 ms late;
/// 4. delivers a limited number of messages, and takes a limited number of stream values;
/// 5. sends a limited number of datagrams.
///
/// It delivers events after each input. If a limit was reached, the task yields and then continues. After a gap of
/// more than 100 ms (a paused process or a suspended machine), the driver empties the socket before it runs the
/// timers. Otherwise it would suspect members whose answers have already arrived.
pub struct Driver<I: Io> {
    node: Node,
    io: I,
    shared: Arc<Shared>,
    commands: async_channel::Receiver<Command>,
    resolver: Resolver,
    entropy: Entropy,
    witness: Option<WitnessCaller>,
    view: ViewUpdater,
    problem_log: ProblemLog,
    batch: SendBatch,
    datagram: Vec<u8>,
    stage: Stage,
    /// Whether the socket was empty at the last receive call of this pass.
    drained: bool,
    /// Whether work remains for the next pass.
    more: bool,
    /// What remains of [`FLUSH_BOUND`] in this pass.
    flush_budget: usize,
    /// When the next pass should run at the latest.
    expected: Option<Instant>,
    retry_receive_at: Option<Instant>,
    receive_failures: u32,
    /// When the node starts to leave at the latest. Set when a shutdown starts.
    leave_at: Option<Instant>,
    /// When a shutdown that has reached its limit stops waiting for queued outputs.
    flush_deadline: Option<Instant>,
    /// When to stop even if the node has not left yet. Set when it starts to leave.
    leave_deadline: Option<Instant>,
    has_left: bool,
    #[cfg(feature = "simulation")]
    unread: bool,
    #[cfg(feature = "testing")]
    filter: Option<crate::PacketFilter>,
    // Fields are dropped in this order: when `stop_guard` ends the waiting calls, the socket's port is free.
    stop_guard: StopGuard,
    /// A command that is waiting for the cancellations and replies that preceded it.
    next_command: Option<Command>,
    messages: Messages,
    locks: Locks,
    /// Calls that wait for an instant, each with a number of its own.
    sleepers: BTreeMap<(Instant, u64), SlotWriter<()>>,
    last_sleeper: u64,
    /// When the watchdog checks the application next.
    check_at: Instant,
}

impl<I: Io> fmt::Debug for Driver<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver")
            .field("id", &self.node.id())
            .finish_non_exhaustive()
    }
}

impl<I: Io> Driver<I> {
    /// Creates a node and the first handle to it. Nothing happens before [`Driver::run`] is polled.
    ///
    /// # Errors
    /// All invalid settings.
    pub fn new(setup: Setup, io: I) -> Result<(Cluster, Self), ConfigError> {
        let mut setup = setup;
        let witness = setup.take_witness()?;
        let witness = witness.map(|witness| WitnessCaller::new(witness, io.local_addr()));
        // `Cluster` removes the keys from this copy.
        let mut copy = setup.config().clone();
        let (now, wall) = (io.now(), io.wall());
        let node = setup.node(now, wall)?;
        copy.role = node.config().role;
        #[cfg(feature = "simulation")]
        let node = Node::new(node);
        let view = View {
            has_quorum: node.has_quorum(),
            settled: node.is_settled(),
            ..View::default()
        };
        let updater = ViewUpdater::new(&view, now);
        let shared = Arc::new(Shared::new(view, io.clock(), I::yield_now));
        shared.set_wall(now, wall);
        let (sender, commands) = async_channel::bounded(COMMAND_QUEUE);
        let handle = Handle::new(Arc::clone(&shared), sender);
        log::started(node.id(), io.local_addr(), &copy);
        let mailboxes = Arc::new(Mailboxes::new(Arc::clone(&shared), node.id(), node.config()));
        let cluster = Cluster::new(handle, Arc::clone(&mailboxes), node.id(), io.local_addr(), copy);
        let driver = Self {
            stop_guard: StopGuard {
                id: node.id(),
                shared: Arc::clone(&shared),
                commands: commands.clone(),
                result: None,
            },
            messages: Messages::new(Arc::clone(&shared), mailboxes, node.config()),
            locks: Locks::new(node.id(), Arc::clone(&shared)),
            sleepers: BTreeMap::new(),
            last_sleeper: 0,
            check_at: now,
            next_command: None,
            flush_budget: FLUSH_BOUND,
            flush_deadline: None,
            node,
            io,
            shared,
            commands,
            resolver: Resolver::default(),
            entropy: Entropy::new(setup.entropy, now),
            witness,
            view: updater,
            problem_log: ProblemLog::new(now),
            batch: SendBatch::default(),
            datagram: Vec::with_capacity(MAX_DATAGRAM),
            stage: Stage::Begin,
            drained: false,
            more: false,
            expected: None,
            retry_receive_at: None,
            receive_failures: 0,
            leave_at: None,
            leave_deadline: None,
            has_left: false,
            #[cfg(feature = "simulation")]
            unread: false,
            #[cfg(feature = "testing")]
            filter: setup.into_filter(),
        };
        Ok((cluster, driver))
    }

    /// Runs the node until it has left the cluster. Spawn it as a task of its own.
    ///
    /// Cancelling it stops the node at once, without notifying the other members. All calls that wait for the node
    /// end with an error, and its locks count as lost.
    pub async fn run(mut self) {
        poll_fn(|cx| self.pass(cx)).await;
    }

    fn pass(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // The core's events do not name their node. A span per pass also works if the filter changes later.
        let _span = tracing::debug_span!(target: "quorate::core", "node", id = %self.node.id()).entered();

        loop {
            if let Some(result) = self.step(cx) {
                return result;
            }
        }
    }

    /// Runs the next step of a pass. Returns `None` if the pass is not complete.
    fn step(&mut self, cx: &mut Context<'_>) -> Option<Poll<()>> {
        match self.stage {
            Stage::Begin => {
                // This comes first: everything that is queued from here on wakes the driver again.
                self.shared.doorbell.reset(cx.waker());
                let now = self.io.now();
                self.entropy.supply(&mut self.node, now);
                let gap = self
                    .expected
                    .is_some_and(|expected| now.saturating_since(expected) > LATE);
                let bound = if gap { CATCH_UP_BOUND } else { RECEIVE_BOUND };
                self.more = false;
                self.flush_budget = FLUSH_BOUND;
                self.drained = self.retry_receive_at.is_some_and(|at| now < at);
                self.stage = if self.drained {
                    Stage::Commands(COMMAND_BOUND)
                } else {
                    self.retry_receive_at = None;
                    Stage::Receive {
                        received: 0,
                        bound,
                        empty_receives: 0,
                    }
                };
            }
            Stage::Receive {
                received,
                bound,
                empty_receives,
            } => self.receive(cx, received, bound, empty_receives),
            Stage::Commands(left) => {
                if left == COMMAND_BOUND {
                    self.flush();
                }
                self.take_command(left);
            }
            Stage::Timers => {
                self.run_timers();
                self.more |= self.resolve(cx);
                if let Some(witness) = &mut self.witness {
                    self.more |= witness.poll(cx, || self.io.now(), &mut self.node);
                }
                self.stage = Stage::Deliver;
            }
            Stage::Deliver => {
                self.more |= self.deliver_messages();
                self.more |= self.messages.send_outputs(&mut self.node, self.io.now());
                self.start_leaving();
                self.more |= self.send(cx);
                self.more |= self.report_undelivered();
                self.stage = Stage::Begin;
            }
        }
        self.deliver_events();
        matches!(self.stage, Stage::Begin).then(|| self.end_pass(cx))
    }

    fn end_pass(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let now = self.io.now();
        self.view.publish(&self.node, &self.shared, now);
        self.problem_log.check(&self.node, now);
        let late = self
            .leave_deadline
            .is_some_and(|deadline| self.io.now() >= deadline);
        if late || (self.has_left && !self.more) {
            self.stop_guard.result.get_or_insert(Ok(()));
        }
        if self.stop_guard.result.is_some() {
            return Poll::Ready(());
        }
        self.sleep(cx);
        Poll::Pending
    }

    /// Receives one batch.
    fn receive(&mut self, cx: &mut Context<'_>, before: usize, bound: usize, empty_receives: u32) {
        let now = self.io.now();
        let mut received = before;
        let (node, shared) = (&mut self.node, &self.shared);
        let result = self.io.poll_recv(cx, &mut |from, datagram| {
            received += 1;
            // SAFETY (renewal): a leader counts leases from the time at which it receives their renewals. The time
            // before `poll_recv` could be too early if the process was stopped in between. Then the leader would end
            // a lease before its holder does.
            node.handle_datagram(shared.now(), from, datagram);
        });
        self.drained = match result {
            Poll::Pending => {
                self.receive_failures = 0;
                true
            }
            Poll::Ready(Ok(())) => {
                self.receive_failures = 0;
                let empty_receives = if received == before { empty_receives + 1 } else { 0 };
                if empty_receives >= MAX_EMPTY_RECEIVES {
                    self.retry_receive_at = Some(now + RECEIVE_RETRY);
                }
                self.stage = Stage::Receive {
                    // Calls without a datagram count too. Otherwise this could continue without end.
                    received: received + 1,
                    bound,
                    empty_receives,
                };
                empty_receives >= MAX_EMPTY_RECEIVES
            }
            Poll::Ready(Err(error)) => {
                self.receive_failures += 1;
                self.retry_receive_at = Some(now + RECEIVE_RETRY);
                if self.receive_failures >= RECEIVE_FAILURES {
                    self.stop_guard.result = Some(Err(DriverError::Socket(Arc::new(error))));
                }
                true
            }
        };
        if self.drained || received + 1 >= bound {
            self.more |= !self.drained;
            self.stage = Stage::Commands(COMMAND_BOUND);
        }
    }

    fn take_command(&mut self, left: usize) {
        self.stage = Stage::Timers;
        let Some(command) = self.next_command.take().or_else(|| self.commands.try_recv().ok()) else {
            return;
        };

        // Cancellations and replies from before this command must take effect first, even if they happened
        // during this pass.
        if !self.flush() {
            self.next_command = Some(command);
            return;
        }

        self.handle_command(self.io.now(), command);
        if left > 1 {
            self.stage = Stage::Commands(left - 1);
        } else {
            self.more = true;
        }
    }

    fn handle_command(&mut self, now: Instant, command: Command) {
        match command {
            Command::Send(to, message, slot) => self.messages.send(&mut self.node, now, to, message, slot),
            Command::Status(slot) => {
                let mut status = self.node.status(now);
                status.leaving |= self.shared.works.is_finishing();
                slot.finish(Some(status));
            }
            Command::Stats(slot) => slot.finish(Some(self.stats(now))),
            Command::RefreshSeeds => self.node.refresh(now),
            Command::SetKeys(keys, slot) => {
                self.node.set_keys(now, keys);
                slot.finish(Some(()));
            }
            Command::Lock(command) => self.locks.handle_command(&mut self.node, now, command),
            Command::Sleep(time, slot) => {
                self.last_sleeper += 1;
                if slot.set_operation(OpKey::Sleep(now + time, self.last_sleeper)) {
                    self.sleepers.insert((now + time, self.last_sleeper), slot);
                }
            }
        }
    }

    fn cancel(&mut self, key: OpKey) {
        match key {
            OpKey::Message(id) => self.messages.cancel(&mut self.node, self.io.now(), id),
            OpKey::Sleep(until, number) => drop(self.sleepers.remove(&(until, number))),
            OpKey::Lock(id) => self.locks.cancel(&mut self.node, self.io.now(), id),
            OpKey::Renewals(id) => {
                // If the lock is lost already, there is nothing to stop.
                let _ = self.node.stop_renewing(self.io.now(), id);
            }
        }
    }

    /// Cancels the operations whose futures or guards were dropped, and passes queued replies to the node.
    ///
    /// Returns `false` if the pass has run out of budget, so that some may be left for the next one.
    fn flush(&mut self) -> bool {
        for key in self.shared.take_abandoned(self.flush_budget) {
            self.flush_budget -= 1;
            self.cancel(key);
        }

        let now = self.io.now();
        self.flush_budget -= self.messages.send_replies(&mut self.node, now, self.flush_budget);

        let is_complete = self.flush_budget > 0;
        self.more |= !is_complete;
        is_complete
    }

    /// Delivers a limited number of received messages. Returns whether there may be more.
    fn deliver_messages(&mut self) -> bool {
        #[cfg(feature = "simulation")]
        if self.unread {
            return false;
        }
        let members = || self.shared.view().members.len();
        self.messages.deliver(&mut self.node, self.io.now(), members)
    }

    /// Lets the node leave when a shutdown has reached its limit, or when its work has ended and no request is open.
    fn start_leaving(&mut self) {
        if self.leave_deadline.is_some() || !self.shared.works.is_finishing() {
            return;
        }
        // The mailboxes come first, because a handler can start work just before it ends.
        let has_no_messages = self.messages.mailboxes().is_empty();
        let Some((limit, has_no_work)) = self.shared.works.progress() else {
            return;
        };

        // Work that has just ended may have queued releases, replies and values. The deadline is for work
        // that outlasts the limit and keeps producing more.
        let is_flushed = self.flush() && !self.messages.mailboxes().has_outputs();
        let now = self.io.now();
        if now >= limit {
            self.flush_deadline.get_or_insert(now + FLUSH_GRACE);
        }
        if !is_flushed && self.flush_deadline.is_none_or(|deadline| now < deadline) {
            self.more = true;
            return;
        }

        let mut at = limit;
        if now < limit && has_no_messages && has_no_work {
            at = self.node.prepare_leave(now);
        }
        self.leave_at = Some(at.min(limit));
        if at.min(limit) <= now {
            if !is_flushed {
                tracing::warn!(
                    target: log::MESSAGES, node = %self.node.id(),
                    "the shutdown has passed its limit, so queued replies and values may not be sent"
                );
            }

            self.node.leave(now);
            // The next pass makes the calls to the witness that may be due now.
            self.more = true;
            // The node first waits until its locks are released or their leases end.
            let max_ttl = self.node.config().max_ttl;
            self.leave_deadline = Some(now + max_ttl + self.node.config().max_leave_duration() + LEAVE_GRACE);
        }
    }

    /// Runs due timers if the socket is empty. Otherwise they wait for up to `MAX_TIMER_DELAY`, because the socket may
    /// contain an answer that a timer depends on.
    fn run_timers(&mut self) {
        // In this order, a pause between the two readings makes the wall clock seem slow, so no run begins early.
        let wall = self.io.wall();
        let now = self.io.now();
        self.node.set_wall(now, wall);
        self.shared.set_wall(now, wall);
        if let Some(due) = self.node.poll_timeout()
            && due <= now
            && (self.drained || now.saturating_since(due) > MAX_TIMER_DELAY)
        {
            self.node.handle_timeout(now);
        }
        self.locks.handle_timeout(now);
        self.messages.handle_timeout(now);
        while let Some(sleeper) = self
            .sleepers
            .first_entry()
            .filter(|sleeper| sleeper.key().0 <= now)
        {
            sleeper.remove().finish(Some(()));
        }
        self.check_application(now);
    }

    /// Runs the watchdog and sums up repeated warnings, if that is due.
    fn check_application(&mut self, now: Instant) {
        let watchdog = &self.shared.watchdog;

        let is_due = self.check_at <= now;
        if is_due {
            self.check_at = now + watchdog.check_interval();
            watchdog.check();
            self.shared.warnings.sum_up(now, self.node.id());
        }

        let has_recovery = watchdog.take_recovery();
        if is_due || has_recovery {
            self.locks.follow_watchdog(&mut self.node, now);
        }
    }

    /// Returns whether a resolution has finished, so that others can start.
    fn resolve(&mut self, cx: &mut Context<'_>) -> bool {
        let io = &self.io;
        self.resolver
            .poll(cx, io.now(), |host| io.resolve(host), &mut self.node)
    }

    fn deliver_events(&mut self) {
        while let Some(event) = self.node.poll_event() {
            match event {
                Event::LeaveDone => self.has_left = true,
                Event::Lock(event) => self.locks.handle(&mut self.node, self.io.now(), event),
                Event::Cluster(event) => self.view.apply(&self.node, &self.shared, self.io.now(), event),
                event => self.messages.handle(&mut self.node, self.io.now(), event),
            }
        }
    }

    /// Passes ICMP errors to the node. Returns whether there were any.
    fn report_undelivered(&mut self) -> bool {
        let mut has_any = false;
        while let Some(to) = self.io.take_undelivered() {
            self.node
                .handle_transmit_error(self.io.now(), to, TransmitError::Undelivered);
            has_any = true;
        }
        has_any
    }

    /// Sends a limited number of batches. Returns whether there may be more to send.
    ///
    /// Datagrams that the socket does not accept stay in the batch, and all later ones in the node's bounded queues.
    /// Meanwhile the driver receives and runs timers as usual.
    fn send(&mut self, cx: &mut Context<'_>) -> bool {
        for _ in 0..SEND_BOUND {
            let mut is_last = false;
            if self.batch.is_empty() {
                is_last = self.fill_batch();
                if self.batch.is_empty() {
                    return false;
                }
            }
            let sent = self.io.poll_send(cx, &mut self.batch);
            let mut failed = false;
            while let Some((to, failure)) = self.batch.take_failure() {
                self.node.handle_transmit_error(self.io.now(), to, failure);
                failed = true;
            }
            if sent.is_pending() || is_last {
                return failed;
            }
        }
        true
    }

    /// Fills the batch. Returns whether the node has nothing more to send.
    fn fill_batch(&mut self) -> bool {
        self.batch.clear();
        let now = self.io.now();
        while !self.batch.is_full() {
            self.datagram.clear();
            let Some(path) = self.node.poll_transmit(now, &mut self.datagram) else {
                return true;
            };
            #[cfg(feature = "testing")]
            if let Some(filter) = &mut self.filter
                && !filter.passes(path.remote, &self.datagram)
            {
                continue;
            }
            self.batch.push(path, &self.datagram);
        }
        false
    }

    fn sleep(&mut self, cx: &mut Context<'_>) {
        if self.more {
            self.expected = Some(self.io.now());
            cx.waker().wake_by_ref();
            return;
        }
        let deadlines = [
            self.node.poll_timeout(),
            self.resolver.poll_timeout(),
            self.view.poll_timeout(),
            self.locks.poll_timeout(),
            self.messages.poll_timeout(),
            self.sleepers.keys().next().map(|&(until, _)| until),
            Some(self.check_at),
            self.retry_receive_at,
            self.leave_deadline.or(self.leave_at),
        ];
        self.expected = deadlines.into_iter().flatten().min();
        if let Some(until) = self.expected
            && self.io.poll_sleep(cx, until).is_ready()
        {
            cx.waker().wake_by_ref();
        }
    }
}

/// Ends all waiting calls when it is dropped together with the driver.
struct StopGuard {
    id: NodeId,
    shared: Arc<Shared>,
    commands: async_channel::Receiver<Command>,
    /// Set if the driver ends by itself, and not because it is dropped.
    result: Option<Result<(), DriverError>>,
}

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.commands.close();
        let result = self.result.take().unwrap_or(Err(DriverError::Aborted));
        self.shared.stop(result.clone());
        // Callers keep the queue alive, so its commands are dropped here. This ends the calls that wait for them.
        while self.commands.try_recv().is_ok() {}
        self.shared.warnings.sum_up(Instant::FAR_FUTURE, self.id);
        log::stopped(self.id, &result);
    }
}
