//! Counters of combinations: a fault that meets a process in a certain state.

use crate::fault::{FaultKind, HostSet};
use crate::world::{Process, World};
use quorate_core::Locks;
use quorate_core::raft::RaftRole;

/// Returns the table of all names `ROW+COLUMN`.
macro_rules! product {
    ([$($row:literal),+], $columns:tt) => { [$(product!(@row $row, $columns)),+] };
    (@row $row:literal, [$($column:literal),+]) => { [$(concat!($row, "+", $column)),+] };
}

const FAULTS: [[&str; 4]; 9] = product!(
    [
        "leader",
        "leader-of-three",
        "leader-before-its-first-commit",
        "leader-that-changes-a-seat",
        "candidate",
        "learner",
        "holder",
        "leaving",
        "large-cluster"
    ],
    ["crash", "pause", "leave", "cut"]
);

/// Returns the names of all combinations that can occur.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    FAULTS.into_iter().flatten()
}

/// Returns the combinations of a fault that begins now.
pub(super) fn of_fault(world: &World, kind: FaultKind) -> Vec<&'static str> {
    let (column, hosts) = match kind {
        FaultKind::Crash { host } => (0, HostSet::of([host.0])),
        FaultKind::Pause { host } => (1, HostSet::of([host.0])),
        FaultKind::Leave { host } => (2, HostSet::of([host.0])),
        FaultKind::Split { left } => (3, left),
        FaultKind::Clog { from, to } | FaultKind::OneWay { from, to } => {
            (3, if from == HostSet::ALL { to } else { from })
        }
        _ => return Vec::new(),
    };
    let running = || {
        world
            .processes()
            .map(|(_, process)| process)
            .filter(|process| process.ended.is_none())
    };
    let is_large = running().count() > 24;
    let struck = running().filter(|process| hosts.contains(process.host));
    let rows = struck
        .filter_map(|process| states(process, is_large))
        .flat_map(|states| FAULTS.into_iter().zip(states));
    rows.filter_map(|(row, applies)| applies.then_some(row[column]))
        .collect()
}

/// Returns whether a process is in the state of each row of [`FAULTS`].
fn states(process: &Process, is_large: bool) -> Option<[bool; FAULTS.len()]> {
    let service = process.node()?.locks();
    let replica = service.raft();
    let leads = replica.leadership().is_some();
    let is_candidate = matches!(
        replica.role(),
        Some(RaftRole::PreCandidate { .. } | RaftRole::Candidate { .. })
    );
    Some([
        leads,
        leads && process.config.locks == Locks::cluster_size(3),
        leads && service.leases().is_none(),
        leads && replica.seats() != replica.decisions().map(|decisions| &decisions.seats),
        is_candidate || replica.candidacy().current().is_some(),
        replica.group().is_some() && !replica.is_seated(),
        !service.table().tokens_of(replica.id()).is_empty(),
        process.leaving.is_some(),
        is_large,
    ])
}
