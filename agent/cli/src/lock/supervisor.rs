//! Stops the command before its lease can end, and otherwise waits for all of its processes to exit.

use super::command::{Command, End, StopSource};
use super::lease::{Line, now_ms};
use super::plan::Plan;
use super::signals::Signals;
use super::watchdog::{Watchdog, WrapperState};
use super::{Held, millis};
use crate::client::Problem;
use crate::output::note;
use core::future::pending;
use nix::sys::signal::{SigSet, Signal};
use std::thread;
use std::time::Duration;

/// How long after the command's exit its remaining processes are reported, in milliseconds.
const PATIENCE_MS: u64 = 5000;
/// The maximum number of processes that this report names.
const MAX_NAMES: usize = 5;
/// How long to wait for the agent's answer before a suspended command is continued.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after the command's end a signal to this process still counts as the cause.
const SIGNAL_DELAY: Duration = Duration::from_millis(100);
/// A run that exits with 0 sooner than this, in milliseconds, is not worth that delay.
const LONG_RUN_MS: u64 = 500;

/// The reason given for a lost lock if it was the watchdog that stopped the command.
const PAUSED: &str = "this process was paused for too long";

/// How the command ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    pub(crate) command: End,
    /// Whether the command had to stop because of its lock.
    pub(crate) lost: bool,
    /// Whether the command may have run beyond the last known deadline.
    pub(crate) late: bool,
    /// Whether the command had to stop because of `--timeout`.
    pub(crate) timed_out: bool,
    /// The signal that asked this process to stop before the work had ended, or at the same time.
    pub(crate) stop_signal: Option<Signal>,
}

/// Watches the command and its lease.
pub(super) struct Supervisor<'a, 'job> {
    held: &'a mut Held<'job>,
    command: Command,
    signals: Signals,
    /// `None` with `--on-lost ignore`.
    watchdog: Option<Watchdog>,
    /// The plan that is being carried out because the lock was lost.
    stopping: Option<Plan>,
    /// The plan for `--timeout`. The lock is still renewed while it is carried out.
    time_limit: Plan,
    /// Whether `time_limit` took effect before the command ended.
    timed_out: bool,
    started_at: u64,
    /// When the command exited, or when this process began to stop it.
    ending_since: Option<u64>,
    /// Whether the remaining processes have been reported.
    has_reported: bool,
}

impl<'a, 'job> Supervisor<'a, 'job> {
    pub(super) fn new(
        held: &'a mut Held<'job>,
        command: Command,
        signals: Signals,
        watchdog: Option<Watchdog>,
    ) -> Self {
        let limit_ms = held.job.timeout.map_or(u64::MAX, millis);
        let notice_ms = millis(held.job.kill_after(held.lease.ttl));
        let kill_at = now_ms().saturating_add(limit_ms).saturating_add(notice_ms);

        Self {
            time_limit: Plan::new(kill_at, notice_ms),
            timed_out: false,
            held,
            command,
            signals,
            watchdog,
            stopping: None,
            started_at: now_ms(),
            ending_since: None,
            has_reported: false,
        }
    }

    /// Supervises the command until none of its processes is left.
    pub(super) async fn run(mut self) -> Outcome {
        let end = loop {
            if let Some(signal) = self.command.reap() {
                self.pause(signal).await;
            }

            // The watchdog may have stopped only part of the work so far.
            if self.was_paused() {
                self.command.processes.include_all_sessions();
            }
            if let Some(end) = self.command.check_end() {
                break end;
            }

            self.instruct_watchdog();
            self.stop_if_due();
            self.enforce_time_limit();
            self.report_remaining();
            self.wait().await;
        };

        if let Some(watchdog) = &mut self.watchdog {
            watchdog.dismiss();
        }

        let was_paused = self.stopping.is_none() && self.was_paused();
        let lost = self.stopping.is_some() || was_paused;
        let late = self.held.lease.plan().kill_at <= now_ms();

        // Writing can block, so these messages had to wait until the command was gone.
        if lost {
            let reason = if was_paused {
                PAUSED
            } else {
                self.held
                    .lease
                    .stop
                    .as_deref()
                    .unwrap_or("its lease was not renewed")
            };
            note(format_args!(
                "quorate: stopped the command because the lock was lost: {reason}"
            ));
        } else if self.timed_out
            && let Some(limit) = self.held.job.timeout
        {
            note(format_args!(
                "quorate: stopped the command after --timeout {limit:?}"
            ));
        }

        self.await_stop_signal(end).await;
        Outcome {
            command: end,
            lost,
            late,
            timed_out: self.timed_out,
            stop_signal: self.command.stop_signal,
        }
    }

    /// Waits briefly for a signal to this process that may explain why the work ended. During a shutdown,
    /// processes receive SIGTERM one after another, so the signal can arrive here after the work has already
    /// died of it.
    async fn await_stop_signal(&mut self, end: End) {
        let remained_ms = self
            .ending_since
            .map_or(0, |since| now_ms().saturating_sub(since));
        let is_long_run = self.held.job.is_run && now_ms().saturating_sub(self.started_at) >= LONG_RUN_MS;
        let may_be_cause = end != End::Code(0) || is_long_run || remained_ms > millis(SIGNAL_DELAY);
        if !may_be_cause || self.command.stop_signal.is_some() {
            return;
        }

        if let Ok(signal) = tokio::time::timeout(SIGNAL_DELAY, self.signals.stop()).await {
            self.command.forward(signal);
        }
    }

