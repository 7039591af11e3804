//! Encrypted sessions between two processes.
//!
//! A session begins with the handshake HELLO, CHALLENGE, M1 and M2 (`message`). The responder stores nothing before
//! the initiator has proved that it has a shared key and receives at its address. A later handshake inside the
//! session renews the keys (`rekey`). `docs/wire.md` describes all layouts.

mod accept;
mod dial;
mod frames;
mod keys;
mod limit;
mod message;
mod quarantine;
mod rekey;
mod rotation;
mod table;
#[cfg(test)]
mod tests;
#[cfg(feature = "simulation")]
mod usage;
mod window;

use crate::base::{
    Config, DropReason, Duration, IdMap, Instant, KeyId, NodeId, NotReady, Path, QuarantineReason,
    RejectReason, Role, Settings, Stats, Timers, canonical,
};
use crate::crypto::{Crypto, KeyRng, Rng, Stream, hash128};
use crate::outbox::Context;
use crate::wire::{
    Frames, HEADER_LEN, Header, Kind, MAX_DATAGRAM, PROTOCOL_VERSIONS, ProtocolFlavor, TAG_LEN, kind,
    put_frame,
};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::fmt;
use core::net::SocketAddr;
use core::ops::Range;
use dial::Dialer;
use keys::{Challenger, SharedKey};
use limit::{Bucket, PerAddress};
use message::NodeInfo;
use quarantine::Quarantine;
use table::{Peer, Phase, Session};

/// Events for the node. It drains them after each input, before it routes the frames of an opened datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SessionEvent {
    /// A handshake is complete, and version and settings match. Not reported for a re-key.
    Up {
        peer: NodeId,
        addr: SocketAddr,
        /// The process that the caller of `dial` expected at this address, if any. `None` if the peer dialled.
        expected: Option<NodeId>,
        role: Role,
        /// Highest version that both nodes support.
        version: u8,
        settings: Settings,
        /// Address of this node as the peer sees it. `None` if the peer dialled.
        observed: Option<SocketAddr>,
        /// Whether this node dialled.
        initiator: bool,
        /// Whether a session with this peer was open before.
        replaced_session: bool,
    },
    /// The last session with a process has ended.
    Down { peer: NodeId },
    /// Path validation has confirmed a new address of a peer.
    Moved { peer: NodeId, addr: SocketAddr },
    /// A dial has failed.
    DialFailed {
        addr: SocketAddr,
        expected: Option<NodeId>,
        reason: NotReady,
    },
    /// The dialled address belongs to this process.
    DialedSelf { addr: SocketAddr },
    /// The version or the settings of a process in this cluster do not match. Reported again when its address or the
    /// reasons change, and after each `dial` to it.
    Quarantined {
        peer: NodeId,
        addr: SocketAddr,
        expected: Option<NodeId>,
        reasons: Vec<QuarantineReason>,
    },
    /// The process has left its address, has rejected this node, was silent for too long, or matches now.
    QuarantineEnded { peer: NodeId },
    /// A process rejected this node, or belongs to another cluster.
    Rejected {
        peer: NodeId,
        addr: SocketAddr,
        reason: RejectReason,
    },
    /// A datagram for an unknown session came from this address. Reported at most once a second for each address.
    UnknownSession { from: SocketAddr },
}

/// The current session of a peer, used to send to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Current(u32);

/// An authenticated and decrypted datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Opened {
    pub(crate) peer: NodeId,
    /// Position of the frames in the datagram.
    pub(crate) frames: Range<usize>,
    /// Path on which it arrived. Its remote address is not validated yet.
    pub(crate) from: Path,
    session: u32,
}

/// Protocol constants. They are not in the config, because all members must use the same. Tests shorten them.
#[derive(Clone, Copy, Debug)]
struct Limits {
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
    /// A session without datagrams for this long is not re-keyed, so it expires.
    unused_after: Duration,
    /// Time for which a replaced session still receives.
    retire_after: Duration,
    /// Time after which a half-open session expires.
    half_open: Duration,
    /// Time within which all sessions are re-keyed after a change of the sealing key.
    rotate_within: Duration,
    /// Remaining lifetime of a session whose key was removed from the ring.
    removed_key: Duration,
}

impl Default for Limits {
    fn default() -> Self {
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
        }
    }
}

