//! Notices that a voter and its leader use different records, such as the same path on two machines.
//!
//! The proof assumes one record. This check only limits the damage if that assumption is broken.

use crate::base::{Duration, GroupId, Instant, NodeId};
use alloc::collections::BTreeSet;

/// Maximum number of replicas that are remembered. A group has fewer replicas with a log.
const MAX_REPLICAS: usize = 64;

/// The group of a leader that this node has heard of, but has not read in its record.
#[derive(Clone, Copy, Debug)]
struct Awaited {
    group: GroupId,
    since: Instant,
    /// When this node last heard of the leader.
    heard_at: Instant,
    /// Whether the leader renews its mandate at present.
    renews: bool,
    /// The first read without the group, since the leader has renewed its mandate without a break.
    missing_since: Option<Instant>,
}

/// The comparison of this node's record with the leaders that it hears of.
#[derive(Debug, Default)]
pub(super) struct SameRecord {
    /// The last group of a leader that the record has named.
    confirmed: Option<GroupId>,
    awaited: Option<Awaited>,
    /// The replicas of the awaited group that have not said goodbye.
    replicas: BTreeSet<NodeId>,
    differs: bool,
}

impl SameRecord {
    /// Returns whether the record has not named the group of a leader for `max_ttl`, while that leader renewed its
    /// mandate. Stale reads can cause that too, so it ends when the record names the group. It also ends when all replicas of
    /// that group have said goodbye.
    pub(super) const fn differs(&self) -> bool {
        self.differs
    }

    /// Returns since when this node has to find a group in its record.
    pub(super) fn awaited_since(&self) -> Option<Instant> {
        self.awaited.map(|awaited| awaited.since)
    }

    pub(super) fn awaited_group(&self) -> Option<GroupId> {
        self.awaited.map(|awaited| awaited.group)
    }

    /// Records members that have the log of the awaited group.
    pub(super) fn add_replicas(&mut self, replicas: impl IntoIterator<Item = NodeId>) {
        for replica in replicas {
            if self.replicas.len() < MAX_REPLICAS {
                self.replicas.insert(replica);
            }
        }
    }

    /// Records the goodbye of a member. Silence is no evidence, because replicas that are cut off go on with their record.
    pub(super) fn on_goodbye(&mut self, member: NodeId) {
        if self.replicas.remove(&member) && self.replicas.is_empty() {
            self.differs = false;
            // The last sighting of the leader outlasts its goodbye.
            self.awaited
                .iter_mut()
                .for_each(|awaited| awaited.missing_since = None);
        }
    }

    /// Returns whether this node may take its record over. With one record, the wait for `max_ttl` costs nothing,
    /// because the record of the awaited group has to be waited for as well.
    pub(super) fn allows_takeover(&self, now: Instant, max_ttl: Duration) -> bool {
        !self.differs
            && self
                .awaited
                .is_none_or(|awaited| now - awaited.heard_at >= max_ttl)
    }

    /// Records the leader that this node hears of: its group, and whether it renews its mandate.
    pub(super) fn hear(&mut self, now: Instant, leader: Option<(GroupId, bool)>, in_record: Option<GroupId>) {
        let renews = leader.is_some_and(|(_, renews)| renews);
        match leader.map(|(group, _)| group) {
            Some(group) if Some(group) == in_record => return self.confirm(group),
            Some(group) if Some(group) != self.confirmed => {
                let known = self.awaited.filter(|awaited| awaited.group == group);
                self.awaited = Some(Awaited {
                    group,
                    since: known.map_or(now, |known| known.since),
                    heard_at: now,
                    renews,
                    missing_since: known.and_then(|known| known.missing_since),
                });
            }
            _ => {}
        }
        if let Some(awaited) = &mut self.awaited {
            awaited.renews = leader == Some((awaited.group, true));
            awaited.missing_since.take_if(|_| !awaited.renews);
        }
    }

    /// Records a successful read.
    pub(super) fn on_read(&mut self, now: Instant, in_record: Option<GroupId>, max_ttl: Duration) {
        match &mut self.awaited {
            Some(awaited) if Some(awaited.group) == in_record => {
                let group = awaited.group;
                self.confirm(group);
            }
            Some(awaited) if awaited.renews => {
                self.differs |= now - *awaited.missing_since.get_or_insert(now) >= max_ttl;
            }
            _ => {}
        }
    }

    fn confirm(&mut self, group: GroupId) {
        self.confirmed = Some(group);
        self.awaited = None;
        self.replicas.clear();
        self.differs = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::testing::group_of;

    const MAX_TTL: Duration = Duration::from_secs(30);

    /// Hears of the leader of group 1 and reads the record, once in each of these seconds.
    fn run(check: &mut SameRecord, seconds: core::ops::Range<u64>, renews: bool, in_record: Option<GroupId>) {
        for now in seconds.map(|second| Instant::from_millis(second * 1000)) {
            check.hear(now, Some((group_of(1), renews)), None);
            check.on_read(now, in_record, MAX_TTL);
        }
    }

    #[test]
    fn record_differs_after_max_ttl_until_it_names_group() {
        let mut check = SameRecord::default();
        run(&mut check, 0..30, true, Some(group_of(2)));
        assert!(!check.differs());
        run(&mut check, 30..31, true, None);
        check.hear(Instant::from_millis(900_000), None, None);
        assert!(check.differs() && !check.allows_takeover(Instant::from_millis(900_000), MAX_TTL));
        check.on_read(Instant::from_millis(901_000), Some(group_of(1)), MAX_TTL);
        assert!(!check.differs() && check.allows_takeover(Instant::from_millis(901_000), MAX_TTL));
    }

    #[test]
    fn record_does_not_differ_when_leader_fails_to_renew() {
        let mut check = SameRecord::default();
        run(&mut check, 0..29, true, None);
        run(&mut check, 29..90, false, None);
        run(&mut check, 90..119, true, None);
        assert!(!check.differs());
        let allows = [147_999, 148_000].map(|at| check.allows_takeover(Instant::from_millis(at), MAX_TTL));
        assert_eq!(allows, [false, true]);
    }

    #[test]
    fn record_does_not_differ_when_it_is_deleted_after_it_has_named_group() {
        let mut check = SameRecord::default();
        run(&mut check, 0..1, true, Some(group_of(1)));
        run(&mut check, 1..90, true, None);
        assert!(!check.differs() && check.awaited_since().is_none());
    }
}
