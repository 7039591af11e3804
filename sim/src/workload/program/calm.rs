//! Checks what the documentation promises for a cluster that has recovered. All random operations have ended.

use super::messages::{BURST, LARGE};
use super::services::{NAMED, NUMBERED, SCHEDULED};
use super::{ELECTION, IN_TIME, User};
use crate::program::Task;
use bytes::Bytes;
use quorate_core::{Duration, MAX_EARLY_START, RunOutcome};
use quorate_driver::locks::RunPlan;
use quorate_driver::{LockError, MessageError};
use std::cell::{Cell, RefCell};
use std::error::Error;
use std::rc::Rc;
use std::time::SystemTime;

const WATCHED: &str = "lock 2";
/// Time in which a shard without a worker gets one: the pause after work that has returned, and a pause of the planner.
const SHARD_RESUMES: Duration = Duration::from_millis(2_500);
/// Time in which the numbers of shards even out: the 30 s in which a replica is new, and the moves.
pub(crate) const EVENS_OUT: Duration = Duration::from_secs(45);

pub(super) type Checked = Result<(), Box<dyn Error>>;

/// The last items of a watch and of an election's stream: the tokens of the holders, and the token of the leader.
#[derive(Debug, Default)]
pub(super) struct Subscriber {
    holders: RefCell<Option<Vec<Option<u64>>>>,
    leader: Cell<Option<Option<u64>>>,
}

impl User {
    /// Follows a lock and the election from the start of the process. Also returns the tasks that do so.
    pub(super) async fn subscribe(self) -> (Rc<Subscriber>, Vec<Task<()>>) {
        let (subscriber, mut tasks) = (Rc::new(Subscriber::default()), Vec::new());
        if let Ok(mut watch) = self.cluster.watch_lock(WATCHED).await {
            let subscriber = Rc::clone(&subscriber);
            tasks.push(self.env.spawn(async move {
                while let Some(info) = watch.next().await {
                    let tokens = info.holders.iter().map(|row| row.token).collect();
                    subscriber.holders.replace(Some(tokens));
                }
                subscriber.holders.replace(None);
            }));
        }
        if let Ok(mut leaders) = self.cluster.elect(ELECTION).observe().await {
            let subscriber = Rc::clone(&subscriber);
            tasks.push(self.env.spawn(async move {
                while let Some(leader) = leaders.next().await {
                    subscriber.leader.set(Some(leader.map(|leader| leader.token)));
                }
                subscriber.leader.set(None);
            }));
        }
        (subscriber, tasks)
    }

    pub(super) async fn check(mut self, subscriber: &Subscriber) -> Checked {
        let key = format!("own {}", self.env);
        drop(self.cluster.lock(&key).acquire().await?);
        self.check_node().await?;
        self.check_watches(&key, subscriber).await?;
        self.check_handover(&key).await?;
        self.check_jobs(&key).await?;
        self.check_outcomes(&key).await?;
        self.check_late_state(&key).await?;
        self.check_shards().await?;
        self.check_returned_work(&key).await?;
        self.check_promises(&key).await?;
        self.check_burst().await
    }

    /// Full queues only make requests wait.
    async fn check_burst(&mut self) -> Checked {
        let mut errors = self.request_at_once(&self.topic(), BURST, 5_000).await;
        // Together, these replies are larger than the window.
        let (to, large) = (self.draw_node(), self.cluster.byte_topic(LARGE));
        let requests = [(); 20].map(|()| {
            let topic = large.clone();
            self.env
                .spawn(async move { topic.request(to, &Bytes::new()).await })
        });
        for request in requests {
            errors.extend(request.await.err());
        }
        // A receiver that had declared this node failed says so in its first answer.
        errors.retain(|error| *error != MessageError::Disconnected);
        Ok(check!(
            BurstIsAnswered,
            errors.is_empty(),
            "{} requests fail: {:?}",
            errors.len(),
            errors.first()
        )?)
    }

