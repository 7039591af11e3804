//! Reads the records of jobs.

use super::runs::time;
use crate::cluster::Cluster;
use crate::error::LockError;
use crate::shared::command::{Command, LockCommand};
use quorate_core::{Duration, LockKey, RunOutcome, RunRecord};
use std::collections::BTreeMap;
use std::time::SystemTime;

/// The last attempt at a run of a job, from [`Cluster::list_jobs`].
///
/// After a full shutdown, a witness supplies the last finished run without its host and its duration.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastRun {
    /// When the run was planned.
    pub due: SystemTime,
    /// How the attempt has ended.
    pub outcome: RunOutcome,
    /// The `name` of the node of the attempt, if it is known and not empty.
    pub host: Option<String>,
    /// How long the attempt took, in whole milliseconds, if that is known.
    pub took: Option<Duration>,
    /// When a run of the job last succeeded, by the clock of its node. `None` if the cluster knows no success.
    pub last_success: Option<SystemTime>,
}

impl LastRun {
    /// Returns `None` for a removed record.
    pub(crate) fn of(record: &RunRecord) -> Option<Self> {
        let (last, success) = (record.last_attempt()?, record.success.as_ref());
        Some(Self {
            due: time(last.due),
            outcome: last.outcome,
            host: last.host.as_deref().map(String::from),
            took: last.took_ms.map(|took| Duration::from_millis(took.into())),
            last_success: success.map(|success| time(success.ended.unwrap_or(success.due))),
        })
    }
}

impl Cluster {
    /// Returns the key of each [job](Cluster::job), with the last attempt at one of its runs. Every node that has a
    /// setting for locks gets the same list, also if it runs no job.
    ///
    /// A job is missing if no attempt has ended, or if its record was removed or lost, see [`Job::once`](crate::Job::once).
    /// A node that dies cannot record its attempt. During a change of coordinator, the list can lack the newest runs.
    /// [`Cluster::lock_info`] shows a run in progress.
    ///
    /// # Errors
    /// Those of [`Cluster::lock_info`]. After a start of most voters, the cluster answers only when each member has sent
    /// its records or has failed.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// The list arrives in pages of 1 to 24 jobs, each from its own moment. A page takes at most `message_timeout`.
    pub async fn list_jobs(&self) -> Result<BTreeMap<String, LastRun>, LockError> {
        self.list_runs(None, None).await
    }

    /// Lists the jobs whose keys are above `after`, at least up to the key `until`.
    pub(super) async fn list_runs(
        &self,
        mut after: Option<LockKey>,
        until: Option<LockKey>,
    ) -> Result<BTreeMap<String, LastRun>, LockError> {
        let mut runs = BTreeMap::new();
        while until.is_none() || after < until {
            let list = |slot| Command::Lock(LockCommand::ListRuns(after.clone(), slot));
            let page: Vec<_> = self.call(list).await??;
            let last = page.last().map(|(key, _)| key.clone());
            // The list ends with an empty page, or when a broken leader repeats a page.
            if last <= after {
                break;
            }
            after = last;
            let convert = |(key, record): (LockKey, _)| Some((String::from(&*key), LastRun::of(&record)?));
            runs.extend(page.into_iter().filter_map(convert));
        }
        Ok(runs)
    }
}
