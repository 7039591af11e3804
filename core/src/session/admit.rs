//! Turns a completed handshake into an open session, a quarantine or a rejection.

use super::accept::Accepted;
use super::dialer::{Answered, Caller};
use super::index::SessionIndex;
use super::state::Session;
use super::{Scope, SessionEvent, Sessions, lend};
use crate::base::{DropReason, LockMode, NodeId, Path, QuarantineReason, RecordVersion, RejectReason};
use crate::log::debug;
use crate::outbox::Context;
use crate::wire::{Frames, Wire as _, kind};
use alloc::boxed::Box;
use core::net::SocketAddr;

/// The answer of a process of this cluster to a dial.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DialAnswer {
    pub(crate) peer: NodeId,
    pub(crate) addr: SocketAddr,
    /// The process that the dial has named, if any.
    pub(crate) expected: Option<NodeId>,
    pub(crate) version: RecordVersion,
    /// The first reason for which the process would be quarantined.
    pub(crate) mismatch: Option<QuarantineReason>,
}

/// A dial whose handshake is complete. The node decides about it with [`Sessions::end_dial`].
pub(crate) struct AnsweredDial {
    answer: DialAnswer,
    caller: Caller,
    session: Session,
    /// The address of this node as the responder sees it.
    observed: SocketAddr,
}

impl AnsweredDial {
    pub(crate) const fn answer(&self) -> &DialAnswer {
        &self.answer
    }
}

impl Sessions {
    pub(super) fn handle_m1(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &[u8],
    ) -> Result<(), DropReason> {
        let scope = lend!(self, cx);
        let half_open = self.table.half_open();
        match self
            .acceptor
            .handle_m1(scope, half_open, self.record_version, from, datagram)?
        {
            Accepted::New(session) => {
                self.table.insert(scope, *session);
            }
            Accepted::Repeated => {}
            Accepted::Own(opening) => self.dialer.handle_own_m1(scope, &opening)?,
        }
        Ok(())
    }

    pub(super) fn handle_m2(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &[u8],
    ) -> Result<Option<Box<AnsweredDial>>, DropReason> {
        let answered = self.dialer.handle_m2(lend!(self, cx), from, datagram)?;
        let result = self.complete_dial(cx, from.remote, answered);
        self.dialer.start_queued(lend!(self, cx));
        result
    }

    /// Completes a handshake that this node has begun. Returns the dial if another process of this cluster has answered.
    fn complete_dial(
        &mut self,
        cx: &mut Context<'_>,
        addr: SocketAddr,
        answered: Answered,
    ) -> Result<Option<Box<AnsweredDial>>, DropReason> {
        let Answered { caller, session } = answered;
        let Some((mut session, payload)) = session else {
            caller.report_failure(lend!(self, cx), addr, None);
            return Err(DropReason::BadHandshake);
        };
        let peer = session.peer();
        if peer == self.profile.info().id {
            self.out.report(SessionEvent::DialedSelf { addr });
            return Ok(None);
        }
        if let Some(expected) = caller.expected.filter(|&expected| expected != peer) {
            // Another process has taken this address, so the expected process is no longer there.
            self.end_quarantine_at(cx, expected, addr);
        }
        if session.handshake().info.cluster != self.profile.info().cluster {
            let reason = RejectReason::OtherCluster;
            session.send(lend!(self, cx), kind::REJECT, &reason.encode());
            self.out.report(SessionEvent::Rejected { peer, addr, reason });
            return Err(DropReason::OtherCluster);
        }
        let reasons = self.profile.check(&payload.info).err().unwrap_or_default();
        let answer = DialAnswer {
            peer,
            addr,
            expected: caller.expected,
            version: payload.version,
            mismatch: reasons.first().copied(),
        };
        Ok(Some(Box::new(AnsweredDial {
            answer,
            caller,
            session,
            observed: payload.observed,
        })))
    }

