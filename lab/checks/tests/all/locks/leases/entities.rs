//! Entities with default settings, whose leases outlive their instances.

use super::Resource;
use crate::fixtures::entities::acknowledge_requests;
use crate::fixtures::replicas::{Replicas, at_fixed_rate, run, settings, with_replicas};
use crate::logs::run_logged;
use crate::{ms, secs};
use bytes::Bytes;
use quorate_sim::quorate::messages::HandlerError;
use quorate_sim::quorate::{Inbox, Lease, WeakLease};
use quorate_sim::{Duration, Task};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

const KEYS: u32 = 60;
/// The only key whose instances behave in a special way.
const SPECIAL: &str = "0";

/// What an instance does apart from answering requests.
#[derive(Clone, Copy, Debug)]
enum Habit {
    None,
    ParksWeakLease,
    /// Saves on a thread that takes this long, and has the lease.
    SavesWithLease(Duration),
    SavesWithoutLease(Duration),
}

/// What the callers and the operator saw.
#[derive(Debug)]
struct Outcome {
    failed: usize,
    slowest_request: Duration,
    slowest_stop: Duration,
    /// How often an instance loaded its state while the previous one was still saving.
    overlaps: u32,
}

/// Replicas of which the first only sends requests, at 100 per second.
struct Service {
    replicas: Replicas,
    habit: Habit,
    row: Rc<Resource>,
    parked: Rc<RefCell<Vec<WeakLease>>>,
}

impl Service {
    async fn start(habit: Habit, count: usize) -> Self {
        Self {
            replicas: Replicas::start(count, settings()).await,
            habit,
            row: Rc::default(),
            parked: Rc::default(),
        }
    }

    fn add_owner(&self, number: usize) {
        let habit = self.habit;
        let row = Rc::clone(&self.row);
        let parked = Rc::clone(&self.parked);

        let function = move |key: String, inbox: Inbox<Bytes, Bytes>| {
            let habit = if key == SPECIAL { habit } else { Habit::None };
            if matches!(habit, Habit::ParksWeakLease) {
                parked.borrow_mut().push(inbox.lease().weak());
            }
            if key == SPECIAL {
                row.spawn(None, Duration::ZERO);
            }
            serve(inbox, habit, Rc::clone(&row))
        };

        let entities = self.replicas[number].byte_topic("rows").entities();
        self.replicas.env.spawn(entities.run(function));
    }

    /// Sends requests for this many seconds. The task returns the time of each, or `None` if it failed.
    fn send_requests(&self, seconds: u32) -> Task<Vec<Option<Duration>>> {
        let entities = self.replicas[0].byte_topic("rows").entities();
        let requests = at_fixed_rate(seconds * 100, ms(10), move |number| {
            let entities = entities.clone();
            async move {
                entities
                    .request(&(number % KEYS).to_string(), &Bytes::new())
                    .await
            }
        });

        self.replicas.env.spawn(async move {
            let requests = requests.await.into_iter();
            requests
                .map(|timed| timed.result.is_ok().then(|| timed.ended - timed.began))
                .collect()
        })
    }

    /// Stops a replica gracefully, and returns how long that took.
    async fn stop(&self, number: usize) -> Duration {
        let began = self.replicas.env.now();
        self.replicas[number].shutdown_within(secs(15)).await;
        self.replicas.env.now() - began
    }

    fn outcome(&self, scenario: &str, times: &[Option<Duration>], slowest_stop: Duration) -> Outcome {
        let outcome = Outcome {
            failed: times.iter().filter(|time| time.is_none()).count(),
            slowest_request: *times.iter().flatten().max().expect("a request succeeded"),
            slowest_stop,
            overlaps: self.row.overlaps.get(),
        };
        println!(
            "{scenario}, {:?}, {} requests: {outcome:?}",
            self.habit,
            times.len()
        );
        outcome
    }
}

async fn serve(mut inbox: Inbox<Bytes, Bytes>, habit: Habit, row: Rc<Resource>) -> Result<(), HandlerError> {
    acknowledge_requests(&mut inbox).await;

    match habit {
        Habit::None | Habit::ParksWeakLease => {}
        Habit::SavesWithLease(time) => row.spawn(inbox.lease(), time).await,
        Habit::SavesWithoutLease(time) => row.spawn(None, time).await,
    }
    Ok(())
}

/// Replaces three owners, one after another.
fn roll_out(habit: Habit) -> Outcome {
    run(async {
        let service = Service::start(habit, 7).await;
        let env = &service.replicas.env;
        (1..=3).for_each(|number| service.add_owner(number));
        env.sleep(secs(35)).await;

        let requests = service.send_requests(30);
        let mut slowest_stop = Duration::ZERO;
        for old in 1..=3 {
            service.add_owner(old + 3);
            env.sleep(ms(5300)).await;
            slowest_stop = slowest_stop.max(service.stop(old).await);
        }
        service.outcome("rollout", &requests.await, slowest_stop)
    })
}

