//! Scheduled jobs.

use super::group;
use crate::{Runtime, config, finish, shutdown, start, wait_until, wait_until_async};
use core::cell::{Cell, RefCell};
use core::time::Duration;
use quorate::locks::{RunOutcome, RunPlan};
use quorate::{Cluster, ClusterEvent, Events, Job, JobError, LockError, Schedule, WorkError};
use smol::future::{or, zip};
use std::collections::BTreeMap;
use std::error::Error;
use std::time::{SystemTime, UNIX_EPOCH};

scenarios! {
    run_is_tried_again_after_backoff_when_it_fails,
    late_run_does_not_begin_when_max_delay_has_passed,
    job_returns_error_when_settings_are_invalid,
    all_nodes_list_last_runs,
    hanging_run_is_reported_and_fails_at_its_time_limit,
    run_is_interrupted_when_dropped_and_final_failure_is_no_success,
}

scenarios! {
    on all:
    scheduled_runs_are_done_once_when_all_replicas_take_part,
}

// This scenario measures time, so it needs a simulated clock.
scenarios! {
    on [simulated]:
    schedule_reports_each_failed_overdue_and_missed_run,
    next_run_is_on_time_when_the_backoff_is_longer_than_the_period,
}

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a period for which the latest run was due `ago` in the past, and the next one is decades away.
pub(super) fn one_run(node: &Cluster, ago: Duration) -> Duration {
    let since_epoch = (node.system_time() - ago).duration_since(UNIX_EPOCH);
    Duration::from_secs(since_epoch.expect("a time after 1970").as_secs())
}

/// Runs a job's loop until `check` completes.
async fn while_running<T>(job: impl Future<Output: core::fmt::Debug>, check: impl Future<Output = T>) -> T {
    or(check, async { panic!("the job ended early: {:?}", job.await) }).await
}

async fn next_outcome(rt: Runtime, events: &mut Events) -> ClusterEvent {
    use ClusterEvent::{RunFailed, RunFinished, RunsMissed};
    loop {
        let event = finish(rt, "an event", events.next())
            .await
            .expect("the node runs");
        if matches!(event, RunFinished { .. } | RunFailed { .. } | RunsMissed { .. }) {
            return event;
        }
    }
}

/// Returns the numbers of finished, failed and missed runs.
async fn counts(node: &Cluster) -> [u64; 3] {
    let stats = node.stats().await.expect("the node runs");
    [stats.runs_finished, stats.runs_failed, stats.runs_missed]
}

async fn record(rt: Runtime, node: &Cluster, key: &str, due: SystemTime) {
    let once = node.job(key).once(due, |_| async { Ok::<_, ()>(()) });
    assert_eq!(finish(rt, "a run", once).await, Ok(Some(())));
}

/// Three replicas run one job, with a period and with a cron expression. No run is repeated.
async fn scheduled_runs_are_done_once_when_all_replicas_take_part(rt: Runtime) {
    let nodes = group(rt).await;
    let cron = Schedule::cron("* * * * * *", "Europe/Berlin").expect("valid");

    for (key, schedule, period_ms) in [
        ("period", Duration::from_millis(200).into(), 200),
        ("cron", cron, 1000),
    ] {
        let done = &RefCell::new(Vec::new());
        let [a, b, c] = [0, 1, 2].map(|index| {
            let node = &nodes[index];
            node.job(key)
                .every(schedule.clone())
                .run(move |due, _| async move {
                    done.borrow_mut()
                        .push(due.duration_since(UNIX_EPOCH)?.as_micros());
                    Ok::<_, Box<dyn Error>>(())
                })
        });

        let four_runs = wait_until(rt, "four runs", || done.borrow().len() >= 4);
        while_running(zip(zip(a, b), c), four_runs).await;

        let done = done.borrow();
        assert!(done.is_sorted_by(|a, b| a < b), "{done:?}");
        assert!(done.iter().all(|due| due % (period_ms * 1000) == 0), "{done:?}");
    }

    shutdown(rt, nodes).await;
}

/// A run fails three times. The backoff doubles after each attempt, and every outcome is reported.
async fn run_is_tried_again_after_backoff_when_it_fails(rt: Runtime) {
    let nodes = group(rt).await;
    let node = &nodes[0];
    let first = Duration::from_millis(100);
    let mut events = node.events();
    let attempts = RefCell::new(Vec::new());

    let job = node
        .job("job")
        .catch_up()
        .every(one_run(node, MINUTE))
        .backoff(first, MINUTE);
    let job = job.run(|_, _| {
        attempts.borrow_mut().push(node.now());
        let result = if attempts.borrow().len() <= 3 {
            Err("no disk")
        } else {
            Ok(())
        };
        async move { result }
    });

    while_running(job, async {
        for expected in 1..=3 {
            let event = next_outcome(rt, &mut events).await;
            let ClusterEvent::RunFailed { attempt, error, .. } = event else {
                panic!("{event:?}");
            };
            assert_eq!((attempt, error.as_str()), (expected, "the work failed: no disk"));
        }

        let event = next_outcome(rt, &mut events).await;
        assert!(
            matches!(&event, ClusterEvent::RunFinished { key, .. } if &**key == "job"),
            "{event:?}"
        );
    })
    .await;

    for (pair, factor) in attempts.take().windows(2).zip([1, 2, 4]) {
        assert!(pair[1] - pair[0] >= first * factor, "{pair:?}");
    }
    assert_eq!(counts(node).await, [1, 3, 0]);

    shutdown(rt, nodes).await;
}

