//! Fills one page of a list from the table.

#[cfg(test)]
mod tests;

use crate::base::{Duration, Instant, RaftId};
use crate::locks::key::Key;
use crate::locks::limits::MAX_PAGE_BYTES;
use crate::locks::list::{LockCursor, LockFilter, LockPage, LockRow};
use crate::locks::numbers::{RequestNumber, Token};
use crate::locks::table::{Lock, Table};
use crate::wire::Wire as _;

/// Maximum number of rows examined for one page. Otherwise a filter that matches nothing would keep the
/// coordinator busy.
const MAX_EXAMINED: usize = 4096;

/// Returns the page that follows the cursor `after`, with as many rows as fit into one frame.
///
/// The table has no clock, so `deadline` supplies the end of each lease, and `since` the time at which a
/// request was granted or queued.
pub(in crate::locks) fn page(
    table: &Table,
    filter: &LockFilter,
    after: Option<&LockCursor>,
    now: Instant,
    deadline: impl Fn(Token) -> Option<Instant>,
    since: impl Fn(RaftId, RequestNumber) -> Option<Instant>,
) -> LockPage {
    // Skip to the keys that can match, so that a filter for one key does not scan the whole table.
    let prefix = filter.key.as_deref().map_or("", literal_prefix);
    let is_exact = filter.is_for_one_key();
    let from = after.map_or(prefix, |after| prefix.max(&*after.key));
    let rows = table
        .locks_from(from)
        .take_while(|(key, _)| {
            if is_exact {
                &***key == prefix
            } else {
                key.starts_with(prefix)
            }
        })
        .flat_map(|(key, lock)| {
            let start = after.filter(|after| after.key == *key);
            let rows = rows_of(table, key, lock, start, now, &deadline, &since);
            rows.take_while(|(cursor, _)| !(filter.held && cursor.is_waiter))
        })
        .filter(|(cursor, _)| after.is_none_or(|end| cursor > end));

    let mut page = LockPage::default();
    let mut room = MAX_PAGE_BYTES;
    let mut last: Option<LockCursor> = None;
    for (examined, (cursor, row)) in rows.enumerate() {
        let is_match = filter.matches(&row);
        let len = row.wire_len();
        if examined >= MAX_EXAMINED || (is_match && len > room) {
            page.next = last;
            break;
        }

        // The cursor also moves past rows that do not match, so the next page does not examine them again.
        last = Some(cursor);
        if is_match {
            room -= len;
            page.rows.push(row);
        }
    }

    page
}

/// Returns the rows of one lock, each with its cursor: first the holders, then the waiters. The rows
/// before `start` are skipped without being visited.
fn rows_of<'a>(
    table: &'a Table,
    key: &'a Key,
    lock: &'a Lock,
    start: Option<&LockCursor>,
    now: Instant,
    deadline: &impl Fn(Token) -> Option<Instant>,
    since: &impl Fn(RaftId, RequestNumber) -> Option<Instant>,
) -> impl Iterator<Item = (LockCursor, LockRow)> {
    let waiting = u32::try_from(lock.waiting()).unwrap_or(u32::MAX);
    let age_ms = move |owner, request| {
        let age = since(owner, request).map_or(Duration::ZERO, |since| now - since);
        u32::try_from(age.as_millis()).unwrap_or(u32::MAX)
    };

    let (lowest_token, first_place) = match start {
        Some(cursor) if cursor.is_waiter => (Token(u64::MAX), cursor.place),
        Some(cursor) => (Token(cursor.place.0), (0, 0)),
        None => (Token::NONE, (0, 0)),
    };

    let holders = lock.tokens_from(lowest_token).filter_map(move |token| {
        let (_, holder) = table.holder(token)?;
        let left = deadline(token).map_or(Duration::ZERO, |until| until - now);
        let cursor = LockCursor {
            key: key.clone(),
            is_waiter: false,
            place: (token.0, 0),
        };
        let row = LockRow {
            key: key.clone(),
            capacity: lock.capacity(),
            waiting,
            owner: holder.owner,
            token: Some(token.0),
            units: holder.units,
            ttl_ms: holder.ttl,
            left_ms: Some(u32::try_from(left.as_millis()).unwrap_or(u32::MAX)),
            age_ms: age_ms(holder.owner, holder.request),
            revoked: holder.revoked,
            metadata: holder.metadata.clone(),
        };
        Some((cursor, row))
    });

    let waiters = lock.places_from(first_place).map(move |(place, waiter)| {
        let cursor = LockCursor {
            key: key.clone(),
            is_waiter: true,
            place: place.order(),
        };
        let row = LockRow {
            key: key.clone(),
            capacity: lock.capacity(),
            waiting,
            owner: waiter.owner,
            token: None,
            units: waiter.spec.units,
            ttl_ms: waiter.spec.ttl,
            left_ms: None,
            age_ms: age_ms(waiter.owner, waiter.request),
            revoked: false,
            metadata: waiter.spec.metadata.clone(),
        };
        (cursor, row)
    });

    holders.chain(waiters)
}

/// Returns the part of a pattern before its first wildcard. Every match begins with it.
fn literal_prefix(pattern: &str) -> &str {
    pattern.split(['*', '?']).next().unwrap_or("")
}
