//! `MessagesLost` follows each way of missing a message, and stays away when nothing was missed.

use crate::fixtures::replicas::{Replicas, run, to_bytes, to_number};
use crate::{ms, secs};
use bytes::Bytes;
use quorate_checks::checked;
use quorate_core::{Instant, Locks};
use quorate_sim::quorate::messages::HandlerError;
use quorate_sim::quorate::{Codec, MessageError, Topic};
use quorate_sim::{Cluster, ClusterEvent, Env, FaultKind, Host, Idle, PacketFilter, Task, config};
use std::assert_matches;
use std::cell::RefCell;
use std::future::pending;
use std::rc::Rc;

/// The messages that a [`Cache`] cannot decode, fails on, panics on, and never finishes.
const UNKNOWN: u64 = 100;
const FAILS: u64 = 101;
const PANICS: u64 = 102;
const HANGS: u64 = 103;

/// The codec of a replica that doesn't know the message [`UNKNOWN`] yet.
struct OldCodec;

impl Codec<u64> for OldCodec {
    fn encode(number: &u64) -> Result<Bytes, HandlerError> {
        Ok(to_bytes(*number))
    }

    fn decode(bytes: Bytes) -> Result<u64, HandlerError> {
        match to_number(&bytes) {
            UNKNOWN => Err("unknown variant".into()),
            number => Ok(number),
        }
    }
}

fn updates(node: &Cluster) -> Topic<u64, u64> {
    node.topic_with::<OldCodec, _, _>("updates").without_self()
}

/// Records a replica's messages, and the times of its `MessagesLost` events.
#[derive(Debug, Default)]
struct Cache {
    handled: RefCell<Vec<u64>>,
    reloads: RefCell<Vec<Instant>>,
}

impl Cache {
    fn start(node: &Cluster) -> Rc<Self> {
        let cache = Self::watch(node);
        cache.serve(node);
        cache
    }

    /// Records the events, but doesn't serve the topic yet.
    fn watch(node: &Cluster) -> Rc<Self> {
        let cache = Rc::<Self>::default();
        let own = Rc::clone(&cache);
        let mut events = node.events();
        Env::current().spawn(async move {
            while let Some(event) = events.next().await {
                if let ClusterEvent::MessagesLost { .. } = event {
                    own.reloads.borrow_mut().push(Env::current().now());
                }
            }
        });
        cache
    }

    fn serve(self: &Rc<Self>, node: &Cluster) -> Task<bool> {
        let own = Rc::clone(self);
        let serving = updates(node).serve(move |number, _| Rc::clone(&own).handle(number));
        Env::current().spawn(async move { serving.await.is_ok() })
    }

    async fn handle(self: Rc<Self>, number: u64) -> Result<u64, HandlerError> {
        match number {
            FAILS => return Err("on purpose".into()),
            PANICS => std::panic::resume_unwind(Box::new("on purpose")),
            HANGS => pending().await,
            _ => self.handled.borrow_mut().push(number),
        }
        Ok(number)
    }

    /// Returns how often the cache has reloaded since `start`.
    fn reloads_since(&self, start: Instant) -> usize {
        self.reloads.borrow().iter().filter(|&&at| at >= start).count()
    }

    #[track_caller]
    fn assert_never_reloaded(&self) {
        assert_eq!(*self.reloads.borrow(), []);
    }
}

/// Starts replicas, of which the first has a cache.
async fn start(count: usize) -> (Replicas, Rc<Cache>) {
    let replicas = Replicas::start(count, config()).await;
    let cache = Cache::start(&replicas[0]);
    (replicas, cache)
}

/// Pauses the first replica's process until the others have removed it, and runs `meanwhile`. Returns the number
/// of its reloads after the pause.
fn reloads_after_pause(meanwhile: impl AsyncFnOnce(&Replicas)) -> usize {
    const START: u64 = 15;
    const PAUSE: u64 = 12;

    let mut sim = checked().build_with(|_| Idle);
    let (replicas, cache) = sim.block_on(start(3));
    sim.run_for(secs(START));

    sim.inject(FaultKind::Pause { host: Host(0) }, secs(PAUSE));
    sim.block_on(async {
        replicas.env.sleep(secs(PAUSE - 3)).await;
        assert_eq!(replicas[1].members().len(), 1);
        meanwhile(&replicas).await;

        let since = replicas.env.now();
        replicas.env.sleep(secs(15)).await;
        assert!(cache.handled.borrow().is_empty());
        cache.reloads_since(since)
    })
}

