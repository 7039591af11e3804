//! The phase of `shutdown_within`, in which work finishes before its node leaves.

use super::every::one_run;
use super::{LONG, acquire, group, wait_for_counts};
use crate::{Runtime, finish, shutdown, wait_until};
use core::cell::Cell;
use core::future::pending;
use core::time::Duration;
use quorate::{AcquireError, Closed, Cluster, Lease, LostReason, OnceError, WithLockError};
use smol::future::zip;
use std::time::UNIX_EPOCH;

scenarios! {
    lead_finishes_when_node_stops,
    once_is_recorded_when_node_stops,
    schedule_ends_after_its_run_when_node_stops,
    lease_is_renewed_while_node_stops,
    work_is_dropped_when_limit_of_shutdown_passes,
    guard_is_lost_at_once_when_no_work_runs,
    waiting_calls_end_when_node_stops,
    nested_calls_continue_when_node_stops,
}

scenarios! {
    on [tokio, smol, async_std, simulated]:
    run_finishes_when_node_stops,
}

/// Long enough for a node to leave if it does not wait for its work.
const MOMENT: Duration = Duration::from_millis(300);
const CLOSED: AcquireError = AcquireError::Closed(Closed);

/// Runs `call`, and shuts the node down as soon as `has_begun` is set. The limit is longer than any test.
async fn stop_during<T>(
    rt: Runtime,
    node: &Cluster,
    has_begun: &Cell<bool>,
    call: impl Future<Output = T>,
) -> T {
    let stop = async {
        wait_until(rt, "the work begins", || has_begun.get()).await;
        node.shutdown_within(LONG).await;
    };
    finish(rt, "the call and the shutdown", zip(call, stop)).await.0
}

/// Work that needs a moment after it is asked to finish.
async fn finish_slowly(rt: Runtime, lease: Lease, has_begun: &Cell<bool>) -> Result<(), &'static str> {
    assert!(!lease.should_finish());
    has_begun.set(true);
    lease.finish_requested().await;
    assert!(lease.should_finish());
    rt.sleep(MOMENT).await;
    assert!(lease.is_held());
    Ok(())
}

/// Work that must not begin.
async fn forbidden(lease: Lease) -> Result<(), &'static str> {
    panic!("work has begun under {}", lease.key())
}

/// Work under `run` finishes, and still uses messages and locks. Then its lock is free.
async fn run_finishes_when_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let (node, has_begun) = (&nodes[0], &Cell::new(false));
    let run = node.lock("k").ttl(LONG).run(async |lease| {
        finish_slowly(rt, lease, has_begun).await.expect("finished");
        assert!(node.status().await.expect("the node runs").leaving);
        drop(acquire(rt, node, "other").await);
        node.send_to(nodes[1].id(), "last words").await
    });
    assert_eq!(stop_during(rt, node, has_begun, run).await, Ok(Ok(())));
    drop(acquire(rt, &nodes[1], "k").await);
    shutdown(rt, nodes).await;
}

/// The work of a leader finishes.
async fn lead_finishes_when_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let has_begun = &Cell::new(false);
    let lead = nodes[0]
        .elect("boss")
        .lead(|lease| finish_slowly(rt, lease, has_begun));
    assert_eq!(stop_during(rt, &nodes[0], has_begun, lead).await, Ok(Ok(())));
    shutdown(rt, nodes).await;
}

/// The run of `once` finishes, and is recorded before the node leaves.
async fn once_is_recorded_when_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let has_begun = &Cell::new(false);
    let once = nodes[0].once("job", UNIX_EPOCH, |lease| finish_slowly(rt, lease, has_begun));
    assert_eq!(stop_during(rt, &nodes[0], has_begun, once).await, Ok(Some(())));
    let again = nodes[1].once("job", UNIX_EPOCH, forbidden);
    assert_eq!(finish(rt, "a finished run", again).await, Ok(None));
    shutdown(rt, nodes).await;
}

/// The run of a schedule finishes and is recorded. The next run is due by then, but does not begin.
async fn schedule_ends_after_its_run_when_node_stops(rt: Runtime) {
    for is_nested in [false, true] {
        let nodes = group(rt).await;
        let (node, has_begun, planned) = (&nodes[0], &Cell::new(false), &Cell::new(None));
        let job = node.every("job", MOMENT / 10).run(|due, lease| {
            assert_eq!(planned.replace(Some(due)), None, "a second run has begun");
            finish_slowly(rt, lease, has_begun)
        });
        let call = async {
            match is_nested {
                true => node.with_lock("outer", |_| job).await.expect("held"),
                false => job.await,
            }
        };
        assert_eq!(stop_during(rt, node, has_begun, call).await, Ok(()));
        let runs = finish(rt, "a list", nodes[1].last_runs()).await.expect("a list");
        assert_eq!(runs.get("job").copied(), planned.get());
        shutdown(rt, nodes).await;
    }
}

