//! Chooses the datagrams that a recording keeps.

use super::Flight;
use quorate_core::Duration;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

/// At most `limit` datagrams, numbered from 0 in the order in which they were sent.
///
/// A quarter of them are the latest ones, because a simulation ends at its first violation. The rest are
/// those nearest to the start or end of a fault.
#[derive(Debug, Default)]
pub(crate) struct Flights {
    limit: usize,
    items: BTreeMap<u64, Flight>,
    next_number: u64,
    /// Distance and number of each datagram that is not among the latest. The greatest is removed first.
    removable: BinaryHeap<(u64, Reverse<u64>)>,
    faults: Marks,
}

/// Numbers of the first datagrams after the starts and ends of faults, in ascending order.
#[derive(Debug, Default)]
struct Marks {
    numbers: VecDeque<u64>,
}

impl Marks {
    fn push(&mut self, number: u64) {
        if self.numbers.back() != Some(&number) {
            self.numbers.push_back(number);
        }
    }

    /// Returns the number of datagrams up to the nearest mark. `number` must rise from call to call.
    fn distance(&mut self, number: u64) -> u64 {
        // Keep only the last mark at or before `number`, so that the nearest mark is one of the first two.
        while self.numbers.get(1).is_some_and(|&mark| mark <= number) {
            self.numbers.pop_front();
        }

        self.numbers
            .iter()
            .take(2)
            .map(|mark| mark.abs_diff(number))
            .min()
            .unwrap_or(u64::MAX)
    }
}

impl Flights {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Adds a datagram. Returns the least important one and its number if the limit is exceeded.
    pub(super) fn push(&mut self, flight: Flight) -> Option<(u64, Flight)> {
        self.items.insert(self.next_number, flight);

        // The datagram that drops out of the latest quarter becomes a candidate for eviction.
        if let Some(number) = self.next_number.checked_sub(self.limit as u64 / 4) {
            let distance = self.faults.distance(number);
            self.removable.push((distance, Reverse(number)));
        }
        self.next_number += 1;

        if self.items.len() <= self.limit {
            return None;
        }
        let (_, Reverse(number)) = self.removable.pop()?;
        self.items.remove_entry(&number)
    }

    pub(super) fn mark_fault(&mut self) {
        self.faults.push(self.next_number);
    }

    pub(super) const fn next_number(&self) -> u64 {
        self.next_number
    }

    pub(super) fn get(&self, number: u64) -> Option<&Flight> {
        self.items.get(&number)
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut Flight> {
        self.items.get_mut(&number)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Flight> {
        self.items.values()
    }

    pub(crate) const fn removed_count(&self) -> u64 {
        self.next_number.saturating_sub(self.limit as u64)
    }

    /// Returns the periods whose datagrams were removed.
    pub(crate) fn gaps(&self) -> impl Iterator<Item = (Duration, Duration)> {
        let mut expected = 0;
        let mut last_sent = Duration::ZERO;
        self.items.iter().filter_map(move |(&number, flight)| {
            let gap = (number != expected).then_some((last_sent, flight.sent));
            expected = number + 1;
            last_sent = flight.sent;
            gap
        })
    }
}
