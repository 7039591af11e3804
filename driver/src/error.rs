//! Errors of the public API.
//!
//! Each message is complete: it contains the text of the error that caused it. So `source` returns no error whose text
//! would appear twice in a log.

use alloc::string::String;
use alloc::sync::Arc;
use core::net::SocketAddr;
use quorate_core::{
    ConfigError, DeliveryError, Duration, LockError, LostReason, NotReady, ReplyRefusal, SendRefusal,
};
use std::io;

/// This node has left the cluster, is leaving it, or its driver has stopped.
///
/// A call that returns this error directly has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node has left the cluster")]
pub struct Closed;

/// A node could not be started. Nothing was sent, and no task is running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings are invalid. The error lists all faults.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The address in `bind` cannot be bound: it is in use, does not belong to this machine, or is not permitted.
    #[error("bind = {addr}: {error}")]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// The error of the operating system.
        error: io::Error,
    },
    /// The operating system refused another resource that the node needs.
    #[error("{what}: {error}")]
    System {
        /// Name of the resource.
        what: &'static str,
        /// The error of the operating system.
        error: io::Error,
    },
    /// The future was polled outside the runtime that it needs.
    #[error("no {0} runtime: call this from within one")]
    NoRuntime(&'static str),
}

/// The cluster is not ready, and waiting longer does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadyError {
    /// The node left before the cluster was ready.
    #[error(transparent)]
    Closed(#[from] Closed),
    /// No member was found, and none can be found with the settings of this node and its seeds.
    ///
    /// Either the keys differ ([`NotReady::UnknownKey`]), or all seeds have IPv6 addresses and `bind` is IPv4 only
    /// ([`NotReady::AddressFamily`]). The node continues to try. In the first case, `set_keys` with the right key
    /// ring solves the problem.
    #[error("no member found: {0}")]
    Misconfigured(NotReady),
}

