//! Finds the holder of a lock, and sends a request to it.

use super::Topic;
use crate::cluster::Cluster;
use crate::error::{LockError, MessageError};
use crate::shared::slot::lock;
use crate::shared::unread::Values;
use crate::sync::Mutex;
use bytes::Bytes;
use quorate_core::{Duration, NewMessage, NodeId};
use std::sync::Arc;

/// Pause before a request is sent again. It doubles from the first to the second value.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

/// The result of a lookup.
#[derive(Clone, Debug)]
struct Found {
    /// Rises with each lookup.
    number: u64,
    /// The holder with its name. A replica that has left may no longer be a member when an error has to name it.
    holder: Result<(NodeId, Arc<str>), MessageError>,
}

/// The last known holder of one lock. All requests for that holder share its lookups.
#[derive(Debug)]
pub(crate) struct Route {
    found: Mutex<Found>,
    lookup: async_lock::Mutex<()>,
}

impl Default for Route {
    fn default() -> Self {
        Self {
            found: Mutex::new(Found {
                number: 0,
                holder: Err(MessageError::NoHolder),
            }),
            lookup: async_lock::Mutex::new(()),
        }
    }
}

impl Route {
    /// Returns the last result, if it is of use to a request whose last attempt has used the lookup `tried`.
    fn known(&self, cluster: &Cluster, tried: Option<u64>) -> Option<Found> {
        let found = lock(&self.found).clone();
        let is_usable = match &found.holder {
            Ok((id, _)) => cluster.is_alive(*id),
            Err(_) => tried.is_some(),
        };
        (is_usable && tried != Some(found.number)).then_some(found)
    }

    /// Looks the holder up, or waits for the lookup of another request.
    async fn find<F>(&self, cluster: &Cluster, look_up: impl Fn() -> F) -> Found
    where
        F: Future<Output = Result<Option<NodeId>, LockError>>,
    {
        let number = lock(&self.found).number;
        let _turn = self.lookup.lock().await;
        if lock(&self.found).number == number {
            let holder = match look_up().await {
                // A request to a dead replica would end without a result, so it waits for the next holder.
                Ok(Some(id)) if cluster.is_alive(id) => Ok((id, name_of(cluster, id))),
                Ok(Some(id)) if cluster.member(id).is_some() => Err(MessageError::Unreachable),
                Ok(_) => Err(MessageError::NoHolder),
                Err(error) => Err(MessageError::Lookup(error)),
            };
            let number = number + 1;
            *lock(&self.found) = Found { number, holder };
        }
        lock(&self.found).clone()
    }

    /// Makes the next request look the holder up, unless there was a later lookup.
    fn forget(&self, number: u64) {
        let mut found = lock(&self.found);
        if found.number == number {
            found.holder = Err(MessageError::NoHolder);
        }
    }
}

/// Returns the name of a node, or its id if it has no known name.
fn name_of(cluster: &Cluster, id: NodeId) -> Arc<str> {
    let name = match id == cluster.id() {
        true => Some(cluster.config().name.clone()),
        false => cluster.member(id).map(|member| member.name),
    };
    let name = name.filter(|name| !name.is_empty());
    name.unwrap_or_else(|| id.to_string()).into()
}

/// The end of a request for the holder of a lock.
pub(crate) struct Delivery {
    /// The reply, or the first value and the later values.
    pub(crate) result: Result<(Bytes, Option<Values>), MessageError>,
    /// The name of the replica that got the last attempt.
    pub(crate) replica: Option<Arc<str>>,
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
    /// Sends a request to the holder of a lock. The request is repeated only after an answer which says that no work has
    /// taken it. `look_up` asks the coordinator for the holder.
    pub(crate) async fn request_holder<F>(
        &self,
        route: &Route,
        request: NewMessage,
        look_up: impl Fn() -> F,
    ) -> Delivery
    where
        F: Future<Output = Result<Option<NodeId>, LockError>>,
    {
        let cluster = &self.cluster;
        let deadline = self.deadline();
        let left = || deadline.saturating_since(cluster.instant());
        let mut pause = Duration::ZERO;
        let mut tried = None;
        loop {
            let found = match route.known(cluster, tried) {
                Some(found) => found,
                // The box keeps this large future out of the future of each request.
                None => match Box::pin(cluster.within(left(), route.find(cluster, &look_up))).await {
                    Some(found) => found,
                    None => return MessageError::Lookup(LockError::Timeout).into(),
                },
            };
            tried = Some(found.number);
            let attempt = match found.holder {
                Ok((id, name)) => Delivery {
                    result: self.exchange(id, request.clone(), deadline).await,
                    replica: Some(name),
                },
                Err(error) => error.into(),
            };
            if matches!(
                attempt.result,
                Err(MessageError::Timeout | MessageError::Disconnected)
            ) {
                route.forget(found.number);
            }
            pause = (pause * 2).clamp(PAUSES.0, PAUSES.1);
            // The last attempt needs some time too, because after a timeout the request may have run.
            if !attempt.result.as_ref().is_err_and(is_handover) || left() <= pause * 2 {
                return attempt;
            }
            if cluster.sleep(pause).await.is_err() {
                return MessageError::Closed.into();
            }
        }
    }
}

/// Returns whether an error is expected while a lock passes to another node. The request has not run then.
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
