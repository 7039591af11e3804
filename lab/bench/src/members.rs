//! `quorate-bench members`: how fast a change of metadata spreads, beside chitchat.
//!
//! All members share this process, and talk over real sockets on loopback.

mod chitchat;

use self::chitchat::Chitchats;
use crate::args::Members;
use crate::output::{progress, table};
use crate::spread::Spread;
use anyhow::{Context as _, ensure};
use core::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use core::time::Duration;
use quorate::{Cluster, Config, PacketFilter, SecretKey};
use std::sync::Arc;
use std::time::Instant;
use tokio::time::sleep;

/// The time from one change to the next, unless the first takes longer. It is no multiple of a gossip interval, so
/// that the changes meet all phases of the timers.
const PACE: Duration = Duration::from_millis(3_130);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How long a change may take to arrive.
const PATIENCE: Duration = Duration::from_secs(60);

/// Counts the bytes that all members send, and loses some of their datagrams.
#[derive(Default)]
struct Wire {
    bytes: AtomicU64,
    loss_percent: AtomicU32,
}

impl Wire {
    fn count(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Decides whether a datagram arrives.
    fn delivers(&self) -> bool {
        fastrand::u32(..100) >= self.loss_percent.load(Ordering::Relaxed)
    }
}

/// The members of one system. Dropping the fleet stops them.
trait Fleet: Sized {
    const NAME: &str;

    async fn start(count: usize, wire: &Arc<Wire>) -> anyhow::Result<Self>;
    async fn set(&self, owner: usize, value: &str) -> anyhow::Result<()>;
    async fn knows(&self, member: usize, owner: usize, value: &str) -> bool;
}

struct Clusters(Vec<Cluster>);

impl Fleet for Clusters {
    const NAME: &str = "quorate";

    async fn start(count: usize, wire: &Arc<Wire>) -> anyhow::Result<Self> {
        let config = Config::default().bind("127.0.0.1:0").key(SecretKey::generate()?);

        let mut nodes: Vec<Cluster> = Vec::new();
        for number in 0..count {
            let mut config = config.clone().name(format!("node-{number}"));
            config
                .seeds
                .extend(nodes.first().map(|first| first.local_addr().to_string()));

            let wire = Arc::clone(wire);
            let filter = PacketFilter::new(move |_, datagram| {
                wire.count(datagram.len());
                wire.delivers()
            });
            nodes.push(quorate::start_filtered(config, filter).await?);
        }
        Ok(Self(nodes))
    }

    async fn set(&self, owner: usize, value: &str) -> anyhow::Result<()> {
        Ok(self.0[owner].set_metadata(value.to_owned())?)
    }

    async fn knows(&self, member: usize, owner: usize, value: &str) -> bool {
        let known = self.0[member].member(self.0[owner].id());
        known.is_some_and(|owner| owner.metadata == value)
    }
}

pub(crate) fn run(args: &Members) -> anyhow::Result<()> {
    let rows = tokio::runtime::Runtime::new()?.block_on(async {
        anyhow::Ok(
            [
                measure::<Clusters>(args).await?,
                measure::<Chitchats>(args).await?,
            ]
            .concat(),
        )
    })?;

    let header = ["system", "loss", "median s", "longest s", "kB/s per member"];
    Ok(table(&mut std::io::stdout(), &header, &rows)?)
}

async fn measure<F: Fleet>(args: &Members) -> anyhow::Result<Vec<Vec<String>>> {
    progress("measuring", F::NAME);
    let wire = Arc::default();
    let fleet = F::start(args.nodes, &wire).await?;

    // Wait until all know each other.
    for owner in 0..args.nodes {
        fleet.set(owner, "started").await?;
    }
    for owner in 0..args.nodes {
        await_value(&fleet, args.nodes, owner, "started").await?;
    }
    sleep(PACE).await;

    let mut rows = Vec::new();
    for loss in [0, 10] {
        wire.loss_percent.store(loss, Ordering::Relaxed);
        wire.bytes.store(0, Ordering::Relaxed);
        let began = Instant::now();

        let mut times = Vec::new();
        for change in 0..args.repeats {
            let owner = fastrand::usize(..args.nodes);
            let value = format!("change {change} with {loss} % loss");
            fleet.set(owner, &value).await?;

            let time = await_value(&fleet, args.nodes, owner, &value).await?;
            times.push(time.as_secs_f64());
            sleep(PACE.saturating_sub(time)).await;
        }

        let times = Spread::of(times, 2).context("no change was timed")?;
        let rate = wire.bytes.load(Ordering::Relaxed) as f64 / began.elapsed().as_secs_f64();
        rows.push(vec![
            F::NAME.into(),
            format!("{loss} %"),
            format!("{:.2}", times.median),
            format!("{:.2}", times.max),
            format!("{:.1}", rate / 1000.0 / args.nodes as f64),
        ]);
    }
    Ok(rows)
}

/// Waits until all other members have the owner's value, and returns how long that took.
async fn await_value<F: Fleet>(
    fleet: &F,
    count: usize,
    owner: usize,
    value: &str,
) -> anyhow::Result<Duration> {
    let began = Instant::now();
    for member in (0..count).filter(|&member| member != owner) {
        while !fleet.knows(member, owner, value).await {
            ensure!(
                began.elapsed() < PATIENCE,
                "{}: {value:?} did not reach member {member} within {PATIENCE:?}",
                F::NAME
            );
            sleep(CHECK_INTERVAL).await;
        }
    }
    Ok(began.elapsed())
}
