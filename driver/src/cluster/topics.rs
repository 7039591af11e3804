//! Topics: named kinds of messages and requests, each with its own queue and handler.

mod queues;
mod serve;

use super::slot::Wake;
use super::{Answers, Cluster};
use crate::envelope::{Envelope, decode_reply};
use crate::error::{SendError, TopicError};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
pub(crate) use queues::Queues;
use quorate_core::{Duration, LockError, NodeId, SendRefusal, Target};
pub use serve::{Caller, HandlerError};

/// Default for [`Topic::concurrency`].
const CONCURRENCY: usize = 256;
/// Pause before a request for the holder of a lock is sent again. It doubles from the first to the second value.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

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
/// # Limits
/// All messages to one peer share one ordered lane. A topic never blocks that lane: if the topic is not served or its
/// queue is full, the sender gets an error at once. Only messages that are sent without a topic and that the peer does
/// not read from [`Cluster::messages`] hold up later messages of the same sender. A node can have 1,024 open requests to
/// one receiver, of which one topic takes at most 512 plus its [`concurrency`](Topic::concurrency).
///
/// `max_message_size` applies to the value plus 7 bytes, the name of the topic, and the key of an election or shard.
#[must_use = "a topic does nothing until one of its methods is called"]
pub struct Topic<Q, R> {
    cluster: Cluster,
    name: Bytes,
    timeout: Duration,
    concurrency: usize,
    requests: Format<Q>,
    replies: Format<R>,
}

/// The result of [`Topic::broadcast`] or [`Topic::request_all`] for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicAnswer<R> {
    /// The node that answered, or failed to answer.
    pub from: NodeId,
    /// The reply, or why there is none.
    pub result: Result<R, TopicError>,
}

impl<Q, R> Topic<Q, R> {
    fn new(cluster: &Cluster, name: String, requests: Format<Q>, replies: Format<R>) -> Self {
        Self {
            cluster: cluster.clone(),
            name: name.into(),
            timeout: cluster.config().message_timeout,
            concurrency: CONCURRENCY,
            requests,
            replies,
        }
    }

    /// Sets the maximum time of each call that sends. Default: `message_timeout` (5 s).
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

