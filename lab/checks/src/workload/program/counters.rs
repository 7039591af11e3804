//! Entities that count their requests, and save the count only at the end of an instance.

use super::hogs::Overload;
use super::ledger::Share;
use super::messages::read_header;
use super::{Program, User};
use crate::workload::report;
use bytes::Bytes;
use quorate_core::{Duration, Instant, NodeId};
use quorate_driver::messages::HandlerError;
use quorate_driver::{Inbox, Lease, MessageError, WorkError};
use quorate_sim::Env;
use send_wrapper::SendWrapper;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

pub(super) const TOPIC: &str = "counters";
/// The name of the shards of these entities.
pub(super) const SHARDS: &str = "entities:counters";
/// New keys come into use at this interval, because nothing is promised for a key after one of its instances
/// was lost.
const KEYS_LAST: Duration = Duration::from_secs(8);

/// The history of one key, as its users and its database see it.
#[derive(Debug, Default)]
struct Counter {
    saved: u64,
    /// The number of instances that have begun.
    instances: u64,
    /// The number of instances that have begun, and have not returned `Ok`.
    unfinished: u64,
    confirmed: u64,
    /// The number of requests without a result, or whose error says that they may have run.
    doubtful: u64,
}

impl Counter {
    fn check(&self, may_have_two_holders: bool) -> Result<(), String> {
        if self.unfinished > 0 {
            return Ok(());
        }
        check!(
            SavedCounterFitsRequests.unless(may_have_two_holders),
            (self.confirmed..=self.confirmed + self.doubtful).contains(&self.saved),
            "all instances have saved, and left {self:?}"
        )
    }
}

/// The counters of all keys.
#[derive(Debug, Default)]
pub(super) struct Counters {
    by_key: RefCell<BTreeMap<String, Counter>>,
}

impl Program {
    /// Changes the history of a key and checks it. Returns the saved count.
    fn update_counter(&self, env: &Env, key: &str, change: impl FnOnce(&mut Counter)) -> u64 {
        // A stranger that finds no member can be a cluster of its own.
        if !env.is_member() {
            return 0;
        }

        let mut counters = self.counters.by_key.borrow_mut();
        let counter = counters.entry(key.into()).or_default();
        change(counter);

        if let Err(message) = counter.check(self.ledger.has_exceptions()) {
            env.fail(format!("{message}, of the key {key:?}"));
        }
        counter.saved
    }

    /// Checks that an instance may continue. `number` is its position among all instances of its key.
    fn check_step(&self, env: &Env, key: &str, number: u64, lease: &Lease) -> Result<(), String> {
        check!(
            WorkStopsWithLease,
            lease.is_held(),
            "{key} goes on after the end of {lease:?}"
        )?;

        let mut latest = number;
        self.update_counter(env, key, |counter| latest = counter.instances);
        check!(
            OldInstanceIsNotPolled.unless(self.ledger.has_exceptions()),
            latest == number,
            "instance {number} of {key} goes on after the start of instance {latest}"
        )
    }

    /// Runs one instance. During the chaos, some of its steps are slow or hang, and it may fail or return
    /// early.
    async fn count(
        self: Rc<Self>,
        env: Env,
        node: NodeId,
        key: String,
        mut inbox: Inbox<Bytes, Bytes>,
    ) -> Result<(), HandlerError> {
        let one_in = |count: u64| env.true_time() < self.until && env.random().is_multiple_of(count);
        let _claim = self
            .ledger
            .claim_name(&env, &format!("entity {key}"), &inbox.lease(), Share::EXCLUSIVE);

        let mut number = 0;
        let mut count = self.update_counter(&env, &key, |counter| {
            counter.unfinished += 1;
            counter.instances += 1;
            number = counter.instances;
        });
        let step = async |inbox: &Inbox<_, _>| {
            self.take_time(&env, 3, Duration::from_millis(400)).await;
            let checked = self.check_step(&env, &key, number, &inbox.lease());
            report(&env, checked);
        };

        // The first step stands for loading the count, and the last one for saving it.
        step(&inbox).await;
        loop {
            let returns_early = one_in(32);
            if returns_early {
                break;
            }
            let Some((payload, reply)) = call!(inbox.next()).await else {
                break;
            };

            report(
                &env,
                self.ledger.on_handled(read_header(&payload).number, None, node),
            );
            step(&inbox).await;
            if one_in(64) {
                return Err("on purpose".into());
            }

            count += 1;
            call!(reply.send(payload));
        }

        step(&inbox).await;
        self.update_counter(&env, &key, |counter| {
            counter.saved = count;
            counter.unfinished -= 1;
        });
        Ok(())
    }
}

