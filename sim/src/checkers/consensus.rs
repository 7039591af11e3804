//! Rules for groups: one leader per term, matching logs, permanent commits, and no two groups that commit or grant at
//! the same time.
//!
//! After each input, the replica of the process is compared with its earlier state. The ledger of a group has all
//! rules that need only the replicas of that group. This module has the rules between groups, and those that need the
//! true state of clocks and processes.

pub(super) mod between;
mod creation;
mod learners;
pub(super) mod ledger;
#[cfg(test)]
pub(super) mod tests;
mod view;
mod votes;

use super::clocks::Clocks;
use super::slot;
use super::truth;
use crate::checkers::Rule;
use crate::coverage::{Situation, Tally};
use crate::observe::{Observer, SimEvent};
use crate::world::{NodeIndex, Process, World};
use learners::Learners;
use ledger::{Ledger, Moment, RareEvent, ReplicaDiff};
use quorate_core::locks::Service;
use quorate_core::raft::{Position, Replica, Term};
use quorate_core::{
    AbandonReason, BootstrapRefusal, ClusterEvent, Config, Duration, Event, GroupId, Instant, LockMode,
    NodeId, RaftId, Role,
};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::rc::Rc;
use view::{ReplicaSummary, View};

/// Time after a disturbance until each process knows its leader, and has repeated its open calls.
const RECOVERY: Duration = Duration::from_secs(3);

/// Last observed state of the replica of one process.
#[derive(Debug)]
struct ObservedReplica {
    summary: ReplicaSummary,
    /// Quorum rounds in progress and when each began. Recorded only for a leader, and only while there are several
    /// groups.
    rounds: VecDeque<(u64, Instant)>,
    newest_round: Option<u64>,
    /// Voters in quarantine, and whether there was a reason not to bootstrap a group before this input.
    quarantined: BTreeSet<NodeId>,
    must_not_bootstrap: bool,
    /// Number of other voters in its member list.
    listed_voters: usize,
    /// While it leads: the learners that could get a seat.
    learners: Learners,
    /// The last term in which it campaigned, and the end of its log at that time.
    campaign: (Term, Position),
}

impl ObservedReplica {
    fn new(summary: ReplicaSummary) -> Self {
        Self {
            summary,
            rounds: VecDeque::new(),
            newest_round: None,
            quarantined: BTreeSet::new(),
            must_not_bootstrap: false,
            listed_voters: 0,
            learners: Learners::default(),
            campaign: (0, Position::default()),
        }
    }

    /// Returns whether the process sees too many voters, or a voter with other settings.
    fn has_objection(&self, config: &Config) -> bool {
        let voters = self.listed_voters + usize::from(config.role == Role::Eligible);
        (1..voters).contains(&config.locks.fixed_voters()) || !self.quarantined.is_empty()
    }
}

/// Checks the replicas of all processes.
#[derive(Debug)]
pub(super) struct Consensus {
    truth: truth::Shared,
    tally: Tally,
    observed: Vec<Option<ObservedReplica>>,
    groups: BTreeMap<GroupId, Ledger>,
    clocks: Clocks,
    /// Whether there were ever more voters alive than allowed, more than one best-effort group, or a deleted record
    /// and different values of `max_ttl`. From then on, only the rules inside each group apply.
    broken: bool,
    /// The setting for locks of the members.
    mode: LockMode,
    /// The longest grace of all members so far.
    longest_grace: Duration,
    /// Whether the record of the witness was ever deleted.
    was_deleted: bool,
    /// Requests that lost their places in a queue although their owners could reach the leader.
    pub(super) dropped: Vec<(NodeIndex, u64)>,
}

/// Shared with the checker of locks, which reads the groups.
pub(super) type Shared = Rc<RefCell<Consensus>>;

impl Observer for Shared {
    fn name(&self) -> &'static str {
        "consensus"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        self.borrow_mut().observe(world, sim_event)
    }
}

