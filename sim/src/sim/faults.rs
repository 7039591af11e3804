//! Faults: their start, their end, and their effects while they last.

use super::Sim;
use super::witness::InTransit;
use crate::app::App;
use crate::fault::{Difference, Fault, FaultKind, Host, WitnessFault};
use crate::frame::FrameType;
use crate::log;
use crate::observe::{Datagram, Provenance, SimEvent};
use crate::program::Lookup;
use crate::random::Random;
use crate::schedule::MAX_HOSTS;
use crate::world::{ATTACKER, NodeIndex, START};
use quorate_core::{Config, Duration, Instant, KeyRing, LockMode, Locks, ResolveId, Role, SecretKey, Tuning};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Interval at which a start is retried while the previous process is still leaving.
const RETRY: Duration = Duration::from_millis(100);

/// An action that is scheduled for a known time.
#[derive(Debug)]
enum ScheduledAction {
    /// The process of a member starts on its host.
    Start(Host),
    /// A process is killed, unless it has obeyed the stop signal.
    Kill(NodeIndex),
    Begin(Fault),
    End(usize),
    /// One of the steps of a fault that has several.
    Step(usize, u32),
    Resolved(NodeIndex, ResolveId, Vec<SocketAddr>),
    /// A name was resolved for a program.
    LookupDone(Lookup, Vec<SocketAddr>),
    Witness(NodeIndex, InTransit),
    /// A process gets an ICMP error about this destination.
    Hint(NodeIndex, SocketAddr),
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
#[derive(Debug, Default)]
pub(super) struct Agenda {
    actions: BTreeMap<(Instant, u64), ScheduledAction>,
    /// Time of the first item.
    next: Option<Instant>,
    action_count: u64,
    /// Faults that wait for their frame.
    aimed: Vec<Fault>,
    active: Vec<ActiveFault>,
    /// All faults that have begun, indexed by their numbers.
    begun: Vec<Fault>,
    /// Number of rotation steps so far, three for each key.
    rotation: u32,
    rebinds: u16,
    /// The `max_ttl` of new processes, if a fault has changed it.
    max_ttl: Option<Duration>,
}

impl Agenda {
    pub(super) fn next_at(&self) -> Instant {
        self.next.unwrap_or(Instant::FAR_FUTURE)
    }

    fn add(&mut self, at: Instant, action: ScheduledAction) {
        self.action_count += 1;
        self.actions.insert((at, self.action_count), action);
        self.next = self.actions.keys().next().map(|&(at, _)| at);
    }

    pub(super) fn start(&mut self, at: Instant, host: Host) {
        self.add(at, ScheduledAction::Start(host));
    }

    pub(super) fn kill(&mut self, at: Instant, node: NodeIndex) {
        self.add(at, ScheduledAction::Kill(node));
    }

    /// Returns whether the start of a process is scheduled.
    pub(super) fn has_start(&self) -> bool {
        let mut actions = self.actions.values();
        actions.any(|action| matches!(action, ScheduledAction::Start(_)))
    }

    pub(super) fn fault(&mut self, fault: Fault) {
        self.add(START + fault.at, ScheduledAction::Begin(fault));
    }

    pub(super) fn resolved(&mut self, at: Instant, node: NodeIndex, id: ResolveId, addrs: Vec<SocketAddr>) {
        self.add(at, ScheduledAction::Resolved(node, id, addrs));
    }

    pub(super) fn lookup_done(&mut self, at: Instant, lookup: Lookup, addrs: Vec<SocketAddr>) {
        self.add(at, ScheduledAction::LookupDone(lookup, addrs));
    }

    pub(super) fn witness(&mut self, at: Instant, node: NodeIndex, arrival: InTransit) {
        self.add(at, ScheduledAction::Witness(node, arrival));
    }

    pub(super) fn hint(&mut self, at: Instant, node: NodeIndex, to: SocketAddr) {
        self.add(at, ScheduledAction::Hint(node, to));
    }

    fn take(&mut self) -> Option<ScheduledAction> {
        let action = self.actions.pop_first().map(|(_, action)| action);
        self.next = self.actions.keys().next().map(|&(at, _)| at);
        action
    }

    fn any(&self, matches: impl FnMut(&FaultKind) -> bool) -> bool {
        self.active.iter().map(|active| &active.kind).any(matches)
    }

