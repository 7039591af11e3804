//! Faults of a run, as data.

use crate::frame::FrameType;
use quorate_core::Duration;
use std::fmt;
use std::str::FromStr;

/// Maximum drift in both directions that the default settings allow, in millionths.
pub(crate) const MAX_DRIFT: i32 = 10_000;

/// A machine of the simulated cluster, counted from 0. It keeps its home address and its clocks when its process is
/// replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(pub usize);

/// A set of hosts: any of the first 64, or all hosts ([`HostSet::ALL`]).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostSet(u64);

impl HostSet {
    /// All hosts, also those beyond the first 64.
    pub const ALL: Self = Self(u64::MAX);
    /// No host.
    pub const NONE: Self = Self(0);

    /// Returns the set of these hosts. Hosts beyond the first 64 are ignored. All of the first 64 give [`Self::ALL`].
    pub fn of(hosts: impl IntoIterator<Item = usize>) -> Self {
        let bits = hosts.into_iter().filter(|&host| host < 64);
        Self(bits.fold(0, |set, host| set | 1 << host))
    }

    /// Returns whether the set contains a host.
    pub const fn contains(self, host: Host) -> bool {
        self.0 == u64::MAX || (host.0 < 64 && self.0 >> host.0 & 1 == 1)
    }

    /// Returns the hosts of the set among the first `count`.
    pub fn hosts(self, count: usize) -> impl Iterator<Item = Host> {
        (0..count).map(Host).filter(move |&host| self.contains(host))
    }

    /// Returns this set without the hosts from `count` on. If all of the first `count` hosts remain, returns
    /// [`Self::ALL`].
    #[must_use]
    pub fn limited(self, count: usize) -> Self {
        if count >= 64 || self == Self::ALL {
            return self;
        }
        let all = (1 << count) - 1;
        if self.0 & all == all {
            Self::ALL
        } else {
            Self(self.0 & all)
        }
    }
}

impl fmt::Display for HostSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ALL {
            return f.write_str("*");
        }
        if *self == Self::NONE {
            return f.write_str("-");
        }
        for (i, host) in self.hosts(64).enumerate() {
            let comma = if i == 0 { "" } else { "," };
            write!(f, "{comma}{}", host.0)?;
        }
        Ok(())
    }
}

impl fmt::Debug for HostSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostSet({self})")
    }
}

impl FromStr for HostSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "*" => return Ok(Self::ALL),
            "-" => return Ok(Self::NONE),
            _ => {}
        }
        let mut hosts = Vec::new();
        for part in text.split(',') {
            match part.parse() {
                Ok(host) if host < 64 => hosts.push(host),
                _ => return Err(format!("'{part}' is not a host: write 0 to 63, '*' or '-'")),
            }
        }
        Ok(Self::of(hosts))
    }
}

/// Distribution of the time that datagrams travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delay {
    /// Always this duration.
    Constant(Duration),
    /// Between the first and the second duration, uniformly distributed.
    Uniform(Duration, Duration),
    /// Exponentially distributed with this mean, and at most 20 times as long.
    Exponential(Duration),
    /// Pareto distributed with shape 1: at least this duration, at most twice as long for half of the datagrams, and
    /// 100 times as long for one in 100.
    LongTail(Duration),
    /// Short delays with bursts of long ones, as of a queue that fills and drains. A delay is between half of the first
    /// duration and the first duration. In a burst, the same holds for the second. A burst has 32 datagrams on average,
    /// and a quarter of all datagrams are in one.
    Bursts(Duration, Duration),
}

/// Change to the bytes of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// Inverts one bit.
    Flip,
    /// Removes the end, at least one byte.
    Truncate,
    /// Appends 1 to 64 random bytes.
    Extend,
    /// Replaces all bytes by random ones.
    Garbage,
}

/// Failure of name resolution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsFault {
    /// Fails at once.
    Error,
    /// Fails after 10 s.
    Timeout,
    /// Returns the addresses of the time at which the fault began.
    Stale,
    /// Leaves out each address with probability 1/2, drawn again for each request.
    Partial,
    /// Finds the name, but no address.
    Empty,
    /// Returns three addresses at which no process runs.
    Wrong,
}

