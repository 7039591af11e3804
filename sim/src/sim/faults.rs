//! Faults: their start, their end, and their effects while they last.

use super::Sim;
use super::processes::Membership;
use super::witness::InTransit;
use crate::app::App;
use crate::fault::{Difference, Fault, FaultKind, Host, WitnessFault, zone_name};
use crate::frame::FrameType;
use crate::log;
use crate::network::Path;
use crate::observe::{Datagram, Provenance, SimEvent};
use crate::program::Lookup;
use crate::random::Random;
use crate::schedule::MAX_HOSTS;
use crate::world::{ATTACKER, NodeIndex, START, home_of};
use quorate_core::{Config, Duration, Instant, KeyRing, LockMode, Locks, ResolveId, Role, SecretKey, Tuning};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Interval at which a start is retried while the previous process is still leaving.
const RETRY: Duration = Duration::from_millis(100);
/// Faults keep the order of their schedule. Any other action is as likely to precede them as to follow them.
const FAULT_RANK: u64 = u64::MAX / 2;

/// An action that is scheduled for a known time.
#[derive(Debug)]
enum ScheduledAction {
    /// A member's process starts on its host.
    Start(Host),
    /// A process is killed, unless it has obeyed the stop signal.
    Kill(NodeIndex),
    Begin(Fault),
    /// The fault with this number ends.
    End(usize),
    /// One step of a multi-step fault.
    Step {
        fault: usize,
        step: u32,
    },
    /// A lookup completes for a node without a driver.
    Resolved {
        node: NodeIndex,
        id: ResolveId,
        addrs: Vec<SocketAddr>,
    },
    /// A lookup completes for a program.
    LookupDone {
        lookup: Lookup,
        addrs: Vec<SocketAddr>,
    },
    /// A process's call reaches the witness, or the answer reaches the process.
    Witness {
        node: NodeIndex,
        arrival: InTransit,
    },
    /// A process gets an ICMP error about the destination `to`.
    Hint {
        node: NodeIndex,
        to: SocketAddr,
    },
}

impl ScheduledAction {
    const fn is_fault(&self) -> bool {
        matches!(self, Self::Begin(_) | Self::End(_) | Self::Step { .. })
    }
}

/// The place of an action in the [`Agenda`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    at: Instant,
    /// A random number, which orders the actions of one instant. All faults have [`FAULT_RANK`].
    rank: u64,
    /// Counts the actions as they are added.
    number: u64,
}

/// A fault in progress.
#[derive(Debug)]
struct ActiveFault {
    number: usize,
    kind: FaultKind,
    /// The processes that were started for this fault.
    extra_processes: Vec<NodeIndex>,
}

/// Scheduled actions, and the faults in progress.
#[derive(Debug)]
pub(super) struct Agenda {
    actions: BTreeMap<Place, ScheduledAction>,
    order: Random,
    /// The time of the first action, cached.
    next: Option<Instant>,
    action_count: u64,
    /// Faults that wait for their frame.
    aimed: Vec<Fault>,
    active: Vec<ActiveFault>,
    /// All faults that have begun, indexed by their numbers.
    begun: Vec<Fault>,
    /// Number of rotation steps so far, three for each key.
    rotation: u32,
    /// Number of unused addresses that have been handed out.
    rebinds: u16,
    /// The `max_ttl` of new processes, if a fault has changed it.
    max_ttl: Option<Duration>,
}

