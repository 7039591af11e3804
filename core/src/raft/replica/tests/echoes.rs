//! When a follower among five seats commits by itself. Replica 1 leads, and replica 2 is that follower.

use super::super::*;
use super::counter::Counter;
use super::units::{NOW, OBSERVED, raft_id, replica};
use crate::raft::Founders;
use crate::raft::seats::SeatChange;
use alloc::vec;

/// Returns a follower that has committed the group's first entry.
fn follower() -> Counter {
    let mut replicas = [1, 2, 3, 4, 5].map(|name| replica(name, 5));
    let mut out = Vec::new();
    assert!(replicas[0].start_bootstrap());
    for name in 2..=5 {
        replicas[0].request_bootstrap_vote(raft_id(name), &mut out);
    }
    settle(&mut replicas, &mut out);
    replicas[0]
        .create_group(NOW, 0, Founders::Quorum, &mut out)
        .unwrap();
    settle(&mut replicas, &mut out);
    replicas[0].heartbeat(&mut out);
    settle(&mut replicas, &mut out);

    let [_, follower, ..] = replicas;
    assert_eq!(follower.commit(), 1);
    follower
}

fn settle(replicas: &mut [Counter], out: &mut Vec<Envelope>) {
    while let Some(envelope) = out.pop() {
        let to = replicas
            .iter_mut()
            .find(|replica| replica.id() == envelope.to)
            .unwrap();
        to.receive(NOW, &envelope, OBSERVED, out);
        to.flush(out);
    }
}

/// Delivers a message, and returns the follower's commit index.
fn receive(follower: &mut Counter, from: u8, message: Message) -> Index {
    let envelope = Envelope {
        group: follower.group().unwrap(),
        from: raft_id(from),
        to: follower.id(),
        message,
    };
    follower.receive(NOW, &envelope, OBSERVED, &mut Vec::new());
    follower.commit()
}

/// Delivers an entry from the leader of `term`.
fn append(follower: &mut Counter, term: Term, entry: Entry) -> Index {
    let message = Message::Append {
        term,
        prev: follower.last(),
        entries: vec![entry],
        commit: 1,
        round: 1,
    };
    receive(follower, 1, message)
}

const fn noop(term: Term) -> Entry {
    Entry {
        term,
        command: Command::Noop,
    }
}

fn echo(follower: &mut Counter, from: u8, term: Term, index: Index) -> Index {
    let message = Message::AppendReply {
        term,
        index,
        matched: true,
        round: 1,
    };
    receive(follower, from, message)
}

#[test]
fn echo_commits_what_all_three_have_stored_in_either_order() {
    let follower = &mut follower();
    assert_eq!(append(follower, 1, noop(1)), 1);
    assert_eq!(append(follower, 1, noop(1)), 1);
    assert_eq!(echo(follower, 3, 1, 2), 2);
    assert_eq!(echo(follower, 4, 1, 4), 3);
    assert_eq!(append(follower, 1, noop(1)), 4);
}

#[test]
fn echo_counts_only_from_a_third_seat() {
    let follower = &mut follower();
    append(follower, 1, noop(1));
    for from in [1, 2, 6] {
        assert_eq!(echo(follower, from, 1, 2), 1, "from {from}");
    }
}

#[test]
fn echo_of_an_earlier_term_does_not_count() {
    let follower = &mut follower();
    echo(follower, 3, 1, 2);
    assert_eq!(append(follower, 2, noop(2)), 1);
}

#[test]
fn echo_commits_no_entry_of_an_earlier_term_by_itself() {
    let follower = &mut follower();
    append(follower, 2, noop(1));
    assert_eq!(echo(follower, 3, 2, 3), 1);
    assert_eq!(append(follower, 2, noop(2)), 3);
}

#[test]
fn echo_does_not_count_while_a_seat_changes() {
    let follower = &mut follower();
    let command = Command::Seat(SeatChange::Empty(raft_id(5)));
    append(follower, 1, Entry { term: 1, command });
    assert_eq!(echo(follower, 3, 1, 2), 1);
}
