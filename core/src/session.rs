//! Encrypted sessions between two processes.
//!
//! A session begins with the handshake HELLO, CHALLENGE, M1 and M2 (`message`). The responder stores no
//! session until the initiator has proved that it has a shared key and can receive at its address. A later
//! handshake inside the session renews the keys (`rekey`). `docs/design/wire.md` describes all layouts.
//!
//! [`Sessions`] owns the parts, and lends them a [`SessionScope`] for each call. The acceptor and the dialer
//! produce sessions, and `admit.rs` decides whether they enter the table.

mod accept;
mod admit;
mod dialer;
mod frames;
mod index;
mod keys;
mod limit;
mod message;
mod profile;
mod quarantine;
mod rekey;
mod replay;
mod scope;
mod state;
mod table;
#[cfg(test)]
mod tests;

use crate::base::{
    Duration, Instant, NodeId, Path, RecordVersion, TransmitError, Usage, canonical, earliest,
};
use crate::config::{Config, KeyId, KeyRing, LockMode, Role};
use crate::context::Context;
use crate::crypto::{Crypto, KeyRng, Rng, Stream};
use crate::log::trace;
use crate::stats::DropReason;
use crate::status::{KeyUsage, NotReady, QuarantineReason, Quarantined, RejectReason, Settings};
use crate::wire::{HEADER_LEN, Kind, MAX_DATAGRAM, ProtocolFlavor, Wire as _, kind};
use accept::Acceptor;
pub(crate) use admit::{AnsweredDial, DialAnswer};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::ops::Range;
use dialer::{Caller, Dialer};
use index::{Indexes, SessionIndex};
use keys::{Keychain, UnknownKeys};
use limit::PerAddress;
use profile::Profile;
use quarantine::{Due, Quarantine};
use scope::{Outputs, SessionScope};
use state::RekeyIf;
use table::SessionTable;

/// Events for the node. It drains them after each input, before it routes the frames of an opened datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SessionEvent {
    /// A handshake is complete, and version and settings match. Not reported for a re-key.
    Up {
        peer: NodeId,
        addr: SocketAddr,
        /// The process that the caller of `dial` expected at this address, if any. `None` if the peer
        /// dialled.
        expected: Option<NodeId>,
        role: Role,
        /// Highest version that both nodes support.
        version: u8,
        /// This node's address as the peer sees it. `None` if the peer dialled.
        observed: Option<SocketAddr>,
        /// Whether this node dialled.
        initiator: bool,
        /// Whether a session with this peer was open before.
        replaced_session: bool,
    },
    /// The last session with a process has ended.
    Down { peer: NodeId },
    /// Path validation has confirmed a peer's new address.
    Moved { peer: NodeId, addr: SocketAddr },
    /// A dial has failed.
    DialFailed {
        addr: SocketAddr,
        expected: Option<NodeId>,
        reason: NotReady,
    },
    /// The dialled address belongs to this process.
    DialedSelf { addr: SocketAddr },
    /// A process in this cluster has an incompatible version or settings. Reported again when its address or
    /// the reasons change, and after each `dial` to it.
    Quarantined {
        peer: NodeId,
        addr: SocketAddr,
        expected: Option<NodeId>,
        reasons: Vec<QuarantineReason>,
    },
    /// The process has left its address, has rejected this node, was silent for too long, or is now
    /// compatible.
    QuarantineEnded { peer: NodeId },
    /// A process rejected this node, or belongs to another cluster.
    Rejected {
        peer: NodeId,
        addr: SocketAddr,
        reason: RejectReason,
    },
    /// A datagram for an unknown session came from this address. Reported at most once a second for each
    /// address.
    UnknownSession { from: SocketAddr },
}

/// A handle to a peer's current session, from [`Sessions::begin`] for [`Sessions::finish`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Current(SessionIndex);

/// An authenticated and decrypted datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Opened {
    pub(crate) peer: NodeId,
    /// Position of the frames in the datagram.
    pub(crate) frames: Range<usize>,
    /// Path on which it arrived. Its remote address is not validated yet.
    pub(crate) from: Path,
    session: SessionIndex,
}

/// The part of a datagram that the node has to handle.
pub(crate) enum Received {
    /// Frames to route to the other parts.
    Frames(Opened),
    /// The answer to a dial, which the node has to admit or refuse.
    Answer(Box<AnsweredDial>),
}

