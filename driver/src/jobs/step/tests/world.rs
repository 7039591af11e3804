//! A small world around `step`: processes, a lock, a table and a witness. It has no Raft, and counts whole seconds.

use super::*;
use quorate_core::internal::RunRecord;
use std::collections::{BTreeMap, VecDeque};

pub(super) const MINUTE: u64 = 60;
pub(super) const HOUR: u64 = 3600;
const GRACE: u64 = 30;
const TTL: u64 = 15;
const RESTART: u64 = 2;

/// A fault that the search has to find. Each one distorts what goes into `step`, or what comes out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Planted {
    LastWriteWins,
    AnyRecordLiftsMark,
    NoWaitForWitness,
    NoDeathLimit,
    StopIsFailure,
    OwesThePast,
    NoStoredPlan,
    NoOwnPlan,
    PlanOverwritten,
    LostIsNew,
    StalePlanHidesLoss,
    WaitersSilent,
}

/// What a process is deployed with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Plan {
    pub(super) key: u8,
    pub(super) every: Every,
}

/// How the work of an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Success,
    Error,
    Kill,
    Stop,
}

/// What does not change during a history.
pub(super) struct Rules {
    pub(super) settings: Settings,
    pub(super) has_witness: bool,
    pub(super) fits: bool,
    /// The time that a write to the witness takes.
    pub(super) lag: u64,
    /// The slot of the observer. The others are voters.
    pub(super) observer: usize,
    pub(super) work_time: u64,
    /// The fates that a run can have. Only `Kill` lasts beyond its third attempt.
    pub(super) fates: &'static [Fate],
    pub(super) planted: Option<Planted>,
}

/// Something that is going to happen.
#[derive(Clone, Debug)]
pub(super) enum Input {
    Up(usize, Plan),
    Down(usize, Fate),
    /// The work of the holders ends while they are partitioned, so its record arrives this much later.
    Cut(u64),
    /// A loop takes no turn for this long, so its process keeps an old record.
    Nap(usize, u64),
    /// A script takes a key's lock for this long.
    Hold(u8, u64),
    Ask(Ticket),
    Waited(Ticket),
    End(Ticket),
    Revive(usize),
    Release(u8, Holder),
    Commit(usize, RunRecord),
    Store,
}

/// A process's wake-up, which any later one replaces.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    process: usize,
    number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Holder {
    group: u32,
    /// `None` for a script.
    process: Option<usize>,
}

/// Something that has happened. The invariants read only these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fact {
    Up(Plan),
    /// A process went down or took a nap.
    Absent,
    GroupBegan,
    /// Contains each key's last finished run in the witness.
    GroupEnded(BTreeMap<u8, u64>),
    Turn {
        plan: Plan,
        started: u64,
    },
    Held(u8, u64),
    Overdue,
    Start(u8, u64),
    Succeeded(u8, u64),
    Committed(u8, u64),
    Kill(u8, u64),
    Missed(u8, u64),
}

struct Process {
    slot: usize,
    plan: Plan,
    started: u64,
    is_up: bool,
    last_turn: u64,
    is_tried: bool,
    known: RunRecord,
    ticket: u32,
    attempt: Option<(Start, Record, Fate)>,
}

pub(super) struct World {
    pub(super) rules: Rules,
    pub(super) now: u64,
    pub(super) facts: Vec<(u64, Fact)>,
    /// The run of each job that was open at its last turn.
    pub(super) open_runs: BTreeMap<u8, Option<u64>>,
    random: fastrand::Rng,
    /// By time, a random order, and a unique number.
    inputs: BTreeMap<(u64, bool, u64), Input>,
    count: u64,
    processes: Vec<Process>,
    slots: BTreeMap<usize, usize>,
    is_led: bool,
    group: u32,
    began: u64,
    mark: Option<WallTime>,
    table: BTreeMap<u8, RunRecord>,
    holders: BTreeMap<u8, Holder>,
    queues: BTreeMap<u8, VecDeque<usize>>,
    stored: BTreeMap<u8, RunRecord>,
    stored_mark: Option<WallTime>,
    stored_at: u64,
    /// The fate of each run, and its number of attempts.
    runs: BTreeMap<(u8, u64), (Fate, u32)>,
}

impl World {
    pub(super) fn new(rules: Rules, seed: u64) -> Self {
        Self {
            rules,
            now: 0,
            facts: Vec::new(),
            open_runs: BTreeMap::new(),
            random: fastrand::Rng::with_seed(seed),
            inputs: BTreeMap::new(),
            count: 0,
            processes: Vec::new(),
            slots: BTreeMap::new(),
            is_led: false,
            group: 0,
            began: 0,
            mark: None,
            table: BTreeMap::new(),
            holders: BTreeMap::new(),
            queues: BTreeMap::new(),
            stored: BTreeMap::new(),
            stored_mark: None,
            stored_at: 0,
            runs: BTreeMap::new(),
        }
    }