impl Consensus {
    pub(super) const fn groups(&self) -> &BTreeMap<GroupId, Ledger> {
        &self.groups
    }

    /// Returns an upper bound for each lease of a group. Without fixed seats, `max_ttl` can rise while the group lives.
    pub(super) fn longest_lease(&self, ledger: &Ledger) -> Duration {
        match ledger.rules.is_fixed() {
            true => ledger.rules.grace,
            false => ledger.rules.grace.max(self.longest_grace),
        }
    }

    pub(super) const fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// Returns whether only the rules inside each group still apply.
    pub(super) const fn is_broken(&self) -> bool {
        self.broken
    }

    /// Returns whether there was ever more than one best-effort group.
    pub(super) const fn is_split(&self) -> bool {
        self.broken && matches!(self.mode, LockMode::BestEffort)
    }

    /// Adds a group whose bootstrap was not observed.
    #[cfg(test)]
    pub(super) fn add(&mut self, ledger: Ledger) {
        self.groups.insert(ledger.group, ledger);
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Settled { node } => self.check_replica(world, node),
            SimEvent::Started { node, config } => {
                self.on_started(world, node, config);
                Ok(())
            }
            SimEvent::Stopped { node } => {
                self.on_stopped(world, node);
                Ok(())
            }
            SimEvent::Event { node, event } => self.on_event(world, node, event),
            SimEvent::FaultBegan { number, kind } => {
                self.clocks.record_begin(world.now(), number, kind);
                Ok(())
            }
            SimEvent::RecordDeleted => {
                let mut members = world
                    .processes()
                    .map(|(_, process)| process)
                    .filter(|process| process.member);
                let first = members.next().map(|process| process.config.max_ttl);
                self.broken |= members.any(|process| Some(process.config.max_ttl) != first);
                self.was_deleted = true;
                Ok(())
            }
            SimEvent::FaultEnded { number } => {
                self.clocks.record_end(world.now(), number);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn new(truth: truth::Shared, tally: Tally) -> Self {
        Self {
            truth,
            tally,
            observed: Vec::new(),
            groups: BTreeMap::new(),
            clocks: Clocks::default(),
            broken: false,
            mode: LockMode::Off,
            longest_grace: Duration::ZERO,
            was_deleted: false,
            dropped: Vec::new(),
        }
    }

    fn on_started(&mut self, world: &World, node: NodeIndex, config: &Config) {
        if node == NodeIndex(0) {
            self.clocks.set_bound(config.drift_permille);
        }
        // The first process that starts may be a stranger.
        if world.process(node).member {
            self.mode = config.locks.mode();
            self.longest_grace = self.longest_grace.max(creation::grace(config));
            // The first record after a deletion has to cover the leases from before.
            let is_longer =
                |(_, other): (NodeIndex, &Process)| other.member && other.config.max_ttl > config.max_ttl;
            self.broken |= self.was_deleted && world.processes().any(is_longer);
        }
        let votes = |process: &Process| process.member && process.config.role == Role::Eligible;
        let alive = world
            .processes()
            .map(|(_, process)| process)
            .filter(|process| process.ended.is_none() && votes(process));
        let is_surplus = match self.mode {
            LockMode::ClusterSize => alive.count() > config.locks.fixed_voters(),
            LockMode::Voters => alive.filter(|process| process.config.name == config.name).count() > 1,
            _ => false,
        };
        if votes(world.process(node)) && is_surplus && !self.broken {
            self.broken = true;
            self.tally.count(Situation::AssumptionBroken);
        }
        let Some(replica) = world.process(node).node().map(|node| node.replica()) else {
            return;
        };
        *slot(&mut self.observed, node.0) = Some(ObservedReplica::new(ReplicaSummary::of(replica)));
    }

    fn on_stopped(&mut self, world: &World, node: NodeIndex) {
        let id = world.process(node).id;
        let creator_died = self.groups.values().any(|ledger| {
            ledger.group.creator.node == id && !ledger.is_bootstrapped() && ledger.created < world.now()
        });
        if creator_died {
            self.tally.count(Situation::CreatorDied);
        }
    }

    /// Compares the replica of a process with its last observed state.
    fn check_replica(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        let Some(running) = world.process(node).node() else {
            return Ok(());
        };
        let locks = running.locks();
        let replica = locks.raft();
        let Some(observed) = self.observed.get_mut(node.0).and_then(Option::as_mut) else {
            return Ok(());
        };
        let summary = ReplicaSummary::of(replica);
        let before = observed.summary;
        // A leader without followers can commit, answer and abandon its group within one input.
        if summary.raft_id != before.raft_id
            && let Some(abandoned) = running.abandoned_locks()
        {
            self.update(world, node, ReplicaSummary::of(abandoned.raft()), abandoned)?;
        }
        self.update(world, node, summary, locks)?;
        if summary.leads() && self.groups.len() > 1 {
            self.track_rounds(world, node, summary, replica)?;
        }
        if let (Some(leadership), Some(observed)) = (replica.leadership(), &self.observed[node.0]) {
            votes::check_rounds(world, &self.observed, observed, leadership)
                .map_err(|message| format!("{message}; seen at {node}"))?;
        }
        let Some(observed) = self.observed[node.0].as_mut() else {
            return Ok(());
        };
        if let (Some(leadership), Some(seats)) = (replica.leadership(), replica.seats()) {
            observed
                .learners
                .update(leadership, seats, || replica.completed_round());
        }
        observed.must_not_bootstrap = observed.has_objection(&world.process(node).config);
        Ok(())
    }

    /// Records the next state of the replica of a process, and checks it if it has changed.
    fn update(
        &mut self,
        world: &World,
        node: NodeIndex,
        summary: ReplicaSummary,
        locks: &Service,
    ) -> Result<(), String> {
        let observed = self.observed[node.0].as_mut();
        let Some(observed) = observed.filter(|observed| observed.summary != summary) else {
            return Ok(());
        };
        let before = mem::replace(&mut observed.summary, summary);
        let vote_changed = (summary.term, summary.vote) != (before.term, before.vote);
        if vote_changed && summary.vote == Some(summary.raft_id) {
            observed.campaign = (summary.term, summary.last);
        }
        if summary.leads() && !(before.leads() && before.term == summary.term) {
            observed.learners = Learners::default();
            observed.rounds.clear();
            observed.newest_round = None;
        }
        self.check_change(world, node, &before, summary, locks)
            .map_err(|message| format!("{message}; seen at {node}"))
    }

    fn check_change(
        &mut self,
        world: &World,
        node: NodeIndex,
        before: &ReplicaSummary,
        summary: ReplicaSummary,
        locks: &Service,
    ) -> Result<(), String> {
        let process = world.process(node);
        check_raft_id(before, &summary)?;
        votes::check_vote(world, &self.observed, before, &summary)?;
        let Some(view) = View::of(summary, locks) else {
            return Ok(());
        };
        check!(
            ObserversHaveNoLog,
            process.config.role == Role::Eligible,
            "an observer belongs to the group {}",
            view.group
        )?;
        let at = Moment {
            now: world.now(),
            local: world.clock(process.host),
        };
        if !self.groups.contains_key(&view.group) {
            self.create(world, node, before, &view)?;
        }
        let Some(ledger) = self.groups.get_mut(&view.group) else {
            return Ok(());
        };
        let diff = ledger.check_replica(at, before, &view)?;
        if let Some(observed) = &self.observed[node.0] {
            for &raft_id in &diff.filled {
                observed.learners.check_filled(raft_id)?;
            }
        }
        self.follow_up(world, node, view.group, &diff)
    }

    /// Returns the owner of a request that a leader has dropped in `term`, if nothing can have kept its calls from that
    /// leader for `waiter_ttl`. A later leader may commit that entry.
    fn dropped_in_contact(
        &self,
        world: &World,
        leader: NodeIndex,
        term: Term,
        owner: RaftId,
    ) -> Option<NodeIndex> {
        let process = world.process(leader);
        let node = process.node()?;
        let is_owner = |&index: &NodeIndex| {
            let process = world.process(index);
            process.is_live() && process.node().is_some_and(|node| node.replica().id() == owner)
        };
        // The rule holds if the replica that made the request has ended.
        let Some(index) = world.find(owner.node).filter(is_owner) else {
            return Rule::WaiterKeepsItsPlace.apply(None);
        };
        let waiter = world.process(index);
        // After a partition, no datagram is lost until the two dial each other again. The recovery bounds that time.
        let are_members = index == leader
            || (node.member(waiter.id).is_some() && waiter.node()?.member(process.id).is_some());
        let leads = node.replica().leadership().is_some() && node.replica().term() == term;
        let since = world.now() - process.config.waiter_ttl - RECOVERY;
        let is_calm = self.truth.borrow().disturbed_until(world) < since;
        let is_excused = !are_members || !leads || !is_calm;
        (!Rule::WaiterKeepsItsPlace.is_excused(is_excused)).then_some(index)
    }

    /// Handles the effects of a changed replica outside of its group.
    fn follow_up(
        &mut self,
        world: &World,
        node: NodeIndex,
        group: GroupId,
        diff: &ReplicaDiff,
    ) -> Result<(), String> {
        for raft_id in &diff.filled {
            let observer = world
                .find(raft_id.node)
                .is_some_and(|node| world.process(node).config.role == Role::Observer);
            check!(
                ObserversHaveNoSeat,
                !observer,
                "a seat of the group {group} is given to {raft_id}, which is an observer"
            )?;
        }
        for &(term, owner, request) in &diff.dropped_waiters {
            let waiter = self.dropped_in_contact(world, node, term, owner);
            self.dropped.extend(waiter.map(|waiter| (waiter, request)));
        }
        for &rare in &diff.rare_events {
            self.tally.count(match rare {
                RareEvent::Elected => Situation::Elected,
                RareEvent::Opened => Situation::GraceWaited,
                RareEvent::SeatEmptied => Situation::SeatEmptied,
                RareEvent::SeatFilled => Situation::SeatFilled,
                RareEvent::SnapshotInstalled => Situation::SnapshotInstalled,
                RareEvent::Compacted => Situation::LogCompacted,
                RareEvent::Truncated => Situation::LogTruncated,
                RareEvent::LeaseExpired => Situation::LeaseExpired,
                RareEvent::WaiterDropped => Situation::WaiterDropped,
            });
        }
        if let Some(since) = diff.opened_since {
            let within_bound =
                since == Instant::ZERO || self.clocks.within_bound_since(world.process(node).host, since);
            if let Some(ledger) = self.groups.get_mut(&group) {
                ledger.opened_in_time &= within_bound;
            }
        }
        if diff.committed && !self.broken {
            between::check(world, &self.groups, group)?;
        }
        Ok(())
    }

    fn track_rounds(
        &mut self,
        world: &World,
        node: NodeIndex,
        summary: ReplicaSummary,
        replica: &Replica,
    ) -> Result<(), String> {
        let (Some(group), Some(leadership)) = (summary.group, replica.leadership()) else {
            return Ok(());
        };
        let Some(observed) = self.observed[node.0].as_mut() else {
            return Ok(());
        };
        let newest = leadership.round();
        // The start of a round is unknown if it was already in progress at the first look.
        let previous = observed.newest_round.replace(newest);
        if previous.is_some_and(|previous| previous < newest) {
            observed.rounds.push_back((newest, world.now()));
        }
        let completed = replica.completed_round();
        let mut began = None;
        while observed
            .rounds
            .front()
            .is_some_and(|&(round, _)| round <= completed)
        {
            began = observed.rounds.pop_front();
        }
        let (Some((_, began)), Some(ledger)) = (began, self.groups.get_mut(&group)) else {
            return Ok(());
        };
        ledger.newest_round = ledger.newest_round.max(began);
        if self.broken {
            return Ok(());
        }
        between::check(world, &self.groups, group)
    }

    fn on_event(&mut self, world: &World, node: NodeIndex, event: &Event) -> Result<(), String> {
        if matches!(
            event,
            Event::Cluster(ClusterEvent::GroupAbandoned { .. }) | Event::Lock(_)
        ) {
            // Checks the changes of the replica in this input before the event that reports them.
            self.check_replica(world, node)?;
        }
        let (Event::Cluster(event), Some(Some(observed))) = (event, self.observed.get_mut(node.0)) else {
            return Ok(());
        };
        match event {
            ClusterEvent::MemberJoined(member) if member.role == Role::Eligible => {
                observed.listed_voters += 1
            }
            ClusterEvent::MemberLeft { member, .. } if member.role == Role::Eligible => {
                observed.listed_voters = observed.listed_voters.saturating_sub(1);
            }
            ClusterEvent::Quarantined { id, .. } => {
                // An observer can be in no other group, so it does not prevent a bootstrap.
                let is_observer = |other| world.process(other).config.role == Role::Observer;
                if !world.find(*id).is_some_and(is_observer) {
                    observed.quarantined.insert(*id);
                }
            }
            ClusterEvent::QuarantineEnded { id } => _ = observed.quarantined.remove(id),
            ClusterEvent::ConflictDetected { .. } => self.tally.count(Situation::Conflict),
            ClusterEvent::BootstrapRefused { reason } => self.tally.count(match reason {
                BootstrapRefusal::TooManyVoters { .. } => Situation::RefusedForVoters,
                _ => Situation::RefusedForSettings,
            }),
            ClusterEvent::GroupAbandoned { reason, .. } => self.tally.count(match reason {
                AbandonReason::NotBootstrapped => Situation::AbandonedBeforeBootstrap,
                AbandonReason::QuorumLost => Situation::AbandonedForQuorumLoss,
                AbandonReason::Superseded => Situation::AbandonedForNewerGroup,
                _ => Situation::AbandonedForConflict,
            }),
            _ => {}
        }
        Ok(())
    }
}

/// Checks how a replica may change from one input to the next.
///
/// Its generation and its floor never decrease. While the replica stays the same, it keeps its group, its term and
/// commit index never decrease, and it never changes its vote in a term.
fn check_raft_id(before: &ReplicaSummary, summary: &ReplicaSummary) -> Result<(), String> {
    let (old, new) = (before.raft_id, summary.raft_id);
    check!(
        ReplicaIdRises,
        new >= old && new.node == old.node,
        "{old} continues as {new}"
    )?;
    check!(
        TokenFloorRises,
        summary.floor >= before.floor,
        "the token floor of {new} fell from {} to {}",
        before.floor,
        summary.floor
    )?;
    if new != old {
        return Ok(());
    }
    check!(
        ReplicaKeepsItsGroup,
        before.group.is_none() || before.group == summary.group,
        "{}",
        {
            let name = |group: Option<GroupId>| group.map_or("none".to_owned(), |group| group.to_string());
            format!(
                "{old} moved from the group {} to {} without a new replica id",
                name(before.group),
                name(summary.group)
            )
        }
    )?;
    check!(
        TermAndCommitRise,
        summary.term >= before.term && summary.commit >= before.commit,
        "{old} went back from term {} and commit index {} to term {} and commit index {}",
        before.term,
        before.commit,
        summary.term,
        summary.commit
    )?;
    let vote_changed = summary.term == before.term && before.vote.is_some() && summary.vote != before.vote;
    check!(
        OneVotePerTerm,
        !vote_changed,
        "{old} voted for {:?} in term {} and changed its vote to {:?}",
        before.vote,
        summary.term,
        summary.vote
    )
}
