//! Groups: bootstrap, opening, elections, seats, and the loss of a quorum.

mod restarts;

use crate::{ms, named, secs};
use quorate_checks::{Stage, checked};
use quorate_core::internal::{ConsensusStatus, GroupId};
use quorate_core::{
    AbandonReason, BootstrapRefusal, ConsensusProblem, CoordinatorLostReason, LockError, LockRequest, Locks,
};
use quorate_sim::{ClusterEvent, Config, Duration, Event, FaultKind, NodeIndex, Role, Sim, config};
use std::collections::BTreeSet;

/// The grace of a new group: the longest lease, extended by the allowed drift.
const GRACE: Duration = Duration::from_millis(31_500);

fn voter(size: u8) -> Config {
    config().locks(crate::locks_of(size))
}

/// Returns the config of a voter whose seeds list the first `size` hosts, so that a quorum can start a group.
fn listed_voter(size: u8) -> Config {
    (1..=size).fold(voter(size), |config, host| config.seed(format!("10.0.0.{host}")))
}

/// Starts `count` voters.
fn start(seed: u64, count: u8, voter: Config) -> Stage {
    let mut stage = Stage::new(seed);
    stage.join_all(count.into(), voter);
    stage
}

/// Returns a cluster with an open group.
fn open(seed: u64, size: u8) -> Stage {
    let mut stage = start(seed, size, voter(size));
    assert!(
        stage.run_until(GRACE + secs(10), is_open),
        "seed {seed}: no group"
    );
    stage
}

fn has_leader(stage: &Stage) -> bool {
    stage.leader_of(&stage.voters()).is_some()
}

fn is_open(stage: &Stage) -> bool {
    are_open(stage, &stage.voters())
}

fn are_open(stage: &Stage, voters: &[NodeIndex]) -> bool {
    let open = |&node: &NodeIndex| stage.decisions(node).is_ok_and(|decisions| decisions.is_open);
    stage.leader_of(voters).is_some() && voters.iter().all(open)
}

fn is_seated(stage: &Stage) -> bool {
    let seated = |&node: &NodeIndex| stage.replica(node).is_seated();
    has_leader(stage) && stage.voters().iter().all(seated)
}

fn current_group(stage: &Stage) -> GroupId {
    let group = stage.replica(stage.voters()[0]).group();
    group.expect("the replica has a group")
}

/// Returns all voters but one.
fn others(stage: &Stage, node: NodeIndex) -> Vec<NodeIndex> {
    let mut others = stage.voters();
    others.retain(|&other| other != node);
    others
}

/// Makes a process leave, and returns how long that takes.
fn leave(stage: &mut Stage, node: NodeIndex) -> Duration {
    let begin = stage.now();
    stage.with(node, |cx| cx.leave());
    let has_left = stage.run_until(secs(20), |stage| !stage.is_running(node));
    assert!(has_left, "the node has left");
    stage.now().saturating_since(begin)
}

fn status(stage: &Stage, node: NodeIndex) -> ConsensusStatus {
    stage.node_of(node).status(stage.now()).consensus
}

/// Takes a lock that no other node uses, releases it, and returns its token.
fn token(stage: &mut Stage) -> u64 {
    let voters = stage.voters();
    lock(stage, voters[voters.len() - 1]).expect("the lock is granted")
}

fn lock(stage: &mut Stage, holder: NodeIndex) -> Result<u64, LockError> {
    let request = LockRequest::new(format!("at {:?}", stage.now()));
    let id = stage.with(holder, |cx| cx.lock(request))?;
    let outcome = stage.await_value("an outcome", secs(10), |stage| stage.outcome(holder, id));
    let grant = outcome.expect("every request has an outcome")?;
    stage.with(holder, |cx| cx.unlock(id))?;
    Ok(grant.token)
}

/// A new group opens at the end of the grace. It does not wait for the next heartbeat.
#[test]
fn group_opens_when_grace_ends() {
    for seed in 0..30 {
        let mut cluster = start(seed, 3, voter(3));
        assert!(cluster.run_until(secs(2), is_seated), "seed {seed}");
        let seated_at = cluster.now();
        assert!(cluster.run_until(GRACE + secs(2), is_open), "seed {seed}");
        let waited = cluster.now().saturating_since(seated_at);
        // This is less than the interval between two heartbeats.
        assert!(waited.abs_diff(GRACE) <= ms(40), "seed {seed}: {waited:?}");
    }
}

