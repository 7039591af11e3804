//! The log of entities.

use super::table::DropCause;
use crate::cluster::Cluster;
use crate::locking::Lease;
use crate::log::{ENTITIES, ms, warn_limited};
use quorate_core::Duration;
use tracing::Span;

/// Creates the span in which an instance runs.
pub(super) fn entity_span(topic: &str, key: &str) -> Span {
    tracing::info_span!(target: ENTITIES, "entity", topic, key)
}

pub(super) fn entity_failed(cluster: &Cluster, topic: &str, key: &str, error: &str) {
    warn_limited!(cluster.handle.shared, ENTITIES, topic, "an entity has failed", node = %cluster.id(), topic, key, error);
}

pub(super) fn entity_stuck(cluster: &Cluster, topic: &str, key: &str, limit: Duration) {
    let (shared, node, limit_ms) = (&cluster.handle.shared, cluster.id(), ms(limit));
    warn_limited!(shared, ENTITIES, topic, "an entity is stuck: it takes no requests", %node, topic, key, limit_ms);
}

pub(super) fn entity_dropped(cluster: &Cluster, topic: &str, key: &str, cause: DropCause, limit: Duration) {
    let (shared, node, limit_ms) = (&cluster.handle.shared, cluster.id(), ms(limit));
    macro_rules! log {
        ($message:literal) => { warn_limited!(shared, ENTITIES, topic, $message, %node, topic, key, limit_ms) };
    }
    match cause {
        DropCause::Overdue => log!("an entity was dropped after its time to save"),
        DropCause::Stuck => log!("an entity was dropped, because it was stuck"),
        DropCause::Asleep => {
            log!("an entity was dropped, because it slept inside a step while its shard was suspended")
        }
    }
}

pub(super) fn entities_dropped(cluster: &Cluster, topic: &str, lease: &Lease, count: usize) {
    let reason = match lease.must_stop_work() {
        true => &lease.latest().stop_reason().to_string(),
        false => "the future of `run` has ended",
    };
    let (shared, node, shard) = (&cluster.handle.shared, cluster.id(), lease.key());
    warn_limited!(shared, ENTITIES, topic, "entities were dropped without a save", %node, topic, shard, count, reason);
}

pub(super) fn query_failed(cluster: &Cluster, topic: &str, error: &str) {
    warn_limited!(cluster.handle.shared, ENTITIES, topic, "the query for alarms has failed", node = %cluster.id(), topic, error);
}

pub(super) fn alarm_skipped(cluster: &Cluster, topic: &str, key: &str, error: &str) {
    // The key can have any length.
    let key: String = key.chars().take(64).collect();
    warn_limited!(cluster.handle.shared, ENTITIES, topic, "an alarm is skipped", node = %cluster.id(), topic, key, error);
}
