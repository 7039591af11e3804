//! **Not public API.** What quorate's own tests in `lab/` need from the simulator, beyond what its users get.
//! Any release may change it.
//!
//! The simulator knows nothing about those tests. They watch a run through [`Observer`], and the rest of this
//! module lets them read its true state and drive its phases.

use super::{Builder, Sim};
use crate::app::App;
use crate::fault::Host;
use crate::frame::FrameType;
use crate::program::Env;
use crate::world::{NodeIndex, Process, World};
use quorate_core::{Config, Duration};
use std::any::Any;
use std::collections::BTreeMap;
use std::net::SocketAddr;

pub use crate::clock::Clock;
pub use crate::dns::CLUSTER;
pub use crate::observe::{Command, Datagram, Fate, Observer, Provenance, SimEvent};
pub use crate::random::Random;
pub use crate::recovery::{
    CHECK_INTERVAL, MAX_PROBATION, current_group, group_bound, list_errors, lock_bound, recovery_bound,
    unmet_requirement, voters,
};
pub use crate::report::{drive, observed, panic_message};
pub use crate::schedule::Workload;
pub use crate::twice::run as run_twice;
pub use crate::world::{ATTACKER, START, home_of};

#[doc(hidden)]
impl Builder {
    /// Adds an observer, which sees every event of the run.
    pub fn observer(mut self, observer: impl Observer) -> Self {
        self.observers.push(Box::new(observer));
        self
    }

    /// Adds observers. They see each event in the order in which they were added.
    pub fn observers(mut self, observers: Vec<Box<dyn Observer>>) -> Self {
        self.observers.extend(observers);
        self
    }
}

#[doc(hidden)]
impl<A: App> Sim<A> {
    /// Returns how often [`Cx::cover`](crate::Cx::cover) and [`Env::cover`](crate::Env::cover) were called so
    /// far, by name.
    pub const fn coverage(&self) -> &BTreeMap<&'static str, u64> {
        &self.covered
    }

    /// Returns the first observer of this type.
    pub fn observer<O: Observer>(&self) -> Option<&O> {
        self.observers
            .iter()
            .find_map(|observer| (&**observer as &dyn Any).downcast_ref())
    }

    /// Returns the seed of all random choices.
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the number of datagrams delivered plus timers fired so far.
    pub const fn handled(&self) -> u64 {
        self.handled
    }

    /// Returns all observers.
    pub fn into_observers(mut self) -> Vec<Box<dyn Observer>> {
        // `Drop` code can log too. As in a crash, the nodes go before their tasks.
        for index in (0..self.slots.len()).map(NodeIndex) {
            let _span = self.enter_span(index);
            self.world.processes[index.0].engine = None;
            self.slots[index.0].tasks = None;
        }

        self.observers
    }

    /// Reports a violation found outside the simulator, for example by a test. `source` names who found it.
    ///
    /// # Panics
    /// Panics unless [`Builder::collect_violations`] is set.
    pub fn violate(&mut self, source: &'static str, message: String) {
        self.report_violation(source, message);
    }

    /// Returns how often a timer has woken a process's node.
    pub fn wakes(&self, index: NodeIndex) -> u64 {
        self.slots[index.0].wakes
    }

    /// Returns the config, including keys, that the next process on the same host will get.
    pub fn config_of(&self, index: NodeIndex) -> &Config {
        &self.configs[self.world.process(index).host.0]
    }

    /// Returns the time until all datagrams in flight have arrived. Healing does not shorten their delays.
    pub fn longest_flight(&self) -> Duration {
        self.network
            .last_at()
            .map_or(Duration::ZERO, |at| at - self.world.now)
    }

    /// Returns the process that runs on a host, even if its address has changed.
    pub fn process_on(&self, host: Host) -> Option<NodeIndex> {
        self.running(host)
    }

    /// Applies the faults in progress to all hosts, and starts the processes that are missing.
    pub fn refresh_hosts(&mut self) {
        self.refresh_all();
    }

    /// Shows the observers an event that did not happen, to test them.
    pub fn fake_event(&mut self, sim_event: &SimEvent<'_>) {
        self.notify(sim_event);
    }
}

#[doc(hidden)]
impl World {
    /// Returns a host's clocks, which convert between its time and true time.
    #[inline]
    pub fn host_clock(&self, host: Host) -> Clock {
        self.hosts[host.0].clock
    }

    /// Returns whether a process has ever changed its address.
    pub const fn has_moved_process(&self) -> bool {
        self.has_moved_process
    }
}

#[doc(hidden)]
impl Process {
    /// Returns the last answer with any addresses that the process got for each name.
    pub const fn dns_answers(&self) -> &BTreeMap<String, Vec<SocketAddr>> {
        &self.dns_answers
    }
}

#[doc(hidden)]
impl Env {
    /// Returns whether the process is a member of the run's cluster rather than a stranger.
    pub fn is_member(&self) -> bool {
        self.process_info().is_some_and(|process| process.is_member)
    }
}

/// Like [`FrameType::named`], for hard-coded names. Does not check the name.
pub const fn frame_type(name: &'static str) -> FrameType {
    FrameType::of(name)
}