/// Maximum number of queued handshake datagrams and datagrams with session frames.
const MAX_TRANSMITS: usize = 4096;
/// Maximum number of empty buffers kept for reuse.
const MAX_SPARE: usize = 16;
/// Maximum number of addresses stored that used an unknown key.
const MAX_UNKNOWN_KEYS: usize = 64;
/// Maximum number of addresses per second for which an unknown session is reported.
const MAX_UNKNOWN_SESSIONS: usize = 256;
/// Time for which an unknown key is shown in the status.
const UNKNOWN_KEY_SHOWN: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Session(u32),
    Dial(SocketAddr),
    /// The rate limit allows the next dial.
    NextDial,
    Quarantine(NodeId),
}

pub(crate) struct Sessions {
    id: NodeId,
    role: Role,
    flavor: ProtocolFlavor,
    /// Hash of the cluster name.
    cluster: [u8; 16],
    /// The config's settings, or those that an observer has adopted.
    settings: Settings,
    adopted: bool,
    crypto: Crypto,
    /// Never empty. The first one is the sealing key.
    keys: Vec<SharedKey>,
    secrets: KeyRng,
    rng: Rng,
    challenger: Challenger,
    challenges: Bucket,
    /// Half-open, current and retired sessions by local index.
    table: IdMap<u32, Session>,
    /// All processes with a confirmed session, also quarantined ones.
    peers: IdMap<NodeId, Peer>,
    /// Half-open sessions by the ephemeral key of their M1.
    half_open: BTreeMap<[u8; 32], u32>,
    /// Local session indexes sent in a HELLO (with the dialled address) or in a REKEY_M1, before their session exists.
    reserved: BTreeMap<u32, Option<SocketAddr>>,
    dialer: Dialer,
    quarantine: BTreeMap<NodeId, Quarantine>,
    unknown_keys: VecDeque<(Instant, SocketAddr, KeyId)>,
    unknown_key_limit: PerAddress,
    unknown_session_limit: PerAddress,
    timers: Timers<Timer>,
    events: VecDeque<SessionEvent>,
    transmits: VecDeque<(Path, Vec<u8>)>,
    spare: Vec<Vec<u8>>,
    limits: Limits,
    /// Time without datagrams from a peer after which the operating system chooses the source address.
    suspect_timeout: Duration,
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions")
            .field("id", &self.id)
            .field("flavor", &self.flavor)
            .field("peers", &self.peers.len())
            .finish_non_exhaustive()
    }
}

impl Sessions {
    /// `seed` is the node's seed. Each part of the node draws from its own stream of it.
    pub(crate) fn new(config: &Config, id: NodeId, seed: &[u8; 32], crypto: Crypto) -> Self {
        let mut secrets = KeyRng::new(seed);
        let challenger = Challenger::new(secrets.draw());
        Self {
            id,
            role: config.role,
            flavor: crypto.flavor(&config.security),
            cluster: hash128("quorate v1 cluster name", config.cluster_name.as_bytes()),
            settings: Settings::of(config),
            adopted: false,
            keys: keys::initial_keys(&config.security),
            crypto,
            secrets,
            rng: Rng::new(seed, Stream::Session),
            challenger,
            challenges: Bucket::new(config.tuning.challenges_per_second),
            table: IdMap::default(),
            peers: IdMap::default(),
            half_open: BTreeMap::new(),
            reserved: BTreeMap::new(),
            dialer: Dialer::new(config.tuning.dials_per_second),
            quarantine: BTreeMap::new(),
            unknown_keys: VecDeque::new(),
            unknown_key_limit: PerAddress::new(Duration::from_secs(10), MAX_UNKNOWN_KEYS),
            unknown_session_limit: PerAddress::new(Duration::from_secs(1), MAX_UNKNOWN_SESSIONS),
            timers: Timers::default(),
            events: VecDeque::new(),
            transmits: VecDeque::new(),
            spare: Vec::new(),
            limits: Limits::default(),
            suspect_timeout: config.tuning.suspect_timeout,
        }
    }

    /// Decrypts a sealed datagram in place and returns the position of its frames. Handles all other datagrams itself.
    pub(crate) fn handle_datagram(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &mut [u8],
    ) -> Option<Opened> {
        let from = Path {
            remote: canonical(from.remote),
            ..from
        };
        let &mut [flavor, kind, ..] = datagram else {
            cx.stats.drop(DropReason::Malformed);
            return None;
        };
        if flavor != self.flavor as u8 {
            let is_known_flavor = matches!(flavor, 0x70 | 0x71 | 0x7f);
            cx.stats.drop(if is_known_flavor {
                DropReason::OtherFlavor
            } else {
                DropReason::Malformed
            });
            return None;
        }
        let Some(kind) = Kind::from_u8(kind).filter(|_| datagram.len() <= MAX_DATAGRAM) else {
            cx.stats.drop(DropReason::Malformed);
            return None;
        };
        let result = match kind {
            Kind::Sealed => return self.handle_sealed(cx, from, datagram),
            Kind::Hello => self.handle_hello(cx, from, datagram),
            Kind::Challenge => self.handle_challenge(cx, from.remote, datagram),
            Kind::M1 => self.handle_m1(cx, from, datagram),
            Kind::M2 => self.handle_m2(cx, from, datagram),
        };
        if let Err(reason) = result {
            cx.stats.drop(reason);
        }
        None
    }

