//! Gossip: sends each change to a few random peers per round, about 3 log2(n) times in total.
//!
//! Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol", DSN
//! 2002, section 4.1: infection-style dissemination. Changes that were sent least often come first.

use super::record::{RECORDS_PER_FRAME, Record, put_records};
use super::suspicion::ceil_log2;
use super::timers::Timer;
use super::{Membership, Source};
use crate::base::{Config, NodeId};
use crate::outbox::{BadFrame, Context};
use crate::wire::{Reader, Wire as _, kind};
use alloc::collections::{BTreeMap, BTreeSet};

/// Maximum number of frames per peer and round. More than one is needed only for many changes at once.
const MAX_PAGES: usize = 4;

/// Processes whose records are gossiped. Their records are read from the table when they are sent.
#[derive(Debug, Default)]
pub(super) struct GossipQueue {
    /// Number of transmissions, and position in `order`.
    entries: BTreeMap<NodeId, (u32, u64)>,
    /// The process sent least often comes first, and of equals the one added last. For this, positions count down.
    order: BTreeSet<(u32, u64, NodeId)>,
    serial: u64,
}

impl GossipQueue {
    /// Adds a process after a change of its record. Its number of transmissions starts at 0 again.
    pub(super) fn add(&mut self, id: NodeId) {
        self.remove(id);
        self.serial += 1;
        let place = u64::MAX - self.serial;
        self.entries.insert(id, (0, place));
        self.order.insert((0, place, id));
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        if let Some((sent, place)) = self.entries.remove(&id) {
            self.order.remove(&(sent, place, id));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Removes the process that was sent most often.
    fn remove_last(&mut self) {
        if let Some((.., id)) = self.order.pop_last() {
            self.entries.remove(&id);
        }
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.order.clear();
    }

    /// Returns the next `count` processes to send.
    fn first(&self, count: usize) -> impl Iterator<Item = NodeId> {
        self.order.iter().take(count).map(|&(_, _, id)| id)
    }

    /// Adds `times` transmissions. Removes the process if it was sent `limit` times.
    fn add_transmissions(&mut self, id: NodeId, times: u32, limit: u32) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        let (sent, place) = *entry;
        self.order.remove(&(sent, place, id));
        if sent + times >= limit {
            self.entries.remove(&id);
        } else {
            entry.0 = sent + times;
            self.order.insert((sent + times, place, id));
        }
    }
}

/// Returns the maximum number of processes in `GossipQueue`: all known ones, this node included.
///
/// Processes whose tombstone was evicted stay in the queue until their turn comes. The limit keeps them from
/// accumulating.
pub(super) const fn max_queue_len(config: &Config) -> usize {
    config.tuning.max_members + config.tuning.max_tombstones + 1
}

impl Membership {
    /// Starts to gossip the record of a process.
    pub(super) fn spread(&mut self, cx: &Context<'_>, id: NodeId) {
        // Makes room for this process: other members lack the newest changes most.
        if self.gossip_queue.len() >= max_queue_len(cx.config) {
            self.gossip_queue.remove_last();
        }
        self.gossip_queue.add(id);
        self.arm_gossip(cx);
    }

    /// Arms the gossip timer if there are changes to send and peers to receive them.
    pub(super) fn arm_gossip(&mut self, cx: &Context<'_>) {
        if !self.gossip_queue.is_empty() && !self.peer_ids.is_empty() {
            let at = cx.now + cx.config.tuning.gossip_interval;
            self.timers.set_if_unset(Timer::Gossip, at);
        }
    }

    /// Sends one round of gossip.
    pub(super) fn gossip(&mut self, cx: &mut Context<'_>) {
        let peers = self
            .peer_ids
            .len()
            .min(usize::from(cx.config.tuning.gossip_fanout));
        if peers == 0 {
            return;
        }
        self.check_addr(cx);
        self.sample_peers(cx, peers);
        let limit = 3 * ceil_log2(self.table.len() + 2).max(1);
        let mut batch = core::mem::take(&mut self.scratch);
        batch.clear();
        batch.extend(self.gossip_queue.first(RECORDS_PER_FRAME * MAX_PAGES));
        for ids in batch.chunks(RECORDS_PER_FRAME) {
            let mut page = [None; RECORDS_PER_FRAME];
            for (slot, &id) in page.iter_mut().zip(ids) {
                *slot = self.record_of(cx, id);
                if slot.is_some() {
                    self.gossip_queue.add_transmissions(id, peers as u32, limit);
                } else {
                    self.gossip_queue.remove(id);
                }
            }
            for &peer in &self.peer_ids[..peers] {
                cx.send(peer, kind::GOSSIP, |buf| put_records(buf, &page));
            }
        }
        self.scratch = batch;
        self.arm_gossip(cx);
    }

    /// Sends one record to one process.
    pub(super) fn send_record(cx: &mut Context<'_>, to: NodeId, record: &Record) {
        cx.send(to, kind::GOSSIP, |buf| put_records(buf, &[Some(*record)]));
    }

    pub(super) fn handle_gossip(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        self.merge_records(cx, &mut Reader::new(body), Source::Gossip(from))
    }

    /// Merges a list of records, which begins with their number. Answers outdated records with newer ones.
    pub(super) fn merge_records(
        &mut self,
        cx: &mut Context<'_>,
        reader: &mut Reader<'_>,
        source: Source,
    ) -> Result<(), BadFrame> {
        let count = reader.u8().ok_or(BadFrame)?;
        let mut corrections = [None; RECORDS_PER_FRAME];
        let mut corrected = 0;
        let mut result = Ok(());
        for _ in 0..count {
            let Some(record) = Record::read(reader).filter(Record::is_valid) else {
                result = Err(BadFrame);
                break;
            };
            if let Some(newer) = self.merge_record(cx, &record, source)
                && let Some(slot) = corrections.get_mut(corrected)
            {
                *slot = Some(newer);
                corrected += 1;
            }
        }
        if corrected > 0 {
            cx.send(source.sender(), kind::GOSSIP, |buf| {
                put_records(buf, &corrections)
            });
        }
        result
    }
}
