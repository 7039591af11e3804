//! The time before a shutdown, in which held locks stay and new holders are sent away.

use crate::Api;
use crate::problem::Problem;
use core::future::pending;
use futures_lite::future;
use http::StatusCode;
use http::header::RETRY_AFTER;

/// Why a request is sent away, and why the service is not ready.
pub(crate) const REASON: &str =
    "this node is about to stop: it renews the held locks, and grants further locks only to their holders";

impl Api {
    /// Prepares a shutdown that lets the holders finish their work. It applies to all clones, and cannot be undone.
    ///
    /// From now on, `/readyz` answers with 503. Waiting and new requests for locks fail with the kind `leaving`, unless
    /// their parameter `holding` has the token of a lock that this service holds. Held locks are renewed as before.
    ///
    /// Call [`Cluster::shutdown`](quorate_driver::Cluster::shutdown) when
    /// [`own_held`](quorate_driver::Health::own_held) is 0, or when the holders have had enough time.
    pub fn drain(&self) {
        // It fails only if it was called before. It blocks for no longer than another call of this line takes.
        let _ = self.draining.set_blocking(());
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.is_initialized()
    }

    /// Runs a request for a lock until it is sent away. `holding` has the tokens of its client, separated by commas.
    ///
    /// Tokens are public, which is enough here: a false claim gains a lock that the shutdown takes away again.
    pub(crate) async fn unless_sent_away<T>(
        &self,
        holding: Option<String>,
        request: impl Future<Output = Result<T, Problem>>,
    ) -> Result<T, Problem> {
        let tokens = holding.iter().flat_map(|tokens| tokens.split(','));
        let tokens: Vec<u64> = tokens
            .map(|token| crate::number("holding", token))
            .collect::<Result<_, _>>()?;
        let sent_away = async {
            self.draining.wait().await;
            if tokens.iter().any(|&token| self.leases.is_held(token)) {
                pending::<()>().await;
            }
            let problem = Problem::new(StatusCode::SERVICE_UNAVAILABLE, "leaving", REASON);
            Err(problem.with_header(RETRY_AFTER, 1))
        };
        // The drain comes first, so that no work begins after the caller of `drain` has seen that no lock is held.
        future::or(sent_away, request).await
    }
}
