//! The list of a node's busiest named mailboxes, which any member can request. `docs/design/wire.md`
//! describes its format.

use crate::log::ms;
use bytes::Bytes;
use quorate_core::Duration;
use quorate_core::internal::{Output, Reader, Wire};
use std::sync::Arc;

pub(crate) const MAX_ROWS: usize = 1000;

/// One mailbox. The topic and the name have at most 255 bytes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Row {
    pub(crate) topic: Bytes,
    pub(crate) name: Arc<str>,
    pub(crate) is_stuck: bool,
    pub(crate) rate: f32,
    pub(crate) waiting: u32,
    pub(crate) step: Option<Duration>,
}

impl Row {
    /// Returns the sort key. Rows with higher ranks are listed first.
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        // The rate is never negative, so its bits sort like its value.
        (self.is_stuck, self.rate.to_bits(), self.waiting, self.step)
    }
}

impl Wire for Row {
    fn put(&self, out: &mut impl Output) {
        (
            String::from_utf8_lossy(&self.topic).into_owned(),
            self.name.to_string(),
        )
            .put(out);
        (
            self.is_stuck,
            (self.rate * 1000.0) as u64,
            self.waiting,
            self.step.map(ms),
        )
            .put(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let (topic, name) = <(String, String)>::read(reader)?;
        let (is_stuck, rate, waiting, step) = <(_, u64, _, Option<_>)>::read(reader)?;
        Some(Self {
            topic: topic.into(),
            name: name.into(),
            is_stuck,
            rate: rate as f32 / 1000.0,
            waiting,
            step: step.map(Duration::from_millis),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_is_decoded_only_when_complete() {
        let row = Row {
            topic: "t".into(),
            name: "key".into(),
            is_stuck: true,
            rate: 2.5,
            waiting: 7,
            step: Some(Duration::from_millis(9)),
        };
        let bytes = row.encode();
        assert_eq!(
            bytes,
            b"\0\x01t\0\x03key\x01\0\0\0\0\0\0\x09\xc4\0\0\0\x07\x01\0\0\0\0\0\0\0\x09"
        );
        assert_eq!(Row::decode(&bytes), Some(row));
        assert!((0..bytes.len()).all(|len| Row::decode(&bytes[..len]).is_none()));
    }
}