    fn last<T>(&self, select: impl FnMut(&FaultKind) -> Option<T>) -> Option<T> {
        self.active
            .iter()
            .rev()
            .map(|active| &active.kind)
            .find_map(select)
    }
}

/// Returns the keys after this number of rotation steps. A rotation first accepts the new key, then encrypts with it,
/// and then removes the old one.
fn key_ring(rotation: u32) -> KeyRing {
    let key = |n: u32| SecretKey::from_bytes([u8::try_from(7 + n % 200).unwrap_or(7); 32]);
    let (old, new) = (key(rotation / 3), key(rotation / 3 + 1));
    let keys = match rotation % 3 {
        0 => vec![old],
        1 => vec![old, new],
        _ => vec![new, old],
    };
    KeyRing::from_keys(keys).expect("one or two different keys")
}

impl<A: App> Sim<A> {
    /// Begins a fault now, with this duration.
    pub fn inject(&mut self, kind: FaultKind, duration: Duration) {
        let at = self.world.elapsed();
        self.begin(Fault::new(at, duration, kind));
    }

    /// Lets a later write of [`Env::may_pause_before`](crate::Env::may_pause_before) pause its process: the first write after a
    /// random part of the time `within`, counted from the end of the time `after`.
    pub(crate) fn aim_at_writes(&self, after: Duration, within: Duration) {
        let mut random = Random::new(self.seed, "aim at writes", self.agenda.begun.len() as u64);
        let at = self.world.now + after + random.millis(0, within.as_millis() as u64);
        self.hub.set_next_pause(Some(at));
    }

    pub(super) fn pause_before_write(&mut self, host: Host) {
        // A new coordinator first waits for the longest lease, and the next holder then needs time for a write.
        let pause = self.configs[host.0].max_ttl + Duration::from_secs(15);
        self.inject(FaultKind::Pause { host }, pause);
        self.aim_at_writes(pause, pause);
    }

    /// Gives a process an address that no process has had.
    pub(super) fn assign_new_addr(&mut self, index: NodeIndex) {
        let mut addr = self.unused_addr();
        let process = self.world.process(index);
        if process.is_driven() {
            // The resolver of a program returns no ports, so no seed would lead to another port.
            addr.set_port(process.addr.port());
        }
        self.rebind(index, addr);
    }

    pub(super) fn unused_addr(&mut self) -> SocketAddr {
        self.agenda.rebinds = self.agenda.rebinds.wrapping_add(1);
        let [high, low] = self.agenda.rebinds.to_be_bytes();
        SocketAddr::from(([10, 200, high, low], 6000))
    }

    /// Returns how the witness fails for a process now.
    pub(super) fn witness_fault(&self, index: NodeIndex) -> Option<WitnessFault> {
        let host = self.world.process(index).host;
        self.agenda.last(|kind| match *kind {
            FaultKind::Witness { hosts, how } if hosts.contains(host) => Some(how),
            _ => None,
        })
    }

    /// Returns the number of the fault whose record a process uses now. `None` stands for the record of the cluster.
    pub(super) fn other_record(&self, index: NodeIndex) -> Option<usize> {
        let host = self.world.process(index).host;
        let applies = |fault: &&ActiveFault| match fault.kind {
            FaultKind::Witness { hosts, how } => hosts.contains(host) && how == WitnessFault::Copy,
            FaultKind::Stranger { .. } => fault.extra_processes.contains(&index),
            _ => false,
        };
        self.agenda.active.iter().rfind(applies).map(|fault| fault.number)
    }

    /// Ends all faults, opens all cut links, and drops the faults that have not begun. Hosts get back the processes
    /// that faults have ended.
    ///
    /// The effects of [`Sim::pause`] and [`Sim::set_link`] remain.
    pub fn heal(&mut self) {
        self.network.restore_all();
        self.agenda.aimed.clear();
        self.hub.set_next_pause(None);
        self.agenda.actions.retain(|_, action| {
            !matches!(
                action,
                ScheduledAction::Begin(_) | ScheduledAction::End(_) | ScheduledAction::Step(..)
            )
        });
        self.agenda.next = self.agenda.actions.keys().next().map(|&(at, _)| at);
        while let Some(number) = self.agenda.active.first().map(|active| active.number) {
            self.end_fault(number);
        }
        self.world.healed = Some(self.world.now);
        self.notify(&SimEvent::Healed);
    }

