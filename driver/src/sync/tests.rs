//! Looks for races by running the whole driver under shuttle. Use `.ci/interleavings` to run these tests.
//!
//! Each task is a thread that can be preempted at every mutex, atomic, event and clock reading. The clock
//! advances only while all threads wait, so a lost wake-up shows as a call that takes time, even if a timer
//! rescues it later.
//!
//! The first scenarios each aim at one handover between threads, and are short enough to hit a window of a
//! single step. The others disturb a whole application. All drive the node through its public API.

mod oracle;
mod runtime;
mod scheduler;
mod service;

use crate::command::COMMAND_QUEUE;
use crate::locks::{RunGuard, RunOutcome, RunPlan};
use crate::{Closed, Cluster, Inbox, Lease, LockGuard, Subscribers};
use futures_lite::future::poll_once;
use futures_util::future::{join, join_all};
use runtime::{Node, TaskHandle, advance_clock, random, spawn, spin, within};
use scheduler::explore;
use service::{GRACE, Service};
use std::time::Duration;

/// The default number of seeds for a scenario that aims at one handover.
const FOCUSED_RUNS: u64 = 4000;
/// The default number of seeds for a scenario with a whole application.
const LOAD_RUNS: u64 = 500;

/// The limit for something that needs no timer.
const AT_ONCE: Duration = Duration::ZERO;
/// The limit for something that may wait for a retry, but not for a timeout.
const PROMPTLY: Duration = Duration::from_millis(100);
/// The default ttl of an entity's shard. Its lock is renewed after a third of this time.
const SHARD_TTL: Duration = Duration::from_secs(3);
/// The number of threads that use the command queue at once.
const CALLERS: usize = 3;
/// The number of calls that each of them makes. One caller is enough to exceed the queue's limit.
const CALLS: usize = COMMAND_QUEUE + 1;

/// Runs [`CALLERS`] threads, and checks that all of them finish without waiting for a timer.
async fn run_callers<F: Future + Send + 'static>(caller: impl Fn() -> F) {
    let callers = Vec::from_iter((0..CALLERS).map(|_| spawn(caller())));
    within(
        AT_ONCE,
        "the calls",
        join_all(callers.iter().map(TaskHandle::join)),
    )
    .await;
}

#[test]
fn queued_commands_keep_their_order() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let id = cluster.id();

        // Each reply is the position at which its request reached the handler.
        let topic = cluster.topic::<(), usize>("positions");
        let mut handled = 0;
        spawn(topic.serve(move |(), _| {
            handled += 1;
            async move { Ok(handled) }
        }));

        run_callers(|| {
            let topic = topic.clone();
            async move {
                let replies = join_all((0..CALLS).map(|_| topic.request(id, &()))).await;
                let positions = Vec::from_iter(replies.into_iter().map(Result::unwrap));
                assert!(positions.is_sorted(), "a request was overtaken: {positions:?}");
            }
        })
        .await;

        let last = topic.request(id, &()).await.unwrap();
        assert_eq!(last, CALLERS * CALLS + 1, "a request was handled twice");
        cluster.shutdown().await;
    });
}

#[test]
fn queued_commands_beyond_the_limit_leave_with_their_callers() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;

        run_callers(|| {
            let cluster = cluster.clone();
            async move {
                for _ in 0..CALLS {
                    // This queues a command, and drops its call.
                    poll_once(cluster.stats()).await;

                    // Each of the other callers has at most one call.
                    let queued = cluster.handle.commands.len();
                    assert!(queued < COMMAND_QUEUE + CALLERS, "{queued} commands are queued");
                }

                // No withdrawal may remove a command that is still awaited.
                cluster.stats().await.unwrap();
            }
        })
        .await;
    });
}

#[test]
fn queued_commands_fail_when_the_driver_stops() {
    explore(FOCUSED_RUNS, || async {
        let Node { cluster, driver } = Node::start();
        spawn(async move {
            spin(100);
            driver.abort();
        });

        run_callers(|| {
            let cluster = cluster.clone();
            async move {
                // No time passes, so a sleep can only end because the driver has stopped.
                let results = join_all((0..CALLS).map(|_| cluster.sleep(PROMPTLY))).await;
                assert_eq!(results, [Err(Closed); CALLS]);
            }
        })
        .await;
    });
}

