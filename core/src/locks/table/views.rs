//! Read access to the lock table.

use super::{Holder, Lock, Record, Request, Table, Waiter};
use crate::base::{NodeId, RaftId};
use crate::locks::key::Key;
use crate::locks::numbers::{RequestNumber, Token};
use crate::locks::runs::{RunRecord, Runs};
use alloc::vec::Vec;
use core::ops::Bound;

impl Table {
    /// Returns the tokens that a replica holds.
    pub fn tokens_of(&self, owner: RaftId) -> Vec<Token> {
        let Some(entry) = self.owners.get(&owner) else {
            return Vec::new();
        };

        entry
            .requests
            .values()
            .filter_map(|request| match request {
                &Request::Granted(token) => Some(token),
                Request::Waits(..) | Request::Ended => None,
            })
            .collect()
    }

    /// Returns the holder of a token, and the name of its lock.
    pub fn holder(&self, token: Token) -> Option<(&Key, &Holder)> {
        self.holders
            .get(&token)
            .map(|holding| (&holding.key, &holding.holder))
    }

    /// Returns the holders of a lock with their tokens, in the order of their grants.
    pub fn holders_of<'a>(&'a self, lock: &'a Lock) -> impl Iterator<Item = (Token, &'a Holder)> {
        lock.tokens()
            .filter_map(|token| Some((token, &self.holders.get(&token)?.holder)))
    }

    /// Returns a lock that is held or waited for.
    pub fn lock(&self, key: &str) -> Option<&Lock> {
        self.locks.get(key)
    }

    /// Returns all locks that are held or waited for, in the order of their keys.
    pub fn locks(&self) -> impl Iterator<Item = (&Key, &Lock)> {
        self.locks.iter()
    }

    /// Returns the number of those locks.
    pub fn lock_count(&self) -> usize {
        self.locks.len()
    }

    /// Returns the locks whose keys are `first` or later, in the order of their keys.
    pub(crate) fn locks_from(&self, first: &str) -> impl Iterator<Item = (&Key, &Lock)> {
        self.locks.range(Bound::Included(first))
    }

    /// Returns the process of each replica in the table. A process with several replicas appears several
    /// times.
    pub fn owners(&self) -> impl Iterator<Item = NodeId> {
        self.owners.keys().map(|raft_id| raft_id.node)
    }

    /// Returns whether any replica of a process is in the table.
    pub fn contains_node(&self, node: NodeId) -> bool {
        self.owners_of(node).next().is_some()
    }

    /// Returns whether a replica is in the table.
    pub(crate) fn contains_replica(&self, raft_id: RaftId) -> bool {
        self.owners.contains_key(&raft_id)
    }

    /// Returns the largest number of replicas that any one process has in the table.
    pub(crate) fn most_replicas(&self) -> usize {
        let mut most = 0;
        let mut current_node = None;
        let mut replicas = 0;

        // The replicas of one process are adjacent, so look for the longest run.
        for node in self.owners() {
            if current_node != Some(node) {
                current_node = Some(node);
                replicas = 0;
            }
            replicas += 1;
            most = most.max(replicas);
        }

        most
    }

    /// Returns all held tokens.
    pub fn tokens(&self) -> impl Iterator<Item = Token> {
        self.holders.keys().copied()
    }

    /// Returns all waiters, with the names of their locks.
    pub fn waiters(&self) -> impl Iterator<Item = (&Key, &Waiter)> {
        self.locks
            .iter()
            .flat_map(|(key, lock)| lock.queue.values().map(move |waiter| (key, waiter)))
    }

    /// Returns the number of holders of all locks.
    pub(crate) fn holder_count(&self) -> usize {
        self.holders.len()
    }

    /// Returns the number of waiters for all locks.
    pub(crate) const fn waiter_count(&self) -> usize {
        self.waiting
    }

    /// Returns the number of waiters according to the owners' requests.
    #[cfg(test)]
    pub(crate) fn waiting_requests(&self) -> usize {
        let requests = self.owners.values().flat_map(|entry| entry.requests.values());
        requests
            .filter(|request| matches!(request, Request::Waits(..)))
            .count()
    }

    /// Returns the token of a request, if it is granted and the lock is still held.
    pub fn granted(&self, owner: RaftId, request: RequestNumber) -> Option<Token> {
        match self.owners.get(&owner)?.requests.get(&request)? {
            &Request::Granted(token) => Some(token),
            Request::Waits(..) | Request::Ended => None,
        }
    }

    /// Returns the lock that a request waits for.
    pub fn waits_for(&self, owner: RaftId, request: RequestNumber) -> Option<&Key> {
        match self.owners.get(&owner)?.requests.get(&request)? {
            Request::Waits(key, _) => Some(key),
            Request::Granted(_) | Request::Ended => None,
        }
    }

    /// Returns whether a request has ended, so that it will never be granted.
    pub fn has_ended(&self, owner: RaftId, request: RequestNumber) -> bool {
        self.owners.get(&owner).is_some_and(|entry| {
            let state = entry.requests.get(&request);
            matches!(state, Some(Request::Ended)) || (state.is_none() && request < entry.lowest_open)
        })
    }

    /// Returns the lowest open request of a replica. Every lower request has ended, unless the table still
    /// has it.
    pub fn lowest_open_of(&self, owner: RaftId) -> RequestNumber {
        self.owners
            .get(&owner)
            .map_or(RequestNumber(0), |entry| entry.lowest_open)
    }

    /// Returns whether a process neither holds nor waits for a lock.
    pub fn is_idle(&self, node: NodeId) -> bool {
        self.owners_of(node)
            .filter_map(|raft_id| self.owners.get(&raft_id))
            .all(|entry| entry.requests.values().all(|request| *request == Request::Ended))
    }

    /// Returns the size of the table in bytes: the keys and metadata of all holders and waiters, the keys of
    /// finished runs, and 64 bytes for each of them.
    pub const fn bytes(&self) -> usize {
        self.bytes + self.runs.bytes()
    }

    /// Returns the record of a scheduled job, if the table has one.
    pub fn run_record(&self, key: &Key) -> Option<RunRecord> {
        self.runs.get(key).cloned()
    }

    /// Returns the records of all scheduled jobs.
    pub(in crate::locks) const fn runs(&self) -> &Runs {
        &self.runs
    }

    /// Returns whether the members have handed over their records of planned runs to this group.
    pub const fn is_handed_over(&self) -> bool {
        self.is_handed_over
    }

    /// Returns the most recent revocations, oldest first.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.iter()
    }

    /// Returns whether a token is among the recent revocations.
    pub(in crate::locks) fn was_revoked(&self, token: Token) -> bool {
        self.records().any(|record| record.token == token)
    }
}
