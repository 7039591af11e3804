//! Entities: state that lives in one replica's memory, and requests that are routed to it.
//!
//! Keys are hashed to numbered shards. Each shard's work runs one instance for every key that gets requests,
//! so an entity needs no lock of its own.

mod alarms;
mod counts;
mod list;
mod log;
mod owner;
mod shard;
mod table;
mod task;

use crate::error::{MessageError, RequestError, WorkError};
use crate::failures::loops::LoopKind;
use crate::shards::Shards;
use crate::topics::{FINISH_WITHIN, HandlerError, Inbox, Subscription, Topic};
pub use alarms::{Alarm, AlarmQuery};
pub use list::{EntityList, EntityRow};
use owner::Owner;
use quorate_core::{Config, Duration};
use std::fmt;
use std::pin::Pin;
use table::Limits;

/// Default for [`Entities::shards`]. It must never change between versions, because that would need a full
/// shutdown.
const SHARDS: usize = 128;
/// The shortest default for [`Entities::ttl`]. It lets a dead replica's keys move within the 5 s that their
/// callers wait.
const MIN_DEFAULT_TTL: Duration = Duration::from_secs(3);
/// Maximum length of a key, in bytes.
const MAX_KEY: usize = 255;
/// Maximum length of the topic's name, in bytes. It leaves room for the rest of the shards' lock keys.
const MAX_NAME: usize = 191;

/// Returns the default for [`Entities::ttl`], which outlasts the election after a coordinator's crash.
///
/// That election starts within two election timeouts, and a lease is renewed when two thirds of it are left.
/// Four timeouts leave two thirds of a timeout for the votes and the renewal.
fn default_ttl(config: &Config) -> Duration {
    let ttl = MIN_DEFAULT_TTL.max(config.tuning.election_timeout * 4);
    ttl.min(config.max_ttl)
}

impl<Q, R> Topic<Q, R> {
    /// Returns the entities that receive this topic's requests.
    ///
    /// The topic's name may have at most 191 bytes. Each request uses the topic's [timeout](Topic::timeout).
    pub fn entities(self) -> Entities<Q, R> {
        Entities {
            shards: shards_of(&self, SHARDS),
            ttl: default_ttl(self.cluster().config()),
            topic: self,
            alarm_concurrency: 32,
            limits: Limits {
                idle_after: Duration::from_secs(120),
                finish_within: FINISH_WITHIN,
                stuck_after: Duration::from_secs(60),
                max_instances: 100_000,
            },
        }
    }
}

