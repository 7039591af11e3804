//! Starting a group (docs/design/safety.md): votes from replicas with empty logs, and the new log's first
//! entry.

use super::{GroupState, Leadership, Observations, RaftRole, Replica};
use crate::base::{GroupId, Instant, RaftId};
use crate::log::debug;
use crate::raft::entry::{Bootstrap, Command, Entry, Founders, MAX_TOKEN_BASE, Term};
use crate::raft::message::{Envelope, Message};
use crate::raft::seats::Seats;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The bootstrap attempts of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Candidacy {
    /// The number of attempts so far.
    attempt: u64,
    /// The other replicas that voted for the current attempt, with their floors. `None` if this replica is
    /// not a candidate.
    votes: Option<BTreeMap<RaftId, u64>>,
}

/// The reason why a group was not created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BootstrapError {
    /// This replica is not a bootstrap candidate, or has too few votes.
    TooFewVotes,
    /// A floor is so high that the new group would run out of tokens.
    TokensExhausted,
}

impl Candidacy {
    pub(super) const fn new() -> Self {
        Self {
            attempt: 0,
            votes: None,
        }
    }

    /// Returns the number of the current attempt and its voters, or `None` if this replica is not a
    /// candidate.
    pub fn current(&self) -> Option<(u64, impl Iterator<Item = RaftId> + '_)> {
        let votes = self.votes.as_ref()?;
        Some((self.attempt, votes.keys().copied()))
    }

    /// Returns the other replicas that have voted for the current attempt.
    pub(crate) fn voters(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.votes.iter().flat_map(BTreeMap::keys).copied()
    }
}

impl Replica {
    /// Returns whether this replica may join a group: it is not an observer and has no group yet.
    pub(super) const fn may_join_group(&self) -> bool {
        self.eligible && self.state.is_none()
    }

    /// Becomes the candidate for a new group. Returns `false` if this replica is an observer or has a group,
    /// or if the seats are not fixed.
    pub fn start_bootstrap(&mut self) -> bool {
        if !self.may_join_group() || !self.rules.has_fixed_seats() {
            return false;
        }

        self.candidacy.attempt = self.candidacy.attempt.saturating_add(1);
        self.candidacy.votes = Some(BTreeMap::new());
        true
    }

    /// Gives up the current attempt.
    pub fn withdraw(&mut self) {
        self.candidacy.votes = None;
    }

    /// Requests a replica's vote, or reminds it that the candidate is still alive.
    pub fn request_bootstrap_vote(&self, to: RaftId, out: &mut Vec<Envelope>) {
        if self.candidacy.votes.is_some() && to != self.raft_id {
            self.send_to(self.proposed_group(), to, Message::BootstrapRequest, out);
        }
    }

    /// Removes the vote of a replica that has been silent for too long.
    pub fn remove_vote(&mut self, voter: RaftId) {
        if let Some(votes) = &mut self.candidacy.votes {
            votes.remove(&voter);
        }
    }

    const fn proposed_group(&self) -> GroupId {
        GroupId {
            creator: self.raft_id,
            attempt: self.candidacy.attempt,
        }
    }

    /// **SAFETY (fresh voters)** Votes for a bootstrap candidate only if this replica's log is empty.
    pub(super) fn on_bootstrap_request(
        &mut self,
        group: GroupId,
        from: RaftId,
        observed: Observations,
        out: &mut Vec<Envelope>,
    ) {
        if !self.eligible || self.state.is_some() || !observed.fresh || group.creator != from {
            debug!(
                "raft",
                ?from,
                eligible = self.eligible,
                has_group = self.state.is_some(),
                is_free = observed.fresh,
                "refusing a bootstrap vote"
            );
            return;
        }

        // Voting for another candidate ends this replica's own candidacy.
        let floor = self.floor();
        self.withdraw();
        self.send_to(group, from, Message::BootstrapVote { floor }, out);
    }

    pub(super) fn on_bootstrap_vote(&mut self, group: GroupId, from: RaftId, floor: u64) {
        if group != self.proposed_group() {
            return;
        }
        let Some(votes) = &mut self.candidacy.votes else {
            return;
        };

        // With named voters, each name gets one vote, even if a restart has left two replicas that claim it.
        let is_rival = |voter: &RaftId| *voter != from && self.rules.have_same_name(*voter, from);
        if votes.keys().any(is_rival) || is_rival(&self.raft_id) {
            return;
        }

        votes.insert(from, floor);
    }

