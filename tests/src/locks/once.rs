//! Running each of a job's planned runs on a single replica.

use super::group;
use crate::{Runtime, finish, shutdown};
use core::time::Duration;
use quorate::{Cluster, JobError};
use smol::future::zip;
use std::time::SystemTime;

scenarios! {
    each_planned_run_is_done_once,
}

// These scenarios measure time, so they need a simulated clock.
scenarios! {
    on [simulated]:
    record_has_outcome_and_duration_of_each_attempt,
    waiting_run_is_replaced_when_later_run_waits,
}

const DAY: Duration = Duration::from_secs(24 * 3600);

async fn once(
    rt: Runtime,
    node: &Cluster,
    due: SystemTime,
    result: Result<u32, &'static str>,
) -> Result<Option<u32>, JobError<&'static str>> {
    finish(rt, "a run", node.job("job").once(due, |_| async move { result })).await
}

/// Three replicas attempt each run at the same time, and only one executes it. If it fails, another takes
/// over.
async fn each_planned_run_is_done_once(rt: Runtime) {
    let nodes = group(rt).await;

    // The error shows the cluster's time, which is made up in the simulator.
    let in_2100 = SystemTime::UNIX_EPOCH + Duration::from_secs(4_102_444_800);
    let refused = once(rt, &nodes[0], in_2100, Ok(0)).await;
    let Err(JobError::TooEarly { now, .. }) = refused else {
        panic!("{refused:?}");
    };

    let last_month = now - 30 * DAY;
    let due = |run| last_month + Duration::from_secs(run);
    for run in 1..=5 {
        let [a, b, c] = [0, 1, 2].map(|node| once(rt, &nodes[node], due(run), Ok(node as u32)));
        let ((a, b), c) = zip(zip(a, b), c).await;
        let done = [a, b, c].map(|result| result.expect("a decision"));
        assert_eq!(done.iter().flatten().count(), 1, "run {run}: {done:?}");
    }

    // An earlier run is skipped once a later one has finished.
    assert_eq!(once(rt, &nodes[1], due(4), Ok(1)).await, Ok(None));

    let failed = once(rt, &nodes[0], due(6), Err("no disk")).await;
    assert_eq!(failed, Err(JobError::Failed("no disk")));
    assert_eq!(once(rt, &nodes[1], due(6), Ok(1)).await, Ok(Some(1)));
    assert_eq!(once(rt, &nodes[0], due(6), Ok(0)).await, Ok(None));

    // The caller decides how late a run may start. A finished run is never reported as late.
    let within_a_day = |run| {
        nodes[2]
            .job("job")
            .max_delay(DAY)
            .once(due(run), |_| async { Ok::<_, ()>(()) })
    };
    assert_eq!(finish(rt, "a finished run", within_a_day(6)).await, Ok(None));
    let late = finish(rt, "a late run", within_a_day(7)).await;
    assert!(matches!(late, Err(JobError::TooLate { .. })), "{late:?}");

    for removed in [Some(due(6)), None] {
        assert_eq!(
            finish(rt, "a removal", nodes[2].job("job").remove_run()).await,
            Ok(removed)
        );
    }
    assert_eq!(once(rt, &nodes[0], due(1), Ok(0)).await, Ok(Some(0)));

    shutdown(rt, nodes).await;
}

async fn record_has_outcome_and_duration_of_each_attempt(rt: Runtime) {
    use quorate::locks::{RunOutcome, RunPlan};

    let nodes = group(rt).await;
    let job = nodes[0].job("job");
    let time = Duration::from_secs(1);
    let due = job.due(Duration::from_secs(60));

    let expect_record = async |outcome| {
        rt.sleep(time).await;
        let last = job.last_run().await.expect("a list").expect("a record");
        assert_eq!((last.due, last.outcome), (due, outcome));
        assert_eq!(last.took.map(|took| took.as_secs()), Some(1));
    };

    let endless = |_| core::future::pending::<Result<(), ()>>();
    let result = job.clone().timeout(time).once(due, endless).await;
    assert_eq!(result, Err(JobError::TimedOut(time)));
    expect_record(RunOutcome::Failed { retry: true }).await;

    for outcome in [RunOutcome::Interrupted, RunOutcome::Succeeded] {
        let run = job.clone().begin_run(RunPlan::At(due)).await;
        let (guard, _) = run.expect("a lock").expect("an open run");
        rt.sleep(time).await;
        match outcome {
            RunOutcome::Interrupted => drop(guard),
            _ => guard.finish_run(outcome).await.expect("a record"),
        }
        expect_record(outcome).await;
    }

    let again = job.begin_run(RunPlan::UnlessWithin(DAY)).await;
    assert!(matches!(again, Ok(None)), "{again:?}");

    let stats = nodes[0].stats().await.expect("the node runs");
    assert_eq!(
        [stats.runs_failed, stats.runs_interrupted, stats.runs_finished],
        [1; 3]
    );

    shutdown(rt, nodes).await;
}

async fn waiting_run_is_replaced_when_later_run_waits(rt: Runtime) {
    let nodes = group(rt).await;

    let run = |day| {
        let work = move |_| async move {
            rt.sleep(Duration::from_secs(2)).await;
            Ok::<_, ()>(day)
        };
        nodes[0].job("job").once(SystemTime::UNIX_EPOCH + day * DAY, work)
    };
    let later = async {
        rt.sleep(Duration::from_millis(100)).await;
        zip(run(2), run(3)).await
    };

    let (first, (second, third)) = zip(run(1), later).await;
    assert_eq!(
        [first, second, third],
        [Ok(Some(1)), Err(JobError::Replaced), Ok(Some(3))]
    );

    shutdown(rt, nodes).await;
}
