//! Tests of the driver with a scripted [`Io`], in virtual time.

mod entropy;
mod failures;
mod joins;
mod locks;

use super::*;
use crate::MessageError;
use crate::cluster::Cluster;
use crate::command::COMMAND_QUEUE;
use crate::error::Closed;
use crate::io::ResolveFuture;
use bytes::Bytes;
use futures_lite::future::{block_on, poll_once, zip};
use quorate_core::ClusterEvent;
use quorate_core::{Config, NodeId, Path, TransmitError, WallTime};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, Weak};
use std::task::{Wake, Waker};

const PEER: &str = "127.0.0.1:4000";

/// A way in which the socket or the resolver fails.
#[derive(Clone, Copy, Debug)]
enum Failure {
    Hang,
    Error,
}

/// State that the test and the Io share.
#[derive(Default)]
struct World {
    now: Instant,
    inbound: VecDeque<Vec<u8>>,
    receive_error: Option<io::ErrorKind>,
    receive_calls: usize,
    /// The socket is never empty, but it never has a datagram.
    spurious: bool,
    /// The socket is never empty, and receiving each datagram takes this time.
    flood: Option<Duration>,
    sleeping: Option<Instant>,
    /// Sleeping takes no time: the clock jumps to the deadline.
    jump: bool,
    /// Runs in the middle of a pass: when the driver reads the clock after it has found the socket empty.
    hook: Option<Box<dyn FnOnce() + Send>>,
    due_hook: Option<Box<dyn FnOnce() + Send>>,
    /// The process is stopped for this time before it receives a datagram.
    stopped: Duration,
    /// The last time that was read from a [`FakeClock`].
    read_at: Option<Instant>,
    send_failure: Option<Failure>,
    /// The number of bytes that the socket has accepted.
    sent_bytes: usize,
    /// The names that fail to resolve. All others have the address of [`PEER`].
    failing_names: BTreeMap<String, Failure>,
    lookups: usize,
    /// Replaces the resolver.
    resolver: Option<Arc<dyn Fn() -> ResolveFuture + Send + Sync>>,
}

#[derive(Clone, Default)]
struct FakeIo(Arc<Mutex<World>>);

impl FakeIo {
    fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap()
    }
}

/// The clock of an Io. It does not keep the Io alive.
struct FakeClock(Weak<Mutex<World>>);

impl fmt::Debug for FakeClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FakeClock")
    }
}

impl crate::runtime::SteadyClock for FakeClock {
    fn now(&self) -> Instant {
        // The last handle reads the clock when it is dropped, which may be after the driver.
        let Some(world) = self.0.upgrade() else {
            return Instant::ZERO;
        };
        let mut world = world.lock().unwrap();
        world.read_at = Some(world.now);
        world.now
    }
}

impl Io for FakeIo {
    fn now(&self) -> Instant {
        let due_hook = self.world().due_hook.take();
        if let Some(hook) = due_hook {
            hook();
        }
        self.world().now
    }

    fn clock(&self) -> Arc<dyn crate::runtime::SteadyClock> {
        Arc::new(FakeClock(Arc::downgrade(&self.0)))
    }

    fn wall(&self) -> WallTime {
        WallTime::from_unix_micros(1_700_000_000_000_000)
    }

