//! Draws a run as a single HTML page, `run.html`.
//!
//! The page contains everything that it needs. Its content security policy forbids it to load anything. All text from
//! the run, such as names and payloads, is displayed as text and never as markup.
//!
//! ```
//! use quorate_sim::{Duration, Recording, Sim, html};
//!
//! let mut sim = Sim::builder().seed(42).hosts(3).observer(Recording::new(20_000)).build();
//! sim.run_for(Duration::from_secs(5));
//! let recording = sim.observer::<Recording>().expect("it was given to the builder");
//! let about = html::About { title: "three members", seed: 42, trace_hash: sim.trace_hash(), ..html::About::default() };
//! let page = html::page(recording, &about);
//! assert!(page.starts_with("<!doctype html>"));
//! ```

mod json;
#[cfg(test)]
mod tests;

use crate::fault::{FaultKind, Host};
use crate::observe::{Fate, Provenance, Violation};
use crate::recording::{
    Cause, Change, Class, Flight, FlightOutcome, MemberStatus, Process, Recording, Update,
};
use crate::world::NodeIndex;
use json::Json;
use quorate_core::Role;

#[doc(hidden)]
pub use crate::recording::Observation;

const VIEWER: &str = include_str!("html/viewer.html");
const STYLE: &str = include_str!("html/viewer.css");
/// The parts of one JavaScript module.
const SCRIPT: [&str; 6] = [
    include_str!("html/model.js"),
    include_str!("html/lanes.js"),
    include_str!("html/locks.js"),
    include_str!("html/picture.js"),
    include_str!("html/panel.js"),
    include_str!("html/viewer.js"),
];

/// Information about a run that its recording does not contain.
#[derive(Clone, Copy, Debug, Default)]
pub struct About<'a> {
    /// Heading of the page.
    pub title: &'a str,
    /// The seed of the run.
    pub seed: u64,
    /// See [`Sim::trace_hash`](crate::Sim::trace_hash).
    pub trace_hash: u64,
    /// The schedule as text, to be displayed and copied. Empty if there is none.
    pub schedule: &'a str,
    /// The violations of the run.
    pub violations: &'a [Violation],
}

/// Returns the page. The same recording gives the same page, byte for byte.
pub fn page(recording: &Recording, about: &About<'_>) -> String {
    let data = data(recording, about);
    let mut page = String::with_capacity(data.len() + 100_000);
    // The template is split before anything is inserted. So a marker in the data has no effect.
    let (before, rest) = split(VIEWER, "/*STYLE*/");
    let (between, rest) = split(rest, "/*DATA*/");
    let (behind, after) = split(rest, "/*SCRIPT*/");
    page.push_str(before);
    page.push_str(STYLE);
    page.push_str(between);
    page.push_str(&data);
    page.push_str(behind);
    SCRIPT.iter().for_each(|part| page.push_str(part));
    page.push_str(after);
    page
}

/// Splits the template at a marker. A test checks that no marker is missing.
fn split<'a>(text: &'a str, marker: &str) -> (&'a str, &'a str) {
    text.split_once(marker).unwrap_or((text, ""))
}

