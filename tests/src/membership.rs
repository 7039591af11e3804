//! Discovery and membership.

use crate::{
    FaultyNode, Runtime, cluster, config, finish, lists, shutdown, start, wait_for_members, wait_until,
};
use core::time::Duration;
use quorate::status::LeaveReason;
use quorate::{Cluster, ClusterEvent, Config, Events, NodeId, Role};

/// Waits for the event that a member has left or failed, and returns the reason.
async fn wait_for_departure<R: Runtime>(events: &mut Events, id: NodeId) -> LeaveReason {
    finish::<R, _>("a departure", async {
        loop {
            match events.next().await {
                Some(ClusterEvent::MemberLeft { member, reason }) if member.id == id => return reason,
                Some(_) => {}
                None => panic!("the events ended"),
            }
        }
    })
    .await
}

/// Nodes find each other by host name, by address, and through a third node.
pub async fn nodes_join_by_name_address_and_gossip<R: Runtime>() {
    let a = start::<R>(config().name("a")).await;
    let by_name = R::seed_by_name(a.local_addr());
    let b = start::<R>(config().name("b").metadata(*b"zone=2").seed(by_name)).await;
    let c = start::<R>(config().role(Role::Observer).seed(b.local_addr().to_string())).await;
    let nodes = [a, b, c];
    wait_for_members::<R>(&nodes).await;
    for node in &nodes {
        finish::<R, _>("readiness", node.ready()).await.expect("ready");
    }
    let details = || {
        nodes[2]
            .member(nodes[1].id())
            .is_some_and(|m| m.name == "b" && m.metadata == "zone=2")
    };
    wait_until::<R>("name and metadata", details).await;
    wait_until::<R>("the role", || {
        nodes[0]
            .member(nodes[2].id())
            .is_some_and(|m| m.role == Role::Observer)
    })
    .await;
    let found = nodes[0]
        .member_by_addr(nodes[1].local_addr())
        .map(|member| member.id);
    assert_eq!(found, Some(nodes[1].id()));
    shutdown::<R>(nodes.into()).await;
}

/// A crash is detected, and reported as a failure.
pub async fn crash_is_reported_as_failure<R: Runtime>() {
    let a = start::<R>(config()).await;
    let seed = a.local_addr().to_string();
    let b = start::<R>(config().seed(seed.clone())).await;
    let faulty = FaultyNode::start::<R>(config().seed(seed)).await;
    let id = faulty.cluster.id();
    let nodes = [a.clone(), b.clone(), faulty.cluster.clone()];
    wait_for_members::<R>(&nodes).await;
    let (mut ea, mut eb) = (a.events(), b.events());
    faulty.crash::<R>().await;
    assert_eq!(wait_for_departure::<R>(&mut ea, id).await, LeaveReason::Failed);
    assert_eq!(wait_for_departure::<R>(&mut eb, id).await, LeaveReason::Failed);
    assert!(lists(&a, &[a.clone(), b.clone()]));
    shutdown::<R>(vec![a, b]).await;
}

/// A shutdown is reported as a leave. Further calls on the node return an error.
pub async fn shutdown_is_reported_as_leave<R: Runtime>() {
    let mut nodes = cluster::<R>(3, config).await;
    let mut events = nodes[0].events();
    let stopped = nodes.pop().expect("three nodes");
    finish::<R, _>("a shutdown", stopped.shutdown()).await;
    finish::<R, _>("a second shutdown", stopped.shutdown()).await;
    assert_eq!(
        wait_for_departure::<R>(&mut events, stopped.id()).await,
        LeaveReason::Left
    );
    wait_for_members::<R>(&nodes).await;
    assert!(stopped.broadcast("too late").await.is_err());
    assert!(stopped.ready().await.is_err());
    shutdown::<R>(nodes).await;
}

/// When its last handle is dropped, a node leaves like after a shutdown.
pub async fn node_leaves_when_last_handle_is_dropped<R: Runtime>() {
    let mut nodes = cluster::<R>(2, config).await;
    let mut events = nodes[0].events();
    let dropped = nodes.pop().expect("two nodes");
    let id = dropped.id();
    drop(dropped);
    assert_eq!(wait_for_departure::<R>(&mut events, id).await, LeaveReason::Left);
    shutdown::<R>(nodes).await;
}

