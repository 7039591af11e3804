//! [`Cluster`], the handle through which an application uses its node.

mod answers;
mod concurrent;
mod events;
mod health;
mod locks;
mod messages;
mod roles;
mod shards;
mod shared;
mod slot;
#[cfg(test)]
mod tests;
mod topics;
mod work;

use crate::envelope;
use crate::error::{Closed, DriverError, ReadyError, SendError};
use crate::payload::IntoPayload;
use alloc::sync::Arc;
use alloc::vec::Vec;
pub use answers::{Answer, Answers, Delivery};
use bytes::Bytes;
use concurrent::unless;
use core::future::poll_fn;
use core::net::SocketAddr;
use core::pin::pin;
use core::task::Poll;
pub use events::Events;
pub use health::Health;
pub use locks::{
    Election, Job, Leader, Leaders, Leadership, Lease, LeaseState, LockAllBuilder, LockBuilder, LockGuard,
    LockInfo, LockPages, LockWatch, RunPlan,
};
pub use messages::{Incoming, Messages};
use quorate_core::{
    ClusterEvent, Config, Duration, Instant, KeyRing, Member, NodeId, Security, Stats, Status, Target,
};
pub use shards::Shards;
use slot::{Reader, Wake, Writer, slot};
pub use topics::{Caller, HandlerError, Topic, TopicAnswer};

pub(crate) use health::obstacle_of;
pub(crate) use locks::Hold;
pub(crate) use messages::{InboxMessage, ReplyPath};
pub(crate) use shared::{COMMAND_QUEUE, Command, Handle, Outcome, Shared, View};
pub(crate) use slot::{OpKey, Writer as SlotWriter, lock};
pub(crate) use topics::Queues;

/// A handle to a node of a cluster.
///
/// Cloning it is cheap. It works on any thread and with any executor, because the node runs in its own task.
///
/// The node runs until [`Cluster::shutdown`] is called, or until its last handle is dropped. These types are handles
/// too: [`Events`], [`Messages`], [`Incoming`], [`Answers`], [`LockBuilder`], [`LockGuard`], [`LockWatch`],
/// [`LockPages`], [`Election`], [`Leadership`], [`Leaders`], [`Topic`] and [`Shards`].
///
/// Call `shutdown` at the end of a program. If the last handle is only dropped, the runtime may stop before the node
/// has sent its leave message. The other members then treat the node as failed.
///
/// ```no_run
/// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// cluster.ready().await?;
/// println!("{} other members", cluster.member_count());
/// for delivery in cluster.broadcast(b"cache:drop:42").await? {
///     if let Err(error) = delivery.result {
///         eprintln!("{}: {error}", delivery.to);
///     }
/// }
/// for answer in cluster.request_all("status", Duration::from_secs(2)).await? {
///     println!("{}: {:?}", answer.from, answer.result);
/// }
/// cluster.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Cluster {
    handle: Arc<Handle>,
    start_info: Arc<StartInfo>,
}

/// Properties that are fixed when the node starts.
#[derive(Debug)]
struct StartInfo {
    id: NodeId,
    local_addr: SocketAddr,
    is_secure: bool,
    config: Config,
}

impl Cluster {
    pub(crate) fn new(handle: Handle, id: NodeId, local_addr: SocketAddr, mut config: Config) -> Self {
        let is_secure = matches!(config.security, Security::Keys(_));
        if is_secure {
            config.security = Security::Unset;
        }
        Self {
            handle: Arc::new(handle),
            start_info: Arc::new(StartInfo {
                id,
                local_addr,
                is_secure,
                config,
            }),
        }
    }

    // Local state, readable without the driver.

    /// Returns this node's id.
    pub fn id(&self) -> NodeId {
        self.start_info.id
    }

    /// Returns the address that the socket is bound to. The IP address may be unspecified (`[::]`). The port is the
    /// actual one, even if `bind` has port 0. [`Status::addr`] is the address where other members reach this node.
    pub fn local_addr(&self) -> SocketAddr {
        self.start_info.local_addr
    }

