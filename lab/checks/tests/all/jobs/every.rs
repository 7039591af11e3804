//! Jobs with a schedule, while clocks jump and hosts fail.

use crate::{ms, secs};
use futures_lite::future::zip;
use quorate_checks::checked;
use quorate_core::{Instant, Locks};
use quorate_sim::quorate::{Cluster, ClusterEvent, Job, Schedule};
use quorate_sim::{Duration, FaultKind, Host, Sim};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

/// The Unix time at which simulations begin. It is a multiple of all periods here.
const ORIGIN: u64 = 1_767_225_600;
const HOUR: u64 = 3600;

/// The attempts and events of all replicas. Times are seconds after [`ORIGIN`].
#[derive(Debug, Default)]
struct Log {
    /// The host and the `due` of each attempt.
    begun: Vec<(Host, u64)>,
    finished: Vec<u64>,
    errors: Vec<String>,
    /// The last run and the number of runs of each report.
    missed: Vec<(u64, u32)>,
}

/// Three voters, some of which run a job.
struct Service {
    sim: Sim,
    log: Rc<RefCell<Log>>,
}

impl Service {
    /// Starts the job on `hosts`. Its work takes 5 s, and then returns `result`.
    fn start(hosts: &[usize], job: fn(&Cluster) -> Job<Schedule>, result: Result<(), &'static str>) -> Self {
        let mut sim = checked()
            .seed(1)
            .config(|_, config| config.locks(Locks::cluster_size(3)))
            .build();

        let log = Rc::new(RefCell::new(Log::default()));
        for host in 0..3 {
            let log = log.clone();
            let takes_part = hosts.contains(&host);
            sim.node(move |cluster, env| {
                let log = log.clone();
                async move {
                    let work = |due: SystemTime, _| {
                        let due = due.duration_since(UNIX_EPOCH).unwrap().as_secs() - ORIGIN;
                        log.borrow_mut().begun.push((Host(host), due));
                        async {
                            env.sleep(secs(5)).await;
                            result
                        }
                    };

                    let run = async {
                        if takes_part {
                            // The first run is due just before the cluster starts.
                            job(&cluster).catch_up().run(work).await.unwrap();
                        }
                    };
                    zip(record_events(&cluster, &log), run).await;
                }
            });
        }

        sim.run_for(secs(50));
        Self { sim, log }
    }

    fn shift_clocks(&mut self, hosts: &[usize], seconds: i64, length: Duration) {
        for &host in hosts {
            let by_ms = seconds * 1000;
            self.sim.inject(
                FaultKind::Wall {
                    host: Host(host),
                    by_ms,
                },
                length,
            );
        }
    }

    /// Runs the simulation, and returns what has happened since the last call.
    fn run_for(&mut self, seconds: u64) -> Log {
        self.sim.run_for(secs(seconds));
        self.log.take()
    }
}

async fn record_events(cluster: &Cluster, log: &RefCell<Log>) {
    let mut events = cluster.events();
    let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap().as_secs() - ORIGIN;
    while let Some(event) = events.next().await {
        let mut log = log.borrow_mut();
        match event {
            ClusterEvent::RunFinished { due, .. } => log.finished.push(seconds(due)),
            ClusterEvent::RunFailed { error, .. } => log.errors.push(error),
            ClusterEvent::RunsMissed { last, count, .. } => log.missed.push((seconds(last), count)),
            _ => {}
        }
    }
}

fn each_minute(cluster: &Cluster) -> Job<Schedule> {
    cluster.job("job").every(secs(60))
}

fn hourly(cluster: &Cluster) -> Job<Schedule> {
    cluster.job("job").every(secs(HOUR))
}

#[test]
fn run_begins_within_300_ms_of_its_time() {
    let mut service = Service::start(&[0], each_minute, Ok(()));
    service
        .sim
        .run_for(Instant::from_millis(59_999) - service.sim.now());
    assert_eq!(service.log.take().begun, [(Host(0), 0)]);
    service.sim.run_for(ms(301));
    assert_eq!(service.log.take().begun, [(Host(0), 60)]);
}

#[test]
fn another_replica_does_run_when_holder_crashes() {
    let mut service = Service::start(&[0, 1, 2], each_minute, Ok(()));
    let (host, due) = *service.run_for(12).begun.last().unwrap();
    assert_eq!(due, 60);
    service.sim.inject(FaultKind::Crash { host }, secs(40));
    let log = service.run_for(130);
    assert_eq!((log.finished, log.missed), (vec![60, 120, 180], vec![]));
}

#[test]
fn only_latest_run_is_done_when_clocks_jump_forward() {
    let mut service = Service::start(&[0, 1, 2], hourly, Ok(()));
    assert_eq!(service.run_for(0).finished, [0]);
    service.shift_clocks(&[0, 1, 2], 5 * 3600, secs(100));
    let log = service.run_for(10);
    assert_eq!((log.finished, log.missed), (vec![5 * HOUR], vec![(4 * HOUR, 4)]));
}

#[test]
fn jump_is_noticed_when_only_other_voters_have_it() {
    let mut service = Service::start(&[0], hourly, Ok(()));
    service.shift_clocks(&[1, 2], 3600, secs(700));
    assert_eq!(service.run_for(610).finished, [0, HOUR]);
}

#[test]
fn runs_keep_their_times_when_own_clock_is_wrong() {
    for seconds in [-90_000, 90_000] {
        let mut service = Service::start(&[0], each_minute, Ok(()));
        service.shift_clocks(&[0], seconds, secs(100));
        assert_eq!(service.run_for(9).begun, [(Host(0), 0)]);
        assert_eq!(service.run_for(2).begun, [(Host(0), 60)]);
        let log = service.run_for(130);
        assert_eq!((log.finished, log.missed), (vec![60, 120, 180], vec![]));
    }
}

#[test]
fn no_run_is_repeated_when_clocks_are_set_back() {
    let mut service = Service::start(&[0, 1, 2], each_minute, Ok(()));
    assert_eq!(service.run_for(140).finished, [0, 60, 120, 180]);
    service.shift_clocks(&[0, 1, 2], -150, secs(300));
    let log = service.run_for(210);
    assert_eq!((log.finished, log.missed), (vec![240], vec![]));
    assert!(log.errors[0].contains("remove_run"), "{:?}", log.errors);
}

#[test]
fn missed_runs_are_counted_when_process_was_paused() {
    let mut service = Service::start(&[0], |cluster| each_minute(cluster).max_delay(secs(45)), Ok(()));
    service.sim.inject(FaultKind::Pause { host: Host(0) }, secs(180));
    let log = service.run_for(200);
    assert_eq!((log.finished, log.missed), (vec![0, 240], vec![(180, 3)]));
}

#[test]
fn attempts_end_when_run_is_too_late() {
    let job = |cluster: &Cluster| hourly(cluster).max_delay(secs(200)).backoff(secs(20), secs(50));
    let mut service = Service::start(&[0], job, Err("no disk"));
    // The attempts begin about 0, 26, 72, 128 and 184 s after the first grant, which follows the grace of 30 s.
    // The time for retries starts when the first of them ends.
    let log = service.run_for(184);
    assert_eq!((log.errors.len(), log.missed), (5, vec![]));
    assert_eq!(service.run_for(3).missed, [(0, 1)]);
    let log = service.run_for(700);
    assert_eq!((log.begun, log.missed), (vec![], vec![]));
}
