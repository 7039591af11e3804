//! Every way to give a lock up, in each order with its thread, while a rival waits.

use super::{KEY, Resource, start};
use crate::fixtures::replicas::{Replicas, run};
use crate::{ms, secs};
use bytes::Bytes;
use futures_lite::future::{or, poll_once, zip};
use quorate_sim::quorate::locks::{RunGuard, RunOutcome, RunPlan};
use quorate_sim::quorate::{Inbox, JobError, Lease, LockBuilder, LockError, LockGuard};
use quorate_sim::{Cluster, Duration, Env};
use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;

/// How long the holder works before it gives the lock up.
const WORK: Duration = secs(1);
/// The time for a few round trips.
const PROMPTLY: Duration = ms(100);
/// The default ttl.
const TTL: Duration = secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Exclusive,
    Shared,
    Semaphore,
    OneOfAll,
    Run,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Drop(Kind),
    Release(Kind),
    CancelledRelease,
    FinishRun,
    CancelledFinishRun,
    StepDown,
    DroppedLeadership,
    RunReturns,
    RunIsCancelled,
    OnceSucceeds,
    OnceFails,
    LeaderReturns,
    ScheduledRunSucceeds,
    ShardReturns,
    InstanceReturns,
}

/// What happens to the lock while its holder works.
#[derive(Clone, Copy, Debug)]
enum Disturbance {
    None,
    Revocation,
    Shutdown,
    GracefulShutdown,
    /// A graceful shutdown whose limit is up before the work has ended.
    HurriedShutdown,
    AbruptShutdown,
}

impl Disturbance {
    const ALL: [Self; 6] = [
        Self::None,
        Self::Revocation,
        Self::Shutdown,
        Self::GracefulShutdown,
        Self::HurriedShutdown,
        Self::AbruptShutdown,
    ];

    async fn strike(self, holder: &Cluster, other: &Cluster, token: u64) {
        let env = Env::current();
        let limit = match self {
            Self::None => return,
            Self::Revocation => return assert_eq!(other.revoke(token).await, Ok(true)),
            Self::Shutdown => return assert_eq!(env.timeout(TTL + WORK, holder.shutdown()).await, Some(())),
            Self::GracefulShutdown => 3 * TTL,
            Self::HurriedShutdown => WORK / 2,
            Self::AbruptShutdown => Duration::ZERO,
        };
        let shutdown = env.timeout(limit + TTL + WORK, holder.shutdown_within(limit));
        assert_eq!(shutdown.await, Some(()));
    }
}

impl Ending {
    fn all() -> Vec<Self> {
        let kinds = [
            Kind::Exclusive,
            Kind::Shared,
            Kind::Semaphore,
            Kind::OneOfAll,
            Kind::Run,
        ];
        let others = [
            Self::CancelledRelease,
            Self::FinishRun,
            Self::CancelledFinishRun,
            Self::StepDown,
            Self::DroppedLeadership,
            Self::RunReturns,
            Self::RunIsCancelled,
            Self::OnceSucceeds,
            Self::OnceFails,
            Self::LeaderReturns,
            Self::ScheduledRunSucceeds,
            Self::ShardReturns,
            Self::InstanceReturns,
        ];
        [&kinds.map(Self::Drop)[..], &kinds.map(Self::Release), &others].concat()
    }

    /// Returns whether the holder says that its work is over, which stops the renewals.
    fn is_explicit(self) -> bool {
        matches!(
            self,
            Self::Release(_)
                | Self::CancelledRelease
                | Self::FinishRun
                | Self::CancelledFinishRun
                | Self::StepDown
        )
    }

    /// Returns a request that has to wait for the holder.
    fn rival(self, cluster: &Cluster) -> LockBuilder {
        match self {
            Self::Drop(Kind::Semaphore) | Self::Release(Kind::Semaphore) => {
                cluster.semaphore(KEY, 3).units(2)
            }
            Self::ShardReturns => cluster.lock(format!("shard:{KEY}/0")),
            Self::InstanceReturns => cluster.lock(format!("entities:{KEY}/0")),
            _ => cluster.lock(KEY),
        }
    }

