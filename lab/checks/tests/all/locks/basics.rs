//! Locks from the view of users, on clusters of simulated hosts.

use crate::fixtures::replicas::with_replicas;
use crate::{ms, named, secs};
use quorate_checks::{Stage, checked};
use quorate_core::{Config, LockError, LockEvent, LockRequest, Role};
use quorate_sim::quorate::locks::{LockInfo, LockWatch};
use quorate_sim::{App, Cx, Duration, Env, Event, Instant, NodeIndex, Schedule, config, quorate};

/// Releases its lock a millisecond after the grant.
#[derive(Default)]
struct ShortHolder(Option<quorate_core::LockId>);

impl App for ShortHolder {
    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        if let Event::Lock(LockEvent::Granted { id, .. }) = event {
            self.0 = Some(id);
            cx.set_timer_in(Duration::from_millis(1));
        }
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) {
        let held = self.0.take().expect("the timer is set for a lock");
        cx.unlock(held).expect("the lock is held");
    }
}

#[test]
fn waiters_are_granted_lock_in_turn() {
    let mut schedule = Schedule::calm(7, 3);
    schedule.cluster_size = 3;
    let mut sim = Stage::build(checked().schedule(schedule), |_| ShortHolder::default());
    sim.run_for(Duration::from_secs(40));

    let request = LockRequest::new("a")
        .wait(Duration::from_secs(5))
        .ttl(Duration::from_secs(1));
    let nodes = sim.voters();
    for &node in &nodes {
        sim.with(node, |cx| cx.lock(request.clone())).unwrap();
    }
    sim.run_for(Duration::from_millis(50));

    let mut tokens = Vec::new();
    for &node in &nodes {
        match sim.lock_events(node) {
            [
                (granted, LockEvent::Granted { token, .. }),
                (released, LockEvent::Released { .. }),
            ] => {
                assert_eq!(released.saturating_since(*granted), Duration::from_millis(1));
                tokens.push((*granted, *token));
            }
            events => panic!("{events:?}"),
        }
    }
    tokens.sort_unstable();
    assert!(tokens.is_sorted_by_key(|&(_, token)| token), "{tokens:?}");

    // Followers learn of the last commit with the next heartbeat.
    sim.run_for(Duration::from_millis(250));
    for &node in &nodes {
        assert_eq!(sim.table(node).lock_count(), 0);
    }
}

/// Returns three voters and an observer, which may take locks too.
fn start_cluster() -> Stage {
    cluster_with_max_ttl(Duration::from_secs(2))
}

fn cluster_with_max_ttl(max_ttl: Duration) -> Stage {
    cluster_with_observers(max_ttl, 1)
}

/// Returns three voters, and observers that may take locks.
fn cluster_with_observers(max_ttl: Duration, observers: usize) -> Stage {
    let default = config().tuning.election_timeout;
    cluster_of(3, max_ttl, observers, default)
}

fn cluster_of(voters: u8, max_ttl: Duration, observers: usize, election_timeout: Duration) -> Stage {
    let mut schedule = Schedule::calm(7, usize::from(voters) + observers);
    schedule.cluster_size = voters;
    schedule.observers = observers;
    schedule.voters = true;
    schedule.max_ttl = max_ttl;
    let builder = checked().schedule(schedule);
    let mut sim = Stage::from(
        builder.config(move |_, config| config.tune(|tuning| tuning.election_timeout(election_timeout))),
    );
    // Because observers may take locks, the first group waits for the grace.
    sim.run_for(Duration::from_secs(10) + max_ttl);
    sim
}

/// Returns the observers.
fn observers(sim: &Stage) -> Vec<NodeIndex> {
    let voters = sim.voters();
    let nodes = sim.apps().map(|(node, _)| node);
    nodes.filter(|node| !voters.contains(node)).collect()
}

