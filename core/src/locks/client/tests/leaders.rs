//! Leaders that shorten leases, and leaders of other groups.

use super::*;

fn next_group() -> GroupId {
    GroupId {
        attempt: 9,
        ..group()
    }
}

fn is_renewal(calls: &[LockCall]) -> bool {
    matches!(calls, [LockCall::Renew { .. }])
}

/// Without this answer, a best-effort node would search all its leases in each pass for those of other
/// groups.
#[test]
fn client_names_the_group_of_its_present_leader() {
    let mut client = client();
    for group in [Some(next_group()), None] {
        client.set_leader(at(1), group.map(|group| (group, raft_id(2))));
        assert_eq!(client.group(), group);
    }
}

#[test]
fn renewals_follow_the_lease_in_the_reply() {
    let (mut client, _) = holder();
    assert!(is_renewal(&timeout(&mut client, 3400).calls));
    handle_reply(&mut client, 3401, &renewed(3400, 9000));
    assert_eq!(client.poll_timeout(), Some(at(6400)));
    // This leader has a `max_ttl` of 1 s. The present lease lasts longer, but the next ones will not.
    assert!(is_renewal(&timeout(&mut client, 6400).calls));
    assert_eq!(handle_reply(&mut client, 6401, &renewed(6400, 900)), []);
    assert_eq!(client.poll_timeout(), Some(at(6700)));
}

#[test]
fn lock_is_at_risk_once_while_mandate_runs_out() {
    let (mut client, _) = holder();
    let (mandate_end, mut warnings, mut renewals) = (12_000, Vec::new(), 0);
    for millis in (10..mandate_end).step_by(10) {
        let actions = timeout(&mut client, millis);
        let is_warning = |event: &LockEvent| matches!(event, LockEvent::AtRisk { .. });
        warnings.extend(actions.events.iter().any(is_warning).then_some(millis));
        if is_renewal(&actions.calls) {
            renewals += 1;
            handle_reply(
                &mut client,
                millis,
                &renewed(millis, (mandate_end - millis) as u32),
            );
        }
    }
    assert!(matches!(warnings[..], [9000..=9200]), "{warnings:?}");
    assert!(renewals < 20 && until(&client) < Some(mandate_end), "{renewals}");
}

#[test]
fn raise_ends_when_it_is_committed_although_leases_stay_short() {
    let (mut client, id) = holder();
    client.set_ttl(at(100), id, 30_000).unwrap();
    let (token, is_raise) = (Token(101), |calls: &[LockCall]| {
        matches!(calls, [LockCall::Raise { .. }])
    });
    assert!(is_raise(&timeout(&mut client, 100).calls));
    handle_reply(&mut client, 101, &LockReply::Raised { token, ttl: 20_000 });
    assert!(
        is_raise(&timeout(&mut client, 180).calls),
        "that reply is for an earlier raise"
    );
    handle_reply(&mut client, 181, &LockReply::Raised { token, ttl: 30_000 });
    handle_reply(&mut client, 181, &renewed(180, 12_000));
    assert_eq!(timeout(&mut client, 4000).calls, []);
    assert!(is_renewal(&timeout(&mut client, 4180).calls));
}

#[test]
fn holders_of_other_groups_stop_and_send_nothing() {
    let (mut client, id) = holder();
    let mut out = Actions::default();
    client.abandon_all_but(group(), LostReason::Conflict, &mut out);
    assert_eq!(out.events, []);
    client.abandon_all_but(next_group(), LostReason::Conflict, &mut out);
    let (reason, until) = (LostReason::Conflict, at(9900));
    assert_eq!(out.events, [LockEvent::Stop { id, reason, until }]);
    assert_eq!(timeout(&mut client, 5000).calls, []);
}

#[test]
fn grant_of_earlier_group_is_ignored() {
    let mut client = client();
    client.acquire(at(0), spec(10_000), None).unwrap();
    timeout(&mut client, 0);
    client.set_leader(at(5), Some((next_group(), raft_id(2))));
    let grant = LockReply::Granted(Grant {
        request: RequestNumber(1),
        token: Token(101),
        sent_at: SentAt::new(at(0)),
        lease: 10_000,
    });
    assert_eq!(handle_reply(&mut client, 10, &grant), []);
    assert!(matches!(
        timeout(&mut client, 10).calls[..],
        [LockCall::Acquire { .. }]
    ));
}
