//! The status of a node, for operators and for decisions of the application.

#[cfg(feature = "serde")]
use super::serialize;
use super::{Config, Duration, GroupId, KeyId, LockMode, NodeId, RaftId, Role, WitnessUrl};
use crate::crypto::hash128;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use core::net::SocketAddr;

/// Whether a member answers, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum MemberState {
    /// The member answers.
    Alive,
    /// The member does not answer at present. It is still a member.
    Suspect,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
        })
    }
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Member {
    /// Id of the process.
    pub id: NodeId,
    /// Address at which the member is reached.
    pub addr: SocketAddr,
    /// Display name; empty until it is known.
    pub name: String,
    /// Data of the application; empty until it is known.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialize::metadata"))]
    pub metadata: Bytes,
    /// Whether the member counts for quorums.
    pub role: Role,
    /// Newest protocol version that the member supports.
    pub version: u8,
    /// The release of quorate that the member runs, such as `0.1.0`. Empty until the member has sent it to this node.
    /// In a cluster of more than 24 members, only members that connect to this node do that.
    pub release: String,
    /// Whether the member answers.
    pub state: MemberState,
    /// SWIM incarnation. The member raises it to refute a suspicion, and when its address changes.
    pub incarnation: u32,
}

/// The settings that all nodes of a cluster must share. Nodes with different values quarantine each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Settings {
    /// The setting for locks.
    pub locks: LockMode,
    /// The fixed number of voters: `cluster_size`, or the length of `voters`. 0 without both.
    pub cluster_size: u8,
    /// Maximum length of a lease. It has to agree only if the number of voters is fixed.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialize::duration"))]
    pub max_ttl: Duration,
    /// Hash of the sorted `voters`, or of the name of the witness.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) digest: [u8; 8],
}

impl Settings {
    /// Returns the settings of a valid config.
    pub(crate) fn of(config: &Config) -> Self {
        let mut names = config.locks.voter_names().to_vec();
        names.sort_unstable();
        names.push(
            config
                .locks
                .witness_url()
                .map(WitnessUrl::name)
                .unwrap_or_default(),
        );
        let hash = hash128("quorate v1 settings", names.join("\n").as_bytes());
        Self {
            locks: config.locks.mode(),
            cluster_size: config.locks.fixed_voters() as u8,
            max_ttl: config.max_ttl,
            digest: core::array::from_fn(|index| hash[index]),
        }
    }
}

/// A difference that keeps two processes of one cluster apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum QuarantineReason {
    /// The two processes use different settings for locks.
    LockMode {
        /// The setting of this node.
        ours: LockMode,
        /// The setting of the other process.
        theirs: LockMode,
    },
    /// The names in `voters`, or the name of the `witness`, are different. Only their hashes are compared.
    Names {
        /// Name of the setting.
        setting: &'static str,
    },
    /// A number in the settings is different.
    Setting {
        /// Name of the setting.
        name: &'static str,
        /// Value of this node. Durations are in milliseconds.
        ours: u64,
        /// Value of the other process.
        theirs: u64,
    },
    /// There is no common protocol version.
    Version {
        /// Oldest and newest version of this node.
        ours: (u8, u8),
        /// Oldest and newest version of the other process.
        theirs: (u8, u8),
    },
}

impl fmt::Display for QuarantineReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LockMode { ours, theirs } => {
                write!(f, "the setting for locks is {ours} here and {theirs} there")
            }
            Self::Names { setting } => write!(f, "the setting {setting} has another value there"),
            Self::Setting { name, ours, theirs } => write!(f, "{name} is {ours} here and {theirs} there"),
            Self::Version { ours, theirs } => {
                write!(
                    f,
                    "protocol versions {}-{} here and {}-{} there",
                    ours.0, ours.1, theirs.0, theirs.1
                )
            }
        }
    }
}

/// A process of this cluster that cannot take part, because its settings or protocol versions do not match.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Quarantined {
    /// Id of the process.
    pub id: NodeId,
    /// Address of the process.
    pub addr: SocketAddr,
    /// The differences.
    pub reasons: Vec<QuarantineReason>,
}

/// Number of peers that use a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct KeyUsage {
    /// Id of the key.
    pub key: KeyId,
    /// Whether this node encrypts with the key.
    pub sealing: bool,
    /// Number of peers whose current session was opened with the key.
    pub peers: usize,
}

