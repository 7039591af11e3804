//! The environment of a program: time, tasks, random numbers and access to the simulator.

use super::clock::HostClock;
use super::hub::{Hub, Note, POKE, TOKIO, Turn, Wakeup, lock};
use super::panics;
use super::runtime::Runtime;
use super::tasks::{NewTask, Panic, Spawned, Tokio};
use crate::fault::Host;
use crate::world::{NodeIndex, host_of, name_of};
use chacha20::ChaCha8Rng;
use quorate_core::{Config, Duration, Instant, NodeId};
use quorate_driver::runtime::SteadyClock as _;
use quorate_driver::{Cluster, PacketFilter, StartError};
use rand_core::Rng as _;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use tokio::sync::{Semaphore, oneshot};

thread_local! {
    /// Context of the task that is being polled or dropped on this thread.
    static CURRENT: RefCell<Option<TaskContext>> = const { RefCell::new(None) };
}

/// The environment of a running task, and the tasks that it has spawned.
pub(crate) struct TaskContext {
    env: Env,
    spawned: Vec<NewTask>,
    /// Describes the first panic in this context, even if it was caught.
    first_panic: Option<String>,
}

/// The outcome of [`TaskContext::enter`].
pub(crate) struct ContextOutcome<T> {
    pub(crate) result: Result<T, Panic>,
    pub(crate) spawned: Vec<NewTask>,
}

impl TaskContext {
    /// Runs `act` in the context of a process. Returns its result or panic, and the tasks that it spawned. A
    /// panic that is caught inside `act` fails the test.
    pub(crate) fn enter<T>(env: &Env, act: impl FnOnce() -> T) -> ContextOutcome<T> {
        panics::install_hook();

        let context = Self {
            env: env.clone(),
            spawned: Vec::new(),
            first_panic: None,
        };

        let before = CURRENT.replace(Some(context));
        let result = catch_unwind(AssertUnwindSafe(act));
        let after = CURRENT.replace(before).expect("nested calls restore the context");

        if let (Ok(_), Some(caught)) = (&result, after.first_panic) {
            env.fail(caught);
        }
        ContextOutcome {
            result,
            spawned: after.spawned,
        }
    }

    /// Notes a panic in the current context, if there is one. This runs in the panic hook, so it must not panic.
    pub(super) fn note_panic(describe: impl FnOnce() -> String) {
        let _ = CURRENT.try_with(|current| {
            if let Ok(mut current) = current.try_borrow_mut()
                && let Some(context) = current.as_mut()
            {
                context.first_panic.get_or_insert_with(describe);
            }
        });
    }
}

/// A request from a task to the simulator.
#[derive(Debug)]
pub(crate) enum Request {
    Start(Box<StartRequest>),
    Crash(NodeId),
    PauseBeforeWrite(Host),
}

/// A request to start a node.
#[derive(Debug)]
pub(crate) struct StartRequest {
    pub(crate) config: Config,
    pub(crate) filter: Option<PacketFilter>,
    result: Arc<Mutex<StartResult>>,
}

/// The result of a start, and the waker of the task that waits for it.
#[derive(Debug, Default)]
struct StartResult {
    started: Option<Result<Cluster, StartError>>,
    waker: Option<Waker>,
}