    /// Sends a message to a node, and waits until it is in the queue of the topic there. The reply of the handler is
    /// ignored. If the handler fails, the receiver logs that.
    ///
    /// # Errors
    /// [`TopicError::NotServed`], [`TopicError::QueueFull`], [`TopicError::BadRequest`] if the value cannot be written,
    /// [`TopicError::Name`], and [`TopicError::Send`] with the errors of [`Cluster::request`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message if it was not transmitted yet.
    pub fn send<'a>(
        &'a self,
        to: NodeId,
        message: &Q,
    ) -> impl Future<Output = Result<(), TopicError>> + use<'a, Q, R> {
        let payload = self.encode(false, "", message);
        async move { self.exchange(to, payload?, self.timeout).await.map(drop) }
    }

    /// Sends a request to a node, and returns the reply of its handler. The handler runs at most once.
    ///
    /// # Errors
    /// Any [`TopicError`] about sending or about the handler, as soon as it is known. [`TopicError::may_have_run`] tells
    /// whether it is safe to send the request again.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request if it was not transmitted yet. A handler that has begun continues.
    pub fn request<'a>(
        &'a self,
        to: NodeId,
        request: &Q,
    ) -> impl Future<Output = Result<R, TopicError>> + use<'a, Q, R> {
        let payload = self.encode(true, "", request);
        async move { self.read(self.exchange(to, payload?, self.timeout).await?) }
    }

    /// Sends a message to all members **and to this node**, as [`Topic::send`] does. Returns one answer for each node.
    ///
    /// # Errors
    /// [`TopicError::OnlyThisNode`] with the errors of [`Cluster::request_all`], which also describes the wait for a
    /// quorum. An error of a single node is in its answer. For example,
    /// an agent answers [`TopicError::NotServed`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message for each node to which it was not transmitted yet.
    pub fn broadcast<'a>(
        &'a self,
        message: &Q,
    ) -> impl Future<Output = Result<Vec<TopicAnswer<()>>, TopicError>> + use<'a, Q, R> {
        let payload = self.encode(false, "", message);
        async move { self.exchange_with_all(payload?, |_| Ok(())).await }
    }

    /// Sends a request to all members **and to this node**, as [`Topic::request`] does. Returns one answer for each node.
    ///
    /// # Errors
    /// Those of [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request for each node to which it was not transmitted yet.
    pub fn request_all<'a>(
        &'a self,
        request: &Q,
    ) -> impl Future<Output = Result<Vec<TopicAnswer<R>>, TopicError>> + use<'a, Q, R> {
        let payload = self.encode(true, "", request);
        async move { self.exchange_with_all(payload?, |reply| self.read(reply)).await }
    }

    /// Sends a request to the holder of the lock `key`, and repeats it while it has not reached a handler of the holder.
    /// `find` returns the probable holder. Its argument is whether an earlier attempt has failed.
    pub(super) async fn request_holder<F>(
        &self,
        payload: Bytes,
        find: impl Fn(bool) -> F,
    ) -> Result<R, TopicError>
    where
        F: Future<Output = Result<Option<NodeId>, TopicError>>,
    {
        let cluster = &self.cluster;
        let deadline = cluster.now() + self.timeout;
        let left = || deadline.saturating_since(cluster.now());
        let mut pause = Duration::ZERO;
        loop {
            let holder = cluster.within(left(), find(!pause.is_zero())).await;
            let error = match holder.unwrap_or(Err(TopicError::Lookup(LockError::Timeout))) {
                Ok(Some(holder)) => match self.exchange(holder, payload.clone(), left()).await {
                    Ok(reply) => return self.read(reply),
                    Err(error) => error,
                },
                Ok(None) => TopicError::NoHolder,
                Err(error) => error,
            };
            pause = (pause * 2).clamp(PAUSES.0, PAUSES.1);
            // The last attempt needs some time too, because after a timeout the request may have run.
            if !is_handover(&error) || left() <= pause * 2 {
                return Err(error);
            }
            cluster.sleep(pause).await.map_err(SendError::from)?;
        }
    }

    fn check_name(&self) -> Result<(), TopicError> {
        match self.name.len() {
            1..=255 => Ok(()),
            len => Err(TopicError::Name { len }),
        }
    }

    pub(super) fn encode(&self, is_request: bool, holder_of: &str, value: &Q) -> Result<Bytes, TopicError> {
        self.check_name()?;
        let envelope = Envelope {
            is_request,
            topic: self.name.clone(),
            holder_of: Bytes::copy_from_slice(holder_of.as_bytes()),
            value: (self.requests.write)(value).map_err(TopicError::BadRequest)?,
        };
        let len = holder_of.len();
        envelope
            .encode()
            .ok_or(TopicError::Lookup(LockError::Key { len }))
    }

    fn read(&self, reply: Bytes) -> Result<R, TopicError> {
        (self.replies.read)(reply).map_err(TopicError::BadReply)
    }

    async fn exchange(&self, to: NodeId, payload: Bytes, timeout: Duration) -> Result<Bytes, TopicError> {
        let call = self
            .cluster
            .begin_request(Target::Node(to), payload, timeout, Wake::End);
        decode_reply(call.await.map_err(SendError::from)?.result().await?)
    }

    async fn exchange_with_all<T>(
        &self,
        payload: Bytes,
        read: impl Fn(Bytes) -> Result<T, TopicError>,
    ) -> Result<Vec<TopicAnswer<T>>, TopicError> {
        let id = self.cluster.id();
        let begin = async |to| {
            let call = self
                .cluster
                .begin_request(to, payload.clone(), self.timeout, Wake::End);
            call.await.map_err(SendError::from)
        };
        let (others, own) = (begin(Target::All).await?, begin(Target::Node(id)).await?);
        let others = Answers::new(others).all().await;
        let own = (id, own.result().await);
        let others = others.map_err(|error| match (error, &own.1) {
            (SendError::Closed(_), _) | (_, Err(SendError::Refused(_))) => TopicError::Send(error),
            _ => TopicError::OnlyThisNode(error),
        })?;
        let others = others
            .into_iter()
            .map(|answer| (answer.from, answer.result.map_err(SendError::from)));
        let answer = |(from, reply): (NodeId, Result<Bytes, SendError>)| TopicAnswer {
            from,
            result: reply
                .map_err(TopicError::from)
                .and_then(decode_reply)
                .and_then(&read),
        };
        Ok([own].into_iter().chain(others).map(answer).collect())
    }
}

/// Returns whether an error is expected while a lock passes to another node. The request has not run then.
fn is_handover(error: &TopicError) -> bool {
    match error {
        TopicError::NoHolder | TopicError::NotServed => true,
        TopicError::Send(error) => matches!(error, SendError::Refused(SendRefusal::UnknownPeer(_))),
        TopicError::Lookup(error) => error.retry_after().is_some(),
        _ => false,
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
