//! Sets of shards whose names keep changing, or resemble the keys of other locks.

use crate::fixtures::replicas::with_replicas;
use crate::{ms, secs};
use bytes::Bytes;
use quorate_sim::quorate::Lease;
use quorate_sim::{Cluster, Env, Instant};
use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;

const FIRST_TENANTS: u64 = 60;

/// Runs the tenants of a table that has gained a row each second since `began`. The replica reads it every 5 s.
fn run_tenants(cluster: &Cluster, began: Instant, starts: &Rc<Cell<u64>>) {
    let env = Env::current();
    let shards = cluster.named_shards("tenants", [""; 0]);

    let starts = Rc::clone(starts);
    env.spawn(shards.clone().run(move |_, lease: Lease| {
        starts.update(|starts| starts + 1);
        async move {
            lease.finish_requested().await;
            Ok(())
        }
    }));

    let cluster = cluster.clone();
    env.spawn(async move {
        loop {
            let rows = FIRST_TENANTS + (Env::current().true_time() - began).as_secs();
            shards.set_names((0..rows).map(|row| format!("t{row}"))).unwrap();
            if cluster.sleep(secs(5)).await.is_err() {
                return;
            }
        }
    });
}

#[test]
fn shards_even_out_after_a_rollout_while_the_replicas_never_have_the_same_names() {
    with_replicas(6, async |replicas| {
        let env = &replicas.env;
        let began = env.true_time();
        let starts = Rc::default();

        for number in 3..6 {
            run_tenants(&replicas[number], began, &starts);
            env.sleep(ms(1700)).await;
        }
        env.sleep(secs(35)).await;

        for number in 0..3 {
            run_tenants(&replicas[number], began, &starts);
            env.sleep(ms(3300)).await;
            replicas[number + 3].shutdown_within(secs(10)).await;
            env.sleep(ms(3300)).await;
        }
        env.sleep(secs(30)).await;

        // A replica can be ahead by the five tenants that the others have not read yet.
        let starts_before = starts.get();
        for _ in 0..10 {
            let set = &replicas[0].list_shards().await.unwrap()["tenants"];
            let fewest = set.running.values().min().unwrap();
            assert_eq!(set.running.len(), 3);
            assert!(set.running.values().all(|load| load - fewest <= 5), "{set:?}");
            env.sleep(secs(3)).await;
        }

        // There were 30 new tenants, and each has caused less than one move.
        let starts = starts.get() - starts_before;
        assert!((28..60).contains(&starts), "{starts}");
    });
}

#[test]
fn shard_runs_again_when_its_name_returns_while_its_work_finishes() {
    with_replicas(1, async |replicas| {
        let env = &replicas.env;
        let shards = replicas[0].named_shards("tenants", ["a", "b"]);
        env.spawn(shards.clone().finish_within(ms(100)).run(|_, _| pending()));
        env.sleep(secs(1)).await;

        for absence in [1, 20, 50, 99] {
            shards.set_names(["b"]).unwrap();
            env.sleep(ms(absence)).await;
            shards.set_names(["a", "b"]).unwrap();
            env.sleep(secs(1)).await;
            assert_eq!(replicas.stats(0).await.shards_running, 2, "after {absence} ms");
        }
    });
}

#[test]
fn shards_share_no_locks_with_the_application_or_with_other_sets() {
    with_replicas(1, async |replicas| {
        let cluster = &replicas[0];
        let _held = cluster.lock("orders/3").acquire().await.unwrap();

        let env = &replicas.env;
        env.spawn(cluster.shards("orders", 8).run(|_, _| pending()));
        env.spawn(cluster.named_shards("a", ["b/0"]).run(|_, _| pending()));
        env.spawn(cluster.shards("a/b", 1).run(|_, _| pending()));
        env.spawn(cluster.shards("a%2Fb", 1).run(|_, _| pending()));
        env.sleep(secs(1)).await;

        let sets = cluster.list_shards().await.unwrap();
        let running = ["orders", "a", "a/b", "a%2Fb"].map(|name| sets[name].running[&cluster.id()]);
        assert_eq!(running, [8, 1, 1, 1]);
        assert_eq!(replicas.stats(0).await.shards_running, 11);

        assert!(cluster.lock("orders/7").try_acquire().await.is_ok());
        assert!(!cluster.lock_info("shard:orders/7").await.unwrap().is_free());
    });
}

#[test]
fn error_does_not_quote_an_oversized_key_whole() {
    with_replicas(1, async |replicas| {
        let entities = replicas[0].byte_topic("t").entities();
        let result = entities.request(&"é".repeat(500_000), &Bytes::new()).await;

        let text = result.unwrap_err().to_string();
        assert!(text.len() < 1000 && text.contains("1000000"), "{}", text.len());
    });
}
