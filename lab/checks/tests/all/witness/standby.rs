//! Two replicas: either of them goes on alone, and keeps its locks.

use super::{MAX_TTL, PAUSE_BOUND, SEEDS, hold, leave, longest_pause, replica, seats, start, witness_away};
use crate::{ms, secs};
use quorate_checks::{Grant, Stage};
use quorate_core::internal::WitnessRecord;
use quorate_core::{CoordinatorLostReason, Role};
use quorate_sim::{ClusterEvent, Duration, Event, FaultKind, FrameType, HostSet, NodeIndex, WitnessFault};

/// Bounds on the pause when the leader falls silent, and when its standby does.
const SILENT_LEADER: Duration = ms(1_200);
const SILENT_STANDBY: Duration = ms(700);

/// Returns the leader and its standby.
fn start_two(seed: u64) -> (Stage, [NodeIndex; 2]) {
    let sim = start(seed, 2);
    let nodes: [NodeIndex; 2] = seats(&sim).try_into().unwrap();
    assert_eq!(standby(&sim), Some(nodes[1]), "seed {seed}");
    (sim, nodes)
}

fn standby(sim: &Stage) -> Option<NodeIndex> {
    sim.world()
        .find(WitnessRecord::parse(sim.record()?)?.standby?.node)
}

fn hosts(sim: &Stage, node: NodeIndex) -> HostSet {
    HostSet::of([sim.world().process(node).host.0])
}

fn promotions(sim: &Stage, node: NodeIndex) -> Vec<CoordinatorLostReason> {
    let reasons = sim.events(node).iter().filter_map(|(_, event)| match event {
        Event::Cluster(ClusterEvent::Promoted { reason, .. }) => Some(*reason),
        _ => None,
    });
    reasons.collect()
}

fn assert_kept(sim: &mut Stage, grant: Grant, seed: u64) {
    sim.run_for(MAX_TTL * 2);
    assert!(sim.is_held(grant), "seed {seed}");
}

#[test]
fn survivor_keeps_its_lock_when_either_of_two_replicas_crashes() {
    for seed in SEEDS {
        for (victim, bound) in [(0, SILENT_LEADER), (1, SILENT_STANDBY)] {
            let (mut sim, nodes) = start_two(seed);
            let survivor = nodes[1 - victim];
            let kept = hold(&mut sim, survivor);
            let dead = hold(&mut sim, nodes[victim]);
            sim.crash(nodes[victim]);
            let pause = longest_pause(&mut sim, survivor);
            assert!(pause < bound, "seed {seed}, {victim}: {pause:?}");
            assert!(hold(&mut sim, survivor).token > dead.token);
            assert_kept(&mut sim, kept, seed);
            assert_eq!(promotions(&sim, survivor).len(), 1 - victim, "seed {seed}");
        }
    }
}

#[test]
fn all_nodes_report_whether_a_standby_is_named() {
    let (mut sim, nodes) = start_two(1);
    let observer = sim.join(replica().role(Role::Observer));
    let reported = |sim: &mut Stage, nodes: &[NodeIndex], expected| {
        sim.run_for(secs(15));
        nodes
            .iter()
            .all(|&node| sim.node_of(node).status(sim.now()).consensus.has_standby == expected)
    };
    assert!(reported(&mut sim, &[nodes[0], nodes[1], observer], true));
    // A standby that cannot read the record covers no crash.
    let hosts = hosts(&sim, nodes[1]);
    let how = WitnessFault::Error;
    sim.inject(FaultKind::Witness { hosts, how }, secs(16));
    assert!(reported(&mut sim, &[nodes[0], nodes[1], observer], false));
    assert!(reported(&mut sim, &[nodes[0], nodes[1], observer], true));
    sim.crash(nodes[0]);
    assert!(reported(&mut sim, &[nodes[1], observer], false));
}

#[test]
fn others_learn_of_a_new_standby_within_two_heartbeats() {
    let has_standby = |sim: &Stage, node| sim.node_of(node).status(sim.now()).consensus.has_standby;
    for seed in SEEDS {
        let mut sim = start(seed, 1);
        let leader = seats(&sim)[0];
        let others = [sim.join(replica()), sim.join(replica().role(Role::Observer))];

        let deadline = sim.now() + secs(15);
        while !has_standby(&sim, leader) {
            assert!(sim.now() < deadline, "seed {seed}");
            sim.run_for(ms(10));
        }
        sim.run_for(2 * replica().tuning.heartbeat_interval);
        assert!(others.iter().all(|&node| has_standby(&sim, node)), "seed {seed}");
    }
}

