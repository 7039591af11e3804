//! The client loops that all systems share. They run in the child processes. The other systems' clients need
//! tokio.

use crate::against::{agent, etcd, postgres, redis, zookeeper};
use crate::child::ORDER_TIMEOUT;
use crate::load::{Tally, Window};
use crate::protocol::{PairsDone, Report};
use crate::runtime::Runtime;
use anyhow::Context as _;
use core::net::SocketAddr;
use core::time::Duration;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryFutureExt as _};
use quorate::{Cluster, LockBuilder, LockGuard};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Instant;

/// How many times each client holds the lock in the mutual exclusion check.
const HOLDS: usize = 20;
/// How long each of those holds lasts. Without a pause, a broken recipe's holds would rarely overlap.
const HOLD_TIME: Duration = Duration::from_millis(2);
/// Interval between new clients during a failover.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(25);
/// The timeout for each of those clients, which bounds the number of open connections.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// The servers that a process's clients use.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Target {
    /// The node in this process. With `confirms`, clients wait for each release to be confirmed.
    Quorate {
        confirms: bool,
    },
    Agent(PathBuf),
    Etcd(SocketAddr),
    Postgres(SocketAddr),
    Redis(Vec<SocketAddr>),
    /// The same, but the clients of a process share no connection.
    RedisApart(Vec<SocketAddr>),
    Zookeeper(SocketAddr),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Prepare one client per key for the next step. Answered by `Done`.
    Connect(Target, Vec<String>),
    /// Acquire and release in a tight loop. Answered by `Pairs`.
    Pairs { millis: u64 },
    /// Hold the lock several times. Answered by `Holds`, with times from the machine's monotonic clock.
    Hold,
    /// Ask for free locks until one is granted. Answered by `Done`.
    FirstGrant(Target),
}

impl Step {
    fn timeout(&self) -> Duration {
        match self {
            Self::Pairs { millis } => ORDER_TIMEOUT + Duration::from_millis(*millis),
            _ => ORDER_TIMEOUT,
        }
    }
}

/// A process's prepared clients.
#[derive(Default)]
pub(crate) struct Clients(Vec<Lock>);

impl Clients {
    pub(crate) async fn execute(
        &mut self,
        runtime: Runtime,
        step: Step,
        cluster: Option<&Cluster>,
    ) -> anyhow::Result<Report> {
        let locks = core::mem::take(&mut self.0);
        let timeout = step.timeout();

        let work = async {
            match step {
                Step::Connect(target, keys) => self.0 = connect(target, cluster, &keys).await?,
                Step::Pairs { millis } => return pairs(runtime, locks, millis).await,
                Step::Hold => return hold(runtime, locks).await,
                Step::FirstGrant(target) => first_grant(runtime, target, cluster).await,
            }
            Ok(Report::Done)
        };
        let result = runtime.timeout(timeout, work).await;
        result.with_context(|| format!("the clients did not finish within {timeout:?}"))?
    }
}

pub(crate) enum Lock {
    Quorate {
        lock: LockBuilder,
        guard: Option<LockGuard>,
        confirms: bool,
    },
    Agent(agent::Lock),
    Etcd(etcd::Lock),
    Postgres(postgres::Lock),
    Redis(redis::Lock),
    Zookeeper(zookeeper::Lock),
}

impl Lock {
    pub(crate) async fn acquire(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Quorate { lock, guard, .. } => {
                *guard = Some(lock.clone().acquire().await?);
                Ok(())
            }
            Self::Agent(lock) => lock.acquire().await,
            Self::Etcd(lock) => lock.acquire().await,
            Self::Postgres(lock) => lock.acquire().await,
            Self::Redis(lock) => lock.acquire().await,
            Self::Zookeeper(lock) => lock.acquire().await,
        }
    }

    /// Releases the lock. Fails if it was not held.
    pub(crate) async fn release(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Quorate { guard, confirms, .. } => {
                let guard = guard.take().context("the lock was not held")?;
                guard.check()?;
                if *confirms {
                    guard.release().await?;
                }
                Ok(())
            }
            Self::Agent(lock) => lock.release().await,
            Self::Etcd(lock) => lock.release().await,
            Self::Postgres(lock) => lock.release().await,
            Self::Redis(lock) => lock.release().await,
            Self::Zookeeper(lock) => lock.release().await,
        }
    }
}

