//! Gossip: sends each change to a few random peers per round, about 3 log2(n) times in total.
//!
//! Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership
//! Protocol", DSN 2002, section 4.1: infection-style dissemination. Changes of metadata come last, because
//! applications can make any number of them. Otherwise the changes that were sent least often come first.

use super::record::{RECORDS_PER_FRAME, put_records};
use super::scope::{Scope, Timer};
use super::suspicion::ceil_log2;
use crate::base::{Instant, NodeId};
use crate::config::Config;
use crate::wire::kind;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// Maximum number of frames per peer and round. More than one is needed only for many changes at once.
const MAX_PAGES: usize = 4;

/// What has changed about a process, in the order of urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum News {
    /// A join, a suspicion, a refutation, a departure or its announcement.
    State,
    Metadata,
}

impl News {
    /// Returns the kind of news that a new version of a process's details is.
    pub(super) const fn of_details(is_leaving: bool) -> Self {
        if is_leaving { Self::State } else { Self::Metadata }
    }
}

/// A position in the queue. Within one kind of news, the process that was gossiped least often comes first, and
/// the newest change breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GossipRank {
    news: News,
    transmissions: u32,
    serial: Reverse<u64>,
    /// Whether the metadata has changed during the gossip about the state. That change gets its own transmissions next.
    has_later_metadata: bool,
}

/// Processes whose records are gossiped. Their records are read from the table when they are sent.
#[derive(Debug, Default)]
pub(super) struct Gossip {
    ranks: BTreeMap<NodeId, GossipRank>,
    queue: BTreeMap<GossipRank, NodeId>,
    serial: u64,
    /// An interval after the last round.
    next_round: Instant,
}

impl Gossip {
    /// Returns the maximum length of the queue: all known processes, this node included.
    ///
    /// Processes whose tombstone was evicted stay in the queue until their turn comes. The limit keeps them
    /// from accumulating.
    pub(super) const fn capacity(config: &Config) -> usize {
        config.tuning.max_members + config.tuning.max_tombstones + 1
    }

    pub(super) fn len(&self) -> usize {
        debug_assert_eq!(self.ranks.len(), self.queue.len());
        self.queue.len()
    }

    /// Queues a process whose record has changed, resetting its transmission count.
    pub(super) fn add(&mut self, config: &Config, id: NodeId, news: News) {
        // A process that keeps changing its metadata must neither lose its place ahead nor keep it for good.
        if let Some(&(mut rank)) = self.ranks.get(&id)
            && rank.news < news
        {
            self.remove(id);
            rank.has_later_metadata = true;
            self.insert(id, rank);
            return;
        }

        // Make room for this process, because the newest changes are the ones that other members are most
        // likely to lack.
        if self.len() >= Self::capacity(config)
            && let Some((_, last)) = self.queue.pop_last()
        {
            self.ranks.remove(&last);
        }

        self.remove(id);
        self.serial += 1;
        let rank = GossipRank {
            news,
            transmissions: 0,
            serial: Reverse(self.serial),
            has_later_metadata: false,
        };
        self.insert(id, rank);
    }

    fn insert(&mut self, id: NodeId, rank: GossipRank) {
        self.ranks.insert(id, rank);
        self.queue.insert(rank, id);
    }

    fn remove(&mut self, id: NodeId) {
        if let Some(rank) = self.ranks.remove(&id) {
            self.queue.remove(&rank);
        }
    }

    /// Arms the next round if there are changes to send.
    pub(super) fn arm(&self, cx: &mut Scope<'_>) {
        if self.len() > 0 {
            let at = cx.now + cx.config.tuning.gossip_interval;
            cx.timers.set_if_unset(Timer::Gossip, at);
        }
    }

    /// Arms the next round for as early as the interval between rounds allows.
    pub(super) fn expedite(&self, cx: &mut Scope<'_>) {
        cx.timers.set(Timer::Gossip, cx.now.max(self.next_round));
    }

    /// Sends the records at the front of the queue to `peers`.
    pub(super) fn send_round(&mut self, cx: &mut Scope<'_>, peers: &[NodeId]) {
        self.next_round = cx.now + cx.config.tuning.gossip_interval;

        let limit = 3 * ceil_log2(cx.table.len() + 2).max(1);
        let first = self.queue.iter().take(RECORDS_PER_FRAME * MAX_PAGES);
        let batch: Vec<(GossipRank, NodeId)> = first.map(|(&rank, &id)| (rank, id)).collect();

        for chunk in batch.chunks(RECORDS_PER_FRAME) {
            let mut page = [None; RECORDS_PER_FRAME];
            for (slot, &(mut rank, id)) in page.iter_mut().zip(chunk) {
                *slot = cx.table.record(cx.now, id);

                // Requeue the process unless it has been forgotten or gossiped often enough.
                self.remove(id);
                rank.transmissions += peers.len() as u32;
                if slot.is_some() && rank.transmissions < limit {
                    self.insert(id, rank);
                } else if slot.is_some() && rank.has_later_metadata {
                    self.add(cx.config, id, News::Metadata);
                }
            }

            for &peer in peers {
                cx.send(peer, kind::GOSSIP, |buf| put_records(buf, &page));
            }
        }

        self.arm(cx);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::tests::{Bench, id};

    #[test]
    fn change_leaves_queue_when_sent_often_enough() {
        let mut bench = Bench::with_members(2);
        let mut gossip = Gossip::default();
        gossip.add(&Config::default(), id(1), News::State);
        // Three processes need six transmissions.
        for remaining in [1, 1, 0] {
            bench.call(|cx| gossip.send_round(cx, &[id(1), id(2)]));
            assert_eq!(gossip.len(), remaining);
        }
        assert_eq!(bench.take_frames(kind::GOSSIP).len(), 6);
    }

    #[test]
    fn state_goes_before_newer_metadata_which_keeps_all_its_transmissions() {
        let config = Config::default();
        let mut bench = Bench::with_members(2);
        let mut gossip = Gossip::default();
        gossip.add(&config, id(1), News::State);
        bench.call(|cx| gossip.send_round(cx, &[id(1), id(2)]));

        gossip.add(&config, id(1), News::Metadata);
        gossip.add(&config, id(2), News::Metadata);
        assert!(gossip.queue.values().eq(&[id(1), id(2)]));

        // The first process has two rounds left for its state, and then three for its metadata.
        for remaining in [2, 2, 1, 1, 0] {
            bench.call(|cx| gossip.send_round(cx, &[id(1), id(2)]));
            assert_eq!(gossip.len(), remaining);
        }
    }

    #[test]
    fn oldest_change_is_dropped_when_queue_is_full() {
        let mut config = Config::default();
        config.tuning.max_members = 1;
        config.tuning.max_tombstones = 0;
        let mut gossip = Gossip::default();
        (1..=3).for_each(|n| gossip.add(&config, id(n), News::State));
        assert!(gossip.queue.values().eq(&[id(3), id(2)]));
    }
}
