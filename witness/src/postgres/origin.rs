//! Marks a record that was written to another server, as [`Witness`](crate::Witness#failovers) describes.
//!
//! Every write ends in a *stamp*, ` origin=NAME,NAME`, which names the table on this server in up to two
//! ways:
//!
//! | name | changes with |
//! |---|---|
//! | `START/DATABASE/TABLE` | every restart, and so with every failover |
//! | `SYSTEM/TIMELINE/DATABASE/TABLE` | every promotion, but not with a restart |
//!
//! Either name proves that the record has stayed where it was written, so one match is enough. Some servers,
//! such as Aurora, refuse the functions behind the second name, and others refuse them only to some roles.
//! Such a client merely marks the record after a restart too, and doesn't disturb the others.
//!
//! A server that was restored from a disk snapshot keeps its timeline, so it looks like one that has merely
//! restarted. That is why only the first name counts for a [vacant](VACANT) record, which would let new
//! replicas skip their wait. A running cluster's record is never vacant, so it rides out a restart unmarked.

use super::Row;
use crate::{Error, Finding, VACANT};
use postgres_protocol::escape::escape_literal;

/// Fails on a standby. Otherwise stores the server's `SYSTEM/TIMELINE` for [`TIMELINE`], if it reveals them.
///
/// This begins every transaction, because a pooler can lead each one to a different server, and privileges
/// can change at any time. It takes PL/pgSQL to catch a refusal: plain SQL checks the privileges even in a
/// branch that is not taken.
///
/// The timeline comes from the name of the current WAL file, because `pg_control_checkpoint()` reports the
/// old one until the first checkpoint after a promotion.
pub(super) const PROBE: &str = "do $$ begin \
        if pg_is_in_recovery() then \
            raise read_only_sql_transaction using message = 'the server has become a read-only standby'; \
        end if; \
        begin \
            perform set_config('quorate.timeline', concat((pg_control_system()).system_identifier, '/', \
                left(pg_walfile_name(pg_current_wal_lsn()), 8)), true); \
        exception when others then \
            perform set_config('quorate.timeline', '', true); \
        end; \
    end $$";

/// What [`PROBE`] has found, or null.
const TIMELINE: &str = "nullif(current_setting('quorate.timeline'), '')";

/// When the server started, in Unix microseconds. Unlike a timestamp's text, that depends on no setting.
const START: &str = "(extract(epoch from pg_postmaster_start_time()) * 1000000)::bigint";

/// The names in the row's stamp, or null. A stamp is the last word, so nothing inside a record can pass for
/// it.
const STAMPED_NAMES: &str = "substring(record from ' origin=([^ ]*)$')";

impl Row {
    /// Returns an expression for the text to store for `record`.
    pub(super) fn stamped(&self, record: &str) -> String {
        let record = escape_literal(record);
        let names = self.names();
        format!("concat({record}, ' origin=', array_to_string({names}, ','))")
    }

    /// Returns an expression for the row's record as nodes see it, which is what both `read` and `swap` use.
    ///
    /// A row without a stamp was written by hand, and is shown as it is. The mark has the start time, because
    /// two standbys of one primary can be promoted to the same timeline.
    pub(super) fn shown(&self) -> String {
        let names = self.names();
        let since_start = self.name(START);

        // SAFETY (restart): a vacant record from before the server's last start may come from a snapshot.
        let vacant = VACANT.map(escape_literal).join(", ");
        let accepted = format!(
            "case when string_to_array(record, ' ') && array[{vacant}] then array[{since_start}] \
                else {names} end"
        );

        format!(
            "case when {STAMPED_NAMES} is null then record \
                when string_to_array({STAMPED_NAMES}, ',') && ({accepted}) \
                    then left(record, -length(' origin=' || {STAMPED_NAMES})) \
                else concat(record, ' moved=', {since_start}) end"
        )
    }

    /// Returns an expression for the array of the table's names. The second may be null, which neither shows
    /// up in a stamp nor matches one.
    fn names(&self) -> String {
        format!("array[{}, {}]", self.name(START), self.name(TIMELINE))
    }

    /// Returns an expression that appends the OIDs of the database and the table to `server`. They reveal a
    /// dump that was restored on the same server.
    fn name(&self, server: &str) -> String {
        let database = "(select oid from pg_database where datname = current_database())";
        let table = escape_literal(&self.table());
        format!("({server}::text || concat('/', {database}, '/', {table}::regclass::oid))")
    }

    /// Says how this user can tell that the server has failed over.
    pub(super) async fn failover_signal(&self) -> Result<Finding, Error> {
        let timeline = self.select(&format!("select {TIMELINE}")).await?;
        if timeline.is_some() {
            return Ok(Finding::Note(String::from(
                "failovers are detected by the server's timeline, so a plain restart counts as one only if \
                 no replica is running",
            )));
        }

        Ok(Finding::Warning(String::from(
            "failovers are detected by the server's start time, so every restart counts as one and can pause \
             locks for max_ttl. To avoid that, let this user call pg_control_system(), pg_current_wal_lsn() \
             and pg_walfile_name(), if the server supports them",
        )))
    }
}
