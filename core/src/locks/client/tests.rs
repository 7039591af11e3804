//! Tests of the client: its leases and requests.

mod late;
mod leaders;
mod pages;
mod queries;
mod releases;
mod runs;

use super::*;
use crate::locks::call::{Denial, LockReply};
use crate::locks::request::Deadline;
use crate::locks::{Grant, RequestNumber, SentAt, Token};
use crate::locks::{LockCall, LockEvent, LockFilter, LockSpec};
use alloc::vec;
use alloc::vec::Vec;
use bytes::Bytes;

pub(super) const fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

const fn deadline(millis: u64) -> Option<Deadline> {
    let (answer, queue) = (at(millis), at(millis));
    Some(Deadline { answer, queue })
}

pub(super) fn raft_id(name: u8) -> RaftId {
    RaftId::first(NodeId::from_bytes([name; 16]))
}

pub(super) fn group() -> GroupId {
    GroupId {
        creator: raft_id(1),
        attempt: 1,
    }
}

pub(super) fn spec(ttl: u32) -> LockSpec {
    LockSpec {
        key: Key::new("a").unwrap(),
        units: 1,
        capacity: 1,
        priority: 0,
        wait: true,
        ttl,
        metadata: Bytes::new(),
    }
}

pub(super) fn link() -> Link {
    let mut link = Link::default();
    link.set_leader(Some((group(), raft_id(1))));
    link
}

fn client() -> Client {
    let mut client = Client::new(LockLimits::with_small_drift());
    client.set_leader(at(0), Some((group(), raft_id(1))));
    client
}

fn timeout(client: &mut Client, millis: u64) -> Actions {
    let mut out = Actions::default();
    client.handle_timeout(at(millis), &mut out);
    out
}

fn handle_reply(client: &mut Client, millis: u64, reply: &LockReply) -> Vec<LockEvent> {
    let mut out = Actions::default();
    client.handle_reply(at(millis), group(), reply, &mut out);
    assert_eq!(out.calls, []);
    out.events
}

const fn granted(sent_at: u64, lease: u32) -> LockReply {
    LockReply::Granted(Grant {
        request: RequestNumber(1),
        token: Token(101),
        sent_at: SentAt(sent_at * 1_000_000),
        lease,
    })
}

fn renewed(sent_at: u64, lease: u32) -> LockReply {
    LockReply::Renewed {
        sent_at: SentAt(sent_at * 1_000_000),
        leases: vec![(Token(101), lease)],
    }
}

fn not_held(token: u64, revoked: bool) -> LockReply {
    LockReply::NotHeld {
        tokens: vec![Token(token)],
        revoked,
    }
}

/// Returns a client that holds token 101. The lock was requested at 0 ms, for 10 s.
fn holder() -> (Client, LockId) {
    let mut client = client();
    let id = client.acquire(at(0), spec(10_000), None).unwrap();
    assert_eq!(timeout(&mut client, 0).calls.len(), 1);
    let events = handle_reply(&mut client, 50, &granted(0, 10_000));
    let until = at(9900);
    let key = Key::new("a").unwrap();
    assert_eq!(
        events,
        [LockEvent::Granted {
            id,
            key,
            token: 101,
            until,
            ttl: Duration::from_secs(10),
        }]
    );
    (client, id)
}

fn until(client: &Client) -> Option<u64> {
    let (_, _, _, until) = client.held().next()?;
    Some(until.as_nanos() / 1_000_000)
}

#[test]
fn lease_counts_from_sent_at_up_to_requested_ttl() {
    let (mut client, id) = holder();
    // The renewal was sent at 3 s, and its reply arrives at 4 s.
    let events = handle_reply(&mut client, 4000, &renewed(3000, 10_000));
    assert_eq!(
        events,
        [LockEvent::Renewed {
            id,
            until: at(12_900)
        }]
    );
    // Older replies and shorter leases take nothing away. A longer lease than requested counts as the
    // requested one.
    assert_eq!(handle_reply(&mut client, 4100, &renewed(2000, 10_000)), []);
    assert_eq!(handle_reply(&mut client, 4100, &renewed(4050, 2000)), []);
    handle_reply(&mut client, 5000, &renewed(5000, 30_000));
    assert_eq!(until(&client), Some(14_900));
    // A reply to a message that was never sent has no effect.
    assert_eq!(handle_reply(&mut client, 5000, &renewed(5001, 10_000)), []);
}

