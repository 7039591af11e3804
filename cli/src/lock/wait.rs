//! What `quorate lock` prints while it waits.

use crate::client::Client;
use crate::client::answers::LockInfo;
use crate::output::note;
use core::convert::Infallible;
use core::future::pending;
use core::time::Duration;

/// Time after which the command says why it waits.
const PATIENCE: Duration = Duration::from_secs(1);

/// Prints one line about the holder if the lock is not granted soon. Never returns.
pub(super) async fn report(client: &Client, path: &str, key: &str) -> Infallible {
    tokio::time::sleep(PATIENCE).await;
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
