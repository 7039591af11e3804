//! Stories about any number of replicas with the same settings: with a witness, with `voters`, and without a setting
//! for locks. All timers have their default values.

mod copies;
mod failovers;
mod runs;
mod seedless;
mod standby;
mod trouble;

use crate::{ms, named, secs};
use quorate_checks::{Grant, Stage, checked};
use quorate_core::internal::WitnessRecord;
use quorate_core::{
    BootstrapRefusal, ConsensusProblem, LockError, LockEvent, LockRequest, Locks, LostReason,
};
use quorate_sim::{
    Cluster, ClusterEvent, Config, Duration, Env, Event, FaultKind, FrameType, HostSet, NodeIndex, WITNESS,
    WitnessFault, config,
};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::SystemTime;

/// The default `max_ttl`.
const MAX_TTL: Duration = secs(30);
/// Bound on the time without locks when a new group has to wait for the leases of an earlier group.
const TAKEOVER_BOUND: Duration = secs(36);
/// Bound on the time without locks when no lease has to end first.
const RECOVERY_BOUND: Duration = secs(2);
/// Bound on the time without locks when replicas start or leave.
const PAUSE_BOUND: Duration = ms(500);
const SEEDS: std::ops::Range<u64> = 0..5;

fn replica() -> Config {
    config().locks(Locks::witness(WITNESS))
}

/// Starts replicas, and runs until their group has filled its seats.
fn start(seed: u64, count: usize) -> Stage {
    let mut sim = Stage::new(seed);
    sim.join_all(count, replica());
    sim.run_for(TAKEOVER_BOUND + secs(4));
    assert!(sim.leader().is_ok(), "seed {seed}: no leader");
    sim
}

/// Returns the running replicas that have a seat, the leader first.
fn seats(sim: &Stage) -> Vec<NodeIndex> {
    let leader = sim.leader().unwrap();
    let all = sim.replica(leader).seats().unwrap();
    let mut seats = sim.voters();
    seats.retain(|&node| all.contains(sim.replica(node).id()));
    seats.sort_by_key(|&node| node != leader);
    seats
}

/// Waits for a lock that no other replica uses, and keeps it.
fn hold(sim: &mut Stage, node: NodeIndex) -> Grant {
    let request = LockRequest::new(format!("{node} at {:?}", sim.now())).wait(secs(120));
    let id = sim.request_lock(node, request).unwrap();
    sim.await_grant(node, id, secs(120)).unwrap()
}

/// Returns the time until each of these replicas has taken and released a free lock.
fn time_until_locks(sim: &mut Stage, nodes: &[NodeIndex]) -> Duration {
    let begin = sim.now();
    for &node in nodes {
        let grant = hold(sim, node);
        sim.release(node, grant.id).unwrap();
    }
    sim.now() - begin
}

/// Lets a replica take one free lock after the other for some seconds. Returns its longest wait.
fn longest_pause(sim: &mut Stage, node: NodeIndex) -> Duration {
    let end = sim.now() + secs(8);
    let mut longest = Duration::ZERO;
    while sim.now() < end {
        longest = longest.max(time_until_locks(sim, &[node]));
        sim.run_for(ms(20));
    }
    longest
}

fn leave(sim: &mut Stage, nodes: &[NodeIndex]) {
    for &node in nodes {
        sim.with(node, |cx| cx.leave());
    }
}

fn problem(sim: &Stage, node: NodeIndex) -> Option<ConsensusProblem> {
    sim.node_of(node).status(sim.now()).consensus.problem
}

fn witness_away(how: WitnessFault) -> FaultKind {
    let hosts = HostSet::ALL;
    FaultKind::Witness { hosts, how }
}

#[test]
fn replaced_learner_reports_the_current_coordinator() {
    let mut sim = Stage::new(1);
    let nodes = sim.join_all(8, replica().max_voters(3));
    sim.run_for(TAKEOVER_BOUND + secs(4));

    // The learners are silent for long enough that other voters take their places.
    let seated = seats(&sim);
    let learners = |sim: &Stage| {
        let is_learner = |node: &NodeIndex| !seated.contains(node) && sim.replica(*node).group().is_some();
        nodes.iter().copied().filter(is_learner).collect::<Vec<_>>()
    };
    for _ in 0..3 {
        for learner in learners(&sim) {
            let host = sim.world().process(learner).host;
            sim.inject(FaultKind::Pause { host }, secs(2));
        }
        sim.run_for(secs(10));
    }

    let old = sim.leader().unwrap();
    sim.crash(old);
    sim.run_for(secs(10));
    let new = sim.leader().unwrap();
    let is_behind = |&learner: &NodeIndex| sim.replica(learner).applied() < sim.replica(new).applied();
    assert!(learners(&sim).iter().any(is_behind));

    for learner in learners(&sim) {
        let status = sim.node_of(learner).status(sim.now()).consensus;
        assert_eq!(status.coordinator, Some(sim.id(new)));
        assert!(!status.voters.iter().any(|voter| voter.node == sim.id(old)));
    }
}

