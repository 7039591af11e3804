//! Leases of observers.

use crate::secs;
use quorate_core::{LockRequest, Locks};
use quorate_sim::{Role, Stage, WITNESS, config};

#[test]
fn observer_lease_follows_limit_of_leader() {
    let mut sim = Stage::new(1);
    sim.join(config().locks(Locks::witness(WITNESS)).max_ttl(secs(2)));
    // The observer's own `max_ttl` counts only for its requests.
    let observer = sim.join(
        config()
            .locks(Locks::witness(WITNESS))
            .role(Role::Observer)
            .max_ttl(secs(60)),
    );
    sim.run_for(secs(8));
    let grant = sim
        .acquire(observer, LockRequest::new("a").ttl(secs(60)))
        .unwrap();
    for _ in 0..30 {
        assert!(sim.is_held(grant) && sim.lease_end(grant) < sim.now() + secs(2));
        sim.run_for(secs(1));
    }
}
