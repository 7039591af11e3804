//! Tests of queries and watches.

use super::*;
use crate::locks::limits::MAX_QUERIES;

#[test]
fn queries_end_with_reply_or_timeout() {
    let mut client = client();
    let list = client.list(at(0), LockFilter::new(), None, at(5000)).unwrap();
    let revoke = client.revoke(at(0), Token(7), at(5000)).unwrap();
    assert_eq!(timeout(&mut client, 0).calls.len(), 2);

    // A reply of another kind has no effect.
    let held = true;
    assert_eq!(
        handle_reply(
            &mut client,
            1,
            &LockReply::Revoked {
                request: RequestNumber(1),
                held
            }
        ),
        []
    );

    let id = revoke;
    let revoked = true;
    assert_eq!(
        handle_reply(
            &mut client,
            1,
            &LockReply::Revoked {
                request: RequestNumber(2),
                held
            }
        ),
        [LockEvent::Revoked { id, revoked }]
    );

    let id = list;
    let error = LockError::Timeout;
    assert_eq!(
        timeout(&mut client, 5000).events,
        [LockEvent::Failed { id, error }]
    );
}

#[test]
fn watch_reports_each_version_once_until_cancelled() {
    let mut client = client();
    let id = client.watch(at(0), Key::new("a").unwrap()).unwrap();
    let call = LockCall::Watch {
        is_exempt: false,
        request: RequestNumber(id.0),
        key: Key::new("a").unwrap(),
    };
    let watched = |version| LockReply::Watched {
        request: RequestNumber(id.0),
        version,
    };

    assert_eq!(timeout(&mut client, 0).calls, core::slice::from_ref(&call));
    assert_eq!(
        timeout(&mut client, 200).calls,
        core::slice::from_ref(&call),
        "no reply has arrived yet"
    );

    let changed = [LockEvent::Changed { id }];
    assert_eq!(handle_reply(&mut client, 210, &watched(1)), changed);
    assert_eq!(handle_reply(&mut client, 220, &watched(1)), []);
    assert_eq!(handle_reply(&mut client, 230, &watched(7)), changed);
    assert_eq!(client.poll_timeout(), Some(at(1200)), "a second after the call");
    assert_eq!(timeout(&mut client, 1200).calls, [call]);

    let mut out = Actions::default();
    client.release(at(1240), id, &mut out).unwrap();
    assert_eq!(out, Actions::default());
    assert_eq!(handle_reply(&mut client, 1250, &watched(8)), []);
    assert_eq!(client.poll_timeout(), None);

    let mut out = Actions::default();
    assert_eq!(client.release(at(1260), id, &mut out), Err(LockError::UnknownId));
}

#[test]
fn watches_do_not_count_as_queries() {
    let mut client = client();
    let key = || Key::new("a").unwrap();
    for _ in 0..MAX_QUERIES {
        client.watch(at(0), key()).unwrap();
    }
    assert_eq!(client.watch(at(0), key()), Err(LockError::TooManyRequests));
    for token in 1..=MAX_QUERIES as u64 {
        client.revoke(at(0), Token(token), at(5000)).unwrap();
    }
    let list = |client: &mut Client| client.list(at(0), LockFilter::new(), None, at(5000));
    assert_eq!(list(&mut client), Err(LockError::TooManyRequests));
    timeout(&mut client, 5000);
    assert!(list(&mut client).is_ok());
}

#[test]
fn cancelled_queries_make_room_for_new_ones() {
    let mut client = client();
    let mut ids = Vec::new();
    for token in 1..=MAX_QUERIES as u64 {
        ids.push(client.revoke(at(0), Token(token), at(5000)).unwrap());
    }
    assert_eq!(
        timeout(&mut client, 0).calls.len(),
        window::SIZE / 2,
        "one window"
    );
    let list = |client: &mut Client| client.list(at(0), LockFilter::new(), None, at(5000));
    assert_eq!(list(&mut client), Err(LockError::TooManyRequests));
    for id in ids {
        let mut out = Actions::default();
        client.release(at(10), id, &mut out).unwrap();
        let error = LockError::Cancelled;
        assert_eq!(out.events, [LockEvent::Failed { id, error }]);
        assert_eq!(client.release(at(10), id, &mut out), Err(LockError::UnknownId));
        let (request, held) = (RequestNumber(id.0), true);
        assert_eq!(
            handle_reply(&mut client, 20, &LockReply::Revoked { request, held }),
            []
        );
    }
    assert_eq!(client.poll_timeout(), None);
    assert!(list(&mut client).is_ok());
}
