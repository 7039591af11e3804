//! Rate limits.

use super::message::RETRANSMIT_DELAYS;
use crate::base::{Duration, Instant};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use core::net::SocketAddr;

/// A token bucket, implemented as the generic cell rate algorithm (ITU-T I.371): its only state is one
/// instant.
#[derive(Debug)]
pub(super) struct Bucket {
    interval: Duration,
    burst: Duration,
    /// When the bucket is full again.
    full: Instant,
}

impl Bucket {
    /// Allows `per_second` tokens a second, and a burst of a tenth of that, but at least one.
    pub(super) fn new(per_second: u32) -> Self {
        let interval = Duration::from_secs(1) / per_second.max(1);
        Self {
            interval,
            burst: (Duration::from_secs(1) / 10).max(interval),
            full: Instant::ZERO,
        }
    }

    /// Takes a token. Returns `false` if there is none.
    pub(super) fn take(&mut self, now: Instant) -> bool {
        let full = self.full.max(now) + self.interval;
        if full.saturating_since(now) > self.burst {
            return false;
        }

        self.full = full;
        true
    }

    /// Returns when the next token is available.
    pub(super) fn next(&self) -> Instant {
        self.full + self.interval - self.burst
    }
}

/// Maximum number of HELLOs that a [`HelloLimit`] remembers.
const MAX_HELLOS: usize = 4096;

/// Limits the answers to replayed HELLOs, but never refuses a new HELLO.
///
/// A HELLO stays valid as long as its key. With a rate limit alone, an eavesdropper could use up all answers
/// with one recorded HELLO. So each HELLO may exceed the rate as many times as a dialler would send it, but
/// only from the address that its first copy came from.
///
/// An attacker with more than [`MAX_HELLOS`] recorded HELLOs gets an answer to each copy. That costs CPU
/// time, but locks no member out.
#[derive(Debug)]
pub(super) struct HelloLimit {
    rate: Bucket,
    /// The HELLOs that have exceeded the rate, by their random numbers.
    answered: BTreeMap<[u8; 16], ExcessHello>,
    /// The same random numbers, oldest first.
    order: VecDeque<[u8; 16]>,
}

/// A HELLO that was answered although the rate was exceeded.
#[derive(Debug)]
struct ExcessHello {
    /// Where its first copy came from.
    source: SocketAddr,
    answers: usize,
}

impl HelloLimit {
    pub(super) fn new(per_second: u32) -> Self {
        Self {
            rate: Bucket::new(per_second),
            answered: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }

    /// Returns whether to answer the authenticated HELLO with this random number.
    pub(super) fn take(&mut self, now: Instant, from: SocketAddr, random: [u8; 16]) -> bool {
        if self.rate.take(now) {
            return true;
        }

        // A HELLO that was seen before is either a retransmission or a replay.
        if let Some(hello) = self.answered.get_mut(&random) {
            if hello.source != from || hello.answers >= RETRANSMIT_DELAYS.len() {
                return false;
            }
            hello.answers += 1;
            return true;
        }

        // A new HELLO is always answered, even if that means forgetting an old one.
        if self.order.len() >= MAX_HELLOS
            && let Some(oldest) = self.order.pop_front()
        {
            self.answered.remove(&oldest);
        }
        let hello = ExcessHello {
            source: from,
            answers: 1,
        };
        self.answered.insert(random, hello);
        self.order.push_back(random);
        true
    }
}

/// Allows each address once per interval.
///
/// Stores at most `capacity` addresses. While it is full, it refuses all others.
#[derive(Debug)]
pub(super) struct PerAddress {
    interval: Duration,
    capacity: usize,
    recent: BTreeSet<SocketAddr>,
    /// The same addresses, oldest first.
    order: VecDeque<Allowed>,
}

/// When an address was last allowed.
#[derive(Clone, Copy, Debug)]
struct Allowed {
    at: Instant,
    addr: SocketAddr,
}

impl PerAddress {
    pub(super) const fn new(interval: Duration, capacity: usize) -> Self {
        Self {
            interval,
            capacity,
            recent: BTreeSet::new(),
            order: VecDeque::new(),
        }
    }

    /// Returns whether this address is allowed now, and if so, starts its interval.
    pub(super) fn take(&mut self, now: Instant, addr: SocketAddr) -> bool {
        while let Some(&oldest) = self.order.front()
            && oldest.at + self.interval <= now
        {
            self.order.pop_front();
            self.recent.remove(&oldest.addr);
        }

        let is_allowed = self.order.len() < self.capacity && !self.recent.contains(&addr);
        if is_allowed {
            self.recent.insert(addr);
            self.order.push_back(Allowed { at: now, addr });
        }

        debug_assert_eq!(self.order.len(), self.recent.len());
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_allows_its_rate() {
        let mut bucket = Bucket::new(100);
        let mut allowed = 0;
        for ms in 0..2000 {
            allowed += u32::from(bucket.take(Instant::from_millis(ms)));
        }
        assert!((200..=210).contains(&allowed), "{allowed}");
        let now = Instant::from_millis(1999);
        while bucket.take(now) {}
        assert!(!bucket.take(bucket.next() - Duration::from_nanos(1)));
        assert!(bucket.take(bucket.next()));
    }

    #[test]
    fn hello_exceeds_rate_three_times_from_its_first_address() {
        let mut limit = HelloLimit::new(1);
        let mut take = |port, random: usize| {
            let from = SocketAddr::from(([127, 0, 0, 1], port));
            limit.take(Instant::ZERO, from, (random as u128).to_be_bytes())
        };
        assert!(take(9, 0), "within the rate");
        let answers = [1, 2, 1, 1, 1].map(|port| take(port, 0));
        assert_eq!(answers, [true, false, true, true, false]);
        assert!((1..2 * MAX_HELLOS).all(|random| take(1, random)));
        assert_eq!(
            (limit.answered.len(), limit.order.len()),
            (MAX_HELLOS, MAX_HELLOS)
        );
    }

    #[test]
    fn addresses_pass_once_per_interval_within_capacity() {
        let mut limit = PerAddress::new(Duration::from_secs(1), 2);
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let at = Instant::from_millis;
        assert!(limit.take(at(0), addr(1)));
        assert!(!limit.take(at(999), addr(1)));
        assert!(limit.take(at(999), addr(2)));
        assert!(!limit.take(at(999), addr(3)));
        assert!(limit.take(at(1000), addr(3)));
        assert!(limit.order.len() <= 2 && limit.recent.len() <= 2);
    }
}
