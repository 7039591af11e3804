//! Runs the instances of one shard under one lock, through any suspensions, until the shard has to move.

use super::counts::Running;
use super::log;
use super::owner::Owner;
use super::table::{DropCause, End, Instance, InstanceId, ShardId};
use super::task::Task;
use crate::concurrent::{Tasks, catch_panic, first_of, unless};
use crate::failures::attempt::{bounded, describe, panic_text};
use crate::lease::{Lease, RECALL_WAIT};
use crate::mailbox::{Mailbox, MailboxEvent, NamedMailboxes};
use crate::shards::shard_of;
use crate::shared::work::Awaited;
use crate::topics::{HandlerError, Inbox, InstanceGuard};
use async_lock::SemaphoreGuard;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::StreamExt as _;
use quorate_core::{DeliveryError, Duration, Instant, LockMode};
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// A shard yields after this many starts and ends of instances.
const BATCH: usize = 24;
/// A shard that has to move first waits for the instances whose current steps are older than this.
const SLOW_STEP: Duration = Duration::from_millis(500);
/// How often it checks whether those steps have ended.
const SLOW_STEP_POLL: Duration = Duration::from_millis(50);

/// How an instance's future ended.
enum Exit<'a> {
    /// Its shard had to move before it started.
    Skipped,
    /// Its function returned, or failed with this text.
    Returned(Running<'a>, Result<(), String>),
    /// The table aborted it.
    Aborted,
}

/// The output of an instance's future.
struct Finished<'a> {
    key: Arc<str>,
    exit: Exit<'a>,
}

/// Why a shard ends its instances without waiting for its turn. In each case they would otherwise soon be
/// dropped without a save.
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

/// The future of an instance's function. However it ends, it affects no other instance of its shard.
struct Life<'a, Q, R, W, F> {
    shard: &'a Shard<'a, Q, R, W>,
    key: &'a Arc<str>,
    instance: &'a InstanceGuard,
    /// `None` once it has been dropped.
    future: Pin<&'a mut Option<F>>,
}

impl<Q, R, W, F: Future> Life<'_, Q, R, W, F> {
    /// Polls the future. If it panics, returns the panic message as the error.
    fn poll(&mut self, cx: &mut Context<'_>) -> Result<Poll<F::Output>, String> {
        let future = self.future.as_mut().as_pin_mut();
        self.instance
            .step(|| catch_panic(|| future.map_or(Poll::Pending, |future| future.poll(cx))))
    }
}

impl<Q, R, W, F> Drop for Life<'_, Q, R, W, F> {
    fn drop(&mut self) {
        let Shard { owner, lease, .. } = self.shard;

        // Destructors are application code too.
        if let Err(text) = catch_panic(|| self.future.set(None)) {
            let error = bounded(format!("panic in a destructor: {text}"));
            log::entity_failed(owner.cluster(), &owner.name, self.key, &error);
        }

        lease.end_borrower(&self.instance.borrower);
    }
}

