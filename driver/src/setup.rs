//! The inputs of a new node.

use quorate_core::{AeadProvider, Config, ConfigError, Instant, Locks, WallTime, WitnessUrl};
use quorate_witness::{AnyWitness, Witness};
use std::{fmt, mem};
use zeroize::Zeroizing;

/// Fills a buffer with secret random bytes.
pub(crate) type EntropySource = fn(&mut [u8]) -> std::io::Result<()>;

/// Everything that a node needs, except for an [`Io`](crate::runtime::Io).
pub struct Setup {
    config: Config,
    seed: Zeroizing<[u8; 32]>,
    pub(crate) entropy: Option<EntropySource>,
    aead: Option<Box<dyn AeadProvider>>,
    witness: Option<AnyWitness>,
    /// Whether the node comes from `start_test_nodes`.
    pub(crate) is_test_node: bool,
    #[cfg(feature = "simulation")]
    simulated: bool,
    #[cfg(feature = "testing")]
    filter: Option<crate::testing::PacketFilter>,
}

impl fmt::Debug for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The seed is as secret as the keys derived from it.
        f.debug_struct("Setup")
            .field("config", &self.config)
            .field("aead", &self.aead)
            .finish_non_exhaustive()
    }
}

impl Setup {
    /// Creates a setup from the settings and a random seed.
    ///
    /// The node's id, its keys and all other random values come from the seed, so it must be new at every
    /// start. Outside a simulator, also set [`entropy`](Self::entropy).
    pub fn new(config: Config, seed: [u8; 32]) -> Self {
        Self {
            config,
            seed: Zeroizing::new(seed),
            entropy: None,
            aead: None,
            witness: None,
            is_test_node: false,
            #[cfg(feature = "simulation")]
            simulated: false,
            #[cfg(feature = "testing")]
            filter: None,
        }
    }

    /// Sets a function that fills a buffer with secret random bytes. `prepare` sets the operating system's
    /// generator.
    ///
    /// The driver calls it before the first handshake and then every second, so it must not block. If it
    /// fails, the node logs a warning and keeps running. Without an entropy source, a memory dump can be used
    /// to decrypt all traffic recorded since the start.
    #[must_use]
    pub fn entropy(mut self, source: fn(&mut [u8]) -> std::io::Result<()>) -> Self {
        self.entropy = Some(source);
        self
    }

    /// Encrypts with this implementation of ChaCha20-Poly1305 instead of the core's own.
    #[must_use]
    pub fn aead(mut self, aead: Box<dyn AeadProvider>) -> Self {
        self.aead = Some(aead);
        self
    }

    /// Uses this witness.
    ///
    /// A URL in the `locks` setting then merely names the witness, so that nodes with different witnesses
    /// quarantine each other. Any other value of `locks` is replaced with the URL `custom:`.
    #[must_use]
    pub fn witness(mut self, witness: impl Witness) -> Self {
        if self.config.locks.witness_url().is_none() {
            self.config.locks = Locks::witness("custom:");
        }
        self.witness = Some(AnyWitness::new(witness));
        self
    }

    /// Returns the witness that was set, or else opens the one named in the settings. In that case, the URL
    /// is replaced with its normal form, which nodes compare and which contains no password.
    pub(crate) fn take_witness(&mut self) -> Result<Option<AnyWitness>, ConfigError> {
        if self.witness.is_some() {
            return Ok(self.witness.take());
        }
        let Some(url) = self.config.locks.witness_url() else {
            return Ok(None);
        };
        let Some(kind) = url.kind() else {
            return Ok(None);
        };

        // The normal form encodes white space, after which the node's own validation would miss it.
        self.config.validate()?;

        // Name only the kind in the error, because any part of a malformed URL could belong to a password.
        let refused = |error| ConfigError::one("witness", format_args!("{kind}:.."), error);
        let witness = AnyWitness::open(url.expose()).map_err(refused)?;

        self.config.locks = Locks::witness(WitnessUrl::from_name(witness.name()));
        Ok(Some(witness))
    }

    /// Replaces encryption with a checksum, as [`Node::simulated`](quorate_core::Node::simulated) does.
    /// Requires the `simulation` feature.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub const fn simulated(mut self) -> Self {
        self.simulated = true;
        self
    }

    /// Returns the settings.
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// Creates the node, which takes the settings and the cipher out of this setup.
    pub(crate) fn node(&mut self, now: Instant, wall: WallTime) -> Result<quorate_core::Node, ConfigError> {
        let config = mem::take(&mut self.config);

        #[cfg(feature = "simulation")]
        if self.simulated {
            return quorate_core::Node::simulated(config, *self.seed, now, wall);
        }

        match self.aead.take() {
            Some(aead) => quorate_core::Node::with_aead(config, *self.seed, now, wall, aead),
            None => quorate_core::Node::new(config, *self.seed, now, wall),
        }
    }

    /// Passes every outgoing datagram through a filter. Requires the `testing` feature.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn filter(mut self, filter: crate::testing::PacketFilter) -> Self {
        self.filter = Some(filter);
        self
    }

    #[cfg(feature = "testing")]
    pub(crate) fn into_filter(self) -> Option<crate::testing::PacketFilter> {
        self.filter
    }
}
