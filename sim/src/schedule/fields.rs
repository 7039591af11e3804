//! The fields of schedules and faults. Printing, parsing, validation and shrinking all use these
//! descriptions.

use super::{Crypto, MAX_CHAOS, MAX_ZONES, Schedule, time};
use crate::fault::{Corruption, Delay, Difference, DnsFault, FaultKind, Host, HostSet, WitnessFault};
use crate::frame::FrameType;
use quorate_core::Duration;
use quorate_core::internal::parse_duration;
use std::fmt;
use std::ops::RangeInclusive;

/// Maximum delay of a datagram, and maximum time that a process needs for one.
const MAX_DELAY: Duration = Duration::from_secs(60);
/// Maximum shift of a clock: a leap year.
const MAX_SHIFT: Duration = Duration::from_millis(MAX_SHIFT_MS as u64);
/// [`MAX_SHIFT`] in milliseconds.
const MAX_SHIFT_MS: i64 = 366 * 86_400_000;
/// Maximum value of `max_ttl`.
const MAX_TTL: Duration = Duration::from_secs(300);
/// Maximum size of a payload in bytes: the default `max_message_size`.
const MAX_PAYLOAD: i64 = 1 << 20;

/// One field, to be read or changed.
pub(super) enum Field<'a> {
    /// Any 64-bit number, in hexadecimal digits.
    Seed(&'a mut u64),
    Number(&'a mut dyn Integer, RangeInclusive<i64>),
    /// A duration, and its maximum.
    Time(&'a mut Duration, Duration),
    Delay(&'a mut Delay),
    Flag(&'a mut bool),
    Choice(&'a mut dyn Choice),
    Host(&'a mut Host),
    Hosts(&'a mut HostSet),
}

/// An integer of any type.
pub(super) trait Integer {
    fn get(&self) -> i64;
    /// Sets the value, unless the type cannot represent it. It can represent all values that the field
    /// allows.
    fn set(&mut self, value: i64);
}

macro_rules! integers {
    ($($type:ty)*) => {
        $(impl Integer for $type {
            fn get(&self) -> i64 {
                i64::try_from(*self).unwrap_or(i64::MAX)
            }

            fn set(&mut self, value: i64) {
                *self = value.try_into().unwrap_or(*self);
            }
        })*
    };
}

integers!(u8 u16 u32 usize i32 i64);

/// A field with named values.
pub(super) trait Choice {
    fn name(&self) -> &'static str;
    fn names(&self) -> &'static [&'static str];
    /// Chooses the value with this name. Returns whether there is one.
    fn choose(&mut self, name: &str) -> bool;
}

macro_rules! choices {
    ($($type:ident { $($variant:ident = $name:literal),+ })*) => {
        $(impl $type {
            /// All values.
            pub(super) const ALL: &'static [Self] = &[$(Self::$variant),+];
        }

        impl Choice for $type {
            fn name(&self) -> &'static str {
                match self {
                    $(Self::$variant => $name),+
                }
            }

            fn names(&self) -> &'static [&'static str] {
                &[$($name),+]
            }

            fn choose(&mut self, name: &str) -> bool {
                let choice = Self::ALL.iter().find(|choice| choice.name() == name);
                assign(self, choice.copied())
            }
        })*
    };
}

choices! {
    Crypto { Simulated = "simulated", Real = "real" }
    Corruption { Flip = "flip", Truncate = "truncate", Extend = "extend", Garbage = "garbage" }
    WitnessFault {
        Error = "error", Silent = "silent", Slow = "slow", Delayed = "delayed", ReadOnly = "read-only",
        SilentWrites = "silent-writes", Stale = "stale", LostAnswers = "lost-answers", LateWrites = "late-writes",
        Copy = "copy"
    }
    DnsFault {
        Error = "error", Timeout = "timeout", Stale = "stale", Partial = "partial", Empty = "empty", Wrong = "wrong"
    }
    Difference {
        ClusterSize = "cluster-size", MaxTtl = "max-ttl", Name = "name", Key = "key", Insecure = "insecure",
        Record = "record", CopiedRecord = "copied-record"
    }
}

// A copy of the record can give a lock two holders, for example if it is new. So the last values are never
// drawn, and only scenarios use them.
impl WitnessFault {
    pub(super) const DRAWN: &'static [Self] = Self::ALL.split_at(Self::Copy as usize).0;
}

impl Difference {
    pub(super) const DRAWN: &'static [Self] = Self::ALL.split_at(Self::Record as usize).0;
}

impl Choice for FrameType {
    fn name(&self) -> &'static str {
        Self::name(*self)
    }

    fn names(&self) -> &'static [&'static str] {
        Self::NAMES
    }

    fn choose(&mut self, name: &str) -> bool {
        assign(self, Self::named(name))
    }
}

/// Stores `value` in `target` if there is one. Returns whether there was.
fn assign<T>(target: &mut T, value: Option<T>) -> bool {
    let Some(value) = value else {
        return false;
    };
    *target = value;
    true
}

impl Field<'_> {
    /// Returns whether a text may leave out a field with this name.
    pub(super) fn is_optional(&self, name: &str) -> bool {
        match self {
            Self::Flag(_) => true,
            Self::Hosts(_) => matches!(name, "from" | "to"),
            _ => false,
        }
    }

    /// Describes the allowed values. The text follows "must be".
    pub(super) fn allowed(&self) -> String {
        match self {
            Self::Seed(_) => "a 64-bit number such as 42 or 0x2a".to_owned(),
            Self::Number(_, range) => format!("{} to {}", range.start(), range.end()),
            Self::Time(_, max) => format!("a time from 0s to {} such as 1.5s or 200ms", time::write(*max)),
            Self::Delay(_) => format!(
                "constant:T, uniform:T-T, exponential:T, long-tail:T or bursts:T-T, \
                 with times from 0s to {}, the shorter one first",
                time::write(MAX_DELAY)
            ),
            Self::Flag(_) => "true or false".to_owned(),
            Self::Choice(choice) => format!("one of {}", choice.names().join(", ")),
            Self::Host(_) => "0 to 63".to_owned(),
            Self::Hosts(_) => "hosts such as 0,2 (0 to 63), * for all, or - for none".to_owned(),
        }
    }

    /// Returns whether the value is allowed.
    pub(super) fn is_allowed(&self) -> bool {
        match self {
            Self::Number(number, range) => range.contains(&number.get()),
            Self::Time(time, max) => **time <= *max,
            Self::Delay(delay) => match **delay {
                Delay::Constant(time) | Delay::Exponential(time) | Delay::LongTail(time) => time <= MAX_DELAY,
                Delay::Uniform(low, high) | Delay::Bursts(low, high) => low <= high && high <= MAX_DELAY,
            },
            Self::Host(host) => host.0 < super::MAX_HOSTS,
            Self::Seed(_) | Self::Flag(_) | Self::Choice(_) | Self::Hosts(_) => true,
        }
    }

    /// Parses `text` into the field. Returns whether it is an allowed value.
    pub(super) fn read(&mut self, text: &str) -> bool {
        let is_valid = match self {
            Self::Seed(seed) => assign::<u64>(seed, read_seed(text)),
            Self::Number(number, range) => match text.parse() {
                Ok(value) if range.contains(&value) => {
                    number.set(value);
                    true
                }
                _ => false,
            },
            Self::Time(time, _) => assign::<Duration>(time, parse_duration(text).ok()),
            Self::Delay(delay) => assign::<Delay>(delay, read_delay(text)),
            Self::Flag(flag) => assign::<bool>(flag, text.parse().ok()),
            Self::Choice(choice) => choice.choose(text),
            Self::Host(host) => assign(&mut host.0, text.parse().ok()),
            Self::Hosts(hosts) => assign::<HostSet>(hosts, text.parse().ok()),
        };
        is_valid && self.is_allowed()
    }

    /// Moves the value closer to zero, or gives it fewer digits. `way` must be less than [`Self::WAYS`].
    /// Returns whether the value changed. Repeated calls eventually return false.
    pub(super) fn simplify(&mut self, way: usize) -> bool {
        match (self, way) {
            (Self::Number(number, range), 0) => {
                // Halve the distance to the allowed value that is nearest to zero.
                let old = number.get();
                let nearest = 0.clamp(*range.start(), *range.end());
                number.set(nearest + (old - nearest) / 2);
                number.get() != old
            }
            (Self::Time(time, _), way) => simplify_time(time, way),
            (Self::Delay(delay), way) => match *delay {
                Delay::Constant(time) => simplify_time(time, way),
                Delay::Exponential(time)
                | Delay::LongTail(time)
                | Delay::Uniform(_, time)
                | Delay::Bursts(_, time) => {
                    **delay = Delay::Constant(*time);
                    way == 0
                }
            },
            (Self::Flag(flag), 0) => std::mem::take(*flag),
            _ => false,
        }
    }

    /// Number of ways to simplify a field.
    pub(super) const WAYS: usize = 2;
}

/// Halves a duration if `way` is 0, and otherwise rounds it down to two digits. Returns whether it changed.
pub(super) fn simplify_time(time: &mut Duration, way: usize) -> bool {
    let old = time.as_nanos() as u64;
    let new = match way {
        // Below a microsecond, smaller values have no advantage.
        0 => old / 2 / 1_000 * 1_000,
        _ => {
            let place = 10_u64.pow(old.checked_ilog10().unwrap_or(0).saturating_sub(1));
            old / place * place
        }
    };

    *time = Duration::from_nanos(new);
    new != old
}

fn read_seed(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(digits) if !digits.starts_with('+') => u64::from_str_radix(digits, 16).ok(),
        Some(_) => None,
        None => text.parse().ok(),
    }
}

