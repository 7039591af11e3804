//! The steps of a participant with a witness: it sends the calls that are due, and handles their answers.

use super::{OpenCall, Step, timeout};
use crate::base::{Duration, LockMode};
use crate::event::{AbandonReason, WitnessAnswer, WitnessCall, WitnessCallId};
use crate::group::view::view;
use crate::group::{Participant, bootstrap, leaving};
use crate::locks::{Actions, Purpose, Signature};
use crate::outbox::Context;
use alloc::format;

/// Additional time before the takeover by a node that has no member, although its seeds name other addresses. Nodes
/// that reach each other are the better group.
const CUT_OFF_WAIT: Duration = Duration::from_secs(2);

impl Participant {
    /// Gives up a call without an answer, and begins the call that is due.
    pub(in crate::group) fn witness_due(&mut self, cx: &mut Context<'_>) {
        if self.locks.raft().rules().mode != LockMode::Witness {
            return;
        }
        let limit = timeout(cx.config);
        if let Some(open) = self.witness.open.take_if(|open| open.sent_at + limit <= cx.now) {
            self.on_witness_miss(
                cx,
                open,
                Some(&format!("no answer within {} ms", limit.as_millis())),
            );
        }
        if self.is_closing() {
            // Without a mandate the leader grants and renews nothing, so the table becomes empty.
            self.locks.end_mandate();
        }
        let view = view!(self, cx);
        let may_take_over =
            bootstrap::is_fresh(view) && view.locks.takeover_at().is_some_and(|at| at <= cx.now);
        let wait = if self.cluster.is_cut_off {
            CUT_OFF_WAIT
        } else {
            Duration::ZERO
        };
        self.monitor.record_replaceable(cx.now, wait, may_take_over);
        if self.witness.open.is_none()
            && let Some((at, step)) = self.witness.plan(view!(self, cx), self.is_closing())
            && at <= cx.now
        {
            self.call_witness(cx, step);
        }
        self.hand_over_if_witness_fails(cx);
        self.reports.report_witness(cx, view!(self, cx));
    }

    fn call_witness(&mut self, cx: &mut Context<'_>, step: Step) {
        let Step::Write(purpose) = step else {
            cx.stats.witness_reads += 1;
            return self.witness.begin(cx.now, step, WitnessCall::Read);
        };
        let signature = Signature {
            nonce: u128::from_be_bytes(self.rng.bytes()),
            wall: self.locks.wall(cx.now),
            name: &cx.config.name,
        };
        if let Some(call) = self.locks.begin_write(cx.now, purpose, signature) {
            cx.stats.witness_writes += 1;
            return self.witness.begin(cx.now, step, call);
        }
        debug_assert_eq!(
            purpose,
            Purpose::TakeOver,
            "only the token base can forbid a planned write"
        );
        self.reports.report_exhausted_tokens(cx);
        self.witness.on_miss(
            cx.now,
            cx.config,
            step,
            Some("the tokens of a new group would be too high"),
        );
    }

    /// Transfers the leadership to a seat that reaches the witness, if this leader does not. The mandate is lost with
    /// it, so all leases end early unless the successor can write.
    fn hand_over_if_witness_fails(&mut self, cx: &mut Context<'_>) {
        let (view, Some(leader)) = (view!(self, cx), self.phase.leader()) else {
            return;
        };
        if !self.witness.is_unreachable() {
            return;
        }
        let mut successors = leaving::successors(view, leader);
        successors.retain(|seat| {
            view.announcement_of(seat.node)
                .is_some_and(|last| last.reaches_witness)
        });
        self.drive(cx, |raft, out| raft.transfer(&successors, out));
    }

    /// Handles the answer to a call. `cx.now` was read after the answer had arrived.
    pub(crate) fn handle_witness(&mut self, cx: &mut Context<'_>, id: WitnessCallId, answer: WitnessAnswer) {
        let Some(open) = self.witness.finish(id) else {
            return;
        };
        match (open.step, answer) {
            (Step::Read, WitnessAnswer::Read(text)) => self.on_witness_read(cx, text.as_deref()),
            (Step::Write(_), WitnessAnswer::Swapped(true)) => self.on_write_confirmed(cx, open),
            (Step::Write(_), WitnessAnswer::Swapped(false)) => self.on_witness_miss(cx, open, None),
            (_, WitnessAnswer::Failed(error)) => self.on_witness_miss(cx, open, Some(&error)),
            _ => self.on_witness_miss(cx, open, Some("the answer does not fit the call")),
        }
        self.handle_changes(cx);
        self.wake_now = true;
    }

    fn on_witness_read(&mut self, cx: &mut Context<'_>, text: Option<&str>) {
        let before = self.locks.witness().record().map(|record| record.nonce);
        let mut actions = Actions::default();
        let is_replaced = self.locks.on_witness_read(cx.now, text, &mut actions);
        self.apply(cx, actions);
        if is_replaced {
            self.abandon(cx, AbandonReason::Superseded);
        }
        let view = view!(self, cx);
        let has_changed = view.locks.witness().record().map(|record| record.nonce) != before;
        let may_take_over = !view.is_served() && view.locks.takeover_at().is_some_and(|at| at <= cx.now);
        let will_write = view.locks.has_own_record() || view.locks.witness().is_empty() || may_take_over;
        self.witness.on_read(cx.now, has_changed, will_write);
        // The wait for a takeover belongs to the record before.
        if has_changed {
            self.monitor.record_replaceable(cx.now, Duration::ZERO, false);
        }
    }

    fn on_write_confirmed(&mut self, cx: &mut Context<'_>, open: OpenCall) {
        let takes_over = self.locks.witness().is_taking_over();
        if takes_over {
            self.abandon(cx, AbandonReason::QuorumLost);
        }
        // A leader that has begun to close has given its write up, so it does not know the record.
        let is_known = self.locks.witness().open_write().is_some();
        let mut actions = Actions::default();
        self.locks.confirm_write(cx.now, &mut actions);
        self.apply(cx, actions);
        cx.stats.groups_bootstrapped += u64::from(takes_over && self.locks.raft().group().is_some());
        self.witness.on_written(cx.now, open.sent_at);
        if !is_known {
            self.witness.read_at_once();
        }
    }

    fn on_witness_miss(&mut self, cx: &mut Context<'_>, open: OpenCall, error: Option<&str>) {
        let was_failing = self.witness.is_failing();
        self.locks.give_up_write();
        self.witness.on_miss(cx.now, cx.config, open.step, error);
        cx.stats.witness_failures += u64::from(self.witness.is_failing());
        if self.phase.leader().is_some() && self.witness.is_failing() && !was_failing {
            self.announcer.announce_news(cx.now);
        }
    }
}
