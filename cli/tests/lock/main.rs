//! `quorate agent`, and the commands that use it, as processes.
#![cfg(unix)]

mod access;
mod agent;
mod arguments;
mod command;
mod connection;
mod document;
#[cfg(target_os = "linux")]
mod flock;
mod handover;
mod inspect;
mod load;
mod loss;
mod once;
mod release;
mod restart;
mod scaling;
#[cfg(target_os = "linux")]
mod supervision;
mod waiting;
