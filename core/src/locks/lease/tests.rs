//! Tests of a leader's leases. Each test decides when the appended changes are applied.

mod cost;
mod limits;
mod queues;
mod watches;

use super::*;
use crate::base::NodeId;
use crate::locks::Key;
use crate::locks::call::Reply;
use crate::locks::call::{Denial, LockCall, LockSpec};
use crate::locks::limits::MAX_OPEN;
use alloc::vec;
use bytes::Bytes;

fn raft_id(name: u8) -> RaftId {
    RaftId::first(NodeId::from_bytes([name; 16]))
}

const fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn spec(key: &str) -> LockSpec {
    LockSpec {
        key: Key::new(key).unwrap(),
        units: 1,
        capacity: 1,
        priority: 0,
        wait: true,
        ttl: 10_000,
        metadata: Bytes::new(),
    }
}

/// A leader with its table. Appended changes wait for [`commit`](Self::commit).
struct Leader {
    leases: Leases,
    table: Table,
    ages: Ages,
    limits: LockLimits,
    cap: Option<u32>,
    round: u64,
    appended: VecDeque<Change>,
    replies: Vec<Reply>,
}

impl Leader {
    fn new(now: u64) -> Self {
        let mut leader = Self {
            leases: Leases::default(),
            table: Table::new(100),
            ages: Ages::default(),
            limits: LockLimits::with_small_drift(),
            cap: Some(u32::MAX),
            round: 1,
            appended: VecDeque::new(),
            replies: Vec::new(),
        };
        leader.serve(now);
        leader
    }

    fn with(&mut self, now: u64, act: impl FnOnce(&mut Leases, &LeaseContext<'_>, &mut Actions)) {
        let mut actions = Actions::default();
        let cx = LeaseContext {
            now: at(now),
            limits: self.limits,
            table: &self.table,
            ages: &self.ages,
            cap: self.cap,
            spare_tokens: u64::MAX,
            log_reader: None,
        };
        act(&mut self.leases, &cx, &mut actions);
        self.appended.extend(actions.changes);
        self.replies.extend(actions.replies);
    }

    fn set_cap(&mut self, now: u64, cap: Option<u32>) {
        self.cap = cap;
        self.with(now, Leases::grant_all);
    }

    /// Replaces the leader by a new one with the same table. Changes that are not applied are lost.
    fn serve(&mut self, now: u64) {
        self.appended.clear();
        self.with(now, |leases, cx, _| *leases = Leases::serve(cx));
    }

    fn call(&mut self, now: u64, from: u8, call: &LockCall) {
        let log = LogState {
            round: self.round,
            open: true,
            full: false,
        };
        self.with(now, |leases, cx, actions| {
            leases.handle_call(cx, raft_id(from), call, log, actions)
        });
    }

    fn acquire(&mut self, now: u64, from: u8, request: u64, spec: LockSpec) {
        let call = LockCall::Acquire {
            sent_at: SentAt(now),
            request: RequestNumber(request),
            lowest_open: RequestNumber(0),
            spec,
        };
        self.call(now, from, &call);
    }

    fn wait(&mut self, now: u64, from: u8, request: u64) {
        let requests = vec![RequestNumber(request)];
        self.call(
            now,
            from,
            &LockCall::Wait {
                sent_at: SentAt(now),
                requests,
            },
        );
    }

    fn renew(&mut self, now: u64, from: u8, token: u64) {
        let tokens = vec![Token(token)];
        self.call(
            now,
            from,
            &LockCall::Renew {
                sent_at: SentAt(now),
                tokens,
            },
        );
    }

    fn release(&mut self, now: u64, from: u8, token: u64) {
        let tokens = vec![Token(token)];
        self.call(now, from, &LockCall::Release { tokens });
    }

    /// Commits and applies all appended changes.
    fn commit(&mut self, now: u64) {
        while let Some(change) = self.appended.pop_front() {
            for effect in self.table.apply(&change) {
                self.ages.record(at(now), &effect);
                self.with(now, |leases, cx, actions| leases.applied(cx, &effect, actions));
            }
        }
        self.with(now, Leases::notify_watchers);
    }

    /// Completes a round.
    fn complete_round(&mut self, round: u64) {
        self.with(0, |leases, cx, out| leases.round_completed(cx, round, out));
    }

    /// Begins and completes a round.
    fn round(&mut self) {
        self.round += 1;
        self.complete_round(self.round);
    }

    fn timeout(&mut self, now: u64) {
        self.with(now, Leases::handle_timeout);
    }

    fn replies(&mut self) -> Vec<Reply> {
        core::mem::take(&mut self.replies)
    }

    /// Returns the token of a request that is granted.
    fn token_of(&self, from: u8, request: u64) -> Option<u64> {
        Some(self.table.granted(raft_id(from), RequestNumber(request))?.0)
    }

    /// Returns the latest end of a lease at its holder, in milliseconds.
    fn deadline(&self, token: u64) -> Option<u64> {
        let deadline = self.leases.deadline(Token(token))?;
        Some(deadline.as_nanos() / 1_000_000)
    }
}

const fn granted(request: u64, token: u64, sent_at: u64, lease: u32) -> LockReply {
    LockReply::Granted(Grant {
        request: RequestNumber(request),
        token: Token(token),
        sent_at: SentAt(sent_at),
        lease,
    })
}

fn renewed(token: u64, sent_at: u64, lease: u32) -> LockReply {
    let leases = vec![(Token(token), lease)];
    LockReply::Renewed {
        sent_at: SentAt(sent_at),
        leases,
    }
}

#[test]
fn lease_counts_from_receipt_of_acquire() {
    let mut leader = Leader::new(0);
    leader.acquire(1000, 1, 1, spec("a"));
    // A copy that arrives before the grant is committed does not lengthen the lease.
    leader.acquire(1500, 1, 1, spec("a"));
    assert_eq!(leader.replies(), []);
    leader.commit(2000);
    assert_eq!(leader.replies(), [(raft_id(1), granted(1, 101, 1000, 10_000))]);
    // The lease, and 1 % for the drift.
    assert_eq!(leader.deadline(101), Some(11_100));
}

#[test]
fn repeated_acquire_renews_lease_briefly_after_round() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.commit(0);
    leader.replies();
    leader.acquire(3000, 1, 1, spec("a"));
    leader.wait(9000, 1, 1);
    // The deadline moves at once. The reply comes later, with the same length.
    assert_eq!(leader.deadline(101), Some(12_030));
    assert_eq!(leader.replies(), []);
    leader.round();
    let replies = [3000, 9000].map(|sent_at| (raft_id(1), granted(1, 101, sent_at, 3000)));
    assert_eq!(leader.replies(), replies);
    leader.renew(9100, 1, 101);
    assert_eq!(leader.deadline(101), Some(19_200));
}

