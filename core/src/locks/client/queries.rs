//! Lists, revocations, downgrades, watches and reads of runs: calls that do not change the leases and requests of this
//! client.

use super::{Actions, Client, MAX_OPEN_REQUESTS, MAX_RESEND_AFTER, RESEND_AFTER};
use crate::base::{Duration, Instant};
use crate::locks::call::{LockCall, LockReply, RunCall};
use crate::locks::key::Key;
use crate::locks::list::{LockCursor, LockFilter};
use crate::locks::numbers::{RequestNumber, Token};
use crate::locks::outcome::{LockError, LockEvent, LockId};
use alloc::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingQuery {
    call: LockCall,
    /// When the query fails; `None` for a watch.
    deadline: Option<Instant>,
    send_at: Instant,
    backoff: Duration,
    /// Last reported state of a watched lock.
    last_version: Option<u64>,
}

/// Open queries by request number.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct PendingQueries(BTreeMap<RequestNumber, PendingQuery>);

impl PendingQueries {
    /// Sends every query again, because a new leader does not have it.
    pub(super) fn resend(&mut self, now: Instant) {
        for query in self.0.values_mut() {
            query.send_at = query.send_at.min(now);
        }
    }

    /// Sends the queries that are due, and fails those whose deadline has passed.
    pub(super) fn send_due(&mut self, now: Instant, out: &mut Actions) {
        self.0.retain(|&request, query| {
            let timed_out = query.deadline.is_some_and(|deadline| deadline <= now);
            if timed_out {
                let (id, error) = (LockId(request.0), LockError::Timeout);
                out.events.push(LockEvent::Failed { id, error });
            }
            !timed_out
        });
        for query in self.0.values_mut().filter(|query| query.send_at <= now) {
            query.send_at = now + query.backoff;
            query.backoff = (query.backoff * 2).min(MAX_RESEND_AFTER);
            out.calls.push(query.call.clone());
        }
    }

    /// Returns when the next query is due.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let times = self.0.values().map(|query| {
            let deadline = query.deadline.unwrap_or(query.send_at);
            query.send_at.min(deadline)
        });
        times.min()
    }

    /// Ends all queries and watches, because the node leaves.
    ///
    /// Each watch reports a change. The application then lists the lock, and gets the error.
    pub(super) fn end(&mut self, error: LockError, out: &mut Actions) {
        self.fail_all(error, out);
        self.0.clear();
    }

    /// Fails all queries, because the cluster no longer accepts them from this node.
    ///
    /// Each watch reports a change. The application then lists the lock, and gets the error. Watches stay open in
    /// case the cluster accepts them again.
    pub(super) fn fail_all(&mut self, error: LockError, out: &mut Actions) {
        self.0.retain(|&request, query| {
            let (id, is_watch) = (LockId(request.0), query.deadline.is_none());
            query.last_version = None;
            out.events.push(match is_watch {
                true => LockEvent::Changed { id },
                false => LockEvent::Failed { id, error },
            });
            is_watch
        });
    }

    /// Ends a [`RunCall::Read`], and returns the token of its lock. `None` if no such query is open.
    pub(super) fn take_read(&mut self, request: RequestNumber) -> Option<Token> {
        let LockCall::Run(RunCall::Read { token, .. }) = self.0.get(&request)?.call else {
            return None;
        };
        self.0.remove(&request);
        Some(token)
    }

    /// Cancels a query or a watch, and returns whether it was open. A watch ends without an event.
    pub(super) fn cancel(&mut self, id: LockId, out: &mut Actions) -> bool {
        let query = self.0.remove(&RequestNumber(id.0));
        if query.as_ref().is_some_and(|query| query.deadline.is_some()) {
            let error = LockError::Cancelled;
            out.events.push(LockEvent::Failed { id, error });
        }
        query.is_some()
    }
}

