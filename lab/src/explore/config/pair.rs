//! Configs in which the owner is a seated follower, which commits its own grant and takes its lease from the
//! log.

use super::ScriptStep::{
    Between, Crash, CreateGroup, Empty, Fill, Heartbeat, Learn, Lock, Open, Release, Settle, StartBootstrap,
    Tick, Write,
};
use super::locks::{LOCKS, two_of_three, working};
use super::standby::{second_seat, two_seats};
use super::witness::WITNESS;
use super::{Config, NO_STEPS, ONE_TOKEN, Wall};
use quorate_core::locks::Purpose::{self, NameStandby, Promote, Renew, TakeOver};

/// A group with a witness and three seats, followed by the given steps.
macro_rules! three_seats {
    ($($then:expr),*) => {
        two_seats![Learn(0, 2), Settle, Heartbeat(0), Settle, Fill(0, 2), Settle, Heartbeat(0), Settle $(, $then)*]
    };
}

/// Common bounds of the configs in which seats change while host 2 campaigns.
const CHANGES: Config = Config {
    terms: 2,
    rounds: 6,
    candidates: &[2],
    locks: 1,
    ..WITNESS
};

pub(super) const ALL: &[Config] = &[
    Config {
        name: "pair-grant",
        about: "the entry with a grant arrives late or never",
        script: two_of_three![Lock(1, 0)],
        locks: 1,
        owners: &[0],
        ticks: 2,
        log: 6,
        steps: 14,
        ..LOCKS
    },
    Config {
        name: "pair-queue",
        about: "the leader releases its own lock while the follower waits",
        script: two_of_three![Lock(0, 0), Settle, Lock(1, 0), Settle],
        owners: &[],
        releases: 1,
        ticks: 3,
        log: 9,
        steps: 10,
        ..LOCKS
    },
    Config {
        name: "pair-election",
        about: "both followers request the lock during two elections",
        script: working![],
        terms: 3,
        locks: 2,
        owners: &[1, 2],
        log: 5,
        steps: 11,
        ..NO_STEPS
    },
    Config {
        name: "pair-five",
        about: "with five seats, a leader and a follower are not a quorum",
        seats: 5,
        script: working![],
        terms: 2,
        candidates: &[2],
        locks: 1,
        owners: &[1],
        log: 4,
        steps: 9,
        ..NO_STEPS
    },
    Config {
        name: "pair-echo-election",
        about: "with five seats, a follower commits by echoes while it and another campaign",
        seats: 5,
        script: working![Lock(1, 0)],
        terms: 3,
        candidates: &[3, 4],
        log: 5,
        steps: 10,
        ..NO_STEPS
    },
    Config {
        name: "pair-echo-shrinking",
        about: "with five seats, a follower commits by echoes while a seat is emptied, during an election",
        seats: 5,
        script: working![Heartbeat(0), Settle, Lock(1, 0)],
        terms: 2,
        candidates: &[4],
        changes: 1,
        fills: Some(0),
        rounds: 2,
        log: 5,
        steps: 10,
        ..NO_STEPS
    },
    Config {
        name: "pair-echo-growth",
        about: "four seats have become five, which two of them don't know, and one follower commits by echoes",
        spares: 5,
        script: three_seats![
            Learn(0, 3),
            Settle,
            Heartbeat(0),
            Settle,
            Fill(0, 3),
            Settle,
            Learn(0, 4),
            Settle,
            Heartbeat(0),
            Settle,
            Fill(0, 4),
            Between(0, 1),
            Heartbeat(0),
            Between(0, 2),
            Heartbeat(0),
            Between(0, 1),
            Lock(1, 0)
        ],
        locks: 0,
        steps: 10,
        ..CHANGES
    },
    Config {
        name: "pair-batch-election",
        about: "two requests share an entry, or lose it with their term",
        script: working![],
        batches: true,
        terms: 3,
        candidates: &[0, 2],
        locks: 2,
        owners: &[1, 2],
        log: 5,
        steps: 11,
        ..NO_STEPS
    },
    Config {
        name: "pair-batch-ceiling",
        about: "two requests wait for their entry while the record is released or runs out of tokens",
        script: two_seats![],
        batches: true,
        room: ONE_TOKEN,
        ttl: 1,
        wall: Wall::Stopped,
        purposes: &[Purpose::Release, TakeOver],
        writes: 2,
        locks: 2,
        releases: 1,
        steps: 13,
        ..WITNESS
    },
    Config {
        name: "pair-learner",
        about: "a leader and a replica without a seat are not a quorum",
        spares: 4,
        script: three_seats![Learn(0, 3), Settle],
        owners: &[3],
        steps: 9,
        ..CHANGES
    },
    Config {
        name: "pair-succession",
        about: "the entry with a grant arrives after its group was lost",
        script: working![Lock(2, 0)],
        locks: 1,
        owners: &[0],
        bootstraps: 1,
        bootstrap_hosts: &[0],
        crashes: 2,
        crashers: &[0, 1],
        ticks: 1,
        log: 4,
        ..NO_STEPS
    },
    Config {
        name: "pair-takeover",
        about: "the mandate ends, and another process takes over",
        spares: 3,
        script: two_seats![Tick],
        writes: 1,
        writers: &[2],
        locks: 2,
        owners: &[1, 2],
        ticks: 3,
        steps: 14,
        ..WITNESS
    },
    Config {
        name: "pair-ceiling",
        about: "a write's tokens are used up, and another process takes over",
        room: ONE_TOKEN,
        ttl: 1,
        wall: Wall::Stopped,
        spares: 3,
        script: two_seats![Lock(0, 0), Settle, Release(0, 0), Settle],
        writes: 1,
        writers: &[2],
        purposes: &[TakeOver],
        locks: 2,
        owners: &[1, 2],
        ticks: 1,
        steps: 14,
        ..WITNESS
    },
    Config {
        name: "pair-release",
        about: "the record is released while a grant is in flight",
        script: two_seats![],
        ttl: 1,
        purposes: &[Purpose::Release, TakeOver],
        writes: 2,
        locks: 2,
        releases: 1,
        steps: 14,
        ..WITNESS
    },
    Config {
        name: "pair-standby",
        about: "the leader and its standby both try to carry on alone",
        script: two_seats![Write(0, NameStandby)],
        purposes: &[Renew, Promote],
        writes: 2,
        changes: 1,
        terms: 2,
        candidates: &[],
        locks: 2,
        steps: 14,
        ..WITNESS
    },
    Config {
        name: "pair-shrinking",
        about: "three seats become one during an election",
        spares: 3,
        script: three_seats![],
        changes: 2,
        fills: Some(0),
        owners: &[1],
        steps: 11,
        ..CHANGES
    },
    Config {
        name: "pair-growth",
        about: "three seats become four during an election",
        spares: 4,
        script: three_seats![Learn(0, 3), Settle, Heartbeat(0), Settle],
        changes: 1,
        fills: Some(1),
        owners: &[1, 3],
        steps: 10,
        ..CHANGES
    },
];
