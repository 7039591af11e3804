//! The history of one group, pieced together from all its replicas: leaders, votes, the entries of every log,
//! and which of them are committed.

mod append;
mod leases;
mod queues;
#[cfg(test)]
pub(super) mod tests;

use super::view::{ReplicaRole, ReplicaSummary, View};
use quorate_core::internal::{GroupId, RaftId};
use quorate_core::locks::{Change, Key, Table};
use quorate_core::raft::{Bootstrap, Command, Index, Position, SeatChange, Seats, Term};
use quorate_core::{Duration, Instant, LockMode};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

pub(in crate::checkers) use leases::{Lease, LeaseEnd};
use queues::Queues;

/// A group's settings, taken from its creator. All members must agree on them.
#[derive(Clone, Copy, Debug)]
pub(in crate::checkers) struct Rules {
    pub(super) mode: LockMode,
    /// The fixed number of seats, or 0 if the seats follow the number of replicas.
    pub(super) seats: usize,
    /// Time that a group waits before it grants locks.
    pub(in crate::checkers) grace: Duration,
}

impl Rules {
    pub(super) const fn is_fixed(&self) -> bool {
        self.seats > 0
    }

    pub(super) fn quorum(&self, seats: &Seats) -> usize {
        self.seats.max(seats.len()) / 2 + 1
    }

    /// Returns how many seats may be filled. A group without fixed seats has at most `limit`.
    fn allowed_seats(&self, limit: u8) -> RangeInclusive<usize> {
        let most = if self.is_fixed() { self.seats } else { limit.into() };
        self.seats / 2 + 1..=most
    }
}

/// An instant, both in true time and on the local host's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) now: Instant,
    pub(super) local: Instant,
}

/// A rare situation, for the coverage counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RareEvent {
    Elected,
    Opened,
    SeatEmptied,
    SeatFilled,
    SnapshotInstalled,
    Compacted,
    Truncated,
    LeaseExpired,
    WaiterDropped,
}

/// The first and last token that a group has granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::checkers) struct TokenRange {
    pub(super) first: u64,
    pub(super) last: u64,
}

/// The changes found by comparing a replica with its previous state.
#[derive(Debug, Default)]
pub(super) struct ReplicaDiff {
    /// Replicas that were given a seat.
    pub(super) filled: Vec<RaftId>,
    /// Whether this is the first time that some entry was seen to be committed.
    pub(super) committed: bool,
    /// If the leader appended `Open`, the instant since which its clock must have been within the drift
    /// bound.
    pub(super) opened_since: Option<Instant>,
    pub(super) rare_events: Vec<RareEvent>,
}

/// An entry that at least one replica has stored.
#[derive(Debug)]
struct StoredEntry {
    command: Command,
    /// The term of the preceding entry.
    before: Term,
    appended: Instant,
    holders: Vec<RaftId>,
}

/// State of the replicated state machine after a committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct State {
    is_open: bool,
    counter: u64,
    /// Index of its seats in [`Ledger::seats`].
    seats: usize,
}

#[derive(Debug)]
struct CommittedEntry {
    term: Term,
    /// The term of the first replica that was seen to know of the commit. The entry was committed in this
    /// term or an earlier one.
    known_term: Term,
    state: State,
}

