//! The casts and messages that a replica has accepted just before it stops.

use crate::fixtures::replicas::{Replicas, settings, to_bytes, to_number, with_replicas};
use crate::{ms, secs};
use bytes::Bytes;
use futures_lite::future::zip;
use quorate_sim::{Cluster, Duration, Env};
use std::cell::RefCell;
use std::future::pending;
use std::rc::Rc;

const TOPIC: &str = "evict";

#[derive(Clone, Copy, Debug)]
enum Stop {
    Shutdown,
    GracefulShutdown,
    LastHandle,
}

#[derive(Clone, Copy, Debug)]
enum To {
    One,
    All,
}

/// Serves the topic, and returns the numbers that arrive.
fn collect(node: &Cluster) -> Rc<RefCell<Vec<u64>>> {
    collect_slowly(node, 1, Duration::ZERO)
}

/// Like [`collect`], with handlers that take this long.
fn collect_slowly(node: &Cluster, concurrency: usize, time: Duration) -> Rc<RefCell<Vec<u64>>> {
    let arrived = Rc::new(RefCell::new(Vec::new()));
    let numbers = Rc::clone(&arrived);
    Env::current().spawn(
        node.byte_topic(TOPIC)
            .concurrency(concurrency)
            .serve(move |message, _| {
                let numbers = Rc::clone(&numbers);
                async move {
                    if !time.is_zero() {
                        Env::current().sleep(time).await;
                    }
                    numbers.borrow_mut().push(to_number(&message));
                    Ok(Bytes::new())
                }
            }),
    );
    arrived
}

async fn check_arrival(replicas: Replicas, stop: Stop, to: To, count: u64) {
    let env = &replicas.env;
    let arrived = collect(&replicas[0]);
    let config = settings().seed(replicas[0].local_addr().to_string());
    let sender = env.start(config).await.unwrap();
    env.sleep(secs(3)).await;

    let topic = sender.byte_topic(TOPIC).without_self();
    for number in 0..count {
        match to {
            To::One => topic.cast(replicas[0].id(), &to_bytes(number)).await.unwrap(),
            To::All => topic.cast_all(&to_bytes(number)).await.unwrap(),
        }
    }

    match stop {
        Stop::Shutdown => sender.shutdown().await,
        Stop::GracefulShutdown => sender.shutdown_within(secs(20)).await,
        Stop::LastHandle => drop((topic, sender)),
    }
    env.sleep(secs(1)).await;

    let case = format!("{stop:?}, {count} casts to {to:?}");
    assert!(arrived.take().into_iter().eq(0..count), "{case}");
    assert!(replicas[0].members().is_empty(), "{case}");
}

#[test]
fn accepted_casts_arrive_however_their_sender_stops() {
    for stop in [Stop::Shutdown, Stop::GracefulShutdown, Stop::LastHandle] {
        for to in [To::One, To::All] {
            for count in [1, 100, 2000] {
                with_replicas(1, async |replicas| check_arrival(replicas, stop, to, count).await);
            }
        }
    }
}

#[test]
fn shutdown_retransmits_a_lost_cast_while_its_leader_has_stopped() {
    with_replicas(3, async |replicas| {
        let env = &replicas.env;
        let arrived = collect(&replicas[2]);
        let leader = env.spawn(replicas[1].elect("leader").lead(|_| pending()));
        env.sleep(secs(1)).await;

        replicas.cut(1, 2);
        let topic = replicas[1].byte_topic(TOPIC);
        topic.cast(replicas[2].id(), &to_bytes(7)).await.unwrap();

        let others = async {
            let successor = replicas[0].lock("leader").wait(ms(100)).await;
            assert!(successor.is_ok(), "{successor:?}");
            assert_eq!(leader.await, Ok(()));

            env.sleep(secs(2)).await;
            replicas.heal();
        };
        zip(replicas[1].shutdown(), others).await;
        assert_eq!(arrived.take(), [7]);
    });
}

#[test]
fn cast_that_cannot_arrive_delays_a_shutdown_by_at_most_the_message_timeout() {
    for (is_abrupt, limit) in [(false, secs(6)), (true, secs(1))] {
        with_replicas(3, async |replicas| {
            replicas.cut(1, 2);
            let topic = replicas[1].byte_topic(TOPIC);
            topic.cast(replicas[2].id(), &to_bytes(7)).await.unwrap();

            let shutdown = async {
                if is_abrupt {
                    replicas[1].shutdown_within(Duration::ZERO).await;
                } else {
                    replicas[1].shutdown().await;
                }
            };
            assert_eq!(replicas.env.timeout(limit, shutdown).await, Some(()));
        });
    }
}

#[test]
fn backlog_of_casts_goes_on_until_the_limit_while_it_makes_progress() {
    // Each case has the handler's time, the limit, when the shutdown should end, and whether all casts arrive.
    let cases = [
        (ms(10), secs(60), secs(25)..secs(30), true),
        (ms(10), secs(15), secs(15)..secs(16), false),
        (secs(9999), secs(60), secs(5)..secs(6), false),
    ];

    for (time, limit, expected, is_complete) in cases {
        with_replicas(3, async |replicas| {
            let env = &replicas.env;
            let arrived = collect_slowly(&replicas[2], 1, time);
            let topic = replicas[1].byte_topic(TOPIC).without_self();
            for number in 0..3000 {
                topic.cast_all(&to_bytes(number)).await.unwrap();
            }

            // Casts that were made later don't count as progress.
            let chatter = replicas[1].byte_topic("chatter");
            env.spawn(async move {
                while chatter.cast_all(&Bytes::new()).await.is_ok() {
                    Env::current().sleep(ms(100)).await;
                }
            });

            let began = env.now();
            replicas[1].shutdown_within(limit).await;
            assert!(expected.contains(&(env.now() - began)), "{:?}", env.now() - began);

            env.sleep(secs(10)).await;
            assert_eq!(arrived.take().into_iter().eq(0..3000), is_complete);
        });
    }
}

#[test]
fn plain_shutdown_lets_handlers_finish_each_confirmed_message_although_more_keep_coming() {
    for (concurrency, pause) in [(1, secs(1)), (256, ms(10))] {
        with_replicas(3, async |replicas| {
            let env = &replicas.env;
            let handled = collect_slowly(&replicas[2], concurrency, ms(50));
            let topic = replicas[1].byte_topic(TOPIC);
            let send = async |number| topic.send(replicas[2].id(), &to_bytes(number)).await.is_ok();
            for number in 0..10 {
                assert!(send(number).await);
            }

            let flood = async {
                let mut confirmed = 10;
                while send(confirmed).await {
                    confirmed += 1;
                    env.sleep(pause).await;
                }
                confirmed
            };
            let stop = async {
                env.timeout(secs(1), replicas[2].shutdown()).await.unwrap();
                handled.take()
            };

            let (confirmed, handled) = zip(flood, stop).await;
            assert!(
                (0..confirmed).all(|number| handled.contains(&number)),
                "{confirmed}: {handled:?}"
            );
        });
    }
}

#[test]
fn handler_that_hangs_costs_a_plain_shutdown_ten_seconds() {
    with_replicas(3, async |replicas| {
        let env = &replicas.env;
        collect_slowly(&replicas[2], 1, secs(9999));
        let topic = replicas[1].byte_topic(TOPIC);
        topic.send(replicas[2].id(), &to_bytes(0)).await.unwrap();

        assert_eq!(env.timeout(ms(9900), replicas[2].shutdown()).await, None);
        assert_eq!(env.timeout(secs(1), replicas[2].shutdown()).await, Some(()));
    });
}
