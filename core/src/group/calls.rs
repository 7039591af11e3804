//! Decides where this node's lock calls go, by which path, and when they fail for lack of a leader. It reads
//! a [`View`] and the leader, and returns the lock client's calls and events as [`Actions`]. At a leader, it
//! also ends the leases of departed owners.
//!
//! See `docs/design/group.md#lock-calls`.

pub(super) mod echo;
mod relay;

use super::founding;
use super::gossip::Peers;
use super::leader::Leader;
use super::view::View;
use crate::base::{Instant, NodeId, Usage};
use crate::config::LockMode;
use crate::context::{BadFrame, Context};
use crate::crypto::Rng;
use crate::event::{Event, LeaveReason};
use crate::locks::{
    Actions, Backlog, CatchUp, Client, DepartedOwners, LockError, LockEvent, LockLimits, LockMessage,
    LostReason, Service,
};
use crate::raft::Envelope;
use alloc::vec::Vec;
use relay::Routes;
pub(super) use relay::on_relay;

/// Number of [`Actions`] that are kept for reuse: one for each level of nested calls.
const MAX_SPARE_ACTIONS: usize = 4;
/// Maximum number of items that each of them has room for.
const MAX_SPARE_CAPACITY: usize = 512;

/// This node's lock client, and the state of the calls that pass through this node.
#[derive(Debug)]
pub(super) struct LockTraffic {
    pub(super) client: Client,
    pub(super) backlog: Backlog,
    pub(super) catch_up: CatchUp,
    routes: Routes,
    departed_owners: DepartedOwners,
    /// Empty actions, whose buffers are reused.
    spare_actions: Vec<Actions>,
}

impl LockTraffic {
    pub(super) fn new(limits: LockLimits) -> Self {
        Self {
            client: Client::new(limits),
            backlog: Backlog::default(),
            catch_up: CatchUp::default(),
            routes: Routes::default(),
            departed_owners: DepartedOwners::default(),
            spare_actions: Vec::new(),
        }
    }

    pub(super) fn spare_actions(&mut self) -> Actions {
        self.spare_actions.pop().unwrap_or_default()
    }

    /// Keeps empty actions for reuse, unless a burst has made them large.
    pub(super) fn recycle(&mut self, actions: Actions) {
        if self.spare_actions.len() < MAX_SPARE_ACTIONS && actions.capacity() <= MAX_SPARE_CAPACITY {
            self.spare_actions.push(actions);
        }
    }

    pub(super) fn session_ended(&mut self, now: Instant, locks: &Service, id: NodeId) {
        self.departed_owners.session_ended(now, locks, id);
    }

    pub(super) fn member_joined(&mut self, id: NodeId) {
        self.departed_owners.remove(id);
    }

    pub(super) fn member_left(&mut self, now: Instant, locks: &Service, id: NodeId, reason: LeaveReason) {
        // Only a goodbye frees the member's locks at once. A failed member keeps them until its leases end.
        self.departed_owners
            .insert(now, locks, id, reason == LeaveReason::Left);
    }

    /// Tells the client who leads. `leading` is this node's own state, if it is the leader.
    pub(super) fn update_leader(&mut self, view: &View<'_>, leading: Option<&Leader>, actions: &mut Actions) {
        let leader = view.leader_for_calls();

        // In a best-effort cluster, the new group may already have granted the locks that a node without a
        // log still holds from another group.
        if let Some((group, _)) = leader
            && view.mode() == LockMode::BestEffort
            && self.client.group() != Some(group)
        {
            let reason = if view.live_sightings().any(|other| other.group != group) {
                LostReason::Conflict
            } else {
                LostReason::Abandoned
            };
            self.client.abandon_all_but(group, reason, actions);
        }

        self.client.set_leader(view.now, leader);
        self.client.set_served(view.now, view.is_served());

        // A leader knows whether it is waiting for run records. Other nodes learn that from its sighting.
        let group = leader.map(|(group, _)| group);
        let is_awaited = match leading {
            Some(leader) => leader.awaits_runs(),
            None => group
                .and_then(|group| view.sightings.get(group))
                .is_some_and(|sighting| sighting.awaits_runs),
        };
        self.client.hand_over_to(view.now, group, is_awaited);
    }

