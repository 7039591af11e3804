//! The log of the nodes, as the subscriber of an application receives it.

use crate::fixtures::replicas::{Replicas, run, settings, with_replicas};
use crate::secs;
use bytes::Bytes;
use quorate_checks::checked;
use quorate_core::Locks;
use quorate_sim::quorate::Subscribers;
use quorate_sim::{Duration, Host, Idle, Instant, Sim, config, simulate, virtual_time};
use std::collections::BTreeMap;
use std::env;
use std::fmt::Debug;
use std::future::pending;
use std::process::Command;
use std::sync::{Arc, Mutex};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Metadata, Subscriber, subscriber};

/// An event, or the beginning or end of a span.
#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    level: Option<Level>,
    target: &'static str,
    pub(crate) fields: BTreeMap<&'static str, String>,
    /// The span that has begun or ended, or to which the event belongs.
    span: Option<u64>,
}

impl Record {
    fn new(metadata: &Metadata<'static>) -> Self {
        Self {
            level: Some(*metadata.level()),
            target: metadata.target(),
            ..Self::default()
        }
    }

    pub(crate) fn number(&self, field: &str) -> u64 {
        self.fields[field].parse().unwrap()
    }
}

impl Visit for Record {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.insert(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.fields.insert(field.name(), format!("{value:?}"));
    }
}

#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<Record>>>);

impl Log {
    fn push(&self, record: Record) -> u64 {
        let mut records = self.0.lock().unwrap();
        records.push(record);
        records.len() as u64
    }

    /// Returns the events with this message that a node has logged.
    fn find(&self, node: &str, message: &str) -> Vec<Record> {
        let records = self.0.lock().unwrap();
        let is_wanted = |record: &&Record| {
            let field = |name| record.fields.get(name).map(String::as_str);
            field("node") == Some(node) && field("message") == Some(message)
        };
        records.iter().filter(is_wanted).cloned().collect()
    }

    /// Returns the events of any node whose messages contain `text`.
    pub(crate) fn containing(&self, text: &str) -> Vec<Record> {
        let records = self.0.lock().unwrap();
        let is_wanted = |record: &&Record| {
            record
                .fields
                .get("message")
                .is_some_and(|message| message.contains(text))
        };
        records.iter().filter(is_wanted).cloned().collect()
    }

    /// Returns the only event with this message, and checks its level and target.
    fn only(&self, node: &str, level: Level, target: &str, message: &str) -> Record {
        let found = self.find(node, message);
        assert_eq!(found.len(), 1, "{message}: {found:?}");
        assert_eq!(
            (found[0].level, found[0].target),
            (Some(level), target),
            "{message}"
        );
        found[0].clone()
    }

