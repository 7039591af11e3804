//! A service that divides the tenants in a table among its replicas. Each tenant has work that runs
//! continuously, and in-memory state that requests can reach.

use quorate::messages::HandlerError;
use quorate::{Cluster, Lease, RequestError, Topic};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a replica's tenants pause if it dies.
const TTL: Duration = Duration::from_secs(5);
/// How often each replica reads the tenant table, and the timeout for that read.
const REFRESH: Duration = Duration::from_secs(5);

/// Something that the service did, for its log.
#[derive(Debug)]
pub enum Event {
    Begin { tenant: String, token: u64 },
    Work { tenant: String, token: u64 },
    End { tenant: String },
    TableFailed(String),
    Steps(Result<u64, RequestError>),
}

/// Runs one replica until `stop` completes and its work has finished. `table` returns the names of all
/// tenants.
pub async fn run<T, R>(
    cluster: Cluster,
    table: impl Fn() -> T,
    stop: impl Future,
    report: R,
) -> Result<(), HandlerError>
where
    T: Future<Output = Result<Vec<String>, HandlerError>>,
    R: Fn(Event),
{
    let report = &report;

    // There are no shards at first. `refresh` adds one for each tenant.
    let shards = cluster.named_shards("tenants", [""; 0]).ttl(TTL);
    let steps = &cluster.topic::<(), u64>("steps");
    let tenants = shards
        .clone()
        .run(|tenant, lease| work(tenant, lease, steps, report));

    let refresh = async {
        loop {
            let read = async {
                let tenants = timeout(REFRESH, table()).await??;
                shards.set_names(&tenants)?;
                Ok::<_, HandlerError>(tenants)
            };

            // If the read fails, the shards keep their previous names.
            let tenants = read.await.unwrap_or_else(|error| {
                report(Event::TableFailed(error.to_string()));
                Vec::new()
            });

            // Until the next read, ask one tenant per second for its step count, wherever it runs.
            for second in 0..REFRESH.as_secs() as usize {
                sleep(Duration::from_secs(1)).await;
                if let Some(tenant) = tenants.iter().cycle().nth(second) {
                    report(Event::Steps(shards.request(tenant, steps, &()).await));
                }
            }
        }
    };

    let shutdown = async {
        tokio::select! {
            biased;
            _ = stop => {}
            () = refresh => {}
        }
        cluster.shutdown_within(Duration::from_secs(10)).await;
        Ok(())
    };

    tokio::try_join!(tenants, shutdown)?;
    Ok(())
}

/// Does one tenant's work: takes a step every 50 ms, and answers requests in between.
async fn work(
    tenant: String,
    lease: Lease,
    topic: &Topic<(), u64>,
    report: impl Fn(Event),
) -> Result<(), HandlerError> {
    let token = lease.token();
    report(Event::Begin {
        tenant: tenant.clone(),
        token,
    });

    let mut inbox = topic.inbox(&lease);
    let mut tick = tokio::time::interval(Duration::from_millis(50));
    let mut steps = 0;
    loop {
        tokio::select! {
            biased;
            request = inbox.next() => match request {
                Some(((), reply)) => reply.send(steps),
                None => break,
            },
            _ = tick.tick() => {
                steps += 1;
                report(Event::Work { tenant: tenant.clone(), token });
            }
        }
    }

    report(Event::End { tenant });
    Ok(())
}
