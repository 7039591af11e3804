//! Connects lock clients with the service of their leader. Only the participant knows which node leads, and which
//! nodes may call.

use super::founding::Founding;
use super::leader::Leader;
use super::sightings::Sighting;
use super::view::{View, view};
use super::{Participant, Phase, plausible, relay, runs};
use crate::base::{DropReason, GroupId, Instant, LockMode, NodeId, RaftId};
use crate::event::{AbandonReason, Event};
use crate::locks::{
    Actions, Client, Key, LockCall, LockError, LockEvent, LockId, LockMessage, LockReply, LostReason,
    RunCall, RunRecord,
};
use crate::outbox::{BadFrame, Context};
use crate::raft::{Envelope, codec};
use crate::wire::{Tagged, kind};
use alloc::vec::Vec;

impl Participant {
    pub(crate) fn is_lock_at_risk(&self, id: LockId) -> bool {
        self.client.is_at_risk(id)
    }

    /// Passes a command to this node's client. The next `handle_timeout` sends its calls, together with others.
    pub(crate) fn with_client<T>(
        &mut self,
        cx: &mut Context<'_>,
        command: impl FnOnce(&mut Client, &mut Actions) -> T,
    ) -> T {
        let mut actions = Actions::default();
        let result = command(&mut self.client, &mut actions);
        self.apply(cx, actions);
        // Many commands often come together. Only the first has to search for the next timer.
        if self.wake_at > cx.now {
            self.rearm(cx);
        }
        result
    }

    /// Handles a lock call or reply, direct or relayed, from a peer with an open session. Raft never sees these frames.
    pub(crate) fn handle_lock_frame(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        kind: u8,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        // SAFETY (observers): only the calls of observers count, not their replies or the messages that they relay.
        match kind {
            kind::RELAY => relay::on_relay(cx, view!(self, cx), from, body)?,
            kind::LOCK_REPLY | kind::RELAYED if !self.peers.is_voter(from) => {}
            kind::RELAYED => {
                if let Some(envelope) = self.routes.on_relayed(view!(self, cx), from, body)? {
                    self.handle_lock_message(cx, &envelope);
                }
            }
            _ => {
                let me = self.locks.raft().id().node;
                let envelope = codec::read_envelope(from, me, kind, body).ok_or(BadFrame)?;
                match &envelope.message {
                    LockMessage::Reply(reply) => self.client.on_direct_reply(cx.now, envelope.from, reply),
                    LockMessage::Call(LockCall::Renew { tokens, .. } | LockCall::Release { tokens }) => {
                        self.repair.confirm_grants(tokens)
                    }
                    LockMessage::Call(_) => {}
                }
                self.handle_lock_message(cx, &envelope);
            }
        }
        Ok(())
    }

    pub(super) fn handle_lock_message(&mut self, cx: &mut Context<'_>, envelope: &Envelope<LockMessage>) {
        if !plausible::is_plausible_lock_message(view!(self, cx), envelope.group, &envelope.message) {
            return cx.stats.drop(DropReason::ImplausibleNumber);
        }
        // SAFETY (addressed replicas): a message for a replica that has ended does not count for the next one.
        let me = self.locks.raft().id();
        let is_refused = matches!(envelope.message, LockMessage::Call(_)) && self.is_handing_over();
        if envelope.to == me && envelope.from.node != me.node && !is_refused {
            self.deliver(cx, envelope);
        }
    }

    /// Passes a call to this node's service, or a reply to its client.
    fn deliver(&mut self, cx: &mut Context<'_>, envelope: &Envelope<LockMessage>) {
        if let Some(part) = self.catch_up.admit(cx.now, &self.locks, envelope) {
            self.deliver_now(cx, &part);
        }
    }

