//! The premises of the proof in `docs/design/safety.md`, checked against the frames that each process has sent and received.
//!
//! A broken rule gives a lock two holders only after a coincidence, but its premise is false in almost every run. For
//! example, a leader that counts an answer which it never received is reported at once, whether or not another leader
//! exists. This file has the rules of consensus, and `leases.rs` those of
//! leases.

mod leases;
#[cfg(test)]
mod tests;

use super::{Rule, about, consensus, slot};
use crate::observe::{Observer, SimEvent};
use crate::world::{NodeIndex, World};
use leases::{Holder, Lessor};
use quorate_core::locks::{LockMessage, Service};
use quorate_core::raft::{Envelope, Index, Message, Replica, Round, Term};
use quorate_core::tap::Content;
use quorate_core::{Config, Event, GroupId, Instant, LockEvent, RaftId};
use std::collections::BTreeMap;

/// Distance from the highest token that a node knows to its floor.
const FLOOR_AHEAD: u64 = 1 << 32;

/// A term of a group.
type GroupTerm = (GroupId, Term);

/// The messages that a replica has received in one term. Term 0 stands for the bootstrap.
#[derive(Debug, Default)]
struct Received {
    /// Whether a candidate has requested a vote that this replica could give.
    has_request: bool,
    /// The replicas that have voted for this replica. At a bootstrap, each has its floor.
    votes: BTreeMap<RaftId, u64>,
    /// The newest round and the highest index that the leader has sent.
    offered: (Round, Index),
    /// The newest round and the highest index that each follower has acknowledged.
    acknowledged: BTreeMap<RaftId, (Round, Index)>,
}

/// The true history of one replica.
#[derive(Debug, Default)]
struct History {
    raft_id: Option<RaftId>,
    received: BTreeMap<GroupTerm, Received>,
    /// The last term that it has led, its commit index in that term, and the newest round that a quorum has answered.
    led: Option<GroupTerm>,
    commit: Index,
    confirmed: Round,
}

#[derive(Debug, Default)]
struct ProcessState {
    /// Whether the frames of the process are readable.
    is_tapped: bool,
    history: History,
    lessor: Lessor,
    holder: Holder,
}

/// The state of a process directly after an input.
struct Now<'a> {
    world: &'a World,
    /// The clock of its host.
    local: Instant,
    config: &'a Config,
    is_leaving: bool,
    service: &'a Service,
    replica: &'a Replica,
}

impl Now<'_> {
    fn quorum(&self) -> usize {
        let filled = self.replica.seats().map_or(0, |seats| seats.len());
        filled.max(self.config.locks.fixed_voters()) / 2 + 1
    }

    /// Returns the term that the replica leads.
    fn leads(&self) -> Option<GroupTerm> {
        self.replica.leadership()?;
        Some((self.replica.group()?, self.replica.term()))
    }
}

/// Checks each step of a process against the messages that justify it.
#[derive(Debug)]
pub(super) struct Premises {
    consensus: consensus::Shared,
    processes: Vec<ProcessState>,
}

impl Premises {
    pub(super) const fn new(consensus: consensus::Shared) -> Self {
        Self {
            consensus,
            processes: Vec::new(),
        }
    }

    fn check(&mut self, node: NodeIndex, now: &Now<'_>, sim_event: &SimEvent<'_>) -> Result<(), String> {
        let ProcessState {
            is_tapped,
            history,
            lessor,
            holder,
        } = slot(&mut self.processes, node.0);
        let me = now.replica.id();
        if history.raft_id != Some(me) {
            *history = History {
                raft_id: Some(me),
                ..History::default()
            };
        }
        match *sim_event {
            SimEvent::FrameReceived { content, .. } => {
                *is_tapped = true;
                // A message for another replica of the process justifies nothing (addressed replicas).
                match content {
                    Content::Raft(envelope) if envelope.to == me => history.on_received(now, envelope)?,
                    Content::Lock(envelope) if envelope.to == me => match &envelope.message {
                        LockMessage::Call(call) => lessor.on_call(now, call),
                        LockMessage::Reply(reply) => holder.on_reply(now, reply),
                    },
                    _ => {}
                }
            }
            SimEvent::FrameSent { content, .. } => match content {
                Content::Raft(envelope) if envelope.from == me => history.check_sent(now, envelope)?,
                Content::Lock(envelope) if envelope.from == me => match &envelope.message {
                    LockMessage::Call(_) => {}
                    LockMessage::Reply(reply) => lessor.on_reply(reply),
                },
                _ => {}
            },
            SimEvent::Command { command, .. } => holder.on_command(command),
            SimEvent::Event {
                event: Event::Lock(event),
                ..
            } => {
                if let &LockEvent::Granted { token, .. } = event {
                    check_floor(now.replica, token)?;
                }
                // A leader answers its own calls without frames.
                holder.on_event(
                    now,
                    event,
                    *is_tapped && !lessor.has_led() && now.leads().is_none(),
                );
            }
            SimEvent::Settled { .. } => {
                check_floor(now.replica, now.service.table().last_token())?;
                if *is_tapped {
                    history.check_leader(now)?;
                }
                let consensus = self.consensus.borrow();
                let ledger = now
                    .replica
                    .group()
                    .and_then(|group| consensus.groups().get(&group));
                lessor.check(now, history, ledger)?;
                holder.check(now, consensus.groups())?;
            }
            _ => {}
        }
        Ok(())
    }
}

