//! The initiator's side of a handshake, and the queue of addresses to dial.

use super::accept::prologue;
use super::message::{
    M1_CLEAR_LEN, M2_CLEAR_LEN, M2_LEN, M2_PAYLOAD_LEN, M2Payload, Opening, read_challenge,
};
use super::table::{HandshakeResult, Session, reject_code};
use super::{Bucket, SessionEvent, Sessions, Timer, canonical};
use crate::base::{DropReason, Duration, Instant, NodeId, NotReady, Path, RejectReason};
use crate::crypto::Noise;
use crate::node::SendFailure;
use crate::outbox::Context;
use crate::wire::{Wire as _, kind};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::SocketAddr;

/// Time to wait for an answer to each transmission of HELLO or M1.
const DELAYS: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_millis(750),
];

#[derive(Debug)]
enum Phase {
    /// HELLO was sent.
    Hello,
    /// M1 was sent.
    M1 { noise: Noise, datagram: Vec<u8> },
}

/// How the outcome of a dial is reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct DialOptions {
    expected: Option<NodeId>,
    /// Whether the session layer started the dial itself. Then a failure is not reported.
    silent: bool,
}

/// A dial in progress.
#[derive(Debug)]
struct Dial {
    options: DialOptions,
    opening: Opening,
    /// Index of the key in the ring.
    key: usize,
    phase: Phase,
    /// Number of times that the current datagram was sent.
    tries: usize,
    /// Reason to report if the dial fails, if one is known.
    reason: Option<NotReady>,
}

/// Dials in progress, and the queue of addresses to dial.
#[derive(Debug)]
pub(super) struct Dialer {
    active: BTreeMap<SocketAddr, Dial>,
    queue: BTreeMap<u64, SocketAddr>,
    queued: BTreeMap<SocketAddr, (u64, DialOptions)>,
    next: u64,
    rate: Bucket,
    /// When the rate limit allows the next dial, if a timer waits for it.
    pub(super) waiting_for_rate: Option<Instant>,
}

impl Dialer {
    pub(super) fn new(per_second: u32) -> Self {
        Self {
            active: BTreeMap::new(),
            queue: BTreeMap::new(),
            queued: BTreeMap::new(),
            next: 0,
            rate: Bucket::new(per_second),
            waiting_for_rate: None,
        }
    }

    #[cfg(feature = "simulation")]
    pub(super) fn active_count(&self) -> usize {
        self.active.len()
    }

    #[cfg(feature = "simulation")]
    pub(super) fn queued_count(&self) -> usize {
        self.queue.len()
    }

    /// Returns the random number in the HELLO to this address.
    pub(super) fn random_of(&self, addr: &SocketAddr) -> Option<[u8; 16]> {
        self.active.get(addr).map(|dial| dial.opening.random)
    }
}

impl Sessions {
    /// Dials an address as soon as the limits allow.
    ///
    /// Exactly one event reports the outcome: `Up`, `Quarantined`, `Rejected`, `DialedSelf` or `DialFailed`. Two
    /// dials to the same address at the same time count as one. Returns `false` if the queue is full, or if the
    /// expected peer is quarantined: `wake_quarantine` dials it regularly.
    pub(crate) fn dial(&mut self, cx: &mut Context<'_>, addr: SocketAddr, expected: Option<NodeId>) -> bool {
        if expected.is_some_and(|peer| self.is_quarantined(peer)) {
            return false;
        }
        let options = DialOptions {
            expected,
            silent: false,
        };
        self.enqueue_dial(cx, addr, options)
    }

    /// Dials an address for the session layer itself. A failure is not reported.
    pub(super) fn dial_silently(&mut self, cx: &mut Context<'_>, addr: SocketAddr, expected: NodeId) {
        let expected = Some(expected);
        self.enqueue_dial(
            cx,
            addr,
            DialOptions {
                expected,
                silent: true,
            },
        );
    }

