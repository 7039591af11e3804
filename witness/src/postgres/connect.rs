//! Finds the primary among the hosts of a URL, and opens a session there.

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
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_postgres::config::SslMode as Encryption;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Client, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::either::Either;
use tokio_util::io::InspectReader;

/// Silence after which the next address is tried. It limits each step of a handshake and not their sum, so a server
/// that needs 5 s for each answer is reached.
const MAX_SILENCE: Duration = Duration::from_secs(6);

/// Returns whether the server is read-only, whether the session is our own, its process, the time, and whether
/// the server is a standby.
///
/// In a session of our own, the server also ends the connection when the client has not answered for 25 s. A session
/// that belongs to a pooler must keep its settings. It shows in two settings that this client sends when it logs in, and
/// that a pooler sets later.
const PREPARE: &str = "with session as (select bool_and(source = 'client') as is_own from pg_settings \
        where name in ('application_name', 'client_encoding')) \
    select current_setting('transaction_read_only'), is_own, pg_backend_pid(), extract(epoch from now()), \
        pg_is_in_recovery(), \
        (select count(set_config(name, value, false)) from pg_settings join (values ('tcp_keepalives_idle', '10'), \
            ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '3'), ('tcp_user_timeout', '25000')) \
            as wanted (name, value) using (name) where is_own) \
    from session";

#[cfg(unix)]
type Socket = Either<TcpStream, tokio::net::UnixStream>;
#[cfg(not(unix))]
type Socket = Either<TcpStream, TcpStream>;

/// The session with the last request that has no answer, as a condition on `pg_stat_activity`.
#[derive(Clone, Default)]
struct Unanswered(Arc<Mutex<Option<String>>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The settings of the witness, and what its earlier connections have found.
pub(super) struct Postgres {
    url: Arc<Url>,
    /// The position of the host that was the primary last, and its address.
    primary: Mutex<(usize, Option<SocketAddr>)>,
    unanswered: Unanswered,
}

impl Connector for Postgres {
    type Connection = Row;

    async fn connect(&self, reason: Reason) -> Result<Row, Error> {
        // The session that is replaced works, although it may have a request without an answer.
        let earlier = match reason {
            Reason::Call => lock(&self.unanswered.0).clone(),
            Reason::Replacement => None,
        };
        let (first, last_addr) = *lock(&self.primary);
        let hosts = self.url.hosts.iter().enumerate().cycle();
        let mut errors = Vec::new();
        for (position, host) in hosts.skip(first).take(self.url.hosts.len()) {
            let mut addrs = resolve(host).await.unwrap_or_else(|error| {
                errors.push(format!("{host}: {error}"));
                Vec::new()
            });
            addrs.sort_by_key(|&addr| addr != last_addr);
            for addr in addrs {
                match self.connect_within_limits(host, addr, earlier.as_deref()).await {
                    Ok(session) => {
                        *lock(&self.primary) = (position, addr);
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

/// Returns the addresses of a host. `None` stands for its Unix socket.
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
        }
    }

    async fn connect_within_limits(
        &self,
        host: &Host,
        addr: Option<SocketAddr>,
        earlier: Option<&str>,
    ) -> Result<Session, Error> {
        // Both are read again for each attempt, so that they can be rotated.
        let (url, for_host) = (Arc::clone(&self.url), host.clone());
        let read_files = move || {
            Ok((
                passfile::password(&url, &for_host)?,
                tls::connector(&url, &for_host)?,
            ))
        };
        let files: Result<_, Error> = spawn_blocking(read_files).await.map_err(Error::new)?;
        let (password, tls) = files?;
        let attempt = Attempt {
            postgres: self,
            host,
            addr,
            earlier,
            password,
            tls,
            progress: Arc::default(),
        };
        let silence = async { while timeout(MAX_SILENCE, attempt.progress.notified()).await.is_ok() {} };
        let limit = self.url.connect_timeout;
        tokio::select! {
            session = attempt.run() => session,
            () = silence => Err(Error::new(format_args!("no answer for {MAX_SILENCE:?}"))),
            () = sleep(limit.unwrap_or_default()), if limit.is_some() => {
                Err(Error::new("no connection within connect_timeout"))
            }
        }
    }
}

/// An attempt to open a session at one address.
struct Attempt<'a> {
    postgres: &'a Postgres,
    host: &'a Host,
    addr: Option<SocketAddr>,
    /// The session that the network has cut, as a condition on `pg_stat_activity`.
    earlier: Option<&'a str>,
    password: Option<String>,
    tls: MakeRustlsConnect,
    /// Notified whenever the server sends something.
    progress: Arc<Notify>,
}

impl Attempt<'_> {
    async fn run(&self) -> Result<Session, Error> {
        // Like `psql`, `allow` and `prefer` try the other way if the server refuses the first.
        let (first, second) = match self.postgres.url.ssl_mode {
            _ if self.addr.is_none() => (Encryption::Disable, None),
            SslMode::Disable => (Encryption::Disable, None),
            SslMode::Allow => (Encryption::Disable, Some(Encryption::Prefer)),
            SslMode::Prefer => (Encryption::Prefer, Some(Encryption::Disable)),
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => (Encryption::Require, None),
        };
        let refused = SqlState::INVALID_AUTHORIZATION_SPECIFICATION;
        let mut session = match (self.log_in(first).await?, second) {
            (Err(error), Some(second)) if error.code().is_none_or(|code| *code == refused) => {
                let both = |other| match (describe(error), describe(other)) {
                    (error, other) if error == other => error,
                    (error, other) => Error::new(format_args!("{error}; then {other}")),
                };
                self.log_in(second).await?.map_err(both)?
            }
            (session, _) => session.map_err(describe)?,
        };
        session.prepare(self.earlier).await?;
        Ok(session)
    }

    /// The outer error is that of the socket.
    async fn log_in(&self, encryption: Encryption) -> Result<Result<Session, tokio_postgres::Error>, Error> {
        let progress = Arc::clone(&self.progress);
        let stream = self.open_socket().await.map_err(Error::new)?;
        progress.notify_one();
        let stream = InspectReader::new(stream, move |_| progress.notify_one());
        let mut config = self.postgres.url.login.clone();
        config.ssl_mode(encryption);
        if let Some(password) = &self.password {
            config.password(password);
        }
        let Ok(tls) = MakeTlsConnect::<Socket>::make_tls_connect(&mut self.tls.clone(), &self.host.name);
        let (client, mut connection) = match config.connect_raw(stream, tls).await {
            Ok(connected) => connected,
            Err(error) => return Ok(Err(error)),
        };
        let has_cancelled_wait = Arc::new(AtomicBool::new(false));
        let (flag, (open, dropped)) = (Arc::clone(&has_cancelled_wait), oneshot::channel());
        let exchange = async move {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                // The text of the warning depends on the language of the server.
                if matches!(message, AsyncMessage::Notice(notice) if notice.routine() == Some("SyncRepWaitForLSN"))
                {
                    flag.store(true, Relaxed);
                }
            }
        };
        // The connection has one more turn after the session is dropped, in which it says goodbye.
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = exchange => {}
                _ = dropped => {}
            }
        });
        Ok(Ok(Session {
            client,
            server: self.addr.map(|addr| addr.ip()),
            identity: None,
            unanswered: self.postgres.unanswered.clone(),
            has_cancelled_wait,
            is_read_only: AtomicBool::new(false),
            _open: open,
        }))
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
        let (socket, url) = (SockRef::from(&stream), &self.postgres.url);
        if let Some(keepalive) = &url.keepalive {
            socket.set_tcp_keepalive(keepalive)?;
        }
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(url.tcp_user_timeout)?;
        Ok(Either::Left(stream))
    }
}