impl Agenda {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            actions: BTreeMap::new(),
            order: Random::new(seed, "order of actions", 0),
            next: None,
            action_count: 0,
            aimed: Vec::new(),
            active: Vec::new(),
            begun: Vec::new(),
            rotation: 0,
            rebinds: 0,
            max_ttl: None,
        }
    }

    #[inline]
    pub(super) fn next_at(&self) -> Instant {
        self.next.unwrap_or(Instant::FAR_FUTURE)
    }

    fn add(&mut self, at: Instant, action: ScheduledAction) {
        let rank = if action.is_fault() {
            FAULT_RANK
        } else {
            self.order.below(u64::MAX)
        };
        self.action_count += 1;
        let number = self.action_count;

        self.actions.insert(Place { at, rank, number }, action);
        self.update_next();
    }

    fn update_next(&mut self) {
        self.next = self.actions.keys().next().map(|place| place.at);
    }

    /// Schedules `count` steps of the fault with this number, spread evenly over `duration`.
    fn add_steps(&mut self, fault: usize, start: Instant, duration: Duration, count: u32) {
        for step in 0..count {
            self.add(
                start + duration / count * step,
                ScheduledAction::Step { fault, step },
            );
        }
    }

    pub(super) fn start(&mut self, at: Instant, host: Host) {
        self.add(at, ScheduledAction::Start(host));
    }

    pub(super) fn kill(&mut self, at: Instant, node: NodeIndex) {
        self.add(at, ScheduledAction::Kill(node));
    }

    /// Returns whether the start of a process is scheduled.
    pub(super) fn has_start(&self) -> bool {
        self.actions
            .values()
            .any(|action| matches!(action, ScheduledAction::Start(_)))
    }

    /// Returns whether the start of a process is scheduled on this host.
    fn has_start_on(&self, host: Host) -> bool {
        self.actions
            .values()
            .any(|action| matches!(action, ScheduledAction::Start(other) if *other == host))
    }

    pub(super) fn fault(&mut self, fault: Fault) {
        self.add(START + fault.at, ScheduledAction::Begin(fault));
    }

    pub(super) fn resolved(&mut self, at: Instant, node: NodeIndex, id: ResolveId, addrs: Vec<SocketAddr>) {
        self.add(at, ScheduledAction::Resolved { node, id, addrs });
    }

    pub(super) fn lookup_done(&mut self, at: Instant, lookup: Lookup, addrs: Vec<SocketAddr>) {
        self.add(at, ScheduledAction::LookupDone { lookup, addrs });
    }

    pub(super) fn witness(&mut self, at: Instant, node: NodeIndex, arrival: InTransit) {
        self.add(at, ScheduledAction::Witness { node, arrival });
    }

    pub(super) fn hint(&mut self, at: Instant, node: NodeIndex, to: SocketAddr) {
        self.add(at, ScheduledAction::Hint { node, to });
    }

    fn take(&mut self) -> Option<ScheduledAction> {
        let action = self.actions.pop_first().map(|(_, action)| action);
        self.update_next();
        action
    }

    /// Returns whether any active fault matches.
    fn any(&self, matches: impl FnMut(&FaultKind) -> bool) -> bool {
        self.active.iter().map(|active| &active.kind).any(matches)
    }

    /// Returns what `select` returns for the latest active fault that it accepts.
    fn last<T>(&self, select: impl FnMut(&FaultKind) -> Option<T>) -> Option<T> {
        self.active
            .iter()
            .rev()
            .map(|active| &active.kind)
            .find_map(select)
    }
}

/// Returns the keys after this number of rotation steps. A rotation first accepts the new key, then encrypts
/// with it, and then removes the old one.
fn key_ring(rotation: u32) -> KeyRing {
    let key = |number: u32| SecretKey::from_bytes([u8::try_from(7 + number % 200).unwrap_or(7); 32]);
    let old = key(rotation / 3);
    let new = key(rotation / 3 + 1);

    let keys = match rotation % 3 {
        0 => vec![old],
        1 => vec![old, new],
        _ => vec![new, old],
    };
    KeyRing::from_keys(keys).expect("one or two different keys")
}

impl<A: App> Sim<A> {
    /// Injects a fault that begins now and lasts for `duration`.
    pub fn inject(&mut self, kind: FaultKind, duration: Duration) {
        let at = self.world.elapsed();
        self.begin(Fault::new(at, duration, kind));
    }

    /// Arms a pause for [`Env::may_pause_before`](crate::Env::may_pause_before). It strikes the first write
    /// after a delay of `after` plus a random part of `within`.
    pub(crate) fn aim_at_writes(&self, after: Duration, within: Duration) {
        let mut random = Random::new(self.seed, "aim at writes", self.agenda.begun.len() as u64);
        let at = self.world.now + after + random.millis(0, within.as_millis() as u64);
        self.hub.set_next_pause(Some(at));
    }

    pub(super) fn pause_before_write(&mut self, host: Host) {
        // A new coordinator first waits for the longest lease, and the next holder then needs time for a
        // write.
        let pause = self.configs[host.0].max_ttl + Duration::from_secs(15);
        self.inject(FaultKind::Pause { host }, pause);
        self.aim_at_writes(pause, pause);
    }

