//! Tests how nodes start and stop on tokio.

use core::task::{Context, Poll, Waker};
use core::time::Duration;
use quorate_driver::status::LeaveReason;
use quorate_driver::witness::{self, Witness};
use quorate_driver::{
    Cluster, ClusterEvent, Config, Lease, LockGuard, Locks, LostReason, StartError, WorkError,
};
use quorate_tokio::{start, start_with_witness};
use std::sync::{Arc, Mutex};
use tokio::runtime::Runtime;

fn config() -> Config {
    Config::default()
        .insecure()
        .bind("127.0.0.1:0")
        .fast_timings()
        .tune(|tuning| {
            tuning
                .heartbeat_timeout(Duration::from_secs(3))
                .leave_timeout(Duration::from_millis(50))
        })
}

#[tokio::test]
async fn node_starts_and_leaves() {
    let cluster = start(config()).await.unwrap();
    assert_ne!(cluster.local_addr().port(), 0);
    let other = cluster.clone();
    tokio::time::timeout(Duration::from_secs(5), async {
        tokio::join!(cluster.shutdown(), other.shutdown());
        other.closed().await.unwrap();
    })
    .await
    .unwrap();
    assert!(cluster.status().await.is_err());
}

#[tokio::test]
async fn port_is_free_when_last_handle_is_dropped() {
    let cluster = start(config()).await.unwrap();
    let addr = cluster.local_addr();
    drop(cluster);
    for _ in 0..250 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        if std::net::UdpSocket::bind(addr).is_ok() {
            return;
        }
    }
    panic!("{addr} is still in use");
}

#[tokio::test]
async fn error_names_address_when_port_is_taken() {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = socket.local_addr().unwrap();
    let error = start(config().bind(addr.to_string())).await.unwrap_err();
    assert!(matches!(&error, StartError::Bind { addr: named, .. } if *named == addr));
    assert!(
        error
            .to_string()
            .starts_with(&format!("failed to bind to {addr}: ")),
        "{error}"
    );
}

#[tokio::test]
async fn error_names_all_invalid_settings() {
    let error = start(Config::default().bind("nowhere").max_voters(0)).await;
    let text = error.unwrap_err().to_string();
    for field in ["encryption key", "bind", "max_voters"] {
        assert!(text.contains(field), "{text}");
    }
}

#[test]
fn start_returns_error_outside_tokio() {
    let mut future = Box::pin(start(config()));
    let polled = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(polled, Poll::Ready(Err(StartError::NoRuntime("tokio")))));
}

#[test]
fn node_ends_when_runtime_shuts_down() {
    let runtime = Runtime::new().unwrap();
    let cluster = runtime.block_on(start(config())).unwrap();
    runtime.shutdown_timeout(Duration::from_secs(5));
    let mut closed = Box::pin(cluster.closed());
    let polled = closed.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(polled, Poll::Ready(Err(_))));
}

