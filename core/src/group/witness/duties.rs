//! The steps of a participant with a witness: it sends the calls that are due, and handles their answers.

use super::call::{Call, patience, timeout};
use super::wait::TakeoverWait;
use super::{Step, Transfer, may_join, next_call, wait_ends_at};
use crate::base::{Duration, GroupId, LockMode};
use crate::event::{
    AbandonReason, ClusterEvent, CoordinatorLostReason, WitnessAnswer, WitnessCall, WitnessCallId,
};
use crate::group::announcement::Announcement;
use crate::group::founding::Founding;
use crate::group::standby::Watch;
use crate::group::view::{View, view};
use crate::group::{Participant, Phase};
use crate::locks::{Actions, Purpose, Signature, WitnessRecord};
use crate::log::debug;
use crate::outbox::Context;
use alloc::format;
use alloc::vec::Vec;

/// Returns the group of the newest leader that this node hears of, and whether that leader renews its mandate.
fn newest_leader(view: &View<'_>) -> Option<(GroupId, bool)> {
    let own = view.raft.bootstrap().map(|own| (own.token_base, own.group));
    let newest = view.live_sightings().max_by_key(|it| (it.token_base, it.group));
    let newest = newest.filter(|it| Some((it.token_base, it.group)) >= own);
    // A leader has no sighting of itself.
    let leads = view.raft.leadership().is_some() && view.locks.has_own_record();
    let itself = own.filter(|_| leads).map(|(_, group)| (group, false));
    newest.map(|it| (it.group, it.mandate_left.is_none())).or(itself)
}

/// Returns whether this node's group has a leader with a quorum. A node without a seat may not hear that leader. It relies on
/// any seat of the group in the record, because that seat takes over if it has no leader.
fn group_lives(view: &View<'_>) -> bool {
    let has_leader = view.raft.group().is_some() && !view.is_leaderless();
    let in_record = view.locks.witness().record().and_then(|record| record.group);
    let has_seat = |voter: &Announcement| {
        let log = in_record.and_then(|group| voter.log_of(group));
        !voter.leaving && log.is_some_and(|log| log.seats.contains(voter.raft_id))
    };
    has_leader || (!view.raft.is_seated() && view.voters().any(has_seat))
}

/// Returns whether another node leads the group in the record, with a quorum but without a mandate.
fn follows_writer(view: &View<'_>) -> bool {
    let in_record = view.locks.witness().record().and_then(|record| record.group);
    let follows =
        view.raft.leadership().is_none() && view.raft.group().is_none_or(|own| Some(own) == in_record);
    follows && group_lives(view) && !view.is_served()
}

impl Participant {
    /// Gives up a call without an answer, and begins the call that is due.
    pub(in crate::group) fn witness_due(&mut self, cx: &mut Context<'_>) {
        if cx.config.locks.mode() != LockMode::Witness {
            return;
        }
        self.check_open_call(cx);
        self.follow_leader(cx);
        if self.is_closing() {
            // Without a mandate the leader grants and renews nothing, so the table becomes empty.
            self.locks.end_mandate();
        }
        if follows_writer(view!(self, cx)) && wait_ends_at(view!(self, cx)).is_some_and(|at| at <= cx.now) {
            self.witness.wait.postpone(cx.now);
        }
        self.founding.plan_takeover(view!(self, cx));
        if let Some((at, step)) = next_call(view!(self, cx), self.phase.leader(), self.leaving.as_ref())
            && at <= cx.now
        {
            self.call_witness(cx, step);
        }
        self.hand_over_if_witness_fails(cx);
        self.witness.has_joined |= may_join(view!(self, cx));
        self.reports.report_witness(cx, view!(self, cx));
    }

    /// Reports the open call when it is overdue, and gives it up after its timeout.
    fn check_open_call(&mut self, cx: &mut Context<'_>) {
        let no_answer = |limit: Duration| format!("no answer within {} ms", limit.as_millis());
        if let Some(call) = self.witness.open.give_up_if_due(cx.now, cx.config) {
            self.on_witness_miss(cx, call, Some(&no_answer(timeout(cx.config))));
        } else if self.witness.open.becomes_overdue(cx.now, cx.config) {
            // An earlier error says more than the delay.
            if !self.witness.is_failing() {
                self.witness
                    .failures
                    .fail(cx.now, &no_answer(patience(cx.config)), false);
                self.announce_failure(cx);
            }
            debug!("witness", "a witness call is overdue");
            cx.stats.witness_failures += 1;
        }
    }

    /// Tells the other replicas that the witness has begun to fail for their leader, so that they try to reach it.
    fn announce_failure(&mut self, cx: &Context<'_>) {
        if self.phase.leader().is_some() {
            self.announcer.announce_news(cx.now);
        }
    }

