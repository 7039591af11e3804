//! The setting that decides how locks are granted.

use super::{MAX_CLUSTER_SIZE, MAX_NAME, WitnessUrl, validate::Faults};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// How a cluster ensures that a lock has only one holder. All replicas of a service must use the same value.
///
/// | setting | use it for | what you must ensure | environment variable |
/// |---|---|---|---|
/// | [`witness`](Self::witness) | any number of replicas | all replicas use the same witness | `QUORATE_WITNESS` |
/// | [`voters`](Self::voters) | replicas with fixed names | no two live processes have the same voter name | `QUORATE_VOTERS` |
/// | [`cluster_size`](Self::cluster_size) | a fixed number of replicas | at most that many eligible nodes are alive, or the seeds list them all | `QUORATE_CLUSTER_SIZE` |
/// | [`best_effort`](Self::best_effort) | caches | nothing, but a lock can have two holders | `QUORATE_BEST_EFFORT_LOCKS=true` |
/// | [`alone`](Self::alone) | development and tests | no other process needs the locks | `QUORATE_ALONE=true` |
///
/// By default, locks are disabled: membership and messaging work, but lock requests fail.
///
/// In a settings file, write `{ witness = "URL" }`, `{ voters = ["a", "b", "c"] }`, `{ cluster_size = 3 }`,
/// `"best_effort"` or `"alone"`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(transparent))]
pub struct Locks(Choice);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(rename_all = "snake_case")
)]
enum Choice {
    #[default]
    Off,
    Witness(#[cfg_attr(feature = "serde", serde(deserialize_with = "super::file::setting"))] WitnessUrl),
    Voters(#[cfg_attr(feature = "serde", serde(deserialize_with = "super::file::setting"))] Vec<String>),
    ClusterSize(#[cfg_attr(feature = "serde", serde(deserialize_with = "super::file::setting"))] u8),
    BestEffort,
    Alone,
}

/// The kind of a [`Locks`] setting, without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum LockMode {
    /// Locks are disabled. Only membership and messaging work.
    Off,
    /// [`Locks::cluster_size`].
    ClusterSize,
    /// [`Locks::voters`].
    Voters,
    /// [`Locks::witness`].
    Witness,
    /// [`Locks::best_effort`].
    BestEffort,
    /// [`Locks::alone`]: locks are exclusive only within this process.
    Alone,
}

impl fmt::Display for LockMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "none",
            Self::ClusterSize => "cluster_size",
            Self::Voters => "voters",
            Self::Witness => "witness",
            Self::BestEffort => "best_effort_locks",
            Self::Alone => "alone",
        })
    }
}

impl Locks {
    /// Uses a witness: a small record in another system that makes locks safe with any number of replicas.
    /// [`WitnessUrl`] lists the URL formats.
    ///
    /// The coordinator rewrites the record ten times per `max_ttl`. The record includes the coordinator's
    /// address, so `seeds` are optional.
    ///
    /// **All locks are lost** if a witness outage lasts longer than 0.9 times `max_ttl`, or if the
    /// coordinator crashes during an outage.
    pub fn witness(url: impl Into<WitnessUrl>) -> Self {
        Self(Choice::Witness(url.into()))
    }

    /// Makes the processes with these names the voters. Pass 1 to 15 distinct names, which are matched
    /// against each node's `name` setting. All other processes are observers.
    ///
    /// Broadcasts and locks need a majority of the named processes. A new cluster grants its first lock
    /// `max_ttl` after that majority has started.
    ///
    /// Never run two processes with the same voter name at once, even if one of them is paused. The cluster
    /// could split in two, and both parts could grant the same lock.
    pub fn voters(names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self(Choice::Voters(names.into_iter().map(Into::into).collect()))
    }

    /// Declares that the cluster has `size` voters, 1 to 15. This works like [`voters`](Self::voters), but
    /// without names.
    ///
    /// Before they form a cluster, the voters check that no other cluster can be running at the addresses that
    /// their seeds list. So a lock stays exclusive if at most `size` voters are alive, counting paused ones, or
    /// if every voter's latest DNS answer lists them all. [`BootstrapRefusal`](crate::BootstrapRefusal) has the
    /// rules.
    pub const fn cluster_size(size: u8) -> Self {
        Self(Choice::ClusterSize(size))
    }

