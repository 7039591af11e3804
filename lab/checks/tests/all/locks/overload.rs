//! Lock calls at five times the capacity of each queue, on short and long paths. Times are counted in round trips.

use super::round_trips::many_locks::hold;
use crate::fixtures::replicas::{Replicas, settings};
use crate::secs;
use bytes::Bytes;
use quorate_core::internal::DropReason;
use quorate_sim::quorate::locks::LockFilter;
use quorate_sim::{Cluster, Config, Duration, Env, Idle, Link, Sim, Task};
use std::cell::Cell;
use std::rc::Rc;

/// Five times the client's window, and the room in the leader's log.
const CROWD: usize = 5 * 1024;

/// A path between the replicas.
#[derive(Clone, Copy, Debug)]
struct Path {
    round_trip: Duration,
    /// Whether each datagram may take up to 40 % longer, so that it can be overtaken.
    has_jitter: bool,
}

impl Path {
    const fn new(millis: u64, has_jitter: bool) -> Self {
        Self {
            round_trip: Duration::from_millis(millis),
            has_jitter,
        }
    }

    fn all() -> impl Iterator<Item = Self> {
        [1, 50, 150]
            .into_iter()
            .flat_map(|millis| [false, true].map(|has_jitter| Self::new(millis, has_jitter)))
    }

    /// Runs a test on replicas of which the first is the coordinator. The checkers would be too slow.
    fn run<T>(self, replicas: usize, config: Config, test: impl AsyncFnOnce(&Replicas) -> T) -> T {
        let delay = self.round_trip / 2;
        let longest = if self.has_jitter { delay * 7 / 5 } else { delay };
        let mut sim = Sim::builder()
            .link(Link::default().delay(delay, longest))
            .build_with(|_| Idle);
        sim.block_on(async {
            let replicas = Replicas::start(replicas, config).await;
            replicas.env.sleep(secs(8)).await;
            test(&replicas).await
        })
    }

    async fn sleep(self, round_trips: u32) {
        Env::current().sleep(self.round_trip * round_trips).await;
    }

    async fn time<T>(self, call: impl Future<Output = T>) -> (T, u128) {
        let began = Env::current().now();
        let output = call.await;
        (
            output,
            (Env::current().now() - began).as_nanos() / self.round_trip.as_nanos(),
        )
    }
}

fn spawn<T: 'static>(task: impl Future<Output = T> + 'static) -> Task<T> {
    Env::current().spawn(task)
}

async fn join<T>(tasks: impl Iterator<Item = Task<T>>) -> Vec<T> {
    let mut results = Vec::new();
    for task in Vec::from_iter(tasks) {
        results.push(task.await);
    }
    results
}

/// How the requests for a busy lock give up.
#[derive(Clone, Copy, Debug)]
enum GiveUp {
    Timeout,
    /// The same, but no two requests are identical.
    TimeoutWithMetadata,
    DroppedFuture,
}

/// Requests the busy lock, and returns whether it was granted in time.
async fn request_hot(node: Cluster, number: usize, give_up: GiveUp, patience: Duration) -> bool {
    let lock = node.lock("hot");
    match give_up {
        GiveUp::Timeout => lock.wait(patience).await.is_ok(),
        GiveUp::TimeoutWithMetadata => lock
            .metadata("worker", number.to_string())
            .wait(patience)
            .await
            .is_ok(),
        GiveUp::DroppedFuture => Env::current().timeout(patience, lock.acquire()).await.is_some(),
    }
}

/// The lock can be granted once in each round trip.
#[test]
fn busy_lock_is_granted_although_most_requests_give_up() {
    for path in Path::all() {
        for give_up in [
            GiveUp::Timeout,
            GiveUp::TimeoutWithMetadata,
            GiveUp::DroppedFuture,
        ] {
            let grants = path.run(3, settings(), async |replicas| {
                let mut requests = Vec::new();
                for number in 0..1000 {
                    let node = replicas[number % 3].clone();
                    requests.push(spawn(request_hot(node, number, give_up, path.round_trip * 20)));
                    if number % 5 == 4 {
                        path.sleep(1).await;
                    }
                }
                let results = join(requests.into_iter()).await;
                results[500..].iter().filter(|&&is_granted| is_granted).count()
            });
            assert!(grants >= 60, "{grants} in 100 round trips, {path:?}, {give_up:?}");
        }
    }
}

