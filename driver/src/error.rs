//! Errors of the public API.
//!
//! Each message is self-contained and includes the text of its cause. `source` therefore never returns an
//! error whose text would then appear twice in a log.

use quorate_core::LockError as Refusal;
use quorate_core::{BootstrapRefusal, ConfigError, Duration, LostReason, NodeId, NotReady, WallTime};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

/// This node has left the cluster, is leaving it, or its driver has stopped.
///
/// Returned by calls that cannot fail in any other way. Other error types have a `Closed` variant instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node has left the cluster")]
pub struct Closed;

/// A node could not be started. Nothing was sent, and no task is running.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings are invalid. The error lists every problem.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The address in `bind` cannot be bound: it is in use, does not belong to this machine, or is not
    /// permitted.
    #[error("failed to bind to {addr}: {error}")]
    #[non_exhaustive]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
    /// The operating system refused a socket option that the node cannot do without.
    #[error(
        "failed to set a required option on the UDP socket: {0}. If this process runs in a sandbox or an \
         emulator, check that it supports IP_PKTINFO and the options that disable fragmentation"
    )]
    SocketOption(io::Error),
    /// The operating system refused another resource that the node needs.
    #[error("failed to create {what}: {error}")]
    #[non_exhaustive]
    System {
        /// Name of the resource.
        what: &'static str,
        /// The operating system's error.
        error: io::Error,
    },
    /// The future was polled outside the runtime that it needs.
    #[error("must be called from within a {0} runtime")]
    NoRuntime(&'static str),
}

impl StartError {
    /// Creates a [`System`](Self::System) error, for a runtime that failed to create `what`.
    pub const fn system(what: &'static str, error: io::Error) -> Self {
        Self::System { what, error }
    }

    /// Creates a [`Bind`](Self::Bind) error, for a runtime that binds its own socket.
    pub const fn bind(addr: SocketAddr, error: io::Error) -> Self {
        Self::Bind { addr, error }
    }
}

/// Prints the same text as `Display`, because this is what users see when `main` returns the error.
impl std::fmt::Debug for StartError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// The error returned by [`Cluster::ready`](crate::Cluster::ready) when waiting longer would not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadyError {
    /// The node left before the cluster was ready.
    #[error("{}", Closed)]
    Closed,
    /// This node found no members, and can't find any until its own settings or those of its seeds change.
    ///
    /// There are three causes:
    ///
    /// - The keys differ ([`NotReady::UnknownKey`]). Calling `set_keys` with the right key ring fixes that.
    /// - All seeds have IPv6 addresses, but `bind` is IPv4 only ([`NotReady::AddressFamily`]).
    /// - The cluster already has `max_members` members ([`NotReady::Rejected`]).
    ///
    /// The node keeps trying in the background.
    #[error("failed to join the cluster: {0}")]
    Misconfigured(NotReady),
}

/// The driver stopped without being asked to.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DriverError {
    /// The socket failed continuously for ten seconds.
    #[error("the UDP socket failed permanently: {0}")]
    Socket(Arc<io::Error>),
    /// The driver's task was dropped: its runtime was shut down, or the task panicked.
    #[error("the runtime ended before `Cluster::shutdown` had returned, or the node panicked")]
    Aborted,
}

