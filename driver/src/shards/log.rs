//! Log events for shards.

use crate::log::{SHARDS, warn_limited};
use crate::shared::Shared;
use quorate_core::NodeId;
use tracing::{debug, info};

pub(super) fn shards_settled(node: NodeId, shards: &str, count: usize) {
    info!(target: SHARDS, %node, shards, count, "the number of shards on this replica has changed");
}

pub(super) fn shard_began(node: NodeId, shards: &str, shard: &str, token: u64, reason: &str) {
    debug!(target: SHARDS, %node, shards, shard, token, reason, "the work of a shard begins");
}

pub(super) fn shard_stopped(node: NodeId, shards: &str, shard: &str, reason: &str) {
    debug!(target: SHARDS, %node, shards, shard, reason, "the work of a shard stops");
}

pub(super) fn shard_dropped(shared: &Shared, node: NodeId, shards: &str, shard: &str) {
    warn_limited!(
        shared, SHARDS, "",
        "the work of a shard with an inbox was dropped before it had ended",
        %node, shards, shard
    );
}