impl StartRequest {
    pub(crate) fn complete(self, started: Result<Cluster, StartError>) {
        let mut result = lock(&self.result);
        result.started = Some(started);
        let waker = result.waker.take();
        drop(result);

        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The environment of a simulated program. Clones are cheap, and all tasks of a process share one
/// environment.
///
/// Through it, a test can share state between replicas, read the true time, draw random numbers and wait for
/// SIGTERM. Its timers and tasks work without tokio. Real clocks, real random numbers and threads are not
/// simulated.
#[derive(Clone)]
pub struct Env {
    inner: Arc<Inner>,
}

/// The process to which an [`Env`] belongs.
#[derive(Clone, Copy)]
pub(crate) struct ProcessInfo {
    pub(crate) index: NodeIndex,
    pub(crate) host: Host,
    /// Whether it is a member of the run's cluster rather than a stranger.
    pub(crate) is_member: bool,
    /// See [`Env::attempt`].
    pub(crate) attempt: u32,
}

struct Inner {
    /// `None` outside all processes.
    process: Option<ProcessInfo>,
    clock: HostClock,
    hub: Arc<Hub>,
    timers: Mutex<Timers>,
    rng: Mutex<ChaCha8Rng>,
    /// The number of the most recently created task.
    tasks: AtomicU64,
    /// Whether the program has asked for the stop signal.
    handles_stop: AtomicBool,
    /// A semaphore without permits, which the stop signal closes. Unlike a `watch` channel, it wakes the
    /// waiting tasks deterministically.
    stop: Semaphore,
}

/// The wakers of sleeping tasks, by deadline on the host's clock.
#[derive(Debug, Default)]
struct Timers {
    wait_number: u64,
    waiting: BTreeMap<(Instant, u64), Waker>,
}

impl Env {
    pub(crate) fn new(
        process: Option<ProcessInfo>,
        clock: HostClock,
        hub: Arc<Hub>,
        rng: ChaCha8Rng,
    ) -> Self {
        let inner = Arc::new(Inner {
            process,
            clock,
            hub,
            timers: Mutex::default(),
            rng: Mutex::new(rng),
            tasks: AtomicU64::new(0),
            handles_stop: AtomicBool::new(false),
            stop: Semaphore::new(0),
        });
        Self { inner }
    }

    /// Returns the process to which this environment belongs, or `None` outside all processes.
    pub(crate) fn process_info(&self) -> Option<ProcessInfo> {
        self.inner.process
    }

    /// Returns the environment of the current task.
    ///
    /// # Panics
    /// If called outside a simulated task.
    pub fn current() -> Self {
        let env = CURRENT.with_borrow(|current| Some(current.as_ref()?.env.clone()));
        env.expect("must be called from a simulated task")
    }

    /// Returns the value of this type that all processes of the run share, such as a fake database or a log
    /// for the final check. The first call in each run creates it with `T::default()`, and it survives
    /// crashes.
    pub fn shared<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let values = self.inner.hub.shared.upgrade();
        values.unwrap_or_default().get()
    }

    /// Returns a future that waits for the simulated SIGTERM. A process gets the signal from the `leave` and
    /// `rolling-update` faults, and at the end of a `crowd`.
    ///
    /// This call installs the signal handler, even if the future is never polled. After the signal, the
    /// process ends when its program returns, or is killed after the
    /// [`stop_timeout`](crate::Simulation::stop_timeout).
    ///
    /// Without a handler, the signal kills the process in [`simulate`](crate::simulate). In a
    /// [`Sim`](crate::Sim), it acts like [`Cluster::shutdown_within`] with a limit of zero.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The future completes even if it is created after the signal.
    pub fn stop_requested(&self) -> impl Future<Output = ()> + Send + use<> {
        self.inner.handles_stop.store(true, Ordering::Relaxed);
        let env = self.clone();
        async move {
            // The semaphore has no permits, so this returns only once the signal has closed it.
            let _ = env.inner.stop.acquire().await;
        }
    }

    /// Returns whether the chaos is over: all faults have ended, and no more will come. Stop your load then, so
    /// that the final check finds the service at rest. In a [`Sim`](crate::Sim), the first `heal` ends the chaos.
    pub fn has_chaos_ended(&self) -> bool {
        self.inner.hub.chaos.is_closed()
    }

    /// Waits until [the chaos is over](Self::has_chaos_ended).
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn chaos_ended(&self) {
        // The semaphore has no permits, so this returns only once it is closed.
        let _ = self.inner.hub.chaos.acquire().await;
    }

    pub(crate) fn handles_stop(&self) -> bool {
        self.inner.handles_stop.load(Ordering::Relaxed)
    }

    pub(crate) fn request_stop(&self) {
        self.inner.stop.close();
    }

    pub(crate) fn is_stop_requested(&self) -> bool {
        self.inner.stop.is_closed()
    }

    /// Creates the process's tokio runtime and the waker for its turns, and queues the first turn.
    pub(super) fn new_runtime(&self) -> Tokio {
        let owner = self.process();
        let hub = Arc::clone(&self.inner.hub);
        let on_thread = move || hub.report(|reports| reports.started_thread = true);
        let hub = Arc::clone(&self.inner.hub);
        let on_poke = move || hub.push(Turn { owner, task: POKE });
        let runtime = Runtime::new(self.now(), self.random(), on_thread, on_poke);

        let turn = Turn { owner, task: TOKIO };
        let wakeup = Wakeup::queued(turn, &self.inner.hub);
        Tokio { runtime, wakeup }
    }

    /// Returns the host, or `None` outside all processes ([`block_on`](crate::block_on)).
    pub fn host(&self) -> Option<Host> {
        self.inner.process.map(|process| process.host)
    }

    /// Returns the process, or `None` outside all processes.
    pub fn process(&self) -> Option<NodeIndex> {
        self.inner.process.map(|process| process.index)
    }

    /// Returns how many processes were started on this host so far, including this one: 1 for the first.
    pub fn attempt(&self) -> u32 {
        self.inner.process.map_or(0, |process| process.attempt)
    }

    /// Returns the time on this host's steady clock, which may be wrong.
    pub fn now(&self) -> Instant {
        self.inner.clock.now()
    }

    /// Returns the true time since the start of the run, as the schedule and the page count it. This is for a test's
    /// bookkeeping, because a real program cannot know it.
    pub fn true_time(&self) -> Instant {
        self.inner.clock.true_time()
    }

    /// Returns 64 random bits from this process's seeded generator.
    pub fn random(&self) -> u64 {
        lock(&self.inner.rng).next_u64()
    }

    /// Fails the test by reporting a violation with this message. The task continues until its next `.await`.
    pub fn fail(&self, message: impl Into<String>) {
        let message = format!("{self}: {}", message.into());
        self.inner.hub.report(|reports| {
            reports.failure.get_or_insert(message);
        });
    }

    /// Puts an event of your own on this process's lane of the page that shows a failed run. It does not affect the run.
    pub fn note(&self, text: impl Into<String>) {
        let note = Note {
            node: self.process(),
            text: text.into(),
        };
        self.inner.hub.report(|reports| reports.notes.push(note));
    }

    /// Counts one occurrence of a rare situation. See [`Sim::coverage`](crate::Sim::coverage).
    pub fn cover(&self, name: &'static str) {
        self.inner
            .hub
            .report(|reports| *reports.covered.entry(name).or_default() += 1);
    }

    /// Performs a write to a fake store, and returns its result. Usually the write happens immediately. But
    /// during the chaos of [`simulate`](crate::simulate), the process is sometimes paused just before the
    /// write, for longer than any lease. The write then lands after the next holder's writes, and only a
    /// fence can reject it.
    ///
    /// Random pauses rarely expose a missing fence, because they begin between the steps of a task, and
    /// quorate stops the work before its next step. FoundationDB's `BUGGIFY` has the same purpose (Zhou et
    /// al., SIGMOD 2021, section 4).
    ///
    /// # Cancel safety
    /// The write happens even if the future is dropped after its first poll, unless the process ends during
    /// the pause.
    pub async fn may_pause_before<T: Send + 'static>(&self, write: impl FnOnce() -> T + Send + 'static) -> T {
        let Some(host) = self.host() else {
            return write();
        };
        if !self.inner.hub.take_pause(self.true_time()) {
            return write();
        }

        // Write from a separate task, which runs after the pause even if this future has been dropped.
        self.inner.hub.send_request(Request::PauseBeforeWrite(host));
        let (sender, result) = oneshot::channel();
        self.spawn(async move {
            let _ = sender.send(write());
        });

        match result.await {
            Ok(result) => result,
            // Either the process is ending, or the write has panicked and failed the test.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits for this duration on this host's steady clock.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        self.sleep_until(self.now() + duration)
    }

    /// Waits until this host's steady clock shows `at`.
    pub fn sleep_until(&self, at: Instant) -> Sleep {
        Sleep {
            env: self.clone(),
            at,
            wait_number: None,
        }
    }

    /// Runs a future for at most `limit` on this host's steady clock. Returns `None` on timeout.
    ///
    /// The future is polled at least once, but not when the timer fires. A future that is ready without having
    /// woken its task therefore times out, instead of hiding the lost wake-up.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut sleep = self.sleep(limit);
        let mut is_first_poll = true;

        poll_fn(|cx| {
            let has_expired = Pin::new(&mut sleep).poll(cx).is_ready();
            if has_expired && !is_first_poll {
                return Poll::Ready(None);
            }
            is_first_poll = false;

            match future.as_mut().poll(cx) {
                Poll::Pending if has_expired => Poll::Ready(None),
                polled => polled.map(Some),
            }
        })
        .await
    }

