//! The replicated lock table: locks with holders and queues, and the requests that have ended.
//!
//! The table uses no clock and no randomness, so all replicas compute the same table.

mod snapshot;
#[cfg(test)]
mod tests;
mod views;

use super::call::{Denial, LockSpec};
use super::change::{Change, Effect};
use super::holders::Holders;
use super::key::Key;
use super::limits::cost;
use super::numbers::{RequestNumber, Token};
use super::runs::Runs;
use super::tokens::MAX_TOKEN;
use crate::base::{ChurnMap, NodeId, RaftId, RisingMap};
use crate::wire::Wire as _;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use core::cmp::Reverse;

/// Maximum number of revocation records. Only the newest are kept.
const MAX_RECORDS: usize = 64;

/// The holder of a lock, or of some of its units.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Holder {
    /// Replica that holds the lock.
    pub owner: RaftId,
    /// Request number.
    pub request: RequestNumber,
    /// Held units.
    pub units: u32,
    /// Length of the lease, in milliseconds.
    pub ttl: u32,
    /// Whether the lock was granted from the queue.
    pub queued: bool,
    /// Whether the lock is revoked and its holder has not stopped yet.
    pub revoked: bool,
    /// Metadata that other nodes can see, in wire format.
    pub metadata: Bytes,
}

/// A request that is waiting for a lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Waiter {
    /// Replica that waits.
    pub owner: RaftId,
    /// Request number.
    pub request: RequestNumber,
    /// Parameters of the request.
    pub spec: LockSpec,
}

/// A waiter's position in the queue of a lock. Higher priorities come first, then earlier arrivals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueuePosition {
    priority: Reverse<u8>,
    arrival: u64,
}

impl QueuePosition {
    const fn new(priority: u8, arrival: u64) -> Self {
        Self {
            priority: Reverse(priority),
            arrival,
        }
    }

    /// Returns a pair of numbers that sorts the same way as the positions.
    pub(super) fn order(self) -> (u64, u64) {
        (u64::from(u8::MAX - self.priority.0), self.arrival)
    }
}

/// A lock that is held or waited for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lock {
    capacity: u32,
    holders: Holders,
    queue: BTreeMap<QueuePosition, Waiter>,
}

impl Lock {
    fn new(capacity: u32) -> Self {
        Self {
            capacity,
            holders: Holders::default(),
            queue: BTreeMap::new(),
        }
    }

    /// Returns the total units.
    pub const fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Returns the tokens of the holders, in the order of their grants.
    pub fn tokens(&self) -> impl Iterator<Item = Token> {
        self.tokens_from(Token::NONE)
    }

    /// Returns the tokens of the holders that are `lowest` or higher.
    pub(super) fn tokens_from(&self, lowest: Token) -> impl Iterator<Item = Token> {
        self.holders.iter_from(lowest)
    }

    /// Returns the waiters, the next one first.
    pub fn queue(&self) -> impl Iterator<Item = &Waiter> {
        self.queue.values()
    }

    pub(super) fn last_waiter(&self) -> Option<&Waiter> {
        self.queue.values().next_back()
    }

    /// Returns the waiters that have this priority.
    pub(super) fn queue_of(&self, priority: u8) -> impl Iterator<Item = &Waiter> {
        let places = QueuePosition::new(priority, 0)..=QueuePosition::new(priority, u64::MAX);
        self.queue.range(places).map(|(_, waiter)| waiter)
    }

    /// Returns the waiters with their positions, starting at the position with this
    /// [`order`](QueuePosition::order).
    pub(super) fn places_from(
        &self,
        (rank, arrival): (u64, u64),
    ) -> impl Iterator<Item = (&QueuePosition, &Waiter)> {
        let priority = u8::MAX - u8::try_from(rank).unwrap_or(u8::MAX);
        self.queue.range(QueuePosition::new(priority, arrival)..)
    }

