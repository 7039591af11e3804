//! A connection pool for witnesses with a network client. The connections live on a thread with a small tokio
//! runtime, so the witness works with any executor.
//!
//! When a caller gives up, neither its request nor the connection attempt is cancelled. Closing the
//! connection would not stop the server's work, and a slow server may never complete a new connection within
//! a single call. The pool therefore has two connections: while one is still waiting for an old answer, the
//! other takes the next call.
//!
//! Long-lived connections are replaced regularly, even while a request hangs. Otherwise a coordinator would
//! keep writing to an old server, while new replicas reach the one that the name now resolves to.

#[cfg(test)]
mod tests;

use crate::{Error, Finding, Witness};
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{self, AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

/// How long a connection may stay idle. Most replicas only call at startup, and a database allows few
/// connections. A standby reads at least every 2 s, so it keeps its connection.
const MAX_IDLE: Duration = Duration::from_secs(3);
/// How long a connection that has written may stay idle. It belongs to a coordinator, which writes at least
/// every 30 s.
const MAX_WRITER_IDLE: Duration = Duration::from_secs(60);
/// How long a request may go unanswered before its connection may be closed to make room. The server-side
/// timeouts are shorter.
pub(crate) const STALLED: Duration = Duration::from_secs(9);

/// Maximum number of threads for DNS lookups, file reads and credential plugins. A blocked thread cannot be
/// cancelled.
const MAX_BLOCKED: usize = 8;

/// Opens connections to one witness.
pub(crate) trait Connector: Send + Sync + 'static {
    type Connection: Connection;

    /// How often an open connection is replaced. The old one is closed only after the new one has answered.
    const REPLACE_AFTER: Duration = Duration::from_secs(5);

    /// Opens a connection. The attempt must time out on its own.
    fn connect(&self, reason: Reason) -> impl Future<Output = Result<Self::Connection, Error>> + Send;
}

/// Why a connection is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// A call is waiting, and no other connection can take it.
    Call,
    /// It replaces a connection that works.
    Replacement,
}

/// A connection that handles one call at a time, and closes on drop.
pub(crate) trait Connection: Witness {
    fn is_usable(&self) -> bool;
}

enum Request {
    Read,
    Check,
    Findings,
    Swap { old: Option<String>, new: String },
}

/// The result of any kind of request.
#[derive(Default)]
struct Reply {
    record: Option<String>,
    has_swapped: bool,
    findings: Vec<Finding>,
}

type Caller = oneshot::Sender<Result<Reply, Error>>;

/// A call on its way to the worker.
struct Call {
    request: Request,
    caller: Caller,
}

/// A witness that passes each call to a connection on the pool's thread. The thread exits when the pool is
/// dropped.
pub(crate) struct Pool {
    calls: mpsc::Sender<Call>,
    server: watch::Receiver<Option<IpAddr>>,
}

impl Pool {
    pub(crate) fn start(connector: impl Connector) -> Result<Self, Error> {
        let (pool, worker) = Self::new(connector);
        let failed = |error| Error::new(format_args!("usable, but spawning its thread failed: {error}"));
        let (report, started) = std::sync::mpsc::sync_channel(1);

        // The thread creates the runtime itself, because a runtime must not be dropped inside another
        // runtime's task.
        let work = move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .max_blocking_threads(MAX_BLOCKED)
                .enable_all()
                .build();
            match runtime {
                Ok(runtime) => {
                    let _ = report.send(Ok(()));
                    runtime.block_on(worker);
                }
                Err(error) => {
                    let _ = report.send(Err(error));
                }
            }
        };
        thread::Builder::new()
            .name("quorate-witness".into())
            .spawn(work)
            .map_err(failed)?;

        started.recv().map_err(Error::new)?.map_err(failed)?;
        Ok(pool)
    }

    fn new<C: Connector>(connector: C) -> (Self, impl Future<Output = ()> + Send + use<C>) {
        let (calls, queue) = mpsc::channel(1);
        let (sender, server) = watch::channel(None);
        let worker = Worker {
            connector: Arc::new(connector),
            server: sender,
            caller: None,
            unsent: None,
            awaited: None,
            idle: None,
            busy: Vec::new(),
            connecting: None,
            replace_at: Instant::now(),
            tasks: JoinSet::new(),
        };
        (Self { calls, server }, worker.run(queue))
    }

    async fn call(&self, request: Request) -> Result<Reply, Error> {
        let ended = || Error::new("the witness thread exited");
        let (caller, reply) = oneshot::channel();
        self.calls
            .send(Call { request, caller })
            .await
            .map_err(|_| ended())?;
        reply.await.map_err(|_| ended())?
    }
}

