//! The process group of a command, and the terminal that it shares with this process.

use super::job::Job;
use super::processes::Processes;
use super::signals::is_stop;
use core::fmt;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{SigSet, Signal, killpg, raise};
use nix::unistd::{Pid, getegid, getgid, getpgrp, getppid, getsid, setgid, tcgetpgrp, tcsetpgrp};
use rustix::process::{WaitId, WaitIdOptions, WaitOptions, WaitStatus, waitid};
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process;

/// How a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Its exit code, or 128 plus the number of the signal that has ended it.
    Code(u8),
    /// `SIGINT` or `SIGQUIT`. Shells treat these differently from an exit code.
    Signal(Signal),
}

impl End {
    fn of(status: WaitStatus) -> Option<Self> {
        let code = match status.terminating_signal() {
            Some(number) => match Signal::try_from(number) {
                Ok(signal @ (Signal::SIGINT | Signal::SIGQUIT)) => return Some(Self::Signal(signal)),
                _ => 128 + number,
            },
            None => status.exit_status()?,
        };
        Some(Self::Code(u8::try_from(code).unwrap_or(u8::MAX)))
    }
}

/// The error that a command was not found or cannot be executed.
#[derive(Debug)]
pub(super) struct NotStarted {
    program: String,
    pub(super) cause: io::Error,
}

impl fmt::Display for NotStarted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.program, self.cause)
    }
}

impl core::error::Error for NotStarted {}

/// Collects a child process that has ended or was stopped, if there is one.
pub(super) fn next_child() -> Option<(Pid, WaitStatus)> {
    // The `waitpid` of nix loses the status of a process that a real-time signal has ended.
    let (pid, status) = rustix::process::wait(WaitOptions::NOHANG | WaitOptions::UNTRACED).ok()??;
    Some((Pid::from_raw(pid.as_raw_nonzero().get()), status))
}

/// Returns whether this process has children, which it has inherited through `exec`.
pub(super) fn has_children() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(WaitId::All, options), Err(rustix::io::Errno::CHILD))
}

/// A running command in its own process group.
#[derive(Debug)]
pub(super) struct Command {
    group: Pid,
    pub(super) processes: Processes,
    /// The controlling terminal of this process, if there is one.
    terminal: Option<File>,
    /// How the command itself has ended. Other processes of it may still run.
    pub(super) end: Option<End>,
    /// The signals that were forwarded to the group.
    forwarded: SigSet,
    was_asked_to_stop: bool,
    /// The signal that has asked the remaining processes to stop, after the end of the command.
    pub(super) late_signal: Option<Signal>,
}

impl Command {
    /// Starts the command. It inherits `connection`, and this process closes its own copy.
    ///
    /// # Errors
    /// [`NotStarted`] if the command was not found or cannot be executed.
    pub(super) fn spawn(
        job: &Job,
        env: &[(&str, String)],
        connection: OwnedFd,
        mut processes: Processes,
    ) -> anyhow::Result<Self> {
        // Orphans of the command become children of this process, which so notices their end.
        #[cfg(target_os = "linux")]
        nix::sys::prctl::set_child_subreaper(true)?;
        // This process starts no other one from here on, so no other one inherits the connection.
        fcntl(&connection, FcntlArg::F_SETFD(FdFlag::empty()))?;
        let (program, args) = job.program_and_arguments();
        let mut command = process::Command::new(program);
        command.args(args).envs(env.iter().cloned()).process_group(0);
        // A platform gives the variables of the agent to each process, and with the key a command could join the cluster.
        command.env_remove("QUORATE_KEY");
        // Setting the group that it has anyway makes std use `fork` and `execvp`, as flock(1) does. The `posix_spawn`
        // of glibc refuses scripts without `#!`, and leaves two signals ignored.
        if getgid() == getegid() && setgid(getgid()).is_ok() {
            command.gid(getgid().as_raw());
        }
        let child = command.spawn().map_err(|cause| NotStarted {
            program: program.to_string_lossy().into_owned(),
            cause,
        })?;
        let group = Pid::from_raw(child.id().cast_signed());
        processes.add_group(group);
        let command = Self {
            group,
            processes,
            terminal: File::open("/dev/tty").ok(),
            end: None,
            forwarded: SigSet::empty(),
            was_asked_to_stop: false,
            late_signal: None,
        };
        // In a pipeline, another program may need the terminal. The command then gets it when it reads from it.
        if io::stdin().is_terminal() && io::stdout().is_terminal() {
            command.enter_foreground();
        }
        Ok(command)
    }

