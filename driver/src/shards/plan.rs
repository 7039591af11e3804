//! Decides which replica should run which shard, from the holders and waiters of the shards' locks.
//!
//! Each replica plans for itself, and lists the locks at a different moment than the others. So the plan must
//! stay the same when any part of it has been carried out. That is why replicas get their shards in blocks,
//! in a fixed order.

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

/// The holder and the first waiter of one shard's lock. Processes that are not replicas, or are only
/// finishing their work, are left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shard {
    pub(super) owner: Option<NodeId>,
    /// The first waiter.
    pub(super) next: Option<NodeId>,
}

/// How far each taker is from its share of the shards.
struct Imbalance {
    /// The number of shards that it has above its share.
    surplus: Vec<usize>,
    /// The number of shards that it lacks.
    deficit: Vec<usize>,
}

/// Returns the replica that should run each shard. A tie goes to the later of the `takers`.
pub(super) fn plan(takers: &[Taker], shards: &[Shard]) -> Vec<Option<NodeId>> {
    let indices: BTreeMap<NodeId, usize> = takers.iter().map(|taker| taker.id).zip(0..).collect();
    let index_of = |id: Option<NodeId>| indices.get(&id?).copied();

    // By default, a shard stays with its owner, or goes to its first waiter if it has none.
    let mut plan: Vec<_> = shards.iter().map(|shard| shard.owner.or(shard.next)).collect();
    let mut loads = vec![0; takers.len()];
    for taker in plan.iter().filter_map(|&id| index_of(id)) {
        loads[taker] += 1;
    }

    assign_unclaimed(takers, &mut plan, &mut loads);

    // Even out the loads, starting with the moves that are under way: their receiver already waits for the
    // lock.
    let Imbalance {
        mut surplus,
        mut deficit,
    } = imbalance(takers, &loads);
    for (shard, slot) in shards.iter().zip(&mut plan) {
        if let Some(owner) = index_of(shard.owner)
            && let Some(next) = index_of(shard.next)
            && surplus[owner] > 0
            && deficit[next] > 0
        {
            surplus[owner] -= 1;
            deficit[next] -= 1;
            *slot = shard.next;
        }
    }

    // Move the remaining surplus, using shards that nobody waits for.
    let mut receivers = blocks(takers, &deficit);
    for (shard, slot) in shards.iter().zip(&mut plan) {
        let Some(owner) = index_of(shard.owner) else {
            continue;
        };
        if shard.next.is_some() || surplus[owner] == 0 {
            continue;
        }

        if let Some(receiver) = receivers.next() {
            surplus[owner] -= 1;
            *slot = Some(receiver);
        }
    }

    plan
}

/// Gives the shards that have no replica in `plan` to the least loaded adopters, and adds them to `loads`.
fn assign_unclaimed(takers: &[Taker], plan: &mut [Option<NodeId>], loads: &mut [usize]) {
    // Decide how many shards each replica gains.
    let unclaimed = plan.iter().filter(|id| id.is_none()).count();
    let mut gains = vec![0; takers.len()];
    for _ in 0..unclaimed {
        let adopters = (0..takers.len()).filter(|&taker| takers[taker].adopts);
        if let Some(taker) = adopters.min_by_key(|&taker| (loads[taker], Reverse(taker))) {
            loads[taker] += 1;
            gains[taker] += 1;
        }
    }

    let free_slots = plan.iter_mut().filter(|id| id.is_none());
    for (slot, id) in free_slots.zip(blocks(takers, &gains)) {
        *slot = Some(id);
    }
}

/// Returns the takers' ids in order, each repeated as often as its entry in `counts` says.
fn blocks(takers: &[Taker], counts: &[usize]) -> impl Iterator<Item = NodeId> {
    takers
        .iter()
        .zip(counts)
        .flat_map(|(taker, &count)| repeat_n(taker.id, count))
}

/// Compares each replica's load with its share. A replica that does not even out has neither a surplus nor a
/// deficit.
fn imbalance(takers: &[Taker], loads: &[usize]) -> Imbalance {
    let mut order: Vec<_> = (0..takers.len())
        .filter(|&taker| takers[taker].evens_out)
        .collect();
    // The larger shares go to the replicas that have the most, so that the fewest shards move.
    order.sort_by_key(|&taker| Reverse((loads[taker], taker)));

    let total: usize = order.iter().map(|&taker| loads[taker]).sum();
    let mut surplus = vec![0; takers.len()];
    let mut deficit = vec![0; takers.len()];
    for (rank, &taker) in order.iter().enumerate() {
        let share = total / order.len() + usize::from(rank < total % order.len());
        surplus[taker] = loads[taker].saturating_sub(share);
        deficit[taker] = share.saturating_sub(loads[taker]);
    }

    Imbalance { surplus, deficit }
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
                let mut shards = vec![Shard::default(); count];
                let mut moves = vec![0; count];
                settle(&takers, &mut shards, &mut vec![0; count]);

                for new in replicas..2 * replicas {
                    if has_surge {
                        takers.push(taker(new, false));
                    }
                    takers.remove(0);
                    settle(&takers, &mut shards, &mut moves);
                    if !has_surge {
                        takers.push(taker(new, false));
                    }
                }

                for taker in &mut takers {
                    taker.evens_out = true;
                }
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
        /// A shard only goes to a taker that has asked for it, adopts it, or evens out the loads.
        fn plan_respects_what_each_taker_accepts(flags: Vec<(bool, bool)>, shards: Vec<(u8, u8)>) -> bool {
            let takers: Vec<_> = (0..6).zip(flags).map(|(number, (adopts, evens_out))| {
                Taker { id: taker(number, evens_out).id, adopts, evens_out }
            }).collect();
            let id = |number: u8| takers.get(usize::from(number % 12)).map(|taker| taker.id);
            let shards: Vec<_> = shards.iter().map(|&(owner, next)| Shard { owner: id(owner), next: id(next) }).collect();
            let find = |id| takers.iter().find(|taker| Some(taker.id) == id);

            shards.iter().zip(plan(&takers, &shards)).all(|(shard, planned)| match (find(shard.owner), find(planned)) {
                (Some(owner), Some(planned)) => owner.id == planned.id || (owner.evens_out && planned.evens_out),
                (None, Some(planned)) => shard.next.map_or(planned.adopts, |next| next == planned.id),
                (None, None) => shard.next.is_none() && takers.iter().all(|taker| !taker.adopts),
                (Some(_), None) => false,
            })
        }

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
