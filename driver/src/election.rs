//! Elections: an election is a lock whose holder is the leader and publishes a value.

use crate::cluster::Cluster;
use crate::error::{Closed, LockError, MessageError, WorkError};
use crate::locking::{Lease, LockBuilder, LockGuard, LockRow, LockWatch};
use crate::mailbox::Endpoint;
use crate::shared::concurrent::unless;
use crate::shared::work::RESTART_PAUSE;
use crate::shared::work::{Work, end_of_loop};
use crate::topics::{Route, Topic};
use futures_core::Stream;
use quorate_core::{Duration, NodeId};
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Name of the leader's value in the metadata of the lock.
const VALUE: &str = "value";

impl Cluster {
    /// Prepares an election. An election is a lock with this key: its holder is the leader, and all members can read
    /// its value.
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn schedule(token: u64) {}
    /// let election = cluster.elect("scheduler").value("10.0.0.7:8080");
    /// election.lead(|lease| schedule(lease.token())).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn elect(&self, key: impl Into<String>) -> Election {
        let key = key.into();
        Election {
            cluster: self.clone(),
            lock: self.lock(key.clone()),
            key,
            value: String::new(),
            route: Arc::default(),
        }
    }
}

/// An election, to campaign in or to observe. It can be cloned and used again. It is a [handle](crate::Cluster) that
/// keeps the node running.
#[derive(Clone, Debug)]
#[must_use = "no campaign starts until `campaign` or `lead` is awaited"]
pub struct Election {
    cluster: Cluster,
    key: String,
    lock: LockBuilder,
    value: String,
    route: Arc<Route>,
}

impl Election {
    /// Sets the value that others can read while this candidate leads, for example its address. At most 503 bytes.
    /// Default empty.
    pub fn value(mut self, value: impl Into<String>) -> Self {
        self.value = value.into();
        self
    }

    /// Sets the length of the lease, as [`LockBuilder::ttl`] does. If the leader dies, its successor has to wait this
    /// long.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.lock = self.lock.ttl(ttl);
        self
    }

    /// Sets the priority. Candidates with a higher priority are elected first, but do not replace an elected leader.
    /// Default 0.
    pub fn priority(mut self, priority: u8) -> Self {
        self.lock = self.lock.priority(priority);
        self
    }

    /// Campaigns until this process is the leader.
    ///
    /// # Errors
    /// Those of [`LockBuilder::acquire`].
    ///
    /// # Cancel safety
    /// Dropping the future ends the campaign. If this process was already elected, it steps down.
    ///
    /// # Limits
    /// There is no timeout.
    pub async fn campaign(self) -> Result<Leadership, LockError> {
        let Self {
            cluster, lock, value, ..
        } = self;
        let guard = lock.metadata(VALUE, value.clone()).acquire().await?;
        let endpoint = Endpoint::new(&cluster.mailboxes, guard.lease());
        Ok(Leadership {
            endpoint,
            guard,
            value,
        })
    }

    /// Campaigns, and runs `work` whenever this process is the leader, until the node shuts down. Then it returns `Ok`,
    /// as all [loops](WorkError#loops) do.
    ///
    /// The work runs as in [`LockBuilder::run`]: it is dropped if the leadership is lost. If it returns by itself, this
    /// process steps down, and campaigns again after 1 s. For one leadership only, use [`campaign`](Self::campaign).
    ///
    /// # Errors
    /// [`WorkError::NotAcquired`] with an error that has no [`retry_after`](LockError::retry_after).
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, then ends the leadership.
    pub async fn lead<F: Future<Output = ()>>(
        self,
        mut work: impl FnMut(Lease) -> F,
    ) -> Result<(), WorkError> {
        let cluster = &self.cluster;
        loop {
            let campaign = cluster.retry(|| self.clone().campaign());
            let (counted, leadership) = match Work::begin(&cluster.handle.shared, campaign).await {
                Err(Closed) | Ok((_, Err(LockError::Closed))) => {
                    return end_of_loop(&cluster.handle.shared).await;
                }
                Ok((counted, leadership)) => (counted, leadership?),
            };
            if leadership.run(pin!(work(leadership.lease()))).await.is_none() {
                continue;
            }
            let has_returned_early = !leadership.should_finish();
            // The work has ended, whatever the result of the release.
            let _ = leadership.step_down().await;
            drop(counted);
            if has_returned_early {
                unless(cluster.leaving(), cluster.sleep(RESTART_PAUSE)).await;
            }
        }
    }

    /// Returns the lease of this node if it is the leader now. It only reads local state and the clock, so a handler of
    /// requests can call it each time. The lease has the token for the writes of the leader.
    pub fn lease(&self) -> Option<Lease> {
        self.cluster.mailboxes.lease(&self.key)
    }

    /// Sends a request to the leader, which may be this node, and returns the reply from its [inbox](Topic::inbox) for
    /// `topic`.
    ///
    /// While there is no leader, or its inbox is not open, the request waits within the [timeout](Topic::timeout) of
    /// the topic. It runs at most once.
    ///
    /// The election and its clones remember the leader, so only their first request needs a round trip more.
    ///
    /// # Errors
    /// Those of [`Topic::request`], [`MessageError::NoHolder`] and [`MessageError::Lookup`].
    ///
    /// # Cancel safety
    /// The same as for [`Topic::request`].
    pub fn request<'a, Q, R>(
        &'a self,
        topic: &'a Topic<Q, R>,
        request: &Q,
    ) -> impl Future<Output = Result<R, MessageError>> + use<'a, Q, R> {
        let request = topic.encode_for_holder(&self.key, "", request);
        let look_up = move || async move { Ok(self.leader().await?.map(|leader| leader.node)) };
        async move {
            let (reply, _) = topic
                .request_holder(&self.route, request?, look_up)
                .await
                .result?;
            topic.read_reply(reply)
        }
    }

    /// Asks the coordinator for the current leader. [`lease`](Self::lease) is cheaper if only this node matters.
    ///
    /// # Errors
    /// Those of [`Cluster::lock_info`].
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn leader(&self) -> Result<Option<Leader>, LockError> {
        let info = self.cluster.lock_info(&self.key).await?;
        Ok(info.holders.first().and_then(Leader::of))
    }

    /// Returns a stream of the current leader and each later one.
    ///
    /// # Errors
    /// Those of [`Cluster::watch_lock`].
    ///
    /// # Cancel safety
    /// Cancel safe: if the future is dropped before it completes, nothing is observed.
    pub async fn observe(&self) -> Result<Leaders, LockError> {
        Ok(Leaders {
            watch: self.cluster.watch_lock(&self.key).await?,
            last: None,
        })
    }
}

