//! A lock is free once its guard and all its leases are gone. Tasks stand in for threads, which cannot be
//! stopped.

mod endings;
mod entities;
mod staying;
mod weak;

use crate::fixtures::replicas::{Replicas, run, settings};
use crate::{ms, secs};
use futures_lite::future::zip;
use quorate_sim::quorate::{ClusterEvent, JobError, Lease, LockError, LostReason};
use quorate_sim::{Cluster, Duration, Env, Instant, Task};
use std::cell::{Cell, RefCell};
use std::future::pending;
use std::ops::Range;
use std::rc::Rc;

const KEY: &str = "export";
const TTL: Duration = secs(3);

/// Counts the threads that use a resource.
#[derive(Debug, Default)]
struct Resource {
    users: Cell<u32>,
    starts: Cell<u32>,
    overlaps: Cell<u32>,
}

impl Resource {
    /// Starts a thread that keeps `lease` for `time`, and never checks it.
    fn spawn(self: &Rc<Self>, lease: impl Into<Option<Lease>>, time: Duration) -> Task<()> {
        self.starts.update(|starts| starts + 1);
        self.overlaps.update(|overlaps| overlaps + self.users.get());
        self.users.update(|users| users + 1);

        let lease = lease.into();
        let resource = Rc::clone(self);
        Env::current().spawn(async move {
            let _lease = lease;
            Env::current().sleep(time).await;
            resource.users.update(|users| users - 1);
        })
    }
}

async fn start() -> (Replicas, Rc<Resource>) {
    (Replicas::start(3, settings()).await, Rc::default())
}

/// Checks how long another replica has to wait for the lock.
async fn expect_handover(next: &Cluster, expected: Range<Duration>) {
    let began = next.now();
    let guard = next.lock(KEY).wait(secs(300)).await.unwrap();
    let waited = next.now() - began;
    assert!(
        expected.contains(&waited),
        "waited {waited:?} instead of {expected:?}"
    );
    guard.release().await.unwrap();
}

/// Starts `run` with a thread that has a clone of the lease and takes `time`, and drops its future after 1 s.
async fn cancel_run(cluster: &Cluster, resource: &Rc<Resource>, time: Duration) {
    let work = cluster
        .lock(KEY)
        .ttl(TTL)
        .run(async |lease| resource.spawn(lease.clone(), time).await);
    assert!(Env::current().timeout(secs(1), work).await.is_none());
}

#[test]
fn cancelled_run_keeps_its_lock_until_its_thread_ends() {
    run(async {
        let (replicas, resource) = start().await;
        cancel_run(&replicas[1], &resource, secs(131)).await;
        expect_handover(&replicas[2], secs(130)..secs(131)).await;

        // The warnings come after 1 s, 61 s and 121 s.
        let stats = replicas.stats(1).await;
        assert_eq!((stats.releases_overdue, stats.locks_lost), (3, 0));
    });
}

#[test]
fn run_waits_a_second_for_its_leases() {
    run(async {
        let (replicas, resource) = start().await;
        let cluster = &replicas[1];
        let detach = |time| {
            let resource = Rc::clone(&resource);
            cluster
                .lock(KEY)
                .run(async move |lease| drop(resource.spawn(lease, time)))
        };

        detach(ms(500)).await.unwrap();
        let guard = replicas[2].lock(KEY).try_acquire().await.unwrap();
        assert_eq!(resource.users.get(), 0);
        assert_eq!(replicas.stats(1).await.releases_overdue, 0);
        guard.release().await.unwrap();

        detach(secs(5)).await.unwrap();
        expect_handover(&replicas[2], ms(3900)..ms(4200)).await;
    });
}

#[test]
fn revoked_lock_is_reported_when_it_expires_under_its_guard() {
    run(async {
        let (replicas, _) = start().await;
        for (kept_for, outlived) in [(ms(500), 0), (TTL * 2, 1)] {
            let guard = replicas[1].lock(KEY).ttl(TTL).await.unwrap();
            let holder = async {
                guard.lost().await;
                replicas.env.sleep(kept_for).await;
            };
            let (revoked, ()) = zip(replicas[2].revoke(guard.token()), holder).await;
            revoked.unwrap();
            drop(guard);

            assert_eq!(replicas.stats(1).await.locks_outlived, outlived);
        }
    });
}

