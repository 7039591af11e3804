//! Runs the service in the simulator, while replicas crash, pause, and are partitioned, scaled and replaced.

use quorate::{Config, Locks};
use quorate_sim::{Env, Instant, simulate};
use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Mutex;
use std::time::Duration;
use tenants::Event;

/// Returns the tenant table. During the first minute, it gains one tenant and loses one every 20 s.
fn table(env: &Env) -> Vec<String> {
    let first = ((env.true_time() - Instant::ZERO).as_secs() / 20).min(3);
    (first..first + 16)
        .map(|number| format!("tenant-{number}"))
        .collect()
}

/// The last step of each tenant, with its token, and the last successful request to a shard.
#[derive(Default)]
struct Seen {
    steps: BTreeMap<String, (u64, Instant)>,
    owner: Instant,
}

fn record(env: &Env, event: Event) {
    let seen = env.shared::<Mutex<Seen>>();
    let now = env.true_time();
    let mut seen = seen.lock().unwrap();

    match event {
        Event::Work { tenant, token } => {
            let (newest, _) = seen.steps.get(&tenant).copied().unwrap_or_default();
            assert!(
                token >= newest,
                "tenant {tenant} has two replicas: token {token} works after {newest}"
            );
            seen.steps.insert(tenant, (token, now));
        }
        Event::Steps(Ok(_)) => seen.owner = now,
        _ => {}
    }
}

#[test]
fn each_tenant_has_one_replica_under_faults() {
    simulate(Config::default().locks(Locks::witness("kubernetes:tenants")))
        .replicas(2..=8)
        .run(|cluster, env: Env| {
            let stop = env.stop_requested();
            let database = env.clone();
            let table = move || ready(Ok(table(&database)));
            tenants::run(cluster, table, stop, move |event| record(&env, event))
        })
        .finally(|env: Env| {
            let seen = env.shared::<Mutex<Seen>>();
            let recently = env.true_time() - Duration::from_secs(2);
            let seen = seen.lock().unwrap();

            let mut tenants = table(&env);
            tenants.sort();
            let working = seen.steps.iter().filter(|(_, (_, last))| *last > recently);
            assert_eq!(
                working.map(|(tenant, _)| tenant.clone()).collect::<Vec<_>>(),
                tenants
            );
            assert!(seen.owner > recently, "the replicas of the tenants do not answer");
        });
}
