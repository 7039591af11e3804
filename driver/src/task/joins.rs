//! Holds back a `MemberJoined` until the member's name is known.
//!
//! Gossip carries no names, so the node fetches them a moment after it has added a member.

use quorate_core::{ClusterEvent, Duration, Instant, Member, NodeId};
use std::collections::BTreeMap;

/// How long a join waits for the name. The node asks twice in this time.
const NAME_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct PendingJoin {
    member: Member,
    deadline: Instant,
}

/// The members that subscribers have not been told of yet.
#[derive(Debug, Default)]
pub(super) struct PendingJoins {
    by_id: BTreeMap<NodeId, PendingJoin>,
}

impl PendingJoins {
    /// Passes an event on to `emit`, unless it is about a member whose name is still missing.
    pub(super) fn handle_event(
        &mut self,
        now: Instant,
        event: ClusterEvent,
        mut emit: impl FnMut(ClusterEvent),
    ) {
        match event {
            ClusterEvent::MemberJoined(member) if awaits_name(&member) => {
                let deadline = now + NAME_WAIT;
                self.by_id.insert(member.id, PendingJoin { member, deadline });
            }
            ClusterEvent::MemberUpdated(member) => match self.by_id.get_mut(&member.id) {
                Some(join) if awaits_name(&member) => join.member = member,
                Some(_) => {
                    self.by_id.remove(&member.id);
                    emit(ClusterEvent::MemberJoined(member));
                }
                None => emit(ClusterEvent::MemberUpdated(member)),
            },
            ClusterEvent::MemberLeft { ref member, .. } => {
                // Joins and departures must alternate.
                if let Some(join) = self.by_id.remove(&member.id) {
                    emit(ClusterEvent::MemberJoined(join.member));
                }
                emit(event);
            }
            _ => emit(event),
        }
    }

    /// Emits the joins that have waited long enough.
    pub(super) fn handle_timeout(&mut self, now: Instant, mut emit: impl FnMut(ClusterEvent)) {
        for join in self.by_id.values() {
            if join.deadline <= now {
                emit(ClusterEvent::MemberJoined(join.member.clone()));
            }
        }
        self.by_id.retain(|_, join| now < join.deadline);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.by_id.values().map(|join| join.deadline).min()
    }
}

fn awaits_name(member: &Member) -> bool {
    // A member sends its name along with its release. If only the name is empty, it has none.
    member.name.is_empty() && member.release.is_empty()
}
