//! Anti-entropy: a full exchange of records between two members. Each requests all records of the other and
//! receives them in acknowledged pages. Gossip carries only recent changes.

use super::peers::Peers;
use super::record::{NO_ADDR, RECORDS_PER_FRAME, is_reachable, put_records};
use super::scope::{Scope, Timer};
use super::suspicion::ceil_log2;
use crate::base::{Duration, NodeId, Usage};
use crate::context::BadFrame;
use crate::wire::{Reader, Wire, kind, wire};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::net::SocketAddr;

/// Size of a DIGEST's header, in bytes: flags, exchange, page, pages, count.
pub(super) const PAGE_HEAD: usize = 1 + 4 + 2 + 2 + 1;
/// Maximum number of exchanges in progress, in each direction.
const MAX_EXCHANGES: usize = 4;
/// Maximum number of peers queued for an exchange.
const MAX_QUEUED: usize = 256;
/// Maximum number of unacknowledged pages per peer.
const MAX_UNACKNOWLEDGED: usize = 8;
const TRIES: u32 = 5;
const PULL_RETRY: Duration = Duration::from_secs(1);
const PUSH_RETRY: Duration = Duration::from_millis(400);

/// DIGEST flag: a request for pages, not a page.
const FLAG_REQUEST: u8 = 1;
/// DIGEST_ACK flag: the frame is a busy peer's refusal, not an acknowledgement. Another member's address and
/// id follow.
const FLAG_BUSY: u8 = 1;

/// The number of an exchange, chosen by the member that requests the records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ExchangeId(u32);

wire! { struct ExchangeId { 0 } }

/// The member that a busy peer suggests asking instead.
#[derive(Clone, Copy, Debug)]
struct Referral {
    /// [`NO_ADDR`] if the peer has no one to suggest.
    addr: SocketAddr,
    id: NodeId,
}

wire! { struct Referral { addr, id } }

/// A page that has arrived for the first time.
pub(super) struct Page<'a> {
    pub(super) records: Reader<'a>,
    /// Whether this node has other members, for which the records may be new.
    pub(super) is_news: bool,
    /// Whether this was the last missing page. If so, the caller merges the records and then calls
    /// [`Exchanges::end_pull`].
    pub(super) is_last: bool,
}

/// An exchange that receives a peer's records.
#[derive(Debug, Default)]
struct Pull {
    exchange: ExchangeId,
    is_news: bool,
    /// Requests sent since the last page arrived.
    tries: u32,
    /// Whether a busy peer redirected this node to this peer. Further redirects are ignored: they could form
    /// a loop.
    redirected: bool,
    /// The address of the member that the busy peer suggested, while it is being dialled.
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

        // The first page to arrive reveals how many there are.
        if self.pages != pages {
            self.pages = pages;
            self.missing = pages;
            self.received = alloc::vec![0; usize::from(pages).div_ceil(64)];
        }
        self.tries = 0;

        // `page` is below `pages`, and `received` has a bit for each page.
        let word = &mut self.received[usize::from(page / 64)];
        let bit = 1 << (page % 64);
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

/// Schedules the next exchange with a random member.
///
/// A small cluster waits for `wait`. A large one waits longer, because an exchange costs more there and
/// gossip has more paths.
pub(super) fn arm_compare(cx: &mut Scope<'_>, wait: Duration) {
    let factor = ceil_log2(cx.table.len() + 1).saturating_sub(4).max(1);
    cx.timers.set_if_unset(Timer::Compare, cx.now + wait * factor);
}

/// The exchanges in both directions.
#[derive(Debug, Default)]
pub(super) struct Exchanges {
    pulls: BTreeMap<NodeId, Pull>,
    /// Peers whose records will be requested when another exchange ends.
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

    /// Requests all of a peer's records, either now or when an earlier exchange ends.
    pub(super) fn pull(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        if self.pulls.contains_key(&peer) || self.queued.contains(&peer) {
            return;
        }

        if self.pulls.len() >= MAX_EXCHANGES {
            // A peer beyond this limit can be skipped, because one of the exchanges ahead of it will bring
            // all members.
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

    /// Starts an exchange with the first member among `peers`. If both have the same records, they exchange
    /// only a hash.
    ///
    /// A change is gossiped a few times and then dropped. Without this exchange, two members that missed the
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
            self.end_pull(cx, peer);
            return;
        }

        pull.tries += 1;
        let request = (FLAG_REQUEST, pull.exchange, cx.table.digest());
        cx.send(peer, kind::DIGEST, |buf| request.put(buf));

        let wait = cx.jittered(PULL_RETRY);
        cx.arm(Timer::Pull(peer), wait);
    }

    /// Ends the exchange that receives a peer's records, and starts the next one in the queue.
    pub(super) fn end_pull(&mut self, cx: &mut Scope<'_>, peer: NodeId) {
        if self.pulls.remove(&peer).is_none() {
            return;
        }
        cx.timers.clear(Timer::Pull(peer));

        if let Some(next) = self.queued.pop_front() {
            self.pull(cx, next);
        }
    }

