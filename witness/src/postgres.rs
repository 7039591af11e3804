//! A witness in a row of a Postgres table.

use crate::clients::{require_tokio, with_causes};
use crate::{Error, Witness};
use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell};
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

/// Age up to which a connection is used for further calls. It is closed at twice this age, because most replicas read
/// only at their start, and a database allows few connections.
const REUSE: Duration = Duration::from_secs(10);

const CREATE: &str =
    "create table if not exists quorate_witness (name text primary key, record text not null)";
const SELECT: &str = "select record from quorate_witness where name = $1";
const INSERT: &str = "insert into quorate_witness (name, record) values ($1, $2) on conflict do nothing";
const UPDATE: &str = "update quorate_witness set record = $2 where name = $1 and record = $3";
/// Returns a row for a successful write, and makes its commit wait for the disk and for synchronous standbys. The
/// setting is part of the statement, because a connection pooler does not keep the settings of a session.
const DURABLY: &str = "returning case when current_setting('synchronous_commit') in ('off', 'local') \
    then set_config('synchronous_commit', 'on', true) end";

/// A witness in a row of the Postgres table `quorate_witness`. It needs tokio.
///
/// The first write creates the table. Each write waits for the disk, also with `synchronous_commit = off`. A failover
/// to an asynchronous standby, a restore, or `fsync = off` can undo a write. Locks may then have two holders.
pub struct Postgres {
    config: Config,
    /// The file with the trusted certificates; `None` for those of the system.
    root_certificates: Option<String>,
    row: String,
    tls: OnceCell<MakeRustlsConnect>,
    idle: Mutex<Option<Connection>>,
}

/// A connection, which is closed when it is dropped.
struct Connection {
    client: Client,
    opened_at: Instant,
    task: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Postgres {
    /// Creates the witness for the row with this name in `postgres://USER:PASSWORD@HOST/DATABASE`.
    ///
    /// TLS is used if the server offers it, always with `sslmode=require`, and never with `sslmode=disable`. Unlike in
    /// `psql`, the certificate and the host name are always verified: with the certificates in `sslrootcert=PATH`, or
    /// else with those of the system. The other parameters are those of [`tokio_postgres::Config`].
    ///
    /// # Errors
    /// The URL is not valid, or the caller does not run on tokio.
    pub fn new(url: &str, row: &str) -> Result<Self, Error> {
        let (config, root_certificates) = parse(url).ok_or_else(|| {
            Error::new(
                "postgres://USER:PASSWORD@HOST/DATABASE, with percent-encoding, and only known parameters",
            )
        })?;
        require_tokio()?;
        Ok(Self {
            config,
            root_certificates,
            row: row.to_owned(),
            tls: OnceCell::new(),
            idle: Mutex::new(None),
        })
    }

    async fn connect(&self) -> Result<Connection, Error> {
        let path = self.root_certificates.clone();
        let load = || async { spawn_blocking(|| load_tls(path)).await.map_err(Error::new)? };
        let tls = self.tls.get_or_try_init(load).await?;
        let connected = self.config.connect(tls.clone()).await;
        let (client, connection) = connected.map_err(|error| with_causes(&error))?;
        Ok(Connection {
            client,
            opened_at: Instant::now(),
            task: tokio::spawn(timeout(2 * REUSE, connection)).abort_handle(),
        })
    }

    /// Runs statements on one connection.
    ///
    /// # Cancel safety
    /// If the future is dropped or fails, the connection is closed. So a connection that hangs delays no later call.
    async fn with_client<T>(
        &self,
        run: impl AsyncFnOnce(&Client) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T, Error> {
        let idle = self.idle.lock().await.take();
        let connection =
            match idle.filter(|idle| idle.opened_at.elapsed() < REUSE && !idle.client.is_closed()) {
                Some(connection) => connection,
                None => self.connect().await?,
            };
        let result = run(&connection.client)
            .await
            .map_err(|error| with_causes(&error))?;
        *self.idle.lock().await = Some(connection);
        Ok(result)
    }

    async fn select(&self, client: &Client) -> Result<Option<String>, tokio_postgres::Error> {
        match query(client, SELECT, &[&self.row]).await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(None),
            rows => rows?.first().map(|row| row.try_get(0)).transpose(),
        }
    }

    async fn write(
        &self,
        client: &Client,
        old: Option<&str>,
        new: &str,
    ) -> Result<bool, tokio_postgres::Error> {
        let (statement, values) = match old {
            Some(old) => (format!("{UPDATE} {DURABLY}"), vec![&self.row, new, old]),
            None => (format!("{INSERT} {DURABLY}"), vec![&self.row, new]),
        };
        let mut result = query(client, &statement, &values).await;
        if old.is_none() && has_code(&result, &SqlState::UNDEFINED_TABLE) {
            // If several replicas create the table at once, some get an error although the table then exists.
            let created = client.batch_execute(CREATE).await;
            result = query(client, &statement, &values).await;
            if has_code(&result, &SqlState::UNDEFINED_TABLE) {
                created?;
            }
        }
        // With a stricter isolation level than the default, the loser of a race gets an error.
        let has_lost = has_code(&result, &SqlState::T_R_SERIALIZATION_FAILURE);
        if has_lost || (old.is_some() && has_code(&result, &SqlState::UNDEFINED_TABLE)) {
            return Ok(false);
        }
        Ok(!result?.is_empty())
    }
}

impl Witness for Postgres {
    async fn read(&self) -> Result<Option<String>, Error> {
        self.with_client(async |client| self.select(client).await).await
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        self.with_client(async |client| self.write(client, old, new).await)
            .await
    }
}

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Postgres")
            .field("row", &self.row)
            .finish_non_exhaustive()
    }
}

