//! Messages and requests that are delayed, refused or not answered.

use crate::messages::echo;
use crate::{
    Runtime, TIMEOUT, cluster, config, finish, poll_once, shutdown, start, wait_for_members, wait_until,
};
use core::pin::pin;
use core::task::Poll;
use core::time::Duration;
use quorate::messages::{DeliveryError, ReplyRefusal, SendRefusal};
use quorate::{Bytes, Closed, Cluster, Incoming, ReplyError, SendError};

scenarios! {
    broadcasts_fail_without_quorum,
    readers_share_casts_in_order,
    invalid_replies_are_refused,
    answers_arrive_one_by_one,
    undeliverable_messages_are_refused,
}

const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

/// Without a quorum, broadcasts and requests to all members end with `NoQuorum` after their timeout. Messages of
/// `cast_all` are sent when a quorum is present.
async fn broadcasts_fail_without_quorum(rt: Runtime) {
    let group_config = || config().cluster_size(3).message_timeout(Duration::from_secs(20));
    let impatient = start(rt, group_config().message_timeout(SHORT_TIMEOUT)).await;
    let sent = finish(rt, "an outcome", impatient.broadcast("anybody?")).await;
    assert_eq!(sent, Err(SendError::Undelivered(DeliveryError::NoQuorum)));
    let requested = finish(rt, "an outcome", impatient.request_all("anybody?", SHORT_TIMEOUT)).await;
    assert_eq!(requested, Err(SendError::Undelivered(DeliveryError::NoQuorum)));
    let mut answers = impatient
        .request_each("anybody?", SHORT_TIMEOUT)
        .await
        .expect("the node runs");
    let first = finish(rt, "an outcome", answers.next()).await;
    assert_eq!(first, Some(Err(SendError::Undelivered(DeliveryError::NoQuorum))));
    assert_eq!(answers.next().await, None);

    let a = start(rt, group_config()).await;
    for n in 0..3_u32 {
        a.cast_all(n.to_be_bytes()).await.expect("the node runs");
    }
    let b = start(rt, group_config().seed(a.local_addr().to_string())).await;
    let mut messages = b.messages();
    for n in 0..3_u32 {
        let message = finish(rt, "the message", messages.next()).await.expect("open");
        assert_eq!(
            (message.from, &message.payload[..]),
            (a.id(), &n.to_be_bytes()[..])
        );
    }
    drop((answers, messages));
    shutdown(rt, vec![impatient, a, b]).await;
}

/// Messages of `cast` arrive in order, and all readers of a node share one queue.
async fn readers_share_casts_in_order(rt: Runtime) {
    let nodes = cluster(rt, 2, config).await;
    let (sender, to) = (&nodes[0], nodes[1].id());
    let mut readers = [nodes[1].messages(), nodes[1].messages()];
    assert!(readers[0].try_next().is_none());
    for n in 0..200_u32 {
        sender.cast(to, n.to_be_bytes()).await.expect("the node runs");
    }
    sender.send_to(to, "the last").await.expect("delivered");
    let mut seen = Vec::new();
    loop {
        let reader = &mut readers[seen.len() % 2];
        let message = finish(rt, "the next message", reader.next()).await.expect("open");
        if message.payload == "the last" {
            break;
        }
        seen.push(message.payload);
    }
    let expected: Vec<Bytes> = (0..200_u32)
        .map(|n| Bytes::copy_from_slice(&n.to_be_bytes()))
        .collect();
    assert_eq!(seen, expected);
    drop(readers);
    shutdown(rt, nodes).await;
}

/// Sends a request from the first node to the second one. Returns the received request, and the pending call.
async fn send_request(rt: Runtime, nodes: &[Cluster], timeout: Duration) -> (Incoming, PendingCall) {
    let (caller, to) = (nodes[0].clone(), nodes[1].id());
    let (done, outcome) = std::sync::mpsc::sync_channel(1);
    rt.spawn(async move {
        let _ = done.send(caller.request(to, "?", timeout).await);
    });
    let mut messages = nodes[1].messages();
    let request = finish(rt, "the request", messages.next()).await.expect("open");
    (request, PendingCall(outcome))
}

struct PendingCall(std::sync::mpsc::Receiver<Result<Bytes, SendError>>);

impl PendingCall {
    async fn result(self, rt: Runtime) -> Result<Bytes, SendError> {
        let mut end = None;
        wait_until(rt, "the end of a request", || {
            end = self.0.try_recv().ok();
            end.is_some()
        })
        .await;
        end.expect("the request has ended")
    }
}

