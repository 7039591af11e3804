//! Simulated resources that are guarded by locks and check fencing tokens. There is one for each key.

use super::local_leases::{Judge, LocalLease};
use crate::coverage::{Situation, Tally};
use crate::world::NodeIndex;
use quorate_core::GroupId;
use quorate_core::locks::Key;
use quorate_core::raft::Index;
use std::collections::BTreeMap;

/// A resource. It refuses each write whose token is lower than the highest one so far.
#[derive(Debug, Default)]
struct Resource {
    highest: Option<LocalLease>,
    /// For each group: the log index of the newest grant with which a holder has written.
    written: BTreeMap<GroupId, Index>,
}

/// The resources of all keys.
#[derive(Debug)]
pub(super) struct Resources {
    resources: BTreeMap<Key, Resource>,
    /// For each process and key: the lease with which it last wrote. It may write with that token again at any time.
    last_writes: BTreeMap<(NodeIndex, Key), LocalLease>,
}

impl Resources {
    pub(super) const fn new() -> Self {
        Self {
            resources: BTreeMap::new(),
            last_writes: BTreeMap::new(),
        }
    }

    pub(super) fn remove_process(&mut self, node: NodeIndex) {
        self.last_writes.retain(|&(process, _), _| process != node);
    }

    /// Writes with the last tokens of a process that continues after a pause.
    ///
    /// Its application was about to write when the pause began. It checks neither events nor the clock before it
    /// does, so its lease may have ended.
    pub(super) fn write_late(
        &mut self,
        judge: &Judge<'_>,
        node: NodeIndex,
        tally: &Tally,
    ) -> Result<(), String> {
        let writes = self
            .last_writes
            .iter()
            .filter(|&(&(process, _), _)| process == node);
        let local_leases: Vec<_> = writes.map(|(_, local_lease)| local_lease.clone()).collect();
        local_leases
            .iter()
            .try_for_each(|local_lease| self.write_with(judge, local_lease, false, tally))
    }

    /// Writes with the token of a lock that a process holds.
    pub(super) fn write(
        &mut self,
        judge: &Judge<'_>,
        local_lease: &LocalLease,
        tally: &Tally,
    ) -> Result<(), String> {
        self.write_with(judge, local_lease, local_lease.is_valid(judge.world), tally)
    }

    /// Writes with a token. A write during a valid local lease must not be refused. No write may be accepted after
    /// one with a later grant.
    fn write_with(
        &mut self,
        judge: &Judge<'_>,
        local_lease: &LocalLease,
        is_valid: bool,
        tally: &Tally,
    ) -> Result<(), String> {
        // Holders that share a lock may write in any order.
        if !local_lease.is_exclusive() {
            return Ok(());
        }
        let resource = self.resources.entry(local_lease.key.clone()).or_default();
        if let Some(highest) = &resource.highest
            && local_lease.token < highest.token
        {
            tally.count(Situation::StaleWrite);
            return check!(
                TokensRise.unless(!judge.are_ordered(local_lease, highest)),
                !is_valid,
                "a write of {} to {} with token {} is refused during its local lease: there was one with token {}",
                local_lease.node,
                local_lease.key,
                local_lease.token,
                highest.token
            );
        }
        let newest = resource.written.get(&local_lease.group).copied().unwrap_or(0);
        let index = judge.lease(local_lease).map_or(0, |lease| lease.index);
        let wrong = index < newest || judge.is_overtaken(local_lease.group, resource.written.keys());
        check!(
            FenceRefusesEarlierGrant,
            !wrong,
            "a resource accepts a write of {} to {} with token {} of the group {}, after one with a later grant",
            local_lease.node,
            local_lease.key,
            local_lease.token,
            local_lease.group
        )?;
        resource.highest = Some(local_lease.clone());
        resource.written.insert(local_lease.group, index);
        self.last_writes
            .insert((local_lease.node, local_lease.key.clone()), local_lease.clone());
        Ok(())
    }
}
