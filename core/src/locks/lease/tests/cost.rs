//! Tests of the cost of ending leases.

use super::queues::units;
use super::*;
use crate::locks::holders::VISITS;

#[test]
fn expiry_visits_no_other_holders_when_many_end() {
    const READERS: u64 = 1000;
    for leaves in [false, true] {
        let mut leader = Leader::new(0);
        for request in 1..=READERS {
            let sent_at = SentAt(0);
            let lowest_open = request;
            let spec = units(1, u32::MAX);
            let call = LockCall::Acquire {
                sent_at,
                request: RequestNumber(request),
                lowest_open: RequestNumber(lowest_open),
                spec,
            };
            leader.call(0, 1, &call);
            leader.commit(0);
        }

        // Another process waits for the lock and watches it.
        leader.acquire(9_000, 2, 1, units(u32::MAX, u32::MAX));
        let request = RequestNumber(2);
        let key = Key::new("a").unwrap();
        leader.call(
            9_000,
            2,
            &LockCall::Watch {
                request,
                key,
                is_exempt: false,
            },
        );
        leader.commit(9_000);

        let before = VISITS.get();
        if leaves {
            leader.with(10_200, |leases, cx, actions| {
                leases.owner_left(cx, raft_id(1).node, actions);
            });
        } else {
            leader.timeout(10_200);
        }
        leader.commit(10_200);

        assert!(leader.token_of(2, 1).is_some());
        let visits = VISITS.get() - before;
        assert!(visits <= READERS, "{visits} visits, leaves: {leaves}");
    }
}
