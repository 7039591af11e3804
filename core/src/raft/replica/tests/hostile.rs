//! Arbitrary messages from members: none of them makes a replica panic or exceed its limits.

use super::super::*;
use super::counter::Counter;
use super::units::{NOW, OBSERVED, raft_id, replica};
use crate::raft::Founders;
use crate::raft::seats::SeatChange;
use alloc::collections::VecDeque;
use core::cell::Cell;
use quickcheck::quickcheck;

/// Returns the three members of a group, led by the first one, and a learner. The log has some entries.
fn members_and_learner() -> Vec<Counter> {
    let mut replicas: Vec<Counter> = (1..=4).map(|name| replica(name, 3)).collect();
    let mut out = Vec::new();
    replicas[0].start_bootstrap();
    for name in 2..=3 {
        replicas[0].request_bootstrap_vote(raft_id(name), &mut out);
    }
    deliver_all(&mut replicas, &mut out);
    replicas[0]
        .create_group(NOW, 0, Founders::Quorum, &mut out)
        .unwrap();
    deliver_all(&mut replicas, &mut out);
    assert!(replicas[0].open(NOW));
    deliver_all(&mut replicas, &mut out);
    for _ in 0..4 {
        replicas[0].append(Command::Noop);
        deliver_all(&mut replicas, &mut out);
    }
    replicas[0].add_learner(raft_id(4), &mut out);
    deliver_all(&mut replicas, &mut out);
    assert!(replicas[3].log().is_some_and(|log| log.snapshot().is_some()));
    replicas
}

fn deliver_all(replicas: &mut [Counter], out: &mut Vec<Envelope>) {
    let mut in_flight = VecDeque::new();
    loop {
        replicas.iter_mut().for_each(|replica| replica.flush(out));
        in_flight.extend(out.drain(..));
        let Some(envelope) = in_flight.pop_front() else {
            return;
        };
        if let Some(to) = replicas.iter_mut().find(|replica| replica.id() == envelope.to) {
            to.receive(NOW, &envelope, OBSERVED, out);
        }
    }
}

/// Makes one of the decisions that the owner of a replica can make.
fn decide(replica: &mut Counter, choice: u8, out: &mut Vec<Envelope>) {
    let others = [raft_id(1), raft_id(2), raft_id(3), raft_id(4), raft_id(9)];
    let other = others[usize::from(choice / 16) % others.len()];
    match choice % 16 {
        0 => replica.pre_campaign(out),
        1 | 2 => replica.campaign(out),
        3 | 4 => drop(replica.heartbeat(out)),
        5 => drop(replica.append(Command::Noop)),
        6 => drop(replica.append(Command::Seat(SeatChange::Empty(other)))),
        7 => replica.add_learner(other, out),
        8 => drop(replica.fill_seat(other)),
        9 => drop(replica.empty_seat(other, out)),
        10 => {
            let seats: Vec<RaftId> = replica.seats().into_iter().flat_map(Seats::iter).collect();
            let _ = replica.transfer(&seats, out);
        }
        11 | 12 => drop(replica.open(Instant::FAR_FUTURE)),
        13 => {
            replica.abandon();
            assert!(replica.start_bootstrap());
        }
        14 => drop(replica.create_group(NOW, 0, Founders::Quorum, out)),
        _ => drop((replica.completed_round(), replica.opens_at(), replica.floor())),
    }
}

std::thread_local! {
    static EFFECTIVE: Cell<usize> = const { Cell::new(0) };
}

fn stays_in_bounds(start: u8, script: Vec<(Envelope, u8)>) -> bool {
    let mut replicas = members_and_learner();
    let index = usize::from(start) % replicas.len();
    let group = replicas[0].group().unwrap();
    let mut replica = replicas.swap_remove(index);

    for (mut envelope, choice) in script {
        envelope.to = replica.id();
        if choice % 4 > 0 {
            envelope.group = replica.group().unwrap_or(group);
            // A message in the replica's own group, mostly from a member, has an effect more often.
            envelope.from = raft_id(1 + choice % 5);
        }

        let before = replica.clone();
        let mut out = Vec::new();
        replica.receive(NOW, &envelope, OBSERVED, &mut out);
        EFFECTIVE.set(EFFECTIVE.get() + usize::from(replica != before || !out.is_empty()));
        decide(&mut replica, choice, &mut out);
        replica.flush(&mut out);

        for sent in &out {
            let mut body = Vec::new();
            crate::raft::codec::put_envelope(&mut body, sent);
            if body.len() > crate::wire::MAX_FRAME_BODY {
                return false;
            }
        }
    }
    true
}

#[test]
fn replica_never_panics_on_arbitrary_messages() {
    quickcheck::QuickCheck::new()
        .tests(2000)
        .quickcheck(stays_in_bounds as fn(u8, Vec<(Envelope, u8)>) -> bool);
    // The test proves something only if the replicas did not drop most messages.
    assert!(
        EFFECTIVE.get() > 10_000,
        "only {} messages did anything",
        EFFECTIVE.get()
    );
}

quickcheck! {
    /// A learner accepts a snapshot of arbitrary bytes only if they encode a valid state of its group.
    fn learner_refuses_malformed_snapshots(data: Vec<u8>, damage: Option<(usize, u8)>, last: (u64, u64)) -> bool {
        let replicas = members_and_learner();
        let leader = &replicas[0];
        let mut learner = replica(5, 3);
        let valid = leader.log().unwrap().snapshot().unwrap().data.clone();

        let data = match damage {
            None => data,
            Some((index, value)) => {
                let mut damaged = valid.to_vec();
                let index = index % damaged.len();
                damaged[index] = value;
                damaged
            }
        };

        let envelope = Envelope {
            group: leader.group().unwrap(),
            from: leader.id(),
            to: learner.id(),
            message: Message::Snapshot {
                term: 1,
                last: Position { term: last.0 >> 2, index: last.1 >> 2 },
                offset: 0,
                total: data.len() as u32,
                data: data.into(),
                round: 1,
            },
        };

        let mut out = Vec::new();
        learner.receive(NOW, &envelope, OBSERVED, &mut out);
        learner.campaign(&mut out);
        learner.heartbeat(&mut out);

        learner.decisions().is_none_or(|decisions| {
            decisions.bootstrap.group == leader.group().unwrap()
                && decisions.seats.len() <= 15
                && decisions.bootstrap.is_valid(learner.rules())
        })
    }
}
