//! quorate's HTTP interface, for programs in other languages, shell scripts, probes and operators.
//!
//! [`health`] serves a node's probes and metrics, and can be exposed on an application's public port. [`api`]
//! serves everything and needs an [`Access`]. Both return a tower service over the `http` crate's types,
//! which axum, hyper and tonic can mount:
//!
//! ```no_run
//! # async fn example(cluster: quorate_driver::Cluster) {
//! let probes = quorate_http::health(&cluster);
//! let api = quorate_http::api(&cluster, quorate_http::Access::unix_socket());
//! // With axum: Router::new().fallback_service(api)
//! # drop((probes, api));
//! # }
//! ```
//!
//! | request | what it does |
//! |---|---|
//! | `POST /v1/locks/{key}` | acquires a lock, and renews it for as long as the connection is open |
//! | `GET /v1/leases/{token}` | returns the state of such a lock |
//! | `PUT /v1/leases/{token}?secret=` | confirms the grant, and returns the lock's state |
//! | `POST /v1/leases/{token}?secret=` | holds the lock through an additional connection |
//! | `DELETE /v1/leases/{token}?secret=` | releases the lock |
//! | `GET /v1/locks`, `GET /v1/locks/{key}` | lists holders and waiters |
//! | `GET /v1/locks/{key}?watch` | streams a lock's holders and waiters, now and after each change |
//! | `DELETE /v1/locks/{key}?token=` | revokes a lock |
//! | `POST /v1/locks/{key}` with `due_ms` or `within_ms` | acquires the lock for a job run, whose `outcome` the release records |
//! | `GET /v1/jobs` | lists each job's last run |
//! | `POST /v1/jobs/{key}` | has the replicas that schedule a job run it now |
//! | `DELETE /v1/jobs/{key}` | removes a job's record |
//! | `GET /v1/shards` | shows how many shards each replica runs |
//! | `GET /v1/failures` | lists the jobs, shards and elections that are failing, with their errors |
//! | `GET /v1/entities` | lists stuck entity instances, and the busiest ones |
//! | `GET /v1/status`, `/v1/members`, `/v1/events` | returns the node's state, the members, or a stream of events |
//! | `GET /livez`, `/readyz`, `/metrics` | serves probes, and metrics in the Prometheus text format |
//! | `GET /` | serves a status page; append `#token=..` to the URL if the server needs a token |
//!
//! `docs/guide/http.md` in the repository describes all fields, with a `curl` line for each request.
//!
//! # What your server has to do
//!
//! An application that serves [`api`] has to take care of a few things that the agent does for its clients:
//!
//! - Call `Cluster::shutdown` before you drop the server, because a dropped connection on the Unix socket
//!   counts as closed.
//! - Keep half-closed connections alive, as `agent/cli/src/agent/server/hangup.rs` in the repository does.
//!   Otherwise they count as closed too.
//! - To support `release_on_close=@NAME`, insert a [`Caller`] with the peer's socket name into each request's
//!   extensions.
//! - To drain before a shutdown, call [`Api::drain`].
//!
//! With HTTP/2, the rules for the `Host` header also apply to `:authority`. The `/readyz` of [`health`]
//! reports `is_serving()`, and contacts no other node.
#![forbid(unsafe_code)]

mod access;
mod body;
mod caller;
mod drain;
mod entities;
mod failures;
mod jobs;
mod leases;
mod locks;
mod node;
mod problem;
mod shards;
mod status;

pub use access::Access;
pub use body::Body;
pub use caller::Caller;

use async_lock::OnceCell;
use core::convert::Infallible;
use core::fmt;
use core::pin::{Pin, pin};
use core::task::{Context, Poll};
use core::time::Duration;
use http::header::{ALLOW, CONTENT_SECURITY_POLICY};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use leases::{ClientClock, Leases, OnClose, ReleaseReport};
use node::JobKeys;
use percent_encoding::percent_decode_str;
use problem::Problem;
use quorate_driver::Cluster;
use std::sync::Arc;
use tower_service::Service;

