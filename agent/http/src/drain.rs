//! The drain before a shutdown, during which held locks are kept and new requests are turned away.

use crate::Api;
use crate::problem::Problem;
use core::future::pending;
use futures_lite::future;
use http::StatusCode;
use http::header::RETRY_AFTER;

/// The reason given for a refused request and a failed readiness probe during the drain.
pub(crate) const REASON: &str =
    "this node is about to stop; it is still renewing held locks, but grants new ones only to their holders";

impl Api {
    /// Starts a drain, which lets holders finish their work before a shutdown. It applies to all clones and
    /// cannot be undone.
    ///
    /// From then on, `/readyz` returns 503. Waiting and new lock requests fail with the error kind `leaving`,
    /// unless their `holding` parameter contains the token of a lock that this service holds. Held locks are
    /// renewed as before.
    ///
    /// Call [`Cluster::shutdown`](quorate_driver::Cluster::shutdown) when
    /// [`own_held`](quorate_driver::Health::own_held) is 0, or when the holders have had enough time.
    pub fn drain(&self) {
        // This fails only if the drain has already started, and blocks only while a concurrent call sets the
        // cell.
        let _ = self.draining.set_blocking(());
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.is_initialized()
    }

    /// Runs a lock request until the drain turns it away. `holding` is a comma-separated list of the tokens
    /// that its client holds.
    ///
    /// Tokens are public, but that is good enough here: a false claim only gains a lock that the shutdown
    /// takes away again.
    pub(crate) async fn unless_sent_away<T>(
        &self,
        holding: Option<String>,
        request: impl Future<Output = Result<T, Problem>>,
    ) -> Result<T, Problem> {
        let tokens: Vec<u64> = holding
            .iter()
            .flat_map(|tokens| tokens.split(','))
            .map(|token| crate::number("holding", token))
            .collect::<Result<_, _>>()?;

        let sent_away = async {
            self.draining.wait().await;

            // A client that already holds a lock may need further ones to finish its work.
            if tokens.iter().any(|&token| self.leases.is_held(token)) {
                pending::<()>().await;
            }

            let problem = Problem::new(StatusCode::SERVICE_UNAVAILABLE, "leaving", REASON);
            Err(problem.with_header(RETRY_AFTER, 1))
        };

        // Poll the drain first, so that no work starts after the caller of `drain` has seen that no lock is
        // held.
        future::or(sent_away, request).await
    }
}
