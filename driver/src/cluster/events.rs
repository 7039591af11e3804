//! Events of the cluster, and the queues that deliver them to subscribers.

use super::shared::Handle;
use super::slot::lock;
use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::future::poll_fn;
use core::net::SocketAddr;
use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use futures_core::Stream;
use quorate_core::{
    AbandonReason, BootstrapRefusal, ConsensusProblem, Duration, Event, GroupId, KeyId, LeaderLostReason,
    LeaveReason, LockKey, LostReason, Member, NodeId, NotReady, QuarantineReason, RejectReason, ReplicaId,
};
use std::sync::Mutex;

/// Maximum number of unread events per subscriber.
const EVENT_QUEUE: usize = 1024;

/// An event in the cluster, or a warning about this node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum ClusterEvent {
    /// A process became a member. For each id, `MemberJoined` and `MemberLeft` strictly alternate.
    MemberJoined(Member),
    /// The name, metadata or address of a member changed.
    MemberUpdated(Member),
    /// A process is no longer a member.
    MemberLeft {
        /// The last known state of the member.
        member: Member,
        /// Why the process is no longer a member.
        reason: LeaveReason,
    },
    /// A quorum was reached or lost.
    QuorumChanged {
        /// Whether a quorum is present now.
        has_quorum: bool,
        /// Number of live voters, including this node if it is a voter.
        present: usize,
    },
    /// Discovery has tried all seeds and has requested the members from those that answered. Reported once per node.
    Ready,
    /// Messages from a member to this node were lost, or may have been. Reload all data that messages keep up to
    /// date.
    ///
    /// Possible causes: this process was paused, was disconnected, or reads its messages too slowly. Later messages
    /// arrive, or their loss is reported in the same way.
    MessagesLost {
        /// The sender.
        from: NodeId,
    },
    /// A seed name could not be resolved, or has no address. The node tries again.
    ResolveFailed {
        /// The host name, without port.
        host: String,
    },
    /// A process of this cluster is excluded because its settings or protocol versions differ. It is not a member.
    Quarantined {
        /// The process.
        id: NodeId,
        /// The address of the process.
        addr: SocketAddr,
        /// All differences.
        reasons: Vec<QuarantineReason>,
    },
    /// A quarantined process has departed, or its settings and versions now match.
    QuarantineEnded {
        /// The process.
        id: NodeId,
    },
    /// A process at this address encrypts with a key that this node does not have. One of the two missed a key
    /// rotation.
    UnknownKey {
        /// The address of the process.
        addr: SocketAddr,
        /// The id of the key.
        key: KeyId,
    },
    /// This node is not ready 5 s after its start, for the given reason. Repeated every 30 s until the node is ready.
    NotReady(NotReady),
    /// A process refused the connection of this node.
    Rejected {
        /// The address of the process.
        addr: SocketAddr,
        /// Why it refused.
        reason: RejectReason,
    },
    /// The leader of the group changed, or is no longer known.
    LeaderChanged {
        /// The leader, which can be this node. `None` if no leader is known.
        leader: Option<NodeId>,
        /// The current term.
        term: u64,
        /// Why no leader is known. `None` if there is a leader.
        reason: Option<LeaderLostReason>,
    },
    /// A replica got a seat of the group, or lost it. Not reported for the seats that the group has when this node joins
    /// it: [`Cluster::status`](crate::Cluster::status) returns all seats.
    SeatChanged {
        /// The replica.
        replica: ReplicaId,
        /// Whether it has a seat now.
        has_seat: bool,
    },
    /// This node left its group and deleted the state of that group. Next, it joins another group or bootstraps one.
    GroupAbandoned {
        /// The abandoned group.
        group: GroupId,
        /// Why the node abandoned it.
        reason: AbandonReason,
    },
    /// Two groups of this cluster met, and both have a quorum. One of them yields.
    ///
    /// At some time, more than `cluster_size` + `surge` voters were alive. Without `cluster_size`, the two groups
    /// were bootstrapped independently.
    ConflictDetected {
        /// The group of this node.
        ours: GroupId,
        /// The other group.
        theirs: GroupId,
    },
    /// This node is ready to bootstrap a group, but must not. Reported once per reason, until that reason no longer
    /// applies.
    BootstrapRefused {
        /// Why the node must not bootstrap a group.
        reason: BootstrapRefusal,
    },
    /// For a minute, more voters have been alive than `cluster_size` and `surge` allow. A network failure can give one
    /// lock to two holders then. Reported again only if the surplus ends and returns.
    SurplusVoters {
        /// Number of live voters.
        seen: usize,
        /// Maximum number of live voters.
        allowed: usize,
    },
    /// The wall clock of a peer differs from the clock of this node by more than an hour.
    ///
    /// Only lock tokens and planned runs depend on wall clocks. Tokens can decrease if all voters stop and the first
    /// one to restart has the clock that is behind.
    ClockSkewed {
        /// The peer.
        id: NodeId,
        /// The difference between the clocks.
        #[cfg_attr(
            feature = "serde",
            serde(serialize_with = "quorate_core::serialize::duration")
        )]
        by: Duration,
    },
    /// A lock of this node is at risk: no renewal was answered for two thirds of its lease.
    LockAtRisk {
        /// The key of the lock.
        key: LockKey,
        /// The token of the lock.
        #[cfg_attr(feature = "serde", serde(serialize_with = "quorate_core::serialize::text"))]
        token: u64,
        /// Time until the lock is lost, unless a renewal is answered before.
        #[cfg_attr(
            feature = "serde",
            serde(serialize_with = "quorate_core::serialize::duration")
        )]
        left: Duration,
    },
    /// This node lost a lock that it did not release. Unless the lease has expired, the next holder gets the lock
    /// only when the guard is dropped or the lease has ended.
    LockLost {
        /// The key of the lock.
        key: LockKey,
        /// The token of the lock.
        #[cfg_attr(feature = "serde", serde(serialize_with = "quorate_core::serialize::text"))]
        token: u64,
        /// Why the lock was lost.
        reason: LostReason,
    },
    /// This subscriber read too slowly, and this number of events was lost before the next one.
    /// [`Cluster::members`](crate::Cluster::members) returns the current members.
    Lagged(u64),
}

