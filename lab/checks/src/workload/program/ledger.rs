//! The true history of the tasks of all processes.

use crate::workload::report;
use quorate_core::{Duration, Instant, NodeId};
use quorate_driver::Lease;
use quorate_sim::lab::START;
use quorate_sim::{Env, FaultKind, Schedule};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::SystemTime;

/// The units of a lock that a holder has, and the capacity of the lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share(pub(super) u32, pub(super) u32);

impl Share {
    pub(super) const EXCLUSIVE: Self = Self(u32::MAX, u32::MAX);
    pub(super) const SHARED: Self = Self(1, u32::MAX);
}

/// How far a piece of work got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// It was told to finish, and has stopped early.
    Halfway,
    Complete,
}

/// What has happened to the runs of one job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RunHistory {
    /// The latest run whose work has succeeded.
    pub(super) latest: Option<SystemTime>,
    /// The number of successful runs, plus the number of reports about other runs.
    count: u64,
}

/// Records what the tasks of all processes really did, and checks it against the API's promises.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The periods, in true time, in which the holders of a lock may exceed its capacity.
    exceptions: Vec<Range<Instant>>,
    /// When the chaos ends, in true time.
    until: Instant,
    last_number: Cell<u64>,
    /// What each task works on and under which lease, by the number of its claim.
    claims: RefCell<BTreeMap<u64, Worker>>,
    /// The messages that have reached a handler, with their receivers.
    handled: RefCell<BTreeSet<(u64, NodeId)>>,
    /// The messages whose error promises that they have not run at the given node, or at any node if it is
    /// `None`.
    refused: RefCell<BTreeSet<(u64, Option<NodeId>)>>,
    /// The last message that each receiver has handled from each lane.
    newest: RefCell<BTreeMap<(u64, NodeId), u64>>,
    runs: RefCell<BTreeMap<String, RunHistory>>,
}

/// A task that works under a lock.
#[derive(Debug)]
struct Worker {
    name: String,
    lease: Lease,
    share: Share,
    /// For the clock of the task's host.
    env: Env,
    /// The end of the lease, as the task last read it. A wrong release would set [`Lease::remaining`] to zero,
    /// and so excuse itself, which is why the ledger remembers the promise.
    promised_until: Instant,
    /// How far ahead the task may rely on its lease.
    longest_promise: Duration,
}

impl Worker {
    fn read_promise(&mut self) {
        let until = self.env.now() + self.lease.remaining().min(self.longest_promise);
        self.promised_until = self.promised_until.max(until);
    }

    fn has_time_left(&self) -> bool {
        self.env.now() < self.promised_until || !self.lease.remaining().is_zero()
    }
}

/// Removes a [`Worker`] from the ledger when it is dropped.
struct Registration {
    ledger: Rc<Ledger>,
    number: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.ledger.claims.borrow_mut().remove(&self.number);
    }
}

/// A task's claim that it holds a lock. Dropping it ends the claim, unless a thread has a share in it.
pub(super) struct Claim(Rc<Registration>);

impl Claim {
    fn with_worker<T>(&self, act: impl FnOnce(&mut Worker) -> T) -> Option<T> {
        self.0.ledger.claims.borrow_mut().get_mut(&self.0.number).map(act)
    }

    /// Records that the task asks for this ttl, which can shorten its lease at any time from now on.
    pub(super) fn on_set_ttl(&self, ttl: Duration) {
        // Half of the ttl leaves room for the allowance for drift.
        self.with_worker(|worker| {
            worker.longest_promise = worker.longest_promise.min(ttl / 2);
            worker.promised_until = worker.promised_until.min(worker.env.now() + ttl / 2);
        });
    }

