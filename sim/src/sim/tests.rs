use super::*;
use crate::fault::{Corruption, Delay, Difference, DnsFault, FaultKind, HostSet};
use crate::observe::Fate;
use crate::observe::{Datagram, Provenance};
use crate::schedule::Schedule;
use crate::world::home_of;
use quorate_core::ClusterEvent;
use quorate_core::{LeaveReason, Target};

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Counts datagrams by their fates.
#[derive(Debug, Default)]
struct FateCounter {
    fates: BTreeMap<(&'static str, Option<Host>), u64>,
    latest: Duration,
    arrived: BTreeMap<&'static str, u64>,
    duplicates: u64,
    paused: u64,
    latest_wake: Duration,
    settled_after_end: u64,
}

fn provenance(datagram: &Datagram) -> &'static str {
    match datagram.provenance {
        Provenance::Original => "original",
        Provenance::Duplicate => "duplicate",
        Provenance::Altered => "altered",
        Provenance::Replayed => "replayed",
        Provenance::Foreign => "foreign",
    }
}

impl Observer for FateCounter {
    fn name(&self) -> &'static str {
        "tap"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Sent { datagram, fate } => {
                let name = match fate {
                    Fate::Arrives(at) => {
                        self.latest = self.latest.max(at.saturating_since(world.now()));
                        "arrives"
                    }
                    Fate::Waits => "waits",
                    Fate::Lost => "lost",
                    Fate::Cut => "cut",
                    Fate::TooLong => "too long",
                };
                let host = datagram.sender.map(|sender| world.process(sender).host);
                *self.fates.entry((name, host)).or_default() += 1;
            }
            SimEvent::Arrived {
                datagram,
                received_before,
                ..
            } => {
                *self.arrived.entry(provenance(datagram)).or_default() += 1;
                self.duplicates += u64::from(received_before);
            }
            SimEvent::Paused { .. } => self.paused += 1,
            SimEvent::Settled { node } => {
                let has_ended = world.process(node).ended.is_some_and(|at| at < world.now());
                self.settled_after_end += u64::from(has_ended);
            }
            SimEvent::Woke { late, .. } => self.latest_wake = self.latest_wake.max(late),
            _ => {}
        }
        Ok(())
    }
}

/// Returns a simulation with four members that know each other, and a tap that has seen nothing yet.
fn converged_cluster() -> Sim {
    let mut schedule = Schedule::calm(7, 4);
    schedule.cluster_size = 4;
    let mut sim = Sim::builder().schedule(schedule).build();
    assert!(sim.run_until(secs(10), has_converged));
    sim.observers.push(Box::new(FateCounter::default()));
    sim
}

fn has_converged(sim: &Sim) -> bool {
    let members: Vec<_> = sim.apps().map(|(index, _)| index).collect();
    let knows = |&index: &NodeIndex| sim.node_of(index).members().count() + 1 == members.len();
    members.len() == sim.network.members && members.iter().all(knows)
}

fn counter(sim: &Sim) -> &FateCounter {
    sim.observer().expect("there is a tap")
}

fn fate(sim: &Sim, name: &'static str, host: usize) -> u64 {
    let fates = &counter(sim).fates;
    fates.get(&(name, Some(Host(host)))).copied().unwrap_or_default()
}

/// Runs a fault, and returns the simulation shortly before the fault ends.
fn run_fault(kind: FaultKind, duration: Duration) -> Sim {
    let mut sim = converged_cluster();
    sim.inject(kind, duration + Duration::from_millis(1));
    sim.run_for(duration);
    sim
}

fn expect_recovery(sim: &mut Sim) {
    assert!(sim.run_until(secs(90), has_converged), "{:?}", sim.world);
}

const ALL: HostSet = HostSet::ALL;

#[test]
fn loss_affects_only_named_links() {
    let (from, to) = (HostSet::of([1]), HostSet::of([0, 2, 3]));
    let mut sim = run_fault(
        FaultKind::Loss {
            from,
            to,
            permille: 1000,
        },
        secs(20),
    );
    assert!(fate(&sim, "lost", 1) > 20 && fate(&sim, "arrives", 1) == 0);
    assert!(
        (0..4)
            .filter(|&host| host != 1)
            .all(|host| fate(&sim, "lost", host) == 0)
    );
    assert!(!has_converged(&sim));
    expect_recovery(&mut sim);
}

