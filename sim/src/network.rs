//! The network: links between hosts, their faults, and the datagrams in flight.

mod delay;
mod link;
#[cfg(test)]
mod tests;

pub use link::Link;

use crate::fault::{Corruption, FaultKind, Host};
use crate::observe::{Datagram, Fate, Provenance};
use chacha20::ChaCha8Rng;
use quorate_core::{Duration, Instant, tap};
use rand_core::Rng as _;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::SocketAddr;

pub(crate) use delay::below;

/// A recorded datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// Position in the order of sending, which breaks ties.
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
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

/// Random streams of the network, one for each purpose, so that a draw for one does not change another.
#[derive(Debug)]
pub(crate) struct RandomStreams {
    pub(crate) loss: ChaCha8Rng,
    pub(crate) delay: ChaCha8Rng,
    pub(crate) duplicate: ChaCha8Rng,
    pub(crate) corrupt: ChaCha8Rng,
    pub(crate) replay: ChaCha8Rng,
}

/// A fault of the network in progress, with its state for each link.
#[derive(Debug)]
struct ActiveFault {
    number: usize,
    kind: FaultKind,
    /// Links that are in a burst of losses or of long delays.
    bursting: BTreeSet<(Option<Host>, Option<Host>)>,
}

/// Sending and receiving host. `None` is an address outside of all hosts.
type Path = (Option<Host>, Option<Host>);

/// The datagrams in flight, and the conditions on their links.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) link: Link,
    random: RandomStreams,
    active: Vec<ActiveFault>,
    /// Ordered pairs of addresses between which all datagrams are dropped.
    cut: BTreeSet<(SocketAddr, SocketAddr)>,
    in_flight: BinaryHeap<InFlight>,
    /// When each path with a limited rate has sent its queue.
    busy_until: BTreeMap<Path, Instant>,
    /// Datagrams that wait for a clog to end, by the number of the fault.
    clogged: BTreeMap<usize, Vec<InFlight>>,
    /// Recorded datagrams, oldest first. At most `capture` are kept.
    captured: VecDeque<Captured>,
    capture: usize,
    buffers: Vec<Vec<u8>>,
    /// Number of hosts that are members. [`FaultKind::Ring`] connects these.
    pub(crate) members: usize,
    order: u64,
    sent: u64,
    /// Fates of the datagrams that were just sent, and of their copies.
    pub(crate) fates: Vec<(Datagram, Fate)>,
}

