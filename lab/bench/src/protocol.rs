//! The messages between a benchmark and its processes: orders and reports, each a JSON object on one line.

use crate::latencies::Latencies;
use crate::locks::clients::Step;
use core::net::SocketAddr;
use core::ops::Range;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// An order for a worker, which answers each one with exactly one report, in sequence.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "snake_case")]
pub(crate) enum Order {
    /// Start a node. Answered by `Started`.
    Start {
        /// The shared key as text. It is sent through a pipe, because other users can read a command line.
        key: String,
        /// Address of the socket. Default: a free loopback port.
        bind: Option<SocketAddr>,
        seeds: Vec<SocketAddr>,
        cluster_size: u8,
    },
    /// Drop this many of every thousand outgoing datagrams from now on. Answered by `Done`.
    Loss { permille: u32 },
    /// Send requests to a member. Answered by `Slice`.
    Request { to: String, load: Load },
    /// Run entities. Answered by `Done`.
    OwnEntities,
    /// Send one request to each of `count` entities. Answered by `Done`.
    StartEntities { count: u32 },
    /// Send requests to entities. Answered by `Slice`.
    Entities { load: Load },
    /// Update rows in Postgres. Answered by `Slice`.
    Updates { to: SocketAddr, keys: u32, load: Load },
    /// Run entities that save to Postgres. Answered by `Done`.
    OwnLive { postgres: SocketAddr },
    /// Send requests to `keys` of those entities. Answered by `Slice`.
    Additions { keys: u32, load: Load },
    /// Run entities with subscribers on `replicas` replicas. Answered by `Done`.
    OwnBoards { replicas: usize },
    /// Start `count` tasks that read one of those entities. Answered by `Done`.
    Subscribe { route: Route, count: usize },
    /// Send values to those readers. Answered by `Slice`.
    Publish { route: Route, load: Load },
    /// Send messages to all members. Answered by `Broadcasts`.
    Broadcast {
        size: usize,
        /// Broadcasts per second. 0 is full speed.
        paced: u32,
        millis: u64,
    },
    /// Report the node's counters. Answered by `Counters`.
    Counters,
    /// Open a plain socket that echoes all datagrams. Answered by `Echo`.
    Echo,
    /// Send datagrams to such a socket. Answered by `Slice`.
    Ping { to: SocketAddr, load: Load },
    /// Report the state of the group that grants locks. Answered by `Group`.
    Group,
    /// Run lock clients.
    Locks { step: Step },
}

impl Order {
    /// Returns how long the order's measurement runs.
    pub(crate) const fn measured_time(&self) -> Duration {
        match self {
            Self::Request { load, .. }
            | Self::Entities { load }
            | Self::Updates { load, .. }
            | Self::Additions { load, .. }
            | Self::Publish { load, .. }
            | Self::Ping { load, .. } => Duration::from_millis(load.millis),
            Self::Broadcast { millis, .. }
            | Self::Locks {
                step: Step::Pairs { millis },
            } => Duration::from_millis(*millis),
            _ => Duration::ZERO,
        }
    }
}

/// How an entity's values reach the readers on a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Route {
    /// Each reader has its own subscription.
    Direct,
    /// The replica has one subscription, and passes its values on through a local channel.
    Relayed,
}

/// Parameters of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Load {
    /// Size of each request and of each answer, in bytes.
    pub(crate) size: usize,
    /// The number of requests to keep in flight.
    pub(crate) in_flight: usize,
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
    Counters(Counters),
    Echo { addr: SocketAddr },
    Group(Group),
    Pairs(PairsDone),
    Holds { holds: Vec<Range<Duration>> },
    Failed { error: String },
}

/// The results of one measurement window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Slice {
    pub(crate) per_second: f64,
    pub(crate) median_us: f64,
    pub(crate) p99_us: f64,
    /// Number of failed operations.
    pub(crate) errors: u64,
}

/// The results of all of a node's lock clients in one measurement window.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PairsDone {
    /// The times from requesting a lock to releasing it. The parent merges them across nodes.
    pub(crate) times: Latencies,
    /// The number of acquire/release pairs that each client completed in the window.
    pub(crate) finished: Vec<u64>,
}

/// The group that grants locks, as a node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) leader: Option<String>,
    pub(crate) seats: Vec<String>,
    /// Whether the group grants locks.
    pub(crate) open: bool,
}

/// The results of the broadcasts in one measurement window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Broadcasts {
    /// Number of messages, one for each broadcast and receiver.
    pub(crate) sent: u64,
    /// Number of acknowledged messages.
    pub(crate) delivered: u64,
    /// A broadcast lasts from the call until the last acknowledgement.
    pub(crate) slice: Slice,
}

/// A node's counters since it started.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Counters {
    pub(crate) retransmits: u64,
    /// The number of messages that the application has received, excluding requests.
    pub(crate) messages: u64,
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
