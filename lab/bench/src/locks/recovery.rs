//! Measures the time until a lock is granted: after failures, after a shutdown, and after a cold start.

use super::results::{LockResult, Recovery, Values};
use super::settings;
use crate::args::{LockCase, Locks};
use crate::child::{ORDER_TIMEOUT, Peer, Peers};
use crate::protocol::{Order, Report};
use anyhow::Context as _;
use core::time::Duration;
use std::time::Instant;

/// Lease of a holder that is killed: the shortest possible one.
const TTL: Duration = Duration::from_secs(1);
/// Minimum time between the request of the next holder and the end of the current one.
const MIN_QUEUE_TIME: Duration = Duration::from_millis(300);

/// Runs a case several times.
pub(super) fn measure(args: &Locks, case: LockCase) -> anyhow::Result<LockResult> {
    let repeats = match case {
        LockCase::LeaderKilled => args.repeats,
        _ => args.repeats.div_ceil(4),
    };
    let mut times = Vec::new();
    if case == LockCase::ColdStart {
        for _ in 0..repeats {
            times.push(cold_start(args)?);
        }
    } else {
        let mut peers = Peers::start(args.nodes, args.nodes, settings(args))?;
        for repeat in 0..repeats {
            let leader = peers.await_group()?;
            let elapsed = match case {
                LockCase::LeaderKilled => leader_killed(&mut peers, leader, repeat),
                LockCase::LeaderStopped => leader_stopped(&mut peers, leader, repeat),
                LockCase::HolderKilled => holder_killed(&mut peers, leader, repeat),
                LockCase::HolderLeaves => holder_leaves(&mut peers, leader, repeat),
                other => anyhow::bail!("{other:?} is not repeated"),
            };
            times.push(elapsed.with_context(|| format!("repeat {repeat}"))?);
        }
    }
    let ttl = (case == LockCase::HolderKilled).then_some(TTL);
    let values = Values::Recovery(Recovery::new(&times, ttl).context("nothing was measured")?);
    Ok(LockResult { case, values })
}

/// Returns the index of another node. It changes with each repeat.
fn other_node(peers: &Peers, node: usize, repeat: u16) -> usize {
    let nodes = peers.peers.len();
    (node + 1 + usize::from(repeat) % (nodes - 1)) % nodes
}

fn acquire(key: &str, ttl: Option<Duration>) -> Order {
    Order::Acquire {
        key: key.into(),
        count: 1,
        ttl_ms: ttl.map(|ttl| ttl.as_millis() as u64),
    }
}

fn expect_done(peer: &mut Peer) -> anyhow::Result<()> {
    match peer.child.receive(ORDER_TIMEOUT)? {
        Report::Done => Ok(()),
        other => peer.child.unexpected(&other),
    }
}

/// Acquires and releases a free lock. Returns the time from `began` until the grant.
fn time_to_grant(peer: &mut Peer, began: Instant) -> anyhow::Result<Duration> {
    peer.child.order(&acquire("next", None), ORDER_TIMEOUT)?;
    let elapsed = began.elapsed();
    peer.child.order(&Order::Release, ORDER_TIMEOUT)?;
    Ok(elapsed)
}

fn leader_killed(peers: &mut Peers, leader: usize, repeat: u16) -> anyhow::Result<Duration> {
    let client = other_node(peers, leader, repeat);
    let began = Instant::now();
    peers.peers[leader].child.kill()?;
    let elapsed = time_to_grant(&mut peers.peers[client], began)?;
    peers.replace(leader)?;
    Ok(elapsed)
}

fn leader_stopped(peers: &mut Peers, leader: usize, repeat: u16) -> anyhow::Result<Duration> {
    let client = other_node(peers, leader, repeat);
    let began = Instant::now();
    peers.peers[leader].child.pause(true)?;
    let elapsed = time_to_grant(&mut peers.peers[client], began)?;
    peers.peers[leader].child.pause(false)?;
    Ok(elapsed)
}

/// Starts a holder and a waiter, and returns their indices. The holder is not the leader. Otherwise its end would
/// cause an election, which takes time too.
fn start_holder_and_waiter(
    peers: &mut Peers,
    leader: usize,
    repeat: u16,
    ttl: Option<Duration>,
) -> anyhow::Result<(usize, usize)> {
    let holder = other_node(peers, leader, repeat);
    let next = other_node(peers, holder, repeat);
    peers.peers[holder]
        .child
        .order(&acquire("disputed", ttl), ORDER_TIMEOUT)?;
    peers.peers[next].child.send(&acquire("disputed", ttl))?;
    // The lease is renewed every third of its length. Each repeat ends the holder at another moment
    // between two renewals.
    std::thread::sleep(MIN_QUEUE_TIME + TTL / 21 * u32::from(repeat % 7));
    Ok((holder, next))
}

fn holder_killed(peers: &mut Peers, leader: usize, repeat: u16) -> anyhow::Result<Duration> {
    let (holder, next) = start_holder_and_waiter(peers, leader, repeat, Some(TTL))?;
    let began = Instant::now();
    peers.peers[holder].child.kill()?;
    expect_done(&mut peers.peers[next])?;
    let elapsed = began.elapsed();
    peers.peers[next].child.order(&Order::Release, ORDER_TIMEOUT)?;
    peers.replace(holder)?;
    Ok(elapsed)
}

fn holder_leaves(peers: &mut Peers, leader: usize, repeat: u16) -> anyhow::Result<Duration> {
    let (holder, next) = start_holder_and_waiter(peers, leader, repeat, None)?;
    let began = Instant::now();
    peers.peers[holder].child.send(&Order::Leave)?;
    expect_done(&mut peers.peers[next])?;
    let elapsed = began.elapsed();
    expect_done(&mut peers.peers[holder])?;
    peers.peers[next].child.order(&Order::Release, ORDER_TIMEOUT)?;
    peers.replace(holder)?;
    Ok(elapsed)
}

/// Returns the time from the order to start the first node until a grant. The processes already run.
fn cold_start(args: &Locks) -> anyhow::Result<Duration> {
    let mut peers = Peers::start(0, args.nodes, settings(args))?;
    let mut children = Vec::new();
    for _ in 0..args.nodes {
        let mut child = peers.spawn()?;
        // The answer shows that the process is running.
        child.usage()?;
        children.push(child);
    }
    let began = Instant::now();
    for child in children {
        let peer = Peer::start(child, &peers.start_order())?;
        peers.peers.push(peer);
    }
    time_to_grant(&mut peers.peers[0], began)
}