/// Last night's run is only owed if the job has run before, and only starts if `max_delay` allows it.
async fn late_run_does_not_begin_when_max_delay_has_passed(rt: Runtime) {
    let nodes = group(rt).await;
    let node = &nodes[0];
    let mut events = node.events();
    let job = |key: &str| node.job(key).every(one_run(node, 120 * MINUTE));
    let runs = Cell::new(0);
    let work = |_, _| {
        runs.set(runs.get() + 1);
        async { Ok::<_, &str>(()) }
    };
    let first_turn = wait_until_async(rt, "the job releases its lock", async || {
        node.stats().await.expect("the node runs").locks_released > 0
    });
    while_running(job("new").max_delay(Duration::MAX).run(work), first_turn).await;
    assert_eq!(counts(node).await, [0, 0, 0]);

    for key in ["strict", "patient"] {
        record(rt, node, key, UNIX_EPOCH + MINUTE).await;
        let event = next_outcome(rt, &mut events).await;
        assert!(matches!(event, ClusterEvent::RunFinished { .. }), "{event:?}");
    }
    let event = while_running(job("strict").run(work), next_outcome(rt, &mut events)).await;
    assert!(
        matches!(event, ClusterEvent::RunsMissed { count: 1, .. }),
        "{event:?}"
    );
    assert_eq!(runs.get(), 0);

    let patient = job("patient").max_delay(Duration::MAX);
    while_running(patient.run(work), next_outcome(rt, &mut events)).await;
    assert_eq!((runs.get(), counts(node).await), (1, [3, 0, 1]));
    shutdown(rt, nodes).await;
}

/// The loop fails immediately if its settings can never work.
async fn job_returns_error_when_settings_are_invalid(rt: Runtime) {
    let nodes = group(rt).await;

    let error_of = async |job: Job<Schedule>| {
        // Spawning requires the future to be `Send`, even though the work's error type is not.
        let (sender, result) = async_channel::bounded(1);
        rt.spawn(async move {
            let ended = job.run(|_, _| async { Ok::<_, Box<dyn Error>>(()) }).await;
            sender.try_send(ended).expect("room");
        });
        finish(rt, "an error", result.recv())
            .await
            .expect("a result")
            .expect_err("an error")
    };

    let job = || nodes[0].job("job").every(MINUTE);
    for (job, text) in [
        (
            nodes[0].job("job").every(Duration::ZERO),
            "period must be at least 1ms, got 0ns",
        ),
        (
            job().max_delay(Duration::ZERO),
            "max_delay must be at least 1ms, got 0ns",
        ),
        (
            job().backoff(Duration::ZERO, MINUTE),
            "initial backoff must be at least 1ms, got 0ns",
        ),
        (
            job().backoff(MINUTE, MINUTE / 2),
            "maximum backoff must be at least 60s, got 30s",
        ),
        (nodes[0].job("").every(MINUTE), "key must be 1 to 255 bytes long"),
    ] {
        let error = error_of(job).await.to_string();
        assert!(error.contains(text), "{error}");
    }

    let without_locks = start(rt, config().cluster_name("without locks")).await;
    let error = error_of(without_locks.job("job").every(MINUTE)).await;
    assert_eq!(error, WorkError::NotAcquired(LockError::NotConfigured));
    assert_eq!(without_locks.list_jobs().await, Err(LockError::NotConfigured));

    shutdown(rt, vec![without_locks]).await;
    shutdown(rt, nodes).await;
}

/// Every node lists each job's last run, even if the list spans several pages.
async fn all_nodes_list_last_runs(rt: Runtime) {
    let nodes = group(rt).await;
    let mut expected = BTreeMap::new();
    assert_eq!(
        finish(rt, "a list", nodes[1].list_jobs()).await,
        Ok(BTreeMap::new())
    );

    for number in 0..20 {
        let key = format!("{:0255}", number % 10);
        let due = UNIX_EPOCH + number * MINUTE;
        record(rt, &nodes[0], &key, due).await;
        expected.insert(key, due);
    }

    let (key, due) = expected.pop_first().expect("a job");
    assert_eq!(
        finish(rt, "a removal", nodes[0].job(key).remove_run()).await,
        Ok(Some(due))
    );

    for node in &nodes {
        let jobs = finish(rt, "a list", node.list_jobs()).await.expect("a list");
        assert!(jobs.iter().map(|(key, run)| (key, &run.due)).eq(&expected));
        for run in jobs.values() {
            assert_eq!(run.outcome, RunOutcome::Succeeded);
            assert_eq!(run.host.as_deref().unwrap_or_default(), nodes[0].config().name);
            assert!(run.took.is_some() && run.last_success > Some(run.due), "{run:?}");
        }
    }

    shutdown(rt, nodes).await;
}

