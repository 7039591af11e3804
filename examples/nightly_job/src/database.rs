//! The database that all replicas share. Its `fence` table stores the highest token that it has seen.

use rusqlite::Connection;
use std::path::Path;

const SCHEMA: &str = "
    create table if not exists fence (name text primary key, token bigint not null);
    insert or ignore into fence values ('jobs/nightly', 0);
    create table if not exists reports (night bigint not null, total bigint not null);
";

/// The reason why a report was not written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another replica has held the lock since this token was granted.
    #[error("token {0} is stale: the database has seen a newer one")]
    Stale(u64),
    /// The database failed.
    #[error(transparent)]
    Sql(#[from] rusqlite::Error),
}

/// A connection to the database.
#[derive(Debug)]
pub struct Database {
    /// The underlying SQLite connection.
    pub connection: Connection,
}

impl Database {
    /// Opens the database file, and creates any missing tables. The path `:memory:` creates an in-memory
    /// database.
    ///
    /// # Errors
    /// [`Error::Sql`] if the file cannot be opened or written.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let connection = Connection::open(path)?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self { connection })
    }

    /// Returns whether a night has a report.
    ///
    /// This also fences off former holders. Otherwise a late report could arrive after this answer, and the
    /// night would end up with two.
    ///
    /// # Errors
    /// [`Error::Stale`] if the database has seen a higher token.
    pub fn has_report(&mut self, token: u64, night: u32) -> Result<bool, Error> {
        raise_fence(&self.connection, token)?;

        let query = "select exists (select * from reports where night = ?1)";
        Ok(self.connection.query_row(query, [night], |row| row.get(0))?)
    }

    /// Writes a night's report.
    ///
    /// # Errors
    /// [`Error::Stale`] if the database has seen a higher token. Nothing was written.
    pub fn insert_report(&mut self, token: u64, night: u32, total: i64) -> Result<(), Error> {
        // The token check and the write share a transaction, so that no later holder can get in between.
        let transaction = self.connection.transaction()?;
        raise_fence(&transaction, token)?;
        transaction.execute("insert into reports values (?1, ?2)", (night, total))?;
        Ok(transaction.commit()?)
    }

    /// Returns the night of each report, in ascending order.
    ///
    /// # Errors
    /// [`Error::Sql`] if the database failed.
    pub fn nights(&self) -> Result<Vec<u32>, Error> {
        let mut query = self
            .connection
            .prepare("select night from reports order by night")?;
        let nights = query.query_map([], |row| row.get(0))?;
        Ok(nights.collect::<Result<_, _>>()?)
    }
}

/// Records `token` as the highest one seen, or fails if the database has seen a higher one.
fn raise_fence(connection: &Connection, token: u64) -> Result<(), Error> {
    // Tokens are below 2^53, so they fit a signed column.
    let update = "update fence set token = ?1 where name = 'jobs/nightly' and token <= ?1";
    let updated_rows = connection.execute(update, [token as i64])?;
    if updated_rows == 0 {
        return Err(Error::Stale(token));
    }
    Ok(())
}
