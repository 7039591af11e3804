//! Exhaustive search of all states that a few replicas can reach within bounds. It runs the real code of replicas
//! and lock clients.
//!
//! **A state** consists of the clock, one process on each host, the messages that each process can read, and the
//! history that is needed to check the next steps. A process has a [`Replica`](quorate_core::raft::Replica), a
//! [`Client`](quorate_core::locks::Client) and its local leases. Each part is stored once and named by a number, so
//! a state is eleven numbers. States are compared exactly, not by hashes.
//!
//! **A step** is one of these:
//! - An act of a process, at any moment: it reads a message, becomes a bootstrap candidate, creates or opens a
//!   group, campaigns, begins a round, requests a lock, changes seats or abandons its group.
//! - A crash. A new process starts on the host.
//! - A tick of the clock.
//! - With a witness: a process reads the record, sends a write or receives its confirmation; a write lands; the record
//!   is deleted; the witness fails over to any record that it has ever stored.
//!
//! Only the grace, the witness and the leases depend on time. Leaders' clocks are as fast as the drift bound allows, and
//! holders' clocks are as slow. A process may do what is due at any later moment.
//!
//! **The network** is a set of messages. Each may be read later, again, or never. Three reductions keep the search
//! small:
//! - A message that can never matter to its reader is dropped (`Process::can_drop`).
//! - A message that does not change its reader is read at once, and the replies are sent (`Space::echo`). This only
//!   adds messages, so every other order of steps remains possible.
//! - Some messages are dropped after that. `Process::can_drop_answered` describes what the search loses by this.
//!
//! Stale messages are among the dropped ones. `stale.rs` checks for each state of a process that they do not matter.
//!
//! The search is breadth-first, so it finds a shortest path to a violation.

mod config;
mod history;
mod locks;
mod pool;
mod process;
mod rules;
mod stale;
mod state;
mod witness;

pub(crate) use config::{Config, configs};
pub(crate) use rules::config_for;

use crate::panics;
use pool::Pool;
use state::{Space, State, Step};

/// Result of a search.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// Number of different states.
    pub(crate) states: usize,
    /// Number of steps to the most distant state.
    pub(crate) depth: usize,
    /// Whether all states within the bounds were visited.
    pub(crate) exhausted: bool,
    /// Description of the violated rule.
    pub(crate) violation: Option<String>,
    /// Steps to the violation, as text.
    pub(crate) trace: Vec<String>,
}

/// Visits all states within the bounds, and ends at the first violation. Calls `stop` after each level of the
/// search, and ends if it returns true.
pub(crate) fn explore(config: &Config, mut stop: impl FnMut() -> bool) -> Report {
    let mut space = Space::new(config);
    let mut report = Report::default();
    let mut states = Pool::default();

    let mut script = Vec::new();
    let initial = match or_panic(|| space.run_script(&mut script)) {
        Ok(initial) => initial,
        Err(violation) => {
            report.violation = Some(violation);
            report.trace = script;
            return report;
        }
    };

    // The pool numbers states in the order of their discovery, so it doubles as the breadth-first queue.
    states.intern(initial);
    let mut parents = vec![0_u32];
    let mut steps: Vec<Step> = Vec::new();
    let mut index = 0;
    let mut end_of_level = 1;
    while index < states.len() {
        if index == end_of_level {
            end_of_level = states.len();
            report.depth += 1;
            if report.depth >= config.steps {
                break;
            }
            if stop() {
                report.states = states.len();
                return report;
            }
        }
        if states.len() >= config.limit {
            report.states = states.len();
            return report;
        }

        let state: State = *states.get(index as u32);
        space.steps(&state, &mut steps);
        for &step in &steps {
            match or_panic(|| space.take(&state, step)) {
                Ok(None) => {}
                Ok(Some(next)) => {
                    let is_new = states.intern(next) as usize == parents.len();
                    if is_new {
                        parents.push(index as u32);
                    }
                }
                Err(violation) => {
                    report.trace = script;
                    report
                        .trace
                        .extend(trace(&mut space, &states, &parents, index as u32));
                    report.trace.push(space.describe(&state, step));
                    report.violation = Some(violation);
                    report.states = states.len();
                    report.depth += 1;
                    return report;
                }
            }
        }
        index += 1;
    }

    report.states = states.len();
    report.exhausted = true;
    report
}

/// Takes steps. A panic, such as a failed assertion, counts as a violation.
fn or_panic<T>(steps: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    panics::catch(steps)?
}

/// Returns the steps to a state. Only the predecessors of states are stored, so each step between two states is
/// searched again.
fn trace(space: &mut Space, states: &Pool<State>, parents: &[u32], mut index: u32) -> Vec<String> {
    let mut trace = Vec::new();
    let mut steps = Vec::new();
    while index != 0 {
        let parent = parents[index as usize];
        let before = *states.get(parent);
        let after = *states.get(index);

        space.steps(&before, &mut steps);
        let step = steps
            .iter()
            .find(|&&step| space.take(&before, step) == Ok(Some(after)));
        trace.extend(step.map(|&step| space.describe(&before, step)));
        index = parent;
    }

    trace.reverse();
    trace
}

#[cfg(test)]
mod tests;
