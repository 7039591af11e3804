//! Locks in a group of three nodes.

pub mod all;
pub mod cancel;
pub mod elections;
pub mod every;
pub mod guards;
pub mod once;
pub mod queries;
pub mod releases;
pub mod shards;
pub mod stopping;

use crate::{
    FaultyNode, POLL_INTERVAL, Runtime, TIMEOUT, cluster, config, finish, local_config, poll_once, shutdown,
    wait_for_members, wait_until, wait_until_async,
};
use core::pin::pin;
use core::sync::atomic::{AtomicUsize, Ordering};
use core::time::Duration;
use quorate::config::LockMode;
use quorate::{AcquireError, Closed, Cluster, Config, LockBuilder, LockError, LockGuard, Role};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

/// Lease of locks that must expire during a test. All other leases are long enough for a slow machine.
const SHORT: Duration = Duration::from_secs(2);

/// A lease that is longer than any test.
const LONG: Duration = Duration::from_secs(300);

/// Returns settings for a group of three on a slow machine. The long `bootstrap_wait` lets the group start with all
/// three voters. Without one of them, it would grant no locks for `max_ttl`, which is longer than any test.
fn group_config() -> Config {
    config()
        .local()
        .cluster_size(3)
        .max_ttl(LONG)
        .waiter_ttl(TIMEOUT)
        .tune(|tuning| {
            tuning
                .bootstrap_wait(TIMEOUT)
                .leave_wait(Duration::from_millis(200))
        })
}

fn short_lease_config() -> Config {
    group_config().lock_ttl(SHORT)
}

/// Starts three nodes, and waits until their group grants locks.
async fn group<R: Runtime>() -> Vec<Cluster> {
    group_of::<R>(group_config).await
}

async fn group_of<R: Runtime>(config: impl Fn() -> Config) -> Vec<Cluster> {
    let nodes = cluster::<R>(3, config).await;
    wait_for_locks::<R>(&nodes).await;
    nodes
}

/// Waits until all nodes can take locks. They may be ready earlier: the leader grants nothing until it knows that all
/// three voters have stored the bootstrap entry.
async fn wait_for_locks<R: Runtime>(nodes: &[Cluster]) {
    for node in nodes {
        finish::<R, _>("readiness", node.ready()).await.expect("ready");
        wait_until_async::<R>("the node's group grants locks", async || {
            node.health().await.expect("the node runs").can_lock()
        })
        .await;
    }
}

/// Starts three nodes. The first one holds the lock `k`, with a lease that is longer than any test.
pub(crate) async fn group_with_holder<R: Runtime>() -> (Vec<Cluster>, LockGuard) {
    let nodes = group::<R>().await;
    let long = nodes[0].lock("k").ttl(LONG).acquire();
    let guard = finish::<R, _>("a lock", long).await.expect("granted");
    (nodes, guard)
}

/// Starts three nodes. The last one can be cut off.
async fn group_with_faulty_node<R: Runtime>() -> (Vec<Cluster>, FaultyNode) {
    let first = crate::start::<R>(short_lease_config()).await;
    let seed = first.local_addr().to_string();
    let second = crate::start::<R>(short_lease_config().seed(seed.clone())).await;
    let third = FaultyNode::start::<R>(short_lease_config().seed(seed)).await;
    let nodes = vec![first, second, third.cluster.clone()];
    wait_for_members::<R>(&nodes).await;
    wait_for_locks::<R>(&nodes).await;
    (nodes, third)
}

pub(crate) async fn acquire<R: Runtime>(node: &Cluster, key: &str) -> LockGuard {
    finish::<R, _>("a lock", node.lock(key).acquire())
        .await
        .expect("granted")
}

/// Returns the number of holders and the number of waiters of a lock.
async fn lock_counts<R: Runtime>(node: &Cluster, key: &str) -> (usize, usize) {
    let info = finish::<R, _>("an answer", node.lock_info(key)).await;
    let info = info.expect("an answer");
    (info.holders.len(), info.waiters.len())
}

