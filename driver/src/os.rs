//! Code shared by the runtimes that run on an operating system.

#[cfg(feature = "ring")]
mod aead;
mod clock;
mod lazy_timer;
mod test_nodes;
mod udp;

use crate::error::StartError;
use crate::setup::Setup;
use crate::sync::{Mutex, lock};
#[cfg(feature = "ring")]
pub use aead::RingAead;
pub use clock::Clock;
pub use lazy_timer::{LazyTimer, MAX_SLEEP, Timer};
use quorate_core::{Config, LockMode, MAX_NAME};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _, UdpSocket};
pub use test_nodes::start_test_nodes;
use tracing::subscriber::NoSubscriber;
pub use udp::{Udp, bind_or_ipv4};
use zeroize::Zeroizing;

/// Returns this machine's host name, truncated to the maximum length of a node's `name`.
pub fn host_name() -> String {
    #[cfg(unix)]
    let name = rustix::system::uname().nodename().to_owned();
    #[cfg(not(unix))]
    let name = gethostname::gethostname();

    // Remove whole characters, because the limit is in bytes and may fall inside one.
    let mut name = name.to_string_lossy().into_owned();
    while name.len() > MAX_NAME {
        name.pop();
    }
    name
}

/// Validates the settings, and prepares what a node needs: a random seed, encryption, and a bound socket.
///
/// A node without a `name` gets the host name.
///
/// # Errors
/// Invalid settings, a socket that cannot be set up, or a failure of the system's random number generator.
pub fn prepare(mut config: Config) -> Result<(Setup, Udp), StartError> {
    if config.name.is_empty() {
        config.name = host_name();
    }
    config.validate()?;

    // A node that is alone has no peers, so it ignores `bind` and accepts datagrams from nobody else.
    let udp = if config.locks.mode() == LockMode::Alone {
        Udp::bind((Ipv4Addr::LOCALHOST, 0).into())?.close_to_others()?
    } else {
        Udp::bind(config.bind_addr()?)?
    };

    let mut seed = Zeroizing::new([0; 32]);
    fill_random(&mut *seed).map_err(|error| StartError::System {
        what: "random seed",
        error,
    })?;

    let setup = Setup::new(config, *seed).entropy(fill_random);
    #[cfg(feature = "ring")]
    let setup = setup.aead(Box::new(RingAead));
    Ok((setup, udp))
}

/// Reads the system's random number generator. That can block only early during boot, and never after one
/// call has succeeded.
fn fill_random(bytes: &mut [u8]) -> io::Result<()> {
    Ok(getrandom::fill(bytes)?)
}

/// Runs a function on a new thread for a node. The thread inherits the caller's `tracing` subscriber.
///
/// # Errors
/// [`StartError::System`] if the system refuses the thread.
pub fn spawn_thread(run: impl FnOnce() + Send + 'static) -> Result<(), StartError> {
    let dispatch = tracing::dispatcher::get_default(Clone::clone);
    let spawned = std::thread::Builder::new().name("quorate".into()).spawn(move || {
        // If the caller has no subscriber, set none, so that the thread picks up a global one that is
        // installed later.
        let _default = if dispatch.is::<NoSubscriber>() {
            None
        } else {
            Some(tracing::dispatcher::set_default(&dispatch))
        };
        run();
    });

    match spawned {
        Ok(_) => Ok(()),
        Err(error) => Err(StartError::System {
            what: "thread",
            error,
        }),
    }
}

/// Resolves a host name with the system resolver, on a new thread. The future works on any executor.
///
/// A runtime's blocking pool would not do: the application can fill it, and tokio's panics if the system
/// refuses a thread.
///
/// # Errors
/// The resolver's error, or the system's if it refuses the thread. Also fails if this process already has 32
/// unfinished lookups of the same name.
///
/// # Cancel safety
/// If the future is dropped, the thread finishes its lookup and discards the result.
pub async fn resolve(host: String) -> io::Result<Vec<IpAddr>> {
    let pending = PendingLookup::register(host)?;
    let (sender, receiver) = async_channel::bounded(1);
    let look_up = move || {
        let answer = (pending.host.as_str(), 0).to_socket_addrs();
        drop(pending);

        // This fails only if the caller has stopped waiting.
        let _ = sender.try_send(answer);
    };

    let spawned = std::thread::Builder::new()
        .name("quorate-dns".into())
        .spawn(look_up);
    if let Err(error) = spawned {
        let message = format!("failed to spawn the resolver thread: {error}");
        return Err(io::Error::new(error.kind(), message));
    }

    let addrs = receiver.recv().await.map_err(io::Error::other)??;
    Ok(addrs.map(|addr| addr.ip()).collect())
}

/// Maximum number of threads that look up the same name. A thread cannot be cancelled, so without a limit, a
/// resolver that hangs would use up the process's threads.
const MAX_PENDING_LOOKUPS: usize = 32;

/// The name of each lookup in this process whose thread is still running.
static PENDING_LOOKUPS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// An entry in [`PENDING_LOOKUPS`], which is removed when this value is dropped.
struct PendingLookup {
    host: String,
}

impl PendingLookup {
    fn register(host: String) -> io::Result<Self> {
        let mut hosts = lock(&PENDING_LOOKUPS);
        if hosts.iter().filter(|other| **other == host).count() >= MAX_PENDING_LOOKUPS {
            return Err(io::Error::other(format!(
                "{MAX_PENDING_LOOKUPS} earlier lookups of this name are still waiting for the system resolver"
            )));
        }

        hosts.push(host.clone());
        Ok(Self { host })
    }
}

