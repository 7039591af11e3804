//! Tests of probes, echoes and suspicions, also with late timers and lost paths.

use super::contact::Contact;
use super::harness::{Net, ms, secs};
use super::suspicion::{Suspicion, ceil_log2, min_timeout};
use super::*;

#[test]
fn suspicion_timeout_depends_on_accusers_and_cluster_size() {
    let config = Config::default();
    assert_eq!(
        [0, 1, 2, 3, 4, 5, 1000, 1024, 1025].map(ceil_log2),
        [0, 0, 1, 2, 2, 3, 10, 10, 11]
    );
    assert_eq!(min_timeout(&config, 3), ms(1500));
    assert_eq!(min_timeout(&config, 100), ms(2800));
    assert_eq!(min_timeout(&config, 1000), ms(4000));
    let id = |n: u8| NodeId::from_bytes([n; 16]);
    let mut suspicion = Suspicion::new(Instant::ZERO, id(1), ms(2800), 100);
    assert_eq!(suspicion.timeout(0), ms(5600));
    assert!(!suspicion.confirm(id(1)));
    assert!(suspicion.confirm(id(2)));
    assert_eq!(
        suspicion.timeout(0),
        Duration::from_micros(5_600_000 - 2_800_000 * 631 / 1000)
    );
    assert!(suspicion.confirm(id(3)));
    assert_eq!(suspicion.timeout(0), ms(2800));
    assert!(!suspicion.confirm(id(4)));
    assert_eq!(suspicion.timeout(4), ms(5600));
    // In a cluster of two, no other member can accuse the subject, so the minimum timeout applies at once.
    assert_eq!(
        Suspicion::new(Instant::ZERO, id(1), ms(1500), 2).timeout(0),
        ms(1500)
    );
}

#[test]
fn echo_counts_once_in_order_and_in_time() {
    let at = Instant::from_millis;
    let mut contact = Contact::default();
    contact.record_probe(at(0), 5);
    contact.record_probe(at(500), 6);
    contact.record_probe(at(1000), 7);
    assert!(
        !contact.accept_echo(at(1001), 0, secs(3)),
        "zero is not a valid probe number"
    );
    assert!(!contact.accept_echo(at(1001), 8, secs(3)), "never sent");
    assert!(contact.accept_echo(at(1001), 6, secs(3)));
    assert!(!contact.accept_echo(at(1002), 6, secs(3)), "a replay");
    assert!(!contact.accept_echo(at(1002), 5, secs(3)), "older than the last");
    contact.extended = true;
    assert!(
        !contact.accept_echo(at(4001), 7, secs(3)),
        "delayed beyond the horizon"
    );
    assert!(
        !contact.extended,
        "after a second pause, the replies may be read too late"
    );
    assert_eq!(contact.echoed_probe_sent_at(), Some(at(500)));
    assert_eq!(contact.echo_received_at(), Some(at(1001)));
    for number in 8..16 {
        contact.record_probe(at(4100), number);
    }
    assert!(!contact.accept_echo(at(4200), 7, secs(9)), "forgotten");
}

#[test]
fn crash_is_detected_in_time() {
    let mut net = Net::new(5, 3);
    net.form();
    let crashed = net.id(4);
    net.crash(4);
    net.run(ms(2600));
    assert!((0..4).any(|n| {
        net.membership(n)
            .get(crashed)
            .is_some_and(|m| m.state == MemberState::Suspect)
    }));
    assert!(
        (0..4).all(|n| net.membership(n).voters_present() == 5),
        "suspects count"
    );
    net.run(ms(1400));
    for n in 0..4 {
        assert!(net.membership(n).get(crashed).is_none());
        assert!(matches!(
            net.events(n).last(),
            Some(Event::MemberLeft {
                reason: LeaveReason::Failed,
                ..
            })
        ));
    }
    net.check();
}

#[test]
fn crash_is_detected_by_probes_in_large_cluster() {
    let mut net = Net::new(100, 4);
    net.form();
    // The member with the highest id is no direct partner.
    let last = (0..100).max_by_key(|&n| net.id(n)).unwrap();
    assert!(net.membership(last).partners().is_empty());
    let id = net.id(last);
    net.crash(last);
    net.run(secs(9));
    assert!(
        (0..100)
            .filter(|&n| n != last)
            .all(|n| net.membership(n).get(id).is_none())
    );
    assert!(
        (0..100)
            .filter(|&n| n != last)
            .all(|n| net.membership(n).members().count() == 98)
    );
    net.check();
}

