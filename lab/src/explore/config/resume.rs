//! Configs in which a lease is suspended, and resumes or ends.

use super::Config;
use super::ScriptStep::{
    Crash, CreateGroup, Empty, Heartbeat, Lock, Open, Settle, StartBootstrap, Tick, Write,
};
use super::locks::{LOCKS, two_of_three, working};
use super::witness::WITNESS;
use quorate_core::locks::Purpose::{Renew, TakeOver};

const RESUME: Config = Config {
    resumable: true,
    ..LOCKS
};

/// A lease and its leader's mandate have both expired.
const LAPSED: Config = Config {
    script: &[Write(0, TakeOver), Lock(1, 0), Settle, Tick, Tick],
    resumable: true,
    upkeep: true,
    writes: 1,
    locks: 1,
    rounds: 3,
    log: 4,
    ..WITNESS
};

pub(super) const ALL: &[Config] = &[
    Config {
        name: "resume-rival",
        about: "an expired lease is renewed while another owner requests the lock",
        script: two_of_three![Lock(2, 0), Settle, Tick, Tick],
        locks: 1,
        owners: &[0],
        ticks: 3,
        log: 7,
        ..RESUME
    },
    Config {
        name: "resume-late-grant",
        about: "a follower takes its lease from the log and renews it, and the leader's grant arrives late",
        script: two_of_three![Lock(1, 0)],
        late_grants: true,
        ticks: 2,
        log: 6,
        ..RESUME
    },
    Config {
        name: "resume-election",
        about: "another leader is elected while the lease is suspended",
        script: working![Lock(2, 0), Settle, Tick, Tick],
        locks: 1,
        owners: &[1],
        terms: 2,
        candidates: &[1],
        ticks: 2,
        rounds: 2,
        log: 6,
        steps: 11,
        ..RESUME
    },
    Config {
        name: "resume-mandate",
        about: "the leader renews its expired mandate and the suspended lease while another owner waits",
        writers: &[0],
        purposes: &[Renew],
        owners: &[0],
        ticks: 3,
        ..LAPSED
    },
    Config {
        name: "resume-takeover",
        about: "the mandate has expired, and another process takes over and requests the suspended lock",
        spares: 3,
        writers: &[2],
        purposes: &[TakeOver],
        owners: &[2],
        rounds: 2,
        ticks: 4,
        steps: 18,
        ..LAPSED
    },
];