/// A message was not delivered, or a request got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The message was refused at once. Nothing was sent.
    #[error(transparent)]
    Refused(SendRefusal),
    /// The message was not acknowledged, or no reply arrived. The variant shows whether the peer may still have
    /// received the message.
    #[error(transparent)]
    Undelivered(DeliveryError),
    /// The node is leaving or has left. A message in flight may still have arrived.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// A reply was not accepted by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplyError {
    /// The message is not a request, so its sender does not wait for a reply.
    #[error("the message is not a request")]
    NotARequest,
    /// The reply was refused at once. The request is closed without a reply, and times out at its sender.
    #[error(transparent)]
    Refused(#[from] ReplyRefusal),
    /// The command queue of the driver is full. Only [`Incoming::reply_now`](crate::Incoming::reply_now) returns
    /// this. The request is closed without a reply, and times out at its sender.
    #[error("too many commands wait for the driver")]
    Busy,
    /// The node is leaving or has left.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// A call of a [`Topic`](crate::Topic) has failed. Texts from another node have at most 1,024 bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TopicError {
    /// The name of the topic is empty or too long.
    #[error("the name of the topic has {len} bytes; allowed: 1 to 255")]
    Name {
        /// Length of the name in bytes.
        len: usize,
    },
    /// Another call of [`serve`](crate::Topic::serve) serves this topic on this node.
    #[error("this node already serves the topic")]
    AlreadyServed,
    /// The message was not delivered, or no answer arrived.
    #[error(transparent)]
    Send(#[from] SendError),
    /// A message for all nodes was not sent to the members, but this node may have handled it.
    #[error("only this node may have received the message: {0}")]
    OnlyThisNode(SendError),
    /// The receiver does not serve the topic, or shuts down.
    #[error("the receiver does not serve the topic")]
    NotServed,
    /// The queue of the topic is full at the receiver.
    #[error("the receiver's queue for the topic is full")]
    QueueFull,
    /// The election had no leader, or the shard had no owner, until the timeout.
    #[error("no replica holds the election or shard")]
    NoHolder,
    /// The leader of the election, or the owner of the shard, could not be looked up.
    #[error("the receiver is not known: {0}")]
    Lookup(LockError),
    /// The shard does not exist, or the replicas use another number of shards.
    #[error(transparent)]
    Shard(ShardError),
    /// The sender cannot write the request, or the receiver cannot read it.
    #[error("the request cannot be written or read: {0}")]
    BadRequest(String),
    /// The handler returned an error with this text.
    #[error("the handler has failed: {0}")]
    Failed(String),
    /// The handler panicked with this message.
    #[error("the handler has panicked: {0}")]
    Panicked(String),
    /// The handler was dropped before its end, together with the future of [`serve`](crate::Topic::serve), or
    /// because the election or shard of its request was lost.
    #[error("the handler was dropped before it had replied")]
    Dropped,
    /// The handler has finished, but its reply cannot be written or read, or is too large.
    #[error("the reply cannot be written or read: {0}")]
    BadReply(String),
}

impl TopicError {
    /// Returns whether a handler may have begun to work on the request. If not, the request can safely be sent again.
    pub const fn may_have_run(&self) -> bool {
        match self {
            Self::Send(SendError::Refused(_)) => false,
            Self::Send(SendError::Undelivered(error)) => !matches!(
                error,
                DeliveryError::QueueFull | DeliveryError::TooLarge | DeliveryError::NoQuorum
            ),
            Self::Send(_)
            | Self::OnlyThisNode(_)
            | Self::Failed(_)
            | Self::Panicked(_)
            | Self::Dropped
            | Self::BadReply(_) => true,
            _ => false,
        }
    }
}

/// A call of [`Shards`](crate::Shards) has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShardError {
    /// The number of shards is out of range.
    #[error("the number of shards is {0}; allowed: 1 to 10000")]
    Count(usize),
    /// The shard is not below the number of shards.
    #[error("there is no shard {shard}; allowed: below {count}")]
    NoSuchShard {
        /// The requested shard.
        shard: usize,
        /// The number of shards.
        count: usize,
    },
    /// The replicas that began earlier use this name with another number of shards.
    #[error(
        "this replica has {own} shards, but earlier replicas have {others}: use their number, or stop them first"
    )]
    OtherCount {
        /// The number of shards of this replica.
        own: usize,
        /// The number of shards of the earlier replicas. 0 if the lock `NAME/replicas` is used for something else.
        others: usize,
    },
    /// A call for a lock was refused. For example, the node has no setting for locks, or the name is too long.
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// A lock was not acquired, and the request does not wait for it any longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AcquireError {
    /// The request was refused. The usual reasons are [`LockError::Held`] and [`LockError::Timeout`].
    #[error(transparent)]
    Refused(LockError),
    /// The node is leaving or has left.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// A lock is not held. This is final: the next acquisition returns a lock with another token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotHeld {
    /// The lock was released: its guard was released or dropped.
    #[error("the lock was released")]
    Released,
    /// The lock was lost. Another owner may hold it now.
    #[error("the lock was lost: {0}")]
    Lost(LostReason),
}

/// A lock was lost before its release, or the release was not confirmed. In both cases the lock is no longer held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReleaseError {
    /// The lock was lost before the release. Another holder may have had it at the same time.
    #[error("the lock was lost: {0}")]
    Lost(LostReason),
    /// The lock was held until the release, so the work under it is valid. But the group has not confirmed the release,
    /// mostly for lack of a quorum. The node retransmits the release as long as the node and the group exist.
    #[error(
        "the cluster has not confirmed the release: the lock stays taken until its lease ends, unless the release still arrives"
    )]
    Unconfirmed,
}

/// Work under a lock was not done, or not completed in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WithLockError {
    /// The lock was not acquired. The work was not started.
    #[error(transparent)]
    NotAcquired(#[from] AcquireError),
    /// The lock was lost, or was not renewed until shortly before its lease ended. The work was dropped before it was
    /// complete, or finished too late.
    #[error("the work was stopped: the lock was lost: {0}")]
    Lost(LostReason),
}

/// A run of a planned job was not done, or is not recorded. Another replica can do it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OnceError<E> {
    /// The lock of the job was not acquired, or the run may not begin. The work was not started.
    #[error(transparent)]
    NotAcquired(#[from] AcquireError),
    /// The lock was lost, and the work was dropped before it was complete.
    #[error("the work was stopped: the lock was lost: {0}")]
    Lost(LostReason),
    /// The work returned this error.
    #[error("the work failed: {0}")]
    Failed(E),
    /// The work is complete, but the group has not recorded it in time. Another replica may do it again.
    #[error("the work is done, but the cluster may not have recorded it: another replica may do it again")]
    NotRecorded,
}

