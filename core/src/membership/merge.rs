//! Updates the member table from other members' records and from the failure detector's verdicts.
//!
//! Records from a faulty member may be wrong. A record that cannot be correct is not stored, and one that its
//! subject can refute has no effect until the subject has had time to do so.

use super::details::Details;
use super::detector::Verdict;
use super::exchange::arm_compare;
use super::gossip::News;
use super::leave::QUIET;
use super::peers::Purpose;
use super::record::{Flags, Incarnation, RECORDS_PER_FRAME, Record, State, put_records};
use super::table::Entry;
use super::{Membership, Scope, Source, Timer, lend};
use crate::base::NodeId;
use crate::context::{BadFrame, Context};
use crate::event::{ClusterEvent, LeaveReason};
use crate::log::debug;
use crate::stats::DropReason;
use crate::wire::{Reader, Wire, kind};

impl Membership {
    /// Merges a count-prefixed list of records, and answers outdated records with newer ones.
    pub(super) fn merge_records(
        &mut self,
        cx: &mut Context<'_>,
        mut reader: Reader<'_>,
        source: Source,
    ) -> Result<(), BadFrame> {
        let count = reader.u8().ok_or(BadFrame)?;

        let mut corrections = [None; RECORDS_PER_FRAME];
        let mut free = corrections.iter_mut();
        let mut result = Ok(());
        for _ in 0..count {
            let Some(record) = Record::read(&mut reader).filter(Record::is_valid) else {
                result = Err(BadFrame);
                break;
            };
            if let Some(newer) = self.merge_record(cx, &record, source)
                && let Some(slot) = free.next()
            {
                *slot = Some(newer);
            }
        }

        // Send the corrections found so far even if the rest of the frame is malformed.
        if corrections[0].is_some() {
            cx.send(source.sender(), kind::GOSSIP, |buf| {
                put_records(buf, &corrections)
            });
        }
        result
    }

    /// Merges one record. If it is outdated, returns this node's record about the same process.
    pub(super) fn merge_record(
        &mut self,
        cx: &mut Context<'_>,
        record: &Record,
        source: Source,
    ) -> Option<Record> {
        let id = record.id;
        if id == self.table.me() {
            self.merge_own_record(cx, record, source.sender());
            return None;
        }

        let known = self.table.record(cx.now, id);
        let is_from_subject = id == source.sender();
        let incarnation = known.map_or(Incarnation(0), |known| known.incarnation);
        if !is_from_subject && !incarnation.can_rise_to(record.incarnation) {
            cx.stats.drop(DropReason::ImplausibleNumber);
            // The subject's JOIN contains its true incarnation.
            if self.peers.contains(id) {
                self.solicit(cx, id);
            } else if record.state.is_live() {
                Scope::dial(lend!(self, cx), record.addr, Some(id));
            }
            return None;
        }

        let is_expired = u64::from(record.age) >= cx.config.tuning.tombstone_timeout.as_secs();
        match known {
            Some(ours) if ours.state.is_live() => return self.merge_member_record(cx, record, source),
            Some(tombstone) if record.rank() <= tombstone.rank() => {
                // The tombstone stands. The sender needs correcting only if it believes that the process is
                // live.
                if !record.state.is_live() {
                    return None;
                }
                if is_from_subject {
                    return self.table.tombstones_mut().get_for_subject(cx.now, id);
                }
                return Some(tombstone);
            }
            _ if record.state.is_live() => {
                if self.is_quarantined(id) {
                    return None;
                }
                let was_added = self.add_member(cx, Entry::new(record));
                if !was_added {
                    return None;
                }
                self.probe_old_path(cx, record);

                let cx = lend!(self, cx);
                self.detector.update_suspicion(cx, id);
                self.details.request(cx, id, source.sender());
            }
            None if is_expired => return None,
            _ => self.record_unseen_departure(cx, *record),
        }

        if source.is_news() {
            self.spread(cx, id);
        }
        None
    }

