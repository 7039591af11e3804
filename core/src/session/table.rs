//! The session table: the current session of each peer, older sessions that still receive, and their timers.

use super::accept::HalfOpen;
use super::index::{IndexUse, SessionIndex};
use super::scope::Scope;
use super::state::{Phase, Session};
use super::{Limits, SessionEvent};
use crate::base::{Config, DropReason, Duration, IdMap, Instant, NodeId, Timers, Usage};
use crate::log::debug;
use crate::wire::kind;
use alloc::vec::Vec;
use core::net::SocketAddr;

/// Maximum number of sessions for each peer: the current session and the sessions that it replaced.
pub(super) const PER_PEER: usize = 4;

/// A process with a confirmed session.
#[derive(Debug)]
struct Peer {
    /// The session used to send to it.
    current: SessionIndex,
    /// All confirmed sessions including the current one, oldest first. At most `PER_PEER`.
    sessions: Vec<SessionIndex>,
    quarantined: bool,
}

#[derive(Default)]
pub(super) struct SessionTable {
    /// Half-open, current and retired sessions by local index.
    sessions: IdMap<SessionIndex, Session>,
    /// All processes with a confirmed session, also quarantined processes.
    peers: IdMap<NodeId, Peer>,
    half_open: HalfOpen,
    /// One timer for each session.
    timers: Timers<SessionIndex>,
}

impl SessionTable {
    pub(super) fn get(&self, local: SessionIndex) -> Option<&Session> {
        self.sessions.get(&local)
    }

    /// Returns a session for changes. After a change that makes its deadline earlier, the caller calls [`Self::arm`].
    pub(super) fn get_mut(&mut self, local: SessionIndex) -> Option<&mut Session> {
        self.sessions.get_mut(&local)
    }

    pub(super) const fn half_open(&mut self) -> &mut HalfOpen {
        &mut self.half_open
    }

    /// Returns the session that sends to a peer.
    pub(super) fn current(&self, peer: NodeId) -> Option<SessionIndex> {
        self.peers.get(&peer).map(|peer| peer.current)
    }

    /// Like `current`, but `None` for a quarantined peer.
    pub(super) fn usable(&self, peer: NodeId) -> Option<SessionIndex> {
        let peer = self.peers.get(&peer)?;
        (!peer.quarantined).then_some(peer.current)
    }

    /// Returns the current sessions of all peers, ordered by their ids.
    pub(super) fn currents(&self) -> impl Iterator<Item = &Session> {
        self.peers.values().filter_map(|peer| self.get(peer.current))
    }

    /// Returns the peers whose current session satisfies `filter`. This scans the table, so call it only after a
    /// complete handshake, which costs more, or for a command.
    pub(super) fn peers_with(&self, filter: impl Fn(&Session) -> bool) -> Vec<NodeId> {
        self.currents()
            .filter(|session| filter(session))
            .map(Session::peer)
            .collect()
    }

    /// Adds a half-open session, and returns its index.
    pub(super) fn insert(&mut self, cx: &mut Scope<'_>, session: Session) -> SessionIndex {
        let local = session.handshake().local;
        cx.indexes.take(local, IndexUse::Session);
        self.sessions.insert(local, session);
        self.arm(cx.limits, cx.now, local);
        debug_assert_eq!(self.timers.len(), self.sessions.len());
        local
    }

    /// Sets the session's timer to its next deadline.
    pub(super) fn arm(&mut self, limits: &Limits, now: Instant, local: SessionIndex) {
        if let Some(session) = self.sessions.get(&local) {
            // Overdue work waits another microsecond. Otherwise a timer could fire without end at the same instant.
            let at = session.deadline(limits).max(now + Duration::from_micros(1));
            self.timers.set(local, at);
        }
    }

