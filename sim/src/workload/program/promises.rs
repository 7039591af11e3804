//! Checks the results and times that the documentation promises for single calls. They use keys and topics that no other
//! process uses, in a cluster that has recovered.

use super::calm::Checked;
use super::ledger::Share;
use super::{IN_TIME, User};
use crate::checkers::rules::Rule::{self, *};
use bytes::Bytes;
use core::fmt::Debug;
use quorate_core::{ClusterEvent, Duration, LostReason, MAX_EARLY_START, NodeId, RunOutcome};
use quorate_driver::locks::RunPlan;
use quorate_driver::{LeaseState, LockError, MessageError, WorkError};
use std::cell::Cell;
use std::future::pending;
use std::time::SystemTime;

const SECOND: Duration = Duration::from_secs(1);

fn expect<T: PartialEq + Debug>(rule: Rule, seen: T, promised: T) -> Result<(), String> {
    check!(
        rule,
        seen == promised,
        "the result is {seen:?}, and not {promised:?}"
    )
}

impl User {
    pub(super) async fn check_promises(&mut self, key: &str) -> Checked {
        self.check_held_lock(key).await?;
        self.check_lease(key).await?;
        self.check_topic(key).await?;
        self.check_single_runs(key).await?;
        self.check_schedule(key).await?;
        self.check_removed_shard(key).await
    }

    /// Runs a call that has to take this time.
    async fn takes<T>(&self, time: Duration, what: &str, call: impl Future<Output = T>) -> Result<T, String> {
        let began = self.env.now();
        let output = self.env.timeout(time + IN_TIME, call).await;
        let took = self.env.now() - began;
        let output = output.filter(|_| took + IN_TIME >= time);
        require!(
            CallTakesItsTime,
            output,
            "{what} takes {took:?}, and not {time:?}"
        )
    }

    fn draw_time(&mut self) -> Duration {
        self.random.millis(300, 900)
    }

    async fn check_held_lock(&mut self, key: &str) -> Checked {
        let (wait, units) = (self.draw_time(), self.random.between(2, 3) as u32);
        let (cluster, owner) = (&self.cluster, self.cluster.id());
        let request = cluster.semaphore(key, 3).units(units).ttl(SECOND);
        let guard = request.clone().metadata("name", key).acquire().await?;
        let waiting = request.clone().wait(wait);
        let waiter = self.env.spawn(waiting.acquire());
        self.env.sleep(IN_TIME).await;

        let (info, token) = (cluster.lock_info(key).await?, guard.token());
        let rows = info.holders.iter().chain(&info.waiters);
        let rows = rows.map(|row| {
            (
                row.owner,
                row.token,
                row.units,
                row.ttl,
                row.waiting,
                row.get("name"),
            )
        });
        let promised = vec![
            (owner, Some(token), units, SECOND, 1, Some(key)),
            (owner, None, units, SECOND, 1, None),
        ];
        expect(
            ListShowsRequests,
            (rows.collect(), info.is_free()),
            (promised, false),
        )?;
        let holder = match request.try_acquire().await {
            Err(LockError::Held {
                token,
                owner,
                waiting,
                ..
            }) => Some((token, owner, waiting)),
            _ => None,
        };
        expect(ErrorNamesCause, holder, Some((token, owner, 1)))?;
        let other = cluster.lock(key).try_acquire().await;
        expect(ErrorNamesCause, other.err(), Some(LockError::OtherCapacity(3)))?;
        let waited = self.takes(wait - IN_TIME, "a wait for a lock", waiter).await?;
        expect(ErrorNamesCause, waited.err(), Some(LockError::Timeout))?;
        Ok(guard.release().await?)
    }

    /// A lease follows its `ttl`. After a revocation, its holder has the rest of the lease to stop.
    async fn check_lease(&self, key: &str) -> Checked {
        let (cluster, max_ttl) = (&self.cluster, self.cluster.config().max_ttl);
        let guard = cluster.lock(key).ttl(SECOND).acquire().await?;
        // The first renewal can come at once.
        guard.changed(guard.state()).await;
        let (renewed_at, lease) = (self.env.now(), guard.remaining());
        // While it is in flight, the renewal of another lease of this process can repeat it.
        self.env.sleep(IN_TIME).await;
        let renewal = self.env.timeout(SECOND / 3, guard.changed(guard.state())).await;
        // A leader with a witness may grant less than the ttl. A renewal also goes out early together with another one.
        let took = self.env.now() - renewed_at;
        check!(
            CallTakesItsTime,
            renewal.is_some() && took + IN_TIME >= lease / 3,
            "the renewal of a lease of {lease:?} takes {took:?}, and not a third of the lease"
        )?;
        for ttl in [max_ttl, SECOND] {
            guard.set_ttl(ttl).await?;
            self.env.sleep(IN_TIME).await;
            // With a witness, the `max_ttl` of the leader limits each lease.
            let left = guard.remaining();
            check!(
                LeaseFollowsTtl,
                (ttl.min(self.program.min_ttl) / 2..=ttl).contains(&left),
                "a lease of {ttl:?} has {left:?} left"
            )?;
        }
        cluster.revoke(guard.token()).await?;
        let (reason, left) = (guard.lost().await, guard.remaining());
        let stopping = LeaseState::Stopping {
            reason: LostReason::Revoked,
            until: cluster.now() + left,
        };
        expect(
            LeaseIsConsistent,
            (guard.state(), guard.should_finish()),
            (stopping, true),
        )?;
        let end = self
            .takes(left, "the end of a lease", guard.changed(stopping))
            .await?;
        expect(LeaseIsConsistent, end, LeaseState::Lost(reason))?;
        Ok(expect(
            ErrorNamesCause,
            guard.release().await,
            Err(LockError::Lost(reason)),
        )?)
    }

