//! The table of the witness as a guest in the database of a user: its creation, and its risks.

use super::{Row, describe};
use crate::Error;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::error::SqlState;

impl Row {
    /// Returns the value that a query selects, if any.
    async fn select(&self, query: &str) -> Result<Option<String>, Error> {
        Ok(self.run(query).await.map_err(describe)?.value)
    }

    /// Returns the statements that create the table. All roles may read it, because the record has no secret, and a dump
    /// by a role for backups would fail otherwise.
    fn creation(&self, with_schema: bool) -> String {
        let (schema, table) = (escape_identifier(&self.url.schema), self.table());
        let mut statements = String::new();
        if with_schema {
            statements = format!("create schema {schema}; grant usage on schema {schema} to public; ");
        }
        format!(
            "{statements}create table {table} (name text primary key, record text not null); \
             grant select on {table} to public"
        )
    }

    /// Returns the statements that create the missing table, if this user may run them and they do no harm.
    pub(super) async fn plan_table(&self) -> Result<String, Error> {
        // A publication of a schema depends on it. Servers before version 15 have no such publications.
        let query = format!(
            "select concat(oid is null, ' ', \
                case when oid is null then has_database_privilege(current_database(), 'create') \
                    else has_schema_privilege(oid, 'create') end, ' ', \
                exists (select from pg_publication where puballtables) or exists (select from pg_depend \
                    where classid = to_regclass('pg_publication_namespace') \
                    and refclassid = 'pg_namespace'::regclass and refobjid = schema.oid)) \
             from (select (select oid from pg_namespace where nspname = {}) as oid) as schema",
            escape_literal(&self.url.schema)
        );
        let facts = self.select(&query).await?.unwrap_or_default();
        let mut facts = facts.split(' ').map(|fact| fact == "t");
        let [lacks_schema, may_create, is_published] = [(); 3].map(|()| facts.next().unwrap_or(false));
        let (table, statements) = (self.table(), self.creation(lacks_schema));
        let obstacle = if is_published {
            format!(
                "a publication would contain the table {table}, and each subscriber without it would stop"
            )
        } else if may_create {
            return Ok(statements);
        } else {
            format!("permission denied to create the table {table}")
        };
        Err(Error::new(format_args!(
            "{obstacle}. Create it, at each subscriber of a publication first: {statements}; {}",
            self.grant()
        )))
    }

    /// Returns all statements that let this user read and write.
    fn grant(&self) -> String {
        let (schema, table) = (escape_identifier(&self.url.schema), self.table());
        let user = escape_identifier(self.url.login.get_user().unwrap_or_default());
        format!("grant usage on schema {schema} to {user}; grant select, insert, update on {table} to {user}")
    }

    /// Describes the error of a call. The user of another service may have created the table, or a restore may have dropped its rights.
    pub(super) fn describe_call(&self, error: tokio_postgres::Error) -> Error {
        if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) {
            return Error::new(format_args!("{}. Run: {}", describe(error), self.grant()));
        }
        describe(error)
    }

    pub(super) async fn create_table(&self) -> Result<(), Error> {
        self.select(&self.plan_table().await?).await.map(drop)
    }

    /// Returns a sentence for each way in which the record can be copied, changed by others, or set back. The server
    /// does not see the standbys of each managed database, so the lack of a warning proves nothing.
    pub(super) async fn risks(&self) -> Result<Vec<String>, Error> {
        let table = self.table();
        let (schema, name) = (escape_literal(&self.url.schema), escape_literal(&table));
        let mut risks = Vec::new();
        let publications = format!(
            "select string_agg(pubname, ', ' order by pubname) from pg_publication_tables \
             where schemaname = {schema} and tablename = 'quorate_witness'"
        );
        if let Some(names) = self.select(&publications).await? {
            risks.push(format!(
                "these publications contain the table {table}: {names}. Each subscriber needs the table, and no service \
                 with the same key may use the copy there"
            ));
        }
        let writers = format!(
            "select string_agg(rolname, ', ' order by rolname) from pg_roles as role, pg_class as class \
             where class.oid = to_regclass({name}) and not rolsuper and rolname !~ '^pg_' and rolname <> current_user \
             and has_schema_privilege(role.oid, relnamespace, 'usage') \
             and (has_any_column_privilege(role.oid, class.oid, 'insert, update') \
                 or has_table_privilege(role.oid, class.oid, 'delete, truncate'))"
        );
        if let Some(names) = self.select(&writers).await? {
            risks.push(format!(
                "these other roles may write to the table {table}, and so can stop all locks or give one two holders: \
                 {names}. Revoke that right, unless a service needs it"
            ));
        }
        let standbys =
            "select 1 from pg_stat_replication where current_setting('synchronous_standby_names') = ''";
        if self.select(standbys).await?.is_some() {
            risks.push(String::from(
                "the server replicates asynchronously. A failover can then undo writes, and give a lock two holders: \
                 set synchronous_standby_names, or read \"Your promise\" in the guide on witnesses",
            ));
        }
        Ok(risks)
    }
}
