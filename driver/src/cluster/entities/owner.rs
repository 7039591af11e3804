//! Runs the instances of the shards that this replica owns.

use super::table::{End, Instance, Limits, Table};
use crate::cluster::concurrent::{Tasks, catch_panic};
use crate::cluster::inbox::{Inbox, InboxQueue, Request};
use crate::cluster::shards::shard_of;
use crate::cluster::{HandlerError, Lease, Shared, Topic, lock, unless};
use crate::error::MessageError;
use crate::log;
use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::sync::Arc;
use alloc::vec::Vec;
use async_lock::{Semaphore, SemaphoreGuard};
use core::future::{pending, poll_fn};
use core::pin::pin;
use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use core::task::{Context, Poll};
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_core::{Duration, LockMode, Stats};
use std::sync::{Mutex, MutexGuard};

/// The number of shards whose instances save at the same time. All saves share the application's pool of connections.
const TURNS: usize = 4;
/// A shard yields after this many requests, or polls of instances. So it delays neither other shards nor other tasks.
const BATCH: usize = 64;
/// Minimum time between two looks at the table for idle and overdue instances.
const TICK: Duration = Duration::from_millis(5);

/// The state that all sets of entities on a node have in common.
#[derive(Debug)]
pub(crate) struct AllEntities {
    turns: Semaphore,
    started: AtomicU64,
    /// Indexed by [`End`].
    ended: [AtomicU64; 6],
}

impl AllEntities {
    pub(crate) const fn new() -> Self {
        Self {
            turns: Semaphore::new(TURNS),
            started: AtomicU64::new(0),
            ended: [const { AtomicU64::new(0) }; 6],
        }
    }

    pub(crate) fn add_to(&self, stats: &mut Stats) {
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
    function: W,
    shards: usize,
    save_within: Duration,
    table: Mutex<Table>,
    /// One place for each instance. A new instance waits here until the instance that makes room has ended.
    places: Semaphore,
}

impl<Q, R, W> Owner<Q, R, W> {
    pub(super) fn new(topic: Topic<Q, R>, shards: usize, limits: Limits, function: W) -> Self {
        Self {
            topic,
            function,
            shards,
            save_within: limits.save_within,
            table: Mutex::new(Table::new(shards, limits)),
            places: Semaphore::new(limits.max_instances),
        }
    }

    fn shared(&self) -> &Shared {
        &self.topic.cluster().handle.shared
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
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
        unless(too_late, shared.entities.turns.acquire()).await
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
        let arrivals = shared.inboxes.add();
        shared.endpoints.add_inbox(&lease, self.topic.name(), &arrivals);
        let shard = Shard {
            owner: self,
            number,
            lease,
            polls: AtomicUsize::new(0),
        };
        // The futures are dropped before `shard`, which removes the instances from the table.
        let Tasks(instances) = &mut Tasks(FuturesUnordered::new());
        let mut poll = |cx: &mut Context<'_>| {
            shard.polls.store(0, Ordering::Relaxed);
            let mut requests = take_batch(&arrivals, cx, shared);
            loop {
                let started = requests.drain(..).filter_map(|request| shard.route(request));
                instances.extend(started.map(Box::pin));
                match instances.poll_next_unpin(cx) {
                    Poll::Ready(Some((key, exit))) => requests = shard.on_exit(&key, exit),
                    Poll::Ready(None) => return Poll::Ready(()),
                    Poll::Pending => return Poll::Pending,
                }
            }
        };
        let serve = poll_fn(|cx| {
            let _ = poll(cx);
            Poll::<()>::Pending
        });
        let _turn = unless(serve, self.take_turn(number, &shard.lease)).await;
        arrivals.close();
        self.table().stop_shard(shared.now(), number);
        poll_fn(poll).await;
    }
}

