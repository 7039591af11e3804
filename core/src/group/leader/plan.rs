//! The next change of seats that follow the number of replicas.

use super::Step;
use crate::base::RaftId;

/// One seat, as its leader sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seat {
    pub(super) id: RaftId,
    pub(super) is_leader: bool,
    pub(super) is_leaving: bool,
    /// Whether the seat has replied recently. After a short silence, a learner may take the seat.
    pub(super) answers: bool,
    /// Whether the process has ended or failed. Only that makes the group smaller.
    pub(super) is_gone: bool,
}

impl Seat {
    const fn is_useful(&self) -> bool {
        self.answers && !self.is_leaving
    }
}

/// The learners of a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Learners {
    pub(super) count: usize,
    /// Number of learners that answer and have caught up.
    pub(super) spare: usize,
    /// The learner that gets the next seat, if one can take a seat now.
    pub(super) next: Option<RaftId>,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) step: Option<Step>,
    /// Whether a change may become possible with the next reply.
    pub(super) awaits_change: bool,
}

/// Moves towards the largest odd number of seats that is at most `max_seats`, and at most the number of replicas that
/// stay. An even number would survive no more failures than one seat less, and more seats could fail.
///
/// `can_spare` returns whether a quorum answers without a seat.
pub(super) fn plan(
    seats: &[Seat],
    learners: Learners,
    max_seats: usize,
    can_spare: impl Fn(RaftId) -> bool,
) -> Plan {
    let staying = seats
        .iter()
        .filter(|seat| !seat.is_leaving && !seat.is_gone)
        .count();
    let target = largest_odd((staying + learners.spare).min(max_seats));
    let useful = seats.iter().filter(|seat| seat.is_useful()).count();
    // A leaving leader keeps its seat until its successor empties it.
    let leader_leaves = seats.iter().any(|seat| seat.is_leader && seat.is_leaving);
    let filled = seats.len() - usize::from(leader_leaves);
    let surplus = seats
        .iter()
        .filter(|seat| filled > target && !seat.is_leader && can_spare(seat.id))
        .max_by_key(|seat| (!seat.answers, seat.is_leaving, seat.id));
    let step = match (surplus, learners.next) {
        (Some(seat), _) if !seat.is_useful() => Some(Step::EmptySeat(seat.id)),
        (_, Some(learner)) if useful < target => Some(Step::FillSeat(learner)),
        // A useful seat goes only after all others, which may have to answer a round first. A leaving leader keeps it,
        // because its successor would otherwise depend on the leader's vote.
        (Some(seat), _) if !leader_leaves && useful == filled => Some(Step::EmptySeat(seat.id)),
        _ => None,
    };
    Plan {
        step,
        awaits_change: filled != target || (useful < target && learners.count > 0),
    }
}

/// Returns the largest odd number up to `limit`, or 0 if `limit` is 0.
const fn largest_odd(limit: usize) -> usize {
    if limit.is_multiple_of(2) {
        limit.saturating_sub(1)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::testing::replica;
    use alloc::vec::Vec;

    #[test]
    fn seats_move_towards_largest_odd_number() {
        let (fill, empty) = (Some(Step::FillSeat(replica(9))), |seat| {
            Some(Step::EmptySeat(replica(seat)))
        });
        // Each letter is a seat, the leader first: it is useful, leaving, silent or gone.
        for (letters, spare, expected) in [
            ("u", 1, None),
            ("u", 2, fill),
            ("uu", 1, fill),
            ("uu", 0, empty(1)),
            ("uuu", 1, None),
            ("uuu", 2, fill),
            ("uuuuu", 2, None),
            ("usu", 0, None),
            ("usu", 1, fill),
            ("usuu", 0, empty(1)),
            ("ugu", 0, empty(1)),
            ("ulu", 0, empty(1)),
            ("ulu", 1, fill),
            ("uslu", 0, empty(1)),
            ("l", 1, fill),
            ("luu", 0, None),
        ] {
            let seat = |(number, letter)| Seat {
                id: replica(number),
                is_leader: number == 0,
                is_leaving: letter == 'l',
                answers: matches!(letter, 'u' | 'l'),
                is_gone: letter == 'g',
            };
            let seats: Vec<Seat> = (0..).zip(letters.chars()).map(seat).collect();
            let learners = Learners {
                count: spare,
                spare,
                next: (spare > 0).then_some(replica(9)),
            };
            assert_eq!(
                plan(&seats, learners, 5, |_| true).step,
                expected,
                "{letters} {spare}"
            );
            let needed = plan(&seats, learners, 5, |_| false).step;
            assert!(!matches!(needed, Some(Step::EmptySeat(_))), "{letters} {spare}");
        }
    }
}
