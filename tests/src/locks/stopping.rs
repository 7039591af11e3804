//! The grace period of `shutdown_within`, during which work finishes before the node leaves.

use super::every::one_run;
use super::{LONG, acquire, group, wait_for_counts};
use crate::{Runtime, finish, shutdown, wait_until};
use core::cell::Cell;
use core::future::pending;
use core::time::Duration;
use quorate::{Cluster, Lease, LockError, LostReason, WorkError};
use smol::future::{try_zip, zip};
use std::time::UNIX_EPOCH;

scenarios! {
    lead_finishes_when_node_stops,
    once_is_recorded_when_node_stops,
    once_is_interrupted_when_its_work_is_told_to_stop,
    schedule_ends_after_its_run_when_node_stops,
    lease_is_renewed_while_node_stops,
    work_is_dropped_when_limit_of_shutdown_passes,
    guard_is_lost_at_once_when_no_work_runs,
    loops_end_side_by_side_when_node_stops,
    single_calls_continue_until_node_leaves,
}

scenarios! {
    on all:
    run_finishes_when_node_stops,
}

/// Long enough for a node to leave if it does not wait for its work.
const MOMENT: Duration = Duration::from_millis(300);

/// Runs `call`, and shuts the node down as soon as `has_begun` is set. The grace period outlasts any test.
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

/// Work that takes a moment to finish once asked to.
async fn finish_slowly(rt: Runtime, lease: Lease, has_begun: &Cell<bool>) -> Result<(), &'static str> {
    assert!(!lease.should_finish());
    has_begun.set(true);
    lease.finish_requested().await;
    assert!(lease.should_finish());
    rt.sleep(MOMENT).await;
    assert!(lease.is_held());
    Ok(())
}

/// Work that must never start.
async fn forbidden(lease: Lease) -> Result<(), &'static str> {
    panic!("work started under {}", lease.key())
}

/// Work under `run` gets to finish, and can still use messages and locks. Its lock is free afterwards.
async fn run_finishes_when_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let node = &nodes[0];
    let has_begun = &Cell::new(false);
    crate::messages::echo(rt, &nodes[1]);
    let run = node.lock("k").ttl(LONG).run(async |lease| {
        finish_slowly(rt, lease, has_begun).await.expect("finished");
        assert!(node.status().await.expect("the node runs").leaving);
        drop(acquire(rt, node, "other").await);
        node.byte_topic("echo")
            .request(nodes[1].id(), &"last words".into())
            .await
            .map(drop)
    });
    assert_eq!(stop_during(rt, node, has_begun, run).await, Ok(Ok(())));
    drop(acquire(rt, &nodes[1], "k").await);
    shutdown(rt, nodes).await;
}

/// A leader's work gets to finish.
async fn lead_finishes_when_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let has_begun = &Cell::new(false);
    let has_finished = &Cell::new(false);
    let lead = nodes[0].elect("boss").lead(async |lease| {
        has_finished.set(finish_slowly(rt, lease, has_begun).await.is_ok());
        Ok(())
    });
    assert_eq!(stop_during(rt, &nodes[0], has_begun, lead).await, Ok(()));
    assert!(has_finished.get());
    shutdown(rt, nodes).await;
}

/// Work that outlasts the start of a shutdown, without asking whether it should finish.
async fn work_on(rt: Runtime, node: &Cluster, has_begun: &Cell<bool>) -> Result<(), &'static str> {
    has_begun.set(true);
    node.leaving().await;
    rt.sleep(MOMENT).await;
    Ok(())
}

/// A `once` run finishes, and is recorded before the node leaves.
async fn once_is_recorded_when_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let has_begun = &Cell::new(false);
    let once = nodes[0]
        .job("job")
        .once(UNIX_EPOCH, |_| work_on(rt, &nodes[0], has_begun));
    assert_eq!(stop_during(rt, &nodes[0], has_begun, once).await, Ok(Some(())));
    let again = nodes[1].job("job").once(UNIX_EPOCH, forbidden);
    assert_eq!(finish(rt, "a finished run", again).await, Ok(None));
    shutdown(rt, nodes).await;
}

/// Work that has seen the cue may have stopped halfway, so another node runs it again.
async fn once_is_interrupted_when_its_work_is_told_to_stop(rt: Runtime) {
    let nodes = group(rt).await;
    let has_begun = &Cell::new(false);
    let once = nodes[0]
        .job("job")
        .once(UNIX_EPOCH, |lease| finish_slowly(rt, lease, has_begun));
    let result = stop_during(rt, &nodes[0], has_begun, once).await;
    assert_eq!(result, Err(WorkError::Lost(LostReason::Leaving).into()));

    let again = nodes[1].job("job").once(UNIX_EPOCH, async |_| Ok::<_, ()>(7));
    assert_eq!(finish(rt, "the second attempt", again).await, Ok(Some(7)));
    shutdown(rt, nodes).await;
}

