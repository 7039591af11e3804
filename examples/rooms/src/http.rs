//! The public HTTP interface. Any replica can answer for any room.
//!
//! | path | answer |
//! |---|---|
//! | `GET /` | a page to chat |
//! | `PUT /rooms/{name}/messages/{id}` | the number of the message in the body. The first message creates the room. A repeated `id` adds no message. With `?at=` and milliseconds since 1970, the message appears at that time |
//! | `GET /rooms/{name}/messages` | server-sent events: the recent messages, or those after `Last-Event-ID`, and then each new message. The events `people`, `joined` and `left` name those who watch with `?user=` |
//! | `POST /rooms/{name}/visits` | the number of this visit, or 0 if the room does not exist |

use crate::counters::{REQUESTS_FAILED, WATCHERS_REFUSED};
use crate::database::{Database, Message};
use crate::room::{Request, Response};
use crate::server::Stop;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse};
use axum::routing::{get, post, put};
use futures_util::future::ready;
use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use quorate::Entities;
use quorate::messages::HandlerError;
use serde::Deserialize;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tower_http::timeout::TimeoutLayer;

/// The maximum size of a message, in bytes.
const MAX_TEXT: usize = 4096;
/// The maximum size of a room name, a user name or a message id, in bytes.
const MAX_NAME: usize = 64;
/// The number of old messages that a new watcher gets.
const RECENT: i64 = 50;
/// How many old messages a watcher has in memory at a time.
const PAGE: i64 = 16;
/// How long a client may take to send its body, plus the time until its response begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a browser waits before it reconnects after the end of a stream.
const RETRY: Duration = Duration::from_millis(250);
/// How long it waits if it could not subscribe.
const RETRY_AFTER_ERROR: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Service {
    pub rooms: Entities<Request, Response>,
    pub db: Database,
    /// One permit for each client that may watch a room through this replica.
    pub watchers: Arc<Semaphore>,
    pub stop: Stop,
}

/// An error response.
type Refusal = (StatusCode, String);

pub fn router(service: Service) -> Router {
    Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/rooms/{name}/messages", get(watch))
        .route("/rooms/{name}/messages/{id}", put(message))
        .route("/rooms/{name}/visits", post(visit))
        .layer(DefaultBodyLimit::max(MAX_TEXT))
        .layer(TimeoutLayer::with_status_code(
            StatusCode::GATEWAY_TIMEOUT,
            REQUEST_TIMEOUT,
        ))
        .with_state(service)
}

/// Validates user input up front. Postgres rejects U+0000, and that error would fail every request in the
/// batch.
fn check(field: &str, text: &str, max: usize) -> Result<(), Refusal> {
    if !(1..=max).contains(&text.len()) || text.contains(['\0', '\r']) {
        let error = format!("{field} must be 1 to {max} bytes long, without NUL or CR, got {text:?}\n");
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
        Ok(Response::Visits(count)) => Ok(format!("{count}\n")),
        Ok(Response::Message(message)) => match message.number {
            Some(number) => Ok(format!("{number}\n")),
            None => Ok("scheduled\n".into()),
        },
        Ok(_) => Err((StatusCode::INTERNAL_SERVER_ERROR, "unexpected reply\n".into())),
        // quorate's errors name replicas and can quote the database, so they are not for anonymous clients.
        Err(error) => {
            REQUESTS_FAILED.increment();
            tracing::debug!(%error, "request failed");

            if error.may_have_run() {
                Err((
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the room did not respond\n".into(),
                ))
            } else {
                Err((
                    StatusCode::SERVICE_UNAVAILABLE,
                    "the room is unavailable\n".into(),
                ))
            }
        }
    }
}

#[derive(Deserialize)]
struct Who {
    user: Option<String>,
}

/// Streams a room's messages and people as server-sent events.
///
/// The response ends when the room moves or this replica stops. The browser then reconnects, and sends the id
/// of the last event that it saw.
async fn watch(
    State(service): State<Service>,
    Path(name): Path<String>,
    Query(Who { user }): Query<Who>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Refusal> {
    check("name", &name, MAX_NAME)?;
    if let Some(user) = &user {
        check("user", user, MAX_NAME)?;
    }
    let last_seen = headers
        .get("last-event-id")
        .and_then(|id| id.to_str().ok()?.parse().ok());

    // A browser stops reconnecting after any status but 200, so a failure only tells it when to try again.
    let events = match subscribe(&service, name, user, last_seen).await {
        Ok(events) => events,
        Err(error) => {
            WATCHERS_REFUSED.increment();
            tracing::debug!(%error, "failed to watch a room");
            stream::once(ready(Event::default().retry(RETRY_AFTER_ERROR))).boxed()
        }
    };

    let events = events.take_until(service.stop).map(Ok::<_, Infallible>);
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

/// Returns who is in the room, then the old messages that a watcher has not seen, and then all that is new.
async fn subscribe(
    service: &Service,
    name: String,
    user: Option<String>,
    last_seen: Option<i64>,
) -> Result<BoxStream<'static, Event>, HandlerError> {
    let permit = Arc::clone(&service.watchers).try_acquire_owned()?;

    let mut values = service.rooms.subscribe(&name, &Request::Watch { user }).await?;
    let Some(Response::Welcome { messages, people }) = values.next().await.transpose()? else {
        return Err("expected a welcome as the first value".into());
    };
    let welcome = Event::default().retry(RETRY).event("people").json_data(people)?;

    // Old messages come straight from the database, so that the room does not have to wait for them. The id
    // after them also moves a watcher past deleted messages.
    let after = last_seen.unwrap_or(messages - RECENT).clamp(0, messages);
    let old = history(service.db.clone(), name, after, messages).map_ok(message_event);
    let caught_up = Event::default().id(messages.to_string());

    let new = values.map(|value| match value? {
        Response::Message(message) => Ok(message_event(message)),
        Response::Joined(user) => Ok(Event::default().event("joined").data(user)),
        Response::Left(user) => Ok(Event::default().event("left").data(user)),
        Response::Visits(_) | Response::Welcome { .. } => Err("unexpected value".into()),
    });

    // End the response at the first error, so that the browser resumes without a gap.
    let events = stream::once(ready(Ok(welcome)))
        .chain(old)
        .chain(stream::once(ready(Ok(caught_up))))
        .chain(new)
        .inspect_err(|error| tracing::debug!(%error, "watcher stream ended"))
        .scan(permit, |_permit, event| ready(event.ok()));
    Ok(events.boxed())
}

/// Streams the messages after `after`, up to `last`. It reads a page only when the client has taken the one
/// before, so a client that stalls costs one page.
fn history(
    db: Database,
    room: String,
    after: i64,
    last: i64,
) -> impl Stream<Item = Result<Message, HandlerError>> {
    let pages = stream::try_unfold(after, move |after| {
        let db = db.clone();
        let room = room.clone();

        async move {
            if after == last {
                return Ok::<_, HandlerError>(None);
            }

            let page = db.history(&room, after, last, PAGE).await?;
            let end = page.last().and_then(|message| message.number).unwrap_or(last);
            Ok(Some((stream::iter(page).map(Ok), end)))
        }
    });
    pages.try_flatten()
}

fn message_event(message: Message) -> Event {
    Event::default()
        .id(message.number.unwrap_or(0).to_string())
        .data(message.text)
}
