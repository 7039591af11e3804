//! The sending end of subscriptions.

use super::{Format, Reply};
use crate::coop::StreamBudget;
use crate::lease::Lease;
use crate::log::MESSAGES;
use crate::mailbox::{Departures, Mailbox};
use bytes::Bytes;
use quorate_core::{DeliveryError, Instant, ReplyTo, SubscriberSetId};
use std::fmt;
use std::future::{pending, poll_fn};
use std::sync::Arc;

/// Identifies one subscription in a set of [`Subscribers`].
///
/// No id is used twice, so a client that subscribes again gets a new one. Ids from one replica are ordered by
/// the arrival of their requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriberId(ReplyTo);

/// The callers of [`Entities::subscribe`](crate::Entities::subscribe) to which an instance sends its updates.
///
/// A subscription arrives in the instance's inbox like any other request. The instance passes its [`Reply`]
/// to [`add`](Self::add), together with a first value. All later values follow in order, so a subscriber
/// cannot miss a change in between.
///
/// ```no_run
/// # use quorate_driver as quorate;
/// use quorate::{Inbox, Subscribers, messages::HandlerError};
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
/// All streams end with [`MessageError::Dropped`](crate::MessageError::Dropped) when this value is dropped,
/// when the instance ends, or when its lease ends or is suspended. Once the instance has been asked to save
/// because its shard is moving, they end with [`MessageError::Moved`](crate::MessageError::Moved) instead.
/// The node ends them even if the instance is blocked.
///
/// An instance that has a subscriber is never idle.
///
/// To find out who has left, create the set [`with_presence`](Self::with_presence).
///
/// # Limits
/// A value from [`send`](Self::send) costs one message for each replica with subscribers, however many they
/// are. A *private* value, from [`add`](Self::add) or [`send_to`](Self::send_to), costs one message and a
/// small mark. On a full link, private values get half of the bytes.
///
/// Subscribers that cannot keep up end with [`MessageError::TooSlow`](crate::MessageError::TooSlow):
///
/// - one subscriber, if a private value is not acknowledged within 3 to 4 s, or if its unacknowledged private
///   values total eight times `window_bytes` (8 MiB);
/// - all subscribers on one replica, if the same happens to the values from `send`;
/// - those with the most values, if all of this node's unacknowledged values reach 64 times `window_bytes`.
///   Private values go first, unless they take up less than half. Each message counts as its size plus 64
///   bytes.
///
/// [`Subscription`](crate::Subscription) lists the limits for unread values.
pub struct Subscribers<R> {
    /// One set for each inbox that the replies came from, so usually just one.
    sets: Vec<InboxSet<R>>,
    /// `None` unless the set tracks presence.
    departures: Option<Arc<Departures>>,
    /// Makes a loop over `left` yield during a mass departure.
    budget: StreamBudget,
    /// Whether a call of `left` without presence has been logged.
    has_warned: bool,
}

/// The subscribers that came through one inbox.
struct InboxSet<R> {
    mailbox: Mailbox,
    id: SubscriberSetId,
    lease: Lease,
    format: Format<R>,
}

/// Encodes a value. A stream must not continue with a gap, so an error has to end it.
fn encode<R>(format: Format<R>, lease: &Lease, value: &R) -> Result<Bytes, DeliveryError> {
    let value = format.write_reply(value)?;

    // Another node may own the state by now, so the value could be stale.
    if !lease.is_lock_held() {
        return Err(DeliveryError::Dropped);
    }
    Ok(value)
}

impl<R> InboxSet<R> {
    fn len(&self) -> usize {
        self.mailbox.count_streams(self.id)
    }
}

impl<R> Subscribers<R> {
    /// Creates an empty set of subscribers.
    pub const fn new() -> Self {
        Self {
            sets: Vec::new(),
            departures: None,
            budget: StreamBudget::nested(),
            has_warned: false,
        }
    }

    /// Creates an empty set that reports its departures through [`left`](Self::left).
    ///
    /// The set remembers each departure until it has been reported, so keep calling `left`.
    pub fn with_presence() -> Self {
        let mut subscribers = Self::new();
        subscribers.departures = Some(Arc::default());
        subscribers
    }

