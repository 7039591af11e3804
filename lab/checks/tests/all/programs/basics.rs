//! Async programs in the simulator.

use quorate_checks::{block_on, checked, run_program};
use quorate_core::Locks;
use quorate_sim::quorate::LockError;
use quorate_sim::{Cluster, Draw, Duration, Env, Host, Instant, Report, Schedule, Sim, StartError, config};
use std::cell::RefCell;
use std::rc::Rc;

fn three_voters(seed: u64) -> Sim {
    checked()
        .seed(seed)
        .config(|_, config| config.locks(Locks::cluster_size(3)))
        .build()
}

#[test]
fn programs_take_lock_in_turn() {
    let log: Rc<RefCell<Vec<(Host, u64)>>> = Rc::default();
    let mut sim = three_voters(1);
    for _ in 0..3 {
        let log = log.clone();
        sim.node(move |cluster, env| {
            let log = log.clone();
            async move {
                cluster.ready().await.unwrap();
                loop {
                    let guard = cluster.lock("a").acquire().await.unwrap();
                    log.borrow_mut().push((env.host().unwrap(), guard.token()));
                    env.sleep(Duration::from_secs(1)).await;
                    guard.release().await.unwrap();
                }
            }
        });
    }

    sim.run_for(Duration::from_secs(100));
    let log = log.borrow();
    assert!(log.len() > 30, "{}", log.len());
    assert!(log.windows(2).all(|pair| pair[0].1 < pair[1].1));
    assert!((0..3).all(|host| log.iter().any(|(holder, _)| *holder == Host(host))));
}

#[test]
fn programs_exchange_messages_and_requests() {
    let mut sim = three_voters(2);
    for _ in 0..3 {
        sim.node(|cluster, env| async move {
            cluster.ready().await.unwrap();
            let pings = cluster.byte_topic("ping").without_self();
            env.spawn(pings.serve(|_, _| async { Ok("pong".into()) }));

            env.sleep(Duration::from_secs(5)).await;
            let answers = pings.request_all(&"ping".into()).await.unwrap();
            assert_eq!(answers.len(), 2);
            assert!(
                answers
                    .iter()
                    .all(|answer| answer.result.as_ref().unwrap() == "pong")
            );
            env.cover("answered");

            env.sleep(Duration::from_secs(5)).await;
            cluster.shutdown().await;
            env.cover("left");
        });
    }

    sim.run_for(Duration::from_secs(60));
    assert_eq!(sim.coverage()["answered"], 3);
    assert_eq!(sim.coverage()["left"], 3);
    assert_eq!(sim.apps().count(), 0);
}

/// The receiver declares the paused sender failed, and drops the casts that fill the sender's window. They have no
/// deadline, so the sender has to find that out.
#[test]
fn full_topic_continues_after_its_sender_was_paused() {
    let mut sim = checked()
        .config(|_, config| config.tune(|tuning| tuning.message_queue_size(16_usize)))
        .build();
    let sender = sim.node(|cluster, env| async move {
        let topic = cluster.byte_topic("news").without_self();
        env.sleep(Duration::from_secs(5)).await;
        loop {
            let _ = topic.cast_all(&"news".into()).await;
            env.sleep(Duration::from_millis(10)).await;
        }
    });

    sim.node(|cluster, env| async move {
        let reader = env.clone();
        env.spawn(cluster.byte_topic("news").concurrency(1).serve(move |_, _| {
            let env = reader.clone();
            async move {
                if env.true_time() < Instant::from_millis(60_000) {
                    env.sleep(Duration::from_secs(55)).await;
                }
                env.cover("read");
                Ok("".into())
            }
        }));
        std::future::pending().await
    });
    sim.node(|_, _| std::future::pending());

    sim.run_for(Duration::from_secs(20));
    assert!(!sim.coverage().contains_key("read"), "the window is full");

    sim.pause(sender);
    sim.run_for(Duration::from_secs(20));
    sim.resume(sender);
    sim.run_for(Duration::from_secs(30));

    let read = sim.coverage()["read"];
    sim.run_for(Duration::from_secs(5));
    assert!(sim.coverage()["read"] > read + 400, "{:?}", sim.coverage());
}