    fn enqueue_dial(&mut self, cx: &mut Context<'_>, addr: SocketAddr, options: DialOptions) -> bool {
        let addr = canonical(addr);
        let dialer = &mut self.dialer;
        let known = match dialer.active.get_mut(&addr) {
            Some(dial) => Some(&mut dial.options),
            None => dialer.queued.get_mut(&addr).map(|(_, options)| options),
        };
        if let Some(known) = known {
            known.expected = options.expected.or(known.expected);
            known.silent &= options.silent;
            return true;
        }
        if dialer.queue.len() >= cx.config.tuning.max_candidates {
            cx.stats.drop(DropReason::CandidatesFull);
            return false;
        }
        dialer.queue.insert(dialer.next, addr);
        dialer.queued.insert(addr, (dialer.next, options));
        dialer.next += 1;
        self.start_dials(cx);
        true
    }

    /// Starts queued dials, as far as the limits for number and rate allow.
    pub(super) fn start_dials(&mut self, cx: &mut Context<'_>) {
        while self.dialer.active.len() < cx.config.tuning.max_dials {
            let Some(first) = self.dialer.queue.first_entry() else {
                return;
            };
            if !self.dialer.rate.take(cx.now) {
                if self.dialer.waiting_for_rate.is_none() {
                    let at = self.dialer.rate.next().max(cx.now + Duration::from_micros(1));
                    self.dialer.waiting_for_rate = Some(at);
                    self.timers.set(Timer::NextDial, at);
                }
                return;
            }
            let addr = first.remove();
            let Some((_, options)) = self.dialer.queued.remove(&addr) else {
                continue;
            };
            let opening = self.draw_opening(addr, 0);
            let dial = Dial {
                options,
                opening,
                key: 0,
                phase: Phase::Hello,
                tries: 0,
                reason: None,
            };
            self.dialer.active.insert(addr, dial);
            self.send_dial(cx, addr);
        }
    }

    fn draw_opening(&mut self, addr: SocketAddr, key: usize) -> Opening {
        let index = self.draw_index();
        self.reserved.insert(index, Some(addr));
        Opening {
            // Callers pass a valid index.
            key: self.keys[key].id,
            index,
            random: self.rng.bytes(),
        }
    }

    /// Sends the current datagram of a dial, HELLO or M1, and sets the timer.
    fn send_dial(&mut self, cx: &mut Context<'_>, addr: SocketAddr) {
        let Some(mut dial) = self.dialer.active.remove(&addr) else {
            return;
        };
        let flavor = self.flavor;
        let mut datagram = self.buffer();
        match &dial.phase {
            // `dial.key` is a valid index: `set_keys` restarts every dial.
            Phase::Hello => dial
                .opening
                .put_hello(&mut datagram, flavor, &self.keys[dial.key]),
            Phase::M1 { datagram: m1, .. } => datagram.extend_from_slice(m1),
        }
        self.queue(cx.stats, addr.into(), datagram);
        let wait = DELAYS[dial.tries.min(DELAYS.len() - 1)];
        self.timers.set(Timer::Dial(addr), cx.now + wait);
        dial.tries += 1;
        self.dialer.active.insert(addr, dial);
    }

    pub(super) fn wake_dial(&mut self, cx: &mut Context<'_>, addr: SocketAddr) {
        let Some(dial) = self.dialer.active.get(&addr) else {
            return;
        };
        if dial.tries < DELAYS.len() {
            self.send_dial(cx, addr);
            return;
        }
        // A responder that answered the HELLO has this key, so trying another key would not help.
        if matches!(dial.phase, Phase::Hello) && dial.key + 1 < self.keys.len() {
            let key = dial.key + 1;
            self.restart_dial(cx, addr, key);
            return;
        }
        self.fail_dial(cx, addr);
    }

