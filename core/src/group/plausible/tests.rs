//! Tests of the checks for implausible numbers.

use super::*;
use crate::base::{Duration, RaftId};
use crate::group::duties::view;
use crate::group::testing::{NOW, Tested, announcement, group_of, just_seen, log, replica, sighting};
use crate::locks::{FLOOR_AHEAD, Grant, MAX_NEW_TOKENS, RequestNumber, SentAt, Token};
use crate::raft::{Command, Entry, Position};

const FIRST: Position = Position { term: 1, index: 1 };

/// Returns a message of node 2 to the leader.
fn envelope<M>(leader: &Tested, message: M) -> Envelope<M> {
    Envelope {
        group: leader.raft().group().unwrap(),
        from: replica(2),
        to: replica(1),
        message,
    }
}

fn accepts(leader: &Tested, message: Message) -> bool {
    is_plausible_message(
        view!(leader.state, NOW, &leader.config),
        &envelope(leader, message),
    )
}

fn accepts_term(leader: &Tested, term: Term) -> bool {
    accepts(leader, Message::Vote { term, granted: false })
}

fn granted(token: u64) -> LockMessage {
    LockMessage::Reply(LockReply::Granted(Grant {
        request: RequestNumber(1),
        token: Token(token),
        sent_at: SentAt(0),
        lease: 1,
    }))
}

/// Handles an announcement of node 2: the end of its log, and a leader whose tokens begin at `token_base`.
fn announce(leader: &mut Tested, group: GroupId, last: Position, token_base: u64) {
    let announcement = Announcement {
        log: Some(log(group, last)),
        sighting: Some(just_seen(sighting(group, token_base))),
        ..announcement(2)
    };
    leader.hear(NOW, announcement);
}

#[test]
fn terms_are_accepted_near_known_ones() {
    let mut leader = Tested::leader(1);
    let near = 2 * BLOCK - 1;
    assert!(accepts_term(&leader, 1) && accepts_term(&leader, near) && !accepts_term(&leader, near + 1));
    // A new voter joins a group that already has a high term.
    let (group, term) = (leader.raft().group().unwrap(), 7 * BLOCK);
    announce(&mut leader, group, Position { term, index: 3 }, 0);
    assert!(accepts_term(&leader, 7 * BLOCK + 1) && !accepts_term(&leader, 9 * BLOCK));
}

#[test]
fn second_leader_and_falling_terms_are_refused() {
    let leader = Tested::leader(1);
    let noop = |&term: &Term| Entry {
        term,
        command: Command::Noop,
    };
    let append = |term, terms: &[Term]| Message::Append {
        term,
        prev: FIRST,
        entries: terms.iter().map(noop).collect(),
        commit: 0,
        round: 1,
    };
    let own = leader.raft().term();
    assert!(!accepts(&leader, append(own, &[])));
    assert!(accepts(&leader, append(own + 3, &[1, 1, own + 3])));
    assert!(!accepts(&leader, append(own + 3, &[own + 4])));
    assert!(!accepts(&leader, append(own + 3, &[own + 1, own])));
}

#[test]
fn tokens_are_accepted_near_known_ones() {
    let mut leader = Tested::leader(1);
    let (ours, known) = (leader.raft().group().unwrap(), leader.raft().floor());
    let accepts = |leader: &Tested, group, token| {
        is_plausible_lock_message(view!(leader.state, NOW, &leader.config), group, &granted(token))
    };
    assert!(accepts(&leader, ours, known + MAX_NEW_TOKENS));
    assert!(!accepts(&leader, ours, known + MAX_NEW_TOKENS + 1));
    // The tokens of the next group begin at the wall clock of another node. A late grant arrives when this
    // node has no sighting of the leader.
    let next = group_of(2);
    assert!(accepts(&leader, next, 2 * known + 1));
    assert!(!accepts(&leader, next, MAX_CLOCK_BASE + MAX_NEW_TOKENS + 1));
    announce(&mut leader, next, FIRST, 2 * known);
    assert!(accepts(&leader, next, 2 * known + 1));
}

/// A grant can arrive before the entries with which the group has lifted its tokens.
#[test]
fn lifted_tokens_are_accepted_when_locks_are_best_effort() {
    let leader = Tested::leader(0);
    let (ours, known) = (leader.raft().group().unwrap(), leader.raft().floor());
    let accepts =
        |token| is_plausible_lock_message(view!(leader.state, NOW, &leader.config), ours, &granted(token));
    assert!(accepts(known + 2 * MAX_NEW_TOKENS));
    assert!(!accepts(MAX_CLOCK_BASE + MAX_NEW_TOKENS + 1));
}

#[test]
fn vote_floors_are_accepted_for_any_wall_clock() {
    let leader = Tested::leader(1);
    let vote = |floor| Message::BootstrapVote { floor };
    assert!(accepts(&leader, vote(MAX_CLOCK_BASE + BLOCK)));
    assert!(!accepts(&leader, vote(u64::MAX)));
}

#[test]
fn inherited_ceiling_is_accepted_near_known_tokens() {
    let leader = Tested::leader(1);
    let highest = leader.raft().floor() + MAX_NEW_TOKENS;
    let mandate = |ceiling| Message::Mandate {
        term: 2,
        left: 1_000,
        ceiling,
    };
    assert!(accepts(&leader, mandate(highest)));
    assert!(!accepts(&leader, mandate(highest + 1)));
}

#[test]
fn granted_token_raises_floor_of_its_addressee() {
    let mut leader = Tested::leader(1);
    let token = leader.raft().floor();
    for (generation, floor) in [(1, token), (0, token + FLOOR_AHEAD)] {
        let mut envelope = envelope(&leader, granted(token));
        envelope.to = RaftId {
            generation,
            ..envelope.to
        };
        leader.at(NOW, |state, cx| state.handle_lock_message(cx, &envelope));
        assert_eq!(leader.raft().floor(), floor);
    }
}

#[test]
fn record_is_accepted_when_it_follows_the_highest_accepted_record() {
    let leader = Tested::leader(1);
    let wall = leader.state.locks.wall(NOW);
    let accepts = |now, until| {
        let mut state = locks::RunState::default();
        state.record.until = crate::WallTime::from_unix_micros(until);
        let reply = LockReply::RunRead {
            request: RequestNumber(1),
            state: state.into(),
        };
        is_plausible_lock_message(
            view!(leader.state, now, &leader.config),
            group_of(1),
            &LockMessage::Reply(reply),
        )
    };

    let highest = RunRecord::MAX_UNTIL + wall.as_unix_micros();
    assert!(accepts(NOW, highest) && !accepts(NOW, highest + 1));
    assert!(accepts(NOW + Duration::from_millis(1), highest + 1));
}

#[test]
fn announced_floor_lifts_best_effort_tokens_unless_it_is_absurd() {
    let high = MAX_CLOCK_BASE;
    for (cluster_size, floor, is_lifted) in [(0, high, true), (0, u64::MAX, false), (1, high, false)] {
        let mut leader = Tested::leader(cluster_size);
        leader.hear(
            NOW,
            Announcement {
                floor,
                ..announcement(2)
            },
        );
        leader.run_timers(NOW + Duration::from_secs(1));
        assert_eq!(leader.state.locks.table().last_token() >= high, is_lifted);
    }
}
