//! Rules that must hold in every run, whatever goes wrong.
//!
//! Each checker is an [`Observer`] that checks one part of the protocol against what really happened. Every
//! rule has a name and a counter. Timing rules apply only in ordinary runs, and only when no fault explains
//! the delay. See `docs/design/testing.md` for an overview.

// First, because the other modules use its macros.
#[macro_use]
pub(crate) mod rules;

mod bounds;
mod clocks;
mod consensus;
mod exotic;
mod locks;
mod membership;
mod messaging;
mod premises;
mod promises;
mod runs;
mod session;
mod standby;
#[cfg(test)]
mod testing;
mod truth;
mod usage;
mod witness;

use crate::coverage::{Coverage, Tally};
pub(crate) use locks::filters::KEY_PATTERNS;
use quorate_core::{Duration, Instant, NodeId};
use quorate_sim::lab::{Observer, SimEvent};
use quorate_sim::{Builder, Crypto, Idle, Schedule, Sim, World};
use rules::{Rule, about};
pub(crate) use runs::success_note;
use std::cell::RefCell;
use std::rc::Rc;
use truth::Shared;

/// Returns a builder like [`Sim::builder`], whose simulation all checkers watch.
pub fn checked() -> Builder {
    with_checkers(Sim::builder())
}

/// Adds all checkers to a simulation.
pub(crate) fn with_checkers(builder: Builder) -> Builder {
    builder.observers(all())
}

/// Like [`quorate_sim::block_on`], but with all checkers.
///
/// # Panics
/// The same as [`Sim::block_on`].
pub fn block_on<F: Future>(seed: u64, future: F) -> F::Output {
    let mut schedule = Schedule::calm(seed, 0);
    schedule.crypto = Crypto::Real;
    checked().schedule(schedule).build_with(|_| Idle).block_on(future)
}

/// Returns one new instance of each checker.
fn all() -> Vec<Box<dyn Observer>> {
    let truth = Shared::default();
    let tally = Tally::default();
    let consensus = consensus::Consensus::new(tally.clone());
    let consensus: consensus::Shared = Rc::new(RefCell::new(consensus));

    vec![
        // First, because later checkers read its groups.
        Box::new(consensus::ConsensusObserver(consensus.clone())),
        Box::new(exotic::Exotic::new(consensus.clone())),
        Box::new(membership::Membership::new(truth.clone())),
        Box::new(session::Session::new()),
        Box::new(messaging::Messaging::new(truth.clone())),
        Box::new(bounds::Bounds::new(truth.clone())),
        Box::new(usage::Usage::default()),
        Box::new(promises::Promises::default()),
        Box::new(runs::Runs::new(consensus.clone(), tally.clone())),
        Box::new(locks::LockChecker::new(
            truth.clone(),
            consensus.clone(),
            tally.clone(),
        )),
        Box::new(witness::Witness::new(consensus.clone(), tally.clone())),
        Box::new(standby::Standby::new(tally.clone())),
        Box::new(premises::Premises::new(consensus)),
        Box::new(Coverage::new(tally)),
        Box::new(HostNames),
        // Last, so that the other checkers see the disturbances as they were before the event.
        Box::new(TruthRecorder(truth)),
    ]
}

/// Names the host of each process in the message of a violated rule. Never reports a violation itself.
#[derive(Debug)]
pub struct HostNames;

impl Observer for HostNames {
    fn name(&self) -> &'static str {
        "host names"
    }

    fn observe(&mut self, _: &World, _: &SimEvent<'_>) -> Result<(), String> {
        Ok(())
    }

    fn annotate(&self, world: &World, message: String) -> String {
        rules::with_hosts(world, message)
    }
}

/// Updates the shared record of disturbances. Never reports a violation.
struct TruthRecorder(Shared);

impl Observer for TruthRecorder {
    fn name(&self) -> &'static str {
        "truth"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        self.0.borrow_mut().observe(world, sim_event);
        Ok(())
    }
}

/// A recurring deadline, in true time.
#[derive(Debug)]
struct Interval {
    period: Duration,
    next: Instant,
}

impl Interval {
    const fn new(period: Duration) -> Self {
        Self {
            period,
            next: Instant::ZERO,
        }
    }

    /// Returns whether the deadline has passed, and if so, sets the next one.
    #[inline]
    fn is_due(&mut self, now: Instant) -> bool {
        if now < self.next {
            return false;
        }

        self.next = now + self.period;
        true
    }
}

/// Describes the process with this id, for messages.
fn describe_id(world: &World, id: NodeId) -> String {
    match world.find(id) {
        Some(node) => node.to_string(),
        None => format!("an unknown process with the id {id:?}"),
    }
}

/// Formats the time since `then`, for messages.
fn ago(now: Instant, then: Instant) -> String {
    format!("{:.3} s ago", now.saturating_since(then).as_secs_f64())
}

/// Returns the element at `index`, first growing the list with default values if it is too short.
fn slot<T: Default>(list: &mut Vec<T>, index: usize) -> &mut T {
    if list.len() <= index {
        list.resize_with(index + 1, T::default);
    }
    &mut list[index]
}