    /// Assigns free units to the token after `last_token`, and returns that token.
    fn take_units(&mut self, units: u32, last_token: &mut u64) -> Token {
        debug_assert!(units <= self.free(), "held units stay within the capacity");
        // Never saturates: a leader appends no grant that could get a token above `MAX_TOKEN`.
        *last_token = last_token.saturating_add(1);

        let token = Token(*last_token);
        self.holders.push(token, units);
        token
    }

    /// Returns the reason to deny a request whose capacity or units do not suit this lock, if there is one.
    fn check_units(&self, spec: &LockSpec) -> Option<Denial> {
        if spec.capacity != self.capacity {
            Some(Denial::OtherCapacity(self.capacity))
        } else if spec.units == 0 || spec.units > self.capacity {
            Some(Denial::Invalid)
        } else {
            None
        }
    }

    /// Describes who has this lock, for a requester that is not willing to wait for it.
    fn held_denial(&self, holders: &RisingMap<Token, Holding>, requester: RaftId) -> Denial {
        let token = self.holders.first().unwrap_or(Token::NONE);
        let first_holder = holders.get(&token).map(|holding| holding.holder.owner);
        let first_waiter = self.queue().next().map(|waiter| waiter.owner);

        Denial::Held {
            token,
            owner: first_holder.or(first_waiter).unwrap_or(requester).node,
            // The table has no clock, so the leader fills in the remaining time.
            left: 0,
            waiting: u32::try_from(self.queue.len()).unwrap_or(u32::MAX),
        }
    }

    fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.queue.is_empty()
    }

    /// Returns the number of waiters.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Returns the free units.
    pub fn free(&self) -> u32 {
        self.free_without(0)
    }

    /// Returns how many units would be free if the holders released `units` of theirs.
    pub(super) fn free_without(&self, units: u64) -> u32 {
        let held = self.holders.units().saturating_sub(units);
        // The held units never exceed the capacity.
        let held = u32::try_from(held).unwrap_or(u32::MAX);
        self.capacity.saturating_sub(held)
    }
}

/// State of a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Request {
    /// Waits for this lock, at this position in the queue.
    Waits(Key, QueuePosition),
    /// Holds the lock with this token.
    Granted(Token),
    Ended,
}

/// The requests of one replica.
///
/// A request below `lowest_open` has ended, unless it is in `requests`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
struct Owner {
    lowest_open: RequestNumber,
    requests: RisingMap<RequestNumber, Request>,
}

impl Owner {
    /// Raises `lowest_open`, and drops the ended requests below it. Waiting and granted requests stay.
    fn raise_lowest_open(&mut self, lowest_open: RequestNumber) {
        if lowest_open <= self.lowest_open {
            return;
        }

        // There are no ended requests below the old value, so the search can start there.
        let ended: Vec<_> = self
            .requests
            .iter_from(self.lowest_open)
            .take_while(|&(&id, _)| id < lowest_open)
            .filter(|(_, request)| matches!(request, Request::Ended))
            .map(|(&id, _)| id)
            .collect();
        for id in ended {
            self.requests.remove(&id);
        }

        self.lowest_open = lowest_open;
    }

    /// Ends a request. Below `lowest_open`, ended requests are not stored.
    fn end(&mut self, request: RequestNumber) {
        if request < self.lowest_open {
            self.requests.remove(&request);
        } else {
            self.requests.insert(request, Request::Ended);
        }
    }
}

/// Record of a revocation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    /// Process that requested the revocation.
    pub by: NodeId,
    /// Name of the lock.
    pub key: Key,
    /// Revoked token.
    pub token: Token,
    /// Replica that held the lock.
    pub owner: RaftId,
}

/// A holder, together with the name of its lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Holding {
    key: Key,
    holder: Holder,
}

/// The replicated lock table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Table {
    locks: ChurnMap<Key, Lock>,
    /// The holder of each token in `locks`.
    holders: RisingMap<Token, Holding>,
    owners: BTreeMap<RaftId, Owner>,
    /// The most recent revocations, oldest first.
    records: VecDeque<Record>,
    runs: Runs,
    /// Whether the members have handed over their records of planned runs to this group. No run begins until
    /// they have.
    is_handed_over: bool,
    /// The last token that was granted, or the group's token base before the first grant.
    last_token: u64,
    /// Number of requests that have ever waited.
    arrivals: u64,
    /// Number of waiters for all locks.
    waiting: usize,
    /// Sum of [`cost`] over all holders and waiters.
    bytes: usize,
}

