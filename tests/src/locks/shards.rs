//! Shards that the replicas divide among themselves.

use super::{LONG, SHORT, group, group_with_faulty_node};
use crate::{Runtime, TIMEOUT, finish, shutdown, spawn_until_dropped, wait_until, wait_until_async};
use core::future::pending;
use core::time::Duration;
use quorate::locks::LockFilter;
use quorate::{Cluster, Lease, LockError, MessageError, NodeId};
use smol::future::zip;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

// This takes seconds of CPU time, so a busy machine would exceed the limit in real time.
scenarios!(on [simulated]: one_replica_runs_more_shards_than_it_may_request,);

scenarios! {
    shards_are_balanced_when_replicas_join_and_leave,
    shards_move_when_replica_is_cut_off,
    shard_finishes_before_it_moves,
    finishing_replica_keeps_its_number,
    shards_report_wrong_numbers,
    named_shards_follow_their_names,
    request_reaches_state_of_its_shard,
}

// This scenario measures time, so it needs a simulated clock.
scenarios! {
    on [simulated]:
    shards_move_once_and_pause_briefly_when_replicas_are_replaced,
    shards_stay_while_a_further_replica_keeps_crashing,
    shards_are_seldom_listed_when_nothing_changes,
    shard_stays_and_pauses_a_second_when_its_work_returns,
    shard_has_time_to_finish_when_its_name_is_removed,
    shards_are_taken_when_another_replica_does_not_follow_the_plan,
}

/// Records where the shards run.
#[derive(Clone, Default)]
struct Board(Arc<Mutex<Record>>);

#[derive(Default)]
struct Record {
    running: BTreeMap<usize, NodeId>,
    /// The token and end time of each shard's last run.
    last: BTreeMap<usize, (u64, Duration)>,
    starts: usize,
    overlaps: usize,
    longest_pause: Duration,
}

/// Marks a shard as running until dropped.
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

    /// Runs shards on a node until the result is dropped. Each shard replies to requests with its lock key.
    fn join(&self, rt: Runtime, node: &Cluster, count: usize, ttl: Duration) -> async_channel::Sender<()> {
        let board = self.clone();
        let id = node.id();
        let topic = node.topic::<(), String>("key");
        spawn_until_dropped(
            rt,
            node.shards("s", count).ttl(ttl).run(move |shard, lease| {
                let running = board.begin(rt, id, shard, &lease);
                let mut inbox = topic.inbox(&lease);
                async move {
                    let _running = running;
                    while let Some(((), reply)) = inbox.next().await {
                        reply.send(lease.key().into());
                    }
                    Ok(())
                }
            }),
        )
    }

    /// Waits until the shards are spread evenly over `nodes`. Returns the number of starts since the last
    /// call.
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

            // Each lookup is a round trip, and simulating a thousand of them takes a minute.
            let step = if count > 1_000 { 30 } else { 1 };
            for (shard, node) in running.into_iter().step_by(step) {
                is_settled = is_settled && shards.owner(shard).await == Ok(Some(node));
            }
            is_settled
        })
        .await;

        assert_eq!(self.record().overlaps, 0);
        core::mem::take(&mut self.record().starts)
    }
}

