//! Cluster events and their reasons.

use crate::LostReason;
use crate::base::{Duration, GroupId, NodeId, RaftId};
use crate::config::KeyId;
use crate::status::{BootstrapRefusal, ConsensusProblem, Member, NotReady, QuarantineReason, RejectReason};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::SocketAddr;
#[cfg(feature = "std")]
use {crate::base::WallTime, std::time::SystemTime};

/// An event in the cluster, or a warning about this node.
///
/// `LockAtRisk`, `LockLost`, `Lagged` and the events about job runs occur only in streams from
/// `Cluster::events`. A sans-IO node reports on its locks with `Event::Lock`, and never drops an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum ClusterEvent {
    /// A process became a member. For each id, `MemberJoined` and `MemberLeft` strictly alternate.
    MemberJoined(Member),
    /// A member's address, state or metadata changed, it began to leave, or this node learned its name, zone or
    /// release.
    MemberUpdated(Member),
    /// A process is no longer a member.
    #[non_exhaustive]
    MemberLeft {
        /// The member's last known state.
        member: Member,
        /// Why the process is no longer a member.
        reason: LeaveReason,
    },
    /// A quorum was reached or lost; see [`Node::has_quorum`](crate::Node::has_quorum).
    #[non_exhaustive]
    QuorumChanged {
        /// Whether a quorum is present now.
        has_quorum: bool,
        /// Number of live voters, including this node if it is a voter.
        present: usize,
    },
    /// All seeds have been tried, and those that answered have sent their member lists. The node waits for
    /// those lists until 10 s after startup. Reported once per node.
    Ready,
    /// This node may have missed a broadcast or a cast. Reload any data that you keep up to date through messages.
    ///
    /// It is the only event that a cache has to watch once it has loaded. The possible causes are:
    ///
    /// - This node was paused or partitioned, or a sender did not know it yet, as is common right after a start.
    /// - A member has returned after a pause or a partition, so there may have been senders on its side.
    /// - A process failed, or left before it had delivered everything.
    /// - This node was too slow, so that a message expired or a broadcast skipped it.
    /// - A message was too large or could not be decoded, or its handler failed or was dropped.
    /// - A topic is now served whose messages were refused earlier.
    ///
    /// Requests cause no such event. Neither does a member that leaves with everything delivered, or the crash of
    /// one that [may not cast](crate::Config#structfield.may_cast).
    ///
    /// `Cluster::events` merges losses into at most one event per second, and one always follows the last loss. If
    /// older messages from the sender have yet to be handled, the event is repeated after them, because they could
    /// overwrite what you have reloaded. A node gets no event before it has served a topic.
    ///
    /// A sans-IO node reports each loss on its own, and leaves the last two causes to its application.
    #[non_exhaustive]
    MessagesLost {
        /// The sender, which can be this node. `None` if any sender may be affected.
        from: Option<NodeId>,
        /// The topic. `None` if any topic may be affected.
        topic: Option<String>,
    },
    /// A seed name could not be resolved, has no addresses, or is taking more than 10 s to resolve. The node
    /// retries after `refresh_interval`, and still accepts a late answer.
    #[non_exhaustive]
    ResolveFailed {
        /// The host name, without the port.
        host: String,
        /// What went wrong, usually in the resolver's own words.
        reason: String,
    },
    /// A seed address leads to a different node from one time to the next, as the ClusterIP of a Kubernetes
    /// Service does. Each node reaches only one other node through it, so the replicas may form several
    /// clusters. Reported once per address.
    #[non_exhaustive]
    VirtualSeed {
        /// The seed's address.
        addr: SocketAddr,
    },
    /// A process of this cluster is excluded because its settings or protocol versions differ. It is not a
    /// member.
    #[non_exhaustive]
    Quarantined {
        /// The process.
        id: NodeId,
        /// The process's address.
        addr: SocketAddr,
        /// All differences.
        reasons: Vec<QuarantineReason>,
    },
    /// A quarantined process has departed, or its settings and versions now match.
    #[non_exhaustive]
    QuarantineEnded {
        /// The process.
        id: NodeId,
    },
    /// A process at this address encrypts with a key that this node does not have, so one of the two missed a
    /// key rotation. Reported at most once every 10 s per address.
    #[non_exhaustive]
    UnknownKey {
        /// The process's address.
        addr: SocketAddr,
        /// The key's id.
        key: KeyId,
    },
    /// This node is still not ready 5 s after startup, for the given reason. Repeated every 30 s until it is
    /// ready.
    NotReady(NotReady),
    /// A process refused this node's connection.
    #[non_exhaustive]
    Rejected {
        /// The process's address.
        addr: SocketAddr,
        /// Why it refused.
        reason: RejectReason,
    },
    /// The coordinator changed, or is no longer known.
    #[non_exhaustive]
    CoordinatorChanged {
        /// The coordinator, which can be this node. `None` if no coordinator is known.
        coordinator: Option<NodeId>,
        /// The current term.
        term: u64,
        /// Why no coordinator is known. `None` if there is a coordinator.
        reason: Option<CoordinatorLostReason>,
    },
    /// This node was the standby in a cluster with two voters, and has taken over from the coordinator
    /// through the witness. All locks are kept.
    #[non_exhaustive]
    Promoted {
        /// The term in which this node is the coordinator.
        term: u64,
        /// Why it replaced the coordinator.
        reason: CoordinatorLostReason,
    },
    /// A node became a voter, or stopped being one. A joining node also reports the past changes that it replays.
    #[doc(hidden)]
    #[non_exhaustive]
    VoterChanged {
        /// The node.
        voter: RaftId,
        /// Whether it is a voter now.
        is_voter: bool,
    },
    /// This node discarded its lock state: the list of voters and its copy of the lock table. It will get new
    /// state from the current coordinator, or help to re-form the cluster.
    ///
    /// All lock holders on this node have to stop.
    #[non_exhaustive]
    LockStateAbandoned {
        /// Identifies the discarded state.
        #[doc(hidden)]
        group: GroupId,
        /// Why the node discarded it.
        reason: AbandonReason,
    },
    /// A split brain was detected: the cluster had split into two sides, each with its own quorum and
    /// coordinator, and they have now reconnected. One side yields.
    ///
    /// This means that, at some point, more voters were alive than `cluster_size` or `voters` allows. With
    /// best-effort locks, it means that the network was partitioned.
    #[non_exhaustive]
    ConflictDetected {
        /// This node's side.
        #[doc(hidden)]
        ours: GroupId,
        /// The other side.
        #[doc(hidden)]
        theirs: GroupId,
    },
    /// This node is ready to form a cluster, but refuses to. Each reason is reported once for as long as it
    /// applies.
    #[non_exhaustive]
    BootstrapRefused {
        /// Why the node refuses.
        reason: BootstrapRefusal,
    },
    /// More voters are members than `cluster_size` or `voters` allows. A process that has just crashed still
    /// counts for `heartbeat_timeout`. Reported again only if the surplus goes away and comes back.
    #[non_exhaustive]
    SurplusVoters {
        /// Number of live voters.
        seen: usize,
        /// Maximum number of live voters.
        allowed: usize,
    },
    /// The witness has started failing, for this node or for the coordinator. The problem is always
    /// [`ConsensusProblem::WitnessFails`]. Reported again when the effect on locks changes.
    WitnessFailed(ConsensusProblem),
    /// The witness is working again.
    WitnessRecovered,
    /// The witness may have lost its last writes: it has failed over or was restored, or Postgres has
    /// restarted while no replica was running, which looks like a restore. A healthy cluster keeps its locks.
    /// Otherwise locks return `max_ttl` after this event. Reported by each node that reads the record before
    /// it is rewritten.
    WitnessMoved,
    /// The witness record has fencing tokens above 2^53, which only builds from before version 0.1 wrote.
    /// Tokens restart from the clock, so they fall once. Reset the highest token in every store that checks
    /// them. Reported by each node that reads the record before it is rewritten.
    TokensReset,
    /// The cluster has more jobs than fit in the witness record, so a full shutdown would forget the jobs
    /// with the oldest runs. Only the coordinator reports this.
    WitnessFull,
    /// Another process's witness record is a copy of this node's; see [`ConsensusProblem::WitnessCopied`].
    #[non_exhaustive]
    WitnessCopied {
        /// The address of that process.
        addr: SocketAddr,
    },
    /// A voter answers small datagrams, but full-size ones are lost in at least one direction. Large messages
    /// and the lock log cannot get through.
    #[non_exhaustive]
    LargeDatagramsLost {
        /// The voter's address.
        addr: SocketAddr,
    },
    /// Batches of datagrams from this node were being lost while single datagrams arrived, so the node has
    /// stopped using [segmentation offload](crate::Config::segmentation_offload). Reported once per node.
    OffloadDisabled,
    /// A member is alive, but has not acknowledged this node's messages for 5 s. Messages and requests
    /// between the two nodes fail, because they are not relayed. Reported again only if the path recovers and
    /// then breaks again.
    #[non_exhaustive]
    MemberUnreachable {
        /// The member.
        id: NodeId,
        /// The member's address.
        addr: SocketAddr,
    },
    /// A peer's wall clock differs from this node's by more than an hour.
    ///
    /// Only fencing tokens and job runs depend on wall clocks. Tokens can decrease if all voters stop and the
    /// first to restart is the one whose clock is behind.
    #[non_exhaustive]
    ClockSkewed {
        /// The peer.
        id: NodeId,
        /// The difference between the clocks.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::duration"))]
        by: Duration,
    },
    /// One of this node's locks is at risk, because no renewal was answered for two thirds of its lease.
    #[non_exhaustive]
    LockAtRisk {
        /// The lock's key.
        key: String,
        /// The lock's fencing token.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::text"))]
        token: u64,
        /// Time until the lock is lost, unless a renewal is answered first.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::duration"))]
        left: Duration,
    },
    /// This node lost a lock without releasing it. If the lease is still running, the next holder gets the
    /// lock only once the guard and each `Lease` are dropped, or the lease expires.
    #[non_exhaustive]
    LockLost {
        /// The lock's key.
        key: String,
        /// The lock's fencing token.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::text"))]
        token: u64,
        /// Why the lock was lost.
        reason: LostReason,
    },
    /// A job's run succeeded on this node.
    #[cfg(feature = "std")]
    #[non_exhaustive]
    RunFinished {
        /// The job's key.
        key: String,
        /// When the run was due.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::time"))]
        due: SystemTime,
        /// Time from the start of the work until the cluster recorded the run.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::duration"))]
        took: Duration,
    },
    /// This node's attempt at a run failed, because the work returned an error, panicked or timed out. A scheduled job
    /// also reports this when its record prevents the run from starting.
    #[cfg(feature = "std")]
    #[non_exhaustive]
    RunFailed {
        /// The job's key.
        key: String,
        /// When the run was due.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::time"))]
        due: SystemTime,
        /// Which attempt at the run this was, starting at 1. Those of all replicas count.
        attempt: u32,
        /// The error message.
        error: String,
    },
    /// This node's attempt at a run was interrupted, because it lost the lock or the process had to stop.
    /// Another replica can retry the run.
    #[cfg(feature = "std")]
    #[non_exhaustive]
    RunInterrupted {
        /// The job's key.
        key: String,
        /// When the run was due.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::time"))]
        due: SystemTime,
    },
    /// A run is still in progress or waiting on this node, even though a later run of the same job is due. Or a
    /// scheduled run has been waiting for the job's lock for a minute, and no replica has begun it.
    #[cfg(feature = "std")]
    #[non_exhaustive]
    RunOverdue {
        /// The job's key.
        key: String,
        /// When the run was due.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::time"))]
        due: SystemTime,
    },
    /// No replica finished these runs, and none will start them unless you ask for it. The next holder of the job's
    /// lock reports them.
    #[cfg(feature = "std")]
    #[non_exhaustive]
    RunsMissed {
        /// The job's key.
        key: String,
        /// When the last of these runs was due.
        #[cfg_attr(feature = "serde", serde(serialize_with = "crate::serialize::time"))]
        last: SystemTime,
        /// Number of runs. Counting stops at 1,000.
        count: u32,
    },
    /// This subscriber read too slowly and missed this many events before the next one. Call
    /// `Cluster::members` to get the current members.
    Lagged(u64),
}