#[test]
fn renewal_is_answered_after_later_round() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.commit(0);
    leader.replies();
    leader.renew(4000, 1, 101);
    // This round began before the renewal arrived, so it does not count.
    leader.complete_round(leader.round);
    assert_eq!(leader.replies(), []);
    leader.round();
    assert_eq!(leader.replies(), [(raft_id(1), renewed(101, 4000, 10_000))]);
    // A late renewal does not move the deadline back.
    leader.renew(3000, 1, 101);
    assert_eq!(leader.deadline(101), Some(14_100));
}

#[test]
fn lease_is_not_renewed_when_its_end_is_appended() {
    for end in ["release", "expire", "leave"] {
        let mut leader = Leader::new(0);
        leader.acquire(0, 1, 1, spec("a"));
        leader.commit(0);
        leader.replies();

        // One renewal waits for its round, another one arrives after the end is appended.
        leader.renew(4000, 1, 101);
        match end {
            "release" => leader.release(5000, 1, 101),
            "expire" => leader.timeout(20_000),
            _ => leader.with(5000, |leases, cx, actions| {
                leases.owner_left(cx, raft_id(1).node, actions);
            }),
        }
        leader.renew(20_001, 1, 101);
        leader.round();

        let is_refused = |(to, reply): &Reply| {
            *to == raft_id(2) || matches!(reply, LockReply::NotHeld { tokens, .. } if tokens == &[Token(101)])
        };
        let replies = leader.replies();
        assert!(
            replies.len() >= 2 && replies.iter().all(is_refused),
            "{end}: {replies:?}"
        );
    }
}

#[test]
fn new_leader_extends_leases_to_whole_ttl() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.commit(0);
    leader.acquire(0, 2, 1, spec("a"));
    leader.commit(0);
    leader.release(100, 1, 101);
    leader.commit(100);
    // A lease from the queue is short until it is renewed.
    assert_eq!(leader.deadline(102), Some(3030));
    leader.serve(2000);
    // The earlier leader may have renewed it.
    assert_eq!(leader.deadline(102), Some(12_100));
}