    /// Returns the time until all datagrams in flight have arrived. Healing does not shorten their delays.
    #[cfg(feature = "checkers")]
    pub(crate) fn longest_flight(&self) -> Duration {
        self.network
            .last_at()
            .map_or(Duration::ZERO, |at| at - self.world.now)
    }

    pub(super) fn run_next_action(&mut self) {
        match self.agenda.take() {
            Some(ScheduledAction::Start(host)) if self.has_stopping_process(host) => {}
            Some(ScheduledAction::Kill(node)) => self.crash(node),
            Some(ScheduledAction::Start(host)) if self.running(host).is_none() && !self.is_down(host) => {
                self.start_on(host);
            }
            // A new process starts only after the old one has left, so that the two never run at the same time.
            Some(ScheduledAction::Start(host)) if self.is_leaving(host) && !self.is_down(host) => {
                self.agenda.start(self.world.now + RETRY, host);
            }
            Some(ScheduledAction::Begin(fault)) if fault.on.is_some() => self.agenda.aimed.push(fault),
            Some(ScheduledAction::Begin(fault)) => self.begin(fault),
            Some(ScheduledAction::End(number)) => self.end_fault(number),
            Some(ScheduledAction::Step(number, step)) => self.take_step(number, step),
            Some(ScheduledAction::Resolved(node, id, addrs)) => self.resolved(node, id, &addrs),
            Some(ScheduledAction::LookupDone(lookup, addrs)) => lookup.complete(&addrs),
            Some(ScheduledAction::Witness(node, arrival)) => self.on_witness_arrival(node, arrival),
            Some(ScheduledAction::Hint(node, to)) => self.on_hint(node, to),
            Some(ScheduledAction::Start(_)) | None => {}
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
        let [sender, recipient] = [sender, recipient].map(|index| self.world.process(index).host);
        // A set of hosts cannot name any others.
        if sender.max(recipient).0 >= MAX_HOSTS {
            return;
        }
        let is_due = |fault: &mut Fault| fault.on.is_some_and(&is_sent);
        for fault in self.agenda.aimed.extract_if(.., is_due).collect::<Vec<_>>() {
            let kind = fault.kind.aimed_at(sender, recipient);
            self.agenda
                .fault(Fault::new(self.world.elapsed(), fault.duration, kind));
        }
    }

    /// Returns the faults that have begun. Aimed faults have the time and the hosts that they really hit.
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
        let now = self.world.now;
        self.agenda
            .add(now + fault.duration, ScheduledAction::End(number));
        let mut steps = |count: u32| {
            for step in 0..count {
                self.agenda.add(
                    now + fault.duration / count.max(1) * step,
                    ScheduledAction::Step(number, step),
                );
            }
        };
        match fault.kind {
            FaultKind::Replay { count, .. } => steps(u32::from(count)),
            FaultKind::Rotate => steps(3),
            FaultKind::RollingUpdate => steps(self.network.members as u32),
            FaultKind::Crash { host } => self.crash_host(host),
            FaultKind::Blackout { .. } => {
                for host in (0..self.network.members).map(Host) {
                    self.crash_host(host);
                }
            }
            FaultKind::Leave { host } => self.leave_host(host),
            FaultKind::DeleteRecord => self.delete_record(),
            FaultKind::MaxTtl { to } => {
                let max_ttl = to.max(Duration::from_secs(1));
                self.agenda.max_ttl = Some(max_ttl);
                for config in self
                    .configs
                    .iter_mut()
                    .filter(|config| config.locks.quorum_size() == 0)
                {
                    config.max_ttl = max_ttl;
                }
            }
            FaultKind::Crowd { count } => {
                for _ in 0..count {
                    let mut config = self.template_for(Host(self.world.hosts.len()));
                    if config.locks.quorum_size() > 0 {
                        config = config.role(Role::Observer);
                    }
                    self.start_extra(number, config, true);
                }
            }
            FaultKind::Stranger { differs } => self.start_stranger(number, differs),
            FaultKind::Witness {
                how: WitnessFault::Copy,
                ..
            } => self.witness.copy(number, 0),
            FaultKind::Rebind { host } => {
                if let Some(index) = self.running(host) {
                    self.assign_new_addr(index);
                }
            }
            FaultKind::Swap { host, with } => {
                if let (Some(first), Some(second)) = (self.running(host), self.running(with)) {
                    let addrs = [first, second].map(|index| self.addr(index));
                    self.assign_new_addr(first);
                    self.rebind(second, addrs[0]);
                    self.rebind(first, addrs[1]);
                }
            }
            FaultKind::Jump { host, by } => {
                if let Some(host_state) = self.world.hosts.get_mut(host.0) {
                    host_state.set_clock(|clock| clock.jump(by));
                }
            }
            _ => {}
        }
        self.refresh_all();
    }