impl WithLockError {
    /// Returns the minimum time after which a retry makes sense. `None` if the same call would fail again, or if the
    /// work has begun: only the application knows whether it may run twice.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::NotAcquired(error) => error.retry_after(),
            Self::Lost(_) => None,
        }
    }
}

impl<E> OnceError<E> {
    /// Returns the minimum time after which a retry makes sense, as [`WithLockError::retry_after`] does.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::NotAcquired(error) => error.retry_after(),
            Self::Lost(_) | Self::Failed(_) | Self::NotRecorded => None,
        }
    }
}

/// The driver stopped without a call that requested it.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DriverError {
    /// The socket failed continuously for ten seconds.
    #[error("the socket failed for good: {0}")]
    Socket(Arc<io::Error>),
    /// The driver's task was dropped: its runtime was shut down, or the task panicked.
    #[error("the driver task has ended: its runtime was shut down, or it panicked")]
    Aborted,
}

// For callers, `Leaving` is the same case whether the node refused the operation or ended it.
impl From<SendRefusal> for SendError {
    fn from(refusal: SendRefusal) -> Self {
        match refusal {
            SendRefusal::Leaving => Self::Closed(Closed),
            refusal => Self::Refused(refusal),
        }
    }
}

impl From<DeliveryError> for SendError {
    fn from(error: DeliveryError) -> Self {
        match error {
            DeliveryError::Leaving => Self::Closed(Closed),
            error => Self::Undelivered(error),
        }
    }
}

impl SendError {
    /// Returns the minimum time after which a retry makes sense.
    ///
    /// `None` if the same call would fail again, or if the peer may have received the message. In the second case, only
    /// the application knows whether the message may arrive twice.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refused(refusal) => refusal.retry_after(),
            Self::Undelivered(error) => error.retry_after(),
            Self::Closed(_) => None,
        }
    }
}

impl From<Closed> for LockError {
    fn from(Closed: Closed) -> Self {
        Self::Leaving
    }
}

impl From<LockError> for AcquireError {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Leaving => Self::Closed(Closed),
            error => Self::Refused(error),
        }
    }
}

impl From<AcquireError> for LockError {
    fn from(error: AcquireError) -> Self {
        match error {
            AcquireError::Refused(error) => error,
            AcquireError::Closed(Closed) => Self::Leaving,
        }
    }
}

