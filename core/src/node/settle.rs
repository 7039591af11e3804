//! Propagates events and state changes between a node's parts.
//!
//! The parts that `Node` owns never call each other. Each queues what the others need to know, and `settle`
//! passes it on.

use super::{Node, State, context};
use crate::base::{Instant, NodeId};
use crate::config::{LockMode, Role};
use crate::context::Context;
use crate::discovery::{Need, counts_voters};
use crate::event::{ClusterEvent, Event, LeaveReason};
use crate::group::ClusterView;
use crate::membership::Dial;
use crate::session::{DialAnswer, SessionEvent};
use crate::stats::DropReason;
use crate::status::{NotReady, RejectReason};

impl Node {
    /// Propagates everything that an input has caused between the parts.
    pub(crate) fn settle(&mut self, now: Instant) {
        self.drain_sessions(now);
        self.examine_events(now);
        self.coordinate_heartbeats(now);
        self.start_dials(now);

        let is_exchanging = self.membership.pending_exchanges() > 0;
        let became_ready = self.discovery.check_ready(now, is_exchanging);
        if became_ready {
            self.events.push_back(Event::Cluster(ClusterEvent::Ready));
        }
        self.update_quorum(now);

        // A voter that has no leader may have to start a group of fixed seats.
        let may_found = counts_voters(&self.config) && !self.participant.is_served(now, &self.config);
        let need = if may_found { Need::Listing } else { Need::None };
        self.discovery.set_need(now, need);
        let listing = if may_found && self.discovery.is_ready() {
            let member_at = |peer, addr| self.membership.member_behind(peer, addr);
            Some(self.discovery.listing(self.membership.own_addr(), member_at))
        } else {
            None
        };

        // The participant cannot see the other parts, so it gets a summary of their state.
        let cluster = ClusterView {
            ready: self.discovery.is_ready(),
            voters: self.membership.eligible_present(),
            listing,
            quarantined: self.sessions.quarantined_voter(),
            is_cut_off: self.alone && self.discovery.has_silent_seed(),
        };
        self.participant.set_view(context!(self, now), cluster);
        if may_found && self.participant.awaits_seeds(now, &self.config) {
            self.discovery.set_need(now, Need::Urgent);
        }

        if !self.was_ready && self.discovery.is_ready() && self.is_settled() {
            // A node that is alone only because of its key or its address family is not ready.
            self.was_ready = self.not_ready(now).is_none();
        }
        self.release_broadcasts(now);

        if self.state == State::Leaving {
            self.continue_leaving(now);
        }
    }

    /// Aligns the group's periodic traffic with membership's, and passes on its requests to probe the leader.
    fn coordinate_heartbeats(&mut self, now: Instant) {
        // In an idle cluster, Raft heartbeats, membership heartbeats and announcements share datagrams.
        if self.participant.take_heartbeat() {
            self.membership.expedite_heartbeats(context!(self, now));
        }
        if let Some((leader, seats)) = self.participant.take_probe(now, &self.config) {
            self.membership.probe_now(context!(self, now), leader, &seats);
        }

        let recipients = self.membership.take_recipients();
        self.participant.announce_to(context!(self, now), recipients);
    }

    /// Passes the dials that the other parts have requested to the session layer.
    fn start_dials(&mut self, now: Instant) {
        while let Some(Dial { addr, expect }) = self.membership.poll_dial() {
            self.sessions.dial(context!(self, now), addr, expect);
        }

        self.sessions
            .set_record_version(self.participant.record_version());
        while let Some(addr) = self.participant.poll_dial() {
            self.sessions.dial(context!(self, now), addr, None);
        }

        while let Some(addr) = self.discovery.poll_dial() {
            let is_queued = self.sessions.dial(context!(self, now), addr, None);
            if !is_queued {
                // The dial queue is full. Treat the seed as silent, so that discovery retries it later.
                let reason = NotReady::NoAnswer { addr, others: 0 };
                self.discovery.dial_failed(context!(self, now), addr, reason);
            }
        }
    }

    /// Advances a [`Node::leave`]: first out of the group, then out of the cluster.
    fn continue_leaving(&mut self, now: Instant) {
        if self.participant.can_leave() && !self.membership.is_leaving() {
            self.vouch_for_messages(now);
            let leader = self.participant.lock_leader();
            self.membership.leave(context!(self, now), leader);
        }

        // Sessions close last, because the goodbye travels over them.
        if self.membership.has_left() {
            self.state = State::Left;
            self.sessions.close_all(context!(self, now));
            self.events.push_back(Event::LeaveDone);
        }
    }