impl fmt::Display for ClusterEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MemberJoined(member) => write!(f, "member {} joined at {}", member.id, member.addr),
            Self::MemberUpdated(member) => {
                write!(f, "member {} at {} was updated", member.id, member.addr)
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
            } => write!(f, "quorum reached (live voters: {present})"),
            Self::QuorumChanged { present, .. } => {
                write!(
                    f,
                    "quorum lost (live voters: {present}); start the other voters, or check the witness"
                )
            }
            Self::Ready => f.write_str("discovery finished"),
            Self::MessagesLost { from, topic } => {
                f.write_str("messages")?;
                if let Some(from) = from {
                    write!(f, " from {from}")?;
                }
                if let Some(topic) = topic {
                    write!(f, " on topic {topic:?}")?;
                }
                f.write_str(" may have been lost; reload any state that depends on them")
            }
            Self::ResolveFailed { host, reason } => write!(
                f,
                "failed to resolve seed {host} ({reason}); check the name and your DNS settings"
            ),
            Self::VirtualSeed { addr } => write!(
                f,
                "seed {addr} appears to be load-balanced, like a ClusterIP; use a name that resolves to \
                 every replica, such as a headless Service, or remove the seed if you use a witness"
            ),
            Self::Quarantined { id, addr, reasons } => {
                write!(f, "quarantined node {id} at {addr}")?;
                for (index, reason) in reasons.iter().enumerate() {
                    let separator = if index == 0 { ":" } else { ";" };
                    write!(f, "{separator} {reason}")?;
                }
                Ok(())
            }
            Self::QuarantineEnded { id } => write!(f, "node {id} is no longer quarantined"),
            Self::UnknownKey { addr, key } => {
                write!(
                    f,
                    "{addr} is using an unknown key ({key}); give all nodes the same keys"
                )
            }
            Self::NotReady(reason) => write!(f, "this node is not ready: {reason}"),
            Self::Rejected { addr, reason } => write!(f, "{addr} refused this node: {reason}"),
            Self::CoordinatorChanged {
                coordinator: Some(coordinator),
                term,
                ..
            } => write!(f, "{coordinator} is the coordinator in term {term}"),
            Self::CoordinatorChanged { term, reason, .. } => {
                write!(f, "no known coordinator in term {term}")?;
                if let Some(reason) = reason {
                    write!(f, ": {reason}")?;
                }
                Ok(())
            }
            Self::Promoted { term, reason } => {
                write!(
                    f,
                    "this node was promoted from standby to coordinator in term {term}: {reason}"
                )
            }
            Self::VoterChanged {
                voter,
                is_voter: true,
            } => write!(f, "{voter} became a voter"),
            Self::VoterChanged { voter, .. } => write!(f, "{voter} is no longer a voter"),
            Self::LockStateAbandoned { group, reason } => {
                write!(f, "this node discarded its lock state ({group}): {reason}")
            }
            Self::ConflictDetected { ours, theirs } => write!(
                f,
                "split brain: this cluster had two coordinators ({ours} and {theirs}), which may have \
                 granted the same lock; use a witness, or run no more voters than configured"
            ),
            Self::BootstrapRefused { reason } => write!(f, "refusing to form a cluster: {reason}"),
            &Self::SurplusVoters { seen, allowed } => {
                ConsensusProblem::SurplusVoters { seen, allowed }.fmt(f)
            }
            Self::WitnessFailed(problem) => problem.fmt(f),
            Self::WitnessFull => f.write_str(
                "too many jobs to fit in the witness, so the oldest runs will be forgotten if all replicas \
                 stop; use fewer or shorter job keys",
            ),
            &Self::WitnessCopied { addr } => ConsensusProblem::WitnessCopied { addr }.fmt(f),
            Self::WitnessMoved => f.write_str(
                "the witness may have lost writes, because it failed over, was restored, or restarted while \
                 no replica was running; unless a coordinator kept running, locks will be unavailable for \
                 max_ttl",
            ),
            Self::TokensReset => f.write_str(
                "the witness record had fencing tokens above 2^53, so tokens restart from the clock; reset \
                 the highest token in every store that checks them, or it will refuse all writes",
            ),
            Self::WitnessRecovered => f.write_str("the witness recovered"),
            Self::LargeDatagramsLost { addr } => write!(
                f,
                "1200-byte datagrams to or from {addr} are being dropped, while small ones get through; \
                 raise the network or VPN MTU to at least 1280"
            ),
            Self::OffloadDisabled => f.write_str(
                "disabled segmentation offload because batched datagrams were being dropped; set \
                 segmentation_offload to false on this host",
            ),
            Self::MemberUnreachable { id, addr } => write!(
                f,
                "member {id} at {addr} is alive but unreachable from this node; allow UDP between them in \
                 both directions"
            ),
            Self::ClockSkewed { id, by } => write!(
                f,
                "the clock on node {id} differs from this node's by {} s; synchronize the clocks",
                by.as_secs()
            ),
            Self::LockAtRisk { key, token, left } => write!(
                f,
                "lock {key:?} (token {token}) will be lost in {} ms unless it is renewed",
                left.as_millis()
            ),
            Self::LockLost { key, token, reason } => {
                write!(f, "lock {key:?} (token {token}) was lost: {reason}")
            }
            #[cfg(feature = "std")]
            Self::RunFinished { key, due, took } => {
                write!(
                    f,
                    "job {key:?} (due {}) succeeded in {} ms",
                    WallTime::from(*due),
                    took.as_millis()
                )
            }
            #[cfg(feature = "std")]
            Self::RunFailed {
                key,
                due,
                attempt,
                error,
            } => {
                write!(
                    f,
                    "job {key:?} (due {}) failed on attempt {attempt}: {error}",
                    WallTime::from(*due)
                )
            }
            #[cfg(feature = "std")]
            Self::RunInterrupted { key, due } => {
                write!(f, "job {key:?} (due {}) was interrupted", WallTime::from(*due))
            }
            #[cfg(feature = "std")]
            Self::RunOverdue { key, due } => write!(
                f,
                "job {key:?} (due {}) is overdue; check who holds its lock, and whether the work is stuck and \
                 needs a timeout",
                WallTime::from(*due)
            ),
            #[cfg(feature = "std")]
            Self::RunsMissed { key, last, count } => write!(
                f,
                "job {key:?} missed {count} of its runs, the last one due {}; check for failed attempts, \
                 and for periods when locks or replicas were unavailable",
                WallTime::from(*last)
            ),
            Self::Lagged(count) => write!(f, "events were read too slowly ({count} dropped)"),
        }
    }
}

