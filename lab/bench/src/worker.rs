//! A process of a benchmark. It takes orders on standard input, reports on standard output, and ends with its input.
//! A thread can do the same with channels.

use crate::args;
use crate::load::Exchange;
use crate::output::json_line;
use crate::protocol::{Order, Report, Usage, parse_id};
use crate::runtime::{Loss, Runtime};
use crate::{baseline, load, locks, usage};
use anyhow::{Context as _, bail};
use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use quorate::{Cluster, Config, Key, LockGuard, Role};
use std::io;
use std::sync::Arc;

/// The topic whose handler replies with its request.
const ECHO: &str = "echo";

/// Runs the process until its parent closes its standard input.
pub(crate) fn run(args: &args::Worker) -> anyhow::Result<()> {
    die_with_parent()?;
    let (sender, orders) = async_channel::unbounded();
    // Reading standard input blocks, so it needs its own thread. This thread is not joined, because it
    // may wait without end.
    std::thread::spawn(move || {
        for line in io::stdin().lines() {
            if line.map_or(true, |line| sender.send_blocking(line).is_err()) {
                break;
            }
        }
        // The parent has ended or closed the pipe, so the current work has no purpose.
        std::process::exit(0);
    });
    Runtime::block_on(args.runtime, args.workers, move |runtime| {
        serve(runtime, orders, |report| json_line(&mut io::stdout(), report))
    })
}

/// Makes the system kill this process when its parent ends. A process also notices the end of its standard
/// input, but not while it is stopped.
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
pub(crate) async fn serve(
    runtime: Runtime,
    orders: async_channel::Receiver<String>,
    deliver: impl Fn(&Report) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut worker = Worker {
        runtime,
        cluster: None,
        loss: Loss::default(),
        messages: Arc::default(),
        held: Vec::new(),
        #[cfg(unix)]
        clients: crate::against::Clients::default(),
    };
    while let Ok(line) = orders.recv().await {
        let report = match worker.execute(&line).await {
            Ok(report) => report,
            Err(error) => Report::Failed {
                error: format!("{error:#}"),
            },
        };
        deliver(&report)?;
    }
    Ok(())
}

struct Worker {
    runtime: Runtime,
    cluster: Option<Cluster>,
    loss: Loss,
    /// Number of messages that this application has received, without requests.
    messages: Arc<AtomicU64>,
    /// Guards of the locks that the order `Acquire` has taken.
    held: Vec<LockGuard>,
    #[cfg(unix)]
    clients: crate::against::Clients,
}

