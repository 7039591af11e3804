//! Types shared by the whole crate: ids, time, errors, timers and collections.

mod addr;
mod backoff;
mod churn;
mod duration;
mod error;
mod histogram;
mod id;
mod id_map;
mod path;
mod record_version;
mod rising;
mod sharing;
mod shedding;
mod time;
mod timers;
mod usage;

pub use backoff::Backoff;
pub use duration::{ParseDurationError, parse_duration};
pub use error::*;
pub use histogram::Histogram;
pub(crate) use histogram::LIMITS as HISTOGRAM_LIMITS;
pub use id::*;
pub use path::Path;
pub use rising::{RisingMap, RisingSet};
pub use sharing::{fair_share, fits_in_total, total_for_share};
pub use shedding::Shedding;
pub use time::{Duration, Instant, WallTime};
pub use usage::{Usage, UsageRow};

pub(crate) use addr::{canonical, is_shareable};
pub(crate) use churn::ChurnMap;
pub(crate) use id_map::{Id, IdMap};
pub(crate) use record_version::RecordVersion;
pub(crate) use sharing::{FairQueue, Turn};
pub(crate) use time::earliest;
pub(crate) use timers::Timers;

/// The largest cluster in which every node exchanges heartbeats or probes with every other. This exceeds the
/// number of seats in any group.
pub(crate) const SMALL_CLUSTER: usize = 24;
