//! The loops that run beside the random operations: shards, entities, and a job with a schedule.

use super::User;
use super::failures::{Attempts, Ending, Work};
use super::ledger::{Progress, Share};
use quorate_core::locks::MAX_KEY_BYTES;
use quorate_core::{ClusterEvent, Duration};
use quorate_driver::{Lease, Shards, WorkError};
use quorate_sim::Schedule;
use quorate_sim::lab::Random;
use std::rc::Rc;

pub(super) const NAMED: &str = "tenants";
pub(super) const SCHEDULED: &str = "scheduled";

/// Returns the key of a named shard's lock.
pub(super) fn shard_key(name: &str) -> String {
    format!("shard:{NAMED}/{name}")
}

/// The settings on which all processes agree.
#[derive(Debug)]
pub(super) struct Plan {
    /// The number of named shards.
    pub(super) named: usize,
    /// The number of shards for entities.
    pub(super) numbered: usize,
    /// The number of shards in the set that never fails.
    pub(super) parts: usize,
    pub(super) period: Duration,
    /// The number of jobs without a schedule.
    pub(super) jobs: u64,
    /// The length of their keys, in bytes. A witness record has no room for many long keys.
    job_key_bytes: usize,
    /// Whether the first shard, and all shards of some replicas, keep failing during the chaos.
    has_broken_shards: bool,
}

impl Plan {
    pub(super) fn draw(schedule: &Schedule) -> Self {
        let mut random = Random::new(schedule.seed, "services", 0);
        // A small table has 64 locks.
        let most = if schedule.small { 6 } else { 24 };
        Self {
            named: random.scale(1, most) as usize,
            numbered: random.scale(1, 4) as usize,
            period: random.scaled_millis(1_000, 8_000),
            jobs: random.scale(2, 64),
            job_key_bytes: random.choose(&[8, 64, MAX_KEY_BYTES]),
            has_broken_shards: random.one_in(4),
            parts: random.between(1, 3) as usize,
        }
    }

    /// Returns the names of the named shards.
    pub(super) fn names(&self) -> impl Iterator<Item = String> + use<> {
        (0..self.named).map(|number| format!("t{number}"))
    }

    /// Returns the keys of the locks of the named shards.
    pub(super) fn shard_keys(&self) -> impl Iterator<Item = String> + use<> {
        self.names().map(|name| shard_key(&name))
    }

    pub(super) fn job_key(&self, number: u64) -> String {
        format!("{:.<1$}", format!("job {number}"), self.job_key_bytes)
    }
}

impl User {
    /// Runs a loop. During the chaos, it is sometimes dropped and started again.
    pub(super) async fn keep_running<F>(&mut self, mut start: impl FnMut(&mut Self) -> F)
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        let result = loop {
            let limit = self.random.millis(1_000, 200_000);
            let is_dropped = self.env.true_time() + limit < self.program.until;
            let timeout = if is_dropped { limit } else { Duration::MAX };

            let running = start(self);
            if let Some(result) = self.env.timeout(timeout, running).await {
                break result;
            }
        };

