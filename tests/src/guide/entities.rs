//! The code of `docs/guide/entities.md`.

use quorate::messages::HandlerError;
use quorate::{Cluster, Inbox, Lease, WorkError};
use std::io;
use std::time::Duration;
use tokio::task::spawn_blocking;

struct Counter {
    value: i64,
}

struct Database;

impl Database {
    async fn load(&self, _name: &str, _token: u64) -> io::Result<Counter> {
        Ok(Counter { value: 0 })
    }

    async fn save(&self, _counter: &Counter) -> io::Result<()> {
        Ok(())
    }
}

async fn sigterm() {}

async fn counter(db: &Database, name: String, mut inbox: Inbox<i64, i64>) -> Result<(), HandlerError> {
    let mut counter = db.load(&name, inbox.lease().token()).await?;

    while let Some((amount, reply)) = inbox.next().await {
        counter.value += amount;
        db.save(&counter).await?;
        reply.send(counter.value);
    }
    Ok(())
}

async fn own(cluster: &Cluster, db: &Database) -> Result<(), WorkError> {
    let counters = cluster.topic("counters").entities();
    let owner = counters.run(|name, inbox| counter(db, name, inbox));

    let stop = async {
        sigterm().await;
        cluster.shutdown_within(Duration::from_secs(20)).await;
        Ok(())
    };
    tokio::try_join!(owner, stop)?;
    Ok(())
}

async fn call(cluster: &Cluster) -> Result<(), HandlerError> {
    // Create this once and clone it, because it caches which replica owns which keys.
    let counters = cluster.topic::<i64, i64>("counters").entities();

    let value = counters.request("visits", &1).await?;
    println!("{value} visits so far");
    Ok(())
}

fn write_snapshot(_lease: &Lease, _state: &[u8]) -> io::Result<()> {
    Ok(())
}

async fn save_on_a_thread(inbox: &Inbox<(), ()>, state: Vec<u8>) -> Result<(), HandlerError> {
    let lease = inbox.lease();
    spawn_blocking(move || write_snapshot(&lease, &state)).await??;

    Ok(())
}
