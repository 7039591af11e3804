//! Events for the log of the application, with the crate `tracing`.
//!
//! The text of a message never changes, so that people can search for it and count it. The data are in the fields.
//! `warn` is for events that an operator should act on.

use crate::cluster::Lease;
use crate::error::{DriverError, MessageError};
use alloc::string::{String, ToString as _};
use core::net::SocketAddr;
use quorate_core::{
    AbandonReason, ClusterEvent, Config, ConsensusProblem, Duration, LeaveReason, LockError, LockMode,
    LostReason, NodeId, WallTime, WitnessUrl,
};
use tracing::{Span, debug, info, warn};

// `docs/guide/operations.md` has a table of these targets.
const CLUSTER: &str = "quorate::cluster";
const ENTITIES: &str = "quorate::entities";
const JOBS: &str = "quorate::jobs";
const LOCKS: &str = "quorate::locks";
const MESSAGES: &str = "quorate::messages";
const SHARDS: &str = "quorate::shards";

/// Converts a duration to a number that subscribers can store: most of them know no `u128`.
fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn started(node: NodeId, addr: SocketAddr, config: &Config) {
    let (cluster_name, role, locks) = (config.cluster_name.as_str(), config.role, config.locks.mode());
    let witness = config.locks.witness_url().map(WitnessUrl::name);
    info!(target: CLUSTER, %node, %addr, cluster_name, %role, %locks, witness, "this node starts");
    if locks == LockMode::Alone {
        warn!(target: CLUSTER, %node, "this node is alone: its locks hold in this process only");
    }
}

pub(crate) fn stopped(node: NodeId, result: &Result<(), DriverError>) {
    match result {
        Ok(()) => info!(target: CLUSTER, %node, "this node has stopped"),
        Err(error) => warn!(target: CLUSTER, %node, %error, "this node has stopped without a shutdown"),
    }
}

/// Logs the failure of a message whose sender does not wait for the handler.
pub(crate) fn message_failed(topic: &[u8], from: NodeId, error: &MessageError) {
    let topic = String::from_utf8_lossy(topic);
    warn!(target: MESSAGES, topic = &*topic, %from, %error, "a message of a topic was not handled");
}

