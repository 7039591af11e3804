//! Delays the report that ends a gap in a topic's messages until the messages before that gap have been handled.
//!
//! The application reloads its state when it gets the report. An older message that was handled after that
//! would overwrite the fresh state, and the lost messages would never correct it.

use crate::mailbox::Mailboxes;
use quorate_core::{ClusterEvent, Duration, Instant, NodeId, ReplyTo};
use std::collections::BTreeMap;

/// How often the mailboxes are checked while a report is waiting. Handlers don't wake the driver for a message.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the older messages may make no progress before the loss is reported without its topic. A handler that
/// never returns would otherwise hold the report back forever.
const PATIENCE: Duration = Duration::from_secs(10);

/// The fields of a [`ClusterEvent::MessagesLost`] that names a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Gap {
    from: NodeId,
    topic: String,
}

impl Gap {
    fn to_event(&self) -> ClusterEvent {
        ClusterEvent::messages_lost(self.from, Some(self.topic.clone()))
    }
}

/// The messages that have to be handled before a report.
#[derive(Debug)]
struct Backlog {
    last: ReplyTo,
    /// How many were left at the last check.
    count: usize,
    /// When to report the loss without its topic, unless `count` changes. `None` once that has been done.
    overdue_at: Option<Instant>,
}

/// The reports that are waiting. There is at most one for each member and each topic that this node serves.
#[derive(Debug, Default)]
pub(super) struct PendingLosses {
    waiting: BTreeMap<Gap, Backlog>,
    check_at: Instant,
}

impl PendingLosses {
    /// Passes an event to `publish`, now or later.
    pub(super) fn handle_event(
        &mut self,
        mailboxes: &Mailboxes,
        event: ClusterEvent,
        mut publish: impl FnMut(ClusterEvent),
    ) {
        if let ClusterEvent::MessagesLost {
            from,
            topic: Some(topic),
            ..
        } = &event
            && let Some(last) = mailboxes.latest_from(topic, *from)
        {
            let topic = topic.clone();
            let backlog = Backlog {
                last,
                count: 0,
                overdue_at: None,
            };
            self.waiting.insert(Gap { from: *from, topic }, backlog);
            return;
        }

        // No event about a member follows its departure.
        if let ClusterEvent::MemberLeft { member, .. } = &event {
            self.waiting.retain(|gap, _| {
                if gap.from == member.id {
                    publish(gap.to_event());
                }
                gap.from != member.id
            });
        }
        publish(event);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.waiting.is_empty()).then_some(self.check_at)
    }

    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        mailboxes: &Mailboxes,
        mut publish: impl FnMut(ClusterEvent),
    ) {
        if self.poll_timeout().is_none_or(|at| now < at) {
            return;
        }
        self.check_at = now + CHECK_INTERVAL;

        self.waiting.retain(|gap, backlog| {
            let count = mailboxes.count_unhandled(&gap.topic, backlog.last);
            if count == 0 {
                publish(gap.to_event());
                return false;
            }

            if count != backlog.count {
                backlog.count = count;
                backlog.overdue_at = Some(now + PATIENCE);
            } else if backlog.overdue_at.take_if(|at| *at <= now).is_some() {
                publish(ClusterEvent::messages_lost(gap.from, None));
            }
            true
        });
    }
}
