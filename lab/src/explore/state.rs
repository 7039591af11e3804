//! States of the whole system, and the steps between them.

mod describe;
mod script;
mod witness_steps;

use super::config::{Config, Wall};
use super::history::{History, StepCounts, check_pair};
use super::locks::{LockAction, millis};
use super::pool::{Memo, Pool};
use super::process::{Action, Effects, Frame, Process, Target, Tick, number_of};
use super::witness::{Content, Witness};
use quorate_core::internal::{GroupId, RaftId};
use quorate_core::locks::LockLimits;
use quorate_core::raft::{Message, Rules};
use quorate_core::{Duration, LockMode};

/// Maximum number of hosts in a config.
pub(super) const HOSTS: usize = 5;

/// The process on a host, and the messages that it can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Host {
    process: u32,
    inbox: u32,
}

/// A system state. Each part is an index into its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    history: u32,
    hosts: [Host; HOSTS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The process on this host acts.
    Action(usize, Action),
    /// The process on this host reads a client's call, which stays in flight as a duplicate.
    Copy(usize, u32),
    /// The process on this host crashes, and a new one starts.
    Crash(usize),
    /// The write with this number lands in the witness.
    Land(usize),
    /// The witness record is deleted.
    Delete,
    /// The witness fails over to the stored record with this number.
    FailOver(usize),
    /// The clock advances by one tick.
    Tick,
}

/// The result of an action.
#[derive(Debug)]
struct Outcome {
    process: u32,
    /// A list of messages.
    sends: u32,
    effects: Effects,
}

/// Which of the bounded steps are still allowed in a state.
struct Allowance {
    may_bootstrap: bool,
    may_crash: bool,
    may_abandon: bool,
    may_change: bool,
    may_lock: bool,
    may_release: bool,
    may_copy: bool,
    /// Whether the next seat change must fill a seat or must empty one. `None` if it may do either.
    is_growing: Option<bool>,
}

fn sorted(mut messages: Vec<u32>) -> Vec<u32> {
    messages.sort_unstable();
    messages.dedup();
    messages
}

/// The empty list.
const NO_MESSAGES: u32 = 0;
/// The outcome of an action that changes nothing.
const UNCHANGED: u32 = u32::MAX;

/// The interned parts of all states, and the memoized transitions between them.
#[derive(Debug)]
pub(super) struct Space {
    config: Config,
    /// How much of each bound the script used.
    script_counts: StepCounts,
    /// The ticks that the script spent waiting out the grace period. They don't count towards the limit.
    grace_ticks: u8,
    histories: Pool<History>,
    processes: Pool<Process>,
    messages: Pool<Frame>,
    /// Sorted lists of messages: inboxes, and messages that are sent together. The first list is empty.
    lists: Pool<Vec<u32>>,
    raft_ids: Pool<RaftId>,
    contents: Pool<Content>,
    outcomes: Vec<Outcome>,
    /// Maps a process, an action and the clock to the outcome.
    acted: Memo<(u32, Action, Tick)>,
    /// Maps a history and an outcome to the next history.
    recorded: Memo<(u32, u32)>,
    /// Maps a process, its inbox and the sent messages to the next inbox.
    received: Memo<(u32, u32, u32)>,
    /// Maps a process, its inbox and the clock to its replies to messages that leave it unchanged.
    echoed: Memo<(u32, u32, Tick)>,
    /// Maps a process, its inbox and the clock to the messages that change it.
    effective: Memo<(u32, u32, Tick)>,
    /// Maps a process, its inbox and the clock to the messages that stay in the inbox.
    remaining: Memo<(u32, u32, Tick)>,
    /// Processes that ignore stale messages.
    checked_processes: Memo<u32>,
    /// Pairs of processes that satisfy all rules.
    checked_pairs: Memo<(u32, u32)>,
    /// Pairs of a leader and a holder whose local lease is covered by the leader's deadline.
    checked_leases: Memo<(u32, u32)>,
}

