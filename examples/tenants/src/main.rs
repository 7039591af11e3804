//! Runs one replica, with the settings from the environment. Start several, each with another port in `QUORATE_BIND`:
//!
//! ```sh
//! export QUORATE_INSECURE=true QUORATE_WITNESS=file:/tmp/tenants QUORATE_MAX_TTL=5s
//! QUORATE_SEEDS=127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 QUORATE_BIND=127.0.0.1:5001 cargo run -p tenants
//! ```

use quorate::messages::HandlerError;
use std::time::UNIX_EPOCH;

#[tokio::main]
async fn main() -> Result<(), HandlerError> {
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(not(unix))]
    let mut terminate = tokio::signal::windows::ctrl_c()?;
    let cluster = quorate::start(quorate::Config::from_env()?).await?;
    let report = |event| {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        println!("{:.6} {event:?}", now.as_secs_f64());
    };
    tenants::run(cluster, terminate.recv(), report).await
}
