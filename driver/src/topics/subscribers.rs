//! The sending end of subscriptions.

use super::{Format, Reply};
#[cfg(doc)]
use crate::MessageError;
use crate::locking::Lease;
use crate::mailbox::{GroupId, Mailbox};
use quorate_core::DeliveryError;
use std::fmt;

/// The callers of [`Entities::subscribe`](crate::Entities::subscribe) to which an instance sends its updates.
///
/// The instance takes a subscription from its inbox like any other request, and passes its [`Reply`] to [`add`](Self::add).
/// So the first value and the later values are in order, and nothing can change between them.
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
/// All streams end with [`MessageError::Dropped`] when this value is dropped, when the instance ends, and when its lease ends or
/// is suspended. If that happens because the shard is moving, they end with [`MessageError::Moved`] instead. The node ends them even if the instance is blocked. An instance with a subscriber is not idle.
///
/// # Limits
/// Each value costs one message for each subscriber. A stream ends with [`MessageError::TooSlow`] if a value is not
/// acknowledged after 3 to 4 s, or if it has eight times `window_bytes` (8 MiB) of unacknowledged values. If all streams of
/// this node have 64 times `window_bytes`, the largest streams end. Each value counts 64 bytes more than its size.
pub struct Subscribers<R> {
    /// One group for each inbox from which it has got replies, so usually one group.
    groups: Vec<Group<R>>,
}

struct Group<R> {
    mailbox: Mailbox,
    id: GroupId,
    lease: Lease,
    format: Format<R>,
}

impl<R> Subscribers<R> {
    /// Creates a set without subscribers.
    pub const fn new() -> Self {
        Self { groups: Vec::new() }
    }

    /// Sends the first value to the caller of a request, and adds that caller. Does not wait.
    ///
    /// A caller of [`request`](crate::Entities::request) gets the value as its reply, and is forgotten again. If the value
    /// cannot be written, or is larger than `max_message_size`, the caller gets [`MessageError::BadReply`].
    pub fn add(&mut self, reply: Reply<R>, first: &R) {
        let (responder, lease, format) = reply.into_parts();
        let value = match format.write_reply(first) {
            Ok(value) if lease.is_lock_held() => value,
            Ok(_) => return responder.answer(Err(DeliveryError::Dropped)),
            Err(error) => return responder.answer(Err(error)),
        };
        let known = self.groups.iter().find(|group| responder.is_from(&group.mailbox));
        let known = known.map(|group| group.id);
        if let (Some((mailbox, id)), None) = (responder.open_stream(known, value), known) {
            self.groups
                .retain(|group| group.mailbox.count_streams(group.id) > 0);
            self.groups.push(Group {
                mailbox,
                id,
                lease,
                format,
            });
        }
    }

    /// Sends a value to all subscribers, and does not wait. The value is encoded once. A reply that is sent
    /// afterwards may arrive before it.
    ///
    /// If the value cannot be written, or is larger than `max_message_size`, all streams end with [`MessageError::BadReply`].
    pub fn send(&self, value: &R) {
        for group in self
            .groups
            .iter()
            .filter(|group| group.mailbox.count_streams(group.id) > 0)
        {
            // A stream must not go on without this value.
            let value = group
                .format
                .write_reply(value)
                .and_then(|value| match group.lease.is_lock_held() {
                    true => Ok(value),
                    false => Err(DeliveryError::Dropped),
                });
            group.mailbox.send_to_streams(group.id, value);
        }
    }

    /// Returns the number of subscribers. One that has dropped its stream is forgotten at once, and one whose node has died
    /// after about 3 s.
    pub fn len(&self) -> usize {
        self.groups
            .iter()
            .map(|group| group.mailbox.count_streams(group.id))
            .sum()
    }

    /// Returns whether there is no subscriber.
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
        for group in &self.groups {
            group.mailbox.end_streams(group.id);
        }
    }
}

impl<R> fmt::Debug for Subscribers<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscribers").field("len", &self.len()).finish()
    }
}
