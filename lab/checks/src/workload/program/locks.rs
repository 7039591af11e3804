//! Random operations on locks, elections, jobs and lists.

use super::User;
use super::failures::{Attempts, Ending};
use super::ledger::{Claim, Progress, Share};
use super::services::first_of;
use crate::checkers::success_note;
use quorate_core::{Duration, LockFilter};
use quorate_driver::internal::LeaseState;
use quorate_driver::locks::{RunOutcome, RunPlan};
use quorate_driver::{Lease, LockBuilder, LockGuard};
use quorate_sim::Env;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::SystemTime;

impl User {
    pub(super) fn draw_ttl(&mut self) -> Duration {
        self.random
            .choose(&[Duration::from_secs(1), self.cluster.config().max_ttl])
    }

    fn draw_key(&mut self) -> String {
        format!("lock {}", self.random.choose(&[0, 0, 0, 1, 1, 1, 2]))
    }

    /// Draws a text for metadata. A few are too long.
    fn draw_text(&mut self) -> String {
        "x".repeat(self.random.scale(1, 520) as usize)
    }

    fn draw_request(&mut self) -> (LockBuilder, Share) {
        let key = self.draw_key();
        let units = self.random.between(1, 3) as u32;
        let (request, share) = match self.random.below(6) {
            0 => (self.cluster.lock_shared(key), Share::SHARED),
            1 => (
                call!(self.cluster.semaphore("pool", 3).units(units)),
                Share(units, 3),
            ),
            _ => (self.cluster.lock(key), Share::EXCLUSIVE),
        };

        let request = match self.random.below(6) {
            0 => call!(request.priority(units as u8)),
            1 => call!(request.metadata("text", self.draw_text())),
            2 => call!(request.wait(self.random.scaled_millis(1, 2_000))),
            _ => request,
        };
        (call!(request.ttl(self.draw_ttl())), share)
    }

    /// Claims the lock of a guard. A thread sometimes keeps the claim, however the guard ends.
    fn claim(&self, lease: &Lease, share: Share) -> Claim {
        let claim = self.program.ledger.claim(&self.env, lease, share);
        claim.maybe_start_thread(&self.env);
        claim
    }

    pub(super) async fn use_locks(&mut self) {
        let (request, share) = self.draw_request();
        let time = self.random.scaled_millis(1, 2_000);

        let result = match self.random.below(16) {
            0..7 => call!(request.acquire()).await,
            7..9 => call!(request.try_acquire()).await,
            9..14 => {
                let _ = call!(request.run(|lease| self.work(lease, share, time))).await;
                return;
            }
            _ => {
                self.lock_all(time).await;
                return;
            }
        };
        if let Ok(guard) = result {
            self.hold(guard, share).await;
        }
    }

    async fn lock_all(&mut self, time: Duration) {
        let mut keys: Vec<_> = (0..self.random.below(4)).map(|_| self.draw_key()).collect();
        keys.extend((1..self.random.scale(1, 40)).map(|number| format!("further {number}")));
        let wait = self.random.choose(&[Duration::ZERO, time, Duration::MAX]);
        let request = call!(self.cluster.lock_all(&keys).ttl(self.draw_ttl()).wait(wait));
        keys.sort();
        keys.dedup();

        if self.random.one_in(3) {
            let _ = call!(request.run(|leases| self.work_under_all(&keys, leases, time))).await;
            return;
        }
        let Ok(guards) = call!(request.acquire()).await else {
            return;
        };

        // The guards must cover each requested key exactly once, in sorted order.
        let held = guards
            .iter()
            .filter(|guard| guard.is_held())
            .map(|guard| guard.key());
        self.report(check!(
            AllLocksAreHeld,
            held.eq(&keys),
            "{keys:?} are requested, and {guards:?} returned"
        ));

        let _claims: Vec<_> = guards
            .iter()
            .map(|guard| self.claim(guard, Share::EXCLUSIVE))
            .collect();
        self.env.sleep(time).await;
    }

    /// Works under the leases of all these keys. It has to be dropped as soon as one of them ends.
    async fn work_under_all(&self, keys: &[String], leases: BTreeMap<String, Lease>, time: Duration) {
        let check_leases = || {
            let held = leases.values().filter(|lease| lease.is_held()).map(Lease::key);
            self.report(check!(
                AllLocksAreHeld,
                held.eq(keys),
                "{keys:?} are requested, and work goes on under {leases:?}"
            ));
        };

        check_leases();
        let _claims: Vec<_> = leases
            .values()
            .map(|lease| self.claim(lease, Share::EXCLUSIVE))
            .collect();
        self.env.sleep(time).await;
        check_leases();
    }

