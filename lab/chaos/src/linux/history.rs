//! The events of a run. Processes are numbered in the order they were started.

use super::lock;
use super::network::Link;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Reads the system-wide clock that leases use.
pub(super) fn now() -> Duration {
    clock_gettime(ClockId::Boottime)
        .try_into()
        .expect("the time since the boot is not negative")
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) at: Duration,
    pub(super) event: Event,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Event {
    Started {
        process: usize,
        host: usize,
        ip: Ipv4Addr,
    },
    Leaving(usize),
    Ended(usize),
    Paused(usize),
    Resumed(usize),
    /// A process panicked, exited unexpectedly, never became ready, or failed to stop.
    Failed(String),
    View(usize, View),
    /// A step in a lock request, with the process number and the request number.
    Lock(usize, u64, Step),
    Fault {
        kind: String,
        hosts: Vec<usize>,
        cuts: Vec<Link>,
    },
    Healed,
    /// The final shutdown begins.
    Finished,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    Requested(String),
    Failed(String),
    /// The holder read the clock and *then* saw that it held the lock with this token, so a pause can't make
    /// the record wrong.
    Held(u64),
    Lost,
    Written,
    /// The database refused the token.
    Fenced,
}

/// The state of the cluster as one node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct View {
    pub(super) id: String,
    pub(super) leader: Option<String>,
    pub(super) ready: bool,
    pub(super) has_quorum: bool,
    pub(super) has_standby: bool,
    /// The other members' IDs, and whether each is suspected.
    pub(super) members: Vec<(String, bool)>,
}

impl View {
    pub(super) fn leads(&self) -> bool {
        self.leader.as_ref() == Some(&self.id)
    }
}

/// Collects the records of all processes and threads.
#[derive(Clone)]
pub(super) struct History {
    pub(super) start: Duration,
    records: Arc<Mutex<Vec<Record>>>,
}

impl History {
    pub(super) fn new() -> Self {
        Self {
            start: now(),
            records: Arc::default(),
        }
    }

    pub(super) fn push(&self, event: Event) {
        self.insert(Record { at: now(), event });
    }

    pub(super) fn insert(&self, mut record: Record) {
        record.at -= self.start;
        lock(&self.records).push(record);
    }

    /// Searches the events, newest first.
    pub(super) fn latest<T>(&self, mut find: impl FnMut(&Event) -> Option<T>) -> Option<T> {
        lock(&self.records)
            .iter()
            .rev()
            .find_map(|record| find(&record.event))
    }

    pub(super) fn run(&self) -> Run {
        let records = lock(&self.records).clone();
        Run::new(records)
    }
}

/// A lock request and its results.
#[derive(Default)]
pub(super) struct Operation {
    pub(super) host: usize,
    pub(super) key: String,
    pub(super) hold: Option<Hold>,
    pub(super) lost: Option<Duration>,
    pub(super) written: Option<Duration>,
    pub(super) fenced: Option<Duration>,
}

/// The first and the last moment at which a holder saw that it held its lock.
#[derive(Clone, Copy)]
pub(super) struct Hold {
    pub(super) token: u64,
    pub(super) from: Duration,
    pub(super) to: Duration,
}

/// A history in chronological order. Times are relative to the start.
pub(super) struct Run {
    pub(super) records: Vec<Record>,
    pub(super) operations: Vec<Operation>,
    /// End of the last fault.
    pub(super) healed: Duration,
    /// When the final shutdown started or, if it never did, the time of the last record.
    pub(super) end: Duration,
}

impl Run {
    pub(super) fn new(mut records: Vec<Record>) -> Self {
        records.sort_by_key(|record| record.at);

        let mut hosts = BTreeMap::new();
        let mut operations = BTreeMap::<_, Operation>::new();
        let mut healed = Duration::ZERO;
        let mut end = records.last().map_or(Duration::ZERO, |record| record.at);
        for &Record { at, ref event } in &records {
            match *event {
                Event::Started { process, host, .. } => {
                    hosts.insert(process, host);
                }
                Event::Lock(process, request, ref step) => {
                    let operation = operations.entry((process, request)).or_default();
                    operation.host = hosts[&process];
                    operation.apply(at, step);
                }
                Event::Healed => healed = at,
                Event::Finished => end = at,
                _ => {}
            }
        }

        Self {
            records,
            operations: operations.into_values().collect(),
            healed,
            end,
        }
    }

    /// Returns the holds of these locks in the order they were granted.
    pub(super) fn holds(&self, keys: &[&str]) -> Vec<(Hold, &Operation)> {
        let operations = self
            .operations
            .iter()
            .filter(|operation| keys.contains(&operation.key.as_str()));
        let mut holds: Vec<_> = operations
            .filter_map(|operation| Some((operation.hold?, operation)))
            .collect();
        holds.sort_by_key(|(hold, _)| hold.from);
        holds
    }

    /// Returns the start and the length of each period in which none of these locks was granted.
    pub(super) fn gaps(&self, keys: &[&str]) -> Vec<(Duration, Duration)> {
        let grants = self.holds(keys).into_iter().map(|(hold, _)| hold.from);
        let times: Vec<_> = grants.filter(|&at| at < self.end).chain([self.end]).collect();
        times
            .windows(2)
            .map(|pair| (pair[0], pair[1] - pair[0]))
            .collect()
    }

    pub(super) fn to_json_lines(&self) -> serde_json::Result<String> {
        let line = |Record { at, event }: &Record| {
            let at = at.as_secs_f64();
            let event = serde_json::to_string(event)?;
            Ok(format!("{{\"at\":{at:.6},\"event\":{event}}}\n"))
        };
        self.records.iter().map(line).collect()
    }
}

impl Operation {
    fn apply(&mut self, at: Duration, step: &Step) {
        match *step {
            Step::Requested(ref key) => self.key.clone_from(key),
            Step::Failed(_) => {}
            Step::Held(token) => {
                let from = self.hold.map_or(at, |hold| hold.from);
                self.hold = Some(Hold { token, from, to: at });
            }
            Step::Lost => self.lost = Some(at),
            Step::Written => self.written = Some(at),
            Step::Fenced => self.fenced = Some(at),
        }
    }
}
