//! A datagram's remote and local addresses.

use core::net::{IpAddr, SocketAddr};

/// The addresses between which a datagram travels.
///
/// A multihomed machine must reply from the address on which it received the datagram. Neither the peer nor
/// any firewall along the way accepts a reply from another address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Path {
    /// The peer's address.
    pub remote: SocketAddr,
    /// This machine's address, or `None` if it is unknown or the OS should choose it.
    pub local: Option<IpAddr>,
}

impl From<SocketAddr> for Path {
    fn from(remote: SocketAddr) -> Self {
        Self { remote, local: None }
    }
}
