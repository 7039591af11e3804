//! Cases that traces cannot show, such as messages that no honest replica sends.

use super::super::*;
use super::counter::Counter;
use crate::base::Duration;
use crate::raft::Founders;
use crate::raft::log::Snapshot;
use bytes::Bytes;

pub(super) const OBSERVED: Observations = Observations {
    fresh: true,
    leader_contact: false,
};
pub(super) const NOW: Instant = Instant::from_millis(1000);

fn rules(cluster_size: u8) -> Rules {
    Rules {
        cluster_size,
        has_names: false,
        grace: Duration::ZERO,
        log_limit: 2,
        snapshot_piece: 20,
    }
}

pub(super) fn raft_id(name: u8) -> RaftId {
    RaftId::first(NodeId::from_bytes([name; 16]))
}

pub(super) fn replica(name: u8, cluster_size: u8) -> Counter {
    Counter::new(Replica::new(rules(cluster_size), raft_id(name).node, true))
}

/// Returns the leader of an open group of one. Its log has been compacted.
fn compacted_leader(name: u8) -> Counter {
    let mut replica = replica(name, 1);
    let mut out = Vec::new();
    assert!(replica.start_bootstrap());
    replica.create_group(NOW, 0, Founders::Quorum, &mut out).unwrap();
    assert!(replica.open(NOW));
    replica.flush(&mut out);
    for _ in 0..3 {
        replica.append(Command::Noop);
        replica.flush(&mut out);
    }
    assert!(replica.log().unwrap().snapshot().is_some());
    replica
}

/// A log that is long because of uncommitted entries must not cause a snapshot for each applied entry.
#[test]
fn uncommitted_backlog_causes_no_extra_snapshots() {
    let mut leader = replica(1, 1);
    leader.rules.log_limit = 100;
    let mut out = Vec::new();
    assert!(leader.start_bootstrap());
    leader.create_group(NOW, 0, Founders::Quorum, &mut out).unwrap();
    leader.flush(&mut out);
    let state = leader.state.as_mut().unwrap();
    for _ in 0..600 {
        let term = state.term;
        state.append(Entry {
            term,
            command: Command::Noop,
        });
    }
    let (mut snapshots, mut previous) = (0, None);
    for _ in 0..400 {
        leader.state.as_mut().unwrap().commit += 1;
        leader.apply();
        let last = leader.log().unwrap().snapshot().map(|snapshot| snapshot.last);
        snapshots += usize::from(last != previous);
        previous = last;
    }
    assert!((4..=8).contains(&snapshots), "{snapshots} snapshots");
}

/// Besides the uncommitted entries, at most 7/8 of the limit stay in the log.
#[test]
fn applied_entries_are_dropped_despite_uncommitted_backlog() {
    let (mut leader, _) = leader_with_learner(100);
    for step in 0..1000 {
        let state = leader.state.as_mut().unwrap();
        let term = state.term;
        state.append(Entry {
            term,
            command: Command::Noop,
        });
        if step >= 100 {
            state.commit += 1;
            leader.apply();
        }
        let entries = leader.log().unwrap().len();
        assert!(entries <= 88 + 100, "{entries} after {step}");
    }
}

/// Returns a leader in a group of one, and a learner that follows it.
fn leader_with_learner(log_limit: usize) -> (Counter, Counter) {
    let (mut leader, mut learner) = (replica(1, 1), replica(2, 1));
    (leader.rules.log_limit, learner.rules.log_limit) = (log_limit, log_limit);
    let mut out = Vec::new();
    assert!(leader.start_bootstrap());
    leader.create_group(NOW, 0, Founders::Quorum, &mut out).unwrap();
    leader.add_learner(raft_id(2), &mut out);
    leader.flush(&mut out);
    exchange(&mut leader, &mut learner, out);
    (leader, learner)
}

/// Delivers messages between two replicas until there are no more.
fn exchange(a: &mut Counter, b: &mut Counter, out: Vec<Envelope>) {
    let mut in_flight: alloc::collections::VecDeque<_> = out.into();
    while let Some(envelope) = in_flight.pop_front() {
        let mut out = Vec::new();
        if envelope.to == a.id() {
            a.receive(NOW, &envelope, OBSERVED, &mut out);
        } else if envelope.to == b.id() {
            b.receive(NOW, &envelope, OBSERVED, &mut out);
        }
        a.flush(&mut out);
        b.flush(&mut out);
        in_flight.extend(out);
    }
}

