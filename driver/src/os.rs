//! Code that the runtimes on an operating system share.

#[cfg(feature = "ring")]
mod aead;
mod alarm;
mod clock;
mod test_nodes;
mod udp;

use crate::error::StartError;
#[cfg(feature = "ring")]
pub use aead::RingAead;
pub use alarm::{Alarm, MAX_SLEEP, Timer};
pub use clock::Clock;
use quorate_core::{Config, LockMode, MAX_NAME};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _, UdpSocket};
pub use test_nodes::start_test_nodes;
use tracing::subscriber::NoSubscriber;
pub use udp::Udp;
use zeroize::Zeroizing;

/// Returns the name of this machine, shortened to the maximum length of the `name` of a node.
pub fn host_name() -> String {
    #[cfg(unix)]
    let name = rustix::system::uname().nodename().to_owned();
    #[cfg(not(unix))]
    let name = gethostname::gethostname();
    let mut name = name.to_string_lossy().into_owned();
    while name.len() > MAX_NAME {
        name.pop();
    }
    name
}

/// Validates the settings and prepares a node: its random seed, encryption, and the bound socket. A node without a
/// `name` gets the host name.
///
/// # Errors
/// Invalid settings, an address that cannot be bound, or a failure of the system's random number generator.
pub fn prepare(mut config: Config) -> Result<(crate::runtime::Setup, Udp), StartError> {
    if config.name.is_empty() {
        config.name = host_name();
    }
    config.validate()?;
    let (addr, udp) = if config.locks.mode() == LockMode::Alone {
        let addr = (Ipv4Addr::LOCALHOST, 0).into();
        (addr, Udp::bind(addr).and_then(Udp::close_to_others))
    } else {
        let addr = config.bind_addr()?;
        (addr, Udp::bind(addr))
    };
    let udp = udp.map_err(|error| StartError::Bind { addr, error })?;
    let mut seed = Zeroizing::new([0; 32]);
    fill_random(&mut *seed).map_err(|error| StartError::System {
        what: "random seed",
        error,
    })?;
    let setup = crate::runtime::Setup::new(config, *seed).entropy(fill_random);
    #[cfg(feature = "ring")]
    let setup = setup.aead(Box::new(RingAead));
    Ok((setup, udp))
}

/// Reads the system's random number generator. That can block only early during boot, and never after one call has
/// succeeded.
fn fill_random(bytes: &mut [u8]) -> io::Result<()> {
    Ok(getrandom::fill(bytes)?)
}

/// Runs a function on a new thread for a node. The thread has the caller's subscriber of `tracing`.
///
/// # Errors
/// [`StartError::System`] if the system refuses the thread.
pub fn spawn_thread(run: impl FnOnce() + Send + 'static) -> Result<(), StartError> {
    let dispatch = tracing::dispatcher::get_default(Clone::clone);
    let spawned = std::thread::Builder::new().name("quorate".into()).spawn(move || {
        // Without a subscriber, the thread follows a global one that is set later.
        let _default = (!dispatch.is::<NoSubscriber>()).then(|| tracing::dispatcher::set_default(&dispatch));
        run();
    });
    spawned.map(drop).map_err(|error| StartError::System {
        what: "thread",
        error,
    })
}

/// Resolves a host name with the resolver of the operating system. Blocks for many seconds in the worst case, so it
/// needs a thread that may block.
///
/// # Errors
/// The error of the resolver.
pub fn resolve_blocking(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|addr| addr.ip()).collect())
}

/// Returns the addresses of this machine for a socket that is bound to `any`: the source address of the route to a
/// witness, and then one address of each other interface and family. Other replicas may be on any of these networks.
pub(crate) fn local_ips(any: IpAddr, witness: Option<IpAddr>) -> Vec<IpAddr> {
    let first = source_ip(any, witness);
    let mut addrs = if_addrs::get_if_addrs().unwrap_or_default();
    addrs.retain(|it| it.is_oper_up() && !it.is_loopback() && !it.is_link_local());
    addrs.retain(|it| any.is_ipv6() || it.ip().is_ipv4());
    addrs.sort_by_key(|it| it.ip() != first);
    // An interface can have many IPv6 addresses, and the record has room for few.
    let mut networks = BTreeSet::new();
    addrs.retain(|it| networks.insert((it.name.clone(), it.ip().is_ipv4())));
    let others = addrs
        .iter()
        .map(if_addrs::Interface::ip)
        .filter(|&ip| ip != first);
    [first].into_iter().chain(others).collect()
}

/// Returns the source address of the route to a witness, for a socket that is bound to `any`. If the witness is unknown
/// or on loopback, returns that of the default route. Without one, returns loopback. Sends nothing.
fn source_ip(any: IpAddr, witness: Option<IpAddr>) -> IpAddr {
    // These addresses are reserved for documentation, so they have no route of their own.
    let elsewhere = [
        Ipv4Addr::new(203, 0, 113, 1).into(),
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    ];
    let source_to = |to: IpAddr| {
        let unspecified: IpAddr = if to.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((unspecified, 0)).ok()?;
        socket.connect((to, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let is_link_local = |ip: IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let targets = witness.into_iter().chain(elsewhere);
    targets
        .filter(|to| any.is_ipv6() || to.is_ipv4())
        .filter_map(source_to)
        .find(|&source| !source.is_loopback() && !is_link_local(source))
        .unwrap_or(Ipv4Addr::LOCALHOST.into())
}