    /// Runs the client's timers, after telling it why there may be no leader.
    pub(super) fn run_client_timers(&mut self, view: &View<'_>, actions: &mut Actions) {
        if let Some(error) = missing_quorum(view) {
            // Until all seeds have answered, the other voters may still turn up.
            let certain = view.cluster.ready;
            self.client.quorum_missing(view.now, error, certain, actions);
        } else if let Some(error) = refused_start(view) {
            // A surplus after a restart ends within seconds, so requests wait until their deadlines.
            self.client.quorum_missing(view.now, error, false, actions);
        }
        self.client.handle_timeout(view.now, actions);
    }

    /// Unpacks a relayed message, and remembers the route. Returns `None` for a dropped call.
    pub(super) fn on_relayed(
        &mut self,
        view: &View<'_>,
        relay: NodeId,
        body: &[u8],
    ) -> Result<Option<Envelope<LockMessage>>, BadFrame> {
        self.routes.on_relayed(view, relay, body)
    }

    /// Sends a copy of a message through a relay, if the direct path may be broken.
    pub(super) fn relay_if_needed(
        &self,
        cx: &mut Context<'_>,
        peers: &Peers,
        rng: &mut Rng,
        envelope: &Envelope<LockMessage>,
    ) {
        let Envelope { group, to, .. } = *envelope;
        let relay = match envelope.message {
            LockMessage::Call(_) if self.client.needs_relay(cx.now) => self
                .routes
                .relay_for(cx.now, to.node)
                .or_else(|| relay::choose(peers, rng, group, to.node)),
            LockMessage::Call(_) => None,
            LockMessage::Reply(_) => self.routes.relay_for(cx.now, to.node),
        };

        if let Some(relay) = relay {
            relay::send(cx, relay, envelope);
        }
    }

    /// Returns when the next lease or waiter may expire, or a departed owner is due.
    pub(super) fn next_expiry(&self, now: Instant, locks: &Service) -> Option<Instant> {
        let departed = self.departed_owners.poll_timeout(locks);
        let deadlines = [locks.poll_timeout(), departed.map(|at| at.max(now))];
        deadlines.into_iter().flatten().min()
    }

    /// Scans the lock table for owners that are no longer peers.
    pub(super) fn find_departed_owners(&mut self, view: &View<'_>) {
        let is_present = |node| node == view.raft.id().node || view.peers.is_peer(node);
        self.departed_owners
            .insert_absent(view.now, view.locks, is_present);
    }

    /// Ends the leases, waiters and departed owners that are due.
    pub(super) fn expire(&mut self, now: Instant, locks: &mut Service, peers: &Peers, actions: &mut Actions) {
        locks.handle_timeout(now, actions);

        let has_session = |node| peers.has_session(node);
        self.departed_owners
            .handle_timeout(now, locks, has_session, actions);
    }

    pub(super) fn usage(&self, usage: &mut Usage) {
        self.routes.usage(usage);
        self.backlog.usage(usage);
        self.catch_up.usage(usage);
    }
}

/// Emits lock events and counts them.
pub(super) fn report_events(cx: &mut Context<'_>, events: &mut Vec<LockEvent>) {
    for event in events.drain(..) {
        let count = match event {
            LockEvent::Granted { .. } => Some(&mut cx.stats.locks_granted),
            LockEvent::Renewed { .. } => Some(&mut cx.stats.locks_renewed),
            LockEvent::Failed { .. } => Some(&mut cx.stats.lock_requests_failed),
            LockEvent::AtRisk { .. } => Some(&mut cx.stats.locks_at_risk),
            LockEvent::Suspended { .. } => Some(&mut cx.stats.locks_suspended),
            LockEvent::Lost { .. } => Some(&mut cx.stats.locks_lost),
            LockEvent::Released { .. } => Some(&mut cx.stats.locks_released),
            _ => None,
        };
        if let Some(count) = count {
            *count += 1;
        }
        cx.events.push_back(Event::Lock(event));
    }
}

/// Returns the error for lock requests if this node knows too few voters.
fn missing_quorum(view: &View<'_>) -> Option<LockError> {
    if view.is_served() || !view.has_fixed_seats() {
        return None;
    }

    // Count members of another group, or of none, because they can soon form a group with this node.
    let answering = view.cluster.voters;
    let needed = view.raft.quorum();
    if answering < needed {
        Some(LockError::NoQuorum { answering, needed })
    } else {
        None
    }
}

/// Returns the error for lock requests if there is no group, and this node refuses to start one.
fn refused_start(view: &View<'_>) -> Option<LockError> {
    if !view.has_fixed_seats() || view.raft.group().is_some() || view.has_sighting() {
        return None;
    }
    founding::refusal(view).map(LockError::CannotStart)
}
