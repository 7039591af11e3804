//! The async API of quorate: a [`Cluster`] handle, and the one task that drives the protocol.
//!
//! Applications use the crate `quorate`, which re-exports this API except for [`runtime`], and adds `start` for tokio and smol.
//!
//! # How it works
//!
//! One task, the driver, owns the protocol's state machine ([`quorate_core::Node`]) and the socket (an [`Io`](runtime::Io)). All
//! handles send commands to it over bounded queues. So a [`Cluster`] is the same type under every runtime, and can be
//! used from any thread, also from several executors at once. An application cannot delay the driver's heartbeats:
//! data that it does not read waits in a bounded queue of its own.
//!
//! | queue | bound | when it is full |
//! |---|---|---|
//! | commands to the driver | 256 | the calling future waits |
//! | unanswered messages and requests of one topic for one receiver | 256 messages, and eight times `window_bytes` | the calling future waits |
//! | messages for all nodes that one receiver has no room for | 10,000 for each topic, and eight times `window_bytes` | the calling future waits |
//! | requests in one inbox, and in all inboxes | eight times `window_bytes`, and 64 times | the request fails |
//! | received messages of one topic | `message_queue_size`, and eight times `window_bytes` | senders wait |
//! | events of one subscriber | 1,024 | the oldest are lost, and counted in [`ClusterEvent::Lagged`] |
//! | answers of one [`Answers`](messages::Answers) stream | one for each recipient | never |
//! | cancelled operations and released locks | number of operations started | never |
//!
//! # Cancellation
//!
//! Futures do nothing before they are first polled. Dropping a future early cancels its operation: a message that still
//! waits for room is not sent, and a request leaves its queue unless a handler has taken it. Some methods document more effects.
//!
//! # Logs
//!
//! The driver writes events with the crate `tracing`, from its own thread or task. So a subscriber must never block for long: it
//! would delay the heartbeats and the renewal of locks. `docs/guide/operations.md` in the repository lists targets, levels and
//! fields.
//!
//! # Features
//!
//! - `os`: code that the runtimes on an operating system share. Off by default, because a simulator does not need it.
//! - `ring`: encryption with ring, which is several times faster than the portable implementation.
//! - `cron`: schedules from cron expressions with a time zone.
//! - `serde`: topics for serde types; `Config` can be deserialized; `Status`, `Health`, `Stats`, `Member` and `ClusterEvent` serialized.
//! - `testing`: a filter for outgoing datagrams, to test an application under packet loss.
//! - `simulation`: for simulators only. It replaces encryption by a checksum, and runs the driver step by step.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod cluster;
mod election;
mod entities;
mod error;
mod events;
mod health;
mod io;
mod jobs;
#[cfg(feature = "simulation")]
pub mod journal;
mod locking;
mod log;
mod mailbox;
#[cfg(feature = "os")]
mod os;
pub mod runtime;
mod shards;
mod shared;
mod sync;
mod task;
#[cfg(feature = "testing")]
mod testing;
mod topics;

pub use bytes::Bytes;
pub use cluster::Cluster;
pub use election::{Election, Leader, Leadership};
pub use entities::Entities;
pub use error::{Closed, JobError, LockError, MessageError, ReadyError, RequestError, StartError, WorkError};
pub use events::Events;
pub use health::Health;
pub use jobs::Job;
pub use jobs::schedule::{Schedule, ScheduleError};
pub use locking::{Lease, LeaseState, LockBuilder, LockGuard};
pub use quorate_core::{
    ClusterEvent, Config, ConfigError, KeyRing, Locks, LostReason, Member, NodeId, Role, SecretKey,
};
pub use shards::Shards;
#[cfg(feature = "testing")]
pub use testing::PacketFilter;
pub use topics::{Caller, Inbox, Reply, Subscribers, Subscription, Topic};

/// The parts of a [`Config`].
pub mod config {
    pub use quorate_core::{ConfigFault, KeyError, KeyId, KeyText, LockMode, Security, Tuning, WitnessUrl};
}

/// For a witness in another system than those that [`WitnessUrl`](config::WitnessUrl) can name.
pub mod witness {
    pub use quorate_witness::{Error, RELEASED, Witness};
}

/// Lists and watches of locks, requests for several locks, the runs of jobs, and the state of shards.
pub mod locks {
    pub use crate::election::Leaders;
    pub use crate::jobs::{LastRun, RunPlan};
    pub use crate::locking::{LockAllBuilder, LockInfo, LockPages, LockRow, LockWatch};
    pub use crate::shards::ShardsInfo;
    pub use quorate_core::{LockFilter, RunOutcome};
}

/// The answers to messages and requests.
pub mod messages {
    pub use crate::topics::{Answer, Answers, HandlerError};
}

/// For monitoring: the status and the statistics of a node, and the reasons that events and errors contain.
pub mod status {
    pub use crate::entities::{EntityList, EntityRow};
    pub use crate::error::DriverError;
    pub use quorate_core::{
        AbandonReason, BootstrapRefusal, ConsensusProblem, CoordinatorLostReason, DropReason, Histogram,
        KeyUsage, LeaveReason, MemberState, Metric, MetricValue, NotReady, QuarantineReason, Quarantined,
        RejectReason, Settings, Stats, Status, TopicStats,
    };
}
