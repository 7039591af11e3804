//! The stories detect deliberate bugs.

use super::{QUORUM, contention, faults, run_once, table};
use crate::mutant::plant;
use crate::secs;
use std::panic::{UnwindSafe, catch_unwind};

/// Beginning of the message with which a violation panics.
const VIOLATION: &str = "seed 0x0: ";

/// Returns the message with which a test fails when the bug is planted.
fn failure<T>(bug: &'static str, test: impl FnOnce() -> T + UnwindSafe) -> String {
    let _planted = plant(Some(bug));
    let Err(payload) = catch_unwind(test) else {
        panic!("{bug} is not detected");
    };
    let literal = payload.downcast_ref::<&str>().map(|text| (*text).to_owned());
    literal
        .or_else(|| payload.downcast_ref().cloned())
        .unwrap_or_default()
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn stories_detect_bugs_without_checkers() {
    let cases: &[(&str, fn())] = &[
        (
            "woken-but-not-granted",
            contention::two_simultaneous_requests_are_granted_in_turn,
        ),
        (
            "woken-but-not-granted",
            contention::three_simultaneous_requests_are_granted_in_turn,
        ),
        (
            "calls-wait-for-another-timer",
            contention::one_request_is_granted_when_three_try_at_once,
        ),
        (
            "renewals-extend-nothing",
            contention::request_is_granted_once_when_retransmitted,
        ),
        (
            "woken-but-not-granted",
            contention::tasks_of_one_process_exclude_each_other,
        ),
        (
            "renewals-extend-nothing",
            faults::requester_gets_lock_when_grant_is_lost,
        ),
        (
            "waiting-renews-whole-leases",
            faults::next_waiter_gets_lock_when_first_receives_nothing,
        ),
        (
            "woken-but-not-granted",
            faults::waiter_gets_lock_when_release_is_lost,
        ),
        (
            "renewals-extend-nothing",
            faults::holder_keeps_lock_when_earlier_denial_is_late,
        ),
        (
            "woken-but-not-granted",
            faults::next_waiter_gets_lock_when_first_cancels_during_grant,
        ),
        (
            "failed-owners-freed",
            faults::lock_stays_held_when_holder_restarts_at_its_address,
        ),
        (
            "expiry-put-off-for-ever",
            faults::lock_stays_held_when_holder_restarts_at_its_address,
        ),
        (
            "revoked-grant-accepted",
            faults::grant_is_ignored_when_revocation_arrives_first,
        ),
        (
            "departed-keep-their-seats",
            faults::new_process_keeps_lock_when_old_datagrams_are_replayed,
        ),
        (
            "deadline-moves-back",
            faults::new_process_keeps_lock_when_old_datagrams_are_replayed,
        ),
        (
            "page-repeats-its-cursor",
            table::pages_list_each_lock_once_while_table_changes,
        ),
        (
            "retransmission-requeues",
            faults::holder_keeps_lock_when_another_member_crashes,
        ),
        (
            "failed-owners-freed",
            faults::waiter_gets_lock_each_time_holder_crashes,
        ),
        (
            "expiry-put-off-for-ever",
            faults::waiter_gets_lock_each_time_holder_crashes,
        ),
        (
            "expiry-put-off-for-ever",
            table::waiter_gets_lock_with_its_own_ttl,
        ),
        (
            "woken-but-not-granted",
            table::metadata_stays_when_holder_and_leader_change,
        ),
        (
            "released-tokens-reused",
            table::tokens_are_unique_and_rise_while_leaders_crash,
        ),
        (
            "woken-but-not-granted",
            table::listing_has_locks_that_match_its_filter,
        ),
    ];
    for &(bug, test) in cases {
        let message = failure(bug, test);
        assert!(
            !message.starts_with(VIOLATION),
            "only a checker detects {bug}: {message}"
        );
    }
}

/// An hour of contention takes too long to run again. Two minutes are enough to detect the bug.
#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn short_contention_detects_bug() {
    let test = || {
        run_once(QUORUM, false, |cluster| {
            contention::contention(cluster, secs(120))
        })
    };
    test();
    failure("woken-but-not-granted", test);
}
