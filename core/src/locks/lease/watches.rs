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
use alloc::collections::BTreeMap;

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

/// The watches by lock, client and request number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Watches(BTreeMap<(Key, RaftId, RequestNumber), Watch>);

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
            .0
            .remove(&id)
            .map_or(cx.now.as_nanos(), |watch| watch.version);
        if self.0.len() >= MAX_WATCHES {
            self.0.retain(|_, watch| cx.now - watch.called_at < WATCH_TIMEOUT);
        }
        if self.0.len() < MAX_WATCHES {
            self.0.insert(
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
        for (&(_, owner, request), watch) in watches.take_while(|((watched, ..), _)| watched == key) {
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