/// Refusals of messages that arrive too early must not multiply the traffic. In the right order, 500 entries
/// take 32 messages and 32 replies.
#[test]
fn reordered_messages_cause_little_extra_traffic() {
    let (mut leader, mut learner) = leader_with_learner(10_000);

    let last = (0..500).filter_map(|_| leader.append(Command::Noop)).last();
    let mut out = Vec::new();
    leader.flush(&mut out);

    let mut in_flight = out;
    let mut messages = 0;
    let mut random = 1_u64;
    while !in_flight.is_empty() {
        messages += 1;
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let envelope = in_flight.swap_remove((random >> 33) as usize % in_flight.len());

        let mut out = Vec::new();
        if envelope.to == leader.id() {
            leader.receive(NOW, &envelope, OBSERVED, &mut out);
        } else {
            learner.receive(NOW, &envelope, OBSERVED, &mut out);
        }
        leader.flush(&mut out);
        in_flight.extend(out);
    }
    assert!(messages < 300, "{messages} messages instead of 64");

    // The next quorum rounds show the leader which entries are still missing.
    for _ in 0..2 {
        let mut out = Vec::new();
        leader.heartbeat(&mut out);
        exchange(&mut leader, &mut learner, out);
    }
    assert_eq!(learner.log().map(|log| log.last().index), last);
}

/// Late replies contain little news, so they must not multiply the traffic. The leader must not repeat
/// entries that are in flight, nor send a snapshot in place of those that were compacted in the meantime.
#[test]
fn late_replies_cause_little_extra_traffic() {
    const DELAY: usize = 400;
    const STEPS: usize = 4_000;
    let (mut leader, mut learner) = leader_with_learner(100);

    let mut delayed: alloc::collections::VecDeque<(usize, Envelope)> = alloc::collections::VecDeque::new();
    let mut messages = 0;
    let mut pieces = 0;
    for step in 0..STEPS + 4 * DELAY {
        let mut out = Vec::new();
        if step < STEPS {
            leader.append(Command::Noop);
        }
        if step % 10 == 0 {
            leader.heartbeat(&mut out);
        }
        leader.flush(&mut out);

        while delayed.front().is_some_and(|&(at, _)| at <= step) {
            let (_, reply) = delayed.pop_front().unwrap();
            leader.receive(NOW, &reply, OBSERVED, &mut out);
        }

        for envelope in out {
            messages += 1;
            pieces += usize::from(matches!(envelope.message, Message::Snapshot { .. }));
            let mut replies = Vec::new();
            learner.receive(NOW, &envelope, OBSERVED, &mut replies);
            delayed.extend(replies.into_iter().map(|reply| (step + DELAY, reply)));
        }
        assert!(messages <= 3 * (step + 100), "{messages} messages by step {step}");
    }

    let last = leader.log().map(|log| log.last().index);
    assert_eq!(learner.log().map(|log| log.last().index), last);
    // More entries are in flight than the log keeps.
    assert!(leader.log().is_some_and(|log| log.len() < DELAY));
    assert_eq!(pieces, 0);
}

/// Returns the pieces of the snapshot that a leader sends to a new learner.
fn pieces(leader: &mut Counter, learner: RaftId) -> Vec<Envelope> {
    let mut out = Vec::new();
    leader.add_learner(learner, &mut out);
    let probe = out.pop().unwrap();
    let Message::Append { term, .. } = probe.message else {
        panic!("{probe:?}");
    };
    let reply = Envelope {
        from: learner,
        to: leader.id(),
        message: bootstrap::empty_log_reply(term),
        ..probe
    };
    leader.receive(NOW, &reply, OBSERVED, &mut out);
    assert!(out.len() > 1);
    out
}

/// Appends and commits entries.
fn commit_noops(leader: &mut Counter, count: usize) {
    for _ in 0..count {
        leader.append(Command::Noop).unwrap();
        leader.flush(&mut Vec::new());
    }
}

