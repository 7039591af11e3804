//! Rules for planned runs. The checker counts a run when its holder reports that it has finished.
//!
//! - **Not repeated.** A run is not done again in a group that has confirmed its record. It is not done in a new group
//!   either, if a process knew of it before that group was created, is still alive, and was a member for its leader.
//!   The exception is a handover that has reached the leader's time limit while there were faults.
//! - **Kept by the witness.** While all jobs fit, a write keeps the runs of the record that it replaces, and no later
//!   group repeats a run that the witness has stored.
//! - **Recorded before the release.** A run is not done again because its holder has released the lock. This applies
//!   only to a run that has finished before the end of its lease.
//! - **Not invented.** A holder reads only runs that have finished.
//! - **Not early.** A run begins early only if most clocks that a leader can hear are ahead.

#[cfg(test)]
mod tests;

use super::consensus::{self, Consensus};
use super::{Interval, about};
use crate::clock::Clock;
use crate::coverage::{Situation, Tally};
use crate::fault::{FaultKind, Host};
use crate::observe::{Command, Observer, SimEvent};
use crate::world::{NodeIndex, Process, World};
use quorate_core::{
    Attempt, Duration, Event, FinishedRun, GroupId, Instant, LockEvent, LockId, LockKey, MAX_EARLY_START,
    Role, RunRecord, WallTime, WitnessCall, WitnessRecord,
};
use std::collections::{BTreeMap, BTreeSet};

/// The latest run of a job that a process or a group knows, and since when.
#[derive(Clone, Copy, Debug)]
struct Knowledge {
    due: WallTime,
    since: Instant,
}

/// The history of one job.
#[derive(Debug, Default)]
struct Job {
    /// Each `due` that was ever finished.
    finished: BTreeSet<WallTime>,
    /// The highest token under which a record was written, and the highest token that a removal may have cancelled.
    last_token: u64,
    removed: u64,
    /// The latest run that each live process knows and each group has confirmed, since the last removal.
    processes: BTreeMap<NodeIndex, Knowledge>,
    groups: BTreeMap<GroupId, Knowledge>,
    /// The latest run that the witness has stored since the last removal, unless the witness has lost its record.
    stored: Option<Knowledge>,
    /// The last holder that lost its lock after its run had finished: its process, its token and the run.
    unconfirmed: Option<(NodeIndex, u64, WallTime)>,
}

impl Job {
    /// Returns the run of the unconfirmed holder, if that holder has released the lock in `group` since.
    fn released_run(&self, world: &World, consensus: &Consensus, group: GroupId) -> Option<WallTime> {
        let (holder, token, due) = self.unconfirmed?;
        let end = consensus.groups().get(&group)?.lease(token)?.end?;
        // The lock of a process that has departed is free too.
        let has_departed = world
            .process(holder)
            .leaving
            .or(world.process(holder).ended)
            .is_some();
        let is_released = end.expired_by.is_none() && !has_departed;
        (is_released && token > self.removed).then_some(due)
    }
}

/// Adds a run to the knowledge of a process or a group, unless a later run is known.
fn learn<K: Ord>(knowledge: &mut BTreeMap<K, Knowledge>, who: K, due: WallTime, since: Instant) {
    let known = knowledge.entry(who).or_insert(Knowledge { due, since });
    if known.due < due {
        *known = Knowledge { due, since };
    }
}

/// A granted lock.
#[derive(Debug)]
struct Held {
    key: LockKey,
    token: u64,
    since: Instant,
    /// The latest run that the holder must not repeat, as of its read.
    protected: Option<WallTime>,
    /// The run that the holder has finished.
    finished: Option<WallTime>,
}

/// The handover of records to one group, from the first read on.
#[derive(Debug, Default)]
struct Handover {
    is_complete: bool,
    /// Processes that a leader did not list meanwhile.
    absent: BTreeSet<NodeIndex>,
    /// When each leader was first seen during the handover, on the clock of its host.
    leaders: BTreeMap<NodeIndex, Instant>,
    /// Whether there was a fault meanwhile, and whether a leader may have stopped waiting because of that fault.
    had_fault: bool,
    has_timed_out: bool,
}

/// A period in which the wall clock of a host is ahead.
#[derive(Debug)]
struct ClockAhead {
    host: Host,
    by: Duration,
    from: Instant,
    until: Instant,
}

