//! Restarts after which no replica remembers a finished run.

use super::{CRASH, DUE, End, KEY, LEAVE, ORIGIN, Service, after, nightly, time, witness};
use crate::{VOTERS, ms, secs};
use quorate_core::Locks;
use quorate_sim::quorate::locks::{RunOutcome, RunPlan};
use quorate_sim::quorate::{Cluster, Job, JobError};
use quorate_sim::{Duration, Host};
use std::cell::RefCell;
use std::rc::Rc;

fn once(service: &mut Service, job: Job, due: u64) -> Result<Option<()>, JobError> {
    // A single replica needs no time for a run, and many runs in one instant would look like a busy loop.
    service.sim.run_for(ms(1));
    service.sim.block_on(job.once(time(due), async |_| Ok(())))
}

#[test]
fn finished_run_is_missed_instead_of_repeated_without_a_witness() {
    for locks in [
        Locks::cluster_size(3),
        Locks::voters(VOTERS),
        Locks::best_effort(),
    ] {
        for stop in [LEAVE, CRASH] {
            let mut service = Service::start_with(1, 3, locks.clone(), nightly, |_| after(0, End::Success));
            service.run_for(5);
            service.restart_all(stop);
            assert_eq!(service.attempts().len(), 1, "{locks:?}");

            let last = service.last_run(0);
            assert_eq!((last.outcome, last.failure), (RunOutcome::Missed, None));
            assert_eq!((last.missed, service.runs_missed()), (Some(time(DUE)), 1));

            let job = service.cluster(1).job(KEY);
            assert_eq!(service.sim.block_on(job.run_now()), Ok(Some(time(DUE))));
            assert_eq!((service.last_run(2).missed, service.attempts().len()), (None, 2));
        }
    }
}

#[test]
fn finished_run_is_neither_missed_nor_repeated_with_a_witness() {
    for stop in [LEAVE, CRASH] {
        let mut service = Service::start_with(1, 3, witness(), nightly, |_| after(0, End::Success));
        service.run_for(5);
        service.restart_all(stop);
        assert_eq!((service.runs_missed(), service.attempts().len()), (0, 1));

        let job = service.cluster(0).job("new");
        assert_eq!(once(&mut service, job, 0), Ok(Some(())));
    }
}

#[test]
fn job_that_catches_up_repeats_its_run_once() {
    let mut service = Service::start(|cluster| nightly(cluster).catch_up(), |_| after(0, End::Success));
    service.run_for(5);
    service.restart_all(LEAVE);
    assert_eq!((service.runs_missed(), service.attempts().len()), (0, 2));
}

#[test]
fn run_that_is_due_while_the_new_cluster_waits_is_performed() {
    let job = |cluster: &Cluster| cluster.job(KEY).every(secs(ORIGIN + DUE + 12));
    let mut service = Service::start(job, |_| after(0, End::Success));
    service.restart_all(CRASH);
    assert!(service.starts()[0] > 12, "{:?}", service.starts());
    assert_eq!((service.runs_missed(), service.attempts().len()), (0, 1));
}

#[test]
fn mark_stays_at_the_first_start_while_any_replica_survives() {
    let mut service = Service::start(nightly, |_| after(0, End::Success));
    service.run_for(5);

    // The second survivor has never been in the first group.
    for (round, crashed) in [[0, 1], [1, 2]].into_iter().enumerate() {
        for host in crashed {
            service.sim.inject(CRASH(Host(host)), secs(1));
        }
        service.run_for(30);

        let job = service.cluster(1).job(format!("new {round}"));
        let result = once(&mut service, job.clone(), 0);
        assert!(matches!(result, Err(JobError::Forgotten { .. })), "{result:?}");
        assert_eq!(once(&mut service, job, 10), Ok(Some(())));
    }
}

#[test]
fn skipped_single_run_is_missed_until_its_record_is_removed() {
    let mut service = Service::start(nightly, |_| after(0, End::Success));
    let job = service.cluster(0).job("new");

    let within = job.clone().begin_run(RunPlan::UnlessWithin(secs(3600)));
    let result = service.sim.block_on(within).map(|run| run.is_some());
    assert!(matches!(result, Err(JobError::Forgotten { .. })), "{result:?}");
    let last = service.sim.block_on(job.last_run()).unwrap().unwrap();
    assert_eq!((last.outcome, service.runs_missed()), (RunOutcome::Missed, 1));

    // The missed run is no record of the job's history.
    assert!(once(&mut service, job.clone(), 0).is_err());
    service.sim.block_on(job.remove_run()).unwrap();
    assert_eq!(once(&mut service, job, 0), Ok(Some(())));
}

#[test]
fn no_job_runs_twice_when_there_are_too_many_for_the_witness() {
    let mut service = Service::start_with(1, 1, witness(), nightly, |_| after(0, End::Success));
    let key = |job: u64| format!("jobs/invoices/{job:06}");
    for number in 0..160 {
        let job = service.cluster(0).job(key(number));
        assert_eq!(once(&mut service, job, number / 8), Ok(Some(())));
    }

    // The first restart leaves fewer records than fit, and the second one must still know of the others.
    for _ in 0..2 {
        service.restart_all(LEAVE);
        let mut forgotten = 0;
        for number in 0..160 {
            let job = service.cluster(0).job(key(number));
            match once(&mut service, job, number / 8) {
                Err(JobError::Forgotten { .. }) => forgotten += 1,
                result => assert_eq!(result, Ok(None), "{number}"),
            }
        }
        assert!((1..=60).contains(&forgotten), "{forgotten}");
    }

    let job = service.cluster(0).job(key(0));
    assert_eq!(once(&mut service, job, DUE), Ok(Some(())));
}

#[test]
fn survivor_that_never_had_the_records_does_not_vouch_for_them() {
    let mut service = Service::start_with(1, 3, Locks::voters(VOTERS), nightly, |_| after(0, End::Success));
    service
        .sim
        .node(|cluster, _| async move { cluster.leaving().await });
    service.run_for(20);
    service.restart_all(LEAVE);
    assert_eq!(service.attempts().len(), 1);
    assert_eq!(service.last_run(0).missed, Some(time(DUE)));
}

#[test]
fn old_record_of_an_observer_does_not_repeat_a_run() {
    let mut service = Service::start_with(1, 3, Locks::voters(VOTERS), nightly, |_| after(0, End::Success));
    let observer = Rc::new(RefCell::new(None));
    let slot = observer.clone();
    service.sim.node(move |cluster, _| {
        slot.replace(Some(cluster.clone()));
        async move { cluster.leaving().await }
    });
    service.run_for(20);

    // The observer performs one run, and never learns of the next.
    let job = observer.borrow().as_ref().unwrap().job("single");
    assert_eq!(once(&mut service, job.clone(), 45), Ok(Some(())));
    let other = service.cluster(0).job("single");
    assert_eq!(once(&mut service, other, 50), Ok(Some(())));

    service.restart_all(LEAVE);
    let result = once(&mut service, job, 50);
    assert!(matches!(result, Err(JobError::Forgotten { .. })), "{result:?}");
}

#[test]
fn restart_does_not_retry_a_run_that_must_not_be_retried() {
    let job = |cluster: &Cluster| nightly(cluster).backoff(Duration::MAX, Duration::MAX);
    let mut service = Service::start_with(1, 3, witness(), job, |_| after(0, End::Error));
    service.run_for(5);
    service.restart_all(LEAVE);
    assert_eq!(service.attempts().len(), 1);
}
