//! Counts the runs of each job, for a test's summary.

use crate::observe::Command;
use crate::world::NodeIndex;
use quorate_core::internal::RunQuery;
use quorate_core::{LockId, WallTime};
use quorate_driver::internal::attempted_run;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(crate) struct JobRuns {
    /// The keys of the locks that processes have requested. A job shows itself by reading its record under its lock.
    keys: BTreeMap<(NodeIndex, LockId), String>,
    /// For each job, the planned times of the runs that were attempted.
    runs: BTreeMap<String, BTreeSet<WallTime>>,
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
            }
            | Command::RecordRun {
                run, result: Ok(()), ..
            } => {
                let runs = self.runs.entry(run.key.to_string()).or_default();
                runs.extend(attempted_run(&run.record));
            }
            _ => {}
        }
    }

    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        let jobs = self.runs.iter();
        jobs.map(|(key, runs)| (key.clone(), runs.len() as u64)).collect()
    }
}
