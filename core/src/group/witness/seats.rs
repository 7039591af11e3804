//! Finds the cluster through the seats that the record lists.
//!
//! An address in a record soon belongs to another process, and a copy of a record lists the seats of another service.
//! So an answer counts only if it comes from the listed process, and that process writes to this very record.

use crate::base::{NodeId, NotReady, RecordVersion, RejectReason};
use crate::locks::WitnessRecord;
use crate::session::DialAnswer;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::SocketAddr;

/// The decision about a process that has answered a dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    Refuse,
    /// Refuse the process, but read at once: the record may only be one write old.
    RefuseAndRead,
}

/// The dials to the seats of the record. All entries are about seats of the last two records, which bounds them.
#[derive(Debug, Default)]
pub(super) struct SeatDials {
    due: Vec<SocketAddr>,
    /// The addresses that are useless until another record lists them.
    useless: BTreeSet<SocketAddr>,
    /// The processes that were accepted since the last read. Their other addresses are refused.
    accepted: BTreeSet<NodeId>,
    /// The answers since the last read that the record did not cover.
    uncovered: BTreeMap<NodeId, RecordVersion>,
    /// The same from before the last read. A slow witness never covers the newest answer, so these count too. Older
    /// answers do not, because a copy that is restored again would cover them.
    earlier: BTreeMap<NodeId, RecordVersion>,
    /// A seat of this service that does not let this node join, and the reason.
    obstacle: Option<(NodeId, NotReady)>,
}

impl SeatDials {
    pub(super) fn poll_dial(&mut self) -> Option<SocketAddr> {
        self.due.pop()
    }

    pub(super) const fn obstacle(&self) -> Option<&(NodeId, NotReady)> {
        self.obstacle.as_ref()
    }

    /// Handles a record that differs from the record before.
    pub(super) fn on_new_record(&mut self, record: Option<&WitnessRecord>) {
        let is_listed = |id: &NodeId| record.is_some_and(|record| record.lists(*id));
        self.useless.clear();
        self.obstacle.take_if(|(id, _)| !is_listed(id));
    }

    /// Handles the end of a read, with or without success.
    pub(super) fn on_read(&mut self) {
        self.accepted.clear();
        self.earlier = core::mem::take(&mut self.uncovered);
    }

    /// Makes a dial to each of these addresses due, in this order.
    pub(super) fn dial(&mut self, addrs: impl DoubleEndedIterator<Item = SocketAddr>) {
        self.due = addrs.rev().filter(|addr| !self.useless.contains(addr)).collect();
    }

    /// Decides about a process that has answered.
    pub(super) fn judge(&mut self, record: &WitnessRecord, answer: &DialAnswer) -> Verdict {
        let DialAnswer {
            peer, addr, version, ..
        } = *answer;
        if !record.lists(peer) {
            self.give_up(record, addr);
            return Verdict::Refuse;
        }
        let earlier = self.earlier.get(&peer).copied();
        if !earlier
            .into_iter()
            .chain([version])
            .any(|it| record.version().covers(it))
        {
            let last = self.uncovered.insert(peer, version).or(earlier);
            return match last {
                Some(last) if last.group == version.group => Verdict::Refuse,
                _ => Verdict::RefuseAndRead,
            };
        }
        if let Some(reason) = answer.mismatch {
            self.give_up(record, addr);
            self.obstacle = Some((peer, NotReady::OtherSettings { addr, reason }));
            return Verdict::Refuse;
        }
        self.obstacle = None;
        if self.accepted.insert(peer) {
            Verdict::Accept
        } else {
            Verdict::Refuse
        }
    }

    /// Handles a process that has refused this node.
    pub(super) fn on_rejected(
        &mut self,
        record: &WitnessRecord,
        peer: NodeId,
        addr: SocketAddr,
        reason: RejectReason,
    ) {
        self.give_up(record, addr);
        if reason == RejectReason::Full && record.lists(peer) {
            self.obstacle = Some((peer, NotReady::Rejected { addr, reason }));
        }
    }

    /// Stops dialling an address until a new record lists it.
    pub(super) fn give_up(&mut self, record: &WitnessRecord, addr: SocketAddr) {
        if record.seats.iter().any(|&(_, listed)| listed == addr) {
            self.useless.insert(addr);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Accept, Refuse, RefuseAndRead};
    use super::*;
    use crate::base::QuarantineReason;
    use crate::group::testing::{group_of, node, record};

    fn addr(last: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, last], 5000))
    }

    /// Returns a record that lists node 1 at the addresses 1 and 2.
    fn listing(number: u64) -> WitnessRecord {
        let mut record = record(group_of(1), number);
        record.seats = [(node(1), addr(1)), (node(1), addr(2))].into();
        record
    }

    fn answer(peer: u8, group: u8, number: u64) -> DialAnswer {
        DialAnswer {
            peer: node(peer),
            addr: addr(1),
            expected: None,
            version: RecordVersion::new(Some(group_of(group)), number),
            mismatch: None,
        }
    }

    fn dials(seats: &mut SeatDials) -> Vec<SocketAddr> {
        seats.dial([addr(1), addr(2)].into_iter());
        core::iter::from_fn(|| seats.poll_dial()).collect()
    }

    #[test]
    fn seat_is_accepted_when_record_covers_one_of_its_last_two_answers() {
        let mut seats = SeatDials::default();
        for (read, group, number, expected) in [
            (5, 2, 1, RefuseAndRead),
            (5, 1, 6, RefuseAndRead),
            (5, 1, 20, Refuse),
            // A later dump has been restored.
            (10, 1, 21, Refuse),
            (21, 1, 22, Accept),
        ] {
            seats.on_read();
            let verdict = seats.judge(&listing(read), &answer(1, group, number));
            assert_eq!(verdict, expected, "{read} {group} {number}");
        }
        // This answer comes from the second address.
        assert_eq!(seats.judge(&listing(21), &answer(1, 1, 22)), Refuse);
        seats.on_read();
        assert_eq!(seats.judge(&listing(22), &answer(1, 1, 22)), Accept);
    }

    #[test]
    fn answer_counts_only_for_next_read() {
        let mut seats = SeatDials::default();
        assert_eq!(seats.judge(&listing(5), &answer(1, 1, 6)), RefuseAndRead);
        seats.on_read();
        seats.on_read();
        assert_eq!(seats.judge(&listing(10), &answer(1, 1, 20)), RefuseAndRead);
    }
    #[test]
    fn address_of_other_process_is_not_dialled_until_record_changes() {
        let mut seats = SeatDials::default();
        assert_eq!(seats.judge(&listing(5), &answer(9, 1, 5)), Refuse);
        assert_eq!(dials(&mut seats), [addr(2)]);
        seats.on_new_record(Some(&listing(6)));
        assert_eq!(dials(&mut seats), [addr(1), addr(2)]);
    }

    #[test]
    fn other_settings_are_reported_only_when_record_is_no_copy() {
        let mut seats = SeatDials::default();
        let answer = DialAnswer {
            mismatch: Some(QuarantineReason::Names { setting: "witness" }),
            ..answer(1, 1, 6)
        };
        assert_eq!(seats.judge(&listing(5), &answer), RefuseAndRead);
        assert_eq!(seats.obstacle(), None);
        assert_eq!(seats.judge(&listing(6), &answer), Refuse);
        assert!(matches!(
            seats.obstacle(),
            Some((_, NotReady::OtherSettings { .. }))
        ));
        seats.on_new_record(None);
        assert_eq!(seats.obstacle(), None);
    }
}
