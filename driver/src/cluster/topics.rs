//! Topics: named kinds of messages and requests, each with its own queue and handler.

mod answers;
mod queues;
mod route;
mod serve;

use super::command::{Awaited, Command, Message, Outcome, Recipients};
use super::locks::lock_key;
use super::slot::Wake;
use super::{Call, Cluster};
use crate::envelope::Envelope;
use crate::error::{Closed, MessageError};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
pub use answers::{Answer, Answers};
use bytes::Bytes;
use core::fmt;
pub(super) use queues::Queued;
pub(crate) use queues::{Queues, Received, ReplyPath};
use quorate_core::{Duration, NodeId, SendRefusal};
pub(super) use route::Route;
pub use serve::{Caller, HandlerError};

/// Default for [`Topic::concurrency`].
const CONCURRENCY: usize = 256;

/// Converts values to bytes and back. An error is a text.
pub(super) struct Format<T> {
    write: fn(&T) -> Result<Bytes, String>,
    read: fn(Bytes) -> Result<T, String>,
}

impl<T> Clone for Format<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Format<T> {}

impl<T> Format<T> {
    pub(super) fn read_request(self, request: Bytes) -> Result<T, MessageError> {
        (self.read)(request).map_err(MessageError::BadRequest)
    }

    pub(super) fn write_reply(self, reply: &T, max_size: usize) -> Result<Bytes, MessageError> {
        let bytes = (self.write)(reply).map_err(MessageError::BadReply)?;
        // The status needs one byte.
        match bytes.len() + 1 {
            size if size <= max_size => Ok(bytes),
            size => Err(MessageError::BadReply(format!(
                "it has {size} bytes; the limit is max_message_size = {max_size}"
            ))),
        }
    }

    fn read_reply(self, reply: Bytes) -> Result<T, MessageError> {
        (self.read)(reply).map_err(MessageError::BadReply)
    }
}

impl Format<()> {
    const NOTHING: Self = Self {
        write: |()| Ok(Bytes::new()),
        read: |_| Ok(()),
    };
}

impl Format<Bytes> {
    const BYTES: Self = Self {
        write: |bytes| Ok(bytes.clone()),
        read: Ok,
    };
}

#[cfg(feature = "serde")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Format<T> {
    const JSON: Self = {
        use alloc::string::ToString as _;
        Self {
            write: |value| {
                serde_json::to_vec(value)
                    .map(Bytes::from)
                    .map_err(|error| error.to_string())
            },
            read: |bytes| serde_json::from_slice(&bytes).map_err(|error| error.to_string()),
        }
    };
}

impl Cluster {
    /// Returns the topic with this name of 1 to 255 bytes, for requests of the type `Q` and replies of the type `R`.
    ///
    /// Values are sent as JSON. A reader ignores fields that it does not know, and a missing field is allowed if it is
    /// an `Option` or has `#[serde(default)]`. So you can add such fields in a rolling update. JSON has no infinite
    /// numbers, and the keys of its maps are strings or numbers.
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # fn spawn(_: impl Future + Send + 'static) {}
    /// let lengths = cluster.topic::<String, usize>("lengths");
    /// spawn(lengths.serve(|text, _| async move { Ok(text.len()) }));
    ///
    /// for answer in lengths.request_all(&"four".to_owned()).await? {
    ///     println!("{}: {:?}", answer.from, answer.result);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "serde")]
    pub fn topic<Q, R>(&self, name: impl Into<String>) -> Topic<Q, R>
    where
        Q: serde::Serialize + serde::de::DeserializeOwned,
        R: serde::Serialize + serde::de::DeserializeOwned,
    {
        Topic::new(self, name.into(), Format::JSON, Format::JSON)
    }

    /// Returns the topic with this name of 1 to 255 bytes, for bytes in a format of your own. `Cluster::topic` is for
    /// serde types, and needs the feature `serde`.
    pub fn byte_topic(&self, name: impl Into<String>) -> Topic<Bytes, Bytes> {
        Topic::new(self, name.into(), Format::BYTES, Format::BYTES)
    }
}

