//! The round trips of each call, and the calls of clients that know more than their leader.

pub(crate) mod many_locks;

use crate::{ms, secs};
use quorate_checks::{Grant, Stage, checked};
use quorate_core::{Config, LockError, LockEvent, LockFilter, LockId, LockRequest, Locks};
use quorate_sim::{
    Cx, Delay, Duration, FaultKind, HostSet, Link, NodeIndex, RELEASED_WITNESS, Schedule, config,
};

/// The delay of each datagram: half a round trip.
const DELAY: Duration = Duration::from_micros(500);
const KEY: &str = "the lock";

/// Starts replicas with a witness, and waits until the leader has filled its seats. The leader comes first in the result,
/// and the replicas without a seat come last.
fn start(replicas: usize, config: Config) -> (Stage, Vec<NodeIndex>) {
    start_on(Link::default().delay(DELAY, DELAY), replicas, config)
}

fn start_on(link: Link, replicas: usize, config: Config) -> (Stage, Vec<NodeIndex>) {
    let mut sim = Stage::from(checked().seed(1).link(link));
    let config = config.locks(Locks::witness(RELEASED_WITNESS));
    let mut nodes = sim.join_all(replicas, config);
    sim.run_for(secs(20));
    let leader = sim.leader().unwrap();
    nodes.sort_by_key(|&node| (node != leader, !sim.replica(node).is_seated()));
    (sim, nodes)
}

/// Runs until a node has an event that `find` accepts, among those from the number `first` on.
fn await_event<T>(
    sim: &mut Stage,
    node: NodeIndex,
    first: usize,
    find: impl Fn(&LockEvent) -> Option<T>,
) -> T {
    let find = |sim: &Stage| {
        sim.lock_events(node)[first..]
            .iter()
            .find_map(|(_, event)| find(event))
    };
    sim.await_value("the answer to a call", secs(5), find).unwrap()
}