/// Takes the requests that have arrived for a shard. The task is woken again if there may be more.
fn take_batch(arrivals: &InboxQueue, cx: &Context<'_>, shared: &Shared) -> Vec<Request> {
    let mut requests = Vec::new();
    let now = shared.now();
    while let Poll::Ready(Some(request)) = arrivals.poll_pop(cx, now) {
        requests.push(request);
        if requests.len() == BATCH {
            cx.waker().wake_by_ref();
            break;
        }
    }
    requests
}

/// One shard under one lease.
struct Shard<'a, Q, R, W> {
    owner: &'a Owner<Q, R, W>,
    number: usize,
    lease: Lease,
    /// The number of polls of instances since the shard has last yielded.
    polls: AtomicUsize,
}

impl<Q, R, W, F> Shard<'_, Q, R, W>
where
    W: Fn(String, Inbox<Q, R>) -> F,
    F: Future<Output = Result<(), HandlerError>>,
{
    /// Passes a request to the instance of its key. Returns the future of that instance if it is new.
    fn route(&self, request: Request) -> Option<impl Future<Output = (Arc<str>, Exit<'_>)>> {
        let owner = self.owner;
        let Ok(key) = str::from_utf8(request.entity()) else {
            request.refuse(MessageError::BadRequest("its key is not UTF-8".into()));
            return None;
        };
        // The caller has another number of shards, and its next lookup reports that.
        if shard_of(key.as_bytes(), owner.shards) != self.number {
            return None;
        }
        let mut table = owner.table();
        if let Some(instance) = table.get(self.number, key) {
            instance.queue().push(request);
            return None;
        }
        let now = owner.shared().now();
        if !table.make_room(now) {
            request.refuse(MessageError::Full);
            return None;
        }
        let key = Arc::<str>::from(key);
        let queue = owner.shared().inboxes.add();
        queue.push(request);
        let (abort, registration) = AbortHandle::new_pair();
        table.add(now, (self.number, Arc::clone(&key)), Arc::clone(&queue), abort);
        Some(async move {
            let exit = Abortable::new(self.run_instance(&key, queue), registration).await;
            (key, exit.unwrap_or(Exit::Overdue))
        })
    }

    async fn run_instance(&self, key: &str, queue: Arc<InboxQueue>) -> Exit<'_> {
        let owner = self.owner;
        let _place = owner.places.acquire().await;
        if queue.is_stopped() {
            return Exit::Skipped;
        }
        let counted = Counted::new(&owner.shared().entities);
        let mut life = pin!(async {
            let inbox = Inbox::new(&owner.topic, queue, self.lease.clone());
            let result = (owner.function)(key.into(), inbox).await;
            result.map_err(|error| error.to_string())
        });
        let result = poll_fn(|cx| {
            // The shard has checked its lease too, but the process may have been paused in the step of another instance.
            if self.polls.fetch_add(1, Ordering::Relaxed) >= BATCH || self.lease.must_stop_work() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let step = catch_panic(|| life.as_mut().poll(cx));
            step.unwrap_or_else(|text| Poll::Ready(Err(format!("panic: {text}"))))
        });
        Exit::Returned(counted, result.await)
    }

    /// Removes an instance. Returns the requests for the next instance of its key.
    fn on_exit(&self, key: &str, exit: Exit<'_>) -> Vec<Request> {
        let topic = &self.owner.topic;
        let Some(instance) = self.owner.table().remove(self.number, key) else {
            return Vec::new();
        };
        let waiting = instance.queue().close();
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
                    waiting
                        .into_iter()
                        .for_each(|request| request.refuse(error.clone()));
                    return Vec::new();
                }
            }
        }
        waiting.into()
    }
}

/// Returns the error for the waiting requests of an instance that has ended by itself without a request. The next
/// instance would probably end in the same way, and so on without a pause.
fn start_error(instance: &Instance, result: Result<(), String>) -> Option<MessageError> {
    if instance.end().is_some() || instance.queue().has_taken() {
        return None;
    }
    let text = result.err().unwrap_or_else(|| "its function has returned".into());
    Some(MessageError::StartFailed(text))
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
