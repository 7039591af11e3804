//! The witness of a simulation: its record, and the calls that travel to it and back.

use super::Sim;
use crate::app::App;
use crate::fault::WitnessFault;
use crate::network::below;
use crate::observe::SimEvent;
use crate::world::NodeIndex;
use chacha20::ChaCha8Rng;
use quorate_core::{Duration, WitnessAnswer, WitnessCall, WitnessCallId, WitnessRecord};
use quorate_driver::witness::{Error, RELEASED};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// A value for the setting `witness`. A simulation has one witness, which all nodes with any such setting use.
pub const WITNESS: &str = "sim:";
/// Works like [`WITNESS`], but the record begins as [released](quorate_driver::witness::RELEASED), so the first locks need
/// no wait.
pub const RELEASED_WITNESS: &str = "sim:released";
/// Number of contents that a stale read chooses from.
const STALE_CONTENTS: usize = 8;

/// The record, and its earlier contents.
#[derive(Debug)]
pub(super) struct Witness {
    /// The newest content first.
    contents: VecDeque<Option<String>>,
    /// The records that faults have added, by the number of the fault.
    others: BTreeMap<usize, Option<String>>,
    rng: ChaCha8Rng,
}

impl Witness {
    pub(super) fn new(rng: ChaCha8Rng) -> Self {
        Self {
            contents: [None].into(),
            others: BTreeMap::new(),
            rng,
        }
    }

    /// Releases the record, unless it has ever been written.
    pub(super) fn begin_released(&mut self) {
        if self.contents == [None] {
            self.contents = [Some(RELEASED.into())].into();
        }
    }

    /// Gives a fault a copy of the record, as it was this number of writes ago.
    pub(super) fn copy(&mut self, fault: usize, age: usize) {
        let content = self.contents.get(age).cloned().flatten();
        self.others.insert(fault, content);
    }

    /// Gives a fault a record of its own, which can be taken over at once.
    pub(super) fn add_released(&mut self, fault: usize) {
        self.others.insert(fault, Some(RELEASED.into()));
    }

    fn store(&mut self, content: Option<String>) {
        self.contents.push_front(content);
        self.contents.truncate(STALE_CONTENTS);
    }

    /// Draws the time that a call or an answer travels.
    fn delay(&mut self, fault: Option<WitnessFault>) -> Duration {
        let max = if fault == Some(WitnessFault::Slow) {
            2_000_000
        } else {
            3_000
        };
        Duration::from_micros(500 + below(&mut self.rng, max))
    }
}

/// Names a call for the process that made it: by the id of its node, or by the number in its [`Mailbox`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    Node(WitnessCallId),
    Driver(u64),
}

/// A call on its way to the witness, or its answer on the way back.
#[derive(Debug)]
pub(super) enum InTransit {
    /// The duration is a further delay of the answer.
    Call(Caller, WitnessCall, Duration),
    Answer(Caller, WitnessAnswer),
}

#[derive(Debug, Default)]
struct Letters {
    /// Number of calls of the driver so far.
    count: u64,
    call: Option<WitnessCall>,
    answers: VecDeque<(Caller, WitnessAnswer)>,
    waker: Option<Waker>,
}

/// The answers that wait for a process. For a process with a driver, it is also the driver's witness.
#[derive(Clone, Debug, Default)]
pub(super) struct Mailbox(Arc<Mutex<Letters>>);

impl Mailbox {
    fn letters(&self) -> MutexGuard<'_, Letters> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn call(&self, call: WitnessCall) -> WitnessAnswer {
        let caller = {
            let mut letters = self.letters();
            letters.count += 1;
            letters.call = Some(call);
            Caller::Driver(letters.count)
        };
        poll_fn(|cx| {
            let mut letters = self.letters();
            letters.waker = Some(cx.waker().clone());
            let own = letters.answers.drain(..).find(|(of, _)| *of == caller);
            own.map_or(Poll::Pending, |(_, answer)| Poll::Ready(answer))
        })
        .await
    }
}

impl quorate_driver::witness::Witness for Mailbox {
    async fn read(&self) -> Result<Option<String>, Error> {
        match self.call(WitnessCall::Read).await {
            WitnessAnswer::Read(record) => Ok(record),
            answer => Err(Error::new(format_args!("{answer:?}"))),
        }
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        let (old, new) = (old.map(str::to_owned), new.to_owned());
        match self.call(WitnessCall::Swap { old, new }).await {
            WitnessAnswer::Swapped(has_swapped) => Ok(has_swapped),
            answer => Err(Error::new(format_args!("{answer:?}"))),
        }
    }

    async fn check(&self) -> Result<(), Error> {
        match self.call(WitnessCall::Check).await {
            WitnessAnswer::Checked => Ok(()),
            answer => Err(Error::new(format_args!("{answer:?}"))),
        }
    }
}

impl<A: App> Sim<A> {
    /// Returns the record of the witness.
    pub fn record(&self) -> Option<&str> {
        self.witness.contents[0].as_deref()
    }

    pub(super) fn delete_record(&mut self) {
        if self.record().is_some() {
            self.witness.store(None);
            self.notify(&SimEvent::RecordDeleted);
        }
    }

    /// Passes an answer to a node without a driver, or sends its next call. Returns whether there was either.
    pub(super) fn exchange_with_witness(&mut self, index: NodeIndex) -> bool {
        let process = &mut self.world.processes[index.0];
        if process.config.locks.witness_url().is_none() {
            return false;
        }
        let local = self.world.hosts[process.host.0].clock.read(self.world.now);
        let addr = process.addr;
        let Some(node) = process.node_mut() else {
            return false;
        };
        if let Some((id, call)) = node.poll_witness() {
            self.send_to_witness(index, Caller::Node(id), call);
            return true;
        }
        let answer = self.slots[index.0].mailbox.letters().answers.pop_front();
        let Some((Caller::Node(id), answer)) = answer else {
            return false;
        };
        node.set_local_addrs(&[addr]);
        node.handle_witness(local, id, answer);
        true
    }