/// A handover takes up to two round trips here, so the queue is five times as long as any request waits.
#[test]
fn busy_lock_is_granted_with_one_waiter_on_each_replica() {
    for path in Path::all() {
        let grants = path.run(20, settings(), async |replicas| {
            let grants = Rc::new(Cell::new(0));
            for replica in 0..20 {
                let node = replicas[replica].clone();
                let grants = Rc::clone(&grants);
                spawn(async move {
                    path.sleep(replica as u32 % 8).await;
                    loop {
                        let is_granted =
                            request_hot(node.clone(), 0, GiveUp::Timeout, path.round_trip * 8).await;
                        grants.set(grants.get() + usize::from(is_granted));
                    }
                });
            }
            path.sleep(200).await;
            grants.get()
        });
        assert!(grants >= 60, "{grants} in 200 round trips, {path:?}");
    }
}

#[test]
fn sole_waiter_gets_a_lock_that_becomes_free_just_in_time() {
    let path = Path::new(150, false);
    path.run(3, settings(), async |replicas| {
        let guard = replicas[0].lock("a").await.unwrap();
        let waiter = spawn(replicas[1].lock("a").wait(path.round_trip * 7).acquire());
        path.sleep(6).await;
        drop(guard);
        drop(waiter.await.unwrap());
    });
}

/// Starts tasks that keep taking and dropping free locks. Returns the number of their grants so far.
fn start_hogs(node: &Cluster, count: usize) -> Rc<Cell<usize>> {
    let grants = Rc::new(Cell::new(0));
    for hog in 0..count {
        let node = node.clone();
        let grants = Rc::clone(&grants);
        spawn(async move {
            for round in 0..u32::MAX {
                let is_granted = node
                    .lock(format!("{}/{hog}/{round}", node.id()))
                    .try_acquire()
                    .await
                    .is_ok();
                grants.set(grants.get() + usize::from(is_granted));
            }
        });
    }
    grants
}

#[test]
fn flood_keeps_the_log_busy_and_delays_no_bystander() {
    for path in Path::all() {
        for (count, hogs) in [(3, &[0][..]), (3, &[1]), (5, &[1, 2, 3])] {
            path.run(count, settings(), async |replicas| {
                let grants = Vec::from_iter(
                    hogs.iter()
                        .map(|&hog| start_hogs(&replicas[hog], CROWD / hogs.len())),
                );
                let total = || grants.iter().map(|grants| grants.get()).sum::<usize>();
                path.sleep(10).await;

                let before = total();
                let ((), round_trips) = path
                    .time(async {
                        for round in 0..4 {
                            // One is on a quiet replica, and one on a busy replica but has its own priority.
                            for (replica, limit) in [(count - 1, 4), (hogs[0], 12)] {
                                let lock = replicas[replica].lock(format!("{replica}/{round}")).priority(1);
                                let (result, round_trips) = path.time(lock.acquire()).await;
                                assert!(
                                    result.is_ok() && round_trips <= limit,
                                    "{round_trips}, {path:?}, {hogs:?}"
                                );
                            }
                        }
                    })
                    .await;

                // The log has room for 512 locks and their releases.
                let rate = (total() - before) as u128 / round_trips;
                assert!(rate >= 200, "{rate} in a round trip, {path:?}, {hogs:?}");
            });
        }
    }
}

