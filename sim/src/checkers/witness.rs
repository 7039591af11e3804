//! The rules of the witness (docs/design/safety.md), checked against the true history of calls and answers.

#[cfg(test)]
mod tests;

use super::{about, consensus};
use crate::checkers::Rule;
use crate::coverage::{Situation, Tally};
use crate::observe::{Observer, SimEvent};
use crate::world::{NodeIndex, World};
use quorate_core::raft::Term;
use quorate_core::{
    Config, Duration, Event, GroupId, Instant, LockEvent, WitnessAnswer, WitnessCall, WitnessRecord,
};
use std::collections::{BTreeMap, BTreeSet};

/// A write that a process has sent.
#[derive(Clone, Debug)]
struct Write {
    record: WitnessRecord,
    /// When it was sent: in true time, and on the clock of its writer.
    sent: Instant,
    sent_local: Instant,
}

#[derive(Debug, Default)]
struct Caller {
    /// Its writes that have not landed, by their text.
    sent: BTreeMap<String, Write>,
    /// For each group and term, its last write that has landed and can give a mandate. A leader keeps the mandate of
    /// its term while its promotion to a later term lands.
    landed: BTreeMap<(Option<GroupId>, Term), Write>,
    /// The release that it has sent during the present input.
    release: Option<WitnessRecord>,
    /// The first instant on its clock at which it can have known each recent record, by the number of the record.
    known_since: BTreeMap<u128, Instant>,
}

/// Checks each write before it is sent, each mandate, and each lease.
#[derive(Debug)]
pub(super) struct Witness {
    consensus: consensus::Shared,
    tally: Tally,
    callers: BTreeMap<NodeIndex, Caller>,
    nonces: BTreeSet<u128>,
    /// The groups and terms whose leaders have sent a release.
    released: BTreeSet<(Option<GroupId>, Term)>,
    /// For each writer, when its last write that landed was sent, and the end of all leases under it in true time.
    mandates: BTreeMap<NodeIndex, (Instant, Instant)>,
    /// For each group and term, the write behind the last mandate of its leader, and the processes that have had that
    /// mandate, the writer first. A release removes it.
    sources: BTreeMap<(Option<GroupId>, Term), (Write, Vec<NodeIndex>)>,
}

impl Observer for Witness {
    fn name(&self) -> &'static str {
        "witness"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        let (node, result) = match *sim_event {
            SimEvent::WitnessCalled {
                node,
                call: WitnessCall::Swap { old, new },
            } => (node, self.on_write(world, node, old.as_deref(), new)),
            SimEvent::WitnessAnswered {
                node,
                answer: WitnessAnswer::Read(Some(record)),
            } => (node, self.learn(world, node, record)),
            SimEvent::RecordStored { node, record } => (node, self.on_stored(world, node, record)),
            SimEvent::Settled { node } if !self.callers.is_empty() => (
                node,
                self.check_release(node)
                    .and_then(|()| self.check_mandate(world, node)),
            ),
            SimEvent::Event {
                node,
                event: &Event::Lock(LockEvent::Granted { until, .. } | LockEvent::Renewed { until, .. }),
            } if world.process(node).config.locks.witness_url().is_some() => {
                (node, self.check_lease(world, node, until))
            }
            _ => return Ok(()),
        };
        result.map_err(|what| about(node, &what))
    }
}

fn parse(text: &str) -> Result<WitnessRecord, String> {
    require!(
        RecordIsWellFormed,
        WitnessRecord::parse(text),
        "has the invalid record {text:?}"
    )
}

impl Witness {
    pub(super) fn new(consensus: consensus::Shared, tally: Tally) -> Self {
        Self {
            consensus,
            tally,
            callers: BTreeMap::new(),
            nonces: BTreeSet::new(),
            released: BTreeSet::new(),
            mandates: BTreeMap::new(),
            sources: BTreeMap::new(),
        }
    }

    fn learn(&mut self, world: &World, node: NodeIndex, text: &str) -> Result<(), String> {
        let local = world.clock(world.process(node).host);
        let known_since = &mut self.callers.entry(node).or_default().known_since;
        known_since.entry(parse(text)?.nonce).or_insert(local);
        Ok(())
    }