impl User {
    pub(super) fn run_entities(&mut self) -> impl Future<Output = Result<(), WorkError>> + use<> {
        let program = Rc::clone(&self.program);
        let env = self.env.clone();
        let node = self.cluster.id();

        let counters = self.counters.clone();
        let counters = call!(
            counters
                .ttl(self.draw_ttl())
                .idle_after(self.random.scaled_millis(10, 10_000))
                .finish_within(self.random.scaled_millis(300, 2_000))
                .stuck_after(self.random.scaled_millis(1_000, 60_000))
                .max_instances(self.random.choose(&[2, 1_000, 1_000]))
        );
        let is_parallel = self.random.one_in(2);

        // `run_parallel` requires `Send`, although the simulation has only one thread.
        let spawner = env.clone();
        let count =
            SendWrapper::new(move |key, inbox| Rc::clone(&program).count(env.clone(), node, key, inbox));
        let count = move |key, inbox| SendWrapper::new((*count)(key, inbox));
        async move {
            if is_parallel {
                call!(counters.run_parallel(|task| spawner.spawn(task), count)).await
            } else {
                call!(counters.run(count)).await
            }
        }
    }

    /// Adds 1 to the counter of a key.
    pub(super) async fn add(&mut self, key: &str) -> Result<(), MessageError> {
        let payload = self.draw_payload(None, 2_000);
        let update = |change: fn(&mut Counter)| self.program.update_counter(&self.env, key, change);

        // The request is in doubt until it has a result, since this future may be dropped before then.
        update(|counter| counter.doubtful += 1);
        let result = call!(self.counters.request(key, &payload))
            .await
            .map_err(|error| error.cause);
        match &result {
            Ok(_) => update(|counter| {
                counter.doubtful -= 1;
                counter.confirmed += 1;
            }),
            Err(error) if !error.may_have_run() => update(|counter| counter.doubtful -= 1),
            Err(_) => 0,
        };

        self.on_result(&payload, None, result.clone().map(Some));
        result.map(drop)
    }

    /// Sends several requests at once, for a few keys. Sometimes they overload one key.
    pub(super) async fn use_entities(&mut self) {
        let first = (self.env.true_time() - Instant::ZERO).as_secs() / KEYS_LAST.as_secs();
        let overloads = self.random.one_in(6);
        let most = if overloads { 200 } else { 24 };
        let keys = if overloads { 1 } else { 6 };
        if overloads {
            self.begin_overload(Overload::HotKey);
        }

        let mut requests = Vec::new();
        for _ in 0..self.random.scale(1, most) {
            let mut user = self.fork();
            let key = format!("c{}", first + self.random.below(keys));
            let pause = self.random.scaled_millis(1, 500);
            requests.push(self.env.spawn(async move {
                user.env.sleep(pause).await;
                user.add(&key).await
            }));
        }

        for request in requests {
            // Any error is a valid result during the chaos.
            let _ = request.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_doubled_additions_are_reported() {
        let counter = |saved| Counter {
            saved,
            instances: 1,
            unfinished: 0,
            confirmed: 5,
            doubtful: 1,
        };
        let verdicts = [4, 5, 6, 7].map(|saved| counter(saved).check(false).is_ok());
        assert_eq!(verdicts, [false, true, true, false]);
    }
}