/// Only nodes that call `run` get shards, but any node can look up their owners and send them requests.
async fn shards_are_balanced_when_replicas_join_and_leave(rt: Runtime) {
    let nodes = group(rt).await;
    let board = Board::default();
    let shards = nodes[2].shards("s", 16);
    let topic = nodes[2].topic::<(), String>("key");

    assert_eq!(shards.owner(0).await, Ok(None));
    assert_eq!(nodes[2].shards("s", 1000).shard_of("abc"), 249);

    let request_each = async || {
        for shard in 0..16 {
            assert_eq!(
                shards.request(shard, &topic, &()).await,
                Ok(format!("shard:s/{shard}"))
            );
        }
    };

    let mut replicas = Vec::new();
    for joined in 1..=3 {
        replicas.push(board.join(rt, &nodes[joined - 1], 16, LONG));
        request_each().await;
        let starts = board.settle(rt, &nodes[..joined], 16).await;
        assert_eq!(starts, 16 / joined);
        if joined == 1 {
            let locks = nodes[0].list_locks(LockFilter::new().key("shard:s/*")).all();
            let locks = finish(rt, "a list", locks).await.expect("a quorum is present");
            let moves: Vec<_> = locks.iter().map(|lock| lock.get("moves")).collect();
            assert_eq!(moves, [None; 16], "no shard has moved yet");
        }
    }

    replicas.remove(0);
    request_each().await;
    board.settle(rt, &nodes[1..], 16).await;

    finish(rt, "a shutdown", nodes[1].shutdown()).await;
    board.settle(rt, &nodes[2..], 16).await;

    shutdown(rt, nodes).await;
}

/// A partitioned replica's work stops before the other replicas take it over.
async fn shards_move_when_replica_is_cut_off(rt: Runtime) {
    let (nodes, third) = group_with_faulty_node(rt).await;
    let board = Board::default();
    let _replicas: Vec<_> = nodes.iter().map(|node| board.join(rt, node, 7, SHORT)).collect();
    board.settle(rt, &nodes, 7).await;
    third.cut_off();
    board.settle(rt, &nodes[..2], 7).await;
    third.crash(rt).await;
    shutdown(rt, nodes).await;
}

