//! A second shard set, election and scheduled job, which run beside those of [`services`](super::services).
//!
//! They have other settings, and their work never fails. So whatever the failures of their siblings do to them is
//! a violation.

use super::User;
use super::calm::Checked;
use super::ledger::Share;
use quorate_core::Duration;
use quorate_driver::messages::HandlerError;
use quorate_driver::{Lease, RunNowError, Shards};
use quorate_sim::Task;
use std::rc::Rc;
use std::time::SystemTime;

pub(super) const SHARDS: &str = "parts";
const ELECTION: &str = "steady election";
const JOB: &str = "steady job";
/// The job's period. It is long, so that a missed run can still be repaired by hand.
const PERIOD: Duration = Duration::from_secs(20);
const RUN_TIME: Duration = Duration::from_millis(50);
/// Time in which the election has a leader again: the pause after a lost lease, and a request for the lock.
const LEADER_RESUMES: Duration = Duration::from_millis(2_500);

impl User {
    fn parts(&self) -> Shards {
        self.cluster.shards(SHARDS, self.program.plan.parts)
    }

    /// Returns work that goes on until it has to finish.
    fn steady_work(&self, lease: Lease) -> impl Future<Output = Result<(), HandlerError>> + use<> {
        let ledger = Rc::clone(&self.program.ledger);
        let work = ledger.work(self.env.clone(), lease, Share::EXCLUSIVE, Duration::MAX);
        async move {
            work.await;
            Ok(())
        }
    }

    /// Spawns a task for each loop, so that each is dropped and started again by itself.
    pub(super) fn spawn_siblings(&self) -> [Task<()>; 3] {
        [
            self.env.spawn(self.fork().run_parts()),
            self.env.spawn(self.fork().lead_steadily()),
            self.env.spawn(self.fork().run_steady_job()),
        ]
    }

    async fn run_parts(mut self) {
        let start = |user: &mut Self| {
            let worker = user.fork();
            let parts = user.parts().ttl(user.draw_ttl());
            parts.run(move |_, lease| worker.steady_work(lease))
        };
        self.keep_running(start).await;
    }

    async fn lead_steadily(mut self) {
        let start = |user: &mut Self| {
            let worker = user.fork();
            let election = user.cluster.elect(ELECTION).ttl(user.draw_ttl());
            election.lead(move |lease| worker.steady_work(lease))
        };
        self.keep_running(start).await;
    }

    async fn run_steady_job(mut self) {
        let start = |user: &mut Self| {
            let ledger = Rc::clone(&user.program.ledger);
            let env = user.env.clone();
            let job = user.cluster.job(JOB).ttl(user.draw_ttl()).every(PERIOD);

            job.max_delay(PERIOD / 4).run(move |due, lease| {
                let ledger = Rc::clone(&ledger);
                let work = Rc::clone(&ledger).work(env.clone(), lease, Share::EXCLUSIVE, RUN_TIME);
                async move {
                    work.await;
                    ledger.on_run(&run_key(due), Some(due));
                    Ok::<_, HandlerError>(())
                }
            })
        };
        self.keep_running(start).await;
    }

    /// Starts a run by hand, or looks for the owners of shards. Any error is a valid result during the chaos.
    pub(super) async fn use_siblings(&mut self) {
        match self.random.below(4) {
            0 => {
                let job = self.cluster.job(JOB);
                if let Ok(Some(due)) = call!(job.run_now()).await {
                    self.report(self.check_has_run(due));
                }
            }
            1 => {
                let _ = self.run_extra().await;
            }
            2 => {
                let parts = self.parts();
                let part = self.random.below(self.program.plan.parts as u64);
                let _ = call!(parts.owner(part)).await;
            }
            _ => {
                let _ = call!(self.cluster.list_shards()).await;
            }
        }
    }

    async fn run_extra(&self) -> Result<(), RunNowError> {
        let job = self.cluster.job(JOB);
        let due = call!(job.run_extra()).await?;
        self.report(self.check_has_run(due));
        Ok(())
    }

    fn check_has_run(&self, due: SystemTime) -> Result<(), String> {
        check!(
            RequestedRunHasSucceeded,
            self.program.ledger.runs(&run_key(due)).latest == Some(due),
            "the run for {due:?} is reported as done, but its work has never finished"
        )
    }

    /// Checks that each of the loops works after the recovery.
    pub(super) async fn check_siblings(&self) -> Checked {
        let shards = (0..self.program.plan.parts).map(|part| format!("shard:{SHARDS}/{part}"));
        for key in shards.chain([ELECTION.to_owned()]) {
            let workers = || self.program.ledger.workers(&key);
            check!(
                ShardHasOneWorker,
                self.becomes_true(LEADER_RESUMES, async || workers().len() == 1)
                    .await,
                "{key} has workers with the tokens {:?}",
                workers()
            )?;
        }

        // A receiver that had declared this node failed says so in its first answer.
        if self.run_extra().await.is_err() {
            self.run_extra().await?;
        }
        Ok(())
    }
}

/// Returns the name under which the ledger knows a single run of the job.
fn run_key(due: SystemTime) -> String {
    format!("{JOB} {due:?}")
}
