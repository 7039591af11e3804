//! A process's turn: its timers and its application run, and the simulator processes its node's output.

use super::{Direction, Sim, Timer};
use crate::app::{App, Cx};
use crate::dns::Resolution;
use crate::fault::Host;
use crate::network::{Path, Transmission, head};
use crate::observe::{Command, Datagram, Fate, Provenance, SimEvent};
use crate::program::Egress;
use crate::world::{NodeIndex, host_of};
use quorate_core::{Duration, Event, Instant, Message, Node, ResolveId};
use quorate_driver::journal::Entry;
use std::cmp::Reverse;
use std::hash::Hash as _;
use std::net::SocketAddr;

/// Maximum number of waiting datagrams that a process handles before its timers get a turn.
const BATCH: usize = 32;

impl<A: App> Sim<A> {
    /// Executes everything that is due for a process. Its node handles waiting datagrams before its timer, as
    /// with a real driver. The seed chooses when the application's timer fires among those.
    pub(super) fn run_due(&mut self, index: NodeIndex) {
        if self.slots[index.0].tasks.is_some() {
            self.run_due_tasks(index);
            return;
        }

        while self.is_running(index) && !self.is_blocked(index) {
            let process = &self.world.processes[index.0];
            let slot = &mut self.slots[index.0];
            let local = self.world.clock(process.host);
            let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= local);
            let node_due = is_due(process.node().and_then(Node::poll_timeout));
            let app_due = is_due(slot.timer);

            let node_has_input = node_due || !slot.inbox.is_empty();
            let app_goes_first = app_due && (!node_has_input || self.order.one_in(2));

            // A flood of datagrams must not starve the node's timer.
            let timer_goes_first = node_due && slot.batch >= BATCH;

            if app_goes_first {
                slot.timer = None;
                self.call_app(index, App::timeout);
                self.flush(index);
            } else if !timer_goes_first && let Some(in_flight) = slot.inbox.pop_front() {
                slot.batch += 1;
                self.deliver(index, in_flight);
            } else if node_due {
                slot.batch = 0;
                self.wake(index, local);
            } else {
                break;
            }
        }

