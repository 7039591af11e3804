//! Runs the cache in the simulator, with every kind of fault.

use super::Cache;
use quorate_sim::{Cluster, Draw, Duration, Env, Host, Schedule, Sim, check};
use std::cell::RefCell;
use std::collections::BTreeMap;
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

    // A service writes nothing after its node has left.
    while cache.cluster.stats().await.is_ok() {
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
        let draw = Draw {
            chaos: CHAOS,
            ..Draw::default()
        };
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