#[test]
fn burst_loss_drops_its_share() {
    let kind = FaultKind::BurstLoss {
        from: ALL,
        to: ALL,
        permille: 300,
        burst: 10,
    };

    let sim = run_fault(kind, secs(600));
    let sum = |name| (0..4).map(|host| fate(&sim, name, host)).sum::<u64>();
    let permille = sum("lost") * 1_000 / (sum("lost") + sum("arrives"));
    assert!((200..400).contains(&permille), "{permille}");
}

#[test]
fn duplicated_delayed_and_reordered_datagrams_arrive() {
    let ms = Duration::from_millis;
    let from = ALL;
    let to = ALL;
    let sim = run_fault(
        FaultKind::Duplicate {
            from,
            to,
            permille: 1000,
        },
        secs(10),
    );
    assert!(counter(&sim).arrived["duplicate"] > 50 && counter(&sim).duplicates > 50);

    let delay = Delay::Constant(ms(40));
    let sim = run_fault(FaultKind::Delay { from, to, delay }, secs(10));
    assert_eq!(counter(&sim).latest, ms(40));

    let by = ms(300);
    let sim = run_fault(
        FaultKind::Reorder {
            from,
            to,
            permille: 200,
            by,
        },
        secs(30),
    );
    assert!(counter(&sim).latest > ms(200) && counter(&sim).latest <= ms(301));
    assert!(has_converged(&sim));
}

#[test]
fn corrupted_datagrams_are_altered_and_rejected() {
    for how in [
        Corruption::Flip,
        Corruption::Truncate,
        Corruption::Extend,
        Corruption::Garbage,
    ] {
        let kind = FaultKind::Corrupt {
            from: ALL,
            to: ALL,
            permille: 1000,
            how,
        };
        let mut sim = run_fault(kind, secs(10));
        assert!(!has_converged(&sim), "{how:?}");
        // Some datagrams were sent before the fault.
        let unaltered = counter(&sim).arrived.get("original").copied().unwrap_or_default();
        assert!(
            counter(&sim).arrived["altered"] > 50 && unaltered < 10,
            "{how:?}: {unaltered}"
        );
        expect_recovery(&mut sim);
    }
}

#[test]
fn partitions_cut_only_their_links() {
    let lists = |sim: &Sim, host: usize| {
        let mut hosts: Vec<_> = sim
            .node_of(sim.world.process_at_home(Host(host)).unwrap())
            .members()
            .map(|member| sim.world.process(sim.world.find(member.id).unwrap()).host.0)
            .collect();
        hosts.sort_unstable();
        hosts
    };

    let left = HostSet::of([0, 1]);
    let mut sim = run_fault(FaultKind::Split { left }, secs(20));
    assert_eq!(
        (0..4).map(|host| lists(&sim, host)).collect::<Vec<_>>(),
        [[1], [0], [3], [2]]
    );
    expect_recovery(&mut sim);

    let sim = run_fault(FaultKind::Bridge { left, over: Host(1) }, secs(20));
    assert!(fate(&sim, "cut", 1) == 0 && fate(&sim, "cut", 0) > 0 && fate(&sim, "cut", 2) > 0);

    let sim = run_fault(FaultKind::Ring, secs(20));
    // In a ring of four, each host has no link to the opposite one. The others still vouch for it.
    assert!((0..4).all(|host| fate(&sim, "cut", host) > 0 && fate(&sim, "arrives", host) > 0));

    let from = HostSet::of([2]);
    let to = HostSet::of([0, 1, 3]);
    let sim = run_fault(FaultKind::OneWay { from, to }, secs(20));
    assert!(fate(&sim, "arrives", 2) == 0 && fate(&sim, "arrives", 0) > 0 && fate(&sim, "cut", 0) == 0);
}

#[test]
fn clogged_datagrams_arrive_late_too_long_ones_never() {
    let from = HostSet::of([0]);
    let mut sim = run_fault(FaultKind::Clog { from, to: ALL }, secs(2));
    let waited = fate(&sim, "waits", 0);
    assert!(waited > 5 && fate(&sim, "arrives", 0) == 0);

    let before: u64 = counter(&sim).arrived.values().sum();
    sim.run_for(Duration::from_millis(1));
    assert!(counter(&sim).arrived.values().sum::<u64>() >= before + waited);

    let mut sim = converged_cluster();
    sim.inject(
        FaultKind::Mtu {
            from: ALL,
            to: ALL,
            bytes: 600,
        },
        secs(5),
    );
    let sender = sim.world.process_at_home(Host(0)).unwrap();
    sim.with(sender, |cx| cx.send(Target::Others, vec![7; 5_000], None))
        .unwrap();
    sim.run_for(secs(4));
    assert!(fate(&sim, "too long", 0) > 0 && has_converged(&sim));
}

