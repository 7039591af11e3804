//! The application of Raft's tests: a replicated counter.

use super::super::*;
use crate::wire::Wire as _;
use core::ops::{Deref, DerefMut};

/// Counts the entries that are committed while the gate is open. Each group counts from its token base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Counter {
    raft: Replica,
    group: Option<GroupId>,
    pub(super) value: u64,
}

impl Counter {
    pub(super) const fn new(raft: Replica) -> Self {
        Self {
            raft,
            group: None,
            value: 0,
        }
    }

    pub(super) fn increment(&mut self) -> Option<Index> {
        self.raft.propose(1_u64.encode())
    }

    pub(super) fn receive(
        &mut self,
        now: Instant,
        envelope: &Envelope,
        observed: Observations,
        out: &mut Vec<Envelope>,
    ) {
        let restore = |bootstrap: &Bootstrap, data: &[u8]| {
            let Some(value) = u64::decode(data) else {
                return false;
            };
            (self.group, self.value) = (Some(bootstrap.group), value);
            true
        };
        self.raft.receive(now, envelope, observed, restore, out);
        self.apply();
    }

    pub(super) fn flush(&mut self, out: &mut Vec<Envelope>) {
        self.raft.flush(out);
        self.apply();
    }

    pub(super) fn apply(&mut self) {
        if self.group != self.raft.group() {
            self.group = self.raft.group();
            self.value = self.raft.bootstrap().map_or(0, |bootstrap| bootstrap.token_base);
        }
        let before = self.raft.applied();
        while let Some(entry) = self.raft.poll_committed() {
            let step = entry.data.and_then(u64::decode);
            self.value = self.value.saturating_add(step.unwrap_or(0));
        }
        if self.raft.applied() > before {
            self.raft.compact(1, |buf| self.value.put(buf));
        }
        if self.value > 0 {
            // The group may have counted further than this replica knows.
            self.raft.raise_floor(self.value.saturating_add(100));
        }
    }
}

impl Deref for Counter {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.raft
    }
}

impl DerefMut for Counter {
    fn deref_mut(&mut self) -> &mut Replica {
        &mut self.raft
    }
}
