//! How replicas find the owners of shards, and what that costs the coordinator.

use crate::fixtures::entities::{echo, echo_requests};
use crate::fixtures::replicas::{Replicas, at_fixed_rate, settings, to_bytes, with_replicas};
use crate::{ms, secs};
use bytes::Bytes;
use futures_lite::future::zip;
use quorate_checks::checked;
use quorate_core::LockFilter;
use quorate_core::locks::{LockCall, LockMessage};
use quorate_core::tap::Content;
use quorate_sim::lab::{Observer, SimEvent};
use quorate_sim::quorate::{Entities, LockError, MessageError};
use quorate_sim::{Cluster, Duration, Env, Idle, Instant, Link, Sim, World};
use std::cell::RefCell;
use std::future::pending;
use std::rc::Rc;

const SHARDS: usize = 40;

/// The filter of each page that a node has requested from a remote coordinator.
#[derive(Clone, Default)]
pub(crate) struct Pages(Rc<RefCell<Vec<LockFilter>>>);

impl Pages {
    /// Returns the pages since the last call.
    pub(crate) fn take(&self) -> Vec<LockFilter> {
        self.0.take()
    }

    /// Returns the number of pages since the last call, apart from the planners' lists of the shards.
    fn take_lookups(&self) -> usize {
        let of_planner = LockFilter::new().key("entities:rooms/*");
        self.take().iter().filter(|&filter| *filter != of_planner).count()
    }
}

impl Observer for Pages {
    fn name(&self) -> &'static str {
        "pages"
    }

    fn observe(&mut self, _: &World, event: &SimEvent<'_>) -> Result<(), String> {
        if let SimEvent::FrameSent { content, .. } = event
            && let Content::Lock(frame) = content
            && let LockMessage::Call(LockCall::List { filter, .. }) = &frame.message
        {
            self.0.borrow_mut().push(filter.clone());
        }
        Ok(())
    }
}

/// Runs a test in which every datagram takes `delay`.
fn run_with_pages(delay: Duration, test: impl AsyncFnOnce(Pages)) {
    let pages = Pages::default();
    let link = Link::default().delay(delay, delay);
    let builder = checked().link(link).observer(pages.clone());
    builder.build_with(|_| Idle).block_on(test(pages));
}

fn rooms(cluster: &Cluster) -> Entities<Bytes, Bytes> {
    cluster.byte_topic("rooms").entities().shards(SHARDS)
}

/// Sends requests that reach all shards, each through a new handle.
async fn request_all_rooms(cluster: &Cluster) {
    for key in 0..SHARDS * 8 {
        let reply = rooms(cluster).request(&key.to_string(), &Bytes::new()).await;
        reply.expect("every shard has an owner");
    }
}

#[test]
fn first_requests_cost_at_most_one_page_per_shard() {
    run_with_pages(ms(1), async |pages| {
        let replicas = Replicas::start(4, settings()).await;
        for owner in 0..3 {
            replicas.env.spawn(echo(rooms(&replicas[owner])));
        }
        replicas.env.sleep(secs(35)).await;

        // An owner knows the other owners from its planner, which has no reason to read the replicas again.
        pages.take();
        request_all_rooms(&replicas[1]).await;
        replicas.env.sleep(secs(15)).await;
        assert_eq!(pages.take_lookups(), 0);

        // A mere caller reads each shard's lock once, and never the replicas.
        request_all_rooms(&replicas[3]).await;
        assert_eq!(pages.take_lookups(), SHARDS);
    });
}

#[test]
fn new_election_handle_needs_no_lookup() {
    run_with_pages(ms(1), async |pages| {
        let replicas = Replicas::start(2, settings()).await;
        let topic = replicas[0].byte_topic("ids");
        replicas.env.spawn(
            replicas[0]
                .elect("boss")
                .lead(move |lease| echo_requests(topic.inbox(&lease))),
        );
        replicas.env.sleep(secs(1)).await;

        pages.take();
        let topic = replicas[1].byte_topic("ids");
        for _ in 0..10 {
            let election = replicas[1].elect("boss");
            election.request(&topic, &Bytes::new()).await.unwrap();
        }
        assert_eq!(pages.take().len(), 1);
    });
}

#[test]
fn idle_planner_lists_once_a_minute() {
    run_with_pages(ms(1), async |pages| {
        let replicas = Replicas::start(2, settings()).await;
        for owner in 0..2 {
            replicas.env.spawn(echo(rooms(&replicas[owner]).shards(4)));
        }
        replicas.env.sleep(secs(35)).await;

        // Four shards fit into one page, and the coordinator's own lists are not counted.
        pages.take();
        replicas.env.sleep(secs(125)).await;
        assert_eq!(pages.take().len(), 2);
    });
}

