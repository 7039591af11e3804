//! The format of the requests and replies of topics (docs/design/wire.md). The core carries them as ordinary payloads.

use crate::error::MessageError;
use alloc::string::String;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// The first bytes of a request of a topic.
const TOPIC: &[u8] = b"\xffqt\x01";
/// The whole request with which a node announces that it leaves.
pub(crate) const LEAVE_NOTICE: &[u8] = b"\xffql\x01";
/// Maximum length of the text of an error, in bytes.
const MAX_TEXT: usize = 1024;

/// A message or request of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    /// Whether the sender waits for the handler. Otherwise it only waits for a place in the queue.
    pub(crate) is_request: bool,
    /// The name of the topic: 1 to 255 bytes.
    pub(crate) topic: Bytes,
    /// The key of the lock that the receiver has to hold; empty if there is no such condition.
    pub(crate) holder_of: Bytes,
    /// The key of the entity; empty if the request is for the work of the holder. Only sent with `holder_of`.
    pub(crate) entity: Bytes,
    pub(crate) value: Bytes,
}

impl Envelope {
    /// Returns `None` if the name or a key has more than 255 bytes.
    pub(crate) fn encode(&self) -> Option<Bytes> {
        let fields = [&self.topic, &self.holder_of, &self.entity];
        let fields = &fields[..if self.holder_of.is_empty() { 2 } else { 3 }];
        let len: usize = fields.iter().map(|field| 1 + field.len()).sum();
        let mut out = BytesMut::with_capacity(TOPIC.len() + 1 + len + self.value.len());
        out.put_slice(TOPIC);
        out.put_u8(self.is_request.into());
        for field in fields {
            out.put_u8(field.len().try_into().ok()?);
            out.put_slice(field);
        }
        out.put_slice(&self.value);
        Some(out.freeze())
    }

    /// Returns the part of an encoded request that names its lock and its entity. Empty if it names no lock.
    pub(crate) fn key_of(payload: &Bytes) -> Bytes {
        let after = |field: usize| field + 1 + usize::from(payload[field]);
        let start = after(TOPIC.len() + 1);
        match payload[start] {
            0 => Bytes::new(),
            _ => payload.slice(start..after(after(start))),
        }
    }

    pub(crate) fn decode(payload: &Bytes) -> Option<Self> {
        let mut rest = payload.slice_ref(payload.strip_prefix(TOPIC)?);
        let is_request = match rest.try_get_u8().ok()? {
            0 => false,
            1 => true,
            _ => return None,
        };
        let mut field = || {
            let len = usize::from(rest.try_get_u8().ok()?);
            (len <= rest.len()).then(|| rest.split_to(len))
        };
        let topic = field()?;
        let holder_of = field()?;
        let entity = match (holder_of.is_empty(), is_request) {
            (true, _) => Bytes::new(),
            (false, true) => field()?,
            (false, false) => return None,
        };
        Some(Self {
            is_request,
            topic,
            holder_of,
            entity,
            value: rest,
        })
    }
}

pub(crate) fn encode_reply(result: Result<&[u8], &MessageError>) -> Bytes {
    let (status, rest) = match result {
        Ok(value) => (0, value),
        Err(MessageError::NotServed) => (1, &[][..]),
        Err(MessageError::Full) => (2, &[][..]),
        Err(MessageError::NoHolder) => (3, &[][..]),
        Err(MessageError::BadRequest(text)) => (4, shorten(text.as_bytes())),
        Err(MessageError::Failed(text)) => (5, shorten(text.as_bytes())),
        Err(MessageError::Panicked(text)) => (6, shorten(text.as_bytes())),
        Err(MessageError::BadReply(text)) => (7, shorten(text.as_bytes())),
        Err(MessageError::StartFailed(text)) => (9, shorten(text.as_bytes())),
        // The other errors arise only at the sender.
        Err(_) => (8, &[][..]),
    };
    [&[status], rest].concat().into()
}

pub(crate) fn decode_reply(mut payload: Bytes) -> Result<Bytes, MessageError> {
    let status = payload.try_get_u8().ok();
    let text = || String::from_utf8_lossy(shorten(&payload)).into_owned();
    Err(match status {
        Some(0) => return Ok(payload),
        Some(1) => MessageError::NotServed,
        Some(2) => MessageError::Full,
        Some(3) => MessageError::NoHolder,
        Some(4) => MessageError::BadRequest(text()),
        Some(5) => MessageError::Failed(text()),
        Some(6) => MessageError::Panicked(text()),
        Some(7) => MessageError::BadReply(text()),
        Some(8) => MessageError::Dropped,
        Some(9) => MessageError::StartFailed(text()),
        _ => MessageError::BadReply("its status is not known to this version".into()),
    })
}

fn shorten(text: &[u8]) -> &[u8] {
    &text[..text.len().min(MAX_TEXT)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelope_has_documented_format() {
        let envelope = Envelope {
            is_request: true,
            topic: "ab".into(),
            holder_of: "k".into(),
            entity: "e".into(),
            value: "value".into(),
        };
        let bytes = envelope.encode().unwrap();
        assert_eq!(bytes, &b"\xffqt\x01\x01\x02ab\x01k\x01evalue"[..]);
        assert_eq!(Envelope::key_of(&bytes), "\x01k\x01e");
        assert_eq!(Envelope::decode(&bytes), Some(envelope));
        for len in 0..bytes.len() - "value".len() {
            assert_eq!(Envelope::decode(&bytes.slice(..len)), None, "{len}");
        }
    }

    #[test]
    fn text_of_error_is_bounded_when_peer_sends_more() {
        let reply = Bytes::from([&[5][..], &[b'x'; 5000]].concat());
        assert_eq!(
            decode_reply(reply),
            Err(MessageError::Failed("x".repeat(MAX_TEXT)))
        );
        assert!(matches!(
            decode_reply(Bytes::new()),
            Err(MessageError::BadReply(_))
        ));
    }
}