#[test]
fn casts_on_credit_keep_their_order() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let id = cluster.id();

        // Each reply lists the numbers that have reached the handler.
        let topic = cluster.topic::<usize, Vec<usize>>("numbers").concurrency(1);
        let mut handled = Vec::new();
        spawn(topic.serve(move |number, _| {
            handled.push(number);
            std::future::ready(Ok(handled.clone()))
        }));

        // Each caller's first number is a request, which a cast on another caller's credit could overtake.
        let next_caller = std::sync::atomic::AtomicUsize::new(0);
        run_callers(|| {
            let topic = topic.clone();
            let first = next_caller.fetch_add(1, std::sync::atomic::Ordering::Relaxed) * 10;
            async move {
                let casts = async {
                    for number in first + 1..first + 4 {
                        topic.cast(id, &number).await.unwrap();
                    }
                };
                let (reply, ()) = join(topic.request(id, &first), casts).await;
                reply.unwrap();

                let mut own = topic.request(id, &(first + 4)).await.unwrap();
                own.retain(|number| (first..first + 10).contains(number));
                assert_eq!(own, Vec::from_iter(first..=first + 4));
            }
        })
        .await;
        cluster.shutdown().await;
    });
}

#[test]
fn casts_on_credit_reach_the_node_before_it_leaves() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let id = cluster.id();
        let topic = cluster.topic::<(), ()>("unserved");
        topic.cast(id, &()).await.unwrap();

        let caller = spawn(async move {
            for _ in 0..CALLS {
                // A cast either fails, or must not be left in the queue.
                let _ = topic.cast(id, &()).await;
            }
        });
        spin(20);
        cluster.shutdown_within(Duration::ZERO).await;
        caller.join().await;
        assert!(
            !cluster.mailboxes.credits.has_unsent(),
            "an accepted cast was dropped"
        );
    });
}

#[test]
fn dropped_guard_hands_its_lock_over() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let guard = cluster.lock("lock").acquire().await.unwrap();

        spawn(async move { drop(guard) });
        let next = within(AT_ONCE, "the handover", cluster.lock("lock").acquire()).await;
        drop(next.unwrap());
    });
}

#[test]
fn release_wakes_those_who_watch_the_lease() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let guard = cluster.lock("lock").acquire().await.unwrap();
        let lease = guard.lease();

        spawn(async move { drop(guard) });
        let loss = within(AT_ONCE, "noticing the release", lease.ended()).await;
        assert_eq!(loss, None);
    });
}

/// Lets two threads work under a guard's lock while `end` gives the guard up, and checks that a rival gets
/// the lock as soon as both have finished, and no sooner.
async fn expect_handover<G, F>(cluster: &Cluster, lease: Lease, guard: G, end: impl FnOnce(G) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let rival = cluster.lock(lease.key());

    // The longer spin outlasts a handover, and the shorter one races with the guard.
    let (sender, finished) = async_channel::bounded(2);
    for lease in [lease.clone(), lease] {
        let sender = sender.clone();
        spawn(async move {
            spin(if random(4) == 0 { 400 } else { 20 });
            sender.try_send(()).unwrap();
            drop(lease);
        });
    }
    let ending = spawn(end(guard));

    let next = within(AT_ONCE, "the handover", rival.acquire()).await;
    assert_eq!(finished.len(), 2, "the lock was released before its last lease");
    drop(next.unwrap());
    within(AT_ONCE, "the end of the guard", ending.join()).await;
}

#[test]
fn last_lease_hands_its_lock_over_after_a_drop() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let guard = cluster.lock("lock").acquire().await.unwrap();
        expect_handover(&cluster, guard.lease(), guard, |guard| async move { drop(guard) }).await;
    });
}

#[test]
fn last_lease_hands_its_lock_over_after_a_release() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let guard = cluster.lock("lock").acquire().await.unwrap();
        let release = |guard: LockGuard| async move { guard.release().await.unwrap() };
        expect_handover(&cluster, guard.lease(), guard, release).await;
    });
}

#[test]
fn last_lease_hands_its_lock_over_after_a_cancelled_release() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let guard = cluster.lock("lock").acquire().await.unwrap();
        let cancel = |guard: LockGuard| async move {
            poll_once(guard.release()).await;
        };
        expect_handover(&cluster, guard.lease(), guard, cancel).await;
    });
}

#[test]
fn last_lease_hands_its_lock_over_after_a_finished_run() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let plan = RunPlan::At(cluster.system_time());
        let (guard, _) = cluster.job("job").begin_run(plan).await.unwrap().unwrap();

        let finish = |guard: RunGuard| async move { guard.finish_run(RunOutcome::Succeeded).await.unwrap() };
        expect_handover(&cluster, guard.lease(), guard, finish).await;

        let repeated = cluster.job("job").begin_run(plan).await.unwrap();
        assert!(repeated.is_none(), "the run was not recorded");
    });
}

