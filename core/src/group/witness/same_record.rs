//! Detects a misconfiguration in which a voter and its leader use different witness records, such as the same
//! path on two machines.
//!
//! The proof assumes a single record. This check only limits the damage if that assumption is broken.
//!
//! See `docs/design/group.md#copies-and-discovery`.

use crate::base::{Duration, GroupId, Instant, NodeId};
use alloc::collections::BTreeSet;

/// Maximum number of replicas to remember. A group has fewer replicas with a log than this.
const MAX_REPLICAS: usize = 64;

/// The leader that this node currently hears of.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeardLeader {
    pub(super) group: GroupId,
    /// Whether the leader is renewing its mandate.
    pub(super) renews: bool,
}

/// A group whose leader this node has heard of, but which it has not yet seen in its record.
#[derive(Clone, Copy, Debug)]
struct Awaited {
    group: GroupId,
    since: Instant,
    /// When this node last heard of the leader.
    heard_at: Instant,
    /// Whether the leader is currently renewing its mandate.
    renews: bool,
    /// When a read first lacked the group. Reset whenever the leader stops renewing its mandate.
    missing_since: Option<Instant>,
}

/// Compares this node's record with the leaders that it hears of.
#[derive(Debug, Default)]
pub(super) struct SameRecord {
    /// The most recent group that both had a leader and was named in the record.
    confirmed: Option<GroupId>,
    awaited: Option<Awaited>,
    /// The replicas of the awaited group that have not said goodbye.
    replicas: BTreeSet<NodeId>,
    differs: bool,
}

impl SameRecord {
    /// Returns whether the record has failed to name a leader's group for `max_ttl`, while that leader kept
    /// renewing its mandate.
    ///
    /// Stale reads can cause this too, so it ends as soon as the record names the group. It also ends when
    /// all of that group's replicas have said goodbye.
    pub(super) const fn differs(&self) -> bool {
        self.differs
    }

    /// Returns since when this node has been waiting for a group to appear in its record.
    pub(super) fn awaited_since(&self) -> Option<Instant> {
        self.awaited.map(|awaited| awaited.since)
    }

    pub(super) fn awaited_group(&self) -> Option<GroupId> {
        self.awaited.map(|awaited| awaited.group)
    }

    /// Records members that have the awaited group's log.
    pub(super) fn add_replicas(&mut self, replicas: impl IntoIterator<Item = NodeId>) {
        for replica in replicas {
            if self.replicas.len() < MAX_REPLICAS {
                self.replicas.insert(replica);
            }
        }
    }

    /// Records a member's goodbye. Silence is no evidence, because partitioned replicas keep their record.
    pub(super) fn on_goodbye(&mut self, member: NodeId) {
        let was_replica = self.replicas.remove(&member);
        if !was_replica || !self.replicas.is_empty() {
            return;
        }

        self.differs = false;

        // The leader's last sighting outlasts its goodbye, so restart the count.
        if let Some(awaited) = &mut self.awaited {
            awaited.missing_since = None;
        }
    }

    /// Returns whether this node may take over its record.
    ///
    /// With a single record, waiting for `max_ttl` costs nothing, because the awaited group's record has to
    /// be waited out anyway.
    pub(super) fn allows_takeover(&self, now: Instant, max_ttl: Duration) -> bool {
        !self.differs
            && self
                .awaited
                .is_none_or(|awaited| now - awaited.heard_at >= max_ttl)
    }

    /// Records which leader this node hears of, if any. `in_record` is the group that its record names.
    pub(super) fn hear(&mut self, now: Instant, leader: Option<HeardLeader>, in_record: Option<GroupId>) {
        if let Some(HeardLeader { group, renews }) = leader {
            if Some(group) == in_record {
                self.confirm(group);
                return;
            }

            // Wait for the group to appear in the record, unless it has appeared there before.
            if Some(group) != self.confirmed {
                let known = self.awaited.filter(|awaited| awaited.group == group);
                self.awaited = Some(Awaited {
                    group,
                    since: known.map_or(now, |known| known.since),
                    heard_at: now,
                    renews,
                    missing_since: known.and_then(|known| known.missing_since),
                });
            }
        }

        // A read without the group only counts while its leader is known to be writing.
        if let Some(awaited) = &mut self.awaited {
            awaited.renews = leader.is_some_and(|leader| leader.group == awaited.group && leader.renews);
            if !awaited.renews {
                awaited.missing_since = None;
            }
        }
    }

    /// Records a successful read.
    pub(super) fn on_read(&mut self, now: Instant, in_record: Option<GroupId>, max_ttl: Duration) {
        let Some(awaited) = &mut self.awaited else {
            return;
        };

        let group = awaited.group;
        if Some(group) == in_record {
            self.confirm(group);
        } else if awaited.renews {
            let missing_since = *awaited.missing_since.get_or_insert(now);
            self.differs |= now - missing_since >= max_ttl;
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
            let leader = HeardLeader {
                group: group_of(1),
                renews,
            };
            check.hear(now, Some(leader), None);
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
