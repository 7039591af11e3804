//! The faults that a run can inject, described as data.

use crate::frame::FrameType;
use quorate_core::Duration;
use std::fmt;
use std::str::FromStr;

/// Maximum clock drift that the default settings allow in either direction, in parts per million.
pub(crate) const MAX_DRIFT: i32 = 50_000;

/// A machine in the simulated cluster, numbered from 0. It keeps its home address and its clocks when its
/// process is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(pub usize);

/// Returns the name of the simulated zone with this number: `zone-0`, `zone-1` and so on.
pub fn zone_name(zone: u8) -> String {
    format!("zone-{zone}")
}

/// A set of hosts: any of the first 64, or all hosts ([`HostSet::ALL`]).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostSet(u64);

impl HostSet {
    /// All hosts, including those beyond the first 64.
    pub const ALL: Self = Self(u64::MAX);
    /// No host.
    pub const NONE: Self = Self(0);

    /// Returns the set of these hosts, ignoring any beyond the first 64. A set with all of the first 64 is
    /// [`Self::ALL`].
    pub fn of(hosts: impl IntoIterator<Item = usize>) -> Self {
        let mut bits = 0;
        for host in hosts {
            if host < 64 {
                bits |= 1 << host;
            }
        }
        Self(bits)
    }

    /// Returns whether the set contains a host.
    pub const fn contains(self, host: Host) -> bool {
        self.0 == u64::MAX || (host.0 < 64 && self.0 >> host.0 & 1 == 1)
    }

    /// Returns those of the first `count` hosts that are in the set.
    pub fn hosts(self, count: usize) -> impl Iterator<Item = Host> {
        (0..count).map(Host).filter(move |&host| self.contains(host))
    }

    /// Restricts this set to the first `count` hosts. Returns [`Self::ALL`] if it contains all of them.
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
                _ => return Err(format!("host must be 0 to 63, '*' or '-', got '{part}'")),
            }
        }
        Ok(Self::of(hosts))
    }
}

/// A distribution of datagram delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Delay {
    /// Always this duration.
    Constant(Duration),
    /// Uniformly distributed between the two durations.
    Uniform(Duration, Duration),
    /// Exponentially distributed with this mean, and capped at 20 times the mean.
    Exponential(Duration),
    /// Pareto distributed with shape 1: at least this duration, at most twice as long for half of the
    /// datagrams, and 100 times as long for one in 100.
    LongTail(Duration),
    /// Short delays with bursts of long ones, like a queue that fills and drains. Outside a burst, a delay is
    /// 50 to 100 % of the first duration. In a burst, it is 50 to 100 % of the second. A burst lasts 32
    /// datagrams on average, and a quarter of all datagrams are in a burst.
    Bursts(Duration, Duration),
}

/// A way to corrupt a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Corruption {
    /// Flips one bit.
    Flip,
    /// Cuts off at least one byte at the end.
    Truncate,
    /// Appends 1 to 64 random bytes.
    Extend,
    /// Replaces all bytes with random ones.
    Garbage,
}

/// A way in which name resolution fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DnsFault {
    /// Fails at once.
    Error,
    /// Fails after 10 s.
    Timeout,
    /// Returns the addresses that the name had when the fault began.
    Stale,
    /// Omits each address with probability 1/2, independently for each lookup.
    Partial,
    /// Finds the name, but no address.
    Empty,
    /// Returns three addresses at which no process runs.
    Wrong,
}

/// A way in which the witness fails, as seen from some hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WitnessFault {
    /// Each call fails at once.
    Error,
    /// Calls never arrive, so they get no answer.
    Silent,
    /// Each call and each answer takes up to 2 s.
    Slow,
    /// Each request takes up to a sixth of its caller's `max_ttl`, which is 5 s by default. Half of the
    /// requests take the full time. This is not enough to lose a lock.
    Delayed,
    /// Reads work, but writes and permission checks fail immediately.
    ReadOnly,
    /// Reads and checks work, but no write arrives, as when commits wait for a standby.
    SilentWrites,
    /// Each read returns one of the record's last eight values.
    Stale,
    /// Writes take effect, but their answers are lost.
    LostAnswers,
    /// Writes arrive up to 3 minutes late.
    LateWrites,
    /// Calls go to a copy of the record, made when the fault begins. Writes to the copy are lost when the
    /// fault ends, like writes to the second of two live primaries. **This breaks the guarantee that a
    /// witness must give**, so drawn schedules do not include it.
    Copy,
}

