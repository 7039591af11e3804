//! Seeds: the names and addresses where a node looks for members.

use crate::base::{canonical, is_shareable};
use alloc::string::String;
use core::net::{IpAddr, SocketAddr};

/// The port of a seed without one, if neither `advertise` nor `bind` has a port.
pub const DEFAULT_PORT: u16 = 5000;

/// A parsed entry of `Config::seeds`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Seed {
    /// An IP address and a port.
    Addr(SocketAddr),
    /// A host name to resolve, and the port to use with all of its addresses.
    Name {
        /// The host name, without the port.
        host: String,
        /// The port.
        port: u16,
    },
}

/// The text is not a valid seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "must be host, host:port, a unicast address, or [IPv6]:port, not link-local, with a port of 1 to 65535"
)]
pub struct SeedError;

impl Seed {
    /// Parses `host`, `host:port`, an IPv4 or IPv6 address, `ipv4:port` or `[ipv6]:port`. A seed without a port
    /// gets `default_port`, which is normally [`Config::seed_port`](crate::Config::seed_port).
    ///
    /// # Errors
    /// [`SeedError`] if the text is none of these, if the port is not 1 to 65535, or if the address is link-local or
    /// not unicast.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, SeedError> {
        let addr = |addr: SocketAddr| {
            let addr = canonical(addr);
            if addr.port() != 0 && is_shareable(addr.ip()) {
                Ok(Self::Addr(addr))
            } else {
                Err(SeedError)
            }
        };
        if let Ok(found) = text.parse() {
            return addr(found);
        }
        if let Ok(ip) = text
            .trim_start_matches('[')
            .trim_end_matches(']')
            .parse::<IpAddr>()
        {
            return addr(SocketAddr::new(ip, default_port));
        }
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| SeedError)?),
            None => (text, default_port),
        };
        let label = |l: &str| {
            !l.is_empty()
                && l.len() <= 63
                && l.bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
        };
        let name = host.strip_suffix('.').unwrap_or(host);
        if port == 0 || name.len() > 253 || !name.split('.').all(label) {
            return Err(SeedError);
        }
        // Only digits and dots: a mistyped IPv4 address, which could never be resolved.
        if name.bytes().all(|b| b.is_ascii_digit() || b == b'.') {
            return Err(SeedError);
        }
        Ok(Self::Name {
            host: String::from(host),
            port,
        })
    }
}
