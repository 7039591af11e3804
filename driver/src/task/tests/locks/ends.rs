//! Tests of how locks end, and of the work under them.

use super::*;
use crate::locks::{RunOutcome, RunPlan};
use std::cell::{Cell, RefCell};

/// Polls work that never ends until it has its lock.
fn poll_until_locked<F: Future>(node: &mut TestNode, mut work: std::pin::Pin<&mut F>) {
    for _ in 0..10 {
        assert!(poll_now(work.as_mut()).is_none());
        node.advance(Duration::from_millis(5));
    }
}

#[test]
fn work_is_dropped_when_lock_is_lost() {
    for revoked in [true, false] {
        let mut node = TestNode::new();
        let cluster = node.cluster.clone();
        let dropped = Arc::new(AtomicBool::new(false));
        let seen: Arc<Mutex<Option<Lease>>> = Arc::default();
        let on_drop = Dropped(Arc::clone(&dropped));
        let lease_out = Arc::clone(&seen);

        let mut work = pin!(cluster.lock("k").run(|lease| async move {
            let _on_drop = on_drop;
            *lease_out.lock().unwrap() = Some(lease);
            std::future::pending::<()>().await;
        }));
        poll_until_locked(&mut node, work.as_mut());

        let token = seen.lock().unwrap().clone().unwrap().token();
        let reason = if revoked {
            assert_eq!(node.run(cluster.revoke(token)), Ok(true));
            node.process_due();
            LostReason::Revoked
        } else {
            node.driver = None;
            LostReason::Leaving
        };

        assert_eq!(poll_now(work), Some(Err(WorkError::Lost(reason))));
        assert!(dropped.load(Ordering::SeqCst));
    }
}

#[test]
fn work_fails_when_it_ends_after_lease() {
    let mut node = TestNode::new();
    let (cluster, io) = (node.cluster.clone(), node.io.clone());
    let late = node.run(cluster.lock("k").run(|lease| async move {
        // The work blocks its thread.
        let left = lease.remaining();
        io.world().now += left;
    }));
    assert_eq!(late, Err(WorkError::Lost(LostReason::Expired)));
}

/// Records whether the lock is held when this is dropped.
struct HeldOnDrop(Lease, Arc<Mutex<Option<bool>>>);

impl Drop for HeldOnDrop {
    fn drop(&mut self) {
        *self.1.lock().unwrap() = Some(self.0.is_held());
    }
}

#[test]
fn work_is_dropped_before_lock_is_released() {
    let mut node = TestNode::new();
    let cluster = node.cluster.clone();
    let held_on_drop: Arc<Mutex<Option<bool>>> = Arc::default();
    let held_out = Arc::clone(&held_on_drop);
    let mut work = pin!(cluster.lock("k").run(|lease| async move {
        let _on_drop = HeldOnDrop(lease, held_out);
        std::future::pending::<()>().await;
    }));
    poll_until_locked(&mut node, work.as_mut());
    let stop_at = node.driver.as_ref().unwrap().locks.first_stop_timer().unwrap();
    node.io.world().now = stop_at;
    assert_eq!(poll_now(work), Some(Err(WorkError::Lost(LostReason::Expired))));
    assert_eq!(*held_on_drop.lock().unwrap(), Some(true));
}

#[test]
fn lock_is_released_when_check_finds_lease_expired() {
    let mut node = TestNode::new();
    let guard = node.acquire("k");
    let mut set = pin!(guard.set_ttl(Duration::from_secs(10)));
    assert!(poll_now(set.as_mut()).is_none());
    node.pass();
    assert_eq!(poll_now(set), Some(Ok(())));
    node.pause(guard.remaining());
    assert_eq!(guard.check(), Err(LockError::Lost(LostReason::Expired)));
    node.advance(Duration::from_secs(1));
    assert_eq!((node.rows(), node.item_count()), (0, 0));
}

#[test]
fn lock_stays_at_risk_when_lease_is_shortened() {
    let mut node = TestNode::new();
    let guard = node.acquire("k");
    let (id, until) = (guard.lease().id(), node.io.now() + TTL);
    node.handle_event(LockEvent::AtRisk { id, until });
    assert!(poll_now(pin!(guard.lease().at_risk())).is_some());
    let sooner = node.io.now() + Duration::from_secs(2);
    assert!(guard.lease().set_ttl(node.io.now(), TTL, sooner).is_some());
    assert!(poll_now(pin!(guard.lease().at_risk())).is_some());
}

