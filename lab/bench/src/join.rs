//! Measures how long a node takes to become a member.

use crate::args::Messages;
use crate::child::{ORDER_TIMEOUT, Peer, Peers};
use crate::protocol::Order;
use crate::report::Join;
use crate::spread::Spread;
use anyhow::Context as _;
use std::time::{Duration, Instant};

/// Minimum number of repeats. If `--seconds` is higher, it is the number of repeats.
const REPEATS: u32 = 7;

/// Starts the last node of a cluster several times, each time in a new process.
pub(crate) fn measure(args: &Messages) -> anyhow::Result<Join> {
    let mut peers = Peers::start(args.nodes - 1, args.nodes, crate::messages::settings(args))?;
    let mut millis = Vec::new();
    for _ in 0..args.seconds.max(REPEATS) {
        millis.push(time_join(&mut peers, ORDER_TIMEOUT / 2)?.as_secs_f64() * 1000.0);
        let mut new_node = peers.peers.pop().context("the new node is missing")?;
        new_node.child.order(&Order::Leave, ORDER_TIMEOUT)?;
        peers.await_members().context("after the last node left again")?;
    }
    let repeats = millis.len();
    let spread = Spread::of(millis, 2).context("nothing was measured")?;
    Ok(Join {
        nodes: args.nodes,
        repeats,
        median_ms: spread.median,
        min_ms: spread.min,
        max_ms: spread.max,
    })
}

/// Adds a node in a new process, and returns the time of its join.
///
/// The time begins with the order to start the node, and ends when all nodes have reported a complete list of
/// members. It includes the delay of two pipes, but not the start of the process.
pub(crate) fn time_join(peers: &mut Peers, timeout: Duration) -> anyhow::Result<Duration> {
    let child = peers.spawn()?;
    let complete = Order::AwaitMembers {
        count: peers.peers.len(),
        timeout_ms: timeout.as_millis() as u64,
    };
    for peer in &mut peers.peers {
        peer.child.send(&complete)?;
    }
    let began = Instant::now();
    let mut new_node = Peer::start(child, &peers.start_order())?;
    new_node.child.send(&complete)?;
    peers.peers.push(new_node);
    peers.await_done(timeout * 2)?;
    Ok(began.elapsed())
}
