//! The timed duties of a leader: heartbeats, the check for a quorum, learners and seats.

use super::Group;
use super::runs::Handover;
use crate::base::{Config, Duration, Instant, ReplicaId};
use crate::outbox::Context;
use crate::raft::{Leadership, Progress, Replica, Seats};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

/// Maximum number of learners that receive the log. That is enough to fill all seats of the largest cluster.
pub(super) const MAX_LEARNERS: usize = 16;
/// Maximum number of incomplete rounds with a recorded start.
const MAX_ROUNDS: usize = 256;
/// Number of rounds in a row that all peers must answer before the leader sends fewer heartbeats.
const CALM_ROUNDS: u32 = 16;
/// Stall of a calm leader that must not cause an election.
const MIN_MARGIN: Duration = Duration::from_millis(250);

/// Returns the interval of heartbeats while none is lost. It leaves time to repeat one that is.
fn calm_interval(config: &Config) -> Duration {
    let (heartbeat, timeout) = (config.tuning.consensus_heartbeat, config.tuning.election_timeout);
    timeout
        .saturating_sub((timeout / 2).max(MIN_MARGIN))
        .clamp(heartbeat, heartbeat * 3)
}

#[cfg(feature = "simulation")]
pub(super) const fn max_learners() -> usize {
    MAX_LEARNERS
}

/// Times that a node keeps only while it leads.
#[derive(Debug)]
pub(super) struct LeaderTimes {
    pub(super) heartbeat_at: Instant,
    /// When lost snapshot pieces are retransmitted.
    resend_at: Instant,
    /// When the newest round began, until all peers have answered it.
    unanswered: Option<Instant>,
    /// Number of rounds in a row that all peers have answered.
    calm_rounds: u32,
    since: Instant,
    /// Incomplete rounds and when they began.
    rounds: VecDeque<(u64, Instant)>,
    /// Start of the newest round that a quorum answered.
    pub(super) confirmed: Option<Instant>,
    /// When the last reply of each follower and learner arrived.
    last_contact: BTreeMap<ReplicaId, Instant>,
    /// When each learner was added.
    learners: BTreeMap<ReplicaId, Instant>,
    /// For each seat that leaves, the newest round at the time when the leader noticed it.
    leaving: BTreeMap<ReplicaId, u64>,
    /// Whether the leader has begun to answer lock calls.
    pub(super) serves: bool,
    pub(super) handover: Handover,
}

impl LeaderTimes {
    fn new(now: Instant, heartbeat_at: Instant, round: u64) -> Self {
        Self {
            heartbeat_at,
            resend_at: heartbeat_at,
            unanswered: None,
            calm_rounds: 0,
            since: now,
            rounds: VecDeque::from([(round, now)]),
            confirmed: None,
            last_contact: BTreeMap::new(),
            learners: BTreeMap::new(),
            leaving: BTreeMap::new(),
            serves: false,
            handover: Handover::default(),
        }
    }

    fn begin_round(&mut self, now: Instant, round: u64) {
        // If the list is full, the oldest rounds stay. So some rounds complete even if new ones begin faster than
        // replies arrive.
        if self.rounds.len() < MAX_ROUNDS {
            self.rounds.push_back((round, now));
        }
    }

    /// Removes all rounds up to `completed`. Returns when the newest of them began, or `None` if there were none.
    fn complete_rounds(&mut self, completed: u64) -> Option<Instant> {
        let mut newest = None;
        while let Some(&(round, began)) = self.rounds.front()
            && round <= completed
        {
            newest = Some(began);
            self.rounds.pop_front();
        }
        self.confirmed = newest.or(self.confirmed);
        newest
    }

    pub(super) fn silent_since(&self, peer: ReplicaId) -> Instant {
        let since = self.learners.get(&peer).copied().unwrap_or(self.since);
        self.last_contact.get(&peer).copied().unwrap_or(since)
    }

