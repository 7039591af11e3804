//! The loops that schedule jobs on this node, and the requests that other members send them.

use super::schedule::Schedule;
use super::step::Timetable as _;
use crate::cluster::Cluster;
use crate::log::{JOBS, warn_limited};
use crate::mailbox::Mailboxes;
use crate::shared::{Extension, Shared};
use crate::sync::{Mutex, lock};
use async_channel::{Receiver, Sender, TrySendError};
use quorate_core::internal::{Wire as _, wire};
use quorate_core::{DeliveryError, ReplyTo, Stats, WallTime};
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;

/// Maximum number of requests that wait for one loop. They come from people, so a few are enough.
const MAX_WAITING: usize = 16;

/// The loops of one node, by their job's key.
#[derive(Debug, Default)]
struct Loops(Mutex<BTreeMap<String, Vec<Arc<Entry>>>>);

#[derive(Debug)]
struct Entry {
    schedule: Schedule,
    /// `None` only makes the loop take a turn.
    requests: Sender<Option<Request>>,
}

impl Extension for Loops {
    fn add_to(&self, _: &mut Stats) {}
}

fn loops_of(shared: &Shared, key: &str) -> Vec<Arc<Entry>> {
    lock(&shared.extension::<Loops>().0)
        .get(key)
        .cloned()
        .unwrap_or_default()
}

/// What became of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The run with this `due` was performed.
    Succeeded(WallTime),
    /// The latest run had already succeeded.
    NotNeeded,
    Failed(String),
    Interrupted,
}

wire! { enum Verdict { 0 = Succeeded(due), 1 = NotNeeded, 2 = Failed(error), 3 = Interrupted } }

/// A member's request for a run. It is answered when it is dropped.
#[derive(Debug)]
pub(crate) struct Request {
    /// The `due` of an extra run, or `None` for the latest scheduled run.
    pub(super) extra: Option<WallTime>,
    /// `NotServed` makes the caller try another replica.
    answer: Result<Verdict, DeliveryError>,
    caller: ReplyTo,
    mailboxes: Arc<Mailboxes>,
}

impl Request {
    pub(crate) const fn new(extra: Option<WallTime>, caller: ReplyTo, mailboxes: Arc<Mailboxes>) -> Self {
        Self {
            extra,
            answer: Err(DeliveryError::NotServed),
            caller,
            mailboxes,
        }
    }

    /// Passes the request to a loop that schedules the job, if this node has one.
    pub(crate) fn deliver(self, shared: &Shared, key: &str) {
        if let Some(entry) = loops_of(shared, key).first()
            && !shared.works.is_finishing()
            && let Err(TrySendError::Full(Some(mut refused))) = entry.requests.try_send(Some(self))
        {
            refused.answer = Err(DeliveryError::Full);
        }
    }

    pub(super) fn set_verdict(&mut self, verdict: Verdict) {
        self.answer = Ok(verdict);
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        let answer = self.answer.clone().map(|verdict| verdict.encode().into());
        self.mailboxes.answer(self.caller, answer);
    }
}

/// Makes this node's loops for a job take a turn.
pub(crate) fn wake_loops(shared: &Shared, key: &str) {
    for entry in loops_of(shared, key) {
        // A turn follows each request anyway.
        if entry.requests.is_empty() {
            let _ = entry.requests.try_send(None);
        }
    }
}

/// One loop's registration, and the requests for it.
pub(super) struct Inbox<'a> {
    shared: &'a Shared,
    key: &'a str,
    entry: Arc<Entry>,
    requests: Receiver<Option<Request>>,
}

impl<'a> Inbox<'a> {
    pub(super) fn open(cluster: &'a Cluster, key: &'a str, schedule: &Schedule) -> Self {
        let shared = &*cluster.handle.shared;
        let (sender, requests) = async_channel::bounded(MAX_WAITING);
        let entry = Arc::new(Entry {
            schedule: schedule.clone(),
            requests: sender,
        });

        if !loops_of(shared, key).is_empty() {
            warn_limited!(
                shared, JOBS, key,
                "two loops in this process schedule one key, so they share its runs; give each job its own key",
                node = %cluster.id(), key
            );
        }

        let loops = shared.extension::<Loops>();
        lock(&loops.0)
            .entry(key.into())
            .or_default()
            .push(Arc::clone(&entry));
        Self {
            shared,
            key,
            entry,
            requests,
        }
    }

    /// Waits for the next request. Returns `None` if the loop should just take a turn. Cancel safe.
    pub(super) async fn next(&self) -> Option<Request> {
        match self.requests.recv().await {
            Ok(request) => request,
            // Unreachable: `entry` has a sender.
            Err(_) => pending().await,
        }
    }

    /// Returns whether a run is also due for a loop on this node that has the same key, but another schedule. That
    /// is another job, and only one of the two gets the run.
    pub(super) fn displaces_other_job(&self, due: WallTime) -> bool {
        let is_displaced =
            |other: &Schedule| !other.is_same(&self.entry.schedule) && other.latest(due) == Some(due);
        loops_of(self.shared, self.key)
            .iter()
            .any(|other| is_displaced(&other.schedule))
    }
}

impl Drop for Inbox<'_> {
    fn drop(&mut self) {
        let loops = self.shared.extension::<Loops>();
        let mut loops = lock(&loops.0);
        if let Some(entries) = loops.get_mut(self.key) {
            entries.retain(|entry| !Arc::ptr_eq(entry, &self.entry));
            if entries.is_empty() {
                loops.remove(self.key);
            }
        }
    }
}