    /// Gives a process an address that no process has had.
    pub(super) fn assign_new_addr(&mut self, index: NodeIndex) {
        let mut addr = self.unused_addr();
        let process = self.world.process(index);
        if process.is_driven() {
            // A program's resolver returns no ports, so peers could not find the process on another port.
            addr.set_port(process.addr.port());
        }
        self.rebind(index, addr);
    }

    pub(super) fn unused_addr(&mut self) -> SocketAddr {
        self.agenda.rebinds = self.agenda.rebinds.wrapping_add(1);
        let [high, low] = self.agenda.rebinds.to_be_bytes();
        SocketAddr::from(([10, 200, high, low], 6000))
    }

    /// Returns the witness fault that currently affects a process.
    pub(super) fn witness_fault(&self, index: NodeIndex) -> Option<WitnessFault> {
        let host = self.world.process(index).host;
        self.agenda.last(|kind| match *kind {
            FaultKind::Witness { hosts, how } if hosts.contains(host) => Some(how),
            _ => None,
        })
    }

    /// Returns the number of the fault whose record a process currently uses, or `None` if it uses the
    /// cluster's.
    pub(super) fn other_record(&self, index: NodeIndex) -> Option<usize> {
        let host = self.world.process(index).host;
        let applies = |fault: &&ActiveFault| match fault.kind {
            FaultKind::Witness { hosts, how } => hosts.contains(host) && how == WitnessFault::Copy,
            FaultKind::Stranger { .. } => fault.extra_processes.contains(&index),
            _ => false,
        };
        self.agenda.active.iter().rfind(applies).map(|fault| fault.number)
    }

    /// Ends all faults, restores all cut links, and cancels the faults that have not begun. Processes that
    /// were stopped by a fault are restarted.
    ///
    /// The effects of [`Sim::pause`] and [`Sim::set_link`] remain.
    pub fn heal(&mut self) {
        self.network.restore_all();

        self.agenda.aimed.clear();
        self.hub.set_next_pause(None);
        self.hub.chaos.close();
        self.agenda.actions.retain(|_, action| !action.is_fault());
        self.agenda.update_next();

        while let Some(number) = self.agenda.active.first().map(|active| active.number) {
            self.end_fault(number);
        }

        self.world.healed = Some(self.world.now);
        self.notify(&SimEvent::Healed);
    }

    pub(super) fn run_next_action(&mut self) {
        let Some(action) = self.agenda.take() else {
            return;
        };

        match action {
            ScheduledAction::Start(host) => self.start_scheduled(host),
            ScheduledAction::Kill(node) => self.crash(node),
            ScheduledAction::Begin(fault) if fault.on.is_some() => self.agenda.aimed.push(fault),
            ScheduledAction::Begin(fault) => self.begin(fault),
            ScheduledAction::End(number) => self.end_fault(number),
            ScheduledAction::Step { fault, step } => self.take_step(fault, step),
            ScheduledAction::Resolved { node, id, addrs } => self.resolved(node, id, &addrs),
            ScheduledAction::LookupDone { lookup, addrs } => lookup.complete(&addrs),
            ScheduledAction::Witness { node, arrival } => self.on_witness_arrival(node, arrival),
            ScheduledAction::Hint { node, to } => self.on_hint(node, to),
        }
    }

    /// Carries out a scheduled start, if the host is free.
    fn start_scheduled(&mut self, host: Host) {
        // The host gets its process later, when the old one has stopped or the fault ends.
        if self.has_stopping_process(host) || self.is_down(host) {
            return;
        }

        if self.running(host).is_none() {
            self.start_on(host);
        } else if self.is_leaving(host) {
            // Wait until the old process has left, so that the two never run at the same time.
            self.agenda.start(self.world.now + RETRY, host);
        }
    }

