//! `quorate-bench live`: counters that save each change, beside plain Postgres, and one key with many subscribers.

use crate::against::sandbox::Sandbox;
use crate::against::servers::{Program, Servers};
use crate::against::{Product, postgres};
use crate::args::{EntityArgs, SLICES, slice_millis};
use crate::child::{Child, Peers};
use crate::entities::KEYS;
use crate::load;
use crate::output::{progress, table};
use crate::protocol::{Load, Order, Slice};
use crate::runtime::Runtime;
use crate::spread::Spread;
use anyhow::Context as _;
use core::net::SocketAddr;
use core::sync::atomic::{AtomicUsize, Ordering};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use quorate::{Bytes, Cluster, Entities, Inbox, Subscribers};
use smol::channel::{Receiver, bounded};
use std::io::{self, Write as _};
use std::sync::Arc;

const CLIENTS: usize = 64;
const SUBSCRIBERS: usize = 10_000;

pub(crate) fn run(args: &EntityArgs) -> anyhow::Result<()> {
    let sandbox = Sandbox::on_disk()?;
    let program = Program::find(Product::Postgres).map_err(anyhow::Error::msg)?;
    let mut servers = Servers::start(program, 1, &sandbox)?;
    servers.await_leader()?;

    let mut peers = Peers::start(2, args.settings())?;
    let [caller, owner] = &mut peers.peers[..] else {
        unreachable!("two nodes were started");
    };
    let to = servers.addr(0);
    let millis = slice_millis(args.seconds);
    owner.child.order(&Order::OwnLive { postgres: to })?;

    let load = |in_flight| Load {
        size: 128,
        in_flight,
        millis,
    };
    let mut rows = Vec::new();
    for keys in [1, KEYS] {
        progress("measuring", &format!("{keys} keys"));
        let load = load(CLIENTS);
        let mut slices = [Vec::new(), Vec::new()];
        for _ in 0..SLICES {
            slices[0].push(caller.child.slice(&Order::Additions { keys, load })?);
            slices[1].push(caller.child.slice(&Order::Updates { to, keys, load })?);
        }

        let errors: u64 = slices.iter().flatten().map(|slice| slice.errors).sum();
        let [entities, plain] =
            slices.map(|slices| Spread::of(slices.iter().map(|slice| slice.per_second), 0));
        let (entities, plain) = entities.zip(plain).context("no rate")?;
        let ratio = format!("{:.1}", entities.median / plain.median);
        rows.push(vec![
            keys.to_string(),
            entities.median.to_string(),
            plain.median.to_string(),
            ratio,
            errors.to_string(),
        ]);
    }

    let out = &mut io::stdout();
    table(out, &["keys", "entities", "Postgres", "ratio", "errors"], &rows)?;
    writeln!(
        out,
        "requests a second of {CLIENTS} clients; one fsync takes {:.2?}",
        sandbox.time_of_fsync()?
    )?;

    let memory = |children: [&Child; 2]| children.map(|child| child.resident_bytes().unwrap_or(0));
    let before = memory([&owner.child, &caller.child]);
    caller.child.order(&Order::Subscribe { count: SUBSCRIBERS })?;
    let Slice {
        median_us,
        p99_us,
        errors,
        ..
    } = caller.child.slice(&Order::Publish { load: load(1) })?;
    let after = memory([&owner.child, &caller.child]);

    let [at_owner, at_caller] =
        [0, 1].map(|side| after[side].saturating_sub(before[side]) / SUBSCRIBERS as u64);
    let median = median_us / 1000.0;
    let p99 = p99_us / 1000.0;
    writeln!(
        out,
        "the last of {SUBSCRIBERS} subscribers has a value after {median:.1} ms (99 %: {p99:.1} ms, {errors} errors)"
    )?;
    writeln!(
        out,
        "each takes {at_owner} bytes at the owner, and {at_caller} bytes with its task at the subscriber"
    )?;
    Ok(())
}

/// The entities of this benchmark, on one node.
#[derive(Clone)]
pub(crate) struct Live {
    counters: Entities<Bytes, Bytes>,
    boards: Entities<Bytes, Bytes>,
    /// Gets an item whenever all subscribers have another value.
    rounds: Option<Receiver<()>>,
}