impl Client {
    /// Requests a page of locks. The query fails with a timeout at `deadline`.
    pub fn list(
        &mut self,
        now: Instant,
        filter: LockFilter,
        after: Option<LockCursor>,
        deadline: Instant,
    ) -> Result<LockId, LockError> {
        self.query(now, Some(deadline), |request| LockCall::List {
            request,
            filter,
            after,
        })
    }

    /// Revokes the lock with this token. The query fails with a timeout at `deadline`.
    pub fn revoke(
        &mut self,
        now: Instant,
        token: Token,
        at_once: bool,
        deadline: Instant,
    ) -> Result<LockId, LockError> {
        self.query(now, Some(deadline), |request| LockCall::Revoke {
            request,
            token,
            at_once,
        })
    }

    /// Releases all units of a held lock but one. The query fails with a timeout at `deadline`.
    pub fn downgrade(&mut self, now: Instant, id: LockId, deadline: Instant) -> Result<LockId, LockError> {
        let token = self.token_of(id).ok_or(LockError::UnknownId)?;
        self.query(now, Some(deadline), |_| LockCall::Downgrade { token })
    }

    /// Reports changes of a lock until [`release`](Self::release) is called.
    pub fn watch(&mut self, now: Instant, key: Key) -> Result<LockId, LockError> {
        self.query(now, None, |request| LockCall::Watch { request, key })
    }

    pub(super) fn query(
        &mut self,
        now: Instant,
        deadline: Option<Instant>,
        call: impl FnOnce(RequestNumber) -> LockCall,
    ) -> Result<LockId, LockError> {
        // Watches stay open, so they have a limit of their own.
        let open = self.queries.0.values();
        let same_kind = open.filter(|query| query.deadline.is_some() == deadline.is_some());
        if same_kind.count() >= MAX_OPEN_REQUESTS {
            return Err(LockError::TooManyRequests);
        }
        self.last_number = self.last_number.after(1);
        let query = PendingQuery {
            call: call(self.last_number),
            deadline,
            send_at: now,
            backoff: RESEND_AFTER,
            last_version: None,
        };
        self.queries.0.insert(self.last_number, query);
        Ok(LockId(self.last_number.0))
    }

    /// Handles the reply to an open query.
    pub(super) fn handle_query_reply(&mut self, now: Instant, reply: &LockReply, out: &mut Actions) {
        let open = &mut self.queries.0;
        match *reply {
            LockReply::Revoked {
                request,
                held: revoked,
            } => {
                let is_revoke = |query: &PendingQuery| matches!(query.call, LockCall::Revoke { .. });
                if open.get(&request).is_some_and(is_revoke) {
                    open.remove(&request);
                    let id = LockId(request.0);
                    out.events.push(LockEvent::Revoked { id, revoked });
                }
            }
            LockReply::Downgraded { token } => open.retain(|&request, query| {
                let is_answered = query.call == LockCall::Downgrade { token };
                if is_answered {
                    out.events.push(LockEvent::Downgraded {
                        id: LockId(request.0),
                    });
                }
                !is_answered
            }),
            LockReply::Page { request, ref page } => {
                let is_list = |query: &PendingQuery| matches!(query.call, LockCall::List { .. });
                if open.get(&request).is_some_and(is_list) {
                    open.remove(&request);
                    let (id, page) = (LockId(request.0), page.clone());
                    out.events.push(LockEvent::Listed { id, page });
                }
            }
            LockReply::Watched { request, version } => {
                let is_watch = |query: &&mut PendingQuery| matches!(query.call, LockCall::Watch { .. });
                let Some(watch) = open.get_mut(&request).filter(is_watch) else {
                    return;
                };
                // The watch is sent again, because the leader drops silent clients and its notifications may be lost.
                watch.send_at = now + MAX_RESEND_AFTER;
                watch.backoff = RESEND_AFTER;
                if watch.last_version.replace(version) != Some(version) {
                    let id = LockId(request.0);
                    out.events.push(LockEvent::Changed { id });
                }
            }
            _ => {}
        }
    }
}
