//! Topics: named kinds of messages and requests, each with its own queue and handler.

mod answers;
mod codec;
mod inbox;
mod lookup;
mod route;
mod serve;
mod subscribers;
mod subscription;

use crate::cluster::{Call, Cluster};
use crate::command::{Command, Outcome};
use crate::delivery::slot::{OpKey, Wake, slot};
use crate::error::{Closed, MessageError};
use crate::locking::lock_key;
use crate::mailbox::holder_key;
use crate::mailbox::unread::Values;
pub use answers::{Answer, AnswerList, Answers};
use bytes::Bytes;
pub use codec::Codec;
use codec::{Format, Raw};
pub(crate) use inbox::{FINISH_WITHIN, InstanceGuard};
pub use inbox::{Inbox, Reply};
pub(crate) use lookup::SharedLookup;
use quorate_core::{Duration, Instant, MessageId, MessageKind, NewMessage, NodeId, SendRefusal, Target};
pub(crate) use route::{Delivery, Route};
pub use serve::{Caller, HandlerError};
use std::fmt;
pub use subscribers::{SubscriberId, Subscribers};
pub use subscription::Subscription;

/// Default for [`Topic::concurrency`].
const CONCURRENCY: usize = 256;

/// How a call to [`Topic::request_until_dropped`] has ended.
pub(crate) struct EndedRequest {
    /// The request's id, if the node had accepted it.
    pub(crate) id: Option<MessageId>,
    pub(crate) result: Result<(), MessageError>,
}

impl Cluster {
    /// Returns the topic with this name, for requests of type `Q` and replies of type `R`.
    ///
    /// The name has 1 to 255 bytes. Values are sent as JSON. A receiver ignores unknown fields, and accepts a
    /// missing field if it is an `Option` or has `#[serde(default)]`, so you can add such fields in a rolling
    /// update. JSON's map keys must be strings or numbers. It writes NaN and infinite numbers as `null`, which
    /// is an error for a plain float, and **reads `Some(None)` and `Some(f64::NAN)` as `None`**.
    ///
    /// JSON also turns each byte of a `Vec<u8>` into up to four, so use [`topic_with`](Self::topic_with) for
    /// binary data.
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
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
        self.topic_with::<codec::Json, Q, R>(name)
    }

    /// Returns the topic with this name, whose requests and replies are encoded by a [`Codec`] of your choice.
    ///
    /// The name has 1 to 255 bytes. All nodes have to use the same codec for a topic.
    pub fn topic_with<C, Q, R>(&self, name: impl Into<String>) -> Topic<Q, R>
    where
        C: Codec<Q> + Codec<R>,
    {
        Topic::new(self, name.into().into(), Format::of::<C>(), Format::of::<C>())
    }

    /// Returns the topic with this name, for raw bytes in a format of your choice.
    ///
    /// The name has 1 to 255 bytes. For serde types, use `Cluster::topic`, which needs the `serde` feature.
    pub fn byte_topic(&self, name: impl Into<String>) -> Topic<Bytes, Bytes> {
        self.raw_topic(name.into().into())
    }

    /// Like [`byte_topic`](Self::byte_topic), but the name need not be UTF-8.
    pub(crate) fn raw_topic(&self, name: Bytes) -> Topic<Bytes, Bytes> {
        Topic::new(self, name, Format::of::<Raw>(), Format::of::<Raw>())
    }
}

