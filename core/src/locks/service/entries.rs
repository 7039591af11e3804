//! The path of a change through the log: into the leader's next entry, and from a committed entry into the table.

use super::{Service, TermLeases};
use crate::base::{Instant, RaftId};
use crate::locks::batch::Batch;
use crate::locks::call::{Denial, Grant, LockReply};
use crate::locks::change::{Change, Effect};
use crate::locks::lease::{LeaseContext, Leases};
use crate::locks::table::Table;
use crate::locks::{Actions, push_released};
use crate::raft::{Command, Index, Message, Term};
use crate::wire::Wire as _;
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The changes that a leader has made in its term, and not applied yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Proposals {
    /// `None` while there are none.
    term: Option<Term>,
    count: u64,
    /// **SAFETY (batch)** The latest of them, which have no entry yet. They count as unapplied in every rule.
    batch: Batch,
}

impl Proposals {
    pub(super) const fn unapplied(&self) -> u64 {
        self.count
    }
}

impl Service {
    /// Adds a change to this leader's next entry.
    pub(super) fn propose(&mut self, change: Change) {
        if self.raft.leadership().is_none() {
            return;
        }
        self.proposals.term = Some(self.raft.term());
        self.proposals.count += 1;

        if let Some(change) = self.proposals.batch.push(change) {
            self.append_batch();
            let refused = self.proposals.batch.push(change);
            debug_assert!(refused.is_none(), "each change fits into an entry");
        }
    }

    /// Returns the changes that are waiting for their entry.
    pub fn batch(&self) -> &[Change] {
        self.proposals.batch.changes()
    }

    /// Returns whether there are any.
    pub fn has_batch(&self) -> bool {
        !self.batch().is_empty()
    }

    /// Appends the changes that are waiting for their entry. [`drive`](Self::drive) does this too.
    pub(crate) fn append_batch(&mut self) {
        if self.has_batch() {
            let (data, changes) = self.proposals.batch.take();
            let index = self.raft.propose(Arc::clone(&data));
            debug_assert!(index.is_some(), "a batch ends with its leadership");
            self.decoded.insert(data, changes);
        }
    }

    /// **SAFETY (batch)** Drops the changes of a leadership that has ended. They were decided on its leases.
    pub(super) fn drop_stale_proposals(&mut self) {
        if let Some(term) = self.proposals.term
            && (self.raft.leadership().is_none() || term != self.raft.term())
        {
            self.proposals = Proposals::default();
        }
    }

    /// Returns the index of the last entry, counting the one that is still being filled.
    pub fn last_index(&self) -> Index {
        self.raft.last().index + Index::from(self.has_batch())
    }

    /// Returns whether too many changes are waiting for a quorum. A leader then makes only urgent ones.
    pub(crate) fn is_full(&self) -> bool {
        self.proposals.count >= self.raft.rules().max_uncommitted()
    }

    /// Decodes the entries of a message, and returns whether this node can apply all of them. It must not store an
    /// unknown change: if it skipped one, its table would differ from those of replicas that know the change.
    pub(crate) fn read_entries(&mut self, message: &Message) -> bool {
        for data in data_in(message) {
            let Some(changes) = Change::from_entry(data) else {
                return false;
            };
            self.decoded.insert(Arc::clone(data), changes);
        }
        true
    }

    /// Returns the clients that are waiting for the entries of a message.
    pub fn waiting_clients(&self, message: &Message) -> Vec<RaftId> {
        let mut clients = Vec::new();
        let mut add = |changes: &[Change]| {
            for client in changes.iter().filter_map(Change::waiting_client) {
                if !clients.contains(&client) {
                    clients.push(client);
                }
            }
        };

        for data in data_in(message) {
            match self.decoded.get(data) {
                Some(changes) => add(changes),
                None => add(&Change::from_entry(data).unwrap_or_default()),
            }
        }
        clients
    }

    /// Applies the newly committed entries to the table, and lets a leader act on their effects.
    pub(super) fn apply_committed(&mut self, now: Instant, actions: &mut Actions) {
        let mut effects = Vec::new();
        let mut has_runs = false;
        while let Some(entry) = self.raft.poll_committed() {
            let index = entry.index;
            let is_own = entry.own_term;

            // `read_entries` keeps unknown changes out of the log.
            let changes = entry
                .data
                .and_then(|data| self.decoded.take(data))
                .unwrap_or_default();
            has_runs |= changes
                .iter()
                .any(|change| matches!(change, Change::Record { .. }));

            // SAFETY (own term): a leader replies only for entries that it appended itself in the current term.
            if is_own {
                self.apply_own(now, index, &changes, &mut effects, actions);
            } else {
                self.apply_foreign(now, &changes, &mut effects, actions);
            }
        }

        if has_runs {
            self.on_runs_recorded();
        }
        self.compact();
        self.with_leases(now, actions, Leases::notify_watchers);
    }

