//! Tests of watches.

use super::*;

fn notifications(leader: &mut Leader) -> Vec<(u8, u64)> {
    let replies = leader.replies.drain(..).filter_map(|(to, reply)| match reply {
        LockReply::Watched { version, .. } => Some((to.node.to_bytes()[0], version)),
        _ => None,
    });
    replies.collect()
}

fn watch(leader: &mut Leader, now: u64, from: u8, key: &str) {
    let (request, key) = (RequestNumber(1), Key::new(key).unwrap());
    leader.call(
        now,
        from,
        &LockCall::Watch {
            request,
            key,
            is_exempt: false,
        },
    );
}

#[test]
fn clients_are_notified_only_of_watched_locks() {
    let mut leader = Leader::new(0);
    watch(&mut leader, 0, 7, "a");
    watch(&mut leader, 0, 8, "b");
    watch(&mut leader, 0, 9, "a");
    assert_eq!(notifications(&mut leader), [(7, 0), (8, 0), (9, 0)]);

    let mut seen = vec![0];
    let mut expect = |leader: &mut Leader| {
        let notified = notifications(leader);
        let [(7, version), (9, same)] = notified[..] else {
            panic!("{notified:?}");
        };
        assert_eq!(version, same);
        assert!(!seen.contains(&version));
        seen.push(version);
        version
    };

    leader.acquire(1000, 1, 1, spec("a"));
    leader.commit(1000);
    expect(&mut leader);
    leader.acquire(1100, 2, 1, spec("a"));
    leader.commit(1100);
    let before = expect(&mut leader);

    watch(&mut leader, 1200, 7, "a");
    assert_eq!(
        notifications(&mut leader),
        [(7, before)],
        "the same state is sent again"
    );

    let token = leader.table.tokens().next().unwrap();
    leader.call(1300, 1, &LockCall::Release { tokens: vec![token] });
    leader.commit(1300);
    // The release and the grant to the waiter are applied together, so each watch gets one notification.
    expect(&mut leader);

    leader.acquire(1400, 3, 1, spec("c"));
    leader.commit(1400);
    assert_eq!(leader.replies().len(), 1, "only the grant");
}

#[test]
fn silent_clients_are_not_notified() {
    let mut leader = Leader::new(0);
    watch(&mut leader, 0, 7, "a");
    watch(&mut leader, 1000, 8, "a");
    notifications(&mut leader);
    leader.acquire(3500, 1, 1, spec("a"));
    leader.commit(3500);
    let notified = notifications(&mut leader);
    assert!(matches!(notified[..], [(8, _)]), "{notified:?}");
}

#[test]
fn revocation_is_reported_before_holder_has_stopped() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.commit(0);
    watch(&mut leader, 0, 7, "a");
    let before = notifications(&mut leader);
    let (request, token) = (RequestNumber(9), Token(101));
    let revoke = LockCall::Revoke { request, token };
    leader.call(100, 2, &revoke);
    leader.commit(100);
    let after = notifications(&mut leader);
    assert!(after.len() == 1 && after != before, "{before:?} {after:?}");
}

#[test]
fn version_is_new_when_lock_returns_to_an_earlier_state() {
    let mut leader = Leader::new(0);
    watch(&mut leader, 0, 7, "a");
    let before = notifications(&mut leader);
    leader.acquire(100, 1, 1, spec("a"));
    leader.commit(100);
    leader.release(200, 1, 101);
    leader.commit(200);
    notifications(&mut leader);
    watch(&mut leader, 1000, 7, "a");
    assert_ne!(notifications(&mut leader), before);
}

#[test]
fn exempt_watch_gets_room_among_five_times_too_many_others() {
    let mut leader = Leader::new(0);
    for number in 0..5 * 4096 {
        watch(&mut leader, 0, 7, &alloc::format!("{number}"));
    }

    // A watch that was not kept gets a new version each time.
    for (is_exempt, is_kept) in [(false, false), (true, true)] {
        leader.replies.clear();
        for now in [1, 2] {
            let request = RequestNumber(1);
            let key = Key::new("shards:a").unwrap();
            leader.call(
                now,
                8,
                &LockCall::Watch {
                    request,
                    key,
                    is_exempt,
                },
            );
        }
        let versions = notifications(&mut leader);
        assert_eq!(versions[0] == versions[1], is_kept);
    }
}
