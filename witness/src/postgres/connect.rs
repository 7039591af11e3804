//! Finds the primary among a URL's hosts, and opens a session to it.

use super::cleartext::{self, Guard};
use super::url::{Host, SslMode, Url};
use super::{Row, describe, passfile, tls};
use crate::Error;
use crate::pool::{Connector, Reason};
use postgres_protocol::escape::escape_literal;
use socket2::SockRef;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_postgres::config::SslMode as Encryption;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{AsyncMessage, Client, NoTls, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::either::Either;
use tokio_util::io::InspectReader;

/// How long a server may stay silent before the next address is tried. This limits each step of the handshake
/// instead of the total, so a server that takes 5 s per answer can still be reached.
const MAX_SILENCE: Duration = Duration::from_secs(6);

/// Selects whether the server is read-only, whether the session is our own, its process id, the time, and
/// whether the server is a standby.
///
/// If the session is our own, this also tells the server to close the connection once the client has been
/// unresponsive for 25 s. A pooler's session must keep its settings. We recognize one by two settings that
/// this client sends at login, but that a pooler sets afterwards.
const PREPARE: &str = "with session as (select bool_and(source = 'client') as is_own from pg_settings \
        where name in ('application_name', 'client_encoding')) \
    select current_setting('transaction_read_only'), is_own, pg_backend_pid(), extract(epoch from now()), \
        pg_is_in_recovery(), \
        (select count(set_config(name, value, false)) from pg_settings \
            join (values ('tcp_keepalives_idle', '10'), \
            ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '3'), ('tcp_user_timeout', '25000')) \
            as wanted (name, value) using (name) where is_own) \
    from session";

#[cfg(unix)]
type Socket = Either<TcpStream, tokio::net::UnixStream>;
#[cfg(not(unix))]
type Socket = Either<TcpStream, TcpStream>;

/// The session that has the latest unanswered request, as a condition on `pg_stat_activity`.
#[derive(Clone, Default)]
struct Unanswered(Arc<Mutex<Option<String>>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The witness's settings, and what earlier connections have learned.
pub(super) struct Postgres {
    url: Arc<Url>,
    primary: Mutex<Primary>,
    unanswered: Unanswered,
    /// Whether a full pooler has been logged since the last successful connection.
    has_warned_of_pooler: AtomicBool,
}

/// Where the primary was last found, which is where the next attempt starts.
#[derive(Clone, Copy, Default)]
struct Primary {
    /// Index into the URL's hosts.
    position: usize,
    addr: Option<SocketAddr>,
}

impl Connector for Postgres {
    type Connection = Row;

    async fn connect(&self, reason: Reason) -> Result<Row, Error> {
        // A session that is being replaced still works, so leave it alone even if it has an unanswered
        // request.
        let earlier = match reason {
            Reason::Call => lock(&self.unanswered.0).clone(),
            Reason::Replacement => None,
        };

        // Try every host once, starting with the last known primary.
        let primary = *lock(&self.primary);
        let hosts = self.url.hosts.iter().enumerate().cycle();
        let mut errors = Vec::new();
        for (position, host) in hosts.skip(primary.position).take(self.url.hosts.len()) {
            let mut addrs = match resolve(host).await {
                Ok(addrs) => addrs,
                Err(error) => {
                    errors.push(format!("{host}: {error}"));
                    continue;
                }
            };
            addrs.sort_by_key(|&addr| addr != primary.addr);

            for addr in addrs {
                match self.connect_within_limits(host, addr, earlier.as_deref()).await {
                    Ok(session) => {
                        *lock(&self.primary) = Primary { position, addr };
                        self.has_warned_of_pooler.store(false, Relaxed);
                        let url = Arc::clone(&self.url);
                        return Ok(Row { session, url });
                    }
                    Err(error) => errors.push(format!("{host}: {error}")),
                }
            }
        }

        errors.dedup();
        Err(Error::new(errors.join("; ")))
    }
}

/// Returns a host's addresses. `None` stands for its Unix socket.
async fn resolve(host: &Host) -> io::Result<Vec<Option<SocketAddr>>> {
    Ok(match host.addr {
        Some(ip) => vec![Some(SocketAddr::new(ip, host.port))],
        None if host.is_socket() => vec![None],
        None => lookup_host((&*host.name, host.port)).await?.map(Some).collect(),
    })
}

impl Postgres {
    pub(super) fn new(url: Url) -> Self {
        Self {
            url: Arc::new(url),
            primary: Mutex::default(),
            unanswered: Unanswered::default(),
            has_warned_of_pooler: AtomicBool::new(false),
        }
    }

    /// Opens a session at one address, giving up after [`MAX_SILENCE`] or the URL's `connect_timeout`.
    async fn connect_within_limits(
        &self,
        host: &Host,
        addr: Option<SocketAddr>,
        earlier: Option<&str>,
    ) -> Result<Session, Error> {
        // Reload the password and the certificates for each attempt, so that they can be rotated.
        let url = Arc::clone(&self.url);
        let for_host = host.clone();
        let read_files = move || -> Result<_, Error> {
            let password = passfile::password(&url, &for_host)?;
            let tls = tls::connector(&url, &for_host)?;
            Ok((password, tls))
        };
        let (password, tls) = spawn_blocking(read_files).await.map_err(Error::new)??;

        let attempt = Attempt {
            postgres: self,
            host,
            addr,
            earlier,
            password,
            tls,
            progress: Arc::default(),
            has_logged_in: AtomicBool::new(false),
        };

        let limit = self.url.connect_timeout;
        let failure = tokio::select! {
            session = attempt.run() => return session,
            () = attempt.silence() => format!("no answer for {MAX_SILENCE:?}"),
            () = sleep(limit.unwrap_or_default()), if limit.is_some() => {
                "failed to connect within connect_timeout".to_owned()
            }
        };

        // A pooler accepts the login itself, and then queues the first query until it has a free connection.
        if !attempt.has_logged_in.load(Relaxed) {
            return Err(Error::new(failure));
        }
        let error = Error::new(format_args!(
            "{failure}, although the login succeeded. A connection pooler has probably run out of \
             connections: give the witness a direct connection, or its own role"
        ));

        // No call fails while an old connection still works, so this may be the only warning before an outage.
        let has_warned = self.has_warned_of_pooler.swap(true, Relaxed);
        if !has_warned {
            tracing::warn!(target: "quorate::cluster", %error, "new witness connection is not responding");
        }
        Err(error)
    }
}

/// An attempt to open a session at one address.
struct Attempt<'a> {
    postgres: &'a Postgres,
    host: &'a Host,
    addr: Option<SocketAddr>,
    /// The earlier session that lost its connection, as a condition on `pg_stat_activity`.
    earlier: Option<&'a str>,
    password: Option<String>,
    /// `None` if the connection is never encrypted.
    tls: Option<MakeRustlsConnect>,
    /// Notified whenever the server sends something.
    progress: Arc<Notify>,
    has_logged_in: AtomicBool,
}

impl Attempt<'_> {
    /// Completes once the server has sent nothing for [`MAX_SILENCE`].
    async fn silence(&self) {
        loop {
            let progress = timeout(MAX_SILENCE, self.progress.notified()).await;
            if progress.is_err() {
                return;
            }
        }
    }

    async fn run(&self) -> Result<Session, Error> {
        // As in `psql`, `allow` and `prefer` fall back to the other mode if the server refuses the first.
        let (first, second) = match self.postgres.url.ssl_mode {
            _ if self.addr.is_none() => (Encryption::Disable, None),
            SslMode::Disable => (Encryption::Disable, None),
            SslMode::Allow => (Encryption::Disable, Some(Encryption::Prefer)),
            SslMode::Prefer => (Encryption::Prefer, Some(Encryption::Disable)),
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => (Encryption::Require, None),
        };

        let mut session = match self.log_in(first).await? {
            Ok(session) => session,
            Err(error) => {
                let refused = SqlState::INVALID_AUTHORIZATION_SPECIFICATION;
                let may_fall_back = error.code().is_none_or(|code| *code == refused);
                match second {
                    Some(second) if may_fall_back => {
                        let fallback = self.log_in(second).await?;
                        fallback.map_err(|other| describe_both(error, other))?
                    }
                    _ => return Err(describe(error)),
                }
            }
        };

        self.has_logged_in.store(true, Relaxed);
        session.prepare(self.earlier).await?;
        Ok(session)
    }

    /// Connects and logs in. The outer error comes from opening the socket, and the inner one from the login.
    async fn log_in(&self, encryption: Encryption) -> Result<Result<Session, tokio_postgres::Error>, Error> {
        let progress = Arc::clone(&self.progress);
        let stream = self.open_socket().await.map_err(Error::new)?;
        progress.notify_one();
        let stream = InspectReader::new(stream, move |_| progress.notify_one());

        let stream = if cleartext::is_allowed(self.postgres.url.ssl_mode, self.addr) {
            Guard::disabled(stream)
        } else {
            Guard::new(stream, encryption)
        };

        let Some(mut tls) = self.tls.clone() else {
            return Ok(self.start_session(stream, NoTls, encryption).await);
        };
        let Ok(tls) = MakeTlsConnect::<Socket>::make_tls_connect(&mut tls, &self.host.name);
        Ok(self.start_session(stream, tls, encryption).await)
    }

    async fn start_session<S, T>(
        &self,
        stream: S,
        tls: T,
        encryption: Encryption,
    ) -> Result<Session, tokio_postgres::Error>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: TlsConnect<S, Stream: Send + 'static>,
    {
        let mut config = self.postgres.url.login.clone();
        config.ssl_mode(encryption);
        if let Some(password) = &self.password {
            config.password(password);
        }

        let (client, mut connection) = config.connect_raw(stream, tls).await?;

        // Drive the connection, and watch for the warning that a wait for a standby was cancelled.
        let has_cancelled_wait = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_cancelled_wait);
        let exchange = async move {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                // Match on the routine, because the warning's text depends on the server's language.
                if matches!(message, AsyncMessage::Notice(notice) if notice.routine() == Some("SyncRepWaitForLSN"))
                {
                    flag.store(true, Relaxed);
                }
            }
        };

        // After the session is dropped, the connection gets one more turn to say goodbye.
        let (open, dropped) = oneshot::channel();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = exchange => {}
                _ = dropped => {}
            }
        });

        Ok(Session {
            client,
            server: self.addr.map(|addr| addr.ip()),
            identity: None,
            unanswered: self.postgres.unanswered.clone(),
            has_cancelled_wait,
            is_read_only: AtomicBool::new(false),
            _open: open,
        })
    }

    async fn open_socket(&self) -> io::Result<Socket> {
        let Some(addr) = self.addr else {
            #[cfg(unix)]
            return Ok(Either::Right(
                tokio::net::UnixStream::connect(format!("{}/.s.PGSQL.{}", self.host.name, self.host.port))
                    .await?,
            ));
            #[cfg(not(unix))]
            return Err(io::ErrorKind::Unsupported.into());
        };

        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;

        let socket = SockRef::from(&stream);
        let url = &self.postgres.url;
        if let Some(keepalive) = &url.keepalive {
            socket.set_tcp_keepalive(keepalive)?;
        }
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(url.tcp_user_timeout)?;

        Ok(Either::Left(stream))
    }
}

