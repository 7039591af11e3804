//! The timers and policies around Raft: when a node bootstraps a group, campaigns, changes the voters,
//! abandons its group or leaves.
//!
//! Apart from the count in `founding/census.rs`, nothing here can make two groups grant locks at the same
//! time, because the lock service itself refuses every unsafe step.
//!
//! A [`Participant`] is made of parts. Each part keeps its own state, reads the common facts through a
//! [`View`], and returns the steps that it wants the replica to take. The participant carries them out, and
//! carries values from one part to another. This file handles its inputs, and `duties.rs` its timers.
//!
//! Imports between the parts point one way, which `.ci/layers` checks. See `docs/design/group.md` for a map
//! of the parts, the states and the timers.

mod calls;
mod changes;
mod duties;
mod failover;
mod founding;
mod gossip;
mod health;
mod leader;
mod leaving;
mod plausible;
mod repair;
#[cfg(test)]
mod testing;
mod timeouts;
mod view;
mod witness;

use crate::base::{GroupId, Instant, NodeId, Usage, WallTime};
use crate::config::{Config, LockMode, Role};
use crate::context::{BadFrame, Context};
use crate::crypto::{Rng, Stream};
use crate::event::LeaveReason;
use crate::locks::{Backlog, LockLimits, Service};
use crate::raft::{Envelope, Message, Observations, Replica, Rules, Term, codec};
use crate::stats::DropReason;
use crate::status::{ConsensusStatus, Member};
use crate::wire::{Wire as _, kind};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use calls::LockTraffic;
use changes::ReplicaState;
use duties::view;
use failover::{Failover, Stance, Watcher, conflict};
use founding::bootstrap::Search;
use founding::{Founding, census};
use gossip::{Announcement, GroupGossip};
use health::Reports;
use health::status::{self, Sources};
use leader::{Leader, Probation};
use leaving::Leaving;
use repair::Repair;
use timeouts::election_timeout;
pub(crate) use view::ClusterView;
use view::{Monitor, View};
use witness::WitnessCalls;

/// What a node is currently doing, with the state that it needs only for that. Selected by `handle_changes`.
#[derive(Debug)]
enum Phase {
    /// The node has no group.
    Searching(Search),
    /// The node has a group, and follows or campaigns.
    Following,
    Leading(Box<Leader>),
}

impl Phase {
    fn begin(view: &View<'_>) -> Self {
        match view.raft.leadership() {
            Some(leadership) => Self::Leading(Box::new(Leader::new(view, leadership))),
            None if view.raft.group().is_some() => Self::Following,
            None => Self::Searching(Search::default()),
        }
    }

    fn leader(&self) -> Option<&Leader> {
        match self {
            Self::Leading(leader) => Some(leader),
            Self::Searching(_) | Self::Following => None,
        }
    }
}

/// The replica's state as of the last `handle_changes`, and the parts that last only as long as its group or
/// its phase.
#[derive(Debug)]
struct CurrentState {
    replica: ReplicaState,
    monitor: Monitor,
    founding: Founding,
    phase: Phase,
    repair: Repair,
}

impl CurrentState {
    fn new(config: &Config, now: Instant) -> Self {
        Self {
            replica: ReplicaState::default(),
            monitor: Monitor::without_group(now),
            founding: Founding::new(config.locks.mode()),
            phase: Phase::Searching(Search::default()),
            repair: Repair::default(),
        }
    }
}

/// When `handle_timeout` runs, and what one call leaves for the next.
#[derive(Debug)]
struct Wakeup {
    at: Instant,
    /// When it next has more to do than passing on calls and entries.
    duties_at: Instant,
    /// Whether it must run immediately, because a change may have made further steps due.
    is_due: bool,
    /// When it last ran.
    handled_at: Instant,
    /// Whether the wait for `Open` began in its last run.
    wait_began: bool,
}

impl Wakeup {
    const fn new(now: Instant) -> Self {
        Self {
            // The first announcement is due.
            at: now,
            duties_at: now,
            is_due: false,
            handled_at: now,
            wait_began: false,
        }
    }
}