impl Observer for Premises {
    fn name(&self) -> &'static str {
        "premises"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        let (SimEvent::FrameReceived { node, .. }
        | SimEvent::FrameSent { node, .. }
        | SimEvent::Command { node, .. }
        | SimEvent::Event { node, .. }
        | SimEvent::Settled { node }) = *sim_event
        else {
            return Ok(());
        };
        let process = world.process(node);
        let Some(running) = process.node() else {
            return Ok(());
        };
        let service = running.locks();
        let now = Now {
            world,
            local: world.clock(process.host),
            config: &process.config,
            is_leaving: process.leaving.is_some(),
            service,
            replica: service.raft(),
        };
        self.check(node, &now, sim_event)
            .map_err(|message| about(node, &message))
    }
}

fn raise(pair: &mut (Round, Index), round: Round, index: Index) {
    *pair = (pair.0.max(round), pair.1.max(index));
}

impl History {
    fn on_received(&mut self, now: &Now<'_>, envelope: &Envelope) -> Result<(), String> {
        let term = envelope.message.term().unwrap_or(0);
        let received = self.received.entry((envelope.group, term)).or_default();
        match envelope.message {
            Message::BootstrapRequest => received.has_request |= now.replica.group().is_none(),
            Message::BootstrapVote { floor } => {
                let lowest = received.votes.entry(envelope.from).or_insert(floor);
                *lowest = floor.min(*lowest);
            }
            Message::RequestVote { .. } => received.has_request = true,
            Message::Vote { granted: true, .. } => _ = received.votes.insert(envelope.from, 0),
            Message::Append {
                prev,
                ref entries,
                round,
                ..
            } => {
                raise(&mut received.offered, round, prev.index + entries.len() as Index);
            }
            Message::Snapshot { last, round, .. } => raise(&mut received.offered, round, last.index),
            Message::AppendReply {
                index,
                matched,
                round,
                ..
            } => {
                let stored = if matched { index } else { 0 };
                raise(
                    received.acknowledged.entry(envelope.from).or_default(),
                    round,
                    stored,
                );
            }
            Message::SnapshotReply { round, .. } => {
                raise(received.acknowledged.entry(envelope.from).or_default(), round, 0);
            }
            // These name a term that has not begun.
            Message::PreVote { .. } | Message::PreVoteReply { granted: true, .. } => return Ok(()),
            _ => {}
        }
        // A later frame of the same datagram may have made the replica join the group.
        let is_stale = now.replica.group() == Some(envelope.group) && now.replica.term() < term;
        // A node that has said goodbye refuses new sessions, and drops the frames that arrive with them.
        check!(
            ReplicaAdoptsHigherTerm.unless(now.replica.commit() == 0 || now.is_leaving),
            !is_stale,
            "stays in term {} after {:?} (one vote a term)",
            now.replica.term(),
            envelope.message
        )
    }

    /// Checks that a reply answers a message that the replica has received, and says no more than is true.
    fn check_sent(&self, now: &Now<'_>, envelope: &Envelope) -> Result<(), String> {
        let (replica, message) = (now.replica, &envelope.message);
        let term = message.term().unwrap_or(0);
        let nothing = Received::default();
        let received = self.received.get(&(envelope.group, term)).unwrap_or(&nothing);
        let has_bootstrap = replica.group() == Some(envelope.group);
        let is_past = replica.group() != Some(envelope.group) || replica.term() > term;
        let require = |holds, rule: Rule| check!(rule, holds, "sends {message:?} without a reason");
        match *message {
            Message::BootstrapVote { .. } => require(received.has_request, Rule::BootstrapVoteNeedsRequest),
            Message::PreVoteReply { granted: true, .. } => require(has_bootstrap, Rule::VoteNeedsBootstrap),
            Message::Vote { granted: true, .. } => {
                require(has_bootstrap, Rule::VoteNeedsBootstrap)?;
                require(
                    received.has_request && (is_past || replica.vote().is_some()),
                    Rule::VoteNeedsRequest,
                )
            }
            Message::AppendReply {
                index,
                matched,
                round,
                ..
            } => {
                require(
                    round == 0 || (has_bootstrap && round <= received.offered.0),
                    Rule::AckNeedsOfferedRound,
                )?;
                let is_stored = index <= received.offered.1 && (is_past || index <= replica.last().index);
                require(
                    !matched || (has_bootstrap && is_stored),
                    Rule::AckNeedsStoredEntry,
                )
            }
            Message::SnapshotReply { round, .. } => require(
                round == 0 || (has_bootstrap && round <= received.offered.0),
                Rule::AckNeedsOfferedRound,
            ),
            _ => Ok(()),
        }
    }