/// Gives each key, such as a room, a document or an account, a single owner in the cluster.
///
/// An *entity* is the state of one key. Its *instance* is one call of an async function on one replica. That
/// function loads the state, takes requests from its [`Inbox`], and saves the state. A request from any
/// replica is routed to the instance, and starts it if necessary.
///
/// Create this value once and clone it, because clones share a cache of which replica owns which keys. It is
/// a [handle](crate::Cluster) that keeps the node running.
///
/// ```no_run
/// # use quorate_driver as quorate;
/// # #[cfg(feature = "serde")]
/// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
/// # async fn load(name: &str, token: u64) -> std::io::Result<i64> { Ok(0) }
/// # async fn save(name: &str, token: u64, value: i64) -> std::io::Result<()> { Ok(()) }
/// let counters = cluster.topic::<i64, i64>("counters").entities();
///
/// // On each replica that may own counters:
/// let owner = counters.clone().run(|name, mut inbox| async move {
///     let token = inbox.lease().token();
///     let mut value = load(&name, token).await?;
///     while let Some((amount, reply)) = inbox.next().await {
///         value += amount;
///         save(&name, token, value).await?;
///         reply.send(value);
///     }
///     Ok(())
/// });
/// # fn spawn(_: impl Future + Send + 'static) {}
/// spawn(owner);
///
/// // On any replica:
/// let value = counters.request("visits", &1).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Promises
/// - **A key has at most one instance** in the cluster, under the same conditions that make locks exclusive.
///   The next instance starts only after the previous one's function has returned, has been dropped, or will
///   never be polled again. It also waits for any [lease](Inbox::lease) that a thread or task still has.
/// - **The inbox ends** when the instance has been [idle](Self::idle_after), when it has to
///   [make room](Self::max_instances), when its shard moves, and at
///   [`shutdown`](crate::Cluster::shutdown). The instance then has
///   [time to save](Self::finish_within), during which its lease is still renewed.
/// - **A planned move loses no requests.** Those that the old instance has not taken go to the next one. A
///   request never runs twice.
/// - **An unplanned end is logged and counted.** The function is dropped if its lock is lost, if it is
///   [stuck](Self::stuck_after), or if it runs out of time to save.
/// - **An error or a panic ends only that instance**, even a panic in a destructor. The requests that it has
///   taken but not answered fail with [`MessageError::Dropped`], and the others go to a new instance. If it
///   never took a request, the waiting requests fail with [`MessageError::StartFailed`]. Returning an error
///   skips any save after the loop, so send a refusal such as "no funds" as a reply instead.
///
/// **State that is never saved does not survive a move**, and adding a replica is enough to move keys.
///
/// # Crashes and outages
/// When a replica crashes, its keys move after about 4 s, and their callers wait in the meantime. A replica
/// that is paused or partitioned for more than two thirds of the [ttl](Self::ttl) may lose its keys in the
/// same way, along with their unsaved state.
///
/// If no replica can get a lock, as in a witness or network outage, the shards are only *suspended*. Their
/// instances are not polled, their [`Lease`](crate::Lease)s end, and their requests go back to the callers.
/// When the cluster recovers, the instances resume with their state intact, and their timers fire late.
///
/// A suspension does not count towards `idle_after` or `finish_within`. If another replica has had the shard
/// in the meantime, or has taken the witness over, the instances are dropped without another poll.
///
/// # Fencing
/// The [token](crate::Lease::token) increases from one owner to the next. However, successive instances of a
/// key on the same owner share a token, so the token alone does not stop a save that a dropped instance left
/// in flight. To cover that case, increment a version in the row when you load it and store the token, and
/// make each save conditional on that version. `examples/rooms` in the repository shows how.
///
/// # Limits
/// An instance may call other entities, including those of its own topic. Calls that form a cycle wait for
/// each other until one of them fails. When all replicas stop, the other topic may end first, so a failed
/// call must not keep an instance from saving. Concurrent requests are not ordered.
#[must_use = "entities do nothing until `run` or `request` is awaited"]
pub struct Entities<Q, R> {
    topic: Topic<Q, R>,
    shards: Shards,
    ttl: Duration,
    alarm_concurrency: usize,
    limits: Limits,
}

impl<Q, R> Entities<Q, R> {
    /// Sets the number of shards to which the keys are hashed, from 1 to 10,000. The default is 128.
    ///
    /// The replicas divide the shards among themselves as described for [`Shards`], using the locks
    /// `entities:TOPIC/0` and so on.
    ///
    /// All replicas and callers must use the same number. To change it, stop all of their processes.
    pub fn shards(mut self, count: usize) -> Self {
        self.shards = shards_of(&self.topic, count);
        self
    }

    /// Sets the length of the leases, from 1 s to `max_ttl`.
    ///
    /// The default is 3 s, or four times `election_timeout` if that is longer, which makes it 6 s with
    /// [`Config::wan_timings`]. It never exceeds `max_ttl`.
    ///
    /// If a replica dies, its keys pause for this long, plus up to a second. A replica that is paused or
    /// partitioned for two thirds of this time can lose its keys, so raise it if your instances save rarely.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long an instance may be idle before its inbox ends. The default is 2 minutes.
    ///
    /// An instance is idle while it is waiting for a request, and has neither an unsent
    /// [`Reply`](crate::Reply) nor a [subscriber](crate::Subscribers). An instance that has had nothing but an
    /// [alarm](Self::alarms) does not wait for this time.
    pub const fn idle_after(mut self, time: Duration) -> Self {
        self.limits.idle_after = time;
        self
    }

