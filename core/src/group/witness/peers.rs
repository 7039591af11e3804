//! The steps of a participant in which its record meets other nodes: versions, dials and reports of copies.

use super::seats::Verdict;
use crate::base::{DropReason, LockMode, NodeId, NotReady, RecordVersion, RejectReason, canonical};
use crate::event::ClusterEvent;
use crate::group::view::view;
use crate::group::{Participant, plausible};
use crate::locks::MAX_WRITER_ADDRS;
use crate::outbox::Context;
use crate::session::DialAnswer;
use alloc::vec::Vec;
use core::net::SocketAddr;

impl Participant {
    pub(crate) fn set_local_addrs(&mut self, addrs: &[SocketAddr]) {
        self.local_addrs.clear();
        self.local_addrs.extend(addrs.iter().take(MAX_WRITER_ADDRS));
    }

    fn own_addrs<'a>(&'a self, cx: &Context<'a>) -> &'a [SocketAddr] {
        match &cx.config.advertise {
            Some(addr) => core::slice::from_ref(addr),
            None => &self.local_addrs,
        }
    }

    /// Returns the seats for a write: this node with each of its addresses, and then the other seats of its group.
    pub(super) fn seats_to_list(&self, cx: &Context<'_>, is_own_group: bool) -> Vec<(NodeId, SocketAddr)> {
        let view = view!(self, cx);
        let me = view.raft.id().node;
        let mut seats: Vec<_> = self.own_addrs(cx).iter().map(|&addr| (me, addr)).collect();
        // Readers take the first address for that of the writer.
        if is_own_group && !seats.is_empty() {
            let others = view.seats().map(|seat| seat.node).filter(|&id| id != me);
            seats.extend(others.filter_map(|id| Some((id, self.peers.voter_addr(id)?))));
        }
        seats
    }

    /// Returns the newest version of the record that this node knows of.
    pub(crate) const fn record_version(&self) -> RecordVersion {
        self.witness.versions.newest()
    }

    /// Updates the group whose versions this node follows, after a change of its group or of its record.
    pub(in crate::group) fn follow_versions(&mut self, cx: &Context<'_>) {
        if cx.config.locks.mode() == LockMode::Witness {
            let (group, record) = (self.locks.raft().group(), self.locks.witness().record());
            self.witness.versions.follow(group, record);
        }
    }

    /// Handles the version that another node passes on.
    pub(in crate::group) fn hear_version(&mut self, cx: &mut Context<'_>, version: RecordVersion) {
        let known = self.record_version();
        if version.is_ahead_of(known) && !plausible::is_in_reach(version.number, known.number) {
            return cx.stats.drop(DropReason::ImplausibleNumber);
        }
        let record = self.locks.witness().record();
        if self.witness.versions.hear(version) && record.is_some_and(|it| version.is_ahead_of(it.version())) {
            self.witness.wait.restart(cx.now);
        }
    }

    /// Handles the news that the record of the process at this address is a copy of this node's record.
    pub(in crate::group) fn hear_of_copy(&mut self, cx: &mut Context<'_>, addr: SocketAddr) {
        // Two nodes with the same copy tell each other nothing new.
        if self.witness.versions.is_copy() {
            return;
        }
        if self.witness.copy_at(cx.now).is_none() {
            cx.emit(ClusterEvent::WitnessCopied { addr });
        }
        self.witness.last_copy = Some((cx.now, addr));
    }

    /// Dials the seats of the record after a read, if this node hears no leader.
    pub(super) fn dial_seats(&mut self, cx: &Context<'_>) {
        self.witness.seats.on_read();
        let view = view!(self, cx);
        let Some(record) = view.locks.witness().record() else {
            return;
        };
        if view.is_served() || record.hold.is_zero() || record.other_cluster(cx.config).is_some() {
            return;
        }
        let (me, own) = (view.raft.id().node, self.own_addrs(cx));
        let is_unknown = |&&(id, addr): &&(NodeId, SocketAddr)| {
            id != me && !own.contains(&addr) && !self.peers.is_connected_member(id)
        };
        let unknown = record.seats.iter().filter(is_unknown);
        let addrs: Vec<_> = unknown.map(|&(_, addr)| addr).collect();
        self.witness.seats.dial(addrs.into_iter());
    }

    /// Returns the next address of a seat to dial.
    pub(crate) fn poll_dial(&mut self) -> Option<SocketAddr> {
        self.witness.seats.poll_dial()
    }

    /// Decides about a process that has answered a dial, and that neither a seed nor a member has led to.
    pub(crate) fn judge_seat(
        &mut self,
        cx: &mut Context<'_>,
        answer: &DialAnswer,
    ) -> Result<(), RejectReason> {
        self.hear_version(cx, answer.version);
        let record = self.locks.witness().record().ok_or(RejectReason::NotExpected)?;

        // The record can name further addresses of a member. At any other address, an outsider may be relaying the dial.
        let is_listed_here = record
            .seats
            .iter()
            .any(|&(id, addr)| id == answer.peer && canonical(addr) == answer.addr);
        let verdict = if self.peers.is_member(answer.peer) && !is_listed_here {
            self.witness.seats.give_up(record, answer.addr);
            Verdict::Refuse
        } else {
            self.witness.seats.judge(record, answer)
        };

        if verdict == Verdict::Accept && !self.peers.is_connected_member(answer.peer) {
            return Ok(());
        }
        if verdict == Verdict::RefuseAndRead {
            self.witness.knowledge.forget();
            self.wake_now = true;
        }
        if self.witness.versions.is_copy() && answer.version.is_ahead_of(record.version()) {
            // The seats of the original may only pause their writes, because their own witness fails.
            if record.lists(answer.peer) {
                self.witness.wait.restart(cx.now);
            }
            return Err(RejectReason::CopiedRecord);
        }
        Err(RejectReason::NotExpected)
    }

    /// Handles a process that has refused this node.
    pub(crate) fn on_rejected(
        &mut self,
        cx: &mut Context<'_>,
        peer: NodeId,
        addr: SocketAddr,
        reason: RejectReason,
    ) {
        match (reason, self.locks.witness().record()) {
            (RejectReason::NotExpected, _) | (_, None) => {}
            (RejectReason::CopiedRecord, _) => self.hear_of_copy(cx, addr),
            (_, Some(record)) => self.witness.seats.on_rejected(record, peer, addr, reason),
        }
    }

    /// Returns why a seat of this node's record does not let this node join.
    pub(crate) fn obstacle(&self) -> Option<NotReady> {
        self.witness.seats.obstacle().map(|(_, reason)| reason.clone())
    }
}
