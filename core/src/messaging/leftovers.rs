//! The acknowledged messages of departed members that the application has not read yet.

use super::Limits;
use crate::base::Usage;
use crate::event::Message;
use alloc::collections::VecDeque;

/// One queue for all departed members. It has the bounds of the queue of one peer.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    messages: VecDeque<Message>,
    bytes: usize,
}

impl Leftovers {
    /// Appends a message. Returns `false` if there is no room for it.
    pub(super) fn push(&mut self, limits: &Limits, message: Message) -> bool {
        let bytes = self.bytes + message.payload.len();
        let fits = self.messages.len() < limits.queue_messages && bytes <= limits.window_bytes;
        if fits {
            self.bytes = bytes;
            self.messages.push_back(message);
        }
        fits
    }

    pub(super) fn pop(&mut self) -> Option<Message> {
        let message = self.messages.pop_front()?;
        self.bytes -= message.payload.len();
        debug_assert!(!self.messages.is_empty() || self.bytes == 0);
        Some(message)
    }

    pub(super) fn usage(&self, limits: &Limits, usage: &mut Usage) {
        let bytes = self.messages.iter().map(|message| message.payload.len()).sum();
        usage.row("leftover messages", self.messages.len(), limits.queue_messages);
        usage.row("leftover bytes", bytes, limits.window_bytes);
    }
}