    fn local_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 5000))
    }

    fn poll_recv(
        &mut self,
        _: &mut Context<'_>,
        sink: &mut dyn FnMut(Path, &mut [u8]),
    ) -> Poll<io::Result<()>> {
        let mut world = self.world();
        world.receive_calls += 1;

        if let Some(kind) = world.receive_error {
            return Poll::Ready(Err(kind.into()));
        }
        if let Some(cost) = world.flood {
            world.now += cost;
            world.inbound.push_back([0xff; 40].to_vec());
        }

        let Some(mut datagram) = world.inbound.pop_front() else {
            if world.spurious {
                return Poll::Ready(Ok(()));
            }
            world.due_hook = world.hook.take();
            return Poll::Pending;
        };

        let stopped = world.stopped;
        world.now += stopped;
        world.read_at = None;
        drop(world);
        sink(PEER.parse::<SocketAddr>().unwrap().into(), &mut datagram);
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, _: &mut Context<'_>, batch: &mut SendBatch) -> Poll<()> {
        let mut world = self.world();
        while let Some(run) = batch.front(usize::MAX) {
            let len = run.bytes.len();
            match world.send_failure {
                Some(Failure::Hang) => return Poll::Pending,
                Some(Failure::Error) => batch.refuse(TransmitError::Other),
                None => {
                    world.sent_bytes += len;
                    batch.advance(len);
                }
            }
        }
        Poll::Ready(())
    }

    fn poll_sleep(&mut self, _: &mut Context<'_>, until: Instant) -> Poll<()> {
        let mut world = self.world();
        world.sleeping = Some(until);
        if world.jump {
            world.now = world.now.max(until);
        }
        if world.now >= until {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn resolve(&self, host: String) -> ResolveFuture {
        let mut world = self.world();
        world.lookups += 1;

        if let Some(resolver) = world.resolver.clone() {
            drop(world);
            return resolver();
        }

        let result = match world.failing_names.get(&host) {
            Some(Failure::Hang) => return Box::pin(std::future::pending()),
            Some(Failure::Error) => Err(io::ErrorKind::NotFound.into()),
            None => Ok(vec![PEER.parse::<SocketAddr>().unwrap().ip()]),
        };
        Box::pin(std::future::ready(result))
    }
}

/// Counts its wake-ups.
#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl WakeCounter {
    fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

fn node() -> (Cluster, Driver<FakeIo>, FakeIo) {
    let io = FakeIo::default();
    let setup = Setup::new(Config::default().insecure(), [7; 32]);
    let (cluster, driver) = Driver::new(setup, io.clone()).unwrap();
    (cluster, driver, io)
}

fn pass(driver: &mut Driver<FakeIo>) -> (Poll<()>, usize) {
    let wakes = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let result = driver.pass(&mut Context::from_waker(&waker));
    (result, wakes.count())
}

/// Returns a node whose next timer is in the future. The start of a node makes further timers due at once.
fn idle_node() -> (Cluster, Driver<FakeIo>, FakeIo) {
    let (cluster, mut driver, io) = node();
    let is_idle = (0..3).any(|_| pass(&mut driver) == (Poll::Pending, 0));
    assert!(is_idle, "the driver would spin");
    io.world().receive_calls = 0;
    (cluster, driver, io)
}

#[test]
fn flood_delays_neither_timers_nor_commands() {
    let io = FakeIo::default();
    // The seed never answers, so it is dialled again and again.
    let config = Config::default().seed(PEER).insecure().fast_timings();
    let (cluster, mut driver) = Driver::new(Setup::new(config, [7; 32]), io.clone()).unwrap();
    assert!(pass(&mut driver).0.is_pending());

    io.world().flood = Some(Duration::from_micros(20));
    let mut latest = Duration::ZERO;
    for _ in 0..2000 {
        assert!(pass(&mut driver).0.is_pending());
        let due = driver.node.poll_timeout().unwrap();
        latest = latest.max(io.now().saturating_since(due));
    }
    assert!(latest < LATE / 2, "timers ran {latest:?} late");

    let mut call = pin!(cluster.stats());
    assert!(block_on(poll_once(&mut call)).is_none());
    assert!(pass(&mut driver).0.is_pending());
    assert!(block_on(poll_once(&mut call)).is_some());
}

#[test]
fn each_pass_receives_limited_datagrams() {
    let (_cluster, mut driver, io) = node();
    io.world().inbound = (0..1000).map(|_| [0xff; 40].to_vec()).collect();
    let (result, wakes) = pass(&mut driver);
    assert!(result.is_pending());
    assert!(wakes > 0, "the pass reached a limit: the task must continue");
    let left = io.world().inbound.len();
    assert!((700..1000).contains(&left), "{left} left");
    while !io.world().inbound.is_empty() {
        assert!(pass(&mut driver).0.is_pending());
    }
    // The driver continued because of the datagrams, and not because of timers.
    assert!(io.world().receive_calls <= 1000 + 16);
}

#[test]
fn socket_is_emptied_before_timers_after_gap() {
    let (_cluster, mut driver, io) = node();
    assert!(pass(&mut driver).0.is_pending());
    driver.expected = Some(io.now() + Duration::from_millis(10));
    io.world().now = Instant::from_millis(500);
    io.world().inbound = (0..5000).map(|_| [0xff; 40].to_vec()).collect();
    assert!(pass(&mut driver).0.is_pending());
    assert!(io.world().inbound.is_empty());
}

/// A leader counts a lease from the time of receipt. An earlier time would be wrong if the process was
/// stopped.
#[test]
fn datagrams_are_handled_with_time_of_receipt() {
    let (_cluster, mut driver, io) = node();
    assert!(pass(&mut driver).0.is_pending());
    io.world().stopped = Duration::from_millis(400);
    io.world().inbound.push_back([0xff; 40].to_vec());
    assert!(pass(&mut driver).0.is_pending());
    let now = io.now();
    assert_eq!(io.world().read_at, Some(now));
    assert!(now >= Instant::from_millis(400));
}

#[test]
fn driver_stops_when_socket_keeps_failing() {
    let (cluster, mut driver, io) = idle_node();
    io.world().receive_error = Some(io::ErrorKind::Other);
    assert!(pass(&mut driver).0.is_pending());
    let until = io.world().sleeping.expect("the driver sleeps");
    assert!(until <= io.now() + RECEIVE_RETRY);

    // The socket works again, so the count starts at zero.
    io.world().receive_error = None;
    io.world().now = until;
    assert!(pass(&mut driver).0.is_pending());
    assert_eq!(driver.receive_failures, 0);

    io.world().receive_error = Some(io::ErrorKind::Other);
    io.world().jump = true;
    io.world().receive_calls = 0;
    let (_, result) = block_on(zip(driver.run(), cluster.closed()));
    assert!(matches!(result, Err(DriverError::Socket(_))));
    assert_eq!(io.world().receive_calls, MAX_RECEIVE_FAILURES as usize);
    assert!(io.now() >= Instant::from_millis(20 * 498));
}

#[test]
fn waiting_calls_end_when_driver_is_dropped() {
    let (cluster, mut driver, _io) = node();
    let mut events = cluster.events();
    let topic = cluster.byte_topic("t");
    let serving = topic.serve(|bytes, _| async { Ok(bytes) });
    assert!(pass(&mut driver).0.is_pending());

    block_on(async {
        let mut status = pin!(cluster.status());
        let mut send = pin!(topic.send(NodeId::from_bytes([1; 16]), &"x".into()));
        assert!(poll_once(&mut status).await.is_none());
        assert!(poll_once(&mut send).await.is_none());

        drop(driver);
        assert_eq!(status.await, Err(Closed));
        assert_eq!(send.await, Err(MessageError::Closed));
        assert!(events.next().await.is_none());
        assert!(matches!(serving.await, Err(crate::WorkError::Aborted(_))));

        assert!(cluster.events().next().await.is_none());
        assert!(matches!(cluster.closed().await, Err(DriverError::Aborted)));
        assert_eq!(cluster.wait_for_quorum().await, Err(Closed));
        assert!(matches!(cluster.ready().await, Err(crate::ReadyError::Closed)));
        assert_eq!(topic.cast_all(&"x".into()).await, Err(MessageError::Closed));
        cluster.shutdown().await;
    });
}

#[test]
fn shutdown_ends_driver_in_bounded_time() {
    let (cluster, driver, io) = node();
    io.world().jump = true;
    let other = cluster.clone();
    block_on(zip(driver.run(), zip(cluster.shutdown(), other.shutdown())));
    let bound = cluster.config().max_leave_duration() + shutdown::LEAVE_GRACE;
    assert!(io.now() <= Instant::ZERO + bound);
    block_on(cluster.closed()).expect("the node stopped after a shutdown request");
    assert!(!cluster.has_quorum());
}

#[test]
fn node_leaves_when_last_handle_is_dropped() {
    let (cluster, driver, io) = node();
    io.world().jump = true;
    let events = cluster.events();
    let topic = cluster.byte_topic("t");

    drop(cluster);
    drop(events);
    assert!(!driver.shared.works.is_finishing());
    drop(topic);
    assert!(driver.shared.works.is_finishing());
    block_on(driver.run());
}

#[test]
fn many_commands_wake_driver_once() {
    let (cluster, mut driver, io) = node();
    let wakes = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&wakes));
    io.world().jump = false;
    assert!(driver.pass(&mut Context::from_waker(&waker)).is_pending());
    let before = wakes.count();
    for _ in 0..10 {
        assert_eq!(block_on(poll_once(cluster.refresh_seeds())), None);
    }
    assert_eq!(wakes.count() - before, 1);
    assert!(driver.pass(&mut Context::from_waker(&waker)).is_pending());
    assert_eq!(block_on(poll_once(cluster.refresh_seeds())), None);
    assert!(wakes.count() - before >= 2);
}

