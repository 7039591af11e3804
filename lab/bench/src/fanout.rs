//! `quorate-bench fanout`: the time until all subscribers of one key have a value.
//!
//! It compares a subscription for each reader with the best that a service could do by hand: one subscription
//! per replica, relayed through tokio's `broadcast`. In a *round*, the owner sends one value, and waits until
//! each replica has reported that all its readers have that value.

use crate::args::{EntityArgs, SLICES, slice_millis};
use crate::child::{Peer, Peers};
use crate::load;
use crate::output::{progress, table};
use crate::protocol::{Load, Order, Route, Slice};
use crate::runtime::Runtime;
use crate::spread::Spread;
use anyhow::Context as _;
use core::sync::atomic::{AtomicUsize, Ordering};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use quorate::messages::HandlerError;
use quorate::{Bytes, Cluster, Entities, Inbox, Reply, Subscribers};
use std::io::{self, Write as _};
use std::sync::Arc;
use tokio::sync::{Notify, broadcast};

/// The subscriber counts to measure.
const AUDIENCES: [usize; 2] = [10_000, 100_000];
/// The sizes of the values, in bytes.
const SIZES: [usize; 2] = [128, 1024];
/// The most streams that one owner can send to one replica.
const MAX_STREAMS: usize = 65_536;
/// The number of subscriptions that a replica opens at once.
const OPENING: usize = 64;

/// The payload of a subscription request.
const SUBSCRIBE: &[u8] = b"subscribe";
/// The request that reports the end of a round on one replica. Any other request is a value.
const RECEIVED: &[u8] = b"received";

pub(crate) fn run(args: &EntityArgs) -> anyhow::Result<()> {
    let mut times = Vec::new();
    let mut memory = Vec::new();

    for audience in AUDIENCES {
        // Each audience gets new processes, so that it cannot reuse the memory of an earlier one.
        let replicas = audience.div_ceil(MAX_STREAMS);
        let mut peers = Peers::start(u8::try_from(1 + replicas)?, args.settings())?;
        let (owner, readers) = peers.peers.split_first_mut().context("no node was started")?;
        owner.child.order(&Order::OwnBoards { replicas })?;

        progress("starting", &format!("{audience} subscribers"));
        start_readers(readers, Route::Relayed, audience)?;
        let before = Memory::of(owner, readers);
        start_readers(readers, Route::Direct, audience)?;
        if let Some((before, after)) = before.zip(Memory::of(owner, readers)) {
            memory.push(vec![
                audience.to_string(),
                (after.owner.saturating_sub(before.owner) / audience as u64).to_string(),
                (after.readers.saturating_sub(before.readers) / audience as u64).to_string(),
            ]);
        }

        for size in SIZES {
            progress("measuring", &format!("{audience} subscribers, {size} B"));
            let load = Load {
                size,
                in_flight: 1,
                millis: slice_millis(args.seconds),
            };
            let Comparison { direct, relayed } = compare(owner, load)?;
            times.push(vec![
                audience.to_string(),
                replicas.to_string(),
                size.to_string(),
                format!("{:.1} ({:.1} to {:.1})", direct.median, direct.min, direct.max),
                format!("{:.1} ({:.1} to {:.1})", relayed.median, relayed.min, relayed.max),
                format!("{:.1}", direct.median / relayed.median),
            ]);
        }
    }

    let out = &mut io::stdout();
    table(
        out,
        &["subscribers", "replicas", "bytes", "direct", "relayed", "ratio"],
        &times,
    )?;
    writeln!(out, "milliseconds until the last subscriber has a value")?;

    if !memory.is_empty() {
        writeln!(out)?;
        table(
            out,
            &["subscribers", "at the owner", "at the subscriber"],
            &memory,
        )?;
        writeln!(
            out,
            "bytes per direct subscriber, including the task that reads it"
        )?;
    }
    Ok(())
}

/// Spreads an audience evenly over these replicas.
fn start_readers(replicas: &mut [Peer], route: Route, audience: usize) -> anyhow::Result<()> {
    let count = audience / replicas.len();
    for replica in replicas {
        replica.child.order(&Order::Subscribe { route, count })?;
    }
    Ok(())
}

/// The resident memory of the processes, in bytes.
struct Memory {
    owner: u64,
    /// The sum over the replicas with readers.
    readers: u64,
}

impl Memory {
    /// Returns `None` on systems that do not report it.
    fn of(owner: &Peer, readers: &[Peer]) -> Option<Self> {
        let readers: Option<u64> = readers.iter().map(|peer| peer.child.resident_bytes()).sum();
        Some(Self {
            owner: owner.child.resident_bytes()?,
            readers: readers?,
        })
    }
}

/// The round times for each route, in milliseconds.
struct Comparison {
    direct: Spread,
    relayed: Spread,
}

fn compare(owner: &mut Peer, load: Load) -> anyhow::Result<Comparison> {
    let mut measure = |route: Route| -> anyhow::Result<f64> {
        let slice = owner.child.slice(&Order::Publish { route, load })?;

        // A late report would count towards the next round, so the times after a failure are meaningless.
        anyhow::ensure!(
            slice.errors == 0,
            "{} rounds failed on the {route:?} route",
            slice.errors
        );
        Ok(slice.median_us / 1000.0)
    };

    // The routes take turns, so that a change in the machine's load affects both.
    let mut direct = Vec::new();
    let mut relayed = Vec::new();
    for _ in 0..SLICES {
        direct.push(measure(Route::Direct)?);
        relayed.push(measure(Route::Relayed)?);
    }

    Ok(Comparison {
        direct: Spread::of(direct, 3).context("no time was measured")?,
        relayed: Spread::of(relayed, 3).context("no time was measured")?,
    })
}

