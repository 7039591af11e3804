//! Lease configs: one lock, two owners and a clock. Each covers one phase of a lease's life, because all
//! phases together would have too many states.

use super::ScriptStep::{
    Between, Campaign, Crash, CreateGroup, Due, Empty, Heartbeat, Lock, Open, Release, Settle,
    StartBootstrap, Tick,
};
use super::{Config, NO_STEPS};

/// Common bounds: a lease of two ticks, and waiters that may be silent for one tick.
pub(super) const LOCKS: Config = Config {
    ttl: 2,
    waiter_ttl: 1,
    upkeep: true,
    rounds: 3,
    ..NO_STEPS
};

/// A group with two of three seats filled, whose leader has started two rounds. The process on host 2 has no
/// seat. The leader handles leases just as in a full group, but there are fewer orders in which entries can
/// be stored.
macro_rules! two_of_three {
    ($($then:expr),*) => {
        &[
            StartBootstrap(0), Settle, CreateGroup(0), Settle, Open(0), Settle, Heartbeat(0), Settle, Empty(0, 2), Settle, Crash(2),
            $($then),*
        ]
    };
}

/// A group of three that grants locks, followed by the given steps.
macro_rules! working {
    ($($then:expr),*) => {
        &[StartBootstrap(0), Settle, CreateGroup(0), Settle, Open(0), Settle, $($then),*]
    };
}

pub(super) use {two_of_three, working};

pub(super) const ALL: &[Config] = &[
    Config {
        name: "locks-grant",
        about: "one leader: a grant arrives late or never",
        script: two_of_three![Lock(2, 0)],
        locks: 1,
        owners: &[0],
        ticks: 2,
        log: 6,
        ..LOCKS
    },
    Config {
        name: "locks-renewal",
        about: "one leader: a lease is renewed and ends, then another one begins",
        script: two_of_three![Lock(2, 0), Settle],
        locks: 1,
        owners: &[0],
        ticks: 2,
        log: 7,
        ..LOCKS
    },
    Config {
        name: "locks-release",
        about: "one leader: the lock is released and taken by another owner, and one call arrives twice",
        script: two_of_three![Lock(2, 0), Settle],
        locks: 1,
        owners: &[0],
        releases: 1,
        copies: 1,
        rounds: 2,
        log: 8,
        ..LOCKS
    },
    Config {
        name: "locks-late-copy",
        about: "one leader: the lock is taken and released, and one call arrives twice",
        script: two_of_three![Lock(2, 0)],
        releases: 1,
        copies: 1,
        rounds: 2,
        log: 7,
        ..LOCKS
    },
    Config {
        name: "locks-queue",
        about: "one leader: it releases its own lock while another owner waits",
        script: two_of_three![Lock(0, 0), Settle, Lock(2, 0), Settle],
        owners: &[],
        releases: 1,
        ticks: 3,
        log: 9,
        steps: 12,
        ..LOCKS
    },
    Config {
        name: "locks-drift",
        about: "one leader: its clock is 50 % too fast, and the holder's clock is 50 % too slow",
        script: two_of_three![Lock(2, 0), Settle],
        locks: 1,
        owners: &[0],
        ttl: 3,
        drift: 500,
        ticks: 3,
        log: 7,
        rounds: 2,
        ..LOCKS
    },
    Config {
        name: "locks-election",
        about: "another leader is elected while the lock is held",
        script: working![Lock(2, 0), Settle],
        terms: 2,
        candidates: &[1],
        ticks: 1,
        rounds: 1,
        log: 4,
        ..LOCKS
    },
    Config {
        name: "locks-deposed",
        about: "a new leader serves while the lock is held, unknown to the old leader",
        script: working![Lock(2, 0), Settle, Campaign(1), Between(1, 2)],
        locks: 1,
        owners: &[1],
        terms: 2,
        candidates: &[],
        ticks: 2,
        rounds: 2,
        log: 6,
        steps: 10,
        ..LOCKS
    },
    Config {
        name: "locks-own-term",
        about: "a lease ends after its grant was lost, then another lease and another leader begin",
        // With three seats, the next leader would apply each entry as soon as it stored it.
        seats: 4,
        script: working![
            Lock(2, 0),
            Between(0, 1),
            Heartbeat(0),
            Between(0, 3),
            Tick,
            Tick,
            Due(0),
            Lock(0, 0),
            Between(0, 1),
            Heartbeat(0),
            Between(0, 3)
        ],
        terms: 2,
        candidates: &[1],
        ticks: 2,
        rounds: 1,
        log: 6,
        steps: 13,
        ..LOCKS
    },
    Config {
        name: "locks-later-signs",
        about: "the lock is released while an owner waits, and another leader is elected",
        // A waiter with a seat would take its lock from the next leader's log.
        observers: 1,
        script: working![Lock(0, 0), Settle, Lock(3, 0), Settle, Release(0, 0)],
        terms: 2,
        candidates: &[1],
        ticks: 2,
        rounds: 1,
        log: 7,
        steps: 13,
        ..LOCKS
    },
    Config {
        name: "locks-succession",
        about: "the holder's group loses its quorum, and restarted processes create another group",
        script: working![Lock(2, 0), Settle],
        locks: 1,
        owners: &[0],
        bootstraps: 1,
        bootstrap_hosts: &[0],
        crashes: 2,
        crashers: &[0, 1],
        abandons: 1,
        ttl: 1,
        ticks: 1,
        rounds: 1,
        log: 4,
        ..LOCKS
    },
];