    /// Grants locks with any number of replicas and no witness. A lock can have two holders after a network
    /// failure, or after half of the voters have failed.
    pub const fn best_effort() -> Self {
        Self(Choice::BestEffort)
    }

    /// Runs a standalone node that grants locks immediately. **Its locks are exclusive only within this
    /// process.**
    ///
    /// The node ignores `bind`, and receives nothing from other processes.
    ///
    /// Use this in tests. A service should read its settings from the environment, and be run with
    /// `QUORATE_ALONE=true` during development. So that a replica never ends up alone by mistake,
    /// [`Config::validate`](super::Config::validate) refuses this setting if:
    ///
    /// - a key, `insecure` or a seed is set, or
    /// - the config has read the environment, and `QUORATE_ALONE=true` was not in it.
    pub const fn alone() -> Self {
        Self(Choice::Alone)
    }

    /// Returns the kind of this setting.
    pub const fn mode(&self) -> LockMode {
        match self.0 {
            Choice::Off => LockMode::Off,
            Choice::Witness(_) => LockMode::Witness,
            Choice::Voters(_) => LockMode::Voters,
            Choice::ClusterSize(_) => LockMode::ClusterSize,
            Choice::BestEffort => LockMode::BestEffort,
            Choice::Alone => LockMode::Alone,
        }
    }

    /// Returns the witness URL, if there is one.
    pub const fn witness_url(&self) -> Option<&WitnessUrl> {
        match &self.0 {
            Choice::Witness(url) => Some(url),
            _ => None,
        }
    }

    /// Returns the names passed to [`voters`](Self::voters), or an empty list with any other setting.
    #[doc(hidden)]
    pub fn voter_names(&self) -> &[String] {
        match &self.0 {
            Choice::Voters(names) => names,
            _ => &[],
        }
    }

    /// Returns the number of voters set by [`voters`](Self::voters) or [`cluster_size`](Self::cluster_size),
    /// or 0 with any other setting.
    #[doc(hidden)]
    pub fn fixed_voters(&self) -> usize {
        match self.0 {
            Choice::ClusterSize(size) => size.into(),
            _ => self.voter_names().len(),
        }
    }

    /// Returns how many of the [fixed voters](Self::fixed_voters) make a majority, or 0 if their number is
    /// not fixed.
    pub fn quorum_size(&self) -> usize {
        match self.fixed_voters() {
            0 => 0,
            voters => voters / 2 + 1,
        }
    }

    /// Returns the index of `name` among the sorted voters, or `None` if it is not one of them.
    pub(crate) fn voter_index(&self, name: &str) -> Option<u8> {
        let voters = self.voter_names();
        if !voters.iter().any(|voter| voter == name) {
            return None;
        }

        let index = voters.iter().filter(|voter| voter.as_str() < name).count();
        Some(index as u8)
    }

    pub(super) fn check(&self, faults: &mut Faults) {
        match &self.0 {
            Choice::Witness(url) if url.kind().is_none() => {
                let allowed =
                    "a URL such as kubernetes:orders, postgres://host/database?row=orders or file:/path";
                faults.add("witness", url, allowed);
            }
            Choice::Voters(names) => {
                if !(1..=MAX_CLUSTER_SIZE.into()).contains(&names.len()) {
                    faults.add("voters", names.len(), format!("1 to {MAX_CLUSTER_SIZE} names"));
                }

                for (index, name) in names.iter().enumerate() {
                    if !(1..=MAX_NAME).contains(&name.len()) || names[..index].contains(name) {
                        faults.add("voters", name, format!("unique names of 1 to {MAX_NAME} bytes"));
                    }
                }
            }
            &Choice::ClusterSize(size) => faults.range("cluster_size", size, 1, MAX_CLUSTER_SIZE),
            Choice::Off | Choice::Witness(_) | Choice::BestEffort | Choice::Alone => {}
        }
    }
}
