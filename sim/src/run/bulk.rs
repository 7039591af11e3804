//! Many locks of one process at once, after the recovery.

use super::{CHECK_INTERVAL, groups};
use crate::schedule::Schedule;
use crate::sim::Sim;
use crate::workload::Users;
use crate::world::NodeIndex;
use quorate_core::{Config, Duration, LockCounts, LockId, LockRequest};
use std::ops::Range;

/// One run in this many has these steps, because they take long.
const ONE_IN: u64 = 8;
/// Number of locks that a process takes and releases together. It is more than a node releases with one message.
const LOCKS: usize = 600;
/// Number of requests that are refused while another request of the same process waits: 10 times 420. A group does not
/// remember as many.
const ROUNDS: usize = 10;
const REFUSED: usize = 420;
/// Maximum time of each step. It is shorter than `message_timeout`.
const IN_TIME: Duration = Duration::from_secs(3);

/// A process waits for a lock longer than a waiter may be silent. Meanwhile it requests the same lock without waiting,
/// again and again. Then the holder takes many locks, which the other process lists, and releases them all at once.
pub(super) fn check(sim: &mut Sim<Users>, config: &Config, schedule: &Schedule) {
    let members: Vec<_> = sim.apps().map(|(index, _)| index).collect();
    let members: Vec<_> = members
        .into_iter()
        .filter(|&index| groups::must_grant_to(sim, index))
        .collect();
    let [holder, .., waiter] = members[..] else { return };
    // Small limits make each step slow.
    if schedule.small || !schedule.seed.is_multiple_of(ONE_IN) {
        return;
    }
    let request = |number: usize| LockRequest::new(format!("bulk {number}"));
    let lock = |sim: &mut Sim<Users>, index, numbers: Range<usize>| {
        sim.with_app(index, |_, cx| {
            let results = numbers.map(|number| cx.lock(request(number).wait(Duration::from_secs(60))));
            results.flatten().collect::<Vec<_>>()
        })
    };
    let unlock = |sim: &mut Sim<Users>, index, ids: Vec<LockId>| {
        sim.with_app(index, |_, cx| {
            for id in ids {
                // A lock that was lost is free too.
                let _ = cx.unlock(id);
            }
        });
    };
    let first = lock(sim, holder, 0..1);
    expect(sim, holder, "does not get a free lock", |own| own.own_held == 1);
    let next = lock(sim, waiter, 0..1);
    for _ in 0..ROUNDS {
        sim.with_app(waiter, |_, cx| {
            for _ in 0..REFUSED {
                // The outcome is an event.
                let _ = cx.lock(request(0));
            }
        });
        expect(
            sim,
            waiter,
            "has no answers to its requests while another one waits",
            |own| own.own_waiting == 1,
        );
    }
    sim.run_for(2 * config.waiter_ttl);
    unlock(sim, holder, first);
    expect(sim, waiter, "does not get the lock for which it waits", |own| {
        own.own_held == 1
    });
    unlock(sim, waiter, next);
    let all = lock(sim, holder, 0..LOCKS);
    expect(sim, holder, "does not get many free locks", |own| {
        own.own_held == LOCKS
    });
    sim.with_app(waiter, Users::list_locks);
    let next = lock(sim, waiter, LOCKS - 1..LOCKS);
    sim.run_for(CHECK_INTERVAL);
    unlock(sim, holder, all);
    expect(
        sim,
        waiter,
        "does not get a lock that was released with many others",
        |own| own.own_held == 1,
    );
    unlock(sim, waiter, next);
}

/// Reports a violation unless the locks of a process are as expected in time.
pub(super) fn expect(
    sim: &mut Sim<Users>,
    index: NodeIndex,
    otherwise: &str,
    is_met: impl Fn(&LockCounts) -> bool,
) {
    let end = sim.world().now() + IN_TIME;
    while sim.violations().is_empty() {
        let clock = sim.world().clock(sim.world().process(index).host);
        if is_met(&sim.node_of(index).status(clock).consensus.locks) {
            return;
        }
        if sim.world().now() > end {
            return sim.violate("calm", format!("in the calm phase, {index} {otherwise}"));
        }
        sim.run_for(CHECK_INTERVAL);
    }
}