#[test]
fn last_of_three_keeps_its_lock_when_others_crash_one_after_the_other() {
    for seed in SEEDS {
        let mut sim = start(seed, 3);
        let nodes = seats(&sim);
        let kept = hold(&mut sim, nodes[2]);
        sim.crash(nodes[1]);
        sim.run_for(secs(4));
        sim.crash(nodes[0]);
        let pause = longest_pause(&mut sim, nodes[2]);
        assert!(pause < SILENT_LEADER, "seed {seed}: {pause:?}");
        assert_kept(&mut sim, kept, seed);
    }
}

#[test]
fn survivor_keeps_its_lock_when_witness_is_slow_or_briefly_away() {
    for seed in SEEDS {
        for victim in [0, 1] {
            for (how, duration) in [(WitnessFault::Slow, secs(60)), (WitnessFault::Error, secs(5))] {
                let (mut sim, nodes) = start_two(seed);
                let kept = hold(&mut sim, nodes[1 - victim]);
                sim.inject(witness_away(how), duration);
                sim.crash(nodes[victim]);
                assert_kept(&mut sim, kept, seed);
            }
        }
    }
}

#[test]
fn leader_goes_on_alone_when_two_replicas_are_cut_off_from_each_other() {
    for seed in SEEDS {
        for cuts in [&[(0, 1), (1, 0)][..], &[(0, 1)], &[(1, 0)]] {
            let (mut sim, nodes) = start_two(seed);
            let kept = hold(&mut sim, nodes[0]);
            let term = sim.replica(nodes[0]).term();

            for &(from, to) in cuts {
                let from = hosts(&sim, nodes[from]);
                let to = hosts(&sim, nodes[to]);
                sim.inject(FaultKind::OneWay { from, to }, secs(70));
            }

            let pause = longest_pause(&mut sim, nodes[0]);
            assert!(pause < SILENT_STANDBY, "seed {seed}, {cuts:?}: {pause:?}");
            assert_kept(&mut sim, kept, seed);
            assert_kept(&mut sim, kept, seed);
            assert_eq!(
                (sim.replica(nodes[0]).term(), standby(&sim)),
                (term, Some(nodes[1])),
                "seed {seed}"
            );
        }
    }
}

/// The leader sends heartbeats, but can neither complete a round nor give the standby up.
#[test]
fn standby_goes_on_when_leader_hears_neither_it_nor_witness() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);
        let kept = hold(&mut sim, nodes[1]);

        let leader = hosts(&sim, nodes[0]);
        let other = hosts(&sim, nodes[1]);
        sim.inject(
            FaultKind::OneWay {
                from: other,
                to: leader,
            },
            secs(100),
        );
        sim.inject(
            FaultKind::Witness {
                hosts: leader,
                how: WitnessFault::Silent,
            },
            secs(100),
        );

        assert_kept(&mut sim, kept, seed);
        assert_eq!(
            promotions(&sim, nodes[1]),
            [CoordinatorLostReason::Stalled],
            "seed {seed}"
        );
    }
}

/// The standby is never silent, but would delay each grant and each renewal.
#[test]
fn leader_goes_on_alone_while_standby_answers_late() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);

        let from = hosts(&sim, nodes[1]);
        let to = HostSet::ALL;
        let frame = FrameType::named("append-reply").unwrap();
        // The delay grows in steps, so that no gap between two replies is long.
        for by in [ms(200), ms(400), ms(600), ms(800)] {
            sim.inject(FaultKind::DelayFrames { from, to, frame, by }, secs(100));
            sim.run_for(secs(1));
        }

        for _ in 0..8 {
            assert!(longest_pause(&mut sim, nodes[0]) < ms(50), "seed {seed}");
        }

        sim.heal();
        assert!(
            sim.run_until(secs(10), |sim| standby(sim).is_some()),
            "seed {seed}"
        );
    }
}

