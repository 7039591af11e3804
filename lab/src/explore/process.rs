//! A process in the search, and the actions that it can take.

use super::config::Config;
use super::locks::{LockAction, granted};
use super::state::rules;
use quorate_core::internal::{GroupId, RaftId};
use quorate_core::locks::{
    Actions, CatchUp, Change, Client, LockId, LockMessage, LockReply, Purpose, Service, Signature,
};
use quorate_core::raft::{
    Command, Entry, Envelope, Founders, Message, Observations, RaftRole, Replica, SeatChange, Term,
};
use quorate_core::{Instant, NodeId, WallTime, WitnessCall};

/// Search time, in ticks.
pub(super) type Tick = u8;

/// The wall clock at the start of a search: 2020-01-01, in microseconds since 1970.
const EPOCH_MICROS: u64 = 1_577_836_800_000_000;

/// The size of one wall clock step. It is large enough to overtake the previous group's floors.
const WALL_STEP_MICROS: u64 = 1 << 21;

fn wall_time(steps: u8) -> WallTime {
    WallTime::from_unix_micros(EPOCH_MICROS + WALL_STEP_MICROS * u64::from(steps))
}

/// Returns the id of the `number`th process to start. The host serves as its name in `voters`.
pub(super) fn node(number: u8, host: usize) -> NodeId {
    let mut bytes = [0; 16];
    bytes[0] = number;
    bytes[15] = host as u8;
    NodeId::from_bytes(bytes)
}

/// Returns a process's position in start order.
pub(super) fn number_of(node: NodeId) -> u8 {
    node.to_bytes()[0]
}

/// A message between two processes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Frame {
    Raft(Envelope),
    Lock(Envelope<LockMessage>),
}

impl Frame {
    pub(super) const fn header(&self) -> Envelope<()> {
        let (Self::Raft(Envelope { group, from, to, .. }) | Self::Lock(Envelope { group, from, to, .. })) =
            *self;
        Envelope {
            group,
            from,
            to,
            message: (),
        }
    }

    pub(super) const fn is_grant(&self) -> bool {
        matches!(self, Self::Lock(envelope) if matches!(envelope.message, LockMessage::Reply(LockReply::Granted(_))))
    }

    pub(super) const fn is_call(&self) -> bool {
        matches!(self, Self::Lock(envelope) if matches!(envelope.message, LockMessage::Call(_)))
    }
}

/// A valid local lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LocalLease {
    pub(super) group: GroupId,
    pub(super) token: u64,
    /// The tick at which it expires.
    pub(super) until: Tick,
}

/// A grant in a leader's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Grant {
    pub(super) token: u64,
    pub(super) owner: RaftId,
    pub(super) request: u64,
}

/// An action by a process. Messages, peers and leaders are identified by their indexes in the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Action {
    /// Reads a message that was sent at any earlier time.
    Read(u32),
    StartBootstrap,
    /// Creates the group. The wall clock has advanced by this many steps.
    CreateGroup(u8, Founders),
    /// Starts an election. A leader steps down first.
    Campaign,
    Heartbeat,
    /// As the leader, appends and sends the changes that wait for their entry.
    Flush,
    Open,
    Learn(u32),
    Fill(u32),
    Empty(u32),
    Abandon,
    /// Reads this value from the witness.
    ReadWitness(u32),
    /// Sends the write with this number to the witness. The wall clock is as for `CreateGroup`.
    Write {
        purpose: Purpose,
        number: u8,
        wall: u8,
    },
    /// Receives the confirmation of the write in flight.
    Confirm,
    /// Lets the client act, and sends its calls to a leader.
    Client {
        leader: u32,
        action: LockAction,
    },
    /// As the leader, ends expired leases and removes silent waiters.
    Due,
    /// Ends local leases at this tick.
    Wake(Tick),
}