#[test]
fn snapshot_stays_while_learner_receives_it() {
    let mut leader = compacted_leader(1);
    let mut sent = pieces(&mut leader, raft_id(2));
    let snapshot = leader.log().unwrap().snapshot().cloned();
    commit_noops(&mut leader, 1_000);
    assert_eq!(leader.log().unwrap().snapshot(), snapshot.as_ref());
    // The last piece arrives first.
    sent.reverse();
    let mut learner = replica(2, 1);
    exchange(&mut leader, &mut learner, sent);
    assert_eq!(learner.last(), leader.last());
    commit_noops(&mut leader, 10);
    assert!(leader.log().unwrap().len() < 10);
}

#[test]
fn snapshot_is_replaced_when_log_is_too_large() {
    let mut leader = compacted_leader(1);
    pieces(&mut leader, raft_id(2));
    let first = leader.log().unwrap().first_index();
    let mut steps = 0;
    while leader.log().unwrap().first_index() == first {
        commit_noops(&mut leader, 1_000);
        steps += 1;
        assert!(steps < 1_000 && leader.log().unwrap().bytes() <= MAX_KEPT_BYTES);
    }
    assert!(steps > 10);
    // The learner may be dead, so the leader keeps nothing for it until it replies.
    commit_noops(&mut leader, 10);
    assert!(leader.log().unwrap().len() < 10);
}

#[test]
fn transfer_restarts_when_snapshot_is_replaced() {
    let mut leader = compacted_leader(1);
    let sent = pieces(&mut leader, raft_id(2)).len();

    // A smaller snapshot replaces the first one, as after a seat was emptied.
    let state = leader.state.as_mut().unwrap();
    let last = state.log.snapshot().unwrap().last;
    let smaller = Snapshot {
        last: Position {
            index: last.index + 1,
            ..last
        },
        seats: Seats::default(),
        data: Bytes::from_static(&[0; 10]),
    };
    state.log.compact(smaller, 0);

    let mut out = Vec::new();
    leader.send_append(raft_id(2), &mut out);
    let is_restart = |envelope: &Envelope| {
        matches!(
            envelope.message,
            Message::Snapshot {
                offset: 0,
                total: 10,
                ..
            }
        )
    };
    assert!(sent > 1 && out.first().is_some_and(is_restart), "{:?}", out);
}

#[test]
fn reply_is_ignored_when_beyond_snapshot_end() {
    let mut leader = compacted_leader(1);
    let sent = pieces(&mut leader, raft_id(2));
    let Message::Snapshot {
        term, last, total, ..
    } = sent[0].message
    else {
        panic!("{sent:?}");
    };

    for received in [total + 1, u32::MAX] {
        let mut out = Vec::new();
        let reply = Envelope {
            from: raft_id(2),
            to: leader.id(),
            message: Message::SnapshotReply {
                term,
                last,
                received,
                round: 1,
            },
            ..sent[0]
        };
        leader.receive(NOW, &reply, OBSERVED, &mut out);
        assert_eq!(out, []);

        leader.resend_snapshots();
        leader.resend_snapshots();
        leader.heartbeat(&mut out);
        assert!(matches!(out[0].message, Message::Snapshot { offset: 0, .. }));
    }
}

#[test]
fn snapshot_pieces_of_two_groups_are_not_combined() {
    let (mut one, mut other) = (compacted_leader(1), compacted_leader(2));
    let mut learner = replica(3, 1);
    let (first, second) = (pieces(&mut one, raft_id(3)), pieces(&mut other, raft_id(3)));
    // Both snapshots have the same length and the same last entry.
    assert!(first.len() == 5 && second.len() == 5);
    let mut out = Vec::new();
    for envelope in first[..3].iter().chain([&second[3], &first[4]]) {
        learner.receive(NOW, envelope, OBSERVED, &mut out);
    }
    assert_eq!(learner.group(), None);
    // The learner now reports fewer bytes than before, so the leader sends the missing ones again.
    for _ in 0..2 {
        let mut out = Vec::new();
        other.resend_snapshots();
        other.heartbeat(&mut out);
        exchange(&mut other, &mut learner, out);
    }
    assert_eq!(learner.group(), other.group());
    assert_eq!(learner.decisions(), other.decisions());
}