/// The maximum length of a request body, in bytes.
const MAX_BODY: usize = 16 << 10;

/// Returns a service with the `/livez` and `/readyz` probes and `/metrics`. It is read-only, answers every
/// client, and reveals no lock names. For that reason its metrics omit the gauge of each job's last success,
/// which [`api`] includes.
pub fn health(cluster: &Cluster) -> Api {
    api(cluster, Access::probes())
}

/// Returns a service with the whole interface.
///
/// Its `/readyz` returns 200 only while locks work on this node. An application that is still useful without
/// locks should serve [`health`] for its probes.
///
/// On a node with [`Locks::alone`](quorate_driver::Locks::alone), lock requests fail with status 503: clients
/// can outlive the node, and the next node would immediately grant their locks again.
pub fn api(cluster: &Cluster, access: Access) -> Api {
    Api {
        cluster: cluster.clone(),
        access,
        warning: None,
        leases: Arc::default(),
        draining: Arc::default(),
        ping: Arc::default(),
    }
}

/// The HTTP interface of one node, from [`api`] or [`health`]. Clones share their locks.
///
/// It is a [handle](Cluster) that keeps the node running. Event streams end when the node starts to leave the
/// cluster. A lock's stream ends when the lock is released or its lease ends.
#[derive(Clone)]
pub struct Api {
    cluster: Cluster,
    access: Access,
    warning: Option<Arc<str>>,
    leases: Arc<Leases>,
    /// Set by [`Api::drain`].
    draining: Arc<OnceCell<()>>,
    ping: Arc<status::Ping>,
}

impl Api {
    /// Attaches `warning` to every lock, for `quorate lock` to print. `quorate agent --dev` uses this.
    #[must_use]
    pub fn with_warning(mut self, warning: &str) -> Self {
        self.warning = Some(warning.into());
        self
    }

    /// Returns the same interface for another listener. A lock taken through one listener can be released
    /// through the other.
    #[must_use]
    pub fn with_access(&self, access: Access) -> Self {
        Self {
            access,
            ..self.clone()
        }
    }

    /// Decides what happens to a lock when the connection that requested it closes.
    fn on_close(&self, query: &Query<'_>, caller: Option<&Caller>) -> Result<OnClose, Problem> {
        let wants_release = match query.text("release_on_close").as_deref() {
            None | Some("false") => false,
            Some("true") => true,
            Some(text) => {
                let name = text.strip_prefix('@').ok_or_else(|| {
                    let allowed = "true, false, or @ followed by the client socket's abstract name";
                    Problem::bad_request(format!("release_on_close must be {allowed}, got {text:?}"))
                })?;
                caller.is_some_and(|caller| caller.has_socket_name(name))
            }
        };

        if wants_release && self.access.ends_are_reliable() {
            Ok(OnClose::Release)
        } else {
            Ok(OnClose::StopRenewing)
        }
    }