    /// Changes a session, and then sets its timer.
    fn update(
        &mut self,
        cx: &mut Scope<'_>,
        local: SessionIndex,
        change: impl FnOnce(&mut Session, &mut Scope<'_>),
    ) {
        if let Some(session) = self.sessions.get_mut(&local) {
            change(session, cx);
            self.arm(cx.limits, cx.now, local);
        }
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next()
    }

    /// Handles the first timer that is due.
    pub(super) fn handle_timeout(&mut self, cx: &mut Scope<'_>) {
        let Some(local) = self.timers.pop_due(cx.now) else {
            return;
        };
        if self
            .get_mut(local)
            .is_some_and(|session| session.handle_timeout(cx))
        {
            self.arm(cx.limits, cx.now, local);
        } else {
            self.remove(cx, local);
        }
    }

    /// Makes a half-open session the current session of its peer, and retires the others. If there are `max_sessions`
    /// peers already, a new peer replaces the least recently used peer.
    pub(super) fn install(&mut self, cx: &mut Scope<'_>, local: SessionIndex, quarantined: bool) {
        let Some(session) = self.sessions.get(&local) else {
            return;
        };
        debug_assert_eq!(session.phase(), Phase::HalfOpen);
        let (id, parent) = (session.peer(), session.handshake().parent);
        self.half_open.remove(local);
        self.update(cx, local, |session, _| session.make_current(quarantined));
        let old = self.peers.get(&id).map(|peer| peer.sessions.clone());
        if old.is_none()
            && self.peers.len() >= cx.config.tuning.max_sessions
            && let Some(oldest) = self
                .currents()
                .min_by_key(|session| session.last_used())
                .map(Session::peer)
        {
            cx.stats.drop(DropReason::SessionEvicted);
            self.close(cx, oldest, kind::CLOSE, &[]);
        }
        let old = old.unwrap_or_default();
        let peer = Peer {
            current: local,
            sessions: old.iter().copied().chain([local]).collect(),
            quarantined,
        };
        self.peers.insert(id, peer);
        for &other in &old {
            self.update(cx, other, |session, cx| {
                session.retire(cx, parent == Some(other), quarantined)
            });
        }
        if old.len() >= PER_PEER {
            self.remove(cx, old[0]);
        }
        self.check_peer(id);
    }

    /// Makes the new session of a re-key the current session. Returns whether it still exists.
    pub(super) fn replace_parent(&mut self, cx: &mut Scope<'_>, local: SessionIndex) -> bool {
        let id = self.get(local).map(Session::peer);
        let Some((id, peer)) = id.and_then(|id| Some((id, self.peers.get(&id)?))) else {
            // All sessions with the peer were closed during the handshake.
            self.remove(cx, local);
            return false;
        };
        debug!("session", "session keys replaced");
        cx.stats.rekeys += 1;
        self.install(cx, local, peer.quarantined);
        // The key ring may have changed during the handshake.
        self.apply_ring(cx, id, false);
        true
    }

    /// Handles a datagram on a retired session.
    ///
    /// After simultaneous dials, each node may consider a different session the newest. Both change to the session
    /// that the node with the smaller id initiated, as soon as they see that the peer has it.
    pub(super) fn converge(&mut self, cx: &mut Scope<'_>, local: SessionIndex) {
        if self
            .get_mut(local)
            .is_some_and(|session| session.extend_retirement(cx))
            && let Some(session) = self.sessions.get(&local)
            && session.handshake().initiator == (cx.own.id < session.peer())
            && let Some(peer) = self.peers.get_mut(&session.peer())
            && self
                .sessions
                .get(&peer.current)
                .is_some_and(|current| session.is_simultaneous_with(current))
        {
            let (id, quarantined) = (session.peer(), peer.quarantined);
            let old = core::mem::replace(&mut peer.current, local);
            self.update(cx, local, |session, _| session.make_current(quarantined));
            self.update(cx, old, |session, cx| session.retire(cx, false, quarantined));
            self.check_peer(id);
        }
    }

    /// Removes the half-open sessions whose key is no longer in the ring.
    pub(super) fn remove_unkeyed(&mut self, cx: &mut Scope<'_>) {
        let handshakes = self.sessions.values().map(Session::handshake);
        let unkeyed = handshakes.filter(|handshake| cx.keys.position(handshake.key).is_none());
        for local in unkeyed.map(|handshake| handshake.local).collect::<Vec<_>>() {
            self.remove_half_open(cx, local);
        }
    }

    /// Applies the key ring to the sessions of a peer; see [`Session::apply_ring`].
    pub(super) fn apply_ring(&mut self, cx: &mut Scope<'_>, peer: NodeId, check_sealing_key: bool) {
        let sessions = self.peers.get(&peer).map(|peer| peer.sessions.clone());
        for local in sessions.unwrap_or_default() {
            self.update(cx, local, |session, cx| session.apply_ring(cx, check_sealing_key));
        }
    }

    /// Removes a session, unless it was confirmed.
    pub(super) fn remove_half_open(&mut self, cx: &mut Scope<'_>, local: SessionIndex) {
        if self
            .get(local)
            .is_some_and(|session| session.phase() == Phase::HalfOpen)
        {
            self.remove(cx, local);
        }
    }

    /// Removes a session and everything that belongs to it. If it was the current session, the newest other session of
    /// the peer replaces it. If there is no other session, the peer is down.
    pub(super) fn remove(&mut self, cx: &mut Scope<'_>, local: SessionIndex) {
        let Some(session) = self.sessions.remove(&local) else {
            return;
        };
        self.timers.clear(local);
        cx.indexes.release(local, IndexUse::Session);
        let (id, phase) = (session.peer(), session.phase());
        if let Some(child) = session.end(cx) {
            // The recursion ends here: a half-open session has no children.
            self.remove_half_open(cx, child);
        }
        if phase == Phase::HalfOpen {
            return self.half_open.remove(local);
        }
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        peer.sessions.retain(|&other| other != local);
        let quarantined = peer.quarantined;
        match peer.sessions.last() {
            Some(&newest) if peer.current == local => {
                peer.current = newest;
                self.update(cx, newest, |session, _| session.make_current(quarantined));
            }
            Some(_) => {}
            None => {
                self.peers.remove(&id);
                if !quarantined {
                    debug!("session", peer = %id, "the last session with a peer has ended");
                    cx.out.report(SessionEvent::Down { peer: id });
                }
            }
        }
        self.check_peer(id);
    }

    /// Sends a last frame to a peer and ends all sessions with it.
    pub(super) fn close(&mut self, cx: &mut Scope<'_>, peer: NodeId, kind: u8, body: &[u8]) {
        if let Some(session) = self.current(peer).and_then(|current| self.get_mut(current)) {
            session.send(cx, kind, body);
            self.drop_peer(cx, peer);
        }
    }

    /// Ends all sessions with a peer without notifying it.
    pub(super) fn drop_peer(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        let sessions = self.peers.get(&peer).map(|peer| peer.sessions.clone());
        for local in sessions.unwrap_or_default() {
            self.remove(cx, local);
        }
    }

    /// Ends the sessions with all other processes at the address `addr`, because process `except` answers there now.
    ///
    /// Otherwise datagrams on these sessions would reach a process that does not know them, and that dials again and
    /// again because of them.
    pub(super) fn drop_others_at(&mut self, cx: &mut Scope<'_>, addr: SocketAddr, except: NodeId) {
        for id in self.peers_with(|session| session.addr() == addr && session.peer() != except) {
            self.drop_peer(cx, id);
        }
    }

    /// Asserts that the entry of a peer agrees with its sessions.
    fn check_peer(&self, id: NodeId) {
        debug_assert!(self.peers.get(&id).is_none_or(|peer| {
            let agrees = |&local| {
                self.get(local).is_some_and(|session| {
                    session.peer() == id
                        && session.is_quarantined() == peer.quarantined
                        && (session.phase() == Phase::Current) == (local == peer.current)
                })
            };
            peer.sessions.len() <= PER_PEER
                && peer.sessions.contains(&peer.current)
                && peer.sessions.iter().all(agrees)
        }));
    }

    pub(super) fn usage(&self, config: &Config, usage: &mut Usage) {
        let per_peer = || self.peers.values().map(|peer| peer.sessions.len());
        let confirmed = self
            .sessions
            .values()
            .filter(|session| session.phase() != Phase::HalfOpen)
            .count();
        debug_assert_eq!(confirmed, per_peer().sum::<usize>());
        let (max_peers, from_m1) = (config.tuning.max_sessions, self.half_open.len());
        usage.row("peers with sessions", self.peers.len(), max_peers);
        usage.row("worst sessions", per_peer().max().unwrap_or(0), PER_PEER);
        usage.row("sessions", confirmed, max_peers * PER_PEER);
        usage.row("half-open sessions", from_m1, config.tuning.max_half_open);
        // At most one for each session.
        let rekeys = self.sessions.len() - confirmed - from_m1;
        usage.row("half-open re-keys", rekeys, max_peers * PER_PEER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl SessionTable {
        pub(in crate::session) fn len(&self) -> usize {
            self.sessions.len()
        }

        pub(in crate::session) fn half_open_count(&self) -> usize {
            self.half_open.len()
        }

        /// Checks that the table contains only the state of open sessions.
        pub(in crate::session) fn assert_clean(&self) {
            assert_eq!(self.half_open.len(), 0, "half open");
            let listed: usize = self.peers.values().map(|peer| peer.sessions.len()).sum();
            assert_eq!(listed, self.len(), "sessions without a peer");
            assert_eq!(self.timers.len(), self.len(), "timers left over");
        }
    }
}
