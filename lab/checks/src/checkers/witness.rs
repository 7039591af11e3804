//! The rules of the witness (docs/design/safety.md), checked against the true history of calls and answers.

#[cfg(test)]
mod tests;

use super::clocks::Clocks;
use super::{about, consensus};
use crate::checkers::Rule;
use crate::coverage::{Situation, Tally};
use quorate_core::internal::{GroupId, WitnessRecord};
use quorate_core::raft::Term;
use quorate_core::{Config, Duration, Event, Instant, LockEvent, WitnessAnswer, WitnessCall};
use quorate_sim::lab::{Observer, SimEvent};
use quorate_sim::{NodeIndex, World};
use std::collections::{BTreeMap, BTreeSet};

/// A write that a process has sent.
#[derive(Clone, Debug)]
struct Write {
    record: WitnessRecord,
    /// When it was sent, in true time and on the writer's clock.
    sent: Instant,
    sent_local: Instant,
}

/// How a write relates to the record that it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteKind {
    /// The write starts no new group.
    Update,
    /// The write names a group that the writer has yet to create.
    Takeover,
    /// A takeover that replaces the writer's own earlier takeover, whose group it never created.
    RepeatedTakeover,
}

/// The true time that a landed write allows for leases.
#[derive(Clone, Copy, Debug)]
struct MandatePeriod {
    /// When the write was sent.
    sent: Instant,
    /// When all leases under it must have ended.
    end: Instant,
}

/// The write behind a leader's mandate.
#[derive(Clone, Debug)]
struct MandateSource {
    write: Write,
    /// The processes that have had the mandate, starting with the writer.
    owners: Vec<NodeIndex>,
}

impl MandateSource {
    /// Returns the longest mandate that `node` may still show on its own clock.
    fn time_left(&self, world: &World, clocks: &Clocks, node: NodeIndex) -> Duration {
        let process = world.process(node);
        let config = &process.config;
        let is_exact =
            |&owner: &NodeIndex| clocks.within_bound_since(world.process(owner).host, self.write.sent);

        let length = if self.owners.iter().all(|&owner| owner == node) {
            // The writer measures its mandate on a single clock.
            let full = config.max_ttl * u32::from(1000 - config.drift_permille) / 1000;
            self.write.sent_local + full - world.clock(process.host)
        } else if self.owners.iter().all(is_exact) {
            // An heir's clock may be fast, in which case the mandate ends earlier than that clock shows.
            let writer = world.process(self.owners[0]);
            let rest = self.write.sent + writer.config.max_ttl - world.now();
            rest * (1000 + u32::from(config.drift_permille)) / 1000
        } else {
            config.max_ttl
        };
        length.min(config.max_ttl)
    }
}

/// One process's dealings with the witness.
#[derive(Debug, Default)]
struct Caller {
    /// Its writes that have not landed, by their text.
    sent: BTreeMap<String, Write>,
    /// For each group and term, its last landed write that can confer a mandate. A leader keeps its term's
    /// mandate while its promotion to a later term lands.
    landed: BTreeMap<(Option<GroupId>, Term), Write>,
    /// The release that it has sent during the current input.
    release: Option<WitnessRecord>,
    /// For each record's text, the first instant on its clock at which it can have known that record.
    known_since: BTreeMap<String, Instant>,
    /// The instant on its clock at which its last mandate ends.
    mandate_end: Instant,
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
    /// For each writer, the period allowed by its last landed write.
    mandates: BTreeMap<NodeIndex, MandatePeriod>,
    /// For each group and term, the source of its leader's last mandate. A release removes it.
    sources: BTreeMap<(Option<GroupId>, Term), MandateSource>,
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
            SimEvent::Settled { node } if !self.callers.is_empty() => (node, self.on_settled(world, node)),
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

    fn on_settled(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        self.check_release(node)?;
        self.check_mandate(world, node)
    }

