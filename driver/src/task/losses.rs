//! Turns the losses that the node and the mailboxes report into the application's `MessagesLost` events.
//!
//! The application reloads its state for each event, so they are merged and spaced out. An older message that is
//! handled after the reload could overwrite the fresh state, and the lost messages would never correct it. So a
//! loss is reported again once its sender's older messages have been handled.

use crate::delivery::event_queue::Loss;
use crate::mailbox::Mailboxes;
use quorate_core::{ClusterEvent, Duration, Instant, NodeId, ReplyTo};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

/// Minimum time between two events.
const SPACING: Duration = Duration::from_secs(1);
/// How often the mailboxes are checked while a report is waiting. Handlers don't wake the driver for a message.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the older messages may make no progress before the loss is reported anyway. A handler that
/// never returns would otherwise hold the report back forever.
const PATIENCE: Duration = Duration::from_secs(10);

/// A sender and a topic that may have lost messages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Gap {
    from: NodeId,
    topic: String,
}

impl Gap {
    fn to_loss(&self) -> Loss {
        Loss {
            from: Some(self.from),
            topic: Some(self.topic.clone()),
        }
    }
}

/// The messages that have to be handled before a report.
#[derive(Debug)]
struct Unhandled {
    last: ReplyTo,
    /// How many were left at the last check.
    count: usize,
    /// When to report the loss anyway, unless `count` changes. `None` once that has been done.
    overdue_at: Option<Instant>,
}

/// The losses that the application has yet to be told of.
#[derive(Debug, Default)]
pub(super) struct PendingLosses {
    /// All losses that only wait for `next_at`.
    due: Option<Loss>,
    /// The earliest time for the next event.
    next_at: Instant,
    /// Whether this node is known to have served a topic. Until it has, it has no use for the events.
    has_served: bool,
    /// The reports that wait for older messages. Each has at least one such message, which bounds their number.
    waiting: BTreeMap<Gap, Unhandled>,
    /// The mailboxes' losses, which wait for the next check. Looking up the older messages for each failed one would
    /// scan its whole mailbox.
    unchecked: BTreeSet<Loss>,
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
        let Some(loss) = Loss::of(&event) else {
            publish(event);
            return;
        };

        // With a topic, this is the sender's second report of a loss, which only serves to follow the older messages.
        let is_waiting = self.await_unhandled(mailboxes, &loss);
        if is_waiting && loss.topic.is_some() {
            return;
        }

        loss.merge_into(&mut self.due);
        self.publish_due(mailboxes.now(), mailboxes, publish);
    }

    /// Schedules a report for when the messages that may be older than a loss have been handled. Returns `false` if
    /// there are none.
    fn await_unhandled(&mut self, mailboxes: &Mailboxes, loss: &Loss) -> bool {
        let topics = match &loss.topic {
            Some(topic) => vec![topic.clone()],
            None => mailboxes.topics(),
        };

        let mut is_waiting = false;
        for topic in topics {
            for (from, last) in mailboxes.latest_by_sender(&topic) {
                if loss.from.is_some_and(|sender| sender != from) {
                    continue;
                }

                let topic = topic.clone();
                let unhandled = Unhandled {
                    last,
                    count: 0,
                    overdue_at: None,
                };
                self.waiting.insert(Gap { from, topic }, unhandled);
                is_waiting = true;
            }
        }
        is_waiting
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let event = (self.due.is_some() && self.has_served).then_some(self.next_at);
        let check = (!self.waiting.is_empty() || !self.unchecked.is_empty()).then_some(self.check_at);
        event.into_iter().chain(check).min()
    }

    /// Publishes the event that is due, if any.
    ///
    /// Call this in every pass, because the mailboxes don't wake the driver for a loss. The watchdog's checks keep
    /// the delay short.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        mailboxes: &Mailboxes,
        publish: impl FnMut(ClusterEvent),
    ) {
        for loss in mailboxes.take_losses() {
            self.unchecked.insert(loss);
        }
        if self.check_at <= now {
            for loss in mem::take(&mut self.unchecked) {
                self.await_unhandled(mailboxes, &loss);
                loss.merge_into(&mut self.due);
            }
            self.check_unhandled(now, mailboxes);
        }
        self.publish_due(now, mailboxes, publish);
    }

    fn check_unhandled(&mut self, now: Instant, mailboxes: &Mailboxes) {
        self.check_at = now + CHECK_INTERVAL;

        self.waiting.retain(|gap, unhandled| {
            let count = mailboxes.count_unhandled(&gap.topic, unhandled.last);
            if count == 0 {
                gap.to_loss().merge_into(&mut self.due);
                return false;
            }

            if count != unhandled.count {
                unhandled.count = count;
                unhandled.overdue_at = Some(now + PATIENCE);
            } else if unhandled.overdue_at.take_if(|at| *at <= now).is_some() {
                gap.to_loss().merge_into(&mut self.due);
            }
            true
        });
    }

    fn publish_due(&mut self, now: Instant, mailboxes: &Mailboxes, publish: impl FnOnce(ClusterEvent)) {
        if self.due.is_none() || now < self.next_at {
            return;
        }

        self.has_served = mailboxes.has_served();
        if let Some(loss) = self.due.take_if(|_| self.has_served) {
            self.next_at = now + SPACING;
            publish(loss.into_event());
        }
    }
}
