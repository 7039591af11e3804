//! The processes with an open session, and the JOIN with which this node introduces itself to each of them.

use super::details::Details;
use super::record::{Flags, Incarnation, NO_ADDR, Record, State, is_reachable};
use super::scope::{Scope, Timer};
use crate::base::{Backoff, Duration, IdMap, NodeId};
use crate::config::Role;
use crate::context::BadFrame;
use crate::crypto::Rng;
use crate::stats::DropReason;
use crate::wire::{Reader, Wire, kind};
use alloc::vec::Vec;
use core::net::SocketAddr;

/// The release that this node reports in its JOIN. It is fixed in tests, so that the test vector does not
/// change with each release.
const RELEASE: &str = if cfg!(test) {
    "1.2.3"
} else {
    env!("CARGO_PKG_VERSION")
};
/// Maximum length of a release, in bytes.
const MAX_RELEASE_BYTES: usize = 32;
const _: () = assert!(RELEASE.len() <= MAX_RELEASE_BYTES);

const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
/// Number of unacknowledged JOINs after which readiness stops waiting for the peer.
const AWAITED_TRIES: u32 = 5;
/// JOIN flag: acknowledges a JOIN.
const FLAG_ACK: u8 = 1;
/// JOIN flag: the sender is [quiet](Flags::quiet).
const FLAG_QUIET: u8 = 8;

/// Why a JOIN is sent. The values are its flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Introduce = 0,
    /// Requests the JOIN of the receiver.
    Solicit = 2,
    /// The sender sees the receiver at a new address.
    ReportMove = 4,
}

/// How far a JOIN's number can be behind the newest and still count as overtaken. Without a limit, one wrong
/// number could make all later JOINs look old.
const MAX_REORDERING: u32 = 4096;

/// A JOIN that this node has sent, and that has not been acknowledged yet.
#[derive(Debug)]
struct PendingJoin {
    number: u32,
    tries: u32,
    purpose: Purpose,
}

/// A valid JOIN received from a peer.
pub(super) struct Join<'a> {
    pub(super) record: Record,
    pub(super) details: Details<'a>,
    /// The release of quorate that the peer runs; empty if the peer names none.
    pub(super) release: &'a str,
    /// This node's address as the peer sees it. `None` if a later JOIN has overtaken this one.
    pub(super) observed: Option<SocketAddr>,
    /// Whether the peer reports that this address is new.
    pub(super) moved: bool,
    /// Whether the peer requests a JOIN and none is in flight.
    pub(super) solicited: bool,
}

#[derive(Debug)]
struct ConnectedPeer {
    addr: SocketAddr,
    /// Role from the handshake.
    role: Role,
    /// This node's address as the peer sees it, if the peer has reported it.
    observed: Option<SocketAddr>,
    /// The number of the peer's latest JOIN that has arrived.
    newest_join: Option<u32>,
    join: Option<PendingJoin>,
    /// Whether readiness is still waiting for the peer's JOIN.
    awaited: bool,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    by_id: IdMap<NodeId, ConnectedPeer>,
    /// The keys of `by_id` in an array, to draw random samples from.
    ids: Vec<NodeId>,
    /// Number of peers that are `awaited`.
    awaited: usize,
    last_join: u32,
}

impl Peers {
    pub(super) fn ids(&self) -> &[NodeId] {
        &self.ids
    }

    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(super) fn addr(&self, id: NodeId) -> Option<SocketAddr> {
        self.by_id.get(&id).map(|peer| peer.addr)
    }

    /// Returns whether there is a session with this peer, at an address other than `addr`.
    pub(super) fn is_elsewhere(&self, id: NodeId, addr: SocketAddr) -> bool {
        self.addr(id).is_some_and(|connected| connected != addr)
    }

    pub(super) fn at(&self, addr: SocketAddr) -> Option<NodeId> {
        let (&id, _) = self.by_id.iter().find(|(_, peer)| peer.addr == addr)?;
        Some(id)
    }

    /// Returns the number of peers whose JOIN is needed before this node is ready.
    pub(super) const fn awaited(&self) -> usize {
        self.awaited
    }