/// A client without a link to the leader sends its requests through other members, whether it has a seat or not.
#[test]
fn client_reaches_leader_through_other_members() {
    for cut_off in 0..4 {
        let mut sim = start_cluster();
        let leader = sim.leader().unwrap();
        let client = NodeIndex(cut_off);
        if client == leader {
            continue;
        }

        sim.cut(client, leader);
        sim.run_for(Duration::from_secs(1));

        let request = LockRequest::new("a")
            .wait(Duration::from_secs(5))
            .ttl(Duration::from_secs(2));
        let requested_at = sim.now();
        let id = sim.with(client, |cx| cx.lock(request.clone())).unwrap();
        sim.run_for(Duration::from_secs(30));

        let grant = sim.grant(client, id).expect("another node relays the request");
        assert!(grant.at - requested_at < Duration::from_secs(2));
        let events = sim.lock_events(client).iter().map(|(_, event)| event);
        let renewed = events
            .clone()
            .filter(|event| matches!(event, LockEvent::Renewed { .. }));
        assert!(renewed.count() > 10);
        let is_risky = |event: &LockEvent| matches!(event, LockEvent::AtRisk { .. } | LockEvent::Lost { .. });
        assert!(!events.into_iter().any(is_risky));

        sim.with(client, |cx| cx.unlock(id)).unwrap();
        sim.run_for(Duration::from_secs(1));
        assert_eq!(sim.table(leader).lock_count(), 0);

        sim.heal();
        sim.run_for(Duration::from_secs(10));
        sim.finish();
        assert_eq!(sim.violations(), []);
    }
}

/// A voter without a seat never campaigns, and has no early reason to doubt its leader. It must not keep a lock from
/// the next waiter while it receives nothing.
#[test]
fn unreachable_learner_loses_lock_within_seconds() {
    let mut schedule = Schedule::calm(1, 4);
    schedule.witness = true;
    schedule.max_ttl = Duration::from_secs(30);
    let mut sim = Stage::from(checked().schedule(schedule));
    sim.run_for(Duration::from_secs(40));

    let seated = |node: &NodeIndex| sim.replica(*node).is_seated();
    let (voters, learners): (Vec<_>, Vec<_>) = (0..4).map(NodeIndex).partition(seated);
    let request = LockRequest::new("a")
        .wait(Duration::from_secs(90))
        .ttl(Duration::from_secs(30));
    let ids = [voters[0], learners[0], voters[1]].map(|node| {
        let id = sim.with(node, |cx| cx.lock(request.clone())).unwrap();
        sim.run_for(Duration::from_millis(100));
        id
    });

    for &voter in &voters {
        sim.cut_one_way(voter, learners[0]);
    }
    sim.with(voters[0], |cx| cx.unlock(ids[0])).unwrap();
    let released_at = sim.now();
    sim.run_for(Duration::from_secs(60));

    assert_eq!(sim.violations(), []);
    let next = sim
        .grant(voters[1], ids[2])
        .expect("the next waiter has the lock");
    let kept = next.at - released_at;
    assert!(kept < Duration::from_secs(12), "{kept:?}");
}

/// A holder leaves while no release can be committed. The next leader learned of the departure before its election: in
/// one case long after it knew of the holder, in the other case before that.
#[test]
fn departure_frees_lock_even_if_leader_crashes() {
    for known in [Duration::from_secs(2), Duration::from_millis(5)] {
        departure_before_leader_crash(known);
    }
}

fn departure_before_leader_crash(known_for: Duration) {
    // Among three voters, a follower would apply the grant as soon as it has stored the grant.
    let mut sim = cluster_of(5, Duration::from_secs(60), 1, config().tuning.election_timeout);
    let leader = sim.leader().unwrap();
    let others = Vec::from_iter(sim.voters().into_iter().filter(|&node| node != leader));
    let others = <[NodeIndex; 4]>::try_from(others).unwrap();
    let holder = observers(&sim)[0];

    let request = LockRequest::new("a")
        .wait(Duration::from_secs(60))
        .ttl(Duration::from_secs(30));
    let held = sim.with(holder, |cx| cx.lock(request.clone())).unwrap();

    // With queued requests, the other voters also learn of the holder.
    let long = known_for > Duration::from_secs(1);
    let queue = |sim: &mut Stage| others.map(|node| (node, sim.request_lock(node, request.clone()).unwrap()));
    let mut waiting = None;
    if long {
        sim.run_for(Duration::from_millis(100));
        waiting = Some(queue(&mut sim));
    }

    sim.run_for(known_for);
    assert!(sim.grant(holder, held).is_some());
    let knows = |&node: &NodeIndex| sim.table(node).lock_count() > 0;
    assert_eq!(others.iter().all(knows), long);

    sim.partition(&[leader], &others);
    let left_at = sim.now();
    sim.with(holder, |cx| {
        cx.leave();
        cx.unlock(held)
    })
    .unwrap();
    sim.run_for(Duration::from_millis(200));
    sim.crash(leader);

    let waiting = waiting.unwrap_or_else(|| queue(&mut sim));
    sim.run_for(Duration::from_secs(60));
    let granted = waiting.iter().filter_map(|&(node, id)| sim.grant(node, id));
    let first = granted.map(|grant| grant.at - left_at).min();
    let first = first.expect("a waiter has the lock");
    assert!(first < Duration::from_secs(10), "free after {first:?}");

    sim.finish();
    assert_eq!(sim.violations(), []);
}