/// An empty witness may have lost a record, so the first group waits for the longest lease.
#[test]
fn first_start_waits_for_max_ttl() {
    for seed in SEEDS {
        for count in [1, 3, 8] {
            let mut sim = Stage::new(seed);
            let nodes = sim.join_all(count, replica());
            let first = time_until_locks(&mut sim, &nodes[..1]);
            let all = first + time_until_locks(&mut sim, &nodes);
            assert!(
                first >= MAX_TTL && all <= TAKEOVER_BOUND,
                "seed {seed}, {count}: {first:?} {all:?}"
            );
        }
    }
}

#[test]
fn eight_replicas_get_locks_at_once_after_clean_stop() {
    for seed in SEEDS {
        for count in [1, 2, 3, 8] {
            let mut sim = start(seed, count);
            let old = sim.voters();
            let before = hold(&mut sim, old[count - 1]);
            sim.release(before.node, before.id).unwrap();
            leave(&mut sim, &old);
            assert!(
                sim.run_until(secs(5), |sim| sim.apps().count() == 0),
                "seed {seed}, {count}"
            );
            let nodes = sim.join_all(8, replica());
            let waited = time_until_locks(&mut sim, &nodes);
            assert!(waited <= RECOVERY_BOUND, "seed {seed}, {count}: {waited:?}");
            assert!(hold(&mut sim, nodes[0]).token > before.token);
        }
    }
}

/// The leader does not know yet that the others leave too, so it chooses a successor.
#[test]
fn record_is_released_when_all_leave_during_handover() {
    for seed in 0..30 {
        let mut sim = Stage::new(seed);
        let nodes = sim.join_all(4, replica().max_ttl(secs(1)));
        sim.run_for(secs(5));
        leave(&mut sim, &nodes);
        let have_left = sim.run_until(secs(3), |sim| sim.apps().count() == 0);
        let record = sim.record().and_then(WitnessRecord::parse).unwrap();
        assert!(have_left && record.hold.is_zero(), "seed {seed}: {record:?}");
    }
}

/// The leader must not empty the seat of a replica that stays. The last seat would then never have a quorum.
#[test]
fn two_replicas_keep_quorum_when_leader_departs_without_successor() {
    for seed in SEEDS {
        let mut sim = start(seed, 3);
        let nodes = seats(&sim);
        let from = HostSet::ALL;
        let to = HostSet::ALL;
        let frame = FrameType::named("request-vote").unwrap();
        sim.inject(FaultKind::DropFrames { from, to, frame }, secs(60));
        leave(&mut sim, &nodes[..1]);
        assert!(sim.run_until(secs(15), |sim| sim.apps().count() == 2));
        sim.heal();
        let waited = time_until_locks(&mut sim, &nodes[1..]);
        assert!(waited <= RECOVERY_BOUND, "seed {seed}: {waited:?}");
    }
}

/// The service goes from 3 to 8, 1 and 3 replicas. The replica that stays is the first leader, another first replica,
/// or one of the later replicas.
#[test]
fn staying_replica_keeps_lock_when_service_is_scaled() {
    for seed in SEEDS {
        for position in [0, 1, 7] {
            let mut sim = start(seed, 3);
            let mut nodes = seats(&sim);
            let first = hold(&mut sim, nodes[1]);
            nodes.extend(sim.join_all(5, replica()));
            let up = longest_pause(&mut sim, nodes[1]);
            assert!(sim.is_held(first) && seats(&sim).len() == 5, "seed {seed}");
            sim.release(first.node, first.id).unwrap();

            let stays = nodes.remove(position);
            let kept = hold(&mut sim, stays);
            leave(&mut sim, &nodes);
            let down = longest_pause(&mut sim, stays);
            assert_eq!(sim.voters(), [stays], "seed {seed}, {position}");

            sim.join_all(2, replica());
            let pauses = [up, down, longest_pause(&mut sim, stays)];
            assert!(
                pauses.iter().all(|&pause| pause < PAUSE_BOUND),
                "seed {seed}, {position}: {pauses:?}"
            );
            sim.run_for(MAX_TTL);
            assert!(
                sim.is_held(kept) && seats(&sim).len() == 3,
                "seed {seed}, {position}"
            );
        }
    }
}