/// Everything that has been observed of one group.
#[derive(Debug)]
pub(in crate::checkers) struct Ledger {
    pub(in crate::checkers) group: GroupId,
    pub(super) bootstrap: Bootstrap,
    pub(in crate::checkers) rules: Rules,
    pub(in crate::checkers) created: Instant,
    /// The lower bound on its first token that the creator's wall clock implies.
    pub(super) wall_base: u64,
    /// The lower bound on its first token that its voters' floors imply.
    pub(super) known_floor: u64,
    /// The witness's ceiling puts it above the tokens of all groups that were created from this instant on.
    /// `None` without a witness, or if the record was ever deleted.
    pub(super) ceiling_since: Option<Instant>,
    leaders: BTreeMap<Term, RaftId>,
    votes: BTreeMap<(Term, RaftId), RaftId>,
    entries: BTreeMap<(Index, Term), StoredEntry>,
    committed: Vec<CommittedEntry>,
    seats: Vec<Seats>,
    /// When each replica joined the group.
    joined: BTreeMap<RaftId, Moment>,
    /// When the newest committed entry was appended.
    pub(super) newest_entry: Instant,
    /// When the newest completed quorum round began.
    pub(super) newest_round: Instant,
    /// `None` until the group grants a lock.
    pub(in crate::checkers) tokens: Option<TokenRange>,
    /// When it last granted a lock.
    pub(in crate::checkers) last_grant: Instant,
    /// The locks after the last committed entry.
    table: Table,
    /// Every lease that was ever granted, by token.
    leases: BTreeMap<u64, Lease>,
    /// When the holders or waiters of each lock last changed.
    changed: BTreeMap<Key, Instant>,
    queues: Queues,
    /// Whether the leader that opened the group had a clock within the drift bound while it waited.
    pub(in crate::checkers) opened_in_time: bool,
}

impl Ledger {
    /// Creates the ledger from the creator's state directly after the bootstrap.
    ///
    /// The creator must lead and have a seat, and between a quorum and all of the seats must be filled.
    pub(super) fn new(view: &View<'_>, rules: Rules, now: Instant) -> Result<Self, String> {
        let group = view.group;
        let bootstrap = view.bootstrap;
        check!(
            CreatorLeadsFirst,
            view.summary.raft_id == group.creator && view.summary.leads(),
            "{} belongs to the group {group}, which {} never created",
            view.summary.raft_id,
            group.creator
        )?;
        check!(
            OneBootstrapPerGroup,
            bootstrap.group == group,
            "the group {group} begins with the entry of {}",
            bootstrap.group
        )?;

        let count = bootstrap.seats.len();
        let allowed = rules.allowed_seats(1);
        check!(
            SeatsAreInRange,
            allowed.contains(&count),
            "the group {group} is created with {count} seats: must be {} to {}",
            allowed.start(),
            allowed.end()
        )?;
        check!(
            CreatorLeadsFirst,
            bootstrap.seats.contains(group.creator),
            "the creator of the group {group} has no seat in it"
        )?;

        Ok(Self {
            table: Table::new(bootstrap.token_base),
            group,
            bootstrap: bootstrap.clone(),
            rules,
            created: now,
            wall_base: 0,
            known_floor: 0,
            ceiling_since: None,
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            entries: BTreeMap::new(),
            committed: Vec::new(),
            seats: vec![bootstrap.seats.clone()],
            joined: BTreeMap::new(),
            newest_entry: Instant::ZERO,
            newest_round: Instant::ZERO,
            tokens: None,
            last_grant: Instant::ZERO,
            leases: BTreeMap::new(),
            changed: BTreeMap::new(),
            queues: Queues::default(),
            opened_in_time: true,
        })
    }

    /// Returns whether its `Bootstrap` was committed.
    pub(in crate::checkers) fn is_bootstrapped(&self) -> bool {
        !self.committed.is_empty()
    }

    /// Compares a changed replica with its previous state `before`, which may belong to another group.
    pub(super) fn check_replica(
        &mut self,
        at: Moment,
        before: &ReplicaSummary,
        view: &View<'_>,
    ) -> Result<ReplicaDiff, String> {
        let mut diff = ReplicaDiff::default();
        let summary = &view.summary;

        // The previous state is irrelevant if the replica has only just joined this group.
        let is_same_replica = before.group == summary.group && before.raft_id == summary.raft_id;
        let before = is_same_replica.then_some(before);

        check!(
            OneBootstrapPerGroup,
            *view.bootstrap == self.bootstrap,
            "{} has another bootstrap entry of the group {}",
            summary.raft_id,
            self.group
        )?;
        self.joined.entry(summary.raft_id).or_insert(at);

        // The order matters: votes and entries must be on record before the leader and commit checks count
        // them.
        self.check_vote(summary)?;
        self.check_log(at, before, view, &mut diff)?;
        if before.is_none_or(|before| before.last != summary.last) {
            check_seats(view)?;
        }
        if summary.leads() {
            self.check_leader(view, &mut diff)?;
        }
        self.check_commit(at, before, view, &mut diff)?;
        self.check_state(before, view)?;
        self.check_candidate(view)?;

        Ok(diff)
    }

