//! Broadcasts that wait until a quorum of voters is present.

use crate::base::{Config, DeliveryError, Instant, NodeId, SendRefusal, Usage};
use crate::event::{Event, RequestId, SendId};
use crate::outbox::Context;
use alloc::collections::VecDeque;
use bytes::Bytes;

/// A message or request that waits, with the id that the application received for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Send(SendId),
    Request(RequestId),
}

impl Command {
    /// Returns the events of a command that failed as a whole.
    pub(super) fn failed(self, to: Option<NodeId>, error: DeliveryError) -> [Event; 2] {
        match self {
            Self::Send(id) => [
                Event::SendDone {
                    id,
                    to,
                    result: Err(error),
                },
                Event::SendFinished(id),
            ],
            Self::Request(id) => [Event::RequestFailed { id, to, error }, Event::RequestDone(id)],
        }
    }
}

/// A broadcast. Its recipients are all members at the moment when a quorum is present.
#[derive(Debug)]
pub(super) struct WaitingBroadcast {
    pub(super) command: Command,
    pub(super) payload: Bytes,
    pub(super) deadline: Instant,
}

/// Waiting broadcasts, oldest first. They have the bounds of one peer's queue: `send_queue_size` messages, and eight
/// times `window_bytes`.
#[derive(Debug, Default)]
pub(super) struct WaitingBroadcasts {
    waiting: VecDeque<WaitingBroadcast>,
    bytes: usize,
    /// Never later than the earliest deadline of a waiting broadcast.
    wake: Option<Instant>,
}

impl WaitingBroadcasts {
    pub(super) fn hold(&mut self, config: &Config, waiting: WaitingBroadcast) -> Result<(), SendRefusal> {
        let limit = config.tuning.send_queue_size;
        if self.waiting.len() >= limit || self.bytes + waiting.payload.len() > config.tuning.window_bytes * 8
        {
            return Err(SendRefusal::QueueFull { limit });
        }
        self.bytes += waiting.payload.len();
        self.wake = Some(
            self.wake
                .map_or(waiting.deadline, |wake| wake.min(waiting.deadline)),
        );
        self.waiting.push_back(waiting);
        Ok(())
    }

    /// Removes the oldest broadcast and returns it. A quorum must be present.
    pub(super) fn release(&mut self) -> Option<WaitingBroadcast> {
        let waiting = self.waiting.pop_front()?;
        self.bytes -= waiting.payload.len();
        debug_assert!(!self.waiting.is_empty() || self.bytes == 0);
        Some(waiting)
    }

    pub(super) fn usage(&self, config: &Config, usage: &mut Usage) {
        let bytes = self.waiting.iter().map(|waiting| waiting.payload.len()).sum();
        usage.row(
            "waiting broadcasts",
            self.waiting.len(),
            config.tuning.send_queue_size,
        );
        usage.row("waiting broadcast bytes", bytes, config.tuning.window_bytes * 8);
    }

    pub(super) fn cancel(&mut self, command: Command) -> bool {
        let before = self.waiting.len();
        self.waiting.retain(|waiting| waiting.command != command);
        self.bytes = self.waiting.iter().map(|waiting| waiting.payload.len()).sum();
        self.waiting.len() < before
    }

    /// Fails the broadcasts whose deadline has passed.
    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        if self.wake.is_some_and(|wake| wake <= cx.now) {
            let now = cx.now;
            self.fail(cx, DeliveryError::NoQuorum, |waiting| waiting.deadline <= now);
        }
    }

    /// Fails all broadcasts, because the node leaves.
    pub(super) fn close(&mut self, cx: &mut Context<'_>) {
        self.fail(cx, DeliveryError::Leaving, |_| true);
    }

    fn fail(
        &mut self,
        cx: &mut Context<'_>,
        error: DeliveryError,
        fails: impl Fn(&WaitingBroadcast) -> bool,
    ) {
        for waiting in core::mem::take(&mut self.waiting) {
            if !fails(&waiting) {
                self.waiting.push_back(waiting);
                continue;
            }
            cx.events.extend(waiting.command.failed(None, error));
        }
        self.bytes = self.waiting.iter().map(|waiting| waiting.payload.len()).sum();
        self.wake = self.waiting.iter().map(|waiting| waiting.deadline).min();
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.wake
    }
}
