//! Counts the runs of each job, for a test's summary.

use crate::observe::Command;
use crate::world::NodeIndex;
use quorate_core::LockId;
use quorate_core::internal::RunQuery;
use quorate_driver::internal::last_run_in;
use quorate_driver::locks::RunOutcome;
use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

#[derive(Debug, Default)]
pub(crate) struct JobRuns {
    /// The keys of the locks that processes have requested. A job shows itself by reading its record under its lock.
    keys: BTreeMap<(NodeIndex, LockId), String>,
    /// For each job, the planned times of the runs that were attempted.
    runs: BTreeMap<String, BTreeSet<SystemTime>>,
}

impl JobRuns {
    pub(crate) fn on_command(&mut self, node: NodeIndex, command: &Command) {
        match command {
            Command::Lock {
                request,
                result: Ok(id),
            } => {
                self.keys.insert((node, *id), request.key.clone());
            }
            Command::Unlock { id, .. } => {
                self.keys.remove(&(node, *id));
            }
            Command::ReadRun {
                query: RunQuery::Held(id),
                ..
            } => {
                if let Some(key) = self.keys.remove(&(node, *id)) {
                    self.runs.entry(key).or_default();
                }
            }
            Command::FinishRun {
                run, result: Ok(()), ..
            } => {
                let attempt = last_run_in(&run.record).filter(|last| last.outcome != RunOutcome::Missed);
                let runs = self.runs.entry(run.key.to_string()).or_default();
                runs.extend(attempt.map(|attempt| attempt.due));
            }
            _ => {}
        }
    }

    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        let jobs = self.runs.iter();
        jobs.map(|(key, runs)| (key.clone(), runs.len() as u64)).collect()
    }
}