    /// Merges a record about a current member. The return value is that of `merge_record`.
    fn merge_member_record(
        &mut self,
        cx: &mut Context<'_>,
        record: &Record,
        source: Source,
    ) -> Option<Record> {
        let id = record.id;
        let entry = self.table.get_mut(id)?;
        entry.merge_quiet(record.flags.quiet);
        entry.expect_details(record.details);
        if entry.details().is_none_or(|ours| ours.version < record.details) {
            self.details.request(lend!(self, cx), id, source.sender());
        }

        let ours = self.table.get(id)?.record();
        if record.rank() < ours.rank() {
            if record.incarnation < ours.incarnation {
                return Some(ours);
            }
            return None;
        }
        if record.rank() == ours.rank() {
            // The suspicion is already known, but its accuser may be new.
            if record.state == State::Suspect {
                self.accuse(cx, id, record.accuser);
            }
            return None;
        }

        match record.state {
            State::Left if self.may_be_alive(cx, id) => self.detector.check_departure(lend!(self, cx), id),
            State::Left => self.remove_member(cx, id, LeaveReason::Left, record.incarnation),
            State::Failed if self.is_responsive(cx, id) || matches!(source, Source::Digest { .. }) => {
                // Downgrade a reported failure to a suspicion if this node has recent evidence of life, or if
                // the record comes from a full exchange. Otherwise, when two halves of a cluster meet again
                // after a partition, each would remove its own live members. The subject is sent the record
                // and can refute it for all members. If it does not, it fails when the suspicion expires.
                let suspect = Record {
                    state: State::Suspect,
                    accuser: source.sender(),
                    ..*record
                };
                if suspect.rank() > ours.rank() {
                    self.update(cx, &suspect, Source::Gossip(source.sender()));
                    record.send(cx, id);
                }
            }
            State::Failed if record.flags.replaced => {
                self.remove_member(cx, id, LeaveReason::Replaced, record.incarnation)
            }
            State::Failed => self.remove_member(cx, id, LeaveReason::Failed, record.incarnation),
            State::Suspect | State::Alive => self.update(cx, record, source),
        }
        None
    }

    /// Handles a record about this node itself.
    pub(super) fn merge_own_record(&mut self, cx: &mut Context<'_>, record: &Record, from: NodeId) {
        let own = self.table.own_record();
        if !own.incarnation.can_rise_to(record.incarnation) {
            // The sender may have stored this incarnation. A JOIN corrects it.
            self.solicit(cx, from);
            return;
        }

        // A departure is final.
        if self.leave.has_started() || record.state == State::Left || record.rank() == own.rank() {
            return;
        }

        // Broadcasts have left this node out, and their senders may be gone before they learn of its return. That
        // also holds if this node has already refuted the suspicion that led to this record.
        if record.state == State::Failed && Some(record.incarnation) > self.last_failure {
            self.last_failure = Some(record.incarnation);
            cx.emit(ClusterEvent::messages_lost(None, None));
        }

        // Only a higher incarnation can override a record that outranks this node's own.
        if record.rank() > own.rank() {
            if record.flags.replaced {
                // Another process answers at that address. Members that saw this node there may be
                // partitioned.
                self.peers.forget_observed(record.addr);
            }
            self.table.raise_incarnation(record.incarnation);
            self.spread(cx, own.id);
            if record.state != State::Alive {
                debug!("membership", state = ?record.state, "refuting a report about this node");
                cx.stats.refutations += 1;
                self.detector.handle_accusation();
            }
        }

        // Either way, the sender's record is now outdated.
        let refutation = self.table.record(cx.now, own.id);
        if let Some(refutation) = refutation {
            refutation.send(cx, from);
        }

        if record.state == State::Failed || refutation.is_none() {
            // The sender dropped the details when it stored the tombstone, and a JOIN restores them
            // immediately. While this node's address is unknown, a JOIN is also the only way to introduce it.
            self.peers.start_join(lend!(self, cx), from, Purpose::Introduce);
        }
    }

