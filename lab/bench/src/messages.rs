//! The parent's side of `quorate-bench messages`.

use crate::args::{MessageCase, Messages, SLICES, slice_millis};
use crate::baseline::Baseline;
use crate::child::Peers;
use crate::output::progress;
use crate::protocol::{Broadcasts, Load, Order, Report, Slice};
use crate::report::{Broadcast, Case, Rate, Reporter, Request, Setup};
use crate::spread::Spread;
use anyhow::Context as _;
use core::time::Duration;
use std::io;
use std::time::Instant;

/// The parameters of a request case.
struct Spec {
    size: usize,
    in_flight: usize,
    loss_permille: u32,
}

const REQUESTS: [Spec; 6] = [
    spec(128, 1, 0),
    spec(1024, 1, 0),
    spec(128, 64, 0),
    spec(1024, 64, 0),
    spec(128, 64, 50),
    spec(1024, 64, 50),
];

const fn spec(size: usize, in_flight: usize, loss_permille: u32) -> Spec {
    Spec {
        size,
        in_flight,
        loss_permille,
    }
}

const BROADCAST_SIZE: usize = 1024;
/// Broadcasts per second. 0 is full speed.
const PACES: [u32; 2] = [0, 10_000];

pub(crate) fn run(args: &Messages) -> anyhow::Result<()> {
    let mut out = io::stdout();
    let setup = Setup::new("messages", args.settings.runtime, args.nodes, args.seconds);
    let mut reporter = Reporter::new(setup, args.json, &mut out);
    let mut peers = Peers::start(args.nodes, args.settings)?;
    if args.includes(MessageCase::Request) {
        requests(args, &mut peers, &mut reporter)?;
    }
    if args.includes(MessageCase::Broadcast) {
        for pace in PACES {
            progress("measuring", "broadcasts");
            reporter.add(Case::Broadcast(broadcast(args, &mut peers, pace)?))?;
        }
    }
    reporter.finish()
}

fn requests(args: &Messages, peers: &mut Peers, reporter: &mut Reporter<'_>) -> anyhow::Result<()> {
    let mut baseline = Baseline::start(args.settings)?;
    for spec in &REQUESTS {
        let percent = f64::from(spec.loss_permille) / 10.0;
        let what = format!(
            "requests of {} B, {} in flight, {percent} % loss",
            spec.size, spec.in_flight
        );
        progress("measuring", &what);
        let case = request(args, peers, &mut baseline, spec).with_context(|| what)?;
        reporter.add(Case::Request(case))?;
    }
    Ok(())
}

/// Measures a case. Each slice runs the baseline and then the requests. Cases with packet loss also
/// interleave loss-free requests.
fn request(
    args: &Messages,
    peers: &mut Peers,
    baseline: &mut Baseline,
    spec: &Spec,
) -> anyhow::Result<Request> {
    let load = Load {
        size: spec.size,
        in_flight: spec.in_flight,
        millis: slice_millis(args.seconds),
    };
    // There is a second node, because `--nodes` is at least 2.
    let order = Order::Request {
        to: peers.peers[1].id.clone(),
        load,
    };

    let mut baselines = Vec::new();
    let mut loss_free = Vec::new();
    let mut slices = Vec::new();
    for _ in 0..SLICES {
        baselines.push(baseline.measure(load)?);
        if spec.loss_permille > 0 {
            loss_free.push(peers.peers[0].child.slice(&order)?);
            set_loss(peers, spec.loss_permille)?;
        }
        slices.push(peers.peers[0].child.slice(&order)?);
        set_loss(peers, 0)?;
    }

    let rate = Rate::new(&slices, &baselines).context("nothing was measured")?;
    let percent = f64::from(spec.loss_permille) / 10.0;
    Ok(Request::new(spec.size, spec.in_flight, percent, rate, &loss_free))
}

/// Sets the packet loss of all nodes.
fn set_loss(peers: &mut Peers, permille: u32) -> anyhow::Result<()> {
    for peer in &mut peers.peers {
        peer.child.order(&Order::Loss { permille })?;
    }
    Ok(())
}

fn broadcast(args: &Messages, peers: &mut Peers, paced: u32) -> anyhow::Result<Broadcast> {
    let order = Order::Broadcast {
        size: BROADCAST_SIZE,
        paced,
        millis: slice_millis(args.seconds),
    };
    let received_before = received(peers)?;
    let resent_before = peers.peers[0].child.counters()?.retransmits;

    let mut slices: Vec<Broadcasts> = Vec::new();
    for _ in 0..SLICES {
        let child = &mut peers.peers[0].child;
        match child.call(&order)? {
            Report::Broadcasts(slice) => slices.push(slice),
            other => return child.unexpected(&other),
        }
    }

    let sum = |field: fn(&Broadcasts) -> u64| slices.iter().map(field).sum::<u64>();
    let sent = sum(|slice| slice.sent);
    let delivered = sum(|slice| slice.delivered);
    let received = await_received(peers, received_before + delivered)? - received_before;
    let resent = peers.peers[0].child.counters()?.retransmits - resent_before;

    let spread = |field: fn(&Slice) -> f64, digits| {
        Spread::of(slices.iter().map(|broadcasts| field(&broadcasts.slice)), digits)
            .context("nothing was measured")
    };
    let rate = spread(|slice| slice.per_second, 0)?;
    Ok(Broadcast {
        size: BROADCAST_SIZE,
        paced,
        sent,
        delivered,
        lost: sent.saturating_sub(delivered),
        received,
        retransmits: resent,
        per_second: rate.median,
        per_second_min: rate.min,
        per_second_max: rate.max,
        median_us: spread(|slice| slice.median_us, 1)?.median,
        p99_us: spread(|slice| slice.p99_us, 1)?.median,
    })
}

/// Returns the number of messages that the applications have received so far.
fn received(peers: &mut Peers) -> anyhow::Result<u64> {
    let mut sum = 0;
    for peer in &mut peers.peers {
        sum += peer.child.counters()?.messages;
    }
    Ok(sum)
}

/// Like `received`, but waits up to 5 s for the applications to receive `expected` messages.
fn await_received(peers: &mut Peers, expected: u64) -> anyhow::Result<u64> {
    let deadline = Instant::now() + Duration::from_secs(5);
    loop {
        let sum = received(peers)?;
        if sum >= expected || Instant::now() > deadline {
            return Ok(sum);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}