impl AcquireError {
    /// Returns the minimum time after which a retry makes sense; `None` if the same call would fail again.
    /// [`LockError::retry_after`] has the details.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refused(error) => error.retry_after(),
            Self::Closed(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterEvent;
    use alloc::boxed::Box;
    use alloc::string::ToString;
    use alloc::vec::Vec;
    use core::error::Error;
    use quorate_core::{ConsensusProblem, KeyError, NodeId, ParseNodeIdError, RejectReason, SeedError};

    #[test]
    fn no_message_repeats_its_source() {
        let io = || io::Error::other("refused by the system");
        let addr = SocketAddr::from(([10, 0, 0, 1], 5000));
        let config = || ConfigError::one("max_seats", 0, "1 to 13");
        let problem = ConsensusProblem::NoQuorum {
            answering: 1,
            needed: 2,
        };
        let not_ready = NotReady::Rejected {
            addr,
            reason: RejectReason::Full,
        };
        let (refused, undelivered) = (SendRefusal::QueueFull { limit: 8 }, DeliveryError::NoQuorum);
        let not_acquired = AcquireError::Refused(LockError::NotOpen);
        let errors: Vec<(Box<dyn Error>, &str)> = Vec::from([
            (StartError::Config(config()).into(), "max_seats = 0"),
            (
                StartError::Bind { addr, error: io() }.into(),
                "refused by the system",
            ),
            (
                StartError::System {
                    what: "socket",
                    error: io(),
                }
                .into(),
                "refused by the system",
            ),
            (StartError::NoRuntime("tokio").into(), "tokio"),
            (ReadyError::Closed(Closed).into(), "left"),
            (ReadyError::Misconfigured(not_ready.clone()).into(), "max_members"),
            (not_ready.into(), "max_members"),
            (NotReady::Undecided(problem.clone()).into(), "quorum"),
            (problem.into(), "quorum"),
            (SendError::Refused(refused).into(), "send_queue_size"),
            (SendError::Undelivered(undelivered).into(), "quorum"),
            (SendError::Closed(Closed).into(), "left"),
            (ReplyError::NotARequest.into(), "request"),
            (ReplyError::Refused(ReplyRefusal::Full).into(), "replies"),
            (ReplyError::Closed(Closed).into(), "left"),
            (not_acquired.into(), "leases"),
            (AcquireError::Closed(Closed).into(), "left"),
            (NotHeld::Lost(LostReason::Revoked).into(), "revoked"),
            (WithLockError::NotAcquired(not_acquired).into(), "leases"),
            (WithLockError::Lost(LostReason::Revoked).into(), "revoked"),
            (
                DriverError::Socket(Arc::new(io())).into(),
                "refused by the system",
            ),
            (DriverError::Aborted.into(), "runtime"),
            (KeyError::Empty.into(), "keys"),
            (SeedError.into(), "host"),
            (ParseNodeIdError.into(), "32"),
        ]);
        for (error, cause) in &errors {
            let mut text = error.to_string();
            assert!(text.contains(cause), "{text}");
            let mut next = error.source();
            while let Some(source) = next {
                let inner = source.to_string();
                assert!(!text.contains(&inner), "{text:?} repeats its source");
                (text, next) = (inner, source.source());
            }
        }
    }

    #[test]
    fn texts_are_correct_for_one_item() {
        let (one, needed) = (1, 2);
        let owner = NodeId::from_bytes([1; 16]);
        let texts = [
            ConsensusProblem::TooFewVoters { ready: one, needed }.to_string(),
            ConsensusProblem::NoQuorum {
                answering: one,
                needed,
            }
            .to_string(),
            LockError::NoQuorum {
                answering: one,
                needed,
            }
            .to_string(),
            LockError::Metadata { len: 600, pairs: one }.to_string(),
            LockError::Held {
                token: 7,
                owner,
                left: Duration::ZERO,
                waiting: 1,
            }
            .to_string(),
            KeyError::Length(one).to_string(),
            ClusterEvent::QuorumChanged {
                has_quorum: true,
                present: one,
            }
            .to_string(),
            ClusterEvent::Lagged(1).to_string(),
        ];
        for text in texts {
            for plural in ["voters", "pairs", "requests", "bytes", "events"] {
                let wrong = alloc::format!(" 1 {plural}");
                assert!(!alloc::format!(" {text}").contains(&wrong), "{text}");
            }
        }
    }

    #[test]
    fn only_temporary_errors_have_retry_delay() {
        let refused = LockError::TableFull;
        assert_eq!(AcquireError::from(refused).retry_after(), refused.retry_after());
        assert_eq!(AcquireError::Closed(Closed).retry_after(), None);
        let full = SendRefusal::QueueFull { limit: 8 };
        assert!(SendError::from(full).retry_after().is_some());
        let unknown = SendRefusal::UnknownPeer(NodeId::from_bytes([1; 16]));
        assert_eq!(SendError::from(unknown).retry_after(), None);
        let no_quorum = SendError::from(DeliveryError::NoQuorum);
        assert_eq!(no_quorum.retry_after(), Some(Duration::ZERO));
        // The peer may have processed the request.
        assert_eq!(SendError::from(DeliveryError::Timeout).retry_after(), None);
    }

    #[test]
    fn work_is_retried_only_when_it_has_not_begun() {
        let (refused, lost) = (AcquireError::Refused(LockError::NotOpen), LostReason::Expired);
        let second = Some(Duration::from_secs(1));
        assert_eq!(WithLockError::from(refused).retry_after(), second);
        assert_eq!(OnceError::<()>::from(refused).retry_after(), second);
        assert_eq!(WithLockError::Lost(lost).retry_after(), None);
        assert_eq!(OnceError::<()>::Lost(lost).retry_after(), None);
    }
}