#[test]
fn lease_is_not_renewed_after_its_end() {
    let (mut client, id) = holder();
    // After a pause, the reply is read before any timer has fired.
    assert_eq!(handle_reply(&mut client, 9900, &renewed(5000, 10_000)), []);
    let out = timeout(&mut client, 9900);
    let (token, reason) = (101, LostReason::Expired);
    assert_eq!(out.events, [LockEvent::Lost { id, token, reason }]);
    // The client releases the lock at the group.
    let tokens = vec![Token(101)];
    assert_eq!(out.calls, [LockCall::Release { tokens }]);
    assert_eq!(handle_reply(&mut client, 9950, &renewed(9000, 10_000)), []);
}

#[test]
fn lock_is_at_risk_when_renewals_are_unanswered() {
    let (mut client, id) = holder();
    assert_eq!(client.poll_timeout(), Some(at(3333)));
    let out = timeout(&mut client, 3333);
    let (sent_at, tokens) = (SentAt(3_333_000_000), vec![Token(101)]);
    assert_eq!(out.calls, [LockCall::Renew { sent_at, tokens }]);
    let mut out = Actions::default();
    while let Some(next) = client.poll_timeout()
        && next < at(9900)
    {
        client.handle_timeout(next, &mut out);
    }
    let until = at(9900);
    assert_eq!(out.events, [LockEvent::AtRisk { id, until }]);
    assert!(out.calls.len() >= 6, "the renewal is repeated in each second");
}

#[test]
fn request_is_repeated_each_second_when_it_gets_no_reply() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    for second in 0..4 {
        let calls = timeout(&mut client, second * 1000).calls;
        assert!(
            matches!(calls[..], [LockCall::Acquire { .. }]),
            "{second}: {calls:?}"
        );
    }
}

#[test]
fn grant_is_ignored_when_its_lease_has_ended() {
    let mut client = client();
    client.acquire(at(0), spec(1000), None).unwrap();
    timeout(&mut client, 0);
    assert_eq!(handle_reply(&mut client, 990, &granted(0, 1000)), []);
    assert!(client.held().next().is_none());
    assert_eq!(handle_reply(&mut client, 1100, &granted(1050, 1000)).len(), 1);
}

#[test]
fn waiter_asks_again_soon_when_its_grant_has_ended() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    let request = RequestNumber(1);
    handle_reply(&mut client, 1, &LockReply::Queued { request });
    assert_eq!(handle_reply(&mut client, 600, &granted(0, 500)), []);
    assert_eq!(timeout(&mut client, 600).calls.len(), 1);
    assert_eq!(handle_reply(&mut client, 601, &granted(600, 1)), []);
    assert_eq!(timeout(&mut client, 799).calls, []);
    assert_eq!(timeout(&mut client, 800).calls.len(), 1);
}

#[test]
fn lock_is_released_when_request_has_timed_out() {
    let mut client = client();
    let id = client.acquire(at(0), spec(10_000), deadline(500)).unwrap();
    timeout(&mut client, 0);
    let out = timeout(&mut client, 500);
    let error = LockError::Timeout;
    assert_eq!(out.events, [LockEvent::Failed { id, error }]);
    assert!(out.calls.contains(&LockCall::Cancel {
        request: RequestNumber(1),
        lowest_open: RequestNumber(1)
    }));
    // The grant was already in transit.
    assert_eq!(handle_reply(&mut client, 510, &granted(0, 10_000)), []);
    let tokens = vec![Token(101)];
    assert!(
        timeout(&mut client, 510)
            .calls
            .contains(&LockCall::Release { tokens })
    );
}

#[test]
fn lease_from_queue_is_renewed_at_once() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    handle_reply(
        &mut client,
        10,
        &LockReply::Queued {
            request: RequestNumber(1),
        },
    );
    // A keepalive contains only the numbers of the waiting requests.
    let sent_at = SentAt(1_010_000_000);
    let requests = vec![RequestNumber(1)];
    assert_eq!(
        timeout(&mut client, 1010).calls,
        [LockCall::Wait { sent_at, requests }]
    );
    handle_reply(&mut client, 1500, &granted(1010, 3000));
    assert_eq!(until(&client), Some(1010 + 2970));
    assert_eq!(client.poll_timeout(), Some(at(1500)));
    assert!(matches!(
        timeout(&mut client, 1500).calls[..],
        [LockCall::Renew { .. }]
    ));
}