/// Adds three owners to a single one, so that most of its shards move.
fn rebalance(habit: Habit) -> Outcome {
    run(async {
        let service = Service::start(habit, 5).await;
        service.add_owner(1);
        service.replicas.env.sleep(secs(2)).await;

        let requests = service.send_requests(25);
        service.replicas.env.sleep(secs(2)).await;
        (2..=4).for_each(|number| service.add_owner(number));

        let outcome = service.outcome("move", &requests.await, Duration::ZERO);
        assert!(service.row.starts.get() > 1, "the special key has not moved");
        outcome
    })
}

/// Stops a single owner just after its successor has joined.
fn shut_down(habit: Habit) -> Outcome {
    run(async {
        let service = Service::start(habit, 3).await;
        service.add_owner(1);
        service.replicas.env.sleep(secs(35)).await;

        let requests = service.send_requests(25);
        service.add_owner(2);
        service.replicas.env.sleep(secs(2)).await;

        let stop = service.stop(1).await;
        service.outcome("shutdown", &requests.await, stop)
    })
}

#[test]
fn parked_weak_lease_does_not_delay_a_rollout() {
    for habit in [Habit::None, Habit::ParksWeakLease] {
        let outcome = roll_out(habit);
        assert!(outcome.failed == 0 && outcome.slowest_stop < secs(1));
    }
}

#[test]
fn lease_in_a_blocking_save_costs_nothing_if_the_save_ends_in_time() {
    for scenario in [rebalance, shut_down] {
        let outcome = scenario(Habit::SavesWithLease(secs(2)));
        assert_eq!((outcome.failed, outcome.overlaps), (0, 0));
        assert!(outcome.slowest_request.max(outcome.slowest_stop) < secs(3));
    }
}

/// The instance is dropped after `finish_within` (10 s).
#[test]
fn next_owner_waits_for_an_overdue_save_that_has_a_lease() {
    for scenario in [rebalance, shut_down] {
        assert_eq!(scenario(Habit::SavesWithoutLease(ms(11_500))).overlaps, 1);
        assert_eq!(scenario(Habit::SavesWithLease(ms(11_500))).overlaps, 0);
        assert_eq!(scenario(Habit::SavesWithLease(secs(19))).overlaps, 0);
    }

    // The limit, and then the shard's ttl.
    let endless = shut_down(Habit::SavesWithLease(secs(600)));
    assert_eq!(endless.overlaps, 0);
    assert!(endless.slowest_stop < secs(18));
}

#[test]
fn next_instance_on_the_same_replica_waits_for_the_thread_of_its_predecessor() {
    with_replicas(1, async |replicas| {
        let entities = replicas[0].byte_topic("rows").entities().shards(1);
        let row = Rc::<Resource>::default();

        // Each instance answers one request. That of the special key leaves a thread behind, which saves for 2 s.
        let saved = Rc::clone(&row);
        let function = move |key: String, mut inbox: Inbox<Bytes, Bytes>| {
            let row = Rc::clone(&saved);
            async move {
                let (_, reply) = inbox.next().await.ok_or("no request")?;
                if key == SPECIAL {
                    row.spawn(inbox.lease(), secs(2));
                }
                reply.send(Bytes::new());
                Ok(())
            }
        };
        replicas.env.spawn(entities.clone().run(function));
        replicas.env.sleep(secs(1)).await;

        for (key, waits) in [(SPECIAL, false), ("other", false), (SPECIAL, true)] {
            let began = replicas[0].now();
            entities.request(key, &Bytes::new()).await.unwrap();
            let took = replicas[0].now() - began;
            let expected = if waits { ms(1900)..ms(2100) } else { ms(0)..ms(10) };
            assert!(expected.contains(&took), "{key}: {took:?}");
        }
        assert_eq!((row.starts.get(), row.overlaps.get()), (2, 0));
    });
}

#[test]
fn forgotten_leases_block_only_their_keys_until_they_are_revoked() {
    const HOGS: usize = 200;

    run_logged(async |log| {
        let replicas = Replicas::start(2, settings()).await;
        let env = &replicas.env;
        let entities = |number: usize| replicas[number].byte_topic("rows").entities().shards(2);
        let leases = Rc::<RefCell<Vec<Lease>>>::default();

        // Each instance answers one request, and parks its lease if that asks for it.
        let parked = Rc::clone(&leases);
        let function = move |_, mut inbox: Inbox<Bytes, Bytes>| {
            let parked = Rc::clone(&parked);
            async move {
                let (request, reply) = inbox.next().await.ok_or("no request")?;
                if request == "park" {
                    parked.borrow_mut().push(inbox.lease());
                }
                reply.send(Bytes::new());
                Ok(())
            }
        };
        let ask = async |key: &str, request: &'static str| entities(1).request(key, &request.into()).await;

        env.spawn(entities(0).run(function.clone()));
        for hog in 0..HOGS {
            ask(&format!("hog {hog}"), "park").await.unwrap();
        }
        assert!(!ask("hog 0", "read").await.unwrap_err().may_have_run());
        assert_eq!(log.containing("`Lease` of its previous instance").len(), 1);

        // One of the shards has to move, but keeps serving while it can't.
        env.spawn(entities(1).run(function));
        for bystander in 0..90 {
            env.timeout(ms(100), ask(&bystander.to_string(), "read"))
                .await
                .unwrap()
                .unwrap();
            env.sleep(secs(1)).await;
        }
        assert_eq!(replicas.stats(1).await.shards_running, 0);

        let blocked = replicas[1].list_failures().await.leases;
        assert_eq!(blocked.count, HOGS);
        let first = leases.borrow()[0].weak();
        let failure = &blocked.first[&format!("{} (entity hog 0)", first.key())];
        assert!(failure.error.contains(&format!("--token {}", first.token())));

        let tokens: BTreeSet<_> = leases.borrow().iter().map(Lease::token).collect();
        for token in tokens {
            assert_eq!(replicas[1].revoke(token).await, Ok(true));
        }
        env.sleep(secs(4)).await;
        ask("hog 0", "read").await.unwrap();
        assert_eq!(replicas[1].list_failures().await.leases.count, 0);
    });
}

