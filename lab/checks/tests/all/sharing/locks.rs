//! Waiters, watches and queries leave room for a node's other lock calls, and the log says who uses it up.

use super::{assert_carts_answer, assert_no_line, carts, first_line, join, network, only_line};
use crate::fixtures::entities::count_requests;
use crate::fixtures::replicas::{Replicas, run, settings, with_replicas};
use crate::locks::round_trips::many_locks::{hold, run_large};
use crate::logs::{run_logged, run_logged_in};
use crate::{ms, secs};
use quorate_sim::quorate::locks::LockFilter;
use quorate_sim::quorate::{LockBuilder, LockError};
use quorate_sim::{Cluster, Duration, Env, Task};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::pending;
use std::rc::Rc;

/// A node's limit for its watches and for its queries.
const LIMIT: usize = 1024;

const REQUESTS_REFUSED: &str = "refusing lock requests";
const QUERIES_REFUSED: &str = "refusing lock queries";
const UPGRADE: &str = "a lock that this node holds in shared mode";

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

/// Waits for a lock, and holds it for some time.
fn hold_for(lock: LockBuilder, time: Duration) -> Task<Result<(), LockError>> {
    Env::current().spawn(async move {
        let _guard = lock.acquire().await?;
        Env::current().sleep(time).await;
        Ok(())
    })
}

/// Returns how often two tasks on a node get a lock of their own in 200 ms. Each has to wait for the other.
async fn bystander_rate(node: &Cluster) -> usize {
    let env = Env::current();
    let end = env.now() + ms(200);
    let take_turns = |_| {
        let lock = node.lock("bystander");
        env.spawn(async move {
            let mut grants = 0;
            while Env::current().now() < end {
                lock.clone().run(async |_| grants += 1).await.unwrap();
            }
            grants
        })
    };
    join((0..2).map(take_turns).collect()).await.into_iter().sum()
}

#[test]
fn burst_of_100_000_tasks_gets_its_locks() {
    let count = 100_000;
    run_large(async {
        let replicas = Replicas::start(3, settings()).await;
        let node = &replicas[1];
        let began = replicas.env.now();
        let burst = Vec::from_iter((0..count).map(|number| pass_through(node, &number.to_string())));

        // A request that does not wait overtakes the burst, and one that waits takes its turn.
        replicas.env.sleep(ms(1)).await;
        drop(node.lock("tried").try_acquire().await.unwrap());
        assert!(!burst[count - 1].is_done());
        pass_through(node, "awaited").await.unwrap();

        for result in join(burst).await {
            result.unwrap();
        }
        let round_trips = (replicas.env.now() - began).as_millis() as usize;
        assert!(round_trips <= count / 100, "{round_trips} round trips");

        replicas.env.sleep(secs(1)).await;
        assert_eq!(node.list_locks(LockFilter::new()).all().await, Ok(Vec::new()));
    });
}

#[test]
fn burst_waits_for_room_in_the_table() {
    run_large(async {
        let replicas = Replicas::start(3, settings().max_locks(1000)).await;
        let start = |number: u32| hold_for(replicas[1].lock(number.to_string()), ms(300));
        for result in join((0..5000).map(start).collect()).await {
            result.unwrap();
        }
    });
}

#[test]
fn burst_that_keeps_the_table_full_fails_without_delaying_other_locks() {
    run_large(async {
        let replicas = Replicas::start(3, settings().max_locks(1000)).await;
        let node = &replicas[1];
        let _unit = node.semaphore("existing", 2).await.unwrap();

        let start = |number: u32| hold_for(node.lock(number.to_string()), secs(60));
        let burst = Vec::from_iter((0..3000).map(start));
        for _ in 0..70 {
            replicas.env.sleep(ms(100)).await;
            let began = replicas.env.now();
            drop(node.semaphore("existing", 2).await.unwrap());
            assert!(replicas.env.now() - began < ms(10));
        }

        assert_eq!(burst.iter().filter(|task| task.is_done()).count(), 2001);
        let results = join(burst).await;
        assert!(results.contains(&Err(LockError::TableFull)));
    });
}

