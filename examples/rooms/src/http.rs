//! The HTTP interface. Each replica answers for all rooms.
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

/// Maximum sizes of a message, and of a name or an id, in bytes.
const MAX_TEXT: usize = 4096;
const MAX_NAME: usize = 64;
/// The number of old messages that a new watcher gets, and the maximum for a watcher that catches up.
const RECENT: i64 = 50;
const PAGE: i64 = 1000;
/// Time after which a browser connects again.
const RETRY: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub struct Service {
    pub cluster: Cluster,
    pub rooms: Entities<Request, Response>,
    pub db: Database,
    pub stop: Shared<BoxFuture<'static, ()>>,
}

type Refusal = (StatusCode, String);

/// Serves until the stop, and then answers the open requests.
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

/// Postgres refuses U+0000, and that error would fail all requests of a batch.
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
    check("id", &id, MAX_NAME).and(check("text", &text, MAX_TEXT))?;
    ask(
        &service,
        &name,
        Request::Post(Message {
            id,
            text,
            due: at,
            number: None,
        }),
    )
    .await
}

async fn visit(State(service): State<Service>, Path(name): Path<String>) -> Result<String, Refusal> {
    ask(&service, &name, Request::Visit).await
}

/// A client can safely send a message again after any error, and a visit after the status 503.
async fn ask(service: &Service, name: &str, request: Request) -> Result<String, Refusal> {
    check("name", name, MAX_NAME)?;
    match service.rooms.request(name, &request).await {
        Ok(
            Response::Count(number)
            | Response::Message(Message {
                number: Some(number), ..
            }),
        ) => Ok(format!("{number}\n")),
        Ok(Response::Message(_)) => Ok("scheduled\n".into()),
        Err(error) if error.may_have_run() => Err((StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))),
        Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"))),
    }
}

/// The response ends when the room moves or this replica stops. The browser then connects again, and names its last event.
/// It would give up after any other status than 200, so an error is only a comment.
async fn watch(
    State(service): State<Service>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Refusal> {
    check("name", &name, MAX_NAME)?;
    let last_seen = headers
        .get("last-event-id")
        .and_then(|id| id.to_str().ok()?.parse().ok());
    let events = subscribe(&service, &name, last_seen).await;
    let events = events.unwrap_or_else(|error| stream::once(ready(comment(&error))).boxed());
    let events = stream::once(ready(Event::default().retry(RETRY))).chain(events);
    let events = events.take_until(service.stop).map(Ok::<_, Infallible>);
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

async fn subscribe(
    service: &Service,
    name: &str,
    last_seen: Option<i64>,
) -> Result<BoxStream<'static, Event>, HandlerError> {
    let mut values = service.rooms.subscribe(name, &Request::Watch).await?;
    let Some(Response::Count(count)) = values.next().await.transpose()? else {
        return Err("the first value is not a count".into());
    };
    // The old messages come from the database, so that the room need not wait for them.
    let after = last_seen.unwrap_or(count - RECENT).clamp(0, count);
    let last = count.min(after + PAGE);
    let old = if after < last {
        service.db.history(name, after, last).await?
    } else {
        Vec::new()
    };
    // This id also moves a watcher past deleted messages.
    let old = stream::iter(old)
        .map(to_event)
        .chain(stream::once(ready(Event::default().id(last.to_string()))));
    let new = values.map(|value| match value {
        Ok(Response::Message(message)) => to_event(message),
        Ok(Response::Count(_)) => Event::default(),
        Err(error) => comment(&error),
    });
    // A watcher that is more than a page behind connects again for the next page.
    Ok(if last < count {
        old.boxed()
    } else {
        old.chain(new).boxed()
    })
}

fn to_event(message: Message) -> Event {
    Event::default()
        .id(message.number.unwrap_or(0).to_string())
        .data(message.text)
}

fn comment(error: &impl ToString) -> Event {
    Event::default().comment(error.to_string().replace(['\r', '\n'], " "))
}

/// A lost quorum is no reason for a restart: that would take another voter from the cluster.
async fn live(State(service): State<Service>) -> StatusCode {
    status(service.cluster.health().await.is_ok())
}

/// Readiness does not depend on locks, because all replicas lose their locks together. But a new replica that cannot use
/// the witness has to stop its rollout.
async fn ready_to_serve(State(service): State<Service>) -> StatusCode {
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