/// Waits until a lock has this number of holders and waiters.
async fn wait_for_counts<R: Runtime>(node: &Cluster, key: &str, expected: (usize, usize)) {
    wait_until_async::<R>("the expected numbers of holders and waiters", async || {
        lock_counts::<R>(node, key).await == expected
    })
    .await;
}

/// Twelve clients on three nodes take one lock in turn. It never has two holders, and the tokens rise.
pub async fn holders_take_turns_with_rising_tokens<R: Runtime>() {
    let nodes = group::<R>().await;
    let holders = Arc::new(AtomicUsize::new(0));
    let tokens = Arc::new(Mutex::new(Vec::new()));
    for client in 0..12 {
        let (node, holders, tokens) = (nodes[client % 3].clone(), holders.clone(), tokens.clone());
        R::spawn(async move {
            for _ in 0..5 {
                let guard = node.lock("one").acquire().await.expect("granted");
                assert_eq!(
                    holders.fetch_add(1, Ordering::SeqCst),
                    0,
                    "another owner holds the lock, too"
                );
                tokens.lock().unwrap().push(guard.token());
                R::sleep(Duration::from_millis(1)).await;
                holders.fetch_sub(1, Ordering::SeqCst);
                match client % 2 {
                    0 => drop(guard),
                    _ => guard.release().await.expect("held"),
                }
            }
        });
    }
    wait_until::<R>("60 turns", || tokens.lock().unwrap().len() == 60).await;
    let tokens = tokens.lock().unwrap().clone();
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    wait_for_counts::<R>(&nodes[0], "one", (0, 0)).await;
    shutdown::<R>(nodes).await;
}

/// `try_lock` fails with the token of the holder, and a wait with a limit ends in time.
pub async fn try_lock_error_names_holder<R: Runtime>() {
    let nodes = group::<R>().await;
    let held = acquire::<R>(&nodes[0], "k").await;
    for node in &nodes {
        let refused = finish::<R, _>("an answer", node.try_lock("k"))
            .await
            .expect_err("taken");
        let AcquireError::Refused(LockError::Held {
            token, waiting: 0, ..
        }) = refused
        else {
            panic!("{refused:?}");
        };
        assert_eq!(token, held.token());
    }
    let short = nodes[1].lock("k").wait(Duration::from_millis(200)).acquire();
    let error = finish::<R, _>("the end of the wait", short)
        .await
        .expect_err("held");
    assert_eq!(error, AcquireError::Refused(LockError::Timeout));
    assert!(held.is_held());
    drop(held);
    shutdown::<R>(nodes).await;
}

/// A semaphore grants up to its capacity. Readers share a lock, and a writer holds it alone.
pub async fn semaphores_and_readers_share_locks<R: Runtime>() {
    let nodes = group::<R>().await;
    let take = async |i: usize, units| {
        let lock = nodes[i].semaphore("gpu", 4).units(units);
        finish::<R, _>("an answer", lock.try_acquire()).await
    };
    let (two, one) = (
        take(0, 2).await.expect("2 of 4"),
        take(1, 1).await.expect("3 of 4"),
    );
    assert!(take(2, 2).await.is_err());
    let last = take(2, 1).await.expect("4 of 4");
    two.release().await.expect("held");
    // The release may still be in flight, so this request waits.
    let two_units = finish::<R, _>("2 of 4", nodes[1].semaphore("gpu", 4).units(2).acquire()).await;
    drop((one, last, two_units.expect("granted")));

    let mut readers = Vec::new();
    for node in &nodes {
        let reader = finish::<R, _>("a read lock", node.read("doc").acquire()).await;
        readers.push(reader.expect("granted"));
    }
    assert!(
        finish::<R, _>("an answer", nodes[0].lock("doc").try_acquire())
            .await
            .is_err()
    );
    drop(readers);
    let writer = finish::<R, _>("the write lock", nodes[1].lock("doc").acquire())
        .await
        .expect("granted");
    assert!(
        finish::<R, _>("an answer", nodes[2].read("doc").try_acquire())
            .await
            .is_err()
    );
    drop(writer);
    shutdown::<R>(nodes).await;
}

