//! Writes events to the application's log, using `tracing`.
//!
//! Data goes into fields, not into the message. Targets and field names are stable, while messages may be
//! reworded. `warn` is for events that an operator should act on. This module logs the node's events, while
//! locks, jobs, shards and entities log their own.

mod limit;

use crate::error::DriverError;
pub(crate) use limit::{Limiter, warn_limited};
use quorate_core::internal::{LockCounts, ZoneRisk};
use quorate_core::{
    AbandonReason, ClusterEvent, Config, ConsensusProblem, CoordinatorLostReason, Duration, LeaveReason,
    LockMode, Node, NodeId, NotReady, Security, WitnessUrl,
};
use std::error::Error;
use std::iter::successors;
use std::net::SocketAddr;
use tracing::{debug, info, warn};

// `src/logging.md` has a table of these targets.
pub(crate) const CLUSTER: &str = "quorate::cluster";
pub(crate) const ENTITIES: &str = "quorate::entities";
pub(crate) const JOBS: &str = "quorate::jobs";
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
pub(crate) fn with_sources(error: &dyn Error) -> String {
    let mut texts = vec![error.to_string()];
    texts.extend(successors(error.source(), |&error| error.source()).map(ToString::to_string));
    texts.join(": ")
}

pub(crate) fn started(node: NodeId, addr: SocketAddr, config: &Config) {
    let name = Some(config.name.as_str()).filter(|name| !name.is_empty());
    let cluster_name = config.cluster_name.as_str();
    let role = config.role;
    let locks = config.locks.mode();
    let witness = config.locks.witness_url().map(WitnessUrl::name);
    let zone = Some(config.zone.as_str()).filter(|zone| !zone.is_empty());
    let seeds = &config.seeds;
    info!(target: CLUSTER, %node, name, %addr, cluster_name, zone, %role, %locks, witness, ?seeds, "node starting");

    if locks == LockMode::Alone {
        warn!(target: CLUSTER, %node, "running standalone: locks are exclusive only within this process");
    }
    if matches!(config.security, Security::Insecure) {
        warn!(
            target: CLUSTER, %node,
            "running in insecure mode: anyone who can reach this node can join and read its traffic; \
             set a key"
        );
    }
}

pub(crate) fn seeds_unreachable(node: NodeId, reason: &NotReady) {
    warn!(target: CLUSTER, %node, %reason, "failed to reach any seed, so this node is on its own");
}

pub(crate) fn zone_at_risk(node: NodeId, reason: ZoneRisk) {
    warn!(target: CLUSTER, %node, %reason, "the cluster may not survive the loss of a zone");
}

pub(crate) fn stopped(node: NodeId, result: &Result<(), DriverError>) {
    match result {
        Ok(()) => info!(target: CLUSTER, %node, "node stopped"),
        Err(error) => warn!(target: CLUSTER, %node, %error, "node stopped unexpectedly"),
    }
}

pub(crate) fn shutdown_cut_short(node: NodeId) {
    info!(target: CLUSTER, %node, "node stopped with its runtime, during its shutdown");
}

/// Logs a node's cluster events.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    coordinator: Option<NodeId>,
}

impl EventLog {
    pub(crate) fn log(&mut self, own: &Node, event: &ClusterEvent) {
        if let ClusterEvent::CoordinatorChanged { coordinator, .. } = event {
            self.coordinator = *coordinator;
        }
        cluster_event(own, self.coordinator, event);
    }
}

