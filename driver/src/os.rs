//! Code that the runtimes on an operating system share.

#[cfg(feature = "ring")]
mod aead;
mod alarm;
mod clock;
mod udp;

use crate::error::StartError;
#[cfg(feature = "ring")]
pub use aead::RingAead;
pub use alarm::{Alarm, MAX_SLEEP, Timer};
#[cfg(feature = "ring")]
use alloc::boxed::Box;
use alloc::vec::Vec;
pub use clock::Clock;
use core::net::IpAddr;
use quorate_core::{Config, MAX_NAME};
use std::io;
use std::net::ToSocketAddrs as _;
pub use udp::Udp;
use zeroize::Zeroizing;

/// Validates the settings and prepares a node: its random seed, encryption, and the bound socket. A node without a
/// `name` gets the host name.
///
/// # Errors
/// Invalid settings, an address that cannot be bound, or a failure of the system's random number generator.
pub fn prepare(mut config: Config) -> Result<(crate::runtime::Setup, Udp), StartError> {
    if config.name.is_empty() {
        #[cfg(unix)]
        let name = rustix::system::uname().nodename().to_owned();
        #[cfg(not(unix))]
        let name = gethostname::gethostname();
        config.name = name.to_string_lossy().into_owned();
        while config.name.len() > MAX_NAME {
            config.name.pop();
        }
    }
    config.validate()?;
    let addr = config.bind_addr()?;
    let udp = Udp::bind(addr).map_err(|error| StartError::Bind { addr, error })?;
    let mut seed = Zeroizing::new([0; 32]);
    getrandom::fill(&mut *seed).map_err(|error| StartError::System {
        what: "random seed",
        error: error.into(),
    })?;
    let setup = crate::runtime::Setup::new(config, *seed);
    #[cfg(feature = "ring")]
    let setup = setup.aead(Box::new(RingAead));
    Ok((setup, udp))
}

/// Resolves a host name with the resolver of the operating system. Blocks for many seconds in the worst case, so it
/// needs a thread that may block.
///
/// # Errors
/// The error of the resolver.
pub fn resolve_blocking(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|addr| addr.ip()).collect())
}
