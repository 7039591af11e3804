//! Best-effort locks, on real sockets.

use core::time::Duration;
use quorate_driver::config::LockMode;
use quorate_driver::{Cluster, Config, Locks};
use quorate_tokio::start;

fn config() -> Config {
    Config::default()
        .insecure()
        .bind("127.0.0.1:0")
        .fast_timings()
        .locks(Locks::best_effort())
}

async fn follows(node: &Cluster, leader: &Cluster) -> bool {
    node.health()
        .await
        .is_ok_and(|health| health.coordinator == Some(leader.id()))
}

async fn pause() {
    tokio::time::sleep(Duration::from_millis(20)).await;
}

/// One of the three nodes grants all locks. When it leaves, another one takes over, and holders keep their
/// locks.
#[tokio::test]
async fn another_node_takes_over_with_all_locks() {
    let scenario = async {
        let first = start(config()).await.unwrap();
        while !follows(&first, &first).await {
            pause().await;
        }

        let joining_config = || config().seed(first.local_addr().to_string());
        let second = start(joining_config()).await.unwrap();
        let third = start(joining_config()).await.unwrap();
        for node in [&second, &third] {
            while !follows(node, &first).await {
                pause().await;
            }
        }
        while !second
            .health()
            .await
            .is_ok_and(|health| health.lock_mode == LockMode::BestEffort && health.can_lock())
        {
            pause().await;
        }

        let held = second.lock("held").acquire().await.unwrap();
        let lead = first.lock("lead").acquire().await.unwrap();
        assert!(third.lock("held").try_acquire().await.is_err());

        let waiter = tokio::spawn({
            let third = third.clone();
            async move { third.lock("lead").acquire().await }
        });
        while second.lock_info("lead").await.unwrap().waiters.is_empty() {
            pause().await;
        }

        while second.member(third.id()).is_none() {
            pause().await;
        }
        // These two nodes continue alone, so they need a session with each other. A delivered message
        // shows that they have one.
        let _served = third.byte_topic("t").serve(|bytes, _| async { Ok(bytes) });
        second
            .byte_topic("t")
            .send(third.id(), &"there?".into())
            .await
            .unwrap();

        let token = lead.token();
        let holder = async {
            lead.lost().await;
            drop(lead);
        };
        tokio::join!(first.shutdown(), holder);
        let next = waiter.await.unwrap().unwrap();
        assert!(held.check().is_ok() && next.check().is_ok());
        assert!(next.token() > token);

        let token = held.token();
        held.release().await.unwrap();
        let last = third.lock("held").acquire().await.unwrap();
        assert!(last.token() > token);

        // Each of the two may lead a group of its own at first, until they receive each other's messages.
        while !(follows(&second, &third).await && follows(&third, &third).await
            || follows(&second, &second).await && follows(&third, &second).await)
        {
            pause().await;
        }
    };

    tokio::time::timeout(Duration::from_secs(60), scenario)
        .await
        .unwrap();
}
