//! Messages are lost, delayed or replayed, or members crash.

use super::{NODES, QUORUM, Stage, run};
use crate::{ms, secs};
use quorate_checks::{SOON, StepResult};
use quorate_core::{Duration, LockError, LockEvent, LockRequest, Role};
use quorate_sim::{FaultKind, FrameType, HostSet, NodeIndex, config};

const KEY: &str = "the lock";
/// Bound on a retransmission. Requests are sent again after 200 ms, and waiters send a keepalive every second.
const RETRY_BOUND: Duration = ms(1_300);

fn request() -> LockRequest {
    LockRequest::new(KEY).wait(secs(60))
}

/// Runs until the leader has committed a recent request, while its messages to `cut_off` are lost.
fn commit_without_reply(
    cluster: &mut Stage,
    leader: NodeIndex,
    cut_off: NodeIndex,
    committed: impl FnMut(&Stage) -> bool,
) -> StepResult {
    cluster.cut_one_way(leader, cut_off);
    cluster.wait_until("the leader has applied the entry", SOON, committed)?;
    cluster.run_for(ms(5));
    cluster.heal();
    Ok(())
}

/// The message that grants a lock is lost, for a free lock and for a waiter. The requester has the lock within a
/// second, with the only token that was granted.
#[test]
fn requester_gets_lock_when_grant_is_lost() {
    run(QUORUM, |cluster| {
        let leader = cluster.leader()?;
        let [a, b] = cluster.followers()?;
        let before = cluster.counter()?;

        let id = cluster.request_lock(a, request())?;
        commit_without_reply(cluster, leader, a, |cluster| {
            cluster.tokens(KEY).is_ok_and(|it| it.len() == 1)
        })?;
        assert!(cluster.lock_events(a).is_empty(), "the grant was not lost");
        let first = cluster.await_grant(a, id, RETRY_BOUND)?;

        let next = cluster.queue(b, request())?;
        cluster.release(a, first.id)?;
        let passed_on = |cluster: &Stage| {
            cluster
                .tokens(KEY)
                .is_ok_and(|it| it.iter().all(|&it| it > first.token))
        };
        commit_without_reply(cluster, leader, b, |cluster| {
            passed_on(cluster) && cluster.waiter_count(KEY) == 0
        })?;
        assert!(cluster.lock_events(b).is_empty(), "the grant was not lost");
        let second = cluster.await_grant(b, next, RETRY_BOUND)?;

        let expected = [before + 1, before + 2];
        let tokens = [first.token, second.token];
        assert!(
            tokens == expected && cluster.counter()? == expected[1],
            "the tokens are {tokens:?}, expected {expected:?}"
        );

        cluster.run_for(secs(30));
        assert!(cluster.is_held(second), "{second:?} is lost");

        cluster.release(b, next)?;
        cluster.await_cleanup(KEY, SOON)
    });
}

/// A waiter can send but no longer receive when the lock is granted to it. The next waiter gets the lock soon after,
/// before a whole lease has passed.
#[test]
fn next_waiter_gets_lock_when_first_receives_nothing() {
    run(QUORUM, |cluster| {
        let leader = cluster.leader()?;
        let [a, cut_off] = cluster.followers()?;

        let holder = cluster.acquire(a, request())?;
        let missed = cluster.queue(cut_off, request())?;
        let next = cluster.queue(leader, request())?;

        for from in [leader, a] {
            cluster.cut_one_way(from, cut_off);
        }
        cluster.release(a, holder.id)?;

        // The deaf member sends keepalives until it considers its leader lost. After the last one, the grant lasts for
        // `waiter_ttl`.
        let config = cluster.config();
        let keepalive_end = config.tuning.election_timeout * 4 + config.tuning.heartbeat_interval * 2;
        let bound = keepalive_end + cluster.lease(config.waiter_ttl) + SOON;
        let grant = cluster.await_grant(leader, next, bound)?;
        assert!(
            cluster.grant(cut_off, missed).is_none(),
            "{cut_off} received its grant"
        );

        cluster.heal();
        cluster.run_for(secs(30));
        assert!(cluster.is_held(grant), "{grant:?} is lost");

        cluster.release(leader, next)?;
        cluster.await_grant(cut_off, missed, RETRY_BOUND)?;
        cluster.release(cut_off, missed)?;
        cluster.await_cleanup(KEY, SOON)
    });
}

