//! Configs in which the witness fails over and loses any number of its latest writes.

use super::Config;
use super::ScriptStep::{
    Between, Campaign, Empty, FailOver, Fill, Heartbeat, Land, Learn, Lock, Read, Settle, Tick, Write,
};
use super::standby::{named, second_seat, two_seats};
use super::witness::{WITNESS, one_seat, three_seats};
use quorate_core::locks::Purpose::{NameStandby, Promote, Release, Renew, ShortenWait, TakeOver};
use quorate_core::locks::RoomLimits;

/// Common bounds: one failover, and a `max_ttl` of one tick.
const FAILOVER: Config = Config {
    failovers: 1,
    purposes: &[Renew, Release, TakeOver],
    ttl: 1,
    rounds: 2,
    ..WITNESS
};

pub(super) const ALL: &[Config] = &[
    Config {
        name: "failover-start",
        about: "a failover undoes the start of a group, which grants the lock while another process takes over",
        writes: 2,
        locks: 2,
        ticks: 1,
        ..FAILOVER
    },
    Config {
        name: "failover-shortened",
        about: "a failover undoes the start of a group, a process shortens the wait, and a process takes over",
        purposes: &[ShortenWait, TakeOver],
        writes: 2,
        locks: 2,
        ticks: 1,
        ..FAILOVER
    },
    Config {
        name: "failover-takeover",
        about: "a failover undoes a takeover, and the old leader tries to carry on",
        script: &[Write(0, TakeOver), Read(1), Tick, Write(1, TakeOver), Lock(1, 1)],
        writes: 2,
        locks: 1,
        ticks: 2,
        ..FAILOVER
    },
    Config {
        name: "failover-unused",
        about: "a failover restores a takeover whose reply was lost, after another group has started",
        script: &[],
        purposes: &[TakeOver],
        writes: 3,
        locks: 1,
        ticks: 1,
        ..FAILOVER
    },
    Config {
        name: "failover-twice",
        about: "two failovers, where the second can restore what the first undid",
        failovers: 2,
        writes: 2,
        stale_reads: true,
        locks: 1,
        ticks: 1,
        rounds: 3,
        steps: 9,
        ..FAILOVER
    },
    Config {
        name: "failover-room",
        about: "writes allow one to three tokens, and a failover undoes the one with the highest ceiling",
        room: RoomLimits { min: 1, max: 3 },
        purposes: &[Renew],
        writes: 2,
        writers: &[0],
        locks: 3,
        owners: &[0],
        releases: 2,
        rounds: 3,
        ..FAILOVER
    },
    Config {
        name: "failover-standby",
        about: "two seats: a failover undoes a promotion or a standby's removal, and both try to carry on",
        script: named![],
        purposes: &[Renew, Promote],
        writes: 2,
        changes: 1,
        terms: 2,
        candidates: &[],
        locks: 1,
        rounds: 4,
        steps: 12,
        ..FAILOVER
    },
    Config {
        name: "failover-promoting",
        about: "two seats: a failover undoes a promotion whose confirmation is still in flight",
        script: named![Land(1, Promote), FailOver(1)],
        purposes: &[Renew, Promote],
        writes: 1,
        changes: 1,
        terms: 2,
        candidates: &[],
        rounds: 4,
        ..FAILOVER
    },
    Config {
        name: "failover-removed",
        about: "two seats: the leader has carried on alone, and a failover restores its standby's name",
        script: named![Write(0, Renew), Empty(0, 1), Between(0, 0), Lock(0, 0)],
        purposes: &[Renew, Promote],
        writes: 2,
        terms: 2,
        candidates: &[],
        locks: 1,
        rounds: 4,
        ..FAILOVER
    },
    Config {
        name: "failover-deposed",
        about: "three seats: a failover undoes a new leader's write, unknown to the old leader",
        spares: 3,
        script: three_seats![
            Campaign(1),
            Between(1, 2),
            Write(1, Renew),
            Lock(1, 1),
            Between(1, 2)
        ],
        terms: 2,
        candidates: &[],
        writes: 2,
        writers: &[0, 1],
        rounds: 4,
        steps: 12,
        ..FAILOVER
    },
];
