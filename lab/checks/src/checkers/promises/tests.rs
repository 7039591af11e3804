//! Tests of the promise checker. The events are made up, and the cluster only supplies processes and clocks.

use super::*;
use crate::checkers::checked;
use crate::checkers::testing::{A, B, expect_error, secs};
use quorate_core::{LockRequest, LostReason};
use quorate_sim::{FaultKind, Host, Schedule, Sim};

const TOKEN: u64 = 7;

struct Scene {
    sim: Sim,
    checker: Promises,
    /// The lock that `A` holds for ten seconds.
    id: LockId,
}

impl Scene {
    fn new() -> Self {
        let mut schedule = Schedule::calm(7, 3);
        schedule.cluster_size = 3;
        let mut sim = checked().schedule(schedule).build();
        sim.run_for(secs(5));
        let id = sim
            .with(A, |cx| cx.lock(LockRequest::new("only for its id")))
            .unwrap();
        let checker = Promises::default();
        let mut scene = Self { sim, checker, id };
        let config = scene.sim.world().process(A).config.clone();
        scene.show(&SimEvent::Started {
            node: A,
            config: &config,
        });
        scene.grant(A, TOKEN).unwrap();
        scene
    }

    fn show(&mut self, sim_event: &SimEvent<'_>) {
        self.checker.observe(self.sim.world(), sim_event).unwrap();
    }

    fn command(&mut self, node: NodeIndex, command: &Command) {
        self.show(&SimEvent::Command { node, command });
    }

    fn event(&mut self, node: NodeIndex, event: LockEvent) -> Result<(), String> {
        let event = &Event::Lock(event);
        self.checker
            .observe(self.sim.world(), &SimEvent::Event { node, event })
    }

    fn grant(&mut self, node: NodeIndex, token: u64) -> Result<(), String> {
        let id = self.id;
        let request = LockRequest::new("k").resumable();
        self.command(
            node,
            &Command::Lock {
                request,
                result: Ok(id),
            },
        );

        let granted = LockEvent::Granted {
            id,
            key: LockKey::new("k").unwrap(),
            token,
            until: self.sim.world().now() + secs(10),
            ttl: secs(10),
        };
        self.event(node, granted)
    }
}

#[test]
fn promise_counts_until_its_end_when_lock_is_reported_lost() {
    for (wait, is_violation) in [(9, true), (10, false)] {
        let mut scene = Scene::new();
        let (id, token, reason) = (scene.id, TOKEN, LostReason::Abandoned);
        scene.event(A, LockEvent::Lost { id, token, reason }).unwrap();
        scene.sim.run_for(secs(wait));
        assert_eq!(scene.grant(B, TOKEN + 1).is_err(), is_violation, "{wait}");
    }
}

#[test]
fn promise_counts_longer_when_it_is_renewed() {
    let mut scene = Scene::new();
    let (id, until) = (scene.id, scene.sim.world().now() + secs(20));
    scene.event(A, LockEvent::Renewed { id, until }).unwrap();
    scene.sim.run_for(secs(15));
    expect_error(scene.grant(B, TOKEN + 1), "promised to too many holders");
}

#[test]
fn promise_counts_again_when_it_resumes() {
    let mut scene = Scene::new();
    scene.sim.run_for(secs(11));
    scene.grant(B, TOKEN + 1).unwrap();
    let (id, until) = (scene.id, scene.sim.world().now() + secs(5));
    expect_error(
        scene.event(A, LockEvent::Renewed { id, until }),
        "promised to too many holders",
    );
}

#[test]
fn promise_outlives_node() {
    let mut scene = Scene::new();
    scene.show(&SimEvent::Stopped { node: A });
    expect_error(scene.grant(B, TOKEN + 1), "promised to too many holders");
}

#[test]
fn promise_ends_when_released_but_not_when_revoked() {
    let id = Scene::new().id;
    let revoke = Command::RevokeLock {
        token: TOKEN,
        result: Ok(id),
    };
    let release = Command::Unlock {
        id,
        confirms: false,
        result: Ok(()),
    };
    for (command, has_ended) in [(release, true), (revoke, false)] {
        let mut scene = Scene::new();
        scene.command(A, &command);
        assert_eq!(scene.grant(B, TOKEN + 1).is_ok(), has_ended, "{command:?}");
    }
}

#[test]
fn promise_is_void_only_when_drift_exceeds_bound() {
    for (ppm, is_void) in [(50_000, false), (50_001, true)] {
        let mut scene = Scene::new();
        let kind = FaultKind::Drift { host: Host(2), ppm };
        scene.show(&SimEvent::FaultBegan { number: 0, kind });
        assert_eq!(scene.grant(B, TOKEN + 1).is_ok(), is_void, "{ppm}");
    }
}
