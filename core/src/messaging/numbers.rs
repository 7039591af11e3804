//! The numbers that identify channels, messages and fragments.

use crate::event::MessageId;
use crate::wire::{number, wire};
use core::ops::{Add, AddAssign};
use twox_hash::XxHash64;

/// The random number that a receiver assigns to its state for one sender. Every fragment carries it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Epoch(pub(super) u64);

wire! { struct Epoch { 0 } }

/// The number of an OPEN or a LOST, starting at 1. All of a node's channels share one counter, so a later
/// channel to the same peer continues with higher numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Generation(pub(super) u64);

wire! { struct Generation { 0 } }

impl Generation {
    pub(super) const NONE: Self = Self(0);

    /// Increments the counter and returns its new value.
    pub(super) const fn advance(&mut self) -> Self {
        self.0 += 1;
        *self
    }
}

/// The number of a fragment in its lane. Each epoch begins at 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sequence(pub(super) u64);

wire! { struct Sequence { 0: number } }

impl Sequence {
    /// Returns the number of fragments from `base` to this fragment, or `None` if this fragment comes before
    /// `base`.
    pub(super) fn offset_from(self, base: Self) -> Option<usize> {
        Some(usize::try_from(self.0.checked_sub(base.0)?).unwrap_or(usize::MAX))
    }
}

impl Add<usize> for Sequence {
    type Output = Self;

    fn add(self, fragments: usize) -> Self {
        Self(self.0 + fragments as u64)
    }
}

impl AddAssign<usize> for Sequence {
    fn add_assign(&mut self, fragments: usize) {
        *self = *self + fragments;
    }
}

wire! { struct MessageId { 0 } }

/// The number by which an owner names one of its feeds. A process never uses one twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FeedKey(pub(super) u64);

wire! { struct FeedKey { 0 } }

/// The number of an entry in its feed, or of a private value in its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ValueNumber(pub(super) u64);

wire! { struct ValueNumber { 0: number } }

impl ValueNumber {
    pub(super) const FIRST: Self = Self(0);
}

impl Add<usize> for ValueNumber {
    type Output = Self;

    fn add(self, values: usize) -> Self {
        Self(self.0 + values as u64)
    }
}

/// Identifies a message in its sender, and rises from message to message. It is never sent to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(pub(super) u64);

/// A hash of a topic and a key. The flows in a lane take turns, and a reply belongs to its request's flow.
///
/// Two flows with the same hash merely share their turns. The names themselves would not do, because they
/// would keep a request's whole buffer alive until it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow(u64);

impl Flow {
    pub(super) fn new(topic: &[u8], key: &[u8]) -> Self {
        Self(XxHash64::oneshot(XxHash64::oneshot(0, topic), key))
    }
}
