//! Tests with wrong records from one member about another.

use super::*;
use crate::event::ClusterEvent;

fn formed(size: usize) -> Net {
    let mut net = Net::new(size, 91);
    net.form();
    net
}

/// Delivers a record from host `from` to host `n`.
fn deliver(net: &mut Net, n: usize, from: usize, record: &Record) {
    let from = net.id(from);
    net.with(n, |m, cx| m.merge_record(cx, record, Source::Gossip(from)));
}

fn about(net: &Net, subject: usize, state: State, incarnation: u32) -> Record {
    Record {
        state,
        incarnation: Incarnation(incarnation),
        ..net.membership(subject).table.own_record()
    }
}

fn reasons(net: &Net, n: usize) -> Vec<LeaveReason> {
    let reason = |event: &Event| match event {
        Event::Cluster(ClusterEvent::MemberLeft { reason, .. }) => Some(*reason),
        _ => None,
    };
    net.events(n).iter().filter_map(reason).collect()
}

/// Isolates host 0 for 10 s. Returns how many other hosts have it as a member one minute later.
fn members_after_isolation(net: &mut Net, size: usize) -> usize {
    net.partition(1);
    net.run(secs(10));
    net.partition(0);
    net.run(secs(60));
    let id = net.id(0);
    (1..size).filter(|&n| net.membership(n).get(id).is_some()).count()
}

#[test]
fn member_rejoins_despite_invented_incarnation() {
    for state in [State::Alive, State::Suspect, State::Failed] {
        let mut net = formed(4);
        let record = about(&net, 0, state, u32::MAX);
        deliver(&mut net, 1, 3, &record);
        deliver(&mut net, 0, 3, &record);
        net.run(secs(5));
        assert_eq!(members_after_isolation(&mut net, 4), 3, "{state:?}");
    }
}

#[test]
fn join_corrects_invented_incarnation() {
    for dead in [false, true] {
        let mut net = formed(3);
        let id = net.id(0);
        let invented = about(&net, 0, State::Alive, u32::MAX);
        net.with(1, |m, cx| {
            m.table.set_state(&invented);
            if dead {
                m.fail(cx, id, LeaveReason::Failed);
            }
        });
        net.run(secs(5));
        for peer in net.membership(0).peers.ids().to_vec() {
            net.with(0, |m, cx| {
                m.peers.start_join(lend!(m, cx), peer, Purpose::Introduce)
            });
        }
        net.run(secs(5));
        let member = net.membership(1).get(id).expect("it is a member");
        assert!(member.incarnation < 10 && member.state == MemberState::Alive);
    }
}

#[test]
fn newcomer_joins_cluster_with_high_incarnations() {
    let mut net = Net::new(4, 91);
    for n in 1..3 {
        net.connect(n, 0);
    }
    net.run(secs(5));
    for step in 1..=5 {
        let record = about(&net, 1, State::Alive, step * 1000);
        deliver(&mut net, 1, 2, &record);
        net.run(secs(1));
    }
    let raised = net.membership(1).own_incarnation();
    assert!(raised >= 5000);
    net.connect(3, 0);
    net.run(secs(5));
    for n in 0..4 {
        assert_eq!(net.membership(n).member_count(), 3);
    }
    assert_eq!(net.membership(3).get(net.id(1)).unwrap().incarnation, raised);
}

#[test]
fn tombstones_to_their_subject_are_rate_limited() {
    let mut net = formed(2);
    let id = net.id(0);
    // With the highest incarnation, host 0 cannot refute a record about itself.
    net.with(0, |m, _| m.table.raise_incarnation(Incarnation(u32::MAX)));
    let invented = about(&net, 0, State::Alive, u32::MAX);
    net.with(1, |m, cx| {
        m.table.set_state(&invented);
        m.fail(cx, id, LeaveReason::Failed);
    });
    let before = net.bytes;
    net.run(ms(30));
    assert!(net.bytes - before <= 10_000);
}

#[test]
fn answering_member_stays_despite_reported_departure() {
    let mut net = formed(3);
    let record = about(&net, 2, State::Left, 0);
    deliver(&mut net, 0, 1, &record);
    net.run(secs(10));
    assert_eq!(reasons(&net, 0), []);
}

#[test]
fn silent_member_leaves_after_reported_departure() {
    let mut net = formed(3);
    let record = about(&net, 2, State::Left, 0);
    net.crash(2);
    deliver(&mut net, 0, 1, &record);
    assert_eq!(reasons(&net, 0), []);
    // Its last echo arrived up to one interval ago.
    net.run(ms(1_550));
    assert_eq!(reasons(&net, 0), [LeaveReason::Left]);
}

#[test]
fn halves_merge_at_once_when_another_part_uses_their_session() {
    let mut net = formed(4);
    (0..4).for_each(|n| net.config(n).tuning.heal_interval = secs(600));
    net.partition(2);
    net.run(secs(8));
    net.partition(0);
    net.run(secs(2));
    assert_eq!(net.membership(0).member_count(), 1);
    let peer = net.id(3);
    net.with(0, |m, cx| m.peer_heard(cx, peer));
    net.run(secs(2));
    assert!(net.membership(0).get(peer).is_some() && net.membership(3).get(net.id(0)).is_some());
}
