//! A bounded record of a run, which [`crate::html`] draws.

mod data;
mod flights;
mod locks;
#[cfg(test)]
mod tests;
mod text;

use crate::fault::{FaultKind, Host};
use crate::observe::{Command, Datagram, Fate, Observer, Provenance, SimEvent};
use crate::world::{NodeIndex, START, World, host_of};
use data::Drops;
use flights::Flights;
use locks::OpenPeriods;
use quorate_core::internal::DropReason;
use quorate_core::{Config, Duration, Event, Stats};
use std::collections::{BTreeMap, BTreeSet};
use text::Description;

pub(crate) use data::{
    Arrival, Change, Class, FaultPeriod, Flight, FlightOutcome, LockPeriod, MemberStatus, Pause, Process,
    Recent, RunEvent, Update, View, Wait,
};

/// Records a run: datagrams and their fates, events and commands of processes, their member lists,
/// locks and faults. [`html::page`](crate::html::page) draws it.
///
/// Memory use is bounded. The recording keeps `limit` datagrams: those around the start and end of each
/// fault, and the last ones, which lead up to a violation. It also keeps the last `limit` items of every
/// other type: messages and their outcomes, other events, changes to member lists, locks, waits, pauses and
/// faults. Texts are at most a few hundred bytes long. Evicted items are counted. All processes are kept, as
/// in the [`World`].
#[derive(Debug)]
pub struct Recording {
    pub(crate) processes: BTreeMap<NodeIndex, Process>,
    pub(crate) flights: Flights,
    pub(crate) events: Recent<RunEvent>,
    /// Messages and their outcomes. They have their own list so that busy users cannot displace other events.
    pub(crate) traffic: Recent<RunEvent>,
    pub(crate) changes: Recent<Change>,
    pub(crate) faults: Recent<FaultPeriod>,
    pub(crate) pauses: Recent<Pause>,
    /// Periods in which processes held locks, according to both their local leases and their leaders' tables.
    pub(crate) locks: Recent<LockPeriod>,
    pub(crate) waits: Recent<Wait>,
    open_periods: OpenPeriods,
    pub(crate) hosts: usize,
    /// Time of the last event.
    pub(crate) end: Duration,
    /// Datagrams in flight: the number of each datagram, and the number of its flight.
    in_transit: BTreeSet<(u64, u64)>,
}

impl Recording {
    /// Creates an empty recording that keeps `limit` items of each type. A limit of 20,000 gives a page of a
    /// few megabytes, which a browser draws easily.
    pub fn new(limit: usize) -> Self {
        Self {
            processes: BTreeMap::new(),
            flights: Flights::new(limit),
            events: Recent::new(limit),
            traffic: Recent::new(limit),
            changes: Recent::new(limit),
            faults: Recent::new(limit),
            pauses: Recent::new(limit),
            locks: Recent::new(limit),
            open_periods: OpenPeriods::default(),
            waits: Recent::new(limit),
            hosts: 0,
            end: Duration::ZERO,
            in_transit: BTreeSet::new(),
        }
    }

    /// Returns the number of recorded datagrams, including copies and replays.
    pub fn datagrams(&self) -> usize {
        self.flights.iter().len()
    }

    /// Returns the number of recorded events: messages, commands, starts and ends of processes, and
    /// everything else except datagrams.
    pub fn events(&self) -> usize {
        self.events.items.len() + self.traffic.items.len()
    }

    /// Returns the number of datagrams and events that were removed because of the limit.
    pub const fn removed_count(&self) -> u64 {
        self.flights.removed_count() + self.events.removed_count + self.traffic.removed_count
    }

    /// Returns the label of a process.
    fn label(&self, node: NodeIndex) -> String {
        self.processes
            .get(&node)
            .map_or_else(|| "?".to_owned(), |process| process.label.clone())
    }

    /// Returns the label of the next process on a host.
    fn next_label(&self, host: Host) -> String {
        let earlier = self.processes.values().filter(|process| process.host == host);
        text::label(host, earlier.count())
    }

    fn record_event(
        &mut self,
        node: Option<NodeIndex>,
        class: Class,
        label: impl Into<String>,
        detail: impl Into<String>,
    ) {
        let list = match class {
            Class::Message | Class::Outcome | Class::Failure => &mut self.traffic,
            _ => &mut self.events,
        };
        list.push(RunEvent {
            at: self.end,
            node,
            class,
            label: text::short(label.into()),
            detail: text::short(detail.into()),
        });
    }

    fn record_description(&mut self, node: NodeIndex, description: Description) {
        let Description { class, label, detail } = description;
        self.record_event(Some(node), class, label, detail);
    }

