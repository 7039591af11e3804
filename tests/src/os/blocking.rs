//! Application code that blocks its thread while the node runs on its own.

use crate::locks::group;
use crate::{Runtime, TIMEOUT, finish, shutdown, spawn_until_dropped, wait_until_async};
use core::time::Duration;
use quorate::messages::HandlerError;
use quorate::{Cluster, Config, Entities, Inbox};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{Mutex, Notify, OwnedMutexGuard};

scenarios! {
    on [tokio]:
    shards_move_when_a_step_blocks,
    parallel_shards_go_on_beside_a_step_that_blocks,
    locks_are_kept_through_a_short_block_and_given_up_after_ten_seconds,
    node_stops_with_the_runtime_of_its_application,
}

const WATCHDOG: Duration = Duration::from_secs(3);
/// An upper bound on how long it takes for blocked work to lose its locks.
const GIVEN_UP: Duration = Duration::from_secs(60);

fn gates(node: &Cluster) -> Entities<bool, ()> {
    node.topic("gates")
        .timeout(GIVEN_UP)
        .entities()
        .shards(2)
        // A shard only moves once its last lease has expired.
        .ttl(TIMEOUT / 3)
}

#[derive(Default)]
struct Gate {
    door: Arc<Mutex<()>>,
    reached: Notify,
}

impl Gate {
    /// On each `true` request, blocks the thread until the door is unlocked.
    async fn serve(self: Arc<Self>, mut inbox: Inbox<bool, ()>) -> Result<(), HandlerError> {
        while let Some((blocks, reply)) = inbox.next().await {
            if blocks {
                self.reached.notify_one();
                // Unlike plain blocking, this hands the worker's other tasks to another thread.
                tokio::task::block_in_place(|| drop(self.door.blocking_lock()));
            }
            reply.send(());
        }
        Ok(())
    }

    /// Blocks the instance for key `a` until the result is dropped, so that a panicking test can still stop
    /// its runtime.
    async fn block(&self, rt: Runtime, caller: &Cluster) -> OwnedMutexGuard<()> {
        let door = Arc::clone(&self.door).lock_owned().await;
        let gates = gates(caller);
        rt.spawn(async move { _ = gates.request("a", &true).await });
        finish(rt, "the step", self.reached.notified()).await;
        door
    }
}

async fn is_blocked(node: &Cluster) -> bool {
    let health = node.health().await.expect("the node runs");
    assert!(!health.blocked || !health.is_serving());
    health.blocked
}

async fn wait_until_blocked(rt: Runtime, node: &Cluster) {
    let began = Instant::now();
    while !is_blocked(node).await {
        assert!(began.elapsed() < GIVEN_UP);
        rt.sleep(Duration::from_millis(100)).await;
    }
}

async fn shards_move_when_a_step_blocks(rt: Runtime) {
    let nodes = group(rt).await;
    let gate = Arc::<Gate>::default();
    nodes[0].set_watchdog_timeout(WATCHDOG);
    let own = |node| {
        let gate = Arc::clone(&gate);
        spawn_until_dropped(
            rt,
            gates(node).run(move |_, inbox| Arc::clone(&gate).serve(inbox)),
        )
    };

    let _first = own(&nodes[0]);
    let door = gate.block(rt, &nodes[2]).await;
    let _second = own(&nodes[1]);

    let list = nodes[2].list_entities(None, 1).await.expect("a valid limit");
    assert!(list.rows[0].key == "a" && list.rows[0].step.is_some(), "{list:?}");

    wait_until_blocked(rt, &nodes[0]).await;
    let shards = async || nodes[1].stats().await.expect("the node runs").shards_running;
    wait_until_async(rt, "a move", async || shards().await == 2).await;
    assert_eq!(gates(&nodes[2]).request("a", &false).await, Ok(()));

    drop(door);
    wait_until_async(rt, "health", async || !is_blocked(&nodes[0]).await).await;

    shutdown(rt, nodes).await;
}

async fn parallel_shards_go_on_beside_a_step_that_blocks(rt: Runtime) {
    let nodes = group(rt).await;
    let gate = Arc::<Gate>::default();
    nodes[0].set_watchdog_timeout(WATCHDOG);
    let hash = nodes[0].shards("hash", 2);
    assert_eq!(["a", "b", "d"].map(|key| hash.shard_of(key)), [1, 1, 0]);
    let shared = Arc::clone(&gate);
    let run = gates(&nodes[0]).run_parallel(tokio::spawn, move |_, inbox| Arc::clone(&shared).serve(inbox));
    let owner = tokio::spawn(run);
    let door = gate.block(rt, &nodes[1]).await;
    let caller = gates(&nodes[1]);
    assert_eq!(finish(rt, "a reply", caller.request("d", &false)).await, Ok(()));
    // The blocked shard restarts under a new lock, and its queued requests follow it.
    assert_eq!(caller.request("b", &false).await, Ok(()));
    assert!(is_blocked(&nodes[0]).await);
    drop(door);
    nodes[0].shutdown_within(TIMEOUT).await;
    assert_eq!(owner.await.expect("no panic"), Ok(()));
    shutdown(rt, nodes).await;
}

/// Returns a current-thread runtime, which only makes progress during `block_on`.
fn single_thread() -> tokio::runtime::Runtime {
    let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
    built.expect("a runtime")
}

fn alone() -> Config {
    Config::default()
        .locks(quorate::Locks::alone())
        .max_ttl(Duration::from_secs(3))
}

async fn locks_are_kept_through_a_short_block_and_given_up_after_ten_seconds(_: Runtime) {
    let blocked = tokio::task::spawn_blocking(|| {
        let runtime = single_thread();
        let node = runtime.block_on(quorate::start(alone())).expect("valid settings");
        let guard = runtime.block_on(node.lock("k").acquire()).expect("a free lock");
        let began = Instant::now();
        while guard.is_held() && began.elapsed() < GIVEN_UP {
            std::thread::sleep(Duration::from_millis(100));
        }
        assert!((Duration::from_secs(10)..GIVEN_UP).contains(&began.elapsed()));
        assert!(smol::block_on(is_blocked(&node)));
        drop(runtime.block_on(node.lock("k").acquire()).expect("a free lock"));
        runtime.block_on(node.shutdown());
    });
    blocked.await.expect("no panic");
}

async fn node_stops_with_the_runtime_of_its_application(rt: Runtime) {
    let started = tokio::task::spawn_blocking(|| single_thread().block_on(quorate::start(alone())));
    let node = started.await.expect("no panic").expect("valid settings");
    assert!(finish(rt, "the end of the node", node.closed()).await.is_err());
}