/// A session's time and counter limits. Most are not configurable, because all members must use the same
/// values. Tests shorten them.
#[derive(Clone, Copy, Debug)]
struct SessionLimits {
    /// Age at which the initiator re-keys a session in use.
    rekey_after: Duration,
    /// Age at which the responder re-keys it, if the initiator has not.
    rekey_after_responder: Duration,
    /// Maximum age of a session. After that, it sends and accepts nothing.
    reject_after: Duration,
    /// Number of sent datagrams after which a session is re-keyed.
    rekey_counter: u64,
    /// Maximum number of datagrams in each direction of a session.
    reject_counter: u64,
    /// A session that has been idle for this long is not re-keyed, so it expires.
    unused_after: Duration,
    /// How long a replaced session still accepts datagrams.
    retire_after: Duration,
    /// Time after which a half-open session expires.
    half_open: Duration,
    /// Time within which all sessions are re-keyed after a change of the sealing key.
    rotate_within: Duration,
    /// Remaining lifetime of a session whose key was removed from the ring.
    removed_key: Duration,
    /// Time without datagrams from a peer after which the operating system chooses the source address.
    source_valid: Duration,
}

impl SessionLimits {
    fn new(config: &Config) -> Self {
        let secs = Duration::from_secs;
        Self {
            rekey_after: secs(120),
            rekey_after_responder: secs(150),
            reject_after: secs(180),
            rekey_counter: 1 << 32,
            reject_counter: 1 << 33,
            unused_after: secs(60),
            retire_after: secs(15),
            half_open: secs(10),
            rotate_within: secs(30),
            removed_key: secs(10),
            source_valid: config.tuning.suspect_timeout,
        }
    }
}

/// Maximum number of addresses per second for which an unknown session is reported.
const MAX_UNKNOWN_SESSIONS: usize = 256;

/// The session layer: all of a node's sessions, and the handshakes that create them.
pub(crate) struct Sessions {
    profile: Profile,
    acceptor: Acceptor,
    dialer: Dialer,
    table: SessionTable,
    quarantine: Quarantine,
    keys: Keychain,
    unknown_keys: UnknownKeys,
    unknown_sessions: PerAddress,
    indexes: Indexes,
    rng: Rng,
    out: Outputs,
    limits: SessionLimits,
    /// The witness record version that this node includes when it answers a dial.
    record_version: RecordVersion,
    has_witness: bool,
}

/// Builds the [`SessionScope`] for a call into a part. It is a macro so that it borrows individual fields.
macro_rules! lend {
    ($this:ident, $cx:ident) => {
        &mut SessionScope {
            now: $cx.now,
            config: $cx.config,
            limits: &$this.limits,
            own: $this.profile.info(),
            keys: &mut $this.keys,
            unknown_keys: &mut $this.unknown_keys,
            indexes: &mut $this.indexes,
            rng: &mut $this.rng,
            out: &mut $this.out,
            stats: $cx.stats,
            events: $cx.events,
        }
    };
}
use lend;

impl Sessions {
    /// Creates the session layer. `seed` is the node's seed, from which each part draws its own stream.
    pub(crate) fn new(config: &Config, id: NodeId, seed: &[u8; 32], crypto: Crypto) -> Self {
        let mut secrets = KeyRng::new(seed);
        Self {
            profile: Profile::new(config, id),
            acceptor: Acceptor::new(secrets.draw(), config.tuning.challenges_per_second),
            dialer: Dialer::new(config.tuning.dials_per_second),
            table: SessionTable::default(),
            quarantine: Quarantine::default(),
            keys: Keychain::new(&config.security, crypto, secrets),
            unknown_keys: UnknownKeys::new(),
            unknown_sessions: PerAddress::new(Duration::from_secs(1), MAX_UNKNOWN_SESSIONS),
            indexes: Indexes::default(),
            rng: Rng::new(seed, Stream::Session),
            out: Outputs::default(),
            limits: SessionLimits::new(config),
            record_version: RecordVersion::default(),
            has_witness: config.locks.mode() == LockMode::Witness,
        }
    }

    pub(crate) fn add_entropy(&mut self, entropy: &[u8; 32]) {
        self.keys.add_entropy(entropy);
    }

    pub(crate) const fn set_record_version(&mut self, version: RecordVersion) {
        self.record_version = version;
    }

    /// Returns whether the cluster has a witness. An observer without lock settings learns this from its
    /// peers.
    pub(crate) const fn has_witness(&self) -> bool {
        self.has_witness
    }

    /// Handles a datagram. A sealed datagram is decrypted in place.
    pub(crate) fn handle_datagram(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &mut [u8],
    ) -> Option<Received> {
        let from = Path {
            remote: canonical(from.remote),
            ..from
        };

        match self.dispatch(cx, from, datagram) {
            Ok(received) => received,
            Err(reason) => {
                trace!("session", from = %from.remote, ?reason, "refusing a datagram");
                cx.stats.drop(reason);
                None
            }
        }
    }

