//! Each limit in docs/guide/limits.md, at its value and one step beyond.
//!
//! At the limit, everything works for several leases and through two crashes of the coordinator. Beyond it, the caller
//! gets an error, and nothing that is held is lost.

use crate::fixtures::replicas::{Replicas, run, settings};
use crate::{ms, secs};
use bytes::Bytes;
use quorate_core::{LockFilter, Locks, Role};
use quorate_sim::quorate::{JobError, LockBuilder, LockError, LockGuard, MessageError, WorkError};
use quorate_sim::{
    Cluster, Config, Duration, Env, FaultKind, HostSet, Idle, Link, NodeId, RELEASED_WITNESS, Sim, Task,
    config,
};
use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;
use std::time::UNIX_EPOCH;

/// The limit of a node for watches, and for lists.
const OPEN: usize = 1024;
const TTL: Duration = secs(6);

/// Three voters, and observers that use them. So each coordinator can crash without a holder.
struct Group {
    env: Env,
    config: Config,
    voters: Vec<Cluster>,
    users: Vec<Cluster>,
}

impl Group {
    async fn start(config: Config, users: usize) -> Self {
        let mut group = Self {
            env: Env::current(),
            config: config.locks(Locks::witness(RELEASED_WITNESS)).lock_ttl(TTL),
            voters: Vec::new(),
            users: Vec::new(),
        };
        for _ in 0..3 {
            group.voters.push(group.join(Role::Eligible).await);
        }
        for _ in 0..users {
            group.users.push(group.join(Role::Observer).await);
        }
        group.env.sleep(secs(5)).await;
        group
    }

    async fn join(&self, role: Role) -> Cluster {
        let seeds = self.voters.iter().map(|voter| voter.local_addr().to_string());
        let config = seeds.fold(self.config.clone().role(role), Config::seed);
        self.env.start(config).await.expect("valid settings")
    }

    async fn coordinator(&self) -> NodeId {
        let status = self.voters[0].status().await.expect("the voter runs");
        status.consensus.coordinator.expect("a coordinator")
    }

    /// Lets several leases pass, and replaces the coordinator twice. The second quorum needs the first replacement.
    async fn endure(&mut self) {
        for _ in 0..2 {
            self.env.sleep(TTL).await;
            let coordinator = self.coordinator().await;
            self.env.crash(coordinator);
            self.voters.retain(|voter| voter.id() != coordinator);
            self.env.sleep(TTL).await;
            self.voters.push(self.join(Role::Eligible).await);
            self.env.sleep(2 * TTL).await;
        }
    }

    /// Calls `call` with each number below `count`, as many at a time as a node allows.
    async fn each<T: 'static, F>(&self, count: usize, call: impl Fn(usize) -> F) -> Vec<T>
    where
        F: Future<Output = T> + 'static,
    {
        let mut results = Vec::new();
        for first in (0..count).step_by(OPEN) {
            let numbers = first..count.min(first + OPEN);
            let tasks: Vec<_> = numbers.map(|number| self.env.spawn(call(number))).collect();
            for task in tasks {
                results.push(task.await);
            }
        }
        results
    }

    async fn hold(&self, count: usize, request: impl Fn(usize) -> LockBuilder) -> Vec<LockGuard> {
        let guards = self.each(count, |number| request(number).acquire()).await;
        guards.into_iter().map(|guard| guard.expect("room")).collect()
    }
}

fn simulation() -> Sim<Idle> {
    Sim::builder().build_with(|_| Idle)
}

/// A network that loses 1 % of all datagrams, and the end of each burst above 60 kB.
fn narrow_network() -> Sim<Idle> {
    let builder = Sim::builder().link(Link::default().loss(10));
    let mut sim = builder.build_with(|_| Idle);
    let limit = FaultKind::Limit {
        from: HostSet::ALL,
        to: HostSet::ALL,
        kbit: 100_000,
        queue: ms(5),
    };
    sim.inject(limit, secs(3600));
    sim
}

fn count_lost(guards: &[LockGuard]) -> usize {
    guards.iter().filter(|guard| !guard.is_held()).count()
}

/// Returns a key of the maximum length.
fn long_key(number: usize) -> String {
    format!("{number:0255}")
}

/// Returns a request with the longest key and the most metadata. It counts as 831 bytes.
fn largest_request(node: &Cluster, number: usize) -> LockBuilder {
    node.lock(long_key(number)).metadata("m", "x".repeat(507))
}

