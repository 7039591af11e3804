//! The coordinator spreads the voters over the zones, so that a service survives the loss of any one.

mod entities;

use crate::fixtures::replicas::settings;
use crate::secs;
use quorate_checks::Stage;
use quorate_core::internal::ZoneRisk;
use quorate_core::{LockRequest, Locks, Role};
use quorate_sim::{Config, Duration, FaultKind, FrameType, HostSet, NodeIndex, WitnessFault, zone_name};

/// A number for each of three zones.
type Layout = [usize; 3];

/// Time in which a calm cluster spreads its voters, if none has failed recently.
const SPREADING: Duration = secs(10);
/// The same after any number of failures: two swaps with the longest probation.
const SLOW_SPREADING: Duration = secs(130);

/// Idle replicas in three zones.
struct Zoned {
    sim: Stage,
    config: Config,
}

impl Zoned {
    /// Starts one zone after the other, so that the first zone initially gets all the seats that it can fill.
    fn start(seed: u64, layout: Layout, config: Config) -> Self {
        let mut cluster = Self {
            sim: Stage::new(seed),
            config,
        };
        for (zone, count) in (0..).zip(layout) {
            for _ in 0..count {
                cluster.join(zone);
            }
            cluster.sim.run_for(secs(3));
        }

        cluster.sim.run_for(SPREADING);
        cluster
    }

    fn join(&mut self, zone: u8) -> NodeIndex {
        self.sim.join(self.config.clone().zone(zone_name(zone)))
    }

    /// Adds a replica whose id is in the upper half. In a large cluster, it only announces itself when asked.
    fn join_with_high_id(&mut self, zone: u8) {
        loop {
            let node = self.join(zone);
            let id = |node| self.sim.replica(node).id().node;
            let voters = self.sim.voters();
            if voters.iter().filter(|&&other| id(other) < id(node)).count() >= voters.len() / 2 {
                return;
            }
            self.leave(node);
        }
    }

    fn leave(&mut self, node: NodeIndex) {
        self.sim.with(node, |cx| cx.leave());
        assert!(self.sim.run_until(secs(15), |sim| !sim.is_running(node)));
    }

    fn members_in(&self, zone: u8) -> Vec<NodeIndex> {
        let mut members = self.sim.voters();
        members.retain(|&node| self.sim.world().process(node).config.zone == zone_name(zone));
        members
    }

    fn hosts(&self, nodes: &[NodeIndex]) -> HostSet {
        HostSet::of(nodes.iter().map(|&node| self.sim.host(node).0))
    }

    fn leader(&self) -> NodeIndex {
        self.sim.leader().unwrap()
    }

    fn voters_in(&self, zone: u8) -> Vec<NodeIndex> {
        let seats = self.sim.replica(self.leader()).seats().unwrap();
        let mut voters = self.members_in(zone);
        voters.retain(|&node| seats.contains(self.sim.replica(node).id()));
        voters
    }

    fn voters(&self) -> Layout {
        [0, 1, 2].map(|zone| self.voters_in(zone).len())
    }

    /// Returns the length of the log. Without locks, only seat changes and elections add to it.
    fn log_length(&self) -> u64 {
        self.sim.replica(self.leader()).last().index
    }

    /// Checks that every member reports this verdict.
    #[track_caller]
    fn assert_risk(&self, expected: Option<ZoneRisk>) {
        for (node, _) in self.sim.apps() {
            let status = self.sim.node_of(node).status(self.sim.now());
            assert_eq!(status.consensus.zone_risk, expected, "{node}");
            assert_eq!(status.consensus.problem, None, "{node}");
        }
    }

    /// Checks that the seats no longer change.
    #[track_caller]
    fn assert_stable(&mut self) {
        let before = self.log_length();
        self.sim.run_for(SPREADING);
        assert_eq!(self.log_length(), before, "the swapping goes on");
    }

