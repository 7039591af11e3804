//! Postgres advisory locks. A lock belongs to a session, so each client has its own connection.

use super::servers::Status;
use crate::entities::KEYS;
use crate::protocol::{Load, Slice};
use crate::runtime::Runtime;
use anyhow::{Context as _, ensure};
use core::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use tokio_postgres::{Client, Config, NoTls, Statement};

/// The UID of `nobody`. Postgres refuses to run as root.
const NOBODY: u32 = 65_534;

/// Creates the database in `folder`, and makes `server` use it.
pub(super) fn configure(server: &mut Command, folder: &Path, port: u16) -> anyhow::Result<()> {
    let mut initdb = Command::new(Path::new(server.get_program()).with_file_name("initdb"));

    // Postgres refuses to run as root.
    if rustix::process::geteuid().is_root() {
        for folder in folder.ancestors().take(2) {
            std::os::unix::fs::chown(folder, Some(NOBODY), Some(NOBODY))?;
        }
        initdb.uid(NOBODY).gid(NOBODY);
        server.uid(NOBODY).gid(NOBODY);
    }

    initdb.args(["--pgdata=data", "--username=bench", "--auth=trust", "--no-sync"]);
    let output = initdb
        .current_dir(folder)
        .output()
        .context("failed to run initdb")?;
    ensure!(
        output.status.success(),
        "initdb: {}",
        String::from_utf8_lossy(&output.stderr)
    );

    server.args(["-D", "data", "-h", "127.0.0.1", "-k", "", "-p", &port.to_string()]);
    // One slice's sessions can overlap with the next one's.
    server.arg("--max_connections=300");
    // A killed server would otherwise leave files in /dev/shm.
    server.arg("--dynamic_shared_memory_type=mmap");
    Ok(())
}

async fn connect(addr: SocketAddr) -> anyhow::Result<Client> {
    let mut config = Config::new();
    config
        .hostaddr(addr.ip())
        .port(addr.port())
        .user("bench")
        .dbname("postgres");
    let (client, connection) = config.connect(NoTls).await?;
    // Connection errors are reported through the client.
    tokio::spawn(connection);
    Ok(client)
}

pub(super) async fn status(addr: SocketAddr) -> anyhow::Result<Status> {
    let row = connect(addr).await?.query_one("SHOW server_version", &[]).await?;
    let version: &str = row.try_get(0)?;
    Ok(Status {
        version: version.split(' ').next().unwrap_or(version).into(),
        leads: true,
    })
}

/// Creates the counters table, and returns connections on which the given statement is prepared.
pub(crate) async fn counter_clients(
    addr: SocketAddr,
    count: usize,
    statement: &str,
) -> anyhow::Result<Vec<(Statement, Client)>> {
    let rows = format!(
        "CREATE TABLE IF NOT EXISTS counters (key int PRIMARY KEY, version bigint, value bigint);
         INSERT INTO counters SELECT generate_series(1, {KEYS}), 0, 0 ON CONFLICT DO NOTHING"
    );
    connect(addr).await?.batch_execute(&rows).await?;
    let mut clients = Vec::new();
    for _ in 0..count {
        let client = connect(addr).await?;
        clients.push((client.prepare(statement).await?, client));
    }
    Ok(clients)
}

/// Measures one `update .. returning` per request, using a connection for each request in flight.
pub(crate) async fn updates(
    runtime: Runtime,
    addr: SocketAddr,
    keys: u32,
    load: Load,
) -> anyhow::Result<Slice> {
    let update = "UPDATE counters SET value = value + 1 WHERE key = $1 RETURNING value";
    let clients = counter_clients(addr, load.in_flight, update)
        .await?
        .into_iter()
        .map(|client| (client, keys.cast_signed()))
        .collect();

    crate::load::repeat(runtime, load, clients, |((update, client), keys)| {
        Box::pin(async {
            client
                .query_one(update, &[&fastrand::i32(1..=*keys)])
                .await
                .is_ok()
        })
    })
    .await
}

pub(crate) struct Lock {
    client: Client,
    key: i64,
    acquire: Statement,
    release: Statement,
}

impl Lock {
    pub(crate) async fn connect(addr: SocketAddr, key: &str) -> anyhow::Result<Self> {
        let client = connect(addr).await?;
        let hash = client
            .query_one("SELECT hashtextextended($1, 0)", &[&key])
            .await?;
        Ok(Self {
            key: hash.try_get(0)?,
            acquire: client.prepare("SELECT pg_advisory_lock($1)").await?,
            release: client.prepare("SELECT pg_advisory_unlock($1)").await?,
            client,
        })
    }

    pub(crate) async fn acquire(&self) -> anyhow::Result<()> {
        self.client.execute(&self.acquire, &[&self.key]).await?;
        Ok(())
    }

    pub(crate) async fn release(&self) -> anyhow::Result<()> {
        let was_held: bool = self
            .client
            .query_one(&self.release, &[&self.key])
            .await?
            .try_get(0)?;
        ensure!(was_held, "the lock was lost before its release");
        Ok(())
    }
}
