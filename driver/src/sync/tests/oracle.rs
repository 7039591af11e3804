//! Checks the promises of locks, entities and requests against what the application observes.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RequestId(usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestState {
    Sent,
    Ran,
    /// The caller was told that the request has not run.
    Refused,
}

/// Something that has one holder at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Lock,
    Entity(String),
}

#[derive(Debug, Default)]
struct Holders {
    /// The fencing tokens of the holders that are alive.
    tokens: Vec<u64>,
    highest_token: u64,
}

#[derive(Debug, Default)]
struct History {
    requests: Vec<RequestState>,
    holders: BTreeMap<Resource, Holders>,
    was_paused: bool,
}

/// Panics as soon as an observation breaks a promise. Its methods are never preempted.
#[derive(Debug, Default)]
pub(super) struct Oracle(Mutex<History>);

impl Oracle {
    fn history(&self) -> MutexGuard<'_, History> {
        self.0.lock().unwrap()
    }

    pub(super) fn new_request(&self) -> RequestId {
        let mut history = self.history();
        history.requests.push(RequestState::Sent);
        RequestId(history.requests.len() - 1)
    }

    pub(super) fn on_run(&self, id: RequestId) {
        let state = &mut self.history().requests[id.0];
        assert_eq!(
            *state,
            RequestState::Sent,
            "{id:?} ran twice, or after it was refused"
        );
        *state = RequestState::Ran;
    }

    pub(super) fn on_refusal(&self, id: RequestId) {
        let state = &mut self.history().requests[id.0];
        assert_eq!(*state, RequestState::Sent, "{id:?} was refused after it ran");
        *state = RequestState::Refused;
    }

    /// Records a pause of the process. A holder can then outlive its lease, and only its token tells it from
    /// its successor.
    pub(super) fn on_pause(&self) {
        self.history().was_paused = true;
    }

    /// Records that the caller holds a resource until it drops the result.
    pub(super) fn hold(&self, resource: Resource, token: u64) -> Tenure<'_> {
        let mut history = self.history();
        let was_paused = history.was_paused;
        let holders = history.holders.entry(resource.clone()).or_default();

        assert!(
            !holders.tokens.contains(&token),
            "{resource:?} has two holders with token {token}"
        );
        if !was_paused {
            assert!(holders.tokens.is_empty(), "{resource:?} has two holders");
            assert!(
                token >= holders.highest_token,
                "the token of {resource:?} went down"
            );
        }

        holders.tokens.push(token);
        holders.highest_token = holders.highest_token.max(token);
        Tenure {
            oracle: self,
            resource,
            token,
        }
    }
}

/// The time for which one holder has a resource.
pub(super) struct Tenure<'a> {
    oracle: &'a Oracle,
    resource: Resource,
    token: u64,
}

impl Drop for Tenure<'_> {
    fn drop(&mut self) {
        let mut history = self.oracle.history();
        let holders = history.holders.get_mut(&self.resource).unwrap();
        holders.tokens.retain(|&token| token != self.token);
    }
}
