//! What a plain `shutdown` waits for: the saves of entities and shards, and nothing else.

use crate::fixtures::entities::acknowledge_requests;
use crate::fixtures::replicas::with_replicas;
use crate::{ms, secs};
use bytes::Bytes;
use futures_lite::future::zip;
use quorate_sim::quorate::messages::HandlerError;
use quorate_sim::quorate::{Inbox, Lease, LostReason, WorkError};
use quorate_sim::{Cluster, Duration, Env, Task};
use std::cell::Cell;
use std::future::pending;
use std::ops::Range;
use std::rc::Rc;

const VISITS: u32 = 100;
const PAGES: u32 = 10;
/// The time that a healthy replica needs to leave.
const LEAVING: Duration = secs(1);

/// Entities that count their visits, and save the count only after their loop.
struct Pages {
    saved: Rc<Cell<u32>>,
    owner: Task<Result<(), WorkError>>,
}

impl Pages {
    /// Runs the entities on `cluster` and visits them. Each awaits `save` before it stores its count.
    async fn visit<F>(cluster: &Cluster, save: impl Fn(String) -> F + Clone + 'static) -> Self
    where
        F: Future<Output = Result<(), HandlerError>> + 'static,
    {
        let pages = cluster.byte_topic("pages").entities();
        let saved = Rc::new(Cell::new(0));
        let store = Rc::clone(&saved);

        let page = move |key: String, mut inbox: Inbox<Bytes, Bytes>| {
            let store = Rc::clone(&store);
            let save = save.clone();
            async move {
                let visits = acknowledge_requests(&mut inbox).await;
                save(key).await?;
                store.update(|saved| saved + visits);
                Ok(())
            }
        };
        let owner = Env::current().spawn(pages.clone().run(page));

        for visit in 0..VISITS {
            let key = (visit % PAGES).to_string();
            pages.request(&key, &Bytes::new()).await.unwrap();
        }
        Self { saved, owner }
    }
}

async fn take(time: Duration) -> Result<(), HandlerError> {
    Env::current().sleep(time).await;
    Ok(())
}

async fn expect_duration(expected: Range<Duration>, future: impl Future) {
    let env = Env::current();
    let began = env.now();
    future.await;

    let took = env.now() - began;
    assert!(expected.contains(&took), "took {took:?} instead of {expected:?}");
}

#[test]
fn shutdown_lets_entities_save() {
    // The replica is alone, the coordinator, or another voter.
    for (count, number) in [(1, 0), (3, 0), (3, 1)] {
        with_replicas(count, async |replicas| {
            let pages = Pages::visit(&replicas[number], |_| take(ms(5))).await;

            expect_duration(ms(5)..LEAVING, replicas[number].shutdown()).await;
            assert_eq!(pages.saved.get(), VISITS);
            assert_eq!(pages.owner.await, Ok(()));
        });
    }
}

#[test]
fn slow_saves_of_all_shards_get_the_whole_time() {
    with_replicas(2, async |replicas| {
        let pages = Pages::visit(&replicas[0], |_| take(secs(9))).await;

        expect_duration(secs(9)..secs(9) + LEAVING, replicas[0].shutdown()).await;
        assert_eq!(pages.saved.get(), VISITS);
    });
}

#[test]
fn entities_save_when_all_replicas_stop_at_once() {
    with_replicas(3, async |replicas| {
        let pages = Pages::visit(&replicas[1], |_| take(secs(2))).await;

        let others = zip(replicas[0].shutdown(), replicas[2].shutdown());
        zip(replicas[1].shutdown(), others).await;
        assert_eq!(pages.saved.get(), VISITS);
    });
}

#[test]
fn shutdown_within_zero_drops_entities_even_while_they_save() {
    for is_saving in [false, true] {
        with_replicas(3, async |replicas| {
            let pages = Pages::visit(&replicas[1], |_| take(secs(3))).await;

            if is_saving {
                assert!(
                    replicas
                        .env
                        .timeout(secs(1), replicas[1].shutdown())
                        .await
                        .is_none()
                );
            }
            expect_duration(secs(0)..LEAVING, replicas[1].shutdown_within(Duration::ZERO)).await;
            assert_eq!(pages.saved.get(), 0);
        });
    }
}

#[test]
fn save_that_hangs_costs_ten_seconds_and_no_other_save() {
    with_replicas(3, async |replicas| {
        let save = |key: String| take(if key == "0" { secs(600) } else { secs(4) });
        let pages = Pages::visit(&replicas[1], save).await;

        // A second call does not extend the limit.
        let again = async {
            replicas.env.sleep(secs(5)).await;
            replicas[1].shutdown().await;
        };
        expect_duration(secs(10)..secs(10) + LEAVING, zip(replicas[1].shutdown(), again)).await;
        assert_eq!(pages.saved.get(), VISITS - VISITS / PAGES);
    });
}

#[test]
fn shutdown_waits_only_for_shards_that_ask_for_time() {
    const SAVE: Duration = secs(4);

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Habit {
        IgnoresCue,
        WatchesCue,
        OpensInbox,
    }

    // Each case has what the work does, its `finish_within`, and whether it gets to save.
    let cases = [
        (Habit::IgnoresCue, None, false),
        (Habit::IgnoresCue, Some(secs(1)), true),
        (Habit::WatchesCue, None, true),
        (Habit::WatchesCue, Some(Duration::ZERO), false),
        (Habit::OpensInbox, None, true),
        (Habit::OpensInbox, Some(Duration::ZERO), true),
    ];

    for (habit, limit, saves) in cases {
        with_replicas(3, async |replicas| {
            let cluster = &replicas[1];
            let mut shards = cluster.shards("shards", 1).ttl(secs(3));
            if let Some(limit) = limit {
                shards = shards.finish_within(limit);
            }

            let has_saved = &Cell::new(false);
            let work = shards.run(|_, lease: Lease| async move {
                let _inbox =
                    (habit == Habit::OpensInbox).then(|| cluster.byte_topic("requests").inbox(&lease));
                if habit == Habit::WatchesCue {
                    lease.finish_requested().await;
                } else {
                    cluster.leaving().await;
                }
                take(SAVE).await?;
                has_saved.set(lease.is_held());
                Ok(())
            });
            let stop = async {
                replicas.env.sleep(secs(5)).await;
                let wait = if saves { SAVE } else { Duration::ZERO };
                expect_duration(wait..wait + LEAVING, cluster.shutdown()).await;
            };

            assert_eq!(zip(work, stop).await.0, Ok(()));
            assert_eq!(has_saved.get(), saves, "{habit:?}, {limit:?}");
        });
    }
}

#[test]
fn shutdown_does_not_wait_for_a_shard_that_has_ended() {
    with_replicas(3, async |replicas| {
        let pages = Pages::visit(&replicas[1], |_| take(secs(3))).await;
        pages.owner.cancel();
        replicas.env.sleep(ms(100)).await;

        expect_duration(secs(0)..LEAVING, replicas[1].shutdown()).await;
    });
}

#[test]
fn other_work_neither_delays_nor_disturbs_the_saves() {
    const SAVE: Duration = secs(3);

    with_replicas(3, async |replicas| {
        let env = &replicas.env;
        let cluster = replicas[1].clone();

        // Each save has its lock from before the shutdown, takes another one, and sends a request.
        let guard = Rc::new(cluster.lock("guard").await.unwrap());
        env.spawn(
            replicas[2]
                .byte_topic("echo")
                .serve(|bytes, _| async { Ok(bytes) }),
        );
        let peer = replicas[2].id();
        let saver = cluster.clone();
        let weak_guard = Rc::downgrade(&guard);
        let save = move |key: String| {
            let cluster = saver.clone();
            let guard = weak_guard.upgrade().unwrap();
            async move {
                cluster.lock(key).run(|_| take(SAVE)).await??;
                cluster.byte_topic("echo").request(peer, &Bytes::new()).await?;
                guard.check()?;
                Ok(())
            }
        };
        let pages = Pages::visit(&cluster, save).await;
        let lost = env.spawn(async move { guard.lost().await });

        // None of this work ever ends by itself.
        let topic = cluster.byte_topic("requests");
        let leader = env.spawn(cluster.elect("leader").lead(move |lease| {
            let inbox = topic.inbox(&lease);
            async move {
                let _inbox = inbox;
                pending().await
            }
        }));
        let job = cluster.job("job").every(secs(1));
        let schedule = env.spawn(job.run(|_, _| pending::<Result<(), &str>>()));
        let shard = env.spawn(cluster.shards("shards", 1).run(|_, _| pending()));
        let single = env.spawn(cluster.lock("single").run(|_| pending::<()>()));
        env.spawn(cluster.byte_topic("stuck").serve(|_, _| pending()));
        env.sleep(secs(5)).await;
        let caller = replicas[2].byte_topic("stuck").timeout(secs(60));
        let id = cluster.id();
        env.spawn(async move { caller.request(id, &Bytes::new()).await });
        env.sleep(ms(100)).await;

        let loops = async {
            for task in [leader, schedule, shard] {
                assert_eq!(task.await, Ok(()));
            }
            for key in ["leader", "job"] {
                drop(replicas[2].lock(key).await.unwrap());
            }
        };
        let shutdown = expect_duration(SAVE..secs(9), cluster.shutdown());
        zip(shutdown, expect_duration(secs(0)..ms(100), loops)).await;

        assert_eq!(pages.saved.get(), VISITS);
        assert_eq!(lost.await, LostReason::Leaving);
        assert_eq!(single.await, Err(WorkError::Lost(LostReason::Leaving)));
    });
}

#[test]
fn shutdown_during_a_graceful_one_waits_only_for_the_saves() {
    with_replicas(3, async |replicas| {
        let cluster = &replicas[1];
        let pages = Pages::visit(cluster, |_| take(ms(500))).await;
        replicas
            .env
            .spawn(cluster.lock("single").run(|_| pending::<()>()));
        replicas.env.sleep(secs(1)).await;

        let graceful = cluster.shutdown_within(secs(60));
        assert!(replicas.env.timeout(ms(100), graceful).await.is_none());
        expect_duration(ms(400)..secs(3), cluster.shutdown()).await;
        assert_eq!(pages.saved.get(), VISITS);
    });
}