/// Runs a program that uses many functions, on a schedule that is drawn from a seed.
fn busy(seed: u64) -> Report {
    let mut draw = Draw::default();
    draw.hosts = 3..=5;
    draw.chaos = Duration::from_secs(60);
    let schedule = Schedule::draw(seed, &draw);
    run_program(&schedule, || busy_program)
}

async fn busy_program(cluster: Cluster, env: Env) {
    let topic = cluster.byte_topic("t");
    let reader = env.clone();
    env.spawn(topic.serve(move |_, _| {
        reader.cover("message");
        async { Ok("pong".into()) }
    }));

    let speaker = cluster.clone();
    let task_env = env.clone();
    env.spawn(async move {
        loop {
            task_env
                .sleep(Duration::from_millis(200 + task_env.random() % 2_000))
                .await;
            let done = match task_env.random() % 3 {
                0 => topic.broadcast(&"news".into()).await.is_err(),
                1 => topic.request_all(&"ping".into()).await.is_err(),
                _ => topic.cast_all(&"gossip".into()).await.is_err(),
            };
            if done && speaker.refresh_seeds().await.is_err() {
                return;
            }
        }
    });

    loop {
        let lock = cluster.lock("a").ttl(Duration::from_secs(3)).acquire();
        match env.timeout(Duration::from_secs(20), lock).await {
            Some(Ok(guard)) => {
                env.cover("held");
                let _ = env.timeout(Duration::from_millis(300), guard.lost()).await;
                if guard.check().is_ok() {
                    env.cover("still held");
                }
            }
            Some(Err(LockError::Closed)) => return,
            Some(Err(_)) | None => {}
        }
        env.sleep(Duration::from_millis(env.random() % 2_000)).await;
    }
}

#[test]
fn runs_of_programs_have_no_violation() {
    let mut held = 0;
    for seed in 0..12 {
        let report = busy(seed);
        assert_eq!(report.violation, None, "seed {seed}");
        held += report.coverage.get("held").copied().unwrap_or_default();
    }
    assert!(held > 100, "{held}");
}

#[test]
fn same_seed_gives_same_run() {
    assert_eq!(busy(3), busy(3));
}

#[test]
fn future_runs_outside_of_all_processes() {
    let tokens = block_on(1, async {
        let env = Env::current();
        let base = || config().locks(Locks::cluster_size(3));
        let first = env.start(base()).await.unwrap();
        let seed = first.local_addr().to_string();
        let second = env.start(base().seed(&seed)).await.unwrap();
        let third = env.start(base().seed(&seed)).await.unwrap();

        let mut tokens = Vec::new();
        for cluster in [&first, &second, &third] {
            cluster.ready().await.unwrap();
            tokens.push(cluster.lock("a").acquire().await.unwrap().token());
        }

        // The address is in use until its node has left.
        let bind = base().bind(first.local_addr().to_string());
        let error = env.start(bind.clone()).await.unwrap_err();
        assert!(matches!(error, StartError::Bind { .. }), "{error}");

        first.shutdown().await;
        let restarted = env
            .start(bind.seed(second.local_addr().to_string()))
            .await
            .unwrap();
        restarted.ready().await.unwrap();
        assert_eq!(restarted.local_addr().to_string(), seed);

        env.crash(restarted.id());
        assert!(restarted.closed().await.is_err());
        tokens
    });

    assert!(tokens.windows(2).all(|pair| pair[0] < pair[1]), "{tokens:?}");
}

#[test]
#[should_panic(expected = "deadlock")]
fn future_that_nothing_can_wake_is_deadlock() {
    block_on(1, std::future::pending::<()>());
}

/// Runs a program on one host, with a seed that is run twice. Returns the violation by `determinism`, if there is one.
fn run_alone<F: Future<Output = ()> + 'static>(
    program: impl Fn(Cluster, Env) -> F + Copy + 'static,
) -> Option<String> {
    let mut schedule = Schedule::calm(16, 1);
    schedule.chaos = Duration::from_secs(5);
    let violation = run_program(&schedule, || program).violation?;
    assert!(
        matches!(violation.source, "determinism" | "threads"),
        "{violation}"
    );
    Some(violation.message)
}

