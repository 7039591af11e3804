//! Rules for groups: one leader per term, matching logs, permanent commits, and no two groups that commit or
//! grant at the same time.
//!
//! After each input, a process's replica is compared with its previous state. Rules that involve only the
//! replicas of one group are in that group's ledger. This module has the rules between groups, and those that
//! need the true state of clocks and processes.

pub(super) mod between;
mod creation;
mod learners;
pub(super) mod ledger;
mod surplus;
#[cfg(test)]
pub(super) mod tests;
mod view;
mod votes;

use super::clocks::Clocks;
use super::slot;
use crate::coverage::{Situation, Tally};
use learners::Learners;
use ledger::{Ledger, Moment, RareEvent, ReplicaDiff};
use quorate_core::internal::{GroupId, WitnessRecord};
use quorate_core::locks::Service;
use quorate_core::raft::{Position, Replica, Round, Term};
use quorate_core::{
    AbandonReason, BootstrapRefusal, ClusterEvent, Config, Duration, Event, Instant, LockMode, NodeId, Role,
    WallTime,
};
use quorate_sim::lab::{Observer, SimEvent};
use quorate_sim::{NodeIndex, Process, World};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::rc::Rc;
use view::{ReplicaSummary, View};

/// A quorum round that a leader has started.
#[derive(Clone, Copy, Debug)]
struct PendingRound {
    round: Round,
    began: Instant,
}

/// A replica's most recent bid for leadership.
#[derive(Clone, Copy, Debug, Default)]
struct LastCampaign {
    term: Term,
    /// The end of the candidate's log when it campaigned.
    last: Position,
}

/// The last observed state of one process's replica.
#[derive(Debug)]
struct ObservedReplica {
    summary: ReplicaSummary,
    /// Quorum rounds in progress, oldest first. Tracked only for a leader, and only if there are several
    /// groups.
    rounds: VecDeque<PendingRound>,
    newest_round: Option<Round>,
    /// The voters that the process has quarantined.
    quarantined: BTreeSet<NodeId>,
    /// Whether the process had a reason not to bootstrap a group before the current input.
    must_not_bootstrap: bool,
    /// Number of other voters in its member list.
    listed_voters: usize,
    /// The learners that could get a seat, while this replica leads.
    learners: Learners,
    campaign: LastCampaign,
    /// The lowest reading of its wall clock so far, and so the lowest that it can have announced.
    lowest_wall: WallTime,
}

impl ObservedReplica {
    fn new(summary: ReplicaSummary, wall: WallTime) -> Self {
        Self {
            summary,
            rounds: VecDeque::new(),
            newest_round: None,
            quarantined: BTreeSet::new(),
            must_not_bootstrap: false,
            listed_voters: 0,
            learners: Learners::default(),
            campaign: LastCampaign::default(),
            lowest_wall: wall,
        }
    }

    /// Returns whether the process sees too many voters, or a voter with other settings.
    fn has_objection(&self, config: &Config) -> bool {
        let voters = self.listed_voters + usize::from(config.role == Role::Eligible);
        // Zero means that the seats are not fixed, so any number of voters is fine.
        let has_surplus = (1..voters).contains(&config.locks.fixed_voters());
        has_surplus || !self.quarantined.is_empty()
    }
}

/// Checks the replicas of all processes.
#[derive(Debug)]
pub(super) struct Consensus {
    tally: Tally,
    observed: Vec<Option<ObservedReplica>>,
    groups: BTreeMap<GroupId, Ledger>,
    clocks: Clocks,
    /// Whether an assumption was ever broken: two voters with one name, a group that began beside voters that
    /// its creator could not count, more than one best-effort group, or a deleted record combined with
    /// different `max_ttl` values. From then on, only the rules within each group apply.
    broken: bool,
    /// Whether more voters were ever alive than the settings allow, which can keep a group from starting.
    has_had_surplus: bool,
    /// The members' lock mode.
    mode: LockMode,
    /// The longest grace of all members so far.
    longest_grace: Duration,
    /// Whether the witness record was ever deleted.
    was_deleted: bool,
    /// Whether the witness record is marked as moved.
    is_moved: bool,
    /// When a new group last replaced a moved record, which may have lacked the ceiling of earlier groups.
    ceiling_lost_at: Instant,
}

/// A handle to the consensus checker, through which other checkers read the groups.
pub(super) type Shared = Rc<RefCell<Consensus>>;

/// Passes the events of a run to the shared consensus checker.
pub(super) struct ConsensusObserver(pub(super) Shared);

impl Observer for ConsensusObserver {
    fn name(&self) -> &'static str {
        "consensus"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        self.0.borrow_mut().observe(world, sim_event)
    }
}

impl Consensus {
    pub(super) const fn groups(&self) -> &BTreeMap<GroupId, Ledger> {
        &self.groups
    }