/// The leadership of this process in an election. It ends when this value is dropped or the lock is lost. It
/// dereferences to the [`LockGuard`] of the election.
#[derive(Debug)]
#[must_use = "a leadership ends as soon as it is dropped"]
pub struct Leadership {
    endpoint: Endpoint,
    guard: LockGuard,
    value: String,
}

impl Leadership {
    /// Returns the value that others can read.
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Ends the leadership, and waits until the group has confirmed that. Its [inboxes](Topic::inbox) end at once.
    /// Otherwise it works like [`LockGuard::release`].
    ///
    /// # Errors
    /// - [`LockError::Lost`] if the leadership was lost before.
    /// - [`LockError::Unconfirmed`] if the group has not confirmed the end within `message_timeout`. The next leader
    ///   may have to wait until the lease ends.
    ///
    /// # Cancel safety
    /// The leadership ends even if the future is dropped.
    pub async fn step_down(self) -> Result<(), LockError> {
        drop(self.endpoint);
        self.guard.release().await
    }
}

impl Deref for Leadership {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The node of the leader.
    pub node: NodeId,
    /// The token of the leader's lock, higher than the token of every earlier leader.
    pub token: u64,
    /// The value that the leader has set.
    pub value: String,
}

impl Leader {
    /// Reads a leader from a row of the lock table. Returns `None` if the row belongs to a candidate that waits.
    pub(crate) fn of(row: &LockRow) -> Option<Self> {
        Some(Self {
            node: row.owner,
            token: row.token?,
            value: row.get(VALUE).unwrap_or_default().to_owned(),
        })
    }
}

/// A stream of the leaders of an election: the one at the call of [`Election::observe`], and each later one. An item is
/// `None` while there is no leader.
///
/// It ends when the node leaves the cluster.
/// It is a [handle](crate::Cluster) that keeps the node running.
///
/// # Limits
/// A new leader is reported two round trips after its election. Without a quorum, the last report can be outdated. If
/// leaders change faster than they are reported or read, only the newest one is reported.
#[derive(Debug)]
pub struct Leaders {
    watch: LockWatch,
    last: Option<Option<Leader>>,
}

impl Leaders {
    /// Waits until the leader differs from the last one reported, and returns it. The first call returns as soon as
    /// the current state is known.
    ///
    /// Returns `Some(None)` if there is no leader, and `None` at the end.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no change.
    pub async fn next(&mut self) -> Option<Option<Leader>> {
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Option<Leader>>> {
        while let Some(info) = ready!(self.watch.poll(cx)) {
            let leader = info.holders.first().and_then(Leader::of);
            if self.last.as_ref() != Some(&leader) {
                self.last = Some(leader.clone());
                return Poll::Ready(Some(leader));
            }
        }
        Poll::Ready(None)
    }
}

impl Stream for Leaders {
    type Item = Option<Leader>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Option<Leader>>> {
        self.poll(cx)
    }
}