#[test]
fn real_time_and_randomness_are_detected() {
    let clean = run_alone(|_, env| async move {
        for _ in 0..20 {
            env.sleep(Duration::from_millis(env.random() % 100)).await;
        }
        env.cover("slept");
    });
    assert_eq!(clean, None);

    let clock = run_alone(|_, env| async move {
        let begun = std::time::Instant::now();
        env.sleep(Duration::from_secs(2)).await;
        env.sleep(begun.elapsed()).await;
    });
    let message = clock.expect("a real clock decided");
    assert!(message.contains(" s and 2."), "{message}");

    let map = run_alone(|_, env| async move {
        #[allow(clippy::disallowed_types, reason = "the test needs a disallowed type")]
        let map: std::collections::HashMap<u64, ()> = (1..50).map(|n| (n, ())).collect();
        for number in map.keys() {
            env.sleep(Duration::from_millis(*number)).await;
        }
    });
    assert!(map.is_some_and(|message| message.contains("hash map")));
}

#[test]
fn wakeup_from_another_thread_is_detected() {
    let message = run_alone(|_, env| async move {
        let mut was_polled = false;
        std::future::poll_fn(|cx| {
            let waker = cx.waker().clone();
            if std::mem::replace(&mut was_polled, true) {
                return std::task::Poll::Ready(());
            }
            let thread = std::thread::spawn(move || waker.wake());
            thread
                .join()
                .map_or(std::task::Poll::Ready(()), |()| std::task::Poll::Pending)
        })
        .await;
        env.sleep(Duration::from_secs(1)).await;
    });
    assert!(message.is_some_and(|message| message.contains("another thread")));
}

#[test]
fn panic_is_reported_with_task_and_process() {
    let mut schedule = Schedule::calm(1, 2);
    schedule.chaos = Duration::from_secs(5);
    let report = run_program(&schedule, || {
        |cluster, env: Env| async move {
            let task_env = env.clone();
            env.spawn(async move {
                let _node = cluster;
                task_env.sleep(Duration::from_secs(1)).await;
                assert_ne!(task_env.host(), Some(Host(1)), "on purpose");
            });
        }
    });

    let violation = report.violation.unwrap();
    assert_eq!(violation.source, "program");
    assert!(violation.message.contains("task 2 of process") && violation.message.contains("on host 1"));
    assert!(violation.message.contains("on purpose"), "{violation}");
}

#[test]
fn time_passes_when_task_never_waits() {
    let mut sim = checked().seed(1).build();
    sim.node(|cluster, env| async move {
        let begun = env.now();
        let mut turns = 0;
        while env.now() - begun < Duration::from_millis(20) {
            futures_lite::future::yield_now().await;
            turns += 1;
        }
        assert!((15_000..25_000).contains(&turns), "{turns}");
        env.cover("over");
        drop(cluster);
    });

    sim.run_for(Duration::from_secs(1));
    assert_eq!(sim.coverage()["over"], 1);

    let turns = block_on(1, async {
        let env = Env::current();
        let task_env = env.clone();
        let task = env.spawn(async move {
            let mut turns = 0;
            while task_env.now() < Instant::from_millis(10) {
                futures_lite::future::yield_now().await;
                turns += 1;
            }
            turns
        });

        env.sleep(Duration::from_millis(5)).await;
        assert_eq!(env.now(), Instant::from_millis(5));
        task.await
    });
    assert!((8_000..12_000).contains(&turns), "{turns}");
}

/// Part of the violation for a task that never waits.
const NEVER_WAITS: &str = "is in a busy loop";

