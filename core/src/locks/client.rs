//! A node's lock client: its requests, its locks, and the ends of their leases.
//!
//! The client has deadlines but no clock: its caller passes in the time and the current leader. Each part of
//! the client owns its state and deadlines, and [`Client`] passes results between them. That happens in
//! `commands.rs` for the application's commands, in `replies.rs` for the leader's replies, and here for all
//! other input.

mod acquires;
mod burst;
mod clock;
mod commands;
mod flights;
mod leases;
mod lines;
mod link;
mod pager;
mod pending;
mod queries;
mod records;
mod releases;
mod replies;
#[cfg(test)]
mod tests;
mod window;

use super::Actions;
use super::call::LockCall;
use super::error::LockError;
use super::key::Key;
use super::limits::LockLimits;
use super::numbers::{LockId, RequestNumber, Token};
use super::outcome::LostReason;
use super::runs::{RunBatch, Runs};
use crate::base::{Duration, GroupId, Instant, NodeId, RaftId, earliest};
use acquires::Acquires;
use alloc::collections::BTreeSet;
use leases::LocalLeases;
use link::Link;
use queries::Queries;
use records::Records;
use releases::Releases;

/// Interval before the first retransmission of a call, until the path to the leader has been measured.
const RESEND_AFTER: Duration = Duration::from_millis(200);
/// Maximum interval between retransmissions of a call, unless an answer takes longer.
const MAX_RESEND_AFTER: Duration = Duration::from_secs(1);

/// The lock client of one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Client {
    max_ttl: u32,
    /// The last number that was used for an id. A query is also sent under this number.
    last_number: RequestNumber,
    link: Link,
    acquires: Acquires,
    leases: LocalLeases,
    releases: Releases,
    queries: Queries,
    records: Records,
}

impl Client {
    /// Creates a client for a node with these limits.
    pub fn new(limits: LockLimits) -> Self {
        let mut client = Self {
            max_ttl: limits.max_ttl,
            leases: LocalLeases::new(limits.drift_permille),
            ..Self::default()
        };
        client.records.set_room(limits.room_for_runs() as usize);
        client
    }

    /// Sets the leader that receives the calls, or `None` if it is unknown.
    pub fn set_leader(&mut self, now: Instant, leader: Option<(GroupId, RaftId)>) {
        if self.link.leader() == leader {
            return;
        }

        self.link.set_leader(leader);
        self.resend(now);
    }

    /// Sets whether this node knows of a leader with a quorum and a mandate. Only that time counts against a
    /// suspended lease.
    pub(crate) fn set_served(&mut self, now: Instant, is_served: bool) {
        self.leases.set_served(now, is_served);
    }

    /// Makes all outstanding calls due, because the leader has either not received them or dropped them.
    pub(crate) fn resend(&mut self, now: Instant) {
        self.link.clock.reset_backoff();
        self.leases.resend(now);
        self.acquires.resend(now);
        self.releases.resend(now);
        self.queries.resend(now);
        self.records.resend(now);
    }

    /// Ends expired leases and requests, and sends the calls that are due.
    pub fn handle_timeout(&mut self, now: Instant, out: &mut Actions) {
        self.expire_leases(now, out);
        self.acquires.expire(now, &mut self.link, out);
        self.releases.expire(now, out);

        self.leases.send_due(now, out);

        self.send_requests(now, out);
        self.records.send_due(now, &mut self.link, out);
        self.queries.send_due(now, &mut self.link, out);

        // If the leader does not answer directly in time, later calls are relayed.
        if !out.calls.is_empty() {
            self.link.on_call(now);
        }
    }

    /// Sends the releases and acquires that are due. Releases go first, because an acquire may be for the same lock.
    fn send_requests(&mut self, now: Instant, out: &mut Actions) {
        let start = out.calls.len();
        self.acquires.send_due(now, &mut self.link, out);
        for call in &out.calls[start..] {
            if let LockCall::Acquire { spec, .. } = call {
                self.releases.expedite(now, &spec.key, &mut self.link);
            }
        }

        let acquires = out.calls.len() - start;
        self.releases.send_due(now, &self.records, &mut self.link, out);
        out.calls[start..].rotate_left(acquires);
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let times = [
            self.leases.next_timeout(),
            self.acquires.next_timeout(&self.link),
            self.releases.next_timeout(&self.link),
            self.queries.next_timeout(&self.link),
            self.records.next_timeout(&self.link),
        ];
        times.into_iter().fold(None, earliest)
    }

