use super::check_limits;
use crate::checkers::testing::{A, cluster};
use quorate_core::UsageRow;

#[test]
fn usage_above_limit_is_reported() {
    let row = |name, used| UsageRow { name, used, limit: 5 };
    assert_eq!(check_limits(A, &[row("dials", 5)]), Ok(()));
    let result = check_limits(A, &[row("dials", 5), row("sessions", 6)]);
    let expected = result.expect_err("the checker reports a violation");
    assert!(expected.contains("exceeds a limit"), "{expected}");
    assert!(expected.contains("sessions: 6 of at most 5"), "{expected}");
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn inbox_above_its_limit_is_reported() {
    use crate::checkers::testing::{B, secs};
    use quorate_core::Target;

    let _planted = crate::mutant::plant(Some("back-pressure-ignored"));
    let mut sim = cluster();
    sim.set_reading(B, false);
    let to = Target::Node(sim.id(B));
    for _ in 0..20 {
        sim.with(A, |cx| {
            for _ in 0..50 {
                let _ = cx.send(to, "more", None);
            }
        });
        sim.run_for(secs(1));
    }
    sim.finish();
    let violation = sim.violations().first().expect("the limit is below 1,000");
    assert_eq!(violation.source, "usage", "{violation}");
    assert!(violation.message.contains("worst inbox messages"), "{violation}");
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn expired_half_open_session_is_reported() {
    use crate::checkers::testing::{B, CheckerSet, secs};
    use crate::sim::Sim;
    use quorate_core::Duration;

    let _planted = crate::mutant::plant(Some("half-open-never-expires"));
    let mut sim = Sim::builder().seed(1).checkers(false).build();
    let a = sim.start(crate::config());
    let b = sim.start(crate::config().seed(sim.addr(a).to_string()));
    assert_eq!((a, b), (A, B));
    // The first half of the handshake arrives. All later answers are lost.
    sim.run_until(secs(1), |sim| sim.node_of(A).stats().datagrams_sent == 1);
    sim.cut_one_way(A, B);
    let mut checkers = CheckerSet::new(&sim);
    sim.run_for(Duration::from_secs(30));
    checkers.expect_violation_at_end(&sim, "usage", "keeps 1 half-open sessions");
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn half_open_sessions_are_reported_when_never_expired() {
    use crate::checkers::testing::secs;
    use crate::mutant::plant;
    use crate::sim::Sim;
    use crate::{FaultKind, HostSet};

    for (bug, expected) in [(None, false), (Some("half-open-never-expires"), true)] {
        let _planted = plant(bug);
        let mut sim = Sim::builder().hosts(2).collect_violations().build();
        sim.run_for(secs(1));
        // Host 1 receives the challenges of host 0, but nothing longer. So no handshake is completed.
        let (from, to, bytes) = (HostSet::of([0]), HostSet::of([1]), 46);
        sim.inject(FaultKind::Mtu { from, to, bytes }, secs(60));
        sim.inject(FaultKind::Crash { host: crate::Host(1) }, secs(1));
        sim.run_for(secs(50));
        sim.heal();
        sim.run_for(secs(20));
        sim.finish();
        let found = sim
            .violations()
            .iter()
            .any(|violation| violation.source == "usage" && violation.message.contains("half-open"));
        assert_eq!(found, expected, "{:?}", sim.violations());
    }
}
