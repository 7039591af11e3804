//! Human-readable descriptions of steps.

use super::super::locks::LockAction;
use super::super::process::{Action, message_name, name, node};
use super::{Space, State, Step};
use quorate_core::internal::RaftId;
use std::fmt::Write as _;

impl Space {
    pub(in super::super) fn describe(&self, state: &State, step: Step) -> String {
        let actor = |host| name(self.process(state, host).id());
        let peer = |raft_id| name(*self.raft_ids.get(raft_id));

        match step {
            Step::Tick => format!("the clock reaches {}", self.histories.get(state.history).now + 1),
            Step::Land(index) => {
                let witness = &self.histories.get(state.history).witness;
                format!("the witness stores: {}", witness.describe_write(index))
            }
            Step::Delete => "the record is deleted".to_owned(),
            Step::FailOver(index) => {
                let witness = &self.histories.get(state.history).witness;
                format!("the witness fails over to: {}", witness.stored()[index])
            }
            Step::Crash(host) => {
                let mut text = format!("{} crashes", actor(host));
                let next = node(self.histories.get(state.history).started, host);
                if !self.config.same_identity {
                    let _ = write!(text, "; {} starts in its place", name(RaftId::first(next)));
                }
                text
            }
            Step::Copy(host, message) => {
                let step = self.describe(state, Step::Action(host, Action::Read(message)));
                format!("{step}, and a copy stays in flight")
            }
            Step::Action(host, action) => {
                let text = match action {
                    Action::Read(message) => {
                        let envelope = self.messages.get(message);
                        format!(
                            "reads from {}: {}",
                            name(envelope.header().from),
                            message_name(envelope)
                        )
                    }
                    Action::StartBootstrap => "becomes a bootstrap candidate".to_owned(),
                    Action::CreateGroup(..) => "creates a group".to_owned(),
                    Action::Campaign => "campaigns".to_owned(),
                    Action::Heartbeat => "starts a round".to_owned(),
                    Action::Flush => "appends its waiting changes".to_owned(),
                    Action::Open => "appends Open".to_owned(),
                    Action::Learn(raft_id) => format!("adds {} as a learner", peer(raft_id)),
                    Action::Fill(raft_id) => format!("fills a seat with {}", peer(raft_id)),
                    Action::Empty(raft_id) => format!("empties the seat of {}", peer(raft_id)),
                    Action::Client { leader, action } => {
                        let leader = name(self.processes.get(leader).id());
                        match action {
                            LockAction::Lock => format!("requests the lock from {leader}"),
                            LockAction::Continue => format!("sends due lock calls to {leader}"),
                            LockAction::Release => format!("releases the lock at {leader}"),
                        }
                    }
                    Action::ReadWitness(content) => {
                        format!(
                            "reads the witness: {}",
                            self.contents.get(content).as_deref().unwrap_or("no record")
                        )
                    }
                    Action::Write { purpose, .. } => format!("sends a write to the witness: {purpose:?}"),
                    Action::Confirm => "receives the confirmation of its write".to_owned(),
                    Action::Due => "handles due lock deadlines".to_owned(),
                    Action::Abandon => "abandons its group".to_owned(),
                    Action::Wake(_) => "wakes".to_owned(),
                };
                format!("{} {text}", actor(host))
            }
        }
    }
}