    /// Sends the first value to a request's caller, and adds that caller as a subscriber. Does not wait.
    ///
    /// A caller that used [`request`](crate::Entities::request) gets the value as its reply, and does not
    /// stay subscribed. If the value cannot be encoded, or is larger than `max_message_size`, the caller gets
    /// [`MessageError::BadReply`](crate::MessageError::BadReply). In both cases, the returned id is that of a
    /// subscriber who has left.
    pub fn add(&mut self, reply: Reply<R>, first: &R) -> SubscriberId {
        let request = reply.responder.request();

        let is_open = self.open_stream(reply, first);
        if !is_open
            && let Some(departures) = &self.departures
            && let Some(reader) = departures.push(request)
        {
            reader.wake();
        }
        SubscriberId(request)
    }

    /// Returns whether the mailbox has taken on the stream, and will therefore report its end.
    fn open_stream(&mut self, reply: Reply<R>, first: &R) -> bool {
        let Reply {
            responder,
            lease,
            format,
        } = reply;

        let value = match encode(format, &lease, first) {
            Ok(value) => value,
            Err(error) => {
                responder.answer(Err(error));
                return false;
            }
        };

        let departures = self.departures.clone();
        if let Some(set) = self.sets.iter().find(|set| responder.is_from(&set.mailbox)) {
            return responder.open_stream(set.id, departures, value).is_some();
        }

        let id = SubscriberSetId::new(responder.request());
        let Some(mailbox) = responder.open_stream(id, departures, value) else {
            return false;
        };

        // This is the first subscriber from its inbox. Forget the sets that have emptied, so that they cannot
        // pile up in a value that outlives many instances.
        self.sets.retain(|set| set.len() > 0);
        self.sets.push(InboxSet {
            mailbox,
            id,
            lease,
            format,
        });
        true
    }

    /// Sends a value to all subscribers. Does not wait.
    ///
    /// The value is encoded only once. A reply that is sent afterwards may overtake it. If the value cannot
    /// be encoded, or is larger than `max_message_size`, all streams end with
    /// [`MessageError::BadReply`](crate::MessageError::BadReply).
    pub fn send(&self, value: &R) {
        for set in &self.sets {
            if set.len() > 0 {
                let value = encode(set.format, &set.lease, value);
                set.mailbox.send_shared(set.id, value);
            }
        }
    }

    /// Sends a value to one subscriber, in order with the values from [`send`](Self::send). Does not wait.
    ///
    /// Does nothing if the subscriber has left, or belongs to another set. If the value cannot be encoded, or
    /// is larger than `max_message_size`, only this subscriber's stream ends with
    /// [`MessageError::BadReply`](crate::MessageError::BadReply).
    pub fn send_to(&self, subscriber: SubscriberId, value: &R) {
        let SubscriberId(to) = subscriber;
        if let Some(set) = self.sets.iter().find(|set| set.mailbox.has_stream(set.id, to)) {
            let value = encode(set.format, &set.lease, value);
            set.mailbox.send_private(to, value);
        }
    }

    /// Waits until a subscriber has left, and returns its id.
    ///
    /// Each id from [`add`](Self::add) is returned exactly once, when its stream has ended for any reason: the
    /// subscriber dropped it or was too slow, its replica stopped or died, or the stream never opened. When
    /// the instance's lease is suspended, all subscribers leave.
    ///
    /// Only a set [`with_presence`](Self::with_presence) reports departures. On any other set, this logs a
    /// warning and never returns.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no departure.
    pub async fn left(&mut self) -> SubscriberId {
        let Some(departures) = &self.departures else {
            if !self.has_warned {
                self.has_warned = true;
                tracing::warn!(
                    target: MESSAGES,
                    "Subscribers::left never returns, because the set was not created with Subscribers::with_presence"
                );
            }
            return pending().await;
        };

        // A set has no clock, so its budget counts only departures.
        let next = poll_fn(|cx| self.budget.poll(cx, Instant::ZERO, |cx| departures.poll_next(cx)));
        SubscriberId(next.await)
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