/// Returns the settings of the processes on a host.
pub(super) fn rules(config: &Config, host: usize) -> (Rules, LockLimits) {
    let max_ttl = millis(if config.short_ttl.contains(&host) {
        1
    } else {
        config.ttl
    });

    let rules = Rules {
        cluster_size: config.seats,
        has_names: config.mode == LockMode::Voters,
        grace: Duration::from_millis(u64::from(max_ttl) * (1000 + u64::from(config.drift)) / 1000),
        log_limit: config.compact,
        snapshot_piece: 1024,
    };

    let limits = LockLimits {
        needs_mandate: config.mode == LockMode::Witness,
        max_ttl,
        drift_permille: config.drift,
        waiter_ttl: millis(config.waiter_ttl),
        max_waiters: 8,
        max_locks: 8,
        max_bytes: 1024,
        tokens_per_write: config.room,
    };
    (rules, limits)
}

impl Space {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            config: config.clone(),
            script_counts: StepCounts::default(),
            grace_ticks: 0,
            histories: Pool::default(),
            processes: Pool::default(),
            messages: Pool::default(),
            lists: Pool::default(),
            raft_ids: Pool::default(),
            contents: Pool::default(),
            outcomes: Vec::new(),
            acted: Memo::default(),
            recorded: Memo::default(),
            received: Memo::default(),
            echoed: Memo::default(),
            effective: Memo::default(),
            remaining: Memo::default(),
            checked_processes: Memo::default(),
            checked_pairs: Memo::default(),
            checked_leases: Memo::default(),
        }
    }

    /// Returns the number of hosts. The last ones are for observers.
    fn hosts(&self) -> usize {
        usize::from(self.config.seats + self.config.spares + self.config.observers)
    }

    fn is_eligible(&self, host: usize) -> bool {
        host < usize::from(self.config.seats + self.config.spares)
    }

    /// Returns a state with a new process on each host and no messages.
    pub(super) fn initial_state(&mut self) -> State {
        let mut history = History::new(self.hosts() as u8);
        if self.config.mode == LockMode::Witness {
            history.witness = Witness::released(&self.config);
        }
        let history = self.histories.intern(history);
        let nothing = self.lists.intern(Vec::new());

        let mut hosts = [Host {
            process: UNCHANGED,
            inbox: UNCHANGED,
        }; HOSTS];
        for (number, host) in (0..self.hosts()).zip(&mut hosts) {
            let process = Process::new(&self.config, number as u8, number);
            *host = Host {
                process: self.processes.intern(process),
                inbox: nothing,
            };
        }

        State { history, hosts }
    }

    fn wall(&self, state: &State) -> u8 {
        match self.config.wall {
            Wall::Advances => self.histories.get(state.history).created_groups() + 1,
            Wall::Stopped => 1,
        }
    }

    fn process(&self, state: &State, host: usize) -> &Process {
        self.processes.get(state.hosts[host].process)
    }

    /// Lists the steps that are possible next. Some of them may change nothing.
    pub(super) fn steps(&mut self, state: &State, steps: &mut Vec<Step>) {
        steps.clear();
        let now = self.histories.get(state.history).now;
        let allowance = self.allowance(state);

        for host in 0..self.hosts() {
            self.message_steps(state, host, &allowance, steps);
            self.group_steps(state, host, &allowance, steps);
            self.leader_steps(state, host, &allowance, steps);
            self.client_steps(state, host, &allowance, steps);
            if allowance.may_crash && self.config.crashers.contains(&host) && self.is_eligible(host) {
                steps.push(Step::Crash(host));
            }
        }

        self.witness_steps(state, steps);
        if now < self.config.ticks + self.grace_ticks {
            steps.push(Step::Tick);
        }
    }

    /// Compares the steps taken so far with the config's bounds. The script's steps do not count.
    fn allowance(&self, state: &State) -> Allowance {
        let counts = self.histories.get(state.history).counts;
        let script = self.script_counts;
        let config = &self.config;
        let changes = counts.changes - script.changes;

        Allowance {
            may_bootstrap: counts.bootstraps - script.bootstraps < config.bootstraps,
            may_crash: counts.crashes - script.crashes < config.crashes,
            may_abandon: counts.abandons - script.abandons < config.abandons,
            may_change: changes < config.changes,
            may_lock: counts.locks - script.locks < config.locks,
            may_release: counts.releases - script.releases < config.releases,
            may_copy: counts.copies - script.copies < config.copies,
            is_growing: config.fills.map(|fills| changes < fills),
        }
    }

    /// Adds the steps in which a host reads a message.
    fn message_steps(&mut self, state: &State, host: usize, allowance: &Allowance, steps: &mut Vec<Step>) {
        let now = self.histories.get(state.history).now;
        let readable = if self.config.plain {
            state.hosts[host].inbox
        } else {
            self.effective_messages(state.hosts[host], now)
        };
        let readable = self.lists.get(readable);

        for &message in readable {
            steps.push(Step::Action(host, Action::Read(message)));
        }

        if allowance.may_copy {
            for &message in readable {
                if self.messages.get(message).is_call() {
                    steps.push(Step::Copy(host, message));
                }
            }
        }
    }

    /// Adds the steps in which a host bootstraps a group, campaigns in it or abandons it.
    fn group_steps(&self, state: &State, host: usize, allowance: &Allowance, steps: &mut Vec<Step>) {
        if !self.is_eligible(host) {
            return;
        }

        let replica = self.process(state, host).raft();
        if replica.group().is_none() {
            if allowance.may_bootstrap && self.config.bootstrap_hosts.contains(&host) {
                steps.push(Step::Action(host, Action::StartBootstrap));
            }
            if replica.candidacy().current().is_some() {
                steps.push(Step::Action(
                    host,
                    Action::CreateGroup(self.wall(state), self.config.founders),
                ));
            }
        } else {
            if replica.term() < self.config.terms && self.config.candidates.contains(&host) {
                steps.push(Step::Action(host, Action::Campaign));
            }
            if allowance.may_abandon {
                steps.push(Step::Action(host, Action::Abandon));
            }
        }
    }

    /// Adds the steps that only a leader can take.
    fn leader_steps(&mut self, state: &State, host: usize, allowance: &Allowance, steps: &mut Vec<Step>) {
        let now = self.histories.get(state.history).now;
        let process = self.process(state, host);
        let replica = process.raft();

        // In searches that vary the seat count, a second group does nothing but grant locks.
        let is_first = |group: GroupId| number_of(group.creator.node) == 0;
        if allowance.is_growing.is_some() && !replica.group().is_some_and(is_first) {
            return;
        }

        if let Some(leadership) = replica.leadership() {
            if leadership.round() < self.config.rounds {
                steps.push(Step::Action(host, Action::Heartbeat));
            }
            steps.push(Step::Action(host, Action::Open));
            if process.locks.has_batch() {
                steps.push(Step::Action(host, Action::Flush));
            }
            if self.config.upkeep && process.has_due_locks(now) {
                steps.push(Step::Action(host, Action::Due));
            }
        }

        if process.leads() && allowance.may_change {
            self.seat_steps(state, host, allowance, steps);
        }
    }

    /// Adds the steps in which a leader adds a learner, fills a seat or empties one.
    fn seat_steps(&mut self, state: &State, host: usize, allowance: &Allowance, steps: &mut Vec<Step>) {
        let replica = self.process(state, host).raft();
        let own_id = replica.id();
        let seats: Vec<RaftId> = replica
            .seats()
            .into_iter()
            .flat_map(|seats| seats.iter())
            .collect();

        let known = |raft_id| {
            replica
                .leadership()
                .is_some_and(|leadership| leadership.peer(raft_id).is_some())
        };
        let new_peers: Vec<RaftId> = (0..self.hosts())
            .filter(|&other| self.is_eligible(other))
            .map(|other| self.process(state, other).id())
            .filter(|&raft_id| raft_id != own_id && !known(raft_id))
            .collect();
        let learners: Vec<RaftId> = replica
            .leadership()
            .into_iter()
            .flat_map(|leadership| leadership.peers())
            .map(|(raft_id, _)| raft_id)
            .filter(|raft_id| !seats.contains(raft_id))
            .collect();

        if allowance.is_growing != Some(false) {
            for raft_id in new_peers {
                steps.push(Step::Action(host, Action::Learn(self.raft_ids.intern(raft_id))));
            }
            for raft_id in learners {
                steps.push(Step::Action(host, Action::Fill(self.raft_ids.intern(raft_id))));
            }
        }

        if allowance.is_growing != Some(true) {
            for raft_id in seats {
                if raft_id != own_id {
                    steps.push(Step::Action(host, Action::Empty(self.raft_ids.intern(raft_id))));
                }
            }
        }
    }

    /// Adds the steps in which a host's lock client calls a leader.
    fn client_steps(&self, state: &State, host: usize, allowance: &Allowance, steps: &mut Vec<Step>) {
        let process = self.process(state, host);
        let is_idle = process.lock.is_none();
        let is_owner = self.config.owners.contains(&host);
        let actions = [
            (LockAction::Lock, allowance.may_lock && is_idle && is_owner),
            (LockAction::Continue, self.config.upkeep && process.uses_locks()),
            (LockAction::Release, allowance.may_release && !is_idle),
        ];

        for other in 0..self.hosts() {
            if !process.may_send_to(self.process(state, other)) {
                continue;
            }
            // Without upkeep, a request that arrives too early is never retried, which would make the search
            // vacuous.
            if !self.config.upkeep && !self.process(state, other).grants() {
                continue;
            }

            let leader = state.hosts[other].process;
            for (action, is_possible) in actions {
                if is_possible {
                    steps.push(Step::Action(host, Action::Client { leader, action }));
                }
            }
        }
    }

    /// Takes a step. Returns `None` if it changes nothing, or exceeds the bounds.
    ///
    /// # Errors
    /// Returns a description of the violated rule.
    pub(super) fn take(&mut self, state: &State, step: Step) -> Result<Option<State>, String> {
        let next = match step {
            Step::Action(host, action) => self.after_action(state, step, host, action)?,
            Step::Copy(host, message) => self.after_action(state, step, host, Action::Read(message))?,
            Step::Crash(host) => Some(self.after_crash(state, host)),
            Step::Land(_) | Step::Delete | Step::FailOver(_) => Some(State {
                history: self.change_witness(state.history, step),
                hosts: state.hosts,
            }),
            Step::Tick => Some(self.after_tick(state)),
        };
        let Some(mut next) = next else {
            return Ok(None);
        };

        if !self.config.plain {
            self.echo(state, &mut next);
        }
        if next == *state {
            return Ok(None);
        }

        self.check(state, &next)?;
        Ok(Some(next))
    }

    /// Returns the state after a host has performed the action of `step`, or `None` if the action changes
    /// nothing or exceeds the bounds.
    fn after_action(
        &mut self,
        state: &State,
        step: Step,
        host: usize,
        action: Action,
    ) -> Result<Option<State>, String> {
        let now = self.histories.get(state.history).now;
        let number = self.perform(state.hosts[host].process, action, now);
        if number == UNCHANGED {
            return Ok(None);
        }

        let Outcome { process, sends, .. } = self.outcomes[number as usize];
        let replica = self.processes.get(process).raft();
        if replica.term() > self.config.terms || replica.last().index > self.config.log {
            return Ok(None);
        }

        let mut next = *state;
        next.hosts[host].process = process;
        next.history = self.record(state.history, number, action)?;
        match step {
            Step::Action(_, Action::Read(message)) => {
                self.consume(&mut next.hosts[host].inbox, message);
            }
            Step::Copy(..) => {
                let mut history = self.histories.get(next.history).clone();
                history.counts.copies += 1;
                next.history = self.histories.intern(history);
            }
            _ => {}
        }

        if sends == NO_MESSAGES {
            // Only the process that changed can have more messages to drop, so skip the other inboxes.
            next.hosts[host].inbox = self.receive(next.hosts[host], NO_MESSAGES);
        } else {
            self.send(&mut next, sends);
        }
        if matches!(action, Action::StartBootstrap | Action::Abandon) {
            self.repeat_bootstrap_requests(&mut next);
        }
        Ok(Some(next))
    }

    /// Returns the state after a host's process has crashed and a new one has started.
    fn after_crash(&mut self, state: &State, host: usize) -> State {
        let mut history = self.histories.get(state.history).clone();
        let mut number = history.started;
        history.started += 1;
        history.counts.crashes += 1;

        // Messages to the old process only reach the new one if it has the same identity.
        let mut next = *state;
        if self.config.same_identity {
            number = number_of(self.process(state, host).id().node);
        } else {
            next.hosts[host].inbox = self.lists.intern(Vec::new());
        }

        let process = Process::new(&self.config, number, host);
        next.hosts[host].process = self.processes.intern(process);
        next.history = self.histories.intern(history);
        self.repeat_bootstrap_requests(&mut next);
        next
    }

    /// Returns the state after the clock has advanced by one tick.
    fn after_tick(&mut self, state: &State) -> State {
        let mut history = self.histories.get(state.history).clone();
        history.now += 1;
        let tick = history.now;

        let mut next = *state;
        next.history = self.histories.intern(history);
        for host in 0..self.hosts() {
            let number = self.perform(state.hosts[host].process, Action::Wake(tick), tick);
            if number != UNCHANGED {
                next.hosts[host].process = self.outcomes[number as usize].process;
            }
        }

        self.send(&mut next, NO_MESSAGES);
        next
    }

    /// Applies an action, and returns the index of its outcome, or [`UNCHANGED`].
    fn perform(&mut self, process: u32, action: Action, now: Tick) -> u32 {
        let key = (process, action, now);
        if let Some(number) = self.acted.get(&key) {
            return number;
        }

        let before = self.processes.get(process);
        let target = match action {
            Action::Read(message) => Target::Message(self.messages.get(message)),
            Action::Client { leader, .. } => {
                let leader = self.processes.get(leader).raft();
                leader.group().map_or(Target::None, |group| {
                    Target::Leader(group, leader.id(), leader.term())
                })
            }
            Action::Learn(raft_id) | Action::Fill(raft_id) | Action::Empty(raft_id) => {
                Target::Peer(*self.raft_ids.get(raft_id))
            }
            Action::ReadWitness(content) => Target::Content(self.contents.get(content).as_deref()),
            _ => Target::None,
        };

        let mut after = before.clone();
        let effects = after.perform(now, action, &target);
        let number = if after == *before && effects.sends.is_empty() && effects.grants.is_empty() {
            UNCHANGED
        } else {
            let sends = effects
                .sends
                .iter()
                .map(|message| self.messages.intern(message.clone()));
            let sends = sorted(sends.collect());
            let outcome = Outcome {
                process: self.processes.intern(after),
                sends: self.lists.intern(sends),
                effects,
            };
            self.outcomes.push(outcome);
            self.outcomes.len() as u32 - 1
        };

        self.acted.insert(key, number);
        number
    }

    /// Adds an outcome to a history, and returns the next history.
    fn record(&mut self, history: u32, outcome: u32, action: Action) -> Result<u32, String> {
        if let Some(number) = self.recorded.get(&(history, outcome)) {
            return Ok(number);
        }

        let Outcome { process, effects, .. } = &self.outcomes[outcome as usize];
        let mut after = self.histories.get(history).clone();
        match action {
            Action::StartBootstrap => after.counts.bootstraps += 1,
            Action::Fill(_) | Action::Empty(_) => after.counts.changes += 1,
            Action::Abandon => after.counts.abandons += 1,
            Action::Client { action, .. } => match action {
                LockAction::Lock => after.counts.locks += 1,
                LockAction::Release => after.counts.releases += 1,
                LockAction::Continue => {}
            },
            _ => {}
        }
        after.record(self.processes.get(*process), effects)?;

        let number = self.histories.intern(after);
        self.recorded.insert((history, outcome), number);
        Ok(number)
    }

    /// Adds messages to their recipients' inboxes. Drops those that can never matter, or whose replica no
    /// longer exists.
    fn send(&mut self, state: &mut State, sends: u32) {
        for host in &mut state.hosts[..self.hosts()] {
            host.inbox = self.receive(*host, sends);
        }
    }

    /// Returns a host's inbox after `sends` has been delivered.
    fn receive(&mut self, host: Host, sends: u32) -> u32 {
        let Host { process, inbox } = host;
        let key = (process, inbox, sends);
        if let Some(number) = self.received.get(&key) {
            return number;
        }

        let receiver = self.processes.get(process);
        let may_matter = |&message: &u32| {
            let frame = self.messages.get(message);
            let is_log =
                |message: &Message| matches!(message, Message::Append { .. } | Message::Snapshot { .. });
            let has_entries = matches!(frame, Frame::Raft(envelope) if is_log(&envelope.message));
            let is_done =
                receiver.can_drop(frame) && !(has_entries && self.config.second_groups) && !self.config.plain;
            self.is_addressed_to(frame.header().to, receiver.id()) && !is_done
        };

        let old = self.lists.get(inbox);
        let new = self.lists.get(sends);
        let messages = old.iter().chain(new).copied().filter(may_matter).collect();
        let number = self.lists.intern(sorted(messages));
        self.received.insert(key, number);
        number
    }

    /// Removes a client's call, or the reply to it, once it has been read. A leader stores every renewal that
    /// it reads, so the search would not terminate if calls could be reread indefinitely.
    fn consume(&mut self, inbox: &mut u32, message: u32) {
        if let Frame::Lock(_) = self.messages.get(message) {
            let messages = self.lists.get(*inbox).iter().copied();
            let rest = messages.filter(|&other| other != message).collect();
            *inbox = self.lists.intern(rest);
        }
    }

    fn is_addressed_to(&self, to: RaftId, raft_id: RaftId) -> bool {
        to == raft_id || self.config.delivers_to_earlier && to.node == raft_id.node
    }

    /// Has every process read the messages that leave it unchanged, and sends the replies. This only adds
    /// messages, so every other ordering remains possible.
    fn echo(&mut self, before: &State, state: &mut State) {
        // An unchanged host has already sent its replies.
        let mut answered = *before;
        let now = self.histories.get(state.history).now;

        while let Some(host) = (0..self.hosts()).find(|&host| state.hosts[host] != answered.hosts[host]) {
            let mut sends = self.replies(state.hosts[host], now);
            if sends != NO_MESSAGES && answered.hosts[host].process == state.hosts[host].process {
                // Send only new replies. Otherwise two processes could bounce messages that both drop back
                // and forth forever.
                let old = self.replies(answered.hosts[host], now);
                let old = self.lists.get(old);
                let mut new = self.lists.get(sends).clone();
                new.retain(|message| !old.contains(message));
                sends = self.lists.intern(new);
            }

            state.hosts[host].inbox = self.drop_answered(state.hosts[host], now);
            answered.hosts[host] = state.hosts[host];
            if sends != NO_MESSAGES {
                self.send(state, sends);
            }
        }
    }

    /// Returns the inbox after the process has answered the messages that do not change it.
    fn drop_answered(&mut self, host: Host, now: Tick) -> u32 {
        let Host { process, inbox } = host;
        let key = (process, inbox, now);
        if let Some(number) = self.remaining.get(&key) {
            return number;
        }

        let effective_messages = self.effective_messages(host, now);
        let receiver = self.processes.get(process);
        let effective_messages = self.lists.get(effective_messages);
        let may_matter = |message: &u32| {
            let frame = self.messages.get(*message);
            effective_messages.contains(message)
                || !receiver.can_drop_answered(frame)
                || (self.config.late_grants && frame.is_grant())
        };
        let remaining = self.lists.get(inbox).iter().copied().filter(may_matter).collect();

        let number = self.lists.intern(remaining);
        self.remaining.insert(key, number);
        number
    }

    /// Returns the messages that change the process when it reads them.
    fn effective_messages(&mut self, host: Host, now: Tick) -> u32 {
        let Host { process, inbox } = host;
        let key = (process, inbox, now);
        if let Some(number) = self.effective.get(&key) {
            return number;
        }
        let mut effective_messages = self.lists.get(inbox).clone();
        effective_messages.retain(|&message| {
            let number = self.perform(process, Action::Read(message), now);
            let outcome = self.outcomes.get(number as usize);
            outcome.is_some_and(|outcome| outcome.process != process || !outcome.effects.grants.is_empty())
        });
        let number = self.lists.intern(effective_messages);
        self.effective.insert(key, number);
        number
    }

    /// Returns a process's replies to the messages that leave it unchanged.
    fn replies(&mut self, host: Host, now: Tick) -> u32 {
        let Host { process, inbox } = host;
        let key = (process, inbox, now);
        if let Some(number) = self.echoed.get(&key) {
            return number;
        }

        let mut replies = Vec::new();
        for message in self.lists.get(inbox).clone() {
            let number = self.perform(process, Action::Read(message), now);
            if let Some(outcome) = self.outcomes.get(number as usize)
                && outcome.process == process
                && outcome.effects.grants.is_empty()
            {
                replies.extend_from_slice(self.lists.get(outcome.sends));
            }
        }

        let number = self.lists.intern(sorted(replies));
        self.echoed.insert(key, number);
        number
    }

    /// Has bootstrap candidates request votes from all replicas. Real candidates retry these requests, so
    /// this only adds messages, and every other ordering remains possible.
    fn repeat_bootstrap_requests(&mut self, state: &mut State) {
        let mut out = Vec::new();
        for host in 0..self.hosts() {
            for other in 0..self.hosts() {
                let to = self.process(state, other).id();
                self.process(state, host)
                    .raft()
                    .request_bootstrap_vote(to, &mut out);
            }
        }
        let sends = out
            .into_iter()
            .map(|envelope| self.messages.intern(Frame::Raft(envelope)));
        let sends = sorted(sends.collect());
        let sends = self.lists.intern(sends);
        self.send(state, sends);
    }

    /// Checks the rules for single processes and for pairs.
    fn check(&mut self, before: &State, state: &State) -> Result<(), String> {
        let same = |host: usize| state.hosts[host].process == before.hosts[host].process;
        for a in 0..self.hosts() {
            let process = state.hosts[a].process;
            if !same(a) && self.checked_processes.get(&process).is_none() {
                super::stale::check(self.processes.get(process), self.histories.get(state.history).now)?;
                self.checked_processes.insert(process, 0);
            }

            for b in (a + 1..self.hosts()).filter(|&b| !(same(a) && same(b))) {
                let pair = (state.hosts[a].process, state.hosts[b].process);
                if self.checked_pairs.get(&pair).is_none() {
                    check_pair(self.processes.get(pair.0), self.processes.get(pair.1))?;
                    self.checked_pairs.insert(pair, 0);
                }
            }
        }

        let witness = &self.histories.get(state.history).witness;
        for host in 0..self.hosts() {
            witness.check_leases(self.process(state, host))?;
        }
        self.check_newest_leaders(state)
    }

    /// Checks that the newest term's leader, if it is serving, has a deadline that covers every local lease.
    fn check_newest_leaders(&mut self, state: &State) -> Result<(), String> {
        let history = self.histories.get(state.history);
        for host in 0..self.hosts() {
            let Some(group) = self.process(state, host).lease_group() else {
                continue;
            };

            let newest = history.newest_term(group);
            let leads = |&other: &usize| {
                let process = self.process(state, other);
                process.serves(group) && process.raft().term() == newest
            };
            let Some(leader) = (0..self.hosts()).find(leads) else {
                continue;
            };

            let pair = (state.hosts[leader].process, state.hosts[host].process);
            if self.checked_leases.get(&pair).is_none() {
                self.processes
                    .get(pair.0)
                    .check_deadlines(self.processes.get(pair.1))?;
                self.checked_leases.insert(pair, 0);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
impl Space {
    /// Returns a state as text, without its messages.
    pub(super) fn describe_processes(&self, state: &State) -> String {
        let processes: Vec<_> = (0..self.hosts()).map(|host| self.process(state, host)).collect();
        format!("{:?} {processes:?}", self.histories.get(state.history))
    }
}
