//! Tests of `simulate`.

use crate::{ms, secs};
use quorate_core::Locks;
use quorate_sim::quorate::{Lease, WorkError};
use quorate_sim::{Cluster, Config, Duration, Env, Instant, Schedule, Simulation, simulate};
use std::collections::BTreeSet;
use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::time::sleep;

/// Returns a config of a real service, without a setting for locks.
fn service() -> Config {
    Config::default()
        .seed("orders.svc.local")
        .name("pod")
        .max_ttl(secs(4))
}

/// Returns a test with one seed, these faults and a short calm.
fn with_faults(config: Config, schedule: &str) -> Simulation {
    let schedule: Schedule = schedule.parse().unwrap();
    simulate(config).seeds([0]).schedule(schedule).calm(secs(1))
}

/// The token and the true time of the last step of work.
#[derive(Default)]
struct LastStep(Mutex<(u64, Instant)>);

/// Works under a lock in steps. With `in_own_task`, the work has the bug that it goes on when the lock is lost.
async fn worker(cluster: Cluster, env: Env, in_own_task: bool) {
    let stop = env.stop_requested();
    let stopping = cluster.clone();
    let stopped = tokio::spawn(async move {
        stop.await;
        stopping.shutdown_within(secs(1)).await;
    });

    loop {
        let work = cluster.lock("import").run(|lease| async move {
            let steps = async move {
                for _ in 0..10 {
                    let env = Env::current();
                    let step = (lease.token(), env.true_time());
                    let last = std::mem::replace(&mut *env.shared::<LastStep>().0.lock().unwrap(), step);
                    assert!(last.0 <= step.0, "two replicas work at once");
                    sleep(ms(100)).await;
                }
            };

            if in_own_task {
                let _ = tokio::spawn(steps).await;
            } else {
                steps.await;
            }
        });

        if work.await.is_err() {
            sleep(ms(100)).await;
        }
        if stopped.is_finished() {
            return;
        }
    }
}

fn is_working(env: Env) -> Result<(), String> {
    let (_, at) = *env.shared::<LastStep>().0.lock().unwrap();
    match env.true_time() - at {
        idle if idle < secs(1) => Ok(()),
        idle => Err(format!("no work for {idle:?}")),
    }
}

fn check_correct_worker(simulation: Simulation) {
    let test = simulation.calm(secs(15)).require_determinism(true);
    test.run(|cluster, env| worker(cluster, env, false))
        .finally(is_working);
}

#[test]
fn correct_service_passes_with_witness() {
    let config = service().locks(Locks::witness("postgres://user:secret@db.invalid/orders"));
    check_correct_worker(simulate(config).replicas(0..=6));
}

#[test]
fn correct_service_passes_with_voters() {
    check_correct_worker(
        simulate(service().locks(Locks::voters(["a", "b", "c"])).drift_permille(1)).replicas(2..=5),
    );
}

#[test]
fn correct_service_passes_with_cluster_size() {
    check_correct_worker(simulate(service().insecure().locks(Locks::cluster_size(3))));
}

#[test]
fn failure_has_short_schedule_page_and_command() {
    let test = |simulation: Simulation| {
        let test = simulation
            .calm(secs(15))
            .run(|cluster, env| worker(cluster, env, true));
        test.try_finally(is_working).expect_err("the bug is found")
    };

    let failure = test(simulate(service().locks(Locks::cluster_size(3))).seeds(0..200));
    let text = failure.to_string();
    let seed = failure.schedule.seed;
    assert!(
        failure.violation.message.contains("two replicas work at once"),
        "{text}"
    );
    assert!(
        failure.repeats && (1..=5).contains(&failure.schedule.faults.len()),
        "{text}"
    );

    let name = "services::failure_has_short_schedule_page_and_command";
    assert!(
        text.contains(&format!("SIM_SEED={seed:#x} ")) && text.ends_with(&format!("{name} -- --exact")),
        "{text}"
    );

    let page = failure.page.as_ref().unwrap();
    assert!(
        std::fs::read_to_string(page)
            .unwrap()
            .contains("two replicas work at once")
    );

    // The saved schedule reproduces the failure.
    let schedule = std::fs::read_to_string(page.with_extension("txt")).unwrap();
    let again = test(with_faults(service().locks(Locks::cluster_size(3)), &schedule).seeds([seed]));
    assert_eq!(again.violation.source, "program");
}

