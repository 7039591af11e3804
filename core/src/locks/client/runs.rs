//! Planned runs under the locks of this client.

use super::{Actions, Client};
use crate::base::{GroupId, Instant, WallTime};
use crate::locks::call::{LockCall, RunCall};
use crate::locks::numbers::RequestNumber;
use crate::locks::outcome::{LockError, LockEvent, LockId};
use crate::locks::request::FinishedRun;
use crate::locks::runs::{RunBatch, RunRecord, RunState};
use alloc::vec::Vec;

impl Client {
    /// Reads the record of the job whose lock this client holds. The query fails with a timeout at `deadline`.
    pub fn read_run(&mut self, now: Instant, id: LockId, deadline: Instant) -> Result<LockId, LockError> {
        let token = self.token_of(id).ok_or(LockError::UnknownId)?;
        self.query(now, Some(deadline), |request| {
            LockCall::Run(RunCall::Read { request, token })
        })
    }

    pub(super) fn on_run_read(
        &mut self,
        request: RequestNumber,
        record: Option<RunRecord>,
        forgotten: Option<WallTime>,
        now: WallTime,
        out: &mut Actions,
    ) {
        let Some(token) = self.queries.take_read(request) else {
            return;
        };
        let id = LockId(request.0);
        let Some(held) = self.held.get(&token) else {
            let error = LockError::UnknownId;
            return out.events.push(LockEvent::Failed { id, error });
        };
        // This process may know of a run whose record has not reached the group yet.
        let record = self.records.learn(&held.key, record);
        let state = RunState {
            finished: record.and_then(|record| record.due),
            forgotten,
            now,
        };
        out.events.push(LockEvent::RunRead { id, state });
    }

    /// Records a finished run. Its lock is released when the group has committed the record, so the next holder reads
    /// it.
    ///
    /// # Errors
    /// [`LockError::UnknownId`] if the lock is no longer held. The record is sent to the group all the same.
    pub fn finish_run(&mut self, now: Instant, id: LockId, run: &FinishedRun) -> Result<(), LockError> {
        self.records.finish(now, run);
        self.token_of(id).ok_or(LockError::UnknownId)?;
        self.finishing.insert(id);
        Ok(())
    }

    pub(super) fn on_recorded(&mut self, now: Instant, group: GroupId, number: u64, out: &mut Actions) {
        self.records.acknowledge(now, group, number);
        let is_recorded = |id: &LockId| {
            let held = self.token_of(*id).and_then(|token| self.held.get(&token));
            held.is_some_and(|held| !self.records.is_pending(&held.key))
        };
        let recorded: Vec<LockId> = self.finishing.iter().copied().filter(is_recorded).collect();
        for id in recorded {
            let released = self.release(now, id, out);
            debug_assert_eq!(released, Ok(()));
        }
    }

    /// Sets the maximum size of the records that this process keeps, in bytes.
    pub(crate) const fn set_room_for_runs(&mut self, room: u32) {
        self.records.set_room(room as usize);
    }

    /// Keeps the records of a replica that ends, for the next group.
    pub(crate) fn keep_runs(&mut self, batches: &[RunBatch]) {
        self.records.keep(batches);
    }

    /// Sets the group that receives the records of this process, and whether its leader waits for them.
    pub(crate) fn hand_over_to(&mut self, now: Instant, group: Option<GroupId>, is_awaited: bool) {
        self.records.set_target(now, group, is_awaited);
    }

    /// Returns whether this process has records that the group has not committed.
    pub(crate) fn has_pending_runs(&self) -> bool {
        self.records.has_pending()
    }
}
