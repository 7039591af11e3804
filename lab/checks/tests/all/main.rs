//! Tests of whole clusters in virtual time. They are one program, because each further program would compile the
//! generic parts of the simulator again.

mod entities;
mod fixtures;
mod groups;
mod jobs;
mod limits;
mod locks;
mod logs;
mod membership;
mod messaging;
mod mixed_faults;
mod pauses;
mod programs;
mod sharing;
mod witness;

use quorate_core::Locks;
use quorate_sim::{Config, Duration, config};

/// The names that the simulator gives to its first three hosts.
const VOTERS: [&str; 3] = ["host-0", "host-1", "host-2"];

/// Returns the config of a replica in a cluster with [`VOTERS`]. Replicas from number 3 on do not vote.
fn named(number: usize) -> Config {
    config()
        .locks(Locks::voters(VOTERS))
        .name(format!("host-{number}"))
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Returns the setting for this number of voters, or best-effort locks for 0.
fn locks_of(cluster_size: u8) -> Locks {
    match cluster_size {
        0 => Locks::best_effort(),
        size => Locks::cluster_size(size),
    }
}
