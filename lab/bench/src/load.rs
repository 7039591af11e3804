//! Generates load on a cluster from one of its nodes.

use crate::latencies::Latencies;
use crate::protocol::{Broadcasts, Load, Slice};
use crate::runtime::Runtime;
use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use futures_util::future::{BoxFuture, join_all};
use quorate::{Bytes, Cluster, MessageError, NodeId};
use std::sync::Arc;
use std::time::Instant;

/// The request timeout. Unanswered requests count as errors.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The topic for requests. Its handler echoes the payload.
pub(crate) const ECHO: &str = "echo";
/// The topic for broadcasts.
pub(crate) const NEWS: &str = "news";
/// Number of concurrent broadcasts at full speed.
const BROADCAST_TASKS: usize = 64;
/// Maximum number of concurrent broadcasts at a fixed pace. At this limit, the measured rate falls below the pace.
const MAX_OUTSTANDING: usize = 1024;
/// How often a paced sender wakes up. This is the resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

/// The measurement window. It starts after a warm-up of a tenth of its length, clamped to 20 to 200 ms.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    begin: Instant,
    end: Instant,
}

impl Window {
    pub(crate) fn start(millis: u64) -> Self {
        let begin = Instant::now() + Duration::from_millis((millis / 10).clamp(20, 200));
        Self {
            begin,
            end: begin + Duration::from_millis(millis),
        }
    }

    fn has_ended(&self, now: Instant) -> bool {
        now >= self.end
    }

    fn seconds(&self) -> f64 {
        (self.end - self.begin).as_secs_f64()
    }
}

/// The results of a window.
#[derive(Debug)]
pub(crate) struct Tally {
    window: Window,
    /// The durations of operations that started after the warm-up. If the window has none, this holds the
    /// first one after it.
    pub(crate) times: Latencies,
    /// The number of operations that completed within the window.
    pub(crate) finished: u64,
    errors: u64,
}

impl Tally {
    pub(crate) fn new(window: Window) -> Self {
        Self {
            window,
            times: Latencies::default(),
            finished: 0,
            errors: 0,
        }
    }

    /// Records a successful operation.
    pub(crate) fn record(&mut self, began: Instant, now: Instant) {
        if began >= self.window.begin {
            self.times.record(now - began);
        }
        if now >= self.window.begin && now < self.window.end {
            self.finished += 1;
        }
    }

    /// Returns whether to stop. If there is no result yet, for example because the system was suspended, the
    /// measurement continues after the end of the window.
    pub(crate) fn is_complete(&self, now: Instant) -> bool {
        self.window.has_ended(now) && (!self.times.is_empty() || self.errors > 0)
    }

    pub(crate) fn sum(window: Window, tallies: &[Self]) -> Self {
        let mut sum = Self::new(window);
        for tally in tallies {
            sum.times.merge(&tally.times);
            sum.finished += tally.finished;
            sum.errors += tally.errors;
        }
        sum
    }

    fn per_second(&self) -> f64 {
        self.finished as f64 / self.window.seconds()
    }

    fn micros(&self, quantile: f64) -> f64 {
        self.times.micros_at(quantile).unwrap_or(f64::NAN)
    }

    /// Returns the summary, or an error if no operation has succeeded.
    pub(crate) fn slice(&self) -> anyhow::Result<Slice> {
        anyhow::ensure!(
            !self.times.is_empty(),
            "no replies during the measurement ({} errors)",
            self.errors
        );
        Ok(Slice {
            per_second: self.per_second(),
            median_us: self.micros(0.5),
            p99_us: self.micros(0.99),
            errors: self.errors,
        })
    }
}

/// Sends requests to one member from `in_flight` tasks. Each task waits for the answer before it sends
/// the next request.
pub(crate) async fn requests(
    runtime: Runtime,
    cluster: &Cluster,
    to: NodeId,
    load: Load,
) -> anyhow::Result<Slice> {
    let payload = Bytes::from(vec![0x5a; load.size]);
    let clients = vec![(cluster.byte_topic(ECHO).timeout(REQUEST_TIMEOUT), to, payload); load.in_flight];
    repeat(runtime, load, clients, |(echo, to, payload)| {
        let reply = echo.request(*to, payload);
        Box::pin(async { reply.await.is_ok() })
    })
    .await
}

/// A single client operation, which returns whether it succeeded.
type Operation<C> = fn(&C) -> BoxFuture<'_, bool>;

/// Repeats an operation in a separate task for each client.
pub(crate) async fn repeat<C: Send + Sync + 'static>(
    runtime: Runtime,
    load: Load,
    clients: Vec<C>,
    operation: Operation<C>,
) -> anyhow::Result<Slice> {
    let window = Window::start(load.millis);
    let tasks = clients
        .into_iter()
        .map(|client| runtime.spawn(client_loop(client, operation, window)));
    Tally::sum(window, &join_all(tasks).await).slice()
}

async fn client_loop<C>(client: C, operation: Operation<C>, window: Window) -> Tally {
    let mut tally = Tally::new(window);
    let mut began = Instant::now();
    while !tally.is_complete(began) {
        if operation(&client).await {
            tally.record(began, Instant::now());
        } else {
            tally.errors += 1;
        }
        began = Instant::now();
    }
    tally
}

/// Message counters that the sending tasks share.
#[derive(Debug, Default)]
struct Counts {
    sent: AtomicU64,
    delivered: AtomicU64,
}

