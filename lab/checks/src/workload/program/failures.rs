//! Lets the work of leaders and shards return errors and panic, and checks the attempts that follow.

use super::User;
use super::calm::Checked;
use crate::workload::report;
use quorate_core::{Duration, Instant};
use quorate_driver::Lease;
use quorate_driver::messages::HandlerError;
use quorate_sim::Env;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::rc::Rc;

/// The pause after a first failure, which then doubles.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Failures that are this far apart need not count as being in a row, because the work may have recovered.
const MIN_PROBATION: Duration = Duration::from_secs(10);
/// Time in which no shard is failing any more: the longest backoff, the longest probation, and some lists.
const RECOVERY: Duration = Duration::from_secs(30 + 130 + 5);
/// The first and the longest time for which a replica that has failed a healthy shard gets no others.
const FIRST_QUARANTINE: Duration = Duration::from_secs(5);
const LONGEST_QUARANTINE: Duration = Duration::from_secs(300);
/// Maximum time of [`User::check_failures_end`].
pub(super) const FAILURES_END: Duration = RECOVERY.saturating_add(LONGEST_QUARANTINE);

pub(super) type Work = Pin<Box<dyn Future<Output = Result<(), HandlerError>>>>;

/// How an attempt ends, unless it is dropped first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Ok,
    Error,
    Panic,
    /// The closure panics before it has returned a future.
    PanicAtStart,
}

impl Ending {
    pub(super) fn draw_failure(env: &Env) -> Self {
        match env.random() % 4 {
            0 => Self::Panic,
            1 => Self::PanicAtStart,
            _ => Self::Error,
        }
    }
}

/// The failures that all processes have really had.
#[derive(Debug, Default)]
pub(super) struct AllFailures {
    /// Their number for each lock.
    counts: RefCell<BTreeMap<String, u32>>,
    /// The true times of the first and the last failure of a shard.
    first_of_shard: Cell<Option<Instant>>,
    last_of_shard: Cell<Instant>,
}

/// Failures in a row, which the library must have counted as such.
#[derive(Clone, Copy, Debug)]
struct Streak {
    length: u32,
    failed_at: Instant,
}

/// The attempts of one call to `lead` or `run`.
pub(super) struct Attempts {
    user: User,
    /// Whether the library has to remember the failures of a lock. It forgets a shard whose name is removed.
    is_remembered: Box<dyn Fn(&str) -> bool>,
    streaks: RefCell<BTreeMap<String, Streak>>,
}

impl Attempts {
    pub(super) fn new(user: &User, is_remembered: impl Fn(&str) -> bool + 'static) -> Rc<Self> {
        Rc::new(Self {
            user: user.fork(),
            is_remembered: Box::new(is_remembered),
            streaks: RefCell::default(),
        })
    }

    /// Checks that an attempt does not start too early. Returns its future, which awaits `work` and then ends
    /// as `ending` says.
    pub(super) fn start(
        self: &Rc<Self>,
        lease: Lease,
        ending: Ending,
        work: impl Future<Output = ()> + 'static,
    ) -> Work {
        report(&self.user.env, self.check_pause(lease.key()));

        if ending == Ending::PanicAtStart {
            self.on_failure(&lease);
            panic_quietly();
        }

        let attempts = Rc::clone(self);
        Box::pin(async move {
            work.await;
            if ending == Ending::Ok {
                attempts.streaks.borrow_mut().remove(lease.key());
                return Ok(());
            }

            attempts.on_failure(&lease);
            if ending == Ending::Panic {
                panic_quietly();
            }
            Err("on purpose".into())
        })
    }

    fn check_pause(&self, key: &str) -> Result<(), String> {
        let Some(&Streak { length, failed_at }) = self.streaks.borrow().get(key) else {
            return Ok(());
        };

        if length > 1 {
            self.user.env.cover("failing work backed off");
        }

        let pause = self.user.env.now() - failed_at;
        let backoff = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(length - 1));
        if pause < backoff.min(MIN_PROBATION) {
            return Err(format!(
                "{key} is retried {pause:?} after {length} failures in a row"
            ));
        }
        Ok(())
    }

    fn on_failure(&self, lease: &Lease) {
        let User { program, env, .. } = &self.user;
        let key = lease.key();
        self.user.failed.update(|failed| failed + 1);

        // Work that was asked to finish does not back off.
        if lease.should_finish() {
            return;
        }

        let all = &program.failures;
        *all.counts.borrow_mut().entry(key.into()).or_default() += 1;
        if key != super::ELECTION {
            all.first_of_shard.update(|first| first.or(Some(env.true_time())));
            all.last_of_shard.set(env.true_time());
        }

        if (self.is_remembered)(key) {
            let now = env.now();
            let mut streaks = self.streaks.borrow_mut();
            let earlier = streaks
                .get(key)
                .filter(|streak| now - streak.failed_at < MIN_PROBATION);
            let streak = Streak {
                length: earlier.map_or(1, |streak| streak.length + 1),
                failed_at: now,
            };
            streaks.insert(key.into(), streak);
        }
    }
}

/// Panics without calling the panic hook, which would flood the output.
pub(super) fn panic_quietly() -> ! {
    resume_unwind(Box::new("on purpose"))
}

impl User {
    /// Checks that the cluster reports no more failed attempts than there have been.
    pub(super) async fn use_failure_list(&self) {
        let list = call!(self.cluster.list_failures()).await;
        if let Some(failures) = list.shards.get(super::siblings::SHARDS) {
            self.report(Err(format!("shards that never fail have {failures:?}")));
        }

        let shards = list.shards.into_values().flat_map(|failures| failures.first);
        let shards = shards.map(|(name, failure)| (super::services::shard_key(&name), failure));

        for (key, failure) in shards.chain(list.elections.first) {
            let truth = self
                .program
                .failures
                .counts
                .borrow()
                .get(&key)
                .copied()
                .unwrap_or(0);
            if !(1..=truth).contains(&failure.attempts) || !failure.error.ends_with("on purpose") {
                self.report(Err(format!(
                    "{key} has failed {truth} times, but has {failure:?}"
                )));
            }
        }
    }

    /// Checks that shards stop failing after the chaos, and waits until no replica is in quarantine.
    pub(super) async fn check_failures_end(&self) -> Checked {
        let all = &self.program.failures;
        let Some(first) = all.first_of_shard.get() else {
            return Ok(());
        };

        let have_ended = async || {
            let list = self.cluster.list_failures().await;
            list.shards.is_empty() && list.unanswered.is_empty()
        };
        if !self.becomes_true(RECOVERY, have_ended).await {
            let list = self.cluster.list_failures().await;
            return Err(format!("shards are still failing: {list:?}").into());
        }

        // Each quarantine is as long as all earlier ones together, plus the first.
        let last = all.last_of_shard.get();
        let quarantine = (last - first + FIRST_QUARANTINE).min(LONGEST_QUARANTINE);
        self.env
            .sleep((last + quarantine).saturating_since(self.env.true_time()))
            .await;
        Ok(())
    }
}
