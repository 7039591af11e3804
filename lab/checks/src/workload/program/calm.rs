//! Checks what the documentation promises for a cluster that has recovered. All random operations have ended.

use super::failures::FAILURES_END;
use super::hogs::Hog;
use super::messages::{BURST, LARGE};
use super::services::{NAMED, SCHEDULED};
use super::{IN_TIME, User};
use bytes::Bytes;
use quorate_core::Duration;
use quorate_driver::internal::MAX_EARLY_START;
use quorate_driver::{LockError, MessageError};
use quorate_sim::Task;
use std::cell::{Cell, RefCell};
use std::error::Error;
use std::rc::Rc;

const WATCHED: &str = "lock 2";
/// Time in which a shard without a worker gets one: the pause after work that has returned, and a pause of
/// the planner.
const SHARD_RESUMES: Duration = Duration::from_millis(2_500);
/// Time in which the shard counts even out: the 30 s for which a replica counts as new, plus the moves.
const EVENS_OUT: Duration = Duration::from_secs(45);
/// Time in which no work of a shard may begin. It includes several routine lists of each planner.
const REST: Duration = Duration::from_secs(30);
/// Maximum time for which a process watches the shards.
pub(crate) const SHARD_CHECKS: Duration = FAILURES_END.saturating_add(EVENS_OUT).saturating_add(REST);

pub(super) type Checked = Result<(), Box<dyn Error>>;

/// The latest items from a lock's watch and from an election's stream. A field is `None` before the first
/// item and after the end of its stream.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The tokens of the lock's holders.
    holders: RefCell<Option<Vec<Option<u64>>>>,
    /// The leader's token, if there is a leader.
    leader: Cell<Option<Option<u64>>>,
}

impl User {
    /// Follows a lock and the election from the start of the process. Also returns the tasks that do so.
    pub(super) async fn subscribe(self) -> (Rc<Observed>, Vec<Task<()>>) {
        let observed = Rc::new(Observed::default());
        let mut tasks = Vec::new();

        if let Ok(mut watch) = call!(self.cluster.watch_lock(WATCHED)).await {
            let observed = Rc::clone(&observed);
            tasks.push(self.env.spawn(async move {
                while let Some(info) = call!(watch.next()).await {
                    let tokens = info.holders.iter().map(|row| row.token).collect();
                    observed.holders.replace(Some(tokens));
                }
                observed.holders.replace(None);
            }));
        }

        if let Ok(mut leaders) = call!(self.election.observe()).await {
            let observed = Rc::clone(&observed);
            tasks.push(self.env.spawn(async move {
                while let Some(leader) = call!(leaders.next()).await {
                    observed.leader.set(Some(leader.map(|leader| leader.token)));
                }
                observed.leader.set(None);
            }));
        }

        (observed, tasks)
    }

    pub(super) async fn check(mut self, observed: &Observed, hog: Option<Hog>) -> Checked {
        let key = format!("own {}", self.env);
        let guard = self.cluster.lock(&key).acquire().await?;
        drop(guard);

        self.check_node().await?;
        self.check_watches(observed).await?;
        self.check_failures_end().await?;
        self.check_shard_workers().await?;
        self.check_shard_requests().await?;
        self.check_shards_even_out().await?;
        self.check_siblings().await?;
        self.check_entity_request().await?;
        self.check_burst().await?;
        if let Some(hog) = hog {
            self.check_bystander(hog).await?;
        }
        self.check_schedule().await?;
        self.check_rest().await?;
        Ok(self.check_feeds().await?)
    }