    fn check_vote(&mut self, summary: &ReplicaSummary) -> Result<(), String> {
        let Some(vote) = summary.vote else { return Ok(()) };
        let first = *self.votes.entry((summary.term, summary.raft_id)).or_insert(vote);
        check!(
            OneVotePerTerm,
            first == vote,
            "{} votes for {vote} in term {}, in which it has voted for {first}",
            summary.raft_id,
            summary.term
        )
    }

    fn check_leader(&mut self, view: &View<'_>, diff: &mut ReplicaDiff) -> Result<(), String> {
        let raft_id = view.summary.raft_id;
        let term = view.summary.term;
        check!(
            OnlySeatsLead,
            view.seats.contains(raft_id),
            "{raft_id} leads the group {} without a seat",
            self.group
        )?;

        if let Some(&leader) = self.leaders.get(&term) {
            return check!(
                OneLeaderPerTerm,
                leader == raft_id,
                "{raft_id} and {leader} both lead the group {} in term {term}",
                self.group
            );
        }
        self.leaders.insert(term, raft_id);

        // The creator leads the first term without an election.
        if term == 1 && raft_id == self.group.creator {
            return Ok(());
        }
        diff.rare_events.push(RareEvent::Elected);
        self.check_election(view)
    }

    /// Checks that a newly elected leader has a quorum of votes and every committed entry.
    fn check_election(&self, view: &View<'_>) -> Result<(), String> {
        let raft_id = view.summary.raft_id;
        let term = view.summary.term;

        let voted = |&seat: &RaftId| self.votes.get(&(term, seat)) == Some(&raft_id);
        let votes = view.seats.iter().filter(voted).count();
        let quorum = self.rules.quorum(view.seats);
        check!(
            LeaderHasVotes,
            votes >= quorum,
            "{raft_id} leads in term {term} by the votes of {votes} seats: a quorum is {quorum}"
        )?;

        // Every later leader has the entries committed in earlier terms (Ongaro 2014, section 3.6.3).
        let last_committed = self
            .committed
            .iter()
            .rposition(|committed| committed.known_term < term);
        let Some(last_committed) = last_committed else {
            return Ok(());
        };
        let index = last_committed as Index + 1;
        let expected = self.committed[last_committed].term;
        let has_entry = view.summary.base.index > index || view.term(index) == Some(expected);
        check!(
            LeaderHasCommittedEntries,
            has_entry,
            "{raft_id} leads in term {term} without entry {index} of term {expected}, which was committed"
        )
    }

    fn check_commit(
        &mut self,
        at: Moment,
        before: Option<&ReplicaSummary>,
        view: &View<'_>,
        diff: &mut ReplicaDiff,
    ) -> Result<(), String> {
        let summary = &view.summary;
        let known = before.map_or(0, |before| before.commit);
        check!(
            CommitIsInLog,
            summary.commit <= summary.last.index,
            "the commit index of {} is {}, but its log ends at {}",
            summary.raft_id,
            summary.commit,
            summary.last.index
        )?;

        // A leader may commit and compact many entries in one input, so some commits are never observed.
        for entry in self.unobserved_commits(view)? {
            self.commit_entry(at, entry.index, entry.term, view, diff)?;
        }

        for index in known + 1..=summary.commit {
            // An entry without a term exists only in the snapshot.
            let Some(term) = view.term(index) else {
                continue;
            };

            if let Some(committed) = self.committed.get(index as usize - 1) {
                let expected = committed.term;
                check!(
                    CommittedEntriesStay,
                    term == expected,
                    "entry {index} was committed with term {expected}, but {} committed that of term {term}",
                    summary.raft_id
                )?;
                continue;
            }

            self.commit_entry(at, index, term, view, diff)?;
        }
        Ok(())
    }

