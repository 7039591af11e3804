//! Maintains the state that handles can read at any time, and notifies subscribers.

use super::joins::PendingJoins;
use crate::log::EventLog;
use crate::shared::{Shared, View};
use quorate_core::{ClusterEvent, ConsensusProblem, Instant, Node, NotReady};

/// Keeps the handles' [`View`] up to date. It caches the values that it has published, and only writes those
/// that change.
#[derive(Debug)]
pub(crate) struct ViewUpdater {
    has_quorum: bool,
    ready: bool,
    settled: bool,
    is_in_grace: bool,
    misconfigured: Option<NotReady>,
    joins: PendingJoins,
    log: EventLog,
}

impl ViewUpdater {
    pub(crate) fn new(view: &View) -> Self {
        Self {
            has_quorum: view.has_quorum,
            ready: view.ready,
            settled: view.settled,
            is_in_grace: view.is_in_grace,
            misconfigured: None,
            joins: PendingJoins::default(),
            log: EventLog::default(),
        }
    }

    /// Applies an event to the view, and only then sends it to the subscribers, so that they find the new
    /// state there.
    pub(crate) fn apply(&mut self, node: &Node, shared: &Shared, now: Instant, event: ClusterEvent) {
        match &event {
            ClusterEvent::MemberJoined(member) | ClusterEvent::MemberUpdated(member) => {
                shared.update(|view| {
                    view.members.insert(member.id, member.clone());
                })
            }
            ClusterEvent::MemberLeft { member, .. } => shared.update(|view| {
                view.members.remove(&member.id);
            }),
            ClusterEvent::QuorumChanged { has_quorum, .. } => self.set_quorum(shared, *has_quorum),
            ClusterEvent::Ready => self.set_readiness(node, shared, now, true),
            _ => {}
        }

        self.joins
            .handle_event(now, event, |event| announce(&mut self.log, node, shared, &event));
    }

    /// Returns when [`Self::publish`] must be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.joins.poll_timeout()
    }

    /// Updates the values that change without an event.
    pub(crate) fn publish(&mut self, node: &Node, shared: &Shared, now: Instant) {
        self.joins
            .handle_timeout(now, |event| announce(&mut self.log, node, shared, &event));
        self.set_quorum(shared, node.has_quorum());
        self.set_readiness(node, shared, now, self.ready);
    }

    /// Publishes whether the cluster's current problem is the grace period.
    pub(crate) fn set_grace(&mut self, shared: &Shared, problem: Option<&ConsensusProblem>) {
        let is_in_grace = problem == Some(&ConsensusProblem::Grace);
        if self.is_in_grace != is_in_grace {
            self.is_in_grace = is_in_grace;
            shared.update(|view| view.is_in_grace = is_in_grace);
        }
    }

    fn set_quorum(&mut self, shared: &Shared, has_quorum: bool) {
        if self.has_quorum != has_quorum {
            self.has_quorum = has_quorum;
            shared.update(|view| {
                view.has_quorum = has_quorum;
                view.latch_readiness();
            });
        }
    }

    /// Updates all values that readiness depends on at once, so that a waiting call never sees only some of
    /// them.
    fn set_readiness(&mut self, node: &Node, shared: &Shared, now: Instant, ready: bool) {
        let settled = node.is_settled();

        // Only a node that has finished discovery without finding a member can be misconfigured.
        let is_alone = ready && shared.view().members.is_empty();
        let misconfigured = if is_alone {
            node.not_ready(now).filter(NotReady::is_lasting)
        } else {
            None
        };

        if self.ready == ready && self.settled == settled && self.misconfigured == misconfigured {
            return;
        }

        self.ready = ready;
        self.settled = settled;
        self.misconfigured.clone_from(&misconfigured);
        shared.update(|view| {
            view.ready = ready;
            view.settled = settled;
            view.misconfigured = misconfigured;
            view.latch_readiness();
        });
    }
}

fn announce(log: &mut EventLog, node: &Node, shared: &Shared, event: &ClusterEvent) {
    log.log(node, event);
    shared.publish(event);
}
