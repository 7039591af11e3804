//! One process's view of the witness: the last record, the write in flight, and the mandate.
//!
//! The record names the only group that may give leases, and a time `hold` within which those leases end. A
//! leader never gives a lease that outlasts its last write, and another group only begins once the record has
//! been unchanged for `hold`. A record that the witness has marked as *moved* may be out of date, so
//! stricter rules apply to it. See `docs/design/safety.md` for the rules and their proof.

mod migration;
mod record;
#[cfg(test)]
mod tests;

use super::limits::LockLimits;
use super::tokens::{MAX_CLOCK_BASE, MAX_TOKEN, is_plausible_token};
use crate::base::{Duration, GroupId, Instant, NodeId, RaftId, WallTime};
use crate::event::WitnessCall;
use crate::raft::{Message, RaftRole, Replica, Round, Term, with_drift};
use alloc::boxed::Box;
use alloc::string::{String, ToString as _};
use core::net::SocketAddr;

pub(crate) use record::MAX_WRITER_ADDRS;
pub use record::WitnessRecord;

/// The reason for a write to the witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// **SAFETY (empty witness)** Gives an empty witness a record of no group. The record may have been
    /// deleted while leases were still running, so the first group waits out this record like any other.
    Fill,
    /// **SAFETY (empty witness)** Replaces a vacant record with one of no group,
    /// whose `hold` is the rest of the wait, so that the next process need not restart the wait.
    ShortenWait,
    /// Gives the leader a new mandate, and names no standby.
    Renew,
    /// Gives the leader a new mandate, and names the other of two seats as the standby.
    NameStandby,
    /// Names a later term, in which the standby leads once the write is confirmed.
    Promote,
    /// Lets the next group begin immediately, because no lease is left.
    Release,
    /// Names a new group, which this process creates once the write is confirmed.
    TakeOver,
}

/// The parts of a write that come from outside the service.
#[derive(Clone, Copy, Debug)]
pub struct Signature<'a> {
    /// A number that no other write has.
    pub nonce: u128,
    /// The [`number`](WitnessRecord::number) of the write.
    pub number: u64,
    /// The wall clock. The tokens of a new group begin above it, and the ceiling follows it.
    pub wall: WallTime,
    /// This node's name, for human readers.
    pub name: &'a str,
    /// This node's `cluster_name`, for human readers.
    pub cluster_name: &'a str,
    /// The [`seats`](WitnessRecord::seats) that other nodes dial.
    pub seats: &'a [(NodeId, SocketAddr)],
}

/// What a write puts into the record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) group: Option<GroupId>,
    pub(super) term: Term,
    pub(super) standby: Option<RaftId>,
    /// The group's last token, or the token base of a new group.
    pub(super) token: u64,
    /// Number of tokens that the group has granted.
    pub(super) grants: u64,
}

/// The step that a confirmed write allows the replica to take.
#[derive(Clone, Copy, Debug)]
pub(super) enum Permission {
    Create { group: GroupId, token_base: u64 },
    Promote { standby: RaftId, term: Term },
}

/// The most that a leader may promise at one instant.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Allowance {
    /// The longest lease, in milliseconds.
    millis: u32,
    /// The highest token.
    ceiling: u64,
}

impl Allowance {
    pub(super) const UNLIMITED: Self = Self {
        millis: u32::MAX,
        ceiling: MAX_TOKEN,
    };

    /// Returns the longest lease, in milliseconds. `None` if the mandate has ended.
    pub(super) fn cap(self) -> Option<u32> {
        (self.millis > 0).then_some(self.millis)
    }

    /// **SAFETY (ceiling)** Returns the number of tokens up to the ceiling that are left if each of the
    /// `unapplied` entries takes one.
    pub(super) const fn spare_tokens(self, last_token: u64, unapplied: u64) -> u64 {
        self.ceiling.saturating_sub(last_token.saturating_add(unapplied))
    }
}

/// The content of the witness, as this process last saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Content {
    #[default]
    Unknown,
    Empty,
    /// Text that is not a valid record. It is never replaced, because a later version may have written it.
    Invalid,
    Record(Box<Seen>),
}

/// A record that the witness has stored.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Seen {
    record: WitnessRecord,
    /// The exact text, which a swap must quote. It may have more fields than `record`.
    text: String,
    /// When this process first learned of the record. The witness stored it before then.
    arrived: Instant,
    /// Whether the stored record has no group, or is a release.
    is_vacant: bool,
    /// This leader's progress towards writing over the record, if the record has moved.
    adoption: Option<Adoption>,
}

