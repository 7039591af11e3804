use super::*;
use crate::checkers::consensus::ledger::Ledger;
use crate::checkers::consensus::tests::group_with_lock;
use crate::checkers::testing::{A, B, C, CheckerSet, cluster, expect_error, secs};
use quorate_core::{LockCursor, LockError, LockFilter, LockPage};
use quorate_sim::{FaultKind, Host, Sim};

/// A cluster of three with an open group.
struct TestCluster(Sim);

impl TestCluster {
    fn new() -> Self {
        let mut sim = cluster();
        sim.run_for(secs(40));
        assert_eq!(sim.violations(), []);
        Self(sim)
    }

    /// Acquires a lock in the simulation. Returns its id and the details of the grant.
    fn acquire(&mut self, node: NodeIndex, request: LockRequest) -> (LockId, Key, u64, Instant) {
        let id = self.0.with(node, |cx| cx.lock(request)).unwrap();
        self.0.run_for(Duration::from_millis(100));
        let result = self.0.events(node).iter().find_map(|(_, event)| match event {
            Event::Lock(LockEvent::Granted {
                id: granted_id,
                key,
                token,
                until,
                ..
            }) if *granted_id == id => Some((id, key.clone(), *token, *until)),
            _ => None,
        });
        result.expect("the lock is granted")
    }

    fn release(&mut self, node: NodeIndex, id: LockId) {
        self.0.with(node, |cx| cx.unlock(id)).unwrap();
        self.0.run_for(Duration::from_millis(100));
    }

    /// Shows the checkers a request for a lock that was never made.
    fn show_request(&mut self, node: NodeIndex, request: LockRequest, id: LockId) {
        self.show_command(
            node,
            &Command::Lock {
                request,
                result: Ok(id),
            },
        );
        assert_eq!(self.0.violations(), []);
    }

    fn show_command(&mut self, node: NodeIndex, command: &Command) {
        self.0.fake_event(&SimEvent::Command { node, command });
    }

    fn show_event(&mut self, node: NodeIndex, event: LockEvent) {
        let event = &Event::Lock(event);
        self.0.fake_event(&SimEvent::Event { node, event });
    }

    #[track_caller]
    fn expect_violation(&self, expected: &str) {
        // Other checkers may report the impossible event too.
        let mut violations = self.0.violations().iter();
        let violation = violations.find(|violation| violation.source == "locks");
        let violation = violation.expect("the checker reports a violation");
        assert!(violation.message.contains(expected), "{violation}");
    }

    #[track_caller]
    fn expect_event_violation(mut self, node: NodeIndex, event: LockEvent, expected: &str) {
        self.show_event(node, event);
        self.expect_violation(expected);
    }