    /// Sets how long an instance may keep running after its inbox has ended, before its function is dropped.
    /// The default is 10 s. A shutdown also limits all saves together: to 10 s with
    /// [`shutdown`](crate::Cluster::shutdown), or to the limit of
    /// [`shutdown_within`](crate::Cluster::shutdown_within).
    ///
    /// Because all saves share the application's database connections, a replica ends the instances of only
    /// four shards at a time, and idle instances 64 at a time. The other shards keep serving until their
    /// turn. They stop waiting for it if their leases are at risk, or during a shutdown once no more than
    /// this time remains. With `shutdown_within`, they keep taking turns for at least half of its limit.
    ///
    /// If an instance has been inside one step for more than 0.5 s, its shard first waits up to this long for
    /// that step to end, and keeps serving its other keys in the meantime.
    pub const fn finish_within(mut self, limit: Duration) -> Self {
        self.limits.finish_within = limit;
        self
    }

    /// Sets how long an instance may be stuck before it is dropped, along with its unsaved state. The default
    /// is 60 s. The next request then starts a new instance.
    ///
    /// An instance becomes *stuck* when a request gives up waiting for it, and stays stuck until it next asks
    /// its inbox for a request. This is logged once, and counted. Long-running work is therefore never stuck
    /// unless a request has to wait for it.
    ///
    /// An [alarm](Self::alarms) is the exception, because no other request may ever come. An instance that neither
    /// answers its alarm nor asks its inbox for this long is dropped, so **longer alarms need a higher limit**.
    ///
    /// An instance that is [suspended](Self#crashes-and-outages) in the middle of a step is also dropped
    /// after this time, because it may be holding a connection or a mutex.
    pub const fn stuck_after(mut self, limit: Duration) -> Self {
        self.limits.stuck_after = limit;
        self
    }

    /// Sets the maximum number of instances on this replica. The default is 100,000, and 0 is treated as 1.
    ///
    /// At the limit, a new key evicts the instance that has been idle longest, and starts once that instance
    /// has saved. If none of the 512 least recently used instances is idle, the request fails with
    /// [`MessageError::Full`].
    pub fn max_instances(mut self, count: usize) -> Self {
        self.limits.max_instances = count.max(1);
        self
    }

    /// Sets how many [alarms](Self::alarms) this replica may have in flight. The default is 32, and 0 is
    /// treated as 1.
    ///
    /// Raise it if alarms wait for slow services. Lower it if they crowd ordinary requests out of your
    /// connection pool.
    ///
    /// Three quarters of this number go to the oldest alarms. The rest is reserved for alarms that have become
    /// due within the [ttl](Self::ttl) plus 7 s, newest first. Those that are due in the same second get at most
    /// half of what is left of the reserve. So one burst cannot fill it, but a steady stream of slow alarms can.
    ///
    /// A key has at most one alarm in flight. An alarm stops counting after the topic's
    /// [timeout](Topic::timeout), so that instances that hang cannot block all alarms.
    pub fn alarm_concurrency(mut self, count: usize) -> Self {
        self.alarm_concurrency = count.max(1);
        self
    }

    /// Makes this replica an owner of keys, and calls `function` with the key and inbox of each new instance.
    ///
    /// Returns `Ok` once the node shuts down and all instances have ended, as all [loops](WorkError#loops)
    /// do.
    ///
    /// All instances run in the task that polls this future, so they may borrow, but they share one core. Use
    /// [`run_parallel`](Self::run_parallel) to spread them over all cores.
    ///
    /// A step that blocks for 1 s is logged. After 10 s, this replica stops renewing the topic's shards until
    /// the step ends. If their leases run out, only fencing protects against that step's writes. Run such a
    /// step on another thread, and move [`Inbox::lease`] [into that thread](crate::Lease#threads-and-tasks).
    ///
    /// # Errors
    /// [`WorkError::Invalid`] if the length of the topic's name is out of range, and the errors of
    /// [`Shards::run`].
    ///
    /// # Cancel safety
    /// Dropping the future drops all instances without a save, and then passes their keys to the other
    /// replicas.
    pub async fn run<F>(self, function: impl Fn(String, Inbox<Q, R>) -> F) -> Result<(), WorkError>
    where
        F: Future<Output = Result<(), HandlerError>>,
    {
        let topic = self.topic.clone();
        let running = async {
            let (owner, shards) = self.into_owner(function)?;
            owner.run(shards).await
        };
        watch_loop(&topic, LoopKind::Entities, running).await
    }