fn read_delay(text: &str) -> Option<Delay> {
    let (shape, times) = text.split_once(':')?;
    let first_time = || parse_duration(times).ok();
    let both_times = || {
        let (low, high) = times.split_once('-')?;
        Some((parse_duration(low).ok()?, parse_duration(high).ok()?))
    };

    match shape {
        "constant" => first_time().map(Delay::Constant),
        "uniform" => both_times().map(|(low, high)| Delay::Uniform(low, high)),
        "exponential" => first_time().map(Delay::Exponential),
        "long-tail" => first_time().map(Delay::LongTail),
        "bursts" => both_times().map(|(low, high)| Delay::Bursts(low, high)),
        _ => None,
    }
}

impl fmt::Display for Field<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seed(seed) => write!(f, "{seed:#x}"),
            Self::Number(number, _) => write!(f, "{}", number.get()),
            Self::Time(time, _) => f.write_str(&time::write(**time)),
            Self::Delay(delay) => write_delay(f, delay),
            Self::Flag(flag) => write!(f, "{flag}"),
            Self::Choice(choice) => f.write_str(choice.name()),
            Self::Host(host) => write!(f, "{}", host.0),
            Self::Hosts(hosts) => write!(f, "{hosts}"),
        }
    }
}

fn write_delay(f: &mut fmt::Formatter<'_>, delay: &Delay) -> fmt::Result {
    match *delay {
        Delay::Constant(typical) => write!(f, "constant:{}", time::write(typical)),
        Delay::Uniform(low, high) => write!(f, "uniform:{}-{}", time::write(low), time::write(high)),
        Delay::Exponential(typical) => write!(f, "exponential:{}", time::write(typical)),
        Delay::LongTail(typical) => write!(f, "long-tail:{}", time::write(typical)),
        Delay::Bursts(low, high) => write!(f, "bursts:{}-{}", time::write(low), time::write(high)),
    }
}