#[test]
fn last_lease_wakes_the_call_that_waits_for_it() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let work = cluster.lock("lock").run(|lease| async {
            spawn(async move { lease.ended().await });
        });

        within(AT_ONCE, "the release", work).await.unwrap();
        drop(cluster.lock("lock").try_acquire().await.unwrap());
    });
}

#[test]
fn last_lease_may_be_taken_while_its_leader_steps_down() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let election = cluster.elect("leader");
        let leadership = election.clone().campaign().await.unwrap();

        spawn(async move {
            if random(2) == 0 {
                drop(leadership);
            } else {
                leadership.step_down().await.unwrap();
            }
        });
        spin(5);

        if let Some(lease) = election.lease() {
            cluster.sleep(PROMPTLY).await.unwrap();
            assert!(
                !lease.remaining().is_zero(),
                "the lock was released before its last lease"
            );
        }
    });
}

#[test]
fn shutdown_wakes_those_who_wait_for_it() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;

        let mut waiters = Vec::new();
        for _ in 0..3 {
            let cluster = cluster.clone();
            waiters.push(spawn(async move {
                cluster.leaving().await;
                cluster.closed().await.unwrap();
            }));
        }

        within(AT_ONCE, "the shutdown", async {
            cluster.shutdown().await;
            join_all(waiters.iter().map(TaskHandle::join)).await;
        })
        .await;
    });
}

#[test]
fn shutdown_ends_as_soon_as_the_entities_have_saved() {
    const KEYS: [&str; 2] = ["first", "second"];

    explore(LOAD_RUNS, || async {
        let cluster = Node::start().cluster;
        let (sender, saved) = async_channel::bounded(KEYS.len());
        let entities = cluster.topic::<(), ()>("saves").entities().shards(2);
        spawn(entities.clone().run(move |_, mut inbox| {
            let sender = sender.clone();
            async move {
                while let Some(((), reply)) = inbox.next().await {
                    reply.send(());
                }
                spin(50);
                sender.try_send(inbox.lease().is_held()).unwrap();
                Ok(())
            }
        }));
        for key in KEYS {
            entities.request(key, &()).await.unwrap();
        }

        within(AT_ONCE, "the shutdown", cluster.shutdown()).await;
        for _ in KEYS {
            assert_eq!(
                saved.try_recv(),
                Ok(true),
                "an entity did not save under its lock"
            );
        }
    });
}

#[test]
fn published_value_wakes_its_subscriber() {
    async fn publisher(mut inbox: Inbox<u64, u64>) {
        let mut subscribers = Subscribers::new();
        if let Some((value, reply)) = inbox.next().await {
            subscribers.add(reply, &value);
        }

        while let Some((value, reply)) = inbox.next().await {
            subscribers.send(&value);
            reply.send(value);
        }
    }

    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let entities = cluster.topic("feed").entities().shards(1);
        spawn(entities.clone().run(|_, inbox| async {
            publisher(inbox).await;
            Ok(())
        }));

        let mut values = entities.subscribe("key", &0).await.unwrap();
        assert_eq!(values.next().await.unwrap().unwrap(), 0);

        for value in 1..=3 {
            let entities = entities.clone();
            spawn(async move { entities.request("key", &value).await });

            let received = within(AT_ONCE, "receiving a value", values.next()).await;
            assert_eq!(received.unwrap().unwrap(), value);
        }
        cluster.shutdown().await;
    });
}

#[test]
fn shared_and_private_values_wake_subscribers_on_different_threads() {
    const SUBSCRIBERS: usize = 2;

    /// The value 0 subscribes. Odd values are shared, and even ones are sent to each subscriber privately.
    async fn publisher(mut inbox: Inbox<u64, u64>) {
        let mut subscribers = Subscribers::new();
        let mut ids = Vec::new();

        while let Some((value, reply)) = inbox.next().await {
            if value == 0 {
                ids.push(subscribers.add(reply, &value));
                continue;
            }

            if value.is_multiple_of(2) {
                for &id in &ids {
                    subscribers.send_to(id, &value);
                }
            } else {
                subscribers.send(&value);
            }
            reply.send(value);
        }
    }

    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;
        let entities = cluster.topic("feed").entities().shards(1);
        spawn(entities.clone().run(|_, inbox| async {
            publisher(inbox).await;
            Ok(())
        }));

        let (sender, received) = async_channel::bounded(SUBSCRIBERS);
        for _ in 0..SUBSCRIBERS {
            let mut values = entities.subscribe("key", &0).await.unwrap();
            assert_eq!(values.next().await.unwrap().unwrap(), 0);

            let sender = sender.clone();
            spawn(async move {
                while let Some(Ok(value)) = values.next().await {
                    sender.try_send(value).unwrap();
                }
            });
        }

        // Send one value at a time, so that a later one cannot make up for a lost wake-up.
        for value in 1..=3 {
            let entities = entities.clone();
            spawn(async move { entities.request("key", &value).await });

            for _ in 0..SUBSCRIBERS {
                let next = within(AT_ONCE, "receiving a value", received.recv()).await;
                assert_eq!(next.unwrap(), value);
            }
        }
        cluster.shutdown().await;
    });
}

