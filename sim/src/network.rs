//! The network: links between hosts, their faults, and the datagrams in flight.

mod delay;
mod link;
#[cfg(test)]
mod tests;

pub use link::Link;

use crate::fault::{Corruption, FaultKind, Host, HostSet};
use crate::observe::{Datagram, Fate, Provenance};
use crate::trace::TraceHash;
use chacha20::ChaCha8Rng;
use quorate_core::{Duration, Instant, tap};
use rand_core::Rng as _;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::SocketAddr;

pub(crate) use delay::below;

/// A recorded datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Captured {
    /// Its addresses and other properties.
    pub datagram: Datagram,
    /// Its bytes.
    pub payload: Vec<u8>,
}

/// A datagram in flight.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub(crate) at: Instant,
    /// A random number for its path, which orders the datagrams of one instant.
    rank: u64,
    /// Position in the order of sending, which breaks ties on one path.
    order: u64,
    pub(crate) datagram: Datagram,
    pub(crate) payload: Vec<u8>,
}

impl PartialEq for InFlight {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for InFlight {}

impl PartialOrd for InFlight {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for InFlight {
    /// Reversed, because a `BinaryHeap` returns the largest item first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.rank, other.order).cmp(&(self.at, self.rank, self.order))
    }
}

/// The network's random streams. Each purpose has its own, so that draws for one do not affect the others.
#[derive(Debug)]
pub(crate) struct RandomStreams {
    pub(crate) loss: ChaCha8Rng,
    pub(crate) delay: ChaCha8Rng,
    pub(crate) duplicate: ChaCha8Rng,
    pub(crate) corrupt: ChaCha8Rng,
    pub(crate) replay: ChaCha8Rng,
}

/// An active fault, with its state for each path.
#[derive(Debug)]
struct NetworkFault {
    number: usize,
    kind: FaultKind,
    /// Paths that are in a burst of losses or of long delays.
    bursting: BTreeSet<Path>,
}

/// The sending and the receiving host of a datagram. `None` stands for an address that belongs to no host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path {
    pub(crate) from: Option<Host>,
    pub(crate) to: Option<Host>,
}

impl Path {
    /// Returns whether the path leads from a host in `from` to a host in `to`. An address that belongs to no
    /// host is only in [`HostSet::ALL`].
    fn matches(self, from: HostSet, to: HostSet) -> bool {
        let contains = |set: HostSet, end: Option<Host>| match end {
            Some(host) => set.contains(host),
            None => set == HostSet::ALL,
        };
        contains(from, self.from) && contains(to, self.to)
    }

    /// Returns whether exactly one end of the path is a host in `left`.
    fn crosses(self, left: HostSet) -> bool {
        let is_left = |end: Option<Host>| end.is_some_and(|host| left.contains(host));
        is_left(self.from) != is_left(self.to)
    }

    fn touches(self, host: Host) -> bool {
        self.from == Some(host) || self.to == Some(host)
    }

    /// Returns whether the two ends are neighbours in the ring of all members. Other hosts have no
    /// neighbours.
    fn joins_neighbours(self, members: usize) -> bool {
        let (Some(Host(from)), Some(Host(to))) = (self.from, self.to) else {
            return false;
        };
        if from >= members || to >= members {
            return false;
        }

        let distance = from.abs_diff(to);
        distance <= 1 || distance == members - 1
    }
}

/// A datagram that was just sent, and what the network does with it.
#[derive(Debug)]
pub(crate) struct Transmission {
    pub(crate) datagram: Datagram,
    pub(crate) fate: Fate,
}

