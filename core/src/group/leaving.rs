//! Graceful departure of a node. The group keeps each seat that it needs, and a leader hands over before it departs.

use super::Group;
use super::announce::AnnouncedLog;
use super::leading::MAX_LEARNERS;
use crate::base::{Config, Instant, NodeId, ReplicaId};
use crate::outbox::Context;
use alloc::vec::Vec;

/// State of a node that is leaving.
#[derive(Debug)]
pub(super) struct Leaving {
    /// When the node departs at the latest: `leave_wait` after all lock holders have stopped. `None` before that.
    deadline: Option<Instant>,
    /// When to check next whether the node may depart.
    check_at: Instant,
    /// Whether the node leads and another replica can take over. It then refuses new requests.
    handing_over: bool,
    done: bool,
}

impl Leaving {
    pub(super) fn next_timeout(&self) -> Instant {
        if self.done {
            Instant::FAR_FUTURE
        } else {
            self.deadline
                .map_or(self.check_at, |deadline| deadline.min(self.check_at))
        }
    }
}

impl Group {
    /// Begins to leave. The node may send LEAVE once [`Group::can_leave`] returns `true`.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_>) {
        self.leaving = Some(Leaving {
            deadline: None,
            check_at: cx.now,
            handing_over: false,
            done: false,
        });
        self.candidacy = None;
        self.drive(cx, |raft, _| raft.withdraw());
        let now = cx.now;
        self.with_client(cx, |client, actions| client.leave(now, actions));
        self.client_due(cx);
        self.announce_news(cx.now);
        self.rearm(cx.now, cx.config);
        self.leave_due(cx);
    }

    /// Returns whether the group no longer needs this node, or the node has waited for long enough.
    pub(crate) fn can_leave(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.done)
    }

    /// Returns the leader, which frees the locks of this node when it receives LEAVE.
    pub(crate) fn lock_leader(&self) -> Option<NodeId> {
        self.client.leader()
    }

    pub(super) fn leave_due(&mut self, cx: &mut Context<'_>) {
        let (now, config) = (cx.now, cx.config);
        if self.leaving.as_ref().is_none_or(|leaving| leaving.done) {
            return;
        }
        // **SAFETY (local lease ends first)** LEAVE frees all locks of this node at once, so their holders stop first.
        // Until then a leader stays in office: it grants the released locks to the next waiters faster than a
        // successor could.
        let holds = self.client.is_holder();
        // The records of planned runs would end with this process.
        let has_records = self.client.has_pending_runs() && self.is_served(now, config);
        let leads = !holds && !has_records && self.locks.raft().leadership().is_some();
        let rules = self.locks.raft().rules();
        let best_effort = rules.is_best_effort();
        // A group with one or two seats ends in any case.
        let successors = match leads && rules.seats() >= 3 {
            true => self.successors(now, config),
            false => Vec::new(),
        };
        let Some(leaving) = &mut self.leaving else { return };
        leaving.handing_over = leads && (best_effort || !successors.is_empty());
        if leaving.check_at <= now {
            leaving.check_at = now + config.tuning.election_timeout;
        }
        let done = !holds && {
            let late = *leaving.deadline.get_or_insert(now + config.tuning.leave_wait) <= now;
            late || !(has_records || self.is_needed(now, config))
        };
        if done && self.is_handing_over() {
            self.drive(cx, |raft, _| raft.step_down());
            self.handle_changes(cx);
        } else if self.is_handing_over() && !best_effort {
            self.drive(cx, |raft, out| raft.transfer(&successors, out));
        }
        if let Some(leaving) = &mut self.leaving {
            leaving.done = done;
        }
    }

    /// Returns the possible successors: voters that stay and answer. Except in a best-effort group, they need a seat.
    fn successors(&self, now: Instant, config: &Config) -> Vec<ReplicaId> {
        let best_effort = self.locks.raft().rules().is_best_effort();
        let seats = self.locks.raft().seats();
        let can_lead = |replica_id| best_effort || seats.is_some_and(|seats| seats.contains(replica_id));
        self.voter_announcements(now, config)
            .filter(|(_, announcement)| {
                !announcement.leaving
                    && can_lead(announcement.replica_id)
                    && self.is_responsive(now, config, announcement.replica_id)
            })
            .map(|(_, announcement)| announcement.replica_id)
            .collect()
    }

    /// Returns whether the group still needs this node.
    ///
    /// A node with a seat stays until the leader has emptied that seat. The leader empties one seat at a time, and
    /// only while a quorum answers without it. So the group keeps its quorum even if several nodes leave at once. A
    /// leader stays until another replica leads. If other nodes leave too and the remaining voters cannot form a
    /// quorum, the group ends in any case, and this node need not stay.
    fn is_needed(&self, now: Instant, config: &Config) -> bool {
        let (me, rules) = (self.locks.raft().id(), self.locks.raft().rules());
        if self.is_handing_over() {
            return !rules.is_best_effort() || self.has_lagging_successor(now, config);
        }
        // With one or two seats, no seat can be refilled.
        if rules.seats() < 3 || !self.locks.raft().is_seated() {
            return false;
        }
        let seated = |replica_id: ReplicaId| {
            self.locks
                .raft()
                .seats()
                .is_some_and(|seats| seats.contains(replica_id))
        };
        // Departed nodes send no announcements, so they are counted here.
        let (mut staying, mut departing, mut spare) = (0, self.departed_seats.len(), 0);
        for (_, announcement) in self
            .voter_announcements(now, config)
            .filter(|(_, announcement)| announcement.replica_id != me)
        {
            // The leader sends no more entries to a replica without a seat, but announcements of other voters show
            // the change.
            let newer = |log: &&AnnouncedLog| {
                Some(log.group) == self.locks.raft().group() && log.last > self.locks.raft().last()
            };
            if announcement
                .log
                .as_ref()
                .filter(newer)
                .is_some_and(|log| !log.seats.contains(me))
            {
                return false;
            }
            match (seated(announcement.replica_id), announcement.leaving) {
                (true, false) => staying += 1,
                (true, true) => departing += 1,
                (false, leaving) => spare += usize::from(!leaving),
            }
        }
        let is_lost = departing > 0 && staying + spare + 1 < rules.quorum();
        !is_lost && !self.is_leaderless(now, config)
    }

    /// Returns whether this replica leads, is leaving and refuses new requests. It departs when another replica
    /// leads; in a best-effort group, when all possible successors have its whole log.
    pub(super) fn is_handing_over(&self) -> bool {
        let leads = self.locks.raft().leadership().is_some();
        leads && self.leaving.as_ref().is_some_and(|leaving| leaving.handing_over)
    }

    fn has_lagging_successor(&self, now: Instant, config: &Config) -> bool {
        let Some(leadership) = self.locks.raft().leadership() else {
            return false;
        };
        let last = self.locks.raft().last().index;
        let can_learn = leadership.peers().count() < MAX_LEARNERS;
        let lags = |successor: ReplicaId| match leadership.peer(successor) {
            Some(progress) => progress.matched() < last,
            None => can_learn,
        };
        self.successors(now, config).into_iter().any(lags)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Peer;
    use super::super::testing::{run_timers, with_context};
    use super::*;
    use crate::base::{Duration, NodeId, WallTime};
    use crate::locks::{Key, LockCall, LockMessage, LockSpec, RequestNumber, SentAt};
    use crate::raft::{Envelope, codec};
    use crate::wire::kind;
    use bytes::Bytes;

    /// Sends a request for a new lock, directly or through a relay.
    fn acquire(member: &mut Group, cx: &mut Context<'_>, request: u64, relayed: bool) {
        let node = |name: u8| NodeId::from_bytes([name; 16]);
        let spec = LockSpec {
            key: Key::new(&alloc::format!("{request}")).unwrap(),
            units: 1,
            capacity: 1,
            priority: 0,
            wait: true,
            ttl: 1000,
            metadata: Bytes::new(),
        };
        let (sent_at, lowest_open) = (SentAt(0), RequestNumber(1));
        let envelope = Envelope {
            group: member.locks.raft().group().unwrap(),
            from: ReplicaId::first(node(2)),
            to: member.locks.raft().id(),
            message: LockMessage::Call(LockCall::Acquire {
                sent_at,
                request: RequestNumber(request),
                lowest_open,
                spec,
            }),
        };
        let mut body = Vec::new();
        let (mut from, mut kind) = (node(2), kind::LOCK_CALL);
        if relayed {
            body.extend_from_slice(&from.to_bytes());
            body.push(kind);
            (from, kind) = (node(3), kind::RELAYED);
        }
        codec::put_envelope(&mut body, &envelope);
        member.handle_lock_frame(cx, from, kind, &body).unwrap();
    }

    #[test]
    fn leader_refuses_requests_during_handover() {
        let config = Config::default();
        let at = |secs| Instant::ZERO + Duration::from_secs(secs);
        let me = NodeId::from_bytes([1; 16]);
        let mut member = Group::new(me, &config, &[0; 32], at(0), WallTime::default());
        for name in [2, 3] {
            let peer = Peer {
                voter: true,
                open: true,
                ..Peer::default()
            };
            member.peers.insert(NodeId::from_bytes([name; 16]), peer);
            member.member_joined(NodeId::from_bytes([name; 16]), crate::Role::Voter);
        }
        for secs in 1..=90 {
            with_context(&config, at(secs), |cx| run_timers(&mut member, cx));
        }
        assert!(member.locks.raft().leadership().is_some());
        let locks = |member: &Group| member.locks.table().locks().len();
        for (request, relayed) in [(1, false), (2, true)] {
            with_context(&config, at(91), |cx| acquire(&mut member, cx, request, relayed));
        }
        with_context(&config, at(92), |cx| run_timers(&mut member, cx));
        assert_eq!(locks(&member), 2);
        member.leaving = Some(Leaving {
            deadline: Some(at(100)),
            check_at: at(100),
            handing_over: true,
            done: false,
        });
        assert!(member.is_handing_over());
        for (request, relayed) in [(3, false), (4, true)] {
            let before = member.locks.raft().last();
            with_context(&config, at(93), |cx| acquire(&mut member, cx, request, relayed));
            assert_eq!(
                (member.locks.raft().last(), locks(&member)),
                (before, 2),
                "{relayed}"
            );
        }
        // The leader also ignores keepalives and renewals meanwhile, so no waiter and no lease expires.
        let before = member.locks.raft().last();
        with_context(&config, at(99), |cx| member.leases_due(cx));
        assert_eq!(
            (member.locks.raft().last(), member.leases_timeout()),
            (before, None)
        );
    }
}