/// A lock was not acquired, is no longer held, or could not be looked up.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The lock is held or has waiters, and the request was not allowed to wait.
    #[error("{}", Refusal::Held { token: *token, owner: *owner, left: *left, waiting: *waiting })]
    #[non_exhaustive]
    Held {
        /// The first holder's token, or 0 if the lock has only waiters.
        token: u64,
        /// The first holder's node, or the first waiter's if there is no holder.
        owner: NodeId,
        /// Upper estimate of the time left on the holder's lease unless it is renewed.
        /// [`lock_info`](crate::Cluster::lock_info) has the exact time.
        left: Duration,
        /// Number of waiters.
        waiting: u32,
    },
    /// The request was not granted or answered in time.
    #[error("{}", Refusal::Timeout)]
    Timeout,
    /// Too few voters are present to grant a lock.
    #[error("{}", Refusal::NoQuorum { answering: *answering, needed: *needed })]
    #[non_exhaustive]
    NoQuorum {
        /// Number of voters that are responding, including this node.
        answering: usize,
        /// Number of voters needed for a quorum.
        needed: usize,
    },
    /// The request timed out because the voters refuse to form a cluster, for example because there are too
    /// many.
    #[error("{}", Refusal::CannotStart(*.0))]
    CannotStart(BootstrapRefusal),
    /// The cluster does not grant locks yet, because leases from before its start may still be valid.
    ///
    /// A call that times out during this grace period fails with this error instead of
    /// [`Timeout`](Self::Timeout). The period lasts about `max_ttl`, and
    /// [`Health::grace_left`](crate::Health::grace_left) has the time left.
    #[error("{}", Refusal::NotOpen)]
    NotOpen,
    /// The lock's queue has reached `max_waiters`, which is given here, and this node has no place in it.
    #[error("{}", Refusal::TooManyWaiters(*.0))]
    TooManyWaiters(u32),
    /// The lock table has reached `max_locks` or `max_lock_bytes`.
    #[error("{}", Refusal::TableFull)]
    TableFull,
    /// This node has too many open requests. The limits are a million lock requests, 1,024 watches, and 1,024
    /// lists and revocations combined.
    #[error("{}", Refusal::TooManyRequests)]
    TooManyRequests,
    /// The lock already exists with this capacity. All users of a key must specify the same capacity.
    #[error("{}", Refusal::OtherCapacity(*.0))]
    OtherCapacity(u32),
    /// Replicas that started earlier use this name with a different number of shards.
    #[error(
        "this replica has {own} numbered shards, but running replicas have {others}: use the same count, or \
         stop them first"
    )]
    #[non_exhaustive]
    OtherShardCount {
        /// This replica's shard count, or 0 for named shards.
        own: usize,
        /// The earlier replicas' shard count, or 0 for named shards.
        others: usize,
    },
    /// An argument is out of range. The text names the argument, its value and the allowed range.
    #[error("{0}")]
    Invalid(String),
    /// [Locks](crate::Locks) are not configured on this node. Set `QUORATE_WITNESS`, `QUORATE_VOTERS` or
    /// `QUORATE_CLUSTER_SIZE`, or call [`Config::locks`](crate::Config::locks()).
    #[error(
        "locks are not configured on this node: set QUORATE_WITNESS, QUORATE_VOTERS or QUORATE_CLUSTER_SIZE, \
         or call `Config::locks`"
    )]
    NotConfigured,
    /// The lock was lost. Another holder may have it now.
    #[error("the lock was lost: {0}")]
    Lost(LostReason),
    /// The lease is over, because its work ended or its guard was released or dropped. The lock itself stays
    /// taken until the [last lease](crate::Lease#threads-and-tasks) is dropped.
    #[error("the lease is no longer valid: its work ended or its lock was released")]
    Released,
    /// The cluster has not confirmed the release, usually because there is no quorum. The lock was held until
    /// its release, so the work under it is valid. The node keeps retrying the release.
    #[error("the cluster did not confirm the release, so the lock may stay held until its lease expires")]
    Unconfirmed,
    /// The node is leaving the cluster or has left it.
    #[error("{}", Closed)]
    Closed,
}

/// Prints the variant's name and the message, because this is what users see when `main` returns the error.
impl std::fmt::Debug for LockError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = match self {
            Self::Held { .. } => "Held",
            Self::Timeout => "Timeout",
            Self::NoQuorum { .. } => "NoQuorum",
            Self::CannotStart(_) => "CannotStart",
            Self::NotOpen => "NotOpen",
            Self::TooManyWaiters(_) => "TooManyWaiters",
            Self::TableFull => "TableFull",
            Self::TooManyRequests => "TooManyRequests",
            Self::OtherCapacity(_) => "OtherCapacity",
            Self::OtherShardCount { .. } => "OtherShardCount",
            Self::Invalid(_) => "Invalid",
            Self::NotConfigured => "NotConfigured",
            Self::Lost(_) => "Lost",
            Self::Released => "Released",
            Self::Unconfirmed => "Unconfirmed",
            Self::Closed => "Closed",
        };
        write!(f, "{name}: {self}")
    }
}

