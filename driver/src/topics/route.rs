//! Finds the holder of a lock, and sends a request to it.

use super::{SharedLookup, Topic};
use crate::cluster::Cluster;
use crate::concurrent::unless;
use crate::error::{LockError, MessageError};
use crate::mailbox::unread::Values;
use crate::sync::{Event, Mutex, lock};
use bytes::Bytes;
use quorate_core::internal::Backoff;
use quorate_core::{Duration, NewMessage, NodeId};
use std::sync::Arc;

/// The pause before a request is retried.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

/// The replica that holds a lock.
#[derive(Clone, Debug)]
struct Replica {
    id: NodeId,
    /// Stored because the replica may no longer be a member by the time an error has to name it.
    name: Arc<str>,
}

/// The result of a lookup.
#[derive(Clone, Debug)]
struct Found {
    /// Increases with each lookup, and with each holder that is offered.
    number: u64,
    holder: Result<Replica, MessageError>,
}

/// The last known holder of one lock. All requests for that holder share its lookups.
#[derive(Debug)]
pub(crate) struct Route {
    found: Mutex<Found>,
    lookup: SharedLookup<Found>,
    /// Notified when a new holder is [offered](Self::offer).
    offered: Event,
}

impl Default for Route {
    fn default() -> Self {
        Self {
            found: Mutex::new(Found {
                number: 0,
                holder: Err(MessageError::NoHolder),
            }),
            lookup: SharedLookup::default(),
            offered: Event::new(),
        }
    }
}

impl Route {
    /// Returns the cached result, if it is of use to a request whose previous attempt used the lookup
    /// `tried`.
    fn known(&self, cluster: &Cluster, tried: Option<u64>) -> Option<Found> {
        let found = lock(&self.found).clone();
        let is_usable = match &found.holder {
            Ok(replica) => cluster.is_alive(replica.id),
            // A failure may be arbitrarily old, unless it happened after this request's previous attempt.
            Err(_) => tried.is_some(),
        };

        if !is_usable || tried == Some(found.number) {
            return None;
        }
        Some(found)
    }

    /// Looks up the holder, or shares another request's lookup. Returns early if a holder is offered. `tried`
    /// has the same meaning as in [`known`](Self::known).
    ///
    /// Cancel safe: the lookup continues for the other requests.
    async fn find<F>(&self, cluster: &Cluster, tried: Option<u64>, look_up: impl Fn() -> F) -> Found
    where
        F: Future<Output = Result<Option<NodeId>, LockError>> + Send + 'static,
    {
        // Check again after listening, because another thread may just have offered a holder.
        let offered = self.offered.listen();
        if let Some(found) = self.known(cluster, tried) {
            return found;
        }

        let begin = || {
            let number = lock(&self.found).number + 1;
            let cluster = cluster.clone();
            let answer = look_up();
            async move {
                let holder = live_holder(&cluster, answer.await);
                Found { number, holder }
            }
        };
        let result = unless(offered, self.lookup.join(begin)).await;

        // Another request may have stored this result already, or a later one.
        let mut found = lock(&self.found);
        if let Some(result) = result
            && result.number > found.number
        {
            *found = result;
        }
        found.clone()
    }

    /// Stores a live holder that a list has shown, which saves a lookup.
    pub(crate) fn offer(&self, cluster: &Cluster, id: NodeId) {
        let mut found = lock(&self.found);
        if found.holder.as_ref().is_ok_and(|known| known.id == id) {
            return;
        }

        let name = name_of(cluster, id);
        found.number += 1;
        found.holder = Ok(Replica { id, name });
        drop(found);

        self.offered.notify(usize::MAX);
    }

    /// Makes the next request look up the holder, unless there has been a later lookup than `number`.
    fn forget(&self, number: u64) {
        let mut found = lock(&self.found);
        if found.number == number {
            found.holder = Err(MessageError::NoHolder);
        }
    }
}

/// Returns the replica that a lookup has found, or the reason why no request can be sent to it.
fn live_holder(
    cluster: &Cluster,
    answer: Result<Option<NodeId>, LockError>,
) -> Result<Replica, MessageError> {
    match answer {
        Ok(Some(id)) if cluster.is_alive(id) => Ok(Replica {
            id,
            name: name_of(cluster, id),
        }),
        // A request to a dead replica would have an unknown outcome, so wait for the next holder.
        Ok(Some(id)) if cluster.member(id).is_some() => Err(MessageError::Unreachable),
        Ok(_) => Err(MessageError::NoHolder),
        Err(error) => Err(MessageError::Lookup(error)),
    }
}