/// A node can release a lock and take it again at once. The earlier hold does not block the new request.
pub async fn released_lock_can_be_acquired_at_once<R: Runtime>() {
    let nodes = group::<R>().await;
    for node in nodes.iter().cycle().take(100) {
        let guard = finish::<R, _>("an answer", node.try_lock("k")).await;
        let guard = guard.expect("free");
        drop(guard);
        let next = finish::<R, _>("an answer", node.try_lock("k")).await;
        next.expect("free").release().await.expect("held");
    }
    shutdown::<R>(nodes).await;
}

/// Waiters get the lock in the order of their priority, then of their requests.
pub async fn waiters_are_served_by_priority<R: Runtime>() {
    let (nodes, held) = group_with_holder::<R>().await;
    let order = Arc::new(Mutex::new(Vec::new()));
    for (i, (node, priority)) in [(1, 0), (2, 5), (1, 9), (2, 5)].into_iter().enumerate() {
        let (lock, order) = (nodes[node].lock("k").ttl(LONG).priority(priority), order.clone());
        R::spawn(async move {
            let guard = lock.acquire().await.expect("granted");
            order.lock().unwrap().push((priority, i));
            guard.release().await.expect("held");
        });
        wait_for_counts::<R>(&nodes[0], "k", (1, i + 1)).await;
    }
    let info = finish::<R, _>("an answer", nodes[2].lock_info("k")).await;
    let info = info.expect("an answer");
    let queue: Vec<_> = info.waiters.iter().map(|row| row.owner.node).collect();
    assert_eq!(queue, [1, 2, 2, 1].map(|i| nodes[i].id()));
    drop(held);
    wait_until::<R>("four turns", || order.lock().unwrap().len() == 4).await;
    assert_eq!(*order.lock().unwrap(), [(9, 2), (5, 1), (5, 3), (0, 0)]);
    wait_for_counts::<R>(&nodes[0], "k", (0, 0)).await;
    shutdown::<R>(nodes).await;
}

async fn refused<R: Runtime>(lock: LockBuilder) -> LockError {
    match finish::<R, _>("an answer", lock.acquire()).await {
        Err(AcquireError::Refused(error)) => error,
        other => panic!("{other:?}"),
    }
}

/// Invalid requests are refused at once, with the reason.
pub async fn invalid_requests_are_refused<R: Runtime>() {
    let nodes = group::<R>().await;
    let node = &nodes[1];
    let max_ms = u32::try_from(LONG.as_millis()).unwrap();
    let ttl = |ttl_ms| LockError::Ttl { ttl_ms, max_ms };
    let units = |units, capacity| LockError::Units { units, capacity };
    for (lock, expected) in [
        (node.lock(""), LockError::Key { len: 0 }),
        (node.read("x".repeat(256)), LockError::Key { len: 256 }),
        (node.lock("k").ttl(Duration::from_millis(999)), ttl(999)),
        (node.lock("k").ttl(2 * LONG), ttl(2 * LONG.as_millis())),
        (node.lock("k").ttl(Duration::MAX), ttl(Duration::MAX.as_millis())),
        (node.read("k").units(5), LockError::NotDivisible),
        (node.lock("k").units(1), LockError::NotDivisible),
        (node.semaphore("k", 4).units(5), units(5, 4)),
        (node.semaphore("k", 0), units(1, 0)),
    ] {
        assert_eq!(refused::<R>(lock).await, expected);
    }
    let too_large = node.lock("k").metadata("name", "x".repeat(600));
    assert!(matches!(
        refused::<R>(too_large).await,
        LockError::Metadata { .. }
    ));
    // None of the refused requests has taken the lock, so this one is granted.
    let held = acquire::<R>(&nodes[0], "k").await;
    assert_eq!(
        refused::<R>(node.semaphore("k", 4)).await,
        LockError::OtherCapacity(u32::MAX)
    );
    drop(held);

    let seed = nodes[0].local_addr().to_string();
    let observer = crate::start::<R>(group_config().role(Role::Observer).seed(seed)).await;
    finish::<R, _>("readiness", observer.ready())
        .await
        .expect("ready");
    assert_eq!(refused::<R>(observer.lock("k")).await, LockError::Observer);
    shutdown::<R>(vec![observer]).await;
    shutdown::<R>(nodes).await;
}