#[test]
fn failure_names_host_that_aimed_fault_hit() {
    let mut hosts = BTreeSet::new();
    for seed in 1..6 {
        let failure = with_faults(
            service().locks(Locks::cluster_size(3)),
            "chaos 9s\n6s +2s pause host=0 on=append",
        )
        .seeds([seed])
        .run(|cluster, env| async move {
            loop {
                let before = env.true_time();
                cluster.sleep(ms(100)).await.unwrap();
                if env.true_time() - before > secs(1) {
                    env.fail(format!("pause host={}", env.host().unwrap().0));
                }
            }
        })
        .try_finally(|_| ())
        .unwrap_err();

        let fault = failure.faults[0];
        assert!(
            failure.violation.message.ends_with(&fault.kind.to_string()),
            "{failure}"
        );
        assert!(
            failure.to_string().contains(&format!("    {fault}\n")),
            "{failure}"
        );
        hosts.insert(fault.kind.to_string());
    }

    assert!(hosts.len() > 1, "{hosts:?}");
}

#[test]
fn cluster_sleep_follows_virtual_time_until_node_leaves() {
    let summary = with_faults(service(), "hosts 1\nchaos 20s")
        .run(|cluster, env| async move {
            let before = env.true_time();
            cluster.sleep(secs(10)).await.unwrap();
            assert_eq!(env.true_time() - before, secs(10));

            let (slept, _) = tokio::join!(cluster.sleep(Duration::MAX), cluster.shutdown());
            assert!(slept.is_err());
            env.cover("woke");
        })
        .finally(|_| ());
    assert_eq!(summary.coverage["woke"], 1);
}

#[test]
fn locks_are_available_for_most_of_chaos() {
    for locks in [Locks::cluster_size(3), Locks::witness("kubernetes:orders")] {
        let summary = simulate(Config::default().seed("orders.svc.local").locks(locks))
            .seeds(1..5)
            .calm(ms(1))
            .run(|cluster, _| async move { cluster.leaving().await })
            .finally(|_| ());
        assert!(summary.granting > summary.chaos / 2, "{summary}");
    }
}

#[test]
fn summary_of_a_service_without_locks_does_not_mention_them() {
    let summary = with_faults(Config::default(), "hosts 1\nchaos 2s\n1s +1s split left=0")
        .run(|cluster, _| async move { cluster.leaving().await })
        .finally(|_| ());
    assert!(!summary.to_string().contains("locks"), "{summary}");
}

#[test]
fn summary_counts_neither_warm_up_nor_outage_as_available() {
    let schedule = "hosts 1\nchaos 20s\n10s +1s split left=0\n14s +6s crash host=0";
    let summary = with_faults(service().locks(Locks::cluster_size(1)), schedule)
        .run(|cluster, _| async move { cluster.leaving().await })
        .finally(|_| ());

    assert_eq!(summary.chaos, secs(10));
    assert!(
        summary.to_string().ends_with("available for 39% of the chaos"),
        "{summary}"
    );
}

#[test]
fn test_fails_when_final_check_or_program_fails() {
    let idle = || with_faults(service(), "chaos 1s").run(|_, _| pending::<()>());
    let failure = idle().try_finally(|_| Err("nothing was done")).unwrap_err();
    assert!(
        failure
            .to_string()
            .starts_with("seed 0x0: finally: nothing was done")
    );
    let failure = idle().try_finally(|_| panic!("on purpose")).unwrap_err();
    assert_eq!(failure.violation.message, "on purpose");

    let test = with_faults(service(), "chaos 1s").run(|_, _| async { Err("no database") });
    let failure = test.try_finally(|_| ()).unwrap_err();
    assert!(
        failure
            .violation
            .message
            .ends_with("returned an error: no database")
    );
}

/// The beginnings and ends of the processes on host 0, in tenths of a second after the start of the run.
#[derive(Default)]
struct Lifetimes(Mutex<Vec<u64>>);