    fn expire_leases(&mut self, now: Instant, out: &mut Actions) {
        for (token, key) in self.leases.expire(now, out) {
            self.release_token(now, token, Some(key));
        }
    }

    /// Starts asking the group to release a lock. `key` is `None` if this client does not know the key.
    fn release_token(&mut self, now: Instant, token: Token, key: Option<Key>) {
        debug_assert!(!self.leases.contains(token), "the local lease ends first");
        self.releases.insert(now, token, key, &mut self.link);
    }

    /// **SAFETY (abandon)** Tells all holders to stop, because the replica is ending. Each local lease
    /// remains until it is released or expires, since its holder may be relying on the last reported end. The
    /// next replica retries the open requests.
    pub fn abandon_group(&mut self, now: Instant, reason: LostReason, out: &mut Actions) {
        self.expire_leases(now, out);
        self.leases.abandon(None, reason, out);
        self.releases.abandon(now, &mut self.link, out);
        self.acquires.abandon(now, &mut self.link);
    }

    /// Tells the holders of all other groups to stop, because `group` has taken their place.
    pub(crate) fn abandon_all_but(&mut self, group: GroupId, reason: LostReason, out: &mut Actions) {
        self.leases.abandon(Some(group), reason, out);
    }

    /// Tells all holders to stop except those of the `kept` locks, and fails all requests. The node leaves once all
    /// locks are released.
    pub fn leave(&mut self, now: Instant, kept: &BTreeSet<LockId>, out: &mut Actions) {
        self.leases.leave(kept, out);
        self.acquires
            .fail_all(now, LockError::Leaving, &mut self.link, out);
        self.queries
            .fail_all(now, LockError::Leaving, &mut self.link, out);
    }

    /// Fails the requests that no leader can answer, because there is no quorum.
    ///
    /// A request that waits stays open until its deadline, since the quorum may return. So do other requests,
    /// unless it is `certain` that no more voters will be found.
    pub fn quorum_missing(&mut self, now: Instant, error: LockError, certain: bool, out: &mut Actions) {
        self.acquires
            .fail_unanswered(now, error, certain, &mut self.link, out);
    }

    /// Keeps the run records of a replica that is ending, for the next group.
    pub(crate) fn keep_runs(&mut self, batches: &[RunBatch]) {
        self.records.keep(batches);
    }

    pub(super) const fn known_runs(&self) -> &Runs {
        self.records.known()
    }

    /// Sets the group that receives this process's run records, and whether its leader is waiting for them.
    pub(crate) fn hand_over_to(&mut self, now: Instant, group: Option<GroupId>, is_awaited: bool) {
        self.records.set_target(now, group, is_awaited, &mut self.link);
    }

    /// Returns whether this process has records that the group has not committed.
    pub(crate) fn has_pending_runs(&self) -> bool {
        self.records.has_pending()
    }

    /// Returns whether the application is waiting for a release to be confirmed.
    pub(crate) fn awaits_confirmation(&self) -> bool {
        self.releases.is_any_awaited()
    }

    /// Returns the maximum length of a lease, in milliseconds.
    pub const fn max_ttl(&self) -> u32 {
        self.max_ttl
    }

    /// Returns the group that receives the calls.
    pub(crate) fn group(&self) -> Option<GroupId> {
        self.link.leader().map(|(group, _)| group)
    }

    /// Returns the node that receives the calls.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.link.leader().map(|(_, leader)| leader.node)
    }

    /// Returns whether calls need relaying because the leader is not answering directly. Other nodes may
    /// still be able to reach it.
    pub(crate) fn needs_relay(&self, now: Instant) -> bool {
        self.link.needs_relay(now)
    }

    /// Returns the id, key, token and local lease end of each held lock.
    pub fn held(&self) -> impl Iterator<Item = (LockId, &Key, Token, Instant)> {
        self.leases.iter()
    }

    /// Returns the number of held locks.
    pub(crate) fn held_count(&self) -> usize {
        self.leases.len()
    }

    /// Returns whether a held lock is at risk.
    pub fn is_at_risk(&self, id: LockId) -> bool {
        self.leases.is_at_risk(id)
    }

    /// Returns whether a lease that this client has reported may still be in use.
    pub fn is_holder(&self) -> bool {
        self.held_count() > 0
    }

    /// Returns the number of open lock requests.
    pub fn open_requests(&self) -> usize {
        self.acquires.len()
    }

    /// Returns the number of lock requests that no leader has answered within a second, and of those that wait
    /// for room behind them.
    pub fn unanswered_requests(&self, now: Instant) -> usize {
        self.acquires.count_unanswered(now)
    }
}