    async fn check_topic(&mut self, key: &str) -> Checked {
        let (time, concurrency) = (self.draw_time(), self.random.between(1, 3) as usize);
        let (cluster, env, empty) = (&self.cluster, &self.env, &Bytes::new());
        let (own, topic) = (cluster.id(), cluster.byte_topic(key).concurrency(concurrency));
        let (served, clock) = (topic.clone(), env.clone());
        let server = env.spawn(async move {
            let handle = |payload, _| {
                let work = clock.sleep(time);
                async {
                    work.await;
                    Ok(payload)
                }
            };
            served.serve(handle).await
        });
        let request = || {
            let topic = topic.clone();
            env.spawn(async move { topic.request(own, &Bytes::new()).await })
        };
        env.sleep(IN_TIME).await;
        let requests: Vec<_> = (0..2 * concurrency).map(|_| request()).collect();
        let replies = async {
            for request in requests {
                request.await?;
            }
            Ok::<_, MessageError>(())
        };
        self.takes(2 * time, "a second round of requests", replies)
            .await??;

        let hasty = topic.clone().timeout(time / 2);
        let late = self
            .takes(time / 2, "a timeout", hasty.request(own, empty))
            .await?;
        let stranger = NodeId::from_bytes([7; 16]);
        let unknown = hasty.request(stranger, empty).await;
        let unled = cluster.elect(key).request(&hasty, empty).await;
        env.sleep(time).await;
        let running = request();
        env.sleep(IN_TIME).await;
        server.cancel();
        let errors = [late, unknown, unled, running.await, request().await];
        let promised = [
            MessageError::Timeout,
            MessageError::UnknownMember(stranger),
            MessageError::NoHolder,
            MessageError::Dropped,
            MessageError::NotServed,
        ];
        expect(ErrorNamesCause, errors, promised.map(Err))?;
        self.check_stuck_handler(key, time).await
    }

    /// A handler that never returns stops its senders, after one queue and at most one window.
    async fn check_stuck_handler(&self, key: &str, time: Duration) -> Checked {
        let (cluster, tuning) = (&self.cluster, &self.cluster.config().tuning);
        let topic = cluster.byte_topic(key).concurrency(1).timeout(time);
        let served = topic.clone();
        let server = self
            .env
            .spawn(async move { served.serve(|_, _| pending()).await });
        self.env.sleep(IN_TIME).await;
        let least = tuning.message_queue_size;
        let most = least + 2 + (tuning.send_queue_size + tuning.window_messages) / 5;
        let casts = async {
            for count in 0..=most {
                if let Err(error) = topic.cast(cluster.id(), &Bytes::new()).await {
                    return Some((count > least, error));
                }
            }
            None
        };
        let end = self.takes(time, "a wait for room", casts).await?;
        server.cancel();
        Ok(expect(ErrorNamesCause, end, Some((true, MessageError::Full)))?)
    }

