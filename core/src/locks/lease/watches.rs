//! Watches: clients that are notified when a lock changes.
//!
//! A notification is only a hint, so it does not wait for a quorum round. A leader that has been replaced
//! without noticing reports no changes, and the client repeats its watch with the next leader. Clients that
//! need the exact state request a list.

use super::{Actions, LeaseContext};
use crate::base::{Duration, Instant, NodeId, RaftId};
use crate::locks::call::LockReply;
use crate::locks::change::Effect;
use crate::locks::key::Key;
use crate::locks::numbers::RequestNumber;
use crate::locks::table::Table;
use alloc::collections::{BTreeMap, BTreeSet};

/// Maximum number of watches. Beyond it, the leader reports a possible change whenever a client repeats its
/// call.
const MAX_WATCHES: usize = 4096;
/// The same limit for exempt watches, of which each replica has one for each set of shards.
const MAX_WITH_EXEMPT: usize = 65_536;
/// How long a watch is kept after its client's last call.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum time between two searches for stale watches.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies a watch. Ordered by key first, so that all watches of a lock are adjacent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct WatchId {
    key: Key,
    owner: RaftId,
    request: RequestNumber,
}

/// One client's watch of one lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Watch {
    /// Increases with every change to the lock. It starts from the leader's clock, so that a new leader also
    /// gives the client a new number. Deriving it from the lock's state would not work: the client may have
    /// read the lock in an intermediate state whose notification was lost.
    version: u64,
    /// When the client last repeated its call.
    called_at: Instant,
}

/// The watches at a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Watches {
    watches: BTreeMap<WatchId, Watch>,
    /// The locks that have changed since the last notification.
    changed: BTreeSet<Key>,
    swept_at: Instant,
}

impl Watches {
    /// Reports the current version of a lock, and every change from now on.
    ///
    /// There is always a reply, because the client would take silence to mean that the leader is unreachable.
    pub(super) fn watch(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        key: &Key,
        is_exempt: bool,
        actions: &mut Actions,
    ) {
        let id = WatchId {
            key: key.clone(),
            owner: from,
            request,
        };
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.called_at = cx.now;
            let version = watch.version;
            actions.reply(from, LockReply::Watched { request, version });
            return;
        }

        // Watches have no timer. Stale ones are only removed when their room is needed.
        let limit = if is_exempt { MAX_WITH_EXEMPT } else { MAX_WATCHES };
        if self.watches.len() >= MAX_WATCHES && self.swept_at + SWEEP_INTERVAL <= cx.now {
            self.swept_at = cx.now;
            self.watches
                .retain(|_, watch| cx.now - watch.called_at < WATCH_TIMEOUT);
        }

        let version = cx.now.as_nanos();
        if self.watches.len() < limit {
            let watch = Watch {
                version,
                called_at: cx.now,
            };
            self.watches.insert(id, watch);
        }
        actions.reply(from, LockReply::Watched { request, version });
    }

    /// Records which lock an effect has changed.
    pub(super) fn record(&mut self, cx: &LeaseContext<'_>, effect: &Effect) {
        if !self.watches.is_empty()
            && let Some(key) = changed_key(effect, cx.table)
        {
            self.changed.insert(key.clone());
        }
    }

    /// Notifies the clients that watch a changed lock. Each watch gets one notification for all recorded
    /// changes, because one entry can free thousands of units of a lock.
    pub(super) fn notify(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        while let Some(key) = self.changed.pop_first() {
            let first = WatchId {
                key: key.clone(),
                owner: RaftId::first(NodeId::from_bytes([0; 16])),
                request: RequestNumber(0),
            };

            for (id, watch) in self.watches.range_mut(first..) {
                if id.key != key {
                    break;
                }

                // A stale watch is not notified, but its client sees the new version if it calls again.
                watch.version += 1;
                if cx.now - watch.called_at < WATCH_TIMEOUT {
                    let reply = LockReply::Watched {
                        request: id.request,
                        version: watch.version,
                    };
                    actions.reply(id.owner, reply);
                }
            }
        }
    }
}

/// Returns the lock whose holders or waiters an effect has changed. `table` is the table after the change.
fn changed_key<'a>(effect: &'a Effect, table: &'a Table) -> Option<&'a Key> {
    match effect {
        Effect::Granted { key, .. } | Effect::Queued { key, .. } | Effect::Freed { key, .. } => Some(key),
        Effect::Ended { key, .. } => key.as_ref(),
        Effect::Revoked { token, .. } => table.holder(*token).map(|(key, _)| key),
        Effect::Denied { .. }
        | Effect::NotGranted { .. }
        | Effect::Raised { .. }
        | Effect::Recorded { .. } => None,
    }
}
