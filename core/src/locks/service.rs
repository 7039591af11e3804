//! The lock service of one node: a Raft replica, the table that it replicates, and the leases while it leads.

mod runs;
#[cfg(test)]
mod tests;
mod witness;

use super::ages::Ages;
use super::call::{Grant, LockCall, LockReply};
use super::change::{Change, Effect};
use super::lease::{LeaseContext, Leases, LogState};
use super::limits::LockLimits;
use super::mandate::WitnessState;
use super::table::Table;
use super::{Actions, tokens};
use crate::base::{GroupId, Instant, NodeId, RaftId, WallTime};
use crate::raft::{Bootstrap, BootstrapError, Envelope, Flow, Leadership, Observations, Replica, Term};
use crate::wire::Wire as _;
use alloc::boxed::Box;
use alloc::vec::Vec;
use runs::StoredRuns;

/// The lock service of one node.
///
/// It is a plain value without timers, so the exhaustive search runs the same code as a node. Every change of its
/// replica goes through it, and it applies the committed entries before it returns.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Service {
    raft: Replica,
    limits: LockLimits,
    /// The group that `table` belongs to.
    group: Option<GroupId>,
    table: Table,
    ages: Ages,
    /// **SAFETY (own term)** The leases and their term. They exist only while this replica leads and has applied an
    /// entry of its own term. No call is answered without them.
    leases: Option<(Term, Box<Leases>)>,
    witness: WitnessState,
    stored_runs: StoredRuns,
    /// The last reading of the wall clock, and its instant.
    clock: (Instant, WallTime),
}

impl Service {
    /// Creates the service for a replica without a group. `wall` is the wall clock at `now`.
    pub fn new(raft: Replica, limits: LockLimits, now: Instant, wall: WallTime) -> Self {
        Self {
            raft,
            limits,
            group: None,
            table: Table::default(),
            ages: Ages::default(),
            leases: None,
            witness: WitnessState::default(),
            stored_runs: StoredRuns::default(),
            clock: (now, wall),
        }
    }

    /// Returns the replica. [`drive`](Self::drive) changes it.
    pub const fn raft(&self) -> &Replica {
        &self.raft
    }

    /// Returns the table after the last applied entry. It is empty without a group.
    pub const fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the leases, if this replica leads and answers calls.
    pub fn leases(&self) -> Option<&Leases> {
        self.leases.as_ref().map(|(_, leases)| &**leases)
    }

    /// Returns the limits of leases and of the table.
    pub const fn limits(&self) -> LockLimits {
        self.limits
    }

    /// Returns the wall clock at `now`.
    pub(crate) fn wall(&self, now: Instant) -> WallTime {
        self.clock.1.after(now - self.clock.0)
    }

    /// Sets the wall clock at `now`.
    pub(crate) const fn set_wall(&mut self, now: Instant, wall: WallTime) {
        self.clock = (now, wall);
    }

    /// Lets the replica take a step, such as a campaign or a heartbeat, and applies the consequences.
    pub fn drive<T>(
        &mut self,
        now: Instant,
        actions: &mut Actions,
        step: impl FnOnce(&mut Replica, &mut Vec<Envelope>) -> T,
    ) -> T {
        let result = step(&mut self.raft, &mut actions.sends);
        self.settle(now, actions);
        result
    }

    /// Sets the state of the path to a follower or learner. That commits nothing, so there are no actions.
    pub(crate) fn set_flow(&mut self, peer: RaftId, flow: Flow) {
        self.raft.set_flow(peer, flow);
    }

    /// Handles a message of another replica.
    pub fn receive(
        &mut self,
        now: Instant,
        envelope: &Envelope,
        observed: Observations,
        actions: &mut Actions,
    ) {
        self.pass_mandate_on(now, envelope, actions);
        let restore = |bootstrap: &Bootstrap, data: &[u8]| {
            let Some(table) = Table::restore(bootstrap.token_base, data) else {
                return false;
            };
            self.group = Some(bootstrap.group);
            self.ages.restore(now, &table);
            self.table = table;
            true
        };
        self.raft
            .receive(now, envelope, observed, restore, &mut actions.sends);
        self.settle(now, actions);
        self.inherit_mandate(now, envelope, actions);
    }