/// The leader must not append an entry about a departed owner after it has chosen its successor. Replicas with that
/// entry would not vote for the successor.
#[test]
fn handover_succeeds_when_other_replicas_leave_meanwhile() {
    for seed in SEEDS {
        for head_start in (0..2000).step_by(250).map(Duration::from_micros) {
            let mut sim = start(seed, 8);
            let all = sim.voters();
            let seated = seats(&sim);
            time_until_locks(&mut sim, &all);
            let leader = seated[0];
            let stays = seated[1];
            let others: Vec<_> = all
                .into_iter()
                .filter(|&node| node != leader && node != stays)
                .collect();
            leave(&mut sim, &others);
            sim.run_for(head_start);
            leave(&mut sim, &[leader]);
            let pause = longest_pause(&mut sim, stays);
            assert!(pause < PAUSE_BOUND, "seed {seed}, {head_start:?}: {pause:?}");
        }
    }
}

/// Each old replica leaves after a new one has started. All replicas hold a lock while they stay.
#[test]
fn staying_replicas_keep_locks_when_rollout_changes_max_ttl() {
    for seed in SEEDS {
        for max_ttl in [secs(5), secs(60)] {
            let mut sim = start(seed, 3);
            let old: Vec<_> = sim
                .voters()
                .into_iter()
                .map(|node| hold(&mut sim, node))
                .collect();

            let mut kept = Vec::new();
            for grant in old {
                let new = sim.join(replica().max_ttl(max_ttl));
                kept.push(hold(&mut sim, new));
                assert!(sim.is_held(grant), "seed {seed}, {max_ttl:?}");

                sim.release(grant.node, grant.id).unwrap();
                leave(&mut sim, &[grant.node]);
                let pause = longest_pause(&mut sim, new);
                assert!(pause < PAUSE_BOUND, "seed {seed}, {max_ttl:?}: {pause:?}");
                assert!(!sim.is_running(grant.node), "seed {seed}, {max_ttl:?}");
            }

            sim.run_for(secs(60));
            assert!(
                kept.iter().all(|&grant| sim.is_held(grant)),
                "seed {seed}, {max_ttl:?}"
            );
        }
    }
}

#[test]
fn locks_go_on_when_two_seats_of_eight_replicas_crash() {
    for seed in SEEDS {
        // The first pair includes the leader.
        for crashed in [0..2, 1..3] {
            let mut sim = start(seed, 3);
            sim.join_all(5, replica());
            sim.run_for(secs(5));
            let seated = seats(&sim);
            let kept = hold(&mut sim, seated[4]);
            seated[crashed].iter().for_each(|&node| sim.crash(node));
            let nodes = sim.voters();
            let waited = time_until_locks(&mut sim, &nodes);
            assert!(waited <= RECOVERY_BOUND, "seed {seed}: {waited:?}");
            sim.run_for(MAX_TTL);
            assert!(sim.is_held(kept) && seats(&sim).len() == 5, "seed {seed}");
        }
    }
}

#[test]
fn last_replica_takes_over_when_two_of_three_crash() {
    for seed in SEEDS {
        for position in [0, 1] {
            let mut sim = start(seed, 3);
            let mut nodes = seats(&sim);
            let survivor = nodes.remove(position);
            let before = hold(&mut sim, nodes[0]);
            let crashed_at = sim.now();
            let lease_end = sim.lease_end(before);
            nodes.iter().for_each(|&node| sim.crash(node));
            let after = hold(&mut sim, survivor);
            let waited = after.at - crashed_at;
            assert!(
                after.at > lease_end && waited <= TAKEOVER_BOUND,
                "seed {seed}: {waited:?}"
            );
            assert!(after.token > before.token);
        }
    }
}

