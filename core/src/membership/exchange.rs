//! Anti-entropy: a full exchange of records between two members. Each requests all records of the other and receives
//! them in acknowledged pages. Gossip carries only recent changes.

use super::peers::Peers;
use super::record::{NO_ADDR, RECORDS_PER_FRAME, is_reachable, put_records};
use super::scope::{Scope, Timer};
use super::suspicion::ceil_log2;
use crate::base::{Duration, NodeId, Usage};
use crate::outbox::BadFrame;
use crate::wire::{Reader, Wire, kind, wire};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::net::SocketAddr;

/// Bytes of a DIGEST before its records: flags, exchange, page, pages, count.
pub(super) const PAGE_HEAD: usize = 1 + 4 + 2 + 2 + 1;
/// Maximum number of exchanges in progress, in each direction.
const MAX_EXCHANGES: usize = 4;
/// Maximum number of peers that wait for an exchange.
const MAX_QUEUED: usize = 256;
/// Maximum number of unacknowledged pages per peer.
const MAX_UNACKNOWLEDGED: usize = 8;
const TRIES: u32 = 5;
const PULL_RETRY: Duration = Duration::from_secs(1);
const PUSH_RETRY: Duration = Duration::from_millis(400);

/// DIGEST flag: a request for pages, not a page.
const FLAG_REQUEST: u8 = 1;
/// DIGEST_ACK flag: not an acknowledgement, but the refusal of a busy peer. The address and the id of
/// another member follow.
const FLAG_BUSY: u8 = 1;

/// The number of an exchange, chosen by the member that requests the records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ExchangeId(u32);

wire! { struct ExchangeId { 0 } }

/// A page that has arrived for the first time.
pub(super) struct Page<'a> {
    pub(super) records: Reader<'a>,
    /// Whether this node has other members, for which the records may be new.
    pub(super) is_news: bool,
    /// Whether no page is missing now. The caller merges the records, and then calls [`Exchanges::end_pull`].
    pub(super) is_last: bool,
}

/// An exchange that receives the records of a peer.
#[derive(Debug, Default)]
struct Pull {
    exchange: ExchangeId,
    is_news: bool,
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

impl Pull {
    /// Records the arrival of one of `pages` pages. Returns `false` for a duplicate.
    fn receive(&mut self, page: u16, pages: u16) -> bool {
        debug_assert!(page < pages);
        if self.pages != pages {
            self.pages = pages;
            self.missing = pages;
            self.received = alloc::vec![0; usize::from(pages).div_ceil(64)];
        }
        self.tries = 0;
        // `page` is below `pages`, and `received` has a bit for each page.
        let (word, bit) = (&mut self.received[usize::from(page / 64)], 1 << (page % 64));
        let is_new = *word & bit == 0;
        *word |= bit;
        self.missing -= u16::from(is_new);
        is_new
    }
}

/// An exchange that sends records to a peer.
#[derive(Debug)]
struct Push {
    exchange: ExchangeId,
    /// Processes to report, fixed at the start. Their records are read when a page is sent.
    ids: Vec<NodeId>,
    pages: u16,
    next: u16,
    unacknowledged: Vec<u16>,
    /// Rounds of retransmission since the last acknowledgement.
    tries: u32,
}

impl Push {
    fn new(exchange: ExchangeId, ids: Vec<NodeId>) -> Self {
        Self {
            exchange,
            pages: u16::try_from(ids.len().div_ceil(RECORDS_PER_FRAME).max(1)).unwrap_or(u16::MAX),
            ids,
            next: 0,
            unacknowledged: Vec::new(),
            tries: 0,
        }
    }

    fn send_next_pages(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        while self.unacknowledged.len() < MAX_UNACKNOWLEDGED && self.next < self.pages {
            self.send_page(cx, peer, self.next);
            self.unacknowledged.push(self.next);
            self.next += 1;
        }
    }

