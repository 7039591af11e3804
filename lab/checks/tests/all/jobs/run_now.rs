//! Runs that somebody asks for.

use super::{CRASH, DUE, End, KEY, LEAVE, Service, after, nightly, time};
use crate::secs;
use quorate_sim::quorate::locks::RunOutcome;
use quorate_sim::quorate::{Cluster, Job, RunNowError, Schedule};
use quorate_sim::{Duration, Env};
use std::time::SystemTime;

/// Returns a job whose run is missed 20 s after its only attempt has failed.
fn impatient(cluster: &Cluster) -> Job<Schedule> {
    nightly(cluster)
        .backoff(Duration::MAX, Duration::MAX)
        .max_delay(secs(20))
}

fn run_now(service: &mut Service, host: usize) -> Result<Option<SystemTime>, RunNowError> {
    let job = service.cluster(host).job(KEY);
    service.sim.block_on(job.run_now())
}

#[test]
fn failed_or_missed_run_is_performed_once_on_another_replica() {
    for (wait, missed) in [(5, None), (30, Some(time(DUE)))] {
        let mut service = Service::start(impatient, |_| after(0, End::Error));
        service.run_for(wait);
        let failed_on = service.worker();
        assert_eq!(service.last_run(0).missed, missed);

        // The work takes far longer than a request may.
        service.set_script(after(100, End::Success));
        assert_eq!(run_now(&mut service, failed_on.0), Ok(Some(time(DUE))));
        assert_ne!(service.worker(), failed_on);
        assert_eq!(run_now(&mut service, 0), Ok(None));

        let last = service.last_run(0);
        assert_eq!(
            (last.outcome, last.failure, last.missed),
            (RunOutcome::Succeeded, None, None)
        );
        assert_eq!(service.attempts().len(), 2);
    }
}

#[test]
fn caller_learns_the_error_and_the_attempt_counts() {
    let mut service = Service::start(impatient, |_| after(0, End::Panic));
    service.run_for(5);

    let result = run_now(&mut service, 0);
    let worker = service.cluster(service.worker().0).config().name.clone();
    assert_eq!(
        result.unwrap_err().to_string(),
        format!("the run failed on {worker}: panic: bad row")
    );
    service.run_for(1);
    assert_eq!(service.last_run(0).failure.unwrap().attempts, 2);
}

#[test]
fn extra_run_supersedes_no_scheduled_run() {
    let job = |cluster: &Cluster| nightly(cluster).backoff(secs(20), secs(20));
    let mut service = Service::start(job, |_| after(0, End::Error));
    service.run_for(5);
    let before = service.last_run(0);

    let cluster = service.cluster(0);
    for end in [End::Error, End::Success] {
        service.set_script(after(1, end));
        let now = service.sim.block_on(async { cluster.system_time() });
        let result = service.sim.block_on(cluster.job(KEY).run_extra());
        assert_eq!(result.ok(), (end == End::Success).then_some(now));
        assert_eq!(service.attempts().last().unwrap().due, now);
        assert_eq!(service.last_run(0), before);
    }

    service.run_for(20);
    assert_eq!(service.attempts().len(), 4);
    assert_eq!(service.last_run(0).due, time(DUE));
    assert_eq!((service.last_run(0).failure, service.runs_missed()), (None, 0));
}

#[test]
fn failed_run_is_missed_when_a_single_run_supersedes_it() {
    let mut service = Service::start(nightly, |_| after(0, End::Error));
    service.run_for(5);

    let once = service
        .cluster(0)
        .job(KEY)
        .once(time(DUE + 4), async |_| Ok::<_, ()>(()));
    assert_eq!(service.sim.block_on(once), Ok(Some(())));
    service.run_for(700);
    assert_eq!((service.runs_missed(), service.attempts().len()), (1, 3));
}

#[test]
fn caller_learns_that_no_replica_schedules_the_job() {
    let mut service = Service::start(nightly, |_| after(0, End::Success));
    let job = service.cluster(0).job("crontab");
    assert_eq!(
        service.sim.block_on(job.run_now()),
        Err(RunNowError::NotScheduled)
    );
    assert_eq!(
        service.sim.block_on(job.run_extra()),
        Err(RunNowError::NotScheduled)
    );
}

#[test]
fn caller_learns_that_the_replica_has_stopped() {
    for stop in [LEAVE, CRASH] {
        let mut service = Service::start(impatient, |_| after(0, End::Error));
        service.run_for(5);
        service.set_script(after(100, End::Success));

        // A replica that has failed goes last, so the caller is not the worker.
        let job = service.cluster(service.worker().0).job(KEY);
        let call = service
            .sim
            .block_on(async { Some(Env::current().spawn(async move { job.run_now().await })) });
        service.run_for(5);
        service.sim.inject(stop(service.worker()), secs(60));

        let result = service.sim.block_on(call.unwrap());
        assert!(
            matches!(result, Err(RunNowError::Interrupted { .. })),
            "{result:?}"
        );
    }
}

#[test]
fn many_callers_during_an_attempt_cause_no_second_run() {
    let mut service = Service::start(nightly, |_| after(60, End::Success));
    service.run_for(5);

    let job = service.cluster(0).job(KEY);
    let results = service.sim.block_on(async {
        let call = |job: Job| Env::current().spawn(async move { job.run_now().await });
        let calls: Vec<_> = (0..200).map(|_| call(job.clone())).collect();

        let mut results = Vec::new();
        for call in calls {
            results.push(call.await);
        }
        results
    });
    let answered = results.iter().filter(|result| **result == Ok(None)).count();
    let is_refused = |result: &&Result<_, _>| matches!(result, Err(RunNowError::Unanswered { .. }));
    assert_eq!((answered, results.iter().filter(is_refused).count()), (48, 152));
    assert_eq!(service.attempts().len(), 1);
}

#[test]
fn request_gets_its_turn_when_attempts_outlast_the_period() {
    let job = |cluster: &Cluster| cluster.job(KEY).every(secs(20));
    let mut service = Service::start(job, |_| after(25, End::Success));
    service.run_for(5);

    let job = service.cluster(0).job(KEY);
    let extra = async { Env::current().timeout(secs(200), job.run_extra()).await };
    assert!(service.sim.block_on(extra).unwrap().is_ok());
}

#[test]
fn requested_run_is_taken_over_at_once() {
    let mut service = Service::start(nightly, |_| after(0, End::Success));
    service.run_for(5);
    service.restart_all(LEAVE);

    service.set_script(after(100, End::Success));
    let job = service.cluster(0).job(KEY);
    let request = async { Env::current().timeout(secs(5), job.run_now()).await };
    service.sim.block_on(request);

    service.sim.inject(CRASH(service.worker()), secs(600));
    service.run_for(15);
    assert_eq!(service.attempts().len(), 3);
}