    fn position(&self, is_wanted: impl Fn(&Record) -> bool) -> Option<usize> {
        self.0.lock().unwrap().iter().position(is_wanted)
    }
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("quorate::") && metadata.name() != "node"
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut record = Record::new(attributes.metadata());
        attributes.record(&mut record);
        Id::from_u64(self.push(record))
    }

    fn event(&self, event: &Event<'_>) {
        let mut record = Record::new(event.metadata());
        event.record(&mut record);
        record.span = event.parent().map(Id::into_u64);
        self.push(record);
    }

    fn try_close(&self, id: Id) -> bool {
        let span = Some(id.into_u64());
        self.push(Record {
            span,
            ..Record::default()
        });
        true
    }

    fn record(&self, _: &Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Like [`run`], but also records the log. Call it directly from the test's function, and only once.
pub(crate) fn run_logged(test: impl AsyncFnOnce(&Log)) {
    run_logged_in(|| checked().build_with(|_| Idle), test);
}

/// Like [`run_logged`], in a simulation that is built by `build`.
pub(crate) fn run_logged_in(build: impl FnOnce() -> Sim<Idle>, test: impl AsyncFnOnce(&Log)) {
    // The closure's type is named `CRATE::MODULE::TEST::{{closure}}`.
    let (_, path) = std::any::type_name_of_val(&test).split_once("::").unwrap();
    in_own_process(path.trim_end_matches("::{{closure}}"), || {
        let log = Log::default();
        let _subscriber = subscriber::set_default(log.clone());
        build().block_on(test(&log));
    });
}

const CLUSTER: &str = "quorate::cluster";
const ENTITIES: &str = "quorate::entities";
const LOCKS: &str = "quorate::locks";
const SHARDS: &str = "quorate::shards";

#[test]
fn log_has_events_of_cluster_and_locks() {
    in_own_process("logs::log_has_events_of_cluster_and_locks", || {
        let log = Log::default();
        subscriber::with_default(log.clone(), || {
            scenario(&log);
            entities_scenario(&log);
        });
    });
}

#[test]
fn failed_leader_and_shard_are_logged_with_sources_and_restarted() {
    #[derive(Debug)]
    struct SaveError(std::io::Error);

    impl std::fmt::Display for SaveError {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("failed to save")
        }
    }

    impl std::error::Error for SaveError {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.0)
        }
    }

    fn save() -> Result<(), SaveError> {
        Err(SaveError(std::io::Error::other("disk full")))
    }

    in_own_process(
        "logs::failed_leader_and_shard_are_logged_with_sources_and_restarted",
        || {
            let log = Log::default();
            let _subscriber = subscriber::set_default(log.clone());

            with_replicas(1, async |replicas| {
                let cluster = &replicas[0];
                replicas
                    .env
                    .spawn(cluster.elect("boss").lead(async |_| Ok(save()?)));
                replicas
                    .env
                    .spawn(cluster.shards("s", 1).run(async |_, _| Ok(save()?)));
                replicas.env.sleep(crate::ms(3500)).await;

                // Each restarts after 1 s, and again after 2 s.
                let stats = replicas.stats(0).await;
                let cases = [
                    ("a leader's work failed", "boss", stats.leaders_failed),
                    ("a shard's work failed", "shard:s/0", stats.shards_failed),
                ];
                for (message, key, count) in cases {
                    let lines = log.find(&cluster.id().to_string(), message);
                    assert_eq!(count, 3, "{message}");
                    assert_eq!(lines.len() as u64, count);
                    assert_eq!(lines[0].level, Some(Level::WARN));
                    assert_eq!(lines[0].fields["key"], key);
                    assert_eq!(lines[0].fields["error"], "failed to save: disk full");
                    assert_eq!(
                        (lines[1].number("attempt"), lines[1].number("retry_ms")),
                        (2, 2000)
                    );
                    assert!(lines[0].number("token") < lines[1].number("token"));
                }

                for message in ["elected leader", "stopped leading"] {
                    let lines = log.find(&cluster.id().to_string(), message);
                    assert_eq!(lines.len() as u64, stats.leaders_failed, "{message}");
                    assert_eq!(lines[0].level, Some(Level::INFO));
                    assert_eq!(lines[0].fields["key"], "boss");
                }
            });
        },
    );
}

#[test]
fn voter_changes_are_logged_by_the_coordinator_and_by_that_voter() {
    run_logged(async |log| {
        let replicas = Replicas::start(3, settings()).await;
        let ids = [0, 1, 2].map(|number| replicas[number].id().to_string());
        let added_by = |node: &str| -> Vec<String> {
            let lines = log.find(node, "voter added").into_iter();
            lines
                .filter(|line| line.level == Some(Level::INFO))
                .map(|line| line.fields["voter"].clone())
                .collect()
        };

        assert_eq!(added_by(&ids[0]), ids[1..]);
        assert_eq!(added_by(&ids[1]), ids[1..2]);
        assert_eq!(added_by(&ids[2]), ids[2..]);
    });
}

#[test]
fn best_effort_node_warns_of_unreachable_seeds() {
    in_own_process("logs::best_effort_node_warns_of_unreachable_seeds", || {
        let log = Log::default();
        let _subscriber = subscriber::set_default(log.clone());

        quorate_checks::block_on(1, async {
            let env = quorate_sim::Env::current();
            let config = config().locks(Locks::best_effort()).seed("127.0.0.1:9");
            let cluster = env.start(config).await.unwrap();
            env.sleep(Duration::from_secs(30)).await;

            let message = "failed to reach any seed, so this node is on its own";
            let warning = log.only(&cluster.id().to_string(), Level::WARN, CLUSTER, message);
            assert!(warning.fields["reason"].contains("127.0.0.1:9"));
        });
    });
}

