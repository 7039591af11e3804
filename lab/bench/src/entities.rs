//! `quorate-bench entities`: requests to entities, compared with a plain topic and with Postgres.

use crate::against::Product;
use crate::against::sandbox::Sandbox;
use crate::against::servers::{Program, Servers};
use crate::args::{EntityArgs, SLICES, slice_millis};
use crate::child::Peers;
use crate::load::{self, ECHO};
use crate::output::{note, progress, table};
use crate::protocol::{Load, Order, Slice};
use crate::runtime::Runtime;
use crate::spread::Spread;
use anyhow::Context as _;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use quorate::{Bytes, Cluster, Entities};
use std::io::{self, Write as _};

/// The number of keys (or Postgres rows) that requests are spread over.
pub(crate) const KEYS: u32 = 1_000;
/// Number of idle instances whose memory is measured.
const IDLE: u32 = 100_000;

pub(crate) fn run(args: &EntityArgs) -> anyhow::Result<()> {
    let sandbox = Sandbox::create(1)?;
    let postgres = match Program::find(Product::Postgres) {
        Ok(program) => {
            let mut servers = Servers::start(program, 1, &sandbox)?;
            servers.await_leader()?;
            Some(servers)
        }
        Err(reason) => {
            note(format_args!("skipping Postgres: {reason}"));
            None
        }
    };

    let mut peers = Peers::start(2, args.settings())?;
    let [caller, owner] = &mut peers.peers[..] else {
        unreachable!("two nodes were started");
    };
    owner.child.order(&Order::OwnEntities)?;
    caller.child.order(&Order::StartEntities { count: KEYS })?;

    let mut rows = Vec::new();
    for in_flight in [1, 64] {
        progress("measuring", &format!("{in_flight} in flight"));
        let millis = slice_millis(args.seconds);
        let load = Load {
            size: 128,
            in_flight,
            millis,
        };

        let to = owner.id.clone();
        let mut cases = vec![
            ("topic", Order::Request { to, load }),
            ("entities", Order::Entities { load }),
        ];
        if let Some(servers) = &postgres {
            let to = servers.addr(0);
            cases.push(("Postgres", Order::Updates { to, keys: KEYS, load }));
        }

        // The cases take turns, so that a change in the machine's load affects them all.
        let mut slices = vec![Vec::new(); cases.len()];
        for _ in 0..SLICES {
            for ((_, order), slices) in cases.iter().zip(&mut slices) {
                slices.push(caller.child.slice(order)?);
            }
        }

        let rate =
            |slices: &[Slice]| Spread::of(slices.iter().map(|slice| slice.per_second), 0).context("no rate");
        for ((name, _), own) in cases.iter().zip(&slices) {
            let spread = rate(own)?;
            let errors: u64 = own.iter().map(|slice| slice.errors).sum();
            rows.push(vec![
                format!("{name}, {in_flight} in flight"),
                format!("{} ({} to {})", spread.median, spread.min, spread.max),
                format!("{:.0} %", 100.0 * spread.median / rate(&slices[0])?.median),
                errors.to_string(),
            ]);
        }
    }

    let out = &mut io::stdout();
    table(
        out,
        &["case", "requests per second", "relative to topic", "errors"],
        &rows,
    )?;

    // Estimate the size of an idle entity from the growth of the owner's resident memory.
    if let Some(before) = owner.child.resident_bytes() {
        caller.child.order(&Order::StartEntities { count: IDLE })?;
        let growth = owner.child.resident_bytes().unwrap_or(0).saturating_sub(before);
        let each = growth / u64::from(IDLE - KEYS);
        writeln!(
            out,
            "{IDLE} idle entities: {} MB, {each} bytes each",
            growth / 1_000_000
        )?;
    }
    Ok(())
}

/// Returns a node's entities. Each instance echoes its requests.
pub(crate) fn of(cluster: &Cluster) -> Entities<Bytes, Bytes> {
    let entities = cluster.byte_topic(ECHO).entities();
    entities.idle_after(core::time::Duration::MAX)
}

pub(crate) async fn own(entities: Entities<Bytes, Bytes>) -> Result<(), quorate::WorkError> {
    let echo = |_, mut inbox: quorate::Inbox<_, _>| async move {
        while let Some((payload, reply)) = inbox.next().await {
            reply.send(payload);
        }
        Ok(())
    };
    entities.run(echo).await
}

/// Sends one request to each of `count` keys.
pub(crate) async fn start(entities: &Entities<Bytes, Bytes>, count: u32) -> anyhow::Result<()> {
    let request = |key| entities.request(&format!("key {key}"), &Bytes::new());
    let replies = stream::iter(0..count).map(request).buffer_unordered(64);
    Ok(replies.try_for_each(async |_| Ok(())).await?)
}

pub(crate) async fn requests(
    runtime: Runtime,
    entities: &Entities<Bytes, Bytes>,
    load: Load,
) -> anyhow::Result<Slice> {
    let payload = Bytes::from(vec![0x5a; load.size]);
    let keys: std::sync::Arc<[String]> = (0..KEYS).map(|key| format!("key {key}")).collect();
    let clients = vec![(entities.clone(), keys, payload); load.in_flight];
    load::repeat(runtime, load, clients, |(entities, keys, payload)| {
        let reply = entities.request(&keys[fastrand::usize(..keys.len())], payload);
        Box::pin(async { reply.await.is_ok() })
    })
    .await
}