/// A watch reports every change of a lock, also after a crash of the leader.
#[test]
fn watch_continues_under_next_leader() {
    let mut sim = start_cluster();
    let leader = sim.leader().unwrap();
    let others: Vec<_> = (0..4).map(NodeIndex).filter(|&node| node != leader).collect();
    let watcher = others[0];
    let holder = others[1];

    let watch = sim.with(watcher, |cx| cx.node_mut(|node, now| node.watch_lock(now, "a")));
    let id = watch.expect("the lock may be watched");
    let changes = |sim: &Stage| {
        let events = sim.lock_events(watcher).iter().map(|(_, event)| event);
        assert!(events.clone().all(|event| *event == LockEvent::Changed { id }));
        events.count()
    };

    sim.run_for(Duration::from_millis(100));
    assert_eq!(changes(&sim), 1, "the initial state");

    let request = LockRequest::new("a")
        .wait(Duration::from_secs(9))
        .ttl(Duration::from_secs(2));
    let lock = sim.with(holder, |cx| cx.lock(request.clone())).unwrap();
    sim.run_for(Duration::from_millis(100));
    assert_eq!(changes(&sim), 2, "granted");

    sim.crash(leader);
    sim.run_for(Duration::from_secs(4));
    assert_eq!(
        changes(&sim),
        3,
        "a new leader cannot know what the watcher has missed"
    );

    sim.with(holder, |cx| cx.unlock(lock)).unwrap();
    sim.run_for(Duration::from_millis(100));
    assert_eq!(changes(&sim), 4, "free");

    sim.with(watcher, |cx| cx.node_mut(|node, now| node.unlock(now, id)))
        .unwrap();
    sim.with(holder, |cx| cx.lock(request)).unwrap();
    sim.run_for(Duration::from_secs(1));
    assert_eq!(changes(&sim), 4);
}

/// Returns a grant that the group has not decided: a LOCK_REPLY from the leader, or one that another node relays in its
/// name.
fn forged_reply(
    sim: &Stage,
    leader: NodeIndex,
    client: NodeIndex,
    sent_at: Instant,
    relayed: bool,
) -> Vec<u8> {
    let group = sim.replica(leader).group().expect("the leader has a group");
    let mut body = Vec::new();
    if relayed {
        body.extend(sim.id(leader).to_bytes());
        body.push(0x4f);
    }

    body.extend(group.creator.node.to_bytes());
    body.extend(group.creator.generation.to_be_bytes());
    body.extend(group.attempt.to_be_bytes());
    for raft_id in [leader, client].map(|node| sim.replica(node).id()) {
        body.extend(raft_id.generation.to_be_bytes());
    }

    let request = 1_u64;
    let token = 1_u64 << 50;
    let lease = 1000_u32;
    body.push(1);
    body.extend(
        [request, token, sent_at.as_nanos()]
            .map(u64::to_be_bytes)
            .concat(),
    );
    body.extend(lease.to_be_bytes());

    let mut frame = vec![if relayed { 0x51 } else { 0x4f }];
    frame.extend((body.len() as u16).to_be_bytes());
    frame.extend(body);
    frame
}

