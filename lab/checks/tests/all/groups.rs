//! The group of voters: how it forms, changes its seats and survives faults.

mod census;
mod clocks;
mod consensus;
mod failover;
mod hostile;
mod repair;
mod replacement;
mod restarts;
mod tokens;
mod zones;
