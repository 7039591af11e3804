//! Exhaustive search of the states that a few replicas can reach within fixed bounds. It runs the real
//! replica and lock client code.
//!
//! **A state** consists of the clock, one process per host, the messages that each process can read, and the
//! history needed to check later steps. A process has a [`Replica`](quorate_core::raft::Replica), a
//! [`Client`](quorate_core::locks::Client) and its local leases. Each part is interned, so a state is just
//! eleven indexes. States are compared exactly, not by hash.
//!
//! **A step** is one of the following:
//! - An action by a process, at any moment: it reads a message, becomes a bootstrap candidate, creates or
//!   opens a group, campaigns, starts a round, requests a lock, changes seats or abandons its group.
//! - A crash, after which a new process starts on the host.
//! - A clock tick.
//! - With a witness: a process reads the record, sends a write or receives its confirmation; a write lands;
//!   the record is deleted; the witness fails over to any record that it has ever stored.
//!
//! Only the grace period, the witness and the leases depend on time. Leaders' clocks run as fast as the drift
//! bound allows, and holders' clocks as slowly. A process may handle a deadline at any time after it is due.
//!
//! **The network** is a set of messages, each of which may be read late, repeatedly or never. Three
//! reductions keep the search small:
//! - A message that can never affect its recipient is dropped (`Process::can_drop`).
//! - A message that leaves its recipient unchanged is read immediately, and the replies are sent
//!   (`Space::echo`). This only adds messages, so every other ordering remains possible.
//! - Some messages are dropped once they are answered. `Process::can_drop_answered` describes what the search
//!   loses as a result.
//!
//! Stale messages are dropped too. `stale.rs` checks that they have no effect in any process state.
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
pub(crate) use rules::configs_for;

use crate::panics;
use pool::Pool;
use state::{Space, State, Step};

/// Result of a search.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// Number of distinct states.
    pub(crate) states: usize,
    /// Number of steps to the deepest state.
    pub(crate) depth: usize,
    /// Whether all states within the bounds were visited.
    pub(crate) exhausted: bool,
    /// Description of the violated rule.
    pub(crate) violation: Option<String>,
    /// Steps to the violation, as text.
    pub(crate) trace: Vec<String>,
}

/// Visits all states within the bounds, stopping at the first violation. Calls `stop` after each level of the
/// search, and returns early if it returns true.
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

    // The pool numbers states in discovery order, so it doubles as the breadth-first queue.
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

/// Runs `steps`, and turns a panic, such as a failed assertion, into a violation.
fn or_panic<T>(steps: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    panics::catch(steps)?
}

/// Returns the steps that lead to a state. Only each state's predecessor is stored, so the step between the
/// two has to be rediscovered.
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