    /// Applies a live record that supersedes a member's stored record.
    pub(super) fn update(&mut self, cx: &mut Context<'_>, record: &Record, source: Source) {
        let id = record.id;
        debug_assert!(
            self.table
                .get(id)
                .is_some_and(|ours| record.rank().corrects(ours.record().rank())),
            "the incarnation of a member never falls, unless another member has invented it"
        );

        self.table.set_state(record);
        self.detector.update_suspicion(lend!(self, cx), id);

        if record.state == State::Alive && self.get(id).is_some_and(|member| member.addr != record.addr) {
            self.table.set_addr(id, record.addr);
            self.probe_old_path(cx, record);
        }
        self.emit_update(cx, id);

        if source.is_news() {
            self.spread(cx, id);
        }
    }

    /// Probes a member whose session uses a different address from its record. If that path is dead, the
    /// detector dials the new address. In a large cluster, it would otherwise never probe most members.
    fn probe_old_path(&mut self, cx: &mut Context<'_>, record: &Record) {
        if self.peers.is_elsewhere(record.id, record.addr) {
            self.detector.probe(lend!(self, cx), record.id);
        }
    }

    /// Handles DETAILS, whose entries run to the end of the frame.
    pub(super) fn handle_details(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let mut reader = Reader::new(body);
        while !reader.is_empty() {
            let (id, version) = Wire::read(&mut reader).ok_or(BadFrame)?;
            let details = Details::read(&mut reader, version).ok_or(BadFrame)?;

            let has_changed = self.merge_details(cx, id, from, &details);
            if has_changed {
                self.emit_update(cx, id);
            }
        }
        Ok(())
    }

    /// Stores the details of the member `id` that `from` has sent, and passes on the news of a later version.
    /// Returns whether they changed.
    pub(super) fn merge_details(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        from: NodeId,
        details: &Details<'_>,
    ) -> bool {
        let Some(entry) = self.table.get_mut(id) else {
            return false;
        };

        let earlier = entry.details().map(|earlier| earlier.version);
        let has_changed = entry.set_details(from, details);
        if !entry.lacks_details() {
            self.details.remove(id);
        }

        if earlier.is_some_and(|earlier| earlier < details.version) {
            self.gossip
                .add(cx.config, id, News::of_details(details.is_leaving));
            self.expedite_gossip(cx);
        }
        has_changed
    }

    /// Handles a LEAVE. A process can announce only its own departure.
    pub(super) fn handle_leave(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let mut reader = Reader::new(body);
        let (leaver, incarnation) = <(NodeId, Incarnation)>::read(&mut reader).ok_or(BadFrame)?;
        let quiet = reader.u8() == Some(QUIET);
        if leaver != from {
            return Err(BadFrame);
        }

        cx.send(from, kind::LEAVE_ACK, |_| {});
        if let Some(entry) = self.table.get_mut(from) {
            entry.merge_quiet(quiet);
            self.remove_member(cx, from, LeaveReason::Left, incarnation);
            return Ok(());
        }

        // The sender may be a member elsewhere, and its JOIN may still be in flight, so store a tombstone
        // here too.
        let old = self.table.tombstones().get(cx.now, from);
        if old.is_none_or(|old| old.state != State::Left)
            && let Some(addr) = self.peers.addr(from)
        {
            let record = Record {
                id: from,
                addr,
                incarnation,
                state: State::Left,
                flags: Flags::quiet_if(quiet),
                age: 0,
                ..old.unwrap_or(self.table.own_record())
            };
            self.record_unseen_departure(cx, record);
            self.spread(cx, from);
        }
        Ok(())
    }