/// One node's part in its group: the lock service, the lock client, and the timers around them.
#[derive(Debug)]
pub(crate) struct Participant {
    locks: Service,
    started: Instant,
    rng: Rng,
    cluster: ClusterView,
    gossip: GroupGossip,
    failover: Failover,
    witness: WitnessCalls,
    calls: LockTraffic,
    reports: Reports,
    /// The probation for the second of two seats. Every failure of that seat pauses all locks, and a failure
    /// just before the seat's first reply ends the group.
    probation: Probation,
    leaving: Option<Leaving>,
    current: CurrentState,
    wakeup: Wakeup,
    /// Whether a Raft heartbeat was just sent or answered.
    has_heartbeat: bool,
    /// A copy of the lock service from just before it last abandoned a group.
    #[cfg(feature = "simulation")]
    abandoned: Option<Box<Service>>,
}

impl Participant {
    pub(crate) fn new(me: NodeId, config: &Config, seed: &[u8; 32], now: Instant, wall: WallTime) -> Self {
        let rules = Rules::new(config);
        let limits = LockLimits::new(config);
        let is_eligible = config.role == Role::Eligible && config.locks.mode() != LockMode::Off;
        let raft = Replica::new(rules, me, is_eligible);

        Self {
            locks: Service::new(raft, limits, now, wall),
            started: now,
            rng: Rng::new(seed, Stream::Consensus),
            cluster: ClusterView::default(),
            gossip: GroupGossip::new(me, config, now),
            failover: Failover::new(now),
            witness: WitnessCalls::default(),
            calls: LockTraffic::new(limits),
            reports: Reports::default(),
            probation: Probation::default(),
            leaving: None,
            current: CurrentState::new(config, now),
            wakeup: Wakeup::new(now),
            has_heartbeat: false,
            #[cfg(feature = "simulation")]
            abandoned: None,
        }
    }

    /// Sets the wall clock's reading at `now`.
    pub(crate) const fn set_wall(&mut self, now: Instant, wall: WallTime) {
        self.locks.set_wall(now, wall);
    }

    /// Handles a newly opened session with a peer.
    pub(crate) fn peer_up(&mut self, cx: &mut Context<'_>, id: NodeId, role: Role) {
        self.gossip.peers.session_opened(id, role);

        // The peer may only be waiting to hear that a group exists.
        self.announce_to(cx, [id]);
    }

    /// Handles the end of the last session with a peer.
    pub(crate) fn peer_down(&mut self, cx: &mut Context<'_>, id: NodeId) {
        self.calls.session_ended(cx.now, &self.locks, id);
        self.wakeup.is_due |= self.gossip.peers.session_ended(id);
    }

    /// Handles a member that joins or returns.
    pub(crate) fn member_joined(&mut self, id: NodeId, role: Role) {
        self.gossip.peers.member_joined(id, role);
        self.current.monitor.record_return(id);
        self.calls.member_joined(id);
    }

    /// Records the address at which this node reaches a member, and the member's zone if that is known.
    pub(crate) fn update_member(&mut self, member: &Member, zone: Option<&str>) {
        self.gossip.update_member(member, zone);
    }

    /// Handles the departure of a member.
    pub(crate) fn member_left(&mut self, cx: &mut Context<'_>, id: NodeId, reason: LeaveReason) {
        self.gossip.member_left(id, reason);
        if reason == LeaveReason::Left {
            self.witness.on_goodbye(id);
        }

        self.calls.member_left(cx.now, &self.locks, id, reason);

        if reason.is_final() {
            if view!(self, cx).is_node_seated(id) {
                self.current.monitor.record_departure(id);
            }
            self.wakeup.is_due = true;
        }
    }

    /// Handles a hint that a datagram could not be delivered to a member.
    pub(crate) fn handle_hint(&mut self, now: Instant, config: &Config, id: NodeId) {
        let watcher = match self.current.phase.leader() {
            Some(leader) => Watcher::Leader {
                round_trip: leader.round_trip(),
            },
            None => Watcher::Other,
        };
        self.failover.on_hint(view!(self, now, config), watcher, id);
    }

    /// Handles a datagram from a peer, before its frames are processed.
    pub(crate) fn peer_heard(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let leader_is_back = self.failover.on_datagram(cx.now, cx.config, id);
        if leader_is_back {
            self.restart_election_timer(cx);
        }
    }

    /// Returns the leader if a probe is due, along with the other seats, which should probe it too.
    pub(crate) fn take_probe(&mut self, now: Instant, config: &Config) -> Option<(NodeId, Vec<NodeId>)> {
        self.failover.take_probe(view!(self, now, config))
    }

