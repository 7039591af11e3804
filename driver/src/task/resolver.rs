//! Name resolutions in progress.

use crate::concurrent::CatchPanic;
use crate::io::ResolveFuture;
use quorate_core::{Duration, Instant, Node, ResolveId};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll, ready};

/// Maximum number of lookups in progress, not counting slow ones. More names wait in the node.
const MAX_LOOKUPS: usize = 8;
/// Time after which a lookup is slow and makes room for another, so that a hanging name cannot block the rest.
const SLOW_AFTER: Duration = Duration::from_secs(10);
/// Time after which a lookup is abandoned. It is long because a dead name server costs the system resolver 5 s
/// for each search domain and each attempt.
const GIVE_UP_AFTER: Duration = Duration::from_secs(180);
/// Maximum number of addresses used for one name.
const MAX_ADDRESSES: usize = 256;

struct Lookup {
    id: ResolveId,
    port: u16,
    started_at: Instant,
    future: CatchPanic<io::Result<Vec<IpAddr>>>,
}

impl Lookup {
    fn is_slow(&self, now: Instant) -> bool {
        now >= self.started_at + SLOW_AFTER
    }

    /// Polls for the name's addresses. The error is a message for the operator.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Vec<SocketAddr>, String>> {
        let answer = match ready!(self.future.poll(cx)) {
            Ok(Ok(ips)) => Ok(ips
                .into_iter()
                .map(|ip| SocketAddr::new(ip.to_canonical(), self.port))
                .take(MAX_ADDRESSES)
                .collect()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(panic) => Err(format!("the resolver panicked: {panic}")),
        };
        Poll::Ready(answer)
    }
}

/// Resolves names on behalf of the node.
#[derive(Default)]
pub(crate) struct Resolver {
    lookups: Vec<Lookup>,
    polled_at: Instant,
}

impl Resolver {
    /// Starts the lookups that the node requests, and passes it their results. Returns whether any has
    /// finished.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        resolve: impl Fn(String) -> ResolveFuture,
        node: &mut Node,
    ) -> bool {
        self.polled_at = now;

        // The node has already reported these lookups as slow.
        self.lookups
            .retain(|lookup| now < lookup.started_at + GIVE_UP_AFTER);

        let in_progress = self.lookups.iter().filter(|lookup| !lookup.is_slow(now)).count();
        for _ in in_progress..MAX_LOOKUPS {
            let Some(request) = node.poll_resolve() else {
                break;
            };
            self.lookups.push(Lookup {
                id: request.id,
                port: request.port,
                started_at: now,
                future: CatchPanic::new(|| resolve(request.host)),
            });
        }

        let mut has_finished = false;
        let mut index = 0;
        while let Some(lookup) = self.lookups.get_mut(index) {
            if let Poll::Ready(answer) = lookup.poll(cx) {
                node.handle_resolved(now, lookup.id, answer.as_deref().map_err(String::as_str));
                self.lookups.remove(index);
                has_finished = true;
            } else {
                index += 1;
            }
        }
        has_finished
    }

    /// Returns when the next lookup makes room for another.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        // The lookups are in the order in which they started.
        let oldest = self
            .lookups
            .iter()
            .find(|lookup| !lookup.is_slow(self.polled_at))?;
        Some(oldest.started_at + SLOW_AFTER)
    }
}