/// Requests beyond `max_waiters` or `max_locks` are refused. They succeed when there is room again.
pub async fn requests_beyond_limits_are_refused<R: Runtime>() {
    let nodes = group_of::<R>(|| group_config().max_waiters(2_u32).max_locks(3_u32)).await;
    let held = acquire::<R>(&nodes[0], "a").await;
    let mut waiting = [
        pin!(nodes[1].lock("a").acquire()),
        pin!(nodes[1].lock("a").acquire()),
    ];
    for (i, wait) in waiting.iter_mut().enumerate() {
        assert!(poll_once(wait.as_mut()).await.is_pending());
        wait_for_counts::<R>(&nodes[2], "a", (1, i + 1)).await;
    }
    assert_eq!(
        refused::<R>(nodes[2].lock("a")).await,
        LockError::TooManyWaiters(2)
    );
    let others = [
        acquire::<R>(&nodes[1], "b").await,
        acquire::<R>(&nodes[2], "c").await,
    ];
    assert_eq!(refused::<R>(nodes[0].lock("d")).await, LockError::TableFull);
    drop(others);
    wait_for_counts::<R>(&nodes[0], "b", (0, 0)).await;
    drop(acquire::<R>(&nodes[0], "d").await);
    drop(held);
    for wait in waiting {
        drop(finish::<R, _>("the waiter's grant", wait).await.expect("granted"));
    }
    shutdown::<R>(nodes).await;
}

/// Without a quorum, no lock is granted, and a wait with a limit times out. A node can have 1,024 open requests.
pub async fn no_lock_is_granted_without_quorum<R: Runtime>() {
    let node = crate::start::<R>(group_config().message_timeout(Duration::from_millis(500))).await;
    let no_quorum = LockError::NoQuorum {
        answering: 1,
        needed: 2,
    };
    let short = node.lock("k").wait(Duration::from_millis(200));
    assert_eq!(refused::<R>(short).await, no_quorum);
    assert_eq!(refused::<R>(node.lock("k").wait(Duration::ZERO)).await, no_quorum);
    let result = finish::<R, _>("an answer", node.try_lock("k")).await;
    assert_eq!(result.err(), Some(AcquireError::Refused(no_quorum)));
    let no_answer = |error| matches!(error, LockError::NotOpen | LockError::Timeout);
    let info = finish::<R, _>("an answer", node.lock_info("k")).await;
    assert!(matches!(info, Err(error) if no_answer(error)), "{info:?}");

    let mut open = Vec::new();
    for _ in 0..1024 {
        let mut request = Box::pin(node.lock("k").acquire());
        assert!(poll_once(request.as_mut()).await.is_pending());
        if open.len() % 128 == 0 {
            // Waits until the driver has taken the queued requests.
            node.status().await.expect("the node runs");
        }
        open.push(request);
    }
    assert_eq!(refused::<R>(node.lock("k")).await, LockError::TooManyRequests);
    assert_eq!(node.health().await.expect("the node runs").own_waiting, 1024);
    drop(open);
    let retry = node.lock("k").wait(Duration::from_millis(200));
    assert_eq!(refused::<R>(retry).await, no_quorum);
    shutdown::<R>(vec![node]).await;
}