        // A loop may only return by itself once the node is leaving.
        let is_leaving = self
            .env
            .timeout(Duration::ZERO, call!(self.cluster.leaving()))
            .await
            .is_some();
        self.report(check!(
            LoopEndsOnlyAtShutdown,
            is_leaving,
            "a loop returns {result:?}"
        ));
    }

    pub(super) fn draw_shard(&mut self) -> String {
        format!("t{}", self.random.below(self.program.plan.named as u64))
    }

    /// Returns the work of a shard. During the chaos, it sometimes returns, fails or panics by itself. The
    /// `lasting` names are never removed.
    fn shard_work(&mut self, lasting: &[String]) -> impl Fn(String, Lease) -> Work + use<> {
        let lasting: Vec<_> = lasting.iter().map(|name| shard_key(name)).collect();
        let attempts = Attempts::new(self, move |key| lasting.iter().any(|known| known == key));
        let is_replica_broken = self.random.one_in(4);

        let user = self.fork();
        move |name, lease| {
            let Self { program, env, .. } = &user;
            let is_broken = program.plan.has_broken_shards && (is_replica_broken || name == "t0");
            let longest = if is_broken { 500 } else { 400_000 };
            let mut time = Duration::from_millis(env.random() % longest);
            if env.true_time() + time >= program.until {
                time = Duration::MAX;
            }

            let ending = if !user.has_chaos() {
                Ending::Ok
            } else if is_broken {
                Ending::draw_failure(env)
            } else if env.random().is_multiple_of(4) {
                Ending::Error
            } else {
                Ending::Ok
            };

            let requests = user.serve_inbox(&lease);
            let work = Rc::clone(&program.ledger).work(env.clone(), lease.clone(), Share::EXCLUSIVE, time);
            attempts.start(lease, ending, first_of(async { _ = work.await }, requests))
        }
    }

    pub(super) async fn run_shards(mut self) {
        let start = |user: &mut Self| {
            let ttl = user.draw_ttl();
            let mut named = call!(user.named.clone().ttl(ttl));
            if let Some(millis) = user.random.choose(&[None, Some(0), Some(100), Some(1_000)]) {
                named = call!(named.finish_within(Duration::from_millis(millis)));
                named = call!(named.backoff(Duration::from_secs(1), Duration::from_secs(12)));
            }

            let names = user.program.plan.names();
            let lasting: Vec<_> = names.filter(|_| !user.random.one_in(4)).collect();
            let work = user.shard_work(&lasting);
            let change_names = user.change_names(named.clone(), lasting);
            let loops = first_of(
                call!(named.run(work)),
                first_of(user.run_entities(), user.run_feeds()),
            );
            first_of(loops, change_names)
        };
        self.keep_running(start).await;
    }

    /// Gives this replica only some of the shard names for a while. It only completes with an error.
    fn change_names(
        &mut self,
        shards: Shards<String>,
        some: Vec<String>,
    ) -> impl Future<Output = Result<(), WorkError>> + use<> {
        let all = self.program.plan.names();

        // Both changes happen before the chaos ends.
        let env = self.env.clone();
        let longest = self.program.until.saturating_since(env.true_time()) / 2;
        let before = self.random.scaled_millis(1, 20_000).min(longest);
        let pause = self.random.scaled_millis(1, 20_000).min(longest);

        async move {
            env.sleep(before).await;
            call!(shards.set_names(some))?;
            env.sleep(pause).await;
            shards.set_names(all)?;
            std::future::pending().await
        }
    }

    pub(super) async fn run_schedule(mut self) {
        let start = |user: &mut Self| {
            let program = Rc::clone(&user.program);
            let env = user.env.clone();
            let ttl = user.draw_ttl();
            let ledger = Rc::clone(&program.ledger);
            let period = program.plan.period;
            let mut events = user.cluster.events();

            let job = call!(user.cluster.job(SCHEDULED).ttl(ttl).every(period));
            let worker = Rc::new(user.fork());
            let work = move |due, lease| {
                let worker = Rc::clone(&worker);
                let program = Rc::clone(&program);
                let env = env.clone();
                async move {
                    // During the chaos, one attempt in 16 overruns its period, two fail, and one panics.
                    let has_chaos = env.true_time() < program.until;
                    let luck = env.random() % 16;
                    let is_overdue = has_chaos && luck == 0;
                    let time = if is_overdue { 2 * period } else { period / 16 };
                    let progress = Rc::clone(&program.ledger)
                        .work(env, lease, Share::EXCLUSIVE, time)
                        .await;

                    match luck {
                        1 | 2 if has_chaos => return Err("on purpose"),
                        3 if has_chaos => super::failures::panic_quietly(),
                        _ => {}
                    }
                    if progress == Progress::Complete {
                        worker.on_success(SCHEDULED, due);
                    }
                    Ok(())
                }
            };
            let running = call!(job.backoff(period / 8, period).run(work));

            let count_reports = async move {
                while let Some(event) = call!(events.next()).await {
                    if let ClusterEvent::RunFailed { key, .. } | ClusterEvent::RunsMissed { key, .. } = event
                        && key == SCHEDULED
                    {
                        ledger.on_run(SCHEDULED, None);
                    }
                }
                std::future::pending().await
            };

            first_of(running, count_reports)
        };
        self.keep_running(start).await;
    }
}

/// Runs two futures until one of them is done.
pub(super) fn first_of<T>(
    first: impl Future<Output = T>,
    second: impl Future<Output = T>,
) -> impl Future<Output = T> {
    // The boxes keep nested calls small.
    let mut first = Box::pin(first);
    let mut second = Box::pin(second);
    std::future::poll_fn(move |cx| match first.as_mut().poll(cx) {
        std::task::Poll::Pending => second.as_mut().poll(cx),
        done => done,
    })
}