    async fn check_node(&self) -> Checked {
        let cluster = &self.cluster;
        cluster.ready().await?;
        cluster.ping_coordinator(IN_TIME).await?;
        let (health, status) = (cluster.health().await?, cluster.status().await?);
        let is_well = health.can_lock()
            && health.is_serving()
            && cluster.has_quorum()
            && health.coordinator == status.consensus.coordinator
            && cluster.ping_coordinator(Duration::ZERO).await == Err(LockError::Timeout);
        check!(RecoveredNodeIsHealthy, is_well, "the node reports {health:?}")?;
        let stats = cluster.stats().await?;
        let gauges = [
            stats.members,
            stats.has_quorum,
            stats.can_decide,
            stats.has_standby,
            stats.witness_fails,
        ];
        let truth = [cluster.members().len() as u64, 1, 1, health.has_standby.into(), 0];
        check!(
            RecoveredNodeIsHealthy,
            gauges == truth,
            "the gauges are {gauges:?}, and not {truth:?}"
        )?;
        let is_known = cluster.members().len() == status.members_alive + status.members_suspect
            && cluster
                .events()
                .recent()
                .last()
                .is_some_and(|&(at, _)| at <= cluster.now());
        Ok(check!(
            HandleKnowsMembers,
            is_known,
            "{:?} lists other members than {status:?}",
            cluster.local_addr()
        )?)
    }

    async fn check_watches(&self, key: &str, subscriber: &Subscriber) -> Checked {
        let cluster = &self.cluster;
        let info = cluster.lock_info(WATCHED).await?;
        let holders = info.holders.iter().map(|row| row.token).collect();
        let leader = cluster.elect(ELECTION).leader().await?.map(|leader| leader.token);
        check!(
            WatchIsCurrent,
            subscriber.holders.take() == Some(holders),
            "a watch has a stale state"
        )?;
        check!(
            WatchIsCurrent,
            subscriber.leader.get() == Some(leader),
            "an observer of an election has a stale leader"
        )?;

        let guard = cluster.lock(key).acquire().await?;
        let mut watch = cluster.watch_lock(key).await?;
        watch.next().await;
        drop(guard);
        let mut info = None;
        // Less than a round trip, so most of these futures are dropped before they are done.
        for _ in 0..100 {
            let next = self.env.timeout(Duration::from_micros(50), watch.next());
            info = next.await.flatten().or(info);
        }
        Ok(check!(
            WatchIsCurrent,
            info.is_some_and(|info| info.is_free()),
            "a watch does not report a release"
        )?)
    }

    async fn check_handover(&self, key: &str) -> Checked {
        let (cluster, env) = (&self.cluster, &self.env);
        for revokes in [false, true] {
            let guard = cluster.lock(key).acquire().await?;
            let lock = cluster.lock(key);
            let next = env.spawn(async move { lock.acquire().await.map(drop) });
            env.sleep(IN_TIME).await;
            if revokes {
                let is_noticed = cluster.revoke(guard.token()).await?
                    && env.timeout(IN_TIME, guard.lost()).await.is_some();
                check!(
                    RevocationReachesHolder,
                    is_noticed,
                    "a holder does not notice a revocation"
                )?;
            }
            drop(guard);
            let is_granted = env.timeout(IN_TIME, next).await.transpose()?.is_some();
            check!(
                DroppedLockReachesWaiter,
                is_granted,
                "a dropped lock does not reach its waiter"
            )?;
        }
        Ok(())
    }

    async fn check_jobs(&self, key: &str) -> Checked {
        let (job, due) = (self.cluster.job(key), SystemTime::UNIX_EPOCH + IN_TIME);
        let once = || job.clone().once(due, async |_| Ok::<_, &str>(()));
        let runs = [once().await.ok(), once().await.ok()];
        let last = job.last_run().await?.map(|run| run.due);
        let is_done = runs == [Some(Some(())), Some(None)] && last == Some(due);
        check!(
            RunIsDoneOnce,
            is_done,
            "two calls for one run return {runs:?}, and its record has {last:?}"
        )?;

        // A run can have been done early, while clocks were ahead.
        let (ledger, time) = (
            &self.program.ledger,
            2 * self.program.plan.period + MAX_EARLY_START,
        );
        let (before, began) = (ledger.runs(SCHEDULED), self.cluster.system_time());
        self.env.sleep(time).await;
        Ok(check!(
            PlannedRunIsDoneOrReported,
            ledger.runs(SCHEDULED) != before,
            "no run is done or reported in {time:?} from {began:?} on"
        )?)
    }

    /// The record of a job has the outcome of each attempt, also if its guard is dropped.
    async fn check_outcomes(&self, key: &str) -> Checked {
        let job = self.cluster.job(key);
        let outcomes = [
            RunOutcome::Interrupted,
            RunOutcome::Failed { retry: true },
            RunOutcome::Succeeded,
        ];
        let due = SystemTime::UNIX_EPOCH + 2 * IN_TIME;
        for outcome in outcomes {
            let (guard, _) = job
                .clone()
                .begin_run(RunPlan::At(due))
                .await?
                .ok_or("an unfinished run is skipped")?;
            self.env.sleep(IN_TIME).await;
            match outcome {
                RunOutcome::Interrupted => drop(guard),
                _ => guard.finish_run(outcome).await?,
            }
            self.env.sleep(IN_TIME).await;
            let last = job.last_run().await?;
            let is_recorded = last.as_ref().is_some_and(|last| {
                let took = last.took.unwrap_or_default();
                (last.due, last.outcome) == (due, outcome) && (IN_TIME..2 * IN_TIME).contains(&took)
            });
            check!(
                OutcomeIsRecorded,
                is_recorded,
                "after {outcome:?}, the record has {last:?}"
            )?;
        }
        Ok(())
    }

