//! Failed and interrupted runs.

use super::{CRASH, DUE, End, KEY, LEAVE, Service, Stop, after, nightly, time, witness};
use crate::secs;
use quorate_core::Locks;
use quorate_sim::quorate::Cluster;
use quorate_sim::quorate::locks::RunOutcome;
use quorate_sim::{Duration, FaultKind, HostSet};

const SPLIT: Stop = |host| FaultKind::Split {
    left: HostSet::of([host.0]),
};

#[test]
fn later_runs_happen_when_every_attempt_at_one_run_panics() {
    let job = |cluster: &Cluster| cluster.job(KEY).every(secs(20));
    let mut service = Service::start(job, |_| after(0, End::Success));
    service.set_script(after(0, End::Panic));
    service.run_for(19);

    let failure = service.last_run(0).failure.unwrap();
    assert_eq!(
        (failure.attempts, &*failure.error),
        (5, "the work failed: panic: bad row")
    );
    assert_eq!(failure.next_attempt, Some(time(DUE + 20)));

    service.set_script(after(0, End::Success));
    service.run_for(2);
    let last = service.last_run(0);
    assert_eq!(
        (last.due, last.failure, last.missed),
        (time(DUE + 20), None, None)
    );
    assert!(service.runs_missed() >= 1);
}

#[test]
fn number_of_attempts_does_not_depend_on_the_number_of_replicas() {
    // A tenth of the default times keeps the test short, and gives the same attempts.
    let job = |cluster: &Cluster| {
        let first = Duration::from_millis(100);
        nightly(cluster).backoff(first, secs(30)).max_delay(secs(360))
    };

    // A single replica waits a little longer, to let any others go first.
    for (hosts, attempts) in [(1, 19), (3, 20), (7, 20)] {
        let mut service = Service::start_with(1, hosts, witness(), job, |_| after(0, End::Error));
        service.run_for(400);
        assert_eq!(service.attempts().len(), attempts as usize, "{hosts}");

        let last = service.last_run(0);
        assert_eq!(
            (last.failure.unwrap().attempts, last.missed),
            (attempts, Some(time(DUE)))
        );
    }
}

#[test]
fn timeout_is_followed_by_the_backoff_on_all_replicas() {
    let mut service = Service::start(
        |cluster| nightly(cluster).timeout(secs(3)),
        |_| after(40, End::Success),
    );
    service.run_for(25);
    assert_eq!(service.starts(), [0, 4, 9, 16]);
}

#[test]
fn every_replica_fails_once_before_any_fails_again() {
    let mut service = Service::start_with(1, 5, witness(), nightly, |_| after(0, End::Error));
    service.run_for(520);

    let hosts: Vec<_> = service.attempts().iter().map(|attempt| attempt.host).collect();
    let mut first_round = hosts[..5].to_vec();
    assert_eq!(hosts[5..], first_round, "{hosts:?}");
    first_round.sort_unstable();
    assert_eq!(first_round, [0, 1, 2, 3, 4]);
}

#[test]
fn every_replica_sees_a_failure_and_its_next_attempt() {
    let mut service = Service::start(nightly, |_| after(0, End::Error));
    service.run_for(10);

    let worker = service.cluster(service.worker().0).config().name.clone();
    let [first, second, third] = [0, 1, 2].map(|host| service.last_run(host).failure.unwrap());
    assert_eq!((&first, &first), (&second, &third));
    assert_eq!((first.attempts, &*first.error), (4, "the work failed: no disk"));
    assert_eq!(first.host, Some(worker));

    let wait = first.next_attempt.unwrap().duration_since(first.at).unwrap();
    assert_eq!(wait.as_secs_f32().round(), 8.0);
}

