//! Creates the witness's table in the user's database, and reports the risks of living there.

use super::{Row, describe, is_own_error, rehearsal};
use crate::Error;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::error::SqlState;

/// Whether the table's schema has to be created along with it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Schema {
    Exists,
    Missing,
}

impl Row {
    /// Returns the value that a query selects, if any.
    pub(super) async fn select(&self, query: &str) -> Result<Option<String>, Error> {
        Ok(self.run(query).await.map_err(describe)?.value)
    }

    /// Returns the statements that create the table.
    ///
    /// Every role may read it, because the record holds no secrets and a backup role's dump would otherwise
    /// fail.
    fn creation(&self, state: Schema) -> String {
        let schema = escape_identifier(&self.url.schema);
        let table = self.table();

        let mut statements = String::new();
        if state == Schema::Missing {
            statements = format!("create schema {schema}; grant usage on schema {schema} to public; ");
        }
        format!(
            "{statements}create table {table} (name text primary key, record text not null); \
             grant select on {table} to public"
        )
    }

    /// Returns the statements that create the missing table, if this user may run them and they do no harm.
    async fn plan_table(&self) -> Result<String, Error> {
        // A publication of a whole schema shows up in `pg_depend`. Servers before version 15 have no such
        // publications.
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
        let lacks_schema = facts.next().unwrap_or(false);
        let may_create = facts.next().unwrap_or(false);
        let is_published = facts.next().unwrap_or(false);

        let schema = if lacks_schema {
            Schema::Missing
        } else {
            Schema::Exists
        };
        let statements = self.creation(schema);
        if may_create && !is_published {
            return Ok(statements);
        }

        // Tell the operator what to run instead.
        let table = self.table();
        let obstacle = if is_published {
            format!(
                "a publication would include the table {table}, and subscribers that lack it would stop \
                 replicating"
            )
        } else {
            format!("permission denied to create the table {table}")
        };
        Err(Error::new(format_args!(
            "{obstacle}. Create it manually, on any subscribers first: {statements}; {}",
            self.grant()
        )))
    }

    /// Returns all statements that let this user read and write.
    fn grant(&self) -> String {
        let schema = escape_identifier(&self.url.schema);
        let table = self.table();
        let user = escape_identifier(self.url.login.get_user().unwrap_or_default());
        format!("grant usage on schema {schema} to {user}; grant select, insert, update on {table} to {user}")
    }

    /// Describes a call's error, adding the missing grants if it lacked privileges. Another service's user
    /// may have created the table, or a restore may have dropped its grants.
    pub(super) fn describe_call(&self, error: tokio_postgres::Error) -> Error {
        if is_own_error(&error, &SqlState::INSUFFICIENT_PRIVILEGE) {
            return Error::new(format_args!("{}. Run: {}", describe(error), self.grant()));
        }
        describe(error)
    }

    pub(super) async fn create_table(&self) -> Result<(), Error> {
        let statements = self.plan_table().await?;
        self.select(&statements).await?;
        Ok(())
    }

    /// Creates the table and undoes that, so that event triggers get to refuse it.
    pub(super) async fn rehearse_table(&self) -> Result<(), Error> {
        const CREATED_MEANWHILE: [SqlState; 4] = [
            SqlState::DUPLICATE_SCHEMA,
            SqlState::DUPLICATE_TABLE,
            SqlState::DUPLICATE_OBJECT,
            SqlState::UNIQUE_VIOLATION,
        ];

        let statements = self.plan_table().await?;
        match self.run(&rehearsal(&statements)).await {
            Ok(_) => Ok(()),
            Err(error) if error.code().is_some_and(|code| CREATED_MEANWHILE.contains(code)) => Ok(()),
            Err(error) => Err(describe(error)),
        }
    }

    /// Returns a sentence for each way in which the record could be copied, or changed by others.
    pub(super) async fn risks(&self) -> Result<Vec<String>, Error> {
        let table = self.table();
        let schema = escape_literal(&self.url.schema);
        let name = escape_literal(&table);
        let mut risks = Vec::new();

        let publications = format!(
            "select string_agg(pubname, ', ' order by pubname) from pg_publication_tables \
             where schemaname = {schema} and tablename = 'quorate_witness'"
        );
        if let Some(names) = self.select(&publications).await? {
            risks.push(format!(
                "these publications contain the table {table}: {names}. Each subscriber needs the table, \
                 and no service with the same key may use the copy there"
            ));
        }

        let writers = format!(
            "select string_agg(rolname, ', ' order by rolname) from pg_roles as role, pg_class as class \
             where class.oid = to_regclass({name}) and not rolsuper and rolname !~ '^pg_' \
             and rolname <> current_user and has_schema_privilege(role.oid, relnamespace, 'usage') \
             and (has_any_column_privilege(role.oid, class.oid, 'insert, update') \
                 or has_table_privilege(role.oid, class.oid, 'delete, truncate'))"
        );
        if let Some(names) = self.select(&writers).await? {
            risks.push(format!(
                "other roles can write to the table {table}, so they could block all locks or give a lock \
                 two holders: {names}. Revoke that privilege unless a service needs it"
            ));
        }

        Ok(risks)
    }
}