impl Drop for PendingLookup {
    fn drop(&mut self) {
        let mut hosts = lock(&PENDING_LOOKUPS);
        if let Some(index) = hosts.iter().position(|host| *host == self.host) {
            hosts.swap_remove(index);
        }
    }
}

/// Returns this machine's addresses, for a socket that is bound to the wildcard address `any`.
///
/// The source address of the route to the witness comes first, followed by one address for each other
/// interface and family. Other replicas may be on any of these networks.
pub(crate) fn local_ips(any: IpAddr, witness: Option<IpAddr>) -> Vec<IpAddr> {
    let mut addrs = Vec::new();
    for interface in if_addrs::get_if_addrs().unwrap_or_default() {
        let is_usable = interface.is_oper_up() && !interface.is_loopback() && !interface.is_link_local();
        if is_usable && (any.is_ipv6() || interface.ip().is_ipv4()) {
            addrs.push(InterfaceAddr {
                ip: interface.ip(),
                interface: interface.name,
            });
        }
    }
    rank_ips(source_ip(any, witness), addrs)
}

/// One address of a network interface.
struct InterfaceAddr {
    interface: String,
    ip: IpAddr,
}

impl InterfaceAddr {
    /// Returns whether this looks like the gateway of a network of containers or virtual machines, which other
    /// hosts rarely reach. No system marks those, so this goes by the default names and addresses.
    fn is_local_bridge(&self) -> bool {
        const PREFIXES: [&str; 9] = [
            "br-",
            "cni",
            "docker",
            "incusbr",
            "lxcbr",
            "lxdbr",
            "podman",
            "vEthernet",
            "virbr",
        ];

        // Docker hands out the networks 172.17.0.0/16 to 172.31.0.0/16, whatever their bridges are called.
        let is_docker_gateway =
            matches!(self.ip, IpAddr::V4(ip) if matches!(ip.octets(), [172, 17..=31, 0, 1]));
        is_docker_gateway || PREFIXES.iter().any(|prefix| self.interface.starts_with(prefix))
    }
}

/// Returns `first`, and then one address for each other interface and family. Local bridges come last, because
/// the witness record has room for only a few addresses.
fn rank_ips(first: IpAddr, mut addrs: Vec<InterfaceAddr>) -> Vec<IpAddr> {
    // Move `first` to the front, so that it is the one that represents its interface.
    addrs.sort_by_key(|addr| (addr.ip != first, addr.is_local_bridge()));

    let mut ips = vec![first];
    let mut networks = BTreeSet::new();
    for InterfaceAddr { interface, ip } in addrs {
        let is_new_network = networks.insert((interface, ip.is_ipv4()));
        if is_new_network && ip != first {
            ips.push(ip);
        }
    }
    ips
}

/// Returns the source address of the route to the witness, for a socket that is bound to the wildcard address
/// `any`.
///
/// If the witness is unknown or on loopback, this falls back to the default route, and then to loopback.
fn source_ip(any: IpAddr, witness: Option<IpAddr>) -> IpAddr {
    // These addresses are reserved for documentation, so they have no route of their own.
    let elsewhere = [
        Ipv4Addr::new(203, 0, 113, 1).into(),
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    ];
    let is_link_local = |ip: IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());

    witness
        .into_iter()
        .chain(elsewhere)
        .filter(|to| any.is_ipv6() || to.is_ipv4())
        .filter_map(route_source)
        .find(|&source| !source.is_loopback() && !is_link_local(source))
        .unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns the source address that the system would use to reach `to`. Sends nothing.
fn route_source(to: IpAddr) -> Option<IpAddr> {
    let unspecified: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };

    // Connecting a UDP socket only looks up the route.
    let socket = UdpSocket::bind((unspecified, 0)).ok()?;
    socket.connect((to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranked(first: &str, addrs: &[(&str, &str)]) -> Vec<String> {
        let addrs = addrs.iter().map(|(interface, ip)| InterfaceAddr {
            interface: interface.to_string(),
            ip: ip.parse().unwrap(),
        });
        let ips = rank_ips(first.parse().unwrap(), addrs.collect());
        ips.iter().map(IpAddr::to_string).collect()
    }

    #[test]
    fn hanging_name_takes_a_bounded_number_of_threads() {
        let register = |host: &str| PendingLookup::register(host.to_owned());
        let mut hanging: Vec<_> = (0..MAX_PENDING_LOOKUPS)
            .map(|_| register("hangs.test").unwrap())
            .collect();

        assert!(register("hangs.test").is_err());
        assert!(register("bystander.test").is_ok());

        hanging.pop();
        assert!(register("hangs.test").is_ok());
    }

    #[test]
    fn container_bridges_come_after_other_interfaces() {
        let addrs = [
            ("virbr0", "192.168.122.1"),
            ("eth0", "198.51.100.7"),
            ("backend", "172.18.0.1"),
            ("wg0", "10.8.0.1"),
            ("eth1", "172.18.3.9"),
        ];
        assert_eq!(
            ranked("198.51.100.7", &addrs),
            [
                "198.51.100.7",
                "10.8.0.1",
                "172.18.3.9",
                "192.168.122.1",
                "172.18.0.1"
            ]
        );
    }

    #[test]
    fn each_interface_is_listed_once_for_each_family() {
        let addrs = [
            ("docker0", "172.17.0.1"),
            ("eth0", "2001:db8::1"),
            ("eth0", "2001:db8::2"),
            ("docker0", "172.17.0.2"),
            ("eth0", "10.0.0.1"),
        ];
        assert_eq!(
            ranked("172.17.0.2", &addrs),
            ["172.17.0.2", "2001:db8::1", "10.0.0.1"]
        );
    }
}