#[test]
fn replica_is_standby_again_when_it_loses_its_seat_after_a_stale_read() {
    let mut misled = 0;
    for seed in 0..20 {
        let (mut sim, nodes) = start_two(seed);
        let [to, from] = nodes.map(|node| hosts(&sim, node));
        // The record from before the first group names no group.
        let is_misled = |sim: &Stage| {
            let record = sim.node_of(nodes[1]).locks().witness().record();
            record.is_some_and(|record| record.group.is_none())
        };

        let end = sim.now() + secs(10);
        while !is_misled(&sim) && sim.now() < end {
            let how = WitnessFault::Stale;
            sim.inject(FaultKind::Witness { hosts: from, how }, ms(100));
            sim.run_for(ms(100));
        }

        sim.inject(FaultKind::OneWay { from, to }, secs(1));
        sim.run_for(secs(1));
        assert_eq!(standby(&sim), None, "seed {seed}");
        misled += u32::from(is_misled(&sim));

        sim.run_for(secs(10));
        assert_eq!(standby(&sim), Some(nodes[1]), "seed {seed}");
    }

    assert!(misled > 0, "no last read was stale");
}

#[test]
fn standby_repeats_its_promotion_when_answer_is_lost() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);
        let group = sim.replica(nodes[1]).group();
        sim.inject(witness_away(WitnessFault::LostAnswers), secs(5));
        sim.crash(nodes[0]);
        // The first write is given up after 10 s.
        sim.run_for(secs(15));
        assert_eq!(
            (sim.leader(), sim.replica(nodes[1]).group()),
            (Ok(nodes[1]), group),
            "seed {seed}"
        );
    }
}

#[test]
fn standby_is_promoted_when_witness_returns_after_long_outage() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);
        sim.inject(witness_away(WitnessFault::Error), secs(45));
        sim.crash(nodes[0]);
        sim.run_for(secs(47));
        assert_eq!(promotions(&sim, nodes[1]).len(), 1, "seed {seed}");
    }
}

#[test]
fn no_lock_is_lost_in_rollout_of_two_replicas() {
    for seed in SEEDS {
        for (has_surge, first) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
            let (mut sim, nodes) = start_two(seed);
            let observer = sim.join(replica().role(Role::Observer));
            let kept = hold(&mut sim, observer);

            for old in [nodes[first], nodes[1 - first]] {
                if has_surge {
                    let new = sim.join(replica());
                    assert!(sim.run_until(secs(5), |sim| sim.node_of(new).is_settled()));
                }

                leave(&mut sim, &[old]);
                let pause = longest_pause(&mut sim, observer);
                assert!(
                    pause < PAUSE_BOUND && !sim.is_running(old),
                    "seed {seed}: {pause:?}"
                );

                if !has_surge {
                    let new = sim.join(replica());
                    assert!(sim.run_until(secs(5), |sim| sim.node_of(new).is_settled()));
                }
            }

            assert_kept(&mut sim, kept, seed);
            assert!(standby(&sim).is_some(), "seed {seed}");
        }
    }
}

#[test]
fn bad_link_costs_few_pauses_and_no_lock() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);
        let grants = nodes.map(|node| hold(&mut sim, node));
        let before = sim.node_of(nodes[0]).stats().witness_writes;

        for _ in 0..120 {
            let left = hosts(&sim, nodes[0]);
            sim.inject(FaultKind::Split { left }, secs(1));
            sim.run_for(secs(5));
        }

        assert!(grants.iter().all(|&grant| sim.is_held(grant)), "seed {seed}");
        let is_emptied = |(_, event): &&(_, Event)| {
            matches!(
                event,
                Event::Cluster(ClusterEvent::VoterChanged { is_voter: false, .. })
            )
        };
        let pauses = sim.events(nodes[0]).iter().filter(is_emptied).count();
        // 200 writes only renew the mandate.
        let writes = sim.node_of(nodes[0]).stats().witness_writes - before;
        assert!(
            pauses <= 3 && writes <= 210,
            "seed {seed}: {pauses} pauses, {writes} writes"
        );
    }
}

