//! Sends requests and subscriptions to the owners of shards.

use super::{MAX_KEY, ShardSet};
use crate::error::{Destination, Holder, MessageError, RequestError};
use crate::topics::{Delivery, Subscription, Topic};
use quorate_core::MessageKind;

/// The outcome of a call to a shard, along with the names that an error needs.
pub(super) struct ShardCall {
    delivery: Delivery,
    lock: String,
    entity: Option<Box<str>>,
}

impl ShardSet {
    /// Sends a request or a subscription to a shard's owner.
    pub(super) fn call<'a, Q, R>(
        &'a self,
        shard: String,
        entity: Option<&str>,
        topic: &'a Topic<Q, R>,
        kind: MessageKind,
        request: Result<&Q, MessageError>,
    ) -> impl Future<Output = ShardCall> + use<'a, Q, R> {
        let lock = self.key(&shard);

        // Encode the request now, so that the future does not borrow it. An error surfaces when the future is
        // awaited.
        let request = request.and_then(|request| {
            self.check_shard(&shard).map_err(MessageError::Lookup)?;
            let mut request = topic.encode_for_holder(&lock, entity.unwrap_or_default(), request)?;
            request.kind = kind;
            Ok(request)
        });
        // An error quotes the key, which may be failing for its very length.
        let entity = entity.map(|key| Box::from(&key[..key.floor_char_boundary(MAX_KEY)]));

        async move {
            let delivery = match request {
                Ok(request) => {
                    let route = self.owners.route(&shard);
                    let look_up = || self.clone().find_owner(shard.clone());
                    topic.request_holder(&route, request, look_up).await
                }
                Err(error) => error.into(),
            };
            ShardCall {
                delivery,
                lock,
                entity,
            }
        }
    }
}

impl ShardCall {
    pub(super) fn into_reply<Q, R>(self, topic: &Topic<Q, R>) -> Result<R, RequestError> {
        let reply = match &self.delivery.result {
            Ok((reply, _)) => topic.read_reply(reply.clone()),
            Err(error) => Err(error.clone()),
        };
        reply.map_err(|cause| self.error(topic, cause))
    }

    pub(super) fn into_subscription<Q, R>(
        self,
        topic: &Topic<Q, R>,
    ) -> Result<Subscription<R>, RequestError> {
        // The subscription keeps this error for its names, to report a later failure.
        let error = self.error(topic, MessageError::Dropped);
        match self.delivery.result {
            Ok((first, rest)) => Ok(Subscription::new(topic, first, rest, error)),
            Err(cause) => Err(RequestError { cause, ..error }),
        }
    }

    fn error<Q, R>(&self, topic: &Topic<Q, R>, cause: MessageError) -> RequestError {
        let destination = Box::new(Destination {
            holder: Holder::Shard,
            lock: self.lock.clone(),
            topic: String::from_utf8_lossy(topic.name()).into(),
            key: self.entity.clone(),
            replica: self.delivery.replica.clone(),
        });
        RequestError { cause, destination }
    }
}
