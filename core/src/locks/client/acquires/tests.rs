//! Tests of the stages of a request, and of its numbers.

use super::super::lines::MIN_DEPTH;
use super::super::tests::{at, link, spec};
use super::super::{burst, window};
use super::*;
use crate::locks::call::{Denial, LockCall};
use crate::locks::limits::MAX_LIST;
use alloc::format;

/// Requests with a leader, whose replies the test makes up.
struct Fixture {
    acquires: Acquires,
    link: Link,
    out: Actions,
    last_id: u64,
}

impl Fixture {
    fn new() -> Self {
        Self {
            acquires: Acquires::default(),
            link: link(),
            out: Actions::default(),
            last_id: 0,
        }
    }

    fn request(&mut self, spec: LockSpec) -> LockId {
        self.request_until(spec, None)
    }

    fn request_until(&mut self, spec: LockSpec, deadline: Option<Deadline>) -> LockId {
        self.last_id += 1;
        let id = LockId(self.last_id);
        self.acquires.insert(at(0), id, spec, deadline, &mut self.link);
        id
    }

    fn request_many(&mut self, count: usize, spec: &LockSpec) -> Vec<LockId> {
        (0..count).map(|_| self.request(spec.clone())).collect()
    }

    /// Returns the requests whose acquires are sent at this time.
    fn send(&mut self, millis: u64) -> Vec<LockId> {
        self.out.calls.clear();
        self.acquires.send_due(at(millis), &mut self.link, &mut self.out);

        let id_of = |call: &LockCall| match *call {
            LockCall::Acquire { request, .. } => Some(self.acquires.get(request)?.id),
            _ => None,
        };
        self.out.calls.iter().filter_map(id_of).collect()
    }

    fn number(&self, id: LockId) -> RequestNumber {
        self.acquires
            .stage_of(id)
            .and_then(Stage::number)
            .expect("the request is submitted")
    }

    fn queue(&mut self, id: LockId) {
        self.acquires.on_queued(at(0), self.number(id), &mut self.link);
    }

    fn grant(&mut self, id: LockId) {
        self.acquires.on_granted(at(0), self.number(id), &mut self.link);
    }

    fn deny(&mut self, millis: u64, id: LockId, denial: Denial) {
        let request = self.number(id);
        self.acquires
            .on_denied(at(millis), request, denial, &mut self.link, &mut self.out);
    }

    fn cancel(&mut self, id: LockId) {
        self.acquires
            .cancel(at(0), id, &mut self.link, &mut self.out)
            .unwrap();
    }
}

fn exclusive() -> LockSpec {
    spec(10_000)
}

fn units(units: u32, capacity: u32) -> LockSpec {
    LockSpec {
        units,
        capacity,
        ..exclusive()
    }
}

fn of_key(number: usize) -> LockSpec {
    let key = Key::new(&format!("{number}")).unwrap();
    LockSpec { key, ..exclusive() }
}

fn without_wait(spec: LockSpec) -> LockSpec {
    LockSpec { wait: false, ..spec }
}

#[test]
fn lowest_open_skips_queued_requests_but_not_cancelled_requests() {
    let mut node = Fixture::new();
    let [first, last] = [(); 2].map(|()| node.request(exclusive()));
    node.send(0);
    assert_eq!(node.acquires.lowest_open(), RequestNumber(1));
    node.queue(first);
    assert_eq!(node.acquires.lowest_open(), RequestNumber(2));
    node.cancel(last);
    assert_eq!(node.acquires.lowest_open(), RequestNumber(2));
    node.acquires
        .on_cancelled(at(3), RequestNumber(2), &mut node.link);
    assert_eq!(node.acquires.lowest_open(), RequestNumber(3));
    node.cancel(first);
    assert_eq!(node.acquires.lowest_open(), RequestNumber(3));
}

#[test]
fn second_copy_is_marked_so_that_it_measures_no_round_trip() {
    let mut node = Fixture::new();
    let id = node.request(exclusive());
    for (millis, is_repeat) in [(0, false), (500, true)] {
        node.send(millis);
        assert_eq!(node.acquires.sent(node.number(id)).unwrap().is_repeat, is_repeat);
    }
}

