//! Anti-entropy: a full exchange of records between two members. Each requests all records of the other and receives
//! them in acknowledged pages. Gossip carries only recent changes.

use super::record::{RECORDS_PER_FRAME, Record, put_records};
use super::suspicion::ceil_log2;
use super::table::member_hash;
use super::timers::Timer;
use super::{Action, Membership, Source};
#[cfg(feature = "simulation")]
use crate::base::Usage;
use crate::base::{Duration, MemberState, NodeId};
use crate::outbox::{BadFrame, Context};
use crate::wire::{Reader, Wire, kind};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Bytes of a DIGEST before its records: flags, exchange, page, pages, count.
pub(super) const PAGE_HEAD: usize = 1 + 4 + 2 + 2 + 1;
/// Maximum number of exchanges in progress, in each direction.
const MAX_EXCHANGES: usize = 4;
/// Maximum number of peers that wait for an exchange.
const MAX_QUEUED: usize = 256;
/// Maximum number of unacknowledged pages per peer.
const WINDOW: usize = 8;
const TRIES: u32 = 5;
const PULL_RETRY: Duration = Duration::from_secs(1);
const PUSH_RETRY: Duration = Duration::from_millis(400);

/// DIGEST flag: a request for pages, not a page.
const FLAG_REQUEST: u8 = 1;
/// DIGEST_ACK flag: not an acknowledgement, but the refusal of a busy peer. The address of another member follows.
const FLAG_BUSY: u8 = 1;

/// An exchange that receives the records of a peer.
#[derive(Debug)]
struct Pull {
    exchange: u32,
    /// Whether this node has other members, for which the records of the peer may be new.
    relay: bool,
    /// Requests sent since the last page arrived.
    tries: u32,
    /// Whether a busy peer redirected this node to this peer. Further redirects are ignored: they could form a loop.
    redirected: bool,
    /// Address of another member, named by the busy peer and dialled now.
    alternative: Option<SocketAddr>,
    pages: u16,
    missing: u16,
    /// One bit for each page received.
    received: Vec<u64>,
}

/// An exchange that sends records to a peer.
#[derive(Debug)]
struct Push {
    exchange: u32,
    /// Processes to report, fixed at the start. Their records are read when a page is sent.
    ids: Vec<NodeId>,
    pages: u16,
    next: u16,
    unacknowledged: Vec<u16>,
    /// Rounds of retransmission since the last acknowledgement.
    tries: u32,
}

#[derive(Debug, Default)]
pub(super) struct Exchanges {
    pulls: BTreeMap<NodeId, Pull>,
    queued: VecDeque<NodeId>,
    pushes: BTreeMap<NodeId, Push>,
    number: u32,
}

impl Exchanges {
    #[cfg(feature = "simulation")]
    pub(super) fn usage(&self, usage: &mut Usage) {
        usage.row("exchanges from peers", self.pulls.len(), MAX_EXCHANGES);
        usage.row("exchanges to peers", self.pushes.len(), MAX_EXCHANGES);
        usage.row("exchanges waiting", self.queued.len(), MAX_QUEUED);
    }
}

impl Membership {
    /// Returns how many peers have not sent all records yet: those whose JOIN is missing, and unfinished exchanges.
    pub(crate) fn pending_exchanges(&self) -> usize {
        self.awaited_joins + self.exchanges.pulls.len() + self.exchanges.queued.len()
    }

    /// Requests all records of a peer, now or when an earlier exchange has ended.
    pub(super) fn pull(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        if self.exchanges.pulls.contains_key(&peer) || self.exchanges.queued.contains(&peer) {
            return;
        }
        if self.exchanges.pulls.len() >= MAX_EXCHANGES {
            // A peer beyond this limit is skipped: one of the exchanges before it brings all members.
            if self.exchanges.queued.len() < MAX_QUEUED {
                self.exchanges.queued.push_back(peer);
            }
            return;
        }
        self.exchanges.number = self.exchanges.number.wrapping_add(1);
        let pull = Pull {
            exchange: self.exchanges.number,
            relay: self.table.len() > 1,
            tries: 0,
            redirected: false,
            alternative: None,
            pages: 0,
            missing: 0,
            received: Vec::new(),
        };
        self.exchanges.pulls.insert(peer, pull);
        self.pull_due(cx, peer);
    }