    fn started(&mut self, world: &World, node: NodeIndex, config: &Config) {
        let process = world.process(node);
        let recorded = Process {
            host: process.host,
            label: self.next_label(process.host),
            name: config.name.clone(),
            id: process.id.to_string(),
            addr: process.addr.to_string(),
            role: config.role,
            member: process.member,
            started: self.end,
            leaving: None,
            ended: None,
            before: View::default(),
            now: View::default(),
            drops: Vec::new(),
        };

        let detail = text::started(node, &recorded, config);
        self.processes.insert(node, recorded);
        self.record_event(Some(node), Class::Process, "started", detail);
    }

    fn stopped(&mut self, node: NodeIndex) {
        let end = self.end;
        let Some(process) = self.processes.get_mut(&node) else {
            return;
        };

        process.ended = Some(end);
        let label = if process.leaving.is_some() {
            "gone"
        } else {
            "crashed"
        };

        self.end_local_leases(node);
        self.end_waits(node);
        self.record_event(Some(node), Class::Process, label, "");
    }

    fn sent(&mut self, world: &World, datagram: &Datagram, fate: Fate) {
        let host = |node: NodeIndex| world.process(node).host;
        let from = match datagram.provenance {
            Provenance::Replayed | Provenance::Foreign => None,
            _ => datagram.sender.map(host),
        };
        let addressed_host = host_of(datagram.to).filter(|host| host.0 < world.host_count());
        let flight = Flight {
            datagram: *datagram,
            from,
            to: world.process_at(datagram.to).map(host).or(addressed_host),
            sent: self.end,
            fate,
            arrival: None,
        };

        if matches!(fate, Fate::Arrives(_) | Fate::Waits) {
            self.in_transit
                .insert((datagram.number, self.flights.next_number()));
        }
        if let Some((number, evicted)) = self.flights.push(flight) {
            self.in_transit.remove(&(evicted.datagram.number, number));
        }
    }

    /// Ends the flight of a datagram. Identical copies end in the order of their arrival times.
    fn record_arrival(&mut self, world: &World, datagram: &Datagram, arrival: Arrival) {
        let copies = self
            .in_transit
            .range((datagram.number, 0)..=(datagram.number, u64::MAX));
        let due = |number: u64| {
            let flight = self
                .flights
                .get(number)
                .filter(|flight| flight.datagram == *datagram)?;
            match flight.fate {
                Fate::Arrives(at) => Some(at.saturating_since(START)),
                _ => Some(Duration::MAX),
            }
        };
        let first = copies
            .filter_map(|&(_, number)| Some((due(number)?, number)))
            .min();
        let Some((_, number)) = first else { return };

        self.in_transit.remove(&(datagram.number, number));
        if let Some(flight) = self.flights.get_mut(number) {
            if let Some(node) = arrival.node {
                flight.to = Some(world.process(node).host);
            }
            flight.arrival = Some(arrival);
        }
    }

    /// Returns the reasons for all drops since the process finished handling its last input.
    fn dropped(&self, world: &World, node: NodeIndex) -> Vec<DropReason> {
        let Some(process) = self.processes.get(&node) else {
            return Vec::new();
        };
        let Some(core_node) = world.process(node).node() else {
            return Vec::new();
        };

        let count_before = |reason| {
            process
                .drops
                .iter()
                .find(|&&(dropped_for, _)| dropped_for == reason)
                .map_or(0, |&(_, count)| count)
        };
        core_node
            .stats()
            .drops()
            .filter(|&(reason, count)| count > count_before(reason))
            .map(|(reason, _)| reason)
            .collect()
    }

    /// Records the changes in the view of a process.
    fn record_view(&mut self, world: &World, node: NodeIndex) {
        let Some(process) = self.processes.get_mut(&node) else {
            return;
        };
        let Some(core_node) = world.process(node).node() else {
            return;
        };

        copy_drops(&mut process.drops, core_node.stats());
        self.set_view(node, View::of(world, core_node));
    }

    fn set_view(&mut self, node: NodeIndex, view: View) {
        let Some(process) = self.processes.get_mut(&node) else {
            return;
        };
        if view == process.now {
            return;
        }

        let old = std::mem::replace(&mut process.now, view.clone());
        for update in old.updates_to(&view) {
            let evicted = self.changes.push(Change {
                at: self.end,
                node,
                update,
            });

            // Fold an evicted change into the initial view, so that the remaining changes still add up.
            if let Some(evicted) = evicted
                && let Some(process) = self.processes.get_mut(&evicted.node)
            {
                process.before.apply(evicted.update);
            }
        }
    }

    fn event(&mut self, world: &World, node: NodeIndex, event: &Event) {
        let description = text::event(event, |id| self.label_of(world, id));
        self.record_description(node, description);
        if let Event::Lock(event) = event {
            self.record_lock_event(node, event);
        }
    }