    fn on_write(
        &mut self,
        world: &World,
        node: NodeIndex,
        old: Option<&str>,
        new: &str,
    ) -> Result<(), String> {
        let (process, record) = (world.process(node), parse(new)?);
        let (local, caller) = (world.clock(process.host), self.callers.entry(node).or_default());
        check!(
            RecordIsWrittenOnce,
            self.nonces.insert(record.nonce),
            "writes a record twice: {new}"
        )?;
        let old = old.map(parse).transpose()?;
        let age = match &old {
            Some(old) => {
                local
                    - *require!(
                        WriteFollowsRead,
                        caller.known_since.get(&old.nonce),
                        "replaces a record that it has not read"
                    )?
            }
            None => Duration::ZERO,
        };
        let exists = |group: GroupId| self.consensus.borrow().groups().contains_key(&group);
        let is_unused = |group: GroupId| group.creator.node == process.id && !exists(group);
        let old_is_unused = old.as_ref().and_then(|old| old.group).is_some_and(is_unused);
        let takes_over = record.group.is_some_and(is_unused);
        check_write(
            &process.config,
            old.as_ref(),
            age,
            &record,
            takes_over,
            old_is_unused,
        )
        .map_err(|what| format!("{what}: {new}"))?;
        if takes_over && old_is_unused {
            self.tally.count(Situation::TakeoverRepeated);
        }
        if record.hold.is_zero() {
            self.tally.count(Situation::RecordReleased);
            caller.landed.clear();
            self.sources.remove(&(record.group, record.term));
            self.released.insert((record.group, record.term));
            caller.release = Some(record.clone());
        }
        let write = Write {
            record,
            sent: world.now(),
            sent_local: local,
        };
        caller.sent.insert(new.to_owned(), write);
        Ok(())
    }

    /// Checks a release after the input that sent it, because the same input can commit the end of the last hold.
    fn check_release(&mut self, node: NodeIndex) -> Result<(), String> {
        let Some(record) = self
            .callers
            .get_mut(&node)
            .and_then(|caller| caller.release.take())
        else {
            return Ok(());
        };
        let consensus = self.consensus.borrow();
        let ledger = record.group.and_then(|group| consensus.groups().get(&group));
        let is_newest = ledger.is_some_and(|ledger| ledger.newest_term() == record.term);
        let has_holders = ledger.is_some_and(|ledger| ledger.table().tokens().next().is_some());
        check!(
            ReleaseNeedsEmptyTable.unless(!is_newest),
            !has_holders,
            "releases the record while locks are held"
        )
    }

    fn on_stored(&mut self, world: &World, node: NodeIndex, text: &str) -> Result<(), String> {
        self.learn(world, node, text)?;
        let caller = self.callers.entry(node).or_default();
        let write = caller
            .sent
            .remove(text)
            .filter(|write| write.record.group.is_some() && !write.record.hold.is_zero());
        if let Some(write) = write {
            self.mandates.insert(
                node,
                (write.sent, write.sent + world.process(node).config.max_ttl),
            );
            caller
                .landed
                .insert((write.record.group, write.record.term), write);
        }
        Ok(())
    }

