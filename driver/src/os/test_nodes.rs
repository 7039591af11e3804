//! A cluster in one process, for tests.

use super::{Udp, prepare};
use crate::cluster::Cluster;
use crate::error::StartError;
use crate::setup::Setup;
use quorate_core::{Config, Locks, Role, SecretKey};
use quorate_witness::Memory;

/// Implements a runtime's `start_test_nodes`. `launch` runs one node on that runtime.
///
/// # Errors
/// The errors of [`prepare`] and `launch`.
pub async fn start_test_nodes(
    config: Config,
    count: usize,
    launch: impl Fn(Setup, Udp) -> Result<Cluster, StartError>,
) -> Result<Vec<Cluster>, StartError> {
    let key = SecretKey::generate().map_err(|error| StartError::System {
        what: "random key",
        error,
    })?;
    let config = config
        .key(key)
        .locks(Locks::witness("memory:"))
        .role(Role::Eligible)
        .bind("127.0.0.1:0")
        .advertise(None);
    let config = config.tune(|tuning| {
        let max_members = tuning.max_members.max(count);
        tuning.max_members(max_members)
    });

    // A released witness lets the new cluster grant locks without waiting for earlier leases.
    let witness = Memory::released();
    let mut nodes: Vec<Cluster> = Vec::new();
    for number in 0..count {
        let mut config = config.clone().name(format!("node-{number}"));
        config.seeds = match nodes.first() {
            Some(first) => vec![first.local_addr().to_string()],
            None => Vec::new(),
        };

        let (mut setup, udp) = prepare(config)?;
        setup.is_test_node = true;
        nodes.push(launch(setup.witness(witness.clone()), udp)?);
    }

    for node in &nodes {
        node.wait_until_complete(count).await;
    }
    Ok(nodes)
}