    fn command(&mut self, world: &World, node: NodeIndex, command: &Command) {
        if *command == Command::Leave
            && let Some(process) = self.processes.get_mut(&node)
        {
            process.leaving.get_or_insert(self.end);
        }
        if let Command::Lock {
            request,
            result: Ok(id),
        } = command
        {
            self.start_wait(node, *id, &request.key);
        }

        let description = text::command(command, |id| self.label_of(world, id));
        self.record_description(node, description);
    }

    /// Returns the label of the process with this id, or else the id.
    fn label_of(&self, world: &World, id: quorate_core::NodeId) -> String {
        world
            .find(id)
            .map_or_else(|| format!("{id:?}"), |node| self.label(node))
    }

    fn paused(&mut self, node: NodeIndex) {
        self.pauses.push(Pause {
            node,
            from: self.end,
            to: None,
        });
        self.record_event(Some(node), Class::Process, "paused", "");
    }

    fn resumed(&mut self, node: NodeIndex) {
        let open = |pause: &&mut Pause| pause.node == node && pause.to.is_none();
        if let Some(pause) = self.pauses.items.iter_mut().rev().find(open) {
            pause.to = Some(self.end);
        }
        self.record_event(Some(node), Class::Process, "goes on", "");
    }

    fn fault_began(&mut self, number: usize, kind: FaultKind) {
        self.record_fault_event(kind, "begins");
        self.faults.push(FaultPeriod {
            number,
            kind,
            began: self.end,
            ended: None,
        });
    }

    fn fault_ended(&mut self, number: usize) {
        let Some(period) = self
            .faults
            .items
            .iter_mut()
            .rev()
            .find(|period| period.number == number)
        else {
            return;
        };

        period.ended = Some(self.end);
        let kind = period.kind;
        self.record_fault_event(kind, "ends");
    }

    fn record_fault_event(&mut self, kind: FaultKind, verb: &str) {
        self.flights.mark_fault();
        let label = format!("{} {verb}", kind.name());
        self.record_event(None, Class::Fault, label, kind.to_string());
    }
}

/// Copies the counters into existing memory, so that most calls do not allocate.
fn copy_drops(drops: &mut Drops, stats: &Stats) {
    drops.clear();
    drops.extend(stats.drops());
}

impl Observer for Recording {
    fn name(&self) -> &'static str {
        "recording"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        self.end = world.elapsed();
        self.hosts = world.host_count();

        match *sim_event {
            SimEvent::FrameSent { .. } | SimEvent::FrameReceived { .. } => {}
            SimEvent::Started { node, config } => self.started(world, node, config),
            SimEvent::Stopped { node } => self.stopped(node),
            SimEvent::Paused { node } => self.paused(node),
            SimEvent::Resumed { node } => self.resumed(node),
            SimEvent::FaultBegan { number, kind } => self.fault_began(number, kind),
            SimEvent::FaultEnded { number } => self.fault_ended(number),
            SimEvent::Healed => self.record_event(None, Class::Fault, "healed", "all faults have ended"),
            SimEvent::Sent { datagram, fate } => self.sent(world, datagram, fate),
            SimEvent::Undelivered { datagram } => {
                let arrival = Arrival {
                    at: self.end,
                    node: None,
                    received_before: false,
                    opened: false,
                    dropped: Vec::new(),
                };
                self.record_arrival(world, datagram, arrival);
            }
            SimEvent::Arrived {
                node,
                datagram,
                received_before,
                opened,
            } => {
                let arrival = Arrival {
                    at: self.end,
                    node: Some(node),
                    received_before,
                    opened,
                    dropped: self.dropped(world, node),
                };
                self.record_arrival(world, datagram, arrival);
            }
            SimEvent::Event { node, event } => self.event(world, node, event),
            SimEvent::Message { node, message } => {
                let description = text::message(message, |id| self.label_of(world, id));
                self.record_description(node, description);
            }
            SimEvent::Command { node, command } => self.command(world, node, command),
            SimEvent::Note { node, text } => self.record_event(node, Class::Note, text, ""),
            SimEvent::Settled { node } => {
                self.record_view(world, node);
                self.record_table(world, node);
            }
            SimEvent::RecordStored { node, record } => {
                self.record_event(
                    Some(node),
                    Class::Outcome,
                    "writes to the witness",
                    record.to_owned(),
                );
            }
            // Timers and witness calls are frequent and mostly have no visible effect. A deletion is already
            // recorded as a fault.
            SimEvent::Woke { .. }
            | SimEvent::WitnessCalled { .. }
            | SimEvent::WitnessAnswered { .. }
            | SimEvent::RecordMoved { .. }
            | SimEvent::RecordDeleted => {}
        }
        Ok(())
    }
}
