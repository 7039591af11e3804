//! Graceful shutdown: delays a node's departure until it has transferred its leadership and given up its
//! vote. It reads a [`View`], the leader, the lock client and the witness calls, and returns the steps of a
//! handover, and whether the node may depart.
//!
//! The group keeps every seat that it needs. With a witness, a group's last leader releases the record, so
//! that the next group does not have to wait.
//!
//! See `docs/design/group.md#leaving`.

use super::leader::Leader;
use super::timeouts::max_election_timeout;
use super::view::View;
use super::witness::{LeaveProgress, WitnessCalls};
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
    /// Waiting for all of this node's lock holders to stop.
    Holding,
    /// Waiting until the group no longer needs this node, for at most `leave_wait`.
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
    /// Whether the node led at the last check, its seats follow the replicas, and no voter is staying.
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

    pub(super) fn progress(&self) -> LeaveProgress {
        LeaveProgress {
            hands_over: self.hands_over,
            closes: self.closes,
            is_done: self.is_done(),
        }
    }

    /// Records the result of [`Step::Transfer`]. A new successor has until `deadline` to win its election.
    pub(super) fn on_transfer(&mut self, successor: Option<RaftId>, deadline: Instant) {
        if self.successor.is_none() && successor.is_some() {
            self.successor = successor;
            self.check_at = deadline;
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self.stage {
            Stage::Holding => Some(self.check_at),
            Stage::Needed { deadline } => Some(deadline.min(self.check_at)),
            Stage::Done => None,
        }
    }

    /// Moves to the next stage if possible. Returns the next step if the node is a leader that is handing
    /// over.
    pub(super) fn advance(
        &mut self,
        view: &View<'_>,
        leader: Option<&Leader>,
        client: &Client,
        witness: &WitnessCalls,
    ) -> Option<Step> {
        let deadline = match self.stage {
            Stage::Holding => view.now + view.config.tuning.leave_wait,
            Stage::Needed { deadline } => deadline,
            Stage::Done => return None,
        };

        // A successor that has not won its election by now may be replaced by another one.
        if self.check_at <= view.now {
            self.check_at = view.now + view.config.tuning.election_timeout;
            self.successor = None;
        }

        // **SAFETY (local lease ends first)** LEAVE frees all of this node's locks at once, so their holders
        // must stop first. A leader stays in office until then, because it can grant the released locks to
        // the next waiters faster than a successor could.
        let holds = client.is_holder();
        if holds {
            self.hands_over = false;
            self.closes = false;
            return None;
        }

        // Departing now would lose uncommitted run records, and leave an awaited release unconfirmed.
        let awaits_commit = (client.has_pending_runs() || client.awaits_confirmation()) && view.is_served();
        let leads = !awaits_commit && view.raft.leadership().is_some();

        let successors = leader.map_or_else(Vec::new, |leader| leader.successors(view));
        self.hands_over =
            leads && can_replace_seats(view) && self.has_successor(view, witness, &successors, deadline);

        let needs_successor = leads && !view.has_fixed_seats();
        self.closes = needs_successor && !self.hands_over && may_close(view, witness);

        let is_needed = if self.closes {
            view.seats().count() > 1 || !witness.is_released(view)
        } else {
            self.hands_over
                || needs_successor
                || awaits_commit
                || is_seat_needed(view, witness)
                || witness.is_shortening_wait(view)
        };
        if !is_needed || view.now >= deadline {
            self.stage = Stage::Done;
            return self.hands_over.then_some(Step::StepDown);
        }

        self.stage = Stage::Needed { deadline };
        if !self.hands_over {
            return None;
        }
        let candidates = match self.successor {
            Some(chosen) => [chosen].into(),
            None => successors,
        };
        Some(Step::Transfer(candidates))
    }

    /// Returns whether a successor has been chosen, or one of `candidates` should be chosen now.
    fn has_successor(
        &self,
        view: &View<'_>,
        witness: &WitnessCalls,
        candidates: &[RaftId],
        deadline: Instant,
    ) -> bool {
        // Prepare the handover first, as long as that leaves enough time for the election.
        let has_time = view.now + max_election_timeout(view.config) < deadline;
        let prepares = has_time && (witness.is_renewing(view) || should_fill_third_seat(view, witness));

        // A chosen successor campaigns even if it is leaving too, so the handover goes on. If this leader
        // emptied a seat now, that replica would depart while the successor still needs it for a quorum.
        self.successor.is_some() || (!candidates.is_empty() && !prepares)
    }
}