#[test]
fn request_that_is_renumbered_again_and_again_is_paced() {
    for is_crowded in [false, true] {
        let mut node = Fixture::new();
        let id = node.request(exclusive());

        let mut copies = 0;
        for millis in 0..100 {
            if node.send(millis).is_empty() {
                continue;
            }
            copies += 1;

            if is_crowded {
                node.deny(millis, id, Denial::Crowded);
            } else {
                node.acquires
                    .on_cancelled(at(millis), node.number(id), &mut node.link);
            }
        }
        assert_eq!(copies, 11);
    }
}

#[test]
fn keepalives_precede_acquires() {
    let mut node = Fixture::new();
    let [_, last] = [(); 2].map(|()| node.request(exclusive()));
    node.send(0);
    node.queue(last);
    node.send(950);

    let calls = &node.out.calls;
    assert!(
        matches!(calls[..], [LockCall::Wait { .. }, LockCall::Acquire { .. }]),
        "{calls:?}"
    );
}

#[test]
fn keepalives_of_many_waiters_are_paced() {
    let mut node = Fixture::new();
    for number in 0..(burst::GROUP + 3) * MAX_LIST {
        let id = node.request(of_key(number));
        node.send(0);
        node.queue(id);
    }

    for (millis, calls) in [(1000, burst::GROUP), (1009, 0), (1010, 3), (1999, 0)] {
        node.send(millis);
        assert_eq!(node.out.calls.len(), calls, "at {millis} ms");
    }
}

#[test]
fn surplus_requests_for_one_lock_follow_in_order() {
    let mut node = Fixture::new();
    let ids = node.request_many(100, &exclusive());
    assert_eq!(node.send(0), ids[..MIN_DEPTH]);

    for (&granted, &next) in ids.iter().zip(&ids[MIN_DEPTH..]) {
        node.grant(granted);
        assert_eq!(node.send(0), [next]);
    }
}

#[test]
fn requests_that_fit_together_are_submitted_together() {
    for (spec, expected) in [
        (units(1, u32::MAX), 100),
        (units(2, 81), 40),
        (units(1, 2), MIN_DEPTH),
    ] {
        let mut node = Fixture::new();
        let ids = node.request_many(100, &spec);
        assert_eq!(node.send(0), ids[..expected]);
    }
}

#[test]
fn readers_stay_behind_a_deferred_writer_until_it_is_cancelled() {
    let mut node = Fixture::new();
    let reader = units(1, u32::MAX);
    let earlier = node.request_many(MIN_DEPTH, &reader);
    let writer = node.request(units(u32::MAX, u32::MAX));
    let later = node.request_many(5, &reader);
    assert_eq!(node.send(0), earlier);

    node.cancel(writer);
    assert_eq!(node.send(0), later);
    assert_eq!(node.acquires.cancels(), 0);
}

#[test]
fn full_line_delays_no_request_of_another_kind() {
    let mut node = Fixture::new();
    node.request_many(100, &exclusive());
    node.send(0);

    let urgent = LockSpec {
        priority: 1,
        ..exclusive()
    };
    for spec in [urgent, of_key(1), units(1, 2), without_wait(exclusive())] {
        let id = node.request(spec);
        assert_eq!(node.send(0), [id]);
    }
}

#[test]
fn full_window_delays_only_requests_of_the_same_kind() {
    let mut node = Fixture::new();
    let ids = Vec::from_iter((0..window::SIZE + 3).map(|number| node.request(of_key(number))));
    let attempt = node.request(without_wait(exclusive()));
    assert_eq!(node.send(0), [&ids[..window::SIZE], &[attempt]].concat());
    assert_eq!(node.acquires.count_unanswered(at(2000)), node.acquires.len());

    // Every kind of answer makes room.
    node.grant(attempt);
    node.grant(ids[0]);
    node.queue(ids[1]);
    node.deny(0, ids[2], Denial::OtherCapacity(2));
    assert_eq!(node.send(0), ids[window::SIZE..]);
}