/// Returns the data of the page as one JSON object. Times are in nanoseconds, at most 2^53. -1 means none.
fn data(recording: &Recording, about: &About<'_>) -> String {
    let mut json = Json::new();
    json.open('{');
    json.key("title").text(about.title);
    json.key("seed").text(&format!("{:#x}", about.seed));
    json.key("traceHash").text(&format!("{:016x}", about.trace_hash));
    json.key("real").flag(recording.is_real);
    json.key("schedule").text(about.schedule);
    json.key("end").time(recording.end);
    json.key("hosts").number(recording.hosts as u64);
    let names = [
        ("outcomes", &FlightOutcome::NAMES[..]),
        ("classes", &Class::NAMES[..]),
        ("kinds", &KINDS[..]),
        ("fates", &FATES[..]),
        ("provenances", &PROVENANCES[..]),
    ];
    for (key, names) in names {
        json.key(key).list(names, |json, name| {
            json.text(name);
        });
    }
    json.key("leftOut").open('{');
    json.key("datagrams").number(recording.flights.removed_count());
    json.key("happenings").number(recording.events.removed_count());
    json.key("happenings of messages")
        .number(recording.traffic.removed_count());
    json.key("changes").number(recording.changes.removed_count());
    json.key("faults").number(recording.faults.removed_count());
    json.key("locks").number(recording.locks.removed_count());
    json.key("waits").number(recording.waits.removed_count());
    json.close('}');
    json.key("violations").list(about.violations, violation);
    json.key("lives").list(&recording.processes, write_process);
    json.key("faults").list(recording.faults.iter(), |json, period| {
        json.open('[').time(period.began).maybe_time(period.ended);
        json.text(&period.cause.text());
        let hosts = (0..recording.hosts).map(Host);
        let affected = hosts.filter(|&host| match &period.cause {
            Cause::Simulated(kind) => affects(kind, host),
            Cause::Real { hosts, .. } => hosts.contains(&host),
        });
        json.list(affected, |json, host| {
            json.number(host.0 as u64);
        });
        json.close(']');
    });
    json.key("pauses").list(recording.pauses.iter(), |json, pause| {
        json.open('[').number(pause.node.0 as u64);
        json.time(pause.from).maybe_time(pause.to).close(']');
    });
    json.key("locks").list(recording.locks.iter(), |json, period| {
        json.open('[').time(period.from).maybe_time(period.to);
        json.number(period.node.0 as u64).flag(period.is_local_lease);
        // A token can have more digits than a JavaScript number.
        json.text(&period.key).text(&period.token.to_string()).close(']');
    });
    json.key("waits").list(recording.waits.iter(), |json, wait| {
        json.open('[').time(wait.from).maybe_time(wait.to);
        json.number(wait.node.0 as u64).text(&wait.key).close(']');
    });
    json.key("gaps")
        .list(recording.flights.gaps(), |json, (from, to)| {
            json.open('[').time(from).time(to).close(']');
        });
    json.key("changes").list(recording.changes.iter(), change);
    let events = recording.events.iter().chain(recording.traffic.iter());
    json.key("happenings").list(events, |json, event| {
        json.open('[').time(event.at).maybe(event.node.map(|node| node.0));
        json.number(event.class as u64)
            .text(&event.label)
            .text(&event.detail);
        json.close(']');
    });
    json.key("flights").list(recording.flights.iter(), flight);
    json.close('}');
    json.finish()
}

/// Names of datagram kinds by their second byte, see `docs/wire.md`. The last name is for all other bytes.
const KINDS: [&str; 6] = ["HELLO", "CHALLENGE", "M1", "M2", "sealed", "other"];
const FATES: [&str; 5] = [
    "arrives",
    "waits behind a clog",
    "lost by chance",
    "the link is cut",
    "larger than the MTU",
];
const PROVENANCES: [&str; 5] = [
    "as sent",
    "duplicated by the network",
    "altered in transit",
    "recorded and replayed",
    "forged",
];

fn violation(json: &mut Json, violation: &Violation) {
    json.open('[').time(violation.at);
    json.text(violation.source).text(&violation.message).close(']');
}

fn write_process(json: &mut Json, (node, process): (&NodeIndex, &Process)) {
    json.open('{');
    json.key("node").number(node.0 as u64);
    json.key("host").number(process.host.0 as u64);
    json.key("label").text(&process.label);
    json.key("name").text(&process.name);
    json.key("id").text(&process.id);
    json.key("addr").text(&process.addr);
    json.key("observer").flag(process.role == Role::Observer);
    json.key("member").flag(process.member);
    json.key("started").time(process.started);
    json.key("leaving").maybe_time(process.leaving);
    json.key("ended").maybe_time(process.ended);
    // The view before the first recorded change, as changes at the start of the process.
    json.key("view").list(view(*node, process), change);
    json.close('}');
}

fn view(node: NodeIndex, process: &Process) -> Vec<Change> {
    let listed = process.before.listed.iter();
    let listed = listed.map(|(&subject, &status)| Update::Listed(subject, status));
    let updates = listed.chain([Update::Quorum(process.before.quorum)]);
    let at = process.started;
    updates.map(|update| Change { at, node, update }).collect()
}