#[test]
fn paused_replica_is_told_although_the_sender_has_left() {
    let reloads = reloads_after_pause(async |replicas| {
        updates(&replicas[2]).cast_all(&1).await.unwrap();
        replicas[2].shutdown_within(secs(20)).await;
    });
    assert!(reloads > 0);
}

/// It cannot know who has come and gone.
#[test]
fn paused_replica_is_told_whenever_it_was_removed() {
    assert!(reloads_after_pause(async |_| {}) > 0);
}

#[test]
fn replica_is_told_after_a_partition_although_the_sender_has_crashed() {
    run(async {
        let (replicas, cache) = start(3).await;
        for other in [1, 2] {
            replicas.cut(0, other);
            replicas.cut(other, 0);
        }
        replicas.env.sleep(secs(20)).await;

        updates(&replicas[2]).cast_all(&1).await.unwrap();
        replicas.env.crash(replicas[2].id());
        replicas.env.sleep(secs(20)).await;

        let healed_at = replicas.env.now();
        replicas.heal();
        replicas.env.sleep(secs(60)).await;
        assert!(cache.reloads_since(healed_at) > 0);
    });
}

#[test]
fn stranded_replica_is_told_when_it_finds_a_new_member() {
    run(async {
        let (replicas, cache) = start(2).await;
        replicas.env.crash(replicas[1].id());
        replicas.env.sleep(secs(20)).await;

        let since = replicas.env.now();
        let config = config().seed(replicas[0].local_addr().to_string());
        let _newcomer = replicas.env.start(config).await.unwrap();
        replicas.env.sleep(secs(5)).await;
        assert_eq!(cache.reloads_since(since), 1);
    });
}

#[test]
fn crash_with_a_first_cast_under_way_is_a_loss() {
    run(async {
        let (replicas, cache) = start(3).await;
        replicas.cut(2, 0);
        updates(&replicas[2]).cast(replicas[0].id(), &1).await.unwrap();
        replicas.env.crash(replicas[2].id());

        replicas.env.sleep(secs(30)).await;
        assert_eq!(cache.reloads_since(Instant::ZERO), 1);
    });
}

#[test]
fn crash_of_a_process_that_may_not_cast_is_no_loss() {
    run(async {
        let (replicas, cache) = start(2).await;
        let config = config().seed(replicas[1].local_addr().to_string());
        let agent = replicas.env.start(config.may_cast(false)).await.unwrap();
        replicas.env.sleep(secs(3)).await;

        let topic = updates(&agent);
        let to = replicas[0].id();
        assert_matches!(topic.cast(to, &1).await, Err(MessageError::Invalid(_)));
        assert_matches!(topic.cast_all(&1).await, Err(MessageError::Invalid(_)));
        assert_matches!(topic.broadcast(&1).await, Err(MessageError::Invalid(_)));
        assert_eq!(topic.request(to, &2).await, Ok(2));

        replicas.env.crash(agent.id());
        replicas.env.sleep(secs(30)).await;
        assert_eq!(replicas[0].members().len(), 1);
        cache.assert_never_reloaded();
    });
}

#[test]
fn departure_is_a_loss_only_for_the_replica_that_lacks_a_message() {
    run(async {
        let (replicas, behind) = start(3).await;
        let complete = Cache::start(&replicas[1]);

        // The path is back in time for the goodbye.
        replicas.cut(2, 0);
        updates(&replicas[2]).cast_all(&1).await.unwrap();
        replicas.env.sleep(ms(150)).await;
        replicas.heal();
        replicas[2].shutdown_within(secs(0)).await;

        replicas.env.sleep(secs(10)).await;
        assert!(behind.handled.borrow().is_empty());
        // The sender's report of the loss may overtake its goodbye, and each causes an event.
        assert_matches!(behind.reloads_since(Instant::ZERO), 1 | 2);
        assert_eq!(*complete.handled.borrow(), [1]);
        complete.assert_never_reloaded();
    });
}