    /// Returns whether datagrams are encrypted with a secret key.
    pub fn is_secure(&self) -> bool {
        self.start_info.is_secure
    }

    /// Returns the settings that the node was started with, without the keys. If keys were set, `security` is
    /// `Unset`, which avoids a second copy of the keys in memory.
    pub fn config(&self) -> &Config {
        &self.start_info.config
    }

    /// Returns the other members, ordered by id.
    ///
    /// A join or leave appears here before [`Cluster::events`] reports it. `state` and `incarnation` are refreshed on
    /// demand, at most every half second, so the first call after a pause can return old values. After the node has
    /// left, the list stays as it was.
    pub fn members(&self) -> Vec<Member> {
        self.handle.shared.members().members.values().cloned().collect()
    }

    /// Returns the number of other members.
    pub fn member_count(&self) -> usize {
        self.handle.shared.view().members.len()
    }

    /// Returns the other member with this id.
    pub fn member(&self, id: NodeId) -> Option<Member> {
        self.handle.shared.members().members.get(&id).cloned()
    }

    /// Returns the other member with this address. Searches all members.
    pub fn member_by_addr(&self, addr: SocketAddr) -> Option<Member> {
        let view = self.handle.shared.members();
        let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
        view.members.values().find(|member| member.addr == addr).cloned()
    }

    /// Returns whether a quorum is present: at least [`quorum_size`](Cluster::quorum_size) live voters, including
    /// this node if it is a voter. Always true without `cluster_size` and `voters`, except with a witness: then it is
    /// whether this node knows a coordinator that can grant locks. False after the node has left.
    pub fn has_quorum(&self) -> bool {
        self.handle.shared.view().has_quorum
    }

    /// Returns the number of voters in a quorum, or 0 without `cluster_size` and `voters`.
    pub fn quorum_size(&self) -> usize {
        self.handle.shared.view().quorum_size
    }

    /// Returns the time on the clock of this node, which also runs while the machine is suspended. Leases end on this
    /// clock ([`LeaseState`]). It begins at an arbitrary moment.
    pub fn now(&self) -> Instant {
        self.handle.shared.now()
    }

    // Queries to the driver.

    /// Returns the full state of the node. [`Cluster::health`] returns a summary.
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn status(&self) -> Result<Status, Closed> {
        self.call(Command::Status).await
    }

    /// Returns the counters (metrics) of the node since its start.
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn stats(&self) -> Result<Stats, Closed> {
        self.call(Command::Stats).await
    }

    /// Waits for this time on the clock of the node.
    async fn sleep(&self, time: Duration) -> Result<(), Closed> {
        self.call(|slot| Command::Sleep(time, slot)).await
    }

