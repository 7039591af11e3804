//! The Noise `NNpsk0` handshake (Perrin, "The Noise Protocol Framework", revision 34, section 9). It is run
//! by `snow`, with this crate's primitives.

use super::{Primitives, primitives};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;
use snow::params::NoiseParams;
use snow::resolvers::CryptoResolver;
use snow::{Builder, HandshakeState};
use zeroize::{Zeroize as _, Zeroizing};

const NAME: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
/// Length of the ephemeral public key at the beginning of each message.
pub(crate) const EPHEMERAL_LEN: usize = 32;
/// Length of a message without its payload: the ephemeral public key and the tag.
pub(crate) const MESSAGE_OVERHEAD: usize = EPHEMERAL_LEN + 16;

/// The part that a node plays in a handshake.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Initiator,
    Responder,
}

/// A handshake in progress.
pub(crate) struct Noise {
    /// Always one element. Unlike a `Box`, a `Vec` lets safe code overwrite the memory of a dropped value.
    state: Vec<HandshakeState>,
}

impl Drop for Noise {
    fn drop(&mut self) {
        // snow does not wipe its chaining key, from which both session keys can be derived.
        self.state.clear();
        self.state.spare_capacity_mut().zeroize();
    }
}

/// The result of a completed handshake. The keys are wiped on drop.
pub(crate) struct SplitKeys {
    /// Encrypts the initiator's datagrams.
    pub(crate) initiator: Zeroizing<[u8; 32]>,
    /// Encrypts the responder's datagrams.
    pub(crate) responder: Zeroizing<[u8; 32]>,
    /// Identifies the handshake. It is the same on both sides, and unique to each handshake.
    pub(crate) hash: [u8; 32],
}

impl fmt::Debug for Noise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Noise")
    }
}

impl Noise {
    pub(super) fn new(
        primitives: Primitives,
        side: Side,
        mut secret: [u8; 32],
        psk: &[u8; 32],
        prologue: &[u8],
    ) -> Option<Self> {
        let resolver: Box<dyn CryptoResolver + Send> = match primitives {
            Primitives::Real => Box::new(primitives::Resolver::new(&secret)),
            #[cfg(feature = "simulation")]
            Primitives::Simulated => Box::new(super::simulated::Resolver::new(&secret)),
        };
        secret.zeroize();

        let params: NoiseParams = NAME.parse().ok()?;
        let builder = Builder::with_resolver(params, resolver)
            .psk(0, psk)
            .ok()?
            .prologue(prologue)
            .ok()?;
        let state = match side {
            Side::Initiator => builder.build_initiator(),
            Side::Responder => builder.build_responder(),
        };

        Some(Self {
            state: alloc::vec![state.ok()?],
        })
    }

    fn state(&mut self) -> &mut HandshakeState {
        &mut self.state[0]
    }

    /// Appends the next message to `out`.
    pub(crate) fn write(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let start = out.len();
        out.resize(start + payload.len() + MESSAGE_OVERHEAD, 0);
        let written = self.state().write_message(payload, &mut out[start..]);
        self.wipe_psk();

        if written.is_err() {
            out.truncate(start);
            return None;
        }
        Some(())
    }

    /// Reads the next message into `payload`, which must be exactly as long as the message's payload.
    pub(crate) fn read(&mut self, message: &[u8], payload: &mut [u8]) -> Option<()> {
        if message.len() != payload.len() + MESSAGE_OVERHEAD {
            return None;
        }

        let read = self.state().read_message(message, payload).ok()?;
        self.wipe_psk();
        (read == payload.len()).then_some(())
    }

    /// Overwrites snow's copy of the pre-shared key, which only the pattern's first message needs.
    fn wipe_psk(&mut self) {
        // Fails only if the length is not 32.
        let _ = self.state().set_psk(0, &[0; 32]);
    }

    /// Returns the session keys, or `None` unless both messages have been exchanged.
    pub(crate) fn split(mut self) -> Option<SplitKeys> {
        if !self.state().is_handshake_finished() {
            return None;
        }

        let hash = self.state().get_handshake_hash().try_into().ok()?;
        let (initiator, responder) = self.state().dangerously_get_raw_split();
        Some(SplitKeys {
            initiator: Zeroizing::new(initiator),
            responder: Zeroizing::new(responder),
            hash,
        })
    }
}