/// All processes are paused at once, as on a suspended machine. A voter that has stored the first entry of the group
/// may not have learned yet that the entry is committed. It must not abandon the group for that.
#[test]
fn pause_during_bootstrap_costs_no_group() {
    for seed in 0..10 {
        let local = || start(seed, 3, voter(3).fast_timings());

        // Find the moment of the bootstrap in an undisturbed run, to pause the same seed around it.
        let mut observed = local();
        let begin = observed.now();
        let has_group = |cluster: &Stage| {
            let mut voters = cluster.voters().into_iter();
            voters.any(|node| cluster.replica(node).group().is_some())
        };
        while !has_group(&observed) {
            observed.run_for(ms(1));
        }
        let bootstrap_time = observed.now() - begin;

        for early in 0..8 {
            for pause in [350, 450, 550] {
                let mut cluster = local();
                cluster.run_for(bootstrap_time + ms(4) - ms(early));

                for node in cluster.voters() {
                    cluster.pause(node);
                }
                cluster.run_for(ms(pause));
                for node in cluster.voters() {
                    cluster.resume(node);
                }

                cluster.run_for(secs(5));
                let abandons = |&node: &NodeIndex| cluster.node_of(node).stats().lock_state_abandoned > 0;
                assert!(
                    is_seated(&cluster) && !cluster.voters().iter().any(abandons),
                    "seed {seed}, {early} ms, {pause} ms"
                );
            }
        }
    }
}

#[test]
fn group_waits_for_grace_when_voter_is_missing() {
    for size in 3..=5 {
        let mut cluster = start(u64::from(size), size - 1, listed_voter(size));
        let leader = |stage: &Stage| stage.leaders().next().filter(|_| has_leader(stage));
        let in_grace = |stage: &Stage| {
            leader(stage).is_some_and(|node| status(stage, node).problem == Some(ConsensusProblem::Grace))
        };
        assert!(cluster.run_until(secs(10), in_grace));
        let begin = cluster.now();
        let leader = leader(&cluster).unwrap();
        assert_eq!(lock(&mut cluster, leader), Err(LockError::NotOpen));
        assert!(cluster.run_until(secs(60), is_open));
        let waited = cluster.now().saturating_since(begin);
        assert!((GRACE - ms(200)..GRACE + ms(200)).contains(&waited), "{waited:?}");
    }
}

#[test]
fn too_few_voters_bootstrap_no_group() {
    let mut cluster = start(1, 2, voter(5));
    cluster.run_for(secs(60));
    for node in cluster.voters() {
        let status = status(&cluster, node);
        assert_eq!(status.group, None);
        assert_eq!(status.problem, Some(ConsensusProblem::too_few_voters(2, 3)));
    }
}

#[test]
fn crashed_leader_and_its_seat_are_replaced() {
    for seed in 0..10 {
        let mut cluster = open(seed, 3);
        let group = current_group(&cluster);
        let before = token(&mut cluster);
        let leader = cluster.leader().unwrap();
        cluster.crash(leader);
        assert!(cluster.run_until(secs(3), has_leader), "seed {seed}");
        let between = token(&mut cluster);
        cluster.join(voter(3));
        assert!(cluster.run_until(secs(20), is_seated), "seed {seed}");
        assert_eq!(current_group(&cluster), group);
        assert!(before < between && between < token(&mut cluster));
    }
}

#[test]
fn new_voter_joins_existing_group() {
    let mut cluster = open(3, 3);
    let group = current_group(&cluster);
    let mut bootstrap_count = 0;
    for _ in 0..10 {
        let old = cluster.voters()[1];
        cluster.crash(old);
        let new = cluster.join_at(old, voter(3));
        cluster.run_for(secs(3));
        bootstrap_count += cluster.node_of(new).stats().bootstraps;
        assert!(cluster.run_until(secs(20), is_seated));
    }
    assert_eq!((current_group(&cluster), bootstrap_count), (group, 0));
}

