//! The quorum rounds of a leader: when the next round begins, and when the leader last had a quorum.

use crate::base::{Config, Duration, Instant};
use crate::raft::Round;
use alloc::collections::VecDeque;

/// Maximum number of incomplete rounds with a recorded start.
const MAX_ROUNDS: usize = 256;
/// Number of rounds in a row that all peers must answer before the leader sends fewer heartbeats.
const CALM_ROUNDS: u32 = 16;
/// Stall of a calm leader that must not cause an election.
const MIN_MARGIN: Duration = Duration::from_millis(250);

/// Returns the interval of heartbeats while all are answered. It leaves time to repeat a lost heartbeat.
fn calm_interval(config: &Config) -> Duration {
    let (heartbeat, timeout) = (config.tuning.consensus_heartbeat, config.tuning.election_timeout);
    timeout
        .saturating_sub((timeout / 2).max(MIN_MARGIN))
        .clamp(heartbeat, heartbeat * 3)
}

/// The times of a leader's rounds. Each round begins with a heartbeat.
#[derive(Debug)]
pub(super) struct Rounds {
    next_at: Instant,
    /// When the newest round began, until all peers have answered it.
    unanswered: Option<Instant>,
    /// Number of rounds in a row that all peers have answered.
    calm: u32,
    /// The rounds that no quorum has answered yet, and when they began.
    incomplete: VecDeque<(Round, Instant)>,
    /// Start of the newest round that a quorum answered.
    confirmed: Option<Instant>,
    /// Time in which a quorum answers. It rises at once, and falls by at most a quarter with each round.
    round_trip: Option<Duration>,
}

impl Rounds {
    /// Begins with the first round of a leader. A leader that `is_quorum` by itself is confirmed at once, so that it
    /// can announce itself.
    pub(super) fn new(now: Instant, config: &Config, round: Round, is_quorum: bool) -> Self {
        Self {
            next_at: now + config.tuning.consensus_heartbeat,
            unanswered: None,
            calm: 0,
            incomplete: VecDeque::from([(round, now)]),
            confirmed: is_quorum.then_some(now),
            round_trip: None,
        }
    }

    /// Returns when the next round begins.
    pub(super) const fn poll_timeout(&self) -> Instant {
        self.next_at
    }

    pub(super) const fn confirmed(&self) -> Option<Instant> {
        self.confirmed
    }

    /// Returns when the oldest round began that no quorum has answered.
    pub(super) fn incomplete_since(&self) -> Option<Instant> {
        self.incomplete.front().map(|&(_, began)| began)
    }

    pub(super) const fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// Lets the next round begin at the end of this pass, so that all steps of the pass share it.
    pub(super) const fn expedite(&mut self, now: Instant) {
        self.next_at = now;
    }

    /// Returns to the short interval of heartbeats.
    pub(super) fn end_calm(&mut self, now: Instant, config: &Config) {
        self.calm = 0;
        self.next_at = self.next_at.min(now + config.tuning.consensus_heartbeat);
    }

    /// Records that a round has begun. It `is_complete` at once if the leader is a quorum by itself.
    pub(super) fn begin(&mut self, now: Instant, config: &Config, round: Round, is_complete: bool) {
        debug_assert!(self.incomplete.back().is_none_or(|&(last, _)| last < round));
        self.next_at = now + config.tuning.consensus_heartbeat;
        if self.unanswered.replace(now).is_some() {
            self.calm = 0;
        }
        if is_complete {
            self.confirmed = Some(now);
            self.incomplete.clear();
        } else if self.incomplete.len() < MAX_ROUNDS {
            // A full list keeps its oldest rounds, so that some rounds complete even if replies are slow.
            self.incomplete.push_back((round, now));
        }
    }

    /// Removes all rounds up to `completed`. Returns when the newest removed round began.
    pub(super) fn complete(&mut self, now: Instant, completed: Round) -> Option<Instant> {
        let mut newest = None;
        while let Some(&(round, began)) = self.incomplete.front()
            && round <= completed
        {
            newest = Some(began);
            self.incomplete.pop_front();
        }
        self.confirmed = newest.or(self.confirmed);
        if let Some(began) = newest {
            self.round_trip = self
                .round_trip
                .map(|before| before * 3 / 4)
                .max(Some(now - began));
        }
        newest
    }

    /// Records that all peers have answered the newest round.
    pub(super) fn on_answered_by_all(&mut self, now: Instant, config: &Config) {
        if let Some(began) = self.unanswered.take() {
            self.calm = CALM_ROUNDS.min(self.calm + 1);
            if self.calm == CALM_ROUNDS && self.next_at > now {
                self.next_at = began + calm_interval(config);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_complete_while_many_are_in_flight() {
        let (at, config) = (Instant::from_millis, Config::default());
        let mut rounds = Rounds::new(at(0), &config, 0, false);
        for millis in 1..5_000 {
            rounds.begin(at(millis), &config, millis, false);
            let completed = millis.saturating_sub(1_300);
            assert!(
                rounds
                    .complete(Instant::ZERO, completed)
                    .is_none_or(|began| began <= at(completed))
            );
            // The confirmed round lags by at most twice the delay of the replies.
            let lag = at(millis) - rounds.confirmed().unwrap_or(at(0));
            assert!(lag <= Duration::from_millis(2_600), "{millis}: {lag:?}");
        }
    }
}