/// The object that the index in an [`Action`] refers to.
#[derive(Debug)]
pub(super) enum Target<'a> {
    None,
    Message(&'a Frame),
    Leader(GroupId, RaftId, Term),
    Peer(RaftId),
    Content(Option<&'a str>),
}

/// The effects of an action.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) sends: Vec<Frame>,
    pub(super) grants: Vec<Grant>,
    pub(super) created: bool,
    pub(super) write: Option<WitnessCall>,
    /// Tokens of local leases that began or resumed.
    pub(super) new_leases: Vec<u64>,
}

/// A process: its replica, its lock client and its local leases.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Process {
    pub(super) locks: Service,
    catch_up: CatchUp,
    pub(super) client: Client,
    /// The lock that the client waits for or holds.
    pub(super) lock: Option<LockId>,
    /// The leader to which the client last sent its calls.
    last_leader: Option<(GroupId, Term)>,
    pub(super) leases: Vec<LocalLease>,
    /// Whether its service's clock runs slow rather than fast.
    pub(super) is_slow: bool,
    pub(super) is_resumable: bool,
    /// Whether its changes wait for an [`Action::Flush`], or for another action that appends them.
    batches: bool,
}

impl Process {
    pub(super) fn new(config: &Config, number: u8, host: usize) -> Self {
        let (rules, limits) = rules(config, host);
        let eligible = host < usize::from(config.seats + config.spares);
        Self {
            locks: Service::new(
                Replica::new(rules, node(number, host), eligible),
                limits,
                Instant::ZERO,
                WallTime::default(),
            ),
            catch_up: CatchUp::default(),
            client: Client::new(limits),
            lock: None,
            last_leader: None,
            leases: Vec::new(),
            is_slow: config.slow_leaders.contains(&host),
            is_resumable: config.resumable,
            batches: config.batches,
        }
    }

    pub(super) const fn raft(&self) -> &Replica {
        self.locks.raft()
    }

    pub(super) fn id(&self) -> RaftId {
        self.raft().id()
    }

    pub(super) fn leads(&self) -> bool {
        self.raft().leadership().is_some()
    }

    /// Whether this process leads an open group, as far as it knows.
    pub(super) fn grants(&self) -> bool {
        self.leads() && self.raft().has_opened()
    }

    /// Whether the client may send calls to this leader. It never goes back to a leader from an earlier term,
    /// because it would then resend the same calls forever and the search would not terminate.
    pub(super) fn may_send_to(&self, leader: &Self) -> bool {
        let group = leader.raft().group();
        let term = leader.raft().term();
        let same_group = self.last_leader.filter(|&(before, _)| group == Some(before));
        leader.leads() && same_group.is_none_or(|(_, before)| before <= term)
    }