#[test]
fn one_node_holds_the_most_locks() {
    const MOST: usize = 65_536;
    narrow_network().block_on(async {
        let config = config().max_locks(MOST as u32).max_lock_bytes(8 << 20);
        let mut group = Group::start(config, 2).await;
        let holder = group.users[0].clone();
        let other = group.users[1].clone();
        let guards = group
            .hold(MOST, |number| holder.lock(format!("orders/{number}")))
            .await;
        assert_eq!(other.lock("further").await.err(), Some(LockError::TableFull));
        group.endure().await;
        assert_eq!(count_lost(&guards), 0);

        // All leases end together.
        let own = group.env.spawn(other.lock("orders/65535").acquire());
        group.env.crash(holder.id());
        let own = own.await.expect("the lock of the dead holder");
        group.env.sleep(2 * TTL).await;
        let rows = other.list_locks(LockFilter::new()).all().await.expect("a list");
        assert_eq!((rows.len(), own.is_held()), (1, true));
    });
}

#[test]
fn cluster_holds_the_most_locks_with_the_shortest_leases() {
    const MOST: usize = 20_000;
    simulation().block_on(async {
        let group = Group::start(config(), 4).await;
        let request = |number: usize| group.users[number % 4].lock(number.to_string()).ttl(secs(1));
        let mut guards = group.hold(MOST, request).await;
        assert_eq!(request(MOST).await.err(), Some(LockError::TableFull));
        // A lease of one second cannot outlast an election, but it outlasts a handover.
        let coordinator = group.coordinator().await;
        let voter = group.voters.iter().find(|voter| voter.id() == coordinator);
        voter.expect("a voter").shutdown().await;
        group.env.sleep(secs(3)).await;
        assert_eq!(count_lost(&guards), 0);
        assert_eq!(guards.remove(0).release().await, Ok(()));
        assert!(request(MOST).await.is_ok());
    });
}

#[test]
fn table_holds_the_most_bytes() {
    const BYTES: usize = 8 << 20;
    narrow_network().block_on(async {
        let mut group = Group::start(config().max_lock_bytes(BYTES as u32), 1).await;
        let holder = group.users[0].clone();
        let most = BYTES / 831;
        let guards = group.hold(most, |number| largest_request(&holder, number)).await;

        assert_eq!(
            largest_request(&holder, most).await.err(),
            Some(LockError::TableFull)
        );

        let too_long = [
            holder.lock("k".repeat(256)),
            holder.lock("k").metadata("m", "x".repeat(508)),
        ];
        for request in too_long {
            assert!(matches!(request.await, Err(LockError::Invalid(_))));
        }

        group.endure().await;
        assert_eq!(count_lost(&guards), 0);
    });
}

#[test]
fn table_has_the_same_room_however_its_locks_have_ended() {
    const BYTES: usize = 1 << 16;

    #[derive(Clone, Copy, Debug)]
    enum End {
        Release,
        Revocation,
        Expiry,
    }

    run(async {
        let replicas = Replicas::start(2, settings().max_lock_bytes(BYTES as u32)).await;
        let node = &replicas[1];
        let _held = largest_request(node, 0).await.expect("room");

        // Waiters count too, until they give up.
        for _ in 0..2 * BYTES / 831 {
            let waiter = largest_request(node, 0).wait(ms(20));
            assert_eq!(waiter.await.err(), Some(LockError::Timeout));
        }

        for end in [End::Revocation, End::Expiry, End::Release, End::Release] {
            replicas.env.sleep(2 * TTL).await;
            let mut guards = Vec::new();
            for number in 1..BYTES / 831 {
                let guard = largest_request(node, number).ttl(TTL).await;
                guards.push(guard.unwrap_or_else(|error| panic!("lock {number} before {end:?}: {error}")));
            }
            let further = largest_request(node, BYTES).await;
            assert_eq!(further.err(), Some(LockError::TableFull));

            for guard in guards {
                match end {
                    End::Release => drop(guard),
                    End::Revocation => {
                        let revoker = replicas[0].clone();
                        let token = guard.token();
                        replicas.env.spawn(async move { revoker.revoke(token).await });
                        guard.lost().await;
                    }
                    End::Expiry => {
                        guard.stop_renewing();
                        replicas.env.spawn(async move {
                            let _guard = guard;
                            pending::<()>().await;
                        });
                    }
                }
            }
        }
    });
}

