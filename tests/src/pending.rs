//! How pending calls end when their node shuts down.

use crate::{Runtime, cluster, config, finish, shutdown, wait_until};
use core::time::Duration;
use quorate::messages::DeliveryError;
use quorate::{Bytes, Closed, SendError};

scenarios! {
    on [tokio, smol, async_std, simulated]:
    shutdown_ends_pending_calls,
}

/// At a shutdown, a thousand pending calls of all kinds end with the documented results. So do later calls.
async fn shutdown_ends_pending_calls(rt: Runtime) {
    #[derive(Debug, PartialEq)]
    enum End {
        Request(Result<Bytes, SendError>),
        Send(Result<(), SendError>),
        All(Vec<DeliveryError>),
        Later(Closed),
    }

    // The other two nodes read no messages, so that no call ends before the shutdown.
    let long = || config().message_timeout(Duration::from_secs(600));
    let mut nodes = cluster(rt, 3, long).await;
    let node = nodes.remove(0);
    let peers = [nodes[0].id(), nodes[1].id()];
    let (ended, ends) = std::sync::mpsc::channel();
    let timeout = Duration::from_secs(600);
    for n in 0..1000_usize {
        let (node, ended, to) = (node.clone(), ended.clone(), peers[n % 2]);
        rt.spawn(async move {
            let end = match n % 10 {
                0..6 => End::Request(node.request(to, "anybody?", timeout).await),
                // These fill the queues of the peers. Then the next message has to wait.
                6..8 => loop {
                    let sent = node.send_to(to, "read this").await;
                    if sent.is_err() {
                        break End::Send(sent);
                    }
                },
                8 => match node.request_all("anybody?", timeout).await {
                    Ok(answers) => End::All(answers.into_iter().filter_map(|a| a.result.err()).collect()),
                    Err(error) => End::Request(Err(error)),
                },
                _ => match node.request_each("anybody?", timeout).await {
                    Ok(mut answers) => {
                        let mut errors = Vec::new();
                        while let Some(answer) = answers.next().await {
                            errors.extend(answer.expect("one for each member").result.err());
                        }
                        End::All(errors)
                    }
                    Err(closed) => End::Later(closed),
                },
            };
            let _ = ended.send((n, end));
        });
    }
    rt.sleep(Duration::from_secs(1)).await;
    assert_eq!(ends.try_recv().ok(), None, "a call ended too early");
    // Further calls start while the node leaves, and race with its end.
    for _ in 0..8 {
        let (node, ended, to) = (node.clone(), ended.clone(), peers[0]);
        rt.spawn(async move {
            for n in 1000.. {
                let end = node.request(to, "still there?", timeout).await;
                let is_closed = end == Err(SendError::Closed(Closed)) && node.status().await.is_err();
                let _ = ended.send((n, End::Request(end)));
                if is_closed {
                    break;
                }
                rt.sleep(Duration::from_millis(1)).await;
            }
        });
    }
    drop(ended);
    finish(rt, "the shutdown", node.shutdown()).await;
    assert!(node.closed().await.is_ok());

    let mut count = [0; 3];
    let mut all_ended = false;
    wait_until(rt, "the end of every call", || {
        loop {
            match ends.try_recv() {
                Ok((_, End::Request(end))) => {
                    assert_eq!(end, Err(SendError::Closed(Closed)));
                    count[0] += 1;
                }
                Ok((_, End::Send(end))) => {
                    assert_eq!(end, Err(SendError::Closed(Closed)));
                    count[1] += 1;
                }
                Ok((_, End::All(errors))) => {
                    assert_eq!(errors, [DeliveryError::Leaving; 2]);
                    count[2] += 1;
                }
                // The node closed before the requests were submitted.
                Ok((_, End::Later(Closed))) => count[2] += 1,
                Err(error) => {
                    all_ended = error == std::sync::mpsc::TryRecvError::Disconnected;
                    return all_ended;
                }
            }
        }
    })
    .await;
    // If a `request_all` was not submitted in time, it ends with the error of a single request.
    assert!(all_ended && count[1] == 200 && count[2] <= 200, "{count:?}");
    assert!(count[0] + count[2] >= 808, "{count:?}");
    let events = finish(rt, "the end of events", node.events().next()).await;
    assert!(events.is_none());
    assert_eq!(node.cast(peers[0], "too late").await, Err(Closed));
    shutdown(rt, nodes).await;
}
