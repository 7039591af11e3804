//! Lists the busiest and the stuck instances of a cluster.

use crate::cluster::Cluster;
use crate::error::MessageError;
use crate::mailbox::overview::{MAX_ROWS, Query, Row, TOPIC};
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_core::{Duration, NodeId};
use std::cmp::Reverse;

/// The result of [`Cluster::list_entities`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct EntityList {
    /// The stuck instances first, and then the instances with the most requests.
    pub rows: Vec<EntityRow>,
    /// The replicas that have not answered, each with the reason. Their instances are missing.
    pub unanswered: Vec<(NodeId, MessageError)>,
}

/// One instance in an [`EntityList`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct EntityRow {
    /// The topic of its entities.
    pub topic: String,
    /// Its key.
    pub key: String,
    /// The replica on which it runs.
    pub replica: NodeId,
    /// Whether it is [stuck](crate::Entities::stuck_after).
    pub is_stuck: bool,
    /// The requests that have reached its inbox, as a mean of the last 5 to 10 s.
    pub requests_per_second: f32,
    /// The number of requests in its inbox.
    pub waiting: u32,
    /// The age of its present step: its load, a request or its save. `None` while it waits for a request.
    pub step: Option<Duration>,
}

impl Cluster {
    /// Returns the stuck and the busiest instances of [entities](crate::Entities) on all members: of one topic, or with `None`
    /// of all topics. The list has at most `limit` rows, from 1 to 1,000.
    ///
    /// It needs no quorum. A node with a thread of its own also answers while its application is blocked.
    ///
    /// # Errors
    /// [`MessageError::Invalid`] if `limit` is out of range. The errors of single replicas are a part of the list.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// It takes up to `message_timeout` if a member does not answer. Each replica looks at all of its instances, and
    /// handles no request meanwhile.
    pub async fn list_entities(&self, topic: Option<&str>, limit: usize) -> Result<EntityList, MessageError> {
        if !(1..=MAX_ROWS).contains(&limit) {
            return Err(MessageError::Invalid(format!(
                "the limit of the list is {limit}; allowed: 1 to {MAX_ROWS}"
            )));
        }
        let query = Query {
            limit,
            topic: Bytes::copy_from_slice(topic.unwrap_or_default().as_bytes()),
        }
        .encode();
        let lists = self.raw_topic(Bytes::from_static(TOPIC));
        let replicas = Vec::from_iter(self.members().iter().map(|member| member.id).chain([self.id()]));
        let replies = join_all(replicas.iter().map(|&replica| lists.request(replica, &query))).await;
        let (mut rows, mut unanswered) = (Vec::new(), Vec::new());
        for (replica, reply) in replicas.into_iter().zip(replies) {
            let decode =
                |bytes| Row::decode_all(bytes).ok_or_else(|| MessageError::BadReply("it is no list".into()));
            match reply.and_then(decode) {
                Ok(own) => rows.extend(own.into_iter().map(|row| (replica, row))),
                Err(error) => unanswered.push((replica, error)),
            }
            rows.sort_by_key(|(_, row)| Reverse(row.rank()));
            rows.truncate(limit);
        }
        let rows = rows.into_iter().map(|(replica, row)| EntityRow {
            topic: String::from_utf8_lossy(&row.topic).into(),
            key: String::from(&*row.name),
            replica,
            is_stuck: row.is_stuck,
            requests_per_second: row.rate,
            waiting: row.waiting,
            step: row.step,
        });
        Ok(EntityList {
            rows: rows.collect(),
            unanswered,
        })
    }
}
