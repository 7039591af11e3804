//! Every replica waits for hundreds of elections or jobs, and other locks still find room in the table.

use super::join;
use crate::fixtures::replicas::{Replicas, settings};
use crate::locks::round_trips::many_locks::run_large;
use crate::{ms, secs};
use quorate_checks::checked;
use quorate_sim::quorate::{LockError, WorkError};
use quorate_sim::{Cluster, Config, Duration, Env, Idle, Link, check};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::pending;
use std::rc::Rc;

const REPLICAS: usize = 20;
const ELECTIONS: usize = 100;

/// Returns settings whose table has room for about 70 % of all candidates.
fn small_table() -> Config {
    settings().max_lock_bytes(128_u32 << 10)
}

/// The replica that has won each election most recently.
type Leaders = Rc<RefCell<BTreeMap<usize, usize>>>;

fn campaign(replicas: &Replicas, replica: usize, leaders: &Leaders) {
    for number in 0..ELECTIONS {
        let leaders = Rc::clone(leaders);
        let election = replicas[replica].elect(format!("tenant/{number:03}/leader"));
        replicas.env.spawn(election.value("10.0.0.1:80").lead(move |_| {
            leaders.borrow_mut().insert(number, replica);
            pending()
        }));
    }
}

/// Lets the replicas campaign one after the other, so that the last ones find no room.
async fn crowd(config: Config) -> (Replicas, Leaders) {
    let replicas = Replicas::start(REPLICAS, config).await;
    let leaders = Leaders::default();
    for replica in 0..REPLICAS {
        campaign(&replicas, replica, &leaders);
        replicas.env.sleep(ms(100)).await;
    }
    replicas.env.sleep(secs(10)).await;

    assert_eq!(leaders.borrow().len(), ELECTIONS);
    let waiters = replicas[0].lock_info("tenant/000/leader").await.unwrap().waiters;
    assert!((8..REPLICAS - 5).contains(&waiters.len()), "{}", waiters.len());
    (replicas, leaders)
}

/// Returns the datagrams that the coordinator handles in a second, and the bytes that it sends.
async fn traffic(replicas: &Replicas) -> (u64, u64) {
    let before = replicas.stats(0).await;
    replicas.env.sleep(secs(12)).await;
    let after = replicas.stats(0).await;

    let received = after.datagrams_received - before.datagrams_received;
    let datagrams = after.datagrams_sent - before.datagrams_sent + received;
    (datagrams / 12, (after.bytes_sent - before.bytes_sent) / 12)
}

/// Lets five replicas ask for one lock, one after the other. Returns the order in which they got it.
async fn contend(replicas: &Replicas, gap: Duration) -> Vec<Result<usize, WorkError>> {
    let order = Rc::<RefCell<Vec<_>>>::default();
    let mut tasks = Vec::new();
    for replica in REPLICAS - 5..REPLICAS {
        let order = Rc::clone(&order);
        let lock = replicas[replica].lock("export");
        tasks.push(replicas.env.spawn(async move {
            let result = lock.run(|_| Env::current().sleep(secs(7))).await;
            order.borrow_mut().push(result.map(|()| replica));
        }));
        replicas.env.sleep(gap).await;
    }
    join(tasks).await;
    order.take()
}

#[test]
fn contended_lock_is_granted_in_order_beside_elections_that_would_fill_the_table() {
    run_large(async {
        let (replicas, _) = crowd(small_table()).await;
        let expected: Vec<_> = (REPLICAS - 5..REPLICAS).map(Ok).collect();
        assert_eq!(contend(&replicas, ms(100)).await, expected);

        // A long queue only has room for a request that would be near its front.
        let lock = replicas[REPLICAS - 1].lock("tenant/000/leader").wait(secs(10));
        assert_eq!(lock.clone().await.unwrap_err(), LockError::TableFull);
        assert_eq!(lock.priority(1).await.unwrap_err(), LockError::Timeout);
    });
}

#[test]
fn refused_candidates_and_keepalives_cost_the_coordinator_little() {
    run_large(async {
        let (replicas, _) = crowd(small_table()).await;
        let (datagrams, bytes) = traffic(&replicas).await;
        println!("{datagrams} datagrams and {bytes} bytes a second");

        // A reply for each of the 1,000 waiters would alone take 50 kB, and polling candidates thousands of datagrams.
        assert!(datagrams < 400 && bytes < 45_000, "{datagrams}, {bytes}");
    });
}

#[test]
fn refused_candidate_takes_over_within_seconds_when_the_queue_has_emptied() {
    run_large(async {
        let (replicas, leaders) = crowd(small_table()).await;
        replicas.env.sleep(secs(60)).await;

        let stop = |replica: usize| {
            let node = replicas[replica].clone();
            replicas.env.spawn(async move { node.shutdown().await })
        };
        join((0..REPLICAS - 1).map(stop).collect()).await;
        replicas.env.sleep(ms(3_500)).await;
        assert!(leaders.borrow().values().all(|&leader| leader == REPLICAS - 1));
    });
}

#[test]
fn jobs_run_once_although_most_replicas_find_no_room_in_their_queues() {
    const JOBS: usize = 150;

    run_large(async {
        let replicas = Replicas::start(REPLICAS, small_table()).await;
        let runs = Rc::<RefCell<BTreeMap<_, u32>>>::default();
        let schedule = |node: &Cluster, number: usize| {
            let runs = Rc::clone(&runs);
            let job = node.job(format!("tenant/{number}/sync")).every(secs(60));
            replicas.env.spawn(job.run(move |due, _| {
                *runs.borrow_mut().entry((due, number)).or_default() += 1;
                async {
                    Env::current().sleep(secs(20)).await;
                    Ok::<_, String>(())
                }
            }));
        };
        for replica in 0..REPLICAS {
            (0..JOBS).for_each(|number| schedule(&replicas[replica], number));
        }

        for _ in 0..180 {
            replicas.env.sleep(secs(1)).await;
            drop(replicas[3].lock("bystander").try_acquire().await.unwrap());
        }
        assert_eq!(runs.borrow().len(), 4 * JOBS);
        assert!(runs.borrow().values().all(|&count| count == 1));
    });
}

/// All checkers watch a table that is nearly full, while datagrams are lost and replicas crash or stop.
#[test]
fn nearly_full_table_keeps_its_promises_under_random_faults() {
    check(|seed| {
        let link = Link::default().delay(ms(1), ms(20)).loss(30);
        let mut sim = checked().seed(seed).link(link).build_with(|_| Idle);
        sim.block_on(async {
            let (replicas, leaders) = crowd(small_table()).await;
            let env = &replicas.env;

            // The replicas that stop are the first in the queues. The five that contend for the other lock stay.
            let faults = async {
                for replica in 0..5 {
                    env.sleep(secs(8) + ms(env.random() % 4_000)).await;
                    if env.random().is_multiple_of(2) {
                        env.crash(replicas[replica].id());
                    } else {
                        replicas[replica].shutdown().await;
                    }
                }
            };
            let (order, ()) = futures_lite::future::zip(contend(&replicas, secs(2)), faults).await;
            assert!(order.iter().all(Result::is_ok), "{order:?}");

            env.sleep(secs(25)).await;
            assert!(leaders.borrow().values().all(|&leader| leader >= 5));
        });
    });
}
