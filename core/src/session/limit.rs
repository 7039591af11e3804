//! Rate limits.

use super::message::DELAYS;
use crate::base::{Duration, Instant};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use core::net::SocketAddr;

/// A token bucket, implemented as the generic cell rate algorithm (ITU-T I.371): its only state is one instant.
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
        let allowed = full.saturating_since(now) <= self.burst;
        if allowed {
            self.full = full;
        }
        allowed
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
/// A HELLO stays valid as long as its key. With a rate limit alone, an eavesdropper could use up all answers with one
/// recorded HELLO. So each HELLO may exceed the rate as often as its dialler sends it, from the address of its first copy.
///
/// An attacker with more than [`MAX_HELLOS`] recorded HELLOs gets an answer to each copy. That costs work, but it
/// keeps no member out.
#[derive(Debug)]
pub(super) struct HelloLimit {
    rate: Bucket,
    /// The source address and the number of answers of each HELLO that has exceeded the rate, by its random number.
    answered: BTreeMap<[u8; 16], (SocketAddr, usize)>,
    /// The same random numbers, oldest first.
    order: VecDeque<[u8; 16]>,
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
        if let Some((source, answers)) = self.answered.get_mut(&random) {
            let allowed = *source == from && *answers < DELAYS.len();
            *answers += usize::from(allowed);
            return allowed;
        }
        if self.order.len() >= MAX_HELLOS
            && let Some(oldest) = self.order.pop_front()
        {
            self.answered.remove(&oldest);
        }
        self.answered.insert(random, (from, 1));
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
    order: VecDeque<(Instant, SocketAddr)>,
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

    pub(super) fn take(&mut self, now: Instant, addr: SocketAddr) -> bool {
        while let Some(&(at, old)) = self.order.front()
            && at + self.interval <= now
        {
            self.order.pop_front();
            self.recent.remove(&old);
        }
        let allowed = self.order.len() < self.capacity && self.recent.insert(addr);
        if allowed {
            self.order.push_back((now, addr));
        }
        debug_assert_eq!(self.order.len(), self.recent.len());
        allowed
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