/// One leader's evidence that no other leader or group has replaced it in a write that the witness has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Adoption {
    group: GroupId,
    term: Term,
    /// A quorum round that began after the record had arrived.
    round: Round,
    is_allowed: bool,
}

impl Adoption {
    fn belongs_to(&self, raft: &Replica) -> bool {
        Some(self.group) == raft.group() && self.term == raft.term()
    }
}

/// A write in flight, whose answer this process is waiting for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct OpenWrite {
    purpose: Purpose,
    record: WitnessRecord,
    /// The token of the [`Claim`].
    token: u64,
    /// When the mandate from this write would end.
    until: Instant,
}

/// A leader's right to give leases.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Mandate {
    group: GroupId,
    term: Term,
    until: Instant,
    ceiling: u64,
    /// The token that uses up half of the room below the ceiling.
    halfway: u64,
}

/// The standby that a leader has named, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Naming {
    group: GroupId,
    term: Term,
    standby: Option<RaftId>,
}

/// An election in which this process is a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Campaign {
    group: GroupId,
    term: Term,
    /// An instant before the vote requests were sent. `None` once a mandate may no longer be inherited.
    began: Option<Instant>,
}

/// One process's view of the witness. It is a plain value without timers, so the exhaustive search runs it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct WitnessState {
    content: Content,
    write: Option<Box<OpenWrite>>,
    mandate: Option<Mandate>,
    /// The highest ceiling of all mandates that this process has had.
    mandate_ceiling: u64,
    campaign: Option<Campaign>,
    /// The standby that this process is sure of, until it sends a write that differs in that field.
    naming: Option<Naming>,
    /// Number of takeovers that this process has sent. Each names a group with this number as its `attempt`.
    attempts: u64,
    /// The `attempt` of the last group that this process has created.
    created: u64,
}

impl WitnessState {
    /// Returns the last record that this process has read or written.
    pub fn record(&self) -> Option<&WitnessRecord> {
        self.seen().map(|seen| &seen.record)
    }

    /// Returns when this process first learned of the last [`record`](Self::record).
    pub(crate) fn arrived(&self) -> Option<Instant> {
        self.seen().map(|seen| seen.arrived)
    }

    /// Returns whether the last read found no record.
    pub fn is_empty(&self) -> bool {
        self.content == Content::Empty
    }

    /// Returns whether the last read found text that is not a valid record.
    pub fn is_invalid(&self) -> bool {
        self.content == Content::Invalid
    }

    /// Returns the record of the write in flight.
    pub fn open_write(&self) -> Option<&WitnessRecord> {
        self.write.as_ref().map(|write| &write.record)
    }

    /// Returns whether the write in flight names a new group.
    pub fn is_taking_over(&self) -> bool {
        self.write
            .as_ref()
            .is_some_and(|write| write.purpose == Purpose::TakeOver)
    }

    /// Returns whether the write in flight would promote this replica.
    pub fn is_promoting(&self, replica: RaftId) -> bool {
        self.write
            .as_ref()
            .is_some_and(|write| write.purpose == Purpose::Promote && write.record.standby == Some(replica))
    }

    /// Returns whether the last [`record`](Self::record) is marked as moved.
    pub(crate) fn has_moved(&self) -> bool {
        self.record().is_some_and(|record| record.is_moved)
    }

    /// Returns whether the last [`record`](Self::record) has no group or is a release, so that no leader had a
    /// mandate under it.
    pub(crate) fn is_vacant(&self) -> bool {
        self.seen().is_some_and(|seen| seen.is_vacant)
    }

    fn seen(&self) -> Option<&Seen> {
        match &self.content {
            Content::Record(seen) => Some(seen),
            Content::Unknown | Content::Empty | Content::Invalid => None,
        }
    }

    /// **SAFETY (mandate)** Returns what a replica may promise. A mandate holds only for one group and one
    /// term.
    pub(super) fn allowance(&self, now: Instant, raft: &Replica) -> Allowance {
        match &self.mandate {
            Some(mandate) if Some(mandate.group) == raft.group() && mandate.term == raft.term() => {
                Allowance {
                    millis: u32::try_from((mandate.until - now).as_millis()).unwrap_or(0),
                    ceiling: mandate.ceiling,
                }
            }
            _ => Allowance::default(),
        }
    }