/// A reply fails if it is too large or too late, if the message is not a request, or if the node has shut down.
async fn invalid_replies_are_refused(rt: Runtime) {
    let nodes = cluster(rt, 2, || config().max_message_size(1000_usize)).await;
    let (request, call) = send_request(rt, &nodes, TIMEOUT).await;
    assert!(request.is_request() && request.remaining.is_some_and(|left| left <= TIMEOUT));
    assert_eq!(request.reply_now("at once"), Ok(()));
    assert_eq!(call.result(rt).await, Ok("at once".into()));

    let (request, call) = send_request(rt, &nodes, Duration::from_secs(5)).await;
    let large = request.reply(vec![0; 1001]).await;
    let (size, max) = (1001, 1000);
    assert_eq!(
        large,
        Err(ReplyError::Refused(ReplyRefusal::TooLarge { size, max }))
    );
    assert_eq!(
        call.result(rt).await,
        Err(SendError::Undelivered(DeliveryError::Timeout))
    );

    // Long enough for a busy machine to read the request in time.
    let limit = Duration::from_secs(2);
    let (request, call) = send_request(rt, &nodes, limit).await;
    assert_eq!(
        call.result(rt).await,
        Err(SendError::Undelivered(DeliveryError::Timeout))
    );
    // The receiver counts the timeout from the arrival of the request.
    rt.sleep(2 * limit).await;
    let late = finish(rt, "a refusal", request.reply("too late")).await;
    assert_eq!(late, Err(ReplyError::Refused(ReplyRefusal::NotOpen)));

    let mut messages = nodes[1].messages();
    nodes[0]
        .send_to(nodes[1].id(), "a message")
        .await
        .expect("delivered");
    let message = finish(rt, "the message", messages.next()).await.expect("open");
    assert!(!message.is_request() && message.remaining.is_none());
    assert_eq!(message.reply("why?").await, Err(ReplyError::NotARequest));

    let (request, _) = send_request(rt, &nodes, TIMEOUT).await;
    drop(messages);
    finish(rt, "a shutdown", nodes[1].shutdown()).await;
    assert_eq!(request.reply_now("too late"), Err(ReplyError::Closed(Closed)));
    shutdown(rt, nodes).await;
}

/// `request_each` returns each answer when it arrives. Dropping it does not wait for the others.
async fn answers_arrive_one_by_one(rt: Runtime) {
    let nodes = cluster(rt, 4, config).await;
    for node in &nodes[1..3] {
        echo(rt, node);
    }
    let mut silent = nodes[3].messages();
    let mut answers = nodes[0]
        .request_each("all", TIMEOUT * 10)
        .await
        .expect("the node runs");
    let mut from = Vec::new();
    for _ in 0..2 {
        let answer = finish(rt, "an answer", answers.next()).await;
        let answer = answer.expect("two members reply").expect("no error");
        assert_eq!(answer.result, Ok("all".into()));
        from.push(answer.from);
    }
    let mut expected = vec![nodes[1].id(), nodes[2].id()];
    from.sort();
    expected.sort();
    assert_eq!(from, expected);
    assert!(poll_once(pin!(answers.next())).await.is_pending());
    let request = finish(rt, "the request", silent.next()).await.expect("open");
    drop(answers);
    // The request was cancelled. Its late reply must not delay other messages.
    let _ = request.reply("too late").await;
    let sent = finish(rt, "a delivery", nodes[0].send_to(nodes[3].id(), "on with it")).await;
    assert_eq!(sent, Ok(()));
    drop(silent);
    shutdown(rt, nodes).await;
}

/// Messages and requests fail if a queue is full, if they are too large for the receiver, or if the
/// member is unknown.
async fn undeliverable_messages_are_refused(rt: Runtime) {
    let limit = 8;
    let a = start(rt, config().tune(|tuning| tuning.send_queue_size(limit))).await;
    let b = start(
        rt,
        config()
            .max_message_size(1000_usize)
            .seed(a.local_addr().to_string()),
    )
    .await;
    let nodes = vec![a, b];
    wait_for_members(rt, &nodes).await;
    let (node, to) = (&nodes[0], nodes[1].id());
    let large = finish(rt, "an outcome", node.send_to(to, vec![0; 1001])).await;
    assert_eq!(large, Err(SendError::Undelivered(DeliveryError::TooLarge)));
    let large = finish(rt, "an outcome", node.request(to, vec![0; 1001], TIMEOUT)).await;
    assert_eq!(large, Err(SendError::Undelivered(DeliveryError::TooLarge)));
    let stranger = quorate::NodeId::from_bytes([1; 16]);
    let unknown = finish(rt, "an outcome", node.request(stranger, "who?", TIMEOUT)).await;
    assert_eq!(
        unknown,
        Err(SendError::Refused(SendRefusal::UnknownPeer(stranger)))
    );

    // The receiver reads no messages. First its queues fill up, then those of this node.
    let mut waiting = Vec::new();
    let full = loop {
        let mut request = Box::pin(node.request(to, "read this", 10 * TIMEOUT));
        // If the request is refused, this happens as soon as the driver has taken it from its queue.
        let refused = poll_once(request.as_mut()).await;
        node.status().await.expect("the node runs");
        if let Poll::Ready(end) = refused {
            break end;
        }
        if let Poll::Ready(end) = poll_once(request.as_mut()).await {
            break end;
        }
        waiting.push(request);
        assert!(waiting.len() < 2000, "no queue is ever full");
    };
    assert_eq!(full, Err(SendError::Refused(SendRefusal::QueueFull { limit })));
    assert!(waiting.len() >= limit);
    drop(waiting);
    wait_for_members(rt, &nodes).await;
    echo(rt, &nodes[1]);
    let retry = finish(rt, "an answer", node.request(to, "again", TIMEOUT)).await;
    assert_eq!(retry, Ok("again".into()));
    shutdown(rt, nodes).await;
}
