//! Checks what the documentation promises for a cluster that has recovered. All random operations have ended.

use super::messages::{BURST, LARGE};
use super::services::{NAMED, SCHEDULED};
use super::{IN_TIME, User};
use crate::program::Task;
use bytes::Bytes;
use quorate_core::{Duration, MAX_EARLY_START};
use quorate_driver::{LockError, MessageError};
use std::cell::{Cell, RefCell};
use std::error::Error;
use std::rc::Rc;

const WATCHED: &str = "lock 2";
/// Time in which a shard without a worker gets one: the pause after work that has returned, and a pause of the planner.
const SHARD_RESUMES: Duration = Duration::from_millis(2_500);
/// Time in which the numbers of shards even out: the 30 s in which a replica is new, and the moves.
const EVENS_OUT: Duration = Duration::from_secs(45);
/// Time in which no work of a shard may begin. It includes several routine lists of each planner.
const REST: Duration = Duration::from_secs(30);
/// Maximum time for which a process watches the shards.
pub(crate) const SHARD_CHECKS: Duration = EVENS_OUT.saturating_add(REST);

type Checked = Result<(), Box<dyn Error>>;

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
        if let Ok(mut leaders) = self.election.observe().await {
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
        self.check_watches(subscriber).await?;
        self.check_shards().await?;
        self.check_burst().await?;
        self.check_schedule().await?;
        self.check_rest().await?;
        Ok(self.check_feeds().await?)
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

    async fn check_watches(&self, subscriber: &Subscriber) -> Checked {
        let cluster = &self.cluster;
        let info = cluster.lock_info(WATCHED).await?;
        let holders = info.holders.iter().map(|row| row.token).collect();
        let leader = self.election.leader().await?.map(|leader| leader.token);
        check!(
            WatchIsCurrent,
            subscriber.holders.take() == Some(holders),
            "a watch has a stale state"
        )?;
        Ok(check!(
            WatchIsCurrent,
            subscriber.leader.get() == Some(leader),
            "an observer of an election has a stale leader"
        )?)
    }

    async fn check_schedule(&self) -> Checked {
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

    /// Returns whether something becomes true within a time.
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

    async fn check_shards(&mut self) -> Checked {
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
        // The handle can still remember owners from the time of the chaos.
        for name in self.program.plan.names() {
            let (topic, mut payload) = (self.topic(), self.draw_payload(None, 5_000));
            let reply = match self.named.request(&name, &topic, &payload).await {
                // A receiver that had declared this node failed has lost track of its messages, and the first answer
                // says so.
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

        let is_even = async || {
            self.cluster.list_shards().await.is_ok_and(|sets| {
                let mut sets = [NAMED, super::counters::SHARDS]
                    .into_iter()
                    .map(|name| sets.get(name));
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
        // A receiver that had declared this node failed says so in its first answer.
        let key = self.env.to_string();
        match self.add(&key).await {
            Err(MessageError::Disconnected) => Ok(self.add(&key).await?),
            result => Ok(result?),
        }
    }

    /// Each shard keeps its worker after the shards have evened out. New work would have a new token.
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
            stats.entities_running,
            stats.subscribers,
            stats.lock_waits.count().abs_diff(stats.lock_holds.count()),
        ];
        self.report(check!(
            GaugesReturnToZero,
            gauges == [0; 8],
            "an idle node has the gauges {gauges:?}"
        ));
    }
}
