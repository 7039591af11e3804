//! Records a run on real hosts, so that it gets the same page as a simulation.

use super::{Arrival, Cause, Class, Flight, LockPeriod, MemberStatus, Process, Recording, View, Wait};
use crate::fault::Host;
use crate::observe::{Datagram, Fate};
use crate::world::{NodeIndex, START};
use quorate_core::{Duration, Role};
use std::net::SocketAddr;

/// An event of a run on real hosts. Times count from the start of the run. Not stable: only for the chaos test.
#[doc(hidden)]
#[derive(Debug)]
pub enum Observation<'a> {
    Started {
        node: NodeIndex,
        host: Host,
        name: &'a str,
        id: &'a str,
        addr: SocketAddr,
    },
    Leaving(NodeIndex),
    Stopped(NodeIndex),
    Paused(NodeIndex),
    Resumed(NodeIndex),
    /// The other members that a process lists, each with whether it is suspected.
    View {
        node: NodeIndex,
        members: Vec<(NodeIndex, bool)>,
        has_quorum: bool,
    },
    Leads(NodeIndex),
    Trouble {
        node: NodeIndex,
        label: &'a str,
        detail: String,
    },
    /// The first word of the text is the kind of the fault.
    FaultBegan {
        number: usize,
        text: String,
        hosts: Vec<Host>,
    },
    FaultEnded {
        number: usize,
    },
    Waits {
        node: NodeIndex,
        key: &'a str,
        until: Duration,
    },
    Holds {
        node: NodeIndex,
        key: &'a str,
        token: u64,
        until: Duration,
    },
    /// `arrival` is the time at which the datagram reached its host, or the reason why it did not.
    Sent {
        datagram: Datagram,
        from: Host,
        to: Host,
        arrival: Result<Duration, Fate>,
    },
    Violation,
}

impl Recording {
    /// Records an event of a run on real hosts. Calls must be in the order of `at`.
    #[doc(hidden)]
    pub fn record(&mut self, at: Duration, observation: Observation<'_>) {
        self.end = at;
        self.is_real = true;
        match observation {
            Observation::Started {
                node,
                host,
                name,
                id,
                addr,
            } => {
                self.hosts = self.hosts.max(host.0 + 1);
                let process = Process {
                    host,
                    label: self.next_label(host),
                    name: name.to_owned(),
                    id: id.to_owned(),
                    addr: addr.to_string(),
                    role: Role::Voter,
                    member: true,
                    started: at,
                    leaving: None,
                    ended: None,
                    before: View {
                        quorum: Some(false),
                        ..View::default()
                    },
                    now: View::default(),
                    drops: Vec::new(),
                };
                self.processes.insert(node, process);
                let detail = format!("process {}, {name} at {addr}", node.0);
                self.record_event(Some(node), Class::Process, "started", detail);
            }
            Observation::Leaving(node) => {
                self.processes
                    .entry(node)
                    .and_modify(|process| process.leaving = Some(at));
                self.record_event(Some(node), Class::Process, "leaves", "");
            }
            Observation::Stopped(node) => self.stopped(node),
            Observation::Paused(node) => self.paused(node),
            Observation::Resumed(node) => self.resumed(node),
            Observation::View {
                node,
                members,
                has_quorum,
            } => {
                let status = |(member, is_suspect)| match is_suspect {
                    true => (member, MemberStatus::Suspect),
                    false => (member, MemberStatus::Alive),
                };
                let (listed, quorum) = (members.into_iter().map(status).collect(), Some(has_quorum));
                self.set_view(node, View { listed, quorum });
            }
            Observation::Leads(node) => self.record_event(Some(node), Class::Quorum, "leads", ""),
            Observation::Trouble { node, label, detail } => {
                self.record_event(Some(node), Class::Trouble, label, detail)
            }
            Observation::FaultBegan { number, text, hosts } => {
                self.fault_began(number, Cause::Real { text, hosts })
            }
            Observation::FaultEnded { number } => self.fault_ended(number),
            Observation::Waits { node, key, until } => {
                let (key, from, to) = (key.to_owned(), at, Some(until));
                self.waits.push(Wait { key, node, from, to });
            }
            Observation::Holds {
                node,
                key,
                token,
                until,
            } => {
                self.locks.push(LockPeriod {
                    key: key.to_owned(),
                    token,
                    node,
                    is_local_lease: true,
                    from: at,
                    to: Some(until),
                });
            }
            Observation::Sent {
                datagram,
                from,
                to,
                arrival,
            } => {
                self.flights.push(Flight {
                    datagram,
                    from: Some(from),
                    to: Some(to),
                    sent: at,
                    fate: arrival.map_or_else(|fate| fate, |at| Fate::Arrives(START + at)),
                    arrival: arrival.ok().map(|at| Arrival {
                        at,
                        node: datagram.recipient,
                        received_before: false,
                        opened: false,
                        dropped: Vec::new(),
                    }),
                });
            }
            Observation::Violation => self.flights.mark_violation(),
        }
    }
}