/// The release of a lock is lost. The waiter has the lock within a second, before the lease expires.
#[test]
fn waiter_gets_lock_when_release_is_lost() {
    run(QUORUM, |cluster| {
        let leader = cluster.leader()?;
        let [a, b] = cluster.followers()?;

        let first = cluster.acquire(a, request())?;
        let next = cluster.queue(b, request())?;

        cluster.cut_one_way(a, leader);
        cluster.release(a, first.id)?;
        cluster.run_for(ms(5));
        cluster.heal();

        let tokens = cluster.tokens(KEY)?;
        assert!(tokens == [first.token], "the release was not lost");
        assert!(
            !cluster.is_held(first),
            "the lock is still held after its release"
        );

        cluster.await_grant(b, next, RETRY_BOUND)?;
        cluster.release(b, next)?;
        cluster.await_cleanup(KEY, SOON)
    });
}

/// A denial arrives late, when the member has requested the lock again and holds it. The member keeps the lock.
#[test]
fn holder_keeps_lock_when_earlier_denial_is_late() {
    run(QUORUM, |cluster| {
        let leader = cluster.leader()?;
        let [a, other] = cluster.followers()?;

        // A follower would learn of the denial from its own log.
        let b = cluster.join(config().locks(crate::locks_of(QUORUM)).role(Role::Observer));
        cluster.run_for(secs(5));

        let holder = cluster.acquire(a, request())?;
        let before = cluster.replica(leader).last().index;
        let no_wait = cluster.request_lock(b, LockRequest::new(KEY))?;

        // The leader replies when a follower has acknowledged the entry. The delay begins now, so it affects the reply
        // and not the acknowledgement.
        cluster.wait_until("a follower has the entry", SOON, |cluster| {
            let last = |node| cluster.replica(node).last().index;
            last(a) > before || last(other) > before
        })?;

        let normal_link = cluster.link();
        let delay = ms(500);
        cluster.set_link(normal_link.delay(delay, delay));
        cluster.wait_until("the leader has applied the entry", SOON, |cluster| {
            cluster.replica(leader).applied() > before
        })?;
        cluster.set_link(normal_link);

        let denied_at = cluster.now();
        cluster.release(a, holder.id)?;
        let second_request = cluster.request_lock(b, request())?;
        let grant = cluster.await_grant(b, second_request, SOON)?;

        assert!(cluster.failure(b, no_wait).is_none(), "the denial was not late");
        let error = cluster.await_failure(b, no_wait, delay + SOON)?;
        assert!(
            matches!(error, LockError::Held { .. }),
            "the request without a wait fails with: {error}"
        );

        let left = (denied_at + delay).saturating_since(cluster.now());
        cluster.run_for(left + secs(30));
        let kept = cluster.is_held(grant) && cluster.tokens(KEY)? == [grant.token];
        assert!(kept, "{grant:?} is lost by a denial of another request");

        cluster.release(b, second_request)?;
        cluster.await_cleanup(KEY, SOON)
    });
}

/// A waiter cancels its request while the grant is in flight. The cancellation arrives, or is lost. The application
/// never receives the grant, and the next waiter gets the lock.
#[test]
fn next_waiter_gets_lock_when_first_cancels_during_grant() {
    run(QUORUM, |cluster| {
        [false, true]
            .into_iter()
            .try_for_each(|lost| late_grant(cluster, lost))
    });
}

fn late_grant(cluster: &mut Stage, cancel_is_lost: bool) -> StepResult {
    let leader = cluster.leader()?;
    let [a, b] = cluster.followers()?;

    let holder = cluster.acquire(a, request())?;
    let late_request = cluster.queue(b, request())?;
    let next = cluster.queue(leader, request())?;

    // Hold back the grant, so that the waiter cancels before it arrives.
    let from = cluster.host(leader).0;
    let to = cluster.host(b).0;
    let clog = FaultKind::Clog {
        from: HostSet::of([from]),
        to: HostSet::of([to]),
    };
    cluster.inject(clog, ms(300));
    cluster.release(a, holder.id)?;
    cluster.wait_until(
        "the lock is granted to the waiter that will cancel",
        SOON,
        |cluster| {
            cluster
                .tokens(KEY)
                .is_ok_and(|it| it.iter().any(|&it| it > holder.token))
        },
    )?;

    if cancel_is_lost {
        cluster.cut_one_way(b, leader);
    }
    cluster.release(b, late_request)?;
    let grant = if cancel_is_lost {
        // The client sends the cancellation again when it receives the grant.
        cluster.run_for(ms(250));
        assert!(
            cluster.grant(leader, next).is_none(),
            "the cancellation was not lost"
        );
        cluster.heal();
        cluster.await_grant(leader, next, RETRY_BOUND)?
    } else {
        cluster.await_grant(leader, next, SOON)?
    };

    cluster.run_for(secs(5));
    let grants = cluster.lock_events(b).iter().filter(|(_, event)| match *event {
        LockEvent::Granted { id, .. } => id == late_request,
        _ => false,
    });
    let grants = grants.count();
    assert!(grants == 0, "the cancelled request receives a grant");

    let error = cluster.failure(b, late_request);
    assert!(
        error == Some(LockError::Cancelled),
        "the cancelled request fails with {error:?}"
    );
    assert!(cluster.is_held(grant), "{grant:?} is lost");

    cluster.release(leader, next)?;
    cluster.await_cleanup(KEY, SOON)
}