    /// Returns the output of `future`, or `None` after this time. A future that is ready at once needs no timer.
    async fn within<T>(&self, time: Duration, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, mut timer) = (pin!(future), pin!(self.sleep(time)));
        poll_fn(|cx| match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => timer.as_mut().poll(cx).map(|_| None),
        })
        .await
    }

    async fn call<T>(&self, command: impl FnOnce(Writer<T>) -> Command) -> Result<T, Closed> {
        let mut call = Call::begin(&self.handle, Wake::End, command).await?;
        call.next().await.unwrap_or(Err(Closed))
    }

    // Waiting for a state of the node.

    /// Waits until this node takes part in the cluster.
    ///
    /// The node is ready when discovery has tried every seed and has requested the members from those that answered.
    /// With `cluster_size` or `voters`, a voter also needs a seat, or must be able to take one if all seats are taken.
    /// With a witness, readiness does not depend on locks.
    ///
    /// Start the voters of a new cluster at the same time. Do not wait for one voter to be ready before you start the
    /// next: no voter is ready until a quorum of them runs.
    ///
    /// A ready node may still have to wait for locks. The group grants them a moment later, or `max_ttl` later if it
    /// was bootstrapped without one of its voters, or with `voters`, or at the very first start with a witness. Until
    /// then, `acquire` waits, and `try_acquire` returns [`LockError::NotOpen`](quorate_core::LockError::NotOpen) or times out.
    /// [`Health::can_lock`](crate::Health::can_lock) shows when locks are available.
    ///
    /// # Errors
    /// - [`ReadyError::Misconfigured`] if no member was found and only a different setting can help.
    /// - [`ReadyError::Closed`] if the node has left the cluster.
    ///
    /// While this call waits, [`Health::not_ready`] contains the reason.
    /// [`ClusterEvent::NotReady`](crate::ClusterEvent::NotReady) reports it after 5 s.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// With `cluster_size` or `voters`, there is no time limit. Nor is there one with a witness: a voter is ready when it
    /// has checked its right to write and has heard the coordinator of the record, if that coordinator lives, or when a
    /// coordinator tells it that the witness fails for all. Otherwise the call takes as long as the slowest seed, a few
    /// seconds at most. If no seed answers, the node is then ready, and alone.
    pub async fn ready(&self) -> Result<(), ReadyError> {
        self.handle.shared.wait(View::readiness).await
    }

    /// Waits until [`has_quorum`](Cluster::has_quorum) is true.
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// There is no time limit.
    pub async fn wait_for_quorum(&self) -> Result<(), Closed> {
        let check = |view: &View| match &view.stopped {
            Some(_) => Some(Err(Closed)),
            None => view.has_quorum.then_some(Ok(())),
        };
        self.handle.shared.wait(check).await
    }

    /// Waits until the driver has stopped, after [`Cluster::shutdown`] or a failure. The socket is then closed and
    /// its port is free.
    ///
    /// # Errors
    /// [`DriverError`] if the driver stopped without a `shutdown`.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn closed(&self) -> Result<(), DriverError> {
        self.handle.shared.wait(|view| view.stopped.clone()).await
    }

    /// Waits until the node begins to leave: after [`Cluster::shutdown`], [`Cluster::shutdown_within`] or a failure.
    /// Servers use this to end streams
    /// that would otherwise delay the end of the process.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn leaving(&self) {
        self.handle.shared.leaving().await;
    }

    // Subscriptions.

    /// Returns a stream of all events from now on: changes of membership, quorum and coordinator, lost locks, and
    /// warnings.
    pub fn events(&self) -> Events {
        Events::new(Arc::clone(&self.handle))
    }

    /// Returns the last 100 events, the oldest first, each with its time on the [clock of this node](Cluster::now).
    /// Use it for a page that shows what has happened before it was opened.
    pub fn recent_events(&self) -> Vec<(Instant, ClusterEvent)> {
        self.handle.shared.history.to_vec()
    }

    /// Returns a reader of the messages and requests that other members send to this node. All readers of a node
    /// share one queue: each message goes to one of them. For several kinds of messages, use [topics](Topic).
    pub fn messages(&self) -> Messages {
        Messages::new(Arc::clone(&self.handle))
    }

    // Sending.

    /// Sends a message to every other member. Returns one [`Delivery`] per member, in the order in which they
    /// complete.
    ///
    /// A delivery succeeds when the message is in the queue of the receiving node. With fixed voters, the call
    /// first waits for a quorum. The recipients are the members at that moment.
    ///
    /// A process that was paused or disconnected is not a member for a while, and has no [`Delivery`]. When it is a
    /// member again, it gets [`ClusterEvent::MessagesLost`](crate::ClusterEvent::MessagesLost). So does every other
    /// member that missed a message. If broadcasts keep your caches up to date, reload the cache after this event.
    ///
    /// # Errors
    /// - [`SendError::Refused`] if the message is too large, or if too many messages already wait for a quorum. If
    ///   there is only one other member, also if too many messages wait for that member. With several members, the
    ///   [`Delivery`] reports this.
    /// - [`SendError::Undelivered`] with [`NoQuorum`](crate::messages::DeliveryError::NoQuorum) if no quorum was
    ///   present in time.
    /// - [`SendError::Closed`] if the node is leaving or has left the cluster.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message for each member to which it was not transmitted yet.
    ///
    /// # Limits
    /// Takes at most `message_timeout`.
    pub async fn broadcast(&self, payload: impl IntoPayload) -> Result<Vec<Delivery>, SendError> {
        let payload = payload.into_payload();
        let command = |slot| Command::Send(Target::All, payload, Some(slot));
        let mut call = Call::begin(&self.handle, Wake::End, command).await?;
        let mut deliveries = Vec::new();
        while let Some(outcome) = call.next().await {
            match outcome? {
                Outcome::Target(Some(to), result) => deliveries.push(Delivery {
                    to,
                    result: result.map(drop),
                }),
                Outcome::Target(None, result) => result.map(drop)?,
                Outcome::Refused(error) => return Err(error.into()),
            }
        }
        Ok(deliveries)
    }

    /// Sends a message to one member, or to this node itself, and waits until it is in the queue of that node. Does not wait for a quorum.
    ///
    /// # Errors
    /// - [`SendError::Refused`] if the member is unknown, the message is too large, or too many messages already
    ///   wait for this member.
    /// - [`SendError::Undelivered`] if the member did not acknowledge the message.
    /// - [`SendError::Closed`] if the node is leaving or has left the cluster.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message if it was not transmitted yet.
    ///
    /// # Limits
    /// Takes at most `message_timeout`.
    pub async fn send_to(&self, id: NodeId, payload: impl IntoPayload) -> Result<(), SendError> {
        let payload = payload.into_payload();
        let command = |slot| Command::Send(Target::Node(id), payload, Some(slot));
        let call = Call::begin(&self.handle, Wake::End, command).await?;
        call.result().await.map(drop)
    }

    /// Sends a message to one member without waiting for the outcome. This is the cheapest way to send.
    ///
    /// The message is retransmitted and kept in order like any other. If the node refuses it (unknown member, too
    /// large, or too many waiting messages), the message is dropped and counted in [`Stats::messages_refused`].
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: if the future is dropped before it completes, nothing is sent.
    ///
    /// # Limits
    /// Waits only while 256 commands are queued for the driver.
    pub async fn cast(&self, id: NodeId, payload: impl IntoPayload) -> Result<(), Closed> {
        let payload = payload.into_payload();
        self.handle
            .submit(Command::Send(Target::Node(id), payload, None))
            .await
    }

    /// Sends a message to every other member without waiting for the outcomes, like [`Cluster::cast`].
    ///
    /// With fixed voters, the message waits in this node for a quorum. A member for which too many messages
    /// already wait does not get it. [`Stats::messages_refused`] counts each such member.
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: if the future is dropped before it completes, nothing is sent.
    ///
    /// # Limits
    /// Waits only while 256 commands are queued for the driver.
    pub async fn cast_all(&self, payload: impl IntoPayload) -> Result<(), Closed> {
        let payload = payload.into_payload();
        self.handle
            .submit(Command::Send(Target::All, payload, None))
            .await
    }

    /// Sends a request to one member, or to this node itself, and returns its reply. Does not wait for a quorum. The
    /// member processes the request at most once.
    ///
    /// # Errors
    /// - [`SendError::Refused`] if the member is unknown, the request is too large, or too many messages already
    ///   wait for this member.
    /// - [`SendError::Undelivered`] if no reply arrived.
    /// - [`SendError::Closed`] if the node is leaving or has left the cluster.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request if it was not transmitted yet. Otherwise, its reply is ignored.
    ///
    /// # Limits
    /// Waits at most `timeout`, which starts when the driver takes the request from its queue.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// if let Some(member) = cluster.members().first() {
    ///     let reply = cluster.request(member.id, b"ping", Duration::from_secs(1)).await?;
    ///     assert_eq!(reply, "pong");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn request(
        &self,
        id: NodeId,
        payload: impl IntoPayload,
        timeout: Duration,
    ) -> Result<Bytes, SendError> {
        let payload = envelope::escape(payload.into_payload());
        let call = self
            .begin_request(Target::Node(id), payload, timeout, Wake::End)
            .await?;
        call.result().await
    }

    async fn begin_request(
        &self,
        to: Target,
        payload: Bytes,
        timeout: Duration,
        wake: Wake,
    ) -> Result<Call<Outcome>, Closed> {
        Call::begin(&self.handle, wake, |slot| {
            Command::Request(to, payload, timeout, slot)
        })
        .await
    }

    /// Sends a request to every other member. Returns one [`Answer`] per member, in the order of arrival.
    ///
    /// With fixed voters, the call first waits for a quorum. The recipients are the members at that moment. The
    /// call ends before the timeout if every member has answered, left or failed. Without other members, the result
    /// is empty.
    ///
    /// # Errors
    /// - [`SendError::Refused`] if the request is too large, or if too many messages already wait for a quorum. If
    ///   there is only one other member, also if too many messages wait for that member. With several members, the
    ///   [`Answer`] reports this.
    /// - [`SendError::Undelivered`] with [`NoQuorum`](crate::messages::DeliveryError::NoQuorum) if no quorum was
    ///   present in time.
    /// - [`SendError::Closed`] if the node is leaving or has left the cluster.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request.
    ///
    /// # Limits
    /// Takes at most `timeout`. Stores up to `max_message_size` bytes per member until it returns.
    /// [`Cluster::request_each`] returns the answers one by one.
    pub async fn request_all(
        &self,
        payload: impl IntoPayload,
        timeout: Duration,
    ) -> Result<Vec<Answer>, SendError> {
        let payload = envelope::escape(payload.into_payload());
        let call = self
            .begin_request(Target::All, payload, timeout, Wake::End)
            .await?;
        Answers::new(call).all().await
    }

    /// Sends a request to every other member, like [`Cluster::request_all`], and returns a stream that yields each
    /// answer when it arrives.
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster. The stream reports all other errors.
    ///
    /// # Cancel safety
    /// If the future is dropped before it completes, no request is sent. Dropping the stream cancels the requests
    /// that have no answer yet.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// let mut answers = cluster.request_each(b"who has 42?", Duration::from_secs(1)).await?;
    /// while let Some(answer) = answers.next().await {
    ///     let answer = answer?;
    ///     if answer.result.is_ok_and(|reply| reply == "I") {
    ///         println!("{} has it", answer.from);
    ///         break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn request_each(
        &self,
        payload: impl IntoPayload,
        timeout: Duration,
    ) -> Result<Answers, Closed> {
        let payload = envelope::escape(payload.into_payload());
        let call = self
            .begin_request(Target::All, payload, timeout, Wake::Each)
            .await?;
        Ok(Answers::new(call))
    }

    // Control.

    /// Resolves the seed names again. Returns when the command is queued, before the names are resolved.
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: if the future is dropped before it completes, nothing happens.
    pub async fn refresh(&self) -> Result<(), Closed> {
        self.handle.submit(Command::Refresh).await
    }

    /// Replaces the keys of this node. Returns when they are in use here.
    ///
    /// The first key encrypts all new datagrams, and every key in the ring is accepted. Sessions change to the new
    /// key within 30 s. Sessions under a removed key are closed. On an [insecure](Cluster::is_secure) cluster, this
    /// has no effect.
    ///
    /// Rotate keys in three steps. Complete each step in the whole cluster before you start the next: add the new key
    /// behind the old one, move it to the front, remove the old key.
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// If the future is dropped, either all keys are replaced or none.
    pub async fn set_keys(&self, keys: KeyRing) -> Result<(), Closed> {
        self.call(|slot| Command::SetKeys(keys, slot)).await
    }

    /// Leaves the cluster and stops the node.
    ///
    /// The node waits until its locks are released and hands its role as the coordinator over. If its group would end without it, the
    /// node waits for a replacement. Then it sends its leave message and waits for acknowledgements. You can call
    /// this several times, also concurrently: all calls wait for the same end.
    ///
    /// # Locks
    /// Drop your lock guards first. Each [`LockGuard`](crate::LockGuard) is lost at once
    /// ([`Leaving`](crate::LostReason::Leaving)) and is not renewed. The next holder gets the lock when the guard is
    /// dropped. If a guard is never dropped, this call waits until its lease ends, which takes at most its `ttl`.
    ///
    /// The work of [`run`](crate::LockBuilder::run) and [`with_lock`](Cluster::with_lock) is dropped before its next
    /// step, even if the work itself waits for this call. [`Cluster::shutdown_within`] lets the work finish.
    ///
    /// # Other calls
    /// Pending calls end at once. A call for one member, or one that still waits for a quorum, returns [`Closed`]. A
    /// call for all members returns the results so far, with [`Leaving`](crate::messages::DeliveryError::Leaving) for
    /// each missing one. New messages, requests and lock requests are refused.
    ///
    /// Received messages can still be read. Requests can be answered until the node has left. Then [`Messages`] and
    /// [`Events`] end.
    ///
    /// # Cancel safety
    /// Once the future was polled, the node leaves even if the future is dropped.
    ///
    /// # Limits
    /// The wait for a replacement takes at most `leave_wait`. The wait for acknowledgements takes at most
    /// `leave_timeout` plus 1 s.
    pub async fn shutdown(&self) {
        self.shutdown_within(Duration::ZERO).await;
    }

    /// Lets running work finish for at most `limit`, and then leaves the cluster as [`Cluster::shutdown`] does.
    ///
    /// *Work* is the code that runs under [`run`](crate::LockBuilder::run), [`once`](Cluster::once),
    /// [`lead`](crate::Election::lead), shards and schedules. It learns of the shutdown from
    /// [`Lease::finish_requested`]. Until the node leaves, leases are renewed, and messages, requests and
    /// [`acquire`](crate::LockBuilder::acquire) work as before. The node does not wait for a guard that belongs to no work.
    ///
    /// No new work begins: these calls return [`Closed`], also if they already wait for their lock, and a
    /// [schedule](crate::Job::run) returns `Ok`. Running work may still call `run` and `once` of this node in its own
    /// task. Work that itself waits for this call cannot finish, so the node waits for the whole `limit`.
    ///
    /// If there are several calls, the earliest limit counts. So `shutdown` ends the wait at once.
    ///
    /// # Cancel safety
    /// Once the future was polled, the node leaves even if the future is dropped.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn next_batch() {}
    /// # async fn flush() {}
    /// # async fn sigterm() {}
    /// let work = cluster.with_lock("import", |lease| async move {
    ///     while !lease.should_finish() {
    ///         next_batch().await;
    ///     }
    ///     flush().await;
    /// });
    /// let stop = async {
    ///     sigterm().await;
    ///     cluster.shutdown_within(std::time::Duration::from_secs(20)).await;
    /// };
    /// futures_lite::future::zip(work, stop).await.0?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn shutdown_within(&self, limit: Duration) {
        self.handle.shared.leave_by(self.now() + limit);
        // Only `closed` reports why the driver stopped.
        let _ = self.closed().await;
    }
}