    /// Runs a future concurrently, as a new task of this environment's process. The task ends with the
    /// process.
    ///
    /// # Panics
    /// If called outside a simulated task.
    pub fn spawn<F>(&self, future: F) -> Task<F::Output>
    where
        F: Future + 'static,
        F::Output: 'static,
    {
        let shared = Rc::new(RefCell::new(Join {
            state: JoinState::Running,
            waiter: None,
        }));

        let join = Rc::clone(&shared);
        let body = async move {
            let mut future = Box::pin(future);
            let output = poll_fn(|cx| {
                if matches!(join.borrow().state, JoinState::Cancelled) {
                    return Poll::Ready(None);
                }
                future.as_mut().poll(cx).map(Some)
            })
            .await;
            drop(future);

            let mut join = join.borrow_mut();
            if let Some(output) = output {
                join.state = JoinState::Done(output);
            }
            if let Some(waiter) = join.waiter.take() {
                waiter.wake();
            }
        };

        let (turn, wakeup) = self.next_task();
        let waker = Waker::from(Arc::clone(&wakeup));
        let task = Spawned {
            future: Box::pin(body),
            wakeup,
        };

        // The simulator collects the new task from the context when the current turn ends.
        let is_in_task = CURRENT.with_borrow_mut(|current| {
            let Some(context) = current else {
                return false;
            };
            context.spawned.push(NewTask { turn, task });
            true
        });
        assert!(is_in_task, "must be called from a simulated task");

        Task { shared, waker }
    }

