//! Replies of the leader, and their effects on the client.

use super::acquires::keepalive_interval;
use super::leases::two_thirds_after;
use super::{Actions, Client, Held};
use crate::base::{Duration, GroupId, Instant};
use crate::locks::call::{Denial, Grant, LockReply};
use crate::locks::key::Key;
use crate::locks::numbers::{RequestNumber, SentAt, Token};
use crate::locks::outcome::{LockError, LockEvent, LostReason};

impl Client {
    /// Applies a reply of the leader of `group`.
    pub fn handle_reply(&mut self, now: Instant, group: GroupId, reply: &LockReply, out: &mut Actions) {
        match *reply {
            // After a move to another group, these replies of the earlier group do not count. The client repeats its
            // requests and releases until the current group answers.
            LockReply::Granted(_) | LockReply::Released { .. }
                if self.may_move && self.leader.is_none_or(|(current, _)| current != group) => {}
            LockReply::Granted(Grant {
                request,
                token,
                sent_at,
                lease,
            }) => self.handle_granted(now, group, request, token, sent_at, lease, out),
            // Only the current group decides about open requests.
            LockReply::Queued { .. }
            | LockReply::Denied { .. }
            | LockReply::Unknown { .. }
            | LockReply::Cancelled { .. }
                if self.leader.is_none_or(|(current, _)| current != group) => {}
            LockReply::Queued { request } => {
                if let Some(acquire) = self.acquires.get_mut(&request) {
                    acquire.queued = true;
                    acquire.send_at = now + keepalive_interval(acquire.spec.ttl);
                }
            }
            LockReply::Denied { request, reason } => self.handle_denied(now, request, reason, out),
            LockReply::Unknown { ref requests } => {
                for request in requests {
                    if let Some(acquire) = self.acquires.get_mut(request) {
                        (acquire.queued, acquire.send_at) = (false, now);
                    }
                }
            }
            LockReply::Renewed { sent_at, ref leases } => {
                for &(token, lease) in leases {
                    self.extend_local_lease(now, group, token, sent_at, lease, out);
                }
            }
            LockReply::NotHeld { ref tokens, revoked } => {
                for &token in tokens {
                    let mut key = None;
                    if self.held.get(&token).is_some_and(|held| held.group == group)
                        && let Some(held) = self.end_local_lease(token)
                    {
                        let reason = match (revoked, held.moved) {
                            (true, _) => LostReason::Revoked,
                            (false, true) => LostReason::Conflict,
                            (false, false) => held.end_reason.unwrap_or(LostReason::Expired),
                        };
                        let id = held.id;
                        key = Some(held.key);
                        out.events.push(LockEvent::Lost {
                            id,
                            token: token.0,
                            reason,
                        });
                    }
                    if revoked {
                        self.release_revoked(now, group, token, key);
                    }
                }
            }
            // **SAFETY (revoke)** The release, which answers this reply, is sent only when the holder has stopped.
            LockReply::Stop { ref tokens } => {
                for &token in tokens {
                    if self.held.get(&token).is_some_and(|held| held.group == group) {
                        self.stop_holder(token, LostReason::Revoked, out);
                    }
                    self.release_revoked(now, group, token, None);
                }
            }
            LockReply::Released { ref tokens } => {
                for token in tokens {
                    self.releases.acknowledge(now, *token);
                }
            }
            LockReply::Recorded { number } => self.on_recorded(now, group, number, out),
            LockReply::RunRead {
                request,
                record,
                forgotten,
                now: cluster_time,
            } => self.on_run_read(request, record, forgotten, cluster_time, out),
            LockReply::Cancelled { request } => {
                if !self.cancels.acknowledge(now, request) {
                    // The leader has ended the request, as if this replica had departed.
                    self.renumber(now, &[request]);
                }
            }
            LockReply::Elsewhere => {}
            _ => self.handle_query_reply(now, reply, out),
        }
    }

