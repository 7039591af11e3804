//! Lists the busiest and the stuck instances of a cluster.

use crate::cluster::Cluster;
use crate::error::MessageError;
use crate::mailbox::overview::{MAX_ROWS, Row};
use crate::queries::Query;
use futures_util::StreamExt as _;
use quorate_core::{Duration, NodeId};
use std::cmp::Reverse;

/// The result of [`Cluster::list_entities`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct EntityList {
    /// The stuck instances first, and then the instances with the most requests.
    pub rows: Vec<EntityRow>,
    /// The replicas that did not answer, each with the reason. Their instances are missing.
    pub unanswered: Vec<(NodeId, MessageError)>,
}

/// One instance in an [`EntityList`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct EntityRow {
    /// The entity's topic.
    pub topic: String,
    /// The entity's key.
    pub key: String,
    /// The replica on which it runs.
    pub replica: NodeId,
    /// Whether it is [stuck](crate::Entities::stuck_after).
    pub is_stuck: bool,
    /// The rate at which requests reached its inbox, averaged over the last 5 to 10 s.
    pub requests_per_second: f32,
    /// The number of requests in its inbox.
    pub waiting: u32,
    /// How long it has been in its current step (loading, handling a request or saving), or `None` while it
    /// is waiting for a request.
    pub step: Option<Duration>,
}

impl EntityRow {
    fn new(replica: NodeId, row: &Row) -> Self {
        Self {
            topic: String::from_utf8_lossy(&row.topic).into(),
            key: String::from(&*row.name),
            replica,
            is_stuck: row.is_stuck,
            requests_per_second: row.rate,
            waiting: row.waiting,
            step: row.step,
        }
    }
}

impl Cluster {
    /// Lists the stuck and the busiest [entity](crate::Entities) instances across all members.
    ///
    /// The list covers one topic, or all topics if `topic` is `None`. It has at most `limit` rows, where
    /// `limit` is from 1 to 1,000.
    ///
    /// No quorum is needed. A node that runs on its own thread answers even while its application is blocked.
    ///
    /// # Errors
    /// [`MessageError::Invalid`] if `limit` is out of range. Errors of individual replicas are reported in
    /// the list.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// The call takes up to `message_timeout` if a member does not answer. Each replica scans all of its
    /// instances, and handles no requests during the scan.
    pub async fn list_entities(&self, topic: Option<&str>, limit: usize) -> Result<EntityList, MessageError> {
        if !(1..=MAX_ROWS).contains(&limit) {
            return Err(MessageError::Invalid(format!(
                "list limit must be 1 to {MAX_ROWS}, got {limit}"
            )));
        }

        // No topic has more than 255 bytes, so a longer name matches none even if it is cut.
        let topic = topic.unwrap_or_default();
        let query = Query::Entities {
            limit: limit as u16,
            topic: topic[..topic.floor_char_boundary(300)].into(),
        };
        let mut answers = self.ask_each::<Vec<Row>>(self.everyone(), &query, self.config().message_timeout);

        // Keep only the highest-ranking rows.
        let mut rows = Vec::new();
        let mut unanswered = Vec::new();
        while let Some((replica, answer)) = answers.next().await {
            match answer {
                Ok(list) => rows.extend(list.into_iter().map(|row| (replica, row))),
                Err(error) => unanswered.push((replica, error)),
            }
            rows.sort_by_key(|(replica, row)| (Reverse(row.rank()), *replica));
            rows.truncate(limit);
        }

        unanswered.sort_by_key(|&(replica, _)| replica);
        let rows = rows
            .iter()
            .map(|(replica, row)| EntityRow::new(*replica, row))
            .collect();
        Ok(EntityList { rows, unanswered })
    }
}
