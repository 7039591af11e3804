//! The log of shards.

use crate::log::SHARDS;
use quorate_core::NodeId;
use tracing::{debug, info, warn};

pub(super) fn shards_settled(node: NodeId, shards: &str, count: usize) {
    info!(target: SHARDS, %node, shards, count, "the number of shards on this replica has changed");
}

pub(super) fn shard_began(node: NodeId, shards: &str, shard: &str, token: u64, reason: &str) {
    debug!(target: SHARDS, %node, shards, shard, token, reason, "the work of a shard begins");
}

pub(super) fn shard_stopped(node: NodeId, shards: &str, shard: &str, reason: &str) {
    debug!(target: SHARDS, %node, shards, shard, reason, "the work of a shard stops");
}

pub(super) fn shard_dropped(node: NodeId, shards: &str, shard: &str) {
    warn!(target: SHARDS, %node, shards, shard, "the work of a shard with an inbox was dropped before it had ended");
}
