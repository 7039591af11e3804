//! The process group of a command, and the terminal that it shares with this process.

use super::groups;
use anyhow::Context as _;
use core::future::poll_fn;
use core::task::Poll;
use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgrp, getppid, getsid, tcgetpgrp, tcsetpgrp};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{self, ExitCode};
use tokio::signal::unix::{self, SignalKind};

/// How a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Code(u8),
    Signal(Signal),
}

/// Ends this process like its command, so that a shell sees the same. Only `SIGINT` and `SIGQUIT` matter to shells.
pub(super) fn die_of(signal: Signal) -> ExitCode {
    if matches!(signal, Signal::SIGINT | Signal::SIGQUIT) {
        // It returns only if the signal is blocked.
        let _ = signal_hook::low_level::emulate_default_handler(signal as i32);
    }
    ExitCode::from(128 + signal as u8)
}

/// The signals that this process forwards to its command.
const FORWARDED: [Signal; 8] = [
    Signal::SIGINT,
    Signal::SIGTERM,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGWINCH,
    Signal::SIGTSTP,
];

/// Signals to this process.
#[derive(Debug)]
pub(super) struct Signals {
    forwarded: Vec<(Signal, unix::Signal)>,
    child: unix::Signal,
}

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        let listen = |signal: Signal| unix::signal(SignalKind::from_raw(signal as i32));
        let forwarded = FORWARDED.into_iter().map(|signal| Ok((signal, listen(signal)?)));
        Ok(Self {
            forwarded: forwarded.collect::<io::Result<_>>()?,
            child: listen(Signal::SIGCHLD)?,
        })
    }

    /// Waits for the next signal to forward. Returns `None` if the state of a child process has changed.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no signal.
    pub(super) async fn next(&mut self) -> Option<Signal> {
        poll_fn(|cx| {
            for (signal, stream) in &mut self.forwarded {
                if stream.poll_recv(cx).is_ready() {
                    return Poll::Ready(Some(*signal));
                }
            }
            self.child.poll_recv(cx).map(|_| None)
        })
        .await
    }
}

/// A running command in its own process group.
#[derive(Debug)]
pub(super) struct Command {
    group: Pid,
    /// The controlling terminal of this process, if there is one.
    terminal: Option<File>,
    /// How the command itself has ended. Other processes of its group may still run.
    pub(super) end: Option<End>,
}

impl Command {
    /// Starts the command. It inherits `connection`, and this process closes its own copy.
    ///
    /// # Errors
    /// An [`io::Error`] if the command was not found or cannot be executed.
    pub(super) fn spawn(
        command: &[OsString],
        key: &str,
        token: &str,
        connection: OwnedFd,
    ) -> anyhow::Result<Self> {
        let (program, args) = command.split_first().context("there is no command")?;
        // Orphans of the command become children of this process, which so notices their end.
        #[cfg(target_os = "linux")]
        nix::sys::prctl::set_child_subreaper(true)?;
        // This process starts no other one, so no other one inherits the connection.
        let flags = nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::empty());
        nix::fcntl::fcntl(&connection, flags)?;
        let child = process::Command::new(program)
            .args(args)
            .env("QUORATE_LOCK_KEY", key)
            .env("QUORATE_LOCK_TOKEN", token)
            .process_group(0)
            .spawn()
            .with_context(|| program.to_string_lossy().into_owned())?;
        let command = Self {
            group: Pid::from_raw(i32::try_from(child.id())?),
            terminal: File::open("/dev/tty").ok(),
            end: None,
        };
        // In a pipeline, another program may need the terminal. The command then gets it when it reads from it.
        if io::stdin().is_terminal() && io::stdout().is_terminal() {
            command.enter_foreground();
        }
        Ok(command)
    }

    /// Sends a signal to the process group of the command. If it is empty, nothing happens.
    pub(super) fn send(&self, signal: Signal) {
        let _ = killpg(self.group, signal);
    }

    /// Sends a signal to the process group of the command, and to all groups that the command has created.
    pub(super) fn send_to_all(&self, signal: Signal) {
        let mut groups = groups::of_descendants();
        groups.insert(self.group);
        for group in groups {
            let _ = killpg(group, signal);
        }
    }

    /// Returns whether all processes of the command have ended.
    pub(super) fn is_gone(&self) -> bool {
        self.end.is_some()
            && killpg(self.group, None) == Err(Errno::ESRCH)
            && groups::of_descendants().is_empty()
    }

    /// Collects the processes that have ended. Returns the signal that has stopped the command, if any.
    pub(super) fn reap(&mut self) -> Option<Signal> {
        let flags = WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED;
        loop {
            match waitpid(Pid::from_raw(-1), Some(flags)) {
                Ok(WaitStatus::Exited(pid, code)) if pid == self.group => {
                    // The code has eight bits.
                    self.end = Some(End::Code(u8::try_from(code & 0xff).unwrap_or(u8::MAX)));
                }
                Ok(WaitStatus::Signaled(pid, signal, _)) if pid == self.group => {
                    self.end = Some(End::Signal(signal))
                }
                Ok(WaitStatus::Stopped(pid, signal)) if pid == self.group => return Some(signal),
                Err(Errno::EINTR) => {}
                Ok(WaitStatus::StillAlive) | Err(_) => return None,
                Ok(_) => {}
            }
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
    pub(super) fn leave_foreground(&self) {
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

    /// Stops this process and its group too, so that a shell notices that the job has stopped. Returns when the shell
    /// continues it.
    pub(super) fn suspend(&self) {
        self.leave_foreground();
        // Without a shell in the same session, no process would continue this one.
        if getsid(Some(getppid())) == getsid(None) {
            // Processes that ignore Ctrl-Z must not work while this one cannot watch the lease.
            self.send_to_all(Signal::SIGSTOP);
            let _ = killpg(getpgrp(), Signal::SIGSTOP);
        }
    }
}
