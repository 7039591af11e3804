//! Announcements: each node regularly sends its own state and the latest sighting of a leader.
//!
//! An announcement accompanies each heartbeat and probe, so it rarely needs a datagram. In a large cluster, sightings
//! spread from neighbour to neighbour, and the load of a voter does not grow with the number of observers.

#[cfg(test)]
mod tests;

use super::Group;
use crate::base::{
    Config, DropReason, Duration, GroupId, Instant, NodeId, ReplicaId, SMALL_CLUSTER, WallTime,
};
use crate::event::Event;
use crate::outbox::Context;
use crate::raft::{Gate, Position, Seats};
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
    pub(super) gate: Gate,
    /// Time from `confirmed` until the group opens. Zero if it is open.
    pub(super) opens_after: Duration,
    /// Whether the leader waits for the members to hand over their records of planned runs.
    pub(super) awaits_runs: bool,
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
    pub(super) wall: WallTime,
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
            let [open, decided, awaits_runs] = known_flags(reader.u8()?);
            let opens_after = if open { 0 } else { reader.u32()? };
            let seen = Sighting {
                group,
                leader,
                confirmed: Instant::ZERO,
                token_base,
                gate: match (decided, open) {
                    (false, _) => Gate::Initial,
                    (true, true) => Gate::Open,
                    (true, false) => Gate::Closed,
                },
                opens_after: Duration::from_millis(opens_after.into()),
                awaits_runs,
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
            let open = sighting.gate == Gate::Open;
            put_flags([open, sighting.gate != Gate::Initial, sighting.awaits_runs], buf);
            if !open {
                u32::try_from(sighting.opens_after.as_millis())
                    .unwrap_or(u32::MAX)
                    .put(buf);
            }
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
            // A leader begins to wait between two quorum rounds.
            Some(known) => known.awaits_runs |= sighting.awaits_runs,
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
            self.wake_now |= sighting.awaits_runs;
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

    /// Makes the next `handle_timeout` announce a change.
    pub(super) fn announce_news(&mut self, now: Instant) {
        (self.announce_at, self.has_news) = (self.announce_at.min(now), true);
    }

    /// Sends news to voters and observers. Otherwise announces only to the voters that need it and had no heartbeat.
    pub(super) fn announce(&mut self, cx: &mut Context<'_>) {
        let (interval, has_news) = (
            cx.config.tuning.heartbeat_interval,
            core::mem::take(&mut self.has_news),
        );
        self.announce_at = cx.now + interval;
        let mut to = Vec::new();
        if has_news {
            to.extend(self.recipients(|_, peer| peer.voter));
            to.extend(self.recipients(|_, peer| !peer.voter));
        } else if self.takes_part() {
            let last = self.voters.iter().nth(SMALL_CLUSTER - 1);
            to.extend(self.recipients(|id, peer| {
                let has_log = peer
                    .announcement
                    .as_ref()
                    .is_some_and(|(_, announcement)| announcement.log.is_some());
                peer.voter && (has_log || last.is_none_or(|&last| id < last))
            }));
            to.retain(|id| {
                self.peers
                    .get(id)
                    .is_some_and(|peer| cx.now - peer.announced_at >= interval)
            });
            if last.is_some() {
                // A replica that is not one of the first voters has no sessions with them. The frame opens one.
                let first = self.voters.iter().take(SMALL_CLUSTER - 1);
                for &id in first.filter(|id| !self.peers.contains_key(id)) {
                    cx.send(id, kind::KEEPALIVE, |_| {});
                }
            }
        }
        self.next_recipient = self.next_recipient.wrapping_add(MAX_RECIPIENTS);
        self.announce_to(cx, to);
    }

    /// Returns whether this node takes part in consensus. Without `cluster_size` there can be many voters. Then only
    /// those with the lowest ids do, and those that have a log. The others behave like observers.
    pub(super) fn takes_part(&self) -> bool {
        let raft = self.locks.raft();
        let is_first = || {
            self.voters
                .iter()
                .nth(SMALL_CLUSTER - 1)
                .is_none_or(|&last| raft.id().node < last)
        };
        raft.is_eligible() && (raft.group().is_some() || is_first())
    }

    /// Returns at most [`MAX_RECIPIENTS`] of the selected peers with a session. Peers with a seat come first. The others
    /// take turns.
    fn recipients(&self, select: impl Fn(NodeId, &super::Peer) -> bool) -> impl Iterator<Item = NodeId> {
        let open = self
            .peers
            .iter()
            .filter(move |&(&id, peer)| peer.open && select(id, peer));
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

    /// Sends this node's announcement to these peers.
    pub(crate) fn announce_to(&mut self, cx: &mut Context<'_>, to: impl IntoIterator<Item = NodeId>) {
        let mut announcement = None;
        for id in to {
            let announcement = announcement.get_or_insert_with(|| self.announcement(cx.now, cx.config));
            let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.open) else {
                // An announcement would age while it waits for the session. `peer_up` sends a new one.
                continue;
            };
            peer.announced_at = cx.now;
            cx.send(id, kind::ANNOUNCEMENT, |buf| announcement.put(buf));
        }
    }

    /// Drops announcements that are older than `heartbeat_timeout`, and peers that have no session either.
    pub(super) fn expire_announcements(&mut self, now: Instant, config: &Config) {
        self.peers.retain(|peer| {
            peer.announcement
                .take_if(|(at, _)| now - *at >= config.tuning.heartbeat_timeout);
            peer.open || peer.announcement.is_some()
        });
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
    /// it, else the preferred leader of another group if a member of that group did. In a large cluster, a node
    /// without a group passes on any sighting.
    fn best_sighting(&self, now: Instant, config: &Config) -> Option<Sighting> {
        if let Some(own) = self.own_sighting(now, config) {
            return Some(own);
        }
        let group = self.locks.raft().group();
        if group.is_none() && self.members.len() >= SMALL_CLUSTER {
            // Each hop adds to the age, for the time in transit. So a sighting expires even if it travels in circles.
            let mut sighting = *self.preferred(self.sightings.live(now, config))?;
            sighting.confirmed = sighting.confirmed - config.tuning.heartbeat_interval / 10;
            return Some(sighting);
        }
        let live = || self.first_hand.live(now, config);
        // Perhaps only this node has met the other group, and its leader still has to raise the tokens.
        let is_ahead = |other: &&Sighting| {
            group.is_some_and(|group| group != other.group) && self.may_have_higher_tokens(other)
        };
        if let Some(other) = live().find(is_ahead) {
            return Some(*other);
        }
        let own = live().find(|sighting| Some(sighting.group) == group);
        own.or_else(|| self.preferred(live())).copied()
    }

    /// Returns this node's sighting of itself, if it leads and a quorum answered recently.
    pub(super) fn own_sighting(&self, now: Instant, config: &Config) -> Option<Sighting> {
        let leader_times = self.leader_times.as_ref()?;
        let confirmed = leader_times.confirmed?;
        let decisions = self.locks.raft().decisions()?;
        let has_committed = self.locks.raft().leadership()?.term_start() <= self.locks.raft().commit();
        (has_committed && now - confirmed < window(config)).then_some(Sighting {
            group: decisions.bootstrap.group,
            leader: self.locks.raft().id(),
            confirmed,
            token_base: decisions.bootstrap.token_base,
            gate: decisions.gate,
            opens_after: self
                .locks
                .raft()
                .opens_at()
                .map_or(Duration::ZERO, |at| at - confirmed),
            awaits_runs: leader_times.handover.is_awaited(),
        })
    }
}
