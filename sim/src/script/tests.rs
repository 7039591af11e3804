use super::*;
use std::collections::BTreeSet;

#[test]
#[ignore = "takes long: .ci/run runs it"]
fn scripts_pass_with_reproducible_traces() {
    for script in all() {
        let report = script.run(true);
        assert_eq!(report.violation, None, "{}", script.name);
        // Checkers must not change the trace. Long scripts are not run twice.
        if report.simulated < secs(600) {
            assert_eq!(script.run(false).trace_hash, report.trace_hash, "{}", script.name);
        }
    }
}

#[test]
fn scripts_have_unique_names_and_descriptions() {
    let names: BTreeSet<_> = all().map(|script| script.name).collect();
    assert_eq!(names.len(), all().count());
    for script in all() {
        assert!(crate::scenario::find(script.name).is_none(), "{}", script.name);
        assert!(
            script.about.lines().count() == 2,
            "{}: {}",
            script.name,
            script.about
        );
        assert_eq!(find(script.name).map(|found| found.about), Some(script.about));
    }
    assert!(find("no-such-thing").is_none());
}

/// Each script detects a deliberate bug by itself, without checkers.
#[test]
#[ignore = "needs deliberate bugs: docs/simulator.md"]
fn scripts_detect_bugs() {
    let cases = [
        ("locks-two-at-once", "woken-but-not-granted"),
        ("locks-three-at-once", "woken-but-not-granted"),
        ("locks-try-at-once", "calls-wait-for-another-timer"),
        ("locks-crossing-requests", "renewals-extend-nothing"),
        ("locks-two-tasks", "woken-but-not-granted"),
        ("locks-lost-grant", "renewals-extend-nothing"),
        ("locks-deaf-waiter", "waiting-renews-whole-leases"),
        ("locks-lost-release", "woken-but-not-granted"),
        ("locks-late-denial", "renewals-extend-nothing"),
        ("locks-gives-up-while-grant-is-late", "woken-but-not-granted"),
        ("locks-holder-restarts-on-its-address", "failed-owners-freed"),
        ("locks-holder-restarts-on-its-address", "expiry-put-off-for-ever"),
        ("locks-taken-while-grant-is-late", "revoked-grant-accepted"),
        ("locks-replayed-join-and-leave", "departed-keep-their-seats"),
        ("locks-replayed-join-and-leave", "deadline-moves-back"),
        ("locks-stable-pages", "page-repeats-its-cursor"),
        ("locks-crashed-bystander", "retransmission-requeues"),
        ("locks-holder-crashes-30-times", "failed-owners-freed"),
        ("locks-holder-crashes-30-times", "expiry-put-off-for-ever"),
        ("locks-waiter-has-its-own-ttl", "expiry-put-off-for-ever"),
        ("locks-metadata-kept", "woken-but-not-granted"),
        ("locks-no-shared-token", "released-tokens-reused"),
        ("locks-wildcard-filters", "woken-but-not-granted"),
        ("best-effort-leader-dies", "succession-forgets-table"),
        ("best-effort-leader-leaves", "succession-forgets-table"),
        ("best-effort-leader-pauses", "older-group-stays"),
        ("best-effort-grant-not-learned", "missing-lock-not-reported"),
        ("best-effort-halves-meet", "older-group-stays"),
        ("best-effort-halves-meet", "missing-lock-not-reported"),
        ("best-effort-latecomer", "older-group-stays"),
    ];
    for (name, bug) in cases {
        let script = find(name).expect("there is such a script");
        let _planted = crate::mutant::plant(Some(bug));
        let violation = script.run(false).violation;
        let source = violation.as_ref().map(|violation| violation.source);
        assert_eq!(source, Some(SOURCE), "{name} with {}: {violation:?}", bug);
    }
}

/// An hour of contention takes too long to run again. Two minutes are enough to detect the bug.
#[test]
#[ignore = "needs deliberate bugs: docs/simulator.md"]
fn short_contention_detects_bug() {
    let script = Script {
        name: "two minutes",
        about: "",
        cluster_size: 3,
        steps: |cluster| contention::contention(cluster, secs(120)),
    };
    assert_eq!(script.run(false).violation, None);
    let _planted = crate::mutant::plant(Some("woken-but-not-granted"));
    let violation = script.run(false).violation;
    assert_eq!(violation.map(|violation| violation.source), Some(SOURCE));
}

/// The checkers know which locks a new group must take over from the earlier one.
#[test]
#[ignore = "needs deliberate bugs: docs/simulator.md"]
fn checkers_detect_locks_forgotten_by_succession() {
    let cases = [
        (
            "best-effort-leader-dies",
            "succession-forgets-table",
            "without a lock that its creator knew",
        ),
        (
            "best-effort-leader-leaves",
            "succession-forgets-table",
            "without a lock that its creator knew",
        ),
    ];
    for (name, bug, rule) in cases {
        let script = find(name).expect("there is such a script");
        let _planted = crate::mutant::plant(Some(bug));
        let violation = script.run(true).violation.expect("it is noticed");
        assert!(
            violation.source == "consensus" && violation.message.contains(rule),
            "{name}: {violation}"
        );
    }
}
