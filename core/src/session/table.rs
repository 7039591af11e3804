//! The session table: the current session of each peer, older sessions that still receive, and their timers.

use super::message::NodeInfo;
use super::rekey::{Rekey, RekeyAnswer};
use super::window::Window;
use super::{Limits, SessionEvent, Sessions, Timer};
use crate::base::{DropReason, Duration, Instant, KeyId, NodeId, Path, RejectReason, earliest};
use crate::crypto::{Aead, Crypto, SplitKeys};
use crate::outbox::Context;
use crate::wire::{Frames, HEADER_LEN, Header, ProtocolFlavor, TAG_LEN, kind};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

/// Maximum number of sessions for each peer: the current one and those that it replaced.
pub(super) const PER_PEER: usize = 4;
/// Maximum time between two handshakes that count as simultaneous dials.
const SIMULTANEOUS: Duration = Duration::from_secs(10);
/// Time for datagrams in flight to arrive on a replaced session whose key was removed.
pub(super) const IN_FLIGHT: Duration = Duration::from_secs(1);
/// Times from M2 to the first KEEPALIVE, and from each KEEPALIVE to the next. Without an answer after the last one,
/// the initiator drops the session.
const KEEPALIVE_DELAYS: [Duration; 8] = [
    Duration::from_millis(50),
    Duration::from_millis(200),
    Duration::from_millis(500),
    Duration::from_millis(1000),
    Duration::from_millis(1500),
    Duration::from_millis(2000),
    Duration::from_millis(2250),
    Duration::from_millis(2500),
];

/// State of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// This node has sent M2 or REKEY_M2, and has received no datagram on the session yet.
    HalfOpen,
    /// The session used to send to the peer.
    Current,
    /// Replaced. It receives until the given time.
    Retired {
        until: Instant,
        /// Whether a re-key replaced it. Then the peer is known to have the new session, and `until` is not extended.
        rekeyed: bool,
    },
}

/// M2, stored for retransmission until the first datagram arrives on the session.
#[derive(Debug)]
pub(super) struct StoredM2 {
    pub(super) ephemeral: [u8; 32],
    pub(super) datagram: Vec<u8>,
    pub(super) resends: u8,
}

/// A new source address under path validation.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathProbe {
    pub(super) addr: SocketAddr,
    pub(super) token: [u8; 8],
    pub(super) until: Instant,
}

/// Keys and state of a session with another process.
///
/// The fields that each datagram needs come first and lie together. With many peers they are never in the CPU cache,
/// and loading each cache line takes time.
#[repr(C)]
pub(super) struct Session {
    receive_cipher: Box<dyn Aead>,
    send_cipher: Box<dyn Aead>,
    /// Counter of the next datagram to send.
    pub(super) counter: u64,
    pub(super) created: Instant,
    pub(super) last_sent: Instant,
    pub(super) last_received: Instant,
    pub(super) phase: Phase,
    pub(super) addr: SocketAddr,
    /// Local address at which the peer's newest datagram arrived. Answers leave from it.
    pub(super) source: Option<IpAddr>,
    pub(super) remote: u32,
    pub(super) quarantined: bool,
    pub(super) peer: NodeId,
    /// Due time of the next KEEPALIVE, and the number of those before it. `None` once the peer has sent a datagram.
    pub(super) keepalive: Option<(Instant, usize)>,
    pub(super) window: Window,
    pub(super) local: u32,
    /// The shared key that the handshake used.
    pub(super) key: KeyId,
    /// Noise handshake hash.
    pub(super) hash: [u8; 32],
    pub(super) info: NodeInfo,
    /// Whether this node initiated the handshake.
    pub(super) initiator: bool,
    /// The session in which a re-key created this one.
    pub(super) parent: Option<u32>,
    pub(super) stored_m2: Option<StoredM2>,
    pub(super) rekey_at: Instant,
    pub(super) rekey: Option<Rekey>,
    pub(super) rekey_answer: Option<RekeyAnswer>,
    pub(super) path: Option<PathProbe>,
    /// When the session ends because its key was removed from the ring.
    pub(super) close_at: Option<Instant>,
}

