//! Seeds: the names and addresses where a node looks for members.

use crate::base::{canonical, is_shareable};
use alloc::string::String;
use core::net::{IpAddr, SocketAddr};

/// The port for seeds that have none, if neither `advertise` nor `bind` provides one.
pub const DEFAULT_PORT: u16 = 5000;

/// A parsed entry of `Config::seeds`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Seed {
    /// An IP address and a port.
    Addr(SocketAddr),
    /// A host name to resolve, and the port to use with all of its addresses.
    #[non_exhaustive]
    Name {
        /// The host name, without the port.
        host: String,
        /// The port.
        port: u16,
    },
}

/// The error returned when text is not a valid seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "must be a host name or a unicast IP address (not link-local), with an optional port from 1 to 65535, \
     such as host:5000 or [::1]:5000"
)]
pub struct SeedError;

impl Seed {
    /// Parses `host`, `host:port`, an IPv4 or IPv6 address, `ipv4:port` or `[ipv6]:port`. A seed without a
    /// port gets `default_port`, which is normally [`Config::seed_port`](crate::Config::seed_port).
    ///
    /// # Errors
    /// [`SeedError`] if the text is none of these, if the port is not 1 to 65535, or if the address is
    /// link-local or not unicast.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, SeedError> {
        if let Ok(addr) = text.parse() {
            return Self::from_addr(addr);
        }
        if let Some(ip) = parse_ip(text) {
            return Self::from_addr(SocketAddr::new(ip, default_port));
        }

        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| SeedError)?),
            None => (text, default_port),
        };
        if port == 0 || !is_host_name(host) {
            return Err(SeedError);
        }

        Ok(Self::Name {
            host: String::from(host),
            port,
        })
    }

    fn from_addr(addr: SocketAddr) -> Result<Self, SeedError> {
        let addr = canonical(addr);
        if addr.port() == 0 || !is_shareable(addr.ip()) {
            return Err(SeedError);
        }
        Ok(Self::Addr(addr))
    }
}

/// Parses an IP address, with or without the brackets of IPv6.
pub(crate) fn parse_ip(text: &str) -> Option<IpAddr> {
    text.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

/// Returns whether a seed names SRV records, as in `_orders._udp.example` or `dnssrv+_orders._udp.example`.
pub(super) fn is_srv_name(seed: &str) -> bool {
    let name = seed.rsplit(['+', '/']).next().unwrap_or(seed);
    let (service, rest) = name.split_once('.').unwrap_or_default();
    service.starts_with('_') && rest.starts_with('_')
}

fn is_host_name(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    if name.len() > 253 || !name.split('.').all(is_label) {
        return false;
    }

    // A name of only digits and dots is a mistyped IPv4 address, which would never resolve.
    !name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

fn is_label(label: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    (1..=63).contains(&label.len()) && label.bytes().all(is_allowed)
}
