//! Picks the next Raft membership change for a group whose size follows the number of replicas. The choice is
//! a pure function of the voters' health and the available learners.
//!
//! See `docs/design/group.md#seats`.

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
    /// Whether the process has ended or failed. Only then does the group shrink.
    pub(super) is_gone: bool,
    /// Number of seats in its zone that answer and stay.
    pub(super) seats_in_zone: usize,
}

impl Seat {
    const fn is_useful(&self) -> bool {
        self.answers && !self.is_leaving
    }
}

/// A summary of the leader's learners.
#[derive(Clone, Copy, Debug)]
pub(super) struct Learners {
    pub(super) count: usize,
    /// Number of learners that are responsive and have caught up.
    pub(super) spare: usize,
    /// The learner that gets the next seat, if one can take a seat now.
    pub(super) next: Option<RaftId>,
    /// A learner that can take a seat now, and would improve the spread over the zones.
    pub(super) for_swap: Option<RaftId>,
}

/// The settings that bound the number of seats.
#[derive(Clone, Copy, Debug)]
pub(super) struct SeatLimit {
    pub(super) max_voters: usize,
    pub(super) has_witness: bool,
}

impl SeatLimit {
    /// Returns how many seats this number of replicas should have.
    ///
    /// The result is odd, because an even number tolerates no more failures than one seat fewer, and has more
    /// seats that can fail. The exception is two seats with a witness, since either can then go on alone.
    pub(super) fn target(self, replicas: usize) -> usize {
        match replicas.min(self.max_voters) {
            2 if self.has_witness => 2,
            even if even.is_multiple_of(2) => even.saturating_sub(1),
            odd => odd,
        }
    }
}

/// The result of [`plan`].
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) step: Option<Step>,
    /// Whether a change may become possible with the next reply.
    pub(super) awaits_change: bool,
    /// Whether the group has a witness and two seats, and this leader plans no change.
    pub(super) keeps_two_seats: bool,
}