    /// Arms the next exchange with a random member, after `wait` in a small cluster. In a large cluster it comes later:
    /// an exchange costs more there, and gossip has more paths.
    pub(super) fn arm_compare(&mut self, cx: &Context<'_>, wait: Duration) {
        let factor = ceil_log2(self.table.len() + 1).saturating_sub(4).max(1);
        self.timers.set_if_unset(Timer::Compare, cx.now + wait * factor);
    }

    /// Starts an exchange with a random member. If both have the same records, they exchange only a hash.
    ///
    /// Gossip about a change is sent a few times and then dropped. Without this exchange, two members that missed the
    /// gossip about each other would never meet (Demers et al., "Epidemic Algorithms for Replicated Database
    /// Maintenance", PODC 1987: rumours need anti-entropy as a backup).
    pub(super) fn compare(&mut self, cx: &mut Context<'_>) {
        if self.leaving.is_some() || self.table.len() == 0 {
            return;
        }
        self.sample_peers(cx, 1);
        let member = |id: &NodeId| self.table.get(*id).is_some();
        if let Some(peer) = self.peer_ids.iter().copied().find(member) {
            self.pull(cx, peer);
        }
        let wait = self.jittered(cx.config.tuning.heal_interval);
        self.arm_compare(cx, wait);
    }

    /// Sends the request for records, or retransmits it.
    pub(super) fn pull_due(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        let hash = self.table.hash() ^ member_hash(self.me, self.incarnation);
        let Some(pull) = self.exchanges.pulls.get_mut(&peer) else {
            return;
        };
        if pull.tries == TRIES {
            self.end_pull(cx, peer);
            return;
        }
        pull.tries += 1;
        let exchange = pull.exchange;
        cx.send(peer, kind::DIGEST, |buf| (FLAG_REQUEST, exchange, hash).put(buf));
        let wait = self.jittered(PULL_RETRY);
        self.timers.set(Timer::Pull(peer), cx.now + wait);
    }

    fn end_pull(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        if self.exchanges.pulls.remove(&peer).is_some() {
            self.timers.clear(Timer::Pull(peer));
            if let Some(next) = self.exchanges.queued.pop_front() {
                self.pull(cx, next);
            }
        }
    }

    /// Ends the exchanges with a peer whose session is closed.
    pub(super) fn end_exchanges(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        self.exchanges.pushes.remove(&peer);
        self.timers.clear(Timer::Push(peer));
        self.exchanges.queued.retain(|&queued| queued != peer);
        self.end_pull(cx, peer);
    }

    /// Continues an exchange at `peer` if a busy peer named its address.
    pub(super) fn follow_redirect(&mut self, cx: &mut Context<'_>, peer: NodeId, addr: SocketAddr) {
        let waiting = |(&id, pull): (&NodeId, &Pull)| (pull.alternative == Some(addr)).then_some(id);
        if let Some(busy) = self.exchanges.pulls.iter().find_map(waiting) {
            self.redirect(cx, busy, peer);
        }
    }

    /// Requests the records of another member instead of those of a busy one.
    fn redirect(&mut self, cx: &mut Context<'_>, busy: NodeId, other: NodeId) {
        self.end_pull(cx, busy);
        self.pull(cx, other);
        if let Some(pull) = self.exchanges.pulls.get_mut(&other) {
            pull.redirected = true;
        }
    }

    /// Drops a redirect to an address that does not answer. The timer of the exchange asks the busy peer again.
    pub(super) fn redirect_failed(&mut self, addr: SocketAddr) {
        for pull in self.exchanges.pulls.values_mut() {
            if pull.alternative == Some(addr) {
                pull.alternative = None;
            }
        }
    }