/// Replies from observers do not count, not even if they relay them.
#[test]
fn lock_replies_from_observers_are_ignored() {
    for (relayed, observed) in [(false, true), (true, true), (false, false), (true, false)] {
        let mut sim = start_cluster();
        let leader = sim.leader().unwrap();
        let [client, other] = sim.followers().unwrap();
        let observer = observers(&sim)[0];

        let request = LockRequest::new("a").wait(Duration::from_secs(60));
        sim.with(other, |cx| cx.lock(request.clone())).unwrap();
        sim.run_for(Duration::from_millis(100));
        sim.with(client, |cx| cx.lock(request)).unwrap();
        sim.run_for(Duration::from_millis(100));

        let now = sim.with(client, |cx| cx.node_mut(|_, now| now));
        let frames = forged_reply(&sim, leader, client, now, relayed);
        let sender = if observed {
            observer
        } else if relayed {
            other
        } else {
            leader
        };
        let sender = sim.id(sender);

        let granted = sim.with(client, |cx| {
            cx.node_mut(|node, now| {
                node.handle_frames(now, sender, &frames);
                // Checkers would report this grant, because the group has not decided it.
                let mut events = std::iter::from_fn(|| node.poll_event());
                events.any(|event| matches!(event, Event::Lock(LockEvent::Granted { .. })))
            })
        });

        // The same frame counts if a voter sends it. So the frame itself is valid.
        assert_eq!(granted, !observed, "relayed {relayed}");
    }
}

/// A refusal has the holder, the remaining time of its lease, and the time until a retry.
#[test]
fn refusal_has_holder_and_remaining_time() {
    let mut sim = start_cluster();
    let holder = NodeIndex(0);
    let other = NodeIndex(1);
    let third = NodeIndex(2);
    let ttl = Duration::from_secs(2);
    let request = LockRequest::new("a").ttl(ttl);

    let held = sim.acquire(holder, request.clone()).unwrap();
    sim.with(third, |cx| cx.lock(request.clone().wait(Duration::from_secs(60))))
        .unwrap();
    sim.run_for(Duration::from_millis(100));

    let id = sim.with(other, |cx| cx.lock(request)).unwrap();
    sim.run_for(Duration::from_millis(100));

    let refused = sim.failure(other, id);
    let Some(LockError::Held {
        token,
        owner,
        left,
        waiting,
    }) = refused
    else {
        panic!("{refused:?}");
    };
    assert_eq!((token, owner, waiting), (held.token, sim.id(holder), 1));
    // The leader's deadline is a little later than that of the holder.
    assert!(left > ttl / 2 && left < ttl * 5 / 4, "{left:?}");
    assert_eq!(
        refused.and_then(|error| error.retry_after()),
        Some(Duration::from_millis(100))
    );
}

/// The lock counters of a node are consistent.
#[test]
fn lock_counters_are_consistent() {
    let mut sim = start_cluster();
    let holder = sim.voters()[0];
    let waiter = sim.voters()[1];
    let counts = |sim: &Stage, node: NodeIndex| {
        let now = sim.world().clock(sim.world().process(node).host);
        sim.node_of(node).status(now).consensus.locks
    };

    let none = counts(&sim, holder);
    assert_eq!((none.locks, none.held, none.waiting, none.bytes), (0, 0, 0, 0));

    let request = LockRequest::new("a").metadata("who", "me");
    let held = sim.with(holder, |cx| cx.lock(request.clone())).unwrap();
    let other = sim.with(holder, |cx| cx.lock(LockRequest::new("bcd"))).unwrap();
    sim.run_for(Duration::from_millis(100));
    let wait = Duration::from_secs(5);
    sim.with(waiter, |cx| cx.lock(request.wait(wait))).unwrap();
    // Followers learn of it with the next heartbeat.
    sim.run_for(Duration::from_secs(1));

    for node in [holder, waiter] {
        let counts = counts(&sim, node);
        assert_eq!((counts.locks, counts.held, counts.waiting), (2, 2, 1));
        // Keys: one of 1 and one of 3 bytes. Metadata: twice "who" and "me", and a length each.
        let metadata = 2 * (1 + "who".len() + 2 + "me".len());
        let keys = "a".len() + "bcd".len();
        assert!(
            (3 * 64 + keys + metadata - 4..=3 * 64 + keys + metadata + 8).contains(&counts.bytes),
            "{counts:?}"
        );
        let own = if node == holder { (2, 0) } else { (0, 1) };
        assert_eq!((counts.own_held, counts.own_waiting), own);
    }

    sim.run_for(wait);
    for id in [held, other] {
        sim.with(holder, |cx| cx.unlock(id)).unwrap();
    }
    sim.run_for(Duration::from_secs(1));
    assert_eq!(counts(&sim, waiter), none);

    let holder_stats = sim.node_of(holder).stats();
    let waiter_stats = sim.node_of(waiter).stats();
    assert_eq!(
        (
            holder_stats.locks_granted,
            holder_stats.locks_released,
            holder_stats.locks_lost,
            holder_stats.lock_requests_failed
        ),
        (2, 2, 0, 0)
    );
    assert!(holder_stats.locks_renewed > 4, "{}", holder_stats.locks_renewed);
    assert_eq!(
        (waiter_stats.locks_granted, waiter_stats.lock_requests_failed),
        (0, 1)
    );
}