/// Stops host 0 after 5 s with a fault of 1 s. Returns when its first process ended, and when its second process began.
fn replace<F: Future<Output = ()> + 'static>(program: fn(Cluster, Env) -> F) -> [u64; 2] {
    struct Lifetime(Env);

    impl Lifetime {
        fn note(&self) {
            let tenths = self.0.true_time().as_nanos() / 100_000_000;
            self.0.shared::<Lifetimes>().0.lock().unwrap().push(tenths);
        }
    }

    impl Drop for Lifetime {
        fn drop(&mut self) {
            self.note();
        }
    }

    let times = std::cell::Cell::new([0; 2]);
    with_faults(
        service().locks(Locks::cluster_size(1)),
        "hosts 1\nchaos 6s\n5s +1s leave host=0",
    )
    .stop_timeout(secs(20))
    .run(move |cluster, env| {
        let lifetime = Lifetime(env.clone());
        lifetime.note();
        tokio::spawn(async move {
            let _lifetime = lifetime;
            pending::<()>().await;
        });
        program(cluster, env)
    })
    .finally(|env| {
        times.set(
            env.shared::<Lifetimes>().0.lock().unwrap()[1..]
                .try_into()
                .unwrap(),
        )
    });

    times.get()
}

#[test]
fn stop_signal_kills_process_without_handler() {
    assert_eq!(
        replace(|cluster, _| async move { cluster.leaving().await }),
        [50, 60]
    );
}

#[test]
fn process_is_replaced_when_program_returns_after_stop_signal() {
    let times = replace(|cluster, env| async move {
        env.stop_requested().await;
        sleep(secs(3)).await;
        drop(cluster.lock("still works").acquire().await.unwrap());
    });
    assert_eq!(times, [80, 81]);

    let times = replace(|cluster, env| async move {
        env.stop_requested().await;
        cluster.shutdown().await;
        let stopped = env.true_time().saturating_since(Instant::from_millis(5_000));
        env.sleep(secs(10) - stopped).await;
    });
    assert_eq!(times, [150, 151]);
}

#[test]
fn process_is_killed_when_it_ignores_stop_signal() {
    let times = replace(|cluster, env| async move {
        drop(env.stop_requested());
        cluster.leaving().await;
    });
    assert_eq!(times, [250, 251]);
}

#[test]
fn replicas_are_assigned_to_zones_that_fail_as_a_whole() {
    let summary = simulate(service().locks(Locks::witness("kubernetes:orders")))
        .replicas(4..=4)
        .zones(3)
        .seeds(1..4)
        .calm(secs(1))
        .run(|cluster, env| async move {
            let host = env.host().unwrap();
            assert_eq!(cluster.config().zone, format!("zone-{}", host.0 % 3));
            cluster.leaving().await;
        })
        .finally(|_| {});
    assert!(summary.faults.contains_key("zone-outage"), "{summary:?}");
}

#[test]
fn zone_outage_restarts_only_replicas_of_that_zone() {
    with_faults(service(), "hosts 5\nzones 3\nchaos 5s\n1s +2s zone-outage zone=1")
        .run(|cluster, env| async move {
            if env.attempt() > 1 {
                let restarted = env.shared::<Mutex<BTreeSet<usize>>>();
                restarted.lock().unwrap().insert(env.host().unwrap().0);
            }
            cluster.leaving().await;
        })
        .finally(|env| {
            let restarted = env.shared::<Mutex<BTreeSet<usize>>>();
            assert_eq!(*restarted.lock().unwrap(), [1, 4].into());
        });
}

#[test]
fn replicas_have_config_of_user() {
    let config = service().locks(Locks::voters(["a", "b"])).metadata(*b"v2");
    with_faults(config, "hosts 3\nchaos 5s")
        .run(|cluster, env| async move {
            sleep(secs(4)).await;
            for member in cluster.members().iter() {
                assert_eq!(&member.metadata[..], b"v2");
                env.shared::<Mutex<BTreeSet<String>>>()
                    .lock()
                    .unwrap()
                    .insert(member.name.to_string());
            }

            let guard = cluster.lock("a").ttl(secs(5)).acquire().await;
            assert!(guard.is_err(), "max_ttl is 4 s");
            cluster.leaving().await;
        })
        .finally(|env| {
            let names = env.shared::<Mutex<BTreeSet<String>>>();
            assert!(names.lock().unwrap().iter().eq(["a", "b", "simulated-2"]));
        });
}