/// A lock is revoked, and the holder receives the revocation before the grant. It never has a local lease for that
/// grant. The next member gets the lock, and then the first one.
#[test]
fn grant_is_ignored_when_revocation_arrives_first() {
    run(QUORUM, |cluster| {
        let leader = cluster.leader()?;
        let [a, b] = cluster.followers()?;
        let before = cluster.replica(leader).last().index;

        // The entry would be a grant too, so it also has to arrive after the revocation.
        let from = HostSet::ALL;
        let to = HostSet::of([cluster.host(a).0]);
        let frame = FrameType::named("entries").unwrap();
        cluster.inject(FaultKind::DropFrames { from, to, frame }, ms(150));
        let id = cluster.request_lock(a, request())?;

        // The leader replies when a follower has acknowledged the entry. The delay begins now, so it affects the reply
        // and not the acknowledgement.
        cluster.wait_until("a follower has the entry", SOON, |cluster| {
            let last = |node| cluster.replica(node).last().index;
            last(a) > before || last(b) > before
        })?;

        // A copy of the request would be answered at once, and the late grant would then match no request.
        let frame = FrameType::named("acquire").unwrap();
        let (from, to) = (to, from);
        cluster.inject(FaultKind::DropFrames { from, to, frame }, ms(300));

        let normal_link = cluster.link();
        let delay = ms(150);
        cluster.set_link(normal_link.delay(delay, delay));
        cluster.wait_until("the leader has applied the entry", SOON, |cluster| {
            cluster.replica(leader).applied() > before
        })?;
        cluster.set_link(normal_link);

        let token = cluster
            .tokens(KEY)?
            .first()
            .copied()
            .ok_or("no lock was granted")?;
        let result = cluster.with(leader, |cx| cx.revoke_lock(token));
        result.map_err(|error| format!("{leader} cannot revoke a lock: {error}"))?;
        cluster.await_cleanup(KEY, SOON)?;
        assert!(cluster.grant(a, id).is_none(), "the grant was not late");

        let next = cluster.acquire(b, request())?;
        cluster.run_for(secs(5));
        assert!(
            cluster.grant(a, id).is_none() && cluster.is_held(next),
            "{next:?} is not the only local lease of the lock"
        );

        cluster.release(b, next.id)?;
        cluster.await_grant(a, id, RETRY_BOUND)?;
        cluster.release(a, id)?;
        cluster.await_cleanup(KEY, SOON)
    });
}

/// A holder crashes. After 200 ms, a new process starts at its address and requests the lock too. The lock stays held
/// until the lease expires. Then the waiter gets it, and then the new process.
#[test]
fn lock_stays_held_when_holder_restarts_at_its_address() {
    run(QUORUM, |cluster| {
        let ttl = secs(5);
        let [a, b] = cluster.followers()?;

        let holder = cluster.acquire(a, request().ttl(ttl))?;
        let waiter = cluster.queue(b, request())?;
        cluster.run_for(secs(20));

        let host = cluster.host(a);
        let until = cluster.lease_end(holder);
        let crashed_at = cluster.now();
        cluster.kill(a, ms(200));
        cluster.run_for(ms(300));

        let new = cluster.running_on(host)?;
        let new_request = cluster.request_lock(new, request())?;
        let bound = cluster.lease(ttl) + RETRY_BOUND;
        let next = cluster.await_grant(b, waiter, bound)?;
        assert!(
            next.at >= until,
            "{next:?} while the lease of the crashed holder lasts until {until:?}"
        );
        assert!(
            next.at <= crashed_at + bound,
            "{next:?} later than {bound:?} after the crash"
        );
        assert!(
            cluster.grant(new, new_request).is_none(),
            "the new process has the lock of the crashed one"
        );

        cluster.release(b, waiter)?;
        let last = cluster.await_grant(new, new_request, RETRY_BOUND)?;
        let tokens = [holder.token, next.token, last.token];
        assert!(
            tokens.is_sorted_by(|a, b| a < b),
            "the tokens {tokens:?} do not rise"
        );

        cluster.release(new, new_request)?;
        cluster.await_cleanup(KEY, SOON)
    });
}

