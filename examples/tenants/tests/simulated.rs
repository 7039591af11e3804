//! Runs the service in the simulator, while replicas crash, pause, are cut off, scaled and replaced.

use quorate::{Config, Locks};
use quorate_sim::{Env, Instant, simulate};
use std::sync::Mutex;
use std::time::Duration;
use tenants::{Event, TENANTS};

/// The last step of each tenant, with its token, and the last successful requests to the leader and to a shard.
#[derive(Default)]
struct Seen {
    steps: [(u64, Instant); TENANTS],
    quota: Instant,
    owner: Instant,
}

fn record(env: &Env, event: Event) {
    let (seen, now) = (env.shared::<Mutex<Seen>>(), env.true_time());
    let mut seen = seen.lock().unwrap();
    match event {
        Event::Work { tenant, token } => {
            let (newest, _) = seen.steps[tenant];
            assert!(
                token >= newest,
                "tenant {tenant} has two replicas: token {token} works after {newest}"
            );
            seen.steps[tenant] = (token, now);
        }
        Event::Quota(Ok(10)) => seen.quota = now,
        Event::Owner(Ok(_)) => seen.owner = now,
        _ => {}
    }
}

#[test]
fn each_tenant_has_one_replica_under_faults() {
    simulate(Config::default().locks(Locks::witness("kubernetes:tenants")))
        .replicas(2..=8)
        .run(|cluster, env: Env| {
            let stop = env.stop_requested();
            tenants::run(cluster, stop, move |event| record(&env, event))
        })
        .finally(|env: Env| {
            let (seen, recently) = (
                env.shared::<Mutex<Seen>>(),
                env.true_time() - Duration::from_secs(2),
            );
            let seen = seen.lock().unwrap();
            for (tenant, &(_, last)) in seen.steps.iter().enumerate() {
                assert!(last > recently, "no replica works for tenant {tenant}");
            }
            assert!(seen.quota > recently, "the leader does not answer");
            assert!(seen.owner > recently, "the replicas of the tenants do not answer");
        });
}
