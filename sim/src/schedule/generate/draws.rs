//! Draws faults of each kind.

use crate::fault::{
    Corruption, Delay, Difference, DnsFault, FaultKind, Host, HostSet, MAX_DRIFT, WitnessFault,
};
use crate::frame::FrameType;
use crate::random::Random;
use crate::schedule::Schedule;
use quorate_core::Duration;

/// Minimum time between the steps of a rotation. Members switch to a new key within 30 s.
pub(super) const ROTATION_STEP: Duration = Duration::from_secs(31);

/// How one kind of fault is drawn.
pub(super) struct Plan {
    /// Name of the kind.
    pub(super) name: &'static str,
    /// Average number of faults in two minutes of a run that has the kind, in thousandths.
    pub(super) mean: u64,
    /// Whether runs with many faults have more faults of this kind.
    pub(super) scales_with_intensity: bool,
    kind: fn(&mut Random, &Schedule) -> FaultKind,
}

const fn plan(name: &'static str, mean: u64, kind: fn(&mut Random, &Schedule) -> FaultKind) -> Plan {
    Plan {
        name,
        mean,
        scales_with_intensity: true,
        kind,
    }
}

/// Creates the plan for a kind that affects the whole cluster for a long time. Runs with many faults do not
/// have more of it, because that would leave no room for other kinds.
const fn large(name: &'static str, mean: u64, kind: fn(&mut Random, &Schedule) -> FaultKind) -> Plan {
    Plan {
        scales_with_intensity: false,
        ..plan(name, mean, kind)
    }
}