    fn work(&self, lease: Lease, share: Share, time: Duration) -> impl Future<Output = ()> + use<> {
        let work = Rc::clone(&self.program.ledger).work(self.env.clone(), lease, share, time);
        async { _ = work.await }
    }

    /// Uses a guard in several steps that follow each other closely, and releases it.
    async fn hold(&mut self, guard: LockGuard, share: Share) {
        let claim = self.claim(&guard, share);
        for _ in 0..self.random.below(4) {
            let env = self.env.clone();
            let ttl = self.draw_ttl();
            let state = guard.state();
            let lease: &Lease = &guard;
            let time = Duration::from_micros(self.random.scale(100, 1_500_000));

            // Call one method of the guard, and compare its result with the guard's state.
            let is_consistent = match self.random.below(16) {
                0..5 => {
                    claim.on_set_ttl(ttl);
                    env.timeout(time, call!(guard.set_ttl(ttl))).await != Some(Ok(()))
                        || guard.ttl() == ttl
                        || !guard.is_held()
                }
                5 => {
                    call!(guard.stop_renewing());
                    true
                }
                6 => {
                    guard.give_up();
                    true
                }
                7..9 => env.timeout(time, guard.changed(state)).await != Some(state),
                9 => env.timeout(time, call!(lease.at_risk())).await <= Some(self.cluster.config().max_ttl),
                10 => env.timeout(time, call!(lease.ended())).await.is_none() || !guard.is_held(),
                11 => {
                    env.timeout(time, call!(lease.finish_requested())).await.is_none()
                        || guard.should_finish()
                }
                _ => env.timeout(time, call!(guard.lost())).await.is_none() || !guard.is_held(),
            };

            // Whatever the step was, the guard's accessors must agree with each other.
            let has_ended = matches!(guard.state(), LeaseState::Lost(_) | LeaseState::Released);
            let is_consistent = is_consistent
                && guard.check().ok() == guard.is_held().then(|| guard.token())
                && has_ended == guard.remaining().is_zero();
            self.report(check!(
                LeaseIsConsistent,
                is_consistent,
                "the reports of {guard:?} contradict each other"
            ));
        }

        drop(claim);
        let lease = guard.uncounted_lease();
        if self.random.one_in(2) {
            let _ = call!(guard.release()).await;
        } else {
            drop(guard);
        }
        self.report(check!(
            ReleaseEndsLease,
            !lease.is_held(),
            "{lease:?} is held after its release"
        ));
    }

    pub(super) async fn use_election(&mut self) {
        let value = self.draw_text();
        let time = self.random.scaled_millis(1, 2_000);
        let priority = self.random.below(2) as u8;
        let election = call!(
            self.election
                .clone()
                .value(&value)
                .ttl(self.draw_ttl())
                .priority(priority)
        );

        if self.random.one_in(8) {
            let _ = call!(election.leader()).await;
        } else if self.random.one_in(2) {
            // Without the timeout, the loop would run until the shutdown.
            let fails = self.random.one_in(4);
            let attempts = Attempts::new(self, |_| true);
            let work = |lease: Lease| {
                let ending = if fails {
                    Ending::draw_failure(&self.env)
                } else {
                    Ending::Ok
                };
                let requests = self.serve_inbox(&lease);
                let work = first_of(requests, self.work(lease.clone(), Share::EXCLUSIVE, time));
                attempts.start(lease, ending, work)
            };
            let leading = call!(election.lead(work));
            self.env.timeout(time * 8, leading).await;
        } else if let Ok(leadership) = call!(election.clone().campaign()).await {
            let claim = self.claim(&leadership, Share::EXCLUSIVE);
            let token = election.lease().map(|lease| lease.token());
            let is_known = token == Some(leadership.token()) && leadership.value() == value;
            self.report(check!(
                LeaderKnowsItsLease.unless(!leadership.is_held()),
                is_known,
                "{leadership:?} has the lease {token:?}"
            ));

            first_of(self.serve_inbox(&leadership), self.env.sleep(time)).await;
            drop(claim);
            let _ = call!(leadership.step_down()).await;
        }
    }

    /// Records that the work of a run is about to return its success.
    pub(super) fn on_success(&self, key: &str, due: SystemTime) {
        self.program.ledger.on_run(key, Some(due));

        let note = success_note(key, due.into());
        let cluster = self.cluster.clone();
        self.env.spawn(async move {
            if cluster.status().await.is_ok() {
                Env::current().note(note);
            }
        });
    }

