//! A chat service in which each room lives in one replica's memory. `deploy/` has its Kubernetes and systemd
//! files.
//!
//! ```sh
//! export DATABASE_URL=postgres://app@localhost/app QUORATE_INSECURE=true
//! export QUORATE_WITNESS="$DATABASE_URL?row=rooms" QUORATE_MAX_TTL=5s
//! HTTP_BIND=127.0.0.1:8081 QUORATE_BIND=127.0.0.1:5001 cargo run -p rooms &
//! HTTP_BIND=127.0.0.1:8082 QUORATE_BIND=127.0.0.1:5002 cargo run -p rooms &
//! ```
//!
//! Then open <http://localhost:8081> and <http://localhost:8082>, and chat. The very first start waits for
//! `QUORATE_MAX_TTL`.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `DATABASE_URL` | | the Postgres database |
//! | `HTTP_BIND` | `[::]:8080` | the public address, with the routes of `http.rs` |
//! | `ADMIN_BIND` | a free port on `127.0.0.1` | the private address, with the routes of `admin.rs` |
//! | `OPEN_FILES` | 4096 | bounds the connections, half of which may watch rooms. Each needs up to 250 KiB |
//!
//! [`Config::from_env`] lists the other settings.
//!
//! The service has no accounts and no limit per client, so anyone can post under any name, and use up all
//! connections. Put authentication and rate limits in front of it.

mod admin;
mod counters;
mod database;
mod http;
mod room;
mod server;
mod watchers;

use database::Database;
use futures_util::FutureExt;
use quorate::Config;
use quorate::messages::HandlerError;
use room::Request;
use std::env;
use std::fmt::Display;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// How long a shutdown waits for the HTTP requests in flight.
const LAST_REQUESTS: Duration = Duration::from_secs(10);
/// How long it then waits for the rooms to save their state.
const LAST_SAVES: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3600);

/// The open files that clients cannot take away from the database, the witness and the probes.
const RESERVED_FILES: u64 = 128;
const MAX_ADMIN_CONNECTIONS: u32 = 64;
/// Bounds the memory of the rooms, because even a request for an unknown name starts an instance.
const MAX_ROOMS: usize = 20_000;

async fn run() -> Result<(), HandlerError> {
    // Start the node after everything else that can fail, or the other replicas would have to wait for it.
    let stop = signal()?.boxed().shared();
    let max_connections = max_connections()?;
    let public = server::listen(setting("HTTP_BIND", "[::]:8080")?)?;
    let private = server::listen(setting("ADMIN_BIND", "127.0.0.1:0")?)?;
    let database_url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL")?;
    let db = &Database::connect(&database_url).await?;

    let cluster = &quorate::start(Config::from_env()?).await?;
    println!(
        "listening on {}, node at {}",
        public.local_addr()?,
        cluster.local_addr()
    );
    println!("probes and metrics at {}", private.local_addr()?);

    // The probes keep answering during the shutdown.
    let admin = admin::router(cluster.clone());
    let never = std::future::pending().boxed().shared();
    tokio::spawn(server::serve(private, admin, MAX_ADMIN_CONNECTIONS, never));

    // Run this replica's share of the rooms, and wake a room when one of its scheduled messages is due.
    let rooms = cluster.topic("rooms").entities().max_instances(MAX_ROOMS);
    let owner = rooms
        .clone()
        .run(|name, inbox| room::run(cluster, db, name, inbox));
    let alarms = rooms.alarms(&Request::Wake, |query| db.alarms(query));

    let job = cluster
        .job("delete old messages")
        .every(HOUR)
        .run(|due, _| db.delete_messages_before(due - 30 * 24 * HOUR));

    // Shut down in order: first the HTTP requests, which need the node, then the rooms, which need the
    // database.
    let serve_and_stop = async {
        let router = http::router(http::Service {
            rooms,
            db: db.clone(),
            watchers: Arc::new(Semaphore::new(max_connections as usize / 2)),
            stop: stop.clone(),
        });
        tokio::select! {
            () = server::serve(public, router, max_connections, stop.clone()) => {}
            () = stop.clone().then(|()| tokio::time::sleep(LAST_REQUESTS)) => {}
        }

        cluster.shutdown_within(LAST_SAVES).await;
        Ok(())
    };

    // The loops return after the shutdown. They fail only if a setting is invalid, or the node has died.
    tokio::try_join!(owner, alarms, job, serve_and_stop)?;
    Ok(())
}

/// Parses an environment variable.
fn setting<T: FromStr<Err: Display>>(name: &str, default: &str) -> Result<T, String> {
    let text = env::var(name).unwrap_or(default.into());
    text.parse()
        .map_err(|error| format!("invalid {name} {text:?}: {error}"))
}

/// Raises the limit on open files, which Kubernetes cannot do for a pod. Returns how many clients fit into it.
fn max_connections() -> Result<u32, HandlerError> {
    let wanted: u64 = setting("OPEN_FILES", "4096")?;
    let limit = rlimit::increase_nofile_limit(wanted)?.min(wanted);

    let minimum = 2 * RESERVED_FILES;
    if limit < minimum {
        return Err(format!("need {minimum} open files, but OPEN_FILES and the system allow {limit}").into());
    }
    if limit < wanted {
        tracing::warn!(
            limit,
            wanted,
            "the system's open file limit is lower than OPEN_FILES"
        );
    }
    Ok(u32::try_from(limit - RESERVED_FILES)?)
}

/// Returns a future that waits for Ctrl-C, or for SIGTERM.
fn signal() -> std::io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(not(unix))]
    let mut terminate = tokio::signal::windows::ctrl_close()?;

    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    })
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("rooms: {error}");
            ExitCode::FAILURE
        }
    }
}