    fn apply(&mut self, now: Instant, change: &Change, effects: &mut Vec<Effect>) {
        effects.clear();
        self.table.apply_into(change, effects);
        for effect in effects {
            self.ages.record(now, effect);
        }
    }

    /// Applies an entry from this leader's own term. The first of those has no changes.
    fn apply_own(
        &mut self,
        now: Instant,
        index: Index,
        changes: &[Change],
        effects: &mut Vec<Effect>,
        actions: &mut Actions,
    ) {
        let mandate = self.mandate(now);
        if self.serving.is_none() {
            let leases = Box::new(Leases::serve(&self.context_without_mandate(now)));
            let term = self.raft.term();
            self.serving = Some(TermLeases { term, leases });
        }

        let readers = self.raft.paired_followers(index);
        for change in changes {
            self.apply(now, change, effects);
            self.proposals.count -= 1;

            let cx = LeaseContext {
                now,
                limits: self.limits,
                table: &self.table,
                ages: &self.ages,
                cap: mandate.cap(),
                spare_tokens: mandate.spare_tokens(self.table.last_token(), self.proposals.count),
                log_reader: change
                    .sure_reader()
                    .filter(|&client| readers.contains(&Some(client))),
            };
            if let Some(serving) = &mut self.serving {
                for effect in &*effects {
                    serving.leases.applied(&cx, effect, actions);
                }
            }
        }

        if self.proposals.count == 0 {
            self.proposals.term = None;
        }
    }

    /// Applies an entry that another leader has appended, or this one in an earlier term.
    fn apply_foreign(
        &mut self,
        now: Instant,
        changes: &[Change],
        effects: &mut Vec<Effect>,
        actions: &mut Actions,
    ) {
        let me = self.raft.id();
        let is_reader = self.raft.is_seated() && self.raft.leader().is_some_and(|leader| leader != me);
        for change in changes {
            self.apply(now, change, effects);

            if is_reader && let Some(seats) = self.raft.seats() {
                let is_served = |client| client == me || !seats.contains(client);
                for effect in &*effects {
                    reply_from_log(is_served, &self.table, change, effect, actions);
                }
            }
        }
    }

    /// Replaces old entries with a snapshot. The log may grow in step with the table, so that snapshots stay a small
    /// share of the work, but not to many times its size.
    fn compact(&mut self) {
        let Some(log) = self.raft.log() else {
            return;
        };
        let entry_bytes = log.bytes().checked_div(log.len()).unwrap_or_default().max(1);
        let entries = self.table.lock_count().min(2 * self.table.bytes() / entry_bytes);
        self.raft.compact(entries, |buf| self.table.put(buf));
    }
}

/// Returns the content of each of the application's entries in a message.
fn data_in(message: &Message) -> impl Iterator<Item = &Arc<[u8]>> {
    let entries = match message {
        Message::Append { entries, .. } => &entries[..],
        _ => &[],
    };
    entries.iter().filter_map(|entry| match &entry.command {
        Command::Data(data) => Some(data),
        _ => None,
    })
}

/// **SAFETY (lease in the log)** Gives a client that this follower serves its grant, denial or release from a
/// committed entry, before the leader's reply can arrive.
fn reply_from_log(
    is_served: impl Fn(RaftId) -> bool,
    table: &Table,
    change: &Change,
    effect: &Effect,
    actions: &mut Actions,
) {
    match *effect {
        Effect::Granted {
            owner,
            request,
            token,
            ..
        } if is_served(owner) => {
            // Without an offer, the client has to wait for the leader's reply.
            let Some(offer) = change.offer() else {
                return;
            };
            let grant = Grant {
                request,
                token,
                sent_at: offer.sent_at,
                lease: offer.lease,
            };
            actions.from_log.push((owner, LockReply::Granted(grant)));
        }
        Effect::Denied {
            owner,
            request,
            mut reason,
        } if is_served(owner) => {
            // Only the leader knows when a lease was last renewed, so assume that it just was.
            if let Denial::Held { token, left, .. } = &mut reason {
                *left = table.holder(*token).map_or(0, |(_, holder)| holder.ttl);
            }
            actions
                .from_log
                .push((owner, LockReply::Denied { request, reason }));
        }
        Effect::Freed { owner, token, .. } if is_served(owner) => {
            push_released(&mut actions.from_log, owner, token)
        }
        _ => {}
    }
}