        self.rearm(index);
    }

    /// Fires a node's timer. `local` is the time on its host's clock.
    fn wake(&mut self, index: NodeIndex, local: Instant) {
        let _span = self.enter_span(index);
        let wall = self.world.wall(self.world.process(index).host);
        let Some(node) = self.world.processes[index.0].node_mut() else {
            return;
        };

        let late = node
            .poll_timeout()
            .map_or(Duration::ZERO, |due| local.saturating_since(due));
        node.set_wall(local, wall);
        node.handle_timeout(local);

        self.report_wake(index, late);
        self.flush(index);
    }

    /// Reports that a node's timer has fired. The process is now busy with it.
    fn report_wake(&mut self, node: NodeIndex, late: Duration) {
        let slot = &mut self.slots[node.0];
        slot.busy_until = self.world.now + slot.cost;
        slot.wakes += 1;
        self.handled += 1;
        self.notify(&SimEvent::Woke { node, late });
    }

    /// Calls a process's application, and handles its reports. Returns `None` if the process has no node any
    /// more.
    pub(super) fn call_app<T>(
        &mut self,
        index: NodeIndex,
        call: impl FnOnce(&mut A, &mut Cx<'_>) -> T,
    ) -> Option<T> {
        let _span = self.enter_span(index);
        let slot = &mut self.slots[index.0];
        let process = &mut self.world.processes[index.0];
        let clock = &self.world.hosts[process.host.0].clock;

        let mut cx = Cx {
            node: process.node_mut()?,
            now: clock.read(self.world.now),
            wall: clock.wall(self.world.now),
            true_time: self.world.now,
            timer: &mut slot.timer,
            rng: &mut slot.rng,
            reports: &mut self.reports,
        };
        let result = call(&mut slot.app, &mut cx);

        self.report_journal(index);
        if !self.reports.is_empty() {
            self.handle_app_reports();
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
                if let Some(jobs) = &mut self.jobs {
                    jobs.on_command(node, command);
                }
                self.notify(&SimEvent::Command { node, command });
            }
            Entry::Woke(late) => self.report_wake(node, *late),
            Entry::Event(event) => self.report_event(node, event),
            Entry::Message(message) => self.report_message(node, message),
        }
    }

    fn report_event(&mut self, node: NodeIndex, event: &Event) {
        self.trace.number(node.0 as u64);
        event.hash(&mut self.trace);
        self.notify(&SimEvent::Event { node, event });
    }

    fn report_message(&mut self, node: NodeIndex, message: &Message) {
        self.trace.bytes(&message.payload);
        self.notify(&SimEvent::Message { node, message });
    }

    fn handle_app_reports(&mut self) {
        let reports = std::mem::take(&mut self.reports);
        for name in reports.covered {
            *self.covered.entry(name).or_default() += 1;
        }
        if let Some(message) = reports.failure {
            self.report_violation("app", message);
        }
    }

    /// Processes all of a node's output: events, messages, name lookups and datagrams.
    pub(super) fn flush(&mut self, index: NodeIndex) {
        let _span = self.enter_span(index);
        if self.world.process(index).is_driven() {
            // The driver polls the node itself.
            self.wake_driver(index);
            return;
        }

        let was_running = self.is_running(index);
        let mut buf = std::mem::take(&mut self.buf);
        while self.flush_one(index, &mut buf) {}
        self.buf = buf;

        // A node that has left keeps its last state, for example as a leader. Timing rules don't apply to it,
        // so don't report it.
        if was_running {
            self.notify(&SimEvent::Settled { node: index });
        }
        self.rearm(index);
    }

    /// Processes one output of a node. Returns whether there may be more.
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
            self.report_event(index, &event);
            if event == Event::LeaveDone {
                self.end(index);
            }
            self.call_app(index, |app, cx| app.event(cx, event));
            return true;
        }

        if self.slots[index.0].reads()
            && let Some(message) = node.poll_message(local)
        {
            self.report_message(index, &message);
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
            let Resolution { addrs, delay } = self.resolve(index, &request.host);
            if !delay.is_zero() {
                self.agenda
                    .resolved(self.world.now + delay, index, request.id, addrs);
            } else if let Some(node) = self.world.processes[index.0].node_mut() {
                node.handle_resolved(local, request.id, Ok(&addrs));
            }
            return true;
        }

        let Some(path) = node.poll_transmit(local, buf) else {
            return self.exchange_with_witness(index);
        };
        self.send(index, path.remote, buf, Egress::Passed);
        true
    }

    /// Hands a process's datagram to the network, and reports it to the observers.
    pub(super) fn send(&mut self, sender: NodeIndex, to: SocketAddr, payload: &[u8], egress: Egress) {
        self.trace.number(self.world.now.as_nanos());
        self.trace.bytes(payload);

        let from = self.world.process(sender).addr;
        let datagram = Datagram {
            number: self.network.next_number(),
            sender: Some(sender),
            recipient: self.world.process_at(to),
            from,
            to,
            len: payload.len(),
            head: head(payload),
            provenance: Provenance::Original,
        };

        self.report_frames(
            sender,
            datagram.recipient.unwrap_or(sender),
            payload,
            Direction::Sent,
        );
        if let Some(recipient) = datagram.recipient {
            self.aim_faults(sender, recipient, |frame| frame.is_in(payload));
        }

        let path = Path {
            from: Some(self.world.process(sender).host),
            to: self.host_at(to),
        };
        match egress {
            Egress::Passed => self.network.send(self.world.now, path, datagram, payload),
            Egress::Dropped => self.network.add_fate(datagram, Fate::Lost),
        }
        self.report_fates();
    }

    /// Returns the host of the process that has this address, or else the host that the address belongs to.
    pub(super) fn host_at(&self, addr: SocketAddr) -> Option<Host> {
        match self.world.process_at(addr) {
            Some(index) => Some(self.world.process(index).host),
            None => host_of(addr),
        }
    }

    pub(super) fn report_fates(&mut self) {
        let mut fates = std::mem::take(&mut self.network.fates);
        for Transmission { datagram, fate } in fates.drain(..) {
            self.notify(&SimEvent::Sent {
                datagram: &datagram,
                fate,
            });
        }
        self.network.fates = fates;
    }

    /// Delivers the result of a delayed lookup to a node without a driver.
    pub(super) fn resolved(&mut self, index: NodeIndex, id: ResolveId, addrs: &[SocketAddr]) {
        let _span = self.enter_span(index);
        let process = &mut self.world.processes[index.0];
        let local = self.world.hosts[process.host.0].clock.read(self.world.now);
        if let Some(node) = process.node_mut() {
            node.handle_resolved(local, id, Ok(addrs));
            self.flush(index);
        }
    }

    /// Schedules a process's next turn, for its earliest timer or for input that is waiting.
    pub(super) fn rearm(&mut self, index: NodeIndex) {
        let slot = &self.slots[index.0];
        if slot.tasks.is_some() {
            self.rearm_tasks(index);
            return;
        }

        // A paused process's timers are armed again when it resumes.
        let process = &self.world.processes[index.0];
        if process.paused.is_some() || process.ended.is_some() {
            return;
        }
        let Some(node) = process.node() else {
            return;
        };

        let deadline = match (node.poll_timeout(), slot.timer) {
            (Some(node_at), Some(app_at)) => Some(node_at.min(app_at)),
            (node_at, app_at) => node_at.or(app_at),
        };
        let due = deadline.and_then(|at| self.world.hosts[process.host.0].clock.due(at));

        if !slot.inbox.is_empty() {
            self.arm(index, self.world.now);
        } else if let Some(due) = due {
            self.arm(index, due);
        }
    }

    /// Schedules a turn for the true time `at`, or for when the process is no longer busy. Does nothing if an
    /// earlier turn is already scheduled.
    pub(super) fn arm(&mut self, index: NodeIndex, at: Instant) {
        let slot = &mut self.slots[index.0];
        let at = at.max(self.world.now).max(slot.busy_until);
        if slot.armed_at.is_none_or(|armed| at < armed) {
            slot.armed_at = Some(at);
            self.timers.push(Reverse(Timer {
                at,
                rank: self.order.below(u64::MAX),
                process: index,
            }));
        }
    }
}