/// The hung replica keeps its replica lock, so no watch reports this change.
#[test]
fn idle_planner_finds_shard_that_was_revoked_from_hung_owner() {
    with_replicas(2, async |replicas| {
        let shards = |number: usize| replicas[number].shards("s", 2);
        replicas.env.spawn(shards(0).run(|_, _| pending()));

        // After this, the second replica's future is no longer polled.
        let mut hung = Box::pin(shards(1).run(|_, _| pending()));
        let _ = replicas.env.timeout(secs(40), hung.as_mut()).await;

        let filter = LockFilter::new().key("shard:s/*").owner(replicas[1].id());
        let row = replicas[0].list_locks(filter).all().await.unwrap().remove(0);
        replicas[0].revoke(row.token.unwrap()).await.unwrap();

        replicas.env.sleep(row.ttl + secs(62)).await;
        let info = replicas[0].lock_info(row.key).await.unwrap();
        assert_eq!(info.holders[0].owner, replicas[0].id());
    });
}

#[test]
fn requests_for_shards_without_owner_share_one_list() {
    run_with_pages(ms(1), async |pages| {
        let replicas = Replicas::start(2, settings()).await;

        // The caller knows none of the names.
        let caller = replicas[1].clone();
        let requests = at_fixed_rate(SHARDS as u32, ms(1), move |shard| {
            let shards = caller.named_shards("s", [""; 0]);
            let topic = caller.byte_topic("t");
            async move { shards.request(shard, &topic, &Bytes::new()).await }
        });

        replicas.env.sleep(secs(1)).await;
        pages.take();
        replicas.env.sleep(secs(1)).await;
        let count = pages.take().len();
        assert!((5..=10).contains(&count), "{count} pages in a second");

        let topic = replicas[0].byte_topic("t");
        let names = (0..SHARDS).map(|shard| shard.to_string());
        let shards = replicas[0].named_shards("s", names);
        replicas
            .env
            .spawn(shards.run(move |_, lease| echo_requests(topic.inbox(&lease))));

        for request in requests.await {
            assert!(request.result.is_ok() && request.ended < ms(2_300), "{request:?}");
        }
    });
}

/// Runs shards on all replicas, and returns those of the replica `owner`.
async fn run_shards(replicas: &Replicas, count: usize, owner: usize) -> Vec<usize> {
    for replica in 0..count {
        let topic = replicas[replica].byte_topic("t");
        let shards = replicas[replica].shards("s", SHARDS);
        let run = shards.run(move |_, lease| echo_requests(topic.inbox(&lease)));
        replicas.env.spawn(run);
    }
    replicas.env.sleep(secs(40)).await;

    let mut owned = Vec::new();
    for shard in 0..SHARDS {
        if replicas[0].shards("s", SHARDS).owner(shard).await == Ok(Some(replicas[owner].id())) {
            owned.push(shard);
        }
    }
    assert!(owned.len() > 8, "{owned:?}");
    owned
}

/// Sends a request to each of these shards, and returns when the last has been answered.
async fn request_patiently(caller: &Cluster, shards: Vec<usize>) -> Instant {
    let caller = caller.clone();
    let requests = at_fixed_rate(shards.len() as u32, ms(1), move |number| {
        let shard = shards[number as usize];
        let topic = caller.byte_topic("t").timeout(secs(60));
        let set = caller.shards("s", SHARDS);
        async move { set.request(shard, &topic, &Bytes::new()).await }
    });
    assert!(requests.await.iter().all(|request| request.result.is_ok()));
    Env::current().now()
}

#[test]
fn callers_wait_for_the_locks_of_a_dead_owner_without_listing_them() {
    for delay in [ms(1), ms(50)] {
        run_with_pages(delay, async |pages| {
            // The coordinator's own lists are not counted, and the last replica only calls.
            let replicas = Replicas::start(3, settings()).await;
            let env = &replicas.env;
            let owned = run_shards(&replicas, 2, 1).await;
            env.crash(replicas[1].id());
            env.sleep(secs(4)).await;

            let watch = async {
                env.sleep(secs(1)).await;
                pages.take();
                env.sleep(secs(4)).await;
                let count = pages.take().len();
                assert!(count <= 5 * owned.len(), "{count} pages in 4 s");

                while replicas.stats(0).await.shards_running < SHARDS as u64 {
                    env.sleep(ms(5)).await;
                }
                env.now()
            };
            let (answered_at, moved_at) = zip(request_patiently(&replicas[2], owned.clone()), watch).await;
            assert!(
                answered_at - moved_at < ms(220) + delay * 12,
                "{:?}",
                answered_at - moved_at
            );
        });
    }
}

