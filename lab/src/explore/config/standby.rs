//! Configs with a standby: there are two seats, and the witness lets one of them carry on alone.
//!
//! The reply to any write can be lost or late, and a write can land after its writer has given up on it. A
//! handover is an election in which the candidate can inherit the mandate.

use super::ScriptStep::{Abandon, Campaign, Empty, Fill, Heartbeat, Learn, Lock, Settle, Write};
use super::witness::WITNESS;
use super::{Config, ScriptStep};
use quorate_core::locks::Purpose::{NameStandby, Promote, Release, Renew, TakeOver};

/// Common bounds: the leader may remove its standby's name, and the standby may promote itself.
const STANDBY: Config = Config {
    purposes: &[Renew, Promote],
    terms: 2,
    ..WITNESS
};

/// Runs the first list of steps, gives the second seat to host 1, and then runs the remaining steps. Host 0
/// leads.
macro_rules! second_seat {
    ([$($first:expr),*] $(, $then:expr)*) => {
        &[$($first,)* Learn(0, 1), Settle, Heartbeat(0), Settle, Fill(0, 1), Settle, Heartbeat(0), Settle $(, $then)*]
    };
}

/// A group with two seats, whose leader has started three rounds, followed by the given steps.
macro_rules! two_seats {
    ($($then:expr),*) => { second_seat![[Write(0, TakeOver)] $(, $then)*] };
}

/// Like `two_seats`, with host 1 as the standby.
macro_rules! named {
    ($($then:expr),*) => { two_seats![Write(0, NameStandby) $(, $then)*] };
}

pub(super) use {named, second_seat, two_seats};

/// The seat count goes from 1 to 2, 3 and 2, with a standby whenever it is 2. Host 2 holds the lock.
const SCALED: &[ScriptStep] = named![
    Lock(2, 0),
    Settle,
    Write(0, Renew),
    Learn(0, 2),
    Settle,
    Heartbeat(0),
    Settle,
    Fill(0, 2),
    Settle,
    Heartbeat(0),
    Settle,
    Empty(0, 1),
    Settle,
    Heartbeat(0),
    Settle,
    Write(0, NameStandby)
];

pub(super) const ALL: &[Config] = &[
    Config {
        name: "standby-partition",
        about: "two seats: the leader and its standby both try to carry on alone and grant the lock",
        script: named![],
        writes: 3,
        changes: 1,
        terms: 3,
        candidates: &[],
        locks: 1,
        ..STANDBY
    },
    Config {
        name: "standby-lease",
        about: "two seats: a lease is renewed while the standby promotes itself and requests the lock",
        script: named![Lock(0, 0), Settle],
        purposes: &[Promote],
        writes: 1,
        candidates: &[],
        upkeep: true,
        locks: 1,
        owners: &[1],
        rounds: 4,
        ticks: 2,
        log: 7,
        steps: 11,
        ..STANDBY
    },
    Config {
        name: "standby-election",
        about: "two seats: a promotion races with an election, and then the leader empties a seat",
        script: named![],
        writes: 2,
        changes: 1,
        terms: 3,
        steps: 12,
        ..STANDBY
    },
    Config {
        name: "standby-release",
        about: "two seats: a promotion races with a release and a takeover, with stale reads",
        script: named![],
        purposes: &[Promote, Release, TakeOver],
        ttl: 1,
        writes: 2,
        stale_reads: true,
        candidates: &[],
        locks: 1,
        ticks: 1,
        ..STANDBY
    },
    Config {
        name: "standby-growth",
        about: "the seats go from 2 to 3 and back, while the leader names a standby that promotes itself",
        spares: 3,
        script: two_seats![Learn(0, 2), Settle, Heartbeat(0), Settle],
        purposes: &[NameStandby, Promote],
        writes: 2,
        writers: &[0, 1],
        changes: 2,
        fills: Some(1),
        candidates: &[],
        rounds: 5,
        steps: 15,
        ..STANDBY
    },
    Config {
        name: "standby-shrinking",
        about: "a new leader goes from 3 seats to 2 without a write, and names a standby or changes seats again",
        spares: 3,
        script: two_seats![
            Learn(0, 2),
            Settle,
            Heartbeat(0),
            Settle,
            Fill(0, 2),
            Settle,
            Campaign(1),
            Settle,
            Empty(1, 0),
            Settle,
            Heartbeat(1),
            Settle
        ],
        purposes: &[NameStandby, Promote],
        writes: 2,
        writers: &[1, 2],
        changes: 1,
        terms: 4,
        candidates: &[1, 2],
        rounds: 3,
        steps: 11,
        ..STANDBY
    },
    Config {
        name: "standby-scaling",
        about: "the seats have gone from 1 to 2, 3 and 2, and go to 1 while the standby renews its lease",
        spares: 3,
        script: SCALED,
        writes: 2,
        writers: &[0, 2],
        changes: 1,
        fills: Some(0),
        candidates: &[],
        upkeep: true,
        rounds: 7,
        ticks: 1,
        log: 9,
        steps: 12,
        ..STANDBY
    },
    Config {
        name: "standby-promoted",
        about: "a promoted leader changes seats and promotes itself again, while another seat campaigns",
        spares: 3,
        script: named![
            Write(1, Promote),
            Learn(1, 0),
            Learn(1, 2),
            Settle,
            Heartbeat(1),
            Settle
        ],
        writes: 1,
        writers: &[1],
        changes: 3,
        fills: Some(2),
        terms: 3,
        candidates: &[0],
        rounds: 4,
        steps: 17,
        ..STANDBY
    },
    Config {
        name: "standby-reelected",
        about: "a former leader is the standby, leads again, and changes seats while the other seat campaigns",
        spares: 3,
        script: two_seats![
            Campaign(1),
            Settle,
            Write(1, NameStandby),
            Campaign(0),
            Settle,
            Learn(0, 2),
            Settle,
            Heartbeat(0),
            Settle
        ],
        writes: 1,
        writers: &[0],
        changes: 2,
        fills: Some(1),
        terms: 4,
        candidates: &[1],
        rounds: 3,
        steps: 14,
        ..STANDBY
    },
    Config {
        name: "standby-regrouped",
        about: "like standby-reelected, but that replica has led another group in the same term",
        spares: 3,
        script: second_seat![
            [
                Write(1, TakeOver),
                Campaign(1),
                Write(1, Release),
                Abandon(1),
                Write(0, TakeOver)
            ],
            Write(0, NameStandby),
            Campaign(1),
            Settle,
            Learn(1, 2),
            Settle,
            Heartbeat(1),
            Settle
        ],
        writes: 1,
        writers: &[1],
        changes: 2,
        fills: Some(1),
        terms: 3,
        candidates: &[0],
        rounds: 3,
        steps: 14,
        ..STANDBY
    },
    Config {
        name: "standby-abandoned",
        about: "the standby abandons its group during its promotion, and rejoins with a partial log",
        script: named![],
        purposes: &[Promote],
        writes: 1,
        abandons: 1,
        changes: 1,
        candidates: &[],
        locks: 1,
        owners: &[0],
        ..STANDBY
    },
];