/// The table removes departed owners in the end, even if no remaining member has seen their departure.
#[test]
fn table_removes_departed_owners() {
    let max_ttl = Duration::from_secs(20);
    let mut sim = cluster_with_observers(max_ttl, 1);
    let voters = sim.voters();
    let departed = observers(&sim)[0];

    let id = sim.with(departed, |cx| cx.lock(LockRequest::new("a"))).unwrap();
    sim.run_for(Duration::from_millis(100));
    sim.with(departed, |cx| cx.unlock(id)).unwrap();
    sim.run_for(Duration::from_secs(1));

    let departed_id = sim.id(departed);
    let known = |sim: &Stage, node: NodeIndex| sim.table(node).owners().any(|owner| owner == departed_id);
    assert!(voters.iter().all(|&node| known(&sim, node)));

    sim.crash(departed);
    sim.run_for(Duration::from_secs(15));

    // After this rolling update, no member has ever seen the departed owner.
    let mut new = Vec::new();
    for &node in &voters {
        let addr = sim.addr(node);
        let config = sim.world().process(node).config.clone();
        let config = config.key(quorate_core::SecretKey::from_bytes([7; 32]));
        sim.with(node, |cx| cx.leave());
        let left = sim.run_until(Duration::from_secs(10), |sim| !sim.is_running(node));
        assert!(left);
        let node = sim.start_at(addr, config);
        let seated = |sim: &Stage| sim.replica(node).is_seated();
        assert!(sim.run_until(Duration::from_secs(10), seated));
        new.push(node);
    }

    assert!(new.iter().all(|&node| known(&sim, node)));
    sim.run_for(3 * max_ttl);
    assert!(!new.iter().any(|&node| known(&sim, node)));
}

/// A process crashes, but its session with the leader stays open for minutes. Meanwhile, another process leaves.
#[test]
fn crashed_owner_is_removed_despite_open_session() {
    let max_ttl = Duration::from_secs(20);
    let mut sim = cluster_with_observers(max_ttl, 2);
    let voters = sim.voters();
    let observers = observers(&sim);

    for &observer in &observers {
        let id = sim.with(observer, |cx| cx.lock(LockRequest::new("a"))).unwrap();
        sim.run_for(Duration::from_millis(100));
        sim.with(observer, |cx| cx.unlock(id)).unwrap();
        sim.run_for(Duration::from_secs(1));
    }

    let known = |sim: &Stage, node: NodeIndex| {
        let id = sim.id(node);
        voters
            .iter()
            .any(|&voter| sim.table(voter).owners().any(|owner| owner == id))
    };
    let crashed = observers[0];
    let left = observers[1];
    assert!(known(&sim, crashed) && known(&sim, left));

    sim.crash(crashed);
    sim.run_for(Duration::from_secs(10));
    sim.with(left, |cx| cx.leave());
    sim.run_for(Duration::from_secs(10));

    assert!(!known(&sim, left), "a departed observer is removed at once");
    assert!(known(&sim, crashed), "a crashed observer may only be isolated");

    sim.run_for(Duration::from_secs(180) + max_ttl * 5);
    assert!(!known(&sim, crashed));
}