    /// Records why the operating system could not send a datagram, if its destination is being dialled.
    pub(crate) fn send_failed(&mut self, to: SocketAddr, failure: SendFailure) {
        let addr = canonical(to);
        if let Some(dial) = self.dialer.active.get_mut(&addr) {
            dial.reason = match failure {
                SendFailure::AddressFamily => Some(NotReady::AddressFamily { addr }),
                SendFailure::Unreachable => Some(NotReady::NoRoute { addr }),
                _ => return,
            };
        }
    }

    fn fail_dial(&mut self, cx: &mut Context<'_>, addr: SocketAddr) {
        let recorded = self
            .dialer
            .active
            .get_mut(&addr)
            .and_then(|dial| dial.reason.take());
        let unknown = self.unknown_keys(cx.now).into_iter().find(|(at, _)| *at == addr);
        let reason = recorded
            .or_else(|| unknown.map(|(addr, key)| NotReady::UnknownKey { addr, key }))
            .unwrap_or(NotReady::NoAnswer { addr, others: 0 });
        if let Some(DialOptions { expected, silent }) = self.end_dial(cx, addr)
            && !silent
        {
            self.events.push_back(SessionEvent::DialFailed {
                addr,
                expected,
                reason,
            });
        }
    }

    /// Begins a dial again, with the given key of the ring.
    fn restart_dial(&mut self, cx: &mut Context<'_>, addr: SocketAddr, key: usize) {
        let opening = self.draw_opening(addr, key);
        if let Some(dial) = self.dialer.active.get_mut(&addr) {
            self.reserved.remove(&dial.opening.index);
            dial.opening = opening;
            dial.key = key;
            dial.phase = Phase::Hello;
            dial.tries = 0;
        }
        self.send_dial(cx, addr);
    }

    /// Begins all dials again, after a change of the key ring.
    pub(super) fn restart_dials(&mut self, cx: &mut Context<'_>) {
        let addrs: Vec<_> = self.dialer.active.keys().copied().collect();
        for addr in addrs {
            self.restart_dial(cx, addr, 0);
        }
    }

    /// Removes a dial without starting the next one.
    fn end_dial_inner(&mut self, addr: SocketAddr) -> Option<Dial> {
        let dial = self.dialer.active.remove(&addr)?;
        self.reserved.remove(&dial.opening.index);
        self.timers.clear(Timer::Dial(addr));
        Some(dial)
    }

    /// Removes a dial and starts the next one. The caller reports the outcome.
    pub(super) fn end_dial(&mut self, cx: &mut Context<'_>, addr: SocketAddr) -> Option<DialOptions> {
        let dial = self.end_dial_inner(addr);
        self.start_dials(cx);
        dial.map(|dial| dial.options)
    }

    /// Returns the dialled address that a CHALLENGE or M2 belongs to. Fails if the datagram came from another address.
    fn dialled_addr(&mut self, from: SocketAddr, datagram: &[u8]) -> Result<SocketAddr, DropReason> {
        let index = datagram.get(2..6).and_then(|i| i.try_into().ok());
        let index = u32::from_be_bytes(index.ok_or(DropReason::Malformed)?);
        let dialled = self.reserved.get(&index).copied().flatten();
        let addr = dialled.ok_or(DropReason::Unexpected)?;
        if addr == from {
            return Ok(addr);
        }
        if let Some(dial) = self.dialer.active.get_mut(&addr) {
            dial.reason = Some(NotReady::OtherAddress { addr, from });
        }
        Err(DropReason::Unexpected)
    }

