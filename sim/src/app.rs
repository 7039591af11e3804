//! Applications without I/O, and how they use their node.

use bytes::Bytes;
use chacha20::ChaCha8Rng;
use quorate_core::{
    Duration, Event, Instant, LockCursor, LockError, LockFilter, LockId, LockRequest, Message, MessageId,
    MessageKind, NewMessage, NodeId, ReplyTo, SendRefusal, Target, WallTime,
};
use quorate_driver::journal::Node;
use rand_core::Rng as _;

/// An application on one process: a state machine that receives events and acts through its [`Cx`].
///
/// A crash drops the `App`. The next process on the same host gets a new one. All methods do nothing by default.
pub trait App {
    /// Called once, when the process starts.
    fn start(&mut self, cx: &mut Cx<'_>) {
        let _ = cx;
    }

    /// Called for each event of the node.
    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        let _ = (cx, event);
    }

    /// Called for each message or request that arrives. Answer a request with [`Cx::reply`], now or later.
    /// The simulator answers a message itself.
    fn message(&mut self, cx: &mut Cx<'_>, message: Message) {
        let _ = (cx, message);
    }

    /// Called when the timer of [`Cx::set_timer`] expires.
    fn timeout(&mut self, cx: &mut Cx<'_>) {
        let _ = cx;
    }
}

/// An application that records all events and messages.
#[derive(Debug, Default)]
pub struct Recorder {
    /// Events, with their true times.
    pub events: Vec<(Instant, Event)>,
    /// Messages, with their true times.
    pub messages: Vec<(Instant, Message)>,
}

impl App for Recorder {
    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        self.events.push((cx.true_time(), event));
    }

    fn message(&mut self, cx: &mut Cx<'_>, message: Message) {
        self.messages.push((cx.true_time(), message));
    }
}

/// An application that does nothing. It does not answer requests either.
#[derive(Clone, Copy, Debug, Default)]
pub struct Idle;

impl App for Idle {}

/// Access of an application to its node, its timer and its random numbers. It also reports violations.
pub struct Cx<'a> {
    pub(crate) node: &'a mut Node,
    pub(crate) now: Instant,
    pub(crate) wall: WallTime,
    pub(crate) true_time: Instant,
    pub(crate) timer: &'a mut Option<Instant>,
    pub(crate) rng: &'a mut ChaCha8Rng,
    pub(crate) reports: &'a mut Reports,
}

/// Reports of an application during one call.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    pub(crate) failure: Option<String>,
    pub(crate) covered: Vec<&'static str>,
}

impl Reports {
    pub(crate) const fn is_empty(&self) -> bool {
        self.failure.is_none() && self.covered.is_empty()
    }
}