    /// Releases a revoked lock that this client does not hold. Its grant may be in transit, and arrive later.
    fn release_revoked(&mut self, now: Instant, group: GroupId, token: Token, key: Option<Key>) {
        // A lock that moved to another group can only be revoked by that group.
        if self.held.contains_key(&token) {
            return;
        }
        // The client knows the key only if the grant has arrived. Then no open request can be granted this token.
        if key.is_none() && self.releases.key(token).is_none() {
            let before = self
                .highest_revoked
                .filter(|&(revoked_in, ..)| revoked_in == group);
            let highest = before.map_or(token, |(_, highest, _)| highest.max(token));
            self.highest_revoked = Some((group, highest, now));
        }
        self.release_token(now, token, key);
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one reply")]
    fn handle_granted(
        &mut self,
        now: Instant,
        group: GroupId,
        request: RequestNumber,
        token: Token,
        sent_at: SentAt,
        lease: u32,
        out: &mut Actions,
    ) {
        if self.held.contains_key(&token) {
            return self.extend_local_lease(now, group, token, sent_at, lease, out);
        }
        if self.releases.contains(token) {
            return;
        }
        // A request that is newer than the revocation was granted after it. So a revocation with an absurd token
        // costs at most one more round trip.
        let numbered_at = self.acquires.get(&request).map(|acquire| acquire.numbered_at);
        let is_revoked = self
            .highest_revoked
            .is_some_and(|(revoked_in, highest, revoked_at)| {
                let is_older = numbered_at.is_none_or(|numbered_at| numbered_at <= revoked_at);
                revoked_in == group && token <= highest && is_older
            });
        if is_revoked {
            // **SAFETY (local lease ends first)** This client has, or may have, released the lock. So another replica may
            // hold it.
            self.release_token(now, token, self.key_of(request));
            return self.renumber(now, &[request]);
        }
        let Some(acquire) = self.acquires.get(&request) else {
            // The request is no longer open.
            return self.release_token(now, token, self.key_of(request));
        };
        let sent_at = sent_at.instant();
        if sent_at < acquire.numbered_at || sent_at > now {
            return;
        }
        let lease = lease.min(acquire.spec.ttl);
        let until = self.local_expiry(sent_at, lease);
        if until <= now {
            // The lease ended before the grant arrived. The next acquire or keepalive renews it.
            return;
        }
        let Some(acquire) = self.acquires.remove(&request) else {
            return;
        };
        let mut held = Held {
            id: acquire.id,
            key: acquire.spec.key.clone(),
            group,
            numbered_at: acquire.numbered_at,
            ttl: acquire.spec.ttl,
            until,
            renew_at: now,
            risk_at: two_thirds_after(sent_at, lease),
            at_risk: false,
            raising: false,
            moved: false,
            abandoned: false,
            end_reason: None,
        };
        out.events.push(LockEvent::Granted {
            id: held.id,
            key: held.key.clone(),
            token: token.0,
            until,
            ttl: Duration::from_millis(held.ttl.into()),
        });
        // A lease that was granted from the queue is short, so it is renewed at once.
        let short = lease < held.ttl;
        held.renew_at = if short { now } else { held.third_after(sent_at) };
        self.due.insert((held.due_at(), token));
        self.tokens.insert(held.id, token);
        self.held.insert(token, held);
    }

    /// **SAFETY (stamps)** Extends a local lease. The lease counts from the `sent_at` that the leader answers, and
    /// lasts no longer than the reply allows. A lease that has ended is never extended.
    fn extend_local_lease(
        &mut self,
        now: Instant,
        group: GroupId,
        token: Token,
        sent_at: SentAt,
        lease: u32,
        out: &mut Actions,
    ) {
        let Some(held) = self.held.get(&token) else { return };
        let sent_at = sent_at.instant();
        let has_expired = held.until <= now;
        // A lease that is no longer renewed keeps the end that the holder received.
        let is_ending = held.end_reason.is_some();
        if held.group != group || sent_at < held.numbered_at || sent_at > now || has_expired || is_ending {
            return;
        }
        let (id, covers_ttl) = (held.id, lease >= held.ttl);
        let lease = lease.min(held.ttl);
        let until = self.local_expiry(sent_at, lease);
        if until <= held.until {
            return;
        }
        self.change(token, |held| {
            (held.until, held.at_risk, held.moved) = (until, false, false);
            held.risk_at = two_thirds_after(sent_at, lease);
            held.raising &= !covers_ttl;
            held.renew_at = if held.raising {
                held.renew_at
            } else {
                held.third_after(sent_at)
            };
        });
        out.events.push(LockEvent::Renewed { id, until });
    }

    fn handle_denied(&mut self, now: Instant, request: RequestNumber, denial: Denial, out: &mut Actions) {
        let Some(acquire) = self.acquires.get_mut(&request) else {
            return;
        };
        // A node within its limits has too many open requests only until the group learns that some have ended.
        let is_temporary = matches!(denial, Denial::NotOpen | Denial::TooManyRequests);
        if is_temporary && acquire.spec.wait {
            acquire.send_at = now + acquire.backoff;
            return;
        }
        let (id, spec) = (acquire.id, &acquire.spec);
        let error = match denial {
            Denial::Held {
                token,
                owner,
                left,
                waiting,
            } => LockError::Held {
                token: token.0,
                owner,
                left: Duration::from_millis(left.into()),
                waiting,
            },
            Denial::OtherCapacity(capacity) => LockError::OtherCapacity(capacity),
            Denial::TooManyWaiters(limit) => LockError::TooManyWaiters(limit),
            Denial::TableFull => LockError::TableFull,
            Denial::TooManyRequests => LockError::TooManyRequests,
            Denial::Invalid => LockError::Units {
                units: spec.units,
                capacity: spec.capacity,
            },
            Denial::NotOpen => LockError::NotOpen,
            Denial::Ttl(max_ms) => LockError::Ttl {
                ttl_ms: spec.ttl.into(),
                max_ms,
            },
        };
        if acquire.copies > 1 {
            // Another copy of the acquire may still be granted.
            self.cancel_request(now, request);
        }
        self.acquires.remove(&request);
        out.events.push(LockEvent::Failed { id, error });
    }
}