impl Schedule {
    /// Visits every field except the faults, in the order of the text format.
    pub(super) fn each_field(&mut self, visit: &mut dyn FnMut(&'static str, Field<'_>)) {
        visit("seed", Field::Seed(&mut self.seed));
        visit(
            "hosts",
            Field::Number(&mut self.hosts, 1..=super::MAX_HOSTS as i64),
        );
        visit(
            "observers",
            Field::Number(&mut self.observers, 0..=super::MAX_HOSTS as i64 - 1),
        );
        visit("zones", Field::Number(&mut self.zones, 0..=MAX_ZONES.into()));

        let max = i64::from(quorate_core::MAX_CLUSTER_SIZE);
        visit("cluster_size", Field::Number(&mut self.cluster_size, 0..=max));
        visit("voters", Field::Flag(&mut self.voters));
        visit("witness", Field::Flag(&mut self.witness));
        visit("max_ttl", Field::Time(&mut self.max_ttl, MAX_TTL));
        visit("fast", Field::Flag(&mut self.fast));
        visit("small", Field::Flag(&mut self.small));
        visit("tuned", Field::Flag(&mut self.tuned));
        visit("crypto", Field::Choice(&mut self.crypto));
        visit("seeds", Field::Flag(&mut self.seeds));
        visit("by_name", Field::Flag(&mut self.by_name));
        visit("hints", Field::Flag(&mut self.hints));

        visit("program", Field::Flag(&mut self.program));
        visit("deployments", Field::Flag(&mut self.deployments));
        visit("single_faults", Field::Number(&mut self.single_faults, 0..=100));
        visit("chaos", Field::Time(&mut self.chaos, MAX_CHAOS));

        visit("messages", Field::Number(&mut self.workload.messages, 0..=60_000));
        visit("requests", Field::Number(&mut self.workload.requests, 0..=60_000));
        visit("locks", Field::Number(&mut self.workload.locks, 0..=60_000));
        visit(
            "max_size",
            Field::Number(&mut self.workload.max_size, 0..=MAX_PAYLOAD),
        );
    }
}

