//! A command's process group, and the terminal that it shares with this process.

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

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Its exit code, or 128 plus the number of the signal that terminated it.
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

/// Where the signal that suspended a command came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopSource {
    /// The terminal, whose signal has reached only the command's group.
    Terminal,
    /// Another process.
    Process,
}

/// The error returned when a command is not found or cannot be executed.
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

/// Reaps a child process that has exited or was stopped, if there is one.
pub(super) fn next_child() -> Option<(Pid, WaitStatus)> {
    // nix's `waitpid` loses the status of a process that was terminated by a real-time signal.
    let (pid, status) = rustix::process::wait(WaitOptions::NOHANG | WaitOptions::UNTRACED).ok()??;
    Some((Pid::from_raw(pid.as_raw_nonzero().get()), status))
}

/// Returns whether this process has children, which it may have inherited through `exec`.
pub(super) fn has_children() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(WaitId::All, options), Err(rustix::io::Errno::CHILD))
}

/// A running command in its own process group.
#[derive(Debug)]
pub(super) struct Command {
    group: Pid,
    pub(super) processes: Processes,
    /// This process's controlling terminal, if it has one.
    terminal: Option<File>,
    /// How the command itself ended. Its other processes may still be running.
    pub(super) end: Option<End>,
    /// The signals that were forwarded to the group.
    forwarded: SigSet,
    /// The signal with which this process was asked to stop. That includes Ctrl-C, which reaches only the command.
    pub(super) stop_signal: Option<Signal>,
    is_run: bool,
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
        // Adopt the command's orphans, so that this process notices when they exit.
        #[cfg(target_os = "linux")]
        nix::sys::prctl::set_child_subreaper(true)?;

        // Make the connection inheritable. This process starts nothing else from here on, so only the command
        // gets it.
        fcntl(&connection, FcntlArg::F_SETFD(FdFlag::empty()))?;

        let (program, args) = job.program_and_arguments();
        let mut command = process::Command::new(program);
        command.args(args).envs(env.iter().cloned()).process_group(0);
        // A platform passes the agent's variables to every process, but a command must not get its secrets.
        // The key would let it join the cluster, and the witness's password would let it replace the record.
        command.env_remove("QUORATE_KEY").env_remove("QUORATE_WITNESS");

        // Setting the group ID to its current value makes std use `fork` and `execvp`, as flock(1) does.
        // glibc's `posix_spawn` refuses scripts without `#!`, and leaves two signals ignored.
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
            stop_signal: None,
            is_run: job.is_run,
        };

        // In a pipeline, another program may need the terminal. The command then only gets it when it reads
        // from it.
        if io::stdin().is_terminal() && io::stdout().is_terminal() {
            command.enter_foreground();
        }

        Ok(command)
    }

    /// Sends a signal to the command's process group or, once that group is gone, to its other groups.
    /// Sending it to all of them at once would duplicate it, because programs such as timeout(1) forward
    /// signals too.
    pub(super) fn forward(&mut self, signal: Signal) {
        if is_stop(signal) {
            self.stop_signal = Some(signal);
        }

        if self.processes.has_group(self.group) {
            self.forwarded.add(signal);
            let _ = killpg(self.group, signal);
        } else {
            self.processes.send(signal);
        }
    }

    /// Reaps the processes that have exited. Returns the signal that suspended the command, if any.
    pub(super) fn reap(&mut self) -> Option<Signal> {
        let mut stop = None;
        while let Some((pid, status)) = next_child() {
            if let Some(number) = status.stopping_signal() {
                // Once the command has exited, Ctrl-Z suspends the rest of its group.
                if pid == self.group || (self.end.is_some() && self.has_terminal()) {
                    stop = Signal::try_from(number).ok();
                }
            } else if pid == self.group && self.end.is_none() {
                self.end = End::of(status);
            }
        }
        stop
    }

    /// Returns how the command ended, once none of its processes is left.
    pub(super) fn check_end(&mut self) -> Option<End> {
        let end = self.end?;

        let had_group = self.processes.has_group(self.group);
        self.processes.refresh();
        if had_group && !self.processes.has_group(self.group) {
            self.hand_over_signals(end);
        }

        // The command was interrupted, so the next holder would repeat work that may still be running in
        // other sessions.
        if self.stop_signal.is_some() && (self.is_run || end != End::Code(0)) {
            self.processes.stop_other_sessions();
        }

        if self.processes.is_empty() {
            Some(end)
        } else {
            None
        }
    }

    /// Passes on the signals that reached only the command's group, now that this group is gone.
    fn hand_over_signals(&mut self, end: End) {
        if self.forwarded.contains(Signal::SIGTERM) {
            self.processes.send(Signal::SIGTERM);
        }

        let had_terminal = self.has_terminal();
        self.leave_foreground();

        // A script that called this process must get Ctrl-C too, or it would carry on with its next line.
        if let End::Signal(signal) = end
            && had_terminal
            && !self.forwarded.contains(signal)
        {
            self.stop_signal = Some(signal);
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
        // Block SIGTTOU, which would suspend a background process that changes the foreground group.
        let signals = SigSet::from(Signal::SIGTTOU);
        let old_mask = signals.thread_swap_mask(nix::sys::signal::SigmaskHow::SIG_BLOCK);

        let changed = self
            .terminal
            .as_ref()
            .is_some_and(|terminal| tcsetpgrp(terminal, group).is_ok());

        if let Ok(mask) = old_mask {
            let _ = mask.thread_set_mask();
        }
        changed
    }

    /// Returns whether SIGTSTP was forwarded since the last call.
    pub(super) fn take_stop_request(&mut self) -> bool {
        let was_forwarded = self.forwarded.contains(Signal::SIGTSTP);
        self.forwarded.remove(Signal::SIGTSTP);
        was_forwarded
    }

    /// Suspends this process too, so that the shell notices that the job has stopped, and returns when the
    /// shell continues it. `on_stopped` is called once the command is suspended, while this process is still
    /// running.
    ///
    /// A signal from the terminal has reached only the command's group, so in that case this process's whole
    /// group is suspended.
    pub(super) fn suspend(&self, source: StopSource, on_stopped: impl FnOnce()) {
        self.leave_foreground();

        // Without a shell in the same session, nobody would continue this process.
        if getsid(Some(getppid())) != getsid(None) {
            return;
        }

        // Processes that ignore Ctrl-Z must not keep working while this one cannot watch the lease.
        self.processes.send(Signal::SIGSTOP);
        on_stopped();

        let _ = match source {
            StopSource::Terminal => killpg(getpgrp(), Signal::SIGSTOP),
            StopSource::Process => raise(Signal::SIGSTOP),
        };
    }
}