    /// Takes the lock, passes its lease to `begin`, and gives the lock up when the work has ended.
    async fn hold<F: Future<Output = ()>>(self, cluster: &Cluster, begin: impl Fn(Lease) -> F) {
        let env = Env::current();

        // A loop is dropped before it can start its work again.
        let has_begun = Cell::new(false);
        let begin = |lease| {
            has_begun.set(true);
            begin(lease)
        };
        let work_is_over = async {
            until(|| has_begun.get()).await;
            env.sleep(WORK + PROMPTLY / 2).await;
            Ok(())
        };

        match self {
            Self::Drop(Kind::Run) => {
                let guard = acquire_run(cluster).await;
                begin(guard.lease()).await;
            }
            Self::Release(Kind::Run) => {
                let guard = acquire_run(cluster).await;
                begin(guard.lease()).await;
                assert_eq!(env.timeout(PROMPTLY, guard.release()).await, Some(Ok(())));
            }
            Self::Drop(kind) => {
                let guard = acquire(cluster, kind).await;
                begin(guard.lease()).await;
            }
            Self::Release(kind) => {
                let guard = acquire(cluster, kind).await;
                begin(guard.lease()).await;
                assert_eq!(env.timeout(PROMPTLY, guard.release()).await, Some(Ok(())));
            }
            Self::CancelledRelease => {
                let guard = acquire(cluster, Kind::Exclusive).await;
                begin(guard.lease()).await;
                poll_once(guard.release()).await;
            }
            Self::FinishRun => {
                let guard = acquire_run(cluster).await;
                begin(guard.lease()).await;
                let finish = guard.finish_run(RunOutcome::Succeeded);
                assert_eq!(env.timeout(PROMPTLY, finish).await, Some(Ok(())));
            }
            Self::CancelledFinishRun => {
                let guard = acquire_run(cluster).await;
                begin(guard.lease()).await;
                poll_once(guard.finish_run(RunOutcome::Succeeded)).await;
            }
            Self::StepDown => {
                let leadership = cluster.elect(KEY).campaign().await.unwrap();
                begin(leadership.lease()).await;
                assert_eq!(env.timeout(PROMPTLY, leadership.step_down()).await, Some(Ok(())));
            }
            Self::DroppedLeadership => {
                let leadership = cluster.elect(KEY).campaign().await.unwrap();
                begin(leadership.lease()).await;
            }

            // The results of these calls depend on the disturbance, and have tests of their own.
            Self::RunReturns => {
                let _ = cluster.lock(KEY).run(begin).await;
            }
            Self::RunIsCancelled => {
                let work = cluster.lock(KEY).run(|lease| zip(begin(lease), pending::<()>()));
                env.timeout(WORK + PROMPTLY, work).await;
            }
            Self::OnceSucceeds | Self::OnceFails => {
                let work = async |lease| {
                    begin(lease).await;
                    if self == Self::OnceFails { Err(()) } else { Ok(()) }
                };
                let _ = cluster.job(KEY).once(cluster.system_time(), work).await;
            }
            Self::LeaderReturns => {
                let lead = cluster.elect(KEY).lead(async |lease| {
                    begin(lease).await;
                    Ok(())
                });
                or(lead, work_is_over).await.unwrap();
            }
            Self::ScheduledRunSucceeds => {
                let job = cluster.job(KEY).catch_up().every(secs(3600));
                let runs = job.run(async |_, lease| {
                    begin(lease).await;
                    Ok::<_, &str>(())
                });
                or(runs, work_is_over).await.unwrap();
            }
            Self::ShardReturns => {
                let shards = cluster.shards(KEY, 1).run(async |_, lease| {
                    begin(lease).await;
                    Ok(())
                });
                or(shards, work_is_over).await.unwrap();
            }
            Self::InstanceReturns => {
                let entities = cluster.byte_topic(KEY).entities().shards(1).ttl(TTL);
                let owner = entities.clone().run(async |_, mut inbox: Inbox<Bytes, Bytes>| {
                    let (_, reply) = inbox.next().await.ok_or("no request")?;
                    reply.send(Bytes::new());
                    begin(inbox.lease()).await;
                    Ok(())
                });
                let request = async { entities.request("key", &Bytes::new()).await.unwrap() };
                zip(or(owner, work_is_over), request).await.0.unwrap();
            }
        }
    }
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        Env::current().sleep(ms(1)).await;
    }
}

