//! Checks whether a schedule can be run.

use super::Schedule;
use super::fields::Field;
use crate::fault::{Fault, FaultKind, HostSet};
use quorate_core::Duration;
use std::fmt;

/// Maximum number of hosts in a schedule. A [`HostSet`] cannot name more.
pub const MAX_HOSTS: usize = 64;
/// Maximum number of zones in a schedule, which allows one for each host.
pub const MAX_ZONES: u8 = 64;
/// Maximum number of faults in a schedule.
pub const MAX_FAULTS: usize = 20_000;
/// Minimum value of `max_ttl`.
const MIN_TTL: Duration = Duration::from_secs(1);
/// Maximum duration of the chaos: 24 h.
pub const MAX_CHAOS: Duration = Duration::from_secs(86_400);

/// The first invalid value of a [`Schedule`] or of a [`Draw`](crate::Draw).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Invalid {
    /// The zero-based index of the fault with this value, or `None` if the value belongs to no fault.
    pub fault: Option<usize>,
    /// Name of the field.
    pub field: &'static str,
    /// Its value, as text.
    pub value: String,
    /// The allowed values. The text follows "must be".
    pub allowed: String,
}

impl Invalid {
    /// Creates an error that is not attributed to a fault.
    pub(super) const fn new(field: &'static str, value: String, allowed: String) -> Self {
        Self {
            fault: None,
            field,
            value,
            allowed,
        }
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(fault) = self.fault {
            write!(f, "fault {fault}: ")?;
        }
        write!(f, "{} must be {}, got {}", self.field, self.allowed, self.value)
    }
}

impl std::error::Error for Invalid {}

impl Schedule {
    /// Checks every field, and the rules between fields.
    ///
    /// # Errors
    /// The first invalid value, for example a field out of its range, a host that does not exist, or a fault
    /// that ends after the chaos.
    pub fn validate(&self) -> Result<(), Invalid> {
        // First check each field by itself, so that the rules below can rely on the ranges.
        let mut first_error = None;
        let mut header = Self {
            faults: Vec::new(),
            ..*self
        };
        header.each_field(&mut |name, field| {
            if first_error.is_none() && !field.is_allowed() {
                first_error = Some(Invalid::new(name, field.to_string(), field.allowed()));
            }
        });
        if let Some(first_error) = first_error {
            return Err(first_error);
        }

        if self.observers >= self.hosts {
            let allowed = format!("0 to {} (fewer than hosts)", self.hosts - 1);
            return Err(Invalid::new("observers", self.observers.to_string(), allowed));
        }
        if self.max_ttl < MIN_TTL {
            let value = super::time::write(self.max_ttl);
            return Err(Invalid::new("max_ttl", value, "at least 1s".to_owned()));
        }
        if self.witness && self.cluster_size > 0 {
            let allowed = "0 with a witness".to_owned();
            return Err(Invalid::new(
                "cluster_size",
                self.cluster_size.to_string(),
                allowed,
            ));
        }

        if self.faults.len() > MAX_FAULTS {
            let allowed = format!("at most {MAX_FAULTS}");
            return Err(Invalid::new(
                "the number of faults",
                self.faults.len().to_string(),
                allowed,
            ));
        }
        for (number, fault) in self.faults.iter().enumerate() {
            self.check(fault).map_err(|first_error| Invalid {
                fault: Some(number),
                ..first_error
            })?;
        }
        Ok(())
    }

    /// Removes the faults that [`Schedule::validate`] rejects, such as faults on removed hosts or faults that
    /// end after a shortened chaos. Use it after changing a drawn schedule. All other fields stay as they
    /// are, valid or not.
    ///
    /// ```
    /// use quorate_sim::{Draw, Duration, Schedule};
    ///
    /// let mut options = Draw::default();
    /// options.hosts = 3..=5;
    ///
    /// for seed in 0..50 {
    ///     let mut schedule = Schedule::draw(seed, &options);
    ///     schedule.cluster_size = 5;
    ///     schedule.witness = false;
    ///     schedule.chaos = Duration::from_secs(30);
    ///     assert_eq!(schedule.without_invalid_faults().validate(), Ok(()));
    /// }
    /// ```
    #[must_use]
    pub fn without_invalid_faults(mut self) -> Self {
        let mut faults = std::mem::take(&mut self.faults);
        faults.retain(|fault| self.check(fault).is_ok());
        Self { faults, ..self }
    }

    /// Checks the schedule. All public functions that take a schedule call this first.
    ///
    /// # Panics
    /// If the schedule is not valid.
    pub(crate) fn expect_valid(&self) {
        if let Err(error) = self.validate() {
            panic!("invalid schedule: {error}");
        }
    }

    fn check(&self, fault: &Fault) -> Result<(), Invalid> {
        let mut first_error = None;
        let mut report = |field, value: String, allowed| {
            first_error.get_or_insert(Invalid::new(field, value, allowed));
        };

        let mut kind = fault.kind;
        kind.each_field(&mut |name, field| {
            let exists = match &field {
                Field::Host(host) => host.0 < self.hosts,
                Field::Hosts(set) => {
                    **set == HostSet::ALL || set.hosts(MAX_HOSTS).all(|host| host.0 < self.hosts)
                }
                _ => true,
            };
            if !field.is_allowed() {
                report(name, field.to_string(), field.allowed());
            } else if !exists {
                let allowed = format!("among the {} hosts (numbered from 0)", self.hosts);
                report(name, field.to_string(), allowed);
            }
        });

        if let FaultKind::ZoneOutage { zone } = fault.kind
            && zone >= self.zones
        {
            let allowed = format!("among the {} zones (numbered from 0)", self.zones);
            report("zone", zone.to_string(), allowed);
        }

        if fault.at > self.chaos || fault.duration > self.chaos - fault.at {
            let end = super::time::write(fault.end());
            let allowed = format!(
                "no later than the end of chaos ({})",
                super::time::write(self.chaos)
            );
            report("end time", end, allowed);
        }
        first_error.map_or(Ok(()), Err)
    }
}
