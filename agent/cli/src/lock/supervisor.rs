//! Stops the command before its lease can end, and otherwise waits for all of its processes.

use super::command::{Command, End};
use super::lease::{Line, now_ms};
use super::plan::Plan;
use super::signals::Signals;
use super::watchdog::Watchdog;
use super::{Held, millis};
use crate::client::Problem;
use crate::output::note;
use core::future::pending;
use nix::sys::signal::{SigSet, Signal};
use std::thread;
use std::time::Duration;

/// Time after the end of the command at which its remaining processes are reported, in milliseconds.
const PATIENCE_MS: u64 = 5000;
/// Maximum number of processes in that report.
const MAX_NAMES: usize = 5;
/// Maximum time to wait for an answer of the agent before a stopped command continues.
const ANSWER: Duration = Duration::from_secs(1);
/// Maximum time from the failure of the command to a signal to this process that counts as its cause.
const SIGNAL_DELAY: Duration = Duration::from_millis(100);

/// The reason for the loss of a lock that the watchdog has ended.
const PAUSED: &str = "this process was paused for too long";

/// How the command has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    pub(crate) command: End,
    /// Whether the command had to stop because of its lock.
    pub(crate) lost: bool,
    /// Whether the command may have run beyond the last known deadline.
    pub(crate) late: bool,
    /// Whether the command had to stop because of `--timeout`.
    pub(crate) timed_out: bool,
    /// Whether this process was asked to stop before the command has ended, or at the same time.
    pub(crate) asked_to_stop: bool,
    /// The signal that has asked the remaining processes to stop, after the end of the command.
    pub(crate) late_signal: Option<Signal>,
}

/// Watches the command and its lease.
pub(super) struct Supervisor<'a, 'job> {
    held: &'a mut Held<'job>,
    command: Command,
    signals: Signals,
    /// `None` with `--on-lost ignore`.
    watchdog: Option<Watchdog>,
    /// The plan that has begun, after the loss of the lock.
    stopping: Option<Plan>,
    /// The plan for `--timeout`. The lock is renewed while it runs.
    time_limit: Plan,
    /// Whether that plan has begun before the end of the command.
    timed_out: bool,
    /// When the command has ended or began to be stopped.
    ending_since: Option<u64>,
    has_reported: bool,
}

impl<'a, 'job> Supervisor<'a, 'job> {
    pub(super) fn new(
        held: &'a mut Held<'job>,
        command: Command,
        signals: Signals,
        watchdog: Option<Watchdog>,
    ) -> Self {
        let (limit_ms, notice_ms) = (
            held.job.timeout.map_or(u64::MAX, millis),
            millis(held.job.kill_after()),
        );
        Self {
            time_limit: Plan::new(
                now_ms().saturating_add(limit_ms).saturating_add(notice_ms),
                notice_ms,
            ),
            timed_out: false,
            held,
            command,
            signals,
            watchdog,
            stopping: None,
            ending_since: None,
            has_reported: false,
        }
    }

    /// Returns when no process of the command is left.
    pub(super) async fn run(mut self) -> Outcome {
        let end = loop {
            if let Some(signal) = self.command.reap() {
                self.pause(signal).await;
            }
            // The watchdog may have stopped only a part of the work so far.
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
        // A write can block, so it has to wait until the command has ended.
        if lost {
            let reason = match &self.held.lease.stop {
                _ if was_paused => PAUSED,
                Some(reason) => reason,
                None => "its lease was not renewed",
            };
            note(format_args!(
                "quorate: stopped the command, because the lock is lost: {reason}"
            ));
        } else if let Some(limit) = self.held.job.timeout.filter(|_| self.timed_out) {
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
            asked_to_stop: self.command.was_asked_to_stop(),
            late_signal: self.command.late_signal,
        }
    }

    /// Waits for a signal to this process that may have ended the work. At a shutdown, all processes get SIGTERM one after
    /// the other, so the signal can arrive after the work has died of it.
    async fn await_stop_signal(&mut self, end: End) {
        let remained_ms = self
            .ending_since
            .map_or(0, |since| now_ms().saturating_sub(since));
        let may_be_cause = end != End::Code(0) || remained_ms > millis(SIGNAL_DELAY);
        if may_be_cause
            && !self.command.was_asked_to_stop()
            && let Ok(signal) = tokio::time::timeout(SIGNAL_DELAY, self.signals.stop()).await
        {
            self.command.forward(signal);
        }
    }

    fn enforce_time_limit(&mut self) {
        let now = now_ms();
        if self.timed_out || self.time_limit.next_at() <= now {
            self.timed_out = true;
            self.ending_since.get_or_insert(now);
            self.command.processes.include_all_sessions();
            self.time_limit
                .enforce(now, |signal| self.command.processes.send(signal));
        }
    }

    fn plan(&self) -> Plan {
        self.stopping.unwrap_or_else(|| self.held.lease.plan())
    }

    fn was_paused(&mut self) -> bool {
        self.watchdog.as_mut().is_some_and(Watchdog::has_acted)
    }

    fn instruct_watchdog(&mut self) {
        let plan = self.plan();
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.instruct(plan, &self.command.processes, false);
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

    /// Says why the lock stays held, if processes remain for long after the end of the command.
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
            "quorate: the command has ended; waits for its remaining processes, and keeps {:?}: {}",
            self.held.job.key,
            names.join(", ")
        );
        // The supervision must continue if the write blocks, or if a terminal forbids output from the background.
        let _ = thread::Builder::new().spawn(|| {
            let _ = SigSet::from(Signal::SIGTTOU).thread_block();
            note(text);
        });
    }

    /// Waits until there may be something to do.
    async fn wait(&mut self) {
        let [for_lease, for_limit] =
            [self.plan(), self.time_limit].map(|plan| plan.sleep(now_ms(), self.ending_since));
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
                // The agent has ended or was stopped, and the lease ends at its last deadline.
                Ok(None) | Err(_) => self.held.lines = None,
            },
            () = tokio::time::sleep(sleep) => {}
        }
    }

    /// Asks the agent for the state of the lock.
    async fn refresh(&mut self) {
        let held = &mut *self.held;
        let path = format!("{}&now_ms={}", held.lease_path, now_ms());
        match tokio::time::timeout(ANSWER, held.job.client.get::<Line>(&path)).await {
            Ok(Ok(line)) => held.lease.update(&line),
            // The agent has released the lock. Without an answer, the last deadline counts.
            Ok(Err(error)) if error.is::<Problem>() => held.lease.stop = Some(format!("{error:#}")),
            _ => {}
        }
    }

    /// Handles a command that was stopped, mostly with Ctrl-Z.
    async fn pause(&mut self, signal: Signal) {
        // The command has used the terminal before it was given to it.
        let needs_terminal = matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU);
        let from_terminal = needs_terminal || self.command.has_terminal();
        // A process that has stopped only the command can continue it at any time, so this process has to keep running.
        if !self.command.take_stop_request() && !from_terminal {
            return;
        }
        if !(needs_terminal && self.command.enter_foreground()) {
            let plan = self.plan();
            self.command.suspend(from_terminal, || {
                if let Some(watchdog) = &mut self.watchdog {
                    watchdog.instruct(plan, &self.command.processes, true);
                }
            });
            // The lock may have been lost in the meantime. Then `stop_if_due` ends the command.
            self.refresh().await;
            if self.held.lease.must_stop(now_ms()) {
                return;
            }
            self.instruct_watchdog();
            self.command.enter_foreground();
        }
        self.command.processes.send(Signal::SIGCONT);
    }
}