#[test]
fn planners_rarely_list_while_the_next_owners_wait_for_the_locks_of_dead_replicas() {
    run_with_pages(ms(1), async |pages| {
        let replicas = Replicas::start(5, settings()).await;
        let env = &replicas.env;
        run_shards(&replicas, 4, 1).await;
        env.crash(replicas[1].id());
        env.sleep(secs(4)).await;

        pages.take();
        env.sleep(secs(4)).await;
        assert_eq!(pages.take(), []);

        // A second death ends the pause, and the shards of both move within a lease of it.
        env.crash(replicas[2].id());
        env.sleep(secs(3)).await;
        assert!(!pages.take().is_empty());

        env.sleep(secs(13)).await;
        let running = replicas.stats(0).await.shards_running + replicas.stats(3).await.shards_running;
        assert_eq!(running, SHARDS as u64);
    });
}

#[test]
fn request_for_unknown_shard_does_not_list_the_others() {
    run_with_pages(ms(1), async |pages| {
        let replicas = Replicas::start(2, settings()).await;
        pages.take();

        let shards = replicas[1].named_shards("s", [""; 0]);
        let topic = replicas[1].byte_topic("t");
        let error = shards.request("typo", &topic, &Bytes::new()).await.unwrap_err();
        assert_eq!(error.cause, MessageError::NoHolder);

        let pages = pages.take();
        let single_read = LockFilter::new().held().key("shard:s/typo");
        assert!(
            pages.len() > 1 && pages.iter().all(|page| *page == single_read),
            "{pages:?}"
        );
    });
}

#[test]
fn shards_that_were_missing_are_found_although_a_list_takes_too_long() {
    run_with_pages(ms(1), async |_| {
        let replicas = Replicas::start(2, settings()).await;
        let rooms = |cluster| rooms(cluster).shards(512);
        let request = |key: usize| {
            let rooms = rooms(&replicas[1]);
            async move {
                let request = rooms.request(&key.to_string(), &Bytes::new());
                Env::current().timeout(ms(50), request).await
            }
        };
        for key in 0..SHARDS {
            assert!(request(key).await.is_none());
        }

        replicas.env.spawn(echo(rooms(&replicas[0])));
        replicas.env.sleep(secs(5)).await;

        // The time is enough for one read and the request, but not for the later pages of a list.
        for key in (0..SHARDS).rev() {
            assert!(request(key).await.is_some_and(|reply| reply.is_ok()), "{key}");
        }
    });
}

#[test]
fn steady_requests_do_not_wait_for_a_list_that_takes_too_long() {
    const KEYS: u32 = 200;

    let link = Link::default().delay(ms(50), ms(50)).rate(500, ms(200));
    checked().link(link).build_with(|_| Idle).block_on(async {
        let replicas = Replicas::start(2, settings()).await;
        let rooms = |cluster| rooms(cluster).shards(2048);

        // Each key gets a request every second, so its lookup always has a waiter.
        let caller = rooms(&replicas[1]);
        let requests = at_fixed_rate(KEYS * 8, ms(5), move |number| {
            let caller = caller.clone();
            async move { caller.request(&(number % KEYS).to_string(), &Bytes::new()).await }
        });

        // Once the shards have an owner, a list takes over 10 s on this narrow link.
        replicas.env.sleep(secs(2)).await;
        replicas.env.spawn(echo(rooms(&replicas[0])));

        for request in &requests.await[KEYS as usize * 6..] {
            assert!(request.result.is_ok(), "{request:?}");
        }
    });
}

#[test]
fn shared_list_ignores_nested_topic_with_other_shard_count() {
    with_replicas(2, async |replicas| {
        let archive = replicas[0].byte_topic("rooms/archive").entities().shards(4);
        replicas.env.spawn(echo(archive));

        let caller = rooms(&replicas[1]);
        let requests = at_fixed_rate(SHARDS as u32, ms(1), move |key| {
            let caller = caller.clone();
            async move { caller.request(&key.to_string(), &Bytes::new()).await }
        });

        replicas.env.sleep(secs(1)).await;
        replicas.env.spawn(echo(rooms(&replicas[0])));

        for request in requests.await {
            assert!(request.result.is_ok(), "{request:?}");
        }
    });
}