/// Work that takes longer than its lease keeps the lock.
async fn lease_is_renewed_while_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let (has_begun, ttl) = (&Cell::new(false), Duration::from_secs(6));
    let run = nodes[0].lock("k").ttl(ttl).run(async |lease| {
        has_begun.set(true);
        lease.finish_requested().await;
        rt.sleep(ttl + MOMENT).await;
        assert!(nodes[1].try_lock("k").await.is_err());
    });
    assert_eq!(stop_during(rt, &nodes[0], has_begun, run).await, Ok(()));
    shutdown(rt, nodes).await;
}

/// Work that ignores the request is dropped at the earliest limit of all calls.
async fn work_is_dropped_when_limit_of_shutdown_passes(rt: Runtime) {
    let nodes = group(rt).await;
    let (node, has_begun) = (&nodes[0], &Cell::new(false));
    let run = async {
        let endless = node.lock("k").ttl(LONG).run(async |_| {
            has_begun.set(true);
            pending::<()>().await;
        });
        (endless.await, node.now())
    };
    let shorten = async {
        node.leaving().await;
        let limit = node.now() + MOMENT;
        zip(node.shutdown_within(MOMENT), node.shutdown_within(Duration::MAX)).await;
        limit
    };
    let ((result, dropped_at), limit) = stop_during(rt, node, has_begun, zip(run, shorten)).await;
    assert_eq!(result, Err(WithLockError::Lost(LostReason::Leaving)));
    assert!(dropped_at >= limit, "{dropped_at:?} is before {limit:?}");
    drop(acquire(rt, &nodes[1], "k").await);
    shutdown(rt, nodes).await;
}

/// A guard that belongs to no work does not delay the shutdown until its limit.
async fn guard_is_lost_at_once_when_no_work_runs(rt: Runtime) {
    let nodes = group(rt).await;
    let guard = acquire(rt, &nodes[0], "k").await;
    let lost = async move { guard.lost().await };
    assert_eq!(
        stop_during(rt, &nodes[0], &Cell::new(true), lost).await,
        LostReason::Leaving
    );
    shutdown(rt, nodes).await;
}

/// Calls that wait for a lock or for their next run end while other work still runs. So do later calls.
async fn waiting_calls_end_when_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let (node, all_wait, have_ended) = (&nodes[0], &Cell::new(false), &Cell::new(false));
    let guard = acquire(rt, &nodes[1], "k").await;
    let calls = async |key| {
        let run = node.with_lock(key, forbidden);
        let lead = node.elect(key).lead(forbidden);
        let once = node.once(key, UNIX_EPOCH, forbidden);
        let job = node.every(key, MOMENT).run(|_, lease| forbidden(lease));
        let ((run, lead), (once, job)) = zip(zip(run, lead), zip(once, job)).await;
        assert_eq!(run, Err(WithLockError::NotAcquired(CLOSED)));
        assert_eq!(lead, Err(CLOSED));
        assert_eq!(once, Err(OnceError::NotAcquired(CLOSED)));
        assert_eq!(job, Ok(()));
    };
    let waiting = async {
        let idle = node
            .every("idle", one_run(node, 100 * LONG))
            .run(|_, lease| forbidden(lease));
        assert_eq!(zip(idle, calls("k")).await.0, Ok(()));
        calls("free").await;
        wait_for_counts(rt, &nodes[1], "k", (1, 0)).await;
        have_ended.set(true);
    };
    let other_work = node.with_lock("other", async |_| {
        wait_for_counts(rt, node, "k", (1, 4)).await;
        all_wait.set(true);
        wait_until(rt, "the calls end", || have_ended.get()).await;
    });
    assert_eq!(
        stop_during(rt, node, all_wait, zip(other_work, waiting)).await.0,
        Ok(())
    );
    drop(guard);
    shutdown(rt, nodes).await;
}

/// Running work may call `run` and `once`. It cannot begin a loop, and work of another node has no such right.
async fn nested_calls_continue_when_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let (node, has_begun, was_refused) = (&nodes[0], &Cell::new(false), &Cell::new(false));
    let outer = node.with_lock("outer", async |lease| {
        has_begun.set(true);
        lease.finish_requested().await;
        let run = node.with_lock("inner", async |lease| lease.should_finish());
        assert_eq!(run.await, Ok(true));
        let once = node.once("job", UNIX_EPOCH, |_| async { Ok::<_, ()>(7) });
        assert_eq!(once.await, Ok(Some(7)));
        assert_eq!(node.elect("boss").lead(forbidden).await, Err(CLOSED));
        assert_eq!(
            node.every("job", MOMENT).run(|_, lease| forbidden(lease)).await,
            Ok(())
        );
        wait_until(rt, "the call of the other node", || was_refused.get()).await;
    });
    let foreign = nodes[1].with_lock("foreign", async |_| {
        node.leaving().await;
        let run = node.with_lock("free", forbidden).await;
        assert_eq!(run, Err(WithLockError::NotAcquired(CLOSED)));
        was_refused.set(true);
    });
    let results = stop_during(rt, node, has_begun, zip(outer, foreign)).await;
    assert_eq!(results, (Ok(()), Ok(())));
    shutdown(rt, nodes).await;
}