    /// **SAFETY (named seats stay)** Returns whether the last confirmed write is from the replica's group and
    /// term and names this standby, and all later writes name the same one. A write that was given up can
    /// still land.
    pub(super) fn has_confirmed(&self, raft: &Replica, standby: Option<RaftId>) -> bool {
        self.naming.is_some_and(|naming| {
            Some(naming.group) == raft.group() && naming.term == raft.term() && naming.standby == standby
        })
    }

    /// **SAFETY (named seats stay)** Records that this leader has three or more seats. That proves as much as
    /// a confirmed write without a standby, because no leader gets a third seat while a standby is named.
    pub(super) fn notice_third_seat(&mut self, raft: &Replica) {
        self.naming = raft.group().map(|group| Naming {
            group,
            term: raft.term(),
            standby: None,
        });
    }

    /// Records the start of the replica's campaign. `now` must be read before its vote requests are sent.
    pub(super) fn notice_campaign(&mut self, now: Instant, raft: &Replica) {
        let Some(group) = raft.group() else {
            return;
        };
        if !matches!(raft.role(), Some(RaftRole::Candidate { .. })) {
            return;
        }

        // Only the first call for a campaign is sure to precede its vote requests.
        let term = raft.term();
        if self
            .campaign
            .is_none_or(|last| last.group != group || last.term != term)
        {
            self.campaign = Some(Campaign {
                group,
                term,
                began: Some(now),
            });
        }
    }

    /// **SAFETY (inherit)** Returns the message that passes a leader's mandate to a candidate for `term`.
    /// Only the next term gets it, because the leader of a term in between may have released the record.
    pub(super) fn bequest(&self, now: Instant, raft: &Replica, term: Term) -> Option<Message> {
        let Allowance { millis, ceiling } = self.allowance(now, raft);
        let is_successor = raft.leadership().is_some() && term == raft.term() + 1;

        if is_successor && millis > 0 {
            Some(Message::Mandate {
                term,
                left: millis,
                ceiling,
            })
        } else {
            None
        }
    }

    /// **SAFETY (inherit)** Takes over the mandate that the previous term's leader has passed on. That leader
    /// measured `left` after the campaign had begun, so the mandate counts from the start of the campaign.
    pub(super) fn inherit(
        &mut self,
        group: GroupId,
        term: Term,
        left: u32,
        ceiling: u64,
        limits: LockLimits,
    ) {
        let Some(campaign) = &mut self.campaign else {
            return;
        };
        if campaign.group != group || campaign.term != term {
            return;
        }

        // A campaign inherits at most once.
        let Some(began) = campaign.began.take() else {
            return;
        };

        // This clock may run slow, so shorten the mandate by the maximum drift.
        let length = u64::from(left.min(limits.max_ttl)) * u64::from(1000 - limits.drift_permille);
        self.begin_mandate(Mandate {
            group,
            term,
            until: began + Duration::from_micros(length),
            ceiling,
            // The previous leader may have used up any part of the room.
            halfway: 0,
        });
    }

    fn begin_mandate(&mut self, mandate: Mandate) {
        self.mandate_ceiling = self.mandate_ceiling.max(mandate.ceiling);
        self.mandate = Some(mandate);
    }

    /// **SAFETY (ceiling)** Returns the lowest ceiling that this process may write.
    ///
    /// A mandate's ceiling is normally in the record. After a failover it may not be, and the leader goes on
    /// granting tokens up to it until its next write is confirmed.
    fn ceiling(&self) -> u64 {
        let stored = self.record().map_or(0, |record| record.ceiling);
        stored.max(self.mandate_ceiling)
    }

    /// **SAFETY (ceiling)** Returns the number above which the tokens of a new group begin.
    ///
    /// Lost writes may have raised the ceiling of a moved record. The wall clock normally covers them, unless
    /// it is behind the tokens. So skip as many tokens as the clock does during the wait for the takeover,
    /// which takes the tokens no further ahead of the clock than they were.
    pub(super) fn takeover_floor(&self) -> u64 {
        let skipped = match self.record() {
            Some(record) if record.is_moved => u64::try_from(record.hold.as_micros()).unwrap_or(u64::MAX),
            _ => 0,
        };
        self.ceiling().saturating_add(skipped)
    }

    /// Returns whether the tokens up to `last_token` have used up more than half of the mandate's room.
    pub(super) fn is_low_on_tokens(&self, last_token: u64) -> bool {
        self.mandate
            .as_ref()
            .is_some_and(|mandate| last_token > mandate.halfway)
    }