    /// Returns each peer that has reported the address at which it sees this node, together with that
    /// address.
    pub(super) fn observations(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.by_id
            .iter()
            .filter_map(|(&id, peer)| Some((id, peer.observed?)))
    }

    pub(super) fn observed_by(&self, id: NodeId) -> Option<SocketAddr> {
        self.by_id.get(&id)?.observed
    }

    /// Adds a peer, or updates it after a new handshake.
    pub(super) fn insert(&mut self, id: NodeId, addr: SocketAddr, role: Role, is_member: bool) {
        let peer = self.by_id.get_or_insert_with(id, || {
            self.ids.push(id);
            self.awaited += usize::from(!is_member);
            ConnectedPeer {
                addr,
                role,
                observed: None,
                newest_join: None,
                join: None,
                awaited: !is_member,
            }
        });
        peer.addr = addr;
        peer.role = role;
    }

    pub(super) fn remove(&mut self, cx: &mut Scope<'_>, id: NodeId) {
        self.stop_awaiting(id);
        self.by_id.remove(&id);
        self.ids.retain(|&other| other != id);
        cx.timers.clear(Timer::Join(id));

        debug_assert_eq!(self.ids.len(), self.by_id.len());
        debug_assert_eq!(
            self.awaited,
            self.by_id.values().filter(|peer| peer.awaited).count()
        );
    }

    /// Sets a peer's address and returns the previous one.
    pub(super) fn set_addr(&mut self, id: NodeId, addr: SocketAddr) -> Option<SocketAddr> {
        let peer = self.by_id.get_mut(&id)?;
        Some(core::mem::replace(&mut peer.addr, addr))
    }

    /// Forgets that peers have seen this node at `addr`.
    pub(super) fn forget_observed(&mut self, addr: SocketAddr) {
        for id in &self.ids {
            if let Some(peer) = self.by_id.get_mut(id) {
                peer.observed.take_if(|observed| *observed == addr);
            }
        }
    }

    pub(super) fn set_observed(&mut self, id: NodeId, addr: SocketAddr) {
        if let Some(peer) = self.by_id.get_mut(&id) {
            peer.observed = Some(addr);
        }
    }

    /// Lets this node become ready without a peer's JOIN.
    pub(super) fn stop_awaiting(&mut self, id: NodeId) {
        if let Some(peer) = self.by_id.get_mut(&id)
            && peer.awaited
        {
            peer.awaited = false;
            self.awaited -= 1;
        }
    }

    pub(super) fn shuffle(&mut self, rng: &mut Rng) {
        rng.shuffle(&mut self.ids);
    }

    /// Returns the peers in random order. Each step of the iterator is one step of a Fisher-Yates shuffle.
    pub(super) fn draw(&mut self, rng: &mut Rng) -> impl Iterator<Item = NodeId> {
        (0..self.ids.len()).map(|place| self.draw_at(rng, place))
    }

    fn draw_at(&mut self, rng: &mut Rng, place: usize) -> NodeId {
        let other = place + rng.below((self.ids.len() - place) as u64) as usize;
        // Callers pass a place below the length.
        self.ids.swap(place, other);
        self.ids[place]
    }

    /// Moves a random sample of up to `count` peers that are `suitable` to the front of [`Self::ids`].
    pub(super) fn sample(&mut self, rng: &mut Rng, count: usize, suitable: impl Fn(NodeId) -> bool) {
        let mut found = 0;
        for place in 0..self.ids.len() {
            if found == count {
                return;
            }
            let candidate = self.draw_at(rng, place);
            if suitable(candidate) {
                self.ids.swap(found, place);
                found += 1;
            }
        }
    }

    /// Returns whether a JOIN to this peer is waiting for its acknowledgement.
    pub(super) fn is_joining(&self, id: NodeId) -> bool {
        self.by_id.get(&id).is_some_and(|peer| peer.join.is_some())
    }