#[test]
fn old_waiters_that_time_out_do_not_slow_a_bystander() {
    run_large(async {
        let replicas = Replicas::start(3, settings()).await;
        let node = &replicas[1];
        let _held = hold(&replicas[0], "hot", 200).await;
        for number in 0..200 {
            let wait = secs(1) + ms(number);
            replicas
                .env
                .spawn(node.lock(format!("hot/{number}")).wait(wait).acquire());
        }

        // The waiters end long after the leader could still accept their numbers.
        for round in 0..1300 {
            let began = replicas.env.now();
            drop(hold(node, &format!("free/{round}"), 10).await);
            assert!(replicas.env.now() - began < ms(10), "round {round}");
        }
    });
}

#[test]
fn requests_during_a_failover_keep_their_order() {
    with_replicas(3, async |replicas| {
        replicas.env.crash(replicas[0].id());

        let mut requests = Vec::new();
        for _ in 0..40 {
            let lock = replicas[1].lock("ordered");
            requests.push(replicas.env.spawn(async { lock.await.unwrap().token() }));
            replicas.env.sleep(ms(1)).await;
        }
        let tokens = join(requests).await;
        assert!(tokens.is_sorted(), "{tokens:?}");
    });
}

#[test]
fn waiters_of_200_hogs_do_not_slow_a_bystander() {
    const HOGS: usize = 200;
    const TASKS_PER_HOG: usize = 100;

    run_large(async {
        let replicas = Replicas::start(3, settings()).await;
        let node = &replicas[1];

        // All links have the same delay, so the seed decides which follower's datagrams win each tie.
        let usual_rates = [bystander_rate(node).await, bystander_rate(&replicas[2]).await];
        assert!(usual_rates.iter().all(|&rate| rate >= 100), "{usual_rates:?}");

        let held = hold(&replicas[0], "hot", HOGS).await;
        let start = |number| pass_through(node, &format!("hot/{}", number % HOGS));
        let hogs = Vec::from_iter((0..HOGS * TASKS_PER_HOG).map(start));
        replicas.env.sleep(secs(1)).await;
        assert_eq!(waiters(node, "hot/*").await.len(), HOGS * 16);
        assert_eq!(node.health().await.unwrap().own_waiting, hogs.len());

        for (replica, usual_rate) in (1..).zip(usual_rates) {
            let rate = bystander_rate(&replicas[replica]).await;
            assert!(rate >= usual_rate * 9 / 10, "{rate} instead of {usual_rate}");
        }
        let attempt = node.lock("hot/0").try_acquire().await;
        assert!(matches!(attempt, Err(LockError::Held { .. })), "{attempt:?}");
        replicas.env.spawn(carts(node).run(count_requests));
        assert_carts_answer(&replicas[0]).await;

        drop(held);
        for result in join(hogs).await {
            result.unwrap();
        }
    });
}

#[test]
fn waiters_leave_room_in_the_table_for_other_replicas() {
    run(async {
        let replicas = Replicas::start(3, settings().max_lock_bytes(1 << 16)).await;
        let held = hold(&replicas[0], "hot", 200).await;

        // The queues would take four times the room that the table has.
        let mut hogs = Vec::new();
        for number in 0..200 * 20 {
            hogs.push(pass_through(&replicas[1], &format!("hot/{}", number % 200)));
            replicas.env.sleep(ms(1)).await;
        }

        assert!(bystander_rate(&replicas[2]).await >= 100);
        drop(held);
        for result in join(hogs).await {
            result.unwrap();
        }
    });
}

#[test]
fn line_keeps_its_order_through_a_crash_of_the_coordinator() {
    with_replicas(3, async |replicas| {
        let node = &replicas[1];
        let held = replicas[2].lock("hot").acquire().await.unwrap();

        let mut waiters = Vec::new();
        for priority in [0; 100].into_iter().chain([1]) {
            let lock = node.lock("hot").priority(priority);
            waiters.push(replicas.env.spawn(lock.run(async |lease| {
                Env::current().sleep(ms(10)).await;
                lease.token()
            })));
            replicas.env.sleep(ms(10)).await;
        }
        let rival = replicas[2].lock("hot").run(async |lease| lease.token());
        let rival = replicas.env.spawn(rival);

        replicas.env.crash(replicas[0].id());
        replicas.env.sleep(secs(5)).await;
        drop(held);

        let mut tokens = Vec::from_iter(join(waiters).await.into_iter().map(Result::unwrap));
        let urgent = tokens.pop().unwrap();
        assert!(urgent < tokens[0] && tokens.is_sorted(), "{urgent} {tokens:?}");
        assert!(
            rival.await.unwrap() < tokens[16],
            "the rival waits for the whole line"
        );
    });
}

