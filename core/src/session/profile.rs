//! This node's version and settings, and how they are compared with a peer's.

use super::message::{NodeInfo, millis};
use crate::base::NodeId;
use crate::config::{Config, LockMode, Role};
use crate::crypto::hash128;
use crate::status::{QuarantineReason, Settings};
use crate::wire::PROTOCOL_VERSIONS;
use alloc::vec::Vec;

/// Returns the highest version in both ranges.
fn common_version(ours: (u8, u8), theirs: (u8, u8)) -> Option<u8> {
    let (our_oldest, our_newest) = ours;
    let (their_oldest, their_newest) = theirs;

    let highest = our_newest.min(their_newest);
    if highest < our_oldest.max(their_oldest) {
        return None;
    }
    Some(highest)
}

/// Returns the settings that differ, compared at the wire format's precision.
fn differences(ours: &Settings, theirs: &Settings) -> Vec<QuarantineReason> {
    // The other settings are only comparable within one lock mode.
    if ours.locks != theirs.locks {
        return [QuarantineReason::LockMode {
            ours: ours.locks,
            theirs: theirs.locks,
        }]
        .into();
    }

    let size = different_number(
        "cluster_size",
        ours.cluster_size.into(),
        theirs.cluster_size.into(),
    );
    let max_ttl = different_number(
        "max_ttl",
        millis(ours.max_ttl).into(),
        millis(theirs.max_ttl).into(),
    );

    let differences = match ours.locks {
        LockMode::ClusterSize => [size, max_ttl],
        LockMode::Voters => [different_names("voters", ours, theirs), max_ttl],
        LockMode::Witness => [different_names("witness", ours, theirs), None],
        LockMode::Off | LockMode::BestEffort | LockMode::Alone => [None, None],
    };
    differences.into_iter().flatten().collect()
}

/// Returns a reason for quarantine if the two values of a numeric setting differ.
fn different_number(name: &'static str, ours: u64, theirs: u64) -> Option<QuarantineReason> {
    (ours != theirs).then_some(QuarantineReason::Setting { name, ours, theirs })
}

/// Returns a reason for quarantine if the digests of the voters' names or of the witness differ.
fn different_names(setting: &'static str, ours: &Settings, theirs: &Settings) -> Option<QuarantineReason> {
    (ours.digest != theirs.digest).then_some(QuarantineReason::Names { setting })
}

/// The description of this node that a handshake carries.
#[derive(Debug)]
pub(super) struct Profile {
    info: NodeInfo,
}

impl Profile {
    pub(super) fn new(config: &Config, id: NodeId) -> Self {
        let info = NodeInfo {
            id,
            versions: PROTOCOL_VERSIONS,
            cluster: hash128("quorate v1 cluster name", config.cluster_name.as_bytes()),
            settings: Settings::of(config),
            role: config.role,
        };
        Self { info }
    }

    pub(super) const fn info(&self) -> &NodeInfo {
        &self.info
    }

    /// Returns the protocol version to use with a process of this cluster, or the reasons to quarantine it.
    pub(super) fn check(&self, peer: &NodeInfo) -> Result<u8, Vec<QuarantineReason>> {
        let mut reasons = Vec::new();

        let ours = self.info.versions;
        let theirs = peer.versions;
        let version = common_version(ours, theirs);
        if version.is_none() {
            reasons.push(QuarantineReason::Version { ours, theirs });
        }

        // An observer without lock settings neither votes nor holds leases, so it fits into any cluster.
        let fits_anywhere =
            |info: &NodeInfo| info.role == Role::Observer && info.settings.locks == LockMode::Off;
        if !fits_anywhere(&self.info) && !fits_anywhere(peer) {
            reasons.extend(differences(&self.info.settings, &peer.settings));
        }

        match version {
            Some(version) if reasons.is_empty() => Ok(version),
            _ => Err(reasons),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::Duration;
    use crate::config::Locks;
    use crate::session::tests::node;
    use alloc::string::{String, ToString as _};

    fn reasons(ours: &Config, theirs: &Config) -> Vec<String> {
        let result = Profile::new(ours, node(1)).check(Profile::new(theirs, node(2)).info());
        let reasons = result.err().into_iter().flatten();
        reasons.map(|reason| reason.to_string()).collect()
    }

    #[test]
    fn max_ttl_has_to_agree_only_when_voters_are_fixed() {
        for (config, count) in [
            (Config::default().locks(Locks::cluster_size(3)), 1),
            (Config::default().locks(Locks::voters(["a", "b"])), 1),
            (Config::default().locks(Locks::witness("file:/a")), 0),
            (Config::default().locks(Locks::best_effort()), 0),
            (Config::default(), 0),
        ] {
            let other = config.clone().max_ttl(Duration::from_secs(7)).drift_permille(100);
            assert_eq!(reasons(&config, &other).len(), count, "{}", config.locks.mode());
        }
    }

    #[test]
    fn names_are_compared_without_their_order_and_credentials() {
        let voters = |names: [&str; 2]| Config::default().locks(Locks::voters(names));
        assert!(reasons(&voters(["a", "b"]), &voters(["b", "a"])).is_empty());
        assert_eq!(
            reasons(&voters(["a", "b"]), &voters(["a", "c"])),
            ["voters is set differently on the peer"]
        );
        let [old, new, other] = ["me:old@db", "me:new@db", "me:old@other"]
            .map(|place| Config::default().locks(Locks::witness(alloc::format!("postgres://{place}/shop"))));
        assert!(reasons(&old, &new).is_empty());
        assert_eq!(reasons(&old, &other), ["witness is set differently on the peer"]);
    }

    #[test]
    fn observer_fits_any_cluster_only_without_setting_for_locks() {
        let (voter, observer) = (
            Config::default().locks(Locks::witness("file:/a")),
            Config::default().role(Role::Observer),
        );
        assert!(reasons(&voter, &observer).is_empty() && reasons(&observer, &voter).is_empty());
        assert_eq!(
            reasons(&voter, &observer.locks(Locks::cluster_size(3))),
            ["lock mode is witness on this node but cluster_size on the peer"]
        );
    }
}
