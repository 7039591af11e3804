//! Elections, campaigns and observers.

use super::{LONG, group, group_with_faulty_node, wait_for_counts};
use crate::{Runtime, finish, poll_once, shutdown, wait_until};
use core::pin::pin;
use core::time::Duration;
use quorate::status::MetricValue;
use quorate::{Cluster, LostReason};
use smol::future::zip;

scenarios! {
    candidate_leads_again_after_loss,
    candidates_lead_by_priority,
    disconnected_leader_stops_before_next_election,
    metrics_say_who_leads,
    requests_reach_leader_when_it_changes,
}

// This scenario measures time, so it needs a simulated clock.
scenarios! {
    on [simulated]:
    request_waits_for_inbox_which_ends_with_leadership,
}

/// The gauge is 1 only while the lease is held, and exists only while the node campaigns or leads.
async fn metrics_say_who_leads(rt: Runtime) {
    let gauge = async |node: &Cluster| {
        let stats = node.stats().await.expect("the node runs");
        let metric = stats.iter().find(|metric| metric.name == "is_leader")?;
        assert!(metric.labels().eq([("key", "boss")]));
        Some(metric.value == MetricValue::Gauge(1))
    };

    let nodes = group(rt).await;
    let first = finish(rt, "a leader", nodes[0].elect("boss").campaign()).await;
    let first = first.expect("elected");
    let mut campaign = pin!(nodes[1].elect("boss").campaign());
    assert!(poll_once(campaign.as_mut()).await.is_pending());
    assert_eq!(gauge(&nodes[0]).await, Some(true));
    assert_eq!(gauge(&nodes[1]).await, Some(false));
    assert_eq!(gauge(&nodes[2]).await, None);

    // The old leader keeps its `Leadership`, as if it hadn't noticed.
    assert_eq!(nodes[2].revoke(first.token()).await, Ok(true));
    finish(rt, "the loss", first.lost()).await;
    assert_eq!(gauge(&nodes[0]).await, Some(false));

    drop(first);
    let second = finish(rt, "the next leader", campaign).await.expect("elected");
    assert_eq!(gauge(&nodes[0]).await, None);
    assert_eq!(gauge(&nodes[1]).await, Some(true));

    drop(second);
    shutdown(rt, nodes).await;
}

/// A candidate that loses leadership campaigns again.
async fn candidate_leads_again_after_loss(rt: Runtime) {
    let nodes = group(rt).await;
    let (sender, tokens) = async_channel::unbounded();

    let lead = nodes[0].elect("boss").lead(|lease| {
        let sender = sender.clone();
        async move {
            sender.send(lease.token()).await.expect("the receiver exists");
            lease.finish_requested().await;
            Ok(())
        }
    });

    let revoke = async {
        while tokens.is_empty() {
            rt.sleep(Duration::from_millis(10)).await;
        }
        let leader = nodes[1].elect("boss").leader().await;
        let leader = leader.expect("an answer").expect("a leader");
        assert_eq!(nodes[1].revoke(leader.token).await, Ok(true));
        wait_until(rt, "the second term", || tokens.len() == 2).await;
        nodes[0].shutdown_within(LONG).await;
    };

    let (ended, ()) = finish(rt, "two terms", zip(lead, revoke)).await;
    let terms = [tokens.try_recv(), tokens.try_recv()].map(|token| token.expect("a term"));
    assert!(ended.is_ok() && terms[0] < terms[1]);

    shutdown(rt, nodes).await;
}

/// Candidates are elected in priority order. A cancelled campaign leaves the queue.
async fn candidates_lead_by_priority(rt: Runtime) {
    let nodes = group(rt).await;
    let election = |i: usize| nodes[i].elect("boss").value(format!("node-{i}")).ttl(LONG);

    let first = finish(rt, "an election", election(0).campaign())
        .await
        .expect("elected");
    assert_eq!((first.value(), first.check()), ("node-0", Ok(first.token())));

    let (ended, ends) = std::sync::mpsc::channel();
    for (i, priority) in [(1, 0), (2, 7)] {
        let candidate = election(i).priority(priority);
        let ended = ended.clone();
        rt.spawn(async move {
            let work = candidate
                .campaign()
                .await
                .map(|leadership| (i, leadership.token()));
            let _ = ended.send(work);
        });
        wait_for_counts(rt, &nodes[0], "boss", (1, i)).await;
    }

    // This candidate would be next, but it withdraws when its future is dropped.
    {
        let mut cancelled = pin!(election(1).priority(9).campaign());
        assert!(poll_once(cancelled.as_mut()).await.is_pending());
        wait_for_counts(rt, &nodes[0], "boss", (1, 3)).await;
    }
    wait_for_counts(rt, &nodes[0], "boss", (1, 2)).await;

    let leader = finish(rt, "an answer", election(2).leader()).await;
    assert_eq!(
        leader.map(|leader| leader.map(|leader| leader.value)),
        Ok(Some("node-0".into()))
    );

    let token = first.token();
    drop(first);
    let mut done: Vec<(usize, u64)> = Vec::new();
    wait_until(rt, "both have led", || {
        done.extend(ends.try_iter().map(|end| end.expect("the node was the leader")));
        done.len() == 2
    })
    .await;

    // The next leader may finish before the previous one's release is confirmed.
    done.sort_by_key(|&(_, token)| token);
    assert_eq!(done.iter().map(|done| done.0).collect::<Vec<_>>(), [2, 1]);
    assert!(token < done[0].1 && done[0].1 < done[1].1, "{token}, {done:?}");

    wait_for_counts(rt, &nodes[0], "boss", (0, 0)).await;
    assert_eq!(election(0).leader().await, Ok(None));
    shutdown(rt, nodes).await;
}

