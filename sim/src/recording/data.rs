//! The data of a recording.

use crate::fault::{FaultKind, Host};
use crate::observe::{Datagram, Fate, Provenance};
use crate::world::{NodeIndex, World};
use quorate_core::internal::DropReason;
use quorate_core::{Duration, MemberState, Role};
use std::collections::{BTreeMap, VecDeque};

/// The last items of one type, numbered from 0 in the order in which they were added.
#[derive(Debug)]
pub(crate) struct Recent<T> {
    limit: usize,
    pub(super) items: VecDeque<T>,
    pub(super) removed_count: u64,
}

impl<T> Recent<T> {
    pub(super) const fn new(limit: usize) -> Self {
        Self {
            limit,
            items: VecDeque::new(),
            removed_count: 0,
        }
    }

    /// Adds an item. Returns the oldest item if the limit is exceeded.
    pub(super) fn push(&mut self, item: T) -> Option<T> {
        self.items.push_back(item);
        if self.items.len() <= self.limit {
            return None;
        }
        self.removed_count += 1;
        self.items.pop_front()
    }

    /// Returns the number of the next item.
    pub(super) fn next_number(&self) -> u64 {
        self.removed_count + self.items.len() as u64
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        let index = usize::try_from(number.checked_sub(self.removed_count)?).ok()?;
        self.items.get_mut(index)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.items.iter()
    }

    pub(crate) const fn removed_count(&self) -> u64 {
        self.removed_count
    }
}

/// A process, from its start to its end.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) host: Host,
    /// The number of its host, followed by a letter that counts the starts there, as in `2b`.
    pub(crate) label: String,
    /// The name in its config.
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) addr: String,
    pub(crate) role: Role,
    /// Whether it is expected to belong to the cluster.
    pub(crate) member: bool,
    pub(crate) started: Duration,
    pub(crate) leaving: Option<Duration>,
    pub(crate) ended: Option<Duration>,
    /// Its view before the first recorded change.
    pub(crate) before: View,
    /// Its current view.
    pub(super) now: View,
    /// Its drop counters after it finished handling its last input.
    pub(super) drops: Drops,
}

/// Number of drops for each reason.
pub(super) type Drops = Vec<(DropReason, u64)>;

/// The member list and the quorum of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) listed: BTreeMap<NodeIndex, MemberStatus>,
    /// Whether it has a quorum. `None` without `cluster_size`.
    pub(crate) quorum: Option<bool>,
}

impl View {
    pub(super) fn of(world: &World, node: &quorate_core::Node) -> Self {
        let member_status = |member: quorate_core::Member| {
            let status = match member.state {
                MemberState::Alive => MemberStatus::Alive,
                MemberState::Suspect => MemberStatus::Suspect,
            };
            Some((world.find(member.id)?, status))
        };
        Self {
            listed: node.members().filter_map(member_status).collect(),
            quorum: (node.quorum_size() > 0).then(|| node.has_quorum()),
        }
    }

    /// Returns the updates that turn this view into `new`.
    pub(super) fn updates_to(&self, new: &Self) -> Vec<Update> {
        let mut updates = Vec::new();
        for (&subject, &status) in &new.listed {
            if self.listed.get(&subject) != Some(&status) {
                updates.push(Update::Listed(subject, status));
            }
        }
        for &subject in self.listed.keys() {
            if !new.listed.contains_key(&subject) {
                updates.push(Update::Unlisted(subject));
            }
        }

        if self.quorum != new.quorum {
            updates.push(Update::Quorum(new.quorum));
        }
        updates
    }

    pub(super) fn apply(&mut self, update: Update) {
        match update {
            Update::Listed(subject, status) => {
                self.listed.insert(subject, status);
            }
            Update::Unlisted(subject) => {
                self.listed.remove(&subject);
            }
            Update::Quorum(quorum) => self.quorum = quorum,
        }
    }
}

/// A member's state in another process's member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberStatus {
    Alive,
    Suspect,
}

/// A change of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Update {
    Listed(NodeIndex, MemberStatus),
    Unlisted(NodeIndex),
    Quorum(Option<bool>),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    pub(crate) at: Duration,
    pub(crate) node: NodeIndex,
    pub(crate) update: Update,
}

/// A fault and its duration.
#[derive(Debug)]
pub(crate) struct FaultPeriod {
    pub(super) number: usize,
    pub(crate) kind: FaultKind,
    pub(crate) began: Duration,
    pub(crate) ended: Option<Duration>,
}

