//! Runs the instances of the shards that this replica owns.

use super::log;
use super::table::{End, Instance, Limits, Table};
use crate::cluster::concurrent::{Tasks, catch_panic};
use crate::cluster::mailbox::Mailbox;
use crate::cluster::shards::shard_of;
use crate::cluster::{Extension, HandlerError, Inbox, Lease, Shared, Topic, lock, unless};
use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::sync::Arc;
use async_lock::{Semaphore, SemaphoreGuard};
use core::future::{pending, poll_fn};
use core::pin::pin;
use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use core::task::{Context, Poll, ready};
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_core::{DeliveryError, Duration, LockMode, Stats};
use std::sync::{Mutex, MutexGuard};

/// The number of shards whose instances save at the same time. All saves share the application's pool of connections.
const TURNS: usize = 4;
/// The task of the instances yields after this many polls of instances, and a shard after this many starts. The node can
/// then send the first replies while the other instances work.
const BATCH: usize = 24;
/// Minimum time between two looks at the table for idle and overdue instances.
const TICK: Duration = Duration::from_millis(5);

/// The state that all sets of entities on a node have in common.
#[derive(Debug)]
struct AllEntities {
    turns: Semaphore,
    started: AtomicU64,
    /// Indexed by [`End`].
    ended: [AtomicU64; 6],
}

impl Default for AllEntities {
    fn default() -> Self {
        Self {
            turns: Semaphore::new(TURNS),
            started: AtomicU64::new(0),
            ended: [const { AtomicU64::new(0) }; 6],
        }
    }
}

impl Extension for AllEntities {
    fn add_to(&self, stats: &mut Stats) {
        let ended = self.ended.each_ref().map(|count| count.load(Ordering::Relaxed));
        stats.entities_idled = ended[End::Idle as usize];
        stats.entities_evicted = ended[End::Evicted as usize];
        stats.entities_moved = ended[End::Moved as usize];
        stats.entities_returned = ended[End::Returned as usize];
        stats.entities_failed = ended[End::Failed as usize];
        stats.entities_dropped = ended[End::Dropped as usize];
        stats.entities_started = self.started.load(Ordering::Relaxed);
        stats.entities_running = stats.entities_started.saturating_sub(ended.iter().sum());
    }
}

/// Counts an instance from its start. It counts the end when it is dropped.
struct Counted<'a> {
    counts: &'a AllEntities,
    end: End,
}

impl<'a> Counted<'a> {
    fn new(counts: &'a AllEntities) -> Self {
        counts.started.fetch_add(1, Ordering::Relaxed);
        let end = End::Dropped;
        Self { counts, end }
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.counts.ended[self.end as usize].fetch_add(1, Ordering::Relaxed);
    }
}

/// How the future of an instance has ended.
enum Exit<'a> {
    /// Its shard had to move before it had begun.
    Skipped,
    /// Its function has returned, or has failed with this text.
    Returned(Counted<'a>, Result<(), String>),
    /// Its time to save has ended.
    Overdue,
}

/// One call of [`Entities::run`](super::Entities::run).
pub(super) struct Owner<Q, R, W> {
    topic: Topic<Q, R>,
    all: Arc<AllEntities>,
    function: W,
    shards: usize,
    save_within: Duration,
    table: Mutex<Table>,
    /// One place for each instance. A new instance waits here until the instance that makes room has ended.
    places: Semaphore,
    /// The number of polls of instances since their task has last yielded.
    polls: AtomicUsize,
}

impl<Q, R, W> Owner<Q, R, W> {
    pub(super) fn new(topic: Topic<Q, R>, shards: usize, limits: Limits, function: W) -> Self {
        Self {
            all: topic.cluster().handle.shared.extension(),
            topic,
            function,
            shards,
            save_within: limits.save_within,
            table: Mutex::new(Table::new(shards, limits)),
            places: Semaphore::new(limits.max_instances),
            polls: AtomicUsize::new(0),
        }
    }

    fn shared(&self) -> &Shared {
        &self.topic.cluster().handle.shared
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }

    /// Records that the task of the instances runs again.
    pub(super) fn begin_slice(&self) {
        self.polls.store(0, Ordering::Relaxed);
    }

    /// Is the one timer of all instances. It never returns.
    pub(super) async fn keep_time<T>(&self) -> T {
        loop {
            let now = self.shared().now();
            let pause = self.table().handle_timeout(now).saturating_since(now);
            if self.topic.cluster().sleep(pause.max(TICK)).await.is_err() {
                return pending().await;
            }
        }
    }

    /// Waits until the instances of a shard have to end, and until few other shards save.
    async fn take_turn(&self, shard: usize, lease: &Lease) -> Option<SemaphoreGuard<'_>> {
        lease.finish_requested().await;
        if self.table().count(shard) == 0 {
            return None;
        }
        let shared = self.shared();
        // In each of these cases, an instance that still waited for its turn would soon be dropped without a save.
        let cluster = self.topic.cluster();
        let near_limit = async {
            shared.leaving().await;
            let left = shared.works.time_left(shared.now());
            cluster
                .sleep(left.saturating_sub(self.save_within).max(left / 2))
                .await
        };
        // At a stop of all replicas, the faster voters leave first. With a witness, the last replica keeps its locks.
        let has_witness = cluster.config().locks.mode() == LockMode::Witness;
        let no_quorum = shared.wait(|view| (!view.has_quorum && !has_witness).then_some(()));
        let too_late = unless(near_limit, unless(no_quorum, lease.at_risk()));
        unless(too_late, self.all.turns.acquire()).await
    }
}

