//! The rules that every run must satisfy. They are listed in `lab/chaos/README.md`.

#[cfg(test)]
mod tests;

use super::database::Row;
use super::history::{Event, Run};
use super::workload::KEYS;
use super::{HOSTS, PATIENCE};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A broken rule, and when it was broken relative to the start of the run.
pub(super) struct Violation {
    pub(super) rule: &'static str,
    pub(super) at: Duration,
    pub(super) message: String,
}

/// Returns all violations in chronological order.
pub(super) fn check(run: &Run, rows: &[Row]) -> Vec<Violation> {
    let mut found = recovery(run);

    for key in KEYS {
        holders(run, key, &mut found);
        writes(run, rows, key, &mut found);
        for (at, length) in run.gaps(&[key]) {
            if length > PATIENCE {
                let message = format!("lock {key} was not granted for {length:.1?} (limit {PATIENCE:?})");
                found.push(violation("stall", at, message));
            }
        }
    }

    for record in &run.records {
        if let Event::Failed(message) = &record.event {
            found.push(violation("process", record.at, message.clone()));
        }
    }

    // One write per second is less than a tenth of the usual rate.
    let count = rows.len() as u64;
    let minimum = run.end.as_secs().max(1);
    if count < minimum {
        let message = format!("the database has {count} writes (minimum {minimum}, one per second)");
        found.push(violation("work", run.end, message));
    }

    found.sort_by_key(|violation| violation.at);
    found
}

pub(super) fn has_overlap(run: &Run) -> bool {
    check(run, &[])
        .iter()
        .any(|violation| violation.rule == "overlap")
}

const fn violation(rule: &'static str, at: Duration, message: String) -> Violation {
    Violation { rule, at, message }
}

fn holders(run: &Run, key: &str, found: &mut Vec<Violation>) {
    let holds = run.holds(&[key]);
    for (index, (hold, operation)) in holds.iter().enumerate() {
        let host = operation.host;
        let token = hold.token;

        // A hold that overlaps any later one also overlaps the next one.
        if let Some((next, other)) = holds.get(index + 1) {
            let grant = format!("host {} got lock {key} with token {}", other.host, next.token);
            if next.from <= hold.to {
                let length = hold.to - next.from;
                let message = format!("{grant}, and host {host} held it {length:.1?} longer with {token}");
                found.push(violation("overlap", next.from, message));
            }
            if next.token <= token {
                let message = format!("{grant}, after host {host} had {token}");
                found.push(violation("token", next.from, message));
            }
        }

        if let Some(at) = operation.fenced.filter(|&at| at < hold.to) {
            let message = format!("the database refused token {token} while host {host} held lock {key}");
            found.push(violation("fenced-holder", at, message));
        }
    }
}

fn writes(run: &Run, rows: &[Row], key: &str, found: &mut Vec<Violation>) {
    let holds = run.holds(&[key]);
    let ends: BTreeMap<_, _> = holds.iter().map(|(hold, _)| (hold.token, hold.to)).collect();

    // Each write must add one to the counter, with a token that was granted and is not stale.
    let mut stored = BTreeSet::new();
    let mut counter = 0;
    for &Row { token, value, .. } in rows.iter().filter(|row| row.key == key) {
        let mut object = |rule, reason: String| {
            let at = ends.get(&token).copied().unwrap_or(run.end);
            let message = format!("token {token} wrote {value} to counter {key} {reason}");
            found.push(violation(rule, at, message));
        };

        if value != counter + 1 {
            object("lost-update", format!("when it was {counter}"));
        }
        if let Some(highest) = stored.last().filter(|&&highest| token < highest) {
            object("stale-write", format!("after token {highest}"));
        }
        if !ends.contains_key(&token) {
            object("unknown-write", "without a recorded grant".to_owned());
        }

        stored.insert(token);
        counter = value;
    }

    // Each acknowledged write must be in the database.
    for (hold, operation) in holds {
        if let Some(at) = operation.written
            && !stored.contains(&hold.token)
        {
            let message = format!(
                "counter {key} is missing the acknowledged write with token {}",
                hold.token
            );
            found.push(violation("missing-write", at, message));
        }
    }
}

/// Returns a violation for each host or lock that had no grant and write after the last fault.
pub(super) fn recovery(run: &Run) -> Vec<Violation> {
    let mut hosts = BTreeSet::from_iter(0..HOSTS);
    let mut keys = BTreeSet::from(KEYS);
    for (hold, operation) in run.holds(&KEYS) {
        if hold.from > run.healed && operation.written.is_some_and(|at| at <= run.end) {
            hosts.remove(&operation.host);
            keys.remove(operation.key.as_str());
        }
    }
    let hosts = hosts.iter().map(|host| format!("host {host}"));
    let keys = keys.iter().map(|key| format!("lock {key}"));
    let waited = run.end.saturating_sub(run.healed);
    let object = |subject| {
        let message = format!("{subject} had no grant with a write in the {waited:.1?} after the last fault");
        violation("recovery", run.end, message)
    };
    hosts.chain(keys).map(object).collect()
}