#[test]
fn command_beyond_the_limit_stays_only_as_long_as_its_caller() {
    let (cluster, mut driver, _io) = node();
    block_on(async {
        for _ in 0..2 * COMMAND_QUEUE {
            assert!(poll_once(pin!(cluster.status())).await.is_none());
        }
        assert_eq!(driver.commands.len(), COMMAND_QUEUE);

        let mut one_more = pin!(cluster.status());
        assert!(poll_once(&mut one_more).await.is_none());
        assert_eq!(driver.commands.len(), COMMAND_QUEUE + 1);

        let (result, wakes) = pass(&mut driver);
        assert!(
            result.is_pending() && wakes > 0,
            "only some of the commands were processed"
        );
        assert_eq!(driver.commands.len() + COMMAND_BOUND, COMMAND_QUEUE + 1);

        // The driver gets to the command without its caller being polled.
        while driver.commands.len() > 0 {
            assert!(pass(&mut driver).0.is_pending());
        }
        assert!(matches!(poll_once(&mut one_more).await, Some(Ok(_))));
    });
}

#[test]
fn call_never_reaches_node_when_cancelled_in_queue() {
    let (cluster, mut driver, _io) = node();
    block_on(async {
        let topic = cluster.byte_topic("t");
        let call = topic.request(NodeId::from_bytes([1; 16]), &"x".into());
        assert!(poll_once(pin!(call)).await.is_none());
    });
    assert_eq!(driver.commands.len(), 1);
    assert!(pass(&mut driver).0.is_pending());
    assert!(driver.messages.len() == 0 && driver.commands.len() == 0);
}

