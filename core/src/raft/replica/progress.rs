//! Replication to one follower or learner: how far it has got, and how much the leader may send it.
//!
//! The leader first *probes*, one entry at a time, for the last entry on which the two logs agree (section
//! 3.5). It then pipelines entries up to a window (section 10.2.2), or sends a snapshot if the entries that
//! the peer needs were compacted.

use crate::raft::codec::MAX_ENTRY_BYTES;
use crate::raft::entry::{Entry, Index, Position, Round};
use crate::raft::log::{Log, Snapshot};
use alloc::vec::Vec;

/// Maximum number of entries in one message.
const MAX_BATCH: usize = 16;
/// Maximum number of messages that are sent to a peer at once.
pub(super) const MAX_BURST: usize = 16;
/// Maximum number of entries in flight to a peer. [`Flow::credit`] usually allows fewer.
const MAX_WINDOW: u64 = 8192;
/// The window after a refusal, until the peer answers a newer round.
///
/// The other messages in flight may have been reordered too. If the leader answered each refusal with a full
/// window, the traffic would multiply.
const RECOVERY_WINDOW: u64 = MAX_BATCH as u64;
/// Maximum number of snapshot bytes in flight.
const MAX_SNAPSHOT_IN_FLIGHT: u32 = 512 << 10;

/// Flow control for the path to a peer.
///
/// It depends on time, so the replica's owner provides it. It only ever holds messages back, and plays no
/// part in safety.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct Flow {
    /// Number of further messages with entries or snapshot pieces that may be sent; `None` is unlimited.
    pub credit: Option<usize>,
    /// Whether the owner retransmits the messages in flight. Otherwise the leader resends everything after a
    /// gap.
    pub repairs: bool,
}

/// The progress of a follower or learner, as far as the leader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Progress {
    /// The next entry to send.
    next: Index,
    /// The index up to which the peer's log is known to match.
    matched: Index,
    /// The newest quorum round that the peer answered.
    round: Round,
    /// The first quorum round that began after the peer had caught up.
    caught_up_round: Option<Round>,
    /// Whether the leader is still searching for the last matching entry.
    probing: bool,
    /// The leader's newest round when the peer last refused one of many messages in flight. Cleared once the
    /// peer answers a newer round.
    refused_round: Option<Round>,
    flow: Flow,
    /// The snapshot that is being sent.
    transfer: Option<SnapshotTransfer>,
}

/// The leader's side of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SnapshotTransfer {
    /// The last entry that the snapshot covers.
    last: Position,
    /// The size of the snapshot, in bytes.
    total: u32,
    /// The number of bytes that the peer last reported as received.
    received: u32,
    /// The number of bytes sent.
    sent: u32,
    /// Whether the peer has received nothing since [`Progress::resend_snapshot`].
    stalled: bool,
}

impl SnapshotTransfer {
    /// Returns the offset up to which the snapshot may be sent now.
    fn end(&self) -> u32 {
        self.total
            .min(self.received.saturating_add(MAX_SNAPSHOT_IN_FLIGHT))
    }
}

impl Progress {
    pub(super) const fn new(last: Index) -> Self {
        Self {
            next: last + 1,
            matched: 0,
            round: 0,
            caught_up_round: None,
            probing: true,
            refused_round: None,
            flow: Flow {
                credit: None,
                repairs: false,
            },
            transfer: None,
        }
    }

    /// Returns the index up to which the peer's log is known to match.
    pub const fn matched(&self) -> Index {
        self.matched
    }

    /// Returns whether the peer has caught up: it answered when the leader had sent it every committed entry.
    pub const fn is_caught_up(&self) -> bool {
        self.caught_up_round.is_some()
    }

    /// Returns the newest quorum round that the peer answered.
    pub const fn round(&self) -> Round {
        self.round
    }

    pub(super) const fn caught_up_round(&self) -> Option<Round> {
        self.caught_up_round
    }

