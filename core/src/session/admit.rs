//! Turns a completed handshake into an open session, a quarantine or a rejection.

use super::accept::Accepted;
use super::dialer::{Answered, Caller};
use super::index::SessionIndex;
use super::{Scope, SessionEvent, Sessions, lend};
use crate::base::{DropReason, NodeId, Path, RejectReason};
use crate::outbox::Context;
use crate::wire::{Frames, Wire as _, kind};
use core::net::SocketAddr;

impl Sessions {
    pub(super) fn handle_m1(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &[u8],
    ) -> Result<(), DropReason> {
        let scope = lend!(self, cx);
        let half_open = self.table.half_open();
        match self.acceptor.handle_m1(scope, half_open, from, datagram)? {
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
    ) -> Result<(), DropReason> {
        let answered = self.dialer.handle_m2(lend!(self, cx), from, datagram)?;
        let result = self.complete_dial(cx, from.remote, answered);
        self.dialer.start_queued(lend!(self, cx));
        result
    }

    /// Completes a handshake that this node has begun.
    fn complete_dial(
        &mut self,
        cx: &mut Context<'_>,
        addr: SocketAddr,
        answered: Answered,
    ) -> Result<(), DropReason> {
        let Answered { caller, session } = answered;
        let Some((mut session, observed)) = session else {
            caller.report_failure(lend!(self, cx), addr, None);
            return Err(DropReason::BadHandshake);
        };
        let peer = session.peer();
        if peer == self.profile.info().id {
            self.out.report(SessionEvent::DialedSelf { addr });
            return Ok(());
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
        let local = self.table.insert(lend!(self, cx), session);
        self.admit(cx, local, caller, Some(observed));
        Ok(())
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
        if session.handshake().info.cluster == scope.own.cluster {
            return self.admit(cx, local, Caller::default(), None);
        }
        scope.stats.drop(DropReason::OtherCluster);
        let (peer, addr, reason) = (session.peer(), session.addr(), RejectReason::OtherCluster);
        if Frames::new(frames).any(|frame| frame.kind == kind::REJECT) {
            scope.out.report(SessionEvent::Rejected { peer, addr, reason });
        } else {
            session.send(scope, kind::REJECT, &reason.encode());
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
        cx.stats.handshakes += 1;
        let was_open = self.is_open(peer);
        let cx = lend!(self, cx);
        match self.profile.check(&info) {
            Ok(version) => {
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
