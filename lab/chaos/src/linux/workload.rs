//! The clients of one node. Each takes a lock, reads its counter, works for a while, and writes the counter plus one.

use super::database;
use super::history::{Event, Record, Step, View, now};
use anyhow::Context as _;
use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;
use tokio::time::sleep;

pub(super) const TTL: Duration = Duration::from_secs(2);
pub(super) const KEYS: [&str; 4] = ["a", "b", "c", LONG_KEY];
/// Locks that are only held briefly, so that any gap between grants is an outage.
pub(super) const SHORT_KEYS: &[&str] = KEYS.split_at(3).0;
/// A lock that is held for longer than its ttl, so that it needs renewals.
pub(super) const LONG_KEY: &str = "long";
/// How often a holder checks its lease.
const STEP: Duration = Duration::from_millis(20);
/// How often to read the view, and to retry failed requests.
const POLL: Duration = Duration::from_millis(250);
/// How long a holder that lost its lock delays its write, to mimic a write that was already in flight.
const LATE: Duration = Duration::from_secs(2);
/// With `--ignore-loss`, how long a holder keeps working after losing its lock.
const OVERRUN: Duration = Duration::from_secs(6);

/// A node, reached through the library or through an agent.
pub(super) trait Node {
    async fn acquire(&self, key: &str) -> anyhow::Result<impl Guard>;
    async fn view(&self) -> anyhow::Result<View>;
    fn has_ended(&self) -> bool;
    fn report(&self, record: Record);
}

/// A granted lock. Dropping it releases the lock.
pub(super) trait Guard {
    fn token(&self) -> u64;
    fn is_held(&self) -> bool;
}

pub(super) struct Workload<N> {
    node: N,
    process: usize,
    ignore_loss: bool,
    requests: Cell<u64>,
}

impl<N: Node> Workload<N> {
    /// Runs the clients until the node stops.
    pub(super) async fn run(node: N, process: usize, seed: u64, ignore_loss: bool) -> anyhow::Result<()> {
        let workload = Self {
            node,
            process,
            ignore_loss,
            requests: Cell::new(0),
        };
        let mut rng = fastrand::Rng::with_seed(seed ^ ((process as u64) << 32));
        // Each lock has its own client. Otherwise all would queue for a blocked lock, and the others would be idle.
        let [a, b, c, long] = KEYS;
        tokio::try_join!(
            workload.client(rng.fork(), a, 20..300),
            workload.client(rng.fork(), b, 20..300),
            workload.client(rng.fork(), c, 20..300),
            workload.client(rng.fork(), long, 2_000..4_000),
            workload.report_views(),
        )?;
        Ok(())
    }

    async fn client(&self, mut rng: fastrand::Rng, key: &str, hold_ms: Range<u64>) -> anyhow::Result<()> {
        while !self.node.has_ended() {
            let length = Duration::from_millis(rng.u64(hold_ms.clone()));
            self.increment(key, length)
                .await
                .context("failed to reach the database")?;
            sleep(Duration::from_millis(rng.u64(..600))).await;
        }
        Ok(())
    }

    async fn increment(&self, key: &str, length: Duration) -> anyhow::Result<()> {
        let request = self.requests.replace(self.requests.get() + 1);
        let report = |at, step| {
            let event = Event::Lock(self.process, request, step);
            self.node.report(Record { at, event });
        };

        report(now(), Step::Requested(key.to_owned()));
        let guard = match self.node.acquire(key).await {
            Ok(guard) => guard,
            Err(error) => {
                report(now(), Step::Failed(format!("{error:#}")));
                sleep(POLL).await;
                return Ok(());
            }
        };

        let token = guard.token();
        let check = || {
            let at = now();
            let is_held = guard.is_held();
            if is_held {
                report(at, Step::Held(token));
            }
            is_held
        };
        if !check() {
            report(
                now(),
                Step::Failed("the lease expired before its first use".to_owned()),
            );
            return Ok(());
        }

        let counter = database::call(key, token, None).await?;
        let write = async || {
            let written = match counter {
                Some(counter) => database::call(key, token, Some(counter + 1)).await?,
                None => None,
            };
            report(now(), written.map_or(Step::Fenced, |_| Step::Written));
            anyhow::Ok(())
        };

        let end = now() + length;
        while check() {
            if now() >= end {
                write().await?;
                check();
                return Ok(());
            }
            sleep(STEP).await;
        }

        // The lease has expired. Write anyway, as a stalled holder would, to test the fencing.
        report(now(), Step::Lost);
        drop(guard);
        let end = now() + OVERRUN;
        while self.ignore_loss && now() < end {
            sleep(STEP).await;
            report(now(), Step::Held(token));
        }
        sleep(LATE).await;
        write().await
    }

    async fn report_views(&self) -> anyhow::Result<()> {
        let mut last = None;
        while !self.node.has_ended() {
            // An agent doesn't respond while it is starting or stopping.
            if let Ok(view) = self.node.view().await
                && last.as_ref() != Some(&view)
            {
                last = Some(view.clone());
                let event = Event::View(self.process, view);
                self.node.report(Record { at: now(), event });
            }
            sleep(POLL).await;
        }
        Ok(())
    }
}
