//! The reaction of a participant to hints: it checks its leader with a [`Doubt`], and replaces a silent leader early.

use super::doubt::{Doubt, Step};
use super::view::view;
use super::{Participant, Phase, locks};
use crate::base::{Config, Duration, Instant, NodeId};
use crate::outbox::Context;
use crate::raft::{Envelope, Message, Seats};
use alloc::vec::Vec;

impl Participant {
    /// Handles a hint that a datagram could not be delivered to a member.
    pub(crate) fn handle_hint(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let view = view!(self, cx);
        let leader = locks::leader_for_calls(view).map(|(_, leader)| leader.node);
        if leader != Some(id) || self.doubt.as_ref().is_some_and(|doubt| doubt.covers(cx.now, id)) {
            return;
        }
        let announced = self.peers.recent_announcement(cx.now, cx.config, id);
        let round_trip = match announced.and_then(|announced| announced.round_trip) {
            Some(round_trip) => round_trip.min(cx.config.tuning.election_timeout),
            // A seat has to know how long to wait. Other nodes only pass the hint on.
            None if view.raft.is_seated() => return,
            None => Duration::ZERO,
        };
        self.doubt = Some(Doubt::new(cx.now, id, round_trip));
    }

    /// Handles a datagram of a peer, before its frames.
    pub(crate) fn peer_heard(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if let Some(doubt) = &mut self.doubt
            && doubt.on_datagram(cx.now, cx.config, id)
        {
            self.restart_election_timer(cx);
        }
    }

    /// Returns the leader if it has to be probed now, and the other seats, which have to probe it too.
    pub(crate) fn take_probe(&mut self, now: Instant, config: &Config) -> Option<(NodeId, Vec<NodeId>)> {
        let leader = core::mem::take(&mut self.has_probe).then_some(self.doubt.as_ref()?.leader())?;
        let announced = self.peers.voter_announcements(now, config);
        let mut seats = announced.filter_map(|(_, it)| Some(&it.log.as_ref()?.seats));
        let has_leader = |seats: &&Seats| seats.iter().any(|seat| seat.node == leader);
        let seats = self.locks.raft().seats().or_else(|| seats.find(has_leader));
        let nodes = seats.into_iter().flat_map(Seats::iter).map(|seat| seat.node);
        Some((leader, nodes.filter(|&node| node != leader).collect()))
    }

    /// Probes the leader, or lets the election begin.
    pub(super) fn doubt_due(&mut self, now: Instant) {
        match self.doubt.as_mut().and_then(|doubt| doubt.handle_timeout(now)) {
            Some(Step::Probe) => self.has_probe = true,
            Some(Step::Campaign) if matches!(self.phase, Phase::Following) => self.election_at = now,
            Some(Step::Campaign) | None => {}
        }
    }

    /// Returns the election timeout after the leader has answered no probe, while that is below the configured timeout.
    pub(super) fn short_election_timeout(&self, cx: &Context<'_>) -> Option<Duration> {
        let timeout = self.doubt.as_ref()?.election_timeout(cx.now)?;
        let is_short = timeout < cx.config.tuning.election_timeout;
        (is_short && self.locks.raft().group().is_some()).then_some(timeout)
    }

    /// Returns whether this seat answers a pre-vote with a campaign of its own.
    ///
    /// After a hint, the seats begin their elections together and would split the vote. So the seat with the newest log
    /// goes first, and among equal logs the seat with the lowest id.
    pub(super) fn goes_first(&self, cx: &Context<'_>, envelope: &Envelope) -> bool {
        let raft = self.locks.raft();
        let Message::PreVote { term, last } = envelope.message else {
            return false;
        };
        self.short_election_timeout(cx).is_some()
            && raft.is_seated()
            && raft.group() == Some(envelope.group)
            && term > raft.term()
            && (raft.last(), envelope.from) > (last, raft.id())
    }
}