#[test]
fn shard_serves_its_other_keys_until_the_thread_of_a_dropped_instance_has_ended() {
    run(async {
        let replicas = Replicas::start(2, settings()).await;
        let env = &replicas.env;
        let entities = |number: usize| replicas[number].byte_topic("rows").entities().shards(1);
        let row = Rc::<Resource>::default();

        let written = Rc::clone(&row);
        let function = move |key: String, mut inbox: Inbox<Bytes, Bytes>| {
            let row = Rc::clone(&written);
            async move {
                while let Some((_, reply)) = inbox.next().await {
                    reply.send(Bytes::new());
                    if key == SPECIAL {
                        row.spawn(inbox.lease(), secs(40)).await;
                    }
                }
                Ok(())
            }
        };
        env.spawn(entities(0).run(function.clone()));
        entities(1).request(SPECIAL, &Bytes::new()).await.unwrap();
        env.spawn(entities(1).run(function));
        env.sleep(secs(1)).await;

        let leaving = replicas[0].clone();
        env.spawn(async move { leaving.shutdown_within(secs(120)).await });
        while row.users.get() > 0 {
            let other = env
                .timeout(ms(100), entities(1).request("other", &Bytes::new()))
                .await;
            assert!(matches!(other, Some(Ok(_))), "{other:?}");
            env.sleep(secs(1)).await;
        }

        entities(1).request(SPECIAL, &Bytes::new()).await.unwrap();
        assert_eq!(replicas.stats(1).await.shards_running, 1);
        assert_eq!(row.overlaps.get(), 0);
    });
}

#[test]
fn idle_shard_serves_its_other_keys_while_a_lease_keeps_it_from_moving() {
    with_replicas(2, async |replicas| {
        let env = &replicas.env;
        let entities = |number: usize| replicas[number].byte_topic("rows").entities().shards(1);
        let parked = Rc::new(RefCell::new(Vec::new()));

        // Each instance ends after one request.
        let leases = Rc::clone(&parked);
        let function = move |key: String, mut inbox: Inbox<Bytes, Bytes>| {
            if key == SPECIAL {
                leases.borrow_mut().push(inbox.lease());
            }
            async move {
                let (_, reply) = inbox.next().await.ok_or("no request")?;
                reply.send(Bytes::new());
                Ok(())
            }
        };
        env.spawn(entities(0).run(function.clone()));
        entities(1).request(SPECIAL, &Bytes::new()).await.unwrap();
        env.spawn(entities(1).run(function));
        env.sleep(secs(1)).await;

        let leaving = replicas[0].clone();
        env.spawn(async move { leaving.shutdown_within(secs(120)).await });
        for _ in 0..10 {
            env.sleep(secs(3)).await;
            entities(1).request("other", &Bytes::new()).await.unwrap();
        }

        parked.take();
        env.sleep(secs(1)).await;
        assert_eq!(replicas.stats(1).await.shards_running, 1);
    });
}

#[test]
fn inbox_that_outlives_its_instance_gives_no_valid_lease() {
    with_replicas(1, async |replicas| {
        let entities = replicas[0].byte_topic("rows").entities().shards(1);
        let parked = Rc::new(RefCell::new(None));

        let slot = Rc::clone(&parked);
        replicas
            .env
            .spawn(entities.clone().run(move |_, mut inbox: Inbox<Bytes, Bytes>| {
                let slot = Rc::clone(&slot);
                async move {
                    let (_, reply) = inbox.next().await.ok_or("no request")?;
                    assert!(inbox.lease().is_held());
                    reply.send(Bytes::new());
                    slot.replace(Some(inbox));
                    Ok(())
                }
            }));
        entities.request("key", &Bytes::new()).await.unwrap();
        replicas.env.sleep(secs(1)).await;

        let lease = parked.take().unwrap().lease();
        assert!(!lease.is_held() && !lease.clone().is_held() && !lease.weak().is_held());
        assert!(lease.should_finish() && lease.remaining().is_zero());
        entities.request("key", &Bytes::new()).await.unwrap();
    });
}
