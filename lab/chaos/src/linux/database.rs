//! A SQLite counter for each lock, protected by the fencing recipe in `docs/guide/fencing.md`.
//!
//! Writers connect through a socket. If they opened the file directly, one that was paused in a transaction
//! would block all the others.

use super::{lock, spawn};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use std::io::{Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const FILE: &str = "/run/database.sqlite";
const SOCKET: &str = "/run/database.sock";
const SCHEMA: &str = "
    create table fence (name text primary key, token bigint not null);
    create table writes (name text not null, token bigint not null, value bigint not null);
    create index by_value on writes (name, value);
";

#[derive(Serialize, Deserialize)]
struct Call {
    key: String,
    token: u64,
    write: Option<i64>,
}

/// A write that the database has accepted.
pub(super) struct Row {
    pub(super) key: String,
    pub(super) token: u64,
    pub(super) value: i64,
}

/// Writes a value, if there is one, and returns the counter. Returns `None` if the token is refused.
pub(super) async fn call(key: &str, token: u64, write: Option<i64>) -> anyhow::Result<Option<i64>> {
    let key = key.to_owned();
    let mut stream = tokio::net::UnixStream::connect(SOCKET).await?;
    stream
        .write_all(&serde_json::to_vec(&Call { key, token, write })?)
        .await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    Ok(serde_json::from_slice(&answer)?)
}

#[derive(Clone)]
pub(super) struct Database(Arc<Mutex<Connection>>);

impl Database {
    fn open(path: &str) -> anyhow::Result<Self> {
        let connection = Connection::open(path)?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self(Arc::new(Mutex::new(connection))))
    }

    pub(super) fn start() -> anyhow::Result<Self> {
        let database = Self::open(FILE)?;
        let listener = UnixListener::bind(SOCKET)?;

        let server = database.clone();
        spawn("the database", move || {
            loop {
                let (stream, _) = listener.accept()?;
                let server = server.clone();
                spawn("the database", move || server.serve(stream));
            }
        });
        Ok(database)
    }

    /// Handles one call. A broken connection is not an error, because writers get killed.
    fn serve(&self, mut stream: UnixStream) -> anyhow::Result<()> {
        let mut bytes = Vec::new();
        if stream.read_to_end(&mut bytes).is_ok()
            && let Ok(call) = serde_json::from_slice(&bytes)
        {
            let _ = stream.write_all(&serde_json::to_vec(&self.execute(&call)?)?);
        }
        Ok(())
    }

    fn execute(&self, call: &Call) -> anyhow::Result<Option<i64>> {
        let key = &call.key;
        let token = i64::try_from(call.token)?;
        let mut connection = lock(&self.0);
        let transaction = connection.transaction()?;

        // The fence only moves up. If no row changes, a later holder has raised it, so refuse the call.
        let raise =
            "insert into fence values (?1, ?2) on conflict do update set token = ?2 where token <= ?2";
        if transaction.execute(raise, (key, token))? == 0 {
            return Ok(None);
        }

        if let Some(value) = call.write {
            transaction.execute("insert into writes values (?1, ?2, ?3)", (key, token, value))?;
        }

        let read = "select coalesce(max(value), 0) from writes where name = ?1";
        let counter = transaction.query_row(read, [key], |row| row.get(0))?;
        transaction.commit()?;
        Ok(Some(counter))
    }

    /// Returns all writes in commit order.
    pub(super) fn rows(&self) -> anyhow::Result<Vec<Row>> {
        let connection = lock(&self.0);
        let mut query = connection.prepare("select name, token, value from writes order by rowid")?;
        let rows = query.query_map([], |row| {
            Ok(Row {
                key: row.get(0)?,
                token: row.get::<_, i64>(1)?.cast_unsigned(),
                value: row.get(2)?,
            })
        })?;
        Ok(rows.collect::<Result<_, _>>()?)
    }

    /// Returns the database file's contents, read between transactions.
    pub(super) fn contents(&self) -> std::io::Result<Vec<u8>> {
        let _idle = lock(&self.0);
        std::fs::read(FILE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_write_is_refused_after_next_read() {
        let database = Database::open(":memory:").unwrap();
        let call = |key: &str, token, write| {
            let key = key.to_owned();
            database.execute(&Call { key, token, write }).unwrap()
        };
        assert_eq!(call("a", 7, None), Some(0));
        assert_eq!(call("a", 9, None), Some(0));
        assert_eq!(call("a", 7, Some(1)), None);
        assert_eq!(call("a", 9, Some(1)), Some(1));
        assert_eq!(call("b", 8, None), Some(0));
        assert_eq!(database.rows().unwrap().len(), 1);
    }
}
