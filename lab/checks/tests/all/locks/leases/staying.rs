//! A node that stays after its shutdown, because a lease remains.

use super::{KEY, TTL, cancel_run, expect_handover, start};
use crate::fixtures::replicas::{Replicas, run, settings};
use crate::logs::run_logged;
use crate::{ms, secs};
use futures_lite::future::zip;
use quorate_sim::quorate::{Lease, LockError, Locks};
use quorate_sim::{Cluster, Config, Duration};

/// Returns a lease whose work has ended.
async fn leave_behind(cluster: &Cluster) -> Lease {
    cluster.lock(KEY).ttl(TTL).run(async |lease| lease).await.unwrap()
}

#[test]
fn node_looks_stopped_while_it_stays_and_leaves_with_the_lease() {
    run_logged(async |log| {
        let (replicas, _) = start().await;
        let env = &replicas.env;
        let cluster = &replicas[1];
        let lease = leave_behind(cluster).await;
        let mut watch = cluster.watch_lock("other").await.unwrap();
        let mut events = cluster.events();

        let waiting = async {
            while watch.next().await.is_some() {}
            while events.next().await.is_some() {}
            assert!(cluster.sleep(secs(600)).await.is_err());
        };
        let ended = env.timeout(TTL + ms(100), zip(cluster.shutdown(), waiting));
        assert!(ended.await.is_some());

        env.sleep(secs(600)).await;
        assert!(cluster.closed().await.is_ok() && !cluster.has_quorum());
        assert_eq!(cluster.lock("other").await.unwrap_err(), LockError::Closed);
        assert!(replicas[0].member(cluster.id()).unwrap().leaving);
        assert!(replicas[0].lock(KEY).try_acquire().await.is_err());
        assert_eq!(log.containing("staying after the shutdown").len(), 1);

        drop(lease);
        expect_handover(&replicas[0], ms(0)..ms(100)).await;
        env.sleep(secs(1)).await;
        assert!(replicas[0].member(cluster.id()).is_none());
    });
}

#[test]
fn coordinator_stays_for_a_thread_whatever_the_number_of_replicas() {
    for count in [2, 3, 5] {
        run(async {
            let replicas = Replicas::start(count, settings()).await;
            cancel_run(&replicas[0], &Default::default(), secs(121)).await;

            let others = async {
                replicas[0].shutdown().await;
                drop(replicas[1].lock("other").try_acquire().await.unwrap());
            };
            zip(others, expect_handover(&replicas[1], secs(120)..ms(120_300))).await;
        });
    }
}

#[test]
fn revocation_or_an_abrupt_shutdown_ends_the_stay() {
    for is_revoked in [false, true] {
        run(async {
            let (replicas, _) = start().await;
            let lease = leave_behind(&replicas[1]).await;
            replicas[1].shutdown().await;

            if is_revoked {
                assert_eq!(replicas[0].revoke(lease.token()).await, Ok(true));
            } else {
                replicas[1].shutdown_within(Duration::ZERO).await;
            }
            expect_handover(&replicas[0], secs(1)..TTL + ms(500)).await;

            replicas.env.sleep(secs(1)).await;
            assert!(replicas[0].member(replicas[1].id()).is_none());
        });
    }
}

#[test]
fn node_stays_after_its_last_handle_only_if_it_has_its_own_thread() {
    for (own_thread, expected) in [(true, secs(60)..ms(60_300)), (false, secs(1)..TTL + ms(500))] {
        run(async {
            let (replicas, resource) = start().await;
            let config = settings()
                .own_thread(own_thread)
                .seed(replicas[0].local_addr().to_string());
            let cluster = replicas.env.start(config).await.unwrap();
            replicas.env.sleep(secs(3)).await;

            cancel_run(&cluster, &resource, secs(61)).await;
            drop(cluster);
            expect_handover(&replicas[0], expected).await;
        });
    }
}

#[test]
fn node_that_is_alone_does_not_stay() {
    run(async {
        let replicas = Replicas::start(1, Config::default().locks(Locks::alone())).await;
        let lease = leave_behind(&replicas[0]).await;
        replicas[0].shutdown().await;
        assert_eq!(lease.remaining(), Duration::ZERO);
    });
}

#[test]
fn plain_shutdown_waits_for_a_shards_lease_no_longer_than_its_ttl() {
    run(async {
        let (replicas, resource) = start().await;
        let shards = replicas[1].shards(KEY, 1).run(async |_, lease: Lease| {
            while !lease.should_finish() {
                resource.spawn(lease.clone(), secs(100)).await;
            }
            Ok(())
        });
        let stop = async {
            replicas.env.sleep(secs(5)).await;
            replicas.env.timeout(secs(15), replicas[1].shutdown()).await
        };
        assert_eq!(zip(shards, stop).await, (Ok(()), Some(())));
    });
}
