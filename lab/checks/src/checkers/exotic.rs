//! Detects when a run becomes exotic, and switches off the rules that apply only to ordinary runs.

use super::membership::compatible;
use super::{consensus, rules};
use quorate_sim::lab::{ATTACKER, Observer, SimEvent};
use quorate_sim::{NodeIndex, World};

/// Watches for the first exotic event of a run. Never reports a violation.
#[derive(Debug)]
pub(super) struct Exotic {
    consensus: consensus::Shared,
    is_exotic: bool,
}

impl Exotic {
    pub(super) const fn new(consensus: consensus::Shared) -> Self {
        Self {
            consensus,
            is_exotic: false,
        }
    }
}

impl Observer for Exotic {
    fn name(&self) -> &'static str {
        "exotic"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        // A test can cause these conditions directly, without a scheduled fault.
        let consensus = self.consensus.borrow();
        self.is_exotic |= world.has_moved_process() || consensus.is_broken() || consensus.has_had_surplus();
        self.is_exotic |= match *sim_event {
            SimEvent::FaultBegan { kind, .. } => kind.is_exotic(),
            SimEvent::Started { config, .. } => !compatible(&world.process(NodeIndex(0)).config, config),
            SimEvent::Sent { datagram, .. } => datagram.from == ATTACKER,
            SimEvent::RecordDeleted => true,
            _ => false,
        };

        // The switch is thread-local and a test can interleave several simulations, so set it on every event.
        rules::set_exotic(self.is_exotic);
        Ok(())
    }

    fn finish(&mut self, _: &World) -> Result<(), String> {
        rules::set_exotic(self.is_exotic);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::checkers::rules::Rule;
    use crate::checkers::testing::{A, cluster, secs};
    use quorate_core::Locks;
    use quorate_sim::{FaultKind, Host, Sim};

    #[test]
    fn ordinary_rules_are_off_only_after_exotic_event() {
        fn drift(sim: &mut Sim, ppm: i32) {
            sim.inject(FaultKind::Drift { host: Host(0), ppm }, secs(1));
        }
        fn start_voter(sim: &mut Sim, cluster_size: u8) {
            sim.start(quorate_sim::config().locks(Locks::cluster_size(cluster_size)));
        }

        type Act = fn(&mut Sim);
        let cases: [(&str, Act, bool); 6] = [
            ("a crash", |sim| sim.crash(A), false),
            ("the allowed drift", |sim| drift(sim, 50_000), false),
            ("more drift", |sim| drift(sim, 50_001), true),
            ("a move", |sim| sim.rebind(A, sim.next_addr()), true),
            ("a surplus voter", |sim| start_voter(sim, 3), true),
            ("other settings", |sim| start_voter(sim, 5), true),
        ];

        for (name, act, is_exotic) in cases {
            let mut sim = cluster();
            act(&mut sim);
            sim.run_for(secs(2));
            assert_eq!(Rule::FreeLockReachesWaiter.is_off(), is_exotic, "{name}");
            assert!(!Rule::PromisesFitCapacity.is_off() && !Rule::LogsMatch.is_off());
        }
    }
}
