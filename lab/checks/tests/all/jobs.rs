//! Scheduled jobs whose work fails, is interrupted, or meets a restart of all replicas.

mod endings;
mod every;
mod once;
mod random;
mod restarts;
mod retries;
mod run_now;
mod updates;

use crate::{ms, secs};
use quorate_checks::checked;
use quorate_core::{Instant, Locks};
use quorate_sim::quorate::locks::LastRun;
use quorate_sim::quorate::{Cluster, Job, Schedule};
use quorate_sim::{Duration, Env, FaultKind, Host, Sim};
use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

/// The Unix time at which simulations begin.
const ORIGIN: u64 = 1_767_225_600;
/// When the run of [`nightly`] is due, in seconds after [`ORIGIN`]. The cluster grants locks by then.
const DUE: u64 = 40;
const KEY: &str = "job";

fn time(seconds: u64) -> SystemTime {
    UNIX_EPOCH + secs(ORIGIN + seconds)
}

/// Returns a job with one run, at [`DUE`]. The next one is decades away.
fn nightly(cluster: &Cluster) -> Job<Schedule> {
    cluster.job(KEY).every(secs(ORIGIN + DUE))
}

fn witness() -> Locks {
    Locks::witness(quorate_sim::WITNESS)
}

/// How an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Success,
    Error,
    Panic,
}

/// What an attempt does.
#[derive(Clone, Copy, Debug)]
struct Script {
    takes: Duration,
    end: End,
}

const fn after(seconds: u64, end: End) -> Script {
    Script {
        takes: secs(seconds),
        end,
    }
}

/// An attempt, as its work saw it.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    host: usize,
    due: SystemTime,
    began: Instant,
    /// `None` while the work is running, and if it was interrupted.
    ended: Option<(Instant, End)>,
}

/// What the replicas share with the test.
struct Shared {
    /// Decides what the next attempt on a host does.
    script: Box<dyn FnMut(usize) -> Script>,
    attempts: Vec<Attempt>,
    /// The handle of the latest process on each host.
    clusters: BTreeMap<usize, Cluster>,
}

/// Replicas that all schedule one job.
struct Service {
    sim: Sim,
    shared: Rc<RefCell<Shared>>,
    hosts: usize,
}

impl Service {
    /// Starts three voters, and runs them until just before [`DUE`].
    fn start(job: fn(&Cluster) -> Job<Schedule>, script: impl FnMut(usize) -> Script + 'static) -> Self {
        Self::start_with(1, 3, Locks::cluster_size(3), job, script)
    }

    fn start_with(
        seed: u64,
        hosts: usize,
        locks: Locks,
        job: fn(&Cluster) -> Job<Schedule>,
        script: impl FnMut(usize) -> Script + 'static,
    ) -> Self {
        let mut sim = checked()
            .seed(seed)
            .config(move |_, config| config.locks(locks.clone()).max_ttl(secs(5)).lock_ttl(secs(5)))
            .build();
        let shared = Rc::new(RefCell::new(Shared {
            script: Box::new(script),
            attempts: Vec::new(),
            clusters: BTreeMap::new(),
        }));

        for host in 0..hosts {
            let shared = shared.clone();
            sim.node(move |cluster, env| {
                let shared = shared.clone();
                shared.borrow_mut().clusters.insert(host, cluster.clone());
                async move {
                    let run = job(&cluster).run(|due, _| work(&shared, &env, host, due));
                    run.await.unwrap();
                    let _ = cluster.closed().await;
                }
            });
        }

        sim.run_for(Instant::from_millis(DUE * 1000) - sim.now() - ms(100));
        Self { sim, shared, hosts }
    }

    fn run_for(&mut self, seconds: u64) {
        self.sim.run_for(secs(seconds));
    }

    fn set_script(&self, script: Script) {
        self.shared.borrow_mut().script = Box::new(move |_| script);
    }

    fn attempts(&self) -> Ref<'_, [Attempt]> {
        Ref::map(self.shared.borrow(), |shared| &shared.attempts[..])
    }

    /// Returns when each attempt began, in whole seconds after [`DUE`].
    fn starts(&self) -> Vec<u64> {
        let start = |attempt: &Attempt| (attempt.began - Instant::from_millis(DUE * 1000)).as_secs();
        self.attempts().iter().map(start).collect()
    }

    /// Returns the host of the latest attempt.
    fn worker(&self) -> Host {
        Host(self.attempts().last().unwrap().host)
    }

    fn cluster(&self, host: usize) -> Cluster {
        self.shared.borrow().clusters[&host].clone()
    }

    fn last_run(&mut self, host: usize) -> LastRun {
        let job = self.cluster(host).job(KEY);
        self.sim.block_on(job.last_run()).unwrap().unwrap()
    }

    /// Returns the sum of the replicas' `runs_missed`.
    fn runs_missed(&mut self) -> u64 {
        let clusters: Vec<_> = (0..self.hosts).map(|host| self.cluster(host)).collect();
        let missed = |cluster: &Cluster| self.sim.block_on(cluster.stats()).unwrap().runs_missed;
        clusters.iter().map(missed).sum()
    }

    /// Stops all replicas at once, and waits until their successors have had their turn at the job.
    fn restart_all(&mut self, stop: Stop) {
        for host in 0..self.hosts {
            self.sim.inject(stop(Host(host)), secs(8));
        }
        self.run_for(30);
    }
}

type Stop = fn(Host) -> FaultKind;
const LEAVE: Stop = |host| FaultKind::Leave { host };
const CRASH: Stop = |host| FaultKind::Crash { host };

async fn work(shared: &RefCell<Shared>, env: &Env, host: usize, due: SystemTime) -> Result<(), &'static str> {
    let script = (shared.borrow_mut().script)(host);
    let index = shared.borrow().attempts.len();
    shared.borrow_mut().attempts.push(Attempt {
        host,
        due,
        began: env.true_time(),
        ended: None,
    });

    env.sleep(script.takes).await;
    shared.borrow_mut().attempts[index].ended = Some((env.true_time(), script.end));
    match script.end {
        End::Success => Ok(()),
        End::Error => Err("no disk"),
        // This skips the panic hook, and so prints nothing.
        End::Panic => std::panic::resume_unwind(Box::new("bad row")),
    }
}
