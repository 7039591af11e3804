//! Tests of late and early replies, replies of other groups, and retransmissions.

use super::*;
use crate::locks::client::pending::MAX_PENDING;
use crate::locks::limits::MAX_LIST;
use crate::locks::limits::{MAX_OPEN, MAX_REQUESTS};

fn other_group() -> GroupId {
    GroupId {
        creator: raft_id(2),
        attempt: 1,
    }
}

#[test]
fn replies_are_ignored_when_sent_at_is_implausible() {
    let mut client = client();
    client.acquire(at(100), spec(10_000), None).unwrap();
    timeout(&mut client, 100);
    for sent_at in [50, 201] {
        assert_eq!(handle_reply(&mut client, 200, &granted(sent_at, 10_000)), []);
    }
    assert_eq!(handle_reply(&mut client, 200, &granted(100, 3000)).len(), 1);
    assert_eq!(handle_reply(&mut client, 200, &renewed(50, 10_000)), []);
    assert_eq!(until(&client), Some(100 + 2970));
}

#[test]
fn grant_for_earlier_replica_is_ignored() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    client.abandon_group(at(1000), LostReason::Abandoned, &mut Actions::default());
    let late = LockReply::Granted(Grant {
        request: RequestNumber(2),
        token: Token(101),
        sent_at: SentAt(500_000_000),
        lease: 10_000,
    });
    assert_eq!(handle_reply(&mut client, 1000, &late), []);
    assert_eq!(client.held().count(), 0);
}

#[test]
fn held_lock_ignores_replies_of_other_groups() {
    let (mut client, _) = holder();
    for reply in [renewed(3000, 10_000), not_held(101, false)] {
        let mut out = Actions::default();
        client.handle_reply(at(4000), other_group(), &reply, &mut out);
        assert_eq!(out, Actions::default());
    }
    assert_eq!(until(&client), Some(9900));
}

#[test]
fn longer_ttl_is_requested_until_confirmed() {
    let (mut client, id) = holder();
    client.set_ttl(at(100), id, 20_000).unwrap();
    timeout(&mut client, 100);
    // This renewal was sent before the ttl was changed.
    handle_reply(&mut client, 200, &renewed(99, 10_000));
    let next = client.poll_timeout().unwrap();
    let mut out = Actions::default();
    client.handle_timeout(next, &mut out);
    assert!(matches!(out.calls[..], [LockCall::Raise { ttl: 20_000, .. }]));
}

#[test]
fn late_replies_do_not_cause_one_renewal_each() {
    let (mut client, _) = holder();
    let mut renewals = 0;
    // Each round trip takes longer than a third of the lease.
    for sent_at in 3000..3400 {
        handle_reply(&mut client, sent_at + 4000, &renewed(sent_at, 10_000));
        renewals += timeout(&mut client, sent_at + 4000).calls.len();
    }
    assert!((1..=6).contains(&renewals), "{renewals} in 400 ms");
}

#[test]
fn only_waiting_requests_wait_for_closed_group() {
    for wait in [true, false] {
        let mut client = client();
        let spec = LockSpec { wait, ..spec(10_000) };
        client.acquire(at(0), spec, None).unwrap();
        timeout(&mut client, 0);
        let (request, reason) = (RequestNumber(1), Denial::NotOpen);
        let events = handle_reply(&mut client, 10, &LockReply::Denied { request, reason });
        assert_eq!(
            (events.len(), client.open_requests()),
            if wait { (0, 1) } else { (1, 0) }
        );
        let later = client.poll_timeout();
        assert!(later.is_none_or(|later| later > at(10)));
    }
}

/// Returns a client that has released a lock and cancelled a request. The leader has acknowledged neither.
fn client_with_pending_releases() -> Client {
    let (mut client, held) = holder();
    let request = client.acquire(at(60), spec(10_000), None).unwrap();
    timeout(&mut client, 60);
    for id in [held, request] {
        client.release(at(100), id, &mut Actions::default()).unwrap();
    }
    assert_eq!(timeout(&mut client, 100).calls.len(), 2);
    client
}