/// Revokes the lock with this token, or shuts the node down if there is none. Returns the reason to expect.
fn stop_holder(node: &mut TestNode, token: Option<u64>) -> LostReason {
    let cluster = node.cluster.clone();
    match token {
        Some(token) => {
            assert_eq!(node.run(cluster.revoke(token)), Ok(true));
            LostReason::Revoked
        }
        None => {
            assert!(poll_now(pin!(cluster.shutdown())).is_none());
            LostReason::Leaving
        }
    }
}

#[test]
fn lock_is_kept_while_work_blocks_its_thread() {
    for revoked in [true, false] {
        let node = RefCell::new(TestNode::new());
        let cluster = node.borrow().cluster.clone();
        let mut next = Box::pin(cluster.lock("k").acquire());
        let steps = Cell::new(0);
        let reasons = Cell::new(None);

        let mut work = Box::pin(cluster.lock("k").run(|lease| {
            let node = &node;
            let steps = &steps;
            let reasons = &reasons;
            let next = &mut next;
            poll_fn(move |_| {
                steps.set(steps.get() + 1);
                let mut node = node.borrow_mut();
                if !revoked {
                    // The request already waits when the node begins to leave.
                    assert!(poll_now(next.as_mut()).is_none());
                }

                let reason = stop_holder(&mut node, revoked.then(|| lease.token()));
                node.advance(Duration::from_secs(5));
                assert!(node.driver.is_some(), "the node has not left");
                assert_eq!(lease.check(), Err(LockError::Lost(reason)));
                assert!(lease.remaining() > Duration::from_secs(4));
                if revoked {
                    assert!(poll_now(next.as_mut()).is_none());
                }

                reasons.set(Some(reason));
                Poll::<()>::Pending
            })
        }));

        let done = loop {
            if let Some(done) = poll_now(work.as_mut()) {
                break done;
            }
            node.borrow_mut().advance(Duration::from_millis(5));
        };
        assert_eq!(done, Err(WorkError::Lost(reasons.get().unwrap())));
        assert_eq!(steps.get(), 1, "the next step has not started");

        drop(work);
        let mut node = node.into_inner();
        node.advance(Duration::from_secs(1));
        if !revoked {
            assert!(node.driver.is_none(), "the node has left");
        }
    }
}

#[test]
fn shutdown_from_work_ends_work_and_node() {
    let mut node = TestNode::new();
    let cluster = node.cluster.clone();
    let start = node.io.now();
    let done = node.run(cluster.lock("k").run(|_| cluster.shutdown()));
    assert_eq!(done, Err(WorkError::Lost(LostReason::Leaving)));
    node.run(cluster.closed()).unwrap();
    assert!(node.io.now() < start + Duration::from_secs(2));
}

#[test]
fn shutdown_waits_until_lease_of_guard_ends() {
    let mut node = TestNode::new();
    let guard = node.acquire("k");
    let (cluster, until) = (node.cluster.clone(), node.io.now() + guard.remaining());
    node.run(cluster.shutdown());
    let late = node.io.now().saturating_since(until);
    assert!(
        node.io.now() >= until && late < Duration::from_secs(1),
        "{late:?}"
    );
}

#[test]
fn lock_lasts_until_lease_ends_without_renewal() {
    let mut node = TestNode::new();
    let guard = node.acquire("k");
    node.advance(TTL);
    guard.stop_renewing();
    guard.stop_renewing();
    let left = guard.remaining();
    node.advance(left - Duration::from_millis(50));
    assert!(guard.is_held());
    node.advance(Duration::from_millis(50));
    assert_eq!(guard.check(), Err(LockError::Lost(LostReason::Expired)));
    assert_eq!(node.rows(), 0);
}