#[test]
fn lock_has_the_most_waiters() {
    const MOST: usize = 16 * OPEN;
    // Each priority lets a node have one more waiter in the second half of the queue.
    const PRIORITIES: usize = 256;
    narrow_network().block_on(async {
        let mut group = Group::start(config().max_waiters(MOST as u32), MOST / 2 / PRIORITIES + 2).await;
        let env = group.env.clone();
        let holder = group.users.pop().expect("a user");
        let crowd = group.users.pop().expect("a user");
        let guard = holder.lock("k").await.expect("a free lock");

        let wait = |request: LockBuilder| -> Task<Result<u64, LockError>> {
            env.spawn(async move { Ok(request.await?.token()) })
        };
        let mut waiters = Vec::from_iter((0..MOST).map(|_| wait(crowd.lock_shared("k"))));
        env.sleep(2 * TTL).await;
        for node in &group.users {
            waiters.extend((0..=u8::MAX).map(|priority| wait(node.lock("k").priority(priority))));
        }
        env.sleep(2 * TTL).await;

        let refused = wait(holder.lock("k")).await;
        assert_eq!(refused, Err(LockError::TooManyWaiters(MOST as u32)));

        // A node that has a place in the queue keeps its further requests to itself.
        waiters.push(wait(group.users[0].lock("k")));

        let queue = async || -> Vec<_> {
            let info = holder.lock_info("k").await.expect("a list");
            info.waiters.iter().map(|row| row.owner).collect()
        };
        let before = queue().await;

        group.endure().await;
        assert!(
            before.len() == MOST && queue().await == before,
            "places were lost"
        );

        assert_eq!(guard.release().await, Ok(()));
        for waiter in waiters {
            waiter.await.expect("a grant");
        }
    });
}

#[test]
fn node_has_the_most_watches_and_lists() {
    narrow_network().block_on(async {
        let mut group = Group::start(config(), 2).await;
        let holder = group.users[0].clone();
        let watcher = group.users[1].clone();
        let guards = group.hold(OPEN, |number| largest_request(&holder, number)).await;

        let watch = |number| {
            let watcher = watcher.clone();
            async move {
                let mut watch = watcher.watch_lock(long_key(number)).await?;
                assert!(watch.next().await.is_some_and(|info| !info.is_free()));
                Ok(watch)
            }
        };

        let watches: Result<Vec<_>, LockError> = group.each(OPEN, watch).await.into_iter().collect();
        assert_eq!(watch(OPEN).await.err(), Some(LockError::TooManyRequests));
        group.endure().await;

        let list = |number| {
            let watcher = watcher.clone();
            async move {
                watcher
                    .lock_info(long_key(number))
                    .await
                    .map(|info| info.holders.len())
            }
        };
        assert!(
            group
                .each(OPEN, list)
                .await
                .iter()
                .all(|holders| *holders == Ok(1))
        );

        assert_eq!(count_lost(&guards), 0);
        drop(guards);

        let reports = watches.expect("room").into_iter().map(|mut watch| {
            let is_freed = async move { while !watch.next().await.expect("the node runs").is_free() {} };
            group.env.spawn(is_freed)
        });
        let reports: Vec<_> = reports.collect();

        let all_report = async {
            for report in reports {
                report.await;
            }
        };
        assert!(
            group.env.timeout(TTL, all_report).await.is_some(),
            "a watch is stale"
        );
    });
}

#[test]
fn cluster_remembers_the_most_jobs() {
    const MOST: usize = 10_000;
    simulation().block_on(async {
        let mut group = Group::start(config(), 2).await;

        let once = |node: &Cluster, number: usize| {
            let due = UNIX_EPOCH + secs(1 + number as u64);
            node.job(format!("{number:032}"))
                .once(due, async |_| Ok::<_, ()>(()))
        };

        let first = group.users[0].clone();
        let second = group.users[1].clone();
        let done = group.each(MOST, |number| once(&first, number)).await;
        assert_eq!(done.into_iter().find(|done| *done != Ok(Some(()))), None);

        group.endure().await;
        let skipped = group.each(MOST, |number| once(&second, number)).await;
        assert_eq!(skipped.into_iter().find(|skipped| *skipped != Ok(None)), None);

        let further = group.each(MOST / 10, |number| once(&second, MOST + number)).await;
        assert_eq!(further.into_iter().find(|done| *done != Ok(Some(()))), None);
        let oldest = once(&group.voters[0], 0).await;
        assert!(matches!(oldest, Err(JobError::Forgotten { .. })), "{oldest:?}");
    });
}