#[test]
fn releases_and_cancels_are_sent_until_acknowledged() {
    let mut acknowledged = client_with_pending_releases();
    assert!(acknowledged.poll_timeout().is_some());
    handle_reply(
        &mut acknowledged,
        200,
        &LockReply::Released {
            tokens: vec![Token(101)],
        },
    );
    handle_reply(
        &mut acknowledged,
        200,
        &LockReply::Cancelled {
            request: RequestNumber(2),
        },
    );
    assert_eq!(acknowledged.poll_timeout(), None);

    // A later leader extends every lease again, also that of a grant which the client never received. So the
    // client never drops its releases.
    let mut unanswered = client_with_pending_releases();
    unanswered.set_leader(at(100), None);
    while let Some(next) = unanswered.poll_timeout().filter(|&next| next < at(60_000)) {
        unanswered.handle_timeout(next, &mut Actions::default());
    }
    unanswered.set_leader(at(60_000), Some((group(), raft_id(2))));
    let (tokens, request, lowest_open) = (vec![Token(101)], RequestNumber(2), RequestNumber(2));
    let released = LockCall::Release { tokens };
    assert_eq!(
        timeout(&mut unanswered, 60_000).calls,
        [released, LockCall::Cancel { request, lowest_open }]
    );

    // A new leader receives them at once. The next replica does not send them.
    let mut redirected = client_with_pending_releases();
    redirected.set_leader(at(150), Some((group(), raft_id(2))));
    assert_eq!(timeout(&mut redirected, 150).calls.len(), 2);
    let mut abandoned = client_with_pending_releases();
    abandoned.abandon_group(at(150), LostReason::Abandoned, &mut Actions::default());
    assert_eq!(abandoned.poll_timeout(), None);
}

#[test]
fn number_of_pending_releases_is_bounded() {
    let mut client = client();
    let cancels = usize::try_from(MAX_OPEN).unwrap();
    for _ in 0..cancels + 10 {
        let id = client.acquire(at(0), spec(10_000), None).unwrap();
        timeout(&mut client, 0);
        client.release(at(0), id, &mut Actions::default()).unwrap();
    }
    for token in 0..MAX_PENDING as u64 + 10 {
        // The request has ended, so the client releases this lock.
        let stale = LockReply::Granted(Grant {
            request: RequestNumber(1),
            token: Token(token),
            sent_at: SentAt(0),
            lease: 10_000,
        });
        handle_reply(&mut client, 0, &stale);
    }
    assert_eq!(
        (client.acquires.cancels(), client.releases.len()),
        (cancels, MAX_PENDING)
    );
}

#[test]
fn lock_is_at_risk_whenever_renewals_stop() {
    let (mut client, id) = holder();
    handle_reply(&mut client, 5000, &renewed(5000, 10_000));
    let mut risks = Vec::new();
    let mut now = 5000;
    let mut run = |client: &mut Client, end: u64| {
        while now < end {
            now += 100;
            risks.extend(timeout(client, now).events);
        }
        risks.clone()
    };
    assert_eq!(run(&mut client, 11_600), []);
    let risk = |until| LockEvent::AtRisk { id, until: at(until) };
    assert_eq!(run(&mut client, 12_000), [risk(14_900)]);
    handle_reply(&mut client, 12_000, &renewed(12_000, 10_000));
    assert_eq!(run(&mut client, 19_000), [risk(14_900), risk(21_900)]);
}

#[test]
fn renewals_are_split_into_messages_that_fit() {
    let mut client = client();
    for token in 1..=2 * MAX_LIST as u64 + 1 {
        client.acquire(at(0), spec(10_000), None).unwrap();
        timeout(&mut client, 0);
        let reply = LockReply::Granted(Grant {
            request: RequestNumber(token),
            token: Token(token),
            sent_at: SentAt(0),
            lease: 10_000,
        });
        assert_eq!(handle_reply(&mut client, 0, &reply).len(), 1);
    }
    let calls = timeout(&mut client, 3333).calls;
    let lens: Vec<usize> = calls
        .iter()
        .map(|call| match call {
            LockCall::Renew { tokens, .. } => tokens.len(),
            _ => 0,
        })
        .collect();
    assert_eq!(lens, [MAX_LIST, MAX_LIST, 1]);
}

