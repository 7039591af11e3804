//! Best effort: rules for local leases when their holder follows the leader of another group.

use super::{Locks, serving};
use crate::checkers::truth::Truth;
use crate::world::{NodeIndex, World};
use quorate_core::locks::Token;
use quorate_core::{Duration, GroupId, Instant, LockId};
use std::collections::BTreeMap;

/// Time within which a holder learns that its leader does not know the lock. It queries the leader at once, and again
/// at least once per second.
const NOTIFY_WITHIN: Duration = Duration::from_secs(3);

/// Locks that the leader of their holder does not know: the group of that leader, and since when it could have
/// informed the holder.
pub(super) type Unknown = BTreeMap<(NodeIndex, LockId), (GroupId, Instant)>;

impl Locks {
    /// **Notification** If the leader of its group does not know a lock, the holder is informed within
    /// [`NOTIFY_WITHIN`].
    pub(super) fn check_notified(&mut self, world: &World) -> Result<(), String> {
        let consensus = self.consensus.borrow();
        if !consensus.is_split() {
            return Ok(());
        }
        let truth = self.truth.borrow();
        let now = world.now();
        let mut unknown = Unknown::new();
        for (&node, client) in &self.clients {
            let Some((leader, group)) = followed_leader(world, node) else {
                continue;
            };
            let table = serving(world.process(leader)).map(|locks| locks.table());
            let Some(table) = table.filter(|_| are_connected(&truth, node, leader, now - NOTIFY_WITHIN))
            else {
                continue;
            };
            for (&id, local_lease) in client
                .held
                .iter()
                .filter(|(_, local_lease)| local_lease.is_valid(world))
            {
                let knows = table
                    .holder(Token(local_lease.token))
                    .is_some_and(|(_, holder)| holder.owner == local_lease.raft_id);
                let lease = consensus
                    .groups()
                    .get(&group)
                    .and_then(|ledger| ledger.lease(local_lease.token));
                // If this group had the lock, a wrong clock has ended it. The holder may learn that
                // only from its next renewal.
                let has_ended = lease.is_some_and(|lease| lease.end.is_some());
                // The notice is the reply to a renewal.
                let renews = local_lease.is_renewed && !local_lease.must_stop;
                if local_lease.group == group || knows || has_ended || !renews {
                    continue;
                }
                let before = self
                    .unknown
                    .get(&(node, id))
                    .filter(|&&(previous_group, _)| previous_group == group);
                let since = before.map_or(now, |&(_, since)| since);
                check!(
                    UnknownHolderIsNotified,
                    now - since <= NOTIFY_WITHIN,
                    "{node} has a local lease of {} with token {}, and receives no loss although {leader} has no such lock",
                    local_lease.key,
                    local_lease.token
                )?;
                unknown.insert((node, id), (group, since));
            }
        }
        drop((consensus, truth));
        self.unknown = unknown;
        Ok(())
    }
}

/// Returns the leader that a process follows, and their group.
fn followed_leader(world: &World, node: NodeIndex) -> Option<(NodeIndex, GroupId)> {
    let replica = world.process(node).node()?.replica();
    let (leader, group) = (world.find(replica.leader()?.node)?, replica.group()?);
    let same = world.process(leader).node()?.replica().group() == Some(group);
    same.then_some((leader, group))
}

/// Returns whether two processes have run without a disturbance since then, and all datagrams between them arrived.
fn are_connected(truth: &Truth, a: NodeIndex, b: NodeIndex, since: Instant) -> bool {
    let undisturbed = [a, b]
        .into_iter()
        .all(|node| truth.undisturbed_since(node, since));
    let paths = [(a, b), (b, a)];
    undisturbed
        && (a == b
            || paths
                .into_iter()
                .all(|(from, to)| truth.path(from, to).lost_until < since))
}
