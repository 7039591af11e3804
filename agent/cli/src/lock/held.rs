//! A lock that the agent holds for a command.

use super::command::{Command, End, has_children};
use super::job::{Job, OnLost};
use super::lease::{Lease, now_ms};
use super::processes::{Processes, TOKEN_VARIABLE};
use super::signals::Signals;
use super::supervisor::{Outcome, Supervisor};
use super::watchdog::Watchdog;
use super::{LOST, TIMED_OUT};
use crate::client::{self, Lines, Problem};
use crate::output::note;
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use hyper::Method;
use quorate::LockError;
use serde::Deserialize;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum time for the answer to a release. Without a quorum, the agent answers after its `message_timeout` (5 s).
pub(super) const RELEASE: Duration = Duration::from_secs(7);

/// The answer of the agent to a release.
#[derive(Deserialize)]
pub(super) struct Released {
    pub(super) confirmed: bool,
}

/// A lock that is held. Dropping it closes its connections, which ends the lock without a confirmation.
pub(crate) struct Held<'a> {
    pub(super) job: &'a Job,
    /// The first line of the agent.
    pub(crate) granted: serde_json::Value,
    pub(super) token: u64,
    pub(super) lease: Lease,
    /// The path of the lease, with its secret as the query.
    pub(super) lease_path: String,
    /// Reports of the agent. `None` after its end.
    pub(super) lines: Option<Lines>,
    /// The connection on which the reports arrive.
    pub(super) connection: OwnedFd,
    /// The connection for the command, until it has started.
    pub(super) inherited: Option<OwnedFd>,
    /// The handlers of signals, if they were needed during the wait.
    pub(super) signals: Option<Signals>,
}

impl Held<'_> {
    /// Runs the command with these more variables, and returns when none of its processes is left. `not_started`
    /// has the parameters of the release if the command cannot be started.
    ///
    /// # Errors
    /// The command has not started, and the lock was released.
    pub(crate) async fn run(&mut self, env: &[(&str, String)], not_started: &str) -> anyhow::Result<Outcome> {
        let signals = self.signals.take().map_or_else(Signals::new, Ok)?;
        let has_children = has_children();
        let mut watchdog = match self.job.on_lost {
            OnLost::Ignore => None,
            OnLost::Term | OnLost::Kill => {
                let connection = self.connection.try_clone()?;
                Some(Watchdog::start(&self.job.client, &self.lease_path, connection)?)
            }
        };
        match self.spawn(env, watchdog.as_mut(), has_children) {
            Ok(command) => Ok(Supervisor::new(self, command, signals, watchdog).run().await),
            Err(error) => {
                if let Some(watchdog) = &mut watchdog {
                    watchdog.dismiss();
                }
                let _ = timeout(RELEASE, self.delete(not_started)).await;
                Err(error)
            }
        }
    }

    fn spawn(
        &mut self,
        env: &[(&str, String)],
        watchdog: Option<&mut Watchdog>,
        has_children: bool,
    ) -> anyhow::Result<Command> {
        let connection = self.inherited.take().context("the command has run already")?;
        let processes = Processes::new(&connection, self.token, has_children);
        // The first order comes before the command, so that the command never runs without it.
        if let Some(watchdog) = watchdog {
            watchdog.instruct(self.lease.plan(), &processes, false);
        }
        let lock = [
            ("QUORATE_LOCK_KEY", self.job.key.clone()),
            (TOKEN_VARIABLE, self.token.to_string()),
        ];
        ensure!(
            !self.lease.must_stop(now_ms()),
            "the lock was lost before the command has started"
        );
        Command::spawn(self.job, &[&lock, env].concat(), connection, processes)
    }

    /// Sends the release, and waits for the answer without a limit. `query` is empty, or has more parameters after
    /// a `&`.
    pub(super) async fn delete(&self, query: &str) -> anyhow::Result<Bytes> {
        let path = format!("{}{query}", self.lease_path);
        client::read(self.job.client.send(Method::DELETE, &path, Bytes::new()).await?).await
    }

    /// Releases the lock, and returns how this process ends. `query` is as for [`delete`](Self::delete).
    pub(crate) async fn release(self, outcome: Outcome, query: &str) -> End {
        let query = format!("{query}&lost={}", outcome.lost);
        // If the agent has ended, the lock is free when its lease ends.
        let answer = timeout(RELEASE, self.delete(&query)).await.ok();
        if let Some(Ok(answer)) = &answer
            && let Ok(Released { confirmed: false }) = client::parse(answer)
        {
            note(format_args!("quorate: {}", LockError::Unconfirmed));
        }
        self.end(outcome, answer.as_ref())
    }

    /// Returns how this process ends after this answer to the release.
    pub(super) fn end(&self, outcome: Outcome, answer: Option<&anyhow::Result<Bytes>>) -> End {
        let lost = match answer {
            Some(Ok(_)) => false,
            Some(Err(error)) if Problem::kind_of(error) == Some("lost") => true,
            // The agent does not answer, or has forgotten the lease.
            _ => outcome.late,
        };
        if self.job.on_lost != OnLost::Ignore && (outcome.lost || lost) {
            return End::Code(LOST);
        }
        if outcome.timed_out {
            return End::Code(TIMED_OUT);
        }
        outcome.command
    }
}