/// The setting in which a [stranger](FaultKind::Stranger) differs from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Difference {
    /// A different `cluster_size`, or a different `locks` setting.
    ClusterSize,
    /// A `max_ttl` of 61 s. Without fixed voters, nodes need not agree on `max_ttl`, so the stranger gets a
    /// `cluster_size` instead.
    MaxTtl,
    /// A different `cluster_name`.
    Name,
    /// A different key.
    Key,
    /// No secret key, see [`Config::insecure`](quorate_core::Config::insecure).
    Insecure,
    /// Another service with the same key and settings, no seeds, and a record of its own. It gets the address
    /// of the process that ended most recently. Without a witness, this works like `ClusterSize`.
    Record,
    /// Another service with the same key and settings, no seeds, and a copy of the record that is two writes
    /// old, as from a restored dump. Without a witness, this works like `ClusterSize`.
    CopiedRecord,
}

/// A kind of fault, with its parameters. [`FaultKind::name`] returns the name used on the command line and in
/// schedules.
///
/// A source or destination address that belongs to no host matches `from` or `to` only if that set is
/// [`HostSet::ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FaultKind {
    /// Drops datagrams at random, independently of each other.
    Loss {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Lost datagrams per thousand, 0 to 1,000.
        permille: u16,
    },
    /// Drops datagrams in bursts (the Gilbert model).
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
    /// Corrupts some datagrams.
    Corrupt {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Corrupted datagrams per thousand, 0 to 1,000.
        permille: u16,
        /// How they are corrupted.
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
    /// Arranges the hosts in a ring by number, in which each reaches only its two neighbours. With five
    /// hosts, each one reaches a majority, and no two reach the same majority.
    Ring,
    /// Splits the cluster in two, except for one host that reaches both sides.
    Bridge {
        /// Hosts on one side.
        left: HostSet,
        /// Host that reaches all others.
        over: Host,
    },
    /// Holds datagrams back, and delivers them all at once when the fault ends. Up to 4,096 are held, and the
    /// rest are lost.
    Clog {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
    },
    /// Drops datagrams above a size limit. The protocol uses up to 1,200 bytes.
    Mtu {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Maximum size of a datagram that passes, in bytes.
        bytes: u16,
    },
    /// Limits the bandwidth from each sender to each recipient.
    Limit {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// Rate in kbit/s of UDP payload, 1 to 10,000,000.
        kbit: u32,
        /// Maximum time that a datagram waits in the queue, at most 60 s. A datagram that would wait longer
        /// is lost.
        queue: Duration,
    },
    /// Drops all frames of one type. The other frames in a datagram still arrive.
    DropFrames {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// The frame type.
        frame: FrameType,
    },
    /// Delays all datagrams that contain a frame of one type.
    DelayFrames {
        /// Senders.
        from: HostSet,
        /// Recipients.
        to: HostSet,
        /// The frame type.
        frame: FrameType,
        /// Additional delay, at most 60 s.
        by: Duration,
    },
    /// Replays recorded datagrams, spread evenly over the fault's duration. A [`Sim`](crate::Sim) whose
    /// schedule has such a fault records the last 2,000 datagrams. Otherwise, call
    /// [`Sim::capture`](crate::Sim::capture) first.
    Replay {
        /// Number of datagrams to send, 0 to 10,000.
        count: u16,
        /// Whether each goes to a random host instead of its original destination.
        elsewhere: bool,
        /// Whether the datagrams keep their original source address, instead of coming from outside the
        /// cluster.
        spoofed: bool,
    },
    /// Changes the address of a host's process, as a NAT does after a restart. A program keeps its port. The
    /// fault has no duration.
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
    /// Kills a host's process without notifying other members. A new process starts when the fault ends.
    Crash {
        /// The host.
        host: Host,
    },
    /// Kills the processes on all of the schedule's hosts at once. New ones start when the fault ends, with
    /// their wall clocks set back.
    Blackout {
        /// Time by which the wall clocks are set back, at most 366 days.
        wall_back: Duration,
    },
    /// Kills all processes in a zone at once. New ones start when the fault ends.
    ZoneOutage {
        /// Number of the zone, counted from 0. The fault affects the hosts whose `zone` setting is
        /// [`zone_name`] of this number.
        zone: u8,
    },
    /// Pauses a host's process, like SIGSTOP. It resumes when the fault ends.
    Pause {
        /// The host.
        host: Host,
    },
    /// Slows down a host's process.
    Slow {
        /// The host.
        host: Host,
        /// Time that the process needs for each datagram and timer, at most 60 s.
        each: Duration,
    },
    /// Makes a host's process leave the cluster. A new process starts when the fault ends.
    Leave {
        /// The host.
        host: Host,
    },
    /// Makes each host's process leave in turn and replaces it. The restarts are spread evenly over the
    /// fault's duration.
    RollingUpdate,
    /// Runs extra members on new hosts, which leave when the fault ends. They are observers if the number of
    /// voters is fixed, and voters otherwise.
    Crowd {
        /// Number of members, 0 to 1,000.
        count: u16,
    },
    /// Runs a process with other settings on a new host. It crashes when the fault ends.
    Stranger {
        /// The setting that differs.
        differs: Difference,
    },
    /// Rotates the key on all members, in three steps spread evenly over the fault's duration.
    Rotate,
    /// Stops a host's application from reading messages.
    Unread {
        /// The host.
        host: Host,
    },
    /// Makes a host's steady clock run fast or slow. Its wall clock stays right, as it does under NTP.
    Drift {
        /// The host.
        host: Host,
        /// Drift in parts per million, -899,999 to 10,000,000. A negative value makes the clock slow.
        ppm: i32,
    },
    /// Makes a host's steady clock jump ahead once. The fault has no duration.
    Jump {
        /// The host.
        host: Host,
        /// Length of the jump, at most 366 days.
        by: Duration,
    },
    /// Stops a host's steady clock, while its process keeps receiving datagrams.
    Freeze {
        /// The host.
        host: Host,
    },
    /// Offsets a host's wall clock until the fault ends.
    Wall {
        /// The host.
        host: Host,
        /// Offset in milliseconds, at most 366 days. A negative value sets the clock back.
        by_ms: i64,
    },
    /// Makes a host's wall clock run fast or slow, as a time daemon does while it corrects an offset. The steady
    /// clock keeps its rate. When the fault ends, the wall clock is set right.
    Slew {
        /// The host.
        host: Host,
        /// Drift in parts per million, -500,000 to 500,000. A negative value makes the clock slow.
        ppm: i32,
    },
    /// Makes name resolution fail.
    Dns {
        /// The failure.
        how: DnsFault,
    },
    /// Makes the witness fail for some hosts.
    Witness {
        /// The hosts.
        hosts: HostSet,
        /// The failure.
        how: WitnessFault,
    },
    /// Makes the witness fail over to a replica that has fallen behind. Replication stops when the fault
    /// begins. When it ends, the record returns to what it was then, and is marked as moved. The fault has no
    /// effect if there was no record. To add an outage, combine it with [`FaultKind::Witness`].
    WitnessFailover,
    /// Deletes the witness record. The fault has no duration.
    DeleteRecord,
    /// Gives all processes that start from now on a different `max_ttl`, as a rollout does. It has no effect
    /// if the number of voters is fixed. The fault has no duration.
    MaxTtl {
        /// The new value, at most 5 min. A value below 1 s counts as 1 s.
        to: Duration,
    },
}