impl LockError {
    /// Returns the minimum time to wait before a retry, or `None` if the same call would fail again. If many
    /// processes retry, add random jitter of up to the same length.
    ///
    /// A lock stays held for as long as its holder renews it. To wait for it in the queue, use
    /// [`acquire`](crate::LockBuilder::acquire).
    pub fn retry_after(&self) -> Option<Duration> {
        let refusal = match *self {
            Self::Held {
                token,
                owner,
                left,
                waiting,
            } => Refusal::Held {
                token,
                owner,
                left,
                waiting,
            },
            Self::Timeout => Refusal::Timeout,
            Self::NoQuorum { answering, needed } => Refusal::NoQuorum { answering, needed },
            Self::CannotStart(reason) => Refusal::CannotStart(reason),
            Self::NotOpen => Refusal::NotOpen,
            Self::TooManyWaiters(limit) => Refusal::TooManyWaiters(limit),
            Self::TableFull => Refusal::TableFull,
            Self::TooManyRequests => Refusal::TooManyRequests,
            Self::OtherCapacity(_)
            | Self::OtherShardCount { .. }
            | Self::Invalid(_)
            | Self::NotConfigured
            | Self::Lost(_)
            | Self::Released
            | Self::Unconfirmed
            | Self::Closed => return None,
        };
        refusal.retry_after()
    }
}

impl From<Closed> for LockError {
    fn from(Closed: Closed) -> Self {
        Self::Closed
    }
}

/// Work under a lock did not start, or did not complete.
///
/// # Loops
/// [`Job::run`](crate::Job::run), [`Election::lead`](crate::Election::lead),
/// [`Shards::run`](crate::Shards::run), [`Entities::run`](crate::Entities::run) and
/// [`Topic::serve`](crate::Topic::serve) all end in the same way, so they fit into one `try_join!`. They
/// return `Ok(())` once the node has shut down and their work has ended. They return this error only if
/// retrying cannot help, for example [`Aborted`](Self::Aborted). The error is also logged, and listed in
/// [`Health::failed_loops`](crate::Health::failed_loops).
///
/// Your own code cannot end a loop. If it returns an error or panics, only that attempt fails, which is logged
/// and counted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WorkError {
    /// The lock was not acquired. The work has not started.
    #[error(transparent)]
    NotAcquired(#[from] LockError),
    /// A setting of the job or topic is out of range, or the topic is already served. The work has not
    /// started.
    #[error("{0}")]
    Invalid(String),
    /// The lock was lost, or its lease was about to expire without a renewal. The work was either dropped
    /// before it completed, or finished too late. A job's work may also have returned after it was
    /// [told to finish](crate::Job::once).
    #[error("work stopped because the lock was lost: {0}")]
    Lost(LostReason),
    /// The node stopped without a shutdown. Contains the message of its [`DriverError`].
    #[error("{0}")]
    Aborted(String),
}

impl WorkError {
    /// Returns how long to wait before a retry. Returns `None` if the same call would fail again, or if the
    /// work has started: only the application knows whether it may run twice.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::NotAcquired(error) => error.retry_after(),
            Self::Invalid(_) | Self::Lost(_) | Self::Aborted(_) => None,
        }
    }
}

