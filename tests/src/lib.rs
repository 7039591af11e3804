//! Test scenarios that run on every runtime.
//!
//! A scenario is an `async fn name<R: Runtime>()`. It uses only `quorate` and [`Runtime`], so that it also runs in
//! the simulator. Scenarios that need an operating system (processes, threads, sockets, or a check for leaks) are in
//! [`os`]. [`scenarios`] and [`scenarios_os`] list them all, and [`run`] runs them as tests.
//!
//! Scenarios use the addresses that the runtime chooses, and generous time limits.

pub mod locks;
pub mod membership;
pub mod messages;
pub mod os;
pub mod outcomes;
pub mod pending;
mod runtime;
pub mod security;
#[cfg(feature = "simulated")]
mod simulated;
mod suite;
#[cfg(test)]
mod tests;
pub mod topics;

use core::cell::Cell;
use core::future::poll_fn;
use core::pin::{Pin, pin};
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::Poll;
use core::time::Duration;
use quorate::{Cluster, Config, Filter, Key, NodeId, StartError};
pub use runtime::{AsyncStd, Runtime, Smol, Tokio};
#[cfg(feature = "simulated")]
pub use simulated::Simulated;
use std::sync::Arc;
pub use suite::{Scenario, run, scenarios, scenarios_os, scenarios_timed};

/// Time limit for steps that normally take a moment.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

thread_local! {
    /// Number of the scenario that runs on this thread. Its clusters have a key of their own, which
    /// contains this number.
    static SCENARIO: Cell<u128> = const { Cell::new(0) };
}

/// Returns the key for the clusters of the current scenario. Each scenario has its own key, also in
/// different processes. Otherwise nodes of two scenarios could meet, because the system reuses ports
/// that other nodes still dial.
pub fn key() -> Key {
    let scenario = match SCENARIO.get() {
        0 => u128::from(std::process::id()) << 64,
        own => own,
    };
    let mut bytes = [7; 32];
    bytes[..16].copy_from_slice(&scenario.to_be_bytes());
    Key::from_bytes(bytes)
}

/// Returns settings with the key of the scenario and a `message_timeout` of [`TIMEOUT`]. The runtime chooses the
/// address: a free loopback port, except in the simulator.
pub fn config() -> Config {
    Config::default()
        .bind("127.0.0.1:0")
        .key(key())
        .message_timeout(TIMEOUT)
}

/// Returns settings for one machine ([`Config::local`]), but with a longer `heartbeat_timeout`. Otherwise a member
/// would count as failed if its thread is delayed for a moment.
pub fn local_config() -> Config {
    config()
        .local()
        .tune(|tuning| tuning.heartbeat_timeout(Duration::from_secs(3)))
}

/// Waits until the condition is true.
///
/// Panics if that takes longer than [`TIMEOUT`]. The message contains `step`.
pub async fn wait_until<R: Runtime>(step: &str, mut condition: impl FnMut() -> bool) {
    finish::<R, _>(step, async {
        while !condition() {
            R::sleep(POLL_INTERVAL).await;
        }
    })
    .await;
}

/// Waits until the asynchronous condition is true.
///
/// Panics if that takes longer than [`TIMEOUT`]. The message contains `step`.
pub async fn wait_until_async<R: Runtime>(step: &str, mut condition: impl AsyncFnMut() -> bool) {
    finish::<R, _>(step, async {
        while !condition().await {
            R::sleep(POLL_INTERVAL).await;
        }
    })
    .await;
}

/// Returns the output of a future.
///
/// Panics if the future takes longer than [`TIMEOUT`]. The message contains `step`.
pub async fn finish<R: Runtime, T>(step: &str, future: impl Future<Output = T>) -> T {
    let ended = within::<R, _>(TIMEOUT, future).await;
    ended.unwrap_or_else(|| panic!("not within {TIMEOUT:?}: {step}"))
}

/// Returns the output of a future. After `limit`, drops it and returns `None`.
pub async fn within<R: Runtime, T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let (mut future, mut timer) = (pin!(future), pin!(R::sleep(limit)));
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(value) => Poll::Ready(Some(value)),
        Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
    })
    .await
}