/// Result of a handshake, for `Session::new`.
pub(super) struct HandshakeResult {
    pub(super) local: u32,
    pub(super) remote: u32,
    pub(super) path: Path,
    pub(super) key: KeyId,
    pub(super) info: NodeInfo,
    pub(super) initiator: bool,
    pub(super) parent: Option<u32>,
}

impl Session {
    pub(super) fn new(
        crypto: &Crypto,
        limits: &Limits,
        now: Instant,
        keys: &SplitKeys,
        handshake: HandshakeResult,
    ) -> Self {
        let (ours, theirs) = if handshake.initiator {
            (&keys.initiator, &keys.responder)
        } else {
            (&keys.responder, &keys.initiator)
        };
        let rekey_after = if handshake.initiator {
            limits.rekey_after
        } else {
            limits.rekey_after_responder
        };
        Self {
            local: handshake.local,
            remote: handshake.remote,
            peer: handshake.info.id,
            addr: handshake.path.remote,
            source: handshake.path.local,
            send_cipher: crypto.aead(ours),
            receive_cipher: crypto.aead(theirs),
            counter: 0,
            window: Window::default(),
            key: handshake.key,
            hash: keys.hash,
            info: handshake.info,
            initiator: handshake.initiator,
            created: now,
            last_sent: now,
            last_received: now,
            phase: Phase::HalfOpen,
            parent: handshake.parent,
            quarantined: false,
            stored_m2: None,
            // After a re-key, a KEEPALIVE is due at once: until it arrives, the responder sends on the old session.
            keepalive: handshake.initiator.then(|| match handshake.parent {
                Some(_) => (now, 0),
                None => (now + KEEPALIVE_DELAYS[0], 0),
            }),
            rekey_at: now + rekey_after,
            rekey: None,
            rekey_answer: None,
            path: None,
            close_at: None,
        }
    }

    pub(super) fn path(&self) -> Path {
        Path {
            remote: self.addr,
            local: self.source,
        }
    }

    pub(super) fn is_half_open(&self) -> bool {
        self.phase == Phase::HalfOpen
    }

    pub(super) fn is_expired(&self, limits: &Limits, now: Instant) -> bool {
        now >= self.created + limits.reject_after || self.counter >= limits.reject_counter
    }

    pub(super) fn last_used(&self) -> Instant {
        self.last_sent.max(self.last_received)
    }

    /// Authenticates and decrypts a datagram, then records its counter. Returns whether the counter is the newest.
    pub(super) fn open(
        &mut self,
        limits: &Limits,
        now: Instant,
        counter: u64,
        datagram: &mut [u8],
    ) -> Result<bool, DropReason> {
        if counter >= limits.reject_counter || now >= self.created + limits.reject_after {
            return Err(DropReason::SessionExpired);
        }
        if !self.window.check(counter) {
            return Err(DropReason::Replayed);
        }
        let (header, sealed) = datagram
            .split_at_mut_checked(HEADER_LEN)
            .ok_or(DropReason::Malformed)?;
        let (text, tag) = sealed
            .split_last_chunk_mut::<TAG_LEN>()
            .ok_or(DropReason::Malformed)?;
        self.receive_cipher
            .open_in_place(counter, header, text, tag)
            .map_err(|_| DropReason::BadSeal)?;
        Ok(self.window.update(counter))
    }

    /// Encrypts the frames in `buf` with the next counter, writes the header in front of them and appends the tag.
    /// Returns `false` if `buf` is shorter than a header.
    pub(super) fn seal(&mut self, flavor: ProtocolFlavor, buf: &mut Vec<u8>) -> bool {
        let header = Header {
            receiver: self.remote,
            counter: self.counter,
        }
        .encode(flavor);
        let Some((head, text)) = buf.split_at_mut_checked(HEADER_LEN) else {
            return false;
        };
        head.copy_from_slice(&header);
        let tag = self.send_cipher.seal_in_place(self.counter, &header, text);
        self.counter += 1;
        buf.extend_from_slice(&tag);
        true
    }