    /// Sends a JOIN to a peer and retransmits it until it is acknowledged.
    pub(super) fn start_join(&mut self, cx: &mut Scope<'_>, id: NodeId, purpose: Purpose) {
        let Some(peer) = self.by_id.get_mut(&id) else {
            return;
        };

        // Don't let a plain introduction replace the report of a move. The report introduces this node too,
        // and may be the peer's only way to learn its own address.
        let is_reporting_move = peer
            .join
            .as_ref()
            .is_some_and(|pending| pending.purpose == Purpose::ReportMove);
        let purpose = if is_reporting_move && purpose == Purpose::Introduce {
            Purpose::ReportMove
        } else {
            purpose
        };

        self.last_join = self.last_join.wrapping_add(1);
        peer.join = Some(PendingJoin {
            number: self.last_join,
            tries: 0,
            purpose,
        });
        self.join_due(cx, id);
    }

    /// Sends or retransmits the pending JOIN.
    ///
    /// Only the session's end limits the attempts. Nothing else would introduce two processes that don't list
    /// each other: they exchange no heartbeats, and may have no reason to dial again while their session works.
    pub(super) fn join_due(&mut self, cx: &mut Scope<'_>, id: NodeId) {
        let pending = self.by_id.get(&id).and_then(|peer| peer.join.as_ref());
        let is_overdue = pending.is_some_and(|pending| pending.tries >= AWAITED_TRIES);
        if is_overdue {
            self.stop_awaiting(id);
        }

        let Some(peer) = self.by_id.get_mut(&id) else {
            return;
        };
        let Some(pending) = &mut peer.join else { return };

        // Another member at this address could not decrypt the JOIN, and would answer each with a handshake.
        // If the peer has only moved, it gets a new JOIN once it is heard at its new address.
        if is_overdue && cx.table.at(peer.addr).is_some_and(|member| member != id) {
            peer.join = None;
            return;
        }

        cx.arm(Timer::Join(id), RETRY.delay_after(pending.tries));
        pending.tries = pending.tries.saturating_add(1);

        let own = cx.table.own_record();
        let details = cx.table.own_details().published(cx.config);
        let quiet = if own.flags.quiet { FLAG_QUIET } else { 0 };

        // In incarnation 0, the JOIN omits an observed address, because the receiver's own observation is
        // better. A higher incarnation must always carry the address that gossip reports with it. Otherwise,
        // a receiver that has not noticed a move would gossip the old address under the same incarnation, and
        // neither record could supersede the other.
        let claimed = match cx.config.advertise {
            Some(advertised) => advertised,
            None if own.incarnation > Incarnation(0) => own.addr,
            None => NO_ADDR,
        };

        cx.send(id, kind::JOIN, |buf| {
            (pending.purpose as u8 | quiet, pending.number).put(buf);
            (own.incarnation, own.role, own.version, details.version).put(buf);
            (claimed, peer.addr).put(buf);
            details.put(buf);
            buf.push(RELEASE.len() as u8);
            buf.extend_from_slice(RELEASE.as_bytes());
        });
    }

