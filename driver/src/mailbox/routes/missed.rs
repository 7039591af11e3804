//! Tracks the plain messages that have reached this node, but that no handler has handled.
//!
//! Their senders have nothing to report, because they did deliver them.

use crate::delivery::event_queue::Loss;
use bytes::Bytes;
use quorate_core::NodeId;
use std::collections::BTreeSet;
use std::mem;

/// Maximum number of unserved topics that are remembered by name.
const MAX_UNSERVED: usize = 256;

#[derive(Debug, Default)]
pub(in crate::mailbox) struct Missed {
    /// The losses that the driver has not taken yet, which it does in every pass.
    losses: BTreeSet<Loss>,
    /// The topics that have had a message while they were not served. That only matters if they are served later.
    unserved: BTreeSet<Bytes>,
    /// Whether there were more such topics than `unserved` has room for.
    has_overflowed: bool,
    has_served: bool,
}

impl Missed {
    /// Records a message that its topic's handler did not get, or failed to handle.
    pub(in crate::mailbox) fn on_unhandled(&mut self, topic: &[u8], from: NodeId) {
        self.record(topic, Some(from));
    }

    /// Records a message that was refused because its topic is not served.
    pub(in crate::mailbox) fn on_unserved(&mut self, topic: &[u8]) {
        if self.unserved.contains(topic) {
            return;
        }

        if self.unserved.len() < MAX_UNSERVED {
            // Copy the name, because a slice would keep the whole message alive.
            self.unserved.insert(Bytes::copy_from_slice(topic));
        } else {
            self.has_overflowed = true;
        }
    }

    /// Records that a topic is served from now on.
    pub(super) fn on_served(&mut self, topic: &[u8]) {
        // The driver's own topics are not UTF-8, and get only requests.
        if str::from_utf8(topic).is_err() {
            return;
        }
        self.has_served = true;

        let has_missed = self.unserved.remove(topic);
        if has_missed || self.has_overflowed {
            self.record(topic, None);
        }
    }

    /// Removes and returns the losses since the last call.
    pub(in crate::mailbox) fn take_losses(&mut self) -> BTreeSet<Loss> {
        mem::take(&mut self.losses)
    }

    pub(in crate::mailbox) const fn has_served(&self) -> bool {
        self.has_served
    }

    fn record(&mut self, topic: &[u8], from: Option<NodeId>) {
        let topic = Some(String::from_utf8_lossy(topic).into_owned());
        self.losses.insert(Loss { from, topic });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_topic_counts_as_missed_once_too_many_were_unserved() {
        let mut missed = Missed::default();
        for number in 0..MAX_UNSERVED {
            missed.on_unserved(number.to_string().as_bytes());
        }
        missed.on_served(b"quiet");
        assert!(missed.losses.is_empty());

        missed.on_unserved(b"one too many");
        assert_eq!(missed.unserved.len(), MAX_UNSERVED);
        missed.on_served(b"one too many");
        assert_eq!(
            missed.losses.first().unwrap().topic.as_deref(),
            Some("one too many")
        );
    }
}