/// Failure of the witness, as some hosts experience it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WitnessFault {
    /// Each call fails at once.
    Error,
    /// No call arrives, and no answer comes.
    Silent,
    /// Each call and each answer takes up to 2 s.
    Slow,
    /// Each request takes up to a sixth of the `max_ttl` of its caller, which is 5 s by default. Every second request
    /// takes that long. This costs no lock.
    Delayed,
    /// Reads work, but writes and checks of the rights fail at once.
    ReadOnly,
    /// Reads and checks work, but no write arrives, as when commits wait for a standby.
    SilentWrites,
    /// Each read returns one of the last eight contents.
    Stale,
    /// Writes take effect, but their answers are lost.
    LostAnswers,
    /// Writes arrive up to 3 minutes late.
    LateWrites,
    /// The calls go to a copy of the record, which is made when the fault begins. Writes to it are lost when the fault
    /// ends, like those to a primary database before its failover. **This breaks the promise of a witness**, so drawn
    /// schedules do not have it.
    Copy,
}

/// Setting in which a [stranger](FaultKind::Stranger) differs from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// Another `cluster_size`, or another setting for locks.
    ClusterSize,
    /// A `max_ttl` of 61 s. Without fixed voters that need not agree, so the stranger has a `cluster_size` instead.
    MaxTtl,
    /// Another `cluster_name`.
    Name,
    /// Another key.
    Key,
    /// No secret key, see [`Config::insecure`](quorate_core::Config::insecure).
    Insecure,
    /// Another service with the same key and settings, no seeds, and a record of its own. It gets the address of the
    /// process that has ended last. Without a witness, this works like `ClusterSize`.
    Record,
    /// Another service with the same key and settings, no seeds, and a copy of the record that is two writes old, as
    /// from a restored dump. Without a witness, this works like `ClusterSize`.
    CopiedRecord,
}