#[test]
fn queue_grant_counts_from_last_keepalive_before_append() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.acquire(0, 2, 1, spec("a"));
    leader.commit(0);
    leader.wait(1000, 2, 1);
    leader.replies();
    leader.release(1500, 1, 101);
    // This keepalive arrives between append and commit, too late to count for the grant.
    leader.wait(1600, 2, 1);
    leader.commit(1700);
    let replies = leader.replies();
    assert!(
        replies.contains(&(raft_id(2), granted(1, 102, 1000, 3000))),
        "{replies:?}"
    );
    assert_eq!(leader.deadline(102), Some(1000 + 3030));
    // A later keepalive is a renewal: as short as the grant, and answered after a round.
    leader.wait(1800, 2, 1);
    assert_eq!((leader.deadline(102), leader.replies()), (Some(4830), vec![]));
    leader.round();
    assert_eq!(leader.replies(), [(raft_id(2), granted(1, 102, 1800, 3000))]);
}

#[test]
fn list_contains_time_held_and_waited() {
    let mut leader = Leader::new(0);
    leader.acquire(1000, 1, 1, spec("a"));
    leader.commit(2000);
    leader.acquire(3000, 2, 1, spec("a"));
    leader.commit(4000);

    // Neither a renewal nor a keepalive starts the time again.
    leader.renew(5000, 1, 101);
    leader.wait(5000, 2, 1);

    let ages = |leader: &mut Leader, now| {
        let list = LockCall::List {
            request: RequestNumber(9),
            filter: LockFilter::new(),
            after: None,
            pages: 1,
        };
        leader.replies();
        leader.call(now, 3, &list);
        leader.round();
        let replies = leader.replies();
        let pages = replies.iter().filter_map(|(_, reply)| match reply {
            LockReply::Page { page, .. } => Some(page),
            _ => None,
        });
        pages
            .flat_map(|page| &page.rows)
            .map(|row| row.age_ms)
            .collect::<Vec<_>>()
    };

    assert_eq!(ages(&mut leader, 6000), [4000, 2000]);
    leader.release(6000, 1, 101);
    leader.commit(6500);
    assert_eq!(ages(&mut leader, 7000), [500]);

    // A new leader has applied the same entries.
    leader.serve(8000);
    assert_eq!(ages(&mut leader, 8100), [1600]);
}

#[test]
fn release_is_answered_only_when_token_is_certainly_free() {
    let released = |token| {
        let tokens = vec![Token(token)];
        [(raft_id(1), LockReply::Released { tokens })]
    };
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.commit(0);
    leader.replies();
    for _ in 0..2 {
        leader.release(0, 1, 101);
        assert_eq!(leader.replies(), []);
    }
    leader.commit(0);
    assert_eq!(leader.replies(), released(101));
    leader.release(0, 1, 101);
    assert_eq!(leader.replies(), released(101));
    // This leader may have been replaced by a leader that has granted the token.
    leader.release(0, 1, 102);
    assert_eq!(leader.replies(), []);
    leader.round();
    assert_eq!(leader.replies(), released(102));
}

#[test]
fn silent_waiter_is_dropped_and_next_is_granted() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.acquire(0, 2, 1, spec("a"));
    leader.acquire(0, 3, 1, spec("a"));
    leader.commit(0);
    leader.wait(2500, 3, 1);
    leader.timeout(3031);
    leader.commit(3031);
    assert_eq!(leader.table.waits_for(raft_id(2), RequestNumber(1)), None);
    leader.release(3100, 1, 101);
    leader.commit(3100);
    assert_eq!(leader.token_of(3, 1), Some(102));
}

#[test]
fn new_leader_grants_only_after_keepalive_of_waiter() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.acquire(0, 2, 1, spec("a"));
    leader.commit(0);
    leader.serve(1000);
    leader.release(1100, 1, 101);
    leader.commit(1100);
    assert_eq!(leader.token_of(2, 1), None);
    leader.wait(1200, 2, 1);
    leader.commit(1250);
    assert_eq!(leader.token_of(2, 1), Some(102));
    // The silence counts from the beginning of this leadership, regardless of earlier leaders.
    leader.acquire(1300, 3, 1, spec("a"));
    leader.commit(1300);
    leader.serve(10_000);
    leader.timeout(13_029);
    assert_eq!(leader.appended, []);
    leader.timeout(13_031);
    assert_eq!(leader.appended.len(), 1);
}

#[test]
fn lease_expires_at_its_deadline() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.acquire(0, 2, 1, spec("a"));
    leader.commit(0);
    leader.wait(10_000, 2, 1);
    leader.timeout(10_100);
    assert_eq!(leader.appended, []);
    leader.timeout(10_101);
    leader.commit(10_101);
    assert_eq!(leader.token_of(2, 1), Some(102));
}

