//! A second process that stops the command if the wrapper, which is the process of `quorate lock`, is killed or paused.
//!
//! The wrapper sends it an [`Order`] after each change. The watchdog acts when that connection ends, or when an order
//! is due and no newer one has arrived. It has a copy of the connection to the agent, so the lock is held until then.
//! Before it acts, it sends one byte to the wrapper.

use super::lease::now_ms;
use super::plan::Plan;
use super::processes::Processes;
use crate::client::{self, Client};
use crate::output::note;
use anyhow::Context as _;
use hyper::Method;
use nix::sys::signal::{SigSet, Signal};
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{env, thread};

/// Time by which the wrapper may be late with SIGTERM before the watchdog sends it, in milliseconds.
const SLACK_MS: u64 = 250;
/// Maximum time for which the watchdog waits before it reads the clock again, in milliseconds.
const MAX_WAIT_MS: u64 = 1000;
/// Interval at which the watchdog looks for work of the command after an order has become due, in milliseconds.
const POLL_MS: u64 = 250;

/// Everything that the watchdog has to know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Order {
    plan: Plan,
    processes: Processes,
    /// Whether the command was stopped together with the wrapper, with Ctrl-Z.
    is_suspended: bool,
    /// The path for the release. It contains the secret, so it is not an argument.
    lease_path: String,
}

impl Order {
    fn due_at(&self) -> u64 {
        self.plan
            .next_at()
            .saturating_add(SLACK_MS)
            .min(self.plan.kill_at)
    }

    /// Returns whether the command has to be stopped when this order is due. Otherwise the lock stays held until the
    /// wrapper continues, because only the wrapper can learn how the command has ended, and record its run.
    fn finds_work(&mut self) -> bool {
        // The wrapper may be late because its own search hangs.
        if !self.is_suspended && self.processes.has_live_leader() {
            return true;
        }
        self.processes.refresh();
        match self.is_suspended {
            true => self.processes.is_any_awake(),
            false => !self.processes.is_empty(),
        }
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
    has_acted: bool,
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
            has_acted: false,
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
        self.order = is_sent.then_some(order);
        if !is_sent {
            // It was killed, or has been paused for long. It must not act on an old order later.
            self.dismiss();
        }
    }

    /// Returns whether the watchdog has begun to stop the command. It never blocks.
    pub(super) fn has_acted(&mut self) -> bool {
        self.has_acted |= matches!(self.orders.read(&mut [0]), Ok(1));
        self.has_acted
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
    // It fails if the wrapper was killed.
    let _ = (&input).write(b"!");
    stop(&mut order.plan, &mut order.processes);
    let release = format!("{}&lost=true", order.lease_path);
    // Closing the connection is not enough, because a daemon can have inherited the other one.
    let _ = client::block_on(client.read(Method::DELETE, &release));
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
        // The clock and the processes are read first, so that an order which was sent in time is found in time.
        let due_at = order.as_ref().map_or(u64::MAX, Order::due_at);
        let left_ms = due_at.saturating_sub(now_ms());
        let must_act = left_ms == 0 && order.as_mut().is_some_and(Order::finds_work);
        let wait_ms = match &order {
            _ if left_ms > 0 => left_ms.min(MAX_WAIT_MS),
            // A suspended wrapper that was continued together with its command needs a moment for the next order.
            Some(order) if must_act && !order.is_suspended => 1,
            _ => POLL_MS,
        };
        // It fails on macOS if the wrapper has ended, and then the read does not wait.
        let _ = input.set_read_timeout(Some(Duration::from_millis(wait_ms)));
        match lines.read_until(b'\n', &mut line) {
            Ok(1..) => order = serde_json::from_slice(&core::mem::take(&mut line)).ok().or(order),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                if must_act {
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
    processes.include_all_sessions();
    // SIGTERM follows the second search, which also finds the groups that were created during the first.
    search(processes, plan.kill_at);
    // One search can miss a process that starts another one and ends.
    let mut was_empty = false;
    loop {
        search(processes, plan.kill_at);
        let is_empty = processes.is_empty();
        if !is_empty {
            // The plan begins only now, so that the searches do not shorten the time after SIGTERM.
            plan.begin(now_ms());
            plan.enforce(now_ms(), |signal| processes.send_without_search(signal));
            thread::sleep(plan.sleep(now_ms(), Some(began)));
        } else if was_empty {
            return;
        }
        was_empty = is_empty;
    }
}

/// Refreshes the processes. If that lasts until `kill_at`, the known groups get SIGKILL meanwhile.
///
/// A search reads files of all processes in `/proc`, which can take seconds on a busy host.
fn search(processes: &mut Processes, kill_at: u64) {
    let (_searching, ended) = sync_channel::<()>(0);
    let (plan, known) = (Plan::new(kill_at, 0), processes.clone());
    // If the thread cannot start, the signal follows the search.
    let _ = thread::Builder::new().spawn(move || {
        while now_ms() < kill_at {
            if ended.recv_timeout(plan.sleep(now_ms(), None)) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
        known.send_without_search(Signal::SIGKILL);
    });
    processes.refresh();
}
