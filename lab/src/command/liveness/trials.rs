//! The trials of `liveness`. Each measures one run per seed. Tests run the same trials with stricter limits.

mod groups;
mod locks;
mod membership;
mod restarts;

use quorate_core::{Event, LockEvent, Locks};
use quorate_sim::{App, Builder, Config, Cx, Duration, Sim, Stage, config};

/// Longer than any trial.
const FOREVER: Duration = Duration::from_secs(6 * 3600);

/// Result of one run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    /// Measured time. `None` if it exceeds the bound.
    pub(super) recovered: Option<Duration>,
    /// The run recovered, but with a wrong result: a group with a quorum ended, a group that had lost its quorum
    /// continued, tokens did not rise, a running member was reported as departed, or a lock was granted while the local
    /// lease of an earlier holder was still valid.
    pub(super) wrong: bool,
    /// For rates: number of events, and the node-hours in which they occurred.
    pub(super) count: u64,
    pub(super) node_hours: f64,
}

impl Outcome {
    /// Returns the outcome of a run that recovered after this time.
    fn after(time: Duration, bound: Duration) -> Self {
        Self {
            recovered: Some(time).filter(|&time| time <= bound),
            ..Self::default()
        }
    }
}

/// A row of the result.
pub(super) struct Trial {
    pub(super) name: String,
    /// Maximum time that the trial may take.
    pub(super) bound: Duration,
    pub(super) run: Box<dyn Fn(u64) -> Outcome + Sync>,
}

impl Trial {
    /// If `run` returns an error, the run did not recover.
    fn new(
        name: impl Into<String>,
        bound: Duration,
        run: impl Fn(u64) -> Result<Outcome, String> + Sync + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            bound,
            run: Box::new(move |seed| run(seed).unwrap_or_default()),
        }
    }
}

pub(super) fn rows() -> Vec<Trial> {
    let mut rows = membership::rows();
    rows.extend(groups::rows());
    rows.extend(locks::rows());
    rows.extend(restarts::rows());
    rows
}

/// Returns a multiple of `heartbeat_timeout`, as the bound for detecting failures.
fn heartbeat_timeouts(count: u32) -> Duration {
    config().tuning.heartbeat_timeout * count
}

fn recovery_bound() -> Duration {
    quorate_sim::recovery_bound(&config())
}

/// Returns the length of a lease on the leader's clock.
fn lease(ttl: Duration) -> Duration {
    ttl + ttl * u32::from(config().drift_permille) / 1_000
}

fn voter(size: usize) -> Config {
    config()
        .locks(Locks::cluster_size(size as u8))
        .seed("cluster.sim")
}

/// Returns the builder of a run. Tests use the checkers. The command does not, because it runs many more seeds.
fn builder(seed: u64) -> Builder {
    Sim::builder().seed(seed).checkers(cfg!(test))
}

/// Starts voters on separate hosts within 300 ms. They find each other by a DNS name.
fn start_voters<A: App + Clone + 'static>(builder: Builder, hosts: usize, voter: Config, app: A) -> Stage<A> {
    Stage::build(
        builder.hosts(hosts).config(move |_, _| voter.clone()),
        move |_| app.clone(),
    )
}

/// An application that can release each lock at once.
#[derive(Clone, Copy, Debug)]
struct Client {
    releases_at_once: bool,
}

impl App for Client {
    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        if let Event::Lock(LockEvent::Granted { id, .. }) = event
            && self.releases_at_once
        {
            // The lock may have ended already. The next event reports that.
            let _ = cx.unlock(id);
        }
    }
}

/// Asserts that a trial recovers correctly within `limit` for the first `seeds` seeds.
#[cfg(test)]
#[track_caller]
fn assert_recovers(seeds: u64, limit: Duration, trial: impl Fn(u64) -> Result<Outcome, String>) {
    for seed in 0..seeds {
        let outcome = trial(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let is_in_time = outcome.recovered.is_some_and(|after| after <= limit);
        assert!(is_in_time && !outcome.wrong, "seed {seed}: {outcome:?}");
    }
}
