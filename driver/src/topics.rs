//! Topics: named kinds of messages and requests, each with its own queue and handler.

mod answers;
mod inbox;
mod route;
mod serve;
mod subscribers;
mod subscription;

use crate::cluster::{Call, Cluster};
use crate::error::{Closed, MessageError};
use crate::locking::lock_key;
use crate::mailbox::holder_key;
use crate::shared::command::{Command, Outcome};
use crate::shared::slot::{OpKey, Wake};
use crate::shared::unread::Values;
pub use answers::{Answer, Answers};
use bytes::Bytes;
pub(crate) use inbox::SAVE_WITHIN;
pub use inbox::{Inbox, Reply};
use quorate_core::{DeliveryError, Duration, Instant, MessageKind, NewMessage, NodeId, SendRefusal, Target};
pub(crate) use route::{Delivery, Route};
pub use serve::{Caller, HandlerError};
use std::fmt;
pub use subscribers::Subscribers;
pub use subscription::Subscription;

/// Default for [`Topic::concurrency`].
const CONCURRENCY: usize = 256;

/// Converts values to bytes and back. An error is a text.
struct Format<T> {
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
    fn read_request(self, request: Bytes) -> Result<T, DeliveryError> {
        (self.read)(request).map_err(DeliveryError::BadRequest)
    }

    fn write_reply(self, reply: &T) -> Result<Bytes, DeliveryError> {
        (self.write)(reply).map_err(DeliveryError::BadReply)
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
        Topic::new(self, name.into().into(), Format::JSON, Format::JSON)
    }

    /// Returns the topic with this name of 1 to 255 bytes, for bytes in a format of your own. `Cluster::topic` is for
    /// serde types, and needs the feature `serde`.
    pub fn byte_topic(&self, name: impl Into<String>) -> Topic<Bytes, Bytes> {
        self.raw_topic(name.into().into())
    }

    /// Works like [`byte_topic`](Self::byte_topic), for a name that need not be text.
    pub(crate) fn raw_topic(&self, name: Bytes) -> Topic<Bytes, Bytes> {
        Topic::new(self, name, Format::BYTES, Format::BYTES)
    }
}

/// A named kind of messages and requests, with requests of the type `Q` and replies of the type `R`.
///
/// A node that [serves](Topic::serve) a topic has a queue for it, so topics never take each other's messages. Each call
/// can address this node itself. A topic can be cloned, and is a [handle](crate::Cluster) that keeps the node running.
///
/// # Order, and slow receivers
/// The messages and requests of one sender for one topic reach each handler in the order in which they were sent, at
/// most once. If the queue of a topic is full, its senders wait for room until their [timeout](Topic::timeout). Other
/// topics, and messages for other nodes, do not wait. A message for all nodes goes to each node when that node has
/// room. This node keeps up to 10,000 messages of the topic, with eight times `window_bytes` (8 MiB), for each receiver.
/// Only then does a broadcast wait.
///
/// # Overload
/// A request may wait in a queue for four fifths of the time that it had left on entering. Then it fails with
/// [`MessageError::Full`], so its caller knows that it has not run. After a request has failed in this way or has timed
/// out, that queue allows only a quarter of the time. That lasts for 5 s, or ten times as long as the handler needs for a
/// request. So a burst only waits, and an overloaded handler still replies in time at its full rate. Messages and casts are
/// never refused for their age.
///
/// # Silent receivers
/// If a receiver stops acknowledging, nothing new is sent to it. A request that was not sent fails with
/// [`MessageError::Unreachable`], and has not run.
///
/// # All nodes
/// "All" means the members at that moment **and this node**, unless [`without_self`](Topic::without_self) is set. With
/// `cluster_size` or `voters`, such a call first waits for a quorum. Messages for single nodes overtake a broadcast
/// while it waits.
///
/// A process that was paused or disconnected is not a member for a while. When it is a member again, it gets
/// [`ClusterEvent::MessagesLost`](crate::ClusterEvent::MessagesLost). If broadcasts keep your caches up to date, reload
/// the cache after this event.
///
/// # Limits
/// A topic has a window for each receiver: 256 messages that are not in its queue yet, and eight times `window_bytes`
/// (8 MiB) of such messages and of unanswered requests. Each counts 256 bytes more than its size. All topics together have
/// at most 65,536 unanswered messages and requests for one receiver.
///
/// `max_message_size` applies to the value plus 7 bytes and the name of the topic. A request for an election, a shard
/// or an entity adds their keys and 1 byte.
#[must_use = "a topic does nothing until one of its methods is called"]
pub struct Topic<Q, R> {
    cluster: Cluster,
    name: Bytes,
    timeout: Duration,
    concurrency: usize,
    all: Target,
    requests: Format<Q>,
    replies: Format<R>,
}

