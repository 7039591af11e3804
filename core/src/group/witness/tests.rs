//! Tests of a participant's use of the witness.

use super::*;
use crate::config::{Config, Locks, Role};
use crate::event::WitnessAnswer;
use crate::group::duties::view;
use crate::group::testing::{self, Tested};
use crate::session::DialAnswer;
use crate::status::RejectReason;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use core::net::SocketAddr;

/// A lone node with a `max_ttl` of 10 s, and its witness.
struct Alone {
    node: Tested,
    record: Option<String>,
    now: Instant,
}

impl Alone {
    fn new() -> Self {
        let config = Config::default()
            .locks(Locks::witness("test:"))
            .max_ttl(Duration::from_secs(10));
        Self {
            node: Tested::with_config(1, config),
            record: None,
            now: Instant::ZERO,
        }
    }

    /// Returns a node that has led for some seconds.
    fn leading() -> Self {
        let mut alone = Self::new();
        alone.run(12_000, Self::answer);
        assert!(alone.has_mandate());
        alone
    }

    fn has_mandate(&self) -> bool {
        self.node.state.locks.has_mandate(self.now)
    }

    fn answer(&mut self, call: WitnessCall) -> Option<WitnessAnswer> {
        Some(match call {
            WitnessCall::Read => WitnessAnswer::Read(self.record.clone()),
            WitnessCall::Check => WitnessAnswer::Checked,
            WitnessCall::Swap { old, .. } if old != self.record => WitnessAnswer::Swapped(false),
            WitnessCall::Swap { new, .. } => {
                self.record = Some(new);
                WitnessAnswer::Swapped(true)
            }
        })
    }

    /// Runs for this many milliseconds, and returns the calls.
    fn run(
        &mut self,
        millis: u64,
        answer: fn(&mut Self, WitnessCall) -> Option<WitnessAnswer>,
    ) -> Vec<WitnessCall> {
        let mut calls = Vec::new();
        for _ in 0..millis / 10 {
            self.now += Duration::from_millis(10);
            self.node.run_timers(self.now);
            if let Some((id, call)) = self.node.state.poll_witness() {
                calls.push(call.clone());
                if let Some(answer) = answer(self, call) {
                    self.node
                        .at(self.now, |state, cx| state.handle_witness(cx, id, answer));
                }
            }
        }
        calls
    }

    fn failure(&self) -> Option<String> {
        self.node
            .state
            .witness
            .failure(view!(self.node.state, self.now, &self.node.config))
            .map(|problem| problem.to_string())
    }
}

#[test]
fn first_start_waits_once_and_leader_then_only_writes() {
    let mut alone = Alone::new();
    alone.run(10_500, Alone::answer);
    assert!(!alone.has_mandate());
    alone.run(100, Alone::answer);
    assert!(alone.has_mandate());
    let calls = alone.run(10_000, Alone::answer);
    assert!(
        calls.len() == 10 && !calls.contains(&WitnessCall::Read),
        "{calls:?}"
    );
}

#[test]
fn silent_witness_is_reported_with_rest_of_mandate() {
    let mut alone = Alone::leading();
    alone.run(3000, |_, _| None);
    let failure = alone.failure().unwrap();
    assert!(
        failure.contains("no answer within 2000 ms") && failure.contains("lost in 6"),
        "{failure}"
    );
    alone.run(8000, |_, _| None);
    assert!(alone.failure().unwrap().contains("locks are unavailable"));
    let group = alone.node.raft().group();
    alone.run(4400, Alone::answer);
    assert!(alone.has_mandate() && alone.failure().is_none() && alone.node.raft().group() == group);
}

#[test]
fn refused_writes_stay_reported_while_reads_work() {
    let mut alone = Alone::leading();
    let read_only = |alone: &mut Alone, call| match call {
        WitnessCall::Read => alone.answer(call),
        WitnessCall::Check | WitnessCall::Swap { .. } => {
            Some(WitnessAnswer::Failed("forbidden\nby a rule".into()))
        }
    };
    alone.run(1000, read_only);
    let mut calls = 0;
    for _ in 0..500 {
        calls += alone.run(10, read_only).len();
        assert!(alone.failure().unwrap().contains("forbidden by a rule"));
    }
    assert!(calls < 20, "{calls}");
}

#[test]
fn next_group_waits_for_max_ttl_when_record_is_deleted() {
    let mut alone = Alone::leading();
    let group = alone.node.raft().group();
    alone.record = None;
    alone.run(10_000, Alone::answer);
    assert!(alone.failure().unwrap().contains("deleted"));
    assert!(!alone.has_mandate() && alone.node.raft().group() == group);
    alone.run(3000, Alone::answer);
    assert!(alone.has_mandate() && alone.node.raft().group() != group);
}

#[test]
fn last_leader_releases_record_before_it_leaves() {
    let mut alone = Alone::leading();
    alone.node.at(alone.now, |state, cx| state.leave(cx, &[].into()));
    assert!(!alone.node.state.can_leave());
    alone.run(50, Alone::answer);
    assert!(alone.node.state.can_leave() && alone.record.unwrap().contains("hold_ms=0 "));
}

#[test]
fn invalid_record_is_read_rarely_when_another_node_leads() {
    let mut alone = Alone::new();
    alone.record = Some("not a record".into());
    alone.run(100, Alone::answer);
    let mut sighting = testing::sighting(testing::group_of(2), 0);
    sighting.confirmed = alone.now;
    alone.node.at(alone.now, |state, cx| {
        state.on_sighting(cx, sighting, Duration::ZERO)
    });
    let view = view!(alone.node.state, alone.now, &alone.node.config);
    let witness = &alone.node.state.witness;
    let Planned { at, step } = witness.next_call(view, alone.node.state.situation()).unwrap();
    let pause = at - witness.knowledge.known_at().unwrap();
    // The routine interval is 1 s, and this node adds a little to it. A node without a leader adds nothing.
    assert!(step == Step::Read && pause.as_micros() == 1_000_976, "{pause:?}");
}

#[test]
fn member_without_session_is_accepted_only_at_its_addresses_in_record() {
    let addr = |last| SocketAddr::from(([10, 0, 0, last], 5000));
    let member = testing::node(2);
    let dead = testing::node(3);
    let mut record = testing::record(testing::group_of(2), 1);
    record.hold = Duration::from_secs(10);
    record.seats = [(member, addr(2)), (member, addr(12)), (dead, addr(3))].into();

    let mut alone = Alone::new();
    alone.record = Some(record.to_string());
    alone.run(100, Alone::answer);
    alone.node.state.member_joined(member, Role::Eligible);

    for (addr, verdict) in [(addr(3), Err(RejectReason::NotExpected)), (addr(12), Ok(()))] {
        let answer = DialAnswer {
            peer: member,
            addr,
            expected: None,
            version: record.version(),
            mismatch: None,
        };
        alone.node.at(alone.now, |state, cx| {
            assert_eq!(state.judge_seat(cx, &answer), verdict, "{addr}")
        });
    }
}

#[test]
fn leader_writes_early_when_half_of_its_room_is_used() {
    let mut alone = Alone::leading();
    while alone.run(10, Alone::answer).is_empty() {}
    let ceiling = alone.node.state.locks.witness().record().unwrap().ceiling;
    let halfway = alone.node.state.locks.table().last_token().midpoint(ceiling);

    // The routine write is a second away.
    for (token, writes) in [(halfway, 0), (halfway + 1, 1)] {
        alone.node.state.locks.lift_tokens(token);
        assert_eq!(alone.run(400, Alone::answer).len(), writes);
    }
}