    /// Applies the rules to the present state of the checker.
    fn with_judge<T>(&self, check: impl FnOnce(&Judge<'_>, &LockChecker) -> T) -> T {
        let locks = self.0.observer::<LockChecker>().expect("the checker exists");
        let consensus = locks.consensus.borrow();
        check(&Judge::new(self.0.world(), &consensus), locks)
    }

    fn local_lease(&self, node: NodeIndex, id: LockId) -> LocalLease {
        self.with_judge(|_, locks| locks.clients[&node].held[&id].clone())
    }
}

fn request_a() -> LockRequest {
    LockRequest::new("a")
}

/// Returns ids that the first process never created. They are from the second one.
fn foreign_ids(cluster: &mut TestCluster) -> [LockId; 3] {
    [(); 3].map(|()| {
        let (id, ..) = cluster.acquire(B, LockRequest::new("of b"));
        cluster.release(B, id);
        id
    })
}

#[test]
fn request_is_reported_when_its_id_is_in_use() {
    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    cluster.show_request(A, request_a().wait(secs(3)), id);
    let request = request_a();
    cluster.show_command(
        A,
        &Command::Lock {
            request,
            result: Ok(id),
        },
    );
    cluster.expect_violation("twice");
}

#[test]
fn request_is_reported_when_it_stays_inside_its_process() {
    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    cluster.show_request(A, request_a().wait(secs(60)), id);
    cluster.0.run_for(secs(20));
    cluster.expect_violation("has no place in its queue");
}

#[test]
fn second_outcome_of_request_is_reported() {
    for case in 0..2 {
        let mut cluster = TestCluster::new();
        let (id, key, token, until) = cluster.acquire(A, request_a());
        let event = match case {
            0 => LockEvent::Granted {
                id,
                key,
                token,
                until,
                ttl: secs(10),
            },
            _ => LockEvent::Failed {
                id,
                error: LockError::Timeout,
            },
        };
        cluster.expect_event_violation(A, event, "which is not an open request");
    }
}

#[test]
fn grant_is_reported_when_different_from_request() {
    type Corrupt = fn(Instant, &mut LockRequest, &mut u64, &mut Instant);
    let cases: [(Corrupt, &str); 6] = [
        (
            |clock, _, _, until| *until = clock,
            "has a wrong local lease of a with token",
        ),
        (
            |clock, _, _, until| *until = clock + secs(16),
            "has a wrong local lease of a with token",
        ),
        (
            |_, request, _, _| *request = LockRequest::new("b"),
            "has a wrong local lease of a with token",
        ),
        (|_, _, token, _| *token += 1, "which it was not granted"),
        (
            |_, request, _, _| *request = LockRequest::units("a", 1, 2),
            "is granted 4294967295 of 4294967295 of a",
        ),
        (|_, _, _, _| {}, "is reported twice"),
    ];

    for (corrupt, expected) in cases {
        let mut cluster = TestCluster::new();
        let [id, ..] = foreign_ids(&mut cluster);
        let (_, key, mut token, _) = cluster.acquire(A, request_a());
        let clock = cluster.0.world().clock(Host(0));
        let mut request = request_a();
        let mut until = clock + secs(5);
        corrupt(clock, &mut request, &mut token, &mut until);

        cluster.show_request(A, request, id);
        let granted = LockEvent::Granted {
            id,
            key,
            token,
            until,
            ttl: secs(10),
        };
        cluster.expect_event_violation(A, granted, expected);
    }
}

#[test]
fn cancelled_request_is_reported_when_its_user_did_not_cancel_it() {
    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    cluster.show_request(A, request_a().wait(secs(10)), id);
    let error = LockError::Cancelled;
    cluster.expect_event_violation(A, LockEvent::Failed { id, error }, "which it did not release");
}

#[test]
fn request_is_reported_when_outcome_misses_deadline() {
    let error = LockError::Timeout;
    // Without `wait`, the deadline is that of a message. It is also the last time for a shorter wait.
    for (request, wait) in [(request_a().wait(secs(3)), 3), (request_a(), 5)] {
        for (after, fits) in [(wait * 1000 - 1, false), (wait * 1000, true), (5_201, false)] {
            let mut cluster = TestCluster::new();
            let [id, ..] = foreign_ids(&mut cluster);
            cluster.show_request(A, request.clone(), id);
            cluster.0.run_for(Duration::from_millis(after));
            cluster.show_event(A, LockEvent::Failed { id, error });
            if fits {
                assert_eq!(cluster.0.violations(), []);
            } else if after > wait * 1000 {
                cluster.expect_violation("");
            } else {
                cluster.expect_violation("its deadline is");
            }
        }

        let mut cluster = TestCluster::new();
        let [id, ..] = foreign_ids(&mut cluster);
        cluster.show_request(A, request, id);
        cluster.0.run_for(secs(wait + 4));
        cluster.expect_violation("has no outcome in its time");
    }

    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    cluster.show_request(A, request_a().wait(secs(100)), id);
    let event = &Event::LeaveDone;
    cluster.0.fake_event(&SimEvent::Event { node: A, event });
    cluster.expect_violation("has no outcome");
}

#[test]
fn confirmed_release_is_reported_when_log_has_holder() {
    let mut cluster = TestCluster::new();
    let (id, _, token, _) = cluster.acquire(A, request_a());
    cluster.expect_event_violation(
        A,
        LockEvent::ReleaseConfirmed { id, token },
        "a confirmed release",
    );
}

#[test]
fn end_is_reported_when_lock_was_not_held() {
    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    let until = cluster.0.world().clock(Host(0)) + secs(1);
    let reason = LostReason::Expired;
    for event in [
        LockEvent::Renewed { id, until },
        LockEvent::AtRisk { id, until },
        LockEvent::Lost { id, token: 1, reason },
        LockEvent::Released { id },
    ] {
        let mut cluster = TestCluster::new();
        foreign_ids(&mut cluster);
        cluster.expect_event_violation(A, event, "which it does not hold");
    }

    let mut cluster = TestCluster::new();
    let (id, .., token, _) = cluster.acquire(A, request_a());
    let token = token + 1;
    cluster.expect_event_violation(A, LockEvent::Lost { id, token, reason }, "loses token");

    let mut cluster = TestCluster::new();
    let (id, .., token, _) = cluster.acquire(A, request_a());
    // The token is right, but the lease has not ended.
    cluster.expect_event_violation(A, LockEvent::Lost { id, token, reason }, "loses token");

    let mut cluster = TestCluster::new();
    let (id, ..) = cluster.acquire(A, request_a());
    cluster.expect_event_violation(A, LockEvent::Released { id }, "which it did not release");

    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    let unlock = Command::Unlock {
        id,
        confirms: false,
        result: Ok(()),
    };
    cluster.show_command(A, &unlock);
    cluster.expect_violation("which it does not have");

    let mut cluster = TestCluster::new();
    let (id, ..) = cluster.acquire(A, request_a());
    cluster.show_command(
        A,
        &Command::Unlock {
            id,
            confirms: false,
            result: Ok(()),
        },
    );
    cluster.0.run_for(secs(1));
    cluster.expect_violation("and receives no confirmation");

    let mut cluster = TestCluster::new();
    let (id, _, token, _) = cluster.acquire(A, request_a());
    cluster.show_command(
        A,
        &Command::Unlock {
            id,
            confirms: false,
            result: Ok(()),
        },
    );
    let reason = LostReason::Expired;
    cluster.expect_event_violation(A, LockEvent::Lost { id, token, reason }, "loses token");
}

#[test]
fn renewal_is_reported_when_expiry_is_wrong() {
    let renew = |cluster: &TestCluster, id, by: Duration| LockEvent::Renewed {
        id,
        until: cluster.local_lease(A, id).until + by,
    };
    for by in [secs(0), secs(20)] {
        let mut cluster = TestCluster::new();
        let (id, ..) = cluster.acquire(A, request_a());
        let event = renew(&cluster, id, by);
        cluster.expect_event_violation(A, event, "the longest requested ttl");
    }

    // For the checker, the lease ends at once.
    let mut cluster = TestCluster::new();
    let (id, ..) = cluster.acquire(A, request_a());
    let ttl = Duration::ZERO;
    let result = Ok(Instant::ZERO);
    cluster.show_command(A, &Command::SetLockTtl { id, ttl, result });
    let event = renew(&cluster, id, secs(1));
    cluster.expect_event_violation(A, event, "the longest requested ttl");

    // Events that were queued before the TTL was lowered report the new expiry.
    let mut cluster = TestCluster::new();
    let (id, ..) = cluster.acquire(A, request_a());
    let ttl = secs(1);
    cluster.show_command(A, &Command::SetLockTtl { id, ttl, result });
    let event = renew(&cluster, id, secs(0));
    cluster.show_event(A, event.clone());
    cluster.show_event(A, event);

    // A higher TTL does not change the expiry, so repeating it is an error.
    let mut cluster = TestCluster::new();
    let (id, ..) = cluster.acquire(A, request_a());
    let ttl = cluster.local_lease(A, id).ttl + secs(1);
    cluster.show_command(A, &Command::SetLockTtl { id, ttl, result });
    let event = renew(&cluster, id, secs(0));
    cluster.expect_event_violation(A, event, "the longest requested ttl");
}

#[test]
fn change_is_reported_when_lock_is_not_watched() {
    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    cluster.expect_event_violation(A, LockEvent::Changed { id }, "which it does not watch");

    // Events about a watched lock are correct until the watch ends.
    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    let key = "a".into();
    let result = Ok(id);
    cluster.show_command(A, &Command::WatchLock { key, result });
    cluster.show_event(A, LockEvent::Changed { id });
    let result = Ok(());
    cluster.show_command(
        A,
        &Command::Unlock {
            id,
            confirms: false,
            result,
        },
    );
    cluster.0.run_for(Duration::from_millis(1));
    cluster.expect_event_violation(A, LockEvent::Changed { id }, "which it does not watch");
}

#[test]
fn expired_lease_is_reported_when_event_is_missing() {
    let mut cluster = TestCluster::new();
    let (id, ..) = cluster.acquire(A, request_a());
    let ttl = secs(1);
    let result = Ok(Instant::ZERO);
    cluster.show_command(A, &Command::SetLockTtl { id, ttl, result });
    cluster.0.run_for(Duration::from_millis(940));
    assert_eq!(cluster.0.violations(), []);
    cluster.0.run_for(secs(2));
    cluster.expect_violation("receives no loss of its lease of a");
}

/// Returns two local leases of one lock. The second one was never granted.
fn two_leases(request: LockRequest) -> (TestCluster, LocalLease, LocalLease) {
    let mut cluster = TestCluster::new();
    let (id, ..) = cluster.acquire(A, request);
    let first = cluster.local_lease(A, id);
    let second = LocalLease {
        node: B,
        token: first.token + 1,
        ..first.clone()
    };
    (cluster, first, second)
}

#[test]
fn holders_are_reported_when_units_exceed_capacity() {
    let check = |cluster: &TestCluster, first: &LocalLease, second: &LocalLease| {
        cluster.with_judge(|judge, _| judge.check_exclusive(second, [first].into_iter()))
    };
    let (mut cluster, first, second) = two_leases(request_a());
    expect_error(check(&cluster, &first, &second), "as does process 0");

    // The first lease is of another lock, or has ended.
    let key = Key::new("b").unwrap();
    assert_eq!(
        check(&cluster, &LocalLease { key, ..first.clone() }, &second),
        Ok(())
    );
    let until = cluster.0.world().clock(Host(0));
    assert_eq!(
        check(
            &cluster,
            &LocalLease {
                until,
                ..first.clone()
            },
            &second
        ),
        Ok(())
    );

    // The rule does not apply if one of the two clocks is wrong.
    for host in [Host(0), Host(1)] {
        let (mut cluster, first, second) = two_leases(request_a());
        let kind = FaultKind::Freeze { host };
        cluster.0.fake_event(&SimEvent::FaultBegan { number: 0, kind });
        assert_eq!(check(&cluster, &first, &second), Ok(()));
    }

    // It does not apply either until the longest lease has passed since the clock was wrong.
    let kind = FaultKind::Freeze { host: Host(0) };
    cluster.0.fake_event(&SimEvent::FaultBegan { number: 0, kind });
    cluster.0.fake_event(&SimEvent::FaultEnded { number: 0 });
    cluster.0.run_for(secs(30));
    let until = cluster.0.world().clock(Host(0)) + secs(5);
    let first = LocalLease { until, ..first };
    let second = LocalLease { until, ..second };
    assert_eq!(check(&cluster, &first, &second), Ok(()));
    cluster.0.run_for(secs(8));
    let until = cluster.0.world().clock(Host(0)) + secs(5);
    let first = LocalLease { until, ..first };
    let second = LocalLease { until, ..second };
    expect_error(check(&cluster, &first, &second), "as does process 0");

    // Holders that share the lock.
    let (cluster, first, second) = two_leases(LockRequest::read("a"));
    assert_eq!(check(&cluster, &first, &second), Ok(()));
    let writer = LocalLease {
        units: u32::MAX,
        ..second
    };
    expect_error(check(&cluster, &first, &writer), "as does process 0");
    let (cluster, first, second) = two_leases(LockRequest::units("a", 2, 4));
    assert_eq!(check(&cluster, &first, &second), Ok(()));
    let more = LocalLease { units: 3, ..second };
    expect_error(check(&cluster, &first, &more), "5 units of 4");
}

#[test]
fn old_lease_is_reported_when_younger_group_grants() {
    let check = |corrupt: fn(&mut TestCluster, &mut Ledger)| {
        let mut cluster = TestCluster::new();
        let (id, ..) = cluster.acquire(A, request_a());
        let creator = cluster.0.node_of(B).replica().id();
        let created = cluster.0.now().as_nanos() / 1_000_000_000 + 1;
        let mut younger = group_with_lock(creator, 200, created);
        let local_lease = cluster.local_lease(A, id);
        corrupt(&mut cluster, &mut younger);
        let consensus = cluster.with_judge(|_, locks| locks.consensus.clone());
        consensus.borrow_mut().add(younger);
        cluster.with_judge(|judge, _| judge.check_groups(&local_lease))
    };

    expect_error(check(|_, _| {}), "and the younger group");
    // The group is not younger, has granted nothing, or the clock of its leader was wrong.
    assert_eq!(check(|_, group| group.created = Instant::ZERO), Ok(()));
    assert_eq!(check(|_, group| group.tokens = None), Ok(()));
    assert_eq!(check(|_, group| group.opened_in_time = false), Ok(()));

    // The lease has ended, or the clock of its holder was wrong.
    let expired = |cluster: &mut TestCluster, _: &mut Ledger| {
        cluster.0.crash(B);
        cluster.0.crash(C);
        cluster.0.run_for(secs(20));
    };
    assert_eq!(check(expired), Ok(()));

    let frozen = |cluster: &mut TestCluster, _: &mut Ledger| {
        let host = cluster.0.world().process(A).host;
        let kind = FaultKind::Freeze { host };
        cluster.0.fake_event(&SimEvent::FaultBegan { number: 0, kind });
    };
    assert_eq!(check(frozen), Ok(()));
}

#[test]
fn token_is_reported_when_lower_than_earlier_one() {
    let check =
        |cluster: &TestCluster, local_lease: &LocalLease, previous: &LocalLease, is_exclusive: bool| {
            let highest = HighestLeases {
                any: previous.clone(),
                exclusive: is_exclusive.then(|| previous.clone()),
            };
            cluster.with_judge(|judge, _| judge.check_order(local_lease, Some(&highest)))
        };
    let (cluster, first, second) = two_leases(request_a());
    assert_eq!(check(&cluster, &second, &first, true), Ok(()));
    expect_error(
        check(&cluster, &first, &second, true),
        "after another holder with token",
    );

    // Holders that share a lock may have tokens in any order, but not after a holder of all units.
    let shared = |local_lease: &LocalLease| LocalLease {
        capacity: 9,
        ..local_lease.clone()
    };
    assert_eq!(check(&cluster, &shared(&first), &shared(&second), false), Ok(()));
    expect_error(
        check(&cluster, &shared(&first), &second, true),
        "after another holder",
    );
    expect_error(
        check(&cluster, &first, &shared(&second), false),
        "after another holder",
    );
}

#[test]
fn resumed_lease_is_reported_when_its_lock_has_had_another_holder() {
    let (cluster, first, second) = two_leases(request_a());
    let check = |latest: &LocalLease| {
        let highest = HighestLeases {
            any: latest.clone(),
            exclusive: Some(latest.clone()),
        };
        cluster.with_judge(|judge, _| judge.check_resumed(&first, Some(&highest)))
    };
    assert_eq!(check(&first), Ok(()));
    expect_error(check(&second), "after another holder with token");
}

#[test]
fn lease_is_reported_when_leader_deadline_is_earlier() {
    let (cluster, first, second) = two_leases(request_a());
    let check = |local_lease: &LocalLease| {
        cluster.with_judge(|judge, _| {
            let mut leaders = cluster.0.world().processes().filter_map(|(index, process)| {
                let replica = serving(process)?;
                Some(judge.check_deadlines(index, replica, [local_lease].into_iter()))
            });
            leaders.next().expect("a replica leads")
        })
    };
    assert_eq!(check(&first), Ok(()));
    let until = first.until + secs(2);
    let longer = LocalLease {
        until,
        ..first.clone()
    };
    expect_error(check(&longer), "ends the lease at Some");
    expect_error(check(&second), "ends the lease at None");
    let until = Instant::ZERO;
    assert_eq!(check(&LocalLease { until, ..second }), Ok(()));
}

#[test]
fn resource_write_is_reported_when_order_is_wrong() {
    let (cluster, first, second) = two_leases(request_a());
    let tally = Tally::default();
    cluster.with_judge(|judge, _| {
        let mut resources = Resources::new();
        assert_eq!(resources.write(judge, &first, &tally), Ok(()));
        // The second token was never granted, so its grant counts as earlier than the first one.
        expect_error(
            resources.write(judge, &second, &tally),
            "after one with a later grant",
        );

        let mut resources = Resources::new();
        assert_eq!(resources.write(judge, &second, &tally), Ok(()));
        expect_error(
            resources.write(judge, &first, &tally),
            "is refused during its local lease",
        );
        let until = Instant::ZERO;
        let expired = LocalLease {
            until,
            ..first.clone()
        };
        assert_eq!(resources.write(judge, &expired, &tally), Ok(()));
    });
}

#[test]
fn late_write_is_refused_after_lock_was_released() {
    let mut cluster = TestCluster::new();
    let (id, ..) = cluster.acquire(A, request_a());
    let first = cluster.local_lease(A, id);
    cluster.release(A, id);
    let (id, ..) = cluster.acquire(B, request_a());
    let second = cluster.local_lease(B, id);
    let tally = Tally::default();
    cluster.with_judge(|judge, _| {
        let mut resources = Resources::new();
        assert_eq!(resources.write(judge, &first, &tally), Ok(()));
        assert_eq!(resources.write(judge, &second, &tally), Ok(()));
        assert_eq!(resources.write_late(judge, A, &tally), Ok(()));
        expect_error(
            resources.write(judge, &first, &tally),
            "is refused during its local lease",
        );
    });
}

#[test]
fn unused_lock_is_reported_when_never_removed() {
    let mut cluster = TestCluster::new();
    // These checkers do not see the request and the grant.
    let mut checkers = CheckerSet::new(&cluster.0);
    cluster.acquire(A, request_a());
    cluster.0.run_for(secs(60));
    checkers.expect_violation_at_end(&cluster.0, "locks", "which has no holder or waiter");
    // The checkers of the cluster know the holder.
    cluster.0.finish();
    assert_eq!(cluster.0.violations(), []);
}

#[test]
fn lease_of_abandoned_replica_is_reported() {
    let (cluster, first, _) = two_leases(request_a());
    let check = |local_lease: &LocalLease| {
        cluster.with_judge(|judge, _| judge.check_raft_id(A, [local_lease].into_iter()))
    };
    assert_eq!(check(&first), Ok(()));
    let raft_id = RaftId::first(cluster.0.id(B));
    let other = LocalLease {
        raft_id,
        ..first.clone()
    };
    expect_error(check(&other), "has abandoned its group");
    let until = Instant::ZERO;
    assert_eq!(check(&LocalLease { until, ..other }), Ok(()));
}

#[test]
fn reply_is_reported_when_wrong_or_missing() {
    let list =
        |cluster: &mut TestCluster, id| cluster.show_command(A, &list_command(LockFilter::new(), None, id));
    let page = LockPage::default;
    let revoked = true;
    type LockCall = fn(&mut TestCluster, LockId);
    let revoke: LockCall = |cluster, id| {
        let (token, result) = (7, Ok(id));
        let command = Command::RevokeLock { token, result };
        cluster.show_command(A, &command);
    };
    let pending = |send: &dyn Fn(&mut TestCluster, LockId)| {
        let mut cluster = TestCluster::new();
        let [id, ..] = foreign_ids(&mut cluster);
        send(&mut cluster, id);
        assert_eq!(cluster.0.violations(), []);
        (cluster, id)
    };

    // A request fails with `Cancelled` only if it was cancelled.
    let error = LockError::Cancelled;
    let (cluster, id) = pending(&list);
    cluster.expect_event_violation(A, LockEvent::Failed { id, error }, "which it did not release");

    let (mut cluster, id) = pending(&list);
    let result = Ok(());
    cluster.show_command(
        A,
        &Command::Unlock {
            id,
            confirms: false,
            result,
        },
    );
    cluster.show_event(A, LockEvent::Failed { id, error });
    cluster.expect_event_violation(
        A,
        LockEvent::Listed { id, page: page() },
        "which is not an open query",
    );

    let (cluster, id) = pending(&list);
    cluster.expect_event_violation(A, LockEvent::Revoked { id, revoked }, "requested a list");

    let (cluster, id) = pending(&revoke);
    cluster.expect_event_violation(A, LockEvent::Listed { id, page: page() }, "without a query");

    let (cluster, id) = pending(&|_, _| {});
    cluster.expect_event_violation(
        A,
        LockEvent::Listed { id, page: page() },
        "which is not an open query",
    );

    let (mut cluster, id) = pending(&list);
    cluster.show_event(A, LockEvent::Listed { id, page: page() });
    cluster.expect_event_violation(
        A,
        LockEvent::Listed { id, page: page() },
        "which is not an open query",
    );

    let (mut cluster, _) = pending(&list);
    cluster.0.run_for(secs(7));
    cluster.expect_violation("has no answer in its time");
}

/// Lists the locks of a cluster in which one lock is held.
fn only_page(cluster: &mut TestCluster) -> LockPage {
    let id = cluster
        .0
        .with(A, |cx| cx.list_locks(LockFilter::new(), None))
        .unwrap();
    cluster.0.run_for(secs(1));
    let page = cluster.0.events(A).iter().find_map(|(_, event)| match event {
        Event::Lock(LockEvent::Listed {
            id: event_id, page, ..
        }) if *event_id == id => Some(page.clone()),
        _ => None,
    });
    let page = page.expect("the query is answered");
    assert_eq!(page.rows.len(), 1);
    page
}

#[test]
fn listing_is_reported_when_filter_excludes_a_row() {
    let stranger = quorate_core::NodeId::from_bytes([7; 16]);
    for filter in [LockFilter::new().key("*3"), LockFilter::new().owner(stranger)] {
        let mut cluster = TestCluster::new();
        cluster.acquire(A, request_a());
        let page = only_page(&mut cluster);
        let [.., id] = foreign_ids(&mut cluster);
        cluster.show_command(A, &list_command(filter, None, id));
        cluster.expect_event_violation(A, LockEvent::Listed { id, page }, "which the filter excludes");
    }
}

#[test]
fn listing_is_reported_when_lease_had_ended() {
    let mut cluster = TestCluster::new();
    let (held, ..) = cluster.acquire(A, request_a());
    let page = only_page(&mut cluster);
    cluster.release(A, held);
    let [id, ..] = foreign_ids(&mut cluster);
    cluster.show_command(A, &list_command(LockFilter::new(), None, id));
    cluster.expect_event_violation(A, LockEvent::Listed { id, page }, "which had ended");
}

fn list_command(filter: LockFilter, after: Option<LockCursor>, id: LockId) -> Command {
    let result = Ok(id);
    Command::ListLocks {
        filter,
        after,
        result,
    }
}

/// The pages have all rows of the table, except the first one.
#[test]
fn list_is_reported_when_row_is_missing() {
    for missing in 0..2 {
        let mut cluster = TestCluster::new();
        for number in 0..20 {
            cluster.acquire(A, LockRequest::new(format!("{number:0>200}")));
        }

        // The pages of a real listing are shown as those of another one.
        let mut pages: Vec<LockPage> = Vec::new();
        while pages.last().is_none_or(|page| page.next.is_some()) {
            let after = pages.last().and_then(|page| page.next.clone());
            let id = cluster
                .0
                .with(B, |cx| cx.list_locks(LockFilter::new(), after))
                .unwrap();
            cluster.0.run_for(secs(1));
            pages.extend(cluster.0.events(B).iter().find_map(|(_, event)| match event {
                Event::Lock(LockEvent::Listed { id: listed, page, .. }) if *listed == id => {
                    Some(page.clone())
                }
                _ => None,
            }));
        }
        assert!(pages.len() > 1 && cluster.0.violations().is_empty());
        pages[1].rows.drain(..missing);

        // The first process has used the lower ids.
        let id = (0..8)
            .fold(None, |_, _| foreign_ids(&mut cluster).last().copied())
            .expect("an id");
        let mut after = None;
        for page in pages {
            cluster.show_command(A, &list_command(LockFilter::new(), after.take(), id));
            after = page.next.clone();
            cluster.show_event(A, LockEvent::Listed { id, page });
        }

        match missing {
            0 => assert_eq!(cluster.0.violations(), []),
            _ => cluster.expect_violation("has a wrong number of rows"),
        }
    }
}

#[test]
fn revocation_is_reported_when_denied_later() {
    let mut cluster = TestCluster::new();
    let (.., token, _) = cluster.acquire(A, request_a());
    cluster.0.with(B, |cx| cx.revoke_lock(token)).unwrap();
    cluster.0.run_for(secs(1));
    let [id, ..] = foreign_ids(&mut cluster);
    let result = Ok(id);
    cluster.show_command(A, &Command::RevokeLock { token, result });
    let revoked = false;
    cluster.expect_event_violation(A, LockEvent::Revoked { id, revoked }, "which was held");
}

#[test]
fn watch_is_reported_when_change_is_missing() {
    let mut cluster = TestCluster::new();
    let [id, ..] = foreign_ids(&mut cluster);
    let key = "a".into();
    let result = Ok(id);
    cluster.show_command(A, &Command::WatchLock { key, result });
    cluster.show_event(A, LockEvent::Changed { id });
    cluster.0.run_for(secs(5));
    cluster.0.finish();
    assert_eq!(cluster.0.violations(), []);
    cluster.acquire(B, request_a());
    cluster.0.run_for(secs(5));
    cluster.0.finish();
    cluster.expect_violation("receives no report of");
}
