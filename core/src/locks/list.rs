//! Lists of locks: filters, rows and pages.

use super::error::LockError;
use super::key::Key;
use super::limits::{MAX_CONDITION_BYTES, MAX_CONDITIONS};
use crate::base::{Duration, NodeId, RaftId};
use crate::wire::Wire;
use alloc::boxed::Box;
use alloc::vec::Vec;
use bytes::Bytes;

/// Selects holders and waiters for [`Node::list_locks`](crate::Node::list_locks). A row must meet all
/// conditions.
///
/// Each call to [`metadata`](Self::metadata) adds a condition. Calling any other method again replaces its
/// earlier value. A pattern that is too short or too long makes the filter invalid, even if a valid pattern
/// replaces it later.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct LockFilter {
    pub(crate) key: Option<Key>,
    pub(crate) owner: Option<NodeId>,
    pub(crate) held: bool,
    pub(crate) contested: bool,
    pub(crate) expires_within: Option<u32>,
    pub(crate) metadata: Vec<Condition>,
    /// The error caused by an invalid pattern, if any.
    pub(crate) error: Option<LockError>,
}

/// Requires a row's metadata to have a pair with this name, whose value matches the pattern.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Condition {
    pub(crate) name: Key,
    pub(crate) pattern: Box<str>,
}

impl Condition {
    fn matches(&self, row: &LockRow) -> bool {
        row.metadata()
            .any(|(name, value)| name == &*self.name && matches_pattern(&self.pattern, value))
    }
}

impl LockFilter {
    pub(super) fn is_for_one_key(&self) -> bool {
        self.key.as_deref().is_some_and(|key| !key.contains(['*', '?']))
    }

    /// Selects all holders and waiters.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects locks whose key matches a pattern of 1 to 255 bytes. `*` matches any characters, `?` matches
    /// one. Replaces any earlier pattern.
    ///
    /// With a pattern of any other length, the list fails with [`LockError::Pattern`].
    #[must_use]
    pub fn key(mut self, pattern: &str) -> Self {
        self.check("key", pattern, 1);
        self.key = Key::new(pattern);
        self
    }

    /// Selects the holders and waiters of one process. Replaces any earlier owner.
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

    /// Selects holders whose leases expire within `time` unless they are renewed.
    #[must_use]
    pub fn expires_within(mut self, time: Duration) -> Self {
        self.expires_within = Some(u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
        self
    }

    /// Selects holders and waiters with this metadata. In `value`, `*` matches any characters and `?` matches
    /// one. If you call this more than once, a row must match all of the pairs.
    ///
    /// The name must be 1 to 255 bytes long, and the value at most 255. A filter can have up to 16 pairs,
    /// which may total 512 bytes, counting 2 extra bytes per pair. Otherwise listing fails with an error that
    /// names the limit.
    #[must_use]
    pub fn metadata(mut self, name: &str, value: &str) -> Self {
        self.check("metadata name", name, 1);
        self.check("metadata value", value, 0);

        if let Some(name) = Key::new(name) {
            let pattern = value.into();
            self.metadata.push(Condition { name, pattern });
        }
        self
    }

    /// Returns an error if a pattern is invalid, or if the filter is too large.
    pub(crate) fn validate(&self) -> Result<(), LockError> {
        if let Some(error) = self.error {
            return Err(error);
        }

        let pairs = self.metadata.len();
        let len = self.metadata.iter().map(Wire::wire_len).sum();
        if pairs > MAX_CONDITIONS || len > MAX_CONDITION_BYTES {
            return Err(LockError::FilterTooLarge { pairs, len });
        }
        Ok(())
    }

    fn check(&mut self, field: &'static str, pattern: &str, least: usize) {
        let len = pattern.len();
        if !(least..=255).contains(&len) {
            self.error = Some(LockError::Pattern { field, len, least });
        }
    }

    pub(super) fn matches(&self, row: &LockRow) -> bool {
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
        let metadata = self.metadata.iter().all(|condition| condition.matches(row));

        key && owner && held && contested && expires && metadata
    }
}

/// The position at which a page ends. The next page starts after it, even if locks have changed since.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockCursor {
    pub(crate) key: Key,
    /// Whether the last row is a waiter. Holders come first.
    pub(crate) is_waiter: bool,
    /// Token of a holder, or position of a waiter in the queue.
    pub(crate) place: (u64, u64),
}