    pub(super) fn handle_digest(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let mut reader = Reader::new(body);
        let (flags, exchange) = <(u8, u32)>::read(&mut reader).ok_or(BadFrame)?;
        if flags & FLAG_REQUEST != 0 {
            let hash = reader.u64().ok_or(BadFrame)?;
            self.push(cx, from, exchange, hash);
            return Ok(());
        }
        let (page, pages) = <(u16, u16)>::read(&mut reader).ok_or(BadFrame)?;
        if page >= pages {
            return Err(BadFrame);
        }
        // Pages of an ended exchange are acknowledged as well, so that the peer stops sending them.
        cx.send(from, kind::DIGEST_ACK, |buf| (0_u8, exchange, page).put(buf));
        let Some(pull) = self
            .exchanges
            .pulls
            .get_mut(&from)
            .filter(|pull| pull.exchange == exchange)
        else {
            return Ok(());
        };
        if pull.pages != pages {
            pull.pages = pages;
            pull.missing = pages;
            pull.received.clear();
            pull.received.resize(usize::from(pages).div_ceil(64), 0);
        }
        pull.tries = 0;
        // `page` is below `pages`, and `received` has a bit for each page.
        let (word, bit) = (&mut pull.received[usize::from(page / 64)], 1 << (page % 64));
        if *word & bit != 0 {
            return Ok(());
        }
        *word |= bit;
        pull.missing -= 1;
        let (done, relay) = (pull.missing == 0, pull.relay);
        let wait = self.jittered(PULL_RETRY);
        self.timers.set(Timer::Pull(from), cx.now + wait);
        let result = self.merge_records(cx, &mut reader, Source::Digest { from, relay });
        if done {
            self.end_pull(cx, from);
        }
        result
    }

    /// Starts to send all records to a peer, or redirects it if too many exchanges are in progress.
    fn push(&mut self, cx: &mut Context<'_>, peer: NodeId, exchange: u32, hash: u64) {
        if self
            .exchanges
            .pushes
            .get(&peer)
            .is_some_and(|push| push.exchange == exchange)
        {
            return;
        }
        self.exchanges.pushes.remove(&peer);
        if hash == self.table.hash() ^ member_hash(self.me, self.incarnation) {
            // Both have the same records: one empty page ends the exchange.
            cx.send(peer, kind::DIGEST, |buf| put_page(buf, exchange, 0, 1, &[]));
            return;
        }
        if self.exchanges.pushes.len() >= MAX_EXCHANGES {
            let addr = self.other_member_addr(peer);
            cx.send(peer, kind::DIGEST_ACK, |buf| {
                (FLAG_BUSY, exchange, 0_u16, addr).put(buf)
            });
            return;
        }
        let live = self
            .table
            .iter()
            .map(|entry| entry.member.id)
            .filter(|&id| id != peer);
        let mut ids: Vec<NodeId> = live.collect();
        // The peer received its own tombstone when it sent its JOIN.
        ids.extend(
            self.table
                .tombstones()
                .map(|record| record.id)
                .filter(|&id| id != peer),
        );
        let pages = u16::try_from(ids.len().div_ceil(RECORDS_PER_FRAME).max(1)).unwrap_or(u16::MAX);
        let push = Push {
            exchange,
            ids,
            pages,
            next: 0,
            unacknowledged: Vec::with_capacity(WINDOW),
            tries: 0,
        };
        self.exchanges.pushes.insert(peer, push);
        self.fill_window(cx, peer);
        self.timers.set(Timer::Push(peer), cx.now + PUSH_RETRY);
    }