/// Returns one client per key. They share connections where the system allows it, just as quorate's clients
/// share a node.
pub(crate) async fn connect(
    target: Target,
    cluster: Option<&Cluster>,
    keys: &[String],
) -> anyhow::Result<Vec<Lock>> {
    Ok(match target {
        Target::Quorate { confirms } => {
            let cluster = cluster.context("no node was started")?;
            keys.iter()
                .map(|key| Lock::Quorate {
                    lock: cluster.lock(key.as_str()),
                    guard: None,
                    confirms,
                })
                .collect()
        }
        Target::Agent(socket) => {
            try_join_all(
                keys.iter()
                    .map(|key| agent::Lock::connect(&socket, key).map_ok(Lock::Agent)),
            )
            .await?
        }
        Target::Postgres(addr) => {
            try_join_all(
                keys.iter()
                    .map(|key| postgres::Lock::connect(addr, key).map_ok(Lock::Postgres)),
            )
            .await?
        }
        Target::Etcd(addr) => etcd::locks(addr, keys)
            .await?
            .into_iter()
            .map(Lock::Etcd)
            .collect(),
        Target::Redis(addrs) => redis::locks(&addrs, keys)
            .await?
            .into_iter()
            .map(Lock::Redis)
            .collect(),
        Target::RedisApart(addrs) => {
            let mut locks = Vec::new();
            for key in keys.chunks(1) {
                locks.extend(redis::locks(&addrs, key).await?.into_iter().map(Lock::Redis));
            }
            locks
        }
        Target::Zookeeper(addr) => zookeeper::locks(addr, keys)
            .await?
            .into_iter()
            .map(Lock::Zookeeper)
            .collect(),
    })
}

async fn pairs(runtime: Runtime, locks: Vec<Lock>, millis: u64) -> anyhow::Result<Report> {
    let window = Window::start(millis);
    let client = |mut lock: Lock| async move {
        let mut tally = Tally::new(window);
        let mut began = Instant::now();
        while !tally.is_complete(began) {
            lock.acquire().await?;
            lock.release().await?;
            let now = Instant::now();
            tally.record(began, now);
            began = now;
        }
        anyhow::Ok(tally)
    };

    let tallies = try_join_all(locks.into_iter().map(|lock| runtime.spawn(client(lock)))).await?;
    Ok(Report::Pairs(PairsDone {
        times: Tally::sum(window, &tallies).times,
        finished: tallies.iter().map(|tally| tally.finished).collect(),
    }))
}

async fn hold(runtime: Runtime, locks: Vec<Lock>) -> anyhow::Result<Report> {
    // Unlike an `Instant`, this time can be compared between processes.
    let now = || Duration::try_from(clock_gettime(ClockId::Monotonic));
    let client = |mut lock: Lock| async move {
        let mut holds = Vec::new();
        for _ in 0..HOLDS {
            lock.acquire().await?;
            let began = now()?;
            runtime.sleep(HOLD_TIME).await;
            holds.push(began..now()?);
            lock.release().await?;
        }
        anyhow::Ok(holds)
    };
    let holds = try_join_all(locks.into_iter().map(|lock| runtime.spawn(client(lock)))).await?;
    Ok(Report::Holds {
        holds: holds.concat(),
    })
}

/// Starts clients until one gets a lock. A single client would just measure its own timeout, because a
/// request to a dead leader may never be answered.
async fn first_grant(runtime: Runtime, target: Target, cluster: Option<&Cluster>) {
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(runtime.timeout(ATTEMPT_TIMEOUT, attempt(target.clone(), cluster)));
        let granted = async {
            while let Some(result) = attempts.next().await {
                if matches!(result, Some(Ok(()))) {
                    return;
                }
            }
            // All attempts have failed. The next attempt still waits for the end of the interval.
            core::future::pending().await
        };
        if runtime.timeout(ATTEMPT_INTERVAL, granted).await.is_some() {
            return;
        }
    }
}

async fn attempt(target: Target, cluster: Option<&Cluster>) -> anyhow::Result<()> {
    let key = format!("{:016x}", fastrand::u64(..));
    for mut lock in connect(target, cluster, &[key]).await? {
        lock.acquire().await?;
    }
    Ok(())
}