    /// Updates the cluster view and the time of the next `handle_timeout`.
    ///
    /// The node calls this once after each input, however many frames that input contained.
    pub(crate) fn set_view(&mut self, cx: &mut Context<'_>, cluster: ClusterView) {
        self.wakeup.is_due |= self.cluster != cluster;
        self.cluster = cluster;

        self.reports.report_surplus(cx, view!(self, cx));
        self.rearm(cx);
    }

    /// Handles an announcement or a Raft message from a peer with an open session.
    pub(crate) fn handle_frame(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        kind: u8,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        if kind == kind::ANNOUNCEMENT {
            let announcement = Announcement::read(from, body).ok_or(BadFrame)?;
            self.handle_announcement(cx, announcement);
        } else if kind == kind::KEPT {
            let end = u64::decode(body).ok_or(BadFrame)?;
            self.current.repair.on_kept(cx.now, &mut self.locks, from, end);
        } else {
            let envelope = codec::read_envelope(from, self.locks.raft().id().node, kind, body)
                .filter(|envelope| self.locks.read_entries(&envelope.message))
                .ok_or(BadFrame)?;

            // SAFETY (observers): observers hold no seat, and their messages do not count.
            if self.gossip.peers.is_voter(from) {
                self.handle_message(cx, &envelope);

                // The message may have closed the gap in front of appends that arrived early.
                while let Some(early) = self.current.repair.take_early(self.locks.raft()) {
                    self.handle_message(cx, &early);
                }
            }
        }

        self.handle_changes(cx);
        Ok(())
    }

    /// Passes a Raft message to the replica, and updates the timers that depend on it.
    fn handle_message(&mut self, cx: &mut Context<'_>, envelope: &Envelope) {
        let view = view!(self, cx);
        if conflict::is_outranked(view, envelope) {
            return;
        }
        if !plausible::is_plausible_message(view, envelope) {
            cx.stats.drop(DropReason::ImplausibleNumber);
            return;
        }

        // A seat that has yielded to a better candidate must not count its own pre-votes.
        let stance = self.failover.stance(view, envelope);
        if stance == Stance::Yields && matches!(envelope.message, Message::PreVoteReply { .. }) {
            return;
        }

        // The replica has no election timers, so tell it whether it is free to vote.
        let fresh = match &self.current.phase {
            Phase::Searching(search) if envelope.message == Message::BootstrapRequest => {
                search.would_vote_for(view, envelope.from)
            }
            _ => false,
        };
        let observed = Observations {
            fresh,
            leader_contact: stance.defends_leader(view),
        };

        let term_before = view.raft.term();
        let mut actions = self.calls.spare_actions();
        self.locks.receive(cx.now, envelope, observed, &mut actions);

        match stance {
            Stance::GoesFirst => self.failover.expedite_election(cx.now),
            Stance::Supports => {
                // What remains of a short timeout would run out before the votes arrive.
                let granted_pre_vote = self.failover.on_replies(&actions.sends);
                if granted_pre_vote || self.locks.raft().term() > term_before {
                    self.restart_election_timer(cx);
                }
            }
            Stance::Ordinary | Stance::Yields => {}
        }

        self.track_received(cx, envelope, term_before);
        self.track_replies(cx, envelope, &actions.sends);
        self.send_echoes(cx, envelope, &actions.sends);
        self.apply(cx, actions);
    }

    /// Records what a message says about its sender, after the replica has processed it.
    fn track_received(&mut self, cx: &Context<'_>, envelope: &Envelope, term_before: Term) {
        let raft = self.locks.raft();
        let is_ours = raft.group() == Some(envelope.group);

        match envelope.message {
            Message::Append { .. } | Message::Snapshot { .. }
                if is_ours && raft.leader() == Some(envelope.from) =>
            {
                self.current.monitor.record_leader_contact(cx.now);
                self.failover.on_leader_contact(envelope.from.node);
                self.has_heartbeat |= repair::carried_span(&envelope.message).is_none();
                self.restart_election_timer(cx);
            }
            Message::AppendReply { term, .. } | Message::SnapshotReply { term, .. }
                if is_ours && term >= term_before =>
            {
                self.on_follower_reply(cx, envelope);
            }
            Message::BootstrapVote { .. } => {
                if let Phase::Searching(search) = &mut self.current.phase {
                    self.wakeup.is_due |= search.on_vote_received(cx.now, raft, envelope.from);
                }
            }
            _ => {}
        }
    }

