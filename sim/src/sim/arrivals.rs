//! Records which process has received which datagram, so that checkers recognise a replay.

use crate::world::NodeIndex;
use std::collections::BTreeSet;

/// The receivers of all datagrams. Its size does not depend on the number of processes.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// The first receiver of each datagram, indexed by datagram number. Receivers count from 1, and 0 means
    /// none.
    first: Vec<u32>,
    /// Any further receivers, which only replays and address changes cause.
    others: BTreeSet<(u64, NodeIndex)>,
}

impl Arrivals {
    /// Records an arrival. Returns whether the process had received this datagram before.
    pub(super) fn insert(&mut self, number: u64, process: NodeIndex) -> bool {
        let index = number as usize;
        let receiver = process.0 as u32 + 1;
        if self.first.len() <= index {
            self.first.resize(index + 1024, 0);
        }

        if self.first[index] == 0 {
            self.first[index] = receiver;
            return false;
        }
        if self.first[index] == receiver {
            return true;
        }

        let is_new = self.others.insert((number, process));
        !is_new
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