/// A named kind of messages and requests, with requests of the type `Q` and replies of the type `R`.
///
/// A node that [serves](Topic::serve) a topic has a queue for it, so topics never take each other's messages. Each call
/// can address this node itself. A topic can be cloned, and is a [handle](crate::Cluster) that keeps the node running.
///
/// # Order, and slow receivers
/// The messages and requests of one sender for one topic reach each handler in the order in which they were sent, at
/// most once. If the queue of a topic is full, its senders wait for room until their [time limit](Topic::timeout). Other
/// topics, and messages for other nodes, do not wait. A message for all nodes goes to each node when that node has
/// room. This node keeps up to 10,000 messages of the topic, with eight times `window_bytes` (8 MiB), for each receiver.
/// Only then does a call for all nodes wait.
///
/// # All nodes
/// "All" means the members at that moment **and this node**, unless [`without_self`](Topic::without_self) is set. With
/// `cluster_size` or `voters`, such a call first waits for a quorum. Messages for single nodes overtake a call for all nodes
/// while it waits.
///
/// A process that was paused or disconnected is not a member for a while. When it is a member again, it gets
/// [`ClusterEvent::MessagesLost`](crate::ClusterEvent::MessagesLost). If broadcasts keep your caches up to date, reload
/// the cache after this event.
///
/// # Limits
/// A topic has at most 256 unanswered messages and requests for one receiver, with eight times `window_bytes` (8 MiB) in
/// total. It has fewer while other topics have many, because all topics share 1,280 places.
///
/// `max_message_size` applies to the value plus 7 bytes and the name of the topic. A request for an election, a shard
/// or an entity adds their keys and 1 byte.
#[must_use = "a topic does nothing until one of its methods is called"]
pub struct Topic<Q, R> {
    cluster: Cluster,
    name: Bytes,
    timeout: Duration,
    concurrency: usize,
    all: Recipients,
    requests: Format<Q>,
    replies: Format<R>,
}

impl<Q, R> Topic<Q, R> {
    fn new(cluster: &Cluster, name: String, requests: Format<Q>, replies: Format<R>) -> Self {
        Self {
            cluster: cluster.clone(),
            name: name.into(),
            timeout: cluster.config().message_timeout,
            concurrency: CONCURRENCY,
            all: Recipients::All { with_self: true },
            requests,
            replies,
        }
    }

    pub(super) const fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(super) const fn name(&self) -> &Bytes {
        &self.name
    }

    pub(super) const fn formats(&self) -> (Format<Q>, Format<R>) {
        (self.requests, self.replies)
    }

