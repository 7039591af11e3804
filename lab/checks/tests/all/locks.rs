//! Locks and their leases.

mod basics;
mod handover;
mod leases;
mod links;
mod observers;
mod overload;
mod rate;
mod rivals;
pub(crate) mod round_trips;
mod stories;