    /// Checks the client's access and routes its request.
    async fn answer<B: http_body::Body>(
        &self,
        arrived: Duration,
        request: Request<B>,
    ) -> Result<Response<Body>, Problem>
    where
        B::Error: Into<Box<dyn core::error::Error + Send + Sync>>,
    {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let is_get = matches!(head.method, Method::GET | Method::HEAD);

        self.access.check_site(&head.uri, &head.headers)?;
        let rights = self.access.check_rights(&head.method, &head.headers);

        if is_get && matches!(path, "/livez" | "/readyz") {
            let answer = match path {
                "/livez" => node::live(&self.cluster).await,
                _ => status::ready(self).await,
            };
            if rights.is_ok() {
                return answer;
            }

            // A client without the token learns only the status, which is all that a platform's probe needs.
            let status = match &answer {
                Ok(response) => response.status(),
                Err(problem) => problem.status,
            };
            return Ok(body::text(status, node::TEXT, ""));
        }

        if is_get && path == "/metrics" {
            let job_keys = match rights {
                Ok(()) if self.access.has_only_probes() => JobKeys::Hidden,
                Ok(()) => JobKeys::Shown,
                Err(_) if self.access.has_public_metrics() => JobKeys::Hidden,
                Err(problem) => return Err(problem),
            };
            return node::metrics(&self.cluster, job_keys).await;
        }

        // The page contains no data. It fetches that with requests of its own, which carry the token.
        let is_page = is_get && path == "/";
        if !is_page {
            rights?;
        }

        if self.access.has_only_probes() {
            return Err(Problem::not_found("this address serves only probes and metrics"));
        }
        if is_page {
            return Ok(page());
        }

        let query = Query::new(head.uri.query().unwrap_or(""))?;
        let caller = head.extensions.get::<Caller>();

        if let Some(key) = path.strip_prefix("/v1/locks/") {
            let key = decode(key)?;
            return match head.method {
                Method::GET if query.text("watch").is_some() => locks::watch(&self.cluster, key).await,
                Method::GET => locks::info(&self.cluster, &key).await,
                Method::POST => {
                    let collected = Limited::new(body, MAX_BODY).collect().await;
                    let body = collected
                        .map_err(|error| Problem::bad_request(format!("failed to read the body: {error}")))?
                        .to_bytes();

                    let on_close = self.on_close(&query, caller)?;
                    let request = pin!(locks::acquire(self, arrived, &key, &body, on_close));
                    self.unless_sent_away(query.text("holding"), request).await
                }
                Method::DELETE => locks::revoke(&self.cluster, &key, query.number("token")?, caller).await,
                _ => Err(Problem::method("GET, POST, DELETE")),
            };
        }

        if let Some(token) = path.strip_prefix("/v1/leases/") {
            let token = number("token", token)?;
            return self
                .answer_lease(arrived, &head.method, token, &query, caller)
                .await;
        }

        if let Some(key) = path.strip_prefix("/v1/jobs/") {
            return match head.method {
                Method::POST => {
                    let which = if query.flag("extra")? {
                        jobs::Run::Extra
                    } else {
                        jobs::Run::Latest
                    };
                    // Boxing keeps this large future out of every request's future.
                    Box::pin(jobs::run_now(&self.cluster, decode(key)?, which, caller)).await
                }
                Method::DELETE => jobs::remove(&self.cluster, decode(key)?, self.access.private_text()).await,
                _ => Err(Problem::method("POST, DELETE")),
            };
        }

        self.answer_overview(&head.method, path, &query).await
    }

    /// Answers a request for `/v1/leases/{token}`.
    async fn answer_lease(
        &self,
        arrived: Duration,
        method: &Method,
        token: u64,
        query: &Query<'_>,
        caller: Option<&Caller>,
    ) -> Result<Response<Body>, Problem> {
        let secret = query.text("secret");

        match *method {
            Method::GET | Method::PUT => {
                let now_ms = query.number("now_ms")?;
                if *method == Method::PUT {
                    self.leases.confirm(token, secret.as_deref())?;
                }

                let clock = ClientClock { arrived, now_ms };
                self.leases.state(token, clock, &self.cluster)
            }
            Method::POST => {
                let on_close = self.on_close(query, caller)?;
                self.leases.share(token, secret.as_deref(), on_close)
            }
            Method::DELETE => {
                let outcome_name = query.text("outcome");
                let is_finished = query.flag("finished")?;
                let error = query.text("error");
                let report = ReleaseReport {
                    error: error.as_deref(),
                    outcome: jobs::outcome(outcome_name.as_deref(), is_finished, self.is_draining())?,
                    is_lost: query.flag("lost")?,
                };

                self.leases.release(token, secret.as_deref(), report).await
            }
            _ => Err(Problem::method("GET, PUT, POST, DELETE")),
        }
    }

