use super::features::{self, Call};
use quorate_sim::Schedule;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

fn counts(text: &str) -> BTreeMap<&'static str, u64> {
    let schedule: Schedule = text.parse().expect("a schedule");
    crate::run(&schedule, true).coverage
}

#[test]
fn missing_situations_are_counted_as_zero() {
    let counts = counts("hosts 3\nchaos 10s");
    assert_eq!(
        counts.len(),
        super::COUNT + super::combinations::names().count() + features::counts().count()
    );
    assert_eq!(counts["member-suspected"], 0);
    assert_eq!(counts["replayed-datagram-refused"], 0);
    assert_eq!(counts["ready"], 3);
}

#[test]
fn scenarios_reach_what_500_seeds_can_miss() {
    let run = |name| crate::run(&crate::scenario::find(name).expect("a scenario").schedule, true);
    assert!(run("promotion-without-answer").coverage["promotion-repeated-after-lost-answer"] > 0);
}

#[test]
fn situations_are_counted_when_they_occur() {
    let cases = [
        (
            "5s +20s split left=0",
            &[
                "member-suspected",
                "false-death",
                "lost-everybody",
                "rejoined-after-false-death",
            ][..],
        ),
        (
            "5s +20s split left=0\ncluster_size 3\nmessages 600",
            &["quorum-lost", "quorum-regained", "broadcast-waited-for-quorum"],
        ),
        (
            "5s +20s duplicate from=* to=* permille=500",
            &["duplicated-datagram-refused"],
        ),
        (
            "5s +20s corrupt from=* to=* permille=100 how=flip",
            &["altered-datagram-refused"],
        ),
        ("5s +20s replay count=50", &["replayed-datagram-refused"]),
        (
            "5s +20s reorder from=* to=* permille=500 by=50ms",
            &["overtaken-datagram-opened"],
        ),
        (
            "5s +20s loss from=* to=* permille=300\nmessages 600",
            &["retransmitted"],
        ),
        (
            "5s +20s mtu from=* to=* bytes=100\nmessages 600\nmax_size 1000",
            &["datagram-too-long-for-the-way"],
        ),
        ("5s +20s crash host=1", &["failure-detected"]),
        ("5s +1s crash host=1", &["replaced-at-its-address"]),
        ("5s +20s leave host=1", &["left-and-told"]),
        ("5s +5s blackout wall_back=0s", &["all-dead-and-back"]),
        ("zones 3\n5s +20s zone-outage zone=1", &["zone-with-voters-lost"]),
        ("5s rebind host=1", &["path-changed"]),
        (
            "5s +10s pause host=1",
            &["paused-over-the-failure-timeout", "late-timers"],
        ),
        (
            "5s +20s unread host=1\nsmall true\nmessages 600",
            &["back-pressure", "refused-queue-full"],
        ),
        ("5s +20s stranger differs=key", &["unknown-key"]),
        ("5s +20s stranger differs=name", &["other-cluster-met"]),
        ("5s +20s stranger differs=max-ttl", &["quarantined"]),
    ];

    for (text, names) in cases {
        let counts = counts(&format!("hosts 3\nchaos 40s\n{text}"));
        for &name in names {
            assert!(counts[name] > 0, "{text}: {name} was not counted");
        }
    }
}

#[test]
fn settings_and_calls_count_only_beside_faults() {
    let calm = "hosts 3\ncluster_size 3\nmax_ttl 2s\nprogram true\nchaos 30s";
    let without_fault = counts(calm);
    let with_fault = counts(&format!("{calm}\n1s +29s loss permille=1"));

    for name in ["setting max_ttl", "call LockBuilder::acquire"] {
        assert_eq!(without_fault[name], 0, "{name}");
        assert!(with_fault[name] > 0, "{name}");
    }
    assert_eq!(with_fault["setting waiter_ttl"], 0);
}

#[test]
fn each_exemption_names_a_setting_or_call() {
    let mut known: Vec<_> = crate::settings::names().map(str::to_owned).collect();
    for Call { owner, method } in features::calls() {
        known.extend([owner.to_owned(), format!("{owner}::{method}")]);
    }

    for &(name, _) in features::EXEMPT {
        assert!(known.iter().any(|known| known == name), "{name}");
    }
}

/// A text search, which finds a forgotten method long before `cargo sim coverage` does. If several types share
/// a method name, it must appear at least once per type.
#[test]
fn random_program_calls_each_method() {
    let workload = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/workload");
    let modules = fs::read_dir(workload.join("program")).expect("the modules of the program");
    let paths = modules.flatten().map(|file| file.path());
    let source: String = paths
        .chain([workload.join("program.rs")])
        .map(|path| fs::read_to_string(path).expect("a file of the repository"))
        .collect();

    let mut owners = BTreeMap::<_, Vec<_>>::new();
    for call in features::calls().into_iter().filter(|call| !call.is_exempt()) {
        owners.entry(call.method).or_default().push(call.owner);
    }
    assert!(owners.len() > 40, "the format of api.txt has changed");

    owners.retain(|method, owners| source.matches(&format!(".{method}(")).count() < owners.len());
    assert!(owners.is_empty(), "no random run calls {owners:?}");
}
