//! Decides when a node acts in its group: when it bootstraps, campaigns, changes seats, abandons and leaves.
//!
//! No code here can make two groups commit entries side by side: the replica itself refuses each unsafe step.

mod announce;
mod bootstrap;
mod conflict;
mod flight;
mod leading;
mod leaving;
mod locks;
mod orphan;
mod plausible;
mod relay;
mod repair;
mod reports;
mod runs;
mod succession;
mod surplus;
#[cfg(test)]
mod testing;
mod view;

use crate::base::{
    BootstrapRefusal, Config, DropReason, Duration, GroupId, IdMap, Instant, NodeId, ReplicaId,
    Role as Eligibility, Settings, WallTime, earliest,
};
use crate::crypto::{Rng, Stream};
use crate::event::{AbandonReason, Event, LeaveReason};
use crate::locks::{Actions, Client, DepartedOwners, LockLimits, Service, is_readable};
use crate::outbox::{BadFrame, Context};
use crate::raft::{Envelope, Gate, Hints, Message, Replica, Role, Rules, Seats, codec};
use crate::wire::{Wire as _, kind};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use announce::{Announcement, Sightings};
use bootstrap::Candidacy;
use leading::LeaderTimes;
use leaving::Leaving;
use surplus::Surplus;

/// State of discovery, sessions and membership that consensus depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClusterView {
    /// Whether all seeds were tried, and the peers that answered were asked for their members.
    pub(crate) ready: bool,
    /// Number of voters present, including this node.
    pub(crate) voters: usize,
    /// A voter of this cluster that is in quarantine, if there is one.
    pub(crate) quarantined: Option<NodeId>,
    /// Whether the leader named by [`Group::followed_leader`] is a member; `true` if there is none.
    pub(crate) leader_present: bool,
}

/// A peer with an open session or a recent announcement.
#[derive(Debug, Default)]
struct Peer {
    voter: bool,
    open: bool,
    /// Its last announcement and when that arrived.
    announcement: Option<(Instant, Announcement)>,
    /// Whether its wall clock is far from this node's.
    skewed: bool,
    /// When this node last sent it an announcement.
    announced_at: Instant,
}

/// State of the replica at the last call of `handle_changes`, which reacts to changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ReplicaState {
    group: Option<GroupId>,
    term: u64,
    leader: Option<ReplicaId>,
    leads: bool,
    committed: bool,
    gate: Gate,
    fresh: bool,
    seated: bool,
}

/// One node's part in its group: the lock service, the lock client, and the timers around them.
#[derive(Debug)]
pub(crate) struct Group {
    locks: Service,
    rng: Rng,
    started: Instant,
    cluster: ClusterView,
    peers: IdMap<NodeId, Peer>,
    /// The other members, and the voters among them.
    members: BTreeSet<NodeId>,
    voters: BTreeSet<NodeId>,
    /// Processes with a seat that left or were replaced.
    departed_seats: BTreeSet<NodeId>,
    sightings: Sightings,
    /// Those that this node passes on.
    first_hand: Sightings,
    last_state: ReplicaState,
    /// The decided seats at the last call of `handle_changes`.
    last_seats: Option<Seats>,
    announce_at: Instant,
    /// Whether the next announcement reports a change.
    has_news: bool,
    /// Whether a heartbeat of Raft was just sent or answered.
    has_heartbeat: bool,
    /// Start of the next announcement in the list of peers without a seat.
    next_recipient: usize,
    /// When this replica campaigns, or becomes a bootstrap candidate.
    election_at: Instant,
    /// When the last message of the leader arrived.
    leader_contact: Option<Instant>,
    /// Whether a wait for the next `Open` began in the last `handle_timeout`.
    wait_began: bool,
    /// The last bootstrap candidate that this replica voted for, and when.
    bootstrap_vote: Option<(ReplicaId, Instant)>,
    candidacy: Option<Candidacy>,
    /// Whether its last candidacy failed for lack of votes. Other nodes then get the next chance.
    was_candidate: bool,
    reported_refusal: Option<BootstrapRefusal>,
    surplus: Surplus,
    leader_times: Option<LeaderTimes>,
    /// When the `Bootstrap` entry of the group has to be committed.
    bootstrap_deadline: Option<Instant>,
    /// Extension of that deadline. It begins when the node notices that the deadline has passed.
    bootstrap_extension: Option<Duration>,
    /// When the group last had a leader with a quorum, as far as this node can tell. At first, when it was joined.
    last_quorum: Instant,
    /// Since when the group is lost and enough voters are ready for a new one.
    replaceable_since: Option<Instant>,
    other_groups: conflict::OtherGroups,
    leaving: Option<Leaving>,
    client: Client,
    routes: relay::Routes,
    repair: repair::Repair,
    departed_owners: DepartedOwners,
    /// Whether `handle_timeout` has to run at once, because a change may have made further steps due.
    wake_now: bool,
    wake: Option<Instant>,
}

