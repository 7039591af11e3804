//! What is recorded when a run ends together with its replica or its lock.

use super::KEY;
use crate::fixtures::replicas::{Replicas, run, settings, with_replicas};
use crate::{ms, secs};
use futures_lite::future::zip;
use quorate_checks::checked;
use quorate_sim::quorate::locks::{RunOutcome, RunPlan};
use quorate_sim::quorate::{JobError, Lease, LostReason, WorkError};
use quorate_sim::{Duration, Env, FaultKind, HostSet, Idle, WitnessFault};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const INVOICES: u32 = 60;

/// How work learns that it should stop.
#[derive(Clone, Copy, Debug)]
enum Cue {
    ShouldFinish,
    FinishRequested,
    /// A thread asks its clone of the lease.
    Clone,
    Ignored,
}

/// Sends one invoice a second, and returns `Ok` even if it stops early.
async fn send_invoices(cue: Cue, unsent: Rc<Cell<u32>>, lease: Lease) -> Result<(), &'static str> {
    let env = Env::current();
    while unsent.get() > 0 {
        let must_stop = match cue {
            Cue::ShouldFinish => lease.should_finish(),
            Cue::FinishRequested => env.timeout(ms(1), lease.finish_requested()).await.is_some(),
            Cue::Clone => lease.clone().should_finish(),
            Cue::Ignored => false,
        };
        if must_stop {
            break;
        }

        env.sleep(secs(1)).await;
        unsent.update(|unsent| unsent - 1);
    }
    Ok(())
}

#[test]
fn run_that_was_told_to_finish_continues_on_another_replica() {
    for (cue, attempts) in [
        (Cue::ShouldFinish, 2),
        (Cue::FinishRequested, 2),
        (Cue::Clone, 2),
        (Cue::Ignored, 1),
    ] {
        with_replicas(3, async |replicas| {
            let unsent = Rc::new(Cell::new(INVOICES));
            let started = Rc::new(Cell::new(0));
            for number in [1, 2] {
                let unsent = Rc::clone(&unsent);
                let started = Rc::clone(&started);
                let job = replicas[number].job(KEY).catch_up().every(secs(3600));
                replicas.env.spawn(job.run(move |_, lease| {
                    started.update(|started| started + 1);
                    send_invoices(cue, Rc::clone(&unsent), lease)
                }));
                replicas.env.sleep(secs(10)).await;
            }

            replicas[1].shutdown_within(secs(90)).await;
            replicas.env.sleep(secs(90)).await;
            assert_eq!((unsent.get(), started.get()), (0, attempts), "{cue:?}");

            let last = replicas[2].job(KEY).last_run().await.unwrap().unwrap();
            assert_eq!(last.outcome, RunOutcome::Succeeded);
        });
    }
}

#[test]
fn single_run_that_was_told_to_finish_fails_although_its_work_returns_ok() {
    with_replicas(3, async |replicas| {
        let due = replicas[1].system_time();
        let unsent = Rc::new(Cell::new(INVOICES));
        let work = |lease| send_invoices(Cue::ShouldFinish, Rc::clone(&unsent), lease);
        let stop = async {
            replicas.env.sleep(secs(10)).await;
            replicas[1].shutdown_within(secs(20)).await;
        };

        let (first, ()) = zip(replicas[1].job(KEY).once(due, work), stop).await;
        assert_eq!(first, Err(JobError::Work(WorkError::Lost(LostReason::Leaving))));
        assert_eq!(replicas[2].job(KEY).once(due, work).await, Ok(Some(())));
        assert_eq!(unsent.get(), 0);
    });
}

#[test]
fn success_is_not_repeated_however_its_remaining_lease_ends() {
    #[derive(Clone, Copy, Debug)]
    enum End {
        Revocation,
        AbruptShutdown,
        Crash,
    }

    for end in [End::Revocation, End::AbruptShutdown, End::Crash] {
        with_replicas(3, async |replicas| {
            let env = &replicas.env;
            let leases = Rc::new(RefCell::new(Vec::new()));
            for number in [1, 2] {
                let leases = Rc::clone(&leases);
                let job = replicas[number].job(KEY).catch_up().every(secs(3600));
                env.spawn(job.run(move |_, lease| {
                    leases.borrow_mut().push(lease);
                    async { Ok::<_, &str>(()) }
                }));
                env.sleep(secs(10)).await;
            }

            let token = leases.borrow()[0].token();
            match end {
                End::Revocation => assert_eq!(replicas[0].revoke(token).await, Ok(true)),
                End::AbruptShutdown => replicas[1].shutdown_within(Duration::ZERO).await,
                End::Crash => env.crash(replicas[1].id()),
            }
            env.sleep(secs(90)).await;
            assert_eq!(leases.borrow().len(), 1, "{end:?}");
        });
    }
}

#[test]
fn lone_program_can_exit_right_after_its_run() {
    for is_managed in [false, true] {
        run(async {
            let env = Env::current();
            let mut runs = 0;
            let mut due = None;

            for _ in 0..3 {
                let cluster = env.start(settings()).await.unwrap();
                let due = *due.get_or_insert(cluster.system_time());
                let job = cluster.job(KEY);

                if !is_managed {
                    runs += job
                        .once(due, async |_| Ok::<_, ()>(1))
                        .await
                        .unwrap()
                        .unwrap_or(0);
                } else if let Some((guard, _)) = job.begin_run(RunPlan::At(due)).await.unwrap() {
                    runs += 1;
                    guard.finish_run(RunOutcome::Succeeded).await.unwrap();
                }
                env.crash(cluster.id());
                env.sleep(secs(1)).await;
            }
            assert_eq!(runs, 1);
        });
    }
}

#[test]
fn only_a_lone_voter_waits_for_the_witness_and_for_at_most_five_seconds() {
    for (count, expected) in [(1, secs(1)..ms(5100)), (3, ms(0)..ms(100))] {
        let mut sim = checked().build_with(|_| Idle);
        let replicas = sim.block_on(Replicas::start(count, settings()));
        let how = WitnessFault::Error;
        sim.inject(
            FaultKind::Witness {
                hosts: HostSet::ALL,
                how,
            },
            secs(20),
        );

        sim.block_on(async {
            let began = replicas.env.now();
            let job = replicas[0].job(KEY);
            let result = job
                .once(replicas[0].system_time(), async |_| Ok::<_, ()>(()))
                .await;

            let took = replicas.env.now() - began;
            assert!(
                result == Ok(Some(())) && expected.contains(&took),
                "{result:?} after {took:?}"
            );
        });
    }
}
