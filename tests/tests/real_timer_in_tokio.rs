//! A real timer fails a simulated service even if a tokio task waits for it.
//!
//! Like `real_timers.rs`, this has to be the first user of smol's timer thread in its process.
#![cfg(all(feature = "simulated", target_os = "linux"))]

use quorate_sim::{Config, Duration, simulate};

#[test]
fn real_timer_in_a_tokio_task_fails_the_simulation() {
    let schedule = "hosts 1\nchaos 1s".parse().unwrap();
    let simulation = simulate(Config::default()).seeds([1]).schedule(schedule);
    let test = simulation.calm(Duration::from_secs(1)).run(async |cluster, _| {
        // Only a timer that fires after the run gives itself away, so repeat it in case the machine is very slow.
        tokio::spawn(async {
            loop {
                smol::Timer::after(Duration::from_secs(5)).await;
            }
        });
        cluster.leaving().await;
    });

    let text = test.try_finally(|_| ()).unwrap_err().to_string();
    assert!(text.contains("`smol::Timer` with `Cluster::sleep`"), "{text}");
}
