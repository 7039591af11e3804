//! The records of planned runs in the lock service.

use super::Service;
use crate::base::{RaftId, WallTime};
use crate::locks::Actions;
use crate::locks::call::LockReply;
use crate::locks::change::Change;
use crate::locks::key::Key;
use crate::locks::numbers::{RequestNumber, Token};
use crate::locks::runs::RunBatch;
use crate::raft::Command;
use alloc::vec::Vec;

impl Service {
    /// Answers the holder of `token` with the record of its job. `now` is the time of the cluster. There is no answer
    /// before the members have handed over their records.
    ///
    /// The answer needs no quorum round. A table that contains the grant contains all records from before the grant.
    pub(crate) fn read_run(
        &self,
        from: RaftId,
        request: RequestNumber,
        token: Token,
        now: WallTime,
        actions: &mut Actions,
    ) {
        if !self.table.is_handed_over() {
            return;
        }
        if let Some((key, holder)) = self.table.holder(token)
            && holder.owner == from
        {
            let reply = LockReply::RunRead {
                request,
                record: self.table.run_record(key),
                forgotten: self.table.runs().forgotten(),
                now,
            };
            actions.replies.push((from, reply));
        }
    }

    /// Answers with one page of the last finished runs. There is no answer before the members have handed over their
    /// records. No lease depends on the answer, so it does not wait for a quorum round.
    pub(crate) fn list_runs(
        &self,
        from: RaftId,
        request: RequestNumber,
        after: Option<&Key>,
        actions: &mut Actions,
    ) {
        if self.table.is_handed_over() {
            let runs = self.table.runs().page(after);
            actions
                .replies
                .push((from, LockReply::RunsListed { request, runs }));
        }
    }

    /// Appends the records of a client, unless the table has them. `now` is the time of the cluster. A group takes
    /// records during its grace too.
    pub(crate) fn record_runs(
        &mut self,
        owner: RaftId,
        number: u64,
        batch: &RunBatch,
        now: WallTime,
        actions: &mut Actions,
    ) {
        let batch = RunBatch {
            // A time in the future would stop all jobs, and unlike a record it cannot be removed.
            forgotten: batch.forgotten.min(Some(now)),
            records: batch.records.clone(),
        };
        if self.table.runs().covers(&batch) {
            actions.replies.push((owner, LockReply::Recorded { number }));
        } else if !self.raft.is_full() {
            let change = Change::Record {
                owner,
                number,
                room: self.limits.room_for_runs(),
                batch,
            };
            self.raft.propose(&change.to_entry());
        }
    }

    /// Appends that each member has handed over its records or has failed.
    pub(crate) fn end_handover(&mut self) {
        self.raft.propose(&Change::HandedOver.to_entry());
    }

    /// Returns all records that this replica has. Those in unapplied entries count too: the run has finished, whether
    /// or not its entry is ever committed, and a follower learns of a commit only with the next message.
    pub(crate) fn known_runs(&self) -> Vec<RunBatch> {
        let mut batches = Vec::from([self.table.runs().to_batch()]);
        let entries = self.raft.log().into_iter().flat_map(|log| log.iter());
        for (_, entry) in entries.filter(|&(index, _)| index > self.raft.applied()) {
            if let Command::Data(data) = &entry.command
                && let Some(Change::Record { batch, .. }) = Change::from_entry(data)
            {
                batches.push(batch);
            }
        }
        batches
    }
}
