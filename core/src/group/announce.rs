//! Announcements: each node regularly sends its own state and the latest sighting of a leader.

use super::Group;
use crate::base::{Config, DropReason, Duration, GroupId, Instant, NodeId, ReplicaId, WallTime};
use crate::event::Event;
use crate::outbox::Context;
use crate::raft::Position;
use crate::raft::Seats;
use crate::wire::{Reader, Wire, kind, known_flags, put_flags, wire};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Maximum number of voters, and of observers, that receive one announcement.
const MAX_RECIPIENTS: usize = 32;
/// Maximum number of groups with a recorded sighting. A healthy cluster has one group.
const MAX_SIGHTINGS: usize = 8;

/// Larger differences between wall clocks are reported: tokens could fall when all nodes restart.
const MAX_SKEW: Duration = Duration::from_secs(3600);

/// A leader, and when it last had a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sighting {
    pub(super) group: GroupId,
    pub(super) leader: ReplicaId,
    /// Start of the newest round that a quorum answered, as far as this node can tell.
    pub(super) confirmed: Instant,
    pub(super) token_base: u64,
    /// Whether the group was last opened (`true`) or closed (`false`); `None` during its grace period.
    pub(super) gate: Option<bool>,
}

/// The sender's group, with the end of its log and the seats there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AnnouncedLog {
    pub(super) group: GroupId,
    pub(super) last: Position,
    pub(super) seats: Seats,
}

wire! { struct AnnouncedLog { group, last, seats } }

/// The state that a node announces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) replica_id: ReplicaId,
    wall: WallTime,
    pub(super) fresh: bool,
    pub(super) orphan: bool,
    pub(super) leaving: bool,
    pub(super) log: Option<AnnouncedLog>,
    /// The latest sighting of a leader, and its age in milliseconds.
    pub(super) sighting: Option<(Sighting, u32)>,
}

impl Announcement {
    /// Parses an announcement. `confirmed` stays zero until [`Sightings::learn`] computes it from the age.
    pub(super) fn read(from: NodeId, body: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(body);
        let (generation, micros) = <(u32, u64)>::read(reader)?;
        let [fresh, orphan, leaving, has_log, has_sighting] = known_flags(reader.u8()?);
        let log = if has_log { Some(Wire::read(reader)?) } else { None };
        let mut sighting = None;
        if has_sighting {
            let (group, leader, age, token_base) = Wire::read(reader)?;
            let [open, decided] = known_flags(reader.u8()?);
            let seen = Sighting {
                group,
                leader,
                confirmed: Instant::ZERO,
                token_base,
                gate: decided.then_some(open),
            };
            sighting = Some((seen, age));
        }
        Some(Self {
            replica_id: ReplicaId {
                node: from,
                generation,
            },
            wall: WallTime::from_unix_micros(micros),
            fresh,
            orphan,
            leaving,
            log,
            sighting,
        })
    }

    fn put(&self, buf: &mut Vec<u8>) {
        (self.replica_id.generation, self.wall.as_unix_micros()).put(buf);
        let (has_log, has_sighting) = (self.log.is_some(), self.sighting.is_some());
        let flags = [self.fresh, self.orphan, self.leaving, has_log, has_sighting];
        put_flags(flags, buf);
        if let Some(log) = &self.log {
            log.put(buf);
        }
        if let Some((sighting, age)) = &self.sighting {
            (sighting.group, sighting.leader, *age, sighting.token_base).put(buf);
            put_flags([sighting.gate == Some(true), sighting.gate.is_some()], buf);
        }
    }
}

/// The newest sighting of each group's leader.
#[derive(Debug, Default)]
pub(super) struct Sightings(BTreeMap<GroupId, Sighting>);

/// Returns how long a sighting is valid: two election timeouts of maximum length, and two announcement intervals.
pub(super) fn window(config: &Config) -> Duration {
    config.tuning.election_timeout * 4 + config.tuning.heartbeat_interval * 2
}