    pub(super) fn perform(&mut self, now: Tick, action: Action, target: &Target<'_>) -> Effects {
        let clock = self.leader_clock(now);
        let mut actions = Actions::default();
        let mut effects = Effects::default();

        match (action, target) {
            (Action::Read(_), Target::Message(Frame::Raft(envelope))) => {
                // The most permissive observations: each replica with an empty log votes for every bootstrap candidate,
                // and contact with a leader is no reason to refuse a vote.
                let observed = Observations {
                    fresh: true,
                    leader_contact: false,
                };
                self.locks.receive(clock, envelope, observed, &mut actions);
                effects
                    .sends
                    .extend(self.echoes(envelope, &actions.sends).into_iter().map(Frame::Raft));
            }
            (Action::Read(_), Target::Message(Frame::Lock(envelope))) => {
                self.route(now, envelope.clone(), &mut actions, &mut effects)
            }
            (Action::CreateGroup(wall, founders), _) => {
                effects.created = self
                    .locks
                    .create_group(clock, wall_time(wall), founders, &mut actions)
                    .is_ok();
            }
            (Action::Abandon, _) => self.abandon_group(now, &mut actions),
            (Action::ReadWitness(_), &Target::Content(text)) => {
                if self.locks.on_witness_read(clock, text, &mut actions) {
                    self.abandon_group(now, &mut actions);
                }
            }
            (
                Action::Write {
                    purpose,
                    number,
                    wall,
                },
                _,
            ) => {
                let signature = Signature {
                    nonce: u128::from(number) + 1,
                    wall: wall_time(wall),
                    name: "",
                    cluster_name: "",
                    number: 0,
                    seats: &[],
                };
                effects.write = self.locks.begin_write(clock, purpose, signature);
            }
            (Action::Confirm, _) => {
                let takes_over = self.locks.witness().is_taking_over();
                if takes_over && self.raft().group().is_some() {
                    self.abandon_group(now, &mut actions);
                }
                self.locks.confirm_write(clock, &mut actions);
                effects.created = takes_over && self.leads();
                self.locks.drive(clock, &mut actions, |raft, _| raft.open(clock));
            }
            (Action::Client { action, .. }, &Target::Leader(group, to, term)) => {
                self.last_leader = Some((group, term));
                for call in self.run_client(now, action, (group, to), &mut effects) {
                    let envelope = self.envelope(group, to, LockMessage::Call(call));
                    self.route(now, envelope, &mut actions, &mut effects);
                }
            }
            (Action::Fill(_), &Target::Peer(peer)) => {
                self.locks
                    .change_seat(clock, SeatChange::Fill(peer), &mut actions);
            }
            (Action::Empty(_), &Target::Peer(peer)) => {
                self.locks
                    .change_seat(clock, SeatChange::Empty(peer), &mut actions);
            }
            (Action::Due, _) => self.locks.handle_timeout(clock, &mut actions),
            (Action::Wake(tick), _) => self.leases.retain(|lease| lease.until > tick),
            _ => self
                .locks
                .drive(clock, &mut actions, |raft, out| match (action, target) {
                    (Action::StartBootstrap, _) => _ = raft.start_bootstrap(),
                    (Action::Campaign, _) => {
                        if raft.leadership().is_some() {
                            raft.step_down();
                        }
                        raft.campaign(out);
                    }
                    (Action::Heartbeat, _) => _ = raft.heartbeat(out),
                    (Action::Flush, _) => {}
                    (Action::Open, _) => _ = raft.open(clock),
                    (Action::Learn(_), &Target::Peer(peer)) => raft.add_learner(peer, out),
                    _ => unreachable!("{action:?} has the wrong kind of target"),
                }),
        }

        for envelope in self.catch_up.take_due(&self.locks) {
            self.deliver(now, &envelope, &mut actions, &mut effects);
        }
        if !(self.batches && self.locks.has_batch()) {
            self.locks.drive(clock, &mut actions, Replica::flush);
        }

        // Any follower may be the sponsor of a client without a seat.
        let mut replies = std::mem::take(&mut actions.replies);
        replies.append(&mut actions.from_log);
        for (to, reply) in replies {
            if let Some((token, request)) = granted(&reply) {
                effects.grants.push(Grant {
                    token,
                    owner: to,
                    request,
                });
            }
            let group = self.raft().group().expect("only a group replies");
            let envelope = self.envelope(group, to, LockMessage::Reply(reply));
            self.route(now, envelope, &mut actions, &mut effects);
        }

        effects.sends.extend(actions.sends.into_iter().map(Frame::Raft));
        effects
    }

    /// Returns the copies of this replica's acknowledgement for the clients that wait for an append. Unlike a node, it
    /// sends them with or without a seat.
    fn echoes(&self, append: &Envelope, replies: &[Envelope]) -> Vec<Envelope> {
        let [reply] = replies else {
            return Vec::new();
        };
        if self.raft().quorum() <= 2 || !matches!(reply.message, Message::AppendReply { matched: true, .. }) {
            return Vec::new();
        }

        let clients = self.locks.waiting_clients(&append.message).into_iter();
        let others = clients.filter(|&to| to != reply.from && to != reply.to);
        others.map(|to| Envelope { to, ..reply.clone() }).collect()
    }

