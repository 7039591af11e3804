//! Measures how many locks a second three voters grant while datagrams are lost or reordered.

use crate::command::output::grouped;
use crate::command::table::Table;
use quorate_core::{LockEvent, LockRequest};
use quorate_sim::{App, Cx, Duration, Event, Host, Link, Sim, config};
use serde::Serialize;
use std::io::Write;

/// Loss in permille, and jitter in microseconds.
const LINKS: [(u16, u64); 5] = [(0, 0), (1, 0), (10, 0), (50, 0), (0, 20)];
/// Minimum delay of a datagram.
const DELAY: Duration = Duration::from_micros(500);
/// Number of locks that each of two voters keeps. It has `WAITING` more requests open.
const LOCKS_HELD: usize = 300;
const WAITING: usize = 32;
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(120);
const SECONDS: u64 = 4;

/// One measurement, in virtual time. The field names are part of the command's interface.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) loss_percent: f64,
    pub(super) jitter_us: u64,
    pub(super) locks_per_second: f64,
    /// The same while the third voter is dead. Then each entry needs the only follower.
    pub(super) two_voters_per_second: f64,
    /// The same while all tasks queue for one lock.
    pub(super) one_key_per_second: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    ManyKeys,
    TwoVoters,
    OneKey,
}

#[derive(Debug, Default)]
struct User {
    waiting: usize,
    one_key: bool,
    requested: u64,
    held: usize,
    released: u64,
}

impl User {
    fn request_lock(&mut self, cx: &mut Cx<'_>) {
        self.requested += 1;
        let key = match self.one_key && self.held == LOCKS_HELD {
            true => "shared".into(),
            false => format!("{:x}/{}", cx.id().short(), self.requested),
        };
        // The first requests are sent before there is a group.
        let request = LockRequest::new(key).wait(ACQUIRE_TIMEOUT);
        cx.lock(request)
            .expect("the key is short and few requests are open");
    }
}

impl App for User {
    fn start(&mut self, cx: &mut Cx<'_>) {
        for _ in 0..self.waiting {
            self.request_lock(cx);
        }
    }

    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        if let Event::Lock(LockEvent::Granted { id, .. }) = event {
            if self.held < LOCKS_HELD {
                self.held += 1;
            } else {
                self.released += 1;
                cx.unlock(id).expect("it was granted just now");
            }
            self.request_lock(cx);
        }
    }
}

pub(super) fn print(rows: &[Row], out: &mut dyn Write) -> anyhow::Result<()> {
    let mut table = Table::new(&["loss %", "jitter us", "locks/s", "two voters", "one key"]);
    for row in rows {
        let numbers = [
            row.loss_percent,
            row.jitter_us as f64,
            row.locks_per_second,
            row.two_voters_per_second,
            row.one_key_per_second,
        ];
        table.row(numbers.map(grouped).into());
    }
    table.print(out)?;
    writeln!(
        out,
        "Locks that two of three voters take and release in a simulated second, {WAITING} tasks each. A datagram takes"
    )?;
    writeln!(
        out,
        "{} us; with jitter up to as much longer, so that some overtake others.",
        DELAY.as_micros()
    )?;
    Ok(())
}

pub(super) fn measure() -> anyhow::Result<Vec<Row>> {
    LINKS.into_iter().map(|link| row(SECONDS, link)).collect()
}

fn row(seconds: u64, (loss, jitter_us): (u16, u64)) -> anyhow::Result<Row> {
    let rate = |work| rate(seconds, loss, jitter_us, work);
    Ok(Row {
        loss_percent: f64::from(loss) / 10.0,
        jitter_us,
        locks_per_second: rate(Work::ManyKeys)?,
        two_voters_per_second: rate(Work::TwoVoters)?,
        one_key_per_second: rate(Work::OneKey)?,
    })
}

fn rate(seconds: u64, loss: u16, jitter_us: u64, work: Work) -> anyhow::Result<f64> {
    let max_delay = DELAY + Duration::from_micros(jitter_us);
    let mut sim = Sim::builder()
        .seed(1)
        .link(Link::default().delay(DELAY, max_delay).loss(loss))
        .checkers(false)
        .build_with(move |host: Host| User {
            one_key: work == Work::OneKey,
            waiting: if host.0 < 2 { WAITING } else { 0 },
            ..User::default()
        });
    let seed_addr = sim.next_addr().to_string();
    let [.., third] = [(); 3].map(|()| sim.start(config().cluster_size(3).seed(seed_addr.clone())));
    let held = |sim: &Sim<User>| sim.apps().map(|(_, user)| user.held).sum::<usize>();
    let all_held = sim.run_until(ACQUIRE_TIMEOUT, |sim| held(sim) == 2 * LOCKS_HELD);
    anyhow::ensure!(
        all_held,
        "only {} locks are held after {ACQUIRE_TIMEOUT:?}",
        held(&sim)
    );
    let released = |sim: &Sim<User>| sim.apps().map(|(_, user)| user.released).sum::<u64>();
    if work == Work::TwoVoters {
        // The third voter may be the leader.
        sim.crash(third);
        sim.run_for(Duration::from_secs(2));
    }
    let before = released(&sim);
    sim.run_for(Duration::from_secs(seconds));
    Ok((released(&sim) - before) as f64 / seconds as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "takes long: .ci/run runs it"]
    fn rate_survives_loss_and_reordering() {
        let [clean, lossy, reordered] = [(0, 0), (10, 0), (0, 20)].map(|link| {
            let row = row(1, link).unwrap();
            [
                row.locks_per_second,
                row.two_voters_per_second,
                row.one_key_per_second,
            ]
        });
        // A lock takes two round trips at most.
        assert!(clean[0] >= 31_900.0, "{clean:?}");
        for work in 0..3 {
            assert!(lossy[work] > 0.6 * clean[work], "{lossy:?} of {clean:?}");
            assert!(reordered[work] > 0.8 * clean[work], "{reordered:?} of {clean:?}");
        }
    }
}