#[test]
fn dropped_subscription_wakes_the_wait_for_departures() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;

        // Keep the set outside the instance, which might be polled for other reasons.
        let (sender, replies) = async_channel::bounded(1);
        let entities = cluster.topic::<(), ()>("feed").entities().shards(1);
        spawn(entities.clone().run(move |_, mut inbox| {
            let sender = sender.clone();
            async move {
                while let Some(((), reply)) = inbox.next().await {
                    sender.try_send(reply).unwrap();
                }
                Ok(())
            }
        }));

        spawn(async move {
            let values = entities.subscribe("key", &()).await.unwrap();
            drop(values);
        });

        let mut subscribers = Subscribers::with_presence();
        let id = subscribers.add(replies.recv().await.unwrap(), &());
        spin(200);

        let left = within(AT_ONCE, "noticing the departure", subscribers.left()).await;
        assert_eq!(left, id);
        cluster.shutdown().await;
    });
}

#[test]
fn late_renewal_does_not_revive_an_expired_lease() {
    explore(FOCUSED_RUNS, || async {
        let cluster = Node::start().cluster;

        // Use an entity's lease, because its lock can resume after it has expired.
        let (sender, leases) = async_channel::unbounded();
        let entities = cluster.topic::<(), ()>("leases").entities().shards(1);
        spawn(entities.clone().run(move |_, mut inbox| {
            sender.try_send(inbox.lease()).unwrap();
            async move {
                while let Some(((), reply)) = inbox.next().await {
                    reply.send(());
                }
                Ok(())
            }
        }));
        entities.request("key", &()).await.unwrap();
        let lease = leases.recv().await.unwrap();
        cluster.sleep(PROMPTLY).await.unwrap();

        // Start a renewal. Then pause until after the old deadline, but before the new one.
        advance_clock(SHARD_TTL / 3);
        spin(50);
        advance_clock(SHARD_TTL * 2 / 3);

        if !lease.is_held() {
            cluster.sleep(PROMPTLY).await.unwrap();
            assert!(!lease.is_held(), "an expired lease is valid again");
        }
        cluster.shutdown().await;
    });
}

#[test]
fn undisturbed_calls_never_wait_for_a_timer() {
    explore(LOAD_RUNS, || async {
        let service = Service::start().await;
        service.load(AT_ONCE, || {}).await;
        service.stop(AT_ONCE).await;
    });
}

#[test]
fn calls_complete_during_a_graceful_shutdown() {
    explore(LOAD_RUNS, || shut_down_under_load(GRACE));
}

#[test]
fn calls_complete_during_an_immediate_shutdown() {
    explore(LOAD_RUNS, || shut_down_under_load(Duration::ZERO));
}

async fn shut_down_under_load(grace: Duration) {
    let service = Service::start().await;
    let cluster = service.node.cluster.clone();
    let shut_down = || {
        spawn(async move { cluster.shutdown_within(grace).await });
    };

    service.load(PROMPTLY, shut_down).await;
    service.stop(PROMPTLY).await;
}

#[test]
fn calls_complete_when_the_driver_is_dropped() {
    explore(LOAD_RUNS, || async {
        let service = Service::start().await;
        service.load(AT_ONCE, || service.node.driver.abort()).await;
        service.stop(AT_ONCE).await;
    });
}

#[test]
fn calls_complete_when_the_entity_loop_is_dropped() {
    explore(LOAD_RUNS, || async {
        let service = Service::start().await;

        // Both of a client's calls may look for a new owner until their timeout of 5 s.
        let limit = Duration::from_secs(11);
        service.load(limit, || service.entity_loop.abort()).await;
        service.stop(PROMPTLY).await;
    });
}

#[test]
fn entities_serve_again_after_a_pause() {
    explore(LOAD_RUNS, || async {
        let service = Service::start().await;

        // A renewal races with the calls, and the pause ends shortly before or after either deadline.
        advance_clock(SHARD_TTL / 3);
        let pause = || {
            service.oracle.on_pause();
            advance_clock(Duration::from_millis(1600 + random(1600)));
        };
        service.load(SHARD_TTL * 3, pause).await;

        service.node.cluster.sleep(SHARD_TTL).await.unwrap();
        service.assert_serves().await;
        service.stop(PROMPTLY).await;
    });
}