    fn envelope(&self, group: GroupId, to: RaftId, message: LockMessage) -> Envelope<LockMessage> {
        Envelope {
            group,
            from: self.id(),
            to,
            message,
        }
    }

    /// Handles a lock message for this process, or sends it to another one.
    fn route(
        &mut self,
        now: Tick,
        envelope: Envelope<LockMessage>,
        actions: &mut Actions,
        effects: &mut Effects,
    ) {
        if envelope.to != self.id() {
            effects.sends.push(Frame::Lock(envelope));
        } else if let Some(part) = self
            .catch_up
            .admit(self.leader_clock(now), &self.locks, &envelope)
        {
            self.deliver(now, &part, actions, effects);
        }
    }

    fn deliver(
        &mut self,
        now: Tick,
        envelope: &Envelope<LockMessage>,
        actions: &mut Actions,
        effects: &mut Effects,
    ) {
        let Envelope { group, from, .. } = *envelope;
        match &envelope.message {
            LockMessage::Call(call) => {
                self.locks
                    .handle_call(self.leader_clock(now), group, from, call, actions)
            }
            LockMessage::Reply(reply) => self.handle_reply(now, group, reply, effects),
        }
    }

    /// Returns whether a message can never affect this process again, so that the search can drop it. Returns
    /// `false` when in doubt.
    pub(super) fn can_drop(&self, frame: &Frame) -> bool {
        let replica = self.raft();
        let Envelope { group, from, .. } = frame.header();
        // A replica joins at most one group, and never leaves it.
        let in_other_group = replica.group().is_some_and(|own_group| own_group != group);

        let envelope = match frame {
            Frame::Raft(envelope) => envelope,
            Frame::Lock(envelope) => {
                return match &envelope.message {
                    LockMessage::Call(_) => in_other_group,
                    LockMessage::Reply(reply) => {
                        matches!(reply, LockReply::Elsewhere | LockReply::Revoked { .. })
                    }
                };
            }
        };

        match envelope.message {
            Message::BootstrapRequest => return replica.group().is_some() || !replica.is_eligible(),
            Message::BootstrapVote { .. } => {
                // A candidate that gives up uses a new number for its next attempt.
                return match replica.candidacy().current() {
                    Some((number, mut votes)) => number != group.attempt || votes.any(|vote| vote == from),
                    None => true,
                };
            }
            _ => {}
        }

        if in_other_group || !replica.is_eligible() {
            return true;
        }
        let Some(role) = replica.role() else {
            return false;
        };
        let Some(term) = envelope.message.term() else {
            return false;
        };

        // Terms never decrease, and a replica is a candidate or leader at most once per term.
        let is_old_term = term < replica.term();
        let is_current_term = term == replica.term();
        match envelope.message {
            Message::Vote { granted, .. } => match role {
                RaftRole::Candidate { granted: voters } => {
                    is_old_term || is_current_term && (!granted || voters.contains(&from))
                }
                _ => is_old_term || is_current_term,
            },
            // This may be an echo. One from an old term stays too, to show that it does not count.
            Message::AppendReply { matched: true, .. }
                if replica.quorum() > 2 && self.lock.is_some() && !self.leads() =>
            {
                false
            }
            Message::AppendReply { .. } | Message::SnapshotReply { .. } => {
                is_old_term || is_current_term && !matches!(role, RaftRole::Leader(_))
            }
            Message::Mandate { .. } => is_old_term,
            // The replica has already sent its vote.
            Message::RequestVote { .. } => is_current_term && replica.vote() == Some(from),
            _ => false,
        }
    }
}