/// A restarted process is a new member, at its old address and at another one.
pub async fn restarted_process_is_new_member<R: Runtime>() {
    let a = start::<R>(config()).await;
    let seed = a.local_addr().to_string();
    let mut faulty = FaultyNode::start::<R>(config().seed(seed.clone())).await;
    wait_for_members::<R>(&[a.clone(), faulty.cluster.clone()]).await;
    let addr = faulty.cluster.local_addr().to_string();
    for bind in [addr, "127.0.0.1:0".into()] {
        let mut events = a.events();
        let old = faulty.cluster.id();
        faulty.crash::<R>().await;
        faulty = FaultyNode::start::<R>(config().bind(bind).seed(seed.clone())).await;
        assert_ne!(wait_for_departure::<R>(&mut events, old).await, LeaveReason::Left);
        wait_for_members::<R>(&[a.clone(), faulty.cluster.clone()]).await;
    }
    shutdown::<R>(vec![a, faulty.cluster]).await;
}

/// A quorum is present when enough voters have joined. Then a broadcast reaches all members.
pub async fn broadcast_waits_for_quorum<R: Runtime>() {
    let group_config = || config().cluster_size(3);
    let a = start::<R>(group_config()).await;
    assert_eq!((a.quorum_size(), a.has_quorum()), (2, false));
    let waiting = a.clone();
    let (done, outcome) = std::sync::mpsc::sync_channel(1);
    R::spawn(async move {
        waiting.wait_for_quorum().await.expect("a quorum");
        let _ = done.send(());
    });
    R::sleep(Duration::from_millis(300)).await;
    assert!(outcome.try_recv().is_err(), "one of three is no quorum");
    let b = start::<R>(group_config().seed(a.local_addr().to_string())).await;
    wait_until::<R>("a quorum", || outcome.try_recv().is_ok()).await;
    let deliveries = finish::<R, _>("a broadcast", a.broadcast("hello"))
        .await
        .expect("sent");
    assert_eq!(deliveries.len(), 1);
    assert_eq!((deliveries[0].to, deliveries[0].result), (b.id(), Ok(())));
    shutdown::<R>(vec![b]).await;
    wait_until::<R>("the quorum is lost", || !a.has_quorum()).await;
    shutdown::<R>(vec![a]).await;
}

/// A broadcast reaches all of twenty nodes in one process.
pub async fn broadcast_reaches_twenty_nodes<R: Runtime>() {
    let nodes = cluster::<R>(20, config).await;
    let deliveries = finish::<R, _>("a broadcast", nodes[7].broadcast("to all"))
        .await
        .expect("sent");
    assert_eq!(deliveries.len(), 19);
    assert!(
        deliveries.iter().all(|delivery| delivery.result.is_ok()),
        "{deliveries:?}"
    );
    let mut messages: Vec<_> = nodes.iter().map(Cluster::messages).collect();
    for (i, messages) in messages.iter_mut().enumerate().filter(|(i, _)| *i != 7) {
        let message = finish::<R, _>("the message", messages.next())
            .await
            .expect("open");
        assert_eq!(message.payload, "to all", "node {i}");
    }
    drop(messages);
    shutdown::<R>(nodes).await;
}

/// The error of an invalid config names all wrong fields.
pub async fn error_names_all_invalid_settings<R: Runtime>() {
    let invalid = Config::default()
        .bind("somewhere")
        .max_seats(0)
        .max_message_size(0_usize);
    let text = R::start(invalid).await.expect_err("wrong").to_string();
    for part in ["security", "bind", "somewhere", "max_seats", "max_message_size"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

/// If a seed name cannot be resolved, the node reports an event and continues with its other seeds.
pub async fn unresolved_seed_is_reported<R: Runtime>() {
    let node = start::<R>(config()).await;
    let other = start::<R>(
        config()
            .seed("does-not-exist.invalid")
            .seed(node.local_addr().to_string()),
    )
    .await;
    let mut events = other.events();
    other.refresh().await.expect("running");
    let failed_host = finish::<R, _>("a warning", async {
        loop {
            match events.next().await {
                Some(ClusterEvent::ResolveFailed { host }) => return host,
                Some(_) => {}
                None => panic!("the events ended"),
            }
        }
    })
    .await;
    assert_eq!(failed_host, "does-not-exist.invalid");
    wait_for_members::<R>(&[node.clone(), other.clone()]).await;
    finish::<R, _>("readiness", other.ready())
        .await
        .expect("ready without that name");
    shutdown::<R>(vec![node, other]).await;
}

/// Clusters with different names remain separate, even with a common seed.
pub async fn clusters_with_other_names_stay_separate<R: Runtime>() {
    let first = cluster::<R>(2, || config().cluster_name("first")).await;
    let seed = first[0].local_addr().to_string();
    let second = cluster::<R>(2, || config().cluster_name("second").seed(seed.clone())).await;
    R::sleep(Duration::from_secs(1)).await;
    assert!(first.iter().all(|node| lists(node, &first)));
    assert!(second.iter().all(|node| lists(node, &second)));
    shutdown::<R>(first).await;
    shutdown::<R>(second).await;
}