async fn acquire(cluster: &Cluster, kind: Kind) -> LockGuard {
    match kind {
        Kind::Exclusive => cluster.lock(KEY).await.unwrap(),
        Kind::Shared => cluster.lock_shared(KEY).await.unwrap(),
        Kind::Semaphore => cluster.semaphore(KEY, 3).units(2).await.unwrap(),
        Kind::OneOfAll => cluster.lock_all([KEY, "other"]).await.unwrap().remove(0),
        Kind::Run => unreachable!("a run has its own guard"),
    }
}

async fn acquire_run(cluster: &Cluster) -> RunGuard {
    let plan = RunPlan::At(cluster.system_time());
    cluster.job(KEY).begin_run(plan).await.unwrap().unwrap().0
}

/// Runs a function when it is dropped.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Checks that the rival gets the lock once the holder's work and its thread have both ended, and promptly. If the
/// renewals are meant to stop, a slow thread may delay the rival only until the lock expires.
async fn check_handover(ending: Ending, disturbance: Disturbance, thread_time: Duration) {
    let (replicas, resource) = start().await;
    let env = &replicas.env;
    let case = format!("{ending:?}, {disturbance:?}, a thread of {thread_time:?}");

    let token = &Cell::new(0);
    let thread_ends = &Cell::new(env.now());
    let work_ended = &Cell::new(None);
    let holder = ending.hold(&replicas[1], |lease| {
        token.set(lease.token());
        thread_ends.set(env.now() + thread_time);
        resource.spawn(lease, thread_time);
        async move {
            let _note_end = OnDrop(|| work_ended.set(Some(env.now())));
            env.sleep(WORK).await;
        }
    });

    let disturb = async {
        until(|| token.get() > 0).await;
        env.sleep(WORK / 4).await;
        disturbance.strike(&replicas[1], &replicas[0], token.get()).await;
    };

    let rival = async {
        until(|| token.get() > 0).await;
        env.sleep(PROMPTLY).await;
        let guard = ending.rival(&replicas[2]).wait(secs(60)).await.expect(&case);
        let is_stopped = matches!(disturbance, Disturbance::Revocation | Disturbance::AbruptShutdown);
        if thread_time > TTL && (is_stopped || ending.is_explicit()) {
            let waited = thread_time - (thread_ends.get() - env.now());
            assert!(
                (TTL * 2 / 3..TTL + 2 * WORK).contains(&waited),
                "{waited:?}: {case}"
            );
            return guard;
        }

        assert_eq!(resource.users.get(), 0, "overlaps with the thread: {case}");

        let free_at = work_ended.get().expect(&case).max(thread_ends.get());
        let late = env.now() - free_at;
        assert!(late < 2 * PROMPTLY, "{late:?} late: {case}");

        // Keep the lock, or a leader would be elected again.
        guard
    };

    let (_, _guard) = zip(zip(holder, disturb), rival).await;
    assert_eq!(resource.starts.get(), 1, "{case}");
}

#[test]
fn rival_waits_for_the_guard_and_the_thread_however_the_lock_ends() {
    for ending in Ending::all() {
        for disturbance in Disturbance::ALL {
            // The thread ends before the work, while the release is under way, and long after it.
            for thread_time in [WORK / 2, WORK + Duration::from_micros(100), 4 * WORK] {
                run(check_handover(ending, disturbance, thread_time));
            }
        }
    }
}

