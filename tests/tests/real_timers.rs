//! A simulated service that uses smol's timers or threads fails its test.
//!
//! This is a program of its own, with one test, because each process starts smol's timer thread only once.
#![cfg(all(feature = "simulated", target_os = "linux"))]

use quorate_sim::{Cluster, Config, Duration, Env, Failure, Summary, simulate};
use std::future::pending;

fn run(program: fn(Cluster, Env) -> smol::future::BoxedLocal<()>) -> Result<Summary, Box<Failure>> {
    let schedule = "hosts 1\nchaos 1s".parse().unwrap();
    let simulation = simulate(Config::default()).seeds([1]).schedule(schedule);
    simulation
        .calm(Duration::from_secs(1))
        .run(program)
        .try_finally(|_| ())
}

#[test]
fn real_timer_fails_only_the_simulation_that_waits_for_it() {
    let failure = run(|_cluster, _| {
        Box::pin(async {
            let executor = smol::LocalExecutor::new();
            let timer = executor.spawn(smol::Timer::after(Duration::from_secs(1)));
            executor.run(timer).await;
            pending().await
        })
    });
    let text = failure.unwrap_err().to_string();
    assert!(text.contains("`smol::Timer` with `Cluster::sleep`"), "{text}");
    assert!(!text.contains("tokio"), "{text}");

    // Real timers keep firing beside a simulation that doesn't use them.
    let _ticks = smol::spawn(async {
        loop {
            smol::Timer::after(Duration::from_millis(1)).await;
        }
    });
    let result = run(|cluster, _| Box::pin(async move { cluster.leaving().await }));
    assert!(result.is_ok());

    let failure = run(|cluster, _| {
        Box::pin(async move {
            // Let the node fall idle, so that the call has to wake it.
            cluster.sleep(Duration::from_millis(10)).await.unwrap();
            let (sender, asked) = std::sync::mpsc::sync_channel(1);
            let handle = cluster.clone();
            let task = smol::spawn(async move {
                smol::future::poll_once(handle.status()).await;
                sender.send(()).unwrap();
            });
            asked.recv().unwrap();
            task.await;
            cluster.leaving().await;
        })
    });
    let text = failure.unwrap_err().to_string();
    assert!(
        text.contains("`smol::spawn` with a `smol::LocalExecutor`"),
        "{text}"
    );
}