impl Table {
    /// Creates the empty table of a group. Its tokens are above `token_base`.
    pub fn new(token_base: u64) -> Self {
        Self {
            last_token: token_base,
            ..Self::default()
        }
    }

    /// Decodes the table in a snapshot of the group with this token base. `None` if it is malformed.
    pub fn restore(token_base: u64, data: &[u8]) -> Option<Self> {
        Self::decode(data).filter(|table| (token_base..=MAX_TOKEN).contains(&table.last_token))
    }

    /// Returns the table as it is written into a snapshot.
    #[cfg(feature = "simulation")]
    pub fn save(&self) -> Vec<u8> {
        self.encode()
    }

    /// Returns the last token that was granted, or the token base before the first grant.
    pub const fn last_token(&self) -> u64 {
        self.last_token
    }

    /// Makes the next lists cheaper. It changes no result.
    pub(super) fn prepare_list(&mut self) {
        self.locks.sort();
    }

    /// Applies a change, and returns its effects.
    pub fn apply(&mut self, change: &Change) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.apply_into(change, &mut effects);
        effects
    }

    /// Applies a change, and writes its effects into an empty vector.
    pub(super) fn apply_into(&mut self, change: &Change, effects: &mut Vec<Effect>) {
        debug_assert!(effects.is_empty());

        match change {
            &Change::Acquire {
                owner,
                request,
                lowest_open,
                ref spec,
                ..
            } => effects.extend(self.acquire(owner, request, lowest_open, spec)),
            &Change::Grant {
                ref key,
                owner,
                request,
                ..
            } => {
                let effect = self
                    .grant(key, owner, request)
                    .unwrap_or_else(|| Effect::NotGranted {
                        owner,
                        request,
                        key: key.clone(),
                    });
                effects.push(effect);
            }
            &Change::Release { owner, token } => {
                if self
                    .holder(token)
                    .is_some_and(|(_, holder)| holder.owner == owner)
                {
                    effects.extend(self.free(token));
                }
            }
            &Change::Record {
                owner,
                number,
                room,
                ref batch,
            } => {
                self.runs.merge(batch, room as usize);
                effects.push(Effect::Recorded { owner, number });
            }
            Change::HandedOver => self.is_handed_over = true,
            &Change::LiftTokens { floor } => self.last_token = self.last_token.max(floor),
            &Change::Raise { owner, token, ttl } => {
                if let Some(Holding { holder, .. }) = self.holders.get_mut(&token)
                    && holder.owner == owner
                {
                    holder.ttl = holder.ttl.max(ttl);
                    effects.push(Effect::Raised { owner, token });
                }
            }
            &Change::Cancel {
                owner,
                request,
                lowest_open,
            } => self.cancel(owner, request, lowest_open, effects),
            &Change::Expire { token } => effects.extend(self.free(token)),
            &Change::Revoke { by, token } => self.revoke(by, token, effects),
            &Change::DropWaiter { owner, request } => effects.extend(self.end_waiting(owner, request)),
            &Change::DropOwner { node } => self.drop_owner(node, effects),
            &Change::ForgetOwner { node } => {
                if self.is_idle(node) {
                    self.owners.retain(|raft_id, _| raft_id.node != node);
                }
            }
        }

        debug_assert!(effects.iter().all(|effect| self.shows(effect)), "{effects:?}");
    }

    /// Returns whether the locks, the holders and the owners' requests are all consistent with an effect.
    fn shows(&self, effect: &Effect) -> bool {
        match *effect {
            Effect::Granted {
                owner,
                request,
                token,
                ref key,
                ..
            } => {
                let is_last = self
                    .lock(key)
                    .is_some_and(|lock| lock.holders.last() == Some(token));
                is_last && self.granted(owner, request) == Some(token) && self.holder(token).is_some()
            }
            Effect::Queued {
                owner,
                request,
                ref key,
            } => self.waits_for(owner, request) == Some(key),
            Effect::Freed { token, .. } => !self.holders.contains_key(&token),
            Effect::Ended { owner, request, .. } => self.waits_for(owner, request).is_none(),
            _ => true,
        }
    }

    /// Grants, queues or denies a request. Returns `None` if it is already queued or granted.
    fn acquire(
        &mut self,
        owner: RaftId,
        request: RequestNumber,
        lowest_open: RequestNumber,
        spec: &LockSpec,
    ) -> Option<Effect> {
        let entry = self.owners.entry(owner).or_default();
        entry.raise_lowest_open(lowest_open);

        // A late copy of a request that is queued, granted or has ended changes nothing.
        let state = entry.requests.get(&request);
        let has_ended = match state {
            Some(state) => matches!(state, Request::Ended),
            None => request < entry.lowest_open,
        };
        if has_ended {
            return Some(Effect::Ended {
                owner,
                request,
                key: None,
            });
        }
        if state.is_some() {
            return None;
        }

        let lock = self
            .locks
            .get_or_insert_with(spec.key.clone(), || Lock::new(spec.capacity));
        if let Some(reason) = lock.check_units(spec) {
            entry.requests.insert(request, Request::Ended);
            // The lock may have been created just for this request.
            self.remove_if_idle(&spec.key);
            return Some(Effect::Denied {
                owner,
                request,
                reason,
            });
        }

        // A new request never overtakes the queue, even if there are enough free units for it.
        if lock.queue.is_empty() && lock.free() >= spec.units {
            let token = lock.take_units(spec.units, &mut self.last_token);
            return Some(self.add_holder(token, owner, request, spec, false));
        }

        if !spec.wait {
            entry.requests.insert(request, Request::Ended);
            let reason = lock.held_denial(&self.holders, owner);
            return Some(Effect::Denied {
                owner,
                request,
                reason,
            });
        }

        self.arrivals = self.arrivals.saturating_add(1);
        let place = QueuePosition::new(spec.priority, self.arrivals);
        let waiter = Waiter {
            owner,
            request,
            spec: spec.clone(),
        };
        entry
            .requests
            .insert(request, Request::Waits(spec.key.clone(), place));
        lock.queue.insert(place, waiter);
        self.waiting += 1;
        self.bytes += cost(&spec.key, &spec.metadata);

        Some(Effect::Queued {
            owner,
            request,
            key: spec.key.clone(),
        })
    }

    /// Records the holder of a token that has just taken its units.
    fn add_holder(
        &mut self,
        token: Token,
        owner: RaftId,
        request: RequestNumber,
        spec: &LockSpec,
        queued: bool,
    ) -> Effect {
        let holder = Holder {
            owner,
            request,
            units: spec.units,
            ttl: spec.ttl,
            queued,
            revoked: false,
            metadata: spec.metadata.clone(),
        };
        self.bytes += cost(&spec.key, &spec.metadata);
        self.holders.insert(
            token,
            Holding {
                key: spec.key.clone(),
                holder,
            },
        );

        let entry = self.owners.entry(owner).or_default();
        entry.requests.insert(request, Request::Granted(token));

        Effect::Granted {
            owner,
            request,
            key: spec.key.clone(),
            token,
            queued,
        }
    }

    /// Grants a lock to a waiter, provided that it is first in the queue and its units are free.
    fn grant(&mut self, key: &Key, owner: RaftId, request: RequestNumber) -> Option<Effect> {
        let lock = self.locks.get_mut(key)?;

        // The queue may have changed since the leader appended the grant.
        let first = lock.queue.first_entry()?;
        let waiter = first.get();
        if waiter.owner != owner || waiter.request != request {
            return None;
        }
        let spec = waiter.spec.clone();
        if lock.free() < spec.units {
            return None;
        }

        lock.queue.pop_first();
        self.waiting -= 1;
        self.bytes = self.bytes.saturating_sub(cost(&spec.key, &spec.metadata));
        let token = lock.take_units(spec.units, &mut self.last_token);
        Some(self.add_holder(token, owner, request, &spec, true))
    }

    /// Removes the holder of a token, and ends its request.
    fn free(&mut self, token: Token) -> Option<Effect> {
        let Holding { key, holder } = self.holders.remove(&token)?;
        let owner = holder.owner;
        self.bytes = self.bytes.saturating_sub(cost(&key, &holder.metadata));

        if let Some(entry) = self.owners.get_mut(&owner) {
            entry.end(holder.request);
        }

        if let Some(lock) = self.locks.get_mut(&key) {
            lock.holders.remove(token, holder.units);
            if lock.is_idle() {
                self.locks.remove(&key);
            }
        }

        Some(Effect::Freed { owner, key, token })
    }

    fn remove_if_idle(&mut self, key: &Key) {
        if self.locks.get(key).is_some_and(Lock::is_idle) {
            self.locks.remove(key);
        }
    }

    fn cancel(
        &mut self,
        owner: RaftId,
        request: RequestNumber,
        lowest_open: RequestNumber,
        effects: &mut Vec<Effect>,
    ) {
        let entry = self.owners.entry(owner).or_default();
        entry.raise_lowest_open(lowest_open);

        match entry.requests.get(&request) {
            Some(Request::Waits(..)) => effects.extend(self.end_waiting(owner, request)),
            Some(&Request::Granted(token)) => effects.extend(self.free(token)),
            Some(Request::Ended) => {}
            // The acquire may still arrive, and must not be granted when it does.
            None => entry.end(request),
        }

        effects.push(Effect::Ended {
            owner,
            request,
            key: None,
        });
    }

    /// Removes a request from its queue. Returns `None` if it is not queued.
    fn end_waiting(&mut self, owner: RaftId, request: RequestNumber) -> Option<Effect> {
        let entry = self.owners.get_mut(&owner)?;
        let Request::Waits(key, place) = entry.requests.get(&request)? else {
            return None;
        };
        let key = key.clone();
        let place = *place;
        entry.end(request);

        let waiter = self.locks.get_mut(&key)?.queue.remove(&place)?;
        self.waiting -= 1;
        self.bytes = self.bytes.saturating_sub(cost(&key, &waiter.spec.metadata));
        self.remove_if_idle(&key);

        Some(Effect::Ended {
            owner,
            request,
            key: Some(key),
        })
    }

    /// Marks a holder as revoked. It keeps the lock until it releases it or its lease ends.
    fn revoke(&mut self, by: NodeId, token: Token, effects: &mut Vec<Effect>) {
        let Some(Holding { key, holder }) = self.holders.get_mut(&token) else {
            return;
        };
        let owner = holder.owner;

        if !holder.revoked {
            holder.revoked = true;
            if self.records.len() >= MAX_RECORDS {
                self.records.pop_front();
            }
            self.records.push_back(Record {
                by,
                key: key.clone(),
                token,
                owner,
            });
        }

        effects.push(Effect::Revoked { owner, token });
    }

    /// Ends all leases and requests of a process, and forgets its replicas.
    fn drop_owner(&mut self, node: NodeId, effects: &mut Vec<Effect>) {
        let raft_ids: Vec<RaftId> = self.owners_of(node).collect();
        for owner in raft_ids {
            for token in self.tokens_of(owner) {
                effects.extend(self.free(token));
            }

            let requests: Vec<RequestNumber> = self
                .owners
                .get(&owner)
                .map_or_else(Vec::new, |entry| entry.requests.keys().copied().collect());
            for request in requests {
                effects.extend(self.end_waiting(owner, request));
            }

            self.owners.remove(&owner);
        }
    }

    /// Returns the replicas of a process that are in the table.
    pub(super) fn owners_of(&self, node: NodeId) -> impl Iterator<Item = RaftId> {
        self.owners
            .range(RaftId::first(node)..)
            .map(|(&raft_id, _)| raft_id)
            .take_while(move |raft_id| raft_id.node == node)
    }
}
