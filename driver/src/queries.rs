//! The one way in which a node's driver asks another one for something. `docs/design/wire.md` has the format.
//!
//! The driver takes these requests itself (`task/queries.rs`), so it can answer while the application is blocked.

use crate::cluster::Cluster;
use crate::error::MessageError;
use crate::failures::report::{Report, ReportPart};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use quorate_core::internal::{Reader, Tagged as _, Wire, wire};
use quorate_core::{Duration, NodeId, WallTime};

/// The first byte of a query's topic. It is not UTF-8, so no application can use it.
const TOPIC_PREFIX: u8 = 0xff;
/// How long a member has to report its failures. An operator is waiting, and a member that has just died never
/// answers.
const REPORT_WITHIN: Duration = Duration::from_secs(2);

/// A request to a member's driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Query {
    /// What is failing there?
    Failures,
    /// Which entity instances are stuck, and which are the busiest? An empty `topic` stands for all.
    Entities { limit: u16, topic: String },
    /// Perform the latest run of a job, or an extra run with this `due`.
    Run { key: String, extra: Option<WallTime> },
    /// Take a turn at a job.
    WakeUp { key: String },
}

wire! { enum Query { 1 = Failures, 2 = Entities { limit, topic }, 3 = Run { key, extra }, 4 = WakeUp { key } } }

impl Query {
    pub(crate) fn is_topic(topic: &[u8]) -> bool {
        topic.first() == Some(&TOPIC_PREFIX)
    }

    /// Each kind has its own topic, so that long runs cannot use up the window of the other queries.
    fn topic(&self) -> Bytes {
        vec![TOPIC_PREFIX, self.tag()].into()
    }

    fn payload(&self) -> Bytes {
        let mut payload = Vec::new();
        self.put_fields(&mut payload);
        payload.into()
    }

    /// Returns `None` if the message is malformed.
    pub(crate) fn from_message(topic: &[u8], payload: &[u8]) -> Option<Self> {
        Self::read_fields(*topic.get(1)?, &mut Reader::new(payload))
    }
}

/// What some members have said about their failures.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    pub(crate) merged: Report,
    /// Ordered by id.
    pub(crate) unanswered: Vec<(NodeId, MessageError)>,
}

impl Cluster {
    /// Asks a member, which may be this node. If the future is dropped, the member may still act on the query.
    pub(crate) async fn ask<A: Wire>(
        &self,
        member: NodeId,
        query: &Query,
        timeout: Duration,
    ) -> Result<A, MessageError> {
        let topic = self.raw_topic(query.topic()).timeout(timeout);
        let reply = topic.request(member, &query.payload()).await?;
        A::decode(&reply).ok_or_else(|| MessageError::BadReply(format!("malformed answer to {query:?}")))
    }

    /// Asks several members at once, and yields their answers as they arrive. Merge them one at a time, so that they
    /// are never all in memory.
    pub(crate) fn ask_each<A: Wire>(
        &self,
        members: impl IntoIterator<Item = NodeId>,
        query: &Query,
        timeout: Duration,
    ) -> impl Stream<Item = (NodeId, Result<A, MessageError>)> {
        let ask = move |member| async move { (member, self.ask(member, query, timeout).await) };
        members.into_iter().map(ask).collect::<FuturesUnordered<_>>()
    }

    /// Returns the ids of all members, and of this node.
    pub(crate) fn everyone(&self) -> Vec<NodeId> {
        let others = self.members().into_iter().map(|member| member.id);
        others.chain([self.id()]).collect()
    }

    /// Asks some members what is failing. Cancel safe.
    pub(crate) async fn collect_reports(&self, members: Vec<NodeId>) -> Reports {
        let mut answers = self.ask_each::<Vec<ReportPart>>(members, &Query::Failures, REPORT_WITHIN);

        let mut reports = Reports::default();
        while let Some((member, answer)) = answers.next().await {
            match answer {
                Ok(parts) => reports
                    .merged
                    .add_parts(parts, self.member_name(member).as_deref()),
                Err(error) => reports.unanswered.push((member, error)),
            }
        }

        reports.unanswered.sort_by_key(|&(member, _)| member);
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quickcheck::quickcheck;

    quickcheck! {
        fn queries_round_trip(limit: u16, text: String, extra: Option<u64>) -> bool {
            let queries = [
                Query::Failures,
                Query::Entities { limit, topic: text.clone() },
                Query::Run { key: text.clone(), extra: extra.map(WallTime::from_unix_micros) },
                Query::WakeUp { key: text },
            ];
            queries.into_iter().all(|query| {
                Query::is_topic(&query.topic()) && Query::from_message(&query.topic(), &query.payload()) == Some(query)
            })
        }

        fn accepted_bytes_are_the_start_of_a_query(tag: u8, payload: Vec<u8>) -> bool {
            let query = Query::from_message(&[TOPIC_PREFIX, tag % 6], &payload);
            query.is_none_or(|query| payload.starts_with(&query.payload()))
        }
    }
}