/// A session at a primary. Its connection is closed when it is dropped.
pub(super) struct Session {
    client: Client,
    server: Option<IpAddr>,
    /// The condition that finds this session in `pg_stat_activity`; `None` behind a pooler.
    identity: Option<String>,
    unanswered: Unanswered,
    has_cancelled_wait: Arc<AtomicBool>,
    is_read_only: AtomicBool,
    _open: oneshot::Sender<()>,
}

impl Session {
    /// Checks that the server is a primary, and asks it to end the earlier session that the network has cut.
    async fn prepare(&mut self, earlier: Option<&str>) -> Result<(), Error> {
        let end_earlier = async {
            // A session that is not idle ends by its limits, or waits for a standby. The next commit would wait too.
            if let Some(earlier) = earlier {
                let end = format!(
                    "select pg_terminate_backend(pid) from pg_stat_activity where {earlier} and state = 'idle'"
                );
                // The user may lack the right. The keepalives of the server then end the session.
                let _ = self.send(&end).await;
            }
        };
        // Both requests are sent at once.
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
                "the server is a read-only standby: name the primary in the URL",
            ));
        }
        if column(0) != Some("off") {
            return Err(Error::new(
                "the server is a primary, but is set to read-only (default_transaction_read_only), as managed databases \
                 are when their disk is full: allow writes again",
            ));
        }
        if let (Some("t"), Some(pid), Some(now)) = (column(1), column(2), column(3)) {
            // A later session can have the same process id.
            let (pid, now) = (escape_literal(pid), escape_literal(now));
            self.identity = Some(format!("pid = {pid} and backend_start <= to_timestamp({now})"));
        }
        Ok(())
    }

    /// Sends statements as one transaction in which names resolve to the system catalog. All SQL has to go through here.
    ///
    /// Otherwise another role could plant a function or an operator in a schema on the `search_path`, and it would run
    /// with this user's rights. The setting is local to the transaction, because a pooler may refuse startup options,
    /// and shares its sessions with other clients. `pg_temp` would be searched first if it were not listed.
    async fn send(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        let pinned = format!("set local search_path = pg_catalog, pg_temp; {sql}");
        self.client.simple_query(&pinned).await
    }

    pub(super) async fn query(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        lock(&self.unanswered.0).clone_from(&self.identity);
        let result = self.send(sql).await;
        let code = result.as_ref().err().map(tokio_postgres::Error::code);
        // An error without a code is one of the connection.
        if code != Some(None) {
            lock(&self.unanswered.0).take_if(|session| Some(&*session) == self.identity.as_ref());
        }
        // After a switchover, another host is the primary.
        self.is_read_only
            .store(code == Some(Some(&SqlState::READ_ONLY_SQL_TRANSACTION)), Relaxed);
        result
    }

    /// Returns whether a commit has stopped to wait for a synchronous standby since the last call.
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