#[test]
fn endless_task_is_detected() {
    let mut schedule = Schedule::calm(1, 2);
    schedule.chaos = Duration::from_secs(5);
    let spin = || async {
        loop {
            futures_lite::future::yield_now().await;
        }
    };

    let report = run_program(&schedule, move || {
        move |cluster, env: Env| async move {
            env.sleep(Duration::from_secs(1)).await;
            if env.host() == Some(Host(1)) {
                env.spawn(async move {
                    let _node = cluster;
                    spin().await;
                });
            } else {
                std::future::pending::<()>().await;
            }
        }
    });

    let violation = report.violation.expect("the program never waits");
    assert_eq!(violation.source, "program");
    assert!(violation.message.contains("task 2 of process") && violation.message.contains("on host 1"));
    assert!(violation.message.contains(NEVER_WAITS), "{violation}");

    // This is also detected after the node has left, and for a future outside of all processes.
    let report = run_program(&schedule, move || {
        move |cluster: Cluster, _| async move {
            cluster.shutdown().await;
            spin().await;
        }
    });
    assert!(
        report
            .violation
            .is_some_and(|violation| violation.message.contains(NEVER_WAITS))
    );

    let outside = std::panic::catch_unwind(|| block_on(1, spin()));
    let message = outside.unwrap_err().downcast::<String>().unwrap();
    assert!(
        message.contains("task 1 of nobody") && message.contains(NEVER_WAITS),
        "{message}"
    );
}

#[test]
fn busy_task_is_allowed_when_it_sometimes_waits() {
    let mut sim = checked().seed(1).build();
    sim.node(|cluster, env| async move {
        for _ in 0..400 {
            for _ in 0..5_000 {
                futures_lite::future::yield_now().await;
            }
            env.sleep(Duration::from_millis(1)).await;
        }
        env.cover("over");
        drop(cluster);
    });
    sim.run_for(Duration::from_secs(10));
    assert_eq!(sim.coverage()["over"], 1);
}

#[test]
fn channels_races_and_cancelled_tasks_work() {
    let (order, elapsed) = block_on(1, async {
        let env = Env::current();
        let begun = env.now();
        let (sender, receiver) = async_channel::bounded(1);
        for number in 0..3_u64 {
            let sender = sender.clone();
            let task_env = env.clone();
            env.spawn(async move {
                task_env.sleep(Duration::from_millis(10 * (3 - number))).await;
                sender.send(number).await.unwrap();
            });
        }
        drop(sender);

        let slow = env.spawn(std::future::pending::<()>());
        slow.cancel();

        let mut order = Vec::new();
        while let Ok(number) = receiver.recv().await {
            order.push(number);
        }

        let long = env.sleep(Duration::from_secs(100));
        let short = env.sleep(Duration::from_secs(1));
        futures_lite::future::race(long, short).await;

        assert_eq!(env.spawn(async { 42 }).await, 42);
        let never = env.timeout(Duration::from_secs(2), std::future::pending::<()>());
        assert_eq!(never.await, None);
        (order, env.now() - begun)
    });

    assert_eq!(order, [2, 1, 0]);
    assert_eq!(elapsed, Duration::from_millis(3_030));
}

#[test]
fn program_survives_pauses_slowness_and_clock_jumps() {
    use quorate_sim::FaultKind;
    let mut sim = three_voters(5);
    let nodes: Vec<_> = (0..3)
        .map(|_| {
            sim.node(|cluster, env| async move {
                let mut acquired = 0;
                loop {
                    let guard = cluster
                        .lock("a")
                        .ttl(Duration::from_secs(5))
                        .acquire()
                        .await
                        .unwrap();
                    env.sleep(Duration::from_millis(100)).await;
                    if guard.check().is_err() {
                        env.cover("lost");
                    }
                    acquired += 1;
                    if acquired == 10 {
                        env.cover("ten times");
                    }
                }
            })
        })
        .collect();

    sim.run_for(Duration::from_secs(10));
    // One of the hosts holds the lock now.
    for host in (0..3).map(Host) {
        sim.inject(FaultKind::Pause { host }, Duration::from_secs(7));
    }
    sim.run_for(Duration::from_secs(10));

    for host in (0..3).map(Host) {
        sim.inject(FaultKind::Pause { host }, Duration::from_secs(7));
        sim.run_for(Duration::from_secs(10));

        sim.inject(
            FaultKind::Slow {
                host,
                each: Duration::from_millis(30),
            },
            Duration::from_secs(5),
        );
        sim.run_for(Duration::from_secs(10));

        sim.inject(
            FaultKind::Jump {
                host,
                by: Duration::from_secs(8),
            },
            Duration::ZERO,
        );
        sim.run_for(Duration::from_secs(10));
    }

    assert_eq!(sim.coverage()["ten times"], 3);
    assert!(sim.coverage()["lost"] > 0);
    assert!(nodes.iter().all(|&node| sim.is_running(node)));
}
