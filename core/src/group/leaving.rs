//! Graceful departure of a node. The group keeps each seat that it needs, and a leader hands over before it departs.
//! The last leader of a group with a witness releases the record, so that the next group need not wait.

use super::leader::Leader;
use super::standby::Watch;
use super::view::View;
use super::witness;
use crate::base::{Instant, RaftId};
use crate::locks::Client;
use alloc::vec::Vec;

/// A step that a leaving leader wants the replica to take.
#[derive(Debug)]
pub(super) enum Step {
    /// Transfer the leadership to one of these replicas.
    Transfer(Vec<RaftId>),
    StepDown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The node waits until all its lock holders have stopped.
    Holding,
    /// The node waits until the group no longer needs it, but at most for `leave_wait`.
    Needed { deadline: Instant },
    /// The node may send LEAVE.
    Done,
}

/// The state of a node while it is leaving.
#[derive(Debug)]
pub(super) struct Leaving {
    stage: Stage,
    /// When to check next whether the node may depart.
    check_at: Instant,
    /// Whether the node led at the last check, and another replica could take over.
    hands_over: bool,
    /// Whether the node led at the last check, its seats follow the replicas, and no voter stays.
    closes: bool,
    /// The replica that was sent TIMEOUT_NOW since `check_at` was set. Two successors would split the votes.
    successor: Option<RaftId>,
}

impl Leaving {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            stage: Stage::Holding,
            check_at: now,
            hands_over: false,
            closes: false,
            successor: None,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    pub(super) const fn hands_over(&self) -> bool {
        self.hands_over
    }

    pub(super) const fn closes(&self) -> bool {
        self.closes
    }