#[test]
fn new_group_begins_after_loss_of_quorum() {
    for (seed, elsewhere) in [
        (0, false),
        (1, false),
        (2, false),
        (0, true),
        (1, true),
        (2, true),
    ] {
        let mut cluster = open(seed, 3);

        let group = current_group(&cluster);
        let before = token(&mut cluster);
        let b = cluster.voters()[1];
        let c = cluster.voters()[2];
        cluster.crash(b);
        cluster.crash(c);
        cluster.run_for(secs(1));

        if elsewhere {
            cluster.join_all(2, voter(3));
        } else {
            cluster.join_at(b, voter(3));
            cluster.join_at(c, voter(3));
        }

        assert!(cluster.run_until(secs(80), is_open), "seed {seed}");
        assert_ne!(current_group(&cluster), group);
        assert!(before < token(&mut cluster), "tokens rise across groups");
        let mut events = cluster.events(cluster.voters()[0]).iter();
        assert!(
            events.any(|(_, event)| matches!(event, Event::Cluster(ClusterEvent::LockStateAbandoned { .. })))
        );
    }
}

/// Removes three of five voters and adds one. Returns how long it then takes until a new group is open.
///
/// The two survivors keep their sessions, so no handshake or failure tells either of them about the other. The new group
/// needs both.
fn time_to_replace_lost_group(seed: u64, remove: fn(&mut Stage, NodeIndex)) -> Duration {
    let mut cluster = start(seed, 5, listed_voter(5));
    assert!(cluster.run_until(GRACE + secs(10), is_open));
    let lost_group = current_group(&cluster);
    let token_before = token(&mut cluster);

    let voters = cluster.voters();
    for &node in &voters[2..] {
        remove(&mut cluster, node);
    }
    let lost_at = cluster.now();
    cluster.join_at(voters[2], listed_voter(5));

    let is_replaced = |stage: &Stage| is_open(stage) && current_group(stage) != lost_group;
    assert!(
        cluster.run_until(secs(120), is_replaced),
        "seed {seed}: no new group"
    );
    let waited = cluster.now() - lost_at;

    assert!(token_before < token(&mut cluster), "seed {seed}");
    for &survivor in &voters[..2] {
        assert_eq!(cluster.departures(survivor).len(), 3, "seed {seed}");
    }
    waited
}

#[test]
fn lost_group_is_replaced_in_time_while_its_survivors_keep_their_sessions() {
    // The survivors wait for two heartbeat timeouts before they abandon their group, and the bootstrap waits for the
    // two missing voters. The rest of the bound is for the election.
    let tuning = config().tuning;
    let bound = tuning.heartbeat_timeout * 2 + tuning.bootstrap_wait + GRACE + secs(3);

    for seed in 0..4 {
        let waited = time_to_replace_lost_group(seed, |stage, node| {
            leave(stage, node);
        });
        assert!(waited < bound, "seed {seed}, after departures: {waited:?}");

        // Silent voters may only be partitioned, so they get `max_ttl` to return.
        let waited = time_to_replace_lost_group(seed, |stage, node| stage.crash(node));
        assert!(
            waited < config().max_ttl + bound,
            "seed {seed}, after crashes: {waited:?}"
        );
    }
}

/// Sessions outlast a partition in which all voters declare each other failed. The voters still don't wait for
/// the `heal_interval` to find each other again.
#[test]
fn lost_group_reunites_at_once_when_its_members_still_have_sessions() {
    for seed in 0..5 {
        let mut cluster = open(seed, 3);
        let group = current_group(&cluster);

        cluster.isolate_all();
        cluster.run_for(config().max_ttl + secs(2 + 2 * seed));
        for node in cluster.voters() {
            assert_eq!(cluster.node_of(node).members().count(), 0, "seed {seed}");
        }

        cluster.heal();
        let healed_at = cluster.now();
        let is_reunited = |stage: &Stage| stage.is_whole() && is_open(stage);
        assert!(cluster.run_until(secs(60), is_reunited), "seed {seed}");
        token(&mut cluster);

        let waited = cluster.now() - healed_at;
        assert!(waited < secs(2), "seed {seed}: {waited:?}");
        assert_eq!(current_group(&cluster), group, "seed {seed}");
    }
}

#[test]
fn cluster_recovers_from_many_restarts() {
    for seed in 0..3 {
        let mut cluster = open(seed, 5);
        let mut before = token(&mut cluster);

        for round in 0..15_usize {
            cluster.run_for(ms(700 + 97 * seed * (round as u64 % 5)));
            for i in 0..2 {
                let node = cluster.voters()[(round + i) % 5];
                cluster.crash(node);
                cluster.join_at(node, voter(5));
            }
        }

        assert!(cluster.run_until(secs(150), is_open), "seed {seed}");
        let after = token(&mut cluster);
        assert!(before < after);
        before = after;

        assert!(cluster.run_until(secs(30), is_seated), "seed {seed}");
        assert!(before < token(&mut cluster));
    }
}