    /// Answers a CHALLENGE with M1.
    pub(super) fn handle_challenge(
        &mut self,
        cx: &mut Context<'_>,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Result<(), DropReason> {
        let addr = self.dialled_addr(from, datagram)?;
        let dial = self.dialer.active.get(&addr).ok_or(DropReason::Unexpected)?;
        if !matches!(dial.phase, Phase::Hello) {
            // This CHALLENGE answers a retransmitted HELLO.
            return Err(DropReason::Unexpected);
        }
        let opening = dial.opening;
        let key = self.keys.get(dial.key).ok_or(DropReason::Unexpected)?;
        let challenge = read_challenge(datagram, key, &opening.random);
        let challenge = challenge.ok_or(DropReason::BadHandshake)?;
        let mut m1 = Vec::with_capacity(super::message::M1_LEN);
        opening.put_m1(&mut m1, self.flavor, &challenge);
        let secret = self.secrets.draw();
        let noise = self
            .crypto
            .initiator(secret, &key.psk, &prologue(&m1[..M1_CLEAR_LEN]));
        let mut noise = noise.ok_or(DropReason::BadHandshake)?;
        noise
            .write(&self.own_info().encode(), &mut m1)
            .ok_or(DropReason::BadHandshake)?;
        if let Some(dial) = self.dialer.active.get_mut(&addr) {
            dial.phase = Phase::M1 { noise, datagram: m1 };
            dial.tries = 0;
        }
        self.send_dial(cx, addr);
        Ok(())
    }

    /// Completes the handshake.
    pub(super) fn handle_m2(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &[u8],
    ) -> Result<(), DropReason> {
        let addr = self.dialled_addr(from.remote, datagram)?;
        let message = datagram.get(M2_CLEAR_LEN..M2_LEN).ok_or(DropReason::Malformed)?;
        let dial = self.dialer.active.get_mut(&addr).ok_or(DropReason::Unexpected)?;
        let Phase::M1 { noise, .. } = &mut dial.phase else {
            return Err(DropReason::Unexpected);
        };
        let mut payload = [0; M2_PAYLOAD_LEN];
        noise
            .read(message, &mut payload)
            .ok_or(DropReason::BadHandshake)?;
        let answer = M2Payload::decode(&payload);
        // The responder is authenticated, so the dial ends now, even if the rest fails.
        let dial = self.end_dial_inner(addr).ok_or(DropReason::Unexpected)?;
        let result = self.complete(cx, from, dial, answer);
        self.start_dials(cx);
        result
    }

    fn complete(
        &mut self,
        cx: &mut Context<'_>,
        path: Path,
        dial: Dial,
        answer: Option<M2Payload>,
    ) -> Result<(), DropReason> {
        let addr = path.remote;
        let DialOptions { expected, silent } = dial.options;
        let keys = match dial.phase {
            Phase::M1 { noise, .. } => noise.split(),
            Phase::Hello => None,
        };
        let (Some(keys), Some(answer)) = (keys, answer) else {
            if !silent {
                let reason = NotReady::NoAnswer { addr, others: 0 };
                self.events.push_back(SessionEvent::DialFailed {
                    addr,
                    expected,
                    reason,
                });
            }
            return Err(DropReason::BadHandshake);
        };
        if answer.info.id == self.id {
            self.events.push_back(SessionEvent::DialedSelf { addr });
            return Ok(());
        }
        let (local, peer) = (dial.opening.index, answer.info.id);
        let handshake = HandshakeResult {
            local,
            remote: answer.index,
            path,
            key: dial.opening.key,
            info: answer.info,
            initiator: true,
            parent: None,
        };
        let session = Session::new(&self.crypto, &self.limits, cx.now, &keys, handshake);
        self.insert_session(cx.now, session);
        if let Some(expected) = expected.filter(|&expected| expected != peer) {
            // Another process has taken this address, so the expected one is no longer there.
            self.end_quarantine_at(cx.now, expected, addr);
        }
        if answer.info.cluster != self.cluster {
            let reason = RejectReason::OtherCluster;
            self.transmit_frame(cx.stats, local, None, kind::REJECT, |buf| {
                buf.push(reject_code(reason))
            });
            self.remove_session(cx.now, local);
            self.events
                .push_back(SessionEvent::Rejected { peer, addr, reason });
            return Err(DropReason::OtherCluster);
        }
        self.open(cx, local, expected, Some(answer.observed), !silent);
        Ok(())
    }
}