    /// Answers a request for one of the read-only paths, which contain neither a key nor a token.
    async fn answer_overview(
        &self,
        method: &Method,
        path: &str,
        query: &Query<'_>,
    ) -> Result<Response<Body>, Problem> {
        let is_get = matches!(*method, Method::GET | Method::HEAD);
        let private_text = self.access.private_text();

        match path {
            "/v1/locks" | "/v1/jobs" | "/v1/shards" | "/v1/failures" | "/v1/entities" | "/v1/status"
            | "/v1/members" | "/v1/events"
                if !is_get =>
            {
                Err(Problem::method("GET"))
            }
            "/v1/locks" => {
                let keys = locks::Keys {
                    prefix: query.text("prefix").unwrap_or_default(),
                    after: query.text("after").unwrap_or_default(),
                };
                locks::list(&self.cluster, keys).await
            }
            "/v1/status" => status::status(self).await,
            "/v1/jobs" => {
                let prefix = query.text("prefix").unwrap_or_default();
                jobs::list(&self.cluster, prefix, private_text).await
            }
            "/v1/shards" => shards::list(&self.cluster, private_text).await,
            "/v1/failures" => Box::pin(failures::list(&self.cluster, private_text)).await,
            "/v1/entities" => {
                entities::list(&self.cluster, query.text("topic"), query.number("limit")?).await
            }
            "/v1/members" => node::members(&self.cluster, private_text).await,
            "/v1/events" if query.text("recent").is_some() => {
                Ok(node::recent_events(&self.cluster, private_text))
            }
            "/v1/events" => Ok(node::events(&self.cluster, private_text)),
            _ => Err(Problem::not_found(format!("unknown path {path:?}"))),
        }
    }
}

impl fmt::Debug for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Api")
            .field("node", &self.cluster.id())
            .field("access", &self.access)
            .finish_non_exhaustive()
    }
}

impl<B> Service<Request<B>> for Api
where
    B: http_body::Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn core::error::Error + Send + Sync>>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    /// Answers a request. Dropping the future cancels the request, so a lock that it was waiting for is not
    /// taken.
    fn call(&mut self, request: Request<B>) -> Self::Future {
        // Lease deadlines are measured from here, so a slow request can only make them earlier.
        let arrived = self.cluster.system_now();
        let api = self.clone();

        Box::pin(async move {
            let answer = api.answer(arrived, request).await;
            Ok(answer.unwrap_or_else(Problem::into_response))
        })
    }
}

fn page() -> Response<Body> {
    let mut response = body::text(
        StatusCode::OK,
        "text/html; charset=utf-8",
        include_str!("page.html"),
    );

    let policy =
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'";
    response
        .headers_mut()
        .insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

impl Problem {
    fn method(allowed: &'static str) -> Self {
        Self::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "method",
            format!("method not allowed; this path supports {allowed}"),
        )
        .with_header(ALLOW, HeaderValue::from_static(allowed))
    }
}

/// Removes one level of percent-encoding from part of a URL.
fn decode(text: &str) -> Result<String, Problem> {
    let decoded = percent_decode_str(text)
        .decode_utf8()
        .map_err(|_| Problem::bad_request("the URL is not valid UTF-8 after percent-decoding"))?;
    Ok(decoded.into_owned())
}

/// Parses the value of the parameter `name` as a number.
fn number(name: &str, text: &str) -> Result<u64, Problem> {
    text.parse().map_err(|_| {
        Problem::bad_request(format!(
            "{name} must be an integer from 0 to 2^64 - 1, got {text:?}"
        ))
    })
}

/// The part of a URL after `?`.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    /// Wraps a query. Fails if it is not UTF-8, because the parser would silently replace the invalid bytes.
    fn new(query: &'a str) -> Result<Self, Problem> {
        decode(query)?;
        Ok(Self(query))
    }

    /// Returns the first value with this name, decoded as in an HTML form: `+` stands for a space.
    fn text(&self, name: &str) -> Option<String> {
        let (_, value) = form_urlencoded::parse(self.0.as_bytes()).find(|(key, _)| key == name)?;
        Some(value.into_owned())
    }

    fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.text(name).as_deref() {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(text) => Err(Problem::bad_request(format!(
                "{name} must be true or false, got {text:?}"
            ))),
        }
    }

    fn number(&self, name: &str) -> Result<Option<u64>, Problem> {
        self.text(name).map(|text| number(name, &text)).transpose()
    }
}
