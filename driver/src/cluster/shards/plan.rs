//! Decides which replica runs which shard.

use alloc::vec::Vec;
use quorate_core::NodeId;

/// Returns the owner of each shard, or an empty list without replicas. The numbers of shards of the replicas differ by
/// at most one.
///
/// Each shard in turn goes to the replica with the highest score that still has room. This is rendezvous hashing (Thaler
/// and Ravishankar, 1998) with bounded loads (Mirrokni, Thorup and Zadimoghaddam, 2018). It needs no history, so all
/// nodes compute the same plan. For the same reason, no later version may change the result.
pub(super) fn plan(count: usize, replicas: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let mut loads: Vec<(NodeId, usize)> = replicas.into_iter().map(|id| (id, 0)).collect();
    loads.sort_unstable();
    loads.dedup();
    let Some(share) = count.checked_div(loads.len()) else {
        return Vec::new();
    };
    // This many replicas get one shard more than the others.
    let mut extras = count % loads.len();
    let owner = |shard| {
        let limit = share + usize::from(extras > 0);
        let with_room = loads.iter_mut().filter(|(_, load)| *load < limit);
        let (id, load) = with_room.max_by_key(|(id, _)| score(*id, shard))?;
        *load += 1;
        extras -= usize::from(*load > share);
        Some(*id)
    };
    let owners: Vec<_> = (0..count).filter_map(owner).collect();
    debug_assert_eq!(owners.len(), count, "the replicas have room for all shards");
    owners
}

fn score(replica: NodeId, shard: usize) -> u64 {
    let id = u128::from_be_bytes(replica.to_bytes());
    mix(mix(shard as u64 ^ (id >> 64) as u64) ^ id as u64)
}

/// The output function of SplitMix64 (Steele, Lea and Flood, 2014).
const fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> NodeId {
        NodeId::from_bytes((u128::from(mix(number + 1)) << 64 | u128::from(number)).to_be_bytes())
    }

    #[test]
    fn counts_differ_by_at_most_one_in_any_order() {
        for (count, replicas) in (1..40).flat_map(|count| (1..12).map(move |replicas| (count, replicas))) {
            let owners = plan(count, (0..replicas).map(id));
            assert_eq!(owners, plan(count, (0..replicas).rev().chain([0]).map(id)));
            let loads =
                (0..replicas).map(|replica| owners.iter().filter(|&&owner| owner == id(replica)).count());
            assert!(loads.clone().max().unwrap() - loads.min().unwrap() <= 1 && owners.len() == count);
        }
        assert_eq!(plan(4, []), []);
    }

    #[test]
    fn few_shards_move_when_a_replica_joins_or_leaves() {
        for (count, replicas, most) in [(16, 4, 8), (1000, 10, 135), (1000, 30, 80)] {
            let before = plan(count, (0..replicas).map(id));
            for gone in 0..replicas {
                let after = plan(count, (0..replicas).filter(|&replica| replica != gone).map(id));
                let moved = before.iter().zip(&after).filter(|(old, new)| old != new).count();
                assert!(moved <= most, "{moved} of {count} with {replicas}");
            }
        }
    }

    #[test]
    fn plan_is_the_same_in_all_versions() {
        assert_eq!(plan(8, (0..3).map(id)), [1, 1, 0, 2, 2, 1, 2, 0].map(id));
    }
}