impl FaultKind {
    /// Returns one fault of each kind with neutral values, in the order of [`Self::NAMES`].
    pub(super) const fn blanks() -> [Self; Self::NAMES.len()] {
        const ALL: HostSet = HostSet::ALL;
        const HOST: Host = Host(0);
        const ZERO: Duration = Duration::ZERO;
        const FRAME: FrameType = FrameType::of("join");

        [
            Self::Loss {
                from: ALL,
                to: ALL,
                permille: 0,
            },
            Self::BurstLoss {
                from: ALL,
                to: ALL,
                permille: 0,
                burst: 1,
            },
            Self::Duplicate {
                from: ALL,
                to: ALL,
                permille: 0,
            },
            Self::Delay {
                from: ALL,
                to: ALL,
                delay: Delay::Constant(ZERO),
            },
            Self::Reorder {
                from: ALL,
                to: ALL,
                permille: 0,
                by: ZERO,
            },
            Self::Corrupt {
                from: ALL,
                to: ALL,
                permille: 0,
                how: Corruption::Flip,
            },
            Self::OneWay { from: ALL, to: ALL },
            Self::Split { left: ALL },
            Self::Ring,
            Self::Bridge {
                left: ALL,
                over: HOST,
            },
            Self::Clog { from: ALL, to: ALL },
            Self::Mtu {
                from: ALL,
                to: ALL,
                bytes: 0,
            },
            Self::Limit {
                from: ALL,
                to: ALL,
                kbit: 1,
                queue: ZERO,
            },
            Self::DropFrames {
                from: ALL,
                to: ALL,
                frame: FRAME,
            },
            Self::DelayFrames {
                from: ALL,
                to: ALL,
                frame: FRAME,
                by: ZERO,
            },
            Self::Replay {
                count: 0,
                elsewhere: false,
                spoofed: false,
            },
            Self::Rebind { host: HOST },
            Self::Swap {
                host: HOST,
                with: HOST,
            },
            Self::Crash { host: HOST },
            Self::Blackout { wall_back: ZERO },
            Self::ZoneOutage { zone: 0 },
            Self::Pause { host: HOST },
            Self::Slow {
                host: HOST,
                each: ZERO,
            },
            Self::Leave { host: HOST },
            Self::RollingUpdate,
            Self::Crowd { count: 0 },
            Self::Stranger {
                differs: Difference::ClusterSize,
            },
            Self::Rotate,
            Self::Unread { host: HOST },
            Self::Drift { host: HOST, ppm: 0 },
            Self::Jump { host: HOST, by: ZERO },
            Self::Freeze { host: HOST },
            Self::Wall { host: HOST, by_ms: 0 },
            Self::Slew { host: HOST, ppm: 0 },
            Self::Dns { how: DnsFault::Error },
            Self::Witness {
                hosts: HostSet::ALL,
                how: WitnessFault::Error,
            },
            Self::WitnessFailover,
            Self::DeleteRecord,
            Self::MaxTtl { to: Duration::ZERO },
        ]
    }

    /// Returns this fault with `first` and `second` in the roles of hosts 0 and 1, which take over their
    /// roles in turn.
    pub(crate) fn aimed_at(mut self, first: Host, second: Host) -> Self {
        let swap = |host, left, right| {
            if host == left {
                right
            } else if host == right {
                left
            } else {
                host
            }
        };

        // The first swap moves host 1 too if `first` is host 1.
        let one = swap(Host(1), Host(0), first);
        let replace = |host| swap(swap(host, Host(0), first), one, second);

        self.each_field(&mut |_, field| match field {
            Field::Host(host) => *host = replace(*host),
            Field::Hosts(hosts) => {
                *hosts = HostSet::of(hosts.hosts(super::MAX_HOSTS).map(|host| replace(host).0))
            }
            _ => {}
        });
        self
    }

    /// Returns whether the fault names this host or its links. A fault that names no host affects all of
    /// them.
    pub(crate) fn affects(mut self, host: Host) -> bool {
        if matches!(self, Self::Split { .. } | Self::Bridge { .. }) {
            return true;
        }

        let mut names_hosts = false;
        let mut is_named = false;
        self.each_field(&mut |_, field| {
            is_named |= match field {
                Field::Host(named) => *named == host,
                Field::Hosts(named) => named.contains(host),
                _ => return,
            };
            names_hosts = true;
        });
        is_named || !names_hosts
    }

