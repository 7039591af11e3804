//! The interface between scenarios and runtimes, and its implementations.

use core::net::SocketAddr;
use core::time::Duration;
use quorate::runtime::Clock;
use quorate::{Cluster, Config, Filter, Instant, StartError};

/// A runtime under test. Scenarios use it for everything that `quorate` does not provide.
///
/// The default methods are for runtimes on an operating system. The simulator has its own clock and host names.
pub trait Runtime: 'static {
    /// Runs a future until it completes.
    fn block_on<F: Future>(future: F) -> F::Output;

    /// Starts a node.
    fn start(config: Config) -> impl Future<Output = Result<Cluster, StartError>> + Send;

    /// Starts a node whose outgoing datagrams pass through a filter.
    fn start_filtered(
        config: Config,
        filter: Filter,
    ) -> impl Future<Output = Result<Cluster, StartError>> + Send;

    /// Waits for this duration.
    fn sleep(duration: Duration) -> impl Future<Output = ()> + Send;

    /// Runs a future as a task of its own.
    fn spawn(future: impl Future<Output = ()> + Send + 'static);

    /// Returns the time of a monotonic clock.
    fn now() -> Instant {
        Clock::new().now()
    }

    /// Returns a seed for this address that contains a host name instead of the IP address.
    fn seed_by_name(addr: SocketAddr) -> String {
        format!("localhost:{}", addr.port())
    }

    /// Runs a scenario as a test. The default is a single run. The simulator uses several seeds.
    fn test<F: Future<Output = ()>>(scenario: impl Fn() -> F) {
        Self::block_on(scenario());
    }
}

/// tokio with two worker threads.
#[derive(Debug)]
pub struct Tokio;

impl Runtime for Tokio {
    fn block_on<F: Future>(future: F) -> F::Output {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();
        runtime.expect("a runtime").block_on(future)
    }

    async fn start(config: Config) -> Result<Cluster, StartError> {
        quorate::start(config).await
    }

    async fn start_filtered(config: Config, filter: Filter) -> Result<Cluster, StartError> {
        quorate::start_filtered(config, filter).await
    }

    async fn sleep(duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn spawn(future: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(future);
    }
}

/// smol.
#[derive(Debug)]
pub struct Smol;

impl Runtime for Smol {
    fn block_on<F: Future>(future: F) -> F::Output {
        smol::block_on(future)
    }

    async fn start(config: Config) -> Result<Cluster, StartError> {
        quorate::smol::start(config).await
    }

    async fn start_filtered(config: Config, filter: Filter) -> Result<Cluster, StartError> {
        quorate::smol::start_filtered(config, filter).await
    }

    async fn sleep(duration: Duration) {
        smol::Timer::after(duration).await;
    }

    fn spawn(future: impl Future<Output = ()> + Send + 'static) {
        smol::spawn(future).detach();
    }
}

/// async-std. The nodes are those of the feature `smol`, and the application runs in the tasks of async-std.
#[derive(Debug)]
pub struct AsyncStd;

impl Runtime for AsyncStd {
    fn block_on<F: Future>(future: F) -> F::Output {
        // Without optimisation, async-std copies the future on the stack dozens of times.
        async_std::task::block_on(Box::pin(future))
    }

    async fn start(config: Config) -> Result<Cluster, StartError> {
        quorate::smol::start(config).await
    }

    async fn start_filtered(config: Config, filter: Filter) -> Result<Cluster, StartError> {
        quorate::smol::start_filtered(config, filter).await
    }

    async fn sleep(duration: Duration) {
        async_std::task::sleep(duration).await;
    }

    fn spawn(future: impl Future<Output = ()> + Send + 'static) {
        // The task continues without its handle.
        drop(async_std::task::spawn(future));
    }
}
