//! A deterministic simulator for testing services that use quorate.
//!
//! It runs many unmodified nodes on one thread, on a virtual network and in virtual time, and injects faults
//! such as crashes, pauses and partitions. A run depends only on its [`Schedule`], which can be generated
//! from a seed, so you can replay any failure: the same schedule produces the same datagrams, the same events
//! and the same [`Sim::trace_hash`].
//!
//! - To test your service, start with [`simulate`]. It runs tokio code that uses a [`Cluster`], with your
//!   config and under random faults, for many seeds.
//! - To script a scenario step by step, use a [`Sim`]. [`check`] runs such a test for many seeds.
//!
//! [The guide](https://github.com/quorate/quorate/blob/main/docs/guide/simulator.md) walks you through a
//! first test.
//!
//! # Example
//!
//! This `Sim` starts two nodes, and checks that they find each other:
//!
//! ```
//! use quorate_sim::{Duration, Sim, config};
//!
//! let mut sim = Sim::new(42);
//! let a = sim.start(config());
//! let b = sim.start(config().seed(sim.addr(a).to_string()));
//! sim.run_for(Duration::from_secs(1));
//! assert_eq!(sim.node_of(b).members().next().map(|member| member.id), Some(sim.id(a)));
//! ```
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

/// Runs the examples in `schedules.md` as doctests.
#[cfg(doctest)]
#[doc = include_str!("../schedules.md")]
struct Page;

mod app;
mod check;
mod clock;
mod dns;
mod fault;
mod frame;
pub mod html;
mod job_runs;
mod log;
mod network;
mod observe;
mod program;
mod random;
mod recording;
mod recovery;
mod report;
mod schedule;
mod sim;
mod simulate;
mod trace;
mod twice;
mod world;

pub use app::{App, Cx, Idle, Recorder};
pub use check::{Outcome, check};
pub use fault::{
    Corruption, Delay, Difference, DnsFault, Fault, FaultKind, Host, HostSet, WitnessFault, zone_name,
};
pub use frame::FrameType;
pub use log::virtual_time;
pub use network::{Captured, Link};
pub use observe::Violation;
pub use program::{Env, Sleep, Start, Task};
#[doc(no_inline)]
pub use quorate_core::{
    self, ClusterEvent, Config, Duration, Event, Instant, LeaveReason, Locks, Member, Message, MessageId,
    NodeId, ReplyTo, Role, Target,
};
#[doc(no_inline)]
pub use quorate_driver::{self as quorate, Cluster, PacketFilter, StartError};
pub use recording::Recording;
pub use report::{Report, RuleCount};
pub use schedule::{
    Crypto, Draw, Invalid, Kinds, MAX_CHAOS, MAX_FAULTS, MAX_HOSTS, MAX_ZONES, ParseError, Schedule, Shrunk,
    shrink,
};
#[doc(hidden)]
pub use sim::lab;
pub use sim::{Builder, RELEASED_WITNESS, Sim, WITNESS, block_on};
pub use simulate::{Failure, ParallelTest, Simulation, Summary, Test, simulate};
pub use world::{NodeIndex, Process, World};

use quorate_core::SecretKey;

/// Returns a config for tests: the defaults, plus a fixed key and best-effort locks.
pub fn config() -> Config {
    Config::default()
        .key(SecretKey::from_bytes([7; 32]))
        .locks(Locks::best_effort())
}
