//! A service that divides 16 tenants among its replicas, runs two planned jobs, and sends two kinds of requests.

use quorate::messages::{Answer, HandlerError};
use quorate::{Cluster, Lease, MessageError};
use std::time::{Duration, SystemTime};
use tokio::time::sleep;

pub const TENANTS: usize = 16;
/// The tenants of a replica that dies pause this long.
const TTL: Duration = Duration::from_secs(5);

/// A step of the service, for its log.
#[derive(Debug)]
pub enum Event {
    Work { tenant: usize, token: u64 },
    Job { name: &'static str, due: SystemTime },
    Owner(Result<String, MessageError>),
    Quota(Result<u32, MessageError>),
    Names(Result<Vec<Answer<String>>, MessageError>),
}

/// Runs one replica until `stop` ends and its work has finished.
pub async fn run<R>(cluster: Cluster, stop: impl Future, report: R) -> Result<(), HandlerError>
where
    R: Fn(Event) + Clone + Send + Sync + 'static,
{
    let election = cluster.elect("quota").ttl(TTL);
    let lead = election
        .clone()
        .lead(|lease| async move { lease.finish_requested().await });
    let quota = cluster.topic::<u32, u32>("quota");
    let grants = quota.serve(|wanted, _| async move { Ok(wanted.min(10)) });
    let names = cluster.topic::<(), String>("names");
    let introduce = names.serve(|(), _| async { Ok(cluster.config().name.clone()) });

    let shards = cluster.shards("tenants", TENANTS).ttl(TTL).finish_within(TTL);
    let (answered, owners) = (report.clone(), shards.clone());
    tokio::spawn(async move {
        for tenant in (0..TENANTS).cycle() {
            sleep(Duration::from_secs(1)).await;
            answered(Event::Owner(owners.request(tenant, &names, &()).await));
            answered(Event::Quota(election.request(&quota, &25).await));
            answered(Event::Names(names.request_all(&()).await));
        }
    });

    let report = &report;
    let job = |name, seconds| {
        cluster
            .job(name)
            .every(Duration::from_secs(seconds))
            .run(move |due, _| async move {
                report(Event::Job { name, due });
                Ok::<_, HandlerError>(())
            })
    };
    let tenants = shards.run(|tenant, lease| work(tenant, lease, report));
    let shutdown = async {
        stop.await;
        cluster.shutdown_within(Duration::from_secs(10)).await;
        Ok(())
    };
    tokio::try_join!(
        grants,
        introduce,
        lead,
        tenants,
        job("minute", 60),
        job("week", 7 * 86_400),
        shutdown
    )?;
    Ok(())
}

async fn work(tenant: usize, lease: Lease, report: impl Fn(Event)) {
    while !lease.should_finish() {
        let token = lease.token();
        report(Event::Work { tenant, token });
        sleep(Duration::from_millis(20)).await;
    }
}