    fn send_page(&self, cx: &mut Scope<'_>, peer: NodeId, page: u16) {
        let mut records = [None; RECORDS_PER_FRAME];
        let ids = self.ids.iter().skip(usize::from(page) * RECORDS_PER_FRAME);
        for (slot, &id) in records.iter_mut().zip(ids) {
            *slot = cx.table.record(cx.now, id);
        }
        cx.send(peer, kind::DIGEST, |buf| {
            (0_u8, self.exchange, page, self.pages).put(buf);
            put_records(buf, &records);
        });
    }
}

/// Arms the next exchange with a random member, after `wait` in a small cluster. In a large cluster it comes later: an
/// exchange costs more there, and gossip has more paths.
pub(super) fn arm_compare(cx: &mut Scope<'_>, wait: Duration) {
    let factor = ceil_log2(cx.table.len() + 1).saturating_sub(4).max(1);
    cx.timers.set_if_unset(Timer::Compare, cx.now + wait * factor);
}

/// The exchanges in both directions.
#[derive(Debug, Default)]
pub(super) struct Exchanges {
    pulls: BTreeMap<NodeId, Pull>,
    /// Peers whose records are requested when another exchange has ended.
    queued: VecDeque<NodeId>,
    pushes: BTreeMap<NodeId, Push>,
    last_id: ExchangeId,
}

impl Exchanges {
    pub(super) fn usage(&self, usage: &mut Usage) {
        usage.row("exchanges from peers", self.pulls.len(), MAX_EXCHANGES);
        usage.row("exchanges to peers", self.pushes.len(), MAX_EXCHANGES);
        usage.row("exchanges waiting", self.queued.len(), MAX_QUEUED);
    }

    /// Returns the number of peers whose records are still expected.
    pub(super) fn pending(&self) -> usize {
        debug_assert!(self.queued.is_empty() || self.pulls.len() == MAX_EXCHANGES);
        self.pulls.len() + self.queued.len()
    }

    /// Requests all records of a peer, now or when an earlier exchange has ended.
    pub(super) fn pull(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        if self.pulls.contains_key(&peer) || self.queued.contains(&peer) {
            return;
        }
        if self.pulls.len() >= MAX_EXCHANGES {
            // A peer beyond this limit is skipped: one of the exchanges before it brings all members.
            if self.queued.len() < MAX_QUEUED {
                self.queued.push_back(peer);
            }
            return;
        }
        self.last_id = ExchangeId(self.last_id.0.wrapping_add(1));
        let pull = Pull {
            exchange: self.last_id,
            is_news: cx.table.len() > 1,
            ..Pull::default()
        };
        self.pulls.insert(peer, pull);
        self.pull_due(cx, peer);
    }

    /// Starts an exchange with the first member among `peers`. If both have the same records, they exchange only a
    /// hash.
    ///
    /// Gossip about a change is sent a few times and then dropped. Without this exchange, two members that missed the
    /// gossip about each other would never meet (Demers et al., "Epidemic Algorithms for Replicated Database
    /// Maintenance", PODC 1987: rumours need anti-entropy as a backup).
    pub(super) fn compare(&mut self, cx: &mut Scope<'_>, peers: &[NodeId]) {
        if let Some(&peer) = peers.iter().find(|&&id| cx.table.contains(id)) {
            self.pull(cx, peer);
        }
        let wait = cx.jittered(cx.config.tuning.heal_interval);
        arm_compare(cx, wait);
    }

    /// Sends the request for records, or retransmits it.
    pub(super) fn pull_due(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        let Some(pull) = self.pulls.get_mut(&peer) else {
            return;
        };
        if pull.tries == TRIES {
            return self.end_pull(cx, peer);
        }
        pull.tries += 1;
        let request = (FLAG_REQUEST, pull.exchange, cx.table.digest());
        cx.send(peer, kind::DIGEST, |buf| request.put(buf));
        let wait = cx.jittered(PULL_RETRY);
        cx.arm(Timer::Pull(peer), wait);
    }

    pub(super) fn end_pull(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        if self.pulls.remove(&peer).is_some() {
            cx.timers.clear(Timer::Pull(peer));
            if let Some(next) = self.queued.pop_front() {
                self.pull(cx, next);
            }
        }
    }

    /// Continues an exchange at the new `peer` if a busy peer named its address.
    pub(super) fn peer_up(&mut self, cx: &mut Scope<'_>, peer: NodeId, addr: SocketAddr) {
        if let Some((&busy, _)) = self.pulls.iter().find(|(_, pull)| pull.alternative == Some(addr)) {
            self.redirect(cx, busy, peer);
        }
    }

