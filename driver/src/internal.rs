//! What the agent, the runtimes and quorate's own tests share with the driver, including every hidden method of a
//! public type. None of it is public API, and any release may change it.

mod errors;

use crate::cluster::Cluster;
use crate::error::LockError;
use crate::events::Events;
use crate::lease::Lease;
use crate::locking::LockGuard;
use quorate_core::{ClusterEvent, Duration, Instant};

#[cfg(feature = "simulation")]
pub use crate::jobs::lab::*;
pub use crate::lease::LeaseState;
// The agent binds its TCP address by the same rule.
#[cfg(feature = "os")]
pub use crate::os::bind_or_ipv4;

#[doc(hidden)]
impl Cluster {
    /// Returns the time on the clock that an agent's clients read. On Linux, a time daemon can slew that clock, but not
    /// the one behind [`now`](Self::now), so the two drift apart.
    pub fn system_now(&self) -> Duration {
        self.handle.shared.clock.system_now() - Instant::ZERO
    }

    /// Checks that the coordinator answers this node and has a quorum. Takes no lock.
    ///
    /// [`Health::can_lock`] relies on incoming messages, whereas this call also detects that the node's
    /// outgoing messages are being lost. It costs one round trip to the coordinator, and one from the
    /// coordinator to its quorum.
    ///
    /// # Errors
    /// Those of [`Cluster::lock_info`]: [`LockError::Timeout`] if no answer has come within `limit`, or
    /// within `message_timeout` if that is shorter.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn ping_coordinator(&self, limit: Duration) -> Result<(), LockError> {
        match self.timeout(limit, self.lock_info("quorate/ping")).await {
            Some(answer) => answer.map(drop),
            None => Err(LockError::Timeout),
        }
    }
}

#[doc(hidden)]
impl Events {
    /// Leaves out the joins of the members that existed before this stream.
    #[must_use]
    pub fn without_initial_joins(self) -> Self {
        self.queue.skip_initial_joins();
        self
    }

    /// Returns the node's last 100 events, oldest first, including those from before this stream was created.
    /// `MemberUpdated` is left out.
    ///
    /// Each event comes with its time on the [node's clock](crate::Cluster::now). This suits a status page
    /// that shows what happened before it was opened.
    pub fn recent(&self) -> Vec<(Duration, ClusterEvent)> {
        self.handle.shared.history.to_vec()
    }
}

#[doc(hidden)]
impl Lease {
    /// Returns the state of the lease.
    pub fn state(&self) -> LeaseState {
        self.current_state()
    }

    /// Waits until the lease's state differs from `known`, and returns it. A slow caller may miss
    /// intermediate states, but never the latest one.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn changed(&self, known: LeaseState) -> LeaseState {
        self.wait(|lease| Some(lease.state()).filter(|&state| state != known))
            .await
    }
}

#[doc(hidden)]
impl LockError {
    /// Creates an [`OtherShardCount`](Self::OtherShardCount) error for quorate's own tests to compare with.
    pub const fn other_shard_count(own: usize, others: usize) -> Self {
        Self::OtherShardCount { own, others }
    }
}

#[doc(hidden)]
impl LockGuard {
    /// Returns a [`Lease`] that follows the lock's state, but that the next holder does not wait for.
    ///
    /// Use this to report on a lock that you hold on behalf of another process. Its clones are ordinary leases.
    pub fn uncounted_lease(&self) -> Lease {
        self.hold.lease.view()
    }

    /// Declares that the work was stopped because no renewal arrived. When the guard is released or dropped,
    /// the log, the [`LockLost`](crate::ClusterEvent::LockLost) event and the `locks_lost` counter then
    /// report a loss, even though the lease has not expired.
    ///
    /// Use this if you hold the lock on behalf of another process. Does nothing if the lock is already lost.
    pub fn give_up(&self) {
        self.hold.lease.give_up();
    }
}

#[cfg(feature = "testing")]
#[doc(hidden)]
impl crate::testing::PacketFilter {
    /// Returns whether to send a datagram. Call this once per datagram, in the order in which they are sent.
    pub fn passes(&mut self, to: std::net::SocketAddr, datagram: &[u8]) -> bool {
        (self.0)(to, datagram)
    }
}
