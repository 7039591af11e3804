//! Names of locks.

use alloc::sync::Arc;
use core::borrow::Borrow;
use core::fmt;
use core::ops::Deref;

/// Maximum length of a key, in bytes.
pub const MAX_KEY_BYTES: usize = 255;
/// Maximum size of a holder's metadata, in bytes on the wire.
pub const MAX_METADATA_BYTES: usize = 512;

/// A lock's key: 1 to 255 bytes of UTF-8.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Arc<str>);

impl Key {
    /// Creates a key. Returns `None` if it is empty or longer than 255 bytes.
    pub fn new(key: &str) -> Option<Self> {
        if key.is_empty() || key.len() > MAX_KEY_BYTES {
            return None;
        }
        Some(Self(Arc::from(key)))
    }
}

impl Deref for Key {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Key {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_printed_like_a_string() {
        let key = Key::new("a b").unwrap();
        assert_eq!(alloc::format!("{key} {key:?}"), "a b \"a b\"");
    }
}