/// Kinds that need the most room come first. If two faults cannot exist at the same time, the first one
/// stays.
pub(super) const PLANS: &[Plan] = &[
    large("rotate", 500, |_, _| FaultKind::Rotate),
    large("rolling-update", 500, |_, _| FaultKind::RollingUpdate),
    large("blackout", 300, |random, _| FaultKind::Blackout {
        wall_back: match random.below(3) {
            0 => Duration::ZERO,
            1 => random.scaled_millis(1, 60_000),
            _ => random.scaled_millis(60_000, 86_400_000),
        },
    }),
    large("zone-outage", 1500, |random, run| FaultKind::ZoneOutage {
        zone: draw_zone(random, run),
    }),
    // Too many members for all to exchange heartbeats with each other, or to fit on one page of a member
    // list.
    large("crowd", 250, |random, _| FaultKind::Crowd {
        count: random.between(24, 36) as u16,
    }),
    plan("leave", 800, |random, run| FaultKind::Leave {
        host: draw_host(random, run),
    }),
    plan("crash", 2000, |random, run| FaultKind::Crash {
        host: draw_host(random, run),
    }),
    plan("pause", 1300, |random, run| FaultKind::Pause {
        host: draw_host(random, run),
    }),
    plan("loss", 1300, |random, run| {
        let (from, to) = draw_path(random, run);
        let permille = random.scale(5, 1000) as u16;
        FaultKind::Loss { from, to, permille }
    }),
    plan("burst-loss", 900, |random, run| {
        let (from, to) = draw_path(random, run);
        FaultKind::BurstLoss {
            from,
            to,
            permille: random.scale(20, 800) as u16,
            burst: random.scale(2, 100) as u16,
        }
    }),
    plan("duplicate", 700, |random, run| {
        let (from, to) = draw_path(random, run);
        let permille = random.scale(10, 1000) as u16;
        FaultKind::Duplicate { from, to, permille }
    }),
    plan("delay", 1300, |random, run| {
        let (from, to) = draw_path(random, run);
        let delay = draw_delay(random);
        FaultKind::Delay { from, to, delay }
    }),
    plan("reorder", 1000, |random, run| {
        let (from, to) = draw_path(random, run);
        FaultKind::Reorder {
            from,
            to,
            permille: random.scale(10, 700) as u16,
            by: random.scaled_millis(1, 2000),
        }
    }),
    plan("corrupt", 1000, |random, run| {
        let (from, to) = draw_path(random, run);
        FaultKind::Corrupt {
            from,
            to,
            permille: random.scale(5, 600) as u16,
            how: random.choose(Corruption::ALL),
        }
    }),
    plan("one-way", 1200, |random, run| {
        let (from, to) = draw_path(random, run);
        FaultKind::OneWay { from, to }
    }),
    plan("split", 1500, |random, run| FaultKind::Split {
        left: draw_side(random, run),
    }),
    plan("ring", 600, |_, _| FaultKind::Ring),
    plan("bridge", 700, |random, run| FaultKind::Bridge {
        left: draw_side(random, run),
        over: draw_host(random, run),
    }),
    plan("clog", 900, |random, run| {
        let (from, to) = draw_path(random, run);
        FaultKind::Clog { from, to }
    }),
    plan("mtu", 700, |random, run| {
        let (from, to) = draw_path(random, run);
        let bytes = random.choose(&[100, 576, 1100, 1199, 1200, 1280]);
        FaultKind::Mtu { from, to, bytes }
    }),
    plan("limit", 1200, |random, run| {
        let (from, to) = draw_path(random, run);
        FaultKind::Limit {
            from,
            to,
            kbit: random.scale(64, 20_000) as u32,
            queue: random.scaled_millis(5, 1_000),
        }
    }),
    plan("drop-frames", 10_000, |random, run| {
        let (from, to) = draw_wide_path(random, run);
        FaultKind::DropFrames {
            from,
            to,
            frame: draw_frame(random),
        }
    }),
    plan("delay-frames", 10_000, |random, run| {
        let (from, to) = draw_wide_path(random, run);
        FaultKind::DelayFrames {
            from,
            to,
            frame: draw_frame(random),
            by: random.scaled_millis(20, 5_000),
        }
    }),
    plan("replay", 1000, |random, _| FaultKind::Replay {
        count: random.scale(1, 500) as u16,
        elsewhere: random.one_in(3),
        spoofed: random.one_in(3),
    }),
    // The first host keeps its address. If no process were left at the addresses of the names and seeds, the
    // members could not find each other again.
    plan("rebind", 600, |random, run| FaultKind::Rebind {
        host: Host(random.between(1, (run.hosts as u64).max(2) - 1) as usize),
    }),
    plan("swap", 600, |random, run| FaultKind::Swap {
        host: draw_host(random, run),
        with: draw_host(random, run),
    }),
    plan("slow", 900, |random, run| FaultKind::Slow {
        host: draw_host(random, run),
        each: Duration::from_micros(random.scale(100, 50_000)),
    }),
    plan("stranger", 800, |random, _| FaultKind::Stranger {
        differs: random.choose(Difference::DRAWN),
    }),
    plan("unread", 700, |random, run| FaultKind::Unread {
        host: draw_host(random, run),
    }),
    plan("drift", 1300, |random, run| FaultKind::Drift {
        host: draw_host(random, run),
        ppm: draw_drift(random),
    }),
    plan("jump", 800, |random, run| FaultKind::Jump {
        host: draw_host(random, run),
        by: random.scaled_millis(10, 3_600_000),
    }),
    plan("freeze", 800, |random, run| FaultKind::Freeze {
        host: draw_host(random, run),
    }),
    plan("wall", 700, |random, run| {
        let by_ms = random.scale(1, 86_400_000) as i64;
        FaultKind::Wall {
            host: draw_host(random, run),
            by_ms: if random.one_in(2) { by_ms } else { -by_ms },
        }
    }),
    // chrony slews by up to a twelfth.
    plan("slew", 700, |random, run| FaultKind::Slew {
        host: draw_host(random, run),
        ppm: random.between(0, 2 * 83_333) as i32 - 83_333,
    }),
    plan("dns", 800, |random, _| FaultKind::Dns {
        how: random.choose(DnsFault::ALL),
    }),
    plan("witness", 8000, |random, run| FaultKind::Witness {
        hosts: if random.one_in(2) {
            HostSet::ALL
        } else {
            draw_single_host(random, run)
        },
        how: random.choose(WitnessFault::DRAWN),
    }),
    large("witness-failover", 1000, |_, _| FaultKind::WitnessFailover),
    large("delete-record", 300, |_, _| FaultKind::DeleteRecord),
    large("max-ttl", 1000, |random, _| FaultKind::MaxTtl {
        to: random.scaled_millis(1_000, 10_000),
    }),
];

impl Plan {
    /// Draws one fault and its duration. Returns `None` if it would have no effect, or would not fit into the
    /// chaos.
    pub(super) fn draw(&self, random: &mut Random, run: &Schedule) -> Option<(Duration, FaultKind)> {
        let duration = draw_duration(random);
        let kind = (self.kind)(random, run);

        let duration = match kind {
            FaultKind::Rebind { .. } | FaultKind::Swap { .. } | FaultKind::Jump { .. } => Duration::ZERO,
            FaultKind::Rotate => ROTATION_STEP * 3 + random.millis(0, 12_000),
            // Each host has at least two seconds to leave and to start again.
            FaultKind::RollingUpdate => random.scaled_millis(2_000, 8_000) * run.hosts as u32,
            FaultKind::Leave { .. } => duration.max(Duration::from_secs(1)),
            FaultKind::Crowd { .. } | FaultKind::Stranger { .. } | FaultKind::Dns { .. } => {
                duration.max(Duration::from_secs(3))
            }
            _ => duration.min(run.chaos),
        };

        let has_effect = match kind {
            FaultKind::Witness { .. }
            | FaultKind::WitnessFailover
            | FaultKind::DeleteRecord
            | FaultKind::MaxTtl { .. } => run.witness,
            // Behind NAT, the record has a wrong address, so the members need seeds.
            FaultKind::Rebind { .. } | FaultKind::Swap { .. } if !run.seeds => false,
            FaultKind::Rebind { host } => host.0 < run.hosts,
            // As with `rebind`, a process has to stay at the first seed address.
            FaultKind::Swap { host, with } => host != with && (run.by_name || (host.0 > 0 && with.0 > 0)),
            FaultKind::Dns { .. } => run.seeds && run.by_name,
            FaultKind::ZoneOutage { .. } => run.zones > 0,
            FaultKind::Split { .. } => run.hosts >= 2,
            FaultKind::Bridge { .. } => run.hosts >= 3,
            // In a ring of three, all hosts reach each other.
            FaultKind::Ring => run.hosts >= 4,
            _ => true,
        };

        if !has_effect || duration > run.chaos {
            return None;
        }
        Some((duration, kind))
    }
}

