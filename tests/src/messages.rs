//! Messages and requests between nodes.

use crate::{FaultyNode, Runtime, cluster, config, finish, shutdown, wait_for_members, wait_until};
use core::time::Duration;
use quorate::messages::{DeliveryError, SendRefusal};
use quorate::{Bytes, Cluster, Filter, SendError};

scenarios! {
    requests_return_replies,
    too_large_message_is_refused,
    request_fails_when_peer_leaves_or_crashes,
    slow_reader_delays_only_its_senders,
}

scenarios! {
    on [tokio, smol, async_std, simulated]:
    messages_arrive_in_order,
    large_message_arrives_despite_loss,
}

/// Answers every request with its own payload.
pub(crate) fn echo(rt: Runtime, node: &Cluster) {
    let mut messages = node.messages();
    rt.spawn(async move {
        while let Some(message) = messages.next().await {
            let payload = message.payload.clone();
            let _ = message.reply(payload).await;
        }
    });
}

/// A thousand messages arrive in the order in which they were sent.
async fn messages_arrive_in_order(rt: Runtime) {
    let nodes = cluster(rt, 2, config).await;
    let (sender, to) = (nodes[0].clone(), nodes[1].id());
    let (done, sent) = std::sync::mpsc::sync_channel(1);
    rt.spawn(async move {
        for n in 0..1000_u32 {
            sender.send_to(to, n.to_be_bytes()).await.expect("delivered");
        }
        let _ = done.send(());
    });
    let mut messages = nodes[1].messages();
    for n in 0..1000_u32 {
        let message = finish(rt, "the next message", messages.next())
            .await
            .expect("open");
        assert_eq!(message.payload, n.to_be_bytes()[..]);
    }
    wait_until(rt, "the last delivery", || sent.try_recv().is_ok()).await;
    drop(messages);
    shutdown(rt, nodes).await;
}

/// `request` and `request_all` return the replies.
async fn requests_return_replies(rt: Runtime) {
    let nodes = cluster(rt, 3, config).await;
    echo(rt, &nodes[1]);
    echo(rt, &nodes[2]);
    let second = Duration::from_secs(20);
    let reply = nodes[0]
        .request(nodes[1].id(), "one", second)
        .await
        .expect("answered");
    assert_eq!(reply, "one");
    let answers = nodes[0].request_all("all", second).await.expect("asked");
    assert_eq!(answers.len(), 2);
    assert!(
        answers
            .iter()
            .all(|answer| answer.result.as_ref().is_ok_and(|reply| reply == "all"))
    );
    // The request has its own timeout, which is shorter than `message_timeout`.
    let unread = nodes[1]
        .request(nodes[0].id(), "anybody?", Duration::from_millis(300))
        .await;
    assert_eq!(unread, Err(SendError::Undelivered(DeliveryError::Timeout)));
    shutdown(rt, nodes).await;
}

/// A message of 1 MiB arrives complete, although 5 % of the datagrams are lost.
async fn large_message_arrives_despite_loss(rt: Runtime) {
    let lossy = |seed| rt.start_filtered(config(), Filter::loss(50, seed));
    let a = lossy(1).await.expect("started");
    let b = rt
        .start_filtered(config().seed(a.local_addr().to_string()), Filter::loss(50, 2))
        .await
        .expect("started");
    let nodes = vec![a, b];
    wait_for_members(rt, &nodes).await;
    let payload: Vec<u8> = (0..1_u32 << 20)
        .map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let payload = Bytes::from(payload);
    let mut messages = nodes[1].messages();
    finish(rt, "delivery", nodes[0].send_to(nodes[1].id(), &payload))
        .await
        .expect("delivered");
    let message = finish(rt, "the message", messages.next()).await.expect("open");
    assert!(message.payload == payload, "altered on the way");
    drop((message, messages));
    shutdown(rt, nodes).await;
}

