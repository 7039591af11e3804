//! Rules for lock requests: only allowed ones are accepted, and each has one outcome that fits it.

use super::{Locks, PendingRequest};
use crate::coverage::Situation;
use crate::world::{NodeIndex, World};
use quorate_core::locks::MAX_KEY_BYTES;
use quorate_core::{Config, LockError, LockId, LockRequest};

impl Locks {
    pub(super) fn on_request(
        &mut self,
        world: &World,
        node: NodeIndex,
        request: &LockRequest,
        result: Result<LockId, LockError>,
    ) -> Result<(), String> {
        let process = world.process(node);
        let config = &process.config;
        let has_valid_units = (1..=request.capacity).contains(&request.units);
        let ttl = request.ttl.or(config.lock_ttl).unwrap_or(config.max_ttl);
        let has_valid_ttl = (1_000..=config.max_ttl.as_millis()).contains(&ttl.as_millis());
        let id = match result {
            Ok(id) => id,
            Err(error) => {
                let is_correct = match error {
                    LockError::Units { .. } => !has_valid_units,
                    LockError::Ttl { .. } => !has_valid_ttl,
                    LockError::Key { .. } => !(1..=MAX_KEY_BYTES).contains(&request.key.len()),
                    _ => true,
                };
                return check!(
                    RequestIsRefusedForReason,
                    is_correct,
                    "{node} may request {request:?}, but is refused: {error}"
                );
            }
        };
        check!(
            RequestIsValid,
            has_valid_units && has_valid_ttl,
            "{node} may request {request:?}, which is invalid"
        )?;
        let pending = PendingRequest {
            request: request.clone(),
            at: world.now(),
            local_time: world.clock(process.host),
        };
        let previous = self.clients.entry(node).or_default().pending.insert(id, pending);
        check!(LockIdIsNew, previous.is_none(), "{node} has {id:?} twice")
    }

    pub(super) fn on_failed(
        &mut self,
        world: &World,
        node: NodeIndex,
        id: LockId,
        error: LockError,
    ) -> Result<(), String> {
        let pending = self.take_request(node, id)?;
        let (process, request) = (world.process(node), &pending.request);
        let waits = request.wait.is_some_and(|wait| !wait.is_zero());
        let is_correct = match error {
            LockError::Held { .. } => {
                self.tally.count(Situation::LockDeniedHeld);
                !waits
            }
            LockError::NotOpen => {
                self.tally.count(Situation::LockNotOpen);
                !waits
            }
            LockError::TooManyWaiters(_) => {
                self.tally.count(Situation::LockTooManyWaiters);
                waits
            }
            LockError::OtherCapacity(capacity) => {
                self.tally.count(Situation::LockOtherCapacity);
                capacity != request.capacity
            }
            LockError::NoQuorum { answering, needed } => {
                self.tally.count(Situation::LockWithoutQuorum);
                return self.check_no_quorum(world, node, answering, needed);
            }
            LockError::Timeout => {
                self.tally.count(Situation::LockTimedOut);
                return self.check_timeout(world, node, id, &pending);
            }
            LockError::Cancelled => {
                self.tally.count(Situation::LockCancelled);
                return self.confirm_release(node, id);
            }
            LockError::Leaving => process.leaving.is_some(),
            LockError::TableFull => {
                self.tally.count(Situation::LockTableFull);
                // A table of the default size has room for thousands of locks.
                let mut limits = world
                    .processes()
                    .map(|(_, process)| (process.config.max_locks, process.config.max_lock_bytes));
                let default = Config::default();
                limits.any(|limits| limits != (default.max_locks, default.max_lock_bytes))
                    || self.reported_tokens.len() > 1_000
            }
            LockError::TooManyRequests => true,
            _ => false,
        };
        check!(
            RequestFailsForReason,
            is_correct,
            "{node} requested {request:?}, which fails: {error}"
        )
    }

    /// Removes the request that an outcome belongs to. Each request must have exactly one outcome.
    pub(super) fn take_request(&mut self, node: NodeIndex, id: LockId) -> Result<PendingRequest, String> {
        let client = self.clients.get_mut(&node);
        require!(
            RequestHasOneOutcome,
            client.and_then(|client| client.pending.remove(&id)),
            "{node} receives an outcome of {id:?}, which is not an open request"
        )
    }

    pub(super) fn confirm_release(&mut self, node: NodeIndex, id: LockId) -> Result<(), String> {
        let client = self.clients.entry(node).or_default();
        check!(
            ReleaseIsReported,
            client.releasing.remove(&id),
            "{node} receives a release of {id:?}, which it did not release"
        )
    }
}
