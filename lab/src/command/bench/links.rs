//! Measures messages and snapshots on links with a limited rate.

use crate::command::output::{grouped, significant};
use crate::command::table::Table;
use quorate_core::{LockEvent, LockRequest, Message, Target};
use quorate_sim::{App, Cx, Duration, Event, Link, NodeIndex, Sim, config};
use serde::Serialize;
use std::io::Write;

/// Rate in Mbit/s, round trip and queue in milliseconds, and random loss in permille.
type Limits = (u32, u64, u64, u16);

const LINKS: [Limits; 6] = [
    (100, 1, 1, 0),
    (50, 80, 40, 0),
    (50, 80, 40, 10),
    (10, 20, 5, 0),
    (2, 40, 50, 0),
    (2, 40, 5_000, 0),
];
const MESSAGE_BYTES: usize = 16 << 10;
const OPEN_MESSAGES: usize = 100;
const PERIOD: Duration = Duration::from_secs(10);
/// Number of locks in the snapshot. Each has `METADATA_BYTES`.
const LOCKS: usize = 8_000;
const METADATA_BYTES: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(120);

/// One measurement, in virtual time. The field names are part of the command's interface.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    mbit_per_second: u32,
    round_trip_ms: u64,
    queue_ms: u64,
    loss_percent: f64,
    /// Payload of delivered messages, relative to the rate of the link.
    used_percent: f64,
    /// Bytes sent for each byte of that payload.
    sent_per_byte: f64,
    /// Time from the start of a voter until it has the lock table, at most `TIMEOUT`.
    snapshot_ms: f64,
    /// Bytes that the leader has sent in that time, in KiB.
    snapshot_kib: f64,
}

/// Replaces each finished message or request by another one.
#[derive(Debug, Default)]
struct User {
    received_bytes: usize,
    locks: usize,
}

fn send(cx: &mut Cx<'_>) {
    if let Err(error) = cx.send(Target::All, vec![0; MESSAGE_BYTES], Some(cx.now() + TIMEOUT)) {
        cx.fail(error.to_string());
    }
}

fn lock(cx: &mut Cx<'_>, number: usize) {
    let request = LockRequest::new(number.to_string()).metadata("note", "x".repeat(METADATA_BYTES));
    if let Err(error) = cx.lock(request.wait(TIMEOUT)) {
        cx.fail(error.to_string());
    }
}

impl App for User {
    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::SendDone { result: Ok(()), .. } => send(cx),
            Event::Lock(LockEvent::Granted { .. }) => {
                self.locks += 1;
                if self.locks < LOCKS {
                    lock(cx, self.locks);
                }
            }
            _ => {}
        }
    }

    fn message(&mut self, _: &mut Cx<'_>, message: Message) {
        self.received_bytes += message.payload.len();
    }
}

/// Starts a voter that is a quorum by itself.
fn first_node(link: Link) -> (Sim<User>, NodeIndex) {
    let mut sim = Sim::builder()
        .seed(1)
        .link(link)
        .checkers(false)
        .build_with(|_| User::default());
    let node = sim.start(config().cluster_size(1));
    sim.run_for(Duration::from_secs(5));
    (sim, node)
}

fn join(sim: &mut Sim<User>, first: NodeIndex) -> NodeIndex {
    sim.start(config().cluster_size(1).seed(sim.addr(first).to_string()))
}

/// Returns the bytes of delivered messages, and all bytes that their sender has sent.
fn messages(link: Link) -> (f64, f64) {
    let (mut sim, sender) = first_node(link);
    let receiver = join(&mut sim, sender);
    sim.run_for(Duration::from_secs(5));
    sim.with(sender, |cx| (0..OPEN_MESSAGES).for_each(|_| send(cx)));
    sim.run_for(PERIOD);
    (
        sim.app(receiver).received_bytes as f64,
        sim.node_of(sender).stats().bytes_sent as f64,
    )
}