impl ClusterEvent {
    /// Converts an event for subscribers. Returns `None` for the outcome of a command, which only its caller gets.
    pub(crate) fn from_core(event: Event) -> Option<Self> {
        Some(match event {
            Event::MemberJoined(member) => Self::MemberJoined(member),
            Event::MemberUpdated(member) => Self::MemberUpdated(member),
            Event::MemberLeft { member, reason } => Self::MemberLeft { member, reason },
            Event::QuorumChanged { has_quorum, present } => Self::QuorumChanged { has_quorum, present },
            Event::Ready => Self::Ready,
            Event::MessagesLost { from } => Self::MessagesLost { from },
            Event::ResolveFailed { host } => Self::ResolveFailed { host },
            Event::Quarantined { id, addr, reasons } => Self::Quarantined { id, addr, reasons },
            Event::QuarantineEnded { id } => Self::QuarantineEnded { id },
            Event::UnknownKey { addr, key } => Self::UnknownKey { addr, key },
            Event::NotReady(reason) => Self::NotReady(reason),
            Event::Rejected { addr, reason } => Self::Rejected { addr, reason },
            Event::LeaderChanged { leader, term, reason } => Self::LeaderChanged { leader, term, reason },
            Event::SeatChanged { replica, has_seat } => Self::SeatChanged { replica, has_seat },
            Event::GroupAbandoned { group, reason } => Self::GroupAbandoned { group, reason },
            Event::ConflictDetected { ours, theirs } => Self::ConflictDetected { ours, theirs },
            Event::BootstrapRefused { reason } => Self::BootstrapRefused { reason },
            Event::SurplusVoters { seen, allowed } => Self::SurplusVoters { seen, allowed },
            Event::ClockSkewed { id, by } => Self::ClockSkewed { id, by },
            _ => return None,
        })
    }
}

