//! Log events about locks.

use super::Lease;
use crate::log::{LOCKS, ms, warn_limited};
use crate::shared::Shared;
use quorate_core::{Duration, LockError, LockKey, LostReason, NodeId};
use tracing::{Span, debug, info};

/// Creates the span that lasts from a lock request to its grant or refusal, as a child of the caller's span.
pub(crate) fn lock_span(key: &str, wait: Option<Duration>) -> Span {
    let wait_ms = match wait {
        Some(Duration::MAX) => None,
        wait => Some(ms(wait.unwrap_or_default())),
    };
    tracing::debug_span!(target: LOCKS, "lock", key, wait_ms)
}

pub(crate) fn lock_granted(node: NodeId, span: &Span, lease: &Lease, waited: Duration) {
    let key = lease.key();
    let token = lease.token();
    let waited_ms = ms(waited);
    debug!(target: LOCKS, parent: span, %node, key, token, waited_ms, "lock acquired");
}

pub(crate) fn lock_refused(node: NodeId, span: &Span, error: &LockError, waited: Duration) {
    debug!(target: LOCKS, parent: span, %node, %error, waited_ms = ms(waited), "lock request refused");
}

pub(crate) fn lock_at_risk(shared: &Shared, node: NodeId, lease: &Lease, left: Duration) {
    let key = lease.key();
    let token = lease.token();
    let left_ms = ms(left);
    warn_limited!(shared, LOCKS, "", "lock at risk: renewal is overdue", %node, key, token, left_ms);
}

pub(crate) fn lock_suspended(shared: &Shared, node: NodeId, lease: &Lease) {
    let key = lease.key();
    let token = lease.token();
    warn_limited!(
        shared, LOCKS, "",
        "lease suspended: pausing its work until it is renewed or lost",
        %node, key, token
    );
}

pub(crate) fn lock_lost(shared: &Shared, node: NodeId, lease: &Lease, reason: LostReason, held: Duration) {
    let key = lease.key();
    let token = lease.token();
    let held_ms = ms(held);

    match reason {
        LostReason::Revoked | LostReason::Leaving => {
            info!(target: LOCKS, %node, key, token, %reason, held_ms, "lock taken from its holder");
        }
        _ => warn_limited!(shared, LOCKS, "", "lock lost", %node, key, token, %reason, held_ms),
    }
}

/// `most_requested` returns the lock with the most of this node's open requests, and their number.
pub(crate) fn request_refused(
    shared: &Shared,
    node: NodeId,
    error: &LockError,
    most_requested: impl FnOnce() -> Option<(LockKey, usize)>,
) {
    const MESSAGE: &str = "refusing lock requests because too many are in flight";

    // The search is too slow for each of a flood of refusals, so `warn_limited!` would not do.
    if shared.warnings.admit(shared.now(), LOCKS, MESSAGE, "") {
        let (key, requests) = most_requested().unzip();
        let key = key.as_deref();
        tracing::warn!(target: LOCKS, %node, %error, key, requests, "{MESSAGE}");
    }
}

pub(crate) fn too_many_queries(shared: &Shared, node: NodeId, kind: &str) {
    let error = LockError::TooManyRequests;
    warn_limited!(
        shared, LOCKS, "",
        "refusing lock queries because too many are in flight",
        %node, kind, %error
    );
}

pub(crate) fn waiting_for_own_reader(shared: &Shared, node: NodeId, lease: &Lease, waited: Duration) {
    let key = lease.key();
    let token = lease.token();
    let waited_ms = ms(waited);
    warn_limited!(
        shared, LOCKS, "",
        "possible deadlock: waiting for a lock that this node holds in shared mode; if the same task holds \
         it, release it first",
        %node, key, token, waited_ms
    );
}

pub(crate) fn release_overdue(shared: &Shared, node: NodeId, lease: &Lease, waited: Duration) {
    let key = lease.key();
    let token = lease.token();
    let waited_ms = ms(waited);
    warn_limited!(
        shared, LOCKS, "",
        "waiting to release a lock: its work ended, but a thread, task or value still has its `Lease`; if \
         that lease is only stored, use `Lease::weak`",
        %node, key, token, waited_ms
    );
}

pub(crate) fn lock_outlived(shared: &Shared, node: NodeId, lease: &Lease) {
    let key = lease.key();
    let token = lease.token();
    warn_limited!(
        shared, LOCKS, "",
        "a lock expired before its guard and leases were dropped, so work may overlap with the next holder",
        %node, key, token
    );
}

pub(crate) fn lock_left_to_expire(shared: &Shared, node: NodeId, lease: &Lease) {
    let key = lease.key();
    let token = lease.token();
    warn_limited!(
        shared, LOCKS, "",
        "the node stopped while a `Lease` still existed, so its work may overlap with the next holder",
        %node, key, token
    );
}

pub(crate) fn staying_for_lock(shared: &Shared, node: NodeId, lease: &Lease) {
    let key = lease.key();
    let token = lease.token();
    warn_limited!(
        shared, LOCKS, "",
        "staying after the shutdown to renew a lock, until its `Lease` is dropped or the process ends; if that \
         lease is only stored, use `Lease::weak`",
        %node, key, token
    );
}

pub(crate) fn lock_released(node: NodeId, lease: &Lease, held: Duration) {
    let key = lease.key();
    let token = lease.token();
    let held_ms = ms(held);
    debug!(target: LOCKS, %node, key, token, held_ms, "lock released");
}