/// Returns the time until a new voter has the lock table, and the bytes that the leader has sent.
fn snapshot(link: Link) -> anyhow::Result<(Duration, u64)> {
    let (mut sim, leader) = first_node(link);
    sim.with(leader, |cx| lock(cx, 0));
    anyhow::ensure!(
        sim.run_until(TIMEOUT, |sim| sim.app(leader).locks == LOCKS),
        "only {} locks are held after {TIMEOUT:?}",
        sim.app(leader).locks
    );
    let applied = |sim: &Sim<User>, node| sim.node_of(node).status(sim.now()).consensus.applied;
    let (began, last, learner) = (sim.now(), applied(&sim, leader), join(&mut sim, leader));
    while applied(&sim, learner) < last && sim.now() - began < TIMEOUT {
        sim.run_for(Duration::from_millis(10));
    }
    Ok((sim.now() - began, sim.node_of(leader).stats().bytes_sent))
}

fn row((mbit_per_second, round_trip_ms, queue_ms, loss): Limits) -> anyhow::Result<Row> {
    let delay = Duration::from_millis(round_trip_ms) / 2;
    let link = Link::default()
        .delay(delay, delay)
        .loss(loss)
        .rate(mbit_per_second * 1_000, Duration::from_millis(queue_ms));
    let capacity = f64::from(mbit_per_second) * 1e6 / 8.0 * PERIOD.as_secs_f64();
    let ((delivered, sent), (time, snapshot_bytes)) = (messages(link), snapshot(link)?);
    Ok(Row {
        mbit_per_second,
        round_trip_ms,
        queue_ms,
        loss_percent: f64::from(loss) / 10.0,
        used_percent: (delivered / capacity * 100.0).round(),
        sent_per_byte: significant(sent / delivered, 3),
        snapshot_ms: time.as_millis() as f64,
        snapshot_kib: (snapshot_bytes >> 10) as f64,
    })
}

pub(super) fn measure() -> anyhow::Result<Vec<Row>> {
    LINKS.into_iter().map(row).collect()
}

pub(super) fn print(rows: &[Row], out: &mut dyn Write) -> anyhow::Result<()> {
    let mut table = Table::new(&[
        "Mbit/s",
        "round trip ms",
        "queue ms",
        "loss %",
        "used %",
        "sent per byte",
        "snapshot ms",
        "sent KiB",
    ]);
    for row in rows {
        table.row(vec![
            row.mbit_per_second.to_string(),
            row.round_trip_ms.to_string(),
            row.queue_ms.to_string(),
            row.loss_percent.to_string(),
            row.used_percent.to_string(),
            format!("{:.2}", row.sent_per_byte),
            grouped(row.snapshot_ms),
            grouped(row.snapshot_kib),
        ]);
    }
    table.print(out)?;
    Ok(writeln!(
        out,
        "Messages of 16 KiB for {PERIOD:?}, and the time until a new voter has a table of {LOCKS} locks."
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_receiver_is_not_flooded() {
        let (mut sim, sender) = first_node(Link::default());
        let receiver = join(&mut sim, sender);
        sim.run_for(Duration::from_secs(5));
        // The receiver handles 200 datagrams a second. A full window would delay its heartbeats by 5 s.
        let (host, each) = (quorate_sim::Host(1), Duration::from_millis(5));
        sim.inject(quorate_sim::FaultKind::Slow { host, each }, PERIOD * 2);
        sim.with(sender, |cx| (0..OPEN_MESSAGES).for_each(|_| send(cx)));
        sim.run_for(PERIOD * 2);
        let (stats, received) = (
            sim.node_of(sender).stats(),
            sim.app(receiver).received_bytes as u64,
        );
        assert!(
            received > 2_000_000 && stats.bytes_sent < received * 5 / 4,
            "{received} of {} bytes",
            stats.bytes_sent
        );
        assert_eq!(stats.suspicions, 0);
    }

    #[test]
    fn links_are_filled_without_waste() {
        for row in measure().unwrap() {
            let expected = if row.loss_percent > 0.0 { 50.0 } else { 70.0 };
            assert!(
                (expected..100.0).contains(&row.used_percent) && row.sent_per_byte < 1.2,
                "{row:?}"
            );
            // The table has about 20 Mbit.
            let shortest_ms = 20_000.0 / f64::from(row.mbit_per_second) + 12.0 * row.round_trip_ms as f64;
            assert!(
                row.snapshot_ms < 2.0 * shortest_ms && row.snapshot_kib < 3_500.0,
                "{row:?}"
            );
        }
    }
}
