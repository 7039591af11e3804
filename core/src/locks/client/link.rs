//! The state of the client's path to one leader.

use super::clock::ResendClock;
use super::window::Window;
use crate::base::{Duration, GroupId, Instant, RaftId};
use crate::log::debug;

/// How long the leader may fail to reply directly before calls are relayed through other nodes.
const RELAY_AFTER: Duration = Duration::from_millis(400);

/// How long calls are still relayed after a direct reply. If only the path to the leader is broken, that
/// reply may be the answer to a relayed call.
const RELAY_FOR: Duration = Duration::from_secs(3);

/// The leader that receives the calls, and how well it answers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Link {
    leader: Option<(GroupId, RaftId)>,
    /// When the first call since the leader's last direct reply was sent.
    unanswered_since: Option<Instant>,
    /// Until when calls are relayed even though the leader is answering directly again.
    relay_until: Instant,
    pub(super) clock: ResendClock,
    pub(super) window: Window,
}

impl Link {
    /// Starts afresh with another leader. The calls in flight keep their room.
    pub(super) fn set_leader(&mut self, leader: Option<(GroupId, RaftId)>) {
        *self = Self {
            leader,
            window: core::mem::take(&mut self.window),
            ..Self::default()
        };
    }

    pub(super) const fn leader(&self) -> Option<(GroupId, RaftId)> {
        self.leader
    }

    pub(super) fn on_call(&mut self, now: Instant) {
        self.unanswered_since.get_or_insert(now);
    }

    pub(super) fn is_leader(&self, replica: RaftId) -> bool {
        self.leader.is_some_and(|(_, leader)| leader == replica)
    }

    /// Records a reply from the leader that was not relayed.
    pub(super) fn on_direct_reply(&mut self, now: Instant) {
        if self.is_silent(now) {
            debug!("locks", leader = ?self.leader, "leader is directly reachable again");
            self.relay_until = now + RELAY_FOR;
        }
        self.unanswered_since = None;
    }

    pub(super) fn needs_relay(&self, now: Instant) -> bool {
        self.is_silent(now) || now < self.relay_until
    }

    fn is_silent(&self, now: Instant) -> bool {
        self.unanswered_since
            .is_some_and(|since| now - since >= RELAY_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{at, link};

    #[test]
    fn calls_are_relayed_until_leader_itself_has_replied_for_a_while() {
        let mut link = link();
        link.on_call(at(0));
        link.on_call(at(300));
        assert!(!link.needs_relay(at(399)) && link.needs_relay(at(400)));

        link.on_direct_reply(at(400));
        assert!(link.needs_relay(at(3399)) && !link.needs_relay(at(3400)));
    }
}