impl fmt::Display for ClusterEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MemberJoined(member) => write!(f, "{} at {} became a member", member.id, member.addr),
            Self::MemberUpdated(member) => {
                write!(
                    f,
                    "{} changed its name, metadata or address; it is at {}",
                    member.id, member.addr
                )
            }
            Self::MemberLeft { member, reason } => {
                write!(
                    f,
                    "{} at {} is no longer a member: {reason}",
                    member.id, member.addr
                )
            }
            Self::QuorumChanged {
                has_quorum: true,
                present,
            } => write!(f, "a quorum is present (voters that answer: {present})"),
            Self::QuorumChanged { present, .. } => {
                write!(
                    f,
                    "the quorum was lost (voters that answer: {present}): start the others"
                )
            }
            Self::Ready => f.write_str("all seeds were tried"),
            Self::MessagesLost { from } => write!(
                f,
                "messages from {from} were lost, or may have been: load the data again that they keep up to date"
            ),
            Self::ResolveFailed { host } => {
                write!(
                    f,
                    "the seed {host} was not resolved: correct the name, or repair the DNS server"
                )
            }
            Self::Quarantined { id, addr, reasons } => {
                write!(f, "{id} at {addr} cannot be a member")?;
                for (i, reason) in reasons.iter().enumerate() {
                    write!(f, "{} {reason}", if i == 0 { ":" } else { ";" })?;
                }
                Ok(())
            }
            Self::QuarantineEnded { id } => write!(f, "{id} can be a member again, or has departed"),
            Self::UnknownKey { addr, key } => {
                write!(
                    f,
                    "{addr} uses the unknown key {key}: give all nodes the same keys"
                )
            }
            Self::NotReady(reason) => write!(f, "this node is not ready: {reason}"),
            Self::Rejected { addr, reason } => write!(f, "{addr} refused this node: {reason}"),
            Self::LeaderChanged {
                leader: Some(leader),
                term,
                ..
            } => write!(f, "{leader} leads the group in term {term}"),
            Self::LeaderChanged { term, reason, .. } => {
                write!(f, "the group has no known leader in term {term}")?;
                reason.map_or(Ok(()), |reason| write!(f, ": {reason}"))
            }
            Self::SeatChanged {
                replica,
                has_seat: true,
            } => write!(f, "{replica} has got a seat of the group"),
            Self::SeatChanged { replica, .. } => write!(f, "{replica} has lost its seat of the group"),
            Self::GroupAbandoned { group, reason } => {
                write!(f, "this node abandoned the group {group}: {reason}")
            }
            Self::ConflictDetected { ours, theirs } => write!(
                f,
                "the groups {ours} and {theirs} have met: run no more voters than cluster_size and surge allow"
            ),
            Self::BootstrapRefused { reason } => write!(f, "this node must not form a group: {reason}"),
            &Self::SurplusVoters { seen, allowed } => {
                ConsensusProblem::SurplusVoters { seen, allowed }.fmt(f)
            }
            Self::ClockSkewed { id, by } => write!(
                f,
                "the wall clock of {id} differs by {} s: set both clocks",
                by.as_secs()
            ),
            Self::LockAtRisk { key, token, left } => write!(
                f,
                "the lock {key:?} (token {token}) is lost in {} ms unless it is renewed",
                left.as_millis()
            ),
            Self::LockLost { key, token, reason } => {
                write!(f, "the lock {key:?} (token {token}) was lost: {reason}")
            }
            Self::Lagged(count) => write!(f, "events were lost, because they were read too slowly: {count}"),
        }
    }
}

/// The event queue of one subscriber.
#[derive(Debug, Default)]
pub(crate) struct Subscriber(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    events: VecDeque<ClusterEvent>,
    lost: u64,
    closed: bool,
    waker: Option<Waker>,
}

impl Subscriber {
    pub(crate) fn push(&self, event: ClusterEvent) {
        let mut queue = lock(&self.0);
        if queue.events.len() == EVENT_QUEUE {
            queue.events.pop_front();
            queue.lost += 1;
        }
        queue.events.push_back(event);
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn close(&self) {
        let mut queue = lock(&self.0);
        queue.closed = true;
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        let mut queue = lock(&self.0);
        if queue.lost > 0 {
            return Poll::Ready(Some(ClusterEvent::Lagged(core::mem::take(&mut queue.lost))));
        }
        if let Some(event) = queue.events.pop_front() {
            return Poll::Ready(Some(event));
        }
        if queue.closed {
            return Poll::Ready(None);
        }
        queue.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// A stream of the events since the call of [`Cluster::events`](crate::Cluster::events).
///
/// The stream ends when the node has left the cluster. It is a [handle](crate::Cluster) that keeps the node running.
///
/// # Limits
/// Stores up to 1,024 unread events. Beyond that, the oldest events are lost, and [`ClusterEvent::Lagged`] reports
/// their number.
#[derive(Debug)]
pub struct Events {
    subscriber: Arc<Subscriber>,
    _handle: Arc<Handle>,
}

impl Events {
    pub(crate) fn new(handle: Arc<Handle>) -> Self {
        let subscriber = Arc::new(Subscriber::default());
        handle.shared.subscribe(&subscriber);
        Self {
            subscriber,
            _handle: handle,
        }
    }

    /// Waits for the next event. Returns `None` when the node has left and all events were read.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no event.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        poll_fn(|cx| self.subscriber.poll_next(cx)).await
    }
}

impl Stream for Events {
    type Item = ClusterEvent;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        self.subscriber.poll_next(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagged_reports_lost_events_when_queue_overflows() {
        let subscriber = Subscriber::default();
        let id = |i: u128| NodeId::from_bytes(i.to_be_bytes());
        for i in 0..EVENT_QUEUE as u128 + 3 {
            subscriber.push(ClusterEvent::QuarantineEnded { id: id(i) });
        }
        subscriber.close();
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(
            subscriber.poll_next(&mut cx),
            Poll::Ready(Some(ClusterEvent::Lagged(3)))
        );
        for i in 3..EVENT_QUEUE as u128 + 3 {
            let event = ClusterEvent::QuarantineEnded { id: id(i) };
            assert_eq!(subscriber.poll_next(&mut cx), Poll::Ready(Some(event)));
        }
        assert_eq!(subscriber.poll_next(&mut cx), Poll::Ready(None));
    }
}