#[test]
fn handles_and_futures_can_cross_threads() {
    fn sync<T: Send + Sync + 'static>() {}
    fn send<T: Send>(_: T) {}

    sync::<Cluster>();
    sync::<crate::Events>();
    sync::<crate::Topic<Bytes, Bytes>>();

    let (cluster, driver, _io) = node();
    let topic = cluster.byte_topic("t");
    let message = Bytes::new();
    send(topic.broadcast(&message));
    send(topic.request_all(&message));
    send(topic.request_each(&message));
    send(cluster.ready());
    send(topic.serve(|bytes, _| async { Ok(bytes) }));
    send(cluster.shutdown());
    send(driver.run());
}

#[test]
fn handle_stores_no_key() {
    let key = quorate_core::SecretKey::from_bytes([9; 32]);
    let setup = Setup::new(Config::default().key(key), [7; 32]);
    let (cluster, _driver) = Driver::new(setup, FakeIo::default()).unwrap();
    assert!(matches!(cluster.config().security, quorate_core::Security::Unset));
}

#[test]
fn debug_output_of_setup_hides_secrets() {
    let config = Config::default().key(quorate_core::SecretKey::from_bytes([0xab; 32]));
    let output = format!("{:?}", Setup::new(config, [0xcd; 32]));
    assert!(!output.contains("171") && !output.contains("205"), "{output}");
}

