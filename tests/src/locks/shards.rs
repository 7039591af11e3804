//! Shards that the replicas divide among themselves.

use super::{LONG, SHORT, group, group_with_faulty_node};
use crate::{Runtime, TIMEOUT, finish, shutdown, spawn_until_dropped, wait_until, wait_until_async};
use core::future::pending;
use core::time::Duration;
use quorate::{Cluster, Lease, LockError, MessageError, NodeId};
use smol::future::zip;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

scenarios! {
    shards_are_balanced_when_replicas_join_and_leave,
    shards_move_when_replica_is_cut_off,
    shard_finishes_before_it_moves,
    shard_waits_for_its_handlers_when_it_moves,
    finishing_replica_gets_requests_and_keeps_its_number,
    one_replica_runs_more_shards_than_it_may_request,
    shards_report_wrong_numbers,
}

// This scenario measures time, so it needs a simulated clock.
scenarios! {
    on [simulated]:
    shards_pause_briefly_when_replicas_are_replaced,
}

/// Records where the shards run.
#[derive(Clone, Default)]
struct Board(Arc<Mutex<Record>>);

#[derive(Default)]
struct Record {
    running: BTreeMap<usize, NodeId>,
    /// The token and the end of the last work of each shard.
    last: BTreeMap<usize, (u64, Duration)>,
    starts: usize,
    overlaps: usize,
    longest_pause: Duration,
}

/// The work of a shard, which ends when it is dropped.
struct Running(Board, usize, u64, Runtime);

impl Drop for Running {
    fn drop(&mut self) {
        let mut record = self.0.record();
        record.running.remove(&self.1);
        record.last.insert(self.1, (self.2, self.3.now()));
    }
}

impl Board {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.0.lock().expect("no panic")
    }

    fn begin(&self, rt: Runtime, node: NodeId, shard: usize, lease: &Lease) -> Running {
        let mut record = self.record();
        let (token, ended) = record.last.get(&shard).copied().unwrap_or((0, rt.now()));
        let overlaps = record.running.insert(shard, node).is_some() || lease.token() <= token;
        record.overlaps += usize::from(overlaps);
        record.starts += 1;
        record.longest_pause = record.longest_pause.max(rt.now() - ended);
        Running(self.clone(), shard, lease.token(), rt)
    }

    /// Lets a node take part until the result is dropped. Its work never returns.
    fn join(&self, rt: Runtime, node: &Cluster, count: usize, ttl: Duration) -> async_channel::Sender<()> {
        let (board, id) = (self.clone(), node.id());
        spawn_until_dropped(
            rt,
            node.shards("s", count).ttl(ttl).run(move |shard, lease| {
                let running = board.begin(rt, id, shard, &lease);
                async move {
                    let _running = running;
                    pending().await
                }
            }),
        )
    }

    /// Waits until all shards run on these nodes, evenly divided. Returns the number of starts since the last call.
    async fn settle(&self, rt: Runtime, nodes: &[Cluster], count: usize) -> usize {
        let shards = nodes[0].shards("s", count);
        wait_until_async(rt, "the shards are divided", async || {
            let running = self.record().running.clone();
            let load = |node: &Cluster| running.values().filter(|&&id| id == node.id()).count();
            let loads = nodes.iter().map(load);
            let is_even = loads
                .clone()
                .all(|load| (count / nodes.len()..=count.div_ceil(nodes.len())).contains(&load));
            let mut is_settled = is_even && loads.sum::<usize>() == count;
            for (shard, node) in running {
                is_settled = is_settled && shards.owner(shard).await == Ok(Some(node));
            }
            is_settled
        })
        .await;
        assert_eq!(self.record().overlaps, 0);
        core::mem::take(&mut self.record().starts)
    }
}

