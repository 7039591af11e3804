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
use crate::locks::table::{Lock, Table};
use alloc::collections::BTreeMap;

/// Maximum number of watches. Beyond it, a client gets the state of the lock only when it repeats its call.
const MAX_WATCHES: usize = 4096;
/// How long a watch is kept after the last call of its client.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Last reported version and time of the last call, by lock, client and request number.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Watches(BTreeMap<(Key, RaftId, RequestNumber), (u64, Instant)>);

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
        let watch = (key.clone(), from, request);
        if !self.0.contains_key(&watch) && self.0.len() >= MAX_WATCHES {
            self.0.retain(|_, (_, at)| cx.now - *at < WATCH_TIMEOUT);
        }
        let version = version(cx.table, key);
        if self.0.contains_key(&watch) || self.0.len() < MAX_WATCHES {
            self.0.insert(watch, (version, cx.now));
        }
        actions
            .replies
            .push((from, LockReply::Watched { request, version }));
    }

    /// Notifies the clients that watch the changed lock.
    pub(super) fn notify(&mut self, cx: &LeaseContext<'_>, effect: &Effect, actions: &mut Actions) {
        if self.0.is_empty() {
            return;
        }
        let Some(key) = effect.changed_key(cx.table) else {
            return;
        };
        let lowest_id = RaftId::first(NodeId::from_bytes([0; 16]));
        let watches = self.0.range_mut((key.clone(), lowest_id, RequestNumber(0))..);
        let mut watches = watches
            .take_while(|((watched_key, ..), _)| watched_key == key)
            .peekable();
        if watches.peek().is_none() {
            return;
        }
        let current = version(cx.table, key);
        for ((_, owner, request), (reported, at)) in watches {
            if *reported != current && cx.now - *at < WATCH_TIMEOUT {
                *reported = current;
                let (request, version) = (*request, current);
                actions
                    .replies
                    .push((*owner, LockReply::Watched { request, version }));
            }
        }
    }
}

/// Returns a number that differs after the lock was granted, freed or revoked, or after its queue has changed.
///
/// The number is the same at every leader. It is never 0, and it is 1 for a lock without holders and waiters.
fn version(table: &Table, key: &Key) -> u64 {
    table.lock(key).map_or(1, Lock::version)
}
