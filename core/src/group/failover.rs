//! The fast failover: after a hint, a node checks its leader with a [`Doubt`], and replaces a silent leader early.
//! The leader of two seats checks its standby in the same way.

use super::doubt::{Doubt, Step};
use super::leader::Leader;
use super::locks::leader_for_calls;
use super::standby;
use super::view::View;
use crate::base::{Config, Duration, Instant, NodeId};
use crate::raft::{Envelope, Message, Seats, Term};
use alloc::vec::Vec;

/// The checks of the leader that hints have caused.
#[derive(Debug, Default)]
pub(super) struct Failover {
    /// The check that the last hint has begun.
    doubt: Option<Doubt>,
    /// Whether the leader in `doubt` has to be probed.
    has_probe: bool,
    /// The term that this seat leaves to a better candidate, until its own election timer ends.
    yielded: Option<Term>,
}

/// The effect of the fast failover on one message of Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stance {
    /// No check has found the leader silent.
    Ordinary,
    /// The leader has answered no probe, so this seat votes without waiting for the election timeout.
    Supports,
    /// This seat refuses a pre-vote, and campaigns itself. After a hint, the seats begin their elections together and
    /// would split the vote. So the seat with the newest log goes first, and among equal logs the seat with the lowest id.
    GoesFirst,
    /// This seat has granted the pre-vote of a better candidate. It does not count its own pre-votes, and refuses those
    /// of worse candidates. With five or more seats, the second best candidate could otherwise reach a quorum too.
    Yields,
}

impl Stance {
    /// Returns whether the replica refuses votes as if it had just heard its leader.
    pub(super) fn defends_leader(self, view: &View<'_>) -> bool {
        let is_recent = |at| view.now - at < view.config.tuning.election_timeout;
        match self {
            Self::Ordinary => view.monitor.leader_contact().is_some_and(is_recent),
            Self::Supports => false,
            Self::GoesFirst | Self::Yields => true,
        }
    }
}

impl Failover {
    /// Handles a hint that a datagram could not be delivered to a member.
    pub(super) fn on_hint(&mut self, view: &View<'_>, leader: Option<&Leader>, id: NodeId) {
        let (needed, round_trip) = match leader {
            Some(leader) => (standby::other_seat(view), leader.round_trip()),
            None => (
                leader_for_calls(view).map(|(_, leader)| leader),
                view.announcement_of(id)
                    .and_then(|announced| announced.round_trip),
            ),
        };
        let is_covered = self
            .doubt
            .as_ref()
            .is_some_and(|doubt| doubt.covers(view.now, id));
        if needed.map(|needed| needed.node) != Some(id) || is_covered {
            return;
        }
        let round_trip = match round_trip {
            Some(round_trip) => round_trip.min(view.config.tuning.election_timeout),
            // A seat has to know how long to wait. Other nodes only pass the hint on.
            None if view.raft.is_seated() => return,
            None => Duration::ZERO,
        };
        self.doubt = Some(Doubt::new(view.now, id, round_trip));
    }

    /// Returns the node that has answered no probe.
    pub(super) fn silent(&self) -> Option<NodeId> {
        self.doubt
            .as_ref()
            .filter(|doubt| doubt.is_silent())
            .map(Doubt::leader)
    }

    /// Handles a datagram of any peer. Returns whether it comes from a leader that was silent.
    pub(super) fn on_datagram(&mut self, now: Instant, config: &Config, from: NodeId) -> bool {
        self.doubt
            .as_mut()
            .is_some_and(|doubt| doubt.on_datagram(now, config, from))
    }

    /// Ends the check of an earlier leader.
    pub(super) fn on_leader_contact(&mut self, leader: NodeId) {
        self.doubt.take_if(|doubt| doubt.leader() != leader);
    }

    /// Returns the leader if it has to be probed now, and the other seats, which have to probe it too.
    pub(super) fn take_probe(&mut self, view: &View<'_>) -> Option<(NodeId, Vec<NodeId>)> {
        let leader = core::mem::take(&mut self.has_probe).then_some(self.doubt.as_ref()?.leader())?;
        let announced = view.peers.voter_announcements(view.now, view.config);
        let mut seats = announced.filter_map(|(_, it)| Some(&it.log.as_ref()?.seats));
        let has_leader = |seats: &&Seats| seats.iter().any(|seat| seat.node == leader);
        let seats = view.raft.seats().or_else(|| seats.find(has_leader));
        let nodes = seats.into_iter().flat_map(Seats::iter).map(|seat| seat.node);
        Some((leader, nodes.filter(|&node| node != leader).collect()))
    }

    /// Plans the probe that is due. Returns whether the leader has answered no probe, so that an election may begin.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> bool {
        let step = self.doubt.as_mut().and_then(|doubt| doubt.handle_timeout(now));
        self.has_probe |= step == Some(Step::Probe);
        step == Some(Step::Campaign)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.doubt.as_ref()?.poll_timeout()
    }

    /// Returns the election timeout after the leader has answered no probe, while that is below the configured timeout.
    pub(super) fn short_election_timeout(&self, view: &View<'_>) -> Option<Duration> {
        let timeout = self.doubt.as_ref()?.election_timeout(view.now)?;
        let is_short = timeout < view.config.tuning.election_timeout;
        (is_short && view.raft.group().is_some()).then_some(timeout)
    }

    pub(super) fn stance(&self, view: &View<'_>, envelope: &Envelope) -> Stance {
        let raft = view.raft;
        if self.silent().is_none() {
            return Stance::Ordinary;
        }
        let competes = self.short_election_timeout(view).is_some()
            && raft.is_seated()
            && raft.group() == Some(envelope.group);
        let has_yielded = self.yielded.is_some_and(|term| term > raft.term());
        match envelope.message {
            Message::PreVote { term, last }
                if competes && term > raft.term() && (raft.last(), envelope.from) > (last, raft.id()) =>
            {
                if has_yielded {
                    Stance::Yields
                } else {
                    Stance::GoesFirst
                }
            }
            Message::PreVoteReply { granted: true, .. } if competes && has_yielded => Stance::Yields,
            _ => Stance::Supports,
        }
    }

    /// Handles the replies of a seat that [supports](Stance::Supports) candidates. Returns whether one of them grants
    /// a pre-vote.
    pub(super) fn on_replies(&mut self, replies: &[Envelope]) -> bool {
        let granted = replies.iter().find_map(|reply| match reply.message {
            Message::PreVoteReply { term, granted: true } => Some(term),
            _ => None,
        });
        self.yielded = granted.or(self.yielded);
        granted.is_some()
    }

    /// Handles the end of the election timer: the better candidate has not won in time.
    pub(super) const fn on_election_timeout(&mut self) {
        self.yielded = None;
    }
}