impl Cx<'_> {
    /// The topic of [`send`](Self::send) and [`request`](Self::request). [`node_mut`](Self::node_mut) allows other topics,
    /// keys and casts.
    pub const TOPIC: &'static str = "app";

    /// Returns the time on this host's steady clock, which may be wrong.
    pub const fn now(&self) -> Instant {
        self.now
    }

    /// Returns the time on the wall clock of the host.
    pub const fn wall(&self) -> WallTime {
        self.wall
    }

    /// Returns the true time, for the bookkeeping of tests. A real application cannot know it.
    pub const fn true_time(&self) -> Instant {
        self.true_time
    }

    /// Returns the id of this process.
    pub fn id(&self) -> NodeId {
        self.node.id()
    }

    /// Returns the node, to read its members, quorum, status or counters.
    pub fn node(&self) -> &quorate_core::Node {
        self.node
    }

    /// Sends a message, see [`Node::send`].
    ///
    /// # Errors
    /// As [`Node::send`].
    pub fn send(
        &mut self,
        to: Target,
        payload: impl Into<Bytes>,
        deadline: Option<Instant>,
    ) -> Result<MessageId, SendRefusal> {
        let message = NewMessage::new(MessageKind::Message, Self::TOPIC, payload);
        self.node.send(self.now, to, NewMessage { deadline, ..message })
    }

    /// Sends a request, see [`Node::send`].
    ///
    /// # Errors
    /// As [`Node::send`].
    pub fn request(
        &mut self,
        to: Target,
        payload: impl Into<Bytes>,
        deadline: Option<Instant>,
    ) -> Result<MessageId, SendRefusal> {
        let request = NewMessage::new(MessageKind::Request, Self::TOPIC, payload);
        self.node.send(self.now, to, NewMessage { deadline, ..request })
    }

    /// Replies to a request, see [`Node::answer`].
    pub fn reply(&mut self, to: ReplyTo, payload: impl Into<Bytes>) {
        self.node.answer(self.now, to, Ok(payload.into()));
    }

    /// Cancels a message or request, see [`Node::cancel`].
    pub fn cancel(&mut self, id: MessageId) {
        self.node.cancel(self.now, id);
    }

    /// Requests a lock, see [`Node::lock`].
    ///
    /// # Errors
    /// As [`Node::lock`].
    pub fn lock(&mut self, request: LockRequest) -> Result<LockId, LockError> {
        self.node.lock(self.now, request)
    }

    /// Releases a lock or cancels a request for one, see [`Node::unlock`].
    ///
    /// # Errors
    /// As [`Node::unlock`].
    pub fn unlock(&mut self, id: LockId) -> Result<(), LockError> {
        self.node.unlock(self.now, id)
    }

    /// Changes the lease duration of a held lock, see [`Node::set_lock_ttl`].
    ///
    /// # Errors
    /// As [`Node::set_lock_ttl`].
    pub fn set_lock_ttl(&mut self, id: LockId, ttl: Duration) -> Result<(), LockError> {
        self.node.set_lock_ttl(self.now, id, ttl).map(drop)
    }

    /// Requests a list of holders and waiters, see [`Node::list_locks`].
    ///
    /// # Errors
    /// As [`Node::list_locks`].
    pub fn list_locks(&mut self, filter: LockFilter, after: Option<LockCursor>) -> Result<LockId, LockError> {
        self.node.list_locks(self.now, filter, after)
    }

    /// Revokes the lock that was granted with this token, see [`Node::revoke_lock`].
    ///
    /// # Errors
    /// As [`Node::revoke_lock`].
    pub fn revoke_lock(&mut self, token: u64) -> Result<LockId, LockError> {
        self.node.revoke_lock(self.now, token)
    }

    /// Leaves the cluster, see [`Node::leave`].
    pub fn leave(&mut self) {
        self.node.leave(self.now);
    }

    /// Resolves the seed names again, see [`Node::refresh`](quorate_core::Node::refresh).
    pub fn refresh(&mut self) {
        self.node.refresh(self.now);
    }

    /// Calls `act` with the node and the time on this host's steady clock, for everything that has no method here.
    pub fn node_mut<T>(&mut self, act: impl FnOnce(&mut Node, Instant) -> T) -> T {
        act(self.node, self.now)
    }

    /// Sets the time on this host's steady clock at which [`App::timeout`] is called. It replaces the timer that was
    /// set before. `None` removes the timer.
    pub const fn set_timer(&mut self, at: Option<Instant>) {
        *self.timer = at;
    }

    /// Sets the timer to `after` from now, on this host's steady clock. It replaces the timer that was set before.
    pub fn set_timer_in(&mut self, after: Duration) {
        *self.timer = Some(self.now + after);
    }

    /// Draws 64 bits from the random stream of this process.
    pub fn random(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// Reports a violation that the application itself has found.
    pub fn fail(&mut self, message: impl Into<String>) {
        self.reports.failure.get_or_insert_with(|| message.into());
    }

    /// Counts one occurrence of a rare situation, see [`Sim::coverage`](crate::Sim::coverage).
    pub fn cover(&mut self, name: &'static str) {
        self.reports.covered.push(name);
    }
}

impl std::fmt::Debug for Cx<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cx")
            .field("now", &self.now)
            .finish_non_exhaustive()
    }
}
