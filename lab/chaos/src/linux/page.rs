//! Draws a run as the page of `quorate-sim show`.

use super::capture::Packet;
use super::faults::describe;
use super::history::{Event, Operation, Run};
use super::hosts::has_agent;
use super::network::{Link, PORT, host_of};
use quorate_sim::html::{self, About, Observation};
use quorate_sim::{Datagram, Fate, Host, NodeIndex, Provenance, Recording, Violation};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

/// Maximum number of datagrams and of holds on the page. It is enough for the holds of about 40 minutes.
const LIMIT: usize = 50_000;

enum Item<'a> {
    Event(&'a Event),
    Packet(u64, &'a Packet),
    Ready(Box<Observation<'a>>),
}

/// The state of the run at the time of the item that is being recorded.
#[derive(Default)]
struct Replay<'a> {
    /// Processes of the whole run, by node id.
    ids: BTreeMap<&'a str, usize>,
    running: BTreeMap<Ipv4Addr, NodeIndex>,
    faults: usize,
    cuts: &'a [Link],
}

pub(super) fn render(seed: u64, run: &Run, packets: &[Packet], violations: &[Violation]) -> String {
    let mut replay = Replay::default();
    let mut items = Vec::from_iter(
        run.records
            .iter()
            .map(|record| (record.at, Item::Event(&record.event))),
    );
    items.extend(
        (0..)
            .zip(packets)
            .map(|(number, packet)| (packet.at, Item::Packet(number, packet))),
    );
    let mut add = |at, observation| items.push((at, Item::Ready(Box::new(observation))));
    let mut leaders = BTreeSet::new();
    for record in &run.records {
        if let Event::View(process, ref view) = record.event {
            replay.ids.insert(&view.id, process);
            if !view.leads() {
                leaders.remove(&process);
            } else if leaders.insert(process) {
                add(record.at, Observation::Leads(NodeIndex(process)));
            }
        }
    }
    for operation in &run.operations {
        add_operation(operation, &mut add);
    }
    for violation in violations {
        add(violation.at, Observation::Violation);
    }
    items.sort_by_key(|&(at, _)| at);

    let mut recording = Recording::new(LIMIT);
    for (at, item) in items {
        let observation = match item {
            Item::Event(event) => replay.event(event),
            Item::Packet(number, packet) => Some(replay.packet(number, packet)),
            Item::Ready(observation) => Some(*observation),
        };
        if let Some(observation) = observation {
            recording.record(at, observation);
        }
    }
    let about = About {
        title: &format!("chaos --seed {seed}"),
        seed,
        violations,
        ..About::default()
    };
    html::page(&recording, &about)
}

fn add_operation<'a>(operation: &'a Operation, add: &mut impl FnMut(Duration, Observation<'a>)) {
    let (node, key) = (NodeIndex(operation.process), operation.key.as_str());
    if let Some(until) = operation.answered {
        add(operation.requested, Observation::Waits { node, key, until });
    }
    let Some(hold) = operation.hold else { return };
    let (token, until) = (hold.token, hold.to);
    add(
        hold.from,
        Observation::Holds {
            node,
            key,
            token,
            until,
        },
    );
    for (at, label) in [(operation.lost, "lock lost"), (operation.fenced, "write refused")] {
        if let Some(at) = at {
            let detail = format!("{key} #{token}");
            add(at, Observation::Trouble { node, label, detail });
        }
    }
}

impl<'a> Replay<'a> {
    fn event(&mut self, event: &'a Event) -> Option<Observation<'a>> {
        Some(match *event {
            Event::Started { process, host, ip } => {
                self.running.insert(ip, NodeIndex(process));
                let id = self.ids.iter().find(|&(_, &number)| number == process);
                Observation::Started {
                    node: NodeIndex(process),
                    host: Host(host),
                    name: if has_agent(host) { "agent" } else { "library" },
                    id: id.map_or("", |(id, _)| id),
                    addr: (ip, PORT).into(),
                }
            }
            Event::Ended(process) => {
                self.running.retain(|_, node| node.0 != process);
                Observation::Stopped(NodeIndex(process))
            }
            Event::Leaving(process) => Observation::Leaving(NodeIndex(process)),
            Event::Paused(process) => Observation::Paused(NodeIndex(process)),
            Event::Resumed(process) => Observation::Resumed(NodeIndex(process)),
            Event::View(process, ref view) => {
                let member = |(id, is_suspect): &(String, bool)| {
                    Some((NodeIndex(*self.ids.get(id.as_str())?), *is_suspect))
                };
                Observation::View {
                    node: NodeIndex(process),
                    members: view.members.iter().filter_map(member).collect(),
                    has_quorum: view.has_quorum,
                }
            }
            Event::Fault {
                ref kind,
                ref hosts,
                ref cuts,
            } => {
                self.faults += 1;
                self.cuts = cuts;
                Observation::FaultBegan {
                    number: self.faults,
                    text: describe(kind, hosts),
                    hosts: hosts.iter().copied().map(Host).collect(),
                }
            }
            Event::Healed => {
                self.cuts = &[];
                Observation::FaultEnded { number: self.faults }
            }
            Event::Lock(..) | Event::Failed(_) | Event::Finished => return None,
        })
    }

    fn packet(&self, number: u64, packet: &Packet) -> Observation<'a> {
        let header = &packet.header;
        let (from, to) = (host_of(header.from), host_of(header.to));
        let datagram = Datagram {
            number,
            sender: self.running.get(&header.from).copied(),
            recipient: self.running.get(&header.to).copied(),
            from: (header.from, PORT).into(),
            to: (header.to, PORT).into(),
            len: header.len,
            head: header.head,
            provenance: Provenance::Original,
        };
        let arrival = match packet.forwarded {
            Some(at) => Ok(at),
            None if self.cuts.contains(&(from, to)) => Err(Fate::Cut),
            // The router cannot forward to an address that its host gave up. The page calls that undelivered.
            None if datagram.recipient.is_none() => Ok(packet.at),
            None => Err(Fate::Lost),
        };
        Observation::Sent {
            datagram,
            from: Host(from),
            to: Host(to),
            arrival,
        }
    }
}
