//! Converts a topic's values to bytes and back.

use super::HandlerError;
use crate::error::MessageError;
use bytes::Bytes;
use quorate_core::DeliveryError;

/// Converts values of type `T` to bytes and back, for [`Cluster::topic_with`](crate::Cluster::topic_with).
///
/// This codec sends strings as plain UTF-8:
///
/// ```
/// # use quorate_driver as quorate;
/// use quorate::{Bytes, Cluster, Codec, Topic, messages::HandlerError};
///
/// struct Utf8;
///
/// impl Codec<String> for Utf8 {
///     fn encode(text: &String) -> Result<Bytes, HandlerError> {
///         Ok(text.clone().into())
///     }
///
///     fn decode(bytes: Bytes) -> Result<String, HandlerError> {
///         Ok(String::from_utf8(bytes.into())?)
///     }
/// }
///
/// fn greetings(cluster: &Cluster) -> Topic<String, String> {
///     cluster.topic_with::<Utf8, _, _>("greetings")
/// }
/// ```
///
/// For a serde format, implement it once for all serde types. [The guide][cbor] does that for CBOR.
///
/// [cbor]: https://github.com/quorate/quorate/blob/main/docs/guide/services.md#binary-values-and-other-formats
///
/// Old and new replicas exchange values during a rolling update, so use a format that names fields and variants.
/// One that goes by position, such as postcard, can silently read one as another.
///
/// An error reaches the caller as [`MessageError::BadRequest`] or [`MessageError::BadReply`].
pub trait Codec<T> {
    /// Converts a value to bytes.
    ///
    /// # Errors
    /// If the format cannot represent the value.
    fn encode(value: &T) -> Result<Bytes, HandlerError>;

    /// Converts bytes to a value.
    ///
    /// # Errors
    /// If the bytes are not a valid value, for example because another version of the service has sent them.
    fn decode(bytes: Bytes) -> Result<T, HandlerError>;
}

/// The codec of `Cluster::byte_topic`.
pub(super) struct Raw;

impl Codec<Bytes> for Raw {
    fn encode(value: &Bytes) -> Result<Bytes, HandlerError> {
        Ok(value.clone())
    }

    fn decode(bytes: Bytes) -> Result<Bytes, HandlerError> {
        Ok(bytes)
    }
}

/// The codec of `Cluster::topic`.
#[cfg(feature = "serde")]
pub(super) struct Json;

#[cfg(feature = "serde")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Codec<T> for Json {
    fn encode(value: &T) -> Result<Bytes, HandlerError> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn decode(bytes: Bytes) -> Result<T, HandlerError> {
        Ok(serde_json::from_slice(&bytes)?)
    }
}

/// A codec's functions for one type. This keeps the codec out of the type of a topic.
pub(super) struct Format<T> {
    encode: fn(&T) -> Result<Bytes, HandlerError>,
    decode: fn(Bytes) -> Result<T, HandlerError>,
}

impl<T> Format<T> {
    pub(super) const fn of<C: Codec<T>>() -> Self {
        Self {
            encode: C::encode,
            decode: C::decode,
        }
    }

    pub(super) fn write_request(self, request: &T) -> Result<Bytes, MessageError> {
        (self.encode)(request).map_err(|error| MessageError::BadRequest(error.to_string()))
    }

    pub(super) fn read_request(self, request: Bytes) -> Result<T, DeliveryError> {
        (self.decode)(request).map_err(|error| DeliveryError::BadRequest(error.to_string()))
    }

    pub(super) fn write_reply(self, reply: &T) -> Result<Bytes, DeliveryError> {
        (self.encode)(reply).map_err(|error| DeliveryError::BadReply(error.to_string()))
    }

    pub(super) fn read_reply(self, reply: Bytes) -> Result<T, MessageError> {
        (self.decode)(reply).map_err(|error| MessageError::BadReply(error.to_string()))
    }
}

impl Format<()> {
    /// The format of the answer to a plain message.
    pub(super) const NOTHING: Self = Self {
        encode: |()| Ok(Bytes::new()),
        decode: |_| Ok(()),
    };
}

impl<T> Clone for Format<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Format<T> {}