#[test]
fn local_lease_ends_before_release_is_sent() {
    let (mut released, id) = holder();
    let mut out = Actions::default();
    released.release(at(100), id, &mut out).unwrap();
    assert_eq!((released.held().count(), out.calls.len()), (0, 0));
    assert_eq!(out.events, [LockEvent::Released { id }]);
    assert!(matches!(
        timeout(&mut released, 100).calls[..],
        [LockCall::Release { .. }]
    ));
    assert_eq!(released.release(at(100), id, &mut out), Err(LockError::UnknownId));
}

#[test]
fn local_lease_stays_until_release_or_end_when_group_is_abandoned() {
    for is_released in [true, false] {
        let (mut client, id) = holder();
        let mut out = Actions::default();
        client.abandon_group(at(100), LostReason::Abandoned, &mut out);
        let (token, reason, until) = (101, LostReason::Abandoned, at(9900));
        assert_eq!(out.events, [LockEvent::Stop { id, reason, until }]);
        // Neither renewals nor releases go to another group.
        assert_eq!(timeout(&mut client, 9899), Actions::default());
        assert!(client.is_holder());
        if is_released {
            client.release(at(9899), id, &mut out).unwrap();
            assert_eq!(out.events[1..], [LockEvent::Released { id }]);
        } else {
            assert_eq!(
                timeout(&mut client, 9900).events,
                [LockEvent::Lost { id, token, reason }]
            );
        }
        assert_eq!((client.is_holder(), client.poll_timeout()), (false, None));
    }
}

#[test]
fn revoked_lock_is_lost_and_released() {
    let (mut client, id) = holder();
    let (token, reason) = (101, LostReason::Revoked);
    assert_eq!(
        handle_reply(&mut client, 100, &not_held(101, true)),
        [LockEvent::Lost { id, token, reason }]
    );
    let tokens = vec![Token(101)];
    assert_eq!(timeout(&mut client, 100).calls, [LockCall::Release { tokens }]);
}

/// Makes the holder of the client stop, and returns the events.
fn stop_holder(client: &mut Client, reason: LostReason) -> Vec<LockEvent> {
    if reason == LostReason::Revoked {
        return handle_reply(
            client,
            100,
            &LockReply::Stop {
                tokens: vec![Token(101)],
            },
        );
    }
    let mut out = Actions::default();
    client.leave(at(100), &[].into(), &mut out);
    out.events
}

#[test]
fn lock_is_released_when_its_holder_has_stopped() {
    for reason in [LostReason::Revoked, LostReason::Leaving] {
        let (mut client, id) = holder();
        let until = at(9_900);
        assert_eq!(
            stop_holder(&mut client, reason),
            [LockEvent::Stop { id, reason, until }]
        );
        assert_eq!(stop_holder(&mut client, reason), [], "the event is emitted once");
        assert_eq!(timeout(&mut client, 100).calls, [], "it is still used");
        // A revoked lease is still renewed, because the leader may have freed the lock without waiting for
        // its holder.
        let calls = !timeout(&mut client, 5_000).calls.is_empty();
        assert_eq!(calls, reason == LostReason::Revoked);
        // The reply to an earlier renewal does not move the end that the holder received.
        assert_eq!(handle_reply(&mut client, 5_000, &renewed(4_000, 10_000)), []);
        assert_eq!(client.set_ttl(at(5_000), id, 20_000), Err(LockError::UnknownId));
        let mut out = Actions::default();
        client.release(at(5_000), id, &mut out).unwrap();
        assert_eq!(out.events, [LockEvent::Released { id }]);
        let tokens = vec![Token(101)];
        assert_eq!(timeout(&mut client, 5_000).calls, [LockCall::Release { tokens }]);
    }
}

#[test]
fn lock_is_released_at_lease_end_when_holder_continues() {
    for reason in [LostReason::Revoked, LostReason::Leaving, LostReason::Expired] {
        let (mut client, id) = holder();
        if reason == LostReason::Expired {
            client.stop_renewing(id).unwrap();
            assert_eq!(client.stop_renewing(id), Err(LockError::UnknownId));
        } else {
            stop_holder(&mut client, reason);
        }
        let still_renews = reason == LostReason::Revoked;
        assert_eq!(client.poll_timeout() < Some(at(9_900)), still_renews);
        let (token, tokens) = (101, vec![Token(101)]);
        let out = timeout(&mut client, 9_900);
        assert_eq!(out.events, [LockEvent::Lost { id, token, reason }]);
        assert_eq!(out.calls, [LockCall::Release { tokens }]);
    }
}