/// Reason why a node is not ready, as one sentence for operators.
///
/// It can be based on datagrams that are not authenticated. So it is a hint where to look, and no reason to change a
/// key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum NotReady {
    /// The name of a seed was not resolved, or has no address.
    #[error("the seed {host} was not resolved")]
    NotResolved {
        /// Host name, without the port.
        host: String,
    },
    /// No process answers at the address of a seed.
    #[error("no answer from {addr}{}: no node with this key runs there, or a firewall drops UDP", and_others(*.others))]
    NoAnswer {
        /// Address of the seed.
        addr: SocketAddr,
        /// Number of other seed addresses that do not answer.
        others: usize,
    },
    /// The answers of a seed come from another address, so they are ignored.
    #[error(
        "{addr} answers from another address, {from}: use that one as the seed, or bind the node there to {addr}"
    )]
    OtherAddress {
        /// Address of the seed.
        addr: SocketAddr,
        /// Address from which the answer came.
        from: SocketAddr,
    },
    /// A seed uses a key that this node does not have. This is known only if the seed dials this node too, because a
    /// datagram with an unknown key gets no answer.
    #[error("{addr} uses the unknown key {key}: give all nodes the same keys")]
    UnknownKey {
        /// Address of the seed.
        addr: SocketAddr,
        /// Id of its key.
        key: KeyId,
    },
    /// The seed has an IPv6 address, but the socket of this node supports only IPv4.
    #[error("{addr} is an IPv6 address, and this node is bound to IPv4 only: set bind to [::] and a port")]
    AddressFamily {
        /// Address of the seed.
        addr: SocketAddr,
    },
    /// The operating system refuses to send to the address of a seed.
    #[error("this machine cannot send to {addr}: it has no route, or a firewall forbids it")]
    NoRoute {
        /// Address of the seed.
        addr: SocketAddr,
    },
    /// A seed refused this node.
    #[error("{addr} refused this node: {reason}")]
    Rejected {
        /// Address of the seed.
        addr: SocketAddr,
        /// Reason of the refusal.
        reason: RejectReason,
    },
    /// A process of this cluster answers, but its settings or protocol versions do not match.
    #[error("{addr} has other settings ({reason}): give all nodes the same settings")]
    OtherSettings {
        /// Address of the process.
        addr: SocketAddr,
        /// The first difference.
        reason: QuarantineReason,
    },
    /// All seeds lead to this node itself.
    #[error("the seeds lead to this node itself ({addr}) and to no other one")]
    OnlyItself {
        /// An address of this node.
        addr: SocketAddr,
    },
    /// The node has not yet checked its right to write to the witness, or has not yet heard the coordinator.
    #[error("this node waits for an answer of the witness, or of the coordinator that its record names")]
    AwaitsWitness,
    /// The seeds were reached, but the group is not ready to decide.
    #[error(transparent)]
    Undecided(#[from] ConsensusProblem),
}

impl NotReady {
    /// Returns whether the problem stays until a setting is changed, here or at the seed.
    pub const fn is_lasting(&self) -> bool {
        match self {
            Self::Rejected { reason, .. } => matches!(reason, RejectReason::Full),
            _ => matches!(self, Self::UnknownKey { .. } | Self::AddressFamily { .. }),
        }
    }
}

fn and_others(others: usize) -> String {
    match others {
        0 => String::new(),
        others => alloc::format!(" and {others} more"),
    }
}