#[test]
fn long_run_is_taken_over_after_max_delay_however_its_replica_stops() {
    let job = |cluster: &Cluster| nightly(cluster).max_delay(secs(20));
    for stop in [LEAVE, CRASH, SPLIT] {
        for another_restarts in [false, true] {
            let mut service = Service::start(job, |_| after(60, End::Success));
            service.run_for(30);
            let worker = service.worker();
            if another_restarts {
                // A new voter or coordinator has to know of the start too.
                service
                    .sim
                    .inject(CRASH(quorate_sim::Host((worker.0 + 1) % 3)), secs(1));
            }
            service.run_for(10);

            service.sim.inject(stop(worker), secs(20));
            service.run_for(15);
            assert_eq!(service.attempts().len(), 2, "{:?}", stop(worker));
            let other = service.worker().0;
            assert_eq!(service.last_run(other).failure, None);

            service.run_for(60);
            let last = service.last_run(other);
            assert_eq!((last.outcome, last.missed), (RunOutcome::Succeeded, None));
            assert_eq!(service.attempts().len(), 2);
        }
    }
}

#[test]
fn long_run_is_taken_over_by_the_successor_of_the_only_replica() {
    let job = |cluster: &Cluster| nightly(cluster).max_delay(secs(60));
    for stop in [LEAVE, CRASH] {
        let mut service = Service::start_with(1, 1, witness(), job, |_| after(100, End::Success));
        service.run_for(80);
        service.restart_all(stop);
        assert_eq!(service.attempts().len(), 2, "{:?}", stop(service.worker()));
    }
}

#[test]
fn run_that_kills_its_replica_backs_off_until_it_is_missed() {
    // The third death has a wait of four minutes.
    let job = |cluster: &Cluster| nightly(cluster).max_delay(secs(200));

    for (hosts, locks) in [(3, Locks::cluster_size(3)), (1, witness())] {
        let mut service = Service::start_with(1, hosts, locks, job, |_| after(1000, End::Success));
        let mut killed = 0;
        for _ in 0..400 {
            service.run_for(1);
            if service.attempts().len() > killed {
                killed += 1;
                // The witness learns of the start within a second.
                service.run_for(2);
                service.sim.inject(CRASH(service.worker()), secs(1));
            }
        }

        // Beside the wait, each gap has the time until the crash is noticed.
        let starts = service.starts();
        let gaps: Vec<_> = starts
            .windows(2)
            .map(|pair| (pair[1] - pair[0]) / 20 * 20)
            .collect();
        assert_eq!(gaps, [0, 60], "{hosts}: {starts:?}");

        let last = service.last_run(0);
        assert_eq!(
            (last.outcome, last.missed),
            (RunOutcome::Interrupted, Some(time(DUE)))
        );
        assert_eq!(last.failure.unwrap().attempts, 3);
    }
}

#[test]
fn lone_replica_resumes_an_interrupted_run_at_once() {
    let job = |cluster: &Cluster| nightly(cluster).backoff(Duration::MAX, Duration::MAX);
    let mut service = Service::start_with(1, 1, witness(), job, |_| after(30, End::Success));
    service.run_for(5);
    service.sim.inject(
        FaultKind::Pause {
            host: service.worker(),
        },
        secs(10),
    );
    service.run_for(60);
    assert_eq!(service.attempts().len(), 2);
    assert_eq!(service.last_run(0).outcome, RunOutcome::Succeeded);
}

#[test]
fn failed_single_run_neither_hides_a_scheduled_run_nor_ends_its_backoff() {
    let mut service = Service::start_with(1, 7, witness(), nightly, |_| after(0, End::Error));
    service.run_for(5);
    let job = service.cluster(0).job(KEY);
    let single = job.once(time(DUE + 4), async |_| Err::<(), _>("single"));
    assert!(service.sim.block_on(single).is_err());

    service.run_for(600);
    assert!(service.attempts().len() <= 14, "{:?}", service.starts());
    assert_eq!(
        service.last_run(0).failure.unwrap().error,
        "the work failed: no disk"
    );
}