fn boards(cluster: &Cluster) -> Entities<Bytes, Bytes> {
    cluster.byte_topic("boards").entities()
}

const fn key_of(route: Route) -> &'static str {
    match route {
        Route::Direct => "direct",
        Route::Relayed => "relayed",
    }
}

/// Runs the entities, with readers on `replicas` replicas.
pub(crate) fn own(runtime: Runtime, cluster: &Cluster, replicas: usize) {
    let owner = boards(cluster).run(move |_, inbox| board(inbox, replicas));
    runtime.spawn(owner).forget();
}

/// Sends each value to the subscribers, and answers its publisher at the end of the round.
async fn board(mut inbox: Inbox<Bytes, Bytes>, replicas: usize) -> Result<(), HandlerError> {
    let mut subscribers = Subscribers::new();
    let mut publisher: Option<Reply<Bytes>> = None;
    let mut reports = 0;

    while let Some((request, reply)) = inbox.next().await {
        match &*request {
            SUBSCRIBE => {
                subscribers.add(reply, &Bytes::new());
            }
            RECEIVED => {
                reply.send(Bytes::new());
                reports += 1;
                if reports == replicas
                    && let Some(publisher) = publisher.take()
                {
                    publisher.send(Bytes::new());
                }
            }
            _ => {
                subscribers.send(&request);
                publisher = Some(reply);
                reports = 0;
            }
        }
    }
    Ok(())
}

/// Measures how long a round takes.
pub(crate) async fn publish(
    runtime: Runtime,
    cluster: &Cluster,
    route: Route,
    load: Load,
) -> anyhow::Result<Slice> {
    let client = (boards(cluster), route, Bytes::from(vec![0x5a; load.size]));
    load::repeat(runtime, load, vec![client], |(boards, route, value)| {
        let round = boards.request(key_of(*route), value);
        Box::pin(async { round.await.is_ok() })
    })
    .await
}

/// Detects the end of each round on one replica.
struct Rounds {
    readers: usize,
    values_read: AtomicUsize,
    ended: Notify,
}

impl Rounds {
    fn on_value(&self) {
        let total = self.values_read.fetch_add(1, Ordering::Relaxed) + 1;
        if total.is_multiple_of(self.readers) {
            self.ended.notify_one();
        }
    }
}

/// Starts `count` readers, and a task that reports the end of each round to the owner.
pub(crate) async fn subscribe(
    runtime: Runtime,
    cluster: &Cluster,
    route: Route,
    count: usize,
) -> anyhow::Result<()> {
    let boards = boards(cluster);
    let rounds = Arc::new(Rounds {
        readers: count,
        values_read: AtomicUsize::new(0),
        ended: Notify::new(),
    });

    match route {
        Route::Direct => start_direct(runtime, &boards, &rounds).await?,
        Route::Relayed => start_relayed(runtime, &boards, &rounds).await?,
    }

    let report = async move {
        let request = Bytes::from_static(RECEIVED);
        loop {
            rounds.ended.notified().await;

            // If the report is lost, the publisher's round fails.
            if boards.request(key_of(route), &request).await.is_err() {
                break;
            }
        }
    };
    runtime.spawn(report).forget();
    Ok(())
}

async fn start_direct(
    runtime: Runtime,
    boards: &Entities<Bytes, Bytes>,
    rounds: &Arc<Rounds>,
) -> anyhow::Result<()> {
    let request = Bytes::from_static(SUBSCRIBE);
    let mut subscriptions = stream::iter(0..rounds.readers)
        .map(|_| boards.subscribe(key_of(Route::Direct), &request))
        .buffer_unordered(OPENING);

    while let Some(mut values) = subscriptions.try_next().await? {
        values.next().await.context("no first value")??;

        let rounds = Arc::clone(rounds);
        let read = async move {
            while let Some(Ok(_)) = values.next().await {
                rounds.on_value();
            }
        };
        runtime.spawn(read).forget();
    }
    Ok(())
}

async fn start_relayed(
    runtime: Runtime,
    boards: &Entities<Bytes, Bytes>,
    rounds: &Arc<Rounds>,
) -> anyhow::Result<()> {
    let request = Bytes::from_static(SUBSCRIBE);
    let mut values = boards.subscribe(key_of(Route::Relayed), &request).await?;
    values.next().await.context("no first value")??;

    let relay = broadcast::Sender::<Bytes>::new(64);
    for _ in 0..rounds.readers {
        let mut receiver = relay.subscribe();
        let rounds = Arc::clone(rounds);
        let read = async move {
            while receiver.recv().await.is_ok() {
                rounds.on_value();
            }
        };
        runtime.spawn(read).forget();
    }

    let forward = async move {
        while let Some(Ok(value)) = values.next().await {
            // This fails only if there are no readers.
            let _ = relay.send(value);
        }
    };
    runtime.spawn(forward).forget();
    Ok(())
}