    /// Passes a datagram to the handler for its kind.
    fn dispatch(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &mut [u8],
    ) -> Result<Option<Received>, DropReason> {
        let kind = match *datagram {
            [flavor, kind, ..] if flavor == self.keys.flavor() as u8 => Kind::from_u8(kind),
            // One of the other `ProtocolFlavor`s, as opposed to a datagram that isn't quorate's at all.
            [flavor, _, ..] if ProtocolFlavor::is_known(flavor) => return Err(DropReason::OtherFlavor),
            _ => None,
        };
        if datagram.len() > MAX_DATAGRAM {
            return Err(DropReason::Malformed);
        }

        let scope = lend!(self, cx);
        match kind.ok_or(DropReason::Malformed)? {
            Kind::Sealed => return Ok(self.handle_sealed(cx, from, datagram)?.map(Received::Frames)),
            Kind::Hello => self.acceptor.handle_hello(scope, from, datagram)?,
            Kind::Challenge => self.dialer.handle_challenge(scope, from.remote, datagram)?,
            Kind::M1 => self.handle_m1(cx, from, datagram)?,
            Kind::M2 => return Ok(self.handle_m2(cx, from, datagram)?.map(Received::Answer)),
        }
        Ok(None)
    }

    /// Handles the timers that are due, the earliest first.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        while let Some(due) = self.poll_timeout()
            && due <= cx.now
        {
            if self.table.poll_timeout() == Some(due) {
                self.table.handle_timeout(lend!(self, cx));
            } else if self.dialer.poll_timeout() == Some(due) {
                self.dialer.handle_timeout(lend!(self, cx));
            } else {
                self.handle_quarantine_timeout(cx);
            }
        }
    }

    fn handle_quarantine_timeout(&mut self, cx: &mut Context<'_>) {
        let cx = lend!(self, cx);
        match self.quarantine.handle_timeout(cx) {
            Some(Due::Redial(peer, addr)) => {
                let caller = Caller {
                    expected: Some(peer),
                    is_node: false,
                };
                self.dialer.dial(cx, addr, caller);
            }
            Some(Due::Close(peer)) => self.table.close(cx, peer, kind::CLOSE, &[]),
            None => {}
        }
    }

    /// Returns when `handle_timeout` should be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let others = earliest(self.dialer.poll_timeout(), self.quarantine.poll_timeout());
        earliest(self.table.poll_timeout(), others)
    }

    pub(crate) fn poll_event(&mut self) -> Option<SessionEvent> {
        self.out.poll_event()
    }

    /// Replaces the content of `buf` with the next queued datagram, and returns its path.
    pub(crate) fn poll_transmit(&mut self, buf: &mut Vec<u8>) -> Option<Path> {
        self.out.poll_transmit(buf)
    }

    /// Begins a datagram to a peer: clears `buf` and reserves the header. Returns the session for `finish`,
    /// or `None` if no session is open.
    pub(crate) fn begin(&self, peer: NodeId, buf: &mut Vec<u8>) -> Option<Current> {
        buf.clear();
        let current = self.table.usable(peer)?;
        buf.resize(HEADER_LEN, 0);
        Some(Current(current))
    }

    /// Completes a datagram: writes the header, encrypts the frames in place and appends the tag. Returns the
    /// path, or `None` if the session has expired.
    pub(crate) fn finish(
        &mut self,
        now: Instant,
        Current(current): Current,
        buf: &mut Vec<u8>,
    ) -> Option<Path> {
        let session = self.table.get_mut(current)?;
        let path = session.finish(&self.limits, now, self.keys.flavor(), buf)?;

        let needs_rekey = session.check_counter(&self.limits, now);
        if needs_rekey {
            self.table.arm(&self.limits, now, current);
        }
        Some(path)
    }

    /// Dials an address as soon as the limits allow.
    ///
    /// Unless the node refuses the answer, exactly one event reports the outcome: `Up`, `Quarantined`,
    /// `Rejected`, `DialedSelf` or `DialFailed`. Concurrent dials to the same address count as one. Returns
    /// `false` if the queue is full, or if the expected peer is quarantined: the session layer itself dials
    /// such a peer regularly.
    pub(crate) fn dial(&mut self, cx: &mut Context<'_>, addr: SocketAddr, expected: Option<NodeId>) -> bool {
        if expected.is_some_and(|peer| self.is_quarantined(peer)) {
            return false;
        }

        let caller = Caller {
            expected,
            is_node: true,
        };
        self.dialer.dial(lend!(self, cx), canonical(addr), caller)
    }

    /// Records why the operating system could not send a datagram, if its destination is being dialled.
    pub(crate) fn send_failed(&mut self, to: SocketAddr, failure: TransmitError) {
        let addr = canonical(to);
        match failure {
            TransmitError::AddressFamily => self.dialer.explain(addr, NotReady::AddressFamily { addr }),
            TransmitError::Unreachable => self.dialer.explain(addr, NotReady::NoRoute { addr }),
            _ => {}
        }
    }

    /// Sends CLOSE to a peer and ends all sessions with it.
    pub(crate) fn close(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        self.table.close(lend!(self, cx), peer, kind::CLOSE, &[]);
    }

    /// Sends CLOSE to all peers and ends all sessions.
    pub(crate) fn close_all(&mut self, cx: &mut Context<'_>) {
        for peer in self.table.peers_with(|_| true) {
            self.close(cx, peer);
        }
    }

    /// Sends REJECT with a reason to a peer and ends all sessions with it.
    pub(crate) fn reject(&mut self, cx: &mut Context<'_>, peer: NodeId, reason: RejectReason) {
        self.table
            .close(lend!(self, cx), peer, kind::REJECT, &reason.encode());
    }

    /// Replaces the key ring. Has no effect in an insecure cluster, which has only the published key.
    ///
    /// - Handshakes under a removed key fail from now on.
    /// - Sessions under any key but the sealing key are re-keyed, each at a random time within 30 seconds.
    /// - Sessions under a removed key end when they are replaced, or after 10 seconds.
    pub(crate) fn set_keys(&mut self, cx: &mut Context<'_>, ring: &KeyRing) {
        if self.keys.flavor() == ProtocolFlavor::Insecure {
            return;
        }
        self.keys.set_ring(ring);

        let cx = lend!(self, cx);
        self.table.remove_unkeyed(cx);
        self.dialer.restart_all(cx);
        for peer in self.table.peers_with(|_| true) {
            self.table.apply_ring(cx, peer, RekeyIf::NotSealingKey);
        }
    }

    /// Returns the number of peers for each key: the sealing key, the rest of the ring, then removed keys
    /// still in use.
    pub(crate) fn key_usage(&self) -> Vec<KeyUsage> {
        let mut peers = BTreeMap::new();
        for session in self.table.currents() {
            *peers.entry(session.handshake().key).or_insert(0) += 1;
        }

        let ring = self.keys.ring().iter().map(|key| key.id);
        let removed = peers
            .keys()
            .copied()
            .filter(|&key| self.keys.position(key).is_none());

        ring.chain(removed)
            .enumerate()
            .map(|(position, key)| KeyUsage {
                key,
                sealing: position == 0,
                peers: peers.get(&key).copied().unwrap_or(0),
            })
            .collect()
    }

    /// Returns the unknown keys seen in the last minute and the addresses that used them.
    pub(crate) fn unknown_keys(&self, now: Instant) -> Vec<(SocketAddr, KeyId)> {
        self.unknown_keys.recent(now).collect()
    }

    /// Returns whether a session with this peer is open and the peer is not quarantined.
    pub(crate) fn is_open(&self, peer: NodeId) -> bool {
        self.table.usable(peer).is_some()
    }

    /// Returns the number of peers that are not quarantined.
    pub(crate) fn open_count(&self) -> usize {
        self.table
            .currents()
            .filter(|session| !session.is_quarantined())
            .count()
    }

    fn is_quarantined(&self, peer: NodeId) -> bool {
        self.quarantine.addr(peer).is_some()
    }

    /// Returns a quarantined voter, if there is one. It prevents a bootstrap; quarantined observers do not.
    pub(crate) fn quarantined_voter(&self) -> Option<NodeId> {
        self.quarantine.first_voter()
    }

    pub(crate) fn quarantined(&self) -> Vec<Quarantined> {
        self.quarantine.list()
    }

    pub(crate) const fn settings(&self) -> Settings {
        self.profile.info().settings
    }

    /// Returns whether datagrams are encrypted with a secret key.
    pub(crate) fn secured(&self) -> bool {
        self.keys.flavor() == ProtocolFlavor::Secured
    }

    pub(crate) fn usage(&self, config: &Config, usage: &mut Usage) {
        self.table.usage(config, usage);
        self.dialer.usage(config, usage);

        let max_reserved = config.tuning.max_dials + config.tuning.max_sessions * table::PER_PEER;
        usage.row("reserved indexes", self.indexes.reserved(), max_reserved);
        usage.row("quarantined", self.quarantine.len(), quarantine::MAX_QUARANTINED);
        usage.row("unknown keys", self.unknown_keys.len(), keys::MAX_UNKNOWN_KEYS);
        usage.row(
            "session datagrams",
            self.out.datagram_count(),
            scope::MAX_TRANSMITS,
        );
    }
}