    /// Allocates a number and a waker for a new task, and queues its first turn.
    pub(crate) fn next_task(&self) -> (Turn, Arc<Wakeup>) {
        let turn = Turn {
            owner: self.process(),
            task: self.inner.tasks.fetch_add(1, Ordering::Relaxed) + 1,
        };
        (turn, Wakeup::queued(turn, &self.inner.hub))
    }

    /// Starts a node. The config's `bind` address selects its host: `127.0.0.1:0` and all unspecified
    /// addresses mean a new host.
    ///
    /// The address of an earlier node ([`Cluster::local_addr`]) selects that node's host. The start fails
    /// with [`StartError::Bind`] unless the earlier process has ended.
    pub fn start(&self, config: Config) -> Start {
        self.start_with(config, None)
    }

    /// Starts a node as [`Env::start`] does. All its outgoing datagrams pass through `filter`.
    pub fn start_filtered(&self, config: Config, filter: PacketFilter) -> Start {
        self.start_with(config, Some(filter))
    }

    /// Returns the DNS name that resolves only to this address, such as `host-0.sim` for the first host.
    /// Returns `None` if the address belongs to no host.
    pub fn name_of(&self, addr: SocketAddr) -> Option<String> {
        host_of(addr).map(name_of)
    }

    /// Kills a node's process as soon as this task yields, without notifying other members. Has no effect on
    /// a process that has already ended.
    pub fn crash(&self, node: NodeId) {
        self.inner.hub.send_request(Request::Crash(node));
    }

