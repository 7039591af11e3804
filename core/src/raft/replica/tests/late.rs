//! Messages of earlier terms, and snapshots of entries that the log already has.

use super::super::*;
use super::counter::Counter;
use super::units::{NOW, OBSERVED, raft_id, replica};
use crate::raft::Founders;
use crate::raft::seats::SeatChange;

/// Delivers a message in the group that replica 1 created. Returns the messages that it causes.
fn deliver(to: &mut Counter, from: u8, message: Message) -> Vec<Envelope> {
    let (creator, attempt) = (raft_id(1), 1);
    let envelope = Envelope {
        group: GroupId { creator, attempt },
        from: raft_id(from),
        to: to.id(),
        message,
    };
    let mut out = Vec::new();
    to.receive(NOW, &envelope, OBSERVED, &mut out);
    out
}

fn append(
    term: Term,
    prev: (Term, Index),
    commands: impl IntoIterator<Item = Command>,
    commit: Index,
) -> Message {
    let entries = commands.into_iter().map(|command| Entry { term, command });
    let (prev_term, index) = prev;
    Message::Append {
        term,
        prev: Position {
            term: prev_term,
            index,
        },
        entries: entries.collect(),
        commit,
        round: 1,
    }
}

/// Returns a follower in a group of the replicas 1 to 3. Its log ends with entry 1 of term 1, and nothing is
/// committed.
fn follower(name: u8) -> Counter {
    let (creator, attempt) = (raft_id(1), 1);
    let bootstrap = Bootstrap {
        group: GroupId { creator, attempt },
        seats: [raft_id(1), raft_id(2), raft_id(3)].into_iter().collect(),
        token_base: 0,
        founders: Founders::Quorum,
    };
    let mut follower = replica(name, 3);
    deliver(
        &mut follower,
        1,
        append(1, (0, 0), [Command::Bootstrap(bootstrap)], 0),
    );
    follower
}

/// Returns a snapshot of the initial state that claims to cover the log up to entry `index` of term 1.
fn whole_snapshot(follower: &Counter, term: Term, index: Index) -> Message {
    let last = Position { term: 1, index };
    let data = Snapshot::new(&Decisions::new(follower.bootstrap().unwrap()), last, |buf| {
        buf.extend([0; 8])
    })
    .data;
    let (offset, total, round) = (0, data.len() as u32, 7);
    Message::Snapshot {
        term,
        last,
        offset,
        total,
        data,
        round,
    }
}

#[test]
fn replies_to_earlier_terms_do_not_count() {
    let mut leader = follower(2);
    leader.campaign(&mut Vec::new());
    let (term, granted) = (2, true);
    deliver(&mut leader, 3, Message::Vote { term, granted });
    let reply = |term| Message::AppendReply {
        term,
        index: 2,
        matched: true,
        round: 1,
    };
    deliver(&mut leader, 3, reply(1));
    assert_eq!((leader.commit(), leader.completed_round()), (0, 0));
    deliver(&mut leader, 3, reply(2));
    assert_eq!((leader.commit(), leader.completed_round()), (2, 1));
}

#[test]
fn commit_ends_with_the_entries_of_the_append() {
    let mut follower = follower(2);
    deliver(
        &mut follower,
        1,
        append(1, (1, 1), (0..3).map(|_| Command::Noop), 0),
    );
    // The next leader has committed four entries, but its entries 3 and 4 may differ from those of this
    // follower.
    deliver(&mut follower, 3, append(2, (1, 2), [], 4));
    assert_eq!((follower.commit(), follower.last().index), (2, 4));
}

#[test]
fn snapshot_from_earlier_term_is_refused() {
    let mut follower = follower(2);
    let last = Position { term: 1, index: 1 };
    deliver(&mut follower, 3, Message::RequestVote { term: 2, last });
    let message = whole_snapshot(&follower, 1, 4);
    let replies = deliver(&mut follower, 1, message);
    let is_refusal = |reply: &Envelope| {
        matches!(
            reply.message,
            Message::AppendReply {
                term: 2,
                matched: false,
                round: 0,
                ..
            }
        )
    };
    assert!(replies.len() == 1 && is_refusal(&replies[0]), "{replies:?}");
    assert_eq!((follower.leader(), follower.last().index), (None, 1));
}

#[test]
fn later_entries_stay_when_snapshot_matches_log() {
    let mut follower = follower(2);
    deliver(
        &mut follower,
        1,
        append(1, (1, 1), (0..4).map(|_| Command::Noop), 0),
    );
    let message = whole_snapshot(&follower, 1, 3);
    deliver(&mut follower, 1, message);
    assert_eq!((follower.commit(), follower.last().index), (3, 5));
}

#[test]
fn snapshot_seats_return_when_change_is_replaced() {
    let mut follower = follower(2);
    let empty = Command::Seat(SeatChange::Empty(raft_id(3)));
    let changes = [empty, Command::Noop, Command::Noop];
    deliver(&mut follower, 1, append(1, (1, 1), changes, 4));
    assert!(follower.log().unwrap().snapshot().is_some());
    let fill = Command::Seat(SeatChange::Fill(raft_id(4)));
    deliver(&mut follower, 1, append(1, (1, 4), [fill], 4));
    assert!(follower.seats().unwrap().contains(raft_id(4)));
    deliver(&mut follower, 1, append(2, (1, 4), [Command::Noop], 4));
    let expected: Seats = [raft_id(1), raft_id(2)].into_iter().collect();
    assert_eq!(follower.seats(), Some(&expected));
}

