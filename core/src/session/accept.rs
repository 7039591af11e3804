//! The responder's side of a handshake: HELLO and M1.

use super::message::{
    HELLO_LEN, M1_CLEAR_LEN, M1_LEN, M1_PAYLOAD_LEN, M2Payload, NodeInfo, Opening, put_challenge,
    verify_hello,
};
use super::table::{HandshakeResult, Session, StoredM2};
use super::{SessionEvent, Sessions, UNKNOWN_KEY_SHOWN};
use crate::base::{DropReason, Instant, KeyId, Path};
use crate::crypto::{EPHEMERAL_LEN, derive};
use crate::event::Event;
use crate::outbox::Context;
use crate::wire::{Kind, Wire as _};
use alloc::vec::Vec;
use core::net::SocketAddr;

/// Maximum number of retransmissions of one M2.
const MAX_RESENDS: u8 = 3;

impl Sessions {
    /// Answers a HELLO with a CHALLENGE, without storing anything.
    pub(super) fn handle_hello(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &[u8],
    ) -> Result<(), DropReason> {
        let opening = Opening::of(datagram).filter(|_| datagram.len() >= HELLO_LEN);
        let opening = opening.ok_or(DropReason::Malformed)?;
        let Some(key_index) = self.find_key(opening.key) else {
            self.note_unknown_key(cx, from.remote, opening.key);
            return Err(DropReason::UnknownKey);
        };
        if !verify_hello(datagram, &self.keys[key_index]) {
            return Err(DropReason::BadHandshake);
        }
        if !self.challenges.take(cx.now) {
            return Err(DropReason::ChallengeRate);
        }
        let challenge = self.challenger.challenge(cx.now, from.remote, &opening);
        let mut answer = self.buffer();
        // `key_index` is a valid index: `find_key` returned it.
        put_challenge(
            &mut answer,
            self.flavor,
            &self.keys[key_index],
            &opening,
            &challenge,
        );
        self.queue(cx.stats, from, answer);
        Ok(())
    }

    /// Answers M1 with M2 and stores a half-open session, if the challenge and the Noise message are valid.
    pub(super) fn handle_m1(
        &mut self,
        cx: &mut Context<'_>,
        from: Path,
        datagram: &[u8],
    ) -> Result<(), DropReason> {
        let opening = Opening::of(datagram).ok_or(DropReason::Malformed)?;
        let m1 = datagram.get(..M1_LEN).ok_or(DropReason::Malformed)?;
        let (clear, message) = m1.split_at(M1_CLEAR_LEN);
        let challenge = clear.last_chunk().ok_or(DropReason::Malformed)?;
        let ephemeral: [u8; EPHEMERAL_LEN] = *message.first_chunk().ok_or(DropReason::Malformed)?;
        let Some(key_index) = self.find_key(opening.key) else {
            self.note_unknown_key(cx, from.remote, opening.key);
            return Err(DropReason::UnknownKey);
        };
        if !self.challenger.accepts(cx.now, from.remote, &opening, challenge) {
            return Err(DropReason::BadChallenge);
        }
        if let Some(&local) = self.half_open.get(&ephemeral) {
            return self.resend_m2(cx, from, local);
        }
        let secret = self.secrets.draw();
        // `key_index` is a valid index: `find_key` returned it.
        let mut noise = self
            .crypto
            .responder(secret, &self.keys[key_index].psk, &prologue(clear))
            .ok_or(DropReason::BadHandshake)?;
        let mut payload = [0; M1_PAYLOAD_LEN];
        noise
            .read(message, &mut payload)
            .ok_or(DropReason::BadHandshake)?;
        let info = NodeInfo::decode(&payload).ok_or(DropReason::BadHandshake)?;
        if info.id == self.id {
            return self.handle_own_m1(cx, &opening);
        }
        if self.half_open.len() >= cx.config.tuning.max_half_open {
            return Err(DropReason::HalfOpenFull);
        }
        let local = self.draw_index();
        let answer = M2Payload {
            info: self.own_info(),
            index: local,
            observed: from.remote,
        }
        .encode();
        let mut m2 = Vec::with_capacity(M1_LEN);
        (self.flavor as u8, Kind::M2 as u8, opening.index).put(&mut m2);
        noise.write(&answer, &mut m2).ok_or(DropReason::BadHandshake)?;
        let keys = noise.split().ok_or(DropReason::BadHandshake)?;
        let handshake = HandshakeResult {
            local,
            remote: opening.index,
            path: from,
            key: opening.key,
            info,
            initiator: false,
            parent: None,
        };
        let mut session = Session::new(&self.crypto, &self.limits, cx.now, &keys, handshake);
        self.transmit(cx.stats, from, |buf| buf.extend_from_slice(&m2));
        session.stored_m2 = Some(StoredM2 {
            ephemeral,
            datagram: m2,
            resends: 0,
        });
        self.half_open.insert(ephemeral, local);
        self.insert_session(cx.now, session);
        Ok(())
    }

