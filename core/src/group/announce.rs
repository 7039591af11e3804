//! Decides what this node announces, when, and to which peers.
//!
//! An announcement accompanies each heartbeat and probe, so it rarely needs a datagram. In a large cluster, sightings
//! spread from neighbour to neighbour, and the load of a voter does not grow with the number of observers.

#[cfg(test)]
mod tests;

use super::announcement::{AnnouncedLog, Announcement};
use super::leader::Leader;
use super::sightings::{Sighting, Sightings};
use super::view::View;
use super::{founding, lost, witness};
use crate::base::{Config, GroupId, Instant, LockMode, NodeId, Role, SMALL_CLUSTER};
use crate::outbox::Context;
use crate::wire::kind;
use alloc::vec::Vec;

/// Maximum number of voters, and of observers, that receive one announcement.
const MAX_RECIPIENTS: usize = 32;

/// The timer of this node's announcements, and the sightings that they may carry.
#[derive(Debug, Default)]
pub(super) struct Announcer {
    announce_at: Instant,
    /// Whether the next announcement reports a change.
    has_news: bool,
    /// Start of the next announcement in the list of peers without a seat.
    next_recipient: usize,
    /// Sightings heard from the leader of this node's group, or from a member of the other group that they name.
    /// An age does not include the time in transit, so a leader could appear to live on after its end if all nodes
    /// repeated what they hear from each other.
    first_hand: Sightings,
}