    /// Acts on the failure detector's verdict, if there is one.
    pub(super) fn apply_verdict(&mut self, cx: &mut Context<'_>, verdict: Option<Verdict>) {
        match verdict {
            None => {}
            Some(Verdict::Suspect(id)) => {
                debug!(
                    "membership",
                    peer = %id,
                    datagrams_sent = cx.stats.datagrams_sent,
                    datagrams_received = cx.stats.datagrams_received,
                    "member is not responding"
                );
                cx.stats.suspicions += 1;

                self.accuse(cx, id, self.table.me());
                Scope::notify(lend!(self, cx), id);
            }
            Some(Verdict::Failed(id)) => self.fail(cx, id, LeaveReason::Failed),
            Some(Verdict::Left(id)) => {
                if let Some(record) = self.table.get(id).map(Entry::record) {
                    self.remove_member(cx, id, LeaveReason::Left, record.incarnation);
                }
            }
            Some(Verdict::Unknown(id)) => match self.table.tombstones().get(cx.now, id) {
                // `Left` is final.
                Some(record) if record.state == State::Left => {}
                Some(_) => self.send_tombstone(cx, id),
                None => self.solicit(cx, id),
            },
        }
    }

    /// Suspects a member, or adds an accuser to its suspicion. The first and each new accuser are gossiped.
    fn accuse(&mut self, cx: &mut Context<'_>, id: NodeId, accuser: NodeId) {
        let is_first = !self.table.is_suspect(id);
        if !is_first {
            let is_new_accuser = self.detector.confirm(lend!(self, cx), id, accuser);
            if !is_new_accuser {
                return;
            }
        }
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };

