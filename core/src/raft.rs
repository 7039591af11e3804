//! Consensus without a disk: a group of seats that decides by a quorum Q of them.
//!
//! A small Raft (Ongaro 2014) with pre-vote, check-quorum, changes of one seat at a time, snapshots, leadership
//! transfer and numbered quorum rounds. Further rules make it safe without a disk: a seat belongs to a replica, which
//! ends when its memory is lost, and only replicas with empty logs bootstrap a group. Without a fixed number of seats,
//! one replica creates a group alone, and the application keeps groups apart. `docs/design/safety.md` has the proof.
//! The code marks each rule that the proof needs with **SAFETY**.
//!
//! The entries and the state of the application are bytes. An application
//!
//! - appends with [`Replica::propose`], and applies [`Replica::poll_committed`] after every call;
//! - saves its state in [`Replica::compact`], and restores it in [`Replica::receive`];
//! - passes one number on to later groups, with [`Replica::raise_floor`].
//!
//! `replica/tests/counter.rs` is a complete application.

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
pub use entry::{Bootstrap, Command, Committed, Entry, Index, Position, Round, Term};
pub(crate) use log::MAX_KEPT_ENTRIES;
pub use log::{Log, Snapshot};
pub use message::{Envelope, Message};
pub use replica::{BootstrapError, Candidacy, Flow, Leadership, Observations, Progress, RaftRole, Replica};
pub use rules::Rules;
pub(crate) use rules::with_drift;
pub use seats::{SeatChange, Seats};