#[test]
fn request_gets_new_number_when_leader_ended_it() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    handle_reply(
        &mut client,
        10,
        &LockReply::Cancelled {
            request: RequestNumber(1),
        },
    );
    let calls = timeout(&mut client, 10).calls;
    assert!(matches!(
        calls[..],
        [LockCall::Acquire {
            request: RequestNumber(2),
            ..
        }]
    ));
}

#[test]
fn shorter_ttl_applies_at_once_and_longer_when_confirmed() {
    let (mut client, id) = holder();
    client.set_ttl(at(1000), id, 2000).unwrap();
    assert_eq!(until(&client), Some(1000 + 1980));
    client.set_ttl(at(1100), id, 20_000).unwrap();
    assert_eq!(until(&client), Some(1000 + 1980));
    let sent_at = SentAt(1_100_000_000);
    let (token, ttl) = (Token(101), 20_000);
    assert_eq!(
        timeout(&mut client, 1100).calls,
        [LockCall::Raise { sent_at, token, ttl }]
    );
    handle_reply(&mut client, 1200, &renewed(1100, 20_000));
    assert_eq!(until(&client), Some(1100 + 19_800));
    assert!(client.set_ttl(at(1300), id, 999).is_err() && client.set_ttl(at(1300), id, 30_001).is_err());
}

/// The earlier call may be lost. So a ttl below it may still be longer than the one in the table.
#[test]
fn ttl_is_raised_when_earlier_raise_was_higher() {
    let (mut client, id) = holder();
    client.set_ttl(at(100), id, 30_000).unwrap();
    timeout(&mut client, 100);
    client.set_ttl(at(200), id, 20_000).unwrap();
    let (sent_at, token, ttl) = (SentAt(200_000_000), Token(101), 20_000);
    assert_eq!(
        timeout(&mut client, 200).calls,
        [LockCall::Raise { sent_at, token, ttl }]
    );
    handle_reply(&mut client, 300, &LockReply::Raised { token, ttl });
    handle_reply(&mut client, 300, &renewed(200, 20_000));
    assert_eq!(until(&client), Some(200 + 19_800));
    assert!(matches!(
        timeout(&mut client, 200 + 20_000 / 3).calls[..],
        [LockCall::Renew { .. }]
    ));
}

#[test]
fn waiting_requests_are_resent_to_new_leader() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    handle_reply(
        &mut client,
        10,
        &LockReply::Queued {
            request: RequestNumber(1),
        },
    );
    client.set_leader(at(100), Some((group(), raft_id(2))));
    assert!(matches!(
        timeout(&mut client, 120).calls[..],
        [LockCall::Wait { .. }]
    ));
    let requests = vec![RequestNumber(1)];
    handle_reply(&mut client, 130, &LockReply::Unknown { requests });
    assert!(matches!(
        timeout(&mut client, 130).calls[..],
        [LockCall::Acquire { .. }]
    ));
}

/// A node that waits for a long time can still request any number of other locks.
#[test]
fn queued_requests_do_not_hold_lowest_open_down() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    let second = client.acquire(at(1), spec(10_000), None).unwrap();
    let lowest_open = |client: &mut Client, millis| match timeout(client, millis).calls[..] {
        [
            LockCall::Acquire {
                request: RequestNumber(2),
                lowest_open,
                ..
            },
        ] => Some(lowest_open.0),
        _ => None,
    };

    // The first acquire may not have arrived.
    assert_eq!(lowest_open(&mut client, 1), Some(1));
    handle_reply(
        &mut client,
        2,
        &LockReply::Queued {
            request: RequestNumber(1),
        },
    );
    assert_eq!(lowest_open(&mut client, 202), Some(2));

    // The leader does not have request 1, so the client sends it again. It is no longer below `lowest_open`.
    let requests = vec![RequestNumber(1)];
    handle_reply(&mut client, 203, &LockReply::Unknown { requests });
    assert!(matches!(
        timeout(&mut client, 203).calls[..],
        [LockCall::Acquire {
            request: RequestNumber(1),
            lowest_open: RequestNumber(1),
            ..
        }]
    ));

    // A cancelled request is not below `lowest_open` until the leader has acknowledged the cancel.
    handle_reply(
        &mut client,
        204,
        &LockReply::Queued {
            request: RequestNumber(1),
        },
    );
    client.release(at(205), second, &mut Actions::default()).unwrap();
    let lowest_open = RequestNumber(2);
    assert!(timeout(&mut client, 205).calls.contains(&LockCall::Cancel {
        request: RequestNumber(2),
        lowest_open
    }));
}

