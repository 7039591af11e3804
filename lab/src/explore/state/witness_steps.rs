//! The search steps that involve the witness.

use super::super::process::Action;
use super::{Space, State, Step};
use quorate_core::LockMode;
use quorate_core::locks::Purpose;

impl Space {
    /// Adds the witness's own steps, and each process's calls to it.
    pub(super) fn witness_steps(&mut self, state: &State, steps: &mut Vec<Step>) {
        if self.config.mode != LockMode::Witness {
            return;
        }

        let history = self.histories.get(state.history);
        let witness = &history.witness;
        let counts = history.counts;
        steps.extend(witness.landable().map(Step::Land));
        if counts.deletions < self.config.deletions {
            steps.push(Step::Delete);
        }
        steps.extend((0..witness.stored().len()).map(Step::FailOver));

        let may_write = counts.writes - self.script_counts.writes < self.config.writes;
        for host in (0..self.hosts()).filter(|host| self.config.writers.contains(host)) {
            let process = self.processes.get(state.hosts[host].process);
            if process.locks.witness().open_write().is_some() && witness.has_landed(process.id().node) {
                steps.push(Step::Action(host, Action::Confirm));
            }
            for content in witness.readable() {
                let content = self.contents.intern(content.clone());
                steps.push(Step::Action(host, Action::ReadWitness(content)));
            }
            if may_write {
                self.write_steps(state, host, steps);
            }
        }
    }

    fn write_steps(&self, state: &State, host: usize, steps: &mut Vec<Step>) {
        let room = self.config.room;
        for &purpose in self.config.purposes {
            steps.push(self.write_step(state, host, purpose, self.wall(state)));

            // A wall clock that is behind leaves less room. In a takeover, it could make tokens go backwards.
            if room.min < room.max && purpose != Purpose::TakeOver {
                steps.push(self.write_step(state, host, purpose, 0));
            }
        }
    }

    pub(super) fn write_step(&self, state: &State, host: usize, purpose: Purpose, wall: u8) -> Step {
        let number = self.histories.get(state.history).counts.writes;
        Step::Action(
            host,
            Action::Write {
                purpose,
                number,
                wall,
            },
        )
    }

    /// Returns the history after a write has landed, the witness has failed over, or its record was deleted.
    pub(super) fn change_witness(&mut self, history: u32, step: Step) -> u32 {
        let mut history = self.histories.get(history).clone();
        match step {
            Step::Land(index) => history.witness.land(history.now, index),
            Step::FailOver(index) => {
                history.counts.failovers += 1;
                let left = self.config.failovers - history.counts.failovers;
                history.witness.fail_over(history.now, index, left);
            }
            _ => {
                history.witness.store(history.now, None);
                history.counts.deletions += 1;
            }
        }
        self.histories.intern(history)
    }
}