    fn end_fault(&mut self, number: usize) {
        let Some(index) = self
            .agenda
            .active
            .iter()
            .position(|active| active.number == number)
        else {
            return;
        };
        let ended = self.agenda.active.remove(index);
        let _span = self.enter_host_span(None);
        tracing::info!(target: log::TARGET, "fault ended: {}", ended.kind);

        self.network.end(self.world.now, number);
        for index in ended.extra_processes {
            match ended.kind {
                _ if !self.is_running(index) => {}
                FaultKind::Stranger { .. } => self.crash(index),
                _ => self.request_leave(index),
            }
        }
        if ended.kind == FaultKind::Rotate {
            // Completes a rotation that was cut short. Otherwise, a process that restarts halfway could miss the last
            // step.
            let full = self.agenda.rotation.next_multiple_of(3);
            self.rotate_to(full);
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
                let leave = self
                    .configs
                    .get(host.0)
                    .map_or(Duration::ZERO, |c| c.tuning.leave_timeout);
                let restart_at = self.world.now + leave + Duration::from_millis(100);
                self.agenda.start(restart_at, host);
            }
            _ => {}
        }
    }

    /// Returns the process that runs on a host, even if its address has changed.
    pub(super) fn running(&self, host: Host) -> Option<NodeIndex> {
        let mut processes = self.world.processes.iter().enumerate().rev();
        let found = processes.find(|(_, process)| process.host == host)?;
        found.1.ended.is_none().then_some(NodeIndex(found.0))
    }

    fn is_leaving(&self, host: Host) -> bool {
        let running = self.running(host);
        running.is_some_and(|index| self.world.process(index).leaving.is_some())
    }

    fn crash_host(&mut self, host: Host) {
        match self.running(host) {
            Some(index) => self.crash(index),
            // Tasks that outlived their node end too.
            None => self.clear(host),
        }
    }

    fn leave_host(&mut self, host: Host) {
        if let Some(index) = self.running(host)
            && self.world.process(index).paused.is_none()
        {
            self.request_leave(index);
        }
    }

    fn template_for(&self, host: Host) -> Config {
        let mut config = (self.template)(host);
        if let Some(max_ttl) = self.agenda.max_ttl.filter(|_| config.locks.quorum_size() == 0) {
            config.max_ttl = max_ttl;
        }
        match self.agenda.rotation {
            0 => config,
            rotation => config.keys(key_ring(rotation)),
        }
    }

    fn start_stranger(&mut self, number: usize, differs: Difference) {
        let template = self.template_for(Host(self.world.hosts.len()));
        // A test may have started its members with other settings than those of the schedule.
        let service = self
            .configs
            .iter()
            .find(|config| config.locks.mode() == LockMode::Witness);
        let (Some(service), Difference::Record | Difference::CopiedRecord) = (service, differs) else {
            self.start_extra(number, with_difference(template, differs), false);
            return;
        };
        let mut config = service.clone();
        config.seeds.clear();
        let stranger = self.start_extra(number, config, false);
        if differs == Difference::CopiedRecord {
            return self.witness.copy(number, 2);
        }
        self.witness.add_released(number);
        let last_ended = self.world.processes.iter().max_by_key(|process| process.ended);
        if let Some(addr) = last_ended.map(|process| process.addr)
            && self.world.process_at(addr).is_none()
        {
            self.rebind(stranger, addr);
        }
    }

    /// Starts a process on a new host, for the duration of a fault.
    fn start_extra(&mut self, number: usize, config: Config, member: bool) -> NodeIndex {
        let host = self.add_host(config);
        let extra_process = self.start_on_as(host, member);
        if let Some(active) = self.agenda.active.iter_mut().find(|a| a.number == number) {
            active.extra_processes.push(extra_process);
        }
        extra_process
    }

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