    /// During the chaos, sometimes starts a task that keeps the claim after the end of its lease, like a
    /// thread that cannot be stopped.
    pub(super) fn maybe_start_thread(&self, env: &Env) {
        let chaos_left = self.0.ledger.until.saturating_since(env.true_time());
        if chaos_left.is_zero() || !env.random().is_multiple_of(8) {
            return;
        }
        let Some(lease) = self.with_worker(|worker| worker.lease.clone()) else {
            return;
        };

        let registration = Rc::clone(&self.0);
        let extra_time = Duration::from_millis(env.random() % 3_000);
        let thread = async move {
            let _registration = registration;
            lease.ended().await;
            Env::current().sleep(extra_time).await;
        };
        env.spawn(async move { Env::current().timeout(chaos_left, thread).await });
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // The lock is about to be given up, so this is the promise that a remaining thread relies on.
        self.with_worker(Worker::read_promise);
    }
}

/// Returns the periods, in true time, in which a schedule breaks an assumption of docs/design/safety.md, or
/// in which leases from such a period may still be valid.
fn exceptions(schedule: &Schedule) -> Vec<Range<Instant>> {
    // With best-effort locks, the size is 0.
    if !schedule.witness && schedule.hosts - schedule.observers > usize::from(schedule.cluster_size) {
        return vec![Instant::ZERO..Instant::FAR_FUTURE];
    }

    let later_ttls = schedule.faults.iter().filter_map(|fault| match fault.kind {
        FaultKind::MaxTtl { to } => Some(to),
        _ => None,
    });
    let changes_max_ttl = later_ttls.clone().next().is_some();
    // A mandate from such a time lasts for `max_ttl`, and so does the last lease that it allows.
    let aftermath = 2 * later_ttls.fold(schedule.max_ttl, Duration::max);

    let breaches = schedule.faults.iter().filter(|fault| match fault.kind {
        FaultKind::DeleteRecord => changes_max_ttl,
        FaultKind::Drift { .. } | FaultKind::Jump { .. } | FaultKind::Freeze { .. } => fault.kind.is_exotic(),
        _ => false,
    });

    let mut periods = Vec::new();
    for fault in breaches {
        // An aimed fault waits for its frame.
        let end = if fault.on.is_some() {
            schedule.chaos
        } else {
            fault.end()
        };
        periods.push(START + fault.at..START + end + aftermath);
    }
    periods
}

impl Ledger {
    pub(super) fn new(schedule: &Schedule) -> Self {
        Self {
            exceptions: exceptions(schedule),
            until: START + schedule.chaos,
            ..Self::default()
        }
    }