#[test]
fn healthy_replica_keeps_its_lock_when_other_replica_keeps_crashing() {
    for seed in SEEDS {
        for position in [0, 1] {
            let (mut sim, nodes) = start_two(seed);
            let kept = hold(&mut sim, nodes[1 - position]);
            let mut crashing = nodes[position];
            for number in 0..120 {
                sim.crash(crashing);
                sim.run_for(ms(200));
                crashing = sim.join(replica());
                sim.run_for(ms(1_000 + (seed + number) * 1_237 % 8_000));
            }
            assert!(sim.is_held(kept), "seed {seed}, {position}");
        }
    }
}

/// The first promotion is often refused, because the last write of the leader lands after the read of the standby.
#[test]
fn standby_is_promoted_when_each_request_takes_5_seconds() {
    for seed in 0..20 {
        let (mut sim, nodes) = start_two(seed);
        sim.inject(witness_away(WitnessFault::Delayed), secs(100));
        sim.run_for(secs(20) + ms(seed * 370));
        sim.crash(nodes[0]);
        sim.run_for(secs(22));
        assert_eq!(promotions(&sim, nodes[1]).len(), 1, "seed {seed}");
    }
}

#[test]
fn standby_stays_named_through_outage_unless_it_recovers_first() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);
        sim.inject(witness_away(WitnessFault::Error), secs(4));
        assert!(
            !sim.run_until(secs(4), |sim| sim.leader() != Ok(nodes[0])),
            "seed {seed}"
        );
        let is_unnamed = sim.run_until(secs(10), |sim| standby(sim).is_none());
        assert!(!is_unnamed || sim.leader() == Ok(nodes[1]), "seed {seed}");
    }
}

#[test]
fn standby_is_promoted_when_leader_crashes_early_in_brief_outage() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);
        sim.inject(witness_away(WitnessFault::Error), ms(8_600));
        sim.run_for(ms(seed * 1_500));
        sim.crash(nodes[0]);
        sim.run_for(secs(10));
        assert_eq!(promotions(&sim, nodes[1]).len(), 1, "seed {seed}");
    }
}

#[test]
fn standby_of_crashed_leader_calls_failing_witness_once_a_second() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);
        sim.inject(witness_away(WitnessFault::Error), secs(60));
        sim.crash(nodes[0]);
        sim.run_for(secs(40));
        let calls = sim.node_of(nodes[1]).stats().witness_failures;
        assert!((38..=41).contains(&calls), "seed {seed}: {calls}");
    }
}

#[test]
fn next_start_needs_no_wait_when_standby_leaves_just_after_crash_of_leader() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_two(seed);
        sim.crash(nodes[0]);
        leave(&mut sim, &nodes[1..]);
        assert!(
            sim.run_until(secs(11), |sim| sim.apps().count() == 0),
            "seed {seed}"
        );
        let began = sim.now();
        let next = sim.join(replica());
        let waited = hold(&mut sim, next).at - began;
        assert!(waited < secs(5), "seed {seed}: {waited:?}");
    }
}

#[test]
fn standby_is_named_soon_after_first_start() {
    for seed in SEEDS {
        let mut sim = Stage::new(seed);
        let nodes = sim.join_all(2, replica());
        hold(&mut sim, nodes[0]);
        assert!(
            sim.run_until(secs(2), |sim| standby(sim).is_some()),
            "seed {seed}"
        );
    }
}

/// The group has two seats for a moment, but has never named a standby.
#[test]
fn three_replicas_keep_locks_in_rollout_when_witness_is_away() {
    for seed in SEEDS {
        let mut sim = start(seed, 3);
        let observer = sim.join(replica().role(Role::Observer));
        let kept = hold(&mut sim, observer);
        let old = seats(&sim);

        sim.inject(witness_away(WitnessFault::Error), secs(20));
        sim.run_for(secs(4));

        for node in old {
            leave(&mut sim, &[node]);
            assert!(
                sim.run_until(PAUSE_BOUND, |sim| !sim.is_running(node)),
                "seed {seed}"
            );
            sim.join(replica());
            sim.run_for(secs(3));
            assert_eq!(seats(&sim).len(), 3, "seed {seed}");
        }

        assert_kept(&mut sim, kept, seed);
    }
}

#[test]
fn only_leader_has_a_seat_when_max_voters_is_1() {
    let mut sim = Stage::new(1);
    sim.join_all(2, replica().max_voters(1));
    sim.run_for(MAX_TTL * 2);
    assert_eq!((seats(&sim).len(), standby(&sim)), (1, None));
}
