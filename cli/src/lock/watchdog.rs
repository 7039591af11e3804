//! A second process that stops the command if the wrapper, which is the process of `quorate lock`, is killed or paused.
//!
//! The wrapper sends it an [`Order`] after each change. The watchdog acts when that connection ends, or when an order
//! is due and no newer one has arrived. It has a copy of the connection to the agent, so the lock is held until then.

use super::lease::now_ms;
use super::plan::Plan;
use super::processes::Processes;
use crate::client::{self, Client};
use crate::output::note;
use anyhow::Context as _;
use hyper::Method;
use nix::sys::signal::SigSet;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;
use std::{env, thread};

/// Time by which the wrapper may be late with SIGTERM before the watchdog sends it, in milliseconds.
const SLACK_MS: u64 = 250;
/// Maximum time for which the watchdog waits before it reads the clock again, in milliseconds.
const MAX_WAIT_MS: u64 = 1000;

/// Everything that the watchdog has to know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Order {
    plan: Plan,
    processes: Processes,
    /// Whether the command was stopped together with the wrapper, with Ctrl-Z. It then needs no deadline.
    is_suspended: bool,
    /// The path for the release. It contains the secret, so it is not an argument.
    lease_path: String,
}

impl Order {
    fn due_at(&self) -> u64 {
        if self.is_suspended {
            return u64::MAX;
        }
        self.plan
            .next_at()
            .saturating_add(SLACK_MS)
            .min(self.plan.kill_at)
    }
}

/// The watchdog, as the wrapper sees it. Dropping it has the same effect as the end of the wrapper.
#[derive(Debug)]
pub(super) struct Watchdog {
    process: Child,
    orders: UnixStream,
    lease_path: String,
    /// The last order that the watchdog has received.
    order: Option<Order>,
    was_late: bool,
}

impl Watchdog {
    /// Starts the watchdog, which keeps `connection` open.
    pub(super) fn start(client: &Client, lease_path: &str, connection: OwnedFd) -> anyhow::Result<Self> {
        let (orders, input) = UnixStream::pair()?;
        orders.set_nonblocking(true)?;
        let process = Command::new(own_program())
            .arg0("quorate")
            .arg("watchdog")
            .args(client.to_argument())
            .stdin(OwnedFd::from(input))
            .stdout(connection)
            // A signal to the group of the wrapper must not reach it.
            .process_group(0)
            .spawn()
            .context("cannot start the watchdog process")?;
        Ok(Self {
            process,
            orders,
            lease_path: lease_path.to_owned(),
            order: None,
            was_late: false,
        })
    }

    /// Replaces the order of the watchdog. It never blocks.
    pub(super) fn instruct(&mut self, plan: Plan, processes: &Processes, is_suspended: bool) {
        let order = Order {
            plan,
            processes: processes.clone(),
            is_suspended,
            lease_path: self.lease_path.clone(),
        };
        if self.order.as_ref() == Some(&order) {
            return;
        }
        let line = serde_json::to_string(&order).unwrap_or_default() + "\n";
        let is_sent = self.orders.write_all(line.as_bytes()).is_ok();
        // The clock is read after the write: if the old order is not due yet, the watchdog will find the new one.
        self.was_late = self.may_have_acted();
        self.order = is_sent.then_some(order);
        if !is_sent {
            // It was killed, or has been paused for long. It must not act on an old order later.
            self.dismiss();
        }
    }

    /// Returns whether an order has become due, so that the watchdog may have stopped the command.
    pub(super) fn may_have_acted(&self) -> bool {
        let is_due = |order: &Order| order.due_at() <= now_ms();
        self.was_late || self.order.as_ref().is_some_and(is_due)
    }

    /// Ends the watchdog.
    pub(super) fn dismiss(&mut self) {
        // If it was collected together with the other children, its id can belong to another process.
        if matches!(self.process.try_wait(), Ok(None)) && self.process.kill().is_ok() {
            let _ = self.process.wait();
        }
    }
}

/// Returns the file of this program.
fn own_program() -> PathBuf {
    // This link still works after an upgrade has replaced the file.
    let link = PathBuf::from("/proc/self/exe");
    if link.exists() {
        return link;
    }
    env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into())
}

/// Runs the process of the watchdog.
pub(crate) fn watch(client: &Client) -> anyhow::Result<()> {
    // A service manager sends its signals to all processes of a unit.
    SigSet::all().thread_block()?;
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_name(c"quorate-watch")?;
    let input = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let (Some(mut order), cause) = await_failure(&input) else {
        return Ok(());
    };
    stop(&mut order.plan, &mut order.processes);
    // Closing the connection is not enough, because a daemon can have inherited the other one.
    let _ = client::block_on(client.read(Method::DELETE, &order.lease_path));
    note(format_args!(
        "quorate: stopped the command, because its `quorate` process {cause}"
    ));
    Ok(())
}

/// Reads orders until the wrapper fails. Returns the last order, and the end of a sentence about the wrapper.
fn await_failure(input: &UnixStream) -> (Option<Order>, &'static str) {
    let mut lines = BufReader::new(input);
    let mut line = Vec::new();
    let mut order: Option<Order> = None;
    loop {
        // The clock is read first, so that an order which was sent in time is found in time.
        let due_at = order.as_ref().map_or(u64::MAX, Order::due_at);
        let left_ms = due_at.saturating_sub(now_ms());
        // It fails on macOS if the wrapper has ended, and then the read does not wait.
        let _ = input.set_read_timeout(Some(Duration::from_millis(left_ms.clamp(1, MAX_WAIT_MS))));
        match lines.read_until(b'\n', &mut line) {
            Ok(1..) => order = serde_json::from_slice(&core::mem::take(&mut line)).ok().or(order),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                if left_ms == 0 {
                    return (order, "was paused");
                }
            }
            Ok(0) | Err(_) => return (order, "was killed"),
        }
    }
}

/// Stops the processes of the command, and returns when none is left.
fn stop(plan: &mut Plan, processes: &mut Processes) {
    let began = now_ms();
    plan.begin(began);
    // One search can miss a process that starts another one and ends.
    let mut empty_searches = 0;
    while empty_searches < 2 {
        processes.refresh();
        if processes.is_empty() {
            empty_searches += 1;
        } else {
            empty_searches = 0;
            plan.enforce(now_ms(), processes);
        }
        thread::sleep(plan.sleep(now_ms(), Some(began)));
    }
}
