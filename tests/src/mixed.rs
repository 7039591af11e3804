//! Clusters in one process whose nodes run on different runtimes.

use crate::{Runtime, TIMEOUT, finish, lists, local_config, shutdown, start, wait_for_members, wait_until};
use core::sync::atomic::{AtomicUsize, Ordering};
use core::time::Duration;
use quorate::status::LeaveReason;
use quorate::{Bytes, Cluster, ClusterEvent, Config, LockError, LostReason};
use smol::future::zip;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

const NAMES: [&str; 3] = ["tokio", "smol", "second tokio"];

/// A lease that is longer than any test.
const LONG: Duration = Duration::from_secs(300);

/// Returns a config that tolerates stalled threads. It makes elections rare, because a new leader extends
/// every lease.
fn group_config() -> Config {
    local_config()
        .tune(|tuning| tuning.election_timeout(Duration::from_secs(1)))
        .locks(crate::witness())
        .max_ttl(LONG)
        .waiter_ttl(TIMEOUT)
        .tune(|tuning| tuning.leave_wait(TIMEOUT / 6))
}

/// A node in its own thread, on its own runtime.
struct Replica {
    cluster: Cluster,
    /// Messages that the node has received.
    received: Receiver<Bytes>,
    stop: async_channel::Sender<()>,
    thread: JoinHandle<()>,
}

impl Replica {
    /// Starts a node that answers every request with the name of its runtime.
    fn start(rt: Runtime, name: &'static str, config: Config) -> Self {
        let (started, cluster) = channel();
        let (sender, received) = channel();
        let (stop, stopped) = async_channel::bounded::<()>(1);

        let thread = std::thread::spawn(move || {
            rt.block_on(async move {
                let cluster = start(rt, config.name(name)).await;
                let names = cluster
                    .byte_topic("name")
                    .serve(move |_, _| async move { Ok(name.into()) });
                let notes = cluster.byte_topic("notes").serve(move |note, _| {
                    let _ = sender.send(note);
                    async { Ok(Bytes::new()) }
                });

                rt.spawn(async { _ = zip(names, notes).await });
                started.send(cluster).expect("the receiver exists");
                let _ = stopped.recv().await;
            });
        });

        let cluster = cluster.recv().expect("the node starts");
        Self {
            cluster,
            received,
            stop,
            thread,
        }
    }

    /// Stops the runtime without shutting the node down.
    fn end(self) {
        self.stop.close();
        self.thread.join().expect("no panic");
    }
}

/// Starts three nodes with three runtimes, in the order of [`NAMES`].
async fn replicas() -> Vec<Replica> {
    let first = Replica::start(Runtime::Tokio, NAMES[0], group_config());
    let seed = first.cluster.local_addr().to_string();
    let second = Replica::start(Runtime::Smol, NAMES[1], group_config().seed(seed.clone()));
    let third = Replica::start(Runtime::Tokio, NAMES[2], group_config().seed(seed));
    let replicas = vec![first, second, third];
    wait_for_members(Runtime::Smol, &clusters(&replicas)).await;
    crate::locks::wait_for_locks(Runtime::Smol, &clusters(&replicas)).await;
    replicas
}

fn clusters(replicas: &[Replica]) -> Vec<Cluster> {
    replicas.iter().map(|replica| replica.cluster.clone()).collect()
}

async fn end(replicas: Vec<Replica>) {
    shutdown(Runtime::Smol, clusters(&replicas)).await;
    replicas.into_iter().for_each(Replica::end);
}

