//! The sending end of subscriptions.

use super::{Format, Reply};
#[cfg(doc)]
use crate::MessageError;
use crate::locking::Lease;
use crate::mailbox::{Mailbox, SubscriberSetId};
use quorate_core::DeliveryError;
use std::fmt;

/// The callers of [`Entities::subscribe`](crate::Entities::subscribe) to which an instance sends its updates.
///
/// A subscription arrives in the instance's inbox like any other request. The instance passes its [`Reply`]
/// to [`add`](Self::add), together with a first value. All later values follow in order, so a subscriber
/// cannot miss a change in between.
///
/// ```no_run
/// use quorate_driver::{Inbox, Subscribers, messages::HandlerError};
///
/// /// A request adds its amount to the counter. The amount 0 subscribes.
/// async fn counter(_name: String, mut inbox: Inbox<i64, i64>) -> Result<(), HandlerError> {
///     let (mut value, mut watchers) = (0, Subscribers::new());
///     while let Some((amount, reply)) = inbox.next().await {
///         if amount == 0 {
///             watchers.add(reply, &value);
///         } else {
///             value += amount;
///             watchers.send(&value);
///             reply.send(value);
///         }
///     }
///     Ok(())
/// }
/// ```
///
/// All streams end with [`MessageError::Dropped`] when this value is dropped, when the instance ends, or when
/// its lease ends or is suspended. Once the instance has been asked to save because its shard is moving, they
/// end with [`MessageError::Moved`] instead. The node ends them even if the instance is blocked.
///
/// An instance that has a subscriber is never idle.
///
/// # Limits
/// Each value costs one message per subscriber. A stream ends with [`MessageError::TooSlow`] if a value is
/// not acknowledged within 3 to 4 s, or if its unacknowledged values total eight times `window_bytes`
/// (8 MiB). If all of this node's streams together reach 64 times `window_bytes`, the largest ones end. Each
/// value counts as its size plus 64 bytes.
pub struct Subscribers<R> {
    /// One set for each inbox that the replies came from, so usually just one.
    sets: Vec<InboxSet<R>>,
}

/// The subscribers that came through one inbox.
struct InboxSet<R> {
    mailbox: Mailbox,
    id: SubscriberSetId,
    lease: Lease,
    format: Format<R>,
}

impl<R> InboxSet<R> {
    fn len(&self) -> usize {
        self.mailbox.count_streams(self.id)
    }

    fn send(&self, value: &R) {
        // A stream must not continue with a gap, so a value that cannot be sent ends it.
        let result = match self.format.write_reply(value) {
            Ok(_) if !self.lease.is_lock_held() => Err(DeliveryError::Dropped),
            result => result,
        };
        self.mailbox.send_to_streams(self.id, result);
    }
}

impl<R> Subscribers<R> {
    /// Creates an empty set of subscribers.
    pub const fn new() -> Self {
        Self { sets: Vec::new() }
    }

    /// Sends the first value to a request's caller, and adds that caller as a subscriber. Does not wait.
    ///
    /// A caller that used [`request`](crate::Entities::request) gets the value as its reply, and does not
    /// stay subscribed. If the value cannot be encoded, or is larger than `max_message_size`, the caller gets
    /// [`MessageError::BadReply`].
    pub fn add(&mut self, reply: Reply<R>, first: &R) {
        let Reply {
            responder,
            lease,
            format,
        } = reply;

        let value = match format.write_reply(first) {
            Ok(value) => value,
            Err(error) => {
                responder.answer(Err(error));
                return;
            }
        };
        if !lease.is_lock_held() {
            responder.answer(Err(DeliveryError::Dropped));
            return;
        }

        if let Some(set) = self.sets.iter().find(|set| responder.is_from(&set.mailbox)) {
            responder.open_stream(Some(set.id), value);
            return;
        }

        // This is the first subscriber from its inbox. Forget the sets that have emptied, so that they cannot
        // pile up in a value that outlives many instances.
        if let Some((mailbox, id)) = responder.open_stream(None, value) {
            self.sets.retain(|set| set.len() > 0);
            self.sets.push(InboxSet {
                mailbox,
                id,
                lease,
                format,
            });
        }
    }

    /// Sends a value to all subscribers. Does not wait.
    ///
    /// The value is encoded only once. A reply that is sent afterwards may overtake it. If the value cannot
    /// be encoded, or is larger than `max_message_size`, all streams end with [`MessageError::BadReply`].
    pub fn send(&self, value: &R) {
        for set in &self.sets {
            if set.len() > 0 {
                set.send(value);
            }
        }
    }

    /// Returns the number of subscribers.
    ///
    /// A subscriber is removed as soon as it drops its stream, or about 3 s after its node has died.
    pub fn len(&self) -> usize {
        self.sets.iter().map(InboxSet::len).sum()
    }

    /// Returns whether there are no subscribers.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<R> Default for Subscribers<R> {
    fn default() -> Self {
        Self::new()
    }
}

impl<R> Drop for Subscribers<R> {
    fn drop(&mut self) {
        for set in &self.sets {
            set.mailbox.end_streams(set.id);
        }
    }
}

impl<R> fmt::Debug for Subscribers<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscribers").field("len", &self.len()).finish()
    }
}