/// A single run of a job did not start, did not succeed, or was not recorded. `E` is the work's own error.
///
/// Returned by [`Job::once`](crate::Job::once), [`Job::begin_run`](crate::Job::begin_run) and
/// [`RunGuard::finish_run`](crate::locks::RunGuard::finish_run).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JobError<E = Infallible> {
    /// The run failed for a reason common to all work under a lock: the job's lock was not acquired, or was
    /// lost.
    #[error(transparent)]
    Work(#[from] WorkError),
    /// The run is planned for more than 5 s after the cluster's current time. The work has not started.
    #[error(
        "the run is due at {}, more than 5 s after the cluster time ({}); wait, or check the clocks",
        WallTime::from(*due), WallTime::from(*now)
    )]
    #[non_exhaustive]
    TooEarly {
        /// When the run is planned.
        due: SystemTime,
        /// The cluster's time, which is the median of the voters' wall clocks.
        now: SystemTime,
    },
    /// The run would start later than [`max_delay`](crate::Job::max_delay) allows. The work has not started.
    #[error(
        "the run was due at {}, more than {max_delay:?} before the cluster time ({})",
        WallTime::from(*due), WallTime::from(*now)
    )]
    #[non_exhaustive]
    TooLate {
        /// When the run is planned.
        due: SystemTime,
        /// The cluster's time.
        now: SystemTime,
        /// The job's `max_delay`.
        max_delay: Duration,
    },
    /// The job's record names a run in the future. Either the voters' clocks are behind now, or they were
    /// ahead when that run started. No run starts before that time, unless the record is
    /// [removed](crate::Job::remove_run).
    #[error(
        "a run due at {} is recorded as finished, but the cluster time is only {}; correct the voters' clocks if \
         they are behind, or else delete the record with remove_run",
        WallTime::from(*finished), WallTime::from(*now)
    )]
    #[non_exhaustive]
    InFuture {
        /// When the recorded run was planned.
        finished: SystemTime,
        /// The cluster's time.
        now: SystemTime,
    },
    /// The run may have finished already, because the cluster has lost records that recent, and knows of no later
    /// run. The work has not started, and the run counts as missed. See [`Job::catch_up`](crate::Job::catch_up).
    #[error(
        "skipped the run due at {}, which may have finished already: the cluster does not know all runs up to {}; \
         use catch_up if the job is safe to repeat",
        WallTime::from(*due), WallTime::from(*forgotten)
    )]
    #[non_exhaustive]
    Forgotten {
        /// When the run is planned.
        due: SystemTime,
        /// The time up to which runs may have been forgotten.
        forgotten: SystemTime,
    },
    /// An earlier attempt at the run failed, and its caller declared that it must not be retried. The
    /// `quorate` command and the Python client do that by default. The work has not started.
    #[error("the run for {} already failed and will not be retried", WallTime::from(*due))]
    #[non_exhaustive]
    FailedBefore {
        /// When the failed run was planned. It is this run, or a later one.
        due: SystemTime,
    },
    /// A later run of the same job was due and waiting on this node, and replaced this run after it had
    /// waited for at least 1 s. The work has not started.
    #[error("the run was superseded by a later one before it could start")]
    Replaced,
    /// The job's work exceeded its [`timeout`](crate::Job::timeout) and was dropped. Another replica can
    /// retry the run.
    #[error("the work timed out after {0:?}")]
    TimedOut(Duration),
    /// The job's work returned this error. Another replica can retry the run.
    #[error("the work failed: {0}")]
    Failed(E),
    /// The job's work completed, but the cluster did not record it in time. Another replica may run it again.
    #[error("the work finished, but may not have been recorded, so another replica may repeat it")]
    NotRecorded,
}

impl<E> From<LockError> for JobError<E> {
    fn from(error: LockError) -> Self {
        Self::Work(error.into())
    }
}

impl<E> JobError<E> {
    /// Returns how long to wait before a retry. Returns `None` if the same call would fail again, or if the
    /// work has started: only the application knows whether it may run twice.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Work(error) => error.retry_after(),
            Self::TooEarly { due, now } => due.duration_since(*now).ok(),
            _ => None,
        }
    }
}

impl JobError {
    /// Converts an error that no work has caused.
    pub(crate) fn widen<E>(self) -> JobError<E> {
        match self {
            Self::Work(error) => JobError::Work(error),
            Self::TooEarly { due, now } => JobError::TooEarly { due, now },
            Self::TooLate { due, now, max_delay } => JobError::TooLate { due, now, max_delay },
            Self::InFuture { finished, now } => JobError::InFuture { finished, now },
            Self::Forgotten { due, forgotten } => JobError::Forgotten { due, forgotten },
            Self::FailedBefore { due } => JobError::FailedBefore { due },
            Self::Replaced => JobError::Replaced,
            Self::TimedOut(limit) => JobError::TimedOut(limit),
            Self::NotRecorded => JobError::NotRecorded,
        }
    }
}