/// Each node gets an answer from every other one, and messages arrive in order.
#[test]
fn nodes_communicate_across_runtimes() {
    Runtime::Smol.block_on(async {
        let replicas = replicas().await;
        for (i, replica) in replicas.iter().enumerate() {
            let topic = replica.cluster.byte_topic("name").without_self();
            let answers = topic.request_all(&Bytes::new());
            let mut names = Vec::new();
            for answer in finish(Runtime::Smol, "answers", answers).await.expect("asked") {
                let member = replica.cluster.member(answer.from).expect("a member");
                assert_eq!(answer.result, Ok(Bytes::from(member.name.clone())));
                names.push(member.name);
            }

            names.sort();
            let mut expected: Vec<_> = NAMES.iter().copied().filter(|name| *name != NAMES[i]).collect();
            expected.sort_unstable();
            assert_eq!(names, expected);
        }

        for (from, to) in [(0, 1), (1, 2), (2, 0)] {
            let sender = replicas[from].cluster.byte_topic("notes");
            let to = &replicas[to];
            let sent: Vec<Bytes> = (0..300_u32)
                .map(|n| Bytes::copy_from_slice(&n.to_be_bytes()))
                .collect();
            for payload in &sent {
                sender
                    .cast(to.cluster.id(), payload)
                    .await
                    .expect("the node runs");
            }

            let mut received: Vec<Bytes> = Vec::new();
            wait_until(Runtime::Smol, "300 messages", || {
                received.extend(to.received.try_iter());
                received.len() == sent.len()
            })
            .await;
            assert_eq!(received, sent);
        }

        end(replicas).await;
    });
}

/// The token and client number of each grant, in order.
type Grants = Arc<Mutex<Vec<(u64, usize)>>>;

/// Takes a lock five times.
async fn client(
    rt: Runtime,
    id: usize,
    cluster: Cluster,
    holders: Arc<AtomicUsize>,
    grants: Grants,
    done: Sender<usize>,
) {
    for _ in 0..5 {
        let guard = cluster.lock("one").acquire().await.expect("granted");
        assert_eq!(
            holders.fetch_add(1, Ordering::SeqCst),
            0,
            "the lock has two holders"
        );

        grants.lock().unwrap().push((guard.token(), id));
        rt.sleep(Duration::from_millis(1)).await;
        holders.fetch_sub(1, Ordering::SeqCst);
        guard.release().await.expect("held");
    }

    done.send(id).expect("the receiver exists");
}

/// The clients run on different runtimes, and compete for one lock.
#[test]
fn clients_take_turns_with_rising_tokens() {
    Runtime::Smol.block_on(async {
        let replicas = replicas().await;

        let holders = Arc::new(AtomicUsize::new(0));
        let seen = Grants::default();
        let (done, ends) = channel();
        let task = |id: usize| {
            (
                id,
                replicas[id].cluster.clone(),
                holders.clone(),
                seen.clone(),
                done.clone(),
            )
        };

        let (id, cluster, busy, list, ended) = task(0);
        let on_tokio = std::thread::spawn(move || {
            Runtime::Tokio.block_on(client(Runtime::Tokio, id, cluster, busy, list, ended))
        });
        let (id, cluster, busy, list, ended) = task(1);
        Runtime::Smol.spawn(client(Runtime::Smol, id, cluster, busy, list, ended));
        let (id, cluster, busy, list, ended) = task(2);
        Runtime::Smol.spawn(client(Runtime::Smol, id, cluster, busy, list, ended));

        let mut ended = Vec::new();
        wait_until(Runtime::Smol, "15 turns", || {
            ended.extend(ends.try_iter());
            ended.len() == 3
        })
        .await;
        on_tokio.join().expect("no panic");

        let seen = seen.lock().unwrap().clone();
        assert!(seen.is_sorted_by(|a, b| a.0 < b.0), "{seen:?}");
        for id in 0..3 {
            assert_eq!(seen.iter().filter(|turn| turn.1 == id).count(), 5, "{seen:?}");
        }

        end(replicas).await;
    });
}