#[test]
fn refused_pre_vote_raises_term() {
    let mut follower = follower(2);
    follower.pre_campaign(&mut Vec::new());
    let (term, granted) = (5, false);
    deliver(&mut follower, 3, Message::PreVoteReply { term, granted });
    assert_eq!(follower.term(), 5);
}

#[test]
fn vote_is_ignored_when_term_is_old() {
    let mut candidate = follower(2);
    candidate.campaign(&mut Vec::new());
    candidate.campaign(&mut Vec::new());
    for (term, leader) in [(2, None), (3, Some(raft_id(2)))] {
        deliver(&mut candidate, 3, Message::Vote { term, granted: true });
        assert_eq!((candidate.term(), candidate.leader()), (3, leader));
    }
}

#[test]
fn timeout_now_is_ignored_when_term_is_old() {
    let mut follower = follower(2);
    let last = Position { term: 1, index: 1 };
    deliver(&mut follower, 3, Message::RequestVote { term: 2, last });
    let sent = deliver(&mut follower, 1, Message::TimeoutNow { term: 1 });
    assert_eq!((follower.term(), sent), (2, Vec::new()));
}

/// Returns the first piece of the same snapshot.
fn first_piece(follower: &Counter, term: Term, index: Index) -> Message {
    match whole_snapshot(follower, term, index) {
        Message::Snapshot {
            last,
            total,
            data,
            round,
            ..
        } => Message::Snapshot {
            term,
            last,
            offset: 0,
            total,
            data: data.slice(..8),
            round,
        },
        other => other,
    }
}

#[test]
fn snapshot_pieces_are_dropped_when_obsolete() {
    let mut follower = follower(2);
    let piece = first_piece(&follower, 1, 4);
    deliver(&mut follower, 1, piece.clone());
    let has_pieces = |follower: &Counter| follower.state.as_ref().unwrap().incoming.is_some();
    let noops = |count| (0..count).map(|_| Command::Noop);
    deliver(&mut follower, 1, append(1, (1, 1), noops(2), 3));
    assert!(has_pieces(&follower));
    deliver(&mut follower, 1, append(1, (1, 3), noops(1), 4));
    assert!(!has_pieces(&follower));

    let mut alone = replica(3, 1);
    deliver(&mut alone, 1, piece);
    assert!(alone.incoming.is_some());
    assert!(alone.start_bootstrap());
    alone
        .create_group(NOW, 0, Founders::Quorum, &mut Vec::new())
        .unwrap();
    assert!(alone.incoming.is_none());
}

#[test]
fn reply_is_ignored_when_it_confirms_more_than_the_log_has() {
    let mut leader = follower(2);
    deliver(&mut leader, 1, Message::TimeoutNow { term: 1 });
    deliver(
        &mut leader,
        3,
        Message::Vote {
            term: 2,
            granted: true,
        },
    );
    let last = leader.last().index;
    for (index, commit) in [(last + 1, 0), (last, last)] {
        let reply = Message::AppendReply {
            term: 2,
            index,
            matched: true,
            round: 1,
        };
        deliver(&mut leader, 3, reply);
        assert_eq!(leader.commit(), commit);
    }
}

#[cfg(feature = "tracing")]
mod logging {
    use super::*;
    use alloc::{format, string::String};
    use core::fmt::Debug;
    use std::{env, process, sync::Mutex};
    use tracing::{Event, Metadata, Subscriber, field::Field, span};

    static FIELDS: Mutex<String> = Mutex::new(String::new());

    struct Recorder;

    impl Subscriber for Recorder {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            metadata.target() == "quorate::core::raft"
        }

        fn event(&self, event: &Event<'_>) {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                let text = format!("{field}={value:?} ");
                FIELDS.lock().unwrap().push_str(&text);
            });
        }

        fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
            span::Id::from_u64(1)
        }

        fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
        fn enter(&self, _: &span::Id) {}
        fn exit(&self, _: &span::Id) {}
    }

    #[test]
    fn refused_vote_is_logged_with_its_reason() {
        // The subscriber is global, so the test needs its own process.
        const IS_ALONE: &str = "QUORATE_TEST_IS_ALONE";
        if env::var_os(IS_ALONE).is_none() {
            let output = process::Command::new(env::current_exe().unwrap())
                .arg("refused_vote_is_logged_with_its_reason")
                .env(IS_ALONE, "1")
                .output()
                .unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout);
            assert!(stdout.contains(" 1 passed;"), "{stdout}");
            return;
        }

        let mut follower = follower(2);
        let last = Position { term: 1, index: 1 };
        deliver(&mut follower, 3, Message::RequestVote { term: 2, last });

        tracing::subscriber::set_global_default(Recorder).unwrap();
        deliver(&mut follower, 1, Message::RequestVote { term: 2, last });

        let fields = FIELDS.lock().unwrap();
        for expected in ["vote requested", "can_vote=false", "granted=false"] {
            assert!(fields.contains(expected), "{fields}");
        }
    }
}