impl Witness for Pool {
    async fn read(&self) -> Result<Option<String>, Error> {
        Ok(self.call(Request::Read).await?.record)
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        let old = old.map(str::to_owned);
        let new = new.to_owned();
        Ok(self.call(Request::Swap { old, new }).await?.has_swapped)
    }

    async fn check(&self) -> Result<(), Error> {
        self.call(Request::Check).await?;
        Ok(())
    }

    fn server(&self) -> Option<IpAddr> {
        *self.server.borrow()
    }

    async fn findings(&self) -> Result<Vec<Finding>, Error> {
        Ok(self.call(Request::Findings).await?.findings)
    }
}

/// An open connection, and how long it may stay idle.
struct Open<C> {
    connection: C,
    max_idle: Duration,
    /// Whether it was opened to replace another connection, and has not handled a call yet.
    is_replacement: bool,
}

/// The connection that will take the next request.
struct Idle<C> {
    open: Open<C>,
    close_at: Instant,
}

/// A request that has been sent but not answered. Its task owns the connection.
struct InFlight {
    task: AbortHandle,
    sent_at: Instant,
}

/// The outcome of a connection attempt or a request.
enum Done<C> {
    Connected(Result<C, Error>),
    Replaced(Result<C, Error>),
    Answered(Open<C>, Result<Reply, Error>),
}

/// The pool's state, which lives on its thread and serves one call at a time.
struct Worker<C: Connector> {
    connector: Arc<C>,
    server: watch::Sender<Option<IpAddr>>,
    /// Where the current call's result goes.
    caller: Option<Caller>,
    /// The current call's request, until it is sent.
    unsent: Option<Request>,
    /// The task that runs the current call's request, once it is sent.
    awaited: Option<task::Id>,
    idle: Option<Idle<C::Connection>>,
    /// The unanswered requests, oldest first.
    busy: Vec<InFlight>,
    /// The task that is opening a connection, if any.
    connecting: Option<task::Id>,
    replace_at: Instant,
    tasks: JoinSet<Done<C::Connection>>,
}

