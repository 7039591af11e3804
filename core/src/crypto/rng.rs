//! Randomness. Everything is derived from the 32 bytes that `Node::new` receives. Ephemeral keys also depend on the
//! bytes passed to `Node::add_entropy`.
//!
//! No generator stores these bytes. Each one starts with a key that is derived from them one-way. So the memory of a
//! generator reveals nothing about the other ones, above all nothing about ephemeral keys.

use crate::base::Duration;
use crate::crypto::derive;
use chacha20::{ChaCha8Rng, ChaCha20Rng};
use rand_core::{Rng as _, SeedableRng as _};
use zeroize::Zeroize as _;

/// The parts that draw random numbers. Each has its own stream, so that a new draw in one part does not change the
/// numbers of another one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stream {
    Identity = 1,
    Session = 2,
    Discovery = 3,
    Membership = 4,
    Messaging = 5,
    Consensus = 6,
}

/// Spreads a number over 64 bits (the finalizer of SplitMix64: Steele, Lea, Flood 2014). The result is neither random
/// nor secret.
pub(crate) const fn scramble(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Random numbers that may become known after their use: jitter, shuffles, indexes, epochs.
#[derive(Debug)]
pub(crate) struct Rng(ChaCha8Rng);

impl Rng {
    pub(crate) fn new(seed: &[u8; 32], stream: Stream) -> Self {
        Self(ChaCha8Rng::from_seed(derive(
            seed,
            "quorate v1 stream",
            &[stream as u8],
        )))
    }

    pub(crate) fn u32(&mut self) -> u32 {
        self.0.next_u32()
    }

    pub(crate) fn u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Draws uniformly from `0..bound`; 0 if `bound` is 0. This is the method of Lemire (2019) without its rejection
    /// step: the bias is below 2^-32 for every bound used here.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.u64()) * u128::from(bound)) >> 64) as u64
    }

    /// Draws a duration below `bound`.
    pub(crate) fn duration_below(&mut self, bound: Duration) -> Duration {
        Duration::from_nanos(self.below(u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX)))
    }

    pub(crate) fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut out = [0; N];
        self.0.fill_bytes(&mut out);
        out
    }

    /// Shuffles in place (Fisher and Yates, in Durstenfeld's form).
    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for i in (1..items.len()).rev() {
            let j = self.below(i as u64 + 1) as usize;
            items.swap(i, j);
        }
    }
}

/// The generator of ephemeral keys. It replaces its own key after every draw, so its memory does not reveal earlier
/// keys (Bernstein, "Fast-key-erasure random-number generators", 2017).
pub(crate) struct KeyRng([u8; 32]);

impl KeyRng {
    pub(crate) fn new(seed: &[u8; 32]) -> Self {
        Self(derive(seed, "quorate v1 ephemeral keys", &[]))
    }

    /// Mixes fresh randomness into the key, so that copies of the seed or of an earlier key cannot predict later draws.
    /// Such copies are unavoidable: each move of a value leaves its old bytes behind.
    pub(crate) fn add_entropy(&mut self, entropy: &[u8; 32]) {
        self.0 = derive(&self.0, "quorate v1 entropy", entropy);
    }

    /// Draws 32 secret bytes.
    pub(crate) fn draw(&mut self) -> [u8; 32] {
        let mut rng = ChaCha20Rng::from_seed(self.0);
        self.0.zeroize();
        rng.fill_bytes(&mut self.0);
        let mut out = [0; 32];
        rng.fill_bytes(&mut out);
        out
    }
}

impl Drop for KeyRng {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rng_streams_are_independent_and_repeatable() {
        let seed = [7; 32];
        let a: [u8; 16] = Rng::new(&seed, Stream::Session).bytes();
        let b: [u8; 16] = Rng::new(&seed, Stream::Session).bytes();
        let c: [u8; 16] = Rng::new(&seed, Stream::Membership).bytes();
        assert_eq!(a, b);
        assert_ne!(a, c);
    }

    #[test]
    fn drawn_numbers_are_below_bound() {
        let mut rng = Rng::new(&[1; 32], Stream::Membership);
        assert_eq!(rng.below(0), 0);
        for bound in 1..100 {
            assert!(rng.below(bound) < bound);
        }
    }

    #[test]
    fn keys_depend_on_both_seed_and_entropy() {
        let draw = |seed, entropy| {
            let mut rng = KeyRng::new(&[seed; 32]);
            rng.add_entropy(&[entropy; 32]);
            rng.draw()
        };

        assert_eq!(draw(1, 1), draw(1, 1));
        assert_ne!(draw(1, 1), draw(1, 2));
        assert_ne!(draw(1, 1), draw(2, 1));
    }

    #[test]
    fn key_rng_replaces_its_key_after_draw() {
        let mut rng = KeyRng::new(&[9; 32]);
        assert_ne!(rng.0, [9; 32], "the seed itself is not kept");
        let before = rng.0;
        let (a, b) = (rng.draw(), rng.draw());
        assert_ne!(a, b);
        assert_ne!(rng.0, before);
    }
}
