//! Counters for rare situations. A situation that never occurs was never tested.

mod combinations;
#[macro_use]
pub(crate) mod features;
#[cfg(test)]
mod tests;

use quorate_core::internal::DropReason;
use quorate_core::{
    ClusterEvent, Config, DeliveryError, Duration, Event, Instant, LeaveReason, Member, Node, RejectReason,
    SendRefusal, Target,
};
use quorate_sim::lab::{Command, Datagram, Fate, Observer, Provenance, SimEvent};
use quorate_sim::{FaultKind, NodeIndex, World, zone_name};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Second byte of a datagram that starts a handshake.
const HELLO: u8 = 1;
/// Second byte of a sealed datagram.
const SEALED: u8 = 5;
/// Payload length in bytes above which a message needs several datagrams.
const ONE_DATAGRAM: usize = 1_100;
/// Maximum time between two HELLOs that count as simultaneous.
const CROSSING: Duration = Duration::from_millis(1);

macro_rules! situations {
    ($($name:ident $text:literal,)+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Situation { $($name,)+ }

        /// Names of all counted situations.
        const NAMES: &[&str] = &[$($text,)+];
    };
}

situations! {
    WitnessWithoutSeeds "witness-without-seeds",
    DefaultTimers "default-timers",
    CrossingHandshakes "simultaneous-handshakes",
    Rekey "re-key",
    RotationDone "key-rotation-completed",
    ReplayRefused "replayed-datagram-refused",
    DuplicateRefused "duplicated-datagram-refused",
    AlteredRefused "altered-datagram-refused",
    OvertakenOpened "overtaken-datagram-opened",
    UnknownSession "unknown-session",
    SessionExpired "session-expired",
    BadChallenge "challenge-refused",
    Unexpected "unexpected-handshake-answer",
    OtherFlavor "insecure-met-secured",
    UnknownKey "unknown-key",
    OtherCluster "other-cluster-met",
    Rejected "rejected",
    Quarantined "quarantined",
    QuarantineEnded "quarantine-ended",
    PathChange "path-changed",
    Suspected "member-suspected",
    Refuted "suspicion-refuted",
    FalseFailure "false-death",
    FailureDetected "failure-detected",
    LeftWithGoodbye "left-and-told",
    Replaced "replaced-at-its-address",
    Rejoined "rejoined-in-higher-incarnation",
    AllStopped "all-dead-and-back",
    LostAllMembers "lost-everybody",
    Healed "rejoined-after-false-death",
    ResolveFailed "dns-failed",
    ResolvedAgain "dns-failed-and-member-joined-later",
    Ready "ready",
    Fragmented "message-of-many-datagrams",
    Retransmitted "retransmitted",
    Expired "message-timed-out",
    RequestExpired "request-expired-before-it-was-taken",
    Disconnected "message-failed-peer-gone",
    Unreachable "message-withdrawn-peer-silent",
    PathReported "broken-path-reported",
    CancelDelivered "cancellation-delivered",
    Shed "request-refused-by-mailbox",
    QueueFull "refused-queue-full",
    UnknownPeer "refused-unknown-peer",
    RefusedLeaving "refused-leaving",
    Busy "back-pressure",
    DuplicateMessage "duplicated-message-refused",
    StaleFrame "stale-frame",
    SenderDeparted "message-of-one-who-has-gone",
    Cancelled "cancelled",
    BroadcastWaited "broadcast-waited-for-quorum",
    NoQuorum "broadcast-failed-for-lack-of-quorum",
    QuorumLost "quorum-lost",
    QuorumRegained "quorum-regained",
    LateTimers "late-timers",
    LongPause "paused-over-the-failure-timeout",
    WildDrift "clock-drift-beyond-the-bound",
    LongJump "clock-jump-over-the-failure-timeout",
    SocketFull "arrived-where-nobody-listens",
    TooLong "datagram-too-long-for-the-way",
    SendToLeaver "failed-because-this-node-left",
    GroupTakenOver "group-taken-over",
    GroupBootstrapped "group-bootstrapped",
    BootstrappedWithEmptySeats "group-bootstrapped-with-empty-seats",
    CreatorDied "creator-died-before-its-group-was-decided",
    GraceWaited "grace-waited",
    Elected "leader-elected",
    SeatEmptied "seat-emptied",
    SeatFilled "seat-filled",
    VoterZoneLost "zone-with-voters-lost",
    SnapshotInstalled "snapshot-installed",
    LogCompacted "log-compacted",
    LogTruncated "log-truncated",
    AbandonedBeforeBootstrap "group-abandoned-before-bootstrap",
    AbandonedForQuorumLoss "group-abandoned-quorum-lost",
    AbandonedForNewerGroup "group-abandoned-for-another",
    TokenByFloor "tokens-begin-above-the-wall-clock",
    LockGranted "lock-granted-at-once",
    LockGrantedLater "lock-granted-from-the-queue",
    GrantFoundByRetry "repeated-acquire-got-its-grant",
    LockDeniedHeld "lock-denied-taken",
    LockOtherCapacity "lock-denied-other-capacity",
    LockTooManyWaiters "lock-denied-too-many-waiters",
    LockTableFull "lock-denied-table-full",
    LockNotOpen "lock-denied-group-not-open",
    LockTimedOut "lock-request-timed-out",
    LockWithoutQuorum "lock-request-without-quorum",
    LockCancelled "lock-request-cancelled",
    LockReleased "lock-released",
    LockLost "lock-lost-by-expiry",
    LockRevoked "lock-lost-because-somebody-took-it",
    HeldLockRevoked "lock-taken-from-its-holder",
    RevokedLockWasFree "lock-to-be-taken-was-free",
    LocksListed "locks-listed",
    RunDone "run-done",
    RunHandedOver "run-known-from-an-earlier-group",
    RunFromWitness "run-known-only-from-the-witness",
    RunRemoved "run-record-removed",
    LockQueryTimedOut "lock-listing-or-taking-timed-out",
    LockTtlRaised "lock-lease-made-longer",
    LockTtlLowered "lock-lease-made-shorter",
    LockLostWithGroup "lock-lost-with-its-group",
    LockLostByLeaving "lock-lost-by-leaving",
    LockAtRisk "lock-at-risk",
    LockSuspended "lock-suspended",
    LockResumed "lock-resumed",
    SuspendedLockLost "lock-lost-while-suspended",
    LockRenewedByOther "lock-renewed-by-another-leader",
    LeaseExpired "lease-expired-at-the-leader",
    WaiterDropped "silent-waiter-dropped",
    StaleWrite "stale-write-refused",
    RefusedForSettings "bootstrap-refused-other-settings",
    Conflict "groups-in-conflict",
    AssumptionBroken "more-voters-alive-than-may-be",
    RefusedForSeeds "bootstrap-refused-for-seeds",
    RefusedForVoters "bootstrap-refused-too-many-voters",
    TakeoverRepeated "takeover-repeated-after-lost-answer",
    RecordReleased "witness-released",
    MovedRecordAdopted "moved-record-adopted",
    MovedRecordTakenOver "moved-record-taken-over",
    MandateInherited "mandate-inherited",
    StandbyNamed "standby-named",
    StandbyGivenUp "standby-given-up",
    StandbyPromoted "standby-promoted",
    PromotionRepeated "promotion-repeated-after-lost-answer",
    PromotionRefused "promotion-lost-race-with-leader",
    AbandonedForConflict "group-abandoned-in-conflict",
}