/// A holder or a waiter of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct LockRow {
    /// The lock's key.
    pub key: Key,
    /// The lock's total units.
    pub capacity: u32,
    /// Number of waiters for the lock.
    pub waiting: u32,
    /// The replica that holds the lock or waits for it.
    pub owner: RaftId,
    /// The holder's fencing token, or `None` for a waiter.
    pub token: Option<u64>,
    /// Held or requested units.
    pub units: u32,
    /// Length of the lease, in milliseconds.
    pub ttl_ms: u32,
    /// Maximum time left on the current lease in milliseconds, or `None` for a waiter.
    pub left_ms: Option<u32>,
    /// How long the lock has been held, or the request has been waiting, in milliseconds. The age carries
    /// over when the coordinator changes. It is too low if the new coordinator joined the group, or was
    /// partitioned, after that period began.
    pub age_ms: u32,
    /// Whether the lock is revoked and its holder has not stopped yet.
    pub revoked: bool,
    /// Metadata in wire format.
    pub(crate) metadata: Bytes,
}

impl LockRow {
    /// Returns the holder's or waiter's metadata as name-value pairs.
    pub fn metadata(&self) -> impl Iterator<Item = (&str, &str)> {
        pairs(&self.metadata)
    }
}

/// Decodes metadata, stopping at the first invalid pair.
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
/// In the worst case, the running time is proportional to the product of the two lengths.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    let pattern: Vec<char> = pattern.chars().collect();
    let text: Vec<char> = text.chars().collect();

    let mut pattern_pos = 0;
    let mut text_pos = 0;
    // Position of the last `*`, and the end of the text that it currently matches.
    let mut star_pos = None;
    let mut star_end = 0;

    while text_pos < text.len() {
        match pattern.get(pattern_pos) {
            Some('*') => {
                // Start by letting the `*` match nothing.
                star_pos = Some(pattern_pos);
                star_end = text_pos;
                pattern_pos += 1;
            }
            Some(&expected) if expected == '?' || expected == text[text_pos] => {
                pattern_pos += 1;
                text_pos += 1;
            }
            _ => {
                // Backtrack by letting the last `*` match one more character.
                let Some(star_pos) = star_pos else {
                    return false;
                };
                star_end += 1;
                pattern_pos = star_pos + 1;
                text_pos = star_end;
            }
        }
    }

    // The text is used up, so the rest of the pattern must be able to match nothing.
    pattern[pattern_pos..].iter().all(|&symbol| symbol == '*')
}

/// One page of holders and waiters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub struct LockPage {
    /// Rows in key order. Each lock lists its holders first, by token, and then its waiters, in queue order.
    pub rows: Vec<LockRow>,
    /// Where the next page begins; `None` after the last page.
    pub next: Option<LockCursor>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString as _;

    #[test]
    fn patterns_match_with_wildcards() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("a*", "abc", true),
            ("*c", "abc", true),
            ("a*c*e", "abcde", true),
            ("a*c*e", "abcd", false),
            ("?", "ä", true),
            ("?", "", false),
            ("a", "ab", false),
            ("**a", "bca", true),
        ] {
            assert_eq!(matches_pattern(pattern, text), expected, "{pattern} {text}");
        }
        // The run time does not explode.
        let text = "a".repeat(255);
        assert!(!matches_pattern(&("a*".repeat(100) + "b"), &text));
    }

    #[test]
    fn metadata_ends_at_first_invalid_pair() {
        assert_eq!(pairs(&[]).count(), 0);
        assert_eq!(pairs(&[9, 1, b'a']).count(), 0);
        let shown: Vec<_> = pairs(&[2, 1, b'a', 0, 1, b'b', 7])
            .map(|pair| pair.1.to_string())
            .collect();
        assert_eq!(shown, ["b"]);
    }
}