    /// Sends a signal to the group of the command, or after the end of that group to its other groups. Sending it to
    /// all at once would duplicate it, because a program such as timeout(1) forwards signals too.
    pub(super) fn forward(&mut self, signal: Signal) {
        self.was_asked_to_stop |= is_stop(signal);
        if is_stop(signal) && self.end.is_some() {
            self.late_signal = Some(signal);
        }
        if self.processes.has_group(self.group) {
            self.forwarded.add(signal);
            let _ = killpg(self.group, signal);
        } else {
            self.processes.send(signal);
        }
    }

    /// Collects the processes that have ended. Returns the signal that has stopped the command, if any.
    pub(super) fn reap(&mut self) -> Option<Signal> {
        let mut stop = None;
        while let Some((pid, status)) = next_child() {
            if let Some(number) = status.stopping_signal() {
                // After the end of the command, Ctrl-Z stops the rest of its group.
                if pid == self.group || (self.end.is_some() && self.has_terminal()) {
                    stop = Signal::try_from(number).ok();
                }
            } else if pid == self.group && self.end.is_none() {
                self.end = End::of(status);
            }
        }
        stop
    }

    /// Returns how the command has ended, if none of its processes is left.
    pub(super) fn check_end(&mut self) -> Option<End> {
        let end = self.end?;
        let had_group = self.processes.has_group(self.group);
        self.processes.refresh();
        if had_group && !self.processes.has_group(self.group) {
            self.hand_over_signals(end);
        }
        // This is not a normal end, so the next holder would repeat work that still runs.
        if self.was_asked_to_stop && end != End::Code(0) {
            self.processes.stop_other_sessions();
        }
        self.processes.is_empty().then_some(end)
    }

    /// Passes on the signals that have reached only the group of the command, after that group has ended.
    fn hand_over_signals(&mut self, end: End) {
        if self.forwarded.contains(Signal::SIGTERM) {
            self.processes.send(Signal::SIGTERM);
        }
        let had_terminal = self.has_terminal();
        self.leave_foreground();
        // A script that has called this process must get Ctrl-C too, or it would continue with its next line.
        if let End::Signal(signal) = end
            && had_terminal
            && !self.forwarded.contains(signal)
        {
            self.was_asked_to_stop = true;
            let _ = killpg(getpgrp(), signal);
        }
    }

    fn is_in_foreground(&self, group: Pid) -> bool {
        self.terminal
            .as_ref()
            .is_some_and(|terminal| tcgetpgrp(terminal) == Ok(group))
    }

    pub(super) fn has_terminal(&self) -> bool {
        self.is_in_foreground(self.group)
    }

    /// Gives the terminal to the command if this process has it. Returns whether the command has it now.
    pub(super) fn enter_foreground(&self) -> bool {
        self.is_in_foreground(self.group)
            || (self.is_in_foreground(getpgrp()) && self.set_foreground(self.group))
    }

    /// Takes the terminal back from the command.
    fn leave_foreground(&self) {
        if self.is_in_foreground(self.group) {
            self.set_foreground(getpgrp());
        }
    }

    fn set_foreground(&self, group: Pid) -> bool {
        // A process in the background gets this signal for the change, and would stop.
        let signals = SigSet::from(Signal::SIGTTOU);
        let was_blocked = signals.thread_swap_mask(nix::sys::signal::SigmaskHow::SIG_BLOCK);
        let changed = self
            .terminal
            .as_ref()
            .is_some_and(|terminal| tcsetpgrp(terminal, group).is_ok());
        if let Ok(mask) = was_blocked {
            let _ = mask.thread_set_mask();
        }
        changed
    }

    /// Returns whether this process was asked to stop: by a signal to it, or by Ctrl-C, which reaches only the command.
    pub(super) const fn was_asked_to_stop(&self) -> bool {
        self.was_asked_to_stop
    }

    /// Returns whether SIGTSTP was forwarded since the last call.
    pub(super) fn take_stop_request(&mut self) -> bool {
        let was_forwarded = self.forwarded.contains(Signal::SIGTSTP);
        self.forwarded.remove(Signal::SIGTSTP);
        was_forwarded
    }

    /// Stops this process too, so that a shell notices that the job has stopped. Returns when the shell continues it.
    /// `on_stopped` is called when the command no longer works, and this process still does.
    ///
    /// A signal `from_terminal` has reached only the group of the command, so the group of this process is stopped too.
    pub(super) fn suspend(&self, from_terminal: bool, on_stopped: impl FnOnce()) {
        self.leave_foreground();
        // Without a shell in the same session, no process would continue this one.
        if getsid(Some(getppid())) == getsid(None) {
            // Processes that ignore Ctrl-Z must not work while this one cannot watch the lease.
            self.processes.send(Signal::SIGSTOP);
            on_stopped();
            let _ = match from_terminal {
                true => killpg(getpgrp(), Signal::SIGSTOP),
                false => raise(Signal::SIGSTOP),
            };
        }
    }
}
