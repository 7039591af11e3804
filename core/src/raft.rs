//! Diskless consensus: a group of seats that makes decisions by a quorum, Q, of them.
//!
//! This is a small implementation of Raft with pre-vote, check-quorum, single-seat membership changes,
//! snapshots, leadership transfer and numbered quorum rounds. Section numbers refer to Ongaro, "Consensus:
//! Bridging Theory and Practice" (2014).
//!
//! Raft normally relies on stable storage. Further rules make it safe without a disk: a seat belongs to a
//! replica, which ends when it loses its memory, and only replicas with empty logs can bootstrap a group. If
//! the number of seats is not fixed, one replica creates a group on its own, and the application keeps groups
//! apart. `docs/design/safety.md` has the proof, and every rule that it relies on is marked **SAFETY** in the
//! code.
//!
//! Log entries and the application's state are opaque bytes. An application
//!
//! - appends entries with [`Replica::propose`], and applies what [`Replica::poll_committed`] returns after
//!   every call;
//! - saves its state in [`Replica::compact`], and restores it in [`Replica::receive`];
//! - passes one number on to later groups with [`Replica::raise_floor`].
//!
//! `replica/tests/counter.rs` is a complete example.

pub(crate) mod codec;
mod decisions;
mod entry;
mod log;
mod message;
mod replica;
mod rules;
mod seats;

pub use decisions::Decisions;
pub(crate) use entry::MAX_TOKEN_BASE;
pub use entry::{Bootstrap, Command, Committed, Entry, Founders, Index, Position, Round, Term};
pub(crate) use log::MAX_KEPT_ENTRIES;
pub use log::{Log, Snapshot};
pub use message::{Envelope, Message};
pub use replica::{BootstrapError, Candidacy, Flow, Leadership, Observations, Progress, RaftRole, Replica};
pub use rules::Rules;
pub(crate) use rules::with_drift;
pub use seats::{SeatChange, Seats};