    /// Notes when a process first knew a record.
    fn learn(&mut self, world: &World, node: NodeIndex, text: &str) -> Result<(), String> {
        let local = world.clock(world.process(node).host);
        let known_since = &mut self.callers.entry(node).or_default().known_since;
        parse(text)?;
        known_since.entry(text.to_owned()).or_insert(local);
        Ok(())
    }

    fn on_write(
        &mut self,
        world: &World,
        node: NodeIndex,
        old: Option<&str>,
        new: &str,
    ) -> Result<(), String> {
        let process = world.process(node);
        let local = world.clock(process.host);
        let record = parse(new)?;
        let caller = self.callers.entry(node).or_default();

        let is_new = self.nonces.insert(record.nonce);
        check!(RecordIsWrittenOnce, is_new, "writes a record twice: {new}")?;

        // A writer can count the old record's hold only from when it first knew that record.
        let known_since = match old {
            Some(old) => *require!(
                WriteFollowsRead,
                caller.known_since.get(old),
                "replaces a record that it has not read"
            )?,
            None => local,
        };
        let age = local - known_since;
        let old = old.map(parse).transpose()?;
        let is_moved = old.as_ref().is_some_and(|old| old.is_moved);

        let exists = |group: GroupId| self.consensus.borrow().groups().contains_key(&group);
        let is_unused = |group: GroupId| group.creator.node == process.id && !exists(group);
        let kind = if !record.group.is_some_and(is_unused) {
            WriteKind::Update
        } else if !is_moved && old.as_ref().and_then(|old| old.group).is_some_and(is_unused) {
            WriteKind::RepeatedTakeover
        } else {
            WriteKind::Takeover
        };
        check_write(&process.config, old.as_ref(), age, &record, kind)
            .map_err(|what| format!("{what}: {new}"))?;
        if kind == WriteKind::RepeatedTakeover {
            self.tally.count(Situation::TakeoverRepeated);
        }

        // The mandate may have arrived with the input that sends this write.
        if is_moved && kind == WriteKind::Update && record.group.is_some() {
            let left = process.node().and_then(|node| node.locks().mandate_left(local));
            check!(
                AdoptionNeedsMandate,
                caller.mandate_end >= known_since || left > Some(Duration::ZERO),
                "writes over a moved record, but has had no mandate since it read that record: {new}"
            )?;
        }

        // A write without a hold is a release. The mandate ends as soon as it is sent.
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

    /// Checks a release once the input that sent it is over, because the same input may commit the end of the
    /// last lease.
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
        let Some(write) = caller.sent.remove(text) else {
            return Ok(());
        };

        // Neither a release nor a record without a group confers a mandate.
        if write.record.group.is_some() && !write.record.hold.is_zero() {
            let period = MandatePeriod {
                sent: write.sent,
                end: write.sent + world.process(node).config.max_ttl,
            };
            self.mandates.insert(node, period);
            caller
                .landed
                .insert((write.record.group, write.record.term), write);
        }
        Ok(())
    }

    /// Checks that a mandate comes from a write that has landed, and counts from when that write was sent. It
    /// must be either a write of this group and term, or the write behind the previous term's mandate.
    fn check_mandate(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        let process = world.process(node);
        let Some(running) = process.node() else {
            return Ok(());
        };
        let locks = running.locks();
        let Some(left) = locks
            .mandate_left(world.clock(process.host))
            .filter(|left| !left.is_zero())
        else {
            return Ok(());
        };

        // Without a write of its own, a leader inherits the previous term's mandate, unless it has sent a
        // release.
        let group = locks.raft().group();
        let term = locks.raft().term();
        let own = self
            .callers
            .get(&node)
            .and_then(|caller| caller.landed.get(&(group, term)));
        let previous = self.sources.get(&(group, term - 1));
        let source = match own {
            Some(write) => Some(MandateSource {
                write: write.clone(),
                owners: Vec::new(),
            }),
            None if self.released.contains(&(group, term)) => None,
            None => previous.cloned(),
        };
        let mut source = require!(
            MandateNeedsWrite,
            source,
            "has a mandate without a write of its group and term, or of the term before"
        )?;
        source.owners.push(node);

        let allowed = source.time_left(world, self.consensus.borrow().clocks(), node);
        let ceiling = source.write.record.ceiling;
        if own.is_none() && !self.sources.contains_key(&(group, term)) {
            self.tally.count(Situation::MandateInherited);
        }
        self.sources.insert((group, term), source);
        self.callers.entry(node).or_default().mandate_end = world.clock(process.host) + left;

        check!(
            MandateFitsWrite,
            left <= allowed,
            "has a mandate for {left:?}, but its last write allows {allowed:?}"
        )?;
        check!(
            TokensStayBelowCeiling,
            locks.table().last_token() <= ceiling,
            "has a mandate, although its tokens are above the ceiling {ceiling}"
        )
    }

