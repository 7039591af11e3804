//! Code that uses tokio, in simulated processes.

use crate::{ms, secs};
use quorate_sim::quorate::Locks;
use quorate_sim::{Cluster, Config, Env, FaultKind, Host, Sim};
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::{JoinSet, LocalSet, spawn_blocking, spawn_local, yield_now};
use tokio::time::{self, Instant, sleep, timeout};

const HOST: Host = Host(0);

/// Starts a program on one host. Its node runs on when the program returns.
fn start<F: Future<Output = ()> + 'static>(program: impl Fn(Cluster, Env) -> F + 'static) -> Sim {
    let mut sim = Sim::builder().tokio(true).collect_violations().build();
    sim.node(move |cluster, env| {
        let main = program(cluster.clone(), env.clone());
        async move {
            main.await;
            env.cover("returned");
            cluster.leaving().await;
        }
    });
    sim
}

fn count(sim: &Sim, name: &str) -> u64 {
    assert_eq!(sim.violations(), []);
    sim.coverage().get(name).copied().unwrap_or_default()
}

fn violation(mut sim: Sim) -> String {
    sim.run_for(secs(5));
    sim.violations().first().expect("a violation").to_string()
}

/// Starts a task that counts a tick every 100 ms.
fn start_ticker() -> Sim {
    start(|_, _| async {
        tokio::spawn(async {
            loop {
                sleep(ms(100)).await;
                Env::current().cover("tick");
            }
        });
    })
}

#[test]
fn timers_fire_at_their_time() {
    let mut sim = start(|_, env| async move {
        let begun = Instant::now();
        let true_begun = env.true_time();
        sleep(ms(1_234)).await;
        tokio::spawn(sleep(ms(1))).await.unwrap();
        assert!(timeout(secs(70), pending::<()>()).await.is_err());
        let mut interval = time::interval(ms(5));
        for _ in 0..4 {
            interval.tick().await;
        }
        assert_eq!(begun.elapsed(), ms(71_250));
        assert_eq!(env.true_time() - true_begun, ms(71_250));
    });
    sim.run_for(secs(72));
    assert_eq!(count(&sim, "returned"), 1);
}

#[test]
fn tasks_and_channels_take_no_time() {
    let mut sim = start(|cluster, env| async move {
        env.sleep(ms(1) / 3).await;
        let begun = env.true_time();

        let (sender, mut receiver) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        for number in 0..20 {
            let cluster = cluster.clone();
            let sender = sender.clone();
            tasks.spawn(async move {
                // The driver answers from outside of the runtime.
                cluster.stats().await.unwrap();
                yield_now().await;
                sender.send(number).await.unwrap();
            });
        }
        drop(sender);

        let mut sum = 0;
        while let Some(number) = receiver.recv().await {
            sum += number;
        }
        assert_eq!((sum, tasks.join_all().await.len()), (190, 20));

        yield_now().await;
        let local = LocalSet::new();
        assert_eq!(
            local
                .run_until(async { spawn_local(async { 7 }).await })
                .await
                .unwrap(),
            7
        );

        let (sender, receiver) = oneshot::channel();
        env.spawn(async { sender.send(()) });
        tokio::select! {
            _ = receiver => {}
            () = sleep(ms(1)) => panic!("the message was late"),
        }

        assert_eq!(env.true_time(), begun);
    });

    sim.run_for(secs(1));
    assert_eq!(count(&sim, "returned"), 1);
}

#[test]
fn task_wakes_when_another_process_notifies_it() {
    let mut sim = start(|_, env| async move {
        let waiter = tokio::spawn(async move { env.shared::<Notify>().notified().await });
        waiter.await.unwrap();
    });
    sim.run_for(secs(1));
    assert_eq!(count(&sim, "returned"), 0);
    sim.node(|_, env| async move { env.shared::<Notify>().notify_one() });
    sim.run_for(ms(2));
    assert_eq!(count(&sim, "returned"), 1);
}

/// This is why the two builds give different runs for one seed.
#[test]
fn only_a_runtime_that_ticks_notices_another_process_late() {
    let mut sim = start(|_, env| async move {
        tokio::spawn(async move {
            env.shared::<Notify>().notified().await;
            env.cover("woke");
        });
    });
    sim.run_for(secs(1));

    // The runtimes of both processes tick at whole milliseconds, and this is halfway between two.
    sim.node(|_, env| async move {
        env.sleep(ms(3) / 2).await;
        env.shared::<Notify>().notify_one();
    });
    sim.run_for(ms(7) / 4);
    assert_eq!(count(&sim, "woke"), u64::from(cfg!(quorate_skip_time)));
    sim.run_for(ms(1));
    assert_eq!(count(&sim, "woke"), 1);
}