/// A command whose outcomes are pending. Dropping it cancels the command.
#[derive(Debug)]
struct Call<T> {
    reader: Reader<T>,
    handle: Arc<Handle>,
}

impl<T> Call<T> {
    /// Sends a command to the driver. Its outcomes arrive in the returned call.
    async fn begin(
        handle: &Arc<Handle>,
        wake: Wake,
        command: impl FnOnce(Writer<T>) -> Command,
    ) -> Result<Self, Closed> {
        let (writer, reader) = slot(wake);
        let handle = Arc::clone(handle);
        let call = Self { reader, handle };
        call.handle.submit(command(writer)).await?;
        Ok(call)
    }

    async fn next(&mut self) -> Option<Result<T, Closed>> {
        poll_fn(|cx| self.reader.poll_next(cx)).await
    }
}

impl Call<Outcome> {
    /// Waits for the outcome of a message or request that has one recipient.
    async fn result(mut self) -> Result<Bytes, SendError> {
        match self.next().await {
            Some(Ok(Outcome::Target(_, result))) => Ok(result?),
            Some(Ok(Outcome::Refused(error))) => Err(error.into()),
            Some(Err(Closed)) | None => Err(SendError::Closed(Closed)),
        }
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        self.handle.shared.abandon(&mut self.reader);
    }
}