    /// Returns the address of a random live member other than `except`, or an unspecified address if there is none.
    fn other_member_addr(&mut self, except: NodeId) -> SocketAddr {
        let alive = |id: &NodeId| {
            let entry = self.table.get(*id).filter(|_| *id != except)?;
            (entry.member.state == MemberState::Alive).then_some(entry.member.addr)
        };
        let start = self.rng.below(self.peer_ids.len() as u64) as usize;
        let (tail, head) = self.peer_ids.split_at(start);
        let found = head.iter().chain(tail).find_map(alive);
        found.unwrap_or(SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0))
    }

    fn fill_window(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        while let Some(push) = self.exchanges.pushes.get_mut(&peer)
            && push.unacknowledged.len() < WINDOW
            && push.next < push.pages
        {
            let page = push.next;
            push.next += 1;
            push.unacknowledged.push(page);
            self.send_page(cx, peer, page);
        }
    }

    fn send_page(&self, cx: &mut Context<'_>, peer: NodeId, page: u16) {
        let Some(push) = self.exchanges.pushes.get(&peer) else {
            return;
        };
        let mut records = [None; RECORDS_PER_FRAME];
        let ids = push.ids.iter().skip(usize::from(page) * RECORDS_PER_FRAME);
        for (slot, &id) in records.iter_mut().zip(ids) {
            *slot = self.record_of(cx, id);
        }
        let (exchange, pages) = (push.exchange, push.pages);
        cx.send(peer, kind::DIGEST, |buf| {
            put_page(buf, exchange, page, pages, &records)
        });
    }

    /// Retransmits all unacknowledged pages.
    pub(super) fn push_due(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        let Some(push) = self.exchanges.pushes.get_mut(&peer) else {
            return;
        };
        push.tries += 1;
        if push.tries > TRIES {
            self.exchanges.pushes.remove(&peer);
            return;
        }
        for page in push.unacknowledged.clone() {
            self.send_page(cx, peer, page);
        }
        self.timers.set(Timer::Push(peer), cx.now + PUSH_RETRY);
    }

    pub(super) fn handle_digest_ack(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let mut reader = Reader::new(body);
        let (flags, exchange, page) = <(u8, u32, u16)>::read(&mut reader).ok_or(BadFrame)?;
        if flags & FLAG_BUSY != 0 {
            let alternative = Wire::read(&mut reader).ok_or(BadFrame)?;
            self.handle_busy(cx, from, exchange, alternative);
            return Ok(());
        }
        let Some(push) = self
            .exchanges
            .pushes
            .get_mut(&from)
            .filter(|push| push.exchange == exchange)
        else {
            return Ok(());
        };
        push.tries = 0;
        push.unacknowledged.retain(|&sent| sent != page);
        if push.unacknowledged.is_empty() && push.next == push.pages {
            self.exchanges.pushes.remove(&from);
            self.timers.clear(Timer::Push(from));
        } else {
            self.fill_window(cx, from);
        }
        Ok(())
    }

    /// Handles the refusal of a busy peer, which names another member.
    fn handle_busy(&mut self, cx: &mut Context<'_>, from: NodeId, exchange: u32, alternative: SocketAddr) {
        let Some(pull) = self
            .exchanges
            .pulls
            .get_mut(&from)
            .filter(|pull| pull.exchange == exchange)
        else {
            return;
        };
        // A refusal is also an answer. As long as answers arrive, the timer repeats the request.
        pull.tries = 0;
        if pull.redirected || !super::record::is_reachable(alternative) || Some(alternative) == self.addr {
            return;
        }
        let connected = self.peers.iter().find(|(_, peer)| peer.addr == alternative);
        if let Some(id) = connected.map(|(&id, _)| id) {
            self.redirect(cx, from, id);
        } else {
            pull.alternative = Some(alternative);
            let dial = Action::Dial {
                addr: alternative,
                expect: None,
            };
            self.push_action(dial);
        }
    }
}

fn put_page(buf: &mut Vec<u8>, exchange: u32, page: u16, pages: u16, records: &[Option<Record>]) {
    (0_u8, exchange, page, pages).put(buf);
    put_records(buf, records);
}