/// Checks that a shutdown of this runtime ends all calls that wait for its nodes.
fn check_calls_end_with(runtime: Runtime) {
    use quorate_driver::status::DriverError;
    use quorate_driver::{Closed, MessageError, ReadyError, WorkError};

    // The calls are made on another runtime, which also runs the other node.
    let other_runtime = Runtime::new().unwrap();
    let peer = other_runtime.block_on(start(config())).unwrap();

    // One seed is the peer. The other one never answers, so that the node is not ready for a while.
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let seeded_config = config()
        .seed(peer.local_addr().to_string())
        .seed(silent.local_addr().unwrap().to_string());
    let cluster = runtime.block_on(start(seeded_config)).unwrap();

    // This node waits for a quorum that never forms.
    let quorum_config = config()
        .locks(Locks::cluster_size(5))
        .message_timeout(Duration::from_secs(600));
    let without_quorum = runtime.block_on(start(quorum_config)).unwrap();

    runtime.block_on(async {
        for _ in 0..3000 {
            if cluster.members().len() == 1 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the two nodes never connect");
    });

    let to = peer.id();
    let long = Duration::from_secs(600);
    let topic = move |node: Cluster| node.byte_topic("t").without_self().timeout(long);
    let _never_read = topic(peer.clone()).serve(|_, _| core::future::pending());

    let mut tasks = Vec::new();
    macro_rules! wait {
        ($name:literal, $clone:ident of $node:ident, $call:expr, $end:pat) => {
            let $clone = $node.clone();
            tasks.push(other_runtime.spawn(async move {
                let end = $call;
                assert!(matches!(end, $end), "{}: {end:?}", $name);
            }));
        };
    }

    for _ in 0..50 {
        wait!("request", node of cluster, topic(node).request(to, &"?".into()).await, Err(MessageError::Closed));
    }
    wait!("request_all", node of cluster, {
        let answers = topic(node).request_all(&"?".into()).await;
        answers.and_then(|answers| answers[0].result.clone())
    }, Err(MessageError::Closed));
    wait!("broadcast", node of without_quorum, topic(node).broadcast(&"!".into()).await, Err(MessageError::Closed));
    wait!("quorum", node of without_quorum, node.wait_for_quorum().await, Err(Closed));
    wait!("ready", node of cluster, loop {
        // The node may become ready before its runtime is shut down.
        let end = node.ready().await;
        if end.is_err() {
            break end;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }, Err(ReadyError::Closed));
    wait!("serve", node of cluster, topic(node).serve(|bytes, _| async { Ok(bytes) }).await, Err(WorkError::Aborted(_)));
    wait!("lead", node of without_quorum, node.elect("e").lead(async |_| Ok(())).await, Err(WorkError::Aborted(_)));
    wait!("job", node of without_quorum, node.job("j").every(long).run(async |_, _| Ok::<_, &str>(())).await, Err(WorkError::Aborted(_)));
    wait!("shards", node of without_quorum, node.shards("s", 1).run(async |_, _| Ok(())).await, Err(WorkError::Aborted(_)));
    wait!("events", node of cluster, {
        let mut events = node.events();
        while events.next().await.is_some() {}
    }, ());
    wait!("closed", node of cluster, node.closed().await, Err(DriverError::Aborted));

    // These calls race with the shutdown, and may wait for room in the command queue.
    for _ in 0..4 {
        wait!("status", node of cluster, loop {
            let end = node.status().await;
            if end.is_err() {
                break end;
            }
        }, Err(Closed));
    }

    std::thread::sleep(Duration::from_millis(200));
    assert!(
        tasks.iter().all(|task| !task.is_finished()),
        "a task ended too early"
    );

    runtime.shutdown_background();
    other_runtime.block_on(async {
        for task in tasks {
            tokio::time::timeout(Duration::from_secs(30), task)
                .await
                .expect("the task ends")
                .unwrap();
        }
        assert!(matches!(cluster.closed().await, Err(DriverError::Aborted)));
        cluster.shutdown().await;
        assert!(topic(cluster).send(to, &"!".into()).await.is_err());
        peer.shutdown().await;
    });
}

#[test]
fn pending_calls_end_when_runtime_shuts_down() {
    check_calls_end_with(Runtime::new().unwrap());
}

#[test]
fn pending_calls_end_when_idle_runtime_shuts_down() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    check_calls_end_with(builder.enable_all().build().unwrap());
}

#[test]
fn guard_is_lost_when_runtime_shuts_down() {
    use quorate_driver::{LockError, LostReason};

    let runtime = Runtime::new().unwrap();
    let guard = runtime.block_on(async {
        let cluster = start(Config::default().locks(Locks::alone())).await.unwrap();
        let acquire = cluster.lock("k").acquire();
        let guard = tokio::time::timeout(Duration::from_secs(30), acquire).await;
        guard.expect("soon").unwrap()
    });
    assert!(guard.is_held());
    runtime.shutdown_timeout(Duration::from_secs(5));
    assert_eq!(guard.check(), Err(LockError::Lost(LostReason::Leaving)));
    drop(guard);
}

/// A witness that stays readable after its node has stopped.
#[derive(Clone)]
struct SharedRecord(Arc<Mutex<String>>);

impl SharedRecord {
    fn released() -> Self {
        Self(Arc::new(Mutex::new(witness::RELEASED.to_owned())))
    }

    /// Returns whether the next node could grant locks without a wait.
    fn is_released(&self) -> bool {
        self.0.lock().unwrap().contains(" hold_ms=0 ")
    }
}

impl Witness for SharedRecord {
    async fn read(&self) -> Result<Option<String>, witness::Error> {
        Ok(Some(self.0.lock().unwrap().clone()))
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, witness::Error> {
        let mut record = self.0.lock().unwrap();
        let is_current = old == Some(record.as_str());
        if is_current {
            new.clone_into(&mut record);
        }
        Ok(is_current)
    }
}

/// Starts a node on a new runtime, and takes a lock.
fn start_holder(record: &SharedRecord) -> (Runtime, Cluster, LockGuard) {
    let runtime = Runtime::new().unwrap();
    let cluster = runtime
        .block_on(start_with_witness(config(), record.clone()))
        .unwrap();
    let acquire = cluster.lock("k").wait(Duration::from_secs(30)).acquire();
    let guard = runtime.block_on(acquire).unwrap();
    assert!(!record.is_released());
    (runtime, cluster, guard)
}

#[test]
fn node_without_locks_leaves_when_runtime_shuts_down() {
    // The node has only 1 s to leave, which a busy machine may not give it every time.
    let has_left = (0..5).any(|_| {
        let record = SharedRecord::released();
        let (runtime, _cluster, guard) = start_holder(&record);
        drop(guard);
        drop(runtime);
        record.is_released()
    });
    assert!(has_left);
}

#[test]
fn lock_is_left_to_expire_when_runtime_shuts_down() {
    let record = SharedRecord::released();
    let (runtime, _cluster, guard) = start_holder(&record);

    // Blocking work outlives the runtime's tasks. This work drops its guard as soon as it is told to stop,
    // so a node that had started to leave would go on to release the record.
    runtime.spawn_blocking(move || {
        while guard.is_held() && !guard.should_finish() {
            std::thread::sleep(Duration::from_millis(1));
        }
    });

    drop(runtime);
    assert!(!record.is_released());
}

#[test]
fn lock_is_renewed_for_a_thread_that_outlasts_the_shutdown_or_the_runtime() {
    for calls_shutdown in [false, true] {
        let record = SharedRecord::released();
        let (runtime, cluster, guard) = start_holder(&record);
        let ttl = Duration::from_secs(5);
        runtime.block_on(guard.set_ttl(ttl)).unwrap();
        let lease = guard.lease();
        drop(guard);

        if calls_shutdown {
            runtime.block_on(cluster.shutdown());
        }
        drop(runtime);

        // Only a renewal makes the remaining time grow.
        let mut before = lease.remaining();
        wait_until(|| std::mem::replace(&mut before, lease.remaining()) + ttl / 10 < before);
        assert!(!lease.is_held() && !record.is_released());

        drop(lease);
        wait_until(|| record.is_released());
    }
}

/// Only a blocking step can see a loss and still return, because the next poll would drop the work.
#[test]
fn run_that_a_weak_lease_has_told_to_stop_is_interrupted() {
    let (runtime, cluster, _guard) = start_holder(&SharedRecord::released());
    let work = async |lease: Lease| {
        let weak = lease.weak();
        let revoker = cluster.clone();
        runtime.spawn(async move { revoker.revoke(lease.token()).await });

        wait_until(|| !weak.is_held());
        Ok::<_, String>(())
    };

    let result = runtime.block_on(cluster.job("job").once(cluster.system_time(), work));
    assert_eq!(result, Err(WorkError::Lost(LostReason::Revoked).into()));
}

fn wait_until(mut condition: impl FnMut() -> bool) {
    let began = std::time::Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(60));
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Nodes that left one after the other would wait for those that hold a lock, which stop at once.
#[test]
fn test_nodes_do_not_leave_when_runtime_shuts_down() {
    let runtime = Runtime::new().unwrap();
    let nodes = quorate_tokio::start_test_nodes(Config::default(), 3);
    let nodes = runtime.block_on(nodes).unwrap();
    let events: Vec<_> = nodes.iter().map(Cluster::events).collect();
    drop(runtime);

    Runtime::new().unwrap().block_on(async {
        for mut events in events {
            while let Some(event) = events.next().await {
                if let ClusterEvent::MemberLeft { reason, .. } = event {
                    assert_ne!(reason, LeaveReason::Left);
                }
            }
        }
    });
}

/// `max_ttl` is longer than the time limit, so a node that waited for earlier leases would fail the test.
#[tokio::test]
async fn first_lock_needs_no_wait_when_node_is_alone_or_for_tests() {
    let config = || Config::default().max_ttl(Duration::from_secs(300));
    let alone = vec![start(config().locks(Locks::alone())).await.unwrap()];
    assert!(alone[0].local_addr().ip().is_loopback());
    let three = quorate_tokio::start_test_nodes(config(), 3).await.unwrap();
    for nodes in [alone, three] {
        let mut last = 0;
        for node in &nodes {
            assert_eq!(node.members().len(), nodes.len() - 1);
            let guard = node.lock("k").wait(Duration::from_secs(30)).await.unwrap();
            assert!(guard.token() > last);
            last = guard.token();
        }
    }
    let seeded = start(config().locks(Locks::alone()).seed("127.0.0.1:5000")).await;
    assert!(seeded.unwrap_err().to_string().contains("seeds"));
}