/// Only nodes that call `run` get shards. Any node finds their owners, and reaches them with requests.
async fn shards_are_balanced_when_replicas_join_and_leave(rt: Runtime) {
    let (nodes, board) = (group(rt).await, Board::default());
    let (shards, topic) = (nodes[2].shards("s", 16), nodes[2].topic::<(), String>("key"));
    assert_eq!(shards.owner(0).await, Ok(None));
    let serve = |node: &Cluster| {
        let key =
            |(), caller: quorate::Caller| async { Ok(caller.lease.ok_or("no lease")?.key().to_owned()) };
        spawn_until_dropped(rt, node.topic("key").serve(key))
    };
    let _serving: Vec<_> = nodes.iter().map(serve).collect();
    let request_each = async || {
        for shard in 0..16 {
            assert_eq!(shards.request(shard, &topic, &()).await, Ok(format!("s/{shard}")));
        }
    };
    let mut replicas = Vec::new();
    for joined in 1..=3 {
        replicas.push(board.join(rt, &nodes[joined - 1], 16, LONG));
        request_each().await;
        let starts = board.settle(rt, &nodes[..joined], 16).await;
        assert!(joined == 3 || starts == 16 / joined, "{starts}");
    }
    replicas.remove(0);
    request_each().await;
    board.settle(rt, &nodes[1..], 16).await;
    finish(rt, "a shutdown", nodes[1].shutdown()).await;
    board.settle(rt, &nodes[2..], 16).await;
    shutdown(rt, nodes).await;
}

/// The work on a replica that is cut off ends before the other replicas begin.
async fn shards_move_when_replica_is_cut_off(rt: Runtime) {
    let ((nodes, third), board) = (group_with_faulty_node(rt).await, Board::default());
    let _replicas: Vec<_> = nodes.iter().map(|node| board.join(rt, node, 7, SHORT)).collect();
    board.settle(rt, &nodes, 7).await;
    third.cut_off();
    board.settle(rt, &nodes[..2], 7).await;
    third.crash(rt).await;
    shutdown(rt, nodes).await;
}

/// Work learns that its shard moves or its node stops, and keeps its lock until it has finished.
async fn shard_finishes_before_it_moves(rt: Runtime) {
    let (nodes, board) = (group(rt).await, Board::default());
    let (sender, finished) = async_channel::unbounded();
    let (id, first_board, last) = (nodes[0].id(), board.clone(), sender.clone());
    let shards = nodes[0].shards("s", 4).ttl(LONG).finish_within(TIMEOUT);
    let run = shards.run(move |shard, lease| {
        let (running, sender) = (first_board.begin(rt, id, shard, &lease), sender.clone());
        async move {
            lease.finish_requested().await;
            rt.sleep(Duration::from_millis(200)).await;
            sender.try_send(lease.is_held()).expect("open");
            drop(running);
        }
    });
    rt.spawn(async move { _ = last.try_send(run.await.is_ok()) });
    board.settle(rt, &nodes[..1], 4).await;
    let _second = board.join(rt, &nodes[1], 4, LONG);
    board.settle(rt, &nodes[..2], 4).await;
    assert_eq!(finished.len(), 2);
    finish(rt, "a shutdown", nodes[0].shutdown_within(10 * TIMEOUT)).await;
    board.settle(rt, &nodes[1..2], 4).await;
    wait_until(rt, "four shards and `run` have ended", || finished.len() == 5).await;
    assert!((0..5).all(|_| finished.try_recv() == Ok(true)));
    shutdown(rt, nodes).await;
}

/// The handler of a request for a shard is a part of the old work, which ends before the new work begins.
async fn shard_waits_for_its_handlers_when_it_moves(rt: Runtime) {
    let (nodes, board) = (group(rt).await, Board::default());
    let first = board.join(rt, &nodes[0], 2, LONG);
    board.settle(rt, &nodes[..1], 2).await;
    let (begin, begun) = async_channel::bounded(2);
    let handler = move |(), caller: quorate::Caller| {
        let begin = begin.clone();
        async move {
            let lease = caller.lease.ok_or("no lease")?;
            begin.send(()).await?;
            // Only one of the two shards moves.
            crate::within(rt, Duration::from_secs(2), lease.finish_requested()).await;
            rt.sleep(Duration::from_millis(200)).await;
            Ok(lease.is_held())
        }
    };
    let _serving = spawn_until_dropped(rt, nodes[0].topic("t").serve(handler));
    let (shards, topic) = (nodes[2].shards("s", 2), nodes[2].topic::<(), bool>("t"));
    let join = async {
        zip(begun.recv(), begun.recv())
            .await
            .0
            .expect("both handlers have begun");
        board.join(rt, &nodes[1], 2, LONG)
    };
    let (held, second) = zip(
        zip(shards.request(0, &topic, &()), shards.request(1, &topic, &())),
        join,
    )
    .await;
    assert_eq!(held, (Ok(true), Ok(true)));
    board.settle(rt, &nodes[..2], 2).await;
    drop((first, second));
    shutdown(rt, nodes).await;
}

