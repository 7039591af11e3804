//! The turn of a process: its timers and its application run, and the simulator executes the outputs of its node.

use super::Sim;
use crate::app::{App, Cx};
use crate::fault::Host;
use crate::network::head;
use crate::observe::{Command, Datagram, Fate, Provenance, SimEvent};
use crate::world::{NodeIndex, host_of};
use quorate_core::{Duration, Event, Instant, Node, ResolveId};
use quorate_driver::journal::Entry;
use std::cmp::Reverse;
use std::hash::Hash as _;
use std::net::SocketAddr;

/// Maximum number of waiting datagrams that a process handles before its timers get a turn.
const BATCH: usize = 32;

impl<A: App> Sim<A> {
    /// Executes everything that is due for a process: first waiting datagrams, then timers, as a real driver does.
    pub(super) fn run_due(&mut self, index: NodeIndex) {
        if self.slots[index.0].tasks.is_some() {
            return self.run_due_tasks(index);
        }
        loop {
            let process = &self.world.processes[index.0];
            let slot = &mut self.slots[index.0];
            if process.paused.is_some() || process.ended.is_some() || self.world.now < slot.busy_until {
                break;
            }
            let local = self.world.clock(process.host);
            let due = |at: Option<Instant>| at.is_some_and(|at| at <= local);
            let node_due = due(process.node().and_then(Node::poll_timeout));
            let app_due = due(slot.timer);
            if (slot.batch < BATCH || !(node_due || app_due))
                && let Some(in_flight) = slot.inbox.pop_front()
            {
                slot.batch += 1;
                self.deliver(index, in_flight);
            } else if node_due {
                slot.batch = 0;
                self.wake(index, local);
            } else if app_due {
                slot.timer = None;
                self.call_app(index, App::timeout);
                self.flush(index);
            } else {
                break;
            }
        }
        self.rearm(index);
    }

    fn wake(&mut self, index: NodeIndex, local: Instant) {
        let _span = self.enter_span(index);
        let wall = self.world.wall(self.world.process(index).host);
        let slot = &mut self.slots[index.0];
        let Some(node) = self.world.processes[index.0].node_mut() else {
            return;
        };
        let late = node
            .poll_timeout()
            .map_or(Duration::ZERO, |due| local.saturating_since(due));
        node.set_wall(local, wall);
        node.handle_timeout(local);
        slot.busy_until = self.world.now + slot.cost;
        slot.wakes += 1;
        self.handled += 1;
        self.notify(&SimEvent::Woke { node: index, late });
        self.flush(index);
    }

