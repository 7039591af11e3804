//! Watches: clients that are notified when a lock changes.
//!
//! A notification is only a hint, so it does not wait for a quorum round. A leader that was replaced without noticing
//! it reports no changes, and the client repeats the watch at the next leader. Clients that need the exact state
//! request a list.

use super::{Actions, LeaseContext};
use crate::base::{Duration, Instant, NodeId, RaftId};
use crate::locks::call::LockReply;
use crate::locks::change::Effect;
use crate::locks::key::Key;
use crate::locks::numbers::RequestNumber;
use crate::locks::table::Table;
use alloc::collections::{BTreeMap, BTreeSet};

/// Maximum number of watches. Beyond it, the leader reports a possible change each time a client repeats its call.
const MAX_WATCHES: usize = 4096;
/// How long a watch is kept after the last call of its client.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The watch of one client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Watch {
    /// Rises with each change of the lock. It begins at the leader's clock, so that a client receives a new number from
    /// a new leader too. A number that followed from the state of the lock would not do: the client may have read the
    /// lock in another state in between, whose notification was lost.
    version: u64,
    /// When the client last repeated its call.
    called_at: Instant,
}

/// The watches at a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Watches {
    /// The watches by lock, client and request number.
    watches: BTreeMap<(Key, RaftId, RequestNumber), Watch>,
    /// The locks that have changed since the last notification.
    changed: BTreeSet<Key>,
}

impl Watches {
    /// Reports the current version of a lock, and from now on each change.
    ///
    /// There is always a reply, because the client would take silence for a leader that is unreachable.
    pub(super) fn watch(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        key: &Key,
        actions: &mut Actions,
    ) {
        let id = (key.clone(), from, request);
        let version = self
            .watches
            .remove(&id)
            .map_or(cx.now.as_nanos(), |watch| watch.version);
        if self.watches.len() >= MAX_WATCHES {
            self.watches
                .retain(|_, watch| cx.now - watch.called_at < WATCH_TIMEOUT);
        }
        if self.watches.len() < MAX_WATCHES {
            self.watches.insert(
                id,
                Watch {
                    version,
                    called_at: cx.now,
                },
            );
        }
        actions
            .replies
            .push((from, LockReply::Watched { request, version }));
    }

    /// Records which lock an effect has changed.
    pub(super) fn record(&mut self, cx: &LeaseContext<'_>, effect: &Effect) {
        if !self.watches.is_empty() {
            self.changed.extend(changed_key(effect, cx.table).cloned());
        }
    }

    /// Notifies the clients that watch a changed lock. Each watch gets one notification for all recorded changes,
    /// because one entry can free thousands of units of a lock.
    pub(super) fn notify(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        let lowest_id = RaftId::first(NodeId::from_bytes([0; 16]));
        while let Some(key) = self.changed.pop_first() {
            let watches = self
                .watches
                .range_mut((key.clone(), lowest_id, RequestNumber(0))..);
            for (&(_, owner, request), watch) in watches.take_while(|((watched, ..), _)| *watched == key) {
                let version = watch.version + 1;
                watch.version = version;
                if cx.now - watch.called_at < WATCH_TIMEOUT {
                    actions
                        .replies
                        .push((owner, LockReply::Watched { request, version }));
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
