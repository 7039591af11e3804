//! The failing shards that a replica has released, as it announces them. The others then read only those shards' locks.

use super::Names;
use super::replicas::{ReplicaInfo, SetId, Stage};
use std::fmt;
use std::sync::Arc;

/// Number of shards that an announcement names.
pub(super) const MAX_NAMED: usize = 16;

/// A replica's latest releases. Its text is `COUNT,POSITION,POSITION..`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Releases {
    /// The number of all its releases so far, which shows a reader how many it has missed.
    count: usize,
    /// The positions of the shards among the replica's names, newest first.
    latest: [Option<u16>; MAX_NAMED],
}

impl Releases {
    pub(super) fn new<'a>(
        count: usize,
        newest_first: impl Iterator<Item = &'a Arc<str>>,
        names: &Names,
    ) -> Self {
        let positions = newest_first.map_while(|name| u16::try_from(names.position(name)?).ok());
        Self::of_positions(count, positions)
    }

    fn of_positions(count: usize, positions: impl Iterator<Item = u16>) -> Self {
        let mut positions = positions.fuse();
        let latest = std::array::from_fn(|_| positions.next());
        Self { count, latest }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(',');
        let count = numbers.next()?.parse().ok()?;
        Some(Self::of_positions(
            count,
            numbers.map_while(|number| number.parse().ok()),
        ))
    }

    /// Returns the shards that were released after `before`, if all of them are named.
    fn since(&self, before: &Self) -> Option<Vec<usize>> {
        let new = self.latest.get(..self.count.checked_sub(before.count)?)?;
        new.iter().map(|position| position.map(usize::from)).collect()
    }
}

impl fmt::Display for Releases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.count)?;
        self.latest
            .iter()
            .flatten()
            .try_for_each(|position| write!(f, ",{position}"))
    }
}

/// Returns the shards of the set `set_id` that were released between two reads of the replicas. `None` if other shards
/// may have changed too.
pub(super) fn between(before: &[ReplicaInfo], after: &[ReplicaInfo], set_id: SetId) -> Option<Vec<usize>> {
    if before.len() != after.len() {
        return None;
    }

    let mut released = Vec::new();
    for (before, after) in before.iter().zip(after) {
        let is_steady = |replica: &ReplicaInfo| matches!(replica.stage, Stage::Settled | Stage::Failing);
        let has_same_stage = before.stage == after.stage || (is_steady(before) && is_steady(after));
        let is_same = (before.id, before.since, before.set_id) == (after.id, after.since, after.set_id);
        if !is_same || !has_same_stage || after.set_id != set_id {
            return None;
        }
        released.extend(after.releases.since(&before.releases)?);
    }
    released
        .iter()
        .all(|&position| position < set_id.count)
        .then_some(released)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::NodeId;

    const SET: SetId = SetId {
        count: 100,
        names_hash: None,
    };

    fn replica(stage: Stage, releases: &str) -> ReplicaInfo {
        let parsed = Releases::parse(releases).unwrap();
        assert_eq!(parsed.to_string(), releases);
        ReplicaInfo {
            id: NodeId::from_bytes([1; 16]),
            since: Some(1),
            set_id: SET,
            stage,
            releases: parsed,
        }
    }

    #[test]
    fn shards_are_known_unless_one_may_have_been_missed() {
        let before = [replica(Stage::Settled, "1,5")];
        for (stage, releases, expected) in [
            (Stage::Settled, "1,5", Some(vec![])),
            (Stage::Failing, "3,7,6,5", Some(vec![7, 6])),
            (Stage::Settled, "4,7,6", None),
            (Stage::Settled, "99,7", None),
            (Stage::Settled, "0", None),
            (Stage::Settled, "2,100", None),
            (Stage::Finishing, "1,5", None),
        ] {
            assert_eq!(
                between(&before, &[replica(stage, releases)], SET),
                expected,
                "{releases}"
            );
        }
        assert_eq!(between(&before, &[], SET), None);
    }

    quickcheck::quickcheck! {
        fn any_text_is_read_without_panic(numbers: Vec<u32>, tail: String) -> bool {
            let text: String = numbers.iter().map(|number| format!("{},", number % 70_000)).chain([tail]).collect();
            Releases::parse(&text).is_none_or(|read| Releases::parse(&read.to_string()) == Some(read))
        }
    }
}