    /// Decides whether to admit the process that answered a dial.
    ///
    /// Two services that use a witness can have the same key and settings, and an address can quickly pass
    /// from one service to the other. So only a seed leads to an unknown process.
    ///
    /// A member that answers at an unexpected address is refused even without a witness. An outsider that
    /// holds a dead member's address could forward the handshake to a live member, and would then sit on the
    /// path between the two. A member that has really moved proves its new address through path validation,
    /// or by dialling out itself.
    pub(super) fn judge_answer(&mut self, now: Instant, answer: &DialAnswer) -> Result<(), RejectReason> {
        let DialAnswer {
            peer, addr, expected, ..
        } = *answer;
        let is_known = expected == Some(peer) || self.membership.was_at(addr, peer);
        if is_known || self.discovery.is_seed(addr) {
            return Ok(());
        }

        let verdict = if self.sessions.has_witness() {
            self.participant.judge_seat(context!(self, now), answer)
        } else if self.membership.get(peer).is_some() {
            Err(RejectReason::NotExpected)
        } else {
            Ok(())
        };

        // The process that this node was looking for has left the address, so stop dialling it.
        if verdict.is_err() {
            self.membership
                .found_at(context!(self, now), addr, peer, expected);
            self.membership.dial_failed(addr);
            self.drop_waiting_frames(expected);
        }
        verdict
    }

    pub(super) fn drain_sessions(&mut self, now: Instant) {
        while let Some(event) = self.sessions.poll_event() {
            self.on_session_event(now, event);
        }
    }

    fn on_session_event(&mut self, now: Instant, event: SessionEvent) {
        match event {
            SessionEvent::Up {
                peer,
                addr,
                expected,
                role,
                observed,
                ..
            } => {
                self.discovery.reached(now, addr, peer);
                self.discovery.found_at(now, addr, peer);

                if let Some(reason) = self.refusal(peer) {
                    self.sessions.reject(context!(self, now), peer, reason);
                    return;
                }

                self.membership
                    .peer_up(context!(self, now), peer, addr, role, observed, expected);
                self.messaging.link_up(context!(self, now), peer);
                self.participant.peer_up(context!(self, now), peer, role);

                // Frames that were held back for this session can go out now.
                self.awaiting_session.remove(&peer);
                self.outbox.relist(peer);
            }
            SessionEvent::Down { peer } => {
                self.membership.peer_down(context!(self, now), peer);
                self.participant.peer_down(context!(self, now), peer);
                self.drop_unroutable_frames(peer);
            }
            SessionEvent::Moved { peer, addr } => self.membership.peer_moved(context!(self, now), peer, addr),
            SessionEvent::DialFailed {
                addr,
                expected,
                reason,
            } => {
                self.discovery.dial_failed(context!(self, now), addr, reason);
                self.membership.dial_failed(addr);
                self.drop_waiting_frames(expected);
            }
            SessionEvent::DialedSelf { addr } => {
                self.discovery.dialed_self(now, addr);
                self.discovery.found_at(now, addr, self.id);
                self.membership.dialed_self(context!(self, now), addr);
            }
            SessionEvent::Rejected { peer, addr, reason } => {
                self.participant
                    .on_rejected(context!(self, now), peer, addr, reason);
                if matches!(reason, RejectReason::NotExpected | RejectReason::CopiedRecord) {
                    return;
                }

                let rejected = NotReady::Rejected { addr, reason };
                self.discovery.dial_failed(context!(self, now), addr, rejected);
                self.events
                    .push_back(Event::Cluster(ClusterEvent::Rejected { addr, reason }));
            }
            SessionEvent::Quarantined {
                peer, addr, reasons, ..
            } => {
                self.discovery.reached(now, addr, peer);
                self.events.push_back(Event::Cluster(ClusterEvent::Quarantined {
                    id: peer,
                    addr,
                    reasons,
                }));
                self.membership.on_quarantine(context!(self, now), peer);
            }
            SessionEvent::QuarantineEnded { peer } => {
                self.membership.quarantine_ended(peer);
                self.events
                    .push_back(Event::Cluster(ClusterEvent::QuarantineEnded { id: peer }));
            }
            SessionEvent::UnknownSession { from } => {
                // The sender uses a session that this node does not have, so offer it a new one. The datagram
                // was not authenticated, which is why only known addresses are dialled.
                let member = self.membership.member_at(from);
                if self.discovery.is_seed(from) || member.is_some() {
                    self.sessions.dial(context!(self, now), from, member);
                }
            }
        }
    }