    /// Like [`run`](Self::run), but passes each shard to `spawn`, so that instances use all of the runtime's
    /// threads.
    ///
    /// A step that blocks then delays only the keys of its shard, as long as the runtime has other threads.
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # mod tokio { pub fn spawn(_: impl Future + Send + 'static) {} }
    /// # fn resize(image: quorate::Bytes) -> quorate::Bytes { image }
    /// let albums = cluster.byte_topic("albums").entities();
    /// albums.run_parallel(tokio::spawn, |_album, mut inbox| async move {
    ///     while let Some((image, reply)) = inbox.next().await {
    ///         reply.send(resize(image));
    ///     }
    ///     Ok(())
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The value that `spawn` returns is kept until its shard has ended, so `smol::spawn` works too.
    ///
    /// # Errors
    /// The same as for `run`.
    ///
    /// # Cancel safety
    /// As for `run`. Each task drops its instances when it is next polled, and only then releases its shard.
    pub async fn run_parallel<T, F>(
        self,
        spawn: impl Fn(Pin<Box<dyn Future<Output = ()> + Send>>) -> T,
        function: impl Fn(String, Inbox<Q, R>) -> F + Send + Sync + 'static,
    ) -> Result<(), WorkError>
    where
        Q: 'static,
        R: 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let topic = self.topic.clone();
        let running = async {
            let (owner, shards) = self.into_owner(function)?;
            owner.run_parallel(shards, spawn).await
        };
        watch_loop(&topic, LoopKind::Entities, running).await
    }

    fn into_owner<W>(self, function: W) -> Result<(Owner<Q, R, W>, Shards), WorkError> {
        self.check_name().map_err(WorkError::Invalid)?;

        // Disable the shard's time limit. Each instance has its own, which starts with its shard's turn.
        let shards = self.shards.finish_within(Duration::MAX).ttl(self.ttl);
        let owner = Owner::new(self.topic, shards.checked_count()?, self.limits, function);
        Ok((owner, shards))
    }

    /// Sends a request to a key's instance, and returns its reply.
    ///
    /// The key has 1 to 255 bytes. This node does not have to [run](Self::run) entities itself. While the key
    /// is moving or has no owner, the request waits, up to the topic's timeout. It runs at most once.
    ///
    /// # Errors
    /// [`RequestError::may_have_run`] tells you whether it is safe to retry. With these causes, the request
    /// has not run:
    /// - [`MessageError::Invalid`] if the key or the size is out of range.
    /// - [`MessageError::BadRequest`] if the value cannot be encoded or decoded.
    /// - [`MessageError::Lookup`], for example if the replicas use a different number of shards.
    /// - [`MessageError::NoHolder`] if no replica owned the key within the timeout.
    /// - [`MessageError::Unreachable`] if the owner has stopped answering, so the request was never sent.
    /// - [`MessageError::StartFailed`] and [`MessageError::Full`].
    ///
    /// With these causes, it may have run:
    /// - [`MessageError::Dropped`] if the instance took it, and then failed, panicked or dropped the reply.
    /// - [`MessageError::Timeout`] if the instance took it, and did not reply in time.
    /// - [`MessageError::Disconnected`] or `Timeout` if the owner crashed or was partitioned after it was
    ///   sent.
    /// - [`MessageError::BadReply`] if the reply is too large, or cannot be encoded or decoded.
    ///
    /// # Cancel safety
    /// The same as for [`Topic::request`].
    ///
    /// # Limits
    /// Requests for a busy key wait in its [`Inbox`], and do not delay other keys. They fail with
    /// [`MessageError::Full`] when they have [waited too long](Topic#overload), or immediately if the inbox
    /// holds 8 MiB.
    pub fn request<'a>(
        &'a self,
        key: &str,
        request: &Q,
    ) -> impl Future<Output = Result<R, RequestError>> + use<'a, Q, R> {
        let request = self.check_key(key).map(|()| request);
        self.shards.request_by_key(key, &self.topic, request)
    }

    /// Sends a request to a key's instance, and returns the stream of values that the instance sends through
    /// [`Subscribers`](crate::Subscribers).
    ///
    /// The call returns when the first value arrives, and behaves like [`request`](Self::request) until then.
    /// The topic's timeout applies only to that first value.
    ///
    /// Values arrive in order, with no duplicates or gaps, until the stream ends with an error. Nothing is
    /// stored or replayed, so when you subscribe again, ask for a new snapshot or name the last event you
    /// saw:
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(counters: quorate::Entities<i64, i64>) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn sleep(_: std::time::Duration) {}
    /// let print_values = async || {
    ///     let mut values = counters.subscribe("visits", &0).await?;
    ///     while let Some(value) = values.next().await {
    ///         println!("{}", value?);
    ///     }
    ///     Ok::<_, quorate::RequestError>(())
    /// };
    ///
    /// while let Err(error) = print_values().await {
    ///     match error.retry_after() {
    ///         Some(delay) => sleep(delay).await,
    ///         None => return Err(error.into()),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If the instance sends a plain reply, the stream yields that one value, and ends without an error.
    ///
    /// # Errors
    /// The call fails as `request` does. The stream ends with one of the following causes, at most 5 s after
    /// its owner has lost the lease or fallen silent. After the first four, you can
    /// [subscribe again](RequestError::retry_after):
    /// - [`MessageError::Moved`]: the key is moving to another replica, as in a rolling update.
    /// - [`MessageError::Dropped`]: the instance has ended, has dropped its subscribers, or has lost its
    ///   lease.
    /// - [`MessageError::Disconnected`]: the owner has died, or has not answered for about 3 s.
    /// - [`MessageError::TooSlow`]: the values have piled up here or at the owner.
    /// - [`MessageError::BadReply`]: a value is too large, or cannot be encoded or decoded.
    /// - [`MessageError::Closed`]: this node has left the cluster.
    ///
    /// # Cancel safety
    /// The same as for [`Topic::request`]. Dropping the stream cancels the subscription.
    ///
    /// # Limits
    /// A subscription loses its unread values and ends with [`MessageError::TooSlow`] when it is about eight
    /// times `window_bytes` (8 MiB) behind, or has that much in unread private values. Subscriptions to one
    /// set share one copy of its values. If all of this node's unread values reach 64 times `window_bytes`,
    /// the slowest subscriptions of the set with the most unread bytes end. An owner that already sends 65,536
    /// streams to this node refuses further subscriptions with [`MessageError::Full`].
    pub fn subscribe<'a>(
        &'a self,
        key: &str,
        request: &Q,
    ) -> impl Future<Output = Result<Subscription<R>, RequestError>> + use<'a, Q, R> {
        let request = self.check_key(key).map(|()| request);
        self.shards.subscribe_by_key(key, &self.topic, request)
    }

    fn check_key(&self, key: &str) -> Result<(), MessageError> {
        self.check_name().map_err(MessageError::Invalid)?;
        check_length("entity key", key.len(), MAX_KEY).map_err(MessageError::Invalid)
    }

    fn check_name(&self) -> Result<(), String> {
        check_length("entity topic name", self.topic.name().len(), MAX_NAME)
    }
}

fn shards_of<Q, R>(topic: &Topic<Q, R>, count: usize) -> Shards {
    let name = format!("entities:{}", String::from_utf8_lossy(topic.name()));
    topic.cluster().shards(name, count).for_entities()
}

/// Reports the error with which one of a topic's loops ends.
fn watch_loop<Q, R, F>(
    topic: &Topic<Q, R>,
    kind: LoopKind,
    future: F,
) -> impl Future<Output = Result<(), WorkError>> + use<Q, R, F>
where
    F: Future<Output = Result<(), WorkError>>,
{
    let name = String::from_utf8_lossy(topic.name());
    topic.cluster().watch_loop(kind, &name, future)
}

fn check_length(subject: &str, len: usize, max: usize) -> Result<(), String> {
    if !(1..=max).contains(&len) {
        return Err(format!("{subject} must be 1 to {max} bytes long, got {len}"));
    }
    Ok(())
}

impl<Q, R> Clone for Entities<Q, R> {
    fn clone(&self) -> Self {
        Self {
            topic: self.topic.clone(),
            shards: self.shards.clone(),
            ..*self
        }
    }
}

impl<Q, R> fmt::Debug for Entities<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entities")
            .field("topic", &self.topic)
            .finish_non_exhaustive()
    }
}