    /// Checks that a leader counts only the votes and answers that it has received in its term.
    fn check_leader(&mut self, now: &Now<'_>) -> Result<(), String> {
        let replica = now.replica;
        let (Some(term), Some(leadership), Some(seats)) =
            (now.leads(), replica.leadership(), replica.seats())
        else {
            return Ok(());
        };
        if self.led.replace(term) != Some(term) {
            self.commit = replica.commit();
            self.confirmed = 0;
            self.check_election(now, term)?;
        }
        let acknowledged = |peer| {
            let received = self.received.get(&term);
            received
                .and_then(|received| received.acknowledged.get(&peer).copied())
                .unwrap_or_default()
        };
        for (peer, progress) in leadership.peers() {
            let (round, index) = acknowledged(peer);
            check!(
                LeaderCountsOnlyAnswers,
                progress.round() <= round && progress.matched() <= index,
                "counts round {} and entry {} for {peer}, which has acknowledged round {round} and entry {index} in \
                     term {} (own term)",
                progress.round(),
                progress.matched(),
                term.1
            )?;
        }
        let answered = |seat| {
            if seat == replica.id() {
                leadership.round()
            } else {
                acknowledged(seat).0
            }
        };
        let mut rounds: Vec<Round> = seats.iter().map(answered).collect();
        rounds.sort_unstable();
        let confirmed = rounds.iter().rev().nth(now.quorum() - 1).copied().unwrap_or(0);
        check!(
            RoundNeedsQuorum,
            replica.completed_round() <= confirmed,
            "completes round {}, but a quorum has answered only {confirmed} (rounds)",
            replica.completed_round()
        )?;
        self.confirmed = self.confirmed.max(confirmed);

        let has_committed = std::mem::replace(&mut self.commit, replica.commit()) < replica.commit();
        let committed_term = replica.log().and_then(|log| log.term(replica.commit()));
        let is_own = committed_term.is_none_or(|committed| committed == term.1);
        check!(
            LeaderServesInOwnTerm,
            is_own || !(has_committed || now.service.leases().is_some()),
            "commits or serves in term {} with an entry of term {committed_term:?} (own term)",
            term.1
        )
    }

    fn check_election(&self, now: &Now<'_>, (group, term): GroupTerm) -> Result<(), String> {
        let (Some(bootstrap), Some(seats)) = (now.replica.bootstrap(), now.replica.seats()) else {
            return Ok(());
        };
        let nothing = Received::default();
        let votes = |term| &self.received.get(&(group, term)).unwrap_or(&nothing).votes;
        if term > 1 {
            let count = 1 + votes(term).keys().filter(|&&voter| seats.contains(voter)).count();
            return check!(
                ElectionNeedsReceivedVotes,
                count >= now.quorum(),
                "leads in term {term} with {count} votes (quorum)"
            );
        }
        let (votes, needed) = (votes(0), now.config.locks.fixed_voters() / 2 + 1);
        check!(
            BootstrapNeedsReceivedVotes,
            votes.len() + 1 >= needed,
            "creates a group with {} votes instead of {needed} (quorum)",
            votes.len() + 1
        )?;
        for seat in bootstrap.seats.iter().filter(|&seat| seat != now.replica.id()) {
            let floor = require!(
                BootstrapNeedsReceivedVotes,
                votes.get(&seat),
                "names {seat} without its vote (bootstrap seats)"
            )?;
            check!(
                BootstrapRespectsReceivedFloors,
                bootstrap.token_base >= *floor,
                "begins its tokens below the floor {floor} of {seat} (tokens across groups)"
            )?;
        }
        Ok(())
    }
}

fn check_floor(replica: &Replica, known: u64) -> Result<(), String> {
    check!(
        FloorIsAboveKnownTokens,
        known == 0 || replica.floor() >= known.saturating_add(FLOOR_AHEAD),
        "knows token {known}, but has the floor {} (tokens across groups)",
        replica.floor()
    )
}
