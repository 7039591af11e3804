use super::*;
use crate::membership::tests::{Bench, id, secs};
use crate::wire::kind;

/// Returns a detector that watches the members 1 to `count`. The members from 24 on are not direct partners.
fn watching(count: u8) -> (Bench, Detector) {
    let mut bench = Bench::with_members(0);
    let mut detector = Detector::new(Instant::ZERO);
    for n in 1..=count {
        bench.add_member(n);
        bench.call(|cx| detector.add(cx, id(n)));
    }
    (bench, detector)
}

/// Probes a member, and lets it answer.
fn probe_and_echo(bench: &mut Bench, detector: &mut Detector, member: NodeId) {
    assert!(bench.call(|cx| detector.probe(cx, member)));
    let (_, probe) = bench.take_frames(kind::HEARTBEAT).remove(0);
    let echo = (ProbeNumber::NONE, ProbeNumber::decode(&probe).unwrap(), 0_u8).encode();
    assert_eq!(
        bench.call(|cx| detector.handle_heartbeat(cx, member, &echo)),
        Ok(None)
    );
}

#[test]
fn partner_is_suspected_once_and_then_fails_when_silent() {
    let (mut bench, mut detector) = watching(1);
    let tuning = Config::default().tuning;
    let mut due_after = |wait| {
        bench.advance(wait);
        bench.call(|cx| detector.partner_due(cx, id(1)))
    };
    assert_eq!(due_after(secs(0)), None);
    assert_eq!(due_after(tuning.suspect_timeout), Some(Verdict::Suspect(id(1))));
    assert_eq!(due_after(secs(0)), None);
    let rest = tuning.heartbeat_timeout - tuning.suspect_timeout;
    assert_eq!(due_after(rest), Some(Verdict::Failed(id(1))));
}

#[test]
fn late_suspicion_is_extended_again_after_answer() {
    let (mut bench, mut detector) = watching(40);
    let member = id(40);
    bench.suspect(member);
    bench.call(|cx| detector.update_suspicion(cx, member));
    assert_eq!(
        bench.call(|cx| detector.suspicion_due(cx, member, Timing::Late)),
        None
    );
    probe_and_echo(&mut bench, &mut detector, member);
    let mut due_after = |wait, timing| {
        bench.advance(wait);
        bench.call(|cx| detector.suspicion_due(cx, member, timing))
    };
    assert_eq!(
        due_after(secs(1), Timing::OnTime),
        None,
        "the member has answered"
    );
    assert_eq!(due_after(secs(60), Timing::Late), None, "no reply could arrive");
    // The timer is late for the second time since the last reply.
    assert_eq!(due_after(secs(60), Timing::Late), Some(Verdict::Failed(member)));
}