impl Process {
    /// Returns whether the search can drop a message that has been answered and currently has no effect.
    ///
    /// Most such messages never matter again, but the search does lose two kinds of late rejection. A request
    /// from an old term is rejected only once, rather than again in each later term. And a log mismatch reply
    /// is dropped once the logs are known to match.
    pub(super) fn can_drop_answered(&self, frame: &Frame) -> bool {
        let replica = self.raft();
        let Frame::Raft(envelope) = frame else {
            // The client does not know the lock of a reply, or already has a local lease of at least this length.
            return !frame.is_call();
        };

        if replica.group() != Some(envelope.group) {
            return false;
        }

        match &envelope.message {
            Message::RequestVote { .. } | Message::Mandate { .. } => true,
            // The replica answers these once it has given up on its promotion.
            Message::Append { .. } | Message::Snapshot { .. }
                if self.locks.witness().is_promoting(self.id()) =>
            {
                false
            }
            Message::Append {
                term, prev, entries, ..
            } => *term < replica.term() || prev.index + entries.len() as u64 <= replica.last().index,
            Message::Snapshot { term, last, .. } => *term < replica.term() || last.index <= replica.commit(),
            Message::AppendReply { index, matched, .. } => {
                let progress = replica
                    .leadership()
                    .and_then(|leadership| leadership.peer(envelope.from));
                let seated = replica.seats().is_some_and(|seats| seats.contains(envelope.from));
                progress.is_some_and(|progress| {
                    *index <= progress.matched() && (!matched || seated || progress.is_caught_up())
                })
            }
            _ => false,
        }
    }
}

/// Formats a replica as a letter for its process, assigned in start order, followed by its generation.
pub(super) fn name(raft_id: RaftId) -> String {
    let letter = char::from(b'a' + number_of(raft_id.node) % 26);
    match raft_id.generation {
        0 => letter.to_string(),
        number => format!("{letter}.{number}"),
    }
}

pub(super) fn group_name(group: GroupId) -> String {
    format!("group {}/{}", name(group.creator), group.attempt)
}

fn change_name(change: &Change) -> String {
    match change {
        Change::Acquire { owner, request, .. } => format!("Acquire[{} #{request}]", name(*owner)),
        change => format!("{change:?}"),
    }
}

pub(super) fn entry_name(entry: &Entry) -> String {
    let text = match &entry.command {
        Command::Bootstrap(bootstrap) => {
            let seats: Vec<_> = bootstrap.seats.iter().map(name).collect();
            format!("Bootstrap[{}]", seats.join(" "))
        }
        Command::Noop => "Noop".to_owned(),
        Command::Seat(SeatChange::Fill(raft_id)) => {
            format!("Fill[{}]", name(*raft_id))
        }
        Command::Seat(SeatChange::Empty(raft_id)) => {
            format!("Empty[{}]", name(*raft_id))
        }
        Command::Open => "Open".to_owned(),
        Command::Data(data) => {
            let changes = Change::from_entry(data).expect("a leader has encoded it");
            let names: Vec<_> = changes.iter().map(change_name).collect();
            names.join(" + ")
        }
    };
    format!("{text}@{}", entry.term)
}

pub(super) fn message_name(frame: &Frame) -> String {
    let envelope = match frame {
        Frame::Raft(envelope) => envelope,
        Frame::Lock(envelope) => return format!("{:?} ({})", envelope.message, group_name(envelope.group)),
    };

    let text = match &envelope.message {
        Message::Append {
            term,
            prev,
            entries,
            commit,
            round,
        } => {
            let entries: Vec<_> = entries.iter().map(entry_name).collect();
            format!(
                "Append of term {term}, round {round}, commit {commit}, after {}@{}: [{}]",
                prev.index,
                prev.term,
                entries.join(", ")
            )
        }
        Message::AppendReply {
            term,
            index,
            matched,
            round,
        } => {
            let match_text = if *matched { "matches to" } else { "no match, last" };
            format!("AppendReply of term {term}, round {round}: {match_text} {index}")
        }
        other => format!("{other:?}"),
    };
    format!("{} ({})", text, group_name(envelope.group))
}