#[test]
fn next_owner_names_the_alarms_that_a_crash_has_left_overdue() {
    in_own_process(
        "logs::next_owner_names_the_alarms_that_a_crash_has_left_overdue",
        || {
            let log = Log::default();
            let _subscriber = subscriber::set_default(log.clone());

            run(async {
                let (replicas, table) = crate::entities::alarms::start(3).await;
                let logged_keys = || -> Vec<String> {
                    let message = "sending an alarm that the key's previous owner left overdue";
                    let lines =
                        (0..3).flat_map(|number| log.find(&replicas[number].id().to_string(), message));
                    lines.map(|line| line.fields["key"].clone()).collect()
                };

                // Overdue rows alone are no reason to log.
                for number in 0..30 {
                    table.set(format!("overdue {number}"), replicas[0].system_time() - secs(10));
                }
                replicas.env.sleep(secs(5)).await;
                assert_eq!(logged_keys(), [""; 0]);

                for number in 0..600 {
                    table.set(format!("inherited {number}"), replicas[0].system_time());
                }
                replicas.env.crash(replicas[2].id());
                replicas.env.sleep(secs(10)).await;

                // The crashed replica had four shards.
                let keys = logged_keys();
                assert_eq!(keys.len(), 4 * 8);
                assert!(keys.iter().all(|key| key.starts_with("inherited")));
            });
        },
    );
}

#[test]
fn owner_warns_of_each_kind_of_value_that_is_too_large() {
    in_own_process(
        "logs::owner_warns_of_each_kind_of_value_that_is_too_large",
        || {
            let log = Log::default();
            let _subscriber = subscriber::set_default(log.clone());

            run(async {
                let replicas = Replicas::start(1, settings().max_message_size(1000)).await;
                let docs = replicas[0].byte_topic("docs").entities().shards(1);
                replicas.env.spawn(docs.clone().run(async |key, mut inbox| {
                    let largest = Bytes::from(vec![0; 1000]);
                    let too_large = Bytes::from(vec![0; 1001]);
                    let mut subscribers = Subscribers::new();

                    while let Some((_, reply)) = inbox.next().await {
                        match key.as_str() {
                            "reply" => reply.send(too_large.clone()),
                            "first" => _ = subscribers.add(reply, &too_large),
                            "shared" => {
                                subscribers.add(reply, &largest);
                                subscribers.send(&too_large);
                            }
                            _ => {
                                let id = subscribers.add(reply, &largest);
                                subscribers.send_to(id, &too_large);
                            }
                        }
                    }
                    Ok(())
                }));

                let keys = ["reply", "first", "shared", "private"];
                for key in keys {
                    let _ = docs.subscribe(key, &Bytes::new()).await;
                }

                let lines = log.find(&replicas[0].id().to_string(), "failed to send a reply or value");
                assert_eq!(Vec::from_iter(lines.iter().map(|line| &line.fields["key"])), keys);
                assert_eq!(lines[0].fields["topic"], "docs");
                assert_eq!(
                    lines[0].fields["error"],
                    "message of 1001 bytes exceeds max_message_size (1000)"
                );
            });
        },
    );
}

#[test]
fn coordinator_warns_of_a_lasting_zone_risk() {
    in_own_process("logs::coordinator_warns_of_a_lasting_zone_risk", || {
        let log = Log::default();
        let _subscriber = subscriber::set_default(log.clone());

        run(async {
            let replicas = Replicas::start(3, settings().zone("west")).await;
            let coordinator = replicas[0].id().to_string();
            let config = settings().seed(replicas[0].local_addr().to_string());
            let unlabelled = replicas.env.start(config).await.unwrap();

            let message = "the cluster may not survive the loss of a zone";
            replicas.env.sleep(Duration::from_secs(240)).await;
            assert!(log.find(&coordinator, message).is_empty());

            replicas.env.sleep(Duration::from_secs(120)).await;
            let warning = log.only(&coordinator, Level::WARN, CLUSTER, message);
            assert!(warning.fields["reason"].contains("only some replicas have a zone"));
            assert!(log.find(&unlabelled.id().to_string(), message).is_empty());
        });
    });
}