#[test]
fn broadcast_that_is_still_waiting_when_its_sender_leaves_is_a_loss() {
    run(async {
        // Two of five voters are no quorum.
        let replicas = Replicas::start(2, config().locks(Locks::cluster_size(5))).await;
        let cache = Cache::start(&replicas[0]);
        let topic = updates(&replicas[1]);
        let cast = replicas.env.spawn(async move { topic.cast_all(&1).await });

        replicas.env.sleep(secs(1)).await;
        replicas[1].shutdown().await;
        assert_eq!(cast.await, Err(MessageError::Closed));

        replicas.env.sleep(secs(5)).await;
        assert_eq!(cache.reloads_since(Instant::ZERO), 1);
    });
}

#[test]
fn replica_is_told_of_a_broadcast_from_before_the_sender_knew_it() {
    run(async {
        let (replicas, cache) = start(1).await;
        let env = &replicas.env;
        let sender = env.start(config()).await.unwrap();
        updates(&sender).cast_all(&1).await.unwrap();

        // A third replica introduces the two.
        let seeds = [&replicas[0], &sender].map(|node| node.local_addr().to_string());
        let _link = env
            .start(seeds.into_iter().fold(config(), |config, seed| config.seed(seed)))
            .await
            .unwrap();
        env.sleep(secs(30)).await;
        assert_eq!(cache.reloads_since(Instant::ZERO), 1);
    });
}

#[test]
fn replica_is_told_of_a_sender_that_came_and_went_without_reaching_it() {
    run(async {
        let (replicas, cache) = start(2).await;
        let unreachable = replicas[0].local_addr();
        let filter = PacketFilter::new(move |to, _| to != unreachable);
        let config = config().seed(replicas[1].local_addr().to_string());

        // By the time that gossip gets through, it only knows of the departure.
        replicas.cut(1, 0);
        let sender = replicas.env.start_filtered(config, filter).await.unwrap();
        updates(&sender).cast_all(&1).await.unwrap();
        replicas.env.sleep(ms(800)).await;
        assert_eq!(replicas[0].members().len(), 1);
        replicas.heal();
        sender.shutdown_within(secs(0)).await;

        replicas.env.sleep(secs(10)).await;
        assert_eq!(cache.reloads_since(Instant::ZERO), 1);
    });
}

#[test]
fn rolling_update_causes_no_reload() {
    run(async {
        let (replicas, cache) = start(2).await;
        let mut old = replicas[1].clone();

        for number in 0..4 {
            let config = config().seed(replicas[0].local_addr().to_string());
            let new = replicas.env.start(config).await.unwrap();
            replicas.env.sleep(secs(3)).await;

            // Both ways of stopping are clean once everything has arrived.
            if number % 2 == 0 {
                updates(&old).cast_all(&number).await.unwrap();
                old.shutdown_within(secs(20)).await;
            } else {
                let _answers = updates(&old).broadcast(&number).await.unwrap();
                old.shutdown_within(secs(0)).await;
            }
            old = new;
        }

        replicas.env.sleep(secs(10)).await;
        assert_eq!(*cache.handled.borrow(), [0, 1, 2, 3]);
        cache.assert_never_reloaded();
    });
}

/// In a large cluster, most members learn of a departure only in this way.
#[test]
fn departure_without_broadcasts_is_no_loss_when_only_gossip_reports_it() {
    run(async {
        let (replicas, cache) = start(3).await;
        let _answers = updates(&replicas[2]).request_all(&1).await.unwrap();

        replicas.cut(2, 0);
        replicas[2].shutdown_within(secs(0)).await;
        replicas.env.sleep(secs(20)).await;

        assert_eq!(replicas[0].members().len(), 1);
        cache.assert_never_reloaded();
    });
}

#[test]
fn new_replica_ignores_departures_from_before_its_start() {
    run(async {
        let (replicas, _cache) = start(2).await;
        replicas.env.crash(replicas[1].id());
        replicas.env.sleep(secs(20)).await;

        let config = config().seed(replicas[0].local_addr().to_string());
        let newcomer = replicas.env.start(config).await.unwrap();
        let cache = Cache::start(&newcomer);
        replicas.env.sleep(secs(10)).await;
        cache.assert_never_reloaded();
    });
}

