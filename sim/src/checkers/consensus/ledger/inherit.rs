//! Takeover without a quorum: the state with which the successor of a group begins.

use super::{CommittedEntry, Lease, Ledger, State, StoredEntry};
use crate::checkers::ensure;
use quorate_core::locks::{Table, Token};
use quorate_core::raft::{Command, Gate, Index};

impl Ledger {
    /// Begins with the state that the creator has from the previous group, of which it knew all entries up to
    /// `known`.
    ///
    /// # Errors
    /// **Succession** The state must have every lock that the creator knew, and none that the previous group did not
    /// grant. Its tokens must begin above those that the creator knew.
    pub(in crate::checkers::consensus) fn inherit(
        &mut self,
        before: &Self,
        known: Index,
        table: &Table,
    ) -> Result<(), String> {
        let violation = |detail: &str| {
            format!(
                "the group {} takes over from {} {detail}",
                self.group, before.group
            )
        };
        let missing = before
            .leases
            .iter()
            .find(|(token, lease)| {
                lease.index <= known && lease.end.is_none() && table.holder(Token(**token)).is_none()
            })
            .map(|(_, lease)| lease);
        ensure(missing.is_none(), || {
            violation(&format!("without a lock that its creator knew: {missing:?}"))
        })?;
        ensure(table.last_token() > before.token_at(known), || {
            violation("and its tokens do not begin above those that its creator knew")
        })?;
        let last = before
            .committed
            .last()
            .map_or(0, |committed| committed.state.counter);
        for (key, lock) in table.locks() {
            for (token, holder) in lock.holders() {
                // The creator may have granted the lock just before it created the new group, so that the grant was
                // never observed.
                let since = match before.leases.get(&token.0) {
                    Some(lease) => lease.since,
                    None if token.0 > last => before.created,
                    None => {
                        return Err(violation(&format!(
                            "with token {token}, which the previous group never granted"
                        )));
                    }
                };
                let lease = Lease {
                    owner: holder.owner,
                    key: key.clone(),
                    units: holder.units,
                    capacity: lock.capacity(),
                    queued: holder.queued,
                    index: 1,
                    term: 1,
                    since,
                    is_revoked: holder.revoked,
                    end: None,
                };
                self.leases.insert(token.0, lease);
            }
        }
        self.table = table.clone();
        self.queues.inherit(table);
        let stored = StoredEntry {
            command: Command::Bootstrap(self.bootstrap.clone()),
            before: 0,
            appended: self.created,
            holders: vec![self.group.creator],
        };
        self.entries.insert((1, 1), stored);
        self.committed.push(CommittedEntry {
            term: 1,
            known_term: 1,
            state: State {
                gate: Gate::Open,
                counter: table.last_token(),
                seats: 0,
            },
        });
        Ok(())
    }

    /// Returns the highest token up to an entry.
    fn token_at(&self, known: Index) -> u64 {
        let committed = usize::try_from(known).ok().and_then(|known| known.checked_sub(1));
        let state = committed
            .and_then(|at| self.committed.get(at))
            .map(|committed| committed.state);
        state.map_or(self.bootstrap.token_base, |state| state.counter)
    }
}
