//! The premises of the proof in `docs/design/safety.md`, checked against the frames that each process has
//! sent and received.
//!
//! It takes a coincidence for a broken rule to give a lock two holders, but the rule's premise is false in
//! almost every run. For example, a leader that counts an answer it never received is reported immediately,
//! whether or not another leader exists. This file has the rules for consensus, and `leases.rs` has those for
//! leases.

mod leases;
#[cfg(test)]
mod tests;

use super::{Rule, about, consensus, slot};
use leases::{Holder, Lessor, ReplyVisibility};
use quorate_core::internal::{GroupId, RaftId};
use quorate_core::locks::{LockMessage, Service};
use quorate_core::raft::{Envelope, Index, Leadership, Message, Replica, Round, Seats, Term};
use quorate_core::tap::Content;
use quorate_core::{Config, Event, Instant, LockEvent};
use quorate_sim::lab::{Observer, SimEvent};
use quorate_sim::{NodeIndex, World};
use std::collections::BTreeMap;

/// How far a node's floor lies above the highest token that it knows.
const FLOOR_AHEAD: u64 = 1 << 20;

/// A term of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupTerm {
    group: GroupId,
    term: Term,
}

/// The newest round and the highest log index seen in a series of messages.
#[derive(Clone, Copy, Debug, Default)]
struct Watermark {
    round: Round,
    index: Index,
}

impl Watermark {
    fn raise(&mut self, round: Round, index: Index) {
        self.round = self.round.max(round);
        self.index = self.index.max(index);
    }
}

/// The messages that a replica has received in one term. Term 0 stands for the bootstrap.
#[derive(Debug, Default)]
struct Received {
    /// Whether a candidate has requested a vote that this replica could give.
    has_request: bool,
    /// The replicas that have voted for this one. Bootstrap votes carry the voter's floor.
    votes: BTreeMap<RaftId, u64>,
    /// What the leader has sent.
    offered: Watermark,
    /// What each follower has acknowledged.
    acknowledged: BTreeMap<RaftId, Watermark>,
}

/// The true history of one replica.
#[derive(Debug, Default)]
struct History {
    raft_id: Option<RaftId>,
    received: BTreeMap<GroupTerm, Received>,
    /// The last term that it has led.
    led: Option<GroupTerm>,
    /// Its commit index in that term.
    commit: Index,
    /// The newest round that a quorum has answered in that term.
    confirmed: Round,
}

#[derive(Debug, Default)]
struct ProcessState {
    /// Whether the process's frames are readable.
    is_tapped: bool,
    history: History,
    lessor: Lessor,
    holder: Holder,
}

/// The state of a process directly after an input.
struct Now<'a> {
    world: &'a World,
    /// The time on its host's clock.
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
        Some(GroupTerm {
            group: self.replica.group()?,
            term: self.replica.term(),
        })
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

        // A new replica starts with an empty history.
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
                    LockMessage::Reply(reply) if lessor.has_led() || now.leads().is_some() => {
                        lessor.on_reply(reply)
                    }
                    LockMessage::Reply(reply) => holder.on_sponsored(now, envelope.group, reply),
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
                let replies = if *is_tapped && !lessor.has_led() && now.leads().is_none() {
                    ReplyVisibility::Visible
                } else {
                    ReplyVisibility::Hidden
                };
                holder.on_event(now, event, replies);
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

impl History {
    fn on_received(&mut self, now: &Now<'_>, envelope: &Envelope) -> Result<(), String> {
        let term = envelope.message.term().unwrap_or(0);
        let group = envelope.group;
        let received = self.received.entry(GroupTerm { group, term }).or_default();

        match envelope.message {
            Message::BootstrapRequest => received.has_request |= now.replica.group().is_none(),
            Message::BootstrapVote { floor } => {
                let lowest = received.votes.entry(envelope.from).or_insert(floor);
                *lowest = floor.min(*lowest);
            }
            Message::RequestVote { .. } => received.has_request = true,
            Message::Vote { granted: true, .. } => {
                received.votes.insert(envelope.from, 0);
            }
            Message::Append {
                prev,
                ref entries,
                round,
                ..
            } => {
                received.offered.raise(round, prev.index + entries.len() as Index);
            }
            Message::Snapshot { last, round, .. } => received.offered.raise(round, last.index),
            Message::AppendReply {
                index,
                matched,
                round,
                ..
            } => {
                let stored = if matched { index } else { 0 };
                received
                    .acknowledged
                    .entry(envelope.from)
                    .or_default()
                    .raise(round, stored);
            }
            Message::SnapshotReply { round, .. } => {
                received
                    .acknowledged
                    .entry(envelope.from)
                    .or_default()
                    .raise(round, 0);
            }
            // These name a term that has not begun yet.
            Message::PreVote { .. } | Message::PreVoteReply { granted: true, .. } => return Ok(()),
            _ => {}
        }

        // A later frame in the same datagram may have made the replica join the group.
        let is_stale = now.replica.group() == Some(group) && now.replica.term() < term;
        // A standby ignores rounds while its promotion is in flight (silent standby).
        let is_round = matches!(
            envelope.message,
            Message::Append { .. } | Message::Snapshot { .. }
        );
        let is_silent = is_round && now.service.witness().is_promoting(now.replica.id());
        // A node that has said goodbye refuses new sessions, and drops the frames that arrive with them.
        check!(
            ReplicaAdoptsHigherTerm.unless(now.replica.commit() == 0 || now.is_leaving || is_silent),
            !is_stale,
            "stays in term {} after {:?} (one vote a term)",
            now.replica.term(),
            envelope.message
        )
    }

