//! Name resolutions in progress.

use crate::io::ResolveFuture;
use quorate_core::{Duration, Instant, Node, ResolveId};
use std::net::SocketAddr;
use std::task::{Context, Poll};

/// Maximum number of names resolved at the same time. More names wait in the node.
const MAX_LOOKUPS: usize = 8;
/// Timeout of one lookup, so that a resolver that hangs cannot block the others forever.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of addresses used for one name.
const MAX_ADDRESSES: usize = 256;

struct Lookup {
    id: ResolveId,
    port: u16,
    deadline: Instant,
    future: ResolveFuture,
}

impl Lookup {
    /// Polls for the name's addresses. A failure or timeout yields none, which the node reports along with
    /// the name.
    fn poll(&mut self, cx: &mut Context<'_>, now: Instant) -> Poll<Vec<SocketAddr>> {
        match self.future.as_mut().poll(cx) {
            Poll::Ready(Ok(ips)) => {
                let addrs = ips
                    .into_iter()
                    .map(|ip| SocketAddr::new(ip.to_canonical(), self.port))
                    .take(MAX_ADDRESSES)
                    .collect();
                Poll::Ready(addrs)
            }
            Poll::Ready(Err(_)) => Poll::Ready(Vec::new()),
            Poll::Pending if now >= self.deadline => Poll::Ready(Vec::new()),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// Resolves names on behalf of the node.
#[derive(Default)]
pub(crate) struct Resolver {
    lookups: Vec<Lookup>,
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
        while self.lookups.len() < MAX_LOOKUPS {
            let Some(request) = node.poll_resolve() else {
                break;
            };
            self.lookups.push(Lookup {
                id: request.id,
                port: request.port,
                deadline: now + LOOKUP_TIMEOUT,
                future: resolve(request.host),
            });
        }

        let mut has_finished = false;
        let mut index = 0;
        while let Some(lookup) = self.lookups.get_mut(index) {
            if let Poll::Ready(addrs) = lookup.poll(cx, now) {
                node.handle_resolved(now, lookup.id, &addrs);
                self.lookups.remove(index);
                has_finished = true;
            } else {
                index += 1;
            }
        }
        has_finished
    }

    /// Returns when the next resolution times out.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.lookups.iter().map(|lookup| lookup.deadline).min()
    }
}