/// Logs an event of the cluster. Events of locks have functions of their own, with more fields.
pub(crate) fn cluster_event(node: NodeId, event: &ClusterEvent) {
    macro_rules! log {
        ($level:ident, $($field:tt)+) => { $level!(target: CLUSTER, %node, $($field)+) };
    }
    match event {
        ClusterEvent::MemberJoined(member) => {
            let (id, addr, name, role) = (member.id, member.addr, member.name.as_str(), member.role);
            log!(info, member = %id, %addr, name, %role, "a process became a member");
        }
        ClusterEvent::MemberUpdated(member) => {
            let (id, addr, name) = (member.id, member.addr, member.name.as_str());
            log!(debug, member = %id, %addr, name, "the details of a member were updated");
        }
        ClusterEvent::MemberLeft { member, reason } => {
            let (id, addr, name) = (member.id, member.addr, member.name.as_str());
            match reason {
                LeaveReason::Left | LeaveReason::Replaced => {
                    log!(info, member = %id, %addr, name, %reason, "a process is no longer a member");
                }
                _ => {
                    log!(warn, member = %id, %addr, name, %reason, "a member was lost");
                }
            }
        }
        ClusterEvent::QuorumChanged {
            has_quorum: true,
            present,
        } => log!(info, present, "a quorum of voters is present"),
        ClusterEvent::QuorumChanged { present, .. } => log!(warn, present, "the quorum of voters was lost"),
        ClusterEvent::Ready => log!(info, "all seeds were tried"),
        ClusterEvent::MessagesLost { from } => {
            warn!(target: MESSAGES, %node, %from, "messages from a member were lost, or may have been");
        }
        ClusterEvent::ResolveFailed { host } => {
            log!(warn, host = host.as_str(), "the name of a seed was not resolved");
        }
        ClusterEvent::VirtualSeed { addr } => {
            log!(warn, %addr, "a seed leads to changing nodes, as a ClusterIP does: use the address of each replica");
        }
        ClusterEvent::Quarantined { id, addr, reasons } => {
            for reason in reasons {
                log!(warn, peer = %id, %addr, %reason, "a process is excluded because its settings differ");
            }
        }
        ClusterEvent::QuarantineEnded { id } => log!(info, peer = %id, "a process is no longer excluded"),
        ClusterEvent::UnknownKey { addr, key } => log!(warn, %addr, %key, "a process uses an unknown key"),
        ClusterEvent::NotReady(reason) => log!(warn, %reason, "this node is not ready"),
        ClusterEvent::Rejected { addr, reason } => log!(warn, %addr, %reason, "a process refused this node"),
        ClusterEvent::CoordinatorChanged {
            coordinator: Some(coordinator),
            term,
            ..
        } => log!(info, %coordinator, term, "the group has a new coordinator"),
        ClusterEvent::CoordinatorChanged { term, reason, .. } => {
            let reason = reason.map(tracing::field::display);
            log!(info, term, reason, "the group has no known coordinator");
        }
        ClusterEvent::Promoted { term, reason } => {
            log!(warn, term, %reason, "this node was the standby, and has replaced the coordinator");
        }
        ClusterEvent::SeatChanged { voter, has_seat } => {
            log!(info, %voter, has_seat, "the voters have changed");
        }
        ClusterEvent::GroupAbandoned { group, reason } => match reason {
            AbandonReason::QuorumLost | AbandonReason::Conflict => {
                log!(warn, %group, %reason, "this node abandoned its group");
            }
            _ => log!(info, %group, %reason, "this node left its group"),
        },
        ClusterEvent::ConflictDetected { ours, theirs } => {
            log!(warn, %ours, %theirs, "two groups of this cluster have met");
        }
        ClusterEvent::BootstrapRefused { reason } => log!(warn, %reason, "this node must not form a group"),
        &ClusterEvent::SurplusVoters { seen, allowed } => {
            log!(
                warn,
                seen,
                allowed,
                "too many voters are alive, so a network failure can give one lock to two holders"
            );
        }
        ClusterEvent::WitnessFailed(problem) => log!(warn, %problem, "the witness fails"),
        ClusterEvent::WitnessFull => log!(warn, "{event}"),
        &ClusterEvent::WitnessCopied { addr } => {
            let problem = ConsensusProblem::WitnessCopied { addr };
            log!(warn, %addr, %problem, "another process uses a copy of the record");
        }
        ClusterEvent::WitnessRecovered => log!(info, "the witness works again"),
        ClusterEvent::LargeDatagramsLost { addr } => {
            log!(warn, %addr, "the path to a member loses datagrams of full size: raise the MTU of the network or VPN to 1280");
        }
        ClusterEvent::ClockSkewed { id, by } => {
            log!(warn, peer = %id, by_ms = ms(*by), "the wall clock of a peer differs by more than an hour");
        }
        ClusterEvent::RunFinished { key, due, took } => {
            info!(target: JOBS, %node, key = &**key, due = %WallTime::from(*due), took_ms = ms(*took), "a run has succeeded");
        }
        ClusterEvent::RunFailed {
            key,
            due,
            attempt,
            error,
        } => {
            let error = error.as_str();
            warn!(target: JOBS, %node, key = &**key, due = %WallTime::from(*due), attempt, error, "an attempt at a run has failed");
        }
        ClusterEvent::RunInterrupted { key, due } => {
            warn!(target: JOBS, %node, key = &**key, due = %WallTime::from(*due), "a run was interrupted");
        }
        ClusterEvent::RunOverdue { key, due } => {
            warn!(target: JOBS, %node, key = &**key, due = %WallTime::from(*due), "a run has not ended, and a later run is due");
        }
        ClusterEvent::RunsMissed { key, last, count } => {
            warn!(target: JOBS, %node, key = &**key, last = %WallTime::from(*last), count, "runs were missed");
        }
        ClusterEvent::LockAtRisk { .. } | ClusterEvent::LockLost { .. } | ClusterEvent::Lagged(_) => {}
        event => log!(info, "{event}"),
    }
}

/// Logs a change of the reason why the group cannot decide.
pub(crate) fn problem_changed(node: NodeId, problem: Option<&ConsensusProblem>, is_urgent: bool) {
    match problem {
        None => info!(target: CLUSTER, %node, "the group can decide"),
        Some(problem) if is_urgent => warn!(target: CLUSTER, %node, %problem, "the group cannot decide"),
        Some(problem) => info!(target: CLUSTER, %node, %problem, "the group cannot decide yet"),
    }
}

/// Logs for how long a new group grants no locks, and why.
pub(crate) fn grace_began(node: NodeId, left: Duration) {
    let left_ms = ms(left);
    info!(target: CLUSTER, %node, left_ms, "locks wait, because holders from before the start of this group may still be at work");
}

