//! Records which process held which lock, both by its own local lease and by the table of its leader.

use super::{LockPeriod, Recording, Wait};
use crate::world::{NodeIndex, World};
use quorate_core::locks::Token;
use quorate_core::raft::Index;
use quorate_core::{GroupId, LockEvent, LockId};
use std::collections::BTreeMap;

/// The lock periods in progress.
#[derive(Debug, Default)]
pub(super) struct OpenPeriods {
    /// Latest log entry that any leader of a group has applied.
    applied: BTreeMap<GroupId, Index>,
    /// Numbers of the bands in progress by the tables of leaders, by group and token.
    leader_leases: BTreeMap<(GroupId, u64), u64>,
    /// Numbers of the bands in progress by local leases.
    local_leases: BTreeMap<(NodeIndex, LockId), u64>,
    /// Numbers of the waits in progress.
    waits: BTreeMap<(NodeIndex, LockId), u64>,
}

impl Recording {
    /// Records a lock event of an application.
    pub(super) fn record_lock_event(&mut self, node: NodeIndex, event: &LockEvent) {
        match *event {
            LockEvent::Granted {
                id, ref key, token, ..
            } => {
                self.end_wait(node, id);
                let number = self.start_period(key, token, node, true);
                self.open_periods.local_leases.insert((node, id), number);
            }
            LockEvent::Lost { id, .. } | LockEvent::Released { id } => {
                let number = self.open_periods.local_leases.remove(&(node, id));
                self.end_period(number);
            }
            LockEvent::Failed { id, .. } => self.end_wait(node, id),
            _ => {}
        }
    }

    pub(super) fn start_wait(&mut self, node: NodeIndex, id: LockId, key: &str) {
        self.open_periods
            .waits
            .insert((node, id), self.waits.next_number());
        let (key, from, to) = (key.to_owned(), self.end, None);
        self.waits.push(Wait { key, node, from, to });
    }

    fn end_wait(&mut self, node: NodeIndex, id: LockId) {
        let number = self.open_periods.waits.remove(&(node, id));
        if let Some(wait) = number.and_then(|number| self.waits.get_mut(number)) {
            wait.to = Some(self.end);
        }
    }

    /// Ends all waits of a process that has ended.
    pub(super) fn end_waits(&mut self, node: NodeIndex) {
        let open = self
            .open_periods
            .waits
            .keys()
            .filter(|&&(owner, _)| owner == node);
        for (_, id) in open.copied().collect::<Vec<_>>() {
            self.end_wait(node, id);
        }
    }

    /// Ends all local leases of a process that has ended.
    pub(super) fn end_local_leases(&mut self, node: NodeIndex) {
        let mut ended = Vec::new();
        self.open_periods.local_leases.retain(|&(owner, _), &mut number| {
            if owner == node {
                ended.push(number);
            }
            owner != node
        });
        ended.into_iter().for_each(|number| self.end_period(Some(number)));
    }

    /// Records the changes in the table of a leader.
    pub(super) fn record_table(&mut self, world: &World, node: NodeIndex) {
        let Some(locks) = world.process(node).node().map(|node| node.locks()) else {
            return;
        };
        let Some(decisions) = locks.raft().decisions().filter(|_| locks.leases().is_some()) else {
            return;
        };
        let (applied, group) = (locks.raft().applied(), decisions.bootstrap.group);
        let newest = self.open_periods.applied.entry(group).or_default();
        if *newest >= applied {
            return;
        }
        *newest = applied;
        let table = locks.table();
        // A group opens only when no lease of another group can still be valid.
        let is_released = |&(owner, token): &(GroupId, u64)| match owner == group {
            true => table.holder(Token(token)).is_none(),
            false => decisions.is_open,
        };
        let mut ended = Vec::new();
        self.open_periods.leader_leases.retain(|at, &mut number| {
            let is_released = is_released(at);
            if is_released {
                ended.push(number);
            }
            !is_released
        });
        ended.into_iter().for_each(|number| self.end_period(Some(number)));
        for token in table.tokens() {
            if let Some((key, holder)) = table.holder(token)
                && !self.open_periods.leader_leases.contains_key(&(group, token.0))
                && let Some(owner) = world.find(holder.owner.node)
            {
                let number = self.start_period(key, token.0, owner, false);
                self.open_periods.leader_leases.insert((group, token.0), number);
            }
        }
    }

    /// Starts a band. Returns its number.
    fn start_period(&mut self, key: &str, token: u64, node: NodeIndex, is_local_lease: bool) -> u64 {
        let number = self.locks.next_number();
        self.locks.push(LockPeriod {
            key: key.to_owned(),
            token,
            node,
            is_local_lease,
            from: self.end,
            to: None,
        });
        number
    }

    fn end_period(&mut self, number: Option<u64>) {
        let end = self.end;
        if let Some(period) = number.and_then(|number| self.locks.get_mut(number)) {
            period.to = Some(end);
        }
    }
}
