//! Stops the command before its lease can end.

use super::command::{Command, End, Signals};
use super::lease::{Lease, Line, now_ms};
use super::{Lock, OnLost, millis};
use crate::client::{Client, Lines, Problem};
use crate::output::note;
use core::future::pending;
use nix::sys::signal::Signal;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// How often to look for remaining processes of the command. Not all of them report their end to this process.
const POLL_MS: u64 = 10;
/// Timers stand still while the machine is suspended. So no timer is longer.
const MAX_SLEEP_MS: u64 = 1000;
/// Maximum time to wait for an answer of the agent before a stopped command continues.
const ANSWER: Duration = Duration::from_secs(1);

/// How the command has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome {
    pub(super) command: End,
    /// Whether the command had to stop because of its lock.
    pub(super) lost: bool,
    /// Whether the command may have run beyond the last known deadline.
    pub(super) late: bool,
}

/// Watches the command and its lease.
#[derive(Debug)]
pub(super) struct Supervisor {
    client: Client,
    command: Command,
    lease: Lease,
    /// Reports of the agent. `None` after its end.
    lines: Option<Lines>,
    signals: Signals,
    kill_after_ms: u64,
    on_lost: OnLost,
    lost: bool,
    /// When the processes of the command get SIGKILL, after SIGTERM was sent.
    kill_at: Option<u64>,
}

impl Supervisor {
    /// Starts the command, which inherits `connection`.
    pub(super) fn start(
        args: &Lock,
        client: Client,
        lease: Lease,
        lines: Lines,
        connection: OwnedFd,
    ) -> anyhow::Result<Self> {
        // A signal that arrives earlier ends this process, and so releases the lock.
        let signals = Signals::new()?;
        Ok(Self {
            command: Command::spawn(&args.command, &args.key, &lease.token, connection)?,
            client,
            lease,
            lines: Some(lines),
            signals,
            kill_after_ms: millis(args.kill_after),
            on_lost: args.on_lost,
            lost: false,
            kill_at: None,
        })
    }

    /// Returns when no process of the command is left.
    pub(super) async fn run(&mut self) -> anyhow::Result<Outcome> {
        loop {
            if let Some(signal) = self.command.reap() {
                self.pause(signal).await;
            }
            if let Some(end) = self.command.end.filter(|_| self.command.is_gone()) {
                self.command.leave_foreground();
                let lost = self.lost;
                // A write can block, so it has to wait until the command has ended.
                if lost {
                    let reason = self.lease.stop.as_deref().unwrap_or("its lease was not renewed");
                    note(format_args!(
                        "quorate: stopped the command, because the lock is lost: {reason}"
                    ));
                }
                return Ok(Outcome {
                    command: end,
                    lost,
                    late: self.lease.kill_at() <= now_ms(),
                });
            }
            self.stop_if_due();
            self.wait().await;
        }
    }

    /// Stops the command if its lease is about to end, or the rest of its processes if the command itself has ended.
    fn stop_if_due(&mut self) {
        let now = now_ms();
        if !self.lost && self.lease.must_stop(now) {
            self.lost = true;
            // After the end of the lease, a paused command must not continue, not even to handle SIGTERM.
            if self.on_lost == OnLost::Kill || self.lease.kill_at() <= now {
                self.kill_at = Some(now);
            }
        }
        if self.kill_at.is_none() && (self.lost || self.command.end.is_some()) {
            self.kill_at = Some(now + self.kill_after_ms);
            self.command.send_to_all(Signal::SIGTERM);
            // A stopped process handles the signal only after it was continued.
            self.command.send_to_all(Signal::SIGCONT);
        }
        if self.kill_at.is_some_and(|at| at.min(self.lease.kill_at()) <= now) {
            self.command.send_to_all(Signal::SIGKILL);
        }
    }

    /// Waits until there may be something to do.
    async fn wait(&mut self) {
        let sleep_ms = match self.kill_at {
            Some(_) => POLL_MS,
            None => self.lease.stop_at().saturating_sub(now_ms()).min(MAX_SLEEP_MS),
        };
        let line = async {
            match &mut self.lines {
                Some(lines) => lines.next::<Line>().await,
                None => pending().await,
            }
        };
        tokio::select! {
            signal = self.signals.next() => {
                if let Some(signal) = signal {
                    self.command.send(signal);
                }
            }
            line = line => match line {
                Ok(Some(line)) => self.lease.update(&line),
                // The agent has ended or was stopped, and the lease ends at its last deadline.
                Ok(None) | Err(_) => self.lines = None,
            },
            () = tokio::time::sleep(Duration::from_millis(sleep_ms)) => {}
        }
    }

    /// Asks the agent for the state of the lock.
    async fn refresh(&mut self) {
        let path = format!("/v1/leases/{}?now_ms={}", self.lease.token, now_ms());
        let line = tokio::time::timeout(ANSWER, self.client.get::<Line>(&path)).await;
        match line {
            Ok(Ok(line)) => self.lease.update(&line),
            // The agent has released the lock. Without an answer, the last deadline counts.
            Ok(Err(error)) if error.is::<Problem>() => self.lease.stop = Some(format!("{error:#}")),
            _ => {}
        }
    }

    /// Handles a command that was stopped, mostly with Ctrl-Z.
    async fn pause(&mut self, signal: Signal) {
        // The sender of this signal can continue the command at any time, so this process has to keep running.
        if signal == Signal::SIGSTOP && !self.command.has_terminal() {
            return;
        }
        // The command has used the terminal before it was given to it.
        let needs_terminal = matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU);
        if !(needs_terminal && self.command.enter_foreground()) {
            self.command.suspend();
            // The lock may have been lost in the meantime. Then `stop_if_due` ends the command.
            self.refresh().await;
            if self.lease.must_stop(now_ms()) {
                return;
            }
            self.command.enter_foreground();
        }
        self.command.send_to_all(Signal::SIGCONT);
    }
}
