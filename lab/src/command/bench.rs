//! `bench`: measures the speed of the simulator, and the protocol in large clusters and on bad links.

mod growth;
mod links;
mod locks;

use super::Verdict;
use super::args::{self, BenchCase};
use super::output::{Progress, grouped, json_line, significant};
use super::table::Table;
use quorate_sim::{
    Draw, Duration, Idle, Observer, Schedule, Sim, SimEvent, Workload, World, run, run_observed,
};
use serde::Serialize;
use std::io::Write;
use std::time::Instant;

/// One measurement. The field names are part of the command's interface.
#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    nodes: usize,
    checkers: bool,
    events_per_second: f64,
    real_time_factor: f64,
    datagrams_per_node_second: f64,
    bytes_per_node_second: f64,
    /// Deviation of the slowest and of the fastest window from the median, in percent.
    #[serde(skip)]
    spread: [f64; 2],
    /// Design goal for `events_per_second` and `real_time_factor`.
    #[serde(skip)]
    goal: &'static str,
}

#[derive(Serialize)]
struct Summary {
    event: &'static str,
    rows: Vec<Row>,
    growth: Vec<growth::Row>,
    locks: Vec<locks::Row>,
    links: Vec<links::Row>,
}

/// A case to measure. Its goal is for one core.
struct Case {
    family: BenchCase,
    name: &'static str,
    nodes: usize,
    checkers: bool,
    goal: &'static str,
}

const fn case(
    family: BenchCase,
    name: &'static str,
    nodes: usize,
    checkers: bool,
    goal: &'static str,
) -> Case {
    Case {
        family,
        name,
        nodes,
        checkers,
        goal,
    }
}

const CASES: &[Case] = &[
    case(BenchCase::Idle, "idle", 5, true, "15,000 x"),
    case(BenchCase::Idle, "idle", 5, false, ""),
    case(
        BenchCase::Busy,
        "busy, all faults",
        5,
        true,
        "1 M events, 1,000 x",
    ),
    case(BenchCase::Busy, "busy, all faults", 5, false, "2 M events"),
    case(BenchCase::Membership, "membership", 100, true, "500 x"),
    case(BenchCase::Membership, "membership", 100, false, ""),
    case(BenchCase::Membership, "membership", 1_000, true, ""),
    case(BenchCase::Growth, "growth", 10, false, ""),
    case(BenchCase::Growth, "growth", 100, false, "1,000 x"),
    case(BenchCase::Growth, "growth", 1_000, false, ""),
];

/// Number of events in one window, with its length in simulated seconds and in seconds of wall time.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    events: f64,
    simulated: f64,
    wall: f64,
}

impl Window {
    fn rate(&self) -> f64 {
        self.events / self.wall.max(1e-9)
    }

    fn factor(&self) -> f64 {
        self.simulated / self.wall.max(1e-9)
    }
}

pub(crate) fn measure(args: &args::Bench, out: &mut dyn Write) -> anyhow::Result<Verdict> {
    let selected = |case: &&Case| args.selects(case.family) && case.nodes <= usize::from(args.max_nodes);
    let cases: Vec<_> = CASES.iter().filter(selected).collect();
    let mut progress = Progress::new("cases", cases.len() as u64);
    let (mut rows, mut growth) = (Vec::new(), Vec::new());
    for case in cases {
        let checkers = if case.checkers { "with" } else { "without" };
        progress.note(&format!(
            "{}, {} nodes, {checkers} checkers",
            case.name, case.nodes
        ));
        rows.push(match case.family {
            BenchCase::Busy => busy(case, args),
            BenchCase::Growth => {
                let mut cluster = growth::Cluster::with_observers(1, case.nodes)?;
                growth.push(cluster.measure()?);
                idle(case, args, cluster)
            }
            _ => idle(case, args, growth::Cluster::of_voters(case.nodes, case.checkers)?),
        });
    }
    let locks = if args.selects(BenchCase::Locks) {
        progress.note("locks");
        locks::measure()?
    } else {
        Vec::new()
    };
    let links = if args.selects(BenchCase::Links) {
        progress.note("links");
        links::measure()?
    } else {
        Vec::new()
    };
    progress.clear();
    if args.json {
        let event = "bench";
        json_line(
            out,
            &Summary {
                event,
                rows,
                growth,
                locks,
                links,
            },
        )?;
        return Ok(Verdict::Clean);
    }
    if !rows.is_empty() {
        print(args, &rows, out)?;
    }
    if !growth.is_empty() {
        growth::print(&growth, out)?;
    }
    if !links.is_empty() {
        links::print(&links, out)?;
    }
    if !locks.is_empty() {
        locks::print(&locks, out)?;
    }
    Ok(Verdict::Clean)
}

fn print(args: &args::Bench, rows: &[Row], out: &mut dyn Write) -> anyhow::Result<()> {
    let mut table = Table::with_text_from(
        8,
        &[
            "case",
            "nodes",
            "checkers",
            "events/s",
            "x real time",
            "spread %",
            "datagrams",
            "bytes",
            "goal",
        ],
    );
    for row in rows {
        let [slow, fast] = row.spread;
        let checkers = if row.checkers { "on" } else { "off" };
        table.row(vec![
            row.name.into(),
            grouped(row.nodes as f64),
            checkers.into(),
            grouped(row.events_per_second),
            grouped(row.real_time_factor),
            format!("{slow:.0} +{fast:.0}"),
            grouped(row.datagrams_per_node_second),
            grouped(row.bytes_per_node_second),
            row.goal.into(),
        ]);
    }
    table.print(out)?;
    let (windows, ms) = (args.windows, args.window_ms);
    writeln!(
        out,
        "Medians of {windows} windows of {ms} ms on one thread. Datagrams and bytes sent by each node in a"
    )?;
    writeln!(
        out,
        "simulated second, payload of UDP. Goals: those of the design, for one core."
    )?;
    Ok(())
}