/// Returns the name of a node, or its id if it has no known name.
fn name_of(cluster: &Cluster, id: NodeId) -> Arc<str> {
    let name = if id == cluster.id() {
        Some(cluster.config().name.clone())
    } else {
        cluster.member(id).map(|member| member.name)
    };

    match name {
        Some(name) if !name.is_empty() => name.into(),
        _ => id.to_string().into(),
    }
}

/// The outcome of a request for the holder of a lock.
pub(crate) struct Delivery {
    /// The reply, or the first value and the later values.
    pub(crate) result: Result<(Bytes, Option<Values>), MessageError>,
    /// The name of the replica that the last attempt was sent to.
    pub(crate) replica: Option<Arc<str>>,
}

impl Delivery {
    /// Names the grace period as the cause if a request has found no holder in time, because no lock can have
    /// one yet.
    fn explain_timeout(self, cluster: &Cluster) -> Self {
        let lacks_holder = matches!(
            self.result,
            Err(MessageError::NoHolder | MessageError::Lookup(LockError::Timeout))
        );
        if lacks_holder && cluster.handle.shared.view().is_in_grace {
            return MessageError::Lookup(LockError::NotOpen).into();
        }
        self
    }
}

impl From<MessageError> for Delivery {
    fn from(error: MessageError) -> Self {
        Self {
            result: Err(error),
            replica: None,
        }
    }
}

impl<Q, R> Topic<Q, R> {
    /// Sends a request to the holder of a lock. `look_up` asks the coordinator who that is.
    ///
    /// The request is retried only after an answer which says that it has not run.
    pub(crate) async fn request_holder<F>(
        &self,
        route: &Route,
        request: NewMessage,
        look_up: impl Fn() -> F,
    ) -> Delivery
    where
        F: Future<Output = Result<Option<NodeId>, LockError>> + Send + 'static,
    {
        let cluster = &self.cluster;
        let deadline = self.deadline();
        let time_left = || deadline.saturating_since(cluster.instant());

        let mut backoff = RETRY_BACKOFF;
        let mut tried = None;

        // The outcome if time runs out during a lookup. After an attempt, its error says more.
        let mut failure = Delivery::from(MessageError::Lookup(LockError::Timeout));
        loop {
            let found = match route.known(cluster, tried) {
                Some(found) => found,
                None => {
                    // Box this large future, so that it does not inflate every request's future.
                    let lookup = Box::pin(cluster.timeout(time_left(), route.find(cluster, tried, &look_up)));
                    let Some(found) = lookup.await else {
                        return failure.explain_timeout(cluster);
                    };
                    found
                }
            };
            tried = Some(found.number);

            let attempt = match found.holder {
                Ok(Replica { id, name }) => Delivery {
                    result: self.exchange(id, request.clone(), deadline).await,
                    replica: Some(name),
                },
                Err(error) => error.into(),
            };

            // The holder may be gone, so make the next request look it up again.
            if matches!(
                attempt.result,
                Err(MessageError::Timeout | MessageError::Disconnected)
            ) {
                route.forget(found.number);
            }

            if !attempt.result.as_ref().is_err_and(is_handover) {
                return attempt;
            }

            // Retry only if enough time remains. Otherwise a timeout, after which the request may have run,
            // would replace an error that is safe to retry.
            let pause = backoff.advance();
            if time_left() <= pause * 2 {
                return attempt.explain_timeout(cluster);
            }
            if cluster.sleep(pause).await.is_err() {
                return MessageError::Closed.into();
            }
            failure = attempt;
        }
    }
}

/// Returns whether an error is expected while a lock moves to another node. If so, the request has not run.
fn is_handover(error: &MessageError) -> bool {
    match error {
        MessageError::NoHolder
        | MessageError::NotServed
        | MessageError::Unreachable
        | MessageError::UnknownMember(_) => true,
        MessageError::Lookup(error) => error.retry_after().is_some(),
        _ => false,
    }
}