#[derive(Debug)]
pub(crate) struct Pause {
    pub(crate) node: NodeIndex,
    pub(crate) from: Duration,
    pub(crate) to: Option<Duration>,
}

/// A period in which a process held a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LockPeriod {
    pub(crate) key: String,
    pub(crate) token: u64,
    /// The holder.
    pub(crate) node: NodeIndex,
    /// Whether the period is the holder's local lease. Otherwise it comes from the leaders' tables.
    pub(crate) is_local_lease: bool,
    pub(crate) from: Duration,
    pub(crate) to: Option<Duration>,
}

/// The period from a lock request to its result.
#[derive(Debug)]
pub(crate) struct Wait {
    pub(crate) key: String,
    pub(crate) node: NodeIndex,
    pub(crate) from: Duration,
    pub(crate) to: Option<Duration>,
}

/// A datagram that was sent.
#[derive(Debug)]
pub(crate) struct Flight {
    pub(crate) datagram: Datagram,
    /// The sending host, or `None` for replayed and forged datagrams, which come from outside.
    pub(crate) from: Option<Host>,
    pub(crate) to: Option<Host>,
    pub(crate) sent: Duration,
    pub(crate) fate: Fate,
    pub(crate) arrival: Option<Arrival>,
}

/// The arrival of a datagram.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) at: Duration,
    /// The process that received the datagram. `None` if no process did.
    pub(crate) node: Option<NodeIndex>,
    pub(crate) received_before: bool,
    pub(crate) opened: bool,
    /// Reasons for which the process dropped the datagram, or a part of it.
    pub(crate) dropped: Vec<DropReason>,
}

/// Outcome of a flight, as it is displayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlightOutcome {
    Delivered,
    Refused,
    Lost,
    Cut,
    Undelivered,
    InTransit,
    Duplicate,
    Altered,
    Replayed,
    Foreign,
}

impl FlightOutcome {
    /// Names in the order of declaration.
    pub(crate) const NAMES: [&'static str; 10] = [
        "delivered",
        "refused",
        "lost",
        "cut",
        "undelivered",
        "under way",
        "duplicate",
        "altered",
        "replayed",
        "foreign",
    ];
}

impl Flight {
    /// Returns the fate of a datagram that did not arrive, and the origin of one that did.
    pub(crate) fn outcome(&self) -> FlightOutcome {
        match (self.fate, &self.arrival) {
            (Fate::Lost, _) => FlightOutcome::Lost,
            (Fate::Cut | Fate::TooLong, _) => FlightOutcome::Cut,
            (Fate::Arrives(_) | Fate::Waits, None) => FlightOutcome::InTransit,
            (_, Some(Arrival { node: None, .. })) => FlightOutcome::Undelivered,
            (_, Some(arrival)) => match self.datagram.provenance {
                Provenance::Duplicate => FlightOutcome::Duplicate,
                Provenance::Altered => FlightOutcome::Altered,
                Provenance::Replayed => FlightOutcome::Replayed,
                Provenance::Foreign => FlightOutcome::Foreign,
                Provenance::Original if arrival.refused() => FlightOutcome::Refused,
                Provenance::Original => FlightOutcome::Delivered,
            },
        }
    }
}

impl Arrival {
    /// Returns whether the whole datagram was dropped. Reasons after `OtherCluster` concern only a part of
    /// it.
    fn refused(&self) -> bool {
        self.dropped
            .iter()
            .any(|&reason| reason <= DropReason::OtherCluster)
    }
}

/// An event of a process, or of the whole run.
#[derive(Debug)]
pub(crate) struct RunEvent {
    pub(crate) at: Duration,
    /// `None` for an event of the whole run.
    pub(crate) node: Option<NodeIndex>,
    pub(crate) class: Class,
    /// A few words.
    pub(crate) label: String,
    /// Further details, if there are any.
    pub(crate) detail: String,
}

/// Category of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    Process,
    Joined,
    Left,
    Quorum,
    Message,
    Outcome,
    Failure,
    Trouble,
    Fault,
    Note,
}

impl Class {
    /// Names in the order of declaration.
    pub(crate) const NAMES: [&'static str; 10] = [
        "process", "joined", "left", "quorum", "message", "outcome", "failure", "trouble", "fault", "note",
    ];
}
