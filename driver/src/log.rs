//! Writes events to the application's log, using `tracing`.
//!
//! A message's text is constant, so that people can search for it and count it. The data goes into fields.
//! `warn` is for events that an operator should act on. This module logs the node's events, while locks,
//! shards and entities log their own.

mod limit;

use crate::error::DriverError;
pub(crate) use limit::{Limiter, warn_limited};
use quorate_core::{
    AbandonReason, ClusterEvent, Config, ConsensusProblem, Duration, LeaveReason, LockCounts, LockMode, Node,
    NodeId, NotReady, Security, WallTime, WitnessUrl, ZoneRisk,
};
use std::error::Error;
use std::iter::successors;
use std::net::SocketAddr;
use tracing::{debug, info, warn};

// `docs/guide/operations.md` has a table of these targets.
pub(crate) const CLUSTER: &str = "quorate::cluster";
pub(crate) const ENTITIES: &str = "quorate::entities";
const JOBS: &str = "quorate::jobs";
pub(crate) const LOCKS: &str = "quorate::locks";
pub(crate) const MESSAGES: &str = "quorate::messages";
pub(crate) const SHARDS: &str = "quorate::shards";

/// Converts a duration to milliseconds as a `u64`, because most subscribers cannot store a `u128`.
pub(crate) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the name of a member, or of the node itself.
pub(crate) fn name_of(node: &Node, id: NodeId) -> Option<String> {
    if id == node.id() {
        return Some(node.config().name.clone());
    }
    Some(node.member(id)?.name)
}