impl<Q, R> Topic<Q, R> {
    fn new(cluster: &Cluster, name: Bytes, requests: Format<Q>, replies: Format<R>) -> Self {
        Self {
            cluster: cluster.clone(),
            name,
            timeout: cluster.config().message_timeout,
            concurrency: CONCURRENCY,
            all: Target::All,
            requests,
            replies,
        }
    }

    pub(crate) const fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) const fn name(&self) -> &Bytes {
        &self.name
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

    /// Leaves this node out of the broadcasts.
    pub const fn without_self(mut self) -> Self {
        self.all = Target::Others;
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
        let message = self.encode(MessageKind::Message, Bytes::new(), message);
        async move { self.exchange(to, message?, self.deadline()).await.map(drop) }
    }

    /// Sends a message to a node, and waits only until the topic has room for it here. So one task can have many
    /// messages in flight. The message then has no timeout. If its receiver fails or does not serve the topic, only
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
        let message = self.encode(MessageKind::Cast, Bytes::new(), message);
        async move { self.exchange(to, message?, self.deadline()).await.map(drop) }
    }

    /// Sends a request to a node, and returns the reply of its handler. The handler runs at most once.
    ///
    /// # Errors
    /// Any [`MessageError`], as soon as it is known. [`MessageError::may_have_run`] shows whether it is safe to send the
    /// request again.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, as a best effort: it leaves its queue here or at the receiver. A handler that
    /// has started continues.
    pub fn request<'a>(
        &'a self,
        to: NodeId,
        request: &Q,
    ) -> impl Future<Output = Result<R, MessageError>> + use<'a, Q, R> {
        let request = self.encode(MessageKind::Request, Bytes::new(), request);
        async move { self.read_reply(self.exchange(to, request?, self.deadline()).await?.0) }
    }

    /// Sends a message to [all nodes](Topic#all-nodes), as [`Topic::send`] does. Returns one answer for each node.
    ///
    /// # Errors
    /// The errors after which nothing was sent, such as [`MessageError::NoQuorum`], and
    /// [`MessageError::Closed`]. The error of a single node is in its
    /// answer. For example, an agent answers [`MessageError::NotServed`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message unless it has departed, which it does for all receivers at once.
    pub fn broadcast<'a>(
        &'a self,
        message: &Q,
    ) -> impl Future<Output = Result<Vec<Answer<()>>, MessageError>> + use<'a, Q, R> {
        let message = self.encode(MessageKind::Message, Bytes::new(), message);
        async move { self.ask_all(message?, Format::NOTHING).await?.all().await }
    }

    /// Sends a message to [all nodes](Topic#all-nodes), as [`Topic::cast`] does. A slow or frozen receiver delays no
    /// other receiver. It gets all messages later, unless it stops being a member.
    ///
    /// # Errors
    /// Those of [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message unless it has departed, which it does for all receivers at once.
    pub fn cast_all<'a>(
        &'a self,
        message: &Q,
    ) -> impl Future<Output = Result<(), MessageError>> + use<'a, Q, R> {
        let message = self.encode(MessageKind::Cast, Bytes::new(), message);
        async move { self.ask_all(message?, Format::NOTHING).await.map(drop) }
    }

    /// Sends a request to [all nodes](Topic#all-nodes), as [`Topic::request`] does. Returns one answer for each node, in
    /// the order of arrival. It returns before the timeout if each node has answered, left or failed.
    ///
    /// # Errors
    /// Those of [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request unless it has departed, which it does for all receivers at once.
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
    /// Dropping the future or the stream cancels the request unless it has departed, which it does for all receivers at once.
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
        let request = self.encode(MessageKind::Request, Bytes::new(), request);
        async move { self.ask_all(request?, self.replies).await }
    }

    /// Returns the fault of the name, if it has one.
    fn check_name(&self) -> Result<(), String> {
        match self.name.len() {
            1..=255 => Ok(()),
            len => Err(SendRefusal::Topic { len }.to_string()),
        }
    }

    pub(crate) const fn time_limit(&self) -> Duration {
        self.timeout
    }

    pub(crate) fn read_reply(&self, reply: Bytes) -> Result<R, MessageError> {
        self.replies.read_reply(reply)
    }

    fn deadline(&self) -> Instant {
        self.cluster.instant() + self.timeout
    }

    fn encode(&self, kind: MessageKind, key: Bytes, value: &Q) -> Result<NewMessage, MessageError> {
        self.check_name().map_err(MessageError::Invalid)?;
        let payload = (self.requests.write)(value).map_err(MessageError::BadRequest)?;
        let message = NewMessage {
            key,
            ..NewMessage::new(kind, self.name.clone(), payload)
        };
        // The node checks this too, but a request for a holder would first wait for its lookup.
        let (size, max) = (message.size(), self.cluster.config().max_message_size);
        if size > max {
            return Err(SendRefusal::TooLarge { size, max }.into());
        }
        Ok(message)
    }

    /// Encodes a request for the holder of a lock. `name` selects one of its mailboxes, and has at most 255 bytes.
    pub(crate) fn encode_for_holder(
        &self,
        lock: &str,
        name: &str,
        value: &Q,
    ) -> Result<NewMessage, MessageError> {
        lock_key(lock).map_err(MessageError::Lookup)?;
        self.encode(MessageKind::Request, holder_key(lock, name), value)
    }

    /// Passes a message to the driver, and waits for its first outcome.
    async fn begin_call(
        &self,
        to: Target,
        mut message: NewMessage,
        deadline: Instant,
    ) -> Result<(Call<Outcome>, Outcome), MessageError> {
        message.deadline = Some(deadline);
        let wake = if matches!(to, Target::Node(_)) {
            Wake::End
        } else {
            Wake::Each
        };
        let mut call = Call::begin(&self.cluster.handle, wake, |slot| {
            Command::Send(to, message, slot)
        })
        .await?;
        let first = call.next().await.unwrap_or(Err(Closed))?;
        Ok((call, first))
    }

    /// Sends a message to one node. Returns the answer, or the first value and the later values. The answer to a cast is its
    /// departure.
    async fn exchange(
        &self,
        to: NodeId,
        message: NewMessage,
        deadline: Instant,
    ) -> Result<(Bytes, Option<Values>), MessageError> {
        self.begin_call(Target::Node(to), message, deadline)
            .await?
            .1
            .into_answer()
    }

    /// Sends a request to a named mailbox of this node, and waits until its `Reply` is sent or dropped. The timeout applies
    /// only until the request is taken.
    pub(crate) async fn request_until_dropped(&self, mut request: NewMessage) -> Result<(), MessageError> {
        let (cluster, key) = (&self.cluster, request.key.clone());
        request.deadline = Some(Instant::FAR_FUTURE);
        let command = |slot| Command::Send(Target::Node(cluster.id()), request, slot);
        let mut call = Call::begin(&cluster.handle, Wake::End, command).await?;
        loop {
            // The minimum keeps a time limit of zero from making this a busy loop.
            if let Some(outcome) = cluster
                .within(self.timeout.max(Duration::from_millis(1)), call.next())
                .await
            {
                return outcome.unwrap_or(Err(Closed))?.into_answer().map(drop);
            }
            if let Some(OpKey::Message(id)) = call.reader.operation() {
                cluster.mailboxes.withdraw(&key, id);
            }
        }
    }

    /// Waits until a broadcast has departed.
    async fn ask_all<T>(&self, message: NewMessage, format: Format<T>) -> Result<Answers<T>, MessageError> {
        match self.begin_call(self.all, message, self.deadline()).await? {
            (_, Outcome::Refused(error)) => Err(error),
            (call, _) => Ok(Answers::new(call, format)),
        }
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
