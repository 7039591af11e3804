//! Tests of the order of grants, and of the state that remains.

use super::*;

pub(super) fn units(units: u32, capacity: u32) -> LockSpec {
    LockSpec {
        units,
        capacity,
        ..spec("a")
    }
}

/// Returns a leader where client 1 holds lock `a` with token 101 and `waiters` wait for it, in this order.
pub(super) fn contested(waiters: &[u8]) -> Leader {
    let mut leader = Leader::new(0);
    for &client in [1].iter().chain(waiters) {
        leader.acquire(0, client, 1, spec("a"));
        leader.commit(0);
    }
    leader
}

/// Returns the grant to a waiter whose last call was sent at `sent_at`.
fn grant(client: u8, sent_at: u64) -> Change {
    Change::Grant {
        key: Key::new("a").unwrap(),
        owner: raft_id(client),
        request: RequestNumber(1),
        offer: Offer {
            sent_at: SentAt(sent_at),
            lease: 3000,
        },
    }
}

#[test]
fn next_grant_is_appended_with_expiry() {
    let mut leader = contested(&[2]);
    leader.wait(9000, 2, 1);
    leader.timeout(10_101);
    assert_eq!(
        leader.appended,
        [Change::Expire { token: Token(101) }, grant(2, 9000)]
    );
    // Only the holder can release the lock.
    let mut leader = contested(&[2]);
    leader.release(0, 2, 101);
    assert!(leader.appended.is_empty());
}

#[test]
fn release_appends_grants_for_exactly_the_waiters_that_fit() {
    for (each, fitting) in [(1, 6), (2, 3), (3, 2), (4, 1)] {
        let mut leader = Leader::new(0);
        leader.acquire(0, 1, 1, units(6, 6));
        for client in 2..=9 {
            leader.acquire(0, client, 1, units(each, 6));
        }
        leader.commit(0);
        leader.release(0, 1, 101);
        let grants: Vec<_> = leader.appended.iter().skip(1).cloned().collect();
        let expected: Vec<_> = (2..2 + fitting).map(|client| grant(client, 0)).collect();
        assert_eq!(grants, expected, "with {each} units for each waiter");
    }
}

#[test]
fn cancel_frees_lock_and_ends_its_renewals() {
    let mut leader = contested(&[2]);
    leader.replies();
    // The grant was lost, and the cancel overtook a copy of the acquire.
    leader.call(
        10,
        1,
        &LockCall::Cancel {
            request: RequestNumber(1),
            lowest_open: RequestNumber(1),
        },
    );
    leader.acquire(20, 1, 1, spec("a"));
    leader.round();
    let is_not_held = |(_, reply): &Reply| matches!(reply, LockReply::NotHeld { .. });
    assert!(leader.replies().iter().all(is_not_held));
    leader.commit(30);
    assert!(leader.token_of(2, 1).is_some());
}

#[test]
fn waiters_are_not_granted_before_first_waiter() {
    let mut leader = Leader::new(0);
    for (client, spec) in [(1, units(2, 3)), (2, units(3, 3)), (3, units(1, 3))] {
        leader.acquire(0, client, 1, spec);
        leader.commit(0);
    }
    leader.wait(10, 3, 1);
    assert!(leader.appended.is_empty());
    // When the first waiter cancels its request, the next one is granted.
    leader.call(
        20,
        2,
        &LockCall::Cancel {
            request: RequestNumber(1),
            lowest_open: RequestNumber(1),
        },
    );
    leader.commit(20);
    assert!(leader.token_of(3, 1).is_some());

    // The same holds if the first waiter has sent nothing to a new leader, until it counts as silent.
    let mut leader = contested(&[2, 3]);
    leader.serve(100);
    leader.release(100, 1, 101);
    leader.wait(200, 3, 1);
    leader.commit(200);
    assert!(leader.token_of(3, 1).is_none());
    leader.wait(3100, 3, 1);
    leader.timeout(3200);
    leader.commit(3200);
    assert!(leader.token_of(3, 1).is_some());
}

#[test]
fn overtaken_waiter_is_granted_next_or_dropped_when_silent() {
    for silent in [false, true] {
        let mut leader = contested(&[2]);
        let first = LockSpec {
            priority: 1,
            ..spec("a")
        };
        leader.acquire(2900, 3, 1, first);
        leader.release(2900, 1, 101);
        assert_eq!(leader.appended.back(), Some(&grant(2, 0)));

        // A waiter is not dropped while its grant is appended.
        leader.timeout(3100);
        assert_eq!(leader.appended.back(), Some(&grant(2, 0)));
        leader.commit(3100);
        assert_eq!(leader.token_of(3, 1), Some(102));

        if silent {
            leader.timeout(3100);
            let owner = raft_id(2);
            let request = RequestNumber(1);
            assert_eq!(leader.appended, [Change::DropWaiter { owner, request }]);
        } else {
            leader.wait(3200, 2, 1);
            leader.release(3300, 3, 102);
            leader.commit(3300);
            assert_eq!(leader.token_of(2, 1), Some(103));
        }
    }
}