#[test]
fn unhandled_message_is_a_loss_and_an_unhandled_request_is_not() {
    run(async {
        let (replicas, cache) = start(2).await;
        let topic = updates(&replicas[1]);

        for number in [UNKNOWN, FAILS, PANICS] {
            let since = replicas.env.now();
            assert!(!topic.request_all(&number).await.unwrap().all_ok());
            replicas.env.sleep(secs(2)).await;
            assert_eq!(cache.reloads_since(since), 0, "{number}");

            topic.cast_all(&number).await.unwrap();
            replicas.env.sleep(secs(2)).await;
            assert_eq!(cache.reloads_since(since), 1, "{number}");
        }
    });
}

#[test]
fn dropped_handler_is_a_loss_and_so_is_the_time_until_the_next_one() {
    run(async {
        let replicas = Replicas::start(2, config()).await;
        let cache = Cache::watch(&replicas[0]);
        let topic = updates(&replicas[1]);
        let pass = async || {
            replicas.env.sleep(secs(2)).await;
            cache.reloads_since(Instant::ZERO)
        };

        let serving = cache.serve(&replicas[0]);
        topic.cast_all(&HANGS).await.unwrap();
        assert_eq!(pass().await, 0);
        serving.cancel();
        assert_eq!(pass().await, 1);

        // A reload would be in vain while the topic is not served.
        topic.cast_all(&1).await.unwrap();
        assert_eq!(pass().await, 1);
        cache.serve(&replicas[0]);
        assert_eq!(pass().await, 2);
    });
}

#[test]
fn replica_is_told_only_once_it_serves_a_topic() {
    run(async {
        let replicas = Replicas::start(3, config()).await;
        let cache = Cache::watch(&replicas[0]);
        replicas.env.crash(replicas[2].id());
        replicas.env.sleep(secs(20)).await;
        cache.assert_never_reloaded();

        cache.serve(&replicas[0]);
        replicas.env.sleep(secs(1)).await;
        assert_eq!(cache.reloads_since(Instant::ZERO), 1);
    });
}

#[test]
fn losses_from_all_senders_share_one_event_per_second_and_one_follows_the_last() {
    run(async {
        let (replicas, cache) = start(4).await;
        let mut last_at = Instant::ZERO;
        for number in 0..45 {
            replicas.env.sleep(ms(100)).await;
            last_at = replicas.env.now();
            updates(&replicas[1 + number % 3])
                .cast_all(&UNKNOWN)
                .await
                .unwrap();
        }
        replicas.env.sleep(secs(5)).await;

        let reloads = cache.reloads.borrow();
        assert!(
            reloads.windows(2).all(|pair| pair[1] - pair[0] >= secs(1)),
            "{reloads:?}"
        );
        assert!(reloads.len() >= 5, "{reloads:?}");
        assert!(cache.reloads_since(last_at) > 0);
    });
}

#[test]
fn loss_is_repeated_after_the_older_messages_of_a_sender_that_has_crashed() {
    run(async {
        let replicas = Replicas::start(2, config()).await;
        let cache = Cache::watch(&replicas[0]);
        let slow = async |number, _| {
            Env::current().sleep(secs(1)).await;
            Ok(number)
        };
        replicas
            .env
            .spawn(updates(&replicas[0]).concurrency(1).serve(slow));

        let start = replicas.env.now();
        for number in 0..20 {
            assert!(updates(&replicas[1]).broadcast(&number).await.unwrap().all_ok());
        }
        replicas.env.crash(replicas[1].id());
        replicas.env.sleep(secs(30)).await;

        assert_eq!(cache.reloads_since(start), 2);
        assert_eq!(cache.reloads_since(start + secs(20)), 1);
    });
}

#[test]
fn loss_at_the_receiver_is_repeated_after_an_older_message_with_a_slow_handler() {
    for lost in [UNKNOWN, FAILS] {
        run(async {
            let replicas = Replicas::start(2, config()).await;
            let cache = Cache::watch(&replicas[0]);
            let slow_or_failing = async |number, _| {
                if number == FAILS {
                    return Err("on purpose".into());
                }
                Env::current().sleep(secs(3)).await;
                Ok(number)
            };
            replicas.env.spawn(updates(&replicas[0]).serve(slow_or_failing));

            let start = replicas.env.now();
            for number in [1, lost] {
                updates(&replicas[1]).cast_all(&number).await.unwrap();
            }
            replicas.env.sleep(secs(10)).await;

            assert_eq!(cache.reloads_since(start), 2);
            assert_eq!(cache.reloads_since(start + secs(3)), 1);
        });
    }
}