    /// A request for a leader waits until that leader has shared its state. The state ends with the leadership.
    async fn check_late_state(&mut self, key: &str) -> Checked {
        let (election, topic, payload) = (
            self.cluster.elect(key),
            self.topic(),
            self.draw_payload(None, 400),
        );
        let leadership = election.clone().campaign().await?;
        let request = self
            .env
            .spawn(async move { election.request(&topic, &payload).await });
        self.env.sleep(IN_TIME).await;
        let (state, _lease) = (leadership.share(leadership.token()), leadership.lease());
        let result = request.await;
        check!(
            RequestWaitsForState,
            result.is_ok(),
            "a request returns {result:?}"
        )?;
        leadership.step_down().await?;
        let owners = std::sync::Arc::strong_count(&state);
        Ok(check!(
            ReleaseEndsLease,
            owners == 1,
            "the state of a former leader has {owners} owners"
        )?)
    }

    /// The work of a shard that always returns at once begins once a second.
    async fn check_returned_work(&self, key: &str) -> Checked {
        let starts = Cell::new(0);
        let running = self
            .cluster
            .shards(key, 1)
            .run(|_, _| async { starts.update(|starts| starts + 1) });
        self.env
            .timeout(Duration::from_millis(4_500), running)
            .await
            .transpose()?;
        let starts = starts.get();
        Ok(check!(
            ReturnedWorkResumesAfterPause,
            (3..=5).contains(&starts),
            "the work of a shard begins {starts} times in 4.5 s"
        )?)
    }

    /// Returns whether something becomes true within a time.
    async fn becomes_true(&self, time: Duration, is_true: impl AsyncFn() -> bool) -> bool {
        let end = self.env.now() + time;
        while !is_true().await {
            if self.env.now() > end {
                return false;
            }
            self.env.sleep(time / 16).await;
        }
        true
    }

    async fn check_shards(&mut self) -> Checked {
        let named = self.draw_shard();
        let [payload, second] = [(); 2].map(|()| self.draw_payload(None, 5_000));
        let (plan, ledger) = (&self.program.plan, &self.program.ledger);
        let keys = (0..plan.named).map(|number| format!("{NAMED}/t{number}"));
        for key in keys.chain((0..plan.numbered).map(|number| format!("{NUMBERED}/{number}"))) {
            let has_worker = self
                .becomes_true(SHARD_RESUMES, async || ledger.count_workers(&key) == 1)
                .await;
            check!(
                ShardHasOneWorker,
                has_worker,
                "{key} has {} workers",
                ledger.count_workers(&key)
            )?;
        }
        let (shards, topic) = (self.shards(), self.topic());
        let is_answered = match shards.request(&named, &topic, &payload).await {
            // A receiver that had declared this node failed has lost track of its messages, and the first answer says so.
            Err(error) if error.cause == MessageError::Disconnected => {
                shards.request(named, &topic, &second).await? == second
            }
            reply => reply? == payload,
        };
        check!(ReplyComesFromHandler, is_answered, "a shard gives another reply")?;

        let is_even = async || {
            self.cluster.list_shards().await.is_ok_and(|sets| {
                let mut sets = [NAMED, NUMBERED].into_iter().map(|name| sets.get(name));
                sets.all(|set| {
                    set.is_some_and(|set| {
                        let fewest = set.running.values().min().copied().unwrap_or(0);
                        set.unowned == 0 && set.running.values().all(|&count| count <= fewest + 1)
                    })
                })
            })
        };
        let is_even = self.becomes_true(EVENS_OUT, is_even).await;
        check!(
            ShardsEvenOut,
            is_even,
            "the shards stay uneven: {:?}",
            self.cluster.list_shards().await
        )?;
        let numbered = self.cluster.shards(NUMBERED, plan.numbered);
        let has_owner = async || matches!(numbered.owner(numbered.shard_of(&payload)).await, Ok(Some(_)));
        Ok(check!(
            ShardHasOneWorker,
            self.becomes_true(SHARD_RESUMES, has_owner).await,
            "a shard has no owner"
        )?)
    }
}