#[test]
fn releases_keep_up_with_a_flood_in_several_lanes() {
    let path = Path::new(100, true);
    path.run(3, settings().max_locks(4000_u32), async |replicas| {
        let pass_through = |number: usize| {
            let lock = replicas[1].lock(number.to_string()).priority(number as u8 % 3);
            spawn(async move { drop(lock.await.unwrap()) })
        };
        let burst = spawn(join(Vec::from_iter((0..4 * CROWD).map(pass_through)).into_iter()));
        while !burst.is_done() {
            drop(replicas[2].lock("bystander").try_acquire().await.unwrap());
            path.sleep(2).await;
        }
    });
}

#[test]
fn watches_and_a_flood_leave_room_for_a_read() {
    let path = Path::new(150, false);
    path.run(3, settings(), async |replicas| {
        let node = &replicas[1];
        let mut watches = Vec::new();
        for number in 0..1000 {
            watches.push(node.watch_lock(number.to_string()).await.unwrap());
        }
        start_hogs(node, CROWD);

        for _ in 0..5 {
            path.sleep(7).await;
            let (info, round_trips) = path.time(node.lock_info("a")).await;
            assert!(info.is_ok() && round_trips <= 4, "{round_trips}");
        }
    });
}

#[test]
fn coordinator_drops_no_call_of_three_busy_replicas() {
    let path = Path::new(1, false);
    path.run(3, settings(), async |replicas| {
        for replica in 0..3 {
            start_hogs(&replicas[replica], CROWD);
        }
        path.sleep(50).await;
        assert_eq!(replicas.stats(0).await.dropped(DropReason::LogFull), 0);
    });
}

/// A single replica answers its own calls at once.
#[test]
fn crowd_of_attempts_succeeds_wherever_it_starts() {
    let path = Path::new(50, true);
    for (count, replica) in [(1, 0), (3, 0), (3, 1)] {
        path.run(count, settings(), async |replicas| {
            let attempt = |number: usize| spawn(replicas[replica].lock(number.to_string()).try_acquire());
            let (results, round_trips) = path.time(join((0..2 * CROWD).map(attempt))).await;
            assert!(results.iter().all(Result::is_ok));
            assert!(round_trips <= if count == 1 { 0 } else { 30 }, "{round_trips}");
        });
    }
}

#[test]
fn requests_that_arrive_one_by_one_wait_for_room_in_the_table() {
    let path = Path::new(1, false);
    path.run(3, settings().max_locks(200_u32), async |replicas| {
        let mut tasks = Vec::new();
        for number in 0..1000 {
            let lock = replicas[1].lock(number.to_string());
            tasks.push(spawn(async move {
                let _guard = lock.await.unwrap();
                Env::current().sleep(secs(2)).await;
            }));
            path.sleep(1).await;
        }

        let (_, round_trips) = path.time(join(tasks.into_iter())).await;
        assert!(round_trips < 11_000, "{round_trips}");
    });
}

#[test]
fn each_replica_finds_room_in_a_full_table() {
    for path in [Path::new(1, false), Path::new(1, true), Path::new(50, true)] {
        path.run(3, settings().max_locks(10_u32), async |replicas| {
            let pass_through = |number: usize| {
                let lock = replicas[number % 3].lock(number.to_string());
                spawn(async move {
                    let guard = lock.await;
                    Env::current().sleep(Duration::from_millis(100)).await;
                    guard.is_ok()
                })
            };
            let results = join((0..1500).map(pass_through)).await;
            assert!(results.iter().all(|&is_granted| is_granted), "{path:?}");
        });
    }
}

#[test]
fn list_of_10_000_locks_takes_40_round_trips_on_any_path() {
    for path in Path::all() {
        path.run(3, settings(), async |replicas| {
            let _held = hold(&replicas[0], "orders", 10_000).await;
            let (rows, round_trips) = path.time(replicas[1].list_locks(LockFilter::new()).all()).await;
            assert_eq!(rows.unwrap().len(), 10_000);
            assert!(round_trips <= 40, "{round_trips}, {path:?}");
        });
    }
}