#[test]
fn late_timers_fail_no_member() {
    for size in [3, 40] {
        let mut net = Net::new(size, 10);
        net.form();
        let before = net.membership(0).members().count();
        // Node 0 is paused: it receives nothing and runs no timers. After the pause, it runs its timers first.
        net.pause(0, secs(2));
        net.run(secs(2));
        net.resume(0);
        assert_eq!(net.stats(0).late_timeouts, 1);
        assert_eq!(net.stats(0).suspicions, 0);
        net.run(secs(8));
        assert_eq!(net.membership(0).members().count(), before);
        assert!(
            !net.events(0)
                .iter()
                .any(|e| matches!(e, Event::MemberLeft { .. })),
            "{size}"
        );
        net.check();
    }
}

#[test]
fn late_deadline_is_extended_again_after_indirect_probe() {
    let mut net = Net::new(3, 10);
    net.form();
    let other = net.id(1);
    // From here on, only node 2 receives answers from node 1.
    net.cut(0, 1);
    net.run(secs(5));
    for (late, pause) in [(1, ms(640)), (2, secs(4))] {
        net.pause(0, pause);
        net.run(pause);
        net.resume(0);
        assert_eq!(net.stats(0).late_timeouts, late);
        assert!(net.membership(0).get(other).is_some(), "{pause:?}");
        net.run(secs(10));
    }
    net.check();
}

#[test]
fn late_suspicion_is_extended_again_after_answer() {
    let mut net = Net::new(40, 10);
    net.form();
    let is_partner = |net: &Net, id| net.membership(0).partners().contains(&id);
    let id = (1..40).map(|n| net.id(n)).find(|&id| !is_partner(&net, id));
    let id = id.expect("40 are more than all partners");
    let present = |m: &Membership| m.get(id).is_some();
    net.with(0, |m, cx| {
        m.begin_suspicion(cx, id, m.me);
        m.suspicion_due(cx, id, true);
        let contact = &mut m.table.get_mut(id).unwrap().contact;
        let number = u32::MAX / 2;
        contact.record_probe(cx.now, number);
        assert!(contact.accept_echo(cx.now, number, cx.config.tuning.heartbeat_timeout));
        cx.now += secs(1);
        // The member has answered, but it has not received the suspicion yet.
        m.suspicion_due(cx, id, false);
        assert!(present(m));
        cx.now += secs(60);
        m.suspicion_due(cx, id, true);
        assert!(present(m), "the timer is late again, and no reply could arrive");
        cx.now += secs(60);
        m.suspicion_due(cx, id, true);
        assert!(
            !present(m),
            "the timer is late for the second time since the last reply"
        );
    });
}

#[test]
fn no_member_fails_when_one_path_is_lost() {
    let mut net = Net::new(5, 14);
    net.form();
    net.cut(0, 1);
    net.run(secs(30));
    let (a, b) = (net.id(0), net.id(1));
    assert!(net.membership(0).get(b).is_some() && net.membership(1).get(a).is_some());
    assert!((0..5).all(|n| {
        !net.events(n)
            .iter()
            .any(|e| matches!(e, Event::MemberLeft { .. }))
    }));
}

#[test]
fn late_echoes_cause_no_dial() {
    let mut net = Net::new(3, 24);
    net.observer(2);
    for n in 0..3 {
        // A datagram takes 0.2 to 2.2 ms, so half of the echoes take longer than this.
        net.config(n).tuning.probe_timeout = ms(2);
    }
    net.form();
    let dials = net.dials;
    net.run(secs(60));
    assert_eq!(net.dials - dials, 0);
    net.check();
}

#[test]
fn silent_member_is_not_dialled_for_every_heartbeat() {
    let mut net = Net::new(2, 25);
    net.form();
    let before = net.dials;
    net.loss = 1000;
    net.run(ms(2_500));
    // The member is dialled after a silence of two heartbeat intervals and a `probe_timeout`. The node notices that at
    // the third heartbeat, and then at the third one after each dial.
    let dials = net.dials - before;
    assert!((1..=2).contains(&dials), "{dials}");
}
