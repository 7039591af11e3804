//! The agent's responses, limited to the fields that the commands read.

use crate::output::printable;
use core::fmt;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Text chosen by another process. Control characters are replaced, because they could manipulate the
/// terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(from = "String")]
pub(crate) struct Text(String);

impl From<String> for Text {
    fn from(text: String) -> Self {
        Self(printable(&text))
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// `GET /v1/status`.
#[derive(Debug, Deserialize)]
pub(crate) struct Status {
    /// One sentence for each thing that needs attention, with its remedy.
    pub(crate) warnings: Vec<Text>,
    /// Whether locks work at the agent.
    pub(crate) ready: bool,
    /// Whether the agent is waiting for its jobs before it exits.
    pub(crate) draining: bool,
    pub(crate) version: Text,
    pub(crate) witness: Option<Text>,
    pub(crate) local_addr: SocketAddr,
    pub(crate) health: Health,
    pub(crate) status: Node,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Health {
    pub(crate) leaving: bool,
    pub(crate) has_quorum: bool,
    #[serde(default)]
    pub(crate) has_standby: bool,
    pub(crate) problem: Option<ConsensusProblem>,
    /// The lock setting, such as `witness`.
    pub(crate) lock_mode: Text,
}

/// A problem with the group.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ConsensusProblem {
    InProgress,
    Grace,
    /// The group still grants locks.
    SurplusVoters(IgnoredAny),
    /// The group still grants locks.
    WitnessCopied(IgnoredAny),
    WitnessFails {
        /// A duration such as `15s`. Missing if the witness works for the coordinator.
        locks_lost_in: Option<String>,
    },
    /// A problem that does not go away by itself.
    #[serde(untagged)]
    Lasting(IgnoredAny),
}

impl ConsensusProblem {
    /// Returns whether the group grants no locks while it has this problem.
    pub(crate) fn blocks_locks(&self) -> bool {
        match self {
            Self::SurplusVoters(_) | Self::WitnessCopied(_) => false,
            Self::WitnessFails { locks_lost_in } => locks_lost_in.as_deref() == Some("0s"),
            Self::InProgress | Self::Grace | Self::Lasting(_) => true,
        }
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct Node {
    pub(crate) cluster_name: Text,
    pub(crate) settings: Settings,
    pub(crate) eligible_present: usize,
    pub(crate) quorum_size: usize,
    pub(crate) key_usage: Vec<KeyUsage>,
    pub(crate) unknown_keys: Vec<(SocketAddr, String)>,
    #[serde(default)]
    pub(crate) silent_seeds: Vec<SocketAddr>,
    pub(crate) consensus: Consensus,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Settings {
    pub(crate) cluster_size: u8,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct KeyUsage {
    pub(crate) key: String,
    pub(crate) sealing: bool,
    pub(crate) peers: usize,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Consensus {
    pub(crate) group: Option<String>,
    pub(crate) term: u64,
    /// Empty unless the node has a copy of the lock table.
    pub(crate) voters: Vec<IgnoredAny>,
    /// The voters that other nodes have announced. A node in a large cluster may not know them.
    pub(crate) announced_voters: Vec<IgnoredAny>,
    pub(crate) locks: LockCounts,
}

#[derive(Debug, Deserialize)]
pub(crate) struct LockCounts {
    pub(crate) held: usize,
    pub(crate) waiting: usize,
}

/// A row of `GET /v1/members`.
#[derive(Debug, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: String,
    pub(crate) name: Text,
    #[serde(default)]
    pub(crate) zone: Text,
    pub(crate) addr: Option<SocketAddr>,
    pub(crate) role: String,
    pub(crate) state: String,
    pub(crate) leaving: bool,
    pub(crate) metadata: Text,
    #[serde(default)]
    pub(crate) version: Text,
    pub(crate) voter: bool,
    pub(crate) leader: bool,
    /// Whether this is the agent's own node.
    pub(crate) this: bool,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_process(f, &self.name, &self.id, self.addr)
    }
}

/// `GET /v1/locks/{key}`: the holders and waiters of a lock.
#[derive(Debug, Deserialize)]
pub(crate) struct LockInfo {
    pub(crate) holders: Vec<LockRow>,
    pub(crate) waiters: Vec<LockRow>,
}

/// A holder or waiter.
#[derive(Debug, Deserialize)]
pub(crate) struct LockRow {
    pub(crate) key: Text,
    pub(crate) node: String,
    pub(crate) name: Text,
    pub(crate) addr: Option<SocketAddr>,
    /// Missing for waiters.
    pub(crate) token: Option<String>,
    pub(crate) mode: Mode,
    /// A lower bound on how long the lock has been held or waited for.
    pub(crate) age_ms: u32,
    pub(crate) left_ms: Option<u32>,
    pub(crate) revoked: bool,
    pub(crate) metadata: BTreeMap<Text, Text>,
}

impl LockRow {
    /// Formats the age in its largest useful unit.
    pub(crate) fn age(&self) -> String {
        describe_duration(self.age_ms.into())
    }
}

/// Formats a duration in its largest useful unit.
pub(crate) fn describe_duration(millis: u64) -> String {
    match millis / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// How many holders a lock can have.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Mode {
    Exclusive,
    Shared,
    #[serde(untagged)]
    Units {
        units: u32,
        capacity: u32,
    },
}

impl Mode {
    /// Returns how much of the lock's [`capacity`](Self::capacity) one holder takes.
    pub(crate) const fn units(&self) -> u32 {
        match self {
            Self::Exclusive => u32::MAX,
            Self::Shared => 1,
            Self::Units { units, .. } => *units,
        }
    }

    pub(crate) const fn capacity(&self) -> u32 {
        match self {
            Self::Exclusive | Self::Shared => u32::MAX,
            Self::Units { capacity, .. } => *capacity,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive => f.write_str("exclusive"),
            Self::Shared => f.write_str("shared"),
            Self::Units { units, capacity } => write!(f, "{units} of {capacity}"),
        }
    }
}

/// Shows the process, and its token if it holds the lock.
impl fmt::Display for LockRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_process(f, &self.name, &self.node, self.addr)?;
        match &self.token {
            Some(token) => write!(f, " (token {token})"),
            None => Ok(()),
        }
    }
}

/// A replica in a list.
#[derive(Debug, Deserialize)]
pub(crate) struct Replica {
    pub(crate) node: Text,
    name: Text,
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_process(f, &self.name, &self.node.0, None)
    }
}

/// A replica whose part is missing from a list.
#[derive(Debug, Deserialize)]
pub(crate) struct Unanswered {
    #[serde(flatten)]
    replica: Replica,
    error: Text,
}

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "warning: {} did not respond: {}", self.replica, self.error)
    }
}

/// A line of `GET /v1/events`.
#[derive(Debug, Deserialize)]
pub(crate) struct Event {
    pub(crate) time_ms: u64,
    pub(crate) text: Text,
}

/// Writes a process's name, or its ID if it has none, followed by its address.
fn write_process(f: &mut fmt::Formatter<'_>, name: &Text, id: &str, addr: Option<SocketAddr>) -> fmt::Result {
    match name.0.as_str() {
        "" => f.write_str(id)?,
        name => f.write_str(name)?,
    }
    match addr {
        Some(addr) => write!(f, " at {addr}"),
        None => Ok(()),
    }
}