    #[cfg(feature = "simulation")]
    pub(super) fn follower_count(&self) -> usize {
        self.last_contact.len().max(self.learners.len())
    }

    pub(super) fn prune_departed(&mut self, leadership: &Leadership) {
        self.last_contact
            .retain(|&peer, _| leadership.peer(peer).is_some());
        self.learners.retain(|&peer, _| leadership.peer(peer).is_some());
        self.leaving.retain(|&peer, _| leadership.peer(peer).is_some());
    }
}

impl Group {
    pub(super) fn begin_leadership(&mut self, now: Instant, config: &Config) {
        let round = self
            .locks
            .raft()
            .leadership()
            .map_or(0, |leadership| leadership.round());
        let mut leader_times = LeaderTimes::new(now, now + config.tuning.consensus_heartbeat, round);
        // A leader that is a quorum by itself can announce itself at once. Otherwise other voters would take over from
        // the previous leader as well.
        leader_times.confirmed = (self.locks.raft().rules().quorum() <= 1).then_some(now);
        self.leader_times = Some(leader_times);
        self.wake_now = true;
    }

    /// Handles the reply of a follower or learner.
    pub(super) fn record_reply(&mut self, now: Instant, config: &Config, from: ReplicaId) {
        let completed = self.locks.raft().completed_round();
        let Some(leader_times) = &mut self.leader_times else {
            return;
        };
        leader_times.last_contact.insert(from, now);
        if let Some(began) = leader_times.complete_rounds(completed) {
            self.last_quorum = self.last_quorum.max(began);
        }
        let is_answered = |leadership: &Leadership| {
            leadership
                .peers()
                .all(|(_, peer)| peer.round() == leadership.round())
        };
        if let Some(began) = leader_times
            .unanswered
            .take_if(|_| self.locks.raft().leadership().is_some_and(is_answered))
        {
            leader_times.calm_rounds = CALM_ROUNDS.min(leader_times.calm_rounds + 1);
            if leader_times.calm_rounds == CALM_ROUNDS && leader_times.heartbeat_at > now {
                leader_times.heartbeat_at = began + calm_interval(config);
            }
        }
        // A possible change of seats should not wait for the next heartbeat.
        let has_empty_seat =
            self.locks.raft().seats().map_or(0, Seats::len) < self.locks.raft().rules().seats();
        self.wake_now |=
            !leader_times.leaving.is_empty() || (has_empty_seat && !leader_times.learners.is_empty());
    }

    /// Returns whether a follower or learner has been silent for less than `election_timeout`.
    pub(super) fn is_responsive(&self, now: Instant, config: &Config, peer: ReplicaId) -> bool {
        let leader_times = self.leader_times.as_ref();
        leader_times.is_some_and(|leader_times| {
            now - leader_times.silent_since(peer) < config.tuning.election_timeout
        })
    }