#[test]
fn thread_outlasts_the_ttl_unless_the_renewals_are_meant_to_stop() {
    for ending in Ending::all() {
        for disturbance in Disturbance::ALL {
            run(check_handover(ending, disturbance, 2 * TTL));
        }
    }
}

#[test]
fn lease_that_stays_in_scope_delays_the_next_holder_only_until_it_expires() {
    run(async {
        let (replicas, _) = start().await;
        for kind in [Kind::Exclusive, Kind::Run] {
            let lease;
            if kind == Kind::Run {
                let guard = acquire_run(&replicas[1]).await;
                lease = guard.lease();
                guard.finish_run(RunOutcome::Succeeded).await.unwrap();
            } else {
                let guard = acquire(&replicas[1], kind).await;
                lease = guard.lease();
                guard.release().await.unwrap();
            }
            assert_eq!(lease.check(), Err(LockError::Released));

            // Even the same task gets the lock again.
            let expires = replicas[1].now() + lease.remaining();
            drop(replicas[1].lock(KEY).wait(secs(60)).await.unwrap());
            assert!((expires..expires + secs(1)).contains(&replicas[1].now()));
        }

        let stats = replicas.stats(1).await;
        assert_eq!((stats.releases_overdue, stats.locks_outlived), (2, 2));
    });
}

/// Begins a run on the second replica, and starts a thread that has its lease for `time`.
async fn begin_run(replicas: &Replicas, resource: &Rc<Resource>, time: Duration) -> (RunGuard, RunPlan) {
    let plan = RunPlan::At(replicas[1].system_time());
    let (guard, _) = replicas[1].job(KEY).begin_run(plan).await.unwrap().unwrap();
    resource.spawn(guard.lease(), time);
    (guard, plan)
}

#[test]
fn finished_run_is_recorded_while_its_thread_keeps_the_lock() {
    run(async {
        let (replicas, resource) = start().await;
        let (guard, plan) = begin_run(&replicas, &resource, secs(5)).await;
        guard.finish_run(RunOutcome::Succeeded).await.unwrap();

        assert!(replicas[2].job(KEY).last_run().await.unwrap().is_some());
        assert_eq!(resource.users.get(), 1);

        assert!(replicas[2].job(KEY).begin_run(plan).await.unwrap().is_none());
        assert_eq!(resource.users.get(), 0);

        let stats = replicas.stats(1).await;
        assert_eq!((stats.runs_finished, stats.runs_interrupted), (1, 0));
    });
}

#[test]
fn thread_that_ends_before_the_record_arrives_does_not_let_the_run_repeat() {
    run(async {
        let (replicas, resource) = start().await;
        let (guard, plan) = begin_run(&replicas, &resource, ms(100)).await;

        replicas.cut(1, 0);
        replicas.cut(1, 2);
        let heal = async {
            replicas.env.sleep(ms(500)).await;
            replicas.heal();
        };
        let finish = zip(guard.finish_run(RunOutcome::Succeeded), heal);
        let ((finished, ()), repeated) = zip(finish, replicas[2].job(KEY).begin_run(plan)).await;

        assert_eq!(finished, Ok(()));
        assert!(repeated.unwrap().is_none());
        assert_eq!(replicas.stats(1).await.locks_lost, 0);
    });
}

#[test]
fn run_with_a_thread_is_not_recorded_when_its_lease_expires_first() {
    run(async {
        let (replicas, resource) = start().await;
        let (guard, _) = begin_run(&replicas, &resource, secs(60)).await;

        replicas.cut(1, 0);
        replicas.cut(1, 2);
        let limit = guard.remaining() + PROMPTLY;
        let finish = guard.finish_run(RunOutcome::Succeeded);
        assert_eq!(
            replicas.env.timeout(limit, finish).await,
            Some(Err(JobError::NotRecorded))
        );
    });
}