/// State of a node at one instant.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Status {
    /// Id of this process.
    pub id: NodeId,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Whether datagrams are encrypted with a secret key.
    pub secured: bool,
    /// Whether this node counts for quorums.
    pub role: Role,
    /// Address at which other nodes reach this one; `None` until it is known.
    pub addr: Option<SocketAddr>,
    /// The settings that this node shares with the others.
    pub settings: Settings,
    /// Whether all seeds were tried; see [`ClusterEvent::Ready`](crate::ClusterEvent::Ready).
    pub ready: bool,
    /// Reason why this node is not ready. `None` if it is ready, or while no reason is known yet.
    pub not_ready: Option<NotReady>,
    /// Why this node has found no member although its seeds name other addresses. Such a node can still be ready,
    /// because it may be the first to start. If this lasts, the replicas may be running as separate clusters.
    pub unreachable_seeds: Option<NotReady>,
    /// Whether [`Node::leave`](crate::Node::leave) was called.
    pub leaving: bool,
    /// Number of other members that answer.
    pub members_alive: usize,
    /// Number of other members that do not answer at present.
    pub members_suspect: usize,
    /// Number of [eligible](Role::Eligible) members, suspects included. This node counts if it is eligible.
    pub eligible_present: usize,
    /// Number of voters in a quorum; 0 without `cluster_size` and `voters`.
    pub quorum_size: usize,
    /// See [`Node::has_quorum`](crate::Node::has_quorum).
    pub has_quorum: bool,
    /// Number of peers with an open session.
    pub sessions: usize,
    /// Processes that cannot take part, because their settings or protocol versions do not match.
    pub quarantined: Vec<Quarantined>,
    /// Number of peers for each key.
    pub key_usage: Vec<KeyUsage>,
    /// Addresses that used an unknown key in the last minute, with the id of that key.
    pub unknown_keys: Vec<(SocketAddr, KeyId)>,
    /// Seed addresses that lead to changing nodes, see [`ClusterEvent::VirtualSeed`](crate::ClusterEvent::VirtualSeed).
    pub virtual_seeds: Vec<SocketAddr>,
    /// Addresses of voters whose path loses datagrams of full size, see
    /// [`ClusterEvent::LargeDatagramsLost`](crate::ClusterEvent::LargeDatagramsLost).
    pub narrow_paths: Vec<SocketAddr>,
    /// Ids and addresses of living members that do not answer this node, see
    /// [`ClusterEvent::MemberUnreachable`](crate::ClusterEvent::MemberUnreachable).
    pub unreachable: Vec<(NodeId, SocketAddr)>,
    /// Local health of this node (Lifeguard), from 0 (good) to 8 (worst). Its probes wait 1 + `health` times as long.
    pub health: u8,
    /// SWIM incarnation of this node.
    pub incarnation: u32,
    /// State of the group that decides about locks. It appears when the status is serialized or printed, and may change
    /// in any version.
    #[doc(hidden)]
    pub consensus: ConsensusStatus,
}

/// Role of a node in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum ConsensusRole {
    /// Belongs to no group: an observer, or an eligible node that looks for a group.
    None,
    /// Belongs to no group, and collects votes to bootstrap one.
    BootstrapCandidate,
    /// Follows the coordinator without a vote.
    Learner,
    /// Is a voter and follows the coordinator.
    Follower,
    /// Is a voter and stands for election.
    Candidate,
    /// Coordinates the group.
    Coordinator,
}

impl fmt::Display for ConsensusRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "without a group",
            Self::BootstrapCandidate => "bootstrap candidate",
            Self::Learner => "learner",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Coordinator => "coordinator",
        })
    }
}

/// Replication of the log to one peer, as the coordinator knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Replication {
    /// Id of the peer in Raft.
    pub raft_id: RaftId,
    /// Whether the peer is a voter.
    pub is_voter: bool,
    /// Index of the last entry that the peer is known to have.
    pub matched: u64,
    /// Time since the last answer of the peer.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialize::duration"))]
    pub silent_for: Duration,
}

