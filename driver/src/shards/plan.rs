//! Decides which replica should run which shard, from the holders and waiters of the shards' locks.
//!
//! Each replica plans for itself, and lists the locks at another moment than the others. So the plan has one property:
//! it stays the same when any part of it has been carried out. Replicas therefore get their shards in blocks, in a
//! fixed order.

use quorate_core::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::repeat_n;

/// A replica that may get shards.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taker {
    pub(super) id: NodeId,
    /// Whether it may get shards that have no owner.
    pub(super) adopts: bool,
    /// Whether it gives and gets shards to even out the loads.
    pub(super) evens_out: bool,
}

/// The replicas at the lock of one shard. Processes that are not replicas, or only finish their work, are left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shard {
    pub(super) owner: Option<NodeId>,
    /// The first waiter.
    pub(super) next: Option<NodeId>,
}

/// Returns the replica for each shard. `takers` begins with the oldest replica.
pub(super) fn plan(takers: &[Taker], shards: &[Shard]) -> Vec<Option<NodeId>> {
    let places: BTreeMap<NodeId, usize> = takers.iter().map(|taker| taker.id).zip(0..).collect();
    let place = |id: Option<NodeId>| places.get(&id?).copied();
    let mut plan: Vec<_> = shards.iter().map(|shard| shard.owner.or(shard.next)).collect();
    let mut loads = vec![0; takers.len()];
    for taker in plan.iter().filter_map(|&id| place(id)) {
        loads[taker] += 1;
    }

    // Of equal replicas, the newest one gets a shard, because in a rollout the others leave first.
    let mut gains = vec![0; takers.len()];
    for _ in plan.iter().filter(|id| id.is_none()) {
        let adopters = (0..takers.len()).filter(|&taker| takers[taker].adopts);
        if let Some(taker) = adopters.min_by_key(|&taker| (loads[taker], Reverse(taker))) {
            loads[taker] += 1;
            gains[taker] += 1;
        }
    }
    for (slot, id) in plan
        .iter_mut()
        .filter(|id| id.is_none())
        .zip(blocks(takers, &gains))
    {
        *slot = Some(id);
    }

    let (mut surplus, mut deficit) = imbalance(takers, &loads);
    for (shard, slot) in shards.iter().zip(&mut plan) {
        if let (Some(owner), Some(next)) = (place(shard.owner), place(shard.next))
            && surplus[owner] > 0
            && deficit[next] > 0
        {
            surplus[owner] -= 1;
            deficit[next] -= 1;
            *slot = shard.next;
        }
    }
    let mut receivers = blocks(takers, &deficit);
    for (shard, slot) in shards.iter().zip(&mut plan) {
        if let (Some(owner), None) = (place(shard.owner), shard.next)
            && surplus[owner] > 0
            && let Some(receiver) = receivers.next()
        {
            surplus[owner] -= 1;
            *slot = Some(receiver);
        }
    }
    plan
}

/// Returns the id of each replica as often as its count demands.
fn blocks(takers: &[Taker], counts: &[usize]) -> impl Iterator<Item = NodeId> {
    let takers = takers.iter().zip(counts);
    takers.flat_map(|(taker, &count)| repeat_n(taker.id, count))
}

/// Returns how many shards each replica has above its share, and how many below.
fn imbalance(takers: &[Taker], loads: &[usize]) -> (Vec<usize>, Vec<usize>) {
    let mut order: Vec<_> = (0..takers.len())
        .filter(|&taker| takers[taker].evens_out)
        .collect();
    // The larger shares go to the replicas that have the most, so that the fewest shards move.
    order.sort_by_key(|&taker| Reverse((loads[taker], taker)));
    let total: usize = order.iter().map(|&taker| loads[taker]).sum();
    let (mut surplus, mut deficit) = (vec![0; takers.len()], vec![0; takers.len()]);
    for (rank, &taker) in order.iter().enumerate() {
        let share = total / order.len() + usize::from(rank < total % order.len());
        surplus[taker] = loads[taker].saturating_sub(share);
        deficit[taker] = share.saturating_sub(loads[taker]);
    }
    (surplus, deficit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quickcheck::quickcheck;

    fn taker(number: u8, is_settled: bool) -> Taker {
        Taker {
            id: NodeId::from_bytes([number; 16]),
            adopts: true,
            evens_out: is_settled,
        }
    }

    /// Carries out the plan, and counts the moves of each shard.
    fn settle(takers: &[Taker], shards: &mut [Shard], moves: &mut [usize]) {
        for shard in &mut *shards {
            shard
                .owner
                .take_if(|&mut owner| takers.iter().all(|taker| taker.id != owner));
        }
        for ((owner, shard), moves) in plan(takers, shards).into_iter().zip(shards).zip(moves) {
            *moves += usize::from(owner != shard.owner);
            shard.owner = owner;
        }
    }

    fn spread(takers: &[Taker], plan: &[Option<NodeId>]) -> usize {
        let load = |taker: &Taker| plan.iter().filter(|&&id| id == Some(taker.id)).count();
        takers.iter().map(load).max().unwrap() - takers.iter().map(load).min().unwrap()
    }

    #[test]
    fn rollout_moves_each_shard_about_once() {
        for (count, replicas) in [(16, 3), (120, 2), (120, 6), (125, 20), (1000, 7)] {
            for has_surge in [true, false] {
                let mut takers: Vec<_> = (0..replicas).map(|number| taker(number, true)).collect();
                let (mut shards, mut moves) = (vec![Shard::default(); count], vec![0; count]);
                settle(&takers, &mut shards, &mut vec![0; count]);
                for new in replicas..2 * replicas {
                    takers.extend(has_surge.then(|| taker(new, false)));
                    takers.remove(0);
                    settle(&takers, &mut shards, &mut moves);
                    takers.extend((!has_surge).then(|| taker(new, false)));
                }
                takers.iter_mut().for_each(|taker| taker.evens_out = true);
                settle(&takers, &mut shards, &mut moves);
                let mean = moves.iter().sum::<usize>() as f64 / count as f64;
                let bound = if has_surge {
                    1.0
                } else {
                    1.1 + 2.0 / f64::from(replicas)
                };
                assert!(mean <= bound, "{count}, {replicas}, {has_surge}: {mean}");
                assert!(moves.iter().all(|&moves| moves <= 3));
                assert!(spread(&takers, &plan(&takers, &shards)) <= 1);
            }
        }
    }

    quickcheck! {
        fn plan_is_even_and_stays_when_a_part_is_carried_out(count: u8, shards: Vec<(u8, u8)>) -> bool {
            let takers: Vec<_> = (0..=count % 6).map(|number| taker(number, true)).collect();
            let owner = |number: u8| takers.get(usize::from(number % 8)).map(|taker| taker.id);
            let before: Vec<_> = shards.iter().map(|&(number, _)| Shard { owner: owner(number), next: None }).collect();
            let planned = plan(&takers, &before);
            let progress = before.iter().zip(&planned).zip(&shards);
            let later: Vec<_> = progress.map(|((&shard, &id), &(_, step))| match step % 3 {
                1 if shard.owner != id => Shard { next: id, ..shard },
                2 if shard.owner.is_none() => Shard { owner: id, next: None },
                _ => shard,
            }).collect();
            spread(&takers, &planned) <= 1 && plan(&takers, &later) == planned
        }
    }
}