    fn start_with(&self, config: Config, filter: Option<PacketFilter>) -> Start {
        Start {
            hub: Arc::clone(&self.inner.hub),
            config: Some(config),
            filter,
            result: Arc::default(),
        }
    }

    /// Returns when the first timer is due.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        lock(&self.inner.timers).waiting.keys().next().map(|&(at, _)| at)
    }

    /// Wakes all tasks whose timers are due.
    pub(crate) fn fire(&self) {
        let now = self.now();
        loop {
            let mut timers = lock(&self.inner.timers);
            let Some(first) = timers.waiting.first_entry() else {
                return;
            };
            let &(at, _) = first.key();
            if at > now {
                return;
            }

            let waker = first.remove();

            // Release the lock first, because a waker can run arbitrary code.
            drop(timers);
            waker.wake();
        }
    }
}

impl std::fmt::Display for Env {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.inner.process {
            Some(ProcessInfo { index, host, .. }) => write!(f, "process {} on host {}", index.0, host.0),
            None => f.write_str("beside all processes"),
        }
    }
}

impl std::fmt::Debug for Env {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let process = self.inner.process.map(|process| (process.index, process.host));
        f.debug_struct("Env")
            .field("process", &process)
            .finish_non_exhaustive()
    }
}

/// A future that waits until a given time. See [`Env::sleep`].
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct Sleep {
    env: Env,
    at: Instant,
    /// This wait's number in [`Timers`], assigned by the first poll that has to wait.
    wait_number: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if this.env.now() >= this.at {
            return Poll::Ready(());
        }

        let mut timers = lock(&this.env.inner.timers);
        let number = *this.wait_number.get_or_insert_with(|| {
            timers.wait_number += 1;
            timers.wait_number
        });
        timers.waiting.insert((this.at, number), cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(number) = self.wait_number {
            lock(&self.env.inner.timers).waiting.remove(&(self.at, number));
        }
    }
}

/// A future that starts a node. See [`Env::start`]. Nothing starts before the first poll.
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct Start {
    hub: Arc<Hub>,
    /// `None` once the request has been sent.
    config: Option<Config>,
    filter: Option<PacketFilter>,
    result: Arc<Mutex<StartResult>>,
}

impl Future for Start {
    type Output = Result<Cluster, StartError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if let Some(config) = this.config.take() {
            let request = StartRequest {
                config,
                filter: this.filter.take(),
                result: Arc::clone(&this.result),
            };
            this.hub.send_request(Request::Start(Box::new(request)));
        }

        let mut result = lock(&this.result);
        match result.started.take() {
            Some(started) => Poll::Ready(started),
            None => {
                result.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// A handle to a task from [`Env::spawn`]. Await it to get the task's output. Dropping it does not cancel the
/// task.
pub struct Task<T> {
    shared: Rc<RefCell<Join<T>>>,
    waker: Waker,
}

struct Join<T> {
    state: JoinState<T>,
    waiter: Option<Waker>,
}

enum JoinState<T> {
    Running,
    Cancelled,
    Done(T),
    Taken,
}

impl<T> Task<T> {
    /// Cancels the task: its future is dropped at its next turn.
    pub fn cancel(self) {
        let mut join = self.shared.borrow_mut();
        if matches!(join.state, JoinState::Running) {
            join.state = JoinState::Cancelled;
            drop(join);
            self.waker.wake_by_ref();
        }
    }

    /// Returns whether the task has finished.
    pub fn is_done(&self) -> bool {
        matches!(self.shared.borrow().state, JoinState::Done(_) | JoinState::Taken)
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> Poll<T> {
        let mut join = self.shared.borrow_mut();
        if matches!(join.state, JoinState::Done(_))
            && let JoinState::Done(output) = mem::replace(&mut join.state, JoinState::Taken)
        {
            return Poll::Ready(output);
        }

        join.waiter = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl<T> std::fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Task")
    }
}