async fn hanging_run_is_reported_and_fails_at_its_time_limit(rt: Runtime) {
    let nodes = group(rt).await;
    let node = &nodes[0];
    let period = Duration::from_millis(200);
    let mut events = node.events();

    let job = node.job("job").every(period).timeout(period * 3);
    let job = job.run(|_, _| core::future::pending::<Result<(), &str>>());

    while_running(job, async {
        let event = loop {
            match next_outcome(rt, &mut events).await {
                // On a busy machine, a whole period can pass before the first turn.
                ClusterEvent::RunsMissed { .. } => {}
                event => break event,
            }
        };
        assert!(
            matches!(&event, ClusterEvent::RunFailed { error, .. } if error.contains("timed out")),
            "{event:?}"
        );

        let stats = finish(rt, "stats", node.stats()).await.expect("a node");
        assert!(stats.runs_overdue >= 1);
    })
    .await;

    shutdown(rt, nodes).await;
}

async fn run_is_interrupted_when_dropped_and_final_failure_is_no_success(rt: Runtime) {
    let nodes = group(rt).await;
    let due = UNIX_EPOCH + MINUTE;
    let begin = async |node: usize| {
        let run = finish(rt, "a run", nodes[node].job("job").begin_run(RunPlan::At(due))).await;
        run.expect("a lock").expect("an open run").0
    };

    drop(begin(0).await);
    let guard = begin(1).await;
    let last = finish(rt, "a record", nodes[2].job("job").last_run()).await;
    assert_eq!(
        last.expect("a list").map(|run| run.outcome),
        Some(RunOutcome::Interrupted)
    );

    let failed = guard.finish_run(RunOutcome::Failed { retry: false });
    assert_eq!(finish(rt, "a record", failed).await, Ok(()));
    let skipped = nodes[2].job("job").once(due, async |_| Ok::<_, ()>(()));
    let result = finish(rt, "a run", skipped).await;
    assert!(
        matches!(result, Err(JobError::FailedBefore { due: failed, .. }) if failed == due),
        "{result:?}"
    );

    shutdown(rt, nodes).await;
}

/// The first run succeeds, the second fails on every attempt, and the third takes three and a half periods.
async fn schedule_reports_each_failed_overdue_and_missed_run(rt: Runtime) {
    const PERIOD: Duration = Duration::from_secs(1);
    let nodes = group(rt).await;
    let node = &nodes[0];
    let job = nodes[0].job("job");

    let first = job.due(PERIOD) + PERIOD;
    let until_first = first.duration_since(node.system_time()).expect("a later time");
    rt.sleep(until_first + PERIOD / 10).await;

    let number = |due: SystemTime| due.duration_since(first).expect("a later run").as_secs();
    let mut events = node.events();
    let scheduled = job.catch_up().every(PERIOD).backoff(PERIOD / 8, PERIOD / 4);
    let running = scheduled.run(|due, _| async move {
        match number(due) {
            1 => return Err("no disk"),
            2 => rt.sleep(PERIOD * 7 / 2).await,
            _ => {}
        }
        Ok(())
    });

    while_running(running, rt.sleep(PERIOD * 57 / 10)).await;
    let mut seen = Vec::new();
    while let Some(Some(event)) = crate::within(rt, PERIOD, events.next()).await {
        seen.push(match event {
            ClusterEvent::RunFinished { due, .. } => ("finished", number(due), 1),
            ClusterEvent::RunFailed { due, attempt, .. } => ("failed", number(due), attempt),
            ClusterEvent::RunOverdue { due, .. } => ("overdue", number(due), 1),
            ClusterEvent::RunsMissed { last, count, .. } => ("missed", number(last), count),
            _ => continue,
        });
    }

    let mut expected = vec![("finished", 0, 1)];
    expected.extend((1..=4).map(|attempt| ("failed", 1, attempt)));
    expected.extend([("missed", 1, 1), ("overdue", 2, 1), ("finished", 2, 1)]);
    expected.extend([("missed", 4, 2), ("finished", 5, 1)]);
    assert_eq!(seen, expected);
    assert_eq!(counts(node).await, [3, 4, 3]);

    shutdown(rt, nodes).await;
}

async fn next_run_is_on_time_when_the_backoff_is_longer_than_the_period(rt: Runtime) {
    let nodes = group(rt).await;
    let node = &nodes[0];
    let period = Duration::from_secs(1);
    let attempts = RefCell::new(Vec::new());
    let job = node
        .job("job")
        .catch_up()
        .every(period)
        .backoff(MINUTE, MINUTE)
        .run(|due, _| {
            attempts.borrow_mut().push(due);
            async { Err("no disk") }
        });
    while_running(job, rt.sleep(5 * period)).await;
    let attempts = attempts.take();
    assert!(
        attempts.len() >= 5 && attempts.windows(2).all(|pair| pair[0] + period == pair[1]),
        "{attempts:?}"
    );
    shutdown(rt, nodes).await;
}