        debug!("membership", peer = %id, %accuser, is_first, "suspecting a member");
        entry.suspect(accuser);
        if is_first {
            self.detector.update_suspicion(lend!(self, cx), id);
            self.emit_update(cx, id);
        }
        self.spread(cx, id);
    }

    /// Returns whether a member has answered this node recently.
    pub(super) fn is_responsive(&self, cx: &Context<'_>, id: NodeId) -> bool {
        let contact = self.detector.contact(id);
        contact.is_some_and(|contact| contact.is_responsive(cx.now, cx.config))
    }

    /// Returns whether a member has a session with this node or has answered recently. If so, it may still be
    /// alive even though another member has reported its departure.
    fn may_be_alive(&self, cx: &Context<'_>, id: NodeId) -> bool {
        self.peers.contains(id) || self.is_responsive(cx, id)
    }

    /// Quarantines a process whose settings differ from this node's. It stops being a member, and records
    /// from other members do not readmit it. The removal is not gossiped and leaves no tombstone.
    ///
    /// An observer without a lock setting is accepted as a member by nodes with any settings. Through such
    /// observers, two parts of a cluster with different settings can receive records about each other.
    pub(crate) fn on_quarantine(&mut self, cx: &mut Context<'_>, id: NodeId) {
        self.quarantined.insert(id);
        if self.take_member(cx, id, LeaveReason::Quarantined).is_some() {
            self.detector.choose_partners(lend!(self, cx));
        }
    }

    /// Handles the end of a quarantine: the process has departed, or its settings now match.
    pub(crate) fn quarantine_ended(&mut self, id: NodeId) {
        self.quarantined.remove(&id);
    }

    fn is_quarantined(&self, id: NodeId) -> bool {
        self.quarantined.contains(&id)
    }

    /// Adds a member and emits an event. Returns `false` if the table is full.
    pub(super) fn add_member(&mut self, cx: &mut Context<'_>, entry: Entry) -> bool {
        if self.table.len() >= cx.config.tuning.max_members {
            cx.stats.drop(DropReason::MembersFull);
            return false;
        }

        let id = entry.member().id;
        debug_assert!(
            !self.is_quarantined(id),
            "a process in quarantine is not a member"
        );
        debug_assert!(
            self.table
                .record(cx.now, id)
                .is_none_or(|tombstone| entry.record().rank().corrects(tombstone.rank())),
            "a departed member returns only in a higher incarnation"
        );

        cx.emit(ClusterEvent::MemberJoined(entry.member().clone()));
        self.table.insert(entry);

        // Another member may have introduced it, so readiness no longer waits for its own JOIN.
        self.peers.stop_awaiting(id);
        self.lost.remove(id);

        let cx = lend!(self, cx);
        arm_compare(cx, cx.config.tuning.heal_interval);
        self.detector.add(cx, id);

        // A process may become a member through its own JOIN or through gossip, whichever arrives first, and
        // may do so more than once. In either case, request all its records: each side has to learn the
        // changes that it missed while they were apart.
        if self.peers.contains(id) && !self.leave.has_started() {
            self.exchanges.pull(cx, id);
        }
        self.detector.schedule_probes(cx, id);
        true
    }

    pub(super) fn emit_update(&self, cx: &mut Context<'_>, id: NodeId) {
        if let Some(member) = self.get(id) {
            cx.emit(ClusterEvent::MemberUpdated(member.clone()));
        }
    }

    /// Removes a member on this node's own evidence.
    pub(super) fn fail(&mut self, cx: &mut Context<'_>, id: NodeId, reason: LeaveReason) {
        let Some(record) = self.table.get(id).map(Entry::record) else {
            return;
        };
        self.remove_member(cx, id, reason, record.incarnation);

        // If the process is still alive, it receives the tombstone over its open session and joins again.
        if self.peers.contains(id) {
            self.send_tombstone(cx, id);
        }
    }

    /// Removes a member, stores its tombstone and gossips the departure.
    fn remove_member(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        reason: LeaveReason,
        incarnation: Incarnation,
    ) {
        let Some(last) = self.take_member(cx, id, reason) else {
            return;
        };
        debug!("membership", peer = %id, %reason, "removing a member");

        let tombstone = Record {
            state: match reason {
                LeaveReason::Left => State::Left,
                _ => State::Failed,
            },
            incarnation,
            flags: Flags {
                replaced: reason == LeaveReason::Replaced,
                ..last.flags
            },
            accuser: NodeId::MIN,
            ..last
        };
        self.add_tombstone(cx, tombstone);
        self.detector.choose_partners(lend!(self, cx));
        self.spread(cx, id);
    }

    /// Removes a member from all components and emits an event. Returns its last record.
    pub(super) fn take_member(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        reason: LeaveReason,
    ) -> Option<Record> {
        let entry = self.table.remove(id)?;
        let member = entry.member().clone();

        self.detector.remove(lend!(self, cx), id);
        self.details.remove(id);
        if reason == LeaveReason::Failed {
            self.lost.add(lend!(self, cx), id, member.addr);
        }

        cx.emit(ClusterEvent::MemberLeft { member, reason });
        Some(entry.record())
    }

    /// Stores the tombstone of a process that is not a member here.
    ///
    /// The process was a member elsewhere. If it ran at the same time as this node, it may have sent broadcasts that
    /// never arrived here, and can no longer report them.
    fn record_unseen_departure(&mut self, cx: &mut Context<'_>, record: Record) {
        let has_overlapped = u64::from(record.age) <= (cx.now - self.started_at).as_secs();
        if has_overlapped && !record.flags.quiet {
            cx.emit(ClusterEvent::messages_lost(Some(record.id), None));
        }
        self.add_tombstone(cx, record);
    }

    fn add_tombstone(&mut self, cx: &mut Context<'_>, record: Record) {
        debug_assert!(record.id != self.table.me() && !self.table.contains(record.id));
        if record.state == State::Left {
            self.lost.remove(record.id);
        }

        let limit = cx.config.tuning.max_tombstones;
        let evicted = self.table.tombstones_mut().insert(cx.now, record, limit);
        for _ in 0..evicted {
            cx.stats.drop(DropReason::TombstoneEvicted);
        }
        self.arm_tombstones();
    }

    pub(super) fn arm_tombstones(&mut self) {
        match self.table.tombstones().next_expiry() {
            Some(at) => self.timers.set(Timer::Tombstones, at),
            None => self.timers.clear(Timer::Tombstones),
        }
    }

    /// Sends a process its own tombstone, so that it can refute it.
    pub(super) fn send_tombstone(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if let Some(record) = self.table.tombstones_mut().get_for_subject(cx.now, id) {
            record.send(cx, id);
        }
    }

    /// Starts gossiping a process's new state.
    pub(super) fn spread(&mut self, cx: &mut Context<'_>, id: NodeId) {
        self.gossip.add(cx.config, id, News::State);
        if !self.peers.ids().is_empty() {
            self.gossip.arm(lend!(self, cx));
        }
    }
}
