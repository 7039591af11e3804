//! Metadata that changes, and the member list that a router follows.

use crate::fixtures::replicas::{Replicas, run, to_bytes, to_number, with_replicas};
use crate::{ms, secs};
use quorate_checks::Stage;
use quorate_core::{MAX_METADATA, MemberState};
use quorate_sim::{ClusterEvent, Duration, Link, NodeIndex, config};
use std::cell::RefCell;
use std::future::pending;
use std::rc::Rc;

fn set(sim: &mut Stage, node: NodeIndex, number: u64) {
    let metadata = to_bytes(number);
    let result = sim.with(node, |cx| {
        cx.node_mut(|node, now| node.set_metadata(now, metadata))
    });
    result.unwrap();
}

/// Returns the number that each of the other nodes has for `subject`.
fn numbers(sim: &Stage, nodes: &[NodeIndex], subject: NodeIndex) -> Vec<Option<u64>> {
    let others = nodes.iter().filter(|&&node| node != subject);
    others
        .map(|&node| Some(to_number(&sim.node_of(node).member(sim.id(subject))?.metadata)))
        .collect()
}

/// Changes a node's metadata, and returns how long it takes until all others have it.
fn time_change(sim: &mut Stage, nodes: &[NodeIndex], subject: NodeIndex, number: u64) -> Duration {
    let began = sim.now();
    set(sim, subject, number);
    while numbers(sim, nodes, subject)
        .iter()
        .any(|&known| known != Some(number))
    {
        assert!(sim.now() - began < secs(60), "{:?}", numbers(sim, nodes, subject));
        sim.run_for(ms(10));
    }
    sim.now() - began
}

fn start(count: usize) -> (Stage, Vec<NodeIndex>) {
    let (mut sim, nodes) = Stage::with_members(1, count, config().metadata(to_bytes(0)));
    sim.run_for(secs(20));
    (sim, nodes)
}

fn bytes_sent_in(sim: &mut Stage, nodes: &[NodeIndex], time: Duration) -> u64 {
    let total = |sim: &Stage| -> u64 {
        nodes
            .iter()
            .map(|&node| sim.node_of(node).stats().bytes_sent)
            .sum()
    };
    let before = total(sim);
    sim.run_for(time);
    total(sim) - before
}

#[test]
fn change_reaches_a_hundred_replicas_and_idle_traffic_stays() {
    let (mut sim, nodes) = start(100);
    sim.run_for(secs(180));
    let idle_before = bytes_sent_in(&mut sim, &nodes, secs(60));

    for (permille, limit) in [(0, secs(2)), (100, secs(5))] {
        sim.set_link(Link::default().delay(ms(1) / 2, ms(1) / 2).loss(permille));
        let mut times = Vec::new();
        for &subject in nodes.iter().step_by(10) {
            times.push(time_change(&mut sim, &nodes, subject, 1 + u64::from(permille)));
            sim.run_for(secs(3));
        }

        times.sort_unstable();
        println!("{permille} permille of loss: {times:.2?}");
        assert!(times.iter().all(|&time| time <= limit), "{times:?}");
    }

    sim.set_link(Link::default());
    sim.run_for(secs(180));
    let idle_after = bytes_sent_in(&mut sim, &nodes, secs(60));
    println!("idle bytes in a minute: {idle_before}, then {idle_after}");
    assert!(idle_after <= idle_before * 11 / 10);
}

#[test]
fn simultaneous_changes_of_a_hundred_replicas_arrive_across_an_ocean() {
    let (mut sim, nodes) = start(100);
    for (number, one_way, permille, limit) in [(1, ms(1), 0, 3), (2, ms(75), 0, 5), (3, ms(75), 100, 15)] {
        sim.set_link(Link::default().delay(one_way, one_way).loss(permille));
        let began = sim.now();
        for &node in &nodes {
            set(&mut sim, node, number);
        }

        for &subject in &nodes {
            while numbers(&sim, &nodes, subject) != [Some(number); 99] {
                assert!(sim.now() - began < secs(60));
                sim.run_for(ms(50));
            }
        }
        let time = sim.now() - began;
        println!("{one_way:?}, {permille} permille of loss: {time:?}");
        assert!(time <= secs(limit), "{one_way:?}, {permille}: {time:?}");
        sim.run_for(secs(20));
    }
}

#[test]
fn change_heals_after_an_outage_too_short_for_a_suspicion() {
    for count in [2, 3, 6] {
        let (mut sim, nodes) = start(count);
        sim.set_link(Link::default().loss(1_000));
        set(&mut sim, nodes[0], 1);
        sim.run_for(ms(900));
        sim.set_link(Link::default());

        sim.run_for(secs(25));
        assert_eq!(numbers(&sim, &nodes, nodes[0]), vec![Some(1); count - 1]);
    }
}