#[test]
fn lease_counts_from_answered_copy_of_acquire() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    assert_eq!(timeout(&mut client, 200).calls.len(), 1);
    handle_reply(&mut client, 300, &granted(0, 10_000));
    assert_eq!(until(&client), Some(9900));
}

#[test]
fn later_requests_are_granted_despite_absurd_revocation() {
    let mut client = client();
    handle_reply(&mut client, 0, &not_held(u64::MAX, true));
    client.acquire(at(1), spec(10_000), None).unwrap();
    timeout(&mut client, 1);
    assert_eq!(handle_reply(&mut client, 10, &granted(1, 10_000)).len(), 1);
}

#[test]
fn lock_is_lost_when_released_after_lease_end() {
    for (now, lost) in [(9_899, false), (9_900, true)] {
        let mut client = client();
        let id = client.acquire(at(0), spec(10_000), None).unwrap();
        timeout(&mut client, 0);
        handle_reply(&mut client, 10, &granted(0, 10_000));
        let mut out = Actions::default();
        client.release(at(now), id, &mut out).unwrap();
        let (token, reason) = (101, LostReason::Expired);
        let event = match lost {
            true => LockEvent::Lost { id, token, reason },
            false => LockEvent::Released { id },
        };
        assert_eq!(out.events, [event]);
        assert_eq!(timeout(&mut client, now).events, [], "the event is emitted once");
    }
}

#[test]
fn request_is_unanswered_until_it_is_queued() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    assert_eq!(timeout(&mut client, 0).calls.len(), 1);
    assert_eq!(client.unanswered_requests(at(1_000)), 0);
    assert_eq!(client.unanswered_requests(at(1_001)), 1);
    assert_eq!(
        handle_reply(
            &mut client,
            1_002,
            &LockReply::Queued {
                request: RequestNumber(1)
            }
        ),
        []
    );
    assert_eq!(client.unanswered_requests(at(5_000)), 0);
}

#[test]
fn renewal_is_repeated_when_a_late_copy_of_the_grant_arrives() {
    let mut client = client();
    client.acquire(at(0), spec(30_000), None).unwrap();
    timeout(&mut client, 0);
    handle_reply(&mut client, 10, &granted(0, 3000));
    assert!(matches!(
        timeout(&mut client, 10).calls[..],
        [LockCall::Renew { .. }]
    ));
    handle_reply(&mut client, 500, &granted(400, 3000));
    assert!(matches!(
        timeout(&mut client, 1010).calls[..],
        [LockCall::Renew { .. }]
    ));
}

#[test]
fn fast_grant_shortens_wait_before_retransmission() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    let unmeasured = client.link.clock.answer_time();
    client.on_direct_reply(at(1), raft_id(1), &granted(0, 10_000));
    assert!(client.link.clock.answer_time() < unmeasured);
}

/// Returns a client whose resumable lease of 10 s has run out at 9.9 s.
fn suspended_holder() -> (Client, LockId) {
    let (mut client, id) = resumable_holder();
    let out = timeout(&mut client, 9900);
    assert_eq!(out.events, [LockEvent::Suspended { id }]);
    assert!(matches!(out.calls[..], [LockCall::Renew { .. }]));
    (client, id)
}

fn resumable_holder() -> (Client, LockId) {
    let mut client = client();
    let id = client.acquire(at(0), spec(10_000), None).unwrap();
    client.make_resumable(id);
    timeout(&mut client, 0);
    handle_reply(&mut client, 50, &granted(0, 10_000));
    (client, id)
}

#[test]
fn suspended_lease_resumes_only_in_its_group_and_with_time_left() {
    let (mut client, id) = suspended_holder();
    assert!(!client.is_holder());
    assert_eq!(handle_reply(&mut client, 30_000, &renewed(9900, 10_000)), []);
    let other = GroupId {
        attempt: 9,
        ..group()
    };
    client.handle_reply(
        at(30_000),
        other,
        &renewed(29_000, 10_000),
        &mut Actions::default(),
    );
    assert!(!client.is_holder());
    let events = handle_reply(&mut client, 30_000, &renewed(29_000, 10_000));
    assert_eq!(
        events,
        [LockEvent::Renewed {
            id,
            until: at(38_900)
        }]
    );
    assert_eq!(until(&client), Some(38_900));
}

