//! Tests of clients without a quorum, whose locks move to the group that takes over.

use super::*;
use crate::locks::{RequestNumber, SentAt, Token};

fn next_group() -> GroupId {
    GroupId {
        creator: raft_id(2),
        attempt: 2,
    }
}

fn handle_reply_of(client: &mut Client, millis: u64, group: GroupId, reply: &LockReply) -> Vec<LockEvent> {
    let mut out = Actions::default();
    client.handle_reply(at(millis), group, reply, &mut out);
    out.events
}

/// Returns a holder that has sent a renewal to the group that took over.
fn moved() -> (Client, LockId) {
    let (mut client, id) = holder();
    client.may_move = true;
    client.set_leader(at(1000), Some((next_group(), raft_id(2))));
    let calls = timeout(&mut client, 1000).calls;
    let sent_at = SentAt::new(at(1000));
    let tokens = vec![Token(101)];
    assert_eq!(
        calls,
        [LockCall::Renew { sent_at, tokens }],
        "the renewal is sent at once"
    );
    (client, id)
}

#[test]
fn moved_lock_is_renewed_by_next_group_only() {
    let (mut client, id) = moved();
    assert_eq!(
        handle_reply_of(&mut client, 1100, group(), &renewed(1000, 10_000)),
        []
    );
    assert_eq!(
        handle_reply_of(&mut client, 1100, group(), &not_held(101, false)),
        []
    );
    assert_eq!(until(&client), Some(9900), "the lease is not extended");
    let until = at(10_900);
    let events = handle_reply_of(&mut client, 1200, next_group(), &renewed(1000, 10_000));
    assert_eq!(events, [LockEvent::Renewed { id, until }]);
    // From then on the lock belongs to that group, and ends like any other lock.
    let (token, reason) = (101, LostReason::Expired);
    let events = handle_reply_of(&mut client, 1300, next_group(), &not_held(101, false));
    assert_eq!(events, [LockEvent::Lost { id, token, reason }]);
}

#[test]
fn moved_lock_is_lost_when_next_group_lacks_it() {
    let (mut client, id) = moved();
    let (token, reason) = (101, LostReason::Conflict);
    let events = handle_reply_of(&mut client, 1100, next_group(), &not_held(101, false));
    assert_eq!(events, [LockEvent::Lost { id, token, reason }]);
    assert_eq!(client.held().count(), 0);
}

#[test]
fn requests_move_and_ignore_grants_of_earlier_group() {
    let mut client = client();
    client.may_move = true;
    let id = client.acquire(at(0), spec(10_000), None).unwrap();
    assert_eq!(timeout(&mut client, 0).calls.len(), 1);
    client.set_leader(at(1000), Some((next_group(), raft_id(2))));
    assert_eq!(
        handle_reply_of(&mut client, 1000, group(), &granted(0, 10_000)),
        []
    );
    let calls = timeout(&mut client, 1100).calls;
    assert!(
        matches!(
            calls[..],
            [LockCall::Acquire {
                request: RequestNumber(1),
                ..
            }]
        ),
        "{calls:?}"
    );
    let events = handle_reply_of(&mut client, 1200, next_group(), &granted(1100, 10_000));
    assert!(matches!(events[..], [LockEvent::Granted { id: granted_id, .. }] if granted_id == id));
}

#[test]
fn locks_do_not_move_with_quorum() {
    let (mut client, _) = holder();
    client.set_leader(at(1000), Some((next_group(), raft_id(2))));
    assert_eq!(
        handle_reply_of(&mut client, 1100, next_group(), &not_held(101, false)),
        []
    );
    assert_eq!(
        handle_reply_of(&mut client, 1100, next_group(), &renewed(1000, 10_000)),
        []
    );
    assert_eq!(until(&client), Some(9900));
}

/// The holder still has the lock in the next group. So the client does not release it when the earlier group revokes
/// it.
#[test]
fn moved_lock_is_kept_when_earlier_group_revokes_it() {
    let (mut client, _) = moved();
    let before = until(&client);
    assert_eq!(
        handle_reply_of(&mut client, 1100, group(), &not_held(101, true)),
        []
    );
    assert_eq!(until(&client), before);
    let calls = timeout(&mut client, 1200).calls;
    assert!(
        !calls.iter().any(|call| matches!(call, LockCall::Release { .. })),
        "{calls:?}"
    );
}

/// The next group has the lock in its table, but may not have received the release.
#[test]
fn release_is_resent_until_next_group_acknowledges() {
    let (mut client, id) = moved();
    client.release(at(1100), id, &mut Actions::default()).unwrap();
    let sends_release = |client: &mut Client, millis| {
        let calls = timeout(client, millis).calls;
        calls.iter().any(|call| matches!(call, LockCall::Release { .. }))
    };
    assert!(sends_release(&mut client, 1100));
    let released = LockReply::Released {
        tokens: vec![Token(101)],
    };
    handle_reply_of(&mut client, 1150, group(), &released);
    assert!(sends_release(&mut client, 1300));
    handle_reply_of(&mut client, 1350, next_group(), &released);
    assert!(!sends_release(&mut client, 5000));
    assert_eq!(client.poll_timeout(), None);
}

/// The holder may still work, and the next group may have granted the lock to another one.
#[test]
fn revoked_lock_is_checked_at_once_by_next_group() {
    let (mut client, _) = holder();
    client.may_move = true;
    handle_reply_of(
        &mut client,
        500,
        group(),
        &LockReply::Stop {
            tokens: vec![Token(101)],
        },
    );
    client.set_leader(at(1000), Some((next_group(), raft_id(2))));
    let (sent_at, tokens) = (SentAt::new(at(1000)), vec![Token(101)]);
    assert_eq!(
        timeout(&mut client, 1000).calls,
        [LockCall::Renew { sent_at, tokens }]
    );
}
