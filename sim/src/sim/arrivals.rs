//! Records which process has received which datagram, so that checkers recognise a replay.

use crate::world::NodeIndex;
use std::collections::BTreeSet;

/// The receivers of all datagrams. Its size does not depend on the number of processes.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// The first receiver, counted from 1, by the number of the datagram. 0 stands for none.
    first: Vec<u32>,
    /// Further receivers, which only replays and changes of address cause.
    others: BTreeSet<(u64, NodeIndex)>,
}

impl Arrivals {
    /// Records an arrival. Returns whether the process had received this datagram before.
    pub(super) fn insert(&mut self, number: u64, process: NodeIndex) -> bool {
        let (place, receiver) = (number as usize, process.0 as u32 + 1);
        if self.first.len() <= place {
            self.first.resize(place + 1024, 0);
        }
        if self.first[place] == 0 {
            self.first[place] = receiver;
            return false;
        }
        self.first[place] == receiver || !self.others.insert((number, process))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrival_repeats_only_at_same_process() {
        let mut arrivals = Arrivals::default();
        let repeats = [(7, 0), (7, 1), (7, 0), (7, 1), (5_000, 1)]
            .map(|(number, process)| arrivals.insert(number, NodeIndex(process)));
        assert_eq!(repeats, [false, false, true, true, false]);
    }
}
