//! The log of entities.

use crate::cluster::Lease;
use crate::log::{ENTITIES, ms};
use alloc::string::{String, ToString as _};
use quorate_core::{Duration, NodeId};
use tracing::warn;

pub(super) fn entity_failed(node: NodeId, topic: &[u8], key: &str, error: &str) {
    let topic = &*String::from_utf8_lossy(topic);
    warn!(target: ENTITIES, %node, topic, key, error, "an entity has failed");
}

pub(super) fn entity_overdue(node: NodeId, topic: &[u8], key: &str, limit: Duration) {
    let topic = &*String::from_utf8_lossy(topic);
    warn!(target: ENTITIES, %node, topic, key, limit_ms = ms(limit), "an entity was dropped after its time to save");
}

pub(super) fn entities_dropped(node: NodeId, topic: &[u8], lease: &Lease, count: usize) {
    let topic = &*String::from_utf8_lossy(topic);
    let reason = match lease.must_stop_work() {
        true => &lease.stop_reason().to_string(),
        false => "the future of `run` has ended",
    };
    warn!(target: ENTITIES, %node, topic, shard = lease.key(), count, reason, "entities were dropped without a save");
}