impl Sightings {
    /// Records a sighting of this age, unless a newer one is known. The age keeps growing on this node's clock, so a
    /// sighting never becomes newer when it is passed on.
    fn learn(&mut self, now: Instant, config: &Config, sighting: Sighting, age: Duration) {
        // The sender rounds the age down.
        let age = age + Duration::from_millis(1);
        if age >= window(config) || now.as_nanos() < age.as_nanos() as u64 {
            return;
        }
        let sighting = Sighting {
            confirmed: now - age,
            ..sighting
        };
        let has_room = self.0.len() < MAX_SIGHTINGS;
        match self.0.get_mut(&sighting.group) {
            Some(known) if sighting.confirmed > known.confirmed => *known = sighting,
            Some(_) => {}
            None if has_room => {
                self.0.insert(sighting.group, sighting);
            }
            None => {}
        }
    }

    pub(super) fn expire(&mut self, now: Instant, config: &Config) {
        self.0
            .retain(|_, sighting| now - sighting.confirmed < window(config));
    }

    /// Returns the sightings that are still valid.
    pub(super) fn live<'a>(&'a self, now: Instant, config: &'a Config) -> impl Iterator<Item = &'a Sighting> {
        self.0
            .values()
            .filter(move |sighting| now - sighting.confirmed < window(config))
    }