    fn handle_sealed(&mut self, cx: &mut Context<'_>, from: Path, datagram: &mut [u8]) -> Option<Opened> {
        let len = datagram.len();
        let header = Header::decode(datagram).filter(|_| len >= HEADER_LEN + TAG_LEN);
        let Some(header) = header else {
            cx.stats.drop(DropReason::Malformed);
            return None;
        };
        let local = header.receiver;
        let Some(session) = self.table.get_mut(&local) else {
            cx.stats.drop(DropReason::UnknownSession);
            let from = from.remote;
            if self.unknown_session_limit.take(cx.now, from) {
                self.events.push_back(SessionEvent::UnknownSession { from });
            }
            return None;
        };
        let newest = match session.open(&self.limits, cx.now, header.counter, datagram) {
            Ok(newest) => newest,
            Err(reason) => {
                cx.stats.drop(reason);
                return None;
            }
        };
        cx.stats.datagrams_opened += 1;
        session.last_received = cx.now;
        session.keepalive = None;
        let frames = HEADER_LEN..len - TAG_LEN;
        let mut opened = Opened {
            peer: session.peer,
            frames,
            from,
            session: local,
        };
        let known = session.addr == from.remote;
        if newest && known {
            session.source = from.local;
        }
        // Most datagrams return here.
        if session.phase == Phase::Current && known && !session.quarantined {
            return Some(opened);
        }
        // The range is valid: the length was checked above.
        let frames = &datagram[opened.frames.clone()];
        if session.is_half_open() && !self.promote(cx, local, frames) {
            return None;
        }
        self.converge(cx.now, local);
        if newest {
            self.probe_path(cx, local, from, frames);
        }
        let session = self.table.get(&local)?;
        opened.peer = session.peer;
        if session.quarantined {
            self.handle_quarantined(cx, &opened, frames);
            return None;
        }
        Some(opened)
    }

    /// Handles the session frames of a quarantined peer, and drops all others.
    fn handle_quarantined(&mut self, cx: &mut Context<'_>, opened: &Opened, frames: &[u8]) {
        for frame in Frames::new(frames) {
            if (0x60..=0x6f).contains(&frame.kind) {
                if self.handle_frame(cx, opened, frame.kind, frame.body).is_err() {
                    cx.stats.drop(DropReason::MalformedFrame);
                }
            } else {
                cx.stats.drop(DropReason::Quarantined);
            }
        }
    }