    /// Moves an exchange to the newly connected `peer` if a busy peer suggested its address.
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

    /// Drops a redirect to an address that does not answer. The exchange's timer will ask the busy peer
    /// again.
    pub(super) fn dial_failed(&mut self, addr: SocketAddr) {
        for pull in self.pulls.values_mut() {
            pull.alternative.take_if(|alternative| *alternative == addr);
        }
    }

    /// Requests another member's records instead of a busy peer's.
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
            let hash = reader.u64().ok_or(BadFrame)?;
            self.push(cx, peers, from, exchange, hash);
            return Ok(None);
        }

        let (page, pages) = <(u16, u16)>::read(&mut reader).ok_or(BadFrame)?;
        if page >= pages {
            return Err(BadFrame);
        }

        // Acknowledge the page even if its exchange has ended, so that the peer stops sending it.
        cx.send(from, kind::DIGEST_ACK, |buf| (0_u8, exchange, page).put(buf));

        let Some(pull) = self.pulls.get_mut(&from) else {
            return Ok(None);
        };
        if pull.exchange != exchange {
            return Ok(None);
        }
        let is_new = pull.receive(page, pages);
        if !is_new {
            return Ok(None);
        }

        // The exchange is making progress, so postpone the next retry.
        let wait = cx.jittered(PULL_RETRY);
        cx.arm(Timer::Pull(from), wait);
        Ok(Some(Page {
            records: reader,
            is_news: pull.is_news,
            is_last: pull.missing == 0,
        }))
    }

    /// Starts sending all records to a peer, or redirects it if too many exchanges are in progress.
    fn push(&mut self, cx: &mut Scope<'_>, peers: &Peers, peer: NodeId, exchange: ExchangeId, hash: u64) {
        // Ignore a retransmitted request. A new request supersedes the exchange in progress.
        let current = self.pushes.get(&peer);
        if current.is_some_and(|push| push.exchange == exchange) {
            return;
        }
        self.pushes.remove(&peer);

        if hash == cx.table.digest() {
            // Both sides have the same records, so one empty page ends the exchange.
            Push::new(exchange, Vec::new()).send_page(cx, peer, 0);
            return;
        }

        if self.pushes.len() >= MAX_EXCHANGES {
            Self::refuse(cx, peers, peer, exchange);
            return;
        }

        // The peer needs no record about itself: it received its own tombstone when it sent its JOIN.
        let ids = cx
            .table
            .ids()
            .chain([cx.table.me()])
            .chain(cx.table.tombstones().ids());
        let mut push = Push::new(exchange, ids.filter(|&id| id != peer).collect());
        push.send_next_pages(cx, peer);
        self.pushes.insert(peer, push);
        cx.arm(Timer::Push(peer), PUSH_RETRY);
    }

    /// Tells a peer that this node is busy, and suggests another member to ask.
    fn refuse(cx: &mut Scope<'_>, peers: &Peers, peer: NodeId, exchange: ExchangeId) {
        // Start the search at a random peer to spread the load.
        let start = cx.rng.below(peers.ids().len() as u64) as usize;
        let (before, after) = peers.ids().split_at(start);
        let mut others = after.iter().chain(before).filter(|&&id| id != peer);
        let referral = match others.find_map(|&id| cx.table.alive(id)) {
            Some(other) => Referral {
                addr: other.addr,
                id: other.id,
            },
            None => Referral {
                addr: NO_ADDR,
                id: peer,
            },
        };

        cx.send(peer, kind::DIGEST_ACK, |buf| {
            (FLAG_BUSY, exchange, 0_u16, referral).put(buf)
        });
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
            let referral = Referral::read(&mut reader).ok_or(BadFrame)?;
            self.handle_busy(cx, peers, from, exchange, referral);
            return Ok(());
        }

        if let Some(push) = self.pushes.get_mut(&from)
            && push.exchange == exchange
        {
            push.tries = 0;
            push.unacknowledged.retain(|&sent| sent != page);
            push.send_next_pages(cx, from);

            // Nothing is in flight even after refilling the window, so the peer has every page.
            if push.unacknowledged.is_empty() {
                self.pushes.remove(&from);
                cx.timers.clear(Timer::Push(from));
            }
        }
        Ok(())
    }

    /// Handles a busy peer's refusal.
    fn handle_busy(
        &mut self,
        cx: &mut Scope<'_>,
        peers: &Peers,
        from: NodeId,
        exchange: ExchangeId,
        referral: Referral,
    ) {
        let Some(pull) = self.pulls.get_mut(&from).filter(|pull| pull.exchange == exchange) else {
            return;
        };

        // A refusal is an answer too. The timer keeps retrying the request for as long as answers arrive.
        pull.tries = 0;

        let addr = referral.addr;
        if pull.redirected || !is_reachable(addr) || Some(addr) == cx.table.own_addr() {
            return;
        }

        if let Some(id) = peers.at(addr) {
            self.redirect(cx, from, id);
        } else {
            // `peer_up` moves the exchange once the session is open.
            pull.alternative = Some(addr);
            cx.dial(addr, Some(referral.id));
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