    fn deliver_now(&mut self, cx: &mut Context<'_>, envelope: &Envelope<LockMessage>) {
        let Envelope { group, from, .. } = *envelope;
        let mut actions = Actions::default();
        match &envelope.message {
            LockMessage::Call(LockCall::Run(call)) => self.on_run_call(cx, group, from, call, &mut actions),
            LockMessage::Call(call) => self.locks.handle_call(cx.now, group, from, call, &mut actions),
            LockMessage::Reply(reply) => {
                if let Some(token) = reply.granted_token() {
                    self.locks.record_token(token.0);
                }
                self.client.handle_reply(cx.now, group, reply, &mut actions);
                // A leaving node may have waited only for this reply.
                self.wake_now |= self.leaving.is_some() && matches!(reply, LockReply::Recorded { .. });
            }
        }
        self.apply(cx, actions);
    }

    /// Handles a call about planned runs, if this node leads `group` and answers calls.
    fn on_run_call(
        &mut self,
        cx: &Context<'_>,
        group: GroupId,
        from: RaftId,
        call: &RunCall,
        actions: &mut Actions,
    ) {
        let view = view!(self, cx);
        let serves = view.raft.group() == Some(group) && self.locks.leases().is_some();
        let (true, Some(time)) = (serves, runs::cluster_time(view)) else {
            return;
        };
        if matches!(call, RunCall::Read { .. } | RunCall::List { .. }) {
            // A leader without a mandate answers no query.
            if !self.locks.has_mandate(cx.now) {
                return;
            }
            if let Phase::Leading(leader) = &mut self.phase
                && leader.handover().begin(view)
            {
                self.announcer.announce_news(cx.now);
            }
        }
        match *call {
            RunCall::Read { request, token } => self.locks.read_run(from, request, token, time, actions),
            RunCall::List { request, ref after } => {
                self.locks.list_runs(from, request, after.as_ref(), actions)
            }
            RunCall::Record { number, ref batch } => {
                if let Phase::Leading(leader) = &mut self.phase {
                    leader.handover().on_batch(view, from.node, number);
                }
                self.locks.record_runs(from, number, batch, time, actions);
            }
            RunCall::HandedOver => {
                if let Phase::Leading(leader) = &mut self.phase {
                    self.wake_now |= leader.handover().on_handed_over(view, from.node);
                }
            }
        }
    }

    /// Emits the events and sends the messages.
    pub(super) fn apply(&mut self, cx: &mut Context<'_>, actions: Actions) {
        self.emit(cx, actions.events);
        for envelope in actions.sends {
            self.repair.send(cx, &mut self.locks, envelope);
        }
        if !actions.calls.is_empty()
            && let Some((group, leader)) = leader_for_calls(view!(self, cx))
        {
            for call in actions.calls {
                self.send_lock_message(cx, group, leader, LockMessage::Call(call));
            }
        }
        if let Some(group) = self.locks.raft().group() {
            for (to, reply) in actions.replies {
                self.send_lock_message(cx, group, to, LockMessage::Reply(reply));
            }
        }
        for envelope in self.catch_up.take_due(&self.locks) {
            self.deliver_now(cx, &envelope);
        }
        if self.locks.needs_round() {
            self.expedite_round(cx);
        }
    }

    fn send_lock_message(&mut self, cx: &mut Context<'_>, group: GroupId, to: RaftId, message: LockMessage) {
        let from = self.locks.raft().id();
        let envelope = Envelope {
            group,
            from,
            to,
            message,
        };
        if to == from {
            // A reply from the log measures the way to the leader, whose own reply finds no open request.
            if let (LockMessage::Reply(reply), Some(leader)) =
                (&envelope.message, self.locks.raft().paired_leader())
            {
                self.client.on_reply_from_log(cx.now, leader, reply);
            }
            return self.deliver(cx, &envelope);
        }
        send(cx, &envelope);
        // The message also goes through a relay if the direct path may be broken.
        let relay = match envelope.message {
            LockMessage::Call(_) if self.client.needs_relay(cx.now) => {
                let known = self.routes.relay_for(cx.now, to.node);
                known.or_else(|| relay::choose(&self.peers, &mut self.rng, group, to.node))
            }
            LockMessage::Call(_) => None,
            LockMessage::Reply(_) => self.routes.relay_for(cx.now, to.node),
        };
        if let Some(relay) = relay {
            relay::send(cx, relay, &envelope);
        }
        self.repair
            .repeat_if_granted(cx.now, self.locks.table(), envelope);
    }