    /// Checks that a local lease ends within `max_ttl` after a write that has landed.
    fn check_lease(&self, world: &World, node: NodeIndex, until: Instant) -> Result<(), String> {
        let process = world.process(node);
        let consensus = self.consensus.borrow();

        // The rule relies on the clocks of the holder, of every writer, and of every heir to a mandate.
        let is_exact = |node: NodeIndex, since| {
            consensus
                .clocks()
                .within_bound_since(world.process(node).host, since)
        };
        let has_wrong_heir = |MandateSource { write, owners }: &MandateSource| {
            owners[1..].iter().any(|&heir| !is_exact(heir, write.sent))
        };
        let has_wrong_clock = !is_exact(node, process.started)
            || self.sources.values().any(has_wrong_heir)
            || self
                .mandates
                .iter()
                .any(|(&writer, period)| !is_exact(writer, period.sent));
        if Rule::LeaseFitsMandate.is_excused(has_wrong_clock) {
            return Ok(());
        }

        // The holder's clock may be fast, so this is the least true time that the lease can last.
        let left =
            (until - world.clock(process.host)) * 1000 / (1000 + u32::from(process.config.drift_permille));
        let end = self
            .mandates
            .values()
            .map(|period| period.end)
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

/// Checks a write that replaces a record which the writer has known for `age`.
fn check_write(
    config: &Config,
    old: Option<&WitnessRecord>,
    age: Duration,
    new: &WitnessRecord,
    kind: WriteKind,
) -> Result<(), String> {
    let Some(old) = old else {
        return check!(
            EmptyWitnessNeedsWait,
            new.group.is_none() && new.hold >= config.max_ttl,
            "uses an empty witness without a wait",
        );
    };

    // A moved record also has to cover the leases of writes that were lost.
    let hold = if old.is_moved {
        old.hold.max(config.max_ttl)
    } else {
        old.hold
    };

    // The writer's clock may be fast, so less than `age` of the hold may have passed.
    let rest = hold.saturating_sub(age * 1000 / (1000 + u32::from(config.drift_permille)));
    check!(CeilingRises, new.ceiling >= old.ceiling, "lowers the ceiling")?;

    let takes_over = kind != WriteKind::Update;
    if takes_over {
        check!(
            TakeoverWaitsForHold,
            rest.is_zero() || kind == WriteKind::RepeatedTakeover,
            "takes over before the hold has passed",
        )?;
        check!(
            TakeoverRaisesCeiling,
            new.ceiling > old.ceiling,
            "begins a group below the ceiling"
        )?;
    } else if old.is_moved && new.group.is_none() {
        check!(
            RenewalKeepsGroupAndTerm,
            old.is_vacant(),
            "saves its wait in place of a running group's record",
        )?;
        check!(
            TakeoverRaisesCeiling,
            u128::from(new.ceiling - old.ceiling) >= hold.as_micros(),
            "removes the mark without skipping the tokens of lost writes"
        )?;
    } else if !old.is_moved {
        check!(
            RenewalKeepsGroupAndTerm,
            new.group == old.group && new.term >= old.term,
            "writes over another group or a later term",
        )?;
    }

    let needed = match new.group {
        // A record without a group confers no mandate.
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
