//! Handles records about a process that come from others and that the process itself can refute.
//!
//! Records from a faulty member may be wrong. A record that cannot be correct is not stored. A record that its subject
//! can refute has no effect before the subject had time to do so.

use super::record::{Record, State, is_plausible};
use super::timers::Timer;
use super::{Action, Membership};
use crate::base::NodeId;
use crate::event::LeaveReason;
use crate::outbox::Context;

impl Membership {
    /// Requests the JOIN of a process after a record with an implausible incarnation. The JOIN contains the true one.
    pub(super) fn contact_subject(&mut self, cx: &mut Context<'_>, record: &Record) {
        if self.peers.contains_key(&record.id) {
            self.solicit(cx, record.id);
        } else if record.state.is_live() {
            self.push_action(Action::Dial {
                addr: record.addr,
                expect: Some(record.id),
            });
        }
    }

    /// Sends a process its own tombstone, so that it can refute it.
    pub(super) fn send_tombstone(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if let Some(record) = self.table.tombstone_to_send(cx.now, id) {
            Self::send_record(cx, id, &record);
        }
    }

    /// Returns whether a member has a session with this node or has answered recently. It may then still be alive,
    /// although another member has reported its departure.
    pub(super) fn may_be_alive(&self, cx: &Context<'_>, id: NodeId) -> bool {
        self.peers.contains_key(&id) || self.is_responsive(cx, id)
    }

    /// Handles a report by another member that this one has left.
    ///
    /// A LEAVE from the member itself takes effect at once. The report does so only after a silence of
    /// `suspect_timeout`.
    pub(super) fn check_departure(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        if entry.leave_report.is_some() {
            return;
        }
        entry.leave_report = Some(cx.now);
        let last_echo = entry.contact.echo_received_at();
        let silence = last_echo.map_or(cx.config.tuning.suspect_timeout, |at| cx.now - at);
        let rest = cx.config.tuning.suspect_timeout.saturating_sub(silence);
        let wait = if rest.is_zero() {
            // This node may not have probed the member for that long, so the silence proves nothing yet.
            self.probe(cx, id);
            cx.config.tuning.suspect_timeout
        } else {
            rest
        };
        self.timers.set(Timer::Departure(id), cx.now + wait);
    }

    /// Decides whether a reported departure takes effect. The member had time to answer.
    pub(super) fn departure_due(&mut self, cx: &mut Context<'_>, id: NodeId, late: bool) {
        let is_responsive = self.is_responsive(cx, id);
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        let Some(at) = entry.leave_report else { return };
        // A leaving member answers probes until its LEAVE is acknowledged, for at most `leave_timeout`. So an answer to
        // a probe that was sent after that time refutes the report.
        if is_responsive && entry.contact.echoed_probe_sent_at() >= Some(at + cx.config.tuning.leave_timeout)
        {
            entry.leave_report = None;
        } else if is_responsive || late {
            let silent_since = entry
                .contact
                .echo_received_at()
                .filter(|_| !late)
                .unwrap_or(cx.now);
            let deadline = silent_since + cx.config.tuning.suspect_timeout;
            self.timers.set(Timer::Departure(id), deadline);
        } else {
            let incarnation = entry.member.incarnation;
            self.remove_member(cx, id, LeaveReason::Left, incarnation);
        }
    }

    /// Handles a record about this node itself.
    pub(super) fn merge_own_record(&mut self, cx: &mut Context<'_>, record: &Record, from: NodeId) {
        if !is_plausible(self.incarnation, record.incarnation) {
            // The sender may have stored this incarnation. A JOIN corrects it.
            self.solicit(cx, from);
            return;
        }
        let outdated = record.incarnation < self.incarnation;
        if self.leaving.is_some() || record.state == State::Left || outdated {
            // An outdated record is answered with the present one. A departure is final.
            if outdated && self.leaving.is_none() && record.state != State::Left {
                self.refute(cx, record, from);
            }
            return;
        }
        if record.state == State::Alive && record.incarnation == self.incarnation {
            return;
        }
        self.raise_incarnation(cx, record.incarnation);
        if record.state != State::Alive {
            cx.stats.refutations += 1;
            self.detector.worsen();
        }
        self.refute(cx, record, from);
    }

    fn refute(&mut self, cx: &mut Context<'_>, record: &Record, from: NodeId) {
        let own = self.record_of(cx, self.me);
        if let Some(own) = &own {
            Self::send_record(cx, from, own);
        }
        if record.state == State::Failed || own.is_none() {
            // The sender dropped name and metadata when it stored the tombstone, and JOIN restores them at once.
            // Without a known address, JOIN is also the only way to introduce this node.
            self.start_join(cx, from, 0);
        }
    }

    /// Raises the incarnation above `reported` and gossips it.
    pub(super) fn raise_incarnation(&mut self, cx: &Context<'_>, reported: u32) {
        self.incarnation = self.incarnation.max(reported).saturating_add(1);
        self.spread(cx, self.me);
    }
}
