//! Helpers for testing a participant and its parts.
//!
//! See `docs/design/group.md#modules`.

use super::Participant;
use super::gossip::{AgedSighting, AnnouncedLog, Announcement, Sighting};
use crate::base::{Duration, GroupId, Instant, NodeId, RaftId, RecordVersion, WallTime};
use crate::config::{Config, Locks, Role};
use crate::context::Context;
use crate::discovery::{Answers, Listing};
use crate::locks::WitnessRecord;
use crate::outbox::Outbox;
use crate::raft::{Command, Entry, Envelope, Index, Message, Position, Replica};
use crate::stats::Stats;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

pub(super) const NOW: Instant = Instant::from_millis(10_000);
const WALL: WallTime = WallTime::from_unix_micros(1_800_000_000_000_000);

pub(super) fn node(name: u8) -> NodeId {
    NodeId::from_bytes([name; 16])
}

pub(super) fn replica(name: u8) -> RaftId {
    RaftId::first(node(name))
}

/// Returns the first group that a node creates.
pub(super) fn group_of(name: u8) -> GroupId {
    GroupId {
        creator: replica(name),
        attempt: 1,
    }
}

/// Returns the announcement of a node that has no group and is not fresh.
pub(super) fn announcement(name: u8) -> Announcement {
    Announcement {
        raft_id: replica(name),
        wall: WALL,
        fresh: false,
        needs_all_founders: false,
        lost: false,
        leaving: false,
        reaches_witness: false,
        has_other_record: false,
        has_outage: false,
        can_stand_by: false,
        has_copy: false,
        version: RecordVersion::default(),
        floor: 0,
        log: None,
        sighting: None,
        round_trip: None,
    }
}

/// Returns the record of a group after the write with this number.
pub(super) fn record(group: GroupId, number: u64) -> WitnessRecord {
    let text = alloc::format!(
        "quorate/1 group={group} term=1 write={number} hold_ms=1 ceiling=1 leader=a number={number}"
    );
    WitnessRecord::parse(&text).unwrap()
}

/// Returns a log in which only the creator of the group has a seat.
pub(super) fn log(group: GroupId, last: Position) -> AnnouncedLog {
    let seats = [group.creator].into_iter().collect();
    AnnouncedLog { group, last, seats }
}

/// Returns a sighting of the creator of a group that was never opened.
pub(super) fn sighting(group: GroupId, token_base: u64) -> Sighting {
    Sighting {
        group,
        leader: group.creator,
        term: 1,
        confirmed: Instant::ZERO,
        token_base,
        is_open: false,
        opens_after: Duration::ZERO,
        awaits_runs: false,
        has_standby: false,
        has_too_many_jobs: false,
        zone_risk: None,
        mandate_left: None,
    }
}

/// Returns a sighting with an age of zero, as an announcement carries it.
pub(super) const fn just_seen(sighting: Sighting) -> AgedSighting {
    AgedSighting {
        sighting,
        age: Duration::ZERO,
    }
}

/// Returns a message of the first term with the entry at this index.
pub(super) fn append(index: Index) -> Envelope {
    let (term, command) = (1, Command::Data([0; 900].into()));
    let message = Message::Append {
        term,
        prev: Position {
            term,
            index: index - 1,
        },
        entries: [Entry { term, command }].into(),
        commit: 0,
        round: 1,
    };
    Envelope {
        group: group_of(1),
        from: replica(1),
        to: replica(2),
        message,
    }
}

/// Calls a function with a context at this time. Messages and events are dropped.
pub(super) fn with_context<T>(config: &Config, now: Instant, run: impl FnOnce(&mut Context<'_>) -> T) -> T {
    let mut outbox = Outbox::default();
    let mut events = VecDeque::new();
    let mut stats = Stats::default();
    run(&mut Context {
        now,
        config,
        outbox: &mut outbox,
        events: &mut events,
        stats: &mut stats,
    })
}

/// A voter that has tried all its seeds.
pub(super) struct Tested {
    pub(super) config: Config,
    pub(super) state: Participant,
}

impl Tested {
    /// Creates a voter of a cluster with this size, or of a best-effort cluster if the size is 0.
    pub(super) fn new(name: u8, cluster_size: u8) -> Self {
        let locks = match cluster_size {
            0 => Locks::best_effort(),
            size => Locks::cluster_size(size),
        };
        // The grace has passed at `NOW`.
        Self::with_config(
            name,
            Config::default().locks(locks).max_ttl(Duration::from_secs(3)),
        )
    }

    pub(super) fn with_config(name: u8, config: Config) -> Self {
        let mut state = Participant::new(node(name), &config, &[0; 32], Instant::ZERO, WALL);
        state.cluster.ready = true;
        state.cluster.voters = 1;
        state.cluster.listing = Some(Listing {
            answers: Answers::Complete,
            is_listed: true,
            members: (1..=15).map(node).collect(),
            silent: Vec::new(),
            unresolved_hosts: Vec::new(),
            failed_voters: Vec::new(),
        });
        Self { config, state }
    }

    /// Returns node 1 at [`NOW`], as the leader of a group with one seat.
    pub(super) fn leader(cluster_size: u8) -> Self {
        let mut leader = Self::new(1, cluster_size);
        leader.run_timers(Instant::from_millis(5_000));
        leader.run_timers(NOW);
        leader
    }

    pub(super) fn raft(&self) -> &Replica {
        self.state.locks.raft()
    }

    pub(super) fn at(&mut self, now: Instant, run: impl FnOnce(&mut Participant, &mut Context<'_>)) {
        with_context(&self.config, now, |cx| run(&mut self.state, cx));
    }

    pub(super) fn run_timers(&mut self, now: Instant) {
        for _ in 0..8 {
            self.at(now, |state, cx| state.set_view(cx, state.cluster.clone()));
            self.at(now, Participant::handle_timeout);
        }
    }

    /// Opens a session with a voter, and handles its announcement.
    pub(super) fn hear(&mut self, now: Instant, announcement: Announcement) {
        self.state
            .gossip
            .peers
            .session_opened(announcement.raft_id.node, Role::Eligible);
        self.at(now, |state, cx| state.handle_announcement(cx, announcement));
    }
}