    /// Schedules the faults that wait for a frame that has just been sent.
    pub(super) fn aim_faults(
        &mut self,
        sender: NodeIndex,
        recipient: NodeIndex,
        is_sent: impl Fn(FrameType) -> bool,
    ) {
        if self.agenda.aimed.is_empty() {
            return;
        }

        // A `HostSet` cannot name hosts beyond `MAX_HOSTS`.
        let sender = self.world.process(sender).host;
        let recipient = self.world.process(recipient).host;
        if sender.max(recipient).0 >= MAX_HOSTS {
            return;
        }

        let is_due = |fault: &mut Fault| fault.on.is_some_and(&is_sent);
        let due: Vec<_> = self.agenda.aimed.extract_if(.., is_due).collect();
        for fault in due {
            let kind = fault.kind.aimed_at(sender, recipient);
            self.agenda
                .fault(Fault::new(self.world.elapsed(), fault.duration, kind));
        }
    }

    /// Returns the faults that have begun. Aimed faults have the time and the hosts that they actually hit.
    pub(crate) fn begun_faults(&self) -> &[Fault] {
        &self.agenda.begun
    }

    fn begin(&mut self, fault: Fault) {
        let _span = self.enter_host_span(None);
        tracing::info!(target: log::TARGET, "fault began: {}", fault.kind);

        let number = self.agenda.begun.len();
        self.agenda.begun.push(fault);
        self.world.healed = None;
        *self.fault_counts.entry(fault.kind.name()).or_default() += 1;
        self.agenda.active.push(ActiveFault {
            number,
            kind: fault.kind,
            extra_processes: Vec::new(),
        });
        self.notify(&SimEvent::FaultBegan {
            number,
            kind: fault.kind,
        });

        self.network.begin(number, fault.kind);
        self.agenda
            .add(self.world.now + fault.duration, ScheduledAction::End(number));
        self.strike(number, fault);
        self.refresh_all();
    }

    /// Applies the one-off effects of a fault that is beginning, and schedules its steps. The network and
    /// [`Sim::refresh_all`] apply the lasting effects.
    fn strike(&mut self, number: usize, fault: Fault) {
        let now = self.world.now;
        let members = self.network.members;

        match fault.kind {
            FaultKind::Replay { count, .. } => {
                self.agenda.add_steps(number, now, fault.duration, count.into())
            }
            FaultKind::Rotate => self.agenda.add_steps(number, now, fault.duration, 3),
            FaultKind::RollingUpdate => self.agenda.add_steps(number, now, fault.duration, members as u32),
            FaultKind::Crash { host } => self.crash_host(host),
            FaultKind::Blackout { .. } => {
                for host in (0..members).map(Host) {
                    self.crash_host(host);
                }
            }
            FaultKind::ZoneOutage { zone } => {
                for host in (0..self.configs.len()).map(Host) {
                    if self.is_in_zone(host, zone) {
                        self.crash_host(host);
                    }
                }
            }
            FaultKind::Leave { host } => self.leave_host(host),
            FaultKind::DeleteRecord => self.delete_record(),
            FaultKind::MaxTtl { to } => self.change_max_ttl(to.max(Duration::from_secs(1))),
            FaultKind::Crowd { count } => self.start_crowd(number, count),
            FaultKind::Stranger { differs } => self.start_stranger(number, differs),
            FaultKind::WitnessFailover
            | FaultKind::Witness {
                how: WitnessFault::Copy,
                ..
            } => self.witness.copy(number, 0),
            FaultKind::Rebind { host } => {
                if let Some(index) = self.running(host) {
                    self.assign_new_addr(index);
                }
            }
            FaultKind::Swap { host, with } => self.swap_addrs(host, with),
            FaultKind::Jump { host, by } => {
                if let Some(host_state) = self.world.hosts.get_mut(host.0) {
                    host_state.set_clock(|clock| clock.jump(by));
                }
            }
            _ => {}
        }
    }

    /// Sets the `max_ttl` of future processes, except those with a fixed number of voters.
    fn change_max_ttl(&mut self, max_ttl: Duration) {
        self.agenda.max_ttl = Some(max_ttl);
        for config in &mut self.configs {
            if config.locks.quorum_size() == 0 {
                config.max_ttl = max_ttl;
            }
        }
    }

    fn start_crowd(&mut self, number: usize, count: u16) {
        for _ in 0..count {
            let mut config = self.template_for(Host(self.world.hosts.len()));
            if config.locks.quorum_size() > 0 {
                config = config.role(Role::Observer);
            }
            self.start_extra(number, config, Membership::Member);
        }
    }

