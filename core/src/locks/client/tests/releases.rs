//! Tests of releases whose confirmation is awaited.

use super::*;

/// Returns a client that has released token 101 at 100 ms, and waits for the confirmation until 5,100 ms.
fn releasing() -> (Client, LockId) {
    let (mut client, id) = holder();
    let mut out = Actions::default();
    client
        .release_and_confirm(at(100), id, at(5100), &mut out)
        .unwrap();
    assert_eq!(out.events, [LockEvent::Released { id }]);
    assert!(client.awaits_confirmation() && !client.is_holder());
    (client, id)
}

fn released(token: u64) -> LockReply {
    let tokens = vec![Token(token)];
    LockReply::Released { tokens }
}

#[test]
fn release_is_confirmed_once_when_leader_names_its_token() {
    let (mut client, id) = releasing();
    assert_eq!(handle_reply(&mut client, 110, &released(100)), []);
    let confirmed = LockEvent::ReleaseConfirmed { id, token: 101 };
    assert_eq!(handle_reply(&mut client, 120, &released(101)), [confirmed]);
    assert_eq!(handle_reply(&mut client, 130, &released(101)), []);
    assert_eq!(client.poll_timeout(), None);
}

#[test]
fn release_is_still_sent_when_its_confirmation_is_overdue() {
    let (mut client, id) = releasing();
    assert_eq!(timeout(&mut client, 5099).events, []);
    assert_eq!(client.poll_timeout(), Some(at(5100)));
    assert_eq!(
        timeout(&mut client, 5100).events,
        [LockEvent::ReleaseUnconfirmed { id }]
    );
    let tokens = vec![Token(101)];
    assert_eq!(timeout(&mut client, 7000).calls, [LockCall::Release { tokens }]);
    assert_eq!(handle_reply(&mut client, 7010, &released(101)), []);
}

#[test]
fn release_is_unconfirmed_at_once_when_group_is_abandoned() {
    let (mut client, id) = releasing();
    let mut out = Actions::default();
    client.abandon_group(at(200), LostReason::Abandoned, &mut out);
    assert_eq!(out.events, [LockEvent::ReleaseUnconfirmed { id }]);

    let (mut client, id) = holder();
    client.abandon_group(at(200), LostReason::Abandoned, &mut out);
    client
        .release_and_confirm(at(300), id, at(5300), &mut out)
        .unwrap();
    assert_eq!(out.events.last(), Some(&LockEvent::ReleaseUnconfirmed { id }));
    assert!(!client.awaits_confirmation());
}
