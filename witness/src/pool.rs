//! The connections of a witness with a network client. They live on a thread with a small tokio runtime, so the
//! witness works on any executor.
//!
//! A caller that gives up ends neither its request nor the attempt to connect. Closing the connection would not stop the
//! work of the server, and a slow server may never complete a new connection within one call. So the pool has two
//! connections: one may still wait for an old answer, and the other takes the next call.
//!
//! A connection that stays open is replaced regularly, also beside a request that hangs. Otherwise a coordinator would go on
//! writing to an old server, while new replicas reach the server to which the name now leads.

#[cfg(test)]
mod tests;

use crate::{Error, Witness};
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{self, AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

/// Time without a call after which a connection is closed. Most replicas call only at their start, and a database allows
/// few connections. A standby reads at least every 2 s, and so keeps its connection.
const MAX_IDLE: Duration = Duration::from_secs(3);
/// The same for a connection that has written, which is that of a coordinator. It writes at least every 30 s.
const MAX_IDLE_OF_WRITER: Duration = Duration::from_secs(60);
/// Time without an answer after which a connection may be closed to make room. The limits in the server are shorter.
pub(crate) const STALLED: Duration = Duration::from_secs(9);

/// Maximum number of threads for lookups, files and programs for credentials. A blocked thread cannot be cancelled.
const MAX_BLOCKED: usize = 8;

/// Opens connections to one witness.
pub(crate) trait Connector: Send + Sync + 'static {
    type Connection: Connection;

    /// Interval at which an open connection is replaced. It is closed only when the new connection has answered.
    const REPLACE_AFTER: Duration = Duration::from_secs(5);

    /// Opens a connection. The attempt must end by itself.
    fn connect(&self, reason: Reason) -> impl Future<Output = Result<Self::Connection, Error>> + Send;
}

/// Why a connection is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// A call waits, and no other connection can take it.
    Call,
    /// It replaces a connection that works.
    Replacement,
}

/// A connection, which is closed when it is dropped. It gets one call at a time.
pub(crate) trait Connection: Witness {
    fn is_usable(&self) -> bool;
}

enum Request {
    Read,
    Check,
    Warnings,
    Swap { old: Option<String>, new: String },
}

/// The results of all kinds of requests.
#[derive(Default)]
struct Reply {
    record: Option<String>,
    has_swapped: bool,
    warnings: Vec<String>,
}

type Caller = oneshot::Sender<Result<Reply, Error>>;

/// A witness that passes each call to a connection on its thread. The thread ends when the pool is dropped.
pub(crate) struct Pool {
    calls: mpsc::Sender<(Request, Caller)>,
    server: watch::Receiver<Option<IpAddr>>,
}

impl Pool {
    pub(crate) fn start(connector: impl Connector) -> Result<Self, Error> {
        let (pool, worker) = Self::new(connector);
        let failed = |error| Error::new(format_args!("usable, but no thread can be started: {error}"));
        let (report, started) = std::sync::mpsc::sync_channel(1);
        // The thread creates the runtime, because a runtime must not be dropped in the task of another runtime.
        let work = move || match tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(MAX_BLOCKED)
            .enable_all()
            .build()
        {
            Ok(runtime) => {
                let _ = report.send(Ok(()));
                runtime.block_on(worker);
            }
            Err(error) => drop(report.send(Err(error))),
        };
        let thread = thread::Builder::new().name("quorate-witness".into());
        thread.spawn(work).map_err(failed)?;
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
        let ended = || Error::new("the thread of the witness has ended");
        let (caller, reply) = oneshot::channel();
        self.calls.send((request, caller)).await.map_err(|_| ended())?;
        reply.await.map_err(|_| ended())?
    }
}

impl Witness for Pool {
    async fn read(&self) -> Result<Option<String>, Error> {
        Ok(self.call(Request::Read).await?.record)
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        let (old, new) = (old.map(str::to_owned), new.to_owned());
        Ok(self.call(Request::Swap { old, new }).await?.has_swapped)
    }

    async fn check(&self) -> Result<(), Error> {
        self.call(Request::Check).await.map(drop)
    }

    fn server(&self) -> Option<IpAddr> {
        *self.server.borrow()
    }

    async fn warnings(&self) -> Result<Vec<String>, Error> {
        Ok(self.call(Request::Warnings).await?.warnings)
    }
}

/// A connection, and the time that it may stay without a call.
struct Open<C> {
    connection: C,
    max_idle: Duration,
    /// Whether it was opened to replace another connection, and has not had a call.
    is_replacement: bool,
}

/// The end of an attempt to connect, or of a request.
enum Done<C> {
    Connected(Result<C, Error>),
    Replaced(Result<C, Error>),
    Answered(Open<C>, Result<Reply, Error>),
}

struct Worker<C: Connector> {
    connector: Arc<C>,
    server: watch::Sender<Option<IpAddr>>,
    /// The present call: its caller, its request until that is sent, and then the task of that request.
    caller: Option<Caller>,
    unsent: Option<Request>,
    awaited: Option<task::Id>,
    /// The connection for the next request, and when it is closed.
    idle: Option<(Open<C::Connection>, Instant)>,
    /// The tasks of the requests without an answer, and when each was sent. The oldest is first.
    busy: Vec<(AbortHandle, Instant)>,
    connecting: Option<task::Id>,
    replace_at: Instant,
    tasks: JoinSet<Done<C::Connection>>,
}