/// The datagrams in flight, and the conditions on their links.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) link: Link,
    random: RandomStreams,
    active: Vec<NetworkFault>,
    /// Ordered pairs of addresses between which all datagrams are dropped.
    cut: BTreeSet<(SocketAddr, SocketAddr)>,
    in_flight: BinaryHeap<InFlight>,
    /// When each rate-limited path will have drained its queue.
    busy_until: BTreeMap<Path, Instant>,
    /// Datagrams that wait for a clog to end, by fault number.
    clogged: BTreeMap<usize, Vec<InFlight>>,
    /// Recorded datagrams, oldest first. At most `capture_limit` are kept.
    captured: VecDeque<Captured>,
    capture_limit: usize,
    /// Payload buffers for reuse.
    buffers: Vec<Vec<u8>>,
    /// Number of hosts that are members. [`FaultKind::Ring`] connects these.
    pub(crate) members: usize,
    /// A random number, from which [`InFlight::rank`] is derived.
    pub(crate) path_order: u64,
    /// The last [`InFlight::order`] that was assigned.
    order: u64,
    /// The last [`Datagram::number`] that was assigned.
    sent: u64,
    /// Fates of the datagrams that were just sent, and of their copies.
    pub(crate) fates: Vec<Transmission>,
}

/// Maximum number of datagrams that wait behind one clog. Real queues are bounded too.
const MAX_CLOGGED: usize = 4_096;

impl Network {
    pub(crate) fn new(random: RandomStreams) -> Self {
        Self {
            link: Link::default(),
            random,
            active: Vec::new(),
            cut: BTreeSet::new(),
            in_flight: BinaryHeap::new(),
            busy_until: BTreeMap::new(),
            clogged: BTreeMap::new(),
            captured: VecDeque::new(),
            capture_limit: 0,
            buffers: Vec::new(),
            members: 0,
            path_order: 0,
            order: 0,
            sent: 0,
            fates: Vec::new(),
        }
    }

    pub(crate) fn cut(&mut self, from: SocketAddr, to: SocketAddr) {
        self.cut.insert((from, to));
    }

    pub(crate) fn restore_all(&mut self) {
        self.cut.clear();
    }

    /// Records datagrams from now on, and keeps the last `count`.
    pub(crate) fn capture(&mut self, count: usize) {
        self.capture_limit = count;
        while self.captured.len() > count {
            self.captured.pop_front();
        }
    }

    pub(crate) const fn captured(&self) -> &VecDeque<Captured> {
        &self.captured
    }

    pub(crate) fn begin(&mut self, number: usize, kind: FaultKind) {
        self.active.push(NetworkFault {
            number,
            kind,
            bursting: BTreeSet::new(),
        });
    }

    /// Ends a fault. Any datagrams that it has held back arrive now.
    pub(crate) fn end(&mut self, now: Instant, number: usize) {
        self.active.retain(|active| active.number != number);
        for mut waiting in self.clogged.remove(&number).unwrap_or_default() {
            waiting.at = now;
            self.in_flight.push(waiting);
        }
    }