/// Maximum number of datagrams that wait behind one clog, because real queues are bounded too.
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
            capture: 0,
            buffers: Vec::new(),
            members: 0,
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
        self.capture = count;
        while self.captured.len() > count {
            self.captured.pop_front();
        }
    }

    pub(crate) const fn captured(&self) -> &VecDeque<Captured> {
        &self.captured
    }

    pub(crate) fn begin(&mut self, number: usize, kind: FaultKind) {
        self.active.push(ActiveFault {
            number,
            kind,
            bursting: BTreeSet::new(),
        });
    }

    /// Ends a fault. The datagrams that waited for its end arrive now.
    pub(crate) fn end(&mut self, now: Instant, number: usize) {
        self.active.retain(|active| active.number != number);
        for mut waiting in self.clogged.remove(&number).unwrap_or_default() {
            waiting.at = now;
            self.in_flight.push(waiting);
        }
    }

    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.in_flight.peek().map(|datagram| datagram.at)
    }

    /// Returns when the last datagram in flight arrives.
    #[cfg(feature = "checkers")]
    pub(crate) fn last_at(&self) -> Option<Instant> {
        self.in_flight.iter().map(|datagram| datagram.at).max()
    }

    pub(crate) fn take(&mut self) -> Option<InFlight> {
        self.in_flight.pop()
    }

    pub(crate) fn recycle(&mut self, buffer: Vec<u8>) {
        if self.buffers.len() < 1024 {
            self.buffers.push(buffer);
        }
    }

    fn copy(&mut self, payload: &[u8]) -> Vec<u8> {
        let mut copy = self.buffers.pop().unwrap_or_default();
        copy.clear();
        copy.extend_from_slice(payload);
        copy
    }

    /// Returns the number of a new datagram.
    pub(crate) const fn number(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Sends a datagram, and adds its fate and the fates of its copies to `fates`.
    pub(crate) fn send(&mut self, now: Instant, path: Path, mut datagram: Datagram, original: &[u8]) {
        if self.capture > 0 {
            self.record(datagram, original);
        }
        if let Some(fate) = self.drop_fate(path, &datagram) {
            self.fates.push((datagram, fate));
            return;
        }
        let shorter;
        let mut original = original;
        let drops = |kind, body: &[u8]| self.drops_frame(path, kind, body);
        if !self.active.is_empty() && tap::frames(original).any(|(kind, body)| drops(kind, body)) {
            let rest = tap::with_frames(original, |kind, body| !drops(kind, body));
            // Observers see a datagram that is lost, and then the rest of it.
            self.fates.push((datagram, Fate::Lost));
            let Some(rest) = rest else { return };
            shorter = rest;
            original = &shorter;
            datagram.len = original.len();
        }
        let Some(departure) = self.departure(now, path, original.len()) else {
            return self.fates.push((datagram, Fate::Lost));
        };
        let departure = departure + self.frame_delay(path, original);
        let mut payload = self.copy(original);
        self.corrupt(path, &mut payload);
        // Two changes can undo each other. Only the bytes that arrive decide whether the datagram counts as altered.
        if payload != original {
            datagram.provenance = Provenance::Altered;
            datagram.len = payload.len();
            datagram.head = head(&payload);
        }
        let copies = 1 + usize::from(self.duplicated(path));
        for number in 0..copies {
            let mut copy = datagram;
            if number > 0 && copy.provenance == Provenance::Original {
                copy.provenance = Provenance::Duplicate;
            }
            let bytes = if number + 1 < copies {
                self.copy(&payload)
            } else {
                std::mem::take(&mut payload)
            };
            let at = departure + self.travel_time(path);
            self.enqueue(at, path, copy, bytes);
        }
    }

    fn drops_frame(&self, path: Path, kind: u8, body: &[u8]) -> bool {
        self.active.iter().any(|active| match active.kind {
            FaultKind::DropFrames { from, to, frame } => {
                matches_path(path, from, to) && frame.matches(kind, body)
            }
            _ => false,
        })
    }

    /// Returns the additional delay of a datagram because of its frames.
    fn frame_delay(&self, path: Path, datagram: &[u8]) -> Duration {
        let delays = self.active.iter().map(|active| match active.kind {
            FaultKind::DelayFrames { from, to, frame, by }
                if matches_path(path, from, to) && frame.is_in(datagram) =>
            {
                by
            }
            _ => Duration::ZERO,
        });
        delays.max().unwrap_or_default()
    }

    /// Returns when a datagram has left the queue of its path; `None` if the queue is full.
    fn departure(&mut self, now: Instant, path: Path, len: usize) -> Option<Instant> {
        let limit = self.active.iter().rev().find_map(|active| match active.kind {
            FaultKind::Limit {
                from,
                to,
                kbit,
                queue,
            } if matches_path(path, from, to) => Some((kbit, queue)),
            _ => None,
        });
        let (kbit_per_second, max_wait) = limit.unwrap_or((self.link.kbit_per_second, self.link.max_wait));
        let Some(nanos) = (len as u64 * 8_000_000).checked_div(kbit_per_second.into()) else {
            return Some(now);
        };
        let busy_until = self.busy_until.entry(path).or_default();
        (*busy_until - now <= max_wait).then(|| {
            *busy_until = now.max(*busy_until) + Duration::from_nanos(nanos);
            *busy_until
        })
    }

    /// Sends a recorded datagram again.
    pub(crate) fn resend(&mut self, now: Instant, path: Path, datagram: Datagram, payload: &[u8]) {
        let bytes = self.copy(payload);
        let at = now + self.travel_time(path);
        self.enqueue(at, path, datagram, bytes);
    }

    /// Creates a datagram that arrives at once.
    pub(crate) fn make(&mut self, now: Instant, datagram: Datagram, payload: &[u8]) -> InFlight {
        self.order += 1;
        InFlight {
            at: now,
            order: self.order,
            datagram,
            payload: self.copy(payload),
        }
    }

    fn enqueue(&mut self, at: Instant, path: Path, datagram: Datagram, payload: Vec<u8>) {
        self.order += 1;
        let in_flight = InFlight {
            at,
            order: self.order,
            datagram,
            payload,
        };
        let clog = self.active.iter().find(|active| match active.kind {
            FaultKind::Clog { from, to } => matches_path(path, from, to),
            _ => false,
        });
        let Some(number) = clog.map(|clog| clog.number) else {
            self.fates.push((datagram, Fate::Arrives(at)));
            self.in_flight.push(in_flight);
            return;
        };
        let queue = self.clogged.entry(number).or_default();
        let has_room = queue.len() < MAX_CLOGGED;
        self.fates
            .push((datagram, if has_room { Fate::Waits } else { Fate::Lost }));
        if has_room {
            queue.push(in_flight);
        }
    }

    fn record(&mut self, datagram: Datagram, payload: &[u8]) {
        let mut bytes = match self.captured.len() == self.capture {
            true => self.captured.pop_front().map_or_else(Vec::new, |old| old.payload),
            false => Vec::new(),
        };
        bytes.clear();
        bytes.extend_from_slice(payload);
        self.captured.push_back(Captured {
            datagram,
            payload: bytes,
        });
    }

    /// Draws one of the recorded datagrams.
    pub(crate) fn random_captured(&mut self) -> Option<Captured> {
        let count = self.captured.len() as u64;
        let i = (count > 0).then(|| below(&mut self.random.replay, count))?;
        self.captured.get(usize::try_from(i).ok()?).cloned()
    }

    /// Draws the host to which a replayed datagram goes.
    pub(crate) fn random_host(&mut self, count: usize) -> usize {
        below(&mut self.random.replay, count.max(1) as u64) as usize
    }

    /// Returns why a datagram does not arrive, if it does not.
    fn drop_fate(&mut self, path: Path, datagram: &Datagram) -> Option<Fate> {
        if !self.cut.is_empty() && self.cut.contains(&(datagram.from, datagram.to)) {
            return Some(Fate::Cut);
        }
        let (members, rng) = (self.members, &mut self.random.loss);
        for active in &mut self.active {
            let fate = match active.kind {
                FaultKind::OneWay { from, to } => matches_path(path, from, to).then_some(Fate::Cut),
                FaultKind::Split { left } => {
                    let side = |end: Option<Host>| end.is_some_and(|host| left.contains(host));
                    (side(path.0) != side(path.1)).then_some(Fate::Cut)
                }
                FaultKind::Bridge { left, over } => {
                    let side = |end: Option<Host>| end.is_some_and(|host| left.contains(host));
                    let bridged = path.0 == Some(over) || path.1 == Some(over);
                    (side(path.0) != side(path.1) && !bridged).then_some(Fate::Cut)
                }
                FaultKind::Ring => (!neighbours(path, members)).then_some(Fate::Cut),
                FaultKind::Mtu { from, to, bytes } => (matches_path(path, from, to)
                    && datagram.len > usize::from(bytes))
                .then_some(Fate::TooLong),
                FaultKind::Loss { from, to, permille } => {
                    (matches_path(path, from, to) && delay::permille(rng, permille)).then_some(Fate::Lost)
                }
                FaultKind::BurstLoss {
                    from,
                    to,
                    permille,
                    burst,
                } if matches_path(path, from, to) => {
                    lost_in_burst(rng, &mut active.bursting, path, permille, burst).then_some(Fate::Lost)
                }
                _ => None,
            };
            if fate.is_some() {
                return fate;
            }
        }
        delay::permille(rng, self.link.loss_permille).then_some(Fate::Lost)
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
            if !matches_path(path, from, to) || !delay::permille(rng, permille) || payload.is_empty() {
                continue;
            }
            let index = below(rng, payload.len() as u64) as usize;
            match how {
                Corruption::Flip => payload[index] ^= 1 << below(rng, 8),
                Corruption::Truncate => payload.truncate(index),
                Corruption::Extend => payload.extend((0..=index % 64).map(|_| rng.next_u32() as u8)),
                // The first byte always changes.
                Corruption::Garbage => {
                    let first = payload[0];
                    rng.fill_bytes(payload);
                    payload[0] = first ^ (1 + below(rng, 255) as u8);
                }
            }
        }
    }

    fn duplicated(&mut self, path: Path) -> bool {
        let rng = &mut self.random.duplicate;
        let by_fault = self.active.iter().any(|active| match active.kind {
            FaultKind::Duplicate { from, to, permille } => {
                matches_path(path, from, to) && delay::permille(rng, permille)
            }
            _ => false,
        });
        by_fault || delay::permille(rng, self.link.duplicate_permille)
    }

    /// Draws the travel time of a datagram.
    fn travel_time(&mut self, path: Path) -> Duration {
        let rng = &mut self.random.delay;
        let mut total = None;
        let mut extra = Duration::ZERO;
        for active in &mut self.active {
            match active.kind {
                FaultKind::Delay { from, to, delay } if matches_path(path, from, to) => {
                    let mut slow = active.bursting.contains(&path);
                    let before = slow;
                    total = Some(delay::draw(rng, delay, &mut slow));
                    if slow && !before {
                        active.bursting.insert(path);
                    } else if before && !slow {
                        active.bursting.remove(&path);
                    }
                }
                FaultKind::Reorder {
                    from,
                    to,
                    permille,
                    by,
                } if matches_path(path, from, to) && delay::permille(rng, permille) => {
                    extra = delay::between(rng, Duration::ZERO, by);
                }
                _ => {}
            }
        }
        let total = total.unwrap_or_else(|| delay::between(rng, self.link.min_delay, self.link.max_delay));
        total + extra
    }
}