/// `health` shows whether a node serves and can take locks, also without a quorum, while it is cut off,
/// and for an observer.
pub async fn health_shows_whether_locks_are_available<R: Runtime>() {
    let health = async |node: &Cluster| {
        finish::<R, _>("an answer", node.health())
            .await
            .expect("the node runs")
    };
    let nodes = group::<R>().await;
    let guard = acquire::<R>(&nodes[0], "k").await;
    for node in &nodes {
        let find_leader = async {
            loop {
                let health = health(node).await;
                if health.is_serving() && health.can_lock() && health.coordinator_addr.is_some() {
                    return health;
                }
                R::sleep(POLL_INTERVAL).await;
            }
        };
        let seen = finish::<R, _>("a leader", find_leader).await;
        let leader = nodes
            .iter()
            .find(|node| Some(node.id()) == seen.coordinator)
            .expect("the leader is one of the nodes");
        assert_eq!(
            seen.coordinator_addr.map(|addr| addr.port()),
            Some(leader.local_addr().port())
        );
        assert_eq!(seen.own_held, usize::from(node.id() == nodes[0].id()), "{seen:?}");
    }
    drop(guard);

    let last = nodes[2].clone();
    for node in &nodes[..2] {
        finish::<R, _>("a shutdown", node.shutdown()).await;
    }
    wait_until_async::<R>("the loss of the group", async || !health(&last).await.can_lock()).await;
    let last_health = health(&last).await;
    assert!(
        last_health.may_lock && last_health.problem.is_some(),
        "{last_health:?}"
    );
    assert!(!last_health.is_serving(), "{last_health:?}");
    shutdown::<R>(vec![last]).await;

    // This node receives all messages, but its own ones are lost.
    let (nodes, third) = group_with_faulty_node::<R>().await;
    third.cut_off();
    let cut_off = async || !health(&third.cluster).await.can_lock();
    wait_until_async::<R>("the third node reports that it cannot lock", cut_off).await;
    third.crash::<R>().await;
    shutdown::<R>(nodes).await;

    // An observer knows from its own settings that only voters take locks.
    let alone = crate::start::<R>(group_config().role(Role::Observer)).await;
    let seen = health(&alone).await;
    assert!(!seen.may_lock && !seen.can_lock(), "{seen:?}");
    finish::<R, _>("a shutdown", alone.shutdown()).await;
    assert_eq!(alone.health().await, Err(Closed));
}

/// Without a setting for locks, lock requests name the settings that would help.
pub async fn lock_error_names_missing_setting<R: Runtime>() {
    let node = crate::start::<R>(local_config()).await;
    assert_eq!(refused::<R>(node.lock("k")).await, LockError::NotConfigured);
    shutdown::<R>(vec![node]).await;
}

/// Best-effort locks remain when the leader leaves.
pub async fn best_effort_locks_survive_leader_change<R: Runtime>() {
    // The long `heartbeat_timeout` matters here: two nodes that consider each other failed would both lead.
    let mut nodes = cluster::<R>(3, || local_config().best_effort_locks(true)).await;
    wait_for_locks::<R>(&nodes).await;
    // Each node may lead a group of its own until it meets the others.
    wait_until_async::<R>("all nodes follow one leader", async || {
        let mut leaders = BTreeSet::new();
        for node in &nodes {
            leaders.insert(node.health().await.expect("the node runs").coordinator);
        }
        leaders.len() == 1 && !leaders.contains(&None)
    })
    .await;
    let mut last = 0;
    for node in &nodes {
        let guard = acquire::<R>(node, "k").await;
        assert!(guard.token() > last, "{} after {last}", guard.token());
        last = guard.token();
        guard.release().await.expect("held");
    }
    let find_leader = async {
        loop {
            let health = nodes[0].health().await.expect("the node runs");
            assert_eq!(health.lock_mode, LockMode::BestEffort);
            let leader = nodes
                .iter()
                .position(|node| Some(node.id()) == health.coordinator);
            match leader.filter(|_| health.can_lock()) {
                Some(leader) => return leader,
                None => R::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let leader = finish::<R, _>("a leader", find_leader).await;
    let leader = nodes.remove(leader);
    let kept = acquire::<R>(&nodes[0], "kept").await;
    shutdown::<R>(vec![leader]).await;
    let next = acquire::<R>(&nodes[1], "k").await;
    assert!(next.token() > last && kept.is_held());
    let result = finish::<R, _>("an answer", nodes[1].try_lock("kept")).await;
    assert!(
        matches!(result, Err(AcquireError::Refused(LockError::Held { token, .. })) if token == kept.token()),
        "{result:?}"
    );
    kept.release().await.expect("held");
    drop(next);
    shutdown::<R>(nodes).await;
}