impl<'a, Q, R, W, F> Shard<'a, Q, R, W>
where
    W: Fn(String, Inbox<Q, R>) -> F,
    F: Future<Output = Result<(), HandlerError>>,
{
    /// Runs the work of one shard. Returns once the shard has to move and all of its instances have ended.
    pub(super) async fn run(owner: &'a Owner<Q, R, W>, task: &'a Task, number: usize, lease: Lease) {
        let shard = Self::open(owner, task, number, lease);

        // Declared after `shard`, so that the futures are dropped before their instances leave the table.
        let mut instances = Tasks::new();

        // Starts, polls and removes instances. Returns `Ready` while the shard has none.
        let mut poll_instances = |cx: &mut Context<'_>| {
            for _ in 0..BATCH {
                match shard.mailboxes.poll_event(cx) {
                    Poll::Ready(MailboxEvent::Unread { name, reader }) => {
                        if let Some(instance) = shard.start(name, reader) {
                            instances.push(Box::pin(instance));
                        }
                    }
                    Poll::Ready(MailboxEvent::Stuck { name }) => shard.on_stuck(&name),
                    Poll::Ready(MailboxEvent::Retire { name }) => shard.retire(name),
                    Poll::Ready(MailboxEvent::OpenAlarm { name, sent_at }) => {
                        shard.check_alarm(name, sent_at)
                    }
                    Poll::Pending => {
                        let Some(finished) = ready!(instances.poll_next_unpin(cx)) else {
                            return Poll::Ready(());
                        };

                        shard.on_finished(finished);
                        if task.must_yield() {
                            break;
                        }
                    }
                }
            }

            // Yield, but poll the running instances first, so that a flood of new keys cannot starve them.
            cx.waker().wake_by_ref();
            if let Poll::Ready(Some(finished)) = instances.poll_next_unpin(cx) {
                shard.on_finished(finished);
            }
            Poll::Pending
        };

        let work = async {
            // Keep serving, even without instances, until it is this shard's turn to move.
            let serve = poll_fn(|cx| {
                let _ = poll_instances(cx);
                Poll::Pending
            });
            let _turn = first_of(serve, shard.prepare_move()).await;

            // Send all requests back to their callers, and hold the turn until the instances have saved.
            shard.mailboxes.close_for_move();
            owner.table().stop_shard(owner.cluster().instant(), shard.id);
            poll_fn(poll_instances).await;
        };

        unless(shard.follow_suspensions(), work).await;
    }

    /// Opens the shard's mailboxes, and adds it to the table.
    fn open(owner: &'a Owner<Q, R, W>, task: &'a Task, number: usize, lease: Lease) -> Self {
        owner
            .counts
            .on_takeover(lease.key(), owner.cluster().system_time());

        let counts = owner.counts.mailboxes();
        let mailboxes = owner
            .cluster()
            .mailboxes
            .open_named(&lease, owner.topic.name(), counts);
        let id = owner.table().add_shard(lease.view());

        Self {
            owner,
            task,
            number,
            id,
            lease,
            mailboxes,
        }
    }

    /// Returns the future of a new instance for a mailbox, or refuses the mailbox's requests.
    fn start(&self, key: Arc<str>, mailbox: Mailbox) -> Option<impl Future<Output = Finished<'_>>> {
        let mut table = self.owner.table();
        let now = self.owner.cluster().instant();

        if shard_of(key.as_bytes(), self.owner.shards) != self.number {
            // The caller uses a different number of shards, which its next lookup will report.
            refuse(&mailbox, &DeliveryError::NoHolder);
            return None;
        }
        if !table.make_room(now) {
            refuse(&mailbox, &DeliveryError::Full);
            return None;
        }

        let (abort, registration) = AbortHandle::new_pair();
        table.add(
            now,
            InstanceId::new(self.id, Arc::clone(&key)),
            mailbox.clone(),
            abort,
        );

        Some(async move {
            let exit = Abortable::new(self.run_instance(&key, mailbox), registration).await;
            Finished {
                key,
                exit: exit.unwrap_or(Exit::Aborted),
            }
        })
    }

    async fn run_instance(&self, key: &Arc<str>, mailbox: Mailbox) -> Exit<'_> {
        let owner = self.owner;
        if self.lease.is_lent_to(key) {
            // The box keeps this rare wait out of each instance's future.
            let may_start = Box::pin(self.outlast_predecessor(key, &mailbox)).await;
            if !may_start {
                return Exit::Skipped;
            }
        }

        let _permit = owner.permits.acquire().await;
        if mailbox.is_stopped() {
            return Exit::Skipped;
        }

        let running = owner.counts.begin_instance();
        let span = log::entity_span(&owner.name, key);
        let instance = Arc::new(InstanceGuard::new(Arc::clone(key)));
        let future = pin!(Some(async {
            let inbox = Inbox::for_instance(&owner.topic, mailbox, self.lease.view(), &instance);
            let result = (owner.function)(String::from(&**key), inbox).await;
            result.map_err(|error| bounded(describe(error)))
        }));
        let mut life = Life {
            shard: self,
            key,
            instance: &instance,
            future,
        };

        let mut listener = None;
        let result = poll_fn(|cx| {
            // Check the lease before each step, because the process may have been paused in the last one.
            ready!(
                self.lease
                    .poll_until(&mut listener, cx, |lease| !lease.must_stop_work())
            );

            self.task.step(key, cx, |cx| {
                let step = span.in_scope(|| life.poll(cx));
                step.unwrap_or_else(|text| Poll::Ready(Err(panic_text(&text))))
            })
        });

        Exit::Returned(running, result.await)
    }
}

