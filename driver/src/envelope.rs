//! The format of the requests and replies of topics (docs/design/wire.md). The core carries them as ordinary payloads.

use crate::error::TopicError;
use alloc::string::String;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// The first bytes of a request of a topic. No text begins like this, because 0xff does not occur in UTF-8.
pub(crate) const TOPIC: &[u8] = b"\xffqt\x01";
/// Precedes an ordinary request that begins with the first three of these bytes. So an application that passes on the
/// bytes of a stranger does not call a topic.
const ESCAPE: &[u8] = b"\xffqt\x00";
/// Maximum length of the text of an error, in bytes.
const MAX_TEXT: usize = 1024;

/// Returns the bytes that are sent for an ordinary request.
pub(crate) fn escape(payload: Bytes) -> Bytes {
    match payload.starts_with(&ESCAPE[..3]) {
        true => [ESCAPE, &payload].concat().into(),
        false => payload,
    }
}

/// Reverses [`escape`].
pub(crate) fn unescape(payload: Bytes) -> Bytes {
    match payload.starts_with(ESCAPE) {
        true => payload.slice(ESCAPE.len()..),
        false => payload,
    }
}

/// A message or request of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    /// Whether the sender waits for the handler. Otherwise it only waits for a place in the queue.
    pub(crate) is_request: bool,
    /// The name of the topic: 1 to 255 bytes.
    pub(crate) topic: Bytes,
    /// The key of the lock that the receiver has to hold; empty if there is no such condition.
    pub(crate) holder_of: Bytes,
    pub(crate) value: Bytes,
}

impl Envelope {
    /// Returns `None` if the name or the key has more than 255 bytes.
    pub(crate) fn encode(&self) -> Option<Bytes> {
        let len = TOPIC.len() + 3 + self.topic.len() + self.holder_of.len() + self.value.len();
        let mut out = BytesMut::with_capacity(len);
        out.put_slice(TOPIC);
        out.put_u8(self.is_request.into());
        for field in [&self.topic, &self.holder_of] {
            out.put_u8(field.len().try_into().ok()?);
            out.put_slice(field);
        }
        out.put_slice(&self.value);
        Some(out.freeze())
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
        Some(Self {
            is_request,
            topic: field()?,
            holder_of: field()?,
            value: rest,
        })
    }
}

pub(crate) fn encode_reply(result: Result<&[u8], &TopicError>) -> Bytes {
    let (status, rest) = match result {
        Ok(value) => (0, value),
        Err(TopicError::NotServed) => (1, &[][..]),
        Err(TopicError::QueueFull) => (2, &[][..]),
        Err(TopicError::NoHolder) => (3, &[][..]),
        Err(TopicError::BadRequest(text)) => (4, shorten(text.as_bytes())),
        Err(TopicError::Failed(text)) => (5, shorten(text.as_bytes())),
        Err(TopicError::Panicked(text)) => (6, shorten(text.as_bytes())),
        Err(TopicError::BadReply(text)) => (7, shorten(text.as_bytes())),
        // The other errors arise only at the sender.
        Err(_) => (8, &[][..]),
    };
    [&[status], rest].concat().into()
}

pub(crate) fn decode_reply(mut payload: Bytes) -> Result<Bytes, TopicError> {
    let status = payload.try_get_u8().ok();
    let text = || String::from_utf8_lossy(shorten(&payload)).into_owned();
    Err(match status {
        Some(0) => return Ok(payload),
        Some(1) => TopicError::NotServed,
        Some(2) => TopicError::QueueFull,
        Some(3) => TopicError::NoHolder,
        Some(4) => TopicError::BadRequest(text()),
        Some(5) => TopicError::Failed(text()),
        Some(6) => TopicError::Panicked(text()),
        Some(7) => TopicError::BadReply(text()),
        Some(8) => TopicError::Dropped,
        _ => TopicError::BadReply("its status is not known to this version".into()),
    })
}

fn shorten(text: &[u8]) -> &[u8] {
    &text[..text.len().min(MAX_TEXT)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn envelope_has_documented_format() {
        let envelope = Envelope {
            is_request: true,
            topic: "ab".into(),
            holder_of: "k".into(),
            value: "value".into(),
        };
        let bytes = envelope.encode().unwrap();
        assert_eq!(bytes, &b"\xffqt\x01\x01\x02ab\x01kvalue"[..]);
        assert_eq!(Envelope::decode(&bytes), Some(envelope));
        for len in 0..bytes.len() - "value".len() {
            assert_eq!(Envelope::decode(&bytes.slice(..len)), None, "{len}");
        }
    }

    #[test]
    fn ordinary_request_is_unchanged_when_it_resembles_topic() {
        fn holds(start: usize, rest: Vec<u8>) -> bool {
            let starts = [&b""[..], TOPIC, ESCAPE, &ESCAPE[..3]];
            let payload = Bytes::from([starts[start % 4], &rest].concat());
            let sent = escape(payload.clone());
            !sent.starts_with(TOPIC) && unescape(sent) == payload
        }
        quickcheck::quickcheck(holds as fn(usize, Vec<u8>) -> bool);
    }

    #[test]
    fn text_of_error_is_bounded_when_peer_sends_more() {
        let reply = Bytes::from([&[5][..], &[b'x'; 5000]].concat());
        assert_eq!(decode_reply(reply), Err(TopicError::Failed("x".repeat(MAX_TEXT))));
        assert!(matches!(decode_reply(Bytes::new()), Err(TopicError::BadReply(_))));
    }
}