/// A scheduled run finishes and is recorded. The next run is due by then, but doesn't start.
async fn schedule_ends_after_its_run_when_node_stops(rt: Runtime) {
    for is_nested in [false, true] {
        let nodes = group(rt).await;
        let node = &nodes[0];
        let has_begun = &Cell::new(false);
        let planned = &Cell::new(None);

        let job = node.job("job").every(MOMENT / 10).run(|due, _| {
            assert_eq!(planned.replace(Some(due)), None, "a second run started");
            work_on(rt, node, has_begun)
        });
        let call = async {
            if is_nested {
                node.lock("outer").run(|_| job).await.expect("held")
            } else {
                job.await
            }
        };

        assert_eq!(stop_during(rt, node, has_begun, call).await, Ok(()));

        let runs = finish(rt, "a list", nodes[1].list_jobs()).await.expect("a list");
        assert_eq!(runs.get("job").map(|run| run.due), planned.get());
        assert_eq!(runs["job"].outcome, quorate::locks::RunOutcome::Succeeded);
        assert_eq!(nodes[1].job("job").last_run().await, Ok(runs.get("job").cloned()));
        assert_eq!(nodes[1].job("jo").last_run().await, Ok(None));

        shutdown(rt, nodes).await;
    }
}

/// Work that takes longer than its lease keeps the lock.
async fn lease_is_renewed_while_node_stops(rt: Runtime) {
    let nodes = group(rt).await;
    let has_begun = &Cell::new(false);
    let ttl = Duration::from_secs(6);
    let run = nodes[0].lock("k").ttl(ttl).run(async |lease| {
        has_begun.set(true);
        lease.finish_requested().await;
        rt.sleep(ttl + MOMENT).await;
        assert!(nodes[1].lock("k").try_acquire().await.is_err());
    });
    assert_eq!(stop_during(rt, &nodes[0], has_begun, run).await, Ok(()));
    shutdown(rt, nodes).await;
}

/// Work that ignores the request to finish is dropped at the earliest deadline of any shutdown call.
async fn work_is_dropped_when_limit_of_shutdown_passes(rt: Runtime) {
    let nodes = group(rt).await;
    let node = &nodes[0];
    let has_begun = &Cell::new(false);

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
    assert_eq!(result, Err(WorkError::Lost(LostReason::Leaving)));
    assert!(dropped_at >= limit, "{dropped_at:?} is before {limit:?}");

    drop(acquire(rt, &nodes[1], "k").await);
    shutdown(rt, nodes).await;
}

/// A guard that is not tied to any work doesn't hold up the shutdown.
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

/// Every loop returns `Ok`, whether it is working or waiting, so none cuts the others short in a `try_join!`.
async fn loops_end_side_by_side_when_node_stops(rt: Runtime) {
    for is_working in [false, true] {
        let nodes = group(rt).await;
        let node = &nodes[0];
        let has_begun = &Cell::new(false);
        let begun = &Cell::new(0);
        let finished = &Cell::new(0);

        let mut guards = Vec::new();
        if !is_working {
            guards.push(acquire(rt, &nodes[1], "boss").await);
            guards.push(acquire(rt, &nodes[1], "job").await);
        }

        let expected = if is_working { 3 } else { 1 };
        let work = async |lease: Lease| {
            begun.set(begun.get() + 1);
            has_begun.set(begun.get() == expected);
            lease.finish_requested().await;
            rt.sleep(MOMENT).await;
            finished.set(finished.get() + usize::from(lease.is_held()));
            Ok(())
        };

        let lead = node.elect("boss").lead(work);
        let job = node.job("job").every(MOMENT).run(|_, lease| work(lease));
        let idle = node
            .job("idle")
            .every(one_run(node, 100 * LONG))
            .run(|_, lease| forbidden(lease));
        let shards = node.shards("shards", 1);
        let serve = node.byte_topic("t").serve(|bytes, _| async { Ok(bytes) });
        let loops = try_zip(
            try_zip(lead, try_zip(job, idle)),
            try_zip(shards.run(|_, lease| work(lease)), serve),
        );

        assert_eq!(stop_during(rt, node, has_begun, loops).await.err(), None);
        assert_eq!((begun.get(), finished.get()), (expected, expected));

        drop(guards);
        shutdown(rt, nodes).await;
    }
}

/// During the grace period, any task may call `run` and `once`, but loops start no new work. Calls that are
/// still waiting fail when the node stops.
async fn single_calls_continue_until_node_leaves(rt: Runtime) {
    let nodes = group(rt).await;
    let node = &nodes[0];
    let has_begun = &Cell::new(false);
    let is_done = &Cell::new(false);
    let guard = acquire(rt, &nodes[1], "taken").await;

    let work = node.lock("outer").run(async |_| {
        has_begun.set(true);
        wait_until(rt, "the calls of another task", || is_done.get()).await;
    });

    let calls = async {
        node.leaving().await;
        let run = node.lock("inner").run(async |lease| lease.should_finish());
        assert_eq!(run.await, Ok(true));
        let once = node.job("job").once(UNIX_EPOCH, |_| async { Ok::<_, ()>(7) });
        assert_eq!(once.await, Ok(Some(7)));
        let lead = node.elect("boss").lead(async |lease| Ok(forbidden(lease).await?));
        let job = node.job("job").every(MOMENT).run(|_, lease| forbidden(lease));
        assert_eq!(zip(lead, job).await, (Ok(()), Ok(())));
        let end = async {
            wait_for_counts(rt, node, "taken", (1, 1)).await;
            is_done.set(true);
        };
        zip(node.lock("taken").run(forbidden), end).await.0
    };

    let results = stop_during(rt, node, has_begun, zip(work, calls)).await;
    assert_eq!(results, (Ok(()), Err(LockError::Closed.into())));

    drop(guard);
    shutdown(rt, nodes).await;
}
