//! Lists of locks: filters, rows and pages.

#[cfg(test)]
mod tests;

use super::codec::MAX_PAGE_BYTES;
use super::key::Key;
use super::numbers::{RequestNumber, Token};
use super::outcome::LockError;
use super::table::Table;
use crate::base::{Duration, Instant, NodeId, RaftId};
use crate::wire::Wire as _;
use alloc::boxed::Box;
use alloc::vec::Vec;
use bytes::Bytes;

/// Selects holders and waiters for [`Node::list_locks`](crate::Node::list_locks). A row has to meet all conditions.
///
/// A pattern of an invalid length makes the filter invalid, also if a valid pattern replaces it later.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct LockFilter {
    pub(crate) key: Option<Key>,
    pub(crate) owner: Option<NodeId>,
    pub(crate) held: bool,
    pub(crate) contested: bool,
    pub(crate) expires_within: Option<u32>,
    pub(crate) metadata: Option<(Key, Box<str>)>,
    /// Error of an invalid pattern.
    pub(crate) error: Option<LockError>,
}

impl LockFilter {
    /// Selects all holders and waiters.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects locks whose key matches a pattern of 1 to 255 bytes. `*` matches any characters, `?` matches one.
    ///
    /// With a pattern of another length the list fails with [`LockError::Pattern`].
    #[must_use]
    pub fn key(mut self, pattern: &str) -> Self {
        self.check("key", pattern, 1);
        self.key = Key::new(pattern);
        self
    }

    /// Selects the holders and waiters of one process.
    #[must_use]
    pub const fn owner(mut self, owner: NodeId) -> Self {
        self.owner = Some(owner);
        self
    }

    /// Selects holders only.
    #[must_use]
    pub const fn held(mut self) -> Self {
        self.held = true;
        self
    }

    /// Selects locks that have waiters.
    #[must_use]
    pub const fn contested(mut self) -> Self {
        self.contested = true;
        self
    }

    /// Selects holders whose leases end within `time` unless they are renewed.
    #[must_use]
    pub fn expires_within(mut self, time: Duration) -> Self {
        self.expires_within = Some(u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
        self
    }

    /// Selects holders and waiters with this metadata. In `value`, `*` matches any characters and `?` matches one.
    ///
    /// The name has 1 to 255 bytes, the value at most 255. Otherwise the list fails with [`LockError::Pattern`].
    #[must_use]
    pub fn metadata(mut self, name: &str, value: &str) -> Self {
        self.check("name of metadata", name, 1);
        self.check("value of metadata", value, 0);
        self.metadata = Key::new(name).map(|name| (name, value.into()));
        self
    }

    fn check(&mut self, field: &'static str, pattern: &str, least: usize) {
        let len = pattern.len();
        if !(least..=255).contains(&len) {
            self.error = Some(LockError::Pattern { field, len, least });
        }
    }

    fn matches(&self, row: &LockRow) -> bool {
        let key = self
            .key
            .as_ref()
            .is_none_or(|pattern| matches_pattern(pattern, &row.key));
        let owner = self.owner.is_none_or(|owner| row.owner.node == owner);
        let held = !self.held || row.token.is_some();
        let contested = !self.contested || row.waiting > 0;
        let expires = self
            .expires_within
            .is_none_or(|time| row.left_ms.is_some_and(|left| left <= time));
        let metadata = self.metadata.as_ref().is_none_or(|(name, value)| {
            let mut pairs = row.metadata();
            pairs.any(|(pair_name, pair_value)| pair_name == &**name && matches_pattern(value, pair_value))
        });
        key && owner && held && contested && expires && metadata
    }
}

/// End of a page. The next page begins after it, even if locks have changed since.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockCursor {
    pub(crate) key: Key,
    /// Whether the last row is a waiter. Holders come first.
    pub(crate) is_waiter: bool,
    /// Token of a holder, or place of a waiter in the queue.
    pub(crate) place: (u64, u64),
}

/// Holder of a lock, or waiter for it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct LockRow {
    /// Name of the lock.
    pub key: Key,
    /// Total units of the lock.
    pub capacity: u32,
    /// Number of waiters for the lock.
    pub waiting: u32,
    /// Replica that holds the lock or waits for it.
    pub owner: RaftId,
    /// Token of a holder; `None` for a waiter.
    pub token: Option<u64>,
    /// Held or requested units.
    pub units: u32,
    /// Length of the lease, in milliseconds.
    pub ttl_ms: u32,
    /// Maximum remaining time of the current lease, in milliseconds; `None` for a waiter.
    pub left_ms: Option<u32>,
    /// How long the lock has been held, or the request has waited, in milliseconds. The age continues after a change of
    /// coordinator. It is too low if the new coordinator has joined the group, or was cut off, after this time began.
    pub age_ms: u32,
    /// Whether the lock is revoked and its holder has not stopped yet.
    pub revoked: bool,
    /// Metadata in wire format.
    pub(crate) metadata: Bytes,
}

impl LockRow {
    /// Returns the metadata of the holder or waiter, as pairs of name and value.
    pub fn metadata(&self) -> impl Iterator<Item = (&str, &str)> {
        pairs(&self.metadata)
    }
}

/// Decodes metadata. Ends at the first invalid pair.
fn pairs(metadata: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    let mut reader = crate::wire::Reader::new(metadata);
    let count = reader.u8().unwrap_or(0);
    (0..count).map_while(move |_| {
        let name = core::str::from_utf8(reader.short_bytes()?).ok()?;
        let value = core::str::from_utf8(reader.long_bytes()?).ok()?;
        Some((name, value))
    })
}

/// Returns whether a text matches a pattern. `*` matches any characters, `?` matches one.
///
/// The run time is at most proportional to the product of both lengths.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    let (pattern, text): (Vec<char>, Vec<char>) = (pattern.chars().collect(), text.chars().collect());
    let (mut p, mut t) = (0, 0);
    // Position of the last `*`, and the end of the text that it matches.
    let mut star: Option<(usize, usize)> = None;
    while t < text.len() {
        if p < pattern.len() && pattern[p] == '*' {
            star = Some((p, t));
            p += 1;
        } else if p < pattern.len() && (pattern[p] == '?' || pattern[p] == text[t]) {
            (p, t) = (p + 1, t + 1);
        } else if let Some((at, reached)) = star {
            star = Some((at, reached + 1));
            (p, t) = (at + 1, reached + 1);
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|&c| c == '*')
}

/// Returns the part of a pattern before its first wildcard. Every match begins with it.
fn literal_prefix(pattern: &str) -> &str {
    pattern.split(['*', '?']).next().unwrap_or("")
}

/// One page of holders and waiters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub struct LockPage {
    /// Rows in the order of the keys. Each lock has its holders first, by token, and then its waiters, in the order
    /// of the queue.
    pub rows: Vec<LockRow>,
    /// Where the next page begins; `None` after the last page.
    pub next: Option<LockCursor>,
}

/// Maximum number of rows examined for one page. Otherwise a filter without matches would keep the coordinator busy.
const MAX_EXAMINED: usize = 4096;

/// Returns a page with as many rows as fit into one frame.
pub(super) fn page(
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