/// Returns the first two bytes. Missing ones are 0.
pub(crate) fn head(payload: &[u8]) -> [u8; 2] {
    [
        payload.first().copied().unwrap_or_default(),
        payload.get(1).copied().unwrap_or_default(),
    ]
}

/// Returns whether a link leads from a host in `from` to a host in `to`. An address outside of all hosts is only in the
/// set of all hosts.
fn matches_path(path: Path, from: crate::fault::HostSet, to: crate::fault::HostSet) -> bool {
    let within = |set: crate::fault::HostSet, end: Option<Host>| match end {
        Some(host) => set.contains(host),
        None => set == crate::fault::HostSet::ALL,
    };
    within(from, path.0) && within(to, path.1)
}

/// Returns whether two hosts are neighbours in the ring of all members. Hosts that are no members have no neighbours.
fn neighbours(path: Path, members: usize) -> bool {
    let (Some(Host(a)), Some(Host(b))) = path else {
        return false;
    };
    if a >= members || b >= members {
        return false;
    }
    let distance = a.abs_diff(b);
    distance <= 1 || distance == members - 1
}

/// Advances the two-state chain of a link by one datagram, and returns whether this datagram is lost (Gilbert 1960,
/// "Capacity of a burst-noise channel"). In the bad state, all datagrams are lost.
fn lost_in_burst(
    rng: &mut ChaCha8Rng,
    bursting: &mut BTreeSet<Path>,
    path: Path,
    permille: u16,
    burst: u16,
) -> bool {
    let (permille, burst) = (u64::from(permille.min(900)), u64::from(burst.max(1)));
    let in_burst = bursting.contains(&path);
    // A bad state ends with probability 1/burst. A good one ends with the probability that makes the share of bad
    // states `permille`.
    let change = if in_burst {
        below(rng, burst) == 0
    } else {
        below(rng, (1_000 - permille) * burst) < permille
    };
    match (in_burst, change) {
        (false, true) => {
            bursting.insert(path);
            true
        }
        (true, true) => {
            bursting.remove(&path);
            false
        }
        _ => in_burst,
    }
}