#[test]
fn lookup_outlives_requests_that_are_cancelled() {
    run_with_pages(ms(20), async |pages| {
        let replicas = Replicas::start(2, settings()).await;
        replicas.env.spawn(echo(rooms(&replicas[0])));
        replicas.env.sleep(secs(5)).await;
        pages.take();

        // Each of these requests gives up long before the coordinator can answer.
        let caller = rooms(&replicas[1]);
        let impatient = at_fixed_rate(100, ms(5), move |_| {
            let caller = caller.clone();
            async move {
                Env::current()
                    .timeout(ms(10), caller.request("a", &Bytes::new()))
                    .await
            }
        });
        impatient.await;

        let reply = rooms(&replicas[1]).request("a", &Bytes::new()).await;
        reply.expect("the shard has an owner");
        assert_eq!(pages.take_lookups(), 1);
    });
}

/// Runs `count` shards, whose work fails the test if it gets a key of another shard.
async fn check_keys(cluster: Cluster, count: usize) {
    let topic = &cluster.byte_topic("t");
    let shards = &cluster.shards("s", count).ttl(secs(3));

    let run = shards.clone().run(|shard, lease| async move {
        let mut inbox = topic.inbox(&lease);
        while let Some((key, reply)) = inbox.next().await {
            // The caller checks this, because a panic here would only restart the shard.
            reply.send(Bytes::from(vec![u8::from(shards.shard_of(&key) == shard)]));
        }
        Ok(())
    });
    run.await.expect("no other replica has another count");
}

/// Sends a key to its shard, assuming that there are `count` shards.
async fn send_key(cluster: Cluster, count: usize, key: u32) -> Result<(), MessageError> {
    let shards = cluster.shards("s", count);
    let topic = cluster.byte_topic("t");
    let key = Bytes::from(key.to_string());

    let reply = shards.request(shards.shard_of(&key), &topic, &key).await;
    let is_right_shard = reply.map_err(|error| error.cause)?;
    assert_eq!(is_right_shard[..], [1], "a request ran in the wrong shard");
    Ok(())
}

#[test]
fn caller_with_other_count_reaches_no_shard() {
    with_replicas(2, async |replicas| {
        replicas.env.spawn(check_keys(replicas[0].clone(), 4));
        replicas.env.sleep(secs(1)).await;

        // The owners that a handle with the right count has found are of no use to the other handle. Half of
        // that one's shards do not even exist.
        let other_count = MessageError::Lookup(LockError::other_shard_count(8, 4));
        for key in 0..40 {
            assert_eq!(send_key(replicas[1].clone(), 4, key).await, Ok(()));
            assert_eq!(
                send_key(replicas[1].clone(), 8, key).await,
                Err(other_count.clone())
            );
        }
    });
}

#[test]
fn no_request_runs_in_wrong_shard_when_count_changes() {
    // With fewer shards, too few would be missing for a shared list.
    const OLD: usize = 16;
    const NEW: usize = 32;

    with_replicas(4, async |replicas| {
        let [busy, idle, old, new] = [0, 1, 2, 3].map(|number| replicas[number].clone());

        replicas.env.spawn(check_keys(old.clone(), OLD));
        for key in 0..20 {
            assert_eq!(send_key(idle.clone(), OLD, key).await, Ok(()));
        }

        // The busy caller learns of the new owner from the shared list, and the idle one from single reads.
        let requests = at_fixed_rate(100, ms(100), move |key| send_key(busy.clone(), OLD, key));
        replicas.env.sleep(secs(1)).await;
        old.shutdown_within(secs(1)).await;
        replicas.env.sleep(secs(2)).await;
        replicas.env.spawn(check_keys(new.clone(), NEW));

        let other_count = MessageError::Lookup(LockError::other_shard_count(OLD, NEW));
        let requests = requests.await;
        assert_eq!(requests[0].result, Ok(()));
        assert_eq!(requests[99].result, Err(other_count.clone()));
        for key in 0..20 {
            assert_eq!(send_key(idle.clone(), OLD, key).await, Err(other_count.clone()));
        }

        // After a rollback, the caller does not remember the refusals.
        new.shutdown_within(secs(1)).await;
        replicas.env.spawn(check_keys(replicas[0].clone(), OLD));
        for key in 0..20 {
            assert_eq!(send_key(idle.clone(), OLD, key).await, Ok(()));
        }
    });
}