#[test]
fn differing_runs_are_detected() {
    let test = |is_required| {
        let test = with_faults(service(), "hosts 1\nchaos 3s").require_determinism(is_required);
        let test = test.run(|_, env| async move {
            let begun = std::time::Instant::now();
            sleep(secs(2)).await;
            env.sleep(begun.elapsed() / 100).await;
        });
        test.try_finally(|_| ())
    };
    assert_eq!(test(false).unwrap().differing_seeds, [0]);
    let failure = test(true).unwrap_err();
    assert_eq!(failure.violation.source, "determinism");
    assert!(failure.to_string().contains("two runs of the same seed diverged"));
}

#[test]
fn select_repeats_only_when_tokio_has_seed() {
    let test = with_faults(service(), "hosts 1\nchaos 1s").require_determinism(false);
    let test = test.run(|_, _| async {
        for _ in 0..100 {
            tokio::select! {
                () = async {} => sleep(ms(1)).await,
                () = async {} => sleep(ms(2)).await,
            }
        }
    });
    assert_eq!(
        test.finally(|_| ()).differing_seeds.is_empty(),
        cfg!(tokio_unstable)
    );
}

#[test]
fn invalid_settings_are_refused() {
    let refusal = |simulation: Simulation| {
        let test = AssertUnwindSafe(|| simulation.run(|_, _| async {}).finally(|_| ()));
        match catch_unwind(test).unwrap_err().downcast::<String>() {
            Ok(message) => *message,
            Err(literal) => literal.downcast::<&str>().unwrap().to_string(),
        }
    };

    let three = || simulate(service().locks(Locks::cluster_size(3)));
    for (simulation, expected) in [
        (three().replicas(2..=8), "replicas must be at most 3"),
        (three().replicas(1..=1), "must be a range that reaches 2"),
        (simulate(service()).replicas(0..=0), "a maximum of 1 to 64"),
        (simulate(service()).replicas(2..=65), "a maximum of 1 to 64"),
        (three().chaos(Duration::MAX), "chaos must be"),
        (three().calm(Duration::MAX), "calm must be"),
        (three().stop_timeout(Duration::MAX), "stop_timeout must be"),
        (three().seeds([]), "seeds must not be empty"),
        (three().schedule(Schedule::calm(0, 0)), "hosts must be 1 to 64"),
        (simulate(service().max_ttl(Duration::MAX)), "max_ttl"),
    ] {
        let refusal = refusal(simulation);
        assert!(refusal.contains(expected), "{refusal}");
    }

    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert!(
        runtime
            .block_on(async { refusal(three()) })
            .contains("use #[test]")
    );
}

/// The example of `docs/guide/jobs.md`.
#[rustfmt::skip]
async fn scheduler(cluster: Cluster) -> Result<(), WorkError> {
    let nightly = cluster.job("jobs/nightly").every(Duration::from_secs(24 * 3600));
    nightly.run(report).await
}

/// The times for which reports were written.
type Reports = Mutex<BTreeSet<SystemTime>>;

async fn report(due: SystemTime, _lease: Lease) -> std::io::Result<()> {
    sleep(secs(3)).await;
    Env::current().shared::<Reports>().lock().unwrap().insert(due);
    Ok(())
}

#[test]
fn job_of_guide_begins_with_its_next_run() {
    simulate(Config::default().locks(Locks::witness("kubernetes:orders")))
        .seeds(0..3)
        .run(|cluster, _| scheduler(cluster))
        .finally(|env| assert_eq!(*env.shared::<Reports>().lock().unwrap(), [].into()));
}

#[test]
fn job_that_catches_up_performs_the_run_of_midnight() {
    let new_year = SystemTime::UNIX_EPOCH + secs(1_767_225_600);
    simulate(Config::default().locks(Locks::witness("kubernetes:orders")))
        .calm(secs(120))
        .run(|cluster, _| cluster.job("nightly").catch_up().every(secs(86_400)).run(report))
        .finally(|env| assert_eq!(*env.shared::<Reports>().lock().unwrap(), [new_year].into()));
}

#[test]
fn parallel_seeds_give_the_same_summary() {
    let test = || {
        simulate(service().locks(Locks::cluster_size(3)))
            .seeds(1..7)
            .chaos(secs(5))
            .calm(secs(1))
    };
    let idle = |_, env: Env| async move { env.stop_requested().await };

    let summary = test().run(idle).finally(|_| ());
    assert_eq!(summary.runs, 6);
    assert_eq!(test().run_parallel(idle).finally(|_| ()), summary);
}