    /// Compares the record with the leader that this node hears of.
    fn follow_leader(&mut self, cx: &mut Context<'_>) {
        let leader = newest_leader(view!(self, cx));
        if self.phase.leader().is_some() {
            self.witness.failures.on_leading();
        } else if let Some((_, renews)) = leader {
            self.witness.failures.set_leader_failed(!renews);
            if renews {
                self.witness.knowledge.on_leader_renewing(cx.now);
            }
        }
        if !self.locks.raft().is_eligible() {
            return;
        }
        let in_record = self.locks.witness().record().and_then(|record| record.group);
        self.witness.same_record.hear(cx.now, leader, in_record);
        if let Some(group) = self.witness.same_record.awaited_group() {
            let view = view!(self, cx);
            let of_group = view
                .voters()
                .filter(|it| it.group() == Some(group) && !it.leaving);
            let replicas = Vec::from_iter(of_group.map(|it| it.raft_id.node));
            self.witness.same_record.add_replicas(replicas);
        }
        // With two records, two groups can have a mandate. The older group yields.
        if self.witness.has_other_record()
            && leader.is_some_and(|(group, _)| Some(group) != self.locks.raft().group())
        {
            self.abandon(cx, AbandonReason::Conflict);
        }
    }

    fn call_witness(&mut self, cx: &mut Context<'_>, step: Step) {
        let Step::Write(purpose) = step else {
            debug!("witness", ?step, "reading the witness");
            cx.stats.witness_reads += 1;
            let call = if step == Step::Check {
                WitnessCall::Check
            } else {
                self.witness.versions.on_read_sent();
                WitnessCall::Read
            };
            return self.witness.open.begin(cx.now, step, call);
        };
        self.witness.has_sent_shorter_wait |= purpose == Purpose::ShortenWait;
        let is_own_group = !matches!(purpose, Purpose::Fill | Purpose::ShortenWait | Purpose::TakeOver);
        let last_number = if is_own_group {
            self.record_version().number
        } else {
            0
        };
        let seats = self.seats_to_list(cx, is_own_group);
        let signature = Signature {
            number: last_number.saturating_add(1),
            nonce: u128::from_be_bytes(self.rng.bytes()),
            wall: self.locks.wall(cx.now),
            name: &cx.config.name,
            cluster_name: &cx.config.cluster_name,
            seats: &seats,
        };
        if let Some(call) = self.locks.begin_write(cx.now, purpose, signature) {
            debug!("witness", ?purpose, "writing to the witness");
            cx.stats.witness_writes += 1;
            return self.witness.open.begin(cx.now, step, call);
        }
        debug_assert_eq!(
            purpose,
            Purpose::TakeOver,
            "only the token base can forbid a planned write"
        );
        self.reports.report_exhausted_tokens(cx);
        self.witness
            .on_miss(cx.now, step, Some("the tokens of a new group would be too high"));
    }

    /// Transfers the leadership to a seat that reaches the witness, if this leader cannot keep its mandate.
    fn hand_over_if_witness_fails(&mut self, cx: &mut Context<'_>) {
        // A leaving leader has a transfer of its own.
        let (Phase::Leading(leader), None) = (&self.phase, &self.leaving) else {
            self.transfer = Transfer::default();
            return;
        };
        let successors = self.transfer.successors(view!(self, cx), leader);
        if !successors.is_empty() {
            let successor = self.drive(cx, |raft, out| raft.transfer(&successors, out));
            self.transfer.on_sent(successor);
        }
    }

    /// Handles the answer to a call. `cx.now` was read after the answer had arrived.
    pub(crate) fn handle_witness(&mut self, cx: &mut Context<'_>, id: WitnessCallId, answer: WitnessAnswer) {
        let Some(call) = self.witness.open.finish(id) else {
            return;
        };
        match (call.step, answer) {
            (Step::Read, WitnessAnswer::Read(text)) => self.on_witness_read(cx, call, text.as_deref()),
            (Step::Check, WitnessAnswer::Checked) => self.witness.failures.on_success(call),
            (Step::Write(_), WitnessAnswer::Swapped(true)) => self.on_write_confirmed(cx, call),
            (Step::Write(_), WitnessAnswer::Swapped(false)) => self.on_witness_miss(cx, call, None),
            (_, WitnessAnswer::Failed(error)) => self.on_witness_miss(cx, call, Some(&error)),
            _ => self.on_witness_miss(cx, call, Some("the answer does not fit the call")),
        }
        self.handle_changes(cx);
        self.wake_now = true;
    }