/// A message was not delivered, or a request got no reply.
///
/// Error messages from another node are truncated to 1,024 bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MessageError {
    /// The topic name is empty or too long, the message exceeds `max_message_size` on this node or the
    /// receiver, or this node [may not cast](crate::Config#structfield.may_cast).
    #[error("{0}")]
    Invalid(String),
    /// No member has this id.
    #[error("node {0} is not a member")]
    UnknownMember(NodeId),
    /// A broadcast timed out waiting for a quorum. Nothing was sent, not even to this node.
    #[error("timed out waiting for a quorum")]
    NoQuorum,
    /// A broadcast timed out waiting for this node to become [ready](crate::Cluster::ready) for the first time.
    /// Nothing was sent, not even to this node.
    #[error("broadcast timed out while this node was still joining the cluster; `health()` says why")]
    NotReady,
    /// The message [waited too long](crate::Topic#overload) in a queue because its receiver is too slow, or
    /// the receiver has no room in its inbox or for another entity instance. It is also the answer of a receiver
    /// that a broadcast has [skipped](crate::Topic#slow-receivers).
    #[error("queue is full: the receiver or the network is not keeping up")]
    Full,
    /// The receiver is not responding to this node, or is no longer a member. The message was not sent.
    #[error("the receiver is unreachable, so the message was not sent")]
    Unreachable,
    /// The receiver does not serve the topic, has no inbox for it, or is shutting down.
    #[error("the receiver does not serve the topic")]
    NotServed,
    /// The request timed out while the election had no leader, or the shard had no owner.
    #[error("the election has no leader, or the shard has no owner")]
    NoHolder,
    /// The election's leader or the shard's owner could not be looked up. Contains [`LockError::NotOpen`] if
    /// the request timed out before the cluster started granting locks.
    #[error("failed to look up the receiver: {0}")]
    Lookup(LockError),
    /// The sender cannot encode the request, or the receiver cannot decode it.
    #[error("invalid request: {0}")]
    BadRequest(String),
    /// The entity's instance ended before it took any request. The text says why.
    #[error("the entity failed to start: {0}")]
    StartFailed(String),
    /// The message was sent, but no answer arrived within the timeout.
    #[error("timed out waiting for a response")]
    Timeout,
    /// The receiver left or failed before it answered, or lost track of the message.
    #[error("the receiver disconnected before replying")]
    Disconnected,
    /// The handler returned an error with this text.
    #[error("the handler failed: {0}")]
    Failed(String),
    /// The handler panicked with this message.
    #[error("the handler panicked: {0}")]
    Panicked(String),
    /// The request was taken, but its [`Reply`](crate::Reply) or its handler was dropped, for example because
    /// the work failed or lost its lock. A subscription ends with this error when its instance ends or is
    /// suspended.
    #[error("the receiver accepted the request, but stopped or dropped it without replying")]
    Dropped,
    /// A [subscription](crate::Entities::subscribe) has ended because its shard is moving to another replica,
    /// as in a rolling update. This is routine: subscribe again to reach the new owner.
    ///
    /// This error means that the instance was asked to save its state, not that the save succeeded. If an
    /// instance delays the move for too long, it is dropped before it is asked, and its streams end with
    /// [`Dropped`](Self::Dropped) instead.
    #[error("the stream ended because its shard is moving to another replica")]
    Moved,
    /// A [subscription](crate::Entities::subscribe) fell too far behind, because the subscriber or the
    /// network is too slow.
    #[error("the subscription fell behind: the subscriber or the network is too slow")]
    TooSlow,
    /// The handler finished, but its reply cannot be encoded or decoded, is too large, or was lost.
    #[error("invalid reply: {0}")]
    BadReply(String),
    /// The node is leaving the cluster or has left it. A message in flight may still have arrived.
    #[error("{}", Closed)]
    Closed,
}

