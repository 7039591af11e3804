//! Finds paths that carry small datagrams but drop full-size ones, as nested tunnels can.
//!
//! Such a path looks healthy until the first large message or snapshot, so each node probes with the full
//! size, as in RFC 8899, section 4.1. It can only report the result, because the protocol has no smaller size
//! to fall back to.

use super::contact::ProbeNumber;
use super::scope::Scope;
use crate::base::{Duration, Instant, NodeId, SMALL_CLUSTER};
use crate::event::ClusterEvent;
use crate::wire::{MAX_FRAME_BODY, Wire as _, kind};
use alloc::collections::BTreeMap;

/// HEARTBEAT flag: the frame fills its datagram, and the receiver answers with [`FLAG_ANSWER`].
const FLAG_REQUEST: u8 = 2;
/// HEARTBEAT flag: the frame fills its datagram, and answers [`FLAG_REQUEST`].
const FLAG_ANSWER: u8 = 4;
/// Number of consecutive unanswered requests after which a path is reported.
const MAX_MISSES: u8 = 8;
/// Time until the next request after an unanswered one.
const RETRY: Duration = Duration::from_secs(1);
/// Time between requests on a path that has been reported.
const RECHECK: Duration = Duration::from_secs(5);
/// Time until the next request after an answer.
const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Path {
    next_at: Instant,
    /// Number of requests since the last answer.
    requests: u8,
}

/// The paths to the first voters, which carry the log and most lock calls.
#[derive(Debug, Default)]
pub(super) struct FullSize {
    paths: BTreeMap<NodeId, Path>,
    next_pass: Instant,
}

impl FullSize {
    /// Returns the members whose path drops full-size datagrams.
    pub(super) fn narrow_paths(&self) -> impl Iterator<Item = NodeId> {
        self.paths
            .iter()
            .filter(|(_, path)| path.requests > MAX_MISSES)
            .map(|(&id, _)| id)
    }

    /// Sends the requests that are due. `answers` returns whether a member currently answers small probes.
    pub(super) fn send_due(&mut self, cx: &mut Scope<'_>, answers: impl Fn(NodeId) -> bool) {
        if cx.now < self.next_pass {
            return;
        }
        self.next_pass = cx.now + RETRY;

        // Bring the set of paths in line with the current voters.
        let first = || cx.table.voters().iter().copied().take(SMALL_CLUSTER);
        self.paths.retain(|id, _| first().any(|voter| voter == *id));
        for id in first().filter(|&id| id != cx.table.me()) {
            self.paths.entry(id).or_insert(Path {
                next_at: self.next_pass,
                requests: 0,
            });
        }

        for (&id, path) in &mut self.paths {
            // A miss says nothing about the size unless small probes get through.
            if path.next_at > cx.now || !answers(id) {
                continue;
            }

            if path.requests == MAX_MISSES
                && let Some(addr) = cx.table.member(id).map(|member| member.addr)
            {
                cx.emit(ClusterEvent::LargeDatagramsLost { addr });
            }

            path.requests = path.requests.saturating_add(1);
            let wait = if path.requests > MAX_MISSES {
                RECHECK
            } else {
                RETRY
            };
            path.next_at = cx.now + wait;
            send(cx, id, FLAG_REQUEST);
        }
    }

    /// Handles a HEARTBEAT if it is a full-size request or answer. Returns whether it was.
    pub(super) fn handle_heartbeat(&mut self, cx: &mut Scope<'_>, from: NodeId, body: &[u8]) -> bool {
        match <(ProbeNumber, ProbeNumber, u8)>::decode(body) {
            // The answer must not be larger than the request.
            Some((_, _, FLAG_REQUEST)) if body.len() == MAX_FRAME_BODY => send(cx, from, FLAG_ANSWER),
            Some((_, _, FLAG_ANSWER)) => {
                if let Some(path) = self.paths.get_mut(&from) {
                    path.requests = 0;
                    path.next_at = cx.now + INTERVAL;
                }
            }
            _ => return false,
        }
        true
    }
}

/// Sends a HEARTBEAT that is padded to fill its datagram.
fn send(cx: &mut Scope<'_>, to: NodeId, flags: u8) {
    cx.send(to, kind::HEARTBEAT, |buf| {
        let end = buf.len() + MAX_FRAME_BODY;
        (ProbeNumber::NONE, ProbeNumber::NONE, flags).put(buf);
        buf.resize(end, 0);
    });
}
