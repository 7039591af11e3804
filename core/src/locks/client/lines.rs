//! Requests that wait inside this node, behind its own earlier requests for the same lock.
//!
//! The leader's queue only has to hold the requests that can be granted soon. Keeping the others here saves
//! room in the table and keepalives, and lets the nodes take turns at a busy lock.

use crate::base::ChurnMap;
use crate::locks::call::LockSpec;
use crate::locks::key::Key;
use crate::locks::numbers::LockId;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// Number of a line's requests that go to the leader even if they cannot be granted together. A few would keep
/// the lock busy, but each further one keeps its place among the requests of other nodes.
pub(super) const MIN_DEPTH: usize = 16;

/// What the requests in one line have in common. A higher priority must not wait behind a lower one, and a
/// wrong capacity has to be reported at once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct LineId {
    key: Key,
    capacity: u32,
    priority: u8,
}

impl LineId {
    fn of(spec: &LockSpec) -> Self {
        Self {
            key: spec.key.clone(),
            capacity: spec.capacity,
            priority: spec.priority,
        }
    }
}

/// Where a request joins its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// It is admitted, and the lock may be free.
    Front,
    /// It is admitted, but the leader has queued earlier ones.
    BehindWaiters,
    Deferred,
}

/// Why a request leaves its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    Granted,
    Failed,
}

/// The requests with one [`LineId`]. The oldest are *admitted*, which means that they go to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Line {
    admitted: usize,
    admitted_units: u64,
    /// The admitted requests that have had a place in the leader's queue, and have not withdrawn from it.
    queued: BTreeSet<LockId>,
    /// The other requests, with their units.
    deferred: BTreeMap<LockId, u32>,
    /// Number of requests that are admitted whatever their units are.
    depth: usize,
    /// Number of requests for which the leader is believed to have room.
    room: usize,
}

impl Line {
    const fn new() -> Self {
        Self {
            admitted: 0,
            admitted_units: 0,
            queued: BTreeSet::new(),
            deferred: BTreeMap::new(),
            depth: MIN_DEPTH,
            room: usize::MAX,
        }
    }

    /// Admits one more request if that is allowed, and returns whether it was.
    fn try_admit(&mut self, units: u32, capacity: u32) -> bool {
        let total_units = self.admitted_units + u64::from(units);
        let is_useful = self.admitted < self.depth || total_units <= u64::from(capacity);
        if self.admitted > 0 && !(is_useful && self.admitted < self.room) {
            return false;
        }

        self.admitted += 1;
        self.admitted_units = total_units;
        true
    }

    fn remove_admitted(&mut self, units: u32) {
        self.admitted -= 1;
        self.admitted_units -= u64::from(units);
    }

    /// Admits as many deferred requests as possible, in order, and returns them.
    fn advance(&mut self, capacity: u32) -> Vec<LockId> {
        let mut admitted = Vec::new();
        while let Some((&id, &units)) = self.deferred.first_key_value() {
            let is_admitted = self.try_admit(units, capacity);
            if !is_admitted {
                break;
            }
            self.deferred.pop_first();
            admitted.push(id);
        }
        admitted
    }
}

/// The lines of all requests that may wait for their locks. Each line has at least one admitted request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Lines(ChurnMap<LineId, Line>);

impl Lines {
    /// Adds a request at the end of its line.
    pub(super) fn join(&mut self, id: LockId, spec: &LockSpec) -> Place {
        let line = self.0.get_or_insert_with(LineId::of(spec), Line::new);

        let is_admitted = line.deferred.is_empty() && line.try_admit(spec.units, spec.capacity);
        if !is_admitted {
            line.deferred.insert(id, spec.units);
            Place::Deferred
        } else if line.queued.is_empty() {
            Place::Front
        } else {
            Place::BehindWaiters
        }
    }

    /// Removes a request, and returns the requests that are admitted as a result.
    pub(super) fn leave(&mut self, id: LockId, spec: &LockSpec, exit: Exit) -> Vec<LockId> {
        let line_id = LineId::of(spec);
        let Some(line) = self.0.get_mut(&line_id) else {
            return Vec::new();
        };

        line.queued.remove(&id);
        let was_deferred = line.deferred.remove(&id).is_some();
        if !was_deferred {
            line.remove_admitted(spec.units);
            line.room = line.room.saturating_add(1);

            // Requests with a time limit can spend so much of it here that they never reach the front of the
            // leader's queue. So while they keep failing, they are admitted earlier.
            line.depth = match exit {
                Exit::Granted => MIN_DEPTH.max(line.depth - 1),
                Exit::Failed if line.deferred.is_empty() => line.depth,
                Exit::Failed => line.depth + 1,
            };
        }

        let admitted = line.advance(spec.capacity);
        if line.admitted == 0 {
            self.0.remove(&line_id);
        }
        admitted
    }

    pub(super) fn set_queued(&mut self, id: LockId, spec: &LockSpec, is_queued: bool) {
        let Some(line) = self.0.get_mut(&LineId::of(spec)) else {
            return;
        };
        if is_queued {
            line.queued.insert(id);
        } else {
            line.queued.remove(&id);
        }
    }

    /// Returns the later requests in the line of a request, if both are queued.
    pub(super) fn queued_behind(
        &self,
        id: LockId,
        spec: &LockSpec,
    ) -> impl Iterator<Item = LockId> + use<'_> {
        let line = self
            .0
            .get(&LineId::of(spec))
            .filter(|line| line.queued.contains(&id));
        line.into_iter()
            .flat_map(move |line| line.queued.range(id..).skip(1).copied())
    }

    /// Defers an admitted request for which the leader has no room. Returns the requests that are admitted as
    /// a result, because a line must not be left without one.
    pub(super) fn send_back(&mut self, id: LockId, spec: &LockSpec) -> Vec<LockId> {
        let Some(line) = self.0.get_mut(&LineId::of(spec)) else {
            return Vec::new();
        };

        line.remove_admitted(spec.units);
        line.room = line.admitted;
        line.deferred.insert(id, spec.units);
        line.advance(spec.capacity)
    }
}
