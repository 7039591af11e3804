//! Address normalization, and the rule for which addresses members may share.

use core::net::{IpAddr, SocketAddr};

/// Returns the form in which addresses are stored and compared.
///
/// IPv4-mapped addresses become plain IPv4. IPv6 addresses lose their flow label and scope, because frames do
/// not carry them.
pub(crate) const fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Returns whether an address means the same to every member. A link-local address, for example, is only
/// meaningful together with one machine's interface.
pub(crate) fn is_shareable(ip: IpAddr) -> bool {
    let is_link_scoped = match ip {
        IpAddr::V4(v4) => v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !is_link_scoped && !ip.is_unspecified() && !ip.is_multicast()
}