impl MessageError {
    /// Returns whether a handler may have started working on the message. If not, it is safe to retry.
    pub const fn may_have_run(&self) -> bool {
        match self {
            Self::Failed(_)
            | Self::Panicked(_)
            | Self::BadReply(_)
            | Self::Dropped
            | Self::Moved
            | Self::TooSlow
            | Self::Timeout
            | Self::Disconnected
            | Self::Closed => true,
            Self::Full
            | Self::NotServed
            | Self::NoHolder
            | Self::BadRequest(_)
            | Self::StartFailed(_)
            | Self::Unreachable
            | Self::NoQuorum
            | Self::NotReady
            | Self::Invalid(_)
            | Self::UnknownMember(_)
            | Self::Lookup(_) => false,
        }
    }

    /// Returns the minimum time to wait before a retry, or `None` if the same call would fail again. In that
    /// case, there is a problem with the key, the request, a value or a setting, or this node has left the
    /// cluster.
    ///
    /// A retry that can succeed is not necessarily safe, so check [`may_have_run`](Self::may_have_run) too.
    pub fn retry_after(&self) -> Option<Duration> {
        /// Keeps a retry loop from spinning on an error that is returned immediately.
        const PAUSE: Duration = Duration::from_millis(100);

        match self {
            Self::Invalid(_) | Self::BadRequest(_) | Self::BadReply(_) | Self::Closed => None,
            Self::Lookup(error) => error.retry_after().map(|delay| delay.max(PAUSE)),
            _ => Some(PAUSE),
        }
    }
}

/// A request to a [leader](crate::Election::request), a [shard](crate::Shards::request) or an
/// [entity](crate::Entities::request) failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestError {
    /// The cause of the failure.
    pub cause: MessageError,
    /// Boxed to keep results small.
    pub(crate) destination: Box<Destination>,
}

/// Where a failed request was going.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) holder: Holder,
    pub(crate) lock: String,
    pub(crate) topic: String,
    pub(crate) key: Option<Box<str>>,
    pub(crate) replica: Option<Arc<str>>,
}

/// What holds the lock that a request was addressed to. An entity's requests go to its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    Leader,
    Shard,
}

impl RequestError {
    /// Returns the lock whose holder the request was for. That is an election's key, or the name of a shard
    /// set followed by the shard's number or name, as in `shard:tenants/acme` or `entities:rooms/7`.
    pub fn lock(&self) -> &str {
        &self.destination.lock
    }

    /// Returns the request's topic.
    pub fn topic(&self) -> &str {
        &self.destination.topic
    }

    /// Returns the entity's key, or `None` if the request was for a leader or a shard. A key that is too long is
    /// cut off at the limit.
    pub fn key(&self) -> Option<&str> {
        self.destination.key.as_deref()
    }

    /// Returns the `name` or id of the replica that the last attempt went to, or `None` if no holder was
    /// found.
    pub fn replica(&self) -> Option<&str> {
        self.destination.replica.as_deref()
    }

    /// Returns whether the leader, the shard or the entity may have taken the request. If not, it is safe to
    /// retry.
    pub const fn may_have_run(&self) -> bool {
        self.cause.may_have_run()
    }

    /// Returns the minimum time to wait before retrying or subscribing again, or `None` if the same call
    /// [would fail again](MessageError::retry_after).
    ///
    /// A retry that can succeed is not necessarily safe, so check [`may_have_run`](Self::may_have_run) too.
    pub fn retry_after(&self) -> Option<Duration> {
        self.cause.retry_after()
    }
}

impl std::fmt::Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let subject = match (self.key(), self.destination.holder) {
            (Some(key), _) => {
                write!(f, "request to entity {key:?} of topic {:?}", self.topic())?;
                "entity"
            }
            (None, Holder::Shard) => {
                write!(f, "request to shard {:?}", self.lock())?;
                "shard"
            }
            (None, Holder::Leader) => {
                write!(f, "request to the leader of {:?}", self.lock())?;
                "leader"
            }
        };
        if let Some(replica) = self.replica() {
            write!(f, " on replica {replica:?}")?;
        }
        f.write_str(" failed: ")?;

        match &self.cause {
            MessageError::NoHolder if self.destination.holder == Holder::Leader => f.write_str(
                "timed out waiting for a leader; after a crash, the old leader's lease has to expire first",
            ),
            MessageError::NoHolder => write!(f, "timed out while no replica was running the {subject}"),
            // These two errors can also end a subscription that has already delivered values.
            MessageError::Dropped if self.key().is_some() => f.write_str(
                "the instance took the request, but then ended, lost its lease or dropped the reply",
            ),
            MessageError::Disconnected => f.write_str("the replica disconnected"),
            MessageError::NotServed => {
                write!(
                    f,
                    "timed out waiting for the {subject} to start serving the topic"
                )
            }
            MessageError::Lookup(LockError::Timeout) => {
                write!(
                    f,
                    "timed out looking up the {subject}'s replica; check the node's health or its log"
                )
            }
            MessageError::Lookup(error) => error.fmt(f),
            cause => cause.fmt(f),
        }
    }
}