#[test]
fn paused_leader_returns_as_follower() {
    let mut cluster = open(2, 3);
    let group = current_group(&cluster);
    let paused = cluster.leader().unwrap();
    let term = cluster.replica(paused).term();
    cluster.pause(paused);
    cluster.run_for(secs(5));
    cluster.resume(paused);
    assert!(cluster.run_until(secs(5), is_open));
    let leader = cluster.leader().unwrap();
    assert_ne!(leader, paused);
    assert_eq!(current_group(&cluster), group);
    assert!(cluster.replica(leader).term() > term);
}

#[test]
fn returning_voter_does_not_change_term() {
    let mut cluster = open(5, 3);
    let leader = cluster.leader().unwrap();
    let [cut_off, _] = cluster.followers().unwrap();
    let others = others(&cluster, cut_off);

    cluster.partition(&[cut_off], &others);
    // The seat is not kept for the voter this long, so it returns without one.
    cluster.run_for(secs(20));

    let term = cluster.replica(leader).term();
    assert_eq!(
        cluster.replica(cut_off).term(),
        term,
        "a pre-vote does not raise the term"
    );

    cluster.heal();
    assert!(cluster.run_until(secs(60), is_seated));
    assert_eq!(
        (cluster.leader(), cluster.replica(leader).term()),
        (Ok(leader), term)
    );
}

/// Returns the reasons for which a node has lost its leader.
fn leader_losses(stage: &Stage, node: NodeIndex) -> Vec<CoordinatorLostReason> {
    let events = stage.events(node).iter();
    let reasons = events.filter_map(|(_, event)| match event {
        Event::Cluster(ClusterEvent::CoordinatorChanged {
            coordinator: leader,
            reason,
            ..
        }) => {
            assert_eq!(leader.is_none(), reason.is_some());
            *reason
        }
        _ => None,
    });
    reasons.collect()
}

#[test]
fn isolated_leader_steps_down() {
    let mut cluster = open(5, 3);
    let leader = cluster.leader().unwrap();
    let others = others(&cluster, leader);
    cluster.partition(&[leader], &others);
    cluster.run_for(secs(2));
    assert!(cluster.replica(leader).leadership().is_none());
    assert_eq!(leader_losses(&cluster, leader), [CoordinatorLostReason::NoQuorum]);
    // One of the others notices the silence first, and begins an election.
    let losses = others.iter().flat_map(|&node| leader_losses(&cluster, node));
    let losses: BTreeSet<_> = losses.collect();
    assert!(losses.contains(&CoordinatorLostReason::Silent), "{losses:?}");
    assert!(!losses.contains(&CoordinatorLostReason::Left), "{losses:?}");
}

#[test]
fn only_isolated_voter_reports_problem() {
    for isolates_leader in [false, true] {
        let mut cluster = open(5, 3);
        let victim = if isolates_leader {
            cluster.leader().unwrap()
        } else {
            cluster.followers().unwrap()[0]
        };
        let others = others(&cluster, victim);

        cluster.partition(&[victim], &others);
        cluster
            .request_lock(victim, LockRequest::new("k").wait(secs(60)))
            .unwrap();
        cluster.run_for(secs(15));

        let own = status(&cluster, victim);
        assert_eq!(own.problem, Some(ConsensusProblem::no_quorum(1, 2)));
        assert_eq!(own.locks.own_unanswered, 1);
        for node in others {
            assert_eq!(status(&cluster, node).problem, None);
        }
    }
}

#[test]
fn seat_changes_are_reported() {
    let mut cluster = open(3, 3);
    let leader = cluster.leader().unwrap();
    let [old, _] = cluster.followers().unwrap();
    let lost = cluster.replica(old).id();

    cluster.crash(old);
    let new = cluster.join_at(old, voter(3));
    assert!(cluster.run_until(secs(30), is_seated));
    // The change is reported when it is decided.
    cluster.run_for(secs(1));

    let gained = cluster.replica(new).id();
    let changes = |node| {
        let events = cluster.events(node).iter();
        let changes = events.filter_map(|(_, event)| match *event {
            Event::Cluster(ClusterEvent::VoterChanged { voter, is_voter, .. }) => Some((voter, is_voter)),
            _ => None,
        });
        changes.collect::<Vec<_>>()
    };

    assert_eq!(changes(leader), [(lost, false), (gained, true)]);
    // The new voter joined the group before it got its seat.
    assert_eq!(changes(new).last(), Some(&(gained, true)));
}