    /// Handles the call of a client, which may be this node's own. Calls for another group are ignored.
    pub fn handle_call(
        &mut self,
        now: Instant,
        group: GroupId,
        from: RaftId,
        call: &LockCall,
        actions: &mut Actions,
    ) {
        if self.group != Some(group) {
            return;
        }
        let Some(leadership) = self.raft.leadership() else {
            return actions.replies.push((from, LockReply::Elsewhere));
        };
        let log = LogState {
            round: leadership.round(),
            open: self.raft.is_open(),
            full: self.raft.is_full(),
        };
        self.with_leases(now, actions, |leases, cx, actions| {
            leases.handle_call(cx, from, call, log, actions)
        });
    }

    /// Records a token or token base of any group. Later groups with this node begin above it.
    pub fn record_token(&mut self, token: u64) {
        self.raft.raise_floor(tokens::floor_of_token(token));
    }

    /// Creates a group, as [`Replica::create_group`] does. Its tokens begin above the wall clock `wall`.
    ///
    /// # Errors
    /// [`BootstrapError`]; nothing has changed.
    pub fn create_group(
        &mut self,
        now: Instant,
        wall: WallTime,
        actions: &mut Actions,
    ) -> Result<GroupId, BootstrapError> {
        let floor = tokens::floor_of_clock(wall).ok_or(BootstrapError::TokensExhausted)?;
        self.drive(now, actions, |raft, out| raft.create_group(now, floor, out))
    }

    /// Returns the token base of a group that this node creates alone: above `floor`, the wall clock and its own floor.
    fn token_base(&self, wall: WallTime, floor: u64) -> Result<u64, BootstrapError> {
        let clock = tokens::floor_of_clock(wall).ok_or(BootstrapError::TokensExhausted)?;
        self.raft.token_base(floor.max(clock))
    }

    /// Creates a best-effort group, which asks neither voters nor a witness. The replica must have no group.
    ///
    /// # Errors
    /// [`BootstrapError`]; nothing has changed.
    pub(crate) fn create_best_effort_group(
        &mut self,
        now: Instant,
        actions: &mut Actions,
    ) -> Result<(), BootstrapError> {
        let base = tokens::separate_base(self.token_base(self.wall(now), 0)?, self.raft.id().node);
        let group = self.raft.next_group(1);
        let created = self.drive(now, actions, |raft, out| raft.create_alone(now, group, base, out));
        created.then_some(()).ok_or(BootstrapError::TokensExhausted)
    }

    /// Returns a new base for the tokens of this group, if the floor of this node comes from another group.
    pub(crate) fn lifted_base(&self) -> Option<u64> {
        let is_foreign = self.raft.floor() > tokens::floor_of_token(self.table.last_token());
        let base = tokens::separate_base(self.raft.floor(), self.raft.id().node);
        self.raft.token_base(base).ok().filter(|_| is_foreign)
    }

    /// Appends that all further tokens are above `floor`.
    pub(crate) fn lift_tokens(&mut self, floor: u64) {
        self.raft.propose(&Change::LiftTokens { floor }.to_entry());
    }

    /// Raises the floor of this node to that of a peer.
    pub(crate) fn raise_floor(&mut self, floor: u64) {
        self.raft.raise_floor(floor);
    }

    /// Ends expired leases, and removes waiters that have been silent for too long.
    pub fn handle_timeout(&mut self, now: Instant, actions: &mut Actions) {
        self.with_leases(now, actions, Leases::handle_timeout);
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.leases()?.poll_timeout()
    }

    /// Returns whether replies wait for a quorum round that has not begun.
    pub fn needs_round(&self) -> bool {
        self.leases().and_then(Leases::awaited_round) > self.raft.leadership().map(Leadership::round)
    }

    /// Releases all locks of a process that has left, and cancels its requests.
    pub(super) fn owner_left(&mut self, now: Instant, node: NodeId, actions: &mut Actions) {
        self.with_leases(now, actions, |leases, cx, actions| {
            leases.owner_left(cx, node, actions)
        });
    }

    /// Removes a failed process from the table, if it holds no lock and waits for none.
    pub(super) fn owner_failed(&mut self, now: Instant, node: NodeId, actions: &mut Actions) {
        self.with_leases(now, actions, |leases, cx, actions| {
            leases.owner_failed(cx, node, actions)
        });
    }

    /// Brings table and leases up to date with the replica.
    fn settle(&mut self, now: Instant, actions: &mut Actions) {
        if self.group != self.raft.group() {
            self.table = Table::new(self.raft.bootstrap().map_or(0, |bootstrap| bootstrap.token_base));
            self.ages = Ages::default();
            self.group = self.raft.group();
            self.leases = None;
        }
        if self.limits.needs_mandate {
            self.witness.notice_campaign(now, &self.raft);
        }
        self.leases
            .take_if(|(term, _)| self.raft.leadership().is_none() || *term != self.raft.term());
        if self.raft.applied() < self.raft.commit() {
            self.apply_committed(now, actions);
        }
        debug_assert_eq!(self.raft.applied(), self.raft.commit());
        self.record_token(self.table.last_token());
        if self.leases().and_then(Leases::awaited_round).is_some() {
            let round = self.raft.completed_round();
            self.with_leases(now, actions, |leases, cx, actions| {
                leases.round_completed(cx, round, actions)
            });
        }
    }