impl Announcer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            announce_at: now,
            ..Self::default()
        }
    }

    pub(super) const fn poll_timeout(&self) -> Instant {
        self.announce_at
    }

    /// Makes the next announcement due at once, because other nodes may be waiting for a change of this node.
    pub(super) fn announce_news(&mut self, now: Instant) {
        self.announce_at = self.announce_at.min(now);
        self.has_news = true;
    }

    /// Keeps the sighting of a peer's announcement if it is first-hand. `ours` is the group of this node.
    pub(super) fn hear(&mut self, cx: &Context<'_>, ours: Option<GroupId>, announcement: &Announcement) {
        let Some((sighting, age)) = announcement.sighting else {
            return;
        };
        let is_first_hand = if Some(sighting.group) == ours {
            sighting.leader == announcement.raft_id
        } else {
            announcement.group() == Some(sighting.group)
        };
        if !is_first_hand {
            return;
        }
        let leader = |known: &Sightings| known.get(sighting.group).map(|known| known.leader);
        let before = leader(&self.first_hand);
        self.first_hand.learn(cx.now, cx.config, sighting, age);
        // A new leader reaches only the nodes that have a session with it. The others wait for this news.
        if Some(sighting.group) == ours && before.is_some() && before != leader(&self.first_hand) {
            self.announce_news(cx.now);
        }
    }

    pub(super) fn expire(&mut self, now: Instant, config: &Config) {
        self.first_hand.expire(now, config);
    }

    /// Returns the recipients of the announcement that is due. News goes to voters and observers. A routine
    /// announcement goes only to the voters that take part in consensus and have had no heartbeat.
    pub(super) fn next_recipients(
        &mut self,
        cx: &mut Context<'_>,
        view: &View<'_>,
        leader: Option<&Leader>,
    ) -> Vec<NodeId> {
        let (peers, interval) = (view.peers, view.config.tuning.heartbeat_interval);
        self.announce_at = view.now + interval;
        let mut to = Vec::new();
        if core::mem::take(&mut self.has_news) {
            to.extend(self.recipients(view, peers.connected(Role::Eligible)));
            to.extend(self.recipients(view, peers.connected(Role::Observer)));
        } else if view.takes_part() {
            let bound = view.bound_of_first_voters();
            let has_log = |id| peers.last_announcement(id).is_some_and(|last| last.log.is_some());
            let takes_part = |&id: &NodeId| bound.is_none_or(|bound| id < bound) || has_log(id);
            to.extend(self.recipients(view, peers.connected(Role::Eligible).filter(takes_part)));
            to.retain(|&id| peers.announced_at(id).is_some_and(|at| view.now - at >= interval));
            if let Some(bound) = bound {
                // A later voter with a log has no sessions with the first voters. Any frame opens a session.
                for &id in peers.voters().range(..bound).filter(|&&id| !peers.is_peer(id)) {
                    cx.send(id, kind::KEEPALIVE, |_| {});
                }
            }
        }
        if leader.is_some_and(Leader::lacks_learners) && view.bound_of_first_voters().is_some() {
            // The first voters may all be leaving. Later voters announce themselves only to a leader that asks.
            let unknown = peers
                .voters()
                .iter()
                .copied()
                .filter(|&id| view.announcement_of(id).is_none());
            for id in self.recipients(view, unknown) {
                cx.send(id, kind::KEEPALIVE, |_| {});
                to.push(id);
            }
        }
        self.next_recipient = self.next_recipient.wrapping_add(MAX_RECIPIENTS);
        to
    }

    /// Returns at most [`MAX_RECIPIENTS`] of these peers. Peers with a seat come first, and the others take turns.
    fn recipients(&self, view: &View<'_>, peers: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let (mut first, others): (Vec<NodeId>, Vec<NodeId>) = peers.partition(|&id| view.is_node_seated(id));
        let start = self.next_recipient.checked_rem(others.len()).unwrap_or(0);
        first.extend(others.iter().cycle().skip(start).take(others.len()));
        first.truncate(MAX_RECIPIENTS);
        first
    }

    /// Returns the announcement of this node. A leader announces itself.
    pub(super) fn announcement(&self, view: &View<'_>, leader: Option<&Leader>) -> Announcement {
        let own = leader.and_then(|leader| leader.sighting(view));
        let sighting = own.or_else(|| self.sighting_to_pass_on(view));
        let (fresh, lost) = (founding::is_fresh(view), lost::is_lost(view));
        debug_assert!(
            !(fresh && lost),
            "a group is lost only if its nodes have to abandon it first"
        );
        Announcement {
            raft_id: view.raft.id(),
            wall: view.locks.wall(view.now),
            fresh,
            lost,
            leaving: view.is_leaving,
            reaches_witness: witness::could_lead(view),
            has_other_record: view.witness.has_other_record() || view.witness.has_copy(),
            has_outage: witness::has_outage(view),
            can_stand_by: witness::can_stand_by(view),
            has_copy: view.witness.has_copy(),
            version: view.witness.version(),
            floor: if view.mode() == LockMode::BestEffort {
                view.raft.floor()
            } else {
                0
            },
            log: AnnouncedLog::of(view.raft),
            sighting: sighting.map(|sighting| (sighting, view.now - sighting.confirmed)),
            round_trip: leader.and_then(Leader::round_trip),
        }
    }

    /// Returns the first-hand sighting of this node's leader, or else of the preferred leader of another group. In a
    /// large cluster, a node without a group passes on any sighting.
    fn sighting_to_pass_on(&self, view: &View<'_>) -> Option<Sighting> {
        let group = view.raft.group();
        if group.is_none() && view.peers.members().len() >= SMALL_CLUSTER {
            // Each hop adds to the age for the time in transit, so a sighting expires even if it travels in circles.
            let mut sighting = *view.preferred(view.live_sightings())?;
            sighting.confirmed = sighting.confirmed - view.config.tuning.heartbeat_interval / 10;
            return Some(sighting);
        }
        let live = || self.first_hand.live(view.now, view.config);
        let ours = live().find(|sighting| Some(sighting.group) == group);
        ours.or_else(|| view.preferred(live())).copied()
    }
}

/// Returns whether this node could take a seat, but sends the leader no routine announcements.
pub(super) fn is_unknown_to_leader(view: &View<'_>, leader: NodeId) -> bool {
    let is_recent = |at| view.now - at < view.config.tuning.heartbeat_interval;
    view.raft.is_eligible() && !view.takes_part() && !view.peers.announced_at(leader).is_some_and(is_recent)
}