/// A named channel for messages and requests of type `Q`, with replies of type `R`.
///
/// A node that [serves](Topic::serve) a topic has a separate queue for it, so topics never receive each
/// other's messages. Any call can also address this node itself. A topic can be cloned, and is a
/// [handle](crate::Cluster) that keeps the node running.
///
/// # Order
/// One node's messages and requests on a topic reach a handler's queue at most once, in the order in which their
/// futures were first polled. So calls in one `join_all` keep their order, but calls in separate tasks have none.
///
/// There are two exceptions. A broadcast that has to wait can be overtaken by messages for single nodes, and
/// concurrent requests to an entity, a shard or a leader have no order.
///
/// # Slow receivers
/// If a topic's queue is full, its senders wait for room until their [timeout](Topic::timeout). This does not
/// delay other topics, or messages for other nodes.
///
/// A broadcast goes to each node as soon as that node has room. For each receiver, this node buffers up to 10,000
/// of the topic's messages, totalling at most eight times `window_bytes` (8 MiB), or [less](Topic#limits) while
/// other topics have a backlog too. While such a buffer is full, the broadcast waits, so a single task that awaits
/// each call is merely slowed down.
///
/// **A receiver that holds up the others is skipped.** That happens if another receiver has had no backlog for
/// half of the timeout, and this one has either taken nothing for that long, or is about to make the call fail.
/// It then misses the topic's broadcasts until it has caught up, and its answer to each is
/// [`MessageError::Full`]. It gets [`MessagesLost`](crate::ClusterEvent::MessagesLost) while it misses messages,
/// and again once it has handled everything before the gap.
///
/// If all receivers are behind, nobody is skipped. The call fails with `Full`, and sends nothing.
///
/// Skipping applies to one sender's broadcasts on one topic, and messages for a single node still wait for
/// room. The sender can be skipped like any other receiver. If it is the only one that keeps up, another
/// receiver is skipped only after it has taken nothing for half of the timeout.
///
/// The sender learns who serves a topic only from the answers to its broadcasts. It gives a node that has
/// just joined the benefit of the doubt, but does not notice that an older member has started serving until a
/// broadcast gets through. A topic's broadcasts depart in order, so one with a long timeout makes the later
/// ones wait too.
///
/// # Overload
/// A request may wait in a queue for four fifths of the time that it had left when it arrived. After that it
/// fails with [`MessageError::Full`], so its caller knows that it has not run.
///
/// Once a request has failed in this way or has timed out, the queue lets requests wait for only a quarter of
/// their time. This lasts for 5 s, or for ten times as long as the handler needs for a request. As a result,
/// a burst is merely delayed, while an overloaded handler keeps replying in time at its full rate. Messages
/// and casts are never refused because of their age.
///
/// A slow start does not count as overload, and the shorter limit does not apply to requests that have more
/// than twice as much time as those that failed.
///
/// # Silent receivers
/// If a receiver stops acknowledging, nothing new is sent to it. A request that was never sent fails with
/// [`MessageError::Unreachable`], and has not run.
///
/// # All nodes
/// "All" means the current members **and this node**, unless [`without_self`](Topic::without_self) is set. A
/// node that has just started may not know all members, so such a call waits, within its timeout, until the node
/// has been [ready](Cluster::ready) once. With `cluster_size` or `voters`, it also waits for a quorum.
///
/// A node that may have missed a broadcast or a cast, for whatever reason, gets
/// [`ClusterEvent::MessagesLost`](crate::ClusterEvent::MessagesLost). If you keep a cache up to date with
/// broadcasts, reload it after this event. Requests never cause it.
///
/// The event also comes when nobody can tell whether a message was lost, as after this node was paused for
/// more than 1.5 s. If a message times out at a receiver whose queue is full, its sender gets `Timeout`, and
/// the receiver gets the event within about 2 s.
///
/// The news of a loss needs a working network too, so a cache can be stale while a sender cannot reach it. If
/// the sender dies meanwhile, the receiver is told when it removes the sender, and when it meets other
/// members again. But nobody can report what a sender broadcasts after the others have removed it, if it then
/// dies without returning. A short-lived sender can also come and go unnoticed during a brief outage.
///
/// # Limits
/// A topic has a window for each receiver. The window holds up to 256 messages that have not reached the
/// receiver's queue yet. These messages and the unanswered requests may total eight times `window_bytes`
/// (8 MiB), where each counts as its size plus 256 bytes. Across all topics, at most 131,072 messages and
/// requests for one receiver can be unanswered.
///
/// One topic can have up to 49,152 unanswered requests at a receiver, for all keys together, and further ones
/// wait for room. A request counts until its `Reply` is sent or dropped, or until its timeout, even if its
/// caller has gone.
///
/// However many topics hang, **a sender keeps at most 128 times `window_bytes`** (128 MiB) in all windows and
/// buffers, and **a receiver at most 256 times** in the queues of all topics. Each window and buffer can exceed
/// that by one message, and each queue by two. The fuller a total is, the less a topic gets: 8 MiB, then 1 MiB, then 128 KiB. So
/// beside 200 hung topics, a healthy one still has a whole window for messages of up to 200 bytes.
///
/// One sender fills at most 96 MiB of a receiver's total. If many senders together fill it, further messages fail
/// with [`MessageError::Full`], and the receiver logs a warning and gets
/// [`MessagesLost`](crate::ClusterEvent::MessagesLost).
///
/// `max_message_size` applies to the encoded value plus the topic's name plus 7 bytes. A request for an
/// election, a shard or an entity also counts its keys and 1 more byte.
#[must_use = "a topic does nothing until one of its methods is called"]
pub struct Topic<Q, R> {
    cluster: Cluster,
    name: Bytes,
    timeout: Duration,
    concurrency: usize,
    /// Whether a broadcast includes this node.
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

