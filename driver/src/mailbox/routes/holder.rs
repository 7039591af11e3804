//! The mailboxes that belong to the holder of one lock.

use crate::lease::Lease;
use crate::mailbox::activity::NamedCounts;
use crate::mailbox::ledger::{Ledger, QueueId};
use crate::shared::work::Work;
use bytes::Bytes;
use quorate_core::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

/// A lock that this node holds, and whose holder can receive requests.
#[derive(Debug)]
pub(in crate::mailbox) struct Holder {
    pub(super) lease: Lease,
    pub(super) opened: Opened,
}

/// The mailboxes that a holder has opened. It never has both kinds.
#[derive(Debug)]
pub(super) enum Opened {
    Nothing,
    /// The holder is a leader, or the work of a shard.
    Inboxes(Inboxes),
    /// The holder runs the entity instances of a shard.
    Named(Named),
}

impl Holder {
    pub(super) const fn new(lease: Lease) -> Self {
        Self {
            lease,
            opened: Opened::Nothing,
        }
    }

    pub(super) const fn inboxes_mut(&mut self) -> Option<&mut Inboxes> {
        match &mut self.opened {
            Opened::Inboxes(inboxes) => Some(inboxes),
            Opened::Nothing | Opened::Named(_) => None,
        }
    }

    pub(super) const fn named(&self) -> Option<&Named> {
        match &self.opened {
            Opened::Named(named) => Some(named),
            Opened::Nothing | Opened::Inboxes(_) => None,
        }
    }

    pub(super) const fn named_mut(&mut self) -> Option<&mut Named> {
        match &mut self.opened {
            Opened::Named(named) => Some(named),
            Opened::Nothing | Opened::Inboxes(_) => None,
        }
    }

    /// Returns all of the holder's mailboxes. Some of its inboxes may have been removed already.
    pub(super) fn queues(&self) -> Vec<QueueId> {
        match &self.opened {
            Opened::Nothing => Vec::new(),
            Opened::Inboxes(inboxes) => inboxes
                .by_topic
                .values()
                .chain(&inboxes.replaced)
                .copied()
                .collect(),
            Opened::Named(named) => named.by_name.values().copied().collect(),
        }
    }
}

/// A holder's inboxes, one per topic.
#[derive(Debug)]
pub(super) struct Inboxes {
    pub(super) by_topic: BTreeMap<Bytes, QueueId>,
    /// Inboxes that have been replaced, but whose taken requests may still be unanswered.
    pub(super) replaced: Vec<QueueId>,
    /// Makes a shutdown wait, because a holder with an inbox has state to save.
    _work: Work,
}

impl Inboxes {
    pub(super) const fn new(work: Work) -> Self {
        Self {
            by_topic: BTreeMap::new(),
            replaced: Vec::new(),
            _work: work,
        }
    }
}

/// A holder's named mailboxes, and the events that it has yet to collect for them.
#[derive(Debug, Default)]
pub(super) struct Named {
    pub(super) topic: Bytes,
    pub(super) by_name: BTreeMap<Arc<str>, QueueId>,
    pub(super) counts: Arc<NamedCounts>,
    /// Whether the holder is handing its lock over, and so refuses all requests.
    pub(super) is_moving: bool,

    /// The mailboxes that have requests but no reader.
    pub(super) unread: BTreeSet<QueueId>,
    /// The mailboxes whose readers have been found stuck.
    pub(super) stuck: BTreeSet<Arc<str>>,
    /// The mailboxes whose readers are to end if they are still idle.
    pub(super) retiring: BTreeSet<Arc<str>>,
    /// The mailboxes with an unanswered alarm, and when that was sent.
    pub(super) open_alarms: BTreeMap<Arc<str>, Instant>,
    /// Wakes the holder when one of these sets gets an entry.
    pub(super) waker: Option<Waker>,
}

impl Named {
    pub(super) fn on_unread(&mut self, ledger: &mut Ledger, id: QueueId) {
        let is_new = self.unread.insert(id);
        if is_new {
            ledger.wake(&mut self.waker);
        }
    }

    pub(super) fn on_stuck(&mut self, ledger: &mut Ledger, name: &Arc<str>) {
        self.stuck.insert(Arc::clone(name));
        ledger.wake(&mut self.waker);
    }

    pub(super) fn retire(&mut self, ledger: &mut Ledger, name: &str) {
        self.retiring.insert(name.into());
        ledger.wake(&mut self.waker);
    }

    pub(super) fn remind_of_alarm(&mut self, ledger: &mut Ledger, name: &str, sent_at: Instant) {
        self.open_alarms.insert(name.into(), sent_at);
        ledger.wake(&mut self.waker);
    }

    /// Forgets a mailbox and its pending events.
    pub(super) fn remove(&mut self, id: QueueId, name: &str) {
        self.by_name.remove(name);
        self.unread.remove(&id);
        self.stuck.remove(name);
        self.retiring.remove(name);
        self.open_alarms.remove(name);
    }
}