    /// Checks that a reply answers a message that the replica has received, and claims no more than is true.
    fn check_sent(&self, now: &Now<'_>, envelope: &Envelope) -> Result<(), String> {
        let replica = now.replica;
        let message = &envelope.message;
        let term = message.term().unwrap_or(0);
        let nothing = Received::default();
        let group = envelope.group;
        let received = self.received.get(&GroupTerm { group, term }).unwrap_or(&nothing);

        let has_bootstrap = replica.group() == Some(group);
        // Once the replica has moved on, its vote and its log say nothing about the reply's term.
        let is_past = !has_bootstrap || replica.term() > term;
        let was_offered = |round: Round| round == 0 || (has_bootstrap && round <= received.offered.round);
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
                require(was_offered(round), Rule::AckNeedsOfferedRound)?;
                let is_stored = index <= received.offered.index && (is_past || index <= replica.last().index);
                require(
                    !matched || (has_bootstrap && is_stored),
                    Rule::AckNeedsStoredEntry,
                )
            }
            Message::SnapshotReply { round, .. } => require(was_offered(round), Rule::AckNeedsOfferedRound),
            _ => Ok(()),
        }
    }

    /// Checks that a leader counts only the votes and answers that it has received in its term.
    fn check_leader(&mut self, now: &Now<'_>) -> Result<(), String> {
        let replica = now.replica;
        let Some(led) = now.leads() else {
            return Ok(());
        };
        let Some(leadership) = replica.leadership() else {
            return Ok(());
        };
        let Some(seats) = replica.seats() else {
            return Ok(());
        };

        if self.led != Some(led) {
            self.led = Some(led);
            self.commit = replica.commit();
            self.confirmed = 0;
            self.check_election(now, led)?;
        }

        for (peer, progress) in leadership.peers() {
            let Watermark { round, index } = self.acknowledged(led, peer);
            check!(
                LeaderCountsOnlyAnswers,
                progress.round() <= round && progress.matched() <= index,
                "counts round {} and entry {} for {peer}, which has acknowledged round {round} and entry \
                 {index} in term {} (own term)",
                progress.round(),
                progress.matched(),
                led.term
            )?;
        }

        let confirmed = self.confirmed_round(now, led, leadership, seats);
        check!(
            RoundNeedsQuorum,
            replica.completed_round() <= confirmed,
            "completes round {}, but a quorum has answered only {confirmed} (rounds)",
            replica.completed_round()
        )?;
        self.confirmed = self.confirmed.max(confirmed);

        // A leader may advance its commit index, or serve locks, only with a committed entry of its own term.
        let has_committed = self.commit < replica.commit();
        self.commit = replica.commit();
        let committed_term = replica.log().and_then(|log| log.term(replica.commit()));
        let is_own = committed_term.is_none_or(|committed| committed == led.term);
        check!(
            LeaderServesInOwnTerm,
            is_own || !(has_committed || now.service.leases().is_some()),
            "commits or serves in term {} with an entry of term {committed_term:?} (own term)",
            led.term
        )
    }

    /// Returns what `peer` has acknowledged in a term.
    fn acknowledged(&self, term: GroupTerm, peer: RaftId) -> Watermark {
        self.received
            .get(&term)
            .and_then(|received| received.acknowledged.get(&peer).copied())
            .unwrap_or_default()
    }

    /// Returns the newest round that a quorum of seats has answered, counting the leader itself.
    fn confirmed_round(
        &self,
        now: &Now<'_>,
        led: GroupTerm,
        leadership: &Leadership,
        seats: &Seats,
    ) -> Round {
        let answered = |seat| {
            if seat == now.replica.id() {
                leadership.round()
            } else {
                self.acknowledged(led, seat).round
            }
        };

        let mut rounds: Vec<Round> = seats.iter().map(answered).collect();
        rounds.sort_unstable();
        rounds.iter().rev().nth(now.quorum() - 1).copied().unwrap_or(0)
    }

    /// Checks that a new leader has received the votes for its election, or for its bootstrap in term 1.
    fn check_election(&self, now: &Now<'_>, GroupTerm { group, term }: GroupTerm) -> Result<(), String> {
        let Some(bootstrap) = now.replica.bootstrap() else {
            return Ok(());
        };
        let Some(seats) = now.replica.seats() else {
            return Ok(());
        };
        let nothing = Received::default();
        let votes = |term| {
            &self
                .received
                .get(&GroupTerm { group, term })
                .unwrap_or(&nothing)
                .votes
        };

        if term > 1 {
            let count = 1 + votes(term).keys().filter(|&&voter| seats.contains(voter)).count();
            return check!(
                ElectionNeedsReceivedVotes,
                count >= now.quorum(),
                "leads in term {term} with {count} votes (quorum)"
            );
        }

        // Bootstrap votes have no term, so they are filed under term 0.
        let votes = votes(0);
        let needed = now.config.locks.fixed_voters() / 2 + 1;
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