#[test]
fn suspended_lease_is_given_up_although_other_leases_are_renewed_more_often() {
    let (mut client, id) = suspended_holder();
    client.set_served(at(10_000), true);

    // A request for a longer ttl gets no reply either, so it is repeated every 80 ms.
    let other = client.acquire(at(10_000), spec(25_000), None).unwrap();
    timeout(&mut client, 10_000);
    let grant = LockReply::Granted(Grant {
        request: RequestNumber(2),
        token: Token(102),
        sent_at: SentAt(10_000 * 1_000_000),
        lease: 25_000,
    });
    handle_reply(&mut client, 10_000, &grant);
    client.set_ttl(at(10_000), other, 30_000).unwrap();

    let mut events = Vec::new();
    for millis in (10_000..31_000).step_by(10) {
        events.extend(timeout(&mut client, millis).events);
    }
    assert!(
        matches!(events.last(), Some(LockEvent::Lost { id: lost, .. }) if *lost == id),
        "{events:?}"
    );
}

#[test]
fn suspension_is_reported_when_reply_comes_before_timer() {
    let (mut client, id) = resumable_holder();
    assert_eq!(
        handle_reply(&mut client, 10_000, &renewed(5000, 10_000)),
        [
            LockEvent::Suspended { id },
            LockEvent::Renewed {
                id,
                until: at(14_900)
            }
        ]
    );
}

#[test]
fn suspended_lease_never_resumes_after_another_end() {
    let ends: [fn(&mut Client, LockId, &mut Actions); 6] = [
        |client, id, out| client.release(at(10_000), id, out).unwrap(),
        |client, id, _| client.stop_renewing(id).unwrap(),
        |client, _, out| client.leave(at(10_000), &[].into(), out),
        |client, _, out| client.abandon_group(at(10_000), LostReason::Abandoned, out),
        |client, _, out| client.handle_reply(at(10_000), group(), &not_held(101, false), out),
        |client, _, out| {
            client.handle_reply(
                at(10_000),
                group(),
                &LockReply::Stop {
                    tokens: vec![Token(101)],
                },
                out,
            )
        },
    ];

    for end in ends {
        let (mut client, id) = suspended_holder();
        let mut out = Actions::default();
        end(&mut client, id, &mut out);

        assert_eq!(handle_reply(&mut client, 10_001, &renewed(9900, 10_000)), []);
        client.handle_timeout(at(10_002), &mut out);
        assert!(matches!(
            out.events.last(),
            Some(LockEvent::Lost { token: 101, .. })
        ));
    }
}

#[test]
fn withheld_lease_is_at_risk_and_renewed_as_soon_as_it_resumes() {
    let (mut client, id) = resumable_holder();
    client.withhold_renewals(id).unwrap();

    let out = timeout(&mut client, 7000);
    assert_eq!(out.calls, []);
    assert_eq!(out.events, [LockEvent::AtRisk { id, until: at(9900) }]);

    client.resume_renewals(at(7001), id).unwrap();
    assert!(matches!(
        timeout(&mut client, 7001).calls[..],
        [LockCall::Renew { .. }]
    ));
    handle_reply(&mut client, 7002, &renewed(7001, 10_000));
    assert_eq!(until(&client), Some(16_901));
}

#[test]
fn lease_that_runs_out_while_withheld_is_lost() {
    let (mut client, id) = resumable_holder();
    timeout(&mut client, 4000);
    client.withhold_renewals(id).unwrap();

    // Neither a late recovery nor a late reply revives it before the timer fires.
    client.resume_renewals(at(9900), id).unwrap();
    assert_eq!(handle_reply(&mut client, 9900, &renewed(4000, 10_000)), []);

    let events = timeout(&mut client, 9900).events;
    assert!(matches!(events[..], [LockEvent::Lost { token: 101, .. }]));
}

#[test]
fn suspension_ends_after_two_ttls_with_a_working_leader() {
    let (mut client, _) = suspended_holder();
    for (millis, is_served) in [(10_000, true), (29_000, false), (50_000, true), (69_000, true)] {
        client.set_served(at(millis), is_served);
        assert_eq!(timeout(&mut client, millis).events, []);
    }
    let out = timeout(&mut client, 70_000);
    assert!(matches!(out.events[..], [LockEvent::Lost { .. }]));
    assert!(matches!(out.calls[..], [LockCall::Release { .. }]));
}