const COUNT: usize = NAMES.len();

#[derive(Clone, Debug, Default)]
struct NodeHistory {
    /// Live processes that it removed from its member list, each with its incarnation at that time.
    removed_live: BTreeMap<NodeIndex, u32>,
    members: usize,
    had_quorum: Option<bool>,
    dns_failed: bool,
    /// Whether a fault has begun while it was running.
    has_met_fault: bool,
    paused: Option<Instant>,
    /// The highest number of an opened datagram from each sender.
    newest: BTreeMap<NodeIndex, u64>,
    /// When it last sent a HELLO to each peer.
    hellos: BTreeMap<NodeIndex, Instant>,
}

/// A shared handle to the counters, which the group and lock checkers also add to.
#[derive(Clone, Debug)]
pub(crate) struct Tally {
    situations: Rc<[Cell<u64>; COUNT]>,
    combinations: Rc<RefCell<BTreeMap<&'static str, u64>>>,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            situations: Rc::new([const { Cell::new(0) }; COUNT]),
            combinations: Rc::new(RefCell::new(
                combinations::names().map(|name| (name, 0)).collect(),
            )),
        }
    }
}

impl Tally {
    pub(crate) fn count(&self, situation: Situation) {
        self.add(situation, 1);
    }

    fn count_combination(&self, name: &'static str) {
        *self.combinations.borrow_mut().entry(name).or_default() += 1;
    }

    fn add(&self, situation: Situation, times: u64) {
        let counter = &self.situations[situation as usize];
        counter.set(counter.get() + times);
    }
}

