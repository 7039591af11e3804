//! The built-in program: async code that uses locks, for deliberate bugs of the driver.

use quorate_sim::quorate::AcquireError;
use quorate_sim::{Cluster, Duration, Env, Observer, Report, Schedule, run_program, run_program_observed};

/// Maximum time for a step after the chaos, in which nothing disturbs.
const IN_TIME: Duration = Duration::from_secs(1);
/// Maximum time of an attempt. It is repeated if a step was late, because the group may have changed its leader.
const ATTEMPT_TIME: Duration = Duration::from_secs(5);
const ATTEMPTS: u32 = 3;
/// Time from the first grant after the chaos until the checks.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Runs the program on every host of a schedule.
pub(super) fn run(schedule: &Schedule) -> Report {
    let calm_at = calm_at(schedule);
    run_program(schedule, || move |cluster, env| user(cluster, env, calm_at))
}

/// As [`run`], with an additional observer.
pub(super) fn run_observed<O: Observer>(schedule: &Schedule, observer: O) -> (Report, O) {
    let calm_at = calm_at(schedule);
    let make = || move |cluster, env| user(cluster, env, calm_at);
    run_program_observed(schedule, make, observer)
}

/// Returns the true time after the chaos. Runs begin at one second.
fn calm_at(schedule: &Schedule) -> Duration {
    schedule.chaos + Duration::from_secs(2)
}

/// Takes locks during the chaos. Then checks what the documentation of guards and watches promises.
async fn user(cluster: Cluster, env: Env, calm_at: Duration) {
    let millis = |below: u64| Duration::from_millis(env.random() % below);
    while env.true_time().as_nanos() < calm_at.as_nanos() as u64 {
        // Short leases are renewed often.
        let lock = cluster
            .lock(format!("shared {}", env.random() % 4))
            .ttl(Duration::from_secs(1));
        let guard = env.timeout(millis(5_000), lock.acquire()).await;
        env.sleep(millis(4_000)).await;
        drop(guard);
    }
    let key = format!("own {env}");
    // An observer may have no access to locks.
    if let Ok(guard) = cluster.lock(&*key).acquire().await {
        drop(guard);
        env.sleep(SETTLE_TIME).await;
        for revokes in [false, true] {
            check(&env, "passes a dropped lock on", || {
                passes_on(&cluster, &env, &key, revokes)
            })
            .await;
        }
        for _ in 0..4 {
            check(&env, "reports a change", || reports_change(&cluster, &env, &key)).await;
        }
        env.cover("program checked");
    }
    // The node leaves when the program ends.
    std::future::pending::<()>().await;
}

async fn check<F: Future<Output = Result<bool, AcquireError>>>(env: &Env, what: &str, step: impl Fn() -> F) {
    for _ in 0..ATTEMPTS {
        // An error means that the node is leaving.
        if let Some(Ok(true) | Err(_)) = env.timeout(ATTEMPT_TIME, step()).await {
            return;
        }
    }
    env.fail(format!("the node never {what} in time"));
}

/// Returns whether the next waiter gets a lock when its guard is dropped, also after a revocation.
async fn passes_on(cluster: &Cluster, env: &Env, key: &str, revokes: bool) -> Result<bool, AcquireError> {
    let guard = cluster.lock(key).acquire().await?;
    let lock = cluster.lock(key);
    let next = env.spawn(async move { lock.acquire().await.map(drop) });
    env.sleep(IN_TIME).await;
    if revokes && cluster.revoke(guard.token()).await.is_ok() {
        guard.lost().await;
    }
    drop(guard);
    Ok(env.timeout(IN_TIME, next).await.is_some())
}

/// Returns whether a watch reports a change, also if futures for it are dropped at any time.
async fn reports_change(cluster: &Cluster, env: &Env, key: &str) -> Result<bool, AcquireError> {
    let Ok(mut watch) = cluster.watch(key).await else {
        return Ok(false);
    };
    let _ = env.timeout(IN_TIME, watch.next()).await;
    let _guard = cluster.lock(key).acquire().await?;
    // Less than a round trip, so most of these futures are dropped before they are done.
    for _ in 0..20 {
        if env
            .timeout(Duration::from_micros(50), watch.next())
            .await
            .is_some()
        {
            return Ok(true);
        }
    }
    Ok(env.timeout(IN_TIME, watch.next()).await.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_sim::Draw;

    #[test]
    #[ignore = "takes long: .ci/run runs it"]
    fn program_finds_no_violation() {
        let mut checked = 0;
        for seed in 0..6 {
            let chaos = Duration::from_secs(20);
            let report = run(&Schedule::draw(
                seed,
                &Draw {
                    chaos,
                    ..Draw::default()
                },
            ));
            assert_eq!(report.violation, None, "seed {seed}");
            checked += report
                .coverage
                .get("program checked")
                .copied()
                .unwrap_or_default();
        }
        assert!(checked > 10, "{checked}");
    }
}