impl FaultKind {
    /// The names of all kinds, in declaration order.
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
        "zone-outage",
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
        "slew",
        "dns",
        "witness",
        "witness-failover",
        "delete-record",
        "max-ttl",
    ];

    /// Returns whether the fault is *exotic*: a steady clock that jumps, stops or drifts by more than 5 %, a
    /// slewed wall clock, a process with different settings, a deleted or copied record, or a running process
    /// that changes its address. An attacker who replays datagrams from its own address also counts, because
    /// peers can come to use that address for a process.
    ///
    /// Only one drawn schedule in eight has such faults, and the checkers then skip all timing rules.
    pub const fn is_exotic(&self) -> bool {
        match *self {
            Self::Drift { ppm, .. } => ppm < -MAX_DRIFT || MAX_DRIFT < ppm,
            Self::Replay { spoofed, .. } => !spoofed,
            Self::Jump { .. }
            | Self::Freeze { .. }
            | Self::Slew { .. }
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
            Self::ZoneOutage { .. } => "zone-outage",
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
            Self::Slew { .. } => "slew",
            Self::Dns { .. } => "dns",
            Self::Witness { .. } => "witness",
            Self::WitnessFailover => "witness-failover",
            Self::DeleteRecord => "delete-record",
            Self::MaxTtl { .. } => "max-ttl",
        }
    }
}

/// A fault, with its start time and duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fault {
    /// Start of the fault, counted from the start of the run.
    pub at: Duration,
    /// Duration of the fault. It has no effect on instantaneous kinds, such as [`FaultKind::Rebind`].
    pub duration: Duration,
    /// The kind of the fault, with its parameters.
    pub kind: FaultKind,
    /// Aims the fault at a protocol step. From `at` on, the fault waits until a process sends a frame of this
    /// type, and begins immediately afterwards. In `kind`, host 0 then stands for the sender and host 1 for
    /// the recipient. The fault ends no later than the chaos.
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