    pub(super) async fn use_jobs(&mut self) {
        let time = self.random.scaled_millis(1, 2_000);
        let fails = self.random.one_in(8);

        // Half of the attempts compete for the first job.
        let any_job = self.random.below(self.program.plan.jobs);
        let number = self.random.choose(&[0, any_job]);
        let key = &self.program.plan.job_key(number);

        let period = Duration::from_secs(5);
        let mut job = self.cluster.job(key).ttl(self.draw_ttl());
        if number == 0 {
            // The `forgotten` mark would hide a record that a new group has lost.
            job = call!(job.catch_up());
        }
        if self.program.has_wrong_time {
            job = job.wait(Duration::from_secs(30));
        }
        let job = match self.random.below(6) {
            0 => call!(job.timeout(time / 2).priority(1)),
            1 => call!(job.wait(time).metadata("text", self.draw_text())),
            2 => call!(job.max_delay(time)),
            _ => job,
        };

        let due = job.due(period);
        let ledger = &self.program.ledger;
        let is_skipped = match self.random.below(16) {
            0 => {
                let _ = call!(job.last_run()).await;
                return;
            }
            1 => {
                let _ = call!(self.cluster.list_jobs()).await;
                return;
            }
            // Never remove the first job's record, because the run checker says little about a job after a
            // removal.
            2 if number > 0 => {
                let _ = call!(job.remove_run()).await;
                return;
            }
            2..6 => {
                let plan = self.random.choose(&[
                    RunPlan::At(due),
                    RunPlan::Ended(due),
                    RunPlan::UnlessWithin(period),
                ]);
                let result = call!(job.begin_run(plan)).await;
                let is_skipped = matches!((&result, plan), (Ok(None), RunPlan::At(_)));
                if let Ok(Some((guard, due))) = result {
                    if self.random.one_in(8) {
                        let _ = call!(guard.release()).await;
                        return;
                    }

                    let claim = self.claim(&guard, Share::EXCLUSIVE);
                    self.env.sleep(time).await;
                    ledger.on_run(key, if fails { None } else { Some(due) });

                    let failure = RunOutcome::Failed {
                        retry: self.random.one_in(2),
                    };
                    let outcome = if fails { failure } else { RunOutcome::Succeeded };
                    call!(guard.set_run_error("x".repeat(self.random.scale(1, 2_000) as usize)));
                    drop(claim);
                    let _ = call!(guard.finish_run(outcome)).await;
                }
                is_skipped
            }
            _ => {
                let work = async |lease| {
                    let work = Rc::clone(ledger).work(self.env.clone(), lease, Share::EXCLUSIVE, time);
                    let progress = work.await;
                    if fails {
                        ledger.on_run(key, None);
                        return Err(());
                    }

                    // Like most jobs, this one returns `Ok` even if it has stopped early.
                    if progress == Progress::Complete {
                        self.on_success(key, due);
                    }
                    Ok(())
                };
                call!(job.once(due, work)).await == Ok(None)
            }
        };

        // A run may only be skipped if it, or a later one, has really succeeded.
        if is_skipped {
            let latest = ledger.runs(key).latest;
            self.report(check!(
                SkippedRunHasSucceeded,
                latest >= Some(due),
                "the run for {due:?} is skipped after {latest:?}"
            ));
        }
    }

    pub(super) async fn use_lists(&mut self) {
        let cluster = &self.cluster;
        let all = LockFilter::new();
        let own = cluster.id();
        let soon = self.random.scaled_millis(1, 2_000);
        let mut pages = match self.random.below(8) {
            0 => cluster.list_locks(call!(all.metadata("text", "x*"))),
            1 => cluster.list_locks(call!(all.owner(own))),
            2 => call!(cluster.list_locks(all).owner_name(&cluster.config().name)),
            3 => cluster.list_locks(call!(all.contested())),
            4 => cluster.list_locks(call!(all.expires_within(soon))),
            5 => cluster.list_locks(call!(all.key("lock ?"))),
            _ => cluster.list_locks(call!(all.held())),
        };

        let rows = if self.random.one_in(4) {
            call!(pages.next()).await.and_then(Result::ok)
        } else {
            call!(pages.all()).await.ok()
        };
        let rows = rows.unwrap_or_default();

        // Revoke a random row if it is a holder.
        let index = self.random.below(rows.len() as u64) as usize;
        if let Some(token) = rows.get(index).and_then(|row| row.token) {
            let _ = call!(cluster.revoke(token)).await;
        }
    }
}