impl<C: Connector> Worker<C> {
    async fn run(mut self, mut calls: mpsc::Receiver<Call>) {
        loop {
            let deadline = self.advance();
            let is_free = self.caller.is_none();
            let given_up = async {
                match &mut self.caller {
                    Some(caller) => caller.closed().await,
                    None => pending().await,
                }
            };

            tokio::select! {
                biased;
                () = given_up => self.end_call(Err(Error::new("the call was cancelled"))),
                Some(done) = self.tasks.join_next_with_id() => self.on_done(done),
                call = calls.recv(), if is_free => {
                    let Some(Call { request, caller }) = call else { break };
                    if !caller.is_closed() {
                        self.caller = Some(caller);
                        self.unsent = Some(request);
                    }
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
            }
        }

        // Give the connections one more turn to say goodbye to their servers.
        drop(self);
        task::yield_now().await;
    }

    /// Sends the waiting request, or makes room for it. Returns when to call this again.
    fn advance(&mut self) -> Option<Instant> {
        let now = Instant::now();
        if let Some(idle) = &self.idle
            && (idle.close_at <= now || !idle.open.connection.is_usable())
        {
            self.idle = None;
        }

        if self.unsent.is_none() {
            return self.replace_if_due(now);
        }

        if let Some(idle) = self.idle.take()
            && let Some(request) = self.unsent.take()
        {
            let task = self.tasks.spawn(send(idle.open, request));
            self.awaited = Some(task.id());
            self.busy.push(InFlight { task, sent_at: now });
            return None;
        }

        // If both connections are busy, sacrifice the newer one. The older one may be waiting for a commit,
        // so its session would linger in the server.
        if let [_, newer, ..] = &self.busy[..] {
            let stalled_at = newer.sent_at + STALLED;
            if now < stalled_at {
                return Some(stalled_at);
            }
            newer.task.abort();
        } else if self.connecting.is_none() {
            let connector = Arc::clone(&self.connector);
            let connect = async move { Done::Connected(connector.connect(Reason::Call).await) };
            self.connecting = Some(self.tasks.spawn(connect).id());
        }

        debug_assert!(self.busy.len() + usize::from(self.connecting.is_some()) <= 3);
        None
    }

    /// Starts replacing the idle connection if that is due. Returns when the idle connection next needs
    /// attention.
    fn replace_if_due(&mut self, now: Instant) -> Option<Instant> {
        let close_at = self.idle.as_ref()?.close_at;

        // One request may hang forever, and must not pin the other connection to an old server.
        let expects_answer = match &self.busy[..] {
            [] => false,
            [request] => now < request.sent_at + STALLED,
            _ => true,
        };
        if self.connecting.is_some() || expects_answer {
            return Some(close_at);
        }
        if now < self.replace_at {
            return Some(close_at.min(self.replace_at));
        }

        // The replacement has to answer a read before we give up a working connection for it.
        let connector = Arc::clone(&self.connector);
        let replace = async move {
            let connection = connector.connect(Reason::Replacement).await?;
            let answer = timeout(STALLED, connection.read()).await;
            answer.map_err(|_| Error::new("timed out waiting for a new connection to respond"))??;
            Ok(connection)
        };
        self.connecting = Some(self.tasks.spawn(async { Done::Replaced(replace.await) }).id());
        Some(close_at)
    }

    fn on_done(&mut self, done: Result<(task::Id, Done<C::Connection>), JoinError>) {
        let id = done.as_ref().map_or_else(JoinError::id, |&(id, _)| id);
        self.busy.retain(|request| request.task.id() != id);

        let was_connecting = self.connecting == Some(id);
        if was_connecting {
            self.connecting = None;
            self.replace_at = Instant::now() + C::REPLACE_AFTER;
        }

        // A call whose request is still unsent depends on the connection attempt, and fails with it.
        let is_awaited = self.awaited == Some(id) || (was_connecting && self.unsent.is_some());
        let result = match done.map(|(_, done)| done) {
            Ok(Done::Connected(Ok(connection))) => {
                self.on_connected(connection, Reason::Call);
                return;
            }
            Ok(Done::Replaced(Ok(connection))) => {
                self.on_connected(connection, Reason::Replacement);
                return;
            }
            Ok(Done::Connected(Err(error)) | Done::Replaced(Err(error))) => Err(error),
            Ok(Done::Answered(mut open, result)) => {
                // A connection that has just answered in time beats any other, except for its replacement.
                if let Some(idle) = self.idle.take_if(|idle| idle.open.is_replacement) {
                    open.connection = idle.open.connection;
                } else if is_awaited {
                    self.idle = None;
                }
                self.keep(open);
                result
            }
            Err(error) => Err(Error::new(format_args!("the witness client failed: {error}"))),
        };

        if is_awaited {
            self.end_call(result);
        }
    }

    fn on_connected(&mut self, connection: C::Connection, reason: Reason) {
        self.server.send_replace(connection.server());

        let is_replacement = reason == Reason::Replacement;
        match &mut self.idle {
            // The new connection inherits the old one's idle deadline.
            Some(idle) if is_replacement => idle.open.connection = connection,
            _ => self.keep(Open {
                connection,
                max_idle: MAX_IDLE,
                is_replacement,
            }),
        }
    }

    /// Makes this the idle connection, or closes it if there already is one.
    fn keep(&mut self, open: Open<C::Connection>) {
        if self.idle.is_some() {
            return;
        }

        // A replacement has to outlast the request on the connection that it replaces.
        let mut close_at = Instant::now() + open.max_idle;
        if open.is_replacement && !self.busy.is_empty() {
            close_at += STALLED;
        }
        self.idle = Some(Idle { open, close_at });
    }

    fn end_call(&mut self, result: Result<Reply, Error>) {
        self.unsent = None;
        self.awaited = None;
        if let Some(caller) = self.caller.take() {
            // The caller may have given up.
            let _ = caller.send(result);
        }
    }
}

async fn send<C: Connection>(mut open: Open<C>, request: Request) -> Done<C> {
    let result = execute(&open.connection, request).await;

    open.is_replacement = false;
    if result.as_ref().is_ok_and(|reply| reply.has_swapped) {
        open.max_idle = MAX_WRITER_IDLE;
    }
    Done::Answered(open, result)
}

async fn execute(connection: &impl Connection, request: Request) -> Result<Reply, Error> {
    let mut reply = Reply::default();
    match request {
        Request::Read => reply.record = connection.read().await?,
        Request::Check => connection.check().await?,
        Request::Findings => reply.findings = connection.findings().await?,
        Request::Swap { old, new } => reply.has_swapped = connection.swap(old.as_deref(), &new).await?,
    }
    Ok(reply)
}

/// Formats an error together with its causes. The outermost message alone is often as vague as "db error".
pub(crate) fn with_causes(error: &dyn std::error::Error) -> Error {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    Error::new(text)
}
