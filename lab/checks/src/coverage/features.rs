//! Counts the settings, public calls and overloads that a run uses while a fault is in progress.
//!
//! The lists come from the product itself. So `cargo sim coverage` fails for a new setting or method until the
//! random runs use it.

use crate::settings;
use crate::workload::program::Overload;
use quorate_core::Config;
use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

const API: &str = include_str!("../../../../src/api.txt");

/// Settings, types and methods that cannot act in a simulation, each with the reason.
pub(super) const EXEMPT: &[(&str, &str)] = &[
    ("bind", "only a real runtime reads it"),
    ("own_thread", "only a real runtime reads it"),
    ("Config", "its methods are counted as settings"),
    ("Tuning", "its methods are counted as settings"),
    ("Witness", "the driver calls it, and the simulator implements it"),
    ("AnyError", "the driver calls it on a job's error"),
    ("NodeId::to_bytes", "it converts a value"),
    ("RunOutcome::is_final", "it converts a value"),
    ("Stats::without_keys", "it converts a value"),
];

/// The names of all counters.
static COUNTERS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let settings = settings::names().filter(|name| !is_exempt(name));
    let calls = calls().into_iter().filter(|call| !call.is_exempt());

    let settings = settings.map(|name| format!("setting {name}"));
    let calls = calls.map(|Call { owner, method }| format!("call {owner}::{method}"));
    let overloads = Overload::ALL.map(|overload| format!("twice {overload:?}"));
    settings.chain(calls).chain(overloads).collect()
});

thread_local! {
    /// The number of faults in progress in the run on this thread.
    static FAULTS: Cell<usize> = const { Cell::new(0) };
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Calls a chain of methods, and counts each: `call!(self.cluster.lock(key).ttl(ttl).acquire())`.
///
/// The chain starts at a variable, or at a field of one.
macro_rules! call {
    (@chain $value:expr,) => { $value };
    (@chain $value:expr, .$method:ident($($args:tt)*) $($rest:tt)*) => {
        call!(@chain $crate::coverage::features::count_call($value, stringify!($method)).$method($($args)*), $($rest)*)
    };
    (@first $place:expr, .$method:ident($($args:tt)*) $($rest:tt)*) => {
        // Unlike a block, the tuple lets the temporaries of the call live until the end of the statement.
        call!(@chain ({ $crate::coverage::features::count_call(&$place, stringify!($method)); }, $place.$method($($args)*)).1, $($rest)*)
    };
    ($root:ident.$field:ident.$($rest:tt)+) => { call!(@first $root.$field, .$($rest)+) };
    ($root:ident.$($rest:tt)+) => { call!(@first $root, .$($rest)+) };
}

/// A public method that sends a message or changes state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) owner: &'static str,
    pub(super) method: &'static str,
}

impl Call {
    pub(super) fn is_exempt(self) -> bool {
        is_exempt(self.owner) || is_exempt(&format!("{}::{}", self.owner, self.method))
    }
}

fn is_exempt(name: &str) -> bool {
    EXEMPT.iter().any(|&(exempt, _)| exempt == name)
}

/// Returns the methods in `src/api.txt`, except those whose signatures show that they only return a value.
/// Free functions are left out, because they start real runtimes.
pub(super) fn calls() -> Vec<Call> {
    let mut calls = Vec::new();
    let mut owner = None;

    for line in API.lines() {
        if !line.starts_with(' ') {
            let is_function = line.starts_with("fn ");
            owner = line.split(' ').nth(1).filter(|_| !is_function).map(last_name);
        } else if let Some(owner) = owner
            && let Some((_, signature)) = line.split_once(" fn ")
            && has_effect(line)
        {
            let method = signature.split(['<', '(']).next().unwrap_or_default();
            calls.push(Call { owner, method });
        }
    }
    calls
}

/// Returns whether a method waits, consumes or changes its receiver, or has no value to return.
fn has_effect(signature: &str) -> bool {
    let has = |parts: &[&str]| parts.iter().any(|part| signature.contains(part));
    has(&["async fn", "-> impl Future", "(self", "mut self", "-> Result<(),"]) || !has(&["->"])
}

/// Returns the name of a type, without its path and its parameters.
fn last_name(path: &str) -> &str {
    let path = path.split('<').next().unwrap_or_default();
    path.rsplit("::").next().unwrap_or_default()
}

fn count(name: &str) {
    if let Some(name) = COUNTERS.get(name) {
        COUNTS.with_borrow_mut(|counts| *counts.entry(name).or_default() += 1);
    }
}

/// Counts a call for [`call!`], if a fault is in progress. Returns the receiver.
pub(crate) fn count_call<T>(receiver: T, method: &str) -> T {
    if FAULTS.get() > 0 {
        count(&format!("call {}::{method}", last_name(type_name::<T>())));
    }
    receiver
}

/// Counts an overload that its process has had before, if a fault is in progress.
pub(crate) fn count_repeated(overload: Overload) {
    if FAULTS.get() > 0 {
        count(&format!("twice {overload:?}"));
    }
}

/// Counts the settings of a process that has met a fault.
pub(super) fn count_settings(config: &Config) {
    for name in settings::changed_in(config) {
        count_setting(name);
    }
}

pub(super) fn count_setting(name: &str) {
    count(&format!("setting {name}"));
}

pub(super) fn on_fault_began() {
    FAULTS.update(|faults| faults + 1);
}

pub(super) fn on_fault_ended() {
    FAULTS.update(|faults| faults.saturating_sub(1));
}

/// Forgets what earlier runs on this thread have counted.
pub(super) fn reset() {
    FAULTS.set(0);
    COUNTS.take();
}

/// Returns all counters of the run on this thread, including zeros.
pub(super) fn counts() -> impl Iterator<Item = (&'static str, u64)> {
    let count_of = |name| COUNTS.with_borrow(|counts| counts.get(name).copied().unwrap_or(0));
    COUNTERS
        .iter()
        .map(move |name| (name.as_str(), count_of(name.as_str())))
}