    /// Performs the duties of a leader that are due.
    pub(super) fn lead(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        let Some(leader_times) = &self.leader_times else {
            return;
        };
        // Check-quorum (Ongaro 2014, section 6.2): a leader that no quorum follows steps down and serves no clients.
        let timeout = cx.config.tuning.election_timeout * 2;
        let silent = now - leader_times.confirmed.unwrap_or(leader_times.since) >= timeout;
        if silent && self.locks.raft().rules().quorum() > 1 {
            self.drive(cx, |raft, _| raft.step_down());
            self.election_at = now + self.election_timeout(cx.config);
            return;
        }
        if self.bootstrap_deadline.is_none() {
            self.update_learners(cx);
            // Another entry would delay the successor, which needs the whole log.
            if !self.is_handing_over() {
                self.update_seats(cx);
                self.end_handover_if_complete();
            }
        }
        self.drive(cx, |raft, _| raft.open(now));
        if let Some(leader_times) = &mut self.leader_times
            && leader_times.resend_at <= now
        {
            leader_times.resend_at = now + cx.config.tuning.consensus_heartbeat * 2;
            self.drive(cx, |raft, _| raft.resend_snapshots());
        }
        if self
            .leader_times
            .as_ref()
            .is_some_and(|leader_times| leader_times.heartbeat_at <= now)
        {
            let round = self.drive(cx, Replica::heartbeat);
            let alone = self.locks.raft().completed_round() >= round;
            if let Some(leader_times) = &mut self.leader_times {
                leader_times.heartbeat_at = now + cx.config.tuning.consensus_heartbeat;
                self.has_heartbeat = true;
                if leader_times.unanswered.replace(now).is_some() {
                    leader_times.calm_rounds = 0;
                }
                if alone {
                    (leader_times.confirmed, self.last_quorum) = (Some(now), now);
                    leader_times.rounds.clear();
                } else {
                    leader_times.begin_round(now, round);
                }
            }
        }
        if self.bootstrap_failed(now) {
            self.abandon(cx, crate::event::AbandonReason::NotBootstrapped);
        }
    }

    /// Updates the list of learners: voters without a group, and voters of this group without a seat.
    fn update_learners(&mut self, cx: &mut Context<'_>) {
        let (now, config) = (cx.now, cx.config);
        // A replica that joins a group without a quorum cannot help to bootstrap its replacement.
        let confirmed = self
            .leader_times
            .as_ref()
            .and_then(|leader_times| leader_times.confirmed);
        if confirmed.is_none_or(|at| now - at >= config.tuning.election_timeout) {
            return;
        }
        let Some(group) = self.locks.raft().group() else {
            return;
        };
        let seated = |replica_id| {
            self.locks
                .raft()
                .seats()
                .is_some_and(|seats| seats.contains(replica_id))
        };
        let desired: Vec<ReplicaId> = self
            .voter_announcements(now, config)
            .filter(|(peer, announcement)| {
                let may_join = announcement.log.as_ref().is_none_or(|log| log.group == group);
                peer.open && may_join && !announcement.leaving && !seated(announcement.replica_id)
            })
            .map(|(_, announcement)| announcement.replica_id)
            .take(MAX_LEARNERS)
            .collect();
        let Some(leadership) = self.locks.raft().leadership() else {
            return;
        };
        let learners = leadership.peers().map(|(peer, _)| peer);
        let obsolete: Vec<ReplicaId> = learners
            .filter(|&peer| !seated(peer) && !desired.contains(&peer))
            .collect();
        for replica_id in obsolete {
            self.drive(cx, |raft, _| raft.remove_learner(replica_id));
            if let Some(leader_times) = &mut self.leader_times {
                leader_times.learners.remove(&replica_id);
                leader_times.last_contact.remove(&replica_id);
            }
        }
        for replica_id in desired {
            self.drive(cx, |raft, out| raft.add_learner(replica_id, out));
            if let Some(leader_times) = &mut self.leader_times {
                leader_times.learners.entry(replica_id).or_insert_with(|| {
                    // A learner needs rounds to take a seat.
                    leader_times.calm_rounds = 0;
                    leader_times.heartbeat_at = leader_times
                        .heartbeat_at
                        .min(now + config.tuning.consensus_heartbeat);
                    now
                });
            }
        }
    }