/// A message above `max_message_size` is refused with an error that contains the limit.
async fn too_large_message_is_refused(rt: Runtime) {
    let nodes = cluster(rt, 2, || config().max_message_size(1000_usize)).await;
    let sent = nodes[0].send_to(nodes[1].id(), vec![0; 1001]).await;
    assert_eq!(
        sent,
        Err(SendError::Refused(SendRefusal::TooLarge {
            size: 1001,
            max: 1000
        }))
    );
    assert!(nodes[0].send_to(nodes[1].id(), vec![0; 1000]).await.is_ok());
    let to_self = nodes[0].send_to(nodes[0].id(), vec![0; 1001]).await;
    assert_eq!(to_self, sent);
    shutdown(rt, nodes).await;
}

/// A request ends before its timeout if the peer leaves or fails.
async fn request_fails_when_peer_leaves_or_crashes(rt: Runtime) {
    let a = crate::start(rt, config()).await;
    let seed = a.local_addr().to_string();
    for graceful in [true, false] {
        let faulty = FaultyNode::start(rt, config().seed(seed.clone())).await;
        wait_for_members(rt, &[a.clone(), faulty.cluster.clone()]).await;
        let id = faulty.cluster.id();
        let mut inbox = faulty.cluster.messages();
        let caller = a.clone();
        let (done, outcome) = std::sync::mpsc::sync_channel(1);
        rt.spawn(async move {
            let _ = done.send(caller.request(id, "still there?", Duration::from_secs(600)).await);
        });
        let request = finish(rt, "the request", inbox.next()).await.expect("open");
        if graceful {
            faulty.cluster.shutdown().await;
        } else {
            faulty.crash(rt).await;
        }
        let mut result = None;
        wait_until(rt, "an outcome", || {
            result = outcome.try_recv().ok();
            result.is_some()
        })
        .await;
        assert_eq!(
            result,
            Some(Err(SendError::Undelivered(DeliveryError::PeerDisconnected)))
        );
        drop((request, inbox));
    }
    shutdown(rt, vec![a]).await;
}

/// A node that does not read its messages delays only their senders.
async fn slow_reader_delays_only_its_senders(rt: Runtime) {
    let nodes = cluster(rt, 3, || {
        config()
            .tune(|tuning| tuning.message_queue_size(16_usize).send_queue_size(64_usize))
            .message_timeout(Duration::from_secs(5))
    })
    .await;
    echo(rt, &nodes[2]);
    let (sender, slow) = (nodes[0].clone(), nodes[1].id());
    let (report, outcomes) = std::sync::mpsc::sync_channel(2000);
    for n in 0..2000_u32 {
        let (sender, report) = (sender.clone(), report.clone());
        rt.spawn(async move {
            let _ = report.send(sender.send_to(slow, n.to_be_bytes()).await);
        });
    }
    drop(report);
    // Meanwhile, the other peer answers, and no member counts as failed.
    let began = rt.now();
    while rt.now() - began < Duration::from_secs(5) {
        let reply = nodes[0]
            .request(nodes[2].id(), "and you?", Duration::from_secs(20))
            .await;
        assert_eq!(reply.expect("answered"), "and you?");
        rt.sleep(Duration::from_millis(50)).await;
    }
    assert!(nodes.iter().all(|node| crate::lists(node, &nodes)));
    let mut results = Vec::new();
    wait_until(rt, "2,000 outcomes", || {
        results.extend(outcomes.try_iter());
        results.len() == 2000
    })
    .await;
    let delivered = results.iter().filter(|result| result.is_ok()).count();
    // The queues of the driver and the core store some messages. The senders of all others get an error.
    assert!((16..1000).contains(&delivered), "{delivered}");
    let late = SendError::Undelivered(DeliveryError::Timeout);
    let full = SendError::Refused(SendRefusal::QueueFull { limit: 64 });
    let is_reported = |result: &&Result<(), SendError>| **result == Err(late) || **result == Err(full);
    assert_eq!(
        results.iter().filter(is_reported).count() + delivered,
        2000,
        "{results:?}"
    );
    let mut messages = nodes[1].messages();
    for _ in 0..delivered {
        finish(rt, "a message that was delivered", messages.next())
            .await
            .expect("open");
    }
    let after = finish(rt, "a message after the jam", nodes[0].send_to(slow, "again")).await;
    assert_eq!(after, Ok(()));
    drop(messages);
    shutdown(rt, nodes).await;
}