    /// Records the result of [`Step::Transfer`]. A new successor has until `deadline` to win its election.
    pub(super) fn on_transfer(&mut self, successor: Option<RaftId>, deadline: Instant) {
        if self.successor.is_none() && successor.is_some() {
            (self.successor, self.check_at) = (successor, deadline);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self.stage {
            Stage::Holding => Some(self.check_at),
            Stage::Needed { deadline } => Some(deadline.min(self.check_at)),
            Stage::Done => None,
        }
    }

    /// Checks whether the node may depart. Returns the next step of a leader that hands over.
    pub(super) fn check(
        &mut self,
        view: &View<'_>,
        leader: Option<&Leader>,
        client: &Client,
    ) -> Option<Step> {
        let deadline = match self.stage {
            Stage::Holding => view.now + view.config.tuning.leave_wait,
            Stage::Needed { deadline } => deadline,
            Stage::Done => return None,
        };
        if self.check_at <= view.now {
            self.check_at = view.now + view.config.tuning.election_timeout;
            self.successor = None;
        }
        // **SAFETY (local lease ends first)** LEAVE frees all locks of this node at once, so their holders stop first.
        // Until then a leader stays in office: it grants the released locks to the next waiters faster than a
        // successor could.
        let holds = client.is_holder();
        // The records of planned runs would end with this process, and an awaited release would stay unconfirmed.
        let awaits_commit = (client.has_pending_runs() || client.awaits_confirmation()) && view.is_served();
        let leads = !holds && !awaits_commit && view.raft.leadership().is_some();
        let successors = leader.map_or_else(Vec::new, |leader| successors(view, leader));
        let has_time = view.now + view.config.tuning.election_timeout * 2 < deadline;
        let prepares = has_time && (witness::is_renewing(view) || should_fill_third_seat(view));
        // A chosen successor campaigns even if it leaves too, so the handover goes on. If this leader emptied a seat now,
        // that replica would depart, and the successor would still need it for a quorum.
        let has_successor = self.successor.is_some() || (!successors.is_empty() && !prepares);
        self.hands_over = leads && can_replace_seats(view) && has_successor;
        let needs_successor = leads && !view.has_fixed_seats();
        // A closing leader renews nothing, so it removes the name of a standby before.
        self.closes = needs_successor
            && !self.hands_over
            && staying_voters(view) == 0
            && !witness::must_write_runs(view)
            && (view.seats().count() == 1 || !view.locks.may_have_standby());
        if holds {
            return None;
        }
        let is_needed = if self.closes {
            view.seats().count() > 1 || !witness::is_released(view)
        } else {
            self.hands_over
                || needs_successor
                || awaits_commit
                || is_seat_needed(view)
                || witness::is_shortening_wait(view)
        };
        if is_needed && view.now < deadline {
            self.stage = Stage::Needed { deadline };
            self.hands_over
                .then(|| Step::Transfer(self.successor.map_or(successors, |chosen| [chosen].into())))
        } else {
            self.stage = Stage::Done;
            self.hands_over.then_some(Step::StepDown)
        }
    }
}

/// Returns whether the group can go on without one of its seats. With one or two fixed seats it ends in any case.
const fn can_replace_seats(view: &View<'_>) -> bool {
    view.raft.rules().seats() >= 3
}

/// Returns the possible successors: seats that stay and answer.
pub(super) fn successors(view: &View<'_>, leader: &Leader) -> Vec<RaftId> {
    let staying = view.voters().filter(|voter| voter.stays());
    staying
        .map(|voter| voter.raft_id)
        .filter(|&replica| view.is_seated(replica) && leader.is_responsive(view, replica))
        .collect()
}

/// Returns the number of members that are voters, and have not announced that they leave.
fn staying_voters(view: &View<'_>) -> usize {
    let voters = view.peers.voters().iter();
    voters.filter(|&&id| !view.peers.is_leaving(id)).count()
}

/// Returns whether a leader of two seats should fill a third before it hands over. The successor of two seats changes
/// no seat until it has written to the witness, and perhaps only the voter without a seat can do that.
fn should_fill_third_seat(view: &View<'_>) -> bool {
    view.witness.is_failing()
        && view.seats().count() == 2
        && !view.locks.may_have_standby()
        && staying_voters(view) > 1
}

/// Returns whether the group still needs the seat of this node.
///
/// A node with a seat stays until the leader has emptied that seat. The leader empties one seat at a time, and only
/// while a quorum answers without it. So the group keeps its quorum even if several nodes leave at once. If other nodes
/// leave too and the remaining voters cannot form a quorum of fixed seats, the group ends in any case, and this node need not stay.
fn is_seat_needed(view: &View<'_>) -> bool {
    let me = view.raft.id();
    // Only the standby can hand over the group of a dead leader, or release its record.
    if Watch::of(view).is_some_and(|watch| watch.promotes_at.is_some()) {
        return true;
    }
    if !can_replace_seats(view) || !view.raft.is_seated() || view.is_leaderless() {
        return false;
    }
    let others = || view.voters().filter(|voter| voter.raft_id != me);
    // The leader sends no more entries to a replica without a seat, but announcements of other voters show the change.
    let mut logs = others().filter_map(|voter| voter.log_of(view.raft.group()?));
    if logs.any(|log| log.last > view.raft.last() && !log.seats.contains(me)) {
        return false;
    }
    let other_seat_departs = view.monitor.departed_count() > 0
        || others().any(|voter| voter.leaving && view.is_seated(voter.raft_id));
    let staying = others().filter(|voter| !voter.leaving).count();
    !view.has_fixed_seats() || !other_seat_departs || staying + 1 >= view.raft.quorum()
}

#[cfg(test)]
mod tests {
    use super::super::Participant;
    use super::super::testing::{Tested, node, replica};
    use super::*;
    use crate::base::Role;
    use crate::event::LeaveReason;
    use crate::locks::{Key, LockCall, LockMessage, LockSpec, RequestNumber, SentAt};
    use crate::outbox::Context;
    use crate::raft::{Envelope, codec};
    use crate::wire::kind;
    use bytes::Bytes;

    #[test]
    fn first_successor_has_time_for_its_election() {
        let mut leaving = Leaving::new(Instant::from_millis(0));
        leaving.on_transfer(None, Instant::from_millis(100));
        leaving.on_transfer(Some(replica(2)), Instant::from_millis(200));
        leaving.on_transfer(Some(replica(2)), Instant::from_millis(300));
        assert_eq!(leaving.poll_timeout(), Some(Instant::from_millis(200)));
    }