/// Why a process is no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum LeaveReason {
    /// It left the cluster.
    Left,
    /// It stopped answering.
    Failed,
    /// Another process now answers at its address, or at an earlier address that some member still had for
    /// it.
    Replaced,
    /// It was admitted on other members' reports, but its settings or protocol versions turned out not to
    /// match. [`ClusterEvent::Quarantined`] has the details. It can become a member again once they match.
    Quarantined,
}

impl fmt::Display for LeaveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Left => "it shut down",
            Self::Failed => "it stopped responding",
            Self::Replaced => "another process took over its address",
            Self::Quarantined => {
                "it has incompatible settings or protocol versions; make them match on all \
                nodes"
            }
        })
    }
}

impl LeaveReason {
    /// Returns whether the process has departed for good. Otherwise it may only be unreachable.
    pub(crate) const fn is_final(self) -> bool {
        matches!(self, Self::Left | Self::Replaced)
    }
}

/// Why a node no longer has a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum CoordinatorLostReason {
    /// The coordinator left the cluster, or handed over because it is leaving or cannot reach the witness.
    Left,
    /// The coordinator sent nothing for one to two `election_timeout`s.
    Silent,
    /// This node was the coordinator, and no quorum answered it for two `election_timeout`s.
    NoQuorum,
    /// Another voter started an election.
    Election,
    /// This node discarded its lock state; see [`ClusterEvent::LockStateAbandoned`].
    Abandoned,
    /// The coordinator responds but cannot renew locks, because it does not hear from its standby or cannot
    /// write to the witness.
    Stalled,
}

