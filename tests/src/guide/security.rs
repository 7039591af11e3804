//! The code of `docs/guide/security.md`.

use quorate::{Cluster, KeyRing};
use std::error::Error;

async fn reload_keys(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let text = std::fs::read_to_string("/run/secrets/orders.key")?;
    let keys = KeyRing::parse(&text)?;
    cluster.set_keys(keys).await?;
    Ok(())
}
