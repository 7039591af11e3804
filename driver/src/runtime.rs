//! The building blocks for running a node on a new runtime or executor. Applications do not need this module.
//!
//! An [`Io`] gives a node its clock, timer, socket and resolver. Pass it to [`Driver::new`], which returns
//! the [`Cluster`](crate::Cluster) handle and the [`Driver`] whose future runs the node.
//!
//! # Implementing `Io`
//! The `quorate-smol` crate is a complete example. With the `os` feature, this module has helpers that do
//! much of the work:
//!
//! | methods | helper |
//! |---|---|
//! | `now`, `clock`, `wall` | `Clock` |
//! | `local_addr`, `poll_recv`, `poll_send` | `Udp` |
//! | `poll_sleep` | `LazyTimer` |
//! | `resolve` | `resolve` |
//!
//! Dropping the `Io` must close the socket. The transport doesn't have to be reliable, because the core copes
//! with lost, duplicated, reordered and forged datagrams.
//!
//! To start a node, call `prepare` and [`Driver::new`], and spawn [`Driver::run`] as a task. To give the node
//! its own thread, use [`Driver::run_apart`] instead. In that case, also implement [`Io::application_activity`]
//! if your runtime can tell that it is switching tasks, so that the watchdog doesn't mistake load for a hang.
//! If you build the [`Setup`] without `prepare`, give it a source of randomness with [`Setup::entropy`].
//!
//! You can test your `Io` with quorate's own scenarios. In a clone, replace the smol calls in
//! `tests/src/runtime.rs` with calls to your runtime, and run
//! `cargo test -p quorate-tests --features all-runtimes ::smol`.

pub use crate::io::{Io, ResolveFuture, Run, SendBatch, SteadyClock};
#[cfg(feature = "ring")]
pub use crate::os::RingAead;
#[cfg(feature = "os")]
pub use crate::os::{
    Clock, LazyTimer, MAX_SLEEP, Timer, Udp, host_name, prepare, resolve, spawn_thread, start_test_nodes,
};
pub use crate::setup::Setup;
pub use crate::task::Driver;
pub use quorate_core::{
    Aead, AeadFailed, AeadProvider, Instant, MAX_DATAGRAM, Path, TransmitError, WallTime,
};