impl fmt::Display for CoordinatorLostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Left => "the coordinator stepped down or left the cluster",
            Self::Silent => "the coordinator stopped responding",
            Self::NoQuorum => "this node stepped down as coordinator because too few voters responded",
            Self::Election => "another voter started an election",
            Self::Abandoned => "this node discarded its lock state",
            Self::Stalled => {
                "the coordinator is not receiving this node's messages, or cannot write to the witness"
            }
        })
    }
}

/// Why a node discarded its lock state; see [`ClusterEvent::LockStateAbandoned`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum AbandonReason {
    /// The cluster did not finish forming in time.
    NotBootstrapped,
    /// The cluster has permanently lost its quorum or its witness, and is re-forming.
    QuorumLost,
    /// The cluster has re-formed with new lock state.
    Superseded,
    /// This node's side of a split brain yielded; see [`ClusterEvent::ConflictDetected`]. With a witness, it
    /// means that this node has heard of newer lock state that the witness record does not show; see
    /// [`ClusterEvent::WitnessFailed`].
    Conflict,
}

impl fmt::Display for AbandonReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotBootstrapped => "the cluster did not finish forming in time",
            Self::QuorumLost => "quorum was permanently lost",
            Self::Superseded => "the cluster re-formed",
            Self::Conflict => "its side of a split brain yielded to the other",
        })
    }
}
