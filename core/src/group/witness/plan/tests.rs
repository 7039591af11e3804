//! Tests of the schedule of witness calls.

use super::*;
use crate::event::CoordinatorLostReason;
use Purpose::{Fill, NameStandby, Promote, Release, TakeOver};
use Step::{Check, Read, Write};

const NOW: u64 = 100_000;
const SEEKER: WitnessRole = WitnessRole::Seeker { is_seated: false };
const FOLLOWER: WitnessRole = WitnessRole::Follower { recheck: None };

/// Returns the instant that is this number of milliseconds after now.
const fn at(millis: i64) -> Instant {
    Instant::from_millis(NOW.saturating_add_signed(millis))
}

/// Returns a node with a `max_ttl` of 30 s that has read the record 100 ms ago, and may write.
fn node(role: WitnessRole) -> Facts {
    Facts {
        now: at(0),
        pace: Pace::new(&Config::default(), 2, 0),
        role,
        known_at: Some(at(-100)),
        is_empty: false,
        may_write: true,
        may_take_over: false,
        misses: Misses::default(),
        departure: None,
        watch: None,
    }
}

fn leader(written: Option<i64>, has_unwritten_runs: bool) -> Facts {
    let renewal = Some(Renewal {
        purpose: NameStandby,
        written_at: written.map(at),
        runs: if has_unwritten_runs {
            Runs::Unwritten
        } else {
            Runs::Written
        },
    });
    node(WitnessRole::Leader { renewal })
}

fn doubting(is_urgent: bool) -> Facts {
    let since = at(-50);
    let recheck = Some(Recheck { since, is_urgent });
    node(WitnessRole::Follower { recheck })
}

fn observer(unchanged_since: i64) -> Facts {
    let unchanged_since = at(unchanged_since);
    node(WitnessRole::Observer { unchanged_since })
}

fn standby(heard: i64, promotes: Option<i64>) -> Facts {
    let watch = Watch {
        heard_at: at(heard),
        suspects_at: at(heard + 500),
        promotes_at: promotes.map(at),
        reason: CoordinatorLostReason::Silent,
    };
    with(node(FOLLOWER), |facts| facts.watch = Some(watch))
}

fn with(mut facts: Facts, change: impl FnOnce(&mut Facts)) -> Facts {
    change(&mut facts);
    facts
}

#[test]
#[rustfmt::skip]
fn next_call_follows_role() {
    let table = [
        (leader(Some(-200), false), Some((2_800, Write(NameStandby)))),
        (leader(Some(-200), true), Some((800, Write(NameStandby)))),
        (leader(Some(-400), true), Some((2_600, Write(NameStandby)))),
        (leader(None, false), Some((0, Write(NameStandby)))),
        (with(leader(None, false), |it| it.departure = Some(Departure::Silent)), None),
        (with(leader(None, false), |it| it.departure = Some(Departure::LastWrite(Release))), Some((0, Write(Release)))),
        (node(WitnessRole::Leader { renewal: None }), Some((900, Read))),
        (node(SEEKER), Some((900, Read))),
        (with(node(SEEKER), |it| it.may_write = false), Some((0, Check))),
        (with(node(SEEKER), |it| it.is_empty = true), Some((0, Write(Fill)))),
        (with(node(SEEKER), |it| it.may_take_over = true), Some((0, Write(TakeOver)))),
        (with(node(SEEKER), |it| { it.may_take_over = true; it.known_at = Some(at(-1_000)) }), Some((0, Read))),
        (node(FOLLOWER), None),
        (with(node(FOLLOWER), |it| it.may_take_over = true), None),
        (with(node(FOLLOWER), |it| it.may_write = false), Some((0, Check))),
        (doubting(true), Some((-50, Read))),
        (doubting(false), Some((2_950, Read))),
        (with(doubting(false), |it| it.pace = Pace::new(&Config::default(), 100, 128)), Some((11_200, Read))),
        (observer(-100), Some((900, Read))),
        (observer(-8_100), Some((1_900, Read))),
        (with(observer(-90_000), |it| it.is_empty = true), Some((9_900, Read))),
        (standby(-200, None), Some((1_900, Read))),
        (standby(-200, Some(800)), Some((800, Write(Promote)))),
        (standby(-200, Some(2_000)), Some((1_900, Read))),
        // The record is older than the last message of the leader.
        (standby(-50, Some(0)), Some((450, Read))),
    ];

    for (facts, expected) in table {
        let expected = expected.map(|(millis, step)| Planned { at: at(millis), step });
        assert_eq!(next_call(&facts), expected, "{facts:?}");
    }
}

#[test]
fn pause_after_miss_follows_role() {
    // Each row has the number of misses, for how long the witness has failed, and the pause.
    for (facts, count, failing_for, pause) in [
        (node(FOLLOWER), 0, None, 0),
        (node(FOLLOWER), 2, None, 100),
        (node(FOLLOWER), 1, Some(0), 3_000),
        (leader(None, false), 1, Some(0), 50),
        (leader(None, false), 9, Some(60_000), 1_000),
        (standby(-2_000, Some(0)), 9, Some(60_000), 1_000),
        (node(SEEKER), 1, Some(0), 1_000),
        (node(SEEKER), 9, Some(20_000), 5_000),
        (node(SEEKER), 9, Some(60_000), 10_000),
        (
            node(WitnessRole::Seeker { is_seated: true }),
            9,
            Some(60_000),
            3_000,
        ),
        (observer(0), 9, Some(60_000), 10_000),
    ] {
        let misses = Misses {
            count,
            last_at: at(0),
            failing_since: failing_for.map(|millis: i64| at(-millis)),
        };
        let facts = Facts {
            known_at: None,
            misses,
            ..facts
        };
        assert_eq!(next_call(&facts), Some(Planned::read(at(pause))), "{facts:?}");
    }
}
