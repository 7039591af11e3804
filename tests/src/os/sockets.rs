//! Addresses and address families of real sockets.

use crate::{Runtime, cluster, config, finish, shutdown, start, wait_for_members, wait_until_async};
use quorate::status::NotReady;
use quorate::{ClusterEvent, Config, Locks, ReadyError, StartError};
use std::net::UdpSocket;

scenarios! {
    on [tokio, smol, async_std]:
    nodes_join_over_ipv6,
    nodes_join_over_both_families_by_default,
    nodes_join_when_seeds_are_second_addresses,
    node_reports_why_it_is_not_ready,
    bind_error_contains_address,
}

/// Nodes connect over IPv6, if it is available.
async fn nodes_join_over_ipv6(rt: Runtime) {
    if UdpSocket::bind("[::1]:0").is_err() {
        eprintln!("no IPv6 on this machine; skipped");
        return;
    }
    let nodes = cluster(rt, 2, || config().bind("[::1]:0")).await;
    assert!(nodes[0].members()[0].addr.is_ipv6());
    shutdown(rt, nodes).await;
}

/// Nodes with the default `bind` are reachable over IPv4 and IPv6.
async fn nodes_join_over_both_families_by_default(rt: Runtime) {
    if UdpSocket::bind("[::1]:0").is_err() {
        eprintln!("no IPv6 on this machine; skipped");
        return;
    }
    // The default, except for the port, which may be in use.
    let config = || config().bind(Config::default().bind.replace("5000", "0"));
    let mut nodes = vec![start(rt, config()).await];
    let port = nodes[0].local_addr().port();
    for seed in ["127.0.0.1", "[::1]"] {
        nodes.push(start(rt, config().seed(format!("{seed}:{port}"))).await);
    }
    wait_for_members(rt, &nodes).await;
    shutdown(rt, nodes).await;
}

/// A seed can be any of a host's addresses, such as 127.0.1.1, which Debian assigns to the host name.
async fn nodes_join_when_seeds_are_second_addresses(rt: Runtime) {
    if UdpSocket::bind("127.0.1.1:0").is_err() {
        eprintln!("127.0.1.1 is not an address of this machine; skipped");
        return;
    }
    let config = || config().bind("0.0.0.0:0").locks(Locks::cluster_size(3));
    let mut nodes = vec![start(rt, config()).await];
    let seed = format!("127.0.1.1:{}", nodes[0].local_addr().port());
    for _ in 0..2 {
        nodes.push(start(rt, config().seed(seed.clone())).await);
    }
    wait_for_members(rt, &nodes).await;
    for node in &nodes {
        finish(rt, "readiness", node.ready()).await.expect("ready");
    }
    shutdown(rt, nodes).await;
}

/// `health` and an event report the reason. `ready` also fails with it if only a config change can help.
async fn node_reports_why_it_is_not_ready(rt: Runtime) {
    let addr_of = |socket: &UdpSocket| socket.local_addr().expect("the socket is bound");
    let silent = UdpSocket::bind("127.0.0.1:0").expect("a port");
    // This port is freed immediately, for a node whose only seed is itself.
    let own = addr_of(&UdpSocket::bind("127.0.0.1:0").expect("a port"));

    let addr = addr_of(&silent);
    let other_family = NotReady::address_family("[::1]:9".parse().expect("an address"));
    let cases = [
        (config().seed(addr.to_string()), NotReady::no_answer(addr, 0)),
        (
            config().bind(own.to_string()).seed(own.to_string()),
            NotReady::only_itself(own),
        ),
        (config().seed("[::1]:9"), other_family.clone()),
    ];

    let mut nodes = Vec::new();
    for (config, reason) in cases {
        let node = start(rt, config.locks(Locks::cluster_size(3))).await;
        let events = node.events();
        nodes.push((node, events, reason));
    }

    for (node, _, reason) in &nodes {
        wait_until_async(rt, &reason.to_string(), async || {
            node.health().await.expect("running").not_ready.as_ref() == Some(reason)
        })
        .await;
    }

    let (_, events, reason) = &mut nodes[0];
    finish(rt, "the event", async {
        while events.next().await != Some(ClusterEvent::NotReady(reason.clone())) {}
    })
    .await;

    let ready = finish(rt, "readiness fails", nodes[2].0.ready()).await;
    assert_eq!(ready, Err(ReadyError::Misconfigured(other_family)));

    shutdown(rt, nodes.into_iter().map(|(node, ..)| node).collect()).await;

    // The reason is the system resolver's own text.
    let unresolved = config().seed("does-not-exist.invalid");
    let node = start(rt, unresolved.locks(Locks::cluster_size(3))).await;
    wait_until_async(rt, "a failed lookup", async || {
        let not_ready = node.health().await.expect("running").not_ready;
        matches!(not_ready, Some(NotReady::NotResolved { host, .. }) if host == "does-not-exist.invalid")
    })
    .await;
    shutdown(rt, vec![node]).await;
}

/// If an address cannot be bound, the error contains it.
async fn bind_error_contains_address(rt: Runtime) {
    let first = start(rt, config()).await;
    let addr = first.local_addr();
    match rt.start(config().bind(addr.to_string())).await {
        Err(StartError::Bind { addr: named, .. }) => assert_eq!(named, addr),
        other => panic!("{other:?}"),
    }
    let foreign = rt
        .start(config().bind("203.0.113.1:5000"))
        .await
        .expect_err("not of this machine");
    assert!(
        foreign
            .to_string()
            .starts_with("failed to bind to 203.0.113.1:5000"),
        "{foreign}"
    );
    shutdown(rt, vec![first]).await;
}
