//! The list of the busiest named mailboxes, which each node gives to any member. `docs/design/wire.md` has its format.
//!
//! The driver answers by itself, so the list also shows an application that is blocked.

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_core::Duration;
use std::sync::Arc;

/// The topic of the request. It is not UTF-8, so no application can use it.
pub(crate) const TOPIC: &[u8] = b"\xffentities";
pub(crate) const MAX_ROWS: usize = 1000;

/// The request for a list.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) limit: usize,
    /// Empty for all topics.
    pub(crate) topic: Bytes,
}

impl Query {
    pub(crate) fn encode(&self) -> Bytes {
        [&(self.limit.min(MAX_ROWS) as u16).to_be_bytes()[..], &self.topic]
            .concat()
            .into()
    }

    pub(super) fn decode(mut topic: Bytes) -> Option<Self> {
        let limit = usize::from(topic.try_get_u16().ok()?).min(MAX_ROWS);
        Some(Self { limit, topic })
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
    /// Returns the key by which the rows are sorted, the highest first. The bits of a positive number have its order.
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        (self.is_stuck, self.rate.to_bits(), self.waiting, self.step)
    }

    /// Encodes rows as far as they fit into `max_len` bytes.
    pub(super) fn encode_all(rows: &[Self], max_len: usize) -> Bytes {
        let mut buf = Vec::new();
        for row in rows {
            let len = buf.len();
            for text in [&row.topic, row.name.as_bytes()] {
                buf.put_u8(text.len() as u8);
                buf.put_slice(text);
            }
            buf.put_u8(u8::from(row.is_stuck) | u8::from(row.step.is_some()) << 1);
            buf.put_u64((row.rate * 1000.0) as u64);
            buf.put_u32(row.waiting);
            buf.put_u64(crate::log::ms(row.step.unwrap_or_default()));
            if buf.len() > max_len {
                buf.truncate(len);
                break;
            }
        }
        buf.into()
    }

    pub(crate) fn decode_all(mut bytes: Bytes) -> Option<Vec<Self>> {
        let mut rows = Vec::new();
        while bytes.has_remaining() && rows.len() < MAX_ROWS {
            let mut text = || {
                let len = bytes.try_get_u8().ok()?.into();
                (len <= bytes.len()).then(|| bytes.split_to(len))
            };
            let (topic, name) = (text()?, text()?);
            let flags = bytes.try_get_u8().ok()?;
            rows.push(Self {
                topic,
                name: String::from_utf8_lossy(&name).into(),
                is_stuck: flags & 1 != 0,
                rate: bytes.try_get_u64().ok()? as f32 / 1000.0,
                waiting: bytes.try_get_u32().ok()?,
                step: (flags & 2 != 0).then_some(Duration::from_millis(bytes.try_get_u64().ok()?)),
            });
        }
        Some(rows)
    }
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