/// Formats an application's error, followed by its sources.
pub(crate) fn with_sources(error: &(dyn Error + 'static)) -> String {
    let chain = successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

pub(crate) fn started(node: NodeId, addr: SocketAddr, config: &Config) {
    let cluster_name = config.cluster_name.as_str();
    let role = config.role;
    let locks = config.locks.mode();
    let witness = config.locks.witness_url().map(WitnessUrl::name);
    let zone = Some(config.zone.as_str()).filter(|zone| !zone.is_empty());
    info!(target: CLUSTER, %node, %addr, cluster_name, zone, %role, %locks, witness, "this node starts");

    if locks == LockMode::Alone {
        warn!(target: CLUSTER, %node, "this node is alone: its locks hold in this process only");
    }
    if matches!(config.security, Security::Insecure) {
        warn!(
            target: CLUSTER, %node,
            "this node is insecure: anyone who can reach it can join and read its traffic. Set a key"
        );
    }
}

pub(crate) fn seeds_unreachable(node: NodeId, reason: &NotReady) {
    warn!(target: CLUSTER, %node, %reason, "this node is alone because it reaches none of its seeds");
}

pub(crate) fn zone_at_risk(node: NodeId, reason: ZoneRisk) {
    warn!(target: CLUSTER, %node, %reason, "the cluster may not survive the loss of a zone");
}

pub(crate) fn stopped(node: NodeId, result: &Result<(), DriverError>) {
    match result {
        Ok(()) => info!(target: CLUSTER, %node, "this node has stopped"),
        Err(error) => warn!(target: CLUSTER, %node, %error, "this node has stopped without a shutdown"),
    }
}

/// Logs a cluster event. Lock events are logged elsewhere, with more fields.
pub(crate) fn cluster_event(node: NodeId, event: &ClusterEvent) {
    macro_rules! log {
        ($level:ident, $($field:tt)+) => { $level!(target: CLUSTER, %node, $($field)+) };
    }

    match event {
        ClusterEvent::MemberJoined(member) => {
            let name = member.name.as_str();
            log!(
                info, member = %member.id, addr = %member.addr, name, role = %member.role,
                "a process became a member"
            );
        }
        ClusterEvent::MemberUpdated(member) => {
            let name = member.name.as_str();
            log!(
                debug, member = %member.id, addr = %member.addr, name,
                "the details of a member were updated"
            );
        }
        ClusterEvent::MemberLeft { member, reason } => {
            let id = member.id;
            let addr = member.addr;
            let name = member.name.as_str();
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
        ClusterEvent::MessagesLost { from, topic } => {
            let topic = topic.as_deref();
            warn!(target: MESSAGES, %node, %from, topic, "messages from a member were lost, or may have been");
        }

        ClusterEvent::ResolveFailed { host, reason } => {
            log!(warn, host = host.as_str(), %reason, "failed to resolve a seed");
        }
        ClusterEvent::VirtualSeed { addr } => {
            log!(
                warn, %addr,
                "a seed leads to changing nodes, as a ClusterIP does: use the address of each replica"
            );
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
        ClusterEvent::VoterChanged { voter, is_voter } => {
            log!(info, %voter, is_voter, "the voters have changed");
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
                "too many eligible nodes are alive, so a network failure can give one lock to two holders"
            );
        }

        ClusterEvent::WitnessFailed(problem) => log!(warn, %problem, "the witness fails"),
        ClusterEvent::WitnessFull => log!(warn, "{event}"),
        &ClusterEvent::WitnessCopied { addr } => {
            let problem = ConsensusProblem::WitnessCopied { addr };
            log!(warn, %addr, %problem, "another process uses a copy of the record");
        }
        ClusterEvent::WitnessMoved => log!(info, "{event}"),
        ClusterEvent::WitnessRecovered => log!(info, "the witness works again"),

        ClusterEvent::LargeDatagramsLost { addr } => {
            log!(
                warn, %addr,
                "the path to a member loses datagrams of full size: \
                 raise the MTU of the network or VPN to 1280"
            );
        }
        ClusterEvent::OffloadDisabled => log!(warn, "{event}"),
        ClusterEvent::MemberUnreachable { id, addr } => {
            log!(
                warn, member = %id, %addr,
                "a member is alive, but does not answer this node: \
                 allow UDP between the two in both directions"
            );
        }
        ClusterEvent::ClockSkewed { id, by } => {
            log!(warn, peer = %id, by_ms = ms(*by), "the wall clock of a peer differs by more than an hour");
        }

        ClusterEvent::RunFinished { key, due, took } => {
            info!(
                target: JOBS, %node, key = &**key, due = %WallTime::from(*due), took_ms = ms(*took),
                "a run has succeeded"
            );
        }
        ClusterEvent::RunFailed {
            key,
            due,
            attempt,
            error,
        } => {
            let error = error.as_str();
            warn!(
                target: JOBS, %node, key = &**key, due = %WallTime::from(*due), attempt, error,
                "an attempt at a run has failed"
            );
        }
        ClusterEvent::RunInterrupted { key, due } => {
            warn!(target: JOBS, %node, key = &**key, due = %WallTime::from(*due), "a run was interrupted");
        }
        ClusterEvent::RunOverdue { key, due } => {
            warn!(
                target: JOBS, %node, key = &**key, due = %WallTime::from(*due),
                "a run has not ended, and a later run is due"
            );
        }
        ClusterEvent::RunsMissed { key, last, count } => {
            warn!(
                target: JOBS, %node, key = &**key, last = %WallTime::from(*last), count,
                "runs were missed"
            );
        }

        ClusterEvent::LockAtRisk { .. } | ClusterEvent::LockLost { .. } | ClusterEvent::Lagged(_) => {}
        event => log!(info, "{event}"),
    }
}

/// Logs a change in the reason why the group cannot decide.
pub(crate) fn problem_changed(node: NodeId, problem: Option<&ConsensusProblem>, is_urgent: bool) {
    match problem {
        None => info!(target: CLUSTER, %node, "the group can decide"),
        Some(problem) if is_urgent => warn!(target: CLUSTER, %node, %problem, "the group cannot decide"),
        Some(problem) => info!(target: CLUSTER, %node, %problem, "the group cannot decide yet"),
    }
}

/// Logs how long a new group will grant no locks, and why.
pub(crate) fn grace_began(node: NodeId, left: Duration) {
    let left_ms = ms(left);
    info!(
        target: CLUSTER, %node, left_ms,
        "locks wait, because holders from before the start of this group may still be at work. \
         A restart can start this wait again"
    );
}

/// Logs that lock calls are waiting for the group to answer.
pub(crate) fn calls_wait(
    node: NodeId,
    calls: usize,
    problem: Option<&ConsensusProblem>,
    present: usize,
    quorum: usize,
) {
    let problem = problem.map(tracing::field::display);
    warn!(
        target: LOCKS, %node, calls, problem, present, quorum,
        "lock calls wait, and the group does not answer"
    );
}

pub(crate) fn table_filling_up(node: &Node, counts: &LockCounts) {
    let Config {
        max_locks,
        max_lock_bytes,
        ..
    } = *node.config();

    let (largest, held) = node.largest_lock_holder().unzip();
    let name = largest.and_then(|id| name_of(node, id));
    let largest = largest.map(tracing::field::display);

    warn!(
        target: LOCKS, node = %node.id(), locks = counts.locks, max_locks, bytes = counts.bytes, max_lock_bytes,
        largest, name, held,
        "the lock table is almost full; release locks, or raise max_locks and max_lock_bytes"
    );
}