/// State of the group that decides about locks, as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ConsensusStatus {
    /// Current id of this node in Raft.
    pub raft_id: RaftId,
    /// Role of this node in the group.
    pub role: ConsensusRole,
    /// The group; `None` if this node belongs to none.
    pub group: Option<GroupId>,
    /// Current term; 0 without a group.
    pub term: u64,
    /// The coordinator, if it is known.
    pub coordinator: Option<NodeId>,
    /// Index of the last entry in the log.
    pub last: u64,
    /// Index of the last entry that is known to be committed.
    pub commit: u64,
    /// Index of the last entry that is applied.
    pub applied: u64,
    /// The voters. The core calls their places *seats*.
    pub voters: Vec<RaftId>,
    /// The coordinator that other nodes have lately announced. `None` if this node belongs to a group, because it then
    /// has [`coordinator`](Self::coordinator).
    pub announced_coordinator: Option<NodeId>,
    /// The voters in the group of `announced_coordinator`. Empty if no node of that group has lately announced them to
    /// this node, which is usual in a cluster of more than 24 members.
    pub announced_voters: Vec<RaftId>,
    /// Whether the record of the witness names a standby that can use the witness. A group with two voters survives
    /// the crash of its coordinator only then.
    pub has_standby: bool,
    /// Whether the cluster has a witness and exactly two voters, `max_voters` allows a standby, and the coordinator has
    /// named none.
    pub lacks_standby: bool,
    /// Whether the coordinator has more jobs than fit into the record of the witness.
    pub is_witness_full: bool,
    /// Whether the group grants locks.
    pub open: bool,
    /// Time until the group grants locks, while it waits for the leases of another group to end.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialize::duration"))]
    pub grace_left: Option<Duration>,
    /// Time for which this node may still grant and renew locks without another write to the witness. `None` unless
    /// this node coordinates a group with a witness.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialize::duration"))]
    pub mandate_left: Option<Duration>,
    /// Replication to each peer. Empty unless this node is the coordinator.
    pub peers: Vec<Replication>,
    /// Whether the group counts as lost: it had no coordinator with a quorum for `max_ttl`, or too few of its voters are
    /// left for a quorum. This node is then ready to bootstrap another group.
    pub group_lost: bool,
    /// Numbers of locks, according to the entries that are applied here.
    pub locks: LockCounts,
    /// Number of live voters above the number that the settings allow, once there have been too many for a minute.
    /// Otherwise 0.
    pub surplus_voters: usize,
    /// The most urgent problem of the group; `None` if this node knows of no problem.
    pub problem: Option<ConsensusProblem>,
}

/// Numbers of locks in the table of the group, and of this node.
///
/// The voters, and a few other nodes, have a copy of the table. On all other nodes, only the numbers of this node are set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LockCounts {
    /// Number of locks that are held or waited for.
    pub locks: usize,
    /// Number of holders. Each has its own token.
    pub held: usize,
    /// Number of requests that wait for a lock.
    pub waiting: usize,
    /// Size of the table in bytes: the key, the metadata and 64 bytes for each holder and each waiter.
    pub bytes: usize,
    /// Number of locks that this node holds.
    pub own_held: usize,
    /// Number of open lock requests of this node.
    pub own_waiting: usize,
    /// Number of these requests that the group has not put into a queue within a second.
    pub own_unanswered: usize,
}

/// A problem of the group. [`blocks_locks`](Self::blocks_locks) returns whether the group still grants locks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum ConsensusProblem {
    /// Too few eligible nodes are ready to bootstrap a group.
    #[error(
        "too few eligible nodes are ready to form a group ({ready} of {needed}): start more, or check that they reach each other"
    )]
    TooFewVoters {
        /// Number of voters that are ready, this node included.
        ready: usize,
        /// Number of voters that a bootstrap needs.
        needed: usize,
    },
    /// This node must not bootstrap a group.
    #[error("no group may be formed: {0}")]
    Refused(BootstrapRefusal),
    /// A bootstrap or an election is in progress.
    #[error("an election is under way")]
    InProgress,
    /// Too few voters answer. The health of a node also reports this if too few eligible nodes are members.
    #[error(
        "too few voters answer for a quorum ({answering}, and {needed} are needed): start the others, or repair the network between them"
    )]
    NoQuorum {
        /// Number of voters that answered lately, this node included.
        answering: usize,
        /// Number of voters in a quorum.
        needed: usize,
    },
    /// The group waits until all leases of another group have ended.
    #[error(
        "earlier leases may still be valid: locks are granted when all of them have ended. A restart can start this wait again"
    )]
    Grace,
    /// The witness is very slow, does not answer, refuses a call, or has a record that is of no use.
    #[error("the witness fails ({error}): {}", effect_on_locks(*.locks_lost_in))]
    WitnessFails {
        /// The error of the witness.
        error: String,
        /// Time until all locks are lost, unless the coordinator writes to the witness before. Zero if no locks are granted
        /// now. `None` if the coordinator has no problem with the witness.
        #[cfg_attr(feature = "serde", serde(serialize_with = "serialize::duration"))]
        locks_lost_in: Option<Duration>,
    },
    /// A coordinator keeps rewriting the record of the witness, but this node does not hear of that coordinator.
    #[error(
        "the coordinator {coordinator} writes to the witness, but this node cannot reach it: give both the same key, let UDP pass in both directions, and behind NAT set advertise or seeds. If it belongs to another service, give each service a record of its own"
    )]
    CoordinatorUnreachable {
        /// The `name` and the address of the coordinator, from the record.
        coordinator: String,
    },
    /// A coordinator with another `cluster_name` keeps rewriting the record of the witness.
    #[error(
        "the cluster {cluster_name:?} uses the record of the witness: give each service a record of its own, such as ?row=NAME in Postgres. To change cluster_name, stop all replicas"
    )]
    WitnessShared {
        /// The `cluster_name` in the record.
        cluster_name: String,
    },
    /// The record of another process is a copy of the record of this node. The group still grants locks.
    #[error(
        "the record of the process at {addr} is a copy of the one that this service writes. For another service, use another key. After a move of the database, stop the old replicas"
    )]
    WitnessCopied {
        /// The address of that process.
        addr: SocketAddr,
    },
    /// Other members hear the coordinator, but its datagrams do not reach this node.
    #[error(
        "this node does not hear the coordinator {coordinator}, although other members do: let UDP pass from there to this node"
    )]
    CoordinatorNotHeard {
        /// The `name` and the address of the coordinator, or its id if it is not a member.
        coordinator: String,
    },
    /// For more than a minute, more voters have been alive than the settings allow: more than `cluster_size`, or two
    /// with the same name in `voters`. The group still grants locks.
    #[error(
        "{seen} eligible nodes are alive, and cluster_size or their names in voters allow {allowed}: a network failure can give one lock to two holders. Stop the surplus nodes"
    )]
    SurplusVoters {
        /// Number of live voters.
        seen: usize,
        /// Maximum number of live voters.
        allowed: usize,
    },
}