/// The others get the lock immediately, even though its lease is long.
#[test]
fn lock_is_free_when_any_holder_leaves() {
    for (leaving, name) in NAMES.into_iter().enumerate() {
        Runtime::Smol.block_on(async move {
            let mut replicas = replicas().await;
            let holder_node = replicas.remove(leaving);
            let mut events = replicas[0].cluster.events();

            let guard = finish(
                Runtime::Smol,
                "a lock",
                holder_node.cluster.lock("k").ttl(LONG).acquire(),
            )
            .await;
            let guard = guard.expect("granted");
            let mut token = guard.token();

            let holder = async {
                assert_eq!(guard.lost().await, LostReason::Leaving);
                drop(guard);
            };
            let leaving = zip(holder_node.cluster.shutdown(), holder);
            finish(Runtime::Smol, "a shutdown", leaving).await;

            for replica in &replicas {
                let next = finish(
                    Runtime::Smol,
                    "a lock",
                    replica.cluster.lock("k").ttl(LONG).acquire(),
                )
                .await;
                let next = next.expect("granted");
                assert!(next.token() > token, "{name}");
                token = next.token();
            }

            let left = async {
                loop {
                    let event = events.next().await.expect("the node runs");
                    if let ClusterEvent::MemberLeft { member, reason, .. } = event
                        && reason == LeaveReason::Left
                    {
                        return member.name;
                    }
                }
            };
            assert_eq!(finish(Runtime::Smol, "a departure", left).await, name);

            holder_node.end();
            end(replicas).await;
        });
    }
}

/// The other nodes report the failure, and get the lock when its lease expires.
#[test]
fn lock_expires_when_runtime_of_holder_ends() {
    Runtime::Smol.block_on(async {
        let mut replicas = replicas().await;
        let stopped = replicas.remove(0);
        let mut events = replicas[0].cluster.events();

        let short = stopped.cluster.lock("k").ttl(Duration::from_secs(4));
        let guard = finish(Runtime::Smol, "a lock", short.acquire())
            .await
            .expect("granted");

        let cluster = stopped.cluster.clone();
        let token = guard.token();
        stopped.end();
        assert!(
            cluster.closed().await.is_err(),
            "the node stopped without a shutdown request"
        );
        assert_eq!(guard.check(), Err(LockError::Lost(LostReason::Leaving)));

        let next = finish(Runtime::Smol, "a lock", replicas[1].cluster.lock("k").acquire()).await;
        assert!(next.expect("granted").token() > token);

        let reason = finish(Runtime::Smol, "the failure of the process", async {
            loop {
                if let Some(ClusterEvent::MemberLeft { reason, .. }) = events.next().await {
                    return reason;
                }
            }
        })
        .await;
        assert_eq!(reason, LeaveReason::Failed);

        drop((guard, cluster, events));
        let rest = clusters(&replicas);
        wait_until(Runtime::Smol, "two are left", || {
            rest.iter().all(|node| lists(node, &rest))
        })
        .await;
        drop(rest);
        end(replicas).await;
    });
}

/// A lock on the tokio node is acquired on a thread without tokio, and released in a smol task.
#[test]
fn handles_work_on_other_runtimes() {
    Runtime::Smol.block_on(async {
        let replicas = replicas().await;
        let (sender, guards) = async_channel::bounded(1);
        let (done, ends) = channel();

        let cluster = replicas[0].cluster.clone();
        let caller = std::thread::spawn(move || {
            Runtime::Smol.block_on(async move {
                let guard = cluster.lock("k").ttl(LONG).acquire().await.expect("granted");
                sender.send(guard).await.expect("the receiver exists");
            });
        });

        Runtime::Smol.spawn(async move {
            let guard = guards.recv().await.expect("a guard");
            assert!(guard.is_held());
            let _ = done.send(guard.release().await);
        });

        caller.join().expect("no panic");
        let next = finish(Runtime::Smol, "a lock", replicas[2].cluster.lock("k").acquire()).await;
        drop(next.expect("granted"));
        assert_eq!(ends.recv(), Ok(Ok(())));

        end(replicas).await;
    });
}
