//! Runs the gateways in the simulator, through crashes, partitions and rolling updates.

use super::*;
use quorate::{Config, NodeId};
use quorate_sim::{Env, simulate};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// What each gateway has last reported: when, its banner, and its number of peers.
#[derive(Default)]
struct Reports(Mutex<BTreeMap<NodeId, Report>>);

struct Report {
    at: quorate_sim::Instant,
    banner: Banner,
    peers: usize,
}

/// Changes the banner now and then during the chaos, and reports what the gateway knows.
async fn use_gateway(gateway: &Gateway, env: &Env) {
    while gateway.cluster.sleep(Duration::from_millis(500)).await.is_ok() {
        if !env.has_chaos_ended() && env.random().is_multiple_of(20) {
            let version = env.true_time().as_nanos();
            let text = format!("from {env}");
            env.note(format!("offers banner {version}"));
            gateway.offer(Banner { version, text });
        }

        let report = Report {
            at: env.true_time(),
            banner: gateway.banner(),
            peers: gateway.peers().len(),
        };
        let reports = env.shared::<Reports>();
        reports.0.lock().unwrap().insert(gateway.cluster.id(), report);
    }
}

async fn replica(cluster: Cluster, env: Env) -> Result<(), WorkError> {
    let gateway = Gateway::new(cluster.clone(), Card::default());

    // Unlike `smol::spawn`, this executor runs its tasks on the simulator's thread.
    let executor = smol::LocalExecutor::new();
    executor.spawn(use_gateway(&gateway, &env)).detach();
    let sharing = executor.spawn(gateway.share_banner());

    let main = async {
        env.stop_requested().await;
        cluster.shutdown().await;
        sharing.await
    };
    executor.run(main).await
}

#[test]
fn gateways_end_with_one_banner_and_know_each_other() {
    simulate(Config::default()).run_parallel(replica).finally(|env| {
        let reports = env.shared::<Reports>();
        let reports = reports.0.lock().unwrap();
        let is_running = |report: &&Report| env.true_time() - report.at < Duration::from_secs(1);
        let running: Vec<_> = reports.values().filter(is_running).collect();

        assert!(!running.is_empty());
        for report in &running {
            assert_eq!(report.banner, running[0].banner);
            assert_eq!(report.peers, running.len() - 1);
        }
    });
}
