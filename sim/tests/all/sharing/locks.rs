//! Waiters, watches and queries leave room for a node's other lock calls, and the log says who uses it up.

use super::{
    assert_carts_answer, assert_no_line, carts, count_requests, first_line, join, network, only_line,
};
use crate::logs::{run_logged, run_logged_in};
use crate::replicas::{Replicas, run, settings};
use crate::{ms, secs};
use quorate_sim::quorate::locks::LockFilter;
use quorate_sim::quorate::{LockError, LockGuard};
use quorate_sim::{Cluster, Env, Task};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::rc::Rc;

/// A node's limit for its waiters, for its watches and for its queries.
const LIMIT: usize = 1024;

const REQUESTS_REFUSED: &str = "refusing lock requests";
const QUERIES_REFUSED: &str = "refusing lock queries";
const UPGRADE: &str = "a lock that this node holds in shared mode";

/// Acquires the locks `PREFIX/0`, `PREFIX/1` and so on.
async fn hold(node: &Cluster, prefix: &str, count: usize) -> Vec<LockGuard> {
    let acquire = |number| Env::current().spawn(node.lock(format!("{prefix}/{number}")).acquire());
    let results = join((0..count).map(acquire).collect()).await;
    results.into_iter().map(Result::unwrap).collect()
}

/// Returns the key of each waiter whose key matches a pattern.
async fn waiters(node: &Cluster, pattern: &str) -> Vec<String> {
    let rows = node
        .list_locks(LockFilter::new().key(pattern))
        .all()
        .await
        .unwrap();
    let waiting = rows.into_iter().filter(|row| row.token.is_none());
    waiting.map(|row| row.key).collect()
}

/// Waits for a lock, and releases it at once.
fn pass_through(node: &Cluster, key: &str) -> Task<Result<(), LockError>> {
    let lock = node.lock(key);
    Env::current().spawn(async move { lock.acquire().await.map(drop) })
}

#[test]
fn waiters_leave_room_for_free_locks() {
    const KEYS: usize = 16;
    const HOTTEST: usize = 124;

    run_logged(async |log| {
        let replicas = Replicas::start(2, settings()).await;
        let node = &replicas[1];
        let held = hold(&replicas[0], "hot", KEYS).await;

        let mut hogs = Vec::from_iter((0..HOTTEST).map(|_| pass_through(node, "hot/0")));
        for number in HOTTEST..LIMIT {
            hogs.push(pass_through(node, &format!("hot/{}", 1 + number % (KEYS - 1))));
        }
        replicas.env.sleep(secs(1)).await;
        assert_eq!(waiters(node, "hot/*").await.len(), LIMIT);

        // Free locks are granted, including those of shards.
        drop(hold(node, "free", 20).await);
        replicas.env.spawn(carts(node).run(count_requests));
        assert_carts_answer(&replicas[0]).await;
        assert_no_line(log, REQUESTS_REFUSED);

        // One more waiter is too many.
        let refused = pass_through(node, "hot/1").await;
        assert_eq!(refused, Err(LockError::TooManyWaiters(LIMIT as u32)));
        let warning = only_line(log, REQUESTS_REFUSED);
        assert!(warning.fields["error"].contains("limit 1024"));
        assert_eq!(warning.fields["key"], "hot/0");
        assert_eq!(warning.number("requests"), HOTTEST as u64);

        drop(held);
        for result in join(hogs).await {
            result.unwrap();
        }

        // The node can wait again.
        let held = replicas[0].lock("hot/1").acquire().await.unwrap();
        let waiter = pass_through(node, "hot/1");
        replicas.env.sleep(secs(1)).await;
        drop(held);
        waiter.await.unwrap();
    });
}