impl<Q, R, W> Shard<'_, Q, R, W> {
    /// Waits until the leases of a key's previous instance are gone. Returns `false` if this instance has to stop
    /// first. Cancel safe.
    async fn outlast_predecessor(&self, key: &str, mailbox: &Mailbox) -> bool {
        let cluster = self.owner.cluster();
        let warn = async {
            if cluster.sleep(RECALL_WAIT).await.is_ok() {
                log::lease_left_behind(cluster, &self.owner.name, key, self.lease.token());
            }
            pending().await
        };

        let stopped = poll_fn(|cx| mailbox.poll_stopped(cx, mailbox.now()));
        unless(stopped, first_of(self.lease.returned_by(key), warn))
            .await
            .is_some()
    }

    /// Removes an instance whose future has ended. If requests are waiting in its mailbox, that leads to the
    /// start of the next instance.
    fn on_finished(&self, Finished { key, exit }: Finished<'_>) {
        let cluster = self.owner.cluster();
        let topic = &self.owner.name;
        let Some(instance) = self.owner.table().remove(self.id, &key) else {
            return;
        };

        match exit {
            Exit::Skipped => {}
            Exit::Aborted => {
                if let Some(cause) = instance.drop_cause() {
                    log::entity_dropped(cluster, topic, &key, cause, self.owner.limits.of(cause));
                }
            }
            Exit::Returned(running, result) => {
                if let Err(error) = &result {
                    running.end(End::Failed);
                    log::entity_failed(cluster, topic, &key, error);
                } else {
                    running.end(instance.end().unwrap_or(End::Returned));
                }

                if let Some(error) = start_error(&instance, result) {
                    instance.mailbox().refuse_waiting(&error);
                }
            }
        }
    }

    /// Ends an idle instance without waiting for its idle time.
    fn retire(&self, key: Arc<str>) {
        let now = self.owner.cluster().instant();
        self.owner.table().retire(now, InstanceId::new(self.id, key));
    }

    fn check_alarm(&self, key: Arc<str>, sent_at: Instant) {
        let now = self.owner.cluster().instant();
        let id = InstanceId::new(self.id, key);
        self.owner.table().check_alarm(now, &id, sent_at);
    }

    fn on_stuck(&self, key: &Arc<str>) {
        // The instance is not to blame, because it gets no requests while the lease is at risk.
        if self.lease.is_at_risk() {
            return;
        }

        let owner = self.owner;
        let id = InstanceId::new(self.id, Arc::clone(key));
        let is_first_time = owner.table().mark_stuck(owner.cluster().instant(), id);
        if is_first_time {
            owner.counts.on_stuck();
            log::entity_stuck(owner.cluster(), &owner.name, key, owner.limits.stuck_after);
        }
    }

    /// Handles each suspension of the shard's lease, for as long as the shard runs.
    async fn follow_suspensions(&self) -> ! {
        let owner = self.owner;
        let cluster = owner.cluster();
        let resumed = || self.lease.until(|lease| !lease.is_suspended());

        loop {
            owner.counts.on_new_shard();
            self.lease.until(Lease::is_suspended).await;

            let _suspension = owner.counts.begin_suspension();
            self.mailboxes.return_waiting();

            if cluster
                .timeout(owner.limits.stuck_after, resumed())
                .await
                .is_none()
            {
                // An instance that is suspended inside a step may hold a connection or a mutex that other
                // code needs.
                owner
                    .table()
                    .drop_busy(self.id, cluster.instant(), DropCause::Asleep);
                resumed().await;
            }
        }
    }

    /// Waits until the shard has to move and may end its instances. Returns its turn, if it took one.
    async fn prepare_move(&self) -> Option<SemaphoreGuard<'_>> {
        self.lease.asked_to_finish().await;
        if self.owner.table().count(self.id) == 0 && self.lease.left_behind().is_empty() {
            return None;
        }

        let skip_turn = async {
            let reason = self.reason_to_hurry().await;
            tracing::debug!(
                target: crate::log::ENTITIES,
                shard = self.lease.key(),
                ?reason,
                "moving shard out of turn"
            );

            // A step older than `finish_within` has had its time, and would keep the whole shard closed.
            if matches!(reason, Hurry::ShutdownNearsLimit) {
                let began_by = self.owner.cluster().instant() - self.owner.limits.finish_within;
                self.owner
                    .table()
                    .drop_busy(self.id, began_by, DropCause::Overdue);
            }
            None
        };

        first_of(skip_turn, async { Some(self.take_turn().await) }).await
    }

    /// Waits for the shard's turn to save.
    ///
    /// A slow instance or a lease that was left behind would keep the whole shard closed, so the shard first waits
    /// for those, while it keeps serving its other keys.
    async fn take_turn(&self) -> SemaphoreGuard<'_> {
        let owner = self.owner;
        let cluster = owner.cluster();
        let turn = owner.all.take_turn().await;

        self.mailboxes.probe_readers();
        let began_by = cluster.instant() - SLOW_STEP;
        let has_slow_step = || owner.table().has_busy(self.id, began_by);
        if !has_slow_step() && self.lease.left_behind().is_empty() {
            return turn;
        }

        // Let another shard have the turn while the slow steps get their time.
        drop(turn);
        let limit = self.lease.awake_time() + owner.limits.finish_within;
        while has_slow_step() && self.lease.awake_time() < limit {
            if cluster.sleep(SLOW_STEP_POLL).await.is_err() {
                break;
            }
        }

        // The instances that we drop may leave leases behind too, once their futures are polled.
        if has_slow_step() {
            owner.table().drop_busy(self.id, began_by, DropCause::Overdue);
            let _ = cluster.sleep(SLOW_STEP_POLL).await;
        }

        // Later instances don't count, or a busy shard would never move.
        for left in self.lease.left_behind() {
            self.lease.returned_by(&left.key).await;
        }
        owner.all.take_turn().await
    }

    /// Waits until the shard can no longer afford to wait for its turn.
    async fn reason_to_hurry(&self) -> Hurry {
        let cluster = self.owner.cluster();
        let shared = &cluster.handle.shared;

        let near_limit = async {
            shared.leaving().await;
            let left = shared.works.time_left(shared.now());
            let spare = left.saturating_sub(self.owner.limits.finish_within);

            // The application has not chosen the limit of a plain shutdown, so a slow save must get all of it.
            let pause = match shared.works.progress().map(|progress| progress.awaited) {
                Some(Awaited::Saves) => spare,
                _ => spare.max(left / 2),
            };
            let _ = cluster.sleep(pause).await;
            Hurry::ShutdownNearsLimit
        };

        // In a full shutdown, the faster voters leave first. With a witness, the last replica keeps its
        // locks.
        let has_witness = cluster.config().locks.mode() == LockMode::Witness;
        let no_quorum = shared.wait(|view| {
            if view.has_quorum || has_witness {
                None
            } else {
                Some(Hurry::QuorumLost)
            }
        });

        let at_risk = async {
            self.lease.until(Lease::is_at_risk).await;
            Hurry::LeaseAtRisk
        };

        first_of(near_limit, first_of(no_quorum, at_risk)).await
    }
}

/// Refuses the requests of a mailbox that gets no instance.
fn refuse(mailbox: &Mailbox, error: &DeliveryError) {
    mailbox.refuse_waiting(error);
    mailbox.release();
}

/// Returns the error for the waiting requests, if an instance ended by itself without taking any request.
///
/// The next instance would probably end in the same way, so restarting would be a busy loop.
fn start_error(instance: &Instance, result: Result<(), String>) -> Option<DeliveryError> {
    if instance.end().is_some() || instance.mailbox().has_taken() {
        return None;
    }

    let text = result
        .err()
        .unwrap_or_else(|| "its function returned before taking a request".into());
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