#[test]
fn late_joiner_gets_the_latest_value() {
    let (mut sim, mut nodes) = start(30);
    set(&mut sim, nodes[29], 7);
    sim.run_for(secs(10));

    nodes.push(sim.join(config().metadata(to_bytes(0))));
    sim.run_for(secs(2));
    assert_eq!(numbers(&sim, &nodes, nodes[29]), [Some(7); 30]);
}

#[test]
fn value_never_goes_back_although_datagrams_overtake_each_other() {
    let (mut sim, nodes) = start(6);
    sim.set_link(Link::default().delay(ms(1), ms(600)));

    let mut known = numbers(&sim, &nodes, nodes[0]);
    for number in 1..1_000 {
        set(&mut sim, nodes[0], number);
        sim.run_for(ms(20));

        let later = numbers(&sim, &nodes, nodes[0]);
        assert!(later.iter().zip(&known).all(|(later, known)| later >= known));
        known = later;
    }
    assert!(known.iter().all(|&number| number > Some(800)), "{known:?}");
}

#[test]
fn hundred_changes_a_second_cost_five_updates_and_displace_no_event() {
    run(async {
        let replicas = Replicas::start(3, config()).await;
        let env = &replicas.env;
        let mut unread = replicas[1].events().without_initial_joins();
        let history = unread.recent();

        let updates = Rc::new(RefCell::new(Vec::new()));
        let mut events = replicas[1].events();
        let own = Rc::clone(&updates);
        env.spawn(async move {
            while let Some(event) = events.next().await {
                if let ClusterEvent::MemberUpdated(member) = event {
                    own.borrow_mut().push(to_number(&member.metadata));
                }
            }
        });

        for number in 1..=1_000 {
            replicas[0].set_metadata(to_bytes(number)).unwrap();
            env.sleep(ms(10)).await;
        }
        env.sleep(ms(250)).await;

        let updates = updates.take();
        assert!((45..=52).contains(&updates.len()), "{updates:?}");
        assert_eq!(updates.last(), Some(&1_000));
        assert_eq!(unread.recent(), history);

        let latest = replicas[1].member(replicas[0].id()).unwrap();
        assert_eq!(unread.next().await, Some(ClusterEvent::MemberUpdated(latest)));
        assert_eq!(env.timeout(secs(1), unread.next()).await, None);
    });
}

#[test]
fn value_that_is_too_long_is_refused() {
    with_replicas(1, async |replicas| {
        replicas[0].set_metadata([1; MAX_METADATA]).unwrap();
        let error = replicas[0].set_metadata([2; MAX_METADATA + 1]).unwrap_err();
        assert!(error.to_string().contains("metadata = 513 bytes"), "{error}");
        assert_eq!(replicas[0].metadata(), [1; MAX_METADATA][..]);
    });
}

#[test]
fn watch_shows_a_member_that_is_leaving_or_suspected() {
    with_replicas(4, async |replicas| {
        let env = &replicas.env;
        let mut watch = replicas[0].watch_members();
        assert_eq!(watch.next().await, Some(replicas[0].members()));

        // The work keeps the replica in the cluster for the whole limit.
        let leaver = replicas[1].clone();
        env.spawn(leaver.lock("slow").run(|_| pending::<()>()));
        env.sleep(secs(1)).await;

        // The limit on the rate of changes does not hold up the news.
        leaver.set_metadata("draining").unwrap();
        watch.next().await;
        env.sleep(ms(110)).await;
        env.spawn(async move { leaver.shutdown_within(secs(5)).await });

        let members = env.timeout(ms(10), watch.next()).await.flatten().unwrap();
        let leaving = members.iter().filter(|member| member.leaving);
        assert!(leaving.map(|member| member.id).eq([replicas[1].id()]));

        // All that happens meanwhile becomes one item.
        env.sleep(secs(10)).await;
        assert_eq!(watch.next().await.unwrap().len(), 2);
        assert_eq!(env.timeout(secs(1), watch.next()).await, None);

        env.crash(replicas[3].id());
        let members = watch.next().await.unwrap();
        let suspects = members
            .iter()
            .filter(|member| member.state == MemberState::Suspect);
        assert!(suspects.map(|member| member.id).eq([replicas[3].id()]));

        replicas[0].shutdown().await;
        while watch.next().await.is_some() {}
    });
}

#[test]
fn timeout_follows_the_nodes_clock() {
    with_replicas(1, async |replicas| {
        let began = replicas.env.now();
        assert_eq!(replicas[0].timeout(secs(0), async { 1 }).await, Some(1));
        assert_eq!(replicas[0].timeout(secs(90), pending::<()>()).await, None);
        assert_eq!(replicas.env.now() - began, secs(90));

        replicas[0].shutdown().await;
        assert_eq!(replicas[0].timeout(Duration::MAX, pending::<()>()).await, None);
    });
}
