//! The version and settings of this node, and their comparison with the values of a peer.

use super::message::{NodeInfo, millis};
use crate::base::{Config, NodeId, QuarantineReason, Role, Settings};
use crate::crypto::hash128;
use crate::wire::PROTOCOL_VERSIONS;
use alloc::vec::Vec;

/// Returns the highest version in both ranges.
fn common_version(ours: (u8, u8), theirs: (u8, u8)) -> Option<u8> {
    let highest = ours.1.min(theirs.1);
    (highest >= ours.0.max(theirs.0)).then_some(highest)
}

/// Returns the settings that differ, compared with the precision of the wire format.
pub(super) fn differences(ours: &Settings, theirs: &Settings) -> impl Iterator<Item = QuarantineReason> {
    let values = |s: &Settings| {
        [
            ("cluster_size", u64::from(s.cluster_size)),
            ("max_ttl", u64::from(millis(s.max_ttl))),
            ("drift_permille", u64::from(s.drift_permille)),
            ("surge", u64::from(s.surge)),
            ("allow_observers", u64::from(s.allow_observers)),
        ]
    };
    let pairs = values(ours).into_iter().zip(values(theirs));
    pairs
        .filter(|(a, b)| a.1 != b.1)
        .map(|(a, b)| QuarantineReason::Setting {
            name: a.0,
            ours: a.1,
            theirs: b.1,
        })
}

/// The description of this node that a handshake carries.
#[derive(Debug)]
pub(super) struct Profile {
    /// Contains the settings of the config, or the settings that an observer has adopted.
    info: NodeInfo,
    adopted: bool,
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
        Self { info, adopted: false }
    }

    pub(super) const fn info(&self) -> &NodeInfo {
        &self.info
    }

    /// Adopts the settings of `peer` if this node is an observer that needs settings. Returns whether it did.
    ///
    /// An observer adopts the settings of its first voter. When it has lost all voters, it adopts new settings,
    /// because the cluster may have been restarted with other settings.
    pub(super) fn adopt(&mut self, peer: &NodeInfo, has_other_voters: impl FnOnce() -> bool) -> bool {
        let adopts = self.info.role == Role::Observer
            && peer.role == Role::Voter
            && common_version(self.info.versions, peer.versions).is_some()
            && peer.settings.is_valid()
            && !(self.adopted && has_other_voters());
        if adopts {
            self.info.settings = peer.settings;
            self.adopted = true;
        }
        adopts
    }

    /// Returns the protocol version to use with a process of this cluster, or the reasons to quarantine it.
    pub(super) fn check(&self, peer: &NodeInfo) -> Result<u8, Vec<QuarantineReason>> {
        let (ours, theirs) = (self.info.versions, peer.versions);
        let version = common_version(ours, theirs);
        let mut reasons = Vec::new();
        if version.is_none() {
            reasons.push(QuarantineReason::Version { ours, theirs });
        }
        let unset = self.info.role == Role::Observer && !self.adopted && peer.settings.is_valid();
        if peer.role == Role::Voter && !unset {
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
    use crate::session::tests::{base, node};

    #[test]
    fn observer_keeps_settings_while_it_has_other_voters() {
        let voter = |size| *Profile::new(&base().cluster_size(size), node(1)).info();
        let config = Config {
            role: Role::Observer,
            ..Config::default()
        };
        let mut observer = Profile::new(&config, node(2));
        assert!(observer.adopt(&voter(3), || true));
        assert!(!observer.adopt(&voter(5), || true));
        assert!(observer.check(&voter(3)).is_ok() && observer.check(&voter(5)).is_err());
        assert!(observer.adopt(&voter(5), || false));
        assert!(observer.check(&voter(5)).is_ok());
    }
}