/// The learner has no group yet, so its replies count for no quorum round. The leader still has to use the
/// number of received bytes in them.
#[test]
fn transfer_restarts_when_learner_dropped_its_pieces() {
    let (mut one, mut other) = (compacted_leader(1), compacted_leader(2));
    let mut learner = replica(3, 1);
    let (first, second) = (pieces(&mut one, raft_id(3)), pieces(&mut other, raft_id(3)));
    let mut out = Vec::new();
    learner.receive(NOW, &first[0], OBSERVED, &mut out);
    one.receive(NOW, &out[0], OBSERVED, &mut Vec::new());
    learner.receive(NOW, &second[0], OBSERVED, &mut out);
    for _ in 0..2 {
        let mut out = Vec::new();
        one.resend_snapshots();
        one.heartbeat(&mut out);
        exchange(&mut one, &mut learner, out);
    }
    assert_eq!(learner.decisions(), one.decisions());
}

/// The `Bootstrap` entry and its message name different groups.
#[test]
fn bootstrap_is_refused_when_it_names_another_group() {
    let group = |name| GroupId {
        creator: raft_id(name),
        attempt: 1,
    };
    let receive = |named: GroupId| {
        let mut replica = replica(3, 3);
        let bootstrap = Bootstrap {
            group: named,
            seats: [raft_id(1), raft_id(2), raft_id(3)].into_iter().collect(),
            token_base: 0,
            founders: Founders::Quorum,
        };
        let envelope = Envelope {
            group: group(1),
            from: raft_id(1),
            to: raft_id(3),
            message: Message::Append {
                term: 1,
                prev: Position::default(),
                entries: Vec::from([Entry {
                    term: 1,
                    command: Command::Bootstrap(bootstrap),
                }]),
                commit: 0,
                round: 1,
            },
        };
        replica.receive(NOW, &envelope, OBSERVED, &mut Vec::new());
        replica.group()
    };

    assert_eq!(receive(group(1)), Some(group(1)));
    assert_eq!(receive(group(2)), None);
}

/// A heartbeat also sends entries that were appended before it. A group of one gets no replies that would
/// commit them later.
#[test]
fn heartbeat_commits_entries_in_group_of_one() {
    let mut leader = replica(1, 1);
    let mut out = Vec::new();
    assert!(leader.start_bootstrap());
    leader.create_group(NOW, 0, Founders::Quorum, &mut out).unwrap();
    assert!(leader.open(NOW));
    leader.heartbeat(&mut out);
    assert_eq!(leader.commit(), leader.last().index);
    leader.flush(&mut out);
    assert!(!leader.has_unsent());
}

#[test]
fn committed_entries_name_gate_and_own_term() {
    let mut leader = replica(1, 1);
    let out = &mut Vec::new();
    assert!(leader.start_bootstrap());
    leader.create_group(NOW, 0, Founders::Quorum, out).unwrap();
    leader.propose(*b"closed");
    assert!(leader.open(NOW));
    leader.propose(*b"inherited");
    leader.step_down();
    leader.campaign(out);
    leader.propose(*b"own");
    assert_eq!(leader.propose([0; 990]), None);
    leader.heartbeat(out);
    let mut entries = Vec::new();
    while let Some(entry) = leader.poll_committed() {
        entries.extend(entry.data.map(|data| (entry.index, data.len(), entry.own_term)));
    }
    assert_eq!(entries, [(2, 6, false), (4, 9, false), (6, 3, true)]);
}

#[test]
fn name_has_at_most_one_vote_and_one_seat() {
    let named = |number: u8, name: u8| RaftId::first(raft_id(number).node.with_voter_index(name));
    let rules = Rules {
        has_names: true,
        ..rules(3)
    };
    let mut leader = Replica::new(rules, named(1, 0).node, true);
    let out = &mut Vec::new();

    assert!(leader.start_bootstrap());
    let group = leader.next_group(1);
    for voter in [named(2, 0), named(3, 1), named(4, 1)] {
        leader.on_bootstrap_vote(group, voter, 0);
    }
    leader.create_group(NOW, 0, Founders::Quorum, out).unwrap();
    assert!(leader.seats().unwrap().iter().eq([named(1, 0), named(3, 1)]));

    for _ in 0..3 {
        let round = leader.heartbeat(out);
        for peer in [named(3, 1), named(4, 1), named(5, 2)] {
            leader.add_learner(peer, out);
            let reply = Message::AppendReply {
                term: 1,
                index: 1,
                matched: true,
                round,
            };
            leader.on_reply(peer, &reply, out);
        }
    }

    assert!(leader.can_take_seat(named(4, 1)) && !leader.fill_seat(named(4, 1)));
    assert!(leader.fill_seat(named(5, 2)));
}