impl std::error::Error for RequestError {}

impl From<Closed> for MessageError {
    fn from(Closed: Closed) -> Self {
        Self::Closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::DeliveryError;

    #[test]
    fn lock_error_keeps_text_and_retry_delay_of_the_core() {
        let owner = NodeId::from_bytes([1; 16]);
        let left = Duration::from_millis(300);
        let refusals = [
            Refusal::Held {
                token: 7,
                owner,
                left,
                waiting: 9,
            },
            Refusal::Timeout,
            Refusal::NoQuorum {
                answering: 1,
                needed: 2,
            },
            Refusal::NotOpen,
            Refusal::TooManyWaiters(8),
            Refusal::TableFull,
            Refusal::TooManyRequests,
            Refusal::OtherCapacity(2),
            Refusal::Key { len: 0 },
        ];

        for refusal in refusals {
            let error = LockError::from(refusal);
            assert_eq!(
                (error.to_string(), error.retry_after()),
                (refusal.to_string(), refusal.retry_after())
            );
            assert_eq!(
                JobError::<Infallible>::from(error).retry_after(),
                refusal.retry_after()
            );
        }

        assert_eq!(LockError::from(Refusal::Leaving), LockError::Closed);
        assert_eq!(WorkError::Lost(LostReason::Expired).retry_after(), None);
    }

    #[test]
    fn error_from_main_names_the_missing_setting() {
        let text = format!("{:?}", WorkError::from(LockError::NotConfigured));
        assert!(
            text.contains("NotConfigured") && text.contains("QUORATE_WITNESS"),
            "{text}"
        );
    }

    #[test]
    fn only_transient_errors_have_a_retry_delay() {
        let transient = [
            MessageError::Full,
            MessageError::Moved,
            MessageError::Timeout,
            MessageError::Lookup(LockError::NotOpen),
        ];
        for error in transient {
            let delay = error.retry_after();
            assert!(delay.is_some_and(|delay| !delay.is_zero()), "{error:?}");
        }

        let permanent = [
            MessageError::Invalid(String::new()),
            MessageError::BadRequest(String::new()),
            MessageError::BadReply(String::new()),
            MessageError::Lookup(LockError::NotConfigured),
            MessageError::Closed,
        ];
        for error in permanent {
            assert_eq!(error.retry_after(), None, "{error:?}");
        }
    }

    #[test]
    fn message_may_have_run_when_it_may_have_reached_its_receiver() {
        use DeliveryError as Error;

        let text = String::new;
        let at_receiver = [
            Error::Failed(text()),
            Error::Panicked(text()),
            Error::BadReply(text()),
            Error::Dropped,
            Error::Moved,
            Error::TooSlow,
        ];
        for error in at_receiver
            .into_iter()
            .chain([Error::Timeout, Error::Disconnected, Error::Leaving])
        {
            assert!(error.may_have_run() && MessageError::from(error).may_have_run());
        }

        let at_receiver = [
            Error::NotServed,
            Error::NoHolder,
            Error::BadRequest(text()),
            Error::StartFailed(text()),
        ];
        for error in at_receiver.into_iter().chain([
            Error::Full,
            Error::Unreachable,
            Error::TooLarge,
            Error::NoQuorum,
            Error::NotReady,
        ]) {
            assert!(!error.may_have_run() && !MessageError::from(error).may_have_run());
        }
    }
}
