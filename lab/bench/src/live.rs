//! `quorate-bench live`: counters that save every change, compared with plain Postgres.

use crate::against::sandbox::Sandbox;
use crate::against::servers::{Program, Servers};
use crate::against::{Product, postgres};
use crate::args::{EntityArgs, SLICES, slice_millis};
use crate::child::Peers;
use crate::entities::KEYS;
use crate::load;
use crate::output::{progress, table};
use crate::protocol::{Load, Order, Slice};
use crate::runtime::Runtime;
use crate::spread::Spread;
use anyhow::Context as _;
use core::net::SocketAddr;
use futures_util::StreamExt as _;
use quorate::{Bytes, Cluster, Entities, Inbox};
use std::io::{self, Write as _};
use std::sync::Arc;

const CLIENTS: usize = 64;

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

    let load = Load {
        size: 128,
        in_flight: CLIENTS,
        millis,
    };
    let mut rows = Vec::new();
    for keys in [1, KEYS] {
        progress("measuring", &format!("{keys} keys"));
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
        "requests per second with {CLIENTS} clients; one fsync takes {:.2?}",
        sandbox.time_of_fsync()?
    )?;
    Ok(())
}

/// The entities of this benchmark, on one node.
#[derive(Clone)]
pub(crate) struct Live {
    counters: Entities<Bytes, Bytes>,
}

impl Live {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        Self {
            counters: cluster.byte_topic("counters").entities(),
        }
    }

    /// Runs the counters, with as many connections as the plain Postgres clients get.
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
                        return Err("the row belongs to a newer instance".into());
                    }

                    for (_, reply) in batch {
                        reply.send(Bytes::copy_from_slice(&value.to_be_bytes()));
                    }
                }
                Ok(())
            }
        };

        runtime.spawn(self.counters.clone().run(count)).forget();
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
}