    pub(crate) fn local_runs(&self, limit: usize) -> Vec<(Key, RunRecord)> {
        self.locks.local_runs(&self.client, limit)
    }

    /// Returns the leader, which frees the locks of this node when it receives LEAVE.
    pub(crate) fn lock_leader(&self) -> Option<NodeId> {
        self.client.leader()
    }

    /// Checks that this node may send new requests.
    pub(crate) fn check_access(&self) -> Result<(), LockError> {
        if matches!(self.founding, Founding::Never) {
            return Err(LockError::NotConfigured);
        }
        if self.leaving.is_some() {
            return Err(LockError::Leaving);
        }
        Ok(())
    }

    /// Updates the leader of this node's lock client, and runs the client's timers.
    pub(super) fn client_due(&mut self, cx: &mut Context<'_>) {
        let view = view!(self, cx);
        let leader = leader_for_calls(view);
        let mut actions = Actions::default();
        if let Some((group, _)) = leader
            && view.mode() == LockMode::BestEffort
            && self.client.group() != Some(group)
        {
            // This group may already have granted the locks that a node without a log has from another group.
            let reason = match view.live_sightings().any(|other| other.group != group) {
                true => LostReason::Conflict,
                false => LostReason::Abandoned,
            };
            self.client.abandon_all_but(group, reason, &mut actions);
        }
        self.client.set_leader(cx.now, leader);
        self.client.set_served(cx.now, view.is_served());
        let group = leader.map(|(group, _)| group);
        let sighting = group.and_then(|group| self.sightings.get(group));
        let is_announced = sighting.is_some_and(|sighting| sighting.awaits_runs);
        let is_awaited = self.phase.leader().map_or(is_announced, Leader::awaits_runs);
        self.client.hand_over_to(cx.now, group, is_awaited);
        if self.client.poll_timeout().is_some_and(|at| at <= cx.now) {
            if let Some(error) = missing_quorum(view) {
                // Before all seeds have answered, the other voters may still be found.
                let certain = self.cluster.ready;
                self.client.quorum_missing(cx.now, error, certain, &mut actions);
            } else if let Some(error) = refused_start(view) {
                // A surplus after a restart ends within seconds, so requests keep waiting until their deadlines.
                self.client.quorum_missing(cx.now, error, false, &mut actions);
            }
            self.client.handle_timeout(cx.now, &mut actions);
        }
        self.apply(cx, actions);
    }

    /// Returns when the next lease or waiter may expire, or a departed owner is due.
    ///
    /// Nothing is due while the leader hands over. The leader then ignores keepalives and renewals, and replicas with
    /// a further entry would not vote for its successor. The next leader restarts all leases with their whole length.
    pub(super) fn leases_timeout(&self, now: Instant) -> Option<Instant> {
        if self.is_handing_over() {
            return None;
        }
        // A leader that closes its group has no mandate, and has to empty the table all the same.
        let earliest = match self.phase.leader() {
            Some(leader) if !self.is_closing() => leader.expires_leases_from(),
            _ => Instant::ZERO,
        };
        let departed = self.departed_owners.poll_timeout(&self.locks);
        let deadlines = [self.locks.poll_timeout(), departed.map(|at| at.max(now))];
        deadlines.into_iter().flatten().min().map(|at| at.max(earliest))
    }