    /// Sets the timeout of each sending call, which includes its wait for room. The default is
    /// `message_timeout` (5 s).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets how many handlers [`Topic::serve`] runs concurrently. The default is 256, and 0 is treated as 1.
    ///
    /// With 1, each message is handled completely before the next one starts.
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.concurrency = handlers.max(1);
        self
    }

    /// Excludes this node from broadcasts.
    pub const fn without_self(mut self) -> Self {
        self.all = Target::Others;
        self
    }

    /// Sends a message to a node, and waits until that node has queued it.
    ///
    /// The handler's reply is ignored. If the handler fails, the receiver logs the error, and gets
    /// [`MessagesLost`](crate::ClusterEvent::MessagesLost).
    ///
    /// # Errors
    /// Any [`MessageError`] that does not come from the handler.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message if it is still waiting for room.
    pub fn send<'a>(
        &'a self,
        to: NodeId,
        message: &Q,
    ) -> impl Future<Output = Result<(), MessageError>> + use<'a, Q, R> {
        let message = self.encode(MessageKind::Message, Bytes::new(), message);
        async move { self.exchange(to, message?, self.deadline()).await.map(drop) }
    }

    /// Sends a message to a node, and waits only until there is room for it locally.
    ///
    /// This lets one task have many messages in flight, and most calls in a row return without waiting at all.
    /// Once accepted, the message has no timeout. If its receiver fails or does not serve the topic, the sender
    /// only sees that in its `messages_refused` [metric](crate::status::Stats#metrics).
    ///
    /// # Errors
    /// Only errors that mean that nothing was sent, such as [`MessageError::UnknownMember`] and
    /// [`MessageError::Full`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message if it is still waiting for room.
    pub fn cast<'a>(
        &'a self,
        to: NodeId,
        message: &Q,
    ) -> impl Future<Output = Result<(), MessageError>> + use<'a, Q, R> {
        let message = self.encode(MessageKind::Cast, Bytes::new(), message);
        async move {
            match self.cast_on_credit(to, message?) {
                Ok(()) => Ok(()),
                Err(message) => self.exchange(to, message, self.deadline()).await.map(drop),
            }
        }
    }

    /// Queues a cast for which its window is known to have room, or else returns it.
    fn cast_on_credit(&self, to: NodeId, cast: NewMessage) -> Result<(), NewMessage> {
        let Cluster {
            handle, mailboxes, ..
        } = &self.cluster;

        // Only the node can tell with which error a cast fails.
        let is_open = || {
            let is_member = to == self.cluster.id() || handle.shared.view().members.contains_key(&to);
            is_member && !handle.shared.works.is_finishing()
        };
        let submit = |mut cast: NewMessage| {
            cast.has_departed = true;

            // The command is never withdrawn, because the credit bounds the queue.
            let (unread, _) = slot(Wake::End);
            handle.submit(Command::Send(Target::Node(to), cast, unread));
        };
        mailboxes.credits.spend(to, cast, is_open, submit)
    }

    /// Sends a request to a node, and returns its handler's reply. The handler runs at most once.
    ///
    /// # Errors
    /// Any [`MessageError`], as soon as it is known. [`MessageError::may_have_run`] tells you whether it is
    /// safe to retry.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request on a best-effort basis, by removing it from the queue here or
    /// at the receiver. A handler that has already started keeps running.
    pub fn request<'a>(
        &'a self,
        to: NodeId,
        request: &Q,
    ) -> impl Future<Output = Result<R, MessageError>> + use<'a, Q, R> {
        let request = self.encode(MessageKind::Request, Bytes::new(), request);
        async move {
            let (reply, _) = self.exchange(to, request?, self.deadline()).await?;
            self.read_reply(reply)
        }
    }

    /// Sends a message to [all nodes](Topic#all-nodes), as [`Topic::send`] does. Returns one answer for each
    /// node, so **`Ok` does not mean that any node has the message**. [`AnswerList::all_ok`] tells you that.
    ///
    /// # Errors
    /// [`MessageError::Closed`], and errors that mean that nothing was sent, such as
    /// [`MessageError::NotReady`], [`MessageError::NoQuorum`] and [`MessageError::Full`]. An individual node's
    /// error is reported in its answer instead. For example, an agent answers [`MessageError::NotServed`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message unless it has already departed. It departs for all receivers
    /// at once.
    pub fn broadcast<'a>(
        &'a self,
        message: &Q,
    ) -> impl Future<Output = Result<AnswerList, MessageError>> + use<'a, Q, R> {
        let message = self.encode(MessageKind::Message, Bytes::new(), message);
        async move { self.send_to_all(message?, Format::NOTHING).await?.all().await }
    }

    /// Sends a message to [all nodes](Topic#all-nodes), as [`Topic::cast`] does.
    ///
    /// A slow or frozen receiver gets the messages later, unless it falls so far behind that it is
    /// [skipped](Topic#slow-receivers) or stops being a member. This call returns `Ok` even then.
    ///
    /// # Errors
    /// The same as for [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the message unless it has already departed. It departs for all receivers
    /// at once.
    pub fn cast_all<'a>(
        &'a self,
        message: &Q,
    ) -> impl Future<Output = Result<(), MessageError>> + use<'a, Q, R> {
        let message = self.encode(MessageKind::Cast, Bytes::new(), message);
        async move { self.send_to_all(message?, Format::NOTHING).await.map(drop) }
    }

    /// Sends a request to [all nodes](Topic#all-nodes), as [`Topic::request`] does.
    ///
    /// Returns one answer per node, in order of arrival, as soon as every node has answered, left or failed,
    /// and at the timeout otherwise.
    ///
    /// # Errors
    /// The same as for [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request unless it has already departed. It departs for all receivers
    /// at once.
    pub fn request_all<'a>(
        &'a self,
        request: &Q,
    ) -> impl Future<Output = Result<AnswerList<R>, MessageError>> + use<'a, Q, R> {
        let answers = self.request_each(request);
        async move { answers.await?.all().await }
    }

    /// Like [`Topic::request_all`], but returns a stream that yields each answer as it arrives.
    ///
    /// # Errors
    /// The same as for [`Topic::broadcast`].
    ///
    /// # Cancel safety
    /// Dropping the future or the stream cancels the request unless it has already departed. It departs for
    /// all receivers at once.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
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
        async move { self.send_to_all(request?, self.replies).await }
    }

    /// Checks the length of the topic's name.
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

        let payload = self.requests.write_request(value)?;
        let mut message = NewMessage::new(kind, self.name.clone(), payload);
        message.key = key;

        // The node checks the size too, but a request for a holder would have to wait for its lookup first.
        let size = message.size();
        let max = self.cluster.config().max_message_size;
        if size > max {
            return Err(SendRefusal::TooLarge { size, max }.into());
        }

        Ok(message)
    }

    /// Encodes a request for the holder of a lock. `name` selects one of its mailboxes, and has at most 255
    /// bytes.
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

        // The caller of a broadcast reads each answer as it arrives.
        let wake = if matches!(to, Target::Node(_)) {
            Wake::End
        } else {
            Wake::Each
        };
        let command = |slot| Command::Send(to, message, slot);
        let mut call = Call::begin(&self.cluster.handle, wake, command);

        let first = call.next().await.unwrap_or(Err(Closed))?;
        Ok((call, first))
    }

    /// Sends a message to one node, and returns its answer, or the first value and the rest of its stream.
    ///
    /// A cast counts as answered once it has departed.
    async fn exchange(
        &self,
        to: NodeId,
        message: NewMessage,
        deadline: Instant,
    ) -> Result<(Bytes, Option<Values>), MessageError> {
        let (_call, outcome) = self.begin_call(Target::Node(to), message, deadline).await?;
        outcome.into_answer()
    }

    /// Sends a request to a named mailbox of this node, and waits until its `Reply` is sent or dropped. The
    /// timeout applies only until the request is taken.
    pub(crate) async fn request_until_dropped(&self, mut request: NewMessage) -> EndedRequest {
        let cluster = &self.cluster;
        let key = request.key.clone();
        request.deadline = Some(Instant::FAR_FUTURE);

        let command = |slot| Command::Send(Target::Node(cluster.id()), request, slot);
        let mut call = Call::begin(&cluster.handle, Wake::End, command);

        // The minimum keeps a zero timeout from turning this into a busy loop.
        let timeout = self.timeout.max(Duration::from_millis(1));
        loop {
            let outcome = cluster.timeout(timeout, call.next()).await;
            let id = match call.reader.operation() {
                Some(OpKey::Message(id)) => Some(id),
                _ => None,
            };

            if let Some(outcome) = outcome {
                let result = match outcome {
                    Some(Ok(outcome)) => outcome.into_answer().map(drop),
                    Some(Err(Closed)) | None => Err(MessageError::Closed),
                };
                return EndedRequest { id, result };
            }

            // If the request is still waiting, this fails it and ends the loop. Otherwise it has no effect.
            if let Some(id) = id {
                cluster.mailboxes.withdraw(&key, id);
            }
        }
    }

    /// Starts a broadcast, and waits until it has departed.
    async fn send_to_all<T>(
        &self,
        message: NewMessage,
        format: Format<T>,
    ) -> Result<Answers<T>, MessageError> {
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