    /// Makes the current campaign ignore any mandate that is passed on from now on.
    fn refuse_inheritance(&mut self) {
        if let Some(campaign) = &mut self.campaign {
            campaign.began = None;
        }
    }

    /// **SAFETY (adopt)** Checks whether this leader has earned the right to write over a moved record.
    ///
    /// A mandate that outlasts the record's arrival rules out a lost takeover. A quorum round that began
    /// after that arrival rules out a lost write by a later leader.
    pub(super) fn advance_adoption(&mut self, now: Instant, raft: &Replica) {
        if !self.has_moved() {
            return;
        }

        let has_mandate = self.allowance(now, raft).millis > 0;
        let (Content::Record(seen), Some(group), Some(leadership)) =
            (&mut self.content, raft.group(), raft.leadership())
        else {
            return;
        };

        // Evidence from an earlier term does not count.
        seen.adoption.take_if(|adoption| !adoption.belongs_to(raft));
        let adoption = seen.adoption.get_or_insert(Adoption {
            group,
            term: raft.term(),
            round: leadership.round() + 1,
            is_allowed: false,
        });

        let has_committed = leadership.term_start() <= raft.commit();
        let has_quorum = raft.completed_round() >= adoption.round;
        adoption.is_allowed |= has_mandate && has_committed && has_quorum;
    }

    /// Returns whether the record has moved, and this replica may write over it in its current term.
    pub(super) fn may_adopt(&self, raft: &Replica) -> bool {
        let adoption = self.seen().and_then(|seen| seen.adoption);
        adoption.is_some_and(|adoption| adoption.is_allowed && adoption.belongs_to(raft))
    }

    /// Stores the answer to a read. A read never gives a mandate. `floor` is this process's token floor.
    pub(super) fn on_read(&mut self, now: Instant, text: Option<&str>, floor: u64, limits: LockLimits) {
        self.give_up_write();

        let Some(text) = text else {
            self.content = Content::Empty;
            return;
        };

        // An unchanged record keeps its arrival time, from which the wait for a takeover counts.
        if self.seen().is_some_and(|seen| seen.text == text) {
            return;
        }

        let is_plausible = |record: &WitnessRecord| is_plausible_token(record.ceiling, floor, MAX_CLOCK_BASE);
        let Some(mut record) = WitnessRecord::parse(text).filter(is_plausible) else {
            self.content = Content::Invalid;
            return;
        };

        let is_vacant = record.is_vacant();

        // SAFETY (moved): a lost write may have removed the standby's name, or given some leader a mandate.
        if record.is_moved {
            record.standby = None;
            record.hold = record.hold.max(Duration::from_millis(limits.max_ttl.into()));
        }

        self.content = Content::Record(Box::new(Seen {
            record,
            text: text.into(),
            arrived: now,
            is_vacant,
            adoption: None,
        }));
    }

    /// **SAFETY (takeover)** Returns when all leases under the record will have ended: `hold` after the
    /// record arrived, allowing for a clock that runs fast.
    ///
    /// A process that has lost the answer to its takeover need not wait again, because no other process could
    /// have created the group in that record. If the record has moved, though, another group may have
    /// replaced it in a lost write.
    pub(super) fn takeover_at(&self, me: NodeId, limits: LockLimits) -> Option<Instant> {
        let Seen { record, arrived, .. } = self.seen()?;
        let is_unused = |group: GroupId| group.creator.node == me && group.attempt > self.created;
        if record.hold.is_zero() || (record.group.is_some_and(is_unused) && !record.is_moved) {
            return Some(*arrived);
        }
        Some(*arrived + with_drift(record.hold, limits.drift_permille))
    }

    pub(super) const fn next_attempt(&self) -> u64 {
        self.attempts + 1
    }

    /// **SAFETY (hold)** Returns the time within which all leases under the current record end.
    fn rest_of_hold(&self, now: Instant, limits: LockLimits) -> Duration {
        self.seen().map_or(Duration::ZERO, |seen| {
            let counted = u64::try_from((now - seen.arrived).as_millis()).unwrap_or(u64::MAX);
            let passed = counted.saturating_mul(1000) / (1000 + u64::from(limits.drift_permille));
            seen.record.hold.saturating_sub(Duration::from_millis(passed))
        })
    }