#[test]
fn released_guard_keeps_its_lock_until_the_lease_is_dropped_or_expires() {
    run(async {
        let (replicas, resource) = start().await;
        let mut events = replicas[1].events();

        let guard = replicas[1].lock(KEY).ttl(TTL).await.unwrap();
        resource.spawn(guard.lease(), ms(500));
        guard.release().await.unwrap();
        expect_handover(&replicas[2], ms(500)..ms(700)).await;
        assert_eq!(replicas.stats(1).await.locks_lost, 0);

        let guard = replicas[1].lock(KEY).ttl(TTL).await.unwrap();
        let parked = guard.lease();
        guard.release().await.unwrap();
        expect_handover(&replicas[2], secs(2)..TTL + ms(500)).await;

        assert_eq!(parked.check(), Err(LockError::Lost(LostReason::Expired)));
        let stats = replicas.stats(1).await;
        assert_eq!(
            (stats.releases_overdue, stats.locks_outlived, stats.locks_lost),
            (1, 1, 1)
        );

        let loss = async {
            loop {
                if let Some(ClusterEvent::LockLost { token, .. }) = events.next().await {
                    return token;
                }
            }
        };
        assert_eq!(replicas.env.timeout(secs(1), loss).await, Some(parked.token()));
    });
}

#[test]
fn forgotten_lease_is_listed_everywhere_after_a_minute_and_leaves_its_replica_ready() {
    run(async {
        let (replicas, _) = start().await;
        let env = &replicas.env;
        let blocked = async |number: usize| replicas[number].list_failures().await.leases;

        // The minute starts when the guard is dropped, and a guard that stays is never listed.
        let guards = replicas[1].lock_all([KEY, "other", "working"]).await.unwrap();
        let [forgotten, dropped_later, _in_use] = [0, 1, 2].map(|index| guards[index].lease());
        env.sleep(secs(100)).await;
        let _working = guards.into_iter().last();
        let ended_at = replicas[1].system_time();

        env.sleep(secs(59)).await;
        assert_eq!(blocked(2).await.count, 0);

        env.sleep(secs(1)).await;
        for number in 0..3 {
            assert!(blocked(number).await.first.keys().eq([KEY, "other"]));
        }
        let failure = &blocked(2).await.first[KEY];
        assert!(failure.error.contains(&forgotten.token().to_string()));
        assert!((ended_at - ms(1)..ended_at + ms(1)).contains(&failure.at));

        let health = replicas[1].health().await.unwrap();
        assert!(health.ready && health.is_serving() && health.can_lock());

        drop(dropped_later);
        assert_eq!(blocked(2).await.count, 1);

        assert_eq!(replicas[0].revoke(forgotten.token()).await, Ok(true));
        expect_handover(&replicas[2], secs(9)..secs(16)).await;
        assert_eq!(blocked(2).await.count, 0);
    });
}

#[test]
fn revocation_ends_the_wait_for_a_parked_lease() {
    run(async {
        let (replicas, _) = start().await;
        let parked = replicas[1]
            .lock(KEY)
            .ttl(TTL)
            .run(async |lease| lease)
            .await
            .unwrap();

        assert_eq!(replicas[0].revoke(parked.token()).await, Ok(true));
        expect_handover(&replicas[2], secs(1)..TTL + ms(500)).await;
        assert_eq!(replicas.stats(1).await.locks_outlived, 1);
    });
}

#[test]
fn next_holder_waits_for_a_thread_unless_the_shutdown_has_a_limit_of_zero() {
    // Each case has the shutdown's limit, the thread's time after the cancellation, and the expected wait.
    let cases = [
        (secs(0), secs(1), secs(1)..ms(1300)),
        (secs(0), secs(60), secs(1)..TTL + ms(500)),
        (secs(20), secs(9), secs(9)..ms(9300)),
        (secs(5), secs(60), secs(60)..ms(60_300)),
    ];

    for (limit, time, expected) in cases {
        run(async {
            let (replicas, resource) = start().await;
            cancel_run(&replicas[1], &resource, secs(1) + time).await;

            let leaving = replicas[1].clone();
            let shutdown = replicas
                .env
                .spawn(async move { leaving.shutdown_within(limit).await });
            expect_handover(&replicas[2], expected).await;
            assert!(replicas.env.timeout(secs(2), shutdown).await.is_some());
        });
    }
}