    /// Checks that no zone holds a majority of five voters, and that it stays that way.
    #[track_caller]
    fn assert_spread(&mut self) {
        let mut voters = self.voters();
        voters.sort_unstable();
        assert_eq!(voters, [1, 2, 2]);
        self.assert_risk(None);
        self.assert_stable();
    }

    /// Replaces all replicas, one zone after the other.
    fn roll_out(&mut self) {
        for zone in [2, 1, 0] {
            for old in self.members_in(zone) {
                self.leave(old);
                self.join(zone);
                self.sim.run_for(secs(1) / 2);
            }
        }
    }
}

fn check_start_and_rollout(layout: Layout, seeds: u64) {
    for seed in 0..seeds {
        let mut cluster = Zoned::start(seed, layout, settings());
        let at_start = cluster.voters();
        cluster.assert_spread();

        cluster.roll_out();
        cluster.sim.run_for(SPREADING);
        let at_end = cluster.voters();
        println!("{layout:?}, seed {seed}: voters {at_start:?}, after a rollout {at_end:?}");
        cluster.assert_spread();
    }
}

#[test]
fn voters_spread_over_equal_zones() {
    check_start_and_rollout([4, 4, 4], 3);
}

#[test]
fn voters_spread_over_unequal_zones() {
    check_start_and_rollout([8, 2, 2], 3);
}

#[test]
fn voters_spread_over_small_zones_of_large_cluster() {
    check_start_and_rollout([56, 2, 2], 1);
}

#[test]
fn coordinator_of_large_cluster_asks_replicas_of_small_zones() {
    for seed in 0..2 {
        let mut cluster = Zoned::start(seed, [56, 0, 0], settings());
        for zone in [1, 1, 2, 2] {
            cluster.join_with_high_id(zone);
        }

        cluster.sim.run_for(SPREADING);
        cluster.assert_spread();
    }
}

#[test]
fn swapping_stops_when_majority_cannot_be_avoided() {
    for (layout, voters, risk) in [
        // Two zones can never survive the loss of each, so there is no warning.
        ([6, 6, 0], [3, 2, 0], None),
        ([8, 1, 1], [3, 1, 1], Some(ZoneRisk::ConcentratedVoters)),
    ] {
        let mut cluster = Zoned::start(1, layout, settings());
        assert_eq!(cluster.voters(), voters);
        cluster.assert_risk(risk);
        cluster.assert_stable();
    }
}

#[test]
fn free_seat_goes_to_zone_with_fewest_voters() {
    for seed in 0..8 {
        let mut cluster = Zoned::start(seed, [2, 2, 1], settings());
        // The learner in the full zone has waited longer.
        for zone in [0, 2] {
            cluster.join(zone);
            cluster.sim.run_for(secs(2));
        }

        let before = cluster.log_length();
        cluster.leave(cluster.voters_in(2)[0]);
        cluster.sim.run_for(SPREADING);
        assert_eq!(cluster.voters(), [2, 2, 1]);
        assert_eq!(cluster.log_length() - before, 2, "seed {seed}: a swap was needed");
    }
}