    /// Returns an upper bound on the length of a group's leases. Without fixed seats, `max_ttl` can rise
    /// during the group's lifetime.
    pub(super) fn longest_lease(&self, ledger: &Ledger) -> Duration {
        if ledger.rules.is_fixed() {
            ledger.rules.grace
        } else {
            ledger.rules.grace.max(self.longest_grace)
        }
    }

    pub(super) const fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// Returns whether only the rules inside each group still apply.
    pub(super) const fn is_broken(&self) -> bool {
        self.broken
    }

    pub(super) const fn has_had_surplus(&self) -> bool {
        self.has_had_surplus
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
                self.on_record_deleted(world);
                Ok(())
            }
            SimEvent::RecordMoved { .. } => {
                self.is_moved = true;
                Ok(())
            }
            SimEvent::RecordStored { node, record } if world.process(node).member => {
                self.on_record_stored(world, record);
                Ok(())
            }
            SimEvent::FaultEnded { number } => {
                self.clocks.record_end(world.now(), number);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn new(tally: Tally) -> Self {
        Self {
            tally,
            observed: Vec::new(),
            groups: BTreeMap::new(),
            clocks: Clocks::default(),
            broken: false,
            has_had_surplus: false,
            mode: LockMode::Off,
            longest_grace: Duration::ZERO,
            was_deleted: false,
            is_moved: false,
            ceiling_lost_at: Instant::ZERO,
        }
    }

    fn on_started(&mut self, world: &World, node: NodeIndex, config: &Config) {
        let process = world.process(node);
        if node == NodeIndex(0) {
            self.clocks.set_bound(config.drift_permille);
        }

        // Only members' settings count, and even the first process to start may be a stranger.
        if process.member {
            self.mode = config.locks.mode();
            self.longest_grace = self.longest_grace.max(creation::grace(config));

            // The first record after a deletion has to cover the leases from before it.
            self.broken |=
                self.was_deleted && members(world).any(|other| other.config.max_ttl > config.max_ttl);
        }

        if is_voter(process) && self.has_surplus_voter(world, config) && !self.has_had_surplus {
            self.has_had_surplus = true;
            // With `cluster_size`, that is only decided when a group is created.
            self.broken |= self.mode == LockMode::Voters;
            self.tally.count(Situation::AssumptionBroken);
        }

        if let Some(running) = process.node() {
            let summary = ReplicaSummary::of(running.replica());
            *slot(&mut self.observed, node.0) = Some(ObservedReplica::new(summary, world.wall(process.host)));
        }
    }

    /// Returns whether more voters are alive than the lock mode allows, after one has started with `config`.
    fn has_surplus_voter(&self, world: &World, config: &Config) -> bool {
        let alive = members(world).filter(|process| process.ended.is_none() && is_voter(process));
        match self.mode {
            LockMode::ClusterSize => alive.count() > config.locks.fixed_voters(),
            LockMode::Voters => alive.filter(|process| process.config.name == config.name).count() > 1,
            _ => false,
        }
    }

    fn on_record_stored(&mut self, world: &World, text: &str) {
        if !mem::take(&mut self.is_moved) {
            return;
        }

        // A leader that adopts the record restores the ceiling. A takeover cannot.
        let group = WitnessRecord::parse(text).and_then(|record| record.group);
        if group.is_some_and(|group| self.groups.contains_key(&group)) {
            self.tally.count(Situation::MovedRecordAdopted);
        } else {
            self.tally.count(Situation::MovedRecordTakenOver);
            self.ceiling_lost_at = world.now();
        }
    }

    fn on_record_deleted(&mut self, world: &World) {
        self.was_deleted = true;

        // A deletion breaks an assumption only if the members disagree on `max_ttl`.
        let mut max_ttls = members(world).map(|process| process.config.max_ttl);
        if let Some(first) = max_ttls.next() {
            self.broken |= max_ttls.any(|max_ttl| max_ttl != first);
        }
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

    /// Compares a process's replica with its last observed state.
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
        observed.lowest_wall = observed.lowest_wall.min(world.wall(world.process(node).host));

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
        if let Some(leadership) = replica.leadership()
            && let Some(observed) = &self.observed[node.0]
        {
            votes::check_rounds(world, &self.observed, observed, leadership)
                .map_err(|message| format!("{message}; seen at {node}"))?;
        }

        // The next input is judged against what the process knew at the end of this one.
        let Some(observed) = self.observed[node.0].as_mut() else {
            return Ok(());
        };
        if let Some(leadership) = replica.leadership()
            && let Some(seats) = replica.seats()
        {
            observed
                .learners
                .update(leadership, seats, || replica.completed_round());
        }
        observed.must_not_bootstrap = observed.has_objection(&world.process(node).config);
        Ok(())
    }

    /// Records the new state of a process's replica, and checks it if it has changed.
    fn update(
        &mut self,
        world: &World,
        node: NodeIndex,
        summary: ReplicaSummary,
        locks: &Service,
    ) -> Result<(), String> {
        let Some(observed) = self.observed[node.0].as_mut() else {
            return Ok(());
        };
        if observed.summary == summary {
            return Ok(());
        }
        let before = mem::replace(&mut observed.summary, summary);

        // A replica campaigns by voting for itself.
        let vote_changed = (summary.term, summary.vote) != (before.term, before.vote);
        if vote_changed && summary.vote == Some(summary.raft_id) {
            observed.campaign = LastCampaign {
                term: summary.term,
                last: summary.last,
            };
        }

        // Learners and rounds do not carry over from an earlier term.
        let led_this_term = before.leads() && before.term == summary.term;
        if summary.leads() && !led_this_term {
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

        // The remaining rules apply only to a replica that belongs to a group.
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

    /// Handles the effects that a replica's change has outside its group.
    fn follow_up(
        &mut self,
        world: &World,
        node: NodeIndex,
        group: GroupId,
        diff: &ReplicaDiff,
    ) -> Result<(), String> {
        for raft_id in &diff.filled {
            let is_observer = world
                .find(raft_id.node)
                .is_some_and(|node| world.process(node).config.role == Role::Observer);
            check!(
                ObserversHaveNoSeat,
                !is_observer,
                "a seat of the group {group} is given to {raft_id}, which is an observer"
            )?;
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

        // The grace only outlasts older leases if the clock that measured it was accurate.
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

    /// Records when a leader's quorum rounds begin, and checks the rules between groups when one completes.
    fn track_rounds(
        &mut self,
        world: &World,
        node: NodeIndex,
        summary: ReplicaSummary,
        replica: &Replica,
    ) -> Result<(), String> {
        let Some(group) = summary.group else {
            return Ok(());
        };
        let Some(leadership) = replica.leadership() else {
            return Ok(());
        };
        let Some(observed) = self.observed[node.0].as_mut() else {
            return Ok(());
        };

        // The start of a round is unknown if it was already in progress when it was first observed.
        let newest = leadership.round();
        let previous = observed.newest_round.replace(newest);
        if previous.is_some_and(|previous| previous < newest) {
            observed.rounds.push_back(PendingRound {
                round: newest,
                began: world.now(),
            });
        }

        // Of the rounds that have completed, only the one that began last matters.
        let completed = replica.completed_round();
        let mut began = None;
        while let Some(&pending) = observed.rounds.front()
            && pending.round <= completed
        {
            began = Some(pending.began);
            observed.rounds.pop_front();
        }
        let Some(began) = began else {
            return Ok(());
        };
        let Some(ledger) = self.groups.get_mut(&group) else {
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
            Event::Cluster(ClusterEvent::LockStateAbandoned { .. }) | Event::Lock(_)
        ) {
            // Record this input's changes to the replica before any checker sees the event that reports them.
            self.check_replica(world, node)?;
        }

        let Event::Cluster(event) = event else {
            return Ok(());
        };
        let Some(Some(observed)) = self.observed.get_mut(node.0) else {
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
                // An observer cannot belong to another group, so it does not prevent a bootstrap.
                let is_observer = |other| world.process(other).config.role == Role::Observer;
                if !world.find(*id).is_some_and(is_observer) {
                    observed.quarantined.insert(*id);
                }
            }
            ClusterEvent::QuarantineEnded { id, .. } => {
                observed.quarantined.remove(id);
            }
            ClusterEvent::ConflictDetected { .. } => self.tally.count(Situation::Conflict),
            ClusterEvent::BootstrapRefused { reason, .. } => self.tally.count(match reason {
                BootstrapRefusal::TooManyVoters { .. } => Situation::RefusedForVoters,
                BootstrapRefusal::SilentSeeds { .. }
                | BootstrapRefusal::NotListed { .. }
                | BootstrapRefusal::UnresolvedSeed { .. }
                | BootstrapRefusal::NameUsedTwice { .. } => Situation::RefusedForSeeds,
                _ => Situation::RefusedForSettings,
            }),
            ClusterEvent::LockStateAbandoned { reason, .. } => self.tally.count(match reason {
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

/// Returns every process that is not a stranger, including those that have ended.
fn members(world: &World) -> impl Iterator<Item = &Process> {
    world
        .processes()
        .map(|(_, process)| process)
        .filter(|process| process.member)
}

fn is_voter(process: &Process) -> bool {
    process.member && process.config.role == Role::Eligible
}

/// Checks how a replica changed from one input to the next.
///
/// Its generation and token floor never decrease. As long as its id stays the same, it keeps its group, its
/// term and commit index never decrease, and it never changes its vote within a term.
fn check_raft_id(before: &ReplicaSummary, summary: &ReplicaSummary) -> Result<(), String> {
    let old = before.raft_id;
    let new = summary.raft_id;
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

    // A new replica starts afresh, so everything else may change.
    if new != old {
        return Ok(());
    }

    let name = |group: Option<GroupId>| group.map_or("none".to_owned(), |group| group.to_string());
    check!(
        ReplicaKeepsItsGroup,
        before.group.is_none() || before.group == summary.group,
        "{old} moved from the group {} to {} without a new replica id",
        name(before.group),
        name(summary.group)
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
