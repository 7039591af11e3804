//! Chooses the cryptography for TLS.
//!
//! rustls can only infer a provider if exactly one is compiled in, and Cargo unifies features across the
//! whole program. So the witnesses enable none unless the application asks for it, and they never install the
//! process's default, which is the application's to choose.

use crate::Error;
use rustls::crypto::CryptoProvider;
use std::sync::Arc;

/// Returns the process's default provider, or else the one that a feature selects.
///
/// The error follows the words "must be". Only [`AnyWitness::open`](crate::AnyWitness::open) can run into it,
/// because a provider cannot be uninstalled.
pub(crate) fn get() -> Result<Arc<CryptoProvider>, Error> {
    let installed = CryptoProvider::get_default().cloned();
    let provider = installed.or_else(|| from_features().map(Arc::new));
    provider.ok_or_else(|| {
        Error::new(
            "used with a TLS provider: enable quorate's tls-ring or tls-aws-lc-rs feature, \
             or call rustls's CryptoProvider::install_default before starting the node",
        )
    })
}

#[cfg(feature = "tls-aws-lc-rs")]
fn from_features() -> Option<CryptoProvider> {
    Some(rustls::crypto::aws_lc_rs::default_provider())
}

#[cfg(all(feature = "tls-ring", not(feature = "tls-aws-lc-rs")))]
fn from_features() -> Option<CryptoProvider> {
    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange, but the application asked for it"
    )]
    Some(rustls::crypto::ring::default_provider())
}

#[cfg(not(any(feature = "tls-ring", feature = "tls-aws-lc-rs")))]
fn from_features() -> Option<CryptoProvider> {
    None
}
