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
//! [`Config::from_env`] lists the other settings, and `http.rs` lists the routes.

mod database;
mod http;
mod room;

use database::Database;
use futures_util::FutureExt;
use quorate::Config;
use quorate::messages::HandlerError;
use room::Request;
use std::env;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::TcpListener;

/// How long a shutdown waits for the HTTP requests in flight.
const LAST_REQUESTS: Duration = Duration::from_secs(10);
/// How long it then waits for the rooms to save their state.
const LAST_SAVES: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3600);

async fn run() -> Result<(), HandlerError> {
    // Start the node after everything else that can fail, or the other replicas would have to wait for it.
    let stop = signal()?.boxed().shared();
    let listener = TcpListener::bind(env::var("HTTP_BIND").unwrap_or("[::]:8080".into())).await?;
    let address = listener.local_addr()?;
    let database_url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL")?;
    let db = &Database::connect(&database_url).await?;
    let cluster = &quorate::start(Config::from_env()?).await?;
    println!("serves {address}, node at {}", cluster.local_addr());

    // Run this replica's share of the rooms, and wake a room when one of its scheduled messages is due.
    let rooms = cluster.topic("rooms").entities();
    let owner = rooms
        .clone()
        .run(|name, inbox| room::run(cluster, db, name, inbox));
    let alarms = rooms.alarms(&Request::Wake, |after, until| db.alarms(after, until));

    let job = cluster
        .job("delete old messages")
        .every(HOUR)
        .run(|due, _| db.delete_messages_before(due - 30 * 24 * HOUR));

    // Shut down in order: first the HTTP requests, which need the node, then the rooms, which need the
    // database.
    let serve_and_stop = async {
        let service = http::Service {
            cluster: cluster.clone(),
            rooms,
            db: db.clone(),
            stop: stop.clone(),
        };
        tokio::select! {
            () = http::serve(listener, service) => {}
            () = stop.then(|()| tokio::time::sleep(LAST_REQUESTS)) => {}
        }

        cluster.shutdown_within(LAST_SAVES).await;
        Ok(())
    };

    // The loops return after the shutdown. They fail only if a setting is invalid, or the node has died.
    tokio::try_join!(owner, alarms, job, serve_and_stop)?;
    Ok(())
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