/// Counts rare situations.
#[derive(Debug, Default)]
pub(crate) struct Coverage {
    tally: Tally,
    states: Vec<NodeHistory>,
    live: usize,
    all_stopped: bool,
    /// The fault numbers of the key rotations in progress.
    rotating: Vec<usize>,
}

impl Coverage {
    /// Returns the number of occurrences of each situation, including zeros.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        let counts = self.tally.situations.iter().map(Cell::get);
        let mut all = self.tally.combinations.borrow().clone();
        all.extend(NAMES.iter().copied().zip(counts));
        all.extend(features::counts());
        all
    }

    pub(crate) fn new(tally: Tally) -> Self {
        features::reset();
        Self {
            tally,
            ..Self::default()
        }
    }

    fn count(&self, situation: Situation) {
        self.tally.count(situation);
    }

    fn add(&self, situation: Situation, times: u64) {
        self.tally.add(situation, times);
    }

    fn state(&mut self, node: NodeIndex) -> &mut NodeHistory {
        if self.states.len() <= node.0 {
            self.states.resize_with(node.0 + 1, NodeHistory::default);
        }
        &mut self.states[node.0]
    }

    fn count_settings(&self, config: &Config) {
        if config.locks.witness_url().is_some() && config.seeds.is_empty() {
            self.count(Situation::WitnessWithoutSeeds);
        }

        let default = Config::default();
        if config.max_ttl == default.max_ttl
            && config.tuning.election_timeout == default.tuning.election_timeout
        {
            self.count(Situation::DefaultTimers);
        }
    }

    fn on_sent(&mut self, world: &World, datagram: &Datagram, fate: Fate) {
        if fate == Fate::TooLong {
            self.count(Situation::TooLong);
        }

        if datagram.head[1] == HELLO
            && datagram.provenance == Provenance::Original
            && let Some(from) = datagram.sender
            && let Some(to) = datagram.recipient
        {
            let now = world.now();
            self.state(from).hellos.insert(to, now);
            let reverse_hello = self.state(to).hellos.get(&from);
            if reverse_hello.is_some_and(|&at| now.saturating_since(at) < CROSSING) {
                self.count(Situation::CrossingHandshakes);
            }
        }
    }

    fn on_opened(&mut self, node: NodeIndex, sender: NodeIndex, datagram: &Datagram) {
        if datagram.provenance != Provenance::Original {
            return;
        }

        let newest = self.state(node).newest.entry(sender).or_default();
        if datagram.number < *newest {
            self.count(Situation::OvertakenOpened);
        } else {
            *newest = datagram.number;
        }
    }

    fn on_refused(&self, datagram: &Datagram) {
        match datagram.provenance {
            Provenance::Altered => self.count(Situation::AlteredRefused),
            Provenance::Replayed => self.count(Situation::ReplayRefused),
            Provenance::Duplicate => self.count(Situation::DuplicateRefused),
            Provenance::Original | Provenance::Foreign => {}
        }
    }

    fn on_member_joined(&mut self, world: &World, node: NodeIndex, member: &Member) {
        let state = self.state(node);
        state.members += 1;
        let dns_failed = std::mem::take(&mut state.dns_failed);
        let removed_incarnation = world
            .find(member.id)
            .and_then(|subject| state.removed_live.remove(&subject));

        if dns_failed {
            self.count(Situation::ResolvedAgain);
        }
        if let Some(incarnation) = removed_incarnation {
            self.count(Situation::Healed);
            if member.incarnation > incarnation {
                self.count(Situation::Rejoined);
            }
        }
    }

    fn on_member_left(&mut self, world: &World, node: NodeIndex, member: &Member, reason: LeaveReason) {
        let live_subject = world
            .find(member.id)
            .filter(|&subject| world.process(subject).is_live());
        let state = self.state(node);
        state.members = state.members.saturating_sub(1);
        if let Some(subject) = live_subject {
            state.removed_live.insert(subject, member.incarnation);
        }

        if state.members == 0 {
            self.count(Situation::LostAllMembers);
        }
        match reason {
            LeaveReason::Left => self.count(Situation::LeftWithGoodbye),
            LeaveReason::Replaced => self.count(Situation::Replaced),
            LeaveReason::Failed if live_subject.is_some() => self.count(Situation::FalseFailure),
            LeaveReason::Failed => self.count(Situation::FailureDetected),
            // A quarantine is counted when it begins.
            _ => {}
        }
    }

    fn on_event(&mut self, world: &World, node: NodeIndex, event: &Event) {
        match event {
            Event::Cluster(ClusterEvent::MemberJoined(member)) => self.on_member_joined(world, node, member),
            Event::Cluster(ClusterEvent::MemberUpdated(_)) => {}
            Event::Cluster(ClusterEvent::MemberLeft { member, reason, .. }) => {
                self.on_member_left(world, node, member, *reason)
            }
            Event::Cluster(ClusterEvent::QuorumChanged { has_quorum, .. }) => {
                let before = self.state(node).had_quorum.replace(*has_quorum);
                if !has_quorum {
                    self.count(Situation::QuorumLost);
                } else if before == Some(false) {
                    self.count(Situation::QuorumRegained);
                }
            }
            Event::Cluster(ClusterEvent::Ready) => self.count(Situation::Ready),
            Event::Outcome {
                result: Err(error), ..
            }
            | Event::Finished {
                result: Err(error), ..
            } => self.on_failure(error),
            Event::Cancelled(_) => self.count(Situation::CancelDelivered),
            Event::Cluster(ClusterEvent::MemberUnreachable { .. }) => self.count(Situation::PathReported),
            Event::Cluster(ClusterEvent::ResolveFailed { .. }) => {
                self.state(node).dns_failed = true;
                self.count(Situation::ResolveFailed);
            }
            Event::Cluster(ClusterEvent::Quarantined { .. }) => self.count(Situation::Quarantined),
            Event::Cluster(ClusterEvent::QuarantineEnded { .. }) => self.count(Situation::QuarantineEnded),
            Event::Cluster(ClusterEvent::UnknownKey { .. }) => self.count(Situation::UnknownKey),
            Event::Cluster(ClusterEvent::Rejected { reason, .. }) => {
                self.count(Situation::Rejected);
                if *reason == RejectReason::OtherCluster {
                    self.count(Situation::OtherCluster);
                }
            }
            _ => {}
        }
    }

    fn on_failure(&mut self, error: &DeliveryError) {
        match error {
            DeliveryError::Timeout => self.count(Situation::Expired),
            DeliveryError::Disconnected => self.count(Situation::Disconnected),
            DeliveryError::Unreachable => self.count(Situation::Unreachable),
            DeliveryError::Full => self.count(Situation::QueueFull),
            DeliveryError::NoQuorum => self.count(Situation::NoQuorum),
            DeliveryError::Leaving => self.count(Situation::SendToLeaver),
            _ => {}
        }
    }

    fn on_command(&mut self, world: &World, node: NodeIndex, command: &Command) {
        match command {
            Command::Send {
                to,
                message,
                result: Ok(_),
            } => self.on_send(world, node, *to, message.size()),
            Command::Send {
                result: Err(error), ..
            } => match error {
                SendRefusal::UnknownPeer(_) => self.count(Situation::UnknownPeer),
                SendRefusal::Leaving => self.count(Situation::RefusedLeaving),
                _ => {}
            },
            Command::Cancel(_) => self.count(Situation::Cancelled),
            Command::Answer {
                answer: Err(DeliveryError::Full),
                ..
            } => self.count(Situation::Shed),
            Command::Answer { .. }
            | Command::Value { .. }
            | Command::SharedValue { .. }
            | Command::Lock { .. }
            | Command::Unlock { .. }
            | Command::ReadRun { .. }
            | Command::ListRuns { .. }
            | Command::FinishRun { .. }
            | Command::RecordRun { .. }
            | Command::StopRenewing { .. }
            | Command::SetLockTtl { .. }
            | Command::ListLocks { .. }
            | Command::RevokeLock { .. }
            | Command::WatchLock { .. }
            | Command::Leave => {}
        }
    }

    fn on_send(&mut self, world: &World, node: NodeIndex, to: Target, len: usize) {
        if len > ONE_DATAGRAM {
            self.count(Situation::Fragmented);
        }

        let no_quorum = world.process(node).node().is_some_and(|node| !node.has_quorum());
        if !matches!(to, Target::Node(_)) && no_quorum {
            self.count(Situation::BroadcastWaited);
        }
    }

    fn on_fault(&mut self, world: &World, number: usize, kind: FaultKind) {
        let Some((_, first)) = world.processes().next() else {
            return;
        };
        let config = &first.config;

        for name in combinations::of_fault(world, kind) {
            self.tally.count_combination(name);
        }

        for (node, process) in world.processes() {
            let is_running = process.member && process.ended.is_none();
            if is_running && !self.state(node).has_met_fault {
                self.state(node).has_met_fault = true;
                features::count_settings(&process.config);
            }
        }

        match kind {
            FaultKind::Rotate => {
                // Observers cannot read the keys of a process, but this fault changes them.
                features::count_setting("security");
                self.rotating.push(number);
            }
            FaultKind::ZoneOutage { zone } if has_voter_in(world, zone) => {
                self.count(Situation::VoterZoneLost)
            }
            FaultKind::Rebind { .. } | FaultKind::Swap { .. } => self.count(Situation::PathChange),
            FaultKind::Drift { ppm, .. } if ppm.unsigned_abs() > u32::from(config.drift_permille) * 1_000 => {
                self.count(Situation::WildDrift);
            }
            FaultKind::Jump { by, .. } if by > config.tuning.heartbeat_timeout => {
                self.count(Situation::LongJump)
            }
            _ => {}
        }
    }

    /// Adds the statistics that a node collected itself.
    fn collect(&mut self, node: &Node) {
        let stats = node.stats();
        self.add(Situation::Rekey, stats.rekeys);
        self.add(Situation::Suspected, stats.suspicions);
        self.add(Situation::Refuted, stats.refutations);
        self.add(Situation::LateTimers, stats.late_timeouts);
        self.add(Situation::Retransmitted, stats.retransmits);
        self.add(Situation::Busy, stats.busy);

        for (reason, situation) in [
            (DropReason::UnknownSession, Situation::UnknownSession),
            (DropReason::SessionExpired, Situation::SessionExpired),
            (DropReason::BadChallenge, Situation::BadChallenge),
            (DropReason::Unexpected, Situation::Unexpected),
            (DropReason::OtherFlavor, Situation::OtherFlavor),
            (DropReason::ExpiredRequest, Situation::RequestExpired),
            (DropReason::DuplicateMessage, Situation::DuplicateMessage),
            (DropReason::StaleFrame, Situation::StaleFrame),
            (DropReason::SenderDeparted, Situation::SenderDeparted),
        ] {
            self.add(situation, stats.dropped(reason));
        }
    }
}

