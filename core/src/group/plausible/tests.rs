use super::super::Peer;
use super::super::testing::{run_timers, with_context};
use super::*;
use crate::base::{Duration, GroupId, NodeId, ReplicaId, WallTime};
use crate::locks::{Grant, LockReply, RequestNumber, SentAt, Token};
use crate::raft::Seats;
use crate::raft::{Command, Entry, Position};
use crate::wire::Wire as _;
use alloc::vec::Vec;

const NOW: Instant = Instant::from_millis(10_000);

fn replica_id(name: u8) -> ReplicaId {
    ReplicaId::first(NodeId::from_bytes([name; 16]))
}

/// A member that leads a group and has one peer.
struct Member {
    config: Config,
    state: Group,
    group: GroupId,
}

impl Member {
    fn new(cluster_size: u8) -> Self {
        let config = Config::default().cluster_size(cluster_size);
        let wall = WallTime::from_unix_micros(1_800_000_000_000_000);
        let mut state = Group::new(replica_id(1).node, &config, &[0; 32], Instant::ZERO, wall);
        for seconds in [1, 10] {
            let now = Instant::ZERO + Duration::from_secs(seconds);
            with_context(&config, now, |cx| run_timers(&mut state, cx));
        }
        let peer = Peer {
            voter: true,
            open: true,
            ..Peer::default()
        };
        state.peers.insert(replica_id(2).node, peer);
        let group = state.locks.raft().group().unwrap();
        Self { config, state, group }
    }

    fn accepts(&self, message: Message) -> bool {
        let (group, from, to) = (self.group, replica_id(2), replica_id(1));
        let envelope = Envelope {
            group,
            from,
            to,
            message,
        };
        self.state.is_plausible(NOW, &self.config, &envelope)
    }

    fn accepts_term(&self, term: Term) -> bool {
        self.accepts(Message::Vote { term, granted: false })
    }

    /// Handles an announcement of the peer: the end of its log, and a leader whose tokens begin at `token_base`.
    fn announce(&mut self, group: GroupId, last: Position, token_base: u64) {
        let mut body = Vec::from([0; 12]);
        body.push(8 | 16);
        group.put(&mut body);
        last.put(&mut body);
        Seats::from_iter([replica_id(2)]).put(&mut body);
        group.put(&mut body);
        replica_id(2).put(&mut body);
        body.extend_from_slice(&[0; 4]);
        body.extend_from_slice(&token_base.to_be_bytes());
        // The flags, and the rest of the grace.
        body.extend_from_slice(&[0; 5]);
        let received = Announcement::read(replica_id(2).node, &body).unwrap();
        with_context(&self.config, NOW, |cx| self.state.on_announcement(cx, received));
    }
}

#[test]
fn terms_are_accepted_near_known_ones() {
    let mut member = Member::new(1);
    let near = 2 * BLOCK - 1;
    assert!(member.accepts_term(1) && member.accepts_term(near) && !member.accepts_term(near + 1));
    // A new voter joins a group that already has a high term.
    let last = Position {
        term: 7 * BLOCK,
        index: 3,
    };
    member.announce(member.group, last, 0);
    assert!(member.accepts_term(7 * BLOCK + 1) && !member.accepts_term(9 * BLOCK));
}

#[test]
fn best_effort_group_accepts_only_first_term() {
    let member = Member::new(0);
    assert!(member.accepts_term(1) && !member.accepts_term(2));
}

#[test]
fn second_leader_and_falling_terms_are_refused() {
    let member = Member::new(1);
    let append = |term, terms: &[Term]| Message::Append {
        term,
        prev: Position { term: 1, index: 1 },
        entries: terms
            .iter()
            .map(|&term| Entry {
                term,
                command: Command::Noop,
            })
            .collect(),
        commit: 0,
        round: 1,
    };
    let own = member.state.locks.raft().term();
    assert!(!member.accepts(append(own, &[])));
    assert!(member.accepts(append(own + 3, &[1, 1, own + 3])));
    assert!(!member.accepts(append(own + 3, &[own + 4])));
    assert!(!member.accepts(append(own + 3, &[own + 1, own])));
}

#[test]
fn tokens_are_accepted_near_known_ones() {
    let mut member = Member::new(1);
    let known = member.state.locks.raft().floor();
    let granted = |token| {
        LockMessage::Reply(LockReply::Granted(Grant {
            request: RequestNumber(1),
            token,
            sent_at: SentAt(0),
            lease: 1,
        }))
    };
    assert!(
        member
            .state
            .is_plausible_lock_message(member.group, &granted(Token(known + MAX_NEW_TOKENS)))
    );
    assert!(
        !member
            .state
            .is_plausible_lock_message(member.group, &granted(Token(known + MAX_NEW_TOKENS + 1)))
    );
    // The tokens of the next group begin at the wall clock of another node.
    let group = GroupId {
        creator: replica_id(2),
        attempt: 1,
    };
    // A late grant arrives when this node has no sighting of the leader.
    let accepts = |token| member.state.is_plausible_lock_message(group, &granted(token));
    assert!(accepts(Token(2 * known + 1)) && !accepts(Token(MAX_CLOCK_BASE + MAX_NEW_TOKENS + 1)));
    member.announce(group, Position { term: 1, index: 1 }, 2 * known);
    member.group = group;
    assert!(
        member
            .state
            .is_plausible_lock_message(member.group, &granted(Token(2 * known + 1)))
    );
}

#[test]
fn vote_floors_are_accepted_for_any_wall_clock() {
    let member = Member::new(1);
    let vote = |floor| Message::BootstrapVote { floor };
    assert!(member.accepts(vote(MAX_CLOCK_BASE + BLOCK)));
    assert!(!member.accepts(vote(u64::MAX)));
}

#[test]
fn absurd_announcements_are_refused_in_best_effort_groups() {
    for (cluster_size, is_refused) in [(0, true), (1, false)] {
        for (attempt, token_base) in [((1 << 62) - 1, 0), (2, u64::MAX)] {
            let mut member = Member::new(cluster_size);
            let group = GroupId {
                creator: replica_id(2),
                attempt,
            };
            member.announce(group, Position { term: 1, index: 1 }, token_base);
            assert_eq!(member.state.sightings.get(group).is_none(), is_refused);
        }
    }
}

#[test]
fn granted_token_raises_floor_of_its_addressee() {
    let Member {
        config,
        mut state,
        group,
    } = Member::new(1);
    let token = state.locks.raft().floor();
    for (generation, floor) in [(1, token), (0, token + crate::locks::FLOOR_AHEAD)] {
        let message = LockMessage::Reply(LockReply::Granted(Grant {
            request: RequestNumber(1),
            token: Token(token),
            sent_at: SentAt(0),
            lease: 1,
        }));
        let (from, to) = (
            replica_id(2),
            ReplicaId {
                generation,
                ..replica_id(1)
            },
        );
        with_context(&config, NOW, |cx| {
            state.handle_lock_message(
                cx,
                &Envelope {
                    group,
                    from,
                    to,
                    message,
                },
            )
        });
        assert_eq!(state.locks.raft().floor(), floor);
    }
}