impl<Q, R, W, F> Owner<Q, R, W>
where
    W: Fn(String, Inbox<Q, R>) -> F,
    F: Future<Output = Result<(), HandlerError>>,
{
    /// Is the work of one shard. Returns when the shard has to move, and all of its instances have ended.
    pub(super) async fn run_shard(&self, number: usize, lease: Lease) {
        let shared = self.shared();
        let mailboxes = self
            .topic
            .cluster()
            .mailboxes
            .open_named(&lease, self.topic.name());
        let shard = Shard {
            owner: self,
            number,
            lease,
        };
        // The futures are dropped before `shard`, which removes the instances from the table.
        let Tasks(instances) = &mut Tasks(FuturesUnordered::new());
        let mut poll = |cx: &mut Context<'_>| {
            for _ in 0..BATCH {
                if let Poll::Ready((key, mailbox)) = mailboxes.poll_unread(cx) {
                    instances.extend(shard.start(key, mailbox).map(Box::pin));
                    continue;
                }
                match ready!(instances.poll_next_unpin(cx)) {
                    Some((key, exit)) => shard.on_exit(&key, exit),
                    None => return Poll::Ready(()),
                }
            }
            cx.waker().wake_by_ref();
            // A flood of new keys must not starve the instances that run.
            if let Poll::Ready(Some((key, exit))) = instances.poll_next_unpin(cx) {
                shard.on_exit(&key, exit);
            }
            Poll::Pending
        };
        let serve = poll_fn(|cx| {
            let _ = poll(cx);
            Poll::<()>::Pending
        });
        let _turn = unless(serve, self.take_turn(number, &shard.lease)).await;
        mailboxes.close();
        self.table().stop_shard(shared.now(), number);
        poll_fn(poll).await;
    }
}

/// One shard under one lease.
struct Shard<'a, Q, R, W> {
    owner: &'a Owner<Q, R, W>,
    number: usize,
    lease: Lease,
}

impl<Q, R, W, F> Shard<'_, Q, R, W>
where
    W: Fn(String, Inbox<Q, R>) -> F,
    F: Future<Output = Result<(), HandlerError>>,
{
    /// Returns the future of a new instance for a mailbox that has requests. Otherwise refuses those requests.
    fn start(&self, key: Arc<str>, mailbox: Mailbox) -> Option<impl Future<Output = (Arc<str>, Exit<'_>)>> {
        let (mut table, now) = (self.owner.table(), self.owner.shared().now());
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
        table.add(now, (self.number, Arc::clone(&key)), mailbox.clone(), abort);
        Some(async move {
            let exit = Abortable::new(self.run_instance(&key, mailbox), registration).await;
            (key, exit.unwrap_or(Exit::Overdue))
        })
    }

    async fn run_instance(&self, key: &str, mailbox: Mailbox) -> Exit<'_> {
        let owner = self.owner;
        let _place = owner.places.acquire().await;
        if mailbox.is_stopped() {
            return Exit::Skipped;
        }
        let counted = Counted::new(&owner.all);
        let mut life = pin!(async {
            let inbox = Inbox::new(&owner.topic, Some(mailbox), self.lease.clone());
            let result = (owner.function)(key.into(), inbox).await;
            result.map_err(|error| error.to_string())
        });
        let result = poll_fn(|cx| {
            // The shard has checked its lease too, but the process may have been paused in the step of another instance.
            if owner.polls.fetch_add(1, Ordering::Relaxed) >= BATCH || self.lease.must_stop_work() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let step = catch_panic(|| life.as_mut().poll(cx));
            step.unwrap_or_else(|text| Poll::Ready(Err(format!("panic: {text}"))))
        });
        Exit::Returned(counted, result.await)
    }

    /// Removes an instance. If requests wait in its mailbox, the next instance starts.
    fn on_exit(&self, key: &str, exit: Exit<'_>) {
        let topic = &self.owner.topic;
        let Some(instance) = self.owner.table().remove(self.number, key) else {
            return;
        };
        match exit {
            Exit::Skipped => {}
            Exit::Overdue => {
                log::entity_overdue(topic.cluster().id(), topic.name(), key, self.owner.save_within)
            }
            Exit::Returned(mut counted, result) => {
                counted.end = instance.end().unwrap_or(End::Returned);
                if let Err(error) = &result {
                    counted.end = End::Failed;
                    log::entity_failed(topic.cluster().id(), topic.name(), key, error);
                }
                if let Some(error) = start_error(&instance, result) {
                    instance.mailbox().refuse_waiting(&error);
                }
            }
        }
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
        let topic = &self.owner.topic;
        let count = self.owner.table().count(self.number);
        self.owner.table().clear(self.number);
        if count > 0 {
            log::entities_dropped(topic.cluster().id(), topic.name(), &self.lease, count);
        }
    }
}