    fn next_wake(&self, limits: &Limits) -> Instant {
        let mut wake = self.created + limits.reject_after;
        match self.phase {
            Phase::HalfOpen => return self.created + limits.half_open,
            Phase::Retired { until, .. } => wake = wake.min(until),
            Phase::Current => {
                wake = wake.min(self.rekey.as_ref().map_or(self.rekey_at, |rekey| rekey.wake));
            }
        }
        let others = earliest(self.keepalive.map(|(at, _)| at), self.path.map(|path| path.until));
        earliest(others, self.close_at).map_or(wake, |at| wake.min(at))
    }
}

/// A process with a confirmed session.
#[derive(Debug)]
pub(super) struct Peer {
    /// The session used to send to it.
    pub(super) current: u32,
    /// All confirmed sessions including the current one, oldest first. At most `PER_PEER`.
    pub(super) sessions: Vec<u32>,
    pub(super) quarantined: bool,
    /// Whether it was a member and is none now. Its sessions stay open, so that it can return on them.
    pub(super) lost: bool,
}

impl Sessions {
    pub(super) fn insert_session(&mut self, now: Instant, session: Session) {
        let local = session.local;
        self.table.insert(local, session);
        self.arm(now, local);
    }

    /// Sets the session's timer to its next deadline.
    pub(super) fn arm(&mut self, now: Instant, local: u32) {
        let Some(session) = self.table.get_mut(&local) else {
            return;
        };
        // Overdue work waits another microsecond. Otherwise a timer could fire again and again at the same instant.
        let wake = session
            .next_wake(&self.limits)
            .max(now + Duration::from_micros(1));
        self.timers.set(Timer::Session(local), wake);
    }

    /// Handles the timer of a session: expiry, path validation, KEEPALIVE and re-key.
    pub(super) fn wake_session(&mut self, cx: &mut Context<'_>, local: u32) {
        let now = cx.now;
        let Some(session) = self.table.get_mut(&local) else {
            return;
        };
        let phase_ended = match session.phase {
            Phase::HalfOpen => now >= session.created + self.limits.half_open,
            Phase::Retired { until, .. } => now >= until,
            Phase::Current => false,
        };
        if phase_ended || session.is_expired(&self.limits, now) {
            self.remove_session(now, local);
            return;
        }
        if session.close_at.is_some_and(|at| at <= now) {
            // No CLOSE on a replaced session: it could overtake the first datagram on the new one, and end both.
            if session.phase == Phase::Current {
                self.transmit_frame(cx.stats, local, None, kind::CLOSE, |_| {});
            }
            self.remove_session(now, local);
            return;
        }
        session.path = session.path.filter(|path| path.until > now);
        if let Some((at, before)) = session.keepalive
            && at <= now
        {
            let Some(&delay) = KEEPALIVE_DELAYS.get(before + 1) else {
                // The responder has stopped, or has dropped the half-open session.
                self.remove_session(now, local);
                return;
            };
            session.keepalive = Some((now + delay, before + 1));
            // The first KEEPALIVE is not needed if the session has already sent something.
            if before > 0 || session.counter == 0 {
                self.transmit_frame(cx.stats, local, None, kind::KEEPALIVE, |_| {});
            }
        }
        self.wake_rekey(cx, local);
        self.arm(now, local);
    }

    /// Completes a half-open session after its first datagram, which contained `frames`. Returns whether the session
    /// still exists.
    pub(super) fn promote(&mut self, cx: &mut Context<'_>, local: u32, frames: &[u8]) -> bool {
        let Some(session) = self.table.get_mut(&local) else {
            return false;
        };
        if let Some(stored) = session.stored_m2.take() {
            self.half_open.remove(&stored.ephemeral);
        }
        if session.parent.is_some() {
            return self.replace_parent(cx, local);
        }
        let (addr, peer) = (session.addr, session.peer);
        if session.info.cluster == self.cluster {
            return self.open(cx, local, None, None, false);
        }
        cx.stats.drop(DropReason::OtherCluster);
        let rejected = Frames::new(frames).any(|frame| frame.kind == kind::REJECT);
        if rejected {
            let reason = RejectReason::OtherCluster;
            self.events
                .push_back(SessionEvent::Rejected { peer, addr, reason });
        } else {
            let code = reject_code(RejectReason::OtherCluster);
            self.transmit_frame(cx.stats, local, None, kind::REJECT, |buf| buf.push(code));
        }
        self.remove_session(cx.now, local);
        false
    }