    pub(super) fn get(&self, group: GroupId) -> Option<&Sighting> {
        self.0.get(&group)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

pub(super) const fn max_sightings() -> usize {
    MAX_SIGHTINGS
}

impl Group {
    /// Handles the announcement of a peer.
    pub(super) fn on_announcement(&mut self, cx: &mut Context<'_>, announcement: Announcement) {
        let (now, from) = (cx.now, announcement.replica_id.node);
        if !self.is_plausible_announcement(&announcement) {
            return cx.stats.drop(DropReason::ImplausibleNumber);
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        let changed = peer.announcement.as_ref().is_none_or(|(_, before)| {
            let state = |announcement: &Announcement| {
                (
                    announcement.replica_id,
                    announcement.fresh,
                    announcement.orphan,
                    announcement.leaving,
                    announcement.log.is_some(),
                )
            };
            state(before) != state(&announcement)
        });
        if let Some((sighting, age)) = announcement.sighting {
            let age = Duration::from_millis(age.into());
            self.sightings.learn(now, cx.config, sighting, age);
            // An age does not include the time in transit. So if all nodes repeated what they hear from each other, a
            // leader could appear to live on after its end.
            let is_first_hand = if Some(sighting.group) == self.locks.raft().group() {
                sighting.leader == announcement.replica_id
            } else {
                let group = announcement.log.as_ref().map(|log| log.group);
                group == Some(sighting.group)
            };
            if is_first_hand {
                self.first_hand.learn(now, cx.config, sighting, age);
            }
            if self.locks.raft().rules().is_best_effort() {
                self.locks.record_token(sighting.token_base);
            }
            if Some(sighting.group) == self.locks.raft().group()
                && let Some(known) = self.sightings.get(sighting.group)
            {
                self.last_quorum = self.last_quorum.max(known.confirmed);
            }
        }
        if peer
            .announcement
            .as_ref()
            .is_some_and(|(_, before)| before.replica_id > announcement.replica_id)
        {
            return;
        }
        let ours = self.locks.wall(now).as_unix_micros();
        let skew = Duration::from_micros(announcement.wall.as_unix_micros().abs_diff(ours));
        let skewed = skew > MAX_SKEW;
        if skewed && !peer.skewed {
            cx.events.push_back(Event::ClockSkewed { id: from, by: skew });
        }
        peer.skewed = skewed;
        peer.announcement = Some((now, announcement));
        self.wake_now |= changed;
    }

    /// Sends the regular announcement to voters and observers.
    pub(super) fn announce(&mut self, cx: &mut Context<'_>) {
        self.announce_at = cx.now + cx.config.tuning.heartbeat_interval;
        let to: Vec<NodeId> = self.recipients(true).chain(self.recipients(false)).collect();
        self.next_recipient = self.next_recipient.wrapping_add(MAX_RECIPIENTS);
        if to.is_empty() {
            return;
        }
        let announcement = self.announcement(cx.now, cx.config);
        for peer in to {
            cx.send(peer, kind::STATUS, |buf| announcement.put(buf));
        }
    }

    /// Returns at most [`MAX_RECIPIENTS`] voters or observers that receive the next announcement. Peers with a seat
    /// come first. The others take turns.
    fn recipients(&self, voters: bool) -> impl Iterator<Item = NodeId> {
        let open = self
            .peers
            .iter()
            .filter(move |(_, peer)| peer.open && peer.voter == voters);
        let seated = |id: NodeId| {
            self.locks
                .raft()
                .seats()
                .is_some_and(|seats| seats.iter().any(|seat| seat.node == id))
        };
        let (mut first, others): (Vec<NodeId>, Vec<NodeId>) =
            open.map(|(&id, _)| id).partition(|&id| seated(id));
        let start = self.next_recipient.checked_rem(others.len()).unwrap_or(0);
        first.extend(others.iter().cycle().skip(start).take(others.len()));
        first.into_iter().take(MAX_RECIPIENTS)
    }

    pub(super) fn announce_to(&self, cx: &mut Context<'_>, peer: NodeId) {
        let announcement = self.announcement(cx.now, cx.config);
        cx.send(peer, kind::STATUS, |buf| announcement.put(buf));
    }

    fn announcement(&self, now: Instant, config: &Config) -> Announcement {
        let log = self.locks.raft().group().map(|group| AnnouncedLog {
            group,
            last: self.locks.raft().last(),
            seats: self.locks.raft().seats().cloned().unwrap_or_default(),
        });
        let sighting = self.best_sighting(now, config);
        Announcement {
            replica_id: self.locks.raft().id(),
            wall: self.locks.wall(now),
            fresh: self.is_fresh(now, config),
            orphan: self.is_orphan(now, config),
            leaving: self.leaving.is_some(),
            log,
            sighting: sighting.map(|sighting| {
                let age = (now - sighting.confirmed).as_millis();
                (sighting, u32::try_from(age).unwrap_or(u32::MAX))
            }),
        }
    }

    /// Returns the sighting to announce: this node if it leads, else the leader of its group if that leader reported
    /// it, else the preferred leader of another group if a member of that group did.
    fn best_sighting(&self, now: Instant, config: &Config) -> Option<Sighting> {
        if let Some(own) = self.own_sighting(now, config) {
            return Some(own);
        }
        let group = self.locks.raft().group();
        let live = || self.first_hand.live(now, config);
        let own = live().find(|sighting| Some(sighting.group) == group);
        own.or_else(|| self.preferred(live())).copied()
    }

    /// Returns this node's sighting of itself, if it leads and a quorum answered recently.
    pub(super) fn own_sighting(&self, now: Instant, config: &Config) -> Option<Sighting> {
        let confirmed = self.leader_times.as_ref()?.confirmed?;
        let machine = self.locks.raft().machine()?;
        let has_committed = self.locks.raft().leadership()?.term_start() <= self.locks.raft().commit();
        (has_committed && now - confirmed < window(config)).then_some(Sighting {
            group: machine.bootstrap.group,
            leader: self.locks.raft().id(),
            confirmed,
            token_base: machine.bootstrap.token_base,
            gate: machine.gate(),
        })
    }
}

#[cfg(test)]
mod tests {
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
                    gate: Some(false),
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
        for (name, announcement) in [("status.full", full), ("status.bare", bare)] {
            let mut buf = Vec::new();
            announcement.put(&mut buf);
            vectors.push((name, buf.clone()));
            let me = announcement.replica_id.node;
            assert!(buf.len() <= 419);
            assert_eq!(Announcement::read(me, &buf).as_ref(), Some(&announcement));
            for cut in 0..buf.len() {
                assert_eq!(Announcement::read(me, &buf[..cut]), None, "cut at {cut}");
            }
        }
        crate::wire::vectors::check("status", &vectors);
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
            gate: None,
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
                        announcement: None,
                        skewed: false,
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
}