/// Logs that calls wait for an answer of the group.
pub(crate) fn calls_wait(
    node: NodeId,
    calls: usize,
    problem: Option<&ConsensusProblem>,
    present: usize,
    quorum: usize,
) {
    let problem = problem.map(tracing::field::display);
    warn!(target: LOCKS, %node, calls, problem, present, quorum, "lock calls wait, and the group does not answer");
}

/// Creates the span from a lock request to its grant or refusal. It belongs to the span of the caller.
pub(crate) fn lock_span(key: &str, wait: Option<Duration>) -> Span {
    let wait_ms = match wait {
        Some(Duration::MAX) => None,
        wait => Some(ms(wait.unwrap_or_default())),
    };
    tracing::debug_span!(target: LOCKS, "lock", key, wait_ms)
}

pub(crate) fn lock_granted(node: NodeId, span: &Span, lease: &Lease, waited: Duration) {
    let (key, token, waited_ms) = (lease.key(), lease.token(), ms(waited));
    debug!(target: LOCKS, parent: span, %node, key, token, waited_ms, "a lock was granted");
}

pub(crate) fn lock_refused(node: NodeId, span: &Span, error: &LockError, waited: Duration) {
    debug!(target: LOCKS, parent: span, %node, %error, waited_ms = ms(waited), "a lock request was refused");
}

pub(crate) fn lock_at_risk(node: NodeId, lease: &Lease, left: Duration) {
    let (key, token, left_ms) = (lease.key(), lease.token(), ms(left));
    warn!(target: LOCKS, %node, key, token, left_ms, "a lock is at risk: its renewal is late");
}

pub(crate) fn lock_lost(node: NodeId, lease: &Lease, reason: LostReason, held: Duration) {
    let (key, token, held_ms) = (lease.key(), lease.token(), ms(held));
    match reason {
        LostReason::Revoked | LostReason::Leaving => {
            info!(target: LOCKS, %node, key, token, %reason, held_ms, "a lock was taken from its holder");
        }
        _ => warn!(target: LOCKS, %node, key, token, %reason, held_ms, "a lock was lost"),
    }
}

pub(crate) fn lock_released(node: NodeId, lease: &Lease, held: Duration) {
    let (key, token, held_ms) = (lease.key(), lease.token(), ms(held));
    debug!(target: LOCKS, %node, key, token, held_ms, "a lock was released");
}

pub(crate) fn shards_settled(node: NodeId, shards: &str, count: usize) {
    info!(target: SHARDS, %node, shards, count, "the number of shards on this replica has changed");
}

pub(crate) fn shard_began(node: NodeId, shards: &str, shard: &str, token: u64, reason: &str) {
    debug!(target: SHARDS, %node, shards, shard, token, reason, "the work of a shard begins");
}

pub(crate) fn shard_stopped(node: NodeId, shards: &str, shard: &str, reason: &str) {
    debug!(target: SHARDS, %node, shards, shard, reason, "the work of a shard stops");
}

pub(crate) fn shard_dropped(node: NodeId, shards: &str, shard: &str) {
    warn!(target: SHARDS, %node, shards, shard, "the work of a shard with an inbox was dropped before it had ended");
}

pub(crate) fn inbox_unreachable(topic: &[u8], lease: &Lease) {
    let topic = &*String::from_utf8_lossy(topic);
    let key = lease.key();
    warn!(target: MESSAGES, topic, key, "an inbox ends at once, because its lease is not that of a shard or a leader");
}

pub(crate) fn entity_failed(node: NodeId, topic: &[u8], key: &str, error: &str) {
    let topic = &*String::from_utf8_lossy(topic);
    warn!(target: ENTITIES, %node, topic, key, error, "an entity has failed");
}

pub(crate) fn entity_overdue(node: NodeId, topic: &[u8], key: &str, limit: Duration) {
    let topic = &*String::from_utf8_lossy(topic);
    warn!(target: ENTITIES, %node, topic, key, limit_ms = ms(limit), "an entity was dropped after its time to save");
}

pub(crate) fn entities_dropped(node: NodeId, topic: &[u8], lease: &Lease, count: usize) {
    let topic = &*String::from_utf8_lossy(topic);
    let reason = match lease.must_stop_work() {
        true => &lease.stop_reason().to_string(),
        false => "the future of `run` has ended",
    };
    warn!(target: ENTITIES, %node, topic, shard = lease.key(), count, reason, "entities were dropped without a save");
}
