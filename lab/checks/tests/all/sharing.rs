//! One slow or greedy party harms only itself. Each test has a *hog* that exhausts a shared limit, and a
//! *bystander* that must not notice.

mod broadcasts;
mod casts;
mod crowds;
mod entities;
mod locks;
mod memory;
mod readiness;
mod standbys;
mod turns;

use crate::fixtures::replicas::{settings, to_bytes, to_number};
use crate::logs::{Log, Record};
use crate::{ms, secs};
use bytes::Bytes;
use quorate_checks::checked;
use quorate_sim::quorate::Entities;
use quorate_sim::{Cluster, Config, Duration, Env, FaultKind, HostSet, Idle, Link, Sim, Task};
use std::cell::Cell;
use std::rc::Rc;

/// Returns settings with this `window_bytes`, which scales all byte limits.
fn with_window(bytes: usize) -> Config {
    settings()
        .max_message_size(bytes)
        .tune(|tuning| tuning.window_bytes(bytes))
}

fn network(round_trip: Duration) -> Sim<Idle> {
    let link = Link::default().delay(round_trip / 2, round_trip / 2);
    checked().link(link).build_with(|_| Idle)
}

/// Returns a local network in which the link from replica 0 to replica 1 has this rate.
fn limited_network(kbit: u32) -> Sim<Idle> {
    let limit = FaultKind::Limit {
        from: HostSet::of([0]),
        to: HostSet::of([1]),
        kbit,
        queue: ms(20),
    };

    let mut sim = network(ms(1));
    sim.inject(limit, secs(3600));
    sim
}

fn filler(size: usize) -> Bytes {
    vec![7; size].into()
}

/// Returns a message of `size` bytes that starts with a number.
fn numbered(number: u64, size: usize) -> Bytes {
    let mut message = to_bytes(number).to_vec();
    message.resize(size, 0);
    message.into()
}

fn number_of(message: &[u8]) -> u64 {
    to_number(&message[..size_of::<u64>()])
}

async fn join<T>(tasks: Vec<Task<T>>) -> Vec<T> {
    let mut results = Vec::new();
    for task in tasks {
        results.push(task.await);
    }
    results
}

/// A dependency, such as a database, that can hang.
#[derive(Clone, Debug, Default)]
struct Dependency {
    is_hung: Rc<Cell<bool>>,
}

impl Dependency {
    fn hang(&self) {
        self.is_hung.set(true);
    }

    fn recover(&self) {
        self.is_hung.set(false);
    }

    async fn call(&self) {
        while self.is_hung.get() {
            Env::current().sleep(ms(100)).await;
        }
    }
}

/// The entities of a bystander, whose function is `count_requests`.
fn carts(node: &Cluster) -> Entities<Bytes, Bytes> {
    node.byte_topic("carts").entities().shards(8)
}

/// Checks that all shards of [`carts`] have an owner, by asking many more keys than there are shards.
async fn assert_carts_answer(node: &Cluster) {
    let ask = |key: u32| {
        let carts = carts(node);
        Env::current().spawn(async move { carts.request(&key.to_string(), &Bytes::new()).await })
    };

    for result in join((0..50).map(ask).collect()).await {
        result.expect("the bystander's shard has an owner");
    }
}

#[track_caller]
fn first_line(log: &Log, text: &str) -> Record {
    let first = log.containing(text).into_iter().next();
    first.unwrap_or_else(|| panic!("no line contains {text:?}"))
}

#[track_caller]
fn only_line(log: &Log, text: &str) -> Record {
    let mut lines = log.containing(text);
    assert_eq!(lines.len(), 1, "{text}: {lines:?}");
    lines.remove(0)
}

#[track_caller]
fn assert_no_line(log: &Log, text: &str) {
    let lines = log.containing(text);
    assert!(lines.is_empty(), "{lines:?}");
}