#[test]
fn elections_beyond_the_limit_still_lead() {
    const EXTRA: usize = 20;

    run_logged(async |log| {
        let replicas = Replicas::start(2, settings()).await;
        let standby = &replicas[1];
        let keys = Vec::from_iter((0..LIMIT + EXTRA).map(|number| format!("tenant/{number}")));

        let mut leaders = BTreeMap::new();
        for key in &keys {
            let leader = replicas[0].elect(key).lead(|_| pending());
            leaders.insert(key.clone(), replicas.env.spawn(leader));
        }
        replicas.env.sleep(secs(2)).await;

        let led = Rc::<RefCell<BTreeSet<String>>>::default();
        for key in &keys {
            let led = Rc::clone(&led);
            replicas.env.spawn(standby.elect(key).lead(move |lease| {
                led.borrow_mut().insert(lease.key().into());
                pending()
            }));
        }
        replicas.env.sleep(secs(2)).await;

        let queued = BTreeSet::from_iter(waiters(standby, "tenant/*").await);
        assert_eq!(queued.len(), LIMIT);
        assert!(led.borrow().is_empty());
        assert!(first_line(log, REQUESTS_REFUSED).fields["key"].starts_with("tenant/"));

        drop(hold(standby, "free", 20).await);
        replicas.env.spawn(carts(standby).run(count_requests));
        assert_carts_answer(&replicas[0]).await;

        // The candidates without a place in a queue notice by themselves that their leaders have gone.
        let crowded_out = BTreeSet::from_iter(keys.into_iter().filter(|key| !queued.contains(key)));
        for key in &crowded_out {
            leaders.remove(key).unwrap().cancel();
        }
        replicas.env.sleep(secs(2)).await;
        assert_eq!(*led.borrow(), crowded_out);
    });
}

#[test]
fn slow_shard_set_leaves_room_for_other_sets() {
    /// More than the 512 shard requests of a node.
    const SHARDS: usize = 520;
    /// More than this set's share of what the slow one leaves.
    const QUICK_SHARDS: usize = 100;

    run(async {
        let replicas = Replicas::start(2, settings()).await;
        let node = &replicas[1];

        // This stands in for a previous owner whose work takes long to stop.
        let held = hold(&replicas[0], "slow", SHARDS).await;
        replicas
            .env
            .spawn(node.shards("slow", SHARDS).run(|_, _| pending()));
        replicas.env.sleep(secs(2)).await;
        assert_eq!(waiters(node, "slow/*").await.len(), 512 * 3 / 4);

        replicas
            .env
            .spawn(node.shards("quick", QUICK_SHARDS).run(|_, _| pending()));
        replicas.env.sleep(secs(2)).await;
        assert_eq!(replicas.stats(1).await.shards_running, QUICK_SHARDS as u64);

        drop(held);
        replicas.env.sleep(secs(2)).await;
        assert_eq!(
            replicas.stats(1).await.shards_running,
            (QUICK_SHARDS + SHARDS) as u64
        );
    });
}

#[test]
fn watches_leave_room_for_planners() {
    run_logged(async |log| {
        let replicas = Replicas::start(1, settings()).await;
        let node = &replicas[0];

        let watch = |number| {
            let node = node.clone();
            let key = format!("tenant/{number}");
            replicas
                .env
                .spawn(async move { node.watch_lock(key).await.unwrap() })
        };
        let mut watches = join((0..LIMIT).map(watch).collect()).await;
        let refused = node.watch_lock("one more").await;
        assert_eq!(refused.err(), Some(LockError::TooManyRequests));

        replicas.env.spawn(carts(node).run(count_requests));
        assert_carts_answer(node).await;

        let warning = only_line(log, QUERIES_REFUSED);
        assert_eq!(warning.fields["kind"], "watches");
        assert!(warning.fields["error"].contains("limit 1024"));

        // The planner's watch does not take the room that becomes free.
        watches.pop();
        replicas.env.sleep(ms(10)).await;
        drop(node.watch_lock("one more").await.unwrap());
    });
}