/// Kind of a fault, with its parameters. [`FaultKind::name`] is its name on the command line and in schedules.
///
/// If a datagram comes from an address outside of all hosts, or goes to one, `from` or `to` matches only with
/// [`HostSet::ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FaultKind {
    /// Loses datagrams, each independently of the others.
    Loss {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Lost datagrams per thousand, 0 to 1,000.
        permille: u16,
    },
    /// Loses datagrams in bursts (Gilbert's model).
    BurstLoss {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Lost datagrams per thousand, 0 to 900.
        permille: u16,
        /// Mean length of a burst in datagrams, 1 to 10,000.
        burst: u16,
    },
    /// Delivers some datagrams twice.
    Duplicate {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Duplicated datagrams per thousand, 0 to 1,000.
        permille: u16,
    },
    /// Replaces the delays of the [`Link`](crate::Link).
    Delay {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// The new delay, at most 60 s.
        delay: Delay,
    },
    /// Delays some datagrams further, so that later ones overtake them.
    Reorder {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Delayed datagrams per thousand, 0 to 1,000.
        permille: u16,
        /// Maximum additional delay, at most 60 s. It is uniformly distributed.
        by: Duration,
    },
    /// Changes the bytes of some datagrams.
    Corrupt {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Changed datagrams per thousand, 0 to 1,000.
        permille: u16,
        /// The change.
        how: Corruption,
    },
    /// Drops all datagrams in one direction.
    OneWay {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
    },
    /// Drops all datagrams between these hosts and all others. This isolates one host, or splits the cluster.
    Split {
        /// Hosts on one side.
        left: HostSet,
    },
    /// Each host reaches only its two neighbours by number; the first host follows the last. With five hosts, each one
    /// reaches a majority, and no two reach the same one.
    Ring,
    /// Splits the cluster in two, except for one host that reaches both sides.
    Bridge {
        /// Hosts on one side.
        left: HostSet,
        /// Host that reaches all others.
        over: Host,
    },
    /// Holds datagrams back. When the fault ends, all of them arrive at once. Beyond 4,096, datagrams are lost.
    Clog {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
    },
    /// Drops long datagrams. The protocol uses up to 1,200 bytes.
    Mtu {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Maximum size of a datagram that passes, in bytes.
        bytes: u16,
    },
    /// Limits the rate at which each sender reaches each recipient.
    Limit {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Rate in kbit/s of UDP payload, 1 to 10,000,000.
        kbit: u32,
        /// Maximum time that a datagram waits for its turn, at most 60 s. A datagram that would wait longer is lost.
        queue: Duration,
    },
    /// Removes all frames of one type. The other frames of a datagram arrive.
    DropFrames {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// The type.
        frame: FrameType,
    },
    /// Delays all datagrams that have a frame of one type.
    DelayFrames {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// The type.
        frame: FrameType,
        /// Additional delay, at most 60 s.
        by: Duration,
    },
    /// Sends recorded datagrams again, evenly over the duration of the fault. A [`Sim`](crate::Sim) whose schedule has
    /// such a fault records the last 2,000 datagrams. Otherwise, call [`Sim::capture`](crate::Sim::capture) before.
    Replay {
        /// Number of datagrams to send, 0 to 10,000.
        count: u16,
        /// Whether each goes to a random host, and not to its original destination.
        elsewhere: bool,
        /// Whether the datagrams have their original source address, and not one outside of the cluster.
        spoofed: bool,
    },
    /// Changes the address of a host's process, as a NAT does after a restart. A program keeps its port. The fault has
    /// no duration.
    Rebind {
        /// The host.
        host: Host,
    },
    /// Swaps the addresses of the processes on two hosts. The fault has no duration.
    Swap {
        /// One host.
        host: Host,
        /// The other host.
        with: Host,
    },
    /// Ends the process of a host without a notice to other members. A new process starts when the fault ends.
    Crash {
        /// The host.
        host: Host,
    },
    /// Ends the processes on all hosts of the schedule at once. New ones start when the fault ends, with their wall
    /// clocks set back.
    Blackout {
        /// Time by which the wall clocks are set back, at most 366 days.
        wall_back: Duration,
    },
    /// Stops the process of a host, as SIGSTOP does. It continues when the fault ends.
    Pause {
        /// The host.
        host: Host,
    },
    /// Slows down the process of a host.
    Slow {
        /// The host.
        host: Host,
        /// Time that the process needs for each datagram and timer, at most 60 s.
        each: Duration,
    },
    /// The process of a host leaves the cluster. A new process starts when the fault ends.
    Leave {
        /// The host.
        host: Host,
    },
    /// Each host in turn leaves and gets a new process, evenly over the duration of the fault.
    RollingUpdate,
    /// Runs more members on new hosts. They leave when the fault ends. They are observers if the number of voters is
    /// fixed, and otherwise voters.
    Crowd {
        /// Number of members, 0 to 1,000.
        count: u16,
    },
    /// Runs a process with other settings on a new host. It crashes when the fault ends.
    Stranger {
        /// The setting that differs.
        differs: Difference,
    },
    /// Replaces the key of all members in the three steps of a rotation, evenly over the duration of the fault.
    Rotate,
    /// The application of a host takes no messages.
    Unread {
        /// The host.
        host: Host,
    },
    /// The steady clock of a host runs too fast or too slow.
    Drift {
        /// The host.
        host: Host,
        /// Deviation in millionths, -899,999 to 10,000,000. A negative one makes the clock slow.
        ppm: i32,
    },
    /// The steady clock of a host jumps ahead, once. The fault has no duration.
    Jump {
        /// The host.
        host: Host,
        /// Length of the jump, at most 366 days.
        by: Duration,
    },
    /// The steady clock of a host stops, while its process still receives datagrams.
    Freeze {
        /// The host.
        host: Host,
    },
    /// The wall clock of a host is wrong, and is corrected when the fault ends.
    Wall {
        /// The host.
        host: Host,
        /// Deviation in milliseconds, at most 366 days. A negative one is in the past.
        by_ms: i64,
    },
    /// Name resolution fails.
    Dns {
        /// The failure.
        how: DnsFault,
    },
    /// The witness fails for some hosts.
    Witness {
        /// The hosts.
        hosts: HostSet,
        /// The failure.
        how: WitnessFault,
    },
    /// Deletes the record of the witness. The fault has no duration.
    DeleteRecord,
    /// Gives all processes that start from now on another `max_ttl`, as a rollout does. It has no effect if the number
    /// of voters is fixed. The fault has no duration.
    MaxTtl {
        /// The new value, at most 5 min. A value below 1 s counts as 1 s.
        to: Duration,
    },
}