/// The spare learners of the other zones have waited longer, and must not get the seat even for a moment.
#[test]
fn seat_is_replaced_within_its_zone_however_it_ends() {
    #[derive(Clone, Copy, Debug)]
    enum Ending {
        Leave,
        /// The process stays, and answers, until its lease has ended.
        LeaveWithLock,
        Crash,
        Pause,
    }

    for ending in [Ending::Leave, Ending::LeaveWithLock, Ending::Crash, Ending::Pause] {
        // One of the three voters is the coordinator.
        for (seed, zone) in (0..6).zip((0..3).cycle()) {
            let mut cluster = Zoned::start(seed, [1, 1, 1], settings().max_voters(3));
            for spare_zone in [(zone + 1) % 3, zone] {
                cluster.join(spare_zone);
                cluster.sim.run_for(secs(2));
            }
            assert_eq!(cluster.voters(), [1, 1, 1]);

            let old = cluster.voters_in(zone)[0];
            let wrong = cluster.members_in((zone + 1) % 3)[1];
            match ending {
                Ending::Leave => cluster.sim.with(old, |cx| cx.leave()),
                Ending::LeaveWithLock => {
                    let id = cluster
                        .sim
                        .request_lock(old, LockRequest::new("held").ttl(secs(3)))
                        .unwrap();
                    cluster.sim.await_grant(old, id, secs(1)).unwrap();
                    cluster.sim.with(old, |cx| cx.leave());
                }
                Ending::Crash => cluster.sim.crash(old),
                Ending::Pause => cluster.sim.pause(old),
            }

            let is_misplaced = cluster
                .sim
                .run_until(SPREADING, |sim| sim.node_of(wrong).replica().is_seated());
            assert!(
                !is_misplaced,
                "{ending:?} in zone {zone}: another zone got the seat"
            );
            assert_eq!(cluster.voters(), [1, 1, 1], "{ending:?} in zone {zone}");
        }
    }
}

#[test]
fn voters_stay_spread_while_cluster_scales_down() {
    let mut cluster = Zoned::start(1, [4, 4, 4], settings());
    for (zone, kept) in [(2, 1), (1, 1), (0, 2)] {
        for node in cluster.members_in(zone).split_off(kept) {
            cluster.leave(node);
        }
    }

    cluster.sim.run_for(SPREADING);
    assert_eq!(cluster.voters(), [1, 1, 1]);
    cluster.assert_risk(None);
    cluster.assert_stable();
}

#[test]
fn zone_gets_seats_back_after_outage() {
    for zone in 0..3 {
        let mut cluster = Zoned::start(1, [4, 4, 4], settings());
        let group = cluster.sim.replica(cluster.leader()).group();
        let left = cluster.hosts(&cluster.members_in(zone));
        cluster.sim.inject(FaultKind::Split { left }, secs(20));

        cluster.sim.run_for(secs(50));
        cluster.assert_spread();
        assert_eq!(cluster.sim.replica(cluster.leader()).group(), group);
    }
}

#[test]
fn new_group_spreads_its_voters_after_takeover() {
    let mut cluster = Zoned::start(1, [8, 4, 4], settings());
    for voter in [0, 1, 2].map(|zone| cluster.voters_in(zone)).concat() {
        cluster.sim.crash(voter);
    }

    cluster.sim.run_for(cluster.config.max_ttl + 2 * SPREADING);
    cluster.assert_spread();
}

#[test]
fn standby_moves_to_other_zone() {
    let mut cluster = Zoned::start(1, [2, 1, 1], settings().max_voters(2));
    assert_eq!(cluster.voters(), [1, 1, 0]);
    cluster.assert_risk(None);
    cluster.assert_stable();

    let status = cluster.sim.node_of(cluster.leader()).status(cluster.sim.now());
    assert!(status.consensus.has_standby);
}

#[test]
fn replica_that_cannot_write_to_witness_neither_replaces_nor_blocks_standby() {
    let mut cluster = Zoned::start(1, [3, 0, 0], settings().max_voters(2));
    let newcomer = cluster.join(1);
    let fault = FaultKind::Witness {
        hosts: cluster.hosts(&[newcomer]),
        how: WitnessFault::ReadOnly,
    };
    cluster.sim.inject(fault, secs(600));
    cluster.sim.run_for(SPREADING);
    assert_eq!(cluster.voters(), [2, 0, 0]);

    let leader = cluster.leader();
    let standby = cluster.voters_in(0).into_iter().find(|&voter| voter != leader);
    cluster.sim.crash(standby.unwrap());
    cluster.sim.run_for(SPREADING * 2);
    assert_eq!(cluster.voters(), [2, 0, 0]);
}

