//! The replicas of one service take locks, elect a leader and exchange messages, without a server.
//!
//! ```no_run
//! use quorate::{Config, Key};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let key = Key::parse(&std::fs::read_to_string("/etc/orders/key")?)?;
//!     let config = Config::new("orders.svc.local:5000").key(key).voters(["orders-0", "orders-1", "orders-2"]);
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
//! All replicas run this program. They find each other by the DNS name `orders.svc.local`. Those with the three host
//! names vote, and two of them have to be present. [`Config`] lists the other settings for locks, such as a witness for
//! replicas without fixed names.
//!
//! # Where to look
//!
//! | you want to | start with |
//! |---|---|
//! | configure a node | [`Config`] |
//! | run a nightly job on one of the replicas | [`Cluster::every`] |
//! | let one replica at a time do something | [`Cluster::lock`], and the [guide to locks](guide::locks) |
//! | have one leader with a public address | [`Cluster::elect`] |
//! | divide tenants or partitions among the replicas | [`Cluster::shards`] |
//! | send messages and requests to other replicas | [`Topic`], or [`Cluster::send_to`] and [`Cluster::messages`] |
//! | let work finish when the process stops | [`Cluster::shutdown_within`] |
//! | see the members and the problems of the cluster | [`Cluster::events`], [`Cluster::health`] |
//! | run nodes on another runtime | the module `smol`, and [`runtime`] |
//!
//! # Features
//!
//! - `tokio` (default): [`start`], which runs a node on tokio.
//! - `smol`: the module `smol` with its own `start`. It works inside any executor, also under async-std.
//! - `ring` (default): encrypts with ring, which needs a C compiler. Without it, a slower implementation in Rust is used.
//! - `cron`: a [`Schedule`] from a cron expression with a time zone.
//! - `kubernetes`, `postgres`: these [witnesses](config::WitnessUrl). With `kubernetes`, the application also
//!   chooses a version feature of `k8s-openapi`.
//! - `serde`: `Cluster::topic` sends serde types. [`Config`] can be deserialized; [`Status`](status::Status), [`Stats`](status::Stats), [`Health`],
//!   [`Member`] and [`ClusterEvent`] can be serialized. Ids, tokens and durations are text.
//! - `testing`: a filter for outgoing datagrams, to test an application under packet loss.
#![forbid(unsafe_code)]

pub use quorate_driver::*;
#[cfg(feature = "smol")]
pub use quorate_smol as smol;
#[cfg(feature = "tokio")]
pub use quorate_tokio::*;

/// Guides with examples.
pub mod guide {
    #[doc = include_str!("locks.md")]
    pub mod locks {}
}

/// Compiles the examples of the documents.
#[cfg(all(doctest, feature = "tokio", feature = "smol"))]
mod documents {
    #[doc = include_str!("../README.md")]
    struct Readme;
    #[doc = include_str!("../docs/guide/from-raftlock.md")]
    struct FromRaftlock;
    #[doc = include_str!("../docs/guide/operations.md")]
    struct Operations;
    #[doc = include_str!("../docs/guide/runtimes.md")]
    struct Runtimes;
    #[doc = include_str!("../docs/guide/scaling.md")]
    struct Scaling;
    #[cfg(feature = "serde")]
    #[doc = include_str!("../docs/guide/services.md")]
    struct Services;
    #[doc = include_str!("../docs/guide/witnesses.md")]
    struct Witnesses;
}