/// A replica that finishes its work is no longer in the plan. It still gets the requests for its shards, and still keeps
/// replicas with another number of shards out.
async fn finishing_replica_gets_requests_and_keeps_its_number(rt: Runtime) {
    let nodes = group(rt).await;
    let (shards, topic) = (nodes[1].shards("s", 1), nodes[1].topic::<(), ()>("t"));
    let _serving = spawn_until_dropped(rt, nodes[0].topic::<(), ()>("t").serve(|(), _| async { Ok(()) }));
    let running = spawn_until_dropped(rt, nodes[0].shards("s", 1).ttl(LONG).run(|_, _| pending()));
    assert_eq!(shards.request(0, &topic, &()).await, Ok(()));
    let meanwhile = async {
        wait_until_async(rt, "the replica has left the plan", async || {
            shards.owner(0).await == Ok(None)
        })
        .await;
        assert_eq!(shards.request(0, &topic, &()).await, Ok(()));
        let other = nodes[2].shards("s", 2).run(|_, _| pending()).await;
        assert_eq!(
            other,
            Err(LockError::OtherShardCount { own: 2, others: 1 }.into())
        );
        drop(running);
    };
    finish(
        rt,
        "the end",
        zip(nodes[0].shutdown_within(10 * TIMEOUT), meanwhile),
    )
    .await;
    shutdown(rt, nodes).await;
}

/// A node may have 1,024 open requests.
async fn one_replica_runs_more_shards_than_it_may_request(rt: Runtime) {
    let (nodes, board) = (group(rt).await, Board::default());
    let _replica = board.join(rt, &nodes[0], 1500, LONG);
    assert_eq!(board.settle(rt, &nodes[..1], 1500).await, 1500);
    assert_eq!(
        nodes[0]
            .stats()
            .await
            .expect("the node runs")
            .lock_requests_failed,
        0
    );
    shutdown(rt, nodes).await;
}

/// Numbers out of range, and a number that differs from that of the earlier replicas, are errors.
async fn shards_report_wrong_numbers(rt: Runtime) {
    let (nodes, board) = (group(rt).await, Board::default());
    let _replica = board.join(rt, &nodes[0], 4, LONG);
    board.settle(rt, &nodes[..1], 4).await;
    let other = LockError::OtherShardCount { own: 5, others: 4 };
    for count in [0, 10_001, 5] {
        let shards = nodes[1].shards("s", count);
        let error = shards.owner(0).await.expect_err("a wrong number");
        assert!(error.to_string().contains(&count.to_string()), "{error}");
        assert_eq!(error == other, count == 5);
        assert_eq!(
            finish(rt, "an error", shards.run(|_, _| pending())).await,
            Err(error.into())
        );
    }
    let beyond = nodes[1]
        .shards("s", 4)
        .request(4, &nodes[1].topic::<(), ()>("t"), &())
        .await;
    assert!(
        matches!(beyond, Err(MessageError::Lookup(LockError::Invalid(_)))),
        "{beyond:?}"
    );
    assert_eq!(board.settle(rt, &nodes[..1], 4).await, 0);
    shutdown(rt, nodes).await;
}

/// Ten replicas with 1,000 shards are replaced one by one. This measures time, so it is only for the simulator.
#[cfg(feature = "simulated")]
async fn shards_pause_briefly_when_replicas_are_replaced(rt: Runtime) {
    let config = || crate::config().locks(quorate::Locks::best_effort());
    let (mut nodes, board) = (crate::cluster(rt, 10, config).await, Board::default());
    let ttl = config().max_ttl;
    super::wait_for_locks(rt, &nodes).await;
    let mut replicas: Vec<_> = nodes.iter().map(|node| board.join(rt, node, 1000, ttl)).collect();
    board.settle(rt, &nodes, 1000).await;
    let take_pause = || core::mem::take(&mut board.record().longest_pause);
    take_pause();
    for _ in 0..10 {
        let node = crate::start(rt, config().seed(nodes[9].local_addr().to_string())).await;
        replicas.push(board.join(rt, &node, 1000, ttl));
        nodes.push(node);
        let (starts, pause) = (board.settle(rt, &nodes, 1000).await, take_pause());
        assert!(
            starts < 150 && pause < Duration::from_millis(100),
            "{starts}, {pause:?}"
        );

        nodes.remove(0).shutdown().await;
        let (starts, pause) = (board.settle(rt, &nodes, 1000).await, take_pause());
        assert!(
            starts < 150 && pause < Duration::from_millis(100),
            "{starts}, {pause:?}"
        );
    }
    shutdown(rt, nodes).await;
}
