//! A chat service whose rooms live in the memory of one replica each. `deploy/` has its files for Kubernetes and systemd.
//!
//! ```sh
//! export DATABASE_URL=postgres://app@localhost/app QUORATE_INSECURE=true
//! export QUORATE_WITNESS="$DATABASE_URL?row=rooms" QUORATE_MAX_TTL=5s
//! HTTP_BIND=127.0.0.1:8081 QUORATE_BIND=127.0.0.1:5001 cargo run -p rooms &
//! HTTP_BIND=127.0.0.1:8082 QUORATE_BIND=127.0.0.1:5002 cargo run -p rooms &
//! curl -d hello localhost:8081/rooms/lobby/messages   # The very first start takes QUORATE_MAX_TTL.
//! ```
//!
//! [`Config::from_env`] lists the other settings, and `http.rs` the paths.

mod database;
mod http;

use database::Database;
use quorate::messages::HandlerError;
use quorate::{Config, Inbox, Topic};
use serde::{Deserialize, Serialize};
use std::env;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

/// Time that the open HTTP requests have at a stop, and time that the rooms then have for their saves.
const LAST_REQUESTS: Duration = Duration::from_secs(10);
const LAST_SAVES: Duration = Duration::from_secs(20);

/// A request for a room. Its reply is the number of the message, or of the visit.
#[derive(Serialize, Deserialize)]
enum Request {
    Post(String),
    Visit,
}

/// The whole life of one room on its owner.
async fn room(
    db: &Database,
    updates: &Topic<String, ()>,
    name: String,
    mut inbox: Inbox<Request, i64>,
) -> Result<(), HandlerError> {
    let mut room = db.load(name.clone(), inbox.lease().token()).await?;
    while let Some((request, reply)) = inbox.next().await {
        match request {
            // A message is saved before its reply, so even a crash loses no confirmed message.
            Request::Post(text) => {
                room.messages += 1;
                db.post(&room, &text).await?;
                reply.send(room.messages);
                // The message is safe, so a failed update is no reason to end the room.
                let _ = updates
                    .cast_all(&format!("{name:?} {} {text:?}\n", room.messages))
                    .await;
            }
            // A visit is counted only in memory. A crash or an error loses it, and a deployment does not.
            Request::Visit => {
                room.visits += 1;
                reply.send(room.visits);
            }
        }
    }
    db.save(&room).await
}

async fn run() -> Result<(), HandlerError> {
    // Everything that can fail at the start comes before the node, which the other replicas would have to wait for.
    let signal = signal()?;
    let listener = TcpListener::bind(env::var("HTTP_BIND").unwrap_or("[::]:8080".into())).await?;
    let address = listener.local_addr()?;
    let db = &Database::connect(&env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL")?).await?;
    let cluster = quorate::start(Config::from_env()?).await?;
    println!("serves {address}, node at {}", cluster.local_addr());

    let rooms = cluster.topic::<Request, i64>("rooms").entities();
    let updates = &cluster.topic::<String, ()>("updates");
    let subscribers = broadcast::Sender::new(1024);
    let stop = CancellationToken::new();

    let owner = rooms.clone().run(|name, inbox| room(db, updates, name, inbox));
    let relay = updates.serve(|line, _| {
        // This fails only while no client listens.
        let _ = subscribers.send(line);
        async { Ok(()) }
    });
    let job = cluster
        .job("delete old messages")
        .every(Duration::from_secs(3600));
    let job = job.run(|_, _| db.delete_old_messages());
    let service = http::Service {
        cluster: cluster.clone(),
        rooms,
        subscribers: subscribers.clone(),
        stop: stop.clone(),
    };

    // The order of the stop: first the HTTP requests, which need the node. Then the rooms, which need the database.
    let serve_and_stop = async {
        let served = tokio::select! {
            served = or_stop(&stop, http::serve(listener, service)) => served,
            () = async {
                stop.run_until_cancelled(signal).await;
                stop.cancel();
                tokio::time::sleep(LAST_REQUESTS).await;
            } => Ok(()),
        };
        cluster.shutdown_within(LAST_SAVES).await;
        served
    };
    // `try_join!` would drop the rooms without a save if another part failed.
    let results = tokio::join!(
        or_stop(&stop, owner),
        or_stop(&stop, relay),
        or_stop(&stop, job),
        serve_and_stop
    );
    results.0.and(results.1).and(results.2)?;
    Ok(results.3?)
}

/// Runs a part of the service. When that part ends, for example with an error, the whole service stops in order.
async fn or_stop<T>(stop: &CancellationToken, part: impl Future<Output = T>) -> T {
    let result = part.await;
    stop.cancel();
    result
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