/// The leader learns of a departure before the requests of the departed node are committed, and only through other
/// members.
#[test]
fn departure_frees_lock_of_uncommitted_request() {
    // A departure that other members report counts after `suspect_timeout`. The leader has to keep its leadership
    // without its followers for longer than that.
    let mut sim = cluster_of(3, Duration::from_secs(60), 2, Duration::from_secs(4));
    sim.run_for(Duration::from_secs(20));
    let leader = sim.leader().unwrap();
    let followers = sim.followers().unwrap();
    let holder = observers(&sim)[0];
    let other = observers(&sim)[1];
    let request = LockRequest::new("a")
        .wait(Duration::from_secs(60))
        .ttl(Duration::from_secs(30));

    // For a moment, nothing can be committed.
    sim.partition(&[leader], &followers);
    sim.with(holder, |cx| cx.lock(request.clone())).unwrap();
    sim.run_for(Duration::from_millis(20));

    sim.cut(holder, leader);
    let left_at = sim.now();
    sim.with(holder, |cx| cx.leave());
    let departed = sim.id(holder);
    let has_learned = |sim: &Stage| sim.node_of(leader).members().all(|member| member.id != departed);
    assert!(sim.run_until(Duration::from_secs(3), has_learned));

    sim.heal();
    sim.run_for(Duration::from_millis(100));
    assert!(sim.replica(leader).leadership().is_some());

    let id = sim.with(other, |cx| cx.lock(request)).unwrap();
    sim.run_for(Duration::from_secs(60));
    let after = sim.grant(other, id).expect("the lock is free").at - left_at;
    assert!(after < Duration::from_secs(10), "free after {after:?}");

    sim.finish();
    assert_eq!(sim.violations(), []);
}

fn twenty_seconds() -> LockRequest {
    LockRequest::new("k").ttl(Duration::from_secs(20))
}

/// Keeps the cluster without a leader for longer than the lease lasts, and then requests the lock. It must be free
/// before another such lease would end.
#[track_caller]
fn expect_free_after_outage(sim: &mut Stage, requester: NodeIndex) {
    sim.run_for(Duration::from_secs(25));
    assert_eq!(sim.leaders().next(), None);
    sim.heal();
    let healed_at = sim.now();
    let spec = twenty_seconds().wait(Duration::from_secs(60));
    let id = sim.with(requester, |cx| cx.lock(spec)).unwrap();
    let after = sim
        .await_grant(requester, id, Duration::from_secs(60))
        .unwrap()
        .at
        - healed_at;
    assert!(after < Duration::from_secs(15), "only {after:?} later");
    sim.run_for(Duration::from_secs(60) - after);
}

/// There is no leader for longer than a lease lasts. The next leader starts the lease again, but then learns that no
/// node has the lock.
#[test]
fn lock_released_without_leader_is_free_afterwards() {
    let mut sim = cluster_with_max_ttl(Duration::from_secs(30));
    let nodes: Vec<NodeIndex> = (0..4).map(NodeIndex).collect();
    let held = sim.acquire(nodes[3], twenty_seconds()).unwrap();
    sim.run_for(Duration::from_secs(1));
    sim.isolate_all();
    sim.release(nodes[3], held.id).unwrap();
    expect_free_after_outage(&mut sim, nodes[0]);
}

/// A lock is granted, but its client does not receive the reply before all links are cut. The client cancels its
/// request, and there is no leader for longer than the lease lasts.
#[test]
fn request_cancelled_without_leader_frees_lock_afterwards() {
    let mut sim = cluster_with_max_ttl(Duration::from_secs(30));
    let nodes: Vec<NodeIndex> = (0..4).map(NodeIndex).collect();
    let leader = sim.leader().unwrap();
    let client = nodes.iter().copied().find(|&node| node != leader).unwrap();
    sim.cut_one_way(leader, client);
    let request_id = sim.with(client, |cx| cx.lock(twenty_seconds())).unwrap();
    let stored = |sim: &Stage, node: &NodeIndex| sim.table(*node).tokens().count() == 1;
    let others: Vec<NodeIndex> = nodes.iter().copied().filter(|&node| node != client).collect();
    let limit = Duration::from_millis(300);
    assert!(sim.run_until(limit, |sim| others.iter().all(|node| stored(sim, node))));
    sim.isolate_all();
    sim.run_for(Duration::from_secs(1));
    assert_eq!(sim.grant(client, request_id), None, "the reply is lost");
    sim.with(client, |cx| cx.unlock(request_id)).unwrap();
    expect_free_after_outage(&mut sim, leader);
}

