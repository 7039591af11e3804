//! Passes received messages to their topics, and the replies back.

use super::{Driver, RECEIVE_BOUND};
use crate::cluster::{Queues, Received, ReplyPath};
use crate::envelope::LEAVE_NOTICE;
use crate::io::Io;
use bytes::Bytes;
use quorate_core::{Duration, Instant};

/// Time after the start of a node in which a message waits until its topic is served. A node joins its cluster within
/// milliseconds, so without this wait the first messages would race with the application's calls of `serve`.
pub(super) const SERVE_WITHIN: Duration = Duration::from_secs(1);

impl<I: Io> Driver<I> {
    /// Passes on the replies of the application, and closes the requests that it has dropped.
    pub(super) fn send_replies(&mut self) {
        for (path, reply) in self.shared.take_closed_requests() {
            self.close_request(self.io.now(), path, reply);
        }
    }

    /// Replies to a request, or closes it without a reply. The reply waits if the lane has no room.
    fn close_request(&mut self, now: Instant, path: ReplyPath, reply: Option<Bytes>) {
        match (path, reply) {
            (ReplyPath::Own(number), Some(reply)) => self.outgoing.on_own_reply(number, reply),
            // The request stays open until its deadline, as it does for a peer.
            (ReplyPath::Own(_), None) => {}
            (ReplyPath::Peer(to), Some(reply)) if self.backlog.keep(&self.node, to, &reply) => {}
            (ReplyPath::Peer(to), reply) => {
                // If the reply is refused, the caller learns that it was lost, or no longer waits.
                if reply.is_none_or(|reply| self.node.reply(now, to, reply).is_err()) {
                    self.node.ignore(now, to);
                }
            }
        }
    }

    /// Delivers a limited number of received messages. Returns whether there may be more.
    pub(super) fn deliver_messages(&mut self) -> bool {
        #[cfg(feature = "simulation")]
        if self.unread {
            return false;
        }
        for _ in 0..RECEIVE_BOUND {
            let now = self.io.now();
            let Some(received) = self.too_early.take().or_else(|| self.next_message(now)) else {
                return false;
            };
            if now < self.serve_by && self.shared.topics.lacks_handler(&received.payload) {
                self.too_early = Some(received);
                return false;
            }
            let path = received.path;
            if received.payload == LEAVE_NOTICE {
                self.outgoing.on_leave_notice(received.from, path);
            } else if let Some(reply) = Queues::deliver(&self.shared, received) {
                self.close_request(now, path, Some(reply));
            }
        }
        true
    }

    fn next_message(&mut self, now: Instant) -> Option<Received> {
        loop {
            let message = self.node.poll_message(now)?;
            // Topics send only requests. A node without this driver can send other messages, which have no reader.
            let (Some(to), Some(deadline)) = (message.reply_to, message.deadline) else {
                self.messages_without_topic += 1;
                continue;
            };
            return Some(Received {
                from: message.from,
                payload: message.payload,
                path: ReplyPath::Peer(to),
                deadline,
            });
        }
    }
}
