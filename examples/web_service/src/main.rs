//! A replica of an HTTP service. `deploy/` has its files for Kubernetes and systemd.
//!
//! ```sh
//! openssl rand -hex 32 > key
//! QUORATE_KEY_FILE=key QUORATE_CLUSTER_SIZE=1 cargo run -p web_service
//! curl -X POST localhost:8080/orders/7
//! ```
//!
//! | path | answer |
//! |---|---|
//! | `POST /orders/{id}` | processes an order, which only one replica does at a time |
//! | `GET /events` | a stream of the events in the cluster |
//! | `GET /live` | 200 while the node runs. Restart the process if it is not |
//! | `GET /ready` | 200 if this replica can serve requests, also while there are no locks |
//! | `GET /metrics` | counters for Prometheus |
//!
//! `HTTP_BIND` sets the address of the HTTP server, `[::]:8080` by default. All other settings are those of
//! [`Config::from_env`].
//!
//! After SIGTERM, the service stops to accept connections, ends the streams, and answers the requests that it has. Then
//! all its locks are free, and the node leaves the cluster.

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures_util::StreamExt;
use quorate::config::LockMode;
use quorate::{Cluster, Config};
use std::convert::Infallible;
use std::env;
use std::error::Error;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;

/// Time that open requests have after SIGTERM.
const LAST_REQUESTS: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct Service {
    cluster: Cluster,
    /// Closed when the service stops.
    running: watch::Receiver<()>,
}

impl Service {
    async fn stopped(mut self) {
        // Nothing is ever sent, so this ends when the channel is closed.
        let _ = self.running.changed().await;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let terminated = terminated()?;
    let listener = TcpListener::bind(env::var("HTTP_BIND").unwrap_or("[::]:8080".into())).await?;
    let cluster = quorate::start(Config::from_env()?).await?;
    println!(
        "serves {}, node at {}",
        listener.local_addr()?,
        cluster.local_addr()
    );

    let (run, running) = watch::channel(());
    let service = Service {
        cluster: cluster.clone(),
        running,
    };
    let router = Router::new()
        .route("/orders/{id}", post(process))
        .route("/events", get(events))
        .route("/live", get(live))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .with_state(service.clone());
    let server = axum::serve(listener, router).with_graceful_shutdown(async move {
        terminated.await;
        println!("stops");
        drop(run);
    });
    let too_late = async {
        service.stopped().await;
        sleep(LAST_REQUESTS).await;
    };
    tokio::select! {
        result = server => result?,
        () = too_late => eprintln!("some requests took too long"),
    }

    cluster.shutdown().await;
    println!("has left the cluster");
    Ok(())
}

/// Returns a future that waits for SIGTERM, or for Ctrl-C.
#[cfg(unix)]
fn terminated() -> std::io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let (mut term, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Returns a future that waits for Ctrl-C.
#[cfg(not(unix))]
fn terminated() -> std::io::Result<impl Future<Output = ()>> {
    Ok(async { drop(tokio::signal::ctrl_c().await) })
}

/// Processes an order. Other requests for the same order wait, in all replicas.
async fn process(State(service): State<Service>, Path(id): Path<u64>) -> Response {
    let lock = service.cluster.lock(format!("orders/{id}"));
    let work = lock.wait(Duration::from_secs(5)).run(|lease| async move {
        sleep(Duration::from_secs(1)).await;
        format!("order {id} is processed, with token {}\n", lease.token())
    });
    match work.await {
        Ok(text) => text.into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

/// Returns one line for each event, until the client or the service ends the stream.
async fn events(State(service): State<Service>) -> Body {
    let events = service.cluster.events();
    let lines = events.map(|event| Ok::<_, Infallible>(format!("{event:?}\n")));
    Body::from_stream(lines.take_until(service.stopped()))
}

/// A lost quorum is no reason for a restart: that would take another voter from the group.
async fn live(State(service): State<Service>) -> StatusCode {
    status(service.cluster.health().await.is_ok())
}

/// Readiness does not depend on locks. All replicas lose their locks together, so the whole service would be taken out,
/// also for requests that need no lock. But a new replica that cannot use the witness has to stop its rollout.
async fn ready(State(service): State<Service>) -> StatusCode {
    let health = service.cluster.health().await;
    status(
        health.is_ok_and(|health| !health.leaving && (health.ready || health.lock_mode != LockMode::Witness)),
    )
}

/// Returns the counters of the node, in the text format of Prometheus.
async fn metrics(State(service): State<Service>) -> Result<String, StatusCode> {
    let stats = service.cluster.stats().await;
    let stats = stats.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(stats.iter().map(|metric| format!("{metric}\n")).collect())
}

fn status(ok: bool) -> StatusCode {
    match ok {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    }
}