    /// Emits lock events and counts them.
    fn emit(&mut self, cx: &mut Context<'_>, events: Vec<LockEvent>) {
        // A leaving node may have waited only for the end of this lease, or for the result of its release.
        let is_end = |event: &LockEvent| {
            matches!(
                event,
                LockEvent::Lost { .. }
                    | LockEvent::Released { .. }
                    | LockEvent::ReleaseConfirmed { .. }
                    | LockEvent::ReleaseUnconfirmed { .. }
            )
        };
        self.wake_now |= self.leaving.is_some() && events.iter().any(is_end);
        for event in events {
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

    /// Tells all holders to stop, before the replica abandons its group.
    pub(super) fn stop_holders(&mut self, cx: &mut Context<'_>, reason: AbandonReason) {
        let reason = match reason {
            AbandonReason::Conflict => LostReason::Conflict,
            _ => LostReason::Abandoned,
        };
        let mut actions = Actions::default();
        self.client.abandon_group(cx.now, reason, &mut actions);
        self.apply(cx, actions);
    }

    /// Runs the timers of a leader for leases, waiters and departed owners.
    pub(super) fn leases_due(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        let (Phase::Leading(leader), Some(_)) = (&mut self.phase, self.locks.leases()) else {
            return;
        };
        leader.check_renewals(view!(self, cx));
        // A leader that begins to answer calls has applied all grants of earlier leaders.
        if leader.begin_sweep(now) {
            let is_present = |node| node == self.locks.raft().id().node || self.peers.is_peer(node);
            self.departed_owners.insert_absent(now, &self.locks, is_present);
        }
        let mut actions = Actions::default();
        if self.leases_timeout(now).is_some_and(|at| at <= now) {
            self.locks.handle_timeout(now, &mut actions);
            let has_session = |node| self.peers.has_session(node);
            self.departed_owners
                .handle_timeout(now, &mut self.locks, has_session, &mut actions);
        }
        self.apply(cx, actions);
    }
}

/// Returns the leader that answers this node's lock calls, and its group. A node without a group uses the
/// [`preferred`](View::preferred) leader.
pub(super) fn leader_for_calls(view: &View<'_>) -> Option<(GroupId, RaftId)> {
    let Some((group, leader)) = view.raft.group().zip(view.raft.leader()) else {
        // A replica has to abandon its group before it joins another one, and would then lose the locks of that group.
        let is_ours = |sighting: &&Sighting| view.raft.group().is_none_or(|ours| ours == sighting.group);
        let preferred = view.preferred(view.live_sightings().filter(is_ours))?;
        return Some((preferred.group, preferred.leader));
    };
    if view.raft.is_seated() || view.raft.leadership().is_some() {
        return Some((group, leader));
    }
    // A node that can send but not receive would not notice that it was granted a lock. Its keepalives would extend the
    // lease, and no other node could get the lock.
    if view.is_leaderless() {
        return None;
    }
    // A replica without a seat takes no part in elections. It learns of a new leader from that leader's messages, or
    // from the announcements of other nodes if the link to the leader is cut.
    let sighting = view.sightings.get(group);
    let newer = sighting.filter(|sighting| sighting.term > view.raft.term());
    Some((group, newer.map_or(leader, |sighting| sighting.leader)))
}

/// Returns the error for lock requests if this node knows too few voters.
fn missing_quorum(view: &View<'_>) -> Option<LockError> {
    if view.is_served() || !view.has_fixed_seats() {
        return None;
    }
    // Members that belong to another group, or to no group, can soon form a group with this node.
    let (answering, needed) = (view.cluster.voters, view.raft.quorum());
    (answering < needed).then_some(LockError::NoQuorum { answering, needed })
}

/// Returns the error for lock requests if there is no group, and this node refuses to found one.
fn refused_start(view: &View<'_>) -> Option<LockError> {
    if !view.has_fixed_seats() || view.raft.group().is_some() || view.has_sighting() {
        return None;
    }
    super::founding::refusal(view).map(LockError::CannotStart)
}

pub(super) fn send(cx: &mut Context<'_>, envelope: &Envelope<impl Tagged>) {
    cx.send(envelope.to.node, envelope.message.tag(), |buf| {
        codec::put_envelope(buf, envelope)
    });
}