/// Lock events are logged elsewhere, with more fields.
fn cluster_event(own: &Node, coordinator: Option<NodeId>, event: &ClusterEvent) {
    let node = own.id();
    let known_name = |id| name_of(own, id).filter(|name| !name.is_empty());

    macro_rules! log {
        ($level:ident, $($field:tt)+) => { $level!(target: CLUSTER, %node, $($field)+) };
    }

    match event {
        ClusterEvent::MemberJoined(member) => {
            let name = member.name.as_str();
            log!(
                info, member = %member.id, addr = %member.addr, name, role = %member.role,
                "member joined"
            );
        }
        ClusterEvent::MemberUpdated(member) => {
            let name = member.name.as_str();
            log!(
                debug, member = %member.id, addr = %member.addr, name,
                "member updated"
            );
        }
        ClusterEvent::MemberLeft { member, reason, .. } => {
            let id = member.id;
            let addr = member.addr;
            let name = member.name.as_str();
            match reason {
                LeaveReason::Left | LeaveReason::Replaced => {
                    log!(info, member = %id, %addr, name, %reason, "member left");
                }
                _ => {
                    log!(warn, member = %id, %addr, name, %reason, "member lost");
                }
            }
        }

        ClusterEvent::QuorumChanged {
            has_quorum: true,
            present,
            ..
        } => log!(info, present, "quorum reached"),
        ClusterEvent::QuorumChanged { present, .. } => log!(warn, present, "quorum lost"),
        ClusterEvent::Ready if own.config().seeds.is_empty() => {}
        ClusterEvent::Ready => log!(info, "discovery finished"),
        ClusterEvent::MessagesLost { from, topic, .. } => {
            let topic = topic.as_deref();
            let name = from.and_then(known_name);
            let from = from.map(tracing::field::display);

            // This is routine at each start in a cluster with broadcasts. Faults have warnings of their own.
            info!(target: MESSAGES, %node, from, name, topic, "messages may have been lost");
        }

        ClusterEvent::ResolveFailed { host, reason, .. } => {
            log!(warn, host = host.as_str(), %reason, "failed to resolve a seed");
        }
        ClusterEvent::VirtualSeed { addr, .. } => {
            log!(
                warn, %addr,
                "seed appears to be load-balanced, like a ClusterIP; use each replica's own address"
            );
        }
        ClusterEvent::Quarantined {
            id, addr, reasons, ..
        } => {
            for reason in reasons {
                log!(warn, peer = %id, %addr, %reason, "excluding a peer with incompatible settings");
            }
        }
        ClusterEvent::QuarantineEnded { id, .. } => log!(info, peer = %id, "peer is no longer excluded"),
        ClusterEvent::UnknownKey { addr, key, .. } => {
            log!(warn, %addr, key_id = %key, "peer is using an unknown key")
        }
        ClusterEvent::NotReady(reason) => log!(warn, %reason, "node is not ready"),
        ClusterEvent::Rejected { addr, reason, .. } => log!(warn, %addr, %reason, "peer rejected this node"),

        ClusterEvent::CoordinatorChanged {
            coordinator: Some(coordinator),
            term,
            ..
        } => log!(info, %coordinator, name = known_name(*coordinator), term, "new coordinator"),
        // A handover takes milliseconds, and the next line names the successor.
        ClusterEvent::CoordinatorChanged {
            term,
            reason: Some(reason @ CoordinatorLostReason::Left),
            ..
        } => log!(debug, term, %reason, "no known coordinator"),
        ClusterEvent::CoordinatorChanged { term, reason, .. } => {
            let reason = reason.map(tracing::field::display);
            log!(info, term, reason, "no known coordinator");
        }
        ClusterEvent::Promoted { term, reason, .. } => {
            log!(warn, term, %reason, "promoted from standby to coordinator");
        }
        ClusterEvent::VoterChanged { voter, is_voter, .. } => {
            let voter = voter.node;
            let name = known_name(voter);
            let message = if *is_voter { "voter added" } else { "voter removed" };

            // A joining node replays all past changes, so only the coordinator reports those of other nodes.
            if voter == node || coordinator == Some(node) {
                log!(info, %voter, name, is_voter, "{message}");
            } else {
                log!(debug, %voter, name, is_voter, "{message}");
            }
        }
        ClusterEvent::LockStateAbandoned { group, reason, .. } => match reason {
            AbandonReason::QuorumLost | AbandonReason::Conflict => {
                log!(warn, %group, %reason, "discarding lock state and rejoining the cluster");
            }
            _ => log!(info, %group, %reason, "discarding lock state and rejoining the cluster"),
        },
        ClusterEvent::ConflictDetected { ours, theirs, .. } => {
            log!(warn, %ours, %theirs, "split brain: this cluster had two coordinators");
        }
        ClusterEvent::BootstrapRefused { reason, .. } => {
            log!(warn, %reason, "refusing to bootstrap the cluster")
        }
        &ClusterEvent::SurplusVoters { seen, allowed, .. } => {
            log!(
                warn,
                seen,
                allowed,
                "too many eligible nodes are running; stop the extra ones, or use a witness"
            );
        }

        ClusterEvent::WitnessFailed(problem) => log!(warn, %problem, "failed to access the witness"),
        ClusterEvent::WitnessFull | ClusterEvent::TokensReset => log!(warn, "{event}"),
        &ClusterEvent::WitnessCopied { addr, .. } => {
            let problem = ConsensusProblem::witness_copied(addr);
            log!(warn, %addr, %problem, "another node is using a copy of the witness record");
        }
        ClusterEvent::WitnessMoved => log!(info, "{event}"),
        ClusterEvent::WitnessRecovered => log!(info, "witness recovered"),

        ClusterEvent::LargeDatagramsLost { addr, .. } => {
            log!(
                warn, %addr,
                "full-size datagrams to a member are being lost; raise the network or VPN MTU to 1280"
            );
        }
        ClusterEvent::OffloadDisabled => log!(warn, "{event}"),
        ClusterEvent::MemberUnreachable { id, addr, .. } => {
            log!(
                warn, member = %id, %addr, name = known_name(*id),
                "member is alive but unreachable from this node; allow UDP between them in both directions"
            );
        }
        ClusterEvent::ClockSkewed { id, by, .. } => {
            let name = known_name(*id);
            log!(warn, peer = %id, name, by_ms = ms(*by), "peer's wall clock differs by more than an hour");
        }

        ClusterEvent::LockAtRisk { .. } | ClusterEvent::LockLost { .. } | ClusterEvent::Lagged(_) => {}
        event => log!(info, "{event}"),
    }
}

/// Logs a change in the reason why locks are unavailable.
pub(crate) fn problem_changed(node: NodeId, problem: Option<&ConsensusProblem>, is_urgent: bool) {
    match problem {
        None => info!(target: CLUSTER, %node, "locks are available"),
        Some(problem) if is_urgent => warn!(target: CLUSTER, %node, %problem, "locks are unavailable"),
        Some(problem) => info!(target: CLUSTER, %node, %problem, "locks are not available yet"),
    }
}

/// Logs how long a newly formed cluster will grant no locks, and why.
pub(crate) fn grace_began(node: NodeId, left: Duration) {
    let left_ms = ms(left);
    info!(
        target: CLUSTER, %node, left_ms,
        "waiting for earlier leases to expire before granting locks; a restart can reset this wait"
    );
}

/// Logs that lock calls are waiting for the cluster to answer.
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
        "lock calls are still waiting for the cluster to respond"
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
