//! Distributed locks and encrypted messages among the replicas of a service, without a server or a disk.
//!
//! Locks are leases with fencing tokens, granted by a Raft quorum. Leader election, run-once jobs, sharding and
//! virtual actors ([`Entities`]) are built on them. The protocol is a sans-IO state machine that runs on tokio,
//! on smol, in your own event loop, and in a deterministic simulator.
//!
//! ```
//! use quorate::{Config, Locks};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // A cluster of one, for a first try. With several replicas, only this line changes.
//!     let config = Config::default().locks(Locks::alone());
//!     let cluster = quorate::start(config).await?;
//!
//!     let guard = cluster.lock("orders/export").acquire().await?;
//!     println!("holds {} under token {}", guard.key(), guard.token());
//!     guard.release().await?;
//!
//!     cluster.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! # Forming a cluster
//!
//! Replicas need one open UDP port between them (5000 by default) and a shared key, which [`Config::from_env`]
//! reads from `QUORATE_KEY`. Then choose one of two ways:
//!
//! - **DNS and a fixed size** needs no database, and fits a fixed set of machines or a StatefulSet. Give
//!   [`Config::seed`] a name that resolves to all replicas, and never run more than [`Locks::cluster_size`].
//! - **A witness** fits when the number of replicas changes. [`Locks::witness`] names one small record in
//!   Postgres, Kubernetes or a file, through which the replicas also find each other.
//!
//! # Four things to know
//!
//! **Each lock is a lease.** It ends after 15 s unless its holder renews it, which the guard does in the background. So the lock of a
//! crashed process becomes free by itself.
//!
//! **A holder can lose its lock**, if it is paused or cut off for longer than its lease. [`LockBuilder::run`] then drops the work. A paused
//! process can still send one late write, so give the rising [token](Lease::token) to your store, and let it refuse lower tokens.
//!
//! **An entity is a virtual actor, whose state lives in the memory of one replica.** A request from any replica finds the owner of its key, and needs no lock
//! and no read. [`Entities`] move without a loss in a deployment, push to [subscribers](Entities::subscribe), and wake at [alarms](Entities::alarms).
//!
//! **The very first lock takes 30 s.** quorate stores no locks, so a new cluster first waits until each earlier lease must have ended. That
//! also happens after a crash of half of the replicas at once, but not in a deployment. [`Locks::alone`] and [`start_test_nodes`] do not wait.
//!
//! # Where to look
//!
//! Begin with [the tutorial](https://github.com/quorate/quorate/blob/main/docs/guide/tutorial.md).
//!
//! | you want to | start with |
//! |---|---|
//! | configure a node | [`Config`] |
//! | run a nightly job on one of the replicas | [`Cluster::job`] |
//! | let one replica at a time do something | [`Cluster::lock`], and the [guide to locks](guide::locks) |
//! | have one leader with a public address | [`Cluster::elect`] |
//! | keep the state of each key in the memory of one replica | [`Entities`] |
//! | divide tenants or partitions among the replicas | [`Cluster::named_shards`], [`Cluster::shards`] |
//! | send messages and requests to other replicas | [`Topic`] |
//! | let work finish when the process stops | [`Cluster::shutdown_within`] |
//! | see the members and the problems of the cluster | [`Cluster::events`], [`Cluster::health`] |
//! | develop and test without a wait | [`Locks::alone`], [`start_test_nodes`] |
//! | run nodes on another runtime | the module `smol`, or the crate `quorate-driver` |
//!
//! # How it is built
//!
//! Consensus is Raft with an in-memory log, and membership is SWIM gossip. Datagrams are encrypted with
//! ChaCha20-Poly1305 after a Noise `NNpsk0` handshake.
//!
//! | crate | role |
//! |---|---|
//! | `quorate-core` | the protocol as a `no_std` state machine, which you can drive from your own loop |
//! | `quorate-driver` | the async API that this crate re-exports |
//! | `quorate-tokio`, `quorate-smol` | a socket, a timer and a resolver each |
//! | `quorate-witness` | the Postgres, Kubernetes and file witnesses |
//! | `quorate-sim` | the simulator, which tests your service under crashes and partitions in virtual time |
//!
//! quorate itself is tested with that simulator, with model checking, fuzzing and planted bugs, and by killing
//! and partitioning real processes.
//!
//! # Features
//!
//! - `tokio` (default): [`start`], which runs a node on tokio.
//! - `smol`: the module `smol` with its own `start`. It works inside any executor, also under async-std.
//! - `ring` (default): encrypts with ring, which needs a C compiler. Without it, a slower implementation in Rust is used.
//! - `cron`: a [`Schedule`] from a cron expression with a time zone.
//! - `kubernetes`, `postgres`: these [witnesses](config::WitnessUrl). With `kubernetes`, the application also
//!   chooses a version feature of `k8s-openapi`.
//! - `serde` (default): `Cluster::topic` sends serde types. [`Config`] can be deserialized; [`Status`](status::Status), [`Stats`](status::Stats), [`Health`],
//!   [`Member`] and [`ClusterEvent`] can be serialized. Ids, tokens and durations are text.
//! - `testing`: a filter for outgoing datagrams, to test an application under packet loss.
#![forbid(unsafe_code)]

