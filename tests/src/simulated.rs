//! The simulator as a runtime.

use crate::Runtime;
use core::net::SocketAddr;
use core::time::Duration;
use quorate::{Cluster, Config, Filter, Instant, StartError};
use quorate_sim::Env;

/// The simulator, with virtual time, real encryption and all checkers. The network has only the faults that a
/// scenario causes. Each test runs with eight seeds.
#[derive(Debug)]
pub struct Simulated;

impl Runtime for Simulated {
    fn block_on<F: Future>(future: F) -> F::Output {
        quorate_sim::block_on(0, future)
    }

    async fn start(config: Config) -> Result<Cluster, StartError> {
        Env::current().start(config).await
    }

    async fn start_filtered(config: Config, filter: Filter) -> Result<Cluster, StartError> {
        Env::current().start_filtered(config, filter).await
    }

    async fn sleep(duration: Duration) {
        Env::current().sleep(duration).await;
    }

    fn spawn(future: impl Future<Output = ()> + Send + 'static) {
        // The task continues without its handle.
        drop(Env::current().spawn(future));
    }

    fn now() -> Instant {
        Env::current().now()
    }

    fn seed_by_name(addr: SocketAddr) -> String {
        let name = Env::current().name_of(addr).expect("a host has the address");
        format!("{name}:{}", addr.port())
    }

    fn test<F: Future<Output = ()>>(scenario: impl Fn() -> F) {
        let seeds = std::env::var("SIM_SEEDS")
            .ok()
            .and_then(|count| count.parse().ok());
        for seed in 0..seeds.unwrap_or(u64::MAX).clamp(1, 8) {
            let _guard = PrintSeedOnPanic(seed);
            // The same key in every process. Otherwise a seed would not repeat the same run.
            crate::SCENARIO.set(1);
            quorate_sim::block_on(seed, scenario());
        }
    }
}

/// Prints the seed if the scenario panics.
struct PrintSeedOnPanic(u64);

impl Drop for PrintSeedOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("this was seed {}", self.0);
        }
    }
}