    /// Checks that full queues only make requests wait.
    async fn check_burst(&mut self) -> Checked {
        let mut errors = self.request_at_once(&self.topic(), BURST, 5_000).await;

        // Together, these replies are larger than the window.
        let to = self.draw_node();
        let large = self.cluster.byte_topic(LARGE);
        let requests = [(); 20].map(|()| {
            let topic = large.clone();
            self.env
                .spawn(async move { topic.request(to, &Bytes::new()).await })
        });
        for request in requests {
            if let Err(error) = request.await {
                errors.push(error);
            }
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

        let health = cluster.health().await?;
        let status = cluster.status().await?;

        // Only a node that needs no network can have an answer without waiting.
        let is_local = health.coordinator == Some(cluster.id());
        let at_once = cluster.ping_coordinator(Duration::ZERO).await;
        let keeps_limit = at_once == Err(LockError::Timeout) || (is_local && at_once.is_ok());

        let is_well = health.can_lock()
            && health.is_serving()
            && cluster.has_quorum()
            && health.coordinator == status.consensus.coordinator
            && keeps_limit;
        check!(RecoveredNodeIsHealthy, is_well, "the node reports {health:?}")?;

        let stats = cluster.stats().await?;
        let gauges = [
            stats.members,
            stats.has_quorum,
            stats.can_lock,
            stats.has_standby,
            stats.witness_fails,
        ];
        let truth = [cluster.members().len() as u64, 1, 1, health.has_standby.into(), 0];
        check!(
            RecoveredNodeIsHealthy,
            gauges == truth,
            "the gauges are {gauges:?}, and not {truth:?}"
        )?;

        Ok(check!(
            FinalListIsExact,
            cluster.members().len() == status.members_alive + status.members_suspect,
            "{:?} lists other members than {status:?}",
            cluster.local_addr()
        )?)
    }

    async fn check_watches(&self, observed: &Observed) -> Checked {
        let cluster = &self.cluster;
        let info = cluster.lock_info(WATCHED).await?;
        let holders = info.holders.iter().map(|row| row.token).collect();
        let leader = self.election.leader().await?.map(|leader| leader.token);

        check!(
            WatchIsCurrent,
            observed.holders.take() == Some(holders),
            "a watch has a stale state"
        )?;
        Ok(check!(
            WatchIsCurrent,
            observed.leader.get() == Some(leader),
            "an observer of an election has a stale leader"
        )?)
    }

    async fn check_schedule(&self) -> Checked {
        let ledger = &self.program.ledger;
        let before = ledger.runs(SCHEDULED);
        let began = self.cluster.system_time();

        // A run may have been done early, while clocks were ahead.
        let time = 2 * self.program.plan.period + MAX_EARLY_START;
        self.env.sleep(time).await;
        Ok(check!(
            PlannedRunIsDoneOrReported,
            ledger.runs(SCHEDULED) != before,
            "no run is done or reported in {time:?} from {began:?} on"
        )?)
    }

    /// Polls `is_true`, and returns whether it becomes true within `time`.
    pub(super) async fn becomes_true(&self, time: Duration, is_true: impl AsyncFn() -> bool) -> bool {
        let end = self.env.now() + time;
        while !is_true().await {
            if self.env.now() > end {
                return false;
            }
            self.env.sleep(time / 16).await;
        }
        true
    }

    async fn check_shard_workers(&self) -> Checked {
        let ledger = &self.program.ledger;
        for key in self.program.plan.shard_keys() {
            let has_worker = async || ledger.workers(&key).len() == 1;
            check!(
                ShardHasOneWorker,
                self.becomes_true(SHARD_RESUMES, has_worker).await,
                "{key} has workers with the tokens {:?}",
                ledger.workers(&key)
            )?;
        }
        Ok(())
    }

    /// Checks that a request reaches each named shard, although the handle may still remember owners from the
    /// chaos.
    async fn check_shard_requests(&mut self) -> Checked {
        for name in self.program.plan.names() {
            let topic = self.topic();
            let mut payload = self.draw_payload(None, 5_000);
            let reply = match self.named.request(&name, &topic, &payload).await {
                // A receiver that had declared this node failed has lost track of its messages, and the first
                // answer says so.
                Err(error) if error.cause == MessageError::Disconnected => {
                    payload = self.draw_payload(None, 5_000);
                    self.named.request(&name, &topic, &payload).await?
                }
                reply => reply?,
            };
            check!(
                ReplyComesFromHandler,
                reply == payload,
                "a shard gives another reply"
            )?;
        }
        Ok(())
    }

    async fn check_shards_even_out(&self) -> Checked {
        let is_even = async || {
            let Ok(sets) = self.cluster.list_shards().await else {
                return false;
            };
            [NAMED, super::counters::SHARDS, super::siblings::SHARDS]
                .into_iter()
                .all(|name| {
                    sets.get(name).is_some_and(|set| {
                        let fewest = set.running.values().min().copied().unwrap_or(0);
                        set.unowned == 0 && set.running.values().all(|&count| count <= fewest + 1)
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
        Ok(())
    }

    async fn check_entity_request(&mut self) -> Checked {
        // A receiver that had declared this node failed says so in its first answer.
        let key = self.env.to_string();
        match self.add(&key).await {
            Err(MessageError::Disconnected) => Ok(self.add(&key).await?),
            result => Ok(result?),
        }
    }

    /// Checks that each shard keeps its worker once the shards have evened out. New work would have a new
    /// token.
    async fn check_rest(&self) -> Checked {
        let ledger = &self.program.ledger;
        let keys = self.program.plan.shard_keys();
        let workers: Vec<_> = keys.map(|key| (ledger.workers(&key), key)).collect();

        self.env.sleep(REST).await;
        for (before, key) in workers {
            let after = ledger.workers(&key);
            check!(
                ShardsComeToRest,
                after == before,
                "the workers of {key} had the tokens {before:?}, and have {after:?} after {REST:?}"
            )?;
        }
        Ok(())
    }

    /// Checks the gauges of a node when all of its tasks have ended.
    pub(super) async fn check_gauges(self) {
        self.env.sleep(IN_TIME).await;
        let Ok(stats) = self.cluster.stats().await else {
            return;
        };

        let gauges = [
            stats.locks_held,
            stats.lock_requests_open,
            stats.runs_late,
            stats.shards_running,
            stats.shards_unowned,
            stats.shards_failing,
            stats.leaders_failing,
            (stats.leaders_failed + stats.shards_failed).abs_diff(self.failed.get()),
            stats.entities_running,
            stats.subscribers,
            stats.receivers_skipped,
            stats.lock_waits.count().abs_diff(stats.lock_holds.count()),
        ];
        self.report(check!(
            GaugesReturnToZero,
            gauges == [0; 12],
            "an idle node has the gauges {gauges:?}"
        ));
    }
}
