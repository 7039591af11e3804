//! Confirmed releases and lock ages.

use super::{LONG, acquire, group, group_config, wait_for_counts, wait_for_locks};
use crate::{FaultyNode, Runtime, finish, shutdown, start, wait_for_members};
use core::time::Duration;
use quorate::{Cluster, Config, LockError, PacketFilter};

scenarios! {
    try_lock_succeeds_on_any_node_when_release_has_returned,
    release_is_unconfirmed_and_work_is_finished_when_quorum_is_lost,
    ages_continue_when_leader_leaves,
}

/// After `release`, `run` or `step_down` returns, another node finds the lock free, even with packet loss.
async fn try_lock_succeeds_on_any_node_when_release_has_returned(rt: Runtime) {
    let mut nodes: Vec<Cluster> = Vec::new();
    for number in 0..3 {
        let config = seeded(group_config(), nodes.first());
        let node = rt.start_filtered(config, PacketFilter::loss(100, number)).await;
        nodes.push(node.expect("the node starts"));
    }

    wait_for_members(rt, &nodes).await;
    wait_for_locks(rt, &nodes).await;

    for round in 0..48 {
        let first = &nodes[round % 3];
        let next = &nodes[(round + 1 + round / 24) % 3];
        let key = &format!("k{round}");
        let election = first.elect(key).ttl(LONG);
        finish(rt, "a release", async {
            match round / 3 % 3 {
                0 => {
                    let guard = first.lock(key).ttl(LONG).await.expect("granted");
                    assert_eq!(guard.release().await, Ok(()));
                }
                1 => first.lock(key).ttl(LONG).run(async |_| ()).await.expect("done"),
                _ => assert_eq!(
                    election.campaign().await.expect("elected").step_down().await,
                    Ok(())
                ),
            }
        })
        .await;

        let taken = finish(rt, "an answer", next.lock(key).try_acquire()).await;
        assert!(taken.is_ok(), "round {round}: {taken:?}");
    }

    shutdown(rt, nodes).await;
}

fn seeded(config: Config, seed: Option<&Cluster>) -> Config {
    match seed {
        Some(seed) => config.seed(seed.local_addr().to_string()),
        None => config,
    }
}

/// Without a quorum, `release` fails long before the lease expires, and `run` still returns its work's
/// output.
async fn release_is_unconfirmed_and_work_is_finished_when_quorum_is_lost(rt: Runtime) {
    let config = || {
        group_config()
            .lock_ttl(LONG)
            .message_timeout(Duration::from_secs(2))
    };

    let node = FaultyNode::start(rt, config()).await;
    let cluster = &node.cluster;
    let mut nodes = vec![cluster.clone()];
    for _ in 0..2 {
        nodes.push(start(rt, seeded(config(), Some(cluster))).await);
    }
    wait_for_members(rt, &nodes).await;
    wait_for_locks(rt, &nodes).await;

    let guard = acquire(rt, cluster, "guard").await;
    let work = async |_| {
        node.cut_off();
        7
    };
    let output = finish(rt, "the end of the work", cluster.lock("run").run(work)).await;
    assert_eq!(output, Ok(7));

    let released = finish(rt, "the end of the release", guard.release()).await;
    assert_eq!(released, Err(LockError::Unconfirmed));

    shutdown(rt, nodes).await;
}

/// Holder and waiter ages are not reset by a leader change.
async fn ages_continue_when_leader_leaves(rt: Runtime) {
    const AGE: Duration = Duration::from_secs(2);
    let mut nodes = group(rt).await;

    let status = nodes[0].status().await.expect("the node runs");
    let position = nodes
        .iter()
        .position(|node| Some(node.id()) == status.consensus.coordinator);
    let leader = nodes.remove(position.unwrap_or(0));

    let guard = finish(rt, "a lock", nodes[0].lock("k").ttl(LONG).acquire()).await;
    let waiter = nodes[1].lock("k");
    rt.spawn(async move { drop(waiter.await) });
    wait_for_counts(rt, &nodes[0], "k", (1, 1)).await;

    // Followers apply an entry later than the leader, so their ages are lower.
    rt.sleep(2 * AGE).await;
    shutdown(rt, vec![leader]).await;

    let info = finish(rt, "an answer", nodes[0].lock_info("k")).await;
    let info = info.expect("an answer");
    assert!(
        info.holders[0].age >= AGE && info.waiters[0].age >= AGE,
        "{info:?}"
    );

    drop(guard.expect("granted"));
    shutdown(rt, nodes).await;
}
