//! Runs one replica, configured from the environment. Start two of them, on ports 5001 and 5002:
//!
//! ```sh
//! export QUORATE_INSECURE=true QUORATE_WITNESS=file:/tmp/tenants QUORATE_MAX_TTL=5s
//! QUORATE_BIND=127.0.0.1:5001 cargo run -p tenants
//! ```

use quorate::messages::HandlerError;
use std::process::ExitCode;
use std::time::UNIX_EPOCH;
use tenants::Event;

/// A real service reads its database here.
async fn read_tenants() -> Result<Vec<String>, HandlerError> {
    Ok((1..=40).map(|number| format!("tenant-{number:02}")).collect())
}

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tenants: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<(), HandlerError> {
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(not(unix))]
    let mut terminate = tokio::signal::windows::ctrl_c()?;

    let cluster = quorate::start(quorate::Config::from_env()?).await?;

    // Each tenant takes 20 steps per second, which is too many to print.
    let report = |event| {
        if !matches!(event, Event::Work { .. }) {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            println!("{:.6} {event:?}", now.as_secs_f64());
        }
    };

    tenants::run(cluster, read_tenants, terminate.recv(), report).await
}