    /// Handles a JOIN or its acknowledgement. Returns the JOIN, or `None` for an acknowledgement.
    pub(super) fn handle_join<'a>(
        &mut self,
        cx: &mut Scope<'_>,
        from: NodeId,
        body: &'a [u8],
    ) -> Result<Option<Join<'a>>, BadFrame> {
        let mut reader = Reader::new(body);
        let (flags, number) = <(u8, u32)>::read(&mut reader).ok_or(BadFrame)?;
        let Some(peer) = self.by_id.get_mut(&from) else {
            cx.count_drop(DropReason::StaleFrame);
            return Ok(None);
        };

        if flags & FLAG_ACK != 0 {
            if peer.join.as_ref().is_some_and(|pending| pending.number == number) {
                peer.join = None;
                cx.timers.clear(Timer::Join(from));
            }
            return Ok(None);
        }

        let (incarnation, role, version, details) = Wire::read(&mut reader).ok_or(BadFrame)?;
        let (claimed, observed) = Wire::read(&mut reader).ok_or(BadFrame)?;

        // An overtaken JOIN may name an address that this node has left. Nothing would correct that, because
        // the later JOIN has already been acknowledged.
        let behind = peer.newest_join.map_or(0, |newest| newest.wrapping_sub(number));
        let is_overtaken = (1..=MAX_REORDERING).contains(&behind);

        let join = Join {
            record: Record {
                id: from,
                addr: if is_reachable(claimed) { claimed } else { peer.addr },
                incarnation,
                state: State::Alive,
                role,
                version,
                flags: Flags::quiet_if(flags & FLAG_QUIET != 0),
                details,
                accuser: NodeId::MIN,
                age: 0,
            },
            details: Details::read(&mut reader, details).ok_or(BadFrame)?,
            release: read_release(&mut reader).unwrap_or_default(),
            observed: (!is_overtaken).then_some(observed),
            moved: flags & Purpose::ReportMove as u8 != 0,
            solicited: flags & Purpose::Solicit as u8 != 0 && peer.join.is_none(),
        };

        if role != peer.role {
            // The JOIN contradicts the role from the handshake.
            return Err(BadFrame);
        }
        if !is_overtaken {
            peer.newest_join = Some(number);
        }
        self.stop_awaiting(from);

        // A process that is considered failed here learns of that from a single datagram, which may be lost.
        // Withhold the acknowledgement, so that it retransmits its JOIN until it has received the tombstone.
        let tombstone = cx.table.tombstones().get(cx.now, from);
        let is_failed = tombstone
            .is_some_and(|old| old.state == State::Failed && !join.record.rank().corrects(old.rank()));
        if !is_failed {
            cx.send(from, kind::JOIN, |buf| (FLAG_ACK, number).put(buf));
        }
        Ok(Some(join))
    }
}

/// Reads the release at the end of a JOIN. `None` if it is missing, too long, or not safe to print.
fn read_release<'a>(reader: &mut Reader<'a>) -> Option<&'a str> {
    let release = core::str::from_utf8(reader.short_bytes()?).ok()?;
    let is_valid = release.len() <= MAX_RELEASE_BYTES && release.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then_some(release)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::tests::{Bench, addr, id};

    #[test]
    fn peer_is_no_longer_awaited_when_no_join_is_acknowledged() {
        let mut bench = Bench::with_members(0);
        let mut peers = Peers::default();
        peers.insert(id(1), addr(1), Role::Eligible, false);
        bench.call(|cx| peers.start_join(cx, id(1), Purpose::Introduce));
        for _ in 0..AWAITED_TRIES {
            assert_eq!(peers.awaited(), 1);
            bench.call(|cx| peers.join_due(cx, id(1)));
        }
        assert_eq!(peers.awaited(), 0);
    }

    #[test]
    fn join_is_retransmitted_until_another_member_has_the_address() {
        // The first peer is the member at its address, the second has been replaced by one, and the third
        // has an address that no member has.
        for (peer, at, expected) in [(1, 1, 100), (9, 1, AWAITED_TRIES), (9, 9, 100)] {
            let mut bench = Bench::with_members(1);
            let mut peers = Peers::default();
            peers.insert(id(peer), addr(at), Role::Eligible, false);
            bench.call(|cx| peers.start_join(cx, id(peer), Purpose::Introduce));
            for _ in 1..100 {
                bench.call(|cx| peers.join_due(cx, id(peer)));
            }
            assert_eq!(bench.take_frames(kind::JOIN).len(), expected as usize);
        }
    }

    #[test]
    fn overtaken_join_does_not_report_an_old_address() {
        let mut bench = Bench::with_members(0);
        let mut sender = Peers::default();
        for seen_at in [addr(1), addr(2)] {
            sender.insert(id(1), seen_at, Role::Eligible, false);
            bench.call(|cx| sender.start_join(cx, id(1), Purpose::Introduce));
        }
        let joins = bench.take_frames(kind::JOIN);

        let mut receiver = Peers::default();
        receiver.insert(id(3), addr(3), Role::Eligible, false);
        let mut observed = |index: usize| {
            let join = bench.call(|cx| receiver.handle_join(cx, id(3), &joins[index].1));
            join.unwrap().unwrap().observed
        };
        assert_eq!(observed(1), Some(addr(2)));
        assert_eq!(observed(0), None);
        assert_eq!(observed(1), Some(addr(2)), "a retransmission still counts");
    }
}