    /// Calls the application of a process, and handles its reports.
    pub(super) fn call_app<T>(
        &mut self,
        index: NodeIndex,
        call: impl FnOnce(&mut A, &mut Cx<'_>) -> T,
    ) -> Option<T> {
        let _span = self.enter_span(index);
        let slot = &mut self.slots[index.0];
        let process = &mut self.world.processes[index.0];
        let clock = &self.world.hosts[process.host.0].clock;
        let (now, wall) = (clock.read(self.world.now), clock.wall(self.world.now));
        let node = process.node_mut()?;
        let result = call(
            &mut slot.app,
            &mut Cx {
                node,
                now,
                wall,
                true_time: self.world.now,
                timer: &mut slot.timer,
                rng: &mut slot.rng,
                reports: &mut self.reports,
            },
        );
        self.report_journal(index);
        if !self.reports.is_empty() {
            self.report();
        }
        Some(result)
    }

    /// Reports the new entries of a node's journal to the observers. Returns whether there were any.
    pub(super) fn report_journal(&mut self, index: NodeIndex) -> bool {
        let node = self.world.processes[index.0].node_mut();
        let Some(node) = node.filter(|node| node.has_journal()) else {
            return false;
        };
        let mut journal = std::mem::take(&mut self.journal);
        node.take_journal(&mut journal);
        for entry in journal.drain(..) {
            self.report_entry(index, &entry);
        }
        self.journal = journal;
        true
    }

    pub(super) fn report_entry(&mut self, node: NodeIndex, entry: &Entry) {
        match entry {
            Entry::Command(command) => {
                if *command == Command::Leave {
                    let now = self.world.now;
                    self.world.processes[node.0].leaving.get_or_insert(now);
                }
                self.notify(&SimEvent::Command { node, command });
            }
            &Entry::Woke(late) => {
                let slot = &mut self.slots[node.0];
                slot.busy_until = self.world.now + slot.cost;
                slot.wakes += 1;
                self.handled += 1;
                self.notify(&SimEvent::Woke { node, late });
            }
            Entry::Event(event) => {
                self.trace.number(node.0 as u64);
                event.hash(&mut self.trace);
                self.notify(&SimEvent::Event { node, event });
            }
            Entry::Message(message) => {
                self.trace.bytes(&message.payload);
                self.notify(&SimEvent::Message { node, message });
            }
        }
    }

    pub(super) fn report(&mut self) {
        let reports = std::mem::take(&mut self.reports);
        for name in reports.covered {
            *self.covered.entry(name).or_default() += 1;
        }
        if let Some(message) = reports.failure {
            self.report_violation("app", message);
        }
    }

    /// Executes all outputs of a node: events, messages, name lookups and datagrams.
    pub(super) fn flush(&mut self, index: NodeIndex) {
        let _span = self.enter_span(index);
        if self.world.process(index).is_driven() {
            return self.wake_driver(index);
        }
        let was_running = self.is_running(index);
        let mut buf = std::mem::take(&mut self.buf);
        while self.flush_one(index, &mut buf) {}
        self.buf = buf;
        // A node that has left keeps its last state, for example that of a leader. Rules about time do not hold for it.
        if was_running {
            self.notify(&SimEvent::Settled { node: index });
        }
        self.rearm(index);
    }

    /// Executes one output of a node. Returns whether there may be more.
    fn flush_one(&mut self, index: NodeIndex, buf: &mut Vec<u8>) -> bool {
        let process = &mut self.world.processes[index.0];
        if process.paused.is_some() {
            return false;
        }
        let host = process.host;
        let local = self.world.hosts[host.0].clock.read(self.world.now);
        let Some(node) = process.node_mut() else {
            return false;
        };
        if let Some(event) = node.poll_event() {
            self.trace.number(index.0 as u64);
            event.hash(&mut self.trace);
            self.notify(&SimEvent::Event {
                node: index,
                event: &event,
            });
            if event == Event::LeaveDone {
                self.end(index);
            }
            self.call_app(index, |app, cx| app.event(cx, event));
            return true;
        }
        if self.slots[index.0].reads()
            && let Some(message) = node.poll_message(local)
        {
            self.trace.bytes(&message.payload);
            self.notify(&SimEvent::Message {
                node: index,
                message: &message,
            });
            self.call_app(index, |app, cx| {
                if !message.is_request {
                    cx.reply(message.reply_to, "");
                }
                app.message(cx, message);
            });
            return true;
        }
        // The node may have read a notice in place of a message.
        if node.has_events() {
            return true;
        }
        if let Some(request) = node.poll_resolve() {
            let (addrs, after) = self.dns.resolve(&request.host);
            if after.is_zero() {
                node.handle_resolved(local, request.id, &addrs);
            } else {
                self.agenda
                    .resolved(self.world.now + after, index, request.id, addrs);
            }
            return true;
        }
        let Some(path) = node.poll_transmit(local, buf) else {
            return self.exchange_with_witness(index);
        };
        self.send(index, path.remote, buf, false);
        true
    }

    pub(super) fn send(&mut self, sender: NodeIndex, to: SocketAddr, payload: &[u8], lost: bool) {
        self.trace.number(self.world.now.as_nanos());
        self.trace.bytes(payload);
        let from = self.world.process(sender).addr;
        let datagram = Datagram {
            number: self.network.number(),
            sender: Some(sender),
            recipient: self.world.process_at(to),
            from,
            to,
            len: payload.len(),
            head: head(payload),
            provenance: Provenance::Original,
        };
        self.report_frames(sender, datagram.recipient.unwrap_or(sender), payload, true);
        if let Some(recipient) = datagram.recipient {
            self.aim_faults(sender, recipient, |frame| frame.is_in(payload));
        }
        let path = (Some(self.world.process(sender).host), self.host_at(to));
        if lost {
            self.network.fates.push((datagram, Fate::Lost));
        } else {
            self.network.send(self.world.now, path, datagram, payload);
        }
        self.report_fates();
    }

    /// Returns the host of the process that has this address, or else the host that the address belongs to.
    pub(super) fn host_at(&self, addr: SocketAddr) -> Option<Host> {
        let host = self
            .world
            .process_at(addr)
            .map(|index| self.world.process(index).host);
        host.or_else(|| host_of(addr))
    }

    pub(super) fn report_fates(&mut self) {
        let mut fates = std::mem::take(&mut self.network.fates);
        for (datagram, fate) in fates.drain(..) {
            self.notify(&SimEvent::Sent {
                datagram: &datagram,
                fate,
            });
        }
        self.network.fates = fates;
    }

    pub(super) fn resolved(&mut self, index: NodeIndex, id: ResolveId, addrs: &[SocketAddr]) {
        let _span = self.enter_span(index);
        let process = &mut self.world.processes[index.0];
        let local = self.world.hosts[process.host.0].clock.read(self.world.now);
        if let Some(node) = process.node_mut() {
            node.handle_resolved(local, id, addrs);
            self.flush(index);
        }
    }

    pub(super) fn rearm(&mut self, index: NodeIndex) {
        if self.slots[index.0].tasks.is_some() {
            return self.rearm_tasks(index);
        }
        let slot = &mut self.slots[index.0];
        let process = &self.world.processes[index.0];
        // The timers of a paused process wait. They are armed again when it continues.
        let runs = process.paused.is_none() && process.ended.is_none();
        let Some(node) = process.node().filter(|_| runs) else {
            return;
        };
        let deadline = match (node.poll_timeout(), slot.timer) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        let due = deadline.and_then(|at| self.world.hosts[process.host.0].clock.due(at));
        let at = match (due, slot.inbox.is_empty()) {
            (_, false) => self.world.now,
            (Some(due), true) => due,
            (None, true) => return,
        };
        self.arm(index, at);
    }

    pub(super) fn arm(&mut self, index: NodeIndex, at: Instant) {
        let slot = &mut self.slots[index.0];
        let at = at.max(self.world.now).max(slot.busy_until);
        if slot.armed_at.is_none_or(|armed| at < armed) {
            slot.armed_at = Some(at);
            self.timers.push(Reverse((at, index)));
        }
    }
}
