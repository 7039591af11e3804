//! Entities: state that lives in the memory of one replica, with requests that find it.
//!
//! Keys are hashed to numbered shards. The work of each shard runs one instance for each key that gets requests, so an
//! entity needs no lock of its own.

mod alarms;
mod counts;
mod list;
mod log;
mod owner;
mod shard;
mod table;
mod task;
mod timetable;

use crate::error::{MessageError, RequestError, WorkError};
use crate::shards::Shards;
use crate::topics::{HandlerError, Inbox, SAVE_WITHIN, Subscription, Topic};
pub use list::{EntityList, EntityRow};
use owner::Owner;
use quorate_core::Duration;
use std::fmt;
use std::pin::Pin;
use table::Limits;

/// Default for [`Entities::shards`]. It is the same in all versions, because a change needs a full shutdown.
const SHARDS: usize = 128;
/// Default for [`Entities::ttl`]. The keys of a dead replica then move within the 5 s that their callers wait.
const TTL: Duration = Duration::from_secs(3);
/// Maximum length of a key, in bytes.
const MAX_KEY: usize = 255;
/// Maximum length of the name of the topic, in bytes. It leaves room for the rest of the keys of the locks.
const MAX_NAME: usize = 191;

impl<Q, R> Topic<Q, R> {
    /// Returns the entities that get the requests of this topic, whose name has at most 191 bytes. Each request has the
    /// [timeout](Topic::timeout) of this topic.
    pub fn entities(self) -> Entities<Q, R> {
        Entities {
            shards: shards_of(&self, SHARDS),
            ttl: TTL.min(self.cluster().config().max_ttl),
            topic: self,
            limits: Limits {
                idle_after: Duration::from_secs(120),
                save_within: SAVE_WITHIN,
                stuck_after: Duration::from_secs(60),
                max_instances: 100_000,
            },
        }
    }
}

/// One owner for each key, such as a room, a document or an account.
///
/// An *entity* is the state of one key. Its *instance* is one call of an async function on one replica. That function
/// loads the state, takes requests from its [`Inbox`], and saves. A request from any replica finds the instance, or
/// starts one.
///
/// Keep this value and clone it, because the clones remember which replica owns which keys. It is a
/// [handle](crate::Cluster) that keeps the node running.
///
/// ```no_run
/// # #[cfg(feature = "serde")]
/// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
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
/// - **A key has at most one instance** in the cluster, under the conditions for locks. The next instance starts only
///   after the function of the last one has returned, was dropped, or will never be polled again.
/// - **The inbox ends** when the instance has been [idle](Self::idle_after), when it has to
///   [make room](Self::max_instances), when its shard moves, and at [`shutdown_within`](crate::Cluster::shutdown_within).
///   The instance then has [time to save](Self::save_within), under a lease that is still renewed.
/// - **A planned move loses nothing.** A request that no instance has taken goes to the next instance. A request never
///   runs twice.
/// - **An unplanned end is logged and counted.** The function is dropped if its lock is lost, if it is
///   [stuck](Self::stuck_after), if its time to save ends, and at [`shutdown`](crate::Cluster::shutdown).
/// - **An error or a panic ends one instance.** The requests that it has taken and not answered fail with
///   [`MessageError::Dropped`], and the others go to a new instance. If it has taken no request, those that wait fail with
///   [`MessageError::StartFailed`]. An error skips a save after the loop, so send a refusal such as "no funds" as a reply.
///
/// # Crashes and outages
/// The keys of a replica that has crashed move after about 4 s, and their callers wait. The same holds for a replica that is
/// paused or cut off for more than two thirds of the [ttl](Self::ttl): it may lose its keys, and their unsaved state.
///
/// If no replica can get a lock, as in an outage of the witness or of the network, the shards are only *suspended*. Their
/// instances are not polled, each [`Lease`](crate::Lease) of them ends, and their requests go back to their callers. When the
/// cluster works again, the instances go on with their state. Their timers then fire late.
///
/// # Fencing
/// The [token](crate::Lease::token) rises from owner to owner. But two instances of a key on one owner have the same
/// token, so the token does not stop a save that a dropped instance has left on its way. Let the load raise a version in
/// the row together with the token, and let each save name that version. `examples/rooms` in the repository does so.
///
/// # Limits
/// An instance may call other entities, also of its own topic. Calls in a cycle wait for each other until one of them
/// fails. When all replicas stop, the other topic may end first, so a failed call must not keep an instance from
/// its save. Requests that are open at the same time have no order.
#[must_use = "entities do nothing until `run` or `request` is awaited"]
pub struct Entities<Q, R> {
    topic: Topic<Q, R>,
    shards: Shards,
    ttl: Duration,
    limits: Limits,
}