#[test]
fn leaving_leader_hands_over_at_once() {
    for seed in 0..5 {
        let mut cluster = open(seed, 3);
        let group = current_group(&cluster);
        let leader = cluster.leader().unwrap();
        cluster.run_for(secs(1));

        let elapsed = leave(&mut cluster, leader);
        assert!(
            elapsed < ms(400),
            "seed {seed}: less than an election timeout: {elapsed:?}"
        );
        assert!(has_leader(&cluster), "seed {seed}: no long time without a leader");

        let voters = cluster.voters().into_iter();
        let losses: BTreeSet<_> = voters.flat_map(|node| leader_losses(&cluster, node)).collect();
        // The successor knows that the leader leaves. The other voter may only notice the election.
        assert!(
            losses.contains(&CoordinatorLostReason::Left),
            "seed {seed}: {losses:?}"
        );
        assert!(losses.len() == 1 || losses.contains(&CoordinatorLostReason::Election));
        assert_eq!(current_group(&cluster), group);
    }
}

#[test]
fn leaving_voter_waits_when_quorum_needs_it() {
    let mut cluster = open(8, 3);
    let group = current_group(&cluster);
    let crashed = cluster.voters()[0];
    cluster.crash(crashed);
    cluster.run_for(secs(15));

    // Two of three seats are left. The leaving voter waits for a replacement that does not exist yet.
    let leaver = cluster.voters()[0];
    cluster.with(leaver, |cx| cx.leave());
    cluster.run_for(secs(5));
    assert!(cluster.is_running(leaver), "the leaving node waits");

    let new = cluster.join(voter(3));
    assert!(
        cluster.run_until(secs(4), |sim| !sim.is_running(leaver)),
        "the node leaves once a replacement runs"
    );
    assert!(cluster.replica(new).is_seated());
    assert!(cluster.run_until(secs(5), has_leader));
    assert_eq!(current_group(&cluster), group);

    // No replacement arrives for this voter, so its wait runs out.
    let leaver = cluster.voters()[0];
    let elapsed = leave(&mut cluster, leaver);
    assert!(
        (secs(10)..secs(11)).contains(&elapsed),
        "leave_wait, and the goodbye: {elapsed:?}"
    );
}

#[test]
fn leaving_leader_seats_replacement_when_others_leave() {
    for seed in 0..10 {
        let mut cluster = open(seed, 3);
        let group = current_group(&cluster);
        let leader = cluster.leader().unwrap();
        let others = others(&cluster, leader);

        cluster.crash(others[0]);
        let new = cluster.join_at(others[0], voter(3));
        let id = cluster.id(new);
        let known = |sim: &Stage| {
            let lists = |node| sim.node_of(node).members().any(|member| member.id == id);
            lists(leader) && lists(others[1])
        };
        assert!(cluster.run_until(secs(2), known), "seed {seed}");

        for node in [leader, others[1]] {
            cluster.with(node, |cx| cx.leave());
        }
        let one_left = |sim: &Stage| !sim.is_running(leader) || !sim.is_running(others[1]);
        assert!(cluster.run_until(secs(3), one_left), "seed {seed}");

        cluster.join(voter(3));
        let both_left = |sim: &Stage| !sim.is_running(leader) && !sim.is_running(others[1]);
        assert!(cluster.run_until(secs(3), both_left), "seed {seed}");

        assert!(cluster.run_until(secs(5), is_seated), "seed {seed}");
        assert_eq!(current_group(&cluster), group, "seed {seed}");
    }
}

#[test]
fn quorum_remains_when_several_voters_leave() {
    for seed in 0..5 {
        let mut cluster = open(seed, 5);
        let group = current_group(&cluster);
        let leavers: Vec<_> = cluster.voters()[..3].to_vec();

        for &node in &leavers {
            cluster.with(node, |cx| cx.leave());
        }
        cluster.run_for(secs(3));
        let left_count = leavers.iter().filter(|&&node| !cluster.is_running(node)).count();
        assert_eq!(left_count, 2, "seed {seed}: the third node is needed");

        cluster.join_all(2, voter(5));
        cluster.run_for(secs(3));
        assert!(
            leavers.iter().all(|&node| !cluster.is_running(node)),
            "seed {seed}"
        );

        assert!(cluster.run_until(secs(5), is_seated), "seed {seed}");
        assert_eq!(current_group(&cluster), group);
    }
}

