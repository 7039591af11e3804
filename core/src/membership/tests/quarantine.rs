//! Tests with records from other members about a quarantined process.

use super::*;
use crate::event::ClusterEvent;

/// Delivers a record about process `id` from host 1 to host 0.
fn deliver(net: &mut Net, id: NodeId, state: State) {
    let from = net.id(1);
    let record = Record {
        id,
        state,
        addr: SocketAddr::from(([10, 9, 9, 9], 5000)),
        ..net.membership(1).table.own_record()
    };
    net.with(0, |m, cx| m.merge_record(cx, &record, Source::Gossip(from)));
}

/// Returns the events of host 0 about a process: `None` for a join, and the reason for a departure.
fn events_about(net: &Net, id: NodeId) -> Vec<Option<LeaveReason>> {
    let change = |event: &Event| match event {
        Event::Cluster(ClusterEvent::MemberJoined(member)) if member.id == id => Some(None),
        Event::Cluster(ClusterEvent::MemberLeft { member, reason }) if member.id == id => Some(Some(*reason)),
        _ => None,
    };
    net.events(0).iter().filter_map(change).collect()
}

#[test]
fn records_do_not_admit_quarantined_process() {
    let mut net = Net::new(2, 90);
    net.form();
    let process = net.unused_id(0);
    net.with(0, |m, cx| m.on_quarantine(cx, process));
    deliver(&mut net, process, State::Alive);
    deliver(&mut net, process, State::Suspect);
    assert_eq!(events_about(&net, process), []);
    assert_eq!(net.membership(0).member_count(), 1);
    // After the quarantine, the same record makes the process a member.
    net.with(0, |m, _| m.quarantine_ended(process));
    deliver(&mut net, process, State::Alive);
    assert_eq!(events_about(&net, process), [None]);
}

#[test]
fn quarantine_removes_member_known_by_gossip() {
    let mut net = Net::new(2, 90);
    net.form();
    let (process, other) = (net.unused_id(0), net.id(1));
    deliver(&mut net, process, State::Alive);
    assert_eq!(net.membership(0).eligible_present(), 3);
    net.with(0, |m, cx| m.on_quarantine(cx, process));
    assert_eq!(
        events_about(&net, process),
        [None, Some(LeaveReason::Quarantined)]
    );
    assert_eq!(net.membership(0).eligible_present(), 2);
    // It is no direct partner and has no tombstone, so that it can join again with the same incarnation.
    assert_eq!(net.membership(0).detector.partners(), [other]);
    let tombstone = net.with(0, |m, cx| m.table.tombstones().get(cx.now, process));
    assert_eq!(tombstone, None);
    net.with(0, |m, _| m.quarantine_ended(process));
    deliver(&mut net, process, State::Alive);
    assert_eq!(events_about(&net, process).last(), Some(&None));
}

#[test]
fn unknown_process_can_be_quarantined_twice() {
    let mut net = Net::new(2, 90);
    net.form();
    let process = net.unused_id(0);
    for _ in 0..2 {
        net.with(0, |m, cx| m.on_quarantine(cx, process));
        net.with(0, |m, cx| m.on_quarantine(cx, process));
        net.with(0, |m, _| m.quarantine_ended(process));
    }
    assert_eq!(events_about(&net, process), []);
}
