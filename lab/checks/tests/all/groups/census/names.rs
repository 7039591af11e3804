//! Two processes with the same name in `voters`.

use super::{MAX_TTL, NAME, START, await_locks, bootstraps, hold, list, problem};
use crate::secs;
use quorate_checks::Stage;
use quorate_core::{BootstrapRefusal, ConsensusProblem, Locks};
use quorate_sim::{Config, NodeIndex, config};

fn voter(name: &str) -> Config {
    let locks = Locks::voters(["a", "b", "c"]);
    config().locks(locks).max_ttl(MAX_TTL).name(name).seed(NAME)
}

fn start(sim: &mut Stage, name: &str) -> NodeIndex {
    sim.start(voter(name))
}

#[test]
fn replacement_starts_no_second_group_while_its_predecessor_is_listed() {
    let mut sim = Stage::new(1);
    list(&mut sim, 0..3);
    let [a, b, c] = ["a", "b", "c"].map(|name| start(&mut sim, name));
    let grant = hold(&mut sim, a);

    list(&mut sim, 0..4);
    let new_b = start(&mut sim, "b");
    sim.run_for(secs(10));
    let before = bootstraps(&sim, &[c, new_b]);
    sim.partition(&[a, b], &[c, new_b]);
    sim.run_for(secs(120));

    assert_eq!(bootstraps(&sim, &[c, new_b]), before);
    assert!(sim.is_held(grant));
    let problem = problem(&sim, new_b);
    assert!(
        matches!(
            problem,
            Some(ConsensusProblem::Refused(BootstrapRefusal::NameUsedTwice { .. }))
        ),
        "{problem:?}"
    );

    // Once the predecessor is gone from DNS, two voters are enough again.
    sim.crash(a);
    sim.crash(b);
    list(&mut sim, [0, 2, 3]);
    await_locks(&mut sim, new_b, START);
}

#[test]
fn all_voters_recover_at_once_although_a_predecessor_is_still_listed() {
    let mut sim = Stage::new(1);
    list(&mut sim, 0..5);
    let [a, b, c] = ["a", "b", "c"].map(|name| start(&mut sim, name));
    await_locks(&mut sim, c, START);

    sim.crash(a);
    sim.crash(b);
    sim.run_for(secs(5));
    let new = ["a", "b"].map(|name| start(&mut sim, name));
    await_locks(&mut sim, new[0], secs(10));
}

#[test]
fn seed_that_never_resolves_does_not_keep_a_predecessor_listed() {
    let mut sim = Stage::new(1);
    let start = |sim: &mut Stage, name: &str| sim.start(voter(name).seed("gone.test"));
    list(&mut sim, 0..3);
    let [a, b, c] = ["a", "b", "c"].map(|name| start(&mut sim, name));
    await_locks(&mut sim, c, START);

    sim.crash(a);
    sim.crash(b);
    list(&mut sim, 2..4);
    let new_a = start(&mut sim, "a");
    sim.run_for(secs(5));
    await_locks(&mut sim, new_a, START);
}
