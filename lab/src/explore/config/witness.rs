//! Configs with a witness: one record, and groups that take over from each other.

use super::ScriptStep::{Between, Campaign, Fill, Heartbeat, Learn, Lock, Settle, Tick, Write};
use super::{Config, NO_STEPS, ONE_TOKEN, Wall};
use quorate_core::LockMode;
use quorate_core::locks::Purpose::{self, Release, Renew, ShortenWait, TakeOver};

/// Common bounds: two hosts, and a `max_ttl` of two ticks. Host 0 has created a group.
pub(super) const WITNESS: Config = Config {
    mode: LockMode::Witness,
    seats: 0,
    spares: 2,
    ttl: 2,
    script: &[Write(0, TakeOver)],
    ..NO_STEPS
};

/// A group with one seat on host 0 and learners on hosts 1 and 2, followed by the given steps.
macro_rules! one_seat {
    ($($then:expr),*) => {
        &[Write(0, TakeOver), Learn(0, 1), Learn(0, 2), Settle, Heartbeat(0), Settle, $($then),*]
    };
}

/// A group with three seats, whose leader has started three rounds, followed by the given steps.
macro_rules! three_seats {
    ($($then:expr),*) => {
        one_seat![Fill(0, 1), Settle, Heartbeat(0), Settle, Fill(0, 2), Settle $(, $then)*]
    };
}

pub(super) use {one_seat, three_seats};

pub(super) const ALL: &[Config] = &[
    Config {
        name: "witness-takeover",
        about: "a group renews the record, reads are stale, and a process with a lower max_ttl takes over",
        short_ttl: &[1],
        writes: 2,
        stale_reads: true,
        locks: 1,
        ticks: 2,
        ..WITNESS
    },
    Config {
        name: "witness-release",
        about: "a lock and the record are released, and another process takes over",
        ttl: 1,
        writes: 2,
        locks: 1,
        releases: 1,
        ticks: 1,
        ..WITNESS
    },
    Config {
        name: "witness-replaced",
        about: "another process takes over, and the old leader tries to carry on",
        ttl: 1,
        writes: 3,
        stale_reads: true,
        locks: 1,
        owners: &[1],
        ticks: 1,
        ..WITNESS
    },
    Config {
        name: "witness-renewal",
        about: "a lease is renewed while the mandate runs out, and another process takes over",
        script: &[Write(0, TakeOver), Lock(1, 0), Settle],
        writes: 1,
        upkeep: true,
        rounds: 3,
        ticks: 3,
        log: 4,
        ..WITNESS
    },
    Config {
        name: "witness-drift",
        about: "the leader's clock is 50 % too slow, and the next leader's is 50 % too fast",
        ttl: 3,
        drift: 500,
        slow_leaders: &[0],
        writes: 1,
        locks: 2,
        ticks: 4,
        ..WITNESS
    },
    Config {
        name: "witness-tokens",
        about: "each write allows one token, and the wall clock stands still",
        room: ONE_TOKEN,
        ttl: 1,
        wall: Wall::Stopped,
        writes: 1,
        writers: &[1],
        locks: 3,
        releases: 2,
        ticks: 1,
        ..WITNESS
    },
    Config {
        name: "witness-deleted",
        about: "the record is deleted, and another process takes over",
        deletions: 1,
        writes: 2,
        locks: 2,
        ticks: 2,
        ..WITNESS
    },
    Config {
        name: "witness-shortened",
        about: "the record is deleted, a process shortens the wait for a first group, and a process takes over",
        deletions: 1,
        purposes: &[Purpose::Fill, ShortenWait, TakeOver],
        writes: 3,
        locks: 1,
        ticks: 2,
        ..WITNESS
    },
    Config {
        name: "witness-election",
        about: "three seats: a lock is held, and a leader with a lower max_ttl is elected",
        spares: 3,
        short_ttl: &[1],
        script: three_seats![Lock(0, 0), Between(0, 1)],
        terms: 2,
        candidates: &[1],
        writes: 1,
        writers: &[0, 1],
        ticks: 1,
        ..WITNESS
    },
    Config {
        name: "witness-own-term",
        about: "four seats: the newly elected leader has stored a grant but not applied it",
        spares: 4,
        script: three_seats![
            Learn(0, 3),
            Settle,
            Heartbeat(0),
            Settle,
            Fill(0, 3),
            Settle,
            Lock(0, 0),
            Between(0, 1),
            Heartbeat(0),
            Between(0, 2)
        ],
        terms: 2,
        candidates: &[1],
        writes: 1,
        writers: &[1],
        steps: 11,
        ..WITNESS
    },
    Config {
        name: "witness-deposed",
        about: "three seats: the old leader is re-elected, unaware that another leader has a mandate",
        spares: 3,
        script: three_seats![Campaign(1), Between(1, 2), Write(1, Renew)],
        terms: 3,
        candidates: &[0],
        writes: 1,
        writers: &[0, 1],
        locks: 1,
        owners: &[0, 1],
        rounds: 2,
        steps: 13,
        ..WITNESS
    },
    Config {
        name: "witness-inherited",
        about: "three seats: a candidate inherits the mandate, grants a lock, and releases the record",
        spares: 3,
        // An heir never takes more than `max_ttl`, so part of the mandate has to be used up first.
        script: three_seats![Tick],
        terms: 2,
        candidates: &[1],
        writes: 1,
        writers: &[1],
        locks: 1,
        owners: &[1],
        ticks: 2,
        steps: 12,
        ..WITNESS
    },
    Config {
        name: "witness-skipped",
        about: "three seats: a leader has released the record, and its predecessor hears from a third",
        spares: 3,
        script: three_seats![Campaign(1), Between(1, 2), Write(1, Release)],
        terms: 3,
        candidates: &[2],
        locks: 1,
        owners: &[2],
        ..WITNESS
    },
    Config {
        name: "witness-growth",
        about: "the seats grow from 1 to 3, with an election",
        spares: 3,
        script: one_seat![],
        changes: 2,
        fills: Some(2),
        terms: 2,
        rounds: 2,
        ..WITNESS
    },
    Config {
        name: "witness-shrinking",
        about: "the seats shrink from 3 to 1, with an election",
        spares: 3,
        script: three_seats![Heartbeat(0), Settle],
        changes: 2,
        fills: Some(0),
        terms: 2,
        rounds: 4,
        candidates: &[1],
        ..WITNESS
    },
    Config {
        name: "witness-scaling",
        about: "the seats have grown to 3, and shrink to 1 while a lock is held and a seat takes over",
        spares: 3,
        ttl: 1,
        script: three_seats![Lock(0, 0), Settle, Heartbeat(0), Settle],
        changes: 2,
        fills: Some(0),
        rounds: 5,
        writes: 1,
        writers: &[2],
        locks: 1,
        owners: &[2],
        ticks: 1,
        ..WITNESS
    },
];