    /// Swaps the addresses of the processes on two hosts, if both are running.
    fn swap_addrs(&mut self, host: Host, with: Host) {
        let (Some(first), Some(second)) = (self.running(host), self.running(with)) else {
            return;
        };
        let first_addr = self.addr(first);
        let second_addr = self.addr(second);

        // Move the first process out of the way, so that the two never share an address.
        self.assign_new_addr(first);
        self.rebind(second, first_addr);
        self.rebind(first, second_addr);
    }

    fn end_fault(&mut self, number: usize) {
        let active = &mut self.agenda.active;
        let Some(position) = active.iter().position(|fault| fault.number == number) else {
            return;
        };
        let ended = active.remove(position);

        let _span = self.enter_host_span(None);
        tracing::info!(target: log::TARGET, "fault ended: {}", ended.kind);

        self.network.end(self.world.now, number);
        for index in ended.extra_processes {
            if !self.is_running(index) {
                continue;
            }
            match ended.kind {
                FaultKind::Stranger { .. } => self.crash(index),
                _ => self.request_leave(index),
            }
        }

        if ended.kind == FaultKind::Rotate {
            // Complete a rotation that was cut short. Otherwise, a process that restarts halfway could miss
            // the last step.
            let full = self.agenda.rotation.next_multiple_of(3);
            self.rotate_to(full);
        }
        if ended.kind == FaultKind::WitnessFailover {
            self.fail_over(number);
        }

        self.notify(&SimEvent::FaultEnded { number });
        self.refresh_all();
    }

    fn take_step(&mut self, number: usize, step: u32) {
        let active = self.agenda.active.iter().find(|active| active.number == number);
        match active.map(|active| active.kind) {
            Some(FaultKind::Replay {
                elsewhere, spoofed, ..
            }) => self.replay_one(elsewhere, spoofed),
            Some(FaultKind::Rotate) => self.rotate_to(self.agenda.rotation + 1),
            Some(FaultKind::RollingUpdate) => {
                let host = Host(step as usize);
                self.leave_host(host);

                // The new process starts after `leave_timeout`, or later if the old one is still leaving.
                let config = self.configs.get(host.0);
                let leave_timeout = config.map_or(Duration::ZERO, |config| config.tuning.leave_timeout);
                let restart_at = self.world.now + leave_timeout + Duration::from_millis(100);
                self.agenda.start(restart_at, host);
            }
            _ => {}
        }
    }

    /// Returns the process that runs on a host, even if its address has changed.
    pub(super) fn running(&self, host: Host) -> Option<NodeIndex> {
        self.last_process_on(host).filter(|&index| self.is_running(index))
    }

    /// Returns the process that started most recently on a host, even if it has ended.
    pub(super) fn last_process_on(&self, host: Host) -> Option<NodeIndex> {
        self.world
            .processes
            .iter()
            .rposition(|process| process.host == host)
            .map(NodeIndex)
    }

    fn is_leaving(&self, host: Host) -> bool {
        self.running(host)
            .is_some_and(|index| self.world.process(index).leaving.is_some())
    }

    fn crash_host(&mut self, host: Host) {
        match self.running(host) {
            Some(index) => self.crash(index),
            // Tasks that outlived their node end too.
            None => self.end_orphaned_tasks(host),
        }
    }

    fn leave_host(&mut self, host: Host) {
        if let Some(index) = self.running(host)
            && self.world.process(index).paused.is_none()
        {
            self.request_leave(index);
        }
    }

    /// Returns the config for a new host, with the `max_ttl` and the keys that faults have rolled out.
    fn template_for(&self, host: Host) -> Config {
        let mut config = (self.template)(host);
        if let Some(max_ttl) = self.agenda.max_ttl
            && config.locks.quorum_size() == 0
        {
            config.max_ttl = max_ttl;
        }

        match self.agenda.rotation {
            0 => config,
            rotation => config.keys(key_ring(rotation)),
        }
    }

