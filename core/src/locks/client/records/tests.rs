//! Tests of the transfer of records to a group.

use super::*;
use crate::base::{NodeId, RaftId, WallTime};
use crate::locks::client::RESEND_AFTER;
use crate::locks::client::tests::link;
use crate::locks::limits::MAX_BATCH_BYTES;
use crate::wire::Wire as _;
use alloc::vec::Vec;

const NOW: Instant = Instant::ZERO;

fn group(attempt: u64) -> GroupId {
    let creator = RaftId::first(NodeId::from_bytes([1; 16]));
    GroupId { creator, attempt }
}

/// Records with a leader, whose replies the test makes up.
struct Fixture {
    records: Records,
    link: Link,
}

impl Fixture {
    fn with_jobs(jobs: usize) -> Self {
        let mut records = Records::default();
        records.set_room(1 << 20);
        let mut node = Self {
            records,
            link: link(),
        };
        (0..jobs).for_each(|job| node.finish(job, 1));
        node
    }

    fn finish(&mut self, job: usize, due: u64) {
        let run = RunReport {
            key: Key::new(&alloc::format!("job {job}")).unwrap(),
            record: RunRecord {
                until: WallTime::from_unix_micros(due),
                ..RunRecord::default()
            },
        };
        self.records.finish(NOW, &run, &mut self.link);
    }

    fn set_target(&mut self, group: Option<GroupId>, is_awaited: bool) {
        self.records.set_target(NOW, group, is_awaited, &mut self.link);
    }

    fn acknowledge(&mut self, group: GroupId, number: u64) {
        self.records.acknowledge(NOW, group, number, &mut self.link);
    }

    fn send(&mut self, now: Instant) -> Vec<RunCall> {
        let mut out = Actions::default();
        self.records.send_due(now, &mut self.link, &mut out);
        let run_call = |call| match call {
            LockCall::Run(call) => call,
            call => panic!("{call:?}"),
        };
        out.calls.into_iter().map(run_call).collect()
    }

    /// Acknowledges each batch. Returns the keys in all of them, and whether the end was then reported.
    fn transfer(&mut self, group: GroupId) -> (Vec<Key>, bool) {
        let mut keys = Vec::new();
        loop {
            let calls = self.send(NOW);
            if let [] | [RunCall::HandedOver { known_since: None }] = calls[..] {
                return (keys, !calls.is_empty());
            }

            for call in calls {
                let RunCall::Record { number, batch } = call else {
                    panic!("{call:?} beside a batch");
                };
                assert!(batch.wire_len() <= MAX_BATCH_BYTES);
                keys.extend(batch.records.into_iter().map(|(key, _)| key));
                self.acknowledge(group, number);
            }
        }
    }

    fn count_transfer(&mut self, group: GroupId) -> (usize, bool) {
        let (keys, has_ended) = self.transfer(group);
        (keys.len(), has_ended)
    }
}

#[test]
fn each_group_gets_all_records_before_the_end_is_reported() {
    let mut node = Fixture::with_jobs(5000);
    assert_eq!(node.send(NOW), []);
    node.set_target(Some(group(1)), false);
    assert_eq!(node.count_transfer(group(1)), (5000, false));

    // An election does not repeat the transfer.
    node.set_target(None, false);
    node.set_target(Some(group(1)), true);
    assert_eq!(node.count_transfer(group(1)), (0, true));
    node.set_target(Some(group(2)), true);
    assert_eq!(node.count_transfer(group(2)), (5000, true));
}

#[test]
fn records_are_sent_in_the_order_of_their_runs() {
    let mut node = Fixture::with_jobs(0);
    node.set_target(Some(group(1)), false);
    for job in [3, 1, 2] {
        node.finish(job, 1);
    }
    let keys = ["job 3", "job 1", "job 2"].map(|key| Key::new(key).unwrap());
    assert_eq!(node.transfer(group(1)).0, keys);
}

#[test]
fn batch_is_repeated_until_its_group_acknowledges_it() {
    let mut node = Fixture::with_jobs(1);
    node.set_target(Some(group(1)), true);
    let first = node.send(NOW);
    assert!(matches!(first[..], [RunCall::Record { number: 1, .. }]));
    node.acknowledge(group(2), 1);
    node.acknowledge(group(1), 0);
    assert_eq!(node.send(NOW), []);
    assert_eq!(node.send(NOW + RESEND_AFTER), first);
}

#[test]
fn record_stays_pending_when_a_later_run_finishes_meanwhile() {
    let mut node = Fixture::with_jobs(1);
    node.set_target(Some(group(1)), false);
    node.send(NOW);
    node.finish(0, 2);
    node.acknowledge(group(1), 1);
    assert_eq!(node.count_transfer(group(1)), (1, false));
}
