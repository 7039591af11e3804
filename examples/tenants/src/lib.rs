//! A service that divides the tenants of a table among its replicas. Each tenant has a state in memory, which requests
//! reach. The service also has a leader and two planned jobs.

use quorate::messages::{Answer, HandlerError, ShardError};
use quorate::{Cluster, Lease, MessageError};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::time::{sleep, timeout};

/// The tenants of a replica that dies pause this long.
const TTL: Duration = Duration::from_secs(5);
/// Interval at which each replica reads the table of tenants, and the time limit for that.
const REFRESH: Duration = Duration::from_secs(5);

/// A step of the service, for its log.
#[derive(Debug)]
pub enum Event {
    Begin { tenant: String, token: u64 },
    Work { tenant: String, token: u64 },
    End { tenant: String },
    Job { name: &'static str, due: SystemTime },
    TableFailed(String),
    Steps(Result<u64, ShardError>),
    Quota(Result<u32, MessageError>),
    Names(Result<Vec<Answer<String>>, MessageError>),
}

/// The state that a replica keeps in memory for each of its tenants.
#[derive(Default)]
struct Tenant {
    steps: AtomicU64,
}

/// Runs one replica until `stop` ends and its work has finished. `table` returns the names of all tenants.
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
    let shards = cluster
        .named_shards("tenants", [""; 0])
        .ttl(TTL)
        .finish_within(TTL);
    let tenants = shards.clone().run(|tenant, lease| work(tenant, lease, report));
    let steps = cluster.topic::<(), u64>("steps");
    let counts = steps.serve(|(), caller| async move {
        let tenant = caller.state::<Tenant>().await?;
        Ok(tenant.steps.load(Ordering::Relaxed))
    });

    let election = cluster.elect("quota").ttl(TTL);
    let lead = election
        .clone()
        .lead(|lease| async move { lease.finish_requested().await });
    let quota = cluster.topic::<u32, u32>("quota");
    let grants = quota.serve(|wanted, _| async move { Ok(wanted.min(10)) });
    let names = cluster.topic::<(), String>("names");
    let introduce = names.serve(|(), _| async { Ok(cluster.config().name.clone()) });

    let refresh = async {
        loop {
            let read = async {
                let tenants = timeout(REFRESH, table()).await??;
                shards.set_names(&tenants)?;
                Ok::<_, HandlerError>(tenants)
            };
            // After a failure, the earlier tenants stay.
            let tenants = read.await.unwrap_or_else(|error| {
                report(Event::TableFailed(error.to_string()));
                Vec::new()
            });
            for second in 0..REFRESH.as_secs() as usize {
                sleep(Duration::from_secs(1)).await;
                if let Some(tenant) = tenants.iter().cycle().nth(second) {
                    report(Event::Steps(shards.request(tenant, &steps, &()).await));
                }
                report(Event::Quota(election.request(&quota, &25).await));
                report(Event::Names(names.request_all(&()).await));
            }
        }
    };
    let job = |name, seconds| {
        let job = cluster.job(name).every(Duration::from_secs(seconds));
        job.run(move |due, _| async move {
            report(Event::Job { name, due });
            Ok::<_, HandlerError>(())
        })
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
    let (minute, week) = (job("minute", 60), job("week", 7 * 86_400));
    tokio::try_join!(tenants, counts, grants, introduce, lead, minute, week, shutdown)?;
    Ok(())
}

async fn work(name: String, lease: Lease, report: impl Fn(Event)) {
    let (state, token) = (lease.share(Tenant::default()), lease.token());
    report(Event::Begin {
        tenant: name.clone(),
        token,
    });
    while !lease.should_finish() {
        state.steps.fetch_add(1, Ordering::Relaxed);
        report(Event::Work {
            tenant: name.clone(),
            token,
        });
        sleep(Duration::from_millis(50)).await;
    }
    report(Event::End { tenant: name });
}
