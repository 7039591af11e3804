//! Detects seed addresses that lead to varying nodes, such as the ClusterIP of a Kubernetes Service.
//!
//! Each node reaches only one other node through such an address, so the replicas can form several clusters.

use crate::base::{Duration, Instant, NodeId};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::SocketAddr;

/// The last two processes that were found at one address.
#[derive(Debug)]
struct Found {
    last: NodeId,
    former: Option<Former>,
}

/// The process that was found at an address before the current one.
#[derive(Clone, Copy, Debug)]
struct Former {
    node: NodeId,
    replaced_at: Instant,
}

/// Tracks which processes answer at each seed address.
#[derive(Debug, Default)]
pub(super) struct VirtualSeeds {
    found: BTreeMap<SocketAddr, Found>,
    reported: BTreeSet<SocketAddr>,
}

impl VirtualSeeds {
    /// Records that datagrams to this address have reached this process.
    pub(super) fn record(&mut self, now: Instant, addr: SocketAddr, node: NodeId) {
        let found = self.found.entry(addr).or_insert(Found {
            last: node,
            former: None,
        });
        if found.last != node {
            found.former = Some(Former {
                node: found.last,
                replaced_at: now,
            });
            found.last = node;
        }
    }

    pub(super) fn retain(&mut self, is_seed: impl Fn(&SocketAddr) -> bool) {
        self.found.retain(|addr, _| is_seed(addr));
        self.reported.retain(is_seed);
    }

    /// Returns the addresses that have just turned out to be virtual, because both of their processes are
    /// still alive `wait` after the change. Had a process restarted at a real address, the former one would
    /// have failed by then.
    pub(super) fn check(
        &mut self,
        now: Instant,
        wait: Duration,
        is_alive: impl Fn(NodeId) -> bool,
    ) -> Vec<SocketAddr> {
        let mut new = Vec::new();
        for (&addr, found) in &mut self.found {
            let Some(former) = found.former else {
                continue;
            };
            if now - former.replaced_at < wait {
                continue;
            }

            // Judge each change only once, and report each address only once.
            found.former = None;
            if is_alive(former.node) && is_alive(found.last) && !self.reported.contains(&addr) {
                self.reported.insert(addr);
                new.push(addr);
            }
        }
        new
    }

    pub(super) fn addrs(&self) -> Vec<SocketAddr> {
        self.reported.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_reported_once_when_former_process_lives_on() {
        let [first, second] = [1, 2].map(|name| NodeId::from_bytes([name; 16]));
        let (addr, at) = (SocketAddr::from(([10, 96, 0, 10], 5000)), Instant::from_millis);
        let wait = Duration::from_secs(6);
        for (lives_on, expected) in [(true, &[addr][..]), (false, &[])] {
            let mut seeds = VirtualSeeds::default();
            let is_alive = |node| node == second || lives_on;
            seeds.record(at(0), addr, first);
            seeds.record(at(1000), addr, second);
            assert_eq!(seeds.check(at(6999), wait, |_| true), []);
            assert_eq!(seeds.check(at(7000), wait, is_alive), expected);
            seeds.record(at(8000), addr, first);
            assert_eq!(seeds.check(at(20_000), wait, is_alive), []);
            assert_eq!(seeds.addrs(), expected);
        }
    }
}