impl Worker {
    async fn execute(&mut self, line: &str) -> anyhow::Result<Report> {
        Ok(match serde_json::from_str(line).context("unknown command")? {
            Order::Start {
                key,
                bind,
                seeds,
                cluster_size,
                witness,
                observer,
            } => {
                let mut config = Config::default()
                    .bind(bind.map_or("127.0.0.1:0".into(), |addr| addr.to_string()))
                    .cluster_name("quorate-bench")
                    .role(if observer { Role::Observer } else { Role::Voter })
                    .key(Key::from_slice(&key)?);
                config = match witness {
                    Some(url) => config.witness(url),
                    None => config.cluster_size(cluster_size),
                };
                config.seeds = seeds.iter().map(ToString::to_string).collect();
                let cluster = self.runtime.start(config, &self.loss).await?;
                drop(
                    self.runtime
                        .spawn(answer(cluster.clone(), Arc::clone(&self.messages))),
                );
                let echo = cluster.byte_topic(ECHO).serve(|bytes, _| async { Ok(bytes) });
                drop(self.runtime.spawn(echo));
                let (id, addr) = (cluster.id().to_string(), cluster.local_addr());
                self.cluster = Some(cluster);
                Report::Started { id, addr }
            }
            Order::AwaitMembers { count, timeout_ms } => {
                let timeout = Duration::from_millis(timeout_ms);
                let cluster = self.cluster()?;
                let waiting = await_members(cluster, count);
                match self.runtime.timeout(timeout, waiting).await {
                    Some(result) => result?,
                    None => bail!(
                        "lists {} other members after {timeout:?}, not {count}",
                        cluster.member_count()
                    ),
                }
                Report::Done
            }
            Order::Loss { permille } => {
                self.loss.set(permille);
                Report::Done
            }
            Order::Request { to, load } => {
                let to = parse_id(&to)?;
                Report::Slice(
                    load::requests(self.runtime, self.cluster()?, to, load, Exchange::Request).await?,
                )
            }
            Order::Send { to, load } => {
                let to = parse_id(&to)?;
                Report::Slice(
                    load::requests(self.runtime, self.cluster()?, to, load, Exchange::Message).await?,
                )
            }
            Order::TopicRequest { to, load } => {
                let (to, cluster) = (parse_id(&to)?, self.cluster()?);
                let topic = Exchange::TopicRequest(cluster.byte_topic(ECHO));
                Report::Slice(load::requests(self.runtime, cluster, to, load, topic).await?)
            }
            Order::Broadcast { size, paced, millis } => Report::Broadcasts(
                load::broadcasts(self.runtime, self.cluster()?, size, paced, millis).await?,
            ),
            Order::Usage => Report::Usage(self.usage().await?),
            Order::Echo => Report::Echo {
                addr: baseline::echo().await?,
            },
            Order::Ping { to, load } => Report::Slice(baseline::ping(to, load).await?),
            Order::Group => Report::Group(locks::group(self.cluster()?).await?),
            Order::Pairs(pairs) => Report::Pairs(locks::pairs(self.runtime, self.cluster()?, &pairs).await?),
            #[cfg(unix)]
            Order::Against { step } => self.clients.execute(step, self.cluster.as_ref()).await?,
            Order::Acquire { key, count, ttl_ms } => {
                let ttl = ttl_ms.map(Duration::from_millis);
                let mut guards = locks::acquire(self.runtime, self.cluster()?, &key, count, ttl).await?;
                self.held.append(&mut guards);
                Report::Done
            }
            Order::Held => Report::Held {
                count: self.held.iter().filter(|guard| guard.is_held()).count(),
            },
            Order::Release => {
                // Dropping a guard releases its lock. If the lock was lost, nothing remains to do.
                self.held.clear();
                Report::Done
            }
            Order::Leave => {
                // The shutdown waits until all guards are dropped.
                self.held.clear();
                self.cluster()?.shutdown().await;
                self.cluster = None;
                Report::Done
            }
        })
    }

    fn cluster(&self) -> anyhow::Result<&Cluster> {
        self.cluster.as_ref().context("no node was started")
    }

    async fn usage(&self) -> anyhow::Result<Usage> {
        let mut usage = usage::of_this_process();
        if let Some(cluster) = &self.cluster {
            let stats = cluster.stats().await?;
            usage.datagrams_sent = stats.datagrams_sent;
            usage.bytes_sent = stats.bytes_sent;
            usage.datagrams_received = stats.datagrams_received;
            usage.retransmits = stats.retransmits;
        }
        usage.messages = self.messages.load(Ordering::Relaxed);
        Ok(usage)
    }
}

/// Answers each request with its own payload, and counts all other messages. Ends with the node.
async fn answer(cluster: Cluster, received: Arc<AtomicU64>) {
    let mut messages = cluster.messages();
    // `messages` is a handle too, so the node does not need this one.
    drop(cluster);
    while let Some(message) = messages.next().await {
        if message.is_request() {
            let payload = message.payload.clone();
            // If the node refuses the reply, the request times out at its sender.
            let _ = message.reply_now(payload);
        } else {
            received.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Waits until the node lists this number of other members.
async fn await_members(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    // Subscribes before the first check. Otherwise a change between the two would be missed.
    let mut events = cluster.events();
    while cluster.member_count() != count {
        events.next().await.context("the node has stopped")?;
    }
    Ok(())
}