    /// Admits the process that has answered a dial, or refuses it. After a refusal neither side has a session, a member
    /// or a quarantine from this dial, and no event follows.
    pub(crate) fn end_dial(
        &mut self,
        cx: &mut Context<'_>,
        mut dial: AnsweredDial,
        verdict: Result<(), RejectReason>,
    ) {
        if let Err(reason) = verdict {
            return dial.session.send(lend!(self, cx), kind::REJECT, &reason.encode());
        }
        let local = self.table.insert(lend!(self, cx), dial.session);
        self.admit(cx, local, dial.caller, Some(dial.observed));
    }

    /// Completes a half-open session after its first datagram, which contained `frames`. Returns whether the session
    /// still exists.
    pub(super) fn promote(&mut self, cx: &mut Context<'_>, local: SessionIndex, frames: &[u8]) -> bool {
        let scope = lend!(self, cx);
        let Some(session) = self.table.get_mut(local) else {
            return false;
        };
        if session.handshake().parent.is_some() {
            return self.table.replace_parent(scope, local);
        }
        let is_own_cluster = session.handshake().info.cluster == scope.own.cluster;
        let rejection = Frames::new(frames).find(|frame| frame.kind == kind::REJECT);
        if is_own_cluster && rejection.is_none() {
            return self.admit(cx, local, Caller::default(), None);
        }
        if !is_own_cluster {
            scope.stats.drop(DropReason::OtherCluster);
        }
        if let Some(frame) = rejection {
            let (peer, addr) = (session.peer(), session.addr());
            let reason = RejectReason::decode(frame.body).unwrap_or(RejectReason::NotExpected);
            scope.out.report(SessionEvent::Rejected { peer, addr, reason });
        } else {
            session.send(scope, kind::REJECT, &RejectReason::OtherCluster.encode());
        }
        self.table.remove(scope, local);
        false
    }

    /// Checks version and settings of the peer after a completed handshake, and reports the result. Returns whether the
    /// session still exists.
    fn admit(
        &mut self,
        cx: &mut Context<'_>,
        local: SessionIndex,
        caller: Caller,
        observed: Option<SocketAddr>,
    ) -> bool {
        let Some(session) = self.table.get(local) else {
            return false;
        };
        let (handshake, addr) = (*session.handshake(), session.addr());
        let (info, peer) = (handshake.info, session.peer());
        debug!("session", %peer, %addr, "handshake completed");
        cx.stats.handshakes += 1;
        let was_open = self.is_open(peer);
        let cx = lend!(self, cx);
        match self.profile.check(&info) {
            Ok(version) => {
                self.has_witness |= info.settings.locks == LockMode::Witness;
                self.quarantine.end(cx, peer);
                self.table.install(cx, local, false);
                self.table.drop_others_at(cx, addr, peer);
                cx.out.report(SessionEvent::Up {
                    peer,
                    addr,
                    expected: caller.expected,
                    role: info.role,
                    version,
                    observed,
                    initiator: handshake.initiator,
                    replaced_session: was_open,
                });
            }
            Err(reasons) => {
                if was_open {
                    cx.out.report(SessionEvent::Down { peer });
                }
                if !self.quarantine.has_room_for(peer) {
                    cx.stats.drop(DropReason::Quarantined);
                    caller.report_failure(cx, addr, None);
                    self.table.install(cx, local, true);
                    self.table.close(cx, peer, kind::CLOSE, &[]);
                    return false;
                }
                self.table.install(cx, local, true);
                self.quarantine.insert(cx, &info, addr, caller, reasons);
            }
        }
        true
    }

    /// Ends the quarantine of a process that has rejected this node or has left its address `addr`.
    pub(super) fn end_quarantine_at(&mut self, cx: &mut Context<'_>, peer: NodeId, addr: SocketAddr) {
        if self.quarantine.addr(peer) == Some(addr) {
            let cx = lend!(self, cx);
            self.quarantine.end(cx, peer);
            self.table.drop_peer(cx, peer);
        }
    }
}