#[test]
fn queries_leave_room_for_planners() {
    // The long round trip limits the number of queries that the hog can make.
    let network = || network(ms(100));
    run_logged_in(network, async |log| {
        let replicas = Replicas::start(2, settings()).await;
        let env = &replicas.env;
        let node = &replicas[1];

        // Any room that becomes free is claimed at once.
        let refusals = Rc::new(Cell::new(0));
        let read_forever = |number: usize| {
            let node = node.clone();
            let refusals = Rc::clone(&refusals);
            env.spawn(async move {
                loop {
                    if let Err(error) = node.lock_info(number.to_string()).await {
                        assert_eq!(error, LockError::TooManyRequests);
                        refusals.update(|count| count + 1);
                        node.sleep(ms(20)).await.unwrap();
                    }
                }
            })
        };
        let hogs = Vec::from_iter((0..LIMIT + 20).map(read_forever));
        env.sleep(ms(50)).await;

        env.spawn(carts(node).run(count_requests));
        let refusals_before = refusals.get();
        assert_carts_answer(node).await;
        assert!(refusals.get() > refusals_before);

        let warning = first_line(log, QUERIES_REFUSED);
        assert_eq!(warning.fields["kind"], "lists and revocations");
        assert!(warning.fields["error"].contains("limit 1024"));

        for hog in hogs {
            hog.cancel();
        }
        env.sleep(ms(10)).await;
        node.lock_info("0").await.unwrap();
    });
}

#[test]
fn nearly_full_table_names_its_largest_holder() {
    const ALMOST_FULL: &str = "the lock table is almost full";

    run_logged(async |log| {
        let replicas = Replicas::start(3, settings().max_locks(100)).await;
        let leaked = hold(&replicas[1], "leaked", 75).await;
        let _held = hold(&replicas[2], "held", 4).await;
        replicas.env.sleep(secs(5)).await;
        assert_no_line(log, ALMOST_FULL);

        // The warning comes while there is still room, and only from the coordinator.
        let _last = replicas[2].lock("last").acquire().await.unwrap();
        replicas.env.sleep(secs(30)).await;
        let warning = only_line(log, ALMOST_FULL);
        assert_eq!(warning.fields["node"], replicas[0].id().to_string());
        assert_eq!(warning.number("locks"), 80);
        assert_eq!(warning.number("max_locks"), 100);
        assert_eq!(warning.fields["largest"], replicas[1].id().to_string());
        assert_eq!(warning.fields["name"], replicas[1].config().name);
        assert_eq!(warning.number("held"), 75);

        // It is repeated each minute until the locks are released.
        replicas.env.sleep(secs(40)).await;
        assert_eq!(log.containing(ALMOST_FULL).len(), 2);
        drop(leaked);
        replicas.env.sleep(secs(70)).await;
        assert_eq!(log.containing(ALMOST_FULL).len(), 2);
    });
}

#[test]
fn request_behind_its_own_shared_lock_is_logged_once() {
    run_logged(async |log| {
        let replicas = Replicas::start(2, settings()).await;
        let node = &replicas[1];
        let reader = node.lock_shared("config").acquire().await.unwrap();
        let writer = pass_through(node, "config");

        replicas.env.sleep(secs(58)).await;
        assert_no_line(log, UPGRADE);

        replicas.env.sleep(secs(130)).await;
        let warning = only_line(log, UPGRADE);
        assert_eq!(warning.fields["key"], "config");
        assert_eq!(warning.number("token"), reader.token());
        assert!((60_000..62_000).contains(&warning.number("waited_ms")));

        drop(reader);
        writer.await.unwrap();
    });
}

#[test]
fn request_behind_other_locks_is_not_taken_for_an_upgrade() {
    run_logged(async |log| {
        let replicas = Replicas::start(2, settings()).await;
        let node = &replicas[1];

        // Waiting for an exclusive lock, or for another node's reader, is ordinary contention.
        let _exclusive = node.lock("exclusive").acquire().await.unwrap();
        let _foreign = replicas[0].lock_shared("foreign").acquire().await.unwrap();
        let mut reader = node.lock_shared("config").acquire().await.unwrap();
        let writers = ["exclusive", "foreign", "config"].map(|key| pass_through(node, key));

        // This node always has a reader, but none that stays. Their priority lets them overtake the writer.
        for _ in 0..10 {
            replicas.env.sleep(secs(15)).await;
            let next = node.lock_shared("config").priority(u8::MAX).wait(secs(1));
            reader = next.acquire().await.unwrap();
        }

        assert!(reader.is_held());
        assert!(!writers.iter().any(Task::is_done));
        assert_no_line(log, UPGRADE);
    });
}