    #[inline]
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.in_flight.peek().map(|datagram| datagram.at)
    }

    /// Returns when the last datagram in flight arrives.
    pub(crate) fn last_at(&self) -> Option<Instant> {
        self.in_flight.iter().map(|datagram| datagram.at).max()
    }

    /// Removes the datagram that arrives next.
    #[inline]
    pub(crate) fn take(&mut self) -> Option<InFlight> {
        self.in_flight.pop()
    }

    #[inline]
    pub(crate) fn recycle(&mut self, buffer: Vec<u8>) {
        if self.buffers.len() < 1024 {
            self.buffers.push(buffer);
        }
    }

    /// Copies a payload into a recycled buffer.
    fn copy(&mut self, payload: &[u8]) -> Vec<u8> {
        let mut copy = self.buffers.pop().unwrap_or_default();
        copy.clear();
        copy.extend_from_slice(payload);
        copy
    }

    /// Allocates the number for a new datagram.
    #[inline]
    pub(crate) const fn next_number(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Sends a datagram, and adds its fate and the fates of its copies to `fates`.
    pub(crate) fn send(&mut self, now: Instant, path: Path, mut datagram: Datagram, original: &[u8]) {
        if self.capture_limit > 0 {
            self.record(datagram, original);
        }
        if let Some(fate) = self.drop_fate(path, &datagram) {
            self.add_fate(datagram, fate);
            return;
        }

        // If a fault drops some of the frames, observers see the whole datagram as lost, followed by a
        // shorter one with the remaining frames.
        let shorter;
        let mut original = original;
        let drops = |kind, body: &[u8]| self.drops_frame(path, kind, body);
        if !self.active.is_empty() && tap::frames(original).any(|(kind, body)| drops(kind, body)) {
            let rest = tap::with_frames(original, |kind, body| !drops(kind, body));
            self.add_fate(datagram, Fate::Lost);
            let Some(rest) = rest else { return };
            shorter = rest;
            original = &shorter;
            datagram.len = original.len();
        }

        let Some(mut departure) = self.departure(now, path, original.len()) else {
            self.add_fate(datagram, Fate::Lost);
            return;
        };
        departure += self.frame_delay(path, original);

        // Two corruptions can cancel out, so compare the bytes to decide whether the datagram was altered.
        let mut payload = self.copy(original);
        self.corrupt(path, &mut payload);
        if payload != original {
            datagram.provenance = Provenance::Altered;
            datagram.len = payload.len();
            datagram.head = head(&payload);
        }

        // Each copy draws its own delay. The second one is marked as the duplicate, unless both are altered.
        if self.draw_duplicate(path) {
            let copy = self.copy(&payload);
            let at = departure + self.travel_time(path);
            self.enqueue(at, path, datagram, copy);
            if datagram.provenance == Provenance::Original {
                datagram.provenance = Provenance::Duplicate;
            }
        }
        let at = departure + self.travel_time(path);
        self.enqueue(at, path, datagram, payload);
    }

    #[inline]
    pub(crate) fn add_fate(&mut self, datagram: Datagram, fate: Fate) {
        self.fates.push(Transmission { datagram, fate });
    }

    fn drops_frame(&self, path: Path, kind: u8, body: &[u8]) -> bool {
        self.active.iter().any(|active| match active.kind {
            FaultKind::DropFrames { from, to, frame } => path.matches(from, to) && frame.matches(kind, body),
            _ => false,
        })
    }

    /// Returns the extra delay that faults impose on a datagram because of the frames it contains.
    fn frame_delay(&self, path: Path, datagram: &[u8]) -> Duration {
        let mut longest = Duration::ZERO;
        for active in &self.active {
            if let FaultKind::DelayFrames { from, to, frame, by } = active.kind
                && path.matches(from, to)
                && frame.is_in(datagram)
            {
                longest = longest.max(by);
            }
        }
        longest
    }

    /// Queues a datagram on its path and returns when it leaves the queue, or `None` if the queue is full.
    fn departure(&mut self, now: Instant, path: Path, len: usize) -> Option<Instant> {
        let link = self.limited_link(path);
        let Some(time) = link.time_to_send(len) else {
            return Some(now);
        };

        let busy_until = self.busy_until.entry(path).or_default();
        if *busy_until - now > link.max_wait {
            return None;
        }

        *busy_until = now.max(*busy_until) + time;
        Some(*busy_until)
    }

    /// Returns the link with the rate of the latest [`FaultKind::Limit`] on this path, if there is one.
    fn limited_link(&self, path: Path) -> Link {
        for active in self.active.iter().rev() {
            if let FaultKind::Limit {
                from,
                to,
                kbit,
                queue,
            } = active.kind
                && path.matches(from, to)
            {
                return self.link.rate(kbit, queue);
            }
        }
        self.link
    }

    /// Replays a recorded datagram.
    pub(crate) fn resend(&mut self, now: Instant, path: Path, datagram: Datagram, payload: &[u8]) {
        let bytes = self.copy(payload);
        let at = now + self.travel_time(path);
        self.enqueue(at, path, datagram, bytes);
    }

    /// Creates a datagram that arrives immediately.
    pub(crate) fn make(&mut self, now: Instant, datagram: Datagram, payload: &[u8]) -> InFlight {
        self.order += 1;
        InFlight {
            at: now,
            rank: 0,
            order: self.order,
            datagram,
            payload: self.copy(payload),
        }
    }

    /// Puts a datagram in flight, unless a clog holds it back.
    fn enqueue(&mut self, at: Instant, path: Path, datagram: Datagram, payload: Vec<u8>) {
        let mut rank = TraceHash::new();
        rank.number(self.path_order);
        for end in [path.from, path.to] {
            rank.number(end.map_or(u64::MAX, |host| host.0 as u64));
        }

        self.order += 1;
        let in_flight = InFlight {
            at,
            rank: rank.value(),
            order: self.order,
            datagram,
            payload,
        };

        let clog = self.active.iter().find(|active| match active.kind {
            FaultKind::Clog { from, to } => path.matches(from, to),
            _ => false,
        });
        let Some(clog) = clog else {
            self.add_fate(datagram, Fate::Arrives(at));
            self.in_flight.push(in_flight);
            return;
        };

        let queue = self.clogged.entry(clog.number).or_default();
        if queue.len() < MAX_CLOGGED {
            queue.push(in_flight);
            self.add_fate(datagram, Fate::Waits);
        } else {
            self.add_fate(datagram, Fate::Lost);
        }
    }

    fn record(&mut self, datagram: Datagram, payload: &[u8]) {
        // Once the recording is full, evict the oldest datagram and reuse its buffer.
        let mut bytes = Vec::new();
        if self.captured.len() == self.capture_limit
            && let Some(oldest) = self.captured.pop_front()
        {
            bytes = oldest.payload;
        }

        bytes.clear();
        bytes.extend_from_slice(payload);
        self.captured.push_back(Captured {
            datagram,
            payload: bytes,
        });
    }

    /// Draws one of the recorded datagrams.
    pub(crate) fn random_captured(&mut self) -> Option<Captured> {
        if self.captured.is_empty() {
            return None;
        }

        let index = below(&mut self.random.replay, self.captured.len() as u64);
        self.captured.get(index as usize).cloned()
    }

    /// Draws the host to which a replayed datagram goes.
    pub(crate) fn random_host(&mut self, count: usize) -> usize {
        below(&mut self.random.replay, count.max(1) as u64) as usize
    }

    /// Decides whether a datagram is dropped, and returns the reason if so.
    fn drop_fate(&mut self, path: Path, datagram: &Datagram) -> Option<Fate> {
        if !self.cut.is_empty() && self.cut.contains(&(datagram.from, datagram.to)) {
            return Some(Fate::Cut);
        }

        // The first fault that drops the datagram decides its fate, and later faults draw no random numbers.
        let rng = &mut self.random.loss;
        for active in &mut self.active {
            match active.kind {
                FaultKind::OneWay { from, to } if path.matches(from, to) => return Some(Fate::Cut),
                FaultKind::Split { left } if path.crosses(left) => return Some(Fate::Cut),
                FaultKind::Bridge { left, over } if path.crosses(left) && !path.touches(over) => {
                    return Some(Fate::Cut);
                }
                FaultKind::Ring if !path.joins_neighbours(self.members) => return Some(Fate::Cut),
                FaultKind::Mtu { from, to, bytes }
                    if path.matches(from, to) && datagram.len > usize::from(bytes) =>
                {
                    return Some(Fate::TooLong);
                }
                FaultKind::Loss { from, to, permille } => {
                    let is_lost = path.matches(from, to) && delay::permille(rng, permille);
                    if is_lost {
                        return Some(Fate::Lost);
                    }
                }
                FaultKind::BurstLoss {
                    from,
                    to,
                    permille,
                    burst,
                } if path.matches(from, to) => {
                    let is_lost = lost_in_burst(rng, &mut active.bursting, path, permille, burst);
                    if is_lost {
                        return Some(Fate::Lost);
                    }
                }
                _ => {}
            }
        }

        if delay::permille(rng, self.link.loss_permille) {
            return Some(Fate::Lost);
        }
        None
    }

    fn corrupt(&mut self, path: Path, payload: &mut Vec<u8>) {
        let rng = &mut self.random.corrupt;
        for active in &self.active {
            let FaultKind::Corrupt {
                from,
                to,
                permille,
                how,
            } = active.kind
            else {
                continue;
            };
            if !path.matches(from, to) || !delay::permille(rng, permille) || payload.is_empty() {
                continue;
            }

            let index = below(rng, payload.len() as u64) as usize;
            match how {
                Corruption::Flip => payload[index] ^= 1 << below(rng, 8),
                Corruption::Truncate => payload.truncate(index),
                Corruption::Extend => payload.extend((0..=index % 64).map(|_| rng.next_u32() as u8)),
                Corruption::Garbage => {
                    // Make sure that the first byte changes.
                    let first = payload[0];
                    rng.fill_bytes(payload);
                    payload[0] = first ^ (1 + below(rng, 255) as u8);
                }
            }
        }
    }

    /// Draws whether a datagram is delivered twice.
    fn draw_duplicate(&mut self, path: Path) -> bool {
        let rng = &mut self.random.duplicate;
        for active in &self.active {
            if let FaultKind::Duplicate { from, to, permille } = active.kind
                && path.matches(from, to)
                && delay::permille(rng, permille)
            {
                return true;
            }
        }

        delay::permille(rng, self.link.duplicate_permille)
    }

    /// Draws the travel time of a datagram.
    fn travel_time(&mut self, path: Path) -> Duration {
        let rng = &mut self.random.delay;
        let mut fault_delay = None;
        let mut extra = Duration::ZERO;

        // If several faults of one kind apply, the latest wins.
        for active in &mut self.active {
            match active.kind {
                FaultKind::Delay { from, to, delay } if path.matches(from, to) => {
                    let was_in_burst = active.bursting.contains(&path);
                    let mut in_burst = was_in_burst;
                    fault_delay = Some(delay::draw(rng, delay, &mut in_burst));
                    if in_burst && !was_in_burst {
                        active.bursting.insert(path);
                    } else if was_in_burst && !in_burst {
                        active.bursting.remove(&path);
                    }
                }
                FaultKind::Reorder {
                    from,
                    to,
                    permille,
                    by,
                } if path.matches(from, to) => {
                    let is_delayed = delay::permille(rng, permille);
                    if is_delayed {
                        extra = delay::between(rng, Duration::ZERO, by);
                    }
                }
                _ => {}
            }
        }

        let base = match fault_delay {
            Some(delay) => delay,
            None => delay::between(rng, self.link.min_delay, self.link.max_delay),
        };
        base + extra
    }
}

/// Returns the first two bytes of a payload, padded with zeros.
#[inline]
pub(crate) fn head(payload: &[u8]) -> [u8; 2] {
    [
        payload.first().copied().unwrap_or_default(),
        payload.get(1).copied().unwrap_or_default(),
    ]
}

/// Advances the two-state Markov chain of a path by one datagram, and returns whether this datagram is lost
/// (Gilbert 1960, "Capacity of a burst-noise channel"). In the bad state, all datagrams are lost.
fn lost_in_burst(
    rng: &mut ChaCha8Rng,
    bursting: &mut BTreeSet<Path>,
    path: Path,
    permille: u16,
    burst: u16,
) -> bool {
    let permille = u64::from(permille.min(900));
    let burst = u64::from(burst.max(1));

    if bursting.contains(&path) {
        // The bad state ends with probability 1/burst.
        let ends = below(rng, burst) == 0;
        if ends {
            bursting.remove(&path);
        }
        !ends
    } else {
        // The good state ends with the probability that makes the share of bad states `permille`.
        let begins = below(rng, (1_000 - permille) * burst) < permille;
        if begins {
            bursting.insert(path);
        }
        begins
    }
}