#[test]
fn requests_fail_when_node_leaves() {
    let mut client = client();
    let id = client.acquire(at(0), spec(10_000), None).unwrap();
    let list = client.list(at(0), LockFilter::new(), None, at(5000)).unwrap();
    timeout(&mut client, 0);
    let mut out = Actions::default();
    client.leave(at(10), &[].into(), &mut out);
    let failed = |id| LockEvent::Failed {
        id,
        error: LockError::Leaving,
    };
    assert_eq!(out.events, [failed(id), failed(list)]);
    assert_eq!(client.open_requests(), 0);
    assert!(matches!(
        timeout(&mut client, 10).calls[..],
        [LockCall::Cancel {
            request: RequestNumber(1),
            ..
        }]
    ));
}

#[test]
fn unsent_acquire_is_not_cancelled() {
    let mut client = client();
    let id = client.acquire(at(0), spec(10_000), None).unwrap();
    client.release(at(0), id, &mut Actions::default()).unwrap();
    assert_eq!(client.poll_timeout(), None);
    assert_eq!(timeout(&mut client, 0), Actions::default());
}

/// The leader refuses request numbers that are too far above `lowest_open`.
#[test]
fn acquire_is_delayed_when_far_above_lowest_open() {
    let mut client = client();
    let id = client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);

    client.release(at(10), id, &mut Actions::default()).unwrap();
    for request in (2..=MAX_OPEN).map(RequestNumber) {
        client.acquire(at(20), spec(10_000), None).unwrap();
        timeout(&mut client, 20);
        let reason = Denial::OtherCapacity(2);
        handle_reply(&mut client, 20, &LockReply::Denied { request, reason });
    }
    client.acquire(at(20), spec(10_000), None).unwrap();

    client.set_leader(at(30), Some((group(), raft_id(2))));
    let mut calls = timeout(&mut client, 50).calls;
    assert!(
        matches!(
            calls[..],
            [LockCall::Cancel {
                request: RequestNumber(1),
                lowest_open: RequestNumber(1)
            }]
        ),
        "{calls:?}"
    );

    handle_reply(
        &mut client,
        60,
        &LockReply::Cancelled {
            request: RequestNumber(1),
        },
    );
    let next = client.poll_timeout().unwrap();
    assert!(next <= at(50) + RESEND_AFTER, "{next:?}");
    let mut out = Actions::default();
    client.handle_timeout(next, &mut out);
    calls = out.calls;
    let far = MAX_OPEN + 1;
    assert!(
        matches!(calls[..], [LockCall::Acquire { request, lowest_open, .. }] if (request, lowest_open) == (RequestNumber(far), RequestNumber(far))),
        "{calls:?}"
    );
}

/// The leader may refuse one copy of an acquire and grant another. Without the cancel, the lock would stay
/// granted, and no client would use it.
#[test]
fn refused_acquire_is_cancelled_when_sent_twice() {
    for copies in 1..=2 {
        let mut client = client();
        client.acquire(at(0), spec(10_000), None).unwrap();
        timeout(&mut client, 0);
        if copies == 2 {
            assert_eq!(timeout(&mut client, 200).calls.len(), 1);
        }
        let request = RequestNumber(1);
        let reason = Denial::TooManyWaiters(1);
        assert_eq!(
            handle_reply(&mut client, 210, &LockReply::Denied { request, reason }).len(),
            1
        );
        let calls = timeout(&mut client, 210).calls;
        let cancelled = matches!(
            calls[..],
            [LockCall::Cancel {
                request: RequestNumber(1),
                ..
            }]
        );
        assert_eq!(cancelled, copies == 2);
    }
}

