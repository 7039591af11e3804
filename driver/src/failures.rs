//! What happens when the application's work fails, and how an operator learns of it.
//!
//! [`attempt`] turns errors and panics into failed attempts, [`retries`] remembers those of leaders and shards, and
//! [`loops`] the loops that have ended with an error. A [`report`] carries a node's failures to another one.

pub(crate) mod attempt;
pub(crate) mod loops;
pub(crate) mod report;
pub(crate) mod retries;

use report::Group;
use std::collections::BTreeMap;
use std::time::SystemTime;

/// The state of a job, shard, leader or loop whose work is failing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Failure {
    /// The number of attempts that have failed in a row.
    pub attempts: u32,
    /// The last attempt's error or panic message, shortened to at most 1,024 bytes.
    ///
    /// This is the application's own text, so escape it before you show it in a terminal or a web page.
    pub error: String,
    /// When the last attempt failed.
    #[cfg_attr(
        feature = "serde",
        serde(serialize_with = "quorate_core::internal::serialize::time")
    )]
    pub at: SystemTime,
    /// The [`name`](crate::Config::name) of the replica on which it failed, if that is known.
    pub host: Option<String>,
    /// The earliest time for the next attempt, or `None` if it is under way or none is planned.
    #[cfg_attr(feature = "serde", serde(serialize_with = "optional_time"))]
    pub next_attempt: Option<SystemTime>,
}

impl Failure {
    /// Returns a failure that is not retried.
    pub(crate) const fn once(error: String, at: SystemTime) -> Self {
        Self {
            attempts: 1,
            error,
            at,
            host: None,
            next_attempt: None,
        }
    }
}

#[cfg(feature = "serde")]
fn optional_time<S: serde::Serializer>(time: &Option<SystemTime>, serializer: S) -> Result<S::Ok, S::Error> {
    match time {
        Some(time) => quorate_core::internal::serialize::time(time, serializer),
        None => serializer.serialize_none(),
    }
}

/// The failing jobs, elections or leases of a cluster, or the failing shards of one set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failures {
    /// How many are failing.
    pub count: usize,
    /// The first 100 of them, by key or shard name. There are fewer if a member's report would exceed 256 KiB
    /// or `max_message_size`.
    ///
    /// The attempts of all replicas are added up. The error, time and host are those of the latest failure.
    pub first: BTreeMap<String, Failure>,
}

impl Failures {
    pub(crate) fn new(group: Group) -> Self {
        Self {
            count: group.count(),
            first: group.rows,
        }
    }
}
