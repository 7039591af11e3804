//! Converts the core's errors to those of the public API.

use crate::error::{LockError, MessageError};
use quorate_core::LockError as Refusal;
use quorate_core::{DeliveryError, SendRefusal};

#[doc(hidden)]
impl From<Refusal> for LockError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Held {
                token,
                owner,
                left,
                waiting,
            } => Self::Held {
                token,
                owner,
                left,
                waiting,
            },
            Refusal::Timeout => Self::Timeout,
            Refusal::NoQuorum { answering, needed } => Self::NoQuorum { answering, needed },
            Refusal::NotOpen => Self::NotOpen,
            Refusal::CannotStart(reason) => Self::CannotStart(reason),
            Refusal::TooManyWaiters(limit) => Self::TooManyWaiters(limit),
            Refusal::TableFull => Self::TableFull,
            Refusal::TooManyRequests => Self::TooManyRequests,
            Refusal::OtherCapacity(capacity) => Self::OtherCapacity(capacity),
            Refusal::NotConfigured => Self::NotConfigured,
            Refusal::Leaving => Self::Closed,
            Refusal::Key { .. }
            | Refusal::Ttl { .. }
            | Refusal::Metadata { .. }
            | Refusal::Units { .. }
            | Refusal::Pattern { .. }
            | Refusal::FilterTooLarge { .. }
            | Refusal::Cancelled
            | Refusal::UnknownId => Self::Invalid(refusal.to_string()),
        }
    }
}

#[doc(hidden)]
impl From<SendRefusal> for MessageError {
    fn from(refusal: SendRefusal) -> Self {
        match refusal {
            SendRefusal::UnknownPeer(id) => Self::UnknownMember(id),
            SendRefusal::Leaving => Self::Closed,
            SendRefusal::Topic { .. }
            | SendRefusal::Key { .. }
            | SendRefusal::TooLarge { .. }
            | SendRefusal::MayNotCast
            | SendRefusal::SubscriptionForAll => Self::Invalid(refusal.to_string()),
        }
    }
}

#[doc(hidden)]
impl From<DeliveryError> for MessageError {
    fn from(error: DeliveryError) -> Self {
        match error {
            DeliveryError::Full => Self::Full,
            DeliveryError::NotServed => Self::NotServed,
            DeliveryError::NoHolder => Self::NoHolder,
            DeliveryError::BadRequest(text) => Self::BadRequest(text),
            DeliveryError::StartFailed(text) => Self::StartFailed(text),
            DeliveryError::Failed(text) => Self::Failed(text),
            DeliveryError::Panicked(text) => Self::Panicked(text),
            DeliveryError::BadReply(text) => Self::BadReply(text),
            DeliveryError::Dropped => Self::Dropped,
            DeliveryError::Moved => Self::Moved,
            DeliveryError::TooSlow => Self::TooSlow,
            DeliveryError::Unreachable => Self::Unreachable,
            DeliveryError::TooLarge => {
                Self::Invalid("the message exceeds the receiver's max_message_size".into())
            }
            DeliveryError::NoQuorum => Self::NoQuorum,
            DeliveryError::NotReady => Self::NotReady,
            DeliveryError::Timeout => Self::Timeout,
            DeliveryError::Leaving => Self::Closed,
            DeliveryError::Disconnected => Self::Disconnected,
        }
    }
}