    fn start_stranger(&mut self, number: usize, differs: Difference) {
        let template = self.template_for(Host(self.world.hosts.len()));

        // Look at the hosts' configs rather than the template, because a test may have started its members
        // with settings other than the schedule's.
        let service = self
            .configs
            .iter()
            .find(|config| config.locks.mode() == LockMode::Witness);
        let mut config = match service {
            Some(service) if matches!(differs, Difference::Record | Difference::CopiedRecord) => {
                service.clone()
            }
            _ => {
                self.start_extra(number, with_difference(template, differs), Membership::Stranger);
                return;
            }
        };

        // This stranger has the cluster's settings, but no seeds and a different record.
        config.seeds.clear();
        let stranger = self.start_extra(number, config, Membership::Stranger);
        if differs == Difference::CopiedRecord {
            self.witness.copy(number, 2);
            return;
        }
        self.witness.add_released(number);

        // Give it the address of the process that ended most recently, if that is still free.
        let last_ended = self.world.processes.iter().max_by_key(|process| process.ended);
        if let Some(addr) = last_ended.map(|process| process.addr)
            && self.world.process_at(addr).is_none()
        {
            self.rebind(stranger, addr);
        }
    }

    /// Starts a process on a new host, for the duration of a fault.
    fn start_extra(&mut self, number: usize, config: Config, membership: Membership) -> NodeIndex {
        let host = self.add_host(config);
        let extra_process = self.start_on_as(host, membership);
        if let Some(active) = self.agenda.active.iter_mut().find(|fault| fault.number == number) {
            active.extra_processes.push(extra_process);
        }
        extra_process
    }

    /// Gives all hosts except strangers the keys for this rotation step, in their configs and in their
    /// running nodes.
    fn rotate_to(&mut self, rotation: u32) {
        if rotation == self.agenda.rotation {
            return;
        }
        self.agenda.rotation = rotation;

        for host in (0..self.world.hosts.len()).map(Host) {
            let is_stranger = self
                .running(host)
                .is_some_and(|index| !self.world.process(index).member);
            if is_stranger {
                continue;
            }

            self.configs[host.0] = self.configs[host.0].clone().keys(key_ring(rotation));
            if let Some(index) = self.running(host) {
                self.with(index, |cx| {
                    cx.node_mut(|node, now| node.set_keys(now, key_ring(rotation)))
                });
            }
        }
    }

    /// Replays a random recorded datagram. See [`FaultKind::Replay`] for the arguments.
    fn replay_one(&mut self, elsewhere: bool, spoofed: bool) {
        let Some(captured) = self.network.random_captured() else {
            return;
        };

        let to = if elsewhere {
            let host = Host(self.network.random_host(self.network.members));
            home_of(host)
        } else {
            captured.datagram.to
        };
        let from = if spoofed { captured.datagram.from } else { ATTACKER };

        let path = Path {
            from: self.host_at(from),
            to: self.host_at(to),
        };
        let datagram = Datagram {
            from,
            to,
            provenance: Provenance::Replayed,
            ..captured.datagram
        };
        self.network
            .resend(self.world.now, path, datagram, &captured.payload);
        self.report_fates();
    }

    /// Returns whether a fault is keeping a host down.
    fn is_down(&self, host: Host) -> bool {
        self.agenda.any(|kind| match *kind {
            FaultKind::Crash { host: stopped } | FaultKind::Leave { host: stopped } => stopped == host,
            FaultKind::Blackout { .. } => host.0 < self.network.members,
            FaultKind::ZoneOutage { zone } => self.is_in_zone(host, zone),
            _ => false,
        })
    }

    fn is_in_zone(&self, host: Host, zone: u8) -> bool {
        self.configs
            .get(host.0)
            .is_some_and(|config| config.zone == zone_name(zone))
    }

    /// Applies the faults in progress to all hosts, and starts the processes that are missing.
    pub(crate) fn refresh_all(&mut self) {
        let dns = self.agenda.last(|kind| match *kind {
            FaultKind::Dns { how } => Some(how),
            _ => None,
        });
        self.dns.set_fault(dns);

        for host in (0..self.world.hosts.len()).map(Host) {
            self.refresh_clock(host);
            if host.0 < self.network.members && !self.is_down(host) {
                self.restart_if_down(host);
            }
            self.refresh_host(host);
        }
    }

