//! Search configs: a setup script, and the bounds of the search that follows it.

mod failover;
mod locks;
mod pair;
mod resume;
mod standby;
mod witness;

use quorate_core::LockMode;
use quorate_core::locks::{Purpose, RoomLimits};
use quorate_core::raft::{Founders, Index, Term};

/// How the wall clock behaves between the creation of one group and the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wall {
    /// It advances with each new group.
    Advances,
    /// It stands still.
    Stopped,
}

/// The bounds of a search. The limits on terms, rounds, ticks and the log include the script, except for its
/// wait for the grace period. All other limits count from the end of the script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Config {
    /// Name of the config.
    pub(crate) name: &'static str,
    /// A one-line description of the search.
    pub(crate) about: &'static str,
    /// The lock mode.
    pub(crate) mode: LockMode,
    /// The fixed number of seats; 0 with a witness.
    pub(crate) seats: u8,
    /// Number of voters beyond `seats`. With fixed seats, a group may then be bootstrapped only if it needs
    /// all `founders`.
    pub(crate) spares: u8,
    /// The seats that must store a group's `Bootstrap`.
    pub(crate) founders: Founders,
    /// Number of observers.
    pub(crate) observers: u8,
    /// Highest term in a group.
    pub(crate) terms: Term,
    /// Maximum number of bootstrap attempts.
    pub(crate) bootstraps: u8,
    /// Hosts that may become bootstrap candidates.
    pub(crate) bootstrap_hosts: &'static [usize],
    /// Hosts that may campaign.
    pub(crate) candidates: &'static [usize],
    /// Maximum number of crashes. A new process starts after each.
    pub(crate) crashes: u8,
    /// Hosts that may crash.
    pub(crate) crashers: &'static [usize],
    /// Maximum number of times that a replica abandons its group.
    pub(crate) abandons: u8,
    /// Maximum number of seat changes.
    pub(crate) changes: u8,
    /// If set, this many seat changes fill seats, and any later ones empty seats.
    pub(crate) fills: Option<u8>,
    /// Maximum number of writes to the witness.
    pub(crate) writes: u8,
    /// The allowed purposes of those writes.
    pub(crate) purposes: &'static [Purpose],
    /// Number of tokens that a write allows. If the limits differ, the leader's wall clock may be either
    /// behind or ahead on each write.
    pub(crate) room: RoomLimits,
    /// Hosts that may use the witness.
    pub(crate) writers: &'static [usize],
    /// Maximum number of times that the record is deleted.
    pub(crate) deletions: u8,
    /// Maximum number of witness failovers. Each can roll back to any record that was ever stored.
    pub(crate) failovers: u8,
    /// Whether a read may return the previous record.
    pub(crate) stale_reads: bool,
    /// The highest quorum round that a leader may start on its own initiative.
    pub(crate) rounds: u64,
    /// Maximum number of lock requests.
    pub(crate) locks: u8,
    /// Hosts that may request the lock.
    pub(crate) owners: &'static [usize],
    /// Whether clients retransmit requests and renew leases, and leaders end expired leases. Otherwise each request
    /// is sent once.
    pub(crate) upkeep: bool,
    /// Whether a leader's changes wait for their entry while other steps happen.
    pub(crate) batches: bool,
    /// Whether leases are resumable.
    pub(crate) resumable: bool,
    /// Whether a duplicate grant stays in the network even though its client already holds the lock.
    pub(crate) late_grants: bool,
    /// Maximum number of releases and cancelled requests.
    pub(crate) releases: u8,
    /// Maximum number of client requests that arrive twice.
    pub(crate) copies: u8,
    /// Length of a lease, in ticks.
    pub(crate) ttl: u8,
    /// Hosts whose `max_ttl` is only one tick.
    pub(crate) short_ttl: &'static [usize],
    /// Hosts whose clock is slow even while they lead, so that their mandates last as long as possible.
    pub(crate) slow_leaders: &'static [usize],
    /// How long a waiter may be silent, in ticks.
    pub(crate) waiter_ttl: u8,
    /// Clock drift, in permille. Leaders' clocks are fast, and clients' clocks are slow.
    pub(crate) drift: u16,
    /// The last clock tick. The grace period is as long as a lease.
    pub(crate) ticks: u8,
    /// Highest index of a log entry.
    pub(crate) log: Index,
    /// Log length at which compaction starts.
    pub(crate) compact: usize,
    /// How the wall clock behaves.
    pub(crate) wall: Wall,
    /// Whether a restarted process keeps its old identity, which is an intentional bug.
    pub(crate) same_identity: bool,
    /// Whether a process receives messages addressed to its earlier replicas, which it must drop.
    pub(crate) delivers_to_earlier: bool,
    /// Whether a replica in a group receives log entries from other groups, which it must drop.
    pub(crate) second_groups: bool,
    /// Whether to disable the reductions. Tests use this to show that the reductions lose nothing.
    pub(crate) plain: bool,
    /// Setup steps that run before the search.
    pub(crate) script: &'static [ScriptStep],
    /// Maximum number of steps after the script.
    pub(crate) steps: usize,
    /// The search gives up after this many states.
    pub(crate) limit: usize,
}