    /// Returns the entries in a replica's snapshot whose commit is not on record, oldest first.
    ///
    /// Several terms can have an entry at one index, and the latest is not always the one that survives (Ongaro
    /// 2014, figure 3.7). So this follows each entry's predecessor back from the end of the snapshot.
    fn unobserved_commits(&self, view: &View<'_>) -> Result<Vec<Position>, String> {
        let mut entries = Vec::new();
        let Position { mut term, mut index } = view.summary.base;

        while index > self.committed.len() as Index {
            let stored = require!(
                SnapshotIsCommitted,
                self.entries.get(&(index, term)),
                "the snapshot of {} covers entry {index}, which was never committed",
                view.summary.raft_id
            )?;
            entries.push(Position { term, index });
            term = stored.before;
            index -= 1;
        }

        // The chain has to lead back to the last entry on record, if it has any links.
        if let Some(last) = self.committed.last().filter(|_| !entries.is_empty()) {
            check!(
                CommittedEntriesStay,
                term == last.term,
                "entry {index} was committed with term {}, but the snapshot of {} covers that of term {term}",
                last.term,
                view.summary.raft_id
            )?;
        }

        entries.reverse();
        Ok(entries)
    }

    /// Records the first observed commit of an entry, which a quorum of seats must have stored.
    fn commit_entry(
        &mut self,
        at: Moment,
        index: Index,
        term: Term,
        view: &View<'_>,
        diff: &mut ReplicaDiff,
    ) -> Result<(), String> {
        let stored = require!(
            CommitIsInLog,
            self.entries.get_mut(&(index, term)),
            "entry {index} of term {term} is committed, but no replica has it"
        )?;

        // A follower that commits on its own may store, commit and compact an entry in one input.
        if index <= view.summary.base.index && !stored.holders.contains(&view.summary.raft_id) {
            stored.holders.push(view.summary.raft_id);
        }

        let stored = &self.entries[&(index, term)];
        self.check_commit_quorum(index, term, &stored.holders, view)?;

        // Apply the entry to the ledger's own copy of the state machine.
        let mut state = match self.committed.last() {
            Some(last) => last.state,
            None => State {
                is_open: false,
                counter: self.bootstrap.token_base,
                seats: 0,
            },
        };
        let appended = stored.appended;
        match stored.command {
            Command::Bootstrap(_) | Command::Noop => {}
            Command::Seat(change) => {
                let mut seats = self.seats[state.seats].clone();
                seats.apply(change);
                self.seats.push(seats);
                state.seats = self.seats.len() - 1;
            }
            Command::Open => state.is_open = true,
            Command::Data(ref data) => {
                let changes = require!(
                    LogIsWellFormed,
                    Change::from_entry(data),
                    "entry {index} is malformed"
                )?;
                for change in changes {
                    let expired_by = match change {
                        Change::Expire { .. } => self.leaders.get(&term).copied(),
                        _ => None,
                    };
                    let end = LeaseEnd {
                        at: appended,
                        committed_at: at.now,
                        expired_by,
                    };
                    self.apply_change(Position { term, index }, &change, end, &state, diff)?;
                    state.counter = self.table.last_token();
                }
            }
        }

        self.newest_entry = self.newest_entry.max(appended);
        self.committed.push(CommittedEntry {
            term,
            known_term: view.summary.term,
            state,
        });
        diff.committed = true;
        Ok(())
    }

    /// Checks that the replicas that have stored a committed entry make up a quorum.
    fn check_commit_quorum(
        &self,
        index: Index,
        term: Term,
        holders: &[RaftId],
        view: &View<'_>,
    ) -> Result<(), String> {
        let count_seated = |seats: &Seats| holders.iter().filter(|&&holder| seats.contains(holder)).count();

        // A seat change takes effect as soon as it is appended, so the commit may have been counted with
        // earlier seats. Undo the later changes, newest first, until the holders form a quorum.
        let mut seats = view.seats.clone();
        for later in (index + 1..=view.summary.last.index).rev() {
            if count_seated(&seats) >= self.rules.quorum(&seats) {
                break;
            }
            if let Some(entry) = view.log.entry(later)
                && let Command::Seat(change) = entry.command
            {
                seats.apply(match change {
                    SeatChange::Fill(raft_id) => SeatChange::Empty(raft_id),
                    SeatChange::Empty(raft_id) => SeatChange::Fill(raft_id),
                });
            }
        }

        let seated = count_seated(&seats);
        let quorum = self.rules.quorum(&seats);
        check!(
            CommitNeedsQuorum,
            seated >= quorum,
            "entry {index} of term {term} is committed by {seated} seats: a quorum is {quorum}"
        )
    }

