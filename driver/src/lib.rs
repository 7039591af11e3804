//! The async API of quorate: a [`Cluster`] handle, and the one task that drives the protocol.
//!
//! Applications use the crate `quorate`, which re-exports everything here and adds `start` for tokio and smol.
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
//! | commands to the driver | 256 | the calling future waits; [`Incoming::reply_now`] fails |
//! | received messages | 256, and `window_bytes` in bytes (or one message) | they wait in the node; senders must wait |
//! | messages of one served topic | 1,024, and eight times `window_bytes` | senders get an error |
//! | events of one subscriber | 1,024 | the oldest are lost, and counted in [`ClusterEvent::Lagged`] |
//! | answers of one [`Answers`](messages::Answers) stream | one for each recipient | never |
//! | cancelled operations and released locks | number of operations started | never |
//!
//! # Cancellation
//!
//! Futures do nothing before they are first polled. Dropping a future early cancels its operation: a message that was
//! not transmitted yet is not sent, and the reply to a request is ignored. Data that was already transmitted may
//! still arrive. Some methods document further effects.
//!
//! # Logs
//!
//! The driver writes events with the crate `tracing`, from its own task. So a subscriber must never block for long: it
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
#![warn(
    clippy::std_instead_of_core,
    clippy::std_instead_of_alloc,
    clippy::alloc_instead_of_core
)]
#![cfg_attr(docsrs, feature(doc_cfg))]

extern crate alloc;

mod cluster;
mod driver;
mod envelope;
mod error;
mod io;
#[cfg(feature = "simulation")]
pub mod journal;
mod log;
#[cfg(feature = "os")]
mod os;
mod payload;
pub mod runtime;
mod schedule;
#[cfg(feature = "testing")]
mod testing;

pub use bytes::Bytes;
pub use cluster::{
    Caller, Cluster, Election, Events, Health, Incoming, Job, Leader, Leadership, Lease, LeaseState,
    LockBuilder, LockGuard, Messages, Shards, Topic,
};
pub use error::{
    AcquireError, Closed, NotHeld, OnceError, ReadyError, ReleaseError, ReplyError, SendError, ShardError,
    StartError, TopicError, WithLockError,
};
pub use quorate_core::{
    ClusterEvent, Config, ConfigError, Duration, Instant, Key, KeyRing, LockError, LostReason, Member,
    NodeId, Role,
};
pub use schedule::{Schedule, ScheduleError};
#[cfg(feature = "testing")]
pub use testing::Filter;

/// The parts of a [`Config`], their limits and their errors.
pub mod config {
    pub use quorate_core::{
        ConfigFault, DEFAULT_PORT, KeyError, KeyId, KeyText, LockMode, MAX_CLUSTER_SIZE, MAX_METADATA,
        MAX_NAME, ParseDurationError, Seed, SeedError, Tuning, WitnessUrl, parse_duration,
    };
}

/// For a witness in another system than those that [`WitnessUrl`](config::WitnessUrl) can name.
pub mod witness {
    pub use quorate_core::WitnessRecord;
    pub use quorate_witness::{Error, Witness};
}

/// Lists and watches of locks, and requests for several locks.
pub mod locks {
    pub use crate::cluster::{Leaders, LockAllBuilder, LockInfo, LockPages, LockWatch, RunPlan};
    pub use quorate_core::{LockCursor, LockFilter, LockKey, LockPage, LockRow, WallTime};
}

/// Payloads, and the outcomes of messages and requests.
pub mod messages {
    pub use crate::cluster::{Answer, Answers, Delivery, HandlerError, TopicAnswer};
    pub use crate::payload::IntoPayload;
    pub use quorate_core::{DeliveryError, ReplyRefusal, SendRefusal};
}

/// For monitoring: the status and the statistics of a node, and the reasons that events and errors contain.
pub mod status {
    pub use crate::error::DriverError;
    pub use quorate_core::{
        AbandonReason, BootstrapRefusal, ConsensusProblem, ConsensusRole, ConsensusStatus,
        CoordinatorLostReason, DropReason, GroupId, Histogram, KeyUsage, LeaveReason, LockCounts,
        MemberState, Metric, MetricValue, NotReady, PROTOCOL_VERSIONS, ParseNodeIdError, QuarantineReason,
        Quarantined, RaftId, RejectReason, Replication, Security, Settings, Stats, Status,
    };
}