/// Writes the time of a change, the process whose view changes, the process that it lists, and the new state. If both
/// processes are the same, the state is that of the quorum.
fn change(json: &mut Json, change: impl std::borrow::Borrow<Change>) {
    let change = change.borrow();
    let (subject, state) = match change.update {
        Update::Unlisted(subject) => (subject, 0),
        Update::Listed(subject, MemberStatus::Alive) => (subject, 1),
        Update::Listed(subject, MemberStatus::Suspect) => (subject, 2),
        Update::Quorum(None) => (change.node, 0),
        Update::Quorum(Some(true)) => (change.node, 1),
        Update::Quorum(Some(false)) => (change.node, 2),
    };
    json.open('[').time(change.at).number(change.node.0 as u64);
    json.number(subject.0 as u64).number(state).close(']');
}

fn flight(json: &mut Json, flight: &Flight) {
    let datagram = &flight.datagram;
    json.open('[').time(flight.sent);
    json.maybe_time(flight.arrival.as_ref().map(|arrival| arrival.at));
    json.maybe(flight.from.map(|host| host.0));
    json.maybe(flight.to.map(|host| host.0));
    json.number(kind(datagram.head)).number(flight.outcome() as u64);
    json.number(datagram.number).number(datagram.len as u64);
    json.maybe(datagram.sender.map(|node| node.0));
    let receiver = flight.arrival.as_ref().and_then(|arrival| arrival.node);
    json.maybe(receiver.map(|node| node.0));
    json.number(match datagram.provenance {
        Provenance::Original => 0,
        Provenance::Duplicate => 1,
        Provenance::Altered => 2,
        Provenance::Replayed => 3,
        Provenance::Foreign => 4,
    });
    json.number(match flight.fate {
        Fate::Arrives(_) => 0,
        Fate::Waits => 1,
        Fate::Lost => 2,
        Fate::Cut => 3,
        Fate::TooLong => 4,
    });
    json.text(&datagram.from.to_string())
        .text(&datagram.to.to_string());
    let note = flight.arrival.as_ref().filter(|arrival| arrival.node.is_some());
    json.text(&note.map_or_else(String::new, |arrival| {
        let mut notes = Vec::new();
        if arrival.received_before {
            notes.push("this process already received a copy".to_owned());
        }
        if !arrival.dropped.is_empty() {
            let names: Vec<_> = arrival.dropped.iter().map(|reason| reason.name()).collect();
            notes.push(format!("dropped: {}", names.join(", ")));
        } else if arrival.opened {
            notes.push("taken".to_owned());
        }
        notes.join("; ")
    }));
    json.close(']');
}

fn kind(head: [u8; 2]) -> u64 {
    match head {
        [0x70 | 0x71 | 0x7f, kind @ 1..=5] => u64::from(kind) - 1,
        _ => 5,
    }
}

/// Returns whether a fault affects a host, or the links from it or to it.
fn affects(kind: &FaultKind, host: Host) -> bool {
    match *kind {
        FaultKind::Loss { from, to, .. }
        | FaultKind::BurstLoss { from, to, .. }
        | FaultKind::Duplicate { from, to, .. }
        | FaultKind::Delay { from, to, .. }
        | FaultKind::Reorder { from, to, .. }
        | FaultKind::Corrupt { from, to, .. }
        | FaultKind::OneWay { from, to }
        | FaultKind::Clog { from, to }
        | FaultKind::Mtu { from, to, .. } => from.contains(host) || to.contains(host),
        FaultKind::Swap { host: first, with } => first == host || with == host,
        FaultKind::Rebind { host: affected }
        | FaultKind::Crash { host: affected }
        | FaultKind::Pause { host: affected }
        | FaultKind::Slow { host: affected, .. }
        | FaultKind::Leave { host: affected }
        | FaultKind::Unread { host: affected }
        | FaultKind::Drift { host: affected, .. }
        | FaultKind::Jump { host: affected, .. }
        | FaultKind::Freeze { host: affected }
        | FaultKind::Wall { host: affected, .. } => affected == host,
        _ => true,
    }
}