/// Returns whether a running process in this zone has a seat.
fn has_voter_in(world: &World, zone: u8) -> bool {
    world.processes().any(|(_, process)| {
        let is_seated = process.node().is_some_and(|node| node.replica().is_seated());
        process.ended.is_none() && is_seated && process.config.zone == zone_name(zone)
    })
}

impl Observer for Coverage {
    fn name(&self) -> &'static str {
        "coverage"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Sent { datagram, fate } => self.on_sent(world, datagram, fate),
            SimEvent::Arrived {
                node,
                datagram,
                opened,
                ..
            } => {
                if datagram.head[1] == SEALED
                    && let Some(sender) = datagram.sender
                {
                    if opened {
                        self.on_opened(node, sender, datagram);
                    } else {
                        self.on_refused(datagram);
                    }
                }
            }
            SimEvent::Undelivered { .. } => self.count(Situation::SocketFull),
            SimEvent::Event { node, event } => self.on_event(world, node, event),
            SimEvent::Command { node, command } => self.on_command(world, node, command),
            SimEvent::Started { config, .. } => {
                self.count_settings(config);
                self.live += 1;
                if self.all_stopped {
                    self.all_stopped = false;
                    self.count(Situation::AllStopped);
                }
            }
            SimEvent::Stopped { node } => {
                self.live = self.live.saturating_sub(1);
                self.all_stopped = self.live == 0;
                // A crashed process's node exists until all observers have seen this event.
                if let Some(node) = world.process(node).node() {
                    self.collect(node);
                }
            }
            SimEvent::Paused { node } => self.state(node).paused = Some(world.now()),
            SimEvent::Resumed { node } => {
                let since = self.state(node).paused.take();
                let timeout = world.process(node).config.tuning.heartbeat_timeout;
                if since.is_some_and(|since| world.now().saturating_since(since) > timeout) {
                    self.count(Situation::LongPause);
                }
            }
            SimEvent::FaultBegan { number, kind } => {
                features::on_fault_began();
                self.on_fault(world, number, kind);
            }
            SimEvent::FaultEnded { number } => {
                features::on_fault_ended();
                if let Some(at) = self.rotating.iter().position(|&rotating| rotating == number) {
                    self.rotating.swap_remove(at);
                    self.count(Situation::RotationDone);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, world: &World) -> Result<(), String> {
        for (_, process) in world.processes().filter(|(_, process)| process.ended.is_none()) {
            if let Some(node) = process.node() {
                self.collect(node);
            }
        }
        Ok(())
    }
}