    /// Sets the maximum time of each call that sends, including its wait for room. Default: `message_timeout` (5 s).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets how many handlers [`Topic::serve`] runs at the same time. Default 256; 0 counts as 1. With 1, each message
    /// is handled completely before the next message.
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.concurrency = handlers.max(1);
        self
    }

    /// Leaves this node out of the calls for all nodes.
    pub const fn without_self(mut self) -> Self {
        self.all = Recipients::All { with_self: false };
        self
    }

    /// Sends a message to a node, and waits until it is in the queue of the topic there. The reply of the handler is
    /// ignored. If the handler fails, the receiver logs that.
    ///
    /// # Errors
    /// Any [`MessageError`] that does not come from the handler.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message if it still waits for room.
    pub fn send<'a>(
        &'a self,
        to: NodeId,
        message: &Q,
    ) -> impl Future<Output = Result<(), MessageError>> + use<'a, Q, R> {
        let payload = self.encode(false, message);
        async move { self.exchange(to, payload?, self.timeout).await.map(drop) }
    }

    /// Sends a message to a node, and waits only until the topic has room for it here. So one task can have many
    /// messages in flight. The message then has no time limit. If its receiver fails or does not serve the topic, only
    /// [`Stats::messages_refused`](crate::status::Stats) counts it.
    ///
    /// # Errors
    /// The errors after which nothing was sent, such as [`MessageError::UnknownMember`] and [`MessageError::Full`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message if it still waits for room.
    pub fn cast<'a>(
        &'a self,
        to: NodeId,
        message: &Q,
    ) -> impl Future<Output = Result<(), MessageError>> + use<'a, Q, R> {
        let payload = self.encode(false, message);
        async move {
            self.depart(Recipients::Node(to), payload?, Awaited::Departure)
                .await
                .map(drop)
        }
    }

    /// Sends a request to a node, and returns the reply of its handler. The handler runs at most once.
    ///
    /// # Errors
    /// Any [`MessageError`], as soon as it is known. [`MessageError::may_have_run`] shows whether it is safe to send the
    /// request again.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request if it still waits for room. A handler that has begun continues.
    pub fn request<'a>(
        &'a self,
        to: NodeId,
        request: &Q,
    ) -> impl Future<Output = Result<R, MessageError>> + use<'a, Q, R> {
        let payload = self.encode(true, request);
        async move {
            self.replies
                .read_reply(self.exchange(to, payload?, self.timeout).await?)
        }
    }

    /// Sends a message to [all nodes](Topic#all-nodes), as [`Topic::send`] does. Returns one answer for each node.
    ///
    /// # Errors
    /// The errors after which nothing was sent, such as [`MessageError::NoQuorum`], and
    /// [`MessageError::Closed`]. The error of a single node is in its
    /// answer. For example, an agent answers [`MessageError::NotServed`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message if it still waits for room.
    pub fn broadcast<'a>(
        &'a self,
        message: &Q,
    ) -> impl Future<Output = Result<Vec<Answer<()>>, MessageError>> + use<'a, Q, R> {
        let payload = self.encode(false, message);
        async move { self.ask_all(payload?, Format::NOTHING).await?.all().await }
    }

    /// Sends a message to [all nodes](Topic#all-nodes), as [`Topic::cast`] does. A slow or frozen receiver delays no
    /// other receiver. It gets all messages later, unless it stops being a member.
    ///
    /// # Errors
    /// Those of [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message if it still waits for room or for a quorum.
    pub fn cast_all<'a>(
        &'a self,
        message: &Q,
    ) -> impl Future<Output = Result<(), MessageError>> + use<'a, Q, R> {
        let payload = self.encode(false, message);
        async move {
            self.depart(self.all, payload?, Awaited::Departure)
                .await
                .map(drop)
        }
    }

    /// Sends a request to [all nodes](Topic#all-nodes), as [`Topic::request`] does. Returns one answer for each node, in
    /// the order of arrival. It returns before the time limit if each node has answered, left or failed.
    ///
    /// # Errors
    /// Those of [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request if it still waits for room.
    pub fn request_all<'a>(
        &'a self,
        request: &Q,
    ) -> impl Future<Output = Result<Vec<Answer<R>>, MessageError>> + use<'a, Q, R> {
        let answers = self.request_each(request);
        async move { answers.await?.all().await }
    }

    /// Works like [`Topic::request_all`], but returns a stream that yields each answer when it arrives.
    ///
    /// # Errors
    /// Those of [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future or the stream cancels the request if it still waits for room.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// let others = cluster.byte_topic("who has").without_self();
    /// let mut answers = others.request_each(&"42".into()).await?;
    /// while let Some(answer) = answers.next().await {
    ///     if answer.result.is_ok_and(|reply| reply == "I") {
    ///         println!("{} has it", answer.from);
    ///         break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn request_each<'a>(
        &'a self,
        request: &Q,
    ) -> impl Future<Output = Result<Answers<R>, MessageError>> + use<'a, Q, R> {
        let payload = self.encode(true, request);
        async move { self.ask_all(payload?, self.replies).await }
    }

    /// Returns the fault of the name, if it has one.
    fn check_name(&self) -> Result<(), String> {
        match self.name.len() {
            1..=255 => Ok(()),
            len => Err(format!(
                "the name of the topic has {len} bytes; allowed: 1 to 255"
            )),
        }
    }

    fn encode(&self, is_request: bool, value: &Q) -> Result<Bytes, MessageError> {
        self.encode_envelope(is_request, "", "", value)
    }

    /// Encodes a request for the holder of a lock. `entity` is empty, or has at most 255 bytes.
    pub(super) fn encode_for_holder(
        &self,
        lock: &str,
        entity: &str,
        value: &Q,
    ) -> Result<Bytes, MessageError> {
        lock_key(lock).map_err(MessageError::Lookup)?;
        self.encode_envelope(true, lock, entity, value)
    }

    fn encode_envelope(
        &self,
        is_request: bool,
        lock: &str,
        entity: &str,
        value: &Q,
    ) -> Result<Bytes, MessageError> {
        self.check_name().map_err(MessageError::Invalid)?;
        let envelope = Envelope {
            is_request,
            topic: self.name.clone(),
            holder_of: Bytes::copy_from_slice(lock.as_bytes()),
            entity: Bytes::copy_from_slice(entity.as_bytes()),
            value: (self.requests.write)(value).map_err(MessageError::BadRequest)?,
        };
        let long_key = || MessageError::Invalid("a key has more than 255 bytes".into());
        let payload = envelope.encode().ok_or_else(long_key)?;
        let (size, max) = (payload.len(), self.cluster.config().max_message_size);
        if size > max {
            return Err(MessageError::of_refusal(SendRefusal::TooLarge { size, max }));
        }
        Ok(payload)
    }

    /// Passes a message to the driver, and waits for its first outcome.
    async fn begin_call(
        &self,
        to: Recipients,
        payload: Bytes,
        timeout: Duration,
        awaited: Awaited,
    ) -> Result<(Call<Outcome>, Outcome), MessageError> {
        let message = Message {
            topic: self.name.clone(),
            to,
            key: Envelope::key_of(&payload),
            payload,
            timeout,
            awaited,
        };
        let wake = if awaited == Awaited::DepartureAndAnswers {
            Wake::Each
        } else {
            Wake::End
        };
        let mut call = Call::begin(&self.cluster.handle, wake, |slot| Command::Send(message, slot)).await?;
        match call.next().await.unwrap_or(Err(Closed))? {
            Outcome::Refused(error) => Err(error),
            first => Ok((call, first)),
        }
    }

    /// Waits until a message is on its way.
    async fn depart(
        &self,
        to: Recipients,
        payload: Bytes,
        awaited: Awaited,
    ) -> Result<Call<Outcome>, MessageError> {
        Ok(self.begin_call(to, payload, self.timeout, awaited).await?.0)
    }

    async fn exchange(&self, to: NodeId, payload: Bytes, timeout: Duration) -> Result<Bytes, MessageError> {
        match self
            .begin_call(Recipients::Node(to), payload, timeout, Awaited::Answers)
            .await?
            .1
        {
            Outcome::Answer(_, result) => result,
            Outcome::Refused(_) | Outcome::Departed => Err(MessageError::Closed),
        }
    }

    async fn ask_all<T>(&self, payload: Bytes, format: Format<T>) -> Result<Answers<T>, MessageError> {
        let call = self
            .depart(self.all, payload, Awaited::DepartureAndAnswers)
            .await?;
        Ok(Answers::new(call, format))
    }
}

impl<Q, R> Clone for Topic<Q, R> {
    fn clone(&self) -> Self {
        Self {
            cluster: self.cluster.clone(),
            name: self.name.clone(),
            ..*self
        }
    }
}

impl<Q, R> fmt::Debug for Topic<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topic")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