    /// Stops the command if it has exceeded `--timeout`.
    fn enforce_time_limit(&mut self) {
        let now = now_ms();
        if !self.timed_out && now < self.time_limit.next_at() {
            return;
        }

        self.timed_out = true;
        self.ending_since.get_or_insert(now);
        self.command.processes.include_all_sessions();
        self.time_limit
            .enforce(now, |signal| self.command.processes.send(signal));
    }

    fn plan(&self) -> Plan {
        self.stopping.unwrap_or_else(|| self.held.lease.plan())
    }

    /// Returns whether this process was paused for so long that the watchdog has stepped in.
    fn was_paused(&mut self) -> bool {
        self.watchdog.as_mut().is_some_and(Watchdog::has_acted)
    }

    fn instruct_watchdog(&mut self) {
        let plan = self.plan();
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.instruct(plan, &self.command.processes, WrapperState::Running);
        }
    }

    /// Stops the command if its lease is about to end.
    fn stop_if_due(&mut self) {
        let now = now_ms();
        if self.stopping.is_none() && !self.held.lease.must_stop(now) {
            if !self.was_paused() {
                return;
            }
            self.held.lease.stop = Some(PAUSED.to_owned());
        }

        self.command.processes.include_all_sessions();

        let mut plan = self.plan();
        plan.begin(now);
        // The agent can report at any time that the lease has ended.
        plan.kill_at = plan.kill_at.min(self.held.lease.plan().kill_at);
        plan.enforce(now, |signal| self.command.processes.send(signal));

        self.stopping = Some(plan);
        self.ending_since.get_or_insert(now);
        self.instruct_watchdog();
    }

    /// Explains why the lock stays held if processes remain long after the command has exited.
    fn report_remaining(&mut self) {
        if self.command.end.is_none() {
            return;
        }

        let since = *self.ending_since.get_or_insert_with(now_ms);
        let is_silent = self.has_reported || self.held.job.quiet || self.stopping.is_some() || self.timed_out;
        if is_silent || now_ms().saturating_sub(since) < PATIENCE_MS {
            return;
        }
        self.has_reported = true;

        let mut names = self.command.processes.names();
        if names.is_empty() || names.len() > MAX_NAMES {
            names.truncate(MAX_NAMES);
            names.push("..".to_owned());
        }
        let text = format!(
            "quorate: the command exited; holding {:?} until its remaining processes exit: {}",
            self.held.job.key,
            names.join(", ")
        );

        // Write from another thread: supervision must go on even if the write blocks, or if the terminal
        // forbids output from the background.
        let _ = thread::Builder::new().spawn(|| {
            let _ = SigSet::from(Signal::SIGTTOU).thread_block();
            note(text);
        });
    }

    /// Waits until there may be something to do.
    async fn wait(&mut self) {
        let for_lease = self.plan().sleep(now_ms(), self.ending_since);
        let for_limit = self.time_limit.sleep(now_ms(), self.ending_since);
        let sleep = for_lease.min(for_limit);
        let line = async {
            match &mut self.held.lines {
                Some(lines) => lines.next::<Line>().await,
                None => pending().await,
            }
        };

        tokio::select! {
            signal = self.signals.next() => {
                if let Some(signal) = signal {
                    self.command.forward(signal);
                }
            }
            line = line => match line {
                Ok(Some(line)) => self.held.lease.update(&line),
                // The agent has exited or was stopped, so the lease ends at its last known deadline.
                Ok(None) | Err(_) => self.held.lines = None,
            },
            () = tokio::time::sleep(sleep) => {}
        }
    }

    /// Asks the agent for the lock's state.
    async fn refresh(&mut self) {
        let held = &mut *self.held;
        let path = format!("{}&now_ms={}", held.lease_path, now_ms());

        match tokio::time::timeout(REFRESH_TIMEOUT, held.job.client.get::<Line>(&path)).await {
            Ok(Ok(line)) => held.lease.update(&line),
            // The agent has released the lock.
            Ok(Err(error)) if error.is::<Problem>() => held.lease.stop = Some(format!("{error:#}")),
            // Without an answer, the last known deadline applies.
            _ => {}
        }
    }

    /// Handles a command that `signal` has suspended, usually because of Ctrl-Z.
    async fn pause(&mut self, signal: Signal) {
        // These signals mean that the command tried to use the terminal before it was in the foreground.
        let needs_terminal = matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU);
        let source = if needs_terminal || self.command.has_terminal() {
            StopSource::Terminal
        } else {
            StopSource::Process
        };

        // Whoever suspended only the command can continue it at any time, so this process has to keep
        // running.
        let was_forwarded = self.command.take_stop_request();
        if !was_forwarded && source == StopSource::Process {
            return;
        }

        if needs_terminal && self.command.enter_foreground() {
            self.command.processes.send(Signal::SIGCONT);
            return;
        }

        let plan = self.plan();
        self.command.suspend(source, || {
            if let Some(watchdog) = &mut self.watchdog {
                watchdog.instruct(plan, &self.command.processes, WrapperState::Suspended);
            }
        });

        // The lock may have been lost in the meantime, in which case `stop_if_due` ends the command.
        self.refresh().await;
        if self.held.lease.must_stop(now_ms()) {
            return;
        }

        self.instruct_watchdog();
        self.command.enter_foreground();
        self.command.processes.send(Signal::SIGCONT);
    }
}