    /// Fills an empty seat with a learner, or empties a seat. A seat is emptied only for a learner that can take it,
    /// or as the permission for a voter to leave. In all other cases the group would lose a vote when a voter that
    /// was only unreachable returns.
    fn update_seats(&mut self, cx: &mut Context<'_>) {
        let (now, config) = (cx.now, cx.config);
        self.update_leaving_seats(now, config);
        let (me, rules) = (self.locks.raft().id(), self.locks.raft().rules());
        let (Some(leader_times), Some(leadership), Some(seats)) = (
            &self.leader_times,
            self.locks.raft().leadership(),
            self.locks.raft().seats(),
        ) else {
            return;
        };
        let silence = |replica_id: ReplicaId| now - leader_times.silent_since(replica_id);
        let is_responsive = |replica_id: ReplicaId| silence(replica_id) < config.tuning.election_timeout;
        let learner = leader_times
            .learners
            .iter()
            .filter(|&(&replica_id, _)| {
                self.locks.raft().can_take_seat(replica_id) && is_responsive(replica_id)
            })
            .min_by_key(|&(&replica_id, &since)| (since, replica_id))
            .map(|(&replica_id, _)| replica_id);
        if let Some(learner) = learner.filter(|_| seats.len() < rules.seats()) {
            self.drive(cx, |raft, _| raft.fill_seat(learner));
            return;
        }
        // Whether a quorum without `seat` has answered a round after `round`, and still answers.
        let can_spare = |seat: ReplicaId, round: u64| {
            let counts = |replica_id: ReplicaId| {
                let newest = leadership.peer(replica_id).map_or(0, Progress::round);
                replica_id == me || (newest > round && is_responsive(replica_id))
            };
            let others = seats.iter().filter(|&other| other != seat && counts(other));
            others.count() >= rules.quorum()
        };
        let inactive = |seat: ReplicaId| {
            let ended = self.has_ended(now, config, seat);
            (ended || !is_responsive(seat)).then(|| (ended, silence(seat), seat))
        };
        let inactive = seats
            .iter()
            .filter(|&seat| seat != me && learner.is_some() && can_spare(seat, 0))
            .filter_map(inactive)
            .max()
            .map(|(_, _, seat)| seat);
        let mut leaving = leader_times.leaving.iter().map(|(&seat, &round)| (seat, round));
        let leaving_seat = leaving.find(|&(seat, round)| seats.contains(seat) && can_spare(seat, round));
        if let Some(seat) = inactive.or(leaving_seat.map(|(seat, _)| seat))
            && self.drive(cx, |raft, out| raft.empty_seat(seat, out))
            && let Some(leader_times) = &mut self.leader_times
        {
            // A learner can take the empty seat only after the other seats have answered another round.
            leader_times.heartbeat_at = now;
        }
    }

    /// Records the round in which the leader noticed that a seat leaves. The next round begins at once. It shows
    /// whether a quorum answers without that seat.
    fn update_leaving_seats(&mut self, now: Instant, config: &Config) {
        let seats = self.locks.raft().seats().into_iter().flat_map(Seats::iter);
        // A node that holds locks keeps its seat and its vote until all holders have stopped.
        let holds = |seat: ReplicaId| !self.locks.table().tokens_of(seat).is_empty();
        let leaving: Vec<ReplicaId> = seats
            .filter(|seat| {
                self.announcement_of(now, config, seat.node)
                    .is_some_and(|announcement| announcement.leaving)
                    && !holds(*seat)
            })
            .collect();
        let round = self.locks.raft().leadership().map_or(0, Leadership::round);
        let Some(leader_times) = &mut self.leader_times else {
            return;
        };
        for seat in leaving {
            leader_times.leaving.entry(seat).or_insert_with(|| {
                leader_times.heartbeat_at = now;
                round
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_complete_while_many_are_in_flight() {
        let at = Instant::from_millis;
        let mut leader_times = LeaderTimes::new(at(0), at(75), 0);
        for millis in 1..5_000 {
            leader_times.begin_round(at(millis), millis);
            let completed = millis.saturating_sub(1_300);
            let newest = leader_times.complete_rounds(completed);
            assert!(newest.is_none_or(|began| began <= at(completed)));
            // The confirmed round lags by at most twice the delay of the replies.
            let confirmed = leader_times.confirmed.unwrap_or(at(0));
            assert!(
                at(millis) - confirmed <= Duration::from_millis(2_600),
                "{millis}: {confirmed:?}"
            );
        }
    }
}