/// Returns whether a leader without a successor may close its group.
fn may_close(view: &View<'_>, witness: &WitnessCalls) -> bool {
    // A closing leader no longer renews the record, so it has to remove the standby's name beforehand.
    staying_voters(view) == 0
        && !witness.must_write_runs(view)
        && (view.seats().count() == 1 || !view.locks.may_have_standby())
}

/// Returns whether the group can survive losing a seat. With one or two fixed seats, it ends regardless.
const fn can_replace_seats(view: &View<'_>) -> bool {
    view.raft.rules().seats() >= 3
}

/// Counts the members that are voters and have not announced that they are leaving.
fn staying_voters(view: &View<'_>) -> usize {
    view.peers
        .voters()
        .iter()
        .filter(|&&id| !view.peers.is_leaving(id))
        .count()
}

/// Returns whether the leader of two seats should fill a third before it hands over.
///
/// With two seats, the successor cannot change seats until it has written to the witness, and the voter
/// without a seat may be the only one that can do that.
fn should_fill_third_seat(view: &View<'_>, witness: &WitnessCalls) -> bool {
    witness.is_failing()
        && view.seats().count() == 2
        && !view.locks.may_have_standby()
        && staying_voters(view) > 1
}

/// Returns whether the group still needs this node's seat.
///
/// A node with a seat stays until the leader has emptied it. The leader empties one seat at a time, and only
/// while a quorum answers without it, so the group keeps its quorum even if several nodes leave at once.
fn is_seat_needed(view: &View<'_>, witness: &WitnessCalls) -> bool {
    // Only the standby can hand over a dead leader's group, or release its record.
    if witness
        .watch(view)
        .is_some_and(|watch| watch.promotes_at.is_some())
    {
        return true;
    }
    if !can_replace_seats(view) || !view.raft.is_seated() || view.is_leaderless() {
        return false;
    }

    // The leader stops sending entries to a replica without a seat, so look for that change in the other
    // voters' announcements.
    let me = view.raft.id();
    let others = || view.voters().filter(|voter| voter.raft_id != me);
    let has_lost_seat = others()
        .filter_map(|voter| voter.log_of(view.raft.group()?))
        .any(|log| log.last > view.raft.last() && !log.seats.contains(me));
    if has_lost_seat {
        return false;
    }

    // If other nodes are leaving too and the remaining voters cannot form a quorum of fixed seats, the group
    // ends regardless, and there is no point in staying.
    let other_seat_departs = view.monitor.departed_count() > 0
        || others().any(|voter| voter.leaving && view.is_seated(voter.raft_id));
    let staying = others().filter(|voter| !voter.leaving).count();
    !view.has_fixed_seats() || !other_seat_departs || staying + 1 >= view.raft.quorum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Role;
    use crate::context::Context;
    use crate::event::LeaveReason;
    use crate::group::Participant;
    use crate::group::testing::{Tested, node, replica};
    use crate::locks::{Key, LockCall, LockMessage, LockSpec, RequestNumber, SentAt};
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

        let (from, kind, mut body) = if relayed {
            let header = [&node(2).to_bytes()[..], &[kind::LOCK_CALL]].concat();
            (node(3), kind::RELAYED, header)
        } else {
            (node(2), kind::LOCK_CALL, Vec::new())
        };
        codec::put_envelope(&mut body, &envelope);
        leader.handle_lock_frame(cx, from, kind, &body).unwrap();
    }

    #[test]
    fn owner_is_removed_when_its_request_arrives_long_after_its_leave() {
        let at = |secs: u64| Instant::from_millis(secs * 1000);
        let mut leader = Tested::new(1, 0);
        leader.state.gossip.peers.session_opened(node(2), Role::Observer);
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
            leader
                .state
                .gossip
                .peers
                .session_opened(node(name), Role::Eligible);
            leader.state.member_joined(node(name), Role::Eligible);
        }
        (1..=90).for_each(|secs| leader.run_timers(at(secs)));
        assert!(leader.raft().leadership().is_some());

        for (request, relayed) in [(1, false), (2, true)] {
            leader.at(at(91), |state, cx| acquire(state, cx, request, relayed));
        }
        leader.run_timers(at(92));
        let log_and_locks = |leader: &Tested| (leader.raft().last(), leader.state.locks.table().lock_count());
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
        leader.at(at(99), Participant::run_lease_timers);
        assert_eq!(
            (log_and_locks(&leader), leader.state.leases_timeout(at(99))),
            (before, None)
        );
    }
}
