//! Runs one replica, with the settings from the environment. For a first try without a database, start two replicas with
//! the ports 5001 and 5002. They make up 40 tenants:
//!
//! ```sh
//! export QUORATE_INSECURE=true QUORATE_WITNESS=file:/tmp/tenants QUORATE_MAX_TTL=5s
//! QUORATE_BIND=127.0.0.1:5001 cargo run -p tenants
//! ```
//!
//! With the feature `postgres`, one database is the witness and has the tenants. Either replica may crash:
//!
//! ```sh
//! export QUORATE_INSECURE=true QUORATE_WITNESS='postgres://app@localhost/app?row=tenants'
//! psql "$QUORATE_WITNESS" -c "create table tenants (name text primary key); insert into tenants values ('acme'), ('globex')"
//! QUORATE_BIND=127.0.0.1:5001 cargo run -p tenants --features postgres
//! ```

use quorate::messages::HandlerError;
use std::time::UNIX_EPOCH;
use tenants::Event;

#[cfg(not(feature = "postgres"))]
async fn read_tenants() -> Result<Vec<String>, HandlerError> {
    Ok((1..=40).map(|number| format!("tenant-{number:02}")).collect())
}

/// Reads the table on a new connection without TLS. A real service uses its pool of connections.
#[cfg(feature = "postgres")]
async fn read_tenants() -> Result<Vec<String>, HandlerError> {
    let url = std::env::var("QUORATE_WITNESS")?;
    let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await?;
    let rows = async move { client.query("select name from tenants", &[]).await };
    let (rows, ()) = tokio::try_join!(rows, connection)?;
    Ok(rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?)
}

#[tokio::main]
async fn main() -> Result<(), HandlerError> {
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(not(unix))]
    let mut terminate = tokio::signal::windows::ctrl_c()?;
    let cluster = quorate::start(quorate::Config::from_env()?).await?;
    let report = |event| {
        if !matches!(event, Event::Work { .. }) {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            println!("{:.6} {event:?}", now.as_secs_f64());
        }
    };
    tenants::run(cluster, read_tenants, terminate.recv(), report).await
}
