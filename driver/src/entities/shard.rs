//! Runs the instances of one shard under one lock: through suspensions, and until the shard has to move.

use super::counts::Counted;
use super::log;
use super::owner::Owner;
use super::table::{DropCause, End, Instance, ShardId};
use super::task::Task;
use crate::locking::Lease;
use crate::mailbox::{Mailbox, NamedMailboxes, News};
use crate::shards::shard_of;
use crate::shared::concurrent::{Tasks, catch_panic, first_of, unless};
use crate::topics::{HandlerError, Inbox};
use async_lock::SemaphoreGuard;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_core::{DeliveryError, Duration, LockMode};
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// A shard yields after this many starts and ends of instances.
const BATCH: usize = 24;
/// A shard that has to move first waits for the instances whose present steps are older than this.
const SLOW_STEP: Duration = Duration::from_millis(500);
/// Interval at which it looks whether those steps have ended.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// How the future of an instance has ended.
enum Exit<'a> {
    /// Its shard had to move before it had started.
    Skipped,
    /// Its function has returned, or has failed with this text.
    Returned(Counted<'a>, Result<(), String>),
    /// The table has dropped it.
    Aborted,
}

/// Why a shard ends its instances without waiting for its turn. Those instances would soon be dropped without a save.
#[derive(Clone, Copy, Debug)]
enum Hurry {
    ShutdownNearsLimit,
    QuorumLost,
    LeaseAtRisk,
}

pub(super) struct Shard<'a, Q, R, W> {
    owner: &'a Owner<Q, R, W>,
    task: &'a Task,
    number: usize,
    id: ShardId,
    lease: Lease,
    mailboxes: NamedMailboxes,
}

impl<'a, Q, R, W, F> Shard<'a, Q, R, W>
where
    W: Fn(String, Inbox<Q, R>) -> F,
    F: Future<Output = Result<(), HandlerError>>,
{
    /// Is the work of one shard. Returns when the shard has to move, and all of its instances have ended.
    pub(super) async fn run(owner: &'a Owner<Q, R, W>, task: &'a Task, number: usize, lease: Lease) {
        let mailboxes =
            owner
                .cluster()
                .mailboxes
                .open_named(&lease, owner.topic.name(), owner.counts.mailboxes());
        let id = owner.table().add_shard(lease.clone());
        let shard = Self {
            owner,
            task,
            number,
            id,
            lease,
            mailboxes,
        };
        // The futures are dropped before `shard`, which removes the instances from the table.
        let Tasks(instances) = &mut Tasks(FuturesUnordered::new());
        // Returns `Ready` if the shard has no instance.
        let mut poll = |cx: &mut Context<'_>| {
            for _ in 0..BATCH {
                match shard.mailboxes.poll_news(cx) {
                    Poll::Ready(News::Unread(key, mailbox)) => {
                        instances.extend(shard.start(key, mailbox).map(Box::pin))
                    }
                    Poll::Ready(News::Stuck(key)) => shard.on_stuck(key),
                    Poll::Pending => match ready!(instances.poll_next_unpin(cx)) {
                        Some((key, exit)) => {
                            shard.on_exit(&key, exit);
                            if task.must_yield() {
                                break;
                            }
                        }
                        None => return Poll::Ready(()),
                    },
                }
            }
            cx.waker().wake_by_ref();
            // A flood of new keys must not starve the instances that run.
            if let Poll::Ready(Some((key, exit))) = instances.poll_next_unpin(cx) {
                shard.on_exit(&key, exit);
            }
            Poll::Pending
        };
        let work = async {
            let serve = poll_fn(|cx| {
                let _ = poll(cx);
                Poll::Pending
            });
            let _turn = first_of(serve, shard.prepare_move()).await;
            shard.mailboxes.close_for_move();
            owner.table().stop_shard(owner.cluster().instant(), id);
            poll_fn(poll).await;
        };
        unless(shard.follow_suspensions(), work).await;
    }

    /// Returns the future of a new instance for a mailbox that has requests. Otherwise refuses those requests.
    fn start(&self, key: Arc<str>, mailbox: Mailbox) -> Option<impl Future<Output = (Arc<str>, Exit<'_>)>> {
        let (mut table, now) = (self.owner.table(), self.owner.cluster().instant());
        let refusal = if shard_of(key.as_bytes(), self.owner.shards) != self.number {
            // The caller has another number of shards, and its next lookup reports that.
            Some(DeliveryError::NoHolder)
        } else {
            (!table.make_room(now)).then_some(DeliveryError::Full)
        };
        if let Some(error) = refusal {
            mailbox.refuse_waiting(&error);
            mailbox.release();
            return None;
        }
        let (abort, registration) = AbortHandle::new_pair();
        table.add(now, (self.id, Arc::clone(&key)), mailbox.clone(), abort);
        Some(async move {
            let exit = Abortable::new(self.run_instance(&key, mailbox), registration).await;
            (key, exit.unwrap_or(Exit::Aborted))
        })
    }

    async fn run_instance(&self, key: &Arc<str>, mailbox: Mailbox) -> Exit<'_> {
        let owner = self.owner;
        let _place = owner.places.acquire().await;
        if mailbox.is_stopped() {
            return Exit::Skipped;
        }
        let counted = owner.counts.begin_instance();
        let span = log::entity_span(&owner.name, key);
        let mut life = pin!(async {
            let instance = Arc::default();
            let inbox = Inbox::for_instance(&owner.topic, mailbox, self.lease.clone(), &instance);
            let result = (owner.function)(String::from(&**key), inbox).await;
            result.map_err(|error| error.to_string())
        });
        let mut listener = None;
        let result = poll_fn(|cx| {
            // The instance sleeps unless its lease has time left. The process may also have been paused in the last step.
            ready!(
                self.lease
                    .poll_until(&mut listener, cx, |lease| !lease.must_stop_work())
            );
            self.task.step(key, cx, |cx| {
                let step = catch_panic(|| span.in_scope(|| life.as_mut().poll(cx)));
                step.unwrap_or_else(|text| Poll::Ready(Err(format!("panic: {text}"))))
            })
        });
        Exit::Returned(counted, result.await)
    }
}