    /// Sends a request for a new lock, directly or through a relay.
    fn acquire(leader: &mut Participant, cx: &mut Context<'_>, request: u64, relayed: bool) {
        let spec = LockSpec {
            key: Key::new(&alloc::format!("{request}")).unwrap(),
            units: 1,
            capacity: 1,
            priority: 0,
            wait: true,
            ttl: 1000,
            metadata: Bytes::new(),
        };
        let envelope = Envelope {
            group: leader.locks.raft().group().unwrap(),
            from: replica(2),
            to: leader.locks.raft().id(),
            message: LockMessage::Call(LockCall::Acquire {
                sent_at: SentAt(0),
                request: RequestNumber(request),
                lowest_open: RequestNumber(1),
                spec,
            }),
        };
        let (from, kind, mut body) = match relayed {
            true => (
                node(3),
                kind::RELAYED,
                [&node(2).to_bytes()[..], &[kind::LOCK_CALL]].concat(),
            ),
            false => (node(2), kind::LOCK_CALL, Vec::new()),
        };
        codec::put_envelope(&mut body, &envelope);
        leader.handle_lock_frame(cx, from, kind, &body).unwrap();
    }

    #[test]
    fn owner_is_removed_when_its_request_arrives_long_after_its_leave() {
        let at = |secs: u64| Instant::from_millis(secs * 1000);
        let mut leader = Tested::new(1, 0);
        leader.state.peers.session_opened(node(2), Role::Observer);
        leader.state.member_joined(node(2), Role::Observer);
        (1..=90).for_each(|secs| leader.run_timers(at(secs)));
        leader.at(at(91), |state, cx| {
            state.member_left(cx, node(2), LeaveReason::Left)
        });
        (91..=200).for_each(|secs| leader.run_timers(at(secs)));
        // Another departure makes the leader forget the first.
        leader.at(at(200), |state, cx| {
            state.member_left(cx, node(3), LeaveReason::Left)
        });
        leader.at(at(200), |state, cx| acquire(state, cx, 1, false));
        leader.at(at(200), |state, cx| state.peer_down(cx, node(2)));
        leader.run_timers(at(200));
        assert!(leader.state.locks.table().contains_node(node(2)));
        (201..=300).for_each(|secs| leader.run_timers(at(secs)));
        assert!(!leader.state.locks.table().contains_node(node(2)));
    }

    #[test]
    fn leader_refuses_requests_during_handover() {
        let at = |secs: u64| Instant::from_millis(secs * 1000);
        let mut leader = Tested::new(1, 0);
        for name in [2, 3] {
            leader.state.peers.session_opened(node(name), Role::Eligible);
            leader.state.member_joined(node(name), Role::Eligible);
        }
        (1..=90).for_each(|secs| leader.run_timers(at(secs)));
        assert!(leader.raft().leadership().is_some());
        for (request, relayed) in [(1, false), (2, true)] {
            leader.at(at(91), |state, cx| acquire(state, cx, request, relayed));
        }
        leader.run_timers(at(92));
        let log_and_locks =
            |leader: &Tested| (leader.raft().last(), leader.state.locks.table().locks().len());
        let before = log_and_locks(&leader);
        assert_eq!(before.1, 2);
        leader.state.leaving = Some(Leaving {
            hands_over: true,
            ..Leaving::new(at(100))
        });
        assert!(leader.state.is_handing_over());
        for (request, relayed) in [(3, false), (4, true)] {
            leader.at(at(93), |state, cx| acquire(state, cx, request, relayed));
            assert_eq!(log_and_locks(&leader), before, "{relayed}");
        }
        // The leader also ignores keepalives and renewals meanwhile, so no waiter and no lease expires.
        leader.at(at(99), Participant::leases_due);
        assert_eq!(
            (log_and_locks(&leader), leader.state.leases_timeout(at(99))),
            (before, None)
        );
    }
}