#[test]
fn recorded_datagrams_are_replayed() {
    let mut sim = converged_cluster();
    sim.capture(500);
    sim.run_for(secs(5));
    let (count, elsewhere, spoofed) = (50, false, true);
    sim.inject(
        FaultKind::Replay {
            count,
            elsewhere,
            spoofed,
        },
        secs(5),
    );
    sim.run_for(secs(6));
    assert_eq!(counter(&sim).arrived["replayed"], 50);
    assert!(counter(&sim).duplicates >= 50);
}

#[test]
fn stopped_processes_are_replaced_on_same_host() {
    let host = Host(2);
    for (kind, reason) in [
        (FaultKind::Crash { host }, LeaveReason::Failed),
        (FaultKind::Leave { host }, LeaveReason::Left),
    ] {
        let mut sim = converged_cluster();
        let old = sim.world.process_at_home(host).unwrap();
        sim.inject(kind, secs(8));
        sim.run_for(secs(7));
        assert!(sim.world.process_at_home(host).is_none() && !sim.is_running(old));

        let other = sim.world.process_at_home(Host(0)).unwrap();
        let reported = sim.events(other).iter().any(|(_, event)| {
            matches!(event, Event::Cluster(ClusterEvent::MemberLeft { member, reason: left_reason, .. }) if member.id == sim.id(old) && *left_reason == reason)
        });
        assert!(reported, "{kind:?}");
        sim.run_for(secs(2));
        let new = sim.world.process_at_home(host).unwrap();
        assert!(new != old && sim.addr(new) == home_of(host) && sim.id(new) != sim.id(old));
        expect_recovery(&mut sim);
    }
}

#[test]
fn blackout_ends_all_processes_and_resets_wall_clocks() {
    let wall_back = secs(3600);
    let mut sim = run_fault(FaultKind::Blackout { wall_back }, secs(3));
    assert!(sim.apps().count() == 0);
    sim.run_for(secs(1));
    assert!(sim.apps().count() == 4);
    assert!(
        sim.world
            .hosts
            .iter()
            .all(|host_state| wall_error(host_state) == -3_600_000_000)
    );
    expect_recovery(&mut sim);
}

#[test]
fn member_count_is_unchanged_after_update_or_crowd() {
    let mut sim = run_fault(FaultKind::RollingUpdate, secs(40));
    sim.run_for(secs(1));
    assert_eq!(sim.node_count(), 8);
    expect_recovery(&mut sim);
    let mut sim = converged_cluster();
    sim.inject(FaultKind::Crowd { count: 1 }, secs(10));
    sim.run_for(secs(9));
    assert_eq!(sim.apps().count(), 5);
    expect_recovery(&mut sim);
    assert_eq!((sim.node_count(), sim.apps().count()), (5, 4));
}

#[test]
fn strangers_never_join() {
    use Difference::{ClusterSize, Insecure, Key, MaxTtl, Name};
    for differs in [ClusterSize, MaxTtl, Name, Key, Insecure] {
        let mut sim = run_fault(FaultKind::Stranger { differs }, secs(10));
        assert!(has_converged(&sim) && sim.node_count() == 5, "{differs:?}");
        let quarantined = sim.events(NodeIndex(0)).iter();
        let quarantined = quarantined
            .filter(|(_, event)| matches!(event, Event::Cluster(ClusterEvent::Quarantined { .. })));
        let expected = usize::from(matches!(differs, ClusterSize | MaxTtl));
        assert_eq!(quarantined.count(), expected, "{differs:?}");
        sim.run_for(secs(1));
        assert!(!sim.is_running(NodeIndex(4)));
    }
}

#[test]
fn restarted_processes_have_rotated_keys() {
    let mut sim = converged_cluster();
    let old = sim.node_of(NodeIndex(0)).status(sim.now()).key_usage[0].key;
    sim.inject(FaultKind::Rotate, secs(120));
    sim.run_for(secs(130));
    assert!(has_converged(&sim));
    sim.inject(FaultKind::Crash { host: Host(1) }, secs(1));
    sim.run_for(secs(10));
    assert!(has_converged(&sim));
    for index in sim.apps().map(|(index, _)| index) {
        let usage = sim.node_of(index).status(sim.now()).key_usage;
        assert!(usage.len() == 1 && usage[0].key != old);
    }
}