    /// Reacts to the replica's replies to `envelope`: records its votes, and keeps a message that came early.
    fn track_replies(&mut self, cx: &mut Context<'_>, envelope: &Envelope, replies: &[Envelope]) {
        for sent in replies {
            match (&sent.message, &mut self.current.phase) {
                (Message::BootstrapVote { .. }, Phase::Searching(search)) => {
                    search.on_vote_sent(cx.now, sent.to);

                    // Otherwise it would stand as soon as the vote expires, and split the votes again.
                    self.restart_election_timer(cx);
                }
                (Message::Vote { granted: true, .. }, _) => self.restart_election_timer(cx),
                (reply, _) => self
                    .current
                    .repair
                    .keep_if_early(cx, self.locks.raft(), envelope, reply),
            }
        }
    }

    fn on_follower_reply(&mut self, cx: &Context<'_>, reply: &Envelope) {
        self.current.repair.on_reply(cx.now, &mut self.locks, reply);

        if let Phase::Leading(leader) = &mut self.current.phase {
            if let Some(began) = leader.on_reply(view!(self, cx), reply.from) {
                self.current.monitor.record_quorum(began);
            }

            // A seat change or a handover should not have to wait for the next heartbeat.
            self.wakeup.is_due |=
                leader.awaits_seat_change() || self.leaving.is_some() || self.witness.is_failing();
        }
    }

    /// Runs one step on the replica, and applies the resulting actions.
    fn drive<T>(
        &mut self,
        cx: &mut Context<'_>,
        step: impl FnOnce(&mut Replica, &mut Vec<Envelope>) -> T,
    ) -> T {
        let mut actions = self.calls.spare_actions();
        let result = self.locks.drive(cx.now, &mut actions, step);
        self.apply(cx, actions);
        result
    }

    /// Reacts to whatever has changed in the replica since the last call.
    ///
    /// Parts that belong to a group or a phase that has ended are replaced as a whole.
    fn handle_changes(&mut self, cx: &mut Context<'_>) {
        let state = ReplicaState::of(view!(self, cx));
        let before = core::mem::replace(&mut self.current.replica, state);

        if state.group != before.group {
            self.on_group_changed(cx, state.group);
        }

        if !state.has_phase_of(&before) {
            self.current.phase = Phase::begin(view!(self, cx));
            self.current.repair = Repair::default();
            self.calls.backlog = Backlog::default();

            // An elected leader has to read the record first. A group's creator has only just written it.
            if state.leads && state.group == before.group {
                self.witness.on_elected(cx.now);
            }
        }

        if state.committed {
            self.current.monitor.record_commit();
        }

        // Calls that the leader has dropped or refused so far can now succeed.
        if state.accepts_more_than(&before) {
            self.calls.client.resend(cx.now);
        }

        if state.fresh
            && !before.fresh
            && let Phase::Searching(search) = &mut self.current.phase
        {
            search.on_fresh();
            self.restart_election_timer(cx);
        }

        self.reports.report_changes(cx, view!(self, cx), &before);
        if state.is_news_after(&before) {
            self.gossip.announcer.announce_news(cx.now);
        }
        self.wakeup.is_due |= state != before;
    }

    /// Resets the state that belongs to one group, or to the time between two groups.
    fn on_group_changed(&mut self, cx: &Context<'_>, group: Option<GroupId>) {
        self.current.monitor = if group.is_some() {
            let timeout = election_timeout(&mut self.rng, cx.config.tuning.election_timeout);
            Monitor::of_group(cx.now, timeout)
        } else {
            Monitor::without_group(cx.now)
        };

        self.current.founding = Founding::new(cx.config.locks.mode());
        self.witness.follow_versions(view!(self, cx));
        self.restart_election_timer(cx);
    }

    fn restart_election_timer(&mut self, cx: &Context<'_>) {
        self.failover
            .restart_election_timer(view!(self, cx), &mut self.rng);
    }