/// Both sides reach the witness. Only the side with a majority of the seats grants locks.
#[test]
fn lock_has_one_holder_when_eight_replicas_split_in_halves() {
    for seed in SEEDS {
        let mut sim = start(seed, 8);
        let nodes = sim.voters();
        let (left, right) = nodes.split_at(4);
        sim.partition(left, right);

        let request = LockRequest::new("the lock").wait(secs(300));
        let ids: Vec<_> = nodes
            .iter()
            .map(|&node| (node, sim.request_lock(node, request.clone()).unwrap()))
            .collect();
        let grants = |sim: &Stage| {
            ids.iter()
                .filter_map(|&(node, id)| sim.grant(node, id))
                .collect::<Vec<_>>()
        };

        sim.run_for(MAX_TTL * 3);
        let [grant] = grants(&sim)[..] else {
            panic!("seed {seed}: {:?}", grants(&sim));
        };
        for &node in if left.contains(&grant.node) { right } else { left } {
            let problem = problem(&sim, node);
            let is_reported = matches!(problem, Some(ConsensusProblem::CoordinatorUnreachable { .. }));
            assert!(is_reported, "seed {seed}: {problem:?}");
        }

        sim.heal();
        sim.run_for(MAX_TTL);
        assert!(sim.is_held(grant) && grants(&sim) == [grant], "seed {seed}");
        assert!(time_until_locks(&mut sim, &nodes) < PAUSE_BOUND, "seed {seed}");
    }
}

#[test]
fn no_lock_is_lost_when_witness_is_away_for_20_seconds() {
    async fn program(cluster: Cluster, env: Env) {
        let guard = cluster.lock(env.to_string()).acquire().await.unwrap();

        // The witness is away from second 40 to second 60.
        let begin = env.now() - env.true_time().saturating_since(quorate_sim::Instant::ZERO);
        for (second, expected) in [(50, secs(14)..secs(19)), (59, secs(5)..secs(10))] {
            env.sleep_until(begin + secs(second)).await;
            let health = cluster.health().await.unwrap();
            let Some(ConsensusProblem::WitnessFails { locks_lost_in, .. }) = health.problem else {
                panic!("{env}, second {second}: {health:?}");
            };
            assert!(
                locks_lost_in.is_some_and(|left| expected.contains(&left)),
                "{health:?}"
            );
            assert!(health.can_lock(), "{health:?}");
        }

        assert_eq!(env.timeout(secs(40), guard.lost()).await, None);
        assert_eq!(cluster.health().await.unwrap().problem, None);
        env.cover("kept");
        let _ = cluster.closed().await;
    }

    for seed in SEEDS {
        for how in [WitnessFault::Error, WitnessFault::Silent] {
            let builder = checked().seed(seed);
            let mut sim = builder
                .config(|_, config| config.locks(Locks::witness(WITNESS)))
                .build();
            for _ in 0..3 {
                sim.node(program);
            }

            sim.run_for(secs(40));
            sim.inject(witness_away(how), secs(20));
            sim.run_for(secs(60));
            assert_eq!(sim.coverage()["kept"], 3, "seed {seed}, {how:?}");
        }
    }
}

#[test]
fn locks_are_lost_and_return_when_witness_is_away_for_a_minute() {
    for seed in SEEDS {
        for how in [WitnessFault::Error, WitnessFault::Silent] {
            let mut sim = start(seed, 3);
            let nodes = sim.voters();
            let grants: Vec<_> = nodes.iter().map(|&node| hold(&mut sim, node)).collect();

            sim.inject(witness_away(how), secs(60));
            sim.run_for(MAX_TTL);
            for grant in &grants {
                let mut events = sim.lock_events(grant.node).iter();
                let has_expired = events.any(|(_, event)| {
                    matches!(event, LockEvent::Lost { reason, .. } if *reason == LostReason::Expired)
                });
                assert!(has_expired, "seed {seed}, {how:?}: {grant:?}");
            }

            sim.run_for(secs(30));
            for &node in &nodes {
                let problem = problem(&sim, node);
                let is_reported = matches!(
                    problem,
                    Some(ConsensusProblem::WitnessFails {
                        locks_lost_in: Some(Duration::ZERO),
                        ..
                    })
                );
                assert!(is_reported, "seed {seed}, {how:?}: {problem:?}");
            }

            // A call without an answer is given up after 10 s, and the next call follows within 1 s.
            let waited = time_until_locks(&mut sim, &nodes);
            assert!(waited <= secs(13), "seed {seed}, {how:?}: {waited:?}");
            let after = hold(&mut sim, nodes[0]);
            assert!(grants.iter().all(|grant| grant.token < after.token));

            sim.run_for(secs(15));
            assert!(
                nodes.iter().all(|&node| problem(&sim, node).is_none()),
                "seed {seed}, {how:?}"
            );
        }
    }
}

