//! The network. Host N is a namespace with the subnet 10.77.N.0/24. The sandbox is the router between them.

use super::sandbox::{execute, tool};
use super::{postgres, staging};
use anyhow::Context as _;
use std::net::Ipv4Addr;
use std::process::Command;

pub(super) const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
pub(super) const PORT: u16 = 5000;

/// One direction between two hosts: the sender and the receiver.
pub(super) type Link = (usize, usize);

pub(super) fn create() -> anyhow::Result<()> {
    let mut script = "echo 1 >/proc/sys/net/ipv4/ip_forward; ip link set lo up".to_owned();
    for host in 0..=staging::HOST {
        // Without `gso_max_segs`, a batch of datagrams would pass the router as one packet.
        script += &format!(
            "
            ip netns add host{host}
            ip link add to{host} type veth peer name eth0 netns host{host} gso_max_segs 1
            ip address add 10.77.{host}.1/24 dev to{host}
            ip link set to{host} up"
        );
    }
    execute(tool("sh").args(["-ec", &script])).context("failed to create the network")?;
    filter(&[], 0)
}

/// Returns a command that runs its arguments on a host, with no intermediate process.
pub(super) fn on_host(host: usize) -> Command {
    let mut command = tool("nsenter");
    command.arg(format!("--net=/run/netns/host{host}"));
    command
}

/// Replaces a host's address with the next one in its subnet.
pub(super) fn next_address(host: usize, old: Option<Ipv4Addr>) -> anyhow::Result<Ipv4Addr> {
    let next = old.map(|ip| ip.octets()[3] + 1).filter(|&next| next < 255);
    let ip = Ipv4Addr::new(10, 77, host.try_into()?, next.unwrap_or(2));
    let script = format!(
        "ip link set lo up
        ip link set eth0 up
        ip address flush dev eth0
        ip address add {ip}/24 dev eth0
        ip route replace default via 10.77.{host}.1"
    );
    execute(on_host(host).args(["sh", "-ec", &script]))
        .with_context(|| format!("failed to give host {host} the address {ip}"))?;
    Ok(ip)
}

/// Replaces the router's rules for dropping datagrams.
pub(super) fn filter(cuts: &[Link], loss_percent: u8) -> anyhow::Result<()> {
    let mut rules = "add table ip chaos
        add chain ip chaos faults { type filter hook forward priority 0; }
        flush chain ip chaos faults\n"
        .to_owned();
    for (from, to) in cuts {
        rules += &format!("add rule ip chaos faults iifname to{from} oifname to{to} drop\n");
    }
    if loss_percent > 0 {
        rules += &format!("add rule ip chaos faults numgen random mod 100 < {loss_percent} drop\n");
    }
    execute(tool("nft").arg(rules))
}

/// Sets which hosts can't reach the witness.
pub(super) fn cut_witness(hosts: &[usize]) -> anyhow::Result<()> {
    let mut rules = "add chain ip chaos witness { type filter hook input priority 0; }
        flush chain ip chaos witness\n"
        .to_owned();
    for host in hosts {
        rules += &format!(
            "add rule ip chaos witness iifname to{host} tcp dport {} drop\n",
            postgres::PORT
        );
    }
    execute(tool("nft").arg(rules))
}