#[test]
fn replica_warns_once_of_too_few_shards() {
    in_own_process("logs::replica_warns_once_of_too_few_shards", || {
        let log = Log::default();
        let _subscriber = subscriber::set_default(log.clone());

        with_replicas(3, async |replicas| {
            for number in 0..3 {
                let cluster = &replicas[number];
                replicas.env.spawn(cluster.shards("few", 5).run(|_, _| pending()));
                replicas
                    .env
                    .spawn(cluster.shards("enough", 6).run(|_, _| pending()));
                replicas
                    .env
                    .spawn(cluster.named_shards("named", ["a"]).run(|_, _| pending()));
            }
            replicas.env.sleep(Duration::from_secs(60)).await;

            let message = "load is uneven with fewer than two shards per replica; stop all replicas and \
                           restart them with more shards";
            let warning = log.only(&replicas[0].id().to_string(), Level::WARN, SHARDS, message);
            assert_eq!(warning.fields["shards"], "few");
            assert_eq!(warning.number("count"), 5);
            assert_eq!(warning.number("replicas"), 3);
        });
    });
}

#[test]
fn replica_warns_when_lock_table_has_no_room_for_shards() {
    in_own_process(
        "logs::replica_warns_when_lock_table_has_no_room_for_shards",
        || {
            let log = Log::default();
            let _subscriber = subscriber::set_default(log.clone());

            run(async {
                let replicas = Replicas::start(1, settings().max_locks(10)).await;
                replicas
                    .env
                    .spawn(replicas[0].shards("many", 50).run(|_, _| pending()));
                replicas.env.sleep(Duration::from_secs(8)).await;

                // Forty shards have been refused twice each.
                let message = "failed to acquire shards because the lock table is full; raise max_locks or \
                               max_lock_bytes on all replicas, or use fewer shards";
                let warnings = log.find(&replicas[0].id().to_string(), message);
                assert_eq!(warnings.len(), 5);
                assert_eq!(warnings[0].fields["shards"], "many");
                assert_eq!(warnings[0].number("count"), 50);
                assert_eq!(warnings[0].number("max_locks"), 10);
            });
        },
    );
}

#[test]
fn lines_of_failing_service_appear_once_with_host_and_time() {
    let output = in_own_process(
        "logs::lines_of_failing_service_appear_once_with_host_and_time",
        || {
            tracing_subscriber::fmt().init();

            // Seed 0 is repeated for the determinism check, and then again for shrinking.
            let test = simulate(config())
                .seeds([0])
                .schedule("hosts 2\nchaos 5s".parse().unwrap());
            let test = test.run(|_cluster, env| async move {
                env.sleep_until(Instant::from_millis(3_000)).await;
                let host = env.host().unwrap().0;
                let task =
                    async move { tracing::info!(target: "app", "host {host} at {:?}", virtual_time()) };
                tokio::spawn(task).await
            });
            test.try_finally(|_| Err("on purpose")).unwrap_err();
        },
    );
    let Some(output) = output else { return };

    for host in 0..2 {
        let line = format!("sim{{seed=0x0 host={host} time=3.000s}}: app: host {host} at 3s");
        assert_eq!(output.matches(&line).count(), 1, "{output}");
    }
}

