//! The parent's side of `quorate-bench messages`.

use crate::args::{MessageCase, Messages};
use crate::baseline::Baseline;
use crate::child::{ORDER_TIMEOUT, Peers, ProcessSettings};
use crate::join;
use crate::output::round;
use crate::protocol::{Broadcasts, Load, Order, Report};
use crate::report::{Broadcast, Case, Reporter, Request, Setup};
use anyhow::Context as _;
use core::time::Duration;
use std::io;
use std::time::Instant;

/// Number of slices of a case. Compared slices alternate, because the speed of a machine varies.
const SLICES: u32 = 5;

/// Parameters of a case of requests.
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
    let setup = Setup::new("messages", args.runtime.name(), args.nodes.into(), args.seconds);
    let mut reporter = Reporter::new(setup, args.json, &mut out);
    if args.includes(MessageCase::Request) || args.includes(MessageCase::Broadcast) {
        let mut peers = Peers::start(args.nodes, args.nodes, settings(args))?;
        if args.includes(MessageCase::Request) {
            requests(args, &mut peers, &mut reporter)?;
        }
        if args.includes(MessageCase::Broadcast) {
            for pace in PACES {
                reporter.progress(&match pace {
                    0 => "broadcasts, flat out".into(),
                    pace => format!("broadcasts, {pace} a second"),
                });
                reporter.add(Case::Broadcast(broadcast(args, &mut peers, pace)?))?;
            }
        }
    }
    if args.includes(MessageCase::Join) {
        reporter.progress("joining");
        reporter.add(Case::Join(join::measure(args)?))?;
    }
    reporter.finish()
}

pub(crate) const fn settings(args: &Messages) -> ProcessSettings {
    ProcessSettings {
        runtime: args.runtime,
        workers: args.workers,
        in_process: false,
    }
}

fn slice_millis(args: &Messages) -> u64 {
    u64::from(args.seconds) * 1000 / u64::from(SLICES)
}

/// Returns the time limit for one slice.
fn slice_timeout(args: &Messages) -> Duration {
    ORDER_TIMEOUT + 2 * Duration::from_millis(slice_millis(args))
}

fn requests(args: &Messages, peers: &mut Peers, reporter: &mut Reporter<'_>) -> anyhow::Result<()> {
    let mut baseline = Baseline::start(settings(args))?;
    for spec in &REQUESTS {
        let percent = f64::from(spec.loss_permille) / 10.0;
        let what = format!(
            "requests of {} B, {} in flight, {percent} % loss",
            spec.size, spec.in_flight
        );
        reporter.progress(&what);
        let case = request(args, peers, &mut baseline, spec).with_context(|| what)?;
        reporter.add(Case::Request(case))?;
    }
    Ok(())
}

/// Measures a case. Each slice has the baseline and the requests. A case with loss also has requests
/// without loss in between, and the other cases have requests through a topic.
fn request(
    args: &Messages,
    peers: &mut Peers,
    baseline: &mut Baseline,
    spec: &Spec,
) -> anyhow::Result<Request> {
    let load = Load {
        size: spec.size,
        in_flight: spec.in_flight,
        millis: slice_millis(args),
    };
    // There is a second node, because `--nodes` is at least 2.
    let order = Order::Request {
        to: peers.peers[1].id.clone(),
        load,
    };
    let through_topic = Order::TopicRequest {
        to: peers.peers[1].id.clone(),
        load,
    };
    let mut topic_ratios = Vec::new();
    let (mut baselines, mut loss_free, mut slices) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..SLICES {
        baselines.push(baseline.measure(load, slice_timeout(args))?);
        if spec.loss_permille > 0 {
            loss_free.push(peers.peers[0].child.slice(&order, slice_timeout(args))?);
            set_loss(peers, spec.loss_permille)?;
        }
        let plain = peers.peers[0].child.slice(&order, slice_timeout(args))?;
        slices.push(plain);
        if spec.loss_permille > 0 {
            set_loss(peers, 0)?;
        } else {
            let topic = peers.peers[0].child.slice(&through_topic, slice_timeout(args))?;
            topic_ratios.push(topic.per_second / plain.per_second);
        }
    }
    let percent = f64::from(spec.loss_permille) / 10.0;
    let request = Request::new(
        (spec.size, spec.in_flight, percent),
        &slices,
        &baselines,
        &loss_free,
    );
    Ok(Request {
        topic_ratio: crate::spread::Spread::of(topic_ratios, 2).map(|ratio| ratio.median),
        ..request.context("nothing was measured")?
    })
}

/// Sets the packet loss of all nodes.
fn set_loss(peers: &mut Peers, permille: u32) -> anyhow::Result<()> {
    for peer in &mut peers.peers {
        peer.child.order(&Order::Loss { permille }, ORDER_TIMEOUT)?;
    }
    Ok(())
}

fn broadcast(args: &Messages, peers: &mut Peers, paced: u32) -> anyhow::Result<Broadcast> {
    let order = Order::Broadcast {
        size: BROADCAST_SIZE,
        paced,
        millis: slice_millis(args),
    };
    let received_before = received(peers)?;
    let resent_before = peers.peers[0].child.usage()?.retransmits;
    let mut slices: Vec<Broadcasts> = Vec::new();
    for _ in 0..SLICES {
        let child = &mut peers.peers[0].child;
        match child.call(&order, slice_timeout(args))? {
            Report::Broadcasts(slice) => slices.push(slice),
            other => return child.unexpected(&other),
        }
    }
    let sum = |field: fn(&Broadcasts) -> u64| slices.iter().map(field).sum::<u64>();
    let (sent, delivered) = (sum(|slice| slice.sent), sum(|slice| slice.delivered));
    let received = await_received(peers, received_before + delivered)? - received_before;
    let resent = peers.peers[0].child.usage()?.retransmits - resent_before;
    let spread = |field: fn(&Broadcasts) -> f64, digits| {
        crate::spread::Spread::of(slices.iter().map(field), digits).context("nothing was measured")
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
        median_us: round(spread(|slice| slice.median_us, 1)?.median, 1),
        p99_us: round(spread(|slice| slice.p99_us, 1)?.median, 1),
    })
}

/// Returns the number of messages that the applications have received so far.
fn received(peers: &mut Peers) -> anyhow::Result<u64> {
    let mut sum = 0;
    for peer in &mut peers.peers {
        sum += peer.child.usage()?.messages;
    }
    Ok(sum)
}

/// Like `received`, but waits until the applications have received `expected` messages, at most 5 s.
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
