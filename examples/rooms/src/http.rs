//! The HTTP interface. Each replica answers for all rooms.
//!
//! | path | answer |
//! |---|---|
//! | `POST /rooms/{name}/messages` | the number of the message in the body |
//! | `POST /rooms/{name}/visits` | the number of this visit |
//! | `GET /updates` | a stream of the new messages of all rooms |
//! | `GET /live` | 200 while the node runs. Restart the process if it is not |
//! | `GET /ready` | 200 if this replica should get requests |
//! | `GET /metrics` | counters for Prometheus |

use crate::Request;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use futures_util::{StreamExt, stream};
use quorate::config::LockMode;
use quorate::{Cluster, Entities, MessageError};
use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

#[derive(Clone)]
pub struct Service {
    pub cluster: Cluster,
    pub rooms: Entities<Request, i64>,
    pub subscribers: broadcast::Sender<String>,
    pub stop: CancellationToken,
}

type Answer = (StatusCode, String);

/// Serves until the stop, and then answers the open requests.
pub async fn serve(listener: TcpListener, service: Service) -> std::io::Result<()> {
    let stop = service.stop.clone().cancelled_owned();
    let router = Router::new()
        .route("/rooms/{name}/messages", post(message))
        .route("/rooms/{name}/visits", post(visit))
        .route("/updates", get(updates))
        .route("/live", get(live))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .with_state(service);
    axum::serve(listener, router).with_graceful_shutdown(stop).await
}

async fn message(State(service): State<Service>, Path(name): Path<String>, text: String) -> Answer {
    // Postgres refuses this character, and that error would end the room.
    if text.contains('\0') {
        return (StatusCode::BAD_REQUEST, "the text contains U+0000\n".into());
    }
    ask(&service, &name, Request::Post(text)).await
}

async fn visit(State(service): State<Service>, Path(name): Path<String>) -> Answer {
    ask(&service, &name, Request::Visit).await
}

/// After the status 503, the client can safely send its request again.
async fn ask(service: &Service, name: &str, request: Request) -> Answer {
    let error = match service.rooms.request(name, &request).await {
        Ok(number) => return (StatusCode::OK, format!("{number}\n")),
        Err(error) => error,
    };
    let status = match error.cause {
        MessageError::Invalid(_) => StatusCode::BAD_REQUEST,
        _ if error.may_have_run() => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, format!("{error}\n"))
}

/// Returns one line for each message. A client that reads too slowly gets an error, and the stop ends the stream.
async fn updates(State(service): State<Service>) -> Body {
    let next = async |mut lines: broadcast::Receiver<String>| Some((lines.recv().await, lines));
    let lines = stream::unfold(service.subscribers.subscribe(), next);
    Body::from_stream(lines.take_until(service.stop.cancelled_owned()))
}

/// A lost quorum is no reason for a restart: that would take another voter from the cluster.
async fn live(State(service): State<Service>) -> StatusCode {
    status(service.cluster.health().await.is_ok())
}

/// Readiness does not depend on locks, because all replicas lose their locks together. But a new replica that cannot use
/// the witness has to stop its rollout.
async fn ready(State(service): State<Service>) -> StatusCode {
    let health = service.cluster.health().await;
    status(health.is_ok_and(|health| health.ready || health.lock_mode != LockMode::Witness))
}

async fn metrics(State(service): State<Service>) -> Result<String, StatusCode> {
    let stats = service.cluster.stats().await;
    let stats = stats.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(stats.to_string())
}

fn status(ok: bool) -> StatusCode {
    match ok {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    }
}