    /// Sends the call that the driver of a process has begun, if there is one.
    pub(super) fn collect_witness_call(&mut self, index: NodeIndex) {
        let mut letters = self.slots[index.0].mailbox.letters();
        let (caller, call) = (Caller::Driver(letters.count), letters.call.take());
        drop(letters);
        if let Some(call) = call {
            self.send_to_witness(index, caller, call);
        }
    }

    fn send_to_witness(&mut self, node: NodeIndex, caller: Caller, call: WitnessCall) {
        self.notify(&SimEvent::WitnessCalled { node, call: &call });
        self.aim_at_write(node, &call);
        let fault = self.witness_fault(node);
        let mut delay = self.witness.delay(fault);
        let next = match fault {
            Some(WitnessFault::Silent) => return,
            Some(WitnessFault::SilentWrites) if matches!(call, WitnessCall::Swap { .. }) => return,
            Some(WitnessFault::Error) => InTransit::Answer(caller, WitnessAnswer::Failed("away".to_owned())),
            Some(WitnessFault::ReadOnly) if call != WitnessCall::Read => {
                InTransit::Answer(caller, WitnessAnswer::Failed("permission denied".to_owned()))
            }
            Some(WitnessFault::Delayed) => {
                let max = (self.world.process(node).config.max_ttl / 6).as_micros() as u64;
                let total = below(&mut self.witness.rng, 2 * max).min(max);
                let before = below(&mut self.witness.rng, total + 1);
                delay += Duration::from_micros(before);
                InTransit::Call(caller, call, Duration::from_micros(total - before))
            }
            Some(WitnessFault::LateWrites) if matches!(call, WitnessCall::Swap { .. }) => {
                // Each order of magnitude is equally likely, from milliseconds to minutes.
                let max = 180_000 >> below(&mut self.witness.rng, 12);
                delay += Duration::from_millis(below(&mut self.witness.rng, max));
                InTransit::Call(caller, call, Duration::ZERO)
            }
            _ => InTransit::Call(caller, call, Duration::ZERO),
        };
        self.agenda.witness(self.world.now + delay, node, next);
    }

    /// Schedules the faults that wait for this call, if it is a write that changes the standby or promotes it.
    fn aim_at_write(&mut self, writer: NodeIndex, call: &WitnessCall) {
        let WitnessCall::Swap { old: Some(old), new } = call else {
            return;
        };
        let other = self
            .world
            .process(writer)
            .node()
            .and_then(|node| node.replica().other_seat());
        let Some(other) = other.and_then(|other| self.world.find(other.node)) else {
            return;
        };
        let name = match [old, new].map(|text| WitnessRecord::parse(text).and_then(|record| record.standby)) {
            [_, Some(standby)] if standby.node == self.world.process(writer).id => "promotion",
            [before, after] if before == after => return,
            [_, Some(_)] => "naming",
            [_, None] => "unnaming",
        };
        self.aim_faults(writer, other, |frame| frame.name() == name);
    }

    /// Handles a call that reaches the witness, or an answer that reaches its process.
    pub(super) fn on_witness_arrival(&mut self, node: NodeIndex, arrival: InTransit) {
        match arrival {
            InTransit::Call(caller, call, later) => {
                let fault = self.witness_fault(node);
                let is_lost =
                    fault == Some(WitnessFault::LostAnswers) && matches!(call, WitnessCall::Swap { .. });
                let answer = self.execute(node, call, fault);
                if !is_lost {
                    let at = self.world.now + self.witness.delay(fault) + later;
                    self.agenda.witness(at, node, InTransit::Answer(caller, answer));
                }
            }
            InTransit::Answer(caller, answer) if self.is_running(node) => {
                self.notify(&SimEvent::WitnessAnswered {
                    node,
                    answer: &answer,
                });
                let mut letters = self.slots[node.0].mailbox.letters();
                letters.answers.push_back((caller, answer));
                let waker = letters.waker.take();
                drop(letters);
                match waker {
                    Some(waker) => waker.wake(),
                    None => self.flush(node),
                }
            }
            InTransit::Answer(..) => {}
        }
    }

    fn execute(&mut self, node: NodeIndex, call: WitnessCall, fault: Option<WitnessFault>) -> WitnessAnswer {
        let other = self.other_record(node);
        let Witness {
            contents,
            others,
            rng,
        } = &mut self.witness;
        let other = other.and_then(|fault| others.get_mut(&fault));
        let present = other.as_deref().unwrap_or(&contents[0]);
        match call {
            WitnessCall::Read if fault == Some(WitnessFault::Stale) && other.is_none() => {
                WitnessAnswer::Read(contents[below(rng, contents.len() as u64) as usize].clone())
            }
            WitnessCall::Read => WitnessAnswer::Read(present.clone()),
            WitnessCall::Check => WitnessAnswer::Checked,
            WitnessCall::Swap { old, .. } if old != *present => WitnessAnswer::Swapped(false),
            WitnessCall::Swap { new, .. } => {
                self.trace.bytes(new.as_bytes());
                match other {
                    Some(content) => *content = Some(new.clone()),
                    None => self.witness.store(Some(new.clone())),
                }
                self.notify(&SimEvent::RecordStored { node, record: &new });
                WitnessAnswer::Swapped(true)
            }
        }
    }
}