#[test]
fn voters_do_not_wait_when_all_leave() {
    for size in 1..=5 {
        let mut cluster = open(3, size);
        let begin = cluster.now();
        for node in cluster.voters() {
            cluster.with(node, |cx| cx.leave());
        }
        let none = |sim: &Stage| sim.apps().count() == 0;
        assert!(cluster.run_until(secs(20), none));
        let elapsed = cluster.now().saturating_since(begin);
        assert!(elapsed < secs(2), "{size} voters: {elapsed:?}");
    }
}

#[test]
fn too_many_voters_bootstrap_no_group() {
    let mut cluster = start(2, 4, voter(3));
    cluster.run_for(secs(30));

    for node in cluster.voters() {
        let refusal = BootstrapRefusal::too_many_voters(4, 3);
        assert_eq!(
            status(&cluster, node).problem,
            Some(ConsensusProblem::Refused(refusal))
        );

        let expected = Event::Cluster(ClusterEvent::bootstrap_refused(refusal));
        let times = cluster
            .events(node)
            .iter()
            .filter(|(_, event)| *event == expected);
        assert_eq!(times.count(), 1, "the event is reported once");
        assert_eq!(cluster.replica(node).group(), None);
    }

    let surplus = cluster.voters()[0];
    leave(&mut cluster, surplus);
    assert!(cluster.run_until(GRACE + secs(5), is_open));
}

#[test]
fn voter_with_other_settings_prevents_bootstrap() {
    let mut cluster = Stage::new(9);
    let stranger = cluster.start(voter(5));
    let seeds = [cluster.addr(stranger), cluster.next_addr()].map(|addr| addr.to_string());
    let nodes = [(); 3].map(|()| cluster.start(voter(3).seed(&seeds[0]).seed(&seeds[1])));
    cluster.run_for(secs(20));
    let id = cluster.id(stranger);
    let refusal = BootstrapRefusal::other_settings(id);
    for node in nodes {
        assert_eq!(
            status(&cluster, node).problem,
            Some(ConsensusProblem::Refused(refusal))
        );
        assert_eq!(cluster.replica(node).group(), None);
    }
    cluster.crash(stranger);
    assert!(cluster.run_until(secs(120), is_open));
}

#[test]
fn observers_take_locks_with_voters_and_with_cluster_size() {
    for has_names in [false, true] {
        let replica = |number| if has_names { named(number) } else { voter(3) };
        let mut cluster = Stage::new(4);
        for number in 0..3 {
            cluster.join(replica(number));
        }
        let observer = cluster.join(replica(3).role(Role::Observer));
        assert!(cluster.run_until(secs(10), has_leader));
        cluster.run_for(secs(5));
        assert!(!is_open(&cluster) && !status(&cluster, observer).open);
        cluster.run_for(secs(40));
        assert!(is_open(&cluster) && status(&cluster, observer).open);
        let before = token(&mut cluster);
        let locked = lock(&mut cluster, observer);
        assert!(locked.expect("the lock is granted") > before);
        assert_eq!(cluster.replica(observer).group(), None);
    }
}

/// Each voter bootstraps its own group while DNS knows none of them.
#[test]
fn three_groups_become_one_when_they_meet() {
    for seed in 0..20 {
        let mut cluster = Stage::new(seed);
        let nodes = [(); 3].map(|()| cluster.start(voter(1).seed("late.test")));
        cluster.run_for(secs(10));
        let groups: BTreeSet<_> = nodes.iter().map(|&node| cluster.replica(node).group()).collect();
        assert!(
            groups.len() == 3 && !groups.contains(&None),
            "seed {seed}: {groups:?}"
        );
        let addrs = nodes.map(|node| cluster.addr(node));
        cluster.set_dns("late.test", &addrs);
        assert!(cluster.run_until(secs(60), has_leader), "seed {seed}");
    }
}