/// Draws a duration: very short, about as long as a node's timeouts, or longer than all of them.
fn draw_duration(random: &mut Random) -> Duration {
    match random.below(8) {
        0 | 1 => random.scaled_millis(20, 1_000),
        2..=4 => random.scaled_millis(400, 6_000),
        5 | 6 => random.scaled_millis(6_000, 20_000),
        _ => random.scaled_millis(20_000, 45_000),
    }
}

fn draw_host(random: &mut Random, run: &Schedule) -> Host {
    Host(random.below(run.hosts as u64) as usize)
}

/// Draws a zone that has a host, or 0 if the run has no zones.
pub(super) fn draw_zone(random: &mut Random, run: &Schedule) -> u8 {
    run.zone_of(draw_host(random, run)).unwrap_or(0)
}

fn draw_single_host(random: &mut Random, run: &Schedule) -> HostSet {
    HostSet::of([draw_host(random, run).0])
}

/// Draws a set that has each host with probability 1/2.
fn draw_hosts(random: &mut Random, run: &Schedule) -> HostSet {
    HostSet::of((0..run.hosts).filter(|_| random.one_in(2)))
}

/// Returns the numbers below `count` in a random order.
pub(super) fn shuffled(random: &mut Random, count: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    for last in (1..count).rev() {
        order.swap(last, random.below(last as u64 + 1) as usize);
    }
    order
}

/// Draws one side of a split: a single host, half of the hosts, or any set.
pub(super) fn draw_side(random: &mut Random, run: &Schedule) -> HostSet {
    let any = draw_hosts(random, run);
    let order = shuffled(random, run.hosts);
    let half = HostSet::of(order.iter().copied().take(run.hosts / 2));
    let single = HostSet::of(order.iter().copied().take(1));

    match random.below(4) {
        0 | 1 => single,
        2 => half,
        // A side must not be empty, and must not have all hosts.
        _ if any == HostSet::NONE || any.limited(run.hosts) == HostSet::ALL => half,
        _ => any,
    }
}

/// Draws senders and recipients.
fn draw_path(random: &mut Random, run: &Schedule) -> (HostSet, HostSet) {
    match random.below(6) {
        0 | 1 => (HostSet::ALL, HostSet::ALL),
        2 => (HostSet::ALL, draw_single_host(random, run)),
        3 => (draw_single_host(random, run), HostSet::ALL),
        4 => (draw_single_host(random, run), draw_single_host(random, run)),
        _ => (draw_hosts(random, run), draw_hosts(random, run)),
    }
}

/// Like [`draw_path`], but mostly returns all links, because most frame types travel on only a few links.
fn draw_wide_path(random: &mut Random, run: &Schedule) -> (HostSet, HostSet) {
    if random.one_in(2) {
        (HostSet::ALL, HostSet::ALL)
    } else {
        draw_path(random, run)
    }
}

fn draw_frame(random: &mut Random) -> FrameType {
    FrameType::of(random.choose(FrameType::NAMES))
}

fn draw_delay(random: &mut Random) -> Delay {
    let typical = random.scaled_millis(1, 1500);
    let more = typical + random.scaled_millis(1, 1500);
    match random.below(5) {
        0 => Delay::Constant(typical),
        1 => Delay::Uniform(typical, more),
        2 => Delay::Exponential(typical),
        // The longest delay is 100 times as long, and stays below a minute.
        3 => Delay::LongTail(typical.min(Duration::from_millis(500))),
        _ => Delay::Bursts(typical, more),
    }
}

/// Draws a drift: as small as that of real clocks, anywhere within the allowed 5 %, exactly at this limit, or
/// far beyond.
fn draw_drift(random: &mut Random) -> i32 {
    let ppm = match random.below(8) {
        0 => random.between(1, 200),
        1..=3 => random.between(200, MAX_DRIFT as u64),
        4 => MAX_DRIFT as u64,
        _ => random.scale(MAX_DRIFT as u64 + 1, 500_000),
    } as i32;
    if random.one_in(2) { ppm } else { -ppm }
}
