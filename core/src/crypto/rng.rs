//! Randomness. Everything is derived from the 32 bytes that `Node::new` receives. Ephemeral keys also depend
//! on the bytes passed to `Node::add_entropy`.
//!
//! No generator stores those bytes. Each starts from a key derived from them by a one-way function, so one
//! generator's memory reveals nothing about the others, and in particular nothing about ephemeral keys.

use crate::base::Duration;
use crate::crypto::derive;
use chacha20::{ChaCha8Rng, ChaCha20Rng};
use rand_core::{Rng as _, SeedableRng as _};
use zeroize::Zeroize as _;

/// The components that draw random numbers. Each has its own stream, so that adding a draw to one does not
/// change the numbers that the others get.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stream {
    Identity = 1,
    Session = 2,
    Discovery = 3,
    Membership = 4,
    Messaging = 5,
    Consensus = 6,
}

/// Spreads a number over 64 bits (the finalizer of SplitMix64: Steele, Lea, Flood 2014). The result is
/// neither random nor secret.
pub(crate) const fn scramble(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// A generator for numbers that need not stay secret after use: jitter, shuffles, indexes and epochs.
#[derive(Debug)]
pub(crate) struct Rng(ChaCha8Rng);

impl Rng {
    pub(crate) fn new(seed: &[u8; 32], stream: Stream) -> Self {
        let key = derive(seed, "quorate v1 stream", &[stream as u8]);
        Self(ChaCha8Rng::from_seed(key))
    }

    pub(crate) fn u32(&mut self) -> u32 {
        self.0.next_u32()
    }

    pub(crate) fn u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Draws uniformly from `0..bound`, or returns 0 if `bound` is 0.
    ///
    /// This is Lemire's method (2019) without the rejection step. The bias is below 2^-32 for every bound
    /// used here.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.u64()) * u128::from(bound)) >> 64) as u64
    }

    /// Draws a duration below `bound`.
    pub(crate) fn duration_below(&mut self, bound: Duration) -> Duration {
        let bound = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.below(bound))
    }

    pub(crate) fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut out = [0; N];
        self.0.fill_bytes(&mut out);
        out
    }

    /// Shuffles in place (Durstenfeld's version of Fisher-Yates).
    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            let chosen = self.below(last as u64 + 1) as usize;
            items.swap(last, chosen);
        }
    }
}

/// The generator for ephemeral keys. It replaces its own key after every draw, so its memory does not reveal
/// earlier keys (Bernstein, "Fast-key-erasure random-number generators", 2017).
pub(crate) struct KeyRng([u8; 32]);

impl KeyRng {
    pub(crate) fn new(seed: &[u8; 32]) -> Self {
        Self(derive(seed, "quorate v1 ephemeral keys", &[]))
    }

    /// Mixes fresh randomness into the key, so that copies of the seed or of an earlier key cannot predict
    /// later draws. Such copies are unavoidable: each move of a value leaves its old bytes behind.
    pub(crate) fn add_entropy(&mut self, entropy: &[u8; 32]) {
        self.0 = derive(&self.0, "quorate v1 entropy", entropy);
    }

    /// Draws 32 secret bytes.
    pub(crate) fn draw(&mut self) -> [u8; 32] {
        // The first 32 bytes of the stream become the next key, and are never handed out.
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