impl<Q, R> Entities<Q, R> {
    /// Sets the number of shards to which the keys are hashed, from 1 to 10,000. Default 128. The replicas divide these
    /// shards as [`Shards`] describes, with the locks `entities:TOPIC/0` and so on.
    ///
    /// All replicas and all callers need the same number. To change it, stop all replicas.
    pub fn shards(mut self, count: usize) -> Self {
        self.shards = shards_of(&self.topic, count);
        self
    }

    /// Sets the length of the leases, from 1 s to `max_ttl`. Default 3 s, or `max_ttl` if that is shorter. If a replica dies,
    /// its keys pause for up to a second longer than this.
    ///
    /// A replica that is paused or cut off for two thirds of this time can lose its keys. Raise it if instances save rarely.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets the time after which the inbox of an idle instance ends. Default 2 minutes. An instance is idle while it
    /// waits for a request, and has neither an open [`Reply`](crate::Reply) nor a [subscriber](crate::Subscribers).
    pub const fn idle_after(mut self, time: Duration) -> Self {
        self.limits.idle_after = time;
        self
    }

    /// Sets how long an instance may go on after its inbox has ended. Then its function is dropped. Default 10 s. The
    /// limit of [`shutdown_within`](crate::Cluster::shutdown_within) applies too.
    ///
    /// A replica ends the instances of four shards at a time, because all saves share the application's connections to
    /// its database. The other shards serve until their turn. They do not wait longer if their leases are at risk, or if
    /// at most this time and at most half of the limit of a shutdown remain. Idle instances end 64 at a time.
    ///
    /// If an instance has been inside one step for more than 0.5 s, its shard first waits this long for that step, and serves
    /// its other keys meanwhile.
    pub const fn save_within(mut self, limit: Duration) -> Self {
        self.limits.save_within = limit;
        self
    }

    /// Sets the time after which a stuck instance is dropped, with its unsaved state. Default 60 s. The next request then
    /// starts a new instance.
    ///
    /// An instance is *stuck* when a request has waited for it in vain, until it asks its inbox for a request again. That is
    /// logged once, and counted. Work that no request waits for is never stuck. An instance that sleeps inside a step during
    /// a [suspension](Self#crashes-and-outages) is dropped after this time too, because it may hold a connection or a mutex.
    pub const fn stuck_after(mut self, limit: Duration) -> Self {
        self.limits.stuck_after = limit;
        self
    }

    /// Sets the maximum number of instances on this replica. Default 100,000; 0 counts as 1.
    ///
    /// At the limit, a new key ends the instance that has been idle longest, and starts when that instance has saved. If
    /// none of the 512 instances that were used longest ago is idle, the request fails with [`MessageError::Full`].
    pub fn max_instances(mut self, count: usize) -> Self {
        self.limits.max_instances = count.max(1);
        self
    }

    /// Takes part in the division of the keys, and calls `function` with the key and the inbox of each new instance.
    /// Returns `Ok` when the node shuts down and all instances have ended, as all [loops](WorkError#loops) do.
    ///
    /// All instances run in the task of this future. So they may borrow, and share one core:
    /// [`run_parallel`](Self::run_parallel) uses all cores. A step that blocks for 1 s is logged. After 10 s, this replica stops
    /// renewing the topic's shards until the step ends. If their leases run out, only fencing stops that step.
    ///
    /// # Errors
    /// [`WorkError::Invalid`] if the name of the topic is out of range, and the errors of [`Shards::run`].
    ///
    /// # Cancel safety
    /// Dropping the future drops all instances without a save, and then passes their keys to the other replicas.
    pub async fn run<F>(self, function: impl Fn(String, Inbox<Q, R>) -> F) -> Result<(), WorkError>
    where
        F: Future<Output = Result<(), HandlerError>>,
    {
        let (owner, shards) = self.into_owner(function)?;
        owner.run(shards).await
    }