#[test]
fn paused_slow_and_unread_processes_lag() {
    let host = Host(1);
    let mut sim = run_fault(FaultKind::Pause { host }, secs(2));
    assert_eq!((counter(&sim).paused, fate(&sim, "arrives", 1)), (1, 0));
    sim.run_for(secs(1));
    assert!(fate(&sim, "arrives", 1) > 0 && has_converged(&sim));
    assert!(counter(&sim).latest_wake > secs(1));

    let each = Duration::from_millis(100);
    let sim = run_fault(FaultKind::Slow { host, each }, secs(10));
    assert!(counter(&sim).latest_wake > Duration::from_millis(10));
    let mut sim = converged_cluster();
    let [a, b] = [Host(0), host].map(|host| sim.world.process_at_home(host).unwrap());
    let to = Target::Node(sim.id(b));
    sim.inject(FaultKind::Unread { host }, secs(3));
    sim.with(a, |cx| cx.send(to, "hello", None)).unwrap();
    sim.run_for(secs(2));
    assert!(sim.messages(b).is_empty());
    sim.run_for(secs(2));
    assert_eq!(sim.messages(b).len(), 1);
}

#[test]
fn clocks_are_right_after_clock_faults() {
    let host = Host(3);
    let clock_error = |sim: &Sim| sim.world.clock(host).as_nanos() as i128 - sim.now().as_nanos() as i128;
    let mut sim = run_fault(FaultKind::Drift { host, ppm: -20_000 }, secs(10));
    assert_eq!(clock_error(&sim) / 1_000_000, -200);
    sim.run_for(secs(10));
    assert_eq!(
        clock_error(&sim) / 1_000_000,
        -200,
        "the clock has the right rate again, and stays behind"
    );

    let sim = run_fault(FaultKind::Jump { host, by: secs(5) }, secs(1));
    assert_eq!(clock_error(&sim), 5_000_000_000);

    let mut sim = run_fault(FaultKind::Freeze { host }, secs(10));
    assert_eq!(clock_error(&sim), -10_000_000_000);
    expect_recovery(&mut sim);

    let mut sim = run_fault(FaultKind::Wall { host, by_ms: -7 }, secs(1));
    assert_eq!((clock_error(&sim), wall_error(&sim.world.hosts[3])), (0, -7_000));
    sim.run_for(secs(1));
    assert_eq!(wall_error(&sim.world.hosts[3]), 0);
}

#[test]
fn members_follow_changed_addresses() {
    let mut sim = converged_cluster();
    let moved = sim.world.process_at_home(Host(1)).unwrap();
    sim.inject(FaultKind::Rebind { host: Host(1) }, secs(1));
    assert_ne!(sim.addr(moved), home_of(Host(1)));
    sim.run_for(secs(20));
    assert!(has_converged(&sim));
}

#[test]
fn new_members_wait_while_names_fail() {
    let mut sim = Sim::builder().schedule(Schedule::calm(3, 3)).build();
    let how = DnsFault::Error;
    sim.inject(FaultKind::Dns { how }, secs(20));
    sim.run_for(secs(19));
    assert!(
        sim.apps()
            .all(|(index, _)| sim.node_of(index).members().count() == 0)
    );
    expect_recovery(&mut sim);
}

#[test]
fn process_that_has_left_is_not_checked_again() {
    let mut sim = Sim::builder().schedule(Schedule::calm(3, 3)).build();
    sim.observers.push(Box::new(FateCounter::default()));
    let how = DnsFault::Timeout;
    sim.inject(FaultKind::Dns { how }, secs(20));
    sim.run_for(secs(2));
    let leaver = NodeIndex(0);
    sim.request_leave(leaver);
    assert!(sim.run_until(secs(5), |sim| !sim.is_running(leaver)));
    sim.run_for(secs(10));
    assert_eq!(counter(&sim).settled_after_end, 0, "after a late answer of DNS");
    sim.set_reading(leaver, true);
    assert_eq!(counter(&sim).settled_after_end, 0, "after a call of the test");
}

