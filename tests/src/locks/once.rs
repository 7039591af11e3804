//! Planned runs of a job, each on one replica.

use super::group;
use crate::{Runtime, finish, shutdown};
use core::time::Duration;
use quorate::{Cluster, WorkError};
use smol::future::zip;
use std::time::SystemTime;

scenarios! {
    each_planned_run_is_done_once,
}

const DAY: Duration = Duration::from_secs(24 * 3600);

async fn once(
    rt: Runtime,
    node: &Cluster,
    due: SystemTime,
    result: Result<u32, &'static str>,
) -> Result<Option<u32>, WorkError<&'static str>> {
    finish(rt, "a run", node.job("job").once(due, |_| async move { result })).await
}

/// Three replicas begin each run at the same time, and one of them does it. If its work fails, another one does the run.
async fn each_planned_run_is_done_once(rt: Runtime) {
    let nodes = group(rt).await;
    // The error shows the time of the cluster, which a simulator invents.
    let in_2100 = SystemTime::UNIX_EPOCH + Duration::from_secs(4_102_444_800);
    let refused = once(rt, &nodes[0], in_2100, Ok(0)).await;
    let Err(WorkError::TooEarly { now, .. }) = refused else {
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
    // An earlier run is not done after a later one.
    assert_eq!(once(rt, &nodes[1], due(4), Ok(1)).await, Ok(None));
    let failed = once(rt, &nodes[0], due(6), Err("no disk")).await;
    assert_eq!(failed, Err(WorkError::Failed("no disk")));
    assert_eq!(once(rt, &nodes[1], due(6), Ok(1)).await, Ok(Some(1)));
    assert_eq!(once(rt, &nodes[0], due(6), Ok(0)).await, Ok(None));

    // The caller decides how late a run may begin. A finished run is not late.
    let within_a_day = |run| {
        nodes[2]
            .job("job")
            .max_delay(DAY)
            .once(due(run), |_| async { Ok::<_, ()>(()) })
    };
    assert_eq!(finish(rt, "a finished run", within_a_day(6)).await, Ok(None));
    let late = finish(rt, "a late run", within_a_day(7)).await;
    assert!(matches!(late, Err(WorkError::TooLate { .. })), "{late:?}");

    for removed in [Some(due(6)), None] {
        assert_eq!(
            finish(rt, "a removal", nodes[2].job("job").remove_run()).await,
            Ok(removed)
        );
    }
    assert_eq!(once(rt, &nodes[0], due(1), Ok(0)).await, Ok(Some(0)));
    shutdown(rt, nodes).await;
}