impl Group {
    pub(crate) fn new(me: NodeId, config: &Config, seed: &[u8; 32], now: Instant, wall: WallTime) -> Self {
        let settings = Settings::of(config);
        let (rules, limits) = (Rules::new(&settings), LockLimits::new(&settings, config));
        let raft = Replica::new(rules, me, config.role == Eligibility::Voter);
        let mut client = Client::default();
        client.apply_settings(limits.max_ttl, limits.drift_permille, rules.is_best_effort());
        client.set_room_for_runs(limits.room_for_runs());
        let mut group = Self {
            locks: Service::new(raft, limits, now, wall),
            rng: Rng::new(seed, Stream::Consensus),
            started: now,
            cluster: ClusterView {
                ready: false,
                voters: 0,
                quarantined: None,
                leader_present: true,
            },
            peers: IdMap::default(),
            members: BTreeSet::new(),
            voters: BTreeSet::new(),
            departed_seats: BTreeSet::new(),
            sightings: Sightings::default(),
            first_hand: Sightings::default(),
            last_state: ReplicaState::default(),
            last_seats: None,
            announce_at: now,
            has_news: false,
            has_heartbeat: false,
            next_recipient: 0,
            election_at: now,
            leader_contact: None,
            wait_began: false,
            bootstrap_vote: None,
            candidacy: None,
            was_candidate: false,
            reported_refusal: None,
            surplus: Surplus::None,
            leader_times: None,
            bootstrap_deadline: None,
            bootstrap_extension: None,
            last_quorum: now,
            replaceable_since: None,
            other_groups: conflict::OtherGroups::default(),
            leaving: None,
            client,
            routes: relay::Routes::default(),
            repair: repair::Repair::default(),
            departed_owners: DepartedOwners::default(),
            wake_now: false,
            wake: None,
        };
        group.update_pristine(config);
        group.rearm(now, config);
        group
    }

    /// Applies the cluster's settings, which an observer takes over from its peers. They may forbid it to use locks.
    pub(crate) fn apply_settings(&mut self, cx: &mut Context<'_>, settings: &Settings) {
        let (now, rules, limits) = (cx.now, Rules::new(settings), LockLimits::new(settings, cx.config));
        self.client
            .apply_settings(limits.max_ttl, limits.drift_permille, rules.is_best_effort());
        self.locks.set_limits(limits);
        self.drive(cx, |raft, _| raft.set_rules(rules));
        if !self.may_use_locks(self.locks.raft().id().node) {
            self.with_client(cx, |client, actions| client.deny_access(now, actions));
        }
    }

    /// Handles the opening of a session with a peer.
    pub(crate) fn peer_up(&mut self, cx: &mut Context<'_>, id: NodeId, role: Eligibility) {
        let peer = self.peers.get_or_insert_with(id, Peer::default);
        peer.open = true;
        peer.voter = role == Eligibility::Voter;
        // The peer may be waiting only for the news that there is a group.
        self.announce_to(cx, [id]);
    }

