//! Access for simulators, which run the driver step by step and inspect the node after each step.

use super::Driver;
use crate::io::Io;
use crate::journal::Node;
use std::task::{Context, Poll};

/// Methods for simulators. They require the `simulation` feature.
impl<I: Io> Driver<I> {
    /// Runs the next step of a pass: gives the node one input or one batch of them, or lets it send.
    ///
    /// - `None`: the pass continues with the next call.
    /// - `Some(Poll::Pending)`: the pass has ended. The task will be woken for the next one.
    /// - `Some(Poll::Ready)`: the node has left. The driver should be dropped.
    pub fn poll_step(&mut self, cx: &mut Context<'_>) -> Option<Poll<()>> {
        self.step(cx)
    }

    /// Returns the node.
    pub const fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the node, for commands that bypass the handles. The caller must wake the driver afterwards.
    pub const fn node_mut(&mut self) -> &mut Node {
        &mut self.node
    }

    /// Returns the [`Io`] that the driver uses.
    pub const fn io_mut(&mut self) -> &mut I {
        &mut self.io
    }

    /// Asks the node to leave, as [`Cluster::shutdown_within`](crate::Cluster::shutdown_within) does with a
    /// limit of zero.
    pub fn leave(&self) {
        self.shared.leave();
    }

    /// Returns the number of items stored on behalf of handles: operations in progress, locks and their stop
    /// timers, work, messages for handlers, replies, runs, endpoints and timers.
    pub fn pending(&self) -> usize {
        let of_layers: usize = self.shared.extensions().iter().map(|layer| layer.pending()).sum();
        let of_tasks = self.shared.works.len() + self.messages.mailboxes().len() + self.sleepers.len();
        self.messages.len() + self.locks.len() + of_tasks + of_layers
    }

    /// Sets whether received messages are withheld from the application.
    pub fn set_unread(&mut self, unread: bool) {
        self.unread = unread;
        self.shared.doorbell.ring();
    }
}