    pub(crate) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        while let Some(timer) = self.timers.pop_due(cx.now) {
            match timer {
                Timer::Session(local) => self.wake_session(cx, local),
                Timer::Dial(addr) => self.wake_dial(cx, addr),
                Timer::NextDial => {
                    self.dialer.waiting_for_rate = None;
                    self.start_dials(cx);
                }
                Timer::Quarantine(peer) => self.wake_quarantine(cx, peer),
            }
        }
    }

    /// Returns when `handle_timeout` should be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next()
    }

    pub(crate) fn poll_event(&mut self) -> Option<SessionEvent> {
        self.events.pop_front()
    }

    /// Replaces the content of `buf` with the next queued datagram, and returns its path.
    pub(crate) fn poll_transmit(&mut self, buf: &mut Vec<u8>) -> Option<Path> {
        let (path, datagram) = self.transmits.pop_front()?;
        buf.clear();
        buf.extend_from_slice(&datagram);
        if self.spare.len() < MAX_SPARE {
            self.spare.push(datagram);
        }
        Some(path)
    }

    /// Begins a datagram to a peer: clears `buf` and reserves the header. Returns the session for `finish`, or `None`
    /// if no session is open.
    pub(crate) fn begin(&self, peer: NodeId, buf: &mut Vec<u8>) -> Option<Current> {
        buf.clear();
        let current = self.peers.get(&peer).filter(|p| !p.quarantined)?.current;
        buf.resize(HEADER_LEN, 0);
        Some(Current(current))
    }

    /// Completes a datagram: writes the header, encrypts the frames in place and appends the tag. Returns the path,
    /// or `None` if the session has expired.
    pub(crate) fn finish(
        &mut self,
        now: Instant,
        Current(current): Current,
        buf: &mut Vec<u8>,
    ) -> Option<Path> {
        let session = self.table.get_mut(&current)?;
        if session.is_expired(&self.limits, now) || !session.seal(self.flavor, buf) {
            return None;
        }
        session.last_sent = now;
        let mut path = session.path();
        // If the peer is silent, this source address may have no route to it. The operating system may find another.
        path.local = path
            .local
            .filter(|_| now < session.last_received + self.suspect_timeout);
        if session.counter == self.limits.rekey_counter {
            session.rekey_at = now;
            self.arm(now, current);
        }
        Some(path)
    }

    /// Returns whether a session with this peer is open and the peer is not quarantined.
    pub(crate) fn is_open(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|p| !p.quarantined)
    }

    #[cfg(test)]
    pub(crate) fn address(&self, peer: NodeId) -> Option<SocketAddr> {
        let peer = self.peers.get(&peer).filter(|p| !p.quarantined)?;
        self.table.get(&peer.current).map(|s| s.addr)
    }

    /// Returns the number of peers that are not quarantined.
    pub(crate) fn open_count(&self) -> usize {
        // Every quarantined peer in `peers` also has an entry in `quarantine`.
        self.peers.len()
            - self
                .quarantine
                .keys()
                .filter(|id| self.peers.contains_key(id))
                .count()
    }

    pub(crate) fn settings(&self) -> Settings {
        self.settings
    }

    /// Returns whether datagrams are encrypted with a secret key.
    pub(crate) fn secured(&self) -> bool {
        self.flavor == ProtocolFlavor::Secured
    }

    /// Returns the data that M1 and M2 carry about this process.
    fn own_info(&self) -> NodeInfo {
        NodeInfo {
            id: self.id,
            versions: PROTOCOL_VERSIONS,
            cluster: self.cluster,
            settings: self.settings,
            role: self.role,
        }
    }

    /// Returns the index of a key in the ring.
    fn find_key(&self, id: KeyId) -> Option<usize> {
        self.keys.iter().position(|key| key.id == id)
    }

    /// Returns a random session index that is not in use.
    fn draw_index(&mut self) -> u32 {
        loop {
            // This loop ends: only a small part of the 2^32 indexes is in use (`max_sessions` is at most 65,536).
            let index = self.rng.u32();
            if !self.table.contains_key(&index) && !self.reserved.contains_key(&index) {
                return index;
            }
        }
    }

    /// Queues a datagram that `write` puts into an empty buffer.
    fn transmit(&mut self, stats: &mut Stats, to: Path, write: impl FnOnce(&mut Vec<u8>)) {
        let mut buf = self.buffer();
        write(&mut buf);
        self.queue(stats, to, buf);
    }

    /// Returns an empty buffer, reused if possible.
    fn buffer(&mut self) -> Vec<u8> {
        let mut buf = self.spare.pop().unwrap_or_default();
        buf.clear();
        buf
    }

    /// Queues a datagram in a buffer from `buffer`.
    fn queue(&mut self, stats: &mut Stats, to: Path, buf: Vec<u8>) {
        if self.transmits.len() >= MAX_TRANSMITS {
            stats.drop(DropReason::TransmitFull);
        } else {
            self.transmits.push_back((to, buf));
        }
    }

    /// Encrypts one session frame and queues it, by default on the session's path.
    fn transmit_frame(
        &mut self,
        stats: &mut Stats,
        local: u32,
        to: Option<Path>,
        kind: u8,
        body: impl FnOnce(&mut Vec<u8>),
    ) {
        let flavor = self.flavor;
        let mut buf = self.buffer();
        let limit = self.limits.reject_counter;
        let Some(session) = self.table.get_mut(&local).filter(|s| s.counter < limit) else {
            return;
        };
        buf.resize(HEADER_LEN, 0);
        put_frame(&mut buf, kind, body);
        session.seal(flavor, &mut buf);
        let to = to.unwrap_or_else(|| session.path());
        self.queue(stats, to, buf);
    }

    /// Sends CLOSE to a peer and ends all sessions with it.
    pub(crate) fn close(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        self.close_with(cx, peer, kind::CLOSE, None);
    }

    /// Sends CLOSE to all peers and ends all sessions.
    pub(crate) fn close_all(&mut self, cx: &mut Context<'_>) {
        let peers: Vec<_> = self.peers.keys().copied().collect();
        for peer in peers {
            self.close(cx, peer);
        }
    }

    /// Sends REJECT with a reason to a peer and ends all sessions with it.
    pub(crate) fn reject(&mut self, cx: &mut Context<'_>, peer: NodeId, reason: RejectReason) {
        self.close_with(cx, peer, kind::REJECT, Some(reason));
    }
}