    /// Checks that a replica's state follows from the committed entries.
    fn check_state(&self, before: Option<&ReplicaSummary>, view: &View<'_>) -> Result<(), String> {
        let applied = view.summary.applied;
        let decisions = view.decisions;
        if before.is_some_and(|before| before.applied == applied) {
            return Ok(());
        }

        let Some(committed) = (applied as usize)
            .checked_sub(1)
            .and_then(|at| self.committed.get(at))
        else {
            return check!(
                StateFollowsLog,
                applied == 0,
                "{} has applied entry {applied}, which is not committed",
                view.summary.raft_id
            );
        };

        let State {
            is_open,
            counter,
            seats,
        } = committed.state;
        let is_same = (decisions.is_open, view.table.last_token()) == (is_open, counter)
            && decisions.seats == self.seats[seats];
        check!(
            StateFollowsLog,
            is_same,
            "the state of {} after entry {applied} does not follow from the log: open {}, counter {}, \
             {} seats; expected {is_open}, {counter}, {}",
            view.summary.raft_id,
            decisions.is_open,
            view.table.last_token(),
            decisions.seats.len(),
            self.seats[seats].len()
        )?;

        self.check_table(before, view)
    }

    /// Compares a replica's lock table with the ledger's from time to time.
    fn check_table(&self, before: Option<&ReplicaSummary>, view: &View<'_>) -> Result<(), String> {
        let applied = view.summary.applied;

        // Comparing tables is slow, and a difference persists. So compare after every snapshot, and otherwise
        // only once per as many entries as there are locks.
        let step = 8 + self.table.lock_count() as Index;
        let is_due = before
            .is_none_or(|before| before.base != view.summary.base || before.applied / step < applied / step);
        // The ledger keeps only the table after the last committed entry.
        if !is_due || applied as usize != self.committed.len() {
            return Ok(());
        }

        let raft_id = view.summary.raft_id;
        check!(
            TableFollowsLog,
            *view.table == self.table,
            "the locks of {raft_id} after entry {applied} do not follow from the log"
        )?;

        // A leader rarely sends a snapshot, so most states of a table would otherwise never be encoded.
        let is_restorable = || Table::restore(0, &view.table.save()).as_ref() == Some(view.table);
        check!(
            SnapshotRestoresTable.unless(view.summary.role != ReplicaRole::Leader),
            is_restorable(),
            "a snapshot does not restore the locks of {raft_id} after entry {applied}"
        )
    }

    fn check_candidate(&self, view: &View<'_>) -> Result<(), String> {
        let unseated =
            view.summary.role == ReplicaRole::Candidate && !view.seats.contains(view.summary.raft_id);
        check!(
            OnlySeatsLead,
            !unseated,
            "{} stands for election in the group {} without a seat",
            view.summary.raft_id,
            self.group
        )
    }
}

/// Checks that the current seats follow from the whole log, that is, from the seats after the last applied
/// entry plus all later changes.
fn check_seats(view: &View<'_>) -> Result<(), String> {
    let mut seats = view.decisions.seats.clone();
    let unapplied = view.summary.applied + 1..=view.summary.last.index;
    for entry in unapplied.filter_map(|index| view.log.entry(index)) {
        if let Command::Seat(change) = entry.command {
            seats.apply(change);
        }
    }

    check!(
        SeatsFollowLog,
        *view.seats == seats,
        "the seats of {} do not follow from its log: {:?}, expected {seats:?}",
        view.summary.raft_id,
        view.seats
    )
}
