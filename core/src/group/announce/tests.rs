use super::super::Peer;
use super::super::testing::{run_timers, with_context};
use super::*;
use crate::raft::Hints;

#[test]
fn announcements_round_trip() {
    let replica_id = |n: u8| ReplicaId {
        node: NodeId::from_bytes([n; 16]),
        generation: u32::from(n),
    };
    let group = GroupId {
        creator: replica_id(1),
        attempt: 7,
    };
    let full = Announcement {
        replica_id: replica_id(2),
        wall: WallTime::from_unix_micros(1 << 50),
        fresh: false,
        orphan: true,
        leaving: true,
        log: Some(AnnouncedLog {
            group,
            last: Position { term: 3, index: 9 },
            seats: [replica_id(1), replica_id(2)].into_iter().collect(),
        }),
        sighting: Some((
            Sighting {
                group,
                leader: replica_id(1),
                confirmed: Instant::ZERO,
                token_base: 1 << 40,
                gate: Gate::Closed,
                opens_after: Duration::ZERO,
                awaits_runs: false,
            },
            123,
        )),
    };
    let bare = Announcement {
        fresh: true,
        orphan: false,
        leaving: false,
        log: None,
        sighting: None,
        ..full.clone()
    };
    let mut vectors = Vec::new();
    for (name, announcement) in [("announcement.full", full), ("announcement.bare", bare)] {
        let mut buf = Vec::new();
        announcement.put(&mut buf);
        vectors.push((name, buf.clone()));
        let me = announcement.replica_id.node;
        assert!(buf.len() <= 423);
        assert_eq!(Announcement::read(me, &buf).as_ref(), Some(&announcement));
        for cut in 0..buf.len() {
            assert_eq!(Announcement::read(me, &buf[..cut]), None, "cut at {cut}");
        }
    }
    crate::wire::vectors::check("announcement", &vectors);
}

#[test]
fn newest_sighting_counts_until_it_expires() {
    let config = Config::default();
    let mut sightings = Sightings::default();
    let creator = ReplicaId::first(NodeId::from_bytes([1; 16]));
    let sighting = Sighting {
        group: GroupId { creator, attempt: 1 },
        leader: creator,
        confirmed: Instant::ZERO,
        token_base: 0,
        gate: Gate::Initial,
        opens_after: Duration::ZERO,
        awaits_runs: false,
    };
    let at = Instant::from_millis;
    let ms = Duration::from_millis;
    sightings.learn(at(10_000), &config, sighting, ms(500));
    sightings.learn(at(10_100), &config, sighting, ms(900));
    assert_eq!(
        sightings.get(sighting.group).map(|s| s.confirmed),
        Some(at(9_499))
    );
    let until = at(9_499) + window(&config);
    assert_eq!(sightings.live(until - ms(1), &config).count(), 1);
    assert_eq!(sightings.live(until, &config).count(), 0);
    sightings.learn(at(20_000), &config, sighting, window(&config));
    sightings.expire(at(20_000), &config);
    assert_eq!(sightings.len(), 0);
}

/// Adds a replica to the group of this leader.
fn join(now: Instant, leader: &mut Group, learner: &mut Group) {
    let hints = Hints {
        fresh: true,
        leader_contact: false,
    };
    let mut out = crate::locks::Actions::default();
    leader.locks.drive(now, &mut out, |raft, out| {
        raft.add_learner(learner.locks.raft().id(), out)
    });
    while let Some(envelope) = out.sends.pop() {
        let to_leader = envelope.to == leader.locks.raft().id();
        let to = if to_leader { &mut *leader } else { &mut *learner };
        to.locks.receive(now, &envelope, hints, &mut out);
    }
    assert_eq!(learner.locks.raft().group(), leader.locks.raft().group());
}

const NOW: Instant = Instant::from_millis(10_000);

/// Returns a leader, and a voter without a group that has received its announcement.
fn leader_and_newcomer(config: &Config) -> (Group, Group) {
    let [mut leader, mut newcomer] = [1, 2].map(|name| {
        Group::new(
            NodeId::from_bytes([name; 16]),
            config,
            &[0; 32],
            Instant::ZERO,
            WallTime::default(),
        )
    });
    for now in [Instant::from_millis(5_000), NOW] {
        with_context(config, now, |cx| run_timers(&mut leader, cx));
    }
    newcomer.cluster.ready = true;
    with_context(config, NOW, |cx| {
        newcomer.peer_up(cx, leader.locks.raft().id().node, crate::Role::Voter);
        newcomer.on_announcement(cx, leader.announcement(NOW, config));
    });
    (leader, newcomer)
}

#[test]
fn voter_joins_no_bootstrap_while_leader_is_known() {
    let config = Config::default().cluster_size(1);
    let (_, newcomer) = leader_and_newcomer(&config);
    assert!(!newcomer.is_fresh(NOW, &config));
    assert!(newcomer.is_fresh(NOW + window(&config), &config));
}

#[test]
fn learner_stops_calling_when_leader_is_silent() {
    let config = Config::default().cluster_size(1);
    let (mut leader, mut learner) = leader_and_newcomer(&config);
    join(NOW, &mut leader, &mut learner);
    with_context(&config, NOW, |cx| learner.handle_changes(cx));
    assert!(learner.leader_for_calls(NOW, &config).is_some());
    assert_eq!(learner.leader_for_calls(NOW + 2 * window(&config), &config), None);
}

/// Each announcement arrives just before the recipient sends its own. So the age hardly grows.
#[test]
fn sighting_expires_although_others_repeat_it() {
    let config = Config::default().cluster_size(1);
    let ms = Duration::from_millis;
    let id = |name| NodeId::from_bytes([name; 16]);
    let member = |name| Group::new(id(name), &config, &[0; 32], Instant::ZERO, WallTime::default());
    for are_members in [true, false] {
        let mut leader = member(1);
        let mut now = Instant::ZERO;
        for _ in 0..2 {
            now += ms(5_000);
            with_context(&config, now, |cx| run_timers(&mut leader, cx));
        }
        let mut others = [member(2), member(3)];
        for other in &mut others {
            if are_members {
                join(now, &mut leader, other);
            }
            for name in 1..=3 {
                let peer = Peer {
                    voter: true,
                    open: true,
                    ..Peer::default()
                };
                other.peers.insert(id(name), peer);
            }
            let announcement = leader.announcement(now, &config);
            with_context(&config, now, |cx| other.on_announcement(cx, announcement));
            assert_eq!(other.sightings.live(now, &config).count(), 1);
        }
        for _ in 0..50 {
            let announcement = others[0].announcement(now, &config);
            now += ms(250);
            with_context(&config, now - ms(5), |cx| {
                others[1].on_announcement(cx, announcement)
            });
            others.reverse();
        }
        for other in &others {
            assert_eq!(other.sightings.live(now, &config).count(), 0, "{are_members}");
        }
    }
}

#[test]
fn many_observers_take_turns_for_news() {
    let config = Config::default().cluster_size(1);
    let mut voter = Group::new(NodeId::MIN, &config, &[0; 32], Instant::ZERO, WallTime::default());
    for name in 1..=2 * MAX_RECIPIENTS as u8 {
        let peer = Peer {
            open: true,
            ..Peer::default()
        };
        voter.peers.insert(NodeId::from_bytes([name; 16]), peer);
    }
    for informed in [MAX_RECIPIENTS, 2 * MAX_RECIPIENTS] {
        voter.announce_news(NOW);
        with_context(&config, NOW, |cx| voter.announce(cx));
        let peers = voter.peers.values();
        assert_eq!(peers.filter(|peer| peer.announced_at == NOW).count(), informed);
    }
}