    /// Works like [`run`](Self::run), but passes each shard to `spawn`, so that the instances use all threads of the runtime.
    /// A step that blocks then delays only the keys of its shard, as long as the runtime has other threads.
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # mod tokio { pub fn spawn(_: impl Future + Send + 'static) {} }
    /// # fn resize(image: quorate_driver::Bytes) -> quorate_driver::Bytes { image }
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
    /// Those of `run`.
    ///
    /// # Cancel safety
    /// As for `run`. Each task drops its instances when it runs next, and only then releases its shard.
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
        let (owner, shards) = self.into_owner(function)?;
        owner.run_parallel(shards, spawn).await
    }

    fn into_owner<W>(self, function: W) -> Result<(Owner<Q, R, W>, Shards), WorkError> {
        self.check_name().map_err(WorkError::Invalid)?;
        // Each instance has its own limit, which begins with the turn of its shard.
        let shards = self.shards.finish_within(Duration::MAX).ttl(self.ttl);
        Ok((
            Owner::new(self.topic, shards.checked_count()?, self.limits, function),
            shards,
        ))
    }

    /// Sends a request to the instance of a key, and returns its reply. The key has 1 to 255 bytes. This node does not
    /// have to [run](Self::run) entities itself.
    ///
    /// While the key moves or has no owner, the request waits, within the timeout of the topic. It runs at most once.
    ///
    /// # Errors
    /// [`RequestError::may_have_run`] shows whether it is safe to send the request again. These causes have not run:
    /// - [`MessageError::Invalid`] for a key or a size that is out of range, and [`MessageError::BadRequest`] for a value
    ///   that cannot be written or read.
    /// - [`MessageError::Lookup`], for example if the replicas have another number of shards.
    /// - [`MessageError::NoHolder`] if no replica has owned the key within the timeout.
    /// - [`MessageError::Unreachable`] if the owner has stopped answering this node, so that the request was never sent.
    /// - [`MessageError::StartFailed`] and [`MessageError::Full`].
    ///
    /// # Cancel safety
    /// The same as for [`Topic::request`].
    ///
    /// # Limits
    /// The requests for a busy key wait in its [`Inbox`], and delay no other key. They fail with [`MessageError::Full`] when
    /// they have [waited too long](Topic#overload), and at once if the inbox has 8 MiB.
    pub fn request<'a>(
        &'a self,
        key: &str,
        request: &Q,
    ) -> impl Future<Output = Result<R, RequestError>> + use<'a, Q, R> {
        self.shards
            .request_by_key(key, &self.topic, self.check_key(key).map(|()| request))
    }

    /// Sends a request to the instance of a key, and returns the stream of its replies. The instance sends them through
    /// [`Subscribers`](crate::Subscribers). This call ends with the first value, and works like [`request`](Self::request) until then.
    /// The timeout of the topic applies only to that value.
    ///
    /// The values arrive in order, each once and without a gap, until the stream ends with an error. Nothing is stored or
    /// replayed. So subscribe again, and ask for a new snapshot, or name the last event that you have seen:
    ///
    /// ```no_run
    /// # async fn example(counters: quorate_driver::Entities<i64, i64>) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn pause() {}
    /// loop {
    ///     let mut values = match counters.subscribe("visits", &0).await {
    ///         Err(error) if error.is_transient() => {
    ///             pause().await;
    ///             continue;
    ///         }
    ///         values => values?,
    ///     };
    ///     while let Some(value) = values.next().await {
    ///         match value {
    ///             Ok(value) => println!("{value}"),
    ///             Err(error) if error.is_transient() => break,
    ///             Err(error) => return Err(error.into()),
    ///         }
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// If the instance gives a plain reply, the stream has that one value, and ends without an error.
    ///
    /// # Errors
    /// Those of `request`. The stream ends with one of these causes, at most 5 s after its owner has lost the lease or has
    /// fallen silent. The first four are [transient](RequestError::is_transient):
    /// - [`MessageError::Moved`]: the key is moving to another replica, as in a rolling update.
    /// - [`MessageError::Dropped`]: the instance has ended, has dropped its subscribers, or has lost its lease.
    /// - [`MessageError::Disconnected`]: the owner has died, or has not answered for about 3 s.
    /// - [`MessageError::TooSlow`]: the values have piled up here or at the owner.
    /// - [`MessageError::BadReply`]: a value is too large, or cannot be written or read.
    /// - [`MessageError::Closed`]: this node has left the cluster.
    ///
    /// # Cancel safety
    /// The same as for [`Topic::request`]. Dropping the stream cancels the subscription.
    ///
    /// # Limits
    /// A stream with eight times `window_bytes` (8 MiB) of unread values ends after those values. If all streams of this node
    /// have 64 times `window_bytes`, the largest streams lose their unread values and end. Each value counts 64 bytes more than
    /// its size. An owner that sends 65,536 streams to this node refuses more subscriptions with [`MessageError::Full`].
    pub fn subscribe<'a>(
        &'a self,
        key: &str,
        request: &Q,
    ) -> impl Future<Output = Result<Subscription<R>, RequestError>> + use<'a, Q, R> {
        self.shards
            .subscribe_by_key(key, &self.topic, self.check_key(key).map(|()| request))
    }

    fn check_key(&self, key: &str) -> Result<(), MessageError> {
        let checked = self
            .check_name()
            .and_then(|()| check_length("the key of the entity", key.len(), MAX_KEY));
        checked.map_err(MessageError::Invalid)
    }

    fn check_name(&self) -> Result<(), String> {
        check_length(
            "the name of a topic with entities",
            self.topic.name().len(),
            MAX_NAME,
        )
    }
}

fn shards_of<Q, R>(topic: &Topic<Q, R>, count: usize) -> Shards {
    let name = format!("entities:{}", String::from_utf8_lossy(topic.name()));
    topic.cluster().shards(name, count).for_entities()
}

fn check_length(subject: &str, len: usize, max: usize) -> Result<(), String> {
    match (1..=max).contains(&len) {
        true => Ok(()),
        false => Err(format!("{subject} has {len} bytes; allowed: 1 to {max}")),
    }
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
