//! Signals to this process.

use core::future::poll_fn;
use core::task::Poll;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;
use std::process::{self, ExitCode};
use std::{fs, io};
use tokio::signal::unix::{self, SignalKind};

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

/// Returns whether a signal asks a process to stop.
pub(super) const fn is_stop(signal: Signal) -> bool {
    matches!(
        signal,
        Signal::SIGINT | Signal::SIGTERM | Signal::SIGHUP | Signal::SIGQUIT
    )
}

/// Returns whether this is the first process of a container. The kernel drops each signal that it does not handle.
pub(super) fn is_init() -> bool {
    process::id() == 1
}

/// Ends this process with a signal, so that a shell sees the same as without it.
pub(super) fn die_of(signal: Signal) -> ExitCode {
    if !is_init() {
        // A core dump of this process would replace the core dump of the command.
        let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0);
        // It returns only if the signal is blocked.
        let _ = signal_hook::low_level::emulate_default_handler(signal as i32);
    }
    ExitCode::from(128 + signal as u8)
}

/// Returns whether this process ignores a signal, for example after nohup(1). `sigaction` would need unsafe code.
fn is_ignored(signal: Signal) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    match mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()) {
        Some(mask) => mask >> (signal as i32 - 1) & 1 == 1,
        // Without `/proc`, a child shows what it inherits. That is slow, so it is done for the usual signals only.
        None if matches!(signal, Signal::SIGHUP | Signal::SIGINT) => {
            let script = format!("kill -{} $$", signal as i32);
            let status = process::Command::new("/bin/sh").args(["-c", &script]).status();
            status.is_ok_and(|status| status.success())
        }
        None => false,
    }
}

/// The handlers of this process.
#[derive(Debug)]
pub(super) struct Signals {
    forwarded: Vec<(Signal, unix::Signal)>,
    child: unix::Signal,
}

impl Signals {
    /// Handles the signals that are not ignored. The others stay ignored, and the command inherits that.
    pub(super) fn new() -> io::Result<Self> {
        let listen = |signal: Signal| unix::signal(SignalKind::from_raw(signal as i32));
        let forwarded = FORWARDED
            .into_iter()
            .filter(|&signal| !is_ignored(signal))
            .map(|signal| Ok((signal, listen(signal)?)));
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

    /// Waits for a signal that asks this process to stop.
    pub(super) async fn stop(&mut self) -> Signal {
        loop {
            match self.next().await {
                Some(signal) if is_stop(signal) => return signal,
                _ => {}
            }
        }
    }

    /// Waits for a signal that would end a process without handlers, and meanwhile collects orphans that have ended.
    pub(super) async fn fatal(&mut self) -> Signal {
        loop {
            while super::command::next_child().is_some() {}
            match self.next().await {
                None | Some(Signal::SIGWINCH | Signal::SIGTSTP) => {}
                Some(signal) => return signal,
            }
        }
    }
}