#[test]
fn heal_ends_current_and_future_faults() {
    let mut schedule = Schedule {
        chaos: secs(1_500),
        ..Schedule::calm(5, 4)
    };
    let host = Host(0);
    for (at, kind) in [
        (5, FaultKind::Pause { host }),
        (6, FaultKind::Ring),
        (500, FaultKind::Crash { host }),
    ] {
        let duration = secs(1_000);
        schedule
            .faults
            .push(crate::fault::Fault::new(secs(at), duration, kind));
    }
    let mut sim = Sim::builder().schedule(schedule).build();
    sim.run_for(secs(10));
    assert!(sim.world.healed().is_none());

    sim.heal();
    assert_eq!(sim.world.healed(), Some(sim.now()));
    expect_recovery(&mut sim);
    sim.run_for(secs(600));
    assert!(has_converged(&sim) && sim.faults().len() == 2);
}

#[test]
#[should_panic(expected = "seed 0x2a: app: enough")]
fn violation_panics_with_seed() {
    let mut sim = Sim::new(42);
    let node = sim.start(crate::config());
    sim.with(node, |cx| cx.fail("enough"));
}

#[test]
fn collected_violation_stops_run() {
    let mut sim = Sim::builder().hosts(2).collect_violations().build();
    sim.run_for(secs(1));
    sim.with(NodeIndex(0), |cx| cx.fail("enough"));
    let handled = sim.handled();
    sim.run_for(secs(10));
    assert_eq!((sim.handled(), sim.violations().len()), (handled, 1));
    assert_eq!(sim.violations()[0].to_string(), "app: enough (at 1.000 s)");
}

#[test]
fn crashed_host_starts_when_fault_ends() {
    let mut schedule = Schedule {
        chaos: secs(5),
        ..Schedule::calm(6, 3)
    };
    let (at, duration, kind) = (Duration::ZERO, secs(5), FaultKind::Crash { host: Host(1) });
    schedule.faults.push(crate::fault::Fault::new(at, duration, kind));
    let mut sim = Sim::builder().schedule(schedule).build();
    sim.run_for(secs(4));
    assert_eq!(sim.apps().count(), 2);
    expect_recovery(&mut sim);
    assert_eq!(sim.node_count(), 3);
}

/// Returns the error of a host's wall clock, in microseconds.
fn wall_error(host_state: &crate::world::HostState) -> i64 {
    let read = |clock: crate::clock::Clock| clock.wall(Instant::ZERO).as_unix_micros().cast_signed();
    read(host_state.clock) - read(crate::clock::Clock::default())
}

/// Returns three voters with these faults, after ten seconds.
fn after_faults(faults: &str) -> Sim {
    let schedule: Schedule = format!("cluster_size 3\n{faults}").parse().unwrap();
    let mut sim = Sim::builder().schedule(schedule).build();
    sim.run_for(Duration::from_secs(10));
    sim
}

fn leader_of(sim: &Sim) -> Option<NodeIndex> {
    let mut nodes = sim.apps().map(|(index, _)| index);
    nodes.find(|&index| sim.node_of(index).replica().leadership().is_some())
}

#[test]
fn aimed_fault_strikes_the_sender_or_the_recipient_of_its_frame() {
    let leader = leader_of(&after_faults("")).unwrap();
    assert!(!after_faults("5s +20s crash host=0 on=append").is_running(leader));
    let sim = after_faults("5s +20s crash host=1 on=append");
    assert!(sim.is_running(leader) && sim.apps().count() == 2);
    assert_eq!(after_faults("5s +20s crash host=0 on=vote").apps().count(), 3);
}

#[test]
fn other_frames_arrive_when_one_type_is_dropped() {
    let sim = after_faults("5s +20s drop-frames frame=append");
    assert!(
        sim.apps()
            .all(|(index, _)| sim.node_of(index).status(sim.now()).members_alive == 2)
    );
    assert!(
        sim.apps()
            .all(|(index, _)| sim.node_of(index).replica().term() > 1)
    );
}

#[test]
fn group_begins_later_when_its_votes_are_delayed() {
    assert_eq!(
        leader_of(&after_faults("0s +20s delay-frames frame=bootstrap-vote by=15s")),
        None
    );
}

#[test]
fn crowd_joins_and_leaves() {
    let members = |faults| after_faults(faults).node_of(NodeIndex(0)).members().count();
    assert_eq!(
        (members("2s +20s crowd count=5"), members("2s +4s crowd count=5")),
        (7, 2)
    );
}
