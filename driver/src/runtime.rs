//! The building blocks for running a node on a new runtime or executor. Applications do not need this module.
//!
//! An [`Io`] gives a node its clock, timer, socket and resolver. Pass it to [`Driver::new`], which returns
//! the [`Cluster`](crate::Cluster) handle and the [`Driver`] whose future runs the node.

pub use crate::io::{Io, ResolveFuture, Run, SendBatch, SteadyClock};
#[cfg(feature = "ring")]
pub use crate::os::RingAead;
#[cfg(feature = "os")]
pub use crate::os::{
    Clock, LazyTimer, MAX_SLEEP, Timer, Udp, host_name, prepare, resolve, spawn_thread, start_test_nodes,
};
// The agent binds its TCP address by the same rule.
#[cfg(feature = "os")]
#[doc(hidden)]
pub use crate::os::bind_or_ipv4;
pub use crate::task::{Driver, Setup};
pub use quorate_core::{
    Aead, AeadFailed, AeadProvider, Instant, MAX_DATAGRAM, Path, TransmitError, WallTime,
};
