//! Supplies the node with fresh randomness, so that a memory dump does not reveal the keys of old sessions.

use crate::log::CLUSTER;
use crate::setup::EntropySource;
use quorate_core::{Duration, Instant, Node};
use tracing::warn;
use zeroize::Zeroizing;

/// A stray copy of the key generator's state predicts handshakes for at most this long.
const INTERVAL: Duration = Duration::from_secs(1);

/// A source of randomness, and when to use it next.
pub(super) struct Entropy {
    source: Option<EntropySource>,
    due: Instant,
    is_failing: bool,
}

impl Entropy {
    pub(super) const fn new(source: Option<EntropySource>, now: Instant) -> Self {
        Self {
            source,
            due: now,
            is_failing: false,
        }
    }

    /// Gives the node fresh randomness if that is due.
    ///
    /// The driver calls this at the start of each pass, so it precedes the handshakes of that pass and needs
    /// no timer. The first call must not come earlier: until the driver is polled, each move leaves a copy of
    /// the node behind.
    pub(super) fn supply(&mut self, node: &mut Node, now: Instant) {
        let Some(source) = self.source else {
            return;
        };
        if now < self.due {
            return;
        }
        self.due = now + INTERVAL;

        let mut bytes = Zeroizing::new([0; 32]);
        match source(&mut *bytes) {
            Ok(()) => {
                node.add_entropy(&bytes);
                self.is_failing = false;
            }
            // The keys are still unpredictable from outside the process, so the node carries on.
            Err(error) if !self.is_failing => {
                self.is_failing = true;
                warn!(
                    target: CLUSTER, node = %node.id(), %error,
                    "the system's random number generator is failing; traffic sent until it recovers could \
                     be decrypted from a memory dump"
                );
            }
            Err(_) => {}
        }
    }
}