#[test]
fn warning_stays_when_voter_in_fullest_zone_dies() {
    let config = settings().locks(Locks::cluster_size(5)).max_ttl(secs(3));
    let mut cluster = Zoned::start(1, [3, 1, 1], config);

    let leader = cluster.leader();
    let victim = cluster.voters_in(0).into_iter().find(|&voter| voter != leader);
    cluster.sim.crash(victim.unwrap());
    cluster.sim.run_for(SPREADING);

    let status = cluster.sim.node_of(leader).status(cluster.sim.now());
    assert_eq!(status.consensus.zone_risk, Some(ZoneRisk::ConcentratedVoters));
}

#[test]
fn flapping_zone_gets_no_seats_until_it_is_stable() {
    let mut cluster = Zoned::start(1, [8, 2, 2], settings());
    let leader = cluster.leader();
    let left = cluster.hosts(&cluster.members_in(1));
    let flap = |cluster: &mut Zoned| {
        let before = cluster.log_length();
        for _ in 0..10 {
            cluster.sim.inject(FaultKind::Split { left }, secs(1));
            cluster.sim.run_for(secs(6));
        }
        cluster.log_length() - before
    };

    let changes = [flap(&mut cluster), flap(&mut cluster)];
    println!("seat changes in the first and second minute: {changes:?}");
    assert_eq!(changes[1], 0);
    assert_eq!(cluster.voters(), [3, 0, 2]);
    assert_eq!(cluster.leader(), leader);

    cluster.sim.run_for(SLOW_SPREADING);
    cluster.assert_spread();
}

#[test]
fn deaf_members_neither_get_seats_nor_block_swap() {
    for seed in 0..3 {
        let mut cluster = Zoned::start(seed, [8, 0, 0], settings());
        let deaf: Vec<_> = (0..6).map(|_| cluster.join(1)).collect();
        let fault = FaultKind::DropFrames {
            from: HostSet::ALL,
            to: cluster.hosts(&deaf),
            frame: FrameType::named("append").unwrap(),
        };
        cluster.sim.inject(fault, secs(600));
        cluster.sim.run_for(secs(3));

        let before = cluster.log_length();
        cluster.join(2);
        cluster.join(2);
        cluster.sim.run_for(2 * SPREADING);
        assert_eq!(cluster.voters(), [3, 0, 2], "seed {seed}");
        assert_eq!(cluster.log_length() - before, 4, "seed {seed}");
        cluster.assert_stable();
    }
}

#[test]
fn replicas_without_zone_count_as_one_zone_and_cause_warning() {
    let mut cluster = Zoned::start(1, [0, 0, 0], settings());
    let unlabelled = cluster.sim.join_all(7, settings());
    cluster.sim.run_for(SPREADING);
    cluster.assert_risk(None);

    for zone in [0, 0, 1, 1, 2] {
        cluster.join(zone);
    }
    cluster.sim.run_for(SPREADING);
    assert_eq!(cluster.voters().iter().sum::<usize>(), 3);
    cluster.assert_risk(Some(ZoneRisk::MissingZones));
    cluster.assert_stable();

    // An observer never votes, so it needs no zone.
    cluster.sim.join(settings().role(Role::Observer));

    // Its only seed is about to leave, so let it meet the others first.
    cluster.sim.run_for(secs(1));
    for node in unlabelled {
        cluster.leave(node);
    }
    cluster.sim.run_for(SPREADING);
    cluster.assert_spread();
}

#[test]
fn fixed_voters_only_get_warning() {
    let config = settings().locks(Locks::cluster_size(3)).max_ttl(secs(3));
    Zoned::start(1, [1, 1, 1], config.clone()).assert_risk(None);

    let mut cluster = Zoned::start(1, [2, 1, 0], config.clone());
    cluster.assert_risk(None);
    cluster.sim.join(config.role(Role::Observer).zone(zone_name(2)));
    cluster.sim.run_for(SPREADING);
    cluster.assert_risk(Some(ZoneRisk::ConcentratedVoters));
    assert_eq!(cluster.voters(), [2, 1, 0]);
}
