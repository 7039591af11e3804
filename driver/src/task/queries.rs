//! Answers the [queries](Query) of other members, and of this node.

use super::Node;
use super::locks::LockCalls;
use crate::failures::report::Report;
use crate::failures::retries::{self, Scope};
use crate::jobs;
use crate::mailbox::Mailboxes;
use crate::queries::Query;
use crate::shared::Shared;
use quorate_core::internal::{Wire as _, fitting};
use quorate_core::{DeliveryError, Instant, Message};
use std::sync::Arc;

/// The parts of the driver that know the answers.
pub(super) struct Answerer<'a> {
    pub(super) shared: &'a Shared,
    pub(super) mailboxes: &'a Arc<Mailboxes>,
    pub(super) locks: &'a LockCalls,
}

impl Answerer<'_> {
    pub(super) fn answer(&self, node: &mut Node, now: Instant, message: &Message) {
        let Some(query) = Query::from_message(&message.topic, &message.payload) else {
            let error = DeliveryError::BadRequest("malformed query".into());
            return node.answer(now, message.reply_to, Err(error));
        };

        let room = node.config().max_message_size;
        let reply = match query {
            Query::Failures => self.failures(now).to_parts(room).encode(),
            Query::Entities { limit, topic } => {
                fitting(self.mailboxes.overview(now, limit.into(), &topic), room).encode()
            }
            Query::Run { key, extra } => {
                let request = jobs::Request::new(extra, message.reply_to, Arc::clone(self.mailboxes));
                return request.deliver(self.shared, &key);
            }
            Query::WakeUp { key } => {
                jobs::wake_loops(self.shared, &key);
                true.encode()
            }
        };
        node.answer(now, message.reply_to, Ok(reply.into()));
    }

    fn failures(&self, now: Instant) -> Report {
        let mut report = retries::report_of(self.shared);
        report.add_failures(Scope::Leases, &self.locks.blocked_by_leases(now));
        report.add_failures(Scope::Jobs, &jobs::blocked_jobs(self.shared));
        report
    }
}
