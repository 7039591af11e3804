//! The lock service's handling of the records of planned runs.

use super::Service;
use crate::base::{Instant, RaftId, WallTime};
use crate::locks::Actions;
use crate::locks::Client;
use crate::locks::call::{LockReply, PagePart};
use crate::locks::change::Change;
use crate::locks::key::Key;
use crate::locks::numbers::{RequestNumber, Token};
use crate::locks::runs::text::Carried;
use crate::locks::runs::{RunBatch, RunRecord, RunState, Runs};
use crate::raft::Command;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// How the job records in the witness differ from the leader's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct StoredRuns {
    /// Whether the next write would change them.
    are_outdated: bool,
    /// Whether some job does not fit into the witness record.
    is_full: bool,
    /// The replies that wait for the witness, by the token of their job's lock.
    held_back: BTreeMap<Token, HeldReply>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct HeldReply {
    to: RaftId,
    reply: LockReply,
    /// Whether a write has begun since the call, and therefore carries the record.
    is_carried: bool,
}

impl StoredRuns {
    pub(super) fn on_write_begun(&mut self) {
        for held in self.held_back.values_mut() {
            held.is_carried = true;
        }
    }

    /// **SAFETY (stored start)** Sends the replies whose records the confirmed write has carried.
    pub(super) fn on_write_confirmed(&mut self, actions: &mut Actions) {
        for (_, held) in self.held_back.extract_if(.., |_, held| held.is_carried) {
            actions.reply(held.to, held.reply);
        }
    }
}

/// A client's [`Read`](crate::locks::RunCall::Read).
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunRead<'a> {
    pub(crate) from: RaftId,
    pub(crate) request: RequestNumber,
    pub(crate) key: &'a Key,
    pub(crate) token: Option<Token>,
    pub(crate) awaits_witness: bool,
}

impl Service {
    /// Answers with the record of a job. `now` is the cluster time. There is no answer until the members have
    /// handed over their records.
    ///
    /// The answer to a holder needs no quorum round: a table that contains the grant also contains every record
    /// from before it.
    pub(crate) fn read_run(&mut self, read: RunRead<'_>, now: WallTime, actions: &mut Actions) {
        let is_holder = |token| {
            let holder = self.table.holder(token);
            holder.is_some_and(|(key, holder)| key == read.key && holder.owner == read.from)
        };
        if !self.table.is_handed_over() || !read.token.is_none_or(is_holder) {
            return;
        }

        let state = RunState {
            record: self.table.run_record(read.key).unwrap_or_default(),
            forgotten: self.table.runs().forgotten(),
            began: self.creation_time().min(now),
            now,
        };
        let reply = LockReply::RunRead {
            request: read.request,
            state: Box::new(state),
        };

        if let Some(token) = read.token
            && read.awaits_witness
            && self.limits.needs_mandate
        {
            // A new leader may not have compared the records yet.
            self.on_runs_recorded();
            if self.stored_runs.are_outdated || !self.has_own_record() {
                let held = HeldReply {
                    to: read.from,
                    reply,
                    is_carried: false,
                };
                self.stored_runs.held_back.entry(token).or_insert(held);
                return;
            }
        }
        actions.reply(read.from, reply);
    }

    /// Returns when this replica's group was created, which is the time that its tokens started from.
    pub(crate) fn creation_time(&self) -> WallTime {
        WallTime::from_unix_micros(self.raft.bootstrap().map_or(0, |bootstrap| bootstrap.token_base))
    }

    /// Answers with up to `pages` pages of the records, and at least one. There is no answer until the members have
    /// handed over their records. No lease depends on the answer, so it does not wait for a quorum round.
    pub(crate) fn list_runs(
        &mut self,
        now: Instant,
        from: RaftId,
        request: RequestNumber,
        after: Option<&Key>,
        pages: u8,
        actions: &mut Actions,
    ) {
        let Some(serving) = self.serving.as_mut().filter(|_| self.table.is_handed_over()) else {
            return;
        };
        let answer = serving.leases.next_answer(now);

        let mut records = self.table.runs().after(after).peekable();
        for index in 0..pages.max(1) {
            let runs = RunBatch::fill(None, &mut records).records;
            let has_more = records.peek().is_some() && index + 1 < pages;
            let part = PagePart {
                answer,
                index,
                has_more,
            };
            actions.reply(from, LockReply::RunsListed { request, runs, part });

            if !has_more {
                return;
            }
        }
    }