/// An observer requests two locks before there is any voter.
#[test]
fn early_observer_gets_locks_when_voters_start() {
    let mut sim = Stage::new(3);
    let max_ttl = Duration::from_secs(5);
    let replica = |number| {
        let seeds = (1..=4).map(|host| format!("10.0.0.{host}:5000"));
        seeds.fold(named(number).max_ttl(max_ttl), Config::seed)
    };

    let observer = sim.start(replica(3).role(Role::Observer));
    let wait = Duration::from_secs(200);
    let long = LockRequest::new("long").ttl(max_ttl).wait(wait);
    let long = sim.with(observer, |cx| cx.lock(long)).unwrap();
    let shortened = sim.with(observer, |cx| cx.lock(LockRequest::new("default").wait(wait)));

    sim.run_for(Duration::from_secs(5));
    for number in 0..3 {
        sim.start(replica(number));
    }
    sim.run_for(Duration::from_secs(20));

    let mut granted: Vec<_> = sim
        .lock_events(observer)
        .iter()
        .filter_map(|(_, event)| match *event {
            LockEvent::Granted { id, .. } => Some(id),
            _ => None,
        })
        .collect();
    granted.sort_unstable();
    assert_eq!(granted, [long, shortened.unwrap()]);
    assert_eq!(sim.violations(), []);
}

/// A voter without a seat holds a lock when its leader crashes. The only link that is cut is the one to the next
/// leader.
#[test]
fn unseated_holder_keeps_lock_without_link_to_leader() {
    let mut tried = 0;
    for (seed, cut) in [(1, 0), (1, 1), (2, 0), (2, 1)] {
        let mut schedule = Schedule::calm(seed, 4);
        schedule.witness = true;
        schedule.max_ttl = Duration::from_secs(10);
        let mut sim = Stage::from(checked().schedule(schedule));
        sim.run_for(Duration::from_secs(20));

        let all = || (0..4).map(NodeIndex);
        let leader = sim.leader().unwrap();
        let unseated = all().find(|&node| !sim.replica(node).is_seated());
        let unseated = unseated.expect("one of the four nodes has no seat");
        let others: Vec<_> = all().filter(|&node| node != leader && node != unseated).collect();

        let request = LockRequest::new("a").wait(Duration::from_secs(5));
        sim.with(unseated, |cx| cx.lock(request)).unwrap();
        sim.run_for(Duration::from_secs(1));

        sim.cut(unseated, others[cut]);
        sim.crash(leader);
        sim.run_for(Duration::from_secs(30));
        if sim.replica(others[cut]).leadership().is_none() {
            continue;
        }
        tried += 1;

        let request = LockRequest::new("b").wait(Duration::from_secs(5));
        let id = sim.with(unseated, |cx| cx.lock(request)).unwrap();
        sim.run_for(Duration::from_secs(2));
        assert!(sim.grant(unseated, id).is_some());
        let lost = |event: &LockEvent| matches!(event, LockEvent::Lost { .. });
        assert!(!sim.lock_events(unseated).iter().any(|(_, event)| lost(event)));

        sim.heal();
        sim.run_for(Duration::from_secs(10));
        sim.finish();
        assert_eq!(sim.violations(), []);
    }

    assert!(tried > 0);
}

/// A best-effort leader hears of an older group, and keeps its own group. Only a new node has seen that group, and it no
/// longer exists.
#[test]
fn leader_keeps_group_when_older_group_has_ended() {
    let mut sim = Stage::new(5);
    let creator = sim.start(config());
    sim.run_for(Duration::from_secs(5));
    let leader = sim.start(config());
    let addrs = [creator, leader].map(|node| sim.addr(node).to_string());
    sim.run_for(Duration::from_secs(5));
    let follower = sim.start(config().seed(&addrs[1]));
    sim.run_for(Duration::from_secs(5));

    let newcomer = sim.start(config().seed(&addrs[0]).seed(&addrs[1]));
    let group = |sim: &Stage, node| sim.replica(node).group();
    let old = group(&sim, creator);
    let young = group(&sim, leader);
    assert!(young.is_some() && old.is_some() && young != old && group(&sim, follower) == young);

    // The newcomer hears of the older group, but is still in no group when the creator crashes.
    sim.cut(newcomer, leader);
    sim.cut(newcomer, follower);
    let has_sighting = sim.run_until(Duration::from_secs(5), |sim| {
        let usage = sim.node_of(newcomer).usage();
        usage
            .rows()
            .iter()
            .any(|row| row.name == "sightings" && row.used > 0)
    });
    assert!(has_sighting && group(&sim, newcomer).is_none());

    sim.crash(creator);
    sim.heal();
    sim.cut(newcomer, follower);
    let is_abandoned = sim.run_until(Duration::from_secs(3), |sim| group(sim, leader) != young);
    assert!(!is_abandoned && group(&sim, follower) == young);

    sim.run_for(Duration::from_secs(15));
    for node in [leader, follower, newcomer] {
        let request = LockRequest::new("a").wait(Duration::from_secs(60));
        let id = sim.with(node, |cx| cx.lock(request)).unwrap();
        sim.run_for(Duration::from_secs(5));
        assert!(sim.grant(node, id).is_some());
        sim.with(node, |cx| cx.unlock(id)).unwrap();
    }

    sim.heal();
    sim.run_for(Duration::from_secs(10));
    sim.finish();
    assert_eq!(sim.violations(), []);
}