#[test]
fn longer_ttl_is_promised_when_committed() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.commit(0);
    leader.replies();
    let raise = |sent_at| LockCall::Raise {
        sent_at,
        token: Token(101),
        ttl: 20_000,
    };
    leader.call(1000, 1, &raise(SentAt(1000)));
    leader.round();
    assert_eq!(leader.replies(), []);
    leader.commit(1500);
    leader.call(2000, 1, &raise(SentAt(2000)));
    leader.round();
    let raised = LockReply::Raised {
        token: Token(101),
        ttl: 20_000,
    };
    assert_eq!(
        leader.replies(),
        [(raft_id(1), raised), (raft_id(1), renewed(101, 2000, 20_000))]
    );
    assert_eq!(leader.deadline(101), Some(22_200));
}

#[test]
fn revoked_lock_is_granted_after_release_or_expiry() {
    let revoke = LockCall::Revoke {
        request: RequestNumber(1),
        token: Token(101),
    };
    for stops in [true, false] {
        let mut leader = Leader::new(0);
        leader.acquire(0, 1, 1, spec("a"));
        leader.acquire(0, 2, 1, spec("a"));
        leader.commit(0);
        leader.wait(900, 2, 1);

        leader.call(1000, 3, &revoke);
        leader.commit(1000);
        let replies = leader.replies();
        let stop_reply = LockReply::Stop {
            tokens: vec![Token(101)],
        };
        assert!(replies.contains(&(raft_id(1), stop_reply.clone())));

        // Renewals do not extend a revoked lease.
        leader.renew(1100, 1, 101);
        leader.round();
        assert_eq!(leader.replies(), [(raft_id(1), stop_reply)]);
        assert_eq!(leader.deadline(101), Some(10_100));

        if stops {
            leader.release(1200, 1, 101);
        } else {
            leader.timeout(1300);
            assert_eq!(leader.token_of(2, 1), None);
            leader.wait(9900, 2, 1);
            leader.timeout(10_101);
        }
        leader.commit(10_102);
        assert_eq!(leader.token_of(2, 1), Some(102));
    }
}

/// The table keeps only the last 64 records, but each revocation gets its reply.
#[test]
fn every_revocation_is_answered_when_there_are_many() {
    const MANY: u64 = 100;
    let mut leader = Leader::new(0);
    for request in 1..=MANY {
        leader.acquire(0, 1, request, spec(&alloc::format!("{request}")));
    }
    leader.commit(0);
    leader.replies();

    for request in 1..=MANY {
        let token = 100 + request;
        leader.call(
            1000,
            3,
            &LockCall::Revoke {
                request: RequestNumber(request),
                token: Token(token),
            },
        );
    }
    leader.commit(1000);

    let replies = leader.replies();
    let is_answered = |&request: &u64| {
        replies.contains(&(
            raft_id(3),
            LockReply::Revoked {
                request: RequestNumber(request),
                held: true,
            },
        ))
    };
    assert_eq!((1..=MANY).filter(is_answered).count() as u64, MANY);

    // A reply may be lost. Another copy of the call gets the same reply while the lock is held.
    leader.call(
        1200,
        3,
        &LockCall::Revoke {
            request: RequestNumber(1),
            token: Token(101),
        },
    );
    leader.round();
    assert!(leader.replies().contains(&(
        raft_id(3),
        LockReply::Revoked {
            request: RequestNumber(1),
            held: true
        }
    )));
}

/// Otherwise the leader would append the same refused grant again and again.
#[test]
fn waiters_are_not_granted_while_group_is_closed() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.acquire(0, 2, 1, spec("a"));
    leader.commit(0);
    leader.set_cap(1, None);
    leader.wait(1000, 2, 1);
    leader.release(1000, 1, 101);
    leader.commit(1000);
    assert_eq!(leader.token_of(2, 1), None);
    leader.set_cap(2000, Some(u32::MAX));
    leader.commit(2000);
    assert_eq!(leader.token_of(2, 1), Some(102));
}

/// The lock is granted to the next waiter when the cancel is appended. So the cancel has to free the lock
/// when it is applied.
#[test]
fn late_cancel_frees_lock_below_lowest_open() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.acquire(0, 2, 1, spec("a"));
    leader.commit(0);
    let later = LockCall::Acquire {
        sent_at: SentAt(1),
        request: RequestNumber(9),
        lowest_open: RequestNumber(9),
        spec: spec("b"),
    };
    leader.call(1, 1, &later);
    let cancel = LockCall::Cancel {
        request: RequestNumber(1),
        lowest_open: RequestNumber(1),
    };
    leader.call(2, 1, &cancel);
    leader.wait(2, 2, 1);
    leader.commit(3);
    assert!(leader.table.holder(Token(101)).is_none());
    assert!(leader.token_of(2, 1).is_some());
}