/// The requests arrive faster than the lock can serve them, so each spends most of its time in the line.
#[test]
fn batch_does_not_starve_a_replica_whose_requests_time_out() {
    run_large(async {
        let replicas = Replicas::start(3, settings()).await;
        for _ in 0..1000 {
            hold_for(replicas[1].lock("hot"), ms(10));
        }

        let mut requests = Vec::new();
        for _ in 0..2000 {
            requests.push(hold_for(replicas[2].lock("hot").wait(ms(500)), ms(10)));
            replicas.env.sleep(ms(2)).await;
        }

        // The lock is granted about 180 times in the last two seconds.
        let results = join(requests).await;
        let grants = results[1000..].iter().filter(|result| result.is_ok()).count();
        assert!(grants >= 60, "{grants}");
    });
}

#[test]
fn full_queue_is_logged_with_the_most_requested_lock() {
    run_logged(async |log| {
        let replicas = Replicas::start(2, settings().max_waiters(1)).await;
        let node = &replicas[1];
        let held = hold(&replicas[0], "hot", 2).await;

        let mut waiters = Vec::from_iter((0..30).map(|_| pass_through(node, "hot/0")));
        waiters.push(pass_through(&replicas[0], "hot/1"));
        replicas.env.sleep(secs(1)).await;
        assert_no_line(log, REQUESTS_REFUSED);

        let refused = pass_through(node, "hot/1").await;
        assert_eq!(refused, Err(LockError::TooManyWaiters(1)));
        let warning = only_line(log, REQUESTS_REFUSED);
        assert!(warning.fields["error"].contains("limit 1)"));
        assert_eq!(warning.fields["key"], "hot/0");
        assert_eq!(warning.number("requests"), 30);

        drop(held);
        for result in join(waiters).await {
            result.unwrap();
        }
    });
}

#[test]
fn crowd_of_elections_leaves_room_for_locks_and_shards() {
    const ELECTIONS: usize = 1100;

    run_large(async {
        let replicas = Replicas::start(3, settings()).await;
        let usual_rate = bystander_rate(&replicas[2]).await;

        let led = Rc::<RefCell<BTreeSet<String>>>::default();
        for replica in 0..3 {
            let node = &replicas[replica];
            for number in 0..ELECTIONS {
                let led = Rc::clone(&led);
                let election = node.elect(format!("tenant/{number}"));
                replicas.env.spawn(election.lead(move |lease| {
                    led.borrow_mut().insert(lease.key().into());
                    pending()
                }));
            }
            replicas
                .env
                .spawn(node.shards("rooms", 128).run(|_, _| pending()));
            replicas.env.sleep(secs(2)).await;
        }
        replicas.env.sleep(secs(45)).await;

        assert_eq!(waiters(&replicas[0], "tenant/*").await.len(), 2 * ELECTIONS);
        let rate = bystander_rate(&replicas[2]).await;
        assert!(rate >= usual_rate * 9 / 10, "{rate} instead of {usual_rate}");
        for replica in 0..3 {
            let shards = replicas.stats(replica).await.shards_running;
            assert!((42..=43).contains(&shards), "{shards}");
        }

        // Every election has a successor in its queue.
        assert_eq!(led.take().len(), ELECTIONS);
        replicas[0].shutdown().await;
        replicas.env.sleep(secs(2)).await;
        assert_eq!(led.take().len(), ELECTIONS);
    });
}

#[test]
fn slow_shard_set_leaves_room_for_other_sets() {
    /// More than the 512 shard requests of a node.
    const SHARDS: usize = 520;
    /// More than this set's share of what the slow one leaves.
    const QUICK_SHARDS: usize = 100;

    with_replicas(2, async |replicas| {
        let node = &replicas[1];

        // This stands in for a previous owner whose work takes long to stop.
        let held = hold(&replicas[0], "shard:slow", SHARDS).await;
        replicas
            .env
            .spawn(node.shards("slow", SHARDS).run(|_, _| pending()));
        replicas.env.sleep(secs(2)).await;
        assert_eq!(waiters(node, "shard:slow/*").await.len(), 512 * 3 / 4);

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