    fn resend_m2(&mut self, cx: &mut Context<'_>, from: Path, local: u32) -> Result<(), DropReason> {
        // An eavesdropper can get a challenge for its own address and put it into a recorded M1. That must not use up
        // the retransmissions.
        let session = self.table.get_mut(&local).filter(|s| s.addr == from.remote);
        let session = session.ok_or(DropReason::BadHandshake)?;
        let Some(stored) = session.stored_m2.as_mut().filter(|s| s.resends < MAX_RESENDS) else {
            return Ok(());
        };
        // `handle_m1` has checked the challenge of this M1, so its sender receives at `from`.
        stored.resends += 1;
        let datagram = core::mem::take(&mut stored.datagram);
        self.transmit(cx.stats, from, |buf| buf.extend_from_slice(&datagram));
        if let Some(stored) = self.table.get_mut(&local).and_then(|s| s.stored_m2.as_mut()) {
            stored.datagram = datagram;
        }
        Ok(())
    }

    /// Handles an M1 that this process has sent itself: it dialled its own address, or the datagram was reflected.
    fn handle_own_m1(&mut self, cx: &mut Context<'_>, opening: &Opening) -> Result<(), DropReason> {
        let dialled = self.reserved.get(&opening.index).copied().flatten();
        let addr = dialled.filter(|addr| self.dialer.random_of(addr) == Some(opening.random));
        let addr = addr.ok_or(DropReason::Reflected)?;
        self.end_dial(cx, addr);
        self.events.push_back(SessionEvent::DialedSelf { addr });
        Ok(())
    }

    /// Reports a key that is not in the ring, at most once in 10 seconds for each address.
    pub(super) fn note_unknown_key(&mut self, cx: &mut Context<'_>, addr: SocketAddr, key: KeyId) {
        if !self.unknown_key_limit.take(cx.now, addr) {
            return;
        }
        self.unknown_keys.retain(|&(_, known, _)| known != addr);
        if self.unknown_keys.len() >= super::MAX_UNKNOWN_KEYS {
            self.unknown_keys.pop_front();
        }
        self.unknown_keys.push_back((cx.now, addr, key));
        cx.events.push_back(Event::UnknownKey { addr, key });
    }

    /// Returns the unknown keys of the last minute and the addresses that used them.
    pub(crate) fn unknown_keys(&self, now: Instant) -> Vec<(SocketAddr, KeyId)> {
        let recent = self
            .unknown_keys
            .iter()
            .filter(|(at, ..)| *at + UNKNOWN_KEY_SHOWN > now);
        recent.map(|&(_, addr, key)| (addr, key)).collect()
    }
}

/// Returns the Noise prologue of a handshake: a hash of all clear bytes of M1, including the flavor and the challenge.
pub(super) fn prologue(clear: &[u8]) -> [u8; 32] {
    derive(b"quorate handshake prologue      ", "quorate v1 m1", clear)
}