#[test]
fn runs_of_one_job_evict_no_record_of_another_job() {
    // The records have room for about 50 such keys.
    const RUNS: u64 = 200;

    run(async {
        let replicas = Replicas::start(2, settings().max_lock_bytes(1_u32 << 16)).await;
        let once = |job: usize, second: u64| {
            let job = replicas[1].job(long_key(job));
            job.once(UNIX_EPOCH + secs(second), async |_| Ok::<_, ()>(()))
        };

        assert_eq!(once(0, 1).await, Ok(Some(())));
        for second in 2..RUNS {
            assert_eq!(once(1, second).await, Ok(Some(())));
        }
        assert_eq!(once(0, 1).await, Ok(None));
    });
}

#[test]
fn replicas_run_the_most_shards() {
    const MOST: usize = 10_000;
    simulation().block_on(async {
        let mut group = Group::start(config(), 3).await;
        let starts = Rc::new(Cell::new(0));

        for node in &group.users {
            let starts = Rc::clone(&starts);
            group.env.spawn(node.shards("s", MOST).run(move |_, _| {
                starts.set(starts.get() + 1);
                pending()
            }));
        }

        let further = group.users[0].shards("t", MOST + 1).run(|_, _| pending()).await;
        assert!(matches!(
            further,
            Err(WorkError::NotAcquired(LockError::Invalid(_)))
        ));

        group.env.sleep(2 * TTL).await;
        let settled = starts.get();
        group.endure().await;

        let sets = group.users[0].list_shards().await.expect("a list");
        assert!(
            sets["s"].running.values().all(|&running| running >= MOST / 3),
            "{sets:?}"
        );
        assert_eq!((sets["s"].unowned, starts.get()), (0, settled));
    });
}

#[test]
fn largest_messages_cost_no_lock() {
    const MOST: usize = 16 << 20;
    narrow_network().block_on(async {
        let config = config().max_message_size(MOST);
        let group = Group::start(config.tune(|tuning| tuning.window_bytes(MOST)), 1).await;
        let env = &group.env;
        let user = &group.users[0];
        let coordinator = group.coordinator().await;

        for voter in &group.voters {
            env.spawn(voter.byte_topic("t").serve(async |bytes, _| Ok(bytes)));
        }

        let guard = user.lock("k").await.expect("a free lock");
        // The envelope has 7 bytes and the name of the topic.
        let topic = user.byte_topic("t").timeout(secs(60));
        let largest = Bytes::from(vec![7; MOST - 8]);

        let end = env.now() + 2 * TTL;
        while env.now() < end {
            let reply = topic.request(coordinator, &largest).await;
            assert_eq!(reply.map(|reply| reply == largest), Ok(true));
        }

        let further = topic.request(coordinator, &vec![7; MOST - 7].into()).await;
        assert!(matches!(further, Err(MessageError::Invalid(_))) && guard.is_held());
    });
}

#[test]
fn cluster_has_the_most_members() {
    const OTHERS: usize = 48;
    simulation().block_on(async {
        let config = config().tune(|tuning| tuning.max_members(OTHERS));
        let mut group = Group::start(config, OTHERS - 2).await;
        let guards = group
            .hold(OTHERS - 2, |number| group.users[number].lock(number.to_string()))
            .await;
        let further = group.join(Role::Observer).await;
        group.env.sleep(TTL).await;
        let error = further.ready().await.expect_err("no room");
        assert!(error.to_string().contains("max_members"), "{error}");
        further.shutdown().await;
        group.endure().await;
        assert!(group.users.iter().all(|node| node.members().len() == OTHERS));
        assert_eq!(count_lost(&guards), 0);
    });
}

#[test]
fn rejected_node_joins_when_a_member_has_left() {
    run(async {
        let config = settings().tune(|tuning| tuning.max_members(2_usize));
        let replicas = Replicas::start(4, config).await;
        let error = replicas[3].ready().await.expect_err("no room");
        assert!(error.to_string().contains("max_members"), "{error}");

        replicas[2].shutdown().await;
        replicas.env.sleep(secs(30)).await;
        assert_eq!(replicas[3].ready().await, Ok(()));
        assert_eq!(replicas[3].members().len(), 2);
        assert!(replicas[3].lock("k").wait(secs(1)).await.is_ok());
    });
}