#[test]
fn graceful_shutdown_stops_a_guard_at_once_and_renews_for_its_thread() {
    // Each case has the thread's time, whether the guard outlives the thread, and the expected wait.
    let cases = [
        (secs(9), false, secs(9)..ms(9300)),
        (secs(9), true, secs(10)..secs(9) + TTL + ms(500)),
        (secs(60), false, secs(60)..ms(60_300)),
        (secs(60), true, secs(61)..secs(60) + TTL + ms(500)),
    ];

    for (time, keeps_guard, expected) in cases {
        run(async {
            let (replicas, resource) = start().await;
            let guard = replicas[1].lock(KEY).ttl(TTL).await.unwrap();
            resource.spawn(guard.lease(), time);

            let holder = async {
                let lost = replicas.env.timeout(ms(10), guard.lost()).await;
                assert_eq!(lost, Some(LostReason::Leaving));
                keeps_guard.then_some(guard)
            };
            let shutdown = replicas[1].shutdown_within(secs(20));
            zip(zip(holder, shutdown), expect_handover(&replicas[2], expected)).await;
        });
    }
}

#[test]
fn timed_out_job_is_reported_at_once_and_not_retried_while_its_thread_runs() {
    run(async {
        let (replicas, resource) = start().await;
        // Begin when a run is due.
        replicas.env.sleep_until(Instant::ZERO + secs(10)).await;
        for number in 0..3 {
            let resource = Rc::clone(&resource);
            let job = replicas[number]
                .job(KEY)
                .every(secs(10))
                .ttl(TTL)
                .timeout(secs(1));
            replicas.env.spawn(job.run(move |_, lease| {
                let thread = resource.spawn(lease, secs(25));
                async move {
                    thread.await;
                    Ok::<_, &str>(())
                }
            }));
        }

        let failed_and_overdue = async || {
            let mut counts = (0, 0);
            for number in 0..3 {
                let stats = replicas.stats(number).await;
                counts.0 += stats.runs_failed;
                counts.1 += stats.runs_overdue;
            }
            counts
        };

        replicas.env.sleep(ms(1500)).await;
        assert_eq!(failed_and_overdue().await, (1, 0));

        replicas.env.sleep(secs(20)).await;
        assert_eq!(failed_and_overdue().await, (1, 1));
        assert_eq!(resource.starts.get(), 1);

        replicas.env.sleep(secs(5)).await;
        assert_eq!((resource.starts.get(), resource.overlaps.get()), (2, 0));
    });
}

#[test]
fn job_times_out_when_its_short_steps_add_up() {
    // Longer than the lease, so that renewals happen meanwhile.
    const TIMEOUT: Duration = secs(5);

    run(async {
        let (replicas, _) = start().await;
        let env = &replicas.env;
        let job = replicas[1].job(KEY).ttl(TTL).timeout(TIMEOUT);
        let due = replicas[1].system_time();
        let began = Cell::new(env.now());
        let work = async |steps: u32| {
            began.set(env.now());
            for _ in 0..steps {
                env.sleep(ms(100)).await;
            }
            Ok::<_, &str>(())
        };

        let slow = job.clone().once(due, |_| work(100)).await;
        assert_eq!(slow, Err(JobError::TimedOut(TIMEOUT)));
        let took = env.now() - began.get();
        assert!((TIMEOUT..TIMEOUT + ms(100)).contains(&took), "{took:?}");

        // The retry has the whole time again.
        assert_eq!(job.once(due, |_| work(45)).await, Ok(Some(())));
    });
}

#[test]
fn run_that_succeeds_before_its_thread_ends_is_recorded_at_once() {
    run(async {
        let (replicas, resource) = start().await;
        let due = replicas[1].system_time();
        let work = async |lease| {
            resource.spawn(lease, secs(9));
            Ok::<_, &str>(())
        };

        let first = replicas[1].job(KEY).ttl(TTL).once(due, work).await;
        assert_eq!(first, Ok(Some(())));
        assert!(replicas[2].job(KEY).last_run().await.unwrap().is_some());
        assert_eq!(resource.users.get(), 1);

        assert_eq!(replicas[2].job(KEY).once(due, work).await, Ok(None));
        assert_eq!(resource.users.get(), 0);
        assert_eq!(replicas.stats(1).await.runs_finished, 1);
    });
}