    fn apply_committed(&mut self, now: Instant, actions: &mut Actions) {
        let (term, limits) = (self.raft.term(), self.limits);
        let mandate = self.mandate(now);
        let mut effects = Vec::new();
        let mut has_runs = false;
        let last = self.raft.last().index;
        let paired_as = self.raft.paired_leader().map(|_| self.raft.id());
        while let Some(entry) = self.raft.poll_committed() {
            effects.clear();
            // `is_readable` keeps unknown changes out of the log.
            if let Some(change) = entry.data.and_then(Change::from_entry) {
                self.table.apply_into(&change, &mut effects);
                has_runs |= matches!(change, Change::Record { .. });
                if let Some(me) = paired_as {
                    reply_from_log(me, &change, &effects, actions);
                }
            }
            for effect in &effects {
                self.ages.record(now, effect);
            }
            // SAFETY (own term): a leader replies only for entries that it appended itself in the current term.
            if entry.own_term {
                let cx = LeaseContext {
                    now,
                    limits,
                    table: &self.table,
                    ages: &self.ages,
                    cap: mandate.cap(self.table.last_token()),
                    spare_tokens: mandate.spare_tokens(self.table.last_token(), last - entry.index),
                };
                let (_, leases) = self
                    .leases
                    .get_or_insert_with(|| (term, Box::new(Leases::serve(&cx))));
                for effect in &effects {
                    leases.applied(&cx, effect, actions);
                }
            }
        }
        if has_runs {
            self.compare_runs();
        }
        self.raft
            .compact(self.table.locks().len(), |buf| self.table.put(buf));
        self.with_leases(now, actions, Leases::notify_watchers);
    }

    /// Returns whether a call is an acquire that the table, as it is now, would refuse before the log.
    pub(crate) fn refuses(&self, now: Instant, from: RaftId, call: &LockCall) -> bool {
        let (
            Some(leases),
            LockCall::Acquire {
                request,
                lowest_open,
                spec,
                ..
            },
        ) = (self.leases(), call)
        else {
            return false;
        };
        let cx = LeaseContext {
            now,
            limits: self.limits,
            table: &self.table,
            ages: &self.ages,
            cap: None,
            spare_tokens: 0,
        };
        leases.denial(&cx, from, *request, *lowest_open, spec).is_some()
    }

    /// Lets the leases act, if this replica answers calls, and appends their changes.
    fn with_leases(
        &mut self,
        now: Instant,
        actions: &mut Actions,
        act: impl FnOnce(&mut Leases, &LeaseContext<'_>, &mut Actions),
    ) {
        let mandate = self.mandate(now);
        let unapplied = self.raft.last().index - self.raft.applied();
        let cx = LeaseContext {
            now,
            limits: self.limits,
            table: &self.table,
            ages: &self.ages,
            cap: mandate.cap(self.table.last_token()),
            spare_tokens: mandate.spare_tokens(self.table.last_token(), unapplied),
        };
        if let Some((_, leases)) = &mut self.leases {
            act(leases, &cx, actions);
            self.propose(actions);
        }
    }

    fn propose(&mut self, actions: &mut Actions) {
        for change in actions.changes.drain(..) {
            self.raft.propose(&change.to_entry());
        }
    }
}

/// **SAFETY (lease in the log)** Gives the client of a follower the grants and the releases in a committed entry, one round
/// trip before the replies of the leader arrive.
fn reply_from_log(me: RaftId, change: &Change, effects: &[Effect], actions: &mut Actions) {
    for effect in effects {
        match (effect, change.offer()) {
            (
                &Effect::Granted {
                    owner,
                    request,
                    token,
                    ..
                },
                Some(offer),
            ) if owner == me => {
                let grant = Grant {
                    request,
                    token,
                    sent_at: offer.sent_at,
                    lease: offer.lease,
                };
                actions.replies.push((me, LockReply::Granted(grant)));
            }
            (&Effect::Freed { owner, token, .. }, _) if owner == me => actions.confirm_release(me, token),
            _ => {}
        }
    }
}