#[test]
fn open_request_ignores_replies_of_other_groups() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    let request = RequestNumber(1);
    let reason = Denial::TableFull;
    let denied = LockReply::Denied { request, reason };
    for reply in [
        denied,
        LockReply::Queued { request },
        LockReply::Cancelled { request },
    ] {
        let before = client.clone();
        let mut out = Actions::default();
        client.handle_reply(at(10), other_group(), &reply, &mut out);
        assert_eq!((&client, out), (&before, Actions::default()));
    }
}

/// The lock is revoked before its grant arrives. The client has released it, so another replica may already
/// hold it.
#[test]
fn grant_is_refused_when_revocation_arrived_first() {
    for revoked in [100, 101] {
        let mut client = client();
        client.acquire(at(0), spec(10_000), None).unwrap();
        timeout(&mut client, 0);

        assert_eq!(handle_reply(&mut client, 50, &not_held(revoked, true)), []);
        let released = LockReply::Released {
            tokens: vec![Token(revoked)],
        };
        assert_eq!(handle_reply(&mut client, 60, &released), []);

        let events = handle_reply(&mut client, 70, &granted(0, 10_000));
        assert_eq!(events.is_empty(), revoked == 101);
        assert_eq!(client.open_requests(), usize::from(revoked == 101));

        if revoked == 101 {
            let calls = timeout(&mut client, 70).calls;
            assert!(matches!(
                calls[..],
                [
                    LockCall::Release { .. },
                    LockCall::Acquire {
                        request: RequestNumber(2),
                        ..
                    }
                ]
            ));
        }
    }
}

/// Otherwise the client would wait for its own lock.
#[test]
fn releases_are_sent_before_new_acquires() {
    let (mut client, held) = holder();
    let mut out = Actions::default();
    client.release(at(60), held, &mut out).unwrap();
    client.acquire(at(60), spec(10_000), None).unwrap();
    let calls = timeout(&mut client, 60).calls;
    assert!(matches!(
        calls[..],
        [LockCall::Release { .. }, LockCall::Acquire { .. }]
    ));
}

/// A release may be lost or late. So it is sent again before an acquire of the same lock.
#[test]
fn release_is_resent_before_acquire_of_same_lock() {
    let mut client = client_with_pending_releases();
    let other = LockSpec {
        key: Key::new("b").unwrap(),
        ..spec(10_000)
    };
    client.acquire(at(150), other, None).unwrap();
    assert!(matches!(
        timeout(&mut client, 150).calls[..],
        [LockCall::Acquire { .. }]
    ));

    // Without the release, this request would be refused because of the client's own lock.
    let spec = LockSpec {
        wait: false,
        ..spec(10_000)
    };
    client.acquire(at(160), spec, None).unwrap();
    for millis in [160, 360] {
        let calls = timeout(&mut client, millis).calls;
        let expected = matches!(
            calls[..],
            [
                LockCall::Release { .. },
                ..,
                LockCall::Acquire {
                    request: RequestNumber(4),
                    ..
                }
            ]
        );
        assert!(expected, "{calls:?}");
    }

    // A new leader may receive the acquire without the release, or the release without the acquire. So both
    // are sent.
    client.set_leader(at(400), Some((group(), raft_id(2))));
    assert_eq!(timeout(&mut client, 410).calls.len(), 4);

    handle_reply(
        &mut client,
        420,
        &LockReply::Released {
            tokens: vec![Token(101)],
        },
    );
    handle_reply(
        &mut client,
        420,
        &LockReply::Cancelled {
            request: RequestNumber(2),
        },
    );
    let calls = timeout(&mut client, 620).calls;
    assert!(
        calls.iter().all(|call| matches!(call, LockCall::Acquire { .. })),
        "{calls:?}"
    );
}

/// The leader repeats the revocation until the client has released the lock.
#[test]
fn revoked_lock_is_released_before_next_acquire() {
    let (mut client, _) = holder();
    assert_eq!(handle_reply(&mut client, 100, &not_held(101, true)).len(), 1);
    assert_eq!(handle_reply(&mut client, 350, &not_held(101, true)), []);
    timeout(&mut client, 350);
    client.acquire(at(360), spec(10_000), None).unwrap();
    let calls = timeout(&mut client, 360).calls;
    assert!(
        matches!(calls[..], [LockCall::Release { .. }, LockCall::Acquire { .. }]),
        "{calls:?}"
    );
}