    /// Starts a new process on a host of the schedule, unless one runs there.
    fn restart_if_down(&mut self, host: Host) {
        let Some(index) = self.last_process_on(host) else {
            // Either a fault kept the host down from the start, or its first start is still scheduled.
            if !self.agenda.has_start_on(host) {
                self.start_on(host);
            }
            return;
        };

        // During a rolling update, the restart of a leaving process is already scheduled.
        let last = self.world.process(index);
        let is_rolling = self.agenda.any(|kind| *kind == FaultKind::RollingUpdate);
        if last.is_live() || (is_rolling && last.leaving.is_some()) || self.has_stopping_process(host) {
            return;
        }

        // Kill the old process if it is still leaving.
        self.crash_host(host);
        self.start_on(host);
    }

    /// Applies the faults in progress to a host's clocks.
    fn refresh_clock(&mut self, host: Host) {
        // The latest fault that affects the steady clock sets its drift. `None` stops the clock.
        let mut drift_ppm = Some(0);
        for active in &self.agenda.active {
            match active.kind {
                FaultKind::Freeze { host: affected } if affected == host => drift_ppm = None,
                FaultKind::Drift { host: affected, ppm } if affected == host => drift_ppm = Some(ppm),
                _ => {}
            }
        }
        let now = self.world.now;
        let host_state = &mut self.world.hosts[host.0];
        host_state.set_clock(|clock| clock.set_rate(now, drift_ppm));

        // A blackout's offset outlasts the fault, because only the processes that start afterwards see it.
        let wall_back = self.agenda.last(|kind| match *kind {
            FaultKind::Blackout { wall_back } => i64::try_from(wall_back.as_micros()).ok(),
            _ => None,
        });
        if let Some(wall_back) = wall_back {
            host_state.wall_blackout = -wall_back;
        }

        let wall_ms = self.agenda.last(|kind| match *kind {
            FaultKind::Wall {
                host: affected,
                by_ms,
            } if affected == host => Some(by_ms),
            _ => None,
        });
        let wall_error = host_state.wall_blackout + wall_ms.unwrap_or(0) * 1_000;
        host_state.set_clock(|clock| clock.set_wall_error(wall_error));

        let slew_ppm = self.agenda.last(|kind| match *kind {
            FaultKind::Slew { host: affected, ppm } if affected == host => Some(ppm),
            _ => None,
        });
        host_state.set_clock(|clock| clock.set_slew(now, slew_ppm.unwrap_or(0)));
    }

    /// Applies all faults in progress to the process on a host.
    pub(super) fn refresh_host(&mut self, host: Host) {
        let Some(index) = self.running(host) else {
            return;
        };

        let cost = self.agenda.last(|kind| match *kind {
            FaultKind::Slow { host: affected, each } if affected == host => Some(each),
            _ => None,
        });
        let unread = self.agenda.any(|kind| *kind == FaultKind::Unread { host });
        let paused_by_fault = self.agenda.any(|kind| *kind == FaultKind::Pause { host });

        let slot = &mut self.slots[index.0];
        slot.cost = cost.unwrap_or_default();
        let reads_again = slot.unread && !unread;
        slot.unread = unread;
        let paused = paused_by_fault || slot.paused_by_test;

        self.set_paused(index, paused);
        if reads_again {
            self.flush(index);
        }
        self.rearm(index);
    }
}

/// Changes one setting, so that it differs from the cluster's.
fn with_difference(config: Config, differs: Difference) -> Config {
    // This stranger must not use the cluster's record.
    let config = match config.locks.mode() {
        LockMode::Witness => config.locks(Locks::cluster_size(15)),
        _ => config,
    };
    let size = match config.locks.mode() {
        LockMode::ClusterSize => config.locks.fixed_voters() as u8,
        _ => 0,
    };

    match differs {
        Difference::MaxTtl if size > 0 => config.max_ttl(Duration::from_secs(61)),
        // A stranger with a voter's name would break the assumption of `voters`, so it gets another setting.
        Difference::ClusterSize | Difference::MaxTtl | Difference::Record | Difference::CopiedRecord => {
            let size = if size == 15 { 14 } else { size + 1 };
            // The stranger may be a quorum by itself, so its log has to keep each entry until the checkers
            // have seen it.
            config
                .tune(|tuning| tuning.log_entries(Tuning::default().log_entries))
                .locks(Locks::cluster_size(size))
        }
        Difference::Name => config.cluster_name("another"),
        Difference::Key => config.key(SecretKey::from_bytes([251; 32])),
        Difference::Insecure => config.insecure(),
    }
}