#[test]
fn only_slow_subscriber_loses_oldest_events() {
    let (cluster, mut driver, _io) = node();
    assert!(pass(&mut driver).0.is_pending());

    let mut slow = cluster.events();
    let mut quick = cluster.events();
    let unused = cluster.events();
    drop(unused);

    let id = |i: u128| NodeId::from_bytes(i.to_be_bytes());
    let event = |i| ClusterEvent::quarantine_ended(id(i));
    block_on(async {
        for i in 0..5000 {
            driver
                .view
                .apply(&driver.node, &driver.shared, Instant::ZERO, event(i));
            assert_eq!(quick.next().await, Some(event(i)));
        }
        assert!(poll_once(quick.next()).await.is_none());

        let mut late = cluster.events();
        assert_eq!(slow.next().await, Some(ClusterEvent::Lagged(5000 - 1024)));
        for i in 5000 - 1024..5000 {
            assert_eq!(slow.next().await, Some(event(i)));
        }
        assert!(poll_once(slow.next()).await.is_none());
        assert!(poll_once(late.next()).await.is_none());

        drop(driver);
        for events in [&mut slow, &mut quick, &mut late] {
            assert_eq!(events.next().await, None);
        }
    });
}

#[test]
fn driver_pauses_when_socket_brings_no_datagrams() {
    let (cluster, mut driver, io) = idle_node();
    io.world().spurious = true;
    let (result, wakes) = pass(&mut driver);
    assert!(result.is_pending());
    assert_eq!(wakes, 0, "the driver would spin");
    let calls = io.world().receive_calls;
    assert!(calls <= RECEIVE_BOUND, "{calls}");
    let until = io.world().sleeping.expect("the driver sleeps");
    assert!(until <= io.now() + RECEIVE_RETRY);
    assert!(pass(&mut driver).0.is_pending());
    assert_eq!(io.world().receive_calls, calls);

    // Datagrams that arrive in between are received. However long this takes, it does not count as a failure.
    io.world().inbound = (0..3).map(|_| [0xff; 40].to_vec()).collect();
    io.world().now = until;
    assert!(pass(&mut driver).0.is_pending());
    assert!(io.world().inbound.is_empty());
    io.world().jump = true;
    for _ in 0..2 * MAX_RECEIVE_FAILURES {
        assert!(pass(&mut driver).0.is_pending());
    }
    drop(cluster);
}

/// Records how many references to the Io exist when it is woken.
struct RefCounter(FakeIo, AtomicUsize);

impl Wake for RefCounter {
    fn wake(self: Arc<Self>) {
        self.1.store(Arc::strong_count(&self.0.0), Ordering::SeqCst);
    }
}

#[test]
fn socket_is_closed_before_waiting_calls_end() {
    for graceful in [true, false] {
        let (cluster, mut driver, io) = node();
        io.world().jump = true;
        assert!(pass(&mut driver).0.is_pending());

        let mut closed = pin!(cluster.closed());
        let refs = Arc::new(RefCounter(io.clone(), AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&refs));
        let mut cx = Context::from_waker(&waker);

        // Other events, such as joins, wake it too. Then it waits again, as a task would.
        while closed.as_mut().poll(&mut cx).is_pending() && graceful && !driver.shutdown.has_left() {
            driver.shared.leave();
            assert!(pass(&mut driver).0.is_pending() || driver.shutdown.has_left());
        }

        drop(driver);
        assert_eq!(
            refs.1.load(Ordering::SeqCst),
            2,
            "only the test's two references remain"
        );
        assert!(closed.as_mut().poll(&mut cx).is_ready());
    }
}

#[test]
fn sleep_counts_from_its_call_even_if_the_driver_is_late() {
    let (cluster, mut driver, io) = idle_node();
    let mut sleep = pin!(cluster.sleep(Duration::from_millis(100)));
    assert_eq!(block_on(poll_once(&mut sleep)), None);

    io.world().now += Duration::from_millis(99);
    let _ = pass(&mut driver);
    assert_eq!(block_on(poll_once(&mut sleep)), None);

    io.world().now += Duration::from_millis(1);
    let _ = pass(&mut driver);
    assert_eq!(block_on(poll_once(&mut sleep)), Some(Ok(())));
}
