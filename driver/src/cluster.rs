//! [`Cluster`], the handle through which an application uses its node.

#[cfg(test)]
pub(crate) mod tests;

use crate::error::{Closed, DriverError, ReadyError};
use crate::events::Events;
use crate::jobs::schedule::system_time;
use crate::mailbox::Mailboxes;
use crate::shared::View;
use crate::shared::command::{Command, Handle};
use crate::shared::slot::{Reader, Wake, Writer, slot};
use quorate_core::{
    Config, Duration, Instant, KeyRing, Member, MemberState, NodeId, Security, Stats, Status,
};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::SystemTime;

/// A handle to a node of a cluster.
///
/// Cloning it is cheap. It works on any thread and with any executor, because the node has a thread or a task of its own.
///
/// The node runs until [`Cluster::shutdown`] is called, or until its last handle is dropped. These types are handles
/// too: [`Events`], [`LockBuilder`], [`LockGuard`], [`Job`], [`Election`], [`Leadership`], [`Shards`], [`Topic`],
/// [`Entities`], and their streams.
///
/// Call `shutdown` at the end of a program. If the last handle is only dropped, the runtime may stop before the node
/// has sent its leave message. The other members then treat the node as failed.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) handle: Arc<Handle>,
    pub(crate) mailboxes: Arc<Mailboxes>,
    start_info: Arc<StartInfo>,
}

/// Properties that are fixed when the node starts.
#[derive(Debug)]
struct StartInfo {
    id: NodeId,
    local_addr: SocketAddr,
    config: Config,
}

