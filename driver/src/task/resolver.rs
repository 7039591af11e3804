//! Name resolutions in progress.

use crate::io::ResolveFuture;
use quorate_core::{Duration, Instant, Node, ResolveId};
use std::net::SocketAddr;
use std::task::{Context, Poll};

/// Maximum number of names resolved at the same time. More names wait in the node.
const MAX_LOOKUPS: usize = 8;
/// Timeout of one resolution. A resolver that hangs must not block the others permanently.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of addresses used for one name.
const MAX_ADDRESSES: usize = 256;

struct Lookup {
    id: ResolveId,
    port: u16,
    deadline: Instant,
    future: ResolveFuture,
}

#[derive(Default)]
pub(crate) struct Resolver(Vec<Lookup>);

impl Resolver {
    /// Starts the resolutions that the node requests, and passes finished ones to it. Returns whether one has finished.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        resolve: impl Fn(String) -> ResolveFuture,
        node: &mut Node,
    ) -> bool {
        while self.0.len() < MAX_LOOKUPS
            && let Some(request) = node.poll_resolve()
        {
            self.0.push(Lookup {
                id: request.id,
                port: request.port,
                deadline: now + LOOKUP_TIMEOUT,
                future: resolve(request.host),
            });
        }
        let before = self.0.len();
        self.0.retain_mut(|lookup| {
            let addrs = match lookup.future.as_mut().poll(cx) {
                Poll::Ready(Ok(ips)) => {
                    let addrs = ips
                        .into_iter()
                        .map(|ip| SocketAddr::new(ip.to_canonical(), lookup.port));
                    addrs.take(MAX_ADDRESSES).collect()
                }
                // The node reports the failure together with the name.
                Poll::Ready(Err(_)) => Vec::new(),
                Poll::Pending if now >= lookup.deadline => Vec::new(),
                Poll::Pending => return true,
            };
            node.handle_resolved(now, lookup.id, &addrs);
            false
        });
        self.0.len() < before
    }

    /// Returns when the next resolution times out.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.0.iter().map(|lookup| lookup.deadline).min()
    }
}
