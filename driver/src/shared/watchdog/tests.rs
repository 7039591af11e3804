//! Tests of the watchdog under load that comes and goes. Load may postpone a verdict, but must neither cause nor
//! erase one.

use super::*;
use crate::cluster::tests::TestClock;
use crate::shared::View;
use std::iter::repeat_n;

const NODE: NodeId = NodeId::from_bytes([1; 16]);
const KEY: &str = "shard:rooms/0";
const TOKEN: u64 = 7;

/// What the application's runtime does between two checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    /// Each task gets its turn.
    Light,
    /// The runtime goes from task to task, but reaches neither the pulse nor the entity task.
    Heavy,
    /// No task runs at all.
    Stalled,
}

/// A runtime with a pulse and one entity task.
struct Application {
    shared: Arc<Shared>,
    pulse: Arc<Monitor>,
    task: Arc<Monitor>,
    activity: u64,
}

impl Application {
    /// Returns an application for each kind of entity task.
    fn each() -> [Self; 2] {
        let topic = Subject::Topic {
            topic: "rooms".into(),
            owns_key: Box::new(|key| key == KEY),
        };
        let shard = Subject::Shard {
            topic: "rooms".into(),
            token: TOKEN,
        };
        [topic, shard].map(Self::new)
    }

    fn new(subject: Subject) -> Self {
        let shared = Arc::new(Shared::new(View::default(), Arc::<TestClock>::default(), |_| {}));
        let application = Self {
            pulse: Monitor::new(&shared, NODE, Subject::Runtime),
            task: Monitor::new(&shared, NODE, subject),
            shared,
            activity: 0,
        };
        poll(&application.task);
        application
    }

    /// Lets the runtime run until the next check, without the entity task.
    fn run(&mut self, load: Load) {
        if load != Load::Stalled {
            self.activity += 1;
        }
        if load == Load::Light {
            poll(&self.pulse);
        }
        self.shared.watchdog.check(self.activity);
    }

    fn is_withheld(&self) -> bool {
        self.shared.watchdog.blocked_locks().contains(KEY, TOKEN)
    }

    fn is_other_lock_withheld(&self) -> bool {
        self.shared.watchdog.blocked_locks().contains("other", TOKEN + 1)
    }
}

fn poll(monitor: &Monitor) {
    monitor.on_polled(&Context::from_waker(Waker::noop()));
}

/// Returns endless patterns in which `calm` and `burst` alternate. Each lasts from one check to several timeouts.
fn patterns(
    calm: Load,
    burst: Load,
) -> impl Iterator<Item = impl Iterator<Item = Load> + Clone + fmt::Debug> {
    const LENGTHS: [usize; 7] = [1, 3, 4, 5, 20, 39, 100];

    LENGTHS.into_iter().flat_map(move |calm_checks| {
        LENGTHS.map(|burst_checks| {
            repeat_n(calm, calm_checks)
                .chain(repeat_n(burst, burst_checks))
                .cycle()
        })
    })
}

#[test]
fn hung_task_loses_its_locks_however_often_load_excuses_it() {
    for pattern in patterns(Load::Light, Load::Heavy) {
        for mut application in Application::each() {
            let mut light_checks = 0;
            let mut was_withheld = false;

            for (check, load) in (1..).zip(pattern.clone()) {
                application.run(load);
                light_checks += u32::from(load == Load::Light);

                let is_withheld = application.is_withheld();
                let is_early = check <= CHECKS_PER_TIMEOUT;
                let is_due = light_checks > IDLE_CHECKS + CHECKS_PER_TIMEOUT;
                assert!(!(is_withheld && is_early), "check {check} of {pattern:?}");
                assert!(
                    is_withheld || !(is_due || was_withheld),
                    "check {check} of {pattern:?}"
                );
                assert!(!application.is_other_lock_withheld());

                was_withheld = is_withheld;
                if light_checks > 3 * CHECKS_PER_TIMEOUT {
                    break;
                }
            }

            // Only the task's own progress ends the verdict.
            assert!(!application.shared.watchdog.take_recovery());
            poll(&application.task);
            assert!(application.shared.watchdog.take_recovery());
            assert!(!application.is_withheld());
        }
    }
}

#[test]
fn hung_step_loses_its_locks_after_the_timeout_under_any_load() {
    for pattern in patterns(Load::Heavy, Load::Light) {
        for mut application in Application::each() {
            let task = Arc::clone(&application.task);
            task.step(&"lobby".into(), || {
                for (check, load) in (1..=3 * CHECKS_PER_TIMEOUT).zip(pattern.clone()) {
                    application.run(load);
                    let is_due = check > CHECKS_PER_TIMEOUT;
                    assert_eq!(application.is_withheld(), is_due, "check {check} of {pattern:?}");
                }
            });
            assert!(!application.is_withheld());
        }
    }
}

#[test]
fn task_that_only_waits_for_its_turn_keeps_its_locks() {
    for pattern in patterns(Load::Light, Load::Heavy) {
        for mut application in Application::each() {
            for load in pattern.clone().take(1000) {
                if load == Load::Light {
                    poll(&application.task);
                }
                application.run(load);
                assert!(!application.shared.watchdog.is_blocked(), "{pattern:?}");
            }
        }
    }
}

#[test]
fn runtime_loses_its_locks_only_while_a_single_stall_exceeds_the_timeout() {
    for calm in [Load::Light, Load::Heavy] {
        for pattern in patterns(calm, Load::Stalled) {
            let [mut application, _] = Application::each();
            let mut stalled_checks = 0;

            for load in pattern.clone().take(1000) {
                application.run(load);
                stalled_checks = if load == Load::Stalled {
                    stalled_checks + 1
                } else {
                    0
                };

                // The check before the stall has already woken the pulse, so it counts too.
                let is_due = stalled_checks >= CHECKS_PER_TIMEOUT;
                assert_eq!(application.is_other_lock_withheld(), is_due, "{pattern:?}");
            }
        }
    }
}