impl Live {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        Self {
            counters: cluster.byte_topic("counters").entities(),
            boards: cluster.byte_topic("boards").entities(),
            rounds: None,
        }
    }

    /// Runs both kinds of entities. The counters have as many connections as the clients of plain Postgres.
    pub(crate) async fn own(&self, runtime: Runtime, addr: SocketAddr) -> anyhow::Result<()> {
        let save = "UPDATE counters SET value = $2 WHERE key = $1 AND version = 0";
        let clients = Arc::new(postgres::counter_clients(addr, CLIENTS, save).await?);
        let count = move |key: String, inbox: Inbox<Bytes, Bytes>| {
            let clients = Arc::clone(&clients);
            async move {
                let key: i32 = key.parse()?;
                let mut value: i64 = 0;
                let (save, client) = &clients[key as usize % CLIENTS];

                // One write covers all waiting requests, and none is answered before it succeeds.
                let mut batches = inbox.ready_chunks(256);
                while let Some(batch) = batches.next().await {
                    value += batch.len() as i64;
                    if client.execute(save, &[&key, &value]).await? != 1 {
                        return Err("the row has a later instance".into());
                    }

                    for (_, reply) in batch {
                        reply.send(Bytes::copy_from_slice(&value.to_be_bytes()));
                    }
                }
                Ok(())
            }
        };

        let board = |_, mut inbox: Inbox<Bytes, Bytes>| async move {
            let mut subscribers = Subscribers::new();
            while let Some((value, reply)) = inbox.next().await {
                if value.is_empty() {
                    subscribers.add(reply, &value);
                } else {
                    subscribers.send(&value);
                    reply.send(Bytes::new());
                }
            }
            Ok(())
        };

        runtime.spawn(self.counters.clone().run(count)).forget();
        runtime.spawn(self.boards.clone().run(board)).forget();
        Ok(())
    }

    pub(crate) async fn additions(&self, runtime: Runtime, keys: u32, load: Load) -> anyhow::Result<Slice> {
        let clients = vec![(self.counters.clone(), keys); load.in_flight];
        load::repeat(runtime, load, clients, |(counters, keys)| {
            let reply = counters.request(&fastrand::u32(1..=*keys).to_string(), &Bytes::new());
            Box::pin(async { reply.await.is_ok() })
        })
        .await
    }

    /// Starts this number of tasks, each of which reads a subscription to the same key.
    pub(crate) async fn subscribe(&mut self, runtime: Runtime, count: usize) -> anyhow::Result<()> {
        // A round is complete when the subscribers have read `count` more values between them.
        let (sender, rounds) = bounded(1);
        let values_read = Arc::new(AtomicUsize::new(0));

        let mut subscriptions = stream::iter(0..count)
            .map(|_| self.boards.subscribe("news", &Bytes::new()))
            .buffer_unordered(CLIENTS);
        while let Some(mut values) = subscriptions.try_next().await? {
            let sender = sender.clone();
            let values_read = Arc::clone(&values_read);
            let read = async move {
                while let Some(Ok(_)) = values.next().await {
                    let total = values_read.fetch_add(1, Ordering::Relaxed) + 1;
                    if total.is_multiple_of(count) {
                        let _ = sender.send(()).await;
                    }
                }
                sender.close();
            };
            runtime.spawn(read).forget();
        }

        drop(subscriptions);
        rounds.recv().await?;
        self.rounds = Some(rounds);
        Ok(())
    }

    /// Measures the time from a request until all subscribers have its value.
    pub(crate) async fn publish(&self, runtime: Runtime, load: Load) -> anyhow::Result<Slice> {
        let rounds = self.rounds.clone().context("there are no subscribers")?;
        let client = (self.boards.clone(), rounds, Bytes::from(vec![0x5a; load.size]));
        load::repeat(runtime, load, vec![client], |(boards, rounds, value)| {
            Box::pin(async { boards.request("news", value).await.is_ok() && rounds.recv().await.is_ok() })
        })
        .await
    }
}
