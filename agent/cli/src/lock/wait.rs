//! What `quorate lock` prints while it waits.

use crate::client::Client;
use crate::client::answers::{LockInfo, Status, Text};
use crate::output::note;
use core::convert::Infallible;
use core::future::pending;
use core::time::Duration;

/// Time after which the command says why it waits.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

/// Prints why the lock is not granted, if it is not granted soon. Never returns.
pub(super) async fn report(client: &Client, path: &str, key: &str) -> Infallible {
    let mut has_reported = false;
    loop {
        tokio::time::sleep(PATIENCE).await;
        let status = client.get::<Status>("/v1/status").await.ok();
        // A new group can follow at any time. Its warning says how long it waits, so it is always printed.
        let is_in_grace = status
            .as_ref()
            .is_some_and(|status| status.health.grace_left.is_some());
        if is_in_grace || !has_reported {
            match status.as_ref().and_then(obstacle) {
                Some(warning) => note(format_args!("quorate: waits for {key:?}: {warning}")),
                None => report_holder(client, path, key).await,
            }
        }
        if is_in_grace {
            return pending().await;
        }
        has_reported = true;
    }
}

/// Returns the warning about a problem that stops all locks.
fn obstacle(status: &Status) -> Option<&Text> {
    match &status.health.problem {
        Some(problem) if problem.blocks_locks() => status.warnings.first(),
        _ => None,
    }
}

async fn report_holder(client: &Client, path: &str, key: &str) {
    let info: anyhow::Result<LockInfo> = client.get(path).await;
    match info.as_ref().map(|info| info.holders.first()) {
        Ok(Some(holder)) => note(format_args!(
            "quorate: waits for {key:?}, held by {holder} for {}",
            holder.age()
        )),
        Ok(None) => note(format_args!(
            "quorate: waits for {key:?}, which has no holder now"
        )),
        Err(_) => note(format_args!(
            "quorate: waits for {key:?}: the cluster does not answer yet"
        )),
    }
}

/// Returns a sentence about a lock that was refused, with its holder if it still has one.
pub(super) async fn describe_refusal(client: &Client, path: &str, key: &str) -> Option<String> {
    let info = tokio::time::timeout(PATIENCE, client.get::<LockInfo>(path)).await;
    let holders = info.ok()?.ok()?.holders;
    let holder = holders.first()?;
    let others = match holders.len() - 1 {
        0 => String::new(),
        count => format!(", and by {count} more"),
    };
    Some(format!(
        "{key:?} is held by {holder} for {}{others}",
        holder.age()
    ))
}
