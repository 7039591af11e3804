//! Schedules: a run as data, with its cluster, its load and its faults.

mod fields;
mod generate;
mod kinds;
mod shrink;
mod text;
mod time;
mod validate;

use crate::fault::{Fault, Host, HostSet};
use quorate_core::Duration;

pub use generate::Draw;
pub(crate) use generate::min_hosts;
pub use kinds::Kinds;
pub use shrink::{Shrunk, shrink};
pub use text::ParseError;
pub use validate::{Invalid, MAX_CHAOS, MAX_FAULTS, MAX_HOSTS, MAX_ZONES};

/// The cryptography that simulated nodes use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Crypto {
    /// A keyed checksum that accepts and rejects the same datagrams. Opening a session is thousands of times
    /// faster.
    #[default]
    Simulated,
    /// The real cryptography.
    Real,
}

/// The load that each member's built-in users generate in quorate's own tests. By default there is none.
///
/// One message or request in 32 comes with a burst of 50 short messages or 3 requests of the maximum size.
/// The rates here do not include bursts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Workload {
    /// Average number of messages per member and minute, at most 60,000.
    pub messages: u32,
    /// Average number of requests per member and minute, at most 60,000.
    pub requests: u32,
    /// Average number of lock requests per member and minute, at most 60,000. Unless it is 0, each member
    /// also attempts a planned run about every two seconds.
    pub locks: u32,
    /// Maximum size of a payload in bytes, at most 1 MiB (the default `max_message_size`). Most payloads are
    /// far smaller.
    pub max_size: u32,
}

/// Everything that determines a run. The same schedule gives the same run, byte for byte.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schedule {
    /// The seed for all random choices that the schedule does not fix.
    pub seed: u64,
    /// Number of hosts that run a member from the start, 1 to 64.
    pub hosts: usize,
    /// Number of observers among them, less than `hosts`. The last hosts are the observers.
    pub observers: usize,
    /// Number of zones, 0 to 64. Hosts are assigned to them in turn, including the hosts that faults add.
    /// With 0, no host has a zone.
    pub zones: u8,
    /// The fixed number of voters, 0 to 15. With 0, the members have a witness or best-effort locks. Running
    /// more voters than this breaks the assumption that makes it safe to form a cluster.
    pub cluster_size: u8,
    /// Whether the members use the `voters` setting, with `cluster_size` names. Observers then take locks
    /// too.
    pub voters: bool,
    /// Whether the members have a witness. It needs a `cluster_size` of 0. Together with `by_name`, each
    /// process starts at a new address, as a pod does.
    pub witness: bool,
    /// `max_ttl` of all members, 1 s to 5 min: the longest lease. A new cluster waits about as long before it
    /// grants locks.
    pub max_ttl: Duration,
    /// Whether all members use the shorter timings of [`Config::fast_timings`](quorate_core::Config::fast_timings).
    pub fast: bool,
    /// Whether all members have small limits for queues, windows and handshakes, so that a run often reaches
    /// them.
    pub small: bool,
    /// Whether quorate's own tests draw the members' other settings from the seed.
    pub tuned: bool,
    /// The cryptography that the nodes use.
    pub crypto: Crypto,
    /// Whether members with a witness also have seeds. Otherwise they find each other through its record.
    pub seeds: bool,
    /// Whether the seed is a DNS name. Otherwise, the seeds are the addresses of the first two hosts.
    pub by_name: bool,
    /// Whether the sender of a datagram to a dead process gets an ICMP error. During the chaos, some of these
    /// errors are lost or late, and others are forged.
    pub hints: bool,
    /// Whether quorate's own tests give each host the built-in async program instead of the built-in users.
    /// The program uses the driver, as real applications do.
    pub program: bool,
    /// Whether that program is an entity service that shuts down cleanly. It must lose nothing, so rolling
    /// updates should be the only faults.
    pub deployments: bool,
    /// Number of single faults to inject after the recovery, 0 to 100, in runs with the built-in users. The
    /// seed chooses them.
    pub single_faults: u8,
    /// Duration of the faults and the load, at most 24 h. Afterwards all faults end, and the cluster has to
    /// recover.
    pub chaos: Duration,
    /// The load.
    #[doc(hidden)]
    pub workload: Workload,
    /// The faults in any order, at most [`MAX_FAULTS`]. Each has to end no later than the chaos does.
    pub faults: Vec<Fault>,
}

impl Default for Schedule {
    /// Returns three hosts that find each other by name and run for one minute, with best-effort locks and no
    /// load or faults. The text format uses these values for all omitted settings.
    fn default() -> Self {
        Self {
            seed: 0,
            hosts: 3,
            observers: 0,
            zones: 0,
            cluster_size: 0,
            voters: false,
            witness: false,
            max_ttl: Duration::from_secs(30),
            fast: false,
            small: false,
            tuned: false,
            crypto: Crypto::Simulated,
            seeds: true,
            by_name: true,
            hints: false,
            program: false,
            deployments: false,
            single_faults: 0,
            chaos: Duration::from_secs(60),
            workload: Workload::default(),
            faults: Vec::new(),
        }
    }
}

impl Schedule {
    /// Returns a schedule with no faults and no load.
    pub fn calm(seed: u64, hosts: usize) -> Self {
        Self {
            seed,
            hosts,
            chaos: Duration::ZERO,
            ..Self::default()
        }
    }

    /// Returns the number of a host's zone, or `None` if the schedule has no zones.
    pub fn zone_of(&self, host: Host) -> Option<u8> {
        let zone = host.0.checked_rem(self.zones.into())?;
        Some(zone as u8)
    }

    /// Returns the schedule's hosts in a zone.
    fn hosts_in(&self, zone: u8) -> HostSet {
        HostSet::of((0..self.hosts).filter(|&host| self.zone_of(Host(host)) == Some(zone)))
    }
}

impl Fault {
    /// Returns when the fault ends, counted from the start of the run.
    pub fn end(&self) -> Duration {
        self.at.saturating_add(self.duration)
    }
}
