//! The messages between a benchmark and its processes: orders and reports, each a JSON object on one line.

use crate::latencies::Latencies;
use core::net::SocketAddr;
use core::ops::Range;
use core::time::Duration;
use quorate::NodeId;
use serde::{Deserialize, Serialize};

/// An order for a process. It answers each order with exactly one report, in the same sequence.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "snake_case")]
pub(crate) enum Order {
    /// Start a node. Answered by `Started`.
    Start {
        /// The shared key. It is sent through a pipe, because other users can read a command line.
        key: Vec<u8>,
        /// Address of the socket. Default: a free loopback port.
        bind: Option<SocketAddr>,
        seeds: Vec<SocketAddr>,
        cluster_size: u8,
        /// The URL of a witness, which replaces `cluster_size`.
        witness: Option<String>,
        observer: bool,
    },
    /// Wait until the node lists this number of other members. Answered by `Done`.
    AwaitMembers { count: usize, timeout_ms: u64 },
    /// Drop this share of all outgoing datagrams from now on, in thousandths. Answered by `Done`.
    Loss { permille: u32 },
    /// Send requests to a member. Answered by `Slice`.
    Request { to: String, load: Load },
    /// Send requests to a member through a topic. Answered by `Slice`.
    TopicRequest { to: String, load: Load },
    /// Send messages to a member. Answered by `Slice`.
    Send { to: String, load: Load },
    /// Send messages to all members. Answered by `Broadcasts`.
    Broadcast {
        size: usize,
        /// Broadcasts per second. 0 is full speed.
        paced: u32,
        millis: u64,
    },
    /// Report CPU time, memory and traffic. Answered by `Usage`.
    Usage,
    /// Open a plain socket that sends all datagrams back. Answered by `Echo`.
    Echo,
    /// Send datagrams to such a socket. Answered by `Slice`.
    Ping { to: SocketAddr, load: Load },
    /// Report the state of the group that grants locks. Answered by `Group`.
    Group,
    /// Acquire and release locks. Answered by `Pairs`.
    Pairs(Pairs),
    /// Take part in a comparison with other systems.
    #[cfg(unix)]
    Against { step: crate::against::Step },
    /// Acquire locks and hold them. If there are several, `key` is the beginning of their keys. Answered by `Done`.
    Acquire {
        key: String,
        count: usize,
        /// Length of the leases. Default: that of the settings.
        ttl_ms: Option<u64>,
    },
    /// Report how many of the acquired locks are still held. Answered by `Held`.
    Held,
    /// Release all acquired locks. Answered by `Done`.
    Release,
    /// Leave the cluster. Answered by `Done`.
    Leave,
}

/// Parameters of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Load {
    /// Size of each request and of each answer, in bytes.
    pub(crate) size: usize,
    /// Number of open requests at any time.
    pub(crate) in_flight: usize,
    /// Measured time, after a short warm-up.
    pub(crate) millis: u64,
}

/// Clients of one node that acquire and release locks again and again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pairs {
    pub(crate) key: String,
    pub(crate) clients: usize,
    /// Whether each client uses its own key, which begins with `key`.
    pub(crate) distinct: bool,
    /// Measured time, after a short warm-up.
    pub(crate) millis: u64,
}

/// The answer to an order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "snake_case")]
pub(crate) enum Report {
    Done,
    Started { id: String, addr: SocketAddr },
    Slice(Slice),
    Broadcasts(Broadcasts),
    Usage(Usage),
    Echo { addr: SocketAddr },
    Group(Group),
    Pairs(PairsDone),
    Holds { holds: Vec<Range<Duration>> },
    Held { count: usize },
    Failed { error: String },
}

/// Results of requests in one measured time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Slice {
    pub(crate) per_second: f64,
    pub(crate) median_us: f64,
    pub(crate) p99_us: f64,
    /// Number of requests without an answer.
    pub(crate) errors: u64,
}

/// Results of all lock clients of a node in one measured time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PairsDone {
    /// Times from the request of a lock until its release. The parent merges the times of all nodes.
    pub(crate) times: Latencies,
    /// Number of pairs of acquire and release in the measured time, by client.
    pub(crate) finished: Vec<u64>,
    /// Number of all pairs, including the warm-up.
    pub(crate) pairs: u64,
    /// Number of locks that were not granted, or were lost.
    pub(crate) errors: u64,
}

/// The group that grants locks, as a node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) leader: Option<String>,
    pub(crate) seats: Vec<String>,
    /// Whether the group grants locks.
    pub(crate) open: bool,
}

/// Results of broadcasts in one measured time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Broadcasts {
    /// Number of messages, one for each broadcast and receiver.
    pub(crate) sent: u64,
    /// Number of acknowledged messages.
    pub(crate) delivered: u64,
    /// Completed broadcasts per second.
    pub(crate) per_second: f64,
    /// Time from the call until the last acknowledgement.
    pub(crate) median_us: f64,
    pub(crate) p99_us: f64,
}

/// Resources that a process has used since its start, and the traffic of its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// CPU time of the whole process, user and system.
    pub(crate) cpu_ns: Option<u64>,
    pub(crate) rss_kib: Option<u64>,
    pub(crate) pss_kib: Option<u64>,
    pub(crate) datagrams_sent: u64,
    pub(crate) bytes_sent: u64,
    pub(crate) datagrams_received: u64,
    pub(crate) retransmits: u64,
    /// Number of messages that the application has received, without requests.
    pub(crate) messages: u64,
}

pub(crate) fn parse_id(text: &str) -> anyhow::Result<NodeId> {
    Ok(text.parse::<NodeId>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_and_reports_round_trip_as_json() {
        let load = Load {
            size: 128,
            in_flight: 64,
            millis: 1000,
        };
        let to = SocketAddr::from(([127, 0, 0, 1], 9));
        let line = serde_json::to_string(&Order::Ping { to, load }).expect("JSON");
        assert_eq!(
            line,
            r#"{"order":"ping","to":"127.0.0.1:9","load":{"size":128,"in_flight":64,"millis":1000}}"#
        );
        assert!(matches!(serde_json::from_str(&line), Ok(Order::Ping { load: l, .. }) if l == load));
        let slice = Slice {
            per_second: 12.5,
            ..Slice::default()
        };
        let line = serde_json::to_string(&Report::Slice(slice)).expect("JSON");
        assert!(matches!(serde_json::from_str(&line), Ok(Report::Slice(s)) if s == slice));
    }
}