    /// Visits every field, in the order of the text format.
    pub(super) fn each_field(&mut self, visit: &mut dyn FnMut(&'static str, Field<'_>)) {
        // Most network faults have these two fields.
        if let Self::Loss { from, to, .. }
        | Self::BurstLoss { from, to, .. }
        | Self::Duplicate { from, to, .. }
        | Self::Delay { from, to, .. }
        | Self::Reorder { from, to, .. }
        | Self::Corrupt { from, to, .. }
        | Self::OneWay { from, to }
        | Self::Clog { from, to }
        | Self::Mtu { from, to, .. }
        | Self::Limit { from, to, .. }
        | Self::DropFrames { from, to, .. }
        | Self::DelayFrames { from, to, .. } = self
        {
            visit("from", Field::Hosts(from));
            visit("to", Field::Hosts(to));
        }

        match self {
            Self::Loss { permille, .. } | Self::Duplicate { permille, .. } => {
                visit("permille", Field::Number(permille, 0..=1000));
            }
            Self::BurstLoss { permille, burst, .. } => {
                visit("permille", Field::Number(permille, 0..=900));
                visit("burst", Field::Number(burst, 1..=10_000));
            }
            Self::Delay { delay, .. } => visit("delay", Field::Delay(delay)),
            Self::Reorder { permille, by, .. } => {
                visit("permille", Field::Number(permille, 0..=1000));
                visit("by", Field::Time(by, MAX_DELAY));
            }
            Self::Corrupt { permille, how, .. } => {
                visit("permille", Field::Number(permille, 0..=1000));
                visit("how", Field::Choice(how));
            }
            Self::Split { left } => visit("left", Field::Hosts(left)),
            Self::Bridge { left, over } => {
                visit("left", Field::Hosts(left));
                visit("over", Field::Host(over));
            }
            Self::Mtu { bytes, .. } => visit("bytes", Field::Number(bytes, 0..=65_535)),
            Self::Limit { kbit, queue, .. } => {
                visit("kbit", Field::Number(kbit, 1..=10_000_000));
                visit("queue", Field::Time(queue, MAX_DELAY));
            }
            Self::DropFrames { frame, .. } => visit("frame", Field::Choice(frame)),
            Self::DelayFrames { frame, by, .. } => {
                visit("frame", Field::Choice(frame));
                visit("by", Field::Time(by, MAX_DELAY));
            }
            Self::Crowd { count } => visit("count", Field::Number(count, 0..=1000)),
            Self::Replay {
                count,
                elsewhere,
                spoofed,
            } => {
                visit("count", Field::Number(count, 0..=10_000));
                visit("elsewhere", Field::Flag(elsewhere));
                visit("spoofed", Field::Flag(spoofed));
            }
            Self::Rebind { host }
            | Self::Crash { host }
            | Self::Pause { host }
            | Self::Leave { host }
            | Self::Unread { host }
            | Self::Freeze { host } => visit("host", Field::Host(host)),
            Self::Swap { host, with } => {
                visit("host", Field::Host(host));
                visit("with", Field::Host(with));
            }
            Self::Blackout { wall_back } => visit("wall_back", Field::Time(wall_back, MAX_SHIFT)),
            Self::ZoneOutage { zone } => visit("zone", Field::Number(zone, 0..=i64::from(MAX_ZONES) - 1)),
            Self::Slow { host, each } => {
                visit("host", Field::Host(host));
                visit("each", Field::Time(each, MAX_DELAY));
            }
            Self::Stranger { differs } => visit("differs", Field::Choice(differs)),
            Self::Drift { host, ppm } => {
                visit("host", Field::Host(host));
                visit("ppm", Field::Number(ppm, -899_999..=10_000_000));
            }
            Self::Jump { host, by } => {
                visit("host", Field::Host(host));
                visit("by", Field::Time(by, MAX_SHIFT));
            }
            Self::Wall { host, by_ms } => {
                visit("host", Field::Host(host));
                visit("by_ms", Field::Number(by_ms, -MAX_SHIFT_MS..=MAX_SHIFT_MS));
            }
            Self::Slew { host, ppm } => {
                visit("host", Field::Host(host));
                visit("ppm", Field::Number(ppm, -500_000..=500_000));
            }
            Self::Dns { how } => visit("how", Field::Choice(how)),
            Self::Witness { hosts, how } => {
                visit("hosts", Field::Hosts(hosts));
                visit("how", Field::Choice(how));
            }
            Self::MaxTtl { to } => visit("to", Field::Time(to, MAX_TTL)),
            Self::OneWay { .. }
            | Self::Clog { .. }
            | Self::Ring
            | Self::RollingUpdate
            | Self::WitnessFailover
            | Self::DeleteRecord
            | Self::Rotate => {}
        }
    }
}