    /// Makes a session the current one of its peer, and retires the others. If there are `max_sessions` peers
    /// already, a new peer replaces the least recently used one. Returns whether the peer had a session before.
    pub(super) fn install(&mut self, cx: &mut Context<'_>, local: u32, quarantined: bool) -> bool {
        let now = cx.now;
        let Some(session) = self.table.get_mut(&local) else {
            return false;
        };
        let (id, parent) = (session.peer, session.parent);
        session.phase = Phase::Current;
        session.quarantined = quarantined;
        let known = self.peers.contains_key(&id);
        if !known && self.peers.len() >= cx.config.tuning.max_sessions {
            self.evict(cx);
        }
        let peer = self.peers.get_or_insert_with(id, || Peer {
            current: local,
            sessions: Vec::new(),
            quarantined,
            lost: false,
        });
        peer.quarantined = quarantined;
        peer.lost = false;
        peer.current = local;
        let others = peer.sessions.clone();
        peer.sessions.push(local);
        for &other in &others {
            self.retire(now, other, parent == Some(other), quarantined);
        }
        if others.len() >= PER_PEER
            && let Some(&oldest) = others.first()
        {
            self.remove_session(now, oldest);
        }
        self.arm(now, local);
        known
    }

    fn retire(&mut self, now: Instant, local: u32, rekeyed: bool, quarantined: bool) {
        let Some(session) = self.table.get_mut(&local) else {
            return;
        };
        session.quarantined = quarantined;
        if session.phase == Phase::Current || rekeyed {
            let until = now + self.limits.retire_after;
            session.phase = Phase::Retired { until, rekeyed };
        }
        session.keepalive = None;
        // The key was removed and the session is replaced now: it only waits for datagrams in flight.
        if rekeyed {
            session.close_at = session.close_at.map(|at| at.min(now + IN_FLIGHT));
        }
        if let Some(rekey) = session.rekey.take() {
            self.reserved.remove(&rekey.index);
        }
        self.arm(now, local);
    }

    /// Handles a datagram on a retired session.
    ///
    /// After simultaneous dials, each node may consider a different session the newest. Both change to the session
    /// that the node with the smaller id initiated, as soon as they see that the peer has it.
    pub(super) fn converge(&mut self, now: Instant, local: u32) {
        let Some(session) = self.table.get_mut(&local) else {
            return;
        };
        let Phase::Retired {
            until,
            rekeyed: false,
        } = session.phase
        else {
            return;
        };
        // The peer still sends on this session and may consider it the newest. So it stays open while datagrams arrive.
        let until = until.max(now + self.limits.retire_after);
        session.phase = Phase::Retired {
            until,
            rekeyed: false,
        };
        let (id, created, initiator, parent) =
            (session.peer, session.created, session.initiator, session.parent);
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let Some(current) = self.table.get(&peer.current) else {
            return;
        };
        let gap = created.saturating_since(current.created) + current.created.saturating_since(created);
        let simultaneous = initiator != current.initiator && parent == current.parent && gap < SIMULTANEOUS;
        if simultaneous && initiator == (self.id < id) {
            let old = core::mem::replace(&mut peer.current, local);
            if let Some(session) = self.table.get_mut(&local) {
                session.phase = Phase::Current;
            }
            let quarantined = self.peers.get(&id).is_some_and(|p| p.quarantined);
            self.retire(now, old, false, quarantined);
            self.arm(now, local);
        }
    }