    /// Handles the end of the last session with a peer.
    pub(crate) fn peer_down(&mut self, cx: &mut Context<'_>, id: NodeId) {
        self.departed_owners.session_ended(cx.now, &self.locks, id);
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.open = false;
            if peer.announcement.is_none() {
                self.peers.remove(&id);
            }
            self.wake_now = true;
        }
    }

    /// Handles the departure of a member.
    pub(crate) fn member_left(&mut self, cx: &mut Context<'_>, id: NodeId, reason: LeaveReason) {
        self.members.remove(&id);
        self.voters.remove(&id);
        self.departed_owners
            .insert(cx.now, &self.locks, id, reason == LeaveReason::Left);
        if !reason.is_final() {
            return;
        }
        let seats = self.locks.raft().seats();
        if seats.is_some_and(|seats| seats.iter().any(|seat| seat.node == id)) {
            self.departed_seats.insert(id);
        }
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.announcement = None;
        }
        self.wake_now = true;
    }

    /// Handles a member that joins or returns. A process that counted as replaced may only have changed its address.
    pub(crate) fn member_joined(&mut self, id: NodeId, role: Eligibility) {
        self.members.insert(id);
        self.voters.extend((role == Eligibility::Voter).then_some(id));
        self.departed_seats.remove(&id);
        self.departed_owners.remove(id);
    }

    /// Updates the view of the cluster, and the time of the next `handle_timeout`. The node calls this once after each
    /// input, however many frames it had.
    pub(crate) fn set_view(&mut self, cx: &mut Context<'_>, cluster: ClusterView) {
        self.wake_now |= core::mem::replace(&mut self.cluster, cluster) != cluster;
        self.update_surplus(cx);
        self.rearm(cx.now, cx.config);
    }

    /// Handles an announcement or a message of Raft, from a peer with an open session.
    pub(crate) fn handle_frame(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        kind: u8,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        if kind == kind::ANNOUNCEMENT {
            let announcement = Announcement::read(from, body).ok_or(BadFrame)?;
            self.on_announcement(cx, announcement);
        } else if kind == kind::KEPT {
            self.on_kept(cx.now, from, u64::decode(body).ok_or(BadFrame)?);
        } else {
            let envelope = codec::read_envelope(from, self.locks.raft().id().node, kind, body);
            let envelope = envelope
                .filter(|envelope| is_readable(&envelope.message))
                .ok_or(BadFrame)?;
            // SAFETY (observers): observers hold no seat, and their messages do not count.
            if self.is_voter(from) {
                self.handle_message(cx, &envelope);
                while let Some(early) = self.take_early() {
                    self.handle_message(cx, &early);
                }
            }
        }
        self.handle_changes(cx);
        Ok(())
    }

    fn is_voter(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.voter)
    }

    fn handle_message(&mut self, cx: &mut Context<'_>, envelope: &Envelope) {
        let now = cx.now;
        if self.is_outranked(now, cx.config, envelope) {
            return;
        }
        if !self.is_plausible(now, cx.config, envelope) {
            return cx.stats.drop(DropReason::ImplausibleNumber);
        }
        let bootstrap = envelope.message == Message::BootstrapRequest;
        let hints = Hints {
            fresh: bootstrap && self.would_vote_for(cx, envelope.from),
            leader_contact: self
                .leader_contact
                .is_some_and(|at| now - at < cx.config.tuning.election_timeout),
        };
        let before = self.locks.raft().term();
        let mut actions = Actions::default();
        self.locks.receive(now, envelope, hints, &mut actions);
        if self.locks.raft().group() == Some(envelope.group) {
            match envelope.message {
                Message::Append { .. } | Message::Snapshot { .. }
                    if self.locks.raft().leader() == Some(envelope.from) =>
                {
                    (self.leader_contact, self.last_quorum) = (Some(now), now);
                    self.has_heartbeat |= flight::content(&envelope.message).is_none();
                    self.election_at = now + self.election_timeout(cx.config);
                }
                Message::AppendReply { term, .. } | Message::SnapshotReply { term, .. } if term >= before => {
                    self.record_ack(now, envelope);
                    self.record_reply(now, cx.config, envelope.from);
                    self.wake_now |= self.is_handing_over();
                }
                _ => {}
            }
        }
        for sent in &actions.sends {
            match sent.message {
                Message::BootstrapVote { .. } => {
                    self.candidacy = None;
                    self.bootstrap_vote = Some((sent.to, now));
                }
                Message::Vote { granted: true, .. } => {
                    self.election_at = now + self.election_timeout(cx.config);
                }
                ref reply => self.keep_if_early(cx, envelope, reply),
            }
        }
        if let Message::BootstrapVote { .. } = envelope.message {
            self.record_vote(now, envelope);
        }
        self.apply(cx, actions);
    }

    /// Lets the replica take a step, and applies the actions that follow.
    fn drive<T>(
        &mut self,
        cx: &mut Context<'_>,
        step: impl FnOnce(&mut Replica, &mut Vec<Envelope>) -> T,
    ) -> T {
        let mut actions = Actions::default();
        let result = self.locks.drive(cx.now, &mut actions, step);
        self.apply(cx, actions);
        result
    }

    /// Performs all steps that are due.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        if self.wake.is_none_or(|wake| wake > cx.now) {
            return;
        }
        let now = cx.now;
        self.wake_now = false;
        // **SAFETY (grace)** The clock reading of the call that created the entry may be much older than the entry.
        // The reading for this call is newer, so the wait counts from here.
        if core::mem::take(&mut self.wait_began) {
            self.drive(cx, |raft, _| raft.wait_from(now));
        }
        self.sightings.expire(cx.now, cx.config);
        self.first_hand.expire(cx.now, cx.config);
        self.other_groups
            .retain(|&group, _| self.sightings.get(group).is_some());
        if self.locks.raft().rules().is_best_effort() {
            self.merge_groups(cx);
        }
        self.repair_due(cx);
        match self.locks.raft().role() {
            None => self.bootstrap(cx),
            Some(Role::Leader(_)) => self.lead(cx),
            Some(_) => self.follow(cx),
        }
        if !self.locks.raft().rules().is_best_effort() {
            self.resolve_conflicts(cx);
            self.abandon_if_lost(cx);
        }
        self.client_due(cx);
        self.leases_due(cx);
        self.leave_due(cx);
        // All entries and commits of this pass share their messages.
        self.drive(cx, Replica::flush);
        self.handle_changes(cx);
        if self.announce_at <= cx.now {
            self.prune_departed();
            self.expire_announcements(cx.now, cx.config);
            self.announce(cx);
        }
    }

    /// Campaigns if the leader is silent. In a best-effort group, takes over from a departed leader instead.
    fn follow(&mut self, cx: &mut Context<'_>) {
        if self.bootstrap_failed(cx.now) {
            return self.abandon(cx, AbandonReason::NotBootstrapped);
        }
        if self.locks.raft().rules().is_best_effort() {
            return self.take_over(cx);
        }
        if self.election_at > cx.now {
            return;
        }
        let now = cx.now;
        self.election_at = now + self.election_timeout(cx.config);
        self.drive(cx, |raft, out| raft.pre_campaign(now, out));
    }

    /// Returns whether the `Bootstrap` entry was not committed in time. The second half of that time begins when the
    /// node notices the end of the first half. So a process that was paused can still handle the messages that
    /// arrived meanwhile.
    fn bootstrap_failed(&mut self, now: Instant) -> bool {
        if self.bootstrap_deadline.is_none_or(|deadline| deadline > now) {
            return false;
        }
        let extension = self.bootstrap_extension.take();
        self.bootstrap_deadline =
            extension.map_or(self.bootstrap_deadline, |extension| Some(now + extension));
        extension.is_none()
    }

    /// Abandons the group and continues with an empty log. The holders of its locks have to stop.
    fn abandon(&mut self, cx: &mut Context<'_>, reason: AbandonReason) {
        let Some(group) = self.locks.raft().group() else {
            return;
        };
        // In a best-effort group, the local leases move to the next group.
        if !self.locks.raft().rules().is_best_effort() {
            self.stop_holders(cx, reason);
        }
        self.client.keep_runs(&self.locks.known_runs());
        cx.events.push_back(Event::GroupAbandoned { group, reason });
        cx.stats.groups_abandoned += 1;
        self.drive(cx, |raft, _| raft.abandon());
        self.bootstrap_vote = None;
        self.election_at = cx.now + self.election_timeout(cx.config);
        self.handle_changes(cx);
    }

    /// Reacts to changes of the replica since the last call: emits events, sets timers and announces the new state.
    fn handle_changes(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        let state = ReplicaState {
            group: self.locks.raft().group(),
            term: self.locks.raft().term(),
            leader: self.locks.raft().leader(),
            leads: self.locks.raft().leadership().is_some(),
            committed: self.locks.raft().commit() > 0,
            gate: self.locks.raft().gate(),
            fresh: self.is_fresh(now, cx.config),
            seated: self.locks.raft().is_seated(),
        };
        let before = core::mem::replace(&mut self.last_state, state);
        if before.group != state.group {
            self.last_quorum = now;
            self.departed_seats.clear();
            self.candidacy = None;
            self.leader_contact = None;
            self.replaceable_since = None;
            self.other_groups = conflict::OtherGroups::default();
            self.bootstrap_extension = state.group.map(|_| self.election_timeout(cx.config));
            self.bootstrap_deadline = self.bootstrap_extension.map(|extension| now + extension);
            self.election_at = now + self.election_timeout(cx.config);
        }
        if (before.group, before.term, before.leads) != (state.group, state.term, state.leads) {
            self.repair = repair::Repair::default();
        }
        if state.committed {
            self.bootstrap_deadline = None;
        }
        if state.fresh && !before.fresh {
            self.was_candidate = false;
            self.election_at = now + self.election_timeout(cx.config);
        }
        if state.leads && (!before.leads || before.term != state.term || before.group != state.group) {
            self.begin_leadership(now, cx.config);
        } else if !state.leads {
            self.leader_times = None;
        }
        if (before.leader, before.term) != (state.leader, state.term) && before.leader != state.leader {
            cx.events.push_back(Event::LeaderChanged {
                leader: state.leader.map(|leader| leader.node),
                term: state.term,
                reason: state.leader.is_none().then(|| self.leader_lost_reason(&before)),
            });
        }
        self.report_seats(cx, before.group == state.group);
        let announced =
            |state: &ReplicaState| (state.group, state.leads, state.committed, state.gate, state.fresh);
        if announced(&before) != announced(&state) {
            // Other nodes may be waiting for this change, so it is announced at once.
            self.announce_news(now);
        }
        if before != state {
            self.wake_now = true;
        }
    }

    /// Drops the records of nodes that left the group.
    fn prune_departed(&mut self) {
        let Some(seats) = self.locks.raft().seats() else {
            return;
        };
        self.departed_seats
            .retain(|&id| seats.iter().any(|seat| seat.node == id));
        if let (Some(leader_times), Some(leadership)) =
            (&mut self.leader_times, self.locks.raft().leadership())
        {
            leader_times.prune_departed(leadership);
        }
    }

    /// Draws an election timeout, one to two times the configured one.
    fn election_timeout(&mut self, config: &Config) -> Duration {
        let base = config.tuning.election_timeout;
        base + Duration::from_nanos(self.rng.below(base.as_nanos() as u64))
    }

    /// Updates the time of the next `handle_timeout`.
    fn rearm(&mut self, now: Instant, config: &Config) {
        let wake_now = self.wake_now || self.locks.raft().has_unsent();
        let mut wake = Some(if wake_now { now } else { self.announce_at });
        wake = earliest(wake, self.bootstrap_deadline);
        wake = earliest(wake, self.client.poll_timeout());
        wake = earliest(wake, self.leases_timeout());
        wake = earliest(wake, self.repair.poll_timeout().map(|at| at.max(now)));
        wake = earliest(wake, self.departed_owners.poll_timeout(&self.locks));
        if self.last_state.gate != Gate::Open {
            wake = earliest(wake, self.locks.raft().opens_at().map(|at| at.max(now)));
        }
        wake = earliest(wake, self.leaving.as_ref().map(Leaving::next_timeout));
        let role = match self.locks.raft().role() {
            None => self.bootstrap_timeout(now, config),
            Some(Role::Leader(_)) => self
                .leader_times
                .as_ref()
                .map(|leader_times| leader_times.heartbeat_at),
            // Best-effort groups have no elections.
            Some(_) if self.locks.raft().rules().is_best_effort() => None,
            Some(_) => self.locks.raft().is_seated().then_some(self.election_at),
        };
        self.wake = earliest(wake, role);
    }

    /// Returns when to call `handle_timeout` next.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.wake
    }

    /// Returns whether a heartbeat of Raft was sent or answered since the last call.
    pub(crate) fn take_heartbeat(&mut self) -> bool {
        core::mem::take(&mut self.has_heartbeat)
    }

    pub(crate) const fn locks(&self) -> &Service {
        &self.locks
    }

    /// Returns the last announcement of a peer, unless it is older than `heartbeat_timeout`.
    fn announcement_of(&self, now: Instant, config: &Config, id: NodeId) -> Option<&Announcement> {
        let (at, announcement) = self.peers.get(&id)?.announcement.as_ref()?;
        (now - *at < config.tuning.heartbeat_timeout).then_some(announcement)
    }

    /// Returns the last announcement of each voter, unless it is older than `heartbeat_timeout`.
    fn voter_announcements<'a>(
        &'a self,
        now: Instant,
        config: &'a Config,
    ) -> impl Iterator<Item = (&'a Peer, &'a Announcement)> {
        self.peers
            .values()
            .filter(|peer| peer.voter)
            .filter_map(move |peer| {
                let (at, announcement) = peer.announcement.as_ref()?;
                (now - *at < config.tuning.heartbeat_timeout).then_some((peer, announcement))
            })
    }
}