    /// Appends a client's records, unless the table already has them. `now` is the cluster time. A group
    /// accepts records even during its grace.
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
            actions.reply(owner, LockReply::Recorded { number });
        } else {
            let change = Change::Record {
                owner,
                number,
                room: self.limits.room_for_runs(),
                batch,
            };
            self.propose(change);
        }
    }

    /// Returns whether this leader knows the records that earlier groups have left in the witness. Every
    /// witness record of its own group carries them.
    pub(crate) fn may_end_handover(&self) -> bool {
        !self.limits.needs_mandate || self.has_own_record()
    }

    /// Appends the records stored in the witness and the `forgotten` mark, followed by the entry stating that
    /// every member has handed over its records or failed.
    pub(crate) fn end_handover(&mut self, mut forgotten: Option<WallTime>) {
        let stored: Vec<_> = self.runs_in_witness().collect();
        let mut stored = stored.into_iter().peekable();
        while stored.peek().is_some() || forgotten.is_some() {
            let change = Change::Record {
                owner: self.raft.id(),
                // No client waits for this number.
                number: 0,
                room: self.limits.room_for_runs(),
                batch: RunBatch::fill(forgotten.take(), &mut stored),
            };
            self.propose(change);
        }

        self.propose(Change::HandedOver);
    }

    fn runs_in_witness(&self) -> impl Iterator<Item = (Key, RunRecord)> {
        self.witness.record().into_iter().flat_map(|record| record.runs())
    }

    /// Returns the latest run that a write has left out of the witness.
    pub(crate) fn forgotten_by_witness(&self) -> Option<WallTime> {
        self.witness.record()?.forgotten()
    }

    /// Returns the records for the next write to the witness.
    pub(super) fn carried_runs(&self) -> Carried {
        Carried::new(
            self.table.runs(),
            self.runs_in_witness(),
            self.forgotten_by_witness(),
        )
    }

    /// Notes that the table's records have changed.
    pub(super) fn on_runs_recorded(&mut self) {
        // A comparison encodes hundreds of records. Once a write is due, the one after that write is enough.
        if !self.stored_runs.are_outdated {
            self.compare_runs();
        }
    }

    /// Compares the records in the table with those in the witness, after either has changed.
    pub(super) fn compare_runs(&mut self) {
        let Some(record) = self.witness.record().filter(|_| self.raft.leadership().is_some()) else {
            self.stored_runs = StoredRuns::default();
            return;
        };

        let Carried { text, is_full } = self.carried_runs();
        self.stored_runs.are_outdated = text != record.runs;
        self.stored_runs.is_full = is_full;
    }

    /// Returns whether this leader has a job record that the witness lacks.
    pub(crate) fn has_unwritten_runs(&self) -> bool {
        self.stored_runs.are_outdated && self.has_own_record()
    }

    /// Returns whether a holder is waiting until the witness has its job's record.
    pub(crate) fn has_awaited_runs(&self) -> bool {
        !self.stored_runs.held_back.is_empty()
    }

    /// Returns whether this leader has more jobs than fit into the witness record.
    pub(crate) const fn has_too_many_jobs(&self) -> bool {
        self.stored_runs.is_full
    }

    /// Returns each job's record in key order, merged from every source that this process has.
    pub(crate) fn local_runs<'a>(
        &'a self,
        client: &'a Client,
    ) -> impl Iterator<Item = (Key, RunRecord)> + 'a {
        let mut stored = Runs::default();
        for (key, record) in self.runs_in_witness() {
            stored.insert(&key, &record, usize::MAX);
        }

        let mut last = None;
        core::iter::from_fn(move || {
            let sources = [self.table.runs(), client.known_runs(), &stored];
            let firsts = sources.map(|runs| runs.after(last.as_ref()).next());
            let key = firsts.into_iter().flatten().map(|(key, _)| key).min()?;
            let record = sources
                .into_iter()
                .filter_map(|runs| runs.get(&key))
                .max()?
                .clone();

            last = Some(key.clone());
            Some((key, record))
        })
    }

    /// Returns all records that this replica has. Those in unapplied entries count too: the run has finished,
    /// whether or not its entry is ever committed, and a follower only learns of a commit from the next
    /// message.
    pub(crate) fn known_runs(&self) -> Vec<RunBatch> {
        let mut batches = Vec::from([self.table.runs().to_batch()]);
        let Some(log) = self.raft.log() else {
            return batches;
        };

        let mut unapplied = self.batch().to_vec();
        for (index, entry) in log.iter() {
            if index > self.raft.applied()
                && let Command::Data(data) = &entry.command
            {
                unapplied.extend(Change::from_entry(data).unwrap_or_default());
            }
        }

        for change in unapplied {
            if let Change::Record { batch, .. } = change {
                batches.push(batch);
            }
        }
        batches
    }
}
