//! One session: its ciphers, its path and its deadlines.

use super::Limits;
use super::index::SessionIndex;
use super::message::NodeInfo;
use super::rekey::{Need, Rekey};
use super::replay::ReplayWindow;
use super::scope::Scope;
use crate::base::{DropReason, Duration, Instant, KeyId, NodeId, Path, earliest};
use crate::crypto::{Aead, SplitKeys};
use crate::outbox::BadFrame;
use crate::wire::{FRAME_HEADER_LEN, Frames, HEADER_LEN, Header, ProtocolFlavor, TAG_LEN, kind, put_frame};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::net::SocketAddr;

/// Maximum time between two handshakes that count as simultaneous dials.
const SIMULTANEOUS: Duration = Duration::from_secs(10);
/// Time for datagrams in flight to arrive on a replaced session whose key was removed.
const IN_FLIGHT: Duration = Duration::from_secs(1);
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
/// Time to answer a PATH_CHALLENGE. Until then, the session sends no other PATH_CHALLENGE.
const PATH_TIMEOUT: Duration = Duration::from_secs(1);

/// The random body of a PATH_CHALLENGE and of its PATH_RESPONSE.
pub(super) type PathToken = [u8; 8];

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

/// A new source address under path validation.
#[derive(Clone, Copy, Debug)]
struct PathProbe {
    addr: SocketAddr,
    token: PathToken,
    until: Instant,
}

/// The result of a handshake. It does not change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handshake {
    pub(super) local: SessionIndex,
    pub(super) remote: SessionIndex,
    /// The shared key that the handshake used.
    pub(super) key: KeyId,
    pub(super) info: NodeInfo,
    /// Whether this node initiated the handshake.
    pub(super) initiator: bool,
    /// The session in which a re-key created this session.
    pub(super) parent: Option<SessionIndex>,
}

impl Handshake {
    /// Returns the result of a re-key in this session.
    pub(super) const fn child(
        &self,
        local: SessionIndex,
        remote: SessionIndex,
        key: KeyId,
        initiator: bool,
    ) -> Self {
        Self {
            local,
            remote,
            key,
            info: self.info,
            initiator,
            parent: Some(self.local),
        }
    }

    const fn rekey_after(&self, limits: &Limits) -> Duration {
        if self.initiator {
            limits.rekey_after
        } else {
            limits.rekey_after_responder
        }
    }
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
    counter: u64,
    created: Instant,
    last_sent: Instant,
    last_received: Instant,
    phase: Phase,
    /// The peer's address, and the local address at which its newest datagram arrived. Answers leave from there.
    path: Path,
    quarantined: bool,
    /// Due time of the next KEEPALIVE, and the number of earlier KEEPALIVEs. `None` after a datagram of the peer.
    keepalive: Option<(Instant, usize)>,
    handshake: Handshake,
    replay: ReplayWindow,
    rekey: Rekey,
    probe: Option<PathProbe>,
    /// When the session ends because its key was removed from the ring.
    close_at: Option<Instant>,
}

impl Session {
    /// Creates a half-open session.
    pub(super) fn new(cx: &Scope<'_>, handshake: Handshake, path: Path, keys: &SplitKeys) -> Self {
        let (ours, theirs) = if handshake.initiator {
            (&keys.initiator, &keys.responder)
        } else {
            (&keys.responder, &keys.initiator)
        };
        Self {
            send_cipher: cx.keys.cipher(ours),
            receive_cipher: cx.keys.cipher(theirs),
            counter: 0,
            created: cx.now,
            last_sent: cx.now,
            last_received: cx.now,
            phase: Phase::HalfOpen,
            path,
            quarantined: false,
            // After a re-key, a KEEPALIVE is due at once: until it arrives, the responder sends on the old session.
            keepalive: handshake.initiator.then(|| match handshake.parent {
                Some(_) => (cx.now, 0),
                None => (cx.now + KEEPALIVE_DELAYS[0], 0),
            }),
            handshake,
            replay: ReplayWindow::default(),
            rekey: Rekey::new(keys.hash, cx.now + handshake.rekey_after(cx.limits)),
            probe: None,
            close_at: None,
        }
    }