    /// Removes a session and everything that belongs to it. If it was the current one, the newest other session of
    /// the peer replaces it. If there is none, the peer is down.
    pub(super) fn remove_session(&mut self, now: Instant, local: u32) {
        let Some(session) = self.table.remove(&local) else {
            return;
        };
        self.timers.clear(Timer::Session(local));
        if let Some(stored) = &session.stored_m2 {
            self.half_open.remove(&stored.ephemeral);
        }
        if let Some(rekey) = &session.rekey {
            self.reserved.remove(&rekey.index);
        }
        if let Some(answer) = &session.rekey_answer
            && self
                .table
                .get(&answer.local)
                .is_some_and(|child| child.is_half_open())
        {
            // The recursion ends here: a half-open session has no children. It is also in no peer's list.
            self.remove_session(now, answer.local);
        }
        if session.is_half_open() {
            return;
        }
        let Some(peer) = self.peers.get_mut(&session.peer) else {
            return;
        };
        peer.sessions.retain(|&other| other != local);
        if peer.current != local {
            return;
        }
        if let Some(&newest) = peer.sessions.last() {
            peer.current = newest;
            if let Some(next) = self.table.get_mut(&newest) {
                next.phase = Phase::Current;
            }
            self.arm(now, newest);
            return;
        }
        let quarantined = peer.quarantined;
        self.peers.remove(&session.peer);
        if !quarantined {
            self.events.push_back(SessionEvent::Down { peer: session.peer });
        }
    }

    /// Sends a last frame to a peer and ends all sessions with it.
    pub(super) fn close_with(
        &mut self,
        cx: &mut Context<'_>,
        peer: NodeId,
        kind: u8,
        reason: Option<RejectReason>,
    ) {
        if let Some(current) = self.peers.get(&peer).map(|p| p.current) {
            self.transmit_frame(cx.stats, current, None, kind, |buf| {
                buf.extend(reason.map(reject_code))
            });
            self.drop_peer(cx.now, peer);
        }
    }

    /// Ends all sessions with a peer without notifying it.
    pub(super) fn drop_peer(&mut self, now: Instant, peer: NodeId) {
        let Some(entry) = self.peers.get_mut(&peer) else {
            return;
        };
        // Removes the current session last, so that no other one becomes current.
        let current = entry.current;
        for local in core::mem::replace(&mut entry.sessions, alloc::vec![current]) {
            if local != current {
                self.remove_session(now, local);
            }
        }
        self.remove_session(now, current);
    }

    /// Ends the sessions with all other processes at the address `addr`, because process `except` answers there now.
    ///
    /// Otherwise datagrams on these sessions would reach a process that does not know them, and that dials again and
    /// again because of them.
    pub(super) fn drop_others_at(&mut self, now: Instant, addr: SocketAddr, except: NodeId) {
        // This scans the table, but only after a complete handshake, which costs more.
        let uses_addr = |peer: &Peer| self.table.get(&peer.current).is_some_and(|s| s.addr == addr);
        let others = self
            .peers
            .iter()
            .filter(|&(&id, peer)| id != except && uses_addr(peer));
        let others: Vec<_> = others.map(|(&id, _)| id).collect();
        for id in others {
            self.drop_peer(now, id);
        }
    }

    /// Records whether a former member is lost or has returned.
    pub(crate) fn set_lost(&mut self, peer: NodeId, lost: bool) {
        if let Some(entry) = self.peers.get_mut(&peer) {
            entry.lost = lost;
        }
    }

    /// Closes the least recently used session.
    fn evict(&mut self, cx: &mut Context<'_>) {
        // This scans the table, but only after a complete handshake with a full table. The handshake costs more.
        let used = |peer: &Peer| self.table.get(&peer.current).map(|s| s.last_used());
        let oldest = self
            .peers
            .iter()
            .min_by_key(|(_, peer)| used(peer))
            .map(|(&id, _)| id);
        if let Some(id) = oldest {
            cx.stats.drop(DropReason::SessionEvicted);
            self.close_with(cx, id, kind::CLOSE, None);
        }
    }
}

/// Returns the code of a reason in REJECT.
pub(super) const fn reject_code(reason: RejectReason) -> u8 {
    match reason {
        RejectReason::OtherCluster => 1,
        RejectReason::Full => 2,
        RejectReason::Leaving => 3,
    }
}

pub(super) const fn reject_reason(code: u8) -> Option<RejectReason> {
    Some(match code {
        1 => RejectReason::OtherCluster,
        2 => RejectReason::Full,
        3 => RejectReason::Leaving,
        _ => return None,
    })
}
