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
pub struct Locks(pub(crate) Choice);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(rename_all = "snake_case")
)]
pub(crate) enum Choice {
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
    ///
    /// All times below are for the default settings.
    ///
    /// # A slow or failing witness
    /// | witness | effect |
    /// |---|---|
    /// | Requests take up to 5 s | None, even during a rolling update |
    /// | Requests take 6 to 10 s | `WitnessFails` is reported, but locks are kept |
    /// | Requests take 8 to 10 s | In addition, leases can be shorter than their `ttl` |
    /// | Requests take over 10 s (a third of `max_ttl`) | The same as an outage |
    /// | Down for up to 24 s, or 14 s if its requests hang until they are given up | `WitnessFails` is reported, with the time left until locks are lost. After 13 s, leases get shorter |
    /// | Down for longer | No locks are granted until it is back, and waiting requests can lose their place in the queue |
    /// | Only the coordinator can't write | It hands over to a replica that can |
    /// | New connections fail or are slow | New replicas aren't ready; locks work as long as the coordinator stays |
    /// | Fails over during the grace period | The wait restarts after the promotion |
    ///
    /// The limits are tighter when a replica fails:
    ///
    /// - If the coordinator crashes, its successor has to connect, read and write before it can renew a
    ///   lease. Locks are lost if that takes more than 9 s, and `quorate lock` jobs are stopped if it takes
    ///   more than 3 s. The same applies to a planned handover in which a datagram is lost or reordered.
    /// - If one of two replicas fails or stops, locks pause until the other has written once, which can take
    ///   three calls. Locks are lost if that takes more than 9 s, and `quorate lock` jobs are stopped if it
    ///   takes more than about 4 s.
    ///
    /// # Two replicas
    /// The standby takes over if the coordinator is silent for 1 s. The coordinator carries on alone if the
    /// standby is silent or late by 0.5 s.
    ///
    /// A new replica waits 1 s before it becomes the standby. That doubles with each failure, up to a minute,
    /// so that a bad link or a crashing replica causes few pauses. It resets after ten minutes without a
    /// failure. A crash during the round trip in which a replica becomes the second voter loses all locks.
    ///
    /// With a `max_voters` of 1 there is no standby, so only the coordinator's crash matters, but it always
    /// loses all locks.
    ///
    /// # The grace period
    /// A clean full shutdown lets the next start skip the wait, provided that the last coordinator can write
    /// to the witness within `leave_wait`. After a shutdown during the cluster's very first wait, the next
    /// start waits only for the remainder.
    ///
    /// An observer that has seeds doesn't read the witness, so it can't tell that the cluster is waiting. Its
    /// calls fail with `Timeout` rather than `NotOpen`.
    ///
    /// # Finding the other replicas
    /// The record lists the coordinator and a few other replicas. A replica that doesn't hear from a
    /// coordinator dials their addresses, and accepts only the processes that the record lists. It doesn't
    /// wait for a coordinator that hasn't written for 7 s (a fifth of `max_ttl`, plus a second) before it
    /// becomes ready, unless other replicas know of later writes.
    ///
    /// The coordinator lists itself under its `advertise` address, or else its `bind` address. If that is a
    /// wildcard, it lists up to four addresses: first the source address of its route to the witness, or else
    /// of its default route, and then one for each other interface and address family. Interfaces that look
    /// like container bridges, such as `docker0`, come last.
    ///
    /// # Copies of the record
    /// If a replica's record stops changing while the others keep writing, that replica never becomes the
    /// coordinator, and can only join through a seed. Both sides report the problem. But a lock can still get
    /// two holders:
    ///
    /// - A fresh copy passes for the original until every voter has heard of a later write to the original,
    ///   which normally happens within 4 s. The copy's replicas join the original service, and can later be
    ///   partitioned from it.
    /// - If the copy's replicas hear from none of the original's for `max_ttl`, they take over the copy and
    ///   grant their own locks. They also do so if a rolling update has replaced all the replicas that the
    ///   copy lists, or if nothing writes to the original after they start.
    /// - If the database moves while replicas are running, the coordinator takes up to 8 s to follow the host
    ///   name. If the new server lacks the record, two leases can overlap for that time.
    /// - If one URL leads to two records, only a replica that can hear the coordinator reports that, after
    ///   `max_ttl`.
    ///
    /// # Load on the witness
    /// While the witness is failing, the coordinator calls it about once a second, and the other replicas
    /// back off. 300 replicas make about 12 calls per second in total, or 27 if they haven't found each
    /// other.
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
    ///
    /// # Longer pauses
    /// - If a voter is missing when the cluster starts, the first lock takes 3 s longer.
    /// - After half of the voters have failed and were restarted, locks normally come back after 33 to 37 s.
    ///   That takes up to `max_ttl` longer if a survivor holds leases.
    /// - If some of the failed voters don't come back, recovery takes `max_ttl` plus twice
    ///   `heartbeat_timeout`, followed by the usual wait for earlier leases.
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
    ///
    /// Replicas that don't hear of a coordinator for 0.5 s elect their own, without waiting for earlier
    /// leases to expire. When two clusters meet, the older one survives, and the other's locks are lost with
    /// `Conflict`. Fencing tokens increase within one cluster, but separate clusters can even grant the same
    /// token.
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