#[test]
fn stats_have_times_of_locks_and_present_values() {
    let mut node = TestNode::new();
    let cluster = node.cluster.clone();
    let guard = node.acquire("k");
    node.advance(Duration::from_secs(2));

    let stats = node.run(cluster.stats()).unwrap();
    // `TestNode::new` has requested and released a lock before.
    assert_eq!((stats.lock_waits.count(), stats.lock_holds.count()), (2, 1));
    assert_eq!((stats.locks_held, stats.lock_requests_open), (1, 0));
    assert_eq!((stats.has_quorum, stats.can_lock), (1, 1));

    let before = stats.lock_holds.sum();
    drop(guard);
    node.process_due();
    let stats = node.run(cluster.stats()).unwrap();
    assert_eq!((stats.locks_held, stats.lock_holds.count()), (0, 2));
    assert!(stats.lock_holds.sum() - before >= Duration::from_secs(2));
}

#[test]
fn lead_begins_again_when_work_finishes_after_lease() {
    let mut node = TestNode::new();
    let cluster = node.cluster.clone();
    let io = node.io.clone();
    let tokens = RefCell::new(Vec::new());

    let mut lead = pin!(cluster.elect("boss").lead(|lease| {
        let io = io.clone();
        let tokens = &tokens;
        async move {
            tokens.borrow_mut().push(lease.token());
            if tokens.borrow().len() > 1 {
                std::future::pending::<()>().await;
            }

            // The first run blocks its thread until the lease has ended.
            let left = lease.remaining();
            io.world().now += left;
            Ok(())
        }
    }));

    for _ in 0..10 {
        assert!(poll_now(lead.as_mut()).is_none());
        node.advance(Duration::from_millis(500));
    }
    assert!(matches!(tokens.borrow()[..], [first, second] if first < second));
}

#[test]
fn lead_pauses_a_second_when_work_returns_by_itself() {
    let mut node = TestNode::new();
    let (cluster, io) = (node.cluster.clone(), node.io.clone());
    let starts = RefCell::new(Vec::new());
    let work = |_| async {
        starts.borrow_mut().push(io.now());
        Ok(())
    };
    let mut lead = pin!(cluster.elect("boss").lead(work));
    for _ in 0..350 {
        assert!(poll_now(lead.as_mut()).is_none());
        node.advance(Duration::from_millis(10));
    }
    let starts = starts.borrow();
    assert_eq!(starts.len(), 4, "{starts:?}");
    for pair in starts.windows(2) {
        assert!(pair[1] - pair[0] >= Duration::from_secs(1), "{pair:?}");
    }
}

#[test]
fn job_does_not_repeat_a_run_that_has_failed_for_good() {
    let mut node = TestNode::new();
    let cluster = node.cluster.clone();
    // The next run is decades away.
    let due = cluster.job("job").due(Duration::from_secs(60));
    let period = due.duration_since(std::time::UNIX_EPOCH).unwrap();
    let run = node.run(cluster.job("job").begin_run(RunPlan::At(due)));
    let (guard, _) = run.unwrap().unwrap();
    node.run(guard.finish_run(RunOutcome::Failed { retry: false }))
        .unwrap();
    assert_eq!(node.run(cluster.stats()).unwrap().runs_failed, 1);

    let job = cluster.job("job").every(period).max_delay(Duration::MAX);
    let mut job = pin!(job.run(|_, _| async { Ok::<_, &str>(()) }));
    // The job reads the record again every ten minutes.
    for _ in 0..3 {
        poll_until_locked(&mut node, job.as_mut());
        let stats = node.run(cluster.stats()).unwrap();
        assert_eq!((stats.runs_failed, stats.runs_finished), (1, 0));
        node.pause(Duration::from_secs(601));
    }
}

#[test]
fn release_fails_after_stop_only_when_another_group_may_have_granted_lock() {
    for (reason, result) in [
        (LostReason::Abandoned, Ok(())),
        (LostReason::Conflict, Err(LockError::Lost(LostReason::Conflict))),
    ] {
        let mut node = TestNode::new();
        let guard = node.acquire("k");
        let (id, until) = (guard.lease().id(), node.io.now() + guard.remaining());
        node.handle_event(LockEvent::Stop { id, reason, until });
        assert_eq!(guard.check(), Err(LockError::Lost(reason)));
        assert!(guard.remaining() > TTL / 2);
        assert_eq!(node.run(guard.release()), result);
    }
}