impl FaultKind {
    /// The names of all kinds, in the order of their declaration.
    pub const NAMES: &'static [&'static str] = &[
        "loss",
        "burst-loss",
        "duplicate",
        "delay",
        "reorder",
        "corrupt",
        "one-way",
        "split",
        "ring",
        "bridge",
        "clog",
        "mtu",
        "limit",
        "drop-frames",
        "delay-frames",
        "replay",
        "rebind",
        "swap",
        "crash",
        "blackout",
        "pause",
        "slow",
        "leave",
        "rolling-update",
        "crowd",
        "stranger",
        "rotate",
        "unread",
        "drift",
        "jump",
        "freeze",
        "wall",
        "dns",
        "witness",
        "delete-record",
        "max-ttl",
    ];

    /// Returns whether the fault is *exotic*: a steady clock that jumps, stops or drifts by more than 1 %, a process with
    /// other settings, a deleted or copied record, or a running process that changes its address. An attacker who replays datagrams
    /// from an address of its own counts too, because that address can become the address of a process.
    ///
    /// Only one drawn schedule in eight has such faults, and the checkers then apply no rule about time.
    pub const fn is_exotic(&self) -> bool {
        match *self {
            Self::Drift { ppm, .. } => ppm < -MAX_DRIFT || MAX_DRIFT < ppm,
            Self::Replay { spoofed, .. } => !spoofed,
            Self::Jump { .. }
            | Self::Freeze { .. }
            | Self::Stranger { .. }
            | Self::DeleteRecord
            | Self::Witness {
                how: WitnessFault::Copy,
                ..
            }
            | Self::Rebind { .. }
            | Self::Swap { .. } => true,
            _ => false,
        }
    }

    /// Returns the name of the kind.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Loss { .. } => "loss",
            Self::BurstLoss { .. } => "burst-loss",
            Self::Duplicate { .. } => "duplicate",
            Self::Delay { .. } => "delay",
            Self::Reorder { .. } => "reorder",
            Self::Corrupt { .. } => "corrupt",
            Self::OneWay { .. } => "one-way",
            Self::Split { .. } => "split",
            Self::Ring => "ring",
            Self::Bridge { .. } => "bridge",
            Self::Clog { .. } => "clog",
            Self::Mtu { .. } => "mtu",
            Self::Limit { .. } => "limit",
            Self::DropFrames { .. } => "drop-frames",
            Self::DelayFrames { .. } => "delay-frames",
            Self::Replay { .. } => "replay",
            Self::Rebind { .. } => "rebind",
            Self::Swap { .. } => "swap",
            Self::Crash { .. } => "crash",
            Self::Blackout { .. } => "blackout",
            Self::Pause { .. } => "pause",
            Self::Slow { .. } => "slow",
            Self::Leave { .. } => "leave",
            Self::RollingUpdate => "rolling-update",
            Self::Crowd { .. } => "crowd",
            Self::Stranger { .. } => "stranger",
            Self::Rotate => "rotate",
            Self::Unread { .. } => "unread",
            Self::Drift { .. } => "drift",
            Self::Jump { .. } => "jump",
            Self::Freeze { .. } => "freeze",
            Self::Wall { .. } => "wall",
            Self::Dns { .. } => "dns",
            Self::Witness { .. } => "witness",
            Self::DeleteRecord => "delete-record",
            Self::MaxTtl { .. } => "max-ttl",
        }
    }
}

/// A fault with its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Start of the fault, counted from the start of the run.
    pub at: Duration,
    /// Duration of the fault. It has no effect on kinds that happen at one instant, such as [`FaultKind::Rebind`].
    pub duration: Duration,
    /// The kind of the fault, with its parameters.
    pub kind: FaultKind,
    /// Aims the fault at a step of the protocol. From `at` on, the fault waits until a process sends a frame of this
    /// type, and begins directly after that. In `kind`, host 0 then stands for the sender and host 1 for the
    /// recipient. The fault ends with the chaos at the latest.
    pub on: Option<FrameType>,
}

impl Fault {
    /// Creates a fault that begins at a fixed time.
    pub const fn new(at: Duration, duration: Duration, kind: FaultKind) -> Self {
        Self {
            at,
            duration,
            kind,
            on: None,
        }
    }
}
