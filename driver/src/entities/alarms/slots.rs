//! Limits the number of alarms in flight, and keeps some room for those that have just become due.

use std::collections::BTreeMap;
use std::time::SystemTime;

/// The right to have one alarm in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    /// A slot that any alarm can take.
    General,
    /// A slot of the reserve, taken by an alarm that became due in this second.
    Reserved { second: SystemTime },
}

#[derive(Debug)]
pub(super) struct Slots {
    free_general: usize,
    free_reserved: usize,
    /// How many reserved slots the alarms of each second have taken. No count is zero.
    reserved_by: BTreeMap<SystemTime, usize>,
}

impl Slots {
    /// Creates `count` slots, a quarter of which are the reserve. At least one is general.
    pub(super) fn new(count: usize) -> Self {
        let general = (count - count.div_ceil(4)).max(1);

        Self {
            free_general: general,
            free_reserved: count.saturating_sub(general),
            reserved_by: BTreeMap::new(),
        }
    }

    pub(super) fn is_free(&self, slot: Slot) -> bool {
        match slot {
            Slot::General => self.free_general > 0,
            // A burst has just become due too, and must not fill the reserve. So one second gets only as many
            // slots as it leaves free, like a queue in a shared-memory switch (Choudhury and Hahne, "Dynamic
            // Queue Length Thresholds for Shared-Memory Packet Switches", 1998).
            Slot::Reserved { second } => {
                let taken = self.reserved_by.get(&second).copied().unwrap_or(0);
                taken < self.free_reserved
            }
        }
    }

    /// Takes a slot that [is free](Self::is_free).
    pub(super) fn take(&mut self, slot: Slot) {
        match slot {
            Slot::General => self.free_general -= 1,
            Slot::Reserved { second } => {
                self.free_reserved -= 1;
                *self.reserved_by.entry(second).or_default() += 1;
            }
        }
    }

    pub(super) fn release(&mut self, slot: Slot) {
        match slot {
            Slot::General => self.free_general += 1,
            Slot::Reserved { second } => {
                self.free_reserved += 1;
                *self.reserved_by.entry(second).or_insert(1) -= 1;
                self.reserved_by.retain(|_, taken| *taken > 0);
            }
        }
    }
}
