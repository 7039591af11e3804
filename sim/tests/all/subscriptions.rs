//! Subscriptions to entities, with default settings.

use crate::replicas::{Replicas, run, settings, to_bytes, to_number};
use crate::{ms, secs};
use bytes::Bytes;
use quorate_sim::quorate::messages::HandlerError;
use quorate_sim::quorate::{Entities, Inbox, MessageError, Subscribers, Subscription};
use quorate_sim::{Cluster, Duration, Env};

/// The requests. A request of any other length is sent to all subscribers.
const WATCH: Bytes = Bytes::from_static(b"w");
const COUNT: Bytes = Bytes::from_static(b"c");
const FORGET: Bytes = Bytes::from_static(b"f");
const HANG: Bytes = Bytes::from_static(b"h");

fn boards(node: &Cluster) -> Entities<Bytes, Bytes> {
    node.byte_topic("boards")
        .entities()
        .shards(1)
        .idle_after(secs(10))
}

async fn board(_: String, mut inbox: Inbox<Bytes, Bytes>) -> Result<(), HandlerError> {
    let mut subscribers = Subscribers::new();
    while let Some((request, reply)) = inbox.next().await {
        match &*request {
            b"w" => subscribers.add(reply, &to_bytes(0)),
            b"c" => reply.send(to_bytes(subscribers.len() as u64)),
            b"f" => subscribers = Subscribers::new(),
            b"h" => std::future::pending().await,
            _ => {
                subscribers.send(&request);
                reply.send(Bytes::new());
            }
        }
    }
    Ok(())
}

/// Starts three replicas, of which the last owns all boards.
async fn start() -> Replicas {
    let replicas = Replicas::start(3, settings()).await;
    replicas.env.spawn(boards(&replicas[2]).run(board));
    replicas
}

async fn next(values: &mut Subscription<Bytes>) -> Option<Result<Bytes, MessageError>> {
    Some(values.next().await?.map_err(|error| error.cause))
}

async fn watch(node: &Cluster, key: &str) -> Subscription<Bytes> {
    let mut values = boards(node).subscribe(key, &WATCH).await.expect("an owner");
    assert_eq!(next(&mut values).await, Some(Ok(to_bytes(0))));
    values
}

async fn count(node: &Cluster) -> u64 {
    to_number(&boards(node).request("k", &COUNT).await.expect("an owner"))
}

/// Checks that the next item is the last, and returns its cause.
async fn end_within(time: Duration, values: &mut Subscription<Bytes>) -> MessageError {
    let error = Env::current()
        .timeout(time, values.next())
        .await
        .flatten()
        .expect("an item")
        .unwrap_err();
    assert!(error.is_transient() && error.key.is_some() && values.next().await.is_none());
    error.cause
}

#[test]
fn subscribers_get_each_value_in_order_and_then_an_error() {
    run(async {
        let replicas = start().await;
        let mut streams = [watch(&replicas[0], "k").await, watch(&replicas[2], "k").await];
        let caller = boards(&replicas[1]);
        for number in 1..=100 {
            caller.request("k", &to_bytes(number)).await.unwrap();
        }
        caller.request("k", &FORGET).await.unwrap_err();
        for values in &mut streams {
            for number in 1..=100 {
                assert_eq!(next(values).await, Some(Ok(to_bytes(number))));
            }
            assert_eq!(end_within(ms(10), values).await, MessageError::Dropped);
        }
    });
}

#[test]
fn request_and_plain_reply_give_one_value() {
    run(async {
        let replicas = start().await;
        let boards = boards(&replicas[0]);
        assert_eq!(boards.request("k", &WATCH).await, Ok(to_bytes(0)));
        let mut values = boards.subscribe("k", &COUNT).await.unwrap();
        assert_eq!(
            [next(&mut values).await, next(&mut values).await],
            [Some(Ok(to_bytes(0))), None]
        );
        assert!(!boards.subscribe("", &WATCH).await.unwrap_err().is_transient());
    });
}

