//! Leases of observers, which adopt the settings of the cluster.

use crate::secs;
use quorate_core::LockRequest;
use quorate_sim::{Config, Duration, Role, Stage, config};

fn voter() -> Config {
    config().cluster_size(1).max_ttl(secs(2)).allow_observers(true)
}

#[test]
fn observer_lease_follows_limit_of_cluster() {
    let mut sim = Stage::new(1);
    sim.join(voter());
    // The observer's own `max_ttl` has no effect.
    let observer = sim.join(config().role(Role::Observer).max_ttl(secs(60)));
    sim.run_for(secs(8));
    let requested_at = sim.now();
    let id = sim.with(observer, |cx| cx.lock(LockRequest::new("a"))).unwrap();
    sim.run_for(secs(1));
    let until = sim.grant(observer, id).map(|grant| grant.until);
    // One percent less than 2 s, because of the allowed drift.
    assert_eq!(until, Some(requested_at + Duration::from_millis(1980)));
}