    /// **SAFETY (swap)** Begins a write that replaces exactly the content that this process has seen.
    pub(super) fn begin_write(
        &mut self,
        now: Instant,
        purpose: Purpose,
        claim: Claim,
        runs: String,
        signature: Signature<'_>,
        limits: LockLimits,
    ) -> Option<WitnessCall> {
        let old = match &self.content {
            Content::Record(seen) => Some(seen.text.clone()),
            Content::Empty => None,
            Content::Unknown | Content::Invalid => return None,
        };

        let rest = self.rest_of_hold(now, limits);
        let hold = match purpose {
            Purpose::Release => {
                // SAFETY (release): the mandate ends before the release is sent.
                self.end_mandate();
                Duration::ZERO
            }
            Purpose::ShortenWait => rest,
            // SAFETY (hold): the writer of the old record may have had a higher `max_ttl` than this writer.
            _ => rest.max(Duration::from_millis(limits.max_ttl.into())),
        };

        if purpose == Purpose::TakeOver {
            self.attempts += 1;
        }

        // This write may land even if it is never confirmed, so the old naming is no longer certain.
        if self.naming.is_some_and(|naming| naming.standby != claim.standby) {
            self.naming = None;
        }

        let ceiling = limits
            .tokens_per_write
            .ceiling(claim.token, claim.grants, signature.wall);

        // SAFETY (ceiling): this write removes the mark, so the takeover will not know that it has to skip tokens.
        let lowest_ceiling = if purpose == Purpose::ShortenWait {
            self.takeover_floor()
        } else {
            self.ceiling()
        };

        let record = WitnessRecord {
            group: claim.group,
            term: claim.term,
            nonce: signature.nonce,
            number: signature.number,
            hold,
            ceiling: ceiling.max(lowest_ceiling),
            leader: WitnessRecord::printable(signature.name),
            cluster_name: WitnessRecord::printable(signature.cluster_name),
            seats: signature.seats.into(),
            standby: claim.standby,
            runs,
            is_moved: false,
            had_old_tokens: false,
        };
        let new = record.to_string();

        // SAFETY (mandate): the mandate counts from before the write is sent, allowing for a clock that runs
        // slow.
        let length = u64::from(limits.max_ttl) * u64::from(1000 - limits.drift_permille);
        self.write = Some(Box::new(OpenWrite {
            purpose,
            record,
            token: claim.token,
            until: now + Duration::from_micros(length),
        }));

        Some(WitnessCall::Swap { old, new })
    }

    pub(super) fn give_up_write(&mut self) {
        self.write = None;
    }

    /// Ends the mandate, and makes sure that neither a renewal in flight nor an inheritance restores it.
    pub(super) fn end_mandate(&mut self) {
        self.mandate = None;
        self.refuse_inheritance();

        if let Some(write) = &self.write
            && matches!(write.purpose, Purpose::Renew | Purpose::NameStandby)
        {
            self.write = None;
        }
    }

    /// Handles the confirmation of the write in flight. Returns the step that a takeover or a promotion
    /// allows.
    pub(super) fn confirm_write(&mut self, now: Instant) -> Option<Permission> {
        let OpenWrite {
            purpose,
            record,
            token,
            until,
        } = *self.write.take()?;
        let WitnessRecord {
            group, term, standby, ..
        } = record;
        self.naming = group.map(|group| Naming { group, term, standby });

        // This process may have been re-elected since it sent the write, and inherited a later mandate.
        let is_later = |mandate: &Mandate| Some(mandate.group) == group && mandate.term > record.term;
        if let Some(group) = group
            && purpose != Purpose::Release
            && !self.mandate.as_ref().is_some_and(is_later)
        {
            self.refuse_inheritance();
            self.begin_mandate(Mandate {
                group,
                term: record.term,
                until,
                ceiling: record.ceiling,
                halfway: token.midpoint(record.ceiling),
            });
        }

        self.content = Content::Record(Box::new(Seen {
            text: record.to_string(),
            is_vacant: record.is_vacant(),
            record,
            arrived: now,
            adoption: None,
        }));

        match purpose {
            Purpose::TakeOver => Some(Permission::Create {
                group: group?,
                token_base: token,
            }),
            Purpose::Promote => Some(Permission::Promote {
                standby: standby?,
                term,
            }),
            Purpose::Fill
            | Purpose::ShortenWait
            | Purpose::Renew
            | Purpose::NameStandby
            | Purpose::Release => None,
        }
    }

    /// Records that this process has created the group of its takeover.
    pub(super) fn on_group_created(&mut self, group: GroupId) {
        debug_assert!(self.created < group.attempt && group.attempt <= self.attempts);
        self.created = group.attempt;
    }
}
