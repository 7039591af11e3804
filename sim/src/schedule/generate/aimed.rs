//! Draws faults that wait for a step of the protocol.
//!
//! A fault at a random time almost always meets a cluster at rest. A frame shows the state of its sender
//! (host 0) and of its recipient (host 1), however rare that state is: a `vote` goes to a candidate, and a
//! `raise` comes from a holder whose lease is changing.

use crate::fault::{Fault, FaultKind, Host, HostSet, WitnessFault};
use crate::frame::FrameType;
use crate::random::Random;
use crate::schedule::Schedule;
use quorate_core::Duration;

/// The frames at which faults aim. Steps that change the leader or the seats are listed twice.
#[rustfmt::skip]
const STEPS: &[&str] = &[
    "bootstrap-request", "bootstrap-vote", "pre-vote", "pre-vote-reply", "request-vote", "vote", "new-term", "new-term",
    "timeout-now", "timeout-now", "seat", "seat", "entries", "append-reply", "snapshot", "snapshot-reply", "kept",
    "join", "leave", "relay", "acquire", "wait", "renew", "raise", "release", "cancel", "revoke", "record-run",
    "granted", "queued", "renewed", "stop",
];

/// Faults that begin together, triggered by a frame.
struct Aim {
    /// The name of the frame.
    frame: &'static str,
    duration: Duration,
    kinds: Vec<FaultKind>,
}

/// Draws the aimed faults of a run. In two minutes there are on average:
///
/// - two moments at which authority passes, because the datagrams of the leader are held back;
/// - one leader that leaves, as in each deployment;
/// - five faults at other steps;
/// - with a witness, two faults at the writes about a standby, or six if there are two voters.
///
/// A crowd among the `others` gets three more faults while it lasts.
pub(super) fn draw(run: &Schedule, others: &[Fault]) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "aimed", 0);
    let mut faults = Vec::new();
    // Each of these faults needs a sender and a recipient.
    if run.hosts < 2 {
        return faults;
    }

    let chaos = run.chaos.as_millis() as u64;
    let election_timeout = if run.fast { 150 } else { 500 };
    // Adds between 0 and `max` aims for every two minutes of chaos.
    let mut add = |max: u64, draw: &dyn Fn(&mut Random) -> Aim| {
        let count = (random.between(0, max * chaos) + 60_000) / 120_000;
        for _ in 0..count {
            let Aim {
                frame,
                duration,
                kinds,
            } = draw(&mut random);

            // Faults that wait from the start meet the first bootstrap.
            let latest = run.chaos.saturating_sub(duration).as_millis() as u64;
            let at = if random.one_in(8) {
                Duration::ZERO
            } else {
                random.millis(0, latest)
            };

            let on = Some(FrameType::of(frame));
            faults.extend(kinds.into_iter().map(|kind| Fault {
                at,
                duration,
                kind,
                on,
            }));
        }
    };

    add(4, &|random| Aim {
        duration: random.millis(2 * election_timeout, 4 * election_timeout + 2_000),
        frame: random.choose(&["append", "entries", "renewed", "granted"]),
        kinds: hold_back(random, run),
    });
    add(2, &|random| Aim {
        frame: "append",
        duration: random.millis(1_000, 5_000),
        kinds: vec![FaultKind::Leave { host: Host(0) }],
    });
    add(10, &|random| Aim {
        frame: random.choose(STEPS),
        duration: random.scaled_millis(100, 6_000),
        kinds: vec![strike(random)],
    });
    if run.witness {
        let max = if run.hosts - run.observers == 2 { 12 } else { 4 };
        add(max, &|random| Aim {
            frame: random.choose(&["naming", "unnaming", "promotion", "promotion"]),
            duration: random.scaled_millis(100, 6_000),
            kinds: strike_at_write(random),
        });
    }

    let crowds = others
        .iter()
        .filter(|fault| matches!(fault.kind, FaultKind::Crowd { .. }));
    for crowd in crowds {
        for _ in 0..3 {
            let at = crowd.at + random.millis(0, crowd.duration.as_millis() as u64);
            let duration = random.scaled_millis(500, 8_000);
            let kind = strike(&mut random);
            faults.push(Fault {
                at,
                duration,
                kind,
                on: Some(FrameType::of("heartbeat")),
            });
        }
    }

    // A paused member would miss a step of a rotation.
    let rotates = others.iter().any(|fault| fault.kind == FaultKind::Rotate);
    faults.retain(|fault| {
        fault.end() <= run.chaos && !(rotates && matches!(fault.kind, FaultKind::Pause { .. }))
    });
    faults
}

/// Holds back one direction of host 0's links, or pauses its process. Host 1 may stay in contact with it, so
/// that a former leader still receives calls.
fn hold_back(random: &mut Random, run: &Schedule) -> Vec<FaultKind> {
    let leader = HostSet::of([0]);
    let others = if run.hosts > 3 && random.one_in(2) {
        HostSet::of(2..run.hosts)
    } else {
        HostSet::ALL
    };
    let inward = FaultKind::Clog {
        from: others,
        to: leader,
    };

    match random.below(5) {
        0 | 1 => vec![FaultKind::Clog {
            from: leader,
            to: others,
        }],
        2 | 3 => vec![inward],
        _ => vec![
            FaultKind::Pause { host: Host(0) },
            FaultKind::OneWay {
                from: others,
                to: leader,
            },
        ],
    }
}

/// Draws a fault of the sender or the recipient of a frame.
fn strike(random: &mut Random) -> FaultKind {
    let host = Host(random.below(2) as usize);
    let one = HostSet::of([host.0]);
    let other = HostSet::of([1 - host.0]);
    let all = HostSet::ALL;

    random.choose(&[
        FaultKind::Crash { host },
        FaultKind::Crash { host },
        FaultKind::Pause { host },
        FaultKind::Leave { host },
        FaultKind::Split { left: one },
        FaultKind::Clog { from: one, to: all },
        FaultKind::Clog { from: all, to: one },
        FaultKind::Clog { from: one, to: other },
        FaultKind::OneWay { from: one, to: other },
    ])
}

/// Draws a fault of the writer or of the other seat, and mostly also a fault of the witness for one of them.
fn strike_at_write(random: &mut Random) -> Vec<FaultKind> {
    let witness = FaultKind::Witness {
        hosts: HostSet::of([random.below(2) as usize]),
        how: random.choose(WitnessFault::DRAWN),
    };
    match random.below(4) {
        0 => vec![strike(random)],
        1 => vec![witness],
        _ => vec![strike(random), witness],
    }
}