impl Config {
    /// Returns wider bounds. Such a search takes minutes, and may hit its state limit.
    #[must_use]
    pub(crate) fn larger(self) -> Self {
        let more = |count: u8| if count == 0 { 0 } else { count + 1 };
        Self {
            crashes: more(self.crashes),
            abandons: more(self.abandons),
            locks: more(self.locks),
            writes: more(self.writes),
            terms: if self.terms == 1 { 1 } else { self.terms + 1 },
            log: self.log + 2,
            steps: self.steps.saturating_add(8),
            limit: 20_000_000,
            ..self
        }
    }
}

/// A setup step. The first number is the acting host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScriptStep {
    /// Becomes a bootstrap candidate.
    StartBootstrap(usize),
    /// Creates the group.
    CreateGroup(usize),
    /// All hosts read their messages until none are left.
    Settle,
    /// Starts a quorum round.
    Heartbeat(usize),
    /// Opens the group.
    Open(usize),
    /// Empties the seat of the replica on the second host.
    Empty(usize, usize),
    /// Gives a seat to the replica on the second host.
    Fill(usize, usize),
    /// Reads the record.
    Read(usize),
    /// Reads the record, and sends a write, which lands and is confirmed.
    Write(usize, Purpose),
    /// Like `Write`, but the confirmation is still in flight.
    Land(usize, Purpose),
    /// The witness fails over, and loses this many writes.
    FailOver(usize),
    /// Adds the replica on the second host as a learner.
    Learn(usize, usize),
    /// Crashes. A new process starts on the host.
    Crash(usize),
    /// Abandons its group.
    Abandon(usize),
    /// Requests the lock from the leader on the second host.
    Lock(usize, usize),
    /// Releases the lock at the leader on the second host.
    Release(usize, usize),
    /// Starts an election.
    Campaign(usize),
    /// As the leader, ends expired leases and removes silent waiters.
    Due(usize),
    /// The two hosts read their messages until none are left. Messages to other hosts are lost.
    Between(usize, usize),
    /// The clock advances by one tick.
    Tick,
}

const ANYWHERE: &[usize] = &[0, 1, 2, 3, 4];

/// Each write allows one token.
const ONE_TOKEN: RoomLimits = RoomLimits { min: 1, max: 1 };

/// Allows no steps.
pub(super) const NO_STEPS: Config = Config {
    name: "",
    about: "",
    mode: LockMode::ClusterSize,
    seats: 3,
    spares: 0,
    founders: Founders::Quorum,
    observers: 0,
    terms: 1,
    bootstraps: 0,
    bootstrap_hosts: ANYWHERE,
    candidates: ANYWHERE,
    crashes: 0,
    crashers: ANYWHERE,
    abandons: 0,
    changes: 0,
    fills: None,
    writes: 0,
    purposes: &[Purpose::Fill, Purpose::Renew, Purpose::Release, Purpose::TakeOver],
    room: RoomLimits { min: 2, max: 2 },
    writers: ANYWHERE,
    deletions: 0,
    failovers: 0,
    stale_reads: false,
    rounds: 1,
    locks: 0,
    owners: ANYWHERE,
    upkeep: false,
    batches: false,
    resumable: false,
    late_grants: false,
    releases: 0,
    copies: 0,
    ttl: 1,
    short_ttl: &[],
    slow_leaders: &[],
    waiter_ttl: 1,
    drift: 0,
    ticks: 0,
    log: 64,
    compact: 1024,
    wall: Wall::Advances,
    same_identity: false,
    delivers_to_earlier: false,
    second_groups: false,
    plain: false,
    script: &[],
    steps: usize::MAX,
    limit: 40_000_000,
};

use ScriptStep::{Crash, CreateGroup, Empty, Heartbeat, Learn, Lock, Open, Settle, StartBootstrap};

/// Hosts 0 to 2 form a group that grants locks.
const WORKING: &[ScriptStep] = &[StartBootstrap(0), Settle, CreateGroup(0), Settle, Open(0), Settle];

/// Like [`WORKING`], with host 2 holding the lock.
const HELD: &[ScriptStep] = &[
    StartBootstrap(0),
    Settle,
    CreateGroup(0),
    Settle,
    Open(0),
    Settle,
    Lock(2, 0),
    Settle,
];

/// A group that grants locks, with two of three seats filled. Host 2 has a new process.
const TWO_OF_THREE: &[ScriptStep] = &[
    StartBootstrap(0),
    Settle,
    CreateGroup(0),
    Settle,
    Open(0),
    Settle,
    Heartbeat(0),
    Settle,
    Empty(0, 2),
    Settle,
    Crash(2),
];

