//! The record of one job.

use crate::base::WallTime;
use alloc::boxed::Box;
use bytes::Bytes;

/// A job's record. Of two records, the greater one wins, so they can be merged in any order.
///
/// Only the holder of the job's lock interprets `state` and `note`. That keeps the rules for jobs out of the core.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RunRecord {
    /// The time of the last finished run or removal. It never falls.
    pub until: WallTime,
    /// The number of writes since `until` rose.
    pub seq: u64,
    /// What the witness keeps too: at most [`MAX_STATE`](Self::MAX_STATE) visible ASCII characters, without `;`.
    /// It is empty after a removal.
    pub state: Box<str>,
    /// What stays out of the witness, which other people may be able to read: at most
    /// [`MAX_NOTE`](Self::MAX_NOTE) bytes.
    pub note: Bytes,
}

impl RunRecord {
    /// Maximum length of `state`, in bytes.
    pub const MAX_STATE: usize = 200;
    /// Maximum length of `note`, in bytes. With the longest key and state, a record still fits into a batch.
    pub const MAX_NOTE: usize = 470;
    /// A bound on `until` in microseconds, far beyond any date. It leaves room for the records that follow.
    pub(crate) const MAX_UNTIL: u64 = 1 << 62;

    /// Returns whether the record can be sent and stored.
    pub(in crate::locks) fn is_well_formed(&self) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b';';
        self.state.len() <= Self::MAX_STATE
            && self.state.bytes().all(is_allowed)
            && self.note.len() <= Self::MAX_NOTE
    }

    /// Returns the `forgotten` mark that covers the loss of this record. It is above the `until` of a blank
    /// record, even if this job has never finished a run. A removal has nothing to lose.
    pub(super) fn mark(&self) -> Option<WallTime> {
        (!self.state.is_empty()).then(|| self.until.max(WallTime::from_unix_micros(1)))
    }
}