#[test]
fn unknown_request_is_reported_to_client() {
    let mut leader = Leader::new(0);
    leader.wait(0, 1, 7);
    let requests = vec![RequestNumber(7)];
    assert_eq!(leader.replies(), [(raft_id(1), LockReply::Unknown { requests })]);
}

/// Like [`Client`](crate::locks::Client), the waiter sends a `lowest_open` above its waiting request. So that
/// request does not block later requests.
#[test]
fn long_waiter_can_request_other_locks() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.acquire(0, 2, 1, spec("a"));
    leader.commit(0);

    for request in 2..=3 * MAX_OPEN {
        let sent_at = SentAt(0);
        let lowest_open = request;
        let spec = spec("b");
        leader.call(
            0,
            2,
            &LockCall::Acquire {
                sent_at,
                request: RequestNumber(request),
                lowest_open: RequestNumber(lowest_open),
                spec,
            },
        );
        leader.commit(0);
        let token = leader.token_of(2, request).unwrap();
        leader.release(0, 2, token);
        leader.commit(0);
    }

    // A message with a lower `lowest_open` has no effect on the table.
    leader.acquire(0, 2, 3 * MAX_OPEN + 1, spec("b"));
    leader.wait(1, 2, 1);
    leader.release(1, 1, 101);
    leader.commit(1);
    assert!(leader.token_of(2, 1).is_some());
    assert!(leader.token_of(2, 3 * MAX_OPEN + 1).is_some());
}

#[test]
fn cancels_of_unknown_requests_do_not_fill_table() {
    let mut leader = Leader::new(0);
    for request in MAX_OPEN - 1..=2 * MAX_OPEN {
        leader.call(
            0,
            1,
            &LockCall::Cancel {
                request: RequestNumber(request),
                lowest_open: RequestNumber(0),
            },
        );
    }
    assert_eq!(leader.appended.len(), 1);
    leader.commit(0);
    // Each cancel is answered, so that the client stops sending it.
    assert_eq!(leader.replies().len() as u64, MAX_OPEN + 2);
}

#[test]
fn late_acquire_below_lowest_open_leaves_no_state() {
    let mut leader = Leader::new(0);
    let acquire = |request, lowest_open| LockCall::Acquire {
        sent_at: SentAt(0),
        request,
        lowest_open,
        spec: spec("a"),
    };
    leader.call(0, 1, &acquire(RequestNumber(5), RequestNumber(5)));
    // This copy is late. The table will have `lowest_open` = 5 before the copy is applied.
    leader.call(0, 1, &acquire(RequestNumber(3), RequestNumber(0)));
    leader.commit(0);
    assert_eq!(leader.leases.appended.len(), 0);
    assert!(leader.replies().contains(&(
        raft_id(1),
        LockReply::Cancelled {
            request: RequestNumber(3)
        }
    )));
    assert_eq!(leader.table.lock("a").unwrap().waiting(), 0);
}

#[test]
fn late_requests_of_departed_owner_are_dropped() {
    let mut leader = Leader::new(0);
    for request in 1..=3 {
        leader.acquire(0, 1, request, spec("a"));
        leader.commit(0);
        leader.with(0, |leases, cx, actions| {
            leases.owner_left(cx, raft_id(1).node, actions);
        });
        leader.commit(0);
        assert!(!leader.table.contains_node(raft_id(1).node));
    }
}

#[test]
fn renewal_is_refused_when_sender_is_not_holder() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.commit(0);
    leader.replies();
    let before = leader.deadline(101);
    leader.renew(4000, 2, 101);
    leader.round();
    let (tokens, revoked) = (vec![Token(101)], false);
    assert_eq!(
        leader.replies(),
        [(raft_id(2), LockReply::NotHeld { tokens, revoked })]
    );
    assert_eq!(leader.deadline(101), before);
}

#[test]
fn revocation_is_answered_when_the_release_is_appended() {
    let mut leader = Leader::new(0);
    leader.acquire(0, 1, 1, spec("a"));
    leader.commit(0);
    leader.release(10, 1, 101);
    let (request, token) = (RequestNumber(9), Token(101));
    leader.call(10, 2, &LockCall::Revoke { request, token });
    leader.commit(10);
    let replies = leader.replies();
    assert!(replies.contains(&(raft_id(2), LockReply::Revoked { request, held: false })));
}