/// Calls `part` repeatedly, and sums its results to windows of at least `--window-ms`.
fn windows(args: &args::Bench, mut part: impl FnMut() -> Window) -> Vec<Window> {
    let min_wall = f64::from(args.window_ms) / 1e3;
    let mut window = || {
        let mut sum = Window::default();
        while sum.wall < min_wall {
            let measured = part();
            sum.events += measured.events;
            sum.simulated += measured.simulated;
            sum.wall += measured.wall;
        }
        sum
    };
    (0..args.windows).map(|_| window()).collect()
}

fn timed(work: impl FnOnce() -> (u64, Duration)) -> Window {
    let began = Instant::now();
    let (events, simulated) = work();
    Window {
        events: events as f64,
        simulated: simulated.as_secs_f64(),
        wall: began.elapsed().as_secs_f64(),
    }
}

fn row(case: &Case, mut windows: Vec<Window>, sent: Sent) -> Row {
    windows.sort_by(|a, b| a.factor().total_cmp(&b.factor()));
    let median = windows[windows.len() / 2];
    let deviation = |window: Window| (window.factor() / median.factor() - 1.0) * 100.0;
    let node_seconds = (sent.simulated * case.nodes as f64).max(1e-9);
    Row {
        name: case.name,
        nodes: case.nodes,
        checkers: case.checkers,
        events_per_second: significant(median.rate(), 4),
        real_time_factor: significant(median.factor(), 4),
        datagrams_per_node_second: significant(sent.datagrams as f64 / node_seconds, 4),
        bytes_per_node_second: significant(sent.bytes as f64 / node_seconds, 4),
        spread: [deviation(windows[0]), deviation(windows[windows.len() - 1])],
        goal: case.goal,
    }
}

/// Traffic of all nodes within some simulated seconds.
#[derive(Clone, Copy, Debug, Default)]
struct Sent {
    datagrams: u64,
    bytes: u64,
    simulated: f64,
}

/// Measures an idle cluster.
fn idle(case: &Case, args: &args::Bench, cluster: growth::Cluster) -> Row {
    let growth::Cluster { mut sim, nodes } = cluster;
    let sent = |sim: &Sim<Idle>| {
        let stats = nodes.iter().map(|&node| sim.node_of(node).stats());
        stats.fold((0, 0), |(datagrams, bytes), stats| {
            (datagrams + stats.datagrams_sent, bytes + stats.bytes_sent)
        })
    };
    let (before, began) = (sent(&sim), sim.now());
    let windows = windows(args, || {
        timed(|| {
            let handled = sim.handled();
            sim.run_for(Duration::from_secs(1));
            (sim.handled() - handled, Duration::from_secs(1))
        })
    });
    let after = sent(&sim);
    let sent = Sent {
        datagrams: after.0 - before.0,
        bytes: after.1 - before.1,
        simulated: sim.now().saturating_since(began).as_secs_f64(),
    };
    row(case, windows, sent)
}

/// Number of different schedules. Each window runs all of them, because their speeds differ a lot.
const BUSY_RUNS: u64 = 16;

/// Measures runs with all kinds of faults. The users of a cluster send 100 messages and requests a second in total.
fn busy(case: &Case, args: &args::Bench) -> Row {
    let draw = Draw {
        hosts: case.nodes..=case.nodes,
        ..Draw::default()
    };
    let schedules: Vec<_> = (0..BUSY_RUNS)
        .map(|seed| Schedule {
            workload: Workload {
                locks: 60,
                messages: 600,
                requests: 600,
                max_size: 1_000,
            },
            ..Schedule::draw(seed, &draw)
        })
        .collect();
    let mut sent = Sent::default();
    for schedule in &schedules {
        let (report, traffic) = run_observed(schedule, false, TrafficCounter::default());
        sent.datagrams += traffic.datagrams;
        sent.bytes += traffic.bytes;
        sent.simulated += report.simulated.as_secs_f64();
    }
    let windows = windows(args, || {
        timed(|| {
            let reports = schedules.iter().map(|schedule| run(schedule, case.checkers));
            reports.fold((0, Duration::ZERO), |(events, simulated), report| {
                (events + report.events, simulated + report.simulated)
            })
        })
    });
    row(case, windows, sent)
}

/// Counts the datagrams that processes send, without copies that the network makes.
#[derive(Debug, Default)]
struct TrafficCounter {
    datagrams: u64,
    bytes: u64,
}

impl Observer for TrafficCounter {
    fn name(&self) -> &'static str {
        "counting"
    }

    fn observe(&mut self, _: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        if let SimEvent::Sent { datagram, .. } = sim_event
            && datagram.provenance == quorate_sim::Provenance::Original
        {
            self.datagrams += 1;
            self.bytes += datagram.len as u64;
        }
        Ok(())
    }
}