impl<C: Connector> Worker<C> {
    async fn run(mut self, mut calls: mpsc::Receiver<(Request, Caller)>) {
        loop {
            let (deadline, is_free) = (self.advance(), self.caller.is_none());
            let given_up = async {
                match &mut self.caller {
                    Some(caller) => caller.closed().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = given_up => self.end_call(Err(Error::new("the call was given up"))),
                Some(done) = self.tasks.join_next_with_id() => self.on_done(done),
                call = calls.recv(), if is_free => {
                    let Some((request, caller)) = call else { break };
                    if !caller.is_closed() {
                        self.caller = Some(caller);
                        self.unsent = Some(request);
                    }
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
            }
        }
        // The connections get one more turn, to say goodbye to their servers.
        drop(self);
        task::yield_now().await;
    }

    /// Sends the waiting request, or makes room for it. Returns when to do that again.
    fn advance(&mut self) -> Option<Instant> {
        let now = Instant::now();
        self.idle
            .take_if(|(open, until)| *until <= now || !open.connection.is_usable());
        if self.unsent.is_none() {
            return self.replace_if_due(now);
        }
        if let Some(((open, _), request)) = self
            .idle
            .take()
            .and_then(|idle| Some((idle, self.unsent.take()?)))
        {
            let task = self.tasks.spawn(send(open, request));
            self.awaited = Some(task.id());
            self.busy.push((task, now));
            return None;
        }
        // The newer connection makes room. The older one may wait for a commit, and its session would stay in the server.
        if let [_, (newer, sent_at), ..] = &self.busy[..] {
            if now < *sent_at + STALLED {
                return Some(*sent_at + STALLED);
            }
            newer.abort();
        } else if self.connecting.is_none() {
            let connector = Arc::clone(&self.connector);
            let connect = async move { Done::Connected(connector.connect(Reason::Call).await) };
            self.connecting = Some(self.tasks.spawn(connect).id());
        }
        debug_assert!(self.busy.len() + usize::from(self.connecting.is_some()) <= 3);
        None
    }

    /// Opens a connection to replace the idle connection. Returns when that connection needs attention again.
    fn replace_if_due(&mut self, now: Instant) -> Option<Instant> {
        let &(_, until) = self.idle.as_ref()?;
        // One request may hang for good, and must not keep the other connection at an old server.
        let expects_answer = match self.busy[..] {
            [] => false,
            [(_, sent_at)] => now < sent_at + STALLED,
            _ => true,
        };
        if self.connecting.is_some() || expects_answer {
            return Some(until);
        }
        if now < self.replace_at {
            return Some(until.min(self.replace_at));
        }
        let connector = Arc::clone(&self.connector);
        let replace = async move {
            let connection = connector.connect(Reason::Replacement).await?;
            let answer = timeout(STALLED, connection.read()).await;
            answer.map_err(|_| Error::new("a new connection does not answer"))??;
            Ok(connection)
        };
        self.connecting = Some(self.tasks.spawn(async { Done::Replaced(replace.await) }).id());
        Some(until)
    }

    fn on_done(&mut self, done: Result<(task::Id, Done<C::Connection>), JoinError>) {
        let id = done.as_ref().map_or_else(JoinError::id, |&(id, _)| id);
        self.busy.retain(|(task, _)| task.id() != id);
        let was_connecting = self.connecting.take_if(|task| *task == id).is_some();
        let is_awaited = self.awaited == Some(id) || (was_connecting && self.unsent.is_some());
        if was_connecting {
            self.replace_at = Instant::now() + C::REPLACE_AFTER;
        }
        let result = match done.map(|(_, done)| done) {
            Ok(Done::Connected(Ok(connection))) => return self.on_connected(connection, false),
            Ok(Done::Replaced(Ok(connection))) => return self.on_connected(connection, true),
            Ok(Done::Connected(Err(error)) | Done::Replaced(Err(error))) => Err(error),
            Ok(Done::Answered(mut open, result)) => {
                // A connection that has just answered in time is better than any other, except for its replacement.
                let other = self.idle.take_if(|(idle, _)| is_awaited || idle.is_replacement);
                if let Some((other, _)) = other.filter(|(other, _)| other.is_replacement) {
                    open.connection = other.connection;
                }
                self.keep(open);
                result
            }
            Err(_) => Err(Error::new("the client of the witness has panicked")),
        };
        if is_awaited {
            self.end_call(result);
        }
    }

    fn on_connected(&mut self, connection: C::Connection, is_replacement: bool) {
        self.server.send_replace(connection.server());
        match &mut self.idle {
            // The new connection is closed when the old one would have been.
            Some((idle, _)) if is_replacement => idle.connection = connection,
            _ => self.keep(Open {
                connection,
                max_idle: MAX_IDLE,
                is_replacement,
            }),
        }
    }

    fn keep(&mut self, open: Open<C::Connection>) {
        // A replacement has to outlast the request of the connection that it replaces.
        let waits = open.is_replacement && !self.busy.is_empty();
        let until = Instant::now() + open.max_idle + if waits { STALLED } else { Duration::ZERO };
        self.idle.get_or_insert((open, until));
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
    let (connection, mut reply) = (&open.connection, Reply::default());
    let result = match request {
        Request::Read => connection.read().await.map(|record| reply.record = record),
        Request::Check => connection.check().await,
        Request::Warnings => connection
            .warnings()
            .await
            .map(|warnings| reply.warnings = warnings),
        Request::Swap { old, new } => {
            let swap = connection.swap(old.as_deref(), &new);
            swap.await.map(|has_swapped| reply.has_swapped = has_swapped)
        }
    };
    open.is_replacement = false;
    if reply.has_swapped {
        open.max_idle = MAX_IDLE_OF_WRITER;
    }
    Done::Answered(open, result.map(|()| reply))
}

/// Returns the text of an error and of its causes. The outermost text alone is often as vague as "db error".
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