impl Cluster {
    pub(crate) fn new(
        handle: Handle,
        mailboxes: Arc<Mailboxes>,
        id: NodeId,
        local_addr: SocketAddr,
        mut config: Config,
    ) -> Self {
        if matches!(config.security, Security::Keys(_)) {
            config.security = Security::Unset;
        }
        Self {
            handle: Arc::new(handle),
            mailboxes,
            start_info: Arc::new(StartInfo {
                id,
                local_addr,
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

    /// Returns the other member with this id.
    pub fn member(&self, id: NodeId) -> Option<Member> {
        self.handle.shared.members().members.get(&id).cloned()
    }

    /// Returns whether a node is this node, or a member that is not suspected.
    pub(crate) fn is_alive(&self, id: NodeId) -> bool {
        let is_alive = |member: &Member| member.state == MemberState::Alive;
        id == self.id()
            || self
                .handle
                .shared
                .members()
                .members
                .get(&id)
                .is_some_and(is_alive)
    }

    /// Returns whether a quorum is present: a [majority](crate::Locks::quorum_size) of the voters, including
    /// this node if it is a voter. Always true without `cluster_size` and `voters`, except with a witness: then it is
    /// whether this node knows a coordinator that can grant locks. False after the node has left.
    pub fn has_quorum(&self) -> bool {
        self.handle.shared.view().has_quorum
    }

    /// Returns the time on the clock of this node, which also runs while the machine is suspended. Leases end on this
    /// clock ([`LeaseState`]). It counts from an arbitrary moment.
    pub fn now(&self) -> Duration {
        self.instant() - Instant::ZERO
    }

    pub(crate) fn instant(&self) -> Instant {
        self.handle.shared.now()
    }

    /// Returns the wall clock of this node. Unlike [`SystemTime::now`], it is the simulated clock in the simulator. It
    /// follows a jump of the system's clock when the node runs next, usually within a second.
    pub fn system_time(&self) -> SystemTime {
        system_time(self.handle.shared.wall()).unwrap_or(SystemTime::UNIX_EPOCH)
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

    /// Shortens the 10 s after which the watchdog treats a task as blocked, so that a test need not wait that
    /// long. `timeout` is clamped to between 100 ms and 10 s. Requires the `testing` feature.
    #[cfg(feature = "testing")]
    pub fn set_watchdog_timeout(&self, timeout: Duration) {
        self.handle.shared.watchdog.set_timeout(timeout);
    }

    /// Waits until `time` has passed on the node's clock.
    ///
    /// This timer works on every runtime, and follows virtual time in the simulator, which `smol::Timer` does not.
    ///
    /// # Errors
    /// [`Closed`] as soon as the node has left the cluster. Stop your loop then, because later calls do not wait.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future cancels the timer.
    pub async fn sleep(&self, time: Duration) -> Result<(), Closed> {
        self.call(|slot| Command::Sleep(time, slot)).await
    }

    /// Returns the output of `future`, or `None` after this time. A future that is ready at once needs no timer.
    pub(crate) async fn within<T>(&self, time: Duration, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, mut timer) = (pin!(future), pin!(self.sleep(time)));
        poll_fn(|cx| match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => timer.as_mut().poll(cx).map(|_| None),
        })
        .await
    }

    pub(crate) async fn call<T>(&self, command: impl FnOnce(Writer<T>) -> Command) -> Result<T, Closed> {
        let mut call = Call::begin(&self.handle, Wake::End, command).await?;
        call.next().await.unwrap_or(Err(Closed))
    }

    // Waiting for a state of the node.

    /// Waits until this node takes part in the cluster.
    ///
    /// The node is ready when discovery has tried every seed and has requested the members from those that answered.
    /// With `cluster_size` or `voters`, an eligible node must also be a voter, or be able to replace one.
    ///
    /// Start the voters of a new cluster at the same time. Do not wait for one voter to be ready before you start the
    /// next: no voter is ready until a quorum of them runs.
    ///
    /// A ready node may still have to wait for locks. The cluster grants them a moment later, or `max_ttl` later at a start of
    /// all voters with `cluster_size` or `voters`, and at the very first start with a witness. Until then, `acquire`
    /// waits, and `try_acquire` returns [`LockError::NotOpen`](crate::LockError::NotOpen) or times out.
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
    /// With `cluster_size` or `voters`, there is no timeout. Nor is there one with a witness: an eligible node is ready when it
    /// has checked its right to write and has heard the coordinator of the record, if that coordinator lives, or when a
    /// coordinator reports that the witness fails for all. Otherwise the call takes as long as the slowest seed, a few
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
    /// There is no timeout.
    pub async fn wait_for_quorum(&self) -> Result<(), Closed> {
        let check = |view: &View| match &view.stopped {
            Some(_) => Some(Err(Closed)),
            None => view.has_quorum.then_some(Ok(())),
        };
        self.handle.shared.wait(check).await
    }

    /// Waits until this node is ready, has a quorum and knows a cluster of this size, or until it has stopped.
    #[cfg(feature = "os")]
    pub(crate) async fn wait_until_complete(&self, size: usize) {
        let is_complete =
            |view: &View| view.readiness().is_some() && view.has_quorum && view.members.len() + 1 >= size;
        self.handle
            .shared
            .wait(|view| (view.stopped.is_some() || is_complete(view)).then_some(()))
            .await;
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

    /// Waits until the node starts to leave: after [`Cluster::shutdown`], [`Cluster::shutdown_within`] or a failure.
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
    /// warnings. It starts with a `MemberJoined` for each existing member.
    pub fn events(&self) -> Events {
        Events::new(Arc::clone(&self.handle))
    }

    // Control.

    /// Resolves the seed names again. Returns when the command is queued, before the names are resolved.
    ///
    /// # Errors
    /// [`Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: if the future is dropped before it completes, nothing happens.
    pub async fn refresh_seeds(&self) -> Result<(), Closed> {
        self.handle.submit(Command::RefreshSeeds).await
    }

    /// Replaces the keys of this node. Returns when they are in use here.
    ///
    /// The first key encrypts all new datagrams, and every key in the ring is accepted. Sessions change to the new
    /// key within 30 s. Sessions under a removed key are closed. On an [insecure](Config::insecure) cluster, this
    /// only logs a warning.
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
        if matches!(self.config().security, Security::Insecure) {
            tracing::warn!(
                target: crate::log::CLUSTER, node = %self.id(),
                "this node is insecure, so it ignores new keys. Restart the cluster with a key"
            );
        }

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
    /// The work of [`run`](crate::LockBuilder::run) is dropped before its next
    /// step, even if the work itself waits for this call. [`Cluster::shutdown_within`] lets the work finish.
    ///
    /// # Other calls
    /// Pending calls end at once with `Closed`, and so do new messages and lock requests. Topics handle the messages that
    /// they have received until the node has left. Then [`Events`] end.
    ///
    /// # Cancel safety
    /// Once the future was polled, the node leaves even if the future is dropped.
    ///
    /// # Limits
    /// The wait for a replacement takes at most `leave_wait`. The wait for acknowledgements takes at most 1.5 s.
    pub async fn shutdown(&self) {
        self.shutdown_within(Duration::ZERO).await;
    }

    /// Lets running work finish for at most `limit`, and then leaves the cluster as [`Cluster::shutdown`] does.
    ///
    /// *Work* is the code that runs under [`run`](crate::LockBuilder::run), [`once`](Job::once),
    /// [`lead`](crate::Election::lead), shards, entities and schedules. It learns of the shutdown from
    /// [`Lease::finish_requested`], or from the end of its [`Inbox`]. The node waits until no work and no handler of a
    /// topic runs. It does not wait for a guard that belongs to no work, nor for a call that still waits for its lock.
    ///
    /// Then it waits up to 1 s until each member has confirmed that it has no open request for a shard, a leader or an
    /// entity of this node, and up to `message_timeout` until its [casts](Topic::cast) have arrived.
    ///
    /// **Loops start no new work, and all single calls work as before until the node leaves.** So work that finishes can
    /// still send messages and call `run` or `once`, from any task. The [loops](crate::WorkError#loops) return `Ok`. Work
    /// that itself waits for this call cannot finish, so the node waits for the whole `limit`.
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
    /// let work = cluster.lock("import").run(|lease| async move {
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
        self.handle.shared.leave_by(self.instant() + limit);
        // Only `closed` reports why the driver stopped.
        let _ = self.closed().await;
    }
}

/// A command whose outcomes are pending. Dropping it cancels the command.
#[derive(Debug)]
pub(crate) struct Call<T> {
    pub(crate) reader: Reader<T>,
    pub(crate) handle: Arc<Handle>,
}

impl<T> Call<T> {
    /// Sends a command to the driver. Its outcomes arrive in the returned call.
    pub(crate) async fn begin(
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

    pub(crate) async fn next(&mut self) -> Option<Result<T, Closed>> {
        poll_fn(|cx| self.reader.poll_next(cx)).await
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        self.handle.shared.abandon(&mut self.reader);
    }
}
