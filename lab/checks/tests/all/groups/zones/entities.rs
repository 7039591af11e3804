//! Entities on the surviving replicas carry on when a zone or a region is lost.

use super::Layout;
use crate::fixtures::entities::acknowledge_requests;
use crate::fixtures::replicas::settings;
use crate::{ms, secs};
use bytes::Bytes;
use quorate_checks::Stage;
use quorate_sim::quorate::Entities;
use quorate_sim::{Cluster, Config, Duration, Env, FaultKind, Host, Idle, Link, Sim, zone_name};
use std::cell::RefCell;
use std::rc::Rc;

const KEYS: u64 = 100;

/// What the replicas have experienced since the log was last cleared.
#[derive(Debug, Default)]
struct Log {
    /// The host of each instance that was dropped before its inbox ended.
    dropped: Vec<Host>,
    longest_wait: Duration,
    answered: usize,
    failed: usize,
}

type SharedLog = Rc<RefCell<Log>>;

/// Reports an instance that is dropped without a chance to save.
struct Instance {
    log: SharedLog,
    host: Host,
    has_saved: bool,
}

impl Instance {
    const fn save(&mut self) {
        self.has_saved = true;
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        if !self.has_saved {
            self.log.borrow_mut().dropped.push(self.host);
        }
    }
}

async fn call(rooms: Entities<Bytes, Bytes>, env: Env, log: SharedLog) {
    let key = (env.random() % KEYS).to_string();
    let began = env.now();
    let result = rooms.request(&key, &Bytes::new()).await;

    let mut log = log.borrow_mut();
    log.longest_wait = log.longest_wait.max(env.now() - began);
    match result {
        Ok(_) => log.answered += 1,
        Err(_) => log.failed += 1,
    }
}

/// Owns rooms, and calls a random one twice a second.
async fn replica(cluster: Cluster, env: Env, log: SharedLog) {
    let rooms = cluster.byte_topic("rooms").entities();
    let owner = rooms.clone().run(|_, mut inbox| {
        let mut instance = Instance {
            log: Rc::clone(&log),
            host: env.host().unwrap(),
            has_saved: false,
        };
        async move {
            acknowledge_requests(&mut inbox).await;
            instance.save();
            Ok(())
        }
    });
    let caller = async {
        loop {
            env.sleep(ms(500)).await;
            env.spawn(call(rooms.clone(), env.clone(), Rc::clone(&log)));
        }
    };
    futures_lite::future::or(owner, caller).await.unwrap();
}

struct Service {
    sim: Stage<Idle>,
    log: SharedLog,
}

impl Service {
    /// Starts one zone after the other, and runs until the voters and the shards have settled.
    fn start(seed: u64, layout: Layout, config: Config, link: Link) -> Self {
        let zones: Vec<u8> = (0..)
            .zip(layout)
            .flat_map(|(zone, count)| vec![zone; count])
            .collect();
        let builder = Sim::builder()
            .seed(seed)
            .link(link)
            // The checkers would take most of the time, with this many leases.
            .config(move |host, _| config.clone().zone(zone_name(zones[host.0])));
        let mut sim = Stage::build(builder, |_| Idle);

        let log = SharedLog::default();
        for count in layout {
            for _ in 0..count {
                let log = Rc::clone(&log);
                sim.node(move |cluster, env| replica(cluster, env, Rc::clone(&log)));
            }
            sim.run_for(secs(3));
        }
        sim.run_for(secs(15));
        Self { sim, log }
    }

    fn term(&self) -> u64 {
        self.sim.replica(self.sim.leader().unwrap()).term()
    }

    /// Kills a zone. Checks that the survivors keep their instances and leases, and serve all keys in the
    /// end. Returns the longest wait of a request.
    fn lose(&mut self, zone: u8) -> Duration {
        let term = self.term();

        // Clear the log only after the crash, which drops the instances in the zone itself.
        self.sim.inject(FaultKind::ZoneOutage { zone }, secs(600));
        self.log.take();
        self.sim.run_for(secs(15));

        let outage = self.log.take();
        assert_eq!(outage.dropped, [], "zone {zone}");

        // The default lease outlasts one election. After a split vote, instances pause until the second.
        let was_vote_split = self.term() > term + 1;
        for (node, _) in self.sim.apps() {
            let suspended = self.sim.node_of(node).stats().locks_suspended;
            assert!(
                suspended == 0 || was_vote_split,
                "{node} has suspended leases without zone {zone}"
            );
        }

        self.sim.run_for(secs(5));
        let after = self.log.take();
        assert!(after.answered > 0 && after.failed == 0, "zone {zone}: {after:?}");
        outage.longest_wait
    }
}

fn check_loss_of_each_zone(layout: Layout) {
    for seed in 0..2 {
        let waits =
            [0, 1, 2].map(|zone| Service::start(seed, layout, settings(), Link::default()).lose(zone));
        println!("{layout:?}, seed {seed}: longest wait without each zone {waits:.2?}");
        assert!(waits.iter().all(|&wait| wait <= ms(4_500)));
    }
}

#[test]
fn entities_survive_loss_of_one_of_equal_zones() {
    check_loss_of_each_zone([4, 4, 4]);
}

#[test]
fn entities_survive_loss_of_one_of_unequal_zones() {
    check_loss_of_each_zone([8, 2, 2]);
}

#[test]
fn entities_survive_loss_of_most_of_large_cluster() {
    // The waits have no bound here: some requests time out before four replicas have replaced 56.
    Service::start(0, [56, 2, 2], settings(), Link::default()).lose(0);
}

#[test]
fn default_lease_outlasts_election_between_regions() {
    let mut link = Link::default();
    link.min_delay = ms(38);
    link.max_delay = ms(42);

    let mut split_votes = 0;
    for seed in 0..8 {
        let mut service = Service::start(seed, [1, 1, 1], settings().wan_timings(), link);
        // Each region has one host.
        let region = service.sim.host(service.sim.leader().unwrap()).0 as u8;
        let term = service.term();
        let longest_wait = service.lose(region);

        let elections = service.term() - term;
        split_votes += u32::from(elections > 1);
        println!("seed {seed}: {elections} elections, longest wait {longest_wait:.2?}");
    }
    assert!(split_votes < 4, "{split_votes} of 8 votes were split");
}