    /// Returns the reason, if any, why a process with a valid key cannot become a member.
    fn refusal(&mut self, peer: NodeId) -> Option<RejectReason> {
        // A leaving node is still useful to new members while it waits for its replacement.
        if self.state != State::Running && self.participant.can_leave() {
            return Some(RejectReason::Leaving);
        }

        let full = self.membership.member_count() >= self.config.tuning.max_members;
        if full && self.membership.get(peer).is_none() {
            self.stats.drop(DropReason::MembersFull);
            return Some(RejectReason::Full);
        }

        None
    }

    /// Drops the frames that were waiting for a dial that failed.
    fn drop_waiting_frames(&mut self, peer: Option<NodeId>) {
        let Some(peer) = peer else { return };
        let was_waiting = self.awaiting_session.remove(&peer);
        if was_waiting {
            self.drop_frames_without_route(peer);
        }
    }

    /// Drops a peer's queued frames, and counts the loss if there were any.
    pub(super) fn drop_frames_without_route(&mut self, peer: NodeId) {
        let dropped_bytes = self.outbox.discard(peer);
        if dropped_bytes > 0 {
            self.stats.drop(DropReason::NoRoute);
        }
    }

    /// Drops a peer's queued frames if it is not a member and has no session.
    fn drop_unroutable_frames(&mut self, peer: NodeId) {
        if self.membership.get(peer).is_none() && !self.sessions.is_open(peer) {
            self.awaiting_session.remove(&peer);
            self.outbox.discard(peer);
        }
    }

    /// Lets the parts react to new events, which stay queued for the application.
    fn examine_events(&mut self, now: Instant) {
        while let Some(event) = self.events.get(self.examined) {
            self.examined += 1;
            let loss = self.implied_loss(event);

            match event {
                Event::Cluster(ClusterEvent::MemberLeft { member, reason }) => {
                    let peer = member.id;
                    let reason = *reason;
                    if member.role == Role::Eligible && !reason.is_final() {
                        self.discovery.voter_failed(peer, member.addr);
                    }
                    self.messaging.member_left(context!(self, now), peer, reason);
                    self.participant.member_left(context!(self, now), peer, reason);

                    // Only a replaced peer is disconnected from here. One that is leaving closes its sessions
                    // itself, once it has its acknowledgements.
                    if reason == LeaveReason::Replaced {
                        self.outbox.discard(peer);
                        self.sessions.close(context!(self, now), peer);
                    }
                    self.drop_unroutable_frames(peer);
                    self.drain_sessions(now);
                }
                Event::Cluster(ClusterEvent::MemberJoined(member)) => {
                    let peer = member.id;
                    self.discovery.member_joined(peer, member.addr);
                    self.participant.member_joined(peer, member.role);
                    self.participant.update_member(member, self.membership.zone(peer));
                    self.messaging.member_joined(context!(self, now), peer);
                }
                Event::Cluster(ClusterEvent::MemberUpdated(member)) => {
                    self.participant
                        .update_member(member, self.membership.zone(member.id));
                }
                // The peer may have missed a key rotation. Dialling it shows it the missing key before it
                // becomes ready. Only seeds are dialled, because a HELLO under an unknown key proves nothing
                // about its source.
                Event::Cluster(ClusterEvent::UnknownKey { addr, .. }) if self.discovery.is_seed(*addr) => {
                    let addr = *addr;
                    self.sessions.dial(context!(self, now), addr, None);
                }
                _ => {}
            }

            self.events.extend(loss.map(Event::Cluster));
        }

        let alone = self.membership.member_count() == 0;
        if alone && !self.alone {
            self.discovery.on_last_member_lost(&self.config, now);
        }
        self.alone = alone;
    }

    /// Returns whether enough voters are present for a quorum.
    pub(super) fn has_enough_voters(&self) -> bool {
        self.membership.eligible_present() >= self.quorum_size()
    }

    /// Computes the current value of [`Node::has_quorum`].
    pub(super) fn compute_has_quorum(&self, now: Instant) -> bool {
        match self.config.locks.mode() {
            LockMode::Witness => self.participant.is_served(now, &self.config),
            _ => self.has_enough_voters(),
        }
    }

    /// Reports when the quorum is gained or lost.
    fn update_quorum(&mut self, now: Instant) {
        let has_quorum = self.compute_has_quorum(now);
        if has_quorum != self.has_quorum {
            self.has_quorum = has_quorum;
            let present = self.membership.eligible_present();
            self.events.push_back(Event::Cluster(ClusterEvent::QuorumChanged {
                has_quorum,
                present,
            }));
        }
    }
}