#[test]
fn quick_restart_beside_an_observer_is_no_split_brain() {
    let mut cluster = open(1, 3);
    cluster.join(voter(3).role(Role::Observer));
    cluster.run_for(secs(5));

    let voters = cluster.voters();
    for &node in &voters {
        cluster.with(node, |cx| cx.leave());
    }
    cluster.run_for(ms(300));
    for node in voters {
        cluster.join_at(node, voter(3));
    }
    cluster.run_for(GRACE + secs(10));

    assert!(is_open(&cluster));
    let conflicts = cluster
        .voters()
        .into_iter()
        .map(|node| cluster.node_of(node).stats().conflicts);
    assert_eq!(Vec::from_iter(conflicts), [0; 3]);
}

#[test]
fn two_groups_become_one_when_they_meet() {
    for seed in 0..5 {
        // This breaks the assumption under which groups bootstrap: there are six voters instead of three.
        let mut cluster = start(seed, 3, voter(3));
        let left = cluster.voters();
        let first = cluster.next_addr().to_string();
        let right = [(); 3].map(|()| cluster.start(voter(3).seed(&first)));

        cluster.partition(&left, &right);
        let [ours, theirs] = [&left[..], &right].map(|side| {
            assert!(cluster.run_until(GRACE + secs(10), |cluster| are_open(cluster, side)));
            let group = cluster.replica(side[0]).group();
            (group, lock(&mut cluster, side[2]).expect("the lock is granted"))
        });
        assert_ne!(ours.0, theirs.0);

        cluster.heal();
        // One node has to know both sides.
        cluster.join(voter(3).seed(&first).role(Role::Observer));

        let is_reported = |cluster: &Stage| {
            let has_reported = |&node: &NodeIndex| cluster.node_of(node).stats().conflicts > 0;
            // The last voter of the group that yields may lose its leader before it hears of the other group.
            cluster.voters().into_iter().filter(has_reported).count() >= 5
        };
        assert!(
            cluster.run_until(secs(60), is_reported),
            "seed {seed}: both groups report the conflict"
        );
        assert!(
            cluster.run_until(secs(60), has_leader),
            "seed {seed}: one group yields"
        );

        // The leader of the group that yields can win a voter back for a moment, so a voter may abandon that
        // group twice.
        let first_reason = |node: NodeIndex| {
            cluster.events(node).iter().find_map(|(_, event)| match event {
                Event::Cluster(ClusterEvent::LockStateAbandoned { reason, .. }) => Some(*reason),
                _ => None,
            })
        };
        let yielded: Vec<_> = cluster.voters().into_iter().filter_map(first_reason).collect();

        // Once two voters have abandoned their group, the third no longer has a quorum.
        let count = |reason| yielded.iter().filter(|&&it| it == reason).count();
        let conflict = count(AbandonReason::Conflict);
        let alone = count(AbandonReason::Superseded);
        assert!(conflict >= 2 && conflict + alone == 3, "seed {seed}: {yielded:?}");

        assert!(cluster.run_until(secs(1), is_open), "seed {seed}");
        let group = Some(current_group(&cluster));
        let survivor = if group == ours.0 { ours } else { theirs };
        assert_eq!(group, survivor.0);
        for node in cluster.voters() {
            for (_, event) in cluster.events(node) {
                if let Event::Cluster(ClusterEvent::LockStateAbandoned { group, .. }) = event {
                    assert_ne!(Some(*group), survivor.0, "seed {seed}: {node}");
                }
            }
        }
        assert!(token(&mut cluster) > survivor.1, "seed {seed}");
    }
}

#[test]
fn blackout_with_correct_clocks_gives_one_group() {
    let builder = checked().seed(3).hosts(3);
    let mut sim = builder
        .config(|_, config| config.locks(Locks::cluster_size(3)))
        .build();
    let has_leader = |sim: &Sim| {
        sim.apps().count() == 3
            && sim
                .apps()
                .all(|(node, _)| sim.node_of(node).replica().leader().is_some())
    };
    assert!(sim.run_until(secs(10), has_leader));

    sim.inject(
        FaultKind::Blackout {
            wall_back: Duration::ZERO,
        },
        secs(1),
    );
    sim.run_for(secs(1));

    assert!(sim.run_until(secs(10), has_leader));
    let groups: Vec<_> = sim
        .apps()
        .map(|(node, _)| sim.node_of(node).replica().group())
        .collect();
    assert!(groups.iter().all(|group| *group == groups[0]), "{groups:?}");
}