impl ConsensusProblem {
    /// Returns whether the group grants no locks while it has this problem.
    pub const fn blocks_locks(&self) -> bool {
        match self {
            Self::SurplusVoters { .. } | Self::WitnessCopied { .. } => false,
            Self::WitnessFails { locks_lost_in, .. } => matches!(locks_lost_in, Some(left) if left.is_zero()),
            _ => true,
        }
    }
}

fn effect_on_locks(lost_in: Option<Duration>) -> String {
    match lost_in {
        None => "locks work, but this node could not take over as the coordinator".into(),
        Some(Duration::ZERO) => "no locks are granted until it works again".into(),
        Some(left) => alloc::format!(
            "all locks are lost in {} ms unless it works again",
            left.as_millis()
        ),
    }
}

/// Reason why a node must not bootstrap a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum BootstrapRefusal {
    /// More eligible nodes are alive than `cluster_size` or `voters` allows, so two groups could be created side by side.
    #[error(
        "{seen} eligible nodes are alive, and cluster_size or their names in voters allow {allowed}: stop the surplus ones"
    )]
    TooManyVoters {
        /// Number of live voters, this node included.
        seen: usize,
        /// Maximum number of live voters.
        allowed: usize,
    },
    /// A voter of this cluster has different settings, or no common protocol version.
    #[error(
        "node {id} has other settings, or no protocol version in common: give all eligible nodes the same ones"
    )]
    OtherSettings {
        /// Id of the voter.
        id: NodeId,
    },
    /// The wall clock, or a token of an earlier group, is too far in the future: tokens could run out.
    #[error("the wall clock, or a token of an earlier group, is too far in the future: correct the clock")]
    TokensExhausted,
}

/// Reason why a process refused this node after an authentic handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum RejectReason {
    /// Its `cluster_name` is different.
    #[error("its cluster_name is another one")]
    OtherCluster,
    /// It already has `max_members` members.
    #[error("it has max_members members")]
    Full,
    /// It is leaving the cluster.
    #[error("it is leaving the cluster")]
    Leaving,
    /// It has dialled another process, or cannot tell yet that both use the same record. This is routine, and is not
    /// reported.
    #[error("it has expected another process")]
    NotExpected,
    /// Its record is a copy of the record of this node. This is reported as
    /// [`ClusterEvent::WitnessCopied`](crate::ClusterEvent::WitnessCopied).
    #[error("its record is a copy")]
    CopiedRecord,
}