#[test]
fn next_leader_waits_for_a_thread_however_long_it_takes() {
    for (time, fails) in [(secs(2), false), (secs(100), false), (secs(100), true)] {
        run(async {
            let (replicas, resource) = start().await;
            let work = move |lease| {
                resource.spawn(lease, time);
                async move { if fails { Err("failed".into()) } else { Ok(()) } }
            };
            replicas.env.spawn(replicas[1].elect(KEY).ttl(TTL).lead(work));

            replicas.env.sleep(ms(500)).await;
            expect_handover(&replicas[2], time - ms(600)..time - ms(300)).await;
        });
    }
}

#[test]
fn leases_of_a_shard_end_when_its_work_returns() {
    run(async {
        let (replicas, _) = start().await;
        let parked = Rc::new(RefCell::new(Vec::new()));
        let leases = Rc::clone(&parked);
        let work = move |_, lease| {
            leases.borrow_mut().push(lease);
            async { Ok(()) }
        };
        replicas.env.spawn(replicas[1].shards("s", 1).run(work));

        while parked.borrow().is_empty() {
            replicas.env.sleep(ms(10)).await;
        }
        assert_eq!(parked.borrow()[0].check(), Err(LockError::Released));

        // The work restarts once the lease is gone.
        replicas.env.sleep(secs(50)).await;
        assert_eq!(parked.take().len(), 1);
        replicas.env.sleep(ms(500)).await;
        assert_eq!(parked.borrow().len(), 1);
    });
}

#[test]
fn shard_moves_once_its_blocking_step_has_ended() {
    for step in [secs(8), secs(30), secs(100)] {
        run(async {
            let (replicas, _) = start().await;
            let tenants = Rc::new([(); 2].map(|()| Rc::new(Resource::default())));

            for number in 1..3 {
                let tenants = Rc::clone(&tenants);
                let work = move |shard: usize, lease: Lease| {
                    let tenant = Rc::clone(&tenants[shard]);
                    async move {
                        while !lease.should_finish() {
                            tenant.spawn(lease.clone(), step).await;
                        }
                        Ok(())
                    }
                };
                replicas.env.spawn(replicas[number].shards("s", 2).run(work));
                replicas.env.sleep(secs(2)).await;
            }

            // The move is called off while only the first replica has settled, so it can take a second step.
            replicas.env.sleep(2 * step).await;

            assert!(tenants.iter().all(|tenant| tenant.overlaps.get() == 0));
            for number in 1..3 {
                let stats = replicas.stats(number).await;
                assert_eq!((stats.shards_running, stats.locks_lost), (1, 0), "{step:?}");
            }
        });
    }
}

#[test]
fn forgotten_lease_of_one_shard_delays_no_other_shard() {
    const SHARDS: usize = 32;

    run(async {
        let (replicas, _) = start().await;
        let parked = Rc::new(RefCell::new(None));
        let first_to_move = Rc::clone(&parked);
        let work = move |_, lease: Lease| {
            let first_to_move = Rc::clone(&first_to_move);
            Env::current().spawn(async move {
                lease.ended().await;
                first_to_move.borrow_mut().get_or_insert(lease);
            });
            pending()
        };

        for number in 1..3 {
            let shards = replicas[number].shards("s", SHARDS);
            replicas.env.spawn(shards.run(work.clone()));
            replicas.env.sleep(secs(60)).await;
        }
        let running =
            async || replicas.stats(1).await.shards_running + replicas.stats(2).await.shards_running;
        assert_eq!(running().await, SHARDS as u64 - 1);
        assert_eq!(replicas.stats(1).await.shards_running, SHARDS as u64 / 2);

        let token = parked.borrow().as_ref().unwrap().token();
        assert_eq!(replicas[0].revoke(token).await, Ok(true));
        replicas.env.sleep(secs(16)).await;
        assert_eq!(running().await, SHARDS as u64);
    });
}