    /// Creates the group if this candidate has a vote for each founder, its own included. Its token base is
    /// `floor`, or the highest floor of this replica and of its voters if that is higher.
    ///
    /// **SAFETY (bootstrap seats)** The seats go to this replica and to at most N - 1 of its voters.
    ///
    /// # Errors
    /// Returns a [`BootstrapError`] and leaves the replica unchanged.
    pub fn create_group(
        &mut self,
        now: Instant,
        floor: u64,
        founders: Founders,
        out: &mut Vec<Envelope>,
    ) -> Result<GroupId, BootstrapError> {
        let Some(votes) = &self.candidacy.votes else {
            return Err(BootstrapError::TooFewVotes);
        };
        if self.state.is_some() || votes.len() + 1 < founders.count(&self.rules) {
            return Err(BootstrapError::TooFewVotes);
        }

        let seats: Seats = core::iter::once(self.raft_id)
            .chain(votes.keys().copied())
            .take(self.rules.seats())
            .collect();
        let token_base = self.token_base(floor)?;
        let bootstrap = Bootstrap {
            group: self.proposed_group(),
            seats,
            token_base,
            founders,
        };

        Ok(self.begin_group(now, bootstrap, out))
    }

    /// Returns the id of a group that this process would create alone, after abandoning its current group if
    /// it has one.
    pub fn next_group(&self, attempt: u64) -> GroupId {
        let creator = RaftId {
            generation: self.raft_id.generation + u32::from(self.state.is_some()),
            ..self.raft_id
        };
        GroupId { creator, attempt }
    }

    /// Creates a group whose only seat is this replica. It needs no votes. Returns `false` if the seats are
    /// fixed, if this replica has a group, or if `group` names another creator.
    pub fn create_alone(
        &mut self,
        now: Instant,
        group: GroupId,
        token_base: u64,
        out: &mut Vec<Envelope>,
    ) -> bool {
        let bootstrap = Bootstrap {
            group,
            seats: core::iter::once(self.raft_id).collect(),
            token_base,
            founders: Founders::Quorum,
        };
        if !self.may_join_group() || self.rules.has_fixed_seats() || !bootstrap.is_valid(&self.rules) {
            return false;
        }

        self.begin_group(now, bootstrap, out);
        true
    }

    /// Stores the first entry of a new group, and becomes its leader.
    fn begin_group(&mut self, now: Instant, bootstrap: Bootstrap, out: &mut Vec<Envelope>) -> GroupId {
        let group = bootstrap.group;
        let entry = Entry {
            term: 1,
            command: Command::Bootstrap(bootstrap.clone()),
        };

        // The creator leads term 1 without an election.
        let mut state = GroupState::new(bootstrap, 1, now);
        state.log.append(entry);
        state.role = RaftRole::Leader(Leadership::new(1, &state.seats, self.raft_id, 0));

        self.withdraw();
        self.incoming = None;
        self.state = Some(state);

        // If the quorum is one, the entry commits without any reply.
        self.heartbeat(out);
        self.advance_commit();
        group
    }

    /// Returns the highest floor of this replica and of its voters.
    fn highest_floor(&self) -> u64 {
        let floors = self.candidacy.votes.iter().flat_map(BTreeMap::values);
        floors.copied().fold(self.floor, u64::max)
    }

    /// **SAFETY (tokens across groups)** Returns the token base of a new group: no known floor is higher.
    ///
    /// # Errors
    /// [`BootstrapError::TokensExhausted`] if the base would leave too few tokens.
    pub fn token_base(&self, floor: u64) -> Result<u64, BootstrapError> {
        let base = floor.max(self.highest_floor());
        if base > MAX_TOKEN_BASE {
            return Err(BootstrapError::TokensExhausted);
        }
        Ok(base)
    }

    /// Joins a group through the first entries of its log, or through a snapshot.
    ///
    /// **SAFETY (empty log)** Only an empty log accepts a `Bootstrap`. In the first term, only the group's
    /// creator can send it.
    pub(super) fn join_group(
        &mut self,
        now: Instant,
        envelope: &Envelope,
        restore: impl FnOnce(&Bootstrap, &[u8]) -> bool,
        out: &mut Vec<Envelope>,
    ) {
        let Envelope { group, from, .. } = *envelope;
        match &envelope.message {
            Message::Append {
                term, prev, entries, ..
            } => {
                let bootstrap = match entries.first().map(|entry| &entry.command) {
                    Some(Command::Bootstrap(bootstrap)) if prev.index == 0 => bootstrap,
                    _ => {
                        // The leader assumes that this log has entries. Ask it to start from the beginning.
                        self.send_to(group, from, empty_log_reply(*term), out);
                        return;
                    }
                };

                let has_valid_sender = *term > 1 || from == group.creator;
                if bootstrap.group != group || !bootstrap.is_valid(&self.rules) || !has_valid_sender {
                    return;
                }

                // From here on, the message is handled like any other `Append`.
                self.withdraw();
                self.incoming = None;
                self.state = Some(GroupState::new(bootstrap.clone(), *term, now));
                self.on_append(from, &envelope.message, out);
            }
            Message::Snapshot { .. } => self.on_first_snapshot(now, envelope, restore, out),
            _ => {}
        }
    }
}

/// Returns the reply that tells a leader that this replica's log is empty.
///
/// **SAFETY (rounds)** Its round is 0, so it counts towards no quorum round. A replica that does not hold the
/// group's `Bootstrap` may still join another group.
pub(super) const fn empty_log_reply(term: Term) -> Message {
    Message::AppendReply {
        term,
        index: 0,
        matched: false,
        round: 0,
    }
}