    pub(super) fn at(&mut self, time: u64, input: Input) {
        self.count += 1;
        let goes_last = matches!(input, Input::Ask(_)) && self.random.bool();
        self.inputs
            .insert((time.max(self.now), goes_last, self.count), input);
    }

    pub(super) fn run_until(&mut self, end: u64) {
        while let Some(entry) = self.inputs.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((now, ..), input) = entry.remove_entry();
            self.now = now;
            self.handle(input);
        }
    }

    fn has(&self, planted: Planted) -> bool {
        self.rules.planted == Some(planted)
    }

    fn note(&mut self, fact: Fact) {
        self.facts.push((self.now, fact));
    }

    fn is_current(&self, ticket: Ticket) -> bool {
        let process = &self.processes[ticket.process];
        process.is_up && process.ticket == ticket.number && self.is_led
    }

    fn is_queued(&self, id: usize) -> bool {
        self.queues.values().any(|queue| queue.contains(&id))
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Up(slot, plan) => self.up(slot, plan),
            Input::Down(slot, fate) => self.down(slot, fate),
            Input::Cut(delay) => {
                for id in 0..self.processes.len() {
                    if matches!(self.processes[id].attempt, Some((_, _, Fate::Success))) {
                        self.end(id, Fate::Success, delay);
                    }
                }
            }
            Input::Nap(slot, length) => {
                let id = self.slots.get(&slot).copied();
                if let Some(id) = id.filter(|&id| self.processes[id].attempt.is_none() && !self.is_queued(id))
                {
                    self.note(Fact::Absent);
                    self.sleep(id, self.now + length);
                }
            }
            Input::Hold(key, length) if self.is_led && !self.holders.contains_key(&key) => {
                let holder = self.holder(None);
                self.holders.insert(key, holder);
                self.note(Fact::Held(key, length));
                self.at(self.now + length, Input::Release(key, holder));
            }
            Input::Ask(ticket) if self.is_current(ticket) => self.ask(ticket),
            Input::Waited(ticket) if self.is_current(ticket) && self.is_queued(ticket.process) => {
                self.waited(ticket)
            }
            Input::End(ticket) if self.is_current(ticket) => {
                let (_, _, fate) = self.processes[ticket.process].attempt.clone().unwrap();
                self.end(ticket.process, fate, 0);
            }
            Input::Revive(id) => {
                let Process { slot, plan, .. } = self.processes[id];
                if self.slots[&slot] == id {
                    self.up(slot, plan);
                }
            }
            Input::Release(key, holder) if self.is_led && self.holders.get(&key) == Some(&holder) => {
                self.holders.remove(&key);
                self.grant(key);
            }
            Input::Commit(id, record) if self.processes[id].is_up => {
                self.commit(self.processes[id].plan.key, record)
            }
            Input::Store => self.store(),
            _ => {}
        }
    }

    const fn holder(&self, process: Option<usize>) -> Holder {
        Holder {
            group: self.group,
            process,
        }
    }

    fn up(&mut self, slot: usize, plan: Plan) {
        self.down(slot, Fate::Stop);
        let id = self.processes.len();
        self.slots.insert(slot, id);
        self.processes.push(Process {
            slot,
            plan,
            started: self.now,
            is_up: true,
            last_turn: self.now,
            is_tried: !self.rules.has_witness,
            known: RunRecord::default(),
            ticket: 0,
            attempt: None,
        });
        self.note(Fact::Up(plan));

        if slot != self.rules.observer && !self.is_led {
            self.is_led = true;
            self.group += 1;
            self.began = self.now;
            self.table = self.stored.clone();
            self.mark = if self.rules.has_witness {
                self.stored_mark
            } else {
                Some(at(self.now))
            };
            self.holders.clear();
            self.queues.clear();
            self.stored_at = self.now + GRACE;
            self.note(Fact::GroupBegan);

            for other in 0..id {
                if self.processes[other].is_up {
                    self.commit(
                        self.processes[other].plan.key,
                        self.processes[other].known.clone(),
                    );
                    self.sleep(other, self.now);
                }
            }
        }
        self.sleep(id, self.now);
    }

    fn down(&mut self, slot: usize, fate: Fate) {
        let Some(id) = self
            .slots
            .get(&slot)
            .copied()
            .filter(|&id| self.processes[id].is_up)
        else {
            return;
        };
        if self.processes[id].attempt.is_some() && fate == Fate::Stop {
            self.end(id, Fate::Stop, 0);
        } else if self.processes[id].attempt.take().is_some() {
            self.at(
                self.now + TTL,
                Input::Release(self.processes[id].plan.key, self.holder(Some(id))),
            );
        }
        self.processes[id].is_up = false;
        self.note(Fact::Absent);

        let is_voter = |process: &Process| process.is_up && process.slot != self.rules.observer;
        if self.is_led && !self.processes.iter().any(is_voter) {
            if fate == Fate::Stop {
                self.store();
            }
            let finished = |(&key, record)| Some((key, seconds(Record::decode(record).finished?)));
            self.note(Fact::GroupEnded(
                self.stored.iter().filter_map(finished).collect(),
            ));
            self.is_led = false;

            self.inputs.retain(|_, input| !matches!(input, Input::Store));
            for process in &mut self.processes {
                process.attempt = None;
            }
        }
    }

    fn merge(&self, left: RunRecord, right: RunRecord) -> RunRecord {
        if self.has(Planted::LastWriteWins) && left.seq != right.seq {
            return std::cmp::max_by_key(left, right, |record| record.seq);
        }
        left.max(right)
    }

    fn commit(&mut self, key: u8, record: RunRecord) {
        if !self.is_led {
            return;
        }
        if let Some(due) = Record::decode(&record).succeeded {
            self.note(Fact::Committed(key, seconds(due)));
        }

        let old = self.table.get(&key).cloned().unwrap_or_default();
        let merged = self.merge(old.clone(), record);
        if merged == old {
            return;
        }
        self.table.insert(key, merged);

        if self.rules.lag == 1 && self.now > self.stored_at + 1 {
            self.store();
        } else {
            self.at(self.now + self.rules.lag, Input::Store);
        }
    }

    fn store(&mut self) {
        if !self.rules.has_witness {
            return;
        }
        self.stored_at = self.stored_at.max(self.now);
        for (&key, record) in &self.table {
            if self.rules.fits {
                let note = bytes::Bytes::new();
                self.stored.insert(
                    key,
                    RunRecord {
                        note,
                        ..record.clone()
                    },
                );
            } else {
                self.stored_mark = self.stored_mark.max(Some(record.until.max(at(1))));
            }
        }
    }

    fn new_ticket(&mut self, process: usize) -> Ticket {
        self.processes[process].ticket += 1;
        let number = self.processes[process].ticket;
        Ticket { process, number }
    }

    fn sleep(&mut self, id: usize, until: u64) {
        let ticket = self.new_ticket(id);
        self.at(until, Input::Ask(ticket));
    }

    fn ask(&mut self, ticket: Ticket) {
        if self.now < self.began + GRACE {
            return self.sleep(ticket.process, self.began + GRACE);
        }

        let key = self.processes[ticket.process].plan.key;
        self.queues.entry(key).or_default().push_back(ticket.process);
        self.grant(key);
        self.at(self.now + MINUTE, Input::Waited(ticket));
    }

    fn grant(&mut self, key: u8) {
        while !self.holders.contains_key(&key)
            && let Some(id) = self.queues.entry(key).or_default().pop_front()
        {
            if self.processes[id].is_up {
                self.turn(id);
            }
        }
    }

    fn waited(&mut self, ticket: Ticket) {
        let step = self.step(ticket.process, self.read(ticket.process), |me| Event::Waited(me));
        if step.notices.is_empty() || self.has(Planted::WaitersSilent) {
            self.at(seconds(step.wake), Input::Waited(ticket));
        } else {
            self.note(Fact::Overdue);
        }
    }

    fn read_raw(&self, id: usize) -> RunRecord {
        let process = &self.processes[id];
        let shared = self.table.get(&process.plan.key).cloned().unwrap_or_default();
        self.merge(shared, process.known.clone())
    }

    fn read(&self, id: usize) -> Record {
        Record::decode(&self.read_raw(id))
    }

    /// Calls `step`, with the planted fault.
    fn step(&mut self, id: usize, mut record: Record, event: impl FnOnce(Loop<'_>) -> Event<'_>) -> Step {
        let process = &self.processes[id];
        let every = process.plan.every;
        let mut me = Loop {
            timetable: &every,
            host: "",
            last_turn: at(process.last_turn),
            untried_since: (!process.is_tried).then(|| at(process.started)),
            own_failure: None,
            stagger: 0,
        };
        let mut view = View {
            now: at(self.now),
            forgotten: self.mark,
            began: at(self.began),
        };

        let own_next = Some(at(every.next(process.last_turn)));
        match self.rules.planted {
            Some(Planted::AnyRecordLiftsMark) if record.finished.is_some() => view.forgotten = None,
            Some(Planted::NoWaitForWitness) => me.untried_since = None,
            Some(Planted::NoDeathLimit) => record.deaths = 0,
            Some(Planted::OwesThePast) => {
                me.last_turn = record.finished.unwrap_or(at(every.last(self.now) - 1))
            }
            Some(Planted::NoStoredPlan) => record.next = own_next,
            Some(Planted::NoOwnPlan) => me.last_turn = view.now,
            Some(Planted::PlanOverwritten) if record.next > Some(view.now) => record.next = own_next,
            Some(Planted::LostIsNew) if !self.rules.has_witness => view.began = at(0),
            Some(Planted::StalePlanHidesLoss) if record.next.is_some() && !self.rules.has_witness => {
                view.began = at(0)
            }
            _ => {}
        }

        let mut step = step(&record, self.rules.settings, view, event(me));
        self.processes[id].known = match &mut step.record {
            Some(written) => {
                if self.has(Planted::LastWriteWins) {
                    written.seq = record.seq + 1;
                }
                written.encode()
            }
            None => self.read_raw(id),
        };
        step
    }

    fn turn(&mut self, id: usize) {
        let Process { plan, started, .. } = self.processes[id];
        let old = self.read(id);
        let step = self.step(id, old.clone(), |me| Event::Turn(me));
        self.processes[id].last_turn = self.now;
        self.note(Fact::Turn { plan, started });
        let record = step.record.as_ref().unwrap_or(&old);
        self.open_runs.insert(
            plan.key,
            record.run.filter(Run::is_open).map(|run| seconds(run.due)),
        );
        if self.table.get(&plan.key) != Some(&self.processes[id].known) {
            self.commit(plan.key, self.processes[id].known.clone());
        }

        // The report has only a count. It covers the run that was open, if any, and then this plan's runs.
        if let Some(&Notice::Missed { last, count }) = step
            .notices
            .iter()
            .find(|notice| matches!(notice, Notice::Missed { .. }))
        {
            let open = old.run.filter(Run::is_open).map(|run| seconds(run.due));
            let planned = successors(Some(seconds(last)), |due| Some(plan.every.last(due - 1)));
            for due in open.into_iter().chain(planned).take(count as usize) {
                self.note(Fact::Missed(plan.key, due));
            }
        }

        let Action::Start(start) = step.action else {
            return self.sleep(id, seconds(step.wake));
        };
        let due = seconds(start.due);
        let drawn = self.random.choice(self.rules.fates).copied().unwrap();
        let (fate, attempts) = self.runs.entry((plan.key, due)).or_insert((drawn, 0));
        *attempts += 1;
        // Work that has succeeded once may fail when a takeover repeats it.
        if *fate == Fate::Success {
            *fate = drawn;
        }
        let fate = if *fate == Fate::Kill || *attempts <= 3 {
            *fate
        } else {
            Fate::Success
        };

        self.holders.insert(plan.key, self.holder(Some(id)));
        self.processes[id].attempt = Some((start, step.record.unwrap(), fate));
        self.note(Fact::Start(plan.key, due));

        let wait = if start.awaits_witness { self.rules.lag } else { 0 };
        let ticket = self.new_ticket(id);
        self.at(self.now + wait + self.rules.work_time, Input::End(ticket));
    }

    fn end(&mut self, id: usize, fate: Fate, delay: u64) {
        let Process { slot, plan, .. } = self.processes[id];
        let (start, record, _) = self.processes[id].attempt.clone().unwrap();
        let outcome = match fate {
            Fate::Kill => {
                self.note(Fact::Kill(plan.key, seconds(start.due)));
                self.down(slot, Fate::Kill);
                return self.at(self.now + RESTART, Input::Revive(id));
            }
            Fate::Success => {
                self.note(Fact::Succeeded(plan.key, seconds(start.due)));
                RunOutcome::Succeeded
            }
            Fate::Stop if !self.has(Planted::StopIsFailure) => RunOutcome::Interrupted,
            Fate::Error | Fate::Stop => ERROR,
        };

        self.processes[id].attempt = None;
        self.processes[id].is_tried = true;
        self.step(id, record, |_| {
            Event::End(Ending::new(start.due, outcome, start.number))
        });
        let written = self.processes[id].known.clone();

        let release = Input::Release(plan.key, self.holder(Some(id)));
        if delay > 0 {
            self.at(self.now + delay, Input::Commit(id, written));
            self.at(self.now + TTL, release);
        } else {
            self.commit(plan.key, written);
            self.at(self.now, release);
        }

        let pause_end = plan
            .every
            .next(seconds(start.due))
            .min(self.processes[id].last_turn + 10 * MINUTE);
        let wake = if fate == Fate::Success {
            pause_end
        } else {
            self.now
        };
        self.sleep(id, wake.max(self.now + delay));
    }
}