    /// Returns whether the peer is responding but has not caught up yet.
    pub(super) const fn is_catching_up(&self) -> bool {
        !self.probing && self.caught_up_round.is_none()
    }

    /// Returns whether the leader is still searching for the last matching entry.
    pub const fn is_probing(&self) -> bool {
        self.probing
    }

    /// Returns the next entry to send.
    pub(super) const fn next(&self) -> Index {
        self.next
    }

    pub(super) const fn set_flow(&mut self, flow: Flow) {
        self.flow = flow;
    }

    /// Assumes that the peer's log still matches, and lifts flow control.
    pub(super) fn stop_probing(&mut self) {
        self.probing = false;
        self.flow = Flow::default();
    }

    /// Returns the entries for the next message. They count as sent, unless they are a probe.
    pub(super) fn next_entries(&mut self, log: &Log) -> Vec<Entry> {
        debug_assert!(self.matched < self.next && self.next <= log.last().index + 1);

        let room = if self.probing {
            1
        } else {
            MAX_BATCH.min(self.room() as usize)
        };
        let entries = log.slice(self.next, room, MAX_ENTRY_BYTES);

        if !self.probing && !entries.is_empty() {
            self.use_credit();
            self.next += entries.len() as Index;
        }
        entries
    }

    fn has_credit(&self) -> bool {
        self.flow.credit != Some(0)
    }

    fn use_credit(&mut self) {
        self.flow.credit = self.flow.credit.map(|credit| credit.saturating_sub(1));
    }

    /// Returns how many more entries may be sent now.
    fn room(&self) -> u64 {
        if !self.has_credit() {
            return 0;
        }

        let window = if self.refused_round.is_some() {
            RECOVERY_WINDOW
        } else {
            MAX_WINDOW
        };
        let in_flight = self.next.saturating_sub(self.matched + 1);
        window.saturating_sub(in_flight)
    }

    /// Returns whether there are entries or snapshot pieces to send now. If the window is full, the rest
    /// follows the peer's replies.
    pub(super) fn has_unsent(&self, last: Index) -> bool {
        match &self.transfer {
            Some(transfer) => transfer.sent < transfer.end() && self.has_credit(),
            None => !self.probing && self.next <= last && self.room() > 0,
        }
    }

    /// Returns whether new entries or a new commit index may be sent without waiting for replies to the
    /// messages in flight.
    pub(super) fn may_send_update(&self, last: Index) -> bool {
        self.transfer.is_none() && (self.probing || self.next > last || self.room() > 0)
    }

    /// Records that the peer has answered a quorum round.
    pub(super) fn on_round(&mut self, round: Round) {
        self.round = self.round.max(round);

        // Recovery lasts until the peer answers a round that began after its refusal.
        let is_recovering = self
            .refused_round
            .is_some_and(|refused_round| round <= refused_round);
        if !is_recovering {
            self.refused_round = None;
        }
    }

    /// Handles a reply saying that the peer's log matches up to `index`. The leader's log begins at `first`.
    pub(super) fn on_match(&mut self, index: Index, first: Index) {
        self.matched = self.matched.max(index);

        // While probing, no later entries are in flight. Otherwise, don't resend those that are.
        self.next = if self.probing {
            self.matched + 1
        } else {
            self.next.max(self.matched + 1)
        };
        self.probing = false;

        // A late reply to older entries must not end a snapshot transfer.
        if let Some(transfer) = &self.transfer
            && (self.next >= first || transfer.last.index <= self.matched)
        {
            self.transfer = None;
        }
    }