#[test]
fn lease_from_queue_counts_from_newest_keepalive() {
    let short = LockSpec {
        ttl: 1000,
        ..spec("a")
    };
    let mut leader = contested(&[]);
    leader.acquire(0, 2, 1, short);
    leader.commit(0);
    leader.release(1500, 1, 101);
    leader.commit(1500);
    assert!(leader.token_of(2, 1).is_none());
    leader.wait(1600, 2, 1);
    leader.commit(1600);
    assert!(
        leader
            .replies()
            .contains(&(raft_id(2), granted(1, 102, 1600, 1000)))
    );

    // An older keepalive that arrives later does not count.
    let mut leader = contested(&[2]);
    leader.wait(2000, 2, 1);
    let (sent_at, requests) = (SentAt(1000), vec![RequestNumber(1)]);
    leader.call(2100, 2, &LockCall::Wait { sent_at, requests });
    leader.release(2200, 1, 101);
    leader.commit(2200);
    assert!(
        leader
            .replies()
            .contains(&(raft_id(2), granted(1, 102, 2000, 3000)))
    );
}

#[test]
fn new_leader_repeats_revocation_to_holder() {
    let mut leader = contested(&[]);
    let revoke = LockCall::Revoke {
        request: RequestNumber(9),
        token: Token(101),
    };
    leader.call(0, 2, &revoke);
    leader.commit(0);
    leader.serve(100);
    leader.replies();
    leader.timeout(100);
    let tokens = vec![Token(101)];
    assert_eq!(leader.replies(), [(raft_id(1), LockReply::Stop { tokens })]);
}

#[test]
fn invalid_calls_are_not_appended() {
    let mut leader = contested(&[]);
    let sent_at = SentAt(0);
    let (request, lowest_open, spec) = (RequestNumber(2), RequestNumber(5), spec("b"));
    leader.call(
        0,
        1,
        &LockCall::Acquire {
            sent_at,
            request,
            lowest_open,
            spec,
        },
    );
    assert!(leader.appended.is_empty());
}

#[test]
fn no_state_remains_when_all_requests_have_ended() {
    let mut leader = contested(&[2, 3]);
    let no_wait = LockSpec {
        wait: false,
        ..spec("a")
    };
    leader.acquire(0, 4, 1, no_wait);
    leader.call(
        0,
        3,
        &LockCall::Cancel {
            request: RequestNumber(1),
            lowest_open: RequestNumber(1),
        },
    );

    let revoke = LockCall::Revoke {
        request: RequestNumber(9),
        token: Token(101),
    };
    leader.call(0, 4, &revoke);
    leader.commit(0);

    leader.release(10, 1, 101);
    leader.commit(10);
    leader.release(20, 2, 102);
    leader.commit(20);
    leader.round();

    assert_eq!(leader.leases, Leader::new(0).leases);
}

#[test]
fn revocation_is_repeated_until_holder_has_stopped() {
    let mut leader = contested(&[]);
    let (request, token) = (RequestNumber(9), Token(101));
    let revoke = LockCall::Revoke { request, token };
    leader.call(0, 2, &revoke);
    leader.commit(0);
    leader.replies();
    assert_eq!(leader.leases.poll_timeout(), Some(at(250)));
    leader.timeout(250);
    let tokens = vec![Token(101)];
    assert_eq!(leader.replies(), [(raft_id(1), LockReply::Stop { tokens })]);
}

#[test]
fn raise_is_shortened_to_max_ttl() {
    let mut leader = contested(&[]);
    let (sent_at, token, ttl) = (SentAt(0), Token(101), leader.limits.max_ttl + 1);
    leader.call(0, 1, &LockCall::Raise { sent_at, token, ttl });
    leader.commit(0);
    assert_eq!(leader.table.holder(token).unwrap().1.ttl, leader.limits.max_ttl);
    leader.replies();
    leader.call(0, 1, &LockCall::Raise { sent_at, token, ttl });
    assert_eq!(leader.replies(), [(raft_id(1), LockReply::Raised { token, ttl })]);
}