#[test]
fn crowded_request_waits_for_an_earlier_one() {
    let mut node = Fixture::new();
    let ids = node.request_many(5, &exclusive());
    node.send(0);
    node.queue(ids[0]);
    for &id in &ids[1..] {
        node.deny(0, id, Denial::Crowded);
    }
    assert_eq!(node.send(500), []);

    // One more than before finds out whether there is room again.
    node.grant(ids[0]);
    assert_eq!(node.send(500), ids[1..3]);
    assert_eq!(node.out.events, []);
}

#[test]
fn crowded_request_is_cancelled_if_another_copy_may_arrive() {
    let mut node = Fixture::new();
    let ids = node.request_many(2, &exclusive());
    node.send(0);
    node.send(500);
    node.deny(500, ids[1], Denial::Crowded);
    assert_eq!(node.acquires.cancels(), 1);
}

#[test]
fn deferred_requests_time_out_together() {
    let mut node = Fixture::new();
    let deadline = Some(Deadline {
        answer: at(5000),
        queue: at(100),
    });
    for _ in 0..100 {
        node.request_until(exclusive(), deadline);
    }
    for id in node.send(0) {
        node.queue(id);
    }

    node.acquires.expire(at(99), &mut node.link, &mut node.out);
    assert_eq!(node.acquires.len(), 100);
    node.acquires.expire(at(100), &mut node.link, &mut node.out);
    assert_eq!((node.out.events.len(), node.acquires.cancels()), (100, MIN_DEPTH));
}

#[test]
fn requests_wait_for_room_in_the_table_until_none_has_found_any_for_five_seconds() {
    let mut node = Fixture::new();
    let ids = Vec::from_iter((0..3).map(|number| node.request(of_key(number))));
    let attempt = node.request(without_wait(exclusive()));
    let error = LockError::TableFull;
    let failed = |id| LockEvent::Failed { id, error };

    node.send(0);
    for &id in ids.iter().chain([&attempt]) {
        node.deny(0, id, Denial::TableFull);
    }
    assert_eq!(node.out.events, [failed(attempt)]);

    for millis in (1000..=9000).step_by(1000) {
        assert!(node.send(millis).contains(&ids[0]));
        assert_eq!(node.out.events.len(), 1);
        if millis == 4000 {
            let request = node.number(ids[1]);
            node.acquires.on_granted(at(millis), request, &mut node.link);
        }
        node.deny(millis, ids[0], Denial::TableFull);
    }
    assert_eq!(node.out.events, [failed(attempt), failed(ids[0])]);

    // A new request gets its own five seconds.
    let new = node.request(of_key(9));
    node.send(9001);
    node.deny(9001, new, Denial::TableFull);
    assert_eq!(node.out.events.len(), 2);
}

fn until(millis: u64) -> Option<Deadline> {
    Some(Deadline {
        answer: at(millis),
        queue: at(millis),
    })
}

#[test]
fn request_that_has_waited_too_long_for_room_is_not_sent() {
    let mut node = Fixture::new();
    let ids = Vec::from_iter((0..window::SIZE).map(|number| node.request(of_key(number))));
    let late = node.request_until(exclusive(), until(190));
    let next = node.request_until(exclusive(), until(5000));
    node.send(0);

    node.grant(ids[0]);
    assert_eq!(node.send(150), [next]);
    node.acquires.expire(at(190), &mut node.link, &mut node.out);
    let error = LockError::Timeout;
    assert_eq!(node.out.events, [LockEvent::Failed { id: late, error }]);
    assert_eq!(node.acquires.cancels(), 0);
}

