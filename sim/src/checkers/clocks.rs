//! Records which clocks stay within the bound on drift.

use super::slot;
use crate::fault::{FaultKind, Host};
use quorate_core::Instant;
use std::collections::BTreeMap;

/// The clocks of all hosts.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    /// Bound on drift, in millionths.
    bound: u32,
    /// Present faults of clocks, by number: the host, and the error of the rate in millionths. `u32::MAX` if the
    /// clock stands still.
    errors: BTreeMap<usize, (Host, u32)>,
    /// When the clock of each host last jumped or returned into the bound.
    wrong_until: Vec<Instant>,
}

impl Clocks {
    /// Sets the bound on drift from the settings, in thousandths. Faults may begin before the first process starts.
    pub(super) fn set_bound(&mut self, drift_permille: u16) {
        self.bound = u32::from(drift_permille) * 1000;
    }

    pub(super) fn record_begin(&mut self, now: Instant, number: usize, kind: FaultKind) {
        match kind {
            FaultKind::Drift { host, ppm } => {
                self.errors.insert(number, (host, ppm.unsigned_abs()));
            }
            FaultKind::Freeze { host } => {
                self.errors.insert(number, (host, u32::MAX));
            }
            FaultKind::Jump { host, .. } => *slot(&mut self.wrong_until, host.0) = now,
            _ => {}
        }
    }

    pub(super) fn record_end(&mut self, now: Instant, number: usize) {
        if let Some((host, error)) = self.errors.remove(&number)
            && error > self.bound
        {
            *slot(&mut self.wrong_until, host.0) = now;
        }
    }

    /// Returns whether the clock of a host has been within the bound since then.
    pub(super) fn within_bound_since(&self, host: Host, since: Instant) -> bool {
        let is_wrong = self
            .errors
            .values()
            .any(|&(faulty, error)| faulty == host && error > self.bound);
        !is_wrong
            && self
                .wrong_until
                .get(host.0)
                .is_none_or(|&wrong_until| wrong_until < since)
    }
}