    /// Updates the time of the next `handle_timeout`.
    fn rearm(&mut self, cx: &Context<'_>) {
        let now = cx.now;
        let view = view!(self, cx);

        let phase_at = match &self.current.phase {
            Phase::Searching(search) => search.poll_timeout(view, self.failover.election_at()),
            Phase::Following if view.raft.is_seated() => Some(self.failover.election_at()),
            Phase::Following => None,
            Phase::Leading(leader) => Some(leader.poll_timeout()),
        };
        let opens_at = if self.current.replica.is_open {
            None
        } else {
            view.raft.opens_at()
        };

        // These deadlines remain set after they have passed if something else prevents a new group. Skip the
        // ones that were already handled, or the timer would spin.
        let takeover_wait_ends_at = if view.is_served() {
            None
        } else {
            self.witness.wait_ends_at(view)
        };
        let replace_group_at = [self.current.founding.poll_timeout(), takeover_wait_ends_at]
            .into_iter()
            .flatten()
            .filter(|&at| at > self.wakeup.handled_at)
            .min();

        let deadlines = [
            phase_at,
            opens_at.map(|at| at.max(now)),
            self.current.monitor.poll_timeout(),
            self.failover.poll_timeout(),
            replace_group_at,
            self.witness.poll_timeout(view, self.situation()),
            self.leases_timeout(now),
            self.current.repair.poll_timeout().map(|at| at.max(now)),
            self.leaving.as_ref().and_then(Leaving::poll_timeout),
        ];

        // The announcement timer is always running, so there is always a next wake-up.
        let is_due = self.wakeup.is_due || view.raft.has_unsent();
        let latest = if is_due {
            now
        } else {
            self.gossip.announcer.poll_timeout()
        };
        self.wakeup.duties_at = deadlines.into_iter().flatten().fold(latest, Instant::min);

        let has_traffic = self.locks.has_batch() || self.has_backlog_due();
        let traffic = [has_traffic.then_some(now), self.calls.client.poll_timeout()];
        self.wakeup.at = traffic
            .into_iter()
            .flatten()
            .fold(self.wakeup.duties_at, Instant::min);
    }

    /// Returns when to call `handle_timeout` next.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        Some(self.wakeup.at)
    }

    /// Returns whether a Raft heartbeat was sent or answered since the last call.
    pub(crate) fn take_heartbeat(&mut self) -> bool {
        core::mem::take(&mut self.has_heartbeat)
    }

    pub(crate) const fn locks(&self) -> &Service {
        &self.locks
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn abandoned_locks(&self) -> Option<&Service> {
        self.abandoned.as_deref()
    }

    /// Returns whether this node has recently heard of a leader that can take its calls.
    pub(crate) fn is_served(&self, now: Instant, config: &Config) -> bool {
        view!(self, now, config).is_served()
    }

    /// Returns whether the seeds' latest answers are holding up a new group.
    pub(crate) fn awaits_seeds(&self, now: Instant, config: &Config) -> bool {
        census::awaits_seeds(view!(self, now, config))
    }

    /// Returns whether a voter has fully joined its cluster. See
    /// [`Node::is_settled`](crate::Node::is_settled).
    pub(crate) fn is_settled(&self) -> bool {
        let raft = self.locks.raft();
        match self.current.founding {
            Founding::Witness { .. } => self.witness.has_joined() || !raft.is_eligible(),
            _ => status::is_settled(raft, &self.gossip.peers),
        }
    }

    /// Returns the consensus status. `describe` formats a member's name and address.
    pub(crate) fn status(
        &self,
        now: Instant,
        config: &Config,
        describe: impl Fn(NodeId) -> String,
    ) -> ConsensusStatus {
        let is_bootstrap_candidate =
            matches!(&self.current.phase, Phase::Searching(search) if search.is_candidate());
        let sources = Sources {
            leader: self.current.phase.leader(),
            as_leader: self.own_sighting(now, config),
            is_bootstrap_candidate,
            client: &self.calls.client,
            witness: &self.witness,
            reports: &self.reports,
        };
        status::status(view!(self, now, config), &sources, describe)
    }

    pub(crate) fn usage(&self, config: &Config, usage: &mut Usage) {
        self.gossip.usage(config, usage);
        self.calls.usage(usage);
        self.current.repair.usage(usage);

        let max_voters = usize::from(crate::config::MAX_CLUSTER_SIZE);
        usage.row(
            "ended processes",
            self.current.monitor.departed_count(),
            max_voters,
        );

        // Former seats are only pruned with the next announcement, so allow for a second set of seats.
        let followers = self.current.phase.leader().map_or(0, Leader::follower_count);
        usage.row("followers", followers, max_voters * 2 + leader::MAX_LEARNERS);
        status::log_usage(&self.locks, usage);
    }
}
