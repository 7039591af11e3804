//! Log messages about entities.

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
    let shared = &cluster.handle.shared;
    let node = cluster.id();
    warn_limited!(shared, ENTITIES, topic, "an entity has failed", %node, topic, key, error);
}

pub(super) fn entity_overlaps(cluster: &Cluster, topic: &str, key: &str) {
    warn_limited!(
        cluster.handle.shared,
        ENTITIES,
        topic,
        "starting an entity while a thread or task still has the `Lease` of its previous instance, so their \
         work may overlap",
        node = %cluster.id(),
        topic,
        key
    );
}

pub(super) fn entity_stuck(cluster: &Cluster, topic: &str, key: &str, limit: Duration) {
    warn_limited!(
        cluster.handle.shared,
        ENTITIES,
        topic,
        "an entity is stuck: it takes no requests",
        node = %cluster.id(),
        topic,
        key,
        limit_ms = ms(limit)
    );
}

pub(super) fn entity_dropped(cluster: &Cluster, topic: &str, key: &str, cause: DropCause, limit: Duration) {
    let shared = &cluster.handle.shared;
    let node = cluster.id();
    let limit_ms = ms(limit);

    // `warn_limited!` needs its message as a literal.
    macro_rules! log {
        ($message:literal) => {
            warn_limited!(shared, ENTITIES, topic, $message, %node, topic, key, limit_ms)
        };
    }

    match cause {
        DropCause::Overdue => log!("an entity was dropped after its time to save"),
        DropCause::Stuck => log!("an entity was dropped, because it was stuck"),
        DropCause::Alarm => log!(
            "dropped an entity that neither answered its alarm nor asked its inbox, and will retry the alarm; \
             raise stuck_after if alarms take longer"
        ),
        DropCause::Asleep => {
            log!("an entity was dropped, because it slept inside a step while its shard was suspended")
        }
    }
}

pub(super) fn entities_dropped(cluster: &Cluster, topic: &str, lease: &Lease, count: usize) {
    let reason = if lease.must_stop_work() {
        &lease.latest().stop_reason().to_string()
    } else {
        "the future of `run` has ended"
    };

    warn_limited!(
        cluster.handle.shared,
        ENTITIES,
        topic,
        "entities were dropped without a save",
        node = %cluster.id(),
        topic,
        shard = lease.key(),
        count,
        reason
    );
}

pub(super) fn query_failed(cluster: &Cluster, topic: &str, error: &str) {
    let shared = &cluster.handle.shared;
    let node = cluster.id();
    warn_limited!(shared, ENTITIES, topic, "the query for alarms has failed", %node, topic, error);
}

pub(super) fn alarm_skipped(cluster: &Cluster, topic: &str, key: &str, error: &str) {
    // The key comes from the application's table, and can have any length.
    let key: String = key.chars().take(64).collect();

    let shared = &cluster.handle.shared;
    let node = cluster.id();
    warn_limited!(shared, ENTITIES, topic, "an alarm is skipped", %node, topic, key, error);
}

/// Not rate-limited, because the one line that matters must not be suppressed. The caller bounds these lines.
pub(super) fn alarm_inherited(cluster: &Cluster, topic: &str, key: &str, delay: Duration) {
    tracing::warn!(
        target: ENTITIES,
        node = %cluster.id(),
        topic,
        key,
        overdue_ms = ms(delay),
        "sending an alarm that the key's previous owner left overdue"
    );
}