/// A member crashes that neither holds the lock nor waits for it. The holder's lease is never at risk, and a minute
/// later its release passes the lock on at once.
#[test]
fn holder_keeps_lock_when_another_member_crashes() {
    run(QUORUM, |cluster| {
        let leader = cluster.leader()?;
        let [a, b] = cluster.followers()?;
        let holder = cluster.acquire(a, request().ttl(secs(2)))?;
        let waiter = cluster.queue(leader, request().ttl(secs(2)))?;

        cluster.kill(b, secs(600));
        cluster.run_for(secs(55));

        let at_risk = cluster
            .lock_events(a)
            .iter()
            .any(|(_, event)| matches!(event, LockEvent::AtRisk { .. }));
        assert!(
            cluster.is_held(holder) && !at_risk,
            "{holder:?} is lost or at risk"
        );

        cluster.release(a, holder.id)?;
        cluster.await_grant(leader, waiter, SOON)?;
        cluster.release(leader, waiter)?;
        cluster.await_cleanup(KEY, SOON)
    });
}

/// A holder crashes while another member waits, thirty times. Every third holder is the leader. Every waiter gets the
/// lock after the lease has expired and, if necessary, a new leader is elected.
#[test]
fn waiter_gets_lock_each_time_holder_crashes() {
    run(QUORUM, |cluster| {
        const ROUNDS: usize = 30;
        let ttl = secs(2);
        for round in 0..ROUNDS {
            let leader = cluster.leader()?;
            let [a, b] = cluster.followers()?;
            let is_leader = round % 3 == 0;
            let (holder, waiter) = if is_leader {
                (leader, a)
            } else {
                (a, [leader, b][round % 2])
            };

            let held = cluster.acquire(holder, request().ttl(ttl))?;
            let next = cluster.queue(waiter, request().ttl(ttl))?;

            // Another moment between two renewals in each round.
            cluster.run_for(ms(1_000 + round as u64 * 97));
            let until = cluster.lease_end(held);
            cluster.kill(holder, secs(1));

            let election_bound = if is_leader {
                cluster.election_bound()
            } else {
                Duration::ZERO
            };
            let bound = cluster.lease(ttl) + election_bound + RETRY_BOUND;
            let grant = cluster
                .await_grant(waiter, next, bound)
                .map_err(|error| format!("in round {round}, {error}"))?;
            assert!(
                grant.at >= until,
                "{grant:?} while the lease of the crashed holder lasts until {until:?}"
            );

            cluster.release(waiter, next)?;
            cluster.await_cleanup(KEY, RETRY_BOUND)?;
            cluster.settle()?;
        }
        Ok(())
    });
}

/// A member leaves, a new process at its address gets a lock, and all datagrams of the first are replayed. The new
/// process keeps the lock and stays a member.
#[test]
fn new_process_keeps_lock_when_old_datagrams_are_replayed() {
    run(QUORUM, |cluster| {
        let [a, b] = cluster.followers()?;
        let host = cluster.host(a);
        cluster.capture(100_000);

        // Record the JOIN of a new process, its seat, a lock and its LEAVE.
        cluster.kill(a, secs(1));
        cluster.run_for(secs(2));
        cluster.settle()?;
        let first = cluster.running_on(host)?;
        cluster.acquire(first, request())?;
        cluster.run_for(secs(20));

        cluster.inject(FaultKind::Leave { host }, secs(20));
        cluster.wait_until("the member has left", secs(17), |cluster| {
            !cluster.is_running(first)
        })?;
        cluster.await_cleanup(KEY, SOON)?;

        cluster.run_for(secs(20));
        cluster.settle()?;
        let second = cluster.running_on(host)?;
        let grant = cluster.acquire(second, request())?;

        // Replay everything that the departed process sent.
        let old: Vec<_> = cluster
            .captured()
            .iter()
            .filter(|captured| captured.datagram.sender == Some(first))
            .cloned()
            .collect();
        assert!(old.len() > 100, "{} datagrams were recorded", old.len());

        for _ in 0..2 {
            for captured in &old {
                let from = captured.datagram.from;
                let to = captured.datagram.to;
                if let Some(at) = cluster.world().process_at(to) {
                    cluster.replay(at, from, captured);
                }
            }

            cluster.run_for(secs(30));
            let kept = cluster.is_held(grant) && cluster.tokens(KEY)? == [grant.token];
            assert!(kept, "{grant:?} is lost after a replay");

            let no_wait = cluster.request_lock(b, LockRequest::new(KEY))?;
            let error = cluster.await_failure(b, no_wait, SOON)?;
            assert!(
                matches!(error, LockError::Held { .. }),
                "the request without a wait fails with: {error}"
            );

            for node in cluster.voters() {
                let members = cluster.node_of(node).members().count();
                assert!(members == NODES - 1, "{node} lists {members} others");
            }
        }

        cluster.release(second, grant.id)?;
        cluster.await_cleanup(KEY, SOON)
    });
}