#[test]
fn parallel_seeds_report_the_first_failure() {
    let test = with_faults(service().locks(Locks::cluster_size(3)), "hosts 3\nchaos 1s").seeds([5, 3, 9]);
    let failure = test
        .run_parallel(|_, _| pending::<()>())
        .try_finally(|_| Err("always"))
        .unwrap_err();
    assert_eq!(failure.schedule.seed, 5);
}

#[test]
fn start_time_lets_a_nightly_job_run_and_summary_counts_its_runs() {
    let midnight = UNIX_EPOCH + Duration::from_hours(24 * 21_000);

    for (lead, runs) in [(secs(20), 1), (secs(3_600), 0)] {
        let summary = with_faults(service().locks(Locks::cluster_size(3)), "hosts 3\nchaos 30s")
            .start_time(midnight - lead)
            .run(async |cluster, _| {
                let job = cluster.job("nightly").every(Duration::from_hours(24));
                job.run(async |_, _| Ok::<_, String>(())).await
            })
            .finally(|_| ());

        assert_eq!(summary.jobs["nightly"], runs);
        assert!(
            summary
                .to_string()
                .ends_with(&format!("job \"nightly\": {runs} runs"))
        );
    }
}

#[test]
fn summary_counts_a_run_that_outlasts_the_test() {
    let midnight = UNIX_EPOCH + Duration::from_hours(24 * 21_000);
    let summary = with_faults(service().locks(Locks::cluster_size(1)), "hosts 1\nchaos 30s")
        .start_time(midnight - secs(20))
        .run(async |cluster, _| {
            let job = cluster.job("nightly").every(Duration::from_hours(24));
            job.run(|_, _| pending::<Result<(), String>>()).await
        })
        .finally(|_| ());
    assert_eq!(summary.jobs["nightly"], 1);
}

#[test]
fn loop_that_ignores_the_error_of_sleep_lets_other_tasks_run() {
    let summary = with_faults(service(), "hosts 1\nchaos 1s")
        .run(async |cluster, env| {
            cluster.shutdown().await;
            let careless = async {
                for _ in 0..100 {
                    let _ = cluster.sleep(secs(1)).await;
                }
                env.fail("the loop never yielded");
            };
            futures_lite::future::or(careless, async { env.cover("ran") }).await;
        })
        .finally(|_| ());
    assert_eq!(summary.coverage["ran"], 1);
}

#[test]
fn program_learns_when_chaos_ends_by_the_time_of_the_schedule() {
    let summary = with_faults(service(), "hosts 2\nchaos 7s")
        .run(async |_cluster, env| {
            assert!(!env.has_chaos_ended());
            env.chaos_ended().await;
            assert!(env.has_chaos_ended());
            assert_eq!(env.true_time(), Instant::ZERO + secs(7));
            env.cover("calm");
            pending::<()>().await;
        })
        .finally(|_| ());
    assert_eq!(summary.coverage["calm"], 2);
}

#[test]
fn each_process_can_have_its_own_config() {
    type Seen = Mutex<BTreeSet<Vec<u8>>>;

    with_faults(service(), "hosts 2\nchaos 5s\n1s +1s crash host=1")
        .process_config(|host, attempt, config| config.metadata([host.0 as u8, attempt as u8]))
        .run(async |cluster, env| {
            env.shared::<Seen>()
                .lock()
                .unwrap()
                .insert(cluster.metadata().into());
            pending::<()>().await;
        })
        .finally(|env| {
            assert!(
                env.shared::<Seen>()
                    .lock()
                    .unwrap()
                    .iter()
                    .eq(&[[0, 1], [1, 1], [1, 2]])
            )
        });
}

#[test]
fn page_shows_notes_and_topics() {
    let failure = with_faults(service(), "hosts 1\nchaos 1s")
        .run(async |cluster, env| {
            env.note("loaded the route table");
            let _ = cluster
                .byte_topic("routes")
                .request(cluster.id(), &"".into())
                .await;
            env.fail("on purpose");
        })
        .try_finally(|_| ())
        .unwrap_err();

    let page = std::fs::read_to_string(failure.page.unwrap()).unwrap();
    assert!(page.contains("loaded the route table"));
    assert!(page.contains(r#"request \"routes\" to 0a"#));
}