/// Broadcasts to all members `rate` times per second, or at full speed if `rate` is 0.
pub(crate) async fn broadcasts(
    runtime: Runtime,
    cluster: &Cluster,
    size: usize,
    rate: u32,
    millis: u64,
) -> anyhow::Result<Broadcasts> {
    let window = Window::start(millis);
    let payload = Bytes::from(vec![0x5a; size]);
    let counts = Arc::new(Counts::default());

    let total = match rate {
        0 => broadcast_at_full_speed(runtime, cluster, &payload, window, &counts).await,
        rate => broadcast_at_rate(runtime, cluster, &payload, window, &counts, rate).await?,
    };

    Ok(Broadcasts {
        sent: counts.sent.load(Ordering::Relaxed),
        delivered: counts.delivered.load(Ordering::Relaxed),
        slice: total.slice()?,
    })
}

async fn broadcast_at_full_speed(
    runtime: Runtime,
    cluster: &Cluster,
    payload: &Bytes,
    window: Window,
    counts: &Arc<Counts>,
) -> Tally {
    let tasks = (0..BROADCAST_TASKS).map(|_| {
        let cluster = cluster.clone();
        let payload = payload.clone();
        let counts = Arc::clone(counts);

        runtime.spawn(async move {
            let mut tally = Tally::new(window);
            let mut began = Instant::now();
            while !window.has_ended(began) {
                if !broadcast(&cluster, &payload, &counts, began, &mut tally).await {
                    break;
                }
                began = Instant::now();
            }
            tally
        })
    });

    Tally::sum(window, &join_all(tasks).await)
}

/// Broadcasts at a steady pace without waiting for earlier broadcasts, like a service whose work arrives
/// independently. Each broadcast has its own task.
async fn broadcast_at_rate(
    runtime: Runtime,
    cluster: &Cluster,
    payload: &Bytes,
    window: Window,
    counts: &Arc<Counts>,
    rate: u32,
) -> anyhow::Result<Tally> {
    // The channel serves as a semaphore that limits the broadcasts in flight.
    let (permits, available) = smol::channel::bounded(MAX_OUTSTANDING);
    for _ in 0..MAX_OUTSTANDING {
        permits.try_send(())?;
    }

    // All tasks share one tally, because a tally needs 58 KiB.
    let total = Arc::new(std::sync::Mutex::new(Tally::new(window)));
    let first = Instant::now();
    let mut started: u64 = 0;
    loop {
        let now = Instant::now();
        if window.has_ended(now) {
            break;
        }

        let due = ((now - first).as_secs_f64() * f64::from(rate)) as u64;
        while started < due {
            if available.try_recv().is_err() {
                break;
            }
            started += 1;

            let cluster = cluster.clone();
            let payload = payload.clone();
            let counts = Arc::clone(counts);
            let permits = permits.clone();
            let total = Arc::clone(&total);
            runtime
                .spawn(async move {
                    let began = Instant::now();
                    let delivered = deliver(&cluster, &payload, &counts).await;
                    if delivered == Some(true) {
                        lock(&total).record(began, Instant::now());
                    }
                    permits.send(()).await
                })
                .forget();
        }
        runtime.sleep(TICK).await;
    }

    // Each broadcast completes within `message_timeout` and returns its permit.
    let deadline = Instant::now() + 2 * cluster.config().message_timeout;
    while available.len() < MAX_OUTSTANDING && Instant::now() < deadline {
        runtime.sleep(TICK).await;
    }

    let empty = Tally::new(window);
    Ok(core::mem::replace(&mut *lock(&total), empty))
}

fn lock(tally: &std::sync::Mutex<Tally>) -> std::sync::MutexGuard<'_, Tally> {
    // A panic cannot leave an invalid count, so the tally can still be used.
    tally.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Broadcasts once and records the result. Returns `false` if the message was refused.
async fn broadcast(
    cluster: &Cluster,
    payload: &Bytes,
    counts: &Counts,
    began: Instant,
    tally: &mut Tally,
) -> bool {
    match deliver(cluster, payload, counts).await {
        Some(true) => tally.record(began, Instant::now()),
        Some(false) => tally.errors += 1,
        None => return false,
    }
    true
}

/// Broadcasts once. Returns whether all members have acknowledged the message, or `None` if it was refused.
async fn deliver(cluster: &Cluster, payload: &Bytes, counts: &Counts) -> Option<bool> {
    let count = |counter: &AtomicU64, n: usize| counter.fetch_add(n as u64, Ordering::Relaxed);
    match cluster.byte_topic(NEWS).without_self().broadcast(payload).await {
        Ok(deliveries) => {
            let delivered = deliveries
                .iter()
                .filter(|delivery| delivery.result.is_ok())
                .count();
            count(&counts.sent, deliveries.len());
            count(&counts.delivered, delivered);
            Some(delivered == deliveries.len())
        }
        Err(error) => {
            // No member has received the message.
            count(&counts.sent, cluster.members().len());
            matches!(error, MessageError::NoQuorum | MessageError::Full).then_some(false)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tally_counts_only_the_window() {
        let window = Window::start(1000);
        let at = |millis: i64| match millis {
            0.. => window.begin + Duration::from_millis(millis.unsigned_abs()),
            _ => window.begin - Duration::from_millis(millis.unsigned_abs()),
        };
        let mut tally = Tally::new(window);
        assert!(tally.slice().is_err());
        tally.record(at(-50), at(-10)); // during the warm-up: not counted
        tally.record(at(-10), at(10)); // finished in the window: counts for the rate
        tally.record(at(10), at(30)); // counts for both
        tally.record(at(990), at(1010)); // began in the window: counts for the times
        let slice = tally.slice().expect("there are two times");
        assert_eq!(slice.per_second, 2.0);
        assert!((slice.median_us - 20_000.0).abs() < 100.0, "{slice:?}");
        assert!(!window.has_ended(at(999)) && window.has_ended(at(1000)));
    }
}
