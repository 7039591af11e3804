//! Requests for several locks that compete for the same free keys.

use crate::fixtures::replicas::{Replicas, settings};
use crate::{ms, secs};
use quorate_sim::lab::Random;
use quorate_sim::{Duration, Idle, Link, Sim};

const REPLICAS: usize = 4;
const ROUNDS: u64 = 100;

/// Lets two to five rivals request random subsets of new keys, and returns how many succeed.
async fn count_winners(replicas: &Replicas, random: &mut Random, round: u64, waits: &[Duration]) -> usize {
    let key_count = random.choose(&[2, 3, 10, 50]);
    let has_equal_sets = random.one_in(2);

    let mut rivals = Vec::new();
    for _ in 0..random.between(2, 5) {
        let mut keys = Vec::new();
        for key in 0..key_count {
            if has_equal_sets || key + 1 == key_count || random.one_in(2) {
                let place = random.below(keys.len() as u64 + 1) as usize;
                keys.insert(place, format!("accounts/{round}/{key}"));
            }
        }

        let node = &replicas[random.below(REPLICAS as u64) as usize];
        let request = node.lock_all(keys).wait(random.choose(waits));
        rivals.push(replicas.env.spawn(request.acquire()));
    }

    // Each result keeps its guards until all rivals have theirs.
    let mut results = Vec::new();
    for rival in rivals {
        results.push(rival.await);
    }
    results.iter().flatten().count()
}

#[test]
fn one_of_several_rivals_gets_free_keys_however_short_the_waits() {
    for (seed, delay) in (0..).zip([ms(1) / 2, ms(40)]) {
        let short = [Duration::from_nanos(1), delay, delay * 2, delay * 3, delay * 5];
        let mixed = [Duration::ZERO, delay * 3, secs(1), ms(1001), secs(2)];

        for waits in [&[Duration::ZERO][..], &short, &mixed] {
            let link = Link::default().delay(delay / 2, delay * 3 / 2);
            let mut sim = Sim::builder().seed(seed).link(link).build_with(|_| Idle);
            sim.block_on(async {
                let replicas = Replicas::start(REPLICAS, settings()).await;
                let mut random = Random::new(seed, "rivals", 0);
                for round in 0..ROUNDS {
                    let winners = count_winners(&replicas, &mut random, round, waits).await;
                    assert_eq!(
                        winners, 1,
                        "round {round}, a delay of {delay:?}, waits of {waits:?}"
                    );
                }
            });
        }
    }
}