/// So is this.
#[test]
fn only_a_runtime_that_ticks_polls_a_woken_task_before_the_program() {
    let mut sim = start(|_, env| async move {
        let spawned = env.clone();
        tokio::spawn(async move {
            spawned.shared::<Notify>().notified().await;
            spawned.cover("woke");
            spawned.shared::<AtomicBool>().store(true, Ordering::Relaxed);
        });

        env.shared::<Notify>().notified().await;
        if env.shared::<AtomicBool>().load(Ordering::Relaxed) {
            env.cover("came second");
        }
    });
    sim.run_for(secs(1) + ms(1) / 2);

    sim.node(|_, env| async move { env.shared::<Notify>().notify_waiters() });
    sim.run_for(ms(2));
    assert_eq!(count(&sim, "woke"), 1);
    assert_eq!(count(&sim, "came second"), u64::from(!cfg!(quorate_skip_time)));
}

#[test]
fn tasks_stand_still_when_process_is_paused() {
    let mut sim = start_ticker();
    sim.run_for(ms(1_050));
    sim.inject(FaultKind::Pause { host: HOST }, secs(5));
    sim.run_for(ms(4_999));
    assert_eq!(count(&sim, "tick"), 10);
    // The clock has run on, so the timer is overdue.
    sim.run_for(ms(1));
    assert_eq!(count(&sim, "tick"), 11);
}

#[test]
fn timers_follow_clock_of_host() {
    let mut sim = start_ticker();
    let host = HOST;
    let ppm = 1_000_000;
    sim.inject(FaultKind::Drift { host, ppm }, secs(1));
    sim.run_for(secs(1));
    assert_eq!(count(&sim, "tick"), 20);
    sim.inject(FaultKind::Freeze { host }, secs(3));
    sim.run_for(secs(3));
    assert_eq!(count(&sim, "tick"), 20);
    sim.inject(FaultKind::Jump { host, by: ms(100) }, ms(0));
    sim.run_for(ms(0));
    assert_eq!(count(&sim, "tick"), 21);
}

#[test]
fn tasks_are_dropped_when_process_crashes() {
    struct SpawnsWhenDropped;

    impl Drop for SpawnsWhenDropped {
        fn drop(&mut self) {
            Env::current().cover("dropped");
            tokio::spawn(async { Env::current().cover("ran after the crash") });
        }
    }

    let hold = || async {
        let _value = SpawnsWhenDropped;
        pending::<()>().await;
    };
    let mut sim = start(move |_, _| async move {
        tokio::spawn(hold());
        hold().await;
    });

    sim.run_for(secs(1));
    sim.inject(FaultKind::Crash { host: HOST }, secs(1));
    sim.run_for(secs(2));

    assert_eq!(count(&sim, "dropped"), 2);
    assert_eq!(count(&sim, "ran after the crash"), 0);
}

#[test]
fn panic_is_reported_when_a_loop_catches_it() {
    let text = violation(start(|cluster, _| async move {
        let topic = cluster.byte_topic("topic");
        let serve = topic.serve(|_, _| async { panic!("on purpose") });
        let _ = tokio::join!(serve, topic.request(cluster.id(), &Default::default()));
    }));
    assert!(text.contains("the program panicked: on purpose"), "{text}");
}

/// The loop only restarts the work, so without a report the failed assertion would pass unnoticed.
#[test]
fn panic_in_work_is_reported_without_tokio() {
    let mut sim = Sim::builder()
        .config(|_, _| Config::default().locks(Locks::alone()))
        .collect_violations()
        .build();
    sim.node(|cluster, _| async move {
        let _ = cluster
            .shards("shards", 1)
            .run(|_, _| async { panic!("on purpose") })
            .await;
    });
    let text = violation(sim);
    assert!(text.contains("the program panicked: on purpose"), "{text}");
}

#[test]
#[should_panic(expected = "the program panicked: on purpose")]
fn panic_in_work_fails_block_on() {
    quorate_sim::block_on(0, async {
        let env = Env::current();
        let config = Config::default().locks(Locks::alone());
        let cluster = env.start(config).await.unwrap();
        let _ = cluster
            .elect("leader")
            .lead(|_| async { panic!("on purpose") })
            .await;
    });
}

#[test]
fn panic_is_reported_when_nothing_awaits_the_task() {
    let text = violation(start(|_, _| async {
        tokio::spawn(async {
            sleep(secs(1)).await;
            panic!("on purpose");
        });
    }));
    assert_eq!(
        text,
        "program: process 0 on host 0: a tokio task panicked: on purpose (at 1.000 s)"
    );
}

#[test]
fn endless_task_is_reported() {
    let text = violation(start(|_, _| async {
        tokio::spawn(async {
            loop {
                yield_now().await;
            }
        });
    }));
    assert!(
        text.contains("a tokio task of process 0 on host 0 is in a busy loop"),
        "{text}"
    );
}

#[test]
fn blocking_task_is_reported() {
    let text = violation(start(|_, _| async { spawn_blocking(|| ()).await.unwrap() }));
    assert!(text.starts_with("threads: a task started a thread"), "{text}");
}

#[test]
fn panic_names_remedy_when_process_has_no_runtime() {
    let mut sim = Sim::builder().collect_violations().build();
    sim.node(|_, _| async { sleep(secs(1)).await });
    assert!(violation(sim).contains("`Builder::tokio`"));
}