    /// Returns a number that is higher than all earlier ones.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number.update(|last| last + 1);
        self.last_number.get()
    }

    /// Records that a task begins to use a lease, and checks that the lock has room for it.
    pub(super) fn claim(self: &Rc<Self>, env: &Env, lease: &Lease, share: Share) -> Claim {
        self.claim_name(env, lease.key(), lease, share)
    }

    /// Returns whether the schedule ever allows a lock to have too many holders.
    pub(super) fn has_exceptions(&self) -> bool {
        !self.exceptions.is_empty()
    }

    /// Works like [`claim`](Self::claim) for a thing that the lock protects, such as an entity.
    pub(super) fn claim_name(self: &Rc<Self>, env: &Env, name: &str, lease: &Lease, share: Share) -> Claim {
        let number = self.next_number();

        // A stranger that finds no member can be a cluster of its own.
        if env.is_member() {
            let mut worker = Worker {
                name: name.into(),
                lease: lease.clone(),
                share,
                env: env.clone(),
                promised_until: Instant::ZERO,
                longest_promise: Duration::MAX,
            };
            worker.read_promise();

            let mut claims = self.claims.borrow_mut();
            claims.insert(number, worker);

            let is_valid = |worker: &&Worker| worker.name == name && worker.has_time_left();
            let holders: Vec<_> = claims.values().filter(is_valid).collect();
            let units: u64 = holders.iter().map(|worker| u64::from(worker.share.0)).sum();
            let Share(_, capacity) = share;

            let is_excused = self.exceptions.iter().any(|time| time.contains(&env.true_time()));
            let checked = check!(
                WorkersFitCapacity.unless(is_excused),
                units <= u64::from(capacity),
                "these leases have time left: {:?}",
                Vec::from_iter(
                    holders
                        .iter()
                        .map(|worker| (&worker.lease, worker.promised_until))
                )
            );
            report(env, checked);
        }

        Claim(Rc::new(Registration {
            ledger: Rc::clone(self),
            number,
        }))
    }

    /// Does the work of a lock, a leader, a run or a shard, for `time` or until it has to finish.
    ///
    /// The driver must drop the work before its lease ends. Otherwise the end of the lease wakes the work,
    /// which then reports a violation.
    pub(super) async fn work(
        self: Rc<Self>,
        env: Env,
        lease: Lease,
        share: Share,
        time: Duration,
    ) -> Progress {
        let check_lease = || {
            let checked = check!(
                WorkStopsWithLease,
                lease.is_held(),
                "work goes on after the end of {lease:?}"
            );
            report(&env, checked);
        };

        check_lease();
        let claim = self.claim(&env, &lease, share);
        claim.maybe_start_thread(&env);

        let must_finish = env.timeout(time, lease.finish_requested()).await.is_some();
        check_lease();

        // Take one last step, which the end of the lease may interrupt.
        if must_finish {
            let last_step = Duration::from_millis(env.random() % 500);
            env.timeout(last_step, lease.ended()).await;
            check_lease();
            return Progress::Halfway;
        }
        Progress::Complete
    }

    /// Returns the tokens of the tasks that work under a lock, including tasks whose leases have ended.
    pub(super) fn workers(&self, key: &str) -> Vec<u64> {
        let claims = self.claims.borrow();
        claims
            .values()
            .map(|worker| &worker.lease)
            .filter(|lease| lease.key() == key)
            .map(Lease::token)
            .collect()
    }

    /// Returns whether a message has reached the handler of the node `at`, or of any node if it is `None`.
    pub(super) fn has_run(&self, number: u64, at: Option<NodeId>) -> bool {
        let handled = self.handled.borrow();
        let lowest_id = NodeId::from_bytes([0; 16]);
        handled
            .range((number, lowest_id)..)
            .take_while(|&&(other, _)| other == number)
            .any(|&(_, node)| at.is_none_or(|at| at == node))
    }

    /// Checks a message that reaches a handler. A request for the holder of a lock has no lane.
    pub(super) fn on_handled(&self, number: u64, lane: Option<u64>, node: NodeId) -> Result<(), String> {
        // A message with a lane may run once per receiver. One without may run only once in the whole
        // cluster.
        let has_run = self.has_run(number, lane.map(|_| node));
        check!(
            RequestRunsAtMostOnce,
            !has_run,
            "message {number} reaches a handler again"
        )?;
        self.handled.borrow_mut().insert((number, node));

        let refused = self.refused.borrow();
        let is_refused = refused.contains(&(number, None)) || refused.contains(&(number, Some(node)));
        check!(
            RefusedRequestDoesNotRun,
            !is_refused,
            "message {number} runs after its refusal"
        )?;

        let Some(lane) = lane else { return Ok(()) };
        let newest = self.newest.borrow_mut().insert((lane, node), number);
        check!(
            TopicKeepsOrder,
            newest < Some(number),
            "message {number} is handled after {newest:?}"
        )
    }

    /// Checks an error that says that a message has not run.
    pub(super) fn on_refused(&self, number: u64, at: Option<NodeId>) -> Result<(), String> {
        self.refused.borrow_mut().insert((number, at));
        check!(
            RefusedRequestDoesNotRun,
            !self.has_run(number, at),
            "message {number} is refused after it has run"
        )
    }

    /// Records a run whose work has succeeded or, if `due` is `None`, a report that a run failed or was
    /// missed.
    pub(super) fn on_run(&self, key: &str, due: Option<SystemTime>) {
        let mut runs = self.runs.borrow_mut();
        let history = runs.entry(key.into()).or_default();
        history.latest = due.max(history.latest);
        history.count += 1;
    }

    /// Returns what [`on_run`](Self::on_run) has recorded for a job.
    pub(super) fn runs(&self, key: &str) -> RunHistory {
        self.runs.borrow().get(key).copied().unwrap_or_default()
    }
}