    /// Handles a refusal by a peer whose log may match up to `index`. Returns whether the leader backs up and
    /// probes from there.
    pub(super) fn on_refusal(&mut self, index: Index, newest_round: Round) -> bool {
        // A late reply to an older message does not undo a match.
        let next = (index + 1).max(self.matched + 1);

        // Nor does it prove that later messages were lost. If they were, the next round will show it.
        let is_late = self.refused_round.is_some() && !self.probing && index <= self.matched;
        let owner_retransmits = !self.probing && self.flow.repairs;
        if next >= self.next || is_late || owner_retransmits {
            return false;
        }

        // With many entries in flight, more refusals may follow, so shrink the window for a round.
        if self.next - next > RECOVERY_WINDOW {
            self.refused_round = Some(newest_round);
        }
        self.next = next;
        self.probing = true;
        true
    }

    /// **SAFETY (refill)** Marks the peer as caught up if it replies after every committed entry has been
    /// sent to it. It then lacks at most the entries in flight. `round` is the first quorum round that begins
    /// afterwards.
    pub(super) fn mark_caught_up(&mut self, commit: Index, round: Round) {
        if self.caught_up_round.is_none() && self.next > commit {
            self.caught_up_round = Some(round);
        }
    }

    /// Handles the compaction of all entries before `first`. If the peer lacks some of them, it gets a
    /// snapshot only after its next reply, because it may be dead.
    pub(super) fn on_compaction(&mut self, first: Index, last: Index) {
        if self.next < first {
            self.next = last + 1;
            self.probing = true;
            self.transfer = None;
        }
    }

    /// Returns the byte range of the next snapshot piece. The range is empty if nothing more may be sent now.
    pub(super) fn next_piece(&mut self, snapshot: &Snapshot, piece_len: u32) -> core::ops::Range<u32> {
        let mut transfer = match self.transfer {
            Some(ongoing) if ongoing.last == snapshot.last => ongoing,
            _ => {
                // A peer that needs a new snapshot has to catch up all over again.
                self.caught_up_round = None;
                SnapshotTransfer {
                    last: snapshot.last,
                    total: snapshot.data.len() as u32,
                    received: 0,
                    sent: 0,
                    stalled: false,
                }
            }
        };

        let start = transfer.sent;
        if self.has_credit() && start < transfer.end() {
            transfer.sent = transfer.total.min(start + piece_len);
            self.use_credit();
        }

        self.probing = false;
        self.transfer = Some(transfer);
        start..transfer.sent
    }

    /// Handles the peer's report of how many snapshot bytes it has received.
    pub(super) fn on_snapshot_ack(&mut self, last: Position, received: u32) {
        let Some(transfer) = &mut self.transfer else {
            return;
        };
        if transfer.last != last || received > transfer.total {
            return;
        }

        if received > transfer.received {
            transfer.stalled = false;
        }

        // The count can go down, if the reply is late or if pieces of another snapshot have replaced these.
        transfer.received = received;
        transfer.sent = transfer.sent.max(received);
    }

    /// Rewinds the transfer to the first unacknowledged byte, if it has made no progress since the last call.
    pub(super) fn resend_snapshot(&mut self) {
        if let Some(transfer) = &mut self.transfer {
            if transfer.stalled && !self.flow.repairs {
                transfer.sent = transfer.received;
            }
            transfer.stalled = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_sent_only_while_path_has_credit() {
        for (credit, sends) in [(None, true), (Some(1), true), (Some(0), false)] {
            let mut peer = Progress::new(5);
            peer.on_match(5, 1);
            peer.set_flow(Flow {
                credit,
                repairs: true,
            });
            assert_eq!((peer.has_unsent(6), peer.may_send_update(6)), (sends, sends));
            assert!(peer.may_send_update(5), "a new commit index needs no credit");
        }
    }

    #[test]
    fn second_refusal_counts_only_after_next_round() {
        let mut peer = Progress::new(5);
        peer.on_match(5, 1);
        peer.next = 100;
        assert!(peer.on_refusal(5, 3));
        peer.on_match(10, 1);
        peer.next = 20;
        peer.on_round(3);
        assert!(!peer.on_refusal(10, 3), "the refusal may be a late one");
        peer.on_round(4);
        assert!(peer.on_refusal(10, 4));
        assert_eq!(peer.next(), 11);
    }
}