#[test]
fn crowd_of_jobs_is_recorded_and_read_in_few_round_trips() {
    for (path, replica) in [
        (Path::new(1, false), 1),
        (Path::new(50, true), 1),
        (Path::new(150, false), 0),
    ] {
        path.run(3, settings(), async |replicas| {
            let node = &replicas[replica];
            let job = |number: usize| node.job(format!("tenant/{number}"));
            let run = |number| spawn(job(number).once(node.system_time(), |_| async { Ok::<_, String>(()) }));

            let (result, first) = path.time(run(0)).await;
            result.unwrap();
            let (results, all) = path.time(join((1..CROWD).map(run))).await;
            assert!(results.iter().all(Result::is_ok));

            let (last_run, one) = path.time(job(CROWD - 1).last_run()).await;
            let (jobs, list) = path.time(node.list_jobs()).await;
            assert!(last_run.unwrap().is_some() && jobs.unwrap().len() == CROWD);
            assert!(
                first <= 8 && all <= 80 && one <= 2 && list <= 40,
                "{first} {all} {one} {list}, {path:?}"
            );
        });
    }
}

#[test]
fn thousand_elections_on_each_replica_begin_in_10_round_trips() {
    for path in Path::all() {
        path.run(3, settings(), async |replicas| {
            let leaders = Rc::new(Cell::new(0));
            for number in 0..3000 {
                let election = replicas[number % 3].elect((number / 3).to_string());
                let leaders = Rc::clone(&leaders);
                spawn(async move {
                    let _leadership = election.campaign().await.unwrap();
                    leaders.set(leaders.get() + 1);
                    std::future::pending::<()>().await;
                });
            }
            path.sleep(10).await;
            assert_eq!(leaders.get(), 1000, "{path:?}");
        });
    }
}

async fn bytes_sent(replicas: &Replicas, during: impl Future<Output = ()>) -> u64 {
    let before = replicas.stats(0).await.bytes_sent;
    during.await;
    replicas.stats(0).await.bytes_sent - before
}

#[test]
fn shard_that_keeps_failing_causes_no_lists() {
    Path::new(1, false).run(5, settings(), async |replicas| {
        let env = &replicas.env;
        let attempts = Rc::new(Cell::new(0));
        let breaks_at = env.now() + secs(75);
        for replica in 0..5 {
            let attempts = Rc::clone(&attempts);
            let work = move |shard, lease: quorate_sim::quorate::Lease| {
                let attempts = Rc::clone(&attempts);
                async move {
                    if shard != 7 {
                        lease.finish_requested().await;
                        return Ok(());
                    }
                    Env::current().sleep_until(breaks_at).await;
                    attempts.set(attempts.get() + 1);
                    Err("its database is gone".into())
                }
            };
            spawn(replicas[replica].shards("set", 2000).run(work));
        }

        env.sleep(secs(40)).await;
        let list = bytes_sent(replicas, async {
            _ = replicas[1].list_locks(LockFilter::new()).all().await
        })
        .await;
        env.sleep(secs(70)).await;

        // This span includes each replica's routine list.
        attempts.set(0);
        let failing = bytes_sent(replicas, env.sleep(secs(60))).await;
        assert!(attempts.get() >= 5, "{attempts:?}");
        assert!(failing < 12 * list, "{failing} bytes, and {list} for a list");
    });
}

#[test]
fn first_request_for_a_shard_costs_the_same_with_many_shards() {
    let cost = |shards| {
        Path::new(1, false).run(3, settings(), async |replicas| {
            let rooms = |replica: usize| replicas[replica].byte_topic("rooms").entities().shards(shards);
            spawn(rooms(1).run(async |_, mut inbox| {
                while let Some((request, responder)) = inbox.next().await {
                    responder.send(request);
                }
                Ok(())
            }));

            // No lease is renewed at this time.
            replicas.env.sleep(Duration::from_millis(40_600)).await;

            let requests = async {
                for key in 0..20 {
                    rooms(2).request(&key.to_string(), &Bytes::new()).await.unwrap();
                }
            };
            bytes_sent(replicas, requests).await / 20
        })
    };
    let few = cost(128);
    let many = cost(3000);
    assert!(many < 2 * few && many < 1500, "{few} {many}");
}