#[test]
fn short_wait_is_prolonged_only_for_a_lock_that_may_be_free() {
    let mut node = Fixture::new();
    let waiter = node.request(exclusive());
    node.send(0);
    node.queue(waiter);

    let short = Some(Deadline {
        answer: at(5000),
        queue: at(10),
    });
    let id = node.request_until(exclusive(), short);
    node.request_until(of_key(1), short);
    node.send(0);
    node.acquires.expire(at(10), &mut node.link, &mut node.out);
    let error = LockError::Timeout;
    assert_eq!(node.out.events, [LockEvent::Failed { id, error }]);
}

#[test]
fn waiter_withdraws_shortly_before_its_deadline() {
    let mut node = Fixture::new();
    let id = node.request_until(exclusive(), until(900));
    node.send(0);
    node.queue(id);
    assert_eq!(node.acquires.next_timeout(&node.link), Some(at(600)));

    node.send(600);
    let request = node.number(id);
    assert_eq!(node.out.calls, [LockCall::Withdraw { request }]);
    assert_eq!(node.acquires.next_timeout(&node.link), Some(at(700)));
}

#[test]
fn cancelled_waiter_passes_its_number_only_to_an_identical_one() {
    let mut node = Fixture::new();
    let first = node.request(exclusive());
    let other = node.request(spec(5000));
    node.send(0);
    let heir = node.request(exclusive());
    node.send(7);
    for id in [first, other, heir] {
        node.queue(id);
    }

    node.cancel(first);
    node.send(8);
    assert!(matches!(
        node.out.calls[..],
        [LockCall::Cancel {
            request: RequestNumber(3),
            ..
        }]
    ));
    let open = node.acquires.get(RequestNumber(1)).unwrap();
    assert_eq!((open.id, open.numbered_at), (heir, at(0)));
    assert_eq!(node.number(other), RequestNumber(2));
}

quickcheck::quickcheck! {
    /// After any replies, a leader that grants all it receives gets to see every request.
    fn no_request_is_stranded(steps: Vec<(u8, u8, u8)>) -> bool {
        let mut node = Fixture::new();
        for (step, which, count) in steps {
            let specs = [exclusive(), units(1, 40), units(39, 40), of_key(1), without_wait(exclusive())];
            node.send(0);
            let numbers = node.acquires.requests.values().filter_map(|acquire| acquire.stage.number());
            let numbers = Vec::from_iter(numbers.skip(usize::from(which % 20)).take(count.into()));
            let ids = node.acquires.requests.keys().copied();
            let ids = Vec::from_iter(ids.skip(which.into()).take(count.into()));

            let Fixture { acquires, link, out, .. } = &mut node;
            let mut deny = |denial| {
                for &request in &numbers {
                    acquires.on_denied(at(0), request, denial, link, out);
                }
            };
            match step % 12 {
                0 => deny(Denial::Crowded),
                1 => deny(Denial::TableFull),
                2 => deny(Denial::NotOpen),
                3 => numbers.iter().for_each(|&request| acquires.on_queued(at(0), request, link)),
                4 => numbers.iter().for_each(|&request| acquires.on_granted(at(0), request, link)),
                5 => numbers.iter().for_each(|&request| acquires.on_cancelled(at(0), request, link)),
                6 => acquires.on_unknown(at(0), &numbers, link),
                7 => acquires.abandon(at(0), link),
                8 => ids.into_iter().for_each(|id| node.cancel(id)),
                _ => drop(node.request_many(count.into(), &specs[usize::from(which) % specs.len()])),
            }

            let Acquires { requests, ready, unanswered, queued, keepalives, .. } = &node.acquires;
            let admitted = requests.values().filter(|acquire| acquire.stage != Stage::Deferred).count();
            assert_eq!(admitted, ready.len() + unanswered.len() + queued.len());
            assert_eq!(keepalives.len(), queued.len());
        }

        loop {
            node.send(1000);
            let Fixture { acquires, link, .. } = &mut node;
            let numbers = Vec::from_iter(acquires.requests.values().filter_map(|acquire| acquire.stage.number()));
            if numbers.is_empty() {
                return acquires.requests.is_empty() && acquires.lines == Lines::default();
            }
            numbers.into_iter().for_each(|request| acquires.on_granted(at(1000), request, link));
        }
    }
}