    /// Sends one of the recorded datagrams again.
    fn replay_one(&mut self, elsewhere: bool, spoofed: bool) {
        let Some(captured) = self.network.random_captured() else {
            return;
        };
        let to = if elsewhere {
            let host = Host(self.network.random_host(self.network.members));
            crate::world::home_of(host)
        } else {
            captured.datagram.to
        };
        let from = if spoofed { captured.datagram.from } else { ATTACKER };
        let path = (self.host_at(from), self.host_at(to));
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

    /// Returns whether a fault keeps a host without a process.
    fn is_down(&self, host: Host) -> bool {
        self.agenda.any(|kind| match *kind {
            FaultKind::Crash { host: stopped } | FaultKind::Leave { host: stopped } => stopped == host,
            FaultKind::Blackout { .. } => host.0 < self.network.members,
            _ => false,
        })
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
        let Some(last) = self.world.processes.iter().rev().find(|p| p.host == host) else {
            // Either a fault kept the host down from the start, or its first start is still scheduled.
            let mut actions = self.agenda.actions.values();
            if !actions.any(|action| matches!(action, ScheduledAction::Start(affected) if *affected == host))
            {
                self.start_on(host);
            }
            return;
        };
        let rolling = self.agenda.any(|kind| *kind == FaultKind::RollingUpdate);
        let is_live = last.ended.is_none() && last.leaving.is_none();
        // During a rolling update, the restart of a leaving process is already scheduled.
        if is_live || (rolling && last.leaving.is_some()) || self.has_stopping_process(host) {
            return;
        }
        // A process that is still leaving is stopped.
        self.crash_host(host);
        self.start_on(host);
    }

    fn refresh_clock(&mut self, host: Host) {
        let rate = self.agenda.last(|kind| match *kind {
            FaultKind::Freeze { host: affected } if affected == host => Some(None),
            FaultKind::Drift { host: affected, ppm } if affected == host => Some(Some(ppm)),
            _ => None,
        });
        let wall_ms = self.agenda.last(|kind| match *kind {
            FaultKind::Wall {
                host: affected,
                by_ms,
            } if affected == host => Some(by_ms),
            _ => None,
        });
        let now = self.world.now;
        let wall_back = self.agenda.last(|kind| match *kind {
            FaultKind::Blackout { wall_back } => i64::try_from(wall_back.as_micros()).ok(),
            _ => None,
        });
        let host_state = &mut self.world.hosts[host.0];
        host_state.set_clock(|clock| clock.set_rate(now, rate.unwrap_or(Some(0))));
        if let Some(wall_back) = wall_back {
            // The offset remains after the fault, because only the processes that start afterwards see it.
            host_state.wall_blackout = -wall_back;
        }
        let wall_error = host_state.wall_blackout + wall_ms.unwrap_or(0) * 1_000;
        host_state.set_clock(|clock| clock.set_wall_error(wall_error));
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
        let unread = self
            .agenda
            .any(|kind| matches!(kind, FaultKind::Unread { host: affected } if *affected == host));
        let paused = self
            .agenda
            .any(|kind| matches!(kind, FaultKind::Pause { host: affected } if *affected == host));
        let slot = &mut self.slots[index.0];
        slot.cost = cost.unwrap_or_default();
        let reads_again = slot.unread && !unread;
        slot.unread = unread;
        let paused = paused || slot.paused_by_test;
        self.set_paused(index, paused);
        if reads_again {
            self.flush(index);
        }
        self.rearm(index);
    }
}

/// Changes one setting, so that it differs from the cluster's.
fn with_difference(config: Config, differs: Difference) -> Config {
    // This stranger must not use the record of the cluster.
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
        // A stranger with the name of a voter would break the assumption of `voters`, so it gets another setting.
        Difference::ClusterSize | Difference::MaxTtl | Difference::Record | Difference::CopiedRecord => {
            let size = if size == 15 { 14 } else { size + 1 };
            // The stranger may be a quorum by itself, so its log has to keep each entry until the checkers have seen it.
            let config = config.tune(|tuning| tuning.log_entries(Tuning::default().log_entries));
            config.locks(Locks::cluster_size(size))
        }
        Difference::Name => config.cluster_name("another"),
        Difference::Key => config.key(SecretKey::from_bytes([251; 32])),
        Difference::Insecure => config.insecure(),
    }
}