    async fn check_single_runs(&mut self, key: &str) -> Checked {
        let (time, job) = (self.draw_time(), self.cluster.job(key));
        let due = SystemTime::UNIX_EPOCH + SECOND;
        let endless = job
            .clone()
            .timeout(time)
            .once(due, |_| pending::<Result<(), ()>>());
        let endless = self.takes(time, "work with a time limit", endless).await?;
        expect(ErrorNamesCause, endless, Err(WorkError::TimedOut(time)))?;
        let late = job.clone().max_delay(time).begin_run(RunPlan::At(due)).await;
        let now = match late {
            Err(WorkError::TooLate { now, .. }) => Some(now),
            _ => None,
        };
        let now = require!(ErrorNamesCause, now, "a late run returns {late:?}")?;
        let early = job
            .clone()
            .once(now + 2 * MAX_EARLY_START, async |_| Ok::<_, ()>(()))
            .await;
        let is_refused = matches!(early, Err(WorkError::TooEarly { .. }));
        check!(RunIsNotEarly, is_refused, "an early run returns {early:?}")?;

        // While one run works, a later run replaces the run that waits.
        let begin = |due| self.env.spawn(job.clone().begin_run(RunPlan::At(due)));
        let (guard, _) = begin(due).await?.ok_or("a failed run is skipped")?;
        let (waiting, later) = (begin(due + SECOND), begin(due + 2 * SECOND));
        let replaced = self.takes(SECOND, "the replacement of a run", waiting).await?;
        expect(ErrorNamesCause, replaced.err(), Some(WorkError::Replaced))?;
        guard.finish_run(RunOutcome::Succeeded).await?;
        let (guard, due) = later.await?.ok_or("a later run is skipped")?;
        guard.finish_run(RunOutcome::Failed { retry: false }).await?;
        expect(
            ErrorNamesCause,
            begin(due).await.err(),
            Some(WorkError::FailedBefore { due }),
        )?;
        Ok(expect(OutcomeIsRecorded, job.remove_run().await?, Some(due))?)
    }

    /// The first run succeeds, the second fails in each attempt, and the third takes three and a half periods.
    async fn check_schedule(&self, key: &str) -> Checked {
        let (env, first, job) = (&self.env, &Cell::new(None), self.cluster.job(key));
        let number = |due: SystemTime| {
            first.set(first.get().or(Some(due)));
            let since = first.get().and_then(|first| due.duration_since(first).ok());
            since.unwrap_or_default().as_secs()
        };
        let mut events = self.cluster.events();
        let scheduled = job.clone().every(SECOND).backoff(SECOND / 8, SECOND / 4);
        let running = scheduled.run(|due, _| async move {
            match number(due) {
                1 => return Err("on purpose"),
                2 => env.sleep(SECOND * 7 / 2).await,
                _ => {}
            }
            Ok(())
        });
        env.timeout(SECOND * 13 / 2, running).await.transpose()?;
        let mut seen = Vec::new();
        while let Some(Some(event)) = env.timeout(Duration::ZERO, events.next()).await {
            let (of, what, due, count) = match event {
                ClusterEvent::RunFinished { key, due, .. } => (key, "finished", due, 1),
                ClusterEvent::RunFailed {
                    key, due, attempt, ..
                } => (key, "failed", due, attempt),
                ClusterEvent::RunOverdue { key, due } => (key, "overdue", due, 1),
                ClusterEvent::RunsMissed { key, last, count } => (key, "missed", last, count),
                _ => continue,
            };
            // The first run begins at any time in its period, so it can be overdue.
            let is_compared = of == key && number(due) <= 5 && (what, number(due)) != ("overdue", 0);
            seen.extend(is_compared.then_some((what, number(due), count)));
        }
        let failures = (1..=5).map(|attempt| ("failed", 1, attempt));
        let rest = [
            ("missed", 1, 1),
            ("overdue", 2, 1),
            ("finished", 2, 1),
            ("missed", 4, 2),
            ("finished", 5, 1),
        ];
        let promised = [("finished", 0, 1)].into_iter().chain(failures).chain(rest);
        expect(PlannedRunIsDoneOrReported, seen, promised.collect())?;
        let again = job.begin_run(RunPlan::UnlessWithin(3 * SECOND)).await?;
        Ok(expect(RunIsDoneOnce, again.is_none(), true)?)
    }

    /// The work of a shard whose name is removed has the time `finish_within`. A new name gets a worker.
    async fn check_removed_shard(&mut self, key: &str) -> Checked {
        let time = self.draw_time();
        let shards = self.cluster.named_shards(key, ["old"]).finish_within(time);
        let (ledger, env) = (self.program.ledger.clone(), self.env.clone());
        let running = self.env.spawn(shards.clone().run(move |_, lease| {
            let claim = ledger.claim(&env, &lease, Share::EXCLUSIVE);
            async move {
                let _claim = claim;
                pending().await
            }
        }));
        let count = |name| self.program.ledger.count_workers(&format!("{key}/{name}"));
        self.env.sleep(SECOND).await;
        shards.set_names(["new"])?;
        self.env.sleep(time - IN_TIME).await;
        expect(ShardHasOneWorker, ["old", "new"].map(count), [1, 1])?;
        self.env.sleep(2 * IN_TIME).await;
        expect(ShardHasOneWorker, ["old", "new"].map(count), [0, 1])?;
        let info = self.cluster.list_shards().await?.remove(key).unwrap_or_default();
        running.cancel();
        let seen = (info.count, info.running, info.unowned, info.moves);
        Ok(expect(
            ListShowsRequests,
            seen,
            (1, [(self.cluster.id(), 1)].into(), 0, 0),
        )?)
    }
}