    /// Ends the exchanges with a peer whose session is closed.
    pub(super) fn peer_down(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        self.pushes.remove(&peer);
        cx.timers.clear(Timer::Push(peer));
        self.queued.retain(|&queued| queued != peer);
        self.end_pull(cx, peer);
    }

    /// Drops a redirect to an address that does not answer. The timer of the exchange asks the busy peer again.
    pub(super) fn dial_failed(&mut self, addr: SocketAddr) {
        for pull in self.pulls.values_mut() {
            pull.alternative.take_if(|alternative| *alternative == addr);
        }
    }

    /// Requests the records of another member instead of the records of a busy peer.
    fn redirect(&mut self, cx: &mut Scope<'_>, busy: NodeId, other: NodeId) {
        self.end_pull(cx, busy);
        self.pull(cx, other);
        if let Some(pull) = self.pulls.get_mut(&other) {
            pull.redirected = true;
        }
    }

    /// Handles a request for pages, or a page. Returns the page if its records have to be merged.
    pub(super) fn handle_digest<'a>(
        &mut self,
        cx: &mut Scope<'_>,
        peers: &Peers,
        from: NodeId,
        body: &'a [u8],
    ) -> Result<Option<Page<'a>>, BadFrame> {
        let mut reader = Reader::new(body);
        let (flags, exchange) = <(u8, ExchangeId)>::read(&mut reader).ok_or(BadFrame)?;
        if flags & FLAG_REQUEST != 0 {
            self.push(cx, peers, from, exchange, reader.u64().ok_or(BadFrame)?);
            return Ok(None);
        }
        let (page, pages) = <(u16, u16)>::read(&mut reader).ok_or(BadFrame)?;
        if page >= pages {
            return Err(BadFrame);
        }
        // Pages of an ended exchange are acknowledged as well, so that the peer stops sending them.
        cx.send(from, kind::DIGEST_ACK, |buf| (0_u8, exchange, page).put(buf));
        let Some(pull) = self.pulls.get_mut(&from) else {
            return Ok(None);
        };
        if pull.exchange != exchange || !pull.receive(page, pages) {
            return Ok(None);
        }
        let wait = cx.jittered(PULL_RETRY);
        cx.arm(Timer::Pull(from), wait);
        Ok(Some(Page {
            records: reader,
            is_news: pull.is_news,
            is_last: pull.missing == 0,
        }))
    }

    /// Starts to send all records to a peer, or redirects it if too many exchanges are in progress.
    fn push(&mut self, cx: &mut Scope<'_>, peers: &Peers, peer: NodeId, exchange: ExchangeId, hash: u64) {
        if self
            .pushes
            .get(&peer)
            .is_some_and(|push| push.exchange == exchange)
        {
            return;
        }
        self.pushes.remove(&peer);
        if hash == cx.table.digest() {
            // Both have the same records: one empty page ends the exchange.
            return Push::new(exchange, Vec::new()).send_page(cx, peer, 0);
        }
        if self.pushes.len() >= MAX_EXCHANGES {
            let (before, after) = peers
                .ids()
                .split_at(cx.rng.below(peers.ids().len() as u64) as usize);
            let mut others = after.iter().chain(before).filter(|&&id| id != peer);
            let other = others.find_map(|&id| cx.table.alive(id));
            let refusal = (
                FLAG_BUSY,
                exchange,
                0_u16,
                other.map_or((NO_ADDR, peer), |other| (other.addr, other.id)),
            );
            return cx.send(peer, kind::DIGEST_ACK, |buf| refusal.put(buf));
        }
        // The peer needs no record about itself: it received its own tombstone when it sent its JOIN.
        let ids = cx.table.ids().chain(cx.table.tombstones().ids());
        let mut push = Push::new(exchange, ids.filter(|&id| id != peer).collect());
        push.send_next_pages(cx, peer);
        self.pushes.insert(peer, push);
        cx.arm(Timer::Push(peer), PUSH_RETRY);
    }

    /// Retransmits all unacknowledged pages.
    pub(super) fn push_due(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        let Some(push) = self.pushes.get_mut(&peer) else {
            return;
        };
        push.tries += 1;
        if push.tries > TRIES {
            self.pushes.remove(&peer);
            return;
        }
        for &page in &push.unacknowledged {
            push.send_page(cx, peer, page);
        }
        cx.arm(Timer::Push(peer), PUSH_RETRY);
    }

    pub(super) fn handle_ack(
        &mut self,
        cx: &mut Scope<'_>,
        peers: &Peers,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let mut reader = Reader::new(body);
        let (flags, exchange, page) = <(u8, ExchangeId, u16)>::read(&mut reader).ok_or(BadFrame)?;
        if flags & FLAG_BUSY != 0 {
            let alternative = Wire::read(&mut reader).ok_or(BadFrame)?;
            self.handle_busy(cx, peers, from, exchange, alternative);
        } else if let Some(push) = self
            .pushes
            .get_mut(&from)
            .filter(|push| push.exchange == exchange)
        {
            push.tries = 0;
            push.unacknowledged.retain(|&sent| sent != page);
            push.send_next_pages(cx, from);
            if push.unacknowledged.is_empty() {
                self.pushes.remove(&from);
                cx.timers.clear(Timer::Push(from));
            }
        }
        Ok(())
    }

    /// Handles the refusal of a busy peer, which names another member.
    fn handle_busy(
        &mut self,
        cx: &mut Scope<'_>,
        peers: &Peers,
        from: NodeId,
        exchange: ExchangeId,
        (addr, id): (SocketAddr, NodeId),
    ) {
        let Some(pull) = self.pulls.get_mut(&from).filter(|pull| pull.exchange == exchange) else {
            return;
        };
        // A refusal is also an answer. As long as answers arrive, the timer repeats the request.
        pull.tries = 0;
        if pull.redirected || !is_reachable(addr) || Some(addr) == cx.table.own_addr() {
            return;
        }
        if let Some(id) = peers.at(addr) {
            self.redirect(cx, from, id);
        } else {
            pull.alternative = Some(addr);
            cx.dial(addr, Some(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::tests::{Bench, id};

    #[test]
    fn each_page_is_merged_once_when_pages_arrive_twice() {
        let mut bench = Bench::with_members(2 * RECORDS_PER_FRAME as u8);
        let (mut exchanges, peers) = (Exchanges::default(), Peers::default());
        // The same value plays both sides of the exchange. The request has another hash than the table.
        bench.call(|cx| exchanges.pull(cx, id(1)));
        bench.take_frames(kind::DIGEST);
        bench.call(|cx| exchanges.push(cx, &peers, id(1), ExchangeId(1), 0));
        let pages = bench.take_frames(kind::DIGEST);
        let merged = [1, 1, 0].map(|n| {
            let page = bench.call(|cx| exchanges.handle_digest(cx, &peers, id(1), &pages[n].1));
            page.unwrap().map(|page| page.is_last)
        });
        assert_eq!(merged, [Some(false), None, Some(true)]);
        for (_, ack) in bench.take_frames(kind::DIGEST_ACK) {
            bench
                .call(|cx| exchanges.handle_ack(cx, &peers, id(1), &ack))
                .unwrap();
        }
        assert!(exchanges.pushes.is_empty());
    }

    #[test]
    fn one_page_ends_exchange_when_records_are_equal() {
        let mut bench = Bench::with_members(2 * RECORDS_PER_FRAME as u8);
        let (mut exchanges, peers) = (Exchanges::default(), Peers::default());
        // The same value plays both sides of the exchange.
        bench.call(|cx| exchanges.pull(cx, id(1)));
        let mut answer = |bench: &mut Bench| {
            let frames = bench.take_frames(kind::DIGEST);
            assert_eq!(frames.len(), 1);
            let page = bench.call(|cx| exchanges.handle_digest(cx, &peers, id(1), &frames[0].1));
            page.unwrap().map(|page| page.is_last)
        };
        assert_eq!(answer(&mut bench), None, "the request is no page");
        assert_eq!(answer(&mut bench), Some(true));
    }
}