/// Runs a test in a child process, and returns its stdout to the parent. `tracing` caches for the whole process whether
/// a place in the code is logged, so a test without a subscriber on another thread could switch events off.
fn in_own_process(name: &str, test: impl FnOnce()) -> Option<String> {
    const IS_ALONE: &str = "QUORATE_TEST_IS_ALONE";
    if env::var_os(IS_ALONE).is_some() {
        test();
        return None;
    }

    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", name])
        .env("NO_COLOR", "1")
        .env(IS_ALONE, "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains(" 1 passed;"), "{stdout}{stderr}");
    Some(stdout.into_owned())
}

fn entities_scenario(log: &Log) {
    let node = with_replicas(1, async |replicas| {
        let rooms = replicas[0].byte_topic("rooms").entities().shards(1);
        replicas.env.spawn(rooms.clone().run(|key, _inbox| async move {
            match &*key {
                "hangs" => pending().await,
                _ => Err("no database".into()),
            }
        }));

        for _ in 0..100 {
            let error = rooms.request("fails", &"".into()).await.unwrap_err().to_string();
            assert!(
                error.starts_with(r#"request to entity "fails" of topic "rooms" on"#),
                "{error}"
            );
        }

        for _ in 0..3 {
            rooms.request("hangs", &"".into()).await.unwrap_err();
        }
        replicas[0].id().to_string()
    });

    assert_eq!(log.find(&node, "entity failed").len(), 5);
    let rest = log.only(&node, Level::WARN, ENTITIES, "suppressed repeated warnings");
    assert_eq!(
        (&*rest.fields["warning"], rest.number("count")),
        ("entity failed", 95)
    );

    let stuck = log.only(
        &node,
        Level::WARN,
        ENTITIES,
        "entity is stuck and not taking requests",
    );
    assert_eq!([&stuck.fields["topic"], &stuck.fields["key"]], ["rooms", "hangs"]);

    let is_span = |record: &Record| {
        record.target == ENTITIES && Vec::from_iter(record.fields.values()) == ["hangs", "rooms"]
    };
    assert!(log.position(is_span).is_some());
}

fn scenario(log: &Log) {
    let mut sim = checked()
        .seed(1)
        .config(|_, config| config.locks(Locks::cluster_size(3)))
        .build();

    let nodes = [(); 3].map(|()| {
        sim.node(|cluster, env| async move {
            cluster.ready().await.unwrap();
            if env.host() == Some(Host(0)) {
                let guard = cluster.lock("released").acquire().await.unwrap();
                env.sleep(Duration::from_secs(2)).await;
                guard.release().await.unwrap();
                let lost = cluster.lock("lost").acquire().await.unwrap();
                lost.lost().await;
                // The group has no quorum now.
                let waiting = [1, 2].map(|_| env.spawn(cluster.lock("late").acquire()));
                for task in waiting {
                    drop(task.await);
                }
            }
            pending::<()>().await;
        })
    });

    let node = sim.id(nodes[0]).to_string();
    sim.run_for(Duration::from_secs(50));

    log.only(&node, Level::INFO, CLUSTER, "node starting");
    let joined = log.find(&node, "member joined");
    assert_eq!(joined.len(), 2);
    assert_eq!(joined[0].fields["role"], "eligible");
    log.only(&node, Level::INFO, CLUSTER, "quorum reached");
    assert!(!log.find(&node, "new coordinator").is_empty());

    // The grace period has one line.
    let message = "waiting for earlier leases to expire before granting locks; a restart can reset this wait";
    log.only(&node, Level::INFO, CLUSTER, message);
    let grace = quorate_core::ConsensusProblem::Grace.to_string();
    let obstacles = log.find(&node, "locks are not available yet");
    assert!(obstacles.iter().all(|line| line.fields["problem"] != grace));

    // The span of a request ends before the lock is released.
    let granted = log.find(&node, "lock acquired");
    assert_eq!((granted.len(), &*granted[0].fields["key"]), (2, "released"));
    assert!((29_000..40_000).contains(&granted[0].number("waited_ms")));
    let span = granted[0].span;
    let request = log.0.lock().unwrap()[span.unwrap() as usize - 1].clone();
    assert_eq!((request.target, &*request.fields["key"]), (LOCKS, "released"));

    let released = log.only(&node, Level::DEBUG, LOCKS, "lock released");
    assert!((2_000..3_000).contains(&released.number("held_ms")));
    let closed = log.position(|record| record.level.is_none() && record.span == span);
    let end = log.position(|record| record.fields.contains_key("held_ms"));
    assert!(closed.is_some() && closed < end, "{closed:?} {end:?}");
    assert_eq!(log.position(|record| record.level == Some(Level::WARN)), None);

    sim.crash(nodes[1]);
    sim.crash(nodes[2]);
    sim.run_for(Duration::from_secs(40));
    assert_eq!(log.find(&node, "member lost").len(), 2);
    log.only(&node, Level::WARN, CLUSTER, "quorum lost");
    let losses = log.find(&node, "no known coordinator");
    assert!(
        losses
            .last()
            .is_some_and(|loss| loss.fields.contains_key("reason"))
    );

    let problems = log.find(&node, "locks are unavailable");
    assert!(
        problems[0].fields["problem"].contains("(have 1, need 2)"),
        "{problems:?}"
    );

    log.only(&node, Level::WARN, LOCKS, "lock at risk: renewal is overdue");
    let lost = log.only(&node, Level::WARN, LOCKS, "lock lost");
    assert!(lost.number("held_ms") > 10_000 && lost.fields["key"] == "lost");

    // One warning for both calls, and another one each minute.
    let warning = "lock calls are still waiting for the cluster to respond";
    let waiting = log.only(&node, Level::WARN, LOCKS, warning);
    assert_eq!((waiting.number("calls"), waiting.number("quorum")), (2, 2));
    assert!(waiting.fields.contains_key("problem"));
    sim.run_for(Duration::from_secs(60));
    assert_eq!(log.find(&node, warning).len(), 2);
}
