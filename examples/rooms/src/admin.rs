//! Probes and metrics. They have their own port, so that users can neither read them nor crowd them out.
//!
//! | path | answer |
//! |---|---|
//! | `GET /live` | 200 while the node runs and nothing blocks the service. Restart the process otherwise |
//! | `GET /ready` | 200 if this replica should get requests |
//! | `GET /metrics` | quorate's metrics and those of `counters.rs`, for Prometheus |

use crate::counters;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use quorate::Cluster;

pub fn router(cluster: Cluster) -> Router {
    Router::new()
        .route("/live", get(live))
        .route("/ready", get(ready_to_serve))
        .route("/metrics", get(metrics))
        .with_state(cluster)
}

/// The liveness probe. It ignores a lost quorum, because a restart would cost the cluster another voter.
async fn live(State(cluster): State<Cluster>) -> StatusCode {
    let health = cluster.health().await;
    status(health.is_ok_and(|health| !health.blocked))
}

/// The readiness probe. A new replica that cannot join the cluster fails it, which halts the rollout. Losing
/// locks later does not, because all replicas lose them together.
async fn ready_to_serve(State(cluster): State<Cluster>) -> StatusCode {
    let health = cluster.health().await;
    status(health.is_ok_and(|health| health.is_serving()))
}

async fn metrics(State(cluster): State<Cluster>) -> Result<String, StatusCode> {
    match cluster.stats().await {
        Ok(stats) => Ok(stats.to_string() + &counters::render()),
        Err(_) => Err(StatusCode::SERVICE_UNAVAILABLE),
    }
}

fn status(is_healthy: bool) -> StatusCode {
    if is_healthy {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}
