//! Tests of planned runs.

use super::*;

const DUE: WallTime = WallTime::from_unix_micros(1000);

/// Returns a client that holds token 101 for the run planned for [`DUE`].
fn runner() -> (Client, LockId) {
    let mut client = client();
    let id = client.acquire_run(at(0), spec(10_000), None, Some(DUE)).unwrap();
    let calls = timeout(&mut client, 0).calls;
    assert!(
        matches!(calls[..], [LockCall::AcquireRun { due: DUE, .. }]),
        "{calls:?}"
    );
    let events = handle_reply(&mut client, 50, &granted_after(999));
    assert!(matches!(events[..], [LockEvent::Granted { .. }]), "{events:?}");
    (client, id)
}

const fn granted_after(micros: u64) -> LockReply {
    LockReply::GrantedAfter {
        request: 1,
        token: 101,
        sent_at: 0,
        lease: 10_000,
        finished: WallTime::from_unix_micros(micros),
    }
}

fn finish(client: &mut Client, millis: u64, id: LockId) -> Vec<LockEvent> {
    let mut out = Actions::default();
    assert_eq!(client.finish_run(at(millis), id, &mut out), Ok(()));
    out.events
}

#[test]
fn run_is_repeated_until_recorded() {
    let (mut client, id) = runner();
    assert_eq!(finish(&mut client, 100, id), [LockEvent::Released { id }]);
    let finish = LockCall::Finish {
        token: 101,
        key: Key::new("a").unwrap(),
        due: DUE,
    };
    let calls = [finish];
    assert_eq!(timeout(&mut client, 100).calls, calls);
    // A revocation that arrives late does not replace it by a release.
    let tokens = vec![101];
    handle_reply(&mut client, 150, &LockReply::Stop { tokens });
    assert_eq!(timeout(&mut client, 350).calls, calls);
    let recorded = LockReply::Finished { token: 101 };
    let event = LockEvent::RunFinished { id, recorded: true };
    assert_eq!(handle_reply(&mut client, 400, &recorded), [event]);
    assert_eq!(handle_reply(&mut client, 400, &recorded), []);
    assert_eq!(timeout(&mut client, 5000).calls, []);
}

#[test]
fn lost_run_is_reported() {
    let event = |id| LockEvent::RunFinished { id, recorded: false };
    let (mut client, id) = runner();
    finish(&mut client, 100, id);
    let tokens = vec![101];
    assert_eq!(
        handle_reply(&mut client, 400, &LockReply::Released { tokens }),
        [event(id)]
    );

    let (mut client, id) = runner();
    finish(&mut client, 100, id);
    let mut out = Actions::default();
    client.abandon_group(at(200), LostReason::Abandoned, &mut out);
    assert_eq!(out.events, [event(id)]);

    // The lease ends before the run.
    let (mut client, id) = runner();
    let events = finish(&mut client, 9900, id);
    assert!(matches!(events[..], [LockEvent::Lost { .. }, _]) && events[1] == event(id));
}

#[test]
fn finished_run_is_not_done_again() {
    for finished in [1000, 1001] {
        let mut client = client();
        let id = client.acquire_run(at(0), spec(10_000), None, Some(DUE)).unwrap();
        timeout(&mut client, 0);
        let error = LockError::RunFinished;
        let events = handle_reply(&mut client, 50, &granted_after(finished));
        assert_eq!(events, [LockEvent::Failed { id, error }]);
        // The lock is released, and no run is recorded.
        let tokens = vec![101];
        assert_eq!(timeout(&mut client, 50).calls, [LockCall::Release { tokens }]);
    }
}

#[test]
fn lock_without_planned_run_cannot_finish_one() {
    let (mut client, id) = holder();
    let mut out = Actions::default();
    assert_eq!(
        client.finish_run(at(100), id, &mut out),
        Err(LockError::UnknownId)
    );
    assert_eq!((out.events, client.held().count()), (vec![], 1));
}