/// Describes the errors from a login and from its fallback.
fn describe_both(first: tokio_postgres::Error, second: tokio_postgres::Error) -> Error {
    let first = describe(first);
    let second = describe(second);
    if first == second {
        return first;
    }
    Error::new(format_args!("{first}; then {second}"))
}

/// A session with a primary. Dropping it closes the connection.
pub(super) struct Session {
    client: Client,
    server: Option<IpAddr>,
    /// The condition that finds this session in `pg_stat_activity`, or `None` behind a pooler.
    identity: Option<String>,
    unanswered: Unanswered,
    has_cancelled_wait: Arc<AtomicBool>,
    is_read_only: AtomicBool,
    _open: oneshot::Sender<()>,
}

impl Session {
    /// Checks that the server is a primary, and asks it to terminate the earlier session that lost its
    /// connection.
    async fn prepare(&mut self, earlier: Option<&str>) -> Result<(), Error> {
        let end_earlier = async {
            // Only terminate an idle session. A busy one either times out, or is waiting for a standby, in
            // which case the next commit would wait too.
            if let Some(earlier) = earlier {
                let end = format!(
                    "select pg_terminate_backend(pid) from pg_stat_activity \
                     where {earlier} and state = 'idle'"
                );
                // The user may lack the privilege, in which case the server's keepalives end the session.
                let _ = self.send(&end).await;
            }
        };

        // Pipeline the two requests.
        let ((), messages) = tokio::join!(end_earlier, self.send(PREPARE));
        let row = messages
            .map_err(describe)?
            .into_iter()
            .find_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(row),
                _ => None,
            });
        let column = |index: usize| row.as_ref().and_then(|row| row.try_get(index).ok()?);

        if column(4) != Some("f") {
            return Err(Error::new(
                "the server is a read-only standby: point the URL at the primary",
            ));
        }
        if column(0) != Some("off") {
            return Err(Error::new(
                "the server is a primary, but is set to read-only (default_transaction_read_only), \
                 as managed databases are when their disk is full: allow writes again",
            ));
        }

        if column(1) == Some("t")
            && let Some(pid) = column(2)
            && let Some(now) = column(3)
        {
            // A later session can reuse the process id, so match on the start time too.
            let pid = escape_literal(pid);
            let now = escape_literal(now);
            self.identity = Some(format!("pid = {pid} and backend_start <= to_timestamp({now})"));
        }
        Ok(())
    }

    /// Sends statements as one transaction in which names resolve to the system catalog. All SQL has to go
    /// through here.
    ///
    /// Otherwise another role could plant a function or an operator in a schema on the `search_path`, and it
    /// would run with this user's rights. The setting is local to the transaction, because a pooler may
    /// refuse startup options, and shares its sessions with other clients. `pg_temp` would be searched first
    /// if it were not listed.
    async fn send(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        let pinned = format!("set local search_path = pg_catalog, pg_temp; {sql}");
        self.client.simple_query(&pinned).await
    }

    /// Sends statements, and remembers the session until they are answered so that its successor can
    /// terminate it.
    pub(super) async fn query(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        lock(&self.unanswered.0).clone_from(&self.identity);
        let result = self.send(sql).await;

        // An error without a code comes from the connection, so the server has not answered.
        let error = result.as_ref().err();
        let is_answered = error.is_none_or(|error| error.code().is_some());
        if is_answered {
            let mut unanswered = lock(&self.unanswered.0);
            if *unanswered == self.identity {
                *unanswered = None;
            }
        }

        // After a switchover, another host is the primary.
        let code = error.and_then(tokio_postgres::Error::code);
        let is_read_only = code == Some(&SqlState::READ_ONLY_SQL_TRANSACTION);
        self.is_read_only.store(is_read_only, Relaxed);

        result
    }

    /// Returns whether a commit's wait for a synchronous standby was cancelled since the last call.
    pub(super) fn take_cancelled_wait(&self) -> bool {
        self.has_cancelled_wait.swap(false, Relaxed)
    }

    pub(super) const fn server(&self) -> Option<IpAddr> {
        self.server
    }

    pub(super) fn is_usable(&self) -> bool {
        !self.client.is_closed() && !self.is_read_only.load(Relaxed)
    }
}