#[test]
fn retries_of_a_request_share_its_timeout() {
    const TIMEOUT: Duration = secs(2);

    with_replicas(2, async |replicas| {
        let env = &replicas.env;
        let shards = replicas[1].shards("s", 1);
        let topic = replicas[1].byte_topic("t").timeout(TIMEOUT);
        let request = async || {
            let began = env.now();
            let result = shards.request(0, &topic, &Bytes::new()).await;
            let took = env.now() - began;
            assert!(took <= TIMEOUT + ms(10), "{result:?} after {took:?}");
            assert!(
                result.is_ok() || took > TIMEOUT - ms(250),
                "{result:?} after {took:?}"
            );
            result.map(drop).map_err(|error| error.cause)
        };

        // Each attempt is refused at once: first for lack of an owner, and then for lack of an inbox.
        assert_eq!(request().await, Err(MessageError::NoHolder));

        let served = replicas[0].byte_topic("t");
        env.spawn(replicas[0].shards("s", 1).run(move |_, lease| {
            let served = served.clone();
            async move {
                Env::current().sleep(secs(3)).await;
                let mut inbox = served.inbox(&lease);
                let _unanswered = inbox.next().await;
                echo_requests(inbox).await
            }
        }));
        assert_eq!(request().await, Err(MessageError::NotServed));

        // The inbox opens halfway through this request, and its last attempt gets only the remaining time.
        assert_eq!(request().await, Err(MessageError::Timeout));
        assert_eq!(request().await, Ok(()));
    });
}

#[test]
fn idle_caller_follows_a_shard_that_has_moved_between_live_replicas() {
    with_replicas(3, async |replicas| {
        let shards = replicas[2].shards("s", 1);
        let topic = replicas[2].byte_topic("t");

        // The last owner is the first one again.
        for number in [0, 1, 0] {
            let served = replicas[number].byte_topic("t");
            let own = replicas[number].shards("s", 1).run(move |_, lease| {
                let mut inbox = served.inbox(&lease);
                async move {
                    while let Some((_, reply)) = inbox.next().await {
                        reply.send(to_bytes(number as u64));
                    }
                    Ok(())
                }
            });

            let ask = async {
                replicas.env.sleep(secs(10)).await;
                let began = replicas.env.now();
                let reply = shards.request(0, &topic, &Bytes::new()).await;
                assert_eq!(reply, Ok(to_bytes(number as u64)));
                assert!(replicas.env.now() - began < ms(50));
                assert_eq!(shards.owner(0).await, Ok(Some(replicas[number].id())));
            };
            zip(replicas.env.timeout(secs(11), own), ask).await;
        }
    });
}

#[test]
fn planner_reads_replicas_again_when_one_joins() {
    with_replicas(2, async |replicas| {
        for number in 0..2 {
            let shards = replicas[number].shards("s", 4);
            replicas.env.spawn(shards.run(|_, _| pending()));
            replicas.env.sleep(secs(1)).await;
        }
        assert_eq!(replicas.stats(1).await.shards_running, 2);
    });
}

#[test]
fn extra_shards_of_topics_go_to_different_replicas() {
    const TOPICS: u64 = 30;

    with_replicas(4, async |replicas| {
        for number in 0..4 {
            for topic in 0..TOPICS {
                let shards = replicas[number].shards(topic.to_string(), 4);
                replicas.env.spawn(shards.run(|_, _| pending()));
            }
        }
        replicas.env.sleep(secs(5)).await;

        // Each replica has one shard of each topic, so the three others tie for those of the one that stops.
        replicas[3].shutdown().await;
        replicas.env.sleep(secs(5)).await;

        let mut extra = Vec::new();
        for number in 0..3 {
            extra.push(replicas.stats(number).await.shards_running - TOPICS);
        }
        assert_eq!(extra.iter().sum::<u64>(), TOPICS);
        assert!(extra.iter().all(|&count| count < TOPICS * 2 / 3), "{extra:?}");
    });
}

#[test]
fn lease_survives_flood_of_lists() {
    // Slow quorum rounds let the lists pile up at the coordinator.
    let link = Link::default().delay(ms(150), ms(150));
    let builder = Sim::builder().link(link);

    builder.build_with(|_| Idle).block_on(async {
        let replicas = Replicas::start(12, settings()).await;
        let guard = replicas[1].lock("held").ttl(secs(3)).acquire().await.unwrap();

        for number in 2..12 {
            for _ in 0..1000 {
                let cluster = replicas[number].clone();
                replicas.env.spawn(async move {
                    loop {
                        let _ = cluster.lock_info("free").await;
                    }
                });
            }
        }

        let at_risk = replicas.env.timeout(secs(8), guard.lease().at_risk()).await;
        assert!(at_risk.is_none(), "a renewal was late");
        assert!(guard.is_held());
    });
}