/// Runs a future as a task of its own, until the returned value is dropped.
pub fn spawn_until_dropped<R: Runtime>(future: impl Future + Send + 'static) -> async_channel::Sender<()> {
    let (sender, dropped) = async_channel::bounded(1);
    R::spawn(smol::future::or(async move { _ = dropped.recv().await }, async {
        _ = future.await
    }));
    sender
}

/// Polls a future once.
pub async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await
}

/// Starts a node. If its port is in use, waits until the port is free. This can happen if the scenario uses the port
/// of an earlier node again, because the system may have given it to another process.
///
/// Panics if the node cannot be started.
pub async fn start<R: Runtime>(config: Config) -> Cluster {
    start_with::<R>(async || R::start(config.clone()).await).await
}

async fn start_with<R: Runtime>(mut start: impl AsyncFnMut() -> Result<Cluster, StartError>) -> Cluster {
    let began = R::now();
    loop {
        match start().await {
            Err(StartError::Bind { .. }) if R::now() - began < TIMEOUT => R::sleep(POLL_INTERVAL).await,
            started => return started.expect("the node starts"),
        }
    }
}

/// Starts `count` nodes with the first one as their seed, and waits until each lists all others.
///
/// Panics if that takes longer than [`TIMEOUT`].
pub async fn cluster<R: Runtime>(count: usize, config: impl Fn() -> Config) -> Vec<Cluster> {
    let first = start::<R>(config()).await;
    let seed = first.local_addr().to_string();
    let mut nodes = vec![first];
    for _ in 1..count {
        nodes.push(start::<R>(config().seed(seed.clone())).await);
    }
    wait_for_members::<R>(&nodes).await;
    nodes
}

/// Waits until each node lists exactly the others.
///
/// Panics if that takes longer than [`TIMEOUT`].
pub async fn wait_for_members<R: Runtime>(nodes: &[Cluster]) {
    wait_until::<R>("all list each other", || {
        nodes.iter().all(|node| lists(node, nodes))
    })
    .await;
}

/// Returns whether a node lists exactly the others.
pub fn lists(node: &Cluster, nodes: &[Cluster]) -> bool {
    let mut expected: Vec<NodeId> = nodes
        .iter()
        .map(Cluster::id)
        .filter(|id| *id != node.id())
        .collect();
    expected.sort();
    node.members().iter().map(|member| member.id).eq(expected)
}

/// Shuts down all nodes, one after the other.
///
/// Panics if a shutdown takes longer than [`TIMEOUT`], or if a driver has stopped for another reason.
pub async fn shutdown<R: Runtime>(nodes: Vec<Cluster>) {
    for node in nodes {
        finish::<R, _>("a shutdown", node.shutdown()).await;
        let closed = finish::<R, _>("the end of the node", node.closed()).await;
        closed.expect("the node stopped after a shutdown request");
    }
}

/// A node that can be cut off, and can fail like a crashed process.
pub struct FaultyNode {
    /// The node.
    pub cluster: Cluster,
    is_cut_off: Arc<AtomicBool>,
}

impl FaultyNode {
    /// Starts a node that can be cut off.
    ///
    /// Panics if the node cannot be started.
    pub async fn start<R: Runtime>(config: Config) -> Self {
        let is_cut_off = Arc::new(AtomicBool::new(false));
        let filter = || {
            let flag = is_cut_off.clone();
            Filter::new(move |_, _| !flag.load(Ordering::Relaxed))
        };
        let cluster = start_with::<R>(async || R::start_filtered(config.clone(), filter()).await).await;
        Self { cluster, is_cut_off }
    }

    /// Drops all datagrams that the node sends from now on. It still receives those of others.
    pub fn cut_off(&self) {
        self.is_cut_off.store(true, Ordering::Relaxed);
    }

    /// Stops the node and frees its port. Other members receive no leave message, as after a crash.
    pub async fn crash<R: Runtime>(self) {
        self.cut_off();
        finish::<R, _>("a shutdown", self.cluster.shutdown()).await;
    }
}