/// Returns the last report that a watch makes before it falls silent.
async fn last_report(watch: &mut LockWatch) -> LockInfo {
    let mut last = None;
    while let Some(report) = Env::current().timeout(secs(2), watch.next()).await {
        last = Some(report.expect("the node runs"));
    }
    last.expect("a report")
}

#[test]
fn early_and_late_watches_report_changes_that_keep_the_number_of_holders() {
    with_replicas(3, async |replicas| {
        let watcher = &replicas[2];
        let mut prompt = watcher.watch_lock("pool").await.unwrap();
        let mut unread = watcher.watch_lock("pool").await.unwrap();

        let first = replicas[1].semaphore("pool", 3).await.unwrap();
        assert!(!last_report(&mut prompt).await.holders[0].revoked);

        // The revocation lasts until the holder drops its guard.
        let revoker = replicas[0].clone();
        let token = first.token();
        replicas.env.spawn(async move { revoker.revoke(token).await });
        assert!(last_report(&mut prompt).await.holders[0].revoked);

        // Another capacity is refused only while the semaphore is in use.
        let larger = replicas[1].semaphore("pool", 5).units(2).metadata("version", "2");
        let refused = larger.clone().await.err();
        assert_eq!(refused, Some(quorate::LockError::OtherCapacity(3)));

        // The watcher misses the notifications of the next changes.
        replicas.cut(0, 2);
        replicas.cut(1, 2);
        drop(first);
        replicas.env.sleep(ms(100)).await;
        let second = larger.await.unwrap();
        replicas.env.sleep(ms(100)).await;
        replicas.heal();

        let mut late = watcher.watch_lock("pool").await.unwrap();
        for watch in [&mut prompt, &mut unread, &mut late] {
            let info = last_report(watch).await;
            let [holder] = &info.holders[..] else {
                panic!("{info:?}");
            };
            assert_eq!((info.capacity, holder.units), (5, 2));
            assert_eq!((holder.token, holder.revoked), (Some(second.token()), false));
            assert_eq!(holder.get("version"), Some("2"));
        }
    });
}

#[test]
fn observer_sees_a_new_term_of_the_same_leader() {
    with_replicas(2, async |replicas| {
        let mut leaders = replicas[1].elect("boss").observe().await.unwrap();

        // The observer does not read between the terms, so it never sees the election without a leader.
        for value in ["old", "old", "new"] {
            let leadership = replicas[0].elect("boss").value(value).campaign().await.unwrap();
            replicas.env.sleep(ms(100)).await;

            let report = replicas.env.timeout(secs(1), leaders.next()).await;
            let leader = report.flatten().flatten().expect("a leader");
            assert_eq!((leader.token, &*leader.value), (leadership.token(), value));
            leadership.step_down().await.unwrap();
        }
    });
}

#[test]
fn wait_for_several_locks_ends_when_the_single_waits_add_up() {
    const KEYS: [&str; 4] = ["a", "b", "c", "d"];
    const WAIT: Duration = secs(2);

    with_replicas(2, async |replicas| {
        let env = &replicas.env;

        // Each lock becomes free 800 ms after the previous one.
        for (number, key) in (1..).zip(KEYS) {
            env.spawn(
                replicas[0]
                    .lock(key)
                    .run(move |_| Env::current().sleep(ms(800 * number))),
            );
        }
        env.sleep(ms(50)).await;

        let began = env.now();
        let result = replicas[1].lock_all(KEYS).wait(WAIT).await;
        assert_eq!(result.err(), Some(quorate::LockError::Timeout));
        assert!((WAIT..WAIT + ms(100)).contains(&(env.now() - began)));

        assert!(replicas[1].lock_all(KEYS).wait(WAIT).await.is_ok());
    });
}
