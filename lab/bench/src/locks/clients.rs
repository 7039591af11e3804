//! Lock clients, which run in the process of their node.

use crate::load::{Tally, Window};
use crate::protocol::{Group, Pairs, PairsDone};
use crate::runtime::Runtime;
use core::time::Duration;
use quorate::{AcquireError, Cluster, LockBuilder, LockGuard};
use std::time::Instant;

/// Maximum time to wait for a lock. A request without a grant counts as an error.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after an error. Some errors are returned at once, and would cause a busy loop.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// Number of tasks that acquire locks to hold them.
const ACQUIRE_TASKS: usize = 64;

/// Returns the group that grants locks, as this node sees it.
pub(crate) async fn group(cluster: &Cluster) -> anyhow::Result<Group> {
    let status = cluster.status().await?;
    let group = status.consensus;
    Ok(Group {
        leader: group.coordinator.map(|id| id.to_string()),
        seats: group
            .seats
            .iter()
            .map(|raft_id| raft_id.node.to_string())
            .collect(),
        open: group.open,
    })
}

/// Runs clients that acquire and release locks as fast as they can.
pub(crate) async fn pairs(runtime: Runtime, cluster: &Cluster, pairs: &Pairs) -> anyhow::Result<PairsDone> {
    let window = Window::start(pairs.millis);
    let tasks: Vec<_> = (0..pairs.clients)
        .map(|client| {
            let key = match pairs.distinct {
                true => format!("{}/{client}", pairs.key),
                false => pairs.key.clone(),
            };
            runtime.spawn(pair_loop(
                runtime,
                cluster.lock(key).wait(ACQUIRE_TIMEOUT),
                window,
            ))
        })
        .collect();
    let mut total = Tally::new(window);
    let (mut finished, mut all) = (Vec::new(), 0);
    for task in tasks {
        let (tally, pairs) = task.recv().await?;
        finished.push(tally.finished);
        all += pairs;
        total.merge(&tally);
    }
    Ok(PairsDone {
        times: total.times,
        finished,
        pairs: all,
        errors: total.errors,
    })
}

async fn pair_loop(runtime: Runtime, lock: LockBuilder, window: Window) -> (Tally, u64) {
    let (mut tally, mut pairs) = (Tally::new(window), 0);
    let mut began = Instant::now();
    while !tally.is_complete(began) {
        match pair(&lock).await {
            Ok(()) => {
                tally.record(began, Instant::now());
                pairs += 1;
            }
            Err(_) => {
                tally.errors += 1;
                runtime.sleep(ERROR_PAUSE).await;
            }
        }
        began = Instant::now();
    }
    (tally, pairs)
}

async fn pair(lock: &LockBuilder) -> anyhow::Result<()> {
    let guard = lock.clone().acquire().await?;
    // The guard is dropped, because a pair does not include the wait for the confirmation of the release.
    guard.check()?;
    Ok(())
}

/// Acquires locks with up to 64 concurrent requests, and returns all guards.
pub(crate) async fn acquire(
    runtime: Runtime,
    cluster: &Cluster,
    key: &str,
    count: usize,
    ttl: Option<Duration>,
) -> anyhow::Result<Vec<LockGuard>> {
    let lock = |number: usize| {
        let lock = match count {
            1 => cluster.lock(key),
            _ => cluster.lock(format!("{key}/{number}")),
        };
        match ttl {
            Some(ttl) => lock.ttl(ttl),
            None => lock,
        }
    };
    let tasks: Vec<_> = (0..ACQUIRE_TASKS.min(count))
        .map(|first| {
            let locks: Vec<_> = (first..count).step_by(ACQUIRE_TASKS).map(lock).collect();
            runtime.spawn(async move {
                let mut guards = Vec::new();
                for lock in locks {
                    guards.push(lock.acquire().await?);
                }
                Ok::<_, AcquireError>(guards)
            })
        })
        .collect();
    let mut guards = Vec::new();
    for task in tasks {
        guards.append(&mut task.recv().await??);
    }
    Ok(guards)
}