#[test]
fn grant_is_refused_when_higher_token_was_revoked() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    for token in [101, 102] {
        assert_eq!(handle_reply(&mut client, 50, &not_held(token, true)), []);
    }
    let tokens = vec![Token(101), Token(102)];
    handle_reply(&mut client, 60, &LockReply::Released { tokens });
    assert_eq!(handle_reply(&mut client, 70, &granted(0, 10_000)), []);
    assert_eq!(client.held().count(), 0);
}

#[test]
fn grant_is_accepted_when_other_held_lock_was_revoked() {
    let (mut client, _) = holder();
    let key = Key::new("b").unwrap();
    client
        .acquire(at(60), LockSpec { key, ..spec(10_000) }, None)
        .unwrap();
    timeout(&mut client, 60);
    // The leader repeats the revocation until it has the release.
    for millis in [100, 350] {
        handle_reply(&mut client, millis, &not_held(101, true));
    }
    // The first reply with this grant was lost.
    let reply = LockReply::Granted(Grant {
        request: RequestNumber(2),
        token: Token(100),
        sent_at: SentAt(60_000_000),
        lease: 10_000,
    });
    assert_eq!(handle_reply(&mut client, 400, &reply).len(), 1);
}

#[test]
fn request_is_repeated_every_second_while_group_is_closed() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    let (request, reason, mut now) = (RequestNumber(1), Denial::NotOpen, 0);
    while now < 30_000 {
        assert_eq!(timeout(&mut client, now).calls.len(), 1);
        handle_reply(&mut client, now + 1, &LockReply::Denied { request, reason });
        let next = client.poll_timeout().unwrap();
        assert!(next <= at(now + 1 + 1000), "{next:?}");
        now = next.as_nanos() / 1_000_000;
    }
}

#[test]
fn renumbered_request_can_be_cancelled() {
    let mut client = client();
    let id = client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    client.abandon_group(at(1000), LostReason::Abandoned, &mut Actions::default());
    timeout(&mut client, 1000);
    let mut out = Actions::default();
    client.release(at(1010), id, &mut out).unwrap();
    let error = LockError::Cancelled;
    assert_eq!(out.events, [LockEvent::Failed { id, error }]);
    assert_eq!(client.open_requests(), 0);
    let calls = timeout(&mut client, 1010).calls;
    assert!(
        matches!(
            calls[..],
            [LockCall::Cancel {
                request: RequestNumber(2),
                ..
            }]
        ),
        "{calls:?}"
    );
}

#[test]
fn shortened_lease_is_at_risk_before_its_end() {
    let (mut client, id) = holder();
    let until = client.set_ttl(at(1000), id, 2000).unwrap();
    let mut events = Vec::new();
    while let Some(next) = client.poll_timeout().filter(|&next| next < until) {
        let mut out = Actions::default();
        client.handle_timeout(next, &mut out);
        events.extend(out.events);
    }
    assert_eq!(events, [LockEvent::AtRisk { id, until }]);
}

#[test]
fn keepalive_is_on_time_when_copies_of_queued_arrive_late() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    let request = RequestNumber(1);
    for now in [10, 900] {
        handle_reply(&mut client, now, &LockReply::Queued { request });
    }
    assert!(matches!(
        timeout(&mut client, 1010).calls[..],
        [LockCall::Wait { .. }]
    ));
}

#[test]
fn request_beyond_the_limit_is_refused_until_another_ends() {
    let mut client = client();
    let spec = spec(10_000);
    let mut acquire = || client.acquire(at(0), spec.clone(), None);

    let first = acquire().unwrap();
    for _ in 1..MAX_REQUESTS {
        acquire().unwrap();
    }
    assert_eq!(acquire(), Err(LockError::TooManyRequests));

    client.release(at(0), first, &mut Actions::default()).unwrap();
    assert!(client.acquire(at(0), spec, None).is_ok());
}
