//! What `quorate lock` prints while it waits.

use crate::client::Client;
use crate::client::answers::{LockInfo, Problem, Status};
use crate::output::note;
use core::convert::Infallible;
use core::future::pending;
use core::time::Duration;

/// Time after which the command says why it waits.
const PATIENCE: Duration = Duration::from_secs(1);

/// Prints why the lock is not granted, if it is not granted soon. Never returns.
pub(super) async fn report(client: &Client, path: &str, key: &str) -> Infallible {
    let mut has_reported_problem = false;
    loop {
        tokio::time::sleep(PATIENCE).await;
        let status: anyhow::Result<Status> = client.get("/v1/status").await;
        let Ok(status) = status else { break };
        let warning = match (&status.health.problem, status.warnings.first()) {
            (None | Some(Problem::SurplusVoters(_)), _) | (_, None) => break,
            (Some(_), Some(warning)) => warning,
        };
        // After any other problem, a new group may follow. Its warning says how long it waits.
        let is_in_grace = status.health.grace_left.is_some();
        if is_in_grace || !has_reported_problem {
            note(format_args!("quorate: waits for {key:?}: {warning}"));
        }
        if is_in_grace {
            return pending().await;
        }
        has_reported_problem = true;
    }
    let info: anyhow::Result<LockInfo> = client.get(path).await;
    match info.as_ref().map(|info| info.holders.first()) {
        Ok(Some(holder)) => note(format_args!(
            "quorate: waits for {key:?}, held by {holder} for {}",
            holder.age()
        )),
        Ok(None) => note(format_args!(
            "quorate: waits for {key:?}, which has no holder now"
        )),
        Err(error) => note(format_args!("quorate: waits for {key:?}: {error:#}")),
    }
    pending().await
}