/// Work is notified when its shard moves or its node shuts down, and keeps its lock until it finishes.
async fn shard_finishes_before_it_moves(rt: Runtime) {
    let nodes = group(rt).await;
    let board = Board::default();

    let (sender, finished) = async_channel::unbounded();
    let id = nodes[0].id();
    let first_board = board.clone();
    let last = sender.clone();
    let shards = nodes[0].shards("s", 4).ttl(LONG).finish_within(TIMEOUT);
    let run = shards.run(move |shard, lease| {
        let running = first_board.begin(rt, id, shard, &lease);
        let sender = sender.clone();
        async move {
            lease.finish_requested().await;
            rt.sleep(Duration::from_millis(200)).await;
            sender.try_send(lease.is_held()).expect("open");
            drop(running);
            Ok(())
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

/// A replica that is finishing its work has left the plan, but still keeps out replicas with a different
/// shard count.
async fn finishing_replica_keeps_its_number(rt: Runtime) {
    let nodes = group(rt).await;
    let running = spawn_until_dropped(rt, nodes[0].shards("s", 1).ttl(LONG).run(|_, _| pending()));
    wait_until_async(rt, "the work", async || {
        nodes[0]
            .stats()
            .await
            .is_ok_and(|stats| stats.shards_running == 1)
    })
    .await;

    let meanwhile = async {
        wait_until_async(rt, "the replica has left the plan", async || {
            let replicas = nodes[1].lock_info("shards:s").await.expect("a quorum").holders;
            replicas.iter().all(|row| row.get("stage") == Some("finishing"))
        })
        .await;
        let other = nodes[2].shards("s", 2).run(|_, _| pending()).await;
        assert_eq!(other, Err(LockError::other_shard_count(2, 1).into()));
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

/// A node can only have 1,024 requests in flight.
async fn one_replica_runs_more_shards_than_it_may_request(rt: Runtime) {
    let nodes = group(rt).await;
    let board = Board::default();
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

/// An out-of-range number is an error, and so is a shard count that differs from the existing replicas'.
async fn shards_report_wrong_numbers(rt: Runtime) {
    let nodes = group(rt).await;
    let board = Board::default();
    let _replica = board.join(rt, &nodes[0], 4, LONG);
    board.settle(rt, &nodes[..1], 4).await;

    let other = LockError::other_shard_count(5, 4);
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
    let cause = beyond.expect_err("a wrong number").cause;
    assert!(
        matches!(cause, MessageError::Lookup(LockError::Invalid(_))),
        "{cause:?}"
    );

    assert_eq!(board.settle(rt, &nodes[..1], 4).await, 0);
    shutdown(rt, nodes).await;
}

/// A shard runs as long as at least one replica lists its name.
async fn named_shards_follow_their_names(rt: Runtime) {
    let nodes = group(rt).await;
    let board = Board::default();

    let join = |node: &Cluster, names: [&str; 4]| {
        let shards = node.named_shards("s", names).ttl(LONG);
        let board = board.clone();
        let id = node.id();
        let run = shards.clone().run(move |name, lease| {
            let running = board.begin(rt, id, name.len(), &lease);
            async move {
                let _running = running;
                pending().await
            }
        });
        (shards, spawn_until_dropped(rt, run))
    };

    // The board identifies a shard by the length of its name.
    let names = ["a", "/*", "???", "replicas"];
    let [first, second] = [0, 1].map(|node| join(&nodes[node], names));
    let settle = async |expected: &[usize], loads: [usize; 2]| {
        wait_until_async(rt, "the shards follow", async || {
            let sets = nodes[2].list_shards().await.expect("a quorum");
            let load = |node: &Cluster| sets.get("s").and_then(|set| set.running.get(&node.id()).copied());
            board.record().running.keys().eq(expected)
                && [load(&nodes[0]), load(&nodes[1])] == loads.map(Some)
        })
        .await;
    };

    settle(&[1, 2, 3, 8], [2, 2]).await;

    first.0.set_names(["four"]).expect("a valid name");
    settle(&[1, 2, 3, 4, 8], [1, 4]).await;

    for (shards, _) in [&first, &second] {
        shards.set_names(["a", "four"]).expect("valid names");
    }
    settle(&[1, 4], [1, 1]).await;

    let error = first.0.set_names(["a", ""]).expect_err("an empty name");
    assert!(error.to_string().contains("must be 1 to 247"), "{error}");

    // The first replica has kept its only shard, so it may not have published its new names yet.
    wait_until_async(rt, "the list has the new names", async || {
        let set = &nodes[2].list_shards().await.expect("a quorum")["s"];
        (set.count, set.unowned) == (2, 0)
    })
    .await;
    assert_eq!(board.record().overlaps, 0);

    let numbered = nodes[2].shards("s", 2).run(|_, _| pending()).await;
    assert_eq!(numbered, Err(LockError::other_shard_count(2, 0).into()));

    shutdown(rt, nodes).await;
}

/// A request waits until the work has loaded its state. An error names the shard and the replica.
async fn request_reaches_state_of_its_shard(rt: Runtime) {
    let nodes = group(rt).await;

    let served = nodes[0].topic::<(), String>("t");
    let work = move |name: String, lease: Lease| {
        let served = served.clone();
        async move {
            rt.sleep(Duration::from_millis(if name == "hangs" { 1 << 30 } else { 200 }))
                .await;
            let mut inbox = served.inbox(&lease);
            while let Some(((), reply)) = inbox.next().await {
                reply.send(format!("state of {name}"));
            }
            Ok(())
        }
    };
    let _running = spawn_until_dropped(rt, nodes[0].named_shards("s", ["a", "b", "hangs"]).run(work));

    let shards = nodes[1].named_shards("s", [""; 0]);
    let topic = nodes[1].topic::<(), String>("t");
    for name in ["a", "b"] {
        assert_eq!(
            shards.request(name, &topic, &()).await,
            Ok(format!("state of {name}"))
        );
    }

    let topic = topic.timeout(SHORT);
    let error = shards.request("hangs", &topic, &()).await.expect_err("no inbox");
    let text = error.to_string();
    assert!(
        text.contains("\"shard:s/hangs\" on replica") && !error.may_have_run(),
        "{text}"
    );

    let error = shards.request("c", &topic, &()).await.expect_err("no such shard");
    assert!(
        !error.to_string().contains("lock") && !error.cause.may_have_run(),
        "{error}"
    );

    shutdown(rt, nodes).await;
}

/// A settled set of replicas, for the scenarios that measure time.
struct Fleet {
    rt: Runtime,
    count: usize,
    board: Board,
    nodes: Vec<Cluster>,
    runs: Vec<async_channel::Sender<()>>,
}

impl Fleet {
    const TTL: Duration = Duration::from_secs(3);

    fn config() -> quorate::Config {
        crate::config().locks(quorate::Locks::best_effort())
    }

    async fn start(rt: Runtime, replicas: usize, count: usize) -> Self {
        let nodes = crate::cluster(rt, replicas, Self::config).await;
        let board = Board::default();
        super::wait_for_locks(rt, &nodes).await;
        let runs = nodes
            .iter()
            .map(|node| board.join(rt, node, count, Self::TTL))
            .collect();
        let fleet = Self {
            rt,
            count,
            board,
            nodes,
            runs,
        };
        fleet.starts_until_even(35).await;
        fleet.board.record().longest_pause = Duration::ZERO;
        fleet
    }

    fn next_config(&self) -> quorate::Config {
        Self::config().seed(self.nodes[self.nodes.len() - 1].local_addr().to_string())
    }

    async fn add(&mut self) {
        let node = crate::start(self.rt, self.next_config()).await;
        self.runs
            .push(self.board.join(self.rt, &node, self.count, Self::TTL));
        self.nodes.push(node);
        self.rt.sleep(Duration::from_secs(3)).await;
    }

    async fn remove(&mut self) {
        self.nodes.remove(0).shutdown().await;
        self.rt.sleep(Duration::from_secs(1)).await;
    }

    async fn starts_until_even(&self, seconds: u64) -> usize {
        self.rt.sleep(Duration::from_secs(seconds)).await;
        self.board.settle(self.rt, &self.nodes, self.count).await
    }
}

/// Three replicas with 30 shards are replaced one by one, with and without surge. Then one is added, and one leaves.
async fn shards_move_once_and_pause_briefly_when_replicas_are_replaced(rt: Runtime) {
    let mut fleet = Fleet::start(rt, 3, 30).await;

    // Replace each replica, starting the new one first.
    for _ in 0..3 {
        fleet.add().await;
        fleet.remove().await;
    }
    assert_eq!(fleet.starts_until_even(35).await, 30);

    // Replace them again, stopping the old one first.
    for _ in 0..3 {
        fleet.remove().await;
        fleet.add().await;
    }
    let starts = fleet.starts_until_even(35).await;
    assert!(starts <= 30 + 2 * 10, "{starts}");

    fleet.add().await;
    assert_eq!(fleet.starts_until_even(35).await, 7);

    fleet.remove().await;
    assert!((7..=8).contains(&fleet.starts_until_even(0).await));

    let pause = fleet.board.record().longest_pause;
    assert!(pause < Duration::from_millis(200), "{pause:?}");
    let sets = fleet.nodes[0].list_shards().await.expect("a group");
    assert!(sets["s"].moves >= 80, "{sets:?}");

    shutdown(rt, fleet.nodes).await;
}

/// A crash-looping replica gets no shards, either from rebalancing or from a replica that dies meanwhile.
async fn shards_stay_while_a_further_replica_keeps_crashing(rt: Runtime) {
    let mut fleet = Fleet::start(rt, 3, 24).await;

    let doomed = super::FaultyNode::start(rt, fleet.next_config()).await;
    let its_run = fleet.board.join(rt, &doomed.cluster, 24, Fleet::TTL);
    fleet.nodes.push(doomed.cluster.clone());
    assert_eq!(fleet.starts_until_even(35).await, 6);
    fleet.nodes.pop();

    let mut doomed = Some((doomed, its_run));
    for round in 0..4 {
        let node = super::FaultyNode::start(rt, fleet.next_config()).await;
        let _run = fleet.board.join(rt, &node.cluster, 24, Fleet::TTL);
        rt.sleep(Duration::from_secs(1)).await;
        if let Some((doomed, _run)) = doomed.take_if(|_| round == 2) {
            doomed.crash(rt).await;
        }

        rt.sleep(Duration::from_secs(4)).await;
        let starts = core::mem::take(&mut fleet.board.record().starts);
        assert_eq!(starts, if round == 2 { 6 } else { 0 }, "round {round}");
        node.crash(rt).await;
    }

    assert_eq!(fleet.starts_until_even(5).await, 0);
    shutdown(rt, fleet.nodes).await;
}

/// A list of 300 shards is much larger than their lock renewals, so frequent listing would show up in the
/// traffic.
async fn shards_are_seldom_listed_when_nothing_changes(rt: Runtime) {
    let fleet = Fleet::start(rt, 3, 300).await;
    let bytes_sent = async || {
        let mut sum = 0;
        for node in &fleet.nodes {
            sum += node.stats().await.expect("the node runs").bytes_sent;
        }
        sum
    };
    let before = bytes_sent().await;
    rt.sleep(Duration::from_secs(30)).await;
    let per_second = (bytes_sent().await - before) / 30;
    // The nodes send about 22,000 bytes per second. Listing every second would quadruple that.
    assert!(per_second < 45_000, "{per_second} bytes per second");
    shutdown(rt, fleet.nodes).await;
}

/// The other replica mimics a version with a different plan: it takes part, but never claims its shards.
async fn shards_are_taken_when_another_replica_does_not_follow_the_plan(rt: Runtime) {
    let nodes = group(rt).await;
    let board = Board::default();
    let other = nodes[1]
        .lock_shared("shards:s")
        .metadata("count", "8")
        .metadata("stage", "new");
    let _other = finish(rt, "a lock", other.acquire()).await.expect("a lock");
    let _replica = board.join(rt, &nodes[0], 8, LONG);
    rt.sleep(Duration::from_secs(5)).await;
    assert_eq!(board.record().running.len(), 8);
    rt.sleep(Duration::from_secs(30)).await;
    assert_eq!(board.settle(rt, &nodes[..1], 8).await, 8);
    shutdown(rt, nodes).await;
}

async fn shard_stays_and_pauses_a_second_when_its_work_returns(rt: Runtime) {
    let nodes = group(rt).await;
    let starts = Arc::new(Mutex::new(Vec::new()));

    let join = |node: usize| {
        let starts = Arc::clone(&starts);
        let work = move |_, _| {
            starts.lock().expect("no panic").push((node, rt.now()));
            // If the work took no time, a missing pause would stop the simulated clock instead of failing the test.
            async move {
                rt.sleep(Duration::from_millis(1)).await;
                Ok(())
            }
        };
        spawn_until_dropped(rt, nodes[node].shards("s", 1).run(work))
    };

    let first = join(0);
    rt.sleep(Duration::from_millis(500)).await;
    let second = join(1);
    rt.sleep(Duration::from_secs(20)).await;

    let starts = starts.lock().expect("no panic").clone();
    assert!(
        (19..=21).contains(&starts.len()) && starts.iter().all(|&(node, _)| node == 0),
        "{starts:?}"
    );

    drop((first, second));
    shutdown(rt, nodes).await;
}

async fn shard_has_time_to_finish_when_its_name_is_removed(rt: Runtime) {
    let nodes = group(rt).await;
    let shards = nodes[0].named_shards("s", ["old"]).finish_within(SHORT);
    let _running = spawn_until_dropped(rt, shards.clone().run(|_, _| pending()));
    rt.sleep(SHORT).await;
    shards.set_names(["new"]).expect("a valid name");
    for (wait, running) in [(SHORT * 9 / 10, 2), (SHORT / 5, 1)] {
        rt.sleep(wait).await;
        let stats = nodes[0].stats().await.expect("the node runs");
        assert_eq!(stats.shards_running, running);
    }
    shutdown(rt, nodes).await;
}
