//! Asks the replicas that schedule a job to perform a run now.

use super::Job;
use super::inbox::Verdict;
use crate::error::{LockError, MessageError};
use crate::queries::Query;
use crate::time::reported;
use quorate_core::{Duration, NodeId, WallTime};
use std::time::SystemTime;

/// Why [`Job::run_now`] or [`Job::run_extra`] did not end with a successful run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunNowError {
    /// No member is calling [`Job::run`] for this key. That includes jobs that are started with [`Job::once`] or
    /// from a crontab.
    #[error("no replica schedules this job; check its key, or start it yourself if it runs from a crontab")]
    NotScheduled,
    /// The attempt failed, or could not start.
    #[error("the run failed on {host}: {error}")]
    #[non_exhaustive]
    Failed {
        /// The replica's name, or its id if it has none.
        host: String,
        /// The error, as it was logged there.
        error: String,
    },
    /// The replica lost the job's lock, stopped or was disconnected. Some or all of the work may be done.
    #[error("the run was interrupted on {host}, so its outcome is unknown")]
    #[non_exhaustive]
    Interrupted {
        /// The replica's name, or its id if it has none.
        host: String,
    },
    /// No replica took the request, but one that could not be asked may schedule the job.
    #[error("failed to ask {host} to run the job: {error}")]
    #[non_exhaustive]
    Unanswered {
        /// The replica's name, or its id if it has none.
        host: String,
        /// Why the request failed.
        error: MessageError,
    },
    /// The job's record could not be read, so nothing was requested.
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// A member that may schedule the job.
struct Replica {
    id: NodeId,
    host: String,
}

impl Replica {
    fn new(id: NodeId, name: &str) -> Self {
        let host = if name.is_empty() {
            id.to_string()
        } else {
            name.into()
        };
        Self { id, host }
    }
}

impl<S> Job<S> {
    /// Has a replica that [schedules](Job::run) this job perform its latest run now, because that run has failed
    /// or was missed. Any member can call this, and needs only the job's key.
    ///
    /// Returns the run's planned time once it has succeeded, or `None` if it had succeeded already.
    ///
    /// The run starts regardless of its backoff and its [`max_delay`](Job::max_delay), and even if it was
    /// skipped after a [restart](Job::catch_up). It waits for an attempt that is under way. If it fails, that
    /// counts like any other attempt.
    ///
    /// # Errors
    /// Any [`RunNowError`].
    ///
    /// # Cancel safety
    /// Dropping the future does not stop a request that a replica has taken.
    ///
    /// # Limits
    /// The call takes as long as the work. Up to 16 requests for a job wait on each replica.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), quorate::RunNowError> {
    /// if cluster.job("jobs/nightly").run_now().await?.is_none() {
    ///     println!("nothing to repair");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run_now(&self) -> Result<Option<SystemTime>, RunNowError> {
        self.request(None).await
    }

    /// Like [`run_now`](Job::run_now), but requests an extra run, whose `due` is the time of this call. Returns
    /// that time.
    ///
    /// An extra run holds the job's lock, and is logged and counted like any other. It is not recorded, so it
    /// is never retried, and supersedes no scheduled run. But a scheduled run has to wait for it, and is missed if
    /// that takes longer than its [`max_delay`](Job::max_delay).
    ///
    /// # Errors
    /// Any [`RunNowError`].
    ///
    /// # Cancel safety
    /// The same as for [`run_now`](Job::run_now).
    pub async fn run_extra(&self) -> Result<SystemTime, RunNowError> {
        let due = self.cluster.handle.shared.wall();
        self.request(Some(due)).await?;
        Ok(reported(due))
    }

    /// Asks one member after another, until one takes the request. `extra` is the `due` of an extra run.
    async fn request(&self, extra: Option<WallTime>) -> Result<Option<SystemTime>, RunNowError> {
        let key = self.lock.request.key.clone();
        let query = Query::Run { key, extra };

        let mut problem = RunNowError::NotScheduled;
        for Replica { id, host } in self.replicas().await? {
            let verdict = match self.cluster.ask(id, &query, Duration::MAX).await {
                Ok(verdict) => verdict,
                Err(MessageError::NotServed | MessageError::UnknownMember(_)) => continue,
                Err(error) if error.may_have_run() => Verdict::Interrupted,
                Err(error) => {
                    problem = RunNowError::Unanswered { host, error };
                    continue;
                }
            };

            return match verdict {
                Verdict::Succeeded(due) => Ok(Some(reported(due))),
                Verdict::NotNeeded => Ok(None),
                Verdict::Failed(error) => Err(RunNowError::Failed { host, error }),
                // The next replica is not asked, because the run may be what killed this one.
                Verdict::Interrupted => Err(RunNowError::Interrupted { host }),
            };
        }
        Err(problem)
    }

    /// Returns all members, ending with the one on which the job has last failed.
    ///
    /// Reading the record also shows that locks are available. A replica would wait for them without a limit.
    async fn replicas(&self) -> Result<Vec<Replica>, LockError> {
        let last_run = self.last_run().await?;
        let failed_on = last_run.and_then(|run| run.failure?.host);

        let mut replicas = vec![Replica::new(self.cluster.id(), &self.cluster.config().name)];
        for member in self.cluster.members().iter() {
            replicas.push(Replica::new(member.id, &member.name));
        }
        replicas.sort_by_key(|replica| Some(&replica.host) == failed_on.as_ref());
        Ok(replicas)
    }
}