/// A partitioned leader stops working before its successor is elected. The other nodes see the new leader.
async fn disconnected_leader_stops_before_next_election(rt: Runtime) {
    let (nodes, third) = group_with_faulty_node(rt).await;
    let mut leaders = finish(rt, "an observer", nodes[0].elect("boss").observe())
        .await
        .expect("observes");

    let election = third.cluster.elect("boss").value("third");
    let leadership = finish(rt, "an election", election.clone().campaign())
        .await
        .expect("elected");

    third.cut_off();
    assert_eq!(
        finish(rt, "the loss", leadership.lost()).await,
        LostReason::Expired
    );
    assert!(election.lease().is_none());

    let second = nodes[1].elect("boss").value("second").ttl(LONG).campaign();
    let second = finish(rt, "an election", second).await.expect("elected");
    let seen = async {
        loop {
            if let Some(leader) = leaders.next().await.expect("the node runs")
                && leader.value == "second"
            {
                return leader.token;
            }
        }
    };
    assert_eq!(finish(rt, "the new leader", seen).await, second.token());

    second.step_down().await.expect("the node was the leader");
    third.crash(rt).await;
    drop(leaders);
    shutdown(rt, nodes).await;
}

/// Every node sends requests to the leader while leadership changes twice. Each request runs once, under a
/// valid lease.
async fn requests_reach_leader_when_it_changes(rt: Runtime) {
    let nodes = group(rt).await;
    let topic = |i: usize| nodes[i].topic::<u32, u64>("token");
    let elections = [0, 1, 2].map(|i| nodes[i].elect("boss").ttl(LONG));
    let nobody = topic(0).timeout(Duration::from_millis(100));
    let error = elections[0].request(&nobody, &0).await.expect_err("no leader");
    assert!(!error.may_have_run(), "{error}");

    for (n, leader) in (0..).zip(0..3) {
        for (i, election) in elections.iter().enumerate() {
            // Send the request after the old leader has stepped down, but before the new one is elected.
            let lead = async {
                rt.sleep(Duration::from_millis(20)).await;
                let leadership = elections[leader].clone().campaign().await.expect("elected");
                let (number, reply) = topic(leader).inbox(&leadership).next().await.expect("a request");
                reply.send(leadership.token());
                (number, leadership)
            };
            let (token, (number, leadership)) = zip(election.request(&topic(i), &n), lead).await;
            assert_eq!((number, token), (n, Ok(leadership.token())));
        }
    }
    shutdown(rt, nodes).await;
}

async fn request_waits_for_inbox_which_ends_with_leadership(rt: Runtime) {
    let nodes = group(rt).await;
    let election = nodes[1].elect("boss");
    let topic = nodes[1].topic::<(), u8>("t");
    let own = nodes[0].topic::<(), u8>("t");
    let leadership = nodes[0].elect("boss").campaign().await.expect("elected");
    let serve = async {
        rt.sleep(Duration::from_secs(1)).await;
        let mut replaced = own.inbox(&leadership);
        let mut inbox = own.inbox(&leadership);
        assert!(replaced.next().await.is_none());
        inbox.next().await.expect("a request").1.send(7);
        inbox
    };
    let (reply, mut inbox) = finish(rt, "a reply", zip(election.request(&topic, &()), serve)).await;
    assert_eq!(reply, Ok(7));

    let step_down = async {
        let (_, late) = inbox.next().await.expect("a request");
        leadership.step_down().await.expect("the node was the leader");
        late.send(8);
        assert!(inbox.next().await.is_none());
    };
    let reply = zip(election.request(&topic, &()), step_down).await.0;
    assert_eq!(reply.expect_err("no reply").cause, quorate::MessageError::Dropped);
    let plain = super::acquire(rt, &nodes[0], "plain").await;
    assert!(own.inbox(&plain).next().await.is_none());
    drop(plain);
    let error = election.request(&topic, &()).await.expect_err("no leader");
    assert_eq!(error.cause, quorate::MessageError::NoHolder);
    assert!(
        error.to_string().starts_with("request to the leader of"),
        "{error}"
    );
    shutdown(rt, nodes).await;
}