#[cfg(feature = "testing")]
pub use quorate_driver::PacketFilter;
pub use quorate_driver::{
    Alarm, AlarmQuery, Bytes, Caller, Closed, Cluster, ClusterEvent, Codec, Config, ConfigError, Election,
    Entities, Events, Health, Inbox, Job, JobError, KeyRing, Leader, Leadership, Lease, LeaseState,
    LockBuilder, LockError, LockGuard, Locks, LostReason, Member, MessageError, NodeId, ReadyError, Reply,
    RequestError, Role, Schedule, ScheduleError, SecretKey, Shards, StartError, SubscriberId, Subscribers,
    Subscription, Topic, WorkError, config, locks, messages, status, witness,
};
#[cfg(all(feature = "tokio", feature = "testing"))]
pub use quorate_tokio::start_filtered;
#[cfg(feature = "tokio")]
pub use quorate_tokio::{start, start_test_nodes, start_with_witness};

/// Starts nodes with smol. That also works inside any other executor, such as async-std.
#[cfg(feature = "smol")]
pub mod smol {
    #[cfg(feature = "testing")]
    pub use quorate_smol::start_filtered;
    pub use quorate_smol::{start, start_on, start_test_nodes, start_with_witness};
}

/// Guides with examples.
pub mod guide {
    #[doc = include_str!("locks.md")]
    pub mod locks {}
}

/// Compiles the examples of the documents.
#[cfg(all(doctest, feature = "tokio", feature = "smol"))]
mod documents {
    #[cfg(feature = "serde")]
    #[doc = include_str!("../README.md")]
    struct Readme;
    #[doc = include_str!("../docs/guide/developing.md")]
    struct Developing;
    #[cfg(feature = "serde")]
    #[doc = include_str!("../docs/guide/entities.md")]
    struct Entities;
    #[cfg(feature = "serde")]
    #[doc = include_str!("../docs/guide/live.md")]
    struct Live;
    #[doc = include_str!("../docs/guide/jobs.md")]
    struct Jobs;
    #[doc = include_str!("../docs/guide/operations.md")]
    struct Operations;
    #[doc = include_str!("../docs/guide/runtimes.md")]
    struct Runtimes;
    #[doc = include_str!("../docs/guide/without-witness.md")]
    struct WithoutWitness;
    #[cfg(feature = "serde")]
    #[doc = include_str!("../docs/guide/services.md")]
    struct Services;
    #[doc = include_str!("../docs/guide/witnesses.md")]
    struct Witnesses;
}
