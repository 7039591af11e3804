//! The rows that a filter for lists has to select. These rules do not use the code of the core that matches rows.

use quorate_core::{LockFilter, NodeId};

/// A pattern for keys, and its meaning.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyPattern {
    pub(crate) pattern: &'static str,
    matches: fn(&str) -> bool,
}

/// The patterns with which the built-in users list locks.
#[rustfmt::skip]
pub(crate) const KEY_PATTERNS: &[KeyPattern] = &[
    KeyPattern { pattern: "lock 0", matches: |key| key == "lock 0" },
    KeyPattern { pattern: "lock", matches: |key| key == "lock" },
    KeyPattern { pattern: "lock ?", matches: |key| key.starts_with("lock ") && key.chars().count() == 6 },
    KeyPattern { pattern: "lo*", matches: |key| key.starts_with("lo") },
    KeyPattern { pattern: "*3", matches: |key| key.ends_with('3') },
    KeyPattern { pattern: "*k 1*", matches: |key| key.contains("k 1") },
];

/// Returns whether a filter selects a holder or a waiter. Returns `None` if these rules cannot decide that.
pub(super) fn selects(filter: &LockFilter, key: &str, owner: NodeId, is_holder: bool) -> Option<bool> {
    let all = LockFilter::new;
    if *filter == all() || *filter == all().owner(owner) || (*filter == all().contested() && !is_holder) {
        return Some(true);
    }
    if *filter == all().held() {
        return Some(is_holder);
    }
    // Setting the owner removes the only difference, so the filter names another owner.
    if filter.clone().owner(owner) == all().owner(owner) {
        return Some(false);
    }
    let known = KEY_PATTERNS
        .iter()
        .find(|known| *filter == all().key(known.pattern))?;
    Some((known.matches)(key))
}