impl<Q, R, W> Shard<'_, Q, R, W> {
    /// Removes an instance. If requests wait in its mailbox, the next instance starts.
    fn on_exit(&self, key: &str, exit: Exit<'_>) {
        let (cluster, topic, limits) = (self.owner.cluster(), &self.owner.name, self.owner.limits);
        let Some(instance) = self.owner.table().remove(self.id, key) else {
            return;
        };
        match (exit, instance.drop_cause()) {
            (Exit::Aborted, Some(cause)) => log::entity_dropped(cluster, topic, key, cause, limits.of(cause)),
            (Exit::Skipped | Exit::Aborted, _) => {}
            (Exit::Returned(counted, result), _) => {
                if let Err(error) = &result {
                    counted.end(End::Failed);
                    log::entity_failed(cluster, topic, key, error);
                } else {
                    counted.end(instance.end().unwrap_or(End::Returned));
                }
                if let Some(error) = start_error(&instance, result) {
                    instance.mailbox().refuse_waiting(&error);
                }
            }
        }
    }

    fn on_stuck(&self, key: Arc<str>) {
        let owner = self.owner;
        // While the lease is at risk, the instance gets no requests.
        if !self.lease.is_at_risk()
            && owner
                .table()
                .watch(owner.cluster().instant(), (self.id, Arc::clone(&key)))
        {
            owner.counts.on_stuck();
            log::entity_stuck(owner.cluster(), &owner.name, &key, owner.limits.stuck_after);
        }
    }

    async fn follow_suspensions(&self) -> Infallible {
        let owner = self.owner;
        loop {
            owner.counts.on_new_shard();
            self.lease.until(Lease::is_suspended).await;
            let _counted = owner.counts.begin_suspension();
            self.mailboxes.return_waiting();
            let awake = || self.lease.until(|lease| !lease.is_suspended());
            if owner
                .cluster()
                .within(owner.limits.stuck_after, awake())
                .await
                .is_none()
            {
                // Such an instance may hold a connection or a mutex that other code needs.
                owner
                    .table()
                    .drop_busy(self.id, owner.cluster().instant(), DropCause::Asleep);
                awake().await;
            }
        }
    }

    /// Waits until the shard has to move, and until it may end its instances. Returns its turn, if it has one.
    async fn prepare_move(&self) -> Option<SemaphoreGuard<'_>> {
        self.lease.asked_to_finish().await;
        if self.owner.table().count(self.id) == 0 {
            return None;
        }
        let hurry = async {
            let reason = self.hurry().await;
            tracing::debug!(target: crate::log::ENTITIES, shard = self.lease.key(), ?reason, "a shard does not wait for its turn");
            if matches!(reason, Hurry::ShutdownNearsLimit) {
                // Such an instance has had its time, and would keep the whole shard closed.
                let began_by = self.owner.cluster().instant() - self.owner.limits.save_within;
                self.owner
                    .table()
                    .drop_busy(self.id, began_by, DropCause::Overdue);
            }
            None
        };
        first_of(hurry, async { Some(self.take_turn().await) }).await
    }

    /// Waits until few other shards save. A slow instance would keep the whole shard closed, so the shard waits for such
    /// an instance first, and serves its other keys meanwhile.
    async fn take_turn(&self) -> SemaphoreGuard<'_> {
        let (owner, cluster) = (self.owner, self.owner.cluster());
        let turn = owner.all.take_turn().await;
        self.mailboxes.probe_readers();
        let began_by = cluster.instant() - SLOW_STEP;
        let has_slow = || owner.table().has_busy(self.id, began_by);
        if !has_slow() {
            return turn;
        }
        drop(turn);
        let limit = self.lease.awake_time() + owner.limits.save_within;
        while has_slow() && self.lease.awake_time() < limit && cluster.sleep(LOOK_INTERVAL).await.is_ok() {}
        owner.table().drop_busy(self.id, began_by, DropCause::Overdue);
        owner.all.take_turn().await
    }

    async fn hurry(&self) -> Hurry {
        let cluster = self.owner.cluster();
        let shared = &cluster.handle.shared;
        let near_limit = async {
            shared.leaving().await;
            let left = shared.works.time_left(shared.now());
            let _ = cluster
                .sleep(left.saturating_sub(self.owner.limits.save_within).max(left / 2))
                .await;
            Hurry::ShutdownNearsLimit
        };
        // At a full shutdown, the faster voters leave first. With a witness, the last replica keeps its locks.
        let has_witness = cluster.config().locks.mode() == LockMode::Witness;
        let no_quorum = shared.wait(|view| (!view.has_quorum && !has_witness).then_some(Hurry::QuorumLost));
        let at_risk = async {
            self.lease.until(Lease::is_at_risk).await;
            Hurry::LeaseAtRisk
        };
        first_of(near_limit, first_of(no_quorum, at_risk)).await
    }
}

/// Returns the error for the waiting requests of an instance that has ended by itself without a request. The next
/// instance would probably end in the same way, and so on without a pause.
fn start_error(instance: &Instance, result: Result<(), String>) -> Option<DeliveryError> {
    if instance.end().is_some() || instance.mailbox().has_taken() {
        return None;
    }
    let text = result.err().unwrap_or_else(|| "its function has returned".into());
    Some(DeliveryError::StartFailed(text))
}

impl<Q, R, W> Drop for Shard<'_, Q, R, W> {
    fn drop(&mut self) {
        let count = self.owner.table().remove_shard(self.id);
        if count > 0 {
            log::entities_dropped(self.owner.cluster(), &self.owner.name, &self.lease, count);
        }
    }
}
