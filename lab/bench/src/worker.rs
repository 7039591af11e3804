//! A worker process. It takes orders on stdin, reports on stdout, and exits when stdin closes.

use crate::args::ProcessSettings;
use crate::live::Live;
use crate::locks::clients::Clients;
use crate::output::json_line;
use crate::protocol::{Counters, Group, Order, Report};
use crate::runtime::{Loss, Runtime};
use crate::{against, baseline, entities, fanout, load};
use anyhow::Context as _;
use core::sync::atomic::{AtomicU64, Ordering};
use quorate::{Bytes, Cluster, Config, Entities, Locks, WorkError};
use smol::channel::Receiver;
use std::io;
use std::sync::Arc;

/// Runs the process until its parent closes its standard input.
pub(crate) fn run(settings: ProcessSettings) -> anyhow::Result<()> {
    let ProcessSettings {
        runtime,
        workers,
        no_own_thread,
    } = settings;
    die_with_parent()?;

    // Reading standard input blocks, so it needs its own thread. The thread is never joined, because it may
    // block forever.
    let (sender, orders) = smol::channel::unbounded();
    std::thread::spawn(move || {
        for line in io::stdin().lines() {
            let Ok(line) = line else { break };
            if sender.send_blocking(line).is_err() {
                break;
            }
        }

        // The parent has exited or closed the pipe, so there is no point in continuing.
        std::process::exit(0);
    });

    runtime.block_on(workers, serve(runtime, !no_own_thread, orders))
}

/// Has the kernel kill this process when its parent exits. Watching stdin is not enough, because a stopped
/// process can't notice it closing.
#[cfg(target_os = "linux")]
fn die_with_parent() -> anyhow::Result<()> {
    use rustix::process::{Signal, set_parent_process_death_signal};
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

#[cfg(not(target_os = "linux"))]
fn die_with_parent() -> anyhow::Result<()> {
    Ok(())
}

/// Executes orders until there are no more, or until a report cannot be delivered.
async fn serve(runtime: Runtime, own_thread: bool, orders: Receiver<String>) -> anyhow::Result<()> {
    let mut worker = Worker {
        runtime,
        own_thread,
        cluster: None,
        live: None,
        entities: None,
        loss: Loss::default(),
        messages: Arc::default(),
        clients: Clients::default(),
    };

    while let Ok(line) = orders.recv().await {
        let report = match worker.execute(&line).await {
            Ok(report) => report,
            Err(error) => Report::Failed {
                error: format!("{error:#}"),
            },
        };
        json_line(&mut io::stdout(), &report)?;
    }
    Ok(())
}

struct Worker {
    runtime: Runtime,
    own_thread: bool,
    cluster: Option<Cluster>,
    live: Option<Live>,
    entities: Option<Entities<Bytes, Bytes>>,
    loss: Loss,
    /// The number of messages that this application has received, excluding requests.
    messages: Arc<AtomicU64>,
    clients: Clients,
}

impl Worker {
    async fn execute(&mut self, line: &str) -> anyhow::Result<Report> {
        let runtime = self.runtime;
        Ok(match serde_json::from_str(line).context("unknown command")? {
            Order::Start {
                key,
                bind,
                seeds,
                cluster_size,
            } => {
                let mut config = Config::default()
                    .bind(bind.map_or("127.0.0.1:0".into(), |addr| addr.to_string()))
                    .cluster_name("quorate-bench")
                    .locks(Locks::cluster_size(cluster_size))
                    // The first lock has to wait this long.
                    .max_ttl(core::time::Duration::from_secs(3))
                    .own_thread(self.own_thread)
                    .key(key.parse()?);
                config.seeds = seeds.iter().map(ToString::to_string).collect();

                let cluster = self.runtime.start(config, &self.loss).await?;
                self.runtime
                    .spawn(answer(cluster.clone(), Arc::clone(&self.messages)))
                    .forget();

                let id = cluster.id().to_string();
                let addr = cluster.local_addr();
                self.entities = Some(entities::of(&cluster));
                self.live = Some(Live::new(&cluster));
                self.cluster = Some(cluster);
                Report::Started { id, addr }
            }
            Order::Loss { permille } => {
                self.loss.set(permille);
                Report::Done
            }
            Order::Request { to, load } => {
                Report::Slice(load::requests(self.runtime, self.cluster()?, to.parse()?, load).await?)
            }
            Order::OwnEntities => {
                self.runtime
                    .spawn(entities::own(self.entities()?.clone()))
                    .forget();
                Report::Done
            }
            Order::StartEntities { count } => {
                entities::start(self.entities()?, count).await?;
                Report::Done
            }
            Order::Entities { load } => {
                Report::Slice(entities::requests(self.runtime, self.entities()?, load).await?)
            }
            Order::Updates { to, keys, load } => {
                Report::Slice(against::postgres::updates(self.runtime, to, keys, load).await?)
            }
            Order::OwnLive { postgres } => {
                self.live()?.own(runtime, postgres).await?;
                Report::Done
            }
            Order::Additions { keys, load } => {
                Report::Slice(self.live()?.additions(runtime, keys, load).await?)
            }
            Order::OwnBoards { replicas } => {
                fanout::own(runtime, self.cluster()?, replicas);
                Report::Done
            }
            Order::Subscribe { route, count } => {
                fanout::subscribe(runtime, self.cluster()?, route, count).await?;
                Report::Done
            }
            Order::Publish { route, load } => {
                Report::Slice(fanout::publish(runtime, self.cluster()?, route, load).await?)
            }
            Order::Broadcast { size, paced, millis } => Report::Broadcasts(
                load::broadcasts(self.runtime, self.cluster()?, size, paced, millis).await?,
            ),
            Order::Counters => Report::Counters(Counters {
                retransmits: self.cluster()?.stats().await?.retransmits,
                messages: self.messages.load(Ordering::Relaxed),
            }),
            Order::Echo => Report::Echo {
                addr: baseline::echo().await?,
            },
            Order::Ping { to, load } => Report::Slice(baseline::ping(to, load).await?),
            Order::Group => Report::Group(group(self.cluster()?).await?),
            Order::Locks { step } => {
                self.clients
                    .execute(self.runtime, step, self.cluster.as_ref())
                    .await?
            }
        })
    }

    fn live(&self) -> anyhow::Result<&Live> {
        self.live.as_ref().context("no node was started")
    }

    fn entities(&self) -> anyhow::Result<&Entities<Bytes, Bytes>> {
        self.entities.as_ref().context("no node was started")
    }

    fn cluster(&self) -> anyhow::Result<&Cluster> {
        self.cluster.as_ref().context("no node was started")
    }
}

/// Echoes each request and counts the broadcasts, until the node stops.
async fn answer(cluster: Cluster, received: Arc<AtomicU64>) -> Result<((), ()), WorkError> {
    let echo = cluster
        .byte_topic(load::ECHO)
        .serve(|payload, _| async { Ok(payload) });
    let news = cluster.byte_topic(load::NEWS).serve(|_, _| {
        received.fetch_add(1, Ordering::Relaxed);
        async { Ok(Bytes::new()) }
    });
    smol::future::try_zip(echo, news).await
}

/// Returns the group that grants locks, as this node sees it.
async fn group(cluster: &Cluster) -> anyhow::Result<Group> {
    let group = cluster.status().await?.consensus;
    Ok(Group {
        leader: group.coordinator.map(|id| id.to_string()),
        seats: group.voters.iter().map(|seat| seat.node.to_string()).collect(),
        open: group.open,
    })
}