/// Runs a statement as a transaction of its own, and returns its rows after the commit. It is not prepared, so it also
/// works through a connection pooler.
async fn query(client: &Client, statement: &str, values: &[&str]) -> Result<Vec<Row>, tokio_postgres::Error> {
    let mut typed: Vec<(&(dyn ToSql + Sync), Type)> = Vec::new();
    for value in values {
        typed.push((value, Type::TEXT));
    }
    client.query_typed(statement, &typed).await
}

fn has_code<T>(result: &Result<T, tokio_postgres::Error>, code: &SqlState) -> bool {
    result.as_ref().is_err_and(|error| error.code() == Some(code))
}

/// Returns the settings in a URL, and its `sslrootcert`. The client does not know the parameters for certificates.
fn parse(url: &str) -> Option<(Config, Option<String>)> {
    let (place, query) = url.split_once('?').unwrap_or((url, ""));
    let (mut root_certificates, mut others) = (None, Vec::new());
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=')? {
            ("sslrootcert", "system") => {}
            ("sslrootcert", path) => {
                root_certificates = Some(percent_decode_str(path).decode_utf8().ok()?.into())
            }
            ("sslmode", "verify-ca" | "verify-full") => others.push("sslmode=require"),
            _ => others.push(parameter),
        }
    }
    let config: Config = format!("{place}?{}", others.join("&")).parse().ok()?;
    let has_host = !config.get_hosts().is_empty() || !config.get_hostaddrs().is_empty();
    has_host.then_some((config, root_certificates))
}

/// Reads the trusted certificates, which blocks.
fn load_tls(path: Option<String>) -> Result<MakeRustlsConnect, Error> {
    let certificates = match path {
        Some(path) => CertificateDer::pem_file_iter(&path)
            .and_then(Iterator::collect)
            .map_err(|error| Error::new(format_args!("sslrootcert {path}: {error}")))?,
        // A system without certificates can still connect without TLS.
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange, but quorate already depends on it"
    )]
    let provider = rustls::crypto::ring::default_provider();
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .map_err(Error::new)?;
    Ok(MakeRustlsConnect::new(
        config.with_root_certificates(roots).with_no_client_auth(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_postgres::config::SslMode;

    #[test]
    fn parameters_of_psql_are_understood() {
        let (config, roots) =
            parse("postgres://me:p%40ss@db/shop?sslmode=verify-full&sslrootcert=/a%20b").unwrap();
        assert_eq!(
            (config.get_ssl_mode(), roots.as_deref()),
            (SslMode::Require, Some("/a b"))
        );
        assert_eq!(config.get_password(), Some(&b"p@ss"[..]));
        assert_eq!(parse("postgres://db/shop").unwrap().0.get_dbname(), Some("shop"));
    }

    #[test]
    fn error_does_not_repeat_url() {
        for url in [
            "postgres://me:secret@db/shop?secret=1",
            "postgres://me:secret@db:secret",
            "postgres://",
        ] {
            let error = Postgres::new(url, "orders").unwrap_err().to_string();
            assert!(
                error.starts_with("postgres://USER") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