#[test]
fn instance_is_idle_only_after_its_last_subscriber_has_gone() {
    run(async {
        let replicas = start().await;
        let dropped = watch(&replicas[0], "k").await;
        let _cut_off = watch(&replicas[1], "k").await;
        replicas.env.sleep(secs(60)).await;
        assert_eq!(
            (count(&replicas[2]).await, replicas.stats(2).await.subscribers),
            (2, 2)
        );

        drop(dropped);
        replicas.env.sleep(ms(10)).await;
        assert_eq!(count(&replicas[2]).await, 1);

        replicas.cut(1, 2);
        replicas.env.sleep(secs(11)).await;
        let stats = replicas.stats(2).await;
        assert_eq!((stats.subscribers, stats.entities_idled), (0, 0));

        replicas.env.sleep(secs(5)).await;
        assert_eq!(replicas.stats(2).await.entities_idled, 1);
    });
}

#[test]
fn quiet_stream_ends_when_its_owner_crashes_or_stops() {
    for crashes in [true, false] {
        run(async {
            let replicas = start().await;
            let mut values = watch(&replicas[1], "k").await;

            replicas.env.spawn(boards(&replicas[0]).run(board));
            if crashes {
                replicas.env.crash(replicas[2].id());
            } else {
                replicas[2].shutdown_within(secs(20)).await;
            }

            let cause = if crashes {
                MessageError::Disconnected
            } else {
                MessageError::Moved
            };
            assert_eq!(end_within(ms(3500), &mut values).await, cause);
            drop(watch(&replicas[1], "k").await);
        });
    }
}

#[test]
fn stream_ends_as_moved_when_a_new_replica_takes_its_shard() {
    run(async {
        let replicas = Replicas::start(3, settings()).await;
        let two_shards = |node| boards(node).shards(2);
        replicas.env.spawn(two_shards(&replicas[2]).run(board));

        // Enough keys to cover both shards.
        let mut streams = Vec::new();
        for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            let mut values = two_shards(&replicas[1]).subscribe(key, &WATCH).await.unwrap();
            assert_eq!(next(&mut values).await, Some(Ok(to_bytes(0))));
            streams.push(values);
        }

        replicas.env.spawn(two_shards(&replicas[0]).run(board));
        let mut moved = 0;
        for values in &mut streams {
            if let Some(end) = replicas.env.timeout(secs(5), next(values)).await {
                assert_eq!(end, Some(Err(MessageError::Moved)));
                moved += 1;
            }
        }
        assert!(0 < moved && moved < streams.len(), "{moved} streams have moved");
    });
}

#[test]
fn stream_of_a_hanging_instance_ends_when_its_lease_is_suspended() {
    run(async {
        let replicas = start().await;
        // The owner still reaches itself.
        let mut values = watch(&replicas[2], "k").await;
        boards(&replicas[2]).request("k", &HANG).await.unwrap_err();
        replicas.cut(2, 0);
        replicas.cut(2, 1);
        assert_eq!(end_within(ms(3300), &mut values).await, MessageError::Dropped);
        assert_eq!(replicas.stats(2).await.shards_suspended, 1);
    });
}

#[test]
fn subscribers_that_never_read_delay_nobody_and_have_bounded_memory() {
    // One stream reaches only its own limit. Twelve streams reach the limit of the node.
    for sleeping in [1, 12] {
        run(async {
            let replicas = start().await;
            let mut reader = watch(&replicas[2], "k").await;
            let mut sleepers = Vec::new();
            for _ in 0..sleeping {
                sleepers.push(watch(&replicas[2], "k").await);
            }

            let boards = boards(&replicas[2]);
            let value = Bytes::from(vec![0; (512 << 10) - 64]);
            for _ in 0..40 {
                boards.request("k", &value).await.unwrap();
                assert_eq!(next(&mut reader).await, Some(Ok(value.clone())));
            }
            assert_eq!(
                (
                    count(&replicas[2]).await,
                    replicas.stats(2).await.subscribers_too_slow
                ),
                (1, sleeping)
            );

            let mut kept = 0;
            for values in &mut sleepers {
                while let Ok(value) = next(values)
                    .await
                    .unwrap()
                    .inspect_err(|error| assert_eq!(*error, MessageError::TooSlow))
                {
                    kept += value.len() + 64;
                }
            }
            assert!((8 << 20..=64 << 20).contains(&kept), "{kept}");
        });
    }
}

#[test]
fn stream_ends_with_closed_when_its_own_node_leaves() {
    run(async {
        let replicas = start().await;
        let mut values = watch(&replicas[1], "k").await;
        replicas[1].shutdown().await;
        let error = values.next().await.unwrap().unwrap_err();
        assert!(error.cause == MessageError::Closed && !error.is_transient());
        assert_eq!(count(&replicas[0]).await, 0);
    });
}