/// Returns the round trips from a call at a node to its answer, if a datagram takes `delay`.
fn count(
    sim: &mut Stage,
    (node, delay): (NodeIndex, Duration),
    call: impl FnOnce(&mut Cx<'_>),
    is_answer: fn(&LockEvent) -> bool,
) -> f64 {
    sim.run_for(20 * delay);
    let began = sim.now();
    let first = sim.lock_events(node).len();
    sim.with(node, call);
    await_event(sim, node, first, |event| is_answer(event).then_some(()));
    ((sim.now() - began).as_secs_f64() / delay.as_secs_f64()).round() / 2.0
}

fn release(id: LockId) -> impl FnOnce(&mut Cx<'_>) {
    move |cx| cx.node_mut(|node, now| node.unlock_and_confirm(now, id)).unwrap()
}

/// Returns the round trips of a grant, a denial, a list, a lock from the queue, and a confirmed release.
fn round_trips(sim: &mut Stage, node: NodeIndex, delay: Duration) -> [f64; 5] {
    let here = (node, delay);
    let is_grant = |event: &LockEvent| matches!(event, LockEvent::Granted { .. });

    let mut held = None;
    let grant = count(
        sim,
        here,
        |cx| held = cx.lock(LockRequest::new(KEY)).ok(),
        is_grant,
    );

    let refused = |cx: &mut Cx<'_>| _ = cx.lock(LockRequest::new(KEY));
    let denial = count(sim, here, refused, |event| {
        matches!(event, LockEvent::Failed { .. })
    });

    let list = |cx: &mut Cx<'_>| _ = cx.list_locks(LockFilter::new(), None);
    let list = count(sim, here, list, |event| matches!(event, LockEvent::Listed { .. }));

    let waiter = sim
        .request_lock(node, LockRequest::new(KEY).wait(secs(60)))
        .unwrap();
    let handover = count(sim, here, release(held.unwrap()), is_grant);

    let is_confirmed = |event: &LockEvent| matches!(event, LockEvent::ReleaseConfirmed { .. });
    [
        grant,
        denial,
        list,
        handover,
        count(sim, here, release(waiter), is_confirmed),
    ]
}

/// `docs/guide/benchmarks.md` has this table.
#[test]
fn each_call_takes_its_documented_round_trips() {
    let leader = [1.0; 5];
    let paired = [1.0, 1.0, 2.0, 1.0, 1.0];
    let echoed = [1.5, 1.5, 2.0, 1.5, 1.5];
    let other = [2.0; 5];
    let cases: [(u8, &[[f64; 5]]); 7] = [
        (5, &[[0.0; 5]]),
        (5, &[leader, paired]),
        (5, &[leader, paired, paired]),
        (5, &[leader, paired, paired, other]),
        (5, &[leader, echoed, echoed, echoed, echoed]),
        (5, &[leader, echoed, echoed, echoed, echoed, other]),
        (3, &[leader, paired, paired, other, other]),
    ];
    for delay in [DELAY, ms(25), ms(75)] {
        for longest in [delay, delay * 11 / 10] {
            for (max_voters, expected) in cases {
                let link = Link::default().delay(delay, longest);
                let (mut sim, nodes) = start_on(link, expected.len(), config().max_voters(max_voters));
                let counted = Vec::from_iter(nodes.iter().map(|&node| round_trips(&mut sim, node, delay)));
                assert_eq!(
                    counted, expected,
                    "max_voters = {max_voters}, {delay:?} to {longest:?}"
                );
            }
        }
    }
}

/// Within a zone, a datagram takes a tenth of the time.
#[test]
fn call_crosses_between_zones_only_there_and_back() {
    const REPLICAS: usize = 10;

    let mut sim = Stage::from(checked().seed(1).link(Link::default().delay(DELAY, DELAY)));
    let mut nodes = Vec::new();
    for number in 0..REPLICAS {
        let mut config = config().locks(Locks::witness(RELEASED_WITNESS));
        config.zone = format!("zone-{}", number % 3);
        nodes.extend(sim.join_all(1, config));
        sim.run_for(secs(1));
    }
    sim.run_for(secs(20));

    for zone in 0..3 {
        let hosts = HostSet::of(nodes.iter().skip(zone).step_by(3).map(|&node| sim.host(node).0));
        let delay = Delay::Constant(DELAY / 10);
        sim.inject(
            FaultKind::Delay {
                from: hosts,
                to: hosts,
                delay,
            },
            secs(3600),
        );
    }

    for node in nodes {
        let [grant, denial, _, handover, release] = round_trips(&mut sim, node, DELAY);
        assert!(
            [grant, denial, handover, release]
                .iter()
                .all(|&trips| trips <= 1.0),
            "{node:?}"
        );
    }
}

/// Keeps the leader from committing for some time, while the first follower commits: the answers of that follower do not
/// reach the leader, and the other follower gets no entries.
fn hold_leader_back(sim: &mut Stage, nodes: &[NodeIndex], time: Duration) {
    let [leader, ahead, behind] = [0, 1, 2].map(|place| sim.host(nodes[place]).0);
    for (from, to, frame) in [(leader, behind, "entries"), (ahead, leader, "append-reply")] {
        inject(
            sim,
            &format!("drop-frames from={from} to={to} frame={frame}"),
            time,
        );
    }
}

/// Injects a fault, which is written as in a schedule.
fn inject(sim: &mut Stage, fault: &str, time: Duration) {
    let schedule: Schedule = format!("0s +1s {fault}").parse().unwrap();
    sim.inject(schedule.faults[0].kind, time);
}

/// Returns a cluster of three in which the first follower holds a lock that the leader has only appended.
fn follower_is_ahead() -> (Stage, Vec<NodeIndex>, Grant) {
    let (mut sim, nodes) = start(3, config());
    hold_leader_back(&mut sim, &nodes, ms(40));
    let grant = sim.acquire(nodes[1], LockRequest::new(KEY)).unwrap();
    assert_eq!(sim.tokens(KEY), Ok(vec![]), "the leader has applied the grant");
    (sim, nodes, grant)
}

/// The follower that lags answers the quorum round of the list.
#[test]
fn list_shows_grant_that_only_its_holder_has_applied() {
    for asking in 0..3 {
        let (mut sim, nodes, grant) = follower_is_ahead();
        sim.with(nodes[asking], |cx| cx.list_locks(LockFilter::new(), None))
            .unwrap();
        let tokens = await_event(&mut sim, nodes[asking], 0, |event| match event {
            LockEvent::Listed { page, .. } => Some(Vec::from_iter(page.rows.iter().map(|row| row.token))),
            _ => None,
        });
        assert_eq!(tokens, [Some(grant.token)]);
    }
}

#[test]
fn revocation_finds_token_that_only_its_holder_has_applied() {
    let (mut sim, nodes, grant) = follower_is_ahead();
    let holder = nodes[1];
    let other = nodes[2];
    sim.with(other, |cx| cx.revoke_lock(grant.token)).unwrap();
    let is_revoked = await_event(&mut sim, other, 0, |event| match *event {
        LockEvent::Revoked { revoked, .. } => Some(revoked),
        _ => None,
    });
    assert!(is_revoked);
    await_event(&mut sim, holder, 0, |event| {
        matches!(event, LockEvent::Stop { .. }).then_some(())
    });
}

#[test]
fn acquire_follows_release_of_token_that_leader_has_not_applied() {
    let (mut sim, nodes, grant) = follower_is_ahead();
    sim.release(nodes[1], grant.id).unwrap();
    sim.acquire(nodes[1], LockRequest::new(KEY)).unwrap();
}

#[test]
fn confirmed_release_makes_room_before_leader_has_applied_it() {
    let (mut sim, nodes) = start(3, config().max_locks(1_u32));
    let grant = sim.acquire(nodes[1], LockRequest::new(KEY)).unwrap();
    sim.run_for(ms(10));
    hold_leader_back(&mut sim, &nodes, ms(40));
    sim.with(nodes[1], release(grant.id));
    await_event(&mut sim, nodes[1], 0, |event| {
        matches!(event, LockEvent::ReleaseConfirmed { .. }).then_some(())
    });
    sim.acquire(nodes[2], LockRequest::new("another")).unwrap();
}

/// The other follower is seconds behind on a slow link. So it completes quorum rounds, but commits nothing new.
#[test]
fn earlier_lease_is_renewed_while_leader_has_not_applied_later_grant() {
    let (mut sim, nodes) = start(3, config());
    let [leader, ahead, behind] = [0, 1, 2].map(|place| sim.host(nodes[place]).0);
    let slow_link = format!("limit from={leader} to={behind} kbit=1000 queue=20ms");
    inject(&mut sim, &slow_link, secs(9));
    for number in 0..1000 {
        let request = LockRequest::new(number.to_string()).metadata("job", "x".repeat(400));
        sim.acquire(nodes[0], request).unwrap();
    }
    let earlier = sim.acquire(nodes[1], LockRequest::new("earlier").ttl(secs(1)));
    sim.run_for(ms(10));
    let lost_answers = format!("drop-frames from={ahead} to={leader} frame=append-reply");
    inject(&mut sim, &lost_answers, secs(9));
    // With the same ttl, one call renews both leases.
    sim.acquire(nodes[1], LockRequest::new(KEY).ttl(secs(1))).unwrap();
    sim.run_for(ms(1500));
    assert_eq!(sim.tokens(KEY), Ok(vec![]), "the leader has applied the grant");
    assert!(sim.is_held(earlier.unwrap()));
}

/// The replies of the leader find no open request, so the grants from the log have to measure the round trip.
#[test]
fn lost_call_costs_few_round_trips_after_grants_from_the_log() {
    let (mut sim, nodes) = start(3, config());
    let follower = nodes[1];
    for number in 0..50 {
        sim.acquire(follower, LockRequest::new(number.to_string()))
            .unwrap();
    }
    sim.run_for(ms(10));
    sim.cut_one_way(follower, nodes[0]);
    let began = sim.now();
    let id = sim.request_lock(follower, LockRequest::new(KEY)).unwrap();
    sim.run_for(2 * DELAY);
    sim.heal();
    sim.await_grant(follower, id, secs(1)).unwrap();
    assert!(sim.now() - began <= ms(8), "{:?}", sim.now() - began);
}

#[test]
fn refusal_from_the_log_names_the_holder() {
    let (mut sim, nodes) = start(3, config());
    let grant = sim.acquire(nodes[2], LockRequest::new(KEY).ttl(secs(7))).unwrap();
    sim.run_for(secs(1));

    let id = sim.request_lock(nodes[1], LockRequest::new(KEY)).unwrap();
    sim.run_for(3 * DELAY);
    let expected = LockError::Held {
        token: grant.token,
        owner: sim.id(nodes[2]),
        left: secs(7),
        waiting: 0,
    };
    assert_eq!(sim.failure(nodes[1], id), Some(expected));
}