/// Plans one step towards the [target](SeatLimit::target) for the replicas that are staying.
///
/// `can_spare` returns whether a quorum still answers without the given seat.
///
/// **SAFETY (zones)** Zones only affect which change is chosen. The replica still decides when a change is
/// allowed, so a swap is an ordinary fill followed by an ordinary removal.
pub(super) fn plan(
    seats: &[Seat],
    learners: Learners,
    limit: SeatLimit,
    can_spare: impl Fn(RaftId) -> bool,
) -> Plan {
    let is_pair = limit.has_witness && seats.len() == 2;
    let staying = seats
        .iter()
        .filter(|seat| !seat.is_leaving && !seat.is_gone)
        .count();
    let useful = seats.iter().filter(|seat| seat.is_useful()).count();
    // A silent seat keeps the group from shrinking, but is no reason to grow: a learner may be its successor.
    let target = limit.target(staying.max(useful + learners.spare));

    // A leaving leader keeps its seat until its successor empties it.
    let leader_leaves = seats.iter().any(|seat| seat.is_leader && seat.is_leaving);
    let filled = seats.len() - usize::from(leader_leaves);

    // Pick the seat that would be missed least. Nothing can be decided while one of two seats is silent, so
    // that seat goes even if the group is not too large.
    let surplus = seats
        .iter()
        .filter(|seat| filled > target || (is_pair && !seat.answers))
        .filter(|seat| !seat.is_leader && can_spare(seat.id))
        .max_by_key(|seat| {
            // Zones only decide among the useful seats.
            let seats_in_zone = if seat.is_useful() { seat.seats_in_zone } else { 0 };
            (!seat.answers, seat.is_leaving, seats_in_zone, seat.id)
        });

    let step = match (surplus, learners.next) {
        (Some(seat), _) if !seat.is_useful() => Some(Step::EmptySeat(seat.id)),
        (_, Some(learner)) if useful < target => Some(Step::FillSeat(learner)),
        // A useful seat only goes after all the others, which may have to answer a round first. A leaving
        // leader keeps it, because its successor would otherwise depend on the leader's vote.
        (Some(seat), _) if !leader_leaves && useful == filled => Some(Step::EmptySeat(seat.id)),
        // A swap starts with a surplus seat, and the arm above then takes one from the fullest zone. It waits
        // until nothing else is wrong, because it briefly raises the quorum.
        _ if useful == seats.len() && useful == target => learners.for_swap.map(Step::FillSeat),
        _ => None,
    };

    Plan {
        step,
        awaits_change: filled != target || (useful < target && learners.count > 0),
        keeps_two_seats: is_pair && step.is_none() && target == filled && useful == filled,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::testing::replica;
    use alloc::vec::Vec;

    /// Each letter is a seat, the leader first: it is useful, leaving, silent or gone.
    fn seats(letters: &str) -> Vec<Seat> {
        let seat = |(number, letter)| Seat {
            id: replica(number),
            is_leader: number == 0,
            is_leaving: letter == 'l',
            answers: matches!(letter, 'u' | 'l'),
            is_gone: letter == 'g',
            seats_in_zone: 1,
        };
        (0..).zip(letters.chars()).map(seat).collect()
    }

    fn plan_for(letters: &str, spare: usize, has_witness: bool, can_spare: bool) -> Plan {
        let learners = Learners {
            count: spare,
            spare,
            next: (spare > 0).then_some(replica(9)),
            for_swap: None,
        };
        let limit = SeatLimit {
            max_voters: 5,
            has_witness,
        };
        plan(&seats(letters), learners, limit, |_| can_spare)
    }

    fn fill() -> Option<Step> {
        Some(Step::FillSeat(replica(9)))
    }

    fn empty(seat: u8) -> Option<Step> {
        Some(Step::EmptySeat(replica(seat)))
    }

    #[test]
    fn seats_move_towards_largest_odd_number() {
        for (letters, spare, expected) in [
            ("u", 1, None),
            ("u", 2, fill()),
            ("uu", 1, fill()),
            ("uu", 0, empty(1)),
            ("uuu", 1, None),
            ("uuu", 2, fill()),
            ("uuuuu", 2, None),
            ("usu", 0, None),
            ("usu", 1, fill()),
            ("usuu", 0, empty(1)),
            ("usuu", 1, empty(1)),
            ("usuu", 2, fill()),
            ("ugu", 0, empty(1)),
            ("ulu", 0, empty(1)),
            ("ulu", 1, fill()),
            ("uslu", 0, empty(1)),
            ("l", 1, fill()),
            ("luu", 0, None),
        ] {
            assert_eq!(
                plan_for(letters, spare, false, true).step,
                expected,
                "{letters} {spare}"
            );
            let needed = plan_for(letters, spare, false, false).step;
            assert!(!matches!(needed, Some(Step::EmptySeat(_))), "{letters} {spare}");
        }
    }

    #[test]
    fn swap_starts_only_while_all_seats_answer_and_stay() {
        let learners = Learners {
            count: 1,
            spare: 1,
            next: None,
            for_swap: Some(replica(9)),
        };
        let limit = SeatLimit {
            max_voters: 5,
            has_witness: true,
        };

        for (letters, expected) in [
            ("uuuuu", fill()),
            ("uuu", fill()),
            ("uusuu", None),
            ("uuluu", None),
            ("luuuu", None),
            ("uuuuuu", None),
            ("uuuuus", None),
        ] {
            let step = plan(&seats(letters), learners, limit, |_| false).step;
            assert_eq!(step, expected, "{letters}");
        }
    }

    #[test]
    fn two_seats_stay_with_witness_while_both_answer() {
        for (letters, spare, step, keeps_two_seats) in [
            ("u", 1, fill(), false),
            ("uu", 0, None, true),
            ("lu", 0, None, true),
            ("uu", 1, fill(), false),
            ("us", 0, empty(1), false),
            ("us", 1, empty(1), false),
            ("ls", 0, empty(1), false),
            ("ul", 0, empty(1), false),
            ("ul", 1, fill(), false),
            ("usu", 0, None, false),
            ("ugu", 0, empty(1), false),
            ("uuu", 1, None, false),
        ] {
            let plan = plan_for(letters, spare, true, true);
            assert_eq!(
                (plan.step, plan.keeps_two_seats),
                (step, keeps_two_seats),
                "{letters} {spare}"
            );
        }
    }
}
