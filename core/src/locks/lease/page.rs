//! Fills one page of a list from the table.

#[cfg(test)]
mod tests;

use crate::base::{Duration, Instant, NodeId, RaftId};
use crate::locks::limits::MAX_PAGE_BYTES;
use crate::locks::list::{LockCursor, LockFilter, LockPage, LockRow};
use crate::locks::numbers::{RequestNumber, Token};
use crate::locks::table::Table;
use crate::wire::Wire as _;
use bytes::Bytes;

/// Maximum number of rows examined for one page. Otherwise a filter without matches would keep the coordinator busy.
const MAX_EXAMINED: usize = 4096;

/// Returns a page with as many rows as fit into one frame.
pub(in crate::locks) fn page(
    table: &Table,
    filter: &LockFilter,
    after: Option<&LockCursor>,
    now: Instant,
    deadline: impl Fn(Token) -> Option<Instant>,
    since: impl Fn(RaftId, RequestNumber) -> Option<Instant>,
) -> LockPage {
    let age_ms = |owner, request| {
        let age = since(owner, request).map_or(Duration::ZERO, |since| now - since);
        u32::try_from(age.as_millis()).unwrap_or(u32::MAX)
    };
    let mut page = LockPage::default();
    let mut room = MAX_PAGE_BYTES;
    let mut last: Option<LockCursor> = None;
    let prefix = filter.key.as_deref().map_or("", literal_prefix);
    let from = after.map_or(prefix, |after| prefix.max(&*after.key));
    let locks = table.locks_from(from);
    // A filter for one key must not examine the whole table.
    let locks = locks.take_while(|(key, _)| key.starts_with(prefix));
    let rows = locks.flat_map(|(key, lock)| {
        let waiting = u32::try_from(lock.waiting()).unwrap_or(u32::MAX);
        let cursor = |is_waiter, place| LockCursor {
            key: key.clone(),
            is_waiter,
            place,
        };
        let row = LockRow {
            key: key.clone(),
            capacity: lock.capacity(),
            waiting,
            owner: RaftId::first(NodeId::from_bytes([0; 16])),
            token: None,
            units: 0,
            ttl_ms: 0,
            left_ms: None,
            age_ms: 0,
            revoked: false,
            metadata: Bytes::new(),
        };
        let waiter_row = row.clone();
        let (deadline, age_ms) = (&deadline, &age_ms);
        let holders = table.holders_of(lock).map(move |(token, holder)| {
            let left = deadline(token).map_or(Duration::ZERO, |until| until - now);
            let row = LockRow {
                owner: holder.owner,
                token: Some(token.0),
                units: holder.units,
                ttl_ms: holder.ttl,
                left_ms: Some(u32::try_from(left.as_millis()).unwrap_or(u32::MAX)),
                age_ms: age_ms(holder.owner, holder.request),
                revoked: holder.revoked,
                metadata: holder.metadata.clone(),
                ..row.clone()
            };
            (cursor(false, (token.0, 0)), row)
        });
        let waiters = lock.places().map(move |(place, waiter)| {
            let row = LockRow {
                owner: waiter.owner,
                units: waiter.spec.units,
                ttl_ms: waiter.spec.ttl,
                age_ms: age_ms(waiter.owner, waiter.request),
                metadata: waiter.spec.metadata.clone(),
                ..waiter_row.clone()
            };
            (cursor(true, place.order()), row)
        });
        holders.chain(waiters)
    });
    let rows = rows.filter(|(cursor, _)| after.is_none_or(|end| cursor > end));
    for (examined, (cursor, row)) in rows.enumerate() {
        let is_match = filter.matches(&row);
        let len = row.wire_len();
        if examined >= MAX_EXAMINED || (is_match && len > room) {
            page.next = last;
            break;
        }
        last = Some(cursor);
        if is_match {
            room -= len;
            page.rows.push(row);
        }
    }
    page
}

/// Returns the part of a pattern before its first wildcard. Every match begins with it.
fn literal_prefix(pattern: &str) -> &str {
    pattern.split(['*', '?']).next().unwrap_or("")
}
