//! Runs the cache in the simulator, with every kind of fault, and with a replica that falls behind.

use super::Cache;
use quorate::{ClusterEvent, Events};
use quorate_sim::{Cluster, Draw, Duration, Env, Host, Schedule, Sim, block_on, check, config};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::ready;
use std::pin::pin;
use std::rc::Rc;

const CHAOS: Duration = Duration::from_secs(60);
/// The one-way latency between a replica and the database.
const DELAY: Duration = Duration::from_millis(20);

/// The database, whose rows count their writes, and the cache of each host's latest process.
#[derive(Default)]
struct World {
    rows: RefCell<BTreeMap<u64, u64>>,
    caches: RefCell<BTreeMap<Option<Host>, Cache<u64>>>,
}

async fn fetch(env: &Env, world: &World, key: u64) -> u64 {
    env.sleep(DELAY).await;
    let row = world.rows.borrow().get(&key).copied().unwrap_or_default();
    env.sleep(DELAY).await;
    row
}

/// Reads and writes random rows until the faults end, and only reads after that.
async fn replica(cluster: Cluster, env: Env, world: Rc<World>) {
    let (cache, follow) = Cache::new(cluster);
    env.spawn(follow);
    world.caches.borrow_mut().insert(env.host(), cache.clone());

    // A service stops writing before its node leaves.
    while cache.cluster.status().await.is_ok_and(|status| !status.leaving) {
        let key = env.random() % 8;
        if env.random().is_multiple_of(10) && env.true_time().as_nanos() < CHAOS.as_nanos() as u64 {
            *world.rows.borrow_mut().entry(key).or_default() += 1;
            let cache = cache.clone();
            env.spawn(async move { cache.invalidate(key).await });
        } else {
            cache.get(key, fetch(&env, &world, key)).await;
        }
        env.sleep(DELAY).await;
    }
}

#[test]
fn no_cache_keeps_old_rows() {
    check(|seed| {
        let mut draw = Draw::default();
        draw.chaos = CHAOS;
        let world = Rc::<World>::default();
        let shared = Rc::clone(&world);
        let mut sim = Sim::builder()
            .schedule(Schedule::draw(seed, &draw))
            .program(move |cluster, env| replica(cluster, env, Rc::clone(&shared)))
            .build();

        sim.run_for(CHAOS);
        sim.heal();
        sim.run_for(Duration::from_secs(90));

        let written = world.rows.borrow();
        for (host, cache) in &*world.caches.borrow() {
            if !cache.cluster.has_quorum() {
                continue; // it has left
            }
            for (key, row) in &cache.state().rows {
                let last = written.get(key).copied().unwrap_or_default();
                if *row != last {
                    return Err(format!(
                        "{host:?} has write {row} of row {key}; the last was {last}"
                    ));
                }
            }
        }
        Ok(())
    });
}

/// Starts three nodes, and waits until they know each other.
async fn start_nodes(env: &Env) -> [Cluster; 3] {
    let first = env.start(config()).await.unwrap();
    let joining = config().seed(first.local_addr().to_string());
    let second = env.start(joining.clone()).await.unwrap();
    let third = env.start(joining).await.unwrap();

    let nodes = [first, second, third];
    while nodes.iter().any(|node| node.members().len() < 2) {
        env.sleep(DELAY).await;
    }
    nodes
}

/// Polls a future only once per [`DELAY`], as an overloaded runtime would.
async fn run_slowly(env: Env, future: impl Future) {
    let mut future = pin!(future);
    while env.timeout(Duration::ZERO, &mut future).await.is_none() {
        env.sleep(DELAY).await;
    }
}

async fn next_loss(events: &mut Events) {
    while !matches!(events.next().await.unwrap(), ClusterEvent::MessagesLost { .. }) {}
}

#[test]
fn skipped_replica_evicts_rows_that_it_cached_during_the_gap() {
    const KEY: u64 = 0;
    /// More invalidations than a sender buffers for one receiver.
    const BURST: u64 = 11_000;

    block_on(1, async {
        let env = Env::current();
        let [
            (writer, follow_writer),
            (prompt, follow_prompt),
            (slow, follow_slow),
        ] = start_nodes(&env).await.map(Cache::new);
        let mut events = slow.cluster.events();
        env.spawn(follow_writer);
        env.spawn(follow_prompt);

        // The third replica's handler stalls until the writer begins to skip it.
        for key in 1..=BURST {
            let writer = writer.clone();
            env.spawn(async move { writer.invalidate(key).await });
        }
        next_loss(&mut events).await;
        env.spawn(run_slowly(env.clone(), follow_slow));

        // It acts on that report, and caches a row while it works through its backlog.
        env.sleep(10 * DELAY).await;
        slow.get(KEY, ready("old")).await;
        prompt.get(KEY, ready("old")).await;

        writer.invalidate(KEY).await.unwrap();
        env.sleep(3 * DELAY).await;
        assert_eq!(prompt.get(KEY, ready("new")).await, "new");
        assert_eq!(slow.get(KEY, ready("new")).await, "old", "it was not skipped");

        next_loss(&mut events).await;
        env.sleep(2 * DELAY).await;
        assert_eq!(slow.get(KEY, ready("new")).await, "new");
    });
}