#[test]
fn replicas_take_locks_when_they_are_not_among_voters() {
    for seed in SEEDS {
        let mut sim = Stage::new(seed);
        let nodes: Vec<_> = (0..8).map(|number| sim.join(named(number))).collect();
        let waited = time_until_locks(&mut sim, &nodes);
        assert!(
            (MAX_TTL..TAKEOVER_BOUND).contains(&waited),
            "seed {seed}: {waited:?}"
        );
        assert!(nodes[3..].iter().all(|&node| sim.replica(node).group().is_none()));
        let kept = hold(&mut sim, nodes[7]);
        let leader = sim.leader().unwrap();
        sim.crash(leader);
        let waited = time_until_locks(&mut sim, &nodes[3..]);
        assert!(waited <= RECOVERY_BOUND, "seed {seed}: {waited:?}");
        sim.run_for(MAX_TTL);
        assert!(sim.is_held(kept), "seed {seed}");
    }
}

#[test]
fn no_group_begins_when_two_processes_have_name_of_one_voter() {
    let mut sim = Stage::new(1);
    let nodes = [0, 1, 1].map(|number| sim.join(named(number)));
    sim.run_for(secs(60));
    let refusal = BootstrapRefusal::too_many_voters(3, 2);
    for node in nodes {
        assert_eq!(problem(&sim, node), Some(ConsensusProblem::Refused(refusal)));
        assert_eq!(sim.replica(node).group(), None);
    }
    leave(&mut sim, &nodes[2..]);
    assert!(time_until_locks(&mut sim, &nodes[..2]) <= TAKEOVER_BOUND);
}

#[test]
fn second_process_with_name_of_voter_is_reported_and_gets_no_seat() {
    let mut sim = Stage::new(1);
    let voters = [0, 1, 2].map(|number| sim.join(named(number)));
    let kept = hold(&mut sim, voters[1]);
    let twin = sim.join(named(1));
    sim.run_for(secs(70));
    let reported = Event::Cluster(ClusterEvent::surplus_voters(4, 3));
    for node in sim.voters() {
        let surplus = ConsensusProblem::surplus_voters(4, 3);
        assert_eq!(problem(&sim, node), Some(surplus));
        assert!(sim.events(node).iter().any(|(_, event)| *event == reported));
    }
    assert!(sim.is_held(kept) && !seats(&sim).contains(&twin));
}

#[test]
fn nodes_elect_no_leader_without_setting_for_locks() {
    let (mut sim, nodes) = Stage::with_members(1, 3, config().locks(Locks::default()));
    sim.run_for(secs(60));
    assert!(sim.is_whole());
    for node in nodes {
        let status = sim.node_of(node).status(sim.now()).consensus;
        assert_eq!(
            (status.group, status.coordinator, status.problem),
            (None, None, None)
        );
        let refused = sim.with(node, |cx| cx.lock(LockRequest::new("a")));
        assert_eq!(refused, Err(LockError::NotConfigured));
    }
}

/// All replicas call `once` for the same run, and then campaign in one election. Each leader resigns after a moment.
#[test]
fn once_and_election_work_with_300_replicas() {
    const REPLICAS: usize = 300;
    let mut sim = checked()
        .seed(1)
        .config(|_, config| config.locks(Locks::witness(WITNESS)))
        .build();

    let runs = Rc::new(Cell::new(0));
    let tokens = Rc::new(RefCell::new(Vec::new()));
    let has_leader = Rc::new(Cell::new(false));
    for _ in 0..REPLICAS {
        let shared = (runs.clone(), tokens.clone(), has_leader.clone());
        sim.node(move |cluster, env| {
            let (runs, tokens, has_leader) = shared.clone();
            async move {
                // One second before the wall clocks of a simulation begin.
                let due = SystemTime::UNIX_EPOCH + secs(1_767_225_599);
                let work = |_| async {
                    env.sleep(secs(1)).await;
                    runs.set(runs.get() + 1);
                    Ok::<_, ()>(())
                };
                cluster.job("job").once(due, work).await.unwrap();

                let leadership = cluster.elect("leader").campaign().await.unwrap();
                assert!(!has_leader.replace(true), "two replicas lead");
                // The first leader stays until all other replicas wait.
                let is_first = tokens.borrow().is_empty();
                env.sleep(if is_first { secs(5) } else { ms(10) }).await;
                tokens.borrow_mut().push(leadership.token());
                has_leader.set(false);
                drop(leadership);
                let _ = cluster.closed().await;
            }
        });
    }

    let have_led = sim.run_until(secs(60), |_| tokens.borrow().len() == REPLICAS);
    assert!(have_led, "only {} replicas have led", tokens.borrow().len());
    assert!(tokens.borrow().is_sorted_by(|a, b| a < b));
    assert_eq!(runs.get(), 1);
}