    fn on_witness_read(&mut self, cx: &mut Context<'_>, call: Call, text: Option<&str>) {
        let identify = |record: &WitnessRecord| (record.nonce, record.version());
        let before = self.locks.witness().record().map(identify);
        let reported = self.record_flags();
        let mut actions = Actions::default();
        let is_replaced = self.locks.on_witness_read(cx.now, text, &mut actions);
        self.apply(cx, actions);
        if is_replaced {
            self.abandon(cx, AbandonReason::Superseded);
        }
        self.follow_versions(cx);
        // Other nodes may already count their wait for this record, for example after a move of the database.
        let witness = self.locks.witness();
        if witness.is_empty() || witness.record().is_some_and(|record| record.group.is_none()) {
            self.locks.end_mandate();
        }
        let record = self.locks.witness().record();
        let has_changed = record.map(identify) != before;
        self.witness
            .versions
            .on_read(before.unwrap_or_default().1, record);
        if has_changed {
            self.on_new_record();
        }
        self.witness.wait.on_read(cx.now);
        let view = view!(self, cx);
        let may_take_over = !view.is_served() && wait_ends_at(view).is_some_and(|at| at <= cx.now);
        let may_promote = Watch::of(view).and_then(|watch| watch.promotes_at) == Some(cx.now);
        let will_write =
            view.locks.has_own_record() || view.locks.witness().is_empty() || may_take_over || may_promote;
        let in_record = view.locks.witness().record().and_then(|record| record.group);
        if self.witness.knowledge.on_read(cx.now, call, has_changed) {
            self.witness.failures.set_leader_failed(false);
        }
        if !will_write {
            self.witness.failures.on_nothing_to_write();
        }
        debug!("witness", has_changed, group = ?in_record, "the witness answered a read");
        self.witness.failures.on_success(call);
        self.witness
            .same_record
            .on_read(cx.now, in_record, cx.config.max_ttl);
        // The leader must not choose this node as its successor or its standby.
        if self.record_flags() != reported {
            self.announcer.announce_news(cx.now);
        }
        if has_changed {
            self.founding = Founding::new(LockMode::Witness);
        }
        self.dial_seats(cx);
    }

    /// Returns what this node announces about its record.
    fn record_flags(&self) -> [bool; 3] {
        let witness = &self.witness;
        [
            witness.has_other_record(),
            witness.is_behind(),
            witness.has_copy(),
        ]
    }

    /// Drops what belongs to the record before.
    fn on_new_record(&mut self) {
        self.witness.wait = TakeoverWait::default();
        self.witness.seats.on_new_record(self.locks.witness().record());
    }

    fn on_write_confirmed(&mut self, cx: &mut Context<'_>, call: Call) {
        debug!("witness", step = ?call.step, "the witness confirmed a write");
        let takes_over = self.locks.witness().is_taking_over();
        if takes_over {
            self.abandon(cx, AbandonReason::QuorumLost);
        }
        // A leader that has begun to close has given its write up, so it does not know the record.
        let is_known = self.locks.witness().open_write().is_some();
        let term_before = self.locks.raft().term();
        let reason = Watch::of(view!(self, cx)).map_or(CoordinatorLostReason::Silent, |watch| watch.reason);
        let mut actions = Actions::default();
        self.locks.confirm_write(cx.now, &mut actions);
        self.apply(cx, actions);
        let term = self.locks.raft().term();
        if call.step == Step::Write(Purpose::Promote) && term > term_before {
            self.probation.record_failure(cx.now);
            debug!("witness", term, ?reason, "promoted by the witness");
            cx.stats.promotions += 1;
            cx.emit(ClusterEvent::Promoted { term, reason });
        }
        cx.stats.groups_bootstrapped += u64::from(takes_over && self.locks.raft().group().is_some());
        self.witness.failures.on_success(call);
        self.witness.knowledge.on_written(cx.now, call);
        if is_known {
            self.follow_versions(cx);
            self.witness.versions.on_written();
            self.on_new_record();
        } else {
            self.witness.knowledge.forget();
        }
    }

    fn on_witness_miss(&mut self, cx: &mut Context<'_>, call: Call, error: Option<&str>) {
        let was_failing = self.witness.is_failing();
        self.locks.give_up_write();
        self.witness.on_miss(cx.now, call.step, error);
        if call.step == Step::Read {
            self.witness.wait.on_read_failed();
            self.dial_seats(cx);
        }
        // A witness that reads but cannot write also fails the leader, whose group can go on when the writes work again.
        let hears_leader = group_lives(view!(self, cx));
        if call.step == Step::Write(Purpose::TakeOver) && error.is_some() && hears_leader {
            self.witness.wait.restart(cx.now);
        }
        debug!("witness", step = ?call.step, failed = error.is_some(), "a witness call did not succeed");
        cx.stats.witness_failures += u64::from(self.witness.is_failing() && !call.is_overdue);
        if self.witness.is_failing() && !was_failing {
            self.announce_failure(cx);
        }
    }
}