    pub(super) const fn handshake(&self) -> &Handshake {
        &self.handshake
    }

    pub(super) const fn peer(&self) -> NodeId {
        self.handshake.info.id
    }

    pub(super) const fn addr(&self) -> SocketAddr {
        self.path.remote
    }

    pub(super) const fn phase(&self) -> Phase {
        self.phase
    }

    pub(super) const fn is_quarantined(&self) -> bool {
        self.quarantined
    }

    pub(super) fn last_used(&self) -> Instant {
        self.last_sent.max(self.last_received)
    }

    fn is_expired(&self, limits: &Limits, now: Instant) -> bool {
        now >= self.created + limits.reject_after || self.counter >= limits.reject_counter
    }

    /// Authenticates and decrypts a datagram, then records its counter. Returns whether the counter is the newest.
    pub(super) fn open(
        &mut self,
        limits: &Limits,
        now: Instant,
        from: Path,
        counter: u64,
        datagram: &mut [u8],
    ) -> Result<bool, DropReason> {
        if counter >= limits.reject_counter || now >= self.created + limits.reject_after {
            return Err(DropReason::SessionExpired);
        }
        if !self.replay.check(counter) {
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
        let newest = self.replay.update(counter);
        self.last_received = now;
        self.keepalive = None;
        if newest && self.path.remote == from.remote {
            self.path = from;
        }
        Ok(newest)
    }

    /// Encrypts the frames in `buf` with the next counter, writes the header in front of them and appends the tag.
    /// Returns `false` if `buf` is shorter than a header.
    fn seal(&mut self, flavor: ProtocolFlavor, buf: &mut Vec<u8>) -> bool {
        let header = Header {
            receiver: self.handshake.remote.0,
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

    /// Seals a datagram with frames of other layers. Returns its path, or `None` if the session has expired.
    pub(super) fn finish(
        &mut self,
        limits: &Limits,
        now: Instant,
        flavor: ProtocolFlavor,
        buf: &mut Vec<u8>,
    ) -> Option<Path> {
        if self.is_expired(limits, now) || !self.seal(flavor, buf) {
            return None;
        }
        self.last_sent = now;
        if now < self.last_received + limits.source_valid {
            Some(self.path)
        } else {
            // The peer is silent, so this source address may have no route to it. The system may find another address.
            Some(self.path.remote.into())
        }
    }

    /// Schedules a re-key if the counter has just reached its limit. Returns whether it has.
    pub(super) fn check_counter(&mut self, limits: &Limits, now: Instant) -> bool {
        let reached = self.counter == limits.rekey_counter;
        if reached {
            self.rekey.start_by(now);
        }
        reached
    }

    /// Encrypts one session frame and queues it.
    pub(super) fn send(&mut self, cx: &mut Scope<'_>, kind: u8, body: &[u8]) {
        self.send_to(cx, self.path, kind, body);
    }

    /// Like `send`, on another path than the session's path.
    pub(super) fn send_to(&mut self, cx: &mut Scope<'_>, to: Path, kind: u8, body: &[u8]) {
        if self.counter < cx.limits.reject_counter {
            cx.out.transmit(cx.stats, to, |buf| {
                buf.resize(HEADER_LEN, 0);
                put_frame(buf, kind, |buf| buf.extend(body));
                self.seal(cx.keys.flavor(), buf);
            });
        }
    }

    /// Returns when [`Self::handle_timeout`] has to be called.
    pub(super) fn deadline(&self, limits: &Limits) -> Instant {
        let phase = match self.phase {
            Phase::HalfOpen => return self.created + limits.half_open,
            Phase::Retired { until, .. } => until,
            Phase::Current => self.rekey.deadline(),
        };
        let wake = phase.min(self.created + limits.reject_after);
        let others = earliest(
            self.keepalive.map(|(at, _)| at),
            self.probe.map(|probe| probe.until),
        );
        earliest(others, self.close_at).map_or(wake, |at| wake.min(at))
    }

    /// Handles expiry, path validation, KEEPALIVE and re-key. Returns `false` if the session has ended.
    pub(super) fn handle_timeout(&mut self, cx: &mut Scope<'_>) -> bool {
        let (now, limits) = (cx.now, cx.limits);
        let phase_ended = match self.phase {
            Phase::HalfOpen => now >= self.created + limits.half_open,
            Phase::Retired { until, .. } => now >= until,
            Phase::Current => false,
        };
        if phase_ended || self.is_expired(limits, now) {
            return false;
        }
        if self.close_at.is_some_and(|at| at <= now) {
            // No CLOSE on a replaced session: it could overtake the first datagram on the new session, and end both.
            if self.phase == Phase::Current {
                self.send(cx, kind::CLOSE, &[]);
            }
            return false;
        }
        self.probe.take_if(|probe| probe.until <= now);
        if let Some((at, before)) = self.keepalive
            && at <= now
        {
            let Some(&delay) = KEEPALIVE_DELAYS.get(before + 1) else {
                // The responder has stopped, or has dropped the half-open session.
                return false;
            };
            self.keepalive = Some((now + delay, before + 1));
            // The first KEEPALIVE is not needed if the session has already sent something.
            if before > 0 || self.counter == 0 {
                self.send(cx, kind::KEEPALIVE, &[]);
            }
        }
        let need = Need {
            in_use: self.last_used() + limits.unused_after > now,
            worn: now >= self.created + self.handshake.rekey_after(limits)
                || self.counter >= limits.rekey_counter,
            key_removed: self.close_at.is_some(),
        };
        if self.phase == Phase::Current
            && let Some(body) = self.rekey.handle_timeout(cx, &self.handshake, need)
        {
            self.send(cx, kind::REKEY_M1, &body);
        }
        true
    }

    /// Makes this the session that sends to the peer.
    pub(super) const fn make_current(&mut self, quarantined: bool) {
        self.phase = Phase::Current;
        self.quarantined = quarantined;
    }

    /// Handles a newer session with the peer. With `rekeyed`, a re-key in this session has created it.
    pub(super) fn retire(&mut self, cx: &mut Scope<'_>, rekeyed: bool, quarantined: bool) {
        debug_assert_ne!(self.phase, Phase::HalfOpen);
        self.quarantined = quarantined;
        if self.phase == Phase::Current || rekeyed {
            let until = cx.now + cx.limits.retire_after;
            self.phase = Phase::Retired { until, rekeyed };
        }
        self.keepalive = None;
        // The key was removed and the session is replaced now: it only waits for datagrams in flight.
        if rekeyed {
            self.close_at = self.close_at.map(|at| at.min(cx.now + IN_FLIGHT));
        }
        self.rekey.cancel(cx);
    }

    /// Keeps a retired session open after a datagram, because the peer may consider it the newest session. Returns
    /// `false` if the session is not retired, or if the peer is known to have its successor.
    pub(super) fn extend_retirement(&mut self, cx: &Scope<'_>) -> bool {
        let Phase::Retired {
            until,
            rekeyed: false,
        } = &mut self.phase
        else {
            return false;
        };
        *until = (*until).max(cx.now + cx.limits.retire_after);
        true
    }

    /// Returns whether the two nodes have each begun one of these sessions, at about the same time.
    pub(super) fn is_simultaneous_with(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.handshake, &other.handshake);
        let gap = self.created.max(other.created) - self.created.min(other.created);
        ours.initiator != theirs.initiator && ours.parent == theirs.parent && gap < SIMULTANEOUS
    }

    /// Ends the session. Returns the session that the newest REKEY_M1 of the peer has created.
    pub(super) fn end(mut self, cx: &mut Scope<'_>) -> Option<SessionIndex> {
        self.rekey.cancel(cx);
        self.rekey.child()
    }

    /// Schedules a re-key if the session's key was removed or is not the sealing key, and its end if the key was
    /// removed.
    ///
    /// If `check_sealing_key` is false, only removed keys count. While two members use different sealing keys, they
    /// would otherwise re-key again and again.
    pub(super) fn apply_ring(&mut self, cx: &mut Scope<'_>, check_sealing_key: bool) {
        let position = cx.keys.position(self.handshake.key);
        let (removed, current) = (position.is_none(), self.phase == Phase::Current);
        // A session under a removed key is re-keyed well before it ends.
        let within = if removed {
            cx.limits.removed_key / 2
        } else {
            cx.limits.rotate_within
        };
        let rekey_at = cx.now + cx.rng.duration_below(within);
        let drained_at = cx.now + IN_FLIGHT;
        self.close_at = match (removed, current) {
            (false, _) => None,
            (true, true) => Some(self.close_at.unwrap_or(cx.now + cx.limits.removed_key)),
            (true, false) => Some(self.close_at.map_or(drained_at, |at| at.min(drained_at))),
        };
        // A re-key in progress may use a removed key or the old sealing key.
        let cancelled = self.rekey.cancel(cx);
        if cancelled || (current && (removed || (check_sealing_key && position != Some(0)))) {
            self.rekey.start_by(rekey_at);
        }
    }

    /// Answers a REKEY_M1. Returns the new half-open session, and the session of an earlier REKEY_M1 that it replaces.
    pub(super) fn handle_rekey_m1(
        &mut self,
        cx: &mut Scope<'_>,
        body: &[u8],
    ) -> Result<Option<(Self, Option<SessionIndex>)>, BadFrame> {
        let earlier = self.rekey.child();
        let Some(reply) = self
            .rekey
            .handle_m1(cx, &self.handshake, self.path.remote, body)?
        else {
            return Ok(None);
        };
        self.send(cx, kind::REKEY_M2, &reply.body);
        Ok(reply
            .session
            .map(|(handshake, keys)| (Self::new(cx, handshake, self.path, &keys), earlier)))
    }

    /// Completes a re-key that this node initiated, and returns the new session.
    pub(super) fn handle_rekey_m2(
        &mut self,
        cx: &mut Scope<'_>,
        body: &[u8],
    ) -> Result<Option<Self>, BadFrame> {
        let result = self.rekey.handle_m2(cx, &self.handshake, body)?;
        Ok(result.map(|(handshake, keys)| Self::new(cx, handshake, self.path, &keys)))
    }

    /// Starts path validation if a datagram came from another address than the session's. Returns whether it did.
    ///
    /// Callers pass only the newest datagram: a delayed datagram would move the session back to the old address. An
    /// unvalidated address never receives more bytes than it sent. So a datagram with a PATH_CHALLENGE gets only the
    /// PATH_RESPONSE.
    pub(super) fn probe_path(&mut self, cx: &mut Scope<'_>, from: Path, frames: &[u8]) -> bool {
        let token: PathToken = cx.rng.bytes();
        let addr = from.remote;
        if self.addr() == addr
            || self.probe.is_some()
            || frames.len() < FRAME_HEADER_LEN + token.len()
            || Frames::new(frames).any(|frame| frame.kind == kind::PATH_CHALLENGE)
        {
            return false;
        }
        let until = cx.now + PATH_TIMEOUT;
        self.probe = Some(PathProbe { addr, token, until });
        self.send_to(cx, from, kind::PATH_CHALLENGE, &token);
        true
    }

    /// Handles a PATH_RESPONSE. Returns whether the session has moved to the path `from`.
    pub(super) fn handle_path_response(&mut self, from: Path, token: PathToken) -> bool {
        let answered = |probe: &mut PathProbe| probe.token == token && probe.addr == from.remote;
        let validated = self.probe.take_if(answered).is_some();
        if validated {
            self.path = from;
        }
        validated
    }
}
