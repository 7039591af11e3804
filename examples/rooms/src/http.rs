//! The HTTP interface. Any replica can answer for any room.
//!
//! | path | answer |
//! |---|---|
//! | `GET /` | a page to chat |
//! | `PUT /rooms/{name}/messages/{id}` | the number of the message in the body. A repeated `id` adds no message. With `?at=` and milliseconds since 1970, the message appears at that time |
//! | `GET /rooms/{name}/messages` | server-sent events: the recent messages, or those after `Last-Event-ID`, and then each new message |
//! | `POST /rooms/{name}/visits` | the number of this visit |
//! | `GET /live` | 200 while the node runs. Restart the process if it is not |
//! | `GET /ready` | 200 if this replica should get requests |
//! | `GET /metrics` | counters for Prometheus |

use crate::database::{Database, Message};
use crate::room::{Request, Response};
use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse};
use axum::routing::{get, post, put};
use futures_util::future::{BoxFuture, Shared, ready};
use futures_util::stream::{self, BoxStream, StreamExt};
use quorate::config::LockMode;
use quorate::messages::HandlerError;
use quorate::{Cluster, Entities};
use serde::Deserialize;
use std::convert::Infallible;
use std::time::Duration;
use tokio::net::TcpListener;

/// The maximum size of a message, in bytes.
const MAX_TEXT: usize = 4096;
/// The maximum size of a room name or a message id, in bytes.
const MAX_NAME: usize = 64;
/// The number of old messages that a new watcher gets.
const RECENT: i64 = 50;
/// The maximum number of old messages in one response, for a watcher that is catching up.
const PAGE: i64 = 1000;
/// How long a browser waits before it reconnects.
const RETRY: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub struct Service {
    pub cluster: Cluster,
    pub rooms: Entities<Request, Response>,
    pub db: Database,
    /// Completes when the process is told to stop.
    pub stop: Shared<BoxFuture<'static, ()>>,
}

/// An error response.
type Refusal = (StatusCode, String);

/// Serves until the process is told to stop, and then finishes the requests in flight.
pub async fn serve(listener: TcpListener, service: Service) {
    let stop = service.stop.clone();
    let router = Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/rooms/{name}/messages", get(watch))
        .route("/rooms/{name}/messages/{id}", put(message))
        .route("/rooms/{name}/visits", post(visit))
        .route("/live", get(live))
        .route("/ready", get(ready_to_serve))
        .route("/metrics", get(metrics))
        .layer(DefaultBodyLimit::max(MAX_TEXT))
        .with_state(service);

    // axum handles all errors itself, and never returns one.
    let _ = axum::serve(listener, router).with_graceful_shutdown(stop).await;
}

/// Validates user input up front. Postgres rejects U+0000, and that error would fail every request in the
/// batch.
fn check(field: &str, text: &str, max: usize) -> Result<(), Refusal> {
    if !(1..=max).contains(&text.len()) || text.contains(['\0', '\r']) {
        let error = format!("the {field} is {text:?}; allowed: 1 to {max} bytes without U+0000 and U+000D\n");
        return Err((StatusCode::BAD_REQUEST, error));
    }
    Ok(())
}

#[derive(Deserialize)]
struct When {
    #[serde(default)]
    at: i64,
}

async fn message(
    State(service): State<Service>,
    Path((name, id)): Path<(String, String)>,
    Query(When { at }): Query<When>,
    text: String,
) -> Result<String, Refusal> {
    check("id", &id, MAX_NAME)?;
    check("text", &text, MAX_TEXT)?;

    let post = Message {
        id,
        text,
        due: at,
        number: None,
    };
    ask(&service, &name, Request::Post(post)).await
}

async fn visit(State(service): State<Service>, Path(name): Path<String>) -> Result<String, Refusal> {
    ask(&service, &name, Request::Visit).await
}

/// Sends a request to a room, and turns the reply into a response.
///
/// A client can safely retry a message after any error, but a visit only after a 503.
async fn ask(service: &Service, name: &str, request: Request) -> Result<String, Refusal> {
    check("name", name, MAX_NAME)?;

    match service.rooms.request(name, &request).await {
        Ok(Response::Count(count)) => Ok(format!("{count}\n")),
        Ok(Response::Message(message)) => match message.number {
            Some(number) => Ok(format!("{number}\n")),
            None => Ok("scheduled\n".into()),
        },
        Err(error) if error.may_have_run() => Err((StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))),
        Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"))),
    }
}

/// Streams a room's messages as server-sent events.
///
/// The response ends when the room moves or this replica stops. The browser then reconnects, and sends the id
/// of the last event that it saw.
async fn watch(
    State(service): State<Service>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Refusal> {
    check("name", &name, MAX_NAME)?;
    let last_seen = headers
        .get("last-event-id")
        .and_then(|id| id.to_str().ok()?.parse().ok());

    // A browser stops reconnecting after any status but 200, so an error is sent as a comment.
    let messages = match subscribe(&service, &name, last_seen).await {
        Ok(messages) => messages,
        Err(error) => stream::once(ready(comment(&error))).boxed(),
    };

    let events = stream::once(ready(Event::default().retry(RETRY)))
        .chain(messages)
        .take_until(service.stop)
        .map(Ok::<_, Infallible>);
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

/// Returns the old messages that a watcher has not seen, followed by the new ones.
async fn subscribe(
    service: &Service,
    name: &str,
    last_seen: Option<i64>,
) -> Result<BoxStream<'static, Event>, HandlerError> {
    let mut values = service.rooms.subscribe(name, &Request::Watch).await?;
    let Some(Response::Count(count)) = values.next().await.transpose()? else {
        return Err("the first value is not a count".into());
    };

    // Old messages come straight from the database, so that the room does not have to wait for them.
    let after = last_seen.unwrap_or(count - RECENT).clamp(0, count);
    let last = count.min(after + PAGE);
    let old = if after < last {
        service.db.history(name, after, last).await?
    } else {
        Vec::new()
    };

    // The final id also moves a watcher past deleted messages.
    let old = stream::iter(old)
        .map(to_event)
        .chain(stream::once(ready(Event::default().id(last.to_string()))));
    let new = values.map(|value| match value {
        Ok(Response::Message(message)) => to_event(message),
        Ok(Response::Count(_)) => Event::default(),
        Err(error) => comment(&error),
    });

    // A watcher that is more than a page behind reconnects for the next page.
    if last < count {
        return Ok(old.boxed());
    }
    Ok(old.chain(new).boxed())
}

fn to_event(message: Message) -> Event {
    Event::default()
        .id(message.number.unwrap_or(0).to_string())
        .data(message.text)
}

fn comment(error: &impl ToString) -> Event {
    Event::default().comment(error.to_string().replace(['\r', '\n'], " "))
}

/// The liveness probe. It ignores a lost quorum, because a restart would cost the cluster another voter.
async fn live(State(service): State<Service>) -> StatusCode {
    status(service.cluster.health().await.is_ok())
}

/// The readiness probe. It does not depend on locks, because all replicas lose their locks together. But a
/// new replica that cannot use the witness has to halt its rollout.
async fn ready_to_serve(State(service): State<Service>) -> StatusCode {
    let health = service.cluster.health().await;
    status(health.is_ok_and(|health| health.ready || health.lock_mode != LockMode::Witness))
}

async fn metrics(State(service): State<Service>) -> Result<String, StatusCode> {
    match service.cluster.stats().await {
        Ok(stats) => Ok(stats.to_string()),
        Err(_) => Err(StatusCode::SERVICE_UNAVAILABLE),
    }
}

fn status(is_healthy: bool) -> StatusCode {
    if is_healthy {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}