    /// Checks that a mandate comes from a write that has landed, and counts from its sending. That is a write of this
    /// group and term, or the write behind the mandate of the term before.
    fn check_mandate(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        let process = world.process(node);
        let (local, Some(locks)) = (world.clock(process.host), process.node().map(|node| node.locks()))
        else {
            return Ok(());
        };
        let Some(left) = locks.mandate_left(local).filter(|left| !left.is_zero()) else {
            return Ok(());
        };
        let (raft, config) = (locks.raft(), &process.config);
        let (group, term) = (raft.group(), raft.term());
        let caller = self.callers.get(&node);
        let own = caller.and_then(|caller| caller.landed.get(&(group, term)));
        let before = self.sources.get(&(group, term - 1));
        let before = before.filter(|_| !self.released.contains(&(group, term)));
        let source = own
            .map(|own| (own.clone(), Vec::new()))
            .or_else(|| before.cloned());
        let (write, mut owners) = require!(
            MandateNeedsWrite,
            source,
            "has a mandate without a write of its group and term, or of the term before"
        )?;
        owners.push(node);
        let writer = owners[0];
        let clocks = self.consensus.borrow();
        let is_exact = |&node: &NodeIndex| {
            clocks
                .clocks()
                .within_bound_since(world.process(node).host, write.sent)
        };
        let length = match owners.iter().all(|&owner| owner == node) {
            true => {
                write.sent_local + config.max_ttl * u32::from(1000 - config.drift_permille) / 1000 - local
            }
            // This clock may be fast, and the mandate then ends earlier than it shows.
            false if owners.iter().all(is_exact) => {
                let rest = write.sent + world.process(writer).config.max_ttl - world.now();
                rest * (1000 + u32::from(config.drift_permille)) / 1000
            }
            false => config.max_ttl,
        };
        let allowed = length.min(config.max_ttl);
        if own.is_none() && !self.sources.contains_key(&(group, term)) {
            self.tally.count(Situation::MandateInherited);
        }
        self.sources.insert((group, term), (write.clone(), owners));
        check!(
            MandateFitsWrite,
            left <= allowed,
            "has a mandate for {left:?}, but its last write allows {allowed:?}"
        )?;
        check!(
            TokensStayBelowCeiling,
            locks.table().last_token() <= write.record.ceiling,
            "has a mandate, although its tokens are above the ceiling {}",
            write.record.ceiling
        )
    }

    /// Checks that a local lease ends within `max_ttl` after a write that has landed.
    fn check_lease(&self, world: &World, node: NodeIndex, until: Instant) -> Result<(), String> {
        let (process, consensus) = (world.process(node), self.consensus.borrow());
        let is_exact = |node: NodeIndex, since| {
            consensus
                .clocks()
                .within_bound_since(world.process(node).host, since)
        };
        let has_wrong_heir = |(write, owners): &(Write, Vec<NodeIndex>)| {
            owners[1..].iter().any(|&heir| !is_exact(heir, write.sent))
        };
        let has_wrong_clock = !is_exact(node, process.started)
            || self.sources.values().any(has_wrong_heir)
            || self
                .mandates
                .iter()
                .any(|(&writer, &(sent, _))| !is_exact(writer, sent));
        if Rule::LeaseFitsMandate.is_excused(has_wrong_clock) {
            return Ok(());
        }
        let left =
            (until - world.clock(process.host)) * 1000 / (1000 + u32::from(process.config.drift_permille));
        let end = self
            .mandates
            .values()
            .map(|&(_, end)| end)
            .max()
            .unwrap_or(Instant::ZERO);
        check!(
            LeaseFitsMandate,
            world.now() + left <= end,
            "has a lease for {left:?}, but all mandates end within {:?}",
            end - world.now()
        )
    }
}

/// Checks a write that replaces a record which its writer has known for `age`. `old_is_unused` is whether the writer
/// has named the group of that record, but never created it.
fn check_write(
    config: &Config,
    old: Option<&WitnessRecord>,
    age: Duration,
    new: &WitnessRecord,
    takes_over: bool,
    old_is_unused: bool,
) -> Result<(), String> {
    let Some(old) = old else {
        return check!(
            EmptyWitnessNeedsWait,
            new.group.is_none() && new.hold >= config.max_ttl,
            "uses an empty witness without a wait",
        );
    };
    let rest = old
        .hold
        .saturating_sub(age * 1000 / (1000 + u32::from(config.drift_permille)));
    check!(CeilingRises, new.ceiling >= old.ceiling, "lowers the ceiling")?;
    if takes_over {
        check!(
            TakeoverWaitsForHold,
            rest.is_zero() || old_is_unused,
            "takes over before the hold has passed",
        )?;
        check!(
            TakeoverRaisesCeiling,
            new.ceiling > old.ceiling,
            "begins a group below the ceiling"
        )?;
    } else {
        check!(
            RenewalKeepsGroupAndTerm,
            new.group == old.group && new.term >= old.term,
            "writes over another group or a later term",
        )?;
    }
    let needed = match new.group {
        // A record of no group gives no mandate.
        None => rest,
        Some(_) if new.hold.is_zero() && !takes_over => Duration::ZERO,
        Some(_) => rest.max(config.max_ttl),
    };
    check!(
        HoldCoversLeases,
        new.hold >= needed,
        "writes a hold that does not cover all leases",
    )
}