/// Checks all planned runs.
#[derive(Debug)]
pub(super) struct Runs {
    consensus: consensus::Shared,
    tally: Tally,
    jobs: BTreeMap<LockKey, Job>,
    held: BTreeMap<(NodeIndex, LockId), Held>,
    /// The lock of each open read.
    reads: BTreeMap<(NodeIndex, LockId), LockId>,
    handovers: BTreeMap<GroupId, Handover>,
    /// By the number of the fault.
    clocks_ahead: BTreeMap<usize, ClockAhead>,
    sample_interval: Interval,
    /// The numbers of the faults that exist now.
    faults: BTreeSet<usize>,
}

impl Observer for Runs {
    fn name(&self) -> &'static str {
        "runs"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            // A stranger does the jobs of another service.
            SimEvent::Command { node, .. }
            | SimEvent::Event { node, .. }
            | SimEvent::RecordStored { node, .. }
                if !world.process(node).member => {}
            SimEvent::Command { node, command } => return self.on_command(world, node, command),
            SimEvent::Event {
                node,
                event: Event::Lock(event),
            } => return self.on_event(world, node, event),
            SimEvent::Settled { node } => {
                self.follow_handover(world, node);
                if self.sample_interval.is_due(world.now()) {
                    self.sample_tables(world);
                }
            }
            SimEvent::WitnessCalled {
                node,
                call: WitnessCall::Swap { old: Some(old), new },
            } => return check_write(old, new).map_err(|what| about(node, &what)),
            SimEvent::RecordStored { record, .. } if has_room(record) => self.on_stored(world, record),
            SimEvent::RecordStored { .. } | SimEvent::RecordDeleted => {
                self.jobs.values_mut().for_each(|job| job.stored = None);
            }
            SimEvent::Stopped { node } => {
                for job in self.jobs.values_mut() {
                    job.processes.remove(&node);
                }
            }
            SimEvent::FaultBegan { number, kind } => {
                self.faults.insert(number);
                let FaultKind::Wall { host, by_ms } = kind else {
                    return Ok(());
                };
                let ahead = ClockAhead {
                    host,
                    by: Duration::from_millis(u64::try_from(by_ms).unwrap_or(0)),
                    from: world.now(),
                    until: Instant::FAR_FUTURE,
                };
                self.clocks_ahead.insert(number, ahead);
            }
            SimEvent::FaultEnded { number } => {
                self.faults.remove(&number);
                if let Some(ahead) = self.clocks_ahead.get_mut(&number) {
                    ahead.until = world.now();
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns whether a record of the witness is so short that no job can have been left out.
fn has_room(record: &str) -> bool {
    record.len() < 2_500
}

fn runs_in(record: &str) -> BTreeMap<LockKey, RunRecord> {
    WitnessRecord::parse(record).map_or_else(BTreeMap::new, |record| record.runs().collect())
}

/// Checks that a write has each run of the record that it replaces, or a later run, or a later removal.
fn check_write(old: &str, new: &str) -> Result<(), String> {
    let kept = runs_in(new);
    runs_in(old).iter().try_for_each(|(key, old)| {
        let is_kept = |new: &RunRecord| new.removal > old.removal || new.due >= old.due;
        let decides_nothing = old.due.is_none() && old.removal == 0;
        check!(
            WitnessKeepsRuns.unless(decides_nothing || !has_room(new)),
            kept.get(key).is_some_and(is_kept),
            "drops the record of {key} from the witness: {new}"
        )
    })
}

/// Returns the run that an attempt finishes. `None` for a removal, and for an attempt that is repeated.
fn finished_due(run: &FinishedRun) -> Option<WallTime> {
    let attempt = run.attempt.as_ref()?;
    attempt.outcome.is_final().then_some(attempt.due)
}

/// Returns the group that has granted a token, and when that group was created.
fn group_of(consensus: &Consensus, token: u64) -> Option<(GroupId, Instant)> {
    let ledger = consensus
        .groups()
        .values()
        .find(|ledger| ledger.lease(token).is_some())?;
    Some((ledger.group, ledger.created))
}

impl Runs {
    pub(super) const fn new(consensus: consensus::Shared, tally: Tally) -> Self {
        Self {
            consensus,
            tally,
            jobs: BTreeMap::new(),
            held: BTreeMap::new(),
            reads: BTreeMap::new(),
            handovers: BTreeMap::new(),
            clocks_ahead: BTreeMap::new(),
            sample_interval: Interval::new(Duration::from_millis(500)),
            faults: BTreeSet::new(),
        }
    }

    fn on_stored(&mut self, world: &World, record: &str) {
        for (key, record) in runs_in(record) {
            let job = self.jobs.entry(key).or_default();
            if let Some(due) = record.due
                && record.token > job.removed
                && job.stored.is_none_or(|stored| stored.due < due)
            {
                let since = world.now();
                job.stored = Some(Knowledge { due, since });
            }
        }
    }

    fn on_command(&mut self, world: &World, node: NodeIndex, command: &Command) -> Result<(), String> {
        match *command {
            Command::ReadRun { id, result: Ok(read) } => {
                self.reads.insert((node, read), id);
                let held = self.held.get(&(node, id));
                if let Some((group, _)) = held.and_then(|held| group_of(&self.consensus.borrow(), held.token))
                {
                    self.handovers.entry(group).or_default();
                }
                Ok(())
            }
            Command::FinishRun { id, ref run, result } => {
                // After an error, the lease had expired first, although `Lost` may still wait in the queue of events.
                if let Some(held) = self.held.get_mut(&(node, id)).filter(|_| result.is_ok()) {
                    held.finished = finished_due(run);
                }
                self.on_finished(world, node, id, run)
            }
            _ => Ok(()),
        }
    }

    fn on_event(&mut self, world: &World, node: NodeIndex, event: &LockEvent) -> Result<(), String> {
        match *event {
            LockEvent::Granted {
                id, ref key, token, ..
            } => {
                let held = Held {
                    key: key.clone(),
                    token,
                    since: world.now(),
                    protected: None,
                    finished: None,
                };
                self.held.insert((node, id), held);
            }
            LockEvent::RunRead { id, state } => return self.on_read(world, node, id, state.finished),
            LockEvent::Released { id } => self.on_released(world, node, id),
            LockEvent::Lost { id, .. } => {
                if let Some(held) = self.held.remove(&(node, id))
                    && let Some(due) = held.finished
                {
                    self.jobs.entry(held.key).or_default().unconfirmed = Some((node, held.token, due));
                }
            }
            LockEvent::Failed { id, .. } => drop(self.reads.remove(&(node, id))),
            _ => {}
        }
        Ok(())
    }

    fn on_read(
        &mut self,
        world: &World,
        node: NodeIndex,
        read: LockId,
        finished: Option<WallTime>,
    ) -> Result<(), String> {
        let lock = self.reads.remove(&(node, read));
        let held = require!(
            RunIsReadUnderLock,
            lock.and_then(|id| self.held.get_mut(&(node, id))),
            "{node} reads a run without its lock"
        )?;
        let job = self.jobs.entry(held.key.clone()).or_default();
        let consensus = self.consensus.borrow();
        if let Some((group, created)) = group_of(&consensus, held.token).filter(|_| !consensus.is_broken()) {
            let confirmed = job.groups.get(&group).filter(|known| known.since <= held.since);
            let is_absent = |process| {
                self.handovers
                    .get(&group)
                    .is_some_and(|handover| handover.has_timed_out || handover.absent.contains(process))
            };
            let handed_over = job
                .processes
                .iter()
                .filter(|(process, known)| known.since < created && !is_absent(process));
            let handed_over = handed_over.map(|(_, known)| known.due).max();
            let released = job.released_run(world, &consensus, group);
            held.protected = confirmed.map(|known| known.due).max(handed_over).max(released);
            let stored = job.stored.filter(|stored| stored.since < created);
            if let Some(stored) = stored.filter(|stored| Some(stored.due) > held.protected) {
                held.protected = Some(stored.due);
                self.tally.count(Situation::RunFromWitness);
            }
            if handed_over.is_some() {
                self.tally.count(Situation::RunHandedOver);
            }
        }
        let Some(due) = finished else { return Ok(()) };
        // After a removal it is unknown whether this record is cancelled, because the event has no token.
        if job.removed == 0 {
            learn(&mut job.processes, node, due, world.now());
        }
        check!(
            RunIsNotInvented,
            job.finished.contains(&due),
            "{node} reads that the run of {} for {due} has finished, but no process has done it",
            held.key
        )
    }

    fn on_finished(
        &mut self,
        world: &World,
        node: NodeIndex,
        id: LockId,
        run: &FinishedRun,
    ) -> Result<(), String> {
        let job = self.jobs.entry(run.key.clone()).or_default();
        job.last_token = job.last_token.max(run.token);
        let Some(Attempt { due, outcome, .. }) = run.attempt else {
            self.tally.count(Situation::RunRemoved);
            job.removed = job.last_token;
            job.processes.clear();
            job.groups.clear();
            job.stored = None;
            return Ok(());
        };
        if outcome.is_final() {
            self.tally.count(Situation::RunDone);
            job.finished.insert(due);
            if run.token > job.removed {
                learn(&mut job.processes, node, due, world.now());
            }
        }
        if let Some(held) = self.held.get(&(node, id)) {
            check!(
                RunIsNotRepeated.unless(held.protected.is_none()),
                held.protected < Some(due),
                "{node} repeats the run of {} for {due}, although it is known that this run or a later one has finished",
                run.key
            )?;
        }
        self.check_not_early(world, node, run, due)
    }

    /// The release of a lock whose run has finished confirms the record.
    fn on_released(&mut self, world: &World, node: NodeIndex, id: LockId) {
        if let Some(held) = self.held.remove(&(node, id))
            && let Some(due) = held.finished
            && let Some(job) = self
                .jobs
                .get_mut(&held.key)
                .filter(|job| held.token > job.removed)
            && let Some((group, _)) = group_of(&self.consensus.borrow(), held.token)
        {
            learn(&mut job.groups, group, due, world.now());
        }
    }

    fn check_not_early(
        &self,
        world: &World,
        node: NodeIndex,
        run: &FinishedRun,
        due: WallTime,
    ) -> Result<(), String> {
        let true_wall = Clock::default().wall(world.now());
        let early = Duration::from_micros(due.as_unix_micros().saturating_sub(true_wall.as_unix_micros()));
        let config = &world.process(node).config;
        // A leader advances the clock of a peer with its own steady clock, for at most `heartbeat_timeout`.
        let tolerance = MAX_EARLY_START + config.tuning.heartbeat_timeout;
        let consensus = self.consensus.borrow();
        // An announcement can be delayed for long, so each error since the start of a process counts.
        let was_ahead = |process: &Process| {
            let is_relevant = |ahead: &ClockAhead| {
                let overlaps =
                    process.started <= ahead.until && process.ended.is_none_or(|ended| ahead.from <= ended);
                ahead.host == process.host && overlaps && early <= ahead.by + tolerance
            };
            self.clocks_ahead.values().any(is_relevant)
                || !consensus
                    .clocks()
                    .within_bound_since(process.host, process.started)
        };
        let voters = || {
            world
                .processes()
                .map(|(_, process)| process)
                .filter(|process| process.config.role == Role::Eligible)
        };
        let quorum = voters()
            .map(|process| process.config.locks.quorum_size())
            .min()
            .unwrap_or(0);
        // A leader hears at least a quorum of clocks.
        let is_excused =
            early > tolerance && voters().filter(|process| was_ahead(process)).count() > quorum / 2;
        check!(
            RunIsNotEarly.unless(is_excused),
            early <= tolerance,
            "{node} has done the run of {} for {due} at {true_wall}, although too few voters had clocks that far ahead",
            run.key
        )
    }

    /// Records the processes that a leader does not list, until its group has all records.
    fn follow_handover(&mut self, world: &World, leader: NodeIndex) {
        let Some(node) = world
            .process(leader)
            .node()
            .filter(|node| node.replica().leadership().is_some())
        else {
            return;
        };
        let handover = node
            .replica()
            .group()
            .and_then(|group| self.handovers.get_mut(&group));
        let Some(handover) = handover.filter(|handover| !handover.is_complete) else {
            return;
        };
        let absent = world
            .processes()
            .filter(|&(index, process)| index != leader && node.member(process.id).is_none());
        handover.absent.extend(absent.map(|(index, _)| index));
        let now = world.clock(world.process(leader).host);
        let waited = now - *handover.leaders.entry(leader).or_insert(now);
        handover.had_fault |= !self.faults.is_empty();
        handover.has_timed_out |= handover.had_fault && waited >= 10 * node.config().tuning.heartbeat_timeout;
        handover.is_complete = node.locks().table().is_handed_over();
    }

    /// Records which runs each process has applied.
    fn sample_tables(&mut self, world: &World) {
        for (key, job) in &mut self.jobs {
            for (index, process) in world.processes().filter(|(_, process)| process.ended.is_none()) {
                let record = process
                    .node()
                    .and_then(|node| node.locks().table().run_record(key));
                if let Some(due) = record
                    .filter(|record| record.token > job.removed)
                    .and_then(|record| record.due)
                {
                    learn(&mut job.processes, index, due, world.now());
                }
            }
        }
    }
}