const OBSERVERS: Config = Config {
    name: "observers",
    about: "an observer holds a lock while the voters restart and create another group",
    observers: 1,
    script: &[
        StartBootstrap(0),
        Settle,
        CreateGroup(0),
        Settle,
        Open(0),
        Settle,
        Lock(3, 0),
        Settle,
    ],
    bootstraps: 1,
    crashes: 3,
    locks: 1,
    owners: &[0],
    ticks: 1,
    log: 4,
    ..NO_STEPS
};

/// Configs for bootstrap, elections, seats, snapshots and group loss.
const CONSENSUS: &[Config] = &[
    Config {
        name: "bootstrap",
        about: "no group yet: two bootstrap candidates, a crash and an election",
        script: &[StartBootstrap(0)],
        bootstraps: 1,
        crashes: 1,
        terms: 2,
        ..NO_STEPS
    },
    Config {
        name: "abandoning",
        about: "no group yet: two bootstrap candidates, an abandoned group and an election",
        script: &[StartBootstrap(0)],
        bootstraps: 1,
        abandons: 1,
        terms: 2,
        ..NO_STEPS
    },
    Config {
        name: "duel",
        about: "no group yet: two bootstrap candidates at the same time, and an election",
        script: &[StartBootstrap(0), StartBootstrap(1)],
        terms: 2,
        ..NO_STEPS
    },
    Config {
        name: "election",
        about: "one group: elections and a lock, with lost and late messages",
        script: WORKING,
        terms: 3,
        locks: 1,
        owners: &[0],
        log: 5,
        ..NO_STEPS
    },
    Config {
        name: "earlier-terms",
        about: "one group: entries of earlier terms (Ongaro 2014, figure 3.7)",
        script: WORKING,
        terms: 4,
        locks: 1,
        owners: &[0],
        log: 4,
        candidates: &[0, 1],
        ..NO_STEPS
    },
    Config {
        name: "succession",
        about: "a group loses its quorum, and restarted processes create another group",
        script: HELD,
        bootstraps: 1,
        crashes: 3,
        locks: 1,
        ticks: 1,
        log: 4,
        owners: &[0],
        ..NO_STEPS
    },
    Config {
        name: "refill",
        about: "a restarted process gets a seat while restarted processes create another group",
        script: TWO_OF_THREE,
        bootstraps: 1,
        crashes: 3,
        changes: 1,
        rounds: 2,
        log: 5,
        bootstrap_hosts: &[1],
        crashers: &[1, 2],
        steps: 20,
        ..NO_STEPS
    },
    Config {
        name: "seats",
        about: "a fourth voter: two seat changes and an election",
        spares: 1,
        script: &[
            StartBootstrap(0),
            Settle,
            CreateGroup(0),
            Settle,
            Heartbeat(0),
            Settle,
            Learn(0, 3),
            Settle,
        ],
        terms: 2,
        changes: 2,
        rounds: 3,
        log: 3,
        candidates: &[1],
        steps: 10,
        ..NO_STEPS
    },
    Config {
        name: "surplus",
        about: "a fourth voter: two groups that need all founders compete for two voters, with elections",
        spares: 1,
        founders: Founders::All,
        script: &[StartBootstrap(0), Settle, CreateGroup(0)],
        bootstraps: 1,
        bootstrap_hosts: &[3],
        terms: 2,
        rounds: 2,
        candidates: &[1, 2],
        ..NO_STEPS
    },
    Config {
        name: "five",
        about: "5 seats, 3 of them filled: the other processes create another group",
        seats: 5,
        script: &[
            StartBootstrap(0),
            Settle,
            CreateGroup(0),
            Settle,
            Open(0),
            Settle,
            Heartbeat(0),
            Settle,
            Empty(0, 4),
            Settle,
            Heartbeat(0),
            Settle,
            Empty(0, 3),
            Settle,
            Crash(4),
            Crash(3),
        ],
        bootstraps: 1,
        crashes: 1,
        locks: 1,
        owners: &[0],
        log: 5,
        ..NO_STEPS
    },
    OBSERVERS,
    Config {
        name: "observers-named",
        about: "like observers, but with the voters setting",
        mode: LockMode::Voters,
        ..OBSERVERS
    },
    Config {
        name: "still-clock",
        about: "a group is abandoned and replaced while the wall clock stands still",
        script: WORKING,
        bootstraps: 1,
        abandons: 3,
        locks: 2,
        owners: &[0],
        ticks: 1,
        log: 3,
        wall: Wall::Stopped,
        ..NO_STEPS
    },
    Config {
        name: "snapshots",
        about: "a process gets its seat through a snapshot, and is elected",
        script: TWO_OF_THREE,
        compact: 2,
        locks: 2,
        owners: &[0],
        releases: 1,
        changes: 1,
        rounds: 2,
        log: 7,
        ..NO_STEPS
    },
];

/// Returns all configs.
pub(crate) fn configs() -> impl Iterator<Item = &'static Config> {
    CONSENSUS
        .iter()
        .chain(locks::ALL)
        .chain(witness::ALL)
        .chain(standby::ALL)
        .chain(failover::ALL)
        .chain(pair::ALL)
        .chain(resume::ALL)
}
