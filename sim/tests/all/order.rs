//! The seed chooses the order of things that are due at once.

use crate::secs;
use quorate_sim::{App, Cluster, Cx, Env, Sim, config};

/// Checks that `is_first` is true for some seeds and false for others, and that the seed alone decides.
#[track_caller]
fn assert_both_orders(is_first: impl Fn(u64) -> bool) {
    let orders = || Vec::from_iter((0..32).map(&is_first));
    let first_time = orders();

    assert!(
        first_time.contains(&true) && first_time.contains(&false),
        "{first_time:?}"
    );
    assert_eq!(orders(), first_time);
}

/// Pauses a program until its timers are overdue. Returns whether it then covers "timer" before its node wakes.
fn program_precedes_node<F>(seed: u64, has_tokio: bool, wait: fn(Env) -> F) -> bool
where
    F: Future<Output = ()> + 'static,
{
    let mut sim = Sim::builder().seed(seed).tokio(has_tokio).build();
    let node = sim.node(move |cluster: Cluster, env: Env| async move {
        wait(env).await;
        cluster.leaving().await;
    });
    sim.run_for(secs(1));
    sim.pause(node);
    sim.run_for(secs(60));

    let wakes = sim.wakes(node);
    sim.resume(node);
    assert!(sim.run_until(secs(1), |sim| sim.coverage().contains_key("timer")));
    sim.wakes(node) == wakes
}

async fn wait_for_tokio(env: Env) {
    tokio::time::sleep(secs(2)).await;
    env.cover("timer");
}

#[test]
fn task_runs_before_or_after_its_driver_when_pause_ends() {
    let wait = |env: Env| async move {
        env.sleep(secs(2)).await;
        env.cover("timer");
    };
    for has_tokio in [false, true] {
        assert_both_orders(|seed| program_precedes_node(seed, has_tokio, wait));
    }
}

#[test]
fn tokio_timer_fires_before_or_after_the_driver_when_pause_ends() {
    assert_both_orders(|seed| program_precedes_node(seed, true, wait_for_tokio));

    let in_task = |env| async { tokio::spawn(wait_for_tokio(env)).await.unwrap() };
    assert_both_orders(|seed| program_precedes_node(seed, true, in_task));
}

/// An application whose timer fires once, 2 s after its start.
#[derive(Default)]
struct Sleeper {
    has_woken: bool,
    /// Whether the node's own timer was still due then.
    was_first: bool,
}

impl App for Sleeper {
    fn start(&mut self, cx: &mut Cx<'_>) {
        cx.set_timer_in(secs(2));
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) {
        self.has_woken = true;
        self.was_first = cx.node().poll_timeout().is_some_and(|due| due <= cx.now());
    }
}

#[test]
fn application_runs_before_or_after_its_node_when_pause_ends() {
    assert_both_orders(|seed| {
        let mut sim = Sim::builder().seed(seed).build_with(|_| Sleeper::default());
        let node = sim.start(config());
        sim.pause(node);
        sim.run_for(secs(60));

        sim.resume(node);
        sim.app(node).was_first
    });
}

#[test]
fn timers_of_two_processes_fire_in_either_order() {
    assert_both_orders(|seed| {
        let mut sim = Sim::builder().seed(seed).build_with(|_| Sleeper::default());
        let nodes = [sim.start(config()), sim.start(config())];

        assert!(sim.run_until(secs(3), |sim| nodes.iter().any(|&node| sim.app(node).has_woken)));
        sim.app(nodes[0]).has_woken
    });
}

#[test]
fn timers_of_two_tasks_fire_in_either_order() {
    assert_both_orders(|seed| {
        Sim::new(seed).block_on(async {
            let env = Env::current();
            let other = env.spawn(env.sleep(secs(1)));
            env.sleep(secs(1)).await;
            other.is_done()
        })
    });
}
