//! Which nodes can join a cluster, depending on their keys and settings.

use crate::{
    POLL_INTERVAL, Runtime, TIMEOUT, cluster, config, finish, key, lists, shutdown, start, wait_for_members,
    wait_until_async,
};
use core::time::Duration;
use quorate::status::{MetricValue, NotReady};
use quorate::{Config, KeyRing, Locks, ReadyError, SecretKey};

scenarios! {
    key_rotation_keeps_all_members,
    ready_fails_after_missed_rotation,
    node_with_other_settings_is_quarantined,
}

// This scenario needs real cryptography, without which missing and wrong keys aren't counted separately.
scenarios! {
    on [tokio]:
    nodes_with_other_keys_do_not_join,
}

/// Nodes with a different key, or none, can't join. Their attempts only show up in the counters.
async fn nodes_with_other_keys_do_not_join(rt: Runtime) {
    let nodes = cluster(rt, 2, config).await;
    let seed = nodes[0].local_addr().to_string();
    let base = || Config::default().seed(seed.clone()).bind("127.0.0.1:0");
    let wrong = start(rt, base().key(SecretKey::from_bytes([8; 32]))).await;
    let open = start(rt, base().insecure()).await;
    finish(rt, "readiness", open.ready()).await.expect("alone");
    wait_until_async(rt, "datagrams of both nodes are counted", async || {
        let stats = nodes[0].stats().await.expect("running");
        let has_dropped = |reason| {
            stats.iter().any(|metric| {
                metric.labels().eq([("reason", reason)]) && metric.value != MetricValue::Counter(0)
            })
        };
        has_dropped("UnknownKey") && has_dropped("OtherFlavor")
    })
    .await;
    assert!(
        !open.status().await.expect("running").secured && nodes[0].status().await.expect("running").secured
    );
    assert!(lists(&nodes[0], &nodes) && wrong.members().is_empty() && open.members().is_empty());
    shutdown(rt, nodes).await;
    shutdown(rt, vec![wrong, open]).await;
}

/// Rotating a running cluster's keys loses no members. `unknown_keys` reports a node that still has the old
/// key.
async fn key_rotation_keeps_all_members(rt: Runtime) {
    let nodes = cluster(rt, 3, config).await;
    let old = key();
    let new = SecretKey::from_bytes([8; 32]);

    for ring in [vec![old.clone(), new.clone()], vec![new.clone(), old.clone()]] {
        for node in &nodes {
            node.set_keys(KeyRing::from_keys(ring.clone()).expect("keys"))
                .await
                .expect("running");
        }
    }

    // Sessions switch to the new key within 30 s.
    let began = rt.now();
    for node in &nodes {
        loop {
            let usage = node.status().await.expect("running").key_usage;
            if usage
                .iter()
                .any(|usage| usage.key == new.id() && usage.peers == 2)
            {
                break;
            }
            assert!(rt.now() - began < 2 * TIMEOUT, "{usage:?}");
            rt.sleep(POLL_INTERVAL).await;
        }
    }

    for node in &nodes {
        node.set_keys(KeyRing::new(new.clone())).await.expect("running");
    }
    rt.sleep(Duration::from_secs(1)).await;
    assert!(nodes.iter().all(|node| lists(node, &nodes)));

    // This node missed the rotation: it has only the old key, and its seed has only the new one.
    let late = start(rt, config().seed(nodes[0].local_addr().to_string())).await;
    wait_until_async(rt, "the missing key is reported", async || {
        let unknown = nodes[0].status().await.expect("running").unknown_keys;
        unknown
            .iter()
            .any(|(addr, key)| *addr == late.local_addr() && *key == old.id())
    })
    .await;
    assert!(late.members().is_empty());

    shutdown(rt, vec![late]).await;
    shutdown(rt, nodes).await;
}

/// If a node has missed a rotation, its `ready` returns an error. With the right keys, it joins.
async fn ready_fails_after_missed_rotation(rt: Runtime) {
    // The nodes are each other's seeds, like a service's replicas, so the first port must be known before the
    // second node starts.
    let first = start(rt, config()).await;
    let addr = first.local_addr();
    let behind = start(rt, config().seed(addr.to_string())).await;
    shutdown(rt, vec![first]).await;

    let old = key();
    let new = SecretKey::from_bytes([8; 32]);
    let seed = behind.local_addr().to_string();
    let other = start(rt, config().bind(addr.to_string()).key(new.clone()).seed(seed)).await;

    // The node became ready with the first node, and stays ready until the second one dials it.
    wait_until_async(rt, "readiness fails", async || match behind.ready().await {
        Err(ReadyError::Misconfigured(NotReady::UnknownKey { addr: named, key, .. })) => {
            assert_eq!((named, key), (addr, new.id()));
            true
        }
        ready => {
            assert_eq!(ready, Ok(()));
            false
        }
    })
    .await;

    behind
        .set_keys(KeyRing::from_keys([new, old]).expect("keys"))
        .await
        .expect("running");
    let nodes = vec![behind, other];
    wait_for_members(rt, &nodes).await;
    finish(rt, "readiness", nodes[0].ready()).await.expect("ready");

    shutdown(rt, nodes).await;
}

/// A node with a different `cluster_size` is quarantined instead of joining, and both sides report it.
async fn node_with_other_settings_is_quarantined(rt: Runtime) {
    let nodes = cluster(rt, 2, || config().locks(Locks::cluster_size(3))).await;
    let other = start(
        rt,
        config()
            .locks(Locks::cluster_size(5))
            .seed(nodes[0].local_addr().to_string()),
    )
    .await;

    for (node, theirs) in [(&nodes[0], other.id()), (&other, nodes[0].id())] {
        wait_until_async(rt, "the other is quarantined", async || {
            let quarantined = node.status().await.expect("running").quarantined;
            let Some(found) = quarantined.iter().find(|q| q.id == theirs) else {
                return false;
            };
            let text = found.reasons[0].to_string();
            assert!(text.contains("cluster_size"), "{text}");
            true
        })
        .await;
    }
    assert!(lists(&nodes[0], &nodes) && other.members().is_empty());

    // With the same settings as the others, it joins.
    shutdown(rt, vec![other]).await;
    let fixed = start(
        rt,
        config()
            .locks(Locks::cluster_size(3))
            .seed(nodes[0].local_addr().to_string()),
    )
    .await;

    let mut all = nodes;
    all.push(fixed);
    wait_for_members(rt, &all).await;

    shutdown(rt, all).await;
}
