//! The list of a node's busiest named mailboxes, which any member can request. `docs/design/wire.md`
//! describes its format.
//!
//! The driver answers the request itself, so the list is available even while the application is blocked.

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_core::Duration;
use std::sync::Arc;

/// The topic of the request. It is not UTF-8, so no application can use it.
pub(crate) const TOPIC: &[u8] = b"\xffentities";
pub(crate) const MAX_ROWS: usize = 1000;

/// The flag of an encoded row whose reader is stuck.
const IS_STUCK: u8 = 1;
/// The flag of an encoded row whose reader is inside a step.
const HAS_STEP: u8 = 2;

/// The request for a list.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) limit: usize,
    /// Empty for all topics.
    pub(crate) topic: Bytes,
}

impl Query {
    pub(crate) fn encode(&self) -> Bytes {
        let limit = self.limit.min(MAX_ROWS) as u16;
        [&limit.to_be_bytes()[..], &self.topic].concat().into()
    }

    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let limit = usize::from(bytes.try_get_u16().ok()?).min(MAX_ROWS);
        Some(Self { limit, topic: bytes })
    }
}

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

    /// Encodes as many whole rows as fit into `max_len` bytes.
    pub(super) fn encode_all(rows: &[Self], max_len: usize) -> Bytes {
        let mut buf = Vec::new();
        for row in rows {
            let row_start = buf.len();
            row.encode(&mut buf);

            if buf.len() > max_len {
                buf.truncate(row_start);
                break;
            }
        }
        buf.into()
    }

    fn encode(&self, buf: &mut Vec<u8>) {
        put_text(buf, &self.topic);
        put_text(buf, self.name.as_bytes());

        let mut flags = 0;
        if self.is_stuck {
            flags |= IS_STUCK;
        }
        if self.step.is_some() {
            flags |= HAS_STEP;
        }
        buf.put_u8(flags);

        buf.put_u64((self.rate * 1000.0) as u64);
        buf.put_u32(self.waiting);
        buf.put_u64(crate::log::ms(self.step.unwrap_or_default()));
    }

    /// Decodes up to [`MAX_ROWS`] rows. Returns `None` if a row is truncated.
    pub(crate) fn decode_all(mut bytes: Bytes) -> Option<Vec<Self>> {
        let mut rows = Vec::new();
        while bytes.has_remaining() && rows.len() < MAX_ROWS {
            rows.push(Self::decode(&mut bytes)?);
        }
        Some(rows)
    }

    fn decode(bytes: &mut Bytes) -> Option<Self> {
        let topic = get_text(bytes)?;
        let name = get_text(bytes)?;
        let flags = bytes.try_get_u8().ok()?;
        let rate = bytes.try_get_u64().ok()? as f32 / 1000.0;
        let waiting = bytes.try_get_u32().ok()?;
        let step = Duration::from_millis(bytes.try_get_u64().ok()?);

        Some(Self {
            topic,
            name: String::from_utf8_lossy(&name).into(),
            is_stuck: flags & IS_STUCK != 0,
            rate,
            waiting,
            step: (flags & HAS_STEP != 0).then_some(step),
        })
    }
}

/// Writes up to 255 bytes, prefixed with their length.
fn put_text(buf: &mut Vec<u8>, text: &[u8]) {
    buf.put_u8(text.len() as u8);
    buf.put_slice(text);
}

fn get_text(bytes: &mut Bytes) -> Option<Bytes> {
    let len = usize::from(bytes.try_get_u8().ok()?);
    if len > bytes.len() {
        return None;
    }
    Some(bytes.split_to(len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_encoded_whole_and_decoded_only_when_complete() {
        let row = Row {
            topic: "t".into(),
            name: "key".into(),
            is_stuck: true,
            rate: 2.5,
            waiting: 7,
            step: Some(Duration::from_millis(9)),
        };
        let bytes = Row::encode_all(&[row.clone(), row.clone()], 53);
        assert_eq!(
            bytes,
            b"\x01t\x03key\x03\0\0\0\0\0\0\x09\xc4\0\0\0\x07\0\0\0\0\0\0\0\x09"[..]
        );
        assert_eq!(Row::decode_all(bytes.clone()), Some([row].into()));
        assert!((1..bytes.len()).all(|len| Row::decode_all(bytes.slice(..len)).is_none()));
    }
}
